//! Reads a container's actual isolation from the kernel and compares it with the specification.
//!
//! `observe` only reads, and `compare` is pure. A row that is not `isolated` means that the kernel state differs from the
//! specification.

mod compare;
mod devices;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::CString;
use std::fs;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use sys::path::Resolve;

pub use compare::{LayerComparison, compare};
pub use devices::compare_devices;

use crate::apparmor;
use crate::cgroup::{Cgroup, CgroupError, EffectiveLimits};
use crate::spec::ContainerSpec;

/// An error from inspecting a container.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InspectError {
    /// The process has exited.
    #[error("process {pid} has exited")]
    Exited {
        /// The PID.
        pid: i32,
    },
    /// A kernel file could not be read.
    #[error("failed to read {}", .path.display())]
    File {
        /// The file's path.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// The cgroup could not be read.
    #[error("failed to read the cgroup")]
    Cgroup(#[from] CgroupError),
}

/// The inspected namespaces, by their names in /proc/PID/ns.
pub const NAMESPACES: [&str; 7] = ["user", "mnt", "uts", "ipc", "pid", "net", "cgroup"];

/// A namespace of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Namespace {
    /// The namespace's inode number.
    pub inode: u64,
    /// Whether the observer is in the same namespace, which makes it the host's.
    pub host: bool,
}

/// One line of a container's mountinfo. The innermost mount is listed last.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountLine {
    /// The mounted directory within the file system.
    pub root: String,
    /// The mount point.
    pub point: PathBuf,
    /// Options of the mount.
    pub options: BTreeSet<String>,
    /// Type of the file system.
    pub fstype: String,
}

/// The kernel's state of a container's init process.
#[derive(Clone, Debug, PartialEq)]
pub struct ObservedIsolation {
    /// The namespaces, by type.
    pub namespaces: BTreeMap<&'static str, Namespace>,
    /// Ranges of first container ID, first host ID and count.
    pub uid_map: Vec<(u32, u32, u32)>,
    /// The GID ranges, in the format of `uid_map`.
    pub gid_map: Vec<(u32, u32, u32)>,
    /// 0 none, 1 strict, 2 filters.
    pub seccomp_mode: u32,
    /// Number of seccomp filters; `None` if the kernel does not report it (before 5.9).
    pub seccomp_filters: Option<u32>,
    /// The process cannot gain privileges through exec.
    pub no_new_privs: bool,
    /// The effective capabilities, as a bit mask.
    pub effective: u64,
    /// The permitted capabilities, as a bit mask.
    pub permitted: u64,
    /// The bounding set, as a bit mask.
    pub bounding: u64,
    /// The AppArmor label; `None` if AppArmor is disabled.
    pub apparmor: Option<apparmor::Label>,
    /// The label of another security module, usually SELinux; `None` if there is no such module.
    pub label: Option<String>,
    /// The specification's SELinux label in the kernel's canonical form; `None` if the kernel rejects it.
    pub canonical_spec_label: Option<String>,
    /// The cgroup paths of the process in all hierarchies.
    pub cgroups: BTreeSet<String>,
    /// The expected cgroup path.
    pub cgroup_expected: PathBuf,
    /// Whether limits use cgroup v2.
    pub cgroup_v2: bool,
    /// The effective limits.
    pub limits: EffectiveLimits,
    /// All mounts of the process.
    pub mounts: Vec<MountLine>,
    /// The specification's masked and read-only paths that do not exist in the container.
    pub absent_paths: BTreeSet<String>,
}

/// Reads the state of a container's init process.
pub fn observe(pid: i32, cgroup: &Cgroup, spec: &ContainerSpec) -> Result<ObservedIsolation, InspectError> {
    let file = |name: &str| PathBuf::from(format!("/proc/{pid}/{name}"));
    let read =
        |name: &str| fs::read_to_string(file(name)).map_err(|source| read_error(pid, file(name), source));
    let mut namespaces = BTreeMap::new();
    for kind in NAMESPACES {
        let inode = |path: PathBuf| match fs::metadata(&path) {
            Ok(namespace) => Ok(namespace.ino()),
            Err(source) => Err(read_error(pid, path, source)),
        };
        let its = inode(file(&format!("ns/{kind}")))?;
        namespaces.insert(
            kind,
            Namespace {
                inode: its,
                host: its == inode(format!("/proc/self/ns/{kind}").into())?,
            },
        );
    }
    let status = read("status")?;
    let field = |name: &str| {
        status
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
            .map(str::trim)
    };
    let mask = |name: &str| {
        field(name)
            .and_then(|text| u64::from_str_radix(text, 16).ok())
            .unwrap_or(0)
    };
    let apparmor = apparmor::is_enabled()
        .then(|| apparmor::Label::read(pid))
        .transpose();
    let apparmor = apparmor.map_err(|source| read_error(pid, file("attr/apparmor/current"), source))?;
    let label = match fs::read_to_string(file("attr/current")) {
        // The security modules share this file.
        Ok(_) if apparmor.is_some() && !crate::container::selinux_enabled() => None,
        Ok(label) => Some(label.trim_end_matches(['\0', '\n']).to_owned()),
        // EINVAL: no security module is active.
        Err(_) => None,
    };
    Ok(ObservedIsolation {
        namespaces,
        uid_map: parse_id_map(&read("uid_map")?),
        gid_map: parse_id_map(&read("gid_map")?),
        seccomp_mode: field("Seccomp").and_then(|text| text.parse().ok()).unwrap_or(0),
        seccomp_filters: field("Seccomp_filters").and_then(|text| text.parse().ok()),
        no_new_privs: field("NoNewPrivs") == Some("1"),
        effective: mask("CapEff"),
        permitted: mask("CapPrm"),
        bounding: mask("CapBnd"),
        apparmor,
        label,
        canonical_spec_label: spec
            .config
            .process()
            .as_ref()
            .and_then(|process| process.selinux_label().as_deref())
            .and_then(canonical_label),
        cgroups: read("cgroup")?
            .lines()
            .filter_map(|line| line.splitn(3, ':').nth(2).map(str::to_owned))
            .collect(),
        cgroup_expected: cgroup.path(),
        cgroup_v2: cgroup.layout().is_v2(),
        limits: cgroup.effective_limits()?,
        mounts: parse_mountinfo(&read("mountinfo")?),
        absent_paths: find_absent_paths(pid, spec)?,
    })
}

/// Returns the kernel's canonical form of a label, for example `s0:c1.c3` for `s0:c3,c2,c1`. Returns `None` if the label is
/// invalid or SELinux is disabled.
fn canonical_label(label: &str) -> Option<String> {
    // The response is read from the same open file (Linux, security/selinux/selinuxfs.c, selinux_transaction_write).
    let mut file = fs::OpenOptions::new()
        .read(true)
        .write(true)
        .open("/sys/fs/selinux/context")
        .ok()?;
    file.write_all(label.as_bytes()).ok()?;
    let mut answer = String::new();
    file.take(LABEL_BYTES_MAX).read_to_string(&mut answer).ok()?;
    Some(answer.trim_end_matches('\0').to_owned())
}

/// The kernel's response is at most one page.
const LABEL_BYTES_MAX: u64 = 4096;

fn read_error(pid: i32, path: PathBuf, source: io::Error) -> InspectError {
    const ESRCH: i32 = nix::libc::ESRCH;
    if source.kind() == io::ErrorKind::NotFound || source.raw_os_error() == Some(ESRCH) {
        InspectError::Exited { pid }
    } else {
        InspectError::File { path, source }
    }
}

fn parse_id_map(text: &str) -> Vec<(u32, u32, u32)> {
    text.lines()
        .filter_map(|line| {
            let mut numbers = line.split_whitespace().map(str::parse);
            Some((
                numbers.next()?.ok()?,
                numbers.next()?.ok()?,
                numbers.next()?.ok()?,
            ))
        })
        .collect()
}

/// The lines of a mountinfo file.
pub(crate) fn parse_mountinfo(text: &str) -> Vec<MountLine> {
    text.lines()
        .filter_map(|line| {
            let (left, right) = line.split_once(" - ")?;
            let mut left = left.split(' ').skip(3);
            Some(MountLine {
                root: unescape(left.next()?),
                point: unescape(left.next()?).into(),
                options: left.next()?.split(',').map(str::to_owned).collect(),
                fstype: right.split(' ').next()?.to_owned(),
            })
        })
        .collect()
}

/// Returns the masked and read-only paths that do not exist in the container.
fn find_absent_paths(pid: i32, spec: &ContainerSpec) -> Result<BTreeSet<String>, InspectError> {
    let mut absent = BTreeSet::new();
    let Some(linux) = spec.config.linux() else {
        return Ok(absent);
    };
    let path = PathBuf::from(format!("/proc/{pid}/root"));
    let root = fs::File::open(&path).map_err(|source| read_error(pid, path, source))?;
    for covered in linux
        .masked_paths()
        .iter()
        .chain(linux.readonly_paths())
        .flatten()
    {
        let Ok(inside) = CString::new(covered.trim_start_matches('/')) else {
            continue;
        };
        match sys::path::open(root.as_fd(), &inside, nix::libc::O_PATH, 0, Resolve::InRoot) {
            Ok(_) => {}
            Err(error) if matches!(error.raw_os_error(), Some(nix::libc::ENOENT | nix::libc::ENOTDIR)) => {
                absent.insert(covered.clone());
            }
            Err(source) => {
                return Err(InspectError::File {
                    path: Path::new(covered).to_owned(),
                    source,
                });
            }
        }
    }
    Ok(absent)
}

/// Decodes the octal escapes in a path from /proc/PID/mountinfo (proc_pid_mountinfo(5)).
pub fn unescape(text: &str) -> String {
    let mut bytes = Vec::with_capacity(text.len());
    let raw = text.as_bytes();
    let mut index = 0;
    while index < raw.len() {
        let octal = raw.get(index + 1..index + 4).filter(|_| raw[index] == b'\\');
        match octal.and_then(|digits| u8::from_str_radix(std::str::from_utf8(digits).ok()?, 8).ok()) {
            Some(byte) => {
                bytes.push(byte);
                index += 4;
            }
            None => {
                bytes.push(raw[index]);
                index += 1;
            }
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mountinfo_escapes_are_decoded() {
        let text = "36 35 98:0 /a\\040b /mnt\\134x ro,nosuid master:1 - ext4 /dev/root rw,errors=continue\n\
                    37 35 0:5 / /dev rw - devtmpfs none rw\nnonsense\n";
        let lines = parse_mountinfo(text);
        assert_eq!(lines.len(), 2);
        assert_eq!(lines[0].root, "/a b");
        assert_eq!(lines[0].point, Path::new("/mnt\\x"));
        assert!(lines[0].options.contains("ro"));
        assert_eq!(lines[1].fstype, "devtmpfs");
        assert_eq!(unescape("a\\04"), "a\\04", "a cut escape is text");
    }
}
