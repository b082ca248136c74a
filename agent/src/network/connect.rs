//! Connects to a pod's ports from inside its network namespace, so that its programs see a local client.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::net::{TcpSocket, TcpStream};

use super::pod::in_netns;
use super::{Network, NetworkError};

/// The time limit for connecting. The connection is local, so a timeout means a full accept queue or a packet filter in the pod.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

impl Network {
    /// Returns the address that this node gave to a pod, or `None` if the pod is not attached.
    pub async fn attached_address(&self, uid: &str) -> Option<Ipv4Addr> {
        self.state.lock().await.pods.get(uid).map(|pod| pod.address)
    }

    /// Connects to a TCP port of a pod. Returns `None` if the pod is not attached.
    pub async fn connect(&self, uid: &str, port: u16) -> Result<Option<TcpStream>, NetworkError> {
        let pod = self.state.lock().await.pods.get(uid).cloned();
        let Some(pod) = pod else { return Ok(None) };
        let sockets = in_netns(&pod.netns, move || candidate_sockets(pod.address, port)).await?;
        connect(sockets, port).await.map(Some)
    }
}

/// Connects to a TCP port of a `hostNetwork` pod.
pub(crate) async fn connect_on_host(node: Ipv4Addr, port: u16) -> Result<TcpStream, NetworkError> {
    connect(candidate_sockets(node, port), port).await
}

/// Returns a socket for each address on which a program may listen: both loopback addresses and the pod's address. A socket stays in
/// the network namespace in which it was created, whichever thread uses it.
fn candidate_sockets(own: Ipv4Addr, port: u16) -> Vec<(SocketAddr, io::Result<TcpSocket>)> {
    let addresses = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into(), own.into()];
    let addresses = addresses.map(|address| SocketAddr::new(address, port));
    let socket = |address: SocketAddr| match address.is_ipv4() {
        true => TcpSocket::new_v4(),
        false => TcpSocket::new_v6(),
    };
    addresses.map(|address| (address, socket(address))).into()
}

/// Returns the first successful connection, or else the first error.
async fn connect(
    sockets: Vec<(SocketAddr, io::Result<TcpSocket>)>,
    port: u16,
) -> Result<TcpStream, NetworkError> {
    let mut failed = None;
    for (address, socket) in sockets {
        let connecting = async { socket?.connect(address).await };
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, connecting).await;
        match connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(stream) => return Ok(stream),
            Err(error) => drop(failed.get_or_insert(error)),
        }
    }
    let failed = failed.unwrap_or_else(|| io::ErrorKind::NotFound.into());
    Err(NetworkError::io(format!("connect to port {port} in the pod"))(
        failed,
    ))
}
