//! A cluster of one state machine, with a clock that the test sets.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt, stream};
use leader::{Write, WriteError};
use model::object;
use proto::state::v1::{RaiseLevel, Transaction, command};
use proto::v1::{AcmeCertificate, AcmeCertificateStatus, Object, Secret};
use state::State;
use testkit::TIMEOUT;
use tokio::sync::{broadcast, watch};

use crate::store;
use crate::{Changes, Cluster};

/// The start of the clock, and of 2030.
pub(super) const START: i64 = 1_893_456_000;

pub(super) struct TestCluster {
    state: Mutex<State>,
    pub(super) clock: AtomicI64,
    changes: broadcast::Sender<Changes>,
    pub(super) settled: watch::Sender<u64>,
    /// The nodes apply every revision at once.
    pub(super) are_nodes_prompt: AtomicBool,
}

impl TestCluster {
    pub(super) fn new() -> Arc<Self> {
        let cluster = Arc::new(Self {
            state: Mutex::new(State::new()),
            clock: AtomicI64::new(START),
            changes: broadcast::Sender::new(1024),
            settled: watch::Sender::new(0),
            are_nodes_prompt: AtomicBool::new(true),
        });
        let level = state::SCHEMA_LEVEL;
        cluster
            .execute(command::Kind::RaiseLevel(RaiseLevel { level }))
            .unwrap();
        for name in ["default", "kube-system", "other"] {
            cluster.apply(&format!(
                "{{apiVersion: v1, kind: Namespace, metadata: {{name: {name}}}}}"
            ));
        }
        cluster
    }

    fn execute(&self, kind: command::Kind) -> Result<(), String> {
        let mut state = self.state.lock().unwrap();
        // Each command has a later time, so that objects differ in age.
        let millis = self.now() * 1000 + i64::try_from(state.revision()).unwrap();
        let outcome = state.apply(&testkit_state::command(millis, kind));
        if !outcome.is_applied() {
            return Err(format!("{:?}", outcome.reply));
        }
        if self.are_nodes_prompt.load(Ordering::Relaxed) {
            self.settled.send_replace(state.revision());
        }
        if self.changes.receiver_count() > 0 {
            self.changes.send(Some([outcome.changes].into())).ok().unwrap();
        }
        Ok(())
    }

    /// Creates or replaces the objects of a manifest.
    pub(super) fn apply(&self, manifest: &str) {
        for object in testkit_state::parse_all(manifest) {
            self.put(object);
        }
    }

    pub(super) fn put(&self, mut object: Object) {
        let state = self.state();
        if let Some(stored) = state.get(&object::key(&object)) {
            let (meta, stored) = (object::meta_mut(&mut object), object::meta(&stored).clone());
            (meta.uid, meta.resource_version) = (stored.uid, stored.resource_version);
        }
        self.write(store::put(&state, object));
    }

    pub(super) fn write(&self, write: Write) {
        self.commit(write.into()).now_or_never().unwrap().unwrap();
    }

    /// Applies an Ingress that requests the Secret `name` for `hosts` from the issuer `ca`.
    pub(super) fn request(&self, namespace: &str, name: &str, hosts: &str) {
        self.apply(&ingress(namespace, name, "acme.bulkhead.io/issuer: ca", hosts));
    }

    /// Returns the status of a certificate in the namespace `default`.
    pub(super) fn status(&self, name: &str) -> AcmeCertificateStatus {
        let state = self.state();
        let certificate = store::find::<AcmeCertificate>(&state, "default", name);
        certificate.and_then(|it| it.status.clone()).unwrap_or_default()
    }

    pub(super) fn secret(&self, name: &str) -> Option<Secret> {
        store::find(&self.state(), "default", name).cloned()
    }

    /// Waits until `condition` is true after a change.
    pub(super) async fn wait_until(&self, condition: impl Fn() -> bool) {
        let mut changes = self.changes.subscribe();
        while !condition() {
            let received = tokio::time::timeout(TIMEOUT, changes.recv()).await;
            assert!(
                received.is_ok(),
                "no change; the status of `web` is {:?}",
                self.status("web")
            );
        }
    }

    /// Runs one term of a leader, which ends abruptly when `end` completes.
    pub(super) async fn lead(self: &Arc<Self>, end: impl Future<Output = ()>) {
        let next = |mut changes: broadcast::Receiver<Changes>| async move {
            Some((changes.recv().await.unwrap_or(None), changes))
        };
        let changes = stream::unfold(self.changes.subscribe(), next).boxed();
        tokio::select! {
            biased;
            () = end => {}
            () = crate::run(self.clone(), changes) => panic!("the loop has ended"),
        }
    }

    /// Runs one term, until the certificate `web` reaches a status.
    pub(super) async fn lead_until(
        self: &Arc<Self>,
        is_reached: impl Fn(&AcmeCertificateStatus) -> bool,
    ) -> AcmeCertificateStatus {
        self.lead(self.wait_until(|| is_reached(&self.status("web"))))
            .await;
        self.status("web")
    }
}

impl Cluster for TestCluster {
    fn state(&self) -> State {
        self.state.lock().unwrap().clone()
    }

    fn now(&self) -> i64 {
        self.clock.load(Ordering::Relaxed)
    }

    fn commit(&self, transaction: Transaction) -> BoxFuture<'_, Result<(), WriteError>> {
        async move {
            self.execute(command::Kind::Transaction(transaction))
                .map_err(WriteError)
        }
        .boxed()
    }

    fn settled(&self) -> watch::Receiver<u64> {
        self.settled.subscribe()
    }
}

/// Returns the manifest of an Ingress whose TLS Secret has its own name.
pub(super) fn ingress(namespace: &str, name: &str, annotations: &str, hosts: &str) -> String {
    format!(
        "apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {{name: {name}, namespace: {namespace}, annotations: {{{annotations}}}}}
spec:
  ingressClassName: nginx
  defaultBackend: {{service: {{name: web, port: {{number: 80}}}}}}
  tls: [{{secretName: {name}, hosts: [{hosts}]}}]
"
    )
}
