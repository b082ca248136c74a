//! The node's spare: a monitor with warm namespaces, which waits for the next pod (`runtime::monitor::spare`).
//!
//! There is one, and the next is made when starts have come to rest: while pods wait, making spares would take from them what it saves.
//! Its user ids are held by nobody, as nothing runs under them; the next pod is allotted these if they are still free.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use runtime::cgroup::Cgroup;
use runtime::monitor::spare::{NAME_BYTES_MAX, VERB};
use runtime::spec::{IdRange, SandboxSpec, WarmSpec};
use tokio::process::Child;
use tokio::sync::Notify;

use super::{files, monitor, spec};
use crate::node::Node;
use crate::settings::Settings;

/// From the last start of a sandbox until a spare is made: its pod is running by then.
const QUIET: Duration = Duration::from_millis(50);

/// Where the spare is kept.
#[derive(Debug, Default)]
pub(crate) struct Spares {
    kept: Mutex<Option<Spare>>,
    /// A sandbox was started.
    asked: Notify,
}

/// Ends when it is dropped, or the agent dies.
#[derive(Debug)]
pub(super) struct Spare {
    spec: WarmSpec,
    child: Child,
    input: io::PipeWriter,
    /// Device and inode of the program: one that was upgraded since is another file.
    program: (u64, u64),
}

impl Spares {
    fn kept(&self) -> MutexGuard<'_, Option<Spare>> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Those with which a pod can have the spare.
    pub(super) fn ids(&self) -> Option<IdRange> {
        self.kept().as_ref().map(|spare| spare.spec.users)
    }

    #[cfg(test)]
    pub(super) fn pid(&self) -> Option<i32> {
        self.kept().as_ref()?.child.id()?.try_into().ok()
    }

    /// The spare, if it can be this sandbox.
    pub(super) fn take(&self, program: &Path, sandbox: &SandboxSpec) -> Option<Spare> {
        self.asked.notify_one();
        let spare = self
            .kept()
            .take_if(|spare| sandbox.users == Some(spare.spec.users))?;
        let is_current = file(program).is_ok_and(|now| now == spare.program);
        (is_current && spare.spec.suits(sandbox) && sandbox.id.len() <= NAME_BYTES_MAX).then_some(spare)
    }
}

impl Spare {
    fn start(settings: &Settings, spec: WarmSpec) -> io::Result<Self> {
        let (program, cache) = (file(&settings.runtime)?, files::seccomp_cache(settings));
        let (theirs, input) = io::pipe()?;
        let child = monitor::command(&settings.runtime, &cache)
            .arg(VERB)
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

    /// Has it be the monitor of a pod, whose directory is ready. None where it has died.
    pub(super) fn assign(mut self, uid: &str) -> Option<Child> {
        if let Err(error) = self.input.write_all(uid.as_bytes()) {
            tracing::warn!(uid, %error, "the spare monitor has ended: the pod gets a new one");
            return None;
        }
        Some(self.child)
    }
}

fn file(path: &Path) -> io::Result<(u64, u64)> {
    fs::metadata(path).map(|found| (found.dev(), found.ino()))
}

/// Sees to it that there is a spare whose ids are free, and groups for it. Without them pods start as well, and it is tried again after the next.
pub(super) fn renew(node: &Node) -> Result<(), Box<dyn std::error::Error>> {
    let had = node.spares.ids();
    let ids = node.ledger.next_ids(had)?;
    if had != Some(ids) {
        files::make_dir(&files::seccomp_cache(&node.settings), 0o700)?;
        *node.spares.kept() = Some(Spare::start(&node.settings, spec::warm(ids))?);
    }
    Ok(Cgroup::open(&node.layout, &node.settings.cgroup_parent)?.make_ahead()?)
}

/// Keeps a spare. It does not return.
pub(crate) async fn keep(node: Arc<Node>) {
    loop {
        while tokio::time::timeout(QUIET, node.spares.asked.notified())
            .await
            .is_ok()
        {}
        if let Err(error) = renew(&node) {
            tracing::warn!(
                cause = runtime::monitor::chain(&*error),
                "no sandbox is kept warm"
            );
        }
        node.spares.asked.notified().await;
    }
}
