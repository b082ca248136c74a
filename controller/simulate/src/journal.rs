//! Records which objects a simulation changes and why, so that a report costs in proportion to the changes.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::rc::Rc;
use std::sync::Arc;

use model::{Kind, object};
use proto::state::v1::Command;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::operation::Operation as Op;
use proto::v1::{Object, Service};
use state::key::ObjectKey;
use state::node_view::endpoints::selecting_services;
use state::record::{PodRecord, controller_ref};
use state::{BeforeAfter, BlockedEviction, Change, State};

/// The first event that takes a pod out of service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    NodeLost,
    Drained,
    PreemptedBy(ObjectKey),
    /// Its controller or a taint deletes it.
    Deleted,
}

/// The number of ready pods of a workload or a Service over time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReadyPods {
    pub(crate) before: u32,
    pub(crate) lowest: u32,
    pub(crate) now: u32,
}

#[derive(Clone)]
pub(crate) struct Journal {
    /// The state when the journal began.
    pub(crate) before: State,
    /// The ready pods of each workload and Service in `before`.
    ready_before: Rc<HashMap<ObjectKey, u32>>,
    /// The workloads and Services that the simulation has affected.
    pub(crate) ready: BTreeMap<ObjectKey, ReadyPods>,
    /// The pods that were created, changed or removed.
    pub(crate) pods: BTreeMap<ObjectKey, Option<Cause>>,
    /// The pods that the drain has not evicted.
    pub(crate) blocked: BTreeMap<ObjectKey, BlockedEviction>,
    /// The drain has failed before its first eviction.
    pub(crate) is_drain_refused: bool,
    pub(crate) lost_nodes: BTreeSet<String>,
    /// Webhooks or policies would have reviewed new pods.
    pub(crate) skipped_pod_admission: bool,
}

impl Journal {
    pub(crate) fn new(state: &State) -> Self {
        Self {
            before: state.clone(),
            ready_before: Rc::new(count_ready_pods(state)),
            ready: BTreeMap::new(),
            pods: BTreeMap::new(),
            blocked: BTreeMap::new(),
            is_drain_refused: false,
            lost_nodes: BTreeSet::new(),
            skipped_pod_admission: false,
        }
    }

    /// Records the cause of a pod's end, unless an earlier one is known.
    pub(crate) fn record_cause(&mut self, pod: &ObjectKey, cause: Cause) {
        self.pods.entry(pod.clone()).or_default().get_or_insert(cause);
    }

    /// Records an applied command. `state` includes its changes.
    pub(crate) fn record(&mut self, state: &State, command: &Command, changes: &[Change]) {
        self.record_preemptions(command);
        let (mut affected, mut has_new_selector) = (BTreeSet::new(), false);
        for change in changes {
            match change.before_after() {
                BeforeAfter::Pod { key, before, after } => {
                    self.pods.entry(key.clone()).or_default();
                    if before.is_some_and(PodRecord::is_active) && !after.is_some_and(PodRecord::is_active) {
                        self.record_cause(key, Cause::Deleted);
                    }
                    for (pod, step) in [(after, 1), (before, -1)] {
                        let pod = pod.filter(|pod| is_serving(pod));
                        for counter in
                            pod.map_or_else(Vec::new, |pod| counters(state, &self.before, key, pod))
                        {
                            let ready = self.ready_pods(&counter);
                            ready.now = ready.now.saturating_add_signed(step);
                            affected.insert(counter);
                        }
                    }
                }
                BeforeAfter::Whole { before, after } => {
                    has_new_selector |= selector(after).is_some_and(|new| Some(new) != selector(before));
                    let key = after.and_then(ObjectKey::from_object);
                    affected.extend(key.and_then(|key| top_level_workload(state, &self.before, &key)));
                }
            }
        }
        if has_new_selector {
            affected.extend(self.recount_services(state));
        }
        for key in affected {
            let ready = self.ready_pods(&key);
            ready.lowest = ready.lowest.min(ready.now);
        }
    }

    fn record_preemptions(&mut self, command: &Command) {
        let Some(Body::Transaction(transaction)) = &command.kind else {
            return;
        };
        for operation in &transaction.operations {
            if let Some(Op::Preempt(preempt)) = &operation.operation
                && let Some(preemptor) = preempt.pod.as_ref().and_then(ObjectKey::from_proto)
            {
                let victims = preempt.victims.iter().filter_map(|victim| victim.pod.as_ref());
                for victim in victims.filter_map(ObjectKey::from_proto) {
                    self.record_cause(&victim, Cause::PreemptedBy(preemptor.clone()));
                }
            }
        }
    }

    /// Counts the endpoints of all Services again, and returns the Services.
    fn recount_services(&mut self, state: &State) -> Vec<ObjectKey> {
        let counts = count_ready_pods(state);
        let services = state.entries(Kind::Service, None, None);
        let services = Vec::from_iter(services.map(|(key, _)| key.clone()));
        for service in &services {
            self.ready_pods(service).now = counts.get(service).copied().unwrap_or(0);
        }
        services
    }

    fn ready_pods(&mut self, key: &ObjectKey) -> &mut ReadyPods {
        self.ready.entry(key.clone()).or_insert_with(|| {
            let count = self.ready_before.get(key).copied().unwrap_or(0);
            ReadyPods {
                before: count,
                lowest: count,
                now: count,
            }
        })
    }
}

/// Returns the workload that manages a pod. It may be deleted in `state`, and is then found in `earlier`.
pub(crate) fn workload_of(state: &State, earlier: &State, pod: &PodRecord) -> Option<ObjectKey> {
    let uid = pod.template.controller_uid.as_ref()?;
    let owner = [state, earlier]
        .into_iter()
        .find_map(|state| state.object_key_by_uid(uid))?;
    top_level_workload(state, earlier, owner)
}

/// Returns the Deployment of a ReplicaSet, or else the object itself if it manages pods.
fn top_level_workload(state: &State, earlier: &State, key: &ObjectKey) -> Option<ObjectKey> {
    use Kind::{DaemonSet, Deployment, Job, ReplicaSet, ReplicationController, StatefulSet};
    if key.kind != ReplicaSet {
        let is_workload = matches!(
            key.kind,
            Deployment | StatefulSet | DaemonSet | Job | ReplicationController
        );
        return is_workload.then(|| key.clone());
    }
    let set = [state, earlier]
        .into_iter()
        .find_map(|state| state.records().get(key));
    let owner = set.and_then(|set| controller_ref(set.owners()));
    Some(match owner.filter(|owner| owner.kind == Deployment.as_str()) {
        Some(owner) => ObjectKey::new(Deployment, key.namespace(), &owner.name),
        None => key.clone(),
    })
}

fn is_serving(pod: &PodRecord) -> bool {
    pod.status.ready && pod.is_active()
}

fn selector(object: Option<&Object>) -> Option<&BTreeMap<String, String>> {
    Some(&object::of::<Service>(object?)?.spec.as_ref()?.selector)
}

/// Returns the Services and the workload whose ready pods include this pod.
fn counters(state: &State, earlier: &State, key: &ObjectKey, pod: &PodRecord) -> Vec<ObjectKey> {
    let labels = pod.labels(key);
    let services = selecting_services(state, key.namespace(), &labels).cloned();
    services.chain(workload_of(state, earlier, pod)).collect()
}

/// Counts the ready pods of every workload and Service.
fn count_ready_pods(state: &State) -> HashMap<ObjectKey, u32> {
    let pods = state.entries(Kind::Pod, None, None);
    let pods = pods.filter_map(|(key, record)| Some((key, record.pod().filter(|pod| is_serving(pod))?)));
    let (mut pods, mut counts) = (pods.peekable(), HashMap::new());
    while let Some((key, pod)) = pods.next() {
        // The pods of one template are adjacent. Unless they have labels of their own, they have the same counters.
        let is_alike = |(other_key, other): &(&ObjectKey, &Arc<PodRecord>)| {
            Arc::ptr_eq(&pod.template, &other.template)
                && other.ordinal.or(other.index).is_none()
                && key.namespace() == other_key.namespace()
        };
        let mut count = 1;
        while pods.next_if(is_alike).is_some() {
            count += 1;
        }
        for counter in counters(state, state, key, pod) {
            *counts.entry(counter).or_default() += count;
        }
    }
    counts
}
