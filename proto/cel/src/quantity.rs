//! Kubernetes resource quantities: `500m`, `1Gi`, `1e3`, `0.5`. As in Kubernetes, the precision is one billionth.

use std::iter::Sum;
use std::ops::{Add, Sub};

use crate::text::excerpt;

/// Billionths per unit. Finer amounts are rounded up, as in Kubernetes.
const NANO: i128 = 1_000_000_000;
/// Kubernetes' largest quantity, 2^63-1.
const MAX: i128 = i64::MAX as i128 * NANO;
/// Maximum input length, checked before any arithmetic. It is more than any amount below [`MAX`] needs.
const TEXT_MAX: usize = 64;

/// A parsed quantity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Amount {
    nano: i128,
}

/// A string is not a valid quantity.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QuantityError {
    /// The syntax is invalid.
    #[error("`{text}` is not a quantity such as 500m, 0.5, 2 or 1Gi{hint}")]
    Syntax {
        /// The input, truncated if long.
        text: String,
        /// A suggested correction.
        hint: &'static str,
    },
    /// The value exceeds 2^63-1.
    #[error("`{text}` is larger than a quantity may be (2^63-1)")]
    Range {
        /// The input.
        text: String,
    },
}

const BINARY: [(&str, u32); 6] = [
    ("Ki", 10),
    ("Mi", 20),
    ("Gi", 30),
    ("Ti", 40),
    ("Pi", 50),
    ("Ei", 60),
];
/// The decimal suffixes and their powers of ten.
const DECIMAL: [(&str, i32); 10] = [
    ("n", -9),
    ("u", -6),
    ("m", -3),
    ("", 0),
    ("k", 3),
    ("M", 6),
    ("G", 9),
    ("T", 12),
    ("P", 15),
    ("E", 18),
];

/// Parses a quantity.
pub fn parse(text: &str) -> Result<Amount, QuantityError> {
    let syntax_error = |hint| QuantityError::Syntax {
        text: excerpt(text),
        hint,
    };
    if text.is_empty() {
        return Err(syntax_error(""));
    }
    if text.len() > TEXT_MAX {
        return Err(syntax_error(""));
    }
    let (negative, rest) = match text.as_bytes()[0] {
        b'-' => (true, &text[1..]),
        b'+' => (false, &text[1..]),
        _ => (false, text),
    };
    let end = rest
        .find(|c: char| !c.is_ascii_digit() && c != '.')
        .unwrap_or(rest.len());
    let (number, suffix) = rest.split_at(end);
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if whole.is_empty() && fraction.is_empty() || fraction.contains('.') {
        return Err(syntax_error(""));
    }
    let range = || QuantityError::Range {
        text: text.to_owned(),
    };
    // Collect the digits as one integer. `scale` counts the digits after the decimal point.
    let mut digits: i128 = 0;
    let mut scale: i32 = 0;
    let mut lost = false;
    for digit in whole.bytes() {
        digits = digits
            .checked_mul(10)
            .and_then(|d| d.checked_add(i128::from(digit - b'0')))
            .ok_or_else(range)?;
        if digits > MAX {
            return Err(range());
        }
    }
    for digit in fraction.bytes() {
        // Beyond this many decimal places, a digit is worth less than a billionth even with the largest suffix.
        if scale >= 27 || digits > i128::MAX / 10_000 {
            lost |= digit != b'0';
            continue;
        }
        digits = digits * 10 + i128::from(digit - b'0');
        scale += 1;
    }
    let (factor, power): (i128, i32) =
        if let Some((_, shift)) = BINARY.iter().find(|(name, _)| *name == suffix) {
            (1 << shift, 0)
        } else if let Some((_, power)) = DECIMAL.iter().find(|(name, _)| *name == suffix) {
            (1, *power)
        } else if let Some(exponent) = suffix.strip_prefix(['e', 'E']) {
            let power: i32 = exponent.parse().map_err(|_| syntax_error(suffix_hint(suffix)))?;
            // With a larger exponent, every non-zero value is out of range or below a billionth.
            (1, power.clamp(-60, 60))
        } else {
            return Err(syntax_error(suffix_hint(suffix)));
        };
    let power = power - scale + 9;
    let mut nano = digits.checked_mul(factor).ok_or_else(range)?;
    if power >= 0 {
        for _ in 0..power {
            nano = nano
                .checked_mul(10)
                .filter(|nano| *nano <= MAX)
                .ok_or_else(range)?;
        }
    } else {
        for _ in 0..-power {
            lost |= nano % 10 != 0;
            nano /= 10;
        }
    }
    if lost {
        nano += 1;
    }
    if nano > MAX {
        return Err(range());
    }
    Ok(Amount {
        nano: if negative { -nano } else { nano },
    })
}

fn suffix_hint(suffix: &str) -> &'static str {
    match suffix.trim() {
        "g" | "gb" | "GB" | "Gb" | "gi" | "GiB" | "gib" => "; did you mean Gi or G?",
        "mb" | "MB" | "Mb" | "mi" | "MiB" | "mib" => "; did you mean Mi or M?",
        "K" | "kb" | "KB" | "Kb" | "ki" | "KiB" | "kib" => "; did you mean Ki or k?",
        "t" | "tb" | "TB" | "ti" | "TiB" => "; did you mean Ti or T?",
        "b" | "B" => "; bytes need no unit",
        "%" => "; a percentage is not possible here",
        _ => "",
    }
}

/// Parses a `Quantity` message.
pub fn from_proto(quantity: &proto::v1::Quantity) -> Result<Amount, QuantityError> {
    parse(&quantity.text)
}

impl Amount {
    /// The zero amount.
    pub const ZERO: Amount = Amount { nano: 0 };

    /// Creates an amount from whole units, such as cores or bytes.
    pub const fn from_units(units: i64) -> Amount {
        Amount {
            nano: units as i128 * NANO,
        }
    }

    /// Creates an amount from thousandths: `500` is half a core.
    pub const fn from_millis(millis: i64) -> Amount {
        Amount {
            nano: millis as i128 * (NANO / 1000),
        }
    }

    /// Returns the amount in thousandths, rounded up.
    pub fn cpu_millis(self) -> i64 {
        div_round_up(self.nano, NANO / 1000)
    }

    /// Returns the amount in whole units, rounded up.
    pub fn bytes(self) -> i64 {
        div_round_up(self.nano, NANO)
    }

    /// Returns the amount in units as a floating-point approximation.
    pub fn to_f64(self) -> f64 {
        self.nano as f64 / NANO as f64
    }

    /// Whether the amount is negative.
    pub fn is_negative(self) -> bool {
        self.nano < 0
    }

    /// Whether the amount is zero.
    pub fn is_zero(self) -> bool {
        self.nano == 0
    }

    /// Whether the amount is an integer: `1` and `1Gi` are, `500m` is not.
    pub fn is_integer(self) -> bool {
        self.nano % NANO == 0
    }

    /// Formats the amount without loss, using a decimal suffix: `500m`, `2`, `1500k`.
    pub fn format_decimal(self) -> String {
        if self.nano == 0 {
            return "0".to_owned();
        }
        let (mut number, mut power) = (self.nano, -9);
        while number % 1000 == 0 && power < 18 {
            number /= 1000;
            power += 3;
        }
        let suffix = DECIMAL
            .iter()
            .find(|(_, known)| *known == power)
            .map_or("", |(name, _)| name);
        format!("{number}{suffix}")
    }

    /// Formats the amount with a binary suffix if that is exact and short: `512Mi`, `1536Mi`. Otherwise uses [`Amount::format_decimal`].
    pub fn format_binary(self) -> String {
        if !self.is_integer() || self.nano.abs() < 1024 * NANO {
            return self.format_decimal();
        }
        let units = self.nano / NANO;
        for (name, shift) in BINARY.iter().rev() {
            if units % (1 << shift) == 0 {
                return format!("{}{name}", units >> shift);
            }
        }
        units.to_string()
    }

    /// Converts the amount to a `Quantity` message with a decimal suffix.
    pub fn to_decimal(self) -> proto::v1::Quantity {
        proto::v1::Quantity {
            text: self.format_decimal(),
        }
    }

    /// Converts the amount to a `Quantity` message with a binary suffix.
    pub fn to_binary(self) -> proto::v1::Quantity {
        proto::v1::Quantity {
            text: self.format_binary(),
        }
    }
}

fn div_round_up(nano: i128, step: i128) -> i64 {
    let whole = nano.div_euclid(step) + i128::from(nano.rem_euclid(step) != 0);
    i64::try_from(whole).unwrap_or(if whole < 0 { i64::MIN } else { i64::MAX })
}

/// Saturates at the largest amount, so that a long sum cannot wrap.
impl Add for Amount {
    type Output = Amount;

    fn add(self, other: Amount) -> Amount {
        Amount {
            nano: (self.nano + other.nano).clamp(-MAX, MAX),
        }
    }
}

/// Saturates, like addition.
impl Sub for Amount {
    type Output = Amount;

    fn sub(self, other: Amount) -> Amount {
        Amount {
            nano: (self.nano - other.nano).clamp(-MAX, MAX),
        }
    }
}

impl Sum for Amount {
    fn sum<I: Iterator<Item = Amount>>(amounts: I) -> Amount {
        amounts.fold(Amount::ZERO, Add::add)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn kubernetes_notations_parse_exactly() {
        for (text, nano) in [
            ("1", NANO),
            ("0.5", NANO / 2),
            ("500m", NANO / 2),
            ("1e3", 1000 * NANO),
            ("1E3", 1000 * NANO),
            ("1.5e-3", 1_500_000),
            ("1Ki", 1024 * NANO),
            (".5", NANO / 2),
            ("1.", NANO),
            ("100n", 100),
            ("0.1n", 1),
            ("-2", -2 * NANO),
            ("1.5Gi", 3 * 512 * 1024 * 1024 * NANO),
            ("0e100", 0),
            ("2E", 2_000_000_000_000_000_000 * NANO),
        ] {
            assert_eq!(parse(text).map(|amount| amount.nano), Ok(nano), "{text}");
        }
    }

    #[test]
    fn invalid_quantities_are_rejected() {
        for text in [
            "", "half", "1 Gi", "1GB", "1gi", "--1", "1.2.3", ".", "-", "1e", "1e1.5", "0x10", "1_000",
            "9E9E", "1e40", "100Ei",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
        assert!(
            parse("128MB")
                .unwrap_err()
                .to_string()
                .ends_with("; did you mean Mi or M?")
        );
    }

    #[test]
    fn canonical_forms_are_short() {
        assert_eq!(parse("0.5").unwrap().format_decimal(), "500m");
        assert_eq!(parse("1073741824").unwrap().format_binary(), "1Gi");
        assert_eq!(parse("1536Mi").unwrap().format_binary(), "1536Mi");
        assert_eq!(parse("1500").unwrap().format_decimal(), "1500");
        assert_eq!(parse("2000").unwrap().format_decimal(), "2k");
        assert_eq!(parse("1.0005").unwrap().cpu_millis(), 1001);
        assert_eq!(parse("500m").unwrap().bytes(), 1);
    }

    proptest! {
        #[test]
        fn formatted_amounts_round_trip(nano in -MAX..=MAX) {
            let amount = Amount { nano };
            prop_assert_eq!(parse(&amount.format_decimal()), Ok(amount));
            prop_assert_eq!(parse(&amount.format_binary()), Ok(amount));
        }

        #[test]
        fn arbitrary_input_does_not_panic(text in ".{0,70}") {
            prop_assert!(parse(&text).is_ok_and(|amount| amount.nano.abs() <= MAX) || parse(&text).is_err());
        }

        #[test]
        fn numeric_input_does_not_panic(text in "[-+]?[0-9]{0,40}\\.?[0-9]{0,40}([eE]-?[0-9]{1,9}|Ei|n|m|k)?") {
            prop_assert!(parse(&text).is_ok_and(|amount| amount.nano.abs() <= MAX) || parse(&text).is_err());
        }
    }
}
