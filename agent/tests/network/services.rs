//! Tests Services in the kernels of two nodes: reachability, the source addresses that endpoints see, and the effects of changes.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};

use agent::items::ClusterItems;
use agent::network::services::reconcile_services;
use rpc::v1::{Endpoint, ServiceView, ServiceViewPort};
use tokio::sync::watch;

use super::item_task::ItemTask;
use super::lab::add_host;
use super::*;

pub(super) const VIP: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 20);
pub(super) const NODE_PORT: u16 = 30080;
/// The pods' port.
const TARGET_PORT: u16 = 8080;

/// The Service task of an agent. It stops when this value is dropped.
pub(super) struct Agent(ItemTask);

impl Agent {
    pub(super) fn start(node: &Node) -> Self {
        let (config, name) = (node.config.clone(), node_name(node));
        let items = watch::Sender::new(Arc::new(ClusterItems::default()));
        Self(ItemTask::start(
            &node.netns,
            items,
            move |items, applied| async move {
                reconcile_services(&config, &name, items, &applied).await;
            },
        ))
    }

    /// Sends the list of Services, and waits until the kernel has them.
    pub(super) fn set_services(&mut self, services: &[&ServiceView]) {
        let by_key = services
            .iter()
            .map(|view| (view.name.clone(), Arc::new((*view).clone())))
            .collect();
        self.0.apply(ClusterItems {
            services: by_key,
            ..ClusterItems::default()
        });
    }

    /// Serves both Services, and a copy of the TCP Service for SCTP.
    fn set_all_protocols(&mut self, tcp: &ServiceView, udp: &ServiceView) {
        let mut sctp = tcp.clone();
        sctp.name = "SCTP".to_owned();
        sctp.ports[0].protocol = "SCTP".to_owned();
        self.set_services(&[tcp, udp, &sctp]);
    }
}

fn node_name(node: &Node) -> String {
    node.config.node_address.to_string()
}

/// Returns a Service with port 80 and a node port.
pub(super) fn service(protocol: &str, endpoints: &[(Ipv4Addr, &Node)]) -> ServiceView {
    let endpoint = |(address, node): &(Ipv4Addr, &Node)| Endpoint {
        address: address.to_string(),
        ports: vec![TARGET_PORT.into()],
        node: node_name(node),
        ..Endpoint::default()
    };
    ServiceView {
        name: protocol.to_owned(),
        cluster_ip: VIP.to_string(),
        ports: vec![ServiceViewPort {
            protocol: protocol.to_owned(),
            port: 80,
            node_port: NODE_PORT.into(),
            ..ServiceViewPort::default()
        }],
        endpoints: endpoints.iter().map(endpoint).collect(),
        ..ServiceView::default()
    }
}

/// Sends each client the server's name and the client's address, by TCP, UDP and, if the kernel supports it, SCTP.
fn start_named_server(netns: &Netns, name: &str, address: Ipv4Addr) {
    let name = name.to_owned();
    netns.run(move || {
        let listener = TcpListener::bind((address, TARGET_PORT)).expect("listen");
        let socket = UdpSocket::bind((address, TARGET_PORT)).expect("bind");
        for listener in [listener]
            .into_iter()
            .chain(sctp::listen(socket_address(address, TARGET_PORT)))
        {
            let own = name.clone();
            std::thread::spawn(move || {
                for stream in listener.incoming() {
                    let mut stream = stream.expect("accept");
                    let caller = stream.peer_addr().expect("caller").ip();
                    // The client may disconnect early.
                    drop(stream.write_all(format!("{own} {caller}").as_bytes()));
                }
            });
        }
        std::thread::spawn(move || {
            let mut text = [0; 16];
            while let Ok((_, caller)) = socket.recv_from(&mut text) {
                drop(socket.send_to(format!("{name} {}", caller.ip()).as_bytes(), caller));
            }
        });
    });
}

fn udp_request(netns: &Netns, to: SocketAddrV4) -> io::Result<String> {
    netns.run(move || {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        socket.connect(to)?;
        udp_request_on(&socket)
    })
}

fn udp_request_on(socket: &UdpSocket) -> io::Result<String> {
    let mut text = [0; 64];
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.send(b"?")?;
    let length = socket.recv(&mut text)?;
    Ok(String::from_utf8_lossy(&text[..length]).into_owned())
}

/// Returns the distinct responses to 40 requests. The chance of missing one of two endpoints is about one in 10^12.
fn distinct_responses(netns: &Netns, to: SocketAddrV4) -> BTreeSet<String> {
    let tcp = (0..40).map(|_| tcp_request(netns, to).unwrap_or_else(|error| panic!("TCP to {to}: {error}")));
    let tcp: BTreeSet<String> = tcp.collect();
    let udp = (0..40).map(|_| udp_request(netns, to).unwrap_or_else(|error| panic!("UDP to {to}: {error}")));
    assert_eq!(tcp, udp.collect(), "TCP and UDP to {to}");
    if sctp::is_supported() {
        let sctp =
            (0..40).map(|_| sctp::request(netns, to).unwrap_or_else(|error| panic!("SCTP to {to}: {error}")));
        assert_eq!(tcp, sctp.collect(), "TCP and SCTP to {to}");
    }
    tcp
}

fn set<const N: usize>(answers: [&str; N]) -> BTreeSet<String> {
    answers.map(str::to_owned).into()
}

/// A machine on the nodes' network that belongs to no cluster: 192.0.2.9.
fn external_host(link: &Netns) -> Netns {
    let netns = add_host(link, 9);
    netns.sh("ip route add 203.0.113.7 via 192.0.2.1");
    netns
}

/// Two nodes, the first with the pods a and c, the second with b. Every pod and node runs a server.
pub(super) struct Cluster {
    pub(super) external_host: Netns,
    pub(super) one: Node,
    pub(super) two: Node,
    pub(super) a: Netns,
    b: Netns,
    pub(super) c: Netns,
    _link: Netns,
}

impl Cluster {
    pub(super) fn new(backend: Backend) -> Self {
        let (link, [one, two]) = two_nodes(backend);
        let (a, b, c) = (Netns::new(), Netns::new(), Netns::new());
        one.bring_up(two.peer(), pod(&a, "uid-a", POD_A));
        one.bring_up(two.peer(), pod(&c, "uid-c", POD_C));
        two.bring_up(one.peer(), pod(&b, "uid-b", POD_B));
        for (netns, name, address) in [
            (&a, "a", POD_A),
            (&b, "b", POD_B),
            (&c, "c", POD_C),
            (&one.netns, "one", one.config.node_address),
            (&two.netns, "two", two.config.node_address),
        ] {
            start_named_server(netns, name, address);
        }
        Self {
            external_host: external_host(&link),
            one,
            two,
            a,
            b,
            c,
            _link: link,
        }
    }
}

pub(super) fn socket_address(address: Ipv4Addr, port: u16) -> SocketAddrV4 {
    SocketAddrV4::new(address, port)
}

fn assert_all_clients_reach_all_endpoints(backend: Backend) {
    let Cluster {
        external_host: outsider,
        one,
        two,
        a,
        b,
        c,
        _link,
    } = Cluster::new(backend);
    let mut agents = [Agent::start(&one), Agent::start(&two)];
    let endpoints = [(POD_A, &one), (POD_B, &two)];
    let (tcp, udp) = (service("TCP", &endpoints), service("UDP", &endpoints));
    agents
        .iter_mut()
        .for_each(|agent| agent.set_all_protocols(&tcp, &udp));
    // Endpoints see the client pod's address, except for hairpin traffic, which comes from the node's bridge.
    assert_eq!(
        distinct_responses(&c, socket_address(VIP, 80)),
        set(["a 10.244.1.3", "b 10.244.1.3"])
    );
    assert_eq!(
        distinct_responses(&a, socket_address(VIP, 80)),
        set(["a 10.244.1.1", "b 10.244.1.2"])
    );
    assert_eq!(
        distinct_responses(&b, socket_address(VIP, 80)),
        set(["a 10.244.2.2", "b 10.244.2.1"])
    );
    // A node's connections come from its bridge address, to which all nodes have a route.
    assert_eq!(
        distinct_responses(&one.netns, socket_address(VIP, 80)),
        set(["a 10.244.1.1", "b 10.244.1.1"])
    );
    // External clients keep their address unless the endpoint is on another node.
    let hop = match backend {
        Backend::Vxlan => "b 10.244.1.0",
        Backend::HostGateway => "b 192.0.2.1",
    };
    assert_eq!(
        distinct_responses(&outsider, socket_address(one.config.node_address, NODE_PORT)),
        set(["a 192.0.2.9", hop])
    );
    // A node port is served on every address of the node, also for pods and the node itself.
    for address in [one.config.node_address, Ipv4Addr::new(10, 244, 1, 1)] {
        assert_eq!(
            distinct_responses(&c, socket_address(address, NODE_PORT)),
            set(["a 10.244.1.3", "b 10.244.1.3"])
        );
    }
    assert_eq!(
        distinct_responses(&one.netns, socket_address(one.config.node_address, NODE_PORT)).len(),
        2
    );
}

#[test]
fn all_clients_reach_all_endpoints_over_vxlan() {
    assert_all_clients_reach_all_endpoints(Backend::Vxlan);
}

#[test]
fn all_clients_reach_all_endpoints_over_host_gateway() {
    assert_all_clients_reach_all_endpoints(Backend::HostGateway);
}

/// Pods cannot reply to the VXLAN port. If source ports were drawn from the whole range, one in 17 would be at or below it.
#[test]
fn snat_never_picks_the_vxlan_port() {
    let cluster = Cluster::new(Backend::Vxlan);
    let socket = cluster.a.run(|| UdpSocket::bind((POD_A, 9000)).expect("bind"));
    std::thread::spawn(move || {
        while let Ok((_, caller)) = socket.recv_from(&mut [0; 16]) {
            socket
                .send_to(caller.port().to_string().as_bytes(), caller)
                .expect("send");
        }
    });
    let mut udp = service("UDP", &[(POD_A, &cluster.one)]);
    udp.endpoints[0].ports = vec![9000];
    let mut agents = [Agent::start(&cluster.one), Agent::start(&cluster.two)];
    agents.iter_mut().for_each(|agent| agent.set_services(&[&udp]));
    let other_node = socket_address(cluster.two.config.node_address, NODE_PORT);
    for (caller, to) in [
        (&cluster.a, socket_address(VIP, 80)),
        (&cluster.external_host, other_node),
    ] {
        for _ in 0..300 {
            let port: u16 = udp_request(caller, to).unwrap().parse().unwrap();
            assert!(port > 4789, "{port}, on the way to {to}");
        }
    }
}

#[test]
fn endpoints_may_be_host_network_processes() {
    let cluster = Cluster::new(Backend::Vxlan);
    let (one, two) = (&cluster.one, &cluster.two);
    let mut agent = Agent::start(one);
    let endpoints = [(one.config.node_address, one), (two.config.node_address, two)];
    let (tcp, udp) = (service("TCP", &endpoints), service("UDP", &endpoints));
    agent.set_all_protocols(&tcp, &udp);
    assert_eq!(
        distinct_responses(&cluster.a, socket_address(VIP, 80)),
        set(["one 10.244.1.2", "two 192.0.2.1"])
    );
    assert_eq!(
        distinct_responses(&one.netns, socket_address(VIP, 80)),
        set(["one 192.0.2.1", "two 192.0.2.1"])
    );
    let port = socket_address(one.config.node_address, NODE_PORT);
    assert_eq!(
        distinct_responses(&cluster.external_host, port),
        set(["one 192.0.2.9", "two 192.0.2.1"])
    );
}

/// Returns the namespace's TCP counter `RetransSegs`, which includes SYNs.
fn retransmitted_segments(netns: &Netns) -> u64 {
    let count = netns.sh("awk '/^Tcp: [0-9]/ { print $13 }' /proc/net/snmp");
    count.trim().parse().unwrap()
}

#[test]
fn service_without_endpoints_rejects_immediately() {
    let cluster = Cluster::new(Backend::Vxlan);
    let mut agent = Agent::start(&cluster.one);
    let (tcp, udp) = (service("TCP", &[]), service("UDP", &[]));
    agent.set_all_protocols(&tcp, &udp);
    let node = cluster.one.config.node_address;
    let mut refused = vec![(&cluster.external_host, socket_address(node, NODE_PORT))];
    for netns in [&cluster.a, &cluster.one.netns] {
        // The second target is a port that the Service lacks, and the third is an unassigned cluster IP.
        refused.extend(
            [
                socket_address(VIP, 80),
                socket_address(VIP, 81),
                socket_address(Ipv4Addr::new(10, 96, 9, 9), 80),
            ]
            .map(|to| (netns, to)),
        );
        refused.push((netns, socket_address(node, NODE_PORT)));
    }
    for (netns, to) in refused {
        let retransmitted = retransmitted_segments(netns);
        assert_eq!(
            tcp_request(netns, to).expect_err("no endpoint").kind(),
            ErrorKind::ConnectionRefused,
            "{to}"
        );
        // For the node's own processes, the send itself fails.
        let kind = udp_request(netns, to).expect_err("no endpoint").kind();
        assert!(
            [ErrorKind::ConnectionRefused, ErrorKind::PermissionDenied].contains(&kind),
            "{to}: {kind}"
        );
        // The refusal arrives before the first retransmission.
        assert_eq!(retransmitted_segments(netns), retransmitted, "{to}");
    }
    let tcp = service("TCP", &[(POD_A, &cluster.one)]);
    agent.set_all_protocols(&tcp, &udp);
    tcp_request(&cluster.c, socket_address(VIP, 80)).expect("there is one now");
}

#[test]
fn local_traffic_policy_keeps_traffic_on_the_node() {
    let cluster = Cluster::new(Backend::Vxlan);
    let (one, two) = (&cluster.one, &cluster.two);
    let mut agents = [Agent::start(one), Agent::start(two)];
    let endpoints = [(POD_A, one), (POD_C, one)];
    let local = |protocol| ServiceView {
        external_local: true,
        external_i_ps: vec!["203.0.113.7".to_owned()],
        ..service(protocol, &endpoints)
    };
    let (tcp, udp) = (local("TCP"), local("UDP"));
    agents
        .iter_mut()
        .for_each(|agent| agent.set_all_protocols(&tcp, &udp));
    let outsider = &cluster.external_host;
    for to in [
        socket_address(one.config.node_address, NODE_PORT),
        socket_address(Ipv4Addr::new(203, 0, 113, 7), 80),
    ] {
        assert_eq!(
            distinct_responses(outsider, to),
            set(["a 192.0.2.9", "c 192.0.2.9"])
        );
    }
    // Clients inside the cluster still reach all endpoints.
    assert_eq!(distinct_responses(&cluster.b, socket_address(VIP, 80)).len(), 2);
    assert_eq!(
        distinct_responses(&cluster.b, socket_address(two.config.node_address, NODE_PORT)).len(),
        2
    );
    let to = socket_address(two.config.node_address, NODE_PORT);
    let silence = outsider.run(move || TcpStream::connect_timeout(&to.into(), Duration::from_millis(300)));
    assert_eq!(
        silence.expect_err("none on that node").kind(),
        ErrorKind::TimedOut
    );

    let inside = ServiceView {
        internal_local: true,
        ..service("TCP", &[(POD_A, one), (POD_B, two)])
    };
    agents.iter_mut().for_each(|agent| agent.set_services(&[&inside]));
    let all = |netns: &Netns| {
        (0..20)
            .map(|_| tcp_request(netns, socket_address(VIP, 80)).unwrap())
            .collect::<BTreeSet<_>>()
    };
    assert_eq!(all(&cluster.c), set(["a 10.244.1.3"]));
    assert_eq!(all(&two.netns), set(["b 10.244.2.1"]));
}

#[test]
fn session_affinity_lasts_until_the_endpoint_is_removed() {
    let cluster = Cluster::new(Backend::Vxlan);
    let (one, two) = (&cluster.one, &cluster.two);
    let mut agent = Agent::start(one);
    let sticky = |protocol, endpoints: &[(Ipv4Addr, &Node)]| ServiceView {
        affinity_seconds: 60,
        ..service(protocol, endpoints)
    };
    let all = [(POD_A, one), (POD_B, two), (POD_C, one)];
    let (tcp, udp) = (sticky("TCP", &all), sticky("UDP", &all));
    agent.set_all_protocols(&tcp, &udp);
    for (netns, to) in [
        (&cluster.a, socket_address(VIP, 80)),
        (&one.netns, socket_address(VIP, 80)),
        (
            &cluster.external_host,
            socket_address(one.config.node_address, NODE_PORT),
        ),
    ] {
        let first = tcp_request(netns, to).unwrap();
        assert!((0..20).all(|_| tcp_request(netns, to).unwrap() == first));
        if sctp::is_supported() {
            let first = sctp::request(netns, to).unwrap();
            assert!((0..20).all(|_| sctp::request(netns, to).unwrap() == first));
        }
        let first = udp_request(netns, to).unwrap();
        assert!((0..20).all(|_| udp_request(netns, to).unwrap() == first));
        // The chosen endpoint is removed.
        let left: Vec<_> = all
            .into_iter()
            .filter(|(address, _)| {
                let name = [(POD_A, "a"), (POD_B, "b"), (POD_C, "c")]
                    .into_iter()
                    .find(|(other, _)| other == address);
                !first.starts_with(name.unwrap().1)
            })
            .collect();
        agent.set_services(&[&tcp, &sticky("UDP", &left)]);
        let second = udp_request(netns, to).expect("another one");
        assert_ne!(first, second);
        assert!((0..20).all(|_| udp_request(netns, to).unwrap() == second));
        agent.set_all_protocols(&tcp, &udp);
    }
    let (tcp, udp) = (service("TCP", &all), service("UDP", &all));
    agent.set_all_protocols(&tcp, &udp);
    assert_eq!(
        distinct_responses(&cluster.a, socket_address(VIP, 80)).len(),
        3,
        "it is free again"
    );
}

#[test]
fn endpoint_removal_keeps_tcp_connections_and_moves_udp_flows() {
    let cluster = Cluster::new(Backend::Vxlan);
    let (one, two) = (&cluster.one, &cluster.two);
    let mut agent = Agent::start(one);
    let keep = cluster.a.run(|| TcpListener::bind((POD_A, 9000)).unwrap());
    let kept = ServiceView {
        name: "kept".to_owned(),
        ports: vec![ServiceViewPort {
            protocol: "TCP".to_owned(),
            port: 9000,
            ..ServiceViewPort::default()
        }],
        endpoints: vec![Endpoint {
            address: POD_A.to_string(),
            ports: vec![9000],
            ..Endpoint::default()
        }],
        ..service("TCP", &[])
    };
    agent.set_services(&[&kept, &service("UDP", &[(POD_A, one)])]);
    let mut client = cluster.c.run(|| TcpStream::connect((VIP, 9000)).unwrap());
    let (mut server, _) = keep.accept().unwrap();
    let socket = cluster.c.run(|| {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
        socket.connect((VIP, 80)).unwrap();
        socket
    });
    assert_eq!(udp_request_on(&socket).unwrap(), "a 10.244.1.3");
    let gone = ServiceView {
        endpoints: Vec::new(),
        ..kept
    };
    agent.set_services(&[&gone, &service("UDP", &[(POD_B, two)])]);
    assert_eq!(
        udp_request_on(&socket).unwrap(),
        "b 10.244.1.3",
        "the same socket"
    );
    client.write_all(b"still here").unwrap();
    let mut text = [0; 10];
    server.read_exact(&mut text).unwrap();
    assert_eq!(&text, b"still here");
    let refused = cluster.c.run(|| TcpStream::connect((VIP, 9000)));
    assert_eq!(
        refused.expect_err("no new ones").kind(),
        ErrorKind::ConnectionRefused
    );
}

#[test]
fn services_keep_working_across_an_agent_restart() {
    let cluster = Cluster::new(Backend::Vxlan);
    let one = &cluster.one;
    let (web, old) = (
        service("TCP", &[(POD_A, one)]),
        ServiceView {
            cluster_ip: "10.96.0.11".to_owned(),
            name: "old".to_owned(),
            ..service("UDP", &[(POD_A, one)])
        },
    );
    Agent::start(one).set_services(&[&web, &old]);
    let mut agent = Agent::start(one);
    tcp_request(&cluster.c, socket_address(VIP, 80))
        .expect("the old rules apply until the new agent has the Services");
    let asks = std::thread::spawn({
        let netns = Netns(cluster.c.0.try_clone().unwrap());
        move || {
            (0..300)
                .filter_map(|_| tcp_request(&netns, socket_address(VIP, 80)).err())
                .collect::<Vec<_>>()
        }
    });
    agent.set_services(&[&web]);
    let failed = asks.join().unwrap();
    assert!(failed.is_empty(), "{failed:?}");
    udp_request(&cluster.c, socket_address(Ipv4Addr::new(10, 96, 0, 11), 80))
        .expect_err("the deleted Service was removed");
}

#[test]
fn services_are_restored_after_a_ruleset_flush() {
    let cluster = Cluster::new(Backend::Vxlan);
    let one = &cluster.one;
    let mut agent = Agent::start(one);
    // Without the policy task, pods would stay isolated after the flush.
    let _policies = policy::Agent::take_over(one, cluster.two.peer());
    agent.set_services(&[&service("TCP", &[(POD_A, one)])]);
    for damage in [
        "nft flush ruleset",
        "nft delete table ip bh-svc",
        "nft flush chain ip bh-svc lead",
        "nft flush set ip bh-svc fronts",
        "nft add element ip bh-svc refused { 10.96.0.20 . tcp . 80 }",
        "nft flush ruleset; nft 'add table ip bh-svc; add set ip bh-svc fronts { type ipv4_addr; }'",
    ] {
        one.netns.sh(damage);
        wait_until(&format!("the Service to respond after `{damage}`"), || {
            let response = tcp_request(&cluster.c, socket_address(VIP, 80));
            response
                .inspect_err(|error| eprintln!("{damage}: {error}"))
                .is_ok()
        });
    }
}

#[test]
fn close_removes_all_service_state() {
    let cluster = Cluster::new(Backend::Vxlan);
    let one = &cluster.one;
    let mut agent = Agent::start(one);
    let sctp = service("SCTP", &[(POD_A, one), (POD_B, &cluster.two)]);
    agent.set_services(&[&sctp]);
    assert!(
        one.netns
            .sh("nft list set ip bh-svc fronts")
            .contains("10.96.0.20 . sctp . 80")
    );
    drop(agent);
    let config = one.config.clone();
    one.netns.block_on(move || async move {
        Network::open(config)
            .await
            .expect("open")
            .close()
            .await
            .expect("close");
    });
    assert_eq!(one.netns.sh("nft list ruleset; ip route show 10.96.0.0/16"), "");
}
