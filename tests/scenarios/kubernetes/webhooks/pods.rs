//! The pods that workloads create.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::{Value, json};
use tests::rest::PatchType;
use tests::wait_for;
use tests::webhook::{Answer, WebhookServer};

use super::{Check, MUTATING, Setup, VALIDATING, add, pod, workload};

pub(super) const CHECKS: &[Check] = &[
    ("sidecars", injector_behind_a_service_reaches_every_workload),
    ("implied", injector_sees_the_token_mount_and_default_tolerations),
    ("denied", denial_is_reported_and_retried),
    ("unrecognized", mutation_cannot_detach_a_pod_or_evade_pod_security),
    ("own-pods", webhook_that_blocks_its_own_pods_is_named),
    ("hanging", hanging_webhook_delays_no_other_namespace),
];

fn on_creation() -> Value {
    json!({
        "timeoutSeconds": 30,
        "rules": [{ "operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"] }],
    })
}

fn create_service(setup: &Setup, name: &str) {
    let spec = json!({ "selector": { "app": name }, "ports": [{ "port": 443, "targetPort": 8443 }] });
    setup
        .api
        .post(
            &setup.core("services"),
            &json!({ "metadata": { "name": name }, "spec": spec }),
        )
        .ok();
}

fn injector_behind_a_service_reaches_every_workload(setup: &Setup) {
    let api = &setup.api;
    let backend = setup.run_pod("injector");
    create_service(setup, "injector");
    let server = WebhookServer::in_pod(setup.cluster, &backend, 8443, "injector.sidecars.svc", |call| {
        let sidecar = json!({ "name": "sidecar", "image": "hello:1", "command": ["sleep", "3600"] });
        match call.request()["object"]["spec"]["restartPolicy"].as_str() {
            Some("Never") => call.patch(&add("/spec/containers/0/command", json!(["sleep", "0"]))),
            _ => call.patch(&add("/spec/containers/-", sidecar)),
        }
    });
    let client = server.service_config(setup.namespace, "injector", "/inject");
    setup.install(MUTATING, &[setup.webhook("inject", client, &[], on_creation())]);

    api.post(&setup.apps("deployments"), &workload("web", Some(3)))
        .ok();
    api.post(&setup.apps("daemonsets"), &workload("shipper", None))
        .ok();
    let mut store = workload("store", Some(2));
    let claim =
        json!({ "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "16Mi" } } });
    store["spec"]["volumeClaimTemplates"] = json!([{ "metadata": { "name": "data" }, "spec": claim }]);
    api.post(&setup.apps("statefulsets"), &store).ok();
    let mut template = json!({ "spec": pod("work")["spec"] });
    template["spec"]["restartPolicy"] = "Never".into();
    let spec =
        json!({ "completionMode": "Indexed", "completions": 2, "parallelism": 2, "template": template });
    let jobs = format!("/apis/batch/v1/namespaces/{}/jobs", setup.namespace);
    api.post(&jobs, &json!({ "metadata": { "name": "work" }, "spec": spec }))
        .ok();

    api.wait_until(&setup.apps("deployments/web"), |it| {
        it["status"]["readyReplicas"] == 3
    });
    api.wait_until(&setup.apps("daemonsets/shipper"), |it| {
        it["status"]["numberReady"] == 1
    });
    api.wait_until(&setup.apps("statefulsets/store"), |it| {
        it["status"]["readyReplicas"] == 2
    });
    api.wait_until(&format!("{jobs}/work"), |it| it["status"]["succeeded"] == 2);
    let pods = api
        .get(&setup.core("pods?labelSelector=app+in+(web,shipper,store)"))
        .ok();
    let pods = pods["items"].as_array().expect("a list");
    assert_eq!(pods.len(), 6);
    assert!(
        pods.iter()
            .all(|pod| pod["spec"]["containers"][1]["name"] == "sidecar"),
        "{pods:?}"
    );
    let second = api.get(&setup.core("pods/store-1")).ok();
    assert_eq!(second["spec"]["hostname"], "store-1");
    assert!(
        second["spec"]["volumes"].to_string().contains("data-store-1"),
        "{second}"
    );

    // Each pod was reviewed about once, so no workload has replaced a mutated pod. A conflict in Raft can repeat a review.
    let calls = server.calls();
    assert!((8..=12).contains(&calls.len()), "{} calls", calls.len());
    let events = api.get(&setup.core("events")).text();
    assert!(
        !events.contains("SuccessfulDelete") && !events.contains("FailedCreate"),
        "{events}"
    );
    let mut requests = calls.iter().map(|call| call.request());
    let request = requests
        .find(|it| it["object"]["metadata"]["labels"]["app"] == "web")
        .expect("a review of a Deployment's pod");
    let meta = &request["object"]["metadata"];
    assert!(
        meta["generateName"]
            .as_str()
            .expect("a string")
            .starts_with("web-")
            && meta["name"].is_null(),
        "{meta}"
    );
    assert_eq!(meta["ownerReferences"][0]["kind"], "ReplicaSet");
    assert_eq!(
        request["userInfo"]["username"],
        "system:serviceaccount:kube-system:replicaset-controller"
    );
}

fn denial_is_reported_and_retried(setup: &Setup) {
    let (api, is_open) = (&setup.api, Arc::new(AtomicBool::new(false)));
    let allows = is_open.clone();
    let server = WebhookServer::on_loopback(move |call| match allows.load(Ordering::SeqCst) {
        true => call.allow(),
        false => call.deny("closed today"),
    });
    setup.install(
        VALIDATING,
        &[setup.webhook("door", server.url_config("/"), &[], on_creation())],
    );
    api.post(&setup.apps("deployments"), &workload("web", Some(2)))
        .ok();
    api.post(&setup.apps("statefulsets"), &workload("store", Some(1)))
        .ok();
    let message = r#"admission webhook "door.example.com" denied the request: closed today"#;
    for target in ["deployment/web", "statefulset/store"] {
        setup.cluster.wait_for_output(
            &["-n", setup.namespace, "why", target],
            &[message, "validatingwebhookconfiguration/denied"],
        );
    }
    let has_failure = |it: &Value| it["status"]["conditions"].to_string().contains("ReplicaFailure");
    api.wait_until(&setup.apps("deployments/web"), has_failure);
    api.wait_until(&setup.core("events"), |it| {
        it.to_string().contains("FailedCreate")
    });
    assert_eq!(api.get(&setup.core("pods")).ok()["items"], json!([]));

    is_open.store(true, Ordering::SeqCst);
    api.wait_until(&setup.apps("deployments/web"), |it| {
        it["status"]["replicas"] == 2 && !has_failure(it)
    });
    api.wait_until(&setup.apps("statefulsets/store"), |it| {
        it["status"]["replicas"] == 1
    });
    assert!(
        server.calls().len() < 40,
        "{} calls without backoff",
        server.calls().len()
    );
}

fn mutation_cannot_detach_a_pod_or_evade_pod_security(setup: &Setup) {
    let api = &setup.api;
    let server =
        WebhookServer::on_loopback(|call| {
            match call.request()["object"]["metadata"]["labels"]["app"].as_str() {
                Some("relabelled") => call.patch(&add("/metadata/labels/app", json!("other"))),
                Some("raised") => call.patch(&add("/spec/hostPID", json!(true))),
                _ => call.patch(&json!([{ "op": "remove", "path": "/spec/hostPID" }])),
            }
        });
    let label = json!({ "metadata": { "labels": { "pod-security.kubernetes.io/enforce": "baseline" } } });
    api.patch(
        &format!("/api/v1/namespaces/{}", setup.namespace),
        PatchType::Merge,
        &label,
    )
    .ok();
    setup.install(
        MUTATING,
        &[setup.webhook("edit", server.url_config("/"), &[], on_creation())],
    );
    let mut lowered = workload("lowered", Some(1));
    lowered["spec"]["template"]["spec"]["hostPID"] = true.into();
    for deployment in [
        workload("relabelled", Some(1)),
        workload("raised", Some(1)),
        lowered,
    ] {
        api.post(&setup.apps("deployments"), &deployment).ok();
    }
    setup.cluster.wait_for_output(
        &["-n", setup.namespace, "why", "deployment/relabelled"],
        &["no longer match the selector"],
    );
    setup.cluster.wait_for_output(
        &["-n", setup.namespace, "why", "deployment/raised"],
        &["violates PodSecurity"],
    );
    api.wait_until(&setup.apps("deployments/lowered"), |it| {
        it["status"]["replicas"] == 1
    });
    assert_eq!(
        api.get(&setup.core("pods")).ok()["items"]
            .as_array()
            .expect("a list")
            .len(),
        1
    );
    api.delete(&setup.apps("deployments")).ok();
}

fn webhook_that_blocks_its_own_pods_is_named(setup: &Setup) {
    create_service(setup, "hook");
    let client = json!({ "service": { "namespace": setup.namespace, "name": "hook" } });
    setup.install(MUTATING, &[setup.webhook("self", client, &[], on_creation())]);
    setup
        .api
        .post(&setup.apps("deployments"), &workload("hook", Some(1)))
        .ok();
    let wanted = [
        "self.example.com",
        "no endpoints available",
        "blocks its own pods",
    ];
    setup
        .cluster
        .wait_for_output(&["-n", setup.namespace, "why", "deployment/hook"], &wanted);
    setup.remove_webhooks();
    setup.api.wait_until(&setup.apps("deployments/hook"), |it| {
        it["status"]["replicas"] == 1
    });
}

fn hanging_webhook_delays_no_other_namespace(setup: &Setup) {
    let api = &setup.api;
    let (stuck, prompt) = (
        WebhookServer::on_loopback(|_| Answer::Hang),
        WebhookServer::on_loopback(|call| call.allow()),
    );
    let other = Setup::new(setup.cluster, "prompt");
    setup.install(
        MUTATING,
        &[setup.webhook("stuck", stuck.url_config("/"), &[], on_creation())],
    );
    other.install(
        MUTATING,
        &[other.webhook("prompt", prompt.url_config("/"), &[], on_creation())],
    );
    for number in 0..20 {
        api.post(
            &setup.apps("replicasets"),
            &workload(&format!("web-{number}"), Some(50)),
        )
        .ok();
    }
    wait_for("hanging calls", Duration::from_secs(60), || {
        (stuck.calls().len() >= 16).then_some(())
    });
    api.post(&other.apps("deployments"), &workload("web", Some(1)))
        .ok();
    api.wait_until(&other.apps("deployments/web"), |it| it["status"]["replicas"] == 1);
    assert_eq!(stuck.calls().len(), 16, "the limit of one namespace");
    api.delete(&setup.apps("replicasets")).ok();
}

fn injector_sees_the_token_mount_and_default_tolerations(setup: &Setup) {
    const STANDARD: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
    let api = &setup.api;
    setup.ctl_ok(&["create", "serviceaccount", "app"]);
    let injector = WebhookServer::on_loopback(|call| {
        let pod = &call.request()["object"];
        let mut mount = pod["spec"]["containers"][0]["volumeMounts"][0].clone();
        if pod["metadata"]["labels"]["app"] == "moved" {
            mount["mountPath"] = "/elsewhere".into();
        }
        let sidecar = json!({ "name": "agent", "image": "hello:1", "command": ["sleep", "3600"], "volumeMounts": [mount] });
        call.patch(&json!([
            { "op": "add", "path": "/spec/containers/-", "value": sidecar },
            { "op": "add", "path": "/spec/tolerations/-", "value": { "key": "spot", "operator": "Exists" } },
        ]))
    });
    let observer = WebhookServer::on_loopback(|call| call.allow());
    for (collection, server) in [(MUTATING, &injector), (VALIDATING, &observer)] {
        setup.install(
            collection,
            &[setup.webhook("implied", server.url_config("/"), &[], on_creation())],
        );
    }
    let (mut bare, mut set) = (pod("moved"), workload("copied", Some(1)));
    bare["spec"]["serviceAccountName"] = "app".into();
    set["spec"]["template"]["spec"]["serviceAccountName"] = "app".into();
    api.post(&setup.core("pods"), &bare).ok();
    api.post(&setup.apps("statefulsets"), &set).ok();
    for (name, directory) in [("moved", "/elsewhere"), ("copied-0", STANDARD)] {
        let stored = api.wait_until(&setup.core(&format!("pods/{name}")), tests::cluster::is_ready);
        assert_eq!(
            stored["spec"]["tolerations"],
            json!([{ "key": "spot", "operator": "Exists" }])
        );
        assert_eq!(
            stored["spec"]["volumes"].is_null(),
            directory == STANDARD,
            "{stored}"
        );
        let token = setup.ctl_ok(&[
            "exec",
            name,
            "-c",
            "agent",
            "--",
            "cat",
            &format!("{directory}/token"),
        ]);
        assert_eq!(token.split('.').count(), 3);
    }
    let calls = observer.calls();
    let spec = &calls.last().expect("a review").request()["object"]["spec"];
    assert_eq!(spec["containers"][0]["volumeMounts"][0]["mountPath"], STANDARD);
    assert_eq!(spec["tolerations"][2]["key"], "node.kubernetes.io/unreachable");
}
