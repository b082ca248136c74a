//! Timeouts for the command lines of other programs. [`patient`] extends them.

use std::time::Duration;

use crate::patient;

/// Returns a timeout as a number of seconds, for curl, timeout(1) and manifests.
pub fn patient_seconds(seconds: u64) -> String {
    patient(Duration::from_secs(seconds)).as_secs().to_string()
}

/// Returns the `--timeout` flag of ctl, kubectl and helm, for a command that must finish in time.
pub fn timeout_flag(seconds: u64) -> String {
    format!("--timeout={}s", patient_seconds(seconds))
}
