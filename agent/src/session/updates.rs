//! Applies a controller's messages in order, concurrently with heartbeats. A slow disk or a busy ledger must not cost the node its lease.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use base::error_chain;
use proto::Message;
use rpc::v1::{Desired, Welcome};
use tokio::sync::watch;
use tokio::time::Instant;

use super::{SessionError, parse_cluster_settings};
use crate::auth::controller_link::ControllerLink;
use crate::cluster::ClusterSettings;
use crate::health::STALL_TIMEOUT;
use crate::items::ItemTable;
use crate::ledger::{Change, Ledger};
use crate::pod_manager::PodManager;

/// The maximum size of the queued messages; the session stops reading above it. It holds several messages of the largest size.
const QUEUED_BYTES_MAX: usize = 16 << 20;
/// The minimum size at which a message is counted, so that the number of messages is bounded too.
const MESSAGE_BYTES_MIN: usize = 1 << 10;

/// An update from a controller.
#[derive(Debug)]
pub(super) enum Update {
    /// The cluster's settings.
    Welcome(Welcome),
    /// Desired state. It is written to the ledger and then passed to the actors.
    Desired(Desired),
    /// The time until which at-most-once pods may run. It is queued with the other updates, because its receivers rely on all earlier
    /// decisions having been applied.
    Lease(u64),
}

impl Update {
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
pub(crate) struct UpdateTargets {
    pub(crate) ledger: Arc<Ledger>,
    pub(crate) pods: Arc<PodManager>,
    pub(crate) link: Arc<ControllerLink>,
    pub(crate) cluster_settings: watch::Sender<Option<ClusterSettings>>,
    pub(crate) peers: watch::Sender<Vec<rpc::v1::Peer>>,
    pub(crate) objects: Arc<ItemTable>,
    /// The time until which at-most-once pods may run, in milliseconds since boot.
    pub(crate) lease: watch::Sender<u64>,
}

/// The kind of update that was applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum UpdateKind {
    /// Desired state was written to the ledger and passed to the actors.
    Desired,
    Other,
}

type UpdateFuture = Pin<Box<dyn Future<Output = Result<UpdateKind, SessionError>> + Send>>;

/// The queue of updates. An update in progress outlives its session, because the ledger may commit it at any time.
pub(super) struct UpdateQueue {
    targets: Arc<UpdateTargets>,
    waiting: VecDeque<Update>,
    waiting_bytes: usize,
    in_progress: Option<(Instant, UpdateFuture)>,
}

impl UpdateQueue {
    pub(super) fn new(targets: UpdateTargets) -> Self {
        Self {
            targets: Arc::new(targets),
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            in_progress: None,
        }
    }

    /// Returns the revision up to which a controller need not resend items.
    pub(super) fn items_revision(&self) -> u64 {
        self.targets.objects.revision()
    }

    pub(super) fn has_capacity(&self) -> bool {
        self.waiting_bytes < QUEUED_BYTES_MAX
    }

    pub(super) fn push(&mut self, update: Update) {
        self.waiting_bytes += update.bytes();
        self.waiting.push_back(update);
    }

    /// Whether the current update has taken so long that the agent counts as stalled.
    pub(super) fn is_stuck(&self) -> bool {
        self.in_progress
            .as_ref()
            .is_some_and(|(since, _)| since.elapsed() >= STALL_TIMEOUT)
    }

    /// Resolves when the next update is applied. Cancel-safe.
    pub(super) async fn apply_next(&mut self) -> Result<UpdateKind, SessionError> {
        if self.in_progress.is_none() {
            let Some(update) = self.waiting.pop_front() else {
                return std::future::pending().await;
            };
            self.waiting_bytes -= update.bytes();
            self.in_progress = Some((
                Instant::now(),
                Box::pin(apply_update(self.targets.clone(), update)),
            ));
        }
        self.finish_current().await
    }

    /// Discards the queued updates of a closed session and waits for the one in progress. The next session resends the discarded ones.
    pub(super) async fn reset(&mut self) -> Result<(), SessionError> {
        self.waiting.clear();
        self.waiting_bytes = 0;
        self.finish_current().await.map(drop)
    }

    async fn finish_current(&mut self) -> Result<UpdateKind, SessionError> {
        let Some((_, doing)) = &mut self.in_progress else {
            return Ok(UpdateKind::Other);
        };
        let done = doing.await;
        self.in_progress = None;
        done
    }
}

async fn apply_update(targets: Arc<UpdateTargets>, update: Update) -> Result<UpdateKind, SessionError> {
    match update {
        Update::Welcome(welcome) => targets.apply_welcome(welcome).await.map(|()| UpdateKind::Other),
        Update::Desired(desired) => targets.apply_desired(desired).await.map(|()| UpdateKind::Desired),
        Update::Lease(until_ms) => {
            targets.lease.send_if_modified(|lease| {
                let later = until_ms > *lease;
                *lease = until_ms.max(*lease);
                later
            });
            Ok(UpdateKind::Other)
        }
    }
}

impl UpdateTargets {
    async fn apply_welcome(&self, welcome: Welcome) -> Result<(), SessionError> {
        let facts = parse_cluster_settings(&welcome).map_err(SessionError::InvalidClusterSettings)?;
        if self.cluster_settings.borrow().as_ref() != Some(&facts) {
            let ledger = self.ledger.clone();
            let kept = facts.clone();
            // Write to the ledger first, because it allocates addresses from these ranges.
            tokio::task::spawn_blocking(move || ledger.put_cluster_settings(&kept)).await??;
            self.cluster_settings.send_replace(Some(facts));
        }
        if !welcome.endpoints.is_empty() {
            let link = self.link.clone();
            let noted = tokio::task::spawn_blocking(move || {
                link.update(|identity| identity.endpoints = welcome.endpoints)
            });
            if let Err(error) = noted.await? {
                tracing::warn!(
                    cause = error_chain(&error),
                    "failed to save the controllers' addresses"
                );
            }
        }
        Ok(())
    }

    async fn apply_desired(&self, mut desired: Desired) -> Result<(), SessionError> {
        let objects = self.objects.extract_changes(&mut desired);
        // Only a complete message removes unlisted Secrets, and listing them reads every Ingress.
        let kept = desired.complete.then(|| self.objects.ingress_secrets());
        let change = Change {
            objects,
            ..self.pods.compute_change(desired, kept.unwrap_or_default())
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
        self.objects
            .update_certificates(&change.secrets, &change.removed_secrets);
        self.objects.apply(std::mem::take(&mut change.objects));
        if let Some(peers) = &change.peers {
            self.peers.send_replace(peers.clone());
        }
        self.pods.apply(change);
        Ok(())
    }
}
