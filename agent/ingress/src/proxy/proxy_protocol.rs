//! Parses the header with which a TCP load balancer passes on its client's address (HAProxy, "The PROXY protocol", versions 1 and 2). Pure.

use std::net::SocketAddr;

use proxy_header::{Error, ParseConfig, ProxyHeader};

/// The maximum size of a header. Version 2 allows 64 KiB of extensions; load balancers send less than 300 bytes.
const HEADER_BYTES_MAX: usize = 4_096;
/// The maximum size of a version 1 header (section 2.1). The library enforces it only for a header that arrives in several reads.
const LINE_BYTES_MAX: usize = 107;
const HTTPS_PORT: u16 = 443;

/// A complete header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    /// The size of the header in bytes.
    pub(crate) length: usize,
    /// The client. `None` for a connection of the load balancer itself, such as a health check.
    pub(crate) source: Option<SocketAddr>,
    /// The client connected to port 443, so a plain request means that the load balancer terminated TLS (ingress-nginx, lua_ingress.lua).
    pub(crate) is_tls_offloaded: bool,
}

/// A connection that must begin with a header does not.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HeaderError {
    #[error(
        "the connection does not begin with a valid PROXY protocol header; enable the protocol on the load balancer"
    )]
    Invalid,
    #[error("the PROXY protocol header is larger than {HEADER_BYTES_MAX} bytes")]
    TooLarge,
}

/// Parses the first bytes of a connection. Returns `None` if the header is incomplete.
pub(crate) fn parse(received: &[u8]) -> Result<Option<Header>, HeaderError> {
    let config = ParseConfig {
        include_tlvs: false,
        ..ParseConfig::default()
    };
    let limit = match received.starts_with(b"PROXY") {
        true => LINE_BYTES_MAX,
        false => HEADER_BYTES_MAX,
    };
    match ProxyHeader::parse(&received[..received.len().min(limit)], config) {
        Ok((header, length)) => {
            let addresses = header.proxied_address();
            Ok(Some(Header {
                length,
                source: addresses.map(|it| SocketAddr::new(it.source.ip().to_canonical(), it.source.port())),
                is_tls_offloaded: addresses.is_some_and(|it| it.destination.port() == HTTPS_PORT),
            }))
        }
        Err(Error::BufferTooShort) if received.len() < HEADER_BYTES_MAX => Ok(None),
        Err(Error::BufferTooShort) => Err(HeaderError::TooLarge),
        Err(_) => Err(HeaderError::Invalid),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const V1: &[u8] = b"PROXY TCP6 ::ffff:192.0.2.7 ::1 4000 443\r\n";
    const V2: &[u8] = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\xc0\0\x02\x07\x0a\0\0\x01\x0f\xa0\x01\xbb";

    #[test]
    fn header_is_complete_only_with_its_last_byte() {
        for header in [V1, V2] {
            for length in 0..header.len() {
                assert_eq!(parse(&header[..length]), Ok(None), "{length}");
            }
            let wanted = Header {
                length: header.len(),
                source: "192.0.2.7:4000".parse().ok(),
                is_tls_offloaded: true,
            };
            assert_eq!(parse(&[header, b"GET /"].concat()), Ok(Some(wanted)));
        }
    }

    #[test]
    fn health_check_has_no_source() {
        for header in [&b"PROXY UNKNOWN\r\n"[..], b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0"] {
            assert_eq!(parse(header).unwrap().unwrap().source, None);
        }
    }

    #[test]
    fn missing_and_oversized_headers_are_rejected() {
        assert_eq!(
            parse(b"POST / HTTP/1.1\r\nHost: a\r\n"),
            Err(HeaderError::Invalid)
        );
        let oversized = [&V2[..14], b"\xff\xff", &[0; HEADER_BYTES_MAX]].concat();
        assert_eq!(parse(&oversized), Err(HeaderError::TooLarge));
    }

    proptest! {
        #[test]
        fn damaged_header_never_exceeds_its_input(is_v1: bool, at in 0..V2.len(), byte: u8, length in 0..64_usize) {
            let mut bytes = if is_v1 { V1 } else { V2 }.to_vec();
            bytes[at] = byte;
            bytes.resize(length, b'1');
            prop_assert!(parse(&bytes).ok().flatten().is_none_or(|header| header.length <= length));
        }
    }
}

#[cfg(test)]
#[path = "../../../../tests/fuzz/parsers/checks/proxy_protocol.rs"]
mod fuzz;
