//! Sets the ownership of a claim's files. Before a pod's containers start, the files get its `fsGroup` and a label that every pod can
//! read. The ids are in-container ids, because the mount is idmapped.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, chmod, chownat, fstat, openat};
use rustix::io::Errno;
use rustix::process::Gid;

use crate::pod::files::Owner;

/// The maximum directory depth. Each level uses descriptors of the agent, and containers can nest directories without limit.
const DEPTH_MAX: usize = 200;
/// The permissions that are added to files and directories. Directories are setgid, so that new files belong to the group (Kubernetes,
/// SetVolumeOwnership).
const FILE_BITS: u32 = 0o660;
const DIRECTORY_BITS: u32 = 0o2770;

/// Assigns a whole volume to a group, and labels it if SELinux is enabled. Groups, modes and labels that are already correct are
/// not rewritten. With `trusts_root` (`OnRootMismatch`), a correct root directory leaves all groups and modes unchanged.
///
/// The root's label proves nothing about the other files, because a new file gets the SELinux categories of the pod that creates it.
pub(super) fn set_ownership(
    data: &Path,
    group: Option<u32>,
    owner: &Owner,
    trusts_root: bool,
) -> io::Result<()> {
    if group.is_none() && owner.label.is_none() {
        return Ok(());
    }
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let top = rustix::fs::open(data, flags, Mode::empty())?;
    let found = fstat(&top)?;
    let is_assigned = group == Some(found.st_gid) && found.st_mode & DIRECTORY_BITS == DIRECTORY_BITS;
    let group = group.filter(|_| !(trusts_root && is_assigned));
    if group.is_none() && owner.label.is_none() {
        return Ok(());
    }
    // Change the root last, so that an interrupted walk is repeated.
    let apply = || {
        walk(&top, group, owner, 0)?;
        set_file_ownership(top.as_fd(), group, owner).map(drop)
    };
    match apply() {
        // NFS with `root_squash` and many FUSE file systems refuse to change a group. The volume may be usable anyway.
        Err(error)
            if group.is_some()
                && matches!(
                    error.raw_os_error(),
                    Some(libc::EPERM | libc::ENOSYS | libc::EOPNOTSUPP)
                ) =>
        {
            tracing::warn!(%error, "failed to apply the pod's fsGroup to {}", data.display());
            set_ownership(data, None, owner, trusts_root)
        }
        result => result,
    }
}

/// Walks by descriptor only, because other pods may replace entries with symbolic links meanwhile.
fn walk(directory: &OwnedFd, group: Option<u32>, owner: &Owner, depth: usize) -> io::Result<()> {
    if depth >= DEPTH_MAX {
        let message = format!("its directories are nested deeper than {DEPTH_MAX}");
        return Err(io::Error::other(message));
    }
    for entry in Dir::read_from(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        if matches!(name.to_bytes(), b"." | b"..") {
            continue;
        }
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let found = match openat(directory, name, flags, Mode::empty()) {
            Err(Errno::NOENT) => continue, // removed since the listing
            found => found?,
        };
        if set_file_ownership(found.as_fd(), group, owner)? == FileType::Directory {
            let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let below = openat(&found, ".", flags, Mode::empty())?;
            walk(&below, group, owner, depth + 1)?;
        }
    }
    Ok(())
}

fn set_file_ownership(file: BorrowedFd<'_>, group: Option<u32>, owner: &Owner) -> io::Result<FileType> {
    let found = fstat(file)?;
    let kind = FileType::from_raw_mode(found.st_mode);
    // A symbolic link has a label, but no permissions of its own.
    if let Some(group) = group.filter(|_| kind != FileType::Symlink) {
        if found.st_gid != group {
            chownat(file, "", None, Some(Gid::from_raw(group)), AtFlags::EMPTY_PATH)?;
        }
        let more = if kind == FileType::Directory {
            DIRECTORY_BITS
        } else {
            FILE_BITS
        };
        // Set the mode after the owner, because chown(2) clears set-id bits.
        let mode = found.st_mode & 0o7777;
        if found.st_gid != group || mode & more != more {
            let name = format!("/proc/self/fd/{}", file.as_raw_fd());
            chmod(name, Mode::from_raw_mode(mode | more))?;
        }
    }
    owner.set_label_on_fd(file)?;
    Ok(kind)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{MetadataExt, PermissionsExt};

    use super::*;

    #[test]
    fn refused_change_of_the_group_does_not_block_the_pod() {
        let top = tempfile::tempdir().unwrap();
        let file = fs::File::create(top.path().join("file")).unwrap();
        let flags = rustix::fs::ioctl_getflags(&file).unwrap();
        rustix::fs::ioctl_setflags(&file, flags | rustix::fs::IFlags::IMMUTABLE).unwrap();
        let result = set_ownership(top.path(), Some(2000), &Owner { root: 0, label: None }, false);
        rustix::fs::ioctl_setflags(&file, flags).unwrap();
        result.unwrap();
        assert_ne!(file.metadata().unwrap().gid(), 2000);
    }

    #[test]
    fn only_files_with_another_label_are_relabelled() {
        let top = tempfile::tempdir().unwrap();
        let file = top.path().join("data/file");
        fs::create_dir(top.path().join("data")).unwrap();
        fs::write(&file, "").unwrap();
        let owner = |level| Owner {
            root: 0,
            label: Some(format!("system_u:object_r:container_file_t:{level}")),
        };
        let label = |top: &Path| set_ownership(&top.join("data"), None, &owner("s0"), true);
        // Any write through this mount fails.
        let tree = sys::mount::clone_tree(fs::File::open(top.path()).unwrap().as_fd(), c"", false).unwrap();
        let change = sys::mount::AttributeChange {
            set: sys::mount::MOUNT_ATTR_RDONLY,
            ..Default::default()
        };
        sys::mount::set_attributes(tree.as_fd(), change, false).unwrap();
        let read_only = crate::pod::volume::sub_path::proc_fd_path(&tree);

        let link = top.path().join("data/link");
        std::os::unix::fs::symlink("/missing", &link).unwrap();
        label(top.path()).unwrap();
        let mut found = [0; 64];
        rustix::fs::lgetxattr(&link, "security.selinux", &mut found).unwrap();
        assert!(found.starts_with(b"system_u:object_r:container_file_t:s0\0"));
        label(&read_only).unwrap();
        owner("s0:c1,c2").set_label(&file).unwrap();
        assert_eq!(
            label(&read_only).unwrap_err().kind(),
            io::ErrorKind::ReadOnlyFilesystem
        );
        label(top.path()).unwrap();
        label(&read_only).unwrap();
    }

    #[test]
    fn fs_group_is_recursive_and_on_root_mismatch_checks_only_the_root() {
        let top = tempfile::tempdir().unwrap();
        let (data, outside) = (top.path().join("data"), top.path().join("outside"));
        let (below, file) = (data.join("below"), data.join("below/file"));
        fs::create_dir_all(&below).unwrap();
        let close = |path: &Path| fs::set_permissions(path, fs::Permissions::from_mode(0o600)).unwrap();
        for path in [&file, &outside] {
            fs::write(path, "").unwrap();
            close(path);
        }
        std::os::unix::fs::symlink(&outside, data.join("link")).unwrap();
        // Only root can assign files to an arbitrary group.
        let own = rustix::process::getegid().as_raw();
        let group = if rustix::process::geteuid().is_root() {
            2000
        } else {
            own
        };
        let owner = Owner {
            root: 1_000_000,
            label: None,
        };
        let found = |path: &Path| {
            let found = fs::metadata(path).unwrap();
            (found.gid(), found.mode() & DIRECTORY_BITS)
        };
        set_ownership(&data, Some(group), &owner, true).unwrap();
        assert_eq!([found(&data), found(&below)], [(group, DIRECTORY_BITS); 2]);
        assert_eq!(
            [found(&file), found(&outside)],
            [(group, FILE_BITS), (own, 0o600)]
        );
        close(&file);
        set_ownership(&data, Some(group), &owner, true).unwrap();
        assert_eq!(found(&file), (group, 0o600));
        set_ownership(&data, Some(group), &owner, false).unwrap();
        assert_eq!(found(&file), (group, FILE_BITS));
    }
}
