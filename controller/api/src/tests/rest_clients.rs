//! Details of kube-apiserver's responses that client libraries and operators rely on.

use kube_api::KubeEndpoint;
use serde_json::{Value, json};

use super::rest::{TestUser, endpoint_with_roles, send_request};
use super::service::TestMember;

const CORE: &str = "/api/v1/namespaces/default";

async fn as_admin(endpoint: &KubeEndpoint, method: &str, path: &str, body: Value) -> (u16, Value) {
    let body = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };
    send_request(endpoint, TestUser::ClusterAdmin.identity(), method, path, &body).await
}

async fn create(endpoint: &KubeEndpoint, collection: &str, object: Value) -> Value {
    let (code, created) = as_admin(endpoint, "POST", collection, object).await;
    assert_eq!(code, 201, "{created}");
    created
}

fn pod(metadata: Value) -> Value {
    json!({ "metadata": metadata, "spec": { "containers": [{ "name": "main", "image": "hello:1" }] } })
}

fn service(metadata: Value) -> Value {
    json!({ "metadata": metadata, "spec": { "ports": [{ "port": 80 }] } })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn generation_rises_once_when_deletion_begins() {
    let one = TestMember::new().await;
    let endpoint = endpoint_with_roles(&one).await;
    let metadata = json!({ "name": "a", "finalizers": ["example.com/keep"] });
    for (resource, object, expected) in [
        ("pods", pod(metadata.clone()), json!(2)),
        ("services", service(metadata.clone()), Value::Null),
        ("configmaps", json!({ "metadata": metadata }), Value::Null),
    ] {
        create(&endpoint, &format!("{CORE}/{resource}"), object).await;
        for query in ["", "?gracePeriodSeconds=0"] {
            let path = format!("{CORE}/{resource}/a");
            as_admin(&endpoint, "DELETE", &format!("{path}{query}"), Value::Null).await;
            let (_, stored) = as_admin(&endpoint, "GET", &path, Value::Null).await;
            assert_eq!(stored["metadata"]["generation"], expected, "{stored}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delete_returns_the_object_where_kubernetes_does() {
    let one = TestMember::new().await;
    let endpoint = endpoint_with_roles(&one).await;
    let named = || json!({ "name": "a" });
    for (collection, object, kind, is_marked) in [
        (format!("{CORE}/pods"), pod(named()), "Pod", true),
        (format!("{CORE}/services"), service(named()), "Service", false),
        (
            format!("{CORE}/serviceaccounts"),
            json!({ "metadata": named() }),
            "ServiceAccount",
            false,
        ),
        (
            format!("{CORE}/configmaps"),
            json!({ "metadata": named() }),
            "Status",
            false,
        ),
        (
            "/api/v1/namespaces".to_owned(),
            json!({ "metadata": named() }),
            "Namespace",
            true,
        ),
    ] {
        create(&endpoint, &collection, object).await;
        for query in ["?dryRun=All", ""] {
            let (code, deleted) = as_admin(
                &endpoint,
                "DELETE",
                &format!("{collection}/a{query}"),
                Value::Null,
            )
            .await;
            assert_eq!((code, &deleted["kind"]), (200, &json!(kind)), "{deleted}");
            assert_eq!(
                deleted["metadata"]["deletionTimestamp"].is_string(),
                is_marked,
                "{deleted}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delete_returns_the_object_without_the_permission_to_get_it() {
    let one = TestMember::new().await;
    let endpoint = endpoint_with_roles(&one).await;
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    let rules = json!([{ "apiGroups": [""], "resources": ["pods"], "verbs": ["delete"] }]);
    let metadata = json!({ "name": "cleaner" });
    create(
        &endpoint,
        &format!("{rbac}/clusterroles"),
        json!({ "metadata": metadata, "rules": rules }),
    )
    .await;
    let binding = json!({
        "metadata": metadata, "roleRef": { "kind": "ClusterRole", "name": "cleaner" },
        "subjects": [{ "kind": "User", "name": "guest" }],
    });
    create(&endpoint, &format!("{rbac}/clusterrolebindings"), binding).await;
    create(&endpoint, &format!("{CORE}/pods"), pod(json!({ "name": "a" }))).await;
    let response = send_request(
        &endpoint,
        TestUser::Guest.identity(),
        "DELETE",
        &format!("{CORE}/pods/a"),
        "",
    )
    .await;
    let (code, deleted) = response;
    assert_eq!(code, 200, "{deleted}");
    assert_eq!(deleted["spec"]["containers"][0]["name"], "main", "{deleted}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletecollection_returns_the_list_and_obeys_limit() {
    let one = TestMember::new().await;
    let endpoint = endpoint_with_roles(&one).await;
    let maps = format!("{CORE}/configmaps");
    for name in ["a", "b", "c"] {
        create(
            &endpoint,
            &maps,
            json!({ "metadata": { "name": name, "labels": { "old": "yes" } } }),
        )
        .await;
    }
    for (query, count) in [("&limit=1", 1), ("", 2), ("", 0)] {
        let path = format!("{maps}?labelSelector=old{query}");
        let (_, list) = as_admin(&endpoint, "DELETE", &path, Value::Null).await;
        assert_eq!(list["kind"], "ConfigMapList", "{list}");
        assert_eq!(list["items"].as_array().unwrap().len(), count, "{list}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conflict_reports_that_the_object_has_been_modified() {
    let one = TestMember::new().await;
    let endpoint = endpoint_with_roles(&one).await;
    let maps = format!("{CORE}/configmaps");
    let outdated = create(&endpoint, &maps, json!({ "metadata": { "name": "a" } })).await;
    let path = format!("{maps}/a");
    as_admin(&endpoint, "PATCH", &path, json!({ "data": { "a": "b" } })).await;
    let version = json!({ "resourceVersion": outdated["metadata"]["resourceVersion"] });
    for (method, query, body) in [
        ("PUT", "", outdated.clone()),
        ("PATCH", "", json!({ "metadata": version })),
        ("PATCH", "?fieldManager=test", json!({ "metadata": version })),
        ("DELETE", "", json!({ "preconditions": version })),
    ] {
        let (code, status) = as_admin(&endpoint, method, &format!("{path}{query}"), body).await;
        let expected = "Operation cannot be fulfilled on configmaps \"a\": the object has been modified;";
        assert_eq!(code, 409, "{method}{query}: {status}");
        assert!(
            status["message"].as_str().unwrap().starts_with(expected),
            "{status}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refusals_of_quotas_limit_ranges_and_resizes_have_the_phrases_of_kubernetes() {
    let one = TestMember::new().await;
    let endpoint = endpoint_with_roles(&one).await;
    let sized = |name: &str, resources: Value| json!({ "containers": [{ "name": name, "image": "hello:1", "resources": resources }] });
    let cpu = |request: &str, limit: &str| json!({ "requests": { "cpu": request, "memory": "8Mi" }, "limits": { "cpu": limit, "memory": "8Mi" } });
    let range = |of: &str| json!({ "type": of, "min": { "cpu": "1" }, "max": { "cpu": "8" } });
    for (resource, spec) in [
        ("resourcequotas", json!({ "hard": { "cpu": "4" } })),
        (
            "limitranges",
            json!({ "limits": [range("Container"), range("Pod")] }),
        ),
        ("pods", sized("main", cpu("2", "3"))),
    ] {
        let object = json!({ "metadata": { "name": "a" }, "spec": spec });
        create(&endpoint, &format!("{CORE}/{resource}"), object).await;
    }
    let mut with_storage = cpu("2", "3");
    with_storage["requests"]["ephemeral-storage"] = "1Mi".into();
    for (name, resources, phrase) in [
        (
            "main",
            cpu("5", "6"),
            "forbidden: exceeded quota: a, requested: cpu=3, used: cpu=2, limited: cpu=4",
        ),
        (
            "main",
            cpu("2", "9"),
            "forbidden: maximum cpu usage per Container is 8, but limit is 9",
        ),
        (
            "main",
            cpu("2", "9"),
            "maximum cpu usage per Pod is 8, but limit is 9",
        ),
        (
            "main",
            cpu("5m", "3"),
            "forbidden: minimum cpu usage per Container is 1, but request is 5m",
        ),
        (
            "main",
            cpu("5m", "3"),
            "minimum cpu usage per Pod is 1, but request is 5m",
        ),
        (
            "main",
            cpu("3", "3"),
            "Pod QOS Class may not change as a result of resizing",
        ),
        ("main", json!({}), "resource limits cannot be removed"),
        ("main", with_storage, "only cpu and memory resources are mutable"),
        (
            "other",
            cpu("2", "3"),
            "spec.containers[0].name: Forbidden: containers may not be renamed",
        ),
    ] {
        let patch = json!({ "spec": sized(name, resources) });
        let (_, status) = as_admin(&endpoint, "PATCH", &format!("{CORE}/pods/a/resize"), patch).await;
        assert!(
            status["message"].to_string().contains(phrase),
            "{phrase}: {status}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policies_see_the_default_class_and_the_pull_secrets_of_the_account() {
    let one = TestMember::new().await;
    let endpoint = endpoint_with_roles(&one).await;
    let class = json!({ "provisioner": "example.com/disks",
        "metadata": { "name": "costly", "annotations": { "storageclass.kubernetes.io/is-default-class": "true" } } });
    create(&endpoint, "/apis/storage.k8s.io/v1/storageclasses", class).await;
    let account = json!({ "metadata": { "name": "puller" }, "imagePullSecrets": [{ "name": "registry" }] });
    create(&endpoint, &format!("{CORE}/serviceaccounts"), account).await;
    let rule = json!({ "operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods", "persistentvolumeclaims"] });
    let expression =
        "object.spec.?storageClassName.orValue('') != 'costly' && !has(object.spec.imagePullSecrets)";
    let policy = json!({ "matchConstraints": { "resourceRules": [rule] }, "validations": [{ "expression": expression, "message": "seen" }] });
    let binding = json!({ "policyName": "a", "validationActions": ["Deny"] });
    for (resource, spec) in [("policies", policy), ("policybindings", binding)] {
        let path = format!("/apis/admissionregistration.k8s.io/v1/validatingadmission{resource}");
        create(
            &endpoint,
            &path,
            json!({ "metadata": { "name": "a" }, "spec": spec }),
        )
        .await;
    }
    let claim =
        json!({ "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Mi" } } });
    let pod_with = |field: &str, value: Value| {
        let mut pod = pod(json!({ "name": "a" }));
        pod["spec"][field] = value;
        ("pods", pod)
    };
    for (resource, object) in [
        (
            "persistentvolumeclaims",
            json!({ "metadata": { "name": "a" }, "spec": claim }),
        ),
        pod_with(
            "volumes",
            json!([{ "name": "v", "ephemeral": { "volumeClaimTemplate": { "spec": claim } } }]),
        ),
        pod_with("serviceAccountName", json!("puller")),
    ] {
        let (_, status) = as_admin(&endpoint, "POST", &format!("{CORE}/{resource}"), object).await;
        assert!(
            status["message"].as_str().is_some_and(|it| it.ends_with("seen")),
            "{status}"
        );
    }
    create(&endpoint, &format!("{CORE}/pods"), pod(json!({ "name": "a" }))).await;
}
