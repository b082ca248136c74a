//! Measures the leader's decisions among 150,000 running pods on 5,000 nodes, in CPU time of one thread. Commands are computed and
//! applied until none follows, but not written to a log. Objects are parsed from manifests and have their defaults.

#[path = "place/simulation.rs"]
mod simulation;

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
    Condition, Node, NodeStatus, NodeSystemInfo, Object, ObjectMeta, Pod, PodStatus, Quantity, Taint,
};
use reconcile::{Lease, NodeLiveness, Reconciler};
use state::{Outcome, State};

/// The same allocator as in the controller.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

const NODES: usize = 5_000;
const ZONES: usize = 3;
/// The number of Deployments, and the pods of each.
const INITIAL_DEPLOYMENTS: (usize, usize) = (15, 10_000);
/// The number of timed reports and single pods. The mean is printed.
const SAMPLES: usize = 1_000;
/// Pods per status batch.
const PODS_PER_STATUS_BATCH: usize = 50;

/// The scheduled workloads, in order: kind, number of objects, pods per object, and scheduling rules.
const WORKLOADS: [(Workload, usize, usize, &[Rule]); 9] = [
    (DEPLOYMENT, 1, 20_000, &[]),
    (DEPLOYMENT, 2_000, 10, &[]),
    (DEPLOYMENT, 1, 20_000, &[SPREAD]),
    (DEPLOYMENT, 1, 4_000, &[ANTI_AFFINITY]),
    (DEPLOYMENT, 2_000, 10, &[SPREAD, ANTI_AFFINITY]),
    (STATEFUL_SET, 2_000, 10, &[]),
    (JOB, 1, 20_000, &[]),
    (DAEMON_SET, 4, NODES, &[]),
    (
        DEPLOYMENT,
        20,
        1_000,
        &[SPREAD, ANTI_AFFINITY, PRIORITY_AND_TOLERATION],
    ),
];

/// The budget for a report without a relevant change, in microseconds.
const REPORT_BUDGET: f64 = 100.0;
/// The budget for one more pod, in microseconds.
const POD_BUDGET: f64 = 1_000.0;
/// The minimum number of pods created and scheduled per second.
const SCHEDULING_RATE_MIN: f64 = 20_000.0;

fn main() -> ExitCode {
    let mut leader = Leader::new();
    for number in 0..INITIAL_DEPLOYMENTS.0 {
        leader.put(DEPLOYMENT.object(&format!("full-{number}"), INITIAL_DEPLOYMENTS.1, &[]));
    }
    leader.reconcile_until_idle();
    leader.run_pods();
    let all = INITIAL_DEPLOYMENTS.0 * INITIAL_DEPLOYMENTS.1;
    assert_eq!(leader.state.count(Kind::Pod), all);
    println!("place                  {all} running pods on {NODES} nodes; CPU time of one thread");

    let mut within_budget = true;
    let mut print_result = |what: &str, is: f64, unit: &str, budget: f64, good: bool| {
        let verdict = if good { "" } else { ", MISSED" };
        println!("place                  {what}: {is:.1} {unit} (budget {budget}{verdict})");
        within_budget &= good;
    };
    let report = leader.measure_status_report();
    print_result(
        "a status report that needs no reconcile",
        report,
        "us",
        REPORT_BUDGET,
        report <= REPORT_BUDGET,
    );
    let pod = leader.measure_scale_up();
    print_result(
        "scaling a Deployment by one pod",
        pod,
        "us",
        POD_BUDGET,
        pod <= POD_BUDGET,
    );
    for (place, (kind, count, each, rules)) in WORKLOADS.into_iter().enumerate() {
        if rules.contains(&PRIORITY_AND_TOLERATION) {
            leader.add_priority_class_and_taints();
        }
        let objects = (0..count).map(|number| kind.object(&format!("app{place}-{number}"), each, rules));
        let objects: Vec<Object> = objects.collect();
        let (before, began) = (leader.state.count(Kind::Pod), thread_cpu_ms());
        objects.into_iter().for_each(|object| leader.put(object));
        leader.reconcile_until_idle();
        let took = thread_cpu_ms() - began;
        assert_eq!(leader.state.count(Kind::Pod) - before, count * each);
        assert!(!leader.state.has_unbound_pods());
        let about: String = rules
            .iter()
            .map(|rule| format!(", {}", rule.description))
            .collect();
        let what = format!("{count} {}s of {each}{about}", kind.kind);
        let rate = (count * each) as f64 / took * 1e3;
        print_result(
            &what,
            rate,
            "pods/s",
            SCHEDULING_RATE_MIN,
            rate >= SCHEDULING_RATE_MIN,
        );
        leader.run_pods();
    }
    drop(leader);
    if simulation::measure() && within_budget {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// A workload kind.
struct Workload {
    api: &'static str,
    kind: &'static str,
    /// The fields beside the template. `NAME` and `PODS` are placeholders for the name and the number of pods.
    spec: &'static str,
    restart: &'static str,
}

const DEPLOYMENT: Workload = Workload {
    api: "apps/v1",
    kind: "Deployment",
    spec: "replicas: PODS, selector: {matchLabels: {app: NAME}}",
    restart: "Always",
};
const STATEFUL_SET: Workload = Workload {
    kind: "StatefulSet",
    spec: "replicas: PODS, selector: {matchLabels: {app: NAME}}, serviceName: NAME, podManagementPolicy: Parallel",
    ..DEPLOYMENT
};
const DAEMON_SET: Workload = Workload {
    kind: "DaemonSet",
    spec: "selector: {matchLabels: {app: NAME}}",
    ..DEPLOYMENT
};
const JOB: Workload = Workload {
    api: "batch/v1",
    kind: "Job",
    spec: "completions: PODS, parallelism: PODS, completionMode: Indexed",
    restart: "Never",
};

/// A scheduling constraint of pods.
#[derive(PartialEq)]
struct Rule {
    description: &'static str,
    spec: &'static str,
}

const SPREAD: Rule = Rule {
    description: "spread over zones",
    spec: "topologySpreadConstraints: [{maxSkew: 1, topologyKey: topology.kubernetes.io/zone, whenUnsatisfiable: DoNotSchedule, \
           labelSelector: {matchLabels: {app: NAME}}}]",
};
const ANTI_AFFINITY: Rule = Rule {
    description: "one per node",
    spec: "affinity: {podAntiAffinity: {requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: kubernetes.io/hostname, \
           labelSelector: {matchLabels: {app: NAME}}}]}}",
};
const PRIORITY_AND_TOLERATION: Rule = Rule {
    description: "with priority and a toleration",
    spec: "priorityClassName: important, tolerations: [{key: pool, value: a, effect: NoSchedule}]",
};

impl Workload {
    fn object(&self, name: &str, pods: usize, rules: &[Rule]) -> Object {
        let Workload {
            api,
            kind,
            spec,
            restart,
        } = self;
        let rules: String = rules.iter().map(|rule| format!(", {}", rule.spec)).collect();
        let text = format!(
            "{{apiVersion: {api}, kind: {kind}, metadata: {{name: NAME, namespace: default}}, spec: {{{spec}, template: {{\
             metadata: {{labels: {{app: NAME}}}}, spec: {{restartPolicy: {restart}{rules}, containers: [{{name: main, \
             image: 'registry.example/app:1', resources: {{requests: {{cpu: 100m, memory: 128Mi}}}}}}]}}}}}}}}"
        );
        parse_manifest(&text.replace("NAME", name).replace("PODS", &pods.to_string()))
    }
}

/// Parses a manifest into the object that admission would produce.
fn parse_manifest(text: &str) -> Object {
    let mut manifests = model::read::manifests("place.yaml", text.as_bytes()).expect("a manifest");
    let mut object = manifests.remove(0).object;
    let meta = model::object::meta_mut(&mut object);
    meta.uid = uid(&meta.name);
    model::default::apply_defaults(&mut object);
    object
}

/// Returns the CPU time of this thread. The kernel updates it at its ticks, so short operations must be repeated.
fn thread_cpu_ms() -> f64 {
    let schedstat = fs::read_to_string("/proc/thread-self/schedstat").expect("procfs");
    let ns: f64 = schedstat
        .split(' ')
        .next()
        .and_then(|ns| ns.parse().ok())
        .expect("nanoseconds first");
    ns / 1e6
}

struct Leader {
    state: State,
    reconciler: Reconciler,
    now: i64,
}

impl Leader {
    fn new() -> Self {
        let mut leader = Self {
            state: State::new(),
            reconciler: Reconciler::default(),
            now: 1_700_000_000_000,
        };
        leader.apply(Body::Settings(ClusterSettings {
            cluster_id: "place".to_owned(),
            pod_cidr: "10.0.0.0/8".to_owned(),
            service_cidr: "172.16.0.0/16".to_owned(),
            cluster_domain: "cluster.local".to_owned(),
            node_prefix: 24,
            ..ClusterSettings::default()
        }));
        leader.apply(Body::RaiseLevel(RaiseLevel {
            level: state::SCHEMA_LEVEL,
        }));
        for number in 0..NODES {
            leader.join(&format!("node-{number}"), &format!("zone-{}", number % ZONES));
        }
        leader.reconciler = Reconciler::from_state(&leader.state);
        let leases = NodeLiveness::tracked_nodes(&leader.state).map(|name| (name.to_owned(), Lease::Live));
        let leases = leases.collect();
        leader
            .reconciler
            .update_liveness(NodeLiveness { leases, settled: 0 });
        leader.reconcile_until_idle();
        leader
    }

    fn join(&mut self, name: &str, zone: &str) {
        let metadata = ObjectMeta {
            uid: uid(name),
            name: name.to_owned(),
            labels: [("topology.kubernetes.io/zone".to_owned(), zone.to_owned())].into(),
            ..Default::default()
        };
        let node = Node {
            metadata: Some(metadata),
            ..Default::default()
        };
        self.apply(Body::NodeJoin(NodeJoin { node: Some(node) }));
        let allocatable = quantities(&[("cpu", "32"), ("memory", "128Gi"), ("pods", "250")]);
        let status = NodeStatus {
            allocatable,
            node_info: Some(NodeSystemInfo {
                schema_level: state::SCHEMA_LEVEL,
                ..Default::default()
            }),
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
        self.observe_outcome(&outcome);
    }

    fn observe_outcome(&mut self, outcome: &Outcome) {
        assert!(outcome.is_applied(), "{:?}", outcome.reply);
        outcome
            .changes
            .iter()
            .for_each(|change| self.reconciler.observe(change));
    }

    fn apply_operation(&mut self, operation: Op) {
        let operations = vec![Operation {
            operation: Some(operation),
        }];
        self.apply(Body::Transaction(Transaction {
            operations,
            ..Default::default()
        }));
    }

    fn put(&mut self, object: Object) {
        self.apply_operation(Op::Put(Box::new(Put { object: Some(object) })));
    }

    /// Creates a PriorityClass. Gives every tenth node a taint that the pods tolerate, and the next node one that they do not.
    fn add_priority_class_and_taints(&mut self) {
        self.put(parse_manifest("{apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, metadata: {name: important}, value: 1000}"));
        let nodes: Vec<Node> = self.state.nodes().cloned().collect();
        for (mut node, pool) in nodes
            .chunks(10)
            .flat_map(|nodes| nodes.iter().cloned().zip(["a", "b"]))
        {
            node.spec.get_or_insert_default().taints.push(Taint {
                key: "pool".to_owned(),
                value: pool.to_owned(),
                effect: "NoSchedule".to_owned(),
                ..Default::default()
            });
            self.put(model::object::from(node));
        }
        self.reconcile_until_idle();
    }

    /// Runs the reconcilers until only timed work remains.
    fn reconcile_until_idle(&mut self) {
        while self.reconciler.next_due().is_some_and(|due| due <= self.now) {
            for batch in self.reconciler.next_batches(&self.state, self.now) {
                // The leader applies the commands of its reconcilers in the same way.
                let outcome = self.state.apply_without_objects(&batch.command);
                self.observe_outcome(&outcome);
                batch.into_events().for_each(|event| drop(black_box(event)));
            }
            self.now += 1;
        }
    }

    /// Reports all pending pods as running, as agents would.
    fn run_pods(&mut self) {
        // Iterate instead of collecting the pods. Otherwise the allocator would return all their memory to the kernel during the next
        // measurement.
        let pods = self
            .state
            .list(Kind::Pod, None, None)
            .filter_map(model::object::into::<Pod>);
        let waiting = pods.filter(|pod| pod.status.as_ref().is_none_or(|status| status.phase != "Running"));
        let reports: Vec<_> = waiting.map(|pod| report(&pod, "")).collect();
        for pods in reports.chunks(PODS_PER_STATUS_BATCH) {
            self.apply(Body::Status(StatusBatch {
                pods: pods.to_vec(),
                nodes: Vec::new(),
            }));
        }
        self.now += 1_000;
        self.reconcile_until_idle();
    }

    /// Returns the microseconds that the reconciler needs to observe a status report that causes no work. Applying the report is not
    /// included.
    fn measure_status_report(&mut self) -> f64 {
        let pods = self.state.list(Kind::Pod, None, None).take(50 * SAMPLES);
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
        let began = thread_cpu_ms();
        for change in &changes {
            self.reconciler.observe(change);
            assert!(
                self.reconciler.next_due().is_none_or(|due| due > self.now),
                "a reconcile became due"
            );
        }
        (thread_cpu_ms() - began) * 1e3 / pods.len() as f64
    }

    fn measure_scale_up(&mut self) -> f64 {
        self.put(DEPLOYMENT.object("single", 1, &[]));
        self.reconcile_until_idle();
        let began = thread_cpu_ms();
        for replicas in 2..SAMPLES + 2 {
            self.apply_operation(Op::Scale(Scale {
                key: Some(Key {
                    kind: "Deployment".to_owned(),
                    namespace: "default".to_owned(),
                    name: "single".to_owned(),
                }),
                uid: String::new(),
                replicas: replicas as i32,
            }));
            self.reconcile_until_idle();
        }
        (thread_cpu_ms() - began) * 1e3 / SAMPLES as f64
    }
}

fn time(ms: i64) -> Timestamp {
    Timestamp {
        seconds: ms / 1000,
        nanos: (ms % 1000 * 1_000_000) as i32,
    }
}

/// Returns a uid that is as evenly distributed as a controller's.
fn uid(name: &str) -> String {
    let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(name);
    model::name::uid((u128::from(hash) << 64 | u128::from(hash)).to_be_bytes())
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

/// Returns a report that a pod is running and ready.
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
