//! One-to-one SCTP sockets (RFC 6458, section 4), which use the same calls as TCP. The kernel of the virtual machines supports them.

use std::io;

use socket2::{Domain, Protocol, Socket, Type};

use super::*;

fn socket() -> io::Result<Socket> {
    Socket::new(Domain::IPV4, Type::STREAM, Some(Protocol::SCTP))
}

pub(super) fn is_supported() -> bool {
    socket().is_ok()
}

/// Listens in the calling thread's namespace. Returns `None` without SCTP.
pub(super) fn listen(at: SocketAddrV4) -> Option<TcpListener> {
    let socket = socket().ok()?;
    socket.bind(&at.into()).expect("bind");
    socket.listen(128).expect("listen");
    Some(socket.into())
}

/// Connects and returns the server's greeting.
pub(super) fn request(netns: &Netns, to: SocketAddrV4) -> io::Result<String> {
    netns.run(move || {
        // Binds only the route's source address. An association advertises all bound addresses, and NAT does not translate them.
        let route = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        route.connect(to)?;
        let mut socket = socket()?;
        socket.bind(&std::net::SocketAddr::new(route.local_addr()?.ip(), 0).into())?;
        socket.connect_timeout(&to.into(), TIMEOUT)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        let mut text = [0; 64];
        let length = socket.read(&mut text)?;
        Ok(String::from_utf8_lossy(&text[..length]).into_owned())
    })
}
