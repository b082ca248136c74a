//! RuntimeClasses: admission, overhead, scheduling constraints and handlers. Also PodTemplates, and the status of waiting init containers.

use serde_json::{Value, json};
use tests::rest::{KubeClient, PatchType};
use tests::{Cluster, can_run};

const CLASSES: &str = "/apis/node.k8s.io/v1/runtimeclasses";
const PODS: &str = "/api/v1/namespaces/default/pods";

fn container(name: &str) -> Value {
    json!({ "name": name, "image": "hello:1", "command": ["sleep", "3600"] })
}

fn pod(name: &str, class: &str) -> Value {
    json!({
        "metadata": { "name": name, "labels": { "app": name } },
        "spec": { "runtimeClassName": class, "terminationGracePeriodSeconds": 1, "containers": [container("main")] },
    })
}

fn create_class(api: &KubeClient, name: &str, handler: &str, cpu: &str) -> Vec<String> {
    let class = json!({
        "metadata": { "name": name }, "handler": handler, "overhead": { "podFixed": { "cpu": cpu } },
        "scheduling": { "nodeSelector": { "kubernetes.io/os": "linux" }, "tolerations": [{ "key": name, "operator": "Exists" }] },
    });
    let reply = api.post(CLASSES, &class);
    reply.ok();
    reply.warnings()
}

fn check_admission(cluster: &Cluster, api: &KubeClient) {
    api.post(PODS, &pod("plain", "own")).fails(403, "not found");
    let template = json!({ "metadata": { "labels": { "app": "web" } }, "spec": pod("web", "own")["spec"] });
    let deployment = json!({
        "metadata": { "name": "web" }, "spec": { "selector": { "matchLabels": { "app": "web" } }, "template": template },
    });
    let deployments = "/apis/apps/v1/namespaces/default/deployments";
    api.post(deployments, &deployment).ok();
    api.wait_until(&format!("{deployments}/web"), |it| {
        it["status"].to_string().contains("RuntimeClass")
    });

    assert_eq!(create_class(api, "own", "bulkhead", "10m"), [""; 0]);
    let web = api.wait_until(&format!("{deployments}/web"), |it| {
        it["status"]["readyReplicas"] == 1
    });
    assert_eq!(web["spec"]["template"]["spec"]["overhead"], Value::Null);
    let spec = &cluster.list("pods", "app=web")[0]["spec"];
    assert_eq!(spec["overhead"], json!({ "cpu": "10m" }));
    assert_eq!(spec["nodeSelector"], json!({ "kubernetes.io/os": "linux" }));
    assert_eq!(spec["tolerations"][0]["key"], "own");

    for (field, value, wanted) in [
        ("overhead", json!({ "cpu": "1m" }), "overhead differs"),
        (
            "nodeSelector",
            json!({ "kubernetes.io/os": "windows" }),
            "requires kubernetes.io/os=linux",
        ),
    ] {
        let mut conflicting = pod("conflicting", "own");
        conflicting["spec"][field] = value;
        api.post(PODS, &conflicting).fails(403, wanted);
    }
    let change = json!({ "handler": "kata" });
    api.patch(&format!("{CLASSES}/own"), PatchType::Merge, &change)
        .fails(422, "immutable");
}

fn check_overhead(api: &KubeClient) {
    create_class(api, "heavy", "bulkhead", "5000");
    api.post(PODS, &pod("heavy", "heavy")).ok();
    let pending = api.wait_until(&format!("{PODS}/heavy"), |it| {
        it["status"].to_string().contains("Unschedulable")
    });
    assert!(pending["status"].to_string().contains("cpu"), "{pending}");
    let quotas = "/api/v1/namespaces/default/resourcequotas";
    let quota = json!({ "metadata": { "name": "cpu" }, "spec": { "hard": { "requests.cpu": "9000" } } });
    api.post(quotas, &quota).ok();
    api.wait_until(&format!("{quotas}/cpu"), |it| {
        it["status"]["used"]["requests.cpu"] == "5000010m"
    });
    api.delete(&format!("{quotas}/cpu")).ok();
}

fn check_handlers(cluster: &Cluster, api: &KubeClient) {
    let warnings = create_class(api, "gvisor", "runsc", "10m");
    assert!(warnings.concat().contains("do not start"), "{warnings:?}");
    api.post(PODS, &pod("sandboxed", "gvisor")).ok();
    let running = &cluster.list("pods", "app=web")[0];
    let web = format!("{PODS}/{}", running["metadata"]["name"].as_str().expect("a name"));
    let sandboxed = format!("{PODS}/sandboxed");
    api.wait_until(&sandboxed, |it| {
        it["status"]["reason"] == "UnsupportedRuntimeHandler"
    });

    // After its class is deleted, a pod that is sent to its node again neither stops nor starts.
    for class in ["own", "gvisor"] {
        api.delete(&format!("{CLASSES}/{class}")).ok();
    }
    let change = json!({ "spec": { "activeDeadlineSeconds": 3000 } });
    let [web, sandboxed] = [web, sandboxed].map(|path| {
        api.patch(&path, PatchType::Merge, &change).ok();
        api.wait_until(&path, |it| it["status"]["observedGeneration"] == 2)
    });
    let id = |pod: &Value| pod["status"]["containerStatuses"][0]["containerID"].clone();
    assert_eq!(
        (&web["status"]["phase"], id(&web)),
        (&json!("Running"), id(running))
    );
    assert_eq!(sandboxed["status"]["reason"], "UnsupportedRuntimeHandler");
}

#[test]
fn runtime_class_constrains_pods_and_never_falls_back_to_the_default_runtime() {
    let name = "runtime_class_constrains_pods_and_never_falls_back_to_the_default_runtime";
    if !can_run(name, &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    let api = KubeClient::admin(&cluster);
    check_admission(&cluster, &api);
    check_overhead(&api);
    check_handlers(&cluster, &api);
}

#[test]
fn pod_from_a_pod_template_reports_waiting_init_containers_as_initializing() {
    let name = "pod_from_a_pod_template_reports_waiting_init_containers_as_initializing";
    if !can_run(name, &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    let api = KubeClient::admin(&cluster);
    let templates = "/api/v1/namespaces/default/podtemplates";
    let empty = json!({ "metadata": { "name": "empty" }, "template": { "spec": { "containers": [] } } });
    api.post(templates, &empty).fails(422, "template.spec.containers");
    // Like Kubernetes, the error shows a malformed sysctl name and no well-formed one.
    let sysctls = ["foo-", "kernel.shmmax"].map(|name| json!({ "name": name, "value": "1" }));
    let mut tuned = json!({ "metadata": { "name": "tuned" }, "template": { "spec": { "containers": [container("main")] } } });
    tuned["template"]["spec"]["securityContext"] = json!({ "sysctls": sysctls });
    let status = api.post(templates, &tuned).fails(422, "sysctls[1].name");
    let message = status["message"].as_str().expect("a message");
    assert!(
        message.contains("Invalid value: \"foo-\"") && !message.contains("shmmax"),
        "{message}"
    );

    let spec = json!({
        "initContainers": [container("first"), container("second")], "containers": [container("main")],
        "terminationGracePeriodSeconds": 1,
    });
    let template = json!({ "metadata": { "name": "slow" }, "template": { "spec": spec } });
    api.post(templates, &template).ok();
    let stored = api.get(&format!("{templates}/slow")).ok();
    assert_eq!(api.get(PODS).ok()["items"], json!([]));

    api.post(
        PODS,
        &json!({ "metadata": { "name": "slow" }, "spec": stored["template"]["spec"] }),
    )
    .ok();
    let pod = api.wait_until(&format!("{PODS}/slow"), |pod| {
        pod["status"]["initContainerStatuses"][0]["state"]["running"].is_object()
    });
    let second = &pod["status"]["initContainerStatuses"][1];
    assert_eq!(second["state"]["waiting"]["reason"], "PodInitializing");
}
