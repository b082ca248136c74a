//! Moves a bound CSI volume to another claim, for volume populators.
//!
//! A populator fills a volume through a temporary claim in its own namespace, writes the user's claim into the volume's `claimRef`, and waits
//! until the temporary claim is `Lost` (kubernetes-csi/lib-volume-populator, populator-machinery). Only a write to the PersistentVolume
//! starts the move, and tenants have no such permission.

use model::kinds::persistent_volume_claim::requested_bytes;
use model::{Kind, csi, object};
use proto::v1::{Object, PersistentVolume, PersistentVolumeClaim};

use super::claim_ref_of;
use crate::apply::{ApplyContext, Rejection, RejectionReason, reject};
use crate::key::ObjectKey;
use crate::kinds::storage::binding_options::mismatched_field;
use crate::kinds::storage::{LOST, capacity_bytes, is_bound};

impl ApplyContext {
    /// Returns whether a write moves a volume to another claim. Rejects a move that is not safe.
    pub(super) fn check_rebinding(&self, new: &Object, before: &PersistentVolume) -> Result<bool, Rejection> {
        let Some(volume) = object::of::<PersistentVolume>(new) else {
            return Ok(false);
        };
        let Some((source, target)) = self.claims_of_rebinding(before, volume) else {
            return Ok(false);
        };
        let spec = target.spec.clone().unwrap_or_default();
        let modes = volume.spec.as_ref().map_or(&[][..], |spec| &spec.access_modes);
        let is_terminating = target
            .metadata
            .iter()
            .chain(&volume.metadata)
            .any(|it| it.deletion_timestamp.is_some());
        let problem = if let Some(pod) = self.state.users_of_claim(source).first() {
            format!("{pod} uses the volume")
        } else if is_terminating {
            "the volume or the new claim is being deleted".to_owned()
        } else if !spec.volume_name.is_empty()
            || (spec.data_source.is_none() && spec.data_source_ref.is_none())
        {
            "the new claim must have a data source and no volumeName".to_owned()
        } else if let Some(field) = mismatched_field(volume, target) {
            format!("the new claim has a different {field}")
        } else if requested_bytes(&spec).unwrap_or(0) > capacity_bytes(volume)
            || !spec.access_modes.iter().all(|it| modes.contains(it))
        {
            "the volume lacks the size or the access modes of the new claim".to_owned()
        } else {
            return Ok(true);
        };
        reject(
            RejectionReason::Conflict,
            format!(
                "the claimRef of {} cannot change: {problem}",
                object::display(new)
            ),
        )
    }

    /// Updates both claims after a volume was stored with the `claimRef` that [`Self::check_rebinding`] accepted.
    pub(in crate::apply) fn finish_rebinding(&mut self, key: &ObjectKey, old: &Object) {
        let Some(before) = object::of::<PersistentVolume>(old) else {
            return;
        };
        let Some(volume) = self.state.volume(key.name()) else {
            return;
        };
        let Some((source, target)) = self.claims_of_rebinding(before, volume) else {
            return;
        };
        let (mut source, target, volume) = (source.clone(), target.clone(), volume.clone());
        let status = source.status.get_or_insert_default();
        LOST.clone_into(&mut status.phase);
        status.access_modes.clear();
        status.capacity.clear();
        let owner = claim_ref_of(before);
        self.store(
            ObjectKey::new(Kind::PersistentVolumeClaim, &owner.namespace, &owner.name),
            object::from(source),
        );
        self.store_binding(target, volume);
    }

    /// Returns the old and the new claim, if the `claimRef` of a bound CSI volume changes to the name and the uid of another existing claim.
    fn claims_of_rebinding(
        &self,
        before: &PersistentVolume,
        after: &PersistentVolume,
    ) -> Option<(&PersistentVolumeClaim, &PersistentVolumeClaim)> {
        let owners = [before, after].map(claim_ref_of);
        if csi::source(before).is_none() || !is_bound(before) || owners[0].uid == owners[1].uid {
            return None;
        }
        let [source, target] = owners.map(|owner| {
            let claim = self.state.claim(&owner.namespace, &owner.name)?;
            (claim.metadata.as_ref()?.uid == owner.uid).then_some(claim)
        });
        source.zip(target)
    }
}
