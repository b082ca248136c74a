//! Fails a pod whose `nodeName` names a node on which one of its host ports is in use.
//!
//! In Kubernetes such a pod bypasses the scheduler, and the kubelet rejects it (pkg/kubelet/lifecycle/predicate.go). Its controller then
//! replaces it.

use model::object;
use proto::Feature;
use proto::state::v1::operation::Operation as Op;
use proto::v1::{ObjectMeta, Pod, PodStatus};
use state::State;
use state::fit::FilterFailure;
use state::key::ObjectKey;
use state::record::PodRecord;

use super::NodeIndex;
use crate::cache::pod_classes::PodShape;
use crate::controllers::set_status;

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
    let pod = Pod {
        metadata: Some(ObjectMeta {
            name: key.name().to_owned(),
            namespace: key.namespace().to_owned(),
            uid: pod.uid.as_ref().to_owned(),
            ..ObjectMeta::default()
        }),
        status: Some(PodStatus {
            phase: "Failed".to_owned(),
            reason: "NodePorts".to_owned(),
            message: message.to_owned(),
            ..PodStatus::default()
        }),
        ..Pod::default()
    };
    set_status(object::from(pod), Vec::new())
}
