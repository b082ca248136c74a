//! Checks that systemd cannot delay the reset.
//!
//! While the agent is down, systemd can take the device over with its own timeout, by default for ten minutes at each reboot
//! (systemd-system.conf(5)). A suspended machine pauses the device, and resumes with its old mounts.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use tokio::process::Command;

use super::WatchdogError;

/// Longer than the 25 s after which systemctl abandons a call.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
/// The properties end in `USec`, and their settings in `Sec`.
const TIMERS: [&str; 3] = ["RuntimeWatchdog", "RebootWatchdog", "KExecWatchdog"];
/// The services for all sleep states require this unit.
const SLEEP_TARGET: &str = "/etc/systemd/system/sleep.target";

/// Accepts a machine that does not run systemd (sd_booted(3)).
pub(super) async fn validate_settings() -> Result<(), WatchdogError> {
    if !Path::new("/run/systemd/system").is_dir() {
        return Ok(());
    }
    let properties = query_timers().await.map_err(WatchdogError::SystemdQuery)?;
    let steps = missing_steps(&properties, Path::new(SLEEP_TARGET));
    match steps.is_empty() {
        true => Ok(()),
        false => Err(WatchdogError::SystemdSettings { steps }),
    }
}

async fn query_timers() -> io::Result<String> {
    let mut command = Command::new("systemctl");
    command
        .arg("show")
        .args(TIMERS.map(|name| format!("--property={name}USec")));
    let output = tokio::time::timeout(QUERY_TIMEOUT, command.kill_on_drop(true).output()).await??;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(io::Error::other(
            String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        )),
    }
}

/// Returns the changes that the operator must make. A timer that `properties` lacks counts as enabled.
fn missing_steps(properties: &str, sleep_target: &Path) -> Vec<String> {
    let mut steps = Vec::new();
    let enabled = TIMERS
        .into_iter()
        .filter(|name| !properties.lines().any(|line| line == format!("{name}USec=0")));
    let settings = Vec::from_iter(enabled.map(|name| format!("{name}Sec=0"))).join(" and ");
    if !settings.is_empty() {
        steps.push(format!(
            "set {settings} in systemd-system.conf(5), then run `systemctl daemon-reload`"
        ));
    }
    if !fs::read_link(sleep_target).is_ok_and(|unit| unit == Path::new("/dev/null")) {
        steps.push("run `systemctl mask sleep.target`".to_owned());
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_of_systemd_are_refused_until_both_steps_are_done() {
        let defaults = "RuntimeWatchdogUSec=0\nRebootWatchdogUSec=10min\nKExecWatchdogUSec=0\n";
        let directory = tempfile::tempdir().unwrap();
        let unit = directory.path().join("sleep.target");
        let steps = missing_steps(defaults, &unit);
        assert!(
            steps[0].starts_with("set RebootWatchdogSec=0 in") && steps[1].contains("mask"),
            "{steps:?}"
        );
        std::os::unix::fs::symlink("/dev/null", &unit).unwrap();
        assert!(missing_steps(&defaults.replace("10min", "0"), &unit).is_empty());
        assert_eq!(missing_steps("", &unit).len(), 1);
    }
}
