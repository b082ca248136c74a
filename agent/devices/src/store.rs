//! The durable state: one file in the directory of each pod that has devices, and one with the names of the plugins' resources.
//!
//! A file has a line with its version and checksum, followed by JSON. It is replaced atomically, so a crash leaves the old or the new
//! content. A pod's file is the only record of its devices: removing the pod's directory releases them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::error::{DeviceError, file_error};
use crate::protocol::ContainerResponse;

/// The devices of one resource that are reserved for one container.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Grant {
    pub(crate) container: String,
    pub(crate) resource: String,
    pub(crate) ids: Vec<String>,
    /// `None` until `Allocate` has succeeded.
    pub(crate) setup: Option<Setup>,
}

/// The result of `Allocate`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Setup {
    /// The response is valid only in this boot, because a reboot can give a device's path to another device.
    pub(crate) boot_id: String,
    pub(crate) needs_pre_start: bool,
    pub(crate) response: ContainerResponse,
}

#[derive(Debug)]
pub(crate) struct Store {
    pub(crate) pods_dir: PathBuf,
    pub(crate) resources_file: PathBuf,
    pub(crate) replace_file: fn(&Path, &[u8], u32) -> io::Result<()>,
}

impl Store {
    /// Returns the last known capacity of each resource.
    pub(crate) fn resources(&self) -> Result<BTreeMap<String, usize>, DeviceError> {
        read(&self.resources_file).map_err(file_error("read", &self.resources_file))
    }

    pub(crate) fn put_resources(&self, resources: &BTreeMap<String, usize>) -> Result<(), DeviceError> {
        self.write(&self.resources_file, resources)
    }

    pub(crate) fn grants(&self, uid: &str) -> Result<Vec<Grant>, DeviceError> {
        read(&self.pod_file(uid)).map_err(|source| DeviceError::UnknownDevices {
            uid: uid.to_owned(),
            source,
        })
    }

    /// Adds or replaces a grant. This fails once the pod's directory is removed.
    pub(crate) fn put_grant(&self, uid: &str, grant: Grant) -> Result<(), DeviceError> {
        let mut grants = self.grants(uid)?;
        grants.retain(|other| other.container != grant.container || other.resource != grant.resource);
        grants.push(grant);
        self.write(&self.pod_file(uid), &grants)
    }

    /// Stores a grant's setup, unless the grant was released during the call to the plugin.
    pub(crate) fn complete_grant(&self, uid: &str, grant: Grant) -> Result<(), DeviceError> {
        match self
            .grants(uid)?
            .iter()
            .any(|it| it.resource == grant.resource && it.ids == grant.ids)
        {
            true => self.put_grant(uid, grant),
            false => Err(file_error("update", &self.pod_file(uid))(
                io::ErrorKind::NotFound.into(),
            )),
        }
    }

    /// Returns the devices of all pods. An unreadable file is an error, because its pod could have any device.
    pub(crate) fn reserved_ids(&self, resource: &str) -> Result<BTreeSet<String>, DeviceError> {
        let failed = file_error("list", &self.pods_dir);
        let mut ids = BTreeSet::new();
        for entry in fs::read_dir(&self.pods_dir).map_err(&failed)? {
            let grants = self.grants(&entry.map_err(&failed)?.file_name().to_string_lossy())?;
            ids.extend(
                grants
                    .into_iter()
                    .filter(|grant| grant.resource == resource)
                    .flat_map(|grant| grant.ids),
            );
        }
        Ok(ids)
    }

    fn pod_file(&self, uid: &str) -> PathBuf {
        self.pods_dir.join(uid).join("device-grants")
    }

    fn write(&self, path: &Path, value: &impl Serialize) -> Result<(), DeviceError> {
        let write = || {
            let json = serde_json::to_string(value)?;
            (self.replace_file)(path, format!("{}\n{json}", header(&json)).as_bytes(), 0o600)
        };
        write().map_err(file_error("write", path))
    }
}

fn header(json: &str) -> String {
    format!("v1 {:08x}", crc32c::crc32c(json.as_bytes()))
}

fn read<T: DeserializeOwned + Default>(path: &Path) -> io::Result<T> {
    let text = match fs::read_to_string(path) {
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
            ) =>
        {
            return Ok(T::default());
        }
        text => text?,
    };
    match text.split_once('\n') {
        Some((first, json)) if first == header(json) => Ok(serde_json::from_str(json)?),
        _ => Err(io::Error::other(
            "the file has a wrong checksum or an unknown version",
        )),
    }
}
