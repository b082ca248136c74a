//! Formats and parses durations, using this machine's clock.

use base::duration;
use model::InvalidValue;
use model::display::age;
use proto::Timestamp;

pub use model::display::age::format_timestamp;

/// One year in seconds, which stands for no timeout.
const NO_TIMEOUT_SECONDS: u64 = 365 * 86400;

/// Returns the current Unix time in seconds.
pub fn now() -> i64 {
    jiff::Timestamp::now().as_second()
}

/// Formats the age of `then` in Kubernetes' short form; `-` if there is no time.
pub fn since(then: Option<&Timestamp>) -> String {
    age::since(then, now())
}

/// Formats the time until `then`; empty if it has passed.
pub fn until(then: Option<&Timestamp>) -> String {
    age::until(then, now())
}

/// Parses `90`, `90s`, `5m`, `1h30m` or `2d` into seconds.
pub fn parse_duration(text: &str) -> Result<u64, InvalidValue> {
    if text.is_empty() {
        return Err("expected a duration such as 30s".into());
    }
    let mut total = 0u64;
    for (number, suffix) in duration::terms(text, "") {
        let mut number = number.parse::<u64>().ok();
        if suffix.is_empty() {
            let too_long = || format!("`{text}` exceeds the maximum of {} seconds", u64::MAX);
            total = total.saturating_add(number.ok_or_else(too_long)?);
        }
        // Each character is a unit, and only the first one has a number.
        for name in suffix.matches(|_: char| true) {
            let unit = duration::unit(name).filter(|_| "smhd".contains(name));
            let unit = unit.ok_or_else(|| format!("`{text}` is not a duration such as 30s, 5m or 1h30m"))?;
            let missing = || format!("`{text}`: a number is missing before `{name}`");
            total = total.saturating_add(number.take().ok_or_else(missing)?.saturating_mul(unit.as_secs()));
        }
    }
    Ok(total)
}

/// Parses a timeout. As in kubectl, 0 means no timeout.
pub fn parse_timeout(text: &str) -> Result<u64, InvalidValue> {
    parse_duration(text).map(|seconds| if seconds == 0 { NO_TIMEOUT_SECONDS } else { seconds })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_parse() {
        assert_eq!(parse_duration("90"), Ok(90));
        assert_eq!(parse_duration("1h30m"), Ok(5400));
        assert_eq!(
            (parse_timeout("0s"), parse_timeout("5m")),
            (Ok(NO_TIMEOUT_SECONDS), Ok(300))
        );
        assert!(parse_duration("").is_err() && parse_duration("x").is_err() && parse_duration("m").is_err());
    }
}
