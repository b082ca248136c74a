//! Fails a pod whose `nodeName` names a node on which one of its host ports is in use.
//!
//! In Kubernetes such a pod bypasses the scheduler, and the kubelet rejects it (pkg/kubelet/lifecycle/predicate.go). Its controller then
//! replaces it.

use proto::Feature;
use proto::state::v1::operation::Operation as Op;
use proto::v1::PodStatus;
use state::State;
use state::fit::FilterFailure;
use state::key::ObjectKey;
use state::record::PodRecord;

use super::NodeIndex;
use crate::cache::pod_classes::PodShape;
use crate::controllers::set_pod_status;

/// Returns the status message if pods of this shape must fail instead of waiting.
pub(crate) fn host_port_rejection(state: &State, nodes: &NodeIndex, shape: &PodShape) -> Option<String> {
    let name = &shape.template.spec()?.node_name;
    if name.is_empty() || shape.pinned.is_some() || !state.supports(Feature::WritableStatus) {
        return None;
    }
    let node = nodes.get(name)?;
    match node.run_filters(&shape.template, None)? {
        FilterFailure::Port(port) => Some(format!(
            "Pod was rejected: Predicate NodePorts failed: another pod uses the host port {port} on node {name}"
        )),
        _ => None,
    }
}

/// Returns the operation that fails an unbound pod.
pub(crate) fn reject_pod(key: &ObjectKey, pod: &PodRecord, message: &str) -> Op {
    let status = PodStatus {
        phase: "Failed".to_owned(),
        reason: "NodePorts".to_owned(),
        message: message.to_owned(),
        ..PodStatus::default()
    };
    set_pod_status(key, pod, status)
}
