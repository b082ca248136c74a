//! Tests of WireGuard changes, of the routes in each encryption mode, and of the reported status.

use super::super::node::{Others, wanted};
use super::super::plan::{Entry, Way};
use super::super::wireguard::Found;
use super::super::{NetworkConfig, Peer as OtherNode};
use super::*;

fn far(number: u8) -> Far {
    Far {
        address: Ipv4Addr::new(192, 0, 2, number),
        range: Ipv4Net::new_assert(Ipv4Addr::new(10, 244, number, 0), 24),
        keys: vec![[number; 32], [number + 100; 32]],
    }
}

fn told(sends: bool, closed: bool) -> Told {
    Told {
        sends,
        closed,
        key: 0,
        port: None,
        nodes: vec![far(7), far(8)],
    }
}

/// Returns the kernel's state of an interface after it was configured.
fn made(secret: Secret, peers: &BTreeMap<Key, Peer>) -> Device {
    let found = |peer: &Peer| Found {
        endpoint: Some(peer.endpoint.into()),
        ranges: vec![peer.range],
        is_used: false,
    };
    Device {
        secret: Some(secret),
        key: Some([1; 32]),
        port: DEFAULT_PORTS[0],
        peers: peers.iter().map(|(key, peer)| (*key, found(peer))).collect(),
    }
}

#[test]
fn only_what_is_other_than_told_is_changed() {
    let secret = Secret::random().unwrap();
    let wanted = peers(&told(true, true), 0);
    let nothing = BTreeMap::new();
    let first = change(&Device::default(), secret, DEFAULT_PORTS[0], &wanted, &nothing);
    assert_eq!(
        (first.secret, first.port, first.new.len()),
        (Some(secret), Some(DEFAULT_PORTS[0]), 2)
    );
    let there = made(secret, &wanted);
    assert!(change(&there, secret, DEFAULT_PORTS[0], &wanted, &nothing).is_empty());

    // One peer was removed, and one has a new key.
    let mut others = told(true, true);
    others.nodes = vec![Far {
        keys: vec![[9; 32]; 2],
        ..far(7)
    }];
    let other = change(&there, secret, DEFAULT_PORTS[0], &peers(&others, 0), &wanted);
    assert_eq!(other.gone, [[7; 32], [8; 32]]);
    assert_eq!(
        other.new.iter().map(|(key, _)| *key).collect::<Vec<_>>(),
        [[9; 32]]
    );
    assert_eq!((other.secret, other.port), (None, None));

    // A peer is rewritten only if it differs, here because its allowed IPs were removed.
    let mut harmed = there.clone();
    harmed.peers.get_mut(&[8; 32]).unwrap().ranges.clear();
    assert_eq!(
        change(&harmed, secret, DEFAULT_PORTS[0], &wanted, &wanted)
            .new
            .len(),
        1
    );

    // A new private key rewrites all peers.
    let renewed = change(
        &there,
        Secret::random().unwrap(),
        DEFAULT_PORTS[0],
        &wanted,
        &wanted,
    );
    assert_eq!((renewed.gone.len(), renewed.new.len()), (0, 2));
}

#[test]
fn a_node_that_moves_by_itself_is_followed_until_another_address_is_told() {
    let secret = Secret::random().unwrap();
    let before = peers(&told(true, true), 0);
    let mut there = made(secret, &before);
    there.peers.get_mut(&[7; 32]).unwrap().endpoint = Some("198.51.100.7:4000".parse().unwrap());
    assert!(change(&there, secret, DEFAULT_PORTS[0], &before, &before).is_empty());
    let mut moved = told(true, true);
    moved.nodes[0].address = Ipv4Addr::new(192, 0, 2, 77);
    let change = change(&there, secret, DEFAULT_PORTS[0], &peers(&moved, 0), &before);
    assert_eq!(change.new.len(), 1);
    assert_eq!(change.new[0].1.endpoint.to_string(), "192.0.2.77:51820");
}

/// Returns the routes to other nodes as text, and the interfaces other than the bridge.
fn ways(said: &Said, is_able: bool, backend: Backend) -> (Vec<String>, Vec<String>) {
    let config = NetworkConfig {
        bridge: "bulkhead0".to_owned(),
        backend,
        range: "10.244.1.0/24".parse().unwrap(),
        cluster: "10.244.0.0/16".parse().unwrap(),
        services: None,
        node_address: Ipv4Addr::new(192, 0, 2, 1),
    };
    let peers = [7, 8].map(far).map(|far| OtherNode {
        address: far.address,
        range: far.range,
    });
    let others = Others {
        peers: Some(&peers)
            .filter(|_| *said != Said::Nothing)
            .map(|peers| &peers[..]),
        told: said.told(),
        is_able,
    };
    let wanted = wanted(&config, 1440, others, std::iter::empty(), false);
    let ways = wanted.entries.iter().filter_map(|entry| match entry {
        Entry::Route {
            way: Way::Nowhere, ..
        } => None,
        Entry::Route { way, .. } => Some(match way {
            Way::Served { link, .. } | Way::Tunnel { link, .. } => link.clone(),
            other => format!("{other:?}"),
        }),
        _ => None,
    });
    let mut ways: Vec<String> = ways.collect();
    ways.dedup();
    let links = wanted.links.keys().filter(|name| *name != "bulkhead0");
    (ways, links.cloned().collect())
}

#[test]
fn packets_leave_as_the_cluster_says_or_not_at_all() {
    let encrypted = |sends, closed| Said::Encrypted(told(sends, closed));
    let (vxlan, first, second) = ("bulkhead0-vx", "bulkhead0-w1", "bulkhead0-w2");
    for (said, is_able, way, links) in [
        (Said::Nothing, true, None, vec![vxlan]),
        (Said::Plain, true, Some(vxlan), vec![vxlan]),
        (
            encrypted(false, false),
            true,
            Some(vxlan),
            vec![vxlan, first, second],
        ),
        (
            encrypted(true, false),
            true,
            Some(first),
            vec![vxlan, first, second],
        ),
        (encrypted(true, true), true, Some(first), vec![first, second]),
        (encrypted(true, false), false, None, vec![vxlan]),
        (encrypted(true, true), false, None, vec![]),
    ] {
        let (ways, there) = ways(&said, is_able, Backend::Vxlan);
        assert_eq!(ways, Vec::from_iter(way), "{said:?}");
        assert_eq!(there, links, "{said:?}");
    }
    let (ways, _) = ways(&encrypted(true, true), true, Backend::HostGateway);
    assert_eq!(ways, [first]);
}

#[test]
fn people_are_told_how_packets_travel_and_why_pods_are_cut_off() {
    let travel = |said: &Said, is_able| {
        let mut status = NodeStatus::default();
        Travel::of(said, &Keys::default(), Backend::Vxlan, is_able).tell(&mut status);
        let reasons = status.conditions.iter().map(|condition| condition.reason.clone());
        (
            status.node_info.clone().unwrap().pod_traffic,
            reasons.collect::<Vec<_>>(),
        )
    };
    let closed = Said::Encrypted(told(true, true));
    assert_eq!(travel(&Said::Plain, false), ("VXLAN".to_owned(), vec![]));
    assert_eq!(travel(&closed, true), ("WireGuard".to_owned(), vec![]));
    assert_eq!(
        travel(&closed, false),
        (String::new(), vec!["NoWireGuard".to_owned()])
    );
}

#[test]
fn nothing_is_sent_before_the_cluster_has_said_how() {
    let mut services = Services::default();
    assert_eq!(Said::of(&services, "n1"), Said::Nothing);
    services.revision = 7;
    assert_eq!(Said::of(&services, "n1"), Said::Plain);
    let tunnel = |node: &str, key: String| proto::node::v1::Tunnel {
        node: node.to_owned(),
        address: "192.0.2.7".to_owned(),
        pod_cidr: "10.244.7.0/24".to_owned(),
        keys: vec![key.clone(), key],
    };
    services.encryption = Some(proto::node::v1::Encryption {
        sends: true,
        closed: true,
        key: 1,
        port: 0,
    });
    let key = STANDARD.encode([7; 32]);
    for (name, key) in [("n1", &key), ("n2", &key), ("n3", &"short".to_owned())] {
        let tunnel = tunnel(name, key.clone());
        services
            .tunnels
            .insert(format!("Tunnel/{name}"), Arc::new(tunnel));
    }
    let Said::Encrypted(told) = Said::of(&services, "n1") else {
        panic!("encryption is enabled");
    };
    assert_eq!(
        (told.key, told.nodes.len()),
        (1, 1),
        "this node and the node with invalid keys are omitted"
    );
    assert_eq!(told.nodes[0].keys, [[7; 32]; 2]);
}

#[test]
fn configured_port_moves_both_listeners_and_all_peers_and_keeps_the_keys() {
    let secret = Secret::random().unwrap();
    let default = told(true, true);
    assert_eq!([0, 1].map(|index| default.port_of(index)), [51820, 51821]);
    let moved = Told {
        port: Some(51900),
        ..default.clone()
    };
    for (index, port) in [(0, 51900), (1, 51901)] {
        let before = peers(&default, index);
        let found = made(secret, &before);
        let change = change(
            &found,
            secret,
            moved.port_of(index),
            &peers(&moved, index),
            &before,
        );
        assert_eq!((change.secret, change.port), (None, Some(port)));
        let ports: Vec<u16> = change.new.iter().map(|(_, peer)| peer.endpoint.port()).collect();
        assert_eq!(ports, [port; 2]);
    }
}
