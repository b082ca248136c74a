//! `volume.json` beside the data. It names the claim, for a user who has the disk but no cluster, and stores the volume's size.

use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::{VolumeError, file_error};
use crate::host::durable;

const NAME: &str = "volume.json";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct VolumeMetadata {
    /// NAMESPACE/NAME of the claim that the volume was created for.
    pub(super) claim: String,
    /// The last size that was set for an image or a subvolume. The kernel itself reports the size of a project quota.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) held_bytes: Option<u64>,
    /// The size that the claim requested when a pod last used the volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) requested_bytes: Option<u64>,
}

impl VolumeMetadata {
    /// Reads the metadata of a volume. If the file is unreadable, the size is set again, which is harmless.
    pub(super) fn read(volume: &Path) -> Self {
        let text = fs::read(volume.join(NAME)).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_default()
    }

    pub(super) fn write(&self, volume: &Path) -> Result<(), VolumeError> {
        let path = volume.join(NAME);
        let mut text = serde_json::to_vec(self).expect("a label always serializes");
        text.push(b'\n');
        durable::replace(&path, &text, 0o600).map_err(file_error("write", &path))
    }
}
