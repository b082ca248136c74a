//! Tests NetworkPolicies in the kernel by checking which packets arrive.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::thread::JoinHandle;

use agent::network::policy::Tenant;
use agent::objects::{Policies, Services};
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};
use proto::v1::int_or_string::Value;
use proto::v1::{IntOrString, IpBlock, LabelSelector, NetworkPolicyPort};
use rpc::v1::{PeerRule, PolicyView, SelectedPods, Selection};
use tokio::sync::watch;

use super::*;

/// How long to wait for a packet that must not arrive.
const UNDER_WAY: Duration = Duration::from_millis(60);
/// How long to wait for a packet that must arrive.
const PATIENCE: Duration = Duration::from_secs(5);
const PORTS: [u16; 3] = [5001, 5002, 5003];

/// The policy task of an agent. It stops when this value is dropped.
pub(super) struct Agent {
    told: Option<watch::Sender<Arc<Services>>>,
    reached: watch::Receiver<u64>,
    network: Arc<Network>,
    thread: Option<JoinHandle<()>>,
}

impl Agent {
    /// Starts without policies, on a node whose pods are already attached.
    pub(super) fn take_over(node: &Node, peer: Peer) -> Self {
        Self::start(node, peer, Vec::new(), Policies::default())
    }

    /// Starts the task. An earlier agent has attached `pods`.
    fn start(node: &Node, peer: Peer, pods: Vec<(String, Tenant)>, policies: Policies) -> Self {
        let first = Services {
            revision: 1,
            policies: Arc::new(policies),
            ..Services::default()
        };
        let (told, mut receiver) = watch::channel(Arc::new(first));
        let (reach, reached) = watch::channel(0);
        let config = node.config.clone();
        let heard = receiver.clone();
        let network = node.netns.block_on(move || async move {
            let network = Network::open(config).await.expect("open");
            network.guard(pods, heard, "n").await.expect("guard");
            network.set_peers(&[peer]).await.expect("peers");
            Arc::new(network)
        });
        let kept = network.clone();
        let thread = node.netns.run(move || {
            std::thread::spawn(move || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
                runtime.unwrap().block_on(kept.enforce(&mut receiver, &reach));
            })
        });
        Self {
            told: Some(told),
            reached,
            network,
            thread: Some(thread),
        }
    }

    fn attach(&self, node: &Node, spec: PodNet) {
        let network = self.network.clone();
        node.netns
            .block_on(move || async move { network.attach(&spec).await.expect("attach") });
    }

    /// Sends policies, and waits until the kernel enforces them.
    fn tell(&mut self, policies: Policies) {
        let sender = self.told.as_ref().unwrap();
        let revision = sender.borrow().revision + 1;
        sender.send_replace(Arc::new(Services {
            revision,
            policies: Arc::new(policies),
            ..Services::default()
        }));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.unwrap().block_on(async {
            let reached = self.reached.wait_for(|reached| *reached == revision);
            let reached = tokio::time::timeout(Duration::from_secs(20), reached).await;
            reached
                .expect("the revision is applied in time")
                .expect("the agent lives");
        });
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        drop(self.told.take());
        let ended = self.thread.take().unwrap().join();
        assert!(ended.is_ok() || std::thread::panicking());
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
type Heard = BTreeSet<(Ipv4Addr, Ipv4Addr, u16)>;

/// Four pods, two on each node. Two have the labels `a` and `c`, and the other two have `b`.
struct Ground {
    nodes: [Node; 2],
    agents: Vec<Agent>,
    pods: Vec<(Ipv4Addr, &'static str, Netns)>,
    _link: Netns,
}

impl Ground {
    fn new() -> Self {
        let (link, nodes) = nodes(Backend::HostGateway);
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
            agents[node].attach(&nodes[node], spec);
            (address, app, netns)
        });
        Self {
            nodes,
            agents: agents.into(),
            pods: pods.into(),
            _link: link,
        }
    }

    fn tell(&mut self, policies: &Policies) {
        self.agents
            .iter_mut()
            .for_each(|agent| agent.tell(policies.clone()));
    }

    /// Sends UDP from each pod to every port of every other pod, and returns the received packets. It waits for the `wanted` ones.
    fn heard(&self, wanted: &Heard) -> Heard {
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
        let (sent, mut heard) = (Instant::now(), Heard::new());
        for (to, port, socket) in &bound {
            loop {
                let mut due = wanted.difference(&heard);
                let is_due = due.any(|(_, at, at_port)| (at, at_port) == (to, port));
                let longest = if is_due { PATIENCE } else { UNDER_WAY };
                let left = longest.saturating_sub(sent.elapsed());
                socket.set_nonblocking(left.is_zero()).unwrap();
                socket
                    .set_read_timeout(Some(left).filter(|left| !left.is_zero()))
                    .unwrap();
                let Ok((_, std::net::SocketAddr::V4(from))) = socket.recv_from(&mut [0; 8]) else {
                    break;
                };
                if from.ip() != to {
                    heard.insert((*from.ip(), *to, *port));
                }
            }
        }
        heard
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
fn naming(id: &str) -> PolicyView {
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
fn lets(rule: &PeerRule, from: bool, peer: Ipv4Addr, to: (Ipv4Addr, u16), selected: &Selected) -> bool {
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
fn the_kernel_lets_through_what_policies_say_and_nothing_else() {
    let mut ground = Ground::new();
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
    let ground = std::cell::RefCell::new(&mut ground);
    let agrees = |views: Vec<PolicyView>| {
        let mut ground = ground.borrow_mut();
        ground.tell(&policies(views.clone(), &selected));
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
                    .any(|rule| lets(rule, from, peer, to, &selected))
        };
        let mut wanted = BTreeSet::new();
        for (from, from_app, _) in &ground.pods {
            for (to, to_app, _) in ground.pods.iter().filter(|(to, ..)| to != from) {
                for port in PORTS {
                    if is_open(from_app, false, *to, (*to, port)) && is_open(to_app, true, *from, (*to, port))
                    {
                        wanted.insert((*from, *to, port));
                    }
                }
            }
        }
        let heard = ground.heard(&wanted);
        let (more, less): (Vec<_>, Vec<_>) = (
            heard.difference(&wanted).collect(),
            wanted.difference(&heard).collect(),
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
        agrees(vec![naming(id)]).unwrap();
    }
    let tried = TestRunner::new(config).run(&strategy, agrees);
    tried.unwrap_or_else(|failed| panic!("{failed}"));
}

/// Returns a policy that denies all ingress to pods with this label.
fn closed(app: &str) -> PolicyView {
    PolicyView {
        ingress: true,
        ..view(app)
    }
}

#[test]
fn an_open_connection_stands_still_as_soon_as_a_policy_forbids_it() {
    let mut ground = Ground::new();
    let (from, to) = (&ground.pods[0], &ground.pods[2]);
    let at = SocketAddrV4::new(to.0, 80);
    let server = to.2.run(move || TcpListener::bind(at).expect("listen"));
    let mut client = from.2.run(move || TcpStream::connect(at).expect("connect"));
    let (mut served, _) = server.accept().expect("accept");
    let wait = Some(Duration::from_millis(300));
    served.set_read_timeout(wait).unwrap();
    client.set_read_timeout(wait).unwrap();
    let mut text = [0; 1];
    client.write_all(b"1").unwrap();
    served.read_exact(&mut text).expect("it is open");
    ground.tell(&policies(vec![closed("c")], &BTreeMap::new()));
    client.write_all(b"2").unwrap();
    served.write_all(b"3").unwrap();
    served
        .read_exact(&mut text)
        .expect_err("nothing arrives any more");
    client.read_exact(&mut text).expect_err("in neither direction");
    ground.tell(&Policies::default());
    for stream in [&mut served, &mut client] {
        stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        stream.read_exact(&mut text).expect("the connection resumes");
    }
}

#[test]
fn a_pod_sends_as_itself_alone() {
    let ground = Ground::new();
    let (victim, forger, target) = (&ground.pods[1], &ground.pods[0], &ground.pods[2]);
    let to = SocketAddrV4::new(target.0, PORTS[0]);
    let heard = target.2.run(move || UdpSocket::bind(to).expect("bind"));
    heard.set_read_timeout(Some(UNDER_WAY)).unwrap();
    let own = forger.0;
    let forged = victim.0;
    forger.2.sh(&format!("ip addr add {forged}/32 dev eth0"));
    let send = |address: Ipv4Addr| {
        forger.2.run(move || {
            let socket = UdpSocket::bind((address, 0)).expect("bind");
            socket.send_to(b"?", to).expect("send");
        });
        heard.recv_from(&mut [0; 8]).map(|(_, from)| from.ip())
    };
    send(forged).expect_err("the spoofed packet is dropped");
    heard.set_read_timeout(Some(PATIENCE)).unwrap();
    assert_eq!(send(own).expect("its own address"), own);
    // The pod's own node does not receive it either.
    let node = &ground.nodes[0];
    let to = SocketAddrV4::new(node.config.node_address, PORTS[0]);
    let heard = node.netns.run(move || UdpSocket::bind(to).expect("bind"));
    heard.set_read_timeout(Some(UNDER_WAY)).unwrap();
    forger.2.run(move || {
        let socket = UdpSocket::bind((forged, 0)).expect("bind");
        socket.send_to(b"?", to).expect("send");
    });
    heard.recv_from(&mut [0; 8]).expect_err("nor does the node");
}

#[test]
fn nothing_passes_while_the_tables_are_gone_and_they_come_back() {
    let mut ground = Ground::new();
    ground.tell(&policies(vec![closed("c")], &BTreeMap::new()));
    let (from, to, other) = (&ground.pods[0], &ground.pods[2], &ground.pods[3]);
    let at = SocketAddrV4::new(to.0, PORTS[0]);
    let heard = to.2.run(move || UdpSocket::bind(at).expect("bind"));
    heard.set_nonblocking(true).unwrap();
    serve(&other.2, 80);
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
        for node in &ground.nodes {
            node.netns.sh("nft flush ruleset");
        }
        ask(&from.2, open).expect("allowed traffic resumes");
    }
    drop(stop);
    assert!(sends.join().expect("it sends") > 100);
    assert!(heard.recv_from(&mut [0; 8]).is_err(), "a packet came through");
}

#[test]
fn what_holds_goes_on_when_an_agent_is_replaced() {
    let mut ground = Ground::new();
    let closed = policies(vec![closed("c")], &BTreeMap::new());
    ground.tell(&closed);
    let (from, to, other) = (&ground.pods[0], &ground.pods[2], &ground.pods[3]);
    serve(&to.2, 80);
    serve(&other.2, 80);
    let tenants = [(to, "uid-2-2"), (other, "uid-2-3")].map(|((address, app, _), uid)| {
        let tenant = Tenant {
            address: *address,
            identity: Some(identity(app)),
        };
        (uid.to_owned(), tenant)
    });
    drop(ground.agents.pop());
    let agent = Agent::start(&ground.nodes[1], ground.nodes[0].peer(), tenants.into(), closed);
    ask(&from.2, SocketAddrV4::new(other.0, 80)).expect("its pods are reached without being attached again");
    let at = SocketAddrV4::new(to.0, 80);
    let refused = from
        .2
        .run(move || TcpStream::connect_timeout(&at.into(), Duration::from_millis(300)));
    refused.expect_err("and closed as before");
    // Traffic between a node and its own pods is always allowed.
    ask(&ground.nodes[1].netns, at).expect("from its own node");
    drop(agent);
}
