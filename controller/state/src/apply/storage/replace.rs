//! Applies the steps that replace a claim's volume. [`crate::kinds::storage::replacement`] describes them.

use model::kinds::persistent_volume::node_name;
use model::{Kind, object};
use proto::state::v1::replace_volume::Step;
use proto::state::v1::{Evict, HoldClaim, ReplaceVolume, StageVolume, SwitchVolume};
use proto::v1::{
    ObjectMeta, ObjectReference, PersistentVolume, PersistentVolumeClaim, StorageClass, VolumeStaging,
};

use super::{RELEASED, new_volume};
use crate::apply::check::is_valid_name;
use crate::apply::{ApplyContext, Rejection, RejectionReason, reject};
use crate::key::ObjectKey;
use crate::kinds::storage::replacement::{RETIRED_PREFIX, StagedVolume, foreign_volume_reason, staged_key};
use crate::record::Record;

/// The phase of a staged volume. No claim binds to a volume in this phase.
const PENDING: &str = "Pending";
/// The reclaim policy that makes a node delete the data.
const DELETE: &str = "Delete";

impl ApplyContext {
    pub(in crate::apply) fn replace_volume(&mut self, replace: &ReplaceVolume) -> Result<(), Rejection> {
        match &replace.step {
            Some(Step::Stage(stage)) => self.stage_volume(replace, stage),
            Some(Step::Hold(hold)) => self.hold_claim(replace, *hold),
            Some(Step::Switch(switch)) => self.switch_volume(replace, switch),
            Some(Step::Adopt(adoption)) => self.adopt_volume(replace, adoption),
            Some(Step::Abort(_)) => match self.own_staged_volume(replace) {
                Some(staged) => self.retire_volume(staged),
                None => Ok(()),
            },
            None => reject(RejectionReason::Invalid, "the replacement has no step"),
        }
    }

    fn stage_volume(&mut self, replace: &ReplaceVolume, stage: &StageVolume) -> Result<(), Rejection> {
        let (key, claim) = self.replaceable_claim(replace)?;
        if stage.expires.is_none() && !self.state.has_uid(&stage.operation_uid) {
            return reject(RejectionReason::NotFound, "the operation does not exist");
        }
        let mut volume = match self.own_staged_volume(replace) {
            Some(renewed) => renewed,
            None => self.new_staged_volume(&key, &claim, &replace.volume_uid, &stage.node)?,
        };
        let staging = staging_mut(&mut volume);
        staging.operation_uid.clone_from(&stage.operation_uid);
        staging.expires = stage.expires;
        self.store(staged_key(&replace.claim_uid), object::from(volume));
        Ok(())
    }

    fn new_staged_volume(
        &self,
        key: &ObjectKey,
        claim: &PersistentVolumeClaim,
        uid: &str,
        node: &str,
    ) -> Result<PersistentVolume, Rejection> {
        let claim_meta = claim.metadata.clone().unwrap_or_default();
        let staged_key = staged_key(&claim_meta.uid);
        if let Some(other) = self.state.staged_volume(claim) {
            let operation = self.state.describe_operation(&other);
            let message = format!("{key} is being changed by {operation}: wait for it, or cancel it");
            return reject(RejectionReason::Conflict, message);
        }
        if !is_valid_name(uid) || self.state.has_uid(uid) || self.state.records.contains_key(&staged_key) {
            let message = format!("the uid or the name of {staged_key} is invalid or taken");
            return reject(RejectionReason::Conflict, message);
        }
        if self.state.node(node).is_none() {
            return reject(RejectionReason::NotFound, format!("Node {node} does not exist"));
        }
        let mut volume = self.successor_volume(key, claim, uid, node)?;
        let stays = self.state.bound_volume(claim).and_then(node_name) == Some(node);
        let allowed = self.state.allowed_nodes_for_volume(&volume);
        if !stays && allowed.is_some_and(|nodes| !nodes.contains(node)) {
            let message = format!("{key}: the allowedTopologies of its StorageClass exclude {node}");
            return reject(RejectionReason::Forbidden, message);
        }
        volume.metadata = Some(self.volume_metadata(staged_key.name(), uid));
        let spec = volume.spec.get_or_insert_default();
        DELETE.clone_into(&mut spec.persistent_volume_reclaim_policy);
        spec.claim_ref = Some(ObjectReference {
            kind: Kind::PersistentVolumeClaim.as_str().to_owned(),
            api_version: Kind::PersistentVolumeClaim.api_version().to_owned(),
            namespace: claim_meta.namespace,
            name: claim_meta.name,
            uid: claim_meta.uid,
            ..ObjectReference::default()
        });
        let status = volume.status.get_or_insert_default();
        PENDING.clone_into(&mut status.phase);
        status.made = false;
        Ok(volume)
    }

    fn hold_claim(&mut self, replace: &ReplaceVolume, hold: HoldClaim) -> Result<(), Rejection> {
        let (key, claim) = self.replaceable_claim(replace)?;
        let mut volume = self.usable_staged_volume(&key, replace)?;
        let users: Vec<ObjectKey> = self.state.users_of_claim(&claim).into_iter().cloned().collect();
        for pod in &users {
            if !hold.stops_pods {
                return reject(RejectionReason::Conflict, format!("{key} is in use by {pod}"));
            }
            self.stop_claim_user(pod, hold)?;
        }
        let staging = staging_mut(&mut volume);
        if staging.held_since == 0 {
            staging.held_since = i64::try_from(self.state.revision + 1).unwrap_or(i64::MAX);
            staging.hold_time = Some(self.time);
            self.store(staged_key(&replace.claim_uid), object::from(volume));
        }
        Ok(())
    }

    fn stop_claim_user(&mut self, key: &ObjectKey, hold: HoldClaim) -> Result<(), Rejection> {
        if !hold.ignores_budgets {
            return self.evict(&Evict {
                pod: Some(key.to_proto()),
                ..Evict::default()
            });
        }
        if let Record::Pod(pod) = self.find(key, "")? {
            self.disrupt(
                key,
                &pod,
                "VolumeReplacement",
                "its volume is being replaced",
                None,
            );
        }
        Ok(())
    }

    fn switch_volume(&mut self, replace: &ReplaceVolume, switch: &SwitchVolume) -> Result<(), Rejection> {
        let (key, claim) = self.replaceable_claim(replace)?;
        let staged = self.usable_staged_volume(&key, replace)?;
        let Some(held) = StagedVolume::from_volume(&staged).filter(|it| it.held_since.is_some()) else {
            return reject(RejectionReason::Conflict, format!("{key} is not held"));
        };
        if let Some(pod) = self.state.users_of_claim(&claim).first() {
            return reject(RejectionReason::Conflict, format!("{key} is in use by {pod}"));
        }
        let previous = self.state.bound_volume(&claim).cloned();
        let has_data = previous
            .iter()
            .flat_map(|it| &it.status)
            .any(|status| status.made);
        if switch.is_empty && has_data {
            return reject(RejectionReason::Conflict, format!("{key} has data"));
        }
        let mut volume = self.successor_volume(&key, &claim, held.uid, held.node)?;
        let status = volume.status.get_or_insert_default();
        status.made = !switch.is_empty;
        status.image = held.image;
        if !switch.lineage.is_empty() {
            status.lineage.clone_from(&switch.lineage);
            status.ancestors.clone_from(&switch.ancestors);
        }
        self.erase(&staged_key(&replace.claim_uid));
        if let Some(previous) = previous {
            self.retire_volume(previous)?;
        }
        let name = volume.metadata.as_ref().map_or("", |meta| &meta.name);
        if self.state.volume(name).is_some() {
            let message = format!("{key} needs the name of the PersistentVolume {name}, which exists");
            return reject(RejectionReason::AlreadyExists, message);
        }
        self.store_binding(claim, volume);
        Ok(())
    }

    /// Builds the PersistentVolume that a claim has after a switch. It keeps the name and the settings of the bound volume.
    fn successor_volume(
        &self,
        key: &ObjectKey,
        claim: &PersistentVolumeClaim,
        uid: &str,
        node: &str,
    ) -> Result<PersistentVolume, Rejection> {
        let forbidden = |why: &str| reject(RejectionReason::Forbidden, format!("{key}: {why}"));
        let on_node = |class| new_volume(claim, class, node, Some(uid), self.state.revision, self.time);
        let Some(bound) = self.state.bound_volume(claim) else {
            return match self.state.binding_options(claim).map(|it| (it.class, it.orphan)) {
                Ok((Some(class), None)) => Ok(on_node(class)),
                Ok((_, Some(_))) => {
                    forbidden("it has data from before a cluster restore: start its pod first")
                }
                Ok((None, None)) => forbidden("its StorageClass must have the provisioner bulkhead.io/local"),
                Err(why) => forbidden(&why.0),
            };
        };
        if let Some(why) = foreign_volume_reason(bound) {
            return forbidden(&why);
        }
        let no_class = StorageClass::default();
        let place = new_volume(claim, &no_class, node, Some(uid), self.state.revision, self.time);
        let place = place.spec.unwrap_or_default();
        let mut volume = bound.clone();
        uid.clone_into(&mut volume.metadata.get_or_insert_default().uid);
        let spec = volume.spec.get_or_insert_default();
        (spec.source, spec.node_affinity) = (place.source, place.node_affinity);
        Ok(volume)
    }

    /// Renames a volume, which frees its name at once, and orders its node to delete the data.
    fn retire_volume(&mut self, mut volume: PersistentVolume) -> Result<(), Rejection> {
        let before = volume.metadata.take().unwrap_or_default();
        let key = ObjectKey::new(
            Kind::PersistentVolume,
            "",
            &[RETIRED_PREFIX, &before.uid].concat(),
        );
        if self.state.records.contains_key(&key) {
            return reject(RejectionReason::AlreadyExists, format!("{key} exists already"));
        }
        self.erase(&ObjectKey::new(Kind::PersistentVolume, "", &before.name));
        volume.metadata = Some(ObjectMeta {
            deletion_timestamp: Some(self.time),
            ..self.volume_metadata(key.name(), &before.uid)
        });
        DELETE.clone_into(
            &mut volume
                .spec
                .get_or_insert_default()
                .persistent_volume_reclaim_policy,
        );
        let status = volume.status.get_or_insert_default();
        RELEASED.clone_into(&mut status.phase);
        status.staging = None;
        self.store(key, object::from(volume));
        Ok(())
    }

    fn volume_metadata(&self, name: &str, uid: &str) -> ObjectMeta {
        ObjectMeta {
            name: name.to_owned(),
            uid: uid.to_owned(),
            creation_timestamp: Some(self.time),
            generation: 1,
            ..ObjectMeta::default()
        }
    }

    pub(super) fn replaceable_claim(
        &self,
        replace: &ReplaceVolume,
    ) -> Result<(ObjectKey, PersistentVolumeClaim), Rejection> {
        let found = self.state.by_uid.get(replace.claim_uid.as_str()).and_then(|key| {
            let record = self.state.records.get(key).filter(|it| !it.is_terminating())?;
            Some((key.clone(), record.typed::<PersistentVolumeClaim>()?.clone()))
        });
        found.map_or_else(|| reject(RejectionReason::NotFound, "the claim was deleted"), Ok)
    }

    /// Returns the claim's staged volume if it belongs to this replacement.
    fn own_staged_volume(&self, replace: &ReplaceVolume) -> Option<PersistentVolume> {
        let volume = self.state.records.get(&staged_key(&replace.claim_uid))?.typed()?;
        let staged = StagedVolume::from_volume(volume)?;
        (staged.uid == replace.volume_uid).then(|| volume.clone())
    }

    fn usable_staged_volume(
        &self,
        key: &ObjectKey,
        replace: &ReplaceVolume,
    ) -> Result<PersistentVolume, Rejection> {
        let is_deleted =
            |volume: &PersistentVolume| volume.metadata.iter().any(|it| it.deletion_timestamp.is_some());
        match self.own_staged_volume(replace) {
            Some(volume) if !is_deleted(&volume) => Ok(volume),
            _ => reject(
                RejectionReason::Conflict,
                format!("the operation on {key} was cancelled"),
            ),
        }
    }
}

fn staging_mut(volume: &mut PersistentVolume) -> &mut VolumeStaging {
    volume
        .status
        .get_or_insert_default()
        .staging
        .get_or_insert_default()
}
