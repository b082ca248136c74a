//! Pods that are scheduled at creation. Each node fits two of them.

use model::Kind;
use model::object::{self, from};
use proto::state::v1::operation::Operation as Op;
use proto::v1::{JobSpec, Pod, PodSpec};
use state::SCHEMA_LEVEL;

use super::{Leader, reasons};
use crate::priority::class;
use crate::support::*;

fn spec(class: &str) -> PodSpec {
    PodSpec {
        priority_class_name: class.to_owned(),
        ..pod_spec("app", &[("cpu", "1")])
    }
}

/// Builds a Job that creates all its pods in the next turn.
fn work(name: &str, count: i32, pods: PodSpec) -> Op {
    let size = JobSpec {
        parallelism: Some(count),
        completions: Some(count),
        ..JobSpec::default()
    };
    let mut job = job(name, size);
    job.spec.as_mut().unwrap().template.as_mut().unwrap().spec = Some(pods);
    put(from(job))
}

fn resting(level: u32, nodes: &[&str]) -> Leader {
    let mut leader = Leader::at_level(level, nodes);
    leader.run(vec![put(class("high", 1000, false))]);
    leader.rest();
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
fn pods_are_made_where_a_cluster_of_the_level_before_binds_them_a_turn_later() {
    let wanted = ["", "n1", "n1", "n2", "n2"];
    let [new, old] = [(15, wanted), (14, [""; 5])].map(|(level, at_first)| {
        let mut leader = resting(level, &["n1", "n2"]);
        leader.run(vec![work("a", 5, spec(""))]);
        leader.turn();
        assert_eq!(nodes(&leader, "a"), at_first);
        leader.rest();
        assert_eq!(nodes(&leader, "a"), wanted);
        let status = leader.state.pods_on("n1").next().unwrap().status;
        let scheduled = reasons(&leader.told(), "Pod")
            .into_iter()
            .filter(|it| *it == "Scheduled")
            .count();
        (status, scheduled)
    });
    assert_eq!((&new, new.1), (&old, 4));
}

#[test]
fn new_pods_take_no_room_ahead_of_one_that_waits() {
    let mut leader = resting(SCHEMA_LEVEL, &["n1"]);
    leader.run(vec![put(from(Pod {
        spec: Some(spec("")),
        ..pod("early")
    }))]);
    leader.now += 1_000;
    leader.run(vec![work("a", 2, spec(""))]);
    leader.rest();
    assert_eq!(
        [nodes(&leader, "early"), nodes(&leader, "a")].concat(),
        ["n1", "", "n1"]
    );
}

#[test]
fn of_pods_that_are_made_together_the_more_important_have_the_room() {
    let mut leader = resting(SCHEMA_LEVEL, &["n1"]);
    leader.run(vec![work("a", 2, spec("")), work("b", 1, spec("high"))]);
    leader.turn();
    assert_eq!(
        [nodes(&leader, "a"), nodes(&leader, "b")].concat(),
        ["", "n1", "n1"]
    );
}

#[test]
fn pods_whose_node_was_filled_meanwhile_are_made_all_the_same() {
    let mut leader = resting(SCHEMA_LEVEL, &["n1"]);
    leader.run(vec![work("a", 2, spec(""))]);
    let other = put(from(Pod {
        spec: Some(spec("")),
        ..pod("other")
    }));
    leader.overtaken_turn(|leader| assert!(leader.run(vec![other, bind("other", "n1")])));
    assert!(nodes(&leader, "a").is_empty(), "all or none");
    assert_eq!(leader.board.differs(&leader.state), None);
    leader.rest();
    assert_eq!(nodes(&leader, "a"), ["", "n1"]);
}
