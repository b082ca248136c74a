//! Repairs a response head that is invalid but that nginx forwards. Only a head that the strict parser has rejected comes here. Pure.
//!
//! A defect in a field that frames the body is never repaired.

use crate::proxy::head::is_token;

const MALFORMED: &str = "the head is malformed";
const FRAMING_NAMES: [&[u8]; 2] = [b"content-length", b"transfer-encoding"];

/// Returns the size of the head at the start of `input` and its replacement, or `None` if the head is incomplete.
pub(super) fn repair_head(input: &[u8]) -> Result<Option<(usize, Vec<u8>)>, &'static str> {
    if !input.starts_with(b"HTTP/1.") {
        return Err(MALFORMED);
    }
    let (mut size, mut head) = (0, Vec::new());
    for line in input.split_inclusive(|byte| *byte == b'\n') {
        size += line.len();
        let Some(line) = line.strip_suffix(b"\n") else {
            break;
        };
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        if line.contains(&0) || line.contains(&b'\r') {
            return Err(MALFORMED);
        } else if head.is_empty() {
            put_status_line(&mut head, line)?;
        } else if line.is_empty() {
            head.extend_from_slice(b"\r\n");
            return Ok(Some((size, head)));
        } else {
            put_field(&mut head, line)?;
        }
    }
    Ok(None)
}

/// Keeps only the version and the status code.
fn put_status_line(head: &mut Vec<u8>, line: &[u8]) -> Result<(), &'static str> {
    let mut words = line.split(|byte| *byte == b' ').filter(|word| !word.is_empty());
    let (version, code) = words.next().zip(words.next()).ok_or(MALFORMED)?;
    // IIS appends a substatus, as in `403.1`.
    let code = code.split(|byte| *byte == b'.').next().unwrap_or_default();
    head.extend_from_slice(&[version, b" ", code, b"\r\n"].concat());
    Ok(())
}

/// Drops a field with an invalid name, and replaces control characters in a value (RFC 9110, 5.5).
fn put_field(head: &mut Vec<u8>, line: &[u8]) -> Result<(), &'static str> {
    let (name, rest) = line.split_at(line.iter().position(|byte| *byte == b':').unwrap_or(line.len()));
    let is_control = |byte: &u8| byte.is_ascii_control() && *byte != b'\t';
    let is_field = is_token(name) && !rest.is_empty();
    let is_framing = FRAMING_NAMES
        .iter()
        .any(|own| name.windows(own.len()).any(|part| part.eq_ignore_ascii_case(own)));
    // nginx also rejects white space in a name, which includes a folded line.
    if name.iter().any(|byte| *byte <= b' ') || (is_framing && (!is_field || rest.iter().any(is_control))) {
        return Err(MALFORMED);
    }
    if is_field {
        head.extend(
            line.iter()
                .map(|byte| if is_control(byte) { b' ' } else { *byte }),
        );
        head.extend_from_slice(b"\r\n");
    }
    Ok(())
}
