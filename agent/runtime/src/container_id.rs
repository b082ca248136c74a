//! Validates container IDs, which are used as file names, cgroup names and command line arguments.

/// Maximum length of a container ID, so that it fits in a file name together with the runtime's suffixes.
const BYTES_MAX: usize = 200;

/// The reason why a container ID is invalid. The caller supplies the sentence's subject.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct InvalidId(&'static str);

/// Accepts letters, digits and `_ + - .`, without a leading dot or dash.
pub fn validate(id: &str) -> Result<(), InvalidId> {
    if id.is_empty() {
        return Err(InvalidId("is empty"));
    }
    if id.len() > BYTES_MAX {
        return Err(InvalidId("is longer than 200 bytes"));
    }
    if id.starts_with(['.', '-']) {
        return Err(InvalidId("begins with a dot or a dash"));
    }
    if !id
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'+' | b'-' | b'.'))
    {
        return Err(InvalidId(
            "has characters other than letters, digits, '_', '+', '-' and '.'",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::validate;

    #[test]
    fn ids_unsafe_as_file_names_are_rejected() {
        for id in ["", ".", "..", "a/b", "../x", "a\0", "-x", "a b", "\u{e4}"] {
            assert!(validate(id).is_err(), "{id:?}");
        }
        for id in ["a", "web-1.2_x+y", "0123456789ab"] {
            assert!(validate(id).is_ok(), "{id:?}");
        }
    }
}
