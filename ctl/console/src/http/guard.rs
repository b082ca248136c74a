//! Keeps other web sites out: any page in the user's browser can send requests to a loopback port.

use http::{HeaderMap, HeaderValue, Method, Request, StatusCode};

/// Allows only the console's own files. With Trusted Types and no policy, no string can become markup or script.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    worker-src 'none'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

/// The status and the message of a rejected request.
#[derive(Debug)]
pub(super) struct Rejection(pub(super) StatusCode, pub(super) &'static str);

impl Rejection {
    pub(super) const SIGNED_OUT: Self = Self(
        StatusCode::UNAUTHORIZED,
        "open the latest link that `ctl ui` printed",
    );
}

/// Checks the properties that every request must have, before its credential.
pub(super) fn check(request: &Request<()>) -> Result<(), Rejection> {
    // After DNS rebinding, a foreign page reaches this port as its own origin, but with its own name as the host.
    let host = header(request, "host").filter(|host| is_loopback(host));
    let host = host.ok_or(Rejection(
        StatusCode::MISDIRECTED_REQUEST,
        "the host must be 127.0.0.1 or localhost",
    ))?;
    let path = request.uri().path();
    let is_own_origin = match request.headers().get("origin") {
        Some(origin) => *origin == format!("http://{host}"),
        // Browsers omit the origin only in GET and HEAD requests, and never for a WebSocket.
        None => matches!(*request.method(), Method::GET | Method::HEAD) && path != "/api/socket",
    };
    // A link on another site may open a page. Another port of localhost is `same-site`.
    let is_foreign_call = path.starts_with("/api/")
        && header(request, "sec-fetch-site").is_some_and(|site| site != "same-origin");
    if !is_own_origin || is_foreign_call {
        return Err(Rejection(
            StatusCode::FORBIDDEN,
            "only the console's own pages may send this request",
        ));
    }
    let has_length = header(request, "content-length").is_some_and(|length| length != "0");
    if has_length || request.headers().contains_key("transfer-encoding") {
        return Err(Rejection(
            StatusCode::PAYLOAD_TOO_LARGE,
            "a request must not have a body",
        ));
    }
    Ok(())
}

pub(super) fn add_security_headers(headers: &mut HeaderMap) {
    let content_type = headers
        .get("content-type")
        .map(HeaderValue::as_bytes)
        .unwrap_or_default();
    let is_subresource =
        content_type.starts_with(b"text/javascript") || content_type.starts_with(b"text/css");
    let mut set = |name: &'static str, value| headers.insert(name, HeaderValue::from_static(value));
    set("x-content-type-options", "nosniff");
    set("cross-origin-resource-policy", "same-origin");
    // These apply only to documents, and would add a tenth to the size of the first page load.
    if !is_subresource {
        set("content-security-policy", CONTENT_SECURITY_POLICY);
        set("cross-origin-opener-policy", "same-origin");
        set("referrer-policy", "same-origin");
    }
}

/// Returns a header's value if it is ASCII.
pub(super) fn header<'a>(request: &'a Request<()>, name: &str) -> Option<&'a str> {
    request.headers().get(name)?.to_str().ok()
}

/// Any port is accepted, because the local end of an SSH tunnel may have a different one.
fn is_loopback(host: &str) -> bool {
    let is_port = |rest: &str| {
        rest.strip_prefix(':')
            .is_some_and(|port| port.parse::<u16>().is_ok())
    };
    let mut rests = ["127.0.0.1", "localhost", "[::1]"]
        .into_iter()
        .filter_map(|name| host.strip_prefix(name));
    rests.any(|rest| rest.is_empty() || is_port(rest))
}
