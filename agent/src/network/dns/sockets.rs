//! The agent's copies of the DNS sockets. Queries wait in them while the DNS process is restarted. systemd keeps another copy
//! (systemd.service(5), FileDescriptorStoreMax=), which covers an upgrade from an agent that has no DNS process.
//!
//! Every copy holds the port, so a socket is created once and then looked up by name.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Mutex, PoisonError};

/// Sockets by name.
#[derive(Debug, Default)]
pub(crate) struct SocketStore(Mutex<BTreeMap<String, OwnedFd>>);

impl SocketStore {
    /// Takes the sockets that systemd has stored for the agent.
    pub(crate) fn from_systemd() -> Self {
        let sockets = sys::fd::take_listen_fds().unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to take over sockets from the service manager");
            Vec::new()
        });
        let names = std::env::var("LISTEN_FDNAMES").unwrap_or_default();
        let names = names.split(':').map(str::to_owned);
        Self(Mutex::new(names.zip(sockets).collect()))
    }

    /// Returns the socket with this name, and creates it if necessary.
    pub(super) fn get_or_create(
        &self,
        name: &str,
        make: impl FnOnce() -> io::Result<OwnedFd>,
    ) -> io::Result<OwnedFd> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(socket) = all.get(name) {
            return socket.try_clone();
        }
        let socket = make()?;
        if let Err(error) = notify_systemd(
            &format!("FDSTORE=1\nFDPOLL=0\nFDNAME={name}"),
            Some(socket.as_fd()),
        ) {
            tracing::warn!(%error, "failed to store a DNS socket in systemd; queries may be lost while the agent restarts");
        }
        all.insert(name.to_owned(), socket.try_clone()?);
        Ok(socket)
    }

    /// Closes all sockets except `names`.
    pub(super) fn retain(&self, names: &[String]) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|name, _| {
            let stays = names.contains(name);
            if !stays && let Err(error) = notify_systemd(&format!("FDSTOREREMOVE=1\nFDNAME={name}"), None) {
                tracing::warn!(%error, name, "failed to remove an unused DNS socket from systemd");
            }
            stays
        });
    }
}

/// Sends a notification to systemd, optionally with a socket (sd_pid_notify_with_fds(3)).
fn notify_systemd(message: &str, socket: Option<BorrowedFd<'_>>) -> io::Result<()> {
    match (daemon::systemd::notify_socket()?, socket) {
        (Some(manager), Some(socket)) => {
            sys::socket::send_fds(manager.as_fd(), message.as_bytes(), &[socket])
        }
        (Some(manager), None) => manager.send(message.as_bytes()).map(drop),
        (None, _) => Ok(()),
    }
}
