//! Runs the host checks of the installed agent.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;

use super::finding::{Finding, Severity};

const AGENT: &str = "bulkhead-agent";
const SUBJECT: &str = "host";
/// Longer than the agent's own limit, which cannot terminate a process that is blocked in the kernel.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the agent beside this program, or else in an absolute directory of PATH.
pub(super) fn find_agent() -> Option<PathBuf> {
    let beside = env::current_exe().ok().map(|own| own.with_file_name(AGENT));
    let path = env::var_os("PATH").unwrap_or_default();
    let in_path = env::split_paths(&path).map(|directory| directory.join(AGENT));
    beside
        .into_iter()
        .chain(in_path)
        .find(|agent| agent.is_absolute() && agent.is_file())
}

pub(super) async fn check(agent: &Path) -> Vec<Finding> {
    let mut command = Command::new(agent);
    command
        .args(["doctor", "--output", "json"])
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let (severity, failure) = match tokio::time::timeout(TIMEOUT, command.output()).await {
        Ok(Ok(output)) => match serde_json::from_slice::<Vec<Finding>>(&output.stdout) {
            Ok(mut findings) => {
                findings
                    .iter_mut()
                    .for_each(|finding| finding.subject = SUBJECT.to_owned());
                return findings;
            }
            Err(_) if String::from_utf8_lossy(&output.stderr).contains("unrecognized subcommand") => {
                let finding = Finding::new(
                    Severity::Skipped,
                    SUBJECT,
                    "AgentTooOld",
                    "the installed agent has no host checks",
                );
                return vec![finding.with_fix("upgrade it (docs/guides/upgrade.md)")];
            }
            Err(_) => (
                Severity::Error,
                format!("printed no findings ({})", output.status),
            ),
        },
        Ok(Err(error)) => (Severity::Error, format!("does not run: {error}")),
        Err(_) => (
            Severity::Skipped,
            format!("did not finish within {} s", TIMEOUT.as_secs()),
        ),
    };
    let agent = agent.display();
    let finding = Finding::new(severity, SUBJECT, "CheckFailed", format!("{agent} {failure}"));
    vec![finding.with_fix(format!("run `{agent} doctor` to see its output"))]
}
