//! Simulated admission webhooks for all pods and ReplicaSets. During the fault phase they are slow, hang, fail, return garbage and deny.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::Response;
use model::{Kind, object};
use nodes::tunnel::TunnelError;
use serde_json::{Value, json};
use state::State;
use tokio::time::Instant;

use super::client::Client;
use crate::simulated_host::Random;

/// The annotation that the mutating webhook adds. It has one of two values, so the pods of one request get different templates.
const INJECTED: &str = "simulation/injected";
const HOST: &str = "https://webhook.invalid";

const WEBHOOKS: &str = "
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: {name: inject}
webhooks:
- {name: inject.example.com, clientConfig: {url: 'https://webhook.invalid/inject'}, SETTINGS}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: check}
webhooks:
- {name: check.example.com, clientConfig: {url: 'https://webhook.invalid/check'}, SETTINGS}
";
const SETTINGS: &str = "sideEffects: None, timeoutSeconds: 2, admissionReviewVersions: [v1], \
    rules: [{operations: [CREATE], apiGroups: [''], apiVersions: [v1], resources: [pods]}, \
    {operations: [CREATE, UPDATE], apiGroups: [apps], apiVersions: [v1], resources: [replicasets]}]";

/// A Deployment that is created after the webhooks, so all of its pods must have passed them.
const DEPLOYMENT: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: injected}
spec:
  replicas: COUNT
  selector: {matchLabels: {app: injected}}
  template:
    metadata: {labels: {app: injected}}
    spec: {containers: [{name: main, image: 'injected:VERSION'}]}
";

thread_local! {
    /// The end of the fault phase. `None`: the scenario has no webhooks.
    static FAULTY_UNTIL: Cell<Option<Instant>> = const { Cell::new(None) };
    static RANDOM: RefCell<Random> = RefCell::new(Random::new(0));
}

/// Forgets the webhooks of the thread's previous simulation.
pub(super) fn reset() {
    FAULTY_UNTIL.set(None);
}

impl Client {
    /// Installs the webhooks, and changes a Deployment until the deadline.
    pub(super) async fn run_webhooks(mut self, until: Instant) {
        FAULTY_UNTIL.set(Some(until));
        RANDOM.set(Random::new(self.random.next()));
        let mut is_installed = false;
        while Instant::now() < until {
            match is_installed {
                true => {
                    self.apply_manifest(DEPLOYMENT, 0).await;
                }
                false => {
                    is_installed = self
                        .apply_manifest(&WEBHOOKS.replace("SETTINGS", SETTINGS), 0)
                        .await
                }
            }
            self.sleep_random(500, 4000).await;
        }
    }
}

/// Returns the response of a simulated webhook, or `None` for any other URL.
pub(crate) async fn respond(url: &str, body: &[u8]) -> Option<Result<Response<Bytes>, TunnelError>> {
    let (path, until) = (url.strip_prefix(HOST)?, FAULTY_UNTIL.get()?);
    let review: Value = serde_json::from_slice(body).expect("an AdmissionReview");
    let is_faulty = Instant::now() < until;
    let (fault, variant) = RANDOM.with_borrow_mut(|random| (random.below(12), random.below(2)));
    let pod = &review["request"]["object"];
    let mut response = json!({ "uid": review["request"]["uid"], "allowed": true });
    if path.starts_with("/inject") {
        let mut annotations = pod["metadata"]["annotations"].clone();
        annotations[INJECTED] = variant.to_string().into();
        let patch = json!([{ "op": "add", "path": "/metadata/annotations", "value": annotations }]);
        response["patch"] = STANDARD.encode(patch.to_string()).into();
        response["patchType"] = "JSONPatch".into();
    } else {
        let annotation = &pod["metadata"]["annotations"][INJECTED];
        assert!(annotation.is_string(), "validation ran before mutation: {pod}");
    }
    let delay = match fault {
        0 if is_faulty => return Some(Err(TunnelError::Request("connection reset".to_owned()))),
        1 if is_faulty => return Some(Ok(Response::new(Bytes::from_static(b"<html>")))),
        2 if is_faulty => Duration::from_secs(3600),
        3 | 4 if is_faulty => Duration::from_millis(1500),
        _ => Duration::from_millis(3),
    };
    response["allowed"] = (!is_faulty || fault != 5).into();
    tokio::time::sleep(delay).await;
    let review = json!({ "apiVersion": review["apiVersion"], "kind": review["kind"], "response": response });
    Some(Ok(Response::new(review.to_string().into())))
}

/// Checks that no pod or ReplicaSet has bypassed the webhooks, whichever leader created it.
pub(super) fn check_injected_pods(state: &State) -> Result<(), String> {
    for one in [Kind::Pod, Kind::ReplicaSet]
        .into_iter()
        .flat_map(|kind| state.list(kind, None, None))
    {
        let meta = object::meta(&one);
        if meta.labels.get("app").is_some_and(|app| app == "injected")
            && !meta.annotations.contains_key(INJECTED)
        {
            return Err(format!(
                "{} did not pass the mutating webhook",
                object::display(&one)
            ));
        }
    }
    Ok(())
}
