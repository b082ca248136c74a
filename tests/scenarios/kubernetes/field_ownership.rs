//! `managedFields` and server-side apply through the Kubernetes API, and switching between `ctl`, kubectl and Helm.

use serde_json::{Value, json};
use tests::rest::{KubeClient, PatchType};
use tests::{Cluster, Release, Tools, can_run};

const CORE: &str = "/api/v1/namespaces/default";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

#[test]
fn every_write_records_its_field_manager() {
    if !can_run("every_write_records_its_field_manager", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    let api = KubeClient::admin(&cluster);
    check_updates(&api);
    check_scale(&api);
    check_status(&api);
    check_custom_resource(&api);
    check_operator_writes(&api);
    check_pods(&cluster, &api);
}

/// Returns each entry as `MANAGER OPERATION SUBRESOURCE`.
fn managers(object: &Value) -> Vec<String> {
    let entries = object["metadata"]["managedFields"]
        .as_array()
        .into_iter()
        .flatten();
    let words = |entry: &Value| {
        Vec::from_iter(
            ["manager", "operation", "subresource"]
                .iter()
                .filter_map(|name| entry[name].as_str()),
        )
        .join(" ")
    };
    let mut managers: Vec<String> = entries.map(words).collect();
    managers.sort();
    managers
}

fn version(object: &Value) -> &Value {
    &object["metadata"]["resourceVersion"]
}

fn deployment(name: &str, replicas: u32, context: &Value) -> Value {
    let container = json!({ "name": "main", "image": "hello:1", "securityContext": context });
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": name },
        "spec": {
            "replicas": replicas, "selector": { "matchLabels": { "app": name } },
            "template": { "metadata": { "labels": { "app": name } }, "spec": { "containers": [container] } },
        },
    })
}

fn config_map(name: &str, data: Value) -> Value {
    json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": name }, "data": data })
}

fn check_updates(api: &KubeClient) {
    let path = format!("{CORE}/configmaps/a");
    let operator = api.with_header("user-agent", "operator/v1 (linux)");
    let created = operator
        .post(
            &format!("{CORE}/configmaps"),
            &config_map("a", json!({ "a": "1", "b": "1" })),
        )
        .ok();
    assert_eq!(managers(&created), ["operator Update"]);
    assert_eq!(version(&operator.put(&path, &created).ok()), version(&created));
    let manifest = config_map("a", json!({ "a": "2", "b": "2" }));
    let expected =
        "Apply failed with 2 conflicts: conflicts with \"operator\" using v1:\n- .data.a\n- .data.b";
    let status = api.apply(&path, "ann", &manifest).fails(409, "");
    assert_eq!(status["message"], expected);
    assert_eq!(status["details"]["causes"][0]["reason"], "FieldManagerConflict");
    let forced = api.force_apply(&path, "ann", &manifest).ok();
    assert_eq!(
        version(&api.apply(&path, "ann", &manifest).ok()),
        version(&forced)
    );
    api.apply(&path, "ann", &forced)
        .fails(400, "managedFields must be nil");
    let generated = json!({ "metadata": { "generateName": "a-" } });
    let preview = api
        .post(&format!("{CORE}/configmaps?dryRun=All"), &generated)
        .ok();
    assert_eq!(
        (&preview["metadata"]["generateName"], version(&preview)),
        (&json!("a-"), &Value::Null)
    );
    let reset = json!({ "metadata": { "managedFields": [{}] } });
    assert_eq!(
        managers(&api.patch(&path, PatchType::Merge, &reset).ok()),
        [""; 0]
    );
}

fn check_scale(api: &KubeClient) {
    let path = format!("{DEPLOYMENTS}/scaled");
    let mut manifest = deployment("scaled", 0, &json!({}));
    manifest["spec"]["paused"] = true.into();
    api.apply(&path, "ann", &manifest).ok();
    let scale = |replicas: u32| json!({ "apiVersion": "autoscaling/v1", "kind": "Scale", "spec": { "replicas": replicas } });
    api.patch(
        &format!("{path}/scale?fieldManager=bob"),
        PatchType::Merge,
        &scale(2),
    )
    .ok();
    let refused = api.apply(&path, "ann", &manifest).fails(409, "");
    assert_eq!(
        refused["message"],
        r#"Apply failed with 1 conflict: conflict with "bob" with subresource "scale" using apps/v1: .spec.replicas"#
    );
    api.apply(&format!("{path}/scale"), "cyd", &scale(0))
        .fails(409, "bob");
    api.force_apply(&format!("{path}/scale"), "cyd", &scale(0)).ok();
    assert_eq!(managers(&api.get(&path).ok()), ["ann Apply", "cyd Apply scale"]);
}

fn check_status(api: &KubeClient) {
    let path = format!("{CORE}/services/a");
    let mut service = json!({ "apiVersion": "v1", "kind": "Service", "spec": { "ports": [{ "port": 80 }] } });
    api.apply(&path, "ann", &service).ok();
    let condition = json!({ "type": "Seen", "status": "True", "reason": "Test", "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z" });
    service["spec"]["ports"][0]["port"] = 81.into();
    service["status"] = json!({ "conditions": [condition] });
    let written = api.apply(&format!("{path}/status"), "bob", &service).ok();
    assert_eq!(written["spec"]["ports"][0]["port"], 80);
    assert_eq!(written["status"]["conditions"][0]["type"], "Seen");
    assert_eq!(managers(&written), ["ann Apply", "bob Apply status"]);
    assert_eq!(
        version(&api.apply(&format!("{path}/status"), "bob", &service).ok()),
        version(&written)
    );
    service["status"] = Value::Null;
    let withdrawn = api.apply(&format!("{path}/status"), "bob", &service).ok();
    assert!(!withdrawn["status"].to_string().contains("Seen"), "{withdrawn}");
}

fn check_custom_resource(api: &KubeClient) {
    let parts = json!({
        "type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
        "items": { "type": "object", "required": ["name"], "properties": { "name": { "type": "string" } } },
    });
    let half = json!({ "type": "object", "properties": { "size": { "type": "integer" }, "parts": parts } });
    let definition = json!({
        "metadata": { "name": "widgets.example.com" },
        "spec": {
            "group": "example.com", "scope": "Namespaced", "names": { "kind": "Widget", "plural": "widgets" },
            "versions": [{
                "name": "v1", "served": true, "storage": true,
                "subresources": { "status": {}, "scale": { "specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size" } },
                "schema": { "openAPIV3Schema": { "type": "object", "properties": { "spec": half, "status": half } } },
            }],
        },
    });
    api.post(
        "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
        &definition,
    )
    .ok();
    let path = "/apis/example.com/v1/namespaces/default/widgets/a";
    let widget =
        |part: &str, value: Value| json!({ "apiVersion": "example.com/v1", "kind": "Widget", part: value });
    for (part, path) in [("spec", path.to_owned()), ("status", format!("{path}/status"))] {
        api.apply(
            &path,
            "ann",
            &widget(part, json!({ "size": 1, "parts": [{ "name": "x" }] })),
        )
        .ok();
        api.apply(&path, "bob", &widget(part, json!({ "parts": [{ "name": "y" }] })))
            .ok();
        api.apply(&path, "bob", &widget(part, json!({ "size": 2 })))
            .fails(409, &format!(".{part}.size"));
        let applied = api.apply(&path, "ann", &widget(part, json!({ "size": 1 }))).ok();
        assert_eq!(applied[part], json!({ "size": 1, "parts": [{ "name": "y" }] }));
    }
    api.apply(path, "ann", &widget("unknown", json!(1)))
        .fails(500, ".unknown: field not declared in schema");
    let scale = |replicas: u32| json!({ "spec": { "replicas": replicas } });
    api.patch(
        &format!("{path}/scale?fieldManager=cyd"),
        PatchType::Merge,
        &scale(3),
    )
    .ok();
    api.apply(path, "ann", &widget("spec", json!({ "size": 1 })))
        .fails(409, "cyd");
    api.apply(&format!("{path}/scale"), "dan", &scale(4))
        .fails(409, "cyd");
    assert_eq!(
        api.force_apply(&format!("{path}/scale"), "dan", &scale(4)).ok()["spec"]["replicas"],
        4
    );
}

/// Operators write objects whose owner was just deleted, and objects that are terminating.
fn check_operator_writes(api: &KubeClient) {
    let mut orphan = config_map("orphan", json!({}));
    orphan["metadata"]["ownerReferences"] =
        json!([{ "apiVersion": "v1", "kind": "ConfigMap", "name": "gone", "uid": "1234" }]);
    api.post(&format!("{CORE}/configmaps"), &orphan).ok();
    api.wait_deleted(&format!("{CORE}/configmaps/orphan"));

    let path = format!("{CORE}/configmaps/kept");
    let mut kept = config_map("kept", json!({ "a": "1" }));
    kept["metadata"]["finalizers"] = json!(["example.com/keep"]);
    api.apply(&path, "ann", &kept).ok();
    api.delete(&path).ok();
    kept["data"]["a"] = "2".into();
    assert_eq!(api.apply(&path, "ann", &kept).ok()["data"]["a"], "2");
    api.apply(&path, "ann", &config_map("kept", json!({}))).ok();
    api.wait_deleted(&path);
}

fn check_pods(cluster: &Cluster, api: &KubeClient) {
    cluster.import_hello();
    let path = format!("{CORE}/pods/a");
    let pod =
        |spec: Value| json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": "a" }, "spec": spec });
    let cpu = |amount: &str| json!({ "requests": { "cpu": amount } });
    let manifest = pod(
        json!({ "containers": [{ "name": "main", "image": "hello:1", "command": ["sleep", "3600"], "resources": cpu("10m") }] }),
    );
    api.apply(&path, "ann", &manifest).ok();
    cluster.wait_ready("a");
    api.apply(&path, "ann", &manifest).ok();
    let resize = pod(json!({ "containers": [{ "name": "main", "resources": cpu("20m") }] }));
    api.apply(&format!("{path}/resize"), "bob", &resize)
        .fails(409, "ann");
    let resized = api.force_apply(&format!("{path}/resize"), "bob", &resize).ok();
    assert_eq!(resized["spec"]["containers"][0]["resources"], cpu("20m"));
    let debug = pod(json!({ "ephemeralContainers": [{ "name": "debug", "image": "hello:1" }] }));
    let debugged = api
        .apply(&format!("{path}/ephemeralcontainers"), "cyd", &debug)
        .ok();
    assert_eq!(
        managers(&debugged),
        ["ann Apply", "bob Apply resize", "cyd Apply ephemeralcontainers"]
    );
    assert!(
        !cluster
            .ctl_ok(&["get", "pod/a", "-o", "yaml"])
            .contains("managedFields")
    );
}

#[derive(Clone, Copy, Debug)]
enum Tool {
    Ctl,
    ClientSide,
    ServerSide,
    Helm(Release),
}

#[test]
fn switching_tools_removes_an_omitted_field() {
    let test = "switching_tools_removes_an_omitted_field";
    let has_tools = || {
        [Release::Middle, Release::New]
            .iter()
            .all(|release| release.ensure_downloaded(test))
    };
    if !can_run(test, &["ip", "nft"]) || !has_tools() {
        return;
    }
    let cluster = Cluster::up(1, 1);
    let api = KubeClient::admin(&cluster);
    std::fs::create_dir_all(cluster.directory().join("chart/templates")).unwrap();
    cluster.write_file(
        "chart/Chart.yaml",
        "{apiVersion: v2, name: chart, version: 1.0.0}",
    );
    let apply = |tool: Tool, name: &str, context: Value| {
        let manifest = deployment(name, 0, &context).to_string();
        cluster.write_file("chart/templates/web.yaml", &manifest);
        let kubectl = Tools::new(&cluster, Release::New);
        match tool {
            Tool::Ctl => cluster.apply(&manifest),
            Tool::ClientSide => kubectl.kubectl("apply -f chart/templates/web.yaml"),
            Tool::ServerSide => kubectl.kubectl("apply --server-side -f chart/templates/web.yaml"),
            Tool::Helm(Release::New) => {
                kubectl.helm(&format!("upgrade --install {name} chart --server-side=true"))
            }
            Tool::Helm(release) => {
                Tools::new(&cluster, release).helm(&format!("upgrade --install {name} chart"))
            }
        }
    };
    let switches = [
        (Tool::ClientSide, Tool::ServerSide),
        (Tool::ClientSide, Tool::Ctl),
        (Tool::ServerSide, Tool::Ctl),
        (Tool::Ctl, Tool::ClientSide),
        (Tool::Ctl, Tool::ServerSide),
        (Tool::Helm(Release::Middle), Tool::Helm(Release::New)),
        (Tool::Helm(Release::Middle), Tool::Ctl),
    ];
    for (index, (from, to)) in switches.into_iter().enumerate() {
        let name = format!("web-{index}");
        let pod_spec =
            || api.get(&format!("{DEPLOYMENTS}/{name}")).ok()["spec"]["template"]["spec"].to_string();
        apply(from, &name, json!({ "privileged": true, "runAsUser": 1 }));
        assert!(pod_spec().contains("privileged"));
        apply(to, &name, json!({ "runAsUser": 1 }));
        assert!(
            !pod_spec().contains("privileged"),
            "{from:?} to {to:?}: {}",
            pod_spec()
        );
        let effective = cluster.get(&format!("deployment/{name}"));
        assert_eq!(
            effective["spec"]["template"]["spec"]["hostUsers"], false,
            "{from:?} to {to:?}"
        );
    }
}
