//! The validated content of a cluster file.

mod parse;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::backups::Backups;
use crate::error::{ProvisionError, read_file};

/// The size limit of the cluster file and of the key files that it names.
const FILE_BYTES_MAX: u64 = 256 << 10;
/// Every host has an ssh process for the whole run, with up to four file descriptors of the usual 1,024.
const HOSTS_MAX: usize = 200;
/// Marks the objects of a cluster file. Its value is the cluster's name.
pub(crate) const OWNER_LABEL: &str = "bulkhead.io/cluster-file";

/// The desired state of a cluster.
#[derive(Clone, Default)]
pub struct ClusterFile {
    /// The name of the cluster and of its contexts.
    pub name: String,
    pub(crate) release: ReleaseSource,
    /// At least one host is a controller.
    pub(crate) hosts: Vec<Host>,
    pub(crate) init: InitSettings,
    /// `None` leaves the node lease unchanged.
    pub(crate) lease_ms: Option<u32>,
    /// The AddressPools and AcmeIssuers, as YAML documents.
    pub(crate) manifests: String,
    /// The same objects, as KIND/NAME.
    pub(crate) objects: BTreeSet<String>,
    pub(crate) backups: Option<Backups>,
}

impl ClusterFile {
    /// Reads and validates a cluster file. Paths in it are relative to its directory.
    pub fn read(path: &Path) -> Result<Self, ProvisionError> {
        parse::parse(path, &read_file(path, FILE_BYTES_MAX)?).map_err(ProvisionError::Refused)
    }
}

#[derive(Clone, Default)]
pub(crate) struct ReleaseSource {
    pub(crate) location: Location,
    /// The signer's OpenSSH public key. `None` accepts an unsigned release.
    pub(crate) key: Option<String>,
    pub(crate) upgrade: UpgradeMode,
}

/// The treatment of a cluster that runs another release than the file's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum UpgradeMode {
    #[default]
    Finalize,
    /// Upgrades the programs, but keeps the schema level and the previous programs.
    Hold,
    /// Undoes an upgrade that is not finalized, and starts none.
    Rollback,
}

#[derive(Clone)]
pub(crate) enum Location {
    Directory(PathBuf),
    /// Without a trailing slash.
    Url(String),
}

impl Default for Location {
    fn default() -> Self {
        Self::Directory(PathBuf::new())
    }
}

#[derive(Clone, Default)]
pub(crate) struct Host {
    /// The destination argument of ssh.
    pub(crate) ssh: String,
    pub(crate) name: Option<String>,
    pub(crate) address: Option<Ipv4Addr>,
    /// The host's roles, each with the settings of its service.
    pub(crate) roles: BTreeMap<Role, Settings>,
}

impl Host {
    pub(crate) fn has(&self, role: Role) -> bool {
        self.roles.contains_key(&role)
    }
}

/// Environment variables by name.
pub(crate) type Settings = BTreeMap<String, String>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Role {
    Controller,
    Agent,
}

impl Role {
    pub(crate) const ALL: [Self; 2] = [Self::Controller, Self::Agent];

    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Controller => "controller",
            Self::Agent => "agent",
        }
    }

    /// Returns the `--components` of install.sh. Controllers need `ctl`, because all API calls are made there.
    pub(crate) fn components(roles: &BTreeSet<Self>) -> String {
        let components = roles.iter().map(|role| match role {
            Self::Controller => "controller,ctl",
            Self::Agent => "agent",
        });
        Vec::from_iter(components).join(",")
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The flags of `bulkhead-controller init`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct InitSettings {
    #[serde(rename = "podCIDR")]
    pub(crate) pod_cidr: String,
    #[serde(rename = "serviceCIDR")]
    pub(crate) service_cidr: String,
    pub(crate) cluster_domain: String,
}

impl Default for InitSettings {
    fn default() -> Self {
        Self {
            pod_cidr: "10.244.0.0/16".to_owned(),
            service_cidr: "10.96.0.0/16".to_owned(),
            cluster_domain: "cluster.local".to_owned(),
        }
    }
}
