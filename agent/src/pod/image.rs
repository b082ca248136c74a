//! Finds a container's image on the node, or pulls it from its registry.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use base::error_chain;
use proto::v1::Pod;
use rpc::v1::ImagePull;
use tokio_util::task::AbortOnDropHandle;

use super::context::NodeContext;
use super::lifecycle::backoff::Backoff;
use agent_image::{Credentials, Image, Store, normalize};

/// The reason why an image is unavailable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ImageFailure {
    /// The container's waiting reason: ErrImagePull, ErrImageNeverPull or InvalidImageName.
    pub(super) reason: &'static str,
    pub(super) message: String,
}

/// The state of a container's or a volume's image in the pod's actor.
#[derive(Debug, Default)]
pub(super) enum ImageState {
    #[default]
    Needed,
    Pulling {
        /// Dropping the handle cancels the pull.
        _task: AbortOnDropHandle<()>,
    },
    Present(Arc<Image>),
    /// The image of a volume that is already mounted.
    Mounted,
    Failed(ImageFailure),
}

/// The result of looking up an image on the node.
pub(super) enum ImageLookup {
    Present(Box<Image>),
    Pull,
    Failed(ImageFailure),
}

/// Looks up an image on the node according to its pull policy.
pub(super) fn look_up(node: &NodeContext, pod: &Pod, reference: &str, policy: &str) -> ImageLookup {
    if let Err(reason) = normalize(reference) {
        return ImageLookup::Failed(ImageFailure {
            reason: "InvalidImageName",
            message: format!("Failed to apply default image tag \"{reference}\": {reason}"),
        });
    }
    if policy == "Always" {
        return ImageLookup::Pull;
    }
    match node.images.resolve(reference) {
        Ok(Some(image)) => {
            let message = format!("Container image \"{reference}\" already present on machine");
            node.events.record_startup(pod, "Pulled", message);
            ImageLookup::Present(Box::new(image))
        }
        Ok(None) if policy == "Never" => ImageLookup::Failed(ImageFailure {
            reason: "ErrImageNeverPull",
            message: format!("Container image \"{reference}\" is not present with pull policy of Never"),
        }),
        Err(error) if policy == "Never" => ImageLookup::Failed(ImageFailure {
            reason: "ErrImagePull",
            message: error_chain(&error),
        }),
        // Pulling again repairs a damaged image.
        Ok(None) | Err(_) => ImageLookup::Pull,
    }
}

/// Pulls an image.
pub(super) async fn pull(
    node: &NodeContext,
    pod: &Pod,
    reference: &str,
    credentials: &Credentials,
) -> Result<Image, ImageFailure> {
    let message = format!("Pulling image \"{reference}\"");
    node.events.record(pod, "Normal", "Pulling", message);
    let began = Instant::now();
    match node.images.pull(reference, &node.registries, credentials).await {
        Ok(image) => {
            let took = began.elapsed().as_millis();
            let message = format!("Successfully pulled image \"{reference}\" in {took}ms");
            node.events.record(pod, "Normal", "Pulled", message);
            Ok(image)
        }
        Err(error) => {
            let message = format!("Failed to pull image \"{reference}\": {}", error_chain(&error));
            let reason = error.reason();
            node.events.record(pod, "Warning", "Failed", message.clone());
            node.events
                .record(pod, "Warning", "Failed", format!("Error: {reason}"));
            Err(ImageFailure { reason, message })
        }
    }
}

/// Returns the progress of the running pulls of a pod's images.
pub(crate) fn running_pulls(images: &Store, pod: &Pod) -> Vec<ImagePull> {
    let references: BTreeSet<&str> = pod
        .spec
        .iter()
        .flat_map(model::pod_spec::image::references)
        .collect();
    let pulls = references.into_iter().filter_map(|reference| {
        let progress = images.pull_progress(reference)?;
        Some(ImagePull {
            image: reference.to_owned(),
            bytes: progress.bytes,
            total_bytes: progress.total_bytes,
            layers: progress.layers,
            total_layers: progress.total_layers,
        })
    });
    pulls.collect()
}

/// Returns the waiting reason and message of a container without its image: first the failure itself, then ImagePullBackOff.
pub(super) fn waiting_reason(reference: &str, failure: &ImageFailure, backoff: &Backoff) -> (String, String) {
    if failure.reason == "ErrImagePull" && backoff.delay_ms > 1_000 {
        let seconds = backoff.delay_ms / 1_000;
        let message = format!(
            "back-off {seconds}s pulling image \"{reference}\": {}",
            failure.message
        );
        return ("ImagePullBackOff".to_owned(), message);
    }
    (failure.reason.to_owned(), failure.message.clone())
}

/// Returns the image id, `NAME@sha256:...`.
pub(super) fn id(image: &Image) -> String {
    let name = image.reference.split('@').next().unwrap_or_default();
    let slash = name.rfind('/').map_or(0, |at| at + 1);
    let end = name[slash..].find(':').map_or(name.len(), |at| slash + at);
    format!("{}@{}", &name[..end], image.digest)
}

/// Returns an error message if the image has files whose owner is outside a user namespace with this many ids.
pub(super) fn check_id_range(image: &Image, ids: u32) -> Option<String> {
    let (reference, id, most) = (&image.reference, image.id_max, ids.saturating_sub(1));
    (id > most).then(|| {
        format!("files of {reference} belong to user or group {id}, and the pod has 0 to {most}: run it with `hostUsers: true`")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_images_id_is_its_name_with_the_digest() {
        let image = |reference: &str| Image {
            reference: reference.into(),
            digest: "sha256:ab".into(),
            config: Default::default(),
            layers: Vec::new(),
            size_bytes: 0,
            id_max: 0,
            created_ms: 0,
        };
        for (reference, expected) in [
            ("docker.io/library/hello:1", "docker.io/library/hello@sha256:ab"),
            (
                "127.0.0.1:5000/team/hello:1",
                "127.0.0.1:5000/team/hello@sha256:ab",
            ),
            ("h:5000/x@sha256:cd", "h:5000/x@sha256:ab"),
        ] {
            assert_eq!(id(&image(reference)), expected);
        }
    }

    #[test]
    fn image_with_ids_outside_the_user_namespace_is_rejected() {
        let image = |id_max| Image {
            reference: "x".into(),
            digest: "sha256:ab".into(),
            config: Default::default(),
            layers: Vec::new(),
            size_bytes: 0,
            id_max,
            created_ms: 0,
        };
        assert_eq!(check_id_range(&image(65_535), 65_536), None);
        let refused = check_id_range(&image(65_536), 65_536).unwrap();
        assert!(
            refused.contains("65536") && refused.contains("hostUsers: true"),
            "{refused}"
        );
    }

    #[test]
    fn repeated_pull_failure_reports_image_pull_back_off() {
        let failure = ImageFailure {
            reason: "ErrImagePull",
            message: "registry 127.0.0.1:1 refused".into(),
        };
        let mut backoff = Backoff::default();
        backoff.record_failure(0);
        assert_eq!(waiting_reason("x", &failure, &backoff).0, "ErrImagePull");
        backoff.record_failure(0);
        let (reason, message) = waiting_reason("x", &failure, &backoff);
        assert_eq!(reason, "ImagePullBackOff");
        assert!(message.starts_with("back-off 2s") && message.contains("127.0.0.1:1"));
        let never = ImageFailure {
            reason: "ErrImageNeverPull",
            ..failure
        };
        assert_eq!(waiting_reason("x", &never, &backoff).0, "ErrImageNeverPull");
    }
}
