//! Validates the names of objects, labels, ports and environment variables, and generates names from caller-supplied random
//! bytes.

pub use cel::name::{
    LABEL_MAX, NameResult, SUBDOMAIN_MAX, dns1123_label, dns1123_subdomain, label_key, label_value,
};
use cel::name::{edge, within};

use crate::text::shown;

/// Maximum prefix length of a generated name. The prefix and suffix together must fit in a DNS label.
pub const GENERATED_PREFIX_MAX: usize = LABEL_MAX - SUFFIX_LEN;
/// Length of a generated suffix.
pub const SUFFIX_LEN: usize = 5;
/// Kubernetes' suffix alphabet. It has no vowels or digits that resemble vowels, so a suffix cannot spell a word.
const SUFFIX_ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";

/// Validates a URL path segment such as `system:node`, the format of role and binding names.
pub fn path_segment(text: &str) -> NameResult {
    within(text, SUBDOMAIN_MAX)?;
    if text == "." || text == ".." || text.contains(['/', '%']) || text.chars().any(char::is_control) {
        return Err(format!(
            "`{}` must not be `.` or `..`, nor have `/`, `%` or control characters in it",
            shown(text)
        ));
    }
    Ok(())
}

/// Validates an environment variable name. Kubernetes 1.34 allows any printable ASCII character except `=`.
pub fn env(text: &str) -> NameResult {
    if text.is_empty() {
        return Err("must not be empty".to_owned());
    }
    if text
        .bytes()
        .all(|byte| (b' '..=b'~').contains(&byte) && byte != b'=')
    {
        return Ok(());
    }
    Err(format!(
        "`{}` is not a valid variable name: printable ASCII without `=`",
        shown(text)
    ))
}

/// Validates a port name (an IANA service name): at most 15 lower-case letters, digits and non-adjacent hyphens, with at least
/// one letter.
pub fn port(text: &str) -> NameResult {
    let bytes = text.as_bytes();
    let ok = !bytes.is_empty()
        && bytes.len() <= 15
        && bytes.iter().all(|byte| edge(*byte) || *byte == b'-')
        && edge(bytes[0])
        && edge(bytes[bytes.len() - 1])
        && bytes.iter().any(u8::is_ascii_lowercase)
        && !text.contains("--");
    if ok {
        return Ok(());
    }
    Err(format!(
        "`{}` is not a valid port name: at most 15 lower case letters, digits and single `-`, at least one letter",
        shown(text)
    ))
}

/// Validates a ConfigMap key, which must be usable as a file name.
pub fn config_key(text: &str) -> NameResult {
    within(text, SUBDOMAIN_MAX)?;
    if !text
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
    {
        return Err(format!(
            "`{}` may have letters, digits, `-`, `_` and `.` only",
            shown(text)
        ));
    }
    if text == "." || text.starts_with("..") {
        return Err(format!(
            "must not be `.` or begin with `..`, is `{}`",
            shown(text)
        ));
    }
    Ok(())
}

/// Whether `text` has the format of a server-generated UID.
pub fn is_uid(text: &str) -> bool {
    text.len() == 36
        && text.bytes().enumerate().all(|(index, byte)| match index {
            8 | 13 | 18 | 23 => byte == b'-',
            _ => byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte),
        })
}

/// Builds a UID (RFC 9562, version 4) from random bytes.
pub fn uid(random: [u8; 16]) -> String {
    let mut bytes = random;
    bytes[6] = bytes[6] & 0x0f | 0x40;
    bytes[8] = bytes[8] & 0x3f | 0x80;
    let mut text = String::with_capacity(36);
    for (index, byte) in bytes.iter().enumerate() {
        if [4, 6, 8, 10].contains(&index) {
            text.push('-');
        }
        text.extend(
            [byte >> 4, byte & 0x0f].map(|digit| char::from(b"0123456789abcdef"[usize::from(digit)])),
        );
    }
    text
}

/// Builds the five-character suffix of a generated name from random bytes. The last characters of the alphabet are slightly less
/// likely. That is harmless, because the state machine rejects collisions.
pub fn suffix(random: [u8; SUFFIX_LEN]) -> String {
    random
        .iter()
        .map(|byte| char::from(SUFFIX_ALPHABET[usize::from(*byte) % SUFFIX_ALPHABET.len()]))
        .collect()
}

/// Appends a suffix to `prefix`, truncating the prefix so that the result fits in a DNS label. A pod's name is its host name.
pub fn generate(prefix: &str, random: [u8; SUFFIX_LEN]) -> String {
    // The qualifier before a colon does not count towards the limit.
    let begin = prefix.rfind(':').map_or(0, |colon| colon + 1);
    let mut end = prefix.len().min(begin + GENERATED_PREFIX_MAX);
    while !prefix.is_char_boundary(end) {
        end -= 1;
    }
    [&prefix[..end], &suffix(random)].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_judged_as_kubernetes_judges_them() {
        for name in ["web", "a", "0", "web-1", "a--b"] {
            assert_eq!(dns1123_label(name), Ok(()), "{name}");
        }
        for name in ["", "Web", "-a", "a-", "a.b", "a_b", "\u{e9}", &"a".repeat(64)] {
            assert!(dns1123_label(name).is_err(), "{name}");
        }
        assert_eq!(dns1123_subdomain("a.b-c.d"), Ok(()));
        assert!(dns1123_subdomain("a..b").is_err());
        assert_eq!(label_key("app.kubernetes.io/name"), Ok(()));
        assert!(label_key("a/b/c").is_err());
        assert!(label_key("/b").is_err());
        assert_eq!(label_value("v1.2_3"), Ok(()));
        assert!(label_value("a b").is_err());
        assert_eq!(port("http"), Ok(()));
        assert!(port("80").is_err());
        assert!(port("a--b").is_err());
        assert!(env("A=B").is_err());
        assert_eq!(env("my.var"), Ok(()));
        assert!(config_key("..data").is_err());
        assert_eq!(path_segment("system:node"), Ok(()));
        for name in ["", ".", "..", "a/b", "a%b", "a\n", &"a".repeat(254)] {
            assert!(path_segment(name).is_err(), "{name}");
        }
    }

    #[test]
    fn a_bad_name_comes_with_a_good_one() {
        assert!(
            dns1123_label("My_App")
                .unwrap_err()
                .ends_with("; for example `my-app`")
        );
    }

    #[test]
    fn made_names_are_valid() {
        assert!(is_uid(&uid([255; 16])));
        for byte in 0..=255 {
            assert_eq!(dns1123_label(&generate(&"x".repeat(80), [byte; 5])), Ok(()));
        }
    }
}
