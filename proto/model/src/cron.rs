//! Parses CronJob schedules as Kubernetes does (robfig/cron v3, `ParseStandard`), and computes their run times in a time zone.
//!
//! Daylight saving time follows Vixie cron. A fixed time (`30 2 * * *`) that a transition skips runs right after the transition, and one
//! that occurs twice runs once. Schedules that run every hour follow elapsed time. Deviation: Kubernetes omits a skipped time and runs a
//! repeated one twice (kubernetes#121594).

pub use cel::time::time_zone;

use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::{Offset, TimeZone};

use crate::text::excerpt;
use crate::{InvalidValue, schema};

const MINUTE: i64 = 60;
const DAY_MINUTES: i64 = 24 * 60;
/// The search horizon. Every satisfiable schedule runs within it: February 29 can be eight years away, as around 2100.
const DAYS_MAX: usize = 9 * 366;
/// The minimum `@every` interval, because Jobs are named after their scheduled minute.
const EVERY_MIN: i64 = MINUTE;
/// Maximum length of a schedule.
const BYTES_MAX: usize = 1024;

const MONTHS: [&str; 12] = [
    "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec",
];
const WEEKDAYS: [&str; 7] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];

/// The predefined schedules.
const DESCRIPTORS: [(&str, &str); 7] = [
    ("@yearly", "0 0 1 1 *"),
    ("@annually", "0 0 1 1 *"),
    ("@monthly", "0 0 1 * *"),
    ("@weekly", "0 0 * * 0"),
    ("@daily", "0 0 * * *"),
    ("@midnight", "0 0 * * *"),
    ("@hourly", "0 * * * *"),
];

/// Formats a time with the zone's offset at that time, such as `2026-03-29T03:00:00+02:00`.
pub fn format_in_zone(seconds: i64, zone: &TimeZone) -> String {
    let time = timestamp(seconds).unwrap_or_default();
    time.display_with_offset(zone.to_offset(time)).to_string()
}

/// A parsed cron schedule. Times are Unix seconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schedule(Rule);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Rule {
    Fields(Fields),
    /// `@every`: this many seconds after the previous run.
    Every(i64),
}

/// One bit set of matching values per field.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Fields {
    minutes: u64,
    hours: u64,
    days: u64,
    months: u64,
    weekdays: u64,
    /// Both day fields are restricted, so a day has to match only one of them.
    either_day: bool,
    /// The hour field is not a wildcard, so a run in an hour that a transition skips must still happen.
    is_fixed: bool,
}

/// The name and range of one of the five fields.
struct FieldSpec {
    name: &'static str,
    low: u64,
    high: u64,
    names: &'static [&'static str],
}

const FIELDS: [FieldSpec; 5] = [
    field("minute", 0, 59, &[]),
    field("hour", 0, 23, &[]),
    field("day of the month", 1, 31, &[]),
    field("month", 1, 12, &MONTHS),
    field("day of the week", 0, 6, &WEEKDAYS),
];

const fn field(name: &'static str, low: u64, high: u64, names: &'static [&'static str]) -> FieldSpec {
    FieldSpec {
        name,
        low,
        high,
        names,
    }
}

impl Schedule {
    /// Parses a schedule.
    pub fn parse(text: &str) -> Result<Self, InvalidValue> {
        if text.len() > BYTES_MAX {
            return Err(InvalidValue(format!(
                "has {} bytes; at most {BYTES_MAX} are possible",
                text.len()
            )));
        }
        if text.starts_with("TZ=") || text.starts_with("CRON_TZ=") {
            return Err(InvalidValue(
                "must not name a time zone: write it as timeZone".to_owned(),
            ));
        }
        if let Some(every) = text.strip_prefix("@every ") {
            return Ok(Self(Rule::Every(
                parse_interval(every.trim()).map_err(InvalidValue)?,
            )));
        }
        if text.starts_with('@') {
            let word = DESCRIPTORS.iter().find(|(word, _)| *word == text);
            let (_, fields) = word
                .ok_or_else(|| {
                    let near = schema::closest_name(text, DESCRIPTORS.iter().map(|(word, _)| *word));
                    format!(
                        "unknown word `{}`{}",
                        excerpt(text),
                        schema::did_you_mean(near.as_deref())
                    )
                })
                .map_err(InvalidValue)?;
            return Self::parse(fields);
        }
        let parts: Vec<&str> = text.split_whitespace().collect();
        let Ok([minutes, hours, days, months, weekdays]) = <[&str; 5]>::try_from(parts.as_slice()) else {
            return Err(InvalidValue(format!(
                "must have five fields (minute, hour, day of the month, month, day of the week), has {}",
                parts.len()
            )));
        };
        let [minute, hour, day, month, weekday] = &FIELDS;
        let fields = Fields {
            minutes: minute.parse_bits(minutes).map_err(InvalidValue)?,
            hours: hour.parse_bits(hours).map_err(InvalidValue)?,
            days: day.parse_bits(days).map_err(InvalidValue)?,
            months: month.parse_bits(months).map_err(InvalidValue)?,
            weekdays: weekday.parse_bits(weekdays).map_err(InvalidValue)?,
            either_day: !has_wildcard(days) && !has_wildcard(weekdays),
            is_fixed: !hours.starts_with(['*', '?']),
        };
        Ok(Self(Rule::Fields(fields)))
    }

    /// Returns the first time after `after`. A schedule such as `0 0 31 2 *`, which is used for manually started CronJobs, has none.
    pub fn next(&self, after: i64, zone: &TimeZone) -> Option<i64> {
        match &self.0 {
            Rule::Every(seconds) => after.checked_add(*seconds),
            Rule::Fields(fields) => fields.next(after, zone),
        }
    }

    /// Returns the last run time in the interval `(after, now]`.
    pub fn latest(&self, after: i64, now: i64, zone: &TimeZone) -> Option<i64> {
        if let Rule::Every(seconds) = &self.0 {
            let times = now.checked_sub(after)? / seconds;
            return (times > 0).then(|| after + times * seconds);
        }
        let is_past = |from| self.next(from, zone).is_some_and(|time| time <= now);
        // Binary search: a run is due from every second before the last run time, and from no later second.
        let (mut before, mut last) = (after, now);
        if before >= last || !is_past(before) {
            return None;
        }
        while last - before > 1 {
            let middle = before + (last - before) / 2;
            match is_past(middle) {
                true => before = middle,
                false => last = middle,
            }
        }
        Some(last)
    }
}

impl FieldSpec {
    fn parse_bits(&self, text: &str) -> Result<u64, String> {
        let parts = text.split(',').filter(|part| !part.is_empty());
        let mut parts = parts.map(|part| self.parse_range(part));
        parts.try_fold(0, |bits, part| Ok(bits | part?))
    }

    /// Parses `*`, `5`, `1-5` or `mon-fri`, each with an optional `/step`.
    fn parse_range(&self, text: &str) -> Result<u64, String> {
        let invalid = |why: String| format!("has a wrong {} `{}`: {why}", self.name, excerpt(text));
        let (range, step) = match text.split_once('/') {
            Some((range, step)) => (range, Some(step)),
            None => (text, None),
        };
        let (low, high) = match range.split_once('-') {
            _ if is_wildcard_range(range) => (self.low, self.high),
            Some((low, high)) => (
                self.parse_number(low).map_err(invalid)?,
                self.parse_number(high).map_err(invalid)?,
            ),
            None => {
                let number = self.parse_number(range).map_err(invalid)?;
                // `5/15` is `5-59/15`.
                (number, if step.is_some() { self.high } else { number })
            }
        };
        if low > high {
            return Err(invalid("it ends before it begins".to_owned()));
        }
        let step = match step.map(str::parse::<usize>) {
            None => 1,
            Some(Ok(step)) if step > 0 => step,
            Some(_) => return Err(invalid("a step is a number above 0".to_owned())),
        };
        Ok((low..=high)
            .step_by(step)
            .fold(0, |bits, number| bits | 1 << number))
    }

    fn parse_number(&self, text: &str) -> Result<u64, String> {
        let lower = text.to_ascii_lowercase();
        if let Some(place) = self.names.iter().position(|name| *name == lower) {
            return Ok(self.low + place as u64);
        }
        let number = text.parse().ok();
        let number = number.filter(|number| (self.low..=self.high).contains(number));
        number.ok_or_else(|| match self.names {
            [first, .., last] => format!("must be from {} to {}, or {first} to {last}", self.low, self.high),
            _ => format!("must be from {} to {}", self.low, self.high),
        })
    }
}

/// robfig/cron ignores the end of a range that starts with a wildcard: `*-5` is `*`.
fn is_wildcard_range(range: &str) -> bool {
    matches!(range.split('-').next(), Some("*" | "?"))
}

/// Whether any item of a field is a wildcard without a step above 1 (robfig/cron, parser.go, `starBit`).
fn has_wildcard(field: &str) -> bool {
    field.split(',').any(|item| {
        let (range, step) = item.split_once('/').unwrap_or((item, "1"));
        is_wildcard_range(range) && step.parse() == Ok(1_usize)
    })
}

/// Parses a Go duration such as `1h30m` or `1.5h`. Fractions of a second are dropped (robfig/cron, `Every`).
fn parse_interval(text: &str) -> Result<i64, String> {
    let nanos = base::duration::parse_go(text)
        .ok_or_else(|| format!("`{}` is not a duration such as 1h30m", excerpt(text)))?;
    match nanos / 1_000_000_000 {
        seconds @ EVERY_MIN.. => Ok(seconds),
        _ => Err("must be a minute or more: @every 1m".to_owned()),
    }
}

fn timestamp(seconds: i64) -> Option<Timestamp> {
    Timestamp::from_second(seconds).ok()
}

impl Fields {
    /// Returns the first matching time after `after`. Both are local wall-clock times, in seconds since local 1970-01-01.
    fn next_local(&self, after: i64) -> Option<i64> {
        let first = after.div_euclid(MINUTE) + 1;
        let (mut day, mut minute) = (first.div_euclid(DAY_MINUTES), first.rem_euclid(DAY_MINUTES));
        let mut date = Offset::UTC.to_datetime(timestamp(first * MINUTE)?).date();
        for _ in 0..DAYS_MAX {
            if self.matches_day(date)
                && let Some(minute) = self.minute_from(minute)
            {
                return Some((day * DAY_MINUTES + minute) * MINUTE);
            }
            date = date.tomorrow().ok()?;
            (day, minute) = (day + 1, 0);
        }
        None
    }

    fn matches_day(&self, date: Date) -> bool {
        let has = |bits: u64, number: i8| bits & (1 << number) != 0;
        let day = has(self.days, date.day());
        let weekday = has(self.weekdays, date.weekday().to_sunday_zero_offset());
        has(self.months, date.month())
            && match self.either_day {
                true => day || weekday,
                false => day && weekday,
            }
    }

    /// Returns the first matching minute of the day at or after `from`.
    fn minute_from(&self, from: i64) -> Option<i64> {
        (from / 60..24)
            .filter(|hour| self.hours & (1 << hour) != 0)
            .find_map(|hour| {
                let first = (from - hour * 60).max(0);
                let minutes = self.minutes >> first;
                (minutes != 0).then(|| hour * 60 + first + i64::from(minutes.trailing_zeros()))
            })
    }

    fn next(&self, after: i64, zone: &TimeZone) -> Option<i64> {
        let from = timestamp(after)?;
        let seconds = |offset: Offset| i64::from(offset.seconds());
        let mut offset = seconds(zone.to_offset(from));
        let mut local = after + offset;
        // After the clocks are set back, the repeated local times must not run again.
        if self.is_fixed
            && let Some(transition_at) = zone.preceding(timestamp(after + 1)?).next()
        {
            let transition_at = transition_at.timestamp().as_second();
            local = local.max(transition_at + seconds(zone.to_offset(timestamp(transition_at - 1)?)) - 1);
        }
        let mut transitions = zone.following(from);
        loop {
            let found = self.next_local(local)?;
            let Some(transition) = transitions.next() else {
                return Some(found - offset);
            };
            let transition_at = transition.timestamp().as_second();
            if found - offset < transition_at {
                return Some(found - offset);
            }
            let before = transition_at + offset;
            offset = seconds(transition.offset());
            let then = transition_at + offset;
            if self.is_fixed && found < then {
                return Some(transition_at); // the transition skipped this local time
            }
            local = match self.is_fixed {
                true => before.max(then) - 1,
                false => then - 1,
            };
        }
    }
}

#[cfg(test)]
mod tests;
