//! The state that all parts of the agent share.

use std::net::Ipv4Addr;
use std::sync::Arc;

use ipnet::Ipv4Net;
use proto::v1::Condition;
use tokio::sync::watch;

use crate::account::Accounts;
use crate::events::Events;
use crate::image;
use crate::ledger::Ledger;
use crate::network::Network;
use crate::network::encryption::Travel;
use crate::objects::Services;
use crate::pod::Allotments;
use crate::pod::spare::Spares;
use crate::pressure::Pressure;
use crate::settings::Settings;
use crate::volumes::Volumes;
use crate::volumes::quota::Disk;

/// The process has one instance, in an `Arc`.
#[derive(Debug)]
pub struct Node {
    /// The node's name, that of its certificate.
    pub name: String,
    /// Directories, addresses, names.
    pub settings: Settings,
    /// The machine's cgroup hierarchies.
    pub layout: runtime::cgroup::Layout,
    /// Whether image layers can be idmapped: the kernel and the store's file system, probed once.
    pub idmapped_mounts: bool,
    /// Images on this node.
    pub images: Arc<image::Store>,
    /// The data of PersistentVolumeClaims on this node.
    pub volumes: Volumes,
    /// Credentials and certificates of registries; read again for each pull.
    pub registries: image::Registries,
    /// The state that survives a restart of the agent.
    pub ledger: Ledger,
    /// The queue of events for the controllers.
    pub events: Events,
    /// The cluster's settings, from the controller or, before the first session, from the ledger.
    pub cluster: watch::Receiver<Option<ClusterFacts>>,
    /// The expiry of the last granted lease, in milliseconds since boot. Fenced pods may run until then. It is 0 until this agent
    /// receives its first lease.
    pub(crate) lease: watch::Receiver<u64>,
    /// The last reported revision of the items that all nodes have applied.
    pub(crate) settled: watch::Receiver<u64>,
    /// The items that all nodes receive: Services, policies and Ingresses.
    pub(crate) told: watch::Receiver<Arc<Services>>,
    /// The handle through which pods request ServiceAccount tokens.
    pub(crate) accounts: Accounts,
    /// The condition `IngressUnavailable`, once it has been set.
    pub(crate) entrance: watch::Sender<Option<Condition>>,
    /// The transport of pod traffic to other nodes.
    pub(crate) travel: watch::Sender<Travel>,
    /// The node's memory and disk pressure.
    pub(crate) pressure: watch::Sender<Pressure>,
    /// The CPU and memory that are allocated to each pod.
    pub(crate) allotments: Allotments,
    /// The spare: a monitor that waits for the next pod.
    pub(crate) spares: Spares,
    /// The disk that holds the pods' ephemeral storage.
    pub(crate) disk: Disk,
    /// The node's network, once its range is known and it was set up.
    pub(crate) network: watch::Receiver<Option<Arc<Network>>>,
}

impl Node {
    /// Returns the node's network, or `None` until its range is known and the bridge exists.
    pub async fn network(&self) -> Option<Arc<Network>> {
        self.network.borrow().clone()
    }

    /// Returns a receiver that is notified when the network is created or replaced.
    pub fn network_changes(&self) -> watch::Receiver<Option<Arc<Network>>> {
        self.network.clone()
    }

    /// The node's own address.
    pub fn address(&self) -> Ipv4Addr {
        self.settings.node_address
    }
}

/// The cluster settings that a node needs to run pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterFacts {
    /// Addresses of this node's pods.
    pub pod_range: Ipv4Net,
    /// Addresses of all pods.
    pub cluster_range: Ipv4Net,
    /// DNS domain of services and pods.
    pub domain: String,
    /// The range of cluster IPs. It is `None` if the controllers do not support Services yet; there is no cluster DNS then.
    pub service_range: Option<Ipv4Net>,
}
