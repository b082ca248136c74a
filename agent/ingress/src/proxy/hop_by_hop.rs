//! Separates the fields that describe one connection or the framing of a message from the fields that are forwarded. Pure.
//!
//! Both HTTP versions use this code, in both directions.

use http::{Method, Uri, Version};

use super::head::{Fields, Host, RequestHead, list_members};
use super::message::Rejection;

/// The maximum number of members of `Connection`. Each costs a pass over all fields.
const CONNECTION_OPTIONS_MAX: usize = 32;
/// The field that detects forwarding loops (RFC 8586), and the proxy's entry in it.
const LOOP_FIELD: &str = "Cdn-Loop";
const LOOP_ENTRY: &str = "bulkhead";
/// The maximum number of times that one request may be forwarded to an ExternalName backend. The limit stops a loop when the name resolves
/// to the cluster's own nodes.
const EXTERNAL_HOPS_MAX: usize = 4;

/// The content of the fields that are not forwarded.
#[derive(Debug, Default)]
pub(crate) struct HopFields<'a> {
    host: Option<&'a [u8]>,
    has_several_hosts: bool,
    pub(crate) content_length: Option<u64>,
    pub(crate) coding: Coding,
    /// `Connection` has `close`.
    close: bool,
    /// `Connection` has `keep-alive`.
    keep_alive: bool,
    /// `Connection` has `upgrade`.
    wants_upgrade: bool,
    upgrade: Option<&'a [u8]>,
    pub(crate) expects_continue: bool,
    pub(crate) accepts_trailers: bool,
}

/// The value of `Transfer-Encoding` (RFC 9112, 6.1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Coding {
    #[default]
    Absent,
    Chunked,
    /// Other codings precede `chunked`. The proxy cannot decode them, and HTTP/2 cannot declare them.
    Layered,
    /// The last coding is not `chunked`.
    Unframed,
}

/// The fields that are not forwarded (RFC 9110, 7.6.1), and those that the proxy writes itself.
#[derive(Clone, Copy)]
enum Name {
    Connection,
    ContentLength,
    Expect,
    Host,
    Te,
    TransferEncoding,
    Upgrade,
    /// A field without a meaning for the proxy.
    Dropped,
}

impl<'a> HopFields<'a> {
    /// Appends the end-to-end fields of `all` to `forwarded`, and returns the content of the others.
    pub(crate) fn split(
        all: impl Iterator<Item = (&'a [u8], &'a [u8])>,
        forwarded: &mut Fields,
    ) -> Result<Self, &'static str> {
        let (mut hop, mut options) = (Self::default(), Vec::new());
        for (name, value) in all {
            match classify(name) {
                None => forwarded.append_parsed(name, value),
                Some(Name::Connection) => hop.read_connection(value, &mut options)?,
                Some(Name::ContentLength) => hop.read_content_length(value)?,
                Some(Name::Expect) => hop.expects_continue |= value.eq_ignore_ascii_case(b"100-continue"),
                Some(Name::Host) => hop.has_several_hosts |= hop.host.replace(value).is_some(),
                Some(Name::Te) => {
                    let mut codings = list_members(value);
                    hop.accepts_trailers |= codings.any(|coding| coding.eq_ignore_ascii_case(b"trailers"));
                }
                Some(Name::TransferEncoding) => hop.read_coding(value),
                Some(Name::Upgrade) => hop.upgrade = hop.upgrade.or(Some(value)),
                Some(Name::Dropped) => {}
            }
        }
        for option in options {
            forwarded.retain(|name, _| !name.eq_ignore_ascii_case(option));
        }
        Ok(hop)
    }

    /// Returns whether an HTTP/1 connection stays open after this message (RFC 9112, 9.3).
    pub(crate) fn is_persistent(&self, version: Version) -> bool {
        !self.close && (version == Version::HTTP_11 || self.keep_alive)
    }

    /// Returns the protocol of an upgrade (RFC 9110, 7.8).
    pub(crate) fn upgrade(&self) -> Option<Box<[u8]>> {
        self.wants_upgrade.then(|| self.protocol())?
    }

    /// Returns the value of `Upgrade`, also if `Connection` does not list it. Status 101 is unambiguous without that.
    pub(crate) fn protocol(&self) -> Option<Box<[u8]>> {
        let protocol = self.upgrade?;
        // After an upgrade to h2c, the client's requests would bypass all rules.
        let is_http = protocol.windows(3).any(|part| part.eq_ignore_ascii_case(b"h2c"));
        (!is_http).then(|| protocol.into())
    }

    /// Completes the head of a request. The authority of an absolute `target` wins over `Host` (RFC 9112, 3.2.2).
    pub(crate) fn request_head(
        &self,
        method: Method,
        target: Target<'_>,
        version: Version,
        mut fields: Fields,
    ) -> Result<RequestHead, Rejection> {
        let named = self.host.filter(|host| !host.is_empty());
        let host = match target.authority.map(str::as_bytes).or(named) {
            Some(authority) => str::from_utf8(authority).ok().and_then(Host::parse),
            None => (version == Version::HTTP_10).then(Host::default), // HTTP/1.0 does not require `Host`
        };
        let is_valid = !self.has_several_hosts
            && method != Method::CONNECT
            && (target.path.starts_with('/') || target.path == "*");
        join_cookies(&mut fields);
        Ok(RequestHead {
            method,
            version,
            target: match target.query {
                None => target.path.to_owned(),
                Some(query) => [target.path, "?", query].concat(),
            },
            host: host.filter(|_| is_valid).ok_or(Rejection::Malformed)?,
            fields,
        })
    }

    fn read_connection(&mut self, value: &'a [u8], options: &mut Vec<&'a [u8]>) -> Result<(), &'static str> {
        for option in list_members(value) {
            if option.eq_ignore_ascii_case(b"keep-alive") {
                self.keep_alive = true;
            } else if option.eq_ignore_ascii_case(b"close") {
                self.close = true;
            } else if option.eq_ignore_ascii_case(b"upgrade") {
                self.wants_upgrade = true;
            } else if options.len() < CONNECTION_OPTIONS_MAX {
                options.push(option);
            } else {
                return Err("Connection has too many options");
            }
        }
        Ok(())
    }

    /// RFC 9110, 8.6: only digits, and a repeated field has the same value.
    fn read_content_length(&mut self, value: &[u8]) -> Result<(), &'static str> {
        let length = value.iter().try_fold(0_u64, |length, digit| {
            let digit = char::from(*digit).to_digit(10)?;
            length.checked_mul(10)?.checked_add(digit.into())
        });
        let length = length.filter(|length| !value.is_empty() && i64::try_from(*length).is_ok());
        let length = length.ok_or("Content-Length is not a number")?;
        match self.content_length.replace(length) {
            Some(earlier) if earlier != length => Err("Content-Length has different values"),
            _ => Ok(()),
        }
    }

    fn read_coding(&mut self, value: &[u8]) {
        let last = value.rsplit(|byte| *byte == b',').next().unwrap_or_default();
        self.coding = if !last.trim_ascii().eq_ignore_ascii_case(b"chunked") {
            Coding::Unframed
        } else if self.coding == Coding::Absent && last.len() == value.len() {
            Coding::Chunked
        } else {
            Coding::Layered
        };
    }
}

/// The parts of a request's target.
#[derive(Clone, Copy)]
pub(crate) struct Target<'a> {
    pub(crate) authority: Option<&'a str>,
    pub(crate) path: &'a str,
    pub(crate) query: Option<&'a str>,
}

impl<'a> From<&'a Uri> for Target<'a> {
    fn from(uri: &'a Uri) -> Self {
        Self {
            authority: uri.authority().map(http::uri::Authority::as_str),
            path: uri.path(),
            query: uri.query(),
        }
    }
}

/// Returns whether a field is forwarded as it is.
pub(crate) fn is_end_to_end(name: &[u8]) -> bool {
    classify(name).is_none()
}

/// Records that a request leaves the cluster. Returns false if it has done so too often.
pub(crate) fn count_external_hop(fields: &mut Fields) -> bool {
    let hops = fields
        .list(LOOP_FIELD)
        .filter(|entry| *entry == LOOP_ENTRY.as_bytes());
    let is_allowed = hops.count() < EXTERNAL_HOPS_MAX;
    fields.append(LOOP_FIELD, LOOP_ENTRY);
    is_allowed
}

fn classify(name: &[u8]) -> Option<Name> {
    let is = |known: &str| name.eq_ignore_ascii_case(known.as_bytes());
    Some(match name.len() {
        2 if is("te") => Name::Te,
        4 if is("host") => Name::Host,
        6 if is("expect") => Name::Expect,
        7 if is("upgrade") => Name::Upgrade,
        10 if is("connection") => Name::Connection,
        10 if is("keep-alive") => Name::Dropped,
        14 if is("content-length") => Name::ContentLength,
        16 if is("proxy-connection") => Name::Dropped,
        17 if is("transfer-encoding") => Name::TransferEncoding,
        _ => return None,
    })
}

/// RFC 9113, 8.2.3: HTTP/2 clients may split `cookie`; HTTP/1.1 servers expect one line. HTTP/2 servers accept one field too.
fn join_cookies(fields: &mut Fields) {
    if fields.get_all("cookie").nth(1).is_some() {
        let joined = fields.get_all("cookie").collect::<Vec<_>>().join(&b"; "[..]);
        fields.set("Cookie", joined);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split(all: &[(&'static str, &'static str)]) -> Result<(HopFields<'static>, Fields), &'static str> {
        let all = all
            .iter()
            .map(|(name, value)| (name.as_bytes(), value.as_bytes()));
        let mut forwarded = Fields::default();
        Ok((HopFields::split(all, &mut forwarded)?, forwarded))
    }

    #[test]
    fn hop_by_hop_headers_are_stripped() {
        let (hop, forwarded) = split(&[
            ("x-mine", "1"),
            ("Connection", "close, X-Mine"),
            ("Keep-Alive", "5"),
            ("TE", "gzip"),
            ("Upgrade", "websocket"),
            ("Accept", "*/*"),
        ])
        .unwrap();
        assert_eq!(forwarded, Fields::from_iter([("Accept", "*/*")]));
        assert!(!hop.is_persistent(Version::HTTP_11));
        assert_eq!(hop.upgrade(), None, "no upgrade was requested");
    }

    #[test]
    fn any_upgrade_except_h2c_is_forwarded() {
        let upgrade = |protocol| {
            let (hop, _) = split(&[("Connection", "Upgrade"), ("Upgrade", protocol)]).unwrap();
            hop.upgrade()
        };
        assert_eq!(upgrade("websocket").as_deref(), Some(&b"websocket"[..]));
        assert_eq!(upgrade("websocket, H2C"), None);
    }

    #[test]
    fn connection_options_are_limited() {
        assert!(split(&[("Connection", "a"); CONNECTION_OPTIONS_MAX]).is_ok());
        assert!(split(&[("Connection", "a"); CONNECTION_OPTIONS_MAX + 1]).is_err());
    }
}
