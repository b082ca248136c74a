//! Lists, kills and freezes the processes of a cgroup, and removes the cgroup after they exit.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::libc::{EBUSY, ENOTEMPTY, ESRCH, SIGKILL};

use super::{
    Cgroup, CgroupError, file_error, read, read_if_exists, read_if_supported, write, write_if_exists,
};

/// Maximum entries listed per cgroup, and maximum nesting depth. They bound the memory that a container can make the runtime use.
const ENTRIES_MAX: usize = 1 << 20;
const DEPTH_MAX: usize = 64;
/// Timeout for a freeze. A process in uninterruptible sleep delays it.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for killed processes to exit before the next round kills any new processes.
const KILL_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Polling interval for states that have no kernel notification.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

impl Cgroup {
    /// Returns the PIDs in the cgroup and its descendants.
    pub fn pids(&self) -> Result<Vec<i32>, CgroupError> {
        let mut pids = BTreeSet::new();
        for directory in self.directories() {
            for group in list_subtree(&directory)? {
                pids.extend(read_pids(&group)?);
            }
        }
        Ok(pids.into_iter().collect())
    }

    /// Sends SIGKILL to every process in the cgroup and its descendants, including frozen ones. Does not wait for them to exit.
    pub fn kill(&self) -> Result<(), CgroupError> {
        if let Some(unified) = self.unified()
            && write_if_exists(&unified.join("cgroup.kill"), "1")?
        {
            // This killed every process in the v2 tree. The code below finds processes that are only in a v1 cgroup.
        }
        if !self.layout.is_v2() {
            // Freeze first; otherwise a process that forks fast enough could escape forever.
            let pids = self.pids()?;
            if pids.is_empty() {
                return Ok(());
            }
            if self.unified().is_none() {
                self.set_freezer_state_v1("FROZEN")?;
            }
            // PID 0 is a process outside this PID namespace. kill(2) would interpret it as the caller's process group.
            for pid in self.pids()?.into_iter().filter(|pid| *pid > 0) {
                match sys::process::kill(pid, SIGKILL) {
                    Err(error) if error.raw_os_error() != Some(ESRCH) => {
                        return Err(CgroupError::File {
                            action: "kill a process of",
                            path: self.path(),
                            value: Some(pid.to_string()),
                            source: error,
                        });
                    }
                    _ => {}
                }
            }
            // A frozen process handles SIGKILL only after it is thawed.
            self.set_freezer_state_v1("THAWED")?;
            self.reclaim_from_other_freezers()?;
        }
        Ok(())
    }

    /// Moves processes that were put into another v1 freezer cgroup back into this thawed one. If the other cgroup is frozen,
    /// they would never exit.
    fn reclaim_from_other_freezers(&self) -> Result<(), CgroupError> {
        let Some(freezer) = self.controller("freezer").filter(|path| path.exists()) else {
            return Ok(());
        };
        let mut ours = BTreeSet::new();
        for group in list_subtree(&freezer)? {
            ours.extend(read_pids(&group)?);
        }
        // Skip PID 0, as in `kill`: it would mean the calling process.
        let others = |pid: &i32| *pid > 0 && !ours.contains(pid);
        for pid in self.pids()?.into_iter().filter(others) {
            match write_if_exists(&freezer.join("cgroup.procs"), &pid.to_string()) {
                // The process has exited.
                Err(CgroupError::File { source, .. }) if source.raw_os_error() == Some(ESRCH) => {}
                result => drop(result?),
            }
        }
        Ok(())
    }

    /// Freezes every process in the cgroup and its descendants until `thaw`.
    pub fn freeze(&self) -> Result<(), CgroupError> {
        self.set_frozen(true)
    }

    /// Resumes the frozen processes.
    pub fn thaw(&self) -> Result<(), CgroupError> {
        self.set_frozen(false)
    }

    fn set_frozen(&self, frozen: bool) -> Result<(), CgroupError> {
        if self.layout.is_v2() {
            let path = self.layout.mounts()[0].join(&self.path);
            write(&path.join("cgroup.freeze"), if frozen { "1" } else { "0" })?;
            let want = if frozen { "frozen 1" } else { "frozen 0" };
            return self.wait_until("freeze", || {
                Ok(read(&path.join("cgroup.events"))?
                    .lines()
                    .any(|line| line == want))
            });
        }
        let state = if frozen { "FROZEN" } else { "THAWED" };
        if !self.set_freezer_state_v1(state)? {
            return Err(CgroupError::Unsupported {
                what: "freezing".into(),
            });
        }
        Ok(())
    }

    /// Sets the v1 freezer state. Returns false if there is no freezer.
    fn set_freezer_state_v1(&self, state: &str) -> Result<bool, CgroupError> {
        let Some(directory) = self.controller("freezer") else {
            return Ok(false);
        };
        let file = directory.join("freezer.state");
        if !write_if_exists(&file, state)? {
            return Ok(false);
        }
        self.wait_until("freeze", || {
            let now = read(&file)?;
            if now.trim() == state {
                return Ok(true);
            }
            // v1 may stay in FREEZING when a process forked meanwhile; writing again makes it try again.
            write(&file, state)?;
            Ok(false)
        })?;
        Ok(true)
    }

    /// Whether the cgroup is frozen.
    pub fn is_frozen(&self) -> Result<bool, CgroupError> {
        if self.layout.is_v2() {
            let path = self.layout.mounts()[0].join(&self.path).join("cgroup.events");
            return Ok(read_if_exists(&path)?.is_some_and(|text| text.lines().any(|line| line == "frozen 1")));
        }
        match self.controller("freezer") {
            Some(path) => {
                Ok(read_if_exists(&path.join("freezer.state"))?.is_some_and(|text| text.trim() == "FROZEN"))
            }
            None => Ok(false),
        }
    }

    /// Rejects a cgroup that is frozen or has processes, which would be killed together with the container. The messages match
    /// runc's. See runtime-spec 1.2, config-linux.md, Control groups: a runtime may check and "MUST generate an error if such a
    /// check fails".
    pub fn check_unused(&self) -> Result<(), CgroupError> {
        let taken = |reason| {
            let path = self.path();
            Err(CgroupError::Unusable { path, reason })
        };
        if !self.exists() {
            return Ok(());
        }
        if self.is_frozen()? {
            return taken("container's cgroup unexpectedly frozen");
        }
        if !self.pids()?.is_empty() {
            return taken("container's cgroup is not empty");
        }
        Ok(())
    }

    /// Polls until `reached` returns true, for at most `FREEZE_TIMEOUT`. The kernel sends no notification for these changes.
    fn wait_until(
        &self,
        action: &'static str,
        mut reached: impl FnMut() -> Result<bool, CgroupError>,
    ) -> Result<(), CgroupError> {
        let begin = Instant::now();
        while !reached()? {
            if begin.elapsed() > FREEZE_TIMEOUT {
                let source = io::ErrorKind::TimedOut.into();
                return Err(file_error(action, &self.path())(source));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Removes the cgroup and its descendants, waiting for exiting processes. A missing cgroup is not an error.
    pub fn remove(&self, timeout: Duration) -> Result<(), CgroupError> {
        let begin = Instant::now();
        for directory in self.directories() {
            // Fast path: most cgroups have no children.
            if remove_if_empty(&directory)? {
                continue;
            }
            for group in list_subtree(&directory)?.iter().rev() {
                while !remove_if_empty(group)? {
                    if begin.elapsed() >= timeout {
                        return Err(CgroupError::Busy {
                            path: group.clone(),
                            waited_ms: begin.elapsed().as_millis(),
                        });
                    }
                    wait_for_any_exit(group, timeout.saturating_sub(begin.elapsed()))?;
                }
            }
        }
        Ok(())
    }

    /// Kills every process in the cgroup and removes the cgroup.
    pub fn kill_and_remove(&self, timeout: Duration) -> Result<(), CgroupError> {
        // Fast path: usually all processes have already exited.
        let mut removed = self.remove(Duration::ZERO);
        let begin = Instant::now();
        while let Err(CgroupError::Busy { .. }) = removed
            && begin.elapsed() < timeout
        {
            // Repeat the kill, because a process may have entered the cgroup after the previous round.
            self.kill()?;
            removed = self.remove(KILL_RETRY_INTERVAL);
        }
        removed
    }
}

/// Removes a cgroup if it has no processes and no children. Returns whether the cgroup is now absent.
fn remove_if_empty(group: &Path) -> Result<bool, CgroupError> {
    match fs::remove_dir(group) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
        Err(error) if matches!(error.raw_os_error(), Some(EBUSY | ENOTEMPTY)) => Ok(false),
        Err(source) => Err(file_error("remove", group)(source)),
    }
}

/// Waits until one process of the cgroup exits, or sleeps briefly if no PID is listed.
fn wait_for_any_exit(group: &Path, timeout: Duration) -> Result<(), CgroupError> {
    let Some(pid) = read_pids(group)?.into_iter().find(|pid| *pid > 0) else {
        // The last thread has exited but has not left the cgroup yet. The kernel sends no notification for that.
        std::thread::sleep(POLL_INTERVAL);
        return Ok(());
    };
    match sys::process::pidfd_open(pid) {
        Ok(pidfd) => sys::fd::wait_readable(pidfd.as_fd(), Some(timeout))
            .map(drop)
            .map_err(file_error("wait for a process of", group)),
        Err(_) => Ok(()), // The process has already exited.
    }
}

/// Lists the processes of one cgroup. A threaded cgroup fails with EOPNOTSUPP; its threaded domain lists all of its processes
/// (cgroup-v2.rst, Threads).
fn read_pids(group: &Path) -> Result<Vec<i32>, CgroupError> {
    let text = read_if_supported(&group.join("cgroup.procs"))?;
    let pids = text.lines().filter_map(|line| line.parse().ok());
    Ok(pids.take(ENTRIES_MAX).collect())
}

/// Returns the directory and all descendant cgroups, parents first.
fn list_subtree(directory: &Path) -> Result<Vec<PathBuf>, CgroupError> {
    let mut found = vec![directory.to_owned()];
    let mut next = 0;
    let depth = directory.components().count();
    while next < found.len() {
        let here = found[next].clone();
        next += 1;
        if here.components().count() - depth >= DEPTH_MAX || found.len() >= ENTRIES_MAX {
            continue;
        }
        let entries = match fs::read_dir(&here) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(source) => {
                return Err(file_error("list", &here)(source));
            }
        };
        for entry in entries.flatten() {
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                found.push(entry.path());
            }
        }
    }
    Ok(found)
}
