//! The files, capabilities and system calls of a worker, which depend on its job.

use std::path::{Path, PathBuf};

use agent_process::Access::{ReadOnly, ReadWrite};
use agent_process::syscalls::Rule::{self, Allow, AllowIf};
use agent_process::syscalls::{CONNECT, OPEN_FILES};
use agent_process::{Capabilities, ConfineError, Confinement, Mount};
use rpc::v1::backup_job::Action;

use crate::protocol::Start;

/// The paths in the worker. A directory location keeps its own path, which error messages show.
const VOLUME: &str = "/.bulkhead/volume";
const SCRATCH: &str = "/.bulkhead/scratch";

const CAP_CHOWN: Capabilities = 1 << 0;
const CAP_DAC_OVERRIDE: Capabilities = 1 << 1;
const CAP_DAC_READ_SEARCH: Capabilities = 1 << 2;
const CAP_FOWNER: Capabilities = 1 << 3;
const CAP_FSETID: Capabilities = 1 << 4;
const CAP_SYS_ADMIN: Capabilities = 1 << 21;
const CAP_SETFCAP: Capabilities = 1 << 31;

/// For the memory limit, the owner of a lock, and the time zone of retention rules.
const JOB_FILES: [&str; 4] = [
    "/proc/self/status",
    "/proc/sys/kernel/hostname",
    "/etc/localtime",
    "/usr/share/zoneinfo",
];
const RESOLVER_FILES: [&str; 4] = [
    "/etc/resolv.conf",
    "/etc/hosts",
    "/etc/nsswitch.conf",
    "/etc/gai.conf",
];
/// `agent_transfer::tree` accesses inodes through this directory. The rest of /proc would lead to the files of other processes.
const DESCRIPTORS: &str = "/proc/self/fd";

const JOB_CALLS: &[Rule] = &[
    Allow("getdents64 readlink readlinkat uname"),
    AllowIf("kill", 1, &[0]), // sends no signal; checks whether the owner of a lock has exited
];
const DIRECTORY_CALLS: &[Rule] = &[Allow(
    "mkdir mkdirat rename renameat renameat2 unlink unlinkat fsync",
)];
const BACKUP_CALLS: &[Rule] = &[
    Allow("openat2 llistxattr lgetxattr syncfs"),
    Allow("pwrite64 ftruncate copy_file_range sendfile unlink unlinkat"),
    AllowIf("ioctl", 1, &[libc::FICLONE as i32]),
];
const RESTORE_CALLS: &[Rule] = &[
    Allow("openat2 mkdirat mknodat symlinkat linkat unlinkat rmdir pwrite64 ftruncate"),
    Allow("fchownat chmod fchmod fchmodat utimensat listxattr setxattr removexattr"),
];

/// Confines the process, and changes the paths in `start` to those in its new root.
/// `directories` has the canonical sources and the targets of the repository's mounts, and is empty for S3.
pub(crate) fn enter(start: &mut Start, directories: &[(PathBuf, PathBuf)]) -> Result<(), ConfineError> {
    let existing = |path| Path::new(path).exists().then(|| Mount::new(path, path, ReadOnly));
    let mut mounts: Vec<_> = JOB_FILES.into_iter().filter_map(existing).collect();
    let mut syscalls = vec![OPEN_FILES, JOB_CALLS];
    // No job has CAP_SYS_RESOURCE, so the quotas of volumes apply.
    let mut capabilities = 0;
    let action = start.job.as_ref().and_then(|job| job.action.as_ref());
    if let Some(Action::Create(_)) = action {
        mounts.push(Mount::new(DESCRIPTORS, DESCRIPTORS, ReadOnly));
        mounts.push(Mount::new(&start.volume, VOLUME, ReadOnly));
        mounts.push(Mount::new(&start.scratch, SCRATCH, ReadWrite));
        syscalls.push(BACKUP_CALLS);
        // Without CAP_SYS_ADMIN, the kernel silently hides `trusted.*` attributes (xattr(7)). The filter denies mounts and namespaces.
        capabilities |= CAP_DAC_READ_SEARCH | CAP_SYS_ADMIN;
    } else if !start.volume.is_empty() {
        mounts.push(Mount::new(DESCRIPTORS, DESCRIPTORS, ReadOnly));
        mounts.push(Mount::new(&start.volume, VOLUME, ReadWrite));
        syscalls.push(RESTORE_CALLS);
        capabilities |= CAP_CHOWN | CAP_DAC_OVERRIDE | CAP_FOWNER | CAP_FSETID | CAP_SETFCAP;
    }
    if !directories.is_empty() {
        // All other jobs write at least a lock.
        let is_listing = matches!(action, Some(Action::List(_)));
        let access = if is_listing { ReadOnly } else { ReadWrite };
        mounts.extend(
            directories
                .iter()
                .map(|(from, to)| Mount::new(from, to, access).canonical()),
        );
        syscalls.push(DIRECTORY_CALLS);
        capabilities |= CAP_DAC_OVERRIDE; // the directory may belong to any user
    } else {
        mounts.extend(RESOLVER_FILES.into_iter().filter_map(existing));
        syscalls.push(CONNECT);
        let bucket = start
            .job
            .as_ref()
            .and_then(|job| job.repository.as_ref()?.s3.as_ref());
        let role = bucket.and_then(|bucket| bucket.assume_role.as_ref());
        outbound::preload(&[
            bucket.map_or("", |it| &it.url),
            role.map_or("", |it| &it.sts_endpoint),
        ]);
    }
    let confinement = Confinement {
        user: 0, // an NFS server checks the uid and ignores capabilities
        capabilities,
        mounts: &mounts,
        syscalls: &syscalls,
        oom_score_adj: Some(1000),
    };
    confinement.enter()?;
    for (path, target) in [(&mut start.volume, VOLUME), (&mut start.scratch, SCRATCH)] {
        if !path.is_empty() {
            target.clone_into(path);
        }
    }
    Ok(())
}
