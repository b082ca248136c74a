//! Durations and timestamps. The parts of a timestamp are in UTC unless the call names a time zone.

use super::{Signatures, invalid_string};
use crate::Value::{Duration, Int, Text, Timestamp};
use crate::time;
use crate::{CostMeter, EvalResult, Type, Value, no_overload, runtime_error};

pub(super) const SIGNATURES: Signatures = &[
    (Some(Type::Duration), "duration/1"),
    (Some(Type::Timestamp), "timestamp/1"),
    (
        Some(Type::Int),
        ".getHours/01 .getMinutes/01 .getSeconds/01 .getMilliseconds/01",
    ),
    (
        Some(Type::Int),
        ".getFullYear/01 .getMonth/01 .getDate/01 .getDayOfMonth/01 .getDayOfWeek/01 .getDayOfYear/01",
    ),
];

/// One second in nanoseconds.
pub(super) const SECOND: i128 = 1_000_000_000;
/// The Unix seconds of the years 1 to 9999.
const TIMESTAMP_RANGE: std::ops::Range<i128> = -62_135_596_800..253_402_300_800;

pub(super) fn call(name: &'static str, arguments: &[Value], _: &mut CostMeter) -> EvalResult {
    match (name, arguments) {
        ("duration", [value @ Duration(_)]) | ("timestamp", [value @ Timestamp(_)]) => Ok(value.clone()),
        ("duration", [Text(text)]) => match base::duration::parse_go(text) {
            Some(nanos) => Ok(Duration(nanos)),
            None => invalid_string("duration", text),
        },
        ("timestamp", [Int(seconds)]) => checked_timestamp(i128::from(*seconds) * SECOND),
        ("timestamp", [Text(text)]) => match time::parse(text) {
            Some((seconds, nanos)) => checked_timestamp(i128::from(seconds) * SECOND + i128::from(nanos)),
            None => invalid_string("time", text),
        },
        ("getHours", [Duration(nanos)]) => Ok(Int(nanos / 3_600_000_000_000)),
        ("getMinutes", [Duration(nanos)]) => Ok(Int(nanos / 60_000_000_000)),
        ("getSeconds", [Duration(nanos)]) => Ok(Int(nanos / 1_000_000_000)),
        // Returns the whole duration in milliseconds, as in Kubernetes. cel-spec specifies only the milliseconds within the second.
        ("getMilliseconds", [Duration(nanos)]) => Ok(Int(nanos / 1_000_000)),
        (_, [Timestamp(nanos)]) => {
            timestamp_component(name, *nanos).map_or_else(|| no_overload(name, arguments), |it| Ok(Int(it)))
        }
        (_, [Timestamp(nanos), Text(zone)]) => {
            let local = nanos + utc_offset(zone, *nanos)? * SECOND;
            timestamp_component(name, local).map_or_else(|| no_overload(name, arguments), |it| Ok(Int(it)))
        }
        _ => no_overload(name, arguments),
    }
}

/// Returns the seconds by which a zone, `Europe/Berlin` or `-02:30`, is ahead of UTC at a time (langdef.md, "Timezones").
fn utc_offset(zone: &str, nanos: i128) -> EvalResult<i128> {
    let Some((hours, minutes)) = zone.split_once(':') else {
        let Ok(zone) = time::time_zone(zone) else {
            return invalid_string("time zone", zone);
        };
        // jiff's range ends about a day before the year 10000.
        let time =
            jiff::Timestamp::from_second(nanos.div_euclid(SECOND) as i64).unwrap_or(jiff::Timestamp::MAX);
        return Ok(zone.to_offset(time).seconds().into());
    };
    match (hours.parse::<i8>(), minutes.parse::<u8>()) {
        (Ok(whole @ -23..=23), Ok(minutes @ 0..60)) => {
            let sign = if hours.starts_with('-') { -1 } else { 1 };
            Ok(i128::from(whole) * 3_600 + sign * i128::from(minutes) * 60)
        }
        _ => invalid_string("time zone", zone),
    }
}

fn timestamp_component(name: &str, nanos: i128) -> Option<i64> {
    let (year, civil) = time::to_civil(nanos.div_euclid(SECOND) as i64);
    Some(match name {
        "getFullYear" => year,
        "getMonth" => i64::from(civil.month()) - 1,
        "getDate" => civil.day().into(),
        "getDayOfMonth" => i64::from(civil.day()) - 1,
        "getDayOfWeek" => civil.weekday().to_sunday_zero_offset().into(),
        "getDayOfYear" => i64::from(civil.day_of_year()) - 1,
        "getHours" => civil.hour().into(),
        "getMinutes" => civil.minute().into(),
        "getSeconds" => civil.second().into(),
        "getMilliseconds" => nanos.rem_euclid(SECOND) as i64 / 1_000_000,
        _ => return None,
    })
}

pub(super) fn checked_timestamp(nanos: i128) -> EvalResult {
    match TIMESTAMP_RANGE.contains(&nanos.div_euclid(SECOND)) {
        true => Ok(Timestamp(nanos)),
        false => runtime_error("timestamp overflow"),
    }
}

pub(super) fn format_timestamp(nanos: i128) -> String {
    time::format(nanos.div_euclid(SECOND) as i64, nanos.rem_euclid(SECOND) as i32)
}
