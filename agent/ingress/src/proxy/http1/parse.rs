//! Parses HTTP/1 heads, and decides the length of their bodies (RFC 9112, 6.3). Pure.

use std::mem::MaybeUninit;

use bytes::{Buf, BytesMut};
use http::{Method, StatusCode, Uri, Version};
use httparse::{Header, ParserConfig, Status};

use super::repair::{repair_head, repair_request_head};
use crate::proxy::head::{Fields, ResponseHead};
use crate::proxy::hop_by_hop::{Coding, HopFields, Target};
use crate::proxy::message::{
    Length, REQUEST_HEAD_BYTES_MAX, RESPONSE_HEAD_BYTES_MAX, Rejection, Request, Response, may_have_body,
};

/// The maximum number of header fields in a message. nginx accepts as many.
pub(super) const FIELDS_MAX: usize = 1_000;

/// How a client wants its request to be answered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RequestOptions {
    pub(super) version: Version,
    pub(super) is_head: bool,
    pub(super) is_persistent: bool,
    pub(super) expects_continue: bool,
    pub(super) accepts_trailers: bool,
}

/// How the body of a response ends, and whether the connection can carry another request afterwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ResponseOptions {
    pub(super) framing: Framing,
    pub(super) is_persistent: bool,
}

/// How the end of a body is marked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Framing {
    Length(u64),
    Chunked,
    UntilClose,
}

impl From<Length> for Framing {
    fn from(length: Length) -> Self {
        match length {
            Length::Absent => Self::Length(0),
            Length::Exact(length) => Self::Length(length),
            Length::Unknown => Self::Chunked,
        }
    }
}

/// Removes heads from the input of a connection.
#[derive(Debug, Default)]
pub(super) struct HeadParser {
    /// The length of the input when it was last found incomplete.
    incomplete: usize,
    /// A response head was repaired, so the connection is not trusted with another request.
    has_repaired: bool,
}

impl HeadParser {
    /// Returns `None` if the head is incomplete.
    pub(super) fn request(
        &mut self,
        input: &mut BytesMut,
    ) -> Result<Option<(Request, RequestOptions)>, Rejection> {
        if self.may_be_complete(input) {
            let mut headers = [const { MaybeUninit::uninit() }; FIELDS_MAX];
            let mut parsed = httparse::Request::new(&mut []);
            match parsed.parse_with_uninit_headers(input, &mut headers) {
                Ok(Status::Complete(size)) if size <= REQUEST_HEAD_BYTES_MAX => {
                    let request = convert_request(&parsed, size)?;
                    self.consume(input, size);
                    return Ok(Some(request));
                }
                Ok(Status::Partial) => {}
                Ok(Status::Complete(_)) | Err(httparse::Error::TooManyHeaders) => {
                    return Err(Rejection::HeadTooLarge);
                }
                Err(_) => return Err(Rejection::Malformed),
            }
        }
        match input.len() < REQUEST_HEAD_BYTES_MAX {
            true => Ok(None),
            false => Err(Rejection::HeadTooLarge),
        }
    }

    /// As [`Self::request`], but repairs the defects that nginx tolerates.
    pub(super) fn tolerant_request(
        &mut self,
        input: &mut BytesMut,
    ) -> Result<Option<(Request, RequestOptions)>, Rejection> {
        self.request(input)
            .or_else(|rejection| parse_repaired(input, rejection))
    }

    /// Returns `None` if the head of the final response is incomplete. Interim responses other than 101 are dropped.
    pub(super) fn response(
        &mut self,
        input: &mut BytesMut,
        is_head_request: bool,
    ) -> Result<Option<(Response, ResponseOptions)>, &'static str> {
        const TOO_LARGE: &str = "the head is too large";
        while self.may_be_complete(input) {
            let mut headers = [const { MaybeUninit::uninit() }; FIELDS_MAX];
            let mut parsed = httparse::Response::new(&mut []);
            let config = ParserConfig::default();
            let size = match config.parse_response_with_uninit_headers(&mut parsed, input, &mut headers) {
                Ok(Status::Complete(size)) if size <= RESPONSE_HEAD_BYTES_MAX => size,
                Ok(Status::Partial) => break,
                Ok(Status::Complete(_)) | Err(httparse::Error::TooManyHeaders) => return Err(TOO_LARGE),
                Err(_) if self.has_repaired => return Err("the head is malformed"),
                Err(_) => {
                    let Some((size, head)) = repair_head(&input[..input.len().min(RESPONSE_HEAD_BYTES_MAX)])?
                    else {
                        break;
                    };
                    self.consume(input, size);
                    let rest = input.split();
                    input.extend_from_slice(&head);
                    input.extend_from_slice(&rest);
                    self.has_repaired = true;
                    continue;
                }
            };
            if matches!(parsed.code, Some(100 | 102..200)) {
                self.consume(input, size);
                continue;
            }
            let (response, mut options) = convert_response(&parsed, size, is_head_request)?;
            options.is_persistent &= !self.has_repaired;
            self.consume(input, size);
            return Ok(Some((response, options)));
        }
        match input.len() < RESPONSE_HEAD_BYTES_MAX {
            true => Ok(None),
            false => Err(TOO_LARGE),
        }
    }

    /// Returns whether parsing is worthwhile. A head that arrives byte by byte is parsed twice, not once per byte.
    fn may_be_complete(&mut self, input: &mut BytesMut) -> bool {
        // RFC 9112, 2.2: empty lines before a message are ignored.
        while let Some(rest) = input.strip_prefix(b"\r\n").or(input.strip_prefix(b"\n")) {
            input.advance(input.len() - rest.len());
        }
        let known = std::mem::replace(&mut self.incomplete, input.len());
        let new = &input[known.saturating_sub(2).min(input.len())..];
        let has_empty_line = || new.windows(2).any(|two| two == b"\n\n" || two == b"\n\r");
        !input.is_empty() && (known == 0 || has_empty_line())
    }

    fn consume(&mut self, input: &mut BytesMut, size: usize) {
        input.advance(size);
        self.incomplete = 0;
    }
}

/// Parses a rejected head again, without the defects that nginx tolerates. Returns `None` if the head is incomplete.
#[cold]
fn parse_repaired(
    input: &mut BytesMut,
    rejection: Rejection,
) -> Result<Option<(Request, RequestOptions)>, Rejection> {
    match repair_request_head(&input[..input.len().min(REQUEST_HEAD_BYTES_MAX)]) {
        _ if rejection != Rejection::Malformed => Err(rejection),
        Ok(Some((size, head))) => {
            let request = HeadParser::default()
                .request(&mut head[..].into())?
                .ok_or(rejection)?;
            input.advance(size);
            Ok(Some(request))
        }
        Ok(None) if input.len() < REQUEST_HEAD_BYTES_MAX => Ok(None),
        Ok(None) | Err(_) => Err(rejection),
    }
}

fn convert_request(
    parsed: &httparse::Request<'_, '_>,
    size: usize,
) -> Result<(Request, RequestOptions), Rejection> {
    let (hop, fields) = split_fields(parsed.headers, size).map_err(|_| Rejection::Malformed)?;
    let version = version(parsed.version);
    let length = match (hop.coding, hop.content_length) {
        (Coding::Absent, length) => length.map_or(Length::Absent, Length::Exact),
        // RFC 9112, 6.1 and 6.3: another proxy could see a different end of these requests.
        (Coding::Unframed, _) | (_, Some(_)) => return Err(Rejection::Malformed),
        _ if version == Version::HTTP_10 => return Err(Rejection::Malformed),
        (Coding::Layered, None) => return Err(Rejection::UnknownCoding),
        (Coding::Chunked, None) => Length::Unknown,
    };
    let method = Method::from_bytes(parsed.method.unwrap_or_default().as_bytes());
    let method = method.map_err(|_| Rejection::Malformed)?;
    let (text, uri) = (parsed.path.unwrap_or_default(), &mut None);
    // `httparse` has rejected spaces and control characters. Like nginx, the proxy forwards all other characters, such as `"`.
    let target = match text.starts_with('/') {
        true => Target {
            authority: None,
            path: text.split_once('#').map_or(text, |(before, _)| before),
            query: None,
        },
        false => Target::from(&*uri.insert(Uri::try_from(text).map_err(|_| Rejection::Malformed)?)),
    };
    let is_current = version == Version::HTTP_11;
    let options = RequestOptions {
        version,
        is_head: method == Method::HEAD,
        is_persistent: hop.is_persistent(version),
        expects_continue: hop.expects_continue && is_current && !length.is_empty(),
        accepts_trailers: hop.accepts_trailers,
    };
    let request = Request {
        head: hop.request_head(method, target, version, fields)?,
        length,
        upgrade: hop.upgrade().filter(|_| is_current),
    };
    Ok((request, options))
}

fn convert_response(
    parsed: &httparse::Response<'_, '_>,
    size: usize,
    is_head_request: bool,
) -> Result<(Response, ResponseOptions), &'static str> {
    let (hop, fields) = split_fields(parsed.headers, size)?;
    let version = version(parsed.version);
    let status = StatusCode::from_u16(parsed.code.unwrap_or_default());
    let status = status.map_err(|_| "the status is invalid")?;
    let is_upgrade = status == StatusCode::SWITCHING_PROTOCOLS;
    let declared = hop.content_length.map_or(Length::Absent, Length::Exact);
    let (length, framing) = match (hop.coding, hop.content_length) {
        (Coding::Layered | Coding::Unframed, _) => return Err("the transfer coding is not supported"),
        _ if is_upgrade => (Length::Unknown, Framing::UntilClose),
        _ if !may_have_body(is_head_request, status) => (declared, Framing::Length(0)),
        (Coding::Chunked, _) => (Length::Unknown, Framing::Chunked),
        (Coding::Absent, Some(length)) => (declared, Framing::Length(length)),
        (Coding::Absent, None) => (Length::Unknown, Framing::UntilClose),
    };
    // After these responses, the backend may send bytes that would look like the response to another client's request.
    let is_ambiguous = match status {
        StatusCode::NO_CONTENT => !declared.is_empty() || hop.coding == Coding::Chunked,
        _ => (hop.content_length.is_some() || version == Version::HTTP_10) && hop.coding == Coding::Chunked,
    };
    let options = ResponseOptions {
        framing,
        is_persistent: hop.is_persistent(version) && framing != Framing::UntilClose && !is_ambiguous,
    };
    let reason = parsed
        .reason
        .filter(|_| parsed.reason != status.canonical_reason());
    let response = Response {
        head: ResponseHead {
            status,
            reason: reason.filter(|reason| !reason.is_empty()).map(Box::from),
            fields,
        },
        length,
        upgrade: is_upgrade.then(|| hop.protocol()).flatten(),
    };
    Ok((response, options))
}

fn split_fields<'a>(headers: &[Header<'a>], size: usize) -> Result<(HopFields<'a>, Fields), &'static str> {
    let mut fields = Fields::with_capacity(headers.len(), size);
    let all = headers
        .iter()
        .map(|header| (header.name.as_bytes(), header.value));
    Ok((HopFields::split(all, &mut fields)?, fields))
}

fn version(minor: Option<u8>) -> Version {
    match minor {
        Some(0) => Version::HTTP_10,
        _ => Version::HTTP_11,
    }
}
