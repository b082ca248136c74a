//! Compares the expected and observed state of each isolation layer.

use std::path::Path;

use oci_spec::runtime::{LinuxBlockIo, LinuxNamespaceType, LinuxResources};

use super::{MountLine, ObservedIsolation};
use crate::apparmor::UNCONFINED;
use crate::capability;
use crate::cgroup::{IoThrottle, PageSize, shares_to_weight};
use crate::spec::{ContainerSpec, NamespaceMode, OOM_GROUP_ANNOTATION, PidNamespaceMode, SandboxSpec};

/// One layer of isolation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LayerComparison {
    /// The name of the layer.
    pub layer: &'static str,
    /// The value in the specification.
    pub expected: String,
    /// The value that the kernel reports.
    pub observed: String,
    /// Whether the observed isolation is at least as strict as requested.
    pub isolated: bool,
}

fn row(
    layer: &'static str,
    expected: impl Into<String>,
    observed: impl Into<String>,
    isolated: bool,
) -> LayerComparison {
    LayerComparison {
        layer,
        expected: expected.into(),
        observed: observed.into(),
        isolated,
    }
}

/// Returns one row per layer, in reading order: identity, visibility, privileges, resources.
pub fn compare(
    spec: &ContainerSpec,
    sandbox: Option<&SandboxSpec>,
    observed: &ObservedIsolation,
) -> Vec<LayerComparison> {
    let mut rows = compare_namespaces(spec, sandbox, observed);
    rows.push(compare_uid_map(spec, sandbox, observed));
    compare_privileges(spec, observed, &mut rows);
    rows.push(compare_apparmor(spec, observed));
    let empty = LinuxResources::default();
    let resources = spec
        .config
        .linux()
        .as_ref()
        .and_then(|linux| linux.resources().as_ref())
        .unwrap_or(&empty);
    compare_limits(resources, observed, &mut rows);
    rows.extend(compare_oom_group(spec, observed));
    compare_restricted_paths(spec, observed, &mut rows);
    rows
}

fn compare_namespaces(
    spec: &ContainerSpec,
    sandbox: Option<&SandboxSpec>,
    observed: &ObservedIsolation,
) -> Vec<LayerComparison> {
    let listed = |kind| {
        let linux = spec.config.linux().as_ref();
        linux
            .and_then(|linux| linux.namespaces().as_ref())
            .is_some_and(|list| list.iter().any(|one| one.typ() == kind))
    };
    let shared = |pod: Option<bool>| pod.unwrap_or(false);
    let of = |kind: LinuxNamespaceType, pod: Option<bool>| listed(kind) || shared(pod);
    let expected = [
        (
            "user namespace",
            "user",
            of(LinuxNamespaceType::User, sandbox.map(|pod| pod.users.is_some())),
        ),
        ("mount namespace", "mnt", of(LinuxNamespaceType::Mount, None)),
        (
            "uts namespace",
            "uts",
            of(LinuxNamespaceType::Uts, sandbox.map(|pod| pod.hostname.is_some())),
        ),
        (
            "ipc namespace",
            "ipc",
            of(
                LinuxNamespaceType::Ipc,
                sandbox.map(|pod| pod.ipc == NamespaceMode::Pod),
            ),
        ),
        (
            "pid namespace",
            "pid",
            of(
                LinuxNamespaceType::Pid,
                sandbox.map(|pod| pod.pid == PidNamespaceMode::Pod),
            ),
        ),
        (
            "network namespace",
            "net",
            of(
                LinuxNamespaceType::Network,
                sandbox.map(|pod| pod.network == NamespaceMode::Pod),
            ),
        ),
        ("cgroup namespace", "cgroup", of(LinuxNamespaceType::Cgroup, None)),
    ];
    expected
        .into_iter()
        .map(|(layer, kind, own)| {
            let word = if own { "own" } else { "host" };
            match observed.namespaces.get(kind) {
                Some(seen) if seen.host => row(layer, word, format!("host {}", seen.inode), !own),
                Some(seen) => row(layer, word, format!("own {}", seen.inode), true),
                None => row(layer, word, "-", false),
            }
        })
        .collect()
}

fn format_id_map(map: &[(u32, u32, u32)]) -> String {
    let parts: Vec<String> = map
        .iter()
        .map(|(inside, host, count)| format!("{inside}:{host}:{count}"))
        .collect();
    parts.join(",")
}

fn compare_uid_map(
    spec: &ContainerSpec,
    sandbox: Option<&SandboxSpec>,
    observed: &ObservedIsolation,
) -> LayerComparison {
    let own = spec
        .config
        .linux()
        .as_ref()
        .and_then(|linux| linux.uid_mappings().as_ref())
        .filter(|list| !list.is_empty());
    let expected = match (sandbox.and_then(|pod| pod.users), own) {
        (Some(range), _) => vec![(0, range.start, range.count)],
        (None, Some(list)) => list
            .iter()
            .map(|map| (map.container_id(), map.host_id(), map.size()))
            .collect(),
        (None, None) => vec![(0, 0, u32::MAX)],
    };
    row(
        "uid map",
        format_id_map(&expected),
        format_id_map(&observed.uid_map),
        expected == observed.uid_map,
    )
}

fn compare_privileges(spec: &ContainerSpec, observed: &ObservedIsolation, rows: &mut Vec<LayerComparison>) {
    let linux = spec.config.linux().as_ref();
    let process = spec.config.process().as_ref();
    let filter = spec.default_seccomp || linux.is_some_and(|linux| linux.seccomp().is_some());
    let seen = match (observed.seccomp_mode, observed.seccomp_filters) {
        (0, _) => "none".to_owned(),
        (1, _) => "strict".to_owned(),
        (_, Some(count)) => format!("{count} filter(s)"),
        (_, None) => "filter".to_owned(),
    };
    let enforced = observed.seccomp_mode != 0 && observed.seccomp_filters != Some(0);
    rows.push(row(
        "seccomp",
        if filter { "filter" } else { "none" },
        seen,
        !filter || enforced,
    ));

    let wanted = process
        .and_then(|process| process.no_new_privileges())
        .unwrap_or(false);
    let word = |on: bool| if on { "yes" } else { "no" };
    rows.push(row(
        "no_new_privs",
        word(wanted),
        word(observed.no_new_privs),
        !wanted || observed.no_new_privs,
    ));

    let sets = process.and_then(|process| process.capabilities().as_ref());
    let bounding = sets
        .and_then(|sets| sets.bounding().as_ref())
        .map_or(0, capability::mask);
    let permitted = sets
        .and_then(|sets| sets.permitted().as_ref())
        .map_or(0, capability::mask);
    let names = |mask: u64| match capability::names(mask) {
        names if names.is_empty() => "none".to_owned(),
        names => names
            .iter()
            .map(|name| name.trim_start_matches("CAP_"))
            .collect::<Vec<_>>()
            .join(","),
    };
    // A program may drop capabilities, or gain those in the bounding set through exec, but never more.
    let within = observed.bounding & !bounding == 0
        && (observed.effective | observed.permitted) & !(permitted | bounding) == 0;
    rows.push(row(
        "capabilities",
        names(bounding),
        names(observed.bounding | observed.permitted),
        within,
    ));

    let label = process
        .and_then(|process| process.selinux_label().as_deref())
        .filter(|label| !label.is_empty());
    let seen = observed.label.as_deref().filter(|label| !label.is_empty());
    rows.push(row(
        "selinux",
        label.unwrap_or("none"),
        seen.unwrap_or("none"),
        label.is_none()
            || label == seen
            || (seen.is_some() && observed.canonical_spec_label.as_deref() == seen),
    ));
}

fn compare_apparmor(spec: &ContainerSpec, observed: &ObservedIsolation) -> LayerComparison {
    let process = spec.config.process().as_ref();
    let profile = process
        .and_then(|process| process.apparmor_profile().as_deref())
        .filter(|name| !name.is_empty() && *name != UNCONFINED);
    let label = observed.apparmor.as_ref();
    row(
        "apparmor",
        profile.unwrap_or("none"),
        label.map_or("none".to_owned(), ToString::to_string),
        profile.is_none_or(|profile| label.is_some_and(|label| label.enforces(profile))),
    )
}

fn format_limit(value: Option<u64>) -> String {
    value.map_or("max".to_owned(), |value| value.to_string())
}

/// Normalizes a limit from the specification: absent, zero and negative values mean no limit.
fn normalize_limit(value: Option<i64>) -> Option<u64> {
    value
        .and_then(|value| u64::try_from(value).ok())
        .filter(|value| *value != 0)
}

fn compare_limits(resources: &LinuxResources, observed: &ObservedIsolation, rows: &mut Vec<LayerComparison>) {
    let seen = &observed.limits;
    let expected = observed.cgroup_expected.to_string_lossy().into_owned();
    // The limits also apply to descendant cgroups, where an init system moves itself.
    let within = |path: &String| Path::new(path).starts_with(&expected);
    let inside = !observed.cgroups.is_empty() && observed.cgroups.iter().all(within);
    let paths: Vec<&str> = observed.cgroups.iter().map(String::as_str).collect();
    rows.push(row("cgroup", &*expected, paths.join(","), inside));

    let cpu = resources.cpu().as_ref();
    let quota = normalize_limit(cpu.and_then(|cpu| cpu.quota()));
    let period = cpu.and_then(|cpu| cpu.period()).filter(|period| *period != 0);
    let shares = cpu.and_then(|cpu| cpu.shares()).filter(|shares| *shares != 0);
    let text = |quota: Option<u64>, period: Option<u64>, share: Option<String>| {
        let period = if quota.is_some() {
            format!("/{}", format_limit(period))
        } else {
            String::new()
        };
        let share = share.map_or(String::new(), |share| format!(" {share}"));
        format!("{}{period}{share}", format_limit(quota))
    };
    let share = |v1: Option<u64>, v2: Option<u64>| match observed.cgroup_v2 {
        true => v2.map(|weight| format!("weight {weight}")),
        false => v1.map(|shares| format!("shares {shares}")),
    };
    let share_wanted = share(shares, shares.map(shares_to_weight));
    let share_seen = share(seen.cpu_shares, seen.cpu_weight);
    let same = quota == seen.cpu_quota_us
        && (period.is_none() || period == seen.cpu_period_us)
        && (share_wanted.is_none() || share_wanted == share_seen);
    rows.push(row(
        "cpu",
        text(quota, period.or(seen.cpu_period_us), share_wanted),
        text(seen.cpu_quota_us, seen.cpu_period_us, share_seen),
        same,
    ));

    let memory = resources.memory().as_ref();
    let limit = normalize_limit(memory.and_then(|memory| memory.limit()));
    let low = normalize_limit(memory.and_then(|memory| memory.reservation()));
    let text = |limit, low: Option<u64>| match low {
        Some(low) => format!("{} soft {low}", format_limit(limit)),
        None => format_limit(limit),
    };
    // v1 soft limits are deprecated (Documentation/admin-guide/cgroup-v1/memory.rst, section 7), and newer kernels accept the
    // value but ignore it. The runtime cannot change that, and a soft limit provides no isolation.
    let has_none = seen.oom_group.is_none() && seen.memory_low.is_none();
    let page = PageSize::detect();
    let is_left = low.is_none() || has_none || page.is_same_limit(low, seen.memory_low);
    let same = page.is_same_limit(limit, seen.memory_max) && is_left;
    rows.push(row(
        "memory",
        text(limit, low),
        text(seen.memory_max, seen.memory_low),
        same,
    ));

    let pids = resources
        .pids()
        .as_ref()
        .and_then(|pids| normalize_limit(Some(pids.limit())));
    rows.push(row(
        "pids",
        format_limit(pids),
        format_limit(seen.pids_max),
        pids == seen.pids_max,
    ));

    let io = resources.block_io().as_ref().map(throttles).unwrap_or_default();
    rows.push(row(
        "block io",
        format_throttles(&io),
        format_throttles(&seen.io),
        io == seen.io,
    ));
}

/// Compares whether an OOM kill terminates one process or all. The kernel reports this only for v2.
fn compare_oom_group(spec: &ContainerSpec, observed: &ObservedIsolation) -> Option<LayerComparison> {
    let seen = observed.limits.oom_group?;
    let annotations = spec.config.annotations().as_ref();
    let wanted = annotations.is_some_and(|all| all.contains_key(OOM_GROUP_ANNOTATION));
    let word = |all: bool| {
        if all {
            "all processes end"
        } else {
            "one process ends"
        }
    };
    Some(row("out of memory", word(wanted), word(seen), wanted == seen))
}

fn throttles(block: &LinuxBlockIo) -> Vec<IoThrottle> {
    let mut all: Vec<IoThrottle> = [
        ("rbps", block.throttle_read_bps_device()),
        ("wbps", block.throttle_write_bps_device()),
        ("riops", block.throttle_read_iops_device()),
        ("wiops", block.throttle_write_iops_device()),
    ]
    .into_iter()
    .flat_map(|(kind, list)| {
        list.iter()
            .flatten()
            .filter(|device| device.rate() != 0)
            .map(move |device| IoThrottle {
                device: (device.major() as u64, device.minor() as u64),
                kind,
                rate: device.rate(),
            })
    })
    .collect();
    all.sort();
    all
}

fn format_throttles(list: &[IoThrottle]) -> String {
    if list.is_empty() {
        return "max".to_owned();
    }
    let parts: Vec<String> = list
        .iter()
        .map(|one| format!("{}:{} {}={}", one.device.0, one.device.1, one.kind, one.rate))
        .collect();
    parts.join(", ")
}

/// Returns the mount that is visible at `path`: the last one with the longest matching mount point.
fn visible_mount<'a>(mounts: &'a [MountLine], path: &Path) -> Option<&'a MountLine> {
    mounts
        .iter()
        .filter(|mount| path.starts_with(&mount.point))
        .max_by_key(|mount| mount.point.components().count())
}

fn compare_restricted_paths(
    spec: &ContainerSpec,
    observed: &ObservedIsolation,
    rows: &mut Vec<LayerComparison>,
) {
    let linux = spec.config.linux().as_ref();
    let masked = |path: &str| {
        visible_mount(&observed.mounts, Path::new(path)).is_some_and(|mount| {
            mount.point == Path::new(path)
                && ((mount.root == "/null" && matches!(mount.fstype.as_str(), "devtmpfs" | "tmpfs"))
                    || (mount.fstype == "tmpfs" && mount.options.contains("ro")))
        })
    };
    let readonly = |path: &str| {
        visible_mount(&observed.mounts, Path::new(path)).is_some_and(|mount| mount.options.contains("ro"))
    };
    let lists = [
        (
            "masked paths",
            linux.and_then(|linux| linux.masked_paths().as_ref()),
            &masked as &dyn Fn(&str) -> bool,
        ),
        (
            "read-only paths",
            linux.and_then(|linux| linux.readonly_paths().as_ref()),
            &readonly,
        ),
    ];
    for (layer, list, holds) in lists {
        let list: Vec<&String> = list.into_iter().flatten().collect();
        let there: Vec<&&String> = list
            .iter()
            .filter(|path| !observed.absent_paths.contains(**path))
            .collect();
        let missing: Vec<&str> = there
            .iter()
            .filter(|path| !holds(path))
            .map(|path| path.as_str())
            .collect();
        let seen = match missing.is_empty() {
            true => format!("{} covered, {} absent", there.len(), list.len() - there.len()),
            false => format!("not covered: {}", missing.join(",")),
        };
        rows.push(row(layer, list.len().to_string(), seen, missing.is_empty()));
    }
    let wanted = spec
        .config
        .root()
        .as_ref()
        .and_then(|root| root.readonly())
        .unwrap_or(false);
    let seen =
        visible_mount(&observed.mounts, Path::new("/")).is_some_and(|mount| mount.options.contains("ro"));
    let word = |ro: bool| if ro { "read-only" } else { "writable" };
    rows.push(row("root file system", word(wanted), word(seen), !wanted || seen));
}
