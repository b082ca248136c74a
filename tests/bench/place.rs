//! What the leader's decisions cost among 150,000 running pods on 5,000 nodes, in processor time of one thread: decided and
//! applied until nothing follows, but not written to a log.

use std::collections::BTreeMap;
use std::fs;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::hint::black_box;
use std::process::ExitCode;

use model::Kind;
use proto::Timestamp;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{
    ClusterSettings, Command, Key, NodeJoin, NodeStatusUpdate, Operation, PodStatusUpdate, Put, RaiseLevel,
    Scale, StatusBatch, Transaction,
};
use proto::v1::{
    Affinity, Condition, Container, Deployment, DeploymentSpec, LabelSelector, Node, NodeStatus, ObjectMeta,
    Pod, PodAffinityTerm, PodAntiAffinity, PodSpec, PodStatus, PodTemplate, PodTemplateSpec, Quantity,
    ResourceRequirements, TopologySpreadConstraint,
};
use state::{Board, Lease, Outcome, State, World};

/// The controller's.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

const NODES: usize = 5_000;
const ZONES: usize = 3;
/// Deployments of as many pods each.
const FULL: (usize, i32) = (15, 10_000);
/// Reports and single pods that are timed, of which the mean is told.
const SINGLE: usize = 1_000;
/// Pods of one message of an agent's member.
const REPORTED: usize = 50;

/// A report that changes nothing that counts, in microseconds.
const REPORT_BUDGET: f64 = 100.0;
/// One pod more, in microseconds.
const POD_BUDGET: f64 = 1_000.0;
/// Pods that are made and placed in a second.
const PLACED_BUDGET: f64 = 20_000.0;

fn main() -> ExitCode {
    let mut leader = Leader::new();
    for number in 0..FULL.0 {
        leader.deploy(&format!("full-{number}"), FULL.1);
    }
    leader.rest();
    leader.run_pods();
    let all = FULL.0 * FULL.1 as usize;
    assert_eq!(leader.state.count(Kind::Pod), all);
    println!("place                  {all} running pods on {NODES} nodes; processor time of one thread");

    let mut kept = true;
    let mut tell = |what: &str, is: f64, unit: &str, budget: f64, good: bool| {
        let verdict = if good { "" } else { ", MISSED" };
        println!("place                  {what}: {is:.1} {unit} (budget {budget}{verdict})");
        kept &= good;
    };
    let report = leader.report();
    tell(
        "a report that changes nothing that counts",
        report,
        "us",
        REPORT_BUDGET,
        report <= REPORT_BUDGET,
    );
    let pod = leader.one_more();
    tell(
        "one pod more of a Deployment",
        pod,
        "us",
        POD_BUDGET,
        pod <= POD_BUDGET,
    );
    for (name, count, each, rule) in [
        ("one", 1, 20_000, Rule::None),
        ("many", 2_000, 10, Rule::None),
        ("zones", 1, 20_000, Rule::Spread),
        ("apart", 1, 4_000, Rule::Apart),
        ("both", 2_000, 10, Rule::Both),
    ] {
        let began = processor_ms();
        for number in 0..count {
            leader.deploy_with(&format!("{name}-{number}"), each, rule);
        }
        leader.rest();
        let placed = count as f64 * f64::from(each);
        let rate = placed / (processor_ms() - began) * 1e3;
        let what = format!("{count} Deployments of {each}{}", rule.about());
        tell(&what, rate, "pods/s", PLACED_BUDGET, rate >= PLACED_BUDGET);
        assert_eq!(leader.board.unplaced().count(), 0);
        leader.run_pods();
    }
    if kept {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// What pods ask of where they go.
#[derive(Clone, Copy)]
enum Rule {
    None,
    /// As many in each zone.
    Spread,
    /// One on each node.
    Apart,
    Both,
}

impl Rule {
    fn about(self) -> &'static str {
        match self {
            Rule::None => "",
            Rule::Spread => ", spread over zones",
            Rule::Apart => ", one a node",
            Rule::Both => ", spread over zones and one a node",
        }
    }

    fn spec(self, labels: &BTreeMap<String, String>, spec: PodSpec) -> PodSpec {
        let selector = LabelSelector {
            match_labels: labels.clone(),
            ..Default::default()
        };
        let spread = TopologySpreadConstraint {
            max_skew: 1,
            topology_key: "topology.kubernetes.io/zone".to_owned(),
            when_unsatisfiable: "DoNotSchedule".to_owned(),
            label_selector: Some(selector.clone()),
            ..Default::default()
        };
        let apart = PodAffinityTerm {
            label_selector: Some(selector),
            topology_key: "kubernetes.io/hostname".to_owned(),
            ..Default::default()
        };
        let affinity = Affinity {
            pod_anti_affinity: Some(PodAntiAffinity {
                required_during_scheduling_ignored_during_execution: vec![apart],
                ..Default::default()
            }),
            ..Default::default()
        };
        let (is_spread, is_apart) = match self {
            Rule::None => (false, false),
            Rule::Spread => (true, false),
            Rule::Apart => (false, true),
            Rule::Both => (true, true),
        };
        PodSpec {
            affinity: is_apart.then_some(affinity),
            topology_spread_constraints: is_spread.then_some(spread).into_iter().collect(),
            ..spec
        }
    }
}

/// What this thread has taken of a processor. The kernel counts at its ticks: to time what is short, do it often.
fn processor_ms() -> f64 {
    let told = fs::read_to_string("/proc/thread-self/schedstat").expect("procfs");
    let ns: f64 = told
        .split(' ')
        .next()
        .and_then(|ns| ns.parse().ok())
        .expect("nanoseconds first");
    ns / 1e6
}

struct Leader {
    state: State,
    board: Board,
    now: i64,
}

impl Leader {
    fn new() -> Self {
        let mut leader = Self {
            state: State::new(),
            board: Board::default(),
            now: 1_700_000_000_000,
        };
        leader.apply(Body::Settings(ClusterSettings {
            cluster_id: "place".to_owned(),
            pod_cidr: "10.0.0.0/8".to_owned(),
            service_cidr: "172.16.0.0/16".to_owned(),
            cluster_domain: "cluster.local".to_owned(),
            node_prefix: 24,
            lease_ms: 0,
        }));
        leader.apply(Body::RaiseLevel(RaiseLevel {
            level: state::SCHEMA_LEVEL,
        }));
        for number in 0..NODES {
            leader.join(&format!("node-{number}"), &format!("zone-{}", number % ZONES));
        }
        leader.board = Board::of(&leader.state);
        let leases = World::nodes(&leader.state).map(|name| (name.to_owned(), Lease::Live));
        let leases = leases.collect();
        leader.board.hear(World { leases, settled: 0 });
        leader.rest();
        leader
    }

    fn join(&mut self, name: &str, zone: &str) {
        let metadata = ObjectMeta {
            namespace: String::new(),
            labels: [("topology.kubernetes.io/zone".to_owned(), zone.to_owned())].into(),
            ..meta(name)
        };
        let node = Node {
            metadata: Some(metadata),
            ..Default::default()
        };
        self.apply(Body::NodeJoin(NodeJoin { node: Some(node) }));
        let allocatable = quantities(&[("cpu", "32"), ("memory", "128Gi"), ("pods", "250")]);
        let status = NodeStatus {
            allocatable,
            ..Default::default()
        };
        self.apply(Body::Status(StatusBatch {
            nodes: vec![NodeStatusUpdate {
                name: name.to_owned(),
                status: Some(status),
            }],
            pods: Vec::new(),
        }));
    }

    fn apply(&mut self, kind: Body) {
        let command = Command {
            time: Some(time(self.now)),
            kind: Some(kind),
            ..Default::default()
        };
        let outcome = self.state.apply(&command);
        self.follow(&outcome);
    }

    fn follow(&mut self, outcome: &Outcome) {
        assert!(outcome.applied(), "{:?}", outcome.reply);
        outcome
            .changes
            .iter()
            .for_each(|change| self.board.follow(change));
    }

    fn run(&mut self, operation: Op) {
        let operations = vec![Operation {
            operation: Some(operation),
        }];
        self.apply(Body::Transaction(Transaction {
            operations,
            ..Default::default()
        }));
    }

    fn deploy(&mut self, name: &str, replicas: i32) {
        self.deploy_with(name, replicas, Rule::None);
    }

    fn deploy_with(&mut self, name: &str, replicas: i32, rule: Rule) {
        let deployment = deployment(name, replicas, rule);
        self.run(Op::Put(Box::new(Put {
            object: Some(model::object::from(deployment)),
        })));
    }

    /// Until nothing is due but what waits for its time.
    fn rest(&mut self) {
        while self.board.due().is_some_and(|due| due <= self.now) {
            for batch in self.board.next(&self.state, self.now) {
                // As the leader does with what its loops decide.
                let outcome = self.state.apply_unanswered(&batch.command);
                self.follow(&outcome);
                batch.into_events().for_each(|event| drop(black_box(event)));
            }
            self.now += 1;
        }
    }

    /// Agents report all pods that do not run yet.
    fn run_pods(&mut self) {
        // One at a time: the allocator would give all of them back to the kernel while the next thing is timed.
        let pods = self
            .state
            .list(Kind::Pod, None, None)
            .filter_map(model::object::into::<Pod>);
        let waiting = pods.filter(|pod| pod.status.as_ref().is_none_or(|status| status.phase != "Running"));
        let reports: Vec<_> = waiting.map(|pod| report(&pod, "")).collect();
        for pods in reports.chunks(REPORTED) {
            self.apply(Body::Status(StatusBatch {
                pods: pods.to_vec(),
                nodes: Vec::new(),
            }));
        }
        self.now += 1_000;
        self.rest();
    }

    /// What following a report costs, and finding that nothing is due; without applying it.
    fn report(&mut self) -> f64 {
        let pods = self.state.list(Kind::Pod, None, None).take(50 * SINGLE);
        let pods: Vec<Pod> = pods.filter_map(model::object::into).collect();
        let mut changes = Vec::new();
        for pod in &pods {
            let outcome = self.state.apply(&Command {
                time: Some(time(self.now)),
                kind: Some(Body::Status(StatusBatch {
                    pods: vec![report(pod, "says more")],
                    nodes: Vec::new(),
                })),
                ..Default::default()
            });
            changes.extend(outcome.changes);
        }
        assert_eq!(changes.len(), pods.len());
        let began = processor_ms();
        for change in &changes {
            self.board.follow(change);
            assert!(
                self.board.due().is_none_or(|due| due > self.now),
                "somebody was woken"
            );
        }
        (processor_ms() - began) * 1e3 / pods.len() as f64
    }

    fn one_more(&mut self) -> f64 {
        self.deploy("single", 1);
        self.rest();
        let began = processor_ms();
        for replicas in 2..SINGLE + 2 {
            self.run(Op::Scale(Scale {
                key: Some(Key {
                    kind: "Deployment".to_owned(),
                    namespace: "default".to_owned(),
                    name: "single".to_owned(),
                }),
                uid: String::new(),
                replicas: replicas as i32,
            }));
            self.rest();
        }
        (processor_ms() - began) * 1e3 / SINGLE as f64
    }
}

fn time(ms: i64) -> Timestamp {
    Timestamp {
        seconds: ms / 1000,
        nanos: (ms % 1000 * 1_000_000) as i32,
    }
}

/// As scattered as those that a controller gives.
fn uid(name: &str) -> String {
    let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(name);
    model::name::uid((u128::from(hash) << 64 | u128::from(hash)).to_be_bytes())
}

fn meta(name: &str) -> ObjectMeta {
    ObjectMeta {
        uid: uid(name),
        name: name.to_owned(),
        namespace: "default".to_owned(),
        ..Default::default()
    }
}

fn quantities(amounts: &[(&str, &str)]) -> BTreeMap<String, Quantity> {
    let amounts = amounts.iter().map(|(name, text)| {
        let quantity = Quantity {
            text: (*text).to_owned(),
        };
        ((*name).to_owned(), quantity)
    });
    amounts.collect()
}

fn deployment(name: &str, replicas: i32, rule: Rule) -> Deployment {
    let labels: BTreeMap<String, String> = [("app".to_owned(), name.to_owned())].into();
    let container = Container {
        name: "main".to_owned(),
        image: "registry.example/app:1".to_owned(),
        resources: Some(ResourceRequirements {
            requests: quantities(&[("cpu", "100m"), ("memory", "128Mi")]),
            ..Default::default()
        }),
        ..Default::default()
    };
    let spec = PodSpec {
        containers: vec![container],
        service_account_name: "default".to_owned(),
        ..Default::default()
    };
    let spec = rule.spec(&labels, spec);
    Deployment {
        metadata: Some(meta(name)),
        spec: Some(DeploymentSpec {
            replicas: Some(replicas),
            selector: Some(LabelSelector {
                match_labels: labels.clone(),
                ..Default::default()
            }),
            template: Some(PodTemplateSpec::from(PodTemplate {
                metadata: Some(ObjectMeta {
                    labels,
                    ..Default::default()
                }),
                spec: Some(spec),
            })),
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// That a pod runs and is ready.
fn report(pod: &Pod, message: &str) -> PodStatusUpdate {
    let condition = |name: &str| Condition {
        r#type: name.to_owned(),
        status: "True".to_owned(),
        ..Default::default()
    };
    let status = PodStatus {
        phase: "Running".to_owned(),
        message: message.to_owned(),
        conditions: ["Initialized", "Ready", "ContainersReady"].map(condition).into(),
        ..Default::default()
    };
    PodStatusUpdate {
        uid: pod
            .metadata
            .as_ref()
            .map_or_else(String::new, |meta| meta.uid.clone()),
        node: pod
            .spec
            .as_ref()
            .map_or_else(String::new, |spec| spec.node_name.clone()),
        status: Some(status),
        gone: false,
    }
}
