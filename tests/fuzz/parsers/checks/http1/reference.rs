//! Parses HTTP/1 with hyper, in memory and without a runtime.

use std::cell::RefCell;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};

use http::{Method, Request, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper::service::service_fn;
use hyper::{client, server};

/// A peer that sends its bytes and closes the connection.
struct Peer<'a> {
    unread: &'a [u8],
    /// A backend sends nothing before the request.
    is_waiting: bool,
}

/// Returns the method and the body of each complete request, and the result of the connection.
pub(super) fn read_requests(bytes: &[u8]) -> (Vec<(Method, Vec<u8>)>, hyper::Result<()>) {
    let requests = &RefCell::new(Vec::new());
    let service = service_fn(|request: Request<Incoming>| async move {
        let (head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes().to_vec();
        requests.borrow_mut().push((head.method, body));
        hyper::Result::Ok(Response::new(String::new()))
    });
    let mut builder = server::conn::http1::Builder::new();
    builder
        .half_close(true)
        .auto_date_header(false)
        .max_headers(fields_max(bytes));
    let peer = Peer {
        unread: bytes,
        is_waiting: false,
    };
    let result = complete(builder.serve_connection(peer, service), |_| {});
    (requests.take(), result)
}

/// Returns the status and the body of the final response, and the number of bytes after it.
pub(super) fn read_response(bytes: &[u8], method: &Method) -> hyper::Result<(StatusCode, Vec<u8>, usize)> {
    let peer = Peer {
        unread: bytes,
        is_waiting: true,
    };
    let mut builder = client::conn::http1::Builder::new();
    let (mut sender, mut connection) =
        complete(builder.max_headers(fields_max(bytes)).handshake(peer), |_| {})?;
    let mut request = Request::new(String::new());
    request.method_mut().clone_from(method);
    let exchange = async {
        let (head, body) = sender.send_request(request).await?.into_parts();
        hyper::Result::Ok((head.status, body.collect().await?.to_bytes().to_vec()))
    };
    // The exchange receives every error that concerns its response.
    let mut is_closed = false;
    let (status, body) = complete(exchange, |context| {
        is_closed = is_closed || connection.poll_without_shutdown(context).is_ready();
    })?;
    let parts = connection.into_parts();
    Ok((status, body, parts.read_buf.len() + parts.io.unread.len()))
}

/// Returns a limit above the engine's. hyper initializes that many fields for each message, so a short input gets a lower one.
fn fields_max(bytes: &[u8]) -> usize {
    (bytes.len() / 2).min(super::super::parse::FIELDS_MAX + 10)
}

/// Polls a future and calls `drive` in turn. Neither waits for anything else.
fn complete<T>(future: impl Future<Output = T>, mut drive: impl FnMut(&mut Context<'_>)) -> T {
    let (mut future, mut context) = (pin!(future), Context::from_waker(Waker::noop()));
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut context) {
            return output;
        }
        drive(&mut context);
    }
}

impl Read for Peer<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        mut buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_waiting {
            return Poll::Pending;
        }
        let (read, unread) = self.unread.split_at(self.unread.len().min(buffer.remaining()));
        buffer.put_slice(read);
        self.unread = unread;
        Poll::Ready(Ok(()))
    }
}

impl Write for Peer<'_> {
    fn poll_write(mut self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.is_waiting = false;
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
