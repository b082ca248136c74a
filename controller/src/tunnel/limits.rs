//! Limits the concurrent requests through the tunnel. Each request in progress occupies one connection.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::TunnelError;

/// Concurrent requests of one purpose. Each purpose has its own limit, so that users of the proxy cannot block admission webhooks.
const REQUESTS_MAX: usize = 256;
/// Concurrent requests to one webhook server, or of one user. A slow server or a greedy user leaves three quarters to the others.
const SHARE_REQUESTS_MAX: usize = 64;
/// How long a request waits at a limit before it fails.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

/// The feature that sends a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Purpose {
    /// Admission and conversion webhooks.
    Webhook,
    /// Clients' requests to aggregated APIs.
    AggregatedApi,
    /// The controller's own requests to aggregated APIs: discovery, availability checks and namespace cleanup.
    Aggregator,
    /// The `proxy` subresources.
    Proxy,
}

/// The right to send one request. Dropping it admits the next.
pub(crate) struct Permit {
    _share: OwnedSemaphorePermit,
    _purpose: OwnedSemaphorePermit,
}

/// One semaphore for each purpose (`None`) and each share that has requests in progress.
#[derive(Default)]
pub(super) struct Limits(Mutex<HashMap<(Purpose, Option<String>), Weak<Semaphore>>>);

impl Limits {
    pub(super) async fn admit(&self, purpose: Purpose, share: &str) -> Result<Permit, TunnelError> {
        let of_share = self.semaphore(purpose, Some(share), SHARE_REQUESTS_MAX);
        let of_share = acquire(of_share).await.ok_or_else(|| {
            TunnelError::Busy(format!(
                "{share} already has {SHARE_REQUESTS_MAX} requests in progress"
            ))
        })?;
        let of_purpose = self.semaphore(purpose, None, REQUESTS_MAX);
        let of_purpose = acquire(of_purpose).await.ok_or_else(|| {
            TunnelError::Busy(format!(
                "this controller already has {REQUESTS_MAX} such requests to pods in progress"
            ))
        })?;
        Ok(Permit {
            _share: of_share,
            _purpose: of_purpose,
        })
    }

    fn semaphore(&self, purpose: Purpose, share: Option<&str>, permits: usize) -> Arc<Semaphore> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let key = (purpose, share.map(str::to_owned));
        if let Some(semaphore) = all.get(&key).and_then(Weak::upgrade) {
            return semaphore;
        }
        all.retain(|_, semaphore| semaphore.strong_count() > 0);
        let semaphore = Arc::new(Semaphore::new(permits));
        all.insert(key, Arc::downgrade(&semaphore));
        semaphore
    }
}

async fn acquire(semaphore: Arc<Semaphore>) -> Option<OwnedSemaphorePermit> {
    let acquired = tokio::time::timeout(QUEUE_TIMEOUT, semaphore.acquire_owned()).await;
    acquired.ok()?.ok()
}
