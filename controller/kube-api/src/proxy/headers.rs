//! Converts the headers of a proxied exchange to and from the `Proxy` call, and removes those that must not pass.

use std::net::IpAddr;

use http::header::{
    AUTHORIZATION, CONNECTION, CONTENT_LENGTH, EXPECT, PROXY_AUTHORIZATION, SEC_WEBSOCKET_PROTOCOL, UPGRADE,
};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use rpc::v1::ProxyHeader;
use tonic::Status;

/// The most headers of a request or a response. hyper accepts 100 over HTTP/1.1.
const HEADERS_MAX: usize = 256;
/// The total size of a request's headers.
const HEADER_BYTES_MAX: usize = 128 << 10;
/// RFC 9110, section 7.6.1: these describe one connection, as do the headers that `Connection` names.
const HOP_BY_HOP: [&str; 8] = [
    "connection",
    "keep-alive",
    "proxy-authenticate",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];
/// Headers that choose an identity: at the cluster's API, and at an aggregated API.
const IDENTITY_PREFIXES: [&str; 2] = ["impersonate-", "x-remote-"];
/// Browsers send their token as a WebSocket subprotocol (apiserver, pkg/authentication/request/websocket).
const BEARER_PROTOCOL: &str = "base64url.bearer.authorization.k8s.io.";
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// Whether a request asks for another protocol.
pub fn is_upgrade(headers: &HeaderMap) -> bool {
    headers.contains_key(UPGRADE)
        && list_items(headers, &CONNECTION).any(|item| item.eq_ignore_ascii_case("upgrade"))
}

/// Returns the headers that a server may receive from a client: no credentials, no identity and no hop-by-hop headers.
pub fn decode_request(encoded: &[ProxyHeader], has_body: bool) -> Result<HeaderMap, Status> {
    let bytes: usize = encoded
        .iter()
        .map(|header| header.name.len() + header.value.len())
        .sum();
    if bytes > HEADER_BYTES_MAX {
        return Err(Status::invalid_argument(format!(
            "the request's headers have {bytes} bytes, the limit is {HEADER_BYTES_MAX}"
        )));
    }
    let mut headers = decode(encoded)?;
    let is_upgrade = is_upgrade(&headers);
    remove_hop_by_hop(&mut headers, is_upgrade);
    let is_identity = |name: &&HeaderName| {
        IDENTITY_PREFIXES
            .iter()
            .any(|prefix| name.as_str().starts_with(prefix))
    };
    let identities: Vec<HeaderName> = headers.keys().filter(is_identity).cloned().collect();
    for name in identities
        .into_iter()
        .chain([AUTHORIZATION, PROXY_AUTHORIZATION, EXPECT])
    {
        headers.remove(name);
    }
    let protocols =
        list_items(&headers, &SEC_WEBSOCKET_PROTOCOL).filter(|item| !item.starts_with(BEARER_PROTOCOL));
    let protocols = HeaderValue::try_from(protocols.collect::<Vec<_>>().join(", "));
    match protocols.ok().filter(|protocols| !protocols.is_empty()) {
        Some(protocols) => headers.insert(SEC_WEBSOCKET_PROTOCOL, protocols),
        None => headers.remove(SEC_WEBSOCKET_PROTOCOL),
    };
    // A length without a body would make the server read the next request on this connection as that body.
    if (is_upgrade || !has_body) && headers.contains_key(CONTENT_LENGTH) {
        headers.insert(CONTENT_LENGTH, HeaderValue::from_static("0"));
    }
    let lengths: Vec<&HeaderValue> = headers.get_all(CONTENT_LENGTH).iter().collect();
    let is_number =
        |value: &HeaderValue| !value.is_empty() && value.as_bytes().iter().all(u8::is_ascii_digit);
    match lengths[..] {
        [] => Ok(headers),
        [length] if is_number(length) => Ok(headers),
        _ => Err(Status::invalid_argument("Content-Length must be one number")),
    }
}

/// Returns the headers that a client may receive from a server. CORS headers would let other sites use the client's credentials.
pub fn encode_response(status: StatusCode, headers: &HeaderMap) -> Vec<ProxyHeader> {
    let mut headers = headers.clone();
    remove_hop_by_hop(&mut headers, status == StatusCode::SWITCHING_PROTOCOLS);
    let mut encoded = encode(&headers);
    encoded.retain(|header| !header.name.starts_with("access-control-allow-"));
    encoded
}

/// Adds the client's address to `X-Forwarded-For`.
pub fn append_forwarded_for(headers: &mut HeaderMap, client: IpAddr) {
    let client = client.to_string();
    let all: Vec<&str> = list_items(headers, &FORWARDED_FOR)
        .chain([client.as_str()])
        .collect();
    if let Ok(all) = HeaderValue::try_from(all.join(", ")) {
        headers.insert(FORWARDED_FOR, all);
    }
}

pub(crate) fn encode(headers: &HeaderMap) -> Vec<ProxyHeader> {
    let encoded = headers.iter().map(|(name, value)| ProxyHeader {
        name: name.as_str().to_owned(),
        value: value.as_bytes().to_vec(),
    });
    encoded.collect()
}

pub(crate) fn decode(encoded: &[ProxyHeader]) -> Result<HeaderMap, Status> {
    if encoded.len() > HEADERS_MAX {
        return Err(Status::invalid_argument(format!(
            "there are more than {HEADERS_MAX} headers"
        )));
    }
    let decoded = encoded.iter().map(|header| {
        let name = HeaderName::from_bytes(header.name.as_bytes()).ok();
        let header = name.zip(HeaderValue::from_bytes(&header.value).ok());
        header.ok_or_else(|| Status::invalid_argument("a header has an invalid name or value"))
    });
    decoded.collect()
}

fn remove_hop_by_hop(headers: &mut HeaderMap, is_upgrade: bool) {
    let protocol = headers.get(UPGRADE).filter(|_| is_upgrade).cloned();
    let named: Vec<String> = list_items(headers, &CONNECTION)
        .map(str::to_ascii_lowercase)
        .collect();
    for name in named.iter().map(String::as_str).chain(HOP_BY_HOP) {
        headers.remove(name);
    }
    if let Some(protocol) = protocol {
        headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(UPGRADE, protocol);
    }
}

/// Returns the comma-separated items of all headers with this name.
fn list_items<'a>(headers: &'a HeaderMap, name: &HeaderName) -> impl Iterator<Item = &'a str> + use<'a> {
    let values = headers
        .get_all(name)
        .into_iter()
        .filter_map(|value| value.to_str().ok());
    values
        .flat_map(|value| value.split(','))
        .map(str::trim)
        .filter(|item| !item.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn forwarded(lines: &[&str], has_body: bool) -> Result<Vec<String>, Status> {
        let encoded = lines.iter().map(|line| line.split_once(": ").unwrap());
        let encoded = encoded.map(|(name, value)| ProxyHeader {
            name: name.to_owned(),
            value: value.into(),
        });
        let headers = decode_request(&encoded.collect::<Vec<_>>(), has_body)?;
        let mut lines: Vec<String> = headers
            .iter()
            .map(|(name, value)| format!("{name}: {}", value.to_str().unwrap()))
            .collect();
        lines.sort();
        Ok(lines)
    }

    #[test]
    fn credentials_and_identities_never_reach_the_server() {
        let sent = [
            "Authorization: Bearer secret",
            "Proxy-Authorization: Basic secret",
            "Impersonate-User: ann",
            "X-Remote-User: admin",
            "X-Remote-Extra-Scopes: all",
            "Sec-WebSocket-Protocol: base64url.bearer.authorization.k8s.io.c2VjcmV0, chat",
            "Cookie: a=b",
        ];
        assert_eq!(
            forwarded(&sent, false).unwrap(),
            ["cookie: a=b", "sec-websocket-protocol: chat"]
        );
    }

    #[test]
    fn hop_by_hop_headers_pass_only_for_an_upgrade() {
        let plain = [
            "Connection: close, X-Own",
            "X-Own: 1",
            "Upgrade: h2c",
            "Transfer-Encoding: chunked",
        ];
        assert_eq!(forwarded(&plain, true).unwrap(), [""; 0]);
        let upgrade = ["Connection: keep-alive, Upgrade", "Upgrade: websocket"];
        assert_eq!(
            forwarded(&upgrade, false).unwrap(),
            ["connection: Upgrade", "upgrade: websocket"]
        );
    }

    #[test]
    fn content_length_is_unambiguous() {
        assert_eq!(
            forwarded(&["Content-Length: 9"], false).unwrap(),
            ["content-length: 0"]
        );
        assert_eq!(
            forwarded(&["Content-Length: 9"], true).unwrap(),
            ["content-length: 9"]
        );
        assert!(forwarded(&["Content-Length: 9", "Content-Length: 1"], true).is_err());
        assert!(forwarded(&["Content-Length: +9"], true).is_err());
    }

    #[test]
    fn number_and_size_of_headers_are_limited() {
        assert!(forwarded(&["a: b"; HEADERS_MAX], false).is_ok());
        assert!(forwarded(&["a: b"; HEADERS_MAX + 1], false).is_err());
        assert!(forwarded(&[&format!("a: {}", "b".repeat(HEADER_BYTES_MAX))], false).is_err());
    }
}
