//! Validates DNS names and label keys and values, as Kubernetes does.

use crate::InvalidValue;
use crate::text::excerpt;

/// Maximum length of a DNS label (RFC 1123).
pub const LABEL_MAX: usize = 63;

/// Maximum length of a DNS subdomain (RFC 1123).
pub const SUBDOMAIN_MAX: usize = 253;

/// The result of validating a name. The error describes the allowed format.
pub type NameResult = Result<(), InvalidValue>;

/// Whether the byte is a lower-case ASCII letter or a digit.
pub fn is_lower_alphanumeric(byte: u8) -> bool {
    byte.is_ascii_lowercase() || byte.is_ascii_digit()
}

/// Validates that `text` is not empty and has at most `max` bytes.
pub fn validate_length(text: &str, max: usize) -> NameResult {
    match text.len() {
        0 => Err("must not be empty".into()),
        length if length > max => Err(InvalidValue(format!(
            "must be at most {max} characters, is {length}"
        ))),
        _ => Ok(()),
    }
}

/// Validates a DNS label, the format of namespace, container and volume names.
pub fn validate_dns1123_label(text: &str) -> NameResult {
    validate_length(text, LABEL_MAX)?;
    let bytes = text.as_bytes();
    let inner = bytes
        .iter()
        .all(|byte| is_lower_alphanumeric(*byte) || *byte == b'-');
    if inner && is_lower_alphanumeric(bytes[0]) && is_lower_alphanumeric(bytes[bytes.len() - 1]) {
        return Ok(());
    }
    Err(InvalidValue(format!(
        "`{}` is not a DNS-1123 label: lower case letters, digits and `-`, a letter or digit at both ends{}",
        excerpt(text),
        suggest_name(text, validate_dns1123_label)
    )))
}

/// Validates a DNS subdomain, the format of most object names.
pub fn validate_dns1123_subdomain(text: &str) -> NameResult {
    validate_length(text, SUBDOMAIN_MAX)?;
    let label = |part: &str| {
        let bytes = part.as_bytes();
        !bytes.is_empty()
            && bytes
                .iter()
                .all(|byte| is_lower_alphanumeric(*byte) || *byte == b'-')
            && is_lower_alphanumeric(bytes[0])
            && is_lower_alphanumeric(bytes[bytes.len() - 1])
    };
    if text.split('.').all(label) {
        return Ok(());
    }
    Err(InvalidValue(format!(
        "`{}` is not a DNS-1123 name: lower case letters, digits, `-` and `.`, a letter or digit at both ends of each part{}",
        excerpt(text),
        suggest_name(text, validate_dns1123_subdomain)
    )))
}

/// Suggests a valid name if a small change is enough.
fn suggest_name(text: &str, check: fn(&str) -> NameResult) -> String {
    if !text.is_ascii() || text.len() > SUBDOMAIN_MAX {
        return String::new();
    }
    let lower = text.to_ascii_lowercase().replace(['_', ' '], "-");
    let trimmed = lower.trim_matches(['-', '.']);
    // Without this test, `check` and this function would recurse forever on a name that cannot be fixed.
    let legal = trimmed
        .bytes()
        .all(|byte| is_lower_alphanumeric(byte) || byte == b'-' || byte == b'.');
    if trimmed != text && legal && !trimmed.is_empty() && !trimmed.contains("..") && check(trimmed).is_ok() {
        format!("; for example `{trimmed}`")
    } else {
        String::new()
    }
}

/// Validates a label or annotation key: `app`, `example.com/role`.
pub fn validate_label_key(text: &str) -> NameResult {
    let (prefix, name) = match text.split_once('/') {
        Some((prefix, name)) => (Some(prefix), name),
        None => (None, text),
    };
    if let Some(prefix) = prefix {
        validate_dns1123_subdomain(prefix).map_err(|reason| format!("the part before `/`: {reason}"))?;
    }
    if name.is_empty() {
        return Err("the name of a key must not be empty".into());
    }
    validate_qualified_name(name)
}

/// Validates a label value, which is empty or has the format of a key's name part.
pub fn validate_label_value(text: &str) -> NameResult {
    if text.is_empty() {
        Ok(())
    } else {
        validate_qualified_name(text)
    }
}

fn validate_qualified_name(text: &str) -> NameResult {
    if text.len() > LABEL_MAX {
        return Err(InvalidValue(format!(
            "must be at most {LABEL_MAX} characters, is {}",
            text.len()
        )));
    }
    let bytes = text.as_bytes();
    let inner = bytes
        .iter()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(byte));
    if inner && bytes[0].is_ascii_alphanumeric() && bytes[bytes.len() - 1].is_ascii_alphanumeric() {
        return Ok(());
    }
    Err(InvalidValue(format!(
        "`{}` may have letters, digits, `-`, `_` and `.` only, with a letter or digit at both ends",
        excerpt(text)
    )))
}
