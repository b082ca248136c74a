//! Scheduling, and the reasons of unschedulable pods.

use model::object::from;
use proto::v1::object::Object as Any;
use proto::v1::{ContainerPort, Node, Pod};
use reconcile::scheduler::explain;
use state::{SCHEMA_LEVEL, State};

use crate::support::*;

/// Creates ready nodes with this CPU and memory.
fn nodes(nodes: &[(&str, &str, &str)]) -> State {
    let mut state = cluster();
    for (name, cpu, memory) in nodes {
        assert_applied(&state.apply(&join(0, name)));
        assert_applied(&state.apply(&node_status(0, name, &[("cpu", cpu), ("memory", memory)])));
        make_ready(&mut state, name);
    }
    state
}

fn pod_requesting(name: &str, requests: &[(&str, &str)]) -> Pod {
    Pod {
        spec: Some(pod_spec("web:1", requests)),
        ..pod(name)
    }
}

fn change_node(state: &mut State, name: &str, change: impl Fn(&mut Node)) {
    let mut object = get(state, "Node", name);
    if let Some(Any::Node(node)) = &mut object.object {
        change(node);
    }
    run(state, 1, vec![put(object)]);
}

/// Schedules all pods. Returns the reasons of the unschedulable ones.
fn schedule_all(state: &mut State, now: i64) -> Vec<String> {
    let (commands, unplaced) = full_schedule(state, now);
    for command in commands {
        assert_applied(&state.apply(&command));
        state::invariant::check(state).unwrap();
    }
    unplaced
}

fn node_of(state: &State, name: &str) -> String {
    get_pod(state, name).spec.unwrap().node_name
}

#[test]
fn pod_goes_to_the_least_utilized_node() {
    let mut state = nodes(&[("n1", "2", "1Gi"), ("n2", "8", "16Gi")]);
    for name in ["a", "b", "c"] {
        run(
            &mut state,
            1,
            vec![put(from(pod_requesting(
                name,
                &[("cpu", "500m"), ("memory", "512Mi")],
            )))],
        );
        assert_eq!(schedule_all(&mut state, 2), [""; 0]);
    }
    assert_eq!(
        ["a", "b", "c"].map(|name| node_of(&state, name)),
        ["n1", "n2", "n2"]
    );
}

#[test]
fn the_message_names_each_group_of_nodes() {
    let mut state = nodes(&[
        ("n1", "4", "1Gi"),
        ("n2", "4", "512Mi"),
        ("n3", "4", "1Gi"),
        ("n4", "4", "8Gi"),
        ("n5", "4", "8Gi"),
    ]);
    for name in ["n4", "n5"] {
        change_node(&mut state, name, |node| {
            node.spec.as_mut().unwrap().unschedulable = true
        });
    }
    run(
        &mut state,
        1,
        vec![put(from(pod_requesting("p", &[("memory", "2Gi")])))],
    );
    let expected = "0 of 5 nodes fit: 3 lack memory (need 2Gi, most free 1Gi), 2 cordoned";
    assert_eq!(schedule_all(&mut state, 2), [expected]);
    let reported = get_pod(&state, "p").status.unwrap().conditions.remove(0);
    assert_eq!(
        (
            reported.status.as_str(),
            reported.reason.as_str(),
            reported.message.as_str()
        ),
        ("False", "Unschedulable", expected)
    );
    let reasons = explain(&state, &key("Pod", "p"));
    assert_eq!(reasons[0].nodes, ["n1", "n2", "n3"]);
    assert_eq!(reasons[1].message, "cordoned");
    let revision = state.revision();
    schedule_all(&mut state, 60_000);
    assert_eq!(state.revision(), revision, "the same reason is written once");
    change_node(&mut state, "n4", |node| {
        node.spec.as_mut().unwrap().unschedulable = false
    });
    assert!(explain(&state, &key("Pod", "p")).is_empty());
    assert_eq!(schedule_all(&mut state, 3), [""; 0]);
    assert_eq!(get_pod(&state, "p").status.unwrap().conditions[0].status, "True");
}

#[test]
fn reason_updates_are_rate_limited() {
    let mut state = nodes(&[("n1", "4", "1Gi")]);
    run(
        &mut state,
        1,
        vec![put(from(pod_requesting("p", &[("memory", "2Gi")])))],
    );
    schedule_all(&mut state, 1000);
    assert_applied(&state.apply(&node_status(1500, "n1", &[("cpu", "4"), ("memory", "1500Mi")])));
    let revision = state.revision();
    schedule_all(&mut state, 2000);
    assert_eq!(state.revision(), revision);
    schedule_all(&mut state, 12_000);
    assert_ne!(state.revision(), revision);
}

#[test]
fn no_node_is_ever_overcommitted() {
    let mut state = nodes(&[("n1", "1", "1Gi"), ("n2", "1", "1Gi")]);
    let pods = (0..6).map(|number| put(from(pod_requesting(&format!("p{number}"), &[("cpu", "400m")]))));
    run(&mut state, 1, pods.collect());
    let unplaced = schedule_all(&mut state, 2);
    assert_eq!(unplaced.len(), 2);
    assert_eq!(
        unplaced[0],
        "0 of 2 nodes fit: 2 lack cpu (need 400m, most free 200m)"
    );
    assert_eq!((state.pods_on("n1").count(), state.pods_on("n2").count()), (2, 2));
}

#[test]
fn limit_counts_if_there_is_no_request() {
    let mut state = nodes(&[("n1", "1", "1Gi")]);
    let mut greedy = pod_requesting("p", &[]);
    let limits = [("cpu".to_owned(), proto::v1::Quantity { text: "2".to_owned() })].into();
    greedy.spec.as_mut().unwrap().containers[0]
        .resources
        .as_mut()
        .unwrap()
        .limits = limits;
    run(&mut state, 1, vec![put(from(greedy))]);
    assert_eq!(
        schedule_all(&mut state, 2),
        ["0 of 1 nodes fit: 1 lack cpu (need 2, most free 1)"]
    );
}

#[test]
fn selectors_host_ports_and_node_names_are_respected() {
    let mut state = nodes(&[("n1", "4", "4Gi"), ("n2", "4", "4Gi")]);
    change_node(&mut state, "n2", |node| {
        node.metadata
            .as_mut()
            .unwrap()
            .labels
            .insert("disk".to_owned(), "ssd".to_owned());
    });
    let mut choosy = pod("choosy");
    choosy
        .spec
        .as_mut()
        .unwrap()
        .node_selector
        .insert("disk".to_owned(), "ssd".to_owned());
    let mut lost = pod("lost");
    lost.spec
        .as_mut()
        .unwrap()
        .node_selector
        .insert("disk".to_owned(), "tape".to_owned());
    let port = |name: &str| {
        let mut pod = pod(name);
        let port = ContainerPort {
            container_port: 80,
            host_port: 8080,
            ..Default::default()
        };
        pod.spec.as_mut().unwrap().containers[0].ports = vec![port];
        pod
    };
    let mut named = pod("named");
    named.spec.as_mut().unwrap().node_name = "n1".to_owned();
    let mut misnamed = pod("misnamed");
    misnamed.spec.as_mut().unwrap().node_name = "n9".to_owned();
    let objects = [choosy, port("p1"), port("p2"), port("p3"), lost, named, misnamed];
    for object in objects {
        run(&mut state, 1, vec![put(from(object))]);
    }
    let mut unplaced = schedule_all(&mut state, 2);
    unplaced.sort();
    assert_eq!(
        unplaced,
        [
            "0 of 2 nodes fit: 2 with host port 8080/TCP taken",
            "0 of 2 nodes fit: 2 without the label disk=tape",
            "node n9, which the pod requests, does not exist",
        ]
    );
    assert_eq!(
        (node_of(&state, "choosy"), node_of(&state, "named")),
        ("n2".to_owned(), "n1".to_owned())
    );
}

#[test]
fn host_port_is_reserved_per_address() {
    let taking = |name: &str, address: &str, protocol: &str| {
        let mut pod = pod(name);
        pod.spec.as_mut().unwrap().containers[0].ports = vec![ContainerPort {
            container_port: 80,
            host_port: 53,
            host_ip: address.to_owned(),
            protocol: protocol.to_owned(),
            ..Default::default()
        }];
        put(from(pod))
    };
    let one = |state: &mut State, name: &str, address: &str, protocol: &str| {
        run(state, 1, vec![taking(name, address, protocol)]);
        let reported = schedule_all(state, 2);
        run(state, 3, vec![delete("Pod", name)]);
        reported
    };
    let here = "10.0.0.1";
    let mut state = nodes(&[("n1", "4", "4Gi")]);
    run(&mut state, 1, vec![taking("a", here, "TCP")]);
    assert_eq!(schedule_all(&mut state, 2), [""; 0]);
    // Below the schema level, a port is reserved on all addresses.
    let taken = ["0 of 1 nodes fit: 1 with host port 53/TCP taken"];
    assert_eq!(one(&mut state, "b", "10.0.0.2", "TCP"), taken);
    raise_level(&mut state, SCHEMA_LEVEL);
    run(
        &mut state,
        1,
        vec![taking("c", "10.0.0.2", ""), taking("d", "", "UDP")],
    );
    assert_eq!(schedule_all(&mut state, 2), [""; 0]);
    for (address, protocol, taken) in [
        (here, "TCP", "10.0.0.1:53/TCP"),
        ("10.0.0.2", "", "10.0.0.2:53/TCP"),
        ("", "TCP", "53/TCP"),
        ("0.0.0.0", "", "53/TCP"),
        (here, "UDP", "10.0.0.1:53/UDP"),
    ] {
        let reported = one(&mut state, "e", address, protocol);
        assert_eq!(
            reported,
            [format!("0 of 1 nodes fit: 1 with host port {taken} taken")]
        );
    }
    assert_eq!(one(&mut state, "f", here, "SCTP"), [""; 0]);
}

#[test]
fn reason_reports_missing_or_unready_nodes() {
    let mut state = cluster();
    run(&mut state, 1, vec![put(from(pod("p")))]);
    assert_eq!(schedule_all(&mut state, 2), ["no node has joined"]);
    assert_applied(&state.apply(&join(3, "n1")));
    assert_eq!(
        schedule_all(&mut state, 60_000),
        ["0 of 1 nodes fit: 1 not ready"]
    );
}

#[test]
fn node_accepts_at_most_110_pods_by_default() {
    let mut state = nodes(&[("n1", "400", "400Gi")]);
    let pods = (0..112).map(|number| put(from(pod(&format!("p{number}")))));
    run(&mut state, 1, pods.collect());
    let unplaced = schedule_all(&mut state, 2);
    assert_eq!(unplaced, ["0 of 1 nodes fit: 1 full of pods"; 2]);
}

#[test]
fn binding_to_a_newly_cordoned_node_is_rejected() {
    let mut state = nodes(&[("n1", "4", "4Gi")]);
    run(&mut state, 1, vec![put(from(pod("p")))]);
    let (commands, _) = full_schedule(&state, 2);
    change_node(&mut state, "n1", |node| {
        node.spec.as_mut().unwrap().unschedulable = true
    });
    assert_eq!(expect_rejection(&state.apply(&commands[0])).0, "Conflict");
}

#[test]
fn pods_bound_together_keep_their_own_status() {
    let mut state = nodes(&[("n1", "4", "4Gi")]);
    let asks = [("a", &[][..]), ("b", &[("cpu", "1")]), ("c", &[])];
    for (name, requests) in asks {
        let spec = Some(pod_spec("web:1", requests));
        run(&mut state, 1, vec![put(from(Pod { spec, ..pod(name) }))]);
    }
    run(&mut state, 2, asks.map(|(name, _)| bind(name, "n1")).into());
    let classes = asks.map(|(name, _)| get_pod(&state, name).status.unwrap().qos_class);
    assert_eq!(classes, ["BestEffort", "Burstable", "BestEffort"]);
}
