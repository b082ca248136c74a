//! In-place resize of a running pod (Kubernetes, KEP-1287).
//!
//! A pod has three sizes: the desired size, the size that this node has allocated and stored in the record, and the size that the
//! kernel enforces. The rest of the actor sees only the allocated size, so a container that starts meanwhile gets that one.

mod groups;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use model::resize::{IN_PROGRESS, PENDING, RESOURCES, restarts_for};
use model::sidecar;
use proto::v1::{Container, Pod, PodStatus, ResourceRequirements};

use super::actor::{Actor, Monitor, find};
use super::execute::{blocking, protect};
use super::size::{self, Pending};
use super::{record, resources, status};
use crate::node_status::Room;
use groups::{Hindrance, Run};

/// The retry interval of a resize that waits for capacity, for lower memory usage, or for a container to exit.
const AGAIN: Duration = Duration::from_secs(1);

/// The progress of a resize.
#[derive(Debug, Default)]
pub(super) struct Resizing {
    /// The pod with its desired size.
    told: Option<Arc<Pod>>,
    /// Something has changed, so the next pass reconciles the size.
    pub(super) is_due: bool,
    /// The time of the next retry.
    again: Option<Instant>,
    pending: Option<Pending>,
    /// The reason why the kernel does not enforce the allocated size yet.
    hindrance: Option<Hindrance>,
    /// The actual resources of the running containers, by name.
    seen: BTreeMap<String, ResourceRequirements>,
}

impl Resizing {
    /// The time until the next retry.
    pub(super) fn waits(&self) -> Option<Duration> {
        self.again.map(|at| at.saturating_duration_since(Instant::now()))
    }
}

impl Actor {
    /// Returns a desired pod with its allocated size. A new pod is allocated the size in its spec.
    pub(super) fn with_allotted(&mut self, told: Arc<Pod>) -> Arc<Pod> {
        let Some(spec) = &told.spec else { return told };
        let wished = size::of(spec);
        let allotted = self.record.allotted.get_or_insert_with(|| wished.clone());
        let mut pod = Arc::clone(&told);
        if *allotted != wished {
            size::put(Arc::make_mut(&mut pod).spec.get_or_insert_default(), allotted);
            self.record.resized = true;
        }
        self.node
            .allotments
            .set(&self.uid, pod.spec.as_ref().map(size::room).unwrap_or_default());
        self.resizing.is_due = self.record.resized;
        self.resizing.told = Some(told);
        pod
    }

    /// Sets the pod again after the allocated size in its record has changed.
    pub(super) fn recall_size(&mut self) {
        if let Some(told) = self.resizing.told.clone() {
            self.set_pod(told);
        }
    }

    /// Releases the allocation of a finished pod.
    pub(super) fn forget_size(&mut self) {
        self.node.allotments.release(&self.uid);
        self.resizing = Resizing::default();
    }

    /// Executes the next steps towards the desired size, if any.
    pub(super) async fn resize(&mut self) {
        if !self.resizing.is_due && self.resizing.waits() != Some(Duration::ZERO) {
            return;
        }
        let was_under_way = self.allot_size().await || self.resizing.hindrance.is_some();
        self.resizing.is_due = false;
        let hindrance = match self.monitor {
            Monitor::Up { .. } => self.hold_to_size().await.err(),
            // The next sandbox is created with the allocated size.
            Monitor::Absent => None,
            Monitor::Starting(_) | Monitor::Dead => {
                self.resizing.is_due = true;
                was_under_way.then(|| Hindrance::Waits("the pod's sandbox is being created".to_owned()))
            }
        };
        let before = self.resizing.hindrance.as_ref();
        match hindrance {
            Some(hindrance) if before.is_some_and(|before| before.is_like(&hindrance)) => {}
            Some(hindrance) => {
                if !matches!(hindrance, Hindrance::Waits(_)) {
                    self.event("Warning", "ResizeError", hindrance.to_string());
                }
                self.resizing.hindrance = Some(hindrance);
            }
            None if was_under_way => {
                self.event("Normal", "ResizeCompleted", "Pod resize completed".to_owned());
                self.resizing.hindrance = None;
            }
            None => {}
        }
        let waits = self.resizing.pending.is_some() || self.resizing.hindrance.is_some();
        self.resizing.again = waits.then(|| Instant::now() + AGAIN);
    }

    /// Allocates the desired size if the node has the capacity. Returns whether the allocation changed.
    async fn allot_size(&mut self) -> bool {
        let told = self.resizing.told.clone();
        let Some(spec) = told.as_ref().and_then(|pod| pod.spec.as_ref()) else {
            return false;
        };
        let wished = size::of(spec);
        let before = self.resizing.pending.take();
        if self.record.allotted.as_ref() == Some(&wished) {
            return false;
        }
        if let Err(pending) = self
            .node
            .allotments
            .change(&self.uid, size::room(spec), Room::here())
        {
            if before.is_none_or(|before| before.reason != pending.reason) {
                self.event(
                    "Warning",
                    &format!("Resize{}", pending.reason),
                    pending.message.clone(),
                );
            }
            self.resizing.pending = Some(pending);
            return false;
        }
        self.record.allotted = Some(wished);
        self.recall_size();
        // Refresh the volumes that expose the size. A container that crashed for lack of resources can restart at once.
        self.volumes = false;
        for container in self.record.containers.values_mut() {
            container.backoff.reset();
        }
        if let Err(trouble) = self.save().await {
            self.failed(None, trouble);
        }
        true
    }

    /// Applies the allocated size to the cgroups of the pod and its containers, and reads the result back.
    async fn hold_to_size(&mut self) -> Result<(), Hindrance> {
        let Some(pod) = self.pod.clone() else {
            return Ok(());
        };
        let mut runs = Vec::new();
        for container in pod.spec.iter().flat_map(sidecar::lasting) {
            let current = self.record.containers.get(&container.name);
            let Some(current) = current.and_then(|record| record.current.as_ref()) else {
                continue;
            };
            let id = record::run_id(&container.name, current.number);
            let has_ended = self.run_state(&id).is_none_or(|run| run.exit.is_some());
            runs.push(Run {
                container: container.clone(),
                ends: has_ended || self.restarts_for_size(container),
                spec: self.live.get(&container.name).and_then(|live| live.spec.clone()),
                file: self.paths.spec(&id),
                id,
            });
        }
        protect(Arc::clone(&self.node), self.uid.clone(), Some(Arc::clone(&pod))).await;
        let (node, uid) = (Arc::clone(&self.node), self.uid.clone());
        let done = blocking(move || {
            let mut seen = BTreeMap::new();
            let group = node.settings.pod_cgroup(&uid);
            let done = groups::resize(&node.layout, &group, &pod, &mut runs, &mut seen);
            (done, runs, seen)
        });
        let (done, runs, seen) = done.await.map_err(|trouble| Hindrance::Error(trouble.message))?;
        self.resizing.seen = seen;
        for run in runs {
            let live = self.live.entry(run.container.name).or_default();
            if live.spec != run.spec {
                live.spec = run.spec;
                self.inspect_at = 0;
            }
        }
        done
    }

    /// Whether a container must restart because a resource changed whose resize policy is `RestartContainer`.
    pub(super) fn restarts_for_size(&self, container: &Container) -> bool {
        if !self.record.resized || container.resize_policy.is_empty() {
            return false;
        }
        let spec = self.live.get(&container.name).and_then(|live| live.spec.as_ref());
        let has = spec.and_then(|spec| spec.config.linux().as_ref()?.resources().as_ref());
        let (Some(has), Ok(wanted)) = (has, resources::sized(container)) else {
            return false;
        };
        (restarts_for(container, "cpu") && has.cpu() != wanted.cpu())
            || (restarts_for(container, "memory") && has.memory() != wanted.memory())
    }

    /// Adds the containers' resources and the resize conditions to the status of a resized pod. Other pods have the resources of their
    /// spec, so their status omits them.
    pub(super) fn tell_size(&mut self, status: &mut PodStatus, now_ms: i64) {
        let Some(pod) = self.pod.as_ref().filter(|_| self.record.resized) else {
            return;
        };
        for one in status
            .init_container_statuses
            .iter_mut()
            .chain(&mut status.container_statuses)
        {
            let allotted = find(pod, &one.name).and_then(|container| container.resources.clone());
            let mut allotted = allotted.unwrap_or_default();
            let runs = one.state.as_ref().is_some_and(|state| state.running.is_some());
            let seen = self.resizing.seen.get(&one.name).filter(|_| runs);
            one.resources = Some(seen.unwrap_or(&allotted).clone());
            allotted
                .requests
                .retain(|name, _| RESOURCES.contains(&name.as_str()));
            one.allocated_resources = allotted.requests;
        }
        let pending = self.resizing.pending.as_ref();
        let pending = pending.map(|pending| (pending.reason, pending.message.clone()));
        let hindrance = self.resizing.hindrance.as_ref();
        let hindrance = hindrance.map(|hindrance| (hindrance.reason(), hindrance.to_string()));
        let has_ended = matches!(status.phase.as_str(), "Succeeded" | "Failed");
        for (kind, why) in [(PENDING, pending), (IN_PROGRESS, hindrance)] {
            match why.filter(|_| !has_ended) {
                Some((reason, message)) => {
                    let condition = status::holds(kind, reason, &message);
                    status
                        .conditions
                        .push(status::since(&mut self.record, condition, now_ms));
                }
                None => drop(self.record.conditions.remove(kind)),
            }
        }
    }
}
