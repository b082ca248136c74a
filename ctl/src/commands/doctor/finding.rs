//! The result of a check that did not pass.

use std::fmt::Display;

use serde::{Deserialize, Serialize};

use crate::error::CtlError;
use crate::output::{Colour, Output};

/// The consequence of a finding, the worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Severity {
    Error,
    Warning,
    /// The check has no result.
    Skipped,
}

/// A finding. `bulkhead-agent doctor --output json` prints the same fields, except `subject`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Finding {
    pub(super) severity: Severity,
    #[serde(default)]
    pub(super) subject: String,
    pub(super) reason: String,
    cause: String,
    /// Empty if the cause includes the fix.
    fix: String,
}

impl Finding {
    pub(super) fn new(severity: Severity, subject: &str, reason: &str, cause: impl Display) -> Self {
        Self {
            severity,
            subject: subject.to_owned(),
            reason: reason.to_owned(),
            cause: cause.to_string(),
            fix: String::new(),
        }
    }

    pub(super) fn with_fix(self, fix: impl Into<String>) -> Self {
        Self {
            fix: fix.into(),
            ..self
        }
    }

    /// Prints the finding in the format of `ctl why`.
    pub(super) fn print(&self, out: &mut Output) -> Result<(), CtlError> {
        let (colour, word) = match self.severity {
            Severity::Error => (Some(Colour::Red), "error"),
            Severity::Warning => (Some(Colour::Yellow), "warning"),
            Severity::Skipped => (None, "skipped"),
        };
        out.highlighted(
            colour,
            word,
            format_args!(": {}: {}: {}", self.subject, self.reason, self.cause),
        )?;
        if !self.fix.is_empty() {
            out.advice(format_args!("  -> {}", self.fix))?;
        }
        Ok(())
    }
}
