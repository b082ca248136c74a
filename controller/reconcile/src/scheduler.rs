//! The scheduler. Rules filter the nodes. Among the rest it prefers the fewest pods of the same controller, then the most free capacity,
//! with a bonus for nodes that have the pod's images.
//!
//! Pods of one template are scheduled together. A chosen node only ranks lower afterwards, so one pass over the emptiest nodes serves all
//! pods.
//!
//! The filters for single nodes are in [`state::fit`]; [`explain`] reports why no node fits a pod.

mod claims;
mod csi;
mod host_port;
mod image_locality;
mod inter_pod;
mod node_index;
mod node_selection;
pub(crate) mod preempt;
mod reason;
pub mod relocation;

pub(crate) use claims::{
    VolumeReservations, competing_users, has_exclusive_claim, select_node_for_claims, single_pod_claims,
};
pub use csi::{has_csi_driver, registered_driver, sufficient_capacities};
pub(crate) use host_port::{host_port_rejection, reject_pod};
pub(crate) use inter_pod::{InterPodConstraints, affects_constraints};
pub(crate) use node_index::NodeIndex;
pub(crate) use node_selection::PlacementRequest;
pub(crate) use reason::{REASON_UPDATE_MS, ReasonUpdate, summary, update_reason};

use model::Kind;
use proto::state::v1::Key;
use state::State;
use state::fit::NodeInfo;
use state::key::ObjectKey;
use state::kinds::storage::{ClaimPlacement, format_nodes};
use state::record::Template;

use crate::cache::pod_classes::{PodClasses, PodShape};
use reason::RejectedNodes;

/// The reason why a group of nodes rejects a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeReason {
    /// The nodes' names, sorted; empty if the reason concerns the whole cluster.
    pub nodes: Vec<String>,
    /// The reason, for example `lack memory (need 2Gi, most free 1Gi)`.
    pub message: String,
}

/// Explains why each group of nodes rejects a pod. Empty if the pod is bound, finished or deleted, or if a node fits.
pub fn explain(state: &State, pod: &Key) -> Vec<NodeReason> {
    let Some(key) = ObjectKey::from_proto(pod).filter(|key| key.kind == Kind::Pod) else {
        return Vec::new();
    };
    let Some(record) = state.records().get(&key).and_then(|record| record.pod()) else {
        return Vec::new();
    };
    if record.is_bound() || !record.is_active() {
        return Vec::new();
    }
    let mut node_index = NodeIndex::for_filtering(state);
    // Inter-pod constraints need a count of all pods, so skip it if no pod has any.
    let has_constraints = |template: &Template| template.constraints.is_some();
    let classes = match state.pod_templates().any(has_constraints) {
        true => PodClasses::from_state(state),
        false => PodClasses::default(),
    };
    let shape = PodShape::for_pod(&key, record);
    let constraints = InterPodConstraints::build(state, &classes, &mut node_index, &shape);
    let nodes = node_index.iter().map(|(name, slot)| (name.as_str(), slot));
    let spec = record.template.spec().cloned().unwrap_or_default();
    let Some(reach) = VolumeReservations::default().claim_placement(state, &key, &spec) else {
        return Vec::new();
    };
    let pinned = record.pinned_node.as_deref();
    explain_with_claims(&reach, nodes, &record.template, &constraints, pinned).unwrap_or_default()
}

/// Explains why no node that the claims allow fits a template; `None` if one fits. `pinned`: the only node that the pod may use.
pub(crate) fn explain_with_claims<'a>(
    reach: &Result<ClaimPlacement, String>,
    nodes: impl Iterator<Item = (&'a str, &'a NodeInfo)>,
    template: &'a Template,
    constraints: &'a InterPodConstraints<'a>,
    pinned: Option<&'a str>,
) -> Option<Vec<NodeReason>> {
    let alone = |message: String| {
        let nodes = Vec::new();
        Some(vec![NodeReason { nodes, message }])
    };
    if let Some(filtered) = reach.as_ref().ok().and_then(|reach| reach.filtered.as_ref()) {
        let requested = template.spec().map_or("", |spec| spec.node_name.as_str());
        let named = pinned.unwrap_or(requested);
        let allowed = nodes.filter(|(name, _)| filtered.allowed.contains(*name));
        let mut reasons = RejectedNodes::collect(allowed, template, constraints, pinned)?.messages();
        reasons.extend(filtered.rejected.iter().map(|(message, nodes)| {
            NodeReason {
                nodes: nodes
                    .iter()
                    .filter(|name| named.is_empty() || *name == named)
                    .cloned()
                    .collect(),
                message: message.clone(),
            }
        }));
        reasons.retain(|reason| !reason.nodes.is_empty());
        return match reasons.is_empty() {
            true => alone(format!(
                "the pod's volumes are not available on node {named}, which it requests"
            )),
            false => Some(reasons),
        };
    }
    let only = match reach {
        Err(why) => return alone(why.clone()),
        Ok(ClaimPlacement {
            restriction: None, ..
        }) => {
            return RejectedNodes::collect(nodes, template, constraints, pinned)
                .map(|reasons| reasons.messages());
        }
        Ok(ClaimPlacement {
            restriction: Some(only),
            ..
        }) => only,
    };
    if let Some(node) = pinned.filter(|node| !only.nodes.contains(*node)) {
        let there = format_nodes(&only.nodes);
        return alone(format!(
            "the pod is pinned to node {node}, and the data of pvc/{} are on {there}",
            only.claim
        ));
    }
    let mut there = nodes.filter(|(name, _)| only.nodes.contains(*name)).peekable();
    if there.peek().is_none() {
        return alone(format!(
            "the data of pvc/{} are on {}, which is no longer a node of the cluster: join it again, or delete the claim and lose the data",
            only.claim,
            format_nodes(&only.nodes)
        ));
    }
    let mut explained = RejectedNodes::collect(there, template, constraints, pinned)?.messages();
    for reason in &mut explained {
        reason.message = format!(
            "{}; the pod cannot go elsewhere, as the data of pvc/{} are there",
            reason.message, only.claim
        );
    }
    Some(explained)
}
