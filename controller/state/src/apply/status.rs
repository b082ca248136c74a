//! Applies status updates from agents and controllers. They preserve the parts of a status that clients have written.

mod client_write;
mod readiness_gates;

use std::sync::Arc;

use proto::Feature;
use proto::state::v1::{NodeStatusUpdate, PodStatusUpdate, SetStatus, StatusBatch};
use proto::v1::object::Object as Any;
use proto::v1::{Condition, NodeStatus, Object, PodStatus};
use proto::{Message, Timestamp};

use super::{ApplyContext, Rejection, RejectionReason, job, node, reject};
use crate::fields::conditions;
use crate::fields::conditions::DISRUPTION_TARGET;
use crate::key::ObjectKey;
use crate::kinds::address_pools::keep_newer_assignment;
use crate::record::{CompactStatus, PodRecord, Record, is_finished, millis};
use crate::store::State;
use crate::{LEADER_NODE_CONDITIONS, OBJECT_BYTES_MAX, STATUS_BYTES_MAX};
use model::kinds::job::GIVEN_UP;
use model::status::conditions::{foreign, is_built_in};
use model::status::node_problems;
use model::{Kind, object};

/// The valid pod phases.
const PHASES: [&str; 5] = ["Pending", "Running", "Succeeded", "Failed", "Unknown"];

/// The meaning of an agent's report about a pod.
enum Report {
    /// The pod is terminating, and its node has cleaned it up.
    CleanedUp,
    /// The pod's complete new status.
    Status(Box<PodStatus>),
}

impl State {
    /// Whether a report changes anything; agents repeat all reports periodically. `time`: when it would be written.
    pub fn changes_pod_status(&self, update: &PodStatusUpdate, time: Timestamp) -> bool {
        match self.interpret_report(update, &time) {
            None => false,
            Some((_, pod, Report::CleanedUp)) => !pod.awaits_finalizers(),
            Some((_, pod, Report::Status(status))) => !pod.status.equals(&status),
        }
    }

    /// Returns the reported pod and the report's meaning. `None` if the pod is deleted or on another node, or if the report is unusable.
    fn interpret_report(
        &self,
        update: &PodStatusUpdate,
        time: &Timestamp,
    ) -> Option<(&ObjectKey, &Arc<PodRecord>, Report)> {
        let key = self.by_uid.get(update.uid.as_str())?;
        let pod = self.records.get(key)?.pod()?;
        if !pod.is_bound() || pod.node.as_str() != update.node {
            return None;
        }
        if update.gone && pod.deleted.is_some() {
            return Some((key, pod, Report::CleanedUp));
        }
        // The session checks this limit too. A larger status would only bloat the log.
        let status = update.status.as_ref();
        let mut new = status
            .filter(|status| status.encoded_len() <= STATUS_BYTES_MAX)?
            .clone();
        let old = pod.status.decoded();
        let known = PHASES.contains(&new.phase.as_str());
        if !known || (pod.status.finished && !is_finished(&new.phase)) {
            new.phase.clone_from(&old.phase);
        }
        if new.qos_class.is_empty() {
            new.qos_class.clone_from(&old.qos_class);
        }
        // An agent cannot change the conditions that the leader sets.
        let kept = ["PodScheduled", DISRUPTION_TARGET, GIVEN_UP].into_iter();
        let kept: Vec<Condition> = kept
            .filter_map(|name| conditions::get(&old.conditions, name).cloned())
            .collect();
        new.conditions.retain(|condition| {
            let name = condition.r#type.as_str();
            name != "PodScheduled" && kept.iter().all(|kept| kept.r#type != name)
        });
        let others = conditions::replace_all(&old.conditions, &new.conditions, time);
        new.conditions = kept.into_iter().chain(others).collect();
        self.keep_foreign_conditions(Kind::Pod, &mut new.conditions, &old.conditions);
        readiness_gates::apply(pod, &mut new, &old.conditions, time);
        Some((key, pod, Report::Status(Box::new(new))))
    }

    /// Appends the stored conditions of other controllers that an agent's report lacks.
    fn keep_foreign_conditions(&self, kind: Kind, new: &mut Vec<Condition>, old: &[Condition]) {
        if !self.supports(Feature::WritableStatus) {
            return;
        }
        let agent_owns_problems = kind == Kind::Node && self.supports(Feature::NodeProblems);
        for condition in foreign(kind, old) {
            let is_agents = agent_owns_problems && node_problems::ALL.contains(&condition.r#type.as_str());
            if !is_agents && conditions::get(new, &condition.r#type).is_none() {
                new.push(condition.clone());
            }
        }
    }

    /// Restores the parts of a status that a reconciler does not own. A client may have changed them after the reconciler read them.
    fn keep_client_writes(&self, new: &mut Object, old: &Object, time: &Timestamp) {
        let kind = object::kind(old);
        // `status.rollout` exists only from `Feature::ManagedRollouts` on, so older commands apply as before.
        let has_rollout = model::rollout::status(new)
            .or(model::rollout::status(old))
            .is_some();
        let is_stalled = |condition: &Condition| has_rollout && condition.r#type == model::rollout::STALLED;
        if let Some(conditions) = object::conditions_mut(new) {
            conditions.retain(|it| is_built_in(kind, &it.r#type) != Some(false) || is_stalled(it));
            let written = foreign(kind, object::conditions(old));
            conditions.extend(written.filter(|it| !is_stalled(it)).cloned());
        }
        match (&mut new.object, &old.object) {
            (Some(Any::PodDisruptionBudget(new)), Some(Any::PodDisruptionBudget(old))) => {
                let pending = self.pending_disruptions(old, millis(Some(time)));
                new.status.get_or_insert_default().disrupted_pods = pending;
            }
            (Some(Any::Service(new)), Some(Any::Service(old))) => {
                if let (Some(new), Some(old)) = (&mut new.status, &old.status) {
                    new.endpoint_slice_deletions = old.endpoint_slice_deletions;
                    new.endpoints_deletions = old.endpoints_deletions;
                    new.waits_for_ports = old.waits_for_ports;
                    keep_newer_assignment(new, old);
                }
            }
            _ => {}
        }
    }
}

impl ApplyContext {
    /// Applies a batch of status reports, and never rejects it. Outdated reports, about deleted pods or pods on other nodes, are skipped.
    pub(super) fn apply_status_batch(&mut self, batch: &StatusBatch) {
        for update in &batch.pods {
            self.apply_pod_status(update);
        }
        for update in &batch.nodes {
            self.apply_node_status(update);
        }
    }

    fn apply_pod_status(&mut self, update: &PodStatusUpdate) {
        let Some((key, pod, reported_status)) = self.state.interpret_report(update, &self.time) else {
            return;
        };
        let (key, pod) = (key.clone(), pod.clone());
        match reported_status {
            Report::CleanedUp if pod.template.finalizers().is_empty() => self.erase(&key),
            Report::CleanedUp => self.finish_pod(&key, &pod, pod.as_ref().clone()),
            Report::Status(status) => self.set_pod_status(key, &pod, &status),
        }
    }

    fn set_pod_status(&mut self, key: ObjectKey, pod: &Arc<PodRecord>, status: &PodStatus) {
        let succeeded = status.phase == "Succeeded";
        let (reported_status, status) = (status, CompactStatus::new(status));
        if pod.is_active() && status.finished {
            self.count_on_deactivation(pod, succeeded);
        }
        if status != pod.status {
            let mut changed = pod.as_ref().clone();
            if status.ready != pod.status.ready {
                changed.routing_revision = self.state.revision + 1;
            }
            changed.status = status;
            self.release_held_requests(&mut changed, reported_status);
            self.store_pod_status(key, changed);
        }
    }

    fn apply_node_status(&mut self, update: &NodeStatusUpdate) {
        let key = ObjectKey::new(Kind::Node, "", &update.name);
        let Some(Record::Whole(object)) = self.state.records.get(&key).cloned() else {
            return;
        };
        let Some(status) = &update.status else { return };
        if status.encoded_len() > STATUS_BYTES_MAX {
            return;
        }
        let mut changed = object.as_ref().clone();
        let Some(Any::Node(node)) = &mut changed.object else {
            return;
        };
        let old = node.status.take().unwrap_or_default();
        let mut new = status.clone();
        // An agent cannot set the conditions that the leader derives from leases.
        let own = |condition: &Condition| LEADER_NODE_CONDITIONS.contains(&condition.r#type.as_str());
        new.conditions.retain(|condition| !own(condition));
        let mut merged: Vec<Condition> = old
            .conditions
            .iter()
            .filter(|condition| own(condition))
            .cloned()
            .collect();
        merged.extend(conditions::replace_all(
            &old.conditions,
            &new.conditions,
            &self.time,
        ));
        new.conditions = merged;
        self.state
            .keep_foreign_conditions(Kind::Node, &mut new.conditions, &old.conditions);
        keep_patched_resources(&mut new, &old);
        // These fields have commands of their own, because a status report can arrive late.
        new.volumes_in_use = old.volumes_in_use;
        new.volumes_attached = old.volumes_attached;
        new.csi_reports = old.csi_reports;
        new.watchdog = old.watchdog;
        if let Some(info) = &new.node_info {
            let labels = &mut node.metadata.get_or_insert_default().labels;
            node::set_well_known_labels(labels, &update.name, info, self.state.level());
        }
        let volumes = new.volumes.clone();
        node.status = Some(new);
        if changed != *object {
            self.store(key, changed);
        }
        self.apply_volume_reports(&update.name, &volumes);
    }

    pub(super) fn set_status(&mut self, set: &SetStatus) -> Result<(), Rejection> {
        let Some(given) = &set.object else {
            return reject(RejectionReason::Invalid, "the status has no object");
        };
        let Some(key) = ObjectKey::from_object(given) else {
            return reject(RejectionReason::Invalid, "the object is empty");
        };
        let bytes = given.encoded_len();
        // The status of a custom resource has the same limit as the rest of the object.
        let most = match key.kind.is_custom() {
            true => OBJECT_BYTES_MAX,
            false => STATUS_BYTES_MAX,
        };
        if bytes > most {
            let message = format!("the status of {key} has {bytes} bytes; the limit is {most}");
            return reject(RejectionReason::Invalid, message);
        }
        let record = self.find(&key, &object::meta(given).uid)?;
        let time = self.time;
        // Merges the conditions by type and drops those in `remove_conditions`.
        let merge = |old: &[Condition], new: &[Condition]| {
            let mut merged = conditions::merge(old, new, &time);
            merged.retain(|condition| !set.remove_conditions.contains(&condition.r#type));
            merged
        };
        let old = match record {
            Record::Pod(pod) => {
                let Some(Any::Pod(given)) = &given.object else {
                    return reject(RejectionReason::Invalid, "the object is not a pod");
                };
                let given = given.status.clone().unwrap_or_default();
                let mut status = pod.status.decoded();
                status.conditions = merge(&status.conditions, &given.conditions);
                if !given.reason.is_empty() {
                    status.reason = given.reason;
                    status.message = given.message;
                }
                // A pod without a node never ran, so it can fail without an agent's report.
                if given.phase == "Failed" && !pod.is_bound() && self.state.supports(Feature::WritableStatus)
                {
                    status.phase = given.phase;
                }
                self.set_pod_status(key, &pod, &status);
                return Ok(());
            }
            Record::Whole(object) => object,
        };
        if !key.kind.has_status() {
            return reject(RejectionReason::Invalid, format!("{key} has no status"));
        }
        let before = object::conditions(&old);
        let mut new = old.as_ref().clone();
        // For these kinds each condition has its own writer. Other kinds replace their status as a whole.
        let one_by_one = matches!(key.kind, Kind::Node | Kind::Namespace);
        if !one_by_one {
            object::copy_status(&mut new, given);
            job::preserve_counts(&mut new, &old);
        }
        if let Some(conditions) = object::conditions_mut(&mut new) {
            *conditions = match one_by_one {
                true => merge(before, object::conditions(given)),
                false => conditions::replace_all(before, conditions, &time),
            };
        }
        if !one_by_one && self.state.supports(Feature::WritableStatus) {
            self.state.keep_client_writes(&mut new, &old, &time);
        }
        node::update_watchdog_reset(&mut new, given);
        self.publish_config_status(&mut new, &old);
        if !object::status_equal(&new, &old) {
            self.store(key, new);
        }
        Ok(())
    }
}

/// Adds the extended resources that clients have patched into a node's status to an agent's report. If the agent reports a resource of
/// the same name, its value wins.
fn keep_patched_resources(new: &mut NodeStatus, old: &NodeStatus) {
    new.patched_resources.clear();
    for name in &old.patched_resources {
        if let (Some(amount), false) = (old.capacity.get(name), new.capacity.contains_key(name)) {
            new.capacity.insert(name.clone(), amount.clone());
            new.allocatable.insert(name.clone(), amount.clone());
            new.patched_resources.push(name.clone());
        }
    }
}
