//! In-place resize of a running pod (Kubernetes, KEP-1287).
//!
//! A pod has three sizes: the desired size, the size that this node has allocated and stored in the record, and the size that the
//! kernel enforces. The rest of the actor sees only the allocated size, so a container that starts meanwhile gets that one.

mod cgroups;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use model::pod_spec::resize::{IN_PROGRESS, PENDING, RESOURCES, restarts_for};
use proto::v1::{Container, Pod, PodStatus, ResourceRequirements};

use super::actor::{Actor, Monitor, find_container};
use super::allocation::{self, PendingResize};
use super::lifecycle::execute::{blocking, set_memory_protection};
use super::oci::resources;
use super::state::{record, status};
use crate::node_status::ResourceAmounts;
use cgroups::{ResizeBlocker, Run};

/// The retry interval of a resize that waits for capacity, for lower memory usage, or for a container to exit.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The progress of a resize.
#[derive(Debug, Default)]
pub(super) struct ResizeState {
    /// The pod with its desired size.
    desired_pod: Option<Arc<Pod>>,
    /// Something has changed, so the next pass reconciles the size.
    pub(super) is_due: bool,
    /// The time of the next retry.
    retry_at: Option<Instant>,
    pending: Option<PendingResize>,
    /// The reason why the kernel does not enforce the allocated size yet.
    blocker: Option<ResizeBlocker>,
    /// The actual resources of the running containers by name, and of the pod under [`cgroups::POD_LEVEL`].
    actual: BTreeMap<String, ResourceRequirements>,
}

impl ResizeState {
    /// The time until the next retry.
    pub(super) fn time_until_retry(&self) -> Option<Duration> {
        self.retry_at
            .map(|at| at.saturating_duration_since(Instant::now()))
    }
}

impl Actor {
    /// Returns a desired pod with its allocated size. A new pod is allocated the size in its spec.
    pub(super) fn with_allocated_size(&mut self, desired_pod: Arc<Pod>) -> Arc<Pod> {
        let Some(spec) = &desired_pod.spec else {
            return desired_pod;
        };
        let desired_sizes = allocation::sizes_of(spec);
        let allocated = self.record.allotted.get_or_insert_with(|| desired_sizes.clone());
        let mut pod = Arc::clone(&desired_pod);
        if *allocated != desired_sizes {
            allocation::apply_sizes(Arc::make_mut(&mut pod).spec.get_or_insert_default(), allocated);
            self.record.resized = true;
        }
        let desired = allocation::init_sizes_of(spec);
        let allocated = self.record.allotted_init.get_or_insert_with(|| desired.clone());
        if *allocated != desired {
            allocation::apply_init_sizes(Arc::make_mut(&mut pod).spec.get_or_insert_default(), allocated);
            self.record.resized = true;
        }
        let desired = allocation::Size::new(spec.resources.as_ref());
        let allocated = self
            .record
            .allotted_pod_level
            .get_or_insert_with(|| desired.clone());
        if *allocated != desired {
            let spec = Arc::make_mut(&mut pod).spec.get_or_insert_default();
            allocated.clone().write_to(spec.resources.get_or_insert_default());
            self.record.resized = true;
        }
        self.node.allocations.set(
            &self.uid,
            pod.spec
                .as_ref()
                .map(allocation::pod_requests)
                .unwrap_or_default(),
        );
        self.resizing.is_due = self.record.resized;
        self.resizing.desired_pod = Some(desired_pod);
        pod
    }

    /// Sets the pod again after its slot, or the allocated size in its record, has changed.
    pub(super) fn reapply_allocated_size(&mut self) {
        if let Some(desired_pod) = self.resizing.desired_pod.clone() {
            self.set_pod(desired_pod);
        }
    }

    /// Releases the allocation of a finished pod.
    pub(super) fn release_allocation(&mut self) {
        self.node.allocations.release(&self.uid);
        self.resizing = ResizeState::default();
    }

    /// Executes the next steps towards the desired size, if any.
    pub(super) async fn resize(&mut self) {
        if !self.resizing.is_due && self.resizing.time_until_retry() != Some(Duration::ZERO) {
            return;
        }
        let was_under_way = self.allocate_size().await || self.resizing.blocker.is_some();
        self.resizing.is_due = false;
        let blocker = match self.monitor {
            Monitor::Up { .. } => self.apply_size().await.err(),
            // The next sandbox is created with the allocated size.
            Monitor::Absent => None,
            Monitor::Starting(_) | Monitor::Dead => {
                self.resizing.is_due = true;
                was_under_way.then(|| ResizeBlocker::Waiting("the pod's sandbox is being created".to_owned()))
            }
        };
        let before = self.resizing.blocker.as_ref();
        match blocker {
            Some(blocker) if before.is_some_and(|before| before.is_same_cause(&blocker)) => {}
            Some(blocker) => {
                if !matches!(blocker, ResizeBlocker::Waiting(_)) {
                    self.record_event("Warning", "ResizeError", blocker.to_string());
                }
                self.resizing.blocker = Some(blocker);
            }
            None if was_under_way => {
                self.record_event("Normal", "ResizeCompleted", "Pod resize completed".to_owned());
                self.resizing.blocker = None;
            }
            None => {}
        }
        let waits = self.resizing.pending.is_some() || self.resizing.blocker.is_some();
        self.resizing.retry_at = waits.then(|| Instant::now() + RETRY_INTERVAL);
    }

    /// Allocates the desired size if the node has the capacity. Returns whether the allocation changed.
    async fn allocate_size(&mut self) -> bool {
        let desired_pod = self.resizing.desired_pod.clone();
        let Some(spec) = desired_pod.as_ref().and_then(|pod| pod.spec.as_ref()) else {
            return false;
        };
        let desired_sizes = allocation::sizes_of(spec);
        let before = self.resizing.pending.take();
        let init_sizes = Some(allocation::init_sizes_of(spec));
        let pod_level = Some(allocation::Size::new(spec.resources.as_ref()));
        if self.record.allotted.as_ref() == Some(&desired_sizes)
            && self.record.allotted_init == init_sizes
            && self.record.allotted_pod_level == pod_level
        {
            return false;
        }
        if let Err(pending) = self.node.allocations.try_resize(
            &self.uid,
            allocation::pod_requests(spec),
            ResourceAmounts::node_allocatable(),
        ) {
            if before.is_none_or(|before| before.reason != pending.reason) {
                self.record_event(
                    "Warning",
                    &format!("Resize{}", pending.reason),
                    pending.message.clone(),
                );
            }
            self.resizing.pending = Some(pending);
            return false;
        }
        self.record.allotted = Some(desired_sizes);
        self.record.allotted_init = init_sizes;
        self.record.allotted_pod_level = pod_level;
        self.reapply_allocated_size();
        // Refresh the volumes that expose the size. A container that crashed for lack of resources can restart at once.
        self.refresh.request();
        for container in self.record.containers.values_mut() {
            container.backoff.reset();
        }
        if let Err(trouble) = self.save_record().await {
            self.on_step_failure(None, trouble);
        }
        true
    }

    /// Applies the allocated size to the cgroups of the pod and its containers, and reads the result back.
    async fn apply_size(&mut self) -> Result<(), ResizeBlocker> {
        let Some(pod) = self.pod.clone() else {
            return Ok(());
        };
        let mut runs = Vec::new();
        let specs = pod.spec.iter();
        for container in specs.flat_map(|spec| spec.init_containers.iter().chain(&spec.containers)) {
            let current = self.record.containers.get(&container.name);
            let Some(current) = current.and_then(|record| record.current.as_ref()) else {
                continue;
            };
            let id = record::run_id(&container.name, current.number);
            let has_ended = self.run_state(&id).is_none_or(|run| run.exit.is_some());
            runs.push(Run {
                container: container.clone(),
                is_terminating: has_ended || self.needs_restart_for_resize(container),
                spec: self.live.get(&container.name).and_then(|live| live.spec.clone()),
                file: self.paths.spec(&id),
                id,
            });
        }
        set_memory_protection(Arc::clone(&self.node), self.uid.clone(), Some(Arc::clone(&pod))).await;
        let (node, uid) = (Arc::clone(&self.node), self.uid.clone());
        let done = blocking(move || {
            let mut seen = BTreeMap::new();
            let group = node.settings.pod_cgroup(&uid);
            let done = cgroups::resize(&node.layout, &group, &pod, &mut runs, &mut seen);
            (done, runs, seen)
        });
        let (done, runs, seen) = done
            .await
            .map_err(|trouble| ResizeBlocker::Error(trouble.message))?;
        self.resizing.actual = seen;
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
    pub(super) fn needs_restart_for_resize(&self, container: &Container) -> bool {
        if !self.record.resized || container.resize_policy.is_empty() {
            return false;
        }
        let spec = self.live.get(&container.name).and_then(|live| live.spec.as_ref());
        let has = spec.and_then(|spec| spec.config.linux().as_ref()?.resources().as_ref());
        let (Some(has), Ok(wanted)) = (has, resources::cpu_and_memory(container)) else {
            return false;
        };
        (restarts_for(container, "cpu") && has.cpu() != wanted.cpu())
            || (restarts_for(container, "memory") && has.memory() != wanted.memory())
    }

    /// Adds the containers' resources and the resize conditions to the status of a resized pod. Other pods have the resources of their
    /// spec, so their status omits them.
    pub(super) fn add_resize_status(&mut self, status: &mut PodStatus, now_ms: i64) {
        let Some(pod) = self.pod.as_ref().filter(|_| self.record.resized) else {
            return;
        };
        for one in status
            .init_container_statuses
            .iter_mut()
            .chain(&mut status.container_statuses)
        {
            let allocated = find_container(pod, &one.name).and_then(|container| container.resources.clone());
            let mut allocated = allocated.unwrap_or_default();
            let runs = one.state.as_ref().is_some_and(|state| state.running.is_some());
            let seen = self.resizing.actual.get(&one.name).filter(|_| runs);
            one.resources = Some(seen.unwrap_or(&allocated).clone());
            allocated
                .requests
                .retain(|name, _| RESOURCES.contains(&name.as_str()));
            one.allocated_resources = allocated.requests;
        }
        if let Some(allocated) = pod.spec.as_ref().and_then(|spec| spec.resources.as_ref()) {
            status.resources = Some(
                self.resizing
                    .actual
                    .get(cgroups::POD_LEVEL)
                    .unwrap_or(allocated)
                    .clone(),
            );
            status.allocated_resources.clone_from(&allocated.requests);
        }
        let pending = self.resizing.pending.as_ref();
        let pending = pending.map(|pending| (pending.reason, pending.message.clone()));
        let blocker = self.resizing.blocker.as_ref();
        let blocker = blocker.map(|blocker| (blocker.reason(), blocker.to_string()));
        let has_ended = matches!(status.phase.as_str(), "Succeeded" | "Failed");
        for (kind, why) in [(PENDING, pending), (IN_PROGRESS, blocker)] {
            match why.filter(|_| !has_ended) {
                Some((reason, message)) => {
                    let condition = status::true_condition(kind, reason, &message);
                    status
                        .conditions
                        .push(status::with_transition_time(&mut self.record, condition, now_ms));
                }
                None => drop(self.record.conditions.remove(kind)),
            }
        }
    }
}
