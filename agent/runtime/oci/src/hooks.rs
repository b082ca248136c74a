//! OCI hooks: configured programs that run at six points of the container lifecycle and receive the state on standard input.
//!
//! | point | when | namespaces | path resolved in |
//! |---|---|---|---|
//! | `prestart`, `createRuntime` | create, after mounting and before the pivot | the runtime's | the host |
//! | `createContainer` | directly afterwards | the container's | the host, because the root is not yet entered |
//! | `startContainer` | start, before the program | the container's | the container |
//! | `poststart` | after the program has started | the runtime's | the host |
//! | `poststop` | after deletion | the runtime's | the host |

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use base::error_chain;
use nix::sys::signal::Signal;
use oci_spec::runtime::{Hook, Process, Spec};
use sys::{fd, process};

use super::state::{ContainerRecord, Status};
use super::{Log, OciError, invalid};
use runtime::container::{Options, StartError, Stdio};
use runtime::exec::{self, ExecTarget};
use runtime::hook_process::{ContainerNamespaces, arguments, namespaced_pid, output_tail, spawn, state_file};

/// A lifecycle point at which hooks run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HookPoint {
    Prestart,
    CreateRuntime,
    CreateContainer,
    StartContainer,
    Poststart,
    Poststop,
}

impl HookPoint {
    /// All points, with their names in the configuration.
    pub(super) const ALL: [(HookPoint, &str); 6] = [
        (HookPoint::Prestart, "prestart"),
        (HookPoint::CreateRuntime, "createRuntime"),
        (HookPoint::CreateContainer, "createContainer"),
        (HookPoint::StartContainer, "startContainer"),
        (HookPoint::Poststart, "poststart"),
        (HookPoint::Poststop, "poststop"),
    ];

    fn name(self) -> &'static str {
        Self::ALL[self as usize].1
    }

    /// Returns the configured hooks for this point.
    pub(super) fn hooks(self, config: &Spec) -> &[Hook] {
        let Some(hooks) = config.hooks() else {
            return &[];
        };
        let list = match self {
            #[allow(deprecated)] // docker 20.10 still writes it
            HookPoint::Prestart => hooks.prestart(),
            HookPoint::CreateRuntime => hooks.create_runtime(),
            HookPoint::CreateContainer => hooks.create_container(),
            HookPoint::StartContainer => hooks.start_container(),
            HookPoint::Poststart => hooks.poststart(),
            HookPoint::Poststop => hooks.poststop(),
        };
        list.as_deref().unwrap_or_default()
    }
}

/// An error from running a hook.
#[derive(Debug, thiserror::Error)]
pub(super) enum HookError {
    #[error("error running {point} hook #{index}: failed to {action} {path:?}")]
    Step {
        point: &'static str,
        index: usize,
        action: &'static str,
        path: String,
        source: io::Error,
    },
    #[error("error running {point} hook #{index}: failed to run {path:?} in the container")]
    Start {
        point: &'static str,
        index: usize,
        path: String,
        source: Box<StartError>,
    },
    #[error("error running {point} hook #{index}: {path:?} timed out after {seconds} s")]
    Timeout {
        point: &'static str,
        index: usize,
        path: String,
        seconds: i64,
    },
    #[error("error running {point} hook #{index}: {path:?} exited with {ended}{output}")]
    Failed {
        point: &'static str,
        index: usize,
        path: String,
        ended: String,
        output: String,
    },
}

/// Validates the hooks against the specification before any resource is created.
pub(super) fn validate(config: &Spec) -> Result<(), OciError> {
    for (point, name) in HookPoint::ALL {
        for (index, hook) in point.hooks(config).iter().enumerate() {
            // runtime-spec 1.2, config.md, POSIX-platform Hooks: path "MUST be an absolute path", timeout "MUST be greater
            // than zero".
            if !hook.path().is_absolute() {
                return Err(invalid(format!("hooks.{name}[{index}].path: must be absolute")));
            }
            if hook.timeout().is_some_and(|seconds| seconds <= 0) {
                return Err(invalid(format!(
                    "hooks.{name}[{index}].timeout: must be greater than zero"
                )));
            }
        }
    }
    Ok(())
}

/// Runs the hooks of a point in order and stops at the first failure.
pub(super) fn run(record: &ContainerRecord, point: HookPoint, status: Status) -> Result<(), HookError> {
    let hooks = point.hooks(&record.config);
    hooks
        .iter()
        .enumerate()
        .try_for_each(|(index, hook)| run_hook(record, point, index, hook, status))
}

/// Runs all hooks of a point. Logs failures and continues.
pub(super) fn run_logging_failures(record: &ContainerRecord, point: HookPoint, status: Status, log: &Log) {
    for (index, hook) in point.hooks(&record.config).iter().enumerate() {
        if let Err(error) = run_hook(record, point, index, hook, status) {
            log.warn(&error_chain(&error));
        }
    }
}

fn run_hook(
    record: &ContainerRecord,
    point: HookPoint,
    index: usize,
    hook: &Hook,
    status: Status,
) -> Result<(), HookError> {
    let name = point.name();
    let path = hook.path().display().to_string();
    let step = |action: &'static str| {
        let path = path.clone();
        move |source| HookError::Step {
            point: name,
            index,
            action,
            path,
            source,
        }
    };
    let mut state = record.to_oci_state(status);
    if matches!(point, HookPoint::CreateContainer | HookPoint::StartContainer) {
        // runtime-spec 1.2, runtime.md, State: for hooks of the container namespace `pid` is "as seen by the container".
        state["pid"] = namespaced_pid(record.pid)
            .map_err(step("find the PID in the container's namespace for"))?
            .into();
    }
    let state = state.to_string();
    let input = state_file(state.as_bytes()).map_err(step("write the state for"))?;
    let output: File = fd::memfd(c"hook")
        .map_err(step("create the output file for"))?
        .into();
    let pidfd = match point {
        HookPoint::StartContainer => {
            spawn_in_container(record, hook, &input, &output).map_err(|error| match error {
                SpawnError::Io(source) => step("run")(source),
                SpawnError::Start(source) => HookError::Start {
                    point: name,
                    index,
                    path: path.clone(),
                    source: Box::new(source),
                },
            })?
        }
        HookPoint::CreateContainer => {
            let (kinds, user) =
                exec::differing_namespaces(record.pid).map_err(step("find the namespaces for"))?;
            let target = process::pidfd_open(record.pid).map_err(step("find the namespaces for"))?;
            let root = record
                .config
                .root()
                .as_ref()
                .map(|root| record.bundle.join(root.path()));
            let root = root.map(|root| CString::new(root.as_os_str().as_bytes()));
            let inside = ContainerNamespaces {
                target: target.as_fd(),
                clone_flags: kinds,
                user,
                root: root.transpose().map_err(io::Error::from).map_err(step("run"))?,
            };
            spawn(hook, Some(inside), None, &input, &output)
                .map_err(step("run"))?
                .1
        }
        _ => spawn(hook, None, None, &input, &output).map_err(step("run"))?.1,
    };
    let timeout = hook
        .timeout()
        .map(|seconds| Duration::from_secs(seconds.unsigned_abs()));
    let ended = fd::wait_readable(pidfd.as_fd(), timeout).map_err(step("wait for"))?;
    if !ended {
        match process::pidfd_send_signal(pidfd.as_fd(), super::SIGKILL) {
            Err(error) if error.raw_os_error() != Some(nix::libc::ESRCH) => return Err(step("kill")(error)),
            _ => {}
        }
    }
    let code = process::wait(pidfd.as_fd()).map_err(step("wait for"))?.code();
    match (ended, code) {
        (false, _) => Err(HookError::Timeout {
            point: name,
            index,
            path,
            seconds: hook.timeout().unwrap_or_default(),
        }),
        (true, 0) => Ok(()),
        (true, code) => Err(HookError::Failed {
            point: name,
            index,
            path,
            ended: format_exit_code(code),
            output: output_tail(output).map_err(|source| HookError::Step {
                point: name,
                index,
                action: "read the output of",
                path: hook.path().display().to_string(),
                source,
            })?,
        }),
    }
}

/// Formats an exit code, with the name of the corresponding signal if there is one.
fn format_exit_code(code: i32) -> String {
    match Signal::try_from(code - 128) {
        // Usually caused by a seccomp filter. The wording is from strsignal(3), as in runc.
        Ok(Signal::SIGSYS) => format!("{code} (SIGSYS, bad system call)"),
        Ok(signal) => format!("{code} ({signal})"),
        Err(_) => code.to_string(),
    }
}

enum SpawnError {
    Io(io::Error),
    Start(StartError),
}

/// Runs a hook like the container's program, with the same user, privileges, seccomp filter and cgroup. Its executable comes from
/// the image and is untrusted.
fn spawn_in_container(
    record: &ContainerRecord,
    hook: &Hook,
    input: &File,
    output: &File,
) -> Result<OwnedFd, SpawnError> {
    let target = record
        .open_pidfd()
        .map_err(|error| SpawnError::Io(io::Error::other(error)))?
        .ok_or_else(|| SpawnError::Io(io::Error::from_raw_os_error(nix::libc::ESRCH)))?;
    let mut process: Process = record.config.process().clone().unwrap_or_default();
    process.set_args(Some(arguments(hook))).set_terminal(Some(false));
    if let Some(environment) = hook.env() {
        process.set_env(Some(environment.clone()));
    }
    let above = |file: &File| fd::dup_above(file.as_fd(), 3).map_err(SpawnError::Io);
    let stdio = Stdio::Fds([above(input)?, above(output)?, above(output)?]);
    let seccomp = record
        .config
        .linux()
        .as_ref()
        .and_then(|linux| linux.seccomp().as_ref());
    let path = hook.path().display().to_string();
    let state = record.to_oci_state(Status::Created);
    let options = Options {
        program: Some(&path),
        bare_environment: hook.env().is_some(),
        shared_mounts: record.mounted_over.is_some(),
        state: Some(&state),
        ..Options::default()
    };
    let target = ExecTarget {
        pid: record.pid,
        pidfd: target.as_fd(),
    };
    let cgroup = record
        .cgroup()
        .map_err(|error| SpawnError::Io(io::Error::other(error)))?;
    let running =
        exec::exec(target, &process, seccomp, &cgroup, stdio, &options).map_err(SpawnError::Start)?;
    Ok(running.pidfd)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relative_hook_path_and_zero_timeout_are_rejected() {
        let with = |hook: serde_json::Value| -> Spec {
            let mut spec = Spec::default();
            spec.set_hooks(Some(
                serde_json::from_value(serde_json::json!({ "poststop": [hook] })).unwrap(),
            ));
            spec
        };
        assert!(validate(&with(serde_json::json!({"path": "/bin/x", "timeout": 1}))).is_ok());
        assert!(validate(&with(serde_json::json!({"path": "bin/x"}))).is_err());
        assert!(validate(&with(serde_json::json!({"path": "/bin/x", "timeout": 0}))).is_err());
        for (index, (point, _)) in HookPoint::ALL.iter().enumerate() {
            assert_eq!(*point as usize, index, "the table is in the order of the enum");
        }
    }
}
