//! Validates the names of objects, labels, ports and environment variables, and generates names from caller-supplied random
//! bytes.

pub use cel::name::{
    LABEL_MAX, NameResult, SUBDOMAIN_MAX, validate_dns1123_label, validate_dns1123_subdomain,
    validate_label_key, validate_label_value,
};
use cel::name::{is_lower_alphanumeric, validate_length};

use crate::InvalidValue;
use crate::text::excerpt;

/// Maximum prefix length of a generated name. The prefix and suffix together must fit in a DNS label.
pub const GENERATED_PREFIX_MAX: usize = LABEL_MAX - SUFFIX_LEN;
/// Length of a generated suffix.
pub const SUFFIX_LEN: usize = 5;
/// Kubernetes' suffix alphabet. It has no vowels or digits that resemble vowels, so a suffix cannot spell a word.
const SUFFIX_ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";

/// Validates a URL path segment such as `system:node`, the format of role and binding names.
pub fn validate_path_segment(text: &str) -> NameResult {
    validate_length(text, SUBDOMAIN_MAX)?;
    if text == "." || text == ".." || text.contains(['/', '%']) || text.chars().any(char::is_control) {
        return Err(InvalidValue(format!(
            "`{}` must not be `.` or `..`, nor have `/`, `%` or control characters in it",
            excerpt(text)
        )));
    }
    Ok(())
}

/// Validates an environment variable name. Kubernetes 1.34 allows any printable ASCII character except `=`.
pub fn validate_env_name(text: &str) -> NameResult {
    if text.is_empty() {
        return Err("must not be empty".into());
    }
    if text
        .bytes()
        .all(|byte| (b' '..=b'~').contains(&byte) && byte != b'=')
    {
        return Ok(());
    }
    Err(InvalidValue(format!(
        "`{}` is not a valid variable name: printable ASCII without `=`",
        excerpt(text)
    )))
}

/// Validates a port name (an IANA service name): at most 15 lower-case letters, digits and non-adjacent hyphens, with at least
/// one letter.
pub fn validate_port_name(text: &str) -> NameResult {
    let bytes = text.as_bytes();
    let ok = !bytes.is_empty()
        && bytes.len() <= 15
        && bytes
            .iter()
            .all(|byte| is_lower_alphanumeric(*byte) || *byte == b'-')
        && is_lower_alphanumeric(bytes[0])
        && is_lower_alphanumeric(bytes[bytes.len() - 1])
        && bytes.iter().any(u8::is_ascii_lowercase)
        && !text.contains("--");
    if ok {
        return Ok(());
    }
    Err(InvalidValue(format!(
        "`{}` is not a valid port name: at most 15 lower case letters, digits and single `-`, at least one letter",
        excerpt(text)
    )))
}

/// Validates a ConfigMap key, which must be usable as a file name.
pub fn validate_config_key(text: &str) -> NameResult {
    validate_length(text, SUBDOMAIN_MAX)?;
    if !text
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
    {
        return Err(InvalidValue(format!(
            "`{}` may have letters, digits, `-`, `_` and `.` only",
            excerpt(text)
        )));
    }
    if text == "." || text.starts_with("..") {
        return Err(InvalidValue(format!(
            "must not be `.` or begin with `..`, is `{}`",
            excerpt(text)
        )));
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
    fn name_validation_matches_kubernetes() {
        for name in ["web", "a", "0", "web-1", "a--b"] {
            assert_eq!(validate_dns1123_label(name), Ok(()), "{name}");
        }
        for name in ["", "Web", "-a", "a-", "a.b", "a_b", "\u{e9}", &"a".repeat(64)] {
            assert!(validate_dns1123_label(name).is_err(), "{name}");
        }
        assert_eq!(validate_dns1123_subdomain("a.b-c.d"), Ok(()));
        assert!(validate_dns1123_subdomain("a..b").is_err());
        assert_eq!(validate_label_key("app.kubernetes.io/name"), Ok(()));
        assert!(validate_label_key("a/b/c").is_err());
        assert!(validate_label_key("/b").is_err());
        assert_eq!(validate_label_value("v1.2_3"), Ok(()));
        assert!(validate_label_value("a b").is_err());
        assert_eq!(validate_port_name("http"), Ok(()));
        assert!(validate_port_name("80").is_err());
        assert!(validate_port_name("a--b").is_err());
        assert!(validate_env_name("A=B").is_err());
        assert_eq!(validate_env_name("my.var"), Ok(()));
        assert!(validate_config_key("..data").is_err());
        assert_eq!(validate_path_segment("system:node"), Ok(()));
        for name in ["", ".", "..", "a/b", "a%b", "a\n", &"a".repeat(254)] {
            assert!(validate_path_segment(name).is_err(), "{name}");
        }
    }

    #[test]
    fn invalid_name_error_suggests_a_valid_name() {
        assert!(
            validate_dns1123_label("My_App")
                .unwrap_err()
                .0
                .ends_with("; for example `my-app`")
        );
    }

    #[test]
    fn generated_names_are_valid() {
        assert!(is_uid(&uid([255; 16])));
        for byte in 0..=255 {
            assert_eq!(
                validate_dns1123_label(&generate(&"x".repeat(80), [byte; 5])),
                Ok(())
            );
        }
    }
}
