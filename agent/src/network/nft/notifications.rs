//! Notifications of nftables changes by other programs, so that the agent can repair its tables at once.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::sys::socket::{MsgFlags, NetlinkAddr, SockFlag, bind, recv, setsockopt, sockopt};
use tokio::io::Interest;
use tokio::net::UdpSocket;

use super::{
    NEW_GENERATION, NFTABLES_GROUP, NOTIFICATION_BUFFER_BYTES, RESPONSE_BYTES_MAX, TABLES, Table, attribute,
    messages, open,
};

/// A subscription to all nftables changes.
#[derive(Debug)]
pub(in crate::network) struct ChangeSubscription {
    socket: OwnedFd,
    buffer: Vec<u8>,
}

/// The tables that other programs have changed.
#[derive(Debug, Default)]
pub(in crate::network) struct ChangedTables {
    tables: BTreeSet<(u8, Vec<u8>)>,
    /// Notifications were lost, so any table may have changed.
    all: bool,
}

impl ChangedTables {
    pub(in crate::network) fn contains(&self, table: Table) -> bool {
        let is_same =
            |(family, name): &(u8, Vec<u8>)| *family == table.family && name == table.name.as_bytes();
        self.all || self.tables.iter().any(is_same)
    }

    /// Whether a table that does not belong to the agent has changed.
    pub(in crate::network) fn contains_foreign(&self) -> bool {
        let is_own = |(_, name): &(u8, Vec<u8>)| TABLES.iter().any(|own| name == own.name.as_bytes());
        self.all || !self.tables.iter().all(is_own)
    }
}

impl ChangeSubscription {
    pub(in crate::network) fn open() -> io::Result<Self> {
        let socket = open(SockFlag::SOCK_NONBLOCK)?;
        setsockopt(&socket, sockopt::RcvBufForce, &NOTIFICATION_BUFFER_BYTES)?;
        bind(socket.as_raw_fd(), &NetlinkAddr::new(0, NFTABLES_GROUP))?;
        Ok(Self {
            socket,
            buffer: vec![0; RESPONSE_BYTES_MAX],
        })
    }

    /// Returns a handle that waits for further notifications.
    pub(in crate::network) fn waiter(&self) -> io::Result<ChangeWaiter> {
        // Tokio has no netlink socket type, but it can poll any socket.
        let socket = UdpSocket::from_std(self.socket.try_clone()?.into())?;
        Ok(ChangeWaiter { socket })
    }

    /// Reads pending notifications and ignores those caused by the netlink ports `own`. A program's first socket has its process id as port.
    pub(in crate::network) fn read(&mut self, own: [u32; 2]) -> io::Result<ChangedTables> {
        let mut changed = ChangedTables::default();
        loop {
            let length = match recv(self.socket.as_raw_fd(), &mut self.buffer, MsgFlags::MSG_DONTWAIT) {
                Ok(length) => length,
                Err(nix::Error::EAGAIN) => return Ok(changed),
                Err(nix::Error::ENOBUFS) => {
                    changed.all = true;
                    continue;
                }
                Err(error) => return Err(error.into()),
            };
            for message in messages(&self.buffer[..length]) {
                // Every message except NFT_MSG_NEWGEN starts with the table's family, and has the table's name as attribute 1.
                let name = message
                    .body
                    .get(4..)
                    .and_then(|body| attribute(body, 1)?.strip_suffix(&[0]));
                if let (Some(family), Some(name)) = (message.body.first(), name)
                    && message.kind != NEW_GENERATION
                    && !own.contains(&message.sender)
                {
                    changed.tables.insert((*family, name.to_vec()));
                }
            }
        }
    }
}

/// Waits for notifications.
#[derive(Debug)]
pub(in crate::network) struct ChangeWaiter {
    socket: UdpSocket,
}

impl ChangeWaiter {
    /// Resolves when notifications may be pending. It is edge-triggered, so read them before waiting again.
    pub(in crate::network) async fn wait(&self) -> io::Result<()> {
        self.socket.readable().await?;
        let reset = || Err::<(), _>(io::ErrorKind::WouldBlock.into());
        drop(self.socket.try_io(Interest::READABLE, reset));
        Ok(())
    }
}
