//! The task of a target, which is one pod's use of one volume. It retries until the target's goal is reached.
//!
//! A new goal interrupts the wait for a controller, but never a call to the driver.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base::error_chain;
use futures_util::FutureExt;
use rustix::io::Errno;
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::access::AccessThread;
use crate::cluster::VolumeView;
use crate::driver::Usage;
use crate::error::CsiError;
use crate::layout::TargetKey;
use crate::mounts::MountTable;
use crate::record::TargetState;
use crate::request::{Publication, VolumeId, VolumeRequest};
use crate::volume::{Host, Volume};

/// The progress of publishing or unpublishing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The work is complete.
    Done,
    /// The first attempt is still running. The string describes its step.
    Pending(String),
    /// The last attempt failed for this reason, and is retried.
    Failed(String),
}

#[derive(Clone, PartialEq)]
pub(crate) enum Goal {
    /// The target was recovered, and its pod has not stated a goal yet.
    Unchanged,
    Published(Arc<VolumeRequest>),
    Released,
}

pub(crate) struct Status {
    pub(crate) goal: Goal,
    pub(crate) progress: Progress,
    pub(crate) publication: Option<Publication>,
    pub(crate) usage: Option<Usage>,
}

pub(crate) struct Target {
    host: Arc<Host>,
    pub(crate) key: TargetKey,
    pub(crate) id: VolumeId,
    /// Shared by all targets of the volume.
    pub(crate) volume: Arc<Mutex<Volume>>,
    pub(crate) status: watch::Sender<Status>,
    /// Notified when the goal changes or the mount is found broken.
    wake: Notify,
    is_broken: AtomicBool,
    probe_thread: AccessThread,
}

impl Target {
    pub(crate) fn new(
        host: Arc<Host>,
        key: TargetKey,
        id: VolumeId,
        volume: Arc<Mutex<Volume>>,
        publication: Option<Publication>,
    ) -> Self {
        let status = Status {
            goal: Goal::Unchanged,
            progress: Progress::Done,
            publication,
            usage: None,
        };
        Self {
            host,
            key,
            id,
            volume,
            status: watch::Sender::new(status),
            wake: Notify::new(),
            is_broken: AtomicBool::new(false),
            probe_thread: AccessThread::default(),
        }
    }

    /// Returns whether the goal has changed.
    pub(crate) fn set_goal(&self, goal: Goal) -> bool {
        self.status.send_if_modified(|status| {
            if status.goal == goal {
                return false;
            }
            if goal == Goal::Released {
                status.publication = None;
            }
            if status.publication.is_none() {
                status.progress = self.waiting_for_driver();
            }
            status.goal = goal;
            self.wake.notify_one();
            true
        })
    }

    /// Checks that the published volume is still mounted and responds. A lost or broken mount is published again.
    pub(crate) async fn verify(&self) -> Result<Publication, CsiError> {
        let publication = match &*self.status.borrow() {
            Status {
                publication: Some(publication),
                ..
            } => *publication,
            Status {
                progress: Progress::Pending(reason) | Progress::Failed(reason),
                ..
            } => {
                return Err(CsiError::NotPublished {
                    reason: reason.clone(),
                });
            }
            _ => return Err(not_requested()),
        };
        let table = self.host.with_root(MountTable::read).await?;
        let reason = if publication.is_mount && !table.has_mount_within(&self.key.target().path) {
            "its mount has disappeared".to_owned()
        } else {
            match self.probe().await? {
                Err(error @ (Errno::NOENT | Errno::NOTCONN | Errno::STALE | Errno::IO)) => {
                    format!("its mount is broken: {error}")
                }
                _ => return Ok(publication), // any other error is also a response
            }
        };
        self.status.send_modify(|status| {
            if status.publication.take().is_some() {
                status.progress = self.waiting_for_driver();
                self.is_broken.store(true, Ordering::Relaxed);
                self.wake.notify_one();
            }
        });
        Err(CsiError::NotPublished { reason })
    }

    /// Returns once the target is released and no call can mount it any more.
    pub(crate) async fn run(&self) {
        let (registry, mut retries) = (&self.host.registry, 0);
        let mut drivers = registry.sockets.subscribe();
        // The goal for which the controller has no further work: no expansion and no republishing.
        let mut settled = None;
        loop {
            // This pass covers all earlier notifications.
            drivers.mark_unchanged();
            self.wake.notified().now_or_never();
            let (goal, began) = (self.status.borrow().goal.clone(), Instant::now());
            let result = match &goal {
                Goal::Unchanged => Ok(Duration::MAX),
                Goal::Published(request) => self.maintain(&goal, request, &mut settled).await,
                Goal::Released => match self.tear_down().await {
                    Ok(true) => Ok(registry.timing.probe_timeout),
                    Ok(false) => return,
                    Err(error) => Err(error),
                },
            };
            let pause = match &result {
                Ok(pause) => *pause,
                Err(error) => {
                    self.report_failure(&goal, error);
                    registry
                        .timing
                        .backoff
                        .delay(retries)
                        .saturating_sub(began.elapsed())
                }
            };
            retries = if result.is_ok() {
                0
            } else {
                retries.saturating_add(1)
            };
            tokio::select! {
                () = self.wake.notified() => retries = 0,
                _ = drivers.changed(), if result.is_err() => {}
                () = sleep(pause) => {}
            }
        }
    }

    /// Publishes, expands and measures the volume as necessary. Returns the pause until the next pass.
    async fn maintain(
        &self,
        goal: &Goal,
        request: &VolumeRequest,
        settled: &mut Option<Goal>,
    ) -> Result<Duration, CsiError> {
        let timing = self.host.registry.timing;
        let mut pause = Ok(timing.refresh_interval);
        if settled.as_ref() != Some(goal) || self.status.borrow().publication.is_none() {
            *settled = None;
            match self.synchronize(goal, request).await {
                Ok(None) => return Ok(Duration::ZERO),
                Ok(Some(view)) if view.is_resizing => pause = Ok(timing.probe_timeout),
                Ok(Some(view)) if view.policy.requires_republish => {}
                Ok(Some(_)) => *settled = Some(goal.clone()),
                Err(error) => pause = Err(error),
            }
        }
        if self.status.borrow().publication.is_some() {
            let usage = self.volume.lock().await.measure(&self.key).await;
            let usage = usage.inspect_err(|error| tracing::debug!(%error, "failed to measure a CSI volume"));
            self.update(goal, |status| status.usage = usage.ok().flatten());
        }
        pause
    }

    /// Applies a current view from a controller. Returns `None` if the goal has changed.
    async fn synchronize(
        &self,
        goal: &Goal,
        request: &VolumeRequest,
    ) -> Result<Option<VolumeView>, CsiError> {
        let registry = &self.host.registry;
        registry.connect(&self.id.driver, Duration::ZERO)?; // a volume without a driver must not become in use
        self.volume.lock().await.reserve(&self.key).await?;
        // The lock is not held, because the teardown of other targets must not wait for a controller.
        let Some(mut view) = self.acquire(goal, request).await? else {
            return Ok(None);
        };
        let acquired = Instant::now();
        let mut volume = self.volume.lock().await;
        if acquired.elapsed() > registry.timing.probe_timeout {
            match self.acquire(goal, request).await? {
                Some(newer) => view = newer,
                None => return Ok(None),
            }
        }
        if self.is_broken.swap(false, Ordering::Relaxed) {
            volume.invalidate(&self.key);
        }
        let publication = match volume.record.state(&self.key) {
            Some(TargetState::Published(publication)) if !view.policy.requires_republish => publication,
            _ => volume.publish(&self.key, request, &view).await?,
        };
        // A pod starts after the first attempt to expand its volume, even if that fails.
        let expansion = match !request.read_only && !view.read_only {
            true => Some(volume.expand(&self.key, request, &view).await),
            false => None,
        };
        drop(volume);
        self.update(goal, |status| {
            if !self.is_broken.load(Ordering::Relaxed) {
                (status.progress, status.publication) = (Progress::Done, Some(publication));
            }
        });
        if let Some(result) = expansion {
            let failure = result.as_ref().err().map(error_chain);
            let reported = match view.expand_to_bytes {
                0 => Ok(()),
                // A reported failure lets the resizer lower the size, but this call may still succeed.
                _ if result.as_ref().is_err_and(|error| !error.is_final()) => Ok(()),
                bytes => registry.cluster.report_expansion(request, bytes, failure).await,
            };
            result?;
            reported?;
        }
        Ok(Some(view))
    }

    async fn acquire(&self, goal: &Goal, request: &VolumeRequest) -> Result<Option<VolumeView>, CsiError> {
        let set_step = |step| {
            self.update(goal, |status| {
                if let Progress::Pending(_) = status.progress {
                    status.progress = step;
                }
            });
        };
        set_step(Progress::Pending(
            "waiting until a controller confirms that this node may mount it".to_owned(),
        ));
        let mut status = self.status.subscribe();
        let view = tokio::select! {
            biased;
            _ = status.wait_for(|status| status.goal != *goal) => return Ok(None),
            view = self.host.registry.cluster.acquire(request) => view?,
        };
        set_step(self.waiting_for_driver());
        Ok(Some(view))
    }

    /// Returns whether a late call could still mount the target. The pod waits only for unpublishing, as with the kubelet.
    async fn tear_down(&self) -> Result<bool, CsiError> {
        let mut volume = self.volume.lock().await;
        volume.unpublish(&self.key).await?;
        self.update(&Goal::Released, |status| status.progress = Progress::Done);
        volume.release(&self.key).await?;
        Ok(volume.record.watched.contains(&self.key))
    }

    /// Calls statfs(2), which network and FUSE file systems send to their server.
    pub(crate) async fn probe(&self) -> Result<Result<(), Errno>, CsiError> {
        let registry = &self.host.registry;
        let path = registry.kubelet.path().join(self.key.target().path);
        let probed = path.clone();
        let response = self
            .probe_thread
            .run(move || rustix::fs::statfs(&probed).map(drop));
        match timeout(registry.timing.probe_timeout, response).await {
            Err(_) | Ok(Err(CsiError::Blocked)) => Err(CsiError::Unresponsive { path }),
            Ok(result) => result,
        }
    }

    fn report_failure(&self, goal: &Goal, error: &CsiError) {
        let (cause, TargetKey { pod_uid, name, .. }) = (error_chain(error), &self.key);
        let mut is_awaited = true;
        self.update(goal, |status| match status.progress {
            Progress::Done => is_awaited = false,
            _ => status.progress = Progress::Failed(cause.clone()),
        });
        match (goal, error) {
            (Goal::Released, _) => {
                tracing::warn!(uid = pod_uid, cause, "failed to tear down the CSI volume {name}")
            }
            // A waiting pod reports the failure itself. A running pod needs neither a controller nor a registered driver.
            (_, CsiError::Cluster(_) | CsiError::NotRegistered { .. }) => {
                tracing::debug!(uid = pod_uid, cause, "the CSI volume {name} waits")
            }
            (Goal::Published(request), _) if !is_awaited => {
                let reason = match error {
                    CsiError::Call {
                        method: "NodeExpandVolume",
                        ..
                    } => "FileSystemResizeFailed",
                    _ => "FailedMount",
                };
                let message = format!("volume \"{name}\" stays mounted, but was not updated: {cause}");
                self.host
                    .registry
                    .cluster
                    .record_warning(&request.pod, reason, message);
            }
            (Goal::Published(_) | Goal::Unchanged, _) => {}
        }
    }

    /// Changes the status, unless the result belongs to an earlier goal.
    fn update(&self, goal: &Goal, change: impl FnOnce(&mut Status)) {
        self.status.send_modify(|status| {
            if status.goal == *goal {
                change(status);
            }
        });
    }

    fn waiting_for_driver(&self) -> Progress {
        Progress::Pending(format!(
            "waiting for a response from the CSI driver {}",
            self.id.driver
        ))
    }
}

pub(crate) fn not_requested() -> CsiError {
    CsiError::NotPublished {
        reason: "the pod has not requested it".to_owned(),
    }
}
