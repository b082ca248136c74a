//! Normalizes request paths for matching. Backends receive the path as the client sent it. Pure.

use std::borrow::Cow;
use std::iter;

/// Returns `path` with repeated slashes merged and percent-escapes decoded, as nginx does before it selects a `location`.
///
/// `%2F` stays encoded, because it is data and not a separator (RFC 3986, 2.2). An incomplete escape is kept as it is.
pub(super) fn normalize(path: &str) -> Cow<'_, [u8]> {
    let bytes = path.as_bytes();
    match bytes.contains(&b'%') || bytes.windows(2).any(|pair| pair == b"//") {
        true => normalized_bytes(path).map(|(_, byte)| byte).collect(),
        false => Cow::Borrowed(bytes),
    }
}

/// Returns each byte of the normalized path, with the offset in `path` at which its spelling begins.
pub(super) fn normalized_bytes(path: &str) -> impl Iterator<Item = (usize, u8)> {
    let (bytes, mut next) = (path.as_bytes(), 0);
    iter::from_fn(move || {
        let (start, byte) = (next, *bytes.get(next)?);
        let is_in_escaped_slash = start >= 2 && decode_escape(&bytes[start - 2..]) == Some(b'/');
        let (length, byte) = match decode_escape(&bytes[start..]) {
            Some(decoded) if decoded != b'/' => (3, decoded),
            _ if byte == b'/' => (
                bytes[start..].iter().take_while(|byte| **byte == b'/').count(),
                byte,
            ),
            _ if is_in_escaped_slash => (1, b'F'),
            _ => (1, byte),
        };
        next += length;
        Some((start, byte))
    })
}

/// Returns the path that a backend sees if it decodes `%2F`, or `None` if the path has none.
pub(super) fn with_decoded_slashes(path: &str) -> Option<String> {
    let has_escaped_slash = path.contains('%') && (path.contains("%2F") || path.contains("%2f"));
    has_escaped_slash.then(|| path.replace("%2F", "/").replace("%2f", "/"))
}

/// Returns the part of `path` that follows the segments of the matching `prefix`, still encoded. It is empty or begins with a slash.
pub(super) fn remainder<'a>(path: &'a str, prefix: &str) -> &'a str {
    let segments = prefix.split('/').filter(|segment| !segment.is_empty());
    segments.fold(path, |rest, _| {
        let rest = rest.trim_start_matches('/');
        rest.find('/').map_or("", |end| &rest[end..])
    })
}

/// Decodes a name or a value of a query (WHATWG URL, "application/x-www-form-urlencoded parsing").
pub(super) fn decode_query_part(part: &str) -> impl Iterator<Item = u8> {
    let mut rest = part.as_bytes();
    iter::from_fn(move || {
        let (length, byte) = match (decode_escape(rest), *rest.first()?) {
            (Some(decoded), _) => (3, decoded),
            (None, b'+') => (1, b' '),
            (None, byte) => (1, byte),
        };
        rest = &rest[length..];
        Some(byte)
    })
}

/// Appends `text`, and percent-encodes the bytes in `reserved` and all bytes that a request line cannot have.
pub(crate) fn push_escaped(target: &mut String, text: &[u8], reserved: &[u8]) {
    for byte in text {
        match byte.is_ascii_graphic() && !reserved.contains(byte) {
            true => target.push(char::from(*byte)),
            false => target.push_str(&format!("%{byte:02X}")),
        }
    }
}

/// Returns whether a backend could resolve the path to one outside the matching rule (RFC 3986, 5.2.4). Browsers never send such paths.
///
/// Some backends also split at `%2F` or at a backslash, and servlet containers drop `;parameters`, so `..` counts between those too.
pub(super) fn has_dot_segment(path: &str) -> bool {
    // Most dots are those of file extensions.
    if !path.contains('%') && !path.contains("..") && !path.contains("/.") {
        return false;
    }
    let lower = path.to_ascii_lowercase().replace("%2e", ".");
    let separated = lower.replace("%2f", "/").replace("%5c", "/");
    let mut segments = separated.split(['/', '\\']);
    lower.split('/').any(|segment| segment == ".")
        || segments.any(|segment| segment == ".." || segment.starts_with("..;"))
}

/// Returns the byte that a percent-escape at the start of `bytes` encodes.
fn decode_escape(bytes: &[u8]) -> Option<u8> {
    let [b'%', high, low, ..] = bytes else { return None };
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    u8::try_from(digit(high)? * 16 + digit(low)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn normalized_bytes_point_at_their_spelling() {
        let (offsets, bytes): (Vec<usize>, Vec<u8>) = normalized_bytes("//%61%2f%").unzip();
        assert_eq!(
            (&offsets[..], &bytes[..]),
            (&[0, 2, 5, 6, 7, 8][..], &b"/a%2F%"[..])
        );
    }

    #[test]
    fn dot_segments_are_found_in_every_spelling() {
        for path in
            "/a/../b /.. /%2e%2E/b /a/.%2e/ /./a //../a /a/..%2Fb /a%2f%2e%2e /a/..%5Cb /a/..\\b /a/..;x/b"
                .split(' ')
        {
            assert!(has_dot_segment(path), "{path}");
        }
        for path in "/ /a.b/c /.well-known/acme-challenge/x /a/%20/b /... /a%2Fb /.%2Fb /a..b /%252e%252e/ *"
            .split(' ')
        {
            assert!(!has_dot_segment(path), "{path}");
        }
    }
}

#[cfg(test)]
#[path = "../../../../../tests/fuzz/parsers/checks/ingress_path.rs"]
mod fuzz;
