//! An HTTP client for a Kubernetes API server. Its only method is GET.

use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, USER_AGENT};
use http::{Method, Response, StatusCode};
use outbound::{HttpClient, HttpError, HttpRequest, RetryAfter, Routing};
use serde_json::Value;

use super::config::{ConfigError, Connection};
use super::text;

/// The time limit of a request. kube-apiserver aborts its own work after 60 s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(90);
/// Size limit of a response: a page of objects at etcd's limit of 1.5 MiB, in base64.
const RESPONSE_BYTES_MAX: u64 = 256 << 20;
/// Most attempts of a request that the server throttles.
const ATTEMPTS_MAX: u32 = 5;
/// Upper limit on a server's `Retry-After`.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);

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

pub(super) struct Client {
    connection: Connection,
    identity: Identity,
    /// The server has accepted `identity`, so a rejection means that it has expired since.
    was_accepted: bool,
}

struct Identity {
    http: HttpClient,
    token: Option<String>,
}

impl Identity {
    async fn load(connection: &Connection) -> Result<Self, ConfigError> {
        let (tls, token) = if connection.server.scheme_str() == Some("http") {
            // As in client-go, a plain HTTP server receives no credentials, and the TLS settings are not read.
            (rpc::unverified_tls::client_config(), None)
        } else {
            let credentials = connection.credentials().await?;
            (connection.tls_config(&credentials)?, credentials.token)
        };
        let mut http = HttpClient::new(tls, Routing::PreferProxy, REQUEST_TIMEOUT);
        http.server_name = Some(connection.server_name().to_owned());
        Ok(Self { http, token })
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
            let response = self.send(path).await?;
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
                    let delay = RetryAfter::parse(response.headers()).map(RetryAfter::delay);
                    tokio::time::sleep(delay.unwrap_or(Duration::from_secs(1)).min(RETRY_DELAY_MAX)).await;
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
        let request = self.build_request(path);
        let request =
            request.map_err(|error| RequestError::Response(format!("invalid token or path: {error}")))?;
        let response = self.identity.http.fetch(&request, RESPONSE_BYTES_MAX).await;
        response.map_err(|error| match error {
            HttpError::TooLong { .. } => RequestError::Response(error.to_string()),
            _ => RequestError::Unreachable(base::error_chain(&error)),
        })
    }

    fn build_request(&self, path: &str) -> Result<HttpRequest, http::Error> {
        let server = &self.connection.server;
        let (origin, prefix) = (outbound::url::origin(server), server.path().trim_end_matches('/'));
        let mut request = HttpRequest::new(Method::GET, format!("{origin}{prefix}{path}").parse()?);
        let headers = &mut request.headers;
        let agent = concat!("bulkhead-check/", env!("CARGO_PKG_VERSION"));
        headers.insert(USER_AGENT, agent.parse()?);
        headers.insert(ACCEPT, "application/json".parse()?);
        if let Some(token) = &self.identity.token {
            headers.insert(AUTHORIZATION, format!("Bearer {token}").parse()?);
        }
        Ok(request)
    }
}
