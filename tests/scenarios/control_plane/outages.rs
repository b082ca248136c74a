//! A cluster stays reachable under a flood of connections, and recovers from a long power-off and from the loss of its quorum.

mod expired_certificates;
mod idle_connections;
mod lost_quorum;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;
use tests::{Cluster, Process, leaks, wait_for};

const MINUTE: Duration = Duration::from_secs(60);

/// Returns the value of a flag in the command line of a process.
fn flag<'a>(process: &'a Process, name: &str) -> &'a str {
    let mut words = process.command.iter().skip_while(|word| *word != name);
    words
        .nth(1)
        .unwrap_or_else(|| panic!("{} has no {name}", process.name))
}

fn config_file(process: &Process, name: &str) -> PathBuf {
    Path::new(flag(process, "--config-dir")).join(name)
}

fn read_json(path: &Path) -> Value {
    serde_json::from_slice(&fs::read(path).expect("a file")).expect("JSON")
}

/// Counts the occurrences of `text` in the log of the agent.
fn count_in_agent_log(cluster: &Cluster, text: &str) -> usize {
    let log = Path::new(&leaks::directories(&cluster.name)[2]).join("node-1.log");
    fs::read_to_string(log)
        .expect("the agent's log")
        .matches(text)
        .count()
}

/// Runs `action`, then waits until the agent has opened a new session.
#[track_caller]
fn expect_new_session(cluster: &Cluster, action: impl FnOnce()) {
    let sessions = || count_in_agent_log(cluster, "in session with a controller");
    let before = sessions();
    action();
    wait_for("a new session of the agent", MINUTE, || {
        (sessions() > before).then_some(())
    });
}
