//! Clients for the Kubernetes API. [`KubeClient`] is blocking and suits most scenarios. [`RestClient`] is a low-level HTTP/2 client, for
//! concurrent requests and for misbehaviour that real clients cannot produce.

mod blocking;

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context, ensure};
use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use http::{Request, Response};
use rpc::tls::CONTROLLER_NAME;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::ClientConfig;

use crate::Access;
pub use blocking::{KubeClient, PatchType, Reply, Watch};

/// The Kubernetes API's port is the gRPC API's port minus this offset.
pub const PORT_OFFSET: u16 = 1000;
/// The connection's flow-control window. It is as large as in Go's client, so that unread streams do not block other streams.
const WINDOW_BYTES: u32 = 1 << 30;

/// An HTTP/2 connection to the first member. Clones share the connection.
#[derive(Clone)]
pub struct RestClient(SendRequest<Bytes>);

/// Opens a TLS connection to the first member's Kubernetes API, with the client certificate of `access` and without ALPN.
pub async fn connect_tls(access: &Access) -> anyhow::Result<TlsStream<TcpStream>> {
    let mut config = rpc::tls::client_config(&access.ca, Some((&access.cert, &access.key)))?;
    config.alpn_protocols.clear();
    connect_to(kubernetes_address(access, 0)?, config).await
}

/// Returns the address of a member's Kubernetes API.
pub(crate) fn kubernetes_address(access: &Access, member: usize) -> anyhow::Result<SocketAddr> {
    let api: SocketAddr = access.endpoints.get(member).context("no such member")?.parse()?;
    Ok(SocketAddr::new(api.ip(), api.port() - PORT_OFFSET))
}

async fn connect_to(address: SocketAddr, config: ClientConfig) -> anyhow::Result<TlsStream<TcpStream>> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let connector = TlsConnector::from(Arc::new(config));
    Ok(connector.connect(CONTROLLER_NAME.try_into()?, stream).await?)
}

impl RestClient {
    /// Opens a new connection.
    pub async fn connect(access: &Access) -> anyhow::Result<Self> {
        Self::handshake(connect_tls(access).await?).await
    }

    /// As [`RestClient::connect`], but negotiates HTTP/2 with ALPN, which kube-apiserver requires.
    pub async fn connect_with_alpn(access: &Access) -> anyhow::Result<Self> {
        let config = rpc::tls::client_config(&access.ca, Some((&access.cert, &access.key)))?;
        Self::handshake(connect_to(kubernetes_address(access, 0)?, config).await?).await
    }

    async fn handshake(stream: TlsStream<TcpStream>) -> anyhow::Result<Self> {
        let mut builder = h2::client::Builder::new();
        builder.initial_connection_window_size(WINDOW_BYTES);
        let (requests, connection) = builder.handshake(stream).await?;
        tokio::spawn(async move {
            if let Err(cause) = connection.await {
                println!("a connection closed: {cause}");
            }
        });
        Ok(Self(requests))
    }

    /// Sends the request headers. Returns the pending response and the stream for the request body.
    pub async fn start_request(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
    ) -> anyhow::Result<(ResponseFuture, SendStream<Bytes>)> {
        self.send_headers(method, path, headers, method == "GET").await
    }

    /// Sends a request with any method and body, and returns the response with its body unread.
    pub async fn send(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> anyhow::Result<RestResponse> {
        let (response, mut stream) = self.send_headers(method, path, headers, body.is_empty()).await?;
        let sent = match body.is_empty() {
            true => Ok(()),
            false => stream.send_data(body, true),
        };
        // A server may respond and reset the stream before it has read the body.
        let response = response
            .await
            .with_context(|| format!("sending the body: {sent:?}"))?;
        Ok(RestResponse::new(response))
    }

    async fn send_headers(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        is_complete: bool,
    ) -> anyhow::Result<(ResponseFuture, SendStream<Bytes>)> {
        let mut request = Request::builder()
            .method(method)
            .uri(format!("https://{CONTROLLER_NAME}{path}"));
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let mut ready = self.0.clone().ready().await?;
        Ok(ready.send_request(request.body(())?, is_complete)?)
    }

    /// Sends a GET, which must return 200, and returns the response with its body unread.
    pub async fn get(&self, path: &str, accept: &str) -> anyhow::Result<RestResponse> {
        self.get_with(path, &[("accept", accept)]).await
    }

    /// As [`RestClient::get`], with arbitrary headers.
    pub async fn get_with(&self, path: &str, headers: &[(&str, &str)]) -> anyhow::Result<RestResponse> {
        let (response, _) = self.start_request("GET", path, headers).await?;
        let answer = RestResponse::new(response.await?);
        ensure!(answer.code == 200, "GET {path}: {}", answer.code);
        Ok(answer)
    }

    /// Sends a POST with a JSON body and returns the response.
    pub async fn post(&self, path: &str, body: &Value) -> anyhow::Result<RestResponse> {
        let (response, mut stream) = self.start_request("POST", path, &[]).await?;
        stream.send_data(body.to_string().into(), true)?;
        Ok(RestResponse::new(response.await?))
    }
}

/// A response whose body is read on demand.
pub struct RestResponse {
    /// The HTTP status code.
    pub code: u16,
    /// The response headers.
    pub headers: http::HeaderMap,
    body: RecvStream,
    buffer: Vec<u8>,
}

impl RestResponse {
    /// Wraps a response whose headers have arrived.
    pub fn new(response: Response<RecvStream>) -> Self {
        let (parts, body) = response.into_parts();
        Self {
            code: parts.status.as_u16(),
            headers: parts.headers,
            body,
            buffer: Vec::new(),
        }
    }

    /// Appends the next chunk of the body to the buffer. Returns false at the end of the body.
    async fn read_chunk(&mut self) -> anyhow::Result<bool> {
        let Some(bytes) = self.body.data().await.transpose()? else {
            return Ok(false);
        };
        self.body.flow_control().release_capacity(bytes.len())?;
        self.buffer.extend_from_slice(&bytes);
        Ok(true)
    }

    /// Reads the whole body.
    pub async fn bytes(mut self) -> anyhow::Result<Vec<u8>> {
        while self.read_chunk().await? {}
        Ok(self.buffer)
    }

    /// Reads the whole body and parses it as JSON.
    pub async fn json(self) -> anyhow::Result<Value> {
        Ok(serde_json::from_slice(&self.bytes().await?)?)
    }

    /// Reads the next watch event. Fails if the watch closes first.
    pub async fn next_event(&mut self) -> anyhow::Result<Value> {
        serde_json::from_slice(&self.next_line().await?).context("an event is JSON")
    }

    /// Reads the next watch event without parsing it.
    pub async fn next_line(&mut self) -> anyhow::Result<Vec<u8>> {
        self.read_line().await?.context("the watch has closed")
    }

    /// Returns `None` at the end of the body.
    async fn read_line(&mut self) -> anyhow::Result<Option<Vec<u8>>> {
        let mut seen = 0;
        loop {
            if let Some(end) = self.buffer[seen..].iter().position(|byte| *byte == b'\n') {
                let rest = self.buffer.split_off(seen + end + 1);
                return Ok(Some(std::mem::replace(&mut self.buffer, rest)));
            }
            seen = self.buffer.len();
            if !self.read_chunk().await? {
                return Ok(None);
            }
        }
    }
}
