//! Binds PersistentVolumeClaims that do not wait for a pod. It also removes terminating claims once no pod uses them, and terminating
//! volumes that need no cleanup by a node.

use std::collections::BTreeMap;

use model::Kind;
use model::kinds::persistent_volume::node_name;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{BindClaim, Remove};
use proto::v1::{PersistentVolume, PersistentVolumeClaim};
use state::fit::NodeInfo;
use state::key::ObjectKey;
use state::kinds::storage;

use super::{ReconcileContext, ReconcileResult};

/// The retry interval for a claim that found no node for its volume.
const RETRY_MS: i64 = 10_000;

pub(super) fn reconcile(view: &ReconcileContext, key: &ObjectKey) -> ReconcileResult {
    let mut result = ReconcileResult::default();
    let state = view.state;
    let Some(record) = state.records().get(key) else {
        return result;
    };
    if !record.is_terminating() {
        if let Some(claim) = record.typed::<PersistentVolumeClaim>() {
            bind(&mut result, view, key, claim);
        }
        return result;
    }
    let can_remove = match key.kind {
        Kind::PersistentVolumeClaim => state
            .claim(key.namespace(), key.name())
            .is_some_and(|claim| state.users_of_claim(claim).is_empty()),
        // A deleted node never confirms that the data is removed, so the volume does not wait for it. If that node joins again, the data
        // stays on its disk.
        _ => state.volume(key.name()).is_some_and(|volume| {
            let is_node_there = node_name(volume).is_some_and(|node| state.node(node).is_some());
            !(storage::is_bound(volume) || storage::needs_data_deletion(volume) && is_node_there)
        }),
    };
    if can_remove && record.finalizers().is_empty() {
        let remove = Remove {
            key: Some(key.to_proto()),
            uid: record.uid().to_owned(),
        };
        result.add_operation(Op::Remove(remove), Vec::new());
    }
    result
}

/// Binds a claim with immediate binding mode, or one that names an existing volume.
fn bind(
    result: &mut ReconcileResult,
    view: &ReconcileContext,
    key: &ObjectKey,
    claim: &PersistentVolumeClaim,
) {
    let Ok(offer) = view.state.binding_options(claim) else {
        return; // `ctl why` reports the cause, and resolving it triggers a reconcile
    };
    if offer.is_bound || !offer.is_immediate {
        return;
    }
    let node = match offer.orphan {
        Some(orphan) => orphan.node.to_owned(),
        None if !offer.candidates.is_empty() => String::new(), // any existing volume may be used
        None => match node_with_most_storage(view) {
            Some(node) => node,
            None => return result.requeue(Some(view.now.saturating_add(RETRY_MS))),
        },
    };
    let bind = BindClaim {
        claim: Some(key.to_proto()),
        uid: claim.metadata.as_ref().map_or("", |meta| &meta.uid).to_owned(),
        node,
    };
    result.add_operation(Op::BindClaim(bind), Vec::new());
}

/// Returns the schedulable node with the most storage left after the capacities of its volumes.
fn node_with_most_storage(view: &ReconcileContext) -> Option<String> {
    let state = view.state;
    let volumes = state.entries(Kind::PersistentVolume, None, None);
    let mut promised: BTreeMap<&str, i64> = BTreeMap::new();
    for volume in volumes.filter_map(|(_, record)| record.typed::<PersistentVolume>()) {
        if let Some(sum) = node_name(volume).map(|home| promised.entry(home).or_default()) {
            *sum = sum.saturating_add(storage::capacity_bytes(volume));
        }
    }
    let nodes = state.entries(Kind::Node, None, None).map(|(key, _)| key.name());
    let open = nodes.filter_map(|name| {
        Some((
            name,
            NodeInfo::from_state(state, name).filter(NodeInfo::accepts_volumes)?,
        ))
    });
    let lack = |name: &str, slot: &NodeInfo| {
        promised
            .get(name)
            .copied()
            .unwrap_or(0)
            .saturating_sub(slot.storage)
    };
    let best = open.min_by_key(|(name, slot)| (lack(name, slot), *name));
    best.map(|(name, _)| name.to_owned())
}
