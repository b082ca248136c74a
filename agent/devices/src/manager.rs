//! The state that the plugins' tasks, the pods and the node's status share.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use agent_plugin::{Client, KubeletDir};
use base::error_chain;
use tokio::sync::Notify;
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::Instant;

use crate::error::DeviceError;
use crate::protocol::Options;
use crate::resolve::Allocation;
use crate::store::Store;

/// The subdirectory of the kubelet directory that has the sockets of the agent and the device plugins.
pub const PLUGIN_DIR: &str = "device-plugins";
/// How long the devices of a disconnected plugin count as capacity, as in the kubelet (endpointStopGracePeriod).
pub(crate) const GRACE_PERIOD: Duration = Duration::from_secs(300);

/// The settings of a [`DeviceManager`].
#[derive(Clone, Debug)]
pub struct Config {
    /// The directory that contains [`PLUGIN_DIR`].
    pub kubelet_dir: KubeletDir,
    /// The parent of the pods' directories, which are named by uid. The caller removes one only after the pod's processes have exited.
    pub pods_dir: PathBuf,
    /// The file that lists the plugins' resources.
    pub resources_file: PathBuf,
    /// The kernel's id of the current boot.
    pub boot_id: String,
    /// The extended resources that the node offers without a plugin.
    pub static_resources: BTreeSet<String>,
    /// The most extended resources of a node, including the static ones.
    pub resources_max: usize,
    /// Whether a string is the name of an extended resource.
    pub is_valid_name: fn(&str) -> bool,
    /// Atomically and durably replaces a file with this content and mode.
    pub replace_file: fn(&Path, &[u8], u32) -> io::Result<()>,
}

/// The amounts of one resource in the node's status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeviceCount {
    /// All devices.
    pub capacity: usize,
    /// The healthy devices, including those that pods use.
    pub allocatable: usize,
}

/// The device plugins of a node, and the allocation of their devices.
#[derive(Debug)]
pub struct DeviceManager {
    pub(crate) config: Config,
    pub(crate) resources: Mutex<BTreeMap<String, Resource>>,
    /// The allocations whose callers stopped waiting, by pod uid and container.
    pub(crate) pending: Mutex<BTreeMap<(String, String), PendingAllocation>>,
    pub(crate) changed: Notify,
    /// Locked only on blocking threads.
    store: Mutex<Store>,
}

#[derive(Debug)]
pub(crate) struct PendingAllocation {
    pub(crate) task: JoinHandle<Result<Allocation, DeviceError>>,
    pub(crate) polled_at: Instant,
}

/// A resource for which a plugin has registered, possibly with an earlier agent.
#[derive(Debug)]
pub(crate) struct Resource {
    pub(crate) capacity: usize,
    pub(crate) connection: Connection,
    /// The task for the latest registration.
    pub(crate) watcher: Option<AbortHandle>,
}

#[derive(Debug)]
pub(crate) enum Connection {
    Up(Arc<Plugin>),
    Down { since: Instant },
}

/// A connected plugin with its latest list of devices.
#[derive(Debug)]
pub(crate) struct Plugin {
    pub(crate) client: Client,
    pub(crate) options: Options,
    pub(crate) healthy: BTreeSet<String>,
}

impl Resource {
    pub(crate) fn disconnected(capacity: usize) -> Self {
        let connection = Connection::Down {
            since: Instant::now(),
        };
        Self {
            capacity,
            connection,
            watcher: None,
        }
    }

    pub(crate) fn has_expired(&self) -> bool {
        matches!(self.connection, Connection::Down { since } if since.elapsed() >= GRACE_PERIOD)
    }

    fn plugin(&self) -> Option<&Arc<Plugin>> {
        match &self.connection {
            Connection::Up(plugin) => Some(plugin),
            Connection::Down { .. } => None,
        }
    }
}

impl DeviceManager {
    /// Loads the resources of earlier plugins, so that their pods wait for a plugin instead of starting without devices.
    pub fn open(config: Config) -> Arc<Self> {
        let store = Store {
            pods_dir: config.pods_dir.clone(),
            resources_file: config.resources_file.clone(),
            replace_file: config.replace_file,
        };
        let mut known = store.resources().unwrap_or_else(|error| {
            tracing::error!(
                cause = error_chain(&error),
                "the resources of device plugins are unknown until they register"
            );
            BTreeMap::new()
        });
        known.retain(|name, _| !config.static_resources.contains(name));
        let resources = known
            .into_iter()
            .map(|(name, capacity)| (name, Resource::disconnected(capacity)));
        Arc::new(Self {
            config,
            resources: Mutex::new(resources.collect()),
            pending: Mutex::default(),
            changed: Notify::new(),
            store: Mutex::new(store),
        })
    }

    /// Returns the amounts for the node's status, by resource. This never waits for a plugin or the disk.
    pub fn counts(&self) -> BTreeMap<String, DeviceCount> {
        let count = |resource: &Resource| DeviceCount {
            capacity: if resource.has_expired() {
                0
            } else {
                resource.capacity
            },
            allocatable: resource.plugin().map_or(0, |plugin| plugin.healthy.len()),
        };
        lock(&self.resources)
            .iter()
            .map(|(name, resource)| (name.clone(), count(resource)))
            .collect()
    }

    /// Waits until a plugin has sent a list or has disconnected. Only one task may wait.
    pub async fn wait_for_change(&self) {
        self.changed.notified().await;
    }

    /// Returns whether a device is healthy, or `None` if its plugin is not connected.
    pub fn is_healthy(&self, resource: &str, id: &str) -> Option<bool> {
        Some(self.plugin(resource).ok()?.healthy.contains(id))
    }

    pub(crate) fn plugin(&self, resource: &str) -> Result<Arc<Plugin>, DeviceError> {
        let plugin = lock(&self.resources)
            .get(resource)
            .and_then(Resource::plugin)
            .cloned();
        plugin.ok_or_else(|| DeviceError::NoPlugin {
            resource: resource.to_owned(),
        })
    }

    /// Runs `work` on a blocking thread, with exclusive access to the files.
    pub(crate) async fn with_store<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self, &Store) -> Result<T, DeviceError> + Send + 'static,
    ) -> Result<T, DeviceError> {
        let manager = Arc::clone(self);
        tokio::task::spawn_blocking(move || work(&manager, &lock(&manager.store))).await?
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
