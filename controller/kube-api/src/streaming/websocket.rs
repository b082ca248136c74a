//! The server side of a WebSocket (RFC 6455), without I/O. This module adapts `tungstenite` to byte buffers.
//!
//! Decoding and encoding share no state, so the two directions of a connection can run in separate tasks.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};

use tungstenite::Error;
use tungstenite::protocol::frame::Frame;
use tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tungstenite::protocol::{CloseFrame, Role, WebSocketConfig, WebSocketContext};

/// Maximum size of a message. Clients send their input in chunks of about 32 KiB.
const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// The initial buffer of a decoder, which grows for larger frames. tungstenite's default would take 128 KiB for each connection.
const READ_BUFFER_BYTES: usize = 4 << 10;

/// A message from the client.
#[derive(Debug, PartialEq)]
pub(crate) enum Message {
    /// A binary or text message.
    Data(Vec<u8>),
    /// The payload must be echoed in a pong.
    Ping(Vec<u8>),
    Close,
}

/// Computes `Sec-WebSocket-Accept` for a client's key.
pub(crate) fn accept_key(key: &str) -> String {
    tungstenite::handshake::derive_accept_key(key.as_bytes())
}

pub(crate) fn encode_binary(payload: &[u8]) -> Vec<u8> {
    encode(Frame::message(payload.to_vec(), OpCode::Data(Data::Binary), true))
}

pub(crate) fn encode_text(text: &str) -> Vec<u8> {
    encode(Frame::message(
        text.as_bytes().to_vec(),
        OpCode::Data(Data::Text),
        true,
    ))
}

pub(crate) fn encode_pong(payload: Vec<u8>) -> Vec<u8> {
    encode(Frame::pong(payload))
}

/// Encodes a normal closure.
pub(crate) fn encode_close() -> Vec<u8> {
    encode(Frame::close(Some(CloseFrame {
        code: CloseCode::Normal,
        reason: "".into(),
    })))
}

fn encode(frame: Frame) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(frame.len());
    frame.format(&mut bytes).expect("writing to a Vec cannot fail");
    bytes
}

/// Assembles messages from received bytes.
pub(crate) struct Reader {
    context: WebSocketContext,
    received: ReceiveBuffer,
}

impl Default for Reader {
    fn default() -> Self {
        let config = WebSocketConfig::default()
            .read_buffer_size(READ_BUFFER_BYTES)
            .max_frame_size(Some(MESSAGE_BYTES_MAX))
            .max_message_size(Some(MESSAGE_BYTES_MAX));
        Self {
            context: WebSocketContext::new(Role::Server, Some(config)),
            received: ReceiveBuffer::default(),
        }
    }
}

impl Reader {
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.received.0.extend(bytes);
    }

    /// Returns the next message if it is complete. An error is a protocol violation or a message above the size limit.
    pub(crate) fn next(&mut self) -> Result<Option<Message>, Error> {
        use tungstenite::Message as Decoded;
        loop {
            return Ok(Some(match self.context.read(&mut self.received) {
                Ok(message @ (Decoded::Binary(_) | Decoded::Text(_))) => {
                    Message::Data(message.into_data().into())
                }
                Ok(Decoded::Ping(payload)) => Message::Ping(payload.into()),
                Ok(Decoded::Close(_)) => Message::Close,
                Ok(Decoded::Pong(_) | Decoded::Frame(_)) => continue,
                Err(Error::Io(cause)) if cause.kind() == ErrorKind::WouldBlock => return Ok(None),
                // The close message was already returned, and no message follows it.
                Err(Error::ConnectionClosed | Error::AlreadyClosed) => return Ok(None),
                Err(cause) => return Err(cause),
            }));
        }
    }
}

/// The received bytes, as the non-blocking stream that tungstenite reads.
#[derive(Default)]
struct ReceiveBuffer(VecDeque<u8>);

impl Read for ReceiveBuffer {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.0.is_empty() {
            true => Err(ErrorKind::WouldBlock.into()),
            false => self.0.read(buffer),
        }
    }
}

/// Discards tungstenite's automatic replies. The caller of [`Reader::next`] sends each pong itself, under the connection's write lock.
impl Write for ReceiveBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONTINUATION: u8 = 0;
    const TEXT: u8 = 1;
    const BINARY: u8 = 2;
    const CLOSE: u8 = 8;
    const PING: u8 = 9;
    const PONG: u8 = 10;

    /// Encodes a frame as a client does.
    fn masked_client_frame(first: u8, payload: &[u8]) -> Vec<u8> {
        let mut frame = encode_binary(payload);
        let header = frame.len() - payload.len();
        frame[0] = first;
        frame[1] |= 0x80;
        let mask = [1, 2, 3, 4];
        for (byte, mask) in frame[header..].iter_mut().zip(mask.iter().cycle()) {
            *byte ^= mask;
        }
        drop(frame.splice(header..header, mask));
        frame
    }

    #[test]
    fn accept_key_matches_the_rfc_example() {
        assert_eq!(
            accept_key("dGhlIHNhbXBsZSBub25jZQ=="),
            "s3pPLMBiTxaQ9kYGzzhZRbK+xOo="
        );
    }

    #[test]
    fn messages_are_reassembled_from_any_chunk_size() {
        let long = vec![7; 70_000];
        let sent = [
            masked_client_frame(0x80 | TEXT, b"\0ls"),
            masked_client_frame(0x80 | PONG, b"ignored"),
            masked_client_frame(BINARY, b"ab"),
            masked_client_frame(0x80 | PING, b"?"),
            masked_client_frame(0x80 | CONTINUATION, b"cd"),
            masked_client_frame(0x80 | BINARY, &long),
            masked_client_frame(0x80 | CLOSE, &[]),
        ];
        let wanted = [
            Message::Data(b"\0ls".to_vec()),
            Message::Ping(b"?".to_vec()),
            Message::Data(b"abcd".to_vec()),
            Message::Data(long),
            Message::Close,
        ];
        for size in [1, 5, 100_000] {
            let (mut reader, mut messages) = (Reader::default(), Vec::new());
            for part in sent.concat().chunks(size) {
                reader.push(part);
                while let Some(message) = reader.next().unwrap() {
                    messages.push(message);
                }
            }
            assert!(messages == wanted, "in parts of {size}");
        }
    }

    #[test]
    fn server_frames_are_final_and_unmasked() {
        assert_eq!(encode_binary(b"\x01hi"), [0x80 | BINARY, 3, 1, b'h', b'i']);
        assert_eq!(encode_pong(b"?".to_vec()), [0x80 | PONG, 1, b'?']);
        assert_eq!(encode_close(), [0x80 | CLOSE, 2, 0x03, 0xe8]);
    }

    #[test]
    fn message_size_is_limited_across_fragments() {
        for (last_bytes, is_accepted) in [(1, true), (2, false)] {
            let mut reader = Reader::default();
            reader.push(&masked_client_frame(BINARY, &vec![0; MESSAGE_BYTES_MAX - 1]));
            reader.push(&masked_client_frame(0x80 | CONTINUATION, &vec![0; last_bytes]));
            assert_eq!(reader.next().is_ok_and(|message| message.is_some()), is_accepted);
        }
    }

    #[test]
    fn protocol_violations_are_rejected() {
        for bytes in [
            encode_binary(b"no mask"),
            masked_client_frame(0x80 | CONTINUATION, b"nothing before"),
            masked_client_frame(0xc0 | BINARY, b"extension"),
            masked_client_frame(PING, b"fragmented"),
            masked_client_frame(0x80 | PING, &[0; 126]),
            // Only the header of a 4 GiB frame: its length and its mask.
            vec![0x80 | BINARY, 0xff, 0, 0, 0, 1, 0, 0, 0, 0, 1, 2, 3, 4],
        ] {
            let mut reader = Reader::default();
            reader.push(&bytes);
            assert!(reader.next().is_err(), "{bytes:?}");
        }
    }
}
