//! StatefulSets in a simulated cluster: pod identity, rollouts and lost nodes.

use std::collections::BTreeMap;

use model::object::from;
use proto::state::v1::DeleteOp;
use proto::state::v1::operation::Operation as Op;
use proto::v1::object::Object as Any;
use proto::v1::{Object, Pod, PodStatus, StatefulSet, StatefulSetStatus};
use state::{SCHEMA_LEVEL, State};

use crate::simulation::Cluster;
use crate::support::*;

fn new_cluster(nodes: &[&str]) -> Cluster {
    let mut state = cluster();
    raise_level(&mut state, SCHEMA_LEVEL);
    Cluster::from_state(state, nodes)
}

fn with_partition(mut set: StatefulSet, partition: i32) -> Object {
    let spec = set.spec.as_mut().unwrap();
    let strategy = spec.update_strategy.get_or_insert_default();
    strategy.rolling_update.get_or_insert_default().partition = partition;
    from(set)
}

/// Pods by name.
fn pods(cluster: &Cluster) -> BTreeMap<String, Pod> {
    let pods = cluster.pods().into_iter();
    pods.map(|pod| (pod.metadata.as_ref().unwrap().name.clone(), pod))
        .collect()
}

fn names(cluster: &Cluster) -> Vec<String> {
    pods(cluster).into_keys().collect()
}

fn images(cluster: &Cluster) -> Vec<String> {
    let image = |pod: Pod| pod.spec.unwrap().containers.remove(0).image;
    pods(cluster).into_values().map(image).collect()
}

fn uids(cluster: &Cluster) -> Vec<String> {
    let uid = |pod: Pod| pod.metadata.unwrap().uid;
    pods(cluster).into_values().map(uid).collect()
}

fn status(cluster: &Cluster) -> StatefulSetStatus {
    match get(&cluster.state, "StatefulSet", "db").object {
        Some(Any::StatefulSet(set)) => set.status.unwrap(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn each_pod_has_the_identity_of_its_ordinal() {
    let mut cluster = new_cluster(&["n1"]);
    let mut set = stateful_set("db", 2, "db:1");
    let spec = set.spec.as_mut().unwrap();
    // The simulated agents are too old for subdomains, so no pod becomes ready.
    "peers".clone_into(&mut spec.service_name);
    "Parallel".clone_into(&mut spec.pod_management_policy);
    cluster.put(from(set));
    cluster.converge(|_| {});
    assert_eq!(names(&cluster), ["db-0", "db-1"]);
    let revision = status(&cluster).update_revision;
    let pod = pods(&cluster).remove("db-1").unwrap();
    let labels = pod.metadata.unwrap().labels;
    let wanted = [
        ("app", "db"),
        ("apps.kubernetes.io/pod-index", "1"),
        ("controller-revision-hash", revision.as_str()),
        ("statefulset.kubernetes.io/pod-name", "db-1"),
    ];
    let labels: Vec<(&str, &str)> = labels
        .iter()
        .map(|(key, value)| (key.as_str(), value.as_str()))
        .collect();
    assert_eq!(labels, wanted);
    let spec = pod.spec.unwrap();
    assert_eq!(
        (spec.hostname.as_str(), spec.subdomain.as_str()),
        ("db-1", "peers")
    );
    let copy = State::decode([snapshot_bytes(&cluster.state)]).unwrap();
    assert_eq!(get_pod(&copy, "db-1"), get_pod(&cluster.state, "db-1"));
}

#[test]
fn fixed_template_repairs_a_stuck_rollout() {
    let mut cluster = new_cluster(&["n1"]);
    cluster.broken_images.insert("db:2".to_owned());
    cluster.put(from(stateful_set("db", 3, "db:1")));
    cluster.converge(|_| {});
    cluster.put(from(stateful_set("db", 3, "db:2")));
    cluster.converge(|cluster| assert!(cluster.active_and_ready().1 >= 2, "more than one is missing"));
    assert_eq!(images(&cluster), ["db:1", "db:1", "db:2"]);
    cluster.put(from(stateful_set("db", 3, "db:3")));
    cluster.converge(|cluster| assert!(cluster.active_and_ready().1 >= 2, "more than one is missing"));
    assert_eq!(images(&cluster), ["db:3"; 3]);
    let status = status(&cluster);
    assert_eq!(status.current_revision, status.update_revision);
    assert_eq!((status.updated_replicas, status.available_replicas), (3, 3));
}

#[test]
fn pods_below_the_partition_keep_their_revision() {
    let mut cluster = new_cluster(&["n1"]);
    cluster.put(from(stateful_set("db", 3, "db:1")));
    cluster.converge(|_| {});
    cluster.put(with_partition(stateful_set("db", 3, "db:2"), 2));
    cluster.converge(|_| {});
    assert_eq!(images(&cluster), ["db:1", "db:1", "db:2"]);
    assert!(cluster.apply(&transaction(
        cluster.now,
        vec![delete("Pod", "db-0"), delete("Pod", "db-2")]
    )));
    cluster.converge(|_| {});
    assert_eq!(images(&cluster), ["db:1", "db:1", "db:2"]);
    let status = status(&cluster);
    assert_eq!((status.current_replicas, status.updated_replicas), (2, 1));
}

#[test]
fn ordered_scaling_changes_one_pod_at_a_time() {
    let mut cluster = new_cluster(&["n1"]);
    cluster.termination_ms = 3000;
    cluster.put(from(stateful_set("db", 4, "db:1")));
    cluster.converge(|cluster| {
        let (active, ready) = cluster.active_and_ready();
        assert!(active <= ready + 1, "the next is made before the last is ready");
    });
    assert_eq!(cluster.active_and_ready(), (4, 4));
    cluster.put(from(stateful_set("db", 1, "db:1")));
    cluster.converge(|cluster| {
        let active = cluster.active_and_ready().0;
        assert!(names(cluster).len() <= active + 1, "two pods terminate at once");
        assert!(names(cluster).iter().any(|name| name == "db-0"));
    });
    assert_eq!(names(&cluster), ["db-0"]);
}

#[test]
fn pods_that_were_ready_survive_a_scale_down_and_a_rollout_while_all_are_unready() {
    for (change, result) in [
        (stateful_set("db", 1, "db:1"), vec!["db:1"]),
        (stateful_set("db", 3, "db:2"), vec!["db:2"; 3]),
    ] {
        let mut cluster = new_cluster(&["n1"]);
        cluster.put(from(stateful_set("db", 3, "db:1")));
        cluster.converge(|_| {});
        let before = uids(&cluster);
        cluster.broken_images.insert("db:1".to_owned());
        cluster.converge(|_| {});
        cluster.put(from(change));
        cluster.converge(|cluster| {
            assert_eq!(
                (uids(cluster), cluster.active_and_ready()),
                (before.clone(), (3, 0))
            )
        });
        cluster.broken_images.clear();
        cluster.converge(|cluster| {
            assert!(
                names(cluster).len() <= cluster.active_and_ready().0 + 1,
                "two pods terminate"
            )
        });
        assert_eq!(images(&cluster), result);
    }
}

#[test]
fn recreated_set_adopts_orphaned_pods() {
    let mut cluster = new_cluster(&["n1"]);
    cluster.put(from(stateful_set("db", 2, "db:1")));
    cluster.converge(|_| {});
    let before = uids(&cluster);
    let orphan = DeleteOp {
        key: Some(key("StatefulSet", "db")),
        propagation: "Orphan".to_owned(),
        ..Default::default()
    };
    assert!(cluster.apply(&transaction(cluster.now, vec![Op::Delete(orphan)])));
    cluster.converge(|_| {});
    assert_eq!(uids(&cluster), before);
    let mut again = stateful_set("db", 2, "db:1");
    again.metadata.as_mut().unwrap().uid = uid("another");
    cluster.put(from(again));
    cluster.converge(|_| {});
    assert_eq!(uids(&cluster), before);
    assert_eq!(status(&cluster).updated_replicas, 2);
    let owners = pods(&cluster)
        .into_values()
        .map(|pod| pod.metadata.unwrap().owner_references);
    assert!(owners.into_iter().all(|owners| owners[0].uid == uid("another")));
}

#[test]
fn pod_on_a_lost_node_stays_until_it_cannot_be_running() {
    let fenced = |asked: bool| {
        let mut cluster = new_cluster(&["n1", "n2", "n3"]);
        let mut set = stateful_set("db", 1, "db:1");
        if asked {
            let template = set.spec.as_mut().unwrap().template.as_mut().unwrap();
            let annotations = &mut template.metadata.as_mut().unwrap().annotations;
            annotations.insert(
                model::annotations::at_most_once::ANNOTATION.to_owned(),
                model::annotations::at_most_once::ENABLED.to_owned(),
            );
        }
        cluster.put(from(set));
        cluster.converge(|_| {});
        let node = pods(&cluster).remove("db-0").unwrap().spec.unwrap().node_name;
        cluster.stop_heartbeats(&node);
        cluster.now += 120_000;
        cluster.converge(|_| {});
        (cluster, node)
    };
    let (cluster, _) = fenced(true);
    assert_eq!(cluster.active_and_ready(), (1, 1), "the fenced pod was replaced");
    let (mut cluster, node) = fenced(false);
    assert_eq!(cluster.active_and_ready(), (1, 0));
    // A new template does not create a second pod.
    let before = uids(&cluster);
    cluster.put(from(stateful_set("db", 1, "db:2")));
    cluster.converge(|_| {});
    assert_eq!(uids(&cluster), before);
    assert!(cluster.apply(&transaction(cluster.now, vec![delete("Node", &node)])));
    cluster.converge(|_| {});
    assert_eq!(
        (images(&cluster), cluster.active_and_ready()),
        (vec!["db:2".to_owned()], (1, 1))
    );
}

#[test]
fn on_delete_and_start_ordinal_are_respected() {
    let set = |image| {
        let mut set = stateful_set("db", 2, image);
        let spec = set.spec.as_mut().unwrap();
        spec.ordinals.get_or_insert_default().start = 5;
        "OnDelete".clone_into(&mut spec.update_strategy.get_or_insert_default().r#type);
        from(set)
    };
    let mut cluster = new_cluster(&["n1"]);
    cluster.put(set("db:1"));
    cluster.converge(|_| {});
    assert_eq!(names(&cluster), ["db-5", "db-6"]);
    cluster.put(set("db:2"));
    cluster.converge(|_| {});
    assert_eq!(images(&cluster), ["db:1", "db:1"]);
    assert!(cluster.apply(&transaction(cluster.now, vec![delete("Pod", "db-5")])));
    cluster.converge(|_| {});
    assert_eq!(images(&cluster), ["db:2", "db:1"]);
}

#[test]
fn finished_pod_is_replaced_in_any_phase() {
    for phase in ["Succeeded", "Failed"] {
        let mut cluster = new_cluster(&["n1"]);
        cluster.put(from(stateful_set("db", 1, "db:1")));
        cluster.converge(|_| {});
        let before = uids(&cluster);
        let ended = PodStatus {
            phase: phase.to_owned(),
            ..running(false)
        };
        assert!(cluster.apply(&report_by_uid(cluster.now, &before[0], "n1", Some(ended), false)));
        cluster.converge(|_| {});
        assert_eq!(cluster.active_and_ready(), (1, 1), "{phase}");
        assert_ne!(uids(&cluster), before, "{phase}");
    }
}

/// Returns the numbers of the retained revisions.
fn revisions(cluster: &Cluster) -> Vec<i32> {
    let all = cluster.state.list(model::Kind::ControllerRevision, None, None);
    let all = all.filter_map(model::object::into::<proto::v1::ControllerRevision>);
    let mut numbers: Vec<i32> = all.map(|kept| kept.revision).collect();
    numbers.sort_unstable();
    numbers
}

#[test]
fn revisions_are_kept_up_to_the_limit_and_while_in_use() {
    let mut cluster = new_cluster(&["n1"]);
    let mut roll = |image: u32, partition| {
        let mut set = stateful_set("db", 2, &format!("db:{image}"));
        set.spec.as_mut().unwrap().revision_history_limit = Some(1);
        cluster.put(with_partition(set, partition));
        cluster.converge(|_| {});
        revisions(&cluster)
    };
    roll(1, 0);
    assert_eq!(
        [roll(2, 1), roll(3, 1), roll(4, 1)],
        [vec![1, 2], vec![1, 2, 3], vec![1, 3, 4]]
    );
    assert_eq!(roll(4, 0), [3, 4]);
}

#[test]
fn next_pod_waits_for_min_ready_seconds() {
    let mut cluster = new_cluster(&["n1"]);
    for image in ["db:1", "db:2"] {
        let mut set = stateful_set("db", 2, image);
        set.spec.as_mut().unwrap().min_ready_seconds = 10;
        cluster.put(from(set));
        let mut came = BTreeMap::new();
        cluster.converge(|cluster| {
            let count = images(cluster).iter().filter(|has| *has == image).count();
            came.entry(count).or_insert(cluster.now);
        });
        assert!(
            came[&2] - came[&1] >= cluster.start_ms + 10_000,
            "{image}: {came:?}"
        );
        assert_eq!(status(&cluster).available_replicas, 2);
    }
}

#[test]
fn parallel_policy_scales_at_once_and_respects_max_unavailable() {
    let set = |replicas, image| {
        let mut set = stateful_set("db", replicas, image);
        let spec = set.spec.as_mut().unwrap();
        "Parallel".clone_into(&mut spec.pod_management_policy);
        let rolling = spec
            .update_strategy
            .get_or_insert_default()
            .rolling_update
            .get_or_insert_default();
        rolling.max_unavailable = Some(proto::v1::IntOrString {
            value: Some(proto::v1::int_or_string::Value::Text("30%".to_owned())),
        });
        from(set)
    };
    let mut cluster = new_cluster(&["n1"]);
    cluster.put(set(5, "db:1"));
    cluster.converge(|cluster| assert!([0, 5].contains(&cluster.active_and_ready().0)));
    cluster.put(set(5, "db:2"));
    let mut fewest = 5;
    cluster.converge(|cluster| fewest = fewest.min(cluster.active_and_ready().1));
    assert_eq!(
        (fewest, images(&cluster)),
        (3, vec!["db:2".to_owned(); 5]),
        "30 % of 5 are 2"
    );
    cluster.put(set(1, "db:2"));
    cluster.converge(|cluster| assert!([5, 1].contains(&cluster.active_and_ready().0)));
    assert_eq!(names(&cluster), ["db-0"]);
}
