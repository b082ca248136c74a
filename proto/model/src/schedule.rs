//! Times of a CronJob: what its schedule says (robfig/cron v3, `ParseStandard`, which Kubernetes reads it with), and when the next
//! one is by the clocks of a time zone.
//!
//! Clocks that are set are followed as Vixie's cron does. A fixed time (`30 2 * * *`) that is skipped comes when the clocks have been
//! set, and one that the clocks show twice comes once; what comes every hour goes by the time that passes.
//! Deviation: Kubernetes leaves a skipped time out, and repeats the other (kubernetes#121594).

pub use cel::time::zone;

use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::{Offset, TimeZone};

use crate::schema;
use crate::text::shown;

const MINUTE: i64 = 60;
const DAY_MINUTES: i64 = 24 * 60;
/// Days in which each schedule that has a time at all has one: February 29th may be eight years away, as around 2100.
const DAYS_MAX: usize = 9 * 366;
/// Jobs are named by the minute for which they come.
const EVERY_MIN: i64 = MINUTE;
/// Longest text that says one.
const BYTES_MAX: usize = 1024;

const MONTHS: [&str; 12] = [
    "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec",
];
const WEEKDAYS: [&str; 7] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];

/// Words for schedules that many have.
const WORDS: [(&str, &str); 7] = [
    ("@yearly", "0 0 1 1 *"),
    ("@annually", "0 0 1 1 *"),
    ("@monthly", "0 0 1 * *"),
    ("@weekly", "0 0 * * 0"),
    ("@daily", "0 0 * * *"),
    ("@midnight", "0 0 * * *"),
    ("@hourly", "0 * * * *"),
];

/// A time with the offset that its zone has then, as 2026-03-29T03:00:00+02:00.
pub fn text(seconds: i64, zone: &TimeZone) -> String {
    let time = timestamp(seconds).unwrap_or_default();
    time.display_with_offset(zone.to_offset(time)).to_string()
}

/// When something comes. Times are seconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schedule(Rule);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Rule {
    Fields(Fields),
    /// So many seconds after the last time.
    Every(i64),
}

/// A bit for each number that a field has.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Fields {
    minutes: u64,
    hours: u64,
    days: u64,
    months: u64,
    weekdays: u64,
    /// Both day fields are restricted, so a day has to match only one of them.
    either_day: bool,
    /// It names hours: what passes without one is not to be lost.
    is_fixed: bool,
}

/// One of the five fields.
struct Field {
    name: &'static str,
    low: u64,
    high: u64,
    names: &'static [&'static str],
}

const FIELDS: [Field; 5] = [
    field("minute", 0, 59, &[]),
    field("hour", 0, 23, &[]),
    field("day of the month", 1, 31, &[]),
    field("month", 1, 12, &MONTHS),
    field("day of the week", 0, 6, &WEEKDAYS),
];

const fn field(name: &'static str, low: u64, high: u64, names: &'static [&'static str]) -> Field {
    Field {
        name,
        low,
        high,
        names,
    }
}

impl Schedule {
    /// Reads one.
    pub fn parse(text: &str) -> Result<Self, String> {
        if text.len() > BYTES_MAX {
            return Err(format!(
                "has {} bytes; at most {BYTES_MAX} are possible",
                text.len()
            ));
        }
        if text.starts_with("TZ=") || text.starts_with("CRON_TZ=") {
            return Err("must not name a time zone: write it as timeZone".to_owned());
        }
        if let Some(every) = text.strip_prefix("@every ") {
            return Ok(Self(Rule::Every(duration(every.trim())?)));
        }
        if text.starts_with('@') {
            let word = WORDS.iter().find(|(word, _)| *word == text);
            let (_, fields) = word.ok_or_else(|| {
                let near = schema::nearest(text, WORDS.iter().map(|(word, _)| *word));
                format!("unknown word `{}`{}", shown(text), schema::hint(near.as_deref()))
            })?;
            return Self::parse(fields);
        }
        let parts: Vec<&str> = text.split_whitespace().collect();
        let Ok([minutes, hours, days, months, weekdays]) = <[&str; 5]>::try_from(parts.as_slice()) else {
            return Err(format!(
                "must have five fields (minute, hour, day of the month, month, day of the week), has {}",
                parts.len()
            ));
        };
        let [minute, hour, day, month, weekday] = &FIELDS;
        let fields = Fields {
            minutes: minute.bits(minutes)?,
            hours: hour.bits(hours)?,
            days: day.bits(days)?,
            months: month.bits(months)?,
            weekdays: weekday.bits(weekdays)?,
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

    /// The last time after `after` that is not after `now`.
    pub fn latest(&self, after: i64, now: i64, zone: &TimeZone) -> Option<i64> {
        if let Rule::Every(seconds) = &self.0 {
            let times = now.checked_sub(after)? / seconds;
            return (times > 0).then(|| after + times * seconds);
        }
        let is_past = |from| self.next(from, zone).is_some_and(|time| time <= now);
        // From the last time on there is no other before now, and from any second before it there is.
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

impl Field {
    fn bits(&self, text: &str) -> Result<u64, String> {
        let parts = text.split(',').filter(|part| !part.is_empty());
        let mut parts = parts.map(|part| self.range(part));
        parts.try_fold(0, |bits, part| Ok(bits | part?))
    }

    /// `*`, `5`, `1-5`, `mon-fri`, each with a step behind a slash.
    fn range(&self, text: &str) -> Result<u64, String> {
        let wrong = |why: String| format!("has a wrong {} `{}`: {why}", self.name, shown(text));
        let (range, step) = match text.split_once('/') {
            Some((range, step)) => (range, Some(step)),
            None => (text, None),
        };
        let (low, high) = match range.split_once('-') {
            _ if is_any(range) => (self.low, self.high),
            Some((low, high)) => (
                self.number(low).map_err(wrong)?,
                self.number(high).map_err(wrong)?,
            ),
            None => {
                let number = self.number(range).map_err(wrong)?;
                // `5/15` is `5-59/15`.
                (number, if step.is_some() { self.high } else { number })
            }
        };
        if low > high {
            return Err(wrong("it ends before it begins".to_owned()));
        }
        let step = match step.map(str::parse::<usize>) {
            None => 1,
            Some(Ok(step)) if step > 0 => step,
            Some(_) => return Err(wrong("a step is a number above 0".to_owned())),
        };
        Ok((low..=high)
            .step_by(step)
            .fold(0, |bits, number| bits | 1 << number))
    }

    fn number(&self, text: &str) -> Result<u64, String> {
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
fn is_any(range: &str) -> bool {
    matches!(range.split('-').next(), Some("*" | "?"))
}

/// Whether any item of a field is a wildcard without a step above 1 (robfig/cron, parser.go, `starBit`).
fn has_wildcard(field: &str) -> bool {
    field.split(',').any(|item| {
        let (range, step) = item.split_once('/').unwrap_or((item, "1"));
        is_any(range) && step.parse() == Ok(1_usize)
    })
}

/// Parses a Go duration such as `1h30m` or `1.5h`. Fractions of a second are dropped (robfig/cron, `Every`).
fn duration(text: &str) -> Result<i64, String> {
    let nanos =
        cel::duration(text).ok_or_else(|| format!("`{}` is no time; write it as 1h30m", shown(text)))?;
    match nanos / 1_000_000_000 {
        seconds @ EVERY_MIN.. => Ok(seconds),
        _ => Err("must be a minute or more: @every 1m".to_owned()),
    }
}

fn timestamp(seconds: i64) -> Option<Timestamp> {
    Timestamp::from_second(seconds).ok()
}

impl Fields {
    /// The first time after `after`, both as a clock shows them, in seconds since it showed 1970.
    fn after(&self, after: i64) -> Option<i64> {
        let first = after.div_euclid(MINUTE) + 1;
        let (mut day, mut minute) = (first.div_euclid(DAY_MINUTES), first.rem_euclid(DAY_MINUTES));
        let mut date = Offset::UTC.to_datetime(timestamp(first * MINUTE)?).date();
        for _ in 0..DAYS_MAX {
            if self.has_day(date)
                && let Some(minute) = self.minute_from(minute)
            {
                return Some((day * DAY_MINUTES + minute) * MINUTE);
            }
            date = date.tomorrow().ok()?;
            (day, minute) = (day + 1, 0);
        }
        None
    }

    fn has_day(&self, date: Date) -> bool {
        let has = |bits: u64, number: i8| bits & (1 << number) != 0;
        let day = has(self.days, date.day());
        let weekday = has(self.weekdays, date.weekday().to_sunday_zero_offset());
        has(self.months, date.month())
            && match self.either_day {
                true => day || weekday,
                false => day && weekday,
            }
    }

    /// The first minute of a day that is not before this one.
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
        let mut shown = after + offset;
        // What the clocks have shown before they were set back does not come again.
        if self.is_fixed
            && let Some(set) = zone.preceding(timestamp(after + 1)?).next()
        {
            let set = set.timestamp().as_second();
            shown = shown.max(set + seconds(zone.to_offset(timestamp(set - 1)?)) - 1);
        }
        let mut transitions = zone.following(from);
        loop {
            let found = self.after(shown)?;
            let Some(transition) = transitions.next() else {
                return Some(found - offset);
            };
            let set = transition.timestamp().as_second();
            if found - offset < set {
                return Some(found - offset);
            }
            let before = set + offset;
            offset = seconds(transition.offset());
            let then = set + offset;
            if self.is_fixed && found < then {
                return Some(set); // skipped
            }
            shown = match self.is_fixed {
                true => before.max(then) - 1,
                false => then - 1,
            };
        }
    }
}

#[cfg(test)]
#[path = "schedule_test.rs"]
mod tests;
