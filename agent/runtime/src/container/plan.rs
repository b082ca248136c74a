//! Builds a `Plan` from the specification. Every input is read, opened and validated before the container's process is spawned.

use std::ffi::CString;
use std::fs;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::libc;
use oci_spec::runtime::{Linux, LinuxNamespace, LinuxNamespaceType, Mount, Spec};

use super::idmap::{id_maps, needs_user_namespace};
use super::mounts::{self, MountContext};
use super::plan_types::{Plan, RootPlan, Target};
use super::process_plan::{
    UserNamespaceKind, c_string, has_variable, home_directory, invalid, plan_process, selinux_enabled,
};
use super::{Options, StartError, Stdio, host_error, net_devices, rootfs, scheduling, targets};
use crate::cgroup::Cgroup;
use crate::sandbox::{self, IdMaps, Sandbox};
use sys::path::{self, Resolve};
use sys::schedule::Cpus;

use crate::spec::{ContainerSpec, IdRange, NESTING_ANNOTATION, Rootfs, WRITABLE_ANNOTATION};

/// The libc crate lacks this constant for this target.
const CLONE_NEWTIME: i32 = 0x80;

/// Namespaces in joining order. The user namespace is last, because setns into the others needs privileges in their owning user
/// namespaces.
const NAMESPACE_KINDS: [(LinuxNamespaceType, i32); 8] = [
    (LinuxNamespaceType::Mount, libc::CLONE_NEWNS),
    (LinuxNamespaceType::Network, libc::CLONE_NEWNET),
    (LinuxNamespaceType::Ipc, libc::CLONE_NEWIPC),
    (LinuxNamespaceType::Uts, libc::CLONE_NEWUTS),
    (LinuxNamespaceType::Pid, libc::CLONE_NEWPID),
    (LinuxNamespaceType::Cgroup, libc::CLONE_NEWCGROUP),
    (LinuxNamespaceType::Time, CLONE_NEWTIME),
    (LinuxNamespaceType::User, libc::CLONE_NEWUSER),
];

/// The container's user namespace.
enum UserNamespace {
    None,
    Joined(OwnedFd),
    /// Created together with the container's process.
    Own(IdMaps),
}

impl UserNamespace {
    /// Creates the user namespace now, for steps that need it before the process exists.
    fn create_now(&mut self) -> Result<(), StartError> {
        if let UserNamespace::Own(ids) = self {
            *self = UserNamespace::Joined(
                sandbox::create_user_namespace(ids).map_err(StartError::UserNamespace)?,
            );
        }
        Ok(())
    }
}

struct Namespaces {
    joins: Vec<(OwnedFd, i32)>,
    user: UserNamespace,
    /// Host UID and GID of the container's root, or of the first mapped ID if root is unmapped.
    root: (u32, u32),
    range: Option<IdRange>,
    create_flags: u64,
}

/// Builds the complete plan for a container.
pub(crate) fn plan(
    spec: &ContainerSpec,
    sandbox: Option<&Sandbox>,
    cgroup: &Cgroup,
    stdio: Stdio,
    options: &Options<'_>,
) -> Result<Plan, StartError> {
    let config = &spec.config;
    let process = config
        .process()
        .as_ref()
        .ok_or_else(|| invalid("process", "missing"))?;
    let linux = config
        .linux()
        .as_ref()
        .ok_or_else(|| invalid("linux", "missing"))?;
    reject_unsupported(config, linux)?;
    if options.bundle.is_none() && linux.intel_rdt().is_some() {
        return Err(invalid("linux.intelRdt", "not supported for pods"));
    }
    let here = PathBuf::from(".");
    let bundle = options.bundle.unwrap_or(&here);
    let mut namespaces = resolve_namespaces(linux, sandbox)?;
    let shared = namespaces.create_flags & libc::CLONE_NEWNS as u64 == 0;
    if shared && (!matches!(namespaces.user, UserNamespace::None) || options.bundle.is_none()) {
        return Err(invalid(
            "linux.namespaces",
            "a pod's container or a container with a user namespace needs a mount namespace of its own",
        ));
    }
    let label = linux.mount_label().as_deref().filter(|_| selinux_enabled());
    let listed = config.mounts().as_deref().unwrap_or_default();
    if !namespaces.joins.is_empty()
        || namespaces.create_flags & CLONE_NEWTIME as u64 != 0
        || matches!(spec.rootfs, Rootfs::Overlay { .. })
        || needs_user_namespace(listed)
    {
        namespaces.user.create_now()?;
    }
    let users = match &namespaces.user {
        UserNamespace::Joined(users) => Some(users.as_fd()),
        _ => None,
    };
    let in_users = !matches!(namespaces.user, UserNamespace::None) || options.inside_user_namespace;
    let (root, layers) = match &spec.rootfs {
        Rootfs::Bundle => {
            let root = config.root().as_ref().ok_or_else(|| invalid("root", "missing"))?;
            let slave = is_slave(linux.rootfs_propagation().as_deref());
            (
                rootfs::clone_bundle_root(&bundle.join(root.path()), slave)?,
                Vec::new(),
            )
        }
        Rootfs::Overlay { lowers, upper, work } => {
            let users = users.map(|users| (users, namespaces.range));
            rootfs::create_overlay(lowers, upper, work, users, label)?
        }
    };
    let cgroup_namespace = namespaces.create_flags & libc::CLONE_NEWCGROUP as u64 != 0;
    let time_namespace = namespaces.create_flags & CLONE_NEWTIME as u64 != 0;
    let create_flags = namespaces.create_flags & !(libc::CLONE_NEWCGROUP as u64 | CLONE_NEWTIME as u64);
    let own = |kind: i32| create_flags & kind as u64 != 0;
    let has = |wanted: i32| own(wanted) || namespaces.joins.iter().any(|(_, kind)| *kind == wanted);
    let context = MountContext {
        root: root.as_fd(),
        user_namespace: users,
        has_user_namespace: in_users,
        root_uid: namespaces.root.0,
        root_gid: namespaces.root.1,
        cgroup,
        cgroup_namespace,
        devices: linux.devices().as_deref().unwrap_or_default(),
        terminal: matches!(stdio, Stdio::Terminal { .. }),
        bundle,
        label,
        bind_devices: Default::default(),
        precreated_dev: sandbox.and_then(Sandbox::take_dev).into(),
        deferred_readonly: annotation_paths(config, NESTING_ANNOTATION, &spec.rootfs)
            .iter()
            .map(|place| mounts::normalize_path(Path::new(place)))
            .collect(),
        ordered_mountinfo: options.ordered_mountinfo,
        host_network: !has(libc::CLONE_NEWNET),
        host_ipc: !has(libc::CLONE_NEWIPC),
        uid_mappings: linux.uid_mappings().as_deref().unwrap_or_default(),
        gid_mappings: linux.gid_mappings().as_deref().unwrap_or_default(),
    };
    let mounts = mounts::plan(listed, &context)?;
    let mut sysctls = Vec::new();
    for (name, value) in linux.sysctl().iter().flatten() {
        let field = || format!("linux.sysctl.{name}");
        if name.replace('/', ".") == "kernel.hostname" {
            return Err(invalid(field(), "use the hostname field instead"));
        }
        let kind =
            sandbox::sysctl_namespace(name).ok_or_else(|| invalid(field(), "not a namespaced sysctl"))?;
        if !own(kind) && !namespaces.joins_other(linux, kind)? {
            return Err(invalid(field(), "the container shares this sysctl's namespace"));
        }
        sysctls.push((
            c_string(&field(), &sandbox::sysctl_path(name))?,
            c_string(&field(), value)?,
        ));
    }
    let name = |field: &str, name: &Option<String>| -> Result<Option<CString>, StartError> {
        match name.as_deref().filter(|name| !name.is_empty()) {
            None => Ok(None),
            Some(_) if !own(libc::CLONE_NEWUTS) && !namespaces.joins_other(linux, libc::CLONE_NEWUTS)? => {
                Err(invalid(
                    field,
                    "requires the container to have its own UTS namespace",
                ))
            }
            Some(name) => c_string(field, name).map(Some),
        }
    };
    let mut environment_home = None;
    if !has_variable(process, "HOME") {
        environment_home = Some(home_directory(root.as_fd(), process.user().uid())?);
    }
    let own_network = own(libc::CLONE_NEWNET) || namespaces.joins_other(linux, libc::CLONE_NEWNET)?;
    let interfaces = net_devices::plan(linux, own_network)?;
    // Choose where the root is attached until the pivot. An overlay's options are host paths, which the child resolves after attaching the
    // root, so the root must not cover the staging mount point then. Use the root's path in the bundle only with an overlay or a shared
    // mount namespace, because the root user of a user namespace may lack access to the bundle.
    let is_overlay = |mount: &Mount| mount.typ().as_deref() == Some("overlay");
    let place = match config.root() {
        Some(root) if shared || (listed.iter().any(is_overlay) && root.path() != Path::new("/")) => {
            rootfs::c_path(&bundle.join(root.path()))?
        }
        _ => super::STAGING_MOUNT_POINT.to_owned(),
    };
    let root = RootPlan {
        root,
        layers,
        shares_mount_namespace: shared,
        staging_path: place,
        writable: writable_targets(annotation_paths(config, WRITABLE_ANNOTATION, &spec.rootfs))?,
        working_directory: targets::build_target(process.cwd(), Resolve::InRoot, None)?,
        mounts,
        masked: targets::restricted_targets("linux.maskedPaths", linux.masked_paths())?,
        readonly: targets::restricted_targets("linux.readonlyPaths", linux.readonly_paths())?,
        readonly_root: config
            .root()
            .as_ref()
            .and_then(oci_spec::runtime::Root::readonly)
            .unwrap_or(false),
        propagation: mount_namespace_propagation(linux.rootfs_propagation().as_deref())?,
        root_propagation: root_propagation(linux.rootfs_propagation().as_deref()),
        loopback: own(libc::CLONE_NEWNET),
        hostname: name("hostname", config.hostname())?,
        domainname: name("domainname", config.domainname())?,
        sysctls,
        hooks: !interfaces.is_empty(),
    };
    let within =
        UserNamespaceKind::detect("self", in_users).map_err(host_error("read /proc/self/setgroups"))?;
    let mut plan = plan_process(
        process,
        linux.seccomp().as_ref(),
        cgroup,
        stdio,
        &Options {
            default_seccomp: spec.default_seccomp,
            ..*options
        },
        within,
        environment_home,
    )?;
    if time_namespace {
        plan.time_offsets = Some(scheduling::time_offsets(linux)?);
    } else if linux
        .time_offsets()
        .as_ref()
        .is_some_and(|offsets| !offsets.is_empty())
    {
        return Err(invalid(
            "linux.timeOffsets",
            "requires the container to have its own time namespace",
        ));
    }
    // crun's annotation, which podman sets for `--group-add keep-groups`.
    let annotations = config.annotations().as_ref();
    if annotations.is_some_and(|all| {
        all.get("run.oci.keep_original_groups")
            .is_some_and(|value| value == "1")
    }) {
        plan.process.groups = None;
    }
    if let Some(policy) = linux.memory_policy() {
        plan.process.memory_policy = Some(scheduling::memory_policy(policy)?);
    }
    plan.process.personality = scheduling::personality(linux)?;
    // As in runc, use all CPUs of the cgroup. The caller's affinity, which a service manager may have set, must not be
    // inherited.
    plan.final_cpus = Some(Cpus::all());
    plan.interfaces = interfaces;
    plan.joins = namespaces.joins;
    plan.inside_user_namespace = options.inside_user_namespace;
    plan.clone_flags = create_flags;
    if !plan.raised_rlimits.is_empty() || plan.oom_score_adj.is_some() {
        // Raising rlimits and setting the OOM score need host privileges, which a process spawned in a new user namespace never has. Create
        // the namespace now, so that the child can join it after these steps.
        namespaces.user.create_now()?;
    }
    match namespaces.user {
        UserNamespace::None => {}
        UserNamespace::Joined(user) => {
            plan.joins_user = true;
            plan.joins.push((user, libc::CLONE_NEWUSER));
        }
        UserNamespace::Own(ids) => {
            // unshare(2) of a PID namespace applies only to children, so it must be a clone flag.
            let pid = create_flags & libc::CLONE_NEWPID as u64;
            plan.clone_flags = libc::CLONE_NEWUSER as u64 | pid;
            plan.unshare = (create_flags & !pid) as i32;
            plan.ids = Some(ids);
        }
    }
    plan.cgroup_namespace = cgroup_namespace;
    plan.root = Some(root);
    Ok(plan)
}

/// Returns the paths listed in a Bulkhead annotation. Ignored for bundles, because engines copy image annotations into their
/// configurations.
fn annotation_paths(config: &Spec, annotation: &str, rootfs: &Rootfs) -> Vec<String> {
    let text = match rootfs {
        Rootfs::Overlay { .. } => config.annotations().as_ref().and_then(|all| all.get(annotation)),
        Rootfs::Bundle => None,
    };
    text.map_or(Vec::new(), |text| text.lines().map(str::to_owned).collect())
}

fn writable_targets(listed: Vec<String>) -> Result<Vec<Target>, StartError> {
    let mut targets = targets::restricted_targets(WRITABLE_ANNOTATION, &Some(listed))?;
    // Do not mount the root on itself: the pivot would then enter a different mount.
    targets.retain(|target| !target.names.is_empty());
    Ok(targets)
}

/// Rejects unsupported fields instead of ignoring them.
pub(super) fn reject_unsupported(config: &Spec, linux: &Linux) -> Result<(), StartError> {
    let user = linux
        .namespaces()
        .iter()
        .flatten()
        .any(|one| one.typ() == LinuxNamespaceType::User);
    let given = [
        ("vm", config.vm().is_some()),
        (
            "linux.uidMappings without a user namespace",
            !user && linux.uid_mappings().as_ref().is_some_and(|maps| !maps.is_empty()),
        ),
    ];
    match given.into_iter().find(|(_, given)| *given) {
        Some((field, _)) => Err(invalid(field, "not supported")),
        None => Ok(()),
    }
}

impl Namespaces {
    /// Whether the configuration joins, by path, a namespace of this kind other than the caller's.
    fn joins_other(&self, linux: &Linux, kind: i32) -> Result<bool, StartError> {
        let Some((typ, _)) = NAMESPACE_KINDS.iter().find(|(_, flag)| *flag == kind) else {
            return Ok(false);
        };
        let named = linux.namespaces().iter().flatten().find(|one| one.typ() == *typ);
        let joined = self.joins.iter().find(|(_, flag)| *flag == kind);
        let (Some(_), Some((namespace, _))) = (named, joined) else {
            return Ok(false);
        };
        let own = match kind {
            libc::CLONE_NEWNET => "net",
            libc::CLONE_NEWIPC => "ipc",
            _ => "uts",
        };
        let own = fs::metadata(format!("/proc/self/ns/{own}"))
            .map_err(host_error("stat the runtime's namespace"))?;
        let joined = path::stat(namespace.as_fd()).map_err(host_error("stat a namespace"))?;
        Ok(own.ino() != joined.inode)
    }
}

/// runtime-spec 1.2, config-linux.md, Namespaces: of duplicates "the runtime MUST generate an error"; `path` "MUST be an
/// absolute path".
pub(super) fn check_namespaces(linux: &Linux) -> Result<&[LinuxNamespace], StartError> {
    let listed = linux.namespaces().as_deref().unwrap_or_default();
    for (index, one) in listed.iter().enumerate() {
        if listed[..index].iter().any(|other| other.typ() == one.typ()) {
            return Err(invalid(format!("linux.namespaces[{index}]"), "listed twice"));
        }
        // Engines write an empty path to mean no path.
        let path = one.path().as_ref().filter(|path| !path.as_os_str().is_empty());
        if path.is_some_and(|path| !path.is_absolute()) {
            return Err(invalid(
                format!("linux.namespaces[{index}].path"),
                "must be absolute",
            ));
        }
    }
    Ok(listed)
}

fn resolve_namespaces(linux: &Linux, sandbox: Option<&Sandbox>) -> Result<Namespaces, StartError> {
    let mut found = Namespaces {
        joins: Vec::new(),
        user: UserNamespace::None,
        root: (0, 0),
        range: None,
        create_flags: 0,
    };
    let listed = check_namespaces(linux)?;
    for (kind, flag) in NAMESPACE_KINDS {
        let of_sandbox = sandbox.and_then(|sandbox| match kind {
            LinuxNamespaceType::User => sandbox.user(),
            LinuxNamespaceType::Network => sandbox.net(),
            LinuxNamespaceType::Ipc => sandbox.ipc(),
            LinuxNamespaceType::Uts => sandbox.uts(),
            LinuxNamespaceType::Pid => sandbox.pid(),
            _ => None,
        });
        let join = match listed.iter().find(|one| one.typ() == kind) {
            Some(one) => match one.path().as_ref().filter(|path| !path.as_os_str().is_empty()) {
                Some(path) => Some(open_namespace(path)?),
                None if kind == LinuxNamespaceType::User => {
                    if sandbox.is_some_and(|sandbox| sandbox.user().is_some()) {
                        return Err(invalid(
                            "linux.namespaces",
                            "the pod has a user namespace already",
                        ));
                    }
                    let ids = id_maps(
                        linux.uid_mappings().as_deref().unwrap_or_default(),
                        linux.gid_mappings().as_deref().unwrap_or_default(),
                    );
                    if ids.uids.is_empty() || ids.gids.is_empty() {
                        return Err(invalid(
                            "linux.uidMappings",
                            "a new user namespace needs uid and gid mappings",
                        ));
                    }
                    found.root = (root_host_id(&ids.uids)?, root_host_id(&ids.gids)?);
                    if let [(0, start, count)] = ids.uids[..] {
                        found.range = Some(IdRange { start, count });
                    }
                    found.user = UserNamespace::Own(ids);
                    None
                }
                None => {
                    found.create_flags |= flag as u64;
                    None
                }
            },
            None => match of_sandbox {
                Some(namespace) => Some(
                    namespace
                        .try_clone_to_owned()
                        .map_err(host_error("duplicate a namespace descriptor"))?,
                ),
                None => None,
            },
        };
        match join {
            Some(namespace) if kind == LinuxNamespaceType::User => {
                if found.root == (0, 0) && listed.iter().any(|one| one.typ() == kind) {
                    // The namespace was created and mapped by another process.
                    found.root = sandbox::root_host_ids(&namespace).map_err(StartError::UserNamespace)?;
                }
                found.user = UserNamespace::Joined(namespace);
            }
            Some(namespace) => found.joins.push((namespace, flag)),
            None => {}
        }
    }
    if let (Some(range), None) = (sandbox.and_then(Sandbox::users), found.range) {
        found.root = (range.start, range.start);
        found.range = Some(range);
    }
    Ok(found)
}

/// Returns the host ID of root, or of the first mapped ID if root is unmapped. The child sets up the container as that ID
/// (`child::ids`).
fn root_host_id(maps: &[(u32, u32, u32)]) -> Result<u32, StartError> {
    let some = || maps.iter().filter(|(_, _, count)| *count > 0);
    some()
        .find(|(inside, _, _)| *inside == 0)
        .or_else(|| some().next())
        .map(|(_, host, _)| *host)
        .ok_or_else(|| invalid("linux.uidMappings", "no id is mapped"))
}

fn open_namespace(path: &Path) -> Result<OwnedFd, StartError> {
    let file = fs::File::open(path).map_err(|source| StartError::Host {
        action: "open the namespace",
        path: Some(path.to_owned()),
        source,
    })?;
    Ok(file.into())
}

/// Returns the propagation type of the mount namespace until the pivot. It controls whether host mount events still arrive.
fn mount_namespace_propagation(name: Option<&str>) -> Result<u64, StartError> {
    Ok(match name.unwrap_or_default() {
        "" | "rslave" | "slave" | "shared" | "rshared" => libc::MS_SLAVE,
        "private" | "rprivate" | "unbindable" | "runbindable" => libc::MS_PRIVATE,
        other => {
            return Err(invalid(
                "linux.rootfsPropagation",
                format!("unknown value {other:?}"),
            ));
        }
    })
}

fn is_slave(name: Option<&str>) -> bool {
    matches!(name, Some("slave" | "rslave"))
}

/// Returns the final propagation type of the root file system. Deviation: a shared root is shared only among the container's own
/// mounts, not with the host. A container's mount appears on the host only below a volume that requests it.
fn root_propagation(name: Option<&str>) -> Option<(u64, bool)> {
    match name? {
        "shared" => Some((libc::MS_SHARED, false)),
        "rshared" => Some((libc::MS_SHARED, true)),
        "unbindable" => Some((libc::MS_UNBINDABLE, false)),
        "runbindable" => Some((libc::MS_UNBINDABLE, true)),
        _ => None,
    }
}
