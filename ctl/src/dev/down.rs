//! `ctl dev down`: terminates all processes of a cluster and removes its mounts, cgroups, interfaces and files.

use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::mount::MntFlags;
use nix::sys::signal::Signal;

use super::layout::{ClusterRecord, Layout};
use super::{network, process};
use crate::config::Config;
use crate::error::CtlError;
use crate::output::Output;

/// How long agents and controllers may take to exit after SIGTERM.
const GRACE: Duration = Duration::from_secs(5);
/// How long killed processes may take to exit.
const KILL_WAIT: Duration = Duration::from_secs(30);

/// Removes the cluster. Continues after failures and returns all of them.
pub(super) async fn down(layout: &Layout, config: &Path, out: &mut Output) -> Result<(), CtlError> {
    if !nix::unistd::geteuid().is_root() {
        return Err(CtlError::rejected(
            "`ctl dev down` removes namespaces and cgroups: run it as root",
        ));
    }
    let mut problems = stop_cluster(layout).await;
    let mut record_failure =
        |result: Result<(), CtlError>| problems.extend(result.err().map(|error| error.to_string()));
    record_failure(release_uid_ranges(layout));
    // A remaining mount may be a CSI volume, whose data must not be deleted.
    record_failure(remove_mounts(layout).and_then(|()| remove_tree(&layout.data)));
    record_failure(remove_tree(&layout.log));
    record_failure(remove_cluster_context(layout, config));
    if problems.is_empty() {
        out.note(format_args!("cluster {} removed", layout.name));
        return Ok(());
    }
    Err(CtlError::Rejected(problems))
}

/// Terminates the cluster's processes and removes the state that a reboot would remove. Data and logs are kept. Returns the failures.
pub(super) async fn stop_cluster(layout: &Layout) -> Vec<String> {
    let mut problems: Vec<String> = Vec::new();
    let mut record_failure =
        |result: Result<(), CtlError>| problems.extend(result.err().map(|error| error.to_string()));
    match ClusterRecord::read(layout) {
        // Agents stop first; otherwise they would report their pods as terminated.
        Ok(Some(cluster)) => {
            for process in cluster.processes.iter().rev() {
                record_failure(process::stop(process, GRACE));
            }
        }
        Ok(None) => {}
        Err(error) => record_failure(Err(error)),
    }
    record_failure(kill_strays(layout));
    record_failure(remove_cgroups(layout));
    record_failure(remove_mounts(layout));
    if let Ok(names) = std::fs::read_dir(layout.run.join("netns")) {
        for name in names.flatten() {
            record_failure(network::remove_netns(&name.path()));
        }
    }
    record_failure(network::remove_bridge(&layout.bridge).await);
    record_failure(remove_tree(&layout.run));
    problems
}

/// Kills the cluster's unrecorded processes: monitors, and processes of an interrupted start.
fn kill_strays(layout: &Layout) -> Result<(), CtlError> {
    let stray = || -> Vec<i32> {
        all_pids()
            .filter(|pid| belongs_to_cluster(*pid, layout))
            .collect()
    };
    for pid in stray() {
        process::signal(pid, Signal::SIGKILL)?;
    }
    // Containers exit with their monitor. A process that has left the process tree is still in its cgroup.
    let members = || -> Vec<i32> {
        let groups = cgroup_directories(layout).into_iter();
        groups
            .flat_map(|group| cgroup_pids(&group))
            .filter(|pid| process::start_time(*pid).is_some())
            .collect()
    };
    let ended = process::poll_until(
        || {
            let left = members();
            left.iter()
                .all(|pid| process::signal(*pid, Signal::SIGKILL).is_ok())
                && left.is_empty()
                && stray().is_empty()
        },
        KILL_WAIT,
    );
    if ended {
        Ok(())
    } else {
        Err(CtlError::rejected(format!(
            "processes {:?} did not exit after SIGKILL",
            members()
        )))
    }
}

fn all_pids() -> impl Iterator<Item = i32> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Returns whether a process is a Bulkhead binary with one of the cluster's directories in its arguments.
fn belongs_to_cluster(pid: i32, layout: &Layout) -> bool {
    let Ok(line) = std::fs::read(format!("/proc/{pid}/cmdline")) else {
        return false;
    };
    let words: Vec<String> = line
        .split(|byte| *byte == 0)
        .map(|word| String::from_utf8_lossy(word).into_owned())
        .collect();
    let Some(program) = words
        .first()
        .and_then(|word| Path::new(word).file_name()?.to_str())
    else {
        return false;
    };
    if !matches!(
        program,
        "bulkhead-controller" | "bulkhead-agent" | "bulkhead-runtime"
    ) {
        return false;
    }
    if process::start_time(pid).is_none() {
        return false;
    }
    words.iter().any(|word| {
        let word = word.rsplit('=').next().unwrap_or(word);
        [&layout.run, &layout.data]
            .iter()
            .any(|directory| Path::new(word).starts_with(directory))
    })
}

/// Returns the cluster's cgroup in each hierarchy that has one.
fn cgroup_directories(layout: &Layout) -> Vec<PathBuf> {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let hierarchies = mounts.lines().filter_map(|line| {
        let (left, right) = line.split_once(" - ")?;
        let kind = right.split(' ').next()?;
        matches!(kind, "cgroup" | "cgroup2")
            .then(|| left.split(' ').nth(4))
            .flatten()
    });
    let groups = hierarchies.map(|root| PathBuf::from(format!("{root}{}", layout.cgroup())));
    groups.filter(|group| group.is_dir()).collect()
}

fn cgroup_pids(group: &Path) -> Vec<i32> {
    let text = std::fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default();
    let mut pids: Vec<i32> = text
        .lines()
        .filter_map(|line| line.parse().ok())
        .filter(|pid| *pid > 0)
        .collect();
    for child in std::fs::read_dir(group).into_iter().flatten().flatten() {
        if child.file_type().is_ok_and(|kind| kind.is_dir()) {
            pids.extend(cgroup_pids(&child.path()));
        }
    }
    pids
}

fn remove_cgroups(layout: &Layout) -> Result<(), CtlError> {
    cgroup_directories(layout)
        .iter()
        .try_for_each(|group| remove_cgroup_tree(group))
}

fn remove_cgroup_tree(group: &Path) -> Result<(), CtlError> {
    let failed = || format!("failed to remove cgroup {}", group.display());
    for child in std::fs::read_dir(group)
        .map_err(CtlError::io(failed()))?
        .flatten()
    {
        if child.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove_cgroup_tree(&child.path())?;
        }
    }
    // The removal fails with EBUSY for a moment after the last process was killed.
    let removed = process::poll_until(
        || std::fs::remove_dir(group).is_ok() || !group.exists(),
        KILL_WAIT,
    );
    if removed {
        Ok(())
    } else {
        Err(CtlError::rejected(failed()))
    }
}

/// Unmounts everything below the cluster's directories, the innermost mount first.
fn remove_mounts(layout: &Layout) -> Result<(), CtlError> {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo")
        .map_err(CtlError::io("failed to read /proc/self/mountinfo"))?;
    let targets = mounts
        .lines()
        .filter_map(|line| line.split(' ').nth(4))
        .map(PathBuf::from);
    let mut ours: Vec<PathBuf> = targets
        .filter(|target| {
            [&layout.run, &layout.data]
                .iter()
                .any(|directory| target.starts_with(directory))
        })
        .collect();
    ours.reverse();
    for target in ours {
        nix::mount::umount2(&target, MntFlags::MNT_DETACH)
            .map_err(|error| CtlError::io(format!("failed to unmount {}", target.display()))(error.into()))?;
    }
    Ok(())
}

/// Releases the user id ranges that the cluster's agents have claimed. A claim is a symlink to an agent's ledger.
fn release_uid_ranges(layout: &Layout) -> Result<(), CtlError> {
    let directory = layout.data.with_file_name(".claims");
    let entries = match std::fs::read_dir(&directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        Err(error) => {
            return Err(CtlError::io(format!("failed to list {}", directory.display()))(
                error,
            ));
        }
    };
    for entry in entries.flatten() {
        let path = entry.path();
        if std::fs::read_link(&path).is_ok_and(|ledger| ledger.starts_with(&layout.data)) {
            std::fs::remove_file(&path)
                .map_err(CtlError::io(format!("failed to remove {}", path.display())))?;
        }
    }
    match std::fs::remove_dir(&directory) {
        // A non-empty directory is not an error: it may hold another cluster's claim, or an agent may be creating one.
        Err(error)
            if !matches!(
                error.kind(),
                std::io::ErrorKind::DirectoryNotEmpty | std::io::ErrorKind::NotFound
            ) =>
        {
            Err(CtlError::io(format!("failed to remove {}", directory.display()))(
                error,
            ))
        }
        _ => Ok(()),
    }
}

/// Removes a directory tree, and its parent if that is then empty.
fn remove_tree(directory: &Path) -> Result<(), CtlError> {
    match std::fs::remove_dir_all(directory) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            return Err(CtlError::io(format!("failed to remove {}", directory.display()))(
                error,
            ));
        }
        _ => {}
    }
    match directory.parent().map(std::fs::remove_dir) {
        Some(Err(error))
            if !matches!(
                error.kind(),
                std::io::ErrorKind::DirectoryNotEmpty | std::io::ErrorKind::NotFound
            ) =>
        {
            Err(CtlError::io(format!(
                "failed to remove the parent of {}",
                directory.display()
            ))(error))
        }
        _ => Ok(()),
    }
}

fn remove_cluster_context(layout: &Layout, path: &Path) -> Result<(), CtlError> {
    let mut config = Config::read(path)?;
    if config.contexts.iter().any(|context| context.name == layout.name) {
        config.remove_context(&layout.name);
        if config.contexts.is_empty() {
            return std::fs::remove_file(path)
                .map_err(CtlError::io(format!("failed to remove {}", path.display())));
        }
        config.write(path)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Context;

    #[test]
    fn config_file_is_deleted_with_its_last_context() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("config.yaml");
        let mut config = Config::default();
        for name in ["mine", "dev"] {
            config.set_current_context(Context {
                name: name.to_owned(),
                ..Context::default()
            });
        }
        config.write(&path).unwrap();
        remove_cluster_context(&Layout::new("dev").unwrap(), &path).unwrap();
        assert_eq!(Config::read(&path).unwrap().current, "mine");
        remove_cluster_context(&Layout::new("mine").unwrap(), &path).unwrap();
        assert!(!path.exists());
    }
}
