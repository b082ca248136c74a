//! Tests that the items allow the same connections as Kubernetes, and that incremental updates match a full recomputation.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use model::selector::Labels;
use model::{Kind, object};
use proptest::prelude::*;
use proto::node::v1::{Item, PeerRule, PolicyView, item};
use proto::state::v1::command::Kind as Body;
use proto::state::v1::command_reply::Reply;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{
    Bind, ClusterSettings, Command, DeleteOp, NodeJoin, Operation, PodStatusUpdate, Put, StatusBatch,
    Transaction,
};
use proto::v1::int_or_string::Value;
use proto::v1::{
    Container, ContainerPort, IntOrString, IpBlock, LabelSelector, Namespace, NetworkPolicy,
    NetworkPolicyEgressRule, NetworkPolicyIngressRule, NetworkPolicyPeer, NetworkPolicyPort,
    NetworkPolicySpec, Node, NodeStatus, NodeSystemInfo, Object, ObjectMeta, Pod, PodSpec, PodStatus,
};

use crate::change::Change;
use crate::node_view::{NodeView, policies_after};
use crate::store::State;

const NODES: [&str; 2] = ["n1", "n2"];
const NAMESPACES: [&str; 2] = ["a", "b"];

fn command(kind: Body) -> Command {
    Command {
        time: Some(proto::Timestamp::default()),
        kind: Some(kind),
        ..Default::default()
    }
}

fn transaction(operation: Op) -> Command {
    let operation = Operation {
        operation: Some(operation),
    };
    command(Body::Transaction(Transaction {
        operations: vec![operation],
        ..Default::default()
    }))
}

fn put(object: Object) -> Command {
    transaction(Op::Put(Box::new(Put { object: Some(object) })))
}

fn delete(kind: Kind, namespace: &str, name: &str) -> Command {
    transaction(Op::Delete(DeleteOp {
        key: Some(object::make_key(kind, namespace, name)),
        grace_period_seconds: (kind == Kind::Pod).then_some(0),
        ..Default::default()
    }))
}

fn meta(namespace: &str, name: &str, uid: &str) -> ObjectMeta {
    ObjectMeta {
        name: name.to_owned(),
        namespace: namespace.to_owned(),
        uid: uid.to_owned(),
        ..Default::default()
    }
}

fn node(name: &str, level: u32) -> Node {
    let info = NodeSystemInfo {
        schema_level: level,
        agent_version: "1".to_owned(),
        ..Default::default()
    };
    Node {
        metadata: Some(meta("", name, name)),
        status: Some(NodeStatus {
            node_info: Some(info),
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn namespace(name: &str, labels: BTreeMap<String, String>) -> Object {
    object::from(Namespace {
        metadata: Some(ObjectMeta {
            labels,
            ..meta("", name, &format!("uid-{name}"))
        }),
        ..Default::default()
    })
}

fn cluster(level: u32) -> State {
    let mut state = State::new();
    state.apply(&command(Body::Settings(ClusterSettings {
        cluster_id: "c".to_owned(),
        pod_cidr: "10.244.0.0/16".to_owned(),
        service_cidr: "10.96.0.0/16".to_owned(),
        cluster_domain: "cluster.local".to_owned(),
        ..Default::default()
    })));
    for name in NODES {
        let node = Some(node(name, level));
        state.apply(&command(Body::NodeJoin(NodeJoin { node })));
    }
    for name in NAMESPACES {
        state.apply(&put(namespace(name, BTreeMap::new())));
    }
    state
}

/// A test pod. Its namespace, node, name and address derive from its number.
#[derive(Clone, Debug, PartialEq)]
struct TestPod {
    number: usize,
    labels: BTreeMap<String, String>,
    host_network: bool,
}

impl TestPod {
    fn namespace(&self) -> &'static str {
        NAMESPACES[self.number % 2]
    }

    fn address(&self) -> Ipv4Addr {
        Ipv4Addr::new(10, 244, (self.number / 2 % 2) as u8, 2 + self.number as u8)
    }

    /// The named port `http` differs between even and odd pods.
    fn http(&self) -> i32 {
        8080 + i32::from(self.number % 2 == 1)
    }

    fn object(&self, uid: &str) -> Object {
        let port = ContainerPort {
            name: "http".to_owned(),
            container_port: self.http(),
            protocol: "TCP".to_owned(),
            ..Default::default()
        };
        object::from(Pod {
            metadata: Some(ObjectMeta {
                labels: self.labels.clone(),
                ..meta(self.namespace(), &format!("p{}", self.number), uid)
            }),
            spec: Some(PodSpec {
                host_network: self.host_network,
                containers: vec![Container {
                    name: "main".to_owned(),
                    image: "web:1".to_owned(),
                    ports: vec![port],
                    ..Default::default()
                }],
                ..Default::default()
            }),
            ..Default::default()
        })
    }
}

/// The reference model of the cluster.
#[derive(Clone, Debug, Default)]
struct ReferenceModel {
    pods: BTreeMap<usize, TestPod>,
    spaces: BTreeMap<&'static str, BTreeMap<String, String>>,
    policies: BTreeMap<usize, NetworkPolicySpec>,
}

#[derive(Clone, Debug)]
enum Step {
    Pod(TestPod),
    NoPod(usize),
    Namespace(usize, BTreeMap<String, String>),
    Policy(usize, NetworkPolicySpec),
    NoPolicy(usize),
}

fn labels() -> impl Strategy<Value = BTreeMap<String, String>> {
    proptest::collection::btree_map("[kl]", "[xy]", 0..3)
}

fn selector() -> impl Strategy<Value = LabelSelector> {
    proptest::collection::btree_map("[kl]", "[xy]", 0..2).prop_map(|match_labels| LabelSelector {
        match_labels,
        ..Default::default()
    })
}

fn peer() -> impl Strategy<Value = NetworkPolicyPeer> {
    let selected = (proptest::option::of(selector()), proptest::option::of(selector()));
    let selected = selected.prop_map(|(pods, namespaces)| NetworkPolicyPeer {
        pod_selector: match &namespaces {
            None => Some(pods.unwrap_or_default()),
            Some(_) => pods,
        },
        namespace_selector: namespaces,
        ip_block: None,
    });
    let block = prop::sample::select(vec![
        ("10.244.0.0/16", ""),
        ("10.244.0.0/16", "10.244.1.0/24"),
        ("0.0.0.0/0", ""),
    ]);
    let block = block.prop_map(|(cidr, except)| NetworkPolicyPeer {
        ip_block: Some(IpBlock {
            cidr: cidr.to_owned(),
            except: Some(except.to_owned())
                .into_iter()
                .filter(|text| !text.is_empty())
                .collect(),
        }),
        ..Default::default()
    });
    prop_oneof![3 => selected, 1 => block]
}

fn port() -> impl Strategy<Value = NetworkPolicyPort> {
    let value = prop_oneof![
        Just(None),
        Just(Some(Value::Number(8080))),
        Just(Some(Value::Text("http".to_owned())))
    ];
    value.prop_map(|value| NetworkPolicyPort {
        protocol: "TCP".to_owned(),
        port: value.map(|value| IntOrString { value: Some(value) }),
        end_port: None,
    })
}

fn rule() -> impl Strategy<Value = (Vec<NetworkPolicyPeer>, Vec<NetworkPolicyPort>)> {
    (
        proptest::collection::vec(peer(), 0..3),
        proptest::collection::vec(port(), 0..3),
    )
}

fn spec() -> impl Strategy<Value = NetworkPolicySpec> {
    let rules = || proptest::collection::vec(rule(), 0..3);
    let types = prop::sample::subsequence(vec!["Ingress".to_owned(), "Egress".to_owned()], 1..=2);
    (selector(), rules(), rules(), types).prop_map(|(pods, from, to, policy_types)| NetworkPolicySpec {
        pod_selector: Some(pods),
        ingress: from
            .into_iter()
            .map(|(from, ports)| NetworkPolicyIngressRule { ports, from })
            .collect(),
        egress: to
            .into_iter()
            .map(|(to, ports)| NetworkPolicyEgressRule { ports, to })
            .collect(),
        policy_types,
    })
}

fn step() -> impl Strategy<Value = Step> {
    let client =
        (0..6_usize, labels(), prop::bool::weighted(0.1)).prop_map(|(number, labels, host_network)| {
            TestPod {
                number,
                labels,
                host_network,
            }
        });
    prop_oneof![
        4 => client.prop_map(Step::Pod),
        1 => (0..6_usize).prop_map(Step::NoPod),
        1 => (0..2_usize, labels()).prop_map(|(number, labels)| Step::Namespace(number, labels)),
        4 => (0..4_usize, spec()).prop_map(|(number, spec)| Step::Policy(number, spec)),
        1 => (0..4_usize).prop_map(Step::NoPolicy),
    ]
}

fn apply_step(state: &mut State, truth: &mut ReferenceModel, step: Step) -> Vec<Change> {
    let commands = match step {
        Step::Pod(client) => {
            let name = format!("p{}", client.number);
            let uid = format!("{name}-{}", state.revision());
            let node = NODES[client.number / 2 % 2];
            let status = PodStatus {
                phase: "Pending".to_owned(),
                pod_ip: client.address().to_string(),
                ..Default::default()
            };
            let bind = Bind {
                pod: Some(object::make_key(Kind::Pod, client.namespace(), &name)),
                uid: uid.clone(),
                node: node.to_owned(),
            };
            let update = PodStatusUpdate {
                uid: uid.clone(),
                node: node.to_owned(),
                status: Some(status),
                gone: false,
            };
            let report = StatusBatch {
                pods: vec![update],
                ..Default::default()
            };
            let commands = vec![
                delete(Kind::Pod, client.namespace(), &name),
                put(client.object(&uid)),
                transaction(Op::Bind(bind)),
                command(Body::Status(report)),
            ];
            truth.pods.insert(client.number, client);
            commands
        }
        Step::NoPod(number) => {
            truth.pods.remove(&number);
            vec![delete(Kind::Pod, NAMESPACES[number % 2], &format!("p{number}"))]
        }
        Step::Namespace(number, labels) => {
            truth.spaces.insert(NAMESPACES[number], labels.clone());
            vec![put(namespace(NAMESPACES[number], labels))]
        }
        Step::Policy(number, spec) => {
            truth.policies.insert(number, spec.clone());
            vec![put(object::from(NetworkPolicy {
                metadata: Some(meta(
                    NAMESPACES[number % 2],
                    &format!("n{number}"),
                    &format!("policy-{number}"),
                )),
                spec: Some(spec),
                ..Default::default()
            }))]
        }
        Step::NoPolicy(number) => {
            truth.policies.remove(&number);
            vec![delete(
                Kind::NetworkPolicy,
                NAMESPACES[number % 2],
                &format!("n{number}"),
            )]
        }
    };
    let changes = commands.iter().flat_map(|command| state.apply(command).changes);
    changes.collect()
}

fn selector_matches(selector: &LabelSelector, labels: &BTreeMap<String, String>) -> bool {
    Labels::from_selector(selector).unwrap().matches(labels)
}

/// Handles only the blocks that `peer` generates.
fn in_block(block: &IpBlock, address: Ipv4Addr) -> bool {
    block.except.iter().all(|_| address.octets()[2] != 1)
}

impl ReferenceModel {
    /// Whether Kubernetes' documentation allows a connection to a port of `to`.
    fn allows(&self, from: &TestPod, to: &TestPod, port: i32) -> bool {
        let is_open = |pod: &TestPod, other: &TestPod, ingress: bool| {
            let word = if ingress { "Ingress" } else { "Egress" };
            let policies = self.policies.iter().filter(|(number, spec)| {
                NAMESPACES[**number % 2] == pod.namespace()
                    && spec.policy_types.iter().any(|one| one == word)
                    && selector_matches(spec.pod_selector.as_ref().unwrap(), &pod.labels)
            });
            let policies: Vec<_> = policies.map(|(_, spec)| spec).collect();
            let rules = policies.iter().flat_map(|spec| match ingress {
                true => spec
                    .ingress
                    .iter()
                    .map(|rule| (&rule.from, &rule.ports))
                    .collect::<Vec<_>>(),
                false => spec.egress.iter().map(|rule| (&rule.to, &rule.ports)).collect(),
            });
            let mut rules = rules.into_iter();
            policies.is_empty()
                || rules.any(|(peers, ports)| {
                    let has_peer =
                        peers.is_empty() || peers.iter().any(|peer| self.is_peer(peer, pod, other));
                    let has_port = |one: &NetworkPolicyPort| match one
                        .port
                        .as_ref()
                        .map(|port| port.value.as_ref().unwrap())
                    {
                        None => true,
                        Some(Value::Number(number)) => *number == port,
                        Some(Value::Text(_)) => to.http() == port,
                    };
                    has_peer && (ports.is_empty() || ports.iter().any(has_port))
                })
        };
        is_open(from, to, false) && is_open(to, from, true)
    }

    fn is_peer(&self, peer: &NetworkPolicyPeer, pod: &TestPod, other: &TestPod) -> bool {
        if let Some(block) = &peer.ip_block {
            return in_block(block, other.address());
        }
        let none = BTreeMap::new();
        let space = self.spaces.get(other.namespace()).unwrap_or(&none);
        let in_space = match &peer.namespace_selector {
            None => pod.namespace() == other.namespace(),
            Some(selector) => selector_matches(selector, space),
        };
        in_space
            && peer
                .pod_selector
                .as_ref()
                .is_none_or(|selector| selector_matches(selector, &other.labels))
    }
}

/// Evaluates the items as a node would.
struct NodeEvaluator<'a>(Vec<&'a Item>);

impl NodeEvaluator<'_> {
    fn policies(&self) -> impl Iterator<Item = &PolicyView> {
        self.0.iter().filter_map(|item| match &item.item {
            Some(item::Item::Policy(policy)) => Some(policy),
            _ => None,
        })
    }

    fn selects(&self, id: &str, address: Ipv4Addr, port: Option<i32>) -> bool {
        self.0.iter().any(|item| match &item.item {
            Some(item::Item::Selected(pods)) if pods.selection == id => {
                pods.addresses.iter().enumerate().any(|(index, bits)| {
                    *bits == address.to_bits() && port.is_none_or(|port| pods.ports[index] == port as u32)
                })
            }
            _ => false,
        })
    }

    fn allows(&self, from: &TestPod, to: &TestPod, port: i32) -> bool {
        self.is_open(from, to, false, to, port) && self.is_open(to, from, true, to, port)
    }

    fn is_open(&self, pod: &TestPod, other: &TestPod, ingress: bool, to: &TestPod, port: i32) -> bool {
        let policies = self.policies().filter(|policy| {
            let is_about = if ingress { policy.ingress } else { policy.egress };
            is_about
                && policy.namespace == pod.namespace()
                && selector_matches(policy.pod_selector.as_ref().unwrap(), &pod.labels)
        });
        let policies: Vec<_> = policies.collect();
        let mut rules = policies
            .iter()
            .flat_map(|policy| if ingress { &policy.from } else { &policy.to });
        policies.is_empty() || rules.any(|rule| self.rule_allows(rule, other, ingress, to, port))
    }

    fn rule_allows(&self, rule: &PeerRule, other: &TestPod, ingress: bool, to: &TestPod, port: i32) -> bool {
        let in_blocks = rule.blocks.iter().any(|block| in_block(block, other.address()));
        let has_peer = rule.anybody
            || in_blocks
            || rule
                .selections
                .iter()
                .any(|id| self.selects(id, other.address(), None));
        let has_port =
            |one: &NetworkPolicyPort| match one.port.as_ref().map(|port| port.value.as_ref().unwrap()) {
                None => true,
                Some(Value::Number(number)) => *number == port,
                Some(Value::Text(_)) => ingress && to.http() == port,
            };
        let by_name = |ids: &[String]| ids.iter().any(|id| self.selects(id, other.address(), Some(port)));
        has_peer && (rule.ports.is_empty() || rule.ports.iter().any(has_port))
            || by_name(&rule.named)
            || in_blocks && by_name(&rule.named_in_blocks)
    }
}

proptest! {
    #[test]
    fn items_allow_the_same_connections_as_kubernetes(
        steps in proptest::collection::vec(step(), 1..30),
    ) {
        let mut state = cluster(proto::SCHEMA_LEVEL);
        let mut truth = ReferenceModel::default();
        let mut view = NodeView::from_state(&state);
        for step in steps {
            for change in apply_step(&mut state, &mut truth, step) {
                view.observe(&change);
            }
            view.refresh(&state);
            let followed: Vec<&Item> = view.items().all().collect();
            let fresh = NodeView::from_state(&state);
            prop_assert_eq!(&followed, &fresh.items().all().collect::<Vec<_>>());
        }
        let evaluator = NodeEvaluator(view.items().all().collect());
        // Policies do not apply to host-network pods.
        let pods: Vec<&TestPod> = truth.pods.values().filter(|pod| !pod.host_network).collect();
        for from in &pods {
            for to in pods.iter().filter(|to| to.number != from.number) {
                for port in [8080, 8081, 9] {
                    let (is, should) = (evaluator.allows(from, to, port), truth.allows(from, to, port));
                    prop_assert_eq!(is, should, "{:?} to {:?} at {}", from, to, port);
                }
            }
        }
    }
}

/// The most common namespace selector is `kubernetes.io/metadata.name: kube-system`.
#[test]
fn every_namespace_is_selected_by_its_name() {
    let mut state = cluster(proto::SCHEMA_LEVEL);
    let mut view = NodeView::from_state(&state);
    let mut commands = Vec::new();
    for space in ["default", "a", "later"] {
        let names = [("kubernetes.io/metadata.name".to_owned(), space.to_owned())];
        let peer = NetworkPolicyPeer {
            namespace_selector: Some(LabelSelector {
                match_labels: names.into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        commands.push(put(object::from(NetworkPolicy {
            metadata: Some(meta("a", space, space)),
            spec: Some(NetworkPolicySpec {
                ingress: vec![NetworkPolicyIngressRule {
                    from: vec![peer],
                    ..Default::default()
                }],
                policy_types: vec!["Ingress".to_owned()],
                ..Default::default()
            }),
            ..Default::default()
        })));
    }
    let mut selected = |commands: &[Command]| {
        for command in commands {
            let outcome = state.apply(command);
            assert!(outcome.is_applied(), "{:?}", outcome.reply);
            for change in &outcome.changes {
                view.observe(change);
            }
        }
        view.refresh(&state);
        let spaces = view.items().all().filter_map(|item| match &item.item {
            Some(item::Item::Selection(selection)) => Some(selection.namespaces.clone()),
            _ => None,
        });
        let mut spaces = spaces.flatten().collect::<Vec<_>>();
        spaces.sort_unstable();
        spaces
    };
    assert_eq!(selected(&commands), ["a", "default"]);
    let later = put(namespace("later", BTreeMap::new()));
    assert_eq!(selected(&[later]), ["a", "default", "later"]);
}

#[test]
fn policy_is_rejected_while_an_agent_cannot_enforce_it() {
    let policy = || {
        put(object::from(NetworkPolicy {
            metadata: Some(meta("a", "deny", "policy")),
            spec: Some(NetworkPolicySpec::default()),
            ..Default::default()
        }))
    };
    let mut old = cluster(9);
    match old.apply(&policy()).reply.reply {
        Some(Reply::Refused(refused)) => assert!(refused.message.contains("n1, n2"), "{refused:?}"),
        other => panic!("{other:?}"),
    }
    assert_eq!(old.level_needed_on("n1"), crate::SCHEMA_LEVEL_MIN);
    let mut new = cluster(10);
    let before = new.revision();
    assert!(new.apply(&policy()).is_applied());
    assert_eq!(
        new.level_needed_on("n1"),
        10,
        "older agents can no longer connect"
    );
    assert_eq!(policies_after(&new, before).len(), 1);
    assert_eq!(policies_after(&new, new.revision()).len(), 0);
}
