//! The Kubernetes API on a single-member cluster: authorization of every path, and the results of writes.

use std::sync::Arc;

use admission::request::Author;
use host::new_uuid;
use http::header::{CONTENT_TYPE, UPGRADE};
use http::{Method, Request};
use http_body_util::BodyExt;
use identity::listen::Caller;
use identity::principal::{Authenticated, Identity};
use kube_api::{Channel, KubeEndpoint};
use model::rules::BuiltinRole;
use model::{Kind, object};
use proto::state::v1::{RaiseLevel, command};
use proto::v1::{ClusterRoleBinding, ObjectMeta, RoleRef, Subject};
use rpc::v1::api_server::Api;
use rpc::v1::{ApplyItem, ApplyRequest};
use serde_json::{Value, json};
use state::SCHEMA_LEVEL;
use state::rbac::defaults;
use testkit::eventually;
use tokio::sync::Notify;
use tonic::body::Body;

use super::service::{TestMember, admin_request};
use crate::handlers::evict::tests;

/// The test users, in ascending order of permissions.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
pub(crate) enum TestUser {
    Stranger,
    /// Authenticated, but bound to no role.
    Guest,
    View,
    Edit,
    Admin,
    ClusterAdmin,
}

pub(crate) const ALL_USERS: [TestUser; 6] = [
    TestUser::Stranger,
    TestUser::Guest,
    TestUser::View,
    TestUser::Edit,
    TestUser::Admin,
    TestUser::ClusterAdmin,
];

impl From<BuiltinRole> for TestUser {
    fn from(least: BuiltinRole) -> Self {
        match least {
            BuiltinRole::View => Self::View,
            BuiltinRole::Edit => Self::Edit,
            BuiltinRole::Admin => Self::Admin,
            BuiltinRole::ClusterAdmin => Self::ClusterAdmin,
        }
    }
}

impl TestUser {
    fn role(self) -> &'static str {
        match self {
            Self::Stranger | Self::Guest => "",
            Self::View => "view",
            Self::Edit => "edit",
            Self::Admin => "admin",
            Self::ClusterAdmin => "cluster-admin",
        }
    }

    pub(crate) fn identity(self) -> Identity {
        match self {
            Self::Stranger => Identity::Anonymous,
            user => Identity::User {
                name: format!("{user:?}").to_lowercase(),
                groups: Vec::new(),
            },
        }
    }
}

const CONFIG_MAP: &str = r#"{"kind":"ConfigMap","metadata":{"name":"there"},"data":{"a":"b"}}"#;
const REVIEW_OF_ANN: &str =
    r#"{"spec":{"user":"ann","resourceAttributes":{"verb":"get","resource":"pods"}}}"#;
const SELF_REVIEW: &str = r#"{"spec":{"resourceAttributes":{"verb":"get","resource":"pods"}}}"#;

/// Method, path, body and least privileged user of requests that are not generated for each kind: paths without a kind, and writes that
/// need a valid body, for which ConfigMap stands in.
pub(crate) const FIXED_PATHS: &[(&str, &str, &str, TestUser)] = &[
    ("GET", "/version", "", TestUser::Stranger),
    ("GET", "/healthz", "", TestUser::Stranger),
    ("GET", "/livez", "", TestUser::Stranger),
    ("GET", "/readyz", "", TestUser::Stranger),
    ("GET", "/api", "", TestUser::Guest),
    ("GET", "/apis", "", TestUser::Guest),
    ("GET", "/apis/apps", "", TestUser::Guest),
    ("GET", "/api/v1", "", TestUser::Guest),
    ("GET", "/apis/apps/v1", "", TestUser::Guest),
    ("GET", "/openapi/v2", "", TestUser::Guest),
    ("GET", "/openapi/v3", "", TestUser::Guest),
    ("GET", "/openapi/v3/api/v1", "", TestUser::Guest),
    (
        "POST",
        "/apis/authentication.k8s.io/v1/selfsubjectreviews",
        "{}",
        TestUser::Guest,
    ),
    (
        "POST",
        "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews",
        SELF_REVIEW,
        TestUser::Guest,
    ),
    (
        "POST",
        "/apis/authorization.k8s.io/v1/subjectaccessreviews",
        REVIEW_OF_ANN,
        TestUser::ClusterAdmin,
    ),
    (
        "POST",
        "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews",
        r#"{"spec":{"namespace":"default"}}"#,
        TestUser::Guest,
    ),
    (
        "POST",
        "/apis/authorization.k8s.io/v1/namespaces/default/localsubjectaccessreviews",
        r#"{"spec":{"user":"ann","resourceAttributes":{"verb":"get","resource":"pods","namespace":"default"}}}"#,
        TestUser::Admin,
    ),
    (
        "POST",
        "/apis/authentication.k8s.io/v1/tokenreviews",
        r#"{"spec":{"token":"x"}}"#,
        TestUser::ClusterAdmin,
    ),
    ("GET", "/api/v1/componentstatuses", "", TestUser::ClusterAdmin),
    (
        "POST",
        "/api/v1/namespaces/default/bindings",
        r#"{"metadata":{"name":"gone"},"target":{"name":"n1"}}"#,
        TestUser::ClusterAdmin,
    ),
    ("GET", "/apis/metrics.k8s.io/v1beta1", "", TestUser::Guest),
    (
        "GET",
        "/apis/metrics.k8s.io/v1beta1/namespaces/default/pods",
        "",
        TestUser::View,
    ),
    (
        "GET",
        "/apis/metrics.k8s.io/v1beta1/namespaces/default/pods/web",
        "",
        TestUser::View,
    ),
    (
        "GET",
        "/apis/metrics.k8s.io/v1beta1/nodes",
        "",
        TestUser::ClusterAdmin,
    ),
    ("GET", "/api/v1/watch/pods?watch=false", "", TestUser::View),
    (
        "GET",
        "/apis/events.k8s.io/v1/namespaces/default/events",
        "",
        TestUser::View,
    ),
    (
        "POST",
        "/api/v1/namespaces/default/configmaps",
        CONFIG_MAP,
        TestUser::Edit,
    ),
    (
        "PUT",
        "/api/v1/namespaces/default/configmaps/there",
        CONFIG_MAP,
        TestUser::Edit,
    ),
    (
        "PATCH",
        "/api/v1/namespaces/default/configmaps/there",
        "{}",
        TestUser::Edit,
    ),
    (
        "DELETE",
        "/api/v1/namespaces/default/configmaps",
        "",
        TestUser::Edit,
    ),
];

const POD: &str = r#"{"spec":{"containers":[{"name":"main","image":"hello:1"}]}}"#;
const BINDING: &str = r#"{"target":{"name":"n1"}}"#;

/// Path, method, body and least privileged user of each subresource.
const SUBRESOURCES: &[(&str, &str, &str, TestUser)] = &[
    ("status", "GET", "", TestUser::View),
    ("scale", "GET", "", TestUser::View),
    ("log", "GET", "", TestUser::View),
    ("exec?command=ls", "GET", "", TestUser::Edit),
    ("attach?stdout=1", "GET", "", TestUser::Edit),
    ("portforward?ports=80", "GET", "", TestUser::Edit),
    ("ephemeralcontainers", "PUT", POD, TestUser::Edit),
    ("resize", "PUT", POD, TestUser::Edit),
    ("finalize", "PUT", "{}", TestUser::ClusterAdmin),
    ("eviction", "POST", "{}", TestUser::Edit),
    ("token", "POST", "{}", TestUser::Edit),
    ("proxy/", "GET", "", TestUser::Edit),
    ("approval", "GET", "", TestUser::ClusterAdmin),
    ("binding", "POST", BINDING, TestUser::ClusterAdmin),
];

pub(crate) async fn send_request(
    endpoint: &KubeEndpoint,
    who: Identity,
    method: &str,
    path: &str,
    body: &str,
) -> (u16, Value) {
    send_with_headers(endpoint, who, &[], method, path, body).await
}

async fn send_with_headers(
    endpoint: &KubeEndpoint,
    who: Identity,
    headers: &[(&str, &str)],
    method: &str,
    path: &str,
    body: &str,
) -> (u16, Value) {
    let caller = Caller {
        authenticated: Arc::new(Authenticated {
            identity: who,
            ..Authenticated::anonymous()
        }),
        address: ([127, 0, 0, 1], 1).into(),
        anonymous: None,
        dismissed: Arc::new(Notify::new()),
    };
    let media_type = match method {
        "PATCH" if path.contains("fieldManager=") => "application/apply-patch+yaml",
        "PATCH" => "application/merge-patch+json",
        _ => "application/json",
    };
    let mut request = Request::builder()
        .method(Method::from_bytes(method.as_bytes()).unwrap())
        .uri(path)
        .header(CONTENT_TYPE, media_type);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    if ["/exec?", "/attach?", "/portforward?"]
        .iter()
        .any(|part| path.contains(part))
    {
        request = request
            .header(UPGRADE, "websocket")
            .header("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ==")
            .header("sec-websocket-protocol", "v4.channel.k8s.io");
    }
    let mut request = request
        .body(Body::new(http_body_util::Full::from(body.to_owned())))
        .unwrap();
    request.extensions_mut().insert(caller);
    let response = endpoint.serve(request).await;
    let code = response.status().as_u16();
    if path.contains("watch=") {
        return (code, Value::Null); // the body of a watch never ends
    }
    let bytes = response.into_body().collect().await.unwrap().to_bytes();
    (code, serde_json::from_slice(&bytes).unwrap_or_default())
}

pub(crate) async fn endpoint_with_roles(one: &TestMember) -> KubeEndpoint {
    let by = Author {
        actor: String::new(),
        verb: String::new(),
    };
    let raise = command::Kind::RaiseLevel(RaiseLevel { level: SCHEMA_LEVEL });
    let raised = one.service.propose(&by, new_uuid(), raise).await;
    raised.unwrap().unwrap();
    let bindings = ALL_USERS
        .into_iter()
        .filter(|who| !who.role().is_empty())
        .map(|who| {
            let Identity::User { name, .. } = who.identity() else {
                unreachable!("only users have roles")
            };
            object::from(ClusterRoleBinding {
                metadata: Some(ObjectMeta {
                    name: format!("test-{name}"),
                    ..Default::default()
                }),
                role_ref: Some(RoleRef {
                    kind: "ClusterRole".to_owned(),
                    name: who.role().to_owned(),
                    ..Default::default()
                }),
                subjects: vec![Subject {
                    kind: "User".to_owned(),
                    name,
                    ..Default::default()
                }],
                ..Default::default()
            })
        });
    // Only the leader's loop would create the namespaces of the other default objects.
    let cluster_scoped = defaults::objects()
        .iter()
        .filter(|default| object::meta(default).namespace.is_empty());
    let objects = cluster_scoped.cloned().chain(bindings);
    let items = objects.map(|object| ApplyItem {
        object: Some(object),
        ..Default::default()
    });
    let request = ApplyRequest {
        items: items.collect(),
        ..Default::default()
    };
    one.service.apply(admin_request(request)).await.unwrap();
    let (node, authorities) = (one.service.node.clone(), one.service.authorities.clone());
    crate::kubernetes::new_endpoint(node, authorities, Channel::new(one.routes()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_path_is_allowed_for_exactly_the_expected_roles() {
    let one = TestMember::new().await;
    let endpoint = endpoint_with_roles(&one).await;
    let mut paths: Vec<(&str, String, &str, TestUser)> = Vec::new();
    for (method, path, body, least) in FIXED_PATHS {
        paths.push((method, (*path).to_owned(), body, *least));
    }
    for kind in Kind::ALL.into_iter().filter(|kind| !kind.is_custom()) {
        let (root, about) = (if kind.group().is_empty() { "api" } else { "apis" }, kind.about());
        let namespace = if kind.namespaced() {
            "namespaces/default/"
        } else {
            ""
        };
        let all = format!("/{root}/{}/{namespace}{}", kind.api_version(), kind.plural());
        paths.push(("GET", all.clone(), "", about.read_by.into()));
        paths.push(("GET", format!("{all}?watch=true"), "", about.read_by.into()));
        paths.push(("GET", format!("{all}/gone"), "", about.read_by.into()));
        paths.push(("DELETE", format!("{all}/gone"), "", about.written_by.into()));
        // Discovery lists every subresource.
        let (_, discovered) = send_request(
            &endpoint,
            TestUser::Guest.identity(),
            "GET",
            &format!("/{root}/{}", kind.api_version()),
            "",
        )
        .await;
        let discovered = discovered["resources"].as_array().expect("resources").clone();
        for name in discovered.iter().filter_map(|resource| resource["name"].as_str()) {
            let Some((_, part)) = name.split_once('/').filter(|(of, _)| *of == kind.plural()) else {
                continue;
            };
            let mut rules = SUBRESOURCES.iter();
            let rule = rules.find(|(asked, ..)| asked.split(['?', '/']).next() == Some(part));
            let (asked, method, body, least) =
                rule.unwrap_or_else(|| panic!("no expected permission for {name}"));
            let least = match part {
                "status" => about.read_by.into(),
                "proxy" if kind == Kind::Node => TestUser::ClusterAdmin,
                _ => *least,
            };
            paths.push((method, format!("{all}/gone/{asked}"), body, least));
        }
    }
    let mut wrong = Vec::new();
    for (method, path, body, least) in paths {
        for who in ALL_USERS {
            let (code, body_json) = send_request(&endpoint, who.identity(), method, &path, body).await;
            let wanted = match who {
                who if who >= least => None,
                TestUser::Stranger => Some(401),
                _ => Some(403),
            };
            if matches!(code, 401 | 403).then_some(code) != wanted {
                wrong.push(format!("{method} {path} by {who:?}: {code} {body_json}"));
            }
        }
        let (code, _) = send_request(&endpoint, Identity::Node("n1".to_owned()), method, &path, body).await;
        if (code == 403) != (least > TestUser::Stranger) {
            wrong.push(format!("{method} {path} by a node: {code}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn create_patch_update_list_and_delete_round_trip() {
    let one = TestMember::new().await;
    let endpoint = endpoint_with_roles(&one).await;
    let send = async |method: &str, path: &str, body: Value| {
        let path = format!("/api/v1/namespaces/default/configmaps{path}");
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        send_request(&endpoint, TestUser::ClusterAdmin.identity(), method, &path, &body).await
    };
    let map =
        |value: &str| json!({ "metadata": { "name": "a", "labels": { "l": "1" } }, "data": { "k": value } });
    assert_eq!(send("POST", "?dryRun=All", map("0")).await.0, 201);
    assert_eq!(
        send("GET", "/a", Value::Null).await.0,
        404,
        "a dry run changes nothing"
    );
    let (code, created) = send("POST", "", map("1")).await;
    assert_eq!(
        (code, &created["kind"], &created["data"]["k"]),
        (201, &json!("ConfigMap"), &json!("1"))
    );
    let (code, again) = send("POST", "", map("1")).await;
    assert_eq!((code, &again["reason"]), (409, &json!("AlreadyExists")));
    assert_eq!(again["message"], "configmaps \"a\" already exists");

    let (code, patched) = send("PATCH", "/a", json!({ "data": { "k": null, "n": "2" } })).await;
    assert_eq!((code, &patched["data"]), (200, &json!({ "n": "2" })));
    // An update based on the version before the patch is a conflict.
    let (code, stale) = send("PUT", "/a", created.clone()).await;
    assert_eq!((code, &stale["reason"]), (409, &json!("Conflict")));
    assert_eq!(
        send("PUT", "/a", map("3")).await.0,
        200,
        "an update without a resourceVersion is unconditional"
    );

    let (_, list) = send("GET", "?labelSelector=l%3D1&limit=500", Value::Null).await;
    assert_eq!(
        (&list["kind"], list["items"].as_array().unwrap().len()),
        (&json!("ConfigMapList"), 1)
    );
    assert_eq!(send("GET", "?fieldSelector=x%3D1", Value::Null).await.0, 400);
    assert_eq!(
        send("GET", "?resourceVersion=999999999", Value::Null).await.0,
        504
    );

    let wrong = json!({ "kind": "DeleteOptions", "preconditions": { "resourceVersion": "1" } });
    assert_eq!(send("DELETE", "/a", wrong).await.0, 409);
    let dry = json!({ "kind": "DeleteOptions", "dryRun": ["All"] });
    assert_eq!(send("DELETE", "/a", dry).await.0, 200);
    let (code, gone) = send("DELETE", "/a", json!({ "propagationPolicy": "Background" })).await;
    assert_eq!((code, &gone["status"]), (200, &json!("Success")));
    assert_eq!(gone["details"]["uid"], created["metadata"]["uid"]);
    assert_eq!(send("DELETE", "/a", Value::Null).await.0, 404);
}

/// `kubectl drain` retries only after status 429.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn eviction_blocked_by_a_budget_returns_429() {
    let one = tests::member_with_ready_pod().await;
    let endpoint = endpoint_with_roles(&one).await;
    let evict = async || {
        let path = "/api/v1/namespaces/default/pods/web/eviction";
        let body = r#"{"deleteOptions":{"gracePeriodSeconds":3}}"#;
        send_request(&endpoint, TestUser::ClusterAdmin.identity(), "POST", path, body).await
    };
    tests::create_disruption_budget(&one).await;
    let (code, kept) = evict().await;
    assert_eq!(
        (code, &kept["reason"]),
        (429, &json!("TooManyRequests")),
        "{kept}"
    );
    let path = "/apis/policy/v1/namespaces/default/poddisruptionbudgets/all";
    let (code, _) = send_request(&endpoint, TestUser::ClusterAdmin.identity(), "DELETE", path, "").await;
    assert_eq!((code, evict().await.0), (200, 201));
}

/// Two field managers write one object, like `kubectl apply --server-side` and Helm 4.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_side_apply_conflicts_unless_forced() {
    let one = TestMember::new().await;
    let endpoint = endpoint_with_roles(&one).await;
    let apply = async |query: &str, value: &str| {
        let path = format!("/api/v1/namespaces/default/configmaps/a?{query}");
        let body = json!({ "data": { "k": value } }).to_string();
        send_request(
            &endpoint,
            TestUser::ClusterAdmin.identity(),
            "PATCH",
            &path,
            &body,
        )
        .await
    };
    assert_eq!(
        apply("fieldManager=", "1").await.0,
        422,
        "the field manager is empty"
    );
    assert_eq!(apply("fieldManager=kubectl", "1").await.0, 201);
    assert_eq!(apply("fieldManager=kubectl", "2").await.0, 200);
    let (code, refused) = apply("fieldManager=helm&force=false", "3").await;
    assert_eq!((code, &refused["reason"]), (409, &json!("Conflict")));
    let cause = &refused["details"]["causes"][0];
    assert_eq!(
        (&cause["reason"], &cause["field"]),
        (&json!("FieldManagerConflict"), &json!(".data.k"))
    );
    let (code, taken) = apply("fieldManager=helm&force=true", "3").await;
    assert_eq!((code, &taken["data"]["k"]), (200, &json!("3")));
}

/// `kubectl --as` uses only the impersonated user's permissions, and needs the `impersonate` permission.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn impersonation_uses_only_the_impersonated_permissions() {
    let one = TestMember::new().await;
    let endpoint = endpoint_with_roles(&one).await;
    let root = || Identity::User {
        name: "root".to_owned(),
        groups: vec![state::rbac::ADMINS.to_owned()],
    };
    let (maps, secrets) = (
        "/api/v1/namespaces/default/configmaps",
        "/api/v1/namespaces/default/secrets",
    );
    let read = async |who: Identity, headers: &[(&str, &str)], path: &str| {
        send_with_headers(&endpoint, who, headers, "GET", path, "")
            .await
            .0
    };
    let as_view = [("impersonate-user", "view")];
    assert_eq!(read(root(), &as_view, maps).await, 200);
    assert_eq!(
        read(root(), &as_view, secrets).await,
        403,
        "as an administrator it would be shown"
    );
    let in_admins = [
        ("impersonate-user", "x"),
        ("impersonate-group", state::rbac::ADMINS),
    ];
    assert_eq!(read(root(), &in_admins, secrets).await, 200);
    // A cluster-admin may impersonate any user except the administrators' group, which bypasses RBAC.
    assert_eq!(read(TestUser::ClusterAdmin.identity(), &as_view, maps).await, 200);
    assert_eq!(
        read(TestUser::ClusterAdmin.identity(), &in_admins, maps).await,
        403
    );
    assert_eq!(
        read(
            TestUser::View.identity(),
            &[("impersonate-user", "edit")],
            secrets
        )
        .await,
        403
    );
    // As in Kubernetes, `edit` may impersonate the namespace's ServiceAccounts. They have no permissions in this test.
    let account = [("impersonate-user", "system:serviceaccount:default:default")];
    let whoami = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
    let (code, body_json) = send_with_headers(
        &endpoint,
        TestUser::Edit.identity(),
        &account,
        "POST",
        whoami,
        "{}",
    )
    .await;
    assert_eq!(
        (code, &body_json["status"]["userInfo"]["username"]),
        (201, &json!(account[0].1))
    );
    assert_eq!(read(root(), &[("impersonate-uid", "1")], maps).await, 400);
    assert_eq!(read(root(), &[("impersonate-group", "a")], maps).await, 400);

    // The audit log records both users, even for a read.
    let noted = eventually("the audit entry of the impersonated read", async || {
        let lines = one.audit_entries().into_iter();
        let mut lines = lines.filter(|line| line["user"] == "root" && line["decision"] == "allowed");
        lines.find(|line| line["impersonatedUser"]["username"] == "view")
    })
    .await;
    assert_eq!(noted["call"], "List");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rules_and_tokens_are_reviewed() {
    let one = TestMember::new().await;
    let endpoint = endpoint_with_roles(&one).await;
    let post = async |who: TestUser, path: &str, body: Value| {
        send_request(&endpoint, who.identity(), "POST", path, &body.to_string()).await
    };
    let rules = "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews";
    let (_, body_json) = post(
        TestUser::View,
        rules,
        json!({ "spec": { "namespace": "default" } }),
    )
    .await;
    let rules = body_json["status"]["resourceRules"].as_array().unwrap();
    let has = |resource: &str| {
        rules
            .iter()
            .any(|rule| rule["resources"].to_string().contains(resource))
    };
    assert!(
        has("\"configmaps\"") && has("selfsubjectaccessreviews") && !has("\"secrets\""),
        "{body_json}"
    );

    let reviews = "/apis/authentication.k8s.io/v1/tokenreviews";
    let account = "/api/v1/namespaces/default/serviceaccounts";
    let (code, body_json) = post(
        TestUser::Edit,
        account,
        json!({ "metadata": { "name": "robot" } }),
    )
    .await;
    assert_eq!(code, 201, "{body_json}");
    let (code, given) = post(TestUser::Edit, &format!("{account}/robot/token"), json!({})).await;
    assert_eq!(code, 201, "{given}");
    let token = &given["status"]["token"];
    let (_, good) = post(
        TestUser::ClusterAdmin,
        reviews,
        json!({ "spec": { "token": token } }),
    )
    .await;
    assert_eq!(
        good["status"]["user"]["username"], "system:serviceaccount:default:robot",
        "{good}"
    );
    let (code, bad) = post(
        TestUser::ClusterAdmin,
        reviews,
        json!({ "spec": { "token": "x" } }),
    )
    .await;
    assert_eq!((code, &bad["status"]["authenticated"]), (201, &Value::Null));

    let asked = json!({ "spec": { "audiences": ["vault"] } });
    let (_, given) = post(TestUser::Edit, &format!("{account}/robot/token"), asked).await;
    let (other, api) = (&given["status"]["token"], "https://kubernetes.default.svc");
    for (token, audiences, good) in [
        (other, json!(["mesh", "vault", api]), json!(["vault"])),
        (other, json!([]), json!(null)),
        (other, json!([api]), json!(null)),
        (token, json!(["vault"]), json!(null)),
        (token, json!(["vault", api]), json!([api])),
    ] {
        let asked = json!({ "spec": { "token": token, "audiences": audiences } });
        let (_, body_json) = post(TestUser::ClusterAdmin, reviews, asked).await;
        assert_eq!(
            body_json["status"]["authenticated"] == true,
            !good.is_null(),
            "{audiences}: {body_json}"
        );
        assert_eq!(body_json["status"]["audiences"], good, "{audiences}");
    }
}
