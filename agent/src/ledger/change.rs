//! Writes a controller's message to the ledger.

use std::collections::{BTreeMap, BTreeSet};

use proto::Message;
use proto::v1::{ConfigMap, ObjectMeta, Pod, Secret};
use redb::Durability;
use rpc::v1::{Desired, Item, Peer};

use super::{
    CONFIG_MAPS, ITEMS, ITEMS_REVISION, Ledger, LedgerError, PEERS, PODS, RECORDS, REVISION, StoredRevision,
    put_value, to_json,
};

/// A change of the desired state, which is committed atomically.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Change {
    /// The revision that this change completes.
    pub revision: Option<u64>,
    /// New or changed pods.
    pub pods: Vec<Pod>,
    /// Uids of the pods to remove.
    pub removed: Vec<String>,
    /// The subset of `removed` that has finished and has no actor. Their records are removed in the same transaction.
    pub released: BTreeSet<String>,
    /// New or changed ConfigMaps.
    pub config_maps: Vec<ConfigMap>,
    /// NAMESPACE/NAME of the removed ConfigMaps.
    pub removed_config_maps: Vec<String>,
    /// New or changed Secrets. They are never written to the ledger.
    pub secrets: Vec<Secret>,
    /// NAMESPACE/NAME of the removed Secrets.
    pub removed_secrets: Vec<String>,
    /// The complete list of image pull Secrets by ServiceAccount. It is not written to the ledger either.
    pub pull_secrets: Option<BTreeMap<String, Vec<String>>>,
    /// All other nodes.
    pub peers: Option<Vec<Peer>>,
    /// For terminating pods that back a Service: the revision from which no node routes to the pod.
    pub unrouted_revisions: BTreeMap<String, u64>,
    /// Changes of cluster-wide items, such as Services.
    pub objects: ItemChanges,
}

impl Change {
    /// Whether the ledger stores only pods and revisions for this change.
    fn has_only_pods(&self) -> bool {
        let removes = [&self.removed, &self.removed_config_maps, &self.objects.removed];
        !self.pods.is_empty()
            && removes.iter().all(|keys| keys.is_empty())
            && self.config_maps.is_empty()
            && self.objects.items.is_empty()
            && self.peers.is_none()
    }
}

impl Ledger {
    /// Commits a change. A change that only adds pods is synced with the next write, at the latest by `allocate`. Until then those pods
    /// have only directories, and after a crash a controller sends them again.
    pub fn commit(&self, change: &Change) -> Result<(), LedgerError> {
        let mut transaction = self.database.begin_write()?;
        let mut can_wait = change.has_only_pods();
        {
            let mut pods = transaction.open_table(PODS)?;
            for pod in &change.pods {
                let uid = pod.metadata.as_ref().map(|meta| &*meta.uid).unwrap_or_default();
                can_wait &= pods.insert(uid, &*pod.encode_to_vec())?.is_none();
            }
            for uid in &change.removed {
                pods.remove(&**uid)?;
            }
            for uid in &change.released {
                transaction.open_table(RECORDS)?.remove(&**uid)?;
            }
            let mut maps = transaction.open_table(CONFIG_MAPS)?;
            for map in &change.config_maps {
                maps.insert(&*key_of(map.metadata.as_ref()), &*map.encode_to_vec())?;
            }
            for key in &change.removed_config_maps {
                maps.remove(&**key)?;
            }
            let mut items = transaction.open_table(ITEMS)?;
            for key in &change.objects.removed {
                items.remove(&**key)?;
            }
            for item in &change.objects.items {
                items.insert(&*item.key, &*item.encode_to_vec())?;
            }
        }
        if let Some(revision) = change.objects.revision {
            let stored = StoredRevision {
                revision,
                schema_level: proto::SCHEMA_LEVEL,
            };
            put_value(&transaction, ITEMS_REVISION, &to_json(ITEMS_REVISION, &stored)?)?;
        }
        if let Some(peers) = &change.peers {
            let message = Desired {
                peers: peers.clone(),
                ..Desired::default()
            };
            put_value(&transaction, PEERS, &message.encode_to_vec())?;
        }
        if let Some(revision) = change.revision {
            put_value(&transaction, REVISION, &revision.to_le_bytes())?;
        }
        if can_wait {
            transaction.set_durability(Durability::None)?;
        }
        Ok(transaction.commit()?)
    }
}

/// The changes of cluster-wide items in one message.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ItemChanges {
    /// The revision that this change completes. `None` if more parts follow, or if the message has no items.
    pub revision: Option<u64>,
    /// New or changed items.
    pub items: Vec<Item>,
    /// Keys of the removed items.
    pub removed: Vec<String>,
}

impl ItemChanges {
    /// Whether the message changes neither items nor their revision.
    pub fn is_empty(&self) -> bool {
        self.revision.is_none() && self.items.is_empty() && self.removed.is_empty()
    }
}

/// Returns the key of a ConfigMap or Secret: NAMESPACE/NAME.
pub(crate) fn key_of(meta: Option<&ObjectMeta>) -> String {
    meta.map(|meta| format!("{}/{}", meta.namespace, meta.name))
        .unwrap_or_default()
}
