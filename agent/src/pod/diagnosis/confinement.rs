//! The parts of a container's kernel state that can confirm a program's error message.

use std::path::{Path, PathBuf};

use oci_spec::runtime::Root;
use runtime::capability;
use runtime::cgroup::{Cgroup, Layout};
use runtime::inspect::{self, InspectError};
use runtime::spec::{ContainerSpec, SandboxSpec, WRITABLE_ANNOTATION};

#[derive(Debug)]
pub(super) struct Confinement {
    /// The capability bounding set, as a bit mask.
    pub(super) bounding: u64,
    /// The number of IDs in the user namespace; `None` for the host's.
    pub(super) mapped_ids: Option<u32>,
    is_root_read_only: bool,
    /// All mount points except `/`.
    mount_points: Vec<PathBuf>,
}

impl Confinement {
    /// Reads the state of a running container.
    pub(super) fn from_kernel(pid: i32, layout: &Layout, spec: &ContainerSpec) -> Result<Self, InspectError> {
        let linux = spec.config.linux().as_ref();
        let path = linux.and_then(|linux| linux.cgroups_path().clone());
        let observed = inspect::observe(pid, &Cgroup::open(layout, &path.unwrap_or_default())?, spec)?;
        let (root, others): (Vec<_>, Vec<_>) = observed
            .mounts
            .into_iter()
            .partition(|mount| mount.point == Path::new("/"));
        let is_own = observed
            .namespaces
            .get("user")
            .is_some_and(|namespace| !namespace.host);
        let first_range = observed.uid_map.first().filter(|_| is_own);
        Ok(Self {
            bounding: observed.bounding,
            mapped_ids: first_range.map(|(_, _, count)| *count),
            is_root_read_only: root.last().is_some_and(|mount| mount.options.contains("ro")),
            mount_points: others.into_iter().map(|mount| mount.point).collect(),
        })
    }

    /// Returns the state that a run started with. The runtime executes no program unless the kernel has accepted all of these settings.
    pub(super) fn from_spec(spec: &ContainerSpec, sandbox: Option<&SandboxSpec>) -> Self {
        let config = &spec.config;
        let bounding = config
            .process()
            .as_ref()
            .map(capability::bounding)
            .unwrap_or_default();
        let mounts = config
            .mounts()
            .iter()
            .flatten()
            .map(|mount| mount.destination().clone());
        let writable = config
            .annotations()
            .as_ref()
            .and_then(|all| all.get(WRITABLE_ANNOTATION));
        let writable = writable
            .into_iter()
            .flat_map(|list| list.lines().map(PathBuf::from));
        Self {
            bounding: capability::mask(&bounding.into_iter().collect()),
            mapped_ids: sandbox.and_then(|sandbox| sandbox.users).map(|range| range.count),
            is_root_read_only: config.root().as_ref().and_then(Root::readonly) == Some(true),
            mount_points: mounts.chain(writable).collect(),
        }
    }

    /// Whether a path lies on the root file system, and that is mounted read-only.
    pub(super) fn is_on_read_only_root(&self, path: &Path) -> bool {
        self.is_root_read_only && !self.mount_points.iter().any(|point| path.starts_with(point))
    }
}
