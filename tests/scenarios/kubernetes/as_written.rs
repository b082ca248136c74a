//! Objects read back as their clients wrote them, implied values follow their cause, and OpenAPI describes every kind.

mod openapi;

use std::panic::{AssertUnwindSafe, catch_unwind};

use serde_json::{Value, json};
use tests::rest::{KubeClient, PatchType};
use tests::{Cluster, can_run};

const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const PODS: &str = "/api/v1/namespaces/default/pods";
const SPEC: &str = "/spec/template/spec";

type Check = (&'static str, fn(&Cluster, &KubeClient));

const CHECKS: [Check; 8] = [
    ("implied values", check_implied_values),
    ("spellings", check_spellings),
    ("job", check_job),
    ("generation", check_generation),
    ("scheduling gates", check_scheduling_gates),
    ("strict decoding", check_strict_decoding),
    ("built-in definitions", openapi::check_built_in),
    ("custom definitions", openapi::check_custom),
];

#[test]
fn objects_read_back_as_written() {
    if !can_run("objects_read_back_as_written", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    let api = KubeClient::admin(&cluster);
    let fails = |(_, check): &&Check| catch_unwind(AssertUnwindSafe(|| check(&cluster, &api))).is_err();
    let failed: Vec<&str> = CHECKS.iter().filter(fails).map(|(name, _)| *name).collect();
    assert!(failed.is_empty(), "failed checks: {failed:?}");
}

/// Returns a pod spec that no node matches. `container` adds fields to its only container.
fn pod_spec(mut container: Value) -> Value {
    (container["name"], container["image"]) = ("main".into(), "hello:1".into());
    json!({ "containers": [container], "nodeSelector": { "none": "matches" } })
}

fn deployment(name: &str, container: Value) -> Value {
    let template = json!({ "metadata": { "labels": { "app": name } }, "spec": pod_spec(container) });
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": name },
        "spec": { "selector": { "matchLabels": { "app": name } }, "template": template },
    })
}

fn container_patch(container: Value) -> Value {
    json!({ "spec": { "template": { "spec": pod_spec(container) } } })
}

/// Returns the pod spec as `ctl` and the agents see it.
fn effective(cluster: &Cluster, name: &str) -> Value {
    cluster.get(&format!("deployment/{name}"))["spec"]["template"]["spec"].take()
}

fn check_implied_values(cluster: &Cluster, api: &KubeClient) {
    let container = |privileged: bool, limit: &str| json!({ "securityContext": { "privileged": privileged }, "resources": { "limits": { "memory": limit } } });
    let path = format!("{DEPLOYMENTS}/web");
    let created = api
        .post(DEPLOYMENTS, &deployment("web", container(false, "1Gi")))
        .ok();
    let shown = created.pointer(SPEC).expect("a pod spec");
    assert_eq!(
        (&shown["hostUsers"], &shown["securityContext"]),
        (&Value::Null, &json!({}))
    );
    assert_eq!(
        shown["containers"][0]["securityContext"],
        json!({ "privileged": false })
    );
    assert_eq!(
        shown["containers"][0]["resources"],
        json!({ "limits": { "memory": "1Gi" } })
    );
    let isolated = effective(cluster, "web");
    assert_eq!(isolated["hostUsers"], false);

    let writes: [(&str, &dyn Fn(Value)); 4] = [
        ("patch", &|new| {
            drop(api.patch(&path, PatchType::Strategic, &container_patch(new)).ok())
        }),
        ("apply", &|new| {
            drop(api.force_apply(&path, "test", &deployment("web", new)).ok())
        }),
        ("ctl apply", &|new| {
            drop(cluster.apply(&deployment("web", new).to_string()))
        }),
        ("ctl patch", &|new| {
            cluster.ctl_ok(&["patch", "deployment/web", "-p", &container_patch(new).to_string()]);
        }),
    ];
    for (name, write) in writes {
        write(container(true, "2Gi"));
        let open = effective(cluster, "web");
        assert_eq!(open["hostUsers"], true, "{name}");
        assert_eq!(
            open["containers"][0]["resources"]["requests"]["memory"], "2Gi",
            "{name}"
        );
        write(container(false, "1Gi"));
        assert_eq!(effective(cluster, "web"), isolated, "{name}");
    }
}

/// Spelling out a value that is implied anyway is visible in the Deployment and its ReplicaSet, and starts no rollout.
fn check_spellings(cluster: &Cluster, api: &KubeClient) {
    let path = format!("{DEPLOYMENTS}/spelled");
    let sets = "/apis/apps/v1/namespaces/default/replicasets?labelSelector=app%3Dspelled";
    api.post(DEPLOYMENTS, &deployment("spelled", json!({}))).ok();
    let first = api.wait_until(sets, |list| list["items"][0].is_object());

    let security = json!({ "allowPrivilegeEscalation": false });
    let mut change = container_patch(json!({ "securityContext": security }));
    change["spec"]["template"]["spec"]["enableServiceLinks"] = true.into();
    let is_spelled = |object: &Value| {
        let spec = &object["spec"]["template"]["spec"];
        spec["enableServiceLinks"] == true && spec["containers"][0]["securityContext"] == security
    };
    assert!(is_spelled(&api.patch(&path, PatchType::Strategic, &change).ok()));
    let second = api.wait_until(sets, |list| is_spelled(&list["items"][0]));
    assert_eq!(second["items"].as_array().map(Vec::len), Some(1));
    assert_eq!(
        second["items"][0]["metadata"]["uid"],
        first["items"][0]["metadata"]["uid"]
    );

    cluster.ctl_ok(&["scale", "deployment/spelled", "--replicas", "2"]);
    cluster.ctl_ok(&["set", "image", "deployment/spelled", "main=hello:2"]);
    assert!(is_spelled(&api.get(&path).ok()));
    let pods = format!("{PODS}?labelSelector=app%3Dspelled");
    api.wait_until(&pods, |list| {
        let mut pods = list["items"].as_array().into_iter().flatten();
        pods.any(|pod| pod["spec"]["containers"][0]["securityContext"] == security)
    });
    cluster.ctl_ok(&["rollout", "undo", "deployment/spelled"]);
    let restored = api.get(&path).ok();
    let spec = restored.pointer(SPEC).expect("a pod spec");
    assert!(is_spelled(&restored) && spec["hostUsers"].is_null(), "{restored}");
    assert_eq!(spec["containers"][0]["image"], "hello:1");
}

/// Terraform replaces a Job whose template reads back differently, which runs the Job again.
fn check_job(_: &Cluster, api: &KubeClient) {
    let jobs = "/apis/batch/v1/namespaces/default/jobs";
    let mut spec = pod_spec(json!({}));
    (spec["restartPolicy"], spec["enableServiceLinks"]) = ("Never".into(), true.into());
    let job =
        json!({ "metadata": { "name": "once" }, "spec": { "suspend": true, "template": { "spec": spec } } });
    let created = api.post(jobs, &job).ok();
    let shown = created.pointer(SPEC).expect("a pod spec");
    assert_eq!(
        (&shown["enableServiceLinks"], &shown["securityContext"]),
        (&json!(true), &json!({}))
    );
    assert!(shown["containers"][0]["securityContext"].is_null());

    let mut read = created.clone();
    read["metadata"]["resourceVersion"] = Value::Null;
    let written_back = api.put(&format!("{jobs}/once"), &read).ok();
    assert_eq!(written_back["spec"], created["spec"]);
    assert_eq!(written_back["metadata"]["generation"], 1);
}

fn check_generation(_: &Cluster, api: &KubeClient) {
    let policies = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";
    let spec = |app: &str| json!({ "podSelector": { "matchLabels": { "app": app } } });
    let created = api
        .post(
            policies,
            &json!({ "metadata": { "name": "a" }, "spec": spec("one") }),
        )
        .ok();
    assert_eq!(created["metadata"]["generation"], 1);
    for (change, generation) in [
        (json!({ "metadata": { "labels": { "a": "b" } } }), 1),
        (json!({ "spec": spec("two") }), 2),
    ] {
        let changed = api
            .patch(&format!("{policies}/a"), PatchType::Merge, &change)
            .ok();
        assert_eq!(changed["metadata"]["generation"], generation);
    }
}

fn check_scheduling_gates(_: &Cluster, api: &KubeClient) {
    let path = format!("{PODS}/gated");
    let spec = json!({ "containers": pod_spec(json!({}))["containers"], "schedulingGates": [{ "name": "example.com/quota" }] });
    api.post(PODS, &json!({ "metadata": { "name": "gated" }, "spec": spec }))
        .ok();
    let gated = api.wait_until(&path, |pod| {
        pod["status"]["conditions"][0]["reason"] == "SchedulingGated"
    });
    assert!(gated["spec"]["nodeName"].is_null());
    let another = json!({ "spec": { "schedulingGates": [{ "name": "example.com/other" }] } });
    api.patch(&path, PatchType::Strategic, &another)
        .fails(422, "only deletion is allowed");
    let release =
        json!({ "spec": { "schedulingGates": null, "nodeSelector": { "kubernetes.io/os": "linux" } } });
    // `pods/resize` has a permission of its own, which must not release a pod.
    api.patch(&format!("{path}/resize"), PatchType::Merge, &release)
        .fails(422, "spec.schedulingGates");
    api.patch(&path, PatchType::Merge, &release).ok();
    api.wait_until(&path, |pod| pod["spec"]["nodeName"].is_string());
}

/// Kubernetes, test/e2e/apimachinery/field_validation.go: clients match these phrases.
fn check_strict_decoding(_: &Cluster, api: &KubeClient) {
    let post = |query: &str, fields: &str| {
        let body = deployment("strict", json!({})).to_string();
        let body = body.replacen(r#""selector""#, &format!(r#"{fields}, "selector""#), 1);
        let path = format!("{DEPLOYMENTS}?dryRun=All{query}");
        api.send(
            "POST",
            &path,
            &[("content-type", "application/json")],
            body.into_bytes(),
        )
    };
    let twice = r#""replicas": 2, "replicas": 3"#;
    post("&fieldValidation=Strict", &format!(r#""size": 1, {twice}"#)).fails(
        400,
        r#"strict decoding error: unknown field "spec.size", duplicate field "spec.replicas""#,
    );
    assert_eq!(post("", twice).ok()["spec"]["replicas"], 3);
    post("", r#""replica": 1"#).fails(400, r#"unknown field "spec.replica"; did you mean `replicas`?"#);
    post("", r#""replicas": "two""#).fails(400, "cannot be handled as a Deployment");

    let path = format!("{DEPLOYMENTS}/strict?fieldManager=test&fieldValidation=Strict");
    let yaml = [("content-type", "application/apply-patch+yaml")];
    let reply = api.send(
        "PATCH",
        &path,
        &yaml,
        b"spec:\n  paused: true\n  paused: false\n".to_vec(),
    );
    reply.fails(400, r#"line 3: key "paused" already set in map"#);
}
