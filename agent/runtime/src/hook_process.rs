//! Spawns the process of an OCI hook, for the OCI command line and for a pod's monitor.

use std::ffi::CString;
use std::fs::{self, File};
use std::io::{self, Read, Seek, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;

use oci_spec::runtime::Hook;
use sys::process::{self, CStrings, CloneArgs};
use sys::{cred, fd};

use crate::cgroup::EntryFds;

/// Returns a process's PID in its own PID namespace: the last value of `NSpid` (proc_pid_status(5)).
pub fn namespaced_pid(pid: i32) -> io::Result<i32> {
    let text = fs::read_to_string(format!("/proc/{pid}/status"))?;
    text.lines()
        .find_map(|line| {
            line.strip_prefix("NSpid:")?
                .split_whitespace()
                .last()?
                .parse()
                .ok()
        })
        .ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// Stores the state in a memfd, so that a hook that does not read it cannot block the runtime, regardless of its size.
pub fn state_file(state: &[u8]) -> io::Result<File> {
    let mut file: File = fd::memfd(c"state")?.into();
    file.write_all(state)?;
    file.rewind()?;
    Ok(file)
}

/// Maximum hook output to include in an error message.
const OUTPUT_BYTES_MAX: u64 = 4096;

/// Returns the end of a hook's output after a colon, or an empty string.
pub fn output_tail(mut output: File) -> io::Result<String> {
    let length = output.seek(io::SeekFrom::End(0))?;
    output.seek(io::SeekFrom::Start(length.saturating_sub(OUTPUT_BYTES_MAX)))?;
    let mut bytes = Vec::new();
    output.take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    let text = text.trim();
    Ok(if text.is_empty() {
        String::new()
    } else {
        format!(": {text}")
    })
}

fn c_strings(list: &[String]) -> io::Result<Vec<CString>> {
    list.iter()
        .map(|one| CString::new(one.as_str()).map_err(io::Error::from))
        .collect()
}

/// Returns a hook's arguments. Defaults to its path, because execv(3) expects at least one.
pub fn arguments(hook: &Hook) -> Vec<String> {
    match hook.args().as_deref() {
        Some(list) if !list.is_empty() => list.to_vec(),
        _ => vec![hook.path().display().to_string()],
    }
}

/// The context of a hook that runs in the container's namespaces.
pub struct ContainerNamespaces<'a> {
    /// The pidfd of the container's process.
    pub target: BorrowedFd<'a>,
    /// The namespaces to join.
    pub clone_flags: i32,
    /// Whether they include a user namespace.
    pub user: bool,
    /// The working directory. As in runc, it is the container's root, which is not yet entered.
    pub root: Option<CString>,
}

/// Spawns a hook with the runtime's privileges and, if configured, exactly the hook's environment. It runs in the runtime's
/// namespaces, or in those of `inside`, and in `cgroup` if one is given. Returns its PID and its pidfd.
pub fn spawn(
    hook: &Hook,
    inside: Option<ContainerNamespaces<'_>>,
    cgroup: Option<&EntryFds>,
    input: &File,
    output: &File,
) -> io::Result<(i32, OwnedFd)> {
    let path = CString::new(hook.path().as_os_str().as_bytes())?;
    let arguments = CStrings::new(c_strings(&arguments(hook))?);
    // As in runc and crun, inherit the environment if `env` is absent. An empty list means an empty environment.
    let environment = match hook.env() {
        Some(environment) => c_strings(environment)?,
        None => std::env::vars_os()
            .map(|(name, value)| CString::new([name.as_bytes(), b"=", value.as_bytes()].concat()))
            .collect::<Result<_, _>>()?,
    };
    let environment = CStrings::new(environment);
    let args = CloneArgs {
        flags: 0,
        exit_signal: nix::libc::SIGCHLD,
        cgroup: None,
    };
    let become_hook = || -> io::Result<()> {
        process::reset_signals()?;
        fd::dup_onto(input.as_fd(), 0)?;
        fd::dup_onto(output.as_fd(), 1)?;
        fd::dup_onto(output.as_fd(), 2)?;
        fd::cloexec_from(3)?;
        Err(process::execve(&path, &arguments, &environment))
    };
    let fail = |result: io::Result<()>| {
        if let Err(error) = result {
            write_errno(output, &error);
        }
        EXIT_CANNOT_RUN
    };
    let body = || {
        for tasks in cgroup.iter().flat_map(|cgroup| &cgroup.tasks) {
            if let Err(error) = fd::write(tasks.as_fd(), b"0") {
                return fail(Err(error));
            }
        }
        let Some(ContainerNamespaces {
            target,
            clone_flags: kinds,
            user,
            root,
        }) = &inside
        else {
            return fail(become_hook());
        };
        // Joining a PID namespace affects only the children of a process. This process therefore spawns the hook as its own child, which is
        // killed if this process dies.
        let enter = || -> io::Result<i32> {
            // CVE-2016-9962: until its exec, the hook has the runtime's descriptors.
            process::set_dumpable(false)?;
            if *kinds != 0 {
                process::setns(*target, *kinds)?;
            }
            if let Some(root) = root {
                sys::path::chdir(root)?;
            }
            if *user {
                cred::setgroups(&[])?;
                cred::setgid(0)?;
                cred::setuid(0)?;
            }
            process::spawn(args, || {
                fail(process::set_parent_death_signal(nix::libc::SIGKILL).and_then(|()| become_hook()))
            })
        };
        match enter().and_then(process::wait_pid) {
            Ok(ended) => ended.code(),
            Err(error) => fail(Err(error)),
        }
    };
    let cgroup = cgroup.and_then(|cgroup| cgroup.unified.as_ref()).map(AsFd::as_fd);
    let pid = process::spawn(CloneArgs { cgroup, ..args }, body)?;
    // The process is an unreaped child, so its PID cannot have been reused.
    Ok((pid, process::pidfd_open(pid)?))
}

/// The shell's exit code for a program that cannot be run.
const EXIT_CANNOT_RUN: i32 = 127;

/// Writes an errno to the hook's output. Does not allocate, because the caller may be a child before exec.
fn write_errno(output: &File, error: &io::Error) {
    let mut text = *b"cannot be run: error 000";
    let number = error.raw_os_error().unwrap_or(0).unsigned_abs();
    for (place, divisor) in [(21, 100), (22, 10), (23, 1)] {
        text[place] = b'0' + (number / divisor % 10) as u8;
    }
    // A failure here cannot be reported anywhere.
    drop(fd::write(output.as_fd(), &text));
}
