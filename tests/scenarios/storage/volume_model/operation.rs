//! Runs an operation on the claim, and kills a process while it runs.
//!
//! Changes on the disk trigger the kill. A random delay would mostly hit the derivation of the repository's key, during which a job
//! changes nothing.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, thread};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use tests::{SetOnDrop, kernel, wait_for, wait_until};

use super::fixture::{Fixture, NODES, TIMEOUT};
use super::steps::{Crash, Victim};

const POLL_INTERVAL: Duration = Duration::from_millis(3);

/// Runs `ctl volume COMMAND`, and returns the final status of its operation.
pub(super) fn run(fixture: &Fixture, command: &str, crash: Option<Crash>) -> Value {
    let name = match crash {
        Some(crash) => start_and_crash(fixture, command, crash),
        None => start(fixture, command),
    };
    let status = wait_for(command, TIMEOUT, || final_status(fixture, &name));
    println!("  {name}: {} {}", status["phase"], status["message"]);
    status
}

fn start(fixture: &Fixture, command: &str) -> String {
    let printed = fixture.ctl(&format!("volume {command} --wait=false"));
    printed.split([':', ' ']).next().expect("a name").to_owned()
}

fn final_status(fixture: &Fixture, name: &str) -> Option<Value> {
    let status = fixture.cluster.get(name)["status"].clone();
    (status["phase"] == "Succeeded" || status["phase"] == "Failed").then_some(status)
}

/// If the operation finishes with fewer changes than the crash requires, the kill follows its completion.
fn start_and_crash(fixture: &Fixture, command: &str, crash: Crash) -> String {
    let cluster = &fixture.cluster;
    let process = cluster.process(&match crash.victim {
        Victim::Leader => cluster.leader(),
        Victim::Agent | Victim::Worker => fixture.node.clone(),
        Victim::TargetAgent => fixture.other_node().to_owned(),
    });
    let volumes = NODES.map(|node| format!("/var/lib/bulkhead/{}/{node}/data/volumes", cluster.name).into());
    let roots = [&volumes[..], &[fixture.repository()]].concat();
    let initial = list_files(&roots);
    let name = start(fixture, command);
    let is_finished = AtomicBool::new(false);
    let (changes, killed) = thread::scope(|scope| {
        let killer = scope.spawn(|| {
            let changes = await_changes(&roots, initial, crash.after_changes, &is_finished);
            let mut victims = match crash.victim {
                Victim::Worker => workers(process.pid),
                Victim::Leader | Victim::Agent | Victim::TargetAgent => vec![process.pid],
            };
            // A worker may have exited since the listing.
            victims.retain(|pid| kill(Pid::from_raw(*pid), Signal::SIGKILL).is_ok());
            (changes, victims)
        });
        let finish = SetOnDrop(&is_finished);
        wait_for(command, TIMEOUT, || {
            (killer.is_finished() || final_status(fixture, &name).is_some()).then_some(())
        });
        drop(finish);
        killer.join().expect("the kill")
    });
    println!("  killed {killed:?} after {changes} changes");
    wait_until("the killed processes to exit", || {
        !killed.iter().copied().any(kernel::is_running)
    });
    cluster.bring_up();
    name
}

/// Returns the number of files that were created or removed.
fn await_changes(roots: &[PathBuf], mut files: BTreeSet<PathBuf>, count: usize, stop: &AtomicBool) -> usize {
    let mut changes = 0;
    while changes < count && !stop.load(Ordering::Relaxed) {
        thread::sleep(POLL_INTERVAL);
        let current = list_files(roots);
        changes += current.symmetric_difference(&files).count();
        files = current;
    }
    changes
}

/// Omits the directories that are removed during the walk.
fn list_files(roots: &[PathBuf]) -> BTreeSet<PathBuf> {
    let (mut files, mut directories) = (BTreeSet::new(), roots.to_vec());
    while let Some(directory) = directories.pop() {
        for entry in entries(&directory) {
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                directories.push(entry.path());
            } else {
                files.insert(entry.path());
            }
        }
    }
    files
}

fn entries(directory: &Path) -> impl Iterator<Item = fs::DirEntry> {
    fs::read_dir(directory).into_iter().flatten().flatten()
}

fn workers(agent: i32) -> Vec<i32> {
    let mut pids = kernel::processes();
    pids.retain(|pid| {
        kernel::command_line(*pid)
            .get(1)
            .is_some_and(|word| word == "backup")
            && kernel::status(*pid).get("PPid") == Some(&agent.to_string())
    });
    pids
}
