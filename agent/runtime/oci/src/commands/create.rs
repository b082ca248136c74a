//! `create`, `start` and `run`.

use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use base::error_chain;
use oci_spec::runtime::{
    Capabilities, LinuxIntelRdt, LinuxNamespace, LinuxNamespaceType, LinuxResources, Spec,
};

use super::super::arguments::Arguments;
use super::super::config::read_config;
use super::super::hooks::{self, HookPoint};
use super::super::notify::{ReadinessSocket, ServiceManager};
use super::super::state::{ContainerRecord, StateDirectory, Status, mount_id, start_time};
use super::super::{GlobalOptions, Log, NO_CGROUP, OciError, invalid, rootless, seccomp_cache_directory};
use super::console::{self, Console};
use super::{
    KILL_TIMEOUT, file_error, json, kill_and_delete, open_container, prepare_passed_fds, protect_binary,
    protect_binary_before_parse, report_pid, select_stdio, step_error,
};
use crate::systemd::{ScopePlaceholder, Unit};
use runtime::capability;
use runtime::cgroup::{Cgroup, Layout, delegation_owner};
use runtime::container::{self, HookCallback, Options, RunningProcess, Stdio};
use runtime::defaults;
use runtime::rdt::ServiceClass;
use runtime::spec::{CgroupSpec, ContainerSpec, Rootfs};

/// Returns the container's cgroup path, which is the configured one or a default. With `--systemd-cgroup`, also returns the scope
/// to request.
fn resolve_cgroup_path(
    config: &Spec,
    id: &str,
    arguments: &Arguments,
) -> Result<(PathBuf, Option<Unit>), OciError> {
    let configured = config
        .linux()
        .as_ref()
        .and_then(|linux| linux.cgroups_path().as_ref());
    let text = configured.map_or(Some(""), |path| path.to_str());
    let text = text.ok_or_else(|| invalid("linux.cgroupsPath is not UTF-8"))?;
    // `--cgroup-manager systemd` is crun's equivalent of `--systemd-cgroup`.
    if arguments.is_enabled("systemd-cgroup") || arguments.value("cgroup-manager") == Some("systemd") {
        let mut unit = Unit::parse(text, id)?;
        unit.session = rootless::systemd_session_directory()?;
        return Ok((unit.path(), Some(unit)));
    }
    let path = match text {
        "" => PathBuf::from(format!("/bulkhead-oci-{id}")),
        text => Path::new("/").join(text.trim_start_matches('/')),
    };
    Ok((path, None))
}

/// runtime-spec 1.2, config.md, Linux Process: a capability that "cannot be granted" "MUST be logged as a warning".
fn warn_about_capabilities(config: &Spec, log: &Log) {
    let linux = config.linux().as_ref();
    let own_users = linux
        .and_then(|linux| linux.namespaces().as_ref())
        .is_some_and(|list| list.iter().any(|one| one.typ() == LinuxNamespaceType::User));
    let sets = config
        .process()
        .as_ref()
        .and_then(|process| process.capabilities().as_ref());
    let Some(sets) = sets.filter(|_| !own_users) else {
        return;
    };
    let wanted = [
        sets.bounding(),
        sets.effective(),
        sets.permitted(),
        sets.inheritable(),
        sets.ambient(),
    ]
    .into_iter()
    .flatten()
    .fold(0, |wanted, set| wanted | capability::mask(set));
    let raised = |set: &Option<Capabilities>| set.as_ref().map_or(0, capability::mask);
    let bare = raised(sets.ambient()) & !(raised(sets.inheritable()) & raised(sets.permitted()));
    for name in capability::names(bare) {
        log.warn(&format!(
            "can't raise ambient capability {name}: it is not both inheritable and permitted"
        ));
    }
    let lacking = capability::names(wanted & !capability::grantable());
    if !lacking.is_empty() {
        log.warn(&format!(
            "capabilities that this host lacks: {}",
            lacking.join(" ")
        ));
    }
}

/// For a container without its own mount namespace, returns the ID of the mount on which its root will be attached.
fn root_parent_mount_id(config: &Spec, bundle: &Path) -> Result<Option<u64>, OciError> {
    let namespaces = config
        .linux()
        .as_ref()
        .and_then(|linux| linux.namespaces().as_ref());
    let own = |one: &LinuxNamespace| one.typ() == LinuxNamespaceType::Mount && one.path().is_none();
    match config.root() {
        Some(root) if !namespaces.is_some_and(|list| list.iter().any(own)) => {
            let root = bundle.join(root.path());
            let mount = mount_id(&root).map_err(file_error("open the root file system", &root))?;
            Ok(Some(mount))
        }
        _ => Ok(None),
    }
}

/// Resolves the requested RDT class of service without creating it.
fn resolve_rdt_class(config: &Spec, id: &str) -> Result<Option<ServiceClass>, OciError> {
    let group = intel_rdt(config).map(|rdt| ServiceClass::find(rdt, id));
    Ok(group.transpose()?)
}

fn intel_rdt(config: &Spec) -> Option<&LinuxIntelRdt> {
    config.linux().as_ref()?.intel_rdt().as_ref()
}

/// A newly created container.
struct NewContainer {
    directory: StateDirectory,
    record: ContainerRecord,
    running: RunningProcess,
    /// The process waits for `release`.
    awaits_release: bool,
    console: Option<Console>,
    /// Set if the program runs immediately and a service manager waits for its readiness.
    notify: Option<ReadinessSocket>,
}

fn create_container(
    globals: &GlobalOptions,
    arguments: &Arguments,
    detach: bool,
    wait: bool,
) -> Result<NewContainer, OciError> {
    let id = arguments.id()?;
    let bundle = match arguments.non_empty_value("bundle") {
        Some(bundle) => PathBuf::from(bundle),
        None => std::env::current_dir().map_err(step_error("find the working directory"))?,
    };
    let bundle = bundle.canonicalize().map_err(file_error("find", &bundle))?;
    let path = bundle.join(arguments.non_empty_value("config").unwrap_or("config.json"));
    let text = json::read_bytes(&path)?;
    // A non-root caller either gets a user namespace without host root or is rejected below.
    let is_root = nix::unistd::geteuid().is_root();
    if is_root {
        protect_binary_before_parse(&text)?;
    }
    let config = read_config(&text, &path, &mut |warning| globals.log.warn(warning))?;
    if is_root {
        protect_binary(&config)?;
    }
    if !wait && config.process().is_none() {
        return Err(invalid(NO_PROCESS));
    }
    warn_about_capabilities(&config, &globals.log);
    if globals.rootless {
        rootless::validate(&config)?;
    }
    // Adding the process to its RDT class and running the startContainer hooks must both happen after the process exists and before its
    // program runs. In these cases, the process waits for a release even under `run`.
    let before = !HookPoint::StartContainer.hooks(&config).is_empty() || intel_rdt(&config).is_some();
    let waits = wait || before;
    let terminal = config
        .process()
        .as_ref()
        .is_some_and(|process| process.terminal().unwrap_or(false));
    let (stdio, console) = select_stdio(terminal, detach, arguments)?;
    let (cgroup, unit) = resolve_cgroup_path(&config, id, arguments)?;
    let layout = Layout::detect()?;
    let session = unit.as_ref().map(|unit| unit.session.is_some());
    if session == Some(false) && !is_root || session == Some(true) && !layout.is_v2() {
        return Err(invalid(
            "--systemd-cgroup without root requires cgroup v2 and a systemd user instance in XDG_RUNTIME_DIR",
        ));
    }
    let group = Cgroup::open(&layout, &cgroup)?;
    if unit.is_none() {
        group.check_unused()?;
    }
    let mut record = ContainerRecord {
        id: id.to_owned(),
        mounted_over: root_parent_mount_id(&config, &bundle)?,
        bundle,
        creating: true,
        pid: 0,
        start_time: 0,
        cgroup,
        unit,
        no_cgroup: false,
        rdt: resolve_rdt_class(&config, id)?,
        created: jiff::Timestamp::now().to_string(),
        config,
    };
    let directory = StateDirectory::create(&globals.state_root, id)?;
    // From here on, this process runs inside the user namespace and keeps its PID.
    let inside = match globals.rootless {
        true => rootless::enter_user_namespace(&record.config),
        false => Ok(None),
    };
    let inside = match inside {
        Ok(inside) => inside,
        Err(error) => {
            directory.remove()?;
            return Err(error);
        }
    };
    // Create the scope before the record claims it, because a scope with this name may belong to another owner. If the runtime
    // is killed here, the scope disappears with its only process.
    let holder = match start_scope(globals, &mut record, &layout) {
        Ok(holder) => holder,
        Err(error) => {
            directory.remove()?;
            return Err(error);
        }
    };
    // Write the record before creating anything else, so that `delete --force` can clean up if the runtime is killed.
    if let Err(error) = directory.write(&record.to_minimal()) {
        directory.remove()?;
        return Err(error);
    }
    let building = BuildInputs {
        globals,
        arguments,
        directory: &directory,
        layout: &layout,
        rootless_config: inside,
        placeholder: holder,
        awaits_release: waits,
        released_here: !wait,
    };
    match build(building, record.clone(), stdio) {
        Ok((record, running, notify)) => Ok(NewContainer {
            directory,
            record,
            running,
            awaits_release: waits,
            console,
            notify,
        }),
        Err(error) => {
            // Roll back, and report the original error.
            if let Err(also) = kill_and_delete::destroy(globals, directory, record) {
                globals.log.warn(&format!(
                    "failed to clean up after the failed creation: {}",
                    error_chain(&also)
                ));
            }
            Err(error)
        }
    }
}

/// Returns the resources to apply. As in runc, only the default devices are allowed unless a rule adds more; otherwise a
/// container with mknod could access the host's disks. In a user namespace, mknod is impossible and device rules cannot be set.
fn effective_resources(globals: &GlobalOptions, config: &Spec) -> Result<LinuxResources, OciError> {
    let linux = config.linux().as_ref();
    let configured = linux.and_then(|linux| linux.resources().clone());
    let mut resources = configured.unwrap_or_default();
    if !globals.rootless {
        let rules = resources.devices_mut().get_or_insert_default();
        rules.insert(0, defaults::deny_all_devices());
    } else if rootless::in_user_namespace()? {
        resources.set_devices(None);
    }
    Ok(resources)
}

/// Creates the container's systemd scope, if it has one, with a placeholder process.
fn start_scope(
    globals: &GlobalOptions,
    record: &mut ContainerRecord,
    layout: &Layout,
) -> Result<Option<ScopePlaceholder>, OciError> {
    let Some(unit) = &record.unit else {
        return Ok(None);
    };
    let resources = effective_resources(globals, &record.config)?;
    let configured = record.config.annotations().clone().unwrap_or_default();
    let holder = unit.start(&record.id, &configured, &resources, layout.is_v2())?;
    if unit.session.is_some() {
        record.cgroup = holder.cgroup()?;
    }
    Ok(Some(holder))
}

/// The inputs that `create_container` passes to `build`.
struct BuildInputs<'a> {
    globals: &'a GlobalOptions,
    arguments: &'a Arguments,
    directory: &'a StateDirectory,
    layout: &'a Layout,
    /// The configuration to apply inside the user namespace that the runtime has entered.
    rootless_config: Option<Spec>,
    placeholder: Option<ScopePlaceholder>,
    awaits_release: bool,
    /// This same command also lets the program run, so no separate `start` follows.
    released_here: bool,
}

fn build(
    building: BuildInputs<'_>,
    mut record: ContainerRecord,
    stdio: Stdio,
) -> Result<(ContainerRecord, RunningProcess, Option<ReadinessSocket>), OciError> {
    let BuildInputs {
        globals,
        arguments,
        directory,
        layout,
        rootless_config: inside,
        placeholder: holder,
        awaits_release: waits,
        released_here,
    } = building;
    let group = CgroupSpec {
        path: record.cgroup.clone(),
        resources: effective_resources(globals, &record.config)?,
    };
    let cgroup = match holder {
        Some(_) => Cgroup::adopt(layout, &group)?,
        None if arguments.value("cgroup-manager") == Some(NO_CGROUP) => {
            if rootless::needs_cgroup(&group.resources) {
                return Err(invalid(format!(
                    "linux.resources: limits cannot be set with --cgroup-manager {NO_CGROUP}"
                )));
            }
            record.no_cgroup = true;
            record.cgroup()?
        }
        None => match Cgroup::create(layout, &group) {
            Err(error) if globals.rootless && error.is_denied() => {
                if rootless::needs_cgroup(&group.resources) {
                    return Err(invalid(format!(
                        "linux.resources: a rootless container needs a writable, delegated cgroup to set limits ({})",
                        error_chain(&error)
                    )));
                }
                record.no_cgroup = true;
                record.cgroup()?
            }
            made => made?,
        },
    };
    if let (Some(group), Some(rdt)) = (&record.rdt, intel_rdt(&record.config)) {
        group.create(rdt)?;
    }
    if let Some(uid) = delegation_owner(&record.config).filter(|_| !globals.rootless && !record.no_cgroup) {
        cgroup.delegate_to(uid)?;
    }
    let inside_user = inside.is_some();
    let mut config = inside.unwrap_or_else(|| record.config.clone());
    let bare = config.process().is_none();
    let process = config.process_mut().get_or_insert_default();
    let preserve_fds = prepare_passed_fds(arguments, process)?;
    let mut notify = None;
    if let Some(manager) = ServiceManager::from_environment(&globals.log) {
        manager.add_to_config(directory, &mut config)?;
        if released_here {
            notify = manager.listen(directory, &globals.log)?;
        }
    }
    let spec = ContainerSpec {
        id: record.id.clone(),
        config,
        rootfs: Rootfs::Bundle,
        log: None,
        stdin: true,
        stop_signal: None,
        default_seccomp: false,
    };
    let bundle = record.bundle.clone();
    let state = record.to_oci_state(Status::Creating);
    let filters = seccomp_cache_directory(globals);
    let options = Options {
        seccomp_cache: filters.as_deref(),
        state: Some(&state),
        preserve_fds,
        keep_keyring: arguments.is_enabled("no-new-keyring"),
        inside_user_namespace: inside_user,
        no_program: bare,
        bundle: Some(&bundle),
        ordered_mountinfo: true,
        ..Options::default()
    };
    let wanted = [
        HookPoint::Prestart,
        HookPoint::CreateRuntime,
        HookPoint::CreateContainer,
    ]
    .iter()
    .any(|point| !point.hooks(&record.config).is_empty());
    let mut call = |pid: i32| -> Result<(), Box<dyn std::error::Error>> {
        record.pid = pid;
        record.start_time =
            start_time(pid).map_err(|error| format!("failed to read the process start time: {error}"))?;
        // A hook may query the state.
        directory.write(&record.to_minimal())?;
        for (point, status) in [
            // `created` matches crun and the runtime-tools validation. runc reports `creating` here, but no caller requires
            // that.
            (HookPoint::Prestart, Status::Created),
            (HookPoint::CreateRuntime, Status::Creating),
            (HookPoint::CreateContainer, Status::Creating),
        ] {
            hooks::run(&record, point, status)?;
        }
        Ok(())
    };
    let hooks: Option<&mut HookCallback<'_>> = if wanted { Some(&mut call) } else { None };
    let running = if waits {
        container::create(
            &spec,
            None,
            &cgroup,
            stdio,
            &options,
            &directory.fifo_path(),
            hooks,
        )?
        .running
    } else {
        container::start_with_hooks(&spec, None, &cgroup, stdio, &options, hooks)?
    };
    drop(holder);
    let kept = (|| {
        record.creating = false;
        record.pid = running.pid;
        record.start_time = start_time(running.pid).map_err(step_error("check the container's process"))?;
        if let Some(group) = &record.rdt {
            // The process is still waiting, so its program and all of its children inherit the class.
            group.add_process(running.pid)?;
        }
        directory.write(&record)?;
        report_pid(arguments, &running)
    })();
    match kept {
        Ok(()) => Ok((record, running, notify)),
        Err(error) => {
            // Kill the process here, because `destroy` relies on the record on disk, which may not contain its PID yet.
            cgroup.kill()?;
            sys::fd::wait_readable(running.pidfd.as_fd(), Some(KILL_TIMEOUT))
                .map_err(step_error("kill the container's process"))?;
            Err(error)
        }
    }
}

pub(super) fn create(globals: &GlobalOptions, arguments: &Arguments) -> Result<i32, OciError> {
    create_container(globals, arguments, true, true).map(|_| 0)
}

/// runtime-spec 1.2, runtime.md, Start: "MUST generate an error if `process` was not set". It is optional until then.
const NO_PROCESS: &str = "process: the configuration has no process to start";

pub(super) fn start(globals: &GlobalOptions, arguments: &Arguments) -> Result<i32, OciError> {
    let (directory, record, status) = open_container(globals, arguments.id()?)?;
    match status {
        Status::Created if record.config.process().is_none() => Err(invalid(NO_PROCESS)),
        Status::Created => {
            let notify = match ServiceManager::from_environment(&globals.log) {
                Some(manager) => manager.listen(&directory, &globals.log)?,
                None => None,
            };
            let process = record.open_pidfd()?;
            release(globals, directory, &record)?;
            if let (Some(notify), Some(process)) = (notify, process) {
                notify.wait(process.as_fd(), record.pid)?;
            }
            Ok(0)
        }
        Status::Stopped | Status::Creating => Err(invalid("cannot start a container that has stopped")),
        Status::Running => Err(invalid("cannot start an already running container")),
        Status::Paused => Err(invalid("cannot start a container that is paused")),
    }
}

/// Whether a failed poststart hook is only a warning, which depends on the configuration's version. runtime-spec 1.2, runtime.md,
/// Lifecycle 9: "the runtime MUST log a warning, but the remaining hooks and lifecycle continue". In 1.3, it "MUST generate an
/// error, stop the container".
fn poststart_may_fail(config: &Spec) -> bool {
    let mut numbers = config
        .version()
        .split(['.', '-', '+'])
        .map(|part| part.parse().unwrap_or(0u32));
    let mut next = || numbers.next().unwrap_or(0);
    (next(), next()) < (1, 3)
}

/// Kills a container's process and waits for it to exit.
fn stop(record: &ContainerRecord) -> Result<(), OciError> {
    let Some(process) = record.open_pidfd()? else {
        return Ok(());
    };
    match sys::process::pidfd_send_signal(process.as_fd(), super::SIGKILL) {
        Err(error) if error.raw_os_error() == Some(nix::libc::ESRCH) => {} // already exited
        result => result.map_err(step_error("kill the container's process"))?,
    }
    sys::fd::wait_readable(process.as_fd(), Some(KILL_TIMEOUT))
        .map(drop)
        .map_err(step_error("wait for the container to exit"))
}

/// Starts a created container and runs its startContainer and poststart hooks.
fn release(
    globals: &GlobalOptions,
    directory: StateDirectory,
    record: &ContainerRecord,
) -> Result<(), OciError> {
    if let Err(error) = hooks::run(record, HookPoint::StartContainer, Status::Created) {
        // runtime-spec 1.2, runtime.md, Lifecycle 7: "MUST generate an error, stop the container". As in runc, the caller must
        // delete the stopped container.
        stop(record)?;
        return Err(error.into());
    }
    let released = container::release(&directory.fifo_path())?;
    if !HookPoint::Poststart.hooks(&record.config).is_empty() {
        released
            .wait()
            .map_err(step_error("wait for the container's program"))?;
    }
    run_poststart_hooks(globals, directory, record)
}

/// Releases the lock and runs the poststart hooks.
fn run_poststart_hooks(
    globals: &GlobalOptions,
    directory: StateDirectory,
    record: &ContainerRecord,
) -> Result<(), OciError> {
    // A poststart hook may call the runtime for this container.
    drop(directory);
    if poststart_may_fail(&record.config) {
        hooks::run_logging_failures(record, HookPoint::Poststart, Status::Running, &globals.log);
    } else if let Err(error) = hooks::run(record, HookPoint::Poststart, Status::Running) {
        stop(record)?;
        return Err(error.into());
    }
    Ok(())
}

pub(super) fn run(globals: &GlobalOptions, arguments: &Arguments) -> Result<i32, OciError> {
    let detach = arguments.is_enabled("detach");
    // Block the signals before the container exists, so that none is lost.
    let signals = if detach {
        None
    } else {
        Some(console::block_forwarded_signals().map_err(step_error("set up signal forwarding"))?)
    };
    let NewContainer {
        directory,
        record,
        running,
        awaits_release: waits,
        console,
        notify,
    } = create_container(globals, arguments, detach, false)?;
    let released = if waits {
        release(globals, directory, &record)
    } else {
        run_poststart_hooks(globals, directory, &record)
    };
    let process = running.pidfd.as_fd();
    let ended = match (released, signals) {
        (Ok(()), None) => {
            if let Some(notify) = notify {
                notify.wait(process, running.pid)?;
            }
            return Ok(0);
        }
        (Ok(()), Some(signals)) => console::wait_in_foreground(console, &signals, process, notify),
        (Err(error), _) => {
            let (directory, record, _) = open_container(globals, arguments.id()?)?;
            kill_and_delete::destroy(globals, directory, record)?;
            return Err(error);
        }
    };
    if !arguments.is_enabled("keep") {
        match open_container(globals, arguments.id()?) {
            Ok((directory, record, _)) => kill_and_delete::destroy(globals, directory, record)?,
            Err(OciError::NoContainer { .. }) => {} // already deleted by another command
            Err(error) => return Err(error),
        }
    }
    Ok(ended
        .map_err(step_error("wait for the container's process"))?
        .code())
}

#[cfg(test)]
mod tests;
