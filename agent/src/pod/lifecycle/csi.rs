//! Publishes and releases a pod's CSI volumes.
//!
//! The node's volume manager calls the drivers in its own tasks. A step waits for it briefly, and then fails with the current reason.
//! The actor repeats the step as soon as the manager has finished.

use std::sync::Arc;
use std::time::Duration;

use agent_csi::{Progress, Publication};
use base::error_chain;
use proto::v1::volume::Source;
use proto::v1::{Container, Pod};
use tokio::time::{Instant, sleep_until};

use super::execute::{FAILED_KILL, FAILED_MOUNT, blocking, step_error};
use crate::pod::actor::{Actor, StepError};
use crate::pod::volume::driver::csi::{CsiVolume, used_volumes};
use crate::pod::volume::{PrepareError, VolumeError};

/// The longest wait that is not reported. Most drivers attach and mount a volume in less time.
const SILENT_WAIT: Duration = Duration::from_secs(10);

impl Actor {
    /// Waits until the volumes are published and respond. Returns false if the desired pod changed meanwhile. The pod's files must
    /// exist, because only their removal releases the volumes.
    pub(super) async fn publish_csi_volumes(&mut self, pod: &Pod) -> Result<bool, StepError> {
        let volumes = used_volumes(pod);
        if volumes.is_empty() {
            return Ok(true);
        }
        self.request_csi_volumes(pod)?;
        if !self.wait_for_csi(FAILED_MOUNT, "MountVolume.SetUp").await? {
            return Ok(false);
        }
        for volume in volumes {
            self.verify_csi_volume(volume).await?;
        }
        Ok(true)
    }

    /// Passes the current spec of a running pod to the volume manager, which then expands and republishes its volumes.
    pub(crate) fn update_csi_requests(&self) {
        if let Some(pod) = self.pod.as_ref().filter(|_| self.volumes_ready)
            && let Err(failure) = self.request_csi_volumes(pod)
        {
            self.record_event("Warning", failure.reason, failure.message);
        }
    }

    /// Applies the pod's `fsGroup` and SELinux label to its published volumes.
    pub(super) async fn set_csi_ownership(&self, pod: &Arc<Pod>) -> Result<(), StepError> {
        for (index, volume) in used_volumes(pod).into_iter().enumerate() {
            let publication = self.verify_csi_volume(volume).await?;
            let (pod, paths) = (Arc::clone(pod), self.paths.clone());
            let changed = self.access_volumes(move || match &pod.spec {
                Some(spec) => used_volumes(&pod)[index].set_ownership(spec, &paths, publication),
                None => Ok(()),
            });
            changed.await?.map_err(|error| mount_error(volume.name, error))?;
        }
        Ok(())
    }

    /// Runs blocking work that accesses the pod's volumes. It fails if a CSI volume stops responding, and the work then continues.
    pub(super) async fn access_volumes<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, StepError> {
        let spec = self.pod.as_ref().and_then(|pod| pod.spec.as_ref());
        let has_server =
            |volume| CsiVolume::new(volume).is_some() || matches!(volume.source, Some(Source::Nfs(_)));
        if !spec.is_some_and(|spec| spec.volumes.iter().any(has_server)) {
            return blocking(work).await;
        }
        // The box keeps this future out of the actors of all other pods.
        let result = Box::pin(
            self.node
                .csi
                .while_responsive(&self.uid, self.volume_thread.run(work)),
        )
        .await;
        result.map_err(step_error(FAILED_MOUNT, "MountVolume.SetUp failed"))
    }

    /// Checks a container's volumes before its start, so that it never gets the empty directory below a lost mount.
    pub(super) async fn verify_csi_volumes(&self, container: &Container) -> Result<(), String> {
        for volume in self.pod.as_deref().map(used_volumes).unwrap_or_default() {
            if volume.is_used_by(container) {
                self.verify_csi_volume(volume)
                    .await
                    .map_err(|failure| failure.message)?;
            }
        }
        Ok(())
    }

    /// Waits until the volumes are unpublished. Returns false if the desired pod changed meanwhile.
    pub(super) async fn release_csi_volumes(&mut self) -> Result<bool, StepError> {
        self.volumes_ready = false;
        if self.node.csi.release(&self.uid) {
            self.csi_deadline = None;
        }
        let is_done = self.wait_for_csi(FAILED_KILL, "UnmountVolume.TearDown").await?;
        // Abandoned work could recreate the pod's files after their removal. A driver's forced unmount usually interrupts it.
        let idle = self.volume_thread.check_idle();
        idle.map_err(step_error(FAILED_KILL, "UnmountVolume.TearDown is pending"))?;
        Ok(is_done)
    }

    fn request_csi_volumes(&self, pod: &Pod) -> Result<(), StepError> {
        let Some(spec) = &pod.spec else { return Ok(()) };
        for volume in used_volumes(pod) {
            let request = volume.request(pod, spec);
            let requested = request.and_then(|request| Ok(self.node.csi.request(request)?));
            requested.map_err(|error| mount_error(volume.name, error))?;
        }
        Ok(())
    }

    async fn verify_csi_volume(&self, volume: CsiVolume<'_>) -> Result<Publication, StepError> {
        let verified = self.node.csi.verify(&self.uid, volume.target_name()).await;
        verified.map_err(|error| mount_error(volume.name, error.into()))
    }

    async fn wait_for_csi(&mut self, reason: &'static str, operation: &str) -> Result<bool, StepError> {
        let csi = self.node.csi.clone();
        // The deadline outlasts this step, or frequent changes of the desired state would keep the reason from being reported.
        let deadline = *self
            .csi_deadline
            .get_or_insert_with(|| Instant::now() + SILENT_WAIT);
        tokio::select! {
            biased;
            _ = csi.wait_for(&self.uid, |progress| matches!(progress, Progress::Failed(_))) => {}
            () = sleep_until(deadline) => {}
            Ok(()) = self.desired.changed() => {
                self.apply_desired();
                self.view.wake.notify_one(); // an eviction removes files outside a step, and then waits
                return Ok(false);
            }
        }
        match csi.progress(&self.uid) {
            Progress::Done => {
                self.csi_deadline = None;
                Ok(true)
            }
            Progress::Pending(step) => Err(StepError::new(
                reason,
                format!("{operation} is pending for {step}"),
            )),
            Progress::Failed(cause) => Err(StepError::new(reason, format!("{operation} failed for {cause}"))),
        }
    }
}

fn mount_error(volume: &str, error: VolumeError) -> StepError {
    StepError::new(FAILED_MOUNT, error_chain(&PrepareError::new(volume, error)))
}
