//! The aggregation layer: the API groups that APIServices delegate to servers in pods.
//!
//! Every member proxies requests (`api`) and caches the servers' discovery documents (`discovery`). The leader (`leader`) maintains
//! the built-in objects (`objects`), checks each server's availability, and deletes a server's objects in a terminating namespace.
//! A server authenticates the controller by its front-proxy certificate (`front_proxy`), and then trusts the user named in the headers.

mod discovery;
mod front_proxy;
mod leader;
mod objects;
mod server_monitor;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT, HOST};
use http::{HeaderMap, HeaderValue, Method, Request, Response};
use identity::authorities::Authorities;
use model::Kind;
use model::kinds::api_service;
use nodes::tunnel::{Port, Purpose, Route, SimulatedResponse, Tls, Trust, Tunnel, TunnelError};
use proto::v1::ApiService;
use raft::Node;
use state::State;
use state::key::ObjectKey;
use state::rbac::RbacUser;

use discovery::DiscoveryCache;
use front_proxy::ClientCertificate;

const USER_HEADER: &str = "X-Remote-User";
const GROUP_HEADER: &str = "X-Remote-Group";
/// The user of the controller's own requests, as in Kubernetes (kube-aggregator, pkg/controllers/status).
const AGGREGATOR_USER: &str = "system:kube-aggregator";
/// Servers allow this group everything without asking the cluster. In Bulkhead's own API, the group has no permissions.
const AGGREGATOR_GROUP: &str = "system:masters";
/// The time limit of the controller's own requests, as in Kubernetes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The size limit of a response to them. A custom metrics adapter lists thousands of metrics as resources.
const RESPONSE_BYTES_MAX: usize = 4 << 20;
/// The time limit of a request for a metric: the default `--request-timeout` of kube-apiserver.
const METRIC_TIMEOUT: Duration = Duration::from_secs(60);

/// A member's client for aggregated APIs. Clones share their caches.
#[derive(Clone)]
pub struct Aggregator {
    node: Node,
    tunnel: Tunnel,
    authorities: Authorities,
    certificate: Arc<ClientCertificate>,
    documents: Arc<DiscoveryCache>,
}

/// The simulation's hook that responds in place of an aggregated API's server.
pub type SimulatedServer = for<'a> fn(&'a Tls, &'a Request<Bytes>) -> SimulatedResponse<'a>;

impl Aggregator {
    /// Creates a client for the servers of aggregated APIs.
    pub fn new(node: Node, tunnel: Tunnel, authorities: Authorities) -> Self {
        Self {
            node,
            tunnel,
            authorities,
            certificate: Arc::default(),
            documents: Arc::default(),
        }
    }

    /// Returns the route to an API's server and the TLS settings, which include the front-proxy certificate.
    pub fn connection_settings(&self, api: &ApiService) -> Result<(Route, Tls), TunnelError> {
        let (Some(spec), Some(service)) = (&api.spec, api_service::service(api)) else {
            return Err(TunnelError::Invalid("the APIService has no Service".to_owned()));
        };
        let route = Route::Service {
            namespace: service.namespace.clone(),
            name: service.name.clone(),
            port: Port::Number(api_service::port(service)),
        };
        let authority = self.authorities.issuing(self.node.local_state().ca_rotation());
        let identity = self.certificate.current(&authority).map_err(|cause| {
            TunnelError::Request(format!("cannot issue the front-proxy certificate: {cause}"))
        })?;
        let tls = Tls {
            server_name: format!("{}.{}.svc", service.name, service.namespace),
            trust: match spec.insecure_skip_tls_verify {
                true => Trust::Any,
                false => Trust::from_bundle(&spec.ca_bundle),
            },
            identity: Some(identity),
        };
        Ok((route, tls))
    }

    /// Sends one of the controller's own requests. `path` follows `/apis/GROUP/VERSION`.
    pub(crate) async fn request(
        &self,
        api: &ApiService,
        method: Method,
        path: &str,
    ) -> Result<Response<Bytes>, TunnelError> {
        self.request_from(api, None, method, path, REQUEST_TIMEOUT).await
    }

    /// Like `Self::request`, for the value of a metric.
    pub async fn get_metric(&self, api: &ApiService, path: &str) -> Result<Response<Bytes>, TunnelError> {
        self.request_from(api, None, Method::GET, path, METRIC_TIMEOUT)
            .await
    }

    /// Like `Self::request`. `replica` selects one pod of the server.
    async fn request_from(
        &self,
        api: &ApiService,
        replica: Option<&Route>,
        method: Method,
        path: &str,
        timeout: Duration,
    ) -> Result<Response<Bytes>, TunnelError> {
        let (route, tls) = self.connection_settings(api)?;
        let request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", root_path(api)))
            .header(HOST, &tls.server_name)
            .header(ACCEPT, "application/json")
            .header(USER_HEADER, AGGREGATOR_USER)
            .header(GROUP_HEADER, AGGREGATOR_GROUP)
            .body(Bytes::new());
        let request = request.map_err(|cause| TunnelError::Invalid(cause.to_string()))?;
        let sending = async {
            let _permit = self.tunnel.admit(Purpose::Aggregator, &route.to_string()).await?;
            if let Some(respond) = host::simulation::hook::<SimulatedServer>()
                && let Some(response) = respond(&tls, &request).await
            {
                return response;
            }
            self.tunnel
                .fetch(replica.unwrap_or(&route), &tls, request, RESPONSE_BYTES_MAX)
                .await
        };
        let late = |_| TunnelError::Request(format!("no response within {} s", timeout.as_secs()));
        tokio::time::timeout(timeout, sending).await.map_err(late)?
    }
}

/// Returns the APIService of a group version if a pod serves it.
pub fn find_remote<'a>(state: &'a State, group: &str, version: &str) -> Option<&'a ApiService> {
    let key = ObjectKey::new(Kind::ApiService, "", &format!("{version}.{group}"));
    let api = state.records().get(&key)?.typed::<ApiService>()?;
    // The name alone is ambiguous: a path could move a part of the group into the version.
    let is_same = api.spec.as_ref().is_some_and(|spec| spec.version == version);
    api_service::service(api).filter(|_| is_same).map(|_| api)
}

/// Returns the reason if the last availability check of a server failed.
pub fn unavailability(api: &ApiService) -> Option<&str> {
    let condition = api_service::availability(api).filter(|condition| condition.status == "False");
    condition.map(|condition| condition.message.as_str())
}

/// Names the authenticated user to an aggregated API. The caller has removed the client's own headers of these names.
pub fn add_user_headers(headers: &mut HeaderMap, who: &RbacUser) -> Result<(), TunnelError> {
    let value = |text: &str| {
        HeaderValue::from_bytes(text.as_bytes())
            .map_err(|_| TunnelError::Invalid(format!("{text:?} is not valid in an HTTP header")))
    };
    headers.insert("x-remote-user", value(&who.name)?);
    for group in &who.groups {
        headers.append("x-remote-group", value(group)?);
    }
    Ok(())
}

fn all_api_services(state: &State) -> impl Iterator<Item = &ApiService> {
    let all = state.entries(Kind::ApiService, None, None);
    all.filter_map(|(_, record)| record.typed::<ApiService>())
}

fn remote_api_services(state: &State) -> impl Iterator<Item = &ApiService> {
    all_api_services(state).filter(|api| api_service::service(api).is_some())
}

fn name_of(api: &ApiService) -> &str {
    api.metadata.as_ref().map_or("", |meta| &meta.name)
}

/// Returns `/apis/GROUP/VERSION`.
fn root_path(api: &ApiService) -> String {
    let (version, group) = name_of(api).split_once('.').unwrap_or_default();
    format!("/apis/{group}/{version}")
}
