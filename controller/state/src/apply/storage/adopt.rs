//! Binds a claim to the CSI volume that a restore has filled through a temporary claim.

use model::kinds::persistent_volume::RETAIN;
use model::{Kind, csi, object};
use proto::state::v1::{AdoptVolume, ReplaceVolume};
use proto::v1::PersistentVolume;

use super::RELEASED;
use crate::apply::{ApplyContext, Rejection, RejectionReason, reject};
use crate::key::ObjectKey;

impl ApplyContext {
    pub(super) fn adopt_volume(
        &mut self,
        replace: &ReplaceVolume,
        adoption: &AdoptVolume,
    ) -> Result<(), Rejection> {
        let (key, mut claim) = self.replaceable_claim(replace)?;
        let conflict = |why: &str| reject(RejectionReason::Conflict, format!("{key}: {why}"));
        let temporary = self.state.claim(key.namespace(), &adoption.temporary_claim);
        let filled = temporary
            .and_then(|it| self.state.bound_volume(it))
            .filter(|volume| {
                csi_uid(volume) == Some(replace.volume_uid.as_str())
                    && volume
                        .metadata
                        .iter()
                        .all(|meta| meta.deletion_timestamp.is_none())
            });
        let Some((temporary, mut volume)) = temporary.zip(filled.cloned()) else {
            return conflict("its new volume was deleted");
        };
        let previous = self.state.bound_volume(&claim).cloned();
        if previous.as_ref().map_or(Some(""), csi_uid) != Some(adoption.previous_volume_uid.as_str())
            || self.state.staged_volume(&claim).is_some()
        {
            return conflict("it has another volume now");
        }
        if let Some(pod) = [&claim, temporary]
            .into_iter()
            .find_map(|it| self.state.users_of_claim(it).pop())
        {
            return conflict(&format!("{pod} uses its previous or its new volume"));
        }
        // The progress of an expansion concerned the previous volume.
        claim.status.clone_from(&temporary.status);
        // These annotations name the volume's provisioner and its selected node.
        let annotations = temporary
            .metadata
            .iter()
            .flat_map(|meta| meta.annotations.clone());
        let provisioning = annotations.filter(|(name, _)| name.starts_with("volume.kubernetes.io/"));
        claim
            .metadata
            .get_or_insert_default()
            .annotations
            .extend(provisioning);
        self.erase(&ObjectKey::new(
            Kind::PersistentVolumeClaim,
            key.namespace(),
            &adoption.temporary_claim,
        ));
        if let Some(mut previous) = previous {
            // An administrator may have protected the claim's data, although its class has the policy `Delete`.
            if previous
                .spec
                .iter()
                .any(|spec| spec.persistent_volume_reclaim_policy == RETAIN)
            {
                let spec = volume.spec.get_or_insert_default();
                RETAIN.clone_into(&mut spec.persistent_volume_reclaim_policy);
            }
            // Its provisioner applies the reclaim policy.
            RELEASED.clone_into(&mut previous.status.get_or_insert_default().phase);
            let released = object::from(previous);
            self.store(
                ObjectKey::new(Kind::PersistentVolume, "", &object::meta(&released).name),
                released,
            );
        }
        let status = volume.status.get_or_insert_default();
        status.lineage.clone_from(&replace.volume_uid);
        status.ancestors.clone_from(&adoption.ancestors);
        self.store_binding(claim, volume);
        Ok(())
    }
}

/// Returns `None` for a volume without a CSI driver.
fn csi_uid(volume: &PersistentVolume) -> Option<&str> {
    csi::source(volume)
        .and(volume.metadata.as_ref())
        .map(|meta| meta.uid.as_str())
}
