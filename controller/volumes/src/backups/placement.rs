//! Finds the volume of a claim, and selects the node for a job. Pure.

use std::collections::BTreeMap;

use model::Kind;
use model::kinds::persistent_volume::node_name;
use proto::Feature;
use proto::v1::{BoundVolume, PersistentVolume, PersistentVolumeClaim};
use reconcile::scheduler::relocation::rejected_nodes;
use state::State;
use state::key::ObjectKey;
use state::kinds::storage::replacement::foreign_volume_reason;
use state::kinds::storage::{capacity_bytes, claim_names};
use state::record::PodRecord;
use state::schema_level::agent_supports;

use super::repository::Access;
use crate::operation::Failure;

/// A volume, and the node that has access to its files.
pub(super) struct LocalVolume {
    pub(super) node: String,
    pub(super) volume: BoundVolume,
}

pub(super) fn find_claim<'a>(
    state: &'a State,
    namespace: &str,
    name: &str,
) -> Result<&'a PersistentVolumeClaim, Failure> {
    let missing = || Failure::Permanent(format!("pvc/{name} does not exist: create it first"));
    state.claim(namespace, name).ok_or_else(missing)
}

/// Returns the volume of a claim, or `None` if the claim is not bound. Fails if Bulkhead did not provision the volume.
pub(super) fn local_volume(
    state: &State,
    claim: &PersistentVolumeClaim,
) -> Result<Option<LocalVolume>, Failure> {
    let Some(volume) = state.bound_volume(claim) else {
        return Ok(None);
    };
    if let Some(why) = foreign_volume_reason(volume) {
        let name = claim.metadata.as_ref().map_or("", |meta| &meta.name);
        return Err(Failure::Permanent(format!("pvc/{name}: {why}")));
    }
    Ok(Some(LocalVolume {
        node: node_name(volume).unwrap_or_default().to_owned(),
        volume: describe(volume),
    }))
}

/// Checks that the built-in provisioner can create the volume of a claim that is not bound.
pub(super) fn check_provisionable(state: &State, claim: &PersistentVolumeClaim) -> Result<(), Failure> {
    let name = claim.metadata.as_ref().map_or("", |meta| &meta.name);
    if state.external_provisioning(claim).is_some() {
        let message = format!(
            "pvc/{name}: its StorageClass must have the provisioner bulkhead.io/local, or an installed CSI driver"
        );
        return Err(Failure::Permanent(message));
    }
    let options = state.binding_options(claim);
    let options = options.map_err(|why| Failure::Wait(format!("pvc/{name}: {why}")))?;
    let why = match options.class {
        _ if options.is_bound => return Ok(()),
        _ if options.orphan.is_some() => {
            "a node has its data from before a cluster restore: start its pod first"
        }
        Some(_) => return Ok(()),
        None => "its StorageClass must have the provisioner bulkhead.io/local",
    };
    Err(Failure::Permanent(format!("pvc/{name}: {why}")))
}

pub(super) fn describe(volume: &PersistentVolume) -> BoundVolume {
    let status = volume.status.as_ref();
    BoundVolume {
        uid: volume.metadata.as_ref().map_or("", |meta| &meta.uid).to_owned(),
        made: status.is_some_and(|status| status.made),
        size: capacity_bytes(volume),
        image: status.is_some_and(|status| status.image),
        ..BoundVolume::default()
    }
}

/// Checks that a node can run a job now.
pub(super) fn check_node(state: &State, name: &str) -> Result<(), String> {
    match state.node(name) {
        None => Err(format!("node {name} does not exist")),
        Some(_) if !state.is_node_alive(name) || !has_joined(state, name) => Err(format!(
            "node {name} is not ready: start or join it, or run `ctl delete node/{name}` if it is lost"
        )),
        Some(node) if !agent_supports(node, Feature::VolumeOperations) => Err(format!(
            "the agent of node {name} does not support volume backups: upgrade it"
        )),
        Some(_) => Ok(()),
    }
}

/// Whether a node exists and has reported its status to this cluster. A node from a cluster backup has not.
pub(super) fn has_joined(state: &State, name: &str) -> bool {
    let status = state.node(name).and_then(|node| node.status.as_ref());
    status.is_some_and(|status| status.node_info.is_some())
}

/// Whether a node's agent knows the fields of a job that `Feature::VolumeLineage` adds.
pub(super) fn supports_lineages(state: &State, name: &str) -> bool {
    state
        .node(name)
        .is_some_and(|node| agent_supports(node, Feature::VolumeLineage))
}

/// Selects the node for a job that only reads a repository. Any viewer can request a listing, so a node that has already received the
/// credentials is preferred. For a directory the claim's own node comes first, because the directory may exist only there.
pub(super) fn reader(state: &State, namespace: &str, claim: &str, access: &Access) -> Result<String, String> {
    let home = state
        .claim(namespace, claim)
        .and_then(|it| node_name(state.bound_volume(it)?));
    let holders = access.earlier_recipients(state);
    let preferred = home.filter(|node| access.is_directory() || holders.contains(node));
    let mut candidates = preferred
        .into_iter()
        .chain(holders)
        .chain(home)
        .chain(node_names(state));
    let found = candidates.find(|node| check_node(state, node).is_ok() && !access.excludes(node));
    let none = || "no node is ready to read the repository: join or upgrade one".to_owned();
    found.map(str::to_owned).ok_or_else(none)
}

/// Selects the node for the restored data of a claim that has no node: the node with the other claims of its pods, or else the node with
/// the least requested storage among those that accept its pods.
pub(super) fn new_home(
    state: &State,
    namespace: &str,
    claim: &PersistentVolumeClaim,
    access: &Access,
) -> Result<String, String> {
    let name = claim.metadata.as_ref().map_or("", |meta| &meta.name);
    let pods = pods_with_claim(state, namespace, name);
    let siblings = pods
        .iter()
        .filter_map(|(key, pod)| Some(claim_names(pod.template.spec()?, key.name())));
    let mut homes = siblings.flatten().filter_map(|sibling| {
        let sibling = state.claim(namespace, &sibling)?;
        let staged = state.staged_volume(sibling).map(|staged| staged.node);
        staged.or_else(|| node_name(state.bound_volume(sibling)?))
    });
    if let Some(home) = homes.find(|node| state.node(node).is_some()) {
        return Ok(home.to_owned());
    }
    let allowed = state
        .bound_volume(claim)
        .and_then(|it| state.allowed_nodes_for_volume(it));
    let rejected = rejected_nodes(state, &pods);
    let requested = requested_bytes(state);
    let candidates = node_names(state).filter(|node| {
        let spec = state.node(node).and_then(|node| node.spec.as_ref());
        check_node(state, node).is_ok()
            && !spec.is_some_and(|spec| spec.unschedulable)
            && !access.excludes(node)
            && !rejected.contains_key(*node)
            && allowed.as_ref().is_none_or(|nodes| nodes.contains(*node))
    });
    match candidates.min_by_key(|node| requested.get(node).copied().unwrap_or(0)) {
        Some(node) => Ok(node.to_owned()),
        None => {
            let example = rejected
                .iter()
                .next()
                .map(|(node, why)| format!(" ({node}: {why})"));
            Err(format!(
                "no ready node accepts pvc/{name} and its pods{}: join one, or restore with --node",
                example.unwrap_or_default()
            ))
        }
    }
}

/// Returns the active pods that mount a claim, including those that are not scheduled.
pub(super) fn pods_with_claim<'a>(
    state: &'a State,
    namespace: &'a str,
    claim: &str,
) -> Vec<(&'a ObjectKey, &'a PodRecord)> {
    let pods = state.entries(Kind::Pod, Some(namespace), None);
    let pods = pods.filter_map(|(key, record)| Some((key, &**record.pod()?)));
    let users = pods.filter(|(key, pod)| {
        let spec = pod.template.spec();
        pod.is_active() && spec.is_some_and(|spec| claim_names(spec, key.name()).contains(claim))
    });
    users.collect()
}

/// Returns the total capacity of the volumes on each node.
fn requested_bytes(state: &State) -> BTreeMap<&str, i64> {
    let mut requested = BTreeMap::<&str, i64>::new();
    let volumes = state.entries(Kind::PersistentVolume, None, None);
    for volume in volumes.filter_map(|(_, record)| record.typed::<PersistentVolume>()) {
        let total = requested
            .entry(node_name(volume).unwrap_or_default())
            .or_default();
        *total = total.saturating_add(capacity_bytes(volume));
    }
    requested
}

pub(super) fn node_names(state: &State) -> impl Iterator<Item = &str> {
    state.entries(Kind::Node, None, None).map(|(key, _)| key.name())
}
