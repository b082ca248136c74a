//! `exec ID PROGRAM ...` or `exec --process FILE ID`.

use std::os::fd::AsFd;
use std::path::{Component, Path, PathBuf};

use oci_spec::runtime::{Capabilities, LinuxCapabilities, Process};

use super::super::arguments::Arguments;
use super::super::state::{ContainerRecord, Status};
use super::super::{GlobalOptions, Log, OciError, invalid, seccomp_cache_directory};
use super::{
    SIGKILL, console, json, open_container, prepare_passed_fds, protect_binary, report_pid, select_stdio,
    step_error,
};
use runtime::capability;
use runtime::cgroup::Cgroup;
use runtime::container::{self, Options, StartError};
use runtime::exec::{self, ExecTarget};

/// Builds the process from a file, or from the container's process with a different program. Flags and a program on the command
/// line override both.
fn build_process(arguments: &Arguments, record: &ContainerRecord, log: &Log) -> Result<Process, OciError> {
    let program = arguments.positionals.get(1..).unwrap_or_default();
    let own = record.config.process();
    let mut process = match arguments.non_empty_value("process") {
        Some(path) => {
            let mut process: Process = json::read(Path::new(path), log)?;
            if let Some(own) = own {
                inherit_unset_fields(&mut process, own);
            }
            process
        }
        None if program.is_empty() => return Err(invalid("process args cannot be empty")),
        None => {
            let mut process = own.clone().unwrap_or_default();
            process.set_terminal(Some(false));
            process
        }
    };
    if !program.is_empty() {
        process.set_args(Some(program.to_vec()));
    }
    if arguments.value("tty").is_some() {
        process.set_terminal(Some(arguments.is_enabled("tty")));
    }
    if let Some(cwd) = arguments.non_empty_value("cwd") {
        process.set_cwd(PathBuf::from(cwd));
    }
    if !arguments.values("env").is_empty() {
        process
            .env_mut()
            .get_or_insert_default()
            .extend_from_slice(arguments.values("env"));
    }
    if let Some(label) = arguments.non_empty_value("process-label") {
        process.set_selinux_label(Some(label.to_owned()));
    }
    if let Some(profile) = arguments.non_empty_value("apparmor") {
        process.set_apparmor_profile(Some(profile.to_owned()));
    }
    if arguments.is_enabled("no-new-privs") {
        process.set_no_new_privileges(Some(true));
    }
    apply_user_flags(arguments, &mut process)?;
    let mut added = Capabilities::new();
    for name in arguments.values("cap") {
        match capability::parse(name) {
            Some(capability) => drop(added.insert(capability)),
            None => log.warn(&format!("capability ignored: {name:?} is unknown")),
        }
    }
    if !added.is_empty() {
        process.set_capabilities(Some(add_capabilities(process.capabilities().as_ref(), &added)));
    }
    Ok(process)
}

/// Fills unset fields of a process file from the container's process, as runc does.
fn inherit_unset_fields(process: &mut Process, own: &Process) {
    let is_set = |text: &Option<String>| text.as_ref().is_some_and(|text| !text.is_empty());
    if !is_set(process.apparmor_profile()) {
        process.set_apparmor_profile(own.apparmor_profile().clone());
    }
    if !is_set(process.selinux_label()) {
        process.set_selinux_label(own.selinux_label().clone());
    }
    if process.capabilities().is_none() {
        process.set_capabilities(own.capabilities().clone());
    }
    if process.rlimits().as_ref().is_none_or(Vec::is_empty) {
        process.set_rlimits(own.rlimits().clone());
    }
    if process.oom_score_adj().is_none() {
        // Use the container's score. Otherwise the process would inherit the engine's score, which protects it from the OOM killer.
        process.set_oom_score_adj(own.oom_score_adj());
    }
    if process.scheduler().is_none() {
        process.set_scheduler(own.scheduler().clone());
    }
    if process.io_priority().is_none() {
        process.set_io_priority(*own.io_priority());
    }
    if process.exec_cpu_affinity().is_none() {
        process.set_exec_cpu_affinity(own.exec_cpu_affinity().clone());
    }
}

fn apply_user_flags(arguments: &Arguments, process: &mut Process) -> Result<(), OciError> {
    let number = |flag: &str, text: &str| {
        text.parse::<u32>()
            .map_err(|_| invalid(format!("--{flag} {text:?}: expected a numeric user or group ID")))
    };
    if let Some(text) = arguments.non_empty_value("user") {
        let (uid, gid) = match text.split_once(':') {
            Some((uid, gid)) => (uid, Some(number("user", gid)?)),
            None => (text, None),
        };
        let user = process.user_mut();
        user.set_uid(number("user", uid)?);
        if let Some(gid) = gid {
            user.set_gid(gid);
        }
    }
    let groups = arguments
        .values("additional-gids")
        .iter()
        .flat_map(|list| list.split(','))
        .map(|text| number("additional-gids", text))
        .collect::<Result<Vec<_>, _>>()?;
    if !groups.is_empty() {
        process
            .user_mut()
            .additional_gids_mut()
            .get_or_insert_default()
            .extend(groups);
    }
    Ok(())
}

/// Adds capabilities to the sets. The inheritable set stays unchanged (CVE-2022-29162), so an ambient capability takes effect
/// only if it is already inheritable.
fn add_capabilities(sets: Option<&LinuxCapabilities>, added: &Capabilities) -> LinuxCapabilities {
    let mut sets = sets.cloned().unwrap_or_else(|| capability::sets([]));
    let with = |set: &Option<Capabilities>| -> Option<Capabilities> {
        Some(set.iter().flatten().chain(added).copied().collect())
    };
    let (bounding, effective, permitted, ambient) = (
        with(sets.bounding()),
        with(sets.effective()),
        with(sets.permitted()),
        with(sets.ambient()),
    );
    sets.set_bounding(bounding)
        .set_effective(effective)
        .set_permitted(permitted)
        .set_ambient(ambient);
    sets
}

fn personality(record: &ContainerRecord) -> Result<Option<u64>, OciError> {
    let linux = record.config.linux().as_ref();
    Ok(linux.map(container::personality).transpose()?.flatten())
}

/// Returns the cgroup that `--cgroup` names: an existing descendant of the container's cgroup, or `/` for that cgroup itself.
fn resolve_sub_cgroup(record: &ContainerRecord, name: &str) -> Result<Cgroup, OciError> {
    let whole = record.cgroup()?;
    if name.contains(':') {
        return Err(invalid(format!(
            "--cgroup {name:?}: per-controller paths are not supported; specify one path for all controllers"
        )));
    }
    let name = name.trim_matches('/');
    if Path::new(name)
        .components()
        .any(|part| part == Component::ParentDir)
    {
        return Err(invalid(format!("bad sub cgroup path: {name:?}")));
    }
    if name.is_empty() {
        return Ok(whole);
    }
    Ok(whole.child(name)?)
}

/// Maps EBUSY to runc's message. The kernel forbids processes in a cgroup that has enabled controllers for its children.
fn map_cgroup_entry_error(cgroup: &Cgroup, error: StartError) -> OciError {
    match error {
        StartError::Host { source, .. } if source.raw_os_error() == Some(nix::libc::EBUSY) => {
            invalid(format!(
                "error adding pid of the process to cgroups {}: {source}",
                cgroup.path().display()
            ))
        }
        error => error.into(),
    }
}

pub(super) fn exec(globals: &GlobalOptions, arguments: &Arguments) -> Result<i32, OciError> {
    // Hold the lock only while reading the record, because an exec can run for a long time.
    let (record, status) =
        open_container(globals, arguments.id()?).map(|(_, record, status)| (record, status))?;
    match status {
        Status::Stopped | Status::Creating => {
            return Err(invalid(
                "cannot exec in a stopped container: container not running",
            ));
        }
        Status::Paused if !arguments.is_enabled("ignore-paused") => {
            return Err(invalid(
                "cannot exec in a paused container (use --ignore-paused to override)",
            ));
        }
        _ => {}
    }
    let Some(target) = record.open_pidfd()? else {
        return Err(invalid(
            "cannot exec in a stopped container: container not running",
        ));
    };
    protect_binary(&record.config)?;
    let mut process = build_process(arguments, &record, &globals.log)?;
    let preserve_fds = prepare_passed_fds(arguments, &mut process)?;
    let detach = arguments.is_enabled("detach");
    let signals = if detach {
        None
    } else {
        Some(console::block_forwarded_signals().map_err(step_error("set up signal forwarding"))?)
    };
    let (stdio, console) = select_stdio(process.terminal().unwrap_or(false), detach, arguments)?;
    let seccomp = record
        .config
        .linux()
        .as_ref()
        .and_then(|linux| linux.seccomp().as_ref());
    let state = record.to_oci_state(status);
    let filters = seccomp_cache_directory(globals);
    let options = Options {
        seccomp_cache: filters.as_deref(),
        state: Some(&state),
        preserve_fds,
        shared_mounts: record.mounted_over.is_some(),
        personality: personality(&record)?,
        ..Options::default()
    };
    let target = ExecTarget {
        pid: record.pid,
        pidfd: target.as_fd(),
    };
    let running = match arguments.value("cgroup") {
        Some(name) => {
            let cgroup = resolve_sub_cgroup(&record, name)?;
            exec::exec_in_cgroup(target, &process, seccomp, &cgroup, stdio, &options)
                .map_err(|error| map_cgroup_entry_error(&cgroup, error))?
        }
        None => exec::exec(target, &process, seccomp, &record.cgroup()?, stdio, &options)?,
    };
    if let Err(error) = report_pid(arguments, &running) {
        // Kill the process, because the caller would not know its PID.
        sys::process::pidfd_send_signal(running.pidfd.as_fd(), SIGKILL)
            .map_err(step_error("kill the process"))?;
        sys::process::wait(running.pidfd.as_fd()).map_err(step_error("kill the process"))?;
        return Err(error);
    }
    let Some(signals) = signals else {
        return Ok(0);
    };
    let ended = console::wait_in_foreground(console, &signals, running.pidfd.as_fd(), None)
        .map_err(step_error("wait for the process"))?;
    Ok(ended.code())
}

#[cfg(test)]
mod tests {
    use oci_spec::runtime::Capability;

    use super::*;

    #[test]
    fn process_file_inherits_the_container_oom_score() {
        let mut own = Process::default();
        own.set_oom_score_adj(Some(500));
        for (told, expected) in [(None, 500), (Some(0), 0)] {
            let mut process = Process::default();
            process.set_oom_score_adj(told);
            inherit_unset_fields(&mut process, &own);
            assert_eq!(process.oom_score_adj(), Some(expected));
        }
    }

    #[test]
    fn added_capabilities_are_never_inheritable() {
        let added: Capabilities = [Capability::NetRaw].into();
        let sets = add_capabilities(Some(&capability::sets([Capability::Chown])), &added);
        assert_eq!(sets.bounding().as_ref().unwrap().len(), 2);
        assert_eq!(sets.effective().as_ref().unwrap().len(), 2);
        assert!(sets.inheritable().as_ref().unwrap().is_empty());
        assert!(
            add_capabilities(None, &added)
                .permitted()
                .as_ref()
                .unwrap()
                .contains(&Capability::NetRaw)
        );
    }
}
