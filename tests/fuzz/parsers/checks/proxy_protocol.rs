//! Properties of the PROXY protocol parser. An input is the beginning of a connection.

use super::parse;

/// Checks that the result does not depend on the split into reads, and that a header ends where the specification ends it.
pub(super) fn check(bytes: &[u8]) {
    let whole = parse(bytes);
    let results = (0..=bytes.len()).map(|length| (length, parse(&bytes[..length])));
    let mut decided = results.skip_while(|(_, result)| *result == Ok(None)).peekable();
    let first = decided.peek().map(|(length, _)| *length);
    decided.for_each(|(length, result)| assert_eq!(result, whole, "after {length} bytes"));
    let Ok(Some(header)) = whole else { return };
    assert_eq!(first, Some(header.length), "the last byte completes the header");
    let end = match bytes.strip_prefix(b"\r\n\r\n\0\r\nQUIT\n") {
        Some([_, _, high, low, ..]) => Some(16 + usize::from(u16::from_be_bytes([*high, *low]))),
        _ => bytes.windows(2).position(|pair| pair == b"\r\n").map(|at| at + 2),
    };
    assert_eq!(end, Some(header.length));
    match header.source {
        Some(source) => assert_eq!(source.ip(), source.ip().to_canonical()),
        None => assert!(!header.is_tls_offloaded),
    }
}

#[test]
fn corpus_is_parsed_equally_at_every_split() {
    testkit::corpus::replay("proxy_protocol", check);
}
