//! IP addresses, CIDR ranges and URLs.

use std::collections::BTreeMap;
use std::net::IpAddr;

use percent_encoding::{percent_decode_str, percent_encode_byte};

use super::{Signatures, invalid_string};
use crate::Value::{Bool, Cidr, Int, Ip, Text};
use crate::{CostMeter, EvalResult, Key, Type, Value, no_overload};

pub(super) const SIGNATURES: Signatures = &[
    (Some(Type::Ip), "ip/1 .ip/0"),
    (Some(Type::Cidr), "cidr/1 .masked/0"),
    (Some(Type::Url), "url/1"),
    (
        Some(Type::Bool),
        "isIP/1 isCIDR/1 isURL/1 ip.isCanonical/1 .containsIP/1 .containsCIDR/1",
    ),
    (
        Some(Type::Bool),
        ".isUnspecified/0 .isLoopback/0 .isGlobalUnicast/0",
    ),
    (Some(Type::Bool), ".isLinkLocalUnicast/0 .isLinkLocalMulticast/0"),
    (Some(Type::Int), ".family/0 .prefixLength/0"),
    (
        Some(Type::Text),
        ".getScheme/0 .getHost/0 .getHostname/0 .getPort/0 .getEscapedPath/0",
    ),
    (Some(Type::Map), ".getQuery/0"),
];

pub(super) fn call(name: &'static str, arguments: &[Value], meter: &mut CostMeter) -> EvalResult {
    Ok(match (name, arguments) {
        ("ip", [Text(text)]) => Ip(parse_ip(text)?),
        ("isIP", [Text(text)]) => Bool(parse_ip(text).is_ok()),
        ("ip.isCanonical", [Text(text)]) => Bool(parse_ip(text)?.to_string() == **text),
        ("family", [Ip(address)]) => Int(if address.is_ipv4() { 4 } else { 6 }),
        ("isUnspecified", [Ip(address)]) => Bool(address.is_unspecified()),
        ("isLoopback", [Ip(address)]) => Bool(address.is_loopback()),
        ("isLinkLocalUnicast", [Ip(address)]) => Bool(is_link_local(*address)),
        ("isLinkLocalMulticast", [Ip(IpAddr::V4(address))]) => Bool(address.octets()[..3] == [224, 0, 0]),
        ("isLinkLocalMulticast", [Ip(IpAddr::V6(address))]) => Bool(address.segments()[0] & 0xff0f == 0xff02),
        ("isGlobalUnicast", [Ip(address)]) => {
            let is_for_many = address.is_multicast() || *address == IpAddr::from([255; 4]);
            Bool(
                !(is_for_many
                    || address.is_unspecified()
                    || address.is_loopback()
                    || is_link_local(*address)),
            )
        }
        ("cidr", [Text(text)]) => parse_cidr(text).map(|(address, bits)| Cidr(address, bits))?,
        ("isCIDR", [Text(text)]) => Bool(parse_cidr(text).is_ok()),
        ("ip", [Cidr(address, _)]) => Ip(*address),
        ("masked", [Cidr(address, bits)]) => Cidr(masked(*address, *bits), *bits),
        ("prefixLength", [Cidr(_, bits)]) => Int(i64::from(*bits)),
        ("containsIP" | "containsCIDR", [Cidr(own, bits), other]) => {
            let (other, others) = match (name, other) {
                ("containsIP", Ip(address)) => (*address, u8::MAX),
                ("containsIP", Text(text)) => (parse_ip(text)?, u8::MAX),
                ("containsCIDR", Cidr(address, bits)) => (*address, *bits),
                ("containsCIDR", Text(text)) => parse_cidr(text)?,
                _ => return no_overload(name, arguments),
            };
            Bool(others >= *bits && masked(other, *bits) == masked(*own, *bits))
        }
        ("isURL", [Text(text)]) => Bool(is_url(text)),
        ("url", [Text(text)]) if is_url(text) => Value::Url(text.clone()),
        ("url", [Text(text)]) => return invalid_string("URL", text),
        (_, [Value::Url(text)]) => match (name, Url::parse(text)) {
            ("getScheme", Some(url)) => Value::string(&url.scheme.to_ascii_lowercase()),
            ("getHost", Some(url)) => Value::string(url.host),
            ("getHostname", Some(url)) => Value::string(url.hostname),
            ("getPort", Some(url)) => Value::string(url.port),
            ("getEscapedPath", Some(url)) => Value::string(&percent_encode(url.path)),
            ("getQuery", Some(url)) => parse_query(url.query, meter)?,
            _ => return no_overload(name, arguments),
        },
        _ => return no_overload(name, arguments),
    })
}

/// Whether Go's `ParseRequestURI` accepts the text.
pub(crate) fn is_url(text: &str) -> bool {
    Url::parse(text).is_some()
}

/// Parses an address as Kubernetes does: zones, leading zeros and IPv4-mapped IPv6 addresses are invalid.
fn parse_ip(text: &str) -> EvalResult<IpAddr> {
    let address = text
        .parse::<IpAddr>()
        .ok()
        .filter(|address| address.to_canonical() == *address);
    address.map_or_else(|| invalid_string("IP address", text), Ok)
}

fn parse_cidr(text: &str) -> EvalResult<(IpAddr, u8)> {
    let (address, written) = text.split_once('/').unwrap_or_default();
    match (parse_ip(address), written.parse::<u8>()) {
        (Ok(address), Ok(bits))
            if bits.to_string() == written && bits <= if address.is_ipv4() { 32 } else { 128 } =>
        {
            Ok((address, bits))
        }
        _ => invalid_string("CIDR", text),
    }
}

fn masked(address: IpAddr, bits: u8) -> IpAddr {
    let bits = u32::from(bits);
    match address {
        IpAddr::V4(it) => IpAddr::V4((it.to_bits() & !u32::MAX.unbounded_shr(bits)).into()),
        IpAddr::V6(it) => IpAddr::V6((it.to_bits() & !u128::MAX.unbounded_shr(bits)).into()),
    }
}

fn is_link_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    }
}

/// A URL that Go's `ParseRequestURI` accepts: it has a scheme or is an absolute path (RFC 3986, section 3).
#[derive(Default)]
struct Url<'a> {
    scheme: &'a str,
    /// The host name and port.
    host: &'a str,
    hostname: &'a str,
    port: &'a str,
    path: &'a str,
    query: &'a str,
}

impl<'a> Url<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        if text.contains(|c: char| c.is_ascii_control()) {
            return None;
        }
        let mut url = Self::default();
        let mut rest = text.split('#').next()?;
        (rest, url.query) = rest.split_once('?').unwrap_or((rest, ""));
        if !rest.starts_with('/') {
            (url.scheme, rest) = rest.split_once(':')?;
            let is_letter = |c: char| c.is_ascii_alphanumeric() || "+-.".contains(c);
            if !url.scheme.starts_with(|c: char| c.is_ascii_alphabetic())
                || !url.scheme.chars().all(is_letter)
            {
                return None;
            }
        }
        if let Some(behind) = rest.strip_prefix("//") {
            let authority;
            (authority, rest) = behind.split_at(behind.find('/').unwrap_or(behind.len()));
            url.host = authority.rsplit('@').next()?;
            (url.hostname, url.port) = match url.host.strip_prefix('[') {
                Some(host) => host
                    .strip_suffix(']')
                    .map(|name| (name, ""))
                    .or(host.split_once("]:"))?,
                None => url.host.rsplit_once(':').unwrap_or((url.host, "")),
            };
            if authority.contains([' ', '\\', '^', '`', '{', '|', '}'])
                || !url.port.bytes().all(|it| it.is_ascii_digit())
            {
                return None;
            }
        }
        // Without a leading slash, the text after the scheme is opaque and not a path.
        url.path = if rest.starts_with('/') { rest } else { "" };
        percent_decode(url.path).map(|_| url)
    }
}

/// Returns `None` if a percent sign is not followed by two hexadecimal digits.
fn percent_decode(text: &str) -> Option<String> {
    let is_escape = |part: &str| part.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    let is_valid = text.split('%').skip(1).all(is_escape);
    is_valid.then(|| percent_decode_str(text).decode_utf8_lossy().into_owned())
}

fn percent_encode(path: &str) -> String {
    let mut text = String::new();
    for byte in path.bytes() {
        match byte.is_ascii_alphanumeric() || b"-._~!$&'()*+,;=:@/[]%".contains(&byte) {
            true => text.push(char::from(byte)),
            false => text.push_str(percent_encode_byte(byte)),
        }
    }
    text
}

fn parse_query(text: &str, meter: &mut CostMeter) -> EvalResult {
    let mut all = BTreeMap::<Key, Vec<Value>>::new();
    for pair in text.replace('+', " ").split('&').filter(|pair| !pair.is_empty()) {
        meter.charge_steps(2)?;
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        // As in Go, malformed pairs are skipped.
        if let (Some(name), Some(value)) = (percent_decode(name), percent_decode(value)) {
            all.entry(Key::Text(name.into()))
                .or_default()
                .push(Value::string(&value));
        }
    }
    Ok(Value::map(
        all.into_iter()
            .map(|(key, values)| (key, Value::list(values)))
            .collect(),
    ))
}
