//! The finalizers that show the deletion protection of claims, volumes and VolumeAttributesClasses.
//!
//! The names are Kubernetes' (plugin/pkg/admission/storage/storageobjectinuseprotection). The protection itself does not depend on them:
//! apply rejects the removal of an object that is in use, even if the object predates its finalizer or a client has removed it.

use model::{Kind, object};
use proto::Feature;
use proto::v1::{Object, PersistentVolume, PersistentVolumeClaim};

use crate::key::ObjectKey;
use crate::store::State;

impl State {
    /// Returns the finalizer that the cluster maintains on objects of this kind.
    pub fn protection_finalizer(&self, kind: Kind) -> Option<&'static str> {
        let name = match kind {
            Kind::PersistentVolumeClaim => "kubernetes.io/pvc-protection",
            Kind::PersistentVolume => "kubernetes.io/pv-protection",
            Kind::VolumeAttributesClass => "kubernetes.io/vac-protection",
            _ => return None,
        };
        self.supports(Feature::ProtectionFinalizers).then_some(name)
    }

    /// Returns an object's finalizers without the protection finalizer.
    pub fn foreign_finalizers(&self, kind: Kind, finalizers: &[String]) -> Vec<String> {
        let own = self.protection_finalizer(kind);
        finalizers
            .iter()
            .filter(|name| Some(name.as_str()) != own)
            .cloned()
            .collect()
    }

    /// Returns a claim or a volume that blocks the deletion of a VolumeAttributesClass.
    pub fn attributes_class_user(&self, name: &str) -> Option<&ObjectKey> {
        self.indices
            .storage
            .users_by_attributes_class
            .get(name.into())
            .next()
    }

    /// Adds the protection finalizer to an object that is not terminating.
    pub(crate) fn add_protection(&self, kind: Kind, object: &mut Object) {
        let Some(name) = self.protection_finalizer(kind) else {
            return;
        };
        let meta = object::meta_mut(object);
        if meta.deletion_timestamp.is_none() && !meta.finalizers.iter().any(|it| it == name) {
            meta.finalizers.push(name.to_owned());
        }
    }

    /// Keeps the protection finalizer of a stored object that is not terminating, if its replacement omits the finalizer.
    pub fn keep_protection(&self, new: &mut Object, stored: &Object) {
        let (kind, meta) = (object::kind(stored), object::meta(stored));
        let Some(name) = self.protection_finalizer(kind) else {
            return;
        };
        if meta.deletion_timestamp.is_none() && meta.finalizers.iter().any(|it| it == name) {
            self.add_protection(kind, new);
        }
    }
}

/// Returns the VolumeAttributesClasses that a claim or a volume uses (Kubernetes, pkg/controller/volume/vacprotection).
pub fn attributes_classes(object: &Object) -> impl Iterator<Item = &str> {
    let claim = object::of::<PersistentVolumeClaim>(object);
    let status = claim.and_then(|claim| claim.status.as_ref());
    let names = [
        object::of::<PersistentVolume>(object)
            .and_then(|it| it.spec.as_ref()?.volume_attributes_class_name.as_deref()),
        claim.and_then(|it| it.spec.as_ref()?.volume_attributes_class_name.as_deref()),
        status.and_then(|it| it.current_volume_attributes_class_name.as_deref()),
        status.and_then(|it| {
            Some(
                it.modify_volume_status
                    .as_ref()?
                    .target_volume_attributes_class_name
                    .as_str(),
            )
        }),
    ];
    names.into_iter().flatten().filter(|name| !name.is_empty())
}
