//! Kubernetes' REST API request by request, over HTTP/2 as Go's clients speak it: for what no real client can be made to do.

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

use crate::Access;

/// Its port is so far below that of the cluster's own API.
const BELOW_API: u16 = 1000;
/// Of a connection, as Go's: streams that nobody reads leave room for the others.
const WINDOW_BYTES: u32 = 1 << 30;

/// A connection of the administrator to the first member; clones share it.
#[derive(Clone)]
pub struct Rest(SendRequest<Bytes>);

/// TLS with the first member, with the administrator's certificate and no protocol agreed on.
pub async fn tls(access: &Access) -> anyhow::Result<TlsStream<TcpStream>> {
    let mut config = rpc::tls::client_config(&access.ca, Some((&access.cert, &access.key)))?;
    config.alpn_protocols.clear();
    let api: SocketAddr = access.endpoints[0].parse()?;
    let stream = TcpStream::connect((api.ip(), api.port() - BELOW_API)).await?;
    stream.set_nodelay(true)?;
    let connector = TlsConnector::from(Arc::new(config));
    Ok(connector.connect(CONTROLLER_NAME.try_into()?, stream).await?)
}

impl Rest {
    /// A new one.
    pub async fn connect(access: &Access) -> anyhow::Result<Self> {
        let mut builder = h2::client::Builder::new();
        builder.initial_connection_window_size(WINDOW_BYTES);
        let (requests, connection) = builder.handshake(tls(access).await?).await?;
        tokio::spawn(async move {
            if let Err(cause) = connection.await {
                println!("a connection ended: {cause}");
            }
        });
        Ok(Self(requests))
    }

    /// A request whose body is still to come.
    pub async fn begin(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
    ) -> anyhow::Result<(ResponseFuture, SendStream<Bytes>)> {
        let mut request = Request::builder()
            .method(method)
            .uri(format!("https://{CONTROLLER_NAME}{path}"));
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let mut ready = self.0.clone().ready().await?;
        Ok(ready.send_request(request.body(())?, method == "GET")?)
    }

    /// The answer to a GET, which must succeed; nothing of its body is read yet.
    pub async fn get(&self, path: &str, accept: &str) -> anyhow::Result<Answer> {
        self.get_with(path, &[("accept", accept)]).await
    }

    /// The same with any headers.
    pub async fn get_with(&self, path: &str, headers: &[(&str, &str)]) -> anyhow::Result<Answer> {
        let (response, _) = self.begin("GET", path, headers).await?;
        let answer = Answer::new(response.await?);
        ensure!(answer.code == 200, "GET {path}: {}", answer.code);
        Ok(answer)
    }

    /// The answer to a POST of JSON.
    pub async fn post(&self, path: &str, body: &Value) -> anyhow::Result<Answer> {
        let (response, mut stream) = self.begin("POST", path, &[]).await?;
        stream.send_data(body.to_string().into(), true)?;
        Ok(Answer::new(response.await?))
    }
}

/// An answer, as far as it was read.
pub struct Answer {
    /// Its status.
    pub code: u16,
    /// And its headers.
    pub headers: http::HeaderMap,
    body: RecvStream,
    read: Vec<u8>,
}

impl Answer {
    /// Of what has begun to come.
    pub fn new(response: Response<RecvStream>) -> Self {
        let (parts, body) = response.into_parts();
        Self {
            code: parts.status.as_u16(),
            headers: parts.headers,
            body,
            read: Vec::new(),
        }
    }

    /// Whether more has come.
    async fn more(&mut self) -> anyhow::Result<bool> {
        let Some(bytes) = self.body.data().await.transpose()? else {
            return Ok(false);
        };
        self.body.flow_control().release_capacity(bytes.len())?;
        self.read.extend_from_slice(&bytes);
        Ok(true)
    }

    /// All of its body.
    pub async fn bytes(mut self) -> anyhow::Result<Vec<u8>> {
        while self.more().await? {}
        Ok(self.read)
    }

    /// Likewise, as JSON.
    pub async fn json(self) -> anyhow::Result<Value> {
        Ok(serde_json::from_slice(&self.bytes().await?)?)
    }

    /// The next event of a watch, which must have one.
    pub async fn event(&mut self) -> anyhow::Result<Value> {
        serde_json::from_slice(&self.line().await?).context("an event is JSON")
    }

    /// Likewise, as it came.
    pub async fn line(&mut self) -> anyhow::Result<Vec<u8>> {
        let mut seen = 0;
        loop {
            if let Some(end) = self.read[seen..].iter().position(|byte| *byte == b'\n') {
                let rest = self.read.split_off(seen + end + 1);
                return Ok(std::mem::replace(&mut self.read, rest));
            }
            seen = self.read.len();
            ensure!(self.more().await?, "the watch has ended");
        }
    }
}
