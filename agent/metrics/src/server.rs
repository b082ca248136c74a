//! The server of the kubelet's port: `bulkhead-agent metrics`.
//!
//! It parses TLS and HTTP from the network, so it has no privileges, no files and no access to the controllers. The agent accepts each
//! connection, authorizes each request and produces each response. An attacker who controls this process therefore gets only this node's
//! metrics, the serving key, and the tokens of later clients.

use std::error::Error;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use agent_process::{Confinement, frame};
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::header::{ACCEPT_ENCODING, AUTHORIZATION, CONTENT_ENCODING, CONTENT_TYPE};
use http::request::Parts;
use http::{HeaderName, Method, StatusCode};
use http_body_util::Full;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use rpc::tls::ServerConfigs;
use rustls::ServerConfig;
use rustls::crypto::CryptoProvider;
use rustls::server::Acceptor;
use rustls::server::WebPkiClientVerifier;
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::Mutex;
use tokio::time::timeout;
use tokio_rustls::LazyConfigAcceptor;

use crate::protocol::{self, Credentials, REQUEST_BYTES_MAX, RESPONSE_BYTES_MAX, Request, Response};

/// The server uses only the sockets that the agent passes to it.
const CONFINEMENT: Confinement = Confinement {
    user: 65_522,
    capabilities: 0,
    mounts: &[],
    syscalls: &[],
    oom_score_adj: Some(0),
};
/// The time limit for a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connection may wait for its next request, as in the kubelet.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// The size limit of a request head. A token has about a kilobyte.
const HEAD_BYTES_MAX: usize = 16 << 10;

type ConnectionError = Box<dyn Error + Send + Sync>;

/// Serves the connections that the agent passes over standard input, until the agent closes that socket.
pub async fn serve() -> io::Result<()> {
    let control = unix_stream(agent_process::control_socket()?)?;
    CONFINEMENT.enter().map_err(io::Error::other)?;
    while let Some((_, sockets)) = frame::unless_closed(frame::receive_tag(&control).await)? {
        let [client, channel] = frame::descriptor_pair(sockets)?;
        tokio::spawn(async move {
            if let Err(cause) = serve_connection(client, channel).await {
                tracing::debug!(%cause, "a connection to the kubelet's port failed");
            }
        });
    }
    Ok(())
}

fn unix_stream(socket: OwnedFd) -> io::Result<UnixStream> {
    let socket = std::os::unix::net::UnixStream::from(socket);
    socket.set_nonblocking(true)?;
    UnixStream::from_std(socket)
}

async fn serve_connection(client: OwnedFd, channel: OwnedFd) -> Result<(), ConnectionError> {
    let client = TcpStream::from_std(client.into())?; // the agent accepted it as non-blocking
    client.set_nodelay(true)?;
    let mut channel = unix_stream(channel)?;
    let credentials = frame::receive(&mut channel, REQUEST_BYTES_MAX).await?;
    let configs = ServerConfigs::new(|provider| tls_config(&credentials, provider))?;
    let handshake = async {
        let start = LazyConfigAcceptor::new(Acceptor::default(), client).await?;
        let config = configs.select(&start.client_hello()).clone();
        start.into_stream(config).await
    };
    let client = timeout(HANDSHAKE_TIMEOUT, handshake).await??;
    let chain = client.get_ref().1.peer_certificates().unwrap_or_default();
    let certificate = chain.first().map(|leaf| leaf.to_vec()).unwrap_or_default();
    // HTTP/1.1 has one request at a time, so the lock is never contended.
    let channel = Arc::new(Mutex::new(channel));
    let service = service_fn(move |request: http::Request<hyper::body::Incoming>| {
        let (channel, certificate, head) = (channel.clone(), certificate.clone(), request.into_parts().0);
        async move { respond(&head, certificate, &mut *channel.lock().await).await }
    });
    hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .max_buf_size(HEAD_BYTES_MAX)
        .serve_connection(TokioIo::new(client), service)
        .await?;
    Ok(())
}

fn tls_config(
    credentials: &Credentials,
    provider: Arc<CryptoProvider>,
) -> Result<ServerConfig, ConnectionError> {
    let roots = Arc::new(rpc::tls::roots(&credentials.ca)?);
    let clients = WebPkiClientVerifier::builder_with_provider(roots, provider.clone());
    let chain = rpc::tls::certificates(&credentials.certificate, "serving certificate")?;
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(clients.allow_unauthenticated().build()?)
        .with_single_cert(chain, rpc::tls::private_key(&credentials.key)?)?;
    config.send_tls13_tickets = 0; // each connection has its own configuration, so no session can be resumed
    Ok(config)
}

async fn respond(
    head: &Parts,
    certificate: Vec<u8>,
    agent: &mut UnixStream,
) -> io::Result<http::Response<Full<Bytes>>> {
    // hyper omits the body of a response to HEAD.
    let response = if [Method::GET, Method::HEAD].contains(&head.method) {
        let target = head.uri.path_and_query().map_or("", |target| target.as_str());
        let request = Request {
            target: target.to_owned(),
            token: bearer_token(header(head, &AUTHORIZATION)).to_owned(),
            certificate,
        };
        protocol::send(agent, request).await?;
        frame::receive(agent, RESPONSE_BYTES_MAX).await?
    } else {
        Response::error(StatusCode::METHOD_NOT_ALLOWED, "only GET and HEAD are allowed")
    };
    let mut builder = http::Response::builder()
        .status(u16::try_from(response.status).map_err(io::Error::other)?)
        .header(CONTENT_TYPE, response.content_type);
    let mut body = response.body.into_bytes();
    if header(head, &ACCEPT_ENCODING)
        .split(',')
        .any(|coding| coding.trim() == "gzip")
    {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(&body)?;
        body = encoder.finish()?;
        builder = builder.header(CONTENT_ENCODING, "gzip");
    }
    builder
        .body(Full::new(Bytes::from(body)))
        .map_err(io::Error::other)
}

fn header<'a>(head: &'a Parts, name: &HeaderName) -> &'a str {
    let value = head.headers.get(name);
    value.and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// Returns the token of an `Authorization` header (RFC 6750, section 2.1), or an empty string.
fn bearer_token(authorization: &str) -> &str {
    match authorization.split_once(' ') {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("Bearer") => token.trim(),
        _ => "",
    }
}
