//! The two units of data on a control socket. A frame is a big-endian 32-bit length and a body. A tag is one byte, which may carry
//! file descriptors. Agents exchange both with helpers of other releases, so the formats must not change.
//!
//! Receiving fails with `UnexpectedEof` if the peer has closed the socket. Each `limit` is the largest body in bytes.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::UnixStream;

/// Sends a frame.
pub async fn send(stream: &mut UnixStream, body: &[u8], limit: usize) -> io::Result<()> {
    stream.write_u32(check_length(body.len(), limit)?).await?;
    stream.write_all(body).await
}

/// Receives a frame that contains a protobuf message.
pub async fn receive<M: Message + Default>(stream: &mut UnixStream, limit: usize) -> io::Result<M> {
    let length = stream.read_u32().await?;
    Ok(M::decode(&receive_body(stream, length, limit).await?[..])?)
}

/// Receives the body of a frame whose length the caller has read.
pub async fn receive_body(stream: &mut UnixStream, length: u32, limit: usize) -> io::Result<Vec<u8>> {
    let mut body = allocate(length, limit)?;
    stream.read_exact(&mut body).await?;
    Ok(body)
}

/// Sends a tag.
pub async fn send_tag(stream: &UnixStream, tag: u8, descriptors: &[impl AsFd]) -> io::Result<()> {
    let send = || blocking::send_tag(stream, tag, descriptors);
    stream.async_io(Interest::WRITABLE, send).await
}

/// Receives a tag.
pub async fn receive_tag(stream: &UnixStream) -> io::Result<(u8, Vec<OwnedFd>)> {
    let receive = || blocking::receive_tag(stream);
    stream.async_io(Interest::READABLE, receive).await
}

/// Converts the error for a closed socket to `None`.
pub fn unless_closed<T>(received: io::Result<T>) -> io::Result<Option<T>> {
    match received {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
        received => received.map(Some),
    }
}

/// Returns the descriptors of a tag that must have two.
pub fn descriptor_pair(descriptors: Vec<OwnedFd>) -> io::Result<[OwnedFd; 2]> {
    let pair = descriptors.try_into();
    pair.map_err(|_| io::Error::other("the peer did not send exactly two file descriptors"))
}

/// The same operations without an async runtime.
pub mod blocking {
    use super::{AsFd, BorrowedFd, Message, OwnedFd, allocate, check_length, io};

    /// Sends a frame.
    pub fn send(mut stream: impl io::Write, body: &[u8], limit: usize) -> io::Result<()> {
        stream.write_all(&check_length(body.len(), limit)?.to_be_bytes())?;
        stream.write_all(body)
    }

    /// Receives a frame that contains a protobuf message.
    pub fn receive<M: Message + Default>(mut stream: impl io::Read, limit: usize) -> io::Result<M> {
        let mut length = [0; 4];
        stream.read_exact(&mut length)?;
        let mut body = allocate(u32::from_be_bytes(length), limit)?;
        stream.read_exact(&mut body)?;
        Ok(M::decode(&body[..])?)
    }

    /// Sends a tag.
    pub fn send_tag(stream: impl AsFd, tag: u8, descriptors: &[impl AsFd]) -> io::Result<()> {
        let descriptors: Vec<BorrowedFd> = descriptors.iter().map(AsFd::as_fd).collect();
        match descriptors.is_empty() {
            true => sys::socket::send(stream.as_fd(), &[tag]),
            false => sys::socket::send_fds(stream.as_fd(), &[tag], &descriptors),
        }
    }

    /// Receives a tag.
    pub fn receive_tag(stream: impl AsFd) -> io::Result<(u8, Vec<OwnedFd>)> {
        let mut tag = [0];
        match sys::socket::recv_fds(stream.as_fd(), &mut tag)? {
            (0, _) => Err(io::ErrorKind::UnexpectedEof.into()),
            (_, descriptors) => Ok((tag[0], descriptors)),
        }
    }
}

fn allocate(length: u32, limit: usize) -> io::Result<Vec<u8>> {
    check_length(length as usize, limit).map(|_| vec![0; length as usize])
}

fn check_length(length: usize, limit: usize) -> io::Result<u32> {
    let checked = u32::try_from(length).ok().filter(|_| length <= limit);
    checked.ok_or_else(|| io::Error::other(format!("a message has {length} bytes, the limit is {limit}")))
}
