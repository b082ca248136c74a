//! The URL of an HTTP probe, and the resolution of redirects against it (RFC 3986, section 5.2). Pure.

use std::fmt::{self, Display, Formatter, Write};

use http::Uri;

/// An HTTP or HTTPS URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Url {
    tls: bool,
    /// The host name or address. An IPv6 address is stored without its brackets.
    host: String,
    port: u16,
    /// Path and query as they are sent.
    target: String,
}

impl Url {
    /// `path` is the unencoded path from the manifest, with an optional query.
    pub(super) fn new(tls: bool, host: &str, port: u16, path: &str) -> Self {
        let slash = if path.starts_with('/') { "" } else { "/" };
        Self {
            tls,
            host: host.trim_start_matches('[').trim_end_matches(']').to_owned(),
            port,
            target: encode(&format!("{slash}{path}")),
        }
    }

    pub(super) fn is_tls(&self) -> bool {
        self.tls
    }

    pub(super) fn host(&self) -> &str {
        &self.host
    }

    pub(super) fn port(&self) -> u16 {
        self.port
    }

    pub(super) fn target(&self) -> &str {
        &self.target
    }

    /// HOST:PORT, always with the port.
    pub(super) fn authority(&self) -> String {
        match self.host.contains(':') {
            true => format!("[{}]:{}", self.host, self.port),
            false => format!("{}:{}", self.host, self.port),
        }
    }

    /// Whether a Location has a scheme.
    pub(super) fn is_absolute(location: &str) -> bool {
        scheme(location).is_some()
    }

    /// Resolves a Location against this URL.
    pub(super) fn join(&self, location: &str) -> Result<Self, &'static str> {
        let own = if self.tls { "https" } else { "http" };
        let (scheme, rest) = match scheme(location) {
            Some(scheme) => (scheme.to_ascii_lowercase(), &location[scheme.len() + 1..]),
            None => (own.to_owned(), location),
        };
        let tls = match scheme.as_str() {
            "http" => false,
            "https" => true,
            _ => return Err("unsupported protocol scheme"),
        };
        if let Some(rest) = rest.strip_prefix("//") {
            let end = rest.find(['/', '?', '#']).unwrap_or(rest.len());
            let (authority, target) = rest.split_at(end);
            let authority: Uri = authority.parse().map_err(|_| "no host")?;
            let host = authority
                .host()
                .filter(|host| !host.is_empty())
                .ok_or("no host")?;
            let port = authority.port_u16().unwrap_or(if tls { 443 } else { 80 });
            let mut url = Self::new(tls, host, port, "");
            url.target = resolve("/", target);
            return Ok(url);
        }
        if Self::is_absolute(location) {
            return Err("no host");
        }
        Ok(Self {
            target: resolve(&self.target, rest),
            ..self.clone()
        })
    }
}

impl Display for Url {
    fn fmt(&self, formatter: &mut Formatter<'_>) -> fmt::Result {
        let scheme = if self.tls { "https" } else { "http" };
        write!(formatter, "{scheme}://{}{}", self.authority(), self.target)
    }
}

/// Returns the text before the first colon if it is a valid scheme.
fn scheme(location: &str) -> Option<&str> {
    let (scheme, _) = location.split_once(':')?;
    let letters = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'-' | b'.');
    (scheme.starts_with(|first: char| first.is_ascii_alphabetic()) && scheme.bytes().all(letters))
        .then_some(scheme)
}

/// Resolves the path and query of a reference against those of the base.
fn resolve(base: &str, reference: &str) -> String {
    let reference = reference.split('#').next().unwrap_or_default();
    let base_path = base.split('?').next().unwrap_or_default();
    let (path, query) = match reference.split_once('?') {
        Some((path, query)) => (path, Some(query)),
        None => (reference, None),
    };
    let path = match path {
        "" if query.is_none() => return base.to_owned(),
        "" => base_path.to_owned(),
        path if path.starts_with('/') => remove_dot_segments(path),
        path => {
            let directory = base_path.rfind('/').map_or("", |end| &base_path[..end]);
            remove_dot_segments(&format!("{directory}/{path}"))
        }
    };
    encode(&match query {
        Some(query) => format!("{path}?{query}"),
        None => path,
    })
}

/// Removes dot segments from an absolute path (RFC 3986, section 5.2.4).
fn remove_dot_segments(path: &str) -> String {
    let mut parts: Vec<&str> = Vec::new();
    let mut directory = false;
    for part in path.split('/').skip(1) {
        directory = matches!(part, "." | "..");
        match part {
            "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    let end = if directory && !parts.is_empty() { "/" } else { "" };
    format!("/{}{end}", parts.join("/"))
}

/// Percent-encodes the bytes that are invalid in a request line, and drops the fragment, which is never sent.
fn encode(target: &str) -> String {
    let target = target.split('#').next().unwrap_or_default();
    let bytes = target.as_bytes();
    let mut encoded = String::with_capacity(bytes.len());
    for (at, byte) in bytes.iter().enumerate() {
        let hex = |at: usize| bytes.get(at).is_some_and(u8::is_ascii_hexdigit);
        let plain = match byte {
            b'%' => hex(at + 1) && hex(at + 2),
            b'"' | b'<' | b'>' | b'\\' | b'^' | b'`' | b'{' | b'|' | b'}' => false,
            byte => byte.is_ascii_graphic(),
        };
        match plain {
            true => encoded.push(char::from(*byte)),
            false => write!(encoded, "%{byte:02X}").expect("writing to a String cannot fail"),
        }
    }
    encoded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_percent_encoded() {
        for (path, target) in [
            ("/health?full=1", "/health?full=1"),
            ("health", "/health"),
            ("", "/"),
            ("/a b/\u{e9}", "/a%20b/%C3%A9"),
            ("/50%25/50%", "/50%25/50%25"),
            ("/x#part", "/x"),
        ] {
            assert_eq!(Url::new(false, "h", 80, path).target(), target, "{path}");
        }
    }

    #[test]
    fn location_is_resolved_against_the_request_url() {
        let here = Url::new(false, "10.0.0.1", 8080, "/a/b?c=d");
        for (location, there) in [
            ("/login", "http://10.0.0.1:8080/login"),
            ("login?next=/x", "http://10.0.0.1:8080/a/login?next=/x"),
            ("../up/./here/..", "http://10.0.0.1:8080/up/"),
            ("../../../etc", "http://10.0.0.1:8080/etc"),
            ("?page=2", "http://10.0.0.1:8080/a/b?page=2"),
            ("#top", "http://10.0.0.1:8080/a/b?c=d"),
            ("https://10.0.0.1/x#y", "https://10.0.0.1:443/x"),
            ("HTTP://other", "http://other:80/"),
            ("//other:81?q", "http://other:81/?q"),
            ("http://user:word@[::1]:82/x", "http://[::1]:82/x"),
        ] {
            assert_eq!(here.join(location).unwrap().to_string(), there, "{location}");
        }
        for bad in ["ftp://10.0.0.1/x", "http:///x", "http://", "mailto:a"] {
            assert!(here.join(bad).is_err(), "{bad}");
        }
        assert_eq!(here.join("http://[::1]/").unwrap().host(), "::1");
    }
}
