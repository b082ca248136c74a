//! Sysctls of a pod's own namespaces.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use nix::libc;
use sys::path::Resolve;
use sys::process::CloneArgs;
use sys::{fd, path, process, socket};

use super::{
    Sandbox, SandboxError, c_string, decode_errno, encode_status, join_user_namespace, send_status,
    step_error,
};
use crate::spec::SandboxSpec;

/// Returns the namespace that a sysctl belongs to, or `None` for a host-wide sysctl or an invalid name (CVE-2022-0811).
pub(crate) fn sysctl_namespace(name: &str) -> Option<i32> {
    let sane = name.split(['.', '/']).all(|part| {
        !part.is_empty()
            && part
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-'))
    });
    if !sane {
        return None;
    }
    let ipc = [
        "kernel.msgmax",
        "kernel.msgmnb",
        "kernel.msgmni",
        "kernel.sem",
        "kernel.shmall",
        "kernel.shmmax",
        "kernel.shmmni",
        "kernel.shm_rmid_forced",
    ];
    let name = swap_separators(&name_to_path(name));
    match name.as_str() {
        name if name.starts_with("net.") => Some(libc::CLONE_NEWNET),
        name if ipc.contains(&name) || name.starts_with("fs.mqueue.") => Some(libc::CLONE_NEWIPC),
        "kernel.domainname" | "kernel.hostname" => Some(libc::CLONE_NEWUTS),
        _ => None,
    }
}

/// Returns the path below /proc of a sysctl that `sysctl_namespace` accepts.
pub(crate) fn sysctl_path(name: &str) -> String {
    format!("sys/{}", name_to_path(name))
}

/// sysctl.d(5): "If the first separator is a slash, remaining slashes and dots are left intact. If the first separator is a
/// dot, dots and slashes are interchanged." So an interface's name can have a dot: `net.ipv4.conf.eth0/100.rp_filter`.
fn name_to_path(name: &str) -> String {
    match name.find(['.', '/']) {
        Some(at) if name[at..].starts_with('/') => name.to_owned(),
        _ => swap_separators(name),
    }
}

fn swap_separators(name: &str) -> String {
    let other = |letter| match letter {
        '.' => '/',
        '/' => '.',
        letter => letter,
    };
    name.chars().map(other).collect()
}

/// A sysctl to write.
pub(super) struct SysctlWrite {
    name: String,
    path: CString,
    value: CString,
}

/// Sysctls that the pod's root user writes while the namespaces are created. The kernel interprets the IDs in the first one in
/// the writer's user namespace (Linux, net/ipv4/sysctl_net_ipv4.c, ipv4_ping_group_range). Nearly all pods set only these two, so
/// this also saves a helper process.
const EARLY_SYSCTLS: [&str; 2] = [
    "sys/net/ipv4/ping_group_range",
    "sys/net/ipv4/ip_unprivileged_port_start",
];

pub(super) fn is_early(name: &str) -> bool {
    EARLY_SYSCTLS.contains(&sysctl_path(name).as_str())
}

pub(super) fn plan_writes(spec: &SandboxSpec, early: bool) -> Result<Vec<SysctlWrite>, SandboxError> {
    let mut writes = Vec::new();
    for (name, value) in &spec.sysctls {
        if is_early(name) == early {
            writes.push(SysctlWrite {
                name: name.clone(),
                path: c_string("sysctl", &sysctl_path(name))?,
                value: c_string("sysctl value", value)?,
            });
        }
    }
    Ok(writes)
}

impl SysctlWrite {
    /// Writes the value without allocating. `proc` is the host's procfs, which shows each process the sysctls of its own
    /// namespaces.
    pub(super) fn write(&self, proc: BorrowedFd<'_>) -> io::Result<()> {
        let file = path::open(proc, &self.path, libc::O_WRONLY, 0, Resolve::Unrestricted)?;
        fd::write(file.as_fd(), self.value.to_bytes()).map(drop)
    }

    pub(super) fn to_error(&self, errno: i32) -> SandboxError {
        SandboxError::Sysctl {
            name: self.name.clone(),
            source: io::Error::from_raw_os_error(errno),
        }
    }
}

/// Writes the remaining sysctls from a child in the pod's network and IPC namespaces.
pub(super) fn apply_remaining(sandbox: &Sandbox, spec: &SandboxSpec) -> Result<(), SandboxError> {
    let writes = plan_writes(spec, false)?;
    if writes.is_empty() {
        return Ok(());
    }
    let proc = crate::container::open_proc().map_err(step_error("open /proc"))?;
    let (ours, theirs) = socket::seqpacket_pair().map_err(step_error("create a socket pair"))?;
    let user = sandbox.user();
    let mut done = vec![false; writes.len()];
    let namespaces = [
        (sandbox.net(), libc::CLONE_NEWNET),
        (sandbox.ipc(), libc::CLONE_NEWIPC),
    ];
    let body = || {
        for (namespace, kind) in namespaces {
            if let Some(namespace) = namespace
                && let Err(error) = process::setns(namespace, kind)
            {
                return i32::from(send_status(theirs.as_fd(), Err(error)).is_err());
            }
        }
        // Write as host root first, then retry the denied ones as the pod's root. The owner of the IPC namespace's files differs
        // between kernel versions.
        for pass in 0..2 {
            for (index, one) in writes.iter().enumerate() {
                if done[index] {
                    continue;
                }
                match one.write(proc.as_fd()) {
                    Ok(()) => done[index] = true,
                    Err(error)
                        if pass == 0 && user.is_some() && error.raw_os_error() == Some(libc::EACCES) => {}
                    Err(error) => {
                        let answer = encode_status(error.raw_os_error().unwrap_or(libc::EIO), index as u32);
                        return i32::from(socket::send(theirs.as_fd(), &answer).is_err());
                    }
                }
            }
            if done.iter().all(|done| *done) {
                break;
            }
            if let Err(error) = join_user_namespace(user) {
                return i32::from(send_status(theirs.as_fd(), Err(error)).is_err());
            }
        }
        i32::from(send_status(theirs.as_fd(), Ok(())).is_err())
    };
    let args = CloneArgs {
        flags: 0,
        exit_signal: libc::SIGCHLD,
        cgroup: None,
    };
    let pid = process::spawn(args, body).map_err(step_error("start a helper process"))?;
    drop(theirs);
    let mut answer = [0; 8];
    let count = fd::read(ours.as_fd(), &mut answer);
    process::wait_pid(pid).map_err(step_error("wait for a helper process"))?;
    if count.map_err(step_error("set sysctls"))? != answer.len() {
        return Err(step_error("set sysctls")(io::ErrorKind::UnexpectedEof.into()));
    }
    match decode_errno(answer) {
        0 => Ok(()),
        errno => {
            let index = u32::from_le_bytes([answer[4], answer[5], answer[6], answer[7]]) as usize;
            Err(match writes.get(index) {
                Some(one) => one.to_error(errno),
                None => step_error("set sysctls")(io::Error::from_raw_os_error(errno)),
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_separator_decides_how_a_sysctl_name_is_split() {
        let (net, ipc) = (Some(libc::CLONE_NEWNET), Some(libc::CLONE_NEWIPC));
        for (name, file, kind) in [
            ("net.ipv4.ip_forward", "net/ipv4/ip_forward", net),
            ("net/ipv4/ip_forward", "net/ipv4/ip_forward", net),
            ("kernel/shmmax", "kernel/shmmax", ipc),
            ("net.ipv4.neigh.eth0/1.mcast", "net/ipv4/neigh/eth0.1/mcast", net),
            ("net/ipv4/neigh/eth0.1/mcast", "net/ipv4/neigh/eth0.1/mcast", net),
        ] {
            assert_eq!(sysctl_path(name), format!("sys/{file}"));
            assert_eq!(sysctl_namespace(name), kind, "{name}");
        }
        for name in ["net/../kernel/sem", "net./.kernel", "kernel/panic", "/net/x"] {
            assert_eq!(sysctl_namespace(name), None, "{name}");
        }
    }
}
