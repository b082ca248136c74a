//! Translates header fields between clients and backends. Pure.

use std::net::IpAddr;
use std::str::FromStr;

use http::header::{
    CONNECTION, CONTENT_TYPE, COOKIE, EXPECT, FORWARDED, HOST, HeaderMap, HeaderName, HeaderValue, LOCATION,
    TE, TRANSFER_ENCODING, UPGRADE,
};
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{Request, Response, StatusCode, Uri, Version};

use super::body::ProxyBody;
use super::table::{EndpointSelection, HttpVersion};

/// Hop-by-hop fields, in addition to the fields that `Connection` lists (RFC 9110, 7.6.1).
static HOP_BY_HOP: [HeaderName; 6] = [
    CONNECTION,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
    TE,
    TRANSFER_ENCODING,
    UPGRADE,
];
/// Fields with this prefix describe the client, so only the proxy may set them.
const FORWARDED_PREFIX: &str = "x-forwarded-";
const REQUEST_ID: &str = "x-request-id";
/// The field that detects forwarding loops (RFC 8586), and the proxy's entry in it.
const LOOP_FIELD: &str = "cdn-loop";
const LOOP_ENTRY: &str = "bulkhead";
/// The maximum number of times that one request may be forwarded to an ExternalName backend. The limit stops a loop when the name resolves
/// to the cluster's own nodes.
const EXTERNAL_HOPS_MAX: usize = 4;

/// The host that a request is for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Host {
    /// As the client sent it, including the port.
    pub(super) authority: String,
    /// In lower case, without a port.
    pub(super) name: String,
}

impl Host {
    /// Returns `None` if the host is missing, repeated or invalid.
    pub(super) fn from_request<T>(request: &Request<T>) -> Option<Self> {
        let mut named = request.headers().get_all(HOST).iter();
        let authority = match (request.uri().authority(), named.next(), named.next()) {
            (_, _, Some(_)) => return None,
            (Some(authority), ..) => authority.clone(),
            (None, Some(host), None) if !host.is_empty() => Authority::from_str(host.to_str().ok()?).ok()?,
            // HTTP/1.0 does not require `Host`.
            (None, ..) if request.version() == Version::HTTP_10 => {
                return Some(Self {
                    authority: String::new(),
                    name: String::new(),
                });
            }
            (None, ..) => return None,
        };
        let name = authority.host().trim_end_matches('.').to_ascii_lowercase();
        (!authority.as_str().contains('@')).then(|| Self {
            authority: authority.to_string(),
            name,
        })
    }
}

/// Returns the size of a request's target and header fields.
pub(super) fn head_bytes<T>(request: &Request<T>) -> usize {
    // RFC 9113, 6.5.2 counts this much overhead for each field.
    let fields = request.headers().iter();
    let fields = fields.map(|(name, value)| name.as_str().len() + value.len() + 32);
    let target = request.uri().path_and_query();
    fields.sum::<usize>() + target.map_or(0, |target| target.as_str().len())
}

/// Returns whether a request is a gRPC call (gRPC over HTTP2, "Requests").
pub(super) fn is_grpc(headers: &HeaderMap) -> bool {
    let content_type = headers.get(CONTENT_TYPE);
    content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

/// Records that a request leaves the cluster. Returns false if it has done so too often.
pub(super) fn count_external_hop(headers: &mut HeaderMap) -> bool {
    let values = headers.get_all(LOOP_FIELD).iter();
    let entries = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    let hops = entries
        .filter(|entry| entry.trim_ascii() == LOOP_ENTRY.as_bytes())
        .count();
    headers.append(LOOP_FIELD, HeaderValue::from_static(LOOP_ENTRY));
    hops < EXTERNAL_HOPS_MAX
}

/// Removes the fields that only the proxy may set.
///
/// CGI, WSGI and PHP map `-` and `_` in a name to the same variable, and map `Proxy` to `HTTP_PROXY` (RFC 3875, 4.1.18).
pub(super) fn remove_forwarded(headers: &mut HeaderMap) {
    let is_reserved = |name: &str| {
        name.starts_with(FORWARDED_PREFIX) || name == FORWARDED || matches!(name, "x-real-ip" | "proxy")
    };
    let reserved = headers.keys().filter(|name| match name.as_str() {
        name if name.contains('_') => is_reserved(&name.replace('_', "-")),
        name => is_reserved(name),
    });
    for name in reserved.cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
}

/// RFC 9113, 8.2.3: HTTP/2 clients may split `cookie`; HTTP/1.1 servers expect one line.
fn join_cookies(headers: &mut HeaderMap) -> Result<(), http::Error> {
    let cookies: Vec<&[u8]> = headers
        .get_all(COOKIE)
        .iter()
        .map(HeaderValue::as_bytes)
        .collect();
    if cookies.len() > 1 {
        let joined = HeaderValue::from_bytes(&cookies.join(&b"; "[..]))?;
        headers.insert(COOKIE, joined);
    }
    Ok(())
}

/// Removes the hop-by-hop fields, and returns the protocol of a requested upgrade.
pub(super) fn strip_hop_by_hop(headers: &mut HeaderMap) -> Option<HeaderValue> {
    let named = headers.get_all(CONNECTION).iter();
    let named = named.filter_map(|value| value.to_str().ok());
    let named = named.flat_map(|value| value.split(','));
    let named = named.filter_map(|name| HeaderName::from_bytes(name.trim().as_bytes()).ok());
    let named: Vec<HeaderName> = named.collect();
    let upgrade = headers.get(UPGRADE).cloned();
    // After an upgrade to h2c, the client's requests would bypass all rules.
    let upgrade = upgrade.filter(|upgrade| {
        let is_http = upgrade
            .to_str()
            .is_ok_and(|upgrade| upgrade.to_ascii_lowercase().contains("h2c"));
        named.contains(&UPGRADE) && !is_http
    });
    for name in named.iter().chain(&HOP_BY_HOP) {
        headers.remove(name);
    }
    upgrade
}

/// Sets the fields of a protocol upgrade.
pub(super) fn set_upgrade(headers: &mut HeaderMap, upgrade: HeaderValue) {
    headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(UPGRADE, upgrade);
}

/// Sets the fields that describe the client to the backend. `id` is used if the request has no `X-Request-ID`.
pub(super) fn set_forwarded(
    headers: &mut HeaderMap,
    address: IpAddr,
    is_secure: bool,
    host: &Host,
    id: String,
) {
    remove_forwarded(headers);
    headers.remove(EXPECT); // the proxy sends `100 Continue` itself
    let (scheme, port) = match is_secure {
        true => ("https", "443"),
        false => ("http", "80"),
    };
    let mut put = |name: &'static str, value: &str| {
        if let Ok(value) = HeaderValue::from_str(value) {
            headers.insert(HeaderName::from_static(name), value);
        }
    };
    let address = address.to_string();
    put("x-forwarded-for", &address);
    put("x-forwarded-host", &host.authority);
    put("x-forwarded-port", port);
    put("x-forwarded-proto", scheme);
    put("x-real-ip", &address);
    if !headers.contains_key(REQUEST_ID)
        && let Ok(id) = HeaderValue::from_str(&id)
    {
        headers.insert(REQUEST_ID, id);
    }
}

/// Sets the target, version and host of a request for a backend. `rewrite` replaces the path.
pub(super) fn rewrite_for_backend<T>(
    request: &mut Request<T>,
    selection: &EndpointSelection,
    host: &Host,
    rewrite: Option<&str>,
) -> Result<(), http::Error> {
    let path = rewrite.unwrap_or(request.uri().path());
    let path = match request.uri().query() {
        None => PathAndQuery::from_str(path)?,
        Some(query) => PathAndQuery::try_from(format!("{path}?{query}"))?,
    };
    // Join the cookies for an HTTP/2 backend too. Servers that join `cookie` fields themselves also accept a single field, and all other
    // servers need one.
    join_cookies(request.headers_mut())?;
    match selection.http_version {
        HttpVersion::Http1 => {
            *request.uri_mut() = Uri::from(path);
            *request.version_mut() = Version::HTTP_11;
            request
                .headers_mut()
                .insert(HOST, HeaderValue::from_str(&host.authority)?);
        }
        HttpVersion::Http2 => {
            let authority = Authority::from_str(&host.authority)?;
            *request.uri_mut() = Uri::builder()
                .scheme(if selection.is_secure {
                    Scheme::HTTPS
                } else {
                    Scheme::HTTP
                })
                .authority(authority)
                .path_and_query(path)
                .build()?;
            *request.version_mut() = Version::HTTP_2;
            request.headers_mut().remove(HOST);
            // gRPC servers require this field (gRPC over HTTP2, "Requests").
            request
                .headers_mut()
                .insert(TE, HeaderValue::from_static("trailers"));
        }
    }
    Ok(())
}

/// Creates a plain-text response.
pub(super) fn text_response(status: StatusCode, text: &str) -> Response<ProxyBody> {
    let mut response = Response::new(ProxyBody::text(&format!("{text}\n")));
    *response.status_mut() = status;
    let plain = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(CONTENT_TYPE, plain);
    response
}

/// Creates a redirect to the same URL with HTTPS.
pub(super) fn redirect_to_https(host: &Host, uri: &Uri) -> Response<ProxyBody> {
    let path = uri.path_and_query().map_or("/", PathAndQuery::as_str);
    let location = HeaderValue::from_str(&format!("https://{}{path}", host.name));
    let mut response = text_response(StatusCode::PERMANENT_REDIRECT, "use HTTPS");
    response
        .headers_mut()
        .extend(location.ok().map(|location| (LOCATION, location)));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(all: &[(&'static str, &'static str)]) -> HeaderMap {
        let all = all.iter();
        all.map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)))
            .collect()
    }

    #[test]
    fn hop_by_hop_headers_are_stripped() {
        let mut it = headers(&[
            ("connection", "close, X-Mine"),
            ("x-mine", "1"),
            ("keep-alive", "5"),
            ("te", "gzip"),
            ("upgrade", "websocket"),
            ("accept", "*/*"),
        ]);
        assert_eq!(strip_hop_by_hop(&mut it), None, "no upgrade was requested");
        assert_eq!(it, headers(&[("accept", "*/*")]));
        let mut it = headers(&[("connection", "Upgrade"), ("upgrade", "websocket")]);
        assert_eq!(
            strip_hop_by_hop(&mut it),
            Some(HeaderValue::from_static("websocket"))
        );
        let mut it = headers(&[("connection", "Upgrade, HTTP2-Settings"), ("upgrade", "h2c")]);
        assert_eq!(strip_hop_by_hop(&mut it), None, "h2c would bypass the rules");
    }

    #[test]
    fn client_cannot_spoof_forwarded_headers() {
        let mut it = headers(&[
            ("x-forwarded-for", "10.0.0.1"),
            ("x-forwarded-prefix", "/admin"),
            ("forwarded", "for=10.0.0.1"),
            ("x-real-ip", "10.0.0.1"),
            ("x_forwarded_for", "10.0.0.1"),
            ("x-real_ip", "10.0.0.1"),
            ("proxy", "http://10.0.0.1"),
            ("x-request-id", "mine"),
        ]);
        let host = Host {
            authority: "a.example.com:8443".to_owned(),
            name: "a.example.com".to_owned(),
        };
        set_forwarded(
            &mut it,
            IpAddr::from([192, 0, 2, 7]),
            true,
            &host,
            "new".to_owned(),
        );
        let wanted = headers(&[
            ("x-forwarded-for", "192.0.2.7"),
            ("x-forwarded-host", "a.example.com:8443"),
            ("x-forwarded-port", "443"),
            ("x-forwarded-proto", "https"),
            ("x-real-ip", "192.0.2.7"),
            ("x-request-id", "mine"),
        ]);
        assert_eq!(it, wanted);
    }

    #[test]
    fn host_is_lowercased_and_its_port_removed() {
        let host = |named: &[&str]| {
            let mut request = Request::new(());
            for host in named {
                request
                    .headers_mut()
                    .append(HOST, HeaderValue::from_str(host).unwrap());
            }
            Host::from_request(&request).map(|host| host.name)
        };
        assert_eq!(host(&["A.Example.com.:8080"]).as_deref(), Some("a.example.com"));
        assert_eq!(host(&["[::1]:80"]).as_deref(), Some("[::1]"));
        for bad in [&[][..], &["a", "b"], &["me@a"], &["a b"]] {
            assert_eq!(host(bad), None, "{bad:?}");
        }
    }
}
