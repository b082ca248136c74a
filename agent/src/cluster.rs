//! The cluster's address ranges and DNS domain, as a controller sends them to this node.

use ipnet::Ipv4Net;

/// The cluster settings that a node needs to run pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterSettings {
    /// Addresses of this node's pods.
    pub pod_range: Ipv4Net,
    /// Addresses of all pods.
    pub cluster_range: Ipv4Net,
    /// DNS domain of services and pods.
    pub domain: String,
    /// The range of cluster IPs. It is `None` if the controllers do not support Services yet; there is no cluster DNS then.
    pub service_range: Option<Ipv4Net>,
}
