//! Eviction: a pod is deleted if every PodDisruptionBudget that selects it allows that.

use std::sync::Arc;

use proto::state::v1::Evict;

use super::job::with_disruption_target;
use super::{ApplyContext, Rejection, RejectionReason, reject, transaction};
use crate::key::ObjectKey;
use crate::record::{PodRecord, Record};

impl ApplyContext {
    /// Checks the budgets and deletes the pod in one step, so the second of two concurrent evictions sees the result of the first.
    pub(super) fn evict(&mut self, evict: &Evict) -> Result<(), Rejection> {
        let key = transaction::parse_key(evict.pod.as_ref())?;
        if evict.grace_period_seconds.is_some_and(|seconds| seconds < 0) {
            return reject(RejectionReason::Invalid, "gracePeriodSeconds is below 0");
        }
        let Record::Pod(pod) = self.find(&key, &evict.uid)? else {
            return reject(RejectionReason::Invalid, format!("{key} is not a pod"));
        };
        if let Some(kept) = self.state.pod_eviction_blocker(&key, &pod) {
            return reject(
                RejectionReason::Conflict,
                format!("{key} cannot be evicted: {kept}"),
            );
        }
        self.deleted.push(key.to_proto());
        // Reason and message as in Kubernetes (pkg/registry/core/pod/storage/eviction.go).
        let (reason, message) = ("EvictionByEvictionAPI", "Eviction API: evicting");
        self.disrupt(&key, &pod, reason, message, evict.grace_period_seconds);
        Ok(())
    }

    /// Deletes a pod with a DisruptionTarget condition.
    pub(super) fn disrupt(
        &mut self,
        key: &ObjectKey,
        pod: &Arc<PodRecord>,
        reason: &str,
        message: &str,
        grace: Option<i32>,
    ) {
        let mut pod = pod.as_ref().clone();
        // A terminating pod keeps its existing reason.
        if pod.is_active() {
            pod = self
                .mark_disruption_target(key, &pod.into(), reason)
                .as_ref()
                .clone();
            pod.status = with_disruption_target(&pod.status.decoded(), reason, message, &self.time);
            self.count_on_deactivation(&pod, false);
        }
        self.delete_pod(key, &pod, grace);
    }
}
