//! Resolves the type and value of YAML scalars.

/// The type that a YAML parser gives to an unquoted scalar.
#[derive(Debug, PartialEq, Eq, Clone, Copy)]
pub(super) enum ScalarType {
    Null,
    Boolean,
    /// `yes`, `no`, `on`, `off`, `y`, `n`: booleans in YAML 1.1, which Kubernetes uses, but strings in YAML 1.2.
    OldBoolean,
    Number,
    Text,
}

/// Returns the type of an unquoted scalar.
pub(super) fn resolve_type(text: &str) -> ScalarType {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => return ScalarType::Null,
        _ => {}
    }
    match parse_boolean(text) {
        Some(Boolean::Yaml12(_)) => return ScalarType::Boolean,
        Some(Boolean::Yaml11(_)) => return ScalarType::OldBoolean,
        None => {}
    }
    // A 64-bit integer is a number in any base. Larger values are numbers only in decimal.
    let fits = |number: i128| i64::try_from(number).is_ok() || u64::try_from(number).is_ok();
    if parse_integer(text).is_some_and(fits) || is_float(text) {
        ScalarType::Number
    } else {
        ScalarType::Text
    }
}

/// A boolean literal, by the YAML version that defines it.
pub(super) enum Boolean {
    Yaml12(bool),
    Yaml11(bool),
}

pub(super) fn parse_boolean(text: &str) -> Option<Boolean> {
    Some(match text {
        "true" | "True" | "TRUE" => Boolean::Yaml12(true),
        "false" | "False" | "FALSE" => Boolean::Yaml12(false),
        "yes" | "Yes" | "YES" | "on" | "On" | "ON" | "y" | "Y" => Boolean::Yaml11(true),
        "no" | "No" | "NO" | "off" | "Off" | "OFF" | "n" | "N" => Boolean::Yaml11(false),
        _ => return None,
    })
}

/// Parses an integer in any format that Kubernetes accepts: decimal, `0x1f`, `0o17`, `017`, `0b1`, `1_000`, `1e3`, `2.0`. Returns
/// `None` if it is not an integer or exceeds 128 bits.
pub(super) fn parse_integer(text: &str) -> Option<i128> {
    // No supported integer is this long.
    if text.len() > 64 {
        return None;
    }
    let (negative, digits) = match text.as_bytes().first()? {
        b'-' => (true, &text[1..]),
        b'+' => (false, &text[1..]),
        _ => (false, text),
    };
    if !digits.as_bytes().first().is_some_and(u8::is_ascii_digit) {
        return None;
    }
    let digits = digits.replace('_', "");
    let (radix, digits) = match digits.as_bytes() {
        [b'0', b'x' | b'X', ..] => (16, &digits[2..]),
        [b'0', b'o' | b'O', ..] => (8, &digits[2..]),
        [b'0', b'b' | b'B', ..] => (2, &digits[2..]),
        // YAML 1.1's octal, as in `defaultMode: 0644`.
        [b'0', _, ..] if digits.bytes().all(|byte| byte.is_ascii_digit()) => (8, &digits[1..]),
        _ => (10, digits.as_str()),
    };
    // `from_str_radix` would accept a second sign.
    if digits.starts_with(['+', '-']) {
        return None;
    }
    let number = match i128::from_str_radix(digits, radix) {
        Ok(number) => number,
        Err(_) if radix == 10 => integral_float(digits)?,
        Err(_) => return None,
    };
    Some(if negative { -number } else { number })
}

/// Parses `2.0` or `1e3` exactly, without floating-point arithmetic.
fn integral_float(text: &str) -> Option<i128> {
    let (mantissa, exponent) = match text.split_once(['e', 'E']) {
        Some((mantissa, exponent)) => (mantissa, exponent.parse::<i32>().ok()?),
        None => (text, 0),
    };
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let all = format!("{whole}{fraction}");
    if all.is_empty() || !all.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let power = exponent.checked_sub(i32::try_from(fraction.len()).ok()?)?;
    let mut number: i128 = all.parse().ok()?;
    // 128 bits hold at most 39 digits, so further steps end in zero or an overflow.
    for _ in 0..power.unsigned_abs().min(64) {
        if power > 0 {
            number = number.checked_mul(10)?;
        } else if number % 10 == 0 {
            number /= 10;
        } else {
            return None;
        }
    }
    Some(number)
}

/// Whether a number is in canonical decimal form, so that every parser converts it back to the same string: `8080`, but not
/// `010`, `1.0` or `1e3`.
pub(super) fn is_canonical(text: &str) -> bool {
    let digits = text.strip_prefix('-').unwrap_or(text);
    text == "0" || !digits.starts_with('0') && digits.bytes().all(|byte| byte.is_ascii_digit())
}

/// Whether a leading 0 makes the number octal, as in `010`, which the author may have meant as ten.
pub(super) fn is_legacy_octal(text: &str) -> bool {
    let digits = text.strip_prefix(['-', '+']).unwrap_or(text);
    digits.len() > 1
        && digits.starts_with('0')
        && digits.bytes().all(|byte| byte.is_ascii_digit() || byte == b'_')
}

/// Whether YAML parsers read the scalar as a floating-point number.
fn is_float(text: &str) -> bool {
    let digits = text.strip_prefix(['-', '+']).unwrap_or(text);
    if matches!(digits, ".inf" | ".Inf" | ".INF" | ".nan" | ".NaN" | ".NAN") {
        return true;
    }
    let joined;
    let digits = match digits.as_bytes().first() {
        Some(byte) if byte.is_ascii_digit() && digits.contains('_') => {
            joined = digits.replace('_', "");
            joined.as_str()
        }
        _ => digits,
    };
    // A value outside the floating-point range stays a string, such as the commit hash `123e4567`.
    let finite = digits.parse::<f64>().is_ok_and(f64::is_finite);
    let (mantissa, exponent) = match digits.split_once(['e', 'E']) {
        Some((mantissa, exponent)) => (mantissa, Some(exponent)),
        None => (digits, None),
    };
    let number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let mantissa = (number(whole) || whole.is_empty()) && (number(fraction) || fraction.is_empty());
    let digits = !(whole.is_empty() && fraction.is_empty());
    let exponent =
        exponent.is_none_or(|exponent| number(exponent.strip_prefix(['-', '+']).unwrap_or(exponent)));
    finite && mantissa && digits && exponent
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_are_read_as_kubernetes_reads_them() {
        for (text, number) in [
            ("420", 420),
            ("0644", 420),
            ("0o644", 420),
            ("0x1A4", 420),
            ("-1", -1),
            ("1_000", 1000),
            ("1e3", 1000),
            ("2.0", 2),
            ("0", 0),
            ("00", 0),
            ("0e9999", 0),
        ] {
            assert_eq!(parse_integer(text), Some(number), "{text}");
        }
        for text in [
            "", "-", "0x", "0899", "1.5", "1e-1", "half", "--1", "0o-7", "1e999", "0x-1",
        ] {
            assert_eq!(parse_integer(text), None, "{text}");
        }
    }

    #[test]
    fn unquoted_strings_are_distinguished_from_numbers() {
        for text in [
            "1.10",
            "1e3",
            ".5",
            "-.inf",
            "0899",
            "12",
            "1_000.5",
            "1.",
            "0x1_f",
            "99999999999999999999",
        ] {
            assert_eq!(resolve_type(text), ScalarType::Number, "{text}");
        }
        for text in [
            "1.2.3",
            "v1",
            "2024-01-01",
            "0xzz",
            "e3",
            ".",
            "1-2",
            "12m",
            "123e4567",
            "_1",
            "0x10000000000000000",
            "12:30",
            "inf",
            "nan",
            "0x1p4",
        ] {
            assert_eq!(resolve_type(text), ScalarType::Text, "{text}");
        }
        for text in ["on", "No", "y", "N"] {
            assert_eq!(resolve_type(text), ScalarType::OldBoolean, "{text}");
        }
        for (text, canonical) in [
            ("8080", true),
            ("0", true),
            ("-1", true),
            ("010", false),
            ("1.0", false),
            ("+1", false),
        ] {
            assert_eq!(is_canonical(text), canonical, "{text}");
        }
    }
}
