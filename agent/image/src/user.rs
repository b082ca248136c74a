//! Resolves a container's `USER[:GROUP]` with the image's /etc/passwd and /etc/group.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{FileType, Mode, OFlags, openat, readlinkat};

use super::Image;
use super::lower_layers::{LayerEntry, LowerLayers, normalize_path};

/// Size limit for reading /etc/passwd or /etc/group.
const BYTES_MAX: u64 = 1 << 20;
/// Maximum number of supplementary groups. This is the kernel's limit (getgroups(2), NGROUPS_MAX).
const GROUPS_MAX: usize = 65_536;
/// Maximum number of symlinks in the path of a file.
const LINKS_MAX: usize = 8;

/// A user's identity inside the container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User {
    /// User id.
    pub uid: u32,
    /// Group id.
    pub gid: u32,
    /// The groups that list the user as a member.
    pub additional_gids: Vec<u32>,
    /// The user's home directory, if /etc/passwd specifies one.
    pub home: Option<String>,
}

/// A user or group could not be resolved.
#[derive(Debug, thiserror::Error)]
pub enum UserError {
    /// The name does not exist in the image.
    #[error("the image's {file} has no {name}")]
    Unknown {
        /// /etc/passwd or /etc/group.
        file: &'static str,
        /// The name.
        name: String,
    },
    /// A file of the image could not be read.
    #[error("failed to read the image's {file}")]
    Read {
        /// The file.
        file: &'static str,
        /// Cause.
        source: io::Error,
    },
}

impl Image {
    /// Resolves `USER[:GROUP]` in this image. An empty `spec` means root.
    pub fn resolve_user(&self, spec: &str) -> Result<User, UserError> {
        let (name, group) = spec.split_once(':').unwrap_or((spec, ""));
        let name = if name.is_empty() { "0" } else { name };
        let passwd = self.read_file("/etc/passwd")?;
        let entry = passwd
            .lines()
            .map(split_fields)
            .find(|fields| entry_matches(fields, name));
        let number = |entry: &Option<Vec<&str>>, at: usize| {
            entry.as_ref().and_then(|entry| entry.get(at)?.parse().ok())
        };
        let uid = number(&entry, 2).or_else(|| name.parse().ok());
        let uid = uid.ok_or_else(|| UserError::Unknown {
            file: "/etc/passwd",
            name: name.to_owned(),
        })?;
        let mut user = User {
            uid,
            gid: number(&entry, 3).unwrap_or(0),
            ..User::default()
        };
        user.home = entry
            .as_ref()
            .and_then(|entry| entry.get(5))
            .map(|home| (*home).to_owned());
        let groups = self.read_file("/etc/group")?;
        if !group.is_empty() {
            let entry = groups
                .lines()
                .map(split_fields)
                .find(|fields| entry_matches(fields, group));
            let gid = number(&entry, 2).or_else(|| group.parse().ok());
            user.gid = gid.ok_or_else(|| UserError::Unknown {
                file: "/etc/group",
                name: group.to_owned(),
            })?;
            return Ok(user); // as in Docker, an explicit group disables supplementary groups
        }
        if let Some(login) = entry.as_ref().and_then(|entry| entry.first()) {
            let member = |entry: &Vec<&str>| {
                entry
                    .get(3)
                    .is_some_and(|members| members.split(',').any(|one| one == *login))
            };
            let gids = groups
                .lines()
                .map(split_fields)
                .filter(member)
                .filter_map(|entry| entry.get(2)?.parse().ok());
            user.additional_gids = gids.filter(|gid| *gid != user.gid).take(GROUPS_MAX).collect();
        }
        Ok(user)
    }

    /// Reads a file of the image. Returns an empty string if the file does not exist or a layer has deleted it.
    fn read_file(&self, path: &'static str) -> Result<String, UserError> {
        let failed = |source| UserError::Read { file: path, source };
        let read = || -> io::Result<String> {
            let layers = LowerLayers::new(self.layers.clone());
            let Some(found) =
                resolve_path(&layers, Path::new(path))?.filter(|found| found.kind == FileType::RegularFile)
            else {
                return Ok(String::new());
            };
            let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let file = File::from(openat(&found.parent, &found.name, flags, Mode::empty())?);
            let mut bytes = Vec::new();
            file.take(BYTES_MAX).read_to_end(&mut bytes)?;
            Ok(String::from_utf8_lossy(&bytes).into_owned())
        };
        read().map_err(failed)
    }
}

/// Resolves a path in the merged layers, following symlinks as the container would. A symlink may point into another layer, as in
/// images built by Nix.
fn resolve_path(layers: &LowerLayers, path: &Path) -> io::Result<Option<LayerEntry>> {
    let mut path = normalize_path(path);
    'links: for _ in 0..=LINKS_MAX {
        let (mut so_far, mut found) = (PathBuf::new(), None);
        let mut parts = path.components();
        while let Some(part) = parts.next() {
            so_far.push(part);
            let Some(here) = layers.find(&so_far)? else {
                return Ok(None);
            };
            if here.kind == FileType::Symlink {
                let target = readlinkat(&here.parent, &here.name, Vec::<u8>::new())?;
                so_far.pop();
                so_far.push(OsStr::from_bytes(target.as_bytes()));
                path = normalize_path(&so_far.join(parts.as_path()));
                continue 'links;
            }
            found = Some(here);
        }
        return Ok(found);
    }
    Ok(None)
}

fn split_fields(line: &str) -> Vec<&str> {
    line.trim().split(':').collect()
}

/// Whether an entry matches `wanted` by name, or by ID if `wanted` is numeric.
fn entry_matches(fields: &[&str], wanted: &str) -> bool {
    let number = wanted.parse::<u32>().is_ok();
    fields.first() == Some(&wanted) || (number && fields.get(2) == Some(&wanted))
}
