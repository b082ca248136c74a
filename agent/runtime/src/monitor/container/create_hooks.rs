//! Runs the OCI hooks `createRuntime` and `createContainer` of a pod's container. They come from the node's CDI files.
//!
//! `root.path` is the directory on which the container's root is attached until the pivot, and its parent is the bundle. The hooks run in
//! the container's cgroup, because they process the files of an untrusted image. Removing that cgroup kills their remaining processes.

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use oci_spec::runtime::Hook;
use sys::{fd, process};

use super::REMOVE_TIMEOUT;
use crate::cgroup::Cgroup;
use crate::exec::differing_namespaces;
use crate::hook_process::{self, ContainerNamespaces};
use crate::monitor::server::Server;
use crate::spec::{ContainerSpec, SPEC_VERSION};

/// The time for all hooks of a container. The pod's other containers cannot start meanwhile.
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
pub(super) fn run(
    server: &mut Server,
    spec: &ContainerSpec,
    cgroup: &Cgroup,
    pid: i32,
) -> Result<(), HookError> {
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
            let result = supervise(server, pid, |server, container| {
                let (child, output) = spawn(&with_path(hook), namespaces, spec, cgroup, pid, container)?;
                wait_for_success(server, child, output, timeout)
            });
            result.map_err(|source| HookError {
                path: hook.path().clone(),
                source,
            })?;
        }
    }
    Ok(())
}

/// Runs one hook, and checks that the container may still start. Otherwise this kills the container's process, and waits for it in the
/// event loop: the process cannot exit while its PID namespace has a zombie, and a killed hook becomes a child of the monitor.
fn supervise(
    server: &mut Server,
    pid: i32,
    hook: impl FnOnce(&mut Server, BorrowedFd<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let container = process::pidfd_open(pid)?;
    let mut result = hook(server, container.as_fd());
    if fd::wait_readable(container.as_fd(), Some(Duration::ZERO))? {
        return result.and(Err(io::Error::other("the container's process exited meanwhile")));
    }
    // The check also arms the fence again, which the event loop disarms while no container runs.
    if result.is_ok() && (server.is_shutting_down() || server.check_fence_before_start().is_some()) {
        result = Err(io::Error::other("the pod was stopped or fenced meanwhile"));
    }
    if result.is_err() {
        process::kill(pid, nix::libc::SIGKILL)?;
        server.serve_until_exit(pid, Instant::now() + REMOVE_TIMEOUT)?;
    }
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

/// Returns the hook's PID, and the file that receives its output.
fn spawn(
    hook: &Hook,
    namespaces: Namespaces,
    spec: &ContainerSpec,
    cgroup: &Cgroup,
    pid: i32,
    container: BorrowedFd<'_>,
) -> io::Result<(i32, File)> {
    let root = spec
        .config
        .root()
        .as_ref()
        .ok_or(io::ErrorKind::InvalidInput)?
        .path();
    let (inside, visible_pid) = match namespaces {
        Namespaces::Host => (None, pid),
        Namespaces::Container => {
            let (clone_flags, user) = differing_namespaces(pid)?;
            let root = Some(CString::new(root.as_os_str().as_bytes())?);
            let inside = ContainerNamespaces {
                target: container,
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
    let (child, _) = hook_process::spawn(hook, inside, Some(&entry), &input, &output)?;
    Ok((child, output))
}

fn wait_for_success(server: &mut Server, child: i32, output: File, timeout: Duration) -> io::Result<()> {
    let outcome = match server.serve_until_exit(child, Instant::now() + timeout)? {
        Some(termination) if termination.code() == 0 => return Ok(()),
        Some(termination) => format!("it exited with {}", termination.code()),
        None => {
            process::kill(child, nix::libc::SIGKILL)?;
            format!("it timed out after {timeout:.0?}")
        }
    };
    Err(io::Error::other(outcome + &hook_process::output_tail(output)?))
}
