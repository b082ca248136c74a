//! A simulated cluster: the leader's loop, agents that report with a delay, and nodes that stop and resume their heartbeats.

use std::collections::{BTreeMap, BTreeSet};

use proto::state::v1::Command;
use proto::v1::Pod;
use proto::v1::object::Object as Any;
use reconcile::{Batch, Lease, NodeLiveness, Reconciler};
use state::{State, invariant};

use crate::support::*;

/// The default lease length.
pub(crate) const LEASE_MS: i64 = 6000;
/// The simulated time per step.
const STEP_MS: i64 = 500;

pub(crate) struct Cluster {
    pub state: State,
    pub now: i64,
    /// The leader's reconciler, which observes every change.
    reconciler: Reconciler,
    /// Nodes without heartbeats, with the time of their last one.
    last_heartbeats: BTreeMap<String, i64>,
    /// The time that a pod takes to become ready, and to terminate.
    pub start_ms: i64,
    pub termination_ms: i64,
    /// Images whose pods never become ready.
    pub broken_images: BTreeSet<String>,
    /// Selects further pods that never become ready.
    pub is_broken: fn(&State, &Pod) -> bool,
    /// The status that the pods of an image report instead of the usual one.
    pub image_statuses: BTreeMap<String, proto::v1::PodStatus>,
    /// The status that the pods report which start after this time.
    pub new_pod_status: Option<(i64, proto::v1::PodStatus)>,
    /// When the agents first saw each pod, and when they saw its deletion.
    started_at: BTreeMap<String, i64>,
    terminating_since: BTreeMap<String, i64>,
}

impl Cluster {
    pub(crate) fn new(nodes: &[&str]) -> Cluster {
        Cluster::from_state(cluster(), nodes)
    }

    /// Adds nodes to a state that has none.
    pub(crate) fn from_state(state: State, nodes: &[&str]) -> Cluster {
        let mut cluster = Cluster {
            reconciler: Reconciler::from_state(&state),
            state,
            now: 1_000_000,
            last_heartbeats: BTreeMap::new(),
            start_ms: 1000,
            termination_ms: 0,
            broken_images: BTreeSet::new(),
            is_broken: |_, _| false,
            image_statuses: BTreeMap::new(),
            new_pod_status: None,
            started_at: BTreeMap::new(),
            terminating_since: BTreeMap::new(),
        };
        for name in nodes {
            cluster.apply(&join(cluster.now, name));
            cluster.apply(&node_status(
                cluster.now,
                name,
                &[("cpu", "8"), ("memory", "16Gi"), ("pods", "110")],
            ));
        }
        cluster
    }

    /// Applies a command and returns whether it was accepted.
    pub(crate) fn apply(&mut self, command: &Command) -> bool {
        let mut copy = self.state.clone();
        let outcome = self.state.apply(command);
        assert_eq!(copy.apply(command), outcome, "apply is deterministic");
        invariant::check(&self.state).unwrap();
        outcome
            .changes
            .iter()
            .for_each(|change| self.reconciler.observe(change));
        outcome.is_applied()
    }

    pub(crate) fn put(&mut self, object: proto::v1::Object) {
        let command = transaction(self.now, vec![put(object)]);
        let mut copy = self.state.clone();
        assert!(self.apply(&command), "{:?}", copy.apply(&command).reply);
    }

    /// Discards everything that only the leader knows.
    pub(crate) fn change_leader(&mut self) {
        self.reconciler = Reconciler::from_state(&self.state);
    }

    pub(crate) fn stop_heartbeats(&mut self, node: &str) {
        self.last_heartbeats.insert(node.to_owned(), self.now);
    }

    pub(crate) fn resume_heartbeats(&mut self, node: &str) {
        self.last_heartbeats.remove(node);
    }

    pub(crate) fn liveness(&self) -> NodeLiveness {
        let length = i64::from(self.state.lease_ms());
        let lease = |name: &str| match self.last_heartbeats.get(name) {
            Some(last) if last + length <= self.now => Lease::Lost {
                since: last + length,
                past_ms: self.now - last - length,
                drift_ms: length / 4,
            },
            _ => Lease::Live,
        };
        NodeLiveness {
            leases: NodeLiveness::tracked_nodes(&self.state)
                .map(|name| (name.to_owned(), lease(name)))
                .collect(),
            ..NodeLiveness::default()
        }
    }

    /// Runs the leader and every agent once. Returns whether anything changed.
    pub(crate) fn step(&mut self) -> bool {
        self.now += STEP_MS;
        let before = self.state.revision();
        if self.reconciler.revision() != self.state.revision() {
            self.reconciler = Reconciler::from_state(&self.state); // a test has changed the state directly
        }
        self.reconciler.update_liveness(self.liveness());
        for batch in self.reconciler.reconcile_due(&self.state, self.now) {
            self.propose(&batch);
        }
        for batch in self.reconciler.schedule(&self.state, self.now) {
            assert!(self.propose(&batch), "a fresh binding is accepted");
        }
        self.run_agents();
        self.state.revision() != before
    }

    /// Denies the deletions that wait for a review.
    pub(crate) fn deny_deletions(&mut self) {
        for request in self.reconciler.take_deletion_requests() {
            self.reconciler
                .record_deletion_review(request, Err("no".to_owned()), self.now);
        }
    }

    /// Lets every agent with heartbeats report its pods.
    pub(crate) fn run_agents(&mut self) {
        let names: Vec<String> = self
            .state
            .nodes()
            .map(|n| n.metadata.as_ref().unwrap().name.clone())
            .collect();
        for name in &names {
            if self.last_heartbeats.contains_key(name) {
                continue;
            }
            let pods: Vec<Pod> = self.state.pods_on(name).collect();
            for pod in pods {
                self.report_pod(name, &pod);
            }
        }
    }

    fn propose(&mut self, batch: &Batch) -> bool {
        let applied = self.apply(&batch.command);
        if !applied {
            self.reconciler.record_failure(batch, self.now);
        }
        applied
    }

    /// Reports the status of one pod.
    fn report_pod(&mut self, node: &str, pod: &Pod) {
        let metadata = pod.metadata.as_ref().unwrap();
        if metadata.deletion_timestamp.is_some() {
            let since = *self
                .terminating_since
                .entry(metadata.uid.clone())
                .or_insert(self.now);
            if self.now < since + self.termination_ms {
                return;
            }
            self.apply(&report_by_uid(self.now, &metadata.uid, node, None, true));
            return;
        }
        let seen = *self.started_at.entry(metadata.uid.clone()).or_insert(self.now);
        let image = &pod.spec.as_ref().unwrap().containers[0].image;
        let ready = self.now >= seen + self.start_ms
            && !self.broken_images.contains(image)
            && !(self.is_broken)(&self.state, pod);
        let new = self.new_pod_status.as_ref().filter(|(time, _)| seen > *time);
        let status = self
            .image_statuses
            .get(image)
            .or(new.map(|(_, status)| status))
            .cloned();
        self.apply(&report_by_uid(
            self.now,
            &metadata.uid,
            node,
            status.or(Some(running(ready))),
            false,
        ));
    }

    /// Steps until nothing has changed for longer than any timer. `each` is called after every step.
    pub(crate) fn converge(&mut self, mut each: impl FnMut(&Cluster)) {
        let mut quiet = 0;
        for _ in 0..2000 {
            quiet = if self.step() { 0 } else { quiet + 1 };
            each(self);
            if quiet > 30 + self.termination_ms / STEP_MS {
                self.assert_converged();
                return;
            }
        }
        panic!("the cluster never converges");
    }

    /// Asserts that neither the incremental nor a full reconcile finds anything to do.
    fn assert_converged(&self) {
        let mut reconciler = self.reconciler.clone();
        assert_eq!(reconciler.next_batches(&self.state, self.now), []);
        assert_eq!(reconciler.mismatch_with_rebuild(&self.state), None);
        assert_eq!(full_reconcile(&self.state, self.now, &self.liveness()), []);
        assert_eq!(full_schedule(&self.state, self.now).0, []);
    }

    pub(crate) fn pods(&self) -> Vec<Pod> {
        let pods = self.state.list(model::Kind::Pod, None, None);
        pods.filter_map(|object| match object.object {
            Some(Any::Pod(pod)) => Some(*pod),
            _ => None,
        })
        .collect()
    }

    /// Counts the pods that are not terminating, and the ready ones among them.
    pub(crate) fn active_and_ready(&self) -> (usize, usize) {
        let pods = self.pods();
        let active = pods
            .iter()
            .filter(|pod| pod.metadata.as_ref().unwrap().deletion_timestamp.is_none());
        let ready = |pod: &&Pod| {
            let conditions = &pod.status.as_ref().unwrap().conditions;
            conditions
                .iter()
                .any(|condition| condition.r#type == "Ready" && condition.status == "True")
        };
        (active.clone().count(), active.filter(ready).count())
    }

    /// Counts the pods on each node.
    pub(crate) fn pods_per_node(&self) -> BTreeMap<String, usize> {
        let mut spread = BTreeMap::new();
        for pod in self.pods() {
            *spread.entry(pod.spec.unwrap().node_name).or_default() += 1;
        }
        spread
    }

    pub(crate) fn images(&self) -> BTreeSet<String> {
        self.pods()
            .iter()
            .map(|pod| pod.spec.as_ref().unwrap().containers[0].image.clone())
            .collect()
    }
}
