//! Tests of WireGuard changes, of the routes in each encryption mode, and of the reported status.

use super::super::Peer as OtherNode;
use super::super::node::{RemoteNodes, desired_state};
use super::super::plan::{Entry, NextHop};
use super::super::wireguard::ObservedPeer;
use super::*;

fn remote_node(number: u8) -> RemoteNode {
    RemoteNode {
        address: Ipv4Addr::new(192, 0, 2, number),
        range: Ipv4Net::new_assert(Ipv4Addr::new(10, 244, number, 0), 24),
        keys: vec![[number; 32], [number + 100; 32]],
    }
}

fn encryption_config(sends: bool, closed: bool) -> EncryptionConfig {
    EncryptionConfig {
        sends_encrypted: sends,
        drops_plaintext: closed,
        active_interface: 0,
        port: None,
        nodes: vec![remote_node(7), remote_node(8)],
    }
}

/// Returns the kernel's state of an interface after it was configured.
fn configured_device(secret: PrivateKey, peers: &BTreeMap<PublicKey, Peer>) -> Device {
    let found = |peer: &Peer| ObservedPeer {
        endpoint: Some(peer.endpoint.into()),
        ranges: vec![peer.range],
        ..ObservedPeer::default()
    };
    Device {
        secret: Some(secret),
        key: Some([1; 32]),
        port: DEFAULT_PORTS[0],
        peers: peers.iter().map(|(key, peer)| (*key, found(peer))).collect(),
    }
}

#[test]
fn only_differing_settings_are_changed() {
    let secret = PrivateKey::random().unwrap();
    let wanted = desired_peers(&encryption_config(true, true), 0);
    let nothing = BTreeMap::new();
    let first = diff_device(&Device::default(), secret, DEFAULT_PORTS[0], &wanted, &nothing);
    assert_eq!(
        (first.secret, first.port, first.added_peers.len()),
        (Some(secret), Some(DEFAULT_PORTS[0]), 2)
    );
    let there = configured_device(secret, &wanted);
    assert!(diff_device(&there, secret, DEFAULT_PORTS[0], &wanted, &nothing).is_empty());

    // One peer was removed, and one has a new key.
    let mut others = encryption_config(true, true);
    others.nodes = vec![RemoteNode {
        keys: vec![[9; 32]; 2],
        ..remote_node(7)
    }];
    let other = diff_device(
        &there,
        secret,
        DEFAULT_PORTS[0],
        &desired_peers(&others, 0),
        &wanted,
    );
    assert_eq!(other.removed_peers, [[7; 32], [8; 32]]);
    assert_eq!(
        other.added_peers.iter().map(|(key, _)| *key).collect::<Vec<_>>(),
        [[9; 32]]
    );
    assert_eq!((other.secret, other.port), (None, None));

    // A peer is rewritten only if it differs, here because its allowed IPs were removed.
    let mut harmed = there.clone();
    harmed.peers.get_mut(&[8; 32]).unwrap().ranges.clear();
    assert_eq!(
        diff_device(&harmed, secret, DEFAULT_PORTS[0], &wanted, &wanted)
            .added_peers
            .len(),
        1
    );

    // A new private key rewrites all peers.
    let renewed = diff_device(
        &there,
        PrivateKey::random().unwrap(),
        DEFAULT_PORTS[0],
        &wanted,
        &wanted,
    );
    assert_eq!((renewed.removed_peers.len(), renewed.added_peers.len()), (0, 2));
}

#[test]
fn roamed_endpoint_is_kept_until_the_node_address_changes() {
    let secret = PrivateKey::random().unwrap();
    let before = desired_peers(&encryption_config(true, true), 0);
    let mut there = configured_device(secret, &before);
    there.peers.get_mut(&[7; 32]).unwrap().endpoint = Some("198.51.100.7:4000".parse().unwrap());
    assert!(diff_device(&there, secret, DEFAULT_PORTS[0], &before, &before).is_empty());
    let mut moved = encryption_config(true, true);
    moved.nodes[0].address = Ipv4Addr::new(192, 0, 2, 77);
    let change = diff_device(
        &there,
        secret,
        DEFAULT_PORTS[0],
        &desired_peers(&moved, 0),
        &before,
    );
    assert_eq!(change.added_peers.len(), 1);
    assert_eq!(change.added_peers[0].1.endpoint.to_string(), "192.0.2.77:51820");
}

#[test]
fn restarted_agent_keeps_a_learned_endpoint_only_if_it_works() {
    let secret = PrivateKey::random().unwrap();
    let wanted = desired_peers(&encryption_config(true, true), 0);
    let mut there = configured_device(secret, &wanted);
    for (key, peer) in &mut there.peers {
        peer.endpoint = Some("198.51.100.7:4000".parse().unwrap());
        peer.has_session = *key == [7; 32];
    }
    let rewritten = |port| diff_device(&there, secret, port, &wanted, &BTreeMap::new()).added_peers;
    assert_eq!(rewritten(DEFAULT_PORTS[0]), [([8; 32], wanted[&[8; 32]])]);
    assert_eq!(rewritten(51900).len(), 2);
}

#[test]
fn keepalives_are_set_once_and_again_for_a_rewritten_peer() {
    let wanted = desired_peers(&encryption_config(true, true), 0);
    let mut there = configured_device(PrivateKey::random().unwrap(), &wanted);
    there.peers.get_mut(&[7; 32]).unwrap().keepalive_seconds = KEEPALIVE_SECONDS;
    let mut change = DeviceChange::default();
    assert_eq!(
        diff_keepalives(&there, &change, &wanted, |_| true),
        [([8; 32], KEEPALIVE_SECONDS)]
    );
    assert_eq!(
        diff_keepalives(&there, &change, &wanted, |_| false),
        [([7; 32], 0)]
    );
    change.added_peers = wanted.clone().into_iter().collect();
    assert_eq!(diff_keepalives(&there, &change, &wanted, |_| true).len(), 2);
}

#[test]
fn nat_is_assumed_for_a_translated_address_and_from_a_private_to_a_public_one() {
    let (private, public) = (Ipv4Addr::new(10, 0, 0, 7), Ipv4Addr::new(192, 0, 2, 7));
    for (address, local, expected) in [
        (public, None, [false, false]),
        (private, None, [false, true]),
        (Ipv4Addr::new(100, 64, 0, 7), None, [false, true]),
        (public, Some(private), [true, true]),
    ] {
        let mut node = network_config(Backend::Vxlan);
        (node.node_address, node.underlay.local_address) = (address, local);
        assert_eq!(
            [private, public].map(|peer| depends_on_mapping(&node, peer, 1)),
            expected
        );
    }
}

#[test]
fn translated_node_of_a_large_cluster_sends_keepalives_only_if_nat_is_declared() {
    let (mut node, peer) = (network_config(Backend::Vxlan), Ipv4Addr::new(192, 0, 2, 7));
    node.underlay.local_address = Some(Ipv4Addr::new(10, 0, 0, 7));
    assert!(depends_on_mapping(&node, peer, OPTIONAL_KEEPALIVE_PEERS_MAX));
    assert!(!depends_on_mapping(&node, peer, OPTIONAL_KEEPALIVE_PEERS_MAX + 1));
    node.underlay.nat = Nat::Declared;
    assert!(depends_on_mapping(&node, peer, OPTIONAL_KEEPALIVE_PEERS_MAX + 1));
}

fn network_config(backend: Backend) -> NetworkConfig {
    NetworkConfig {
        bridge: "bulkhead0".to_owned(),
        backend,
        range: "10.244.1.0/24".parse().unwrap(),
        cluster: "10.244.0.0/16".parse().unwrap(),
        services: None,
        node_address: Ipv4Addr::new(192, 0, 2, 1),
        underlay: Default::default(),
    }
}

/// Returns the routes to other nodes as text, and the interfaces other than the bridge.
fn routes_and_links(mode: &EncryptionMode, is_able: bool, backend: Backend) -> (Vec<String>, Vec<String>) {
    let config = network_config(backend);
    let peers = [7, 8].map(remote_node).map(|far| OtherNode {
        address: far.address,
        range: far.range,
    });
    let others = RemoteNodes {
        peers: Some(&peers)
            .filter(|_| *mode != EncryptionMode::Unknown)
            .map(|peers| &peers[..]),
        encryption: mode.config(),
        has_wireguard: is_able,
    };
    let wanted = desired_state(&config, 1440, others, std::iter::empty(), false);
    let ways = wanted.entries.iter().filter_map(|entry| match entry {
        Entry::Route {
            way: NextHop::Unreachable,
            ..
        } => None,
        Entry::Route { way, .. } => Some(match way {
            NextHop::Device { link, .. } | NextHop::Tunnel { link, .. } => link.clone(),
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
fn routes_follow_the_encryption_mode_and_fail_closed() {
    let encrypted = |sends, closed| EncryptionMode::Encrypted(encryption_config(sends, closed));
    let (vxlan, first, second) = ("bulkhead0-vx", "bulkhead0-w1", "bulkhead0-w2");
    for (mode, has_wireguard, way, links) in [
        (EncryptionMode::Unknown, true, None, vec![vxlan]),
        (EncryptionMode::Plain, true, Some(vxlan), vec![vxlan]),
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
        let (ways, there) = routes_and_links(&mode, has_wireguard, Backend::Vxlan);
        assert_eq!(ways, Vec::from_iter(way), "{mode:?}");
        assert_eq!(there, links, "{mode:?}");
    }
    let (ways, _) = routes_and_links(&encrypted(true, true), true, Backend::HostGateway);
    assert_eq!(ways, [first]);
}

#[test]
fn node_status_reports_the_transport_and_missing_wireguard() {
    let travel = |mode: &EncryptionMode, has_wireguard| {
        let mut status = NodeStatus::default();
        let transport = PodTransport::new(mode, &WireguardKeys::default(), Backend::Vxlan, has_wireguard);
        transport.add_to_status(&mut status);
        (status.node_info.unwrap().pod_traffic, transport.is_cut_off)
    };
    let closed = EncryptionMode::Encrypted(encryption_config(true, true));
    assert_eq!(travel(&EncryptionMode::Plain, false), ("VXLAN".to_owned(), false));
    assert_eq!(travel(&closed, true), ("WireGuard".to_owned(), false));
    assert_eq!(travel(&closed, false), (String::new(), true));
}

#[test]
fn mode_is_unknown_until_the_first_revision() {
    let mut services = ClusterItems::default();
    assert_eq!(
        EncryptionMode::from_cluster_items(&services, "n1"),
        EncryptionMode::Unknown
    );
    services.revision = 7;
    assert_eq!(
        EncryptionMode::from_cluster_items(&services, "n1"),
        EncryptionMode::Plain
    );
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
    let EncryptionMode::Encrypted(told) = EncryptionMode::from_cluster_items(&services, "n1") else {
        panic!("encryption is enabled");
    };
    assert_eq!(
        (told.active_interface, told.nodes.len()),
        (1, 1),
        "this node and the node with invalid keys are omitted"
    );
    assert_eq!(told.nodes[0].keys, [[7; 32]; 2]);
}

#[test]
fn configured_port_moves_both_listeners_and_all_peers_and_keeps_the_keys() {
    let secret = PrivateKey::random().unwrap();
    let default = encryption_config(true, true);
    assert_eq!([0, 1].map(|index| default.listen_port(index)), [51820, 51821]);
    let moved = EncryptionConfig {
        port: Some(51900),
        ..default.clone()
    };
    for (index, port) in [(0, 51900), (1, 51901)] {
        let before = desired_peers(&default, index);
        let found = configured_device(secret, &before);
        let change = diff_device(
            &found,
            secret,
            moved.listen_port(index),
            &desired_peers(&moved, index),
            &before,
        );
        assert_eq!((change.secret, change.port), (None, Some(port)));
        let ports: Vec<u16> = change
            .added_peers
            .iter()
            .map(|(_, peer)| peer.endpoint.port())
            .collect();
        assert_eq!(ports, [port; 2]);
    }
}
