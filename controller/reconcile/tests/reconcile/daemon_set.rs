//! DaemonSets: which nodes get a pod, and how the pods are updated.

use std::collections::BTreeMap;

use model::Kind;
use model::annotations::at_most_once;
use model::object::{self, from};
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Bind, DeleteOp};
use proto::v1::int_or_string::Value;
use proto::v1::{
    DaemonSet, DaemonSetSpec, DaemonSetStatus, DaemonSetUpdateStrategy, IntOrString, LabelSelector,
    ObjectMeta, Pod, PodStatus, PodTemplateSpec, RollingUpdateDaemonSet, TemplateContent,
};
use state::State;

use crate::incremental::Leader;
use crate::support::*;

fn rolling(unavailable: i32, surge: i32) -> Option<DaemonSetUpdateStrategy> {
    let number = |number| {
        Some(IntOrString {
            value: Some(Value::Number(number)),
        })
    };
    Some(DaemonSetUpdateStrategy {
        r#type: "RollingUpdate".to_owned(),
        rolling_update: Some(RollingUpdateDaemonSet {
            max_unavailable: number(unavailable),
            max_surge: number(surge),
        }),
    })
}

/// Builds one of five DaemonSet variants: plain, `maxSurge`, `OnDelete`, a node selector, and at-most-once.
pub(crate) fn daemon_set_variant(image: &str, shape: usize) -> DaemonSet {
    let labels: BTreeMap<String, String> = [("app".to_owned(), "log".to_owned())].into();
    let mut template = PodTemplateSpec::from(TemplateContent {
        metadata: Some(ObjectMeta {
            labels: labels.clone(),
            ..Default::default()
        }),
        spec: Some(pod_spec(image, &[("cpu", "500m")])),
    });
    let mut strategy = None;
    match shape {
        1 => strategy = rolling(0, 1),
        2 => {
            strategy = Some(DaemonSetUpdateStrategy {
                r#type: "OnDelete".to_owned(),
                rolling_update: None,
            });
        }
        3 => {
            let wanted = &mut template.spec.as_mut().unwrap().node_selector;
            wanted.insert("disk".to_owned(), "ssd".to_owned());
        }
        4 => {
            let annotations = &mut template.metadata.as_mut().unwrap().annotations;
            annotations.insert(
                at_most_once::ANNOTATION.to_owned(),
                at_most_once::ENABLED.to_owned(),
            );
        }
        _ => {}
    }
    DaemonSet {
        metadata: Some(meta("log")),
        spec: Some(DaemonSetSpec {
            selector: Some(LabelSelector {
                match_labels: labels,
                ..Default::default()
            }),
            template: Some(template),
            update_strategy: strategy,
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn pods(state: &State) -> Vec<Pod> {
    state
        .list(Kind::Pod, None, None)
        .filter_map(object::into::<Pod>)
        .collect()
}

fn node(pod: &Pod) -> &str {
    &pod.spec.as_ref().unwrap().node_name
}

fn image(pod: &Pod) -> &str {
    &pod.spec.as_ref().unwrap().containers[0].image
}

fn is_ready(pod: &Pod) -> bool {
    let conditions = &pod.status.as_ref().unwrap().conditions;
    conditions
        .iter()
        .any(|condition| condition.r#type == "Ready" && condition.status == "True")
}

/// Returns the node and image of each pod, sorted.
fn placements(state: &State) -> Vec<(String, String)> {
    let pods = pods(state);
    let mut there: Vec<_> = pods
        .iter()
        .map(|pod| (node(pod).to_owned(), image(pod).to_owned()))
        .collect();
    there.sort();
    there
}

fn expected_on(nodes: &[&str], image: &str) -> Vec<(String, String)> {
    let on = nodes.iter().map(|node| ((*node).to_owned(), image.to_owned()));
    on.collect()
}

fn status(state: &State) -> DaemonSetStatus {
    let set = object::into::<DaemonSet>(get(state, "DaemonSet", "log")).unwrap();
    set.status.unwrap()
}

/// Alternates single agent reports and reconciles until nothing changes. Pods with a broken image never become ready. `inspect` is called with
/// every state.
fn run_agents(leader: &mut Leader, inspect: impl Fn(&State)) {
    for _ in 0..200 {
        leader.converge();
        inspect(&leader.state);
        let pods = pods(&leader.state);
        let heard = pods
            .iter()
            .filter(|pod| !leader.lost_nodes.contains_key(node(pod)));
        let next = heard.into_iter().find_map(|pod| {
            let meta = pod.metadata.as_ref().unwrap();
            let starts = !is_ready(pod) && !image(pod).contains("broken");
            match (node(pod), meta.deletion_timestamp.is_some()) {
                ("", _) => None,
                (node, true) => Some((meta.uid.clone(), node.to_owned(), None)),
                (node, false) => starts.then(|| (meta.uid.clone(), node.to_owned(), Some(running(true)))),
            }
        });
        let Some((uid, node, status)) = next else { return };
        let gone = status.is_none();
        leader.apply(&report_by_uid(leader.now, &uid, &node, status, gone));
        inspect(&leader.state);
    }
    panic!("the pods never converge");
}

fn apply(leader: &mut Leader, set: DaemonSet) {
    assert!(leader.run(vec![put(from(set))]));
}

fn set_node_cpu(leader: &mut Leader, node: &str, cpu: &str) {
    let amounts = [("cpu", cpu), ("memory", "4Gi"), ("pods", "6")];
    leader.apply(&node_status(leader.now, node, &amounts));
}

#[test]
fn cordoned_and_new_nodes_get_a_pod() {
    let mut leader = Leader::with_nodes(&["n1", "n2"]);
    leader.cordon("n2", true);
    apply(&mut leader, daemon_set_variant("log:1", 0));
    run_agents(&mut leader, |_| {});
    assert_eq!(placements(&leader.state), expected_on(&["n1", "n2"], "log:1"));
    leader.apply(&join(leader.now, "n3"));
    set_node_cpu(&mut leader, "n3", "2");
    run_agents(&mut leader, |_| {});
    assert_eq!(
        placements(&leader.state),
        expected_on(&["n1", "n2", "n3"], "log:1")
    );
    let status = status(&leader.state);
    assert_eq!((status.desired_number_scheduled, status.number_available), (3, 3));
}

#[test]
fn node_labels_add_and_remove_pods() {
    let mut leader = Leader::with_nodes(&["n1", "n2"]);
    apply(&mut leader, daemon_set_variant("log:1", 3));
    run_agents(&mut leader, |_| {});
    assert_eq!(placements(&leader.state), []);
    leader.label_node("n2", "ssd");
    run_agents(&mut leader, |_| {});
    assert_eq!(placements(&leader.state), expected_on(&["n2"], "log:1"));
    leader.label_node("n1", "ssd");
    leader.label_node("n2", "hdd");
    leader.converge();
    assert_eq!(status(&leader.state).number_misscheduled, 1);
    run_agents(&mut leader, |_| {});
    assert_eq!(placements(&leader.state), expected_on(&["n1"], "log:1"));
    assert_eq!(status(&leader.state).number_misscheduled, 0);
}

#[test]
fn pod_waits_for_capacity_on_its_own_node() {
    let mut leader = Leader::with_nodes(&["n1", "n2"]);
    set_node_cpu(&mut leader, "n1", "100m");
    apply(&mut leader, daemon_set_variant("log:1", 0));
    leader.converge();
    let waiting = pods(&leader.state)
        .into_iter()
        .find(|pod| node(pod).is_empty())
        .unwrap();
    let key = object::key(&from(waiting));
    let reasons = reconcile::scheduler::explain(&leader.state, &key);
    assert_eq!(reasons.len(), 1);
    assert_eq!(reasons[0].nodes, ["n1"], "the other one does not matter");
    let elsewhere = Op::Bind(Bind {
        pod: Some(key),
        node: "n2".to_owned(),
        ..Default::default()
    });
    // The pinned node survives a snapshot.
    leader.state = State::decode(leader.state.encode()).unwrap();
    let outcome = leader.state.apply(&transaction(leader.now, vec![elsewhere]));
    assert_eq!(expect_rejection(&outcome).0, "Conflict");
    set_node_cpu(&mut leader, "n1", "2");
    leader.converge();
    assert_eq!(placements(&leader.state), expected_on(&["n1", "n2"], "log:1"));
}

/// Counts the nodes that have a ready pod.
fn nodes_with_ready_pod(state: &State) -> usize {
    let pods = pods(state);
    let ready = pods
        .iter()
        .filter(|pod| is_ready(pod) && pod.metadata.as_ref().unwrap().deletion_timestamp.is_none());
    ready.map(node).collect::<std::collections::BTreeSet<_>>().len()
}

#[test]
fn rollout_respects_max_unavailable() {
    let nodes = ["n1", "n2", "n3", "n4"];
    for unavailable in [1, 2] {
        let mut leader = Leader::with_nodes(&nodes);
        apply(&mut leader, daemon_set_variant("log:1", 0));
        run_agents(&mut leader, |_| {});
        let mut next = daemon_set_variant("log:2", 0);
        next.spec.as_mut().unwrap().update_strategy = rolling(unavailable, 0);
        apply(&mut leader, next);
        run_agents(&mut leader, |state| {
            assert!(nodes_with_ready_pod(state) + unavailable as usize >= nodes.len());
            assert!(pods(state).len() <= nodes.len(), "no two on one node");
        });
        assert_eq!(placements(&leader.state), expected_on(&nodes, "log:2"));
        assert_eq!(status(&leader.state).updated_number_scheduled, 4);
    }
}

#[test]
fn surge_keeps_a_ready_pod_on_every_node() {
    let nodes = ["n1", "n2", "n3"];
    let mut leader = Leader::with_nodes(&nodes);
    apply(&mut leader, daemon_set_variant("log:1", 1));
    run_agents(&mut leader, |_| {});
    apply(&mut leader, daemon_set_variant("log:2", 1));
    run_agents(&mut leader, |state| {
        assert_eq!(nodes_with_ready_pod(state), nodes.len());
        let new = pods(state).iter().filter(|pod| !is_ready(pod)).count();
        assert!(new <= 1, "one node at a time");
    });
    assert_eq!(placements(&leader.state), expected_on(&nodes, "log:2"));
}

#[test]
fn fixed_template_repairs_a_stuck_rollout() {
    let nodes = ["n1", "n2", "n3"];
    for shape in [0, 1] {
        let mut leader = Leader::with_nodes(&nodes);
        apply(&mut leader, daemon_set_variant("log:1", shape));
        run_agents(&mut leader, |_| {});
        apply(&mut leader, daemon_set_variant("broken:1", shape));
        run_agents(&mut leader, |_| {});
        let broken = placements(&leader.state)
            .iter()
            .filter(|(_, image)| image == "broken:1")
            .count();
        assert_eq!(broken, 1, "it goes no further");
        apply(&mut leader, daemon_set_variant("log:2", shape));
        run_agents(&mut leader, |state| assert!(nodes_with_ready_pod(state) >= 2));
        assert_eq!(placements(&leader.state), expected_on(&nodes, "log:2"));
    }
}

#[test]
fn on_delete_updates_only_deleted_pods() {
    let mut leader = Leader::with_nodes(&["n1", "n2"]);
    apply(&mut leader, daemon_set_variant("log:1", 2));
    run_agents(&mut leader, |_| {});
    apply(&mut leader, daemon_set_variant("log:2", 2));
    run_agents(&mut leader, |_| {});
    assert_eq!(placements(&leader.state), expected_on(&["n1", "n2"], "log:1"));
    let first = pods(&leader.state).remove(0);
    let (name, place) = (
        first.metadata.as_ref().unwrap().name.clone(),
        node(&first).to_owned(),
    );
    leader.run(vec![delete("Pod", &name)]);
    run_agents(&mut leader, |_| {});
    assert!(placements(&leader.state).contains(&(place, "log:2".to_owned())));
    assert_eq!(status(&leader.state).updated_number_scheduled, 1);
}

#[test]
fn the_pod_of_a_lost_node_stays_until_the_node_is_deleted() {
    let mut leader = Leader::with_nodes(&["n1", "n2", "n3"]);
    apply(&mut leader, daemon_set_variant("log:1", 0));
    run_agents(&mut leader, |_| {});
    leader.lost_nodes.insert("n1".to_owned(), leader.now);
    leader.converge();
    assert_eq!(
        placements(&leader.state),
        expected_on(&["n1", "n2", "n3"], "log:1")
    );
    assert_eq!(status(&leader.state).number_unavailable, 1);
    leader.run(vec![delete("Node", "n1")]);
    leader.converge();
    assert_eq!(placements(&leader.state), expected_on(&["n2", "n3"], "log:1"));
    assert_eq!(status(&leader.state).number_unavailable, 0);
}

#[test]
fn lost_node_does_not_block_a_rollout() {
    for is_late in [false, true] {
        let mut leader = Leader::with_nodes(&["n1", "n2", "n3"]);
        apply(&mut leader, daemon_set_variant("log:1", 0));
        run_agents(&mut leader, |_| {});
        if is_late {
            // The node is lost while its new pod starts, so that pod never becomes ready.
            apply(&mut leader, daemon_set_variant("log:2", 0));
            leader.converge();
        }
        leader.lost_nodes.insert("n1".to_owned(), leader.now);
        leader.converge();
        apply(&mut leader, daemon_set_variant("log:2", 0));
        run_agents(&mut leader, |state| assert!(nodes_with_ready_pod(state) >= 1));
        let others = placements(&leader.state).into_iter();
        let others: Vec<_> = others
            .filter(|(node, _)| ["n2", "n3"].contains(&node.as_str()))
            .collect();
        assert_eq!(others, expected_on(&["n2", "n3"], "log:2"));
        leader.lost_nodes.clear();
        run_agents(&mut leader, |_| {});
        assert_eq!(
            placements(&leader.state),
            expected_on(&["n1", "n2", "n3"], "log:2")
        );
    }
}

/// A node keeps failing its pods. They are replaced with backoff, while the rollout continues on the other nodes.
#[test]
fn failing_node_backs_off_and_does_not_block_a_rollout() {
    let mut leader = Leader::with_nodes(&["n1", "n2", "n3"]);
    apply(&mut leader, daemon_set_variant("log:1", 0));
    run_agents(&mut leader, |_| {});
    let mut made = Vec::new();
    let refuse = |leader: &mut Leader| {
        let all = pods(&leader.state);
        let pod = all.iter().find(|pod| {
            let phase = &pod.status.as_ref().unwrap().phase;
            node(pod) == "n1" && phase != "Failed"
        });
        let Some(pod) = pod else { return };
        let failed = PodStatus {
            phase: "Failed".to_owned(),
            ..running(false)
        };
        let uid = &pod.metadata.as_ref().unwrap().uid;
        leader.apply(&report_by_uid(leader.now, uid, "n1", Some(failed), false));
    };
    for _ in 0..8 {
        refuse(&mut leader);
        let before = leader.now;
        leader.converge();
        let newest = pods(&leader.state)
            .iter()
            .filter(|pod| node(pod) == "n1")
            .filter_map(|pod| pod.metadata.as_ref()?.creation_timestamp)
            .map(|time| time.seconds * 1000)
            .max();
        made.push(newest.unwrap() - before);
        assert!(pods(&leader.state).len() <= 5, "few of them are kept");
    }
    assert!(made[7] > made[2], "{made:?}");
    refuse(&mut leader);
    apply(&mut leader, daemon_set_variant("log:2", 0));
    for _ in 0..20 {
        leader.run_turn();
        refuse(&mut leader);
        for pod in pods(&leader.state)
            .iter()
            .filter(|pod| !node(pod).is_empty() && node(pod) != "n1")
        {
            let meta = pod.metadata.as_ref().unwrap();
            let gone = meta.deletion_timestamp.is_some();
            let status = (!gone).then(|| running(true));
            leader.apply(&report_by_uid(leader.now, &meta.uid, node(pod), status, gone));
        }
        leader.now += 200;
    }
    let others: Vec<_> = placements(&leader.state)
        .into_iter()
        .filter(|(node, _)| node != "n1" && !node.is_empty())
        .collect();
    assert_eq!(others, expected_on(&["n2", "n3"], "log:2"));
}

#[test]
fn orphaned_pods_are_adopted() {
    let mut leader = Leader::with_nodes(&["n1", "n2"]);
    apply(&mut leader, daemon_set_variant("log:1", 0));
    run_agents(&mut leader, |_| {});
    let names = |state: &State| {
        let pods = pods(state).into_iter();
        pods.map(|pod| pod.metadata.unwrap().name).collect::<Vec<_>>()
    };
    let before = names(&leader.state);
    leader.run(vec![Op::Delete(DeleteOp {
        key: Some(key("DaemonSet", "log")),
        propagation: "Orphan".to_owned(),
        ..Default::default()
    })]);
    leader.converge();
    assert_eq!(names(&leader.state), before);
    let mut again = daemon_set_variant("log:1", 0);
    again.metadata.as_mut().unwrap().uid = uid("another");
    apply(&mut leader, again);
    run_agents(&mut leader, |_| {});
    assert_eq!(names(&leader.state), before);
    assert_eq!(status(&leader.state).number_available, 2);
}

#[test]
fn rollout_waits_for_min_ready_seconds() {
    let mut leader = Leader::with_nodes(&["n1", "n2", "n3"]);
    let set = |image| {
        let mut set = daemon_set_variant(image, 0);
        set.spec.as_mut().unwrap().min_ready_seconds = 600;
        set
    };
    apply(&mut leader, set("log:1"));
    run_agents(&mut leader, |_| {});
    apply(&mut leader, set("log:2"));
    run_agents(&mut leader, |_| {});
    assert_eq!(
        placements(&leader.state),
        expected_on(&["n1", "n2", "n3"], "log:2")
    );
    let made = |pod: Pod| pod.metadata.unwrap().creation_timestamp.unwrap().seconds;
    let mut times: Vec<i64> = pods(&leader.state).into_iter().map(made).collect();
    times.sort_unstable();
    assert!(times.windows(2).all(|pair| pair[1] - pair[0] >= 600), "{times:?}");
}

#[test]
fn daemon_pod_preempts_on_its_node() {
    let mut leader = Leader::with_nodes(&["n1"]);
    let mut filler = pod("filler");
    filler.spec = Some(pod_spec("web:1", &[("cpu", "2")]));
    assert!(leader.run(vec![put(from(filler))]));
    run_agents(&mut leader, |_| {});
    assert_eq!(placements(&leader.state), expected_on(&["n1"], "web:1"));
    let mut set = daemon_set_variant("log:1", 0);
    let template = set.spec.as_mut().unwrap().template.as_mut().unwrap();
    "system-node-critical".clone_into(&mut template.spec.as_mut().unwrap().priority_class_name);
    apply(&mut leader, set);
    run_agents(&mut leader, |_| {});
    assert_eq!(placements(&leader.state), expected_on(&["n1"], "log:1"));
}
