//! The effects of stored volume operations on the state: pods wait for a restore, and a restored or recovered state resumes no operation.

use std::sync::Arc;

use model::kinds::persistent_volume::is_provisioned;
use model::kinds::volume_operations::mount_pod::is_mount_pod;
use model::kinds::volume_operations::{self, KINDS, Phase, RestoreMode, STOPPING_PODS};
use model::{Kind, object};
use proto::Feature;
use proto::v1::{PersistentVolumeClaim, VolumeRestore};

use crate::key::ObjectKey;
use crate::record::{Record, millis};
use crate::store::State;

impl State {
    /// Returns why a volume operation forbids binding this pod with a claim now.
    pub(super) fn operation_obstacle(
        &self,
        pod: &ObjectKey,
        claim: &PersistentVolumeClaim,
    ) -> Option<String> {
        let Some(volume) = self.bound_volume(claim).and_then(|it| self.csi_volume(it)) else {
            return self.hold_reason(claim);
        };
        let only_mounts = |key: &ObjectKey| {
            let spec = self.records.get(key).and_then(|it| it.pod()?.template.spec());
            spec.is_some_and(is_mount_pod)
        };
        // A restore checks the volume of a held claim through a mount pod.
        if !only_mounts(pod)
            && let Some(reason) = self.hold_reason(claim)
        {
            return Some(reason);
        }
        if !volume.is_single_node() {
            return None;
        }
        // With a driver that has no VolumeAttachments, only this rule keeps a backup from mounting the file system on a second node.
        let mut others = self
            .users_of_claim(claim)
            .into_iter()
            .filter(|other| *other != pod);
        let other = others.find(|other| only_mounts(pod) || only_mounts(other))?;
        Some(format!("pod/{} must unmount it first", other.name()))
    }

    /// Returns why no pod may start with a claim whose CSI volume a restore is about to replace.
    pub(super) fn awaited_adoption(&self, claim: &PersistentVolumeClaim) -> Option<String> {
        model::csi::source(self.bound_volume(claim)?)?;
        let meta = claim.metadata.as_ref()?;
        self.entries(Kind::VolumeRestore, Some(&meta.namespace), None)
            .find_map(|(key, record)| {
                let restore = record.typed::<VolumeRestore>()?;
                let (spec, status) = (restore.spec.as_ref()?, restore.status.as_ref()?);
                let is_holding =
                    status.step == STOPPING_PODS && !Phase::from_status(Some(status)).is_finished();
                (is_holding && spec.claim_name == meta.name).then(|| {
                    format!(
                        "volumerestore/{} is replacing its volume; the pod starts afterwards",
                        key.name()
                    )
                })
            })
    }

    /// Returns why no pod may start with a claim that has no data: a restore into it is unfinished or has failed. The pod would initialize
    /// an empty volume. The wait lasts until a later restore succeeds, the node finds files in the volume, or the VolumeRestore is deleted.
    pub(super) fn awaited_restore(&self, claim: &PersistentVolumeClaim) -> Option<String> {
        let meta = claim.metadata.as_ref()?;
        if !self.supports(Feature::VolumeLineage) {
            return None;
        }
        let stored = self.entries(Kind::VolumeRestore, Some(&meta.namespace), None);
        let restores = stored.filter_map(|(key, record)| {
            let restore = record.typed::<VolumeRestore>()?;
            let (spec, status) = (restore.spec.as_ref()?, restore.status.as_ref());
            let phase = Phase::from_status(status);
            let time = status.and_then(|it| it.completion_time).or(record.created());
            let order = (
                !phase.is_finished(),
                millis(time.as_ref()),
                record.resource_version(),
            );
            let fills_claim =
                spec.claim_name == meta.name && RestoreMode::from_spec(spec) != RestoreMode::Verify;
            // A restore starts only with a claim, so this one was for a deleted claim with the same name.
            let is_obsolete = phase.is_finished()
                && status.is_some_and(|it| it.start_time.is_some())
                && millis(time.as_ref()) < millis(meta.creation_timestamp.as_ref());
            // Until the node has checked the volume, the mode is the only evidence.
            let may_be_empty = status.is_some_and(|it| it.volume_may_be_empty)
                || (phase == Phase::Pending && RestoreMode::from_spec(spec) == RestoreMode::IfEmpty);
            (fills_claim && !is_obsolete).then_some((order, key.name(), phase, may_be_empty))
        });
        let (_, name, phase, may_be_empty) = restores.max_by_key(|(order, ..)| *order)?;
        match phase {
            Phase::Succeeded => None,
            _ if self.has_existing_data(claim) && !(may_be_empty && self.bound_volume(claim).is_some()) => {
                None
            }
            Phase::Pending | Phase::Running => Some(format!(
                "volumerestore/{name} has not restored its data yet; the pod starts afterwards"
            )),
            Phase::Failed => Some(format!(
                "it has no data, because volumerestore/{name} has failed: restore it again, or delete its failed VolumeRestores to start \
                 with an empty volume"
            )),
        }
    }

    /// Whether a claim has, or will be bound to, a volume that pods may have written.
    fn has_existing_data(&self, claim: &PersistentVolumeClaim) -> bool {
        self.binding_options(claim).is_ok_and(|options| {
            options.orphan.is_some()
                || options.candidates.first().is_some_and(|volume| {
                    volume.status.as_ref().is_some_and(|status| status.made)
                        || (options.is_bound && !is_provisioned(volume))
                })
        })
    }

    /// Marks all unfinished operations as failed. The lost part of the history may have completed or cancelled them, so a second run could
    /// overwrite newer data.
    pub(crate) fn fail_unfinished_volume_operations(&mut self) {
        let stored = KINDS.into_iter().flat_map(|kind| self.entries(kind, None, None));
        let operations = Vec::from_iter(stored.map(|(key, record)| (key.clone(), record.object(key))));
        for (key, mut operation) in operations {
            let status = volume_operations::status_mut(&mut operation);
            let Some(status) = status.filter(|status| !Phase::from_status(Some(&**status)).is_finished())
            else {
                continue;
            };
            Phase::Failed.as_str().clone_into(&mut status.phase);
            "the cluster was restored to a time before this operation finished: start it again if it is still needed"
                .clone_into(&mut status.message);
            self.revision += 1;
            object::meta_mut(&mut operation).resource_version = self.revision.to_string();
            let uid = object::meta(&operation).uid.clone();
            self.insert(key, Record::Whole(Arc::new(operation)));
            self.forget_temporary_objects(&uid);
        }
    }

    /// Removes an operation's mount pods, and keeps its temporary claims from the garbage collector. The lost part of the history may have
    /// adopted their volumes, so a deletion could destroy the only copy.
    fn forget_temporary_objects(&mut self, operation_uid: &str) {
        let owned = self
            .temporary_objects(operation_uid)
            .map(|(key, record)| (key.clone(), record.object(key)));
        for (key, mut temporary) in Vec::from_iter(owned) {
            if key.kind == Kind::Pod {
                self.remove(&key);
                continue;
            }
            self.revision += 1;
            let meta = object::meta_mut(&mut temporary);
            meta.owner_references.clear();
            meta.resource_version = self.revision.to_string();
            self.insert(key, Record::Whole(Arc::new(temporary)));
        }
    }

    /// Returns the mount pods and the temporary claims of an operation.
    pub fn temporary_objects<'a>(
        &'a self,
        operation_uid: &str,
    ) -> impl Iterator<Item = (&'a ObjectKey, &'a Record)> {
        let is_supported = self.supports(Feature::VolumeLineage);
        self.owned(operation_uid).filter(move |(key, record)| {
            let spec = record.pod().and_then(|pod| pod.template.spec());
            is_supported && (key.kind == Kind::PersistentVolumeClaim || spec.is_some_and(is_mount_pod))
        })
    }
}
