//! Mounts, masked paths and read-only paths in the container's root. This code must not allocate.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use nix::libc::{ENOENT, ENOTDIR};
use sys::mount::{Change, FsContext};
use sys::{mount, path};

use super::super::recipe::{MountPlan, Target, What};
use super::super::report::{Failure, Step, at};
use super::super::{filesystem, inside_proc};
use super::target::{find, make_target, make_within};

/// Applies all mounts in order. `proc` is the host's procfs.
pub(super) fn all(root: BorrowedFd<'_>, proc: BorrowedFd<'_>, plans: &[MountPlan]) -> Result<(), Failure> {
    let mut top = [0; inside_proc::PATH_BYTES];
    let top = at(
        Step::AttachRoot,
        1,
        inside_proc::whereabouts(proc, root, &mut top),
    )?;
    let mut last_new = None;
    for (index, plan) in plans.iter().enumerate() {
        one(root, top, proc, plan, index, &mut last_new)?;
    }
    Ok(())
}

fn one(
    root: BorrowedFd<'_>,
    top: &[u8],
    proc: BorrowedFd<'_>,
    plan: &MountPlan,
    index: usize,
    last_new: &mut Option<OwnedFd>,
) -> Result<(), Failure> {
    let place = |directory| -> Result<OwnedFd, Failure> {
        let place = at(Step::Target, index, make_target(root, &plan.target, directory))?;
        inside_proc::check(proc, top, place.as_fd(), plan, index)?;
        Ok(place)
    };
    match &plan.what {
        What::Tree {
            tree,
            directory,
            unbindable,
            again,
        } => {
            let target = place(*directory)?;
            attach(tree.as_fd(), target.as_fd(), 0, index)?;
            let copy = again.then(|| replace(proc, tree.as_fd(), target.as_fd()));
            let copy = at(Step::AttachMount, index, copy.transpose())?;
            let Some(recursive) = unbindable else {
                return Ok(());
            };
            let change = Change {
                propagation: nix::libc::MS_UNBINDABLE,
                ..Change::default()
            };
            let tree = copy.as_ref().unwrap_or(tree);
            at(
                Step::ChangeMount,
                index,
                mount::change(tree.as_fd(), change, *recursive),
            )
        }
        What::New {
            fstype,
            options,
            attributes,
            propagation,
            label,
        } => {
            let target = place(true)?;
            let tree = at(
                Step::MakeFilesystem,
                index,
                filesystem::make(fstype, options, *attributes, label.as_deref()),
            )?;
            attach(tree.as_fd(), target.as_fd(), *propagation, index)?;
            *last_new = Some(tree);
            Ok(())
        }
        What::Within {
            fstype,
            options,
            flags,
        } => {
            let name = at(Step::Target, index, make_within(last_new.as_ref(), &plan.target))?;
            let made = mount::mount(Some(fstype), name, Some(fstype), *flags, Some(options));
            at(Step::MakeFilesystem, index, made)
        }
        What::Overlay {
            source,
            options,
            attributes,
            propagation,
        } => {
            let target = place(true)?;
            let tree = filesystem::overlay(source.as_deref(), options, *attributes, target.as_fd(), proc);
            let tree = at(Step::MakeFilesystem, index, tree)?;
            attach(tree.as_fd(), target.as_fd(), *propagation, index)
        }
        What::Change { change, recursive } => {
            let target = at(Step::Target, index, find(root, &plan.target))?;
            at(
                Step::ChangeMount,
                index,
                mount::change(target.as_fd(), *change, *recursive),
            )
        }
    }
}

/// Attaches a mount tree. A `propagation` of 0 leaves the propagation type unchanged.
fn attach(
    tree: BorrowedFd<'_>,
    target: BorrowedFd<'_>,
    propagation: u64,
    index: usize,
) -> Result<(), Failure> {
    at(Step::AttachMount, index, mount::attach(tree, target))?;
    if propagation == 0 {
        return Ok(());
    }
    let change = Change {
        propagation,
        ..Change::default()
    };
    at(Step::ChangeMount, index, mount::change(tree, change, false))
}

/// Replaces an attached tree with a copy. Linux 6.8 and later list mounts by creation time, and many programs infer the mount
/// order from that list.
fn replace(proc: BorrowedFd<'_>, tree: BorrowedFd<'_>, target: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let copy = mount::clone_tree(tree, c"", true)?;
    mount::detach_fd(proc, tree)?;
    mount::attach(copy.as_fd(), target)?;
    Ok(copy)
}

/// Hides files behind the host's /dev/null and directories behind an empty read-only tmpfs.
pub(super) fn mask(root: BorrowedFd<'_>, targets: &[Target]) -> Result<(), Failure> {
    let mut empty: Option<OwnedFd> = None;
    for (index, target) in targets.iter().enumerate() {
        let place = match find(root, target) {
            Ok(place) => place,
            // Nothing there to hide.
            Err(error) if matches!(error.raw_os_error(), Some(ENOENT | ENOTDIR)) => continue,
            Err(error) => return at(Step::Mask, index, Err(error)),
        };
        let stat = at(Step::Mask, index, path::stat(place.as_fd()))?;
        let tree = if !stat.is_dir() {
            // This is the host's /dev/null, because pivot_root comes later.
            let null = at(
                Step::Mask,
                index,
                mount::clone_tree(path::here(), c"/dev/null", false),
            )?;
            let stat = at(Step::Mask, index, path::stat(null.as_fd()))?;
            if !stat.is_char_device() || stat.rdev != path::makedev(1, 3) {
                return at(
                    Step::Mask,
                    index,
                    Err(io::Error::from_raw_os_error(nix::libc::ENODEV)),
                );
            }
            null
        } else if let Some(first) = &empty {
            at(Step::Mask, index, mount::clone_tree(first.as_fd(), c"", false))?
        } else {
            let attributes = mount::MOUNT_ATTR_RDONLY
                | mount::MOUNT_ATTR_NOSUID
                | mount::MOUNT_ATTR_NODEV
                | mount::MOUNT_ATTR_NOEXEC;
            let context = at(Step::Mask, index, FsContext::open(c"tmpfs"))?;
            at(Step::Mask, index, context.mount(attributes))?
        };
        at(Step::Mask, index, mount::attach(tree.as_fd(), place.as_fd()))?;
        if stat.is_dir() && empty.is_none() {
            empty = Some(tree);
        }
    }
    Ok(())
}

pub(super) fn make_readonly(root: BorrowedFd<'_>, target: &Target, index: usize) -> Result<(), Failure> {
    let place = match find(root, target) {
        Ok(place) => place,
        Err(error) if matches!(error.raw_os_error(), Some(ENOENT | ENOTDIR)) => return Ok(()),
        Err(error) => return at(Step::ReadonlyPath, index, Err(error)),
    };
    let tree = at(
        Step::ReadonlyPath,
        index,
        mount::clone_tree(place.as_fd(), c"", true),
    )?;
    let change = Change {
        set: mount::MOUNT_ATTR_RDONLY,
        ..Change::default()
    };
    at(
        Step::ReadonlyPath,
        index,
        mount::change(tree.as_fd(), change, true),
    )?;
    at(
        Step::ReadonlyPath,
        index,
        mount::attach(tree.as_fd(), place.as_fd()),
    )
}
