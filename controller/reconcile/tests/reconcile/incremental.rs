//! The incremental reconciler: it reaches the same result as a full reconcile, and misses no change.

mod random_events;
mod schedule_at_creation;

use std::collections::BTreeMap;

use model::object::{self, from};
use proptest::prelude::*;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Command, DeleteOp, Scale};
use proto::v1::object::Object as Any;
use proto::v1::{
    ContainerPort, ContainerStatus, Deployment, DeploymentStrategy, Event, Job, JobSpec, ObjectMeta, Pod,
    PodStatus, PriorityClass,
};
use reconcile::{Lease, NodeLiveness, Reconciler};
use state::{SCHEMA_LEVEL, State, invariant};

use self::random_events::{Incident, NODES, any_incident};
use crate::affinity::with_spec;
use crate::daemon_set::daemon_set_variant;
use crate::disruption_budget::{BudgetLimit, budget, evict};
use crate::properties::any_command;
use crate::quota::{limit_range, quota};
use crate::replication_controller::controller;
use crate::service::service_of_type;
use crate::support::*;
use crate::taints::toleration;

/// Idle turns after which the cluster counts as converged; longer than every timer except a rollout's deadline.
const IDLE_TURNS: usize = 70;

/// A simulated leader. It runs a full reconcile only when it starts.
pub(crate) struct Leader {
    pub(crate) state: State,
    reconciler: Reconciler,
    pub(crate) now: i64,
    /// Nodes without heartbeats, and since when.
    pub(crate) lost_nodes: BTreeMap<String, i64>,
    events: Vec<Event>,
}

impl Leader {
    fn new(state: State) -> Leader {
        Leader {
            reconciler: Reconciler::from_state(&state),
            state,
            now: 1_000_000,
            lost_nodes: BTreeMap::new(),
            events: Vec::new(),
        }
    }

    pub(crate) fn with_nodes(nodes: &[&str]) -> Leader {
        Leader::at_level(SCHEMA_LEVEL, nodes)
    }

    fn at_level(level: u32, nodes: &[&str]) -> Leader {
        let mut leader = Leader::new(cluster());
        raise_level(&mut leader.state, level);
        for name in nodes {
            leader.apply(&join(leader.now, name));
            leader.apply(&node_status(
                leader.now,
                name,
                &[("cpu", "2"), ("memory", "4Gi"), ("pods", "6")],
            ));
        }
        leader.run(vec![put(from(service_of_type(
            "entrance",
            "LoadBalancer",
            "10.96.1.1",
        )))]);
        leader
    }

    pub(crate) fn apply(&mut self, command: &Command) -> bool {
        let outcome = self.state.apply(command);
        invariant::check(&self.state).unwrap();
        match outcome.replaced {
            true => self.reconciler = Reconciler::from_state(&self.state),
            false => outcome
                .changes
                .iter()
                .for_each(|change| self.reconciler.observe(change)),
        }
        outcome.is_applied()
    }

    pub(crate) fn run(&mut self, operations: Vec<Op>) -> bool {
        self.apply(&transaction(self.now, operations))
    }

    fn liveness(&self) -> NodeLiveness {
        let lease = |name: &str| match self.lost_nodes.get(name) {
            Some(since) => Lease::Lost {
                since: *since,
                past_ms: self.now - since,
                drift_ms: 1500,
            },
            None => Lease::Live,
        };
        let leases = NodeLiveness::tracked_nodes(&self.state).map(|name| (name.to_owned(), lease(name)));
        NodeLiveness {
            leases: leases.collect(),
            ..NodeLiveness::default()
        }
    }

    pub(crate) fn set_terminated_pod_gc_threshold(&mut self, threshold: usize) {
        self.reconciler.set_terminated_pod_gc_threshold(threshold);
    }

    /// Returns the time of the next work.
    pub(crate) fn next_due(&self) -> Option<i64> {
        self.reconciler.next_due()
    }

    /// Runs one turn. Returns whether it proposed anything.
    pub(crate) fn run_turn(&mut self) -> bool {
        self.run_turn_with_race(|_| {})
    }

    /// Runs one turn, with `meanwhile` between the decision and its application.
    fn run_turn_with_race(&mut self, meanwhile: impl FnOnce(&mut Self)) -> bool {
        self.reconciler.update_liveness(self.liveness());
        let batches = self.reconciler.next_batches(&self.state, self.now);
        meanwhile(self);
        for batch in &batches {
            match self.apply(&batch.command) {
                true => self.events.extend(batch.clone().into_events()),
                false => self.reconciler.record_failure(batch, self.now),
            }
        }
        !batches.is_empty()
    }

    /// Runs until nothing changes, then asserts that a full reconcile finds nothing to do.
    pub(crate) fn converge(&mut self) {
        let mut quiet = 0;
        for _ in 0..5000 {
            let before = self.state.revision();
            while self.run_turn() && self.state.revision() != before {}
            quiet = if self.state.revision() == before {
                quiet + 1
            } else {
                0
            };
            if quiet > IDLE_TURNS {
                return self.assert_nothing_missed();
            }
            let due = self.reconciler.next_due().unwrap_or(i64::MAX);
            if due == i64::MAX {
                return self.assert_nothing_missed();
            }
            self.now = due.max(self.now + 10);
        }
        panic!("the cluster never converges");
    }

    fn assert_nothing_missed(&self) {
        assert_eq!(self.reconciler.mismatch_with_rebuild(&self.state), None);
        let mut rebuilt = Reconciler::from_state(&self.state);
        rebuilt.update_liveness(self.liveness());
        let mut copy = self.state.clone();
        for batch in rebuilt
            .reconcile_due(&self.state, self.now)
            .iter()
            .chain(&rebuilt.schedule(&self.state, self.now))
        {
            copy.apply(&batch.command);
            // Only steps that are always rejected may remain.
            assert_eq!(copy.revision(), self.state.revision(), "missed: {batch:#?}");
        }
    }

    /// Takes the events since the last call, as (kind, reason, message).
    pub(crate) fn take_events(&mut self) -> Vec<(String, String, String)> {
        let events = std::mem::take(&mut self.events).into_iter();
        let told = events.map(|event| (event.involved_object.unwrap().kind, event.reason, event.message));
        told.collect()
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 150, failure_persistence: None, ..ProptestConfig::default() })]

    /// Random use of a cluster: scaling, rollouts, lack of capacity, and nodes that join and leave.
    #[test]
    fn incremental_reconcile_misses_no_change(incidents in prop::collection::vec(any_incident(), 1..60)) {
        let mut leader = Leader::with_nodes(&NODES);
        for incident in &incidents {
            leader.apply_incident(incident);
        }
        leader.converge();
    }

    /// Decisions may be outdated when they are applied.
    #[test]
    fn outdated_decisions_miss_no_change(incidents in prop::collection::vec((any_incident(), 0..3), 1..40)) {
        let mut leader = Leader::with_nodes(&NODES);
        for (incident, turns) in &incidents {
            for _ in 0..*turns {
                leader.run_turn();
            }
            match incident {
                Incident::Turns(_) | Incident::Converge => leader.apply_incident(incident),
                _ => drop(leader.run_turn_with_race(|leader| leader.apply_incident(incident))),
            }
        }
        leader.converge();
    }

    /// Arbitrary commands, including invalid ones.
    #[test]
    fn arbitrary_commands_miss_no_change(
        commands in prop::collection::vec((any_command(), prop::bool::weighted(0.2)), 1..50),
        lost in any::<bool>(),
    ) {
        let mut leader = Leader::new(cluster());
        leader.apply(&join(0, "n1"));
        if lost {
            leader.lost_nodes = ["n1", "a", "b"].map(|name| (name.to_owned(), 0)).into();
        }
        for (command, rests) in &commands {
            leader.apply(command);
            if *rests {
                leader.converge();
            }
        }
        leader.converge();
    }
}

/// One full node, on which pods of high priority wait for their victims while a DaemonSet's pod is pending.
fn leader_with_waiting_preemptors() -> Leader {
    let deploy = |name, replicas, shape| Incident::Deploy {
        name,
        replicas,
        image: 0,
        shape,
    };
    let mut leader = Leader::with_nodes(&NODES);
    for incident in [
        Incident::Converge,
        Incident::Class { deleted: false },
        Incident::DeleteNode(1),
        Incident::DeleteNode(2),
        Incident::DeleteNode(3),
        Incident::LimitRange(Some(1)),
        deploy(0, 5, 0),
        Incident::Daemon { image: 0, shape: 1 },
        Incident::Converge,
        deploy(2, 6, 5),
        Incident::Converge,
    ] {
        leader.apply_incident(&incident);
    }
    leader
}

fn count_nominated_pods(leader: &Leader) -> usize {
    let pods = leader.state.entries(model::Kind::Pod, None, None);
    pods.filter_map(|(_, record)| record.pod()?.nominated_node())
        .count()
}

#[test]
fn waiting_preemptor_reserves_its_capacity_once() {
    let leader = leader_with_waiting_preemptors();
    assert_ne!(count_nominated_pods(&leader), 0);
    leader.assert_nothing_missed();
}

// As in kube-scheduler's `PodEligibleToPreemptOthers`, for a nominated node that is `UnschedulableAndUnresolvable`.
#[test]
fn preemptor_stops_waiting_for_a_cordoned_node() {
    let mut leader = leader_with_waiting_preemptors();
    leader.cordon("n1", true);
    leader.converge();
    assert_eq!(count_nominated_pods(&leader), 0);
}

#[test]
fn irrelevant_status_report_triggers_no_reconcile() {
    let mut leader = Leader::with_nodes(&["n1"]);
    leader.run(vec![put(from(deployment("web", 1, "web:1")))]);
    leader.converge();
    let pod = leader.pod(0).unwrap().metadata.unwrap();
    leader.apply(&report_by_uid(
        leader.now,
        &pod.uid,
        "n1",
        Some(running(true)),
        false,
    ));
    assert_eq!(
        leader.reconciler.next_due(),
        Some(i64::MIN),
        "it was not ready before"
    );
    leader.converge();
    let more = PodStatus {
        message: "says more".to_owned(),
        ..running(true)
    };
    let revision = leader.state.revision();
    leader.apply(&report_by_uid(leader.now, &pod.uid, "n1", Some(more), false));
    assert_ne!(leader.state.revision(), revision);
    assert_eq!(leader.reconciler.next_due(), None);
}

#[test]
fn rejected_batch_is_retried_with_exponential_backoff() {
    let mut leader = Leader::with_nodes(&["n1"]);
    leader.run(vec![put(from(pod("a"))), put(from(pod("b")))]);
    leader.converge();
    leader.run(vec![delete("Pod", "a")]);
    leader.run(vec![put(from(deployment("web", 1, "web:1")))]);
    leader.reconciler.update_liveness(leader.liveness());
    let mut waits = Vec::new();
    for _ in 0..10 {
        let batches = loop {
            let batches = leader.reconciler.next_batches(&leader.state, leader.now);
            if !batches.is_empty() {
                break batches;
            }
            leader.now += 1;
        };
        let since = leader.now;
        batches
            .iter()
            .for_each(|batch| leader.reconciler.record_failure(batch, since));
        assert_eq!(leader.reconciler.next_batches(&leader.state, since), []);
        waits.push(leader.reconciler.next_due().unwrap() - since);
    }
    assert_eq!(waits, [10, 20, 40, 80, 160, 320, 640, 1000, 1000, 1000]);
}

#[test]
fn capacity_of_a_rejected_binding_goes_to_a_pending_pod() {
    let mut leader = Leader::with_nodes(&["n1"]);
    // Each pod is in its own class, and the node fits one.
    for name in ["a", "b", "c"] {
        let spec = Some(pod_spec(name, &[("cpu", "1500m")]));
        leader.run(vec![put(from(Pod { spec, ..pod(name) }))]);
        leader.converge();
    }
    leader.run(vec![delete("Pod", "a")]);
    leader.apply(&report_by_uid(leader.now, &uid("a"), "n1", None, true));
    // The reason of `c` does not change, so only the rejection can wake it.
    assert!(leader.run_turn_with_race(|leader| assert!(leader.run(vec![delete("Pod", "b")]))));
    leader.converge();
    assert_eq!(get_pod(&leader.state, "c").spec.unwrap().node_name, "n1");
}

#[test]
fn rejected_binding_is_not_retried_at_once() {
    let mut leader = Leader::with_nodes(&["n1"]);
    leader.converge();
    // Both pods are in one class, and the node fits one.
    let spec = Some(pod_spec("app", &[("cpu", "1500m")]));
    let alike = |name| {
        put(from(Pod {
            spec: spec.clone(),
            ..pod(name)
        }))
    };
    leader.run(vec![alike("a"), alike("b")]);
    leader.reconciler.update_liveness(leader.liveness());
    let batches = leader.reconciler.schedule(&leader.state, leader.now);
    assert_eq!(
        (batches.len(), leader.reconciler.unschedulable_reasons().count()),
        (1, 1)
    );
    leader.reconciler.record_failure(&batches[0], leader.now);
    assert_eq!(leader.reconciler.schedule(&leader.state, leader.now), []);
    assert_eq!(leader.reconciler.mismatch_with_rebuild(&leader.state), None);
    leader.converge();
    assert_eq!(get_pod(&leader.state, "a").spec.unwrap().node_name, "n1");
}

type EventSummary = (String, String, String);

fn reasons<'a>(events: &'a [EventSummary], kind: &str) -> Vec<&'a str> {
    let of_kind = events.iter().filter(|(of, _, _)| of == kind);
    of_kind.map(|(_, reason, _)| reason.as_str()).collect()
}

#[test]
fn deployment_events_match_kubernetes() {
    let mut leader = Leader::with_nodes(&[]);
    leader.run(vec![put(from(deployment("web", 2, "web:1")))]);
    leader.converge();
    let events = leader.take_events();
    assert_eq!(reasons(&events, "Deployment"), ["ScalingReplicaSet"]);
    assert!(events[0].2.starts_with("Scaled up replica set web-") && events[0].2.ends_with(" from 0 to 2"));
    assert_eq!(reasons(&events, "ReplicaSet"), ["SuccessfulCreate"; 2]);
    assert_eq!(reasons(&events, "Pod"), ["FailedScheduling"; 2], "{events:?}");
    leader.apply(&join(leader.now, "n1"));
    leader.apply(&node_status(leader.now, "n1", &[("cpu", "4")]));
    leader.converge();
    let events = leader.take_events();
    assert_eq!(reasons(&events, "Node"), ["NodeReady"]);
    assert_eq!(reasons(&events, "Pod"), ["Scheduled"; 2]);
    let assigned = events
        .iter()
        .find(|(_, reason, _)| reason == "Scheduled")
        .unwrap();
    assert!(assigned.2.starts_with("Successfully assigned default/web-") && assigned.2.ends_with(" to n1"));
    leader.run(vec![put(from(deployment("web", 1, "web:1")))]);
    leader.converge();
    let events = leader.take_events();
    assert_eq!(reasons(&events, "Deployment"), ["ScalingReplicaSet"]);
    assert_eq!(reasons(&events, "ReplicaSet"), ["SuccessfulDelete"]);
}

#[test]
fn many_created_pods_are_summarized_in_one_event() {
    let mut leader = Leader::with_nodes(&[]);
    leader.run(vec![put(from(deployment("web", 300, "web:1")))]);
    leader.converge();
    let events = leader.take_events();
    assert_eq!(reasons(&events, "ReplicaSet").len(), 11);
    assert!(
        events
            .iter()
            .any(|(_, _, message)| message == "Created 290 more pods")
    );
}

#[test]
fn scheduled_events_are_limited_per_turn() {
    let mut leader = Leader::with_nodes(&["n1"]);
    leader.apply(&node_status(leader.now, "n1", &[("pods", "600")]));
    leader.run(vec![put(from(deployment("web", 600, "web:1")))]);
    leader.converge();
    assert!(!leader.state.has_unbound_pods());
    assert_eq!(reasons(&leader.take_events(), "Pod"), ["Scheduled"; 500]);
}

#[test]
fn failed_scheduling_events_are_limited_but_conditions_are_not() {
    let mut leader = Leader::with_nodes(&["n1"]);
    leader.apply(&node_status(leader.now, "n1", &[("pods", "500")]));
    leader.converge();
    // All are scheduled in one turn, and the bindings come first.
    for hundred in 0..11 {
        let pods = (0..100).map(|number| put(from(pod(&format!("p-{hundred}-{number}")))));
        assert!(leader.run(pods.collect()));
    }
    leader.converge();
    let events = leader.take_events();
    let count = |reason| reasons(&events, "Pod").iter().filter(|it| **it == reason).count();
    assert_eq!([count("Scheduled"), count("FailedScheduling")], [500, 500]);
    let pods = leader.state.list(model::Kind::Pod, None, None);
    let conditions = pods.flat_map(|pod| object::into::<Pod>(pod).unwrap().status.unwrap().conditions);
    assert_eq!(conditions.filter(|it| it.reason == "Unschedulable").count(), 600);
}

#[test]
fn lost_node_and_its_pods_get_events() {
    let mut leader = Leader::with_nodes(&["n1", "n2", "n3"]);
    leader.run(vec![put(from(deployment("web", 3, "web:1")))]);
    leader.converge();
    leader.take_events();
    leader.lost_nodes.insert("n1".to_owned(), leader.now);
    leader.converge();
    let events = leader.take_events();
    assert_eq!(reasons(&events, "Node"), ["NodeNotReady"]);
    assert!(reasons(&events, "Pod").contains(&"NodeLost"), "{events:?}");
}
