//! Finds the processes that hold a port of this node, through /proc (proc_pid_net(5), proc_pid_fd(5)).

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use super::listen::Transport;

/// Returns a message that names the port's holders, if they can be found.
pub(super) fn describe_conflict(address: SocketAddr, transport: Transport) -> String {
    let holders = owner_processes(address, transport);
    match holders.is_empty() {
        true => "the port is in use".to_owned(),
        false => {
            let holders: Vec<String> = holders.into_iter().collect();
            format!(
                "the port is in use by {}; configure that program to listen only on its own addresses",
                holders.join(", ")
            )
        }
    }
}

/// Returns the processes that hold the port, in the form `dnsmasq (1234)`.
pub(super) fn owner_processes(address: SocketAddr, transport: Transport) -> BTreeSet<String> {
    processes_with_sockets(&socket_inodes(address, transport)).collect()
}

/// Like [`owner_processes`], but returns `None` if the port is free. The socket of a kernel tunnel has no process.
pub(crate) fn find_holders(address: SocketAddr, transport: Transport) -> Option<BTreeSet<String>> {
    let sockets = socket_inodes(address, transport);
    (!sockets.is_empty()).then(|| processes_with_sockets(&sockets).collect())
}

/// Returns the inodes of the sockets that are bound to the port at this address or at the wildcard address.
fn socket_inodes(address: SocketAddr, transport: Transport) -> BTreeSet<String> {
    let files = match transport {
        Transport::Udp => ["udp", "udp6"],
        Transport::Tcp => ["tcp", "tcp6"],
    };
    let tables = files.map(|file| fs::read_to_string(format!("/proc/thread-self/net/{file}")));
    let tables: Vec<String> = tables.into_iter().filter_map(Result::ok).collect();
    let lines = tables.iter().flat_map(|table| table.lines().skip(1));
    lines.filter_map(|line| inode_if_bound(line, address)).collect()
}

/// Returns the inode in a line of /proc/net, if that socket holds the address.
fn inode_if_bound(line: &str, wanted: SocketAddr) -> Option<String> {
    let mut fields = line.split_whitespace();
    let (address, port) = fields.nth(1)?.split_once(':')?;
    let address = match address.len() {
        // The kernel prints the address in host byte order.
        8 => IpAddr::from(Ipv4Addr::from(
            u32::from_str_radix(address, 16).ok()?.to_ne_bytes(),
        )),
        // Of IPv6 addresses, only the wildcard conflicts with an IPv4 address.
        _ if address.bytes().all(|digit| digit == b'0') => Ipv4Addr::UNSPECIFIED.into(),
        _ => return None,
    };
    let is_same = u16::from_str_radix(port, 16) == Ok(wanted.port())
        && (address == wanted.ip() || address.is_unspecified());
    // Skip the seven columns between the local address and the inode: peer, state, queues, timer, retransmissions, uid and timeout.
    fields.nth(7).filter(|_| is_same).map(str::to_owned)
}

/// Returns the processes that have one of these sockets open, in the form `dnsmasq (1234)`.
fn processes_with_sockets(sockets: &BTreeSet<String>) -> impl Iterator<Item = String> {
    let links: BTreeSet<String> = sockets.iter().map(|inode| format!("socket:[{inode}]")).collect();
    let has_one = move |pid: &str| {
        let open = fs::read_dir(format!("/proc/{pid}/fd"))
            .into_iter()
            .flatten()
            .flatten();
        let mut targets = open.filter_map(|entry| fs::read_link(entry.path()).ok());
        targets.any(|target| target.to_str().is_some_and(|target| links.contains(target)))
    };
    let all = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = all.filter_map(|entry| entry.file_name().into_string().ok());
    pids.filter(|name| name.bytes().all(|byte| byte.is_ascii_digit()))
        .filter(move |pid| has_one(pid))
        .map(|pid| {
            let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
            format!("{} ({pid})", name.trim())
        })
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::*;

    #[test]
    fn conflict_message_names_the_process_on_the_port() {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let taken = socket.local_addr().unwrap();
        let own = format!("({})", std::process::id());
        assert!(describe_conflict(taken, Transport::Udp).contains(&own));
        assert!(!describe_conflict(taken, Transport::Tcp).contains(&own));
        assert!(
            !describe_conflict(
                SocketAddr::new([127, 0, 0, 2].into(), taken.port()),
                Transport::Udp
            )
            .contains(&own)
        );
    }
}
