//! Measures the cost of 150,000 pods on 5,000 nodes for one member: memory, writing and reading a snapshot, and applying the commands.
//!
//! It uses the controller's state crate in this process, because so many agents cannot run here. Each pod belongs to a ReplicaSet of
//! 10,000, is bound to a node with capacity, and is reported as running with a ready container and an address. Applying is measured
//! in CPU time, which does not depend on other load.

use std::fs;
use std::time::{Duration, Instant};

use proto::Timestamp;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{
    Bind, ClusterSettings, Command, CreatePods, Key, NewPod, NodeJoin, NodeStatusUpdate, Operation,
    PodStatusUpdate, Put, RaiseLevel, SetStatus, StatusBatch, Transaction,
};
use proto::v1::{
    Condition, Container, ContainerStatus, Node, NodeStatus, Object, ObjectMeta, PodSpec, PodStatus,
    PodTemplateSpec, Quantity, ReplicaSet, ReplicaSetSpec, ResourceRequirements, TemplateContent, object,
};
use state::State;

/// The same allocator as in the controller.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

const PODS: usize = 150_000;
const NODES: usize = 5_000;
/// Pods per ReplicaSet.
const PODS_PER_REPLICA_SET: usize = 10_000;
/// Pods per command, as the leader proposes them.
const BATCH: usize = 500;
/// Pods per status batch.
const REPORTS: usize = 50;
/// The memory budget of one pod including its indexes, in bytes.
const MEMORY_BUDGET: f64 = 2048.0;
/// The budget for decoding a snapshot into the state.
const READ_BUDGET: Duration = Duration::from_secs(3);

fn main() {
    let mut state = State::new();
    apply_command(
        &mut state,
        Body::Settings(ClusterSettings {
            cluster_id: "scale".to_owned(),
            pod_cidr: "10.0.0.0/8".to_owned(),
            service_cidr: "172.16.0.0/16".to_owned(),
            cluster_domain: "cluster.local".to_owned(),
            node_prefix: 24,
            ..ClusterSettings::default()
        }),
    );
    // At lower schema levels, binding does not check the node's capacity.
    apply_command(
        &mut state,
        Body::RaiseLevel(RaiseLevel {
            level: state::SCHEMA_LEVEL,
        }),
    );
    // The leader normally creates the ServiceAccount that every pod needs, and there is no leader here.
    put(&mut state, account());
    let begin = thread_cpu_time();
    for number in 0..NODES {
        join(&mut state, number);
    }
    let joined = thread_cpu_time() - begin;
    let before = resident_bytes();
    let mut costs = Costs::default();
    for set in 0..PODS / PODS_PER_REPLICA_SET {
        add_replica_set(&mut state, set, &mut costs);
    }
    let a_pod = (resident_bytes() - before) / PODS as f64;

    let begin = Instant::now();
    let chunks: Vec<_> = state.encode().collect();
    let written = begin.elapsed();
    let bytes: usize = chunks.iter().map(|chunk| chunk.len()).sum();
    let begin = Instant::now();
    let read = State::decode(chunks).expect("it was written a moment ago");
    let took = begin.elapsed();
    assert_eq!(read.count(model::Kind::Pod), PODS);
    println!(
        "scale                  {PODS} pods on {NODES} nodes: {a_pod:.0} bytes per pod (budget {MEMORY_BUDGET}); applied in {:.1} us \
         per pod (create {:.1}, bind {:.1}, report {:.1}), {:.0} us per join; snapshot of {} MiB written in {:.1} s, read in {:.1} s \
         (budget {})",
        micros_per_item(costs.create + costs.bind + costs.report, PODS),
        micros_per_item(costs.create, PODS),
        micros_per_item(costs.bind, PODS),
        micros_per_item(costs.report, PODS),
        micros_per_item(joined, NODES),
        bytes >> 20,
        written.as_secs_f64(),
        took.as_secs_f64(),
        READ_BUDGET.as_secs(),
    );
}

/// The CPU time of applying each kind of command.
#[derive(Default)]
struct Costs {
    create: Duration,
    bind: Duration,
    report: Duration,
}

/// Returns the microseconds per item.
fn micros_per_item(time: Duration, pieces: usize) -> f64 {
    time.as_secs_f64() * 1e6 / pieces as f64
}

/// Returns the CPU time of this thread.
fn thread_cpu_time() -> Duration {
    let text = fs::read_to_string("/proc/thread-self/schedstat").expect("procfs");
    let spent = text.split(' ').next().and_then(|nanos| nanos.parse().ok());
    Duration::from_nanos(spent.expect("nanoseconds come first"))
}

/// Returns the resident memory of this process, in bytes.
fn resident_bytes() -> f64 {
    let status = fs::read_to_string("/proc/self/status").expect("procfs");
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib: f64 = line
        .and_then(|line| line.trim().strip_suffix(" kB")?.parse().ok())
        .expect("VmRSS in kB");
    kib * 1024.0
}

fn command(kind: Body) -> Command {
    Command {
        time: Some(Timestamp {
            seconds: 1_700_000_000,
            nanos: 0,
        }),
        level: state::SCHEMA_LEVEL,
        kind: Some(kind),
        ..Default::default()
    }
}

fn apply_command(state: &mut State, kind: Body) {
    let outcome = state.apply(&command(kind));
    assert!(outcome.is_applied(), "{:?}", outcome.reply);
}

fn transaction(operations: impl IntoIterator<Item = Op>) -> Command {
    let operations = operations.into_iter().map(|operation| Operation {
        operation: Some(operation),
    });
    command(Body::Transaction(Transaction {
        operations: operations.collect(),
        ..Default::default()
    }))
}

fn put(state: &mut State, object: object::Object) {
    let object = Some(Object { object: Some(object) });
    let outcome = state.apply(&transaction([Op::Put(Box::new(Put { object }))]));
    assert!(outcome.is_applied(), "{:?}", outcome.reply);
}

fn meta(name: String) -> ObjectMeta {
    ObjectMeta {
        uid: format!("{name:0>36}"),
        name,
        namespace: "default".to_owned(),
        ..Default::default()
    }
}

fn account() -> object::Object {
    object::Object::ServiceAccount(Box::new(proto::v1::ServiceAccount {
        metadata: Some(meta("default".to_owned())),
        ..Default::default()
    }))
}

/// Adds a ready node with enough capacity for its pods.
fn join(state: &mut State, number: usize) {
    let node = |status: Option<NodeStatus>| Node {
        metadata: Some(ObjectMeta {
            namespace: String::new(),
            ..meta(node_name(number))
        }),
        status,
        ..Default::default()
    };
    apply_command(
        state,
        Body::NodeJoin(NodeJoin {
            node: Some(node(None)),
        }),
    );
    let status = NodeStatus {
        allocatable: [("cpu", "32"), ("memory", "128Gi"), ("pods", "110")]
            .map(quantity_entry)
            .into(),
        ..Default::default()
    };
    apply_command(
        state,
        Body::Status(StatusBatch {
            pods: Vec::new(),
            nodes: vec![NodeStatusUpdate {
                name: node_name(number),
                status: Some(status),
            }],
        }),
    );
    let ready = NodeStatus {
        conditions: vec![Condition {
            r#type: "Ready".to_owned(),
            status: "True".to_owned(),
            ..Default::default()
        }],
        ..Default::default()
    };
    let object = object::Object::Node(Box::new(node(Some(ready))));
    let set = SetStatus {
        object: Some(Object { object: Some(object) }),
        remove_conditions: Vec::new(),
    };
    let outcome = state.apply(&transaction([Op::SetStatus(Box::new(set))]));
    assert!(outcome.is_applied(), "{:?}", outcome.reply);
}

fn quantity_entry((name, text): (&str, &str)) -> (String, Quantity) {
    (
        name.to_owned(),
        Quantity {
            text: text.to_owned(),
        },
    )
}

fn node_name(number: usize) -> String {
    format!("node-{number}")
}

/// Adds a ReplicaSet and its running pods.
fn add_replica_set(state: &mut State, set: usize, costs: &mut Costs) {
    let labels = [("app".to_owned(), format!("app-{set}"))];
    let name = format!("app-{set}-5d4f8c7b9");
    let owner = ReplicaSet {
        metadata: Some(meta(name.clone())),
        spec: Some(ReplicaSetSpec {
            replicas: Some(PODS_PER_REPLICA_SET as i32),
            template: Some(PodTemplateSpec::from(TemplateContent {
                metadata: Some(ObjectMeta {
                    labels: labels.into(),
                    ..Default::default()
                }),
                spec: Some(PodSpec {
                    containers: vec![Container {
                        name: "main".to_owned(),
                        image: "registry.example/app:1".to_owned(),
                        resources: Some(ResourceRequirements {
                            requests: [("cpu", "100m"), ("memory", "128Mi")].map(quantity_entry).into(),
                            ..Default::default()
                        }),
                        ..Default::default()
                    }],
                    service_account_name: "default".to_owned(),
                    ..Default::default()
                }),
            })),
            ..Default::default()
        }),
        ..Default::default()
    };
    let uid = format!("{name:0>36}");
    put(state, object::Object::ReplicaSet(Box::new(owner)));
    let named: Vec<NewPod> = (0..PODS_PER_REPLICA_SET)
        .map(|number| {
            let name = format!("{name}-{number:05}");
            NewPod {
                uid: format!("{name:0>36}"),
                name,
                ..NewPod::default()
            }
        })
        .collect();
    let creates: Vec<Command> = named
        .chunks(BATCH)
        .map(|pods| {
            let create = CreatePods {
                owner: Some(key("ReplicaSet", &name)),
                uid: uid.clone(),
                pods: pods.to_vec(),
                ..CreatePods::default()
            };
            transaction([Op::CreatePods(Box::new(create))])
        })
        .collect();
    let place = |number: usize| node_name((set * PODS_PER_REPLICA_SET + number) % NODES);
    let binds: Vec<Op> = named
        .iter()
        .enumerate()
        .map(|(number, pod)| {
            Op::Bind(Bind {
                pod: Some(key("Pod", &pod.name)),
                uid: pod.uid.clone(),
                node: place(number),
            })
        })
        .collect();
    let binds: Vec<Command> = binds
        .chunks(BATCH)
        .map(|binds| transaction(binds.to_vec()))
        .collect();
    let reports: Vec<PodStatusUpdate> = named
        .iter()
        .enumerate()
        .map(|(number, pod)| PodStatusUpdate {
            uid: pod.uid.clone(),
            node: place(number),
            status: Some(running_status(number)),
            gone: false,
        })
        .collect();
    let reports: Vec<Command> = reports
        .chunks(REPORTS)
        .map(|pods| {
            command(Body::Status(StatusBatch {
                pods: pods.to_vec(),
                nodes: Vec::new(),
            }))
        })
        .collect();
    costs.create += time_commands(state, &creates);
    costs.bind += time_commands(state, &binds);
    costs.report += time_commands(state, &reports);
}

fn time_commands(state: &mut State, commands: &[Command]) -> Duration {
    let begin = thread_cpu_time();
    for command in commands {
        let outcome = state.apply(command);
        assert!(outcome.is_applied(), "{:?}", outcome.reply);
    }
    thread_cpu_time() - begin
}

fn key(kind: &str, name: &str) -> Key {
    Key {
        kind: kind.to_owned(),
        namespace: "default".to_owned(),
        name: name.to_owned(),
    }
}

fn running_status(number: usize) -> PodStatus {
    let since = Timestamp {
        seconds: 1_700_000_001,
        nanos: 0,
    };
    let condition = |name: &str| Condition {
        r#type: name.to_owned(),
        status: "True".to_owned(),
        last_transition_time: Some(since),
        ..Default::default()
    };
    PodStatus {
        phase: "Running".to_owned(),
        pod_ip: format!("10.{}.{}.7", number / 250 % 250, number % 250),
        start_time: Some(since),
        conditions: [
            "Initialized",
            "Ready",
            "ContainersReady",
            "PodScheduled",
            "Isolated",
        ]
        .map(condition)
        .into(),
        container_statuses: vec![ContainerStatus {
            name: "main".to_owned(),
            image: "registry.example/app:1".to_owned(),
            ready: true,
            started: Some(true),
            ..Default::default()
        }],
        ..Default::default()
    }
}
