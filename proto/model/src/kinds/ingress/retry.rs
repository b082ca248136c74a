//! The failures after which a request is sent to another pod (nginx, `proxy_next_upstream`).

use std::collections::BTreeMap;

use crate::text::excerpt;

pub(crate) const CONDITIONS: &str = "nginx.ingress.kubernetes.io/proxy-next-upstream";
pub(crate) const TRIES: &str = "nginx.ingress.kubernetes.io/proxy-next-upstream-tries";
pub(crate) const TIMEOUT: &str = "nginx.ingress.kubernetes.io/proxy-next-upstream-timeout";
/// The default of ingress-nginx.
const DEFAULT_CONDITIONS: &str = "error timeout";
const CAUSES: [(&str, RetryCause); 10] = [
    ("error", RetryCause::Error),
    ("timeout", RetryCause::Timeout),
    ("invalid_header", RetryCause::InvalidHeader),
    ("http_403", RetryCause::Status(403)),
    ("http_404", RetryCause::Status(404)),
    ("http_429", RetryCause::Status(429)),
    ("http_500", RetryCause::Status(500)),
    ("http_502", RetryCause::Status(502)),
    ("http_503", RetryCause::Status(503)),
    ("http_504", RetryCause::Status(504)),
];

/// A failure of a pod that may have processed the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryCause {
    /// The connection failed before the head of the response arrived.
    Error,
    /// The head of the response did not arrive in time.
    Timeout,
    /// The head of the response is malformed.
    InvalidHeader,
    /// The response has this status.
    Status(u16),
}

/// When a request is sent to another pod. The default value covers no [`RetryCause`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RetryPolicy {
    /// One bit for each entry of `CAUSES`.
    causes: u16,
    includes_non_idempotent: bool,
    /// The maximum number of pods for one request. 0: the proxy's own limit.
    pub tries: u32,
    /// No further pod is tried after this time. 0: no limit.
    pub timeout_seconds: u32,
}

impl RetryPolicy {
    /// Parses the annotations of an Ingress.
    pub fn from_annotations(annotations: &BTreeMap<String, String>) -> Self {
        let number = |key: &str| {
            annotations
                .get(key)
                .and_then(|text| text.parse().ok())
                .unwrap_or(0)
        };
        let text = annotations
            .get(CONDITIONS)
            .map_or(DEFAULT_CONDITIONS, String::as_str);
        let has_word = |wanted: &str| text.split_whitespace().any(|word| word == wanted);
        Self {
            causes: CAUSES
                .iter()
                .enumerate()
                .map(|(bit, (word, _))| u16::from(has_word(word)) << bit)
                .sum(),
            includes_non_idempotent: has_word("non_idempotent"),
            tries: if has_word("off") { 1 } else { number(TRIES) },
            timeout_seconds: number(TIMEOUT),
        }
    }

    /// Whether any cause allows repeating a request with such a method.
    pub fn may_repeat(&self, is_idempotent: bool) -> bool {
        self.causes != 0 && (is_idempotent || self.includes_non_idempotent)
    }

    /// Whether the policy lists this cause.
    pub fn covers(&self, cause: RetryCause) -> bool {
        let bit = CAUSES.iter().position(|(_, listed)| *listed == cause);
        bit.is_some_and(|bit| self.causes & (1 << bit) != 0)
    }
}

pub(crate) fn validate_conditions(text: &str) -> Result<(), String> {
    let is_known = |word: &str| {
        matches!(word, "off" | "non_idempotent") || CAUSES.iter().any(|(known, _)| *known == word)
    };
    match !text.trim().is_empty() && text.split_whitespace().all(is_known) {
        true => Ok(()),
        false => Err(format!(
            "must be off, or conditions such as `error timeout http_503`, is `{}`",
            excerpt(text)
        )),
    }
}

pub(crate) fn validate_tries(text: &str) -> Result<(), String> {
    text.parse::<u32>()
        .map(drop)
        .map_err(|_| format!("must be a whole number, is `{}`", excerpt(text)))
}
