//! Redirects, header changes and gRPC errors. Pure.

use http::StatusCode;
use rpc::v1::{HeaderChanges, RouteRedirect};

use super::exchange::Origin;
use super::rewrite::change_path;
use crate::proxy::forwarded;
use crate::proxy::head::{ClientInfo, Fields, LocalResponse, RequestHead};

/// Applies a header filter (Gateway API, HTTPHeaderFilter).
pub(super) fn change_headers(changes: &HeaderChanges, fields: &mut Fields) {
    for name in &changes.remove {
        fields.remove(name);
    }
    for header in &changes.set {
        fields.set(&header.name, &header.value);
    }
    for header in &changes.add {
        fields.append(&header.name, &header.value);
    }
}

/// Creates the response of a redirect filter (Gateway API, HTTPRequestRedirectFilter). `prefix` is the path of the match.
pub(super) fn redirect(
    filter: &RouteRedirect,
    prefix: &str,
    head: &RequestHead,
    client: &ClientInfo,
    origin: Origin,
) -> LocalResponse {
    let scheme = match filter.scheme.as_str() {
        "" => forwarded::scheme(origin),
        scheme => scheme,
    };
    let default_port = if scheme == "https" { 443 } else { 80 };
    let port = match filter.port {
        // Behind a load balancer that terminates TLS, the listener's port is not the client's.
        0 if filter.scheme.is_empty() && origin.is_secure == client.is_secure => client.local.port().into(),
        0 => default_port,
        port => port,
    };
    let port = match port == default_port {
        true => String::new(),
        false => format!(":{port}"),
    };
    let host = match filter.hostname.as_str() {
        "" => head.host.name.as_str(),
        host => host,
    };
    let path = match &filter.path {
        Some(change) => change_path(change, prefix, head.path()),
        None => head.path().to_owned(),
    };
    let query = &head.target[head.path().len()..];
    let status = u16::try_from(filter.status).ok();
    let status = status.and_then(|status| StatusCode::from_u16(status).ok());
    let mut response = LocalResponse::empty(status.unwrap_or(StatusCode::FOUND));
    let location = format!("{scheme}://{host}{port}{path}{query}");
    response.head.fields.append("Location", location);
    response
}

/// Creates a redirect to the same URL with HTTPS.
pub(super) fn redirect_to_https(head: &RequestHead) -> LocalResponse {
    let mut response = LocalResponse::text(StatusCode::PERMANENT_REDIRECT, "use HTTPS");
    let location = format!("https://{}{}", head.host.name, head.target);
    response.head.fields.append("Location", location);
    response
}

/// Creates a gRPC response that consists only of a status (gRPC over HTTP2, "Trailers-Only").
pub(super) fn grpc_error(status: StatusCode, text: &str) -> LocalResponse {
    let code = match status {
        StatusCode::REQUEST_TIMEOUT | StatusCode::GATEWAY_TIMEOUT => "4", // DEADLINE_EXCEEDED
        StatusCode::PAYLOAD_TOO_LARGE => "8",                             // RESOURCE_EXHAUSTED
        StatusCode::NOT_FOUND => "12",                                    // UNIMPLEMENTED
        StatusCode::BAD_REQUEST => "13",                                  // INTERNAL
        // Gateway API requires UNAVAILABLE for an invalid backend too (GRPCRouteRule, backendRefs).
        _ => "14",
    };
    let mut response = LocalResponse::empty(StatusCode::OK);
    let fields = &mut response.head.fields;
    fields.append("content-type", "application/grpc");
    fields.append("grpc-status", code);
    fields.append("grpc-message", text);
    response
}
