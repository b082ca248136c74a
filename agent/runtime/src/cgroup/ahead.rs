//! Groups that are made before their names are known. With v1 a pod and its container take twenty directories, a seventh of their
//! start; and v1 renames a group within its parent (Linux, kernel/cgroup/cgroup-v1.c, `cgroup1_rename`). v2 takes two, and renames none.
//!
//! Nobody holds them: who renames one has it. No process enters one before that, and they go with the group above them.

use std::fs;
use std::io::ErrorKind::{AlreadyExists, NotFound};
use std::path::Path;

use super::{Cgroup, CgroupError, Layout};

/// Files that most starts write. The kernel makes the inode of each when it is first looked up.
const FILES: [&str; 12] = [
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

/// Whom a group waits for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Next {
    /// Beside those of other pods.
    Pod,
    /// In that of its pod.
    Container,
}

impl Next {
    fn name(self) -> &'static str {
        match self {
            Self::Pod => "next.pod",
            Self::Container => "next.container",
        }
    }

    /// The name of what waits in it.
    pub(super) fn below(self) -> Option<&'static str> {
        matches!(self, Self::Pod).then_some(Self::Container.name())
    }

    /// Makes it this directory; whether there was one. Whatever else is wrong, mkdir(2) says next.
    pub(super) fn take(self, directory: &Path) -> bool {
        fs::rename(directory.with_file_name(self.name()), directory).is_ok()
    }
}

impl Cgroup {
    /// Has groups wait below this one for the next pod and its first container.
    pub fn make_ahead(&self) -> Result<(), CgroupError> {
        let Layout::V1 { hierarchies, .. } = &self.layout else {
            return Ok(());
        };
        for hierarchy in hierarchies {
            let mut path = hierarchy.mount.join(&self.path);
            for next in [Next::Pod, Next::Container] {
                path.push(next.name());
                // Not found: the first pod makes what is above, or one has just taken it.
                if let Err(source) = fs::create_dir(&path)
                    && !matches!(source.kind(), AlreadyExists | NotFound)
                {
                    return Err(CgroupError::File {
                        action: "make",
                        path,
                        value: None,
                        source,
                    });
                }
                let is_here = |file: &&str| {
                    file.split_once('.')
                        .is_none_or(|(controller, _)| hierarchy.controllers.contains(controller))
                };
                for file in FILES.into_iter().filter(is_here) {
                    // Whoever needs one that is missing says so.
                    drop(fs::metadata(path.join(file)));
                }
            }
        }
        Ok(())
    }
}
