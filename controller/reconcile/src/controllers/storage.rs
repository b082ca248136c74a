//! Binds PersistentVolumeClaims that do not wait for a pod. It also removes terminating claims and VolumeAttributesClasses that are unused,
//! and terminating volumes that need no cleanup by a node. For external provisioners, it requests volumes and releases those whose claims
//! were deleted before they were bound.

use std::collections::{BTreeMap, BTreeSet};

use model::kinds::persistent_volume::node_name;
use model::kinds::persistent_volume_claim::BIND_COMPLETED;
use model::{Kind, object};
use proto::Feature;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{BindClaim, Remove};
use proto::v1::{PersistentVolume, PersistentVolumeClaim, StorageClass};
use state::State;
use state::fit::NodeInfo;
use state::key::ObjectKey;
use state::kinds::storage;
use state::kinds::storage::external::Provisioning;

use super::{ReconcileContext, ReconcileResult, expect_version, set_status};

/// The retry interval for a claim that found no node for its volume.
const RETRY_MS: i64 = 10_000;
/// The annotations that request a volume from an external provisioner. Older provisioners read only the second.
const PROVISIONER_ANNOTATIONS: [&str; 2] = [
    "volume.kubernetes.io/storage-provisioner",
    "volume.beta.kubernetes.io/storage-provisioner",
];
/// The annotation with which an external provisioner marks its volumes.
const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";

pub(super) fn reconcile(view: &ReconcileContext, key: &ObjectKey) -> ReconcileResult {
    let mut result = ReconcileResult::default();
    let state = view.state;
    let Some(record) = state.records().get(key) else {
        return result;
    };
    if !record.is_terminating() {
        if let Some(claim) = record.typed::<PersistentVolumeClaim>() {
            if let Some(completed) = complete_for_kube_scheduler(state, key, claim) {
                let seen = claim.metadata.as_ref().map_or("", |meta| &meta.resource_version);
                result.put(key, seen, object::from(completed));
                return result;
            }
            match state.external_provisioning(claim) {
                Some(Provisioning::NeedsVolume(class)) => request_volume(&mut result, key, claim, class),
                Some(Provisioning::NeedsNode(_)) => {}
                None => bind(&mut result, view, key, claim),
            }
        } else if let Some(volume) = record.typed::<PersistentVolume>() {
            release_if_abandoned(&mut result, state, key, volume);
        }
        return result;
    }
    let can_remove = match key.kind {
        Kind::PersistentVolumeClaim => state
            .claim(key.namespace(), key.name())
            .is_some_and(|claim| state.users_of_claim(claim).is_empty()),
        Kind::VolumeAttributesClass => state.attributes_class_user(key.name()).is_none(),
        // A deleted node never confirms that the data is removed, so the volume does not wait for it. If that node joins again, the data
        // stays on its disk.
        _ => state.volume(key.name()).is_some_and(|volume| {
            let is_node_there = node_name(volume).is_some_and(|node| state.node(node).is_some());
            !(storage::is_bound(volume)
                || state.is_attached(volume)
                || storage::needs_data_deletion(volume) && is_node_there)
        }),
    };
    let finalizers = state.foreign_finalizers(key.kind, record.finalizers());
    if can_remove && finalizers.is_empty() {
        let remove = Remove {
            key: Some(key.to_proto()),
            uid: record.uid().to_owned(),
        };
        result.add_operation(Op::Remove(remove), Vec::new());
    } else if can_remove && finalizers != record.finalizers() {
        // The owner of another finalizer may wait for the protection finalizer.
        let mut unused = record.object(key);
        let meta = object::meta_mut(&mut unused);
        meta.finalizers = finalizers;
        let seen = meta.resource_version.clone();
        result.put(key, &seen, unused);
    }
    result
}

/// Adds the fields without which kube-scheduler does not schedule a claim's pod: the default class, which is otherwise written at binding,
/// or the annotation that a claim lacks if an earlier release has bound it. Returns `None` if the claim needs no change.
fn complete_for_kube_scheduler(
    state: &State,
    key: &ObjectKey,
    claim: &PersistentVolumeClaim,
) -> Option<PersistentVolumeClaim> {
    let mut completed = state.has_external_consumer(key).then(|| claim.clone())?;
    let spec = completed.spec.as_mut()?;
    if state.bound_volume(claim).is_some() {
        let annotations = &mut completed.metadata.as_mut()?.annotations;
        let annotation = annotations.entry(BIND_COMPLETED.to_owned());
        annotation.or_insert_with(|| "yes".to_owned());
    } else if spec.volume_name.is_empty() {
        spec.storage_class_name = Some(state.class_of(claim)?.metadata.as_ref()?.name.clone());
    }
    (completed != *claim).then_some(completed)
}

/// Annotates a claim for its external provisioner, which finds the class only through `storageClassName`.
fn request_volume(
    result: &mut ReconcileResult,
    key: &ObjectKey,
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
) {
    let mut requested = claim.clone();
    requested.spec.get_or_insert_default().storage_class_name =
        class.metadata.as_ref().map(|meta| meta.name.clone());
    let meta = requested.metadata.get_or_insert_default();
    meta.annotations
        .extend(PROVISIONER_ANNOTATIONS.map(|name| (name.to_owned(), class.provisioner.clone())));
    let seen = meta.resource_version.clone();
    if requested != *claim {
        result.put(key, &seen, object::from(requested));
    }
}

/// Releases a volume whose claim was deleted while an external provisioner created it, so that the provisioner reclaims it.
fn release_if_abandoned(
    result: &mut ReconcileResult,
    state: &State,
    key: &ObjectKey,
    volume: &PersistentVolume,
) {
    let (Some(meta), Some(spec), Some(status)) = (&volume.metadata, &volume.spec, &volume.status) else {
        return;
    };
    let owner = spec.claim_ref.as_ref().filter(|owner| !owner.uid.is_empty());
    if status.phase != "Available"
        || !meta.annotations.contains_key(PROVISIONED_BY)
        || owner.is_none_or(|owner| state.has_uid(&owner.uid))
        || !state.supports(Feature::OtherControllers)
    {
        return;
    }
    let mut released = volume.clone();
    "Released".clone_into(&mut released.status.get_or_insert_default().phase);
    released.spec = None;
    let update = set_status(object::from(released), Vec::new());
    result.add_step(
        vec![expect_version(key, &meta.resource_version)],
        vec![update],
        Vec::new(),
    );
}

/// Binds a claim with immediate binding mode, one that names an existing volume, or one for which another scheduler has selected a node.
fn bind(
    result: &mut ReconcileResult,
    view: &ReconcileContext,
    key: &ObjectKey,
    claim: &PersistentVolumeClaim,
) {
    let Ok(offer) = view.state.binding_options(claim) else {
        return; // `ctl why` reports the cause, and resolving it triggers a reconcile
    };
    if offer.is_bound {
        return;
    }
    let allowed = offer.class.and_then(|class| view.state.allowed_nodes(class));
    let selected = view.state.selected_node(claim).filter(|node| {
        let is_allowed = allowed.as_ref().is_none_or(|allowed| allowed.contains(*node));
        offer.class.is_some() && is_allowed && view.state.supports(Feature::OtherControllers)
    });
    // kube-scheduler selects an existing volume by writing its claimRef, and then waits for the binding.
    let best = offer.candidates.first().and_then(|volume| volume.spec.as_ref());
    let is_reserved = best.is_some_and(|it| it.claim_ref.is_some()) && view.state.has_external_consumer(key);
    if !offer.is_immediate && !is_reserved && selected.is_none() {
        return;
    }
    let node = match (offer.orphan, selected) {
        (Some(orphan), _) => orphan.node.to_owned(),
        (None, Some(node)) => node.to_owned(),
        (None, None) if !offer.candidates.is_empty() => String::new(), // any existing volume may be used
        (None, None) => match node_with_most_storage(view, allowed.as_ref()) {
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
fn node_with_most_storage(view: &ReconcileContext, allowed: Option<&BTreeSet<String>>) -> Option<String> {
    let state = view.state;
    let volumes = state.entries(Kind::PersistentVolume, None, None);
    let mut promised: BTreeMap<&str, i64> = BTreeMap::new();
    for volume in volumes.filter_map(|(_, record)| record.typed::<PersistentVolume>()) {
        if let Some(sum) = node_name(volume).map(|home| promised.entry(home).or_default()) {
            *sum = sum.saturating_add(storage::capacity_bytes(volume));
        }
    }
    let nodes = state.entries(Kind::Node, None, None).map(|(key, _)| key.name());
    let nodes = nodes.filter(|name| allowed.is_none_or(|allowed| allowed.contains(*name)));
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
