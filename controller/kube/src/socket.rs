//! The server side of WebSocket framing (RFC 6455), without I/O.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY};

/// Maximum size of a message. Clients send their input in chunks of about 32 KiB.
const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// Maximum payload of a control frame (section 5.5).
const CONTROL_BYTES_MAX: usize = 125;
/// The constant of the handshake response (section 1.3).
const GUID: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

const CONTINUATION: u8 = 0;
const TEXT: u8 = 1;
const BINARY: u8 = 2;
const CLOSE: u8 = 8;
const PING: u8 = 9;
const PONG: u8 = 10;

/// A message from the client.
#[derive(Debug, PartialEq)]
pub(crate) enum Message {
    Data(Vec<u8>),
    /// The payload must be echoed in a pong.
    Ping(Vec<u8>),
    Close,
}

/// A protocol violation by the client.
#[derive(Debug, PartialEq)]
pub(crate) struct Broken(pub(crate) &'static str);

/// Computes `Sec-WebSocket-Accept` for a client's key.
pub(crate) fn accept(key: &str) -> String {
    let mut digest = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
    digest.update(key.as_bytes());
    digest.update(GUID.as_bytes());
    STANDARD.encode(digest.finish())
}

pub(crate) fn data(payload: &[u8]) -> Vec<u8> {
    frame(BINARY, payload)
}

pub(crate) fn pong(payload: &[u8]) -> Vec<u8> {
    frame(PONG, payload)
}

/// Encodes a normal closure.
pub(crate) fn close() -> Vec<u8> {
    frame(CLOSE, &1000_u16.to_be_bytes())
}

/// Encodes a final frame. Only clients mask their frames (section 5.1).
fn frame(opcode: u8, payload: &[u8]) -> Vec<u8> {
    let mut frame = Vec::with_capacity(payload.len() + 10);
    frame.push(0x80 | opcode);
    match (u8::try_from(payload.len()), u16::try_from(payload.len())) {
        (Ok(length @ ..126), _) => frame.push(length),
        (_, Ok(length)) => {
            frame.push(126);
            frame.extend(length.to_be_bytes());
        }
        _ => {
            frame.push(127);
            frame.extend((payload.len() as u64).to_be_bytes());
        }
    }
    frame.extend_from_slice(payload);
    frame
}

/// Assembles messages from received bytes.
#[derive(Debug, Default)]
pub(crate) struct Reader {
    bytes: Vec<u8>,
    /// The fragments of an incomplete message.
    begun: Option<Vec<u8>>,
}

impl Reader {
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// Returns the next message if it is complete.
    pub(crate) fn next(&mut self) -> Result<Option<Message>, Broken> {
        while let Some((is_last, opcode, payload)) = self.frame()? {
            let message = match (opcode, self.begun.take()) {
                (CLOSE, _) => return Ok(Some(Message::Close)),
                (PING | PONG, begun) => {
                    self.begun = begun;
                    if opcode == PING {
                        return Ok(Some(Message::Ping(payload)));
                    }
                    continue;
                }
                (TEXT | BINARY, None) => payload,
                (CONTINUATION, Some(mut begun)) => {
                    begun.extend(payload);
                    begun
                }
                _ => return Err(Broken("a frame that does not follow from the one before")),
            };
            if message.len() > MESSAGE_BYTES_MAX {
                return Err(Broken("a message that is too long"));
            }
            if is_last {
                return Ok(Some(Message::Data(message)));
            }
            self.begun = Some(message);
        }
        Ok(None)
    }

    /// Returns the next complete frame: its FIN flag, its opcode and its payload.
    fn frame(&mut self) -> Result<Option<(bool, u8, Vec<u8>)>, Broken> {
        let [first, second, rest @ ..] = self.bytes.as_slice() else {
            return Ok(None);
        };
        let (is_last, opcode) = (first & 0x80 != 0, first & 0x0f);
        if first & 0x70 != 0 {
            return Err(Broken("a frame of an extension that was not agreed on"));
        }
        if second & 0x80 == 0 {
            return Err(Broken("a frame without a mask"));
        }
        let (length, rest) = match (second & 0x7f, rest) {
            (126, [a, b, rest @ ..]) => (u64::from(u16::from_be_bytes([*a, *b])), rest),
            (127, rest) => match rest.split_first_chunk::<8>() {
                Some((length, rest)) => (u64::from_be_bytes(*length), rest),
                None => return Ok(None),
            },
            (126, _) => return Ok(None),
            (length, rest) => (u64::from(length), rest),
        };
        let is_control = opcode >= CLOSE;
        let most = if is_control {
            CONTROL_BYTES_MAX
        } else {
            MESSAGE_BYTES_MAX
        };
        let length = usize::try_from(length).unwrap_or(usize::MAX);
        if length > most || is_control && !is_last {
            return Err(Broken("a frame that is too long"));
        }
        let Some((mask, rest)) = rest.split_first_chunk::<4>() else {
            return Ok(None);
        };
        let Some(masked) = rest.get(..length) else {
            return Ok(None);
        };
        let payload = masked.iter().zip(mask.iter().cycle());
        let payload: Vec<u8> = payload.map(|(byte, mask)| byte ^ mask).collect();
        let left = rest.len() - length;
        self.bytes.drain(..self.bytes.len() - left);
        Ok(Some((is_last, opcode, payload)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encodes a frame as a client does.
    fn masked(first: u8, payload: &[u8]) -> Vec<u8> {
        let mut frame = frame(0, payload);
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
    fn the_key_of_the_specification_has_its_answer() {
        assert_eq!(accept("dGhlIHNhbXBsZSBub25jZQ=="), "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    }

    #[test]
    fn messages_come_whole_however_they_are_cut() {
        let long = vec![7; 70_000];
        let sent = [
            masked(0x80 | BINARY, b"\0ls"),
            masked(BINARY, b"ab"),
            masked(0x80 | PING, b"?"),
            masked(0x80 | CONTINUATION, b"cd"),
            masked(0x80 | BINARY, &long),
            masked(0x80 | CLOSE, &[]),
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
    fn what_no_client_should_send_ends_it() {
        for bytes in [
            frame(BINARY, b"no mask"),
            masked(0x80 | CONTINUATION, b"nothing before"),
            masked(0xc0 | BINARY, b"extension"),
            masked(PING, b"in parts"),
            vec![0x80 | BINARY, 0xff, 0, 0, 0, 1, 0, 0, 0, 0],
        ] {
            let mut reader = Reader::default();
            reader.push(&bytes);
            assert!(reader.next().is_err(), "{bytes:?}");
        }
    }
}
