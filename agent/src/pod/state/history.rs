//! Loads a pod's history when its actor starts: from the ledger, or from the pod's status if the ledger has no record.
//!
//! Without a history, a completed container would run a second time, and a new run would append to the log of an earlier one.

use proto::Timestamp;
use proto::v1::{Container, ContainerStateTerminated, ContainerStatus, Pod};
use runtime::spec::NamespaceMode;

use super::record::{ConditionRecord, ContainerRecord, Eviction, PodRecord, Run, Termination};
use crate::ledger::LedgerError;
use crate::pod::actor::{Actor, now};
use crate::pod::lifecycle::hook::HookProgress;
use crate::pod::oci::selinux;

impl Actor {
    /// Loads the pod's slot and record.
    pub(crate) fn load_history(&mut self) -> Result<(), LedgerError> {
        self.slot = match self.node.ledger.slot(&self.uid) {
            Err(error @ LedgerError::Damaged { .. }) => {
                tracing::error!(uid = self.uid, %error, "a pod's ids and address are lost");
                None
            }
            slot => slot?,
        };
        self.saved = self.node.ledger.record(&self.uid)?.unwrap_or_default();
        let stored = (!self.saved.is_empty()).then(|| serde_json::from_slice::<PodRecord>(&self.saved));
        if let Some(Err(error)) = &stored {
            tracing::error!(uid = self.uid, %error, "a pod's record is damaged");
        }
        let stored = stored.and_then(Result::ok);
        if let Some(record) = stored.or_else(|| from_status(self.pod.as_ref()?)) {
            self.record = record;
            self.reapply_allocated_size();
        } else if self.slot.is_some() {
            self.reapply_allocated_size(); // the slot determines the pod's user namespace
        }
        if self.record.seen_ms == 0 {
            self.record.seen_ms = now();
            self.record.hashed_ids = true;
        }
        Ok(())
    }

    /// Whether the ledger reserves everything that the running sandbox uses. Otherwise another pod could receive the same ids or
    /// address.
    pub(crate) fn is_sandbox_reserved(&self) -> bool {
        let slot = self.slot.unwrap_or_default();
        self.sandbox.as_ref().is_none_or(|sandbox| {
            (sandbox.users.is_none() || sandbox.users == slot.ids)
                && (sandbox.network != NamespaceMode::Pod || slot.address.is_some())
                && (slot.categories.is_some() || !selinux::is_enabled())
        })
    }

    /// Marks init containers as completed if a regular container runs. This matters only if their history was lost.
    pub(crate) fn infer_completed_init_containers(&mut self) {
        let containers = self.containers();
        let spec = self.pod.as_ref().and_then(|pod| pod.spec.as_ref());
        let mut regular = spec.into_iter().flat_map(|spec| &spec.containers);
        let has_run = |container: &Container| {
            let record = self.record.containers.get(&container.name);
            let current = record.and_then(|record| record.current.as_ref());
            current.is_some_and(|run| {
                self.run_state(&super::record::run_id(&container.name, run.number))
                    .is_some()
            })
        };
        if !regular.any(has_run) {
            return;
        }
        let seen_ms = self.record.seen_ms;
        for (_, container) in containers.iter().filter(|(init, _)| *init) {
            let record = self.record.container(&container.name);
            if model::pod_spec::sidecar::is_sidecar(container) {
                record.has_started = true;
            } else if record.current.is_none() && record.ends.is_empty() {
                let end = Termination {
                    reason: "Completed".to_owned(),
                    started_ms: seen_ms,
                    finished_ms: seen_ms,
                    ..Termination::default()
                };
                (record.ends, record.next, record.in_sandbox) = (vec![end], 1, true);
            }
        }
    }
}

/// Whether the controller's copy of a pod is in a terminal phase.
pub(crate) fn has_terminal_phase(pod: &Pod) -> bool {
    pod.status
        .as_ref()
        .is_some_and(|status| is_terminal(&status.phase))
}

pub(crate) fn is_terminal(phase: &str) -> bool {
    matches!(phase, "Succeeded" | "Failed")
}

/// Reconstructs a record from the status that this node reported earlier. Returns `None` if the pod has never started.
fn from_status(pod: &Pod) -> Option<PodRecord> {
    let (spec, status) = (pod.spec.as_ref()?, pod.status.as_ref()?);
    let seen_ms = millis(Some(status.start_time.as_ref()?));
    let mut record = PodRecord {
        seen_ms,
        addressed: !status.pod_ip.is_empty(),
        hashed_ids: !super::status::has_path_ids(status),
        last_address: status.pod_ip.parse().ok().filter(|_| !spec.host_network),
        ..PodRecord::default()
    };
    for (containers, statuses) in [
        (&spec.init_containers, &status.init_container_statuses),
        (&spec.containers, &status.container_statuses),
        (&spec.ephemeral_containers, &status.ephemeral_container_statuses),
    ] {
        for status in statuses {
            if containers.iter().any(|container| container.name == status.name) {
                record
                    .containers
                    .insert(status.name.clone(), container_record(status));
            }
        }
    }
    for condition in &status.conditions {
        let since = ConditionRecord {
            status: condition.status.clone(),
            since_ms: millis(condition.last_transition_time.as_ref()),
        };
        record.conditions.insert(condition.r#type.clone(), since);
    }
    // A pod that failed as a whole (eviction, deadline) has a reason. It must stay failed whatever its restart policy is.
    if status.phase == "Failed" && !status.reason.is_empty() {
        let mut conditions = status.conditions.iter();
        record.evicted = Some(Eviction {
            since_ms: seen_ms,
            reason: status.reason.clone(),
            message: status.message.clone(),
            by_pressure: conditions.any(|condition| condition.reason == "TerminationByKubelet"),
        });
    }
    Some(record)
}

fn container_record(status: &ContainerStatus) -> ContainerRecord {
    let number = u32::try_from(status.restart_count).unwrap_or_default();
    let state = status.state.clone().unwrap_or_default();
    let end = |number, terminated: &ContainerStateTerminated| Termination {
        number,
        code: terminated.exit_code,
        signal: Some(terminated.signal).filter(|signal| *signal != 0),
        reason: terminated.reason.clone(),
        message: terminated.message.clone(),
        started_ms: millis(terminated.started_at.as_ref()),
        finished_ms: millis(terminated.finished_at.as_ref()),
        image_id: status.image_id.clone(),
        ..Termination::default()
    };
    // For a waiting container, the status's last state describes its newest run. For any other container, it describes the run before the
    // newest.
    let last_number = match state.waiting {
        Some(_) => number,
        None => number.saturating_sub(1),
    };
    let last = status
        .last_state
        .as_ref()
        .and_then(|last| last.terminated.as_ref());
    let mut ends = Vec::from_iter(last.map(|last| end(last_number, last)));
    ends.extend(
        state
            .terminated
            .as_ref()
            .map(|terminated| end(number, terminated)),
    );
    let current = state.running.as_ref().map(|running| Run {
        number,
        started_ms: millis(running.started_at.as_ref()),
        image_id: status.image_id.clone(),
        image: status.image.clone(),
        stop_signal: libc::SIGTERM,
        started: status.started == Some(true),
        ready: status.ready,
        post_start: HookProgress::Done,
        ..Run::default()
    });
    let has_run = current.is_some() || !ends.is_empty();
    ContainerRecord {
        next: if has_run { number.saturating_add(1) } else { 0 },
        in_sandbox: !ends.is_empty(),
        has_started: status.started == Some(true),
        current,
        ends,
        ..ContainerRecord::default()
    }
}

fn millis(time: Option<&Timestamp>) -> i64 {
    time.map_or(0, |time| {
        let seconds = time.seconds.saturating_mul(1_000);
        seconds.saturating_add(i64::from(time.nanos) / 1_000_000)
    })
}
