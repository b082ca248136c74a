//! The parts of HTTP URLs.

use http::{HeaderValue, Uri};

use crate::HttpError;

/// `SCHEME://HOST[:PORT]`.
pub fn origin(url: &Uri) -> String {
    format!("{}://{}", url.scheme_str().unwrap_or_default(), host(url))
}

/// Returns the URL's host and explicit port, without user information.
pub fn host(url: &Uri) -> String {
    let host = url.host().unwrap_or_default();
    match url.port() {
        Some(port) => format!("{host}:{port}"),
        None => host.to_owned(),
    }
}

/// Whether two URLs have the same scheme, host and port.
pub fn same_origin(one: &Uri, other: &Uri) -> bool {
    let same_host = host_name(one).eq_ignore_ascii_case(host_name(other));
    one.scheme() == other.scheme() && same_host && port(one) == port(other)
}

/// Resolves a `Location` header, which may be relative (RFC 9110, 10.2.2).
pub(crate) fn resolve_location(base: &Uri, location: &HeaderValue) -> Result<Uri, HttpError> {
    let text = String::from_utf8_lossy(location.as_bytes()).into_owned();
    let scheme = base.scheme_str().unwrap_or_default();
    let directory = base
        .path()
        .rsplit_once('/')
        .map_or("", |(directory, _)| directory);
    let full = if text.starts_with("//") {
        format!("{scheme}:{text}")
    } else if text.starts_with('/') {
        format!("{scheme}://{}{text}", host(base))
    } else if text.contains("://") {
        text.clone()
    } else {
        format!("{scheme}://{}{directory}/{text}", host(base))
    };
    match full.parse::<Uri>() {
        Ok(url) if url.host().is_some() && is_supported(&url) => Ok(url),
        _ => Err(HttpError::InvalidUrl { url: text }),
    }
}

/// Whether a host is `localhost` or a loopback address.
pub fn is_loopback(host: &str) -> bool {
    let address = host.trim_matches(['[', ']']).parse();
    host == "localhost" || address.is_ok_and(|address: std::net::IpAddr| address.is_loopback())
}

/// Returns the URL's host, without the brackets of an IPv6 address.
pub fn host_name(url: &Uri) -> &str {
    url.host().unwrap_or_default().trim_matches(['[', ']'])
}

pub(crate) fn port(url: &Uri) -> u16 {
    url.port_u16().unwrap_or(if is_https(url) { 443 } else { 80 })
}

pub(crate) fn is_https(url: &Uri) -> bool {
    url.scheme_str() == Some("https")
}

pub(crate) fn is_supported(url: &Uri) -> bool {
    matches!(url.scheme_str(), Some("http" | "https"))
}
