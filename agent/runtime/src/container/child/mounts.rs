//! Mounts, masked paths and read-only paths in the container's root. This code must not allocate.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use nix::libc::{ENOENT, ENOTDIR};
use sys::mount::{AttributeChange, FsContext};
use sys::{mount, path};

use super::super::filesystem;
use super::target::{create_nested_target, create_target, open_target};
use crate::container::plan_types::{MountKind, MountPlan, Target};
use crate::container::proc_mounts;
use crate::container::status_record::{Step, StepFailure, in_step};

/// Applies all mounts in order. `proc` is the host's procfs.
pub(super) fn mount_all(
    root: BorrowedFd<'_>,
    proc: BorrowedFd<'_>,
    plans: &[MountPlan],
) -> Result<(), StepFailure> {
    let mut top = [0; proc_mounts::PATH_BYTES];
    let top = in_step(
        Step::AttachRoot,
        1,
        proc_mounts::resolved_path(proc, root, &mut top),
    )?;
    let mut last_new = None;
    for (index, plan) in plans.iter().enumerate() {
        mount_one(root, top, proc, plan, index, &mut last_new)?;
    }
    Ok(())
}

fn mount_one(
    root: BorrowedFd<'_>,
    top: &[u8],
    proc: BorrowedFd<'_>,
    plan: &MountPlan,
    index: usize,
    last_new: &mut Option<OwnedFd>,
) -> Result<(), StepFailure> {
    let place = |directory| -> Result<OwnedFd, StepFailure> {
        let place = in_step(Step::Target, index, create_target(root, &plan.target, directory))?;
        proc_mounts::validate_resolved_target(proc, top, place.as_fd(), plan, index)?;
        Ok(place)
    };
    match &plan.kind {
        MountKind::Tree {
            tree,
            directory,
            unbindable,
            again,
        } => {
            let target = place(*directory)?;
            attach(tree.as_fd(), target.as_fd(), 0, index)?;
            let copy = again.then(|| replace_with_clone(proc, tree.as_fd(), target.as_fd()));
            let copy = in_step(Step::AttachMount, index, copy.transpose())?;
            let Some(recursive) = unbindable else {
                return Ok(());
            };
            let change = AttributeChange {
                propagation: nix::libc::MS_UNBINDABLE,
                ..AttributeChange::default()
            };
            let tree = copy.as_ref().unwrap_or(tree);
            in_step(
                Step::ChangeMount,
                index,
                mount::set_attributes(tree.as_fd(), change, *recursive),
            )
        }
        MountKind::New {
            fstype,
            options,
            attributes,
            propagation,
            label,
        } => {
            let target = place(true)?;
            let tree = in_step(
                Step::MakeFilesystem,
                index,
                filesystem::create(fstype, options, *attributes, label.as_deref()),
            )?;
            attach(tree.as_fd(), target.as_fd(), *propagation, index)?;
            *last_new = Some(tree);
            Ok(())
        }
        MountKind::Nested {
            fstype,
            options,
            flags,
        } => {
            let name = in_step(
                Step::Target,
                index,
                create_nested_target(last_new.as_ref(), &plan.target),
            )?;
            let made = mount::mount(Some(fstype), name, Some(fstype), *flags, Some(options));
            in_step(Step::MakeFilesystem, index, made)
        }
        MountKind::Overlay {
            source,
            options,
            attributes,
            propagation,
        } => {
            let target = place(true)?;
            let tree =
                filesystem::create_overlay(source.as_deref(), options, *attributes, target.as_fd(), proc);
            let tree = in_step(Step::MakeFilesystem, index, tree)?;
            attach(tree.as_fd(), target.as_fd(), *propagation, index)
        }
        MountKind::Change { change, recursive } => {
            let target = in_step(Step::Target, index, open_target(root, &plan.target))?;
            in_step(
                Step::ChangeMount,
                index,
                mount::set_attributes(target.as_fd(), *change, *recursive),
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
) -> Result<(), StepFailure> {
    in_step(Step::AttachMount, index, mount::attach(tree, target))?;
    if propagation == 0 {
        return Ok(());
    }
    let change = AttributeChange {
        propagation,
        ..AttributeChange::default()
    };
    in_step(
        Step::ChangeMount,
        index,
        mount::set_attributes(tree, change, false),
    )
}

/// Replaces an attached tree with a copy. Linux 6.8 and later list mounts by creation time, and many programs infer the mount
/// order from that list.
fn replace_with_clone(
    proc: BorrowedFd<'_>,
    tree: BorrowedFd<'_>,
    target: BorrowedFd<'_>,
) -> io::Result<OwnedFd> {
    let copy = mount::clone_tree(tree, c"", true)?;
    mount::detach_fd(proc, tree)?;
    mount::attach(copy.as_fd(), target)?;
    Ok(copy)
}

/// Hides files behind the host's /dev/null and directories behind an empty read-only tmpfs.
pub(super) fn mask_paths(root: BorrowedFd<'_>, targets: &[Target]) -> Result<(), StepFailure> {
    let mut empty: Option<OwnedFd> = None;
    for (index, target) in targets.iter().enumerate() {
        let place = match open_target(root, target) {
            Ok(place) => place,
            // Nothing there to hide.
            Err(error) if matches!(error.raw_os_error(), Some(ENOENT | ENOTDIR)) => continue,
            Err(error) => return in_step(Step::Mask, index, Err(error)),
        };
        let stat = in_step(Step::Mask, index, path::stat(place.as_fd()))?;
        let tree = if !stat.is_dir() {
            // This is the host's /dev/null, because pivot_root comes later.
            let null = in_step(
                Step::Mask,
                index,
                mount::clone_tree(path::cwd(), c"/dev/null", false),
            )?;
            let stat = in_step(Step::Mask, index, path::stat(null.as_fd()))?;
            if !stat.is_char_device() || stat.rdev != path::makedev(1, 3) {
                return in_step(
                    Step::Mask,
                    index,
                    Err(io::Error::from_raw_os_error(nix::libc::ENODEV)),
                );
            }
            null
        } else if let Some(first) = &empty {
            in_step(Step::Mask, index, mount::clone_tree(first.as_fd(), c"", false))?
        } else {
            let attributes = mount::MOUNT_ATTR_RDONLY
                | mount::MOUNT_ATTR_NOSUID
                | mount::MOUNT_ATTR_NODEV
                | mount::MOUNT_ATTR_NOEXEC;
            let context = in_step(Step::Mask, index, FsContext::open(c"tmpfs"))?;
            in_step(Step::Mask, index, context.mount(attributes))?
        };
        in_step(Step::Mask, index, mount::attach(tree.as_fd(), place.as_fd()))?;
        if stat.is_dir() && empty.is_none() {
            empty = Some(tree);
        }
    }
    Ok(())
}

pub(super) fn make_readonly(root: BorrowedFd<'_>, target: &Target, index: usize) -> Result<(), StepFailure> {
    let place = match open_target(root, target) {
        Ok(place) => place,
        Err(error) if matches!(error.raw_os_error(), Some(ENOENT | ENOTDIR)) => return Ok(()),
        Err(error) => return in_step(Step::ReadonlyPath, index, Err(error)),
    };
    let tree = in_step(
        Step::ReadonlyPath,
        index,
        mount::clone_tree(place.as_fd(), c"", true),
    )?;
    let change = AttributeChange {
        set: mount::MOUNT_ATTR_RDONLY,
        ..AttributeChange::default()
    };
    in_step(
        Step::ReadonlyPath,
        index,
        mount::set_attributes(tree.as_fd(), change, true),
    )?;
    in_step(
        Step::ReadonlyPath,
        index,
        mount::attach(tree.as_fd(), place.as_fd()),
    )
}
