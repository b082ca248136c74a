//! Test fixtures: a registry in this process, and a node that pulls from it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::{fs, io};

use base::error_chain;
use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use http::{HeaderMap, Method, Request, Response};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};

use super::{Credentials, Digest, Image, PullError, Registries, Store};

/// A response of the server.
pub(super) struct Reply {
    pub status: u16,
    pub headers: Vec<(&'static str, String)>,
    pub body: Vec<u8>,
    /// Closes the connection after this many bytes of the body.
    pub disconnect_after: Option<usize>,
    pub endless: bool,
}

impl Reply {
    pub(super) fn new(status: u16, body: impl Into<Vec<u8>>) -> Self {
        Self {
            status,
            headers: Vec::new(),
            body: body.into(),
            disconnect_after: None,
            endless: false,
        }
    }

    pub(super) fn with_header(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }
}

/// A request that the server received.
pub(super) struct ReceivedRequest {
    /// `GET /v2/x/blobs/sha256:...`
    pub line: String,
    pub headers: HeaderMap,
    pub body: String,
}

impl ReceivedRequest {
    pub(super) fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }
}

pub(super) type Handler = Box<dyn Fn(&ReceivedRequest) -> Reply + Send + Sync>;

/// A plain HTTP server on loopback. It stops with the test's runtime.
pub(super) struct Server {
    pub host: String,
    received: Arc<Mutex<Vec<String>>>,
}

impl Server {
    pub(super) async fn start(handler: Handler) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let host = listener.local_addr().unwrap().to_string();
        let received: Arc<Mutex<Vec<String>>> = Arc::default();
        let (handler, log) = (Arc::new(handler), Arc::clone(&received));
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (handler, log) = (Arc::clone(&handler), Arc::clone(&log));
                let service = service_fn(move |request| {
                    let (handler, log) = (Arc::clone(&handler), Arc::clone(&log));
                    async move { Ok::<_, io::Error>(handle_request(request, &handler, &log).await) }
                });
                let connection = hyper::server::conn::http1::Builder::new();
                // Ignore connection errors: some tests deliberately disconnect or attempt TLS.
                tokio::spawn(connection.serve_connection(TokioIo::new(stream), service));
            }
        });
        Self { host, received }
    }

    pub(super) fn received(&self) -> Vec<String> {
        std::mem::take(&mut self.received.lock().unwrap())
    }
}

type Body = StreamBody<stream::BoxStream<'static, io::Result<Frame<Bytes>>>>;

async fn handle_request(
    request: Request<Incoming>,
    handler: &Handler,
    log: &Mutex<Vec<String>>,
) -> Response<Body> {
    let (parts, body) = request.into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    let received = ReceivedRequest {
        line: format!("{} {}", parts.method, parts.uri),
        headers: parts.headers,
        body: String::from_utf8(body.to_vec()).unwrap(),
    };
    let range = received.header("range");
    log.lock()
        .unwrap()
        .push(format!("{} {range}", received.line).trim().to_owned());
    let reply = handler(&received);
    let mut response = Response::builder().status(reply.status);
    for (name, value) in &reply.headers {
        response = response.header(*name, value);
    }
    let parts: Vec<io::Result<Frame<Bytes>>> = match reply.disconnect_after {
        Some(at) => vec![
            Ok(Frame::data(reply.body[..at].to_vec().into())),
            Err(io::ErrorKind::BrokenPipe.into()),
        ],
        None if parts.method == Method::HEAD || reply.body.is_empty() => Vec::new(),
        None => vec![Ok(Frame::data(reply.body.into()))],
    };
    let body = match reply.endless {
        true => stream::repeat_with(|| Ok(Frame::data(Bytes::from_static(&[b' '; 64 << 10])))).boxed(),
        // Yield between parts, so that the server flushes the data before the connection breaks.
        false => stream::iter(parts)
            .then(|part| async {
                tokio::task::yield_now().await;
                part
            })
            .boxed(),
    };
    response.body(StreamBody::new(body)).unwrap()
}

pub(super) fn build_tar(files: &[(&str, &[u8])]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for (path, content) in files {
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(1);
        header.set_size(content.len() as u64);
        builder.append_data(&mut header, path, *content).unwrap();
    }
    builder.into_inner().unwrap()
}

/// The content of a registry, keyed by `manifests/TAG`, `manifests/DIGEST` and `blobs/DIGEST`.
#[derive(Clone, Default)]
pub(super) struct Content(pub BTreeMap<String, Vec<u8>>);

impl Content {
    pub(super) fn add(&mut self, kind: &str, bytes: Vec<u8>) -> Value {
        let digest = Digest::sha256(&bytes).to_string();
        let descriptor = json!({"digest": digest, "size": bytes.len()});
        self.0.insert(format!("{kind}/{digest}"), bytes);
        descriptor
    }

    /// Adds an image with these layers and returns the descriptor of its manifest.
    pub(super) fn image(&mut self, layers: &[Vec<u8>]) -> Value {
        let diff_ids: Vec<Digest> = layers.iter().map(|layer| Digest::sha256(layer)).collect();
        let config = json!({"architecture": base::ARCHITECTURE, "os": "linux", "config": {}, "rootfs": {"diff_ids": diff_ids}});
        let config = self.add("blobs", config.to_string().into_bytes());
        let layers: Vec<Value> = layers
            .iter()
            .map(|layer| self.add("blobs", layer.clone()))
            .collect();
        let manifest = json!({"schemaVersion": 2, "config": config, "layers": layers});
        self.add("manifests", manifest.to_string().into_bytes())
    }

    pub(super) fn index(&mut self, entries: &[Value]) -> Value {
        let index = json!({"schemaVersion": 2, "manifests": entries});
        self.add("manifests", index.to_string().into_bytes())
    }

    /// Points a tag at a manifest and returns the manifest's digest.
    pub(super) fn tag(&mut self, tag: &str, descriptor: &Value) -> String {
        let digest = descriptor["digest"].as_str().unwrap().to_owned();
        let manifest = self.0[&format!("manifests/{digest}")].clone();
        self.0.insert(format!("manifests/{tag}"), manifest);
        digest
    }

    /// Returns the response of a conforming registry.
    pub(super) fn reply(&self, received: &ReceivedRequest) -> Reply {
        let path = received
            .line
            .split("/v2/x/")
            .nth(1)
            .and_then(|path| path.split('?').next())
            .unwrap_or_default();
        match self.0.get(path) {
            Some(bytes) => {
                let digest = Digest::sha256(bytes).to_string();
                Reply::new(200, bytes.clone()).with_header("docker-content-digest", digest)
            }
            None => Reply::new(404, r#"{"errors":[{"code":"MANIFEST_UNKNOWN"}]}"#),
        }
    }
}

pub(super) struct TestNode {
    pub dir: tempfile::TempDir,
    pub store: Arc<Store>,
    pub registries: Registries,
}

impl TestNode {
    pub(super) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = Arc::new(Store::open(&dir.path().join("images")).unwrap());
        let registries = Registries {
            dir: dir.path().to_owned(),
        };
        Self {
            dir,
            store,
            registries,
        }
    }

    pub(super) fn write_logins(&self, logins: Value) {
        fs::write(
            self.dir.path().join("config.json"),
            json!({"auths": logins}).to_string(),
        )
        .unwrap();
    }

    pub(super) async fn pull(&self, server: &Server) -> Result<Image, PullError> {
        self.pull_with(server, &Credentials::default()).await
    }

    pub(super) async fn pull_with(
        &self,
        server: &Server,
        credentials: &Credentials,
    ) -> Result<Image, PullError> {
        let reference = format!("{}/x", server.host);
        self.store.pull(&reference, &self.registries, credentials).await
    }

    pub(super) async fn pull_error(&self, server: &Server) -> String {
        error_chain(&self.pull(server).await.unwrap_err())
    }
}

/// Returns registry content in which the tag `latest` is an image with these layers.
pub(super) fn content_with_layers(layers: &[Vec<u8>]) -> Content {
    let mut content = Content::default();
    let image = content.image(layers);
    content.tag("latest", &image);
    content
}
