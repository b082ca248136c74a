//! Runs the OCI hooks `createRuntime` and `createContainer` of a pod's container. They come from the node's CDI files.
//!
//! `root.path` is the directory on which the container's root is attached until the pivot, and its parent is the bundle. The hooks run in
//! the container's cgroup, because they process the files of an untrusted image. Removing that cgroup kills their remaining processes.

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use nix::sys::prctl::set_child_subreaper;
use oci_spec::runtime::Hook;
use sys::{fd, process};

use crate::cgroup::Cgroup;
use crate::exec::differing_namespaces;
use crate::hook_process::{self, ContainerNamespaces};
use crate::spec::{ContainerSpec, SPEC_VERSION};

/// The time for all hooks of a container. The monitor handles no other event meanwhile.
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
#[error("the hook {} failed", .path.display())]
pub(in crate::monitor) struct HookError {
    path: PathBuf,
    source: io::Error,
}

#[derive(Clone, Copy)]
enum Namespaces {
    Host,
    Container,
}

/// Runs the hooks in order, and stops at the first failure. `pid` is the container's process, which waits before the pivot.
pub(super) fn run(spec: &ContainerSpec, cgroup: &Cgroup, pid: i32) -> Result<(), HookError> {
    let Some(hooks) = spec.config.hooks() else {
        return Ok(());
    };
    let deadline = Instant::now() + TIMEOUT;
    for (list, namespaces) in [
        (hooks.create_runtime(), Namespaces::Host),
        (hooks.create_container(), Namespaces::Container),
    ] {
        for hook in list.iter().flatten() {
            let own = hook
                .timeout()
                .map_or(TIMEOUT, |seconds| Duration::from_secs(seconds.unsigned_abs()));
            let timeout = own.min(deadline.saturating_duration_since(Instant::now()));
            let result =
                without_subreaper(|| run_one(&with_path(hook), namespaces, timeout, spec, cgroup, pid));
            result.map_err(|source| HookError {
                path: hook.path().clone(),
                source,
            })?;
        }
    }
    Ok(())
}

/// A hook whose parent is killed must not become the monitor's child. The container's process cannot exit while its PID namespace has a
/// zombie, and the monitor waits for that exit before it reaps other children.
fn without_subreaper(work: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    set_child_subreaper(false)?;
    let result = work();
    set_child_subreaper(true)?;
    result
}

/// A hook does not inherit the agent's environment, so it needs a default `PATH`.
fn with_path(hook: &Hook) -> Hook {
    let (mut hook, mut env) = (hook.clone(), hook.env().clone().unwrap_or_default());
    if !env.iter().any(|line| line.starts_with("PATH=")) {
        env.push(format!("PATH={}", crate::defaults::PATH));
    }
    hook.set_env(Some(env));
    hook
}

fn run_one(
    hook: &Hook,
    namespaces: Namespaces,
    timeout: Duration,
    spec: &ContainerSpec,
    cgroup: &Cgroup,
    pid: i32,
) -> io::Result<()> {
    let root = spec
        .config
        .root()
        .as_ref()
        .ok_or(io::ErrorKind::InvalidInput)?
        .path();
    let container = process::pidfd_open(pid)?;
    let (inside, visible_pid) = match namespaces {
        Namespaces::Host => (None, pid),
        Namespaces::Container => {
            let (clone_flags, user) = differing_namespaces(pid)?;
            let root = Some(CString::new(root.as_os_str().as_bytes())?);
            let inside = ContainerNamespaces {
                target: container.as_fd(),
                clone_flags,
                user,
                root,
            };
            (Some(inside), hook_process::namespaced_pid(pid)?)
        }
    };
    // runtime-spec 1.2, runtime.md, State.
    let state = serde_json::json!({
        "ociVersion": SPEC_VERSION,
        "id": spec.id,
        "status": "creating",
        "pid": visible_pid,
        "bundle": root.parent(),
    });
    let input = hook_process::state_file(state.to_string().as_bytes())?;
    let output = File::from(fd::memfd(c"hook")?);
    let entry = cgroup.open_entry_fds().map_err(io::Error::other)?;
    let child = hook_process::spawn(hook, inside, Some(&entry), &input, &output)?;
    let has_exited = fd::wait_readable(child.as_fd(), Some(timeout))?;
    if !has_exited {
        process::pidfd_send_signal(child.as_fd(), nix::libc::SIGKILL)?;
    }
    let outcome = match (has_exited, process::wait(child.as_fd())?.code()) {
        (true, 0) => return Ok(()),
        (true, code) => format!("it exited with {code}"),
        (false, _) => format!("it timed out after {timeout:.0?}"),
    };
    Err(io::Error::other(outcome + &hook_process::output_tail(output)?))
}
