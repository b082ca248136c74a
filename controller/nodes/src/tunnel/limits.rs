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
/// Concurrent proxy requests to one namespace. A tenant can create many ServiceAccounts, and its own pods can stall their requests.
const NAMESPACE_REQUESTS_MAX: usize = 128;
/// How long a request waits at a limit before it fails.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

/// The feature that sends a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Purpose {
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
pub struct Permit {
    _share: OwnedSemaphorePermit,
    _namespace: Option<OwnedSemaphorePermit>,
    _purpose: OwnedSemaphorePermit,
}

/// The requests of one purpose that are counted together.
#[derive(PartialEq, Eq, Hash)]
enum Scope {
    All,
    Share(String),
    Namespace(String),
}

/// One semaphore for each scope that has requests in progress.
#[derive(Default)]
pub(super) struct Limits(Mutex<HashMap<(Purpose, Scope), Weak<Semaphore>>>);

impl Limits {
    pub(super) async fn admit(
        &self,
        purpose: Purpose,
        share: &str,
        namespace: Option<&str>,
    ) -> Result<Permit, TunnelError> {
        let of_share = self.semaphore(purpose, Scope::Share(share.to_owned()), SHARE_REQUESTS_MAX);
        let of_share = acquire(of_share).await.ok_or_else(|| {
            TunnelError::Busy(format!(
                "{share} already has {SHARE_REQUESTS_MAX} requests in progress"
            ))
        })?;
        let mut of_namespace = None;
        if let Some(name) = namespace {
            let semaphore =
                self.semaphore(purpose, Scope::Namespace(name.to_owned()), NAMESPACE_REQUESTS_MAX);
            of_namespace = Some(acquire(semaphore).await.ok_or_else(|| {
                TunnelError::Busy(format!(
                    "namespace {name} already has {NAMESPACE_REQUESTS_MAX} requests in progress"
                ))
            })?);
        }
        let of_purpose = self.semaphore(purpose, Scope::All, REQUESTS_MAX);
        let of_purpose = acquire(of_purpose).await.ok_or_else(|| {
            TunnelError::Busy(format!(
                "this controller already has {REQUESTS_MAX} such requests to pods in progress"
            ))
        })?;
        Ok(Permit {
            _share: of_share,
            _namespace: of_namespace,
            _purpose: of_purpose,
        })
    }

    fn semaphore(&self, purpose: Purpose, scope: Scope, permits: usize) -> Arc<Semaphore> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let key = (purpose, scope);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_limit_leaves_capacity_to_the_other_scopes() {
        let (limits, mut held) = (Limits::default(), Vec::new());
        let mut refusals = Vec::new();
        for (user, namespace) in [
            ("ann", "a"),
            ("bob", "a"),
            ("cat", "a"),
            ("cat", "b"),
            ("dan", "b"),
            ("eve", "c"),
        ] {
            refusals.push(loop {
                match limits.admit(Purpose::Proxy, user, Some(namespace)).await {
                    Ok(permit) => held.push(permit),
                    Err(refusal) => break refusal.to_string(),
                }
            });
        }
        for (refusal, limited) in
            refusals
                .iter()
                .zip(["ann", "bob", "namespace a", "cat", "dan", "this controller"])
        {
            assert!(refusal.starts_with(limited), "{refusal}");
        }
        assert_eq!(held.len(), REQUESTS_MAX);
        assert!(limits.admit(Purpose::Webhook, "ann", None).await.is_ok());
        held.pop();
        assert!(limits.admit(Purpose::Proxy, "eve", Some("c")).await.is_ok());
    }
}
