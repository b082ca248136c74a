//! ReplicaSets, ControllerRevisions, the garbage collector and generated endpoints.

use serde_json::{Value, json};
use tests::Cluster;
use tests::rest::{KubeClient, PatchType};

use super::{APPS, CORE, Check, items, node_path, pod, wait_ready, workload};

pub(super) const CHECKS: &[Check] = &[
    ("replica set", replica_set_adopts_scales_and_releases),
    ("deployment", deployment_adopts_and_releases_replica_sets),
    ("revisions", daemon_set_revision_has_the_form_of_kubernetes),
    ("foreign revisions", revision_stores_any_object),
    ("missing owner", object_with_a_missing_owner_is_collected),
    ("slices", deleted_slice_is_recreated),
    ("host port", pod_with_node_name_fails_on_a_taken_host_port),
];

fn owner(object: &Value) -> &Value {
    &object["metadata"]["ownerReferences"][0]["name"]
}

fn replica_set_adopts_scales_and_releases(_: &Cluster, api: &KubeClient) {
    api.post(&format!("{CORE}/pods"), &pod("stray", json!({}))).ok();
    api.post(
        &format!("{APPS}/replicasets"),
        &workload("set", "stray", json!({})),
    )
    .ok();
    let (set, stray) = (format!("{APPS}/replicasets/set"), format!("{CORE}/pods/stray"));
    api.wait_until(&stray, |pod| owner(pod) == "set");
    let scaled = api.patch(
        &format!("{set}/scale"),
        PatchType::Strategic,
        &json!({ "spec": { "replicas": 2 } }),
    );
    assert_eq!(scaled.ok()["spec"]["replicas"], 2);
    api.wait_until(&set, |set| set["status"]["readyReplicas"] == 2);
    api.patch(
        &stray,
        PatchType::Merge,
        &json!({ "metadata": { "labels": { "app": "free" } } }),
    )
    .ok();
    api.wait_until(&stray, |pod| owner(pod).is_null());
    let pods = format!("{CORE}/pods?labelSelector=app%3Dstray");
    api.wait_until(&pods, |pods| items(pods).len() == 2);
    api.delete(&format!("{APPS}/replicasets?labelSelector=app%3Dstray"))
        .ok();
    api.wait_until(&pods, |pods| items(pods).is_empty());
    api.get(&stray).ok();
}

fn deployment_adopts_and_releases_replica_sets(_: &Cluster, api: &KubeClient) {
    let mut old = workload("old", "web", json!({}));
    old["metadata"]["annotations"] = json!({ "deployment.kubernetes.io/revision": "41" });
    old["spec"]["template"]["spec"]["hostname"] = "old".into();
    api.post(&format!("{APPS}/replicasets"), &old).ok();
    api.post(
        &format!("{APPS}/deployments"),
        &workload("web", "web", json!({ "minReadySeconds": 1 })),
    )
    .ok();
    let path = format!("{APPS}/replicasets/old");
    let replaced = api.wait_until(&path, |set| set["spec"]["replicas"] == 0);
    assert_eq!(
        (owner(&replaced), &replaced["spec"]["minReadySeconds"]),
        (&"web".into(), &Value::Null)
    );
    let deployment = api.get(&format!("{APPS}/deployments/web")).ok();
    assert_eq!(
        deployment["metadata"]["annotations"]["deployment.kubernetes.io/revision"],
        "42"
    );
    api.patch(
        &path,
        PatchType::Merge,
        &json!({ "metadata": { "labels": { "app": "other" } } }),
    )
    .ok();
    api.wait_until(&path, |set| owner(set).is_null());
}

fn daemon_set_revision_has_the_form_of_kubernetes(_: &Cluster, api: &KubeClient) {
    let daemons = api
        .post(
            &format!("{APPS}/daemonsets"),
            &workload("agent", "agent", json!({})),
        )
        .ok();
    let pods = api.wait_until(&format!("{CORE}/pods?labelSelector=app%3Dagent"), |it| {
        items(it).len() == 1
    });
    let list = format!("{APPS}/controllerrevisions?labelSelector=app%3Dagent");
    let revision = items(&api.get(&list).ok())[0].clone();
    let hash = |object: &Value| object["metadata"]["labels"]["controller-revision-hash"].clone();
    assert!(
        hash(&revision).is_string() && hash(&revision) == hash(&items(&pods)[0]),
        "{revision}"
    );
    let mut template = daemons["spec"]["template"].clone();
    template["$patch"] = "replace".into();
    template["spec"]["containers"][0]["resources"] = json!({});
    assert_eq!(revision["data"], json!({ "spec": { "template": template } }));

    // A copy with a higher number becomes the DaemonSet's revision, so deleting the original creates no third one.
    let path = format!(
        "{APPS}/controllerrevisions/{}",
        revision["metadata"]["name"]
            .as_str()
            .expect("an object has a name")
    );
    let patched = api.patch(
        &path,
        PatchType::Strategic,
        &json!({ "metadata": { "labels": { "seen": "yes" } } }),
    );
    assert_eq!(patched.ok()["data"], revision["data"]);
    let meta = &revision["metadata"];
    let meta = json!({ "name": "agent-copy", "labels": { "app": "agent" }, "ownerReferences": meta["ownerReferences"] });
    let copy = json!({ "metadata": meta, "data": revision["data"], "revision": 2 });
    api.post(&format!("{APPS}/controllerrevisions"), &copy).ok();
    api.delete(&path).ok();
    let change = json!({ "spec": { "template": { "spec": { "terminationGracePeriodSeconds": 1 } } } });
    api.patch(&format!("{APPS}/daemonsets/agent"), PatchType::Strategic, &change)
        .ok();
    api.wait_until(&list, |list| {
        let mut numbers: Vec<_> = items(list).iter().map(|it| it["revision"].as_i64()).collect();
        numbers.sort_unstable();
        numbers == [Some(2), Some(3)]
    });
}

fn revision_stores_any_object(_: &Cluster, api: &KubeClient) {
    let template =
        json!({ "$patch": "replace", "spec": { "containers": [{ "name": "a", "futureField": 1 }] } });
    let all = [
        json!({ "replicas": [1, null], "raw": true }),
        json!({ "spec": { "template": template } }),
    ];
    for (index, data) in all.into_iter().enumerate() {
        let name = format!("foreign-{index}");
        let revision = json!({ "metadata": { "name": name }, "data": data, "revision": 1 });
        assert_eq!(
            api.post(&format!("{APPS}/controllerrevisions"), &revision).ok()["data"],
            data
        );
        let patch = |patch: Value| {
            api.patch(
                &format!("{APPS}/controllerrevisions/{name}"),
                PatchType::Merge,
                &patch,
            )
        };
        assert_eq!(patch(json!({ "revision": 2 })).ok()["data"], data);
        patch(json!({ "data": { "other": 1 } })).fails(422, "data");
    }
}

fn object_with_a_missing_owner_is_collected(_: &Cluster, api: &KubeClient) {
    let create = |api_version: &str, kind: &str| {
        let uid = "00000000-0000-4000-8000-000000000000";
        let owner = json!({ "apiVersion": api_version, "kind": kind, "name": "gone", "uid": uid });
        let map = json!({ "metadata": { "name": "orphan", "ownerReferences": [owner] } });
        api.post(&format!("{CORE}/configmaps"), &map)
    };
    let created = create("apps/v1", "Deployment");
    created.ok();
    assert!(
        created.warnings().concat().contains("garbage collector"),
        "{created}"
    );
    api.wait_deleted(&format!("{CORE}/configmaps/orphan"));
    let kept = create("example.com/v1", "Unknown");
    kept.ok();
    assert!(kept.warnings().concat().contains("no CRD"), "{kept}");
    api.delete(&format!("{CORE}/configmaps/orphan")).ok();
}

fn deleted_slice_is_recreated(_: &Cluster, api: &KubeClient) {
    let slices = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
    let spec = json!({ "selector": { "app": "none" }, "ports": [{ "port": 80 }] });
    api.post(
        &format!("{CORE}/services"),
        &json!({ "metadata": { "name": "empty" }, "spec": spec }),
    )
    .ok();
    let mut watch = api.watch(&format!(
        "{slices}?watch=1&labelSelector=kubernetes.io/service-name%3Dempty"
    ));
    let slice = watch.wait_until(|event| event["type"] == "ADDED")["object"].clone();
    assert!(slice["ports"].as_array().is_none_or(Vec::is_empty), "{slice}");
    api.delete(&format!(
        "{slices}/{}",
        slice["metadata"]["name"].as_str().expect("an object has a name")
    ))
    .ok();
    let uid = |event: Value| event["object"]["metadata"]["uid"].clone();
    assert_eq!(
        uid(watch.wait_until(|event| event["type"] == "DELETED")),
        slice["metadata"]["uid"]
    );
    assert_ne!(
        uid(watch.wait_until(|event| event["type"] == "ADDED")),
        slice["metadata"]["uid"]
    );

    let endpoints = json!([{ "addresses": ["192.0.2.1", "192.0.2.2"] }]);
    let manual = json!({ "metadata": { "name": "manual" }, "addressType": "IPv4", "endpoints": endpoints });
    assert_eq!(
        api.post(slices, &manual).ok()["endpoints"][0]["addresses"],
        endpoints[0]["addresses"]
    );
}

fn pod_with_node_name_fails_on_a_taken_host_port(_: &Cluster, api: &KubeClient) {
    let node = api.get(&node_path(api)).ok()["metadata"]["name"].clone();
    let create = |name| {
        let mut pod = pod(name, json!({ "nodeName": node }));
        pod["spec"]["containers"][0]["ports"] = json!([{ "containerPort": 80, "hostPort": 21017 }]);
        api.post(&format!("{CORE}/pods"), &pod).ok();
    };
    create("holder");
    wait_ready(api, "holder");
    create("late");
    let failed = api.wait_until(&format!("{CORE}/pods/late"), |pod| {
        pod["status"]["phase"] == "Failed"
    });
    assert_eq!(failed["status"]["reason"], "NodePorts");
}
