//! What a controller has said and what is to be done about it, in its order, while heartbeats go on: a ledger on a slow disk, or
//! one that many pods write to, must not cost the node its lease.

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

/// Bytes of messages that wait; beyond it the session is not read on. Several parts of the largest size.
const WAITING_BYTES_MAX: usize = 16 << 20;
/// The least that a message counts for, so that their number has a limit too.
const MESSAGE_BYTES_MIN: usize = 1 << 10;

/// One thing to do.
#[derive(Debug)]
pub(super) enum Deed {
    /// What is true of the cluster.
    Welcome(Welcome),
    /// What is to be here: to the ledger, then to the actors.
    Desired(Desired),
    /// Until when what must not run twice may run here. In its order with the others, as whoever hears it relies on all that was
    /// decided before.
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

/// Where deeds go.
pub(crate) struct Reach {
    pub(crate) ledger: Arc<Ledger>,
    pub(crate) pods: Arc<Pods>,
    pub(crate) link: Arc<Link>,
    pub(crate) facts: watch::Sender<Option<ClusterFacts>>,
    pub(crate) peers: watch::Sender<Vec<rpc::v1::Peer>>,
    pub(crate) objects: Arc<Objects>,
    /// Until when what must not run twice may run here, in milliseconds since the machine started.
    pub(crate) lease: watch::Sender<u64>,
}

/// What has been done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Done {
    /// Something that is to be here is in the ledger, and with the actors.
    Desired,
    Other,
}

type Doing = Pin<Box<dyn Future<Output = Result<Done, SessionError>> + Send>>;

/// All of them. One that has begun outlives its session, as the ledger may take it at any time.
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

    /// Revision of the items that a controller need not tell again.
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

    /// Whether one takes so long that this agent can't be said to act.
    pub(super) fn is_stuck(&self) -> bool {
        self.doing
            .as_ref()
            .is_some_and(|(since, _)| since.elapsed() >= STILL_MAX)
    }

    /// Returns when the next one is done. May be dropped while it waits: nothing is lost.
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

    /// A session is over: what waits comes again with the next one, what has begun is waited for.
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
            // In the ledger first: addresses are handed out from there.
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
                    "failed to note where controllers are"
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
            "a change of what is desired"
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
