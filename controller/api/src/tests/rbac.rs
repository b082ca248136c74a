//! RBAC and audit logging of the gRPC API on a single-member cluster.

use admission::derive_uid;
use admission::request::{Author, scoped_request_id};
use host::new_uuid;
use identity::principal::{ADMINS, Authenticated, Identity};
use model::object;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Operation, Put, RaiseLevel, Transaction, command};
use proto::v1::object::Object as Any;
use proto::v1::{
    AggregationRule, ClusterRole, ClusterRoleBinding, ConfigMap, LabelSelector, Object, ObjectMeta,
    PolicyRule, Role, RoleBinding, RoleRef, Secret, Subject,
};
use rcgen::{CertificateParams, KeyPair};
use rpc::v1::api_server::Api;
use rpc::v1::{ApplyItem, ApplyRequest, ApplyResponse, IssueCertificateRequest, ReviewAccessRequest};
use state::SCHEMA_LEVEL;
use state::rbac::RbacUser;
use testkit::eventually;
use tonic::{Code, Status};

use super::service::{TestMember, admin_request, request_as};

fn meta(name: &str) -> Option<ObjectMeta> {
    Some(ObjectMeta {
        name: name.to_owned(),
        namespace: "default".to_owned(),
        ..Default::default()
    })
}

fn split_commas(words: &str) -> Vec<String> {
    words.split(',').map(str::to_owned).collect()
}

/// Builds a Role with one rule for the core group, or for the RBAC group if `resources` starts with `rbac:`.
fn role(name: &str, resources: &str, verbs: &str) -> Object {
    let (group, resources) = match resources.strip_prefix("rbac:") {
        Some(resources) => (model::default::RBAC_GROUP, resources),
        None => ("", resources),
    };
    object::from(Role {
        metadata: meta(name),
        rules: vec![PolicyRule {
            verbs: split_commas(verbs),
            api_groups: vec![group.to_owned()],
            resources: split_commas(resources),
            ..Default::default()
        }],
        ..Default::default()
    })
}

fn binding(name: &str, role: &str, user: &str) -> Object {
    object::from(RoleBinding {
        metadata: meta(name),
        role_ref: Some(RoleRef {
            kind: "Role".to_owned(),
            name: role.to_owned(),
            ..Default::default()
        }),
        subjects: vec![Subject {
            kind: "User".to_owned(),
            name: user.to_owned(),
            ..Default::default()
        }],
        ..Default::default()
    })
}

fn no_author() -> Author {
    Author {
        actor: String::new(),
        verb: String::new(),
    }
}

fn config_map(name: &str) -> Object {
    object::from(ConfigMap {
        metadata: meta(name),
        ..Default::default()
    })
}

fn secret(name: &str, key: &str, value: &str) -> Object {
    object::from(Secret {
        metadata: meta(name),
        data: [(key.to_owned(), value.as_bytes().to_vec())].into(),
        ..Default::default()
    })
}

fn request(id: &str, objects: Vec<Object>) -> ApplyRequest {
    let items = objects.into_iter().map(|object| ApplyItem {
        object: Some(object),
        ..Default::default()
    });
    ApplyRequest {
        items: items.collect(),
        request_id: id.to_owned(),
        ..Default::default()
    }
}

async fn apply(
    one: &TestMember,
    user: &str,
    groups: &[&str],
    objects: Vec<Object>,
) -> Result<ApplyResponse, Status> {
    let request = request("", objects);
    let response = one.service.apply(request_as(user, groups, request)).await;
    response.map(tonic::Response::into_inner)
}

async fn apply_as_admin(one: &TestMember, objects: Vec<Object>) {
    apply(one, "root", &[ADMINS], objects).await.unwrap();
}

async fn assert_denied(one: &TestMember, user: &str, objects: Vec<Object>) -> String {
    let status = apply(one, user, &[], objects).await.unwrap_err();
    assert_eq!(status.code(), Code::PermissionDenied, "{status:?}");
    status.message().to_owned()
}

/// Waits for at least `count` audit entries and returns all of them.
async fn wait_for_audit_entries(one: &TestMember, count: usize) -> Vec<serde_json::Value> {
    eventually("the audit entries", async || {
        let entries = one.audit_entries();
        (entries.len() >= count).then_some(entries)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn roles_allow_writes_and_denials_name_the_missing_permission() {
    let one = TestMember::new().await;
    let objects = || vec![config_map("a"), secret("s", "k", "v")];
    let message = assert_denied(&one, "ann", objects()).await;
    assert!(
        message.contains("user ann may not create configmaps a in namespace default"),
        "{message}"
    );
    assert!(message.contains("1 more"), "both are told: {message}");

    let maps = role("maps", "configmaps", "create");
    apply_as_admin(&one, vec![maps, binding("ann", "maps", "ann")]).await;
    let create = request("r1", vec![config_map("a")]);
    // A retry of the create does not need the `patch` permission.
    let first = one
        .service
        .apply(request_as("ann", &[], create.clone()))
        .await
        .unwrap()
        .into_inner();
    let again = one
        .service
        .apply(request_as("ann", &[], create))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(first, again);
    // One denied object rejects the whole request.
    let message = assert_denied(&one, "ann", vec![config_map("b"), secret("s", "k", "v")]).await;
    assert!(message.contains("create secrets s"), "{message}");
    let message = assert_denied(&one, "ann", vec![config_map("a")]).await;
    assert!(message.contains("patch configmaps a"), "{message}");

    // Once the stored reply has expired, the request is no longer a retry, although the object has the uid derived from its ID.
    let mut forgotten = config_map("c");
    let id = scoped_request_id(&RbacUser::authenticated("ann", &[]), "r2").unwrap();
    object::meta_mut(&mut forgotten).uid = derive_uid(&id, 0);
    let put = Op::Put(Box::new(Put {
        object: Some(forgotten),
    }));
    let transaction = command::Kind::Transaction(Transaction {
        operations: vec![Operation { operation: Some(put) }],
        ..Default::default()
    });
    let written = one.service.propose(&no_author(), new_uuid(), transaction).await;
    written.unwrap().unwrap();
    let again = request("r2", vec![config_map("c")]);
    let status = one
        .service
        .apply(request_as("ann", &[], again))
        .await
        .unwrap_err();
    assert!(status.message().contains("patch configmaps c"), "{status}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_cannot_grant_permissions_they_do_not_hold() {
    let one = TestMember::new().await;
    apply_as_admin(
        &one,
        vec![
            role("lead", "rbac:roles,rolebindings", "create,patch"),
            binding("lead", "lead", "ann"),
            role("read", "pods", "get"),
            binding("read", "read", "ann"),
            role("secrets", "secrets", "get"),
        ],
    )
    .await;
    let message = assert_denied(&one, "ann", vec![role("mine", "secrets", "get")]).await;
    assert!(message.contains("escalate roles"), "{message}");
    assert!(message.contains("get secrets"), "{message}");
    let message = assert_denied(&one, "ann", vec![binding("mine", "secrets", "ann")]).await;
    assert!(message.contains("bind roles"), "{message}");
    // A missing role could later be created with any rules.
    let message = assert_denied(&one, "ann", vec![binding("mine", "later", "ann")]).await;
    assert!(message.contains("does not exist"), "{message}");
    // A role in the same request counts with its new rules.
    let both = vec![role("read", "secrets", "get"), binding("more", "read", "bob")];
    assert!(assert_denied(&one, "ann", both).await.contains("get secrets"));

    // Users may grant permissions that they hold, also with the role and the binding in one request.
    let both = vec![role("mine", "pods", "get"), binding("mine", "mine", "bob")];
    apply(&one, "ann", &[], both).await.unwrap();
    // An unchanged binding grants nothing new.
    apply_as_admin(&one, vec![binding("theirs", "secrets", "bob")]).await;
    apply(&one, "ann", &[], vec![binding("theirs", "secrets", "bob")])
        .await
        .unwrap();

    let may = role("may", "rbac:roles", "escalate,bind");
    apply_as_admin(&one, vec![may, binding("may", "may", "ann")]).await;
    let both = vec![role("more", "secrets", "get"), binding("more", "more", "ann")];
    apply(&one, "ann", &[], both).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn escalation_check_covers_fields_that_the_manifest_omits() {
    let one = TestMember::new().await;
    apply_as_admin(
        &one,
        vec![
            role("lead", "rbac:roles,rolebindings", "create,patch"),
            binding("lead", "lead", "ann"),
            role("strong", "secrets", "get"),
            binding("theirs", "strong", "bob"),
        ],
    )
    .await;
    let to_her = RoleBinding {
        role_ref: None,
        ..object::into(binding("theirs", "", "ann")).unwrap()
    };
    let silent = object::from(Role {
        metadata: meta("strong"),
        ..Default::default()
    });
    for objects in [
        vec![object::from(to_her)],
        vec![silent, binding("mine", "strong", "ann")],
    ] {
        // Another manager's fields survive the merge.
        let request = ApplyRequest {
            manager: "hers".to_owned(),
            ..request("", objects)
        };
        let status = one
            .service
            .apply(request_as("ann", &[], request))
            .await
            .unwrap_err();
        assert_eq!(status.code(), Code::PermissionDenied, "{status:?}");
        assert!(status.message().contains("get secrets"), "{status}");
    }
}

/// Builds a ClusterRole. `labelled` gives it the label `to-all`, and `gathers` gives it an aggregationRule that selects that label.
fn cluster_role(name: &str, rules: Vec<PolicyRule>, labelled: bool, gathers: bool) -> Object {
    let labels = [("to-all".to_owned(), "true".to_owned())];
    let selector = LabelSelector {
        match_labels: labels.clone().into(),
        ..Default::default()
    };
    let mut metadata = meta(name).unwrap();
    metadata.namespace.clear();
    metadata.labels.extend(labels.into_iter().filter(|_| labelled));
    object::from(ClusterRole {
        metadata: Some(metadata),
        rules,
        aggregation_rule: gathers.then(|| AggregationRule {
            cluster_role_selectors: vec![selector],
        }),
        ..Default::default()
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn aggregation_cannot_escalate_privileges() {
    let one = TestMember::new().await;
    let raise = command::Kind::RaiseLevel(RaiseLevel { level: SCHEMA_LEVEL });
    let raised = one.service.propose(&no_author(), new_uuid(), raise).await;
    raised.unwrap().unwrap();
    let of = |resources: &str, verbs: &str| match role("r", resources, verbs).object {
        Some(Any::Role(role)) => role.rules,
        _ => unreachable!("it is one"),
    };
    let lead = of("rbac:clusterroles", "create,patch");
    let mut everywhere = ClusterRoleBinding {
        metadata: meta("ann"),
        role_ref: Some(RoleRef {
            kind: "ClusterRole".to_owned(),
            name: "lead".to_owned(),
            ..Default::default()
        }),
        subjects: vec![Subject {
            kind: "User".to_owned(),
            name: "ann".to_owned(),
            ..Default::default()
        }],
        ..Default::default()
    };
    everywhere.metadata.as_mut().unwrap().namespace.clear();
    let secrets = of("secrets", "get");
    apply_as_admin(
        &one,
        vec![
            cluster_role("lead", [lead, of("pods", "get")].concat(), false, false),
            object::from(everywhere),
            cluster_role("strong", secrets.clone(), false, false),
            cluster_role("all", Vec::new(), false, true),
        ],
    )
    .await;
    // Adding the label grants the role's rules through aggregation, whether or not the manifest repeats them.
    for rules in [secrets, Vec::new()] {
        let message = assert_denied(&one, "ann", vec![cluster_role("strong", rules, true, false)]).await;
        assert!(message.contains("get secrets"), "{message}");
    }
    let message = assert_denied(&one, "ann", vec![cluster_role("mine", Vec::new(), false, true)]).await;
    assert!(message.contains("escalate clusterroles"), "{message}");
    let hers = cluster_role("hers", of("pods", "get"), true, false);
    apply(&one, "ann", &[], vec![hers]).await.unwrap();

    // The rules in a manifest are ignored if the same manifest has an aggregationRule.
    for name in ["all", "copy"] {
        let own = cluster_role(name, of("pods", "*"), false, true);
        let response = apply(&one, "root", &[ADMINS], vec![own]).await.unwrap();
        let written: ClusterRole = object::into(response.results[0].object.clone().unwrap()).unwrap();
        assert_eq!(written.rules, of("pods", "get"), "{name}");
    }
    let own = cluster_role("all", of("pods", "*"), false, false);
    let request = ApplyRequest {
        manager: "other".to_owned(),
        ..request("", vec![own])
    };
    let status = one
        .service
        .apply(request_as("root", &[ADMINS], request))
        .await
        .unwrap_err();
    assert!(status.message().contains("set by the cluster"), "{status}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn apply_response_hides_secret_values_without_get_permission() {
    let one = TestMember::new().await;
    apply_as_admin(
        &one,
        vec![
            secret("db", "password", "hunter2"),
            role("write", "secrets", "create,patch"),
            binding("write", "write", "ann"),
        ],
    )
    .await;
    let response = apply(&one, "ann", &[], vec![secret("db", "user", "ann")])
        .await
        .unwrap();
    let shown: Secret = object::into(response.results[0].object.clone().unwrap()).unwrap();
    assert!(shown.data.is_empty());
    let response = apply(&one, "root", &[ADMINS], vec![secret("db", "user", "bob")])
        .await
        .unwrap();
    let shown: Secret = object::into(response.results[0].object.clone().unwrap()).unwrap();
    assert!(!shown.data.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn audit_log_records_writes_and_denials_without_secret_values() {
    let one = TestMember::new().await;
    apply_as_admin(&one, vec![secret("db", "password", "hunter2-hunter2")]).await;
    assert_denied(&one, "ann", vec![secret("db", "password", "hunter3-hunter3")]).await;
    // A validation error must not leak the value either.
    let mut wrong = secret("bad", "..", "hunter4-hunter4");
    object::meta_mut(&mut wrong).name = "Bad Name".to_owned();
    apply(&one, "root", &[ADMINS], vec![wrong]).await.unwrap_err();
    let lines = wait_for_audit_entries(&one, 3).await;
    let facts: Vec<(&str, &str, &str, &str)> = lines
        .iter()
        .map(|line| {
            let text = |field: &str| line[field].as_str().unwrap_or_default();
            (text("user"), text("call"), text("decision"), text("outcome"))
        })
        .collect();
    assert_eq!(
        facts,
        [
            ("root", "Apply", "allowed", "Ok"),
            ("ann", "Apply", "refused", ""),
            ("root", "Apply", "allowed", "InvalidArgument"),
        ]
    );
    assert_eq!(lines[0]["objects"][0]["resource"], "secrets");
    assert_eq!(lines[0]["objects"][0]["name"], "db");
    assert_eq!(lines[0]["objects"][0]["verb"], "create");
    assert_eq!(lines[1]["objects"][0]["verb"], "patch");
    assert_eq!(lines[0]["member"], "c1");
    let text = std::fs::read_to_string(one.directory().join("audit/audit.log")).unwrap();
    let encoded = |value: &str| base64::Engine::encode(&base64::engine::general_purpose::STANDARD, value);
    for value in ["hunter2-hunter2", "hunter3-hunter3", "hunter4-hunter4"] {
        assert!(!text.contains(value) && !text.contains(&encoded(value)), "{text}");
    }
}

async fn issue(
    one: &TestMember,
    user: &str,
    groups: &[&str],
    name: &str,
    requested_groups: &[&str],
) -> Result<String, Status> {
    let key = KeyPair::generate().unwrap();
    let csr = CertificateParams::default().serialize_request(&key).unwrap();
    let request = IssueCertificateRequest {
        csr: csr.der().to_vec(),
        name: name.to_owned(),
        groups: requested_groups.iter().map(|group| (*group).to_owned()).collect(),
        ttl_seconds: 3600,
    };
    let response = one
        .service
        .issue_certificate(request_as(user, groups, request))
        .await;
    response.map(|response| response.into_inner().certificate)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_administrators_issue_administrator_certificates() {
    let one = TestMember::new().await;
    let made = issue(&one, "root", &[ADMINS], "ann@example.com", &["devs", "ops:night"])
        .await
        .unwrap();
    let der = rpc::tls::certificates(&made, "").unwrap().remove(0);
    let Authenticated {
        identity, not_after, ..
    } = Authenticated::from_certificate(&der).unwrap();
    let expected = Identity::User {
        name: "ann@example.com".to_owned(),
        groups: split_commas("devs,ops:night"),
    };
    assert_eq!(identity, expected);
    assert!(not_after <= host::clock::unix_now() + 3600);

    for (name, group) in [
        ("system:node:n1", "devs"),
        ("ann", "bulkhead:nodes"),
        ("ann", "bulkhead:members"),
        ("ann", "system:masters"),
        ("ann\n", "devs"),
        ("ann", "devs\nbulkhead:admins"),
        ("", "devs"),
    ] {
        let status = issue(&one, "root", &[ADMINS], name, &[group]).await.unwrap_err();
        assert_eq!(
            status.code(),
            Code::InvalidArgument,
            "{name:?} {group:?}: {status:?}"
        );
    }

    // This user has all permissions through a role, but is not in the administrators' group.
    let everything = |kind: &str| -> Object {
        let text = match kind {
            "role" => {
                "{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {name: all}, rules: [{apiGroups: ['*'], resources: ['*'], verbs: ['*']}]}"
            }
            _ => {
                "{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRoleBinding, metadata: {name: all}, roleRef: {kind: ClusterRole, name: all}, subjects: [{kind: User, name: boss}]}"
            }
        };
        model::read::manifests("f.yaml", text.as_bytes())
            .unwrap()
            .remove(0)
            .object
    };
    apply_as_admin(&one, vec![everything("role"), everything("binding")]).await;
    issue(&one, "boss", &[], "friend", &["devs"]).await.unwrap();
    let status = issue(&one, "boss", &[], "friend", &[ADMINS]).await.unwrap_err();
    assert_eq!(status.code(), Code::PermissionDenied);
    // A user without the permission cannot issue certificates, even for their own name.
    let status = issue(&one, "ann", &[], "ann", &[]).await.unwrap_err();
    assert_eq!(status.code(), Code::PermissionDenied);
    assert!(
        status.message().contains("certificates.bulkhead.io"),
        "{}",
        status.message()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn access_reviews_match_rbac_decisions() {
    let one = TestMember::new().await;
    apply_as_admin(
        &one,
        vec![role("maps", "configmaps", "get"), binding("ann", "maps", "ann")],
    )
    .await;
    let question = |resource: &str, user: &str| ReviewAccessRequest {
        verb: "get".to_owned(),
        resource: resource.to_owned(),
        namespace: "default".to_owned(),
        user: user.to_owned(),
        ..Default::default()
    };
    let own = one
        .service
        .review_access(request_as("ann", &[], question("configmaps", "")))
        .await;
    let own = own.unwrap().into_inner();
    assert!(own.allowed);
    assert_eq!(own.reason, "RoleBinding default/ann gives Role maps");
    let of_all = RoleBinding {
        subjects: vec![Subject {
            kind: "Group".to_owned(),
            name: "system:serviceaccounts:default".to_owned(),
            ..Default::default()
        }],
        ..object::into(binding("accounts", "maps", "")).unwrap()
    };
    apply_as_admin(&one, vec![object::from(of_all)]).await;
    for (account, allowed) in [("default", true), ("other", false)] {
        let user = format!("system:serviceaccount:{account}:robot");
        let response = one
            .service
            .review_access(admin_request(question("configmaps", &user)))
            .await;
        assert_eq!(response.unwrap().into_inner().allowed, allowed, "{user}");
    }
    let other = one
        .service
        .review_access(admin_request(question("secrets", "ann")))
        .await;
    assert!(!other.unwrap().into_inner().allowed);
    let forbidden = one
        .service
        .review_access(request_as("ann", &[], question("secrets", "bob")))
        .await;
    let forbidden = forbidden.unwrap_err();
    assert_eq!(forbidden.code(), Code::PermissionDenied);
    assert!(
        forbidden.message().contains("impersonate users bob"),
        "{}",
        forbidden.message()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_request_needs_its_permission_and_is_audited_without_the_token() {
    let one = TestMember::new().await;
    let account = object::from(proto::v1::ServiceAccount {
        metadata: meta("robot"),
        ..Default::default()
    });
    let all_but = role("accounts", "serviceaccounts,secrets", "*");
    apply_as_admin(&one, vec![account, all_but, binding("ann", "accounts", "ann")]).await;
    let make = async || {
        let request = rpc::v1::CreateServiceAccountTokenRequest {
            name: "robot".to_owned(),
            ..Default::default()
        };
        let response = one
            .service
            .create_service_account_token(request_as("ann", &[], request))
            .await;
        response.map(|response| response.into_inner().token)
    };
    let refused = make().await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied);
    assert!(
        refused
            .message()
            .contains("create serviceaccounts/token robot in namespace default"),
        "{refused}"
    );
    let tokens = role("tokens", "serviceaccounts/token", "create");
    apply_as_admin(&one, vec![tokens, binding("tokens", "tokens", "ann")]).await;
    let token = make().await.unwrap();
    let lines = wait_for_audit_entries(&one, 4).await;
    let line = &lines[3];
    assert_eq!(line["user"], "ann");
    assert_eq!(line["call"], "CreateServiceAccountToken");
    assert_eq!(line["objects"][0]["resource"], "serviceaccounts/token");
    assert_eq!(line["objects"][0]["name"], "robot");
    assert_eq!(line["objects"][0]["namespace"], "default");
    let text = std::fs::read_to_string(one.directory().join("audit/audit.log")).unwrap();
    for part in token.split('.') {
        assert!(!text.contains(part), "{text}");
    }
}
