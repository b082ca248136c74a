//! The status of LoadBalancer Services, and conflicts over their ports.

use model::object::{self, from};
use proto::Feature;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::{Command, NodeStatusUpdate, StatusBatch};
use proto::v1::object::Object as Any;
use proto::v1::{ContainerPort, NodeAddress, NodeStatus, Service, ServicePort, ServiceSpec};
use state::{SCHEMA_LEVEL, State};

use crate::incremental::Leader;
use crate::support::*;

fn report_address(name: &str, address: &str) -> Command {
    let status = NodeStatus {
        addresses: vec![NodeAddress {
            r#type: "InternalIP".to_owned(),
            address: address.to_owned(),
        }],
        ..Default::default()
    };
    let batch = StatusBatch {
        nodes: vec![NodeStatusUpdate {
            name: name.to_owned(),
            status: Some(status),
        }],
        ..Default::default()
    };
    command(0, Body::Status(batch))
}

pub(crate) fn service_of_type(name: &str, of: &str, address: &str) -> Service {
    Service {
        metadata: Some(meta(name)),
        spec: Some(ServiceSpec {
            r#type: of.to_owned(),
            cluster_ip: address.to_owned(),
            ports: vec![ServicePort {
                port: 80,
                protocol: "TCP".to_owned(),
                ..Default::default()
            }],
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn external_addresses(state: &State, name: &str) -> String {
    let object = get(state, "Service", name);
    model::kinds::service::format_external_ips(object::of(&object).unwrap())
}

#[test]
fn load_balancer_status_lists_the_ready_nodes() {
    let mut state = cluster();
    raise_level(&mut state, SCHEMA_LEVEL);
    for (name, address) in [("n1", "192.0.2.1"), ("n2", "192.0.2.2"), ("n3", "192.0.2.3")] {
        assert_applied(&state.apply(&join(0, name)));
        assert_applied(&state.apply(&report_address(name, address)));
    }
    let services = [
        ("web", "LoadBalancer", "10.96.1.1"),
        ("api", "ClusterIP", "10.96.1.2"),
    ];
    let services = services.map(|(name, of, address)| put(from(service_of_type(name, of, address))));
    run(&mut state, 1, services.into());
    reconcile_until_idle(&mut state);
    assert_eq!(external_addresses(&state, "web"), "<pending>");
    make_ready(&mut state, "n1");
    make_ready(&mut state, "n3");
    reconcile_until_idle(&mut state);
    assert_eq!(external_addresses(&state, "web"), "192.0.2.1,192.0.2.3");
    let mut node = get(&state, "Node", "n1");
    let label = "node.kubernetes.io/exclude-from-external-load-balancers";
    let labels = &mut object::meta_mut(&mut node).labels;
    labels.insert(label.to_owned(), String::new());
    run(&mut state, 1, vec![put(node)]);
    reconcile_until_idle(&mut state);
    assert_eq!(external_addresses(&state, "web"), "192.0.2.3");
    let mut web = get(&state, "Service", "web");
    if let Some(Any::Service(web)) = &mut web.object {
        "ClusterIP".clone_into(&mut web.spec.as_mut().unwrap().r#type);
    }
    run(&mut state, 1, vec![put(web)]);
    reconcile_until_idle(&mut state);
    assert_eq!(
        ["web", "api"].map(|name| external_addresses(&state, name)),
        ["", ""]
    );
}

#[test]
fn host_port_and_service_port_conflict() {
    let mut state = cluster();
    raise_level(&mut state, SCHEMA_LEVEL);
    assert_applied(&state.apply(&join(0, "n1")));
    assert_applied(&state.apply(&report_address("n1", "192.0.2.1")));
    let with_port = |name: &str, address: &str| {
        let mut pod = pod(name);
        let spec = pod.spec.insert(pod_spec("web:1", &[]));
        spec.containers[0].ports.push(ContainerPort {
            container_port: 80,
            host_port: 80,
            host_ip: address.to_owned(),
            ..Default::default()
        });
        put(from(pod))
    };
    let web = || put(from(service_of_type("web", "LoadBalancer", "10.96.1.1")));
    run(
        &mut state,
        1,
        vec![with_port("near", "127.0.0.1"), with_port("a", "")],
    );
    let mut earlier = cluster();
    raise_level(&mut earlier, Feature::PendingLoadBalancers.level() - 1);
    run(&mut earlier, 1, vec![with_port("a", "")]);
    let (_, message) = expect_rejection(&earlier.apply(&transaction(1, vec![web()])));
    assert!(message.contains("taken by pod default/a"), "{message}");
    run(&mut state, 1, vec![web()]);
    assert_eq!(pending(&state), ["web"]);
    run(&mut state, 1, vec![delete("Pod", "a"), web()]);
    let (_, message) = expect_rejection(&state.apply(&transaction(1, vec![with_port("b", "")])));
    assert!(message.contains("taken by service default/web"), "{message}");
    let mut outside = service_of_type("outside", "ClusterIP", "10.96.1.2");
    outside.spec.as_mut().unwrap().external_i_ps = vec!["192.0.2.1".to_owned()];
    let (_, message) = expect_rejection(&state.apply(&transaction(1, vec![put(from(outside))])));
    assert!(message.contains("the address of node n1"), "{message}");
    state::invariant::check(&state).unwrap();
}

fn pending(state: &State) -> Vec<&str> {
    state
        .services()
        .pending_balancers()
        .iter()
        .map(|key| key.name())
        .collect()
}

#[test]
fn freed_port_goes_to_exactly_one_pending_load_balancer() {
    let mut leader = Leader::with_nodes(&["n1"]);
    let balancer = |name: &str, host: u8| {
        put(from(service_of_type(
            name,
            "LoadBalancer",
            &format!("10.96.1.{host}"),
        )))
    };
    // The fixture's own load balancer holds port 80.
    assert!(leader.run(vec![delete("Service", "entrance")]));
    assert!(leader.run(vec![balancer("c", 3), balancer("a", 1), balancer("b", 2)]));
    leader.converge();
    assert_eq!(pending(&leader.state), ["a", "b"]);
    // A snapshot restores the services in the order of their names, and must not give the port to `a`.
    state::invariant::check(&leader.state).unwrap();
    assert!(leader.run(vec![delete("Service", "c")]));
    leader.converge();
    assert_eq!(pending(&leader.state), ["b"]);
    assert!(leader.run(vec![put(from(service_of_type("a", "ClusterIP", "10.96.1.1")))]));
    leader.converge();
    assert_eq!(pending(&leader.state), [""; 0]);
}

#[test]
fn serving_load_balancer_never_becomes_pending() {
    let mut state = cluster();
    raise_level(&mut state, SCHEMA_LEVEL);
    let on_port = |name: &str, address: &str, port| {
        let mut service = service_of_type(name, "LoadBalancer", address);
        service.spec.as_mut().unwrap().ports[0].port = port;
        put(from(service))
    };
    run(
        &mut state,
        1,
        vec![
            on_port("a", "10.96.1.1", 80),
            on_port("b", "10.96.1.2", 81),
            on_port("git", "10.96.1.3", 22),
        ],
    );
    let (_, message) = expect_rejection(&state.apply(&transaction(2, vec![on_port("b", "10.96.1.2", 80)])));
    assert!(message.contains("taken by service default/a"), "{message}");
    assert_eq!(pending(&state), ["git"]);
    run(&mut state, 3, vec![on_port("git", "10.96.1.3", 2222)]);
    assert_eq!(pending(&state), [""; 0]);
}
