//! The observations from which the findings follow.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use crate::host::clock_skew::Direction;

/// The observed state of a host. Each default means that the host is fine, or that the check did not run.
#[derive(Debug, Default)]
pub(super) struct Facts {
    pub(super) data_dir: PathBuf,
    pub(super) missing_controllers: Vec<&'static str>,
    pub(super) read_only_cgroup: Option<PathBuf>,
    pub(super) trials: Trials,
    pub(super) read_only_directories: BTreeSet<PathBuf>,
    pub(super) noexec_directory: Option<PathBuf>,
    /// The data directories of the agent and the controller that are on tmpfs.
    pub(super) volatile_directories: Vec<PathBuf>,
    /// The eviction thresholds that the disk has crossed.
    pub(super) disk_pressure: Option<String>,
    /// The data directory of this machine's controller, if its disk is almost full.
    pub(super) full_controller_directory: Option<PathBuf>,
    pub(super) unusable_runtime: Option<PathBuf>,
    pub(super) apparmor: Option<super::Finding>,
    pub(super) lacks_nft: bool,
    pub(super) lacks_tc: bool,
    pub(super) lacks_nameserver: bool,
    pub(super) lacks_root_certificates: bool,
    /// The wall clock, in seconds since 1970 like the next two fields.
    pub(super) now: i64,
    pub(super) runtime_modified: i64,
    pub(super) certificate_begins: i64,
    pub(super) is_clock_unsynchronized: bool,
    pub(super) clock_skew: Option<Direction>,
    pub(super) identity_error: Option<String>,
    pub(super) bound_ports: Vec<BoundPort>,
    /// Whether the agent has created its bridge, and so may own the kernel's tunnel sockets.
    pub(super) has_bridge: bool,
    pub(super) firewall: FirewallFacts,
}

/// The host's firewalls, and the settings that determine the rules that they need.
#[derive(Debug, Default)]
pub(super) struct FirewallFacts {
    pub(super) bridge: String,
    pub(super) kubelet_port: u16,
    pub(super) has_controller: bool,
    /// The content of `user.rules`, if ufw is enabled.
    pub(super) ufw_rules: Option<String>,
    /// The listing of firewalld's nftables table, if it exists.
    pub(super) firewalld_table: Option<String>,
    /// The output of `iptables -S INPUT`.
    pub(super) iptables_input: String,
    /// The output of `nft list chains`.
    pub(super) chains: String,
}

pub(super) type Trials = BTreeMap<KernelFeature, Outcome>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum KernelFeature {
    UserNamespaces,
    Seccomp,
    Overlay,
    Veth,
    Bridge,
    Vxlan,
    Nftables,
}

/// The result of trying a kernel feature, with the error's message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Works,
    Refused(String),
    /// The trial failed for a reason other than the feature.
    Inconclusive(String),
}

/// A port that the agent or the controller needs, and that a socket is bound to.
#[derive(Debug)]
pub(super) struct BoundPort {
    pub(super) port: u16,
    pub(super) purpose: PortPurpose,
    /// The processes, in the form `dnsmasq (1234)`.
    pub(super) holders: BTreeSet<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PortPurpose {
    Controller,
    Health,
    Kubelet,
    Dns,
    Ingress,
    Vxlan,
    Wireguard,
}
