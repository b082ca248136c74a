//! Taints and tolerations, for scheduling and for eviction.

use model::Kind;
use model::object::{self, from};
use model::pod_spec::taint;
use proto::v1::object::Object as Any;
use proto::v1::{Pod, Taint, Toleration};

use crate::daemon_set::daemon_set_variant;
use crate::incremental::Leader;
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
    fn pod_nodes(&self, prefix: &str) -> Vec<String> {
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
fn no_schedule_taint_repels_new_pods_without_toleration() {
    let mut leader = Leader::with_nodes(&["n1", "n2"]);
    leader.deploy("old", 2, vec![]);
    leader.converge();
    assert_eq!(leader.pod_nodes("old"), ["n1", "n2"]);
    leader.taint("n1", Some(taint::system_taint("gpu", taint::NO_SCHEDULE)));
    leader.deploy("web", 2, vec![]);
    leader.deploy("gpu", 2, vec![toleration("gpu", "", None)]);
    leader.converge();
    assert_eq!(leader.pod_nodes("web"), ["n2", "n2"]);
    assert_eq!(leader.pod_nodes("gpu"), ["n1", "n2"]);
    assert_eq!(leader.pod_nodes("old"), ["n1", "n2"], "what runs stays");
    leader.taint("n2", Some(taint::system_taint("gpu", taint::NO_SCHEDULE)));
    leader.deploy("late", 1, vec![]);
    leader.converge();
    assert_eq!(leader.pod_nodes("late"), [""]);
    let pods = leader.state.list(Kind::Pod, None, None);
    let late = pods
        .map(|pod| object::key(&pod))
        .find(|key| key.name.starts_with("late"));
    let reasons = reconcile::scheduler::explain(&leader.state, &late.unwrap());
    assert_eq!(reasons[0].message, "with the taint gpu:NoSchedule");
    leader.taint("n2", None);
    leader.converge();
    assert_eq!(leader.pod_nodes("late"), ["n2"]);
}

#[test]
fn added_toleration_takes_effect() {
    let mut leader = Leader::with_nodes(&["n1"]);
    let add = |leader: &mut Leader, more: Toleration| {
        let pod = leader.state.list(Kind::Pod, None, None).next();
        let mut pod: Pod = object::into(pod.unwrap()).unwrap();
        pod.spec.as_mut().unwrap().tolerations.push(more);
        assert!(leader.run(vec![put(from(pod))]));
        while leader.run_turn() {}
    };
    leader.taint("n1", Some(taint::system_taint("gpu", taint::NO_EXECUTE)));
    leader.deploy("web", 1, vec![]);
    leader.converge();
    assert_eq!(leader.pod_nodes("web"), [""]);
    add(&mut leader, toleration("gpu", taint::NO_EXECUTE, Some(86_400)));
    assert_eq!(leader.pod_nodes("web"), ["n1"]);
    leader.now += 86_401_000;
    while leader.run_turn() {}
    assert!(
        !leader.pod_nodes("web").contains(&"n1".to_owned()),
        "its tolerationSeconds have passed"
    );
}

#[test]
fn prefer_no_schedule_node_is_used_last() {
    let mut leader = Leader::with_nodes(&["n1", "n2"]);
    leader.taint("n1", Some(taint::system_taint("slow", taint::PREFER_NO_SCHEDULE)));
    leader.deploy("web", 6, vec![]);
    leader.converge();
    assert_eq!(leader.pod_nodes("web"), ["n2"; 6]);
    leader.deploy("web", 8, vec![]);
    leader.converge();
    assert_eq!(
        leader.pod_nodes("web")[..2],
        ["n1", "n1"],
        "the other one is full"
    );
}

#[test]
fn no_execute_evicts_after_toleration_seconds() {
    let mut leader = Leader::with_nodes(&["n1"]);
    let gpu = |seconds| vec![toleration("gpu", taint::NO_EXECUTE, seconds)];
    leader.deploy("web", 1, vec![]);
    leader.deploy("short", 1, gpu(Some(30)));
    leader.deploy("always", 1, gpu(None));
    leader.converge();
    leader.taint("n1", Some(taint::system_taint("gpu", taint::NO_EXECUTE)));
    let since = leader.now;
    while leader.run_turn() {}
    assert_eq!(leader.pod_nodes("web"), [""], "the next one waits");
    assert_eq!(leader.pod_nodes("short"), ["n1"]);
    // Writing the same taint again keeps its `timeAdded`.
    leader.now += 20_000;
    leader.taint("n1", Some(taint::system_taint("gpu", taint::NO_EXECUTE)));
    while leader.run_turn() {}
    let deleted = |leader: &Leader| {
        let pods = leader.state.list(Kind::Pod, None, None);
        let deleted = pods.filter(|pod| object::meta(pod).deletion_timestamp.is_some());
        deleted
            .filter(|pod| object::meta(pod).name.starts_with("short"))
            .count()
    };
    assert_eq!(deleted(&leader), 0);
    leader.now = since + 31_000;
    while leader.run_turn() {}
    assert_eq!(deleted(&leader), 1);
    assert_eq!(leader.pod_nodes("always"), ["n1"]);
}

#[test]
fn daemon_set_tolerates_only_node_condition_taints() {
    let mut leader = Leader::with_nodes(&["n1", "n2", "n3"]);
    leader.taint(
        "n1",
        Some(taint::system_taint(
            "node.kubernetes.io/disk-pressure",
            taint::NO_SCHEDULE,
        )),
    );
    leader.taint("n2", Some(taint::system_taint("gpu", taint::NO_SCHEDULE)));
    assert!(leader.run(vec![put(from(daemon_set_variant("log:1", 0)))]));
    leader.converge();
    assert_eq!(leader.pod_nodes("log"), ["n1", "n3"]);
    leader.taint("n3", Some(taint::system_taint("gpu", taint::NO_SCHEDULE)));
    leader.converge();
    assert_eq!(leader.pod_nodes("log"), ["n1", "n3"], "what runs stays");
    leader.taint("n3", Some(taint::system_taint("gpu", taint::NO_EXECUTE)));
    leader.converge();
    assert_eq!(leader.pod_nodes("log"), ["n1"]);
}

#[test]
fn unreachable_toleration_delays_replacement() {
    let mut leader = Leader::with_nodes(&["n1", "n2", "n3"]);
    leader.taint("n2", Some(taint::system_taint("full", taint::NO_SCHEDULE)));
    leader.taint("n3", Some(taint::system_taint("full", taint::NO_SCHEDULE)));
    let lost = |seconds| vec![toleration(taint::UNREACHABLE, taint::NO_EXECUTE, seconds)];
    leader.deploy("web", 1, vec![]);
    leader.deploy("patient", 1, lost(Some(60)));
    leader.deploy("always", 1, lost(None));
    leader.converge();
    leader.taint("n2", None);
    leader.taint("n3", None);
    leader.lost_nodes.insert("n1".to_owned(), leader.now);
    let since = leader.now;
    while leader.run_turn() {}
    assert_ne!(leader.pod_nodes("web"), ["n1"]);
    assert_eq!(leader.pod_nodes("patient"), ["n1"]);
    leader.now = since + 61_000;
    while leader.run_turn() {}
    assert_ne!(leader.pod_nodes("patient"), ["n1"]);
    assert_eq!(leader.pod_nodes("always"), ["n1"]);
}

#[test]
fn pod_that_tolerates_unschedulable_uses_a_cordoned_node() {
    let mut leader = Leader::with_nodes(&["n1"]);
    leader.cordon("n1", true);
    leader.deploy("web", 1, vec![]);
    leader.deploy("brave", 1, vec![toleration(taint::UNSCHEDULABLE, "", None)]);
    leader.converge();
    assert_eq!(leader.pod_nodes("web"), [""]);
    assert_eq!(leader.pod_nodes("brave"), ["n1"]);
}
