//! The `format` keyword (kube-openapi, pkg/validation/strfmt). As in Kubernetes, an unknown format accepts every value.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use base::duration;
use base64::Engine;
use base64::alphabet::STANDARD;
use base64::engine::general_purpose::{GeneralPurpose, PAD};

use crate::{library, name, time};

/// The decoder of the `byte` format. Go ignores the unused bits of the last character.
pub static BASE64: GeneralPurpose = GeneralPurpose::new(&STANDARD, PAD.with_decode_allow_trailing_bits(true));

/// Returns the inclusive bounds of an integer format.
pub fn integer_range(format: &str) -> Option<(f64, f64)> {
    match format {
        "int32" => Some((f64::from(i32::MIN), f64::from(i32::MAX))),
        "int64" => Some((-9_223_372_036_854_775_808.0, 9_223_372_036_854_775_807.0)),
        _ => None,
    }
}

/// Describes the expected value if `text` does not have the format.
pub fn describe_mismatch(format: &str, text: &str) -> Option<&'static str> {
    let (is_right, wanted) = match format {
        "date-time" | "datetime" => (
            time::parse(text).is_some() && !text.contains(' '),
            "a time such as 2026-01-31T10:00:00Z",
        ),
        "date" => (
            text.len() == 10 && time::parse(&format!("{text}T00:00:00Z")).is_some(),
            "a date such as 2026-01-31",
        ),
        "duration" => (parse_duration(text).is_some(), "a duration such as 1h30m"),
        "ipv4" => (
            text.contains('.') && parse_ip(text).is_some(),
            "an address such as 192.0.2.1",
        ),
        "ipv6" => (text.parse::<Ipv6Addr>().is_ok(), "an address such as 2001:db8::1"),
        "cidr" => (is_cidr(text), "a CIDR such as 192.0.2.0/24"),
        "byte" => (BASE64.decode(text).is_ok(), "base64"),
        "uuid" => (uuid_digits(text).is_some(), "a UUID"),
        "uuid3" => (is_uuid_of_version(text, b'3'), "a version 3 UUID"),
        "uuid4" => (is_uuid_of_version(text, b'4'), "a version 4 UUID"),
        "uuid5" => (is_uuid_of_version(text, b'5'), "a version 5 UUID"),
        "hostname" => (is_hostname(text), "a hostname"),
        "email" => (is_email(text), "an address such as ann@example.com"),
        "uri" => (library::is_url(text), "an address such as https://example.com/"),
        "mac" => (is_mac(text), "an address such as 02:00:5e:10:00:01"),
        "bsonobjectid" => (is_hex(text, 24), "24 hexadecimal digits"),
        "hexcolor" => {
            let digits = text.strip_prefix('#').unwrap_or(text);
            (is_hex(digits, 3) || is_hex(digits, 6), "a color such as #ff8800")
        }
        "rgbcolor" => (is_rgb_color(text), "a color such as rgb(255, 136, 0)"),
        "k8s-short-name" => (
            name::validate_dns1123_label(text).is_ok(),
            "a name such as my-app",
        ),
        "k8s-long-name" => (
            name::validate_dns1123_subdomain(text).is_ok(),
            "a name such as my-app.example",
        ),
        _ => return None,
    };
    (!is_right).then_some(wanted)
}

/// Returns the nanoseconds of a Go duration, or else the sum of all terms such as `3 days` or `2w` in the text (strfmt, `ParseDuration`).
pub fn parse_duration(text: &str) -> Option<i64> {
    // Abbreviations must match exactly, names as a prefix.
    const UNITS: [(&[&str], &str); 8] = [
        (&["ns"], "nano"),
        (&["us", "µs"], "micro"),
        (&["ms"], "milli"),
        (&["s"], "sec"),
        (&["m"], "min"),
        (&["h", "hr"], "hour"),
        (&["d"], "day"),
        (&["w", "wk"], "week"),
    ];
    if let Some(nanos) = duration::parse_go(text) {
        return Some(nanos);
    }
    let mut sum = None;
    for (number, suffix) in duration::terms(text, "").filter(|(number, _)| !number.is_empty()) {
        let is_separator = |c: char| !c.is_ascii_alphabetic() && c != 'µ';
        let mut words = suffix.trim_ascii_start().split(is_separator);
        let word = words.next()?.to_ascii_lowercase();
        let unit = UNITS
            .iter()
            .find(|(short, name)| short.contains(&word.as_str()) || word.starts_with(name));
        if let Some((short, _)) = unit {
            let nanos = (duration::unit(short[0])?.as_nanos() as i64).checked_mul(number.parse().ok()?)?;
            sum = Some(nanos.checked_add(sum.unwrap_or(0))?);
        }
    }
    sum
}

fn is_hex(text: &str, length: usize) -> bool {
    text.len() == length && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Accepts leading zeros in an IPv4 address, as `ParseIPSloppy` does.
fn parse_ip(text: &str) -> Option<IpAddr> {
    text.parse().ok().or_else(|| {
        let octets = text
            .split('.')
            .map(|octet| octet.parse().ok().filter(|_| !octet.starts_with('+')));
        let octets: [u8; 4] = octets.collect::<Option<Vec<u8>>>()?.try_into().ok()?;
        Some(Ipv4Addr::from(octets).into())
    })
}

/// Returns the 32 digits in lower case. Each hyphen is optional.
fn uuid_digits(text: &str) -> Option<Vec<u8>> {
    let (mut rest, mut digits) = (text, Vec::new());
    for length in [8, 4, 4, 4, 12] {
        if !digits.is_empty() {
            rest = rest.strip_prefix('-').unwrap_or(rest);
        }
        let group;
        (group, rest) = rest
            .split_at_checked(length)
            .filter(|(group, _)| is_hex(group, length))?;
        digits.extend(group.to_ascii_lowercase().bytes());
    }
    rest.is_empty().then_some(digits)
}

fn is_uuid_of_version(text: &str, version: u8) -> bool {
    uuid_digits(text)
        .is_some_and(|digits| digits[12] == version && (version == b'3' || b"89ab".contains(&digits[16])))
}

/// Labels may contain non-ASCII letters.
fn is_hostname(text: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.trim_matches('-') == label
            && label.chars().all(|c| c.is_alphanumeric() || c == '-')
    };
    text.len() <= 255 && text.split('.').all(is_label)
}

fn is_rgb_color(text: &str) -> bool {
    let is_byte = |part: &str| {
        part.trim()
            .parse::<u8>()
            .is_ok_and(|byte| byte.to_string() == part.trim())
    };
    let parts = text.strip_prefix("rgb(").and_then(|rest| rest.strip_suffix(')'));
    parts.is_some_and(|parts| parts.split(',').count() == 3 && parts.split(',').all(is_byte))
}

fn is_cidr(text: &str) -> bool {
    let Some((address, length)) = text.split_once('/') else {
        return false;
    };
    match (parse_ip(address), length.parse::<u8>()) {
        (Some(address), Ok(length)) => length <= if address.is_ipv4() { 32 } else { 128 },
        _ => false,
    }
}

/// Go's `mail.ParseAddress` also accepts a display name: `Ann <ann@example.com>`.
fn is_email(text: &str) -> bool {
    let bracketed = text
        .trim()
        .strip_suffix('>')
        .and_then(|rest| rest.rsplit_once('<'));
    let text = bracketed.map_or(text.trim(), |(_, address)| address);
    let blank = text.contains(|c: char| c.is_whitespace() || c.is_control());
    let parts = text.rsplit_once('@');
    !blank && parts.is_some_and(|(who, host)| !who.is_empty() && !host.is_empty() && !who.contains('@'))
}

/// Go's `ParseMAC`: 6, 8 or 20 bytes, as `02:00:...`, `02-00-...` or `0200.5e10...`.
fn is_mac(text: &str) -> bool {
    [(':', 2), ('-', 2), ('.', 4)]
        .into_iter()
        .any(|(separator, digits)| {
            let bytes = text.split(separator).count() * digits / 2;
            matches!(bytes, 6 | 8 | 20) && text.split(separator).all(|group| is_hex(group, digits))
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_accept_the_same_strings_as_kubernetes() {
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
            ("mac", "0200.5e10.0001", "02:00-5e:10:00:01"),
            ("date-time", "2026-01-31t10:00:00z", "2026-01-31 10:00:00Z"),
            ("duration", "3 days", "3 months"),
            ("ipv4", "192.0.2.001", "::1"),
            ("byte", "YR==", "YR"),
            (
                "uuid4",
                "2f9e3c1a6f0d-4c8b-9a77-0123456789ab",
                "2f9e3c1a-6f0d-1c8b-9a77-0123456789ab",
            ),
            ("hostname", "bücher.example", "a..example"),
            ("email", "Ann <ann@example.com>", "Ann ann@example.com"),
            ("uri", "https://example.com/a b", "https://example.com:port/"),
            ("hexcolor", "#f80", "#f800"),
            ("rgbcolor", "rgb(255, 0,0)", "rgb(256,0,0)"),
        ] {
            assert_eq!(describe_mismatch(format, right), None, "{format} {right}");
            assert!(describe_mismatch(format, others).is_some(), "{format} {others}");
        }
        assert_eq!(describe_mismatch("color", "anything"), None);
    }
}
