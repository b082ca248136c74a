//! Requests that the proxy sends on its own behalf, such as those to an authentication service.

use std::future::poll_fn;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::time::Instant;

use super::head::{LocalResponse, RequestHead};
use super::message::{Frame, Length, PeerError, Request, Response};
use super::pool::{Backend, Connection, Pool, Reuse, Target};
use super::routing::HttpVersion;

/// Sends HTTP/1.1 requests without a body through the connection pool of a thread.
pub(crate) struct Subrequests {
    pool: Rc<Pool>,
}

/// The reason why a subrequest has no response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SubrequestError {
    #[error("timed out waiting for the response")]
    Timeout,
    #[error(transparent)]
    Failed(#[from] PeerError),
}

impl Subrequests {
    pub(crate) fn new(pool: Rc<Pool>) -> Self {
        Self { pool }
    }

    /// Returns the response with at most `body_bytes_max` bytes of its body. The request must be safe to repeat.
    pub(crate) async fn send(
        &self,
        target: &Target,
        head: &RequestHead,
        timeout: Duration,
        body_bytes_max: usize,
    ) -> Result<LocalResponse, SubrequestError> {
        let request = Request {
            head: head.clone(),
            length: Length::Absent,
            upgrade: None,
        };
        let exchange = async {
            let (mut backend, response) = self.begin(target, &request).await?;
            let body = read_body(&mut backend, body_bytes_max).await?;
            self.pool.release(backend);
            let head = response.head;
            Ok(LocalResponse { head, body })
        };
        let finished = tokio::time::timeout(timeout, exchange).await;
        finished.map_err(|_| SubrequestError::Timeout)?
    }

    async fn begin(&self, target: &Target, request: &Request) -> Result<(Backend, Response), PeerError> {
        if let Some(pooled) = self
            .pool
            .take(target, HttpVersion::Http1, Reuse::Any, Instant::now())
        {
            match read_head(pooled, request).await {
                // RFC 9112, 9.3.1: a server may close an idle connection while a request is on its way.
                Err(PeerError::Closed | PeerError::Io(_)) => {}
                responded => return responded,
            }
        }
        read_head(self.pool.connect(target, HttpVersion::Http1).await?, request).await
    }
}

async fn read_head(connection: Connection, request: &Request) -> Result<(Backend, Response), PeerError> {
    let mut backend = connection.send_head(request)?;
    backend.peer().send(Frame::END)?;
    poll_fn(|context| backend.peer().poll_flush(context)).await?;
    let response = poll_fn(|context| backend.poll_head(context)).await?;
    match response.head.status.is_informational() {
        true => Err(PeerError::Invalid("the switch of protocols was not requested")),
        false => Ok((backend, response)),
    }
}

async fn read_body(backend: &mut Backend, limit: usize) -> Result<Bytes, PeerError> {
    let mut body = BytesMut::new();
    loop {
        let frame = poll_fn(|context| backend.peer().poll_receive(context)).await?;
        body.extend_from_slice(frame.data());
        if frame.is_last() || body.len() > limit {
            body.truncate(limit);
            return Ok(body.freeze());
        }
    }
}
