//! Finds the volumes that predate the node's membership in its cluster, for example after a restore from a backup.
//!
//! The node reports their claims, so that the controller can reattach them. A volume that this cluster has used is never offered:
//! a new claim must not receive the retained data of a deleted claim with the same name.

use std::collections::BTreeMap;

use proto::v1::NodeVolume;

use super::metadata::VolumeMetadata;
use super::{VolumeStore, is_uid, list_directory, lock_ignoring_poison};
use crate::ledger::{Ledger, VolumeState};

/// The total size of the claim names in one node status, which is dropped whole above 64 KiB. Volumes beyond the limit are offered
/// after others have been reattached.
const CLAIM_BYTES_MAX: usize = 16 << 10;

impl VolumeStore {
    /// Updates the list of inherited volumes from the disk and the ledger.
    pub(crate) fn find_inherited(&self, ledger: &Ledger) {
        let _turn = lock_ignoring_poison(&self.operation_lock); // a volume that is being created has no state yet
        let uids = list_directory(&self.directory).unwrap_or_default(); // `statuses` logs the error
        let is_inherited = |uid: &String| match ledger.volume_state(uid) {
            Ok(note) => matches!(note, None | Some(VolumeState::Inherited)),
            Err(error) => {
                tracing::warn!(uid, %error, "failed to read the note of a volume");
                false
            }
        };
        let inherited = uids.into_iter().filter(|name| is_uid(name)).filter(is_inherited);
        let with_claim = |uid: String| {
            let claim = VolumeMetadata::read(&self.directory.join(&uid)).claim;
            (uid, claim)
        };
        let claims: BTreeMap<String, String> = inherited.map(with_claim).collect();
        let mut known = lock_ignoring_poison(&self.inherited);
        if *known != claims {
            *known = claims;
            self.changed.notify_one();
        }
    }

    /// Sets the claim of each inherited volume in a node status.
    pub(super) fn add_inherited_claims(&self, volumes: &mut [NodeVolume]) {
        let inherited = lock_ignoring_poison(&self.inherited);
        let mut bytes = 0;
        for volume in volumes {
            let Some(claim) = inherited.get(&volume.uid) else {
                continue;
            };
            bytes += claim.len();
            if bytes > CLAIM_BYTES_MAX {
                return;
            }
            volume.claim.clone_from(claim);
        }
    }
}
