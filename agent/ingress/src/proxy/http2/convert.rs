//! Converts heads and trailers from and to the types of `h2`. Pure.

use http::header::{CONTENT_LENGTH, TE};
use http::uri::{PathAndQuery, Scheme};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, Version, request, response};

use super::path_escape::REFUSED;
use crate::proxy::head::{Fields, ResponseHead};
use crate::proxy::hop_by_hop::{HopFields, is_end_to_end};
use crate::proxy::message::{Length, PeerError, Rejection, Request, Response};
use crate::proxy::routing::push_escaped;

/// Converts a client's request. `is_end` is the flag END_STREAM of its HEADERS frame.
pub(super) fn import_request(parts: &request::Parts, is_end: bool) -> Result<Request, Rejection> {
    let (hop, fields) = split_fields(&parts.headers).map_err(|_| Rejection::Malformed)?;
    let length = match (hop.content_length, is_end) {
        (Some(1..), true) => return Err(Rejection::Malformed),
        (Some(length), _) => Length::Exact(length), // `h2` resets a stream whose data has another length
        (None, true) => Length::Absent,
        (None, false) => Length::Unknown,
    };
    Ok(Request {
        head: hop.request_head(parts.method.clone(), (&parts.uri).into(), Version::HTTP_2, fields)?,
        length,
        upgrade: None, // RFC 9113, 8.6
    })
}

/// Converts a backend's response. `is_end` is the flag END_STREAM of its HEADERS frame.
pub(super) fn import_response(parts: &response::Parts, is_end: bool) -> Result<Response, PeerError> {
    let (hop, fields) = split_fields(&parts.headers).map_err(PeerError::Invalid)?;
    let length = match (hop.content_length, is_end) {
        (None | Some(0), false) => Length::Unknown, // trailers may follow an empty body
        (Some(length), _) => Length::Exact(length),
        (None, true) => Length::Absent,
    };
    Ok(Response {
        head: ResponseHead {
            status: parts.status,
            reason: None,
            fields,
        },
        length,
        upgrade: None,
    })
}

pub(super) fn import_trailers(trailers: &HeaderMap) -> Fields {
    pairs(trailers).collect()
}

/// Converts a request for a backend.
pub(super) fn export_request(request: &Request, scheme: Scheme) -> Result<http::Request<()>, PeerError> {
    let head = &request.head;
    let target = PathAndQuery::try_from(head.target.as_str()).or_else(|_| {
        // An HTTP/1 client may send these characters, which the crate `http` refuses.
        let mut escaped = String::new();
        push_escaped(&mut escaped, head.target.as_bytes(), REFUSED);
        PathAndQuery::try_from(escaped)
    });
    let uri = Uri::builder()
        .scheme(scheme)
        .authority(head.host.authority.as_str())
        .path_and_query(target.map_err(|_| PeerError::Invalid("the URL is malformed"))?);
    let mut exported = http::Request::new(());
    *exported.method_mut() = head.method.clone();
    *exported.version_mut() = Version::HTTP_2;
    *exported.uri_mut() = uri
        .build()
        .map_err(|_| PeerError::Invalid("the URL is malformed"))?;
    *exported.headers_mut() = export_fields(&head.fields, request.declared_length())?;
    // gRPC servers require this field (gRPC over HTTP2, "Requests").
    exported
        .headers_mut()
        .insert(TE, HeaderValue::from_static("trailers"));
    Ok(exported)
}

/// Converts a response for a client.
pub(super) fn export_response(response: &Response) -> Result<http::Response<()>, PeerError> {
    let length = match response.head.status {
        StatusCode::NO_CONTENT => Length::Absent,
        _ => response.length,
    };
    let mut exported = http::Response::new(());
    *exported.status_mut() = response.head.status;
    *exported.headers_mut() = export_fields(&response.head.fields, length)?;
    Ok(exported)
}

/// Converts the end-to-end fields, and declares `length`.
pub(super) fn export_fields(fields: &Fields, length: Length) -> Result<HeaderMap, PeerError> {
    const UNFIT: PeerError = PeerError::Invalid("HTTP/2 cannot carry a header field");
    let mut map = HeaderMap::try_with_capacity(fields.iter().len() + 2).map_err(|_| UNFIT)?;
    for (name, value) in fields.iter().filter(|(name, _)| is_end_to_end(name)) {
        let name = HeaderName::from_bytes(name).map_err(|_| UNFIT)?;
        let value = HeaderValue::from_bytes(value).map_err(|_| UNFIT)?;
        map.try_append(name, value).map_err(|_| UNFIT)?;
    }
    if let Length::Exact(length) = length {
        map.insert(CONTENT_LENGTH, length.into());
    }
    Ok(map)
}

fn split_fields(headers: &HeaderMap) -> Result<(HopFields<'_>, Fields), &'static str> {
    let bytes = pairs(headers).map(|(name, value)| name.len() + value.len());
    let mut fields = Fields::with_capacity(headers.len(), bytes.sum());
    Ok((HopFields::split(pairs(headers), &mut fields)?, fields))
}

fn pairs(headers: &HeaderMap) -> impl Iterator<Item = (&[u8], &[u8])> {
    let all = headers.iter();
    all.map(|(name, value)| (name.as_str().as_bytes(), value.as_bytes()))
}
