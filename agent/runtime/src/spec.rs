//! Specifications of a pod's sandbox and containers. The agent writes them, and the monitor and this library execute them. A
//! standalone OCI container uses the same `ContainerSpec` without a sandbox.

use std::collections::BTreeMap;
use std::path::PathBuf;

use oci_spec::runtime::{LinuxResources, Spec};
use serde::{Deserialize, Serialize};

use crate::{capability, seccomp};

/// The version of the OCI runtime specification that a container's `Spec` follows.
pub const SPEC_VERSION: &str = "1.2.1";

/// A pod's shared resources. They are created once, held by the monitor through descriptors, and joined by each container.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct SandboxSpec {
    /// The pod's UID, which names its cgroup and directories.
    pub id: String,
    /// Host name of the pod's UTS namespace; none when the pod uses the host's.
    pub hostname: Option<String>,
    /// The ID range of the pod's user namespace; `None` if it uses the host's (`hostUsers: true`).
    pub users: Option<IdRange>,
    /// Whether the pod has its own network namespace.
    pub network: NamespaceMode,
    /// Whether the pod has its own IPC namespace.
    pub ipc: NamespaceMode,
    /// A PID namespace for each container, one for the pod, or the host's.
    pub pid: PidNamespaceMode,
    /// The pod's cgroup.
    pub cgroup: CgroupSpec,
    /// Sysctls of the pod's own network and IPC namespaces, by dotted name.
    #[serde(default)]
    pub sysctls: BTreeMap<String, String>,
    /// Set for a pod that must not run twice. The pod runs only while the agent keeps renewing the fence.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fence: Option<FenceSpec>,
}

/// The parts of a sandbox that are pre-created before its pod is known: the user, network, IPC and UTS namespaces.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct WarmSpec {
    /// The ids of the user namespace.
    pub users: IdRange,
    /// The sysctls that are set while the namespaces are created.
    pub sysctls: BTreeMap<String, String>,
}

/// How a pod that must not run twice is terminated when its fence expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct FenceSpec {
    /// Time between the stop signal and SIGKILL, in milliseconds.
    pub grace_ms: u64,
}

/// Host IDs `start..start + count` map to IDs `0..count` in the pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct IdRange {
    /// First host id.
    pub start: u32,
    /// Number of IDs.
    pub count: u32,
}

/// Whether a namespace is the pod's own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum NamespaceMode {
    /// A namespace of the pod's own.
    Pod,
    /// The host's namespace.
    Host,
}

/// The PID namespace that a container uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PidNamespaceMode {
    /// Each container has its own PID namespace and runs as its PID 1.
    Container,
    /// The pod shares one PID namespace (`shareProcessNamespace`). Its PID 1 is the runtime's minimal init.
    Pod,
    /// The host's PID namespace (`hostPID`).
    Host,
}

/// A cgroup's path and resource limits.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct CgroupSpec {
    /// The path below the root of every hierarchy, such as `/bulkhead/pod-UID` or `/bulkhead/pod-UID/CONTAINER`.
    pub path: PathBuf,
    /// Limits; absent ones are the kernel's defaults.
    #[serde(default)]
    pub resources: LinuxResources,
}

/// One container.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct ContainerSpec {
    /// Unique within the pod. Each restart gets a new ID.
    pub id: String,
    /// The OCI runtime configuration: process, mounts, resources, seccomp, labels and masked paths. It lists the namespaces that
    /// the container creates; the rest come from the sandbox. `root.path` is the root file system of a standalone container, and
    /// is used only with `Rootfs::Bundle`.
    pub config: Spec,
    /// The source of the root file system.
    pub rootfs: Rootfs,
    /// The log for standard output and error, for containers that a monitor owns.
    pub log: Option<LogSpec>,
    /// Keep standard input open (`stdin: true`, attach). Otherwise reads return EOF.
    #[serde(default)]
    pub stdin: bool,
    /// The signal that the monitor sends when the pod's fence expires. Defaults to SIGTERM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_signal: Option<i32>,
    /// If `config` has no seccomp profile, use the default profile for its capabilities. Written out, that profile would be most
    /// of the specification. Monitors that predate this field reject it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub default_seccomp: bool,
}

impl ContainerSpec {
    /// Replaces `default_seccomp` with the explicit default profile, for a monitor whose built-in profile is different or
    /// missing.
    pub fn inline_default_seccomp(&mut self) {
        if std::mem::take(&mut self.default_seccomp) {
            let held = self.config.process().as_ref().map(capability::bounding);
            let linux = self.config.linux_mut().get_or_insert_default();
            linux
                .seccomp_mut()
                .get_or_insert_with(|| seccomp::default_profile(&held.unwrap_or_default()));
        }
    }
}

/// A container annotation that lists directories, one per line, that stay writable when the root is read-only. They remain part
/// of the root file system, so writes go to its upper layer.
pub const WRITABLE_ANNOTATION: &str = "io.bulkhead.writable";

/// A container annotation that lists read-only bind mounts by destination, one per line, in which missing mount points may be
/// created. These mounts become read-only after all other mounts are attached.
pub const NESTING_ANNOTATION: &str = "io.bulkhead.nesting";

/// A container annotation with the value `true`: an OOM kill of one process terminates all processes of the container. A
/// container that lost a worker could otherwise look healthy while doing nothing.
pub const OOM_GROUP_ANNOTATION: &str = "io.bulkhead.oom-group";

/// A container annotation with a [`seccomp::Reporting`] value: the pod's monitor counts these system calls. Older monitors ignore it.
pub const SECCOMP_REPORTING_ANNOTATION: &str = "io.bulkhead.seccomp-reporting";

/// A container's root file system.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum Rootfs {
    /// The directory `config.root.path`, as in the OCI specification.
    Bundle,
    /// A `volatile` overlay of image layers with a private upper directory. The layers are owned by IDs 0..65535 and are idmapped
    /// into the pod's range if the kernel supports it. `upper` and `work` are empty directories on one file system, which the
    /// agent creates and removes.
    Overlay {
        /// The image layers, topmost first.
        lowers: Vec<PathBuf>,
        /// The writable layer.
        upper: PathBuf,
        /// overlayfs's own scratch directory.
        work: PathBuf,
    },
}

/// A log file in the CRI format, `TIME stdout|stderr F|P TEXT`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct LogSpec {
    /// The current log file. Rotated files get a timestamp suffix.
    pub path: PathBuf,
    /// The maximum size of one file, in bytes. The log is rotated before it would exceed this size.
    pub bytes_max: u64,
    /// How many files to keep, the current one included.
    pub files_max: u32,
}
