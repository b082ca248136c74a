//! ValidatingAdmissionPolicies and MutatingAdmissionPolicies, with the manifests of their page in the manual.

use serde_json::{Value, json};
use tests::rest::{KubeClient, PatchType};
use tests::{Cluster, can_run, machine};

const POLICIES: &str = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies";
const BINDINGS: &str = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicybindings";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

fn deployment(name: &str, replicas: u32) -> Value {
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": name },
        "spec": {
            "replicas": replicas, "selector": { "matchLabels": { "app": name } },
            "template": { "metadata": { "labels": { "app": name } }, "spec": {
                "nodeSelector": { "none": "none" }, "containers": [{ "name": "main", "image": "hello:1" }],
            } },
        },
    })
}

#[test]
fn policies_validate_and_mutate_requests_and_the_pods_of_workloads() {
    if !can_run(
        "policies_validate_and_mutate_requests_and_the_pods_of_workloads",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    let api = KubeClient::admin(&cluster);
    let page = std::fs::read_to_string(machine::root().join("docs/guides/operators.md")).unwrap();
    for block in page.split("\n```yaml\n").skip(1) {
        let manifest = block.split_once("```").unwrap().0;
        if manifest.contains("AdmissionPolicy") {
            cluster.apply(manifest);
        }
    }
    a_denial_reaches_both_clients(&cluster, &api);
    pods_of_workloads_are_mutated(&api);
    the_status_reports_type_errors(&api);
    params_need_the_permission_to_read_them(&cluster, &api);
    a_warning_does_not_deny(&api);
}

fn a_denial_reaches_both_clients(cluster: &Cluster, api: &KubeClient) {
    let message = "ValidatingAdmissionPolicy 'replica-limit' with binding 'replica-limit' denied request: at most 5 replicas are allowed";
    let status = api.post(DEPLOYMENTS, &deployment("big", 6)).fails(422, message);
    assert_eq!(status["reason"], "Invalid");
    let both = format!("{}\n---\n{}", deployment("small", 1), deployment("big", 6));
    let file = cluster.write_file("both.yaml", &both);
    let output = cluster.ctl(&["apply", "-f", &file.to_string_lossy()]);
    assert!(output.code == 1 && output.stderr.contains(message), "{output:?}");
    api.get(&format!("{DEPLOYMENTS}/small")).fails(404, "small");

    let limit = json!({ "data": { "max": "6" } });
    api.patch(
        "/api/v1/namespaces/default/configmaps/replica-limit",
        PatchType::Merge,
        &limit,
    )
    .ok();
    api.post(&format!("{DEPLOYMENTS}?dryRun=All"), &deployment("big", 6))
        .ok();
}

fn pods_of_workloads_are_mutated(api: &KubeClient) {
    api.post(DEPLOYMENTS, &deployment("web", 1)).ok();
    let pods = api.wait_until("/api/v1/namespaces/default/pods", |list| {
        list["items"][0].is_object()
    });
    let pod = &pods["items"][0];
    assert_eq!(
        pod["spec"]["containers"][0]["env"],
        json!([{ "name": "TZ", "value": "UTC" }]),
        "{pod}"
    );
    assert_eq!(
        pod["metadata"]["labels"]["example.com/namespace"], "default",
        "{pod}"
    );
}

fn the_status_reports_type_errors(api: &KubeClient) {
    let path = format!("{POLICIES}/replica-limit");
    let checked = api.wait_until(&path, |policy| policy["status"]["observedGeneration"] == 1);
    assert_eq!(checked["status"]["typeChecking"], json!({}));
    let typo = json!([{ "op": "add", "path": "/spec/validations/-", "value": { "expression": "!has(object.spec.pasued)" } }]);
    api.patch(&path, PatchType::Json, &typo).ok();
    let checked = api.wait_until(&path, |policy| policy["status"]["observedGeneration"] == 2);
    let warning = &checked["status"]["typeChecking"]["expressionWarnings"][0];
    assert_eq!(warning["fieldRef"], "spec.validations[1].expression", "{checked}");
}

fn params_need_the_permission_to_read_them(cluster: &Cluster, api: &KubeClient) {
    cluster.apply(
        "
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: binder}
rules:
- {apiGroups: [admissionregistration.k8s.io], resources: ['*'], verbs: [create]}
- {apiGroups: [''], resources: [configmaps], resourceNames: [replica-limit], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: binder}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: binder}
subjects: [{apiGroup: rbac.authorization.k8s.io, kind: User, name: ann}]
",
    );
    let bind = |param: &str| {
        let binding = json!({
            "apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingAdmissionPolicyBinding", "metadata": { "name": "second" },
            "spec": {
                "policyName": "replica-limit", "validationActions": ["Deny"],
                "paramRef": { "name": param, "namespace": "default", "parameterNotFoundAction": "Deny" },
            },
        });
        api.impersonate("ann")
            .post(&format!("{BINDINGS}?dryRun=All"), &binding)
    };
    bind("private").fails(403, "configmaps");
    bind("replica-limit").ok();
}

fn a_warning_does_not_deny(api: &KubeClient) {
    let warn = json!({ "spec": { "validationActions": ["Warn"] } });
    api.patch(&format!("{BINDINGS}/replica-limit"), PatchType::Merge, &warn)
        .ok();
    let reply = api.post(&format!("{DEPLOYMENTS}?dryRun=All"), &deployment("big", 7));
    reply.ok();
    let warnings = reply.warnings();
    assert!(
        warnings
            .iter()
            .any(|warning| warning.contains("at most 6 replicas")),
        "{warnings:?}"
    );
}
