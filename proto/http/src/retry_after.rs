//! The delay that a server requests before the next attempt.

use std::time::Duration;

use http::HeaderMap;
use http::header::RETRY_AFTER;

/// The header `Retry-After` (RFC 9110, 10.2.3). The caller must limit the delay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryAfter {
    /// Seconds after the response.
    Seconds(i64),
    /// Seconds since 1970.
    Time(i64),
}

impl RetryAfter {
    /// Returns `None` if the header is missing or invalid.
    pub fn parse(headers: &HeaderMap) -> Option<Self> {
        let text = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
        if let Ok(seconds) = text.parse() {
            return Some(Self::Seconds(seconds));
        }
        let time = jiff::fmt::rfc2822::parse(text).ok()?.timestamp();
        Some(Self::Time(time.as_second()))
    }

    /// Returns the delay in seconds, for a caller with its own clock.
    pub fn seconds_from(self, now: i64) -> i64 {
        match self {
            Self::Seconds(seconds) => seconds.max(0),
            Self::Time(time) => time.saturating_sub(now).max(0),
        }
    }

    /// Returns the delay by the machine's clock.
    pub fn delay(self) -> Duration {
        let now = jiff::Timestamp::now().as_second();
        Duration::from_secs(self.seconds_from(now).unsigned_abs())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let later = |text: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(RETRY_AFTER, text.parse().unwrap());
            RetryAfter::parse(&headers).map(RetryAfter::delay)
        };
        assert_eq!(later("120"), Some(Duration::from_secs(120)));
        assert_eq!(later("Wed, 21 Oct 2015 07:28:00 GMT"), Some(Duration::ZERO));
        let hour = later("Fri, 31 Dec 2100 23:59:59 GMT").unwrap();
        assert!(hour > Duration::from_secs(3600), "{hour:?}");
        assert_eq!((later("soon"), later("")), (None, None));
    }
}
