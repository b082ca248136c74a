//! ID maps of user namespaces, and creation of a user namespace that outlives its process.

use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};

use nix::libc;
use sys::process::CloneArgs;
use sys::{fd, process, socket};

use super::{SandboxError, open_namespace, step_error};

/// Returns the host UID and GID of a user namespace's root, or of the first mapped ID if root is unmapped. A child joins the
/// namespace so that the maps can be read.
pub(crate) fn root_host_ids(users: &OwnedFd) -> Result<(u32, u32), SandboxError> {
    let (ours, theirs) = socket::seqpacket_pair().map_err(step_error("create a socket pair"))?;
    let body = || {
        fd::close_inherited(ours.as_fd());
        let mut byte = [0];
        let joined = process::setns(users.as_fd(), libc::CLONE_NEWUSER);
        let sent = joined.and_then(|()| socket::send(theirs.as_fd(), b"0"));
        i32::from(sent.and_then(|()| fd::read(theirs.as_fd(), &mut byte)).is_err())
    };
    let args = CloneArgs {
        flags: 0,
        exit_signal: libc::SIGCHLD,
        cgroup: None,
    };
    let pid = process::spawn(args, body).map_err(step_error("join a user namespace"))?;
    drop(theirs);
    let mut byte = [0];
    let result = match fd::read(ours.as_fd(), &mut byte) {
        Ok(1) => read_root_or_first_host_id(pid, "uid_map")
            .and_then(|uid| Ok((uid, read_root_or_first_host_id(pid, "gid_map")?))),
        Ok(_) => Err(io::Error::from_raw_os_error(libc::EPERM)),
        Err(error) => Err(error),
    };
    drop(ours);
    process::wait_pid(pid).map_err(step_error("wait for a helper process"))?;
    result.map_err(step_error("find root of a user namespace"))
}

/// Returns the host ID for ID 0, or else for the first mapped ID (user_namespaces(7): each line is first inside ID, first outside
/// ID, count).
fn read_root_or_first_host_id(pid: i32, map: &str) -> io::Result<u32> {
    let text = fs::read_to_string(format!("/proc/{pid}/{map}"))?;
    let maps = || {
        text.lines().filter_map(|line| {
            let mut numbers = line.split_whitespace().map(str::parse::<u32>);
            Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
        })
    };
    maps()
        .find(|(inside, _)| *inside == 0)
        .or_else(|| maps().next())
        .map(|(_, outside)| outside)
        .ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// The ID maps of a user namespace, as (first inside ID, first host ID, count).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct IdMaps {
    pub(crate) uids: Vec<(u32, u32, u32)>,
    pub(crate) gids: Vec<(u32, u32, u32)>,
}

impl IdMaps {
    /// Writes the ID maps of a process that waits in a new user namespace.
    pub(crate) fn write(&self, pid: i32) -> io::Result<()> {
        let lines = |maps: &[(u32, u32, u32)]| -> String {
            maps.iter()
                .map(|(inside, host, count)| format!("{inside} {host} {count}\n"))
                .collect()
        };
        fs::write(format!("/proc/{pid}/uid_map"), lines(&self.uids))?;
        fs::write(format!("/proc/{pid}/gid_map"), lines(&self.gids))
    }
}

/// Creates a user namespace with these ID maps.
pub(crate) fn create_user_namespace(maps: &IdMaps) -> Result<OwnedFd, SandboxError> {
    let (ours, theirs) = socket::seqpacket_pair().map_err(step_error("create a socket pair"))?;
    let body = || {
        fd::close_inherited(ours.as_fd());
        let mut byte = [0];
        i32::from(fd::read(theirs.as_fd(), &mut byte).is_err())
    };
    let args = CloneArgs {
        flags: libc::CLONE_NEWUSER as u64,
        exit_signal: libc::SIGCHLD,
        cgroup: None,
    };
    let pid = process::spawn(args, body).map_err(step_error("create a user namespace"))?;
    drop(theirs);
    let result = maps.write(pid).and_then(|()| open_namespace(pid, "user"));
    drop(ours);
    process::wait_pid(pid).map_err(step_error("wait for a helper process"))?;
    result.map_err(step_error("write the ID maps of a user namespace"))
}
