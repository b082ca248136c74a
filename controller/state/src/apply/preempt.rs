//! Applies a preemption: it deletes the victims and nominates the node for the pending pod.

use proto::Feature;
use proto::state::v1::Preempt;

use super::{ApplyContext, Rejection, RejectionReason, reject, transaction};
use crate::record::{CompactStatus, Record};
use crate::{OPERATIONS_MAX, event};

impl ApplyContext {
    /// Applies a preemption after validating it, because the scheduler may have seen an older state. Each victim must still exist and have
    /// a lower priority. Its PodDisruptionBudgets must allow the eviction, unless the scheduler chose to violate them.
    pub(super) fn preempt(&mut self, preempt: &Preempt) -> Result<(), Rejection> {
        let key = transaction::parse_key(preempt.pod.as_ref())?;
        let Record::Pod(pod) = self.find(&key, &preempt.uid)? else {
            return reject(RejectionReason::Invalid, format!("{key} is not a pod"));
        };
        if pod.is_bound() || !pod.is_active() {
            return reject(
                RejectionReason::Conflict,
                format!("{key} is not waiting for a node"),
            );
        }
        if preempt.victims.len() > OPERATIONS_MAX {
            return reject(
                RejectionReason::Invalid,
                format!("more than {OPERATIONS_MAX} preemption victims for {key}"),
            );
        }
        for victim in &preempt.victims {
            let other = transaction::parse_key(victim.pod.as_ref())?;
            let Record::Pod(ending) = self.find(&other, &victim.uid)? else {
                return reject(RejectionReason::Invalid, format!("{other} is not a pod"));
            };
            let is_below = ending.template.priority() < pod.template.priority();
            if !is_below || *ending.node != *preempt.node || !ending.is_active() {
                let message = format!(
                    "{other} is not on {}, is already terminating, or has no lower priority than {key}",
                    preempt.node
                );
                return reject(RejectionReason::Conflict, message);
            }
            if !victim.breaks_budget
                && let Some(kept) = self.state.pod_eviction_blocker(&other, &ending)
            {
                return reject(
                    RejectionReason::Conflict,
                    format!("{other} cannot be preempted: {kept}"),
                );
            }
            let preemptor = match self.state.supports(Feature::PreemptorUid) {
                true => event::preemptor_name(&other, &key, &pod.uid),
                false => format!("{}/{}", key.namespace(), key.name()),
            };
            // The reason is Kubernetes' (pkg/apis/core/v1, PodReasonPreemptionByScheduler).
            let message = format!(
                "{preemptor} is more important ({} > {}) and gets its room",
                pod.template.priority(),
                ending.template.priority()
            );
            self.disrupt(&other, &ending, "PreemptionByScheduler", &message, None);
        }
        let mut status = pod.status.decoded();
        if status.nominated_node_name != preempt.node {
            status.nominated_node_name.clone_from(&preempt.node);
            let mut changed = pod.as_ref().clone();
            changed.status = CompactStatus::new(&status);
            self.store_pod_status(key, changed);
        }
        Ok(())
    }
}
