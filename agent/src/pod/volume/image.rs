//! Image volumes (KEP-4639): one read-only overlay of an image's layers for each volume, which the pod's containers bind.
//!
//! ```text
//! POD/images/VOLUME/digest        the image's digest, which protects its layers from garbage collection
//! POD/images/VOLUME/root          the mount
//! POD/images/VOLUME/{upper,work}  required by overlayfs
//! ```
//!
//! The mount is the last step and the only state. After a crash before it, or after a reboot, the directory is created again. The removal
//! of the pod's files unmounts it.

use std::fs::{self, File};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use runtime::spec::IdRange;

use super::VolumeError;
use crate::host::files::list_subdirectories;
use crate::pod::files::{self, FileError, Owner, Paths, file_error};

const DIRECTORY: &str = "images";
const DIGEST_FILE: &str = "digest";

/// The directory of one image volume.
pub(in crate::pod) struct ImageVolume(PathBuf);

impl ImageVolume {
    pub(in crate::pod) fn new(paths: &Paths, name: &str) -> Self {
        Self(paths.data.join(DIRECTORY).join(name))
    }

    pub(in crate::pod) fn root(&self) -> PathBuf {
        self.0.join("root")
    }

    pub(in crate::pod) fn is_mounted(&self) -> Result<bool, FileError> {
        files::is_mounted(&self.root()).map_err(file_error("inspect", &self.0))
    }

    /// Mounts a volume that is not mounted. `users` has the path and the ids of the pod's user namespace.
    pub(in crate::pod) fn mount(
        &self,
        digest: &str,
        lowers: &[PathBuf],
        users: Option<(PathBuf, IdRange)>,
        owner: &Owner,
    ) -> Result<(), VolumeError> {
        files::remove_tree(&self.0)?;
        // The image may be private, so the node's other users must not reach it.
        files::create_dir(&self.0, 0o700)?;
        let pin = self.0.join(DIGEST_FILE);
        fs::write(&pin, digest).map_err(file_error("write", &pin))?;
        let (upper, work, root) = (self.0.join("upper"), self.0.join("work"), self.root());
        for directory in [&upper, &work, &root] {
            files::create_dir(directory, 0o700)?;
            owner.set_label(directory)?;
        }
        let users = match users {
            Some((path, ids)) => Some((File::open(&path).map_err(file_error("open", &path))?, ids)),
            None => None,
        };
        let users = users.as_ref().map(|(namespace, ids)| (namespace.as_fd(), *ids));
        runtime::container::mount_read_only_overlay(
            lowers,
            &upper,
            &work,
            users,
            owner.label.as_deref(),
            &root,
        )
        .map_err(|error| VolumeError::Overlay(Box::new(error)))
    }
}

/// Returns the digests of the images that the volumes of this node's pods use. Their tags may have moved since.
pub(crate) fn image_volume_digests(pods_dir: &Path) -> Result<Vec<String>, agent_image::ImageError> {
    let mut digests = Vec::new();
    for uid in list_subdirectories(pods_dir) {
        let volumes = pods_dir.join(uid).join(DIRECTORY);
        for name in list_subdirectories(&volumes) {
            let path = volumes.join(name).join(DIGEST_FILE);
            match runtime::transient::read_if_available(&path) {
                Ok(bytes) => digests.extend(bytes.map(|bytes| String::from_utf8_lossy(&bytes).into_owned())),
                Err(source) => {
                    return Err(agent_image::ImageError::Io {
                        what: "read",
                        path,
                        source,
                    });
                }
            }
        }
    }
    Ok(digests)
}
