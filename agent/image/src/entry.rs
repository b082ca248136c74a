//! Validates the path and metadata of a layer's archive entry.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use super::archive::Entry;
use super::unpack::UnpackError;
use rustix::fs::{Gid, Mode, Timespec, Uid};

/// The largest valid user or group ID. chown(2) treats the next value as "leave unchanged".
const ID_MAX: u32 = u32::MAX - 1;
/// Maximum length of an entry's name in an error message.
const DISPLAY_CHARACTERS_MAX: usize = 256;

/// Owner, mode and time of an entry.
#[derive(Clone, Copy)]
pub(super) struct Attributes {
    pub uid: Uid,
    pub gid: Gid,
    pub mode: Mode,
    pub time: Timespec,
}

impl Attributes {
    pub(super) fn id_max(&self) -> u32 {
        self.uid.as_raw().max(self.gid.as_raw())
    }
}

pub(super) fn parse_attributes<R: io::Read>(
    entry: &Entry<R>,
    display_path: &Path,
) -> Result<Attributes, UnpackError> {
    let header = entry.header();
    let id = |id: u64| match u32::try_from(id) {
        Ok(id) if id <= ID_MAX => Ok(id),
        _ => Err(UnpackError::Refused {
            path: display_path.to_owned(),
            reason: format!("its owner ID {id} exceeds the maximum, {ID_MAX}"),
        }),
    };
    // Some builders leave numeric fields blank, which Go's archive/tar reads as zero (strconv.go, `parseOctal`).
    let fields = header.as_old();
    let number =
        |field: &[u8], value: io::Result<u64>| match field.iter().all(|byte| matches!(byte, 0 | b' ')) {
            true => Ok(0),
            false => value.map_err(UnpackError::archive),
        };
    let uid = id(number(&fields.uid, header.uid())?)?;
    let gid = id(number(&fields.gid, header.gid())?)?;
    let mode = (number(&fields.mode, header.mode().map(u64::from))? & 0o7777) as u32;
    let seconds = i64::try_from(number(&fields.mtime, header.mtime())?).unwrap_or(i64::MAX);
    Ok(Attributes {
        uid: Uid::from_raw(uid),
        gid: Gid::from_raw(gid),
        mode: Mode::from_raw_mode(mode),
        time: Timespec {
            tv_sec: seconds,
            tv_nsec: 0,
        },
    })
}

/// Escapes and truncates an entry's name to one short line for error messages.
pub(super) fn escape_for_display(path: &Path) -> PathBuf {
    let text = path.to_string_lossy();
    let mut display_path: String = text
        .chars()
        .take(DISPLAY_CHARACTERS_MAX)
        .flat_map(char::escape_debug)
        .collect();
    if text.chars().nth(DISPLAY_CHARACTERS_MAX).is_some() {
        display_path.push_str("...");
    }
    PathBuf::from(display_path)
}

/// Returns the entry's path relative to the root, cleaned lexically as containerd does. A path that leaves the root is refused.
pub(super) fn sanitize_path(path: &Path, display_path: &Path) -> Result<PathBuf, UnpackError> {
    let refused = |reason: &str| UnpackError::Refused {
        path: display_path.to_owned(),
        reason: reason.to_owned(),
    };
    if path.as_os_str().as_bytes().contains(&0) {
        return Err(refused("its name has a NUL byte"));
    }
    let mut clean = PathBuf::new();
    for part in path.components() {
        match part {
            Component::RootDir | Component::CurDir => {}
            Component::Normal(name) => clean.push(name),
            Component::ParentDir if clean.pop() => {}
            Component::ParentDir | Component::Prefix(_) => {
                return Err(refused("its path escapes the root through `..`"));
            }
        }
    }
    Ok(clean)
}

pub(super) fn link_target<R: io::Read>(
    entry: &Entry<R>,
    display_path: &Path,
) -> Result<OsString, UnpackError> {
    match entry.link() {
        Some(name) if !name.is_empty() && !name.as_bytes().contains(&0) => Ok(name.to_owned()),
        _ => Err(UnpackError::Refused {
            path: display_path.to_owned(),
            reason: "its link target is empty or invalid".to_owned(),
        }),
    }
}
