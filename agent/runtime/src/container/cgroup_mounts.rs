//! Mounts the cgroup hierarchies in a container.

use std::os::fd::AsFd;
use std::path::Path;

use nix::libc;
use oci_spec::runtime::Mount;
use sys::mount::{self, AttributeChange};
use sys::path::{self, Resolve};

use super::StartError;
use super::mount_options::MountOptions;
use super::mounts::{MountContext, READONLY, field_c_string};
use super::plan_types::{MountKind, MountPlan};
use super::rootfs::c_path;
use super::targets::build_target;
use crate::cgroup::Layout;

/// Plans the mounts of the container's cgroup subtree. On v2 without a cgroup namespace, mounts the whole tree.
pub(super) fn plan_mounts(
    mount: &Mount,
    options: &MountOptions,
    context: &MountContext<'_>,
    plans: &mut Vec<MountPlan>,
) -> Result<(), StartError> {
    let attributes = options.change.set;
    let whole = |path: &Path| build_target(path, Resolve::InRoot, None);
    let attach = |plans: &mut Vec<MountPlan>, place: &Path, host: &Path, kind: &str, controllers: &str| {
        let what = if context.cgroup_namespace && !context.cgroup.layout().is_v2() {
            MountKind::Nested {
                fstype: field_c_string("mounts", kind)?,
                options: field_c_string("mounts", controllers)?,
                flags: mount::attributes_to_flags(attributes),
            }
        } else if context.cgroup_namespace {
            MountKind::New {
                fstype: field_c_string("mounts", kind)?,
                options: Vec::new(),
                attributes,
                propagation: 0,
                label: None,
            }
        } else {
            let directory = match context.cgroup.layout() {
                // As in runc, mount the whole tree, because /proc/self/cgroup then shows a path from the host's root.
                Layout::V2 { .. } => host.to_owned(),
                Layout::V1 { .. } => {
                    host.join(context.cgroup.path().strip_prefix("/").unwrap_or(Path::new("")))
                }
            };
            let fail = |source| StartError::Host {
                action: "open",
                path: Some(directory.clone()),
                source,
            };
            let tree = mount::clone_tree(path::cwd(), &c_path(&directory)?, false).map_err(fail)?;
            let change = AttributeChange {
                set: attributes,
                clear: 0,
                propagation: libc::MS_PRIVATE,
            };
            mount::set_attributes(tree.as_fd(), change, false).map_err(fail)?;
            MountKind::Tree {
                tree,
                directory: true,
                unbindable: None,
                again: false,
            }
        };
        plans.push(MountPlan {
            target: whole(place)?,
            kind: what,
        });
        Ok::<(), StartError>(())
    };
    let destination = mount.destination();
    match context.cgroup.layout() {
        Layout::V2 { mount: host } => attach(plans, destination, host, "cgroup2", ""),
        Layout::V1 { hierarchies, unified } => {
            plans.push(MountPlan {
                target: whole(destination)?,
                kind: MountKind::New {
                    fstype: c"tmpfs".to_owned(),
                    options: vec![(c"mode".to_owned(), Some(c"755".to_owned()))],
                    attributes: attributes & !mount::MOUNT_ATTR_RDONLY,
                    propagation: 0,
                    label: None,
                },
            });
            for hierarchy in hierarchies {
                let name = hierarchy.mount.file_name().unwrap_or(hierarchy.mount.as_os_str());
                let controllers = Vec::from_iter(hierarchy.controllers.iter().map(String::as_str)).join(",");
                attach(
                    plans,
                    &destination.join(name),
                    &hierarchy.mount,
                    "cgroup",
                    &controllers,
                )?;
            }
            if let Some(host) = unified {
                let name = host.file_name().unwrap_or(host.as_os_str());
                attach(plans, &destination.join(name), host, "cgroup2", "")?;
            }
            if attributes & mount::MOUNT_ATTR_RDONLY != 0 {
                plans.push(MountPlan {
                    target: whole(destination)?,
                    kind: MountKind::Change {
                        change: READONLY,
                        recursive: false,
                    },
                });
            }
            Ok(())
        }
    }
}
