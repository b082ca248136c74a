//! The sizes that PersistentVolumeClaims request, for eviction under disk pressure.

use std::collections::BTreeMap;
use std::path::PathBuf;

use proto::v1::BoundVolume;

use super::metadata::VolumeMetadata;
use super::{DATA, VolumeStore, data_dir, image, is_uid, list_directory};

/// The requested size of a volume that is a plain directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StorageRequest {
    /// NAMESPACE/NAME of the claim.
    pub(crate) claim: String,
    pub(crate) bytes: u64,
    /// The directory that pods write to.
    pub(crate) data: PathBuf,
}

impl VolumeStore {
    /// Returns the requests that are stored beside the volumes, by uid. This includes volumes that no pod uses.
    pub(crate) fn stored_requests(&self) -> BTreeMap<String, StorageRequest> {
        let uids = list_directory(&self.directory).unwrap_or_default(); // `statuses` logs the error
        let requests = uids.into_iter().filter(|name| is_uid(name)).filter_map(|uid| {
            let path = self.directory.join(&uid);
            let label = VolumeMetadata::read(&path);
            let request = StorageRequest {
                claim: label.claim,
                bytes: label.requested_bytes.filter(|_| !image::is_image(&path))?,
                data: path.join(DATA),
            };
            Some((uid, request))
        });
        requests.collect()
    }

    /// Returns the request of a pod's volume. An image has none, because it cannot outgrow its size.
    pub(crate) fn request_of(&self, claim: String, volume: &BoundVolume) -> Option<StorageRequest> {
        let is_image = volume.path.is_empty() && image::is_image(&self.directory.join(&volume.uid));
        Some(StorageRequest {
            claim,
            bytes: requested_bytes(volume).filter(|_| !is_image)?,
            data: data_dir(&self.directory, volume),
        })
    }
}

/// Returns the size that the volume's claim requests. Controllers below schema level 11 send none.
pub(super) fn requested_bytes(volume: &BoundVolume) -> Option<u64> {
    u64::try_from(volume.size).ok().filter(|bytes| *bytes > 0)
}
