//! Replaces the volume of a PersistentVolumeClaim, for a move, a restore or an import.
//!
//! No operation writes into a volume that pods can use. It fills a new volume, whose uid names a new directory, and one Raft command then
//! binds the claim to that volume. So exactly one copy is authoritative at every revision, and a late call cannot reach live data.
//!
//! | step | effect |
//! |---|---|
//! | stage | creates the PersistentVolume `staged-CLAIMUID`. A claim has at most one, which serializes the operations on it |
//! | hold | stops the claim's pods, and forbids binding others |
//! | switch | binds the claim to the staged volume, and retires the previous one |
//! | abort | retires the staged volume |
//! | adopt | the only step for a CSI volume, which is provisioned for a temporary claim: binds the claim to it, and releases the previous one |
//!
//! A retired volume is the terminating PersistentVolume `retired-UID`. Its node deletes the data like that of any deleted volume.

use std::collections::BTreeSet;

use model::Kind;
use model::kinds::persistent_volume::{is_provisioned, node_name};
use proto::Feature;
use proto::Timestamp;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::replace_volume::Step;
use proto::state::v1::{AdoptVolume, HoldClaim, ReplaceVolume, StageVolume, SwitchVolume};
use proto::v1::persistent_volume_spec::Source;
use proto::v1::{LineageSpan, PersistentVolume, PersistentVolumeClaim, StorageClass};

use super::capacity_bytes;
use crate::key::ObjectKey;
use crate::record::millis;
use crate::store::State;

/// The name prefix of a volume that an operation is filling.
const STAGED_PREFIX: &str = "staged-";
/// The name prefix of a replaced or abandoned volume.
pub const RETIRED_PREFIX: &str = "retired-";

/// Identifies one replacement, and builds its operations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replacement {
    /// The uid of the claim.
    pub claim_uid: String,
    /// The uid of the new volume. It must never have been used.
    pub volume_uid: String,
}

/// Determines how long a staged volume exists. The leader aborts a replacement that outlives its owner.
#[derive(Clone, Debug)]
pub enum Owner {
    /// The uid of a stored operation.
    Object(String),
    /// A deadline, which another `stage` extends.
    Until(Timestamp),
}

/// The treatment of the pods that use a claim when its hold begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pods {
    /// They are evicted. The hold is rejected if a PodDisruptionBudget forbids that.
    Evict,
    /// They are deleted regardless of PodDisruptionBudgets.
    Delete,
    /// The hold is rejected if there are any.
    Refuse,
}

/// A volume that an operation is filling.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StagedVolume<'a> {
    /// The uid of the PersistentVolume.
    pub uid: &'a str,
    /// The uid of the claim that will get it.
    pub claim_uid: &'a str,
    /// The node that receives the data.
    pub node: &'a str,
    /// The capacity in bytes when the volume was staged.
    pub size: i64,
    /// Whether it is a filesystem image.
    pub image: bool,
    /// The revision at which the hold began; `None` while pods may use the claim.
    pub held_since: Option<u64>,
    /// The time at which the hold began, in milliseconds since 1970; 0 without a hold.
    pub hold_time_ms: i64,
    /// The uid of the stored operation; empty for [`Owner::Until`].
    pub operation_uid: &'a str,
    /// The deadline of [`Owner::Until`], in milliseconds since 1970.
    pub expires_ms: Option<i64>,
    /// A user has deleted the PersistentVolume, so the claim cannot be switched to it.
    pub is_terminating: bool,
}

impl Replacement {
    /// Creates the staged volume on a node, or updates its owner.
    pub fn stage(&self, node: &str, owner: Owner) -> Op {
        let (operation_uid, expires) = match owner {
            Owner::Object(uid) => (uid, None),
            Owner::Until(time) => (String::new(), Some(time)),
        };
        self.operation(Step::Stage(StageVolume {
            node: node.to_owned(),
            operation_uid,
            expires,
        }))
    }

    /// Stops the claim's pods. No pod is bound with the claim until the switch or the abort.
    pub fn hold(&self, pods: Pods) -> Op {
        self.operation(Step::Hold(HoldClaim {
            stops_pods: pods != Pods::Refuse,
            ignores_budgets: pods == Pods::Delete,
        }))
    }

    /// Binds the claim to the staged volume, which its node must have completed and synced.
    pub fn switch(&self) -> Op {
        self.operation(Step::Switch(SwitchVolume::default()))
    }

    /// Like [`Replacement::switch`], for data that does not come from the previous volume. `level` is the cluster's schema level.
    pub fn switch_to_new_lineage(&self, ancestors: Vec<LineageSpan>, level: u32) -> Op {
        if !Feature::VolumeLineage.is_in(level) {
            return self.switch();
        }
        self.operation(Step::Switch(SwitchVolume {
            is_empty: false,
            lineage: self.volume_uid.clone(),
            ancestors,
        }))
    }

    /// Like [`Replacement::switch`], for a claim whose volume was never provisioned. The new node provisions it for the first pod.
    pub fn switch_empty(&self) -> Op {
        self.operation(Step::Switch(SwitchVolume {
            is_empty: true,
            ..SwitchVolume::default()
        }))
    }

    /// Retires the staged volume and releases the hold. It has no effect after a switch or another abort.
    pub fn abort(&self) -> Op {
        self.operation(Step::Abort(true))
    }

    /// Binds the claim to the CSI volume of a temporary claim, which a node must have completed and synced.
    pub fn adopt(&self, adoption: AdoptVolume) -> Op {
        self.operation(Step::Adopt(adoption))
    }

    fn operation(&self, step: Step) -> Op {
        Op::ReplaceVolume(Box::new(ReplaceVolume {
            claim_uid: self.claim_uid.clone(),
            volume_uid: self.volume_uid.clone(),
            step: Some(step),
        }))
    }
}

impl<'a> StagedVolume<'a> {
    /// Returns `None` for a volume that is not staged.
    pub fn from_volume(volume: &'a PersistentVolume) -> Option<Self> {
        let (meta, status) = (volume.metadata.as_ref()?, volume.status.as_ref()?);
        let staging = status.staging.as_ref()?;
        Some(Self {
            uid: &meta.uid,
            claim_uid: meta.name.strip_prefix(STAGED_PREFIX)?,
            node: node_name(volume)?,
            size: capacity_bytes(volume),
            image: status.image,
            held_since: u64::try_from(staging.held_since)
                .ok()
                .filter(|revision| *revision > 0),
            hold_time_ms: millis(staging.hold_time.as_ref()),
            operation_uid: &staging.operation_uid,
            expires_ms: staging.expires.as_ref().map(|time| millis(Some(time))),
            is_terminating: meta.deletion_timestamp.is_some(),
        })
    }

    /// Returns the replacement that this volume belongs to.
    pub fn replacement(&self) -> Replacement {
        Replacement {
            claim_uid: self.claim_uid.to_owned(),
            volume_uid: self.uid.to_owned(),
        }
    }
}

/// Returns the key of a claim's staged volume.
pub(crate) fn staged_key(claim_uid: &str) -> ObjectKey {
    ObjectKey::new(Kind::PersistentVolume, "", &[STAGED_PREFIX, claim_uid].concat())
}

impl State {
    /// Returns the volume that an operation is filling for a claim.
    pub fn staged_volume(&self, claim: &PersistentVolumeClaim) -> Option<StagedVolume<'_>> {
        let record = self.records.get(&staged_key(&claim.metadata.as_ref()?.uid))?;
        StagedVolume::from_volume(record.typed()?)
    }

    /// Returns all staged volumes.
    pub fn staged_volumes(&self) -> impl Iterator<Item = StagedVolume<'_>> {
        let later = self.records.range(staged_key("")..);
        let named = later.take_while(|(key, _)| {
            key.kind == Kind::PersistentVolume && key.name().starts_with(STAGED_PREFIX)
        });
        named.filter_map(|(_, record)| StagedVolume::from_volume(record.typed()?))
    }

    /// Names the operation that fills a staged volume, such as `volumemove/db-x7k2p`.
    pub fn describe_operation(&self, staged: &StagedVolume<'_>) -> String {
        match self.by_uid.get(staged.operation_uid) {
            Some(key) => format!("{}/{}", key.kind.as_str().to_ascii_lowercase(), key.name()),
            None if staged.expires_ms.is_some() => "an import".to_owned(),
            None => "a deleted operation".to_owned(),
        }
    }

    /// Returns why no pod may be bound with a claim now.
    pub fn hold_reason(&self, claim: &PersistentVolumeClaim) -> Option<String> {
        let Some(staged) = self.staged_volume(claim).filter(|it| it.held_since.is_some()) else {
            return self
                .awaited_adoption(claim)
                .or_else(|| self.awaited_restore(claim))
                .or_else(|| self.rival_volume(claim));
        };
        let operation = self.describe_operation(&staged);
        Some(format!(
            "{operation} is replacing its volume; the pod starts afterwards"
        ))
    }

    /// Returns the nodes that the StorageClass of a volume allows; `None` if it allows all nodes.
    pub fn allowed_nodes_for_volume(&self, volume: &PersistentVolume) -> Option<BTreeSet<String>> {
        let key = ObjectKey::new(Kind::StorageClass, "", &volume.spec.as_ref()?.storage_class_name);
        self.allowed_nodes(self.records.get(&key)?.typed::<StorageClass>()?)
    }

    /// Drops the staged volumes from a restored or recovered state, and keeps their data. The lost part of the history may have switched
    /// a claim to one of them, so an abort could delete the only copy.
    pub(crate) fn forget_staged_volumes(&mut self) {
        let keys: Vec<ObjectKey> = self.staged_volumes().map(|it| staged_key(it.claim_uid)).collect();
        for key in keys {
            self.remove(&key);
        }
    }
}

/// Returns why a bound volume cannot be replaced: Bulkhead does not own its data.
pub fn foreign_volume_reason(volume: &PersistentVolume) -> Option<String> {
    let place = match volume.spec.as_ref().and_then(|spec| spec.source.as_ref()) {
        _ if is_provisioned(volume) => return None,
        Some(Source::Nfs(_)) => "an NFS export, which every node can mount",
        Some(Source::Csi(_)) => {
            let why = "its volume is a CSI volume, which its driver provides on the node of its pods; to copy data to another \
                       node or class, use `ctl volume backup` and `ctl volume restore --from`";
            return Some(why.to_owned());
        }
        Some(Source::HostPath(_)) => "a hostPath",
        Some(Source::Local(_)) | None => "a local directory that Bulkhead did not provision",
    };
    Some(format!(
        "its volume is {place}; this needs a claim whose StorageClass has the provisioner bulkhead.io/local"
    ))
}
