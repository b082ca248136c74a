//! The ledger's record of each volume's state. The volumes' directories alone are not enough, because another disk may be mounted in their
//! place.

use redb::{ReadableDatabase, ReadableTable, WriteTransaction};

use super::{Ledger, LedgerError, VOLUMES};

/// The state of a volume whose directory may be missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumeState {
    /// The volume was created on this node and must never be recreated.
    Created,
    /// The volume's deletion was ordered while its disk was not mounted. It is deleted when the disk is back.
    PendingRemoval,
    /// The volume was created before the node joined its present cluster, and no pod of this cluster has used it.
    Inherited,
}

impl VolumeState {
    fn bytes(self) -> &'static [u8] {
        match self {
            Self::Created => b"",
            Self::PendingRemoval => b"to remove",
            Self::Inherited => b"inherited",
        }
    }
}

impl Ledger {
    /// Stores the state of a volume.
    pub fn set_volume_state(&self, uid: &str, note: VolumeState) -> Result<(), LedgerError> {
        if self.volume_state(uid)? == Some(note) {
            return Ok(()); // nothing to sync
        }
        let transaction = self.database.begin_write()?;
        transaction.open_table(VOLUMES)?.insert(uid, note.bytes())?;
        Ok(transaction.commit()?)
    }

    /// Returns the stored state of a volume.
    pub fn volume_state(&self, uid: &str) -> Result<Option<VolumeState>, LedgerError> {
        let bytes = self.read(VOLUMES, uid)?;
        // A damaged entry still proves that the volume existed.
        Ok(bytes.map(|bytes| {
            let mut notes = [VolumeState::PendingRemoval, VolumeState::Inherited].into_iter();
            notes
                .find(|note| note.bytes() == bytes)
                .unwrap_or(VolumeState::Created)
        }))
    }

    /// Removes the stored state of a volume whose data was deleted.
    pub fn remove_volume_state(&self, uid: &str) -> Result<(), LedgerError> {
        if self.volume_state(uid)?.is_none() {
            return Ok(()); // nothing to sync
        }
        let transaction = self.database.begin_write()?;
        transaction.open_table(VOLUMES)?.remove(uid)?;
        Ok(transaction.commit()?)
    }

    /// Volumes that are to be removed once their disk is back.
    pub fn volumes_to_remove(&self) -> Result<Vec<String>, LedgerError> {
        let transaction = self.database.begin_read()?;
        let mut uids = Vec::new();
        for entry in transaction.open_table(VOLUMES)?.iter()? {
            let (uid, note) = entry?;
            if note.value() == VolumeState::PendingRemoval.bytes() {
                uids.push(uid.value().to_owned());
            }
        }
        Ok(uids)
    }
}

/// Marks all volumes as inherited, except those that are to be removed.
pub(super) fn mark_inherited(transaction: &WriteTransaction) -> Result<(), LedgerError> {
    let mut volumes = transaction.open_table(VOLUMES)?;
    let mut uids = Vec::new();
    for entry in volumes.iter()? {
        let (uid, note) = entry?;
        if note.value() == VolumeState::Created.bytes() {
            uids.push(uid.value().to_owned());
        }
    }
    for uid in uids {
        volumes.insert(&*uid, VolumeState::Inherited.bytes())?;
    }
    Ok(())
}
