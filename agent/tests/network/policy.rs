//! Tests NetworkPolicies in the kernel by checking which packets arrive.

use std::collections::{BTreeMap, BTreeSet};

use agent::items::{ClusterItems, Policies};
use agent::network::policy::LocalPod;
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};
use proto::v1::int_or_string::Value;
use proto::v1::{IntOrString, IpBlock, LabelSelector, NetworkPolicyPort};
use rpc::v1::{PeerRule, PolicyView, SelectedPods, Selection};
use tokio::sync::watch;

use super::item_task::ItemTask;
use super::*;

/// How long to wait for a packet that must not arrive.
const NO_PACKET_WAIT: Duration = Duration::from_millis(60);
/// How long to wait for a packet that must arrive.
const PACKET_TIMEOUT: Duration = Duration::from_secs(5);
const PORTS: [u16; 3] = [5001, 5002, 5003];

/// The policy task of an agent. It stops when this value is dropped.
pub(super) struct Agent {
    task: ItemTask,
    network: Arc<Network>,
}

impl Agent {
    /// Starts without policies, on a node whose pods are already attached.
    pub(super) fn take_over(node: &Node, peer: Peer) -> Self {
        Self::start(node, peer, Vec::new(), Policies::default())
    }

    /// Starts the task. An earlier agent has attached `pods`.
    fn start(node: &Node, peer: Peer, pods: Vec<(String, LocalPod)>, policies: Policies) -> Self {
        let first = ClusterItems {
            revision: 1,
            policies: Arc::new(policies),
            ..ClusterItems::default()
        };
        let items = watch::Sender::new(Arc::new(first));
        let config = node.config.clone();
        let received = items.subscribe();
        let network = node.netns.block_on(move || async move {
            let network = Network::open(config).await.expect("open");
            network.start_policies(pods, received, "n").await.expect("guard");
            network.set_peers(&[peer]).await.expect("peers");
            Arc::new(network)
        });
        let kept = network.clone();
        let task = ItemTask::start(&node.netns, items, move |mut items, applied| async move {
            kept.enforce_policies(&mut items, &applied).await;
        });
        Self { task, network }
    }

    /// Sends policies, and waits until the kernel enforces them.
    fn set_policies(&mut self, policies: Policies) {
        self.task.apply(ClusterItems {
            policies: Arc::new(policies),
            ..ClusterItems::default()
        });
    }
}

fn identity(app: &str) -> Identity {
    Identity {
        namespace: "shop".to_owned(),
        labels: [("app".to_owned(), app.to_owned())].into(),
        ports: vec![("http".to_owned(), Protocol::Udp, PORTS[2])],
    }
}

/// A policy for pods with this label.
fn view(app: &str) -> PolicyView {
    PolicyView {
        namespace: "shop".to_owned(),
        name: app.to_owned(),
        pod_selector: Some(LabelSelector {
            match_labels: [("app".to_owned(), app.to_owned())].into(),
            ..LabelSelector::default()
        }),
        ..PolicyView::default()
    }
}

fn policies(views: Vec<PolicyView>, selected: &BTreeMap<&str, Vec<(Ipv4Addr, u16)>>) -> Policies {
    let views = views.into_iter().enumerate();
    let views = views.map(|(index, view)| (format!("NetworkPolicy/shop/{index}"), Arc::new(view)));
    let pods = selected.iter().map(|(id, pods)| {
        let pods = SelectedPods {
            selection: (*id).to_owned(),
            addresses: pods.iter().map(|(address, _)| address.to_bits()).collect(),
            ports: pods
                .iter()
                .map(|(_, port)| (*port).into())
                .filter(|port| *port > 0)
                .collect(),
            protocol: if pods.iter().any(|(_, port)| *port > 0) {
                "UDP"
            } else {
                ""
            }
            .to_owned(),
            ..SelectedPods::default()
        };
        (format!("Selection/{id}/n2"), Arc::new(pods))
    });
    Policies {
        by_key: views.collect(),
        selections: selected
            .keys()
            .map(|id| (format!("Selection/{id}"), Arc::new(Selection::default())))
            .collect(),
        selected: pods.collect(),
    }
}

/// Received packets: source, destination and port.
type ReceivedPackets = BTreeSet<(Ipv4Addr, Ipv4Addr, u16)>;

/// Four pods, two on each node. Two have the labels `a` and `c`, and the other two have `b`.
struct TestCluster {
    nodes: [Node; 2],
    agents: Vec<Agent>,
    pods: Vec<(Ipv4Addr, &'static str, Netns)>,
    _link: Netns,
}

impl TestCluster {
    fn new() -> Self {
        let (link, nodes) = two_nodes(Backend::HostGateway);
        let agents = [(0, 1), (1, 0)].map(|(own, other): (usize, usize)| {
            Agent::start(&nodes[own], nodes[other].peer(), Vec::new(), Policies::default())
        });
        let pods = [(1, 2, "a"), (1, 3, "b"), (2, 2, "c"), (2, 3, "b")].map(|(third, last, app)| {
            let (address, netns) = (Ipv4Addr::new(10, 244, third, last), Netns::new());
            let spec = PodNet {
                identity: identity(app),
                ..pod(&netns, &format!("uid-{third}-{last}"), address)
            };
            let node = usize::from(third) - 1;
            nodes[node].attach(&agents[node].network, spec);
            (address, app, netns)
        });
        Self {
            nodes,
            agents: agents.into(),
            pods: pods.into(),
            _link: link,
        }
    }

    fn set_policies(&mut self, policies: &Policies) {
        self.agents
            .iter_mut()
            .for_each(|agent| agent.set_policies(policies.clone()));
    }

    /// Sends UDP from each pod to every port of every other pod, and returns the received packets. It waits for the `wanted` ones.
    fn probe_all(&self, wanted: &ReceivedPackets) -> ReceivedPackets {
        let bound = self.pods.iter().flat_map(|(address, _, netns)| {
            let address = *address;
            PORTS.map(|port| {
                let socket = netns.run(move || UdpSocket::bind((address, port)).expect("bind"));
                (address, port, socket)
            })
        });
        let bound: Vec<_> = bound.collect();
        for (_, _, netns) in &self.pods {
            let all: Vec<SocketAddrV4> = bound
                .iter()
                .map(|(to, port, _)| SocketAddrV4::new(*to, *port))
                .collect();
            netns.run(move || {
                let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).expect("bind");
                for to in all {
                    // The send may report the rejection of an earlier packet.
                    drop(socket.send_to(b"?", to));
                }
            });
        }
        let (sent, mut received) = (Instant::now(), ReceivedPackets::new());
        for (to, port, socket) in &bound {
            loop {
                let mut due = wanted.difference(&received);
                let is_due = due.any(|(_, at, at_port)| (at, at_port) == (to, port));
                let longest = if is_due { PACKET_TIMEOUT } else { NO_PACKET_WAIT };
                let left = longest.saturating_sub(sent.elapsed());
                socket.set_nonblocking(left.is_zero()).unwrap();
                socket
                    .set_read_timeout(Some(left).filter(|left| !left.is_zero()))
                    .unwrap();
                let Ok((_, std::net::SocketAddr::V4(from))) = socket.recv_from(&mut [0; 8]) else {
                    break;
                };
                if from.ip() != to {
                    received.insert((*from.ip(), *to, *port));
                }
            }
        }
        received
    }
}

/// Addresses that rules may name.
const BLOCKS: [(&str, &str); 4] = [
    ("10.244.1.0/24", ""),
    ("10.244.0.0/16", "10.244.1.3/32"),
    ("0.0.0.0/0", ""),
    ("192.0.2.0/24", ""),
];

fn in_block(block: &IpBlock, address: Ipv4Addr) -> bool {
    let has = |text: &String| {
        let (base, prefix) = text.split_once('/').unwrap();
        let shift = 32 - prefix.parse::<u32>().unwrap();
        let head = |address: Ipv4Addr| u64::from(address.to_bits()) >> shift;
        head(base.parse().unwrap()) == head(address)
    };
    has(&block.cidr) && !block.except.iter().any(has)
}

fn port() -> impl Strategy<Value = NetworkPolicyPort> {
    let value = |value| Some(IntOrString { value: Some(value) });
    let ports = [
        ("TCP", None, None),
        ("UDP", None, None),
        ("UDP", value(Value::Number(PORTS[0].into())), None),
        (
            "UDP",
            value(Value::Number(PORTS[0].into())),
            Some(PORTS[1].into()),
        ),
        ("TCP", value(Value::Number(PORTS[0].into())), None),
        ("UDP", value(Value::Text("http".to_owned())), None),
    ];
    prop::sample::select(ports.to_vec()).prop_map(|(protocol, port, end_port)| NetworkPolicyPort {
        protocol: protocol.to_owned(),
        port,
        end_port,
    })
}

fn rule() -> impl Strategy<Value = PeerRule> {
    let ids = |all: &[&str]| {
        prop::sample::subsequence(all.iter().map(|id| (*id).to_owned()).collect::<Vec<_>>(), 0..2)
    };
    let blocks = prop::sample::subsequence(BLOCKS.to_vec(), 0..2);
    let ports = prop::collection::vec(port(), 0..3);
    let named = ids(&["n"]);
    (prop::bool::weighted(0.2), ids(&["x", "y"]), blocks, ports, named).prop_map(
        |(anybody, selections, blocks, ports, named)| {
            let block = |(cidr, except): (&str, &str)| IpBlock {
                cidr: cidr.to_owned(),
                except: Some(except.to_owned())
                    .into_iter()
                    .filter(|text| !text.is_empty())
                    .collect(),
            };
            PeerRule {
                anybody,
                selections,
                blocks: blocks.into_iter().map(block).collect(),
                ports,
                named_in_blocks: named.clone(),
                named,
                nodes: false,
            }
        },
    )
}

fn any_view() -> impl Strategy<Value = PolicyView> {
    let rules = || prop::collection::vec(rule(), 0..3);
    let app = prop::sample::select(vec!["a", "b", "c"]);
    (app, any::<bool>(), any::<bool>(), rules(), rules()).prop_map(|(app, ingress, egress, from, to)| {
        PolicyView {
            ingress,
            egress,
            from,
            to,
            ..view(app)
        }
    })
}

/// Returns a policy for which every pod of a selection affects some packet. The selection `n` has named ports.
fn policy_using_selection(id: &str) -> PolicyView {
    let (mut rule, mut view) = (PeerRule::default(), view(if id == "n" { "b" } else { "c" }));
    if id == "n" {
        rule.named.push(id.to_owned());
        (view.egress, view.to) = (true, vec![rule]);
    } else {
        rule.selections.push(id.to_owned());
        (view.ingress, view.from) = (true, vec![rule]);
    }
    view
}

type Selected = BTreeMap<&'static str, Vec<(Ipv4Addr, u16)>>;

/// The reference model: whether a rule allows a UDP packet, according to the schema.
fn rule_allows(
    rule: &PeerRule,
    from: bool,
    peer: Ipv4Addr,
    to: (Ipv4Addr, u16),
    selected: &Selected,
) -> bool {
    let in_blocks = rule.blocks.iter().any(|block| in_block(block, peer));
    let is_selected = |id: &String| selected[id.as_str()].iter().any(|(address, _)| *address == peer);
    let has_peer = rule.anybody || in_blocks || rule.selections.iter().any(is_selected);
    let has_port = |port: &NetworkPolicyPort| {
        let value = port.port.as_ref().and_then(|port| port.value.as_ref());
        port.protocol == "UDP"
            && match value {
                None => true,
                Some(Value::Number(first)) => {
                    (*first..=port.end_port.unwrap_or(*first)).contains(&i32::from(to.1))
                }
                Some(Value::Text(_)) => from && to.1 == PORTS[2],
            }
    };
    let by_name = |ids: &[String]| ids.iter().any(|id| selected[id.as_str()].contains(&to));
    has_peer && (rule.ports.is_empty() || rule.ports.iter().any(has_port))
        || by_name(&rule.named)
        || in_blocks && by_name(&rule.named_in_blocks)
}

#[test]
fn kernel_allows_exactly_what_the_policies_allow() {
    let mut cluster = TestCluster::new();
    let at = |third, last| Ipv4Addr::new(10, 244, third, last);
    let selected: Selected = [
        ("x", vec![(at(1, 2), 0), (at(2, 3), 0)]),
        ("y", vec![(at(1, 3), 0)]),
        ("n", vec![(at(2, 2), PORTS[1]), (at(1, 2), PORTS[0])]),
    ]
    .into();
    let strategy = prop::collection::vec(any_view(), 1..5);
    let config = Config {
        cases: 16,
        max_shrink_iters: 16,
        failure_persistence: None,
        ..Config::default()
    };
    let cluster = std::cell::RefCell::new(&mut cluster);
    let agrees = |views: Vec<PolicyView>| {
        let mut cluster = cluster.borrow_mut();
        cluster.set_policies(&policies(views.clone(), &selected));
        let is_open = |app: &str, from: bool, peer, to| {
            let about = views
                .iter()
                .filter(|view| view.name == app && if from { view.ingress } else { view.egress });
            let rules: Vec<_> = about
                .map(|view| if from { &view.from } else { &view.to })
                .collect();
            rules.is_empty()
                || rules
                    .into_iter()
                    .flatten()
                    .any(|rule| rule_allows(rule, from, peer, to, &selected))
        };
        let mut wanted = BTreeSet::new();
        for (from, from_app, _) in &cluster.pods {
            for (to, to_app, _) in cluster.pods.iter().filter(|(to, ..)| to != from) {
                for port in PORTS {
                    if is_open(from_app, false, *to, (*to, port)) && is_open(to_app, true, *from, (*to, port))
                    {
                        wanted.insert((*from, *to, port));
                    }
                }
            }
        }
        let received = cluster.probe_all(&wanted);
        let (more, less): (Vec<_>, Vec<_>) = (
            received.difference(&wanted).collect(),
            wanted.difference(&received).collect(),
        );
        prop_assert!(
            more.is_empty() && less.is_empty(),
            "passed: {more:?}, did not: {less:?}"
        );
        Ok(())
    };
    agrees(Vec::new()).expect("without policies");
    // Random cases may miss some element of a selection.
    for id in selected.keys() {
        agrees(vec![policy_using_selection(id)]).unwrap();
    }
    let tried = TestRunner::new(config).run(&strategy, agrees);
    tried.unwrap_or_else(|failed| panic!("{failed}"));
}

/// Returns a policy that denies all ingress to pods with this label.
fn deny_ingress(app: &str) -> PolicyView {
    PolicyView {
        ingress: true,
        ..view(app)
    }
}

#[test]
fn new_policy_blocks_an_established_connection() {
    let mut cluster = TestCluster::new();
    let (from, to) = (&cluster.pods[0], &cluster.pods[2]);
    let at = SocketAddrV4::new(to.0, 80);
    let server = to.2.run(move || TcpListener::bind(at).expect("listen"));
    let mut client = from.2.run(move || TcpStream::connect(at).expect("connect"));
    let (mut served, _) = server.accept().expect("accept");
    served.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut text = [0; 1];
    client.write_all(b"1").unwrap();
    served.read_exact(&mut text).expect("it is open");
    let wait = Some(Duration::from_millis(300));
    served.set_read_timeout(wait).unwrap();
    client.set_read_timeout(wait).unwrap();
    cluster.set_policies(&policies(vec![deny_ingress("c")], &BTreeMap::new()));
    client.write_all(b"2").unwrap();
    served.write_all(b"3").unwrap();
    served
        .read_exact(&mut text)
        .expect_err("nothing arrives any more");
    client.read_exact(&mut text).expect_err("in neither direction");
    cluster.set_policies(&Policies::default());
    for stream in [&mut served, &mut client] {
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.read_exact(&mut text).expect("the connection resumes");
    }
}

#[test]
fn pod_cannot_spoof_its_source_address() {
    let cluster = TestCluster::new();
    let (victim, forger, target) = (&cluster.pods[1], &cluster.pods[0], &cluster.pods[2]);
    let to = SocketAddrV4::new(target.0, PORTS[0]);
    let received = target.2.run(move || UdpSocket::bind(to).expect("bind"));
    received.set_read_timeout(Some(NO_PACKET_WAIT)).unwrap();
    let own = forger.0;
    let forged = victim.0;
    forger.2.sh(&format!("ip addr add {forged}/32 dev eth0"));
    let send = |address: Ipv4Addr| {
        forger.2.run(move || {
            let socket = UdpSocket::bind((address, 0)).expect("bind");
            socket.send_to(b"?", to).expect("send");
        });
        received.recv_from(&mut [0; 8]).map(|(_, from)| from.ip())
    };
    send(forged).expect_err("the spoofed packet is dropped");
    received.set_read_timeout(Some(PACKET_TIMEOUT)).unwrap();
    assert_eq!(send(own).expect("its own address"), own);
    // The pod's own node does not receive it either.
    let node = &cluster.nodes[0];
    let to = SocketAddrV4::new(node.config.node_address, PORTS[0]);
    let received = node.netns.run(move || UdpSocket::bind(to).expect("bind"));
    received.set_read_timeout(Some(NO_PACKET_WAIT)).unwrap();
    forger.2.run(move || {
        let socket = UdpSocket::bind((forged, 0)).expect("bind");
        socket.send_to(b"?", to).expect("send");
    });
    received.recv_from(&mut [0; 8]).expect_err("nor does the node");
}

#[test]
fn flushed_tables_fail_closed_and_are_restored() {
    let mut cluster = TestCluster::new();
    cluster.set_policies(&policies(vec![deny_ingress("c")], &BTreeMap::new()));
    let (from, to, other) = (&cluster.pods[0], &cluster.pods[2], &cluster.pods[3]);
    let at = SocketAddrV4::new(to.0, PORTS[0]);
    let received = to.2.run(move || UdpSocket::bind(at).expect("bind"));
    received.set_nonblocking(true).unwrap();
    start_address_echo(&other.2, 80);
    let (stop, stopped) = std::sync::mpsc::channel::<()>();
    let sends = from.2.run(move || {
        std::thread::spawn(move || {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).expect("bind");
            let mut sent = 0;
            while let Err(std::sync::mpsc::TryRecvError::Empty) = stopped.try_recv() {
                // The send fails at once while there is no route.
                sent += u64::from(socket.send_to(b"?", at).is_ok());
            }
            sent
        })
    });
    let open = SocketAddrV4::new(other.0, 80);
    for _ in 0..5 {
        for node in &cluster.nodes {
            node.netns.sh("nft flush ruleset");
        }
        wait_until("allowed traffic to resume", || tcp_request(&from.2, open).is_ok());
    }
    drop(stop);
    assert!(sends.join().expect("it sends") > 100);
    assert!(received.recv_from(&mut [0; 8]).is_err(), "a packet came through");
}

#[test]
fn policies_stay_enforced_across_an_agent_restart() {
    let mut cluster = TestCluster::new();
    let closed = policies(vec![deny_ingress("c")], &BTreeMap::new());
    cluster.set_policies(&closed);
    let (from, to, other) = (&cluster.pods[0], &cluster.pods[2], &cluster.pods[3]);
    start_address_echo(&to.2, 80);
    start_address_echo(&other.2, 80);
    let tenants = [(to, "uid-2-2"), (other, "uid-2-3")].map(|((address, app, _), uid)| {
        let tenant = LocalPod {
            address: *address,
            identity: Some(identity(app)),
        };
        (uid.to_owned(), tenant)
    });
    drop(cluster.agents.pop());
    let agent = Agent::start(&cluster.nodes[1], cluster.nodes[0].peer(), tenants.into(), closed);
    tcp_request(&from.2, SocketAddrV4::new(other.0, 80))
        .expect("its pods are reached without being attached again");
    let at = SocketAddrV4::new(to.0, 80);
    let refused = from
        .2
        .run(move || TcpStream::connect_timeout(&at.into(), Duration::from_millis(300)));
    refused.expect_err("and closed as before");
    // Traffic between a node and its own pods is always allowed.
    tcp_request(&cluster.nodes[1].netns, at).expect("from its own node");
    drop(agent);
}
