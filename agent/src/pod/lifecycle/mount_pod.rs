//! Provides a pod's CSI volumes to backup jobs. A mount pod exists only for that, so its start ends before the allocation of a slot.

use std::sync::Arc;

use model::kinds::volume_operations::mount_pod::is_mount_pod;
use proto::v1::{Condition, PodStatus};

use super::execute::{FAILED_KILL, FAILED_MOUNT, blocking, step_error};
use crate::pod::actor::{Actor, StepError};
use crate::pod::state::status::timestamp;

impl Actor {
    pub(crate) fn is_mount_pod(&self) -> bool {
        self.pod
            .as_ref()
            .and_then(|pod| pod.spec.as_ref())
            .is_some_and(is_mount_pod)
    }

    /// Publishes the volumes, and changes neither the owners nor the labels of their files.
    pub(crate) async fn start_mount_pod(&mut self) -> Result<(), StepError> {
        let pod = self.pod()?;
        self.create_early_files(&pod)
            .map_err(step_error(FAILED_MOUNT, "MountVolume.SetUp failed"))?;
        self.volumes_ready = self.publish_csi_volumes(&pod).await?;
        Ok(())
    }

    /// Reports that a mount pod has its volumes.
    pub(crate) fn report_mounted(&self) {
        let start_time = Some(timestamp(self.record.seen_ms));
        let conditions = ["Initialized", "ContainersReady", "Ready"].map(|kind| Condition {
            r#type: kind.to_owned(),
            status: "True".to_owned(),
            ..Condition::default()
        });
        self.send_report(PodStatus {
            phase: "Running".to_owned(),
            message: "The pod keeps a volume mounted for a backup or a restore, and runs no process."
                .to_owned(),
            conditions: conditions.into(),
            host_ip: self.node.settings.node_address.to_string(),
            start_time,
            ..PodStatus::default()
        });
    }

    /// Cancels the jobs that use the pod's volumes, and waits for them. A worker's own mount would outlast the driver's unmount.
    pub(crate) async fn stop_volume_jobs(&self) -> Result<(), StepError> {
        if !self.node.volumes.cancel_pod_jobs(&self.uid) {
            return Ok(());
        }
        let (node, uid) = (Arc::clone(&self.node), self.uid.clone());
        match blocking(move || node.volumes.wait_for_pod_jobs(&uid)).await? {
            true => Ok(()),
            false => Err(StepError::new(
                FAILED_KILL,
                "waiting until a cancelled backup job has closed the pod's volume",
            )),
        }
    }
}
