//! The state that the session shares with the subsystems. Lower-level modules take only the handles that they need.

use std::sync::Arc;

use proto::v1::{AnnouncementReport, Condition};
use tokio::sync::watch;

use crate::host::thresholds::Pressure;
use crate::ingress::SharedTraffic;
use crate::network::encryption::PodTransport;
use crate::node_conditions::NodeConditions;
use crate::pod::NodeContext;
use crate::usage::UsageRecorder;

/// The handles of the pods, and the parts of the node's status that other tasks report.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) context: Arc<NodeContext>,
    /// The conditions about faults of the host and the network.
    pub(crate) conditions: NodeConditions,
    /// The condition `IngressUnavailable`, once it has been set.
    pub(crate) ingress_condition: watch::Sender<Option<Condition>>,
    /// The transport of pod traffic to other nodes.
    pub(crate) pod_transport: watch::Sender<PodTransport>,
    /// The node's memory and disk pressure.
    pub(crate) pressure: watch::Sender<Pressure>,
    /// The port on which the kubelet's metrics are served, or 0.
    pub(crate) kubelet_port: watch::Sender<u16>,
    /// The reports about the pool addresses that are assigned to this node.
    pub(crate) announcements: watch::Sender<Vec<AnnouncementReport>>,
    /// The measured usage of the node and its pods.
    pub(crate) usage: UsageRecorder,
    /// The request metrics of the ingress proxy.
    pub(crate) traffic: SharedTraffic,
}

impl Node {
    pub(crate) fn new(context: Arc<NodeContext>, pressure: Pressure) -> Self {
        Self {
            context,
            conditions: NodeConditions::default(),
            ingress_condition: watch::Sender::new(None),
            pod_transport: watch::Sender::default(),
            pressure: watch::Sender::new(pressure),
            kubelet_port: watch::Sender::new(0),
            announcements: watch::Sender::default(),
            usage: UsageRecorder::default(),
            traffic: SharedTraffic::default(),
        }
    }
}
