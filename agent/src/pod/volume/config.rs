//! Writes a ConfigMap or a Secret as files. As in Kubernetes, the visible names are symbolic links through `..data`, which is replaced
//! atomically, so a reader sees either the old or the new contents.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use model::Kind;
use proto::v1::{KeyToPath, Volume, volume};

use super::VolumeError;
use crate::configs::{Configs, Content};
use crate::pod::files::{self, FileError, Owner};

/// The link to the directory with the current contents.
const DATA: &str = "..data";
const DATA_NEW: &str = "..data_new";

/// A volume's files by path.
pub(super) type Payload = BTreeMap<PathBuf, PayloadFile>;

pub(super) struct PayloadFile {
    pub(super) bytes: Vec<u8>,
    pub(super) mode: u32,
    /// The owner inside the container.
    pub(super) uid: u32,
}

impl PayloadFile {
    /// A file that belongs to root.
    pub(super) fn new(bytes: Vec<u8>, mode: u32) -> Self {
        Self { bytes, mode, uid: 0 }
    }
}

/// The object and the keys that a volume contains.
pub(super) struct Source<'a> {
    pub(super) kind: Kind,
    pub(super) name: &'a str,
    pub(super) items: &'a [KeyToPath],
    pub(super) default_mode: Option<i32>,
    pub(super) optional: bool,
}

/// Returns the source of a ConfigMap or Secret volume.
pub(super) fn source(volume: &Volume) -> Option<Source<'_>> {
    match volume.source.as_ref()? {
        volume::Source::ConfigMap(map) => Some(Source {
            kind: Kind::ConfigMap,
            name: &map.name,
            items: &map.items,
            default_mode: map.default_mode,
            optional: map.optional == Some(true),
        }),
        volume::Source::Secret(secret) => Some(Source {
            kind: Kind::Secret,
            name: &secret.secret_name,
            items: &secret.items,
            default_mode: secret.default_mode,
            optional: secret.optional == Some(true),
        }),
        _ => None,
    }
}

impl Source<'_> {
    /// Treats an optional object as required until the agent knows whether it exists.
    pub(super) fn required_until_synced(mut self, configs: &Configs) -> Self {
        self.optional &= configs.is_complete_for(self.kind);
        self
    }

    pub(super) fn content<'b>(&self, namespace: &str, configs: &'b Configs) -> Option<Content<'b>> {
        configs.content(self.kind, &format!("{namespace}/{}", self.name))
    }
}

/// Whether a volume has been populated.
pub(super) fn has_content(path: &Path) -> bool {
    path.join(DATA).exists()
}

/// Creates or updates the volume. If a required object was deleted, the volume stays unchanged. `mount_points` are the mount points inside
/// the volume.
pub(super) fn prepare(
    path: &Path,
    source: &Source<'_>,
    content: Option<Content<'_>>,
    mount_points: &[PathBuf],
    owner: &Owner,
    group: Option<u32>,
) -> Result<(), VolumeError> {
    let payload = match content {
        Some(content) => payload(source, content, group)?,
        None if source.optional => Payload::new(),
        None if has_content(path) => return Ok(()),
        None => {
            return Err(VolumeError::NotFound {
                kind: source.kind,
                name: source.name.to_owned(),
            });
        }
    };
    Ok(write(path, &payload, mount_points, owner, group)?)
}

/// The mode of a file. As in Kubernetes, the group that owns a volume's files can always read them.
pub(super) fn mode(written: Option<i32>, group: Option<u32>) -> u32 {
    let mode = u32::try_from(written.unwrap_or(model::default::FILE_MODE)).unwrap_or(0o644) & 0o777;
    if group.is_some() { mode | 0o440 } else { mode }
}

/// The volume's files: all keys, or the selected items.
pub(super) fn payload(
    source: &Source<'_>,
    content: Content<'_>,
    group: Option<u32>,
) -> Result<Payload, VolumeError> {
    let mode = |own: Option<i32>| mode(own.or(source.default_mode), group);
    if source.items.is_empty() {
        let entries = content.entries();
        let files =
            entries.map(|(key, bytes)| (PathBuf::from(key), PayloadFile::new(bytes.to_vec(), mode(None))));
        return Ok(files.collect());
    }
    let mut payload = Payload::new();
    for item in source.items {
        match content.get(&item.key) {
            Some(bytes) => {
                payload.insert(
                    PathBuf::from(&item.path),
                    PayloadFile::new(bytes.to_vec(), mode(item.mode)),
                );
            }
            None if source.optional => {}
            None => {
                return Err(VolumeError::NoKey {
                    kind: source.kind,
                    key: item.key.clone(),
                });
            }
        }
    }
    Ok(payload)
}

/// Writes the payload to the volume and switches readers to it atomically.
///
/// | crash | readers see | the next call |
/// |---|---|---|
/// | before `..data` is replaced | the old contents | creates a new directory and removes the others |
/// | after `..data` is replaced | the new contents | adds the missing links |
pub(super) fn write(
    path: &Path,
    payload: &Payload,
    mount_points: &[PathBuf],
    owner: &Owner,
    group: Option<u32>,
) -> Result<(), FileError> {
    files::create_dir(path, 0o755)?;
    owner.assign(path, 0, group.unwrap_or(0))?;
    let data = path.join(DATA);
    let current = match fs::read_link(&data) {
        Ok(target) => Some(target),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => return Err(files::file_error("read", &data)(error)),
    };
    let target = match current {
        Some(target) if is_up_to_date(&path.join(&target), payload, mount_points) => target,
        _ => replace(path, payload, owner, group)?,
    };
    // The visible names are the first components of the paths.
    let names: BTreeSet<PathBuf> = payload
        .keys()
        .filter_map(|path| {
            path.components()
                .next()
                .map(|part| PathBuf::from(part.as_os_str()))
        })
        .collect();
    for name in &names {
        let link = path.join(name);
        match symlink(Path::new(DATA).join(name), &link) {
            Ok(()) => owner.assign(&link, 0, group.unwrap_or(0))?,
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => return Err(files::file_error("create", &link)(error)),
        }
    }
    for entry in fs::read_dir(path).map_err(files::file_error("list", path))? {
        let entry = entry.map_err(files::file_error("list", path))?;
        let name = PathBuf::from(entry.file_name());
        if name == Path::new(DATA) || name == target || names.contains(&name) {
            continue;
        }
        let kind = entry.file_type().map_err(files::file_error("inspect", path))?;
        if kind.is_symlink() {
            files::remove_file(&entry.path())?;
        } else if name.as_os_str().as_encoded_bytes().starts_with(b"..") {
            files::remove_tree(&entry.path())?;
        }
        // Any other entry is a mount point that the runtime created. Removing it would detach the mount.
    }
    Ok(())
}

/// Writes a new directory and points `..data` to it.
fn replace(path: &Path, payload: &Payload, owner: &Owner, group: Option<u32>) -> Result<PathBuf, FileError> {
    // Programs detect an update by the target of `..data`, so a name is never reused. The kubelet's names are times too.
    let mut number = jiff::Timestamp::now().as_nanosecond();
    let name = loop {
        let name = PathBuf::from(format!("..{number}"));
        match fs::create_dir(path.join(&name)) {
            Ok(()) => break name,
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => number += 1,
            Err(error) => return Err(files::file_error("create", &path.join(&name))(error)),
        }
    };
    let directory = path.join(&name);
    owner.assign(&directory, 0, group.unwrap_or(0))?;
    for (relative, PayloadFile { bytes, mode, uid }) in payload {
        let mut made = directory.clone();
        for part in relative.parent().into_iter().flat_map(Path::components) {
            made.push(part);
            if !made.is_dir() {
                files::create_dir(&made, 0o755)?;
                owner.assign(&made, 0, group.unwrap_or(0))?;
            }
        }
        let file = directory.join(relative);
        fs::write(&file, bytes).map_err(files::file_error("write", &file))?;
        owner.assign(&file, *uid, group.unwrap_or(0))?;
        fs::set_permissions(&file, fs::Permissions::from_mode(*mode))
            .map_err(files::file_error("set the mode of", &file))?;
    }
    let new = path.join(DATA_NEW);
    files::remove_file(&new)?;
    symlink(&name, &new).map_err(files::file_error("create", &new))?;
    owner.assign(&new, 0, group.unwrap_or(0))?;
    let data = path.join(DATA);
    fs::rename(&new, &data).map_err(files::file_error("replace", &data))?;
    Ok(name)
}

/// Whether a directory already has these contents, ignoring mount points. An unreadable directory is rewritten.
fn is_up_to_date(directory: &Path, payload: &Payload, mount_points: &[PathBuf]) -> bool {
    let Ok(count) = count_files(directory) else {
        return false;
    };
    let is_made = |place: &&PathBuf| !payload.contains_key(*place) && directory.join(place).is_file();
    let made: BTreeSet<&PathBuf> = mount_points.iter().filter(is_made).collect();
    count == payload.len() + made.len()
        && payload.iter().all(|(relative, PayloadFile { bytes, mode, .. })| {
            let file = directory.join(relative);
            let same_mode = fs::metadata(&file).is_ok_and(|meta| meta.permissions().mode() & 0o777 == *mode);
            same_mode && fs::read(&file).is_ok_and(|found| found == *bytes)
        })
}

/// Counts the files in a tree. Only the agent writes to the directory, so the manifest's paths bound the recursion.
fn count_files(directory: &Path) -> io::Result<usize> {
    let mut count = 0;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        count += match entry.file_type()?.is_dir() {
            true => count_files(&entry.path())?,
            false => 1,
        };
    }
    Ok(count)
}
