//! Request and response heads, independent of the HTTP version. Pure.
//!
//! [`Fields`] keeps the order and the case of its names, because some programs compare names exactly. It stores all of them in one buffer:
//! most heads are copied from one socket to another with few changes, so a hash table would cost more than it saves.

use std::fmt;
use std::net::SocketAddr;
use std::ops::Range;
use std::str::FromStr;

use bytes::Bytes;
use http::uri::Authority;
use http::{Method, StatusCode, Version};

/// Capacity for the fields that the proxy adds to a head, so that adding them rarely allocates.
const SPARE_FIELDS: usize = 8;
const SPARE_BYTES: usize = 256;

/// The client of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClientInfo {
    /// The peer of the connection, or the source in its PROXY protocol header. An IPv4 address is never mapped to IPv6.
    pub(crate) peer: SocketAddr,
    /// The address and port that the client connected to.
    pub(crate) local: SocketAddr,
    pub(crate) is_secure: bool,
    /// The PROXY protocol header shows that a load balancer has terminated TLS.
    pub(crate) is_tls_offloaded: bool,
    /// The TLS server name (SNI), in lower case.
    pub(crate) server_name: Option<Box<str>>,
}

/// The head of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RequestHead {
    pub(crate) method: Method,
    /// The version that the client uses.
    pub(crate) version: Version,
    /// The path and query as the client sent them, or `*`.
    pub(crate) target: String,
    /// The backend receives `host.authority` as `Host` or `:authority`.
    pub(crate) host: Host,
    /// Without `Host`, `Content-Length`, `Expect` and the hop-by-hop fields. The proxy writes those itself.
    pub(crate) fields: Fields,
}

/// The head of a final response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ResponseHead {
    pub(crate) status: StatusCode,
    /// The reason phrase of an HTTP/1 backend, if it is not the usual one.
    pub(crate) reason: Option<Box<str>>,
    /// Without `Content-Length` and the hop-by-hop fields. The proxy writes those itself.
    pub(crate) fields: Fields,
}

/// A response that is complete in memory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LocalResponse {
    pub(crate) head: ResponseHead,
    pub(crate) body: Bytes,
}

/// The host that a request is for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Host {
    /// As the client sent it, including the port.
    pub(crate) authority: String,
    /// In lower case, without a port.
    pub(crate) name: String,
}

/// Header or trailer fields. Names are compared without regard to case.
#[derive(Clone, Default)]
pub(crate) struct Fields {
    /// The names and values. Removing a field leaves its bytes here.
    bytes: Vec<u8>,
    entries: Vec<Entry>,
}

/// The position of a field in [`Fields::bytes`]. The value follows the name.
#[derive(Clone, Copy)]
struct Entry {
    name: usize,
    value: usize,
    end: usize,
}

impl RequestHead {
    /// Returns the target without its query.
    pub(crate) fn path(&self) -> &str {
        self.target.split_once('?').map_or(&self.target, |(path, _)| path)
    }

    /// Returns the query without the `?`.
    pub(crate) fn query(&self) -> Option<&str> {
        self.target.split_once('?').map(|(_, query)| query)
    }

    /// Returns whether the request is a gRPC call (gRPC over HTTP2, "Requests").
    pub(crate) fn is_grpc(&self) -> bool {
        let content_type = self.fields.get("content-type");
        content_type.is_some_and(|value| value.starts_with(b"application/grpc"))
    }

    /// Replaces the path and keeps the query.
    pub(crate) fn set_path(&mut self, path: &str) {
        let end = self.path().len();
        self.target.replace_range(..end, path);
    }
}

impl LocalResponse {
    /// Creates a response without fields or a body.
    pub(crate) fn empty(status: StatusCode) -> Self {
        let mut response = Self::default();
        response.head.status = status;
        response
    }

    /// Creates a response with one line of plain text.
    pub(crate) fn text(status: StatusCode, text: &str) -> Self {
        let mut response = Self::empty(status);
        let fields = &mut response.head.fields;
        fields.append("Content-Type", "text/plain; charset=utf-8");
        response.body = format!("{text}\n").into();
        response
    }
}

impl Host {
    /// Parses the value of `Host` or `:authority`. Returns `None` if it is empty or invalid, or has user information.
    pub(crate) fn parse(authority: &str) -> Option<Self> {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-');
        let (name, port) = authority.split_once(':').unwrap_or((authority, ""));
        let parsed;
        let name = if !name.is_empty()
            && name.bytes().all(is_plain)
            && port.bytes().all(|byte| byte.is_ascii_digit())
        {
            name
        } else {
            parsed = Authority::from_str(authority).ok()?;
            (!authority.contains('@')).then(|| parsed.host())?
        };
        Some(Self {
            authority: authority.to_owned(),
            name: name.trim_end_matches('.').to_ascii_lowercase(),
        })
    }
}

impl Fields {
    /// Allocates space for this many fields with this total size.
    pub(crate) fn with_capacity(fields: usize, bytes: usize) -> Self {
        Self {
            bytes: Vec::with_capacity(bytes + SPARE_BYTES),
            entries: Vec::with_capacity(fields + SPARE_FIELDS),
        }
    }

    /// Returns the names and values in their order.
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (&[u8], &[u8])> {
        let entries = self.entries.iter();
        entries.map(|entry| (&self.bytes[entry.name()], &self.bytes[entry.value()]))
    }

    /// Returns the values of all fields with this name.
    pub(crate) fn get_all<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a [u8]> {
        let entries = self.entries.iter();
        let named = entries.filter(move |entry| entry.has_name(&self.bytes, name));
        named.map(|entry| &self.bytes[entry.value()])
    }

    /// Returns the value of the first field with this name.
    pub(crate) fn get(&self, name: &str) -> Option<&[u8]> {
        self.get_all(name).next()
    }

    /// Returns the value of the first field with this name, if it is UTF-8.
    pub(crate) fn get_str(&self, name: &str) -> Option<&str> {
        str::from_utf8(self.get(name)?).ok()
    }

    /// Returns the value of the first cookie with this name, which is the one with the longest path (RFC 6265, 5.4).
    pub(crate) fn cookie(&self, name: &str) -> Option<&[u8]> {
        let lines = self.get_all("Cookie");
        let mut pairs = lines.flat_map(|line| line.split(|byte| *byte == b';').map(<[u8]>::trim_ascii));
        pairs.find_map(|pair| pair.strip_prefix(name.as_bytes())?.strip_prefix(b"="))
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// Returns the members of all comma-separated lists with this name (RFC 9110, 5.6.1).
    pub(crate) fn list<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a [u8]> {
        self.get_all(name).flat_map(list_members)
    }

    /// Adds a field after all others.
    ///
    /// No argument can end the field or begin another: control characters in the value become spaces (RFC 9110, 5.5), and a field whose
    /// name is not a token is dropped. Validate names when they are configured.
    pub(crate) fn append(&mut self, name: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        let (name, value) = (name.as_ref(), value.as_ref());
        if !is_token(name) {
            return;
        }
        self.append_parsed(name, value);
        let start = self.bytes.len() - value.len();
        for byte in &mut self.bytes[start..] {
            let is_control = byte.is_ascii_control() && *byte != b'\t';
            *byte = if is_control { b' ' } else { *byte };
        }
    }

    /// Adds a field that an HTTP parser has validated.
    pub(crate) fn append_parsed(&mut self, name: &[u8], value: &[u8]) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(name);
        self.bytes.extend_from_slice(value);
        self.entries.push(Entry {
            name: start,
            value: start + name.len(),
            end: self.bytes.len(),
        });
    }

    /// Replaces all fields with this name by one. See [`Self::append`] for invalid arguments.
    pub(crate) fn set(&mut self, name: &str, value: impl AsRef<[u8]>) {
        self.remove(name);
        self.append(name, value);
    }

    /// Removes all fields with this name.
    pub(crate) fn remove(&mut self, name: &str) {
        self.entries.retain(|entry| !entry.has_name(&self.bytes, name));
    }

    /// Removes the fields for whose name and value `keep` returns false.
    pub(crate) fn retain(&mut self, mut keep: impl FnMut(&[u8], &[u8]) -> bool) {
        let bytes = &self.bytes;
        self.entries
            .retain(|entry| keep(&bytes[entry.name()], &bytes[entry.value()]));
    }
}

impl Entry {
    fn name(&self) -> Range<usize> {
        self.name..self.value
    }

    fn value(&self) -> Range<usize> {
        self.value..self.end
    }

    fn has_name(&self, bytes: &[u8], name: &str) -> bool {
        self.value - self.name == name.len() && bytes[self.name()].eq_ignore_ascii_case(name.as_bytes())
    }
}

impl<N: AsRef<[u8]>, V: AsRef<[u8]>> FromIterator<(N, V)> for Fields {
    fn from_iter<T: IntoIterator<Item = (N, V)>>(all: T) -> Self {
        let mut fields = Self::default();
        for (name, value) in all {
            fields.append(name, value);
        }
        fields
    }
}

impl PartialEq for Fields {
    fn eq(&self, other: &Self) -> bool {
        let mut pairs = self.iter().zip(other.iter());
        self.entries.len() == other.entries.len()
            && pairs.all(|(own, other)| own.0.eq_ignore_ascii_case(other.0) && own.1 == other.1)
    }
}

impl Eq for Fields {}

impl fmt::Debug for Fields {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = String::from_utf8_lossy;
        let all = self.iter().map(|(name, value)| (text(name), text(value)));
        formatter.debug_map().entries(all).finish()
    }
}

/// Returns the members of a comma-separated list, without the empty ones (RFC 9110, 5.6.1).
pub(crate) fn list_members(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    let members = value.split(|byte| *byte == b',').map(<[u8]>::trim_ascii);
    members.filter(|member| !member.is_empty())
}

/// Returns whether `text` is a token (RFC 9110, 5.6.2), as the name of a field must be.
pub(crate) fn is_token(text: &[u8]) -> bool {
    let is_allowed =
        |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'-' || b"!#$%&'*+.^_`|~".contains(byte);
    !text.is_empty() && text.iter().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_keep_order_and_case_and_match_any_case() {
        let mut fields = Fields::from_iter([("X-a", "1"), ("B", "2"), ("x-A", "3, 4,")]);
        assert_eq!(fields.get("X-A"), Some(&b"1"[..]));
        assert_eq!(fields.list("x-a").collect::<Vec<_>>(), [b"1", b"3", b"4"]);
        fields.set("x-a", "5");
        assert_eq!(format!("{fields:?}"), r#"{"B": "2", "x-a": "5"}"#);
    }

    #[test]
    fn appended_text_cannot_begin_another_field() {
        let fields = Fields::from_iter([("a", "1\r\nb: 2\0"), ("c: 3\r\nd", "4"), ("", "5")]);
        assert_eq!(format!("{fields:?}"), r#"{"a": "1  b: 2 "}"#);
    }

    #[test]
    fn host_is_lowercased_and_its_port_removed() {
        let name = |authority| Host::parse(authority).map(|host| host.name);
        assert_eq!(name("A.Example.com.:8080").as_deref(), Some("a.example.com"));
        assert_eq!(name("[::1]:80").as_deref(), Some("[::1]"));
        for bad in ["", "me@a", "a b", "a/b", "a:1:2"] {
            assert_eq!(name(bad), None, "{bad:?}");
        }
    }
}
