//! A cluster with the test driver on every node.

use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use serde_json::json;
use tests::rest::KubeClient;
use tests::{Cluster, leaks, wait_until};
use tokio::runtime::Runtime;

use super::driver::{Backend, DRIVER, Fault, NodePlugin};
use super::sidecars::{ATTACHMENTS, Sidecars};

pub(super) const PASSWORD: &str = "storage-password-7f3a";
const SIDECAR_INTERVAL: Duration = Duration::from_millis(100);
const INSTALLATION: &str = "
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: DRIVER}
spec: {podInfoOnMount: true, volumeLifecycleModes: [Persistent, Ephemeral], tokenRequests: [{audience: vault}]}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: disk}
provisioner: DRIVER
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
---
apiVersion: v1
kind: Secret
metadata: {name: storage}
stringData: {password: PASSWORD}
";

/// Dropping it fails the test if the driver has recorded a violation.
pub(super) struct Fixture {
    pub(super) api: KubeClient,
    backend: Arc<Mutex<Backend>>,
    plugins: Option<Runtime>,
    /// The thread exits when the sender is dropped.
    sidecars: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
    pub(super) cluster: Cluster,
}

impl Fixture {
    pub(super) fn start(nodes: u32) -> Self {
        let cluster = Cluster::up(1, nodes);
        cluster.apply(
            &INSTALLATION
                .replace("DRIVER", DRIVER)
                .replace("PASSWORD", PASSWORD),
        );
        let api = KubeClient::admin(&cluster);
        // The data directory's file system supports idmapped mounts, unlike the tmpfs of older kernels.
        let data = PathBuf::from(&leaks::directories(&cluster.name)[1]);
        let backend = Arc::new(Mutex::new(Backend {
            root: data.join("backend"),
            ..Backend::default()
        }));
        let plugins = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .expect("a runtime");
        for node in (1..=nodes).map(|number| format!("node-{number}")) {
            let path = format!("/apis/storage.k8s.io/v1/csinodes/{node}");
            let plugin = NodePlugin {
                kubelet: data.join(&node).join("data/kubelet"),
                node,
                backend: backend.clone(),
            };
            plugins.block_on(async { plugin.start() });
            api.wait_until(&path, |it| it["spec"]["drivers"][0]["name"] == DRIVER);
        }
        let sidecars = Sidecars {
            api: api.clone(),
            backend: backend.clone(),
        };
        let (stop, stopped) = mpsc::channel();
        let thread = thread::spawn(move || {
            while stopped.recv_timeout(SIDECAR_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                sidecars.reconcile();
            }
        });
        Self {
            api,
            backend,
            plugins: Some(plugins),
            sidecars: Some((stop, thread)),
            cluster,
        }
    }

    pub(super) fn backend(&self) -> MutexGuard<'_, Backend> {
        self.backend.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the driver's fault, runs `trigger`, and waits until the fault has occurred.
    pub(super) fn disturb<T>(&self, method: &'static str, fault: Fault, trigger: impl FnOnce() -> T) {
        self.backend().faults = [(method, fault)].into();
        self.backend().disturbed.remove(method);
        trigger();
        wait_until(method, || self.backend().disturbed.contains(method));
    }

    /// Waits until no volume is attached, mounted or reported as in use.
    pub(super) fn wait_until_released(&self) {
        self.api
            .wait_until(ATTACHMENTS, |list| list["items"] == json!([]));
        self.api.wait_until("/api/v1/nodes", |list| {
            !list.to_string().contains("kubernetes.io/csi/")
        });
        wait_until("all volumes to be unpublished", || {
            self.backend().published.is_empty()
        });
        let resources = self.cluster.host_resources().0;
        let mounts: Vec<&String> = resources.iter().filter(|it| it.contains("/backend/")).collect();
        assert!(
            mounts.is_empty() && self.backend().staged.is_empty(),
            "{mounts:#?}"
        );
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        let sidecars = self.sidecars.take().map(|(stop, thread)| {
            drop(stop);
            thread.join()
        });
        drop(self.plugins.take());
        let mut backend = self.backend();
        if thread::panicking() {
            eprintln!("--- the CSI driver\n{backend:#?}");
        }
        backend.unmount_all();
        if !thread::panicking() {
            assert!(backend.violations.is_empty(), "{:#?}", backend.violations);
            assert!(matches!(sidecars, Some(Ok(()))), "a sidecar panicked");
        }
    }
}
