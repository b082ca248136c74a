//! Which chains of the Service table an agent rewrites. The kernel gives every new rule a new handle.

use std::collections::BTreeSet;

use rpc::v1::ServiceView;

use super::services::{Agent, Cluster, VIP, service, socket_address};
use super::*;

/// Returns all rules with their handles.
fn rules(node: &Node) -> BTreeSet<String> {
    let table = node.netns.sh("nft --handle --terse list table ip bh-svc");
    let rules = table
        .lines()
        .filter(|line| line.starts_with("\t\t") && line.contains("# handle"));
    rules.map(str::to_owned).collect()
}

#[test]
fn affinity_source_ranges_and_restarts_rewrite_only_the_chains_that_differ() {
    let cluster = Cluster::new(Backend::Vxlan);
    let one = &cluster.one;
    let web = service("TCP", &[(POD_A, one)]);
    let special = ServiceView {
        affinity_seconds: 777,
        at_nodes: true,
        source_ranges: vec!["192.0.2.0/24".to_owned()],
        ..service("UDP", &[(POD_A, one)])
    };
    let mut agent = Agent::start(one);
    agent.set_services(&[&web]);
    let plain = rules(one);
    agent.set_services(&[&web, &special]);
    let extended = rules(one);
    assert!(extended.is_superset(&plain));
    assert_eq!(extended.len(), plain.len() + 3);

    drop(agent);
    let mut agent = Agent::start(one);
    agent.set_services(&[&web, &special]);
    assert_eq!(rules(one), extended, "a restart changes no rule");
    agent.set_services(&[&web]);
    assert_eq!(rules(one), plain, "unused chains are removed");

    drop(agent);
    one.netns.sh(
        "nft 'insert rule ip bh-svc deny accept; add chain ip bh-svc stray; add rule ip bh-svc stray drop'",
    );
    Agent::start(one).set_services(&[&web]);
    let repaired = rules(one);
    assert_eq!(repaired.len(), plain.len());
    assert_eq!(
        repaired.difference(&plain).count(),
        3,
        "the rules of `deny` and `unknown`"
    );
}

#[test]
fn table_of_a_level_15_agent_is_converted() {
    let cluster = Cluster::new(Backend::Vxlan);
    let one = &cluster.one;
    one.netns.sh("nft 'table ip bh-svc { chain any-1 { drop; }; \
         map frontends { type ipv4_addr . inet_proto . inet_service : verdict; elements = { 10.96.0.20 . tcp . 80 : goto any-1 }; }; \
         chain lead { ip daddr . meta l4proto . th dport vmap @frontends; }; }'");
    Agent::start(one).set_services(&[&service("TCP", &[(POD_A, one)])]);
    tcp_request(&cluster.c, socket_address(VIP, 80)).expect("the Service is reachable");
    assert!(!one.netns.sh("nft list table ip bh-svc").contains("frontends"));
}
