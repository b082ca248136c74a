//! The `Renew` call: a new certificate for a node. It is the only call that accepts an expired certificate.

use host::clock::{self, unix_now};
use identity::authorities::Authorities;
use identity::ca::CaError;
use identity::listen::Caller;
use identity::principal::{Authenticated, Identity};
use identity::renewal::{self, CERTIFICATE_EXPIRED, RenewalError};
use identity::revocations::{self, issuing_time};
use model::object;
use rpc::v1::RenewResponse;
use state::State;
use state::rotation::FINISHED;
use tonic::Status;

use super::{SessionContext, dispatch, node_key, read_state};
use crate::events;

/// Signs `csr` for the node that the caller's certificate names.
pub(super) async fn renew(
    context: &SessionContext,
    authorities: &Authorities,
    caller: &Caller,
    csr: &[u8],
) -> Result<RenewResponse, Status> {
    let certificate = &*caller.authenticated;
    let Identity::Node(name) = &certificate.identity else {
        let other = &certificate.identity;
        return Err(Status::permission_denied(format!("{other} is not a node")));
    };
    let state = read_state(&context.node).await?;
    revocations::check(&state, certificate)?;
    check_issuer(&state, authorities, certificate)?;
    let node = state.get(&node_key(name));
    let node = node.ok_or_else(|| dispatch::node_deleted_error(name))?;
    let (uid, now) = (&object::meta(&node).uid, unix_now());
    if now > certificate.not_after {
        if let Err(refusal) = renewal::check_expired(certificate, uid, authorities.renewal_window(), now) {
            if matches!(refusal, RenewalError::TooLate { .. }) {
                let (message, now_ms) = (refusal.to_string(), clock::now_ms());
                let event = events::about(
                    &node,
                    "Warning",
                    CERTIFICATE_EXPIRED,
                    message,
                    "node-controller",
                    now_ms,
                );
                context.events.record(vec![event]);
            }
            return Err(Status::unauthenticated(refusal.to_string()));
        }
        tracing::info!(node = name, address = %caller.address, "renewing an expired certificate");
    }
    let issued = issuing_time(&state, &certificate.identity.to_string(), now);
    let authority = authorities.issuing(state.ca_rotation());
    let signed = authority.sign_node(csr, name, uid, issued);
    let certificate = signed.map_err(|cause| match cause {
        CaError::Request(_) | CaError::RequestTooLarge { .. } | CaError::Name { .. } => {
            Status::invalid_argument(cause.to_string())
        }
        cause => {
            tracing::error!(error = %cause, node = name, "failed to sign a certificate");
            Status::internal("the certificate could not be signed")
        }
    })?;
    Ok(RenewResponse {
        certificate,
        ca: authority.certificate().to_owned(),
        endpoints: context.node.endpoints(),
    })
}

/// Refuses a certificate whose CA is retired according to the committed state. A member that was off during the rotation still trusts that
/// CA in handshakes.
pub(super) fn check_issuer(
    state: &State,
    authorities: &Authorities,
    certificate: &Authenticated,
) -> Result<(), Status> {
    let Some(rotation) = state.ca_rotation().filter(|rotation| rotation.phase == FINISHED) else {
        return Ok(());
    };
    match authorities.get(&rotation.ca) {
        Some(current) if current.name() == certificate.issuer => Ok(()),
        Some(_) => Err(Status::unauthenticated("a retired CA signed the certificate")),
        None => Err(Status::unavailable(
            "this controller does not have the cluster's current CA",
        )),
    }
}
