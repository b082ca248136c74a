//! Receives and sends datagrams in batches (recvmmsg(2), sendmmsg(2)), because a system call and waking the client cost more than
//! building a response. A batch holds only the datagrams that are already queued.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::SocketAddrV4;
use std::os::fd::AsRawFd;

use bytes::Bytes;
use nix::sys::socket::{MsgFlags, MultiHeaders, SockaddrIn, recvmmsg, sendmmsg};
use tokio::io::Interest;
use tokio::net::UdpSocket;

/// Largest query that is read. A name has at most 255 bytes, and the other fields are smaller.
pub(super) const QUERY_BYTES_MAX: usize = 4_096;
/// Maximum number of queries per batch. The first response is delayed by about a third of a millisecond.
const BATCH_QUERIES_MAX: usize = 32;

/// The buffer for one batch of queries.
pub(super) struct ReceiveBuffer(Vec<u8>);

impl ReceiveBuffer {
    pub(super) fn new() -> Self {
        Self(vec![0; BATCH_QUERIES_MAX * QUERY_BYTES_MAX])
    }

    /// Waits for a query, and returns all queued queries of one batch with their senders.
    pub(super) async fn receive(
        &mut self,
        socket: &UdpSocket,
    ) -> io::Result<impl Iterator<Item = (&[u8], SocketAddrV4)> + use<'_>> {
        let receive = || {
            let buffers = self.0.chunks_mut(QUERY_BYTES_MAX);
            let mut buffers: Vec<_> = buffers.map(|buffer| [IoSliceMut::new(buffer)]).collect();
            let mut headers = MultiHeaders::<SockaddrIn>::preallocate(BATCH_QUERIES_MAX, None);
            let all = recvmmsg(
                socket.as_raw_fd(),
                &mut headers,
                &mut buffers,
                MsgFlags::empty(),
                None,
            )?;
            Ok(all.map(|one| (one.bytes, one.address)).collect::<Vec<_>>())
        };
        let received = socket.async_io(Interest::READABLE, receive).await?;
        let all = self.0.chunks(QUERY_BYTES_MAX).zip(received);
        Ok(all.filter_map(|(buffer, (bytes, from))| Some((buffer.get(..bytes)?, from?.into()))))
    }
}

/// Sends responses. A failed send does not affect the other responses.
pub(super) async fn send_batch(socket: &UdpSocket, mut responses: &[(Bytes, SocketAddrV4)]) {
    while let Some((_, first)) = responses.first() {
        let send = || {
            let each = responses.iter();
            let each = each.map(|(answer, to)| ([IoSlice::new(answer)], Some(SockaddrIn::from(*to))));
            let (parts, addresses): (Vec<_>, Vec<_>) = each.unzip();
            let mut headers = MultiHeaders::preallocate(responses.len(), None);
            let sent = sendmmsg(
                socket.as_raw_fd(),
                &mut headers,
                &parts,
                addresses,
                [],
                MsgFlags::empty(),
            )?;
            Ok(sent.count())
        };
        // An error belongs to the first datagram: sendmmsg(2) stops before any later failure and returns the number sent.
        let done = socket
            .async_io(Interest::WRITABLE, send)
            .await
            .unwrap_or_else(|error| {
                // The pod may have been deleted.
                tracing::debug!(%error, to = %first, "failed to send a DNS response");
                1
            });
        responses = &responses[done..];
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{Ipv4Addr, SocketAddr};

    async fn socket() -> (UdpSocket, SocketAddrV4) {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let SocketAddr::V4(address) = socket.local_addr().unwrap() else {
            unreachable!("the socket is bound to an IPv4 address")
        };
        (socket, address)
    }

    #[tokio::test]
    async fn batches_arrive_in_order_despite_failed_sends() {
        let ((sender, from), (receiver, to)) = (socket().await, socket().await);
        // The kernel refuses to send to port 0.
        let nowhere = SocketAddrV4::new(Ipv4Addr::LOCALHOST, 0);
        let text = |number: usize| Bytes::from(vec![number as u8; number]);
        let numbers = 0..2 * BATCH_QUERIES_MAX;
        let fails = |number: &usize| number % 10 < 2;
        let all = numbers
            .clone()
            .map(|number| (text(number), if fails(&number) { nowhere } else { to }));
        send_batch(&sender, &all.collect::<Vec<_>>()).await;
        let wanted: Vec<_> = numbers
            .filter(|number| !fails(number))
            .map(|number| (text(number), from))
            .collect();
        let (mut inbox, mut received) = (ReceiveBuffer::new(), Vec::new());
        while received.last() != wanted.last() {
            let some = tokio::time::timeout(testkit::TIMEOUT, inbox.receive(&receiver));
            let some = some.await.expect("the last datagram arrives").unwrap();
            received.extend(some.map(|(bytes, from)| (Bytes::copy_from_slice(bytes), from)));
        }
        assert_eq!(received, wanted);
    }
}
