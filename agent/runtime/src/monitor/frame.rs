//! Encodes and incrementally decodes frames on `monitor.sock`. This module does no I/O, so the monitor, the blocking client and
//! the agent's asynchronous client share it.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::protocol::{ExecExit, FRAME_BYTES_MAX, stream};

/// Size of the length prefix of each frame.
pub const HEADER_BYTES: usize = 4;

/// Maximum output per stream frame, which is the size of one pipe read.
pub const CHUNK_BYTES_MAX: usize = 16 << 10;

const _: () = assert!(FRAME_BYTES_MAX <= u32::MAX as usize, "the length field is a u32");
const _: () = assert!(
    CHUNK_BYTES_MAX < FRAME_BYTES_MAX,
    "a chunk with its kind byte is a legal frame"
);

/// An invalid frame. The connection cannot be used afterwards.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FrameError {
    /// The frame exceeds the size limit.
    #[error("a frame of {bytes} bytes is longer than the {FRAME_BYTES_MAX} allowed")]
    TooLong {
        /// The length from the header, or of the payload to encode.
        bytes: usize,
    },
    /// The payload is not the expected JSON message.
    #[error("a frame is not the message expected here")]
    Json {
        /// The JSON error.
        source: serde_json::Error,
    },
    /// A stream frame without a kind, of an unknown kind, or with a payload of the wrong length.
    #[error("a stream frame of kind {kind:?} with {bytes} bytes is malformed")]
    StreamFrame {
        /// The kind byte, if present.
        kind: Option<u8>,
        /// The length after the kind byte.
        bytes: usize,
    },
}

/// Appends one frame.
pub fn encode(payload: &[u8], into: &mut Vec<u8>) -> Result<(), FrameError> {
    let length = checked_length(payload.len())?;
    into.extend_from_slice(&length.to_le_bytes());
    into.extend_from_slice(payload);
    Ok(())
}

/// Appends one frame that holds a JSON message.
pub fn encode_json(message: &impl Serialize, into: &mut Vec<u8>) -> Result<(), FrameError> {
    let payload = serde_json::to_vec(message).map_err(|source| FrameError::Json { source })?;
    encode(&payload, into)
}

/// Reads a JSON message out of a frame's payload.
pub fn decode_json<T: DeserializeOwned>(payload: &[u8]) -> Result<T, FrameError> {
    serde_json::from_slice(payload).map_err(|source| FrameError::Json { source })
}

fn checked_length(bytes: usize) -> Result<u32, FrameError> {
    if bytes > FRAME_BYTES_MAX {
        return Err(FrameError::TooLong { bytes });
    }
    u32::try_from(bytes).map_err(|_| FrameError::TooLong { bytes })
}

/// Returns the payload length from a header.
pub fn decode_header(header: [u8; HEADER_BYTES]) -> Result<usize, FrameError> {
    let bytes = u32::from_le_bytes(header) as usize;
    checked_length(bytes)?;
    Ok(bytes)
}

/// One frame of an exec or attach stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamFrame {
    /// Standard input. An empty payload closes it.
    Stdin(Vec<u8>),
    /// Standard output.
    Stdout(Vec<u8>),
    /// Standard error.
    Stderr(Vec<u8>),
    /// The terminal's new size.
    Resize {
        /// Number of columns.
        columns: u16,
        /// Number of rows.
        rows: u16,
    },
    /// The last frame.
    Exit(ExecExit),
}

impl StreamFrame {
    /// Reads a stream frame's payload.
    pub fn decode(payload: &[u8]) -> Result<StreamFrame, FrameError> {
        let Some((kind, body)) = payload.split_first() else {
            return Err(FrameError::StreamFrame { kind: None, bytes: 0 });
        };
        match (*kind, body) {
            (stream::STDIN, body) => Ok(StreamFrame::Stdin(body.to_vec())),
            (stream::STDOUT, body) => Ok(StreamFrame::Stdout(body.to_vec())),
            (stream::STDERR, body) => Ok(StreamFrame::Stderr(body.to_vec())),
            (stream::RESIZE, &[a, b, c, d]) => Ok(StreamFrame::Resize {
                columns: u16::from_le_bytes([a, b]),
                rows: u16::from_le_bytes([c, d]),
            }),
            (stream::EXIT, body) => decode_json(body).map(StreamFrame::Exit),
            (kind, body) => Err(FrameError::StreamFrame {
                kind: Some(kind),
                bytes: body.len(),
            }),
        }
    }

    /// Appends the encoded frame to `into`.
    pub fn encode(&self, into: &mut Vec<u8>) -> Result<(), FrameError> {
        match self {
            StreamFrame::Stdin(bytes) => encode_chunk(stream::STDIN, bytes, into),
            StreamFrame::Stdout(bytes) => encode_chunk(stream::STDOUT, bytes, into),
            StreamFrame::Stderr(bytes) => encode_chunk(stream::STDERR, bytes, into),
            StreamFrame::Resize { columns, rows } => {
                let [a, b] = columns.to_le_bytes();
                let [c, d] = rows.to_le_bytes();
                encode_chunk(stream::RESIZE, &[a, b, c, d], into)
            }
            StreamFrame::Exit(ended) => {
                let body = serde_json::to_vec(ended).map_err(|source| FrameError::Json { source })?;
                encode_chunk(stream::EXIT, &body, into)
            }
        }
    }
}

/// Appends a stream frame without an intermediate copy of its payload.
pub fn encode_chunk(kind: u8, bytes: &[u8], into: &mut Vec<u8>) -> Result<(), FrameError> {
    let length = checked_length(bytes.len() + 1)?;
    into.extend_from_slice(&length.to_le_bytes());
    into.push(kind);
    into.extend_from_slice(bytes);
    Ok(())
}

/// An incremental frame decoder.
#[derive(Debug, Default)]
pub struct Decoder {
    buffer: Vec<u8>,
}

impl Decoder {
    /// Appends received bytes.
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the payload of the next complete frame, or `None` if more bytes are needed.
    #[expect(
        clippy::should_implement_trait,
        reason = "unlike in an iterator, `None` is not final: more bytes may arrive"
    )]
    pub fn next(&mut self) -> Result<Option<Vec<u8>>, FrameError> {
        let Some(header) = self.buffer.first_chunk::<HEADER_BYTES>() else {
            return Ok(None);
        };
        let end = HEADER_BYTES + decode_header(*header)?;
        if self.buffer.len() < end {
            return Ok(None);
        }
        let rest = self.buffer.split_off(end);
        let mut frame = std::mem::replace(&mut self.buffer, rest);
        frame.drain(..HEADER_BYTES);
        Ok(Some(frame))
    }

    /// Returns the number of buffered bytes.
    pub fn buffered_len(&self) -> usize {
        self.buffer.len()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn oversized_frame_is_rejected_from_its_header() {
        let mut decoder = Decoder::default();
        decoder.push(&(FRAME_BYTES_MAX as u32 + 1).to_le_bytes());
        assert!(matches!(decoder.next(), Err(FrameError::TooLong { .. })));
    }

    #[test]
    fn stream_frames_with_a_wrong_kind_or_length_are_refused() {
        for payload in [&[][..], &[9], &[stream::RESIZE, 1, 2, 3], &[stream::EXIT, b'{']] {
            assert!(StreamFrame::decode(payload).is_err(), "{payload:?}");
        }
    }

    proptest! {
        #[test]
        fn frames_decode_regardless_of_chunking(
            frames in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..50), 0..10),
            cut in 1usize..7,
        ) {
            let mut bytes = Vec::new();
            for frame in &frames {
                encode(frame, &mut bytes).unwrap();
            }
            let mut decoder = Decoder::default();
            let mut seen = Vec::new();
            for part in bytes.chunks(cut) {
                decoder.push(part);
                while let Some(frame) = decoder.next().unwrap() {
                    seen.push(frame);
                }
            }
            prop_assert_eq!(seen, frames);
            prop_assert_eq!(decoder.buffered_len(), 0);
        }

        #[test]
        fn stream_frames_round_trip(columns: u16, rows: u16, bytes: Vec<u8>, code: i32) {
            for frame in [
                StreamFrame::Stdin(bytes.clone()),
                StreamFrame::Stdout(bytes.clone()),
                StreamFrame::Stderr(bytes.clone()),
                StreamFrame::Resize { columns, rows },
                StreamFrame::Exit(ExecExit { code, error: None }),
            ] {
                let mut wire = Vec::new();
                frame.encode(&mut wire).unwrap();
                prop_assert_eq!(StreamFrame::decode(&wire[HEADER_BYTES..]).unwrap(), frame);
            }
        }
    }
}
