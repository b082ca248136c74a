//! Tests the pod network with real packets. Two nodes are network namespaces, joined by a bridge in a third namespace.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use agent::network::policy::Identity;
use agent::network::{Backend, Bandwidth, HostPort, Network, Peer, PodNet, Protocol, RepairReport};
use lab::{Netns, Node, pod, two_nodes};
use nix::mount::MsFlags;
use nix::sched::CloneFlags;
use testkit::{TIMEOUT, wait_until};

mod chains;
mod clients;
mod connect;
mod dns;
mod encryption;
mod endpoint_churn;
mod forward;
mod item_task;
mod lab;
mod policy;
mod probe;
mod repair;
mod sctp;
mod services;

const POD_A: Ipv4Addr = Ipv4Addr::new(10, 244, 1, 2);
const POD_B: Ipv4Addr = Ipv4Addr::new(10, 244, 2, 2);
const POD_C: Ipv4Addr = Ipv4Addr::new(10, 244, 1, 3);

impl Node {
    /// Opens the network, adds a route to `peer` and attaches `pods`.
    fn open_network(&self, peer: Peer, pods: Vec<PodNet>) -> Arc<Network> {
        let config = self.config.clone();
        self.netns.block_on(move || async move {
            let network = Network::open(config).await.expect("open");
            network.set_peers(&[peer]).await.expect("peers");
            for pod in &pods {
                network.attach(pod).await.expect("attach");
            }
            Arc::new(network)
        })
    }

    fn attach(&self, network: &Arc<Network>, spec: PodNet) {
        let network = network.clone();
        self.netns
            .block_on(move || async move { network.attach(&spec).await.expect("attach") });
    }

    /// Runs one repair pass.
    fn repair(&self, network: &Arc<Network>) -> RepairReport {
        let network = network.clone();
        self.netns.block_on(move || async move { network.repair().await })
    }

    /// Opens the network, adds a route to `peer` and attaches one pod. It does so twice, like a restarted agent.
    fn bring_up(&self, peer: Peer, spec: PodNet) {
        let config = self.config.clone();
        self.netns.block_on(move || async move {
            for _ in 0..2 {
                let network = Network::open(config.clone()).await.expect("open");
                network
                    .set_peers(std::slice::from_ref(&peer))
                    .await
                    .expect("peers");
                network.attach(&spec).await.expect("attach");
            }
        });
    }
}

/// Returns a host port that forwards 8080 to the pod's port 80.
fn web_port() -> HostPort {
    HostPort {
        host_ip: None,
        host_port: 8080,
        container_port: 80,
        protocol: Protocol::Tcp,
    }
}

/// Starts a TCP server in the namespace that sends each client its own address, for the rest of the test.
fn start_address_echo(netns: &Netns, port: u16) {
    netns.run(move || {
        let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).expect("listen");
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let mut stream = stream.expect("accept");
                let caller = stream.peer_addr().expect("caller").ip().to_string();
                // The caller may hang up early.
                drop(stream.write_all(caller.as_bytes()));
            }
        });
    });
}

/// Connects to `to` and returns the server's response.
fn tcp_request(netns: &Netns, to: SocketAddrV4) -> std::io::Result<String> {
    netns.run(move || {
        let mut stream = TcpStream::connect_timeout(&to.into(), Duration::from_secs(5))?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        Ok(answer)
    })
}

fn pods_reach_each_other(backend: Backend) {
    let (_link, [one, two]) = two_nodes(backend);
    let (a, b, c) = (Netns::new(), Netns::new(), Netns::new());
    let (at_a, at_b, at_c) = (
        Ipv4Addr::new(10, 244, 1, 2),
        Ipv4Addr::new(10, 244, 2, 2),
        Ipv4Addr::new(10, 244, 1, 3),
    );
    one.bring_up(two.peer(), pod(&a, "uid-a", at_a));
    one.bring_up(two.peer(), pod(&c, "uid-c", at_c));
    two.bring_up(one.peer(), pod(&b, "uid-b", at_b));
    for netns in [&a, &b, &c] {
        start_address_echo(netns, 80);
    }
    for (from, own, to) in [
        (&a, at_a, at_b),
        (&b, at_b, at_a),
        (&a, at_a, at_c),
        (&c, at_c, at_a),
        (&c, at_c, at_b),
    ] {
        // The server sees the pod's own address: nothing between pods is masqueraded.
        assert_eq!(
            tcp_request(from, SocketAddrV4::new(to, 80)).expect("an answer"),
            own.to_string(),
            "{own} to {to}"
        );
    }
    // The node itself reaches its pods.
    assert!(tcp_request(&one.netns, SocketAddrV4::new(at_a, 80)).is_ok());
    let mtu = if backend == Backend::Vxlan {
        "mtu 1450"
    } else {
        "mtu 1500"
    };
    assert!(a.sh("ip link show eth0").contains(mtu));
}

#[test]
fn pods_reach_each_other_over_vxlan() {
    pods_reach_each_other(Backend::Vxlan);
}

#[test]
fn pods_reach_each_other_over_host_gateway() {
    pods_reach_each_other(Backend::HostGateway);
}

#[test]
fn host_port_forwards_to_its_pod() {
    let (_link, [one, two]) = two_nodes(Backend::Vxlan);
    let a = Netns::new();
    let spec = PodNet {
        ports: vec![web_port()],
        ..pod(&a, "uid-a", Ipv4Addr::new(10, 244, 1, 2))
    };
    one.bring_up(two.peer(), spec);
    start_address_echo(&a, 80);
    let from_outside =
        tcp_request(&two.netns, SocketAddrV4::new(one.config.node_address, 8080)).expect("from another host");
    assert_eq!(from_outside, "192.0.2.2", "the caller's address is kept");
    tcp_request(&one.netns, SocketAddrV4::new(one.config.node_address, 8080))
        .expect("from the node by its address");
    tcp_request(&one.netns, SocketAddrV4::new(Ipv4Addr::LOCALHOST, 8080))
        .expect("from the node by 127.0.0.1");
    tcp_request(&a, SocketAddrV4::new(one.config.node_address, 8080))
        .expect("the pod reaches itself by the node's port");
}

#[test]
fn host_port_survives_a_restart_until_pods_are_reattached() {
    let (_link, [one, two]) = two_nodes(Backend::Vxlan);
    let a = Netns::new();
    let spec = PodNet {
        ports: vec![web_port()],
        ..pod(&a, "uid-a", Ipv4Addr::new(10, 244, 1, 2))
    };
    one.bring_up(two.peer(), spec);
    start_address_echo(&a, 80);
    let at = SocketAddrV4::new(one.config.node_address, 8080);
    let config = one.config.clone();
    let network = one
        .netns
        .block_on(move || async move { Network::open(config).await.expect("open") });
    tcp_request(&two.netns, at).expect("a restarted agent keeps the host port");
    one.netns
        .block_on(move || async move { network.drop_inherited_ports().await.expect("settle") });
    tcp_request(&two.netns, at).expect_err("its pod was not attached again");
}

/// The host port rules of the first release.
const LEGACY_TABLE: &str = "
table inet bulkhead
delete table inet bulkhead
table inet bulkhead {
  chain ports {
    fib daddr type local tcp dport 8080 dnat ip to 10.244.1.2:80
    fib daddr type local ip daddr 192.0.2.1 udp dport 53 dnat ip to 10.244.1.2:53
  }
  chain prerouting {
    type nat hook prerouting priority -100;
    jump ports
  }
  chain postrouting {
    type nat hook postrouting priority 100;
    oifname \"bulkhead0\" ct status dnat iifname \"bulkhead0\" masquerade
  }
}
";

#[test]
fn host_port_survives_an_upgrade_from_the_first_release() {
    let (_link, [one, two]) = two_nodes(Backend::Vxlan);
    let a = Netns::new();
    one.bring_up(two.peer(), pod(&a, "uid-a", Ipv4Addr::new(10, 244, 1, 2)));
    start_address_echo(&a, 80);
    one.netns.sh(&format!("nft -f - <<'END'{LEGACY_TABLE}END"));
    let config = one.config.clone();
    one.netns
        .block_on(move || async move { Network::open(config).await.expect("open") });
    let at = SocketAddrV4::new(one.config.node_address, 8080);
    assert_eq!(
        tcp_request(&two.netns, at).expect("it leads to its pod"),
        "192.0.2.2"
    );
    let map = one.netns.sh("nft list map inet bulkhead ports");
    assert!(map.contains("192.0.2.1 . udp . 53 : 10.244.1.2 . 53"), "{map}");
}

/// Replaces the program at `path` for processes that the calling thread starts.
fn replace_program(path: &str, other: &Path) {
    nix::sched::unshare(CloneFlags::CLONE_NEWNS).expect("unshare");
    let mount = |from: Option<&Path>, to: &str, flags| {
        nix::mount::mount(from, to, None::<&str>, flags, None::<&str>).expect("mount");
    };
    mount(None, "/", MsFlags::MS_REC | MsFlags::MS_PRIVATE);
    mount(Some(other), path, MsFlags::MS_BIND);
}

#[test]
fn host_port_removal_succeeds_on_retry() {
    let (_link, [one, two]) = two_nodes(Backend::Vxlan);
    let a = Netns::new();
    let spec = PodNet {
        ports: vec![web_port()],
        ..pod(&a, "uid-a", Ipv4Addr::new(10, 244, 1, 2))
    };
    start_address_echo(&a, 80);
    let at = SocketAddrV4::new(one.config.node_address, 8080);
    let config = one.config.clone();
    let network = one.netns.block_on(move || async move {
        let network = Network::open(config).await.expect("open");
        network.attach(&spec).await.expect("attach");
        let flushed = Command::new("nft")
            .args(["flush", "map", "inet", "bulkhead", "ports"])
            .status();
        assert!(flushed.unwrap().success());
        network
            .detach("uid-a")
            .await
            .expect_err("the flushed map lacks the element to delete");
        network
    });
    one.netns
        .sh("nft 'add element inet bulkhead ports { 0.0.0.0 . tcp . 8080 : 10.244.1.2 . 80 }'");
    tcp_request(&two.netns, at).expect("the port leads to the pod still");
    one.netns
        .block_on(move || async move { network.detach("uid-a").await.expect("detach") });
    tcp_request(&two.netns, at).expect_err("the host port was removed");
}

#[test]
fn network_works_after_the_pod_cidr_changes() {
    let (_link, [mut one, two]) = two_nodes(Backend::Vxlan);
    let (old, new) = (Netns::new(), Netns::new());
    let at_old = Ipv4Addr::new(10, 244, 1, 2);
    one.bring_up(two.peer(), pod(&old, "uid-old", at_old));
    one.config.range = "10.244.3.0/24".parse().unwrap();
    one.bring_up(two.peer(), pod(&new, "uid-new", Ipv4Addr::new(10, 244, 3, 2)));
    // The pod keeps its address.
    one.bring_up(two.peer(), pod(&old, "uid-old", at_old));
    start_address_echo(&one.netns, 9000);
    for netns in [&new, &old] {
        tcp_request(netns, SocketAddrV4::new(one.config.node_address, 9000))
            .expect("the pod reaches its node");
    }
}

#[test]
fn pods_cannot_reach_the_nodes_loopback_or_vxlan_port() {
    // Without VXLAN, so that the test can listen on its port.
    let (_link, [one, two]) = two_nodes(Backend::HostGateway);
    let a = Netns::new();
    one.bring_up(two.peer(), pod(&a, "uid-a", Ipv4Addr::new(10, 244, 1, 2)));
    let listen = |port: u16| {
        one.netns.run(move || {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)).expect("bind");
            socket.set_read_timeout(Some(TIMEOUT)).unwrap();
            socket
        })
    };
    let (service, tunnels) = (listen(9000), listen(4789));
    // Otherwise the packets would stay on the pod's own loopback.
    a.sh("ip addr del 127.0.0.1/8 dev lo; ip route add 127.0.0.1 via 10.244.1.1 dev eth0 onlink");
    a.run(|| {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).expect("bind");
        for (to, port) in [
            ("127.0.0.1", 9000),
            ("192.0.2.1", 4789),
            ("10.244.1.1", 4789),
            ("192.0.2.1", 9000),
        ] {
            socket.send_to(to.as_bytes(), (to, port)).expect("send");
        }
    });
    let mut text = [0; 32];
    let length = service.recv(&mut text).expect("what was sent last");
    assert_eq!(String::from_utf8_lossy(&text[..length]), "192.0.2.1");
    tunnels.set_nonblocking(true).unwrap();
    tunnels.recv(&mut text).expect_err("nothing came before it");
}

#[test]
fn pod_traffic_passes_an_iptables_drop_policy() {
    if Command::new("iptables").arg("--version").output().is_err() {
        testkit::skip(
            "pod_traffic_passes_an_iptables_drop_policy",
            "needs the program iptables",
        );
        return;
    }
    let (_link, [one, two]) = two_nodes(Backend::Vxlan);
    one.netns
        .sh("iptables -w -P FORWARD DROP; iptables -w -P INPUT DROP");
    let a = Netns::new();
    one.bring_up(two.peer(), pod(&a, "uid-a", Ipv4Addr::new(10, 244, 1, 2)));
    start_address_echo(&one.netns, 53);
    tcp_request(&a, SocketAddrV4::new(Ipv4Addr::new(10, 244, 1, 1), 53))
        .expect("the node's name server answers");
    start_address_echo(&two.netns, 9000);
    tcp_request(&a, SocketAddrV4::new(two.config.node_address, 9000)).expect("an answer");
    let rules = one.netns.sh("iptables -w -S FORWARD");
    assert_eq!(
        rules.lines().count(),
        4,
        "the policy, a rule each way and one for the mark: {rules}"
    );

    // A translated connection, as to a Service, reaches only the API.
    one.netns
        .sh("iptables -w -t nat -A PREROUTING -d 10.244.1.99 -j DNAT --to-destination 10.244.1.1");
    one.netns
        .sh("iptables -w -A INPUT -p tcp -j REJECT --reject-with tcp-reset");
    for (port, is_open) in [(6443, true), (5432, false)] {
        start_address_echo(&one.netns, port);
        let response = tcp_request(&a, SocketAddrV4::new(Ipv4Addr::new(10, 244, 1, 99), port));
        assert_eq!(response.is_ok(), is_open, "port {port}");
    }
}

#[test]
fn traffic_leaving_the_cluster_is_masqueraded() {
    let (_link, [one, two]) = two_nodes(Backend::Vxlan);
    let a = Netns::new();
    one.bring_up(two.peer(), pod(&a, "uid-a", Ipv4Addr::new(10, 244, 1, 2)));
    start_address_echo(&two.netns, 9000);
    let seen = tcp_request(&a, SocketAddrV4::new(two.config.node_address, 9000)).expect("an answer");
    assert_eq!(seen, "192.0.2.1");
}

#[test]
fn bandwidth_limit_is_accurate_within_15_percent() {
    const BPS: u64 = 40_000_000;
    let (_link, [one, two]) = two_nodes(Backend::Vxlan);
    let (a, b) = (Netns::new(), Netns::new());
    let limited = PodNet {
        bandwidth: Bandwidth {
            ingress_bps: Some(BPS),
            egress_bps: Some(BPS),
        },
        ..pod(&a, "uid-a", Ipv4Addr::new(10, 244, 1, 2))
    };
    one.bring_up(two.peer(), limited);
    two.bring_up(one.peer(), pod(&b, "uid-b", Ipv4Addr::new(10, 244, 2, 2)));
    for (server, client, to) in [(&a, &b, [10, 244, 1, 2]), (&b, &a, [10, 244, 2, 2])] {
        // A stalled reader or writer distorts a measurement, so a busy machine may need several.
        wait_until("a measurement within 15 % of the limit", || {
            let rate = throughput(server, client, SocketAddrV4::new(to.into(), 5000));
            eprintln!("{rate} bits a second of {BPS}");
            (0.85..1.15).contains(&(rate / BPS as f64))
        });
    }
}

/// Measures one TCP stream for two seconds after its start, in bits per second.
fn throughput(server: &Netns, client: &Netns, to: SocketAddrV4) -> f64 {
    let listener = server.run(move || TcpListener::bind((Ipv4Addr::UNSPECIFIED, to.port())).expect("listen"));
    let reader = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().expect("accept");
        let mut buffer = vec![0; 1 << 16];
        let read_for = |stream: &mut TcpStream, buffer: &mut [u8], time: Duration| {
            let start = Instant::now();
            let mut total = 0;
            while start.elapsed() < time {
                total += stream.read(buffer).expect("read");
            }
            total as f64 * 8.0 / start.elapsed().as_secs_f64()
        };
        // The bucket's first burst and TCP slow start are excluded.
        read_for(&mut stream, &mut buffer, Duration::from_millis(700));
        read_for(&mut stream, &mut buffer, Duration::from_secs(2))
    });
    client.run(move || {
        let mut stream = TcpStream::connect_timeout(&to.into(), TIMEOUT).expect("connect");
        let block = vec![0; 1 << 16];
        while stream.write_all(&block).is_ok() {}
    });
    reader.join().expect("reader")
}

#[test]
fn detach_and_close_leave_no_kernel_state() {
    let (_link, [one, two]) = two_nodes(Backend::Vxlan);
    let kernel_state = || {
        one.netns
            .sh("ip -o link | wc -l; ip route; nft list ruleset; bridge fdb | wc -l")
    };
    let before = kernel_state();
    let config = one.config.clone();
    let peer = two.peer();
    one.netns.block_on(move || async move {
        let network = Network::open(config).await.expect("open");
        network.set_peers(&[peer]).await.expect("peers");
        for number in 2..12u8 {
            let netns = Netns::new();
            let port = HostPort {
                host_ip: None,
                host_port: 8000 + u16::from(number),
                container_port: 80,
                protocol: Protocol::Udp,
            };
            let uid = format!("uid-{number}");
            let spec = PodNet {
                bandwidth: Bandwidth {
                    ingress_bps: None,
                    egress_bps: Some(1_000_000),
                },
                ports: vec![port],
                ..pod(&netns, &uid, Ipv4Addr::new(10, 244, 1, number))
            };
            network.attach(&spec).await.expect("attach");
            drop(spec);
            drop(netns);
            network.detach(&uid).await.expect("detach");
        }
        network.set_peers(&[]).await.expect("no peers");
        network.close().await.expect("close");
    });
    // The kernel removes namespaces asynchronously.
    wait_until(&format!("the original kernel state:\n{before}"), || {
        let after = kernel_state();
        if after != before {
            eprintln!("the current kernel state:\n{after}");
        }
        after == before
    });
}
