//! Sockets of SCTP in the style of TCP (RFC 6458, section 4), which the same calls serve. The kernel of the virtual machines has them.

use std::io;

use socket2::{Domain, Protocol, Socket, Type};

use super::*;

fn socket() -> io::Result<Socket> {
    Socket::new(Domain::IPV4, Type::STREAM, Some(Protocol::SCTP))
}

pub(super) fn is_there() -> bool {
    socket().is_ok()
}

/// In the namespace of this thread.
pub(super) fn listen(at: SocketAddrV4) -> Option<TcpListener> {
    let socket = socket().ok()?;
    socket.bind(&at.into()).expect("bind");
    socket.listen(128).expect("listen");
    Some(socket.into())
}

/// What the other side says first.
pub(super) fn ask(netns: &Netns, to: SocketAddrV4) -> io::Result<String> {
    netns.run(move || {
        // From the one address that the route has: an association names all that it is bound to, and no translation looks into that.
        let route = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        route.connect(to)?;
        let mut socket = socket()?;
        socket.bind(&std::net::SocketAddr::new(route.local_addr()?.ip(), 0).into())?;
        socket.connect_timeout(&to.into(), Duration::from_secs(5))?;
        socket.set_read_timeout(Some(Duration::from_secs(5)))?;
        let mut text = [0; 64];
        let length = socket.read(&mut text)?;
        Ok(String::from_utf8_lossy(&text[..length]).into_owned())
    })
}
