//! The calls behind a node's metrics port: its serving certificate, and the authentication and authorization of its clients.

use std::net::IpAddr;

use base::error_chain;
use host::clock::unix_now;
use identity::account_token::check_for_audience;
use identity::authorities::Authorities;
use identity::principal::{Authenticated, Identity};
use identity::revocations;
use rpc::v1::{ReviewScrapeRequest, ReviewScrapeResponse};
use state::State;
use state::rbac::{self, Access, RbacUser};
use tonic::{Code, Status};

use super::{desired, dispatch, renew};

/// Signs the serving certificate of a node that calls from the address `source`.
///
/// A node reports its own address, and a certificate for a controller's address would let the node impersonate the Kubernetes endpoint. So
/// the certificate has the address only if the node calls from it.
pub(super) fn sign_serving_certificate(
    state: &State,
    authorities: &Authorities,
    (name, source): (&str, IpAddr),
    csr: &[u8],
) -> Result<String, Status> {
    let node = state.node(name);
    let node = node.ok_or_else(|| dispatch::node_deleted_error(name))?;
    let address = desired::peer(node).and_then(|peer| peer.address.parse::<IpAddr>().ok());
    let address = address.filter(|address| *address == source.to_canonical());
    // During a rotation the newest CA is cross-signed, so clients that trust either CA accept the certificate.
    let signed = authorities.newest().sign_kubelet(csr, name, address, unix_now());
    signed.map_err(|cause| Status::invalid_argument(error_chain(&cause)))
}

/// Decides whether a client may get a subresource of the calling node, as the kubelet's webhook authorizer does (Kubernetes,
/// pkg/kubelet/server/auth.go). A node cannot query any other permission.
pub(super) fn review_scrape(
    state: &State,
    authorities: &Authorities,
    node: &str,
    request: &ReviewScrapeRequest,
) -> Result<ReviewScrapeResponse, Status> {
    let sufficient: &[&str] = match request.subresource.as_str() {
        "healthz" => &["healthz", "proxy"],
        "metrics" => &["metrics"],
        "stats" => &["stats"],
        _ => {
            return Err(Status::invalid_argument(
                "the subresource must be healthz, metrics or stats",
            ));
        }
    };
    let client = match authenticate(state, authorities, request) {
        Ok(client) => client,
        Err(status) if status.code() == Code::Unauthenticated => {
            return Ok(ReviewScrapeResponse {
                refused: status.message().to_owned(),
                ..ReviewScrapeResponse::default()
            });
        }
        Err(status) => return Err(status),
    };
    let allowed = match &client.identity {
        Identity::User { name, groups } => sufficient.iter().any(|subresource| {
            let access = Access::for_object("get", model::Kind::Node, "", node).subresource(subresource);
            rbac::authorize(state, &RbacUser::authenticated(name, groups), &access).is_some()
        }),
        Identity::Member(_) | Identity::Node(_) | Identity::Anonymous => false,
    };
    Ok(ReviewScrapeResponse {
        refused: String::new(),
        user: client.identity.to_string(),
        allowed,
        life_seconds: client.not_after.saturating_sub(unix_now()),
    })
}

fn authenticate(
    state: &State,
    authorities: &Authorities,
    request: &ReviewScrapeRequest,
) -> Result<Authenticated, Status> {
    let refused = |cause: &dyn std::fmt::Display| Status::unauthenticated(cause.to_string());
    if request.certificate.is_empty() {
        let verified = authorities.verify_token(request.token.as_bytes());
        let (claims, ca) = verified.map_err(|cause| refused(&cause))?;
        check_for_audience("", &claims, &ca, state, unix_now()).map_err(|cause| refused(&cause))?;
        return Ok(claims.authenticated());
    }
    let client = Authenticated::from_certificate(&request.certificate).map_err(|cause| refused(&cause))?;
    client
        .valid_identity(unix_now())
        .map_err(|cause| refused(&cause))?;
    revocations::check(state, &client)?;
    renew::check_issuer(state, authorities, &client)?;
    Ok(client)
}
