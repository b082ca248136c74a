//! Formats of texts and numbers. As in Kubernetes one that is not known here asks for nothing (kube-openapi, pkg/validation/strfmt).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use crate::{name, time};

/// Ends of the integers of this format.
pub(super) fn range(format: &str) -> Option<(f64, f64)> {
    match format {
        "int32" => Some((f64::from(i32::MIN), f64::from(i32::MAX))),
        "int64" => Some((-9_223_372_036_854_775_808.0, 9_223_372_036_854_775_807.0)),
        _ => None,
    }
}

/// What a text of this format should be, where it is not.
pub(crate) fn wrong(format: &str, text: &str) -> Option<&'static str> {
    let is_hex = |length: usize| text.len() == length && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let (is_right, wanted) = match format {
        "date-time" | "datetime" => (time::parse(text).is_some(), "a time such as 2026-01-31T10:00:00Z"),
        "date" => (
            text.len() == 10 && time::parse(&format!("{text}T00:00:00Z")).is_some(),
            "a date such as 2026-01-31",
        ),
        "duration" => (is_duration(text), "a duration such as 1h30m"),
        "ipv4" => (text.parse::<Ipv4Addr>().is_ok(), "an address such as 192.0.2.1"),
        "ipv6" => (text.parse::<Ipv6Addr>().is_ok(), "an address such as 2001:db8::1"),
        "cidr" => (is_cidr(text), "a range of addresses such as 192.0.2.0/24"),
        "byte" => (STANDARD.decode(text).is_ok(), "base64"),
        "uuid" | "uuid3" | "uuid4" | "uuid5" => {
            (name::is_uid(&text.to_ascii_lowercase()) || is_hex(32), "a UUID")
        }
        "hostname" => (
            name::dns1123_subdomain(&text.to_ascii_lowercase()).is_ok(),
            "the name of a host",
        ),
        "email" => (is_email(text), "an address such as ann@example.com"),
        "uri" => (is_uri(text), "an address such as https://example.com/"),
        "mac" => (is_mac(text), "an address such as 02:00:5e:10:00:01"),
        "k8s-short-name" => (name::dns1123_label(text).is_ok(), "a name such as my-app"),
        "k8s-long-name" => (
            name::dns1123_subdomain(text).is_ok(),
            "a name such as my-app.example",
        ),
        _ => return None,
    };
    (!is_right).then_some(wanted)
}

/// As Go reads them: numbers, each with its unit.
fn is_duration(text: &str) -> bool {
    let text = text.strip_prefix(['-', '+']).unwrap_or(text);
    let mut rest = text;
    while !rest.is_empty() {
        let end = rest
            .find(|c: char| !c.is_ascii_digit() && c != '.')
            .unwrap_or(rest.len());
        let (number, behind) = rest.split_at(end);
        let units = ["ns", "us", "µs", "μs", "ms", "s", "m", "h", "d", "w"];
        let unit = units.into_iter().find(|unit| behind.starts_with(unit));
        match (number.parse::<f64>(), unit) {
            (Ok(_), Some(unit)) => rest = &behind[unit.len()..],
            _ => return text == "0",
        }
    }
    !text.is_empty()
}

fn is_cidr(text: &str) -> bool {
    let Some((address, length)) = text.split_once('/') else {
        return false;
    };
    match (address.parse::<IpAddr>(), length.parse::<u8>()) {
        (Ok(address), Ok(length)) => length <= if address.is_ipv4() { 32 } else { 128 },
        _ => false,
    }
}

fn is_email(text: &str) -> bool {
    let blank = text.contains(|c: char| c.is_whitespace() || c.is_control());
    let parts = text.rsplit_once('@');
    !blank && parts.is_some_and(|(who, host)| !who.is_empty() && !host.is_empty() && !who.contains('@'))
}

/// Go's `ParseRequestURI`: a scheme, or a path from the root.
fn is_uri(text: &str) -> bool {
    let blank = text.contains(|c: char| c == ' ' || c.is_control());
    let scheme = text.split_once(':').is_some_and(|(scheme, rest)| {
        let letters = |c: char| c.is_ascii_alphanumeric() || matches!(c, '+' | '-' | '.');
        scheme.starts_with(|c: char| c.is_ascii_alphabetic())
            && scheme.chars().all(letters)
            && !rest.is_empty()
    });
    !blank && (scheme || text.starts_with('/'))
}

fn is_mac(text: &str) -> bool {
    let parts: Vec<&str> = text.split([':', '-']).collect();
    let is_pair = |part: &&str| part.len() == 2 && part.bytes().all(|byte| byte.is_ascii_hexdigit());
    matches!(parts.len(), 6 | 8 | 20) && parts.iter().all(is_pair)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_take_what_kubernetes_takes() {
        for (format, right, others) in [
            ("date-time", "2026-01-31T10:00:00.5+02:00", "2026-01-31"),
            ("date", "2026-01-31", "2026-02-30"),
            ("duration", "1h30m0.5s", "1x"),
            ("duration", "0", ""),
            ("ipv4", "192.0.2.1", "192.0.2"),
            ("cidr", "2001:db8::/32", "192.0.2.0/33"),
            ("byte", "YWJj", "YWJ"),
            ("uuid", "2F9E3C1A-6F0D-4C8B-9A77-0123456789AB", "2f9e"),
            ("email", "ann@example.com", "@example.com"),
            ("uri", "https://example.com/a?b", "no address"),
            ("mac", "02:00:5e:10:00:01", "02:00"),
        ] {
            assert_eq!(wrong(format, right), None, "{format} {right}");
            assert!(wrong(format, others).is_some(), "{format} {others}");
        }
        assert_eq!(wrong("color", "anything"), None);
    }
}
