//! A reconciler for simulations, which reacts only to later changes.

use model::Kind;
use state::State;
use state::fit::NodeInfo;

use super::{NodeLiveness, Reconciler};

impl Reconciler {
    /// Like [`Reconciler::from_state`], but assumes that every object has just been reconciled. This saves the full reconcile, whose cost
    /// grows with the number of workloads. An object's timers are unknown until a change affects it.
    pub fn from_settled_state(state: &State, liveness: NodeLiveness, now: i64) -> Reconciler {
        let mut reconciler = Reconciler::from_state(state);
        reconciler.now = now;
        reconciler.basis = Some((state.level(), state.settings().is_some()));
        for (key, _) in state.entries(Kind::Node, None, None) {
            if let Some(node) = NodeInfo::from_state(state, key.name()) {
                reconciler.nodes.insert(key.name().into(), node);
            }
        }
        reconciler.update_liveness(liveness);
        reconciler.triggers.keys.clear();
        reconciler.pending.add(reconciler.classes.with_unscheduled_pods());
        // Only a reconcile would show which workloads wait for a quota, so all candidates count as waiting.
        let workload_kinds = Vec::from_iter(Kind::ALL.into_iter().filter(|kind| kind.creates_pods()));
        for (quota, _) in state.entries(Kind::ResourceQuota, None, None) {
            for kind in &workload_kinds {
                let workloads = state.entries(*kind, Some(quota.namespace()), None);
                let keys = workloads.map(|(key, _)| key.clone());
                reconciler.quota_blocked.extend(keys);
            }
        }
        reconciler
    }
}
