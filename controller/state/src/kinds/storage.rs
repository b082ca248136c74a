//! PersistentVolumeClaims, their volumes, and the nodes to which they restrict pods.
//!
//! A claim is bound in the command that binds its first pod (`apply/storage.rs`), to a volume on that node's disk. All later pods that
//! mount it run on that node. A node deletes a volume's data while the PersistentVolume is terminating and unbound ([`needs_data_deletion`]).
//! The object itself is the request, so there is no separate list that could be incomplete.

pub mod attachments;
pub mod binding_options;
pub mod external;
pub(crate) mod index;
mod operations;
pub mod protection;
pub mod reattach;
pub mod replacement;
pub mod restore_hold;

use std::collections::{BTreeMap, BTreeSet};

use model::Kind;
use model::kinds::persistent_volume::{RETAIN, is_provisioned, node_name};
use model::kinds::persistent_volume_claim::{BOUND, READ_WRITE_ONCE_POD, STORAGE};
use model::selector::NodeMatcher;
use model::{csi, quantity};
use proto::state::v1::Key;
use proto::v1::persistent_volume_spec::Source as VolumeSource;
use proto::v1::volume::Source;
use proto::v1::{
    BoundVolume, NfsVolumeSource, PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimVolumeSource,
    Pod, PodSpec, Volume,
};

use crate::key::ObjectKey;
use crate::kinds::pod_ordinal;
use crate::record::PodRecord;
use crate::store::State;

/// The phase of a claim whose volume was given to another claim.
pub(crate) const LOST: &str = "Lost";

/// The nodes that a pod's claims allow.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClaimPlacement {
    /// `None` allows every node.
    pub restriction: Option<NodeRestriction>,
    /// A claim is bound together with the pod, so other pods that mount it must follow to the same node.
    pub binds_claim: bool,
    /// Set by the scheduler if some of those nodes cannot provide a CSI volume now.
    pub filtered: Option<FilteredNodes>,
}

impl ClaimPlacement {
    /// Returns the nodes on which the pod may be scheduled; `None` for all nodes.
    pub fn allowed_nodes(&self) -> Option<&BTreeSet<String>> {
        let filtered = self.filtered.as_ref().map(|nodes| &nodes.allowed);
        filtered.or(self.restriction.as_ref().map(|only| &only.nodes))
    }
}

/// The result of checking nodes for a pod's CSI volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FilteredNodes {
    /// The nodes that can provide all volumes.
    pub allowed: BTreeSet<String>,
    /// The other nodes, by reason.
    pub rejected: BTreeMap<String, BTreeSet<String>>,
}

/// The nodes that have the data of a claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeRestriction {
    /// The nodes' names.
    pub nodes: BTreeSet<String>,
    /// The claim's name.
    pub claim: String,
}

/// Returns the name of a volume's claim. An empty claim name stands for the per-pod claim of a StatefulSet.
fn claim_name_of(volume: &Volume, pod: &str) -> Option<String> {
    match &volume.source {
        Some(Source::PersistentVolumeClaim(claim)) if claim.claim_name.is_empty() => {
            Some(pod_ordinal::claim_name(&volume.name, pod))
        }
        Some(Source::PersistentVolumeClaim(claim)) => Some(claim.claim_name.clone()),
        Some(Source::Ephemeral(_)) => Some(ephemeral_claim(volume, pod)),
        _ => None,
    }
}

/// Returns the name of a generic ephemeral volume's claim, as in Kubernetes.
pub(crate) fn ephemeral_claim(volume: &Volume, pod: &str) -> String {
    format!("{pod}-{}", volume.name)
}

/// Returns the distinct claim names of a pod with this name.
pub fn claim_names(spec: &PodSpec, pod: &str) -> BTreeSet<String> {
    let names = spec
        .volumes
        .iter()
        .filter_map(|volume| claim_name_of(volume, pod));
    names.collect()
}

/// Returns the keys of a pod's claims.
pub fn claim_keys(key: &ObjectKey, pod: &PodRecord) -> Vec<ObjectKey> {
    let names = pod
        .template
        .spec()
        .into_iter()
        .flat_map(|spec| claim_names(spec, key.name()));
    names
        .map(|name| ObjectKey::new(Kind::PersistentVolumeClaim, key.namespace(), &name))
        .collect()
}

/// Returns the names of the claims that outlive a pod.
fn lasting_claim_names(spec: &PodSpec, pod: &str) -> impl Iterator<Item = String> {
    let lasting = spec
        .volumes
        .iter()
        .filter(|volume| !matches!(volume.source, Some(Source::Ephemeral(_))));
    lasting.filter_map(move |volume| claim_name_of(volume, pod))
}

/// Whether pods of a template have claims.
pub fn has_claims(spec: &PodSpec) -> bool {
    spec.volumes
        .iter()
        .any(|volume| claim_name_of(volume, "").is_some())
}

/// Whether each pod of a template has claims of its own.
pub fn has_per_pod_claims(spec: &PodSpec) -> bool {
    let mut sources = spec.volumes.iter().filter_map(|volume| volume.source.as_ref());
    sources.any(|source| match source {
        Source::PersistentVolumeClaim(claim) => claim.claim_name.is_empty(),
        Source::Ephemeral(_) => true,
        _ => false,
    })
}

/// Whether a claim has the access mode ReadWriteOncePod.
pub fn is_single_pod(claim: &PersistentVolumeClaim) -> bool {
    claim
        .spec
        .iter()
        .flat_map(|spec| &spec.access_modes)
        .any(|mode| mode == READ_WRITE_ONCE_POD)
}

/// Whether the volume's node must delete its data.
pub fn needs_data_deletion(volume: &PersistentVolume) -> bool {
    let meta = volume.metadata.as_ref();
    let is_terminating = meta.is_some_and(|meta| meta.deletion_timestamp.is_some());
    is_terminating && !is_bound(volume) && !is_retained(volume)
}

/// Whether a volume's data outlives its claim. Bulkhead never deletes data that it did not provision.
pub(crate) fn is_retained(volume: &PersistentVolume) -> bool {
    let policy = volume
        .spec
        .as_ref()
        .map_or("", |spec| &spec.persistent_volume_reclaim_policy);
    policy == RETAIN || !is_provisioned(volume)
}

/// Whether the volume's phase is `Bound`.
pub fn is_bound(volume: &PersistentVolume) -> bool {
    volume.status.as_ref().is_some_and(|status| status.phase == BOUND)
}

/// Returns a volume's capacity in bytes; 0 if it is missing or invalid.
pub fn capacity_bytes(volume: &PersistentVolume) -> i64 {
    let size = volume.spec.as_ref().and_then(|spec| spec.capacity.get(STORAGE));
    size.and_then(|size| quantity::from_proto(size).ok())
        .map_or(0, |size| size.bytes())
}

/// The reason why a claim cannot be bound or used yet.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ClaimError(pub(crate) String);

impl From<ClaimError> for String {
    fn from(error: ClaimError) -> Self {
        error.0
    }
}

impl State {
    /// Returns a PersistentVolumeClaim.
    pub fn claim(&self, namespace: &str, name: &str) -> Option<&PersistentVolumeClaim> {
        let key = ObjectKey::new(Kind::PersistentVolumeClaim, namespace, name);
        self.records.get(&key)?.typed()
    }

    /// Returns a PersistentVolume.
    pub fn volume(&self, name: &str) -> Option<&PersistentVolume> {
        let key = ObjectKey::new(Kind::PersistentVolume, "", name);
        self.records.get(&key)?.typed()
    }

    /// Returns the volume that a claim is bound to.
    pub fn bound_volume(&self, claim: &PersistentVolumeClaim) -> Option<&PersistentVolume> {
        let volume = self.volume(&claim.spec.as_ref()?.volume_name)?;
        let owner = volume.spec.as_ref()?.claim_ref.as_ref()?;
        (is_bound(volume) && owner.uid == claim.metadata.as_ref()?.uid).then_some(volume)
    }

    /// Returns the nodes that can mount a volume; `None` if all can.
    pub fn volume_nodes(&self, volume: &PersistentVolume) -> Option<BTreeSet<String>> {
        if let Some(home) = node_name(volume) {
            return Some([home.to_owned()].into()); // even if that node was deleted
        }
        let affinity = volume.spec.as_ref()?.node_affinity.as_ref()?;
        let terms = affinity
            .required
            .iter()
            .flat_map(|nodes| &nodes.node_selector_terms);
        let terms: Vec<NodeMatcher> = terms
            .filter_map(|term| NodeMatcher::from_term(term).ok())
            .collect();
        let nodes = self.nodes().filter_map(|node| node.metadata.as_ref());
        let fitting = nodes.filter(|node| terms.iter().any(|term| term.matches(node)));
        Some(fitting.map(|node| node.name.clone()).collect())
    }

    /// Returns the nodes that a pod's claims allow, or the reason why they allow none.
    pub fn claim_placement(&self, pod: &ObjectKey, spec: &PodSpec) -> Result<ClaimPlacement, ClaimError> {
        self.claim_placement_without(pod, spec, &[])
    }

    /// Like [`Self::claim_placement`], after a preemption of `victims` has freed their ReadWriteOncePod claims.
    pub fn claim_placement_without(
        &self,
        pod: &ObjectKey,
        spec: &PodSpec,
        victims: &[&ObjectKey],
    ) -> Result<ClaimPlacement, ClaimError> {
        let mut reach = ClaimPlacement::default();
        for name in claim_names(spec, pod.name()) {
            let nowhere = |why: String| ClaimError(format!("pvc/{name}: {why}"));
            let claim = self.usable_claim(pod, &name, victims).map_err(nowhere)?;
            let offer = self.binding_options(claim).map_err(|why| nowhere(why.0))?;
            let mut volumes = offer.candidates.iter().filter_map(|it| self.csi_volume(it));
            if let Some(why) = volumes.find_map(|it| self.restore_hold_reason(&it)) {
                return Err(nowhere(why));
            }
            reach.binds_claim |= !offer.is_bound;
            let Some(nodes) = offer.nodes(self) else {
                continue;
            };
            let here = NodeRestriction { nodes, claim: name };
            reach.restriction = Some(match reach.restriction.take() {
                None => here,
                Some(before) => before.intersect(&here).map_err(ClaimError)?,
            });
        }
        Ok(reach)
    }

    /// Returns a claim if the pod may use it now, or the reason why it may not.
    pub(crate) fn usable_claim(
        &self,
        pod: &ObjectKey,
        name: &str,
        victims: &[&ObjectKey],
    ) -> Result<&PersistentVolumeClaim, String> {
        let claim = self.claim(pod.namespace(), name);
        let claim = claim.ok_or_else(|| "it does not exist; the pod waits for it".to_owned())?;
        let meta = claim.metadata.as_ref();
        if meta.is_some_and(|meta| meta.deletion_timestamp.is_some()) {
            return Err("it is being deleted".to_owned());
        }
        if let Some(reason) = self.operation_obstacle(pod, claim) {
            return Err(reason);
        }
        if let Some(record) = self.records.get(pod).and_then(|record| record.pod())
            && is_ephemeral_claim(record, pod, name)
            && !meta.is_some_and(|meta| {
                meta.owner_references
                    .iter()
                    .any(|owner| *owner.uid == *record.uid)
            })
        {
            return Err("it is not owned by the pod, whose ephemeral volume needs this name".to_owned());
        }
        if let Some(other) = self
            .competing_users(pod, claim)
            .into_iter()
            .find(|other| !victims.contains(other))
        {
            return Err(format!(
                "pod/{} uses it, and it is for one pod ({READ_WRITE_ONCE_POD})",
                other.name()
            ));
        }
        Ok(claim)
    }

    /// Returns the pods that prevent the binding of `pod`, because they use a ReadWriteOncePod claim.
    ///
    /// As in Kubernetes, a pod whose `nodeName` is the node of such a pod is bound, and waits there. That is safe only for a CSI volume
    /// with the same access mode, which the agent publishes for one pod at a time.
    pub fn competing_users(&self, pod: &ObjectKey, claim: &PersistentVolumeClaim) -> Vec<&ObjectKey> {
        if !is_single_pod(claim) {
            return Vec::new();
        }
        let record = |key: &ObjectKey| self.records.get(key).and_then(|record| record.pod());
        let volume = self
            .bound_volume(claim)
            .filter(|volume| csi::source(volume).is_some());
        let is_enforced = volume
            .and_then(|it| it.spec.as_ref())
            .is_some_and(|it| it.access_modes == [READ_WRITE_ONCE_POD]);
        let spec = record(pod)
            .and_then(|pod| pod.template.spec())
            .filter(|_| is_enforced);
        let named = spec.map_or("", |spec| spec.node_name.as_str());
        let mut users = self.users_of_claim(claim);
        users.retain(|other| *other != pod && record(other).is_none_or(|other| other.node != named));
        users
    }

    /// Returns the bound, unfinished pods that mount a claim. They block its deletion.
    pub fn users_of_claim(&self, claim: &PersistentVolumeClaim) -> Vec<&ObjectKey> {
        let meta = claim.metadata.as_ref();
        let (namespace, name) = meta.map_or(("", ""), |meta| (&meta.namespace, &meta.name));
        let volume = self.bound_volume(claim);
        if volume.and_then(csi::source).is_some() {
            // The topology labels of a pod's node may have changed since its binding.
            let key = ObjectKey::new(Kind::PersistentVolumeClaim, namespace, name);
            return self.indices.storage.pods_by_claim.get(key).collect();
        }
        let nodes = volume.map_or_else(BTreeSet::new, |volume| match self.volume_nodes(volume) {
            Some(nodes) => nodes,
            None => self.by_node.keys().map(|node| node.to_string()).collect(),
        });
        let pods = nodes.iter().flat_map(|node| self.unfinished_pods_on(node));
        let users = pods.filter(|(key, pod)| {
            key.namespace() == namespace && !pod.status.finished && has_claim(key, pod, name)
        });
        users.map(|(key, _)| key).collect()
    }

    /// Whether a pod has persistent data that exists only on its node, so that it cannot run elsewhere.
    pub fn has_node_local_data(&self, key: &ObjectKey, pod: &PodRecord) -> bool {
        let Some(spec) = pod.template.spec() else {
            return false;
        };
        lasting_claim_names(spec, key.name()).any(|name| {
            let claim = self.claim(key.namespace(), &name);
            let volume = claim.and_then(|claim| self.bound_volume(claim));
            // A CSI driver for local disks identifies the node by a topology label of its own.
            if let Some(volume) = volume.filter(|volume| csi::source(volume).is_some()) {
                return self
                    .volume_nodes(volume)
                    .is_some_and(|nodes| nodes.iter().all(|node| node == pod.node.as_str()));
            }
            volume
                .and_then(node_name)
                .is_some_and(|home| home == pod.node.as_str())
        })
    }

    /// Resolves a pod's claims to their volumes, for delivery to its node.
    pub fn resolve_volumes(&self, mut pod: Pod) -> Pod {
        let (namespace, name) = pod
            .metadata
            .as_ref()
            .map_or(("", ""), |meta| (&meta.namespace, &meta.name));
        let Some(spec) = &mut pod.spec else { return pod };
        let mut read_only = BTreeSet::new();
        for volume in &mut spec.volumes {
            if matches!(volume.source, Some(Source::Ephemeral(_))) {
                // The agent treats an ephemeral volume as an ordinary claim.
                volume.source = Some(Source::PersistentVolumeClaim(PersistentVolumeClaimVolumeSource {
                    claim_name: ephemeral_claim(volume, name),
                    ..PersistentVolumeClaimVolumeSource::default()
                }));
            }
            let Some(Source::PersistentVolumeClaim(source)) = &mut volume.source else {
                continue;
            };
            let claim = self.claim(namespace, &source.claim_name);
            let Some(bound) = claim.and_then(|claim| self.bound_volume(claim)) else {
                continue; // the agent reports the missing volume
            };
            let place = bound.spec.as_ref().and_then(|spec| spec.source.as_ref());
            let path = match place {
                Some(VolumeSource::HostPath(host)) => {
                    if source.read_only {
                        read_only.insert(volume.name.clone());
                    }
                    volume.source = Some(Source::HostPath(host.clone()));
                    continue;
                }
                Some(VolumeSource::Nfs(share)) => {
                    volume.source = Some(Source::Nfs(NfsVolumeSource {
                        read_only: share.read_only || source.read_only,
                        options: bound
                            .spec
                            .as_ref()
                            .map_or(&[][..], |spec| &spec.mount_options)
                            .to_vec(),
                        ..share.clone()
                    }));
                    continue;
                }
                Some(VolumeSource::Csi(_)) => continue, // the node's session describes it
                Some(VolumeSource::Local(local)) if !is_provisioned(bound) => local.path.clone(),
                Some(VolumeSource::Local(_)) | None => String::new(),
            };
            source.volume = Some(BoundVolume {
                uid: bound.metadata.as_ref().map_or("", |meta| &meta.uid).to_owned(),
                made: bound.status.as_ref().is_some_and(|status| status.made),
                path,
                size: capacity_bytes(bound),
                image: bound.status.as_ref().is_some_and(|status| status.image),
                block: bound
                    .spec
                    .as_ref()
                    .is_some_and(|spec| spec.volume_mode == csi::BLOCK),
                fs_type: match place {
                    Some(VolumeSource::Local(local)) => local.fs_type.clone().unwrap_or_default(),
                    _ => String::new(),
                },
            });
        }
        let containers = spec.init_containers.iter_mut().chain(&mut spec.containers);
        for mount in containers.flat_map(|container| &mut container.volume_mounts) {
            mount.read_only |= read_only.contains(&mount.name);
        }
        pod
    }

    /// Returns why a claim cannot be bound; `None` if it is bound or only waits for a pod.
    pub fn claim_pending_reason(&self, claim: &PersistentVolumeClaim) -> Option<String> {
        self.binding_options(claim).err().map(String::from)
    }

    /// Returns the pods that block the deletion of a claim.
    pub fn pods_using_claim(&self, claim: &PersistentVolumeClaim) -> Vec<Key> {
        let users = self.users_of_claim(claim).into_iter();
        users.map(ObjectKey::to_proto).collect()
    }
}

impl NodeRestriction {
    /// Intersects the nodes of two claims.
    fn intersect(self, other: &NodeRestriction) -> Result<NodeRestriction, String> {
        let both: BTreeSet<String> = self.nodes.intersection(&other.nodes).cloned().collect();
        if both.is_empty() {
            return Err(format!(
                "pvc/{}: its data are on {}, and those of pvc/{} on {}",
                other.claim,
                format_nodes(&other.nodes),
                self.claim,
                format_nodes(&self.nodes)
            ));
        }
        Ok(NodeRestriction {
            nodes: both,
            claim: self.claim,
        })
    }
}

/// Formats nodes for a message: the first, and the number of others.
pub fn format_nodes(nodes: &BTreeSet<String>) -> String {
    match (nodes.first(), nodes.len()) {
        (None, _) => "no node".to_owned(),
        (Some(first), 1) => first.clone(),
        (Some(first), count) => format!("{first} and {} others", count - 1),
    }
}

/// Whether this claim belongs to one of the pod's ephemeral volumes.
fn is_ephemeral_claim(pod: &PodRecord, key: &ObjectKey, name: &str) -> bool {
    let volumes = pod.template.spec().map_or(&[][..], |spec| &spec.volumes);
    let mut own = volumes
        .iter()
        .filter(|volume| matches!(volume.source, Some(Source::Ephemeral(_))));
    own.any(|volume| ephemeral_claim(volume, key.name()) == name)
}

fn has_claim(key: &ObjectKey, pod: &PodRecord, name: &str) -> bool {
    let spec = pod.template.spec();
    spec.is_some_and(|spec| claim_names(spec, key.name()).contains(name))
}
