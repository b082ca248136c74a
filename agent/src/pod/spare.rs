//! The node's spare: a monitor with prepared namespaces that waits for the next pod (`runtime::monitor::spare`).
//!
//! There is one spare. The next is created only after pod starts have paused, because creating it would slow waiting pods by as much
//! as it saves. Its user ids are not allocated, since nothing runs under them; the next pod gets them if they are still free.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use base::error_chain;
use runtime::cgroup::{Cgroup, Layout};
use runtime::monitor::spare::{NAME_BYTES_MAX, SUBCOMMAND};
use runtime::spec::{IdRange, SandboxSpec, WarmSpec};
use tokio::process::Child;
use tokio::sync::Notify;

use super::oci::sandbox_spec;
use super::{files, monitor};
use crate::ledger::Ledger;
use crate::settings::Settings;

/// The delay from the last sandbox start until a spare is created. That pod is running by then.
const IDLE_DELAY: Duration = Duration::from_millis(50);

/// Holds the spare.
#[derive(Debug, Default)]
pub(crate) struct SpareSlot {
    spare: Mutex<Option<Spare>>,
    /// Notified whenever a sandbox starts.
    sandbox_started: Notify,
}

/// A spare monitor process. It exits when this value is dropped or the agent dies.
#[derive(Debug)]
pub(super) struct Spare {
    spec: WarmSpec,
    child: Child,
    input: io::PipeWriter,
    /// The device and inode of the runtime's executable, to detect an upgrade.
    program: (u64, u64),
}

impl SpareSlot {
    fn lock(&self) -> MutexGuard<'_, Option<Spare>> {
        self.spare.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The user ids that a pod needs in order to use the spare.
    pub(super) fn ids(&self) -> Option<IdRange> {
        self.lock().as_ref().map(|spare| spare.spec.users)
    }

    #[cfg(test)]
    pub(super) fn pid(&self) -> Option<i32> {
        self.lock().as_ref()?.child.id()?.try_into().ok()
    }

    /// Takes the spare if it matches this sandbox.
    pub(super) fn take(&self, program: &Path, sandbox: &SandboxSpec) -> Option<Spare> {
        self.sandbox_started.notify_one();
        let spare = self
            .lock()
            .take_if(|spare| sandbox.users == Some(spare.spec.users))?;
        let is_current = file_identity(program).is_ok_and(|now| now == spare.program);
        (is_current && spare.spec.matches(sandbox) && sandbox.id.len() <= NAME_BYTES_MAX).then_some(spare)
    }
}

impl Spare {
    fn start(settings: &Settings, spec: WarmSpec) -> io::Result<Self> {
        let (program, cache) = (file_identity(&settings.runtime)?, files::seccomp_cache(settings));
        let (theirs, input) = io::pipe()?;
        let child = monitor::command(&settings.runtime, &cache)
            .arg(SUBCOMMAND)
            .arg(settings.monitors_dir())
            .arg(serde_json::to_string(&spec)?)
            .stdin(theirs)
            .spawn()?;
        Ok(Self {
            spec,
            child,
            input,
            program,
        })
    }

    /// Makes the spare the monitor of a pod whose directory is ready. Returns `None` if the spare has died.
    pub(super) fn assign(mut self, uid: &str) -> Option<Child> {
        if let Err(error) = self.input.write_all(uid.as_bytes()) {
            tracing::warn!(uid, %error, "the spare monitor has exited; starting a new monitor for the pod");
            return None;
        }
        Some(self.child)
    }
}

fn file_identity(path: &Path) -> io::Result<(u64, u64)> {
    fs::metadata(path).map(|found| (found.dev(), found.ino()))
}

/// Ensures that a spare with free ids and its cgroups exist. After a failure, pods start without a spare, and the next start triggers
/// a retry.
pub(super) fn ensure_spare(
    spares: &SpareSlot,
    ledger: &Ledger,
    settings: &Settings,
    layout: &Layout,
) -> Result<(), Box<dyn std::error::Error>> {
    let had = spares.ids();
    let ids = ledger.next_ids(had)?;
    if had != Some(ids) {
        files::create_dir(&files::seccomp_cache(settings), 0o700)?;
        *spares.lock() = Some(Spare::start(settings, sandbox_spec::spare_spec(ids))?);
    }
    Ok(Cgroup::open(layout, &settings.cgroup_parent)?.precreate_children()?)
}

/// Maintains a spare. Never returns.
pub(crate) async fn maintain(spares: &SpareSlot, ledger: &Ledger, settings: &Settings, layout: &Layout) {
    loop {
        while tokio::time::timeout(IDLE_DELAY, spares.sandbox_started.notified())
            .await
            .is_ok()
        {}
        if let Err(error) = ensure_spare(spares, ledger, settings, layout) {
            tracing::warn!(cause = error_chain(&*error), "failed to start a spare monitor");
        }
        spares.sandbox_started.notified().await;
    }
}

#[cfg(test)]
mod tests;
