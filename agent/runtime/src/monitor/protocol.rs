//! The protocol between an agent and a pod's monitor on `monitor.sock`. Each frame is a 4-byte little-endian length followed by
//! that many bytes. The first frame of a connection is a JSON `Request`, and the response is a JSON `Reply`. After
//! `Reply::Streaming` to `Request::Exec` or `Request::Attach`, the connection carries stream frames (one kind byte, then the
//! payload) until the exit frame. All other requests can be sent sequentially on one connection.
//!
//! The protocol is level-triggered: `State` returns the complete state, immediately or once it differs from `seen`, so a
//! restarted agent misses nothing.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::cgroup::{CpuThrottling, PidsLimitHits};
use crate::spec::ContainerSpec;

/// Maximum frame size in both directions. A larger frame closes the connection.
pub const FRAME_BYTES_MAX: usize = 4 << 20;
/// Version of this protocol; a monitor outlives upgrades of its agent.
pub const VERSION: u32 = OCI_HOOKS_MIN_VERSION;
/// The first version that supports `Request::Hook`. Older monitors close the connection on that request.
pub const HOOKS_MIN_VERSION: u32 = 2;
/// The first version that supports `Request::Hold`.
pub const HOLD_MIN_VERSION: u32 = 3;
/// The first version that supports `Request::Evidence`.
pub const EVIDENCE_MIN_VERSION: u32 = 4;
/// The first version that runs the hooks of a container's OCI configuration. Older monitors ignore them.
pub const OCI_HOOKS_MIN_VERSION: u32 = 5;

/// A request from an agent.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum Request {
    /// Return the pod's state: immediately if its revision differs from `seen`, otherwise on the next change or after `wait_ms`.
    State {
        /// The last revision that the client has seen. `None` requests an immediate response.
        seen: Option<u64>,
        /// How long to wait for a change, in milliseconds.
        wait_ms: u32,
    },
    /// Create and start a container. Idempotent by `spec.id`: if the container exists, the monitor returns the current state.
    Start {
        /// The container's specification.
        spec: Box<ContainerSpec>,
    },
    /// Like `Start`, but the program runs only after `Release` arrives on this connection. One response covers both requests. Any
    /// other request, or a disconnect, fails the start with [`super::NOT_RELEASED`] and leaves only a used writable layer behind.
    Hold {
        /// The container's specification.
        spec: Box<ContainerSpec>,
    },
    /// Run the container that this connection holds. Has no response of its own, and does nothing after a failed `Hold`.
    Release,
    /// Send a signal to a container's init process. Succeeds if the process has already exited.
    Signal {
        /// The container's id.
        id: String,
        /// Signal number.
        signal: i32,
    },
    /// Send SIGKILL to every process in the container's cgroup.
    Kill {
        /// The container's id.
        id: String,
    },
    /// Remove an exited container with its cgroup and mounts. Idempotent.
    Remove {
        /// The container's id.
        id: String,
    },
    /// Run a process in a running container; the connection becomes its stream.
    Exec {
        /// The container's id.
        id: String,
        /// Program and arguments. The monitor provides the program [`crate::binary::COPY_HELPER`]; older monitors report it as not found.
        args: Vec<String>,
        /// Connect standard input.
        stdin: bool,
        /// Allocate a terminal.
        tty: bool,
        /// The initial terminal size; `None` if it is unknown or the agent is older.
        #[serde(default)]
        size: Option<TerminalSize>,
        /// The time after which the process is killed, in milliseconds; `None` for no limit. Probes set it.
        timeout_ms: Option<u64>,
    },
    /// Run a process in a running container, at most once per name regardless of repeated requests. It keeps running if the
    /// client disconnects. `ContainerState::hooks` reports the result.
    Hook {
        /// The container's id.
        id: String,
        /// The hook's name, such as `preStop`.
        name: String,
        /// Program and arguments.
        args: Vec<String>,
        /// The time after which the hook is killed, in milliseconds; `None` for no limit.
        timeout_ms: Option<u64>,
    },
    /// Stream a running container's new output. Also connects its input if it was started with `stdin`.
    Attach {
        /// The container's id.
        id: String,
    },
    /// Return the evidence about a container so far. It is not part of the state, because a container can change it at any rate.
    Evidence {
        /// The container's id.
        id: String,
    },
    /// Allow the containers of a fenced pod to run until this time. An earlier time than the current deadline is ignored. A
    /// termination that has already begun continues.
    Renew {
        /// Milliseconds since boot (CLOCK_BOOTTIME).
        until_ms: u64,
    },
    /// Kill all running processes, remove every container, the sandbox and its cgroup, then respond and exit.
    Shutdown,
}

/// A terminal's size in characters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TerminalSize {
    /// Number of columns.
    pub columns: u16,
    /// Number of rows.
    pub rows: u16,
}

/// A response from a monitor.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum Reply {
    /// The request succeeded.
    Done,
    /// The response to `State`, `Start`, `Hold` and `Hook`.
    State(PodState),
    /// The response to `Exec` and `Attach`. Stream frames follow.
    Streaming,
    /// The response to `Evidence`.
    Evidence(Box<Evidence>),
    /// The request failed and left no resources behind.
    Failed {
        /// A CamelCase reason for conditions and events, such as `StartError` or `NoSuchContainer`.
        reason: String,
        /// The chain of causes in one line.
        message: String,
    },
}

/// A pod's state as reported by its monitor.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodState {
    /// Version of the protocol.
    pub version: u32,
    /// The edition of the monitor's default seccomp profile; 0 if the monitor has no built-in profile.
    #[serde(default)]
    pub seccomp_edition: u64,
    /// Increases with every change to the fields below.
    pub revision: u64,
    /// The monitor's own process id.
    pub pid: i32,
    /// Descriptor numbers of the sandbox's namespaces in the monitor: `/proc/PID/fd/N` opens them.
    pub namespaces: SandboxFds,
    /// Every container started and not yet removed, in order of starting.
    pub containers: Vec<ContainerState>,
}

/// The monitor's descriptors for the pod's namespaces. A field is `None` if the pod uses the host's namespace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SandboxFds {
    /// User namespace.
    pub user: Option<i32>,
    /// Network namespace.
    pub net: Option<i32>,
    /// IPC namespace.
    pub ipc: Option<i32>,
    /// UTS namespace.
    pub uts: Option<i32>,
    /// PID namespace, when the pod shares one.
    pub pid: Option<i32>,
}

/// A container's state as reported by its monitor.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ContainerState {
    /// The container's ID.
    pub id: String,
    /// Host PID of the init process; 0 after it has exited.
    pub pid: i32,
    /// The start time, in milliseconds since the Unix epoch.
    pub started_ms: i64,
    /// Set after the container has exited.
    pub exit: Option<Exit>,
    /// The hooks requested so far.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hooks: Vec<Hook>,
}

/// A process that was run in a container by `Request::Hook`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Hook {
    /// The name from the request.
    pub name: String,
    /// Set after the hook has exited.
    pub ended: Option<ExecExit>,
    /// The last line of output, truncated to 512 bytes. Empty until the hook has exited.
    pub last_line: String,
}

/// A container's exit status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Exit {
    /// The exit code, or 128 plus the number of the terminating signal.
    pub code: i32,
    /// The terminating signal, if any.
    pub signal: Option<i32>,
    /// The exit time, in milliseconds since the Unix epoch.
    pub finished_ms: i64,
    /// Set if a process of the container was OOM-killed.
    pub oom: Option<OomKill>,
    /// Peak memory usage of the cgroup, in bytes.
    pub memory_peak: Option<u64>,
    /// The last line of standard error, or else of standard output, truncated to 512 bytes.
    pub last_line: String,
    /// The last 4 KiB of standard error.
    pub stderr_tail: String,
    /// The container was terminated because the pod's fence was not renewed in time.
    #[serde(default)]
    pub fenced: bool,
    /// The final evidence; `None` if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub evidence: Option<Box<Evidence>>,
}

/// The kernel's evidence that isolation layers restricted a container, including its exec processes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Evidence {
    /// The system calls that the seccomp filter denied, in the order of their first denial.
    pub denied: Vec<DeniedSyscall>,
    /// In audit mode: the counts of the system calls that the profile does not list.
    pub audited: Option<BTreeMap<String, u64>>,
    /// Set if the pids limit was reached.
    pub pids: Option<PidsLimitHits>,
    /// Set if the container was throttled.
    pub cpu: Option<CpuThrottling>,
    /// The error of the last exec process, probe or hook whose program could not be executed.
    pub exec_error: Option<String>,
}

/// A system call that a seccomp filter denied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DeniedSyscall {
    /// The name, or the number if libseccomp does not know it.
    pub name: String,
    /// The error that the first denied call returned.
    pub errno: i32,
    /// The number of denied calls.
    pub count: u64,
    /// The first argument of the first denied call, such as the address family of `socket`.
    pub first_argument: u64,
}

/// Details of an OOM kill.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OomKill {
    /// How many processes were killed.
    pub kills: u64,
    /// Name of the last killed process, if the kernel logged it.
    pub victim: Option<String>,
    /// The memory limit, in bytes.
    pub limit: Option<u64>,
}

/// Kinds of stream frames; the payload follows the kind byte.
pub mod stream {
    /// Client to monitor: input. An empty payload closes it.
    pub const STDIN: u8 = 0;
    /// Monitor to client: standard output or terminal output.
    pub const STDOUT: u8 = 1;
    /// Monitor to client: standard error.
    pub const STDERR: u8 = 2;
    /// Client to monitor: terminal size, columns then rows, each u16 little-endian.
    pub const RESIZE: u8 = 3;
    /// Monitor to client, last: a JSON `super::ExecExit`.
    pub const EXIT: u8 = 4;
}

/// Payload of the exit frame.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ExecExit {
    /// The exit code, or 128 plus the number of the terminating signal.
    pub code: i32,
    /// The reason why the process could not run or was killed (`timeout`), if any.
    pub error: Option<String>,
}
