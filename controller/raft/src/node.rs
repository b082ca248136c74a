//! The local Raft member: the handle through which the rest of the process writes, reads and tracks the leader.

mod config;
mod leader_calls;
mod leadership;
mod start;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use arc_swap::ArcSwapOption;
use identity::MemberId;
use openraft::Raft;
use openraft::async_runtime::watch::WatchReceiver;
use prometheus_client::metrics::histogram::Histogram;
use proto::state::v1::CaRotation;
use rpc::tls::TlsError;
use rpc::v1::ProgressReply;
use state::{Revocations, State};
use tokio::sync::{Semaphore, broadcast, watch};

pub use self::config::{NodeConfig, SNAPSHOT_ENTRIES};
pub(crate) use self::leader_calls::{
    LEADER_TIMEOUT, LeaderError, LeaderResult, map_write_error, with_leader_timeout,
};
pub use self::leadership::Leadership;
pub use self::start::StartError;
use crate::batching::Batcher;
use crate::forward::reachability::LeaderReachability;
use crate::hold;
use crate::log::WriteMode;
use crate::peers::{Channel, Lane, Peers};
use crate::snapshot::Snapshots;
use crate::state_machine::{AppliedState, StateChange, StateChannels, StateMachine};
use crate::store::{Dir, Disk, NearlyFull, SpaceTracker};
use crate::timer::LeaderContact;
use crate::types::Types;

/// A handle to the local Raft member. Clones share state.
pub struct Node<D: Dir = Disk> {
    pub(crate) inner: Arc<Inner<D>>,
}

impl<D: Dir> Clone for Node<D> {
    fn clone(&self) -> Self {
        Self {
            inner: self.inner.clone(),
        }
    }
}

/// Raft latency histograms, in seconds.
#[derive(Clone, Debug)]
pub struct Timings {
    /// The time from a local proposal to its reply.
    pub proposals: Histogram,
    /// The time of a log write, including its sync.
    pub log_writes: Histogram,
}

pub(crate) struct Inner<D: Dir> {
    pub(crate) id: MemberId,
    write_by: WriteMode,
    schema_level: u32,
    hold_file: Option<PathBuf>,
    pub(crate) raft: Raft<Types, StateMachine<D>>,
    pub(crate) snapshots: Snapshots<D>,
    pub(crate) published: StateChannels,
    pub(crate) peers: Peers,
    pub(crate) leadership: watch::Receiver<Leadership>,
    pub(crate) contact: Arc<LeaderContact>,
    pub(crate) reachability: LeaderReachability,
    /// Counts searches for the leader, so that each starts with a different member.
    pub(crate) rounds: AtomicUsize,
    proposals: Semaphore,
    pub(crate) batcher: Batcher,
    pub(crate) timings: Timings,
    /// The log's directory. This handle holds the lock that keeps other processes out.
    pub(crate) directory: D,
    pub(crate) disk_space: SpaceTracker,
    /// On the leader, the error for writes while the disks of a majority of voters are nearly full.
    pub(crate) full_majority: ArcSwapOption<String>,
}

impl<D: Dir> Node<D> {
    /// Returns this member's id.
    pub fn id(&self) -> MemberId {
        self.inner.id
    }

    /// Returns the latency histograms.
    pub fn timings(&self) -> &Timings {
        &self.inner.timings
    }

    /// The newest schema level that this member can apply.
    pub fn schema_level(&self) -> u32 {
        self.inner.schema_level
    }

    /// Returns the locally applied state, which may lag behind the leader.
    pub fn local_state(&self) -> State {
        self.inner.published.applied.borrow().state.clone()
    }

    /// Subscribes to the locally applied certificate revocations.
    pub fn revocations(&self) -> watch::Receiver<Revocations> {
        self.inner.published.revocations.subscribe()
    }

    /// Subscribes to the locally applied state of the CA rotation.
    pub fn ca_rotation(&self) -> watch::Receiver<Option<Arc<CaRotation>>> {
        self.inner.published.ca_rotation.subscribe()
    }

    /// Subscribes to the locally applied state.
    pub fn applied(&self) -> watch::Receiver<AppliedState> {
        self.inner.published.applied.subscribe()
    }

    /// Subscribes to all later changes. Call this before [`Node::local_state`], and skip changes by revision that the state already has. A
    /// receiver that lags too far gets `Lagged` and must list again.
    pub fn changes(&self) -> broadcast::Receiver<StateChange> {
        self.inner.published.changes.subscribe()
    }

    /// Subscribes to leader changes.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.leadership.clone()
    }

    /// Returns this member's log position, disk condition, clock and schema level.
    pub fn progress(&self) -> ProgressReply {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        ProgressReply {
            last_log_index: metrics.last_log_index.unwrap_or(0),
            applied_index: metrics.last_applied.map_or(0, |id| id.index),
            term: metrics.current_term,
            nearly_full: self.nearly_full().is_some(),
            wall_clock_ms: host::clock::wall_ms(),
            schema_level: self.inner.schema_level,
            holds_schema_level: self.inner.hold_file.as_deref().is_some_and(hold::is_set),
            leader_unreachable: self.inner.reachability.is_unreachable(metrics.current_term),
        }
    }

    /// Starts checking whether the leader accepts connections. Call this after a call to the leader has failed.
    pub fn probe_leader(&self) {
        self.inner.reachability.record_failed_call();
    }

    /// Returns the channel for calls to another member, or `None` if it is not in the cluster.
    pub fn peer_channel(&self, id: MemberId) -> Option<Result<Channel, TlsError>> {
        let member = self.members().into_iter().find(|member| member.id == id)?.member;
        self.inner.peers.set_address(id, &member);
        self.inner.peers.channel(id, Lane::Calls)
    }

    /// Like [`Node::peer_channel`], for bulk data. On the shared connection, unread data would fill the flow-control window and delay
    /// the renewal of leases.
    pub fn dedicated_peer_channel(&self, id: MemberId) -> Option<Result<Channel, TlsError>> {
        let member = self.members().into_iter().find(|member| member.id == id)?.member;
        Some(self.inner.peers.dedicated_channel(id, &member))
    }

    /// Makes new calls reconnect, so that they present a certificate that was replaced early.
    pub fn renew_channels(&self) {
        self.inner.peers.reset_channels();
    }

    /// Resolves with the reason when Raft has stopped. The process must then exit.
    pub async fn wait_until_stopped(&self) -> String {
        // Server metrics change rarely, and their channel closes when Raft stops. The full metrics change with every operation.
        let mut seldom = self.raft().server_metrics();
        while seldom.changed().await.is_ok() {}
        match &self.raft().metrics().borrow_watched().running_state {
            Err(cause) => cause.to_string(),
            Ok(()) => "consensus has stopped".to_owned(),
        }
    }

    /// Stops Raft and closes the log.
    pub async fn shutdown(self) {
        if let Err(cause) = self.raft().shutdown().await {
            tracing::warn!(error = %cause, "consensus did not stop cleanly");
        }
    }

    /// Returns the error if this member's disk is nearly full. The member then rejects writes, and transfers leadership if possible.
    pub fn nearly_full(&self) -> Option<NearlyFull> {
        self.inner.disk_space.nearly_full(self.id())
    }

    /// Returns the error if the disk is so full that the member also rejects entries from the leader.
    pub(crate) fn exhausted(&self) -> Option<NearlyFull> {
        self.inner.disk_space.exhausted(self.id())
    }

    /// Returns the free space of this member's disk, in bytes.
    pub fn disk_free(&self) -> u64 {
        self.inner.disk_space.free()
    }

    pub(crate) fn raft(&self) -> &Raft<Types, StateMachine<D>> {
        &self.inner.raft
    }

    pub(crate) fn snapshots(&self) -> &Snapshots<D> {
        &self.inner.snapshots
    }

    pub(crate) fn write_mode(&self) -> WriteMode {
        self.inner.write_by
    }
}
