//! Finds the volumes that a claim can be bound to: existing ones that match, or one that its StorageClass provisions.

use std::collections::BTreeSet;

use model::kinds::persistent_volume::is_provisioned;
use model::kinds::persistent_volume_claim::{STORAGE, requested_bytes};
use model::kinds::storage_class::{
    IMPLIED_NAME, implied_class, is_default, is_external, is_immediate, provisions_volumes,
};
use model::selector::Labels;
use model::{Kind, csi, quantity};
use proto::Feature;
use proto::v1::{PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec, StorageClass};

use super::external::{self, Provisioning};
use super::index::VolumePool;
use super::reattach::OrphanedVolume;
use super::{ClaimError, LOST, is_bound};
use crate::key::ObjectKey;
use crate::record::millis;
use crate::store::State;

/// Most StorageClasses that a message lists.
const LISTED_CLASSES_MAX: usize = 8;

/// The ways to bind a claim; there is always at least one.
pub struct BindingOptions<'a> {
    /// Matching volumes, best first. For a bound claim, only its volume.
    pub candidates: Vec<&'a PersistentVolume>,
    /// The claim is already bound.
    pub is_bound: bool,
    /// The class that provisions a volume if no existing one can be used.
    pub class: Option<&'a StorageClass>,
    /// The class whose external provisioner creates a volume after the scheduler has selected a node. There are no candidates then.
    pub external_class: Option<&'a StorageClass>,
    /// Existing data of the claim. The class creates the PersistentVolume for this data instead of provisioning an empty one.
    pub orphan: Option<OrphanedVolume<'a>>,
    /// The claim is bound without waiting for a pod.
    pub is_immediate: bool,
}

impl BindingOptions<'_> {
    /// Returns the nodes on which pods can use the claim; `None` for all nodes.
    pub(crate) fn nodes(&self, state: &State) -> Option<BTreeSet<String>> {
        if let Some(orphan) = self.orphan {
            return Some([orphan.node.to_owned()].into());
        }
        let mut all = match self.class.or(self.external_class) {
            Some(class) => state.allowed_nodes(class)?,
            None => BTreeSet::new(),
        };
        for volume in &self.candidates {
            all.extend(state.volume_nodes(volume)?);
        }
        Some(all)
    }
}

impl State {
    /// Returns the ways to bind a claim, or the reason why it must wait.
    pub fn binding_options(&self, claim: &PersistentVolumeClaim) -> Result<BindingOptions<'_>, ClaimError> {
        let of = |volume, is_bound| BindingOptions {
            candidates: vec![volume],
            is_bound,
            class: None,
            external_class: None,
            orphan: None,
            is_immediate: true,
        };
        if let Some(volume) = self.bound_volume(claim) {
            return Ok(of(volume, true));
        }
        let none = PersistentVolumeClaimSpec::default();
        let spec = claim.spec.as_ref().unwrap_or(&none);
        if !spec.volume_name.is_empty() {
            return Ok(of(
                self.requested_volume(claim, &spec.volume_name)
                    .map_err(ClaimError)?,
                false,
            ));
        }
        let class_name = self.class_name(spec).ok_or_else(|| {
            ClaimError("it names no storageClassName, and no class is the default".to_owned())
        })?;
        let class = self.storage_class(class_name);
        let mut there = self.matching_volumes(claim, spec, class_name);
        // A provisioned volume has no labels, so it cannot match a selector.
        let makes = class.filter(|class| provisions_volumes(class) && spec.selector.is_none());
        let unsupported = makes.and(csi::field_requiring_driver(spec));
        if let Some(field) = unsupported.filter(|_| there.is_empty()) {
            return Err(ClaimError(format!(
                "the built-in provisioner of the StorageClass {class_name} does not support its spec.{field}: use the class of a CSI driver"
            )));
        }
        let makes = makes.filter(|_| unsupported.is_none());
        let external = class.filter(|class| is_external(class));
        let external_class = match external
            .filter(|_| there.is_empty())
            .map(|class| self.provisioning_step(claim, class))
        {
            Some(Provisioning::NeedsVolume(class)) => {
                return Err(ClaimError(external::waiting_reason(class)));
            }
            Some(Provisioning::NeedsNode(class)) => Some(class),
            None => None,
        };
        if there.is_empty() {
            let Some(provisioning) = makes.or(external_class) else {
                return Err(ClaimError(self.no_volume_reason(class_name, class)));
            };
            if self
                .allowed_nodes(provisioning)
                .is_some_and(|nodes| nodes.is_empty())
            {
                return Err(ClaimError(format!(
                    "no node matches the allowedTopologies of the StorageClass {class_name}"
                )));
            }
        }
        // A PersistentVolume whose claimRef names the claim is an administrator's choice, and takes precedence.
        let is_reserved = there.first().is_some_and(|volume| {
            let spec = volume.spec.as_ref();
            spec.is_some_and(|spec| spec.claim_ref.is_some())
        });
        let orphan = match makes {
            Some(_) if !is_reserved => self.orphan_for(claim).map_err(ClaimError)?,
            _ => None,
        };
        if orphan.is_some() {
            there.clear();
        }
        Ok(BindingOptions {
            candidates: there,
            is_bound: false,
            class: makes,
            external_class,
            orphan,
            // An external provisioner has created the reserved volume for the node of a waiting pod.
            is_immediate: class.is_none_or(is_immediate) || (is_reserved && external.is_some()),
        })
    }

    /// Returns the next step if a claim needs a volume from an external provisioner.
    pub fn external_provisioning(&self, claim: &PersistentVolumeClaim) -> Option<Provisioning<'_>> {
        let spec = claim.spec.as_ref().filter(|spec| spec.volume_name.is_empty())?;
        let name = self.class_name(spec)?;
        let class = self.storage_class(name).filter(|class| is_external(class))?;
        let has_volume = !self.matching_volumes(claim, spec, name).is_empty();
        (!has_volume).then(|| self.provisioning_step(claim, class))
    }

    /// Returns the class that a claim without a class gets when it is bound: that of the volume in its `volumeName`, or the default.
    pub fn class_at_binding(&self, volume_name: &str) -> Option<&str> {
        let volume = self.volume(volume_name).and_then(|volume| volume.spec.as_ref());
        volume
            .map(|spec| spec.storage_class_name.as_str())
            .or_else(|| self.default_storage_class())
    }

    /// Returns the StorageClass that a claim names, or the default class.
    pub fn class_of(&self, claim: &PersistentVolumeClaim) -> Option<&StorageClass> {
        self.storage_class(self.class_name(claim.spec.as_ref()?)?)
    }

    fn class_name<'a>(&'a self, spec: &'a PersistentVolumeClaimSpec) -> Option<&'a str> {
        let named = spec.storage_class_name.as_deref();
        named.or_else(|| self.default_storage_class())
    }

    /// Whether the claim of a volume may be expanded. A deleted class allows that only for a volume of the built-in provisioner.
    pub fn allows_expansion(&self, volume: &PersistentVolume) -> bool {
        let class = volume
            .spec
            .as_ref()
            .and_then(|spec| self.storage_class(&spec.storage_class_name));
        match csi::source(volume) {
            Some(_) => class.is_some_and(|class| class.allow_volume_expansion),
            None => is_provisioned(volume) && class.is_none_or(|class| class.allow_volume_expansion),
        }
    }

    fn storage_class(&self, name: &str) -> Option<&StorageClass> {
        match self.records.get(&ObjectKey::new(Kind::StorageClass, "", name)) {
            Some(record) => record.typed(),
            None => (name == IMPLIED_NAME && self.supports(Feature::ImpliedStorageClass)).then(implied_class),
        }
    }

    fn storage_classes(&self) -> impl Iterator<Item = &StorageClass> {
        let classes = self.entries(Kind::StorageClass, None, None);
        classes.filter_map(|(_, record)| record.typed())
    }

    /// Returns the default StorageClass. Of several the newest wins, as in Kubernetes.
    fn default_storage_class(&self) -> Option<&str> {
        let defaults = self.storage_classes().filter(|class| is_default(class));
        let metas = defaults.filter_map(|class| class.metadata.as_ref());
        let newest = metas.max_by_key(|meta| millis(meta.creation_timestamp.as_ref()));
        newest.map(|meta| meta.name.as_str())
    }

    /// Returns the volume in a claim's `volumeName`, if it is available.
    fn requested_volume(
        &self,
        claim: &PersistentVolumeClaim,
        name: &str,
    ) -> Result<&PersistentVolume, String> {
        let Some(volume) = self.volume(name) else {
            return Err(format!("there is no volume {name}"));
        };
        // The volume has had another owner since, whose data the claim must not get.
        if csi::source(volume).is_some() && claim.status.as_ref().is_some_and(|status| status.phase == LOST) {
            return Err(format!(
                "its volume {name} was given to another claim: delete this claim"
            ));
        }
        let phase = volume.status.as_ref().map_or("", |status| &status.phase);
        let meta = volume.metadata.as_ref();
        if meta.is_some_and(|meta| meta.deletion_timestamp.is_some()) {
            return Err(format!("the volume {name} is being removed"));
        }
        if is_bound(volume) {
            return Err(format!("another claim has the volume {name}"));
        }
        if phase != "Available" || !is_free(volume, claim) {
            return Err(format!(
                "the volume {name} is reserved for another claim: remove its spec.claimRef to reuse its data"
            ));
        }
        if let Some(field) = mismatched_field(volume, claim) {
            return Err(format!("the volume {name} has a different {field}"));
        }
        Ok(volume)
    }

    /// Returns the matching volumes: those reserved for the claim first, then by ascending size.
    fn matching_volumes(
        &self,
        claim: &PersistentVolumeClaim,
        spec: &PersistentVolumeClaimSpec,
        class: &str,
    ) -> Vec<&PersistentVolume> {
        let labels = spec
            .selector
            .as_ref()
            .map(|selector| Labels::from_selector(selector).ok());
        let wanted = requested_bytes(spec).unwrap_or(0);
        // Only a volume that was created for such a claim has the requested data.
        let has_data_source = spec.data_source.is_some() || spec.data_source_ref.is_some();
        let reserved = claim
            .metadata
            .iter()
            .map(|it| VolumePool::Reserved(it.namespace.as_str().into(), it.name.as_str().into()));
        let pools = reserved.chain([VolumePool::Class(class.into())]);
        let keys = pools.flat_map(|pool| self.indices.storage.available_volumes.get(pool));
        let volumes = keys.filter_map(|key| self.records.get(key)?.typed::<PersistentVolume>());
        let fitting = volumes.filter_map(|volume| {
            let (of, meta) = (volume.spec.as_ref()?, volume.metadata.as_ref()?);
            let size = quantity::from_proto(of.capacity.get(STORAGE)?).ok()?.bytes();
            let is_selected = match &labels {
                None => true,
                Some(labels) => labels.as_ref().is_some_and(|labels| labels.matches(&meta.labels)),
            };
            // Kubernetes, component-helpers, `FindMatchingVolume`. `is_free` checks that the reference names this claim.
            let is_prebound = of.claim_ref.is_some() && self.supports(Feature::PreboundVolumes);
            let fits = meta.deletion_timestamp.is_none()
                && (is_prebound || of.storage_class_name == class && is_selected)
                && size >= wanted
                && spec
                    .access_modes
                    .iter()
                    .all(|mode| of.access_modes.contains(mode))
                && mismatched_field(volume, claim).is_none()
                && (of.claim_ref.is_some() || !has_data_source)
                && is_free(volume, claim);
            fits.then_some(((of.claim_ref.is_none(), size, &meta.name), volume))
        });
        let mut fitting: Vec<_> = fitting.collect();
        fitting.sort_unstable_by_key(|(rank, _)| *rank);
        fitting.into_iter().map(|(_, volume)| volume).collect()
    }

    /// Explains why a claim of this class gets no volume.
    fn no_volume_reason(&self, name: &str, class: Option<&StorageClass>) -> String {
        match class {
            Some(_) => format!(
                "no free PersistentVolume of the class {name} is large enough, and the class does not provision volumes"
            ),
            None if name.is_empty() => {
                "no free PersistentVolume without a class is large enough: omit storageClassName to provision one"
                    .to_owned()
            }
            None => {
                let names = self.storage_classes().filter_map(|class| Some(class.metadata.as_ref()?.name.as_str()));
                let names: Vec<&str> = names.take(LISTED_CLASSES_MAX).collect();
                format!(
                    "there is no StorageClass {name}, only {}: `ctl create storageclass {name}` creates it",
                    names.join(", ")
                )
            }
        }
    }
}

/// Returns a field that must be equal in a volume and its claim, but differs.
pub(crate) fn mismatched_field(
    volume: &PersistentVolume,
    claim: &PersistentVolumeClaim,
) -> Option<&'static str> {
    let (volume, claim) = (volume.spec.as_ref()?, claim.spec.as_ref()?);
    if (volume.volume_mode == csi::BLOCK) != (claim.volume_mode == csi::BLOCK) {
        return Some("volumeMode");
    }
    (volume.volume_attributes_class_name() != claim.volume_attributes_class_name())
        .then_some("volumeAttributesClassName")
}

/// Whether a volume is unreserved, or reserved for this claim.
fn is_free(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let owner = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    let Some((owner, meta)) = owner.zip(claim.metadata.as_ref()) else {
        return owner.is_none();
    };
    let is_same = owner.namespace == meta.namespace && owner.name == meta.name;
    is_same && (owner.uid.is_empty() || owner.uid == meta.uid)
}
