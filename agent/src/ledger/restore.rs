//! Puts back the entries of a running pod that the ledger has lost.

use proto::Message;
use proto::v1::Pod;
use redb::ReadableTable;

use super::allocate::UsedResources;
use super::{Ledger, LedgerError, PODS, RECORDS, SLOTS, SLOTS_NAME, Slot, scan_slots, to_json};

impl Ledger {
    /// Records the user ids, address and categories that a running pod already uses. Returns false and changes nothing if
    /// another pod holds one of them.
    pub(crate) fn restore_slot(&self, uid: &str, slot: &Slot) -> Result<bool, LedgerError> {
        let transaction = self.database.begin_write()?;
        {
            let mut slots = transaction.open_table(SLOTS)?;
            let mut taken = UsedResources::default();
            scan_slots(&slots, uid, &mut taken)?;
            if taken.overlaps(slot) {
                return Ok(false);
            }
            slots.insert(uid, &*to_json(SLOTS_NAME, slot)?)?;
        }
        transaction.commit()?;
        Ok(true)
    }

    /// Stores a running pod and its actor's record in one transaction. Keeps a pod entry that exists. Returns whether the pod
    /// entry was missing.
    pub(crate) fn restore_pod(
        &self,
        uid: &str,
        pod: &Pod,
        record: Option<&[u8]>,
    ) -> Result<bool, LedgerError> {
        let transaction = self.database.begin_write()?;
        let mut pods = transaction.open_table(PODS)?;
        let is_missing = pods.get(uid)?.is_none();
        if is_missing {
            pods.insert(uid, &*pod.encode_to_vec())?;
        }
        drop(pods);
        if let Some(record) = record {
            transaction.open_table(RECORDS)?.insert(uid, record)?;
        }
        transaction.commit()?;
        Ok(is_missing)
    }
}
