//! The leader's loop that collects evidence for managed rollouts from the nodes: the requests of canaries, and the logs of failed pods.
//!
//! It only writes the evidence into `status.rollout`. The reconcilers decide ([`reconcile::rollout`]), and they never wait long for it.

mod logs;
mod ports;
mod traffic;

use std::collections::BTreeSet;

use identity::authorities::Authorities;
use leader::Write;
use model::Kind;
use model::rollout::{self, Phase};
use nodes::events::Events;
use nodes::node_calls::{Call, NodeCalls};
use proto::v1::{Object, RolloutStatus};
use raft::{CommitError, StateChange, Term};
use rpc::v1::open;
use state::key::ObjectKey;
use state::rbac::{ADMINS, RbacUser};
use state::record::Record;
use state::{BeforeAfter, State};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::watch;
use tonic::Status;

/// The attempts to write evidence while the reconciler keeps changing the status.
const ATTEMPTS_MAX: u32 = 4;
/// The caller of the calls to nodes, which a relaying member authorizes again.
const USER: &str = "system:bulkhead:rollout-controller";

/// The workloads whose rollout is in one phase.
type Workloads = BTreeSet<ObjectKey>;

/// The handles that the loop uses.
pub(crate) struct EvidenceCollector {
    pub(crate) term: Term,
    pub(crate) calls: NodeCalls,
    pub(crate) authorities: Authorities,
    pub(crate) events: Events,
}

impl EvidenceCollector {
    /// Runs the loop for one term.
    pub(crate) async fn run(self) {
        let [canaries, failed] = std::array::from_fn(|_| watch::Sender::new(Workloads::new()));
        tokio::select! {
            biased;
            () = self.track([(Phase::Canary, &canaries), (Phase::Failed, &failed)]) => {}
            () = self.count_canary_requests(canaries.subscribe()) => {}
            () = self.collect_logs(failed.subscribe()) => {}
        }
    }

    /// Keeps each set equal to the workloads in its phase, until Raft stops.
    async fn track(&self, sets: [(Phase, &watch::Sender<Workloads>); 2]) {
        // Subscribe before reading the state, so that no change is missed.
        let mut changes = self.term.node.changes();
        let mut received = Ok(StateChange::Replaced);
        loop {
            match received {
                Ok(StateChange::Transactions(all)) => {
                    for change in all.iter().flatten() {
                        if let BeforeAfter::Whole { before, after } = change.before_after() {
                            sets.iter()
                                .for_each(|(phase, set)| record_change(set, *phase, before, after));
                        }
                    }
                }
                Ok(StateChange::Replaced) | Err(RecvError::Lagged(_)) => {
                    let state = self.term.node.local_state();
                    for (phase, set) in sets {
                        set.send_replace(workloads_in_phase(&state, phase));
                    }
                }
                Err(RecvError::Closed) => return,
            }
            received = changes.recv().await;
        }
    }

    async fn call_node(&self, node: &str, call: open::Call, pod_uid: &str) -> Result<Call, Status> {
        let user = RbacUser::authenticated(USER, &[ADMINS.to_owned()]);
        self.calls.open(&user, node, call, pod_uid).await
    }

    /// Changes `status.rollout` of a workload. `change` returns false if the evidence no longer applies.
    async fn update_status(&self, key: &ObjectKey, change: &(dyn Fn(&mut RolloutStatus) -> bool + Sync)) {
        for _ in 0..ATTEMPTS_MAX {
            let Some(mut workload) = self.term.node.local_state().get(&key.to_proto()) else {
                return;
            };
            let status = rollout::status_mut(&mut workload).and_then(|status| status.as_deref_mut());
            if !status.is_some_and(change) {
                return;
            }
            match self.term.commit(Write::status(workload).into()).await {
                Ok(()) => return,
                Err(CommitError::Rejected(reply)) => {
                    tracing::debug!(%key, ?reply, "the evidence for a rollout was rejected")
                }
                Err(cause) => {
                    return tracing::info!(%key, %cause, "the evidence for a rollout was not confirmed");
                }
            }
        }
    }
}

fn is_in_phase(object: &Object, phase: Phase) -> bool {
    rollout::status(object).is_some_and(|status| Phase::from_status(status) == phase)
}

fn workloads_in_phase(state: &State, phase: Phase) -> Workloads {
    let kinds = [Kind::Deployment, Kind::StatefulSet, Kind::DaemonSet];
    let all = kinds.into_iter().flat_map(|kind| state.entries(kind, None, None));
    let found =
        all.filter(|(_, record)| matches!(record, Record::Whole(object) if is_in_phase(object, phase)));
    found.map(|(key, _)| key.clone()).collect()
}

fn record_change(
    set: &watch::Sender<Workloads>,
    phase: Phase,
    before: Option<&Object>,
    after: Option<&Object>,
) {
    let [was, is] = [before, after].map(|side| side.filter(|object| is_in_phase(object, phase)));
    if let Some(key) = is.or(was).and_then(ObjectKey::from_object) {
        set.send_if_modified(|set| {
            if is.is_some() {
                set.insert(key)
            } else {
                set.remove(&key)
            }
        });
    }
}

/// Returns the rollout status of a workload.
fn stored_status<'a>(state: &'a State, key: &ObjectKey) -> Option<&'a RolloutStatus> {
    match state.records().get(key)? {
        Record::Whole(object) => rollout::status(object),
        Record::Pod(_) => None,
    }
}
