//! An HTTP client for a Kubernetes API server. Its only method is GET.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, HOST, RETRY_AFTER, USER_AGENT};
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Empty, LengthLimitError, Limited};
use hyper_util::rt::TokioIo;
use rustls_pki_types::ServerName;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::config::{ConfigError, Connection};
use super::text;

/// The time limit for establishing a TCP connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time limit of a request. kube-apiserver aborts its own work after 60 s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(90);
/// Size limit of a response: a page of objects at etcd's limit of 1.5 MiB, in base64.
const RESPONSE_BYTES_MAX: usize = 256 << 20;
/// Most attempts of a request that the server throttles.
const ATTEMPTS_MAX: u32 = 5;
/// Upper limit on a server's `Retry-After`, in seconds.
const RETRY_SECONDS_MAX: u64 = 10;

/// A request failed.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The connection failed or timed out.
    #[error("{0}")]
    Unreachable(String),
    /// The server does not accept the credentials.
    #[error("the server does not accept the credentials; they may have expired")]
    Unauthorized,
    /// Expired credentials could not be renewed.
    #[error(transparent)]
    Refresh(ConfigError),
    /// The user lacks a permission.
    #[error("forbidden; grant `list` to the kubeconfig's user")]
    Forbidden,
    /// The server reports another error.
    #[error("the server responded with {code}: {message}")]
    Status {
        /// The HTTP status.
        code: StatusCode,
        /// The message of the `Status` object.
        message: String,
    },
    /// The response is unusable.
    #[error("unexpected response: {0}")]
    Response(String),
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

pub(super) struct Client {
    connection: Connection,
    /// `None` for plain HTTP. As in client-go, such a server receives no credentials.
    identity: Option<Identity>,
    /// The server has accepted `identity`, so a rejection means that it has expired since.
    was_accepted: bool,
}

struct Identity {
    tls: TlsConnector,
    token: Option<String>,
}

impl Identity {
    async fn load(connection: &Connection) -> Result<Option<Self>, ConfigError> {
        if connection.server.scheme_str() == Some("http") {
            return Ok(None);
        }
        let credentials = connection.credentials().await?;
        Ok(Some(Self {
            tls: Arc::new(connection.tls_config(&credentials)?).into(),
            token: credentials.token,
        }))
    }
}

impl Client {
    pub(super) async fn new(connection: Connection) -> Result<Self, ConfigError> {
        Ok(Self {
            identity: Identity::load(&connection).await?,
            connection,
            was_accepted: false,
        })
    }

    /// Returns the JSON at a path below the server's URL. It renews expired credentials, and waits if the server throttles it.
    pub(super) async fn get(&mut self, path: &str) -> Result<Value, RequestError> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            let timed_out = |_| unreachable(format!("no response within {} s", REQUEST_TIMEOUT.as_secs()));
            let response = tokio::time::timeout(REQUEST_TIMEOUT, self.send(path)).await;
            let response = response.map_err(timed_out)??;
            let body = serde_json::from_slice::<Value>(response.body());
            match response.status() {
                StatusCode::OK => {
                    self.was_accepted = true;
                    return body.map_err(|error| RequestError::Response(format!("not JSON: {error}")));
                }
                StatusCode::UNAUTHORIZED if std::mem::take(&mut self.was_accepted) => {
                    self.identity = Identity::load(&self.connection)
                        .await
                        .map_err(RequestError::Refresh)?;
                }
                StatusCode::UNAUTHORIZED => return Err(RequestError::Unauthorized),
                StatusCode::FORBIDDEN => return Err(RequestError::Forbidden),
                StatusCode::TOO_MANY_REQUESTS if attempts < ATTEMPTS_MAX => {
                    let header = response.headers().get(RETRY_AFTER);
                    let seconds: Option<u64> = header.and_then(|value| value.to_str().ok()?.parse().ok());
                    tokio::time::sleep(Duration::from_secs(seconds.unwrap_or(1).min(RETRY_SECONDS_MAX)))
                        .await;
                }
                code => {
                    let message = text(&body.unwrap_or_default(), "message").to_owned();
                    return Err(RequestError::Status { code, message });
                }
            }
        }
    }

    /// Sends one request on a new connection. A check needs about a hundred requests, so a pool would gain little.
    async fn send(&self, path: &str) -> Result<Response<Bytes>, RequestError> {
        let server = &self.connection.server;
        let mut request = Request::get(format!("{}{path}", server.path().trim_end_matches('/')))
            .header(
                HOST,
                server.authority().map_or("", |authority| authority.as_str()),
            )
            .header(ACCEPT, "application/json")
            .header(USER_AGENT, concat!("bulkhead-check/", env!("CARGO_PKG_VERSION")));
        if let Some(token) = self
            .identity
            .as_ref()
            .and_then(|identity| identity.token.as_ref())
        {
            request = request.header(AUTHORIZATION, format!("Bearer {token}"));
        }
        let request = request.body(Empty::<Bytes>::new());
        let request =
            request.map_err(|error| RequestError::Response(format!("invalid token or path: {error}")))?;
        let handshake = hyper::client::conn::http1::handshake(TokioIo::new(self.connect().await?));
        let (mut sender, connection) = handshake.await.map_err(|error| unreachable_because(&error))?;
        let exchange = async move {
            let response = sender.send_request(request).await;
            let (head, body) = response
                .map_err(|error| unreachable_because(&error))?
                .into_parts();
            match Limited::new(body, RESPONSE_BYTES_MAX).collect().await {
                Ok(body) => Ok(Response::from_parts(head, body.to_bytes())),
                Err(error) if error.is::<LengthLimitError>() => {
                    Err(RequestError::Response(error.to_string()))
                }
                Err(error) => Err(unreachable_because(&*error)),
            }
        };
        // The connection closes when `sender` is dropped, and it passes its errors to the exchange.
        tokio::join!(exchange, connection).0
    }

    async fn connect(&self) -> Result<Box<dyn Stream>, RequestError> {
        let default_port = if self.identity.is_some() { 443 } else { 80 };
        let port = self.connection.server.port_u16().unwrap_or(default_port);
        let stream = tokio::time::timeout(
            CONNECT_TIMEOUT,
            TcpStream::connect((self.connection.host(), port)),
        );
        let stream = stream
            .await
            .map_err(|_| unreachable("the connection timed out"))?;
        let stream = stream.map_err(unreachable)?;
        let Some(identity) = &self.identity else {
            return Ok(Box::new(stream));
        };
        let name = ServerName::try_from(self.connection.server_name().to_owned()).map_err(unreachable)?;
        Ok(Box::new(
            identity.tls.connect(name, stream).await.map_err(unreachable)?,
        ))
    }
}

fn unreachable(cause: impl ToString) -> RequestError {
    RequestError::Unreachable(cause.to_string())
}

/// Reports the innermost cause, because hyper's own messages omit it.
fn unreachable_because(error: &(dyn std::error::Error + 'static)) -> RequestError {
    unreachable(base::root_cause(error))
}
