//! kubectl commands that create, update or delete objects.

use serde_json::{Value, json};
use tests::tools::run_checked;
use tests::{Release, Tools, timeout_flag};

use super::{ALL_KINDS_MANIFEST, Check, deployment};

pub(crate) const CHECKS: &[Check] = &[
    ("apply", check_apply),
    ("diff", check_diff),
    ("apply --server-side", check_server_side_apply),
    ("create -f, replace", check_replace),
    ("create", check_create),
    ("patch, label, annotate, set, edit", check_patch),
    (
        "patches give the same result as kubectl's own merge",
        check_patch_matches_local_patch,
    ),
    ("defaults follow a change", check_derived_defaults),
    ("the type of a service", check_service_type_changes),
    ("scale", check_scale),
    ("rollout", check_rollout),
    ("wait, delete", check_wait_and_delete),
    ("helm", check_helm_release),
    ("every kind", check_all_kinds),
];

/// Applies a Deployment with zero replicas from a file of the same name, and returns the manifest.
fn apply_empty_deployment(tools: &Tools, name: &str) -> String {
    let manifest = deployment(name, 0);
    tools.write(name, &manifest);
    tools.assert_prints(&format!("apply -f {name}"), "created");
    manifest
}

/// Returns the environment of a Deployment's container as `NAME=VALUE` strings.
fn env_vars(deployment: &Value) -> Vec<String> {
    let all = deployment.pointer("/spec/template/spec/containers/0/env");
    let all = all.and_then(Value::as_array).into_iter().flatten();
    all.map(|one| format!("{}={}", one["name"], one["value"]).replace('"', ""))
        .collect()
}

/// Compares the server's patch results with those of `kubectl patch --local`, which runs the libraries that kube-apiserver uses.
fn check_patch_matches_local_patch(tools: &Tools) {
    let items =
        |names: &str| Value::from_iter(names.chars().map(|name| json!({ "name": name, "value": "1" })));
    let strategic = |patched: &str, order: Option<&str>| {
        let mut container = json!({ "name": "main", "env": items(patched) });
        if let Some(order) = order {
            container["$setElementOrder/env"] = items(order);
        }
        (
            "strategic",
            json!({ "spec": { "template": { "spec": { "containers": [container] } } } }),
        )
    };
    let list = "/spec/template/spec/containers/0/env";
    let operations = json!([
        { "op": "test", "path": "/metadata/finalizers", "value": null },
        { "op": "replace", "path": "/metadata/labels", "value": { "a": "b" } },
        { "op": "move", "from": format!("{list}/-1"), "path": format!("{list}/-2") },
    ]);
    let manifest =
        deployment("ordered", 0).replace("env: [", "env: [{name: A, value: a}, {name: B, value: b}, ");
    tools.write("ordered", &manifest);
    tools.kubectl("create -f ordered");
    for (kind, patch) in [
        strategic("X", None),
        strategic("BXA", None),
        strategic("X", Some("BX")),
        ("json", operations),
    ] {
        let patched = |option: &str| {
            let text = tools.kubectl(&format!(
                "patch -f ordered {option} --type {kind} -p '{patch}' -o json"
            ));
            env_vars(&serde_json::from_str(&text).expect("JSON"))
        };
        assert_eq!(patched("--dry-run=server"), patched("--local"), "{patch}");
    }
    tools.kubectl("delete -f ordered");
}

fn check_apply(tools: &Tools) {
    let manifest = apply_empty_deployment(tools, "applied");
    tools.assert_prints("apply -f applied", "unchanged");
    // Remove one list item, insert another at the front, and switch the strategy, which must drop the old strategy's fields.
    let changed = manifest
        .replace(", {name: SHAPE, value: round}", "")
        .replace("env: [", "env: [{name: FIRST, value: a}, ")
        .replace("  replicas:", "  strategy: {type: Recreate}\n  replicas:");
    tools.write("applied", &changed);
    tools.assert_prints("apply -f applied", "configured");
    let now = tools.get("deployment applied");
    assert_eq!(env_vars(&now), ["FIRST=a", "COLOUR=green"]);
    assert_eq!(now["spec"]["strategy"], json!({ "type": "Recreate" }));
    tools.write("applied", &manifest.replace("image:", "imge:"));
    tools.assert_fails("apply -f applied", "imge");
}

fn check_diff(tools: &Tools) {
    let manifest = apply_empty_deployment(tools, "compared");
    assert_eq!(tools.kubectl("diff -f compared"), "");
    tools.write("compared", &manifest.replace("green", "blue"));
    let difference = tools.run("diff -f compared");
    assert!(
        difference.code == 1 && difference.stdout.contains("+          value: blue"),
        "{difference:?}"
    );
    tools.assert_prints("apply --dry-run=server -f compared -o yaml", "value: blue");
    assert_eq!(env_vars(&tools.get("deployment compared"))[0], "COLOUR=green");
}

fn check_server_side_apply(tools: &Tools) {
    // Start with a client-side apply, to test the migration to server-side apply.
    let manifest = apply_empty_deployment(tools, "shared");
    tools.write("shared", &manifest.replace("green", "blue"));
    tools.assert_prints("apply --server-side -f shared", "serverside-applied");
    assert_eq!(
        env_vars(&tools.get("deployment shared")),
        ["COLOUR=blue", "SHAPE=round"]
    );
    tools.write("shared", &manifest.replace("green", "red"));
    tools.assert_fails("apply --server-side --field-manager=other -f shared", "conflict");
    tools.assert_prints(
        "apply --server-side --field-manager=other --force-conflicts -f shared -o yaml",
        "value: red",
    );
}

fn check_replace(tools: &Tools) {
    let manifest = deployment("replaced", 0);
    tools.write("replaced", &manifest);
    tools.write("read", &tools.kubectl("create -f replaced -o yaml"));
    tools.assert_fails("create -f replaced", "AlreadyExists");
    tools.write("replaced", &manifest.replace("green", "blue"));
    tools.assert_prints("replace -f replaced -o yaml", "value: blue");
    tools.assert_fails("replace -f read", "Conflict");
    let unnamed = "{apiVersion: v1, kind: ConfigMap, metadata: {generateName: some-}}";
    let name = tools.kubectl_with_input("create -f - -o name", &format!("---\n{unnamed}"));
    assert_eq!(name.trim().len(), "configmap/some-12345".len(), "{name}");
}

/// Checks the `kubectl create` subcommands. The new kubectl sends their objects as protobuf.
fn check_create(tools: &Tools) {
    tools.kubectl("create namespace made");
    for (words, pointer, wanted) in [
        ("configmap a --from-literal=k=v", "/data/k", json!("v")),
        (
            "secret generic a --from-literal=k=hunter2",
            "/data/k",
            json!("aHVudGVyMg=="),
        ),
        ("serviceaccount a", "/metadata/namespace", json!("made")),
        (
            "role a --verb=get --resource=deployments",
            "/rules/0/apiGroups/0",
            json!("apps"),
        ),
        (
            "deployment a --image=hello:1 --replicas=0 --port=80",
            "/spec/replicas",
            json!(0),
        ),
        (
            "service clusterip a --tcp=80:8080",
            "/spec/ports/0/targetPort",
            json!(8080),
        ),
        (
            "cronjob a --image=hello:1 '--schedule=0 0 1 1 *'",
            "/spec/schedule",
            json!("0 0 1 1 *"),
        ),
        (
            "job a --from=cronjob/a --dry-run=server",
            "/metadata/ownerReferences/0/name",
            json!("a"),
        ),
        (
            "ingress a --rule=a.example/*=a:80 --dry-run=server",
            "/spec/rules/0/host",
            json!("a.example"),
        ),
        (
            "poddisruptionbudget a --selector=app=a --min-available=50%",
            "/spec/minAvailable",
            json!("50%"),
        ),
        ("quota a --hard=pods=3", "/spec/hard/pods", json!("3")),
    ] {
        let created = tools.kubectl(&format!("create {words} -n made -o json"));
        let created: Value = serde_json::from_str(&created).expect("JSON");
        assert_eq!(created.pointer(pointer), Some(&wanted), "{words}: {created}");
    }
    tools.assert_fails("create configmap No_Name", r#"ConfigMap "No_Name" is invalid"#);
    tools.assert_prints("expose deployment a --name=b -n made -o yaml", "targetPort: 80");
    tools.assert_prints("autoscale deployment a --max=3 -n made -o yaml", "maxReplicas: 3");
    tools.kubectl("delete namespace made --wait=false");
}

fn check_patch(tools: &Tools) {
    apply_empty_deployment(tools, "patched");
    let container = r#"{"name":"main","env":[{"name":"SHAPE","$patch":"delete"}]}"#;
    tools.kubectl(&format!(
        r#"patch deployment patched -p {{"spec":{{"template":{{"spec":{{"containers":[{container}]}}}}}}}}"#
    ));
    tools.kubectl(r#"patch deployment patched --type=merge -p {"spec":{"minReadySeconds":3}}"#);
    tools.kubectl(
        r#"patch deployment patched --type=json -p [{"op":"add","path":"/spec/paused","value":true}]"#,
    );
    tools.kubectl("label deployment patched tier=low");
    tools.kubectl("annotate deployment patched note=kept");
    tools.kubectl("set env deployment/patched SIZE=small");
    tools.kubectl("set image deployment/patched main=hello:2");
    run_checked(
        tools
            .command("kubectl", "edit deployment patched")
            .env("KUBE_EDITOR", "sed -i s/small/large/"),
    );
    let now = tools.get("deployment patched");
    assert_eq!(env_vars(&now), ["COLOUR=green", "SIZE=large"]);
    let (meta, spec) = (&now["metadata"], &now["spec"]);
    assert_eq!(
        json!([
            meta["labels"]["tier"],
            meta["annotations"]["note"],
            spec["minReadySeconds"],
            spec["paused"]
        ]),
        json!(["low", "kept", 3, true])
    );
    assert_eq!(spec["template"]["spec"]["containers"][0]["image"], "hello:2");
}

/// Checks values that other fields imply, such as a request from its limit. kubectl sees such a value only if it has outlived its cause.
fn check_derived_defaults(tools: &Tools) {
    let plain = apply_empty_deployment(tools, "implied");
    let with = |fields: &str| {
        tools.write("implied", &format!("{plain}        {fields}\n"));
        tools.kubectl("apply -f implied");
        tools.get("deployment implied")["spec"]["template"]["spec"].take()
    };
    assert!(with("securityContext: {privileged: true}")["hostUsers"].is_null());
    assert!(with("resources: {limits: {memory: 1Gi}}")["hostUsers"].is_null());
    let larger = with("resources: {limits: {memory: 2Gi}}");
    let resources = &larger["containers"][0]["resources"];
    assert_eq!(*resources, json!({ "limits": { "memory": "2Gi" } }));
    tools.kubectl("set resources deployment implied --limits=memory=64Mi");
    let smaller = tools.get("deployment implied");
    let resources = &smaller["spec"]["template"]["spec"]["containers"][0]["resources"];
    assert_eq!(*resources, json!({ "limits": { "memory": "64Mi" } }));
}

fn check_service_type_changes(tools: &Tools) {
    tools.kubectl("create service nodeport typed --tcp=80:8080");
    let before = tools.get("service typed")["spec"].take();
    assert_eq!(before["clusterIPs"], json!([before["clusterIP"]]));
    tools.kubectl(r#"patch service typed -p {"spec":{"type":"ClusterIP"}}"#);
    let after = tools.get("service typed")["spec"].take();
    assert!(
        after["clusterIP"] == before["clusterIP"] && after["ports"][0]["nodePort"].is_null(),
        "{after}"
    );
    let put_back = |spec: Value| {
        let mut service = tools.get("service typed");
        let fields = spec.as_object().expect("fields").clone();
        service["spec"].as_object_mut().expect("a spec").extend(fields);
        tools.kubectl_with_input("replace -f -", &service.to_string());
        tools.get("service typed")["spec"]["clusterIP"].take()
    };
    assert_eq!(put_back(json!({ "clusterIP": "" })), before["clusterIP"]);
    let named = json!({ "type": "ExternalName", "externalName": "a.example", "clusterIP": "" });
    assert!(put_back(named).is_null());
    assert!(put_back(json!({ "type": "ClusterIP", "externalName": "" })).is_string());
    tools.kubectl(
        r#"patch service typed -p {"spec":{"type":"ExternalName","externalName":"a.example","clusterIP":""}}"#,
    );
    assert!(tools.get("service typed")["spec"]["clusterIPs"].is_null());
    tools.kubectl("delete service typed");
}

fn check_scale(tools: &Tools) {
    apply_empty_deployment(tools, "scaled");
    tools.kubectl("create role scaler --verb=get,patch --resource=deployments/scale");
    tools.kubectl("create rolebinding scaler --role=scaler --user=sam");
    tools.kubectl("create rolebinding sam --clusterrole=view --user=sam");
    tools.kubectl("scale deployment/scaled --replicas=1 --as=sam");
    tools.assert_fails(
        "scale deployment/scaled --current-replicas=2 --replicas=0",
        "Expected replicas to be 2, was 1",
    );
    // Without a timeout, kubectl does not retry, and fails if the status changes between its two requests.
    tools.kubectl(&format!(
        "scale deployment/scaled --current-replicas=1 --replicas=0 {}",
        timeout_flag(50)
    ));
    assert_eq!(tools.get("deployment scaled")["spec"]["replicas"], 0);
}

fn check_rollout(tools: &Tools) {
    let rolled_out = || {
        tools.assert_prints(
            &format!("rollout status deployment/rolled {}", timeout_flag(50)),
            "successfully rolled out",
        )
    };
    tools.kubectl_with_input("apply -f -", &deployment("rolled", 1));
    rolled_out();
    tools.kubectl("rollout pause deployment/rolled");
    tools.kubectl("set env deployment/rolled COLOUR=blue");
    assert_eq!(
        tools
            .kubectl("get replicasets -l app=rolled -o name")
            .lines()
            .count(),
        1
    );
    tools.kubectl("rollout resume deployment/rolled");
    rolled_out();
    tools.assert_prints("rollout history deployment/rolled --revision=1", "green");
    tools.assert_prints("rollout undo deployment/rolled", "rolled back");
    rolled_out();
    assert_eq!(env_vars(&tools.get("deployment rolled"))[0], "COLOUR=green");
    tools.kubectl("rollout restart deployment/rolled");
    rolled_out();
    let history = tools.kubectl("rollout history deployment/rolled");
    let revisions = history
        .lines()
        .filter_map(|line| line.split(' ').next()?.parse().ok());
    assert_eq!(revisions.collect::<Vec<u32>>(), [2, 3, 4], "{history}");
}

fn check_wait_and_delete(tools: &Tools) {
    tools.kubectl_with_input("apply -f -", &deployment("deleted", 1));
    tools.assert_prints(
        &format!(
            "wait --for=condition=Available deployment/deleted {}",
            timeout_flag(50)
        ),
        "condition met",
    );
    tools.assert_prints(
        &format!(
            "wait --for=jsonpath={{.status.phase}}=Running pod -l app=deleted {}",
            timeout_flag(50)
        ),
        "condition met",
    );
    tools.assert_fails(
        "wait --for=condition=Never deployment/deleted --timeout=100ms",
        "timed out",
    );
    tools.assert_prints("delete deployment deleted --dry-run=server", "server dry run");
    // A foreground deletion waits until the pods are deleted.
    tools.assert_prints(
        &format!(
            "delete deployment deleted --cascade=foreground {}",
            timeout_flag(50)
        ),
        "deleted",
    );
    assert_eq!(tools.kubectl("get replicasets,pods -l app=deleted -o name"), "");

    let held = "---\n{apiVersion: v1, kind: ConfigMap, metadata: {name: held, labels: {old: a}, finalizers: [example.com/a]}}";
    tools.kubectl_with_input("create -f -", held);
    let deleting = tools.spawn("delete configmap -l old --grace-period=5");
    deleting.wait_for_line("deleted");
    assert!(tools.get("configmap held")["metadata"]["deletionTimestamp"].is_string());
    tools.kubectl(r#"patch configmap held --type=merge -p {"metadata":{"finalizers":null}}"#);
    tools.kubectl(&format!("wait --for=delete configmap/held {}", timeout_flag(50)));
    tools.assert_fails("get configmap held", "NotFound");
}

/// Applies, describes and replaces objects of many kinds. `kubectl describe` dereferences fields that Kubernetes always sets, and `kubectl
/// replace` must accept the output of `kubectl get` unchanged.
fn check_all_kinds(tools: &Tools) {
    tools.write("kinds", ALL_KINDS_MANIFEST);
    tools.kubectl("create namespace kinds");
    tools.kubectl("apply -n kinds -f kinds");
    let again = tools.kubectl("apply -n kinds -f kinds");
    assert!(
        again.lines().count() > 25 && !again.contains("created"),
        "{again}"
    );
    tools.assert_prints("describe -n kinds -f kinds", "192.0.2.1");
    let read = tools.kubectl("get -n kinds -f kinds -o yaml");
    // Drop the resourceVersion, because the status may have changed since the read.
    let lines = read
        .lines()
        .filter(|line| !line.starts_with("    resourceVersion:"));
    tools.kubectl_with_input("replace -f -", &Vec::from_iter(lines).join("\n"));
    tools.kubectl("delete -n kinds -f kinds --wait=false");
}

/// Checks the Secrets in which helm stores a release. The `charts` module tests complete charts.
fn check_helm_release(tools: &Tools) {
    std::fs::create_dir_all(tools.directory().join("chart/templates")).expect("a directory");
    tools.write(
        "chart/Chart.yaml",
        "apiVersion: v2\nname: chart\nversion: 0.1.0\nkubeVersion: '>=1.23.0'\n",
    );
    let map =
        "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: tried}\ndata: {colour: '{{ .Values.colour }}'}\n";
    tools.write("chart/templates/map.yaml", map);
    tools.helm("install tried ./chart --set colour=green");
    tools.helm("upgrade tried ./chart --set colour=red");
    assert_eq!(tools.get("configmap tried")["data"]["colour"], "red");
    let deployed = tools.kubectl("get secrets -l owner=helm,name=tried,status=deployed -o name");
    assert_eq!(deployed, "secret/sh.helm.release.v1.tried.v2\n");
    assert!(tools.helm("history tried").contains("superseded"));
    if tools.release > Release::Old {
        let status = tools.helm("status tried");
        assert!(status.contains("v1/ConfigMap"), "{status}");
    }
    tools.helm("uninstall tried");
    assert_eq!(tools.helm("list --short"), "");
    tools.assert_fails("get configmap tried", "NotFound");
}

pub(crate) fn check_drain(tools: &Tools) {
    tools.kubectl("taint node node-1 looked=at:PreferNoSchedule");
    tools.kubectl("cordon node-1");
    tools.assert_prints("get node node-1", "Ready,SchedulingDisabled");
    tools.kubectl("create poddisruptionbudget web --selector=app=web --min-available=1");
    // The PodDisruptionBudget blocks the drain only if kubectl uses the Eviction API instead of deleting the pod.
    tools
        .spawn("drain node-1 --pod-selector=app=web")
        .wait_for_line("disruption budget");
    tools.kubectl("delete poddisruptionbudget web");
    tools.assert_prints(
        &format!("drain node-1 --force {}", timeout_flag(50)),
        "pod/echo evicted",
    );
    assert_eq!(
        tools.kubectl("get pods -A --field-selector=spec.nodeName=node-1 -o name"),
        ""
    );
    tools.assert_prints("uncordon node-1", "uncordoned");
}
