//! The interface for pods, and the recovery after a restart.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fmt, fs};

use agent_plugin::KubeletDir;
use base::{Backoff, error_chain};
use futures_util::future::select_all;

use crate::cluster::Cluster;
use crate::driver::Usage;
use crate::error::{CsiError, file_error};
use crate::layout::{TargetKey, check_name, create_directories};
use crate::mounts::MountTable;
use crate::record::{Record, RecordStore, TargetState};
use crate::registration::{DevicePluginHandler, REGISTRY_DIR, Registry};
use crate::request::{Publication, VolumeKind, VolumeRequest};
use crate::target::{Goal, Progress, Target, not_requested};
use crate::volume::{Host, VOLUMES_MAX, Volume};

/// The kubelet's timeout for a call, on which drivers rely.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);
/// The kubelet's default interval for both volume metrics and republishing.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// Timeouts and intervals.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    pub(crate) call_timeout: Duration,
    /// The timeout of queries that delay other work. It is also the interval of short polls, and the maximum age of a view.
    pub(crate) probe_timeout: Duration,
    pub(crate) refresh_interval: Duration,
    /// How long after an uncertain call the teardown is repeated, for a driver that completes the call late.
    pub(crate) late_mount_window: Duration,
    pub(crate) backoff: Backoff,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            call_timeout: CALL_TIMEOUT,
            probe_timeout: Duration::from_secs(5),
            refresh_interval: REFRESH_INTERVAL,
            late_mount_window: 5 * CALL_TIMEOUT,
            // The maximum adds to the time of a failover.
            backoff: Backoff::from_millis(250, 15_000),
        }
    }
}

/// Manages the CSI drivers and volumes of a node. Clones share their state. Its methods must be called inside a tokio runtime.
#[derive(Clone)]
pub struct VolumeManager {
    host: Arc<Host>,
    pods: Arc<Mutex<TargetsByPod>>,
}

type TargetsByPod = BTreeMap<String, Vec<Arc<Target>>>;

impl VolumeManager {
    /// Creates a manager without accessing the disk. Call [`Self::recover`] before the first request.
    pub fn new(
        node_name: &str,
        kubelet: KubeletDir,
        records_dir: PathBuf,
        cluster: Arc<dyn Cluster>,
        timing: Timing,
    ) -> Self {
        let host = Host {
            node_name: node_name.to_owned(),
            boot_id: Default::default(),
            store: RecordStore {
                directories: [records_dir, kubelet.path().join("bulkhead-csi")],
            },
            registry: Arc::new(Registry {
                kubelet,
                cluster,
                timing,
                sockets: Default::default(),
            }),
            in_use: Mutex::default(),
            in_use_changed: Default::default(),
        };
        Self {
            host: Arc::new(host),
            pods: Arc::default(),
        }
    }

    /// Loads the records, reports their volumes as in use, and releases the volumes of pods that no longer exist.
    pub fn recover(&self, pod_exists: impl Fn(&str) -> bool) -> Result<(), CsiError> {
        let root = self.host.registry.kubelet.path();
        // Drivers mount these as hostPath volumes of type Directory. A failure affects only their pods.
        for name in [REGISTRY_DIR, "plugins", "pods"] {
            if let Err(error) = create_directories(&root.join(name)) {
                tracing::warn!(cause = error_chain(&error), "CSI drivers cannot run on this node");
            }
        }
        let file = Path::new("/proc/sys/kernel/random/boot_id");
        let boot_id = fs::read_to_string(file).map_err(file_error("read", file))?;
        let boot_id = self.host.boot_id.get_or_init(|| boot_id.trim().to_owned());
        let mut records = self.host.store.load()?;
        // Reservations that exceeded the limit must not displace a mounted volume.
        records.sort_by_key(|record| record.staged_for.is_none() && record.active_targets().next().is_none());
        let persistent = records.iter().filter(|record| {
            record
                .targets
                .iter()
                .any(|(key, _)| key.kind != VolumeKind::Inline)
        });
        self.host.update_in_use(|in_use| {
            in_use.extend(persistent.take(VOLUMES_MAX).map(|record| record.id.clone()))
        });
        if records.is_empty() {
            return Ok(());
        }
        let table = MountTable::read(root)?;
        for mut record in records {
            for (key, state) in &mut record.targets {
                if let TargetState::Published(publication) = state
                    && (record.boot_id != *boot_id
                        || publication.is_mount && !table.has_mount_within(&key.target().path))
                {
                    *state = TargetState::Uncertain;
                }
            }
            let volume = Arc::new(Volume::new(Arc::clone(&self.host), record.clone()).into());
            for key in record.watched.iter().filter(|key| record.state(key).is_none()) {
                let (host, id) = (Arc::clone(&self.host), record.id.clone());
                let target = Target::new(host, key.clone(), id, Arc::clone(&volume), None);
                self.start(&mut self.lock(), target, Goal::Released);
            }
            for (key, state) in record.targets {
                let publication = match state {
                    TargetState::Published(publication) => Some(publication),
                    TargetState::Reserved | TargetState::Uncertain => None,
                };
                let goal = if pod_exists(&key.pod_uid) {
                    Goal::Unchanged
                } else {
                    Goal::Released
                };
                let target = Target::new(
                    Arc::clone(&self.host),
                    key,
                    record.id.clone(),
                    Arc::clone(&volume),
                    publication,
                );
                self.start(&mut self.lock(), target, goal);
            }
        }
        Ok(())
    }

    /// Registers the plugins in `plugins_registry` until the future is dropped.
    pub async fn run(&self, devices: DevicePluginHandler) {
        Box::pin(Arc::clone(&self.host.registry).run(devices)).await;
    }

    /// Starts publishing a volume, or updates the request. The volume stays published until [`Self::release`].
    pub fn request(&self, request: VolumeRequest) -> Result<(), CsiError> {
        for name in [&request.pod.uid, &request.name, &request.id.driver] {
            check_name(name)?;
        }
        let key = TargetKey {
            pod_uid: request.pod.uid.clone(),
            name: request.name.clone(),
            kind: request.kind,
        };
        let (id, goal) = (request.id.clone(), Goal::Published(Arc::new(request)));
        let mut pods = self.lock();
        match find(&pods, &key.pod_uid, &key.name) {
            Some(target) if target.id == id && target.key == key => {
                target.set_goal(goal);
            }
            Some(_) => return Err(CsiError::DuplicateName { name: key.name }),
            None => {
                let volume = match pods.values().flatten().find(|other| other.id == id) {
                    Some(other) => Arc::clone(&other.volume),
                    None => Arc::new(Volume::new(Arc::clone(&self.host), Record::new(id.clone())).into()),
                };
                self.start(
                    &mut pods,
                    Target::new(Arc::clone(&self.host), key, id, volume, None),
                    goal,
                );
            }
        }
        Ok(())
    }

    /// Starts tearing down all volumes of a pod whose containers have exited. This needs neither the pod's spec nor a controller.
    /// Returns whether this call has started a teardown.
    pub fn release(&self, pod_uid: &str) -> bool {
        let mut has_started = false;
        for target in self.lock().get(pod_uid).into_iter().flatten() {
            has_started |= target.set_goal(Goal::Released);
        }
        has_started
    }

    /// Returns the combined progress of a pod's volumes. A failure takes precedence.
    pub fn progress(&self, pod_uid: &str) -> Progress {
        let mut combined = Progress::Done;
        for target in self.lock().get(pod_uid).into_iter().flatten() {
            let describe = |reason| format!("volume \"{}\": {reason}", target.key.name);
            match target.status.borrow().progress.clone() {
                Progress::Done => {}
                Progress::Pending(step) => combined = Progress::Pending(describe(step)),
                Progress::Failed(cause) => return Progress::Failed(describe(cause)),
            }
        }
        combined
    }

    /// Waits until a pod's progress is `Done` or meets the condition, and returns it. Cancel-safe.
    pub async fn wait_for(&self, pod_uid: &str, condition: impl Fn(&Progress) -> bool) -> Progress {
        loop {
            let targets = self.lock().get(pod_uid).cloned().unwrap_or_default();
            let mut statuses = Vec::from_iter(targets.iter().map(|target| target.status.subscribe()));
            let progress = self.progress(pod_uid);
            if progress == Progress::Done || condition(&progress) || statuses.is_empty() {
                return progress;
            }
            // `targets` keeps the senders alive, so there is no error.
            drop(select_all(statuses.iter_mut().map(|status| Box::pin(status.changed()))).await);
        }
    }

    /// Checks within a few seconds that a volume is published and responds. Call it before accessing the volume's files.
    pub async fn verify(&self, pod_uid: &str, name: &str) -> Result<Publication, CsiError> {
        let target = find(&self.lock(), pod_uid, name).ok_or_else(not_requested)?;
        target.verify().await
    }

    /// Waits for work on a pod's volumes, for as long as all of them respond. There is no fixed timeout, because changing the
    /// ownership of a large volume can take hours.
    pub async fn while_responsive<T>(
        &self,
        pod_uid: &str,
        work: impl Future<Output = Result<T, CsiError>>,
    ) -> Result<T, CsiError> {
        let failure = async {
            loop {
                tokio::time::sleep(self.host.registry.timing.probe_timeout).await;
                let targets = self.lock().get(pod_uid).cloned().unwrap_or_default();
                for target in targets {
                    if let Err(error) = target.probe().await {
                        return error;
                    }
                }
            }
        };
        tokio::select! {
            biased;
            result = work => result,
            error = failure => Err(error),
        }
    }

    /// Returns the UIDs of the pods that have volumes.
    pub fn pods(&self) -> Vec<String> {
        self.lock().keys().cloned().collect()
    }

    /// Waits until the volumes of all pods, which must have been released, are unpublished and unstaged.
    pub async fn wait_until_unused(&self) {
        for uid in self.pods() {
            self.wait_for(&uid, |_| false).await;
        }
        loop {
            let changed = self.host.in_use_changed.notified();
            if self
                .host
                .in_use
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .is_empty()
            {
                return;
            }
            changed.await;
        }
    }

    /// Returns the last measured usage of a volume.
    pub fn usage(&self, pod_uid: &str, name: &str) -> Option<Usage> {
        find(&self.lock(), pod_uid, name)?.status.borrow().usage
    }

    fn start(&self, pods: &mut TargetsByPod, target: Target, goal: Goal) {
        let (manager, target) = (self.clone(), Arc::new(target));
        target.set_goal(goal);
        pods.entry(target.key.pod_uid.clone())
            .or_default()
            .push(Arc::clone(&target));
        tokio::spawn(async move {
            loop {
                target.run().await;
                let (mut pods, status) = (manager.lock(), target.status.borrow());
                // The pod may have requested the volume again.
                if status.goal == Goal::Released && status.progress == Progress::Done {
                    return pods.retain(|_, targets| {
                        targets.retain(|other| !Arc::ptr_eq(other, &target));
                        !targets.is_empty()
                    });
                }
            }
        });
    }

    fn lock(&self) -> MutexGuard<'_, TargetsByPod> {
        self.pods.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for VolumeManager {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("VolumeManager").finish_non_exhaustive()
    }
}

fn find(pods: &TargetsByPod, pod_uid: &str, name: &str) -> Option<Arc<Target>> {
    pods.get(pod_uid)?
        .iter()
        .find(|target| target.key.name == name)
        .cloned()
}
