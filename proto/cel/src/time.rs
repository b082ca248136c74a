//! Parses and formats RFC 3339 timestamps as Kubernetes does, and looks up time zones.

use std::sync::LazyLock;

use jiff::SignedDuration;
use jiff::civil::{DateTime, datetime};
use jiff::tz::{TimeZone, TimeZoneDatabase};

use crate::InvalidValue;
use crate::text::excerpt;

const EPOCH: DateTime = datetime(1970, 1, 1, 0, 0, 0, 0);
/// `0001-01-01T00:00:00Z` in Unix seconds.
const SECONDS_MIN: i64 = -62_135_596_800;
/// `9999-12-31T23:59:59Z` in Unix seconds.
const SECONDS_MAX: i64 = 253_402_300_799;
/// The length of 400 Gregorian years.
const CYCLE_SECONDS: i64 = 146_097 * 86_400;

/// The time zone database that is bundled in the binary. All members therefore compute the same times, regardless of the tzdata on their
/// machines.
static ZONES: LazyLock<TimeZoneDatabase> = LazyLock::new(TimeZoneDatabase::bundled);

/// Looks up an IANA time zone in the bundled database. An empty name means UTC.
pub fn time_zone(name: &str) -> Result<TimeZone, InvalidValue> {
    if name.is_empty() {
        return Ok(TimeZone::UTC);
    }
    let found = ZONES
        .get(name)
        .ok()
        .filter(|_| !name.eq_ignore_ascii_case("local"));
    found
        .ok_or_else(|| {
            format!(
                "`{}` is not a known time zone; use an IANA name such as Europe/Berlin",
                excerpt(name)
            )
        })
        .map_err(InvalidValue)
}

/// Splits Unix seconds into the year and a UTC date and time that is correct in every field except the year.
///
/// jiff ends with the year 9999, but an offset can move a time into the year 10000. The Gregorian calendar, including its weekdays,
/// repeats every 400 years, so the conversion uses the equivalent time between 1970 and 2369.
pub(crate) fn to_civil(seconds: i64) -> (i64, DateTime) {
    let time = EPOCH.saturating_add(SignedDuration::from_secs(seconds.rem_euclid(CYCLE_SECONDS)));
    (
        i64::from(time.year()) + 400 * seconds.div_euclid(CYCLE_SECONDS),
        time,
    )
}

/// Parses `2026-01-31T10:00:00.5Z`, or a time with an offset such as `+02:00`, into Unix seconds and nanoseconds.
pub fn parse(text: &str) -> Option<(i64, i32)> {
    let number = |from: usize, to: usize| -> Option<i16> {
        let part = text.get(from..to)?;
        if part.bytes().all(|byte| byte.is_ascii_digit()) {
            part.parse().ok()
        } else {
            None
        }
    };
    let bytes = text.as_bytes();
    if bytes.len() < 20 || bytes.len() > 40 {
        return None;
    }
    let signs = bytes[4] == b'-'
        && bytes[7] == b'-'
        && matches!(bytes[10], b'T' | b't' | b' ')
        && bytes[13] == b':'
        && bytes[16] == b':';
    let two_digits = |from: usize| i8::try_from(number(from, from + 2)?).ok();
    let (year, month, day) = (number(0, 4)?, two_digits(5)?, two_digits(8)?);
    let (hour, minute, second) = (two_digits(11)?, two_digits(14)?, two_digits(17)?);
    if !signs || year == 0 {
        return None;
    }
    // Rejects a leap second, as Go does. jiff's own parser would accept it, along with other ISO 8601 forms.
    let time = DateTime::new(year, month, day, hour, minute, second, 0).ok()?;
    let mut rest = text.get(19..)?;
    let mut nanos = 0;
    if let Some(fraction) = rest.strip_prefix('.') {
        let end = fraction.find(|c: char| !c.is_ascii_digit())?;
        if end == 0 || end > 9 {
            return None;
        }
        nanos = fraction[..end].parse::<i32>().ok()? * 10_i32.pow(9 - u32::try_from(end).ok()?);
        rest = &fraction[end..];
    }
    let offset = match rest {
        "Z" | "z" => 0,
        _ => {
            let sign = match rest.as_bytes().first()? {
                b'+' => 1,
                b'-' => -1,
                _ => return None,
            };
            let (hours, minutes) = rest.get(1..)?.split_once(':')?;
            let two = |text: &str| {
                (text.len() == 2)
                    .then(|| text.parse::<u8>().ok())
                    .flatten()
                    .map(i64::from)
            };
            let (hours, minutes) = (two(hours)?, two(minutes)?);
            if hours > 23 || minutes > 59 {
                return None;
            }
            sign * (hours * 3600 + minutes * 60)
        }
    };
    Some((time.duration_since(EPOCH).as_secs() - offset, nanos))
}

/// Formats a time as Kubernetes does: `2026-01-31T10:00:00Z`, with a fraction only if it is non-zero. The time is clamped to the
/// years 1 to 9999, which the format can represent.
pub fn format(seconds: i64, nanos: i32) -> String {
    let (year, time) = to_civil(seconds.clamp(SECONDS_MIN, SECONDS_MAX));
    let (month, day) = (time.month(), time.day());
    let (hour, minute, second) = (time.hour(), time.minute(), time.second());
    let fraction = match nanos {
        1..=999_999_999 => format!(".{nanos:09}").trim_end_matches('0').to_owned(),
        _ => String::new(),
    };
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}{fraction}Z")
}

/// Formats a time with exactly six fractional digits, as Go clients require for `MicroTime`.
pub fn format_micros(seconds: i64, nanos: i32) -> String {
    let whole = format(seconds, 0);
    format!(
        "{}.{:06}Z",
        whole.trim_end_matches('Z'),
        nanos.clamp(0, 999_999_999) / 1000
    )
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn parses_valid_and_rejects_invalid_timestamps() {
        assert_eq!(parse("1970-01-01T00:00:00Z"), Some((0, 0)));
        assert_eq!(parse("2000-02-29T23:59:59Z"), Some((951_868_799, 0)));
        assert_eq!(
            parse("2026-01-31T12:00:00.25+02:00"),
            Some((1_769_853_600, 250_000_000))
        );
        for text in [
            "",
            "2026-02-30T00:00:00Z",
            "2026-01-31",
            "2026-01-31T10:00:00",
            "2026-13-01T00:00:00Z",
            "2026-01-31T10:00:00.Z",
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn years_1_to_9999_are_supported_and_leap_seconds_rejected() {
        assert_eq!(parse("0001-01-01T00:00:00Z"), Some((SECONDS_MIN, 0)));
        assert_eq!(parse("9999-12-31T23:59:59Z"), Some((SECONDS_MAX, 0)));
        assert_eq!(parse("9999-12-31T23:59:59-01:00"), Some((SECONDS_MAX + 3600, 0)));
        assert_eq!(parse("0000-12-31T23:59:59Z"), None);
        assert_eq!(parse("2016-12-31T23:59:60Z"), None);
        assert_eq!(format(i64::MIN, 0), "0001-01-01T00:00:00Z");
        assert_eq!(format(i64::MAX, 0), "9999-12-31T23:59:59Z");
        assert_eq!(to_civil(SECONDS_MAX + 1).0, 10_000);
    }

    #[test]
    fn microseconds_have_six_digits() {
        assert_eq!(format_micros(0, 0), "1970-01-01T00:00:00.000000Z");
        assert_eq!(
            format_micros(951_868_799, 120_345_678),
            "2000-02-29T23:59:59.120345Z"
        );
    }

    proptest! {
        #[test]
        fn formatted_timestamps_round_trip(seconds in -62_135_596_800_i64..253_402_300_800, nanos in 0..1_000_000_000) {
            prop_assert_eq!(parse(&format(seconds, nanos)), Some((seconds, nanos)));
        }

        #[test]
        fn arbitrary_input_does_not_panic(text in "\\PC{0,45}") {
            prop_assert!(parse(&text).is_none_or(|(_, nanos)| (0..1_000_000_000).contains(&nanos)));
        }
    }
}
