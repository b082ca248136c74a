//! Properties of the ingress proxy's HTTP/1.1 engine. An input is the bytes that a client or a backend sends on one connection.
//!
//! 1. The result does not depend on the split into reads.
//! 2. The engine may reject more than hyper, but both find the same body and the same end of each message.
//! 3. hyper reads the engine's output as the messages that the engine has read.

#[path = "http1/reference.rs"]
mod reference;

use std::hash::{DefaultHasher, Hasher};

use bytes::BytesMut;
use http::{Method, StatusCode, Uri, Version};

use super::decode::Decoder;
use super::encode::{Encoder, put_request, put_response};
use super::parse::{HeadParser, RequestOptions};
use crate::proxy::head::Fields;
use crate::proxy::message::{Frame, Request, Response};

/// Follows every client's input. A parser that sees another end of the last request reads this one differently.
const NEXT_REQUEST: &[u8] = b"NEXT / HTTP/1.1\r\nHost: next\r\n\r\n";

#[derive(Debug, PartialEq)]
struct Message<Head> {
    head: Head,
    body: Vec<u8>,
    trailers: Option<Fields>,
    /// The number of bytes after the message, or `None` if the connection must be closed.
    rest: Option<usize>,
}

/// The reason why the engine returns no further message.
#[derive(Debug, PartialEq)]
enum Stop {
    Incomplete,
    Closed,
}

/// Delivers an input in reads.
struct Connection<'a> {
    buffer: BytesMut,
    unread: &'a [u8],
    read_sizes: Box<dyn Iterator<Item = usize>>,
}

pub(super) fn check(bytes: &[u8]) {
    if bytes.trim_ascii_start().starts_with(b"HTTP/") {
        check_response(bytes, &Method::GET);
        check_response(bytes, &Method::HEAD);
    } else {
        check_requests(&[bytes, NEXT_REQUEST].concat());
    }
}

fn check_requests(bytes: &[u8]) {
    let [(mut ours, stop), split @ ..] = Connection::with_each_split(bytes).map(Connection::read_requests);
    split
        .iter()
        .for_each(|(other, _)| assert_eq!(*other, ours, "the split matters"));
    let summaries = Vec::from_iter(
        ours.iter()
            .map(|it| (it.head.head.method.clone(), it.body.clone())),
    );
    let (theirs, result) = reference::read_requests(bytes);
    summaries
        .iter()
        .zip(&theirs)
        .for_each(|(ours, theirs)| assert_eq!(ours, theirs));
    assert!(
        stop == Stop::Closed || theirs.len() <= ours.len(),
        "only hyper finds the end of a request"
    );
    if let (Some(request), Err(error)) = (ours.get(theirs.len()), result) {
        // Like nginx, the engine accepts more characters in a target. A repaired head must be the last of its connection.
        assert!(
            error.to_string().contains("URI") || error.is_parse() && request.rest.is_none(),
            "hyper rejects {request:?}: {error:?}"
        );
    }

    let mut output = BytesMut::new();
    for request in &mut ours {
        let target = &mut request.head.head.target;
        assert!(!target.contains(|c: char| c == ' ' || c.is_ascii_control()));
        if target.parse::<Uri>().is_err() {
            "/".clone_into(target);
        }
        request.put_body(put_request(&mut output, &request.head), &mut output);
    }
    let (forwarded, result) = reference::read_requests(&output);
    result.expect("hyper accepts the forwarded requests");
    assert_eq!(forwarded, summaries);
}

fn check_response(bytes: &[u8], method: &Method) {
    let is_head = method == Method::HEAD;
    let [ours, split @ ..] = Connection::with_each_split(bytes).map(|it| it.read_response(is_head));
    split
        .iter()
        .for_each(|other| assert_eq!(other.as_ref().ok(), ours.as_ref().ok(), "the split matters"));
    let theirs = reference::read_response(bytes, method);
    let ours = match ours {
        Err(Stop::Incomplete) => return assert!(theirs.is_err(), "only hyper finds the end of {theirs:?}"),
        Err(Stop::Closed) => return,
        // The bytes after this head are not HTTP.
        Ok(ours) if ours.head.head.status == StatusCode::SWITCHING_PROTOCOLS => {
            return assert_eq!(ours.rest, None);
        }
        Ok(ours) => ours,
    };
    match theirs {
        Ok((status, body, rest)) => {
            assert_eq!((ours.head.head.status, &ours.body), (status, &body));
            assert_eq!(ours.rest.unwrap_or(rest), rest);
        }
        // Like nginx, the engine limits the extensions of each chunk of a response, and not their sum.
        Err(error) if format!("{error:?}").contains("over limit") => {}
        Err(error) => assert_eq!(ours.rest, None, "the connection is reused after {error:?}"),
    }
    for version in [Version::HTTP_10, Version::HTTP_11] {
        let options = RequestOptions {
            version,
            is_head,
            accepts_trailers: true,
            ..RequestOptions::default()
        };
        let mut output = BytesMut::new();
        ours.put_body(put_response(&mut output, &ours.head, &options), &mut output);
        let forwarded =
            reference::read_response(&output, method).expect("hyper accepts the forwarded response");
        assert_eq!(forwarded, (ours.head.head.status, ours.body.clone(), 0));
    }
}

impl<Head> Message<Head> {
    fn put_body(&self, mut encoder: Encoder, output: &mut BytesMut) {
        let (first, second) = self.body.split_at(self.body.len() / 2);
        let [first, second] = [first, second].map(|data| data.to_vec().into());
        let frames = match self.trailers.clone() {
            Some(fields) => vec![Frame::Data(first), Frame::Data(second), Frame::Trailers(fields)],
            None => vec![Frame::Data(first), Frame::Last(second)],
        };
        for frame in frames {
            let (data, suffix) = encoder
                .encode(frame, output)
                .expect("the body has its declared length");
            output.extend_from_slice(&data);
            output.extend_from_slice(suffix);
        }
    }
}

impl<'a> Connection<'a> {
    /// Returns connections that deliver the input at once, byte by byte, and in reads whose sizes follow from its hash.
    fn with_each_split(bytes: &'a [u8]) -> [Self; 3] {
        let mut hasher = DefaultHasher::new();
        hasher.write(bytes);
        let varying = hasher
            .finish()
            .to_le_bytes()
            .map(|byte| 1 + usize::from(byte >> (byte % 8)));
        [[usize::MAX; 8], [1; 8], varying].map(|sizes| Self {
            buffer: BytesMut::new(),
            unread: bytes,
            read_sizes: Box::new(sizes.into_iter().cycle()),
        })
    }

    fn read_requests(mut self) -> (Vec<Message<Request>>, Stop) {
        let (mut parser, mut requests) = (HeadParser::default(), Vec::<Message<_>>::new());
        while requests.last().is_none_or(|last| last.rest.is_some()) {
            let request = self
                .read(|buffer| parser.tolerant_request(buffer))
                .and_then(|(head, options)| {
                    self.read_body(Decoder::new(head.length.into()), head, options.is_persistent)
                });
            match request {
                Ok(request) => requests.push(request),
                Err(stop) => return (requests, stop),
            }
        }
        (requests, Stop::Closed)
    }

    fn read_response(mut self, is_head: bool) -> Result<Message<Response>, Stop> {
        let mut parser = HeadParser::default();
        let (head, options) = self.read(|buffer| parser.response(buffer, is_head))?;
        self.read_body(
            Decoder::for_response(options.framing),
            head,
            options.is_persistent,
        )
    }

    fn read_body<Head>(
        &mut self,
        mut decoder: Decoder,
        head: Head,
        is_persistent: bool,
    ) -> Result<Message<Head>, Stop> {
        let mut body = Vec::new();
        let trailers = loop {
            let frame = self.read(|buffer| decoder.decode(buffer));
            let frame = frame.or_else(|stop| decoder.decode_end().ok_or(stop))?;
            body.extend_from_slice(frame.data());
            match frame {
                Frame::Data(_) => {}
                Frame::Last(_) => break None,
                Frame::Trailers(fields) => break Some(fields),
            }
        };
        let is_reusable = is_persistent && !decoder.has_tolerated_defect();
        let rest = is_reusable.then(|| self.buffer.len() + self.unread.len());
        Ok(Message {
            head,
            body,
            trailers,
            rest,
        })
    }

    /// Delivers reads until `parse` has a result.
    fn read<T, E>(
        &mut self,
        mut parse: impl FnMut(&mut BytesMut) -> Result<Option<T>, E>,
    ) -> Result<T, Stop> {
        loop {
            match parse(&mut self.buffer) {
                Ok(Some(parsed)) => return Ok(parsed),
                Err(_) => return Err(Stop::Closed),
                Ok(None) if self.unread.is_empty() => return Err(Stop::Incomplete),
                Ok(None) => {}
            }
            let size = self.read_sizes.next().expect("the sizes repeat");
            let (read, unread) = self.unread.split_at(size.min(self.unread.len()));
            self.buffer.extend_from_slice(read);
            self.unread = unread;
        }
    }
}

#[test]
fn corpus_is_framed_as_by_hyper_at_every_split() {
    testkit::corpus::replay("http1", check);
}
