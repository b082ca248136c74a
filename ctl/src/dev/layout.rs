//! The directories and names of a development cluster. All are derived from the cluster's name.

use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::error::CtlError;

/// The name is part of interface names (15 characters at most) and of Unix socket paths (107).
const NAME_LENGTH_MAX: usize = 8;
const RUN_PARENT: &str = "/run/bulkhead";

/// Names and paths of one cluster.
pub(super) struct Layout {
    pub(super) name: String,
    /// The persistent data of all processes: Raft logs, images and volumes.
    pub(super) data: PathBuf,
    /// Sockets, pod directories and network namespaces.
    pub(super) run: PathBuf,
    /// The logs of pods, controllers and agents.
    pub(super) log: PathBuf,
    /// The bridge between controllers and nodes.
    pub(super) bridge: String,
}

impl Layout {
    pub(super) fn new(name: &str) -> Result<Self, CtlError> {
        let fits = !name.is_empty()
            && name.len() <= NAME_LENGTH_MAX
            && name
                .bytes()
                .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit());
        if !fits {
            return Err(CtlError::Usage(format!(
                "invalid cluster name `{name}`: use up to {NAME_LENGTH_MAX} lower-case letters and digits"
            )));
        }
        Ok(Self {
            name: name.to_owned(),
            data: PathBuf::from("/var/lib/bulkhead").join(name),
            run: PathBuf::from(RUN_PARENT).join(name),
            log: PathBuf::from("/var/log/bulkhead").join(name),
            bridge: format!("bhb-{name}"),
        })
    }

    /// Lets every user traverse the directories above the nodes' run directories, as CDI hooks must. The OCI command line creates the
    /// parent for root only, and so does a strict umask.
    pub(super) fn allow_traversal(&self) -> Result<(), CtlError> {
        for path in [&PathBuf::from(RUN_PARENT), &self.run] {
            fs::metadata(path)
                .map(|meta| fs::Permissions::from_mode(meta.permissions().mode() | 0o011))
                .and_then(|permissions| fs::set_permissions(path, permissions))
                .map_err(CtlError::io(format!(
                    "failed to change the mode of {}",
                    path.display()
                )))?;
        }
        Ok(())
    }

    /// Returns the path of the record of started processes.
    pub(super) fn cluster_file(&self) -> PathBuf {
        self.run.join("cluster.json")
    }

    /// Returns the path of the file that stores the cluster's address ranges.
    pub(super) fn addresses_file(&self) -> PathBuf {
        self.data.join("addresses.json")
    }

    /// Returns the bind mount of a node's network namespace.
    pub(super) fn netns(&self, node: &str) -> PathBuf {
        self.run.join("netns").join(node)
    }

    /// Returns the parent of all the cluster's cgroups, in each hierarchy.
    pub(super) fn cgroup(&self) -> String {
        format!("/bulkhead-{}", self.name)
    }

    /// Returns the parent of one node's cgroups.
    pub(super) fn node_cgroup(&self, node: &str) -> String {
        format!("{}/{node}", self.cgroup())
    }
}

/// The record of a started cluster.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ClusterRecord {
    /// The cluster's name.
    pub(super) name: String,
    /// The /24 that controllers and nodes share.
    pub(super) subnet: Ipv4Addr,
    /// The requested number of controllers.
    pub(super) controllers: u32,
    /// The requested number of nodes.
    pub(super) nodes: u32,
    /// Controllers and agents, in start order.
    pub(super) processes: Vec<Process>,
}

/// One started process.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Process {
    pub(super) name: String,
    /// `controller` or `agent`.
    pub(super) role: String,
    pub(super) pid: i32,
    /// The start time in clock ticks since boot (proc(5), stat field 22). It detects a reused pid.
    pub(super) started: u64,
    pub(super) address: String,
    pub(super) log: PathBuf,
    /// The program and its arguments, for a restart.
    pub(super) command: Vec<String>,
    /// The process's network namespace; `None` if it runs in the namespace of `ctl`.
    pub(super) netns: Option<PathBuf>,
    /// For an agent, the parent cgroup of its pods.
    pub(super) cgroup: Option<String>,
}

impl ClusterRecord {
    /// Reads the record of `up`. Returns `None` if no cluster has this name.
    pub(super) fn read(layout: &Layout) -> Result<Option<Self>, CtlError> {
        let path = layout.cluster_file();
        let failed = format!("failed to read {}", path.display());
        match fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes).map(Some).map_err(|error| {
                CtlError::rejected(format!(
                    "{failed}: {error}; run `ctl dev down` to remove the cluster"
                ))
            }),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(CtlError::io(failed)(error)),
        }
    }

    /// Writes the record of the processes started so far.
    pub(super) fn write(&self, layout: &Layout) -> Result<(), CtlError> {
        let path = layout.cluster_file();
        let failed = |source| CtlError::Io {
            what: format!("failed to write {}", path.display()),
            source,
        };
        let bytes = serde_json::to_vec_pretty(self).map_err(|error| failed(error.into()))?;
        let temporary = path.with_extension("tmp");
        fs::write(&temporary, bytes).map_err(failed)?;
        fs::rename(&temporary, &path).map_err(failed)
    }
}
