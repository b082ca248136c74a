//! Admission webhooks, with real TLS servers on loopback and behind a Service.

mod calls;
mod faults;
mod pods;
mod requests;
mod templates;
mod tokens;

use std::panic::{AssertUnwindSafe, catch_unwind};

use serde_json::{Value, json};
use tests::rest::KubeClient;
use tests::{Cluster, can_run};

const MUTATING: &str = "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations";
const VALIDATING: &str = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";

type Check = (&'static str, fn(&Setup));

#[test]
fn webhooks_mutate_and_validate_requests() {
    let checks = [requests::CHECKS, faults::CHECKS, tokens::CHECKS].concat();
    run_checks("webhooks_mutate_and_validate_requests", &checks);
}

#[test]
fn no_call_bypasses_a_webhook() {
    run_checks("no_call_bypasses_a_webhook", calls::CHECKS);
}

#[test]
fn pods_of_workloads_pass_webhooks() {
    run_checks(
        "pods_of_workloads_pass_webhooks",
        &[pods::CHECKS, templates::CHECKS].concat(),
    );
}

/// The cluster and the namespace of one check.
struct Setup<'a> {
    cluster: &'a Cluster,
    api: KubeClient,
    namespace: &'a str,
}

/// Runs each check in a namespace with its name, and reports the failures together.
fn run_checks(test: &str, checks: &[Check]) {
    if !can_run(test, &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    let fails = |(namespace, check): &&Check| {
        let setup = Setup::new(&cluster, namespace);
        let has_failed = catch_unwind(AssertUnwindSafe(|| check(&setup))).is_err();
        setup.remove_webhooks();
        has_failed
    };
    let failed: Vec<&str> = checks.iter().filter(fails).map(|(name, _)| *name).collect();
    assert!(failed.is_empty(), "failed checks: {failed:?}");
}

impl<'a> Setup<'a> {
    fn new(cluster: &'a Cluster, namespace: &'a str) -> Self {
        let api = KubeClient::admin(cluster);
        let object = json!({ "metadata": { "name": namespace, "labels": { "check": namespace } } });
        api.post("/api/v1/namespaces", &object).ok();
        Self {
            cluster,
            api,
            namespace,
        }
    }

    /// Returns a path in the core group, such as that of `configmaps/a`.
    fn core(&self, rest: &str) -> String {
        format!("/api/v1/namespaces/{}/{rest}", self.namespace)
    }

    fn apps(&self, rest: &str) -> String {
        format!("/apis/apps/v1/namespaces/{}/{rest}", self.namespace)
    }

    /// Returns the webhook `NAME.example.com` for all operations on resources in the check's namespace. `fields` replaces its fields.
    fn webhook(&self, name: &str, client: Value, resources: &[&str], fields: Value) -> Value {
        let mut webhook = json!({
            "name": format!("{name}.example.com"), "clientConfig": client, "sideEffects": "None", "admissionReviewVersions": ["v1"],
            "rules": [{ "operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": resources }],
            "namespaceSelector": { "matchLabels": { "check": self.namespace } },
        });
        for (field, value) in fields.as_object().into_iter().flatten() {
            webhook[field] = value.clone();
        }
        webhook
    }

    /// Creates the configuration with the check's name in a collection.
    fn install(&self, collection: &str, webhooks: &[Value]) -> Value {
        let configuration = json!({ "metadata": { "name": self.namespace }, "webhooks": webhooks });
        self.api.post(collection, &configuration).ok()
    }

    fn remove_webhooks(&self) {
        for collection in [MUTATING, VALIDATING] {
            self.api.delete(collection).ok();
        }
    }

    /// Runs `ctl` in the check's namespace, and asserts that it fails with `wanted` in its error.
    #[track_caller]
    fn ctl_fails(&self, args: &[&str], wanted: &str) {
        let output = self.cluster.ctl(&[&["-n", self.namespace][..], args].concat());
        assert!(
            output.code == 1 && output.stderr.contains(wanted),
            "{args:?}: expected `{wanted}`, got {}: {}{}",
            output.code,
            output.stdout,
            output.stderr
        );
    }

    #[track_caller]
    fn ctl_ok(&self, args: &[&str]) -> String {
        self.cluster.ctl_ok(&[&["-n", self.namespace][..], args].concat())
    }

    /// Creates a pod and waits until it is ready.
    fn run_pod(&self, name: &str) -> Value {
        self.api.post(&self.core("pods"), &pod(name)).ok();
        self.api
            .wait_until(&self.core(&format!("pods/{name}")), tests::cluster::is_ready)
    }
}

fn config_map(name: &str, data: Value) -> Value {
    json!({ "metadata": { "name": name }, "data": data })
}

/// Returns a pod or a pod template with the label `app: NAME`.
fn pod(name: &str) -> Value {
    json!({
        "metadata": { "name": name, "labels": { "app": name } },
        "spec": {
            "terminationGracePeriodSeconds": 0,
            "containers": [{ "name": "main", "image": "hello:1", "command": ["sleep", "3600"] }],
        },
    })
}

/// Returns a Deployment, a StatefulSet or, without `replicas`, a DaemonSet.
fn workload(name: &str, replicas: Option<u32>) -> Value {
    let mut template = pod(name);
    template["metadata"] = json!({ "labels": { "app": name } });
    let mut spec = json!({ "selector": { "matchLabels": { "app": name } }, "template": template });
    if let Some(replicas) = replicas {
        spec["replicas"] = replicas.into();
    }
    json!({ "metadata": { "name": name }, "spec": spec })
}

/// Returns a JSON patch that adds one value.
fn add(path: &str, value: Value) -> Value {
    json!([{ "op": "add", "path": path, "value": value }])
}
