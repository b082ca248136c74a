//! Applies a controller's messages in order, concurrently with heartbeats. A slow disk or a busy ledger must not cost the node its lease.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use proto::Message;
use rpc::v1::{Desired, Welcome};
use tokio::sync::watch;
use tokio::time::Instant;

use super::{SessionError, facts};
use crate::cluster::ClusterFacts;
use crate::health::STILL_MAX;
use crate::ledger::{Change, Ledger};
use crate::link::Link;
use crate::objects::Objects;
use crate::pods::Pods;

/// The maximum size of the queued messages; the session stops reading above it. It holds several messages of the largest size.
const WAITING_BYTES_MAX: usize = 16 << 20;
/// The minimum size at which a message is counted, so that the number of messages is bounded too.
const MESSAGE_BYTES_MIN: usize = 1 << 10;

/// An update from a controller.
#[derive(Debug)]
pub(super) enum Deed {
    /// The cluster's settings.
    Welcome(Welcome),
    /// Desired state. It is written to the ledger and then passed to the actors.
    Desired(Desired),
    /// The time until which at-most-once pods may run. It is queued with the other updates, because its receivers rely on all earlier
    /// decisions having been applied.
    Lease(u64),
}

impl Deed {
    fn bytes(&self) -> usize {
        let bytes = match self {
            Self::Welcome(welcome) => welcome.encoded_len(),
            Self::Desired(desired) => desired.encoded_len(),
            Self::Lease(_) => 0,
        };
        bytes.max(MESSAGE_BYTES_MIN)
    }
}

/// The destinations of updates.
pub(crate) struct Reach {
    pub(crate) ledger: Arc<Ledger>,
    pub(crate) pods: Arc<Pods>,
    pub(crate) link: Arc<Link>,
    pub(crate) facts: watch::Sender<Option<ClusterFacts>>,
    pub(crate) peers: watch::Sender<Vec<rpc::v1::Peer>>,
    pub(crate) objects: Arc<Objects>,
    /// The time until which at-most-once pods may run, in milliseconds since boot.
    pub(crate) lease: watch::Sender<u64>,
}

/// The kind of update that was applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Done {
    /// Desired state was written to the ledger and passed to the actors.
    Desired,
    Other,
}

type Doing = Pin<Box<dyn Future<Output = Result<Done, SessionError>> + Send>>;

/// The queue of updates. An update in progress outlives its session, because the ledger may commit it at any time.
pub(super) struct Deeds {
    reach: Arc<Reach>,
    waiting: VecDeque<Deed>,
    waiting_bytes: usize,
    doing: Option<(Instant, Doing)>,
}

impl Deeds {
    pub(super) fn new(reach: Reach) -> Self {
        Self {
            reach: Arc::new(reach),
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            doing: None,
        }
    }

    /// Returns the revision up to which a controller need not resend items.
    pub(super) fn items_revision(&self) -> u64 {
        self.reach.objects.revision()
    }

    pub(super) fn has_room(&self) -> bool {
        self.waiting_bytes < WAITING_BYTES_MAX
    }

    pub(super) fn push(&mut self, deed: Deed) {
        self.waiting_bytes += deed.bytes();
        self.waiting.push_back(deed);
    }

    /// Whether the current update has taken so long that the agent counts as stalled.
    pub(super) fn is_stuck(&self) -> bool {
        self.doing
            .as_ref()
            .is_some_and(|(since, _)| since.elapsed() >= STILL_MAX)
    }

    /// Resolves when the next update is applied. Cancel-safe.
    pub(super) async fn next(&mut self) -> Result<Done, SessionError> {
        if self.doing.is_none() {
            let Some(deed) = self.waiting.pop_front() else {
                return std::future::pending().await;
            };
            self.waiting_bytes -= deed.bytes();
            self.doing = Some((Instant::now(), Box::pin(carry_out(self.reach.clone(), deed))));
        }
        self.current().await
    }

    /// Discards the queued updates of a closed session and waits for the one in progress. The next session resends the discarded ones.
    pub(super) async fn settle(&mut self) -> Result<(), SessionError> {
        self.waiting.clear();
        self.waiting_bytes = 0;
        self.current().await.map(drop)
    }

    async fn current(&mut self) -> Result<Done, SessionError> {
        let Some((_, doing)) = &mut self.doing else {
            return Ok(Done::Other);
        };
        let done = doing.await;
        self.doing = None;
        done
    }
}

async fn carry_out(reach: Arc<Reach>, deed: Deed) -> Result<Done, SessionError> {
    match deed {
        Deed::Welcome(welcome) => reach.welcome(welcome).await.map(|()| Done::Other),
        Deed::Desired(desired) => reach.desired(desired).await.map(|()| Done::Desired),
        Deed::Lease(until_ms) => {
            reach.lease.send_if_modified(|lease| {
                let later = until_ms > *lease;
                *lease = until_ms.max(*lease);
                later
            });
            Ok(Done::Other)
        }
    }
}

impl Reach {
    async fn welcome(&self, welcome: Welcome) -> Result<(), SessionError> {
        let facts = facts(&welcome).map_err(SessionError::Facts)?;
        if self.facts.borrow().as_ref() != Some(&facts) {
            let ledger = self.ledger.clone();
            let kept = facts.clone();
            // Write to the ledger first, because it allocates addresses from these ranges.
            tokio::task::spawn_blocking(move || ledger.put_facts(&kept)).await??;
            self.facts.send_replace(Some(facts));
        }
        if !welcome.endpoints.is_empty() {
            let link = self.link.clone();
            let noted = tokio::task::spawn_blocking(move || {
                link.update(|identity| identity.endpoints = welcome.endpoints)
            });
            if let Err(error) = noted.await? {
                tracing::warn!(
                    cause = runtime::monitor::chain(&error),
                    "failed to save the controllers' addresses"
                );
            }
        }
        Ok(())
    }

    async fn desired(&self, mut desired: Desired) -> Result<(), SessionError> {
        let objects = self.objects.change(&mut desired);
        // Only a complete message removes unlisted Secrets, and listing them reads every Ingress.
        let kept = desired.complete.then(|| self.objects.kept());
        let change = Change {
            objects,
            ..self.pods.change(desired, kept.unwrap_or_default())
        };
        tracing::debug!(
            revision = change.revision,
            pods = change.pods.len(),
            removed = change.removed.len(),
            items = change.objects.items.len(),
            "the desired state has changed"
        );
        let ledger = self.ledger.clone();
        let mut change =
            tokio::task::spawn_blocking(move || ledger.commit(&change).map(|()| change)).await??;
        self.objects.certify(&change.secrets, &change.removed_secrets);
        self.objects.apply(std::mem::take(&mut change.objects));
        if let Some(peers) = &change.peers {
            self.peers.send_replace(peers.clone());
        }
        self.pods.apply(change);
        Ok(())
    }
}
