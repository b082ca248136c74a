//! The tunnel: HTTP requests from a controller to pods, through the agents' sessions.
//!
//! Admission and conversion webhooks, aggregated APIs and the `proxy` subresources all use it, and share its connection pool and its
//! limits. A controller needs no route to the pod network. It names a pod by its UID, and the pod's agent connects to the address that it
//! gave to that pod, so no status field can redirect a request. Only the `url` of a webhook is dialled directly.

mod backends;
mod limits;
mod pool;
mod stream;
mod tls;

use std::sync::Arc;
use std::time::Duration;

use base::error_chain;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use http::header::HOST;
use http::{HeaderValue, Request, Response, Uri};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::{Body as _, Incoming};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use raft::Node;
use rpc::v1::{CarryUp, Dial, carry_up, open};
use state::rbac::RbacUser;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tonic::Status;
use tonic::body::Body;

use crate::node_calls::NodeCalls;
use backends::Backend;
use limits::Limits;
pub use limits::{Permit, Purpose};
use pool::{Connection, Pool, PoolKey};
use stream::PodStream;
pub use tls::{Tls, Trust};

/// The time limit for one connection attempt, including TLS. The next endpoint is tried afterwards.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// An attempt that takes longer than this continues, but the next endpoint is tried beside it. A node that has just lost power thus does
/// not use up a webhook's timeout.
const FAILOVER_DELAY: Duration = Duration::from_secs(1);
/// The most endpoints that one request tries.
const ATTEMPTS_MAX: usize = 4;
/// The size limit of a response head, and of the read buffer of a connection.
const HEAD_BYTES_MAX: usize = 128 << 10;
const HTTPS_PORT: u16 = 443;
/// The caller that a relaying member names. It has no permissions: the relay trusts the member itself.
const RELAY_CALLER: &str = "system:tunnel";

/// The server of a webhook.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Destination {
    /// A port of a Service. Its certificate must have the name `NAME.NAMESPACE.svc`. The request's URI has the path and the query.
    Service {
        /// The object's namespace.
        namespace: String,
        /// The object's name.
        name: String,
        /// The TCP port.
        port: u16,
    },
    /// An `https` URL, which has the path. Only the query of the request's URI is used.
    Url(String),
}

/// The target of a connection.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Route {
    /// One pod.
    Pod {
        /// The object's namespace.
        namespace: String,
        /// The object's name.
        name: String,
        /// One of its ports.
        port: Port,
    },
    /// An endpoint of a Service.
    Service {
        /// The object's namespace.
        namespace: String,
        /// The object's name.
        name: String,
        /// One of its ports.
        port: Port,
    },
    /// A host that the controller dials itself.
    Host {
        /// A DNS name or an IP address.
        host: String,
        /// The TCP port.
        port: u16,
    },
}

/// A port of a pod or a Service.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Port {
    /// A TCP port.
    Number(u16),
    /// The empty name selects the unnamed port of a Service, or the first port of a pod.
    Name(String),
}

/// Why a request got no response.
#[derive(Debug, thiserror::Error)]
pub enum TunnelError {
    /// The pod or Service does not exist.
    #[error("{resource} \"{name}\" not found")]
    NotFound {
        /// The plural name of its kind.
        resource: &'static str,
        /// The object's name.
        name: String,
    },
    /// The Service lacks the port.
    #[error("no service port {port} found for service \"{service}\"")]
    NoServicePort {
        /// The Service.
        service: String,
        /// The requested name or number.
        port: String,
    },
    /// The Service has no usable endpoint.
    #[error("no endpoints available for service \"{service}\"")]
    NoEndpoints {
        /// The Service.
        service: String,
    },
    /// The destination or the request is not valid.
    #[error("{0}")]
    Invalid(String),
    /// A limit on concurrent requests is reached.
    #[error("{0}; try again later")]
    Busy(String),
    /// No connection was established.
    #[error("cannot connect to {target}: {cause}")]
    Connect {
        /// The destination.
        target: String,
        /// The reason of the failure.
        cause: String,
    },
    /// The server sent no complete response.
    #[error("the request failed: {0}")]
    Request(String),
    /// The response exceeds the caller's limit.
    #[error("the response has more than {bytes_max} bytes")]
    ResponseTooLarge {
        /// That limit.
        bytes_max: usize,
    },
}

/// The connections and limits of a member's tunnel.
#[derive(Default)]
pub(crate) struct Shared {
    pool: Pool,
    limits: Limits,
}

/// Sends HTTP requests to pods and Services. Clones share their connections and limits.
#[derive(Clone)]
pub struct Tunnel {
    node: Node,
    calls: NodeCalls,
    shared: Arc<Shared>,
}

/// The response of a simulated server, or `None` if the request must use the tunnel.
pub type SimulatedResponse<'a> = BoxFuture<'a, Option<Result<Response<Bytes>, TunnelError>>>;

impl Tunnel {
    pub(crate) fn new(node: Node, calls: NodeCalls, shared: Arc<Shared>) -> Self {
        Self { node, calls, shared }
    }

    /// Calls a webhook and returns its whole response, whatever its status. Redirects are not followed. An empty `ca_bundle` selects the
    /// system's root certificates. The caller sets the timeout by dropping the future.
    pub async fn https(
        &self,
        to: &Destination,
        ca_bundle: &[u8],
        request: Request<Bytes>,
        response_bytes_max: usize,
    ) -> Result<Response<Bytes>, TunnelError> {
        let (route, server_name, request) = address_request(to, request)?;
        let tls = Tls {
            server_name,
            trust: Trust::from_bundle(ca_bundle),
            identity: None,
        };
        let _permit = self.admit(Purpose::Webhook, &route.to_string()).await?;
        self.fetch(&route, &tls, request, response_bytes_max).await
    }

    /// Waits until one more request of this purpose may start. `share` names the user or the server whose requests are counted together.
    pub async fn admit(&self, purpose: Purpose, share: &str) -> Result<Permit, TunnelError> {
        self.shared.limits.admit(purpose, share, None).await
    }

    /// Like [`Self::admit`], for a user's request to a `proxy` subresource. It also counts against the namespace of the target.
    pub async fn admit_proxy(&self, user: &str, route: &Route) -> Result<Permit, TunnelError> {
        let namespace = match route {
            Route::Pod { namespace, .. } | Route::Service { namespace, .. } => Some(namespace.as_str()),
            Route::Host { .. } => None,
        };
        self.shared.limits.admit(Purpose::Proxy, user, namespace).await
    }

    /// Sends an idempotent request and buffers the response. The caller must hold a [`Permit`].
    pub async fn fetch(
        &self,
        route: &Route,
        tls: &Tls,
        request: Request<Bytes>,
        bytes_max: usize,
    ) -> Result<Response<Bytes>, TunnelError> {
        let (parts, body) = request.into_parts();
        let copy = || Request::from_parts(parts.clone(), Body::new(Full::new(body.clone())));
        let response = self.send_repeatable(route, Some(tls), copy).await?;
        let (head, body) = response.into_parts();
        match Limited::new(body, bytes_max).collect().await {
            Ok(body) => Ok(Response::from_parts(head, body.to_bytes())),
            Err(cause) if cause.is::<LengthLimitError>() => Err(TunnelError::ResponseTooLarge { bytes_max }),
            Err(cause) => Err(TunnelError::Request(error_chain(&*cause))),
        }
    }

    /// Streams both bodies. Only a request without an effect is ever repeated. The caller must hold a [`Permit`] until it drops the response.
    pub async fn send(
        &self,
        route: &Route,
        tls: Option<&Tls>,
        request: Request<Body>,
    ) -> Result<Response<Incoming>, TunnelError> {
        if request.method().is_safe() && request.body().is_end_stream() {
            let (parts, _) = request.into_parts();
            let copy = || Request::from_parts(parts.clone(), Body::empty());
            return self.send_repeatable(route, tls, copy).await;
        }
        let key = PoolKey::new(route, tls);
        let connection = match self.take_idle(&key) {
            Some(connection) => connection,
            None => self.connect(route, tls).await?,
        };
        self.exchange(&key, connection, request).await
    }

    /// The server may have closed an idle connection a moment ago, so a failure on a pooled connection is retried on a new one.
    async fn send_repeatable(
        &self,
        route: &Route,
        tls: Option<&Tls>,
        request: impl Fn() -> Request<Body>,
    ) -> Result<Response<Incoming>, TunnelError> {
        let key = PoolKey::new(route, tls);
        if let Some(connection) = self.take_idle(&key) {
            match self.exchange(&key, connection, request()).await {
                Ok(response) => return Ok(response),
                Err(cause) => tracing::debug!(%cause, %route, "a pooled connection failed"),
            }
        }
        let connection = self.connect(route, tls).await?;
        self.exchange(&key, connection, request()).await
    }

    /// Returns a pooled connection whose pod still serves the route.
    fn take_idle(&self, key: &PoolKey) -> Option<Connection> {
        let state = self.node.local_state();
        self.shared.pool.take(key, |backend| {
            backend.is_none_or(|backend| backends::still_serves(&state, &key.route, backend))
        })
    }

    async fn exchange(
        &self,
        key: &PoolKey,
        mut connection: Connection,
        request: Request<Body>,
    ) -> Result<Response<Incoming>, TunnelError> {
        let response = connection.sender.send_request(request).await;
        let response = response.map_err(|cause| TunnelError::Request(error_chain(&cause)))?;
        // A pooled connection would keep all further requests on a failing replica.
        if !(response.status().is_server_error() && matches!(key.route, Route::Service { .. })) {
            self.shared.pool.keep_when_ready(key.clone(), connection);
        }
        Ok(response)
    }

    async fn connect(&self, route: &Route, tls: Option<&Tls>) -> Result<Connection, TunnelError> {
        if let Route::Host { host, port } = route {
            let connecting = async {
                let stream = TcpStream::connect((host.as_str(), *port)).await;
                let stream = stream.map_err(|cause| cause.to_string())?;
                stream.set_nodelay(true).map_err(|cause| cause.to_string())?;
                start_http(stream, tls, None).await
            };
            return within_connect_timeout(route.to_string(), connecting).await;
        }
        let candidates = self.find_backends(route).await?;
        let mut candidates = candidates.into_iter().take(ATTEMPTS_MAX);
        let mut attempts = FuturesUnordered::new();
        let mut failure = None;
        loop {
            attempts.extend(candidates.next().map(|backend| self.connect_to_pod(backend, tls)));
            match tokio::time::timeout(FAILOVER_DELAY, attempts.next()).await {
                Ok(Some(Ok(connection))) => return Ok(connection),
                Ok(Some(Err(cause))) => failure = Some(cause),
                Ok(None) => {
                    let none = || TunnelError::Invalid(format!("{route} has no endpoints"));
                    return Err(failure.unwrap_or_else(none));
                }
                Err(_) => {}
            }
        }
    }

    /// Returns a route to each pod behind a route. Successive calls start with different pods.
    pub async fn pod_routes(&self, route: &Route) -> Result<Vec<Route>, TunnelError> {
        Ok(self
            .find_backends(route)
            .await?
            .iter()
            .map(Backend::route)
            .collect())
    }

    /// Returns the pods of a route, in the order in which to try them.
    async fn find_backends(&self, route: &Route) -> Result<Vec<Backend>, TunnelError> {
        let turn = self.shared.pool.next_turn();
        let stale = match backends::find(&self.node.local_state(), route, turn) {
            Ok(found) => return Ok(found),
            Err(cause) => cause,
        };
        // This member may not have applied the write that created the pod or made it ready.
        match self.node.read().await {
            Ok(state) => backends::find(&state, route, turn),
            Err(_) => Err(stale),
        }
    }

    async fn connect_to_pod(&self, backend: Backend, tls: Option<&Tls>) -> Result<Connection, TunnelError> {
        let target = backend.to_string();
        let connecting = async move {
            let stream = self.dial(&backend).await;
            let stream = stream.map_err(|status| status.message().to_owned())?;
            start_http(stream, tls, Some(backend)).await
        };
        within_connect_timeout(target, connecting).await
    }

    async fn dial(&self, backend: &Backend) -> Result<PodStream, Status> {
        let caller = RbacUser::authenticated(RELAY_CALLER, &[]);
        let dial = open::Call::Dial(Dial {
            port: backend.port.into(),
        });
        let mut call = self
            .calls
            .open(&caller, &backend.node, dial, &backend.uid)
            .await?;
        match call.up.recv().await.transpose()? {
            Some(CarryUp {
                frame: Some(carry_up::Frame::Dialed(_)),
            }) => Ok(PodStream::new(call)),
            _ => Err(Status::unavailable(format!(
                "node {} did not confirm the connection",
                backend.node
            ))),
        }
    }
}

impl std::fmt::Display for Route {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Route::Pod { namespace, name, .. } => write!(f, "pod {namespace}/{name}"),
            Route::Service { namespace, name, .. } => write!(f, "service {namespace}/{name}"),
            Route::Host { host, port } => write!(f, "{host}:{port}"),
        }
    }
}

async fn within_connect_timeout(
    target: String,
    connecting: impl Future<Output = Result<Connection, String>>,
) -> Result<Connection, TunnelError> {
    let connected = tokio::time::timeout(CONNECT_TIMEOUT, connecting).await;
    let late = |_| Err(format!("timed out after {} s", CONNECT_TIMEOUT.as_secs()));
    connected
        .unwrap_or_else(late)
        .map_err(|cause| TunnelError::Connect { target, cause })
}

trait Transport: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Transport for T {}

/// Starts TLS, if requested, and HTTP/1.1 on a connection.
async fn start_http(
    stream: impl Transport + 'static,
    tls: Option<&Tls>,
    backend: Option<Backend>,
) -> Result<Connection, String> {
    let mut stream: Box<dyn Transport> = Box::new(stream);
    if let Some(tls) = tls {
        let (connector, name) = tls.connector()?;
        let secured = connector.connect(name, stream).await;
        stream = Box::new(secured.map_err(|cause| format!("TLS handshake failed: {cause}"))?);
    }
    let handshake = http1::Builder::new()
        .max_buf_size(HEAD_BYTES_MAX)
        .handshake(TokioIo::new(stream));
    let (sender, driver) = handshake.await.map_err(|cause| cause.to_string())?;
    tokio::spawn(async move {
        if let Err(cause) = driver.with_upgrades().await {
            tracing::debug!(%cause, "a tunnel connection closed with an error");
        }
    });
    Ok(Connection { sender, backend })
}

/// Returns the route and the TLS server name of a webhook, and the request with its final path and `Host` header.
fn address_request(
    to: &Destination,
    mut request: Request<Bytes>,
) -> Result<(Route, String, Request<Bytes>), TunnelError> {
    let (route, server_name, authority, path) = match to {
        Destination::Service {
            namespace,
            name,
            port,
        } => {
            let host = format!("{name}.{namespace}.svc");
            let route = Route::Service {
                namespace: namespace.clone(),
                name: name.clone(),
                port: Port::Number(*port),
            };
            let authority = format!("{host}:{port}");
            (route, host, authority, request.uri().path().to_owned())
        }
        Destination::Url(text) => {
            let invalid = || TunnelError::Invalid(format!("`{text}` is not an https URL with a host"));
            let url: Uri = text.parse().map_err(|_| invalid())?;
            let authority = url.authority().filter(|_| url.scheme_str() == Some("https"));
            let authority = authority.filter(|authority| !authority.as_str().contains('@'));
            let authority = authority.ok_or_else(invalid)?;
            let host = authority.host().trim_matches(['[', ']']).to_owned();
            let route = Route::Host {
                host: host.clone(),
                port: authority.port_u16().unwrap_or(HTTPS_PORT),
            };
            (route, host, authority.to_string(), url.path().to_owned())
        }
    };
    let target = match request.uri().query() {
        Some(query) => format!("{path}?{query}"),
        None => path,
    };
    let invalid =
        |what: &str| TunnelError::Invalid(format!("the webhook's {what} is not valid in a request"));
    *request.uri_mut() = target.parse().map_err(|_| invalid("path"))?;
    let host = HeaderValue::try_from(authority).map_err(|_| invalid("host"))?;
    request.headers_mut().insert(HOST, host);
    Ok((route, server_name, request))
}
