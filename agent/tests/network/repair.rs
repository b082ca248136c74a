//! The agent restores objects that other programs remove, and deleted pods become unreachable.

use std::os::unix::fs::PermissionsExt;

use super::*;

/// A network that the test controls from outside its node's namespace.
struct TestNetwork {
    network: Arc<Network>,
}

impl TestNetwork {
    fn new(node: &Node, peer: Peer, pods: Vec<PodNet>) -> Self {
        Self {
            network: node.open_network(peer, pods),
        }
    }

    /// Runs one repair pass.
    fn repair(&self, node: &Node) -> RepairReport {
        let report = node.repair(&self.network);
        assert!(report.errors.is_empty(), "{:?}", report.errors);
        assert!(
            report.disconnected_pods.is_empty(),
            "{:?}",
            report.disconnected_pods
        );
        report
    }
}

/// Returns the node's end of a pod's veth pair.
fn host_veth(node: &Node, address: Ipv4Addr) -> String {
    let [_, _, third, fourth] = address.octets();
    let mac = format!("0a:62:0a:f4:{third:02x}:{fourth:02x}");
    node.netns
        .sh(&format!("bridge fdb | awk '/^{mac}/ {{ print $3; exit }}'"))
        .trim()
        .to_owned()
}

#[test]
fn one_repair_pass_restores_any_removed_object() {
    let (_link, [one, two]) = two_nodes(Backend::Vxlan);
    let (a, b, c) = (Netns::new(), Netns::new(), Netns::new());
    let (at_a, at_b, at_c) = (
        Ipv4Addr::new(10, 244, 1, 2),
        Ipv4Addr::new(10, 244, 2, 2),
        Ipv4Addr::new(10, 244, 1, 3),
    );
    two.bring_up(one.peer(), pod(&b, "uid-b", at_b));
    let limited = PodNet {
        ports: vec![web_port()],
        bandwidth: Bandwidth {
            ingress_bps: Some(100_000_001),
            egress_bps: Some(80_000_000),
        },
        ..pod(&a, "uid-a", at_a)
    };
    let opened = TestNetwork::new(&one, two.peer(), vec![limited, pod(&c, "uid-c", at_c)]);
    for netns in [&a, &b, &c] {
        start_address_echo(netns, 80);
    }
    one.netns.sh("nft add table ip mine; ip route add 203.0.113.0/24 via 192.0.2.2; ip neigh add 192.0.2.9 lladdr 0a:62:00:00:00:01 dev eth0");
    let mine = "nft list table ip mine; ip route show 203.0.113.0/24; ip neigh show 192.0.2.9";
    let (others, port) = (one.netns.sh(mine), host_veth(&one, at_a));
    opened.repair(&one);
    assert_eq!(opened.repair(&one).steps, 0, "nothing is wrong");
    let on_node = [
        "ip link set bulkhead0 down; ip link set bulkhead0 up",
        "ip link delete bulkhead0",
        "ip link set bulkhead0-vx down; ip link set bulkhead0-vx up",
        "ip link delete bulkhead0-vx",
        "ip address flush dev bulkhead0",
        "ip route flush dev bulkhead0",
        "ip route flush dev bulkhead0-vx",
        "for link in bulkhead0 bulkhead0-vx; do ip neigh flush dev $link nud permanent; done",
        "bridge fdb show dev bulkhead0-vx | while read mac rest; do bridge fdb delete $mac dev bulkhead0-vx self dst 192.0.2.2; done",
        "ip rule delete priority 32700",
        "ip route flush table 84",
        "echo 0 >/proc/sys/net/ipv4/ip_forward",
        "echo 1 >/proc/sys/net/ipv4/conf/bulkhead0/send_redirects",
        "nft flush ruleset; nft add table ip mine",
        "nft delete table inet bulkhead",
        "nft flush chain inet bulkhead ports",
        "nft flush map inet bulkhead ports",
        "nft insert rule inet bulkhead guard drop",
        "ip link set PORT nomaster",
        "ip link set PORT down",
        "ip link delete PORT",
        "bridge link set dev PORT isolated off flood on",
        "tc qdisc delete dev PORT root",
        "tc qdisc delete dev PORT ingress",
        "ip link set $(echo PORT | sed s/bh-/bi-/) down",
    ];
    let in_pod = [
        "ip link delete eth0",
        "ip link set eth0 down",
        "ip address flush dev eth0",
        "ip route delete default",
    ];
    let damages = on_node.iter().map(|command| (&one.netns, command));
    for (netns, command) in damages.chain(in_pod.iter().map(|command| (&a, command))) {
        netns.sh(&command.replace("PORT", &port));
        let report = opened.repair(&one);
        assert!(report.steps > 0, "{command}: not seen");
        let of_pod = in_pod.contains(command) || *command == "ip link delete PORT";
        assert_eq!(
            report.restored_pods,
            ["uid-a"][..usize::from(of_pod)],
            "{command}"
        );
        for (from, to) in [(&a, at_b), (&b, at_a), (&a, at_c), (&c, at_a)] {
            tcp_request(from, SocketAddrV4::new(to, 80))
                .unwrap_or_else(|error| panic!("{command}: {to}: {error}"));
        }
        tcp_request(&two.netns, SocketAddrV4::new(one.config.node_address, 8080)).expect(command);
        assert_eq!(opened.repair(&one).steps, 0, "{command}: once is enough");
        assert_eq!(
            one.netns.sh(mine),
            others,
            "{command}: objects of other programs are unchanged"
        );
    }
}

/// Packets that a namespace's `eth0` has received.
fn received_packets(netns: &Netns) -> u64 {
    let line = netns.sh("grep eth0: /proc/thread-self/net/dev");
    let count = line.split_whitespace().nth(2).expect("a count");
    count.parse().expect("a number")
}

#[test]
fn deleted_pods_address_is_unreachable() {
    let (_link, [one, two]) = two_nodes(Backend::Vxlan);
    let (a, b, c, gone) = (Netns::new(), Netns::new(), Netns::new(), Netns::new());
    let at = |number| Ipv4Addr::new(10, 244, 1, number);
    two.bring_up(one.peer(), pod(&b, "uid-b", Ipv4Addr::new(10, 244, 2, 2)));
    let pods = vec![
        pod(&a, "a", at(2)),
        pod(&c, "c", at(3)),
        pod(&gone, "gone", at(4)),
    ];
    let opened = TestNetwork::new(&one, two.peer(), pods);
    let network = opened.network.clone();
    one.netns
        .block_on(move || async move { network.detach("gone").await.expect("detach") });
    for (from, to) in [
        (&a, at(4)),
        (&one.netns, at(4)),
        (&b, at(4)),
        (&a, at(99)),
        (&c, Ipv4Addr::new(10, 244, 77, 2)),
    ] {
        let refused = tcp_request(from, SocketAddrV4::new(to, 80)).expect_err("no pod has this address");
        assert_eq!(
            refused.raw_os_error(),
            Some(libc::EHOSTUNREACH),
            "{to}: {refused}"
        );
    }
    // Simulates a crash during removal: the pod's route exists, but its port does not.
    gone.sh("ip link delete eth0");
    one.netns.sh(
        "ip route add 10.244.1.4 dev bulkhead0 scope link; ip neigh add 10.244.1.4 lladdr 0a:62:0a:f4:01:04 dev bulkhead0",
    );
    let before = (received_packets(&a), received_packets(&c));
    one.netns.run(move || {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).expect("bind");
        for _ in 0..10 {
            socket.send_to(b"secret", (at(4), 9)).expect("send");
        }
    });
    for (netns, before) in [(&a, before.0), (&c, before.1)] {
        let more = received_packets(netns) - before;
        assert!(
            more < 10,
            "the packets were flooded to another pod: {more} packets"
        );
    }
    let config = one.config.clone();
    one.netns
        .block_on(move || async move { Network::open(config).await.expect("open") });
    let left = one.netns.sh("ip route show 10.244.1.4; ip neigh show 10.244.1.4");
    assert_eq!(left, "", "a new agent clears up");
    assert_ne!(
        one.netns.sh("ip route show 10.244.1.3"),
        "",
        "others were not attached again yet"
    );
}

#[test]
fn unreadable_rules_are_left_unchanged() {
    let (_link, [one, two]) = two_nodes(Backend::Vxlan);
    let a = Netns::new();
    let spec = PodNet {
        ports: vec![web_port()],
        ..pod(&a, "uid-a", Ipv4Addr::new(10, 244, 1, 2))
    };
    one.bring_up(two.peer(), spec);
    start_address_echo(&a, 80);
    let config = one.config.clone();
    one.netns.block_on(move || async move {
        // Processes that this thread starts get an `nft` that can write rules but cannot list them.
        let directory = tempfile::tempdir().expect("a directory");
        let (nft, other) = (directory.path().join("nft"), directory.path().join("other"));
        let found = Command::new("sh")
            .args(["-c", "command -v nft"])
            .output()
            .unwrap();
        let found = String::from_utf8(found.stdout).unwrap();
        std::fs::copy(found.trim(), &nft).expect("a copy");
        let script = format!(
            "#!/bin/sh\n[ \"$1\" != list ] && exec {} \"$@\"\nexit 1\n",
            nft.display()
        );
        std::fs::write(&other, script).expect("a script");
        std::fs::set_permissions(&other, PermissionsExt::from_mode(0o755)).expect("its mode");
        replace_program(found.trim(), &other);
        Network::open(config)
            .await
            .expect_err("the host ports cannot be read");
    });
    tcp_request(&two.netns, SocketAddrV4::new(one.config.node_address, 8080))
        .expect("the port leads to its pod");
}
