//! Sends one HTTP request through the gRPC API's `Proxy` call, and streams both bodies.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt, TryStreamExt};
use http::header::HOST;
use http::{HeaderValue, Request, Response, StatusCode};
use http_body_util::{BodyDataStream, StreamBody};
use hyper::body::{Body as _, Frame};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use rpc::v1::proxy_input::Input;
use rpc::v1::proxy_output::Output;
use rpc::v1::{ProxyInput, ProxyStart};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::body::Body;

use super::headers;
use crate::context::RequestContext;

/// The size of one read from an upgraded connection.
const READ_BYTES: usize = 32 << 10;
/// Reads that wait for the server. Further input waits in the client.
const READS_MAX: usize = 4;

/// The body of a response.
pub(crate) type Chunks = BoxStream<'static, Result<Bytes, Status>>;

/// The messages of a request. With the boxed stream itself as tonic's type parameter, rustc cannot prove that the call is `Send`.
struct Inputs(BoxStream<'static, ProxyInput>);

impl Stream for Inputs {
    type Item = ProxyInput;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<ProxyInput>> {
        self.0.poll_next_unpin(context)
    }
}

/// Sends a request to the server that the kind, namespace, name and path of `start` name. After the status 101, a task relays the upgraded
/// connection, and the returned body is empty.
pub(crate) async fn send(
    call: &RequestContext,
    mut start: ProxyStart,
    mut request: Request<Body>,
) -> Result<Response<Chunks>, Status> {
    let host = HeaderValue::try_from(requested_host(&request)).ok();
    if let Some(host) = host.filter(|host| !host.is_empty()) {
        request.headers_mut().insert(HOST, host);
    }
    let upgrade = headers::is_upgrade(request.headers()).then(|| hyper::upgrade::on(&mut request));
    start.method = request.method().to_string();
    start.headers = headers::encode(request.headers());
    start.has_body = upgrade.is_none() && !request.body().is_end_stream();
    let (reads, upgraded_input) = mpsc::channel(READS_MAX);
    let data = match upgrade {
        Some(_) => ReceiverStream::new(upgraded_input).boxed(),
        None => body_messages(request.into_body()).boxed(),
    };
    let inputs = Inputs(stream::iter([message(Input::Start(start))]).chain(data).boxed());
    let mut outputs = call.api().proxy(call.grpc_request(inputs)).await?.into_inner();
    let Some(Output::Head(head)) = outputs.message().await?.and_then(|first| first.output) else {
        return Err(Status::internal("the proxy call returned no response head"));
    };
    let status = u16::try_from(head.status)
        .ok()
        .and_then(|code| StatusCode::from_u16(code).ok());
    let status = status.ok_or_else(|| Status::internal("the proxy call returned an invalid status"))?;
    let chunks = outputs.map(|output| match output?.output {
        Some(Output::Data(bytes)) => Ok(Bytes::from(bytes)),
        _ => Err(Status::internal("the proxy call returned a second response head")),
    });
    let mut response = Response::new(
        match upgrade.filter(|_| status == StatusCode::SWITCHING_PROTOCOLS) {
            Some(upgrade) => {
                let chunks = chunks.boxed();
                tokio::spawn(async move {
                    if let Err(cause) = relay_upgraded(upgrade, reads, chunks).await {
                        tracing::debug!(%cause, "an upgraded proxy connection failed");
                    }
                });
                stream::empty().boxed()
            }
            None => chunks.boxed(),
        },
    );
    *response.status_mut() = status;
    *response.headers_mut() = headers::decode(&head.headers)?;
    Ok(response)
}

/// Returns the host that the client requested. HTTP/2 has it in the URI.
pub(crate) fn requested_host(request: &Request<Body>) -> String {
    let header = request.headers().get(HOST).and_then(|host| host.to_str().ok());
    let authority = request.uri().authority().map(|authority| authority.as_str());
    authority.or(header).unwrap_or_default().to_owned()
}

pub(crate) fn into_body(chunks: Chunks) -> Body {
    Body::new(StreamBody::new(chunks.map_ok(Frame::data)))
}

fn message(input: Input) -> ProxyInput {
    ProxyInput { input: Some(input) }
}

/// A broken body becomes an empty message, which aborts the request.
fn body_messages(body: Body) -> impl Stream<Item = ProxyInput> + Send {
    BodyDataStream::new(body).map(|chunk| {
        chunk
            .map(|bytes| message(Input::Data(bytes.into())))
            .unwrap_or_default()
    })
}

/// Relays both directions of an upgraded connection.
async fn relay_upgraded(
    upgrade: OnUpgrade,
    reads: mpsc::Sender<ProxyInput>,
    mut chunks: Chunks,
) -> std::io::Result<()> {
    let upgraded = upgrade.await.map_err(std::io::Error::other)?;
    let (mut from_client, mut to_client) = tokio::io::split(TokioIo::new(upgraded));
    let receiving = async move {
        let mut buffer = vec![0; READ_BYTES];
        loop {
            let length = from_client.read(&mut buffer).await?;
            if length == 0
                || reads
                    .send(message(Input::Data(buffer[..length].to_vec())))
                    .await
                    .is_err()
            {
                return Ok(());
            }
        }
    };
    let sending = async move {
        while let Some(bytes) = chunks.try_next().await.map_err(std::io::Error::other)? {
            to_client.write_all(&bytes).await?;
            to_client.flush().await?;
        }
        to_client.shutdown().await
    };
    // As in Kubernetes, the end of either direction ends the connection. A server that ignores the end of its input could otherwise keep
    // the connection, and its place in the tunnel, after the client has left.
    tokio::select! {
        received = receiving => received,
        sent = sending => sent,
    }
}
