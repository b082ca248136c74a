//! Aggregation: the Available condition follows a simulated server, which accepts only the published front-proxy CAs. The leader deletes
//! the server's objects in a deleted namespace, and never those in a recreated one.

use std::collections::BTreeSet;

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use identity::authorities::Authorities;
use model::Kind;
use model::kinds::api_service::{self, AUTHENTICATION_CONFIG_MAP, SYSTEM_NAMESPACE};
use nodes::tunnel::{Tls, TunnelError};
use proto::v1::{ApiService, ConfigMap};
use state::State;
use x509_parser::parse_x509_certificate;

use super::{Leaders, Scenario, find, require, with_counterparts};

pub(super) const MANIFEST: &str = "
{apiVersion: apiregistration.k8s.io/v1, kind: APIService, metadata: {name: v1.widgets.example.com},
 spec: {group: widgets.example.com, version: v1, groupPriorityMinimum: 100, versionPriority: 100,
  insecureSkipTLSVerify: true, service: {namespace: default, name: widgets}}}
---
{apiVersion: v1, kind: Namespace, metadata: {name: recreated}}
---
{apiVersion: v1, kind: Namespace, metadata: {name: removed}}
";
const DISCOVERY: &str =
    r#"{"resources": [{"name": "widgets", "namespaced": true, "verbs": ["deletecollection"]}]}"#;
const FRONT_PROXY_CAS: &str = "requestheader-client-ca-file";

#[derive(Default)]
pub(super) struct Server {
    is_stopped: bool,
    /// The front-proxy CAs, PEM.
    client_cas: String,
    /// The namespaces whose objects were deleted.
    cleaned: BTreeSet<String>,
}

/// Returns the server's response, or `None` outside the scenario.
pub(crate) async fn respond(
    tls: &Tls,
    request: &Request<Bytes>,
) -> Option<Result<Response<Bytes>, TunnelError>> {
    let (delay, response) =
        with_counterparts(|all| (all.random.millis(5, 200), all.api.execute(tls, request)))?;
    tokio::time::sleep(delay).await;
    Some(response)
}

impl Server {
    fn execute(&mut self, tls: &Tls, request: &Request<Bytes>) -> Result<Response<Bytes>, TunnelError> {
        if self.is_stopped {
            return Err(TunnelError::Request("connection refused".to_owned()));
        }
        let mut response = Response::new(Bytes::from(DISCOVERY));
        if !self.knows_issuer(&tls.identity.as_ref().expect("a client certificate").cert[0]) {
            *response.status_mut() = StatusCode::UNAUTHORIZED;
        } else if request.method() == Method::DELETE {
            self.cleaned
                .extend(request.uri().path().rsplit('/').nth(1).map(str::to_owned));
        }
        Ok(response)
    }

    /// Comparing names suffices, because the name of a front-proxy CA contains the hash of its cluster CA.
    fn knows_issuer(&self, certificate: &[u8]) -> bool {
        let (_, client) = parse_x509_certificate(certificate).expect("a valid certificate");
        let cas = rpc::tls::certificates(&self.client_cas, "CA").unwrap_or_default();
        cas.iter().any(|der| {
            parse_x509_certificate(der).is_ok_and(|(_, ca)| ca.subject().as_raw() == client.issuer().as_raw())
        })
    }
}

impl Scenario {
    /// Only the leader's memory has the namespaces that wait for the server, so this needs a stable leader.
    pub(super) async fn delete_namespaces_during_an_outage(&mut self) -> Result<(), String> {
        set_running(false);
        for name in ["recreated", "removed"] {
            self.delete(Kind::Namespace, "", name).await?;
            self.wait_until(Leaders::Stable, &|_, state| {
                require(state.namespace(name).is_none(), || {
                    format!("namespace {name} is not deleted")
                })
            })
            .await?;
        }
        self.apply("{apiVersion: v1, kind: Namespace, metadata: {name: recreated}}")
            .await?;
        set_running(true);
        // The leader cleans up in alphabetical order.
        let is_cleaned = |name: &str| with_counterparts(|all| all.api.cleaned.contains(name)) == Some(true);
        self.wait_until(Leaders::Stable, &|_, _| {
            require(is_cleaned("removed"), || {
                "a deleted namespace still has aggregated objects".to_owned()
            })
        })
        .await?;
        require(!is_cleaned("recreated"), || {
            "the aggregated objects of a recreated namespace were deleted".to_owned()
        })
    }
}

pub(super) fn set_running(is_running: bool) {
    with_counterparts(|all| all.api.is_stopped = !is_running);
}

/// Stands for the server's watch of the ConfigMap.
pub(super) fn load_client_cas(state: &State) {
    with_counterparts(|all| published(state, FRONT_PROXY_CAS).clone_into(&mut all.api.client_cas));
}

pub(super) fn check_condition(state: &State) -> Result<(), String> {
    let condition = api_service::availability(find::<ApiService>(state, "", "v1.widgets.example.com")?);
    let wanted = with_counterparts(|all| if all.api.is_stopped { "False" } else { "True" });
    require(condition.map(|it| it.status.as_str()) == wanted, || {
        format!("the APIService has the condition {condition:?}")
    })
}

pub(super) fn check_published_cas(state: &State, authorities: &Authorities) -> Result<(), String> {
    let (trusted, count) = (authorities.certificates(), |pem: &str| {
        pem.matches("-BEGIN").count()
    });
    let is_current = published(state, "client-ca-file") == trusted
        && count(published(state, FRONT_PROXY_CAS)) == count(&trusted);
    require(is_current, || {
        format!("{AUTHENTICATION_CONFIG_MAP} has outdated CAs")
    })
}

fn published<'a>(state: &'a State, key: &str) -> &'a str {
    let map = find::<ConfigMap>(state, SYSTEM_NAMESPACE, AUTHENTICATION_CONFIG_MAP).ok();
    map.and_then(|map| map.data.get(key)).map_or("", String::as_str)
}
