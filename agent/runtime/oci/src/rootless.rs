//! Rootless containers. The runtime enters the configured user namespace with a new mount namespace and creates the container
//! from there. It then runs the same code as for root, with privileges only over the resources that the user namespace owns.

use std::env;
use std::ffi::CString;
use std::fs;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::libc;
use oci_spec::runtime::{LinuxIdMapping, LinuxNamespaceType, LinuxResources, Spec};
use serde_json::Value;
use sys::process::{self, CStrings, CloneArgs, Termination};
use sys::{fd, mount, path, socket};

use super::arguments::Arguments;
use super::{OciError, file_error, invalid};

/// Whether to run rootless: as the flag specifies, otherwise based on the caller's identity. Root in a user namespace is not host
/// root; rootless podman calls the runtime that way.
pub(super) fn is_enabled(arguments: &Arguments) -> Result<bool, OciError> {
    match arguments.value("rootless") {
        None | Some("auto" | "") => Ok(!nix::unistd::geteuid().is_root() || in_user_namespace()?),
        Some("true" | "t" | "T" | "TRUE" | "True" | "1") => Ok(true),
        Some("false" | "f" | "F" | "FALSE" | "False" | "0") => Ok(false),
        // `spec --rootless` is a switch. Other subcommands must not guess the meaning of an unknown value.
        Some(other) => Err(invalid(format!(
            "invalid value {other:?} for flag --rootless: expected true, false or auto"
        ))),
    }
}

/// Whether this process is outside the initial user namespace.
pub(super) fn in_user_namespace() -> Result<bool, OciError> {
    let path = Path::new("/proc/self/uid_map");
    let text = fs::read_to_string(path).map_err(file_error("read", path))?;
    // The initial user namespace maps all IDs (user_namespaces(7)).
    Ok(!text.split_whitespace().eq(["0", "0", "4294967295"]))
}

/// Returns the runtime directory of a non-root user's session. As in runc, `USER` identifies a user who is root only in a user
/// namespace.
pub(super) fn run_directory() -> Option<PathBuf> {
    if nix::unistd::geteuid().is_root() && env::var_os("USER").is_some_and(|user| user == "root") {
        return None;
    }
    let configured = env::var_os("XDG_RUNTIME_DIR").filter(|directory| !directory.is_empty());
    let usual =
        || Some(PathBuf::from(format!("/run/user/{}", nix::unistd::geteuid()))).filter(|path| path.is_dir());
    configured.map(PathBuf::from).or_else(usual)
}

/// Returns the session directory of the user's systemd instance, or `None` for the system instance. Host root uses the system
/// instance, and so does root in a system container with its own systemd.
pub(super) fn systemd_session_directory() -> Result<Option<PathBuf>, OciError> {
    let is_roots = || fs::metadata("/run/systemd/private").is_ok_and(|socket| socket.uid() == 0);
    if nix::unistd::geteuid().is_root() && (!in_user_namespace()? || is_roots()) {
        return Ok(None);
    }
    let configured = env::var_os("XDG_RUNTIME_DIR").filter(|directory| !directory.is_empty());
    Ok(configured.map(PathBuf::from))
}

fn step_error(action: &'static str) -> impl FnOnce(io::Error) -> OciError {
    move |source| OciError::Step { action, source }
}

type IdMap = (u32, u32, u32);

fn to_id_maps(list: Option<&Vec<LinuxIdMapping>>) -> Vec<IdMap> {
    let list = list.into_iter().flatten();
    list.map(|one| (one.container_id(), one.host_id(), one.size()))
        .collect()
}

/// Validates the requirements for a non-root user before any resource is created.
pub(super) fn validate(config: &Spec) -> Result<(), OciError> {
    if nix::unistd::geteuid().is_root() {
        return Ok(());
    }
    let linux = config.linux().clone().unwrap_or_default();
    let mut namespaces = linux.namespaces().iter().flatten();
    let user = namespaces.find(|one| one.typ() == LinuxNamespaceType::User);
    let Some(user) = user else {
        return Err(invalid(
            "rootless container requires user namespaces: linux.namespaces has none of type user (see `spec --rootless`)",
        ));
    };
    if user.path().is_some() {
        return Err(invalid(
            "linux.namespaces: a rootless runtime cannot join a user namespace by path",
        ));
    }
    for (name, maps) in [("UID", linux.uid_mappings()), ("GID", linux.gid_mappings())] {
        if maps.as_ref().is_none_or(Vec::is_empty) {
            return Err(invalid(format!(
                "rootless containers requires at least one {name} mapping"
            )));
        }
    }
    Ok(())
}

/// Enters the user namespace of a validated configuration and returns the configuration to apply inside it. Returns `None` if the
/// caller is root in its current namespace, because it can then create the namespace normally. Call it before creating any state
/// that another runtime process must know about.
pub(super) fn enter_user_namespace(config: &Spec) -> Result<Option<Spec>, OciError> {
    if nix::unistd::geteuid().is_root() {
        return Ok(None);
    }
    let mut config = config.clone();
    let mut linux = config.linux().clone().unwrap_or_default();
    let mut namespaces = linux.namespaces().clone().unwrap_or_default();
    namespaces.retain(|one| one.typ() != LinuxNamespaceType::User);
    let (uids, gids) = (
        to_id_maps(linux.uid_mappings().as_ref()),
        to_id_maps(linux.gid_mappings().as_ref()),
    );
    create_user_namespace(&uids, &gids)?;
    process::unshare(libc::CLONE_NEWNS).map_err(step_error("create a mount namespace"))?;
    // The host's unmounts still propagate in, but no mount propagates to the host.
    mount::mount(None, c"/", None, libc::MS_REC | libc::MS_SLAVE, None)
        .map_err(step_error("disable mount propagation to the host"))?;
    linux
        .set_namespaces(Some(namespaces))
        .set_uid_mappings(None)
        .set_gid_mappings(None);
    config.set_linux(Some(linux));
    Ok(Some(config))
}

/// Creates and enters a user namespace with these ID maps.
fn create_user_namespace(uids: &[IdMap], gids: &[IdMap]) -> Result<(), OciError> {
    // Mapping only the caller's own ID needs no privileges (user_namespaces(7)).
    let own = |maps: &[IdMap], id: u32| matches!(maps, [(_, host, 1)] if *host == id);
    let own_uid = own(uids, nix::unistd::geteuid().as_raw());
    let own_gid = own(gids, nix::unistd::getegid().as_raw());
    let mut helpers = Vec::new();
    let wanted = [("newuidmap", uids, own_uid), ("newgidmap", gids, own_gid)];
    for (program, maps, _) in wanted.into_iter().filter(|(_, _, own)| !own) {
        helpers.push(IdMapHelper::start(program, maps)?);
    }
    process::unshare(libc::CLONE_NEWUSER).map_err(step_error(
        "create a user namespace (sysctl user.max_user_namespaces or a policy may forbid it)",
    ))?;
    let write = |file: &str, text: &str| {
        let path = Path::new("/proc/self").join(file);
        fs::write(&path, text).map_err(file_error("write the ID map", &path))
    };
    if own_uid {
        write("uid_map", &format_id_maps(uids))?;
    }
    if own_gid {
        // Required; otherwise a process could drop a group that denies access to its members (user_namespaces(7)).
        write("setgroups", "deny")?;
        write("gid_map", &format_id_maps(gids))?;
    }
    helpers.into_iter().try_for_each(IdMapHelper::finish)
}

fn format_id_maps(maps: &[IdMap]) -> String {
    let line = |(inside, host, count): &IdMap| format!("{inside} {host} {count}\n");
    maps.iter().map(line).collect()
}

/// A child that waits outside the user namespace until it exists, then executes newuidmap or newgidmap. These privileged programs
/// check /etc/subuid and /etc/subgid.
struct IdMapHelper {
    program: &'static str,
    pid: i32,
    start_socket: std::os::fd::OwnedFd,
}

impl IdMapHelper {
    fn start(program: &'static str, maps: &[IdMap]) -> Result<IdMapHelper, OciError> {
        let search = env::var_os("PATH").unwrap_or_else(|| runtime::defaults::PATH.into());
        let found = env::split_paths(&search)
            .map(|one| one.join(program))
            .find(|one| one.is_file());
        let file = found.ok_or_else(|| {
            invalid(format!(
                "{program} is not installed: it is required to map subordinate IDs (package uidmap)"
            ))
        })?;
        let nul = |_| invalid("a path has a NUL byte");
        let name = CString::new(file.as_os_str().as_bytes()).map_err(nul)?;
        let mut words = vec![
            name.clone(),
            CString::new(process::getpid().to_string()).map_err(nul)?,
        ];
        for (inside, host, count) in maps {
            for number in [inside, host, count] {
                words.push(CString::new(number.to_string()).map_err(nul)?);
            }
        }
        let (words, environment) = (CStrings::new(words), CStrings::new(Vec::new()));
        let file = path::open(path::cwd(), &name, libc::O_PATH, 0, path::Resolve::Unrestricted)
            .map_err(step_error("open newuidmap or newgidmap"))?;
        let (go, wait) = socket::seqpacket_pair().map_err(step_error("create a socket pair"))?;
        let body = || {
            fd::close_inherited(go.as_fd());
            let mut byte = [0];
            // EOF without a message means that there is nothing to map.
            if !matches!(fd::read(wait.as_fd(), &mut byte), Ok(1)) {
                return 1;
            }
            drop(process::fexecve(file.as_fd(), &words, &environment));
            127
        };
        let args = CloneArgs {
            exit_signal: libc::SIGCHLD,
            ..CloneArgs::default()
        };
        let pid = process::spawn(args, body).map_err(step_error("start a helper process"))?;
        Ok(IdMapHelper {
            program,
            pid,
            start_socket: go,
        })
    }

    fn finish(self) -> Result<(), OciError> {
        let configured = socket::send(self.start_socket.as_fd(), b"0");
        drop(self.start_socket);
        let ended = process::wait_pid(self.pid).map_err(step_error("wait for a helper process"))?;
        configured.map_err(step_error("send to a helper process"))?;
        match ended {
            Termination::Exited(0) => Ok(()),
            _ => Err(invalid(format!(
                "{} refused the configured ID mapping (see its output above); are the IDs in /etc/subuid and /etc/subgid?",
                self.program
            ))),
        }
    }
}

/// Whether any limit requires a cgroup. Device rules do not: a user namespace cannot create devices, and bind-mounted host
/// devices keep their permissions.
pub(super) fn needs_cgroup(resources: &LinuxResources) -> bool {
    let mut rest = resources.clone();
    rest.set_devices(None);
    // Swappiness is the only setting for which 0 differs from the default.
    let memory = rest.memory().as_ref();
    let swappiness = memory.is_some_and(|memory| memory.swappiness().is_some());
    swappiness || !serde_json::to_value(&rest).is_ok_and(|value| is_unlimited(&value))
}

/// Whether a value sets no limit. Engines write complete structures with 0 and false for unset fields, and negative values mean
/// unlimited.
fn is_unlimited(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Bool(true) => false,
        Value::Number(number) => number.as_i64().is_some_and(|number| number <= 0),
        Value::String(text) => text.is_empty(),
        Value::Array(list) => list.is_empty(),
        Value::Object(fields) => fields.values().all(is_unlimited),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_effective_limits_need_a_cgroup() {
        for (text, needs) in [
            (json!({}), false),
            (json!({ "devices": [{ "allow": false, "access": "rwm" }] }), false),
            (json!({ "memory": {}, "cpu": {}, "hugepageLimits": [] }), false),
            (
                json!({ "memory": { "limit": 0, "disableOOMKiller": false }, "cpu": { "cpus": "" } }),
                false,
            ),
            (json!({ "pids": { "limit": -1 } }), false),
            (json!({ "memory": { "swappiness": 0 } }), true),
            (json!({ "memory": { "limit": 1 } }), true),
            (json!({ "pids": { "limit": 5 } }), true),
            (json!({ "unified": { "memory.high": "1" } }), true),
        ] {
            let resources = serde_json::from_value(text.clone()).unwrap();
            assert_eq!(needs_cgroup(&resources), needs, "{text}");
        }
    }

    #[test]
    fn rootless_follows_the_flag_or_the_caller_identity() {
        let is_rootless = |words: &[&str]| {
            let words = words.iter().map(Into::into).collect();
            is_enabled(&Arguments::parse(words).unwrap())
        };
        let ours = !nix::unistd::geteuid().is_root() || in_user_namespace().unwrap();
        assert_eq!(is_rootless(&["--rootless", "auto", "list"]).unwrap(), ours);
        assert_eq!(is_rootless(&["list"]).unwrap(), ours);
        assert!(is_rootless(&["--rootless=true", "list"]).unwrap());
        assert!(!is_rootless(&["--rootless", "false", "list"]).unwrap());
        assert!(is_rootless(&["--rootless", "perhaps", "list"]).is_err());
        // After `spec`, the flag is a switch and consumes no argument.
        let spec = Arguments::parse(["spec", "--rootless", "--bundle", "x"].map(Into::into).into()).unwrap();
        assert!(spec.is_enabled("rootless") && spec.value("bundle") == Some("x"));
    }
}
