//! Pre-created cgroups. With v1, a pod and its container need twenty directories, which take a seventh of the start time. v1 can
//! rename a cgroup within its parent (Linux, kernel/cgroup/cgroup-v1.c, `cgroup1_rename`), so the directories can be created
//! before their names are known. v2 needs only two directories and does not support renaming.
//!
//! A pre-created cgroup has no owner until a caller claims it by renaming it. No process enters it before that. It is removed
//! together with its parent.

use std::fs;
use std::io::ErrorKind::{AlreadyExists, NotFound};
use std::path::Path;

use super::{Cgroup, CgroupError, Layout, file_error};

/// Files that most container starts write. The kernel creates the inode of each on the first lookup.
const PREFETCHED_FILES: [&str; 12] = [
    "tasks",
    "cpu.shares",
    "cpu.cfs_period_us",
    "cpu.cfs_quota_us",
    "cpuset.cpus",
    "cpuset.mems",
    "devices.allow",
    "devices.deny",
    "memory.limit_in_bytes",
    "memory.memsw.limit_in_bytes",
    "memory.soft_limit_in_bytes",
    "pids.max",
];

/// The intended use of a pre-created cgroup.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PrecreatedCgroup {
    /// A sibling of the other pod cgroups.
    Pod,
    /// A child of the pod's cgroup.
    Container,
}

impl PrecreatedCgroup {
    fn name(self) -> &'static str {
        match self {
            Self::Pod => "next.pod",
            Self::Container => "next.container",
        }
    }

    /// Returns the name of the pre-created child cgroup, if any.
    pub(super) fn child_name(self) -> Option<&'static str> {
        matches!(self, Self::Pod).then_some(Self::Container.name())
    }

    /// Renames the pre-created cgroup to `directory` and returns whether that succeeded. The mkdir(2) that follows reports any
    /// other problem.
    pub(super) fn claim(self, directory: &Path) -> bool {
        fs::rename(directory.with_file_name(self.name()), directory).is_ok()
    }
}

impl Cgroup {
    /// Pre-creates cgroups below this one for the next pod and its first container.
    pub fn precreate_children(&self) -> Result<(), CgroupError> {
        let Layout::V1 { hierarchies, .. } = &self.layout else {
            return Ok(());
        };
        for hierarchy in hierarchies {
            let mut path = hierarchy.mount.join(&self.path);
            for next in [PrecreatedCgroup::Pod, PrecreatedCgroup::Container] {
                path.push(next.name());
                // NotFound: the first pod has not created the parent yet, or a pod has just claimed it.
                if let Err(source) = fs::create_dir(&path)
                    && !matches!(source.kind(), AlreadyExists | NotFound)
                {
                    return Err(file_error("create", &path)(source));
                }
                let is_here = |file: &&str| {
                    file.split_once('.')
                        .is_none_or(|(controller, _)| hierarchy.controllers.contains(controller))
                };
                for file in PREFETCHED_FILES.into_iter().filter(is_here) {
                    // A missing file is reported by the code that needs it.
                    drop(fs::metadata(path.join(file)));
                }
            }
        }
        Ok(())
    }
}
