//! A gRPC client for a plugin's socket.

use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use base::error_chain;
use http::uri::PathAndQuery;
use hyper_util::rt::TokioIo;
use prost::Message;
use tokio::time::{Instant, timeout_at};
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status, Streaming};
use tonic_prost::ProstCodec;

use crate::socket;

/// A client that connects at its first call, and again after a failure. Clones share the connection.
#[derive(Clone, Debug)]
pub struct Client {
    channel: Channel,
    socket: Arc<Path>,
}

impl Client {
    /// Creates a client. It must be called inside a tokio runtime.
    pub fn new(socket: &Path) -> Self {
        let socket = Arc::<Path>::from(socket);
        let path = Arc::clone(&socket);
        let connector = tower::service_fn(move |_| {
            let path = Arc::clone(&path);
            async move { socket::connect(&path).await.map(TokioIo::new) }
        });
        let channel = Endpoint::from_static("http://localhost").connect_with_connector_lazy(connector);
        Self { channel, socket }
    }

    /// Calls a unary method such as `/csi.v1.Node/NodeGetInfo`. A timeout is `DeadlineExceeded`, and a failure of the connection is
    /// `Unavailable`. In both cases the plugin may have executed the call.
    pub async fn call<Q, R>(&self, method: &'static str, request: Q, timeout: Duration) -> Result<R, Status>
    where
        Q: Message + 'static,
        R: Message + Default + 'static,
    {
        let deadline = Instant::now() + timeout;
        let mut request = Request::new(request);
        request.set_timeout(timeout);
        let call = async {
            let path = PathAndQuery::from_static(method);
            self.ready()
                .await?
                .unary(request, path, ProstCodec::default())
                .await
        };
        match timeout_at(deadline, call).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            // tonic reports its own timeout as Cancelled.
            Ok(Err(status)) if status.code() != Code::Cancelled || Instant::now() < deadline => {
                Err(self.classify(status))
            }
            _ => Err(Status::deadline_exceeded(format!(
                "no response within {timeout:?}"
            ))),
        }
    }

    /// Calls a method that streams its responses. There is no timeout.
    pub async fn watch<Q, R>(&self, method: &'static str, request: Q) -> Result<Streaming<R>, Status>
    where
        Q: Message + 'static,
        R: Message + Default + 'static,
    {
        let (mut grpc, path) = (self.ready().await?, PathAndQuery::from_static(method));
        let response = grpc
            .server_streaming(Request::new(request), path, ProstCodec::default())
            .await;
        Ok(response.map_err(|status| self.classify(status))?.into_inner())
    }

    async fn ready(&self) -> Result<Grpc<Channel>, Status> {
        let mut grpc = Grpc::new(self.channel.clone());
        grpc.ready().await.map_err(|error| self.unavailable(&error))?;
        Ok(grpc)
    }

    /// Only a status that tonic created locally has a source. Its code is often Unknown, which would look like the plugin's final response.
    fn classify(&self, status: Status) -> Status {
        match status.source() {
            Some(cause) => self.unavailable(cause),
            None => status,
        }
    }

    fn unavailable(&self, cause: &(dyn Error + 'static)) -> Status {
        Status::unavailable(format!("{}: {}", self.socket.display(), error_chain(cause)))
    }
}
