//! Renews the node's certificate: at half of its lifetime, on a controller's request, or after it expired while the node was off.

use std::sync::Arc;
use std::time::Duration;

use base::error_chain;
use rpc::v1::RenewRequest;
use rpc::v1::node_client::NodeClient;
use tonic::Code;

use crate::auth::controller_link::{ControllerLink, random};
use crate::auth::identity::{IdentityError, SigningRequest};

/// How often the wall clock is checked. After a suspend or a clock step, the node has no session until the next check.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after a renewal. If the clocks differ by half a day, the new certificate is due for renewal too.
const RENEWED_PAUSE: Duration = Duration::from_secs(60);
/// The pause after a failure while the certificate is expired and no controller responds. Until a renewal succeeds the node has no
/// session, and after a power failure it may start before the controllers.
const EXPIRED_RETRY: Duration = Duration::from_secs(2);
/// The pause after a failure. A certificate stays valid for hours after its renewal is due.
const RETRY: Duration = Duration::from_secs(60);
/// Renewals that a controller requests are spread over this time: 5,000 nodes cause 170 signatures per second.
const JITTER_MAX: Duration = Duration::from_secs(30);
/// How long a controller may take to sign.
const RENEW_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
enum RenewError {
    #[error("failed to set up a channel")]
    Tls(#[from] rpc::tls::TlsError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("{}", .0.message())]
    Refused(tonic::Status),
    #[error("no answer within {} s", RENEW_TIMEOUT.as_secs())]
    Timeout,
}

impl RenewError {
    /// Whether a controller refused this certificate, so that an early retry would fail too.
    fn is_final(&self) -> bool {
        let refusals = [
            Code::Unauthenticated,
            Code::PermissionDenied,
            Code::FailedPrecondition,
        ];
        matches!(self, Self::Refused(status) if refusals.contains(&status.code()))
    }
}

/// Renews at half of each certificate's life, and when a controller asks for it, until the task is dropped.
pub(crate) async fn run(link: Arc<ControllerLink>) {
    let mut unwanted = link.watch_renewal_requests();
    let mut logged = String::new();
    loop {
        let pause = match link.identity().validity() {
            Ok(validity) => {
                let now = jiff::Timestamp::now().as_second();
                match u64::try_from(validity.renewal_time() - now) {
                    Ok(left) if left > 0 && !link.is_renewal_requested() => {
                        Duration::from_secs(left).min(CHECK_INTERVAL)
                    }
                    _ => try_renew(&link, validity.end <= now, &mut logged).await,
                }
            }
            Err(reason) => {
                tracing::error!(reason, "the node's certificate is not readable");
                RETRY
            }
        };
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            // A CA rotation requests a renewal from all nodes at once.
            Ok(()) = unwanted.changed() => tokio::time::sleep(random_fraction_of(JITTER_MAX)).await,
        }
    }
}

/// Returns a random fraction of `time`.
fn random_fraction_of(time: Duration) -> Duration {
    time.mul_f64(f64::from(random()) / f64::from(u32::MAX))
}

/// Tries one renewal and returns the pause before the next check. `logged` is the last cause that was logged.
async fn try_renew(link: &ControllerLink, expired: bool, logged: &mut String) -> Duration {
    let Err(error) = renew(link).await else {
        tracing::info!("the node's certificate is renewed");
        logged.clear();
        return RENEWED_PAUSE;
    };
    let cause = error_chain(&error);
    let retry = if !expired {
        tracing::warn!(cause, "failed to renew the node's certificate; trying again");
        RETRY
    } else if error.is_final() {
        let name = link.identity().name;
        tracing::error!(
            cause,
            "the node's certificate has expired; join again with a token from `ctl token create --name {name}`"
        );
        RETRY
    } else {
        if *logged != cause {
            tracing::warn!(
                cause,
                "failed to renew the node's expired certificate; trying again"
            );
            *logged = cause;
        }
        EXPIRED_RETRY
    };
    // After an outage all nodes retry at once, so each pause is random.
    retry / 2 + random_fraction_of(retry)
}

async fn renew(link: &ControllerLink) -> Result<(), RenewError> {
    let request = SigningRequest::new()?;
    let mut client = NodeClient::new(link.channel(random() as usize)?);
    let call = client.renew(RenewRequest {
        csr: request.csr.clone(),
    });
    let answer = tokio::time::timeout(RENEW_TIMEOUT, call).await;
    let answer = answer
        .map_err(|_| RenewError::Timeout)?
        .map_err(RenewError::Refused)?;
    let answer = answer.into_inner();
    link.update(|identity| {
        identity.certificate = answer.certificate;
        identity.ca = answer.ca;
        identity.key = request.key;
        if !answer.endpoints.is_empty() {
            identity.endpoints = answer.endpoints;
        }
    })?;
    Ok(())
}
