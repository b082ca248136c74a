//! The rules for a PersistentVolumeClaim that depend on whether its volume belongs to a CSI driver.

use model::kinds::persistent_volume_claim::{STORAGE, requested_bytes};
use model::validate::{Cause, FieldError};
use model::{csi, object, quantity};
use proto::v1::{Object, PersistentVolumeClaim};
use state::State;

/// Returns the stored claim with the capacity of a status write, if its volume belongs to a CSI driver. The driver's resizer reports
/// the capacity of such a claim, whereas that of any other claim is a protected field.
pub(super) fn with_reported_capacity(state: &State, live: &Object, given: &Object) -> Option<Object> {
    let claim = object::of::<PersistentVolumeClaim>(live)?;
    csi::source(state.bound_volume(claim)?)?;
    let status = object::of::<PersistentVolumeClaim>(given)?.status.as_ref()?;
    let size = status.capacity.get(STORAGE)?;
    quantity::from_proto(size)
        .ok()
        .filter(|size| !size.is_negative())?;
    let mut claim = claim.clone();
    claim
        .status
        .as_mut()?
        .capacity
        .insert(STORAGE.to_owned(), size.clone());
    Some(object::from(claim))
}

pub(super) fn check_update(state: &State, live: &Object, wanted: &Object) -> Option<FieldError> {
    let claim = object::of::<PersistentVolumeClaim>(live)?;
    let old = claim.spec.as_ref()?;
    let wanted = object::of::<PersistentVolumeClaim>(wanted)?;
    let new = wanted.spec.as_ref()?;
    let changes_attributes = new.volume_attributes_class_name() != old.volume_attributes_class_name();
    if let Some(volume) = state.bound_volume(claim) {
        let message = "needs a volume of a CSI driver: remove it";
        return (changes_attributes && csi::source(volume).is_none())
            .then(|| FieldError::with_cause(Cause::Forbidden, "spec.volumeAttributesClassName", message));
    }
    // The driver may already be creating the volume. A smaller request or another class would then evade the namespace's quota.
    let class = state.class_of(claim)?;
    let driver = &class.provisioner;
    state.csi_driver(driver)?;
    let has_changed = changes_attributes
        || state.class_of(wanted) != Some(class)
        || new.access_modes != old.access_modes
        || requested_bytes(new) != requested_bytes(old);
    let message = format!(
        "cannot change until the CSI driver {driver} has provisioned the volume: wait, or delete the claim and create it again"
    );
    has_changed.then(|| FieldError::with_cause(Cause::Forbidden, "spec", message))
}
