//! The calls to the controllers that the kubelet's port needs: its serving certificate, and a review of each client. Both are cached.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use agent_metrics::protocol::{Credentials, Request, Response};
use base::error_chain;
use http::StatusCode;
use rpc::v1::node_client::NodeClient;
use rpc::v1::{ReviewScrapeRequest, ReviewScrapeResponse, ServingCertificateRequest};
use sha2::{Digest, Sha256};
use tokio::time::{Instant, timeout};
use tonic::Status;
use tonic::transport::Channel;

use crate::auth::controller_link::{ControllerLink, random};
use crate::auth::identity::SigningRequest;

/// How long a permission is cached, and so how long it outlasts its revocation. It is the kubelet's default for tokens.
const ALLOWED_LIFETIME: Duration = Duration::from_secs(120);
/// How long a refusal is cached, and so how long a new binding takes to apply.
const REFUSED_LIFETIME: Duration = Duration::from_secs(10);
/// Cached reviews. Refusals may take half, so that invalid tokens cannot displace valid ones. Further reviews are not cached.
const REVIEWS_MAX: usize = 512;
/// The time limit for a call, including the wait for earlier calls. Prometheus' default scrape timeout is ten seconds.
const CALL_TIMEOUT: Duration = Duration::from_secs(8);

/// A hash of a credential and a subresource, so that the cache holds no tokens.
type ReviewKey = [u8; 32];

/// Authenticates the port to its clients, and authorizes them.
pub(super) struct AccessControl {
    link: Arc<ControllerLink>,
    reviews: Mutex<ReviewCache>,
    /// The serving credentials, and the node's certificate at the time when they were issued.
    serving: Mutex<Option<(Credentials, String)>>,
    /// Allows one call at a time, so that clients cannot use up the node's connections to a controller.
    turn: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct ReviewCache(BTreeMap<ReviewKey, (ReviewScrapeResponse, Instant)>);

impl AccessControl {
    pub(super) fn new(link: Arc<ControllerLink>) -> Self {
        Self {
            link,
            reviews: Mutex::default(),
            serving: Mutex::default(),
            turn: tokio::sync::Mutex::default(),
        }
    }

    /// Returns the serving credentials. They are replaced after each renewal of the node's own certificate, which has the same lifetime and
    /// is also renewed in a CA rotation.
    pub(super) async fn credentials(&self) -> Result<Credentials, Status> {
        let identity = &self.link.identity();
        let cached = || {
            let (credentials, issued_with) = lock(&self.serving).clone()?;
            (issued_with == identity.certificate).then_some(credentials)
        };
        let issue = |mut client: NodeClient<Channel>| async move {
            let SigningRequest { key, csr } = SigningRequest::new().map_err(|cause| internal(&cause))?;
            let issued = client
                .serving_certificate(ServingCertificateRequest { csr })
                .await?;
            let credentials = Credentials {
                certificate: issued.into_inner().certificate,
                key,
                ca: identity.ca.clone(),
            };
            *lock(&self.serving) = Some((credentials.clone(), identity.certificate.clone()));
            Ok(credentials)
        };
        self.call_unless_cached(cached, issue).await
    }

    /// Checks that the client may get a subresource of this node. The refusals have the kubelet's wording (Kubernetes,
    /// pkg/kubelet/server/server.go, `InstallAuthFilter`).
    pub(super) async fn authorize(&self, request: Request, subresource: &str) -> Result<(), Response> {
        if request.token.is_empty() && request.certificate.is_empty() {
            let message = "Unauthorized: send a bearer token or a client certificate";
            return Err(Response::error(StatusCode::UNAUTHORIZED, message));
        }
        let request = ReviewScrapeRequest {
            token: request.token,
            certificate: request.certificate,
            subresource: subresource.to_owned(),
        };
        let key: ReviewKey = Sha256::digest(prost::Message::encode_to_vec(&request)).into();
        let cached = || lock(&self.reviews).get(&key, Instant::now());
        let review = |mut client: NodeClient<Channel>| async move {
            let review = client.review_scrape(request).await?.into_inner();
            lock(&self.reviews).insert(key, &review, Instant::now());
            Ok(review)
        };
        let (status, message) = match self.call_unless_cached(cached, review).await {
            Ok(review) if review.allowed => return Ok(()),
            Ok(review) if !review.refused.is_empty() => (
                StatusCode::UNAUTHORIZED,
                format!("Unauthorized: {}", review.refused),
            ),
            Ok(ReviewScrapeResponse { user, .. }) => (
                StatusCode::FORBIDDEN,
                format!("Forbidden (user={user}, verb=get, resource=nodes, subresource={subresource})"),
            ),
            Err(status) => (
                StatusCode::SERVICE_UNAVAILABLE,
                format!("no controller authorized the request: {}", status.message()),
            ),
        };
        Err(Response::error(status, &message))
    }

    async fn call_unless_cached<T, F: Future<Output = Result<T, Status>>>(
        &self,
        cached: impl Fn() -> Option<T>,
        call: impl FnOnce(NodeClient<Channel>) -> F,
    ) -> Result<T, Status> {
        if let Some(value) = cached() {
            return Ok(value);
        }
        let calling = async {
            let _turn = self.turn.lock().await;
            // A scraper opens several connections at once, and the previous call may have been for the same value.
            if let Some(value) = cached() {
                return Ok(value);
            }
            let channel = self.link.channel(random() as usize);
            call(NodeClient::new(channel.map_err(|cause| internal(&cause))?)).await
        };
        let expired =
            |_| Status::deadline_exceeded(format!("no response within {} s", CALL_TIMEOUT.as_secs()));
        timeout(CALL_TIMEOUT, calling).await.map_err(expired)?
    }
}

impl ReviewCache {
    fn get(&self, key: &ReviewKey, now: Instant) -> Option<ReviewScrapeResponse> {
        let (review, expires) = self.0.get(key)?;
        (now < *expires).then(|| review.clone())
    }

    fn insert(&mut self, key: ReviewKey, review: &ReviewScrapeResponse, now: Instant) {
        self.0.retain(|_, (_, expires)| now < *expires);
        let (lifetime, most) = match review.allowed {
            true => (
                ALLOWED_LIFETIME.min(Duration::from_secs(review.life_seconds)),
                REVIEWS_MAX,
            ),
            false => (REFUSED_LIFETIME, REVIEWS_MAX / 2),
        };
        if self.0.len() < most {
            self.0.insert(key, (review.clone(), now + lifetime));
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn internal(cause: &dyn std::error::Error) -> Status {
    Status::internal(error_chain(cause))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn review(allowed: bool, life_seconds: u64) -> ReviewScrapeResponse {
        ReviewScrapeResponse {
            allowed,
            life_seconds,
            ..ReviewScrapeResponse::default()
        }
    }

    fn key(number: usize) -> ReviewKey {
        Sha256::digest(number.to_le_bytes()).into()
    }

    #[test]
    fn cached_permission_never_outlasts_its_credential() {
        let (mut cache, now) = (ReviewCache::default(), Instant::now());
        cache.insert(key(0), &review(true, 5), now);
        cache.insert(key(1), &review(true, 3_600), now);
        let is_cached = |number, after| cache.get(&key(number), now + after).is_some();
        assert!(is_cached(0, Duration::from_secs(4)) && !is_cached(0, Duration::from_secs(5)));
        assert!(is_cached(1, ALLOWED_LIFETIME / 2) && !is_cached(1, ALLOWED_LIFETIME));
    }

    #[test]
    fn flood_of_invalid_tokens_leaves_space_for_valid_ones() {
        let (mut cache, now) = (ReviewCache::default(), Instant::now());
        (0..REVIEWS_MAX).for_each(|number| cache.insert(key(number), &review(false, 0), now));
        (REVIEWS_MAX..2 * REVIEWS_MAX).for_each(|number| cache.insert(key(number), &review(true, 60), now));
        assert!(cache.get(&key(REVIEWS_MAX), now).is_some());
        assert_eq!(cache.0.len(), REVIEWS_MAX);
    }
}
