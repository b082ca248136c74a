//! Pod traffic between two nodes is encrypted or dropped. Counters on the link between the nodes detect plaintext.

use std::sync::Arc;

use agent::network::encryption::{Far, Said, Told};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::*;

const AT_A: Ipv4Addr = Ipv4Addr::new(10, 244, 1, 2);
const AT_B: Ipv4Addr = Ipv4Addr::new(10, 244, 2, 2);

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
        let (link, nodes) = nodes(Backend::Vxlan);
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
            let config = nodes[index].config.clone();
            let network = nodes[index].netns.block_on(move || async move {
                let network = Network::open(config).await.expect("open");
                network.set_peers(&[peer]).await.expect("peers");
                network.attach(&spec).await.expect("attach");
                network
            });
            Arc::new(network)
        };
        let networks = [open(0, AT_A), open(1, AT_B)];
        for pod in &pods {
            serve(pod, 80);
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
    fn tell(&mut self, index: usize, sends: bool, closed: bool, key: usize, is_settled: bool) {
        let other = &self.nodes[1 - index].config;
        let far = Far {
            address: other.node_address,
            range: other.range,
            keys: self.keys[1 - index].clone(),
        };
        let said = Said::Encrypted(Told {
            sends,
            closed,
            key,
            port: None,
            nodes: vec![far],
        });
        self.say(index, said, is_settled);
    }

    fn say(&mut self, index: usize, said: Said, is_settled: bool) {
        let network = self.networks[index].clone();
        let netns = &self.nodes[index].netns;
        let travel =
            netns.block_on(move || async move { network.encrypt(said, is_settled).await.expect("encrypt") });
        let keys = travel.keys().iter();
        self.keys[index] = keys
            .map(|key| STANDARD.decode(key).unwrap().try_into().unwrap())
            .collect();
    }

    fn tell_both(&mut self, sends: bool, closed: bool) {
        for index in [0, 1] {
            self.tell(index, sends, closed, 0, false);
        }
    }

    /// Whether the pods reach each other.
    fn is_joined(&self) -> bool {
        let [a, b] = &self.pods;
        let one = ask(a, SocketAddrV4::new(AT_B, 80));
        one.is_ok_and(|own| own == AT_A.to_string()) && ask(b, SocketAddrV4::new(AT_A, 80)).is_ok()
    }

    fn counted(&self, counter: &str) -> u64 {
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
        let to = SocketAddrV4::new(AT_B, far.local_addr().unwrap().port());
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
        skip::skip(test, "this kernel has no WireGuard");
    }
    can
}

#[test]
fn a_node_that_can_not_encrypt_what_it_should_sends_and_takes_nothing() {
    let mut cluster = Cluster::new();
    assert!(cluster.is_joined());
    assert!(
        cluster.counted("clear") > 0,
        "the plaintext counter does not work"
    );
    // Without the other node's keys, a node is as isolated as without WireGuard.
    cluster.tell(0, true, true, 0, false);
    assert!(!cluster.is_joined());
    // Its own pods still reach each other.
    let beside = Netns::new();
    let spec = pod(&beside, "uid-beside", Ipv4Addr::new(10, 244, 1, 3));
    let network = cluster.networks[0].clone();
    let netns = &cluster.nodes[0].netns;
    netns.block_on(move || async move { network.attach(&spec).await.expect("attach") });
    assert!(ask(&beside, SocketAddrV4::new(AT_A, 80)).is_ok());
    assert!(ask(netns, SocketAddrV4::new(AT_A, 80)).is_ok());
    let before = cluster.counted("clear");
    assert!(ask(&cluster.pods[0], SocketAddrV4::new(AT_B, 80)).is_err());
    assert_eq!(cluster.counted("clear"), before, "the node sent plaintext");
    let [one, two] = &cluster.nodes;
    one.netns
        .sh("ip route flush proto 84; ip route replace default via 192.0.2.2");
    assert!(ask(&cluster.pods[0], SocketAddrV4::new(AT_B, 80)).is_err());
    assert_eq!(
        cluster.counted("clear"),
        before,
        "the default route has carried it"
    );
    // It also drops plaintext from a node that uses plain routes.
    two.netns.sh("ip route replace 10.244.1.0/24 via 192.0.2.1");
    assert!(ask(&cluster.pods[1], SocketAddrV4::new(AT_A, 80)).is_err());
    let dropped = "nft list chain inet bulkhead guard | grep -c 'ip saddr 10.244.0.0/16 drop'";
    assert_eq!(one.netns.sh(dropped).trim(), "1");
    cluster.say(0, Said::Plain, false);
    let network = cluster.networks[1].clone();
    let mended = cluster.nodes[1]
        .netns
        .block_on(move || async move { network.mend().await });
    assert!(mended.whole().is_ok());
    assert!(cluster.is_joined());
}

#[test]
fn pods_are_switched_over_to_encryption_and_to_other_keys_without_a_lost_packet() {
    if !can_encrypt("enabling_encryption_and_rotating_keys_loses_no_packet") {
        return;
    }
    let mut cluster = Cluster::new();
    let lost = cluster.lost_during(|cluster| {
        for (sends, closed) in [(false, false), (false, false), (true, false), (true, true)] {
            cluster.tell_both(sends, closed);
        }
    });
    assert_eq!(lost, 0, "while it was switched on");
    let clear = cluster.counted("clear");
    assert!(cluster.is_joined());
    assert!(cluster.pods[0].sh("ip link show eth0").contains("mtu 1440"));
    cluster.pods[0].sh(&format!("ping -q -c 1 -M do -s 1412 {AT_B}"));

    let before = cluster.keys.clone();
    let lost = cluster.lost_during(|cluster| {
        // The nodes switch one after the other. Then the idle keys are replaced and distributed.
        for (index, is_settled) in [(0, false), (1, false), (0, true), (1, true), (0, true)] {
            cluster.tell(index, true, true, 1, is_settled);
        }
    });
    assert_eq!(lost, 0, "while keys were changed");
    for (before, now) in before.iter().zip(&cluster.keys) {
        assert!(before[0] != now[0] && before[1] == now[1]);
    }
    let lost = cluster.lost_during(|cluster| {
        for index in [1, 0] {
            cluster.tell(index, true, true, 0, false);
        }
    });
    assert_eq!(lost, 0, "with the new keys");
    assert_eq!(cluster.counted("clear"), clear);
    assert!(cluster.counted("sealed") > 0);
}

#[test]
fn interfaces_keys_and_peers_that_somebody_takes_away_come_back_as_they_were() {
    if !can_encrypt("deleted_wireguard_interfaces_and_routes_are_restored") {
        return;
    }
    let mut cluster = Cluster::new();
    for closed in [false, true] {
        cluster.tell_both(true, closed);
    }
    cluster.tell_both(true, true);
    let clear = cluster.counted("clear");
    for harm in [
        "ip link delete bulkhead0-w1",
        "ip link set bulkhead0-w1 down",
        "ip route flush proto 84",
        "ip link delete bulkhead0-w1; ip link delete bulkhead0-w2; ip link delete bulkhead0",
    ] {
        assert!(cluster.is_joined(), "before: {harm}");
        cluster.nodes[0].netns.sh(harm);
        assert!(!cluster.is_joined(), "during: {harm}");
        let network = cluster.networks[0].clone();
        let mended = cluster.nodes[0]
            .netns
            .block_on(move || async move { network.mend().await });
        assert!(mended.whole().is_ok(), "{harm}");
    }
    assert!(cluster.is_joined());
    assert_eq!(cluster.counted("clear"), clear);
}
