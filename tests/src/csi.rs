//! The identity of the test CSI driver. The scenarios run the driver in their process, and VMs run it in pods (`bin/csi-driver.rs`).

use agent_csi::protocol::{
    Capability, NodeGetCapabilitiesResponse, NodeGetInfoResponse, NodeServiceCapability, PluginInfo,
    RpcCapability, Topology,
};
use agent_plugin::{Call, Reply, Status};

/// The driver's name.
pub const DRIVER: &str = "disk.example.com";
/// Every node reports the value `a` for this key.
pub const TOPOLOGY_KEY: &str = "disk.example.com/rack";
/// The driver's socket, as a pod sees it.
pub const ENDPOINT: &str = "/var/lib/kubelet/plugins/disk/csi.sock";

/// Returns the name of a call's method, without its service.
pub fn method_name(call: &Call) -> &str {
    call.method.rsplit('/').next().unwrap_or_default()
}

/// Handles the calls that involve no volume.
pub fn describe(call: &Call, node: &str, capabilities: &[Capability]) -> Result<Reply, Status> {
    match method_name(call) {
        "GetInfo" => Ok(Reply::message(&PluginInfo {
            r#type: "CSIPlugin".to_owned(),
            name: DRIVER.to_owned(),
            endpoint: ENDPOINT.to_owned(),
            supported_versions: vec!["1.0.0".to_owned()],
        })),
        "NotifyRegistrationStatus" => Ok(Reply::message(&())),
        "NodeGetInfo" => Ok(Reply::message(&NodeGetInfoResponse {
            node_id: format!("id-{node}"),
            max_volumes_per_node: 8,
            accessible_topology: Some(Topology {
                segments: [(TOPOLOGY_KEY.to_owned(), "a".to_owned())].into(),
            }),
        })),
        "NodeGetCapabilities" => {
            let all = capabilities.iter().map(|&it| NodeServiceCapability {
                rpc: Some(RpcCapability { r#type: it.into() }),
            });
            Ok(Reply::message(&NodeGetCapabilitiesResponse {
                capabilities: all.collect(),
            }))
        }
        _ => Err(call.unimplemented()),
    }
}
