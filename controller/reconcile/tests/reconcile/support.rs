//! Builders for test objects and commands, and helpers that apply them.

use std::collections::BTreeMap;

use proto::state::v1::command::Kind as Body;
use proto::state::v1::command_reply::Reply;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Bind, Command, DeleteOp, Key, PodStatusUpdate, RaiseLevel, SetStatus, StatusBatch};
use proto::v1::object::Object as Any;
use proto::v1::{
    Condition, ConfigMap, Container, Deployment, DeploymentSpec, Job, JobSpec, LabelSelector, Namespace,
    Node, NodeAddress, NodeStatus, Object, ObjectMeta, OwnerReference, Pod, PodSpec, PodStatus,
    PodTemplateSpec, Quantity, ResourceRequirements, StatefulSet, StatefulSetSpec, TemplateContent,
};
use reconcile::{NodeLiveness, Reconciler};
use state::{Outcome, State, invariant};
use testkit_state::TestState;

pub(crate) use state::record::timestamp as time;
pub(crate) use testkit_state::{put, settings};

pub(crate) fn command(now: i64, kind: Body) -> Command {
    Command {
        level: 1,
        ..testkit_state::command(now, kind)
    }
}

pub(crate) fn transaction(now: i64, operations: Vec<Op>) -> Command {
    command(now, testkit_state::transaction(operations))
}

pub(crate) fn delete(kind: &str, name: &str) -> Op {
    Op::Delete(DeleteOp {
        key: Some(key(kind, name)),
        ..Default::default()
    })
}

pub(crate) fn key(kind: &str, name: &str) -> Key {
    let namespace = if matches!(kind, "Namespace" | "Node" | "PriorityClass" | "PersistentVolume") {
        ""
    } else {
        "default"
    };
    Key {
        kind: kind.to_owned(),
        namespace: namespace.to_owned(),
        name: name.to_owned(),
    }
}

/// Creates a state with settings and the `default` namespace.
pub(crate) fn cluster() -> State {
    TestState::new(0).into_state()
}

/// Derives a readable uid from a name.
pub(crate) fn uid(name: &str) -> String {
    format!("uid-{name}")
}

pub(crate) fn meta(name: &str) -> ObjectMeta {
    ObjectMeta {
        name: name.to_owned(),
        namespace: "default".to_owned(),
        uid: uid(name),
        ..Default::default()
    }
}

/// Builds metadata with a distinct uid, for an object that has the same name as another.
pub(crate) fn meta_with_other_uid(name: &str) -> ObjectMeta {
    ObjectMeta {
        uid: uid(&format!("{name}-too")),
        ..meta(name)
    }
}

pub(crate) fn namespace(name: &str) -> Object {
    let metadata = ObjectMeta {
        namespace: String::new(),
        ..meta(name)
    };
    model::object::from(Namespace {
        metadata: Some(metadata),
        ..Default::default()
    })
}

pub(crate) fn config_map(name: &str, value: &str) -> Object {
    let data = [("key".to_owned(), value.to_owned())].into();
    model::object::from(ConfigMap {
        metadata: Some(meta(name)),
        data,
        ..Default::default()
    })
}

pub(crate) fn pod_spec(image: &str, requests: &[(&str, &str)]) -> PodSpec {
    let requests = requests.iter().map(|(name, text)| {
        (
            (*name).to_owned(),
            Quantity {
                text: (*text).to_owned(),
            },
        )
    });
    PodSpec {
        containers: vec![Container {
            name: "main".to_owned(),
            image: image.to_owned(),
            resources: Some(ResourceRequirements {
                requests: requests.collect(),
                ..Default::default()
            }),
            ..Default::default()
        }],
        restart_policy: "Always".to_owned(),
        ..Default::default()
    }
}

pub(crate) fn pod(name: &str) -> Pod {
    Pod {
        metadata: Some(meta(name)),
        spec: Some(pod_spec("web:1", &[])),
        ..Default::default()
    }
}

pub(crate) fn deployment(name: &str, replicas: i32, image: &str) -> Deployment {
    let labels: BTreeMap<String, String> = [("app".to_owned(), name.to_owned())].into();
    Deployment {
        metadata: Some(meta(name)),
        spec: Some(DeploymentSpec {
            replicas: Some(replicas),
            selector: Some(LabelSelector {
                match_labels: labels.clone(),
                ..Default::default()
            }),
            template: Some(PodTemplateSpec::from(TemplateContent {
                metadata: Some(ObjectMeta {
                    labels,
                    ..Default::default()
                }),
                spec: Some(pod_spec(image, &[])),
            })),
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// Builds a Job with this spec, and a default template if the spec has none.
pub(crate) fn job(name: &str, spec: JobSpec) -> Job {
    let template = || {
        PodTemplateSpec::from(TemplateContent {
            metadata: None,
            spec: Some(PodSpec {
                restart_policy: "Never".to_owned(),
                ..pod_spec("work:1", &[])
            }),
        })
    };
    let template = Some(spec.template.clone().unwrap_or_else(template));
    Job {
        metadata: Some(meta(name)),
        spec: Some(JobSpec { template, ..spec }),
        ..Default::default()
    }
}

/// Builds a StatefulSet with the same pods as [`deployment`].
pub(crate) fn stateful_set(name: &str, replicas: i32, image: &str) -> StatefulSet {
    let spec = deployment(name, replicas, image).spec.unwrap();
    StatefulSet {
        metadata: Some(meta(name)),
        spec: Some(StatefulSetSpec {
            replicas: spec.replicas,
            selector: spec.selector,
            template: spec.template,
            ..Default::default()
        }),
        ..Default::default()
    }
}

pub(crate) fn join(now: i64, name: &str) -> Command {
    command(now, testkit_state::join(testkit_state::node(name, &uid(name))))
}

pub(crate) fn node_status(now: i64, name: &str, amounts: &[(&str, &str)]) -> Command {
    let allocatable = amounts.iter().map(|(name, text)| {
        (
            (*name).to_owned(),
            Quantity {
                text: (*text).to_owned(),
            },
        )
    });
    let status = NodeStatus {
        allocatable: allocatable.collect(),
        addresses: vec![NodeAddress {
            r#type: "InternalIP".to_owned(),
            address: "192.0.2.1".to_owned(),
        }],
        ..Default::default()
    };
    command(now, testkit_state::node_report(name, status))
}

pub(crate) fn report(now: i64, pod: &str, node: &str, status: PodStatus) -> Command {
    report_by_uid(now, &uid(pod), node, Some(status), false)
}

pub(crate) fn report_cleaned_up(now: i64, pod: &str, node: &str) -> Command {
    report_by_uid(now, &uid(pod), node, None, true)
}

pub(crate) fn report_by_uid(
    now: i64,
    uid: &str,
    node: &str,
    status: Option<PodStatus>,
    gone: bool,
) -> Command {
    let pods = vec![PodStatusUpdate {
        uid: uid.to_owned(),
        node: node.to_owned(),
        status,
        gone,
    }];
    command(
        now,
        Body::Status(StatusBatch {
            pods,
            ..Default::default()
        }),
    )
}

pub(crate) fn condition(kind: &str, status: &str) -> Condition {
    Condition {
        r#type: kind.to_owned(),
        status: status.to_owned(),
        ..Default::default()
    }
}

pub(crate) fn running(ready: bool) -> PodStatus {
    let ready = condition("Ready", if ready { "True" } else { "False" });
    PodStatus {
        phase: "Running".to_owned(),
        conditions: vec![ready],
        ..Default::default()
    }
}

pub(crate) fn bind(pod: &str, node: &str) -> Op {
    Op::Bind(Bind {
        pod: Some(key("Pod", pod)),
        uid: uid(pod),
        node: node.to_owned(),
    })
}

#[track_caller]
pub(crate) fn assert_applied(outcome: &Outcome) {
    assert!(outcome.is_applied(), "{:?}", outcome.reply);
}

/// Asserts that a command was rejected, and returns the reason and the message.
#[track_caller]
pub(crate) fn expect_rejection(outcome: &Outcome) -> (String, String) {
    assert!(outcome.changes.is_empty(), "a refused command changes nothing");
    match &outcome.reply.reply {
        Some(Reply::Refused(refused)) => (refused.reason.clone(), refused.message.clone()),
        other => panic!("not refused: {other:?}"),
    }
}

/// Applies operations that must succeed.
#[track_caller]
pub(crate) fn run(state: &mut State, now: i64, operations: Vec<Op>) -> Outcome {
    let outcome = state.apply(&transaction(now, operations));
    assert_applied(&outcome);
    invariant::check(state).unwrap();
    outcome
}

#[track_caller]
pub(crate) fn get(state: &State, kind: &str, name: &str) -> Object {
    state
        .get(&key(kind, name))
        .unwrap_or_else(|| panic!("{kind} {name} does not exist"))
}

pub(crate) fn get_pod(state: &State, name: &str) -> Pod {
    match get(state, "Pod", name).object {
        Some(Any::Pod(pod)) => *pod,
        other => panic!("{other:?}"),
    }
}

/// Creates a cluster with a node n1 and a pod bound to it.
pub(crate) fn cluster_with_bound_pod(name: &str) -> State {
    let mut state = cluster();
    assert_applied(&state.apply(&join(0, "n1")));
    run(&mut state, 1000, vec![put(model::object::from(pod(name)))]);
    run(&mut state, 2000, vec![bind(name, "n1")]);
    state
}

pub(crate) fn snapshot_bytes(state: &State) -> Vec<u8> {
    state.encode().flatten().collect()
}

/// Marks a node ready, as the leader does after a heartbeat.
pub(crate) fn make_ready(state: &mut State, name: &str) {
    let ready = Node {
        metadata: Some(ObjectMeta {
            namespace: String::new(),
            ..meta(name)
        }),
        status: Some(NodeStatus {
            conditions: vec![condition("Ready", "True")],
            ..Default::default()
        }),
        ..Default::default()
    };
    let set = SetStatus {
        object: Some(model::object::from(ready)),
        ..Default::default()
    };
    run(state, 0, vec![Op::SetStatus(Box::new(set))]);
}

/// Raises the cluster's schema level.
pub(crate) fn raise_level(state: &mut State, level: u32) {
    assert_applied(&state.apply(&command(1, Body::RaiseLevel(RaiseLevel { level }))));
}

/// Returns the commands of a full reconcile.
pub(crate) fn full_reconcile(state: &State, now: i64, liveness: &NodeLiveness) -> Vec<Command> {
    let mut reconciler = Reconciler::from_state(state);
    reconciler.update_liveness(liveness.clone());
    let batches = reconciler.reconcile_due(state, now).into_iter();
    batches.map(|batch| batch.command).collect()
}

/// Returns the commands of a full scheduling turn, and the reasons of the unschedulable pods.
pub(crate) fn full_schedule(state: &State, now: i64) -> (Vec<Command>, Vec<String>) {
    let mut reconciler = Reconciler::from_state(state);
    let batches = reconciler.schedule(state, now).into_iter();
    let commands = batches.map(|batch| batch.command).collect();
    (
        commands,
        reconciler.unschedulable_reasons().map(str::to_owned).collect(),
    )
}

/// Runs the reconcilers until they produce no step.
pub(crate) fn reconcile_until_idle(state: &mut State) {
    for _ in 0..50 {
        let commands = full_reconcile(state, 100_000, &NodeLiveness::default());
        if commands.is_empty() {
            return;
        }
        for command in commands {
            state.apply(&command);
            invariant::check(state).unwrap();
        }
    }
    panic!("the reconcilers never converge");
}

/// Builds a ConfigMap that another ConfigMap owns.
pub(crate) fn owned_config_map(name: &str, owner: &str) -> Object {
    let mut object = config_map(name, "1");
    model::object::meta_mut(&mut object).owner_references = vec![OwnerReference {
        api_version: "v1".to_owned(),
        kind: "ConfigMap".to_owned(),
        name: owner.to_owned(),
        uid: uid(owner),
        block_owner_deletion: Some(true),
        ..Default::default()
    }];
    object
}
