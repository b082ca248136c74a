//! A node whose agent can crash. The agent has its own runtime, so dropping the runtime stops all its tasks without any cleanup.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use agent_plugin::KubeletDir;
use base::Backoff;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use tempfile::TempDir;
use testkit::{TIMEOUT, wait_until};
use tokio::runtime::{Builder, Runtime};
use tokio::task::AbortHandle;

use super::driver::{Backend, State, mount_tmpfs};
use crate::protocol::{Capability, PluginInfo};
use crate::record::RecordStore;
use crate::*;

pub(super) struct Node {
    pub(super) backend: Arc<Backend>,
    /// Applies from the next restart.
    pub(super) timing: Timing,
    agent: Option<(Runtime, VolumeManager)>,
    plugins: Runtime,
    top: TempDir,
}

/// Returns a pod's request for the volume `disk`.
pub(super) fn request(pod: &str) -> VolumeRequest {
    VolumeRequest {
        pod: PodInfo {
            uid: pod.into(),
            namespace: "shop".into(),
            name: "web".into(),
            service_account: "robot".into(),
        },
        pod_volume: "data".into(),
        name: "pv".into(),
        id: VolumeId {
            driver: "disks".into(),
            handle: "disk".into(),
        },
        kind: VolumeKind::Filesystem,
        read_only: false,
        size: 1,
        fs_group: None,
        selinux_label: None,
        inline_fs_type: String::new(),
        inline_attributes: Default::default(),
    }
}

pub(super) fn plugin(name: &str) -> PluginInfo {
    PluginInfo {
        r#type: "CSIPlugin".into(),
        name: name.into(),
        endpoint: String::new(),
        supported_versions: vec!["1.0.0".into()],
    }
}

fn runtime() -> Runtime {
    Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap()
}

impl Node {
    /// Starts a node with the driver `disks`.
    pub(super) fn start() -> Self {
        let node = Self::without_driver();
        node.serve("plugins_registry/disks.sock", plugin("disks"));
        node.wait("the registration", |state| !state.notifications.is_empty());
        node
    }

    /// Moves the test's thread into a new mount namespace, which the threads of the runtimes inherit.
    pub(super) fn without_driver() -> Self {
        unshare(CloneFlags::CLONE_NEWNS).expect("the test runs as root");
        mount(
            None::<&str>,
            "/",
            None::<&str>,
            MsFlags::MS_REC | MsFlags::MS_PRIVATE,
            None::<&str>,
        )
        .unwrap();
        let top = tempfile::tempdir().unwrap();
        mount_tmpfs(top.path());
        let state = State {
            capabilities: vec![Capability::StageUnstageVolume],
            ..State::default()
        };
        // The mount table escapes the space.
        let kubelet = KubeletDir::new(top.path().canonicalize().unwrap().join("kubelet dir"));
        let timing = Timing {
            probe_timeout: TIMEOUT,
            late_mount_window: Duration::ZERO,
            refresh_interval: Duration::from_millis(20),
            backoff: Backoff::from_millis(5, 200),
            ..Timing::default()
        };
        let backend = Arc::new(Backend {
            kubelet,
            state: state.into(),
        });
        let mut node = Self {
            backend,
            timing,
            agent: None,
            plugins: runtime(),
            top,
        };
        node.restart(&[]);
        node
    }

    /// Serves a plugin whose node ID is the socket's path.
    pub(super) fn serve(&self, socket: &str, plugin: PluginInfo) -> AbortHandle {
        let (_entered, path) = (self.plugins.enter(), self.path(socket));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        let (backend, id) = (Arc::clone(&self.backend), socket.to_owned());
        let handler = move |call| Arc::clone(&backend).respond(plugin.clone(), id.clone(), call);
        tokio::spawn(agent_plugin::serve(agent_plugin::bind(&path).unwrap(), handler)).abort_handle()
    }

    pub(super) fn crash(&mut self) {
        self.agent = None;
    }

    /// Simulates a power cut: the mounts disappear, and the records belong to another boot.
    pub(super) fn power_off(&mut self) {
        self.crash();
        self.state().granted.clear();
        for path in self.state().active.keys() {
            umount2(&self.backend.kubelet.to_host(path), MntFlags::MNT_DETACH).unwrap();
        }
        for mut record in self.store().load().unwrap() {
            record.boot_id = "earlier".into();
            self.store().save(&record).unwrap();
        }
    }

    /// Starts a new agent, which finds these pods.
    pub(super) fn restart(&mut self, pods: &[&str]) {
        self.crash();
        let (runtime, [records, _]) = (runtime(), self.store().directories);
        let manager = VolumeManager::new(
            "n1",
            self.backend.kubelet.clone(),
            records,
            self.backend.clone(),
            self.timing,
        );
        runtime
            .block_on(async { manager.recover(|uid| pods.contains(&uid)) })
            .unwrap();
        let running = manager.clone();
        let backend = Arc::clone(&self.backend);
        let devices: DevicePluginHandler = Arc::new(move |resource, _, socket| {
            backend.lock().device_plugins.push((resource.to_owned(), socket));
            Ok(())
        });
        runtime.spawn(async move { running.run(devices).await });
        self.agent = Some((runtime, manager));
    }

    pub(super) fn store(&self) -> RecordStore {
        RecordStore {
            directories: [self.top.path().join("records"), self.path("bulkhead-csi")],
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.backend.lock()
    }

    pub(super) fn path(&self, relative: impl AsRef<Path>) -> PathBuf {
        self.backend.kubelet.path().join(relative)
    }

    pub(super) fn target(&self, pod: &str) -> PathBuf {
        self.path(target_path(pod, "pv", VolumeKind::Filesystem))
    }

    pub(super) fn manager(&self) -> &VolumeManager {
        &self.agent.as_ref().unwrap().1
    }

    pub(super) fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        let limited = async { tokio::time::timeout(TIMEOUT, work).await.ok() };
        self.agent
            .as_ref()
            .unwrap()
            .0
            .block_on(limited)
            .expect("no timeout")
    }

    pub(super) fn submit(&self, request: VolumeRequest) -> Result<(), CsiError> {
        self.block_on(async { self.manager().request(request) })
    }

    pub(super) fn publish(&self, request: VolumeRequest) {
        let pod = request.pod.uid.clone();
        self.submit(request).unwrap();
        self.block_on(self.manager().wait_for(&pod, |_| false));
    }

    pub(super) fn release(&self, pod: &str) {
        self.manager().release(pod);
        self.block_on(self.manager().wait_for(pod, |_| false));
    }

    pub(super) fn verify(&self, pod: &str) -> Result<Publication, CsiError> {
        self.block_on(self.manager().verify(pod, "pv"))
    }

    pub(super) fn wait(&self, what: &str, condition: impl Fn(&State) -> bool) {
        wait_until(what, || condition(&self.state()));
    }

    pub(super) fn wait_for_failure(&self, pod: &str, text: &str) -> String {
        let is_expected =
            |progress: &Progress| matches!(progress, Progress::Failed(cause) if cause.contains(text));
        match self.block_on(self.manager().wait_for(pod, is_expected)) {
            Progress::Failed(cause) => cause,
            other => panic!("expected a failure with {text:?}, found {other:?}"),
        }
    }

    /// Returns all regular files of the node.
    pub(super) fn files(&self) -> Vec<PathBuf> {
        let (mut files, mut pending) = (Vec::new(), vec![self.top.path().to_owned()]);
        while let Some(path) = pending.pop() {
            pending.extend(
                fs::read_dir(&path)
                    .into_iter()
                    .flatten()
                    .flatten()
                    .map(|entry| entry.path()),
            );
            files.extend(path.is_file().then_some(path));
        }
        files
    }

    /// Waits until no volume is in use and no file is left, and checks that every call was valid and has been undone.
    pub(super) fn assert_clean(&self) {
        wait_until("the teardown", || {
            self.files().is_empty() && self.state().in_use.is_empty()
        });
        assert_eq!(self.state().violations, [""; 0]);
        assert!(self.state().active.is_empty() && !self.backend.is_mounted(Path::new("plugins")));
        assert_eq!(fs::read_dir(self.path("pods")).unwrap().count(), 0);
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.crash();
        umount2(self.top.path(), MntFlags::MNT_DETACH).unwrap();
    }
}
