//! A pod gets another size while it runs (Kubernetes, KEP-1287).
//!
//! There are three sizes: the one that the pod is to have; the one that this node has allotted to it, which stands in its record; and
//! the one that the kernel holds it to. All of the actor but this module sees a pod with the allotted one, so that a container which
//! starts meanwhile has that.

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

/// After this time a resize that waits is tried again: for room, for less memory in use, or for a container's end.
const AGAIN: Duration = Duration::from_secs(1);

/// How far a pod is with its size.
#[derive(Debug, Default)]
pub(super) struct Resizing {
    /// The pod with the size that it is to have.
    told: Option<Arc<Pod>>,
    /// Something has changed: the next pass looks.
    pub(super) is_due: bool,
    /// When it is looked at although nothing has.
    again: Option<Instant>,
    pending: Option<Pending>,
    /// Why the kernel has not got the allotted size yet.
    hindrance: Option<Hindrance>,
    /// What containers that run have, by their names.
    seen: BTreeMap<String, ResourceRequirements>,
}

impl Resizing {
    /// How long until it is tried again.
    pub(super) fn waits(&self) -> Option<Duration> {
        self.again.map(|at| at.saturating_duration_since(Instant::now()))
    }
}

impl Actor {
    /// A pod that was told, with the size that it has here: at first sight the one that it says.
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

    /// Takes the pod over again, as its record says something else of its size now.
    pub(super) fn recall_size(&mut self) {
        if let Some(told) = self.resizing.told.clone() {
            self.set_pod(told);
        }
    }

    /// The pod has ended for good.
    pub(super) fn forget_size(&mut self) {
        self.node.allotments.release(&self.uid);
        self.resizing = Resizing::default();
    }

    /// Takes the next steps toward the size that the pod is to have, if there are any.
    pub(super) async fn resize(&mut self) {
        if !self.resizing.is_due && self.resizing.waits() != Some(Duration::ZERO) {
            return;
        }
        let was_under_way = self.allot_size().await || self.resizing.hindrance.is_some();
        self.resizing.is_due = false;
        let hindrance = match self.monitor {
            Monitor::Up { .. } => self.hold_to_size().await.err(),
            // The next one is made with it.
            Monitor::Absent => None,
            Monitor::Starting(_) | Monitor::Dead => {
                self.resizing.is_due = true;
                was_under_way.then(|| Hindrance::Waits("the pod's sandbox is being made".to_owned()))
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

    /// Gives the pod the size that it is to have, where the node has room; whether it has got another one.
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
        // Files that show its size follow; and a container that died of too little need not wait any longer.
        self.volumes = false;
        for container in self.record.containers.values_mut() {
            container.backoff.reset();
        }
        if let Err(trouble) = self.save().await {
            self.failed(None, trouble);
        }
        true
    }

    /// Has the kernel hold the pod and its containers to the allotted size, and reads back what they have.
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

    /// Whether a container runs with another amount than is allotted to it, of something for which it wants to start again.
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

    /// Adds to the status of a pod that was resized what its containers have, and what is waited for. Other pods have what their
    /// spec says, and their status is none the larger.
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
