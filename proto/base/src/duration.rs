//! Reads durations such as `1h30m`. Go, the Gateway API and Bulkhead's own settings each accept a different subset, so a caller chooses
//! [`parse_go`], describes a [`Syntax`], or interprets the [`terms`] itself.

use std::time::Duration;

/// A syntax whose terms each have a whole number of at most 32 bits and a unit.
#[derive(Clone, Copy, Debug)]
pub struct Syntax {
    /// The accepted units, as in [`unit()`].
    pub units: &'static [&'static str],
    /// Whether a number may start with `+`.
    pub allows_plus: bool,
}

impl Syntax {
    /// Returns the sum of the terms, or `None` if `text` is empty or invalid.
    pub fn parse(&self, text: &str) -> Option<Duration> {
        let signs = if self.allows_plus { "+" } else { "" };
        let sum = terms(text, signs).try_fold(Duration::ZERO, |sum, (number, name)| {
            let unit = unit(name).filter(|_| self.units.contains(&name))?;
            sum.checked_add(unit.checked_mul(number.parse().ok()?)?)
        });
        sum.filter(|_| !text.is_empty())
    }
}

/// Parses a duration such as `-1.5h` into nanoseconds, as Go's `time.ParseDuration` does.
pub fn parse_go(text: &str) -> Option<i64> {
    let unsigned = match text.strip_prefix(['-', '+']).unwrap_or(text) {
        "" => return None,
        "0" => return Some(0),
        unsigned => unsigned,
    };
    let mut sum = 0_i128;
    for (number, name) in terms(unsigned, ".") {
        let nanos = unit(name).filter(|_| !matches!(name, "d" | "w"))?.as_nanos() as i128;
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let fraction = &fraction[..fraction.len().min(18)]; // further digits are below a nanosecond
        let digits: i128 = [whole, fraction].concat().parse().ok()?;
        sum = sum.checked_add(digits.checked_mul(nanos)? / 10_i128.pow(fraction.len() as u32))?;
    }
    i64::try_from(if text.starts_with('-') { -sum } else { sum }).ok()
}

/// Returns each number with the text up to the next number. A number consists of ASCII digits and `punctuation`. Only the first number
/// and the last text can be empty.
pub fn terms<'a>(mut text: &'a str, punctuation: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
    let is_numeric = move |c: char| c.is_ascii_digit() || punctuation.contains(c);
    std::iter::from_fn(move || {
        if text.is_empty() {
            return None;
        }
        let (number, after) = text.split_at(text.find(|c| !is_numeric(c)).unwrap_or(text.len()));
        let (suffix, rest) = after.split_at(after.find(is_numeric).unwrap_or(after.len()));
        text = rest;
        Some((number, suffix))
    })
}

/// Returns the length of a unit from `ns` to `w`.
pub fn unit(name: &str) -> Option<Duration> {
    Some(match name {
        "ns" => Duration::from_nanos(1),
        "us" | "µs" | "μs" => Duration::from_micros(1), // the micro sign and the Greek letter
        "ms" => Duration::from_millis(1),
        "s" => Duration::from_secs(1),
        "m" => Duration::from_secs(60),
        "h" => Duration::from_secs(3600),
        "d" => Duration::from_secs(86_400),
        "w" => Duration::from_secs(7 * 86_400),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syntax_accepts_only_whole_numbers_with_its_units() {
        let syntax = |allows_plus| Syntax {
            units: &["m", "s"],
            allows_plus,
        };
        assert_eq!(syntax(true).parse("1m+30s"), Some(Duration::from_secs(90)));
        for invalid in ["", "1", "s", "1ms", "1h", "1.5s", "+1s", "4294967296s"] {
            assert_eq!(syntax(false).parse(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn go_durations_have_signs_and_fractions_but_no_days() {
        assert_eq!(parse_go("-1.5ms2ns"), Some(-1_500_002));
        assert_eq!(parse_go("+0"), Some(0));
        for invalid in ["", "-", "1", ".s", "1d", "1s-1s", "2562048h"] {
            assert_eq!(parse_go(invalid), None, "{invalid}");
        }
    }
}
