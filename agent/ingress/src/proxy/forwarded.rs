//! Determines the client of a request, and describes it to the backend in `X-Forwarded-*` fields. Pure.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use model::kinds::ingress::address_ranges::AddressRanges;
use model::kinds::ingress_class::ProxySettings;

use super::head::{ClientInfo, Fields, Host, RequestHead};
use super::routing::Origin;

const FOR: &str = "X-Forwarded-For";
pub(crate) const HOST: &str = "X-Forwarded-Host";
const PORT: &str = "X-Forwarded-Port";
const PROTO: &str = "X-Forwarded-Proto";
const REAL_IP: &str = "X-Real-IP";
/// ingress-nginx sets these too (nginx.tmpl), so backends trust them.
const SCHEMES: [&str; 2] = ["X-Forwarded-Scheme", "X-Scheme"];
const ORIGINAL_FOR: &str = "X-Original-Forwarded-For";
const ORIGINAL_HOST: &str = "X-Original-Forwarded-Host";
const PREFIX: &str = "X-Forwarded-";

/// The values that a trusted proxy has reported. An invalid value counts as missing.
#[derive(Debug, Default)]
struct Report {
    address: Option<IpAddr>,
    is_secure: Option<bool>,
    host: Option<String>,
    port: Option<String>,
    /// All entries of `X-Forwarded-For`.
    chain: Vec<u8>,
}

/// Replaces the fields that describe the client, and returns the client. Only a trusted proxy can speak for another address.
pub(crate) fn set_forwarded(head: &mut RequestHead, client: &ClientInfo, settings: &ProxySettings) -> Origin {
    let report = match settings.trusted_proxies.contains(client.peer.ip()) {
        true => Report::read(&head.fields, &settings.trusted_proxies),
        false => Report::default(),
    };
    let origin = Origin {
        address: report.address.unwrap_or(client.peer.ip()),
        is_secure: report
            .is_secure
            .unwrap_or(client.is_secure || client.is_tls_offloaded),
    };
    let fields = &mut head.fields;
    remove_forwarded(fields);
    let mut buffer = [0; 15];
    let long;
    let address = match origin.address {
        IpAddr::V4(address) => format_ipv4(address, &mut buffer),
        IpAddr::V6(address) => {
            long = address.to_string();
            long.as_bytes()
        }
    };
    let other_port;
    let default_port = match client.local.port() {
        // Behind a load balancer that terminates TLS, the listener's port is not the client's.
        port if !matches!(port, 80 | 443) && origin.is_secure == client.is_secure => {
            other_port = port.to_string();
            other_port.as_str()
        }
        _ if origin.is_secure => "443",
        _ => "80",
    };
    for (name, value) in [
        (FOR, address),
        (
            HOST,
            report.host.as_ref().unwrap_or(&head.host.authority).as_bytes(),
        ),
        (PORT, report.port.as_deref().unwrap_or(default_port).as_bytes()),
        (PROTO, scheme(origin).as_bytes()),
        (REAL_IP, address),
        (SCHEMES[0], scheme(origin).as_bytes()),
        (SCHEMES[1], scheme(origin).as_bytes()),
    ] {
        fields.append_parsed(name.as_bytes(), value);
    }
    if !report.chain.is_empty() {
        fields.append(ORIGINAL_FOR, report.chain);
    }
    if let Some(host) = report.host {
        fields.append(ORIGINAL_HOST, host);
    }
    origin
}

/// Removes the fields that only the proxy may set. CGI maps `Proxy` to the variable `HTTP_PROXY` (RFC 3875, 4.1.18).
pub(crate) fn remove_forwarded(fields: &mut Fields) {
    fields.retain(|name, _| {
        let has_prefix = name
            .get(..PREFIX.len())
            .is_some_and(|start| is_same_variable(start, PREFIX));
        !has_prefix
            && ![
                REAL_IP,
                SCHEMES[1],
                ORIGINAL_FOR,
                ORIGINAL_HOST,
                "Forwarded",
                "Proxy",
            ]
            .iter()
            .any(|own| is_same_variable(name, own))
    });
}

/// Whether a backend may read a field as another one, such as `X_User` as `X-User`. nginx drops these (`ignore_invalid_headers`).
pub(crate) fn is_ambiguous_name(name: &[u8]) -> bool {
    !name
        .iter()
        .all(|byte| byte.is_ascii_alphanumeric() || *byte == b'-')
}

/// Whether a backend may confuse two field names. CGI and WSGI map `-` and `_` to the same character, and PHP also `.`.
pub(crate) fn is_same_variable(name: &[u8], other: &str) -> bool {
    let fold = |byte: u8| {
        if matches!(byte, b'_' | b'.') {
            b'-'
        } else {
            byte.to_ascii_lowercase()
        }
    };
    name.len() == other.len()
        && name
            .iter()
            .zip(other.bytes())
            .all(|(own, other)| fold(*own) == fold(other))
}

/// Returns the scheme of the URL that the client requested.
pub(crate) fn scheme(origin: Origin) -> &'static str {
    if origin.is_secure { "https" } else { "http" }
}

impl Report {
    fn read(fields: &Fields, trusted: &AddressRanges) -> Self {
        let first = |name: &str| str::from_utf8(fields.list(name).next()?).ok();
        Self {
            address: find_client(fields, trusted),
            chain: fields.get_all(FOR).collect::<Vec<_>>().join(&b", "[..]),
            // Traefik reports `wss` for a WebSocket.
            is_secure: first(PROTO)
                .map(|proto| ["https", "wss"].iter().any(|one| one.eq_ignore_ascii_case(proto))),
            host: first(HOST).and_then(Host::parse).map(|host| host.authority),
            port: first(PORT).and_then(|port| Some(port.parse::<u16>().ok()?.to_string())),
        }
    }
}

/// Returns the last address in `X-Forwarded-For` that is not a trusted proxy (nginx, `real_ip_recursive on`). Each proxy appends its
/// peer, so the client can have forged everything before that address, and everything before an invalid entry.
fn find_client(fields: &Fields, trusted: &AddressRanges) -> Option<IpAddr> {
    fields
        .list(FOR)
        .fold(None, |earlier, entry| match parse_address(entry)? {
            address if trusted.contains(address) => earlier.or(Some(address)),
            address => Some(address),
        })
}

/// Some load balancers append the client's port.
fn parse_address(entry: &[u8]) -> Option<IpAddr> {
    let text = str::from_utf8(entry).ok()?;
    let address = text
        .parse()
        .or_else(|_| text.parse().map(|with_port: SocketAddr| with_port.ip()));
    address.ok().map(|address| address.to_canonical())
}

/// Formats an address without `std::fmt`, because this runs for every request.
fn format_ipv4(address: Ipv4Addr, buffer: &mut [u8; 15]) -> &[u8] {
    let mut length = 0;
    for (index, octet) in address.octets().into_iter().enumerate() {
        let characters = [
            (index > 0, b'.'),
            (octet >= 100, b'0' + octet / 100),
            (octet >= 10, b'0' + octet / 10 % 10),
            (true, b'0' + octet % 10),
        ];
        for (_, character) in characters.into_iter().filter(|(is_needed, _)| *is_needed) {
            buffer[length] = character;
            length += 1;
        }
    }
    &buffer[..length]
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns the fields for the backend. The proxies in 10.0.0.0/8 are trusted.
    fn forward(peer: &str, fields: &[(&str, &str)]) -> Fields {
        let mut head = RequestHead {
            host: Host::parse("a.test:8080").unwrap(),
            fields: fields.iter().copied().collect(),
            ..RequestHead::default()
        };
        let client = ClientInfo {
            peer: SocketAddr::new(peer.parse().unwrap(), 4000),
            local: "192.0.2.1:80".parse().unwrap(),
            is_secure: false,
            is_tls_offloaded: false,
            server_name: None,
        };
        let settings = ProxySettings {
            trusted_proxies: "10.0.0.0/8".parse().unwrap(),
            ..ProxySettings::default()
        };
        set_forwarded(&mut head, &client, &settings);
        head.fields
    }

    fn described(address: &str, host: &str, port: &str, proto: &str) -> Fields {
        Fields::from_iter([
            (FOR, address),
            (HOST, host),
            (PORT, port),
            (PROTO, proto),
            (REAL_IP, address),
            (SCHEMES[0], proto),
            (SCHEMES[1], proto),
        ])
    }

    #[test]
    fn only_a_trusted_proxy_can_describe_the_client() {
        let sent = [
            ("x-forwarded-for", "2001:db8::1"),
            ("x-forwarded-proto", "HTTPS"),
            ("x-forwarded-host", "b.test"),
            ("x-forwarded-prefix", "/admin"),
            ("forwarded", "for=10.0.0.1"),
            ("x_forwarded_for", "10.0.0.1"),
            ("x-real_ip", "10.0.0.1"),
            ("x.real.ip", "10.0.0.1"),
            ("x-scheme", "https"),
            ("x-original-forwarded-for", "10.0.0.1"),
            ("x-original-forwarded-host", "c.test"),
            ("proxy", "http://10.0.0.1"),
        ];
        assert_eq!(
            forward("192.0.2.7", &sent),
            described("192.0.2.7", "a.test:8080", "80", "http")
        );
        let mut wanted = described("2001:db8::1", "b.test", "443", "https");
        wanted.append(ORIGINAL_FOR, "2001:db8::1");
        wanted.append(ORIGINAL_HOST, "b.test");
        assert_eq!(forward("10.0.0.2", &sent), wanted);
        let invalid = [(HOST, "a/b"), (PORT, "99999"), (FOR, "unknown")];
        let mut wanted = described("10.0.0.2", "a.test:8080", "80", "http");
        wanted.append(ORIGINAL_FOR, "unknown");
        assert_eq!(forward("10.0.0.2", &invalid), wanted);
    }

    #[test]
    fn client_is_the_last_untrusted_address() {
        for (chain, client) in [
            ("192.0.2.1, 192.0.2.2, 10.0.0.3", "192.0.2.2"),
            ("10.0.0.9, 192.0.2.2:4000", "192.0.2.2"),
            ("10.0.0.4, 10.0.0.3", "10.0.0.4"),
            ("192.0.2.1, unknown, 10.0.0.3", "10.0.0.3"),
        ] {
            let lines: Vec<_> = chain.split(", ").map(|entry| (FOR, entry)).collect();
            assert_eq!(forward("10.0.0.2", &[(FOR, chain)]).get_str(FOR), Some(client));
            assert_eq!(forward("10.0.0.2", &lines).get_str(FOR), Some(client));
        }
    }

    proptest! {
        #[test]
        fn ipv4_format_equals_the_standard_one(octets: [u8; 4]) {
            let address = Ipv4Addr::from(octets);
            prop_assert_eq!(format_ipv4(address, &mut [0; 15]).to_vec(), address.to_string().into_bytes());
        }
    }
}
