//! Compares the framing of messages with hyper's, for valid and for damaged input that arrives in arbitrary pieces.

use std::cell::RefCell;

use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::decode::{Decoder, METADATA_BYTES_MAX};
use super::encode::{Encoder, put_request, put_response};
use super::parse::{FIELDS_MAX, Framing, HeadParser, RequestOptions};
use crate::proxy::message::{Length, REQUEST_HEAD_BYTES_MAX, RESPONSE_HEAD_BYTES_MAX, Rejection};

/// The method or status of a message, and its body.
type Message = (String, Vec<u8>);

/// Input that arrives in pieces of one size.
struct Input<'a> {
    buffer: BytesMut,
    pieces: std::slice::Chunks<'a, u8>,
    /// The messages as the proxy forwards them.
    forwarded: BytesMut,
    /// The connection could carry another response.
    is_reusable: bool,
}

impl<'a> Input<'a> {
    fn new(bytes: &'a [u8], piece: usize) -> Self {
        Self {
            buffer: BytesMut::new(),
            pieces: bytes.chunks(piece),
            forwarded: BytesMut::new(),
            is_reusable: false,
        }
    }

    /// Returns the first result of `parse`, or `None` at the end of the input.
    fn read<T, E>(
        &mut self,
        mut parse: impl FnMut(&mut BytesMut) -> Result<Option<T>, E>,
    ) -> Option<Result<T, E>> {
        loop {
            match parse(&mut self.buffer).transpose() {
                None => self.buffer.extend_from_slice(self.pieces.next()?),
                parsed => return parsed,
            }
        }
    }

    fn forward_body(&mut self, decoder: &mut Decoder, mut encoder: Encoder) -> Option<Vec<u8>> {
        let mut body = Vec::new();
        loop {
            let frame = self.read(|input| decoder.decode(input));
            let frame = frame.map_or_else(|| decoder.decode_end(), Result::ok)?;
            let is_last = frame.is_last();
            body.extend_from_slice(frame.data());
            let (data, suffix) = encoder.encode(frame, &mut self.forwarded).unwrap();
            self.forwarded.extend_from_slice(&[&data, suffix].concat());
            if is_last {
                return Some(body);
            }
        }
    }

    /// Returns the complete requests, until the first error.
    fn requests(&mut self) -> Vec<Message> {
        let (mut parser, mut is_open) = (HeadParser::default(), true);
        let next = || {
            let (request, options) = self
                .read(|input| parser.request(input))
                .filter(|_| is_open)?
                .ok()?;
            let encoder = put_request(&mut self.forwarded, &request);
            is_open = options.is_persistent;
            let body = self.forward_body(&mut Decoder::new(request.length.into()), encoder)?;
            Some((request.head.method.to_string(), body))
        };
        std::iter::from_fn(next).collect()
    }

    fn response(&mut self, is_head: bool) -> Option<Message> {
        let mut parser = HeadParser::default();
        let (response, options) = self.read(|input| parser.response(input, is_head))?.ok()?;
        let client = RequestOptions {
            is_head,
            ..RequestOptions::default()
        };
        let encoder = put_response(&mut self.forwarded, &response, &client);
        let mut decoder = Decoder::for_response(options.framing);
        let body = self.forward_body(&mut decoder, encoder)?;
        self.is_reusable = options.is_persistent && !decoder.has_tolerated_defect();
        let status = response.head.status;
        (!status.is_informational()).then(|| (status.to_string(), body))
    }
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    runtime.unwrap().block_on(future)
}

/// Returns the complete requests that hyper's server finds.
fn hyper_requests(bytes: &[u8]) -> Vec<Message> {
    let found = RefCell::new(Vec::new());
    let service = service_fn(|request: hyper::Request<Incoming>| async {
        let (head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes().to_vec();
        found.borrow_mut().push((head.method.to_string(), body));
        Ok::<_, hyper::Error>(hyper::Response::new(Empty::<Bytes>::new()))
    });
    let stream = TokioIo::new(tokio::io::join(bytes, tokio::io::sink()));
    let mut builder = hyper::server::conn::http1::Builder::new();
    // An error ends the list.
    drop(block_on(
        builder.half_close(true).serve_connection(stream, service),
    ));
    found.into_inner()
}

/// Returns the response that hyper's client finds, if it is complete.
fn hyper_response(bytes: &[u8], is_head: bool) -> Option<Message> {
    block_on(async {
        let (near, mut far) = tokio::io::duplex(1 << 16);
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(near))
            .await
            .ok()?;
        tokio::spawn(connection);
        let request = hyper::Request::builder().method(if is_head { "HEAD" } else { "GET" });
        let response = sender.send_request(request.body(Empty::<Bytes>::new()).unwrap());
        far.read_u8().await.unwrap();
        far.write_all(bytes).await.unwrap();
        far.shutdown().await.unwrap();
        let (head, body) = response.await.ok()?.into_parts();
        Some((
            head.status.to_string(),
            body.collect().await.ok()?.to_bytes().to_vec(),
        ))
    })
}

/// Generates the fields that frame a body, the empty line, and the body. The data resembles framing.
fn framed_body() -> impl Strategy<Value = String> {
    let data = "([a0:;\r\n]|0\r\n\r\n|GET / HTTP/1.1\r\n){1,12}";
    let chunk = (data, "0{0,2}", "( ?;a(=\"b c\")?)?");
    let chunk = chunk
        .prop_map(|(data, zeros, extension)| format!("{zeros}{:X}{extension}\r\n{data}\r\n", data.len()));
    let chunked = (prop::collection::vec(chunk, 0..3), "(Sum: 1\r\n){0,2}");
    prop_oneof![
        Just("\r\n".to_owned()),
        data.prop_map(|data| format!("Content-Length: {}\r\n\r\n{data}", data.len())),
        chunked.prop_map(|(chunks, trailers)| format!(
            "transfer-encoding: Chunked\r\n\r\n{}0\r\n{trailers}\r\n",
            chunks.concat()
        )),
    ]
}

fn requests() -> impl Strategy<Value = Vec<String>> {
    let head =
        "(\r\n)?(GET|POST|HEAD) (/|/a\\?b=%20|http://a/\\[\\]) HTTP/1\\.1\r\nHost: a\r\n(X-A:[ \t]?b?\r\n)?";
    prop::collection::vec((head, framed_body()).prop_map(|(head, body)| head + &body), 1..4)
}

fn response() -> impl Strategy<Value = String> {
    let head = "(HTTP/1\\.1 10[03] Wait\r\n\r\n)?HTTP/1\\.1 (200 OK|204 |304 Same|404)\r\n";
    (head, framed_body()).prop_map(|(head, body)| head + &body)
}

/// Generates a chunked response with defects that the proxy tolerates, and its body. The data resembles framing.
fn defective_response() -> impl Strategy<Value = (String, String)> {
    let head = "HTTP/1\\.1 (200 OK| 200|200\\.1 OK)\r\n((A\\(b\\): c|Word|: c|A: b\u{1}c)\r?\n)?";
    let chunks = prop::collection::vec(("(;a\r|\r)?\n", "([a0;\r\n]|0\n\n){1,12}", "\r?\n"), 0..3);
    (head, chunks, "0\r?\n((Sum: 1|no field)\r?\n)?\r?\n").prop_map(|(head, chunks, end)| {
        let (mut text, mut body) = (head + "Transfer-Encoding: chunked\r\n\r\n", String::new());
        for (size_end, data, data_end) in chunks {
            text += &format!("{:x}{size_end}{data}{data_end}", data.len());
            body += &data;
        }
        (text + &end, body)
    })
}

/// Generates edits: a position, whether the new text goes before the next line instead, the number of removed bytes, and the new text.
fn damage() -> impl Strategy<Value = Vec<(prop::sample::Index, bool, usize, String)>> {
    let field = "(Content-Length|Transfer-Encoding|Connection) ?:[ \t]?([+-]?[05]|5, 5|(gzip, )?chunked(, x)?|close|)\r?\n";
    let text = prop_oneof![field, "[\r\n\t \0;:,0-9afx\u{b}\u{e9}]{0,2}"];
    prop::collection::vec(
        (any::<prop::sample::Index>(), any::<bool>(), 0..2_usize, text),
        1..3,
    )
}

fn apply(text: &str, edits: Vec<(prop::sample::Index, bool, usize, String)>) -> Vec<u8> {
    let mut bytes = text.as_bytes().to_vec();
    for (index, is_line, removed, new) in edits {
        let at = index.index(bytes.len());
        let next_line = bytes[at..]
            .iter()
            .position(|byte| *byte == b'\n')
            .filter(|_| is_line);
        let range = next_line.map_or(at..at + removed, |end| at + end + 1..at + end + 1);
        bytes.splice(range, new.bytes());
    }
    bytes
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(9112), ..ProptestConfig::default() })]

    #[test]
    fn valid_requests_are_framed_as_by_hyper(requests in requests(), piece in 1..200_usize) {
        let bytes = requests.concat().into_bytes();
        let mut input = Input::new(&bytes, piece);
        let found = input.requests();
        prop_assert_eq!(found.len(), requests.len());
        prop_assert_eq!(&found, &hyper_requests(&bytes));
        prop_assert_eq!(&found, &hyper_requests(&input.forwarded));
    }

    /// The proxy may reject more than hyper does. It must never see a request that hyper does not, or let a backend see one.
    #[test]
    fn damaged_requests_are_rejected_or_framed_as_by_hyper(requests in requests(), edits in damage(), piece in 1..200_usize) {
        let bytes = apply(&requests.concat(), edits);
        let mut input = Input::new(&bytes, piece);
        let (found, expected) = (input.requests(), hyper_requests(&bytes));
        prop_assert!(expected.starts_with(&found), "{}: {found:?}, not {expected:?}", bytes.escape_ascii());
        prop_assert_eq!(&found, &hyper_requests(&input.forwarded));
        prop_assert_eq!(&found, &Input::new(&bytes, bytes.len()).requests());
    }

    #[test]
    fn valid_responses_are_framed_as_by_hyper(response in response(), is_head: bool, piece in 1..200_usize) {
        let mut input = Input::new(response.as_bytes(), piece);
        let found = input.response(is_head);
        prop_assert!(found.is_some());
        prop_assert_eq!(&found, &hyper_response(response.as_bytes(), is_head));
        prop_assert_eq!(&found, &hyper_response(&input.forwarded, is_head));
    }

    #[test]
    fn tolerated_defects_keep_the_body_and_are_not_forwarded((response, body) in defective_response(), piece in 1..200_usize) {
        let mut input = Input::new(response.as_bytes(), piece);
        let found = input.response(false);
        prop_assert_eq!(&found, &Some(("200 OK".to_owned(), body.into_bytes())));
        prop_assert_eq!(&found, &hyper_response(&input.forwarded, false));
        prop_assert!(!input.is_reusable || found == hyper_response(response.as_bytes(), false));
    }

    #[test]
    fn damaged_responses_are_rejected_or_framed_as_by_hyper(
        response in prop_oneof![response(), defective_response().prop_map(|(text, _)| text)],
        edits in damage(),
        piece in 1..200_usize,
    ) {
        let bytes = apply(&response, edits);
        let mut input = Input::new(&bytes, piece);
        let found = input.response(false);
        prop_assert_eq!(&found, &Input::new(&bytes, bytes.len()).response(false), "{}", bytes.escape_ascii());
        if found.is_some() {
            // The proxy tolerates some responses that hyper rejects, but only as the last of their connection.
            let expected = hyper_response(&bytes, false);
            prop_assert!(found == expected || (expected.is_none() && !input.is_reusable), "{}", bytes.escape_ascii());
            prop_assert_eq!(&found, &hyper_response(&input.forwarded, false));
        }
    }
}

fn parse_request(text: &str) -> Result<Option<Length>, Rejection> {
    let parsed = HeadParser::default().request(&mut text.into())?;
    Ok(parsed.map(|(request, _)| request.length))
}

/// RFC 9112, 3.2, 5.1, 5.2, 6.1, 6.3 and 11.2.
#[test]
fn ambiguous_request_heads_are_rejected() {
    for fields in [
        "Content-Length: 3\r\nTransfer-Encoding: chunked",
        "Transfer-Encoding: chunked\r\nContent-Length: 0",
        "Content-Length: 3\r\nContent-Length: 4",
        "Content-Length: 3, 3",
        "Content-Length: +3",
        "Content-Length: 0x3",
        "Content-Length:",
        "Content-Length: 18446744073709551616",
        "Content-Length : 3",
        "Transfer-Encoding: chunked, identity",
        "Transfer-Encoding: chunked\r\nTransfer-Encoding: x",
        "Transfer-Encoding: xchunked",
        "Transfer-Encoding:",
        "Transfer-Encoding:\u{b}chunked",
        "X: 1\r\n Transfer-Encoding: chunked",
        "X: 1\rContent-Length: 3",
        "X: \0",
        "Host: b",
    ] {
        let text = format!("POST / HTTP/1.1\r\nHost: a\r\n{fields}\r\n\r\n");
        assert_eq!(parse_request(&text), Err(Rejection::Malformed), "{fields:?}");
    }
    for head in [
        "POST / HTTP/1.0\r\nTransfer-Encoding: chunked",
        "GET / HTTP/1.1",
        "GET / HTTP/1.1\r\nHost:",
        "GET http://me@a/ HTTP/1.1\r\nHost: a",
        "GET a HTTP/1.1\r\nHost: a",
        "CONNECT a:443 HTTP/1.1\r\nHost: a",
    ] {
        assert_eq!(
            parse_request(&format!("{head}\r\n\r\n")),
            Err(Rejection::Malformed),
            "{head:?}"
        );
    }
    let twice =
        "POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n\r\n";
    assert_eq!(parse_request(twice), Err(Rejection::UnknownCoding));
}

#[test]
fn heads_are_limited_in_size_and_fields() {
    let with_fields = |count| format!("GET / HTTP/1.0\r\n{}\r\n", "A: b\r\n".repeat(count));
    assert_eq!(parse_request(&with_fields(FIELDS_MAX)), Ok(Some(Length::Absent)));
    assert_eq!(
        parse_request(&with_fields(FIELDS_MAX + 1)),
        Err(Rejection::HeadTooLarge)
    );
    let start = "GET / HTTP/1.0\r\nA: ";
    let value = "b".repeat(REQUEST_HEAD_BYTES_MAX - start.len() - 4);
    assert_eq!(
        parse_request(&format!("{start}{value}\r\n\r\n")),
        Ok(Some(Length::Absent))
    );
    assert_eq!(
        parse_request(&format!("{start}{value}b\r\n\r")),
        Err(Rejection::HeadTooLarge)
    );
    let endless = format!("HTTP/1.1 200 OK\r\nA: {}", "b".repeat(RESPONSE_HEAD_BYTES_MAX));
    assert!(
        HeadParser::default()
            .response(&mut endless.as_str().into(), false)
            .is_err()
    );
}

/// RFC 9112, 7.1.
#[test]
fn malformed_or_oversized_chunk_framing_fails_for_good() {
    let long = "x".repeat(METADATA_BYTES_MAX / 2);
    for body in [
        "1\na\r\n",
        "1\r\na\n",
        "1\r\nab\r\n",
        "1;a\nb\r\n",
        "1;a\rb\r\n",
        "\r\n",
        " 1\r\n",
        "1 1\r\n",
        "+1\r\n",
        "0x1\r\n",
        "10000000000000000\r\n",
        "0\r\n\n",
        "0\r\nGET / HTTP/1.1\r\n",
        "0\r\nA: b\r\n c\r\n",
        &format!("1;{long}\r\na\r\n").repeat(2),
        &format!("1;{long}{long}{long}"),
        &format!("0\r\nA: {long}\r\nB: {long}\r\n"),
        &format!("0\r\n{}", "A: b\r\n".repeat(FIELDS_MAX + 1)),
    ] {
        let (mut decoder, mut input) = (Decoder::new(Framing::Chunked), body.into());
        let mut frames = std::iter::from_fn(|| decoder.decode(&mut input).transpose());
        let end = frames.find(|frame| !matches!(frame, Ok(frame) if !frame.is_last()));
        assert!(matches!(end, Some(Err(_))), "{body:.40?}: {end:?}");
        assert!(decoder.decode(&mut "0\r\n\r\n".into()).is_err());
    }
}

#[test]
fn response_is_repaired_in_any_pieces_but_never_in_its_framing_fields() {
    let parse = |fields: &str, piece| {
        Input::new(format!("HTTP/1.1 200 OK\r\n{fields}\r\n\r\nok").as_bytes(), piece).response(false)
    };
    for piece in 1..60 {
        assert_eq!(parse("A(b): c\r\nContent-Length: 1", piece).unwrap().1, b"o");
    }
    for fields in [
        "Content-Length : 1",
        "Content-Length: 1\u{b}",
        "Content-Length=1",
        "Content-Length: 1\r\n 0",
        "A: b\rContent-Length: 1",
        "\"Transfer-Encoding\": chunked",
    ] {
        assert_eq!(parse(fields, 100), None, "{fields:?}");
    }
}

/// nginx 1.22 accepts these lines, and 1.31 does not. Within a chunk extension, parsers disagree on the meaning of a bare LF.
#[test]
fn response_may_end_a_chunk_line_without_cr_unless_it_has_an_extension() {
    for (body, wanted) in [
        ("2\nok\n0\n\n", Some(b"ok".to_vec())),
        ("2;a\nok\r\n0\r\n\r\n", None),
    ] {
        let response = format!("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n{body}");
        let found = Input::new(response.as_bytes(), 1).response(false);
        assert_eq!(found.map(|(_, body)| body), wanted);
    }
}
