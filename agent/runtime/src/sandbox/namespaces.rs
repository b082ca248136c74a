//! Creates a pod's user, network, IPC and UTS namespaces in a helper process, which exits after the parent has opened them.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use nix::libc;
use sys::process::CloneArgs;
use sys::{cred, fd, process, socket};

use super::sysctl::{self, SysctlWrite};
use super::{
    IdMaps, SandboxError, become_root, c_string, decode_errno, encode_status, open_namespace, send_status,
    step_error,
};
use crate::spec::{NamespaceMode, SandboxSpec};

/// The namespaces that the pod does not share with the host.
#[derive(Debug, Default)]
pub(super) struct Namespaces {
    pub(super) user: Option<OwnedFd>,
    pub(super) net: Option<OwnedFd>,
    pub(super) ipc: Option<OwnedFd>,
    pub(super) uts: Option<OwnedFd>,
}

/// Namespace creation in progress. A child in a new user namespace waits for its ID maps, unshares the other namespaces, and
/// stays alive until the parent has opened them all.
pub(super) struct PendingNamespaces {
    pid: i32,
    socket: OwnedFd,
    flags: i32,
    sysctls: Vec<SysctlWrite>,
    started: Result<(), SandboxError>,
}

impl PendingNamespaces {
    /// Starts the helper. Returns `None` if the pod uses only host namespaces. The caller must call `finish`.
    pub(super) fn start(spec: &SandboxSpec) -> Result<Option<PendingNamespaces>, SandboxError> {
        let mut flags = 0;
        if spec.network == NamespaceMode::Pod {
            flags |= libc::CLONE_NEWNET;
        }
        if spec.ipc == NamespaceMode::Pod {
            flags |= libc::CLONE_NEWIPC;
        }
        if spec.hostname.is_some() {
            flags |= libc::CLONE_NEWUTS;
        }
        if flags == 0 && spec.users.is_none() {
            return Ok(None);
        }
        let hostname = spec
            .hostname
            .as_deref()
            .map(|name| c_string("hostname", name))
            .transpose()?;
        let sysctls = sysctl::plan_writes(spec, true)?;
        let proc = crate::container::open_proc().map_err(step_error("open /proc"))?;
        let (ours, theirs) = socket::seqpacket_pair().map_err(step_error("create a socket pair"))?;
        let ids = spec.users.map(|range| {
            let ids = vec![(0, range.start, range.count)];
            IdMaps {
                uids: ids.clone(),
                gids: ids,
            }
        });
        let body = || {
            fd::close_inherited(ours.as_fd());
            let mapped = if ids.is_some() {
                wait_for_id_maps(theirs.as_fd())
            } else {
                Ok(())
            };
            let made = mapped
                .and_then(|()| process::unshare(flags))
                .and_then(|()| hostname.as_deref().map_or(Ok(()), cred::sethostname))
                .and_then(|()| {
                    if flags & libc::CLONE_NEWNET != 0 {
                        socket::loopback_up()
                    } else {
                        Ok(())
                    }
                });
            for (index, one) in sysctls.iter().enumerate().filter(|_| made.is_ok()) {
                if let Err(error) = one.write(proc.as_fd()) {
                    let answer = encode_status(error.raw_os_error().unwrap_or(libc::EIO), index as u32 + 1);
                    return i32::from(socket::send(theirs.as_fd(), &answer).is_err());
                }
            }
            send_status_and_wait(theirs.as_fd(), made)
        };
        let user = ids.as_ref().map_or(0, |_| libc::CLONE_NEWUSER);
        let args = CloneArgs {
            flags: user as u64,
            exit_signal: libc::SIGCHLD,
            cgroup: None,
        };
        let pid = process::spawn(args, body).map_err(step_error("start a helper process"))?;
        drop(theirs);
        let started = ids.as_ref().map_or(Ok(()), |ids| {
            ids.write(pid)
                .and_then(|()| socket::send(ours.as_fd(), b"0"))
                .map_err(step_error("write the ID maps of a user namespace"))
        });
        Ok(Some(PendingNamespaces {
            pid,
            socket: ours,
            flags: flags | user,
            sysctls,
            started,
        }))
    }

    /// Waits for the namespaces, opens them, and reaps the helper.
    pub(super) fn finish(self) -> Result<Namespaces, SandboxError> {
        let PendingNamespaces {
            pid,
            socket: ours,
            flags,
            sysctls,
            started,
        } = self;
        let made = started.and_then(|()| receive_status(&ours, &sysctls));
        let opened = made.and_then(|()| {
            let open = |flag, name| match flags & flag {
                0 => Ok(None),
                _ => open_namespace(pid, name)
                    .map(Some)
                    .map_err(step_error("open the pod's namespaces")),
            };
            Ok(Namespaces {
                user: open(libc::CLONE_NEWUSER, "user")?,
                net: open(libc::CLONE_NEWNET, "net")?,
                ipc: open(libc::CLONE_NEWIPC, "ipc")?,
                uts: open(libc::CLONE_NEWUTS, "uts")?,
            })
        });
        // The helper exits when this socket closes.
        drop(ours);
        process::wait_pid(pid).map_err(step_error("wait for a helper process"))?;
        opened
    }
}

/// Reads the helper's result: an errno, and the 1-based index of the rejected sysctl, if any.
fn receive_status(ours: &OwnedFd, sysctls: &[SysctlWrite]) -> Result<(), SandboxError> {
    let failed = step_error("create the pod's namespaces");
    let mut answer = [0; 8];
    match fd::read(ours.as_fd(), &mut answer) {
        Ok(8) => {}
        Ok(_) => return Err(failed(io::ErrorKind::UnexpectedEof.into())),
        Err(error) => return Err(failed(error)),
    }
    let index = u32::from_le_bytes([answer[4], answer[5], answer[6], answer[7]]) as usize;
    let refused = index.checked_sub(1).and_then(|index| sysctls.get(index));
    match (decode_errno(answer), refused) {
        (0, _) => Ok(()),
        (errno, Some(one)) => Err(one.to_error(errno)),
        (errno, None) => Err(failed(io::Error::from_raw_os_error(errno))),
    }
}

/// Sends the result, then waits until the parent closes its end.
fn send_status_and_wait(socket: BorrowedFd<'_>, result: io::Result<()>) -> i32 {
    let sent = send_status(socket, result);
    let mut byte = [0];
    i32::from(sent.and_then(|()| fd::read(socket, &mut byte)).is_err())
}

/// Waits until the parent has written the ID maps of the new user namespace, then becomes root in it.
fn wait_for_id_maps(socket: BorrowedFd<'_>) -> io::Result<()> {
    if fd::read(socket, &mut [0])? == 0 {
        return Err(io::Error::from_raw_os_error(libc::ECANCELED));
    }
    become_root()
}
