//! Properties of the ingress proxy's path normalizer. The path is the second word of an input, as in a request.

use super::{has_dot_segment, normalize, normalized_bytes, push_escaped, remainder, with_decoded_slashes};

/// Checks that the rules see the same path as a backend that decodes it and merges its slashes.
pub(super) fn check(bytes: &[u8]) {
    let word = bytes.split(|byte| *byte == b' ').nth(1).unwrap_or_default();
    let Some(path) = str::from_utf8(word).ok().filter(|path| path.starts_with('/')) else {
        return;
    };
    let (offsets, normalized): (Vec<usize>, Vec<u8>) = normalized_bytes(path).unzip();
    assert_eq!(normalize(path), normalized, "the fast path differs");
    assert!(offsets.is_sorted_by(|one, next| one < next));

    let mut decoded = percent_decode(word);
    decoded.dedup_by(|one, other| (*one, *other) == (b'/', b'/'));
    assert_eq!(
        normalize(with_decoded_slashes(path).as_deref().unwrap_or(path)),
        decoded
    );
    let mut segments = decoded.split(|byte| matches!(byte, b'/' | b'\\'));
    assert!(has_dot_segment(path) || !segments.any(|segment| segment == b".."));

    let mut escaped = String::new();
    push_escaped(&mut escaped, &normalized, b"%");
    assert_eq!(normalize(&escaped), normalized);
    assert!(
        remainder(path, &escaped).bytes().all(|byte| byte == b'/'),
        "normalizing keeps the segments"
    );
}

fn percent_decode(text: &[u8]) -> Vec<u8> {
    let mut parts = text.split(|byte| *byte == b'%');
    let mut decoded = parts.next().unwrap_or_default().to_vec();
    for part in parts {
        let digit = |at: usize| char::from(*part.get(at)?).to_digit(16);
        let (byte, rest) = match (digit(0), digit(1)) {
            (Some(high), Some(low)) => ((high * 16 + low) as u8, &part[2..]),
            _ => (b'%', part),
        };
        decoded.push(byte);
        decoded.extend(rest);
    }
    decoded
}

#[test]
fn corpus_is_normalized_as_a_backend_decodes_it() {
    testkit::corpus::replay("http1", check);
}
