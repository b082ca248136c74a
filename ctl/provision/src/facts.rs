//! The observed state of the hosts, the cluster and the workstation, which is the planner's input.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use crate::file::{InitSettings, Role};
use crate::journal::Journal;

#[derive(Clone, Debug, Default)]
pub(crate) struct Facts {
    /// In the order of the file's hosts.
    pub(crate) hosts: Vec<HostFacts>,
    /// `None` if no controller could serve a linearizable read.
    pub(crate) cluster: Option<ClusterFacts>,
    /// The errors of the controllers that could not.
    pub(crate) cluster_errors: Vec<String>,
    pub(crate) release_version: String,
    /// The checksums of all files in the release.
    pub(crate) release_checksums: BTreeSet<String>,
    pub(crate) context: ContextState,
    pub(crate) warnings: Vec<String>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct HostFacts {
    pub(crate) hostname: String,
    /// The address that ssh connects to, if it is known.
    pub(crate) ssh_address: Option<Ipv4Addr>,
    /// The source address of the default route.
    pub(crate) route_address: Option<Ipv4Addr>,
    pub(crate) gateway: Option<Ipv4Addr>,
    /// The programs that listen on TCP ports.
    pub(crate) listeners: BTreeMap<u16, String>,
    /// The route, the gateway and the listeners are unknown.
    pub(crate) lacks_iproute: bool,
    /// The host's clock is at least this many seconds ahead of the workstation's, or behind it if negative.
    pub(crate) clock_offset: i64,
    /// The running units of Kubernetes distributions, which use the same ports.
    pub(crate) conflicting_units: String,
    /// The least free space of the file systems that an installation writes to.
    pub(crate) free_bytes: u64,
    /// The sizes and modification times of the installed programs.
    pub(crate) programs: String,
    /// The checksums of the release's files for this host's platform and roles.
    pub(crate) packages: BTreeSet<String>,
    pub(crate) record: Option<Record>,
    /// In the order of [`Role::ALL`].
    pub(crate) services: [ServiceFacts; 2],
    pub(crate) leftovers: Leftovers,
    /// The fingerprint of the backup timer. It is empty if the timer is incomplete or stopped.
    pub(crate) backups: Option<String>,
    /// The output of `uname -m`.
    pub(crate) machine: String,
    /// The programs were installed from the tarball or by deploy/install.
    pub(crate) has_tarball: bool,
    /// The controller has `hold-schema-level`. Controllers below level 21 do not report this.
    pub(crate) holds_level: bool,
    pub(crate) journal: Option<Journal>,
}

impl HostFacts {
    pub(crate) fn service(&self, role: Role) -> &ServiceFacts {
        &self.services[role as usize]
    }

    pub(crate) fn identity(&self, role: Role) -> Option<&Identity> {
        self.service(role).identity.as_ref()
    }

    pub(crate) fn identities(&self) -> impl Iterator<Item = &Identity> {
        self.services
            .iter()
            .filter_map(|service| service.identity.as_ref())
    }

    pub(crate) fn joined_roles(&self) -> BTreeSet<Role> {
        Role::ALL
            .into_iter()
            .filter(|role| self.identity(*role).is_some())
            .collect()
    }

    pub(crate) fn has_joined(&self) -> bool {
        self.identities().next().is_some()
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct ServiceFacts {
    /// `None` if the program is not installed.
    pub(crate) version: Option<String>,
    pub(crate) identity: Option<Identity>,
    pub(crate) is_active: bool,
    /// The number of automatic restarts by systemd.
    pub(crate) restarts: u32,
    pub(crate) env_file: String,
    /// An interrupted run changed the environment file, and did not restart the service.
    pub(crate) needs_restart: bool,
}

/// The public fields of `member.json` or `node.json`.
#[derive(Clone, Debug, Default, Deserialize)]
pub(crate) struct Identity {
    #[serde(alias = "clusterId")]
    pub(crate) cluster_id: String,
    pub(crate) name: String,
    /// A controller's Raft id.
    #[serde(default)]
    pub(crate) id: u64,
    /// HOST:PORT of a controller's API.
    #[serde(default)]
    pub(crate) address: String,
}

/// A controller's files on a host without `member.json`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Leftovers {
    #[default]
    None,
    /// They are from an `init` or `join` that was interrupted.
    Interrupted,
    /// They may belong to a cluster.
    Unexplained,
}

/// `/etc/bulkhead/cluster.json`: the facts that neither the programs nor the API report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) name: String,
    /// `None` if the cluster was initialized by hand.
    pub(crate) init: Option<InitSettings>,
    pub(crate) packages: BTreeSet<String>,
    /// If the installed programs differ from these, they were upgraded by hand, and `packages` no longer describes them.
    pub(crate) programs: String,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterFacts {
    /// The index of the host whose controller reported these facts.
    pub(crate) observer: usize,
    pub(crate) ca: String,
    pub(crate) members: Vec<Member>,
    pub(crate) nodes: Vec<Node>,
    /// Applying the file's manifests would change an object.
    pub(crate) objects_differ: bool,
    /// The objects that were applied from the cluster file, as KIND/NAME.
    pub(crate) objects: BTreeSet<String>,
    /// `None` if the file sets no lease, or a controller is too old to report it.
    pub(crate) lease_ms: Option<u32>,
}

#[derive(Clone, Debug)]
pub(crate) struct Member {
    pub(crate) id: u64,
    pub(crate) name: String,
    pub(crate) address: String,
    pub(crate) state: MemberState,
    /// The highest schema level that it supports, or 0 if it is unreachable.
    pub(crate) level: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemberState {
    Leader,
    Follower,
    Learner,
    Unreachable,
}

impl Member {
    pub(crate) fn is_voting(&self) -> bool {
        matches!(self.state, MemberState::Leader | MemberState::Follower)
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) is_ready: bool,
    pub(crate) is_cordoned: bool,
    /// The types of the conditions that report a fault.
    pub(crate) problems: Vec<String>,
    /// The PersistentVolumes whose data is on this node.
    pub(crate) volumes: Vec<String>,
}

/// The state of the workstation's contexts that have the cluster's name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ContextState {
    #[default]
    Missing,
    /// The context of `ctl` trusts a CA that the observed cluster, if there is one, does not have.
    Foreign,
    Outdated,
    Current,
}
