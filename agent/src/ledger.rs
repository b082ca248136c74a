//! The agent's durable state: the node's desired state, and the resources that its pods hold.
//!
//! The ledger is one file, which is synced before the agent acts on a change. A second process cannot open it. From `allocate` to
//! `release_slot` or `release`, a user id range, an address or a pair of SELinux categories has at most one holder, also across crashes.
//! Each ledger claims its own partition of the machine's ranges and pairs (`partition`), so two agents on one machine never allocate the
//! same one.
//!
//! The file is verified when it is opened (`integrity`), and a damaged file is rebuilt (`pod::state::recover`). An entry that cannot be
//! decoded is skipped until a controller sends it again.

mod allocate;
mod change;
mod integrity;
mod partition;
mod restore;
mod volume;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::Path;

use proto::Message;
use proto::v1::{ConfigMap, ObjectMeta, Pod};
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction};
use rpc::v1::{Desired, Item, Peer};
use runtime::spec::IdRange;
use serde::{Deserialize, Serialize};

pub use allocate::SlotRequest;
pub(crate) use change::key_of;
pub use change::{Change, ItemChanges};
pub use integrity::Damage;
pub use partition::{CLAIMS_DIR, ClaimError};
pub use volume::VolumeState;

use self::allocate::{Pool, UsedResources};
use crate::cluster::ClusterSettings;

/// Single values by name.
const VALUES: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("values");
/// Desired pods by uid.
const PODS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("pods");
/// ConfigMaps by NAMESPACE/NAME.
const CONFIG_MAPS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("config-maps");
/// Items by key.
const ITEMS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("items");
/// The slots of pods, by uid.
const SLOTS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("slots");
/// The `VolumeState` of each volume, by uid.
const VOLUMES: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("volumes");
/// The record that each pod's actor stores, by the pod's uid.
const RECORDS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("records");

const REVISION: &str = "revision";
const CLUSTER_SETTINGS: &str = "facts";
const PEERS: &str = "peers";
const ITEMS_REVISION: &str = "items";
const PARTITION: &str = "part";
const CLUSTER: &str = "cluster";
/// The last allocated address. The next search starts after it.
const LAST_ADDRESS: &str = "address";

/// A failed ledger operation. It has changed nothing.
#[derive(Debug, thiserror::Error)]
pub enum LedgerError {
    /// Another process has the ledger open.
    #[error("{path} is in use: another agent runs with this data directory")]
    InUse {
        /// The file.
        path: String,
    },
    /// A damaged file could not be renamed.
    #[error(
        "{path} is damaged and cannot be renamed: remove it, and the agent rebuilds it at its next start"
    )]
    SetAside {
        /// The file.
        path: String,
        /// The cause.
        source: std::io::Error,
    },
    /// A database or I/O error.
    #[error("the ledger failed")]
    Database(#[source] Box<redb::Error>),
    /// An entry cannot be encoded or decoded.
    #[error("the ledger's {what} is damaged: {reason}")]
    Damaged {
        /// The entry's name.
        what: String,
        /// The decoding error.
        reason: String,
    },
    /// No partition of the machine's ids could be claimed.
    #[error("failed to claim user ids")]
    Claim(#[from] ClaimError),
    /// A resource is exhausted.
    #[error("this node has no free {what} for another pod")]
    Exhausted {
        /// The resource's name.
        what: &'static str,
    },
    /// No controller has assigned the node's pod CIDR yet.
    #[error("this node has no pod CIDR yet: no controller has assigned one")]
    NoRange,
}

impl<E: Into<redb::Error>> From<E> for LedgerError {
    fn from(source: E) -> Self {
        Self::Database(Box::new(source.into()))
    }
}

/// The node resources that are allocated to one pod.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Slot {
    /// The pod's range of host user ids.
    pub ids: Option<IdRange>,
    /// The pod's IP address.
    pub address: Option<Ipv4Addr>,
    /// The pod's SELinux categories, the smaller one first.
    pub categories: Option<(u16, u16)>,
}

/// The items of a ledger.
#[derive(Clone, Debug, Default)]
pub struct StoredItems {
    /// The revision up to which all items were received.
    pub revision: u64,
    /// No item is damaged, and none was skipped by another version of the agent.
    pub is_complete: bool,
    /// The stored items.
    pub items: Vec<Item>,
}

/// The open ledger.
#[derive(Debug)]
pub struct Ledger {
    database: Database,
    pool: Pool,
    damage: Option<Damage>,
}

impl Ledger {
    /// Opens or creates the ledger. `claims` is the directory that all agents of the machine share.
    pub fn open(path: &Path, claims: &Path) -> Result<Self, LedgerError> {
        let (database, damage) = integrity::open(path)?;
        let transaction = database.begin_write()?;
        for table in [VALUES, PODS, CONFIG_MAPS, ITEMS, SLOTS, RECORDS, VOLUMES] {
            transaction.open_table(table)?;
        }
        let known = get_value(&transaction, PARTITION)?
            .map(|bytes| skip_if_damaged(decode_u64(&bytes, PARTITION)))
            .transpose()?;
        let known = known.flatten().and_then(|part| u32::try_from(part).ok());
        let part = partition::claim_partition(claims, path, known)?;
        put_value(&transaction, PARTITION, &u64::from(part).to_le_bytes())?;
        transaction.commit()?;
        Ok(Self {
            database,
            pool: Pool::for_partition(part),
            damage,
        })
    }

    /// The damage that `open` found, if it had to start with an empty file.
    pub fn damage(&self) -> Option<&Damage> {
        self.damage.as_ref()
    }

    /// Records the node's cluster. If the cluster has changed, this discards the previous desired state and marks the volumes as
    /// inherited. The slots stay, so that the previous pods are cleaned up.
    pub fn enter_cluster(&self, id: &str) -> Result<(), LedgerError> {
        let transaction = self.database.begin_write()?;
        let before = get_value(&transaction, CLUSTER)?;
        if before.as_deref() == Some(id.as_bytes()) {
            return Ok(());
        }
        if before.is_some() {
            for table in [PODS, CONFIG_MAPS, ITEMS] {
                transaction.open_table(table)?.retain(|_, _| false)?;
            }
            let mut values = transaction.open_table(VALUES)?;
            for name in [REVISION, CLUSTER_SETTINGS, PEERS, ITEMS_REVISION] {
                values.remove(name)?;
            }
            volume::mark_inherited(&transaction)?;
        }
        put_value(&transaction, CLUSTER, id.as_bytes())?;
        Ok(transaction.commit()?)
    }

    /// Returns the desired pods. A pod with a damaged entry has only its uid.
    pub fn pods(&self) -> Result<Vec<Pod>, LedgerError> {
        let pods = self.read_table_entries::<Pod>(PODS)?.into_iter();
        let whole = |uid: String, pod: Option<Pod>| {
            let own = |pod: &Pod| pod.metadata.as_ref().is_some_and(|meta| meta.uid == uid);
            pod.filter(own).unwrap_or_else(|| Pod {
                metadata: Some(ObjectMeta {
                    uid,
                    ..ObjectMeta::default()
                }),
                ..Pod::default()
            })
        };
        Ok(pods.map(|(uid, pod)| whole(uid, pod)).collect())
    }

    /// ConfigMaps of this node's pods, by NAMESPACE/NAME.
    pub fn config_maps(&self) -> Result<BTreeMap<String, ConfigMap>, LedgerError> {
        let maps = self.read_table_entries(CONFIG_MAPS)?.into_iter();
        Ok(maps.filter_map(|(key, map)| Some((key, map?))).collect())
    }

    /// The revision of the stored desired state.
    pub fn revision(&self) -> Result<u64, LedgerError> {
        let bytes = self.read_value(REVISION)?;
        let revision = bytes.map(|bytes| skip_if_damaged(decode_u64(&bytes, REVISION)));
        Ok(revision.transpose()?.flatten().unwrap_or_default())
    }

    /// The other nodes, as last received.
    pub fn peers(&self) -> Result<Vec<Peer>, LedgerError> {
        let Some(bytes) = self.read_value(PEERS)? else {
            return Ok(Vec::new());
        };
        let message = skip_if_damaged(decode::<Desired>(PEERS, &bytes))?;
        Ok(message.unwrap_or_default().peers)
    }

    /// The cluster-wide items, such as Services and NetworkPolicies.
    pub fn items(&self) -> Result<StoredItems, LedgerError> {
        let entries = self.read_table_entries::<Item>(ITEMS)?;
        let all = entries.len();
        let items: Vec<Item> = entries.into_iter().filter_map(|(_, item)| item).collect();
        let stored = self.read_value(ITEMS_REVISION)?;
        let stored = stored.map(|bytes| skip_if_damaged(from_json::<StoredRevision>(ITEMS_REVISION, &bytes)));
        let stored = stored.transpose()?.flatten();
        let same_version = stored
            .as_ref()
            .is_some_and(|stored| stored.schema_level == proto::SCHEMA_LEVEL);
        Ok(StoredItems {
            revision: stored.map_or(0, |stored| stored.revision),
            is_complete: same_version && items.len() == all,
            items,
        })
    }

    /// The cluster's address ranges and domain, as last received.
    pub fn cluster_settings(&self) -> Result<Option<ClusterSettings>, LedgerError> {
        let bytes = self.read_value(CLUSTER_SETTINGS)?;
        let facts = bytes.map(|bytes| skip_if_damaged(decode_cluster_settings(&bytes)));
        Ok(facts.transpose()?.flatten())
    }

    /// Stores the cluster's address ranges and domain.
    pub fn put_cluster_settings(&self, facts: &ClusterSettings) -> Result<(), LedgerError> {
        let stored = StoredClusterSettings {
            pod_range: facts.pod_range.to_string(),
            cluster_range: facts.cluster_range.to_string(),
            domain: facts.domain.clone(),
            service_range: facts.service_range.map(|range| range.to_string()),
        };
        let transaction = self.database.begin_write()?;
        put_value(
            &transaction,
            CLUSTER_SETTINGS,
            &to_json(CLUSTER_SETTINGS, &stored)?,
        )?;
        Ok(transaction.commit()?)
    }

    /// Allocates the wanted resources that a pod does not have yet. The pod keeps them until `release`.
    pub fn allocate(&self, uid: &str, want: SlotRequest) -> Result<Slot, LedgerError> {
        self.allocate_with(uid, want, BTreeSet::new(), None)
    }

    /// The user ids that a pod would get now.
    pub(crate) fn next_ids(&self, preferred: Option<IdRange>) -> Result<IdRange, LedgerError> {
        let mut taken = UsedResources::default();
        scan_slots(&self.database.begin_read()?.open_table(SLOTS)?, "", &mut taken)?;
        allocate::choose_ids(&taken, &self.pool, preferred)
    }

    /// Like `allocate`, but skips the `quarantined` addresses and uses the `preferred` ids if they are free.
    pub fn allocate_with(
        &self,
        uid: &str,
        want: SlotRequest,
        quarantined: BTreeSet<Ipv4Addr>,
        preferred: Option<IdRange>,
    ) -> Result<Slot, LedgerError> {
        let transaction = self.database.begin_write()?;
        let slot = {
            let mut slots = transaction.open_table(SLOTS)?;
            let mut taken = UsedResources::with_quarantined(quarantined);
            let have = scan_slots(&slots, uid, &mut taken)?;
            let range = match get_value(&transaction, CLUSTER_SETTINGS)? {
                Some(bytes) => skip_if_damaged(decode_cluster_settings(&bytes))?.map(|facts| facts.pod_range),
                None => None,
            };
            let last = get_value(&transaction, LAST_ADDRESS)?;
            let last = last.map(|bytes| skip_if_damaged(decode_u64(&bytes, LAST_ADDRESS)));
            let last = last.transpose()?.flatten().unwrap_or_default();
            let (slot, last) = allocate::allocate(
                have,
                want,
                &taken,
                &self.pool,
                preferred,
                range,
                u32::try_from(last).unwrap_or_default(),
            )?;
            if slot != have {
                slots.insert(uid, &*to_json(SLOTS_NAME, &slot)?)?;
                put_value(&transaction, LAST_ADDRESS, &u64::from(last).to_le_bytes())?;
            } else if slot != Slot::default() {
                return Ok(slot); // the slot and the pod are already synced
            }
            slot
        };
        transaction.commit()?;
        Ok(slot)
    }

    /// Blocks all other writes until the transaction is dropped.
    #[cfg(test)]
    pub(crate) fn block_writes(&self) -> WriteTransaction {
        self.database.begin_write().unwrap()
    }

    /// Whether a write has failed, after which redb rejects every operation until the file is reopened. This neither waits for other
    /// transactions nor touches the file.
    pub fn has_failed_write(&self) -> bool {
        let begun = self.database.try_begin_write().map_err(redb::Error::from);
        matches!(begun, Err(redb::Error::PreviousIo))
    }

    /// Returns the resources that are allocated to a pod.
    pub fn slot(&self, uid: &str) -> Result<Option<Slot>, LedgerError> {
        let bytes = self.read(SLOTS, uid)?;
        bytes.map(|bytes| from_json(SLOTS_NAME, &bytes)).transpose()
    }

    /// Frees the slot of a finished pod and keeps its record.
    pub fn release_slot(&self, uid: &str) -> Result<(), LedgerError> {
        let transaction = self.database.begin_write()?;
        transaction.open_table(SLOTS)?.remove(uid)?;
        Ok(transaction.commit()?)
    }

    /// Frees a pod's slot and removes its record, after all its other resources were removed.
    pub fn release(&self, uid: &str) -> Result<(), LedgerError> {
        let transaction = self.database.begin_write()?;
        for table in [SLOTS, RECORDS] {
            transaction.open_table(table)?.remove(uid)?;
        }
        Ok(transaction.commit()?)
    }

    /// Returns the record that a pod's actor has stored.
    pub fn record(&self, uid: &str) -> Result<Option<Vec<u8>>, LedgerError> {
        self.read(RECORDS, uid)
    }

    /// Stores the record of a pod's actor. `release` removes it.
    pub fn put_record(&self, uid: &str, bytes: &[u8]) -> Result<(), LedgerError> {
        let transaction = self.database.begin_write()?;
        transaction.open_table(RECORDS)?.insert(uid, bytes)?;
        Ok(transaction.commit()?)
    }

    /// Whether a pod is desired and not terminating.
    pub fn is_desired(&self, uid: &str) -> Result<bool, LedgerError> {
        let pod = self.read(PODS, uid)?;
        let pod = pod.map(|bytes| skip_if_damaged(decode::<Pod>(uid, &bytes)));
        // A pod with a damaged entry counts as desired until a controller removes it.
        let pod = pod.transpose()?.map(Option::unwrap_or_default);
        let is_terminating = |pod: Pod| pod.metadata.is_some_and(|meta| meta.deletion_timestamp.is_some());
        Ok(pod.is_some_and(|pod| !is_terminating(pod)))
    }

    /// The uids of the pods that have a slot or a record.
    pub fn uids(&self) -> Result<Vec<String>, LedgerError> {
        let transaction = self.database.begin_read()?;
        let mut uids = Vec::new();
        for table in [SLOTS, RECORDS] {
            for entry in transaction.open_table(table)?.iter()? {
                uids.push(entry?.0.value().to_owned());
            }
        }
        uids.sort();
        uids.dedup();
        Ok(uids)
    }

    fn read(
        &self,
        table: TableDefinition<'_, &'static str, &'static [u8]>,
        key: &str,
    ) -> Result<Option<Vec<u8>>, LedgerError> {
        let transaction = self.database.begin_read()?;
        let table = transaction.open_table(table)?;
        Ok(table.get(key)?.map(|bytes| bytes.value().to_vec()))
    }

    fn read_value(&self, name: &str) -> Result<Option<Vec<u8>>, LedgerError> {
        self.read(VALUES, name)
    }

    /// Returns all entries of a table with their keys. A damaged entry is `None`.
    fn read_table_entries<M: Message + Default>(
        &self,
        table: TableDefinition<'_, &'static str, &'static [u8]>,
    ) -> Result<Vec<(String, Option<M>)>, LedgerError> {
        let transaction = self.database.begin_read()?;
        let mut messages = Vec::new();
        for entry in transaction.open_table(table)?.iter()? {
            let (key, bytes) = entry?;
            let message = skip_if_damaged(decode(key.value(), bytes.value()))?;
            messages.push((key.value().to_owned(), message));
        }
        Ok(messages)
    }
}

const SLOTS_NAME: &str = "slots";

/// Returns a pod's slot, and adds the slots of all other pods to `taken`.
fn scan_slots(
    slots: &impl ReadableTable<&'static str, &'static [u8]>,
    uid: &str,
    taken: &mut UsedResources,
) -> Result<Slot, LedgerError> {
    let mut have = Slot::default();
    for entry in slots.iter()? {
        let (holder, bytes) = entry?;
        // Skip a damaged slot. Its pod is restarted with a new slot.
        let Some(slot) = skip_if_damaged(from_json::<Slot>(SLOTS_NAME, bytes.value()))? else {
            continue;
        };
        if holder.value() == uid {
            have = slot;
        } else {
            taken.add(&slot);
        }
    }
    Ok(have)
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct StoredClusterSettings {
    pod_range: String,
    cluster_range: String,
    domain: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    service_range: Option<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct StoredRevision {
    revision: u64,
    /// The schema level of the agent that wrote the items.
    schema_level: u32,
}

fn decode_cluster_settings(bytes: &[u8]) -> Result<ClusterSettings, LedgerError> {
    let stored: StoredClusterSettings = from_json(CLUSTER_SETTINGS, bytes)?;
    let range = |text: &str| {
        text.parse().map_err(|error| LedgerError::Damaged {
            what: CLUSTER_SETTINGS.to_owned(),
            reason: format!("{text}: {error}"),
        })
    };
    Ok(ClusterSettings {
        pod_range: range(&stored.pod_range)?,
        cluster_range: range(&stored.cluster_range)?,
        domain: stored.domain,
        service_range: stored.service_range.as_deref().map(range).transpose()?,
    })
}

fn get_value(transaction: &WriteTransaction, name: &str) -> Result<Option<Vec<u8>>, LedgerError> {
    let table = transaction.open_table(VALUES)?;
    let bytes = table.get(name)?.map(|bytes| bytes.value().to_vec());
    Ok(bytes)
}

fn put_value(transaction: &WriteTransaction, name: &str, bytes: &[u8]) -> Result<(), LedgerError> {
    transaction.open_table(VALUES)?.insert(name, bytes)?;
    Ok(())
}

fn decode_u64(bytes: &[u8], what: &str) -> Result<u64, LedgerError> {
    let bytes = bytes.try_into().map_err(|_| LedgerError::Damaged {
        what: what.to_owned(),
        reason: format!("{} bytes instead of 8", bytes.len()),
    })?;
    Ok(u64::from_le_bytes(bytes))
}

/// Logs a damaged entry and returns `None` for it.
fn skip_if_damaged<T>(read: Result<T, LedgerError>) -> Result<Option<T>, LedgerError> {
    match read {
        Err(error @ LedgerError::Damaged { .. }) => {
            tracing::error!(%error, "skipping the entry until a controller sends it again");
            Ok(None)
        }
        read => read.map(Some),
    }
}

fn decode<M: Message + Default>(what: &str, bytes: &[u8]) -> Result<M, LedgerError> {
    M::decode(bytes).map_err(|error| LedgerError::Damaged {
        what: what.to_owned(),
        reason: error.to_string(),
    })
}

fn to_json(what: &str, value: &impl Serialize) -> Result<Vec<u8>, LedgerError> {
    serde_json::to_vec(value).map_err(|error| LedgerError::Damaged {
        what: what.to_owned(),
        reason: error.to_string(),
    })
}

fn from_json<T: for<'a> Deserialize<'a>>(what: &str, bytes: &[u8]) -> Result<T, LedgerError> {
    serde_json::from_slice(bytes).map_err(|error| LedgerError::Damaged {
        what: what.to_owned(),
        reason: error.to_string(),
    })
}

#[cfg(test)]
mod tests;
