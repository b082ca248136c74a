//! Runs Kubernetes' own scheduler against Bulkhead as a second scheduler, with the roles that charts bind.

use serde_json::{Value, json};
use tests::kubernetes::Kubernetes;
use tests::rest::KubeClient;
use tests::{Cluster, can_run, machine};

const CORE: &str = "/api/v1/namespaces/default";
const SCHEDULER: &str = "second";

#[test]
fn kube_scheduler_binds_and_preempts_pods() {
    let test = "kube_scheduler_binds_and_preempts_pods";
    if !can_run(test, &["ip", "nft"]) || !Kubernetes::ensure_downloaded(test) {
        return;
    }
    let cluster = Cluster::up(1, 2);
    let api = KubeClient::admin(&cluster);
    let manifest = std::fs::read_to_string(machine::root().join("tests/clients/kube-scheduler.yaml"));
    let directory = cluster.directory().join("static");
    std::fs::create_dir(&directory).expect("a directory");
    cluster.apply(
        &manifest
            .expect("the manifest")
            .replace("/DIRECTORY", &directory.to_string_lossy()),
    );
    let token = api
        .post(
            &format!("{CORE}/serviceaccounts/scheduler/token"),
            &json!({ "spec": {} }),
        )
        .ok();
    let token = token["status"]["token"].as_str().expect("a token");
    let scheduler = Kubernetes::second_scheduler(&cluster, SCHEDULER, token);

    // Only one of these pods fits on each node.
    let exclusive = |class: &str| {
        let term = json!({ "topologyKey": "kubernetes.io/hostname", "labelSelector": { "matchLabels": { "app": "test" } } });
        json!({
            "priorityClassName": class,
            "affinity": { "podAntiAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": [term] } },
        })
    };
    // The first pod has the volume provisioned, the second finds its claim bound, and the third gets an existing volume.
    let nodes = [
        ("provisioning", "home"),
        ("returning", "home"),
        ("static", "static"),
    ]
    .map(|(name, claim)| {
        let volume = json!({ "name": "data", "persistentVolumeClaim": { "claimName": claim } });
        let node = run_pod(&api, name, json!({ "volumes": [volume] }));
        api.delete(&format!("{CORE}/pods/{name}")).ok();
        api.wait_deleted(&format!("{CORE}/pods/{name}"));
        node
    });
    assert_eq!(nodes[0], nodes[1]);
    assert_eq!(nodes[2], "node-2");

    let node = run_pod(&api, "placeholder", exclusive(""));
    assert_ne!(run_pod(&api, "first", exclusive("important")), node);
    create_pod(&api, "surplus", exclusive(""));
    wait_for_event(&api, "surplus", "FailedScheduling");
    api.wait_until(&format!("{CORE}/pods/surplus"), |pod| {
        pod["status"]["conditions"][0]["reason"] == "Unschedulable"
    });
    let diagnosis = cluster.ctl(&["why", "pod/surplus"]).stdout;
    assert!(
        diagnosis.contains("second reports: 0/2 nodes are available"),
        "{diagnosis}"
    );
    api.delete(&format!("{CORE}/pods/surplus")).ok();
    assert_eq!(run_pod(&api, "preemptor", exclusive("important")), node);
    wait_for_event(&api, "placeholder", "Preempted");

    // The scheduler allocates the claim, but no node could prepare the device.
    api.delete(&format!("{CORE}/pods/first")).ok();
    api.wait_deleted(&format!("{CORE}/pods/first")); // its anti-affinity would reject the next pod
    create_pod(
        &api,
        "claiming",
        json!({ "resourceClaims": [{ "name": "gpu", "resourceClaimName": "gpu" }] }),
    );
    let claim = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims/gpu";
    api.wait_until(claim, |claim| claim["status"]["allocation"].is_object());
    let refused = api.wait_until(&format!("{CORE}/pods/claiming"), |pod| {
        pod["status"].to_string().contains("cannot be bound")
    });
    assert_eq!(refused["spec"]["nodeName"], Value::Null);

    let lease = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-scheduler";
    let before = api.get(lease).ok();
    api.wait_until(lease, |lease| {
        lease["spec"]["renewTime"] != before["spec"]["renewTime"]
    });
    let log = scheduler.read_log("kube-scheduler");
    for failure in ["forbidden", "Failed to watch", "Server rejected event"] {
        assert!(!log.contains(failure), "{failure}: {log}");
    }
}

fn create_pod(api: &KubeClient, name: &str, mut spec: Value) {
    spec["schedulerName"] = SCHEDULER.into();
    spec["terminationGracePeriodSeconds"] = 1.into();
    spec["containers"] = json!([{ "name": "main", "image": "hello:1", "command": ["sleep", "3600"] }]);
    let pod = json!({ "metadata": { "name": name, "labels": { "app": "test" } }, "spec": spec });
    api.post(&format!("{CORE}/pods"), &pod).ok();
}

/// Creates a pod, waits until it runs, and returns the name of its node.
fn run_pod(api: &KubeClient, name: &str, spec: Value) -> Value {
    create_pod(api, name, spec);
    let pod = api.wait_until(&format!("{CORE}/pods/{name}"), |pod| {
        pod["status"]["phase"] == "Running"
    });
    wait_for_event(api, name, "Scheduled");
    pod["spec"]["nodeName"].clone()
}

fn wait_for_event(api: &KubeClient, pod: &str, reason: &str) {
    api.wait_until(
        &format!("{CORE}/events?fieldSelector=involvedObject.name%3D{pod}"),
        |list| {
            let mut events = list["items"].as_array().into_iter().flatten();
            events.any(|event| event["reason"] == reason && event["reportingComponent"] == SCHEDULER)
        },
    );
}
