//! Binds PersistentVolumeClaims to volumes, and releases or deletes volumes after their claims.

mod adopt;
mod attached_volumes;
mod attachments;
mod rebind;
mod replace;

use std::collections::{BTreeMap, BTreeSet};

use model::kinds::persistent_volume::{HOSTNAME, is_provisioned, node_name, provisioned_path};
use model::kinds::persistent_volume_claim::{BIND_COMPLETED, BOUND, SELECTED_NODE_ANNOTATION};
use model::kinds::storage_class;
use model::{Kind, csi, object};
use proto::Feature;
use proto::state::v1::BindClaim;
use proto::v1::persistent_volume_spec::Source;
use proto::v1::volume::Source as VolumeSource;
use proto::v1::{
    LocalVolumeSource, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, NodeVolume, Object,
    ObjectMeta, ObjectReference, OwnerReference, PersistentVolume, PersistentVolumeClaim,
    PersistentVolumeSpec, PersistentVolumeStatus, PodSpec, Quantity, StorageClass, VolumeNodeAffinity,
};

use super::{ApplyContext, Rejection, RejectionReason, reject, transaction};
use crate::identity;
use crate::key::ObjectKey;
use crate::kinds::storage::{self, format_nodes};
use crate::record::{Record, Template, controller_ref};

/// The phase of an unbound volume.
const AVAILABLE: &str = "Available";
/// The phase of a volume whose claim was deleted.
const RELEASED: &str = "Released";

impl ApplyContext {
    /// Binds a pod's claims when the pod is bound to this node. Rejects the binding if their data is on another node.
    pub(super) fn bind_claims(
        &mut self,
        pod: &ObjectKey,
        spec: &PodSpec,
        node: &str,
    ) -> Result<(), Rejection> {
        for name in storage::claim_names(spec, pod.name()) {
            let claim = self.state.usable_claim(pod, &name, &[]).cloned();
            let bound = claim.and_then(|claim| self.select_and_bind_volume(claim, node));
            if let Err(why) = bound {
                return reject(
                    RejectionReason::Conflict,
                    format!("{pod} cannot be bound to Node {node}: pvc/{name}: {why}"),
                );
            }
        }
        self.check_stale_mounts(pod, spec, node)
    }

    /// Creates the claims of a new pod's ephemeral volumes. The pod owns them, so they are deleted after it.
    pub(super) fn create_ephemeral_claims(
        &mut self,
        pod: &ObjectKey,
        uid: &str,
        template: &Template,
    ) -> Result<(), Rejection> {
        for volume in template.spec().map_or(&[][..], |spec| &spec.volumes) {
            let Some(VolumeSource::Ephemeral(source)) = &volume.source else {
                continue;
            };
            let name = storage::ephemeral_claim(volume, pod.name());
            let key = ObjectKey::new(Kind::PersistentVolumeClaim, pod.namespace(), &name);
            if let Some(there) = self.state.records.get(&key).cloned() {
                // Replace a claim that an earlier pod of this name left behind. Any other claim stays; the pod then waits and reports why.
                let owner = controller_ref(there.owners());
                let is_left = owner.is_some_and(|owner| {
                    owner.kind == Kind::Pod.as_str() && !self.state.by_uid.contains_key(owner.uid.as_str())
                });
                if !is_left || self.remove_claim(&key, &there).is_err() {
                    continue;
                }
            }
            let claim = source.volume_claim_template.clone().unwrap_or_default();
            let claim_meta = claim.metadata.unwrap_or_default();
            let claim = PersistentVolumeClaim {
                metadata: Some(ObjectMeta {
                    name,
                    namespace: pod.namespace().to_owned(),
                    uid: identity::uid(&["claim", uid, &volume.name]),
                    labels: claim_meta.labels,
                    annotations: claim_meta.annotations,
                    owner_references: vec![OwnerReference {
                        api_version: Kind::Pod.api_version().to_owned(),
                        kind: Kind::Pod.as_str().to_owned(),
                        name: pod.name().to_owned(),
                        uid: uid.to_owned(),
                        controller: Some(true),
                        block_owner_deletion: Some(true),
                    }],
                    ..ObjectMeta::default()
                }),
                spec: claim.spec,
                ..PersistentVolumeClaim::default()
            };
            self.create(&key, &object::from(claim))?;
        }
        Ok(())
    }

    /// Binds a claim before a pod uses it.
    pub(super) fn bind_claim(&mut self, bind: &BindClaim) -> Result<(), Rejection> {
        let key = transaction::parse_key(bind.claim.as_ref())?;
        let Some(claim) = self
            .find(&key, &bind.uid)?
            .typed::<PersistentVolumeClaim>()
            .cloned()
        else {
            return reject(RejectionReason::Invalid, format!("{key} is not a claim"));
        };
        let is_terminating = claim
            .metadata
            .as_ref()
            .is_some_and(|meta| meta.deletion_timestamp.is_some());
        if is_terminating || self.state.bound_volume(&claim).is_some() {
            return reject(
                RejectionReason::Conflict,
                format!("{key} is terminating or already bound"),
            );
        }
        if !bind.node.is_empty() && self.state.node(&bind.node).is_none() {
            return reject(
                RejectionReason::NotFound,
                format!("Node {} does not exist", bind.node),
            );
        }
        let given = self.select_and_bind_volume(claim, &bind.node);
        given.or_else(|why| reject(RejectionReason::Conflict, format!("{key} gets no volume: {why}")))
    }

    /// Binds a claim to a volume that the node has or can provision. With an empty `node`, any existing volume may be used.
    fn select_and_bind_volume(&mut self, claim: PersistentVolumeClaim, node: &str) -> Result<(), String> {
        let offer = self.state.binding_options(&claim)?;
        let has_it = |volume: &&&PersistentVolume| {
            let nodes = self.state.volume_nodes(volume);
            node.is_empty() || nodes.is_none_or(|nodes| nodes.contains(node))
        };
        let volume = match (offer.candidates.iter().find(has_it), offer.class) {
            (Some(_), _) if offer.is_bound => return Ok(()),
            (Some(volume), _) => (*volume).clone(),
            (None, Some(class)) if !node.is_empty() && offer.orphan.is_none_or(|data| data.node == node) => {
                let existing = offer.orphan.map(|data| data.uid);
                if existing.is_none()
                    && self
                        .state
                        .allowed_nodes(class)
                        .is_some_and(|nodes| !nodes.contains(node))
                {
                    return Err(format!(
                        "the allowedTopologies of its StorageClass exclude {node}"
                    ));
                }
                new_volume(&claim, class, node, existing, self.state.revision, self.time)
            }
            (None, _) if offer.external_class.is_some() => {
                return Err("its external provisioner must create its volume first".to_owned());
            }
            (None, _) => {
                let nodes = offer.nodes(&self.state).unwrap_or_default();
                return Err(format!("its data are on {}", format_nodes(&nodes)));
            }
        };
        self.store_binding(claim, volume);
        Ok(())
    }

    fn store_binding(&mut self, mut claim: PersistentVolumeClaim, mut volume: PersistentVolume) {
        let meta = claim.metadata.get_or_insert_default();
        if let Some(home) = node_name(&volume) {
            meta.annotations
                .insert(SELECTED_NODE_ANNOTATION.to_owned(), home.to_owned());
        }
        if self.state.supports(Feature::BindCompleted) {
            meta.annotations
                .insert(BIND_COMPLETED.to_owned(), "yes".to_owned());
        }
        let of_volume = volume.spec.get_or_insert_default();
        of_volume.claim_ref = Some(ObjectReference {
            kind: Kind::PersistentVolumeClaim.as_str().to_owned(),
            api_version: Kind::PersistentVolumeClaim.api_version().to_owned(),
            namespace: meta.namespace.clone(),
            name: meta.name.clone(),
            uid: meta.uid.clone(),
            ..ObjectReference::default()
        });
        let spec = claim.spec.get_or_insert_default();
        let name = volume.metadata.as_ref().map_or("", |meta| &meta.name);
        // A pre-bound volume can have another class. The claim keeps its own, which is immutable in its manifest and counted by quotas.
        if spec.storage_class_name.is_none()
            || !spec.volume_name.is_empty()
            || !self.state.supports(Feature::PreboundVolumes)
        {
            spec.storage_class_name = Some(of_volume.storage_class_name.clone());
        }
        name.clone_into(&mut spec.volume_name);
        let status = claim.status.get_or_insert_default();
        BOUND.clone_into(&mut status.phase);
        status.access_modes.clone_from(&of_volume.access_modes);
        status.capacity.clone_from(&of_volume.capacity);
        status
            .current_volume_attributes_class_name
            .clone_from(&of_volume.volume_attributes_class_name);
        BOUND.clone_into(&mut volume.status.get_or_insert_default().phase);
        for object in [object::from(volume), object::from(claim)] {
            if let Some(key) = ObjectKey::from_object(&object) {
                self.store(key, object);
            }
        }
    }

    /// Keeps the binding fields of a claim or volume if a manifest omits them. A claim's capacity follows its new request.
    pub(super) fn keep_binding(&self, new: &mut Object, old: &Object) -> Result<(), Rejection> {
        self.state.keep_protection(new, old);
        if let Some(volume) = object::of::<PersistentVolume>(old) {
            if !self.check_rebinding(new, volume)? {
                keep_claim_ref(new, volume);
            }
            self.reclaim_after_policy_change(new, volume);
            return Ok(());
        }
        let Some(before) = object::of::<PersistentVolumeClaim>(old) else {
            return Ok(());
        };
        let (Some(volume), Some(mut claim)) = (
            self.state.bound_volume(before),
            object::of::<PersistentVolumeClaim>(new).cloned(),
        ) else {
            return Ok(());
        };
        let spec = claim.spec.get_or_insert_default();
        if let Some(old) = &before.spec {
            spec.volume_name.clone_from(&old.volume_name);
            spec.storage_class_name.clone_from(&old.storage_class_name);
        }
        if let Some(home) = node_name(volume) {
            let annotations = &mut claim.metadata.get_or_insert_default().annotations;
            annotations.insert(SELECTED_NODE_ANNOTATION.to_owned(), home.to_owned());
        }
        if self.state.supports(Feature::BindCompleted)
            && let Some(value) = object::meta(old).annotations.get(BIND_COMPLETED)
        {
            let annotations = &mut claim.metadata.get_or_insert_default().annotations;
            annotations.insert(BIND_COMPLETED.to_owned(), value.clone());
        }
        let size = requested_size(&claim);
        if size != requested_size(before) {
            self.check_expandable(volume)?;
            // The resizer of a CSI driver, or the node, sets the capacity after the expansion.
            if csi::source(volume).is_none() {
                claim.status.get_or_insert_default().capacity = size;
            }
        }
        *new = object::from(claim);
        Ok(())
    }

    /// Deletes a released volume whose reclaim policy changes to `Delete`, as Kubernetes does. Only the change counts: a released volume
    /// may have had that policy since an earlier schema level, and its data must survive the upgrade.
    fn reclaim_after_policy_change(&self, new: &mut Object, before: &PersistentVolume) {
        let Some(volume) = object::of::<PersistentVolume>(new) else {
            return;
        };
        let is_released = volume
            .status
            .as_ref()
            .is_some_and(|status| status.phase == RELEASED);
        let was_retained_by_policy = is_provisioned(before) && storage::is_retained(before);
        // A `claimRef` that names an existing claim reserves the data for that claim.
        if self.state.supports(Feature::LateReclaim)
            && is_released
            && was_retained_by_policy
            && !storage::is_retained(volume)
            && !self.state.has_uid(&claim_ref_of(volume).uid)
        {
            object::meta_mut(new).deletion_timestamp.get_or_insert(self.time);
        }
    }

    fn check_expandable(&self, volume: &PersistentVolume) -> Result<(), Rejection> {
        if !is_provisioned(volume) && csi::source(volume).is_none() {
            let message = "the size cannot change: its volume was not provisioned by Bulkhead";
            return reject(RejectionReason::Forbidden, message);
        }
        let name = volume.spec.as_ref().map_or("", |spec| &spec.storage_class_name);
        if self.state.allows_expansion(volume) {
            return Ok(());
        }
        reject(
            RejectionReason::Forbidden,
            format!(
                "the size cannot change: the StorageClass {name} does not have allowVolumeExpansion: true"
            ),
        )
    }

    /// Expands the volume of an expanded claim.
    pub(super) fn expand_volume(&mut self, key: &ObjectKey) {
        if key.kind != Kind::PersistentVolumeClaim {
            return;
        }
        let claim = self.state.claim(key.namespace(), key.name());
        let Some((claim, mut volume)) =
            claim.and_then(|claim| Some((claim, self.state.bound_volume(claim)?.clone())))
        else {
            return;
        };
        if csi::source(&volume).is_some() {
            return;
        }
        let size = claim.status.as_ref().map(|status| status.capacity.clone());
        let spec = volume.spec.get_or_insert_default();
        if let Some(size) = size.filter(|size| *size != spec.capacity) {
            spec.capacity = size;
            let name = volume.metadata.as_ref().map_or("", |meta| &meta.name);
            let key = ObjectKey::new(Kind::PersistentVolume, "", name);
            let (node, owner) = (node_name(&volume).map(str::to_owned), claim_ref_of(&volume));
            self.store(key, object::from(volume));
            if self.state.supports(Feature::VolumeSizeLimits)
                && let Some(node) = node
            {
                self.resend_pods_with_claim(&node, &owner);
            }
        }
    }

    /// Resends the pods of a CSI volume whose capacity has changed, so that their nodes expand the file system.
    pub(super) fn announce_csi_expansion(&mut self, key: &ObjectKey, old: &Object) {
        let resized = object::of::<PersistentVolume>(old).and_then(|before| {
            let volume = self.state.volume(key.name())?;
            (storage::capacity_bytes(volume) != storage::capacity_bytes(before)).then_some(volume)
        });
        let Some(volume) = resized else { return };
        let pods = self.state.csi_volume(volume).into_iter().flat_map(|it| it.pods());
        let nodes = BTreeSet::from_iter(pods.map(|(_, pod)| pod.node.clone()));
        let claim = claim_ref_of(volume);
        for node in nodes {
            self.resend_pods_with_claim(&node, &claim);
        }
    }

    /// Removes a terminating claim that no pod uses. Its volume is then deleted or released.
    pub(super) fn remove_claim(&mut self, key: &ObjectKey, record: &Record) -> Result<(), Rejection> {
        let Some(claim) = self.state.claim(key.namespace(), key.name()) else {
            return reject(RejectionReason::Invalid, format!("{key} is not a claim"));
        };
        if let Some(pod) = self.state.users_of_claim(claim).first() {
            return reject(RejectionReason::Conflict, format!("{key} is in use by {pod}"));
        }
        self.check_finalizers(key, record)?;
        let volume = self.state.bound_volume(claim).cloned();
        self.erase(key);
        let Some(mut volume) = volume else { return Ok(()) };
        RELEASED.clone_into(&mut volume.status.get_or_insert_default().phase);
        let stays = storage::is_retained(&volume);
        let is_attached = self.state.is_attached(&volume);
        let meta = volume.metadata.get_or_insert_default();
        let volume_key = ObjectKey::new(Kind::PersistentVolume, "", &meta.name);
        let finalizers = self.state.foreign_finalizers(volume_key.kind, &meta.finalizers);
        if stays && !is_attached && meta.deletion_timestamp.is_some() && finalizers.is_empty() {
            self.erase(&volume_key); // the data stays on the disk
            return Ok(());
        }
        if !stays {
            meta.deletion_timestamp.get_or_insert(self.time);
        }
        self.store(volume_key, object::from(volume));
        Ok(())
    }

    /// Removes a terminating volume whose data is retained or whose node was deleted.
    pub(super) fn remove_volume(&mut self, key: &ObjectKey, record: &Record) -> Result<(), Rejection> {
        let Some(volume) = self.state.volume(key.name()) else {
            return reject(RejectionReason::Invalid, format!("{key} is not a volume"));
        };
        if storage::is_bound(volume) {
            return reject(RejectionReason::Conflict, format!("{key} belongs to a claim"));
        }
        if self.state.is_attached(volume) {
            return reject(RejectionReason::Conflict, format!("{key} has a VolumeAttachment"));
        }
        self.check_finalizers(key, record)?;
        if let Some(node) = node_name(volume).filter(|_| storage::needs_data_deletion(volume))
            && self.state.node(node).is_some()
        {
            return reject(
                RejectionReason::Conflict,
                format!("{key} is deleted once {node} has removed its data"),
            );
        }
        self.erase(key);
        Ok(())
    }

    pub(super) fn remove_attributes_class(
        &mut self,
        key: &ObjectKey,
        record: &Record,
    ) -> Result<(), Rejection> {
        if let Some(user) = self.state.attributes_class_user(key.name()) {
            return reject(RejectionReason::Conflict, format!("{key} is in use by {user}"));
        }
        self.check_finalizers(key, record)?;
        self.erase(key);
        Ok(())
    }

    fn check_finalizers(&self, key: &ObjectKey, record: &Record) -> Result<(), Rejection> {
        match self
            .state
            .foreign_finalizers(key.kind, record.finalizers())
            .is_empty()
        {
            true => Ok(()),
            false => reject(
                RejectionReason::Conflict,
                format!("{key} is kept by its finalizers"),
            ),
        }
    }

    /// Applies a node's report about the volumes on its disk.
    pub(super) fn apply_volume_reports(&mut self, node: &str, volumes: &[NodeVolume]) {
        for report in volumes {
            // Unknown volumes are ignored and stay on the disk.
            let key = self.state.by_uid.get(report.uid.as_str()).cloned();
            let Some(key) = key.filter(|key| key.kind == Kind::PersistentVolume) else {
                continue;
            };
            let volume = self.state.volume(key.name()).cloned();
            let Some(mut volume) =
                volume.filter(|volume| node_name(volume) == Some(node) && is_provisioned(volume))
            else {
                continue;
            };
            let status = volume.status.get_or_insert_default();
            if !report.removed && !status.made {
                status.made = true;
                let owner = claim_ref_of(&volume);
                self.store(key, object::from(volume));
                self.resend_pods_with_claim(node, &owner);
            } else if report.removed && storage::needs_data_deletion(&volume) {
                let kept = volume.metadata.as_ref().is_some_and(|meta| {
                    !self
                        .state
                        .foreign_finalizers(key.kind, &meta.finalizers)
                        .is_empty()
                });
                if !kept {
                    self.erase(&key);
                }
            }
        }
    }

    /// Resends the node's pods that mount this claim. The agent waits for confirmation that the volume is provisioned, or for its new size.
    fn resend_pods_with_claim(&mut self, node: &str, claim: &ObjectReference) {
        let pods = self.state.pod_records_on(node).filter(|(key, pod)| {
            let spec = pod.template.spec();
            let has_it =
                spec.is_some_and(|spec| storage::claim_names(spec, key.name()).contains(&claim.name));
            key.namespace() == claim.namespace && has_it
        });
        let pods: Vec<_> = pods
            .map(|(key, pod)| (key.clone(), pod.as_ref().clone()))
            .collect();
        for (key, pod) in pods {
            self.store_pod(key, pod);
        }
    }
}

/// Sets `status.made` when a user recreates the PersistentVolume of the built-in provisioner. Its directory existed before, so the node
/// must not create an empty one.
pub(super) fn mark_provisioned(object: &mut Object) {
    if let Some(volume) = object::of::<PersistentVolume>(object).filter(|volume| is_provisioned(volume)) {
        let mut volume = volume.clone();
        volume.status.get_or_insert_default().made = true;
        *object = object::from(volume);
    }
}

/// A bound volume keeps its `claimRef`. A released volume becomes available once its `claimRef` is cleared.
fn keep_claim_ref(new: &mut Object, before: &PersistentVolume) {
    let Some(mut volume) = object::of::<PersistentVolume>(new).cloned() else {
        return;
    };
    let owner = before.spec.as_ref().and_then(|spec| spec.claim_ref.clone());
    let spec = volume.spec.get_or_insert_default();
    if storage::is_bound(before) {
        spec.claim_ref = owner;
    } else if spec.claim_ref.as_ref().is_none_or(|owner| owner.uid.is_empty()) {
        let is_terminating = before
            .metadata
            .as_ref()
            .is_some_and(|meta| meta.deletion_timestamp.is_some());
        if !is_terminating {
            AVAILABLE.clone_into(&mut volume.status.get_or_insert_default().phase);
        }
    }
    *new = object::from(volume);
}

/// Returns the volume's `claimRef`.
fn claim_ref_of(volume: &PersistentVolume) -> ObjectReference {
    let owner = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone());
    owner.unwrap_or_default()
}

/// Returns the claim's resource requests.
fn requested_size(claim: &PersistentVolumeClaim) -> BTreeMap<String, Quantity> {
    let resources = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref());
    let requests = resources.map(|resources| resources.requests.clone());
    requests.unwrap_or_default()
}

/// Builds the PersistentVolume for a directory on a node's disk. `existing` is the uid of a directory to reattach. Otherwise the
/// uid derives from the claim and the revision, so that the volume starts empty.
fn new_volume(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    node: &str,
    existing: Option<&str>,
    revision: u64,
    time: proto::Timestamp,
) -> PersistentVolume {
    let claim_uid = claim.metadata.as_ref().map_or("", |meta| &meta.uid);
    let fresh = || identity::uid(&["volume", claim_uid, &revision.to_string()]);
    let uid = existing.map_or_else(fresh, str::to_owned);
    let is_there = NodeSelectorRequirement {
        key: HOSTNAME.to_owned(),
        operator: "In".to_owned(),
        values: vec![node.to_owned()],
    };
    let term = NodeSelectorTerm {
        match_expressions: vec![is_there],
        ..NodeSelectorTerm::default()
    };
    let modes = claim.spec.as_ref().map(|spec| spec.access_modes.clone());
    let mode = claim.spec.as_ref().map(|spec| spec.volume_mode.clone());
    PersistentVolume {
        spec: Some(PersistentVolumeSpec {
            capacity: requested_size(claim),
            access_modes: modes.unwrap_or_default(),
            persistent_volume_reclaim_policy: class.reclaim_policy.clone(),
            storage_class_name: class
                .metadata
                .as_ref()
                .map(|meta| meta.name.clone())
                .unwrap_or_default(),
            source: Some(Source::Local(LocalVolumeSource {
                path: provisioned_path(&uid),
                fs_type: None,
            })),
            node_affinity: Some(VolumeNodeAffinity {
                required: Some(NodeSelector {
                    node_selector_terms: vec![term],
                }),
            }),
            volume_mode: mode.unwrap_or_default(),
            claim_ref: None, // set at binding
            mount_options: Vec::new(),
            volume_attributes_class_name: None,
        }),
        metadata: Some(ObjectMeta {
            name: format!("pvc-{claim_uid}"),
            uid,
            creation_timestamp: Some(time),
            generation: 1,
            ..ObjectMeta::default()
        }),
        status: Some(PersistentVolumeStatus {
            image: storage_class::is_image_backed(class),
            made: existing.is_some(),
            ..PersistentVolumeStatus::default()
        }),
        ..PersistentVolume::default()
    }
}
