//! Connects the crate `agent-csi` to the controllers, and converts their API objects to its types.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use agent_csi::{
    Cluster, ClusterError, CsiError, DriverInfo, DriverPolicy, FsGroupPolicy, PodInfo, Timing, VolumeId,
    VolumeKind, VolumeManager, VolumeRequest, VolumeView,
};
use base::error_chain;
use proto::state::v1::RegisteredDriver;
use proto::v1::{ObjectMeta, Pod};
use rpc::v1::CsiVolumeView;

use crate::auth::csi_link::{CsiLink, CsiLinkError};
use crate::events::Events;
use crate::settings::Settings;
use crate::watchdog::Watchdog;

/// The longest delay of a machine shutdown for the teardown of volumes.
pub(crate) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(20);

/// Creates the node's volume manager from its records. No pod's actor may run yet.
pub(crate) fn recover_manager(
    node: &str,
    settings: &Settings,
    link: CsiLink,
    events: Events,
    watchdog: Watchdog,
) -> Result<VolumeManager, CsiError> {
    let manager = create_manager(
        node,
        settings,
        Controllers {
            link,
            events,
            watchdog,
        },
    );
    // A pod with a directory gets an actor, which releases its volumes. A pod without one has no containers.
    manager.recover(|uid| settings.monitor_dir(uid).exists() || settings.pod_dir(uid).exists())?;
    Ok(manager)
}

/// Waits until all volumes are unstaged and a controller has recorded that. They can then be detached while the machine is off.
pub(crate) async fn wait_for_teardown(manager: &VolumeManager, link: &CsiLink) {
    let teardown = async {
        manager.wait_until_unused().await;
        link.wait_until_committed().await
    };
    match tokio::time::timeout(SHUTDOWN_TIMEOUT, teardown).await {
        Ok(Ok(())) => {}
        Ok(Err(cause)) => tracing::warn!(%cause, "the unstaged CSI volumes stay attached"),
        Err(_) => tracing::warn!("the teardown of the CSI volumes timed out, so they stay attached"),
    }
}

#[cfg(test)]
pub(crate) fn disconnected_manager(settings: &Settings) -> VolumeManager {
    let (link, events) = (CsiLink::default(), Events::new("n1"));
    create_manager(
        "n1",
        settings,
        Controllers {
            link,
            events,
            watchdog: Watchdog::default(),
        },
    )
}

fn create_manager(node: &str, settings: &Settings, controllers: Controllers) -> VolumeManager {
    let (kubelet, records) = (settings.kubelet_dir.clone(), settings.data_dir.join("csi"));
    VolumeManager::new(node, kubelet, records, Arc::new(controllers), Timing::default())
}

struct Controllers {
    link: CsiLink,
    events: Events,
    watchdog: Watchdog,
}

impl Controllers {
    /// Returns a view that permits staging. If the watchdog covers the volume, the view is newer than the committed promise: until the
    /// device runs, nothing limits the age of a view.
    async fn acquire_view(&self, request: &VolumeRequest) -> Result<CsiVolumeView, ClusterError> {
        let fetch = || async {
            let view = self.link.acquire(&request.pod.uid, &request.pod_volume).await;
            view.map_err(|error| ClusterError(error.to_string()))
        };
        let view = fetch().await?;
        if view.attachment_uid.is_empty() || !view.volume.as_ref().is_some_and(model::csi::is_single_node) {
            return Ok(view);
        }
        let name = model::csi::unique_volume_name(&request.id.driver, &request.id.handle);
        match self.watchdog.cover(&name, &self.link).await {
            Ok(true) => fetch().await,
            Ok(false) => Ok(view),
            Err(error) => Err(ClusterError(format!(
                "failed to arm the watchdog: {}",
                error_chain(&error)
            ))),
        }
    }
}

#[tonic::async_trait]
impl Cluster for Controllers {
    fn set_drivers(&self, drivers: Vec<DriverInfo>) {
        let drivers = drivers.into_iter().map(|driver| RegisteredDriver {
            name: driver.name,
            node_id: driver.node_id,
            topology: driver.topology,
            max_volumes: driver.max_volumes,
        });
        self.link.set_drivers(drivers.collect());
    }

    async fn confirm_driver(&self, name: &str) -> Result<(), ClusterError> {
        match self.link.confirm_driver(name).await {
            Err(CsiLinkError::Refused(reason)) => Err(ClusterError(reason)),
            // The link repeats the report, and a teardown needs the driver meanwhile.
            Ok(()) | Err(CsiLinkError::Unavailable(_) | CsiLinkError::Waiting(_)) => Ok(()),
        }
    }

    async fn wait_for_update_period(&self, driver: &str) {
        self.link.wait_for_update_period(driver).await;
    }

    fn set_volumes_in_use(&self, volumes: Vec<VolumeId>) {
        let names = volumes
            .iter()
            .map(|id| model::csi::unique_volume_name(&id.driver, &id.handle));
        let names = BTreeSet::from_iter(names);
        self.watchdog.retain(&names, &self.link);
        self.link.set_volumes_in_use(names);
    }

    async fn acquire(&self, request: &VolumeRequest) -> Result<VolumeView, ClusterError> {
        convert_view(&request.id, request.kind, self.acquire_view(request).await?)
    }

    async fn report_expansion(
        &self,
        request: &VolumeRequest,
        bytes: i64,
        failure: Option<String>,
    ) -> Result<(), ClusterError> {
        let reported = self
            .link
            .report_expansion(&request.pod.uid, &request.pod_volume, bytes, failure);
        reported.await.map_err(|error| ClusterError(error.to_string()))
    }

    fn record_warning(&self, pod: &PodInfo, reason: &'static str, message: String) {
        let metadata = Some(ObjectMeta {
            uid: pod.uid.clone(),
            namespace: pod.namespace.clone(),
            name: pod.name.clone(),
            ..ObjectMeta::default()
        });
        self.events.record(
            &Pod {
                metadata,
                ..Pod::default()
            },
            "Warning",
            reason,
            message,
        );
    }
}

fn convert_view(id: &VolumeId, kind: VolumeKind, view: CsiVolumeView) -> Result<VolumeView, ClusterError> {
    let is_inline = kind == VolumeKind::Inline;
    // The author of a pod chooses an inline volume's attributes, which is safe only with a driver that expects that.
    let mode = if is_inline {
        model::csi::EPHEMERAL
    } else {
        model::csi::PERSISTENT
    };
    if !model::csi::supports_mode(view.driver.as_ref(), mode) {
        return Err(ClusterError(format!(
            "the CSIDriver {} must exist and list {mode} in its volumeLifecycleModes",
            id.driver
        )));
    }
    let source = view
        .volume
        .as_ref()
        .and_then(model::csi::source)
        .cloned()
        .unwrap_or_default();
    if !is_inline && (source.driver != id.driver || source.volume_handle != id.handle) {
        return Err(ClusterError(
            "the PersistentVolume now refers to another volume; recreate the pod".to_owned(),
        ));
    }
    let volume = view.volume.and_then(|volume| volume.spec).unwrap_or_default();
    let driver = view.driver.and_then(|driver| driver.spec).unwrap_or_default();
    Ok(VolumeView {
        policy: DriverPolicy {
            wants_pod_info: driver.pod_info_on_mount == Some(true),
            requires_republish: driver.requires_republish == Some(true),
            accepts_selinux_context: driver.se_linux_mount == Some(true),
            wants_tokens_in_secrets: driver.service_account_token_in_secrets == Some(true),
            fs_group: match driver.fs_group_policy.as_deref() {
                Some("File") => FsGroupPolicy::File,
                Some("None") => FsGroupPolicy::None,
                _ => FsGroupPolicy::ReadWriteOnceWithFsType,
            },
        },
        access_modes: volume.access_modes,
        mount_options: volume.mount_options,
        read_only: source.read_only,
        fs_type: source.fs_type,
        attributes: source.volume_attributes,
        attachment_uid: view.attachment_uid,
        publish_context: view.publish_context,
        stage_secrets: view.stage_secrets,
        publish_secrets: view.publish_secrets,
        expand_secrets: view.expand_secrets,
        tokens: view.service_account_tokens,
        expand_to_bytes: view.expand_to_bytes,
        shared_bytes: view.shared_bytes,
        is_resizing: view.is_resizing,
    })
}

#[cfg(test)]
mod tests {
    use proto::v1::{CsiDriver, CsiDriverSpec};

    use super::*;

    #[test]
    fn inline_volume_needs_a_driver_with_the_mode_ephemeral() {
        let is_accepted = |mode: Option<&str>| {
            let driver = mode.map(|mode| CsiDriver {
                spec: Some(CsiDriverSpec {
                    volume_lifecycle_modes: vec![mode.to_owned()],
                    ..CsiDriverSpec::default()
                }),
                ..CsiDriver::default()
            });
            let view = CsiVolumeView {
                driver,
                ..CsiVolumeView::default()
            };
            convert_view(&VolumeId::inline("disks", "u1", "data"), VolumeKind::Inline, view).is_ok()
        };
        assert_eq!(
            [None, Some("Persistent"), Some("Ephemeral")].map(is_accepted),
            [false, false, true]
        );
    }
}
