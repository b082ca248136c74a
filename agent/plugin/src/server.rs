//! A small gRPC server for a Unix socket (grpc/grpc, doc/PROTOCOL-HTTP2.md). Requests have one uncompressed message.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, Stream, StreamExt};
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::{BodyExt, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::net::UnixListener;
use tokio::task::JoinSet;
use tonic::Status;
use tonic::body::Body;

use crate::authority::MaskedStream;

/// Further connections wait in the socket's backlog. A plugin needs one for a moment.
const CONNECTIONS_MAX: usize = 64;
/// The concurrent calls of one connection. Further calls wait in the client.
const CALLS_MAX: u32 = 16;
/// A larger request is refused. A registration has about 100 bytes.
pub(crate) const REQUEST_BYTES_MAX: usize = 64 << 10;
/// The pause after a failed accept(2), which usually means that the process has no free descriptor.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);

/// A received request.
#[derive(Debug)]
pub struct Call {
    /// The method's path, such as `/v1beta1.Registration/Register`.
    pub method: String,
    body: Bytes,
}

impl Call {
    /// Decodes the request's message.
    pub fn decode<M: Message + Default>(&self) -> Result<M, Status> {
        match self.body.split_first_chunk::<5>() {
            Some(([0, length @ ..], message)) if u32::from_be_bytes(*length) as usize == message.len() => {
                M::decode(message).map_err(|error| Status::invalid_argument(error.to_string()))
            }
            _ => Err(Status::invalid_argument("expected one uncompressed message")),
        }
    }

    /// Returns the error for an unknown method.
    pub fn unimplemented(&self) -> Status {
        Status::unimplemented(format!("unknown method {}", self.method))
    }
}

/// A successful response.
pub struct Reply(BoxStream<'static, Bytes>);

impl Reply {
    /// Responds with one message.
    pub fn message(message: &impl Message) -> Self {
        Self(stream::iter([encode(message)]).boxed())
    }

    /// Responds with each message of a stream.
    pub fn stream<M: Message>(messages: impl Stream<Item = M> + Send + 'static) -> Self {
        Self(messages.map(|message| encode(&message)).boxed())
    }

    fn into_http(self) -> Response<Body> {
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", HeaderValue::from_static("0"));
        let frames = self
            .0
            .map(Frame::data)
            .chain(stream::iter([Frame::trailers(trailers)]));
        let mut response = Response::new(Body::new(StreamBody::new(frames.map(Ok::<_, Status>))));
        response
            .headers_mut()
            .insert("content-type", HeaderValue::from_static("application/grpc"));
        response
    }
}

/// Passes each call to `handler`. This never returns, and dropping the future closes all connections.
pub async fn serve<H, F>(listener: UnixListener, handler: H)
where
    H: Fn(Call) -> F + Clone + Send + Sync + 'static,
    F: Future<Output = Result<Reply, Status>> + Send + 'static,
{
    let service = hyper::service::service_fn(move |request| {
        let handler = handler.clone();
        async move {
            let reply = async { handler(read_call(request).await?).await }.await;
            Ok::<_, Infallible>(reply.map_or_else(Status::into_http, Reply::into_http))
        }
    });
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder.max_concurrent_streams(CALLS_MAX);
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((stream, _)) => {
                    let stream = TokioIo::new(MaskedStream::new(stream));
                    connections.spawn(builder.serve_connection(stream, service.clone()));
                }
                Err(cause) => {
                    tracing::warn!(%cause, "failed to accept a plugin's connection");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
            Some(result) = connections.join_next() => tracing::debug!(?result, "a plugin's connection closed"),
        }
    }
}

async fn read_call(request: Request<Incoming>) -> Result<Call, Status> {
    let method = request.uri().path().to_owned();
    match Limited::new(request.into_body(), REQUEST_BYTES_MAX)
        .collect()
        .await
    {
        Ok(body) => Ok(Call {
            method,
            body: body.to_bytes(),
        }),
        Err(error) => Err(Status::resource_exhausted(format!(
            "failed to read the request: {error}"
        ))),
    }
}

fn encode(message: &impl Message) -> Bytes {
    let message = message.encode_to_vec();
    [&[0][..], &(message.len() as u32).to_be_bytes(), &message]
        .concat()
        .into()
}
