//! Writes HTTP/1.1 heads and the framing of bodies (RFC 9112). Pure.

use bytes::{BufMut, Bytes, BytesMut};
use http::{StatusCode, Version};

use super::parse::{Framing, RequestOptions};
use crate::proxy::head::Fields;
use crate::proxy::hop_by_hop::is_end_to_end;
use crate::proxy::message::{Frame, Length, Request, Response, may_have_body};

pub(super) const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";
const CHUNKED: &[u8] = b"Transfer-Encoding: chunked\r\n";
const CRLF: &[u8] = b"\r\n";

/// Adds the framing to one body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Encoder {
    /// This many bytes remain.
    Length(u64),
    Chunked {
        sends_trailers: bool,
    },
    UntilClose,
    /// The body is complete, and its end is marked by closing the connection.
    Closing,
    /// The body is complete, or the message has none.
    Done,
}

impl Encoder {
    /// Writes the framing that precedes a frame's data. Returns the data and the framing that follows it.
    pub(super) fn encode(
        &mut self,
        frame: Frame,
        output: &mut BytesMut,
    ) -> Result<(Bytes, &'static [u8]), &'static str> {
        let is_last = frame.is_last();
        let (data, trailers) = match frame {
            Frame::Data(data) | Frame::Last(data) => (data, None),
            Frame::Trailers(fields) => (Bytes::new(), Some(fields)),
        };
        let (next, suffix): (Self, &[u8]) = match *self {
            Self::Done | Self::Closing => return Ok((Bytes::new(), b"")),
            Self::UntilClose if is_last => (Self::Closing, b""),
            Self::UntilClose => (*self, b""),
            Self::Length(left) => match (left.checked_sub(data.len() as u64), is_last) {
                (Some(0), true) => (Self::Done, b""),
                (Some(left), false) => (Self::Length(left), b""),
                _ => return Err("the body differs from its declared length"),
            },
            Self::Chunked { .. } if !data.is_empty() => {
                put_number::<16>(output, data.len() as u64);
                output.extend_from_slice(CRLF);
                match is_last {
                    true => (Self::Done, b"\r\n0\r\n\r\n"),
                    false => (*self, CRLF),
                }
            }
            Self::Chunked { sends_trailers } if is_last => {
                output.extend_from_slice(b"0\r\n");
                if let Some(fields) = trailers.filter(|_| sends_trailers) {
                    put_fields(output, &fields, Case::Kept);
                }
                (Self::Done, CRLF)
            }
            Self::Chunked { .. } => (*self, b""), // an empty chunk would end the body
        };
        *self = next;
        Ok((data, suffix))
    }
}

/// The spelling of field names.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Case {
    Kept,
    /// For names from HTTP/2, which has only lower case. Names are case-insensitive, but some programs compare them exactly.
    Title,
}

/// Writes the head of a request, and returns the encoder for its body.
pub(super) fn put_request(output: &mut BytesMut, request: &Request) -> Encoder {
    let head = &request.head;
    for part in [head.method.as_str(), " ", &head.target, " HTTP/1.1\r\n"] {
        output.extend_from_slice(part.as_bytes());
    }
    put_field(output, b"Host", head.host.authority.as_bytes());
    let case = match head.version {
        Version::HTTP_2 => Case::Title,
        _ => Case::Kept,
    };
    put_fields(output, &head.fields, case);
    if let Some(protocol) = &request.upgrade {
        put_upgrade(output, protocol);
    }
    let encoder = match request.declared_length() {
        Length::Absent => Encoder::Done,
        Length::Exact(length) => {
            put_content_length(output, length);
            Encoder::Length(length)
        }
        Length::Unknown => {
            output.extend_from_slice(CHUNKED);
            Encoder::Chunked { sends_trailers: true }
        }
    };
    output.extend_from_slice(CRLF);
    encoder
}

/// Returns how the body of a response ends for a client, or `None` if the response has no body.
pub(super) fn response_framing(response: &Response, options: &RequestOptions) -> Option<Framing> {
    Some(match response.length {
        _ if response.upgrade.is_some() => Framing::UntilClose,
        _ if !may_have_body(options.is_head, response.head.status) => return None,
        Length::Unknown if options.version == Version::HTTP_10 => Framing::UntilClose,
        length => length.into(),
    })
}

/// Writes the head of a response, and returns the encoder for its body.
pub(super) fn put_response(output: &mut BytesMut, response: &Response, options: &RequestOptions) -> Encoder {
    let head = &response.head;
    let reason = head.reason.as_deref().or(head.status.canonical_reason());
    for part in [
        "HTTP/1.1 ",
        head.status.as_str(),
        " ",
        reason.unwrap_or_default(),
        "\r\n",
    ] {
        output.extend_from_slice(part.as_bytes());
    }
    put_fields(output, &head.fields, Case::Kept);
    match (&response.upgrade, options.is_persistent, options.version) {
        (Some(protocol), ..) => put_upgrade(output, protocol),
        (None, false, _) => put_field(output, b"Connection", b"close"),
        (None, true, Version::HTTP_10) => put_field(output, b"Connection", b"keep-alive"),
        (None, true, _) => {}
    }
    let encoder = match (response_framing(response, options), response.length) {
        (None, Length::Exact(length)) if head.status != StatusCode::NO_CONTENT => {
            put_content_length(output, length);
            Encoder::Done
        }
        (None, _) => Encoder::Done,
        (Some(Framing::Length(length)), _) => {
            put_content_length(output, length);
            Encoder::Length(length)
        }
        (Some(Framing::Chunked), _) => {
            output.extend_from_slice(CHUNKED);
            let sends_trailers = options.accepts_trailers;
            Encoder::Chunked { sends_trailers }
        }
        (Some(Framing::UntilClose), _) => Encoder::UntilClose,
    };
    output.extend_from_slice(CRLF);
    encoder
}

/// Writes the end-to-end fields. A header filter of a route could have added others, which would change the framing.
fn put_fields(output: &mut BytesMut, fields: &Fields, case: Case) {
    for (name, value) in fields.iter().filter(|(name, _)| is_end_to_end(name)) {
        let start = output.len();
        put_field(output, name, value);
        if case == Case::Title {
            let words = output[start..start + name.len()].split_mut(|byte| *byte == b'-');
            words
                .filter_map(<[u8]>::first_mut)
                .for_each(u8::make_ascii_uppercase);
        }
    }
}

fn put_field(output: &mut BytesMut, name: &[u8], value: &[u8]) {
    output.extend_from_slice(name);
    output.extend_from_slice(b": ");
    output.extend_from_slice(value);
    output.extend_from_slice(CRLF);
}

fn put_upgrade(output: &mut BytesMut, protocol: &[u8]) {
    put_field(output, b"Connection", b"upgrade");
    put_field(output, b"Upgrade", protocol);
}

fn put_content_length(output: &mut BytesMut, length: u64) {
    output.extend_from_slice(b"Content-Length: ");
    put_number::<10>(output, length);
    output.extend_from_slice(CRLF);
}

fn put_number<const RADIX: u64>(output: &mut BytesMut, number: u64) {
    if number >= RADIX {
        put_number::<RADIX>(output, number / RADIX);
    }
    output.put_u8(b"0123456789abcdef"[(number % RADIX) as usize]);
}
