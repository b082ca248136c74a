//! Repairs a head that is invalid but that nginx forwards. Only a head that the strict parser has rejected comes here. Pure.
//!
//! A defect in a field that frames the body is never repaired.

use crate::proxy::head::is_token;

const MALFORMED: &str = "the head is malformed";
const FRAMING_NAMES: [&[u8]; 2] = [b"content-length", b"transfer-encoding"];

/// Returns the size of the response head at the start of `input` and its replacement, or `None` if the head is incomplete.
pub(super) fn repair_head(input: &[u8]) -> Result<Option<(usize, Vec<u8>)>, &'static str> {
    if !input.starts_with(b"HTTP/1.") {
        return Err(MALFORMED);
    }
    repair_lines(input, put_status_line)
}

/// As [`repair_head`], for a request. It is the last of its connection, because a proxy in front may have read it differently.
pub(super) fn repair_request_head(input: &[u8]) -> Result<Option<(usize, Vec<u8>)>, &'static str> {
    // Another protocol, such as TLS, may never send a line end.
    if !input.split(|byte| *byte == b' ').next().is_some_and(is_token) || input.starts_with(b"PRI ") {
        return Err(MALFORMED);
    }
    repair_lines(input, put_request_line)
}

fn repair_lines(
    input: &[u8],
    put_first_line: impl Fn(&mut Vec<u8>, &[u8]) -> Result<(), &'static str>,
) -> Result<Option<(usize, Vec<u8>)>, &'static str> {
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
            put_first_line(&mut head, line)?;
        } else if line.is_empty() {
            head.extend_from_slice(b"\r\n");
            return Ok(Some((size, head)));
        } else {
            put_field(&mut head, line)?;
        }
    }
    Ok(None)
}

/// Removes repeated spaces, and percent-encodes the bytes of the target that are not ASCII.
fn put_request_line(head: &mut Vec<u8>, line: &[u8]) -> Result<(), &'static str> {
    let words = line.split(|byte| *byte == b' ').filter(|word| !word.is_empty());
    let [method, target, version @ (b"HTTP/1.0" | b"HTTP/1.1")] = Vec::from_iter(words.take(4))[..] else {
        return Err(MALFORMED);
    };
    head.extend([method, b" "].concat());
    for byte in target {
        match byte.is_ascii() {
            true => head.push(*byte),
            false => head.extend(format!("%{byte:02X}").bytes()),
        }
    }
    head.extend([b" ", version, b"\r\nConnection: close\r\n"].concat());
    Ok(())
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
