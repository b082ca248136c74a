//! Settings of the agent's process, all of them from flags or `BULKHEAD_*`.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use crate::host::thresholds::Thresholds;
use crate::network::{Backend, Underlay};

/// The agent's directories, addresses and limits.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Ledger, images, volumes and containers' writable layers.
    pub data_dir: PathBuf,
    /// Identity and registries.
    pub config_dir: PathBuf,
    /// Monitors' directories.
    pub run_dir: PathBuf,
    /// Logs of pods.
    pub log_dir: PathBuf,
    /// The directory that shows the logs in the kubelet's layout. `None`: `log_dir`.
    pub kubelet_log_dir: Option<PathBuf>,
    /// The directory for CSI drivers and device plugins.
    pub kubelet_dir: agent_plugin::KubeletDir,
    /// The directories of CDI files. Later ones take precedence.
    pub cdi_dirs: Vec<PathBuf>,
    /// The parent of all pod cgroups, as an absolute path in each hierarchy.
    pub cgroup_parent: PathBuf,
    /// The path of `bulkhead-runtime`.
    pub runtime: PathBuf,
    /// Address by which other nodes reach this one.
    pub node_address: Ipv4Addr,
    /// The machine's own address behind NAT, and the configured MTU.
    pub underlay: Underlay,
    /// Name of the bridge.
    pub bridge: String,
    /// How packets travel between nodes.
    pub backend: Backend,
    /// Where metrics and health are served.
    pub metrics_address: SocketAddr,
    /// The quantity of each extended resource that the node offers.
    pub resources: BTreeMap<String, u32>,
    /// The eviction thresholds.
    pub thresholds: Thresholds,
    /// The highest pids limit of a container.
    pub pids_limit_max: u32,
}

impl Settings {
    /// Returns the address at which this machine reaches itself. Behind NAT, it differs from `node_address`.
    pub fn local_address(&self) -> Ipv4Addr {
        self.underlay.local_address.unwrap_or(self.node_address)
    }

    /// Directory of a pod's monitor.
    pub fn monitor_dir(&self, uid: &str) -> PathBuf {
        self.monitors_dir().join(uid)
    }

    /// Returns the parent of all monitor directories.
    pub fn monitors_dir(&self) -> PathBuf {
        self.run_dir.join("pods")
    }

    /// A pod's volumes and its containers' writable layers.
    pub fn pod_dir(&self, uid: &str) -> PathBuf {
        self.pods_dir().join(uid)
    }

    /// Returns the parent of all pod directories.
    pub fn pods_dir(&self) -> PathBuf {
        self.data_dir.join("pods")
    }

    /// Returns the directory of PersistentVolume data. A separate disk can be mounted there.
    pub fn volumes_dir(&self) -> PathBuf {
        self.data_dir.join("volumes")
    }

    /// Logs of a pod: `LOG_DIR/pods/NAMESPACE_NAME_UID`.
    pub fn pod_log_dir(&self, namespace: &str, name: &str, uid: &str) -> PathBuf {
        self.logs_dir().join(format!("{namespace}_{name}_{uid}"))
    }

    /// Returns the parent of all pod log directories.
    pub fn logs_dir(&self) -> PathBuf {
        self.log_dir.join("pods")
    }

    /// Returns a pod's cgroup.
    pub fn pod_cgroup(&self, uid: &str) -> PathBuf {
        self.cgroup_parent.join(format!("{POD_CGROUP_PREFIX}{uid}"))
    }

    /// Returns the uid in the name of a pod's cgroup.
    pub fn uid_of_cgroup(name: &str) -> Option<&str> {
        name.strip_prefix(POD_CGROUP_PREFIX)
    }

    /// Returns the image store's directory. The SELinux policy labels its `layers` by this path.
    pub fn images_dir(&self) -> PathBuf {
        self.data_dir.clone()
    }

    /// Returns the path of the ledger.
    pub fn ledger_file(&self) -> PathBuf {
        ledger_file(&self.data_dir)
    }

    /// Credentials and certificates of registries.
    pub fn registries_dir(&self) -> PathBuf {
        self.config_dir.join("registries")
    }
}

/// The file in the monitor's directory that holds the last known pod.
pub(crate) const LAST_POD_FILE: &str = "pod.pb";

/// Prefix of the names of pod cgroups.
const POD_CGROUP_PREFIX: &str = "pod-";

/// The ledger in a data directory.
pub(crate) fn ledger_file(data_dir: &Path) -> PathBuf {
    data_dir.join("ledger.redb")
}
