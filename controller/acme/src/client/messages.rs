//! The JSON objects that a CA sends (RFC 8555, section 7.1). Fields that the client does not use are ignored.

use std::fmt;

use model::text::escape_unprintable;
use serde::Deserialize;

/// The longest text of a CA that a status repeats, after escaping. A status has up to three copies, which must fit in its 64 KiB.
const QUOTE_BYTES_MAX: usize = 8 << 10;

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Directory {
    pub(super) new_nonce: String,
    pub(super) new_account: String,
    pub(super) new_order: String,
    pub(super) renewal_info: Option<String>,
    #[serde(default)]
    pub(super) meta: DirectoryMeta,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct DirectoryMeta {
    pub(super) external_account_required: bool,
}

#[derive(Debug, Deserialize)]
pub(super) struct AccountState {
    #[serde(default)]
    pub(super) contact: Vec<String>,
}

/// The state of an order, an authorization or a challenge (section 7.1.6).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Status {
    Pending,
    Ready,
    Processing,
    Valid,
    /// Also deactivated, expired and revoked.
    #[serde(other)]
    Invalid,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Order {
    pub(crate) status: Status,
    #[serde(default)]
    pub(crate) authorizations: Vec<String>,
    #[serde(default)]
    pub(crate) finalize: String,
    pub(crate) certificate: Option<String>,
    pub(crate) error: Option<Problem>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Authorization {
    pub(crate) identifier: Identifier,
    pub(crate) status: Status,
    #[serde(default)]
    pub(crate) challenges: Vec<Challenge>,
}

impl Authorization {
    /// Whether the CA has stopped validating without success. step-ca leaves the authorization pending, and after a connection error
    /// also the challenge (smallstep/certificates, `http01Validate`). A CA that retries keeps the challenge `processing` (section 8.2).
    pub(crate) fn has_failed(&self) -> bool {
        let has_failed = |it: &Challenge| {
            it.status == Status::Invalid || (it.status == Status::Pending && it.error.is_some())
        };
        self.status == Status::Invalid
            || (self.status != Status::Valid && self.challenges.iter().any(has_failed))
    }
}

#[derive(Debug, Deserialize)]
pub(crate) struct Identifier {
    pub(crate) value: String,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Challenge {
    pub(crate) r#type: String,
    pub(crate) url: String,
    pub(crate) status: Status,
    /// Some challenge types have no token.
    #[serde(default)]
    pub(crate) token: String,
    pub(crate) error: Option<Problem>,
}

/// RFC 9773, section 4.2.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RenewalInfo {
    suggested_window: Window,
}

#[derive(Debug, Deserialize)]
struct Window {
    start: String,
    end: String,
}

impl RenewalInfo {
    /// Returns the window in seconds since 1970, or `None` if it is not valid.
    pub(crate) fn window(&self) -> Option<std::ops::Range<i64>> {
        let parse = |text: &str| text.parse::<jiff::Timestamp>().ok().map(|time| time.as_second());
        let window = parse(&self.suggested_window.start)?..parse(&self.suggested_window.end)?;
        (!window.is_empty()).then_some(window)
    }
}

/// An error report (section 6.7).
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Problem {
    r#type: String,
    detail: String,
    /// The host of a subproblem.
    identifier: Option<Box<Identifier>>,
    /// Section 6.7.1.
    subproblems: Option<Box<[Problem]>>,
}

impl Problem {
    /// Returns the error type without its URN prefix.
    pub(super) fn name(&self) -> &str {
        self.r#type.rsplit(':').next().unwrap_or_default()
    }

    fn describe(&self) -> String {
        let text = match (self.detail.as_str(), self.name()) {
            ("", "") => "no details".to_owned(),
            (text, "") | ("", text) => text.to_owned(),
            (detail, name) => format!("{detail} ({name})"),
        };
        match &self.identifier {
            Some(host) => format!("{}: {text}", host.value),
            None => text,
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all = [self].into_iter().chain(self.subproblems.iter().flatten());
        formatter.write_str(&quote(&Vec::from_iter(all.map(Self::describe)).join("; ")))
    }
}

/// Escapes a CA's text for a status or a log line, and truncates it visibly at [`QUOTE_BYTES_MAX`].
pub(crate) fn quote(text: &str) -> String {
    let mut quoted = escape_unprintable(text);
    if quoted.len() > QUOTE_BYTES_MAX {
        quoted.truncate(quoted.floor_char_boundary(QUOTE_BYTES_MAX));
        quoted.push_str(" [truncated]");
    }
    quoted
}
