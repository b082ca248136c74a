//! Tests of cron parsing and of run times around daylight saving transitions.

use super::*;

fn seconds(text: &str) -> i64 {
    text.parse::<Timestamp>().unwrap().as_second()
}

/// Returns the next run times in UTC.
fn next_times(schedule: &str, zone: &str, after: &str, count: usize) -> Vec<String> {
    let schedule = Schedule::parse(schedule).unwrap();
    let zone = time_zone(zone).unwrap();
    let mut time = seconds(after);
    let next = std::iter::from_fn(|| {
        time = schedule.next(time, &zone)?;
        Some(timestamp(time).unwrap().to_string())
    });
    next.take(count).collect()
}

#[track_caller]
fn assert_next_times(schedule: &str, zone: &str, after: &str, wanted: &[&str]) {
    assert_eq!(
        next_times(schedule, zone, after, wanted.len()),
        wanted,
        "{schedule} in {zone}"
    );
}

#[test]
fn fields_are_read_as_kubernetes_reads_them() {
    let new_year = "2026-01-01T00:00:00Z"; // a Thursday
    assert_next_times(
        "5/25 0 * * *",
        "",
        new_year,
        &[
            "2026-01-01T00:05:00Z",
            "2026-01-01T00:30:00Z",
            "2026-01-01T00:55:00Z",
        ],
    );
    assert_next_times(
        "0 9 * * mon-WED",
        "",
        new_year,
        &["2026-01-05T09:00:00Z", "2026-01-06T09:00:00Z"],
    );
    // If both day fields are restricted, a day matches either of them.
    assert_next_times(
        "0 0 13 * 5",
        "",
        new_year,
        &[
            "2026-01-02T00:00:00Z",
            "2026-01-09T00:00:00Z",
            "2026-01-13T00:00:00Z",
        ],
    );
    assert_next_times(
        "0 0 */2 * 1",
        "",
        new_year,
        &["2026-01-03T00:00:00Z", "2026-01-05T00:00:00Z"],
    );
    assert_next_times(
        "0 0 29 2 ?",
        "",
        new_year,
        &["2028-02-29T00:00:00Z", "2032-02-29T00:00:00Z"],
    );
    assert_next_times(
        "0 0 29 2 *",
        "",
        "2097-01-01T00:00:00Z",
        &["2104-02-29T00:00:00Z"],
    );
    assert_next_times("@weekly", "", new_year, &["2026-01-04T00:00:00Z"]);
    assert_next_times(
        "@every 1h30m",
        "",
        new_year,
        &["2026-01-01T01:30:00Z", "2026-01-01T03:00:00Z"],
    );
}

#[test]
fn skipped_dst_time_runs_after_the_transition() {
    // From 02:00 to 03:00, at 01:00 UTC.
    let before = "2026-03-28T12:00:00Z";
    assert_next_times(
        "30 2 * * *",
        "Europe/Berlin",
        before,
        &["2026-03-29T01:00:00Z", "2026-03-30T00:30:00Z"],
    );
    assert_next_times(
        "0,30 2,3 * * *",
        "Europe/Berlin",
        before,
        &[
            "2026-03-29T01:00:00Z",
            "2026-03-29T01:30:00Z",
            "2026-03-30T00:00:00Z",
        ],
    );
    assert_next_times(
        "30 * * * *",
        "Europe/Berlin",
        "2026-03-29T00:00:00Z",
        &["2026-03-29T00:30:00Z", "2026-03-29T01:30:00Z"],
    );
}

#[test]
fn repeated_dst_time_runs_once_but_hourly_schedules_continue() {
    // From 03:00 to 02:00, at 01:00 UTC.
    let before = "2026-10-24T12:00:00Z";
    assert_next_times(
        "30 2 * * *",
        "Europe/Berlin",
        before,
        &["2026-10-25T00:30:00Z", "2026-10-26T01:30:00Z"],
    );
    assert_next_times("0 3 * * *", "Europe/Berlin", before, &["2026-10-25T02:00:00Z"]);
    assert_next_times(
        "30 * * * *",
        "Europe/Berlin",
        "2026-10-25T00:00:00Z",
        &[
            "2026-10-25T00:30:00Z",
            "2026-10-25T01:30:00Z",
            "2026-10-25T02:30:00Z",
        ],
    );
    // This zone shifts by half an hour.
    assert_next_times(
        "45 1 * * *",
        "Australia/Lord_Howe",
        "2026-04-04T12:00:00Z",
        &["2026-04-04T14:45:00Z", "2026-04-05T15:15:00Z"],
    );
}

#[test]
fn latest_returns_the_most_recent_due_time() {
    for (schedule, after, now, wanted) in [
        (
            "* * * * *",
            "2020-01-01T00:00:00Z",
            "2026-01-01T00:00:30Z",
            Some("2026-01-01T00:00:00Z"),
        ),
        (
            "0 0 1 1 *",
            "2020-01-01T00:00:00Z",
            "2025-12-31T23:59:59Z",
            Some("2025-01-01T00:00:00Z"),
        ),
        ("0 0 * * *", "2026-01-01T00:00:00Z", "2026-01-01T23:59:59Z", None),
        (
            "0 0 * * *",
            "2026-01-01T00:00:00Z",
            "2026-01-02T00:00:00Z",
            Some("2026-01-02T00:00:00Z"),
        ),
        ("0 0 * * *", "2026-01-02T00:00:00Z", "2026-01-01T00:00:00Z", None),
        (
            "@every 7m",
            "2026-01-01T00:00:00Z",
            "2026-01-01T00:15:00Z",
            Some("2026-01-01T00:14:00Z"),
        ),
    ] {
        let found = Schedule::parse(schedule).unwrap();
        let found = found.latest(seconds(after), seconds(now), &TimeZone::UTC);
        assert_eq!(found, wanted.map(seconds), "{schedule} {after} {now}");
    }
}

/// robfig/cron v3, parser.go: `getField`, `getRange` and `parseDescriptor`.
#[test]
fn unusual_spellings_mean_the_same_as_in_robfig_cron() {
    for (unusual, plain) in [
        ("0 3 */1 * 1", "0 3 * * 1"),
        ("0 3 ?/01 * 1", "0 3 * * 1"),
        ("0 3 5,* * 1", "0 3 * * 1"),
        ("0 3 13 * */1", "0 3 13 * *"),
        ("0 3 *-5 * 1", "0 3 * * 1"),
        // Without a wildcard, a full range still counts as a restriction.
        ("0 3 1-31 * 1", "0 3 * * *"),
        ("0 3 1/1 * 1", "0 3 * * *"),
        ("+5 1,,2, * * *", "5 1,2 * * *"),
        ("@every 1.5h", "@every 90m"),
        ("@every 60500ms", "@every 1m"),
    ] {
        let next = |schedule| next_times(schedule, "", "2026-01-01T00:00:00Z", 10);
        assert_eq!(next(unusual), next(plain), "{unusual}");
    }
}

#[test]
fn a_schedule_for_a_nonexistent_date_is_valid_and_never_due() {
    let schedule = Schedule::parse("0 0 31 2 *").unwrap();
    let zone = time_zone("Europe/Berlin").unwrap();
    assert_eq!(schedule.next(0, &zone), None);
    assert_eq!(schedule.latest(0, seconds("2026-01-01T00:00:00Z"), &zone), None);
}

#[test]
fn invalid_schedule_error_names_the_cause() {
    for (text, why) in [
        ("* * * *", "must have five fields"),
        ("0 0 0 * * *", "must have five fields"),
        ("60 * * * *", "wrong minute `60`: must be from 0 to 59"),
        (
            "0 0 * * 7",
            "wrong day of the week `7`: must be from 0 to 6, or sun to sat",
        ),
        ("0 0 L * *", "wrong day of the month `L`"),
        ("0 0 5-1 * *", "it ends before it begins"),
        ("*/0 * * * *", "a step is a number above 0"),
        ("-5 * * * *", "wrong minute `-5`"),
        ("1-2-3 * * * *", "wrong minute `1-2-3`"),
        ("*/2/2 * * * *", "a step is a number above 0"),
        ("@every 1d", "is not a duration"),
        ("@dayly", "did you mean `@daily`?"),
        ("@every 30s", "a minute or more"),
        ("@every 1x", "is not a duration"),
        ("TZ=UTC 0 0 * * *", "write it as timeZone"),
        ("", "must have five fields"),
    ] {
        let error = Schedule::parse(text).unwrap_err().to_string();
        assert!(error.contains(why), "{text}: {error}");
    }
    assert!(time_zone("Europe/Berlin").is_ok());
    for name in ["Local", "Berlin", "../etc/passwd"] {
        assert!(
            time_zone(name).unwrap_err().to_string().contains("Europe/Berlin"),
            "{name}"
        );
    }
}
