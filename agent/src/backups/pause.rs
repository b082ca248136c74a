//! Pauses the pods of a volume for a backup: pre hooks, freeze, thaw, post hooks.
//!
//! The worker process freezes and thaws. This module thaws again after the worker has exited, and leaves a marker file for each frozen pod,
//! so that the next agent thaws it if both processes were killed.

use std::fs;
use std::io;
use std::path::PathBuf;

use agent_backup::freezer::CgroupFreezer;
use agent_backup::protocol::Reply;
use base::error_chain;
use model::annotations::backup::{FREEZE_LIMIT_MAX, Hooks};
use proto::v1::PodSpec;
use proto::v1::volume::Source;
use runtime::cgroup::{Cgroup, Layout};
use tonic::Status;

use crate::pod::{NodeContext, PauseTurn, PodHandle};
use crate::pod_manager::PodManager;
use crate::settings::Settings;
use crate::volumes::bound_volumes;

/// The pause of one backup. The owner must call `end` after the worker has thawed the pods or has exited.
pub(super) struct Pause<'a> {
    node: &'a NodeContext,
    pods: &'a PodManager,
    volume: PausedVolume,
    freezes: bool,
    paused: Vec<PausedPod>,
}

pub(super) enum PausedVolume {
    /// The uid of a volume on the node's disk.
    Local(String),
    /// The name of a PersistentVolume.
    Csi(String),
}

impl PausedVolume {
    fn is_used_by(&self, spec: &PodSpec) -> bool {
        match self {
            Self::Local(uid) => bound_volumes(spec).any(|volume| volume.uid == *uid),
            Self::Csi(name) => spec.volumes.iter().any(|volume| match &volume.source {
                Some(Source::PersistentVolumeClaim(claim)) => {
                    claim.csi.as_ref().is_some_and(|csi| csi.name == *name)
                }
                _ => false,
            }),
        }
    }
}

struct PausedPod {
    uid: String,
    name: String,
    handle: PodHandle,
    hooks: Hooks,
    turn: PauseTurn,
    /// The pre hook was started, or there is none. The post hook must then run.
    needs_post_hook: bool,
}

impl<'a> Pause<'a> {
    pub(super) fn new(
        node: &'a NodeContext,
        pods: &'a PodManager,
        volume: PausedVolume,
        freezes: bool,
    ) -> Self {
        Self {
            node,
            pods,
            volume,
            freezes,
            paused: Vec::new(),
        }
    }

    /// Runs the pre hooks, and returns the cgroups to freeze.
    pub(super) async fn begin(&mut self) -> Result<(Reply, Vec<CgroupFreezer>), Status> {
        for (uid, handle) in self.users() {
            self.add(uid, handle).await?;
        }
        let mut reply = Reply::default();
        for pod in &mut self.paused {
            pod.needs_post_hook = true;
            let has_run = pod.run_hook("pre", &pod.hooks.pre).await?;
            reply.has_hooks |= has_run || (pod.hooks.pre.is_empty() && !pod.hooks.post.is_empty());
        }
        let limit = self.paused.iter().map(|pod| pod.hooks.freeze_limit).min();
        reply.freeze_limit_ms = limit.unwrap_or(FREEZE_LIMIT_MAX).as_secs() * 1_000;
        let mut freezers = Vec::new();
        for pod in self.paused.iter().filter(|_| self.freezes) {
            let markers = markers_dir(&self.node.settings);
            let marked = fs::create_dir_all(&markers).and_then(|()| fs::write(markers.join(&pod.uid), ""));
            marked.map_err(|error| {
                Status::internal(format!("failed to write to {}: {error}", markers.display()))
            })?;
            pod.turn.set_frozen(true);
            let cgroup = Cgroup::open(&self.node.layout, &self.node.settings.pod_cgroup(&pod.uid));
            let freezer = cgroup
                .map_err(io::Error::other)
                .and_then(|cgroup| CgroupFreezer::open(&cgroup));
            freezers.push(freezer.map_err(|error| {
                Status::unavailable(format!(
                    "failed to freeze or thaw a pod: {error}; try again, or use the consistency Live"
                ))
            })?);
        }
        reply.freezers = freezers.len() as u64;
        Ok((reply, freezers))
    }

    /// Fails if a pod that was not frozen has started to use the volume.
    pub(super) fn check_no_new_user(&self) -> Result<(), Status> {
        let is_paused = |uid: &String| self.paused.iter().any(|pod| pod.uid == *uid);
        match !self.freezes || self.users().iter().all(|(uid, _)| is_paused(uid)) {
            true => Ok(()),
            false => Err(Status::unavailable(
                "a pod started with the volume while it was being captured; try again",
            )),
        }
    }

    /// Thaws all pods and runs all post hooks. Returns the first failure. If this is interrupted, the next call completes it.
    pub(super) async fn end(&mut self) -> Result<(), Status> {
        for pod in self.paused.iter().filter(|_| self.freezes) {
            thaw(&self.node.settings, &self.node.layout, &pod.uid);
            pod.turn.set_frozen(false);
        }
        let mut result = Ok(());
        for pod in self.paused.iter_mut().filter(|pod| pod.needs_post_hook) {
            let ran = pod.run_hook("post", &pod.hooks.post).await;
            pod.needs_post_hook = false;
            if let Err(failure) = &ran {
                self.pods
                    .record_warning(&pod.uid, "FailedBackupHook", failure.message().to_owned());
            }
            result = result.and(ran.map(drop));
        }
        self.paused.clear();
        result
    }

    async fn add(&mut self, uid: String, handle: PodHandle) -> Result<(), Status> {
        let unobserved = || Status::unavailable("the agent has not observed a pod of the volume yet");
        let meta = handle
            .last_pod()
            .ok_or_else(unobserved)?
            .metadata
            .clone()
            .unwrap_or_default();
        let name = meta.name;
        let hooks = Hooks::parse(&meta.annotations);
        let hooks = hooks
            .map_err(|(key, defect)| Status::failed_precondition(format!("pod {name}: {key} {defect}")))?;
        if self.freezes || !hooks.is_empty() {
            let turn = handle.wait_for_pause_turn().await;
            self.paused.push(PausedPod {
                uid,
                name,
                handle,
                hooks,
                turn,
                needs_post_hook: false,
            });
        }
        Ok(())
    }

    /// Returns the pods that may have processes with access to the volume. The order prevents deadlocks between backups.
    fn users(&self) -> Vec<(String, PodHandle)> {
        let mut uids = self.pods.uids();
        uids.sort_unstable();
        let user = |uid: String| {
            let handle = self.pods.handle(&uid)?;
            let pod = self.pods.pod(&uid).or_else(|| handle.last_pod())?;
            let is_user = self.volume.is_used_by(pod.spec.as_ref()?);
            let cgroup = Cgroup::open(&self.node.layout, &self.node.settings.pod_cgroup(&uid)).ok()?;
            (is_user && cgroup.exists()).then_some((uid, handle))
        };
        uids.into_iter().filter_map(user).collect()
    }
}

impl PausedPod {
    /// Returns whether the hook exists and its container is running.
    async fn run_hook(&self, kind: &str, command: &[String]) -> Result<bool, Status> {
        if command.is_empty() {
            return Ok(false);
        }
        let ran = self
            .handle
            .run_hook(&self.hooks.container, command, self.hooks.timeout)
            .await;
        ran.map_err(|cause| {
            Status::failed_precondition(format!(
                "the {kind} hook of pod {} failed: {cause}; \
                 correct bulkhead.io/backup-{kind}-hook, or raise bulkhead.io/backup-hook-timeout",
                self.name
            ))
        })
    }
}

/// Thaws the pods that an earlier agent has left frozen.
pub(crate) fn thaw_abandoned_pods(settings: &Settings, layout: &Layout) {
    match fs::read_dir(markers_dir(settings)).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
        Ok(markers) => {
            for marker in markers {
                thaw(settings, layout, &marker.file_name().to_string_lossy());
            }
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => tracing::error!(%error, "failed to list the pods that a backup has frozen"),
    }
}

/// Thaws a pod and removes its marker. The kernel thaws at once, so this does not block.
fn thaw(settings: &Settings, layout: &Layout, uid: &str) {
    let cgroup = Cgroup::open(layout, &settings.pod_cgroup(uid));
    if let Err(error) = cgroup.and_then(|cgroup| if cgroup.exists() { cgroup.thaw() } else { Ok(()) }) {
        let cause = error_chain(&error);
        tracing::error!(
            uid,
            cause,
            "failed to thaw a pod; the next start of the agent retries"
        );
    } else if let Err(error) = fs::remove_file(markers_dir(settings).join(uid))
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(uid, %error, "failed to remove the marker of a frozen pod");
    }
}

fn markers_dir(settings: &Settings) -> PathBuf {
    settings.run_dir.join("frozen-pods")
}
