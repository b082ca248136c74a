//! Applies a new size to the cgroups. The pod's limits are raised before those of its containers and lowered after them, because a child's
//! limit must not exceed its parent's.

use std::collections::BTreeMap;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base::error_chain;
use model::quantity::Amount;
use oci_spec::runtime::LinuxResources;
use proto::v1::{Container, Pod, ResourceRequirements};
use runtime::cgroup::{Cgroup, Layout};
use runtime::spec::ContainerSpec;

use super::resources;
use crate::host::durable;

/// The key of the pod-level resources among those of the containers.
pub(super) const POD_LEVEL: &str = "";

/// The current run of a container.
pub(super) struct Run {
    /// The container with its target size.
    pub(super) container: Container,
    pub(super) id: String,
    /// The run has exited or is about to be stopped. The next run gets the new size.
    pub(super) is_terminating: bool,
    /// The specification that is in force, which the isolation check compares with the kernel.
    pub(super) spec: Option<Arc<ContainerSpec>>,
    /// The file in which `spec` is stored for later agents.
    pub(super) file: PathBuf,
}

/// The reason why a size has not been applied yet.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ResizeBlocker {
    #[error("{0}")]
    Waiting(String),
    /// Lowering the limit would cause an OOM kill. The message starts with the kubelet's phrase.
    #[error("cannot set the memory limit ({limit}) below current usage: {who} uses {} of memory, more than its new limit of {}, and keeps the old one until it uses less", format_bytes(*.uses), format_bytes(*.limit))]
    MemoryInUse { who: String, uses: u64, limit: u64 },
    #[error("{0}")]
    Error(String),
}

fn format_bytes(bytes: u64) -> String {
    Amount::from_units(i64::try_from(bytes).unwrap_or(i64::MAX)).format_binary()
}

impl ResizeBlocker {
    /// Returns the reason for the pod's condition.
    pub(super) fn reason(&self) -> &'static str {
        match self {
            ResizeBlocker::Waiting(_) => "",
            ResizeBlocker::MemoryInUse { .. } | ResizeBlocker::Error(_) => "Error",
        }
    }

    /// Whether two blockers are equal except for the current memory usage. Comparing the usage would cause a status update and a Raft entry
    /// at every retry.
    pub(super) fn is_same_cause(&self, other: &ResizeBlocker) -> bool {
        match (self, other) {
            (
                ResizeBlocker::MemoryInUse { who, limit, .. },
                ResizeBlocker::MemoryInUse {
                    who: other,
                    limit: its,
                    ..
                },
            ) => (who, limit) == (other, its),
            _ => self == other,
        }
    }
}

fn to_blocker(error: impl Error) -> ResizeBlocker {
    ResizeBlocker::Error(error_chain(&error))
}

/// Applies every change that is possible now, and stores the containers' actual resources in `seen`. Returns the first change that was not
/// possible as the error.
pub(super) fn resize(
    layout: &Layout,
    path: &Path,
    pod: &Pod,
    runs: &mut [Run],
    seen: &mut BTreeMap<String, ResourceRequirements>,
) -> Result<(), ResizeBlocker> {
    let Some(spec) = &pod.spec else { return Ok(()) };
    let group = Cgroup::open(layout, path).map_err(to_blocker)?;
    let whole = resources::pod_resources(spec).map_err(to_blocker)?;
    let mut done = raise_limits(&group, &whole);
    let is_raised = done.is_ok();
    for run in runs {
        let own = group.child(&run.id).map_err(to_blocker)?;
        if is_raised {
            done = done.and(resize_run(&own, run));
        }
        let values = own.effective_limits().map_err(to_blocker)?;
        let has = resources::read_back(&run.container, &values).map_err(to_blocker)?;
        seen.insert(run.container.name.clone(), has);
    }
    let done = done
        .and_then(|()| check_memory_fits(&group, &whole, "the pod"))
        .and_then(|()| group.update(&whole).map_err(to_blocker));
    if spec.resources.is_some() {
        let mut values = group.effective_limits().map_err(to_blocker)?;
        values.memory_low = None; // `set_memory_protection` manages it
        let shared = Container {
            resources: spec.resources.clone(),
            ..Container::default()
        };
        seen.insert(
            POD_LEVEL.to_owned(),
            resources::read_back(&shared, &values).map_err(to_blocker)?,
        );
    }
    done
}

/// Writes only the limits that are higher than the cgroup's current ones.
fn raise_limits(group: &Cgroup, wanted: &LinuxResources) -> Result<(), ResizeBlocker> {
    let has = group.effective_limits().map_err(to_blocker)?;
    let is_above = |wanted: Option<i64>, has: Option<u64>| {
        wanted
            .zip(has)
            .is_some_and(|(wanted, has)| wanted.unsigned_abs() > has)
    };
    let mut more = LinuxResources::default();
    more.set_cpu(
        wanted
            .cpu()
            .clone()
            .filter(|cpu| is_above(cpu.quota(), has.cpu_quota_us)),
    );
    more.set_memory(
        wanted
            .memory()
            .filter(|memory| is_above(memory.limit(), has.memory_max)),
    );
    group.update(&more).map_err(to_blocker)
}

/// Fails if a cgroup's working set exceeds the new memory limit. Page cache is not counted, because the kernel reclaims it.
fn check_memory_fits(group: &Cgroup, wanted: &LinuxResources, who: &str) -> Result<(), ResizeBlocker> {
    let Some(limit) = wanted.memory().and_then(|memory| memory.limit()) else {
        return Ok(());
    };
    let (limit, uses) = (limit.unsigned_abs(), group.working_set().map_err(to_blocker)?);
    let who = who.to_owned();
    match uses > limit {
        true => Err(ResizeBlocker::MemoryInUse { who, uses, limit }),
        false => Ok(()),
    }
}

/// Resizes one run. The CPU limit is applied even if the memory limit has to wait.
fn resize_run(group: &Cgroup, run: &mut Run) -> Result<(), ResizeBlocker> {
    let who = format!("container {}", run.container.name);
    if run.is_terminating {
        return Err(ResizeBlocker::Waiting(format!(
            "{who} gets its new size when it starts again"
        )));
    }
    let mut wanted = resources::cpu_and_memory(&run.container).map_err(to_blocker)?;
    let fits = check_memory_fits(group, &wanted, &who);
    if fits.is_err() {
        wanted.set_memory(None);
    }
    group.update(&wanted).map_err(to_blocker)?;
    let Some(before) = &run.spec else { return fits };
    let mut spec = before.as_ref().clone();
    if let Some(has) = spec
        .config
        .linux_mut()
        .as_mut()
        .and_then(|linux| linux.resources_mut().as_mut())
    {
        has.set_cpu(wanted.cpu().clone());
        has.set_memory(wanted.memory().or(*has.memory()));
    }
    if spec != **before {
        let bytes = serde_json::to_vec(&spec).map_err(to_blocker)?;
        durable::replace(&run.file, &bytes, 0o600).map_err(to_blocker)?;
        run.spec = Some(Arc::new(spec));
    }
    fits
}
