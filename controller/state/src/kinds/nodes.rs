//! Facts about a stored Node that both apply and the reconcilers need.

use model::csi::OUT_OF_SERVICE_TAINT;
use proto::v1::{Node, NodeWatchdog, Taint};

use crate::fields::conditions;

/// The reason of a node that is unready because its agent sends no heartbeats.
pub const NODE_STATUS_UNKNOWN: &str = "NodeStatusUnknown";
/// Nodes with this label serve no LoadBalancer, whatever its value.
const EXCLUDE_FROM_LOAD_BALANCERS: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// The type of the address at which a node serves.
const INTERNAL_IP: &str = "InternalIP";

/// Whether the node is marked lost in the committed state.
pub fn is_lost(node: &Node) -> bool {
    let conditions = node.status.as_ref().map_or(&[][..], |status| &status.conditions);
    conditions::get(conditions, "Ready").is_some_and(|ready| ready.reason == NODE_STATUS_UNKNOWN)
}

/// Returns the taint that declares a lost node powered off. On a node that sends heartbeats, the declaration is evidently false.
pub fn out_of_service_taint(node: &Node) -> Option<&Taint> {
    let mut taints = node.spec.as_ref()?.taints.iter();
    taints
        .find(|taint| taint.key == OUT_OF_SERVICE_TAINT)
        .filter(|_| is_lost(node))
}

/// Returns a node's promise to reset itself.
pub fn watchdog(node: &Node) -> Option<&NodeWatchdog> {
    node.status.as_ref()?.watchdog.as_ref()
}

/// Returns the entries of `volumesInUse` that a node's watchdog covers.
pub fn watchdog_volumes(node: &Node) -> impl Iterator<Item = &String> {
    let positions = watchdog(node).into_iter().flat_map(|it| &it.volumes);
    positions.filter_map(|position| node.status.as_ref()?.volumes_in_use.get(*position as usize))
}

/// Whether a node has been lost for so long that it has either been reset or unmounted all of its [`watchdog_volumes`].
pub fn is_reset(node: &Node) -> bool {
    watchdog(node).is_some_and(|it| it.has_reset)
}

/// Returns the address at which a node serves LoadBalancers, unless the node is not ready or is excluded.
pub fn load_balancer_address(node: &Node) -> Option<&str> {
    let (meta, status) = (node.metadata.as_ref()?, node.status.as_ref()?);
    if meta.labels.contains_key(EXCLUDE_FROM_LOAD_BALANCERS)
        || !conditions::is_true(&status.conditions, "Ready")
    {
        return None;
    }
    let mut addresses = status.addresses.iter();
    let own = addresses.find(|address| address.r#type == INTERNAL_IP)?;
    Some(&own.address)
}
