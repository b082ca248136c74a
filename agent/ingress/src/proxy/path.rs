//! Normalizes request paths for matching. Backends receive the path as the client sent it. Pure.

/// Appends `path` with repeated slashes merged and percent-escapes decoded, as nginx does before it selects a `location`.
///
/// `%2F` stays encoded, because it is data and not a separator (RFC 3986, 2.2). An incomplete escape is kept as it is.
pub(super) fn normalize(path: &str, normalized: &mut Vec<u8>) {
    let mut rest = path.as_bytes();
    while let [byte, tail @ ..] = rest {
        match decode_escape(rest) {
            Some(b'/') => normalized.extend_from_slice(b"%2F"),
            Some(decoded) => normalized.push(decoded),
            None => {
                if !(*byte == b'/' && tail.first() == Some(&b'/')) {
                    normalized.push(*byte);
                }
                rest = tail;
                continue;
            }
        }
        rest = &rest[3..];
    }
}

/// Returns the part of `path` that follows the segments of the matching `prefix`, without leading slashes and still encoded.
pub(super) fn remainder<'a>(path: &'a str, prefix: &str) -> &'a str {
    let segments = prefix.split('/').filter(|segment| !segment.is_empty());
    segments.fold(path.trim_start_matches('/'), |rest, _| {
        rest.split_once('/')
            .map_or("", |(_, rest)| rest.trim_start_matches('/'))
    })
}

/// Returns whether a backend could resolve the path to one outside the matching rule (RFC 3986, 5.2.4). Browsers never send such paths.
///
/// Some backends also split at `%2F` or at a backslash, and servlet containers drop `;parameters`, so `..` counts between those too.
pub(super) fn has_dot_segment(path: &str) -> bool {
    if !path.contains(['.', '%']) {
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
