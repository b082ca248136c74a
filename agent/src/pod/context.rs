//! The node-wide handles that pod actors use.

use std::net::Ipv4Addr;
use std::sync::Arc;

use tokio::sync::watch;

use super::allocation::Allocations;
use super::spare::SpareSlot;
use crate::auth::csi_link::CsiLink;
use crate::auth::token_client::TokenClient;
use crate::cluster::ClusterSettings;
use crate::events::Events;
use crate::items::ClusterItems;
use crate::ledger::Ledger;
use crate::network::Network;
use crate::settings::Settings;
use crate::volumes::VolumeStore;
use crate::volumes::quota::QuotaSupport;

/// The handles that all pod actors share. The process has one instance, in an `Arc`.
#[derive(Debug)]
pub struct NodeContext {
    /// The node's name, that of its certificate.
    pub name: String,
    /// The agent's command-line settings.
    pub settings: Settings,
    /// The machine's cgroup hierarchies.
    pub layout: runtime::cgroup::Layout,
    /// Whether image layers can be idmapped: the kernel and the store's file system, probed once.
    pub idmapped_mounts: bool,
    /// Images on this node.
    pub images: Arc<agent_image::Store>,
    /// The data of PersistentVolumeClaims on this node.
    pub volumes: Arc<VolumeStore>,
    /// Credentials and certificates of registries; read again for each pull.
    pub registries: agent_image::Registries,
    /// The state that survives a restart of the agent.
    pub ledger: Arc<Ledger>,
    /// The queue of events for the controllers.
    pub events: Events,
    /// The cluster's settings, from the controller or, before the first session, from the ledger.
    pub cluster: watch::Receiver<Option<ClusterSettings>>,
    /// The expiry of the last granted lease, in milliseconds since boot. Fenced pods may run until then. It is 0 until this agent
    /// receives its first lease.
    pub(crate) lease: watch::Receiver<u64>,
    /// The last reported revision of the items that all nodes have applied.
    pub(crate) settled: watch::Receiver<u64>,
    /// The items that all nodes receive: Services, policies and Ingresses.
    pub(crate) items: watch::Receiver<Arc<ClusterItems>>,
    /// The handle through which pods request ServiceAccount tokens.
    pub(crate) token_client: TokenClient,
    /// The calls to the controllers for CSI drivers and volumes.
    pub(crate) csi_link: CsiLink,
    /// The CSI drivers, and the volumes that they have published.
    pub(crate) csi: agent_csi::VolumeManager,
    /// The CPU and memory that are allocated to each pod.
    pub(crate) allocations: Allocations,
    /// The device plugins and their devices.
    pub(crate) devices: Arc<agent_devices::DeviceManager>,
    /// The spare: a monitor that waits for the next pod.
    pub(crate) spares: SpareSlot,
    /// Whether the disk that holds the pods' ephemeral storage enforces quotas.
    pub(crate) quota_support: QuotaSupport,
    /// The node's network, once its range is known and it was set up.
    pub(crate) network: watch::Receiver<Option<Arc<Network>>>,
}

impl NodeContext {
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
