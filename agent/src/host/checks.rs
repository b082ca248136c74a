//! The host checks, which find the faults of a machine that keep pods from working.
//!
//! `observe` and `trials` collect the facts, and the pure `judge` turns them into findings. [`check_host`] runs all checks once, for
//! `bulkhead-agent doctor` and before a join. `monitor` repeats the cheap checks in the running agent, and reports them as node conditions.
//!
//! A false error would take a working node out of service. A check therefore reports a fault only after a definite refusal of the
//! kernel, and never after a timeout or a shortage of resources. A condition keeps away only the pods that need the missing feature.

mod facts;
mod firewall;
mod judge;
pub(crate) mod monitor;
mod observe;
mod trials;

use std::fmt;
use std::time::Duration;

use serde::Serialize;

use crate::settings::Settings;

/// The time limit for all checks of a command. An unresponsive file system blocks them forever.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The consequence of a finding, the worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// The agent or ordinary pods cannot start.
    Error,
    /// Pods start, but some feature may fail.
    Warning,
    /// A check has no result.
    Skipped,
}

/// The result of a check that did not pass. `ctl doctor` of any release reads its JSON form.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// The consequence.
    pub severity: Severity,
    reason: &'static str,
    cause: String,
    fix: String,
    /// The node condition that keeps the affected pods away.
    #[serde(skip)]
    blocking_condition: Option<&'static str>,
}

impl Finding {
    /// Creates a finding that does not affect scheduling. `reason` is one CamelCase word.
    pub fn new(
        severity: Severity,
        reason: &'static str,
        cause: impl Into<String>,
        fix: impl Into<String>,
    ) -> Self {
        Self {
            severity,
            reason,
            cause: cause.into(),
            fix: fix.into(),
            blocking_condition: None,
        }
    }

    fn blocking(self, condition: &'static str) -> Self {
        Self {
            blocking_condition: Some(condition),
            ..self
        }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let severity = match self.severity {
            Severity::Error => "error",
            Severity::Warning => "warning",
            Severity::Skipped => "skipped",
        };
        write!(
            f,
            "{severity}: {}: {}\n  -> {}",
            self.reason, self.cause, self.fix
        )
    }
}

/// Runs all checks for an agent with these settings, which may be running. Returns the findings, the worst first.
pub async fn check_host(settings: Settings, kubelet_port: u16) -> Vec<Finding> {
    if !rustix::process::geteuid().is_root() {
        let cause = "the host checks create namespaces and mounts, which requires root";
        return vec![Finding::new(
            Severity::Skipped,
            "NotRoot",
            cause,
            "run the command with sudo",
        )];
    }
    let observation = tokio::task::spawn_blocking(move || observe::all_facts(&settings, kubelet_port));
    let cause = match tokio::time::timeout(TIMEOUT, observation).await {
        Ok(Ok(facts)) => return judge::judge(&facts),
        Ok(Err(error)) => format!("the host checks failed: {error}"),
        Err(_) => format!("the host checks did not finish within {} s", TIMEOUT.as_secs()),
    };
    let fix = "check `dmesg` for an unresponsive disk, and try again";
    vec![Finding::new(Severity::Skipped, "Inconclusive", cause, fix)]
}
