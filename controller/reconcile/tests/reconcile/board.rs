//! The incremental reconciler: it reaches the same result as a full reconcile, and misses no change.

mod births;
mod incident;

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
use reconcile::{Board, Lease, World};
use state::{SCHEMA_LEVEL, State, invariant};

use self::incident::{Incident, NODES, any_incident};
use crate::affinity::with_spec;
use crate::budget::{Bound, budget, evict};
use crate::daemon_set::daemon_of;
use crate::properties::any_command;
use crate::quota::{bounds, quota};
use crate::replication_controller::controller;
use crate::service::balanced;
use crate::support::*;
use crate::taints::toleration;

/// Idle turns after which the cluster counts as converged; longer than every timer except a rollout's deadline.
const QUIET: usize = 70;

/// A simulated leader. It runs a full reconcile only when it starts.
pub(crate) struct Leader {
    pub(crate) state: State,
    board: Board,
    pub(crate) now: i64,
    /// Nodes without heartbeats, and since when.
    pub(crate) silent: BTreeMap<String, i64>,
    events: Vec<Event>,
}

impl Leader {
    fn new(state: State) -> Leader {
        Leader {
            board: Board::of(&state),
            state,
            now: 1_000_000,
            silent: BTreeMap::new(),
            events: Vec::new(),
        }
    }

    pub(crate) fn with_nodes(nodes: &[&str]) -> Leader {
        Leader::at_level(SCHEMA_LEVEL, nodes)
    }

    fn at_level(level: u32, nodes: &[&str]) -> Leader {
        let mut leader = Leader::new(cluster());
        raise(&mut leader.state, level);
        for name in nodes {
            leader.apply(&join(leader.now, name));
            leader.apply(&node_status(
                leader.now,
                name,
                &[("cpu", "2"), ("memory", "4Gi"), ("pods", "6")],
            ));
        }
        leader.run(vec![put(from(balanced("entrance", "LoadBalancer", "10.96.1.1")))]);
        leader
    }

    pub(crate) fn apply(&mut self, command: &Command) -> bool {
        let outcome = self.state.apply(command);
        invariant::check(&self.state).unwrap();
        match outcome.replaced {
            true => self.board = Board::of(&self.state),
            false => outcome
                .changes
                .iter()
                .for_each(|change| self.board.follow(change)),
        }
        outcome.applied()
    }

    pub(crate) fn run(&mut self, operations: Vec<Op>) -> bool {
        self.apply(&transaction(self.now, operations))
    }

    fn world(&self) -> World {
        let lease = |name: &str| match self.silent.get(name) {
            Some(since) => Lease::Lost {
                since: *since,
                past_ms: self.now - since,
            },
            None => Lease::Live,
        };
        let leases = World::nodes(&self.state).map(|name| (name.to_owned(), lease(name)));
        World {
            leases: leases.collect(),
            ..World::default()
        }
    }

    pub(crate) fn set_terminated_pod_gc_threshold(&mut self, threshold: usize) {
        self.board.set_terminated_pod_gc_threshold(threshold);
    }

    /// Returns the time of the next work.
    pub(crate) fn due(&self) -> Option<i64> {
        self.board.due()
    }

    /// Runs one turn. Returns whether it proposed anything.
    pub(crate) fn turn(&mut self) -> bool {
        self.overtaken_turn(|_| {})
    }

    /// Runs one turn, with `meanwhile` between the decision and its application.
    fn overtaken_turn(&mut self, meanwhile: impl FnOnce(&mut Self)) -> bool {
        self.board.hear(self.world());
        let batches = self.board.next(&self.state, self.now);
        meanwhile(self);
        for batch in &batches {
            match self.apply(&batch.command) {
                true => self.events.extend(batch.clone().into_events()),
                false => self.board.refused(batch, self.now),
            }
        }
        !batches.is_empty()
    }

    /// Runs until nothing changes, then asserts that a full reconcile finds nothing to do.
    pub(crate) fn rest(&mut self) {
        let mut quiet = 0;
        for _ in 0..5000 {
            let before = self.state.revision();
            while self.turn() && self.state.revision() != before {}
            quiet = if self.state.revision() == before {
                quiet + 1
            } else {
                0
            };
            if quiet > QUIET {
                return self.check();
            }
            let due = self.board.due().unwrap_or(i64::MAX);
            if due == i64::MAX {
                return self.check();
            }
            self.now = due.max(self.now + 10);
        }
        panic!("the cluster never converges");
    }

    fn check(&self) {
        assert_eq!(self.board.differs(&self.state), None);
        let mut anew = Board::of(&self.state);
        anew.hear(self.world());
        let mut copy = self.state.clone();
        for batch in anew
            .plan(&self.state, self.now)
            .iter()
            .chain(&anew.place(&self.state, self.now))
        {
            copy.apply(&batch.command);
            // Only steps that are always rejected may remain.
            assert_eq!(copy.revision(), self.state.revision(), "missed: {batch:#?}");
        }
    }

    /// Takes the events since the last call, as (kind, reason, message).
    pub(crate) fn told(&mut self) -> Vec<(String, String, String)> {
        let events = std::mem::take(&mut self.events).into_iter();
        let told = events.map(|event| (event.involved_object.unwrap().kind, event.reason, event.message));
        told.collect()
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 150, failure_persistence: None, ..ProptestConfig::default() })]

    /// Random use of a cluster: scaling, rollouts, lack of capacity, and nodes that join and leave.
    #[test]
    fn who_follows_changes_overlooks_nothing(incidents in prop::collection::vec(any_incident(), 1..60)) {
        let mut leader = Leader::with_nodes(&NODES);
        for incident in &incidents {
            leader.happen(incident);
        }
        leader.rest();
    }

    /// Decisions may be outdated when they are applied.
    #[test]
    fn who_is_overtaken_overlooks_nothing(incidents in prop::collection::vec((any_incident(), 0..3), 1..40)) {
        let mut leader = Leader::with_nodes(&NODES);
        for (incident, turns) in &incidents {
            for _ in 0..*turns {
                leader.turn();
            }
            match incident {
                Incident::Turns(_) | Incident::Rest => leader.happen(incident),
                _ => drop(leader.overtaken_turn(|leader| leader.happen(incident))),
            }
        }
        leader.rest();
    }

    /// Arbitrary commands, including invalid ones.
    #[test]
    fn whatever_comes_nothing_is_overlooked(
        commands in prop::collection::vec((any_command(), prop::bool::weighted(0.2)), 1..50),
        lost in any::<bool>(),
    ) {
        let mut leader = Leader::new(cluster());
        leader.apply(&join(0, "n1"));
        if lost {
            leader.silent = ["n1", "a", "b"].map(|name| (name.to_owned(), 0)).into();
        }
        for (command, rests) in &commands {
            leader.apply(command);
            if *rests {
                leader.rest();
            }
        }
        leader.rest();
    }
}

#[test]
fn a_report_that_changes_nothing_that_counts_wakes_nobody() {
    let mut leader = Leader::with_nodes(&["n1"]);
    leader.run(vec![put(from(deployment("web", 1, "web:1")))]);
    leader.rest();
    let pod = leader.pod(0).unwrap().metadata.unwrap();
    leader.apply(&report_by_uid(
        leader.now,
        &pod.uid,
        "n1",
        Some(running(true)),
        false,
    ));
    assert_eq!(leader.board.due(), Some(i64::MIN), "it was not ready before");
    leader.rest();
    let more = PodStatus {
        message: "says more".to_owned(),
        ..running(true)
    };
    let revision = leader.state.revision();
    leader.apply(&report_by_uid(leader.now, &pod.uid, "n1", Some(more), false));
    assert_ne!(leader.state.revision(), revision);
    assert_eq!(leader.board.due(), None);
}

#[test]
fn what_is_refused_is_tried_again_ever_later_and_by_itself() {
    let mut leader = Leader::with_nodes(&["n1"]);
    leader.run(vec![put(from(pod("a"))), put(from(pod("b")))]);
    leader.rest();
    leader.run(vec![delete("Pod", "a")]);
    leader.run(vec![put(from(deployment("web", 1, "web:1")))]);
    leader.board.hear(leader.world());
    let mut waits = Vec::new();
    for _ in 0..10 {
        let batches = loop {
            let batches = leader.board.next(&leader.state, leader.now);
            if !batches.is_empty() {
                break batches;
            }
            leader.now += 1;
        };
        let since = leader.now;
        batches
            .iter()
            .for_each(|batch| leader.board.refused(batch, since));
        assert_eq!(leader.board.next(&leader.state, since), []);
        waits.push(leader.board.due().unwrap() - since);
    }
    assert_eq!(waits, [10, 20, 40, 80, 160, 320, 640, 1000, 1000, 1000]);
}

#[test]
fn room_that_a_refused_step_had_taken_goes_to_who_found_none() {
    let mut leader = Leader::with_nodes(&["n1"]);
    // Each pod is in its own class, and the node fits one.
    for name in ["a", "b", "c"] {
        let spec = Some(pod_spec(name, &[("cpu", "1500m")]));
        leader.run(vec![put(from(Pod { spec, ..pod(name) }))]);
        leader.rest();
    }
    leader.run(vec![delete("Pod", "a")]);
    leader.apply(&report_by_uid(leader.now, &uid("a"), "n1", None, true));
    // The reason of `c` does not change, so only the rejection can wake it.
    assert!(leader.overtaken_turn(|leader| assert!(leader.run(vec![delete("Pod", "b")]))));
    leader.rest();
    assert_eq!(get_pod(&leader.state, "c").spec.unwrap().node_name, "n1");
}

#[test]
fn room_that_is_free_again_after_a_refusal_is_not_tried_at_once() {
    let mut leader = Leader::with_nodes(&["n1"]);
    leader.rest();
    // Both pods are in one class, and the node fits one.
    let spec = Some(pod_spec("app", &[("cpu", "1500m")]));
    let alike = |name| {
        put(from(Pod {
            spec: spec.clone(),
            ..pod(name)
        }))
    };
    leader.run(vec![alike("a"), alike("b")]);
    leader.board.hear(leader.world());
    let batches = leader.board.place(&leader.state, leader.now);
    assert_eq!((batches.len(), leader.board.unplaced().count()), (1, 1));
    leader.board.refused(&batches[0], leader.now);
    assert_eq!(leader.board.place(&leader.state, leader.now), []);
    assert_eq!(leader.board.differs(&leader.state), None);
    leader.rest();
    assert_eq!(get_pod(&leader.state, "a").spec.unwrap().node_name, "n1");
}

type Told = (String, String, String);

fn reasons<'a>(told: &'a [Told], kind: &str) -> Vec<&'a str> {
    let of_kind = told.iter().filter(|(of, _, _)| of == kind);
    of_kind.map(|(_, reason, _)| reason.as_str()).collect()
}

#[test]
fn a_deployment_is_told_as_kubernetes_tells_it() {
    let mut leader = Leader::with_nodes(&[]);
    leader.run(vec![put(from(deployment("web", 2, "web:1")))]);
    leader.rest();
    let told = leader.told();
    assert_eq!(reasons(&told, "Deployment"), ["ScalingReplicaSet"]);
    assert!(told[0].2.starts_with("Scaled up replica set web-") && told[0].2.ends_with(" from 0 to 2"));
    assert_eq!(reasons(&told, "ReplicaSet"), ["SuccessfulCreate"; 2]);
    assert_eq!(reasons(&told, "Pod"), ["FailedScheduling"; 2], "{told:?}");
    leader.apply(&join(leader.now, "n1"));
    leader.apply(&node_status(leader.now, "n1", &[("cpu", "4")]));
    leader.rest();
    let told = leader.told();
    assert_eq!(reasons(&told, "Node"), ["NodeReady"]);
    assert_eq!(reasons(&told, "Pod"), ["Scheduled"; 2]);
    let assigned = told.iter().find(|(_, reason, _)| reason == "Scheduled").unwrap();
    assert!(assigned.2.starts_with("Successfully assigned default/web-") && assigned.2.ends_with(" to n1"));
    leader.run(vec![put(from(deployment("web", 1, "web:1")))]);
    leader.rest();
    let told = leader.told();
    assert_eq!(reasons(&told, "Deployment"), ["ScalingReplicaSet"]);
    assert_eq!(reasons(&told, "ReplicaSet"), ["SuccessfulDelete"]);
}

#[test]
fn of_many_pods_the_number_is_told() {
    let mut leader = Leader::with_nodes(&[]);
    leader.run(vec![put(from(deployment("web", 300, "web:1")))]);
    leader.rest();
    let told = leader.told();
    assert_eq!(reasons(&told, "ReplicaSet").len(), 11);
    assert!(
        told.iter()
            .any(|(_, _, message)| message == "Created 290 more pods")
    );
}

#[test]
fn of_very_many_pods_that_get_a_node_at_once_the_first_are_told() {
    let mut leader = Leader::with_nodes(&["n1"]);
    leader.apply(&node_status(leader.now, "n1", &[("pods", "600")]));
    leader.run(vec![put(from(deployment("web", 600, "web:1")))]);
    leader.rest();
    assert!(!leader.state.has_unbound_pods());
    assert_eq!(reasons(&leader.told(), "Pod"), ["Scheduled"; 500]);
}

#[test]
fn of_very_many_pods_that_get_no_node_the_first_are_told_and_each_says_why() {
    let mut leader = Leader::with_nodes(&["n1"]);
    leader.apply(&node_status(leader.now, "n1", &[("pods", "500")]));
    leader.rest();
    // All are scheduled in one turn, and the bindings come first.
    for hundred in 0..11 {
        let pods = (0..100).map(|number| put(from(pod(&format!("p-{hundred}-{number}")))));
        assert!(leader.run(pods.collect()));
    }
    leader.rest();
    let told = leader.told();
    let count = |reason| reasons(&told, "Pod").iter().filter(|it| **it == reason).count();
    assert_eq!([count("Scheduled"), count("FailedScheduling")], [500, 500]);
    let pods = leader.state.list(model::Kind::Pod, None, None);
    let conditions = pods.flat_map(|pod| object::into::<Pod>(pod).unwrap().status.unwrap().conditions);
    assert_eq!(conditions.filter(|it| it.reason == "Unschedulable").count(), 600);
}

#[test]
fn a_lost_node_and_what_it_had_are_told() {
    let mut leader = Leader::with_nodes(&["n1", "n2", "n3"]);
    leader.run(vec![put(from(deployment("web", 3, "web:1")))]);
    leader.rest();
    leader.told();
    leader.silent.insert("n1".to_owned(), leader.now);
    leader.rest();
    let told = leader.told();
    assert_eq!(reasons(&told, "Node"), ["NodeNotReady"]);
    assert!(reasons(&told, "Pod").contains(&"NodeLost"), "{told:?}");
}
