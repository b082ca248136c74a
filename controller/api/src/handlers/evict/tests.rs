//! The `Evict` call: permissions, PodDisruptionBudgets and errors.

use admission::request::Author;
use host::new_uuid;
use identity::principal::ADMINS;
use model::{Kind, object};
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{
    Bind, Evict, NodeJoin, Operation, PodStatusUpdate, Put, RaiseLevel, StatusBatch, Transaction, command,
};
use proto::v1::int_or_string::Value;
use proto::v1::{
    Condition, IntOrString, LabelSelector, Node, ObjectMeta, Pod, PodDisruptionBudget,
    PodDisruptionBudgetSpec, PodStatus, PolicyRule, Role, RoleBinding, RoleRef, Subject,
};
use rpc::v1::api_server::Api;
use rpc::v1::{EvictRequest, EvictResponse};
use state::SCHEMA_LEVEL;
use tonic::{Code, Status};

use crate::tests::service::{TestMember, request_as};

fn meta(name: &str) -> Option<ObjectMeta> {
    Some(ObjectMeta {
        name: name.to_owned(),
        namespace: "default".to_owned(),
        uid: format!("uid-{name}"),
        ..Default::default()
    })
}

fn put(object: proto::v1::Object) -> Op {
    Op::Put(Box::new(Put { object: Some(object) }))
}

async fn propose_command(one: &TestMember, body: command::Kind) {
    let nobody = Author {
        actor: String::new(),
        verb: String::new(),
    };
    let applied = one.service.propose(&nobody, new_uuid(), body).await.unwrap();
    applied.unwrap();
}

async fn propose_operations(one: &TestMember, operations: Vec<Op>) {
    let operations = operations.into_iter().map(|operation| Operation {
        operation: Some(operation),
    });
    let transaction = Transaction {
        operations: operations.collect(),
        ..Default::default()
    };
    propose_command(one, command::Kind::Transaction(transaction)).await;
}

/// Starts a member at the newest schema level with a ready pod `web`.
pub(crate) async fn member_with_ready_pod() -> TestMember {
    let one = TestMember::new().await;
    let node = Node {
        metadata: Some(ObjectMeta {
            name: "n1".to_owned(),
            uid: "uid-n1".to_owned(),
            ..Default::default()
        }),
        ..Default::default()
    };
    propose_command(&one, command::Kind::NodeJoin(NodeJoin { node: Some(node) })).await;
    let pod = object::from(Pod {
        metadata: meta("web"),
        ..Default::default()
    });
    let bind = Op::Bind(Bind {
        pod: Some(object::key(&pod)),
        node: "n1".to_owned(),
        ..Default::default()
    });
    propose_operations(&one, vec![put(pod), bind]).await;
    let ready = Condition {
        r#type: "Ready".to_owned(),
        status: "True".to_owned(),
        ..Default::default()
    };
    let update = PodStatusUpdate {
        uid: "uid-web".to_owned(),
        node: "n1".to_owned(),
        status: Some(PodStatus {
            phase: "Running".to_owned(),
            conditions: vec![ready],
            ..Default::default()
        }),
        gone: false,
    };
    let batch = StatusBatch {
        pods: vec![update],
        ..Default::default()
    };
    propose_command(&one, command::Kind::Status(batch)).await;
    // Raise the level last, because at the newest level pods bind only to nodes that send heartbeats.
    propose_command(
        &one,
        command::Kind::RaiseLevel(RaiseLevel { level: SCHEMA_LEVEL }),
    )
    .await;
    one
}

/// Grants the user `ann` one permission in the namespace.
async fn grant(one: &TestMember, verb: &str, resource: &str) {
    let role = object::from(Role {
        metadata: meta("emptier"),
        rules: vec![PolicyRule {
            verbs: vec![verb.to_owned()],
            api_groups: vec![String::new()],
            resources: vec![resource.to_owned()],
            ..Default::default()
        }],
        ..Default::default()
    });
    let binding = object::from(RoleBinding {
        metadata: meta("ann"),
        role_ref: Some(RoleRef {
            kind: "Role".to_owned(),
            name: "emptier".to_owned(),
            ..Default::default()
        }),
        subjects: vec![Subject {
            kind: "User".to_owned(),
            name: "ann".to_owned(),
            ..Default::default()
        }],
        ..Default::default()
    });
    propose_operations(one, vec![put(role), put(binding)]).await;
}

/// Creates a PodDisruptionBudget with `minAvailable: 1`.
pub(crate) async fn create_disruption_budget(one: &TestMember) {
    let budget = PodDisruptionBudget {
        metadata: meta("all"),
        spec: Some(PodDisruptionBudgetSpec {
            selector: Some(LabelSelector::default()),
            min_available: Some(IntOrString {
                value: Some(Value::Number(1)),
            }),
            ..Default::default()
        }),
        ..Default::default()
    };
    propose_operations(one, vec![put(object::from(budget))]).await;
}

async fn evict(one: &TestMember, user: &str, dry_run: bool) -> Result<EvictResponse, Status> {
    let groups: &[&str] = if user == "root" { &[ADMINS] } else { &[] };
    let request = EvictRequest {
        pod: Some(Evict {
            pod: Some(object::make_key(Kind::Pod, "default", "web")),
            ..Default::default()
        }),
        dry_run,
    };
    let answer = one.service.evict(request_as(user, groups, request)).await;
    answer.map(tonic::Response::into_inner)
}

#[tokio::test]
async fn delete_or_eviction_permission_allows_eviction() {
    let one = member_with_ready_pod().await;
    assert_eq!(
        evict(&one, "ann", true).await.unwrap_err().code(),
        Code::PermissionDenied
    );
    for (verb, resource) in [("create", "pods/eviction"), ("delete", "pods")] {
        grant(&one, verb, resource).await;
        assert_eq!(evict(&one, "ann", true).await.unwrap(), EvictResponse::default());
    }
    let is_terminating = |one: &TestMember| {
        let pod = one.service.node.local_state().by_uid("uid-web").unwrap();
        object::meta(&pod).deletion_timestamp.is_some()
    };
    assert!(!is_terminating(&one), "nothing was done yet");
    evict(&one, "ann", false).await.unwrap();
    assert!(is_terminating(&one));
}

#[tokio::test]
async fn negative_grace_period_is_rejected() {
    let one = member_with_ready_pod().await;
    let request = EvictRequest {
        pod: Some(Evict {
            pod: Some(object::make_key(Kind::Pod, "default", "web")),
            grace_period_seconds: Some(-1),
            ..Default::default()
        }),
        dry_run: false,
    };
    let refused = one
        .service
        .evict(request_as("root", &[ADMINS], request))
        .await
        .unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    assert!(refused.message().contains("gracePeriodSeconds"), "{refused:?}");
}

#[tokio::test]
async fn blocked_eviction_names_the_budget_and_writes_nothing() {
    let one = member_with_ready_pod().await;
    create_disruption_budget(&one).await;
    let before = one.service.node.local_state().revision();
    let response = evict(&one, "root", false).await.unwrap();
    assert!(
        response.never
            && response
                .kept
                .starts_with("poddisruptionbudget/all blocks the eviction"),
        "{response:?}"
    );
    assert_eq!(one.service.node.local_state().revision(), before);
}
