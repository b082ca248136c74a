//! The port of the Kubernetes API. The crate `kube-api` translates the requests; this module provides the connections, the certificate and
//! the process state.
//!
//! The port also serves gRPC, because `kubernetes.default` pointed to the gRPC port at earlier schema levels.

use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use base::error_chain;
use futures_util::StreamExt;
use http::Request;
use http::header::CONTENT_TYPE;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use kube_api::{ByteCharge, Channel, KubeEndpoint};
use model::crd::Definitions;
use proto::Feature;
use rpc::tls::Corked;
use state::kinds::services;
use state::rbac::{self, Access, RbacUser};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::either::Either;
use tonic::body::Body;
use tonic::transport::server::Connected;
use tower::ServiceExt;

use crate::api::guard::buffer_quota::BufferQuota;
use crate::clock;
use crate::raft::Node;
use crate::run::{RunError, bind, wait_for_stop};
use crate::security::account_token;
use crate::security::authorities::Authorities;
use crate::security::ca::{Authority, CaError, IssuedCertificate, Subject};
use crate::security::identity::Identity;
use crate::security::listen::{self, Connection};
use crate::security::member_certificate::{ReloadableCertificate, is_due};
use crate::security::revocations::RevocationList;
use crate::security::unix_now;

/// The offset below the API port: 7443 gives Kubernetes' usual 6443. Members derive each other's ports from it.
const PORT_OFFSET: u16 = 1000;
/// The only group of a client without credentials.
const UNAUTHENTICATED: &str = "system:unauthenticated";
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

/// Returns the Kubernetes port for an API port, or `None` if the API port is too low.
pub(crate) fn port(api: u16) -> Option<u16> {
    api.checked_sub(PORT_OFFSET).filter(|port| *port > 0)
}

/// Returns the address that pods use for the member whose API is at `address`.
pub(crate) fn address_for_pods(address: SocketAddr, level: u32) -> SocketAddr {
    match port(address.port()) {
        Some(port) if Feature::KubernetesPort.is_in(level) => SocketAddr::new(address.ip(), port),
        _ => address,
    }
}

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

struct Process {
    node: Node,
    authorities: Authorities,
    intake: BufferQuota,
}

impl kube_api::Process for Process {
    fn ready(&self) -> Result<(), String> {
        match self.node.leadership().borrow().leader {
            Some(_) => Ok(()),
            None => Err("no controller leads".to_owned()),
        }
    }

    fn now(&self) -> i64 {
        clock::now_ms() / 1000
    }

    fn definitions(&self) -> Definitions {
        self.node.local_state().definitions().clone()
    }

    fn token_issuer(&self) -> Option<kube_api::TokenIssuer> {
        Some(kube_api::TokenIssuer {
            url: account_token::issuer_url(&self.node.local_state())?,
            algorithm: account_token::ALGORITHM,
            keys: self.authorities.token_keys(),
        })
    }

    fn is_public(&self, path: &str) -> bool {
        let anonymous = RbacUser {
            name: Identity::Anonymous.to_string(),
            groups: vec![UNAUTHENTICATED.to_owned()],
            uid: String::new(),
            extra: Default::default(),
        };
        let access = Access {
            verb: "get".to_owned(),
            resource: path.to_owned(),
            ..Access::default()
        };
        rbac::authorize(&self.node.local_state(), &anonymous, &access).is_some()
    }

    fn token_seconds_max(&self) -> u32 {
        account_token::LIFETIME_SECONDS_MAX
    }

    fn is_compatibility_mode(&self) -> bool {
        self.node.local_state().is_compatibility_mode()
    }

    fn is_aggregated(&self, group: &str, version: &str) -> bool {
        crate::aggregator::find_remote(&self.node.local_state(), group, version).is_some()
    }

    fn start_charge(&self, user: &str) -> ByteCharge {
        let mut held = self.intake.start_charge(user.to_owned());
        Box::new(move |bytes| held.add(bytes))
    }
}

/// Creates the Kubernetes endpoint on top of the gRPC API.
pub(crate) fn new_endpoint(node: Node, authorities: Authorities, api: Channel) -> KubeEndpoint {
    let intake = BufferQuota::default();
    let process = Process {
        node,
        authorities,
        intake,
    };
    KubeEndpoint::new(api, process)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_use_the_kubernetes_port_from_its_schema_level() {
        let at = |port: u16| SocketAddr::from(([192, 0, 2, 1], port));
        assert_eq!(
            address_for_pods(at(7443), Feature::KubernetesPort.level()),
            at(6443)
        );
        assert_eq!(
            address_for_pods(at(7443), Feature::KubernetesPort.level() - 1),
            at(7443)
        );
        assert_eq!(
            address_for_pods(at(443), Feature::KubernetesPort.level()),
            at(443)
        );
    }
}
