//! Counts each pod of a Job once, in the command that finishes it. So no list of counted pods and no finalizer is needed.
//!
//! Most Jobs count a terminating pod when its deletion is requested ([`ApplyContext::count_on_deactivation`]). With `podReplacementPolicy: Failed` the pod
//! counts when it has finished or is removed ([`ApplyContext::count_on_finish`]), because only then is the cause of its failure known.

use std::collections::BTreeSet;
use std::sync::Arc;

use model::kinds::job::{GIVEN_UP, is_managed_externally, replaces_only_terminated_pods};
use proto::state::v1::{CreatePods, GiveUp};
use proto::v1::object::Object as Any;
use proto::v1::{Condition, Job, JobSpec, JobStatus, Object, PodStatus};

use super::{ApplyContext, Rejection, RejectionReason, reject, transaction};
use crate::fields::conditions::{self, DISRUPTION_TARGET};
use crate::key::ObjectKey;
use crate::kinds::job::{
    DISCARDED, FinishedPod, POD_FAILURE_POLICY, blocks_replacement, count_finished_pod, is_indexed,
    pending_index_filter, trim_indexes,
};
use crate::record::{CompactStatus, PodRecord, Record, controller_ref};

impl ApplyContext {
    /// Counts a pod that stops being active: it has succeeded or failed, or is being deleted or removed.
    pub(super) fn count_on_deactivation(&mut self, pod: &PodRecord, succeeded: bool) {
        let end = FinishedPod {
            index: pod.index,
            succeeded,
            name_and_status: None,
            time: self.time,
        };
        self.count_in_job(pod, &end, |spec| !replaces_only_terminated_pods(spec));
    }

    /// Counts a changed or removed pod if this change finishes it.
    pub(super) fn count_on_finish(&mut self, key: &ObjectKey, before: &Record, after: Option<&Record>) {
        let (Some(before), after) = (before.pod(), after.and_then(Record::pod)) else {
            return;
        };
        if before.status.finished || after.is_some_and(|pod| !pod.status.finished) {
            return;
        }
        if !self.job_matches(before, replaces_only_terminated_pods) {
            return;
        }
        let status = after.unwrap_or(before).status.decoded();
        let target = conditions::get(&status.conditions, DISRUPTION_TARGET);
        if target.is_some_and(|target| target.reason == DISCARDED) {
            return;
        }
        let end = FinishedPod {
            index: before.index,
            succeeded: after.is_some() && status.phase == "Succeeded",
            name_and_status: Some((format!("{}/{}", key.namespace(), key.name()), &status)),
            time: self.time,
        };
        self.count_in_job(before, &end, |_| true);
    }

    /// Records the reason for a pod's termination, if its Job evaluates that when the pod finishes.
    pub(super) fn mark_disruption_target(
        &mut self,
        key: &ObjectKey,
        pod: &Arc<PodRecord>,
        reason: &str,
    ) -> Arc<PodRecord> {
        if pod.status.finished || !self.job_matches(pod, replaces_only_terminated_pods) {
            return pod.clone();
        }
        let mut marked = pod.as_ref().clone();
        marked.status = with_disruption_target(&pod.status.decoded(), reason, "", &self.time);
        self.store_pod_status(key.clone(), marked);
        let stored = self.state.records.get(key).and_then(Record::pod);
        stored.unwrap_or(pod).clone()
    }

    /// Terminates a pod but keeps it, so that its logs stay readable. It counts when it has finished.
    pub(super) fn terminate_and_keep(&mut self, give_up: &GiveUp) -> Result<(), Rejection> {
        let key = transaction::parse_key(give_up.pod.as_ref())?;
        let Record::Pod(pod) = self.find(&key, &give_up.uid)? else {
            return reject(RejectionReason::Invalid, format!("{key} is not a pod"));
        };
        if !pod.is_active() {
            return Ok(()); // it has finished or is terminating already
        }
        let mut status = pod.status.decoded();
        let condition = Condition {
            r#type: GIVEN_UP.to_owned(),
            status: "True".to_owned(),
            reason: give_up.reason.clone(),
            message: give_up.message.clone(),
            ..Condition::default()
        };
        status.conditions = conditions::merge(&status.conditions, &[condition], &self.time);
        let mut ending = pod.as_ref().clone();
        ending.status = CompactStatus::new(&status);
        self.store_pod(key, ending);
        Ok(())
    }

    /// Returns the Job that counts the pod. An external controller counts the pods of its Jobs itself.
    fn job_of(&self, pod: &PodRecord) -> Option<(&ObjectKey, &Arc<Object>)> {
        let owner = controller_ref(pod.template.owners())?;
        let key = self.state.by_uid.get(owner.uid.as_str())?;
        match self.state.records.get(key)? {
            Record::Whole(object) if job_spec(object).is_some_and(is_managed_externally) => None,
            Record::Whole(object) if matches!(object.object, Some(Any::Job(_))) => Some((key, object)),
            _ => None,
        }
    }

    fn job_matches(&self, pod: &PodRecord, which: fn(&JobSpec) -> bool) -> bool {
        let job = self.job_of(pod).and_then(|(_, object)| job_spec(object));
        job.is_some_and(which)
    }

    fn count_in_job(&mut self, pod: &PodRecord, end: &FinishedPod, which: fn(&JobSpec) -> bool) {
        let Some((key, object)) = self.job_of(pod) else {
            return;
        };
        let none = JobSpec::default();
        if !which(job_spec(object).unwrap_or(&none)) {
            return;
        }
        let (key, mut object) = (key.clone(), Arc::unwrap_or_clone(object.clone()));
        if let Some(Any::Job(job)) = &mut object.object {
            let status = job.status.get_or_insert_default();
            count_finished_pod(job.spec.as_ref().unwrap_or(&none), status, end);
        }
        self.store(key, object);
    }

    /// Requires that each new pod of an Indexed Job has an unfinished index that no other pod has, even in a late command of an old
    /// leader.
    pub(super) fn check_completion_indexes(
        &self,
        key: &ObjectKey,
        owner: &Record,
        create: &CreatePods,
    ) -> Result<(), Rejection> {
        let job = owner.job();
        let indexed = job
            .and_then(|job| job.spec.as_ref())
            .filter(|spec| is_indexed(spec));
        if create
            .pods
            .iter()
            .any(|pod| pod.index.is_some() != indexed.is_some())
        {
            let message = "pods of an Indexed Job must have an index, and other pods must not";
            return reject(RejectionReason::Invalid, message);
        }
        let Some(spec) = indexed else { return Ok(()) };
        let none = JobStatus::default();
        let status = job.and_then(|job| job.status.as_ref()).unwrap_or(&none);
        let pods = self
            .state
            .owned_unfinished(owner.uid())
            .filter_map(|(_, record)| record.pod());
        let there = pods.filter(|pod| blocks_replacement(Some(spec), pod));
        let mut taken: BTreeSet<i32> = there.filter_map(|pod| pod.index).collect();
        let is_pending = pending_index_filter(spec, status);
        let mut new = create.pods.iter().filter_map(|pod| pod.index);
        match new.find(|index| !is_pending(*index) || !taken.insert(*index)) {
            Some(index) => reject(
                RejectionReason::Conflict,
                format!("{key} needs no pod for index {index}"),
            ),
            None => Ok(()),
        }
    }
}

/// Returns a pod's status with a DisruptionTarget condition.
pub(super) fn with_disruption_target(
    status: &PodStatus,
    reason: &str,
    message: &str,
    time: &proto::Timestamp,
) -> CompactStatus {
    let target = Condition {
        r#type: DISRUPTION_TARGET.to_owned(),
        status: "True".to_owned(),
        reason: reason.to_owned(),
        message: message.to_owned(),
        ..Condition::default()
    };
    let mut status = status.clone();
    status.conditions = conditions::merge(&status.conditions, &[target], time);
    CompactStatus::new(&status)
}

fn job_spec(object: &Object) -> Option<&JobSpec> {
    model::object::of::<Job>(object)?.spec.as_ref()
}

/// Keeps the counts that apply maintains, because the writer of a Job's status may have seen fewer finished pods.
pub(super) fn preserve_counts(new: &mut Object, old: &Object) {
    let (Some(Any::Job(new)), Some(Any::Job(old))) = (&mut new.object, &old.object) else {
        return;
    };
    let none = JobStatus::default();
    let counted = old.status.as_ref().unwrap_or(&none);
    let status = new.status.get_or_insert_default();
    status.succeeded = counted.succeeded;
    status.failed = counted.failed;
    status.failed_in_a_row = counted.failed_in_a_row;
    status.last_failure_time = counted.last_failure_time;
    let Some(spec) = old
        .spec
        .as_ref()
        .filter(|spec| is_indexed(spec) || replaces_only_terminated_pods(spec))
    else {
        return;
    };
    if is_indexed(spec) {
        status.completed_indexes.clone_from(&counted.completed_indexes);
        status.failed_indexes.clone_from(&counted.failed_indexes);
        status.index_failures.clone_from(&counted.index_failures);
        trim_indexes(spec, status);
    }
    // Keep a `FailureTarget` condition from a pod failure policy. It is set when the pod is counted, so the writer may not have seen it.
    let target =
        conditions::get(&counted.conditions, "FailureTarget").filter(|it| it.reason == POD_FAILURE_POLICY);
    if let Some(target) = target
        && conditions::get(&status.conditions, "FailureTarget").is_none()
    {
        status.conditions.push(target.clone());
    }
}
