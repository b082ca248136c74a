//! Properties of the filter that escapes `:path` on its way to `h2`. An input is the frames of a client after its settings.

use std::iter;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use bytes::BytesMut;
use tokio::io::{AsyncWriteExt, duplex, join, sink};

use super::PathEscaper;

const PREFACE_AND_SETTINGS: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
const HEADERS: u8 = 1;

/// Checks that the output does not depend on the split into reads, that only header blocks change, and that a valid request does not.
pub(super) fn check(frames: &[u8]) {
    let input = [PREFACE_AND_SETTINGS, frames].concat();
    let output = filter(&input, input.len());
    for size in [1, 2 + frames.len() % 61] {
        assert_eq!(filter(&input, size), output, "in reads of {size}");
    }
    if output == input {
        return;
    }
    assert_eq!(
        filter(&output, output.len()),
        output,
        "escaping is not idempotent"
    );
    assert!(outline(frames).eq(outline(&output[PREFACE_AND_SETTINGS.len()..])));
    let after = read_requests(&output);
    for (stream, head) in read_requests(&input) {
        let same_stream = after.binary_search_by_key(&stream, |(stream, _)| *stream);
        assert!(
            same_stream.ok().is_none_or(|at| after[at].1 == head),
            "{head} has changed"
        );
    }
}

/// Returns the output, followed by the incomplete frame that the filter holds back.
fn filter(input: &[u8], size: usize) -> Vec<u8> {
    let (mut escaper, mut held, mut output) = (PathEscaper::new(), BytesMut::new(), Vec::new());
    for read in input.chunks(size) {
        let (passed, rest) = read.split_at(if held.is_empty() { escaper.pass(read) } else { 0 });
        output.extend_from_slice(passed);
        held.extend_from_slice(rest);
        let released = iter::repeat_with(|| escaper.release(&mut held, size));
        output.extend(released.take_while(|bytes| !bytes.is_empty()).flatten());
    }
    [&output, &held[..]].concat()
}

/// Returns the type, flags and stream of each complete frame, and its payload unless that is a header block.
fn outline(mut frames: &[u8]) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
    iter::from_fn(move || {
        let head = frames.split_off(..9)?;
        let payload = frames.split_off(..u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize)?;
        Some((&head[3..], (head[3] != HEADERS).then_some(payload)))
    })
}

/// Returns the stream and the head of each request that `h2` accepts before an error of the connection.
fn read_requests(bytes: &[u8]) -> Vec<(u32, String)> {
    let mut requests = Vec::new();
    let serve = async {
        let (mut client, server) = duplex(bytes.len());
        client.write_all(bytes).await.expect("the pipe is open");
        let mut connection = h2::server::handshake(join(server, sink()))
            .await
            .expect("the preface is valid");
        while let Some(Ok((request, response))) = connection.accept().await {
            requests.push((
                response.stream_id().as_u32(),
                format!("{:?}", request.into_parts().0),
            ));
        }
    };
    // All input is ready, so the server is pending only after it has read everything.
    let (Poll::Pending | Poll::Ready(())) = pin!(serve).poll(&mut Context::from_waker(Waker::noop()));
    requests
}

#[test]
fn corpus_keeps_its_frames_and_its_valid_requests() {
    testkit::corpus::replay("http2_path", check);
    let refused = [
        PREFACE_AND_SETTINGS,
        b"\0\0\x07\x01\x05\0\0\0\x01\x82\x86\x04\x03/?\"",
    ]
    .concat();
    assert_eq!(
        [filter(&refused, 1), refused].map(|bytes| read_requests(&bytes).len()),
        [1, 0]
    );
}
