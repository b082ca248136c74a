//! AddressPools: allocation, the choice of the announcing node, and the rules that protect addresses in use.

use std::collections::BTreeSet;

use model::kinds::service::{ANNOUNCED, format_external_ips};
use model::{Kind, object};
use proptest::prelude::*;
use proto::Feature;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{DeleteOp, NodeStatusUpdate, StatusBatch};
use proto::v1::{
    AddressAssignment, AnnouncementReport, Node, NodeAddress, NodeStatus, NodeSystemInfo, Service,
};
use state::fields::conditions;
use state::key::ObjectKey;
use state::kinds::address_pools::assignment;

use crate::incremental::Leader;
use crate::restore::restored_into;
use crate::support::*;

const NODES: [&str; 3] = ["n1", "n2", "n3"];

/// Three ready nodes. The Service `entrance` has port 80 at their addresses.
fn leader() -> Leader {
    let mut leader = Leader::with_nodes(&NODES);
    for node in NODES {
        send_status(&mut leader, node, Feature::AddressPools.level(), Vec::new());
    }
    leader.converge();
    leader
}

fn send_status(leader: &mut Leader, node: &str, schema_level: u32, announcements: Vec<AnnouncementReport>) {
    let status = NodeStatus {
        addresses: vec![NodeAddress {
            r#type: "InternalIP".to_owned(),
            address: node.replace('n', "192.0.2."),
        }],
        node_info: Some(NodeSystemInfo {
            schema_level,
            ..Default::default()
        }),
        announcements,
        ..Default::default()
    };
    let nodes = vec![NodeStatusUpdate {
        name: node.to_owned(),
        status: Some(status),
    }];
    let batch = StatusBatch {
        nodes,
        ..Default::default()
    };
    assert!(leader.apply(&command(leader.now, Body::Status(batch))));
}

fn write(manifest: &str) -> Op {
    put(testkit_state::parse(manifest))
}

fn pool(name: &str, spec: &str) -> Op {
    write(&format!(
        "{{apiVersion: networking.bulkhead.io/v1, kind: AddressPool, metadata: {{name: {name}}}, spec: {{{spec}}}}}"
    ))
}

fn delete_pool(name: &str) -> Op {
    Op::Delete(DeleteOp {
        key: Some(ObjectKey::new(Kind::AddressPool, "", name).to_proto()),
        ..Default::default()
    })
}

/// The LoadBalancer `sNUMBER` on port 80.
fn balancer(number: u8, annotations: &str, spec: &str) -> Op {
    write(&format!(
        "{{apiVersion: v1, kind: Service, metadata: {{name: s{number}, namespace: default, annotations: {{{annotations}}}}}, \
         spec: {{type: LoadBalancer, clusterIP: 10.96.2.{number}, ports: [{{port: 80}}], {spec}}}}}"
    ))
}

fn service(leader: &Leader, name: &str) -> Service {
    object::into(get(&leader.state, "Service", name)).unwrap()
}

fn assigned(leader: &Leader, name: &str) -> AddressAssignment {
    assignment(&service(leader, name)).cloned().unwrap()
}

fn announcer(leader: &Leader, name: &str) -> String {
    assigned(leader, name).announcer.unwrap_or_default().node
}

/// Returns the EXTERNAL-IP column and the reason of the condition `Announced`.
fn summary(leader: &Leader, name: &str) -> String {
    let service = service(leader, name);
    let condition = conditions::get(&service.status.as_ref().unwrap().conditions, ANNOUNCED);
    let reason = condition.map_or("-", |condition| &condition.reason);
    format!("{} {reason}", format_external_ips(&service))
}

fn run_and_converge(leader: &mut Leader, operations: Vec<Op>) {
    assert!(leader.run(operations));
    leader.converge();
}

fn rejection(leader: &Leader, operation: Op) -> String {
    expect_rejection(
        &leader
            .state
            .clone()
            .apply(&transaction(leader.now, vec![operation])),
    )
    .1
}

/// Reports the result of the probe, as the announcing node does. An empty reason means success.
fn report_probe(leader: &mut Leader, name: &str, reason: &str) {
    let AddressAssignment { address, epoch, .. } = assigned(leader, name);
    let report = AnnouncementReport {
        address,
        epoch,
        reason: reason.to_owned(),
        message: String::new(),
    };
    send_status(
        leader,
        &announcer(leader, name),
        Feature::AddressPools.level(),
        vec![report],
    );
    leader.converge();
}

fn set_cordoned(leader: &mut Leader, name: &str, is_cordoned: bool) {
    let mut node: Node = object::into(get(&leader.state, "Node", name)).unwrap();
    node.spec.get_or_insert_default().unschedulable = is_cordoned;
    assert!(leader.run(vec![put(object::from(node))]));
}

/// A cluster whose Service `s1` has the verified address 192.0.2.10.
fn leader_with_address() -> Leader {
    let mut leader = leader();
    run_and_converge(
        &mut leader,
        vec![pool("lan", "addresses: [192.0.2.10/31]"), balancer(1, "", "")],
    );
    report_probe(&mut leader, "s1", "");
    leader
}

#[test]
fn address_is_published_only_after_a_successful_probe() {
    let mut leader = leader();
    run_and_converge(
        &mut leader,
        vec![
            pool("lan", "addresses: [192.0.2.255-192.0.3.1]"),
            balancer(1, "", ""),
        ],
    );
    assert_eq!(summary(&leader, "s1"), "<pending> Probing");
    report_probe(&mut leader, "s1", "AddressInUse");
    assert_eq!(summary(&leader, "s1"), "<pending> AddressInUse");
    report_probe(&mut leader, "s1", "");
    assert_eq!(summary(&leader, "s1"), "192.0.3.1 Announced");
}

#[test]
fn unmet_requests_are_pending_until_an_address_is_free() {
    let mut leader = leader_with_address();
    let services = vec![
        balancer(2, "", ""),
        balancer(3, "", ""),
        balancer(4, "", "loadBalancerIP: 192.0.2.11"),
        balancer(5, "metallb.io/loadBalancerIPs: '2001:db8::1, 192.0.2.99'", ""),
        balancer(6, "metallb.universe.tf/address-pool: other", ""),
        balancer(7, "", "loadBalancerClass: example.com/other"),
    ];
    run_and_converge(&mut leader, services);
    let reasons = [
        "AddressPoolExhausted",
        "AddressTaken",
        "AddressNotInPool",
        "NoAddressPool",
        "-",
    ];
    for (name, reason) in ["s3", "s4", "s5", "s6", "s7"].into_iter().zip(reasons) {
        assert_eq!(summary(&leader, name), format!("<pending> {reason}"));
    }
    assert!(
        leader
            .take_events()
            .iter()
            .any(|(_, reason, _)| reason == "AddressPoolExhausted")
    );
    let other = pool("other", "addresses: [192.0.2.98/31], autoAssign: false");
    run_and_converge(&mut leader, vec![delete("Service", "s1"), other]);
    let addresses = ["s3", "s4", "s5", "s6"].map(|name| assigned(&leader, name).address);
    assert_eq!(addresses, ["192.0.2.10", "", "192.0.2.99", "192.0.2.98"]);
    let usage = leader.state.address_pool("lan").unwrap().status.unwrap();
    assert_eq!((usage.assigned, usage.available), (2, 0));
}

#[test]
fn service_at_the_nodes_moves_to_a_pool_only_on_request() {
    let mut leader = leader_with_address();
    let at_nodes = "192.0.2.1,192.0.2.2,192.0.2.3 -";
    assert_eq!(summary(&leader, "entrance"), at_nodes);
    for (requested, expected) in [("192.0.2.10", at_nodes), ("192.0.2.11", "<pending> Probing")] {
        let mut entrance = service(&leader, "entrance");
        requested.clone_into(&mut entrance.spec.as_mut().unwrap().load_balancer_ip);
        run_and_converge(&mut leader, vec![put(object::from(entrance))]);
        assert_eq!(summary(&leader, "entrance"), expected);
    }
}

#[test]
fn conflicting_writes_are_rejected() {
    let mut leader = leader_with_address();
    for (operation, expected) in [
        (
            pool("b", "addresses: [192.0.2.11]"),
            "overlaps 192.0.2.10-192.0.2.11 of the AddressPool lan",
        ),
        (
            pool("b", "addresses: [192.0.2.3-192.0.2.5]"),
            "the address 192.0.2.3 of node n3",
        ),
        (
            pool("b", "addresses: [192.0.2.50, 10.244.9.9]"),
            "spec.addresses[1]: 10.244.9.9 overlaps the pod CIDR",
        ),
        (pool("b", "addresses: [10.96.0.0/24]"), "the Service CIDR"),
        (
            pool("lan", "addresses: [192.0.2.11]"),
            "default/s1 has the address 192.0.2.10",
        ),
        (delete_pool("lan"), "is in use"),
        (
            balancer(1, "", "loadBalancerIP: 192.0.2.99"),
            "would lose its address",
        ),
        (
            balancer(2, "", "externalIPs: [192.0.2.10]"),
            "pool address of service default/s1",
        ),
        (
            balancer(2, "", "loadBalancerClass: bulkhead.io/control-plane"),
            "only in the namespace kube-system",
        ),
        (
            balancer(2, "", "loadBalancerClass: bulkhead.io/ingress, selector: {a: b}"),
            "selects no pods",
        ),
    ] {
        let message = rejection(&leader, operation);
        assert!(message.contains(expected), "{message}");
    }
    run_and_converge(&mut leader, vec![pool("lan", "addresses: [192.0.2.10]")]);
    run_and_converge(&mut leader, vec![delete("Service", "s1"), delete_pool("lan")]);
}

#[test]
fn address_leaves_a_cordoned_or_lost_node_with_a_higher_epoch() {
    let mut leader = leader_with_address();
    let first = assigned(&leader, "s1");
    let node = announcer(&leader, "s1");
    set_cordoned(&mut leader, &node, true);
    leader.converge();
    let second = assigned(&leader, "s1");
    assert!(second.epoch > first.epoch && second.announcer != first.announcer);
    assert_eq!(second.previous, first.announcer);
    set_cordoned(&mut leader, &node, false);
    leader.converge();
    assert_eq!(assigned(&leader, "s1"), second);

    leader.lost_nodes.insert(announcer(&leader, "s1"), leader.now);
    leader.converge();
    let third = assigned(&leader, "s1");
    assert!(third.epoch > second.epoch && third.announcer != second.announcer && third.previous.is_none());
    leader
        .lost_nodes
        .extend(NODES.map(|node| (node.to_owned(), leader.now)));
    leader.converge();
    assert_eq!(assigned(&leader, "s1"), third);
    assert_eq!(summary(&leader, "s1"), "192.0.2.10 NodeNotReady");
}

#[test]
fn restored_cluster_probes_an_address_again() {
    let mut target = cluster();
    raise_level(&mut target, state::SCHEMA_LEVEL);
    let restored = restored_into(target, &leader_with_address().state);
    let service: Service = object::into(get(&restored, "Service", "s1")).unwrap();
    let kept = assignment(&service).unwrap();
    assert_eq!((kept.address.as_str(), kept.verified), ("192.0.2.10", false));
}

#[test]
fn only_eligible_nodes_announce() {
    let mut leader = leader_with_address();
    let selector = "addresses: [192.0.2.10/31], nodeSelector: {matchLabels: {kubernetes.io/hostname: n2}}";
    let local = balancer(2, "", "externalTrafficPolicy: Local, selector: {app: none}");
    run_and_converge(&mut leader, vec![pool("lan", selector), local]);
    assert_eq!(announcer(&leader, "s1"), "n2");
    assert_eq!(summary(&leader, "s2"), "<pending> NoEligibleNode");
    send_status(&mut leader, "n2", Feature::AddressPools.level() - 1, Vec::new());
    leader.converge();
    assert_eq!(summary(&leader, "s1"), "192.0.2.10 NoEligibleNode");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    /// Writes may be rejected. `converge` also checks that no trigger is missing.
    #[test]
    fn no_address_is_assigned_twice(steps in prop::collection::vec((0_u8..7, 1_u8..6, 10_u8..14, any::<bool>()), 1..16)) {
        let mut leader = leader();
        for (step, number, host, converges) in steps {
            let operation = match step {
                0 => pool("lan", &format!("addresses: [192.0.2.10-192.0.2.{host}]")),
                1 => delete_pool("lan"),
                2 | 3 => balancer(number, "", ""),
                4 => balancer(number, "", &format!("loadBalancerIP: 192.0.2.{host}")),
                5 => delete("Service", &format!("s{number}")),
                _ => {
                    set_cordoned(&mut leader, NODES[usize::from(number % 3)], host % 2 == 0);
                    continue;
                }
            };
            leader.run(vec![operation]);
            if converges {
                leader.converge();
            }
            let services = leader.state.entries(Kind::Service, None, None);
            let addresses: Vec<_> = services.filter_map(|(_, record)| state::kinds::address_pools::pool_address(record.typed()?)).collect();
            prop_assert_eq!(BTreeSet::from_iter(&addresses).len(), addresses.len());
        }
        leader.converge();
    }
}

#[test]
fn pool_gives_new_addresses_only_to_its_namespaces() {
    let mut leader = leader();
    let reserved = |rules: &str| pool("team", &format!("addresses: [192.0.2.20/30], {rules}"));
    run_and_converge(
        &mut leader,
        vec![
            pool("lan", "addresses: [192.0.2.10/31]"),
            reserved("namespaces: [other], namespaceSelector: {matchLabels: {team: a}}"),
            balancer(1, "", "loadBalancerIP: 192.0.2.23"),
            balancer(2, "bulkhead.io/address-pool: team", ""),
            balancer(3, "", ""),
        ],
    );
    for name in ["s1", "s2"] {
        assert_eq!(summary(&leader, name), "<pending> AddressPoolReserved");
    }
    let mut namespace = get(&leader.state, "Namespace", "default");
    object::meta_mut(&mut namespace)
        .labels
        .insert("team".to_owned(), "a".to_owned());
    run_and_converge(&mut leader, vec![put(namespace)]);
    assert_eq!(assigned(&leader, "s1").address, "192.0.2.23");
    run_and_converge(
        &mut leader,
        vec![reserved("namespaces: [default]"), balancer(4, "", "")],
    );
    run_and_converge(
        &mut leader,
        vec![reserved("namespaces: [other]"), balancer(5, "", "")],
    );
    let pools = ["s1", "s2", "s3", "s4", "s5"].map(|name| assigned(&leader, name).pool);
    assert_eq!(pools, ["team", "team", "lan", "team", "lan"]);
}

#[test]
fn address_leaves_nodes_without_a_link_and_rests_if_none_has_one() {
    let mut leader = leader_with_address();
    let mut tried = Vec::new();
    for _ in NODES {
        let AddressAssignment {
            address,
            epoch,
            previous,
            ..
        } = assigned(&leader, "s1");
        let node = announcer(&leader, "s1");
        assert!(previous.is_none() && !tried.contains(&node), "{tried:?}");
        let report = AnnouncementReport {
            address,
            epoch,
            reason: "NoInterface".to_owned(),
            message: String::new(),
        };
        send_status(&mut leader, &node, Feature::AddressOutages.level(), vec![report]);
        leader.converge();
        tried.push(node);
    }
    assert_eq!(announcer(&leader, "s1"), tried[2]);
    assert_eq!(summary(&leader, "s1"), "192.0.2.10 NoInterface");
    send_status(
        &mut leader,
        &tried[0],
        Feature::AddressOutages.level(),
        Vec::new(),
    );
    leader.converge();
    assert_eq!(announcer(&leader, "s1"), tried[0]);
}

#[test]
fn invalid_or_too_many_namespaces_are_rejected() {
    for (name, count, expected) in [
        ("Shop", 1, "spec.namespaces[0]"),
        ("shop", 257, "the limit is 256"),
    ] {
        let mut pool = proto::v1::AddressPool::default();
        pool.spec.get_or_insert_default().namespaces = vec![name.to_owned(); count];
        let errors = format!("{:?}", model::validate::object(&object::from(pool)));
        assert!(errors.contains(expected), "{errors}");
    }
}
