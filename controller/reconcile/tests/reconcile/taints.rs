//! Taints and tolerations, for scheduling and for eviction.

use model::object::{self, from};
use model::{Kind, taint};
use proto::v1::object::Object as Any;
use proto::v1::{Pod, Taint, Toleration};

use crate::board::Leader;
use crate::daemon_set::daemon_of;
use crate::support::*;

pub(crate) fn toleration(key: &str, effect: &str, seconds: Option<i32>) -> Toleration {
    Toleration {
        key: key.to_owned(),
        operator: "Exists".to_owned(),
        effect: effect.to_owned(),
        toleration_seconds: seconds,
        ..Default::default()
    }
}

impl Leader {
    /// Replaces a node's taints with this one, or with none.
    pub(crate) fn taint(&mut self, node: &str, taint: Option<Taint>) {
        let Some(mut object) = self.state.get(&key("Node", node)) else {
            return;
        };
        if let Some(Any::Node(node)) = &mut object.object {
            node.spec.get_or_insert_default().taints = taint.into_iter().collect();
        }
        self.run(vec![put(object)]);
    }

    fn deploy(&mut self, name: &str, replicas: i32, tolerations: Vec<Toleration>) {
        let mut object = deployment(name, replicas, "web:1");
        let template = object.spec.as_mut().unwrap().template.as_mut().unwrap();
        template.spec.as_mut().unwrap().tolerations = tolerations;
        assert!(self.run(vec![put(from(object))]));
    }

    /// Returns the nodes of the pods with this name prefix that are not terminating.
    fn places(&self, prefix: &str) -> Vec<String> {
        let pods = self.state.list(Kind::Pod, None, None);
        let pods = pods.filter_map(object::into::<Pod>).filter(|pod| {
            let meta = pod.metadata.as_ref().unwrap();
            meta.name.starts_with(prefix) && meta.deletion_timestamp.is_none()
        });
        let mut places: Vec<String> = pods.map(|pod| pod.spec.unwrap().node_name).collect();
        places.sort();
        places
    }
}

#[test]
fn new_pods_keep_off_a_tainted_node_unless_they_tolerate_it() {
    let mut leader = Leader::with_nodes(&["n1", "n2"]);
    leader.deploy("old", 2, vec![]);
    leader.rest();
    assert_eq!(leader.places("old"), ["n1", "n2"]);
    leader.taint("n1", Some(taint::own("gpu", taint::NO_SCHEDULE)));
    leader.deploy("web", 2, vec![]);
    leader.deploy("gpu", 2, vec![toleration("gpu", "", None)]);
    leader.rest();
    assert_eq!(leader.places("web"), ["n2", "n2"]);
    assert_eq!(leader.places("gpu"), ["n1", "n2"]);
    assert_eq!(leader.places("old"), ["n1", "n2"], "what runs stays");
    leader.taint("n2", Some(taint::own("gpu", taint::NO_SCHEDULE)));
    leader.deploy("late", 1, vec![]);
    leader.rest();
    assert_eq!(leader.places("late"), [""]);
    let pods = leader.state.list(Kind::Pod, None, None);
    let late = pods
        .map(|pod| object::key(&pod))
        .find(|key| key.name.starts_with("late"));
    let reasons = reconcile::scheduler::explain(&leader.state, &late.unwrap());
    assert_eq!(reasons[0].message, "with the taint gpu:NoSchedule");
    leader.taint("n2", None);
    leader.rest();
    assert_eq!(leader.places("late"), ["n2"]);
}

#[test]
fn a_toleration_counts_from_when_a_pod_gets_it() {
    let mut leader = Leader::with_nodes(&["n1"]);
    let add = |leader: &mut Leader, more: Toleration| {
        let pod = leader.state.list(Kind::Pod, None, None).next();
        let mut pod: Pod = object::into(pod.unwrap()).unwrap();
        pod.spec.as_mut().unwrap().tolerations.push(more);
        assert!(leader.run(vec![put(from(pod))]));
        while leader.turn() {}
    };
    leader.taint("n1", Some(taint::own("gpu", taint::NO_EXECUTE)));
    leader.deploy("web", 1, vec![]);
    leader.rest();
    assert_eq!(leader.places("web"), [""]);
    add(&mut leader, toleration("gpu", taint::NO_EXECUTE, Some(86_400)));
    assert_eq!(leader.places("web"), ["n1"]);
    leader.now += 86_401_000;
    while leader.turn() {}
    assert!(
        !leader.places("web").contains(&"n1".to_owned()),
        "its tolerationSeconds have passed"
    );
}

#[test]
fn a_node_that_would_rather_have_no_pods_comes_last() {
    let mut leader = Leader::with_nodes(&["n1", "n2"]);
    leader.taint("n1", Some(taint::own("slow", taint::PREFER_NO_SCHEDULE)));
    leader.deploy("web", 6, vec![]);
    leader.rest();
    assert_eq!(leader.places("web"), ["n2"; 6]);
    leader.deploy("web", 8, vec![]);
    leader.rest();
    assert_eq!(leader.places("web")[..2], ["n1", "n1"], "the other one is full");
}

#[test]
fn no_execute_ends_pods_once_their_patience_is_over() {
    let mut leader = Leader::with_nodes(&["n1"]);
    let gpu = |seconds| vec![toleration("gpu", taint::NO_EXECUTE, seconds)];
    leader.deploy("web", 1, vec![]);
    leader.deploy("short", 1, gpu(Some(30)));
    leader.deploy("always", 1, gpu(None));
    leader.rest();
    leader.taint("n1", Some(taint::own("gpu", taint::NO_EXECUTE)));
    let since = leader.now;
    while leader.turn() {}
    assert_eq!(leader.places("web"), [""], "the next one waits");
    assert_eq!(leader.places("short"), ["n1"]);
    // Writing the same taint again keeps its `timeAdded`.
    leader.now += 20_000;
    leader.taint("n1", Some(taint::own("gpu", taint::NO_EXECUTE)));
    while leader.turn() {}
    let deleted = |leader: &Leader| {
        let pods = leader.state.list(Kind::Pod, None, None);
        let deleted = pods.filter(|pod| object::meta(pod).deletion_timestamp.is_some());
        deleted
            .filter(|pod| object::meta(pod).name.starts_with("short"))
            .count()
    };
    assert_eq!(deleted(&leader), 0);
    leader.now = since + 31_000;
    while leader.turn() {}
    assert_eq!(deleted(&leader), 1);
    assert_eq!(leader.places("always"), ["n1"]);
}

#[test]
fn a_daemon_set_bears_what_says_how_its_node_is_and_no_more() {
    let mut leader = Leader::with_nodes(&["n1", "n2", "n3"]);
    leader.taint(
        "n1",
        Some(taint::own("node.kubernetes.io/disk-pressure", taint::NO_SCHEDULE)),
    );
    leader.taint("n2", Some(taint::own("gpu", taint::NO_SCHEDULE)));
    assert!(leader.run(vec![put(from(daemon_of("log:1", 0)))]));
    leader.rest();
    assert_eq!(leader.places("log"), ["n1", "n3"]);
    leader.taint("n3", Some(taint::own("gpu", taint::NO_SCHEDULE)));
    leader.rest();
    assert_eq!(leader.places("log"), ["n1", "n3"], "what runs stays");
    leader.taint("n3", Some(taint::own("gpu", taint::NO_EXECUTE)));
    leader.rest();
    assert_eq!(leader.places("log"), ["n1"]);
}

#[test]
fn who_tolerates_that_its_node_is_lost_is_replaced_as_late_as_it_says() {
    let mut leader = Leader::with_nodes(&["n1", "n2", "n3"]);
    leader.taint("n2", Some(taint::own("full", taint::NO_SCHEDULE)));
    leader.taint("n3", Some(taint::own("full", taint::NO_SCHEDULE)));
    let lost = |seconds| vec![toleration(taint::UNREACHABLE, taint::NO_EXECUTE, seconds)];
    leader.deploy("web", 1, vec![]);
    leader.deploy("patient", 1, lost(Some(60)));
    leader.deploy("always", 1, lost(None));
    leader.rest();
    leader.taint("n2", None);
    leader.taint("n3", None);
    leader.silent.insert("n1".to_owned(), leader.now);
    let since = leader.now;
    while leader.turn() {}
    assert_ne!(leader.places("web"), ["n1"]);
    assert_eq!(leader.places("patient"), ["n1"]);
    leader.now = since + 61_000;
    while leader.turn() {}
    assert_ne!(leader.places("patient"), ["n1"]);
    assert_eq!(leader.places("always"), ["n1"]);
}

#[test]
fn who_tolerates_a_cordon_goes_there() {
    let mut leader = Leader::with_nodes(&["n1"]);
    leader.cordon("n1", true);
    leader.deploy("web", 1, vec![]);
    leader.deploy("brave", 1, vec![toleration(taint::UNSCHEDULABLE, "", None)]);
    leader.rest();
    assert_eq!(leader.places("web"), [""]);
    assert_eq!(leader.places("brave"), ["n1"]);
}
