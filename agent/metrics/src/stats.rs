//! The measurements of a node and its pods at one time. Times are seconds since 1970 unless their name has a unit.

use std::collections::BTreeMap;

use crate::cgroup::CgroupStats;
use crate::interfaces::Interface;

/// The name of every pod's interface.
pub(crate) const POD_INTERFACE: &str = "eth0";

/// A node and its pods.
#[derive(Clone, Debug, Default)]
pub struct NodeStats {
    /// The node's name.
    pub name: String,
    /// The time of the measurement, in milliseconds since 1970.
    pub time_ms: i64,
    /// The hardware and the kernel.
    pub machine: Machine,
    /// The usage of the whole machine.
    pub usage: CgroupStats,
    /// The CPU usage between the last two periodic samples, in billionths of a core.
    pub nano_cores: Option<u64>,
    /// The node's interfaces by name, without loopback and without those of pods.
    pub interfaces: BTreeMap<String, Interface>,
    /// The file system of the agent's data directory, which also has the images.
    pub file_system: Option<FileSystem>,
    /// The pods that have started and not finished.
    pub pods: Vec<PodStats>,
}

/// The hardware and the kernel of a node.
#[derive(Clone, Debug, Default)]
pub struct Machine {
    /// The content of /etc/machine-id.
    pub id: String,
    /// The kernel's ID of this boot.
    pub boot_id: String,
    /// The time of that boot.
    pub boot_time: i64,
    /// Logical CPUs.
    pub cpus: u64,
    /// Bytes of memory.
    pub memory: u64,
    /// The kernel's limit on process IDs.
    pub pid_max: u64,
    /// The paths of block devices, by `MAJOR:MINOR`.
    pub devices: BTreeMap<String, String>,
}

/// A pod.
#[derive(Clone, Debug, Default)]
pub struct PodStats {
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// Its uid.
    pub uid: String,
    /// The time at which the node started the pod.
    pub start_time: i64,
    /// The path of its cgroup.
    pub cgroup_path: String,
    /// `None` if the cgroup was not read or does not exist.
    pub cgroup: Option<CgroupStats>,
    /// `None` for a pod in the node's network namespace.
    pub network: Option<Interface>,
    /// Its running containers.
    pub containers: Vec<ContainerStats>,
    /// Its volumes that have been measured.
    pub volumes: Vec<VolumeStats>,
    /// The results of its probes.
    pub probes: Vec<ProbeCount>,
}

/// A running container.
#[derive(Clone, Debug, Default)]
pub struct ContainerStats {
    /// Its name in the pod.
    pub name: String,
    /// The name of this run's cgroup below the pod's. It changes with each restart.
    pub run: String,
    /// The reference of its image.
    pub image: String,
    /// The start of this run.
    pub start_time: i64,
    /// `None` if the cgroup was not read or does not exist.
    pub cgroup: Option<CgroupStats>,
    /// The CPU usage between the last two periodic samples, in billionths of a core.
    pub nano_cores: Option<u64>,
    /// Its writable layer.
    pub root: Option<FileSystem>,
    /// Its log files.
    pub logs: Option<FileSystem>,
}

/// A volume of a pod.
#[derive(Clone, Debug)]
pub struct VolumeStats {
    /// Its name in the pod.
    pub name: String,
    /// Its type.
    pub kind: VolumeKind,
    /// Its size and usage.
    pub usage: FileSystem,
}

/// The type of a measured volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumeKind {
    /// An emptyDir on the node's disk, which counts as ephemeral storage.
    Disk,
    /// An emptyDir in memory.
    Memory,
    /// The PersistentVolumeClaim with this name.
    Claim(String),
}

/// The usage of a directory, and the space that is available to it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FileSystem {
    /// The time of the measurement.
    pub time: i64,
    /// The device number, `MAJOR:MINOR`.
    pub device: String,
    /// Total bytes.
    pub capacity: u64,
    /// Bytes that an unprivileged process can still write.
    pub available: u64,
    /// Bytes in the directory.
    pub used: u64,
    /// Total inodes.
    pub inodes: u64,
    /// Free inodes.
    pub inodes_free: u64,
    /// Inodes in the directory.
    pub inodes_used: u64,
}

/// How often a probe had one result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeCount {
    /// The container's name.
    pub container: String,
    /// Liveness, Readiness or Startup.
    pub probe: &'static str,
    /// successful, failed or unknown.
    pub result: &'static str,
    /// The number of such results.
    pub count: u64,
}

impl FileSystem {
    /// Returns the usage of a volume that may use at most `limit` bytes of this file system.
    pub fn limited_to(self, limit: u64) -> Self {
        Self {
            capacity: self.capacity.min(limit),
            available: self.available.min(limit.saturating_sub(self.used)),
            ..self
        }
    }
}

/// Returns the paths of the block devices in /proc/partitions, by `MAJOR:MINOR`.
pub fn parse_partitions(text: &str) -> BTreeMap<String, String> {
    let parse = |line: &str| match Vec::from_iter(line.split_ascii_whitespace())[..] {
        [major, minor, _blocks, name] => Some((format!("{major}:{minor}"), format!("/dev/{name}"))),
        _ => None,
    };
    text.lines().skip(1).filter_map(parse).collect()
}
