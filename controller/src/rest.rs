//! The port of the Kubernetes API. The crate `kube-api` translates the requests; this module provides the connections and the certificate.
//!
//! The port also serves gRPC, because `kubernetes.default` pointed to the gRPC port at earlier schema levels.

use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use api::kubernetes::new_endpoint;
use base::error_chain;
use futures_util::StreamExt;
use host::clock::unix_now;
use host::wait_for_stop;
use http::Request;
use http::header::CONTENT_TYPE;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use identity::account_token;
use identity::authorities::Authorities;
use identity::ca::{Authority, CaError, IssuedCertificate, Subject};
use identity::listen::{self, Connection};
use identity::member_certificate::{ReloadableCertificate, is_due};
use identity::revocations::RevocationList;
use kube_api::{Channel, KubeEndpoint};
use raft::Node;
use rpc::tls::Corked;
use state::kinds::services;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::either::Either;
use tonic::body::Body;
use tonic::transport::server::Connected;
use tower::ServiceExt;

use crate::run::{RunError, bind};

/// The connection limit. It is separate from the API port's limit, so dashboards cannot lock agents out.
const CONNECTIONS_MAX: usize = 4096;
/// Concurrent requests on one connection.
const STREAMS_MAX: u32 = 256;
/// The size limit of an HTTP/1.1 request head; the path of an exec contains its command. HTTP/2 allows 16 KiB, as on the API port.
const HEAD_BYTES_MAX: usize = 128 << 10;
/// An idle connection is closed after this time. Clients close theirs earlier.
const IDLE_TIMEOUT: Duration = Duration::from_secs(180);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between attempts to bind the port, which another program may have taken first.
const BIND_PAUSE: Duration = Duration::from_secs(10);
/// How often the certificate is checked for renewal.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The dependencies of the Kubernetes endpoint.
pub(crate) struct RestServer {
    pub(crate) node: Node,
    pub(crate) authorities: Authorities,
    /// The subject of this member's certificate.
    pub(crate) subject: Subject,
    /// The gRPC API, including its authentication and authorization.
    pub(crate) api: Channel,
    pub(crate) metrics: crate::metrics::Sources,
}

impl RestServer {
    /// Serves requests until this member stops.
    pub(crate) async fn serve(
        self,
        address: SocketAddr,
        stopped: watch::Receiver<bool>,
    ) -> Result<(), RunError> {
        let mut stop = pin!(wait_for_stop(stopped.clone()));
        let mut is_logged = false;
        let listener = loop {
            match bind(address).await {
                Ok(listener) => break listener,
                // A failure to bind is not fatal, because the cluster works without this port.
                Err(cause) if !is_logged => {
                    is_logged = true;
                    let cause = error_chain(&cause);
                    tracing::error!(
                        cause,
                        "cannot bind the Kubernetes API port, so kubectl cannot use this controller; retrying"
                    );
                }
                Err(_) => {}
            }
            tokio::select! {
                () = &mut stop => return Ok(()),
                () = tokio::time::sleep(BIND_PAUSE) => {}
            }
        };
        // A rotation can finish within one check interval, and clients then no longer trust the old CA.
        let mut trusted = self.authorities.trust().changes();
        let mut certificate =
            Certificate::new(&self).map_err(|cause| RunError::TaskFailed(cause.to_string()))?;
        let tls = certificate.live.kubernetes_tls(self.authorities.trust())?;
        let revoked = RevocationList::new(self.node.revocations());
        let mut incoming = listen::accept(listener, tls, CONNECTIONS_MAX, revoked);
        let sources = self.metrics.clone();
        let endpoint = new_endpoint(self.node.clone(), self.authorities.clone(), self.api.clone())
            .with_metrics(move || sources.for_kubernetes_endpoint());
        let mut connections = JoinSet::new();
        let mut renewal_check = tokio::time::interval(RENEWAL_CHECK_INTERVAL);
        loop {
            tokio::select! {
                () = &mut stop => break,
                _ = renewal_check.tick() => certificate.renew_if_needed(&self),
                () = trusted.changed() => certificate.renew_if_needed(&self),
                connection = incoming.next() => match connection {
                    Some(Ok(connection)) => {
                        let answering = serve_connection(connection, endpoint.clone(), self.api.clone(), stopped.clone());
                        connections.spawn(answering);
                    }
                    Some(Err(cause)) => tracing::debug!(%cause, "cannot accept a connection"),
                    None => return Err(RunError::TaskFailed("the Kubernetes API listener stopped".to_owned())),
                },
                Some(ended) = connections.join_next() => if let Err(cause) = ended {
                    tracing::error!(%cause, "a Kubernetes API connection task failed");
                },
            }
        }
        drop(incoming);
        while connections.join_next().await.is_some() {}
        Ok(())
    }
}

async fn serve_connection(
    connection: Connection,
    endpoint: KubeEndpoint,
    api: Channel,
    stopped: watch::Receiver<bool>,
) {
    let caller = connection.connect_info();
    let service = service_fn(move |request: Request<Incoming>| {
        let (endpoint, api, caller) = (endpoint.clone(), api.clone(), caller.clone());
        async move {
            let mut request = request.map(Body::new);
            request.extensions_mut().insert(caller);
            let media_type = request.headers().get(CONTENT_TYPE);
            match media_type.is_some_and(|it| it.as_bytes().starts_with(b"application/grpc")) {
                true => api.oneshot(request).await,
                false => Ok::<_, Infallible>(endpoint.serve(request).await),
            }
        }
    });
    let mut server = auto::Builder::new(TokioExecutor::new());
    server
        .http1()
        .timer(TokioTimer::new())
        .max_buf_size(HEAD_BYTES_MAX)
        // Without vectored writes, hyper copies each response and drops the original buffer, which the limit for unread responses tracks.
        .writev(true)
        .header_read_timeout(IDLE_TIMEOUT);
    server
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .max_concurrent_streams(STREAMS_MAX);
    let connection = match connection.is_http2() {
        true => Either::Left(Corked::new(connection)),
        false => Either::Right(connection),
    };
    let mut serving = pin!(server.serve_connection_with_upgrades(TokioIo::new(connection), service));
    let served = tokio::select! {
        served = serving.as_mut() => served,
        () = wait_for_stop(stopped) => {
            serving.as_mut().graceful_shutdown();
            serving.await
        }
    };
    if let Err(cause) = served {
        tracing::debug!(%cause, "a Kubernetes API connection closed with an error");
    }
}

/// A member certificate that also has the names and the address of the `kubernetes` Service, and the pool addresses of the control plane.
/// The addresses depend on the replicated state, which a joining member does not have yet.
struct Certificate {
    live: ReloadableCertificate,
    inputs: CertificateInputs,
}

struct CertificateInputs {
    authority: Arc<Authority>,
    addresses: Vec<Ipv4Addr>,
    issued_at: u64,
}

impl Certificate {
    fn new(rest: &RestServer) -> Result<Self, CertificateError> {
        let (shown, issued) = issue(rest)?;
        let live = ReloadableCertificate::new(&issued)?;
        Ok(Self { live, inputs: shown })
    }

    /// Renews the certificate if it is due, or if the CA or the addresses have changed.
    fn renew_if_needed(&mut self, rest: &RestServer) {
        let CertificateInputs {
            authority,
            addresses,
            issued_at: made,
        } = &self.inputs;
        let same_authority = Arc::ptr_eq(authority, &rest.authorities.newest());
        if same_authority && *addresses == service_addresses(&rest.node) && !is_due(*made, unix_now()) {
            return;
        }
        let renewed = issue(rest).and_then(|(inputs, issued)| {
            self.live.replace(&issued)?;
            Ok(inputs)
        });
        match renewed {
            Ok(inputs) => self.inputs = inputs,
            Err(cause) => {
                tracing::error!(%cause, "failed to renew the certificate of Kubernetes' API; trying again")
            }
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum CertificateError {
    #[error(transparent)]
    Issue(#[from] CaError),
    #[error(transparent)]
    Tls(#[from] rpc::tls::TlsError),
}

fn issue(rest: &RestServer) -> Result<(CertificateInputs, IssuedCertificate), CertificateError> {
    let (authority, addresses, made) = (
        rest.authorities.newest(),
        service_addresses(&rest.node),
        unix_now(),
    );
    let mut subject = rest.subject.clone();
    if let Subject::Member { hosts, .. } = &mut subject {
        hosts.extend(addresses.iter().map(ToString::to_string));
        hosts.extend(account_token::issuer_host(&rest.node.local_state()));
        hosts.extend(["", ".default", ".default.svc"].map(|end| format!("{}{end}", services::KUBERNETES)));
    }
    let issued = authority.issue(&subject, made)?;
    let inputs = CertificateInputs {
        authority,
        addresses,
        issued_at: made,
    };
    Ok((inputs, issued))
}

/// The pool addresses of the control plane, and the address of `kubernetes.default`.
fn service_addresses(node: &Node) -> Vec<Ipv4Addr> {
    let state = node.local_state();
    let mut addresses = state.control_plane_addresses();
    addresses.extend(state.settings().and_then(services::kubernetes_address));
    addresses
}
