//! Human-readable durations (`5s`, `3m`, `2h`, `4d`) and timestamps. `now` is in seconds since the Unix epoch.

use proto::Timestamp;

use cel::time;

/// Formats the time since `then` in Kubernetes' short form. Returns `-` for `None`.
pub fn since(then: Option<&Timestamp>, now: i64) -> String {
    then.map_or_else(|| "-".to_owned(), |then| format_duration(now - then.seconds))
}

/// Formats the time until `then`. Returns an empty string if it has passed.
pub fn until(then: Option<&Timestamp>, now: i64) -> String {
    then.map(|then| then.seconds - now)
        .filter(|seconds| *seconds > 0)
        .map_or_else(String::new, format_duration)
}

/// Formats seconds with one or two units, as `kubectl get` does.
pub fn format_duration(seconds: i64) -> String {
    let seconds = seconds.max(0);
    let (minutes, hours, days) = (seconds / 60, seconds / 3600, seconds / 86400);
    let pair = |large: i64, unit: char, rest: i64, small: char| {
        if rest == 0 {
            format!("{large}{unit}")
        } else {
            format!("{large}{unit}{rest}{small}")
        }
    };
    match seconds {
        0..120 => format!("{seconds}s"),
        120..600 => pair(minutes, 'm', seconds % 60, 's'),
        600..10_800 => format!("{minutes}m"),
        10_800..28_800 => pair(hours, 'h', minutes % 60, 'm'),
        28_800..172_800 => format!("{hours}h"),
        172_800..691_200 => pair(days, 'd', hours % 24, 'h'),
        691_200..63_072_000 => format!("{days}d"),
        _ => pair(days / 365, 'y', days % 365, 'd'),
    }
}

/// Formats a timestamp as RFC 3339 in UTC, with second precision.
pub fn format_timestamp(time: &Timestamp) -> String {
    time::format(time.seconds, 0)
}

/// Formats a timestamp as RFC 3339 in UTC, with microsecond precision.
pub fn format_micro_timestamp(time: &Timestamp) -> String {
    time::format_micros(time.seconds, time.nanos)
}

/// Parses an RFC 3339 timestamp into seconds since the Unix epoch.
pub fn parse(text: &str) -> Option<i64> {
    time::parse(text).map(|(seconds, _)| seconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_formatted_like_kubectl() {
        for (seconds, text) in [
            (0, "0s"),
            (119, "119s"),
            (120, "2m"),
            (150, "2m30s"),
            (3600, "60m"),
            (10_860, "3h1m"),
            (86_400 * 3, "3d"),
        ] {
            assert_eq!(format_duration(seconds), text);
        }
    }
}
