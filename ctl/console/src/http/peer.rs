//! Finds the Unix user at the other end of a loopback connection. TCP has no `SO_PEERCRED`, so this reads the kernel's socket table.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

/// The state of an open connection in `/proc/net/tcp`. A closed socket has the uid 0, whoever owned it.
const ESTABLISHED: &str = "01";

/// Returns whether the socket at `peer`, which is connected to `port` of 127.0.0.1, belongs to the user of this process.
pub(super) fn is_same_user(peer: SocketAddr, port: u16) -> io::Result<bool> {
    let SocketAddr::V4(peer) = peer else {
        return Ok(false);
    };
    let table = std::fs::read_to_string("/proc/net/tcp")?;
    let (from, to) = (
        format_address(*peer.ip(), peer.port()),
        format_address(Ipv4Addr::LOCALHOST, port),
    );
    let own = rustix::process::geteuid().as_raw().to_string();
    Ok(find_owner(&table, &from, &to) == Some(own.as_str()))
}

/// proc_net(5): the address is a 32-bit word in the machine's byte order.
fn format_address(address: Ipv4Addr, port: u16) -> String {
    format!("{:08X}:{port:04X}", u32::from_ne_bytes(address.octets()))
}

fn find_owner<'a>(table: &'a str, from: &str, to: &str) -> Option<&'a str> {
    table
        .lines()
        .find_map(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
            [_, local, remote, ESTABLISHED, _, _, _, uid, ..] if local == from && remote == to => Some(uid),
            _ => None,
        })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn connection_from_this_process_has_the_same_user() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = listener.local_addr().unwrap();
        let client = TcpStream::connect(address).unwrap();
        assert!(is_same_user(client.local_addr().unwrap(), address.port()).unwrap());
        assert!(!is_same_user(address, address.port()).unwrap());
    }

    #[test]
    fn owner_is_read_from_the_open_client_socket() {
        let table = "0: B:2 A:1 01 0:0 00:0 0 1000 0 7\n1: A:1 B:2 01 0:0 00:0 0 1001 0 8\n2: C:1 B:2 05 0:0 03:0 0 0 0 0\n";
        assert_eq!(find_owner(table, "A:1", "B:2"), Some("1001"));
        assert_eq!(find_owner(table, "C:1", "B:2"), None);
    }
}
