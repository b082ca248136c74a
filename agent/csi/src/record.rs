//! The durable record of the calls that may have taken effect for a volume. It contains no Secret, token or volume attribute.
//!
//! A record is saved before the call that it announces, and changed back only after the call has been undone. A file is replaced by
//! rename(2), so a crash leaves its old or its new content, and both cover every call that was sent. The next save overwrites a
//! leftover temporary file.
//!
//! A lost record would let the cluster detach a mounted volume. So there are two copies, in the data directory and in the kubelet
//! directory. Each has a line with the version and a CRC-32C, followed by JSON.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::error::{CsiError, file_error};
use crate::layout::{TargetKey, check_name, create_directories, remove_entry};
use crate::request::{Publication, VolumeId, sha256_hex};

const VERSION: u32 = 1;
const EXTENSION: &str = "record";

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) id: VolumeId,
    /// `TargetState::Published` is valid only during this boot.
    pub(crate) boot_id: String,
    /// The VolumeAttachment under which the volume was mounted.
    pub(crate) attachment_uid: String,
    /// The SELinux context with which the volume was mounted.
    pub(crate) mount_label: Option<String>,
    /// Set if the volume may be staged. The key determines the staging path.
    pub(crate) staged_for: Option<TargetKey>,
    /// The last target stays in this list until the volume is unstaged.
    pub(crate) targets: Vec<(TargetKey, TargetState)>,
    /// The size at which this node mounted a shared volume, or to which it has expanded the volume.
    pub(crate) mounted_bytes: i64,
    /// A call that mounts may still be running in the driver.
    pub(crate) has_uncertain_call: bool,
    /// The released targets that such a call could still mount. They do not keep the volume in use.
    pub(crate) watched: Vec<TargetKey>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum TargetState {
    /// The target only keeps the volume in use.
    Reserved,
    /// NodePublishVolume may have taken effect.
    Uncertain,
    Published(Publication),
}

impl Record {
    pub(crate) fn new(id: VolumeId) -> Self {
        Self {
            id,
            boot_id: String::new(),
            attachment_uid: String::new(),
            mount_label: None,
            staged_for: None,
            targets: Vec::new(),
            mounted_bytes: 0,
            has_uncertain_call: false,
            watched: Vec::new(),
        }
    }

    pub(crate) fn state(&self, key: &TargetKey) -> Option<TargetState> {
        self.targets
            .iter()
            .find(|(other, _)| other == key)
            .map(|(_, state)| *state)
    }

    pub(crate) fn set_state(&mut self, key: &TargetKey, state: TargetState) {
        match self.targets.iter_mut().find(|(other, _)| other == key) {
            Some(target) => target.1 = state,
            None => self.targets.push((key.clone(), state)),
        }
    }

    /// Returns the targets that may be published.
    pub(crate) fn active_targets(&self) -> impl Iterator<Item = &(TargetKey, TargetState)> {
        self.targets
            .iter()
            .filter(|(_, state)| *state != TargetState::Reserved)
    }
}

#[derive(Clone)]
pub(crate) struct RecordStore {
    /// The first directory is written first, and its copy is preferred.
    pub(crate) directories: [PathBuf; 2],
}

impl RecordStore {
    pub(crate) fn load(&self) -> Result<Vec<Record>, CsiError> {
        let mut records = BTreeMap::new();
        for directory in self.directories.iter().rev() {
            let entries = match fs::read_dir(directory) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                entries => entries.map_err(file_error("list", directory))?,
            };
            for entry in entries {
                let path = entry.map_err(file_error("list", directory))?.path();
                if path.extension().is_none_or(|extension| extension != EXTENSION) {
                    continue;
                }
                match decode(&fs::read(&path).map_err(file_error("read", &path))?) {
                    Some(record) => drop(records.insert(record.id.clone(), record)),
                    None => tracing::error!("ignoring the damaged CSI volume record {}", path.display()),
                }
            }
        }
        Ok(records.into_values().collect())
    }

    /// Writes a record, or deletes it if it has no target. A deletion is not synced: a record that reappears is undone again.
    pub(crate) fn save(&self, record: &Record) -> Result<(), CsiError> {
        let name = sha256_hex(&format!("{}/{}", record.id.driver, record.id.handle));
        for directory in &self.directories {
            let path = directory.join(&name).with_extension(EXTENSION);
            if record.targets.is_empty() && record.watched.is_empty() {
                remove_entry(&path.with_extension("tmp"))?;
                remove_entry(&path)?;
                continue;
            }
            if !directory.exists() {
                create_directories(directory)?;
                sync_parent(directory).map_err(file_error("create", directory))?;
            }
            replace(&path, record).map_err(file_error("write", &path))?;
        }
        Ok(())
    }
}

fn header(json: &str) -> String {
    format!("{VERSION} {:08x}", crc32c::crc32c(json.as_bytes()))
}

fn decode(bytes: &[u8]) -> Option<Record> {
    let (first, json) = str::from_utf8(bytes).ok()?.split_once('\n')?;
    let record: Record = serde_json::from_str(json).ok()?;
    let keys = record
        .targets
        .iter()
        .map(|(key, _)| key)
        .chain(&record.staged_for)
        .chain(&record.watched);
    let names = keys.flat_map(|key| [&key.pod_uid, &key.name]);
    let has_valid_names = names
        .chain([&record.id.driver])
        .all(|name| check_name(name).is_ok());
    (first == header(json) && has_valid_names).then_some(record)
}

fn replace(path: &Path, record: &Record) -> io::Result<()> {
    let (temporary, json) = (path.with_extension("tmp"), serde_json::to_string(record)?);
    let mut file = File::create(&temporary)?;
    file.write_all(format!("{}\n{json}", header(&json)).as_bytes())?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    sync_parent(path)
}

fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(path.parent().unwrap_or(path))?.sync_all()
}
