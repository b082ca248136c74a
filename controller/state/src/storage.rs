//! Claims and their volumes: which there are, and where they let pods go.
//!
//! A claim gets its volume in the step that gives the first of its pods a node (`apply/storage.rs`), on that node's disk. From then
//! on every pod that names it goes there. The order to remove a volume is the volume itself, as long as it stands here, to go and
//! without a claim ([`is_to_be_removed`]): it is in no list that could be incomplete.

pub mod offer;
pub mod reattach;

use std::collections::BTreeSet;

use model::Kind;
use model::kinds::persistent_volume::{RETAIN, home, is_own};
use model::kinds::persistent_volume_claim::{BOUND, ONE_POD, STORAGE};
use model::quantity;
use model::selector::Nodes;
use proto::state::v1::Key;
use proto::v1::persistent_volume_spec::Source as Place;
use proto::v1::volume::Source;
use proto::v1::{
    BoundVolume, NfsVolumeSource, PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimVolumeSource,
    Pod, PodSpec, Volume,
};

use crate::key::ObjectKey;
use crate::ordinal;
use crate::record::PodRecord;
use crate::store::State;

/// Where the claims of a pod let it go.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reach {
    /// None: anywhere.
    pub only: Option<Only>,
    /// One of them gets its volume with the pod: others that name it follow the pod to its node.
    pub binds: bool,
}

/// The nodes that have the data of a claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Only {
    pub nodes: BTreeSet<String>,
    pub claim: String,
}

/// The claim that a volume of a pod names. Where it names none, it is the pod's own, as those of a StatefulSet are.
fn claim_of(volume: &Volume, pod: &str) -> Option<String> {
    match &volume.source {
        Some(Source::PersistentVolumeClaim(claim)) if claim.claim_name.is_empty() => {
            Some(ordinal::claim(&volume.name, pod))
        }
        Some(Source::PersistentVolumeClaim(claim)) => Some(claim.claim_name.clone()),
        Some(Source::Ephemeral(_)) => Some(ephemeral_claim(volume, pod)),
        _ => None,
    }
}

/// The claim that is made with a pod for a volume, and goes with it. Kubernetes' own name of it.
pub(crate) fn ephemeral_claim(volume: &Volume, pod: &str) -> String {
    format!("{pod}-{}", volume.name)
}

/// Names of the claims that a pod of this name has, each once.
pub fn claims(spec: &PodSpec, pod: &str) -> BTreeSet<String> {
    let names = spec.volumes.iter().filter_map(|volume| claim_of(volume, pod));
    names.collect()
}

/// Whether pods of a template have claims.
pub fn has_claims(spec: &PodSpec) -> bool {
    spec.volumes.iter().any(|volume| claim_of(volume, "").is_some())
}

/// Whether each pod of a template has claims of its own.
pub fn has_own_claims(spec: &PodSpec) -> bool {
    let mut sources = spec.volumes.iter().filter_map(|volume| volume.source.as_ref());
    sources.any(|source| match source {
        Source::PersistentVolumeClaim(claim) => claim.claim_name.is_empty(),
        Source::Ephemeral(_) => true,
        _ => false,
    })
}

/// Whether the node of a volume is to remove it with its data.
pub fn is_to_be_removed(volume: &PersistentVolume) -> bool {
    let meta = volume.metadata.as_ref();
    let going = meta.is_some_and(|meta| meta.deletion_timestamp.is_some());
    going && !is_bound(volume) && !stays(volume)
}

/// Whether the data of a volume outlive its claim. What others have made is never removed.
pub(crate) fn stays(volume: &PersistentVolume) -> bool {
    let policy = volume
        .spec
        .as_ref()
        .map_or("", |spec| &spec.persistent_volume_reclaim_policy);
    policy == RETAIN || !is_own(volume)
}

pub fn is_bound(volume: &PersistentVolume) -> bool {
    volume.status.as_ref().is_some_and(|status| status.phase == BOUND)
}

/// Bytes that a volume was made for; 0 where it says nothing that can be read.
pub fn size_of(volume: &PersistentVolume) -> i64 {
    let size = volume.spec.as_ref().and_then(|spec| spec.capacity.get(STORAGE));
    size.and_then(|size| quantity::of(size).ok())
        .map_or(0, |size| size.bytes())
}

impl State {
    pub fn claim(&self, namespace: &str, name: &str) -> Option<&PersistentVolumeClaim> {
        let key = ObjectKey::new(Kind::PersistentVolumeClaim, namespace, name);
        self.records.get(&key)?.typed()
    }

    pub fn volume(&self, name: &str) -> Option<&PersistentVolume> {
        let key = ObjectKey::new(Kind::PersistentVolume, "", name);
        self.records.get(&key)?.typed()
    }

    /// The volume that a claim has.
    pub fn volume_of(&self, claim: &PersistentVolumeClaim) -> Option<&PersistentVolume> {
        let volume = self.volume(&claim.spec.as_ref()?.volume_name)?;
        let owner = volume.spec.as_ref()?.claim_ref.as_ref()?;
        (is_bound(volume) && owner.uid == claim.metadata.as_ref()?.uid).then_some(volume)
    }

    /// The nodes that have a volume; none where every node does.
    pub fn nodes_of(&self, volume: &PersistentVolume) -> Option<BTreeSet<String>> {
        if let Some(home) = home(volume) {
            return Some([home.to_owned()].into()); // also where it is no node any more
        }
        let affinity = volume.spec.as_ref()?.node_affinity.as_ref()?;
        let terms = affinity
            .required
            .iter()
            .flat_map(|nodes| &nodes.node_selector_terms);
        let terms: Vec<Nodes> = terms.filter_map(|term| Nodes::of(term).ok()).collect();
        let nodes = self.nodes().filter_map(|node| node.metadata.as_ref());
        let fitting = nodes.filter(|node| terms.iter().any(|term| term.matches(node)));
        Some(fitting.map(|node| node.name.clone()).collect())
    }

    /// Where a pod may go by its claims; else why it can go nowhere.
    pub fn reach_of_claims(&self, pod: &ObjectKey, spec: &PodSpec) -> Result<Reach, String> {
        let mut reach = Reach::default();
        for name in claims(spec, pod.name()) {
            let nowhere = |why: String| format!("pvc/{name}: {why}");
            let claim = self.claim_for(pod, &name).map_err(nowhere)?;
            let offer = self.offer(claim).map_err(nowhere)?;
            reach.binds |= !offer.is_bound;
            let Some(nodes) = offer.nodes(self) else {
                continue;
            };
            let here = Only { nodes, claim: name };
            reach.only = Some(match reach.only.take() {
                None => here,
                Some(before) => before.and(&here)?,
            });
        }
        Ok(reach)
    }

    /// A claim that a pod may have now.
    pub(crate) fn claim_for(&self, pod: &ObjectKey, name: &str) -> Result<&PersistentVolumeClaim, String> {
        let claim = self.claim(pod.namespace(), name);
        let claim = claim.ok_or_else(|| "it does not exist; the pod waits for it".to_owned())?;
        let meta = claim.metadata.as_ref();
        if meta.is_some_and(|meta| meta.deletion_timestamp.is_some()) {
            return Err("it is being deleted".to_owned());
        }
        if let Some(record) = self.records.get(pod).and_then(|record| record.pod())
            && is_made_with(record, pod, name)
            && !meta.is_some_and(|meta| {
                meta.owner_references
                    .iter()
                    .any(|owner| *owner.uid == *record.uid)
            })
        {
            return Err("it was there before the pod, which makes one of this name for itself".to_owned());
        }
        let modes = claim.spec.as_ref().map_or(&[][..], |spec| &spec.access_modes);
        if modes.iter().any(|mode| mode == ONE_POD)
            && let Some(other) = self.users_of_claim(claim).into_iter().find(|other| *other != pod)
        {
            return Err(format!(
                "pod/{} has it, and it is for one pod ({ONE_POD})",
                other.name()
            ));
        }
        Ok(claim)
    }

    /// Pods that keep a claim: those that have a node and have not finished.
    pub fn users_of_claim(&self, claim: &PersistentVolumeClaim) -> Vec<&ObjectKey> {
        let meta = claim.metadata.as_ref();
        let (namespace, name) = meta.map_or(("", ""), |meta| (&meta.namespace, &meta.name));
        let volume = self.volume_of(claim);
        let nodes = volume.map_or_else(BTreeSet::new, |volume| match self.nodes_of(volume) {
            Some(nodes) => nodes,
            None => self.by_node.keys().map(|node| node.to_string()).collect(),
        });
        let pods = nodes.iter().flat_map(|node| self.unfinished_pods_on(node));
        let users = pods.filter(|(key, pod)| {
            key.namespace() == namespace && !pod.status.finished && has_claim(key, pod, name)
        });
        users.map(|(key, _)| key).collect()
    }

    /// Whether a pod has data on its node that no other one has, and that outlive it: it could go on nowhere else.
    pub fn has_data_on_its_node(&self, key: &ObjectKey, pod: &PodRecord) -> bool {
        let Some(spec) = pod.template.spec() else {
            return false;
        };
        let lasting = spec
            .volumes
            .iter()
            .filter(|volume| !matches!(volume.source, Some(Source::Ephemeral(_))));
        let mut names = lasting.filter_map(|volume| claim_of(volume, key.name()));
        names.any(|name| {
            let claim = self.claim(key.namespace(), &name);
            let volume = claim.and_then(|claim| self.volume_of(claim));
            volume
                .and_then(home)
                .is_some_and(|home| home == pod.node.as_str())
        })
    }

    /// A pod as its node has to know it: with the volumes of its claims.
    pub fn with_volumes(&self, mut pod: Pod) -> Pod {
        let (namespace, name) = pod
            .metadata
            .as_ref()
            .map_or(("", ""), |meta| (&meta.namespace, &meta.name));
        let Some(spec) = &mut pod.spec else { return pod };
        let mut read_only = BTreeSet::new();
        for volume in &mut spec.volumes {
            if matches!(volume.source, Some(Source::Ephemeral(_))) {
                // To its node it is a claim as others are.
                volume.source = Some(Source::PersistentVolumeClaim(PersistentVolumeClaimVolumeSource {
                    claim_name: ephemeral_claim(volume, name),
                    ..PersistentVolumeClaimVolumeSource::default()
                }));
            }
            let Some(Source::PersistentVolumeClaim(source)) = &mut volume.source else {
                continue;
            };
            let claim = self.claim(namespace, &source.claim_name);
            let Some(bound) = claim.and_then(|claim| self.volume_of(claim)) else {
                continue; // the node says that it has none
            };
            let place = bound.spec.as_ref().and_then(|spec| spec.source.as_ref());
            let path = match place {
                Some(Place::HostPath(host)) => {
                    if source.read_only {
                        read_only.insert(volume.name.clone());
                    }
                    volume.source = Some(Source::HostPath(host.clone()));
                    continue;
                }
                Some(Place::Nfs(share)) => {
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
                Some(Place::Local(local)) if !is_own(bound) => local.path.clone(),
                Some(Place::Local(_)) | None => String::new(),
            };
            source.volume = Some(BoundVolume {
                uid: bound.metadata.as_ref().map_or("", |meta| &meta.uid).to_owned(),
                made: bound.status.as_ref().is_some_and(|status| status.made),
                path,
                size: size_of(bound),
                image: bound.status.as_ref().is_some_and(|status| status.image),
            });
        }
        let containers = spec.init_containers.iter_mut().chain(&mut spec.containers);
        for mount in containers.flat_map(|container| &mut container.volume_mounts) {
            mount.read_only |= read_only.contains(&mount.name);
        }
        pod
    }

    /// What a claim waits for; none where it waits for a pod alone.
    pub fn claim_waits_for(&self, claim: &PersistentVolumeClaim) -> Option<String> {
        self.offer(claim).err()
    }

    /// Pods that have a claim, and for which it stays when it is to go.
    pub fn claim_is_kept_by(&self, claim: &PersistentVolumeClaim) -> Vec<Key> {
        let users = self.users_of_claim(claim).into_iter();
        users.map(ObjectKey::to_proto).collect()
    }

    /// The nodes on which the data of a volume are; none where every node has some.
    pub fn nodes_with(&self, volume: &PersistentVolume) -> Option<Vec<String>> {
        Some(self.nodes_of(volume)?.into_iter().collect())
    }
}

impl Only {
    /// The nodes that have the data of both.
    fn and(self, other: &Only) -> Result<Only, String> {
        let both: BTreeSet<String> = self.nodes.intersection(&other.nodes).cloned().collect();
        if both.is_empty() {
            return Err(format!(
                "pvc/{}: its data are on {}, and those of pvc/{} on {}",
                other.claim,
                listed(&other.nodes),
                self.claim,
                listed(&self.nodes)
            ));
        }
        Ok(Only {
            nodes: both,
            claim: self.claim,
        })
    }
}

/// Nodes for people: the first, and how many others.
pub fn listed(nodes: &BTreeSet<String>) -> String {
    match (nodes.first(), nodes.len()) {
        (None, _) => "no node".to_owned(),
        (Some(first), 1) => first.clone(),
        (Some(first), count) => format!("{first} and {} others", count - 1),
    }
}

/// Whether a claim of this name is made with a pod.
fn is_made_with(pod: &PodRecord, key: &ObjectKey, name: &str) -> bool {
    let volumes = pod.template.spec().map_or(&[][..], |spec| &spec.volumes);
    let mut own = volumes
        .iter()
        .filter(|volume| matches!(volume.source, Some(Source::Ephemeral(_))));
    own.any(|volume| ephemeral_claim(volume, key.name()) == name)
}

fn has_claim(key: &ObjectKey, pod: &PodRecord, name: &str) -> bool {
    let spec = pod.template.spec();
    spec.is_some_and(|spec| claims(spec, key.name()).contains(name))
}
