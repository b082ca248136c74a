//! Formats one line of the access log. Pure.
//!
//! A line is a JSON object in printable ASCII, so nothing that a client sends can end the line or control a terminal. Queries are left out,
//! because they often contain credentials.

use std::io::{self, Write};
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use super::Label;
use crate::proxy::head::RequestHead;
use crate::proxy::routing::Outcome;

/// The length at which a value is cut, before it is escaped.
const VALUE_BYTES_MAX: usize = 1_024;

/// A finished request.
pub(crate) struct LogEntry<'a> {
    pub(crate) time: SystemTime,
    pub(crate) client: IpAddr,
    pub(crate) scheme: &'static str,
    /// The host and path before any rewrite.
    pub(crate) host: &'a str,
    pub(crate) path: &'a str,
    pub(crate) head: &'a RequestHead,
    pub(crate) label: &'a Label,
    pub(crate) outcome: Outcome,
    pub(crate) duration: Duration,
}

impl LogEntry<'_> {
    /// Appends the line. Fields without a value are omitted.
    pub(super) fn write(&self, line: &mut Vec<u8>) -> io::Result<()> {
        let Self {
            head, label, outcome, ..
        } = self;
        let time = jiff::Timestamp::try_from(self.time).map_err(io::Error::other)?;
        write!(line, r#"{{"time":"{time:.3}","client":"{}""#, self.client)?;
        write_string(line, "method", head.method.as_str().as_bytes())?;
        write_string(line, "scheme", self.scheme.as_bytes())?;
        write_string(line, "host", self.host.as_bytes())?;
        write_string(line, "path", self.path.as_bytes())?;
        write!(
            line,
            r#","protocol":"{:?}","status":{}"#,
            head.version, outcome.status
        )?;
        let micros = self.duration.as_micros();
        write!(line, r#","duration_ms":{}.{:03}"#, micros / 1_000, micros % 1_000)?;
        write!(
            line,
            r#","request_bytes":{},"response_bytes":{}"#,
            outcome.request_bytes, outcome.response_bytes
        )?;
        write_string(line, "kind", label.kind.as_bytes())?;
        write_string(line, "namespace", label.namespace.as_bytes())?;
        write_string(line, "name", label.name.as_bytes())?;
        write_string(line, "service", label.service.as_bytes())?;
        if let Some(pod) = outcome.pod {
            write!(line, r#","endpoint":"{pod}""#)?;
        }
        let field = |name| head.fields.get(name).unwrap_or_default();
        let referer = field("referer").split(|byte| *byte == b'?').next();
        write_string(line, "request_id", field("x-request-id"))?;
        write_string(line, "referer", referer.unwrap_or_default())?;
        write_string(line, "user_agent", field("user-agent"))?;
        line.write_all(b"}\n")
    }
}

/// Appends a member with a string (RFC 8259, 7). Invalid UTF-8 becomes U+FFFD.
fn write_string(line: &mut Vec<u8>, name: &str, value: &[u8]) -> io::Result<()> {
    if value.is_empty() {
        return Ok(());
    }
    write!(line, r#","{name}":""#)?;
    let text = String::from_utf8_lossy(&value[..value.len().min(VALUE_BYTES_MAX)]);
    for unit in text.encode_utf16() {
        match u8::try_from(unit) {
            Ok(byte @ (b'"' | b'\\')) => line.extend([b'\\', byte]),
            Ok(byte @ b' '..=b'~') => line.push(byte),
            _ => write!(line, "\\u{unit:04x}")?,
        }
    }
    line.write_all(b"\"")
}
