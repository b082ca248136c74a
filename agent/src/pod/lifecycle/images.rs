//! Fetches the images that a container needs, one at a time: first its own, then those of its volumes. Also mounts the image volumes.

use std::borrow::Cow;
use std::path::PathBuf;
use std::sync::Arc;

use base::error_chain;
use model::pod_spec::image::volumes;
use proto::v1::{Container, ImageVolumeSource, Pod};
use runtime::container::StartError;
use tokio_util::task::AbortOnDropHandle;

use super::execute::{FAILED_MOUNT, blocking, step_error};
use crate::pod::actor::{Actor, ContainerRuntimeState, Monitor, StepError, now};
use crate::pod::image::{self, ImageLookup, ImageState};
use crate::pod::oci::container;
use crate::pod::plan::Image;
use crate::pod::pull_secrets;
use crate::pod::volume::VolumeError;
use crate::pod::volume::image::ImageVolume;

/// An image without which a container cannot start.
struct RequiredImage<'a> {
    /// The key of the image's state in `Actor::live`.
    key: Cow<'a, str>,
    reference: &'a str,
    policy: &'a str,
}

impl Actor {
    /// Returns the reference and the state of the first image that a container lacks.
    pub(in crate::pod) fn find_missing_image<'a>(
        &'a self,
        container: &'a Container,
    ) -> Option<(&'a str, Option<&'a ContainerRuntimeState>)> {
        let image = required_images(self.pod.as_deref(), container).find(|image| !self.has_image(image))?;
        Some((image.reference, self.live.get(&*image.key)))
    }

    /// The state of a container's images, as input for `plan`.
    pub(crate) fn observe_images(&self, container: &Container, now_ms: i64) -> Image {
        let Some((_, live)) = self.find_missing_image(container) else {
            return Image::Present;
        };
        live.map_or(Image::Needed, |live| match live.image {
            ImageState::Needed => Image::Needed,
            ImageState::Pulling { .. } => Image::Pulling,
            ImageState::Present(_) | ImageState::Mounted => Image::Present,
            ImageState::Failed(_) => Image::Failed {
                retry_at: live.pull_backoff.waits_until(now_ms).unwrap_or(now_ms),
            },
        })
    }

    fn has_image(&self, image: &RequiredImage<'_>) -> bool {
        let live = self.live.get(&*image.key);
        live.is_some_and(|live| matches!(live.image, ImageState::Present(_) | ImageState::Mounted))
    }

    /// Finds the first image that a container lacks on the node, or starts pulling it in the background.
    pub(crate) fn fetch_image(&mut self, index: usize) {
        let (Some(pod), Ok(container)) = (self.pod.clone(), self.container_at(index)) else {
            return;
        };
        let Some(image) = required_images(Some(&*pod), &container).find(|image| !self.has_image(image))
        else {
            return;
        };
        let found = image::look_up(&self.node, &pod, image.reference, image.policy);
        let live = self.live.entry(image.key.to_string()).or_default();
        match found {
            ImageLookup::Present(image) => {
                live.pull_backoff.reset();
                live.image = ImageState::Present(Arc::new(*image));
            }
            ImageLookup::Failed(failure) => {
                live.pull_backoff.record_failure(now());
                let (reason, message) = (failure.reason, failure.message.clone());
                live.image = ImageState::Failed(failure);
                self.record_event("Warning", "Failed", message);
                self.record_event("Warning", "Failed", format!("Error: {reason}"));
            }
            ImageLookup::Pull => {
                let (credentials, problems) = pull_secrets::collect(&pod, &self.configs);
                if !problems.is_empty() {
                    let problems = problems.join("; ");
                    let message = format!(
                        "Unable to retrieve some image pull secrets ({problems}); attempting to pull the image may not succeed."
                    );
                    self.node
                        .events
                        .record(&pod, "Warning", "FailedToRetrieveImagePullSecret", message);
                }
                let (node, arrivals) = (Arc::clone(&self.node), self.pull_results.0.clone());
                let (name, reference) = (image.key.into_owned(), image.reference.to_owned());
                let task = tokio::spawn(async move {
                    let result = image::pull(&node, &pod, &reference, &credentials).await;
                    // The receiver is dropped when the actor exits, and the result is then not needed.
                    drop(arrivals.send((name, reference, result)).await);
                });
                let _task = AbortOnDropHandle::new(task);
                live.image = ImageState::Pulling { _task };
            }
        }
    }

    /// Reads the state of a container's image volumes from the kernel. A mounted volume keeps its image, even if the tag has moved.
    /// The other images are looked up again, because garbage collection may have removed their layers.
    pub(crate) fn observe_image_volumes(&mut self, container: &Container) {
        for (name, _) in used_volumes(self.pod.as_deref(), container) {
            let state = &mut self.live.entry(volume_key(name)).or_default().image;
            *state = match ImageVolume::new(&self.paths, name).is_mounted() {
                Ok(true) => ImageState::Mounted,
                // The container's start repeats the check and reports an error.
                Ok(false) | Err(_) => ImageState::Needed,
            };
        }
    }

    /// Mounts a container's image volumes, unless an earlier container has mounted them.
    pub(super) async fn mount_image_volumes(&self, container: &Container) -> Result<(), String> {
        let names = Vec::from_iter(used_volumes(self.pod.as_deref(), container).map(|(name, _)| name));
        for name in names {
            let mounted = self.mount_image_volume(name).await;
            mounted.map_err(|error| format!("image volume \"{name}\": {}", error.message))?;
        }
        Ok(())
    }

    async fn mount_image_volume(&self, name: &str) -> Result<(), StepError> {
        let is_mounted = ImageVolume::new(&self.paths, name).is_mounted();
        if is_mounted.map_err(step_error(FAILED_MOUNT, "failed to check its mount"))? {
            return Ok(());
        }
        let Some(ImageState::Present(image)) = self.live.get(&volume_key(name)).map(|live| &live.image)
        else {
            return Err(StepError::new(FAILED_MOUNT, "it is no longer mounted"));
        };
        let (spec, slot) = (
            self.pod()?.spec.clone().unwrap_or_default(),
            self.slot.unwrap_or_default(),
        );
        let owner = container::owner(&spec, &slot).map_err(step_error(FAILED_MOUNT, "failed to label it"))?;
        let Monitor::Up { state, .. } = &self.monitor else {
            return Err(StepError::new(FAILED_MOUNT, "the pod has no sandbox"));
        };
        let namespace = state
            .namespaces
            .user
            .map(|fd| PathBuf::from(format!("/proc/{}/fd/{fd}", state.pid)));
        let mut needs_copy = false;
        loop {
            let lowers = self.lower_layers(image, needs_copy).await?;
            let lowers = lowers.map_err(|message| StepError::new(FAILED_MOUNT, message))?;
            let (volume, digest) = (ImageVolume::new(&self.paths, name), image.digest.clone());
            let (users, owner) = (namespace.clone().zip(slot.ids), owner.clone());
            match blocking(move || volume.mount(&digest, &lowers, users, &owner)).await? {
                Err(VolumeError::Overlay(error))
                    if !needs_copy && matches!(*error, StartError::IdmapLayer { .. }) =>
                {
                    needs_copy = true
                }
                result => return result.map_err(|error| StepError::new(FAILED_MOUNT, error_chain(&error))),
            }
        }
    }
}

/// The key of a volume in `Actor::live`. The name of a container has no slash.
fn volume_key(name: &str) -> String {
    format!("volumes/{name}")
}

fn used_volumes<'a>(
    pod: Option<&'a Pod>,
    container: &'a Container,
) -> impl Iterator<Item = (&'a str, &'a ImageVolumeSource)> {
    let all = pod
        .and_then(|pod| pod.spec.as_ref())
        .into_iter()
        .flat_map(volumes);
    all.filter(|(name, _)| container.volume_mounts.iter().any(|mount| mount.name == *name))
}

fn required_images<'a>(
    pod: Option<&'a Pod>,
    container: &'a Container,
) -> impl Iterator<Item = RequiredImage<'a>> {
    let own = RequiredImage {
        key: Cow::Borrowed(&container.name),
        reference: &container.image,
        policy: &container.image_pull_policy,
    };
    std::iter::once(own).chain(used_volumes(pod, container).map(|(name, source)| RequiredImage {
        key: Cow::Owned(volume_key(name)),
        reference: &source.reference,
        policy: &source.pull_policy,
    }))
}
