//! Pods that are scheduled at creation. Each node fits two of them.

use model::Kind;
use model::object::{self, from};
use proto::state::v1::operation::Operation as Op;
use proto::v1::{JobSpec, Pod, PodSpec};
use state::SCHEMA_LEVEL;

use super::{Leader, reasons};
use crate::priority::priority_class;
use crate::support::*;

fn spec(class: &str) -> PodSpec {
    PodSpec {
        priority_class_name: class.to_owned(),
        ..pod_spec("app", &[("cpu", "1")])
    }
}

/// Builds a Job that creates all its pods in the next turn.
fn put_job(name: &str, count: i32, pods: PodSpec) -> Op {
    let size = JobSpec {
        parallelism: Some(count),
        completions: Some(count),
        ..JobSpec::default()
    };
    let mut job = job(name, size);
    job.spec.as_mut().unwrap().template.as_mut().unwrap().spec = Some(pods);
    put(from(job))
}

fn converged_leader(level: u32, nodes: &[&str]) -> Leader {
    let mut leader = Leader::at_level(level, nodes);
    leader.run(vec![put(priority_class("high", 1000, false))]);
    leader.converge();
    leader
}

/// Returns the nodes of the pods with this name prefix; empty for an unscheduled pod.
fn nodes(leader: &Leader, name: &str) -> Vec<String> {
    let pods = leader.state.list(Kind::Pod, None, None);
    let pods = pods.filter(|pod| object::meta(pod).name.starts_with(name));
    let mut nodes: Vec<_> = pods
        .map(|pod| object::into::<Pod>(pod).unwrap().spec.unwrap().node_name)
        .collect();
    nodes.sort();
    nodes
}

#[test]
fn scheduling_at_creation_matches_later_binding() {
    let wanted = ["", "n1", "n1", "n2", "n2"];
    let [new, old] = [(15, wanted), (14, [""; 5])].map(|(level, at_first)| {
        let mut leader = converged_leader(level, &["n1", "n2"]);
        leader.run(vec![put_job("a", 5, spec(""))]);
        leader.run_turn();
        assert_eq!(nodes(&leader, "a"), at_first);
        leader.converge();
        assert_eq!(nodes(&leader, "a"), wanted);
        let status = leader.state.pods_on("n1").next().unwrap().status;
        let scheduled = reasons(&leader.take_events(), "Pod")
            .into_iter()
            .filter(|it| *it == "Scheduled")
            .count();
        (status, scheduled)
    });
    assert_eq!((&new, new.1), (&old, 4));
}

#[test]
fn new_pods_do_not_overtake_a_pending_pod() {
    let mut leader = converged_leader(SCHEMA_LEVEL, &["n1"]);
    leader.run(vec![put(from(Pod {
        spec: Some(spec("")),
        ..pod("early")
    }))]);
    leader.now += 1_000;
    leader.run(vec![put_job("a", 2, spec(""))]);
    leader.converge();
    assert_eq!(
        [nodes(&leader, "early"), nodes(&leader, "a")].concat(),
        ["n1", "", "n1"]
    );
}

#[test]
fn higher_priority_is_scheduled_first_at_creation() {
    let mut leader = converged_leader(SCHEMA_LEVEL, &["n1"]);
    leader.run(vec![put_job("a", 2, spec("")), put_job("b", 1, spec("high"))]);
    leader.run_turn();
    assert_eq!(
        [nodes(&leader, "a"), nodes(&leader, "b")].concat(),
        ["", "n1", "n1"]
    );
}

#[test]
fn pods_are_created_even_if_their_node_filled_up() {
    let mut leader = converged_leader(SCHEMA_LEVEL, &["n1"]);
    leader.run(vec![put_job("a", 2, spec(""))]);
    let other = put(from(Pod {
        spec: Some(spec("")),
        ..pod("other")
    }));
    leader.run_turn_with_race(|leader| assert!(leader.run(vec![other, bind("other", "n1")])));
    assert!(nodes(&leader, "a").is_empty(), "all or none");
    assert_eq!(leader.reconciler.mismatch_with_rebuild(&leader.state), None);
    leader.converge();
    assert_eq!(nodes(&leader, "a"), ["", "n1"]);
}
