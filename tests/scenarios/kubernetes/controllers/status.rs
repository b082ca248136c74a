//! Writes to the `status` subresource.

use serde_json::{Value, json};
use tests::Cluster;
use tests::rest::{KubeClient, PatchType};

use super::{APPS, CORE, Check, condition, items, node_path, pod, wait_ready, workload};

pub(super) const CHECKS: &[Check] = &[
    ("every kind", every_kind_keeps_a_foreign_condition),
    ("reconcilers", reconcilers_restore_their_fields),
    ("apply", apply_removes_only_its_own_conditions),
    ("permission", status_needs_its_own_permission),
    ("pods", pod_status_cannot_lie),
    ("readiness gates", readiness_gate_decides_readiness),
    ("nodes", node_gets_extended_resources_and_cannot_lie),
    ("quota", quota_status_does_not_change_the_limit),
    ("budget", announced_disruption_counts_against_the_budget),
];

fn set_condition(name: &str, status: &str) -> Value {
    json!({ "status": { "conditions": [{ "type": name, "status": status, "reason": "Test", "message": "by a test" }] } })
}

/// Reads the object, edits it and writes it to the status subresource, as a typed client does.
fn update_status(api: &KubeClient, path: &str, edit: impl Fn(&mut Value)) -> tests::rest::Reply {
    let mut object = api.get(&format!("{path}/status")).ok();
    object["metadata"]["resourceVersion"] = "".into();
    edit(&mut object);
    api.put(&format!("{path}/status"), &object)
}

fn every_kind_keeps_a_foreign_condition(_: &Cluster, api: &KubeClient) {
    let idle = json!({ "replicas": 0 });
    let mut job = workload("all", "all", json!({ "suspend": true }));
    job["spec"]["selector"] = Value::Null;
    job["spec"]["template"]["spec"]["restartPolicy"] = "Never".into();
    let mut daemons = workload("all", "all", json!({}));
    daemons["spec"]["template"]["spec"]["nodeSelector"] = json!({ "no": "node" });
    let named = |spec: Value| json!({ "metadata": { "name": "all" }, "spec": spec });
    let backend = json!({ "service": { "name": "all", "port": { "number": 80 } } });
    let target = json!({ "apiVersion": "apps/v1", "kind": "Deployment", "name": "all" });
    let in_group = |group: &str, plural: &str| format!("/apis/{group}/namespaces/default/{plural}");
    let objects = [
        (
            format!("{APPS}/deployments"),
            workload("all", "all", idle.clone()),
        ),
        (
            format!("{APPS}/replicasets"),
            workload("all", "set", idle.clone()),
        ),
        (format!("{APPS}/statefulsets"), workload("all", "all", idle)),
        (format!("{APPS}/daemonsets"), daemons),
        (
            format!("{CORE}/replicationcontrollers"),
            workload(
                "all",
                "all",
                json!({ "replicas": 0, "selector": { "app": "all" } }),
            ),
        ),
        (in_group("batch/v1", "jobs"), job),
        (
            format!("{CORE}/services"),
            named(json!({ "ports": [{ "port": 80 }] })),
        ),
        (
            format!("{CORE}/persistentvolumeclaims"),
            named(
                json!({ "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Mi" } } }),
            ),
        ),
        (
            in_group("policy/v1", "poddisruptionbudgets"),
            named(json!({ "minAvailable": 1 })),
        ),
        (
            in_group("autoscaling/v2", "horizontalpodautoscalers"),
            named(json!({ "scaleTargetRef": target, "maxReplicas": 2 })),
        ),
        ("/api/v1/namespaces".to_owned(), named(json!({}))),
    ];
    for (collection, object) in objects {
        api.post(&collection, &object).ok();
        let path = format!("{collection}/all");
        let mut watch = api.watch(&format!("{collection}?watch=1&fieldSelector=metadata.name%3Dall"));
        let mut patch = set_condition("Patched", "True");
        patch["metadata"] = json!({ "annotations": { "patched": "true" } });
        let patched = api
            .patch(&format!("{path}/status"), PatchType::Strategic, &patch)
            .ok();
        assert_eq!(condition(&patched, "Patched"), "True", "{patched}");
        assert_eq!(patched["metadata"]["annotations"]["patched"], "true", "{patched}");
        watch.wait_until(|event| condition(&event["object"], "Patched") == "True");
        let updated = update_status(api, &path, |object| {
            let conditions = object["status"]["conditions"]
                .as_array_mut()
                .expect("the status has conditions");
            conditions.push(json!({ "type": "Updated", "status": "False", "reason": "Test", "message": "" }));
        });
        let updated = updated.ok();
        assert_eq!(
            [condition(&updated, "Patched"), condition(&updated, "Updated")],
            ["True", "False"]
        );
        assert_eq!(
            updated["metadata"]["generation"],
            patched["metadata"]["generation"]
        );
    }

    // The built-in controller serves this Ingress, so it restores its own addresses.
    let ingresses = in_group("networking.k8s.io/v1", "ingresses");
    api.post(&ingresses, &named(json!({ "defaultBackend": backend })))
        .ok();
    let addresses =
        json!({ "ingress": [{ "ip": "192.0.2.1", "ports": [{ "port": 80, "protocol": "TCP" }] }] });
    let patch = json!({ "status": { "loadBalancer": addresses } });
    let patched = api
        .patch(&format!("{ingresses}/all/status"), PatchType::Merge, &patch)
        .ok();
    assert_eq!(patched["status"]["loadBalancer"], addresses);
    api.wait_until(&format!("{ingresses}/all"), |it| {
        it["status"]["loadBalancer"] != addresses
    });
    api.delete(&format!("{ingresses}/all")).ok();
}

fn reconcilers_restore_their_fields(_: &Cluster, api: &KubeClient) {
    let path = format!("{APPS}/deployments/web");
    api.post(&format!("{APPS}/deployments"), &workload("web", "web", json!({})))
        .ok();
    api.wait_until(&path, |it| it["status"]["availableReplicas"] == 1);
    let mut patch = set_condition("Foreign", "True");
    patch["status"]["readyReplicas"] = 0.into();
    patch["status"]["availableReplicas"] = 0.into();
    patch["spec"] = json!({ "replicas": 5 });
    let patched = api
        .patch(&format!("{path}/status"), PatchType::Merge, &patch)
        .ok();
    assert_eq!(
        (&patched["status"]["readyReplicas"], &patched["spec"]["replicas"]),
        (&Value::Null, &1.into())
    );
    assert_eq!(condition(&patched, "Available"), "");
    let restored = api.wait_until(&path, |it| it["status"]["availableReplicas"] == 1);
    assert_eq!(
        [condition(&restored, "Available"), condition(&restored, "Foreign")],
        ["True"; 2]
    );

    let mut stale = restored;
    stale["metadata"]["resourceVersion"] = patched["metadata"]["resourceVersion"].clone();
    assert_eq!(api.put(&format!("{path}/status"), &stale).code, 409);
    let impossible = json!({ "status": { "readyReplicas": 7 } });
    api.patch(&format!("{path}/status"), PatchType::Merge, &impossible)
        .fails(422, "cannot be greater than status.replicas");
}

fn apply_removes_only_its_own_conditions(_: &Cluster, api: &KubeClient) {
    let service = json!({ "metadata": { "name": "applied" }, "spec": { "ports": [{ "port": 80 }] } });
    api.post(&format!("{CORE}/services"), &service).ok();
    let apply = |manager, name| {
        let mut manifest = set_condition(name, "True");
        manifest["apiVersion"] = "v1".into();
        manifest["kind"] = "Service".into();
        manifest["metadata"] = json!({ "name": "applied" });
        api.apply(&format!("{CORE}/services/applied/status"), manager, &manifest)
            .ok()
    };
    apply("one", "First");
    apply("two", "Other");
    let last = apply("one", "Second");
    assert_eq!(
        ["First", "Other", "Second"].map(|name| condition(&last, name)),
        ["", "True", "True"]
    );
}

fn status_needs_its_own_permission(cluster: &Cluster, api: &KubeClient) {
    cluster.apply(
        "{apiVersion: v1, kind: Service, metadata: {name: guarded}, spec: {ports: [{port: 80}]}}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: {name: reporter},
 rules: [{apiGroups: [''], resources: [services/status], verbs: [patch]}]}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: {name: reporter},
 roleRef: {kind: Role, name: reporter}, subjects: [{kind: User, name: reporter}]}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: {name: editor},
 roleRef: {kind: ClusterRole, name: edit}, subjects: [{kind: User, name: editor}]}",
    );
    let (path, patch) = (format!("{CORE}/services/guarded"), set_condition("Seen", "True"));
    let send = |user, path: &str| api.impersonate(user).patch(path, PatchType::Merge, &patch);
    send("editor", &format!("{path}/status")).fails(403, "services/status");
    send("reporter", &path).fails(403, "services");
    assert_eq!(
        condition(&send("reporter", &format!("{path}/status")).ok(), "Seen"),
        "True"
    );
}

fn pod_status_cannot_lie(_: &Cluster, api: &KubeClient) {
    let mut fenced = pod("fenced", json!({}));
    fenced["metadata"]["annotations"] = json!({ "bulkhead.io/at-most-once": "true" });
    api.post(&format!("{CORE}/pods"), &fenced).ok();
    let running = wait_ready(api, "fenced");
    let path = format!("{CORE}/pods/fenced");
    let patch = |patch: Value| api.patch(&format!("{path}/status"), PatchType::Strategic, &patch);
    let exited = json!([{ "name": "main", "state": { "terminated": { "exitCode": 0 } } }]);
    for (lie, field) in [
        (json!({ "status": { "phase": "Succeeded" } }), "status.phase"),
        (json!({ "status": { "podIP": "192.0.2.9" } }), "status.podIP"),
        (json!({ "status": { "hostIP": "192.0.2.9" } }), "status.hostIP"),
        (
            json!({ "status": { "containerStatuses": exited } }),
            "status.containerStatuses",
        ),
        (set_condition("Isolated", "False"), "Isolated"),
        (
            json!({ "metadata": { "labels": { "app": "web" } } }),
            "metadata.labels",
        ),
        (
            json!({ "metadata": { "annotations": { "bulkhead.io/at-most-once": null } } }),
            "at-most-once",
        ),
    ] {
        patch(lie).fails(422, field);
    }
    let noted = patch(json!({ "status": { "reason": "Test", "message": "noted", "podIP": null } })).ok();
    assert_eq!(noted["status"]["message"], "noted");
    assert_eq!(noted["status"]["podIP"], running["status"]["podIP"]);
    let unready = update_status(api, &path, |pod| {
        let conditions = pod["status"]["conditions"]
            .as_array_mut()
            .expect("the status has conditions");
        let ready = conditions
            .iter_mut()
            .filter(|it| it["type"] == "Ready" || it["type"] == "ContainersReady");
        ready.for_each(|it| it["status"] = "False".into());
    });
    assert_eq!(condition(&unready.ok(), "Ready"), "False");

    // The pod holds its resources and its fence until its node has stopped it.
    let failing = patch(json!({ "status": { "phase": "Failed" } })).ok();
    assert_eq!(failing["status"]["phase"], "Running");
    let failed = api.wait_until(&path, |pod| pod["status"]["phase"] == "Failed");
    assert!(
        failed["status"]["containerStatuses"][0]["state"]["terminated"].is_object(),
        "{failed}"
    );
}

fn readiness_gate_decides_readiness(_: &Cluster, api: &KubeClient) {
    let gate = "example.com/registered";
    let gated = pod("gated", json!({ "readinessGates": [{ "conditionType": gate }] }));
    api.post(&format!("{CORE}/pods"), &gated).ok();
    let path = format!("{CORE}/pods/gated");
    let started = api.wait_until(&path, |pod| condition(pod, "ContainersReady") == "True");
    assert_eq!(condition(&started, "Ready"), "False");
    let set = |name, status| {
        api.patch(
            &format!("{path}/status"),
            PatchType::Strategic,
            &set_condition(name, status),
        )
    };
    set("Ready", "True").fails(422, "readinessGates");
    assert_eq!(condition(&set(gate, "True").ok(), "Ready"), "True");

    // A new image makes the agent report a whole new status.
    let restart =
        json!({ "spec": { "containers": [{ "name": "main", "image": "docker.io/library/hello:1" }] } });
    api.patch(&path, PatchType::Strategic, &restart).ok();
    let reported = api.wait_until(&path, |pod| pod["status"]["observedGeneration"] == 2);
    assert_eq!(condition(&reported, gate), "True");
    assert_eq!(condition(&set(gate, "False").ok(), "Ready"), "False");
}

fn node_gets_extended_resources_and_cannot_lie(_: &Cluster, api: &KubeClient) {
    let path = format!("{}/status", node_path(api));
    let patch = |patch: Value| api.patch(&path, PatchType::Strategic, &patch);
    for (lie, field) in [
        (
            json!({ "status": { "allocatable": { "memory": "1Pi" } } }),
            "status.allocatable[memory]",
        ),
        (
            json!({ "status": { "addresses": [{ "type": "InternalIP", "address": "192.0.2.9" }] } }),
            "status.addresses",
        ),
        (set_condition("Ready", "Unknown"), "Ready"),
        (
            json!({ "status": { "capacity": { "example.com/dongle": "500m" } } }),
            "integer",
        ),
    ] {
        patch(lie).fails(422, field);
    }
    let mut wanting = pod("dongle", json!({}));
    wanting["spec"]["containers"][0]["resources"] = json!({ "limits": { "example.com/dongle": "1" } });
    api.post(&format!("{CORE}/pods"), &wanting).ok();
    api.wait_until(&format!("{CORE}/pods/dongle"), |pod| {
        condition(pod, "PodScheduled") == "False"
    });
    let added = patch(json!({ "status": { "capacity": { "example.com/dongle": "1" } } })).ok();
    assert_eq!(added["status"]["allocatable"]["example.com/dongle"], "1");
    wait_ready(api, "dongle");
    update_status(api, &node_path(api), |_| {}).ok();
    let removed = patch(json!({ "status": { "capacity": { "example.com/dongle": null } } })).ok();
    assert_eq!(
        removed["status"]["allocatable"]["example.com/dongle"],
        Value::Null
    );
}

fn quota_status_does_not_change_the_limit(_: &Cluster, api: &KubeClient) {
    api.post(
        "/api/v1/namespaces",
        &json!({ "metadata": { "name": "limited" } }),
    )
    .ok();
    let base = "/api/v1/namespaces/limited";
    let quota = json!({ "metadata": { "name": "none" }, "spec": { "hard": { "services": "0" } } });
    api.post(&format!("{base}/resourcequotas"), &quota).ok();
    let lie = json!({ "hard": { "services": "9" }, "used": { "services": "5" } });
    let path = format!("{base}/resourcequotas/none");
    let patched = api
        .patch(
            &format!("{path}/status"),
            PatchType::Merge,
            &json!({ "status": lie }),
        )
        .ok();
    assert_eq!(patched["status"], lie);
    let service = json!({ "metadata": { "name": "one" }, "spec": { "ports": [{ "port": 80 }] } });
    api.post(&format!("{base}/services"), &service)
        .fails(403, "exceeded quota");
    assert_eq!(api.get(&path).ok()["status"]["hard"]["services"], "0");
}

fn announced_disruption_counts_against_the_budget(_: &Cluster, api: &KubeClient) {
    let budgets = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";
    let spec = json!({ "minAvailable": 1, "selector": { "matchLabels": { "app": "pair" } } });
    api.post(budgets, &json!({ "metadata": { "name": "pair" }, "spec": spec }))
        .ok();
    api.post(
        &format!("{APPS}/replicasets"),
        &workload("pair", "pair", json!({ "replicas": 2 })),
    )
    .ok();
    let path = format!("{budgets}/pair");
    api.wait_until(&path, |it| it["status"]["disruptionsAllowed"] == 1);
    let pods = api.get(&format!("{CORE}/pods?labelSelector=app%3Dpair")).ok();
    let [first, second] = [0, 1].map(|index| items(&pods)[index]["metadata"].clone());
    let [first_name, second_name] =
        [&first, &second].map(|meta| meta["name"].as_str().expect("a pod has a name"));
    let disrupted = json!({ first_name: first["creationTimestamp"] });
    let patch = json!({ "status": { "disruptedPods": disrupted, "disruptionsAllowed": 9 } });
    api.patch(&format!("{path}/status"), PatchType::Merge, &patch)
        .ok();
    let eviction =
        json!({ "apiVersion": "policy/v1", "kind": "Eviction", "metadata": { "name": second_name } });
    assert_eq!(
        api.post(&format!("{CORE}/pods/{second_name}/eviction"), &eviction)
            .code,
        429
    );
    let counted = api.wait_until(&path, |it| it["status"]["disruptionsAllowed"] == 0);
    assert_eq!(counted["status"]["disruptedPods"], disrupted);
}
