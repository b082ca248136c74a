//! Decides how the length of a forwarded message is declared. Pure.
//!
//! The proxy never copies `Content-Length` or `Transfer-Encoding` of a body. It derives them from the length that the parser uses, so
//! both peers agree with the proxy on the end of each message (RFC 9112, 6.3 and 11.2).

use http::header::{CONTENT_LENGTH, HeaderMap, HeaderValue, TRANSFER_ENCODING};
use http::{Method, Request, Response, StatusCode};
use hyper::body::Body;

use super::table::HttpVersion;

/// Returns whether a message has a transfer coding other than a single `chunked`. The proxy cannot forward that (RFC 9112, 6.1).
pub(super) fn has_unknown_coding(headers: &HeaderMap) -> bool {
    let mut codings = headers.get_all(TRANSFER_ENCODING).iter();
    let first = codings.next();
    first.is_some_and(|coding| !coding.as_bytes().eq_ignore_ascii_case(b"chunked"))
        || codings.next().is_some()
}

/// Declares the length of a request's body for a backend. Call it after the hop-by-hop fields are removed.
pub(super) fn frame_request(request: &mut Request<impl Body>, protocol: HttpVersion) {
    let length = match request.body().is_end_stream() {
        true => Some(0),
        false => request.body().size_hint().exact(),
    };
    // RFC 9110, 8.6: these methods declare an empty body too. Some servers respond with 411 otherwise.
    let expects_body = matches!(*request.method(), Method::POST | Method::PUT | Method::PATCH);
    let headers = request.headers_mut();
    let was_declared = headers.remove(CONTENT_LENGTH).is_some();
    match length {
        Some(length) if length > 0 || was_declared || expects_body => {
            headers.insert(CONTENT_LENGTH, length.into());
        }
        // Without `Transfer-Encoding`, hyper drops the body of a GET request.
        None if protocol == HttpVersion::Http1 => {
            headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        }
        Some(_) | None => {}
    }
}

/// Declares the length of the body of a backend's response, and returns whether the response may have a body (RFC 9110, 6.4.1).
pub(super) fn frame_response(response: &mut Response<impl Body>, method: &Method) -> bool {
    let (status, length) = (response.status(), response.body().size_hint().exact());
    let headers = response.headers_mut();
    if status == StatusCode::NO_CONTENT {
        headers.remove(CONTENT_LENGTH);
        return false;
    }
    // In these responses, `Content-Length` describes the body that a GET would return.
    if method == Method::HEAD || status == StatusCode::NOT_MODIFIED {
        return false;
    }
    if headers.remove(CONTENT_LENGTH).is_some() {
        headers.extend(length.map(|length| (CONTENT_LENGTH, HeaderValue::from(length))));
    }
    true
}
