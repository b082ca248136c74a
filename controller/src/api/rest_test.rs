//! The Kubernetes API on a single-member cluster: authorization of every path, and the results of writes.

use std::sync::Arc;

use http::header::{CONTENT_TYPE, UPGRADE};
use http::{Method, Request};
use http_body_util::BodyExt;
use kube::{Channel, Door};
use model::rules::Least;
use model::{Kind, object};
use proto::state::v1::{RaiseLevel, command};
use proto::v1::{ClusterRoleBinding, ObjectMeta, RoleRef, Subject};
use rpc::v1::api_server::Api;
use rpc::v1::{ApplyItem, ApplyRequest};
use serde_json::{Value, json};
use state::SCHEMA_LEVEL;
use state::rbac::defaults;
use tokio::sync::Notify;
use tonic::body::Body;

use super::evict_test;
use super::service_test::{One, by_admin};
use crate::admission::request::By;
use crate::rest;
use crate::security::identity::{Authenticated, Identity};
use crate::security::listen::Caller;
use crate::security::new_uuid;

/// The test users, in ascending order of permissions.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
pub(super) enum Who {
    Stranger,
    /// Authenticated, but bound to no role.
    Guest,
    View,
    Edit,
    Admin,
    ClusterAdmin,
}

pub(super) const ALL: [Who; 6] = [
    Who::Stranger,
    Who::Guest,
    Who::View,
    Who::Edit,
    Who::Admin,
    Who::ClusterAdmin,
];

impl From<Least> for Who {
    fn from(least: Least) -> Self {
        match least {
            Least::View => Self::View,
            Least::Edit => Self::Edit,
            Least::Admin => Self::Admin,
            Least::ClusterAdmin => Self::ClusterAdmin,
        }
    }
}

impl Who {
    fn role(self) -> &'static str {
        match self {
            Self::Stranger | Self::Guest => "",
            Self::View => "view",
            Self::Edit => "edit",
            Self::Admin => "admin",
            Self::ClusterAdmin => "cluster-admin",
        }
    }

    pub(super) fn identity(self) -> Identity {
        match self {
            Self::Stranger => Identity::Anonymous,
            user => Identity::User {
                name: format!("{user:?}").to_lowercase(),
                groups: Vec::new(),
            },
        }
    }
}

const MAP: &str = r#"{"kind":"ConfigMap","metadata":{"name":"there"},"data":{"a":"b"}}"#;
const ABOUT_ANN: &str = r#"{"spec":{"user":"ann","resourceAttributes":{"verb":"get","resource":"pods"}}}"#;
const OWN: &str = r#"{"spec":{"resourceAttributes":{"verb":"get","resource":"pods"}}}"#;

/// Method, path, body and least privileged user of requests that are not generated for each kind: paths without a kind, and writes that
/// need a valid body, for which ConfigMap stands in.
pub(super) const PLACES: &[(&str, &str, &str, Who)] = &[
    ("GET", "/version", "", Who::Stranger),
    ("GET", "/healthz", "", Who::Stranger),
    ("GET", "/livez", "", Who::Stranger),
    ("GET", "/readyz", "", Who::Stranger),
    ("GET", "/api", "", Who::Guest),
    ("GET", "/apis", "", Who::Guest),
    ("GET", "/apis/apps", "", Who::Guest),
    ("GET", "/api/v1", "", Who::Guest),
    ("GET", "/apis/apps/v1", "", Who::Guest),
    ("GET", "/openapi/v2", "", Who::Guest),
    ("GET", "/openapi/v3", "", Who::Guest),
    ("GET", "/openapi/v3/api/v1", "", Who::Guest),
    (
        "POST",
        "/apis/authentication.k8s.io/v1/selfsubjectreviews",
        "{}",
        Who::Guest,
    ),
    (
        "POST",
        "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews",
        OWN,
        Who::Guest,
    ),
    (
        "POST",
        "/apis/authorization.k8s.io/v1/subjectaccessreviews",
        ABOUT_ANN,
        Who::ClusterAdmin,
    ),
    (
        "POST",
        "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews",
        r#"{"spec":{"namespace":"default"}}"#,
        Who::Guest,
    ),
    (
        "POST",
        "/apis/authorization.k8s.io/v1/namespaces/default/localsubjectaccessreviews",
        r#"{"spec":{"user":"ann","resourceAttributes":{"verb":"get","resource":"pods","namespace":"default"}}}"#,
        Who::ClusterAdmin,
    ),
    (
        "POST",
        "/apis/authentication.k8s.io/v1/tokenreviews",
        r#"{"spec":{"token":"x"}}"#,
        Who::ClusterAdmin,
    ),
    ("GET", "/apis/metrics.k8s.io/v1beta1", "", Who::Guest),
    (
        "GET",
        "/apis/metrics.k8s.io/v1beta1/namespaces/default/pods",
        "",
        Who::View,
    ),
    (
        "GET",
        "/apis/metrics.k8s.io/v1beta1/namespaces/default/pods/web",
        "",
        Who::View,
    ),
    ("GET", "/apis/metrics.k8s.io/v1beta1/nodes", "", Who::ClusterAdmin),
    ("GET", "/api/v1/watch/pods?watch=false", "", Who::View),
    ("POST", "/api/v1/namespaces/default/configmaps", MAP, Who::Edit),
    (
        "PUT",
        "/api/v1/namespaces/default/configmaps/there",
        MAP,
        Who::Edit,
    ),
    (
        "PATCH",
        "/api/v1/namespaces/default/configmaps/there",
        "{}",
        Who::Edit,
    ),
    ("DELETE", "/api/v1/namespaces/default/configmaps", "", Who::Edit),
];

const POD: &str = r#"{"spec":{"containers":[{"name":"main","image":"hello:1"}]}}"#;

/// Path, method, body and least privileged user of each subresource.
const PARTS: &[(&str, &str, &str, Who)] = &[
    ("status", "GET", "", Who::View),
    ("scale", "GET", "", Who::View),
    ("log", "GET", "", Who::View),
    ("exec?command=ls", "GET", "", Who::Edit),
    ("attach?stdout=1", "GET", "", Who::Edit),
    ("portforward?ports=80", "GET", "", Who::Edit),
    ("ephemeralcontainers", "PUT", POD, Who::Edit),
    ("resize", "PUT", POD, Who::Edit),
    ("finalize", "PUT", "{}", Who::ClusterAdmin),
    ("eviction", "POST", "{}", Who::Edit),
    ("token", "POST", "{}", Who::Edit),
];

pub(super) async fn ask(door: &Door, who: Identity, method: &str, path: &str, body: &str) -> (u16, Value) {
    ask_with(door, who, &[], method, path, body).await
}

async fn ask_with(
    door: &Door,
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
        stranger: None,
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
    let answer = door.answer(request).await;
    let code = answer.status().as_u16();
    if path.contains("watch=") {
        return (code, Value::Null); // the body of a watch never ends
    }
    let bytes = answer.into_body().collect().await.unwrap().to_bytes();
    (code, serde_json::from_slice(&bytes).unwrap_or_default())
}

pub(super) async fn with_roles(one: &One) -> Door {
    let by = By {
        actor: String::new(),
        verb: String::new(),
    };
    let raise = command::Kind::RaiseLevel(RaiseLevel { level: SCHEMA_LEVEL });
    let raised = one.service.propose(&by, new_uuid(), raise).await;
    raised.unwrap().unwrap();
    let bindings = ALL.into_iter().filter(|who| !who.role().is_empty()).map(|who| {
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
    let objects = defaults::objects().iter().cloned().chain(bindings);
    let items = objects.map(|object| ApplyItem {
        object: Some(object),
        ..Default::default()
    });
    let request = ApplyRequest {
        items: items.collect(),
        ..Default::default()
    };
    one.service.apply(by_admin(request)).await.unwrap();
    rest::door(one.service.node.clone(), Channel::new(one.routes()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_path_has_a_rule_and_is_for_those_whom_it_names() {
    let one = One::new().await;
    let door = with_roles(&one).await;
    let mut paths: Vec<(&str, String, &str, Who)> = Vec::new();
    for (method, path, body, least) in PLACES {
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
        let (_, told) = ask(
            &door,
            Who::Guest.identity(),
            "GET",
            &format!("/{root}/{}", kind.api_version()),
            "",
        )
        .await;
        let told = told["resources"].as_array().expect("resources").clone();
        for name in told.iter().filter_map(|resource| resource["name"].as_str()) {
            let Some((_, part)) = name.split_once('/').filter(|(of, _)| *of == kind.plural()) else {
                continue;
            };
            let mut rules = PARTS.iter();
            let rule = rules.find(|(asked, ..)| asked.split('?').next() == Some(part));
            let (asked, method, body, least) =
                rule.unwrap_or_else(|| panic!("no expected permission for {name}"));
            let least = match part {
                "status" => about.read_by.into(),
                _ => *least,
            };
            paths.push((method, format!("{all}/gone/{asked}"), body, least));
        }
    }
    let mut wrong = Vec::new();
    for (method, path, body, least) in paths {
        for who in ALL {
            let (code, said) = ask(&door, who.identity(), method, &path, body).await;
            let wanted = match who {
                who if who >= least => None,
                Who::Stranger => Some(401),
                _ => Some(403),
            };
            if matches!(code, 401 | 403).then_some(code) != wanted {
                wrong.push(format!("{method} {path} by {who:?}: {code} {said}"));
            }
        }
        let (code, _) = ask(&door, Identity::Node("n1".to_owned()), method, &path, body).await;
        if (code == 403) != (least > Who::Stranger) {
            wrong.push(format!("{method} {path} by a node: {code}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_sees_what_it_writes() {
    let one = One::new().await;
    let door = with_roles(&one).await;
    let ask = async |method: &str, path: &str, body: Value| {
        let path = format!("/api/v1/namespaces/default/configmaps{path}");
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        ask(&door, Who::ClusterAdmin.identity(), method, &path, &body).await
    };
    let map =
        |value: &str| json!({ "metadata": { "name": "a", "labels": { "l": "1" } }, "data": { "k": value } });
    assert_eq!(ask("POST", "?dryRun=All", map("0")).await.0, 201);
    assert_eq!(
        ask("GET", "/a", Value::Null).await.0,
        404,
        "a dry run changes nothing"
    );
    let (code, made) = ask("POST", "", map("1")).await;
    assert_eq!(
        (code, &made["kind"], &made["data"]["k"]),
        (201, &json!("ConfigMap"), &json!("1"))
    );
    let (code, again) = ask("POST", "", map("1")).await;
    assert_eq!((code, &again["reason"]), (409, &json!("AlreadyExists")));
    assert_eq!(again["message"], "configmaps \"a\" already exists");

    let (code, patched) = ask("PATCH", "/a", json!({ "data": { "k": null, "n": "2" } })).await;
    assert_eq!((code, &patched["data"]), (200, &json!({ "n": "2" })));
    // An update based on the version before the patch is a conflict.
    let (code, stale) = ask("PUT", "/a", made.clone()).await;
    assert_eq!((code, &stale["reason"]), (409, &json!("Conflict")));
    assert_eq!(
        ask("PUT", "/a", map("3")).await.0,
        200,
        "an update without a resourceVersion is unconditional"
    );

    let (_, list) = ask("GET", "?labelSelector=l%3D1&limit=500", Value::Null).await;
    assert_eq!(
        (&list["kind"], list["items"].as_array().unwrap().len()),
        (&json!("ConfigMapList"), 1)
    );
    assert_eq!(ask("GET", "?fieldSelector=x%3D1", Value::Null).await.0, 400);
    assert_eq!(ask("GET", "?resourceVersion=999999999", Value::Null).await.0, 504);

    let wrong = json!({ "kind": "DeleteOptions", "preconditions": { "resourceVersion": "1" } });
    assert_eq!(ask("DELETE", "/a", wrong).await.0, 409);
    let dry = json!({ "kind": "DeleteOptions", "dryRun": ["All"] });
    assert_eq!(ask("DELETE", "/a", dry).await.0, 200);
    let (code, gone) = ask("DELETE", "/a", json!({ "propagationPolicy": "Background" })).await;
    assert_eq!((code, &gone["status"]), (200, &json!("Success")));
    assert_eq!(gone["details"]["uid"], made["metadata"]["uid"]);
    assert_eq!(ask("DELETE", "/a", Value::Null).await.0, 404);
}

/// `kubectl drain` retries only after status 429.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_eviction_asks_budgets() {
    let one = evict_test::serving().await;
    let door = with_roles(&one).await;
    let evict = async || {
        let path = "/api/v1/namespaces/default/pods/web/eviction";
        let body = r#"{"deleteOptions":{"gracePeriodSeconds":3}}"#;
        ask(&door, Who::ClusterAdmin.identity(), "POST", path, body).await
    };
    evict_test::keep_one(&one).await;
    let (code, kept) = evict().await;
    assert_eq!(
        (code, &kept["reason"]),
        (429, &json!("TooManyRequests")),
        "{kept}"
    );
    let path = "/apis/policy/v1/namespaces/default/poddisruptionbudgets/all";
    let (code, _) = ask(&door, Who::ClusterAdmin.identity(), "DELETE", path, "").await;
    assert_eq!((code, evict().await.0), (200, 201));
}

/// Two field managers write one object, like `kubectl apply --server-side` and Helm 4.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_apply_takes_nothing_over_but_by_force() {
    let one = One::new().await;
    let door = with_roles(&one).await;
    let apply = async |query: &str, value: &str| {
        let path = format!("/api/v1/namespaces/default/configmaps/a?{query}");
        let body = json!({ "data": { "k": value } }).to_string();
        ask(&door, Who::ClusterAdmin.identity(), "PATCH", &path, &body).await
    };
    assert_eq!(
        apply("fieldManager=", "1").await.0,
        400,
        "the field manager is empty"
    );
    assert_eq!(apply("fieldManager=kubectl", "1").await.0, 201);
    assert_eq!(apply("fieldManager=kubectl", "2").await.0, 200);
    let (code, refused) = apply("fieldManager=helm&force=false", "3").await;
    assert_eq!((code, &refused["reason"]), (409, &json!("Conflict")));
    let cause = &refused["details"]["causes"][0];
    assert_eq!(
        (&cause["reason"], &cause["field"]),
        (&json!("FieldManagerConflict"), &json!("data[k]"))
    );
    let (code, taken) = apply("fieldManager=helm&force=true", "3").await;
    assert_eq!((code, &taken["data"]["k"]), (200, &json!("3")));
}

/// `kubectl --as` uses only the impersonated user's permissions, and needs the `impersonate` permission.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_acts_as_somebody_else_has_their_rights_alone() {
    let one = One::new().await;
    let door = with_roles(&one).await;
    let root = || Identity::User {
        name: "root".to_owned(),
        groups: vec![state::rbac::ADMINS.to_owned()],
    };
    let (maps, secrets) = (
        "/api/v1/namespaces/default/configmaps",
        "/api/v1/namespaces/default/secrets",
    );
    let read = async |who: Identity, headers: &[(&str, &str)], path: &str| {
        ask_with(&door, who, headers, "GET", path, "").await.0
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
    assert_eq!(read(Who::ClusterAdmin.identity(), &as_view, maps).await, 200);
    assert_eq!(read(Who::ClusterAdmin.identity(), &in_admins, maps).await, 403);
    assert_eq!(
        read(Who::View.identity(), &[("impersonate-user", "edit")], secrets).await,
        403
    );
    // As in Kubernetes, `edit` may impersonate the namespace's ServiceAccounts. They have no permissions in this test.
    let account = [("impersonate-user", "system:serviceaccount:default:default")];
    let whoami = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
    let (code, said) = ask_with(&door, Who::Edit.identity(), &account, "POST", whoami, "{}").await;
    assert_eq!(
        (code, &said["status"]["userInfo"]["username"]),
        (201, &json!(account[0].1))
    );
    assert_eq!(read(root(), &[("impersonate-uid", "1")], maps).await, 403);
    assert_eq!(read(root(), &[("impersonate-group", "a")], maps).await, 400);

    // The audit log records both users, even for a read.
    let path = one.directory().join("audit/audit.log");
    let noted = loop {
        let text = std::fs::read_to_string(&path).unwrap();
        let lines = text
            .lines()
            .map(|line| serde_json::from_str::<Value>(line).unwrap());
        let mut lines = lines.filter(|line| line["user"] == "root" && line["decision"] == "allowed");
        if let Some(line) = lines.find(|line| line["impersonatedUser"]["username"] == "view") {
            break line;
        }
        tokio::task::yield_now().await;
    };
    assert_eq!(noted["call"], "List");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rules_and_tokens_are_reviewed() {
    let one = One::new().await;
    let door = with_roles(&one).await;
    let post = async |who: Who, path: &str, body: Value| {
        ask(&door, who.identity(), "POST", path, &body.to_string()).await
    };
    let rules = "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews";
    let (_, said) = post(Who::View, rules, json!({ "spec": { "namespace": "default" } })).await;
    let rules = said["status"]["resourceRules"].as_array().unwrap();
    let has = |resource: &str| {
        rules
            .iter()
            .any(|rule| rule["resources"].to_string().contains(resource))
    };
    assert!(
        has("\"configmaps\"") && has("selfsubjectaccessreviews") && !has("\"secrets\""),
        "{said}"
    );

    let reviews = "/apis/authentication.k8s.io/v1/tokenreviews";
    let account = "/api/v1/namespaces/default/serviceaccounts";
    let (code, said) = post(Who::Edit, account, json!({ "metadata": { "name": "robot" } })).await;
    assert_eq!(code, 201, "{said}");
    let (code, given) = post(Who::Edit, &format!("{account}/robot/token"), json!({})).await;
    assert_eq!(code, 201, "{given}");
    let token = &given["status"]["token"];
    let (_, good) = post(Who::ClusterAdmin, reviews, json!({ "spec": { "token": token } })).await;
    assert_eq!(
        good["status"]["user"]["username"], "system:serviceaccount:default:robot",
        "{good}"
    );
    let (code, bad) = post(Who::ClusterAdmin, reviews, json!({ "spec": { "token": "x" } })).await;
    assert_eq!((code, &bad["status"]["authenticated"]), (201, &json!(false)));

    let asked = json!({ "spec": { "audiences": ["vault"] } });
    let (_, given) = post(Who::Edit, &format!("{account}/robot/token"), asked).await;
    let (other, api) = (&given["status"]["token"], "https://kubernetes.default.svc");
    for (token, audiences, good) in [
        (other, json!(["mesh", "vault", api]), json!(["vault"])),
        (other, json!([]), json!(null)),
        (other, json!([api]), json!(null)),
        (token, json!(["vault"]), json!(null)),
        (token, json!(["vault", api]), json!([api])),
    ] {
        let asked = json!({ "spec": { "token": token, "audiences": audiences } });
        let (_, said) = post(Who::ClusterAdmin, reviews, asked).await;
        assert_eq!(
            said["status"]["authenticated"],
            !good.is_null(),
            "{audiences}: {said}"
        );
        assert_eq!(said["status"]["audiences"], good, "{audiences}");
    }
}
