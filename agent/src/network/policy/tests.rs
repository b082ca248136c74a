//! Tests of the chains and sets that NetworkPolicies produce.

use rpc::v1::{PeerRule, PolicyView, SelectedPods, Selection};

use super::*;
use crate::network::nft::{Data, Verdict};

fn local_pod(last: u8, app: &str) -> (String, LocalPod) {
    let identity = Identity {
        namespace: "shop".to_owned(),
        labels: [("app".to_owned(), app.to_owned())].into(),
        ports: vec![("http".to_owned(), Protocol::Tcp, 8080)],
    };
    let tenant = LocalPod {
        address: Ipv4Addr::new(10, 244, 1, last),
        identity: Some(identity),
    };
    (format!("uid-{last}"), tenant)
}

fn policy(name: &str, app: &str, from: PeerRule) -> (String, Arc<PolicyView>) {
    let view = PolicyView {
        namespace: "shop".to_owned(),
        name: name.to_owned(),
        pod_selector: Some(LabelSelector {
            match_labels: [("app".to_owned(), app.to_owned())].into(),
            ..LabelSelector::default()
        }),
        ingress: true,
        from: vec![from],
        ..PolicyView::default()
    };
    (format!("NetworkPolicy/shop/{name}"), Arc::new(view))
}

fn cluster_policies(
    policies: impl IntoIterator<Item = (String, Arc<PolicyView>)>,
    pods: &[u32],
) -> Arc<Policies> {
    let selected = SelectedPods {
        selection: "x".to_owned(),
        addresses: pods.to_vec(),
        ..SelectedPods::default()
    };
    Arc::new(Policies {
        by_key: policies.into_iter().collect(),
        selections: [("Selection/x".to_owned(), Arc::new(Selection::default()))].into(),
        selected: [("Selection/x/n2".to_owned(), Arc::new(selected))].into(),
    })
}

fn selection_rule() -> PeerRule {
    PeerRule {
        selections: vec!["x".to_owned()],
        ..PeerRule::default()
    }
}

#[test]
fn pods_share_a_chain_and_a_new_peer_adds_one_element() {
    let mut table = PolicyPlanner::default();
    table
        .pods
        .extend([local_pod(2, "web"), local_pod(3, "web"), local_pod(4, "db")]);
    let policies = || [policy("a", "web", selection_rule())];
    table.set_policies(&cluster_policies(policies(), &[1]));
    let before = table.desired_tables();
    assert_eq!((before.chains.len(), before.sets.len()), (1, 1), "{before:?}");
    let at = |last| Key::Address(Ipv4Addr::new(10, 244, 1, last));
    assert_eq!(before.ingress.get(&at(2)), before.ingress.get(&at(3)));
    let open = Data::Verdict(Verdict::Return, String::new());
    assert_eq!(before.ingress.get(&at(4)), Some(&open));
    assert_eq!(before.egress.get(&at(2)), Some(&open));
    table.set_policies(&cluster_policies(policies(), &[1, 2]));
    let after = table.desired_tables();
    assert_eq!((&before.chains, &before.ingress), (&after.chains, &after.ingress));
    assert_eq!(after.sets["sel-x"].elements.len(), 2);
}

#[test]
fn pods_with_different_policies_get_different_chains() {
    let mut table = PolicyPlanner::default();
    table.pods.extend([local_pod(2, "web"), local_pod(3, "db")]);
    let anybody = PeerRule {
        anybody: true,
        ..PeerRule::default()
    };
    table.set_policies(&cluster_policies(
        [policy("a", "web", anybody), policy("b", "db", selection_rule())],
        &[1],
    ));
    let wanted = table.desired_tables();
    let is_selective = |last| match wanted.ingress.get(&Key::Address(Ipv4Addr::new(10, 244, 1, last))) {
        Some(Data::Verdict(Verdict::Goto, chain)) => wanted.chains[chain].contains("@sel-x"),
        other => panic!("{other:?}"),
    };
    assert_eq!([2, 3].map(is_selective), [false, true]);
}

#[test]
fn unknown_pod_is_isolated_once_any_policy_exists() {
    let address = Ipv4Addr::new(10, 244, 1, 9);
    let mut table = PolicyPlanner::default();
    table.inherited_pods.insert("bh-1".to_owned(), address);
    let key = Key::Address(address);
    assert!(table.desired_tables().ingress.contains_key(&key));
    table.set_policies(&cluster_policies([policy("a", "web", selection_rule())], &[]));
    assert!(!table.desired_tables().ingress.contains_key(&key));
}

#[test]
fn interface_address_key_round_trips() {
    let (link, address) = ("bh-1a2b3c4d", Ipv4Addr::new(10, 244, 1, 11));
    let bytes = Key::InterfaceAddress(link.to_owned(), address).encode();
    assert_eq!(bytes.len(), 20);
    assert_eq!(
        Key::decode_interface_address(&bytes),
        Some((link.to_owned(), address))
    );
}

#[test]
fn block_with_a_node_address_admits_its_tunnel_and_bridge_addresses() {
    let peer = |number: u8| Peer {
        address: Ipv4Addr::new(192, 0, 2, number),
        range: format!("10.244.{number}.0/24").parse().unwrap(),
    };
    let admitted = |table: &mut PolicyPlanner| -> Vec<String> {
        let sets = table.desired_tables().sets;
        sets.values()
            .flat_map(|set| set.elements.keys().map(Key::to_string))
            .collect()
    };
    let block = proto::v1::IpBlock {
        cidr: "192.0.2.0/24".to_owned(),
        except: vec!["192.0.2.3/32".to_owned()],
    };
    let rule = PeerRule {
        blocks: vec![block],
        ..PeerRule::default()
    };
    let mut table = PolicyPlanner::default();
    table.pods.extend([local_pod(2, "web")]);
    table.set_policies(&cluster_policies([policy("a", "web", rule)], &[]));
    table.set_peers(&[peer(2), peer(3)]);
    assert_eq!(admitted(&mut table), ["10.244.2.0", "10.244.2.1", "192.0.2.2"]);
    let chains = table.desired_tables().chains;
    table.set_peers(&[peer(3), peer(4)]);
    assert_eq!(admitted(&mut table), ["10.244.4.0", "10.244.4.1", "192.0.2.4"]);
    assert_eq!(
        table.desired_tables().chains,
        chains,
        "a new node changes only elements"
    );
}
