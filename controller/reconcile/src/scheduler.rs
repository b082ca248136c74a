//! The scheduler. Rules filter the nodes. Among the rest it prefers the fewest pods of the same controller, then the most free capacity,
//! with a bonus for nodes that have the pod's images.
//!
//! Pods of one template are scheduled together. A chosen node only ranks lower afterwards, so one pass over the emptiest nodes serves all
//! pods.
//!
//! The filters for single nodes are in [`state::fit`]; [`explain`] reports why no node fits a pod.

mod bonds;
mod choose;
mod claims;
mod fleet;
mod images;
pub(crate) mod preempt;
mod reason;

pub(crate) use bonds::{Bonds, concerns};
pub(crate) use choose::Ask;
pub(crate) use claims::{Reservations, has_exclusive_claim};
pub(crate) use fleet::Fleet;
pub(crate) use reason::{REASON_MS, Said, say, summary};

use model::Kind;
use proto::state::v1::Key;
use state::State;
use state::fit::Slot;
use state::key::ObjectKey;
use state::record::Template;
use state::storage::{Reach, listed};

use crate::cache::classes::{Classes, Shape};
use reason::Reasons;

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
    if record.bound() || !record.active() {
        return Vec::new();
    }
    let mut fleet = Fleet::of(state);
    // Inter-pod constraints need a count of all pods, so skip it if no pod has any.
    let has_wishes = |template: &Template| template.wishes.is_some();
    let classes = match state.pod_templates().any(has_wishes) {
        true => Classes::count(state),
        false => Classes::default(),
    };
    let shape = Shape::of(&key, record);
    let bonds = Bonds::of(state, &classes, &mut fleet, &shape);
    let nodes = fleet.iter().map(|(name, slot)| (name.as_str(), slot));
    let spec = record.template.spec().cloned().unwrap_or_default();
    let Some(reach) = Reservations::default().reach(state, &key, &spec) else {
        return Vec::new();
    };
    let pinned = record.pinned.as_deref();
    told_of_claims(&reach, nodes, &record.template, &bonds, pinned).unwrap_or_default()
}

/// Explains why no node that the claims allow fits a template; `None` if one fits. `pinned`: the only node that the pod may use.
pub(crate) fn told_of_claims<'a>(
    reach: &Result<Reach, String>,
    nodes: impl Iterator<Item = (&'a str, &'a Slot)>,
    template: &'a Template,
    bonds: &'a Bonds<'a>,
    pinned: Option<&'a str>,
) -> Option<Vec<NodeReason>> {
    let alone = |message: String| {
        let nodes = Vec::new();
        Some(vec![NodeReason { nodes, message }])
    };
    let only = match reach {
        Err(why) => return alone(why.clone()),
        Ok(Reach { only: None, .. }) => {
            return Reasons::of(nodes, template, bonds, pinned).map(|reasons| reasons.told());
        }
        Ok(Reach { only: Some(only), .. }) => only,
    };
    if let Some(node) = pinned.filter(|node| !only.nodes.contains(*node)) {
        let there = listed(&only.nodes);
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
            listed(&only.nodes)
        ));
    }
    let mut told = Reasons::of(there, template, bonds, pinned)?.told();
    for reason in &mut told {
        reason.message = format!(
            "{}; the pod cannot go elsewhere, as the data of pvc/{} are there",
            reason.message, only.claim
        );
    }
    Some(told)
}
