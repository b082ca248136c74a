//! Pod traffic between two nodes is encrypted or dropped. Counters on the link between the nodes detect plaintext.

use agent::network::encryption::{EncryptionConfig, EncryptionMode, RemoteNode};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::*;

/// Two nodes with one pod each, and the link between them.
struct Cluster {
    link: Netns,
    nodes: [Node; 2],
    networks: [Arc<Network>; 2],
    pods: [Netns; 2],
    /// The public keys that each node has reported.
    keys: [Vec<[u8; 32]>; 2],
}

impl Cluster {
    fn new() -> Self {
        Self::with_nodes(two_nodes(Backend::Vxlan))
    }

    fn with_nodes((link, nodes): (Netns, [Node; 2])) -> Self {
        link.sh("nft -f - <<'RULES'
table netdev wire {
  counter clear { }
  counter sealed { }
  chain frames {
    type filter hook ingress devices = { v1, v2 } priority 0;
    udp dport 4789 counter name clear
    ip saddr 10.244.0.0/16 counter name clear
    udp dport { 51820, 51821 } counter name sealed
  }
}
RULES");
        let pods = [Netns::new(), Netns::new()];
        let open = |index: usize, address| {
            let peer = nodes[1 - index].peer();
            let spec = pod(&pods[index], &format!("uid-{index}"), address);
            nodes[index].open_network(peer, vec![spec])
        };
        let networks = [open(0, POD_A), open(1, POD_B)];
        for pod in &pods {
            start_address_echo(pod, 80);
        }
        Self {
            link,
            nodes,
            networks,
            pods,
            keys: [Vec::new(), Vec::new()],
        }
    }

    /// Sends a node the encryption settings and the other node's keys.
    fn configure(&mut self, index: usize, sends: bool, closed: bool, key: usize, is_settled: bool) {
        let other = &self.nodes[1 - index].config;
        let far = RemoteNode {
            address: other.node_address,
            range: other.range,
            keys: self.keys[1 - index].clone(),
        };
        let mode = EncryptionMode::Encrypted(EncryptionConfig {
            sends_encrypted: sends,
            drops_plaintext: closed,
            active_interface: key,
            port: None,
            nodes: vec![far],
        });
        self.set_mode(index, mode, is_settled);
    }

    fn set_mode(&mut self, index: usize, mode: EncryptionMode, is_settled: bool) {
        let network = self.networks[index].clone();
        let netns = &self.nodes[index].netns;
        let travel = netns.block_on(move || async move {
            network.set_encryption(mode, is_settled).await.expect("encrypt")
        });
        let keys = travel.keys().iter();
        self.keys[index] = keys
            .map(|key| STANDARD.decode(key).unwrap().try_into().unwrap())
            .collect();
    }

    fn configure_both(&mut self, sends: bool, closed: bool) {
        for index in [0, 1] {
            self.configure(index, sends, closed, 0, false);
        }
    }

    /// Whether the pods reach each other.
    fn pods_are_connected(&self) -> bool {
        let [a, b] = &self.pods;
        let one = tcp_request(a, SocketAddrV4::new(POD_B, 80));
        one.is_ok_and(|own| own == POD_A.to_string()) && tcp_request(b, SocketAddrV4::new(POD_A, 80)).is_ok()
    }

    fn packet_count(&self, counter: &str) -> u64 {
        let shown = self.link.sh(&format!("nft list counter netdev wire {counter}"));
        let words: Vec<&str> = shown.split_whitespace().collect();
        let at = words.iter().position(|word| *word == "packets").unwrap();
        words[at + 1].parse().unwrap()
    }

    /// Runs `work` while one pod keeps sending requests to the other. Returns the number of lost requests.
    fn lost_during(&mut self, work: impl FnOnce(&mut Self)) -> u64 {
        let [near, far] = [0, 1].map(|index| {
            let socket = self.pods[index].run(|| UdpSocket::bind("0.0.0.0:0").unwrap());
            // Shorter than WireGuard's handshake retry.
            socket.set_read_timeout(Some(Duration::from_secs(4))).unwrap();
            socket
        });
        let to = SocketAddrV4::new(POD_B, far.local_addr().unwrap().port());
        let (ask, done) = std::sync::mpsc::channel::<()>();
        let asking = std::thread::spawn(move || {
            let there_and_back = || {
                near.send_to(b"?", to)?;
                far.send_to(b"!", far.recv_from(&mut [0])?.1)?;
                near.recv(&mut [0])
            };
            let mut lost = 0;
            while done.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {
                lost += u64::from(there_and_back().is_err());
            }
            lost + u64::from(there_and_back().is_err())
        });
        work(self);
        drop(ask);
        asking.join().unwrap()
    }
}

fn can_encrypt(test: &str) -> bool {
    let netns = Netns::new();
    let can = netns.run(|| {
        let made = Command::new("ip")
            .args(["link", "add", "wg0", "type", "wireguard"])
            .output();
        made.is_ok_and(|made| made.status.success())
    });
    if !can {
        testkit::skip(test, "this kernel has no WireGuard");
    }
    can
}

#[test]
fn node_that_cannot_encrypt_drops_all_cross_node_traffic() {
    let mut cluster = Cluster::new();
    assert!(cluster.pods_are_connected());
    assert!(
        cluster.packet_count("clear") > 0,
        "the plaintext counter does not work"
    );
    // Without the other node's keys, a node is as isolated as without WireGuard.
    cluster.configure(0, true, true, 0, false);
    assert!(!cluster.pods_are_connected());
    // Its own pods still reach each other.
    let beside = Netns::new();
    let spec = pod(&beside, "uid-beside", Ipv4Addr::new(10, 244, 1, 3));
    cluster.nodes[0].attach(&cluster.networks[0], spec);
    let netns = &cluster.nodes[0].netns;
    assert!(tcp_request(&beside, SocketAddrV4::new(POD_A, 80)).is_ok());
    assert!(tcp_request(netns, SocketAddrV4::new(POD_A, 80)).is_ok());
    let before = cluster.packet_count("clear");
    assert!(tcp_request(&cluster.pods[0], SocketAddrV4::new(POD_B, 80)).is_err());
    assert_eq!(cluster.packet_count("clear"), before, "the node sent plaintext");
    let [one, two] = &cluster.nodes;
    one.netns
        .sh("ip route flush proto 84; ip route replace default via 192.0.2.2");
    assert!(tcp_request(&cluster.pods[0], SocketAddrV4::new(POD_B, 80)).is_err());
    assert_eq!(
        cluster.packet_count("clear"),
        before,
        "the default route has carried it"
    );
    // It also drops plaintext from a node that uses plain routes.
    two.netns.sh("ip route replace 10.244.1.0/24 via 192.0.2.1");
    assert!(tcp_request(&cluster.pods[1], SocketAddrV4::new(POD_A, 80)).is_err());
    let dropped = "nft list chain inet bulkhead guard | grep -c 'ip saddr 10.244.0.0/16 drop'";
    assert_eq!(one.netns.sh(dropped).trim(), "1");
    cluster.set_mode(0, EncryptionMode::Plain, false);
    let report = cluster.nodes[1].repair(&cluster.networks[1]);
    assert!(report.into_result().is_ok());
    assert!(cluster.pods_are_connected());
}

#[test]
fn enabling_encryption_and_rotating_keys_loses_no_packet() {
    if !can_encrypt("enabling_encryption_and_rotating_keys_loses_no_packet") {
        return;
    }
    let mut cluster = Cluster::new();
    let lost = cluster.lost_during(|cluster| {
        for (sends, closed) in [(false, false), (false, false), (true, false), (true, true)] {
            cluster.configure_both(sends, closed);
        }
    });
    assert_eq!(lost, 0, "while it was switched on");
    let clear = cluster.packet_count("clear");
    assert!(cluster.pods_are_connected());
    assert!(cluster.pods[0].sh("ip link show eth0").contains("mtu 1440"));
    cluster.pods[0].sh(&format!("ping -q -c 1 -M do -s 1412 {POD_B}"));

    let before = cluster.keys.clone();
    let lost = cluster.lost_during(|cluster| {
        // The nodes switch one after the other. Then the idle keys are replaced and distributed.
        for (index, is_settled) in [(0, false), (1, false), (0, true), (1, true), (0, true)] {
            cluster.configure(index, true, true, 1, is_settled);
        }
    });
    assert_eq!(lost, 0, "while keys were changed");
    for (before, now) in before.iter().zip(&cluster.keys) {
        assert!(before[0] != now[0] && before[1] == now[1]);
    }
    let lost = cluster.lost_during(|cluster| {
        for index in [1, 0] {
            cluster.configure(index, true, true, 0, false);
        }
    });
    assert_eq!(lost, 0, "with the new keys");
    assert_eq!(cluster.packet_count("clear"), clear);
    assert!(cluster.packet_count("sealed") > 0);
}

#[test]
fn deleted_wireguard_interfaces_and_routes_are_restored() {
    if !can_encrypt("deleted_wireguard_interfaces_and_routes_are_restored") {
        return;
    }
    let mut cluster = Cluster::new();
    for closed in [false, true] {
        cluster.configure_both(true, closed);
    }
    cluster.configure_both(true, true);
    let clear = cluster.packet_count("clear");
    for damage in [
        "ip link delete bulkhead0-w1",
        "ip link set bulkhead0-w1 down",
        "ip route flush proto 84",
        "ip link delete bulkhead0-w1; ip link delete bulkhead0-w2; ip link delete bulkhead0",
    ] {
        assert!(cluster.pods_are_connected(), "before: {damage}");
        cluster.nodes[0].netns.sh(damage);
        assert!(!cluster.pods_are_connected(), "during: {damage}");
        let report = cluster.nodes[0].repair(&cluster.networks[0]);
        assert!(report.into_result().is_ok(), "{damage}");
    }
    assert!(cluster.pods_are_connected());
    assert_eq!(cluster.packet_count("clear"), clear);
}

#[test]
fn node_behind_nat_sends_keepalives_and_its_restarted_peer_keeps_the_learned_endpoint() {
    if !can_encrypt("node_behind_nat_sends_keepalives_and_its_restarted_peer_keeps_the_learned_endpoint") {
        return;
    }
    // No machine has the public address, so only the endpoint that the first node learns works.
    let (link, mut nodes) = two_nodes(Backend::Vxlan);
    let hidden = &mut nodes[1].config;
    hidden.underlay.local_address = Some(hidden.node_address);
    hidden.node_address = Ipv4Addr::new(192, 0, 2, 102);
    let mut cluster = Cluster::with_nodes((link, nodes));
    for (sends, closed) in [(false, false), (false, false), (true, false), (true, true)] {
        cluster.configure_both(sends, closed);
    }
    wait_until("a handshake", || cluster.pods_are_connected());
    let [one, two] = &cluster.nodes;
    for (node, interface, expected) in [(one, 1, "off"), (two, 1, "25"), (two, 2, "off")] {
        let shown = node
            .netns
            .sh(&format!("wg show bulkhead0-w{interface} persistent-keepalive"));
        assert_eq!(shown.split_whitespace().last(), Some(expected));
    }
    assert_eq!(probe::check_path(one, &cluster.networks[0], two), None);
    assert_eq!(probe::check_path(two, &cluster.networks[1], one), None);

    let mode = EncryptionMode::Encrypted(EncryptionConfig {
        sends_encrypted: true,
        drops_plaintext: true,
        nodes: vec![RemoteNode {
            address: two.config.node_address,
            range: two.config.range,
            keys: cluster.keys[1].clone(),
        }],
        ..EncryptionConfig::default()
    });
    let config = one.config.clone();
    one.netns
        .block_on(move || Network::open_with_encryption(config, mode))
        .expect("open");
    let endpoints = one.netns.sh("wg show bulkhead0-w1 endpoints");
    assert!(endpoints.contains("192.0.2.2:51820"), "{endpoints}");
}
