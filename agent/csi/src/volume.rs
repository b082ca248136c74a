//! The calls for one volume, and their order relative to its record. The caller holds the volume's lock, so calls never overlap.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use base::error_chain;
use serde_json::json;
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use crate::cluster::VolumeView;
use crate::driver::{Connection, Usage};
use crate::error::CsiError;
use crate::layout::{MountPoint, TargetKey};
use crate::mounts::MountTable;
use crate::protocol::{
    Capability, CapacityRange, NodeExpandVolumeRequest, NodeGetVolumeStatsRequest, NodeStageVolumeRequest,
    NodeUnpublishVolumeRequest, NodeUnstageVolumeRequest,
};
use crate::record::{Record, RecordStore, TargetState};
use crate::registration::Registry;
use crate::request::{Parameters, Publication, VolumeId, VolumeKind, VolumeRequest, sha256_hex};

/// The number of volumes in use that a controller accepts from one node.
pub(crate) const VOLUMES_MAX: usize = 256;

/// The state that all volumes of a node share.
pub(crate) struct Host {
    pub(crate) node_name: String,
    pub(crate) boot_id: OnceLock<String>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) store: RecordStore,
    pub(crate) in_use: Mutex<BTreeSet<VolumeId>>,
    pub(crate) in_use_changed: Notify,
}

impl Host {
    /// Changes the set of volumes in use. The report is sent under the lock, so an older set never replaces a newer one.
    pub(crate) fn update_in_use<T>(&self, change: impl FnOnce(&mut BTreeSet<VolumeId>) -> T) -> T {
        let mut in_use = self.in_use.lock().unwrap_or_else(PoisonError::into_inner);
        let result = change(&mut in_use);
        self.registry
            .cluster
            .set_volumes_in_use(in_use.iter().cloned().collect());
        self.in_use_changed.notify_waiters();
        result
    }

    /// Runs blocking work on the kubelet directory.
    pub(crate) async fn with_root<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> Result<T, CsiError> + Send + 'static,
    ) -> Result<T, CsiError> {
        let root = self.registry.kubelet.path().to_owned();
        spawn_blocking(move || work(&root)).await?
    }

    fn driver_path(&self, point: &MountPoint) -> String {
        let kubelet = &self.registry.kubelet;
        kubelet
            .to_plugin(kubelet.path().join(&point.path))
            .display()
            .to_string()
    }
}

pub(crate) struct Volume {
    host: Arc<Host>,
    pub(crate) record: Record,
    /// The record that both files are known to contain.
    saved: Option<Record>,
    /// Whether this process's NodeStageVolume created a mount. `None` if the call must be sent, or repeated after a failure.
    staging_is_mount: Option<bool>,
    /// The last time at which a call that mounts may still have been running in the driver.
    last_uncertain_call: Option<Instant>,
}

impl Volume {
    pub(crate) fn new(host: Arc<Host>, record: Record) -> Self {
        // The previous agent may have exited during a call.
        let is_unfinished = record.has_uncertain_call
            || record
                .targets
                .iter()
                .any(|(_, state)| !matches!(state, TargetState::Published(_)));
        let is_same_boot = host.boot_id.get() == Some(&record.boot_id);
        Self {
            host,
            record,
            saved: None,
            staging_is_mount: None,
            last_uncertain_call: (is_unfinished && is_same_boot).then(Instant::now),
        }
    }

    /// Records the intent to publish, and then reports the volume as in use.
    pub(crate) async fn reserve(&mut self, key: &TargetKey) -> Result<(), CsiError> {
        if self.record.state(key).is_none() {
            self.record.set_state(key, TargetState::Reserved);
        }
        self.save().await?;
        match key.kind == VolumeKind::Inline || self.mark_in_use() {
            true => Ok(()),
            false => Err(CsiError::Limit {
                subject: "CSI volumes in use",
                limit: VOLUMES_MAX,
            }),
        }
    }

    /// Makes the next `publish` repeat both calls, after a target's mount was lost or has failed.
    pub(crate) fn invalidate(&mut self, key: &TargetKey) {
        if let Some(TargetState::Published(_)) = self.record.state(key) {
            self.record.set_state(key, TargetState::Uncertain);
            self.staging_is_mount = None;
        }
    }

    /// Stages the volume if necessary, and publishes it. A failure to publish it again leaves a published target in place.
    pub(crate) async fn publish(
        &mut self,
        key: &TargetKey,
        request: &VolumeRequest,
        view: &VolumeView,
    ) -> Result<Publication, CsiError> {
        let driver = self.connect()?;
        let parameters = Parameters {
            request,
            view,
            capabilities: &driver.capabilities().await?,
        };
        self.remove_incompatible_mounts(key, &parameters).await?;
        if self.record.staged_for.is_none() && self.record.active_targets().next().is_none() {
            self.record.mounted_bytes = view.shared_bytes;
        }
        let before = self.record.state(key).unwrap_or(TargetState::Reserved);
        if !matches!(before, TargetState::Published(_)) {
            // A pod with `nodeName` bypasses the scheduler's check.
            let is_exclusive = view.access_modes.iter().any(|mode| mode == "ReadWriteOncePod");
            if is_exclusive
                && before == TargetState::Reserved
                && self
                    .record
                    .active_targets()
                    .any(|(other, _)| other.pod_uid != key.pod_uid)
            {
                return Err(CsiError::Exclusive);
            }
            if key.kind != VolumeKind::Inline && parameters.supports(Capability::StageUnstageVolume) {
                self.stage(&driver, key, &parameters).await?;
            }
            self.create(key.target(), key).await?;
            self.record.set_state(key, TargetState::Uncertain);
            self.save().await?;
        }
        let call = parameters.publish_request(self.staging_path(), self.host.driver_path(&key.target()));
        if let Err(error) = driver.call::<()>("/csi.v1.Node/NodePublishVolume", call).await {
            self.staging_is_mount = None; // a restarted driver may have lost the staging mount
            if self.had_no_effect(&error, &key.target()).await {
                self.record.set_state(key, before);
                self.save_or_log().await;
            }
            return Err(error);
        }
        let (table, path) = (self.host.with_root(MountTable::read).await?, key.target().path);
        let writable = table
            .containing(&path)
            .filter(|mount| !mount.is_read_only && parameters.has_writable_files());
        let publication = Publication {
            needs_fs_group: writable.is_some() && parameters.needs_fs_group(),
            needs_relabeling: writable.is_some_and(|mount| mount.has_labels),
            is_mount: table.has_mount_within(&path),
        };
        self.record.set_state(key, TargetState::Published(publication));
        self.save_or_log().await;
        Ok(publication)
    }

    /// Undoes `publish` for one target, including a mount that appeared after an earlier `unpublish`.
    pub(crate) async fn unpublish(&mut self, key: &TargetKey) -> Result<(), CsiError> {
        let point = key.target();
        if self.record.active_targets().any(|(other, _)| other == key) || self.is_mounted(&point).await? {
            self.record.set_state(key, TargetState::Uncertain);
            self.record_teardown(key).await;
            let call = NodeUnpublishVolumeRequest {
                volume_id: self.record.id.handle.clone(),
                target_path: self.host.driver_path(&point),
            };
            self.connect()?
                .undo("/csi.v1.Node/NodeUnpublishVolume", call)
                .await?;
        }
        self.host.with_root(move |root| point.remove(root)).await?;
        if self.record.state(key).is_some() {
            self.record.set_state(key, TargetState::Reserved);
        }
        Ok(())
    }

    /// Removes an unpublished target. The last target unstages the volume, and only then is the volume no longer in use.
    pub(crate) async fn release(&mut self, key: &TargetKey) -> Result<(), CsiError> {
        if self.record.active_targets().next().is_none() {
            self.unstage(key).await?;
        }
        self.record.targets.retain(|(other, _)| other != key);
        if !self.has_uncertain_call() {
            self.record.watched.retain(|other| other != key);
        } else if !self.record.watched.contains(key) {
            self.record.watched.push(key.clone());
        }
        self.save_or_log().await;
        if self.record.targets.is_empty() {
            self.host.update_in_use(|in_use| in_use.remove(&self.record.id));
        }
        Ok(())
    }

    /// Expands a published volume if that is due. Without the capability, the driver's controller has already done all the work.
    pub(crate) async fn expand(
        &mut self,
        key: &TargetKey,
        request: &VolumeRequest,
        view: &VolumeView,
    ) -> Result<(), CsiError> {
        let required_bytes = match view.expand_to_bytes {
            0 if view.shared_bytes <= self.record.mounted_bytes => return Ok(()),
            0 => view.shared_bytes,
            bytes => bytes,
        };
        let driver = self.connect()?;
        let parameters = Parameters {
            request,
            view,
            capabilities: &driver.capabilities().await?,
        };
        if !parameters.supports(Capability::ExpandVolume) {
            return Ok(());
        }
        let call = NodeExpandVolumeRequest {
            volume_id: self.record.id.handle.clone(),
            volume_path: self.host.driver_path(&key.target()),
            capacity_range: Some(CapacityRange { required_bytes }),
            staging_target_path: self.staging_path(),
            volume_capability: Some(parameters.volume_capability()),
            secrets: view.expand_secrets.clone(),
        };
        driver.call::<()>("/csi.v1.Node/NodeExpandVolume", call).await?;
        self.record.mounted_bytes = required_bytes;
        self.save_or_log().await;
        Ok(())
    }

    pub(crate) async fn measure(&self, key: &TargetKey) -> Result<Option<Usage>, CsiError> {
        let (registry, id) = (&self.host.registry, &self.record.id);
        let call = NodeGetVolumeStatsRequest {
            volume_id: id.handle.clone(),
            volume_path: self.host.driver_path(&key.target()),
        };
        registry
            .connect(&id.driver, registry.timing.probe_timeout)?
            .measure(call)
            .await
    }

    /// Undoes mounts that a new target must not share, or fails while a pod uses them. After a forced detach, another node may have
    /// written to the volume, so the cached state of the old mount would corrupt it.
    async fn remove_incompatible_mounts(
        &mut self,
        key: &TargetKey,
        parameters: &Parameters<'_>,
    ) -> Result<(), CsiError> {
        let active = Vec::from_iter(self.record.active_targets().cloned());
        let was_detached = self.record.attachment_uid != parameters.view.attachment_uid;
        let has_other_kind = active
            .iter()
            .map(|(other, _)| other)
            .chain(&self.record.staged_for)
            .any(|other| other.kind != key.kind);
        if !was_detached && !has_other_kind && self.record.mount_label.as_ref() == parameters.mount_label() {
            return Ok(());
        }
        if let Some((user, _)) = active
            .iter()
            .find(|(_, state)| matches!(state, TargetState::Published(_)))
        {
            return Err(match (was_detached, has_other_kind) {
                (true, _) => CsiError::Detached {
                    pod_uid: user.pod_uid.clone(),
                },
                (false, true) => CsiError::Conflict {
                    property: "volumeMode",
                },
                (false, false) => CsiError::Conflict {
                    property: "SELinux label",
                },
            });
        }
        for (other, _) in &active {
            self.unpublish(other).await?;
        }
        if self.record.staged_for.is_some() {
            self.unstage(key).await?;
        }
        self.record
            .attachment_uid
            .clone_from(&parameters.view.attachment_uid);
        self.record.mount_label = parameters.mount_label().cloned();
        Ok(())
    }

    async fn stage(
        &mut self,
        driver: &Connection,
        key: &TargetKey,
        parameters: &Parameters<'_>,
    ) -> Result<(), CsiError> {
        let before = self.record.staged_for.clone();
        let owner = before.as_ref().unwrap_or(key);
        let point = owner.staging(&self.record.id);
        // Without this check, a driver would publish the empty directory below a lost staging mount.
        if self.staging_is_mount == Some(self.is_mounted(&point).await?) {
            return Ok(());
        }
        self.staging_is_mount = None;
        self.create(owner.staging(&self.record.id), key).await?;
        self.record.staged_for = Some(owner.clone());
        self.save().await?;
        let call = NodeStageVolumeRequest {
            volume_id: self.record.id.handle.clone(),
            publish_context: parameters.view.publish_context.clone(),
            staging_target_path: self.staging_path(),
            volume_capability: Some(parameters.volume_capability()),
            secrets: parameters.view.stage_secrets.clone(),
            volume_context: parameters.view.attributes.clone(),
        };
        let result = driver.call("/csi.v1.Node/NodeStageVolume", call).await;
        if result.is_ok() {
            self.staging_is_mount = Some(self.is_mounted(&point).await?);
        }
        if let Err(error) = &result
            && self.had_no_effect(error, &point).await
        {
            self.record.staged_for = before;
            self.save_or_log().await;
        }
        result
    }

    async fn unstage(&mut self, key: &TargetKey) -> Result<(), CsiError> {
        let owner = self.record.staged_for.as_ref().unwrap_or(key).clone();
        let point = owner.staging(&self.record.id);
        self.staging_is_mount = None;
        if self.record.staged_for.is_some() || self.is_mounted(&point).await? {
            self.record.staged_for = Some(owner);
            self.record.set_state(key, TargetState::Reserved);
            self.record_teardown(key).await;
            let call = NodeUnstageVolumeRequest {
                volume_id: self.record.id.handle.clone(),
                staging_target_path: self.staging_path(),
            };
            self.connect()?
                .undo("/csi.v1.Node/NodeUnstageVolume", call)
                .await?;
        }
        self.host.with_root(move |root| point.remove(root)).await?;
        self.record.staged_for = None;
        Ok(())
    }

    /// Saves the record before a call that unmounts. A late mount makes the volume in use again.
    async fn record_teardown(&mut self, key: &TargetKey) {
        self.save_or_log().await;
        if key.kind != VolumeKind::Inline {
            self.mark_in_use();
        }
    }

    /// Returns false at the limit.
    fn mark_in_use(&self) -> bool {
        let id = &self.record.id;
        self.host.update_in_use(|in_use| {
            in_use.contains(id) || in_use.len() < VOLUMES_MAX && in_use.insert(id.clone())
        })
    }

    /// Whether a failed call needs no undoing. A driver that rejects a volume often rejects its teardown too, which would keep the
    /// pod from terminating.
    async fn had_no_effect(&mut self, error: &CsiError, point: &MountPoint) -> bool {
        if !error.is_final() {
            self.last_uncertain_call = Some(Instant::now());
        }
        error.is_final() && matches!(self.is_mounted(point).await, Ok(false))
    }

    fn has_uncertain_call(&self) -> bool {
        let window = self.host.registry.timing.late_mount_window;
        self.last_uncertain_call
            .is_some_and(|call| call.elapsed() < window)
    }

    async fn is_mounted(&self, point: &MountPoint) -> Result<bool, CsiError> {
        Ok(self
            .host
            .with_root(MountTable::read)
            .await?
            .has_mount_within(&point.path))
    }

    async fn create(&self, point: MountPoint, key: &TargetKey) -> Result<(), CsiError> {
        let (VolumeId { driver, handle }, node) = (&self.record.id, &self.host.node_name);
        let data = json!({
            "specVolID": key.name,
            "volumeHandle": handle,
            "driverName": driver,
            "nodeName": node,
            "attachmentID": format!("csi-{}", sha256_hex(&format!("{handle}{driver}{node}"))),
            "volumeLifecycleMode": if key.kind == VolumeKind::Inline { "Ephemeral" } else { "Persistent" },
        });
        self.host
            .with_root(move |root| point.create(root, &data.to_string()))
            .await
    }

    fn connect(&self) -> Result<Connection, CsiError> {
        let registry = &self.host.registry;
        registry.connect(&self.record.id.driver, registry.timing.call_timeout)
    }

    fn staging_path(&self) -> String {
        let point = self
            .record
            .staged_for
            .as_ref()
            .map(|owner| owner.staging(&self.record.id));
        point
            .map(|point| self.host.driver_path(&point))
            .unwrap_or_default()
    }

    async fn save(&mut self) -> Result<(), CsiError> {
        self.record.boot_id = self.host.boot_id.get().cloned().unwrap_or_default();
        self.record.has_uncertain_call = self.has_uncertain_call();
        if self.saved.as_ref() != Some(&self.record) {
            self.saved = None;
            let (store, record) = (self.host.store.clone(), self.record.clone());
            self.saved = Some(spawn_blocking(move || store.save(&record).map(|()| record)).await??);
        }
        Ok(())
    }

    /// Saves a change whose loss only repeats a call. A full disk therefore does not block a teardown.
    async fn save_or_log(&mut self) {
        if let Err(error) = self.save().await {
            tracing::warn!(
                cause = error_chain(&error),
                "failed to update the record of a CSI volume"
            );
        }
    }
}
