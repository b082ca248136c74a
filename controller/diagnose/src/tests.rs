//! Tests of the diagnoses that `ctl why` prints.

use std::collections::BTreeMap;

use proto::state::v1::command::Kind as Body;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Bind, DeleteOp, PodStatusUpdate, SetStatus, StatusBatch};
use proto::v1::{
    Container, ContainerState, ContainerStateRunning, ContainerStateWaiting, ContainerStatus, Deployment,
    DeploymentSpec, Job, LabelSelector, Namespace, Node, NodeStatus, ObjectMeta, Pod, PodSpec, PodStatus,
    PodTemplateSpec, Quantity, ReplicaSet, ReplicaSetSpec, ResourceRequirements, StatefulSet,
    StatefulSetSpec, TemplateContent,
};
use reconcile::Reconciler;
use state::record::timestamp;
use testkit_state::{TestState, node_report};

use super::*;

mod csi_volumes;
mod deletions;
mod storage_events;
mod workloads;

const NOW_MS: i64 = 1_700_000_000_000;

struct Cluster(TestState);

impl Cluster {
    /// Creates a cluster with one ready node of 1 GiB.
    fn new() -> Self {
        let mut cluster = Self(TestState::new(NOW_MS));
        cluster
            .0
            .execute(testkit_state::join(testkit_state::node("n1", "uid-n1")));
        let quantity = |text: &str| Quantity {
            text: text.to_owned(),
        };
        let status = NodeStatus {
            allocatable: [
                ("cpu".to_owned(), quantity("2")),
                ("memory".to_owned(), quantity("1Gi")),
            ]
            .into(),
            node_info: Some(proto::v1::NodeSystemInfo {
                architecture: "arm64".to_owned(),
                ..Default::default()
            }),
            ..Default::default()
        };
        cluster.0.execute(node_report("n1", status));
        cluster.set_node_ready("True", "AgentReady", "the agent answers");
        cluster
    }

    fn set_node_ready(&mut self, ready: &str, reason: &str, message: &str) {
        let node = Node {
            metadata: Some(ObjectMeta {
                name: "n1".to_owned(),
                ..Default::default()
            }),
            status: Some(NodeStatus {
                conditions: vec![Condition {
                    r#type: "Ready".to_owned(),
                    status: ready.to_owned(),
                    reason: reason.to_owned(),
                    message: message.to_owned(),
                    ..Default::default()
                }],
                ..Default::default()
            }),
            ..Default::default()
        };
        self.0.write(Op::SetStatus(Box::new(SetStatus {
            object: Some(object::from(node)),
            ..Default::default()
        })));
    }

    fn put(&mut self, mut object: Object) {
        let meta = object::meta_mut(&mut object);
        meta.uid = format!("uid-{}", meta.name);
        model::default::apply_defaults(&mut object);
        self.0.write(testkit_state::put(object));
    }

    fn settle(&mut self) {
        for _ in 0..5 {
            let mut reconciler = Reconciler::from_state(&self.0);
            let mut batches = reconciler.reconcile_due(&self.0, NOW_MS);
            batches.extend(reconciler.schedule(&self.0, NOW_MS));
            for batch in batches {
                self.0.apply(&batch.command);
            }
        }
    }

    fn report(&mut self, pod: &str, status: PodStatus) {
        let uid = object::meta(&self.get(Kind::Pod, pod)).uid.clone();
        self.0.execute(Body::Status(StatusBatch {
            pods: vec![PodStatusUpdate {
                uid,
                node: "n1".to_owned(),
                status: Some(status),
                gone: false,
            }],
            ..Default::default()
        }));
    }

    /// A bound pod that reports this state of its container.
    fn running(&mut self, name: &str, container: ContainerStatus) {
        self.put(pod(name, "64Mi"));
        self.0.write(Op::Bind(Bind {
            pod: Some(object::key(&pod(name, ""))),
            uid: String::new(),
            node: "n1".to_owned(),
        }));
        let status = PodStatus {
            phase: "Running".to_owned(),
            container_statuses: vec![ContainerStatus {
                name: "main".to_owned(),
                ..container
            }],
            ..Default::default()
        };
        self.report(name, status);
    }

    fn get(&self, kind: Kind, name: &str) -> Object {
        self.0.object(kind, name)
    }

    fn why(&self, kind: Kind, name: &str) -> Vec<Reason> {
        self.why_with(kind, name, Vec::new())
    }

    fn why_with(&self, kind: Kind, name: &str, events: Vec<Event>) -> Vec<Reason> {
        let diagnoser = Diagnoser {
            state: &self.0,
            events: &|_: &str| events.clone(),
            now_ms: NOW_MS + 60_000,
        };
        diagnoser.reasons(&self.get(kind, name))
    }
}

fn pod(name: &str, memory: &str) -> Object {
    let requests = [(
        "memory".to_owned(),
        Quantity {
            text: memory.to_owned(),
        },
    )];
    object::from(Pod {
        metadata: Some(ObjectMeta {
            name: name.to_owned(),
            namespace: "default".to_owned(),
            ..Default::default()
        }),
        spec: Some(PodSpec {
            containers: vec![Container {
                name: "main".to_owned(),
                image: "hello:1".to_owned(),
                resources: Some(ResourceRequirements {
                    requests: requests.into(),
                    ..Default::default()
                }),
                ..Default::default()
            }],
            ..Default::default()
        }),
        ..Default::default()
    })
}

fn waiting(reason: &str, message: &str) -> ContainerStatus {
    ContainerStatus {
        state: Some(ContainerState {
            waiting: Some(ContainerStateWaiting {
                reason: reason.to_owned(),
                message: message.to_owned(),
                next_try_at: Some(timestamp(NOW_MS + 70_000)),
            }),
            ..Default::default()
        }),
        ..Default::default()
    }
}

#[test]
fn unschedulable_pod_reports_what_each_node_lacks() {
    let mut cluster = Cluster::new();
    cluster.put(pod("huge", "900Ti"));
    cluster.settle();
    let reasons = cluster.why(Kind::Pod, "huge");
    assert_eq!(reasons[0].reason, "Unschedulable");
    assert!(reasons[0].message.contains("0 of 1 nodes fit"), "{reasons:?}");
    assert_eq!(reasons[1].severity, "error");
    assert!(reasons[1].message.starts_with("n1: lack memory"), "{reasons:?}");
    assert!(reasons[1].hint.contains("resources.requests"), "{reasons:?}");
}

#[test]
fn crash_loop_reports_last_exit_and_next_restart() {
    let mut cluster = Cluster::new();
    let mut crashing = waiting(
        "CrashLoopBackOff",
        "back-off 10s restarting failed container; next try at 12:00:03",
    );
    crashing.last_state = Some(ContainerState {
        terminated: Some(ContainerStateTerminated {
            exit_code: 3,
            reason: "Error".to_owned(),
            message: "the disk is on fire".to_owned(),
            ..Default::default()
        }),
        ..Default::default()
    });
    cluster.running("crash", crashing);
    let reasons = cluster.why(Kind::Pod, "crash");
    assert_eq!(
        (reasons[0].severity.as_str(), reasons[0].reason.as_str()),
        ("error", "CrashLoopBackOff")
    );
    assert_eq!(reasons[0].message.matches("next try").count(), 1, "{reasons:?}");
    for part in ["exit code 3", "the disk is on fire", "next try in 10s"] {
        assert!(reasons[0].message.contains(part), "{part}: {reasons:?}");
    }
    assert!(
        reasons[0].hint.contains("ctl logs crash -c main --previous"),
        "{reasons:?}"
    );
}

#[test]
fn a_missing_image_and_its_remedy_are_named() {
    let mut cluster = Cluster::new();
    cluster.running(
        "absent",
        waiting("ErrImagePull", "127.0.0.1:1 refused the connection"),
    );
    let reasons = cluster.why(Kind::Pod, "absent");
    assert!(reasons[0].message.contains("127.0.0.1:1"), "{reasons:?}");
    assert!(reasons[0].hint.contains("ctl image import"), "{reasons:?}");
}

#[test]
fn image_for_another_architecture_is_explained() {
    let failed = ContainerState {
        terminated: Some(ContainerStateTerminated {
            exit_code: 128,
            reason: "StartError".to_owned(),
            message: "exec: \"/app\": exec format error".to_owned(),
            ..Default::default()
        }),
        ..Default::default()
    };
    for status in [
        waiting(
            "ImagePullBackOff",
            "app: it has no image for linux/arm64, only for linux/amd64",
        ),
        ContainerStatus {
            last_state: Some(failed.clone()),
            ..waiting("CrashLoopBackOff", "")
        },
        ContainerStatus {
            state: Some(failed),
            ..Default::default()
        },
    ] {
        let mut cluster = Cluster::new();
        cluster.running("app", status);
        let reasons = cluster.why(Kind::Pod, "app");
        for part in [
            "node/n1 is linux/arm64",
            "kubernetes.io/arch in spec.nodeSelector",
        ] {
            assert!(reasons[0].hint.contains(part), "{part}: {reasons:?}");
        }
    }
}

#[test]
fn failing_probe_is_reported_with_its_last_warning() {
    let mut cluster = Cluster::new();
    let unready = ContainerStatus {
        state: Some(ContainerState {
            running: Some(ContainerStateRunning::default()),
            ..Default::default()
        }),
        ..Default::default()
    };
    cluster.running("slow", unready);
    let object = cluster.get(Kind::Pod, "slow");
    let message = "Readiness probe failed: HTTP 503".to_owned();
    let event = Event {
        involved_object: Some(proto::v1::ObjectReference {
            uid: object::meta(&object).uid.clone(),
            ..Default::default()
        }),
        r#type: "Warning".to_owned(),
        reason: "Unhealthy".to_owned(),
        message,
        last_timestamp: Some(timestamp(NOW_MS)),
        count: 1,
        ..Event::default()
    };
    let reasons = cluster.why_with(Kind::Pod, "slow", vec![event]);
    assert_eq!(
        (reasons[0].severity.as_str(), reasons[0].reason.as_str()),
        ("waiting", "NotReady")
    );
    assert_eq!(reasons[1].reason, "Unhealthy");
    assert!(reasons[1].message.contains("HTTP 503"), "{reasons:?}");
}

#[test]
fn a_weak_isolation_is_an_error() {
    let mut cluster = Cluster::new();
    cluster.running("weak", ContainerStatus::default());
    let status = PodStatus {
        phase: "Running".to_owned(),
        conditions: vec![Condition {
            r#type: "Isolated".to_owned(),
            status: "False".to_owned(),
            message: "pids: expected 100, observed max".to_owned(),
            ..Default::default()
        }],
        ..Default::default()
    };
    cluster.report("weak", status);
    let reasons = cluster.why(Kind::Pod, "weak");
    assert_eq!(
        (reasons[0].severity.as_str(), reasons[0].reason.as_str()),
        ("error", "NotIsolated")
    );
    assert!(reasons[0].message.contains("pids"), "{reasons:?}");
}

#[test]
fn pod_rejected_by_its_node_reports_the_reason() {
    let mut cluster = Cluster::new();
    cluster.running("vast", ContainerStatus::default());
    let unready = Condition {
        r#type: "Ready".to_owned(),
        status: "False".to_owned(),
        reason: "TooManyContainers".to_owned(),
        message: "the pod has 5000 containers".to_owned(),
        ..Default::default()
    };
    let status = PodStatus {
        phase: "Pending".to_owned(),
        reason: unready.reason.clone(),
        message: unready.message.clone(),
        conditions: vec![unready],
        ..Default::default()
    };
    cluster.report("vast", status);
    let reasons = cluster.why(Kind::Pod, "vast");
    assert_eq!(reasons[0].reason, "TooManyContainers");
    assert!(reasons[0].message.contains("5000"), "{reasons:?}");
}

#[test]
fn lost_node_is_reported_before_pod_reasons() {
    let mut cluster = Cluster::new();
    cluster.running("web", waiting("ContainerCreating", ""));
    cluster.set_node_ready(
        "Unknown",
        "NodeStatusUnknown",
        "the agent stopped sending heartbeats",
    );
    let reasons = cluster.why(Kind::Pod, "web");
    assert_eq!(reasons[0].subject, "node/n1");
    assert_eq!(reasons[1].severity, "waiting");
    let node = cluster.why(Kind::Node, "n1");
    assert!(node[0].message.contains("heartbeats"), "{node:?}");
}

#[test]
fn overdue_pod_deletion_is_an_error_with_a_hint() {
    let mut cluster = Cluster::new();
    cluster.running("polite", ContainerStatus::default());
    cluster.report(
        "polite",
        PodStatus {
            phase: "Running".to_owned(),
            message: "preStop hook runs: main".to_owned(),
            ..Default::default()
        },
    );
    cluster.0.write(Op::Delete(DeleteOp {
        key: Some(object::key(&pod("polite", ""))),
        ..Default::default()
    }));
    let reasons = cluster.why(Kind::Pod, "polite");
    // The deletion was requested a minute ago, with a grace period of 30 s.
    assert_eq!(
        (reasons[0].severity.as_str(), reasons[0].reason.as_str()),
        ("error", "Terminating")
    );
    assert!(reasons[0].hint.contains("--force"), "{reasons:?}");
    assert!(
        reasons[0].message.ends_with("; preStop hook runs: main"),
        "{reasons:?}"
    );
}

#[test]
fn deployment_deduplicates_the_reasons_of_its_pods() {
    let mut cluster = Cluster::new();
    let labels = [("app".to_owned(), "web".to_owned())];
    let Some(Any::Pod(template)) = pod("", "900Ti").object else {
        unreachable!()
    };
    cluster.put(object::from(Deployment {
        metadata: Some(ObjectMeta {
            name: "web".to_owned(),
            namespace: "default".to_owned(),
            ..Default::default()
        }),
        spec: Some(DeploymentSpec {
            replicas: Some(3),
            selector: Some(LabelSelector {
                match_labels: labels.clone().into(),
                ..Default::default()
            }),
            template: Some(PodTemplateSpec::from(TemplateContent {
                metadata: Some(ObjectMeta {
                    labels: labels.into(),
                    ..Default::default()
                }),
                spec: template.spec,
            })),
            ..Default::default()
        }),
        ..Default::default()
    }));
    cluster.settle();
    let reasons = cluster.why(Kind::Deployment, "web");
    let unschedulable: Vec<&Reason> = reasons.iter().filter(|it| it.reason == "Unschedulable").collect();
    assert_eq!(unschedulable.len(), 1, "{reasons:?}");
    assert!(
        unschedulable[0].message.ends_with("(and 2 more pods)"),
        "{reasons:?}"
    );
    assert!(reasons.iter().any(|it| it.reason == "Unavailable"), "{reasons:?}");
}

#[test]
fn terminating_namespace_reports_remaining_objects() {
    let mut cluster = Cluster::new();
    cluster.put(object::from(Namespace {
        metadata: Some(ObjectMeta {
            name: "old".to_owned(),
            ..Default::default()
        }),
        ..Default::default()
    }));
    let mut there = pod("last", "1Mi");
    object::meta_mut(&mut there).namespace = "old".to_owned();
    cluster.put(there);
    cluster.0.write(Op::Delete(DeleteOp {
        key: Some(object::make_key(Kind::Namespace, "", "old")),
        ..Default::default()
    }));
    let reasons = cluster.why(Kind::Namespace, "old");
    assert!(reasons[0].message.contains("1 pods"), "{reasons:?}");
}

#[test]
fn healthy_object_gets_one_info_reason() {
    let cluster = Cluster::new();
    let reasons = cluster.why(Kind::Node, "n1");
    assert_eq!((reasons.len(), reasons[0].severity.as_str()), (1, "info"));
}

#[test]
fn blocked_deletion_names_its_finalizers() {
    let mut cluster = Cluster::new();
    let mut kept = pod("kept", "");
    object::meta_mut(&mut kept).finalizers = vec!["example.com/backup".to_owned()];
    let key = object::key(&kept);
    cluster.put(kept);
    cluster.0.write(Op::Delete(DeleteOp {
        key: Some(key),
        ..Default::default()
    }));
    let reasons = cluster.why(Kind::Pod, "kept");
    let found = reasons
        .iter()
        .find(|reason| reason.message.contains("example.com/backup"));
    assert_eq!(
        found.map(|reason| reason.reason.as_str()),
        Some("Terminating"),
        "{reasons:?}"
    );
}

#[test]
fn stateful_set_names_the_pod_that_blocks_the_next() {
    let mut cluster = Cluster::new();
    cluster.0.raise_level(state::SCHEMA_LEVEL);
    let labels: BTreeMap<String, String> = [("app".to_owned(), "db".to_owned())].into();
    cluster.put(object::from(StatefulSet {
        metadata: Some(ObjectMeta {
            name: "db".to_owned(),
            namespace: "default".to_owned(),
            ..Default::default()
        }),
        spec: Some(StatefulSetSpec {
            replicas: Some(2),
            selector: Some(LabelSelector {
                match_labels: labels.clone(),
                ..Default::default()
            }),
            template: Some(PodTemplateSpec::from(TemplateContent {
                metadata: Some(ObjectMeta {
                    labels,
                    ..Default::default()
                }),
                spec: object::into::<Pod>(pod("any", "1Mi")).and_then(|pod| pod.spec),
            })),
            ..Default::default()
        }),
        ..Default::default()
    }));
    cluster.settle();
    let reasons = cluster.why(Kind::StatefulSet, "db");
    let found = reasons.iter().find(|reason| reason.reason == "Ordered");
    let found = found.unwrap_or_else(|| panic!("{reasons:?}"));
    assert!(
        found.message.starts_with("db-1 is created once db-0 is ready"),
        "{found:?}"
    );
    assert_eq!(found.hint, "`ctl why pod/db-0`");
}

#[test]
fn generic_diagnosis_reports_progress_and_pod_reasons() {
    let mut cluster = Cluster::new();
    let labels: BTreeMap<String, String> = [("app".to_owned(), "big".to_owned())].into();
    cluster.put(object::from(ReplicaSet {
        metadata: Some(ObjectMeta {
            name: "big".to_owned(),
            namespace: "default".to_owned(),
            ..Default::default()
        }),
        spec: Some(ReplicaSetSpec {
            selector: Some(LabelSelector {
                match_labels: labels.clone(),
                ..Default::default()
            }),
            template: Some(PodTemplateSpec::from(TemplateContent {
                metadata: Some(ObjectMeta {
                    labels,
                    ..Default::default()
                }),
                spec: object::into::<Pod>(pod("any", "900Ti")).and_then(|pod| pod.spec),
            })),
            ..Default::default()
        }),
        ..Default::default()
    }));
    cluster.settle();
    let diagnoser = Diagnoser {
        state: &cluster.0,
        events: &|_: &str| Vec::new(),
        now_ms: NOW_MS,
    };
    let causes = diagnoser.generic_causes(&cluster.get(Kind::ReplicaSet, "big"));
    let lack = |cause: &Cause| cause.message.contains("lack memory");
    assert!(causes.iter().any(lack), "{causes:?}");

    let mut failed = Job::default();
    let conditions = &mut failed.status.get_or_insert_default().conditions;
    conditions.push(Condition {
        r#type: "Failed".to_owned(),
        status: "True".to_owned(),
        reason: "BackoffLimitExceeded".to_owned(),
        ..Default::default()
    });
    let causes = diagnoser.generic_causes(&object::from(failed));
    let [found] = causes.as_slice() else {
        panic!("{causes:?}");
    };
    assert_eq!(found.severity, Severity::Error);
    assert!(found.message.contains("BackoffLimitExceeded"), "{found:?}");
}
