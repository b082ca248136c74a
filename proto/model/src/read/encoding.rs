//! Decodes a file's bytes to text, handling the encodings and line endings that editors, shells and concatenation produce.

use std::borrow::Cow;

use super::{Position, TEXT_BYTES_MAX, end_position};

/// The byte order mark. Windows programs start files with it, so concatenated files also contain it in the middle.
const BYTE_ORDER_MARK: char = '\u{feff}';

/// Decodes a text file other than a manifest. It accepts a byte order mark, UTF-16 and CR line ends. The error has no text from the file.
pub(crate) fn decode_text(bytes: &[u8]) -> Result<Cow<'_, str>, String> {
    decode(bytes).map_err(|(at, problem)| format!("line {}, column {}: {problem}", at.line, at.column))
}

/// Decodes a file, or returns an error with its position. Lines of the result end with `\n`, and byte order marks at the start of
/// documents are removed.
pub(super) fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, (Position, String)> {
    let start = Position { line: 1, column: 1 };
    if bytes.len() > TEXT_BYTES_MAX {
        let message = format!(
            "the file has {} bytes; a manifest may have {} MiB: split it",
            bytes.len(),
            TEXT_BYTES_MAX >> 20
        );
        return Err((start, message));
    }
    let text = match detect_wide_encoding(bytes) {
        Some(WideEncoding::Utf32) => return Err((start, "the file is UTF-32; save it as UTF-8".to_owned())),
        Some(WideEncoding::Utf16(unit)) => {
            let (pairs, rest) = bytes.as_chunks::<2>();
            let decoded: Result<String, _> =
                char::decode_utf16(pairs.iter().map(|pair| unit(*pair))).collect();
            match decoded {
                Ok(text) if rest.is_empty() => Cow::Owned(text),
                _ => return Err((start, "the file is damaged UTF-16; save it as UTF-8".to_owned())),
            }
        }
        None => match std::str::from_utf8(bytes) {
            Ok(text) => Cow::Borrowed(text),
            Err(error) => {
                let (good, bad) = bytes.split_at(error.valid_up_to());
                let byte = bad.first().copied().unwrap_or_default();
                let message = format!("invalid UTF-8: byte 0x{byte:02x}; save the file as UTF-8");
                return Err((end_position(&String::from_utf8_lossy(good)), message));
            }
        },
    };
    // The parser treats NUL as the end of the input and would ignore the rest.
    let control = |c: char| c.is_ascii_control() && !matches!(c, '\t' | '\n' | '\r');
    if let Some(index) = text.find(control) {
        let byte = text.as_bytes()[index];
        let message = format!("control character 0x{byte:02x} is not allowed; is this a text file?");
        return Err((end_position(&text[..index]), message));
    }
    Ok(strip_byte_order_marks(normalize_newlines(text)))
}

/// The code unit size of a UTF-16 or UTF-32 file.
enum WideEncoding {
    Utf16(fn([u8; 2]) -> u16),
    Utf32,
}

/// YAML 1.2.2, section 5.2: the first bytes identify the encoding, because the first character is a byte order mark or ASCII.
fn detect_wide_encoding(bytes: &[u8]) -> Option<WideEncoding> {
    match bytes {
        [0, 0, 0xfe, 0xff, ..] | [0, 0, 0, _, ..] | [0xff, 0xfe, 0, 0, ..] | [_, 0, 0, 0, ..] => {
            Some(WideEncoding::Utf32)
        }
        [0xfe, 0xff, ..] | [0, _, ..] => Some(WideEncoding::Utf16(u16::from_be_bytes)),
        [0xff, 0xfe, ..] | [_, 0, ..] => Some(WideEncoding::Utf16(u16::from_le_bytes)),
        _ => None,
    }
}

/// YAML treats a lone `\r` as a line break (1.2.2, section 5.4). Normalize it, so that line lookups agree with the parser.
fn normalize_newlines(text: Cow<'_, str>) -> Cow<'_, str> {
    let lone = |(at, _): (usize, &str)| text.as_bytes().get(at + 1) != Some(&b'\n');
    if text.match_indices('\r').any(lone) {
        return Cow::Owned(text.replace("\r\n", "\n").replace('\r', "\n"));
    }
    text
}

/// Removes the byte order mark at the start of each `---`-separated document of a concatenated file.
fn strip_byte_order_marks(text: Cow<'_, str>) -> Cow<'_, str> {
    if !text.contains(BYTE_ORDER_MARK) {
        return text;
    }
    let mut kept = String::with_capacity(text.len());
    let mut begins = true;
    for line in text.split_inclusive('\n') {
        let rest = match line.strip_prefix(BYTE_ORDER_MARK) {
            Some(rest) if begins || rest.starts_with("---") => rest,
            _ => line,
        };
        let content = rest.trim_end();
        begins = content == "---"
            || content == "..."
            || begins && (content.is_empty() || content.starts_with('#'));
        kept.push_str(rest);
    }
    Cow::Owned(kept)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_supported_encodings_decode_to_the_same_text() {
        let wanted = "a: \u{e4}\n---\nb: 1\n";
        let utf16 = |unit: fn(u16) -> [u8; 2], mark: &str| -> Vec<u8> {
            format!("{mark}{wanted}").encode_utf16().flat_map(unit).collect()
        };
        for (how, bytes) in [
            ("with a mark", format!("\u{feff}{wanted}").into_bytes()),
            ("joined", wanted.replace("b:", "\u{feff}b:").into_bytes()),
            (
                "joined before the line",
                wanted.replace("---", "\u{feff}---").into_bytes(),
            ),
            ("lines of an old Mac", wanted.replace('\n', "\r").into_bytes()),
            ("little-endian", utf16(u16::to_le_bytes, "\u{feff}")),
            ("big-endian", utf16(u16::to_be_bytes, "\u{feff}")),
            ("little-endian without a mark", utf16(u16::to_le_bytes, "")),
        ] {
            assert_eq!(decode(&bytes).as_deref(), Ok(wanted), "{how}");
        }
    }

    #[test]
    fn invalid_encodings_and_binary_files_are_rejected() {
        for (bytes, reason) in [
            (&b"\xff\xfea"[..], "damaged UTF-16"),
            (b"\xff\xfe\x00\xd8", "damaged UTF-16"),
            (b"\x00\x00\xfe\xff\x00\x00\x00a", "UTF-32"),
            (b"a\x00\x00\x00", "UTF-32"),
            (b"a: \xe4", "invalid UTF-8: byte 0xe4"),
            (b"PK\x03\x04", "0x03"),
        ] {
            let (_, message) = decode(bytes).expect_err(reason);
            assert!(message.contains(reason), "{message}");
        }
    }
}
