//! Tests Services in the kernels of two nodes: reachability, the source addresses that endpoints see, and the effects of changes.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::thread::JoinHandle;

use agent::network::services::keep;
use agent::objects::Services;
use rpc::v1::{Endpoint, ServiceView, ServiceViewPort};
use tokio::sync::watch;

use super::*;

pub(super) const VIP: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 20);
pub(super) const NODE_PORT: u16 = 30080;
/// The pods' port.
const TARGET: u16 = 8080;

/// The Service task of an agent. It stops when this value is dropped.
pub(super) struct Agent {
    services: Option<watch::Sender<Arc<Services>>>,
    reached: watch::Receiver<u64>,
    thread: Option<JoinHandle<()>>,
}

impl Agent {
    pub(super) fn start(node: &Node) -> Self {
        let (services, told) = watch::channel(Arc::new(Services::default()));
        let (reach, reached) = watch::channel(0);
        let config = node.config.clone();
        let name = name_of(node);
        let thread = node.netns.run(move || {
            std::thread::spawn(move || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
                runtime.unwrap().block_on(keep(&config, &name, told, &reach));
            })
        });
        Self {
            services: Some(services),
            reached,
            thread: Some(thread),
        }
    }

    /// Sends the list of Services, and waits until the kernel has them.
    pub(super) fn serve(&mut self, services: &[&ServiceView]) {
        let sender = self.services.as_ref().unwrap();
        let revision = sender.borrow().revision + 1;
        let by_key = services
            .iter()
            .map(|view| (view.name.clone(), Arc::new((*view).clone())))
            .collect();
        sender.send_replace(Arc::new(Services {
            revision,
            by_key,
            ..Services::default()
        }));
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let reached = self.reached.wait_for(|reached| *reached == revision);
            let reached = tokio::time::timeout(Duration::from_secs(20), reached).await;
            reached
                .expect("the revision is applied in time")
                .expect("the agent lives");
        });
    }

    /// Serves both Services, and a copy of the TCP Service for SCTP.
    fn serve_both(&mut self, tcp: &ServiceView, udp: &ServiceView) {
        let mut sctp = tcp.clone();
        sctp.name = "SCTP".to_owned();
        sctp.ports[0].protocol = "SCTP".to_owned();
        self.serve(&[tcp, udp, &sctp]);
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        drop(self.services.take());
        let ended = self.thread.take().unwrap().join();
        assert!(ended.is_ok() || std::thread::panicking());
    }
}

fn name_of(node: &Node) -> String {
    node.config.node_address.to_string()
}

/// Returns a Service with port 80 and a node port.
pub(super) fn service(protocol: &str, endpoints: &[(Ipv4Addr, &Node)]) -> ServiceView {
    let endpoint = |(address, node): &(Ipv4Addr, &Node)| Endpoint {
        address: address.to_string(),
        ports: vec![TARGET.into()],
        node: name_of(node),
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
fn serve_as(netns: &Netns, name: &str, address: Ipv4Addr) {
    let name = name.to_owned();
    netns.run(move || {
        let listener = TcpListener::bind((address, TARGET)).expect("listen");
        let socket = UdpSocket::bind((address, TARGET)).expect("bind");
        for listener in [listener].into_iter().chain(sctp::listen(at(address, TARGET))) {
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

fn ask_by_udp(netns: &Netns, to: SocketAddrV4) -> io::Result<String> {
    netns.run(move || {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        socket.connect(to)?;
        ask_again(&socket)
    })
}

fn ask_again(socket: &UdpSocket) -> io::Result<String> {
    let mut text = [0; 64];
    socket.set_read_timeout(Some(Duration::from_secs(5)))?;
    socket.send(b"?")?;
    let length = socket.recv(&mut text)?;
    Ok(String::from_utf8_lossy(&text[..length]).into_owned())
}

/// Returns the distinct responses to 40 requests. The chance of missing one of two endpoints is about one in 10^12.
fn answers(netns: &Netns, to: SocketAddrV4) -> BTreeSet<String> {
    let tcp = (0..40).map(|_| ask(netns, to).unwrap_or_else(|error| panic!("TCP to {to}: {error}")));
    let tcp: BTreeSet<String> = tcp.collect();
    let udp = (0..40).map(|_| ask_by_udp(netns, to).unwrap_or_else(|error| panic!("UDP to {to}: {error}")));
    assert_eq!(tcp, udp.collect(), "TCP and UDP to {to}");
    if sctp::is_there() {
        let sctp =
            (0..40).map(|_| sctp::ask(netns, to).unwrap_or_else(|error| panic!("SCTP to {to}: {error}")));
        assert_eq!(tcp, sctp.collect(), "TCP and SCTP to {to}");
    }
    tcp
}

fn set<const N: usize>(answers: [&str; N]) -> BTreeSet<String> {
    answers.map(str::to_owned).into()
}

/// A machine on the nodes' network that belongs to no cluster: 192.0.2.9.
fn outsider(link: &Netns) -> Netns {
    let netns = Netns::new();
    link.sh(&format!(
        "ip link add v9 type veth peer name eth0 netns {}; ip link set v9 master br0 up",
        netns.path().display()
    ));
    netns.sh("ip link set lo up; ip addr add 192.0.2.9/24 dev eth0; ip link set eth0 up; ip route add 203.0.113.7 via 192.0.2.1");
    netns
}

pub(super) const AT_A: Ipv4Addr = Ipv4Addr::new(10, 244, 1, 2);
pub(super) const AT_B: Ipv4Addr = Ipv4Addr::new(10, 244, 2, 2);
pub(super) const AT_C: Ipv4Addr = Ipv4Addr::new(10, 244, 1, 3);

/// Two nodes, the first with the pods a and c, the second with b. Every pod and node runs a server.
pub(super) struct Cluster {
    pub(super) outsider: Netns,
    pub(super) one: Node,
    pub(super) two: Node,
    pub(super) a: Netns,
    b: Netns,
    pub(super) c: Netns,
    _link: Netns,
}

impl Cluster {
    pub(super) fn new(backend: Backend) -> Self {
        let (link, [one, two]) = nodes(backend);
        let (a, b, c) = (Netns::new(), Netns::new(), Netns::new());
        one.bring_up(two.peer(), pod(&a, "uid-a", AT_A));
        one.bring_up(two.peer(), pod(&c, "uid-c", AT_C));
        two.bring_up(one.peer(), pod(&b, "uid-b", AT_B));
        for (netns, name, address) in [
            (&a, "a", AT_A),
            (&b, "b", AT_B),
            (&c, "c", AT_C),
            (&one.netns, "one", one.config.node_address),
            (&two.netns, "two", two.config.node_address),
        ] {
            serve_as(netns, name, address);
        }
        Self {
            outsider: outsider(&link),
            one,
            two,
            a,
            b,
            c,
            _link: link,
        }
    }
}

pub(super) fn at(address: Ipv4Addr, port: u16) -> SocketAddrV4 {
    SocketAddrV4::new(address, port)
}

fn everybody_reaches_all_endpoints(backend: Backend) {
    let Cluster {
        outsider,
        one,
        two,
        a,
        b,
        c,
        _link,
    } = Cluster::new(backend);
    let mut agents = [Agent::start(&one), Agent::start(&two)];
    let endpoints = [(AT_A, &one), (AT_B, &two)];
    let (tcp, udp) = (service("TCP", &endpoints), service("UDP", &endpoints));
    agents.iter_mut().for_each(|agent| agent.serve_both(&tcp, &udp));
    // Endpoints see the client pod's address, except for hairpin traffic, which comes from the node's bridge.
    assert_eq!(answers(&c, at(VIP, 80)), set(["a 10.244.1.3", "b 10.244.1.3"]));
    assert_eq!(answers(&a, at(VIP, 80)), set(["a 10.244.1.1", "b 10.244.1.2"]));
    assert_eq!(answers(&b, at(VIP, 80)), set(["a 10.244.2.2", "b 10.244.2.1"]));
    // A node's connections come from its bridge address, to which all nodes have a route.
    assert_eq!(
        answers(&one.netns, at(VIP, 80)),
        set(["a 10.244.1.1", "b 10.244.1.1"])
    );
    // External clients keep their address unless the endpoint is on another node.
    let hop = match backend {
        Backend::Vxlan => "b 10.244.1.0",
        Backend::HostGateway => "b 192.0.2.1",
    };
    assert_eq!(
        answers(&outsider, at(one.config.node_address, NODE_PORT)),
        set(["a 192.0.2.9", hop])
    );
    // A node port is served on every address of the node, also for pods and the node itself.
    for address in [one.config.node_address, Ipv4Addr::new(10, 244, 1, 1)] {
        assert_eq!(
            answers(&c, at(address, NODE_PORT)),
            set(["a 10.244.1.3", "b 10.244.1.3"])
        );
    }
    assert_eq!(
        answers(&one.netns, at(one.config.node_address, NODE_PORT)).len(),
        2
    );
}

#[test]
fn everybody_reaches_all_endpoints_over_vxlan() {
    everybody_reaches_all_endpoints(Backend::Vxlan);
}

#[test]
fn everybody_reaches_all_endpoints_by_routes() {
    everybody_reaches_all_endpoints(Backend::HostGateway);
}

/// Pods cannot reply to the VXLAN port. If source ports were drawn from the whole range, one in 17 would be at or below it.
#[test]
fn no_caller_is_given_the_port_of_the_tunnels() {
    let cluster = Cluster::new(Backend::Vxlan);
    let socket = cluster.a.run(|| UdpSocket::bind((AT_A, 9000)).expect("bind"));
    std::thread::spawn(move || {
        while let Ok((_, caller)) = socket.recv_from(&mut [0; 16]) {
            socket
                .send_to(caller.port().to_string().as_bytes(), caller)
                .expect("send");
        }
    });
    let mut udp = service("UDP", &[(AT_A, &cluster.one)]);
    udp.endpoints[0].ports = vec![9000];
    let mut agents = [Agent::start(&cluster.one), Agent::start(&cluster.two)];
    agents.iter_mut().for_each(|agent| agent.serve(&[&udp]));
    let other_node = at(cluster.two.config.node_address, NODE_PORT);
    for (caller, to) in [(&cluster.a, at(VIP, 80)), (&cluster.outsider, other_node)] {
        for _ in 0..300 {
            let port: u16 = ask_by_udp(caller, to).unwrap().parse().unwrap();
            assert!(port > 4789, "{port}, on the way to {to}");
        }
    }
}

#[test]
fn endpoints_may_be_programs_of_the_nodes_themselves() {
    let cluster = Cluster::new(Backend::Vxlan);
    let (one, two) = (&cluster.one, &cluster.two);
    let mut agent = Agent::start(one);
    let endpoints = [(one.config.node_address, one), (two.config.node_address, two)];
    let (tcp, udp) = (service("TCP", &endpoints), service("UDP", &endpoints));
    agent.serve_both(&tcp, &udp);
    assert_eq!(
        answers(&cluster.a, at(VIP, 80)),
        set(["one 10.244.1.2", "two 192.0.2.1"])
    );
    assert_eq!(
        answers(&one.netns, at(VIP, 80)),
        set(["one 192.0.2.1", "two 192.0.2.1"])
    );
    let port = at(one.config.node_address, NODE_PORT);
    assert_eq!(
        answers(&cluster.outsider, port),
        set(["one 192.0.2.9", "two 192.0.2.1"])
    );
}

#[test]
fn whoever_asks_for_what_nobody_serves_is_told_at_once() {
    let cluster = Cluster::new(Backend::Vxlan);
    let mut agent = Agent::start(&cluster.one);
    let (tcp, udp) = (service("TCP", &[]), service("UDP", &[]));
    agent.serve_both(&tcp, &udp);
    let node = cluster.one.config.node_address;
    let mut refused = vec![(&cluster.outsider, at(node, NODE_PORT))];
    for netns in [&cluster.a, &cluster.one.netns] {
        // The second target is a port that the Service lacks, and the third is an unassigned cluster IP.
        refused.extend([at(VIP, 80), at(VIP, 81), at(Ipv4Addr::new(10, 96, 9, 9), 80)].map(|to| (netns, to)));
        refused.push((netns, at(node, NODE_PORT)));
    }
    for (netns, to) in refused {
        let begun = Instant::now();
        assert_eq!(
            ask(netns, to).expect_err("no endpoint").kind(),
            ErrorKind::ConnectionRefused,
            "{to}"
        );
        // For the node's own processes, the send itself fails.
        let kind = ask_by_udp(netns, to).expect_err("no endpoint").kind();
        assert!(
            [ErrorKind::ConnectionRefused, ErrorKind::PermissionDenied].contains(&kind),
            "{to}: {kind}"
        );
        // The refusal arrives before the first retransmission.
        assert!(begun.elapsed() < Duration::from_secs(1), "{to}");
    }
    let tcp = service("TCP", &[(AT_A, &cluster.one)]);
    agent.serve_both(&tcp, &udp);
    ask(&cluster.c, at(VIP, 80)).expect("there is one now");
}

#[test]
fn traffic_that_has_to_stay_on_its_node_does() {
    let cluster = Cluster::new(Backend::Vxlan);
    let (one, two) = (&cluster.one, &cluster.two);
    let mut agents = [Agent::start(one), Agent::start(two)];
    let endpoints = [(AT_A, one), (AT_C, one)];
    let local = |protocol| ServiceView {
        external_local: true,
        external_i_ps: vec!["203.0.113.7".to_owned()],
        ..service(protocol, &endpoints)
    };
    let (tcp, udp) = (local("TCP"), local("UDP"));
    agents.iter_mut().for_each(|agent| agent.serve_both(&tcp, &udp));
    let outsider = &cluster.outsider;
    for to in [
        at(one.config.node_address, NODE_PORT),
        at(Ipv4Addr::new(203, 0, 113, 7), 80),
    ] {
        assert_eq!(answers(outsider, to), set(["a 192.0.2.9", "c 192.0.2.9"]));
    }
    // Clients inside the cluster still reach all endpoints.
    assert_eq!(answers(&cluster.b, at(VIP, 80)).len(), 2);
    assert_eq!(
        answers(&cluster.b, at(two.config.node_address, NODE_PORT)).len(),
        2
    );
    let to = at(two.config.node_address, NODE_PORT);
    let silence = outsider.run(move || TcpStream::connect_timeout(&to.into(), Duration::from_millis(300)));
    assert_eq!(
        silence.expect_err("none on that node").kind(),
        ErrorKind::TimedOut
    );

    let inside = ServiceView {
        internal_local: true,
        ..service("TCP", &[(AT_A, one), (AT_B, two)])
    };
    agents.iter_mut().for_each(|agent| agent.serve(&[&inside]));
    let all = |netns: &Netns| {
        (0..20)
            .map(|_| ask(netns, at(VIP, 80)).unwrap())
            .collect::<BTreeSet<_>>()
    };
    assert_eq!(all(&cluster.c), set(["a 10.244.1.3"]));
    assert_eq!(all(&two.netns), set(["b 10.244.2.1"]));
}

#[test]
fn a_client_stays_with_its_endpoint_while_there_is_one() {
    let cluster = Cluster::new(Backend::Vxlan);
    let (one, two) = (&cluster.one, &cluster.two);
    let mut agent = Agent::start(one);
    let sticky = |protocol, endpoints: &[(Ipv4Addr, &Node)]| ServiceView {
        affinity_seconds: 60,
        ..service(protocol, endpoints)
    };
    let all = [(AT_A, one), (AT_B, two), (AT_C, one)];
    let (tcp, udp) = (sticky("TCP", &all), sticky("UDP", &all));
    agent.serve_both(&tcp, &udp);
    for (netns, to) in [
        (&cluster.a, at(VIP, 80)),
        (&one.netns, at(VIP, 80)),
        (&cluster.outsider, at(one.config.node_address, NODE_PORT)),
    ] {
        let first = ask(netns, to).unwrap();
        assert!((0..20).all(|_| ask(netns, to).unwrap() == first));
        if sctp::is_there() {
            let first = sctp::ask(netns, to).unwrap();
            assert!((0..20).all(|_| sctp::ask(netns, to).unwrap() == first));
        }
        let first = ask_by_udp(netns, to).unwrap();
        assert!((0..20).all(|_| ask_by_udp(netns, to).unwrap() == first));
        // The chosen endpoint is removed.
        let left: Vec<_> = all
            .into_iter()
            .filter(|(address, _)| {
                let name = [(AT_A, "a"), (AT_B, "b"), (AT_C, "c")]
                    .into_iter()
                    .find(|(other, _)| other == address);
                !first.starts_with(name.unwrap().1)
            })
            .collect();
        agent.serve(&[&tcp, &sticky("UDP", &left)]);
        let second = ask_by_udp(netns, to).expect("another one");
        assert_ne!(first, second);
        assert!((0..20).all(|_| ask_by_udp(netns, to).unwrap() == second));
        agent.serve_both(&tcp, &udp);
    }
    let (tcp, udp) = (service("TCP", &all), service("UDP", &all));
    agent.serve_both(&tcp, &udp);
    assert_eq!(answers(&cluster.a, at(VIP, 80)).len(), 3, "it is free again");
}

#[test]
fn connections_stay_and_packets_without_one_go_to_who_is_left() {
    let cluster = Cluster::new(Backend::Vxlan);
    let (one, two) = (&cluster.one, &cluster.two);
    let mut agent = Agent::start(one);
    let keep = cluster.a.run(|| TcpListener::bind((AT_A, 9000)).unwrap());
    let kept = ServiceView {
        name: "kept".to_owned(),
        ports: vec![ServiceViewPort {
            protocol: "TCP".to_owned(),
            port: 9000,
            ..ServiceViewPort::default()
        }],
        endpoints: vec![Endpoint {
            address: AT_A.to_string(),
            ports: vec![9000],
            ..Endpoint::default()
        }],
        ..service("TCP", &[])
    };
    agent.serve(&[&kept, &service("UDP", &[(AT_A, one)])]);
    let mut client = cluster.c.run(|| TcpStream::connect((VIP, 9000)).unwrap());
    let (mut server, _) = keep.accept().unwrap();
    let socket = cluster.c.run(|| {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
        socket.connect((VIP, 80)).unwrap();
        socket
    });
    assert_eq!(ask_again(&socket).unwrap(), "a 10.244.1.3");
    let gone = ServiceView {
        endpoints: Vec::new(),
        ..kept
    };
    agent.serve(&[&gone, &service("UDP", &[(AT_B, two)])]);
    assert_eq!(ask_again(&socket).unwrap(), "b 10.244.1.3", "the same socket");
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
fn what_an_earlier_agent_wrote_serves_until_the_next_one_knows_better() {
    let cluster = Cluster::new(Backend::Vxlan);
    let one = &cluster.one;
    let (web, old) = (
        service("TCP", &[(AT_A, one)]),
        ServiceView {
            cluster_ip: "10.96.0.11".to_owned(),
            name: "old".to_owned(),
            ..service("UDP", &[(AT_A, one)])
        },
    );
    Agent::start(one).serve(&[&web, &old]);
    let mut agent = Agent::start(one);
    ask(&cluster.c, at(VIP, 80)).expect("the old rules apply until the new agent has the Services");
    let asks = std::thread::spawn({
        let netns = Netns(cluster.c.0.try_clone().unwrap());
        move || {
            (0..300)
                .filter_map(|_| ask(&netns, at(VIP, 80)).err())
                .collect::<Vec<_>>()
        }
    });
    agent.serve(&[&web]);
    let failed = asks.join().unwrap();
    assert!(failed.is_empty(), "{failed:?}");
    ask_by_udp(&cluster.c, at(Ipv4Addr::new(10, 96, 0, 11), 80))
        .expect_err("the deleted Service was removed");
}

#[test]
fn services_are_back_after_somebody_has_flushed_all_rules() {
    let cluster = Cluster::new(Backend::Vxlan);
    let one = &cluster.one;
    let mut agent = Agent::start(one);
    // Without the policy task, pods would stay isolated after the flush.
    let _policies = policy::Agent::take_over(one, cluster.two.peer());
    agent.serve(&[&service("TCP", &[(AT_A, one)])]);
    for harm in [
        "nft flush ruleset",
        "nft delete table ip bh-svc",
        "nft flush chain ip bh-svc lead",
        "nft flush set ip bh-svc fronts",
        "nft add element ip bh-svc refused { 10.96.0.20 . tcp . 80 }",
        "nft flush ruleset; nft 'add table ip bh-svc; add set ip bh-svc fronts { type ipv4_addr; }'",
    ] {
        one.netns.sh(harm);
        let end = Instant::now() + Duration::from_secs(10);
        while let Err(error) = ask(&cluster.c, at(VIP, 80)) {
            assert!(Instant::now() < end, "{harm}: {error}");
        }
    }
}

#[test]
fn nothing_of_services_is_left_when_the_node_leaves() {
    let cluster = Cluster::new(Backend::Vxlan);
    let one = &cluster.one;
    let mut agent = Agent::start(one);
    let sctp = service("SCTP", &[(AT_A, one), (AT_B, &cluster.two)]);
    agent.serve(&[&sctp]);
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
