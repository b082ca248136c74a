//! Durations and times; all times are told in UTC.

use super::{Listed, is_no};
use crate::cel::Value::{Duration, Int, Text, Timestamp};
use crate::cel::{Meter, Outcome, Type, Value, unfit, wrong};
use crate::time;

pub(super) const LISTED: Listed = &[
    (Some(Type::Duration), "duration/1"),
    (Some(Type::Timestamp), "timestamp/1"),
    (
        Some(Type::Int),
        ".getHours/0 .getMinutes/0 .getSeconds/0 .getMilliseconds/0",
    ),
    (
        Some(Type::Int),
        ".getFullYear/0 .getMonth/0 .getDate/0 .getDayOfMonth/0 .getDayOfWeek/0",
    ),
];

/// In nanoseconds.
pub(super) const SECOND: i128 = 1_000_000_000;
/// Seconds of the years 1 to 9999.
const YEARS: std::ops::Range<i128> = -62_135_596_800..253_402_300_800;
const UNITS: [(&str, i128); 10] = [
    ("ns", 1),
    ("us", 1_000),
    ("µs", 1_000),
    ("μs", 1_000),
    ("ms", 1_000_000),
    ("s", SECOND),
    ("m", 60 * SECOND),
    ("h", 3_600 * SECOND),
    ("d", 86_400 * SECOND),
    ("w", 7 * 86_400 * SECOND),
];

pub(super) fn call(name: &'static str, arguments: &[Value], _: &mut Meter) -> Outcome {
    match (name, arguments) {
        ("duration", [value @ Duration(_)]) | ("timestamp", [value @ Timestamp(_)]) => Ok(value.clone()),
        // Days and weeks are of schemas' durations alone.
        ("duration", [Text(text)]) => match duration(text).filter(|_| !text.contains(['d', 'w'])) {
            Some(nanos) => Ok(Duration(nanos)),
            None => is_no("duration", text),
        },
        ("timestamp", [Int(seconds)]) => timestamp(i128::from(*seconds) * SECOND),
        ("timestamp", [Text(text)]) => match time::parse(text) {
            Some((seconds, nanos)) => timestamp(i128::from(seconds) * SECOND + i128::from(nanos)),
            None => is_no("time", text),
        },
        ("getHours", [Duration(nanos)]) => Ok(Int(nanos / 3_600_000_000_000)),
        ("getMinutes", [Duration(nanos)]) => Ok(Int(nanos / 60_000_000_000)),
        ("getSeconds", [Duration(nanos)]) => Ok(Int(nanos / 1_000_000_000)),
        ("getMilliseconds", [Duration(nanos)]) => Ok(Int(nanos / 1_000_000)),
        (_, [Timestamp(nanos)]) => {
            part(name, *nanos).map_or_else(|| unfit(name, arguments), |it| Ok(Int(it)))
        }
        _ => unfit(name, arguments),
    }
}

fn part(name: &str, nanos: i128) -> Option<i64> {
    let seconds = nanos.div_euclid(SECOND) as i64;
    let (days, of_day) = (seconds.div_euclid(86_400), seconds.rem_euclid(86_400));
    let (year, month, day) = time::date(days);
    Some(match name {
        "getFullYear" => year,
        "getMonth" => month - 1,
        "getDate" => day,
        "getDayOfMonth" => day - 1,
        "getDayOfWeek" => (days + 4).rem_euclid(7), // 1970 began on a Thursday
        "getHours" => of_day / 3_600,
        "getMinutes" => of_day / 60 % 60,
        "getSeconds" => of_day % 60,
        "getMilliseconds" => nanos.rem_euclid(SECOND) as i64 / 1_000_000,
        _ => return None,
    })
}

pub(super) fn timestamp(nanos: i128) -> Outcome {
    match YEARS.contains(&nanos.div_euclid(SECOND)) {
        true => Ok(Timestamp(nanos)),
        false => wrong("timestamp overflow"),
    }
}

pub(super) fn written(nanos: i128) -> String {
    time::format(nanos.div_euclid(SECOND) as i64, nanos.rem_euclid(SECOND) as i32)
}

/// Nanoseconds of numbers with their units: `1h30m`.
pub(crate) fn duration(text: &str) -> Option<i64> {
    let mut rest = text.strip_prefix(['-', '+']).unwrap_or(text);
    if rest == "0" {
        return Some(0);
    }
    let mut sum = 0_i128;
    loop {
        let (number, behind) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit() && c != '.')?);
        let (unit, nanos) = UNITS.into_iter().find(|(unit, _)| behind.starts_with(unit))?;
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let fraction = &fraction[..fraction.len().min(18)]; // what is behind these is below a nanosecond
        let digits: i128 = [whole, fraction].concat().parse().ok()?;
        sum = sum.checked_add(digits.checked_mul(nanos)? / 10_i128.pow(fraction.len() as u32))?;
        rest = &behind[unit.len()..];
        if rest.is_empty() {
            return i64::try_from(if text.starts_with('-') { -sum } else { sum }).ok();
        }
    }
}
