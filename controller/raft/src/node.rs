//! The local Raft member: the handle through which the rest of the process writes, reads and tracks the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::marker::PhantomData;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use identity::MemberId;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, LinearizableReadError, RaftError};
use openraft::{Config, Raft, ReadPolicy, SnapshotPolicy};
use prometheus_client::metrics::histogram::Histogram;
use proto::state::v1::{CaRotation, CommandReply};
use rpc::tls::TlsError;
use rpc::v1::ProgressReply;
use seal::Keys;
use state::{Revocations, SCHEMA_LEVEL, State};
use tokio::sync::{Semaphore, broadcast, watch};

use crate::batching::Batcher;
use crate::forward::COMMAND_BYTES_MAX;
use crate::forward::reachability::{self, LeaderReachability};
use crate::log::{LogError, LogStore, SEGMENT_BYTES, WriteMode};
use crate::network::Network;
use crate::peers::{Channel, Lane, Peers};
use crate::snapshot::{SnapshotError, Snapshots};
use crate::state_machine::{AppliedState, StateChange, StateChannels, StateMachine};
use crate::store::{Dir, Disk, NearlyFull, SpaceTracker};
use crate::timer::{self, ELECTION_MS, HEARTBEAT_MS, LeaderContact};
use crate::types::{LogId, Member, Proposal, Types, seeded};
use crate::{LATENCY_BUCKETS, disk, hold};

/// The default number of log entries between snapshots.
pub const SNAPSHOT_ENTRIES: u64 = 20_000;
/// The leader's timeout for a proposal. After it the outcome is unknown, and the proposer retries.
pub(crate) const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// KiB of proposals in flight at the leader. Further proposals wait, and are rejected after a timeout.
const PROPOSALS_KIB_MAX: u32 = 64 << 10;
const _: () = assert!(
    PROPOSALS_KIB_MAX as usize > COMMAND_BYTES_MAX / 1024,
    "the largest one fits"
);
/// How long a restarted member waits for a leader before it serves its local state.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Settings of a member.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The member id.
    pub id: MemberId,
    /// The keys that encrypt the log and snapshots.
    pub keys: Keys,
    /// The leader's heartbeat interval.
    pub heartbeat: Duration,
    /// The minimum and maximum election timeout. Followers wait the maximum for a silent leader.
    pub election: (Duration, Duration),
    /// The number of entries between snapshots.
    pub snapshot_entries: u64,
    /// The number of entries retained before a snapshot. Members that lag less need no snapshot, and openraft never purges entries that it
    /// is about to apply (openraft issue 2116).
    pub keep_entries: u64,
    /// Size of log segments.
    pub segment_bytes: u32,
    /// Where disk writes are executed.
    pub write_by: WriteMode,
    /// The highest schema level that this member supports. Only mixed-version tests lower it.
    pub schema_level: u32,
    /// While this file exists, the cluster's schema level does not rise.
    pub hold_file: Option<PathBuf>,
}

impl NodeConfig {
    /// Returns the default settings.
    pub fn new(id: MemberId, keys: Keys) -> Self {
        Self {
            id,
            keys,
            heartbeat: Duration::from_millis(HEARTBEAT_MS),
            election: (
                Duration::from_millis(ELECTION_MS),
                Duration::from_millis(2 * ELECTION_MS),
            ),
            snapshot_entries: SNAPSHOT_ENTRIES,
            keep_entries: 10_000,
            segment_bytes: SEGMENT_BYTES,
            write_by: WriteMode::Thread,
            schema_level: SCHEMA_LEVEL,
            hold_file: None,
        }
    }

    fn openraft_config(&self) -> Result<Config, StartError> {
        let millis = |duration: Duration| duration.as_millis() as u64;
        Config {
            cluster_name: "bulkhead".to_owned(),
            heartbeat_interval: millis(self.heartbeat),
            election_timeout_min: millis(self.election.0),
            election_timeout_max: millis(self.election.1),
            // A leader replicates entries before it syncs them, so that all disks work in parallel. If it is killed in between, it restarts
            // without entries that followers may have. Resuming the same term would write different entries at the same indexes, so it must
            // win a new election.
            enable_leader_restore: Some(false),
            enable_pre_vote: Some(true), // a returning member must not depose a healthy leader
            // A leader that can send but not receive would keep its followers forever and commit nothing. It pauses its heartbeats long
            // enough for them to elect another leader.
            quorum_loss_probe_interval: Some(3 * millis(self.election.1)),
            // Resend entries to a follower whose disk was rolled back, which would otherwise never catch up. Tests disable this, to detect
            // the loss of acknowledged entries.
            allow_log_reversion: Some(!cfg!(test) && !host::simulation::is_strict()),
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.snapshot_entries),
            max_in_snapshot_log_to_keep: self.keep_entries,
            replication_lag_threshold: self.keep_entries / 2,
            purge_batch_size: (self.keep_entries / 4).max(1),
            ..Config::default()
        }
        .validate()
        .map_err(|cause| StartError::Config(cause.to_string()))
    }
}

/// Why a member can't start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The settings are invalid, for example because of inconsistent timeouts.
    #[error("the Raft settings are not usable: {0}")]
    Config(String),
    /// The log cannot be opened.
    #[error("failed to open the log")]
    Log(#[from] LogError),
    /// The snapshot cannot be opened.
    #[error("failed to open the snapshot")]
    Snapshot(#[from] SnapshotError),
    /// The log lacks its first entries, and no snapshot has them.
    #[error(
        "the snapshot in {dir} is missing or older than the log. Check that its disk is mounted. If the file is lost, remove this \
         controller from the cluster (`ctl cluster remove NAME`), empty its directories and join it again; if it is the only one, \
         restore a backup"
    )]
    SnapshotLost {
        /// The directory of the snapshot.
        dir: String,
    },
    /// openraft failed to start or to replay the log.
    #[error("failed to start consensus: {0}")]
    Consensus(String),
}

/// The current leader, as far as this member knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// `None` while no leader is known.
    pub leader: Option<MemberId>,
    /// The current term. Only a [`Term`](crate::Term) can propose in it.
    pub term: u64,
    /// Whether this member is the leader. A new leader first calls [`Node::read`], which applies all entries of earlier terms.
    pub is_me: bool,
}

/// The leader's result, or a redirect to another member.
pub(crate) enum LeaderResult<T> {
    Leader(T),
    NotLeader(Option<MemberId>),
}

/// Why the leader did not complete a call.
#[derive(Debug)]
pub(crate) enum LeaderError {
    /// The call may still take effect.
    Unknown(String),
    /// The call is invalid.
    Invalid(String),
    /// Too many proposals are in flight; the call had no effect.
    Overloaded,
    /// The disk is nearly full; the call had no effect.
    NearlyFull(String),
    /// Raft has stopped on this member.
    Stopped(String),
}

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
    /// Opens the log and snapshots and starts Raft. `log` and `snapshots` are this member's directories, and `peers` connects to the other
    /// members. A new cluster also needs [`Node::initialize`].
    pub async fn start(
        config: NodeConfig,
        log: D,
        snapshots: D,
        peers: impl Into<Peers>,
    ) -> Result<Self, StartError> {
        let library = Arc::new(config.openraft_config()?);
        let published = StateChannels::new();
        let peers = peers.into();
        let (segment_bytes, write_by) = (config.segment_bytes, config.write_by);
        let keys = config.keys;
        let disk_space = SpaceTracker::default();
        disk::check_free_space(&disk_space, &log, config.id);
        let (directory, snapshot_dir) = (log.clone(), snapshots.display());
        let open = move || -> Result<_, StartError> {
            // Open the log last: it may create a segment, and nothing must be written if a key is missing.
            let snapshots = Snapshots::open(snapshots, keys.clone())?;
            Ok((LogStore::open(log, segment_bytes, keys, write_by)?, snapshots))
        };
        let opened = match write_by {
            WriteMode::Caller | WriteMode::Task => open(),
            WriteMode::Thread => match tokio::task::spawn_blocking(open).await {
                Ok(opened) => opened,
                Err(cause) => return Err(StartError::Consensus(cause.to_string())),
            },
        };
        let (store, snapshots) = opened?;
        let covered = snapshots.current().and_then(|(meta, _)| meta.last_log_id);
        if covered.map(|id| id.index) < store.last_purged().map(|id| id.index) {
            return Err(StartError::SnapshotLost { dir: snapshot_dir });
        }
        let timings = Timings {
            proposals: Histogram::new(LATENCY_BUCKETS),
            log_writes: store.write_latency().clone(),
        };
        let machine = StateMachine::new(
            snapshots.clone(),
            write_by,
            config.schema_level,
            published.clone(),
        );
        let network = Network {
            peers: peers.clone(),
            disk: PhantomData,
        };
        let raft = seeded(Raft::new(config.id, library, network, store, machine)).await;
        let raft = raft.map_err(|cause| StartError::Consensus(cause.to_string()))?;
        let leadership = watch_leadership(&raft, config.id);
        // A single voter starts an election immediately. Otherwise the election timer decides.
        let alone = BTreeSet::from([config.id]);
        let metrics = raft.server_metrics();
        let voters: BTreeSet<MemberId> = metrics.borrow_watched().membership_config.voter_ids().collect();
        if voters == alone {
            let elected = raft.trigger().elect(true).await;
            elected.map_err(|cause| StartError::Consensus(cause.to_string()))?;
        }
        let (gather, gathered) = Batcher::new();
        let inner = Arc::new(Inner {
            id: config.id,
            write_by,
            schema_level: config.schema_level,
            hold_file: config.hold_file,
            raft,
            snapshots,
            published,
            peers,
            leadership,
            contact: Arc::default(),
            reachability: LeaderReachability::default(),
            rounds: AtomicUsize::new(0),
            proposals: Semaphore::new(PROPOSALS_KIB_MAX as usize),
            batcher: gather,
            timings,
            directory,
            disk_space,
            full_majority: ArcSwapOption::empty(),
        });
        gathered.spawn_workers(&Arc::downgrade(&inner));
        tokio::spawn(disk::watch(Arc::downgrade(&inner)));
        reachability::spawn_prober(&inner);
        let (heartbeat, lease) = (config.heartbeat, config.election.1);
        let member = Arc::downgrade(&inner);
        let raft = move || member.upgrade().map(|inner| inner.raft.clone());
        tokio::spawn(timer::run_timers(raft, inner.contact.clone(), heartbeat, lease));
        Ok(Self { inner })
    }

    /// Makes this the only member of a new cluster. Does nothing if it already belongs to one.
    pub async fn initialize(&self, me: Member) -> Result<(), StartError> {
        let stopped = |cause: String| StartError::Consensus(cause);
        if self
            .raft()
            .is_initialized()
            .await
            .map_err(|cause| stopped(cause.to_string()))?
        {
            return Ok(());
        }
        let members = BTreeMap::from([(self.inner.id, me)]);
        self.raft()
            .initialize(members)
            .await
            .map_err(|cause| stopped(cause.to_string()))
    }

    /// Whether this member has never been initialized.
    pub async fn is_new(&self) -> Result<bool, StartError> {
        let initialized = self.raft().is_initialized().await;
        initialized
            .map(|initialized| !initialized)
            .map_err(|cause| StartError::Consensus(cause.to_string()))
    }

    /// After a restart, waits until the committed entries are applied again. Gives up after a timeout without a leader, because stale reads
    /// are better than none.
    pub async fn wait_for_recovery(&self) {
        if let Err(cause) = self.raft().wait_for_recovery(Some(RECOVERY_TIMEOUT)).await {
            tracing::warn!(error = %cause, "serving before a leader was found: reads may be behind");
        }
    }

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

    /// On the leader, commits encoded commands as one entry and returns a reply for each.
    pub(crate) async fn propose_as_leader(
        &self,
        commands: Vec<Vec<u8>>,
    ) -> Result<LeaderResult<Vec<CommandReply>>, LeaderError> {
        if let Some(full) = self.nearly_full() {
            return Err(LeaderError::NearlyFull(full.to_string()));
        }
        if let Some(full) = self.inner.full_majority.load_full() {
            return Err(LeaderError::NearlyFull(Arc::unwrap_or_clone(full)));
        }
        let count = commands.len();
        let proposal = Proposal::from_commands(commands);
        if proposal.0.len() > COMMAND_BYTES_MAX || count == 0 {
            return Err(LeaderError::Invalid(format!(
                "an entry of {} bytes",
                proposal.0.len()
            )));
        }
        let kib = (proposal.0.len() / 1024 + 1) as u32;
        let permits = tokio::time::timeout(LEADER_TIMEOUT, self.inner.proposals.acquire_many(kib)).await;
        let Ok(Ok(_permits)) = permits else {
            return Err(LeaderError::Overloaded);
        };
        match with_leader_timeout(self.raft().client_write(proposal)).await? {
            Ok(response) if response.data.0.len() == count => Ok(LeaderResult::Leader(response.data.0)),
            Ok(response) => Err(LeaderError::Stopped(format!(
                "{count} commands were applied with {} answers",
                response.data.0.len()
            ))),
            Err(cause) => map_write_error(cause),
        }
    }

    /// On the leader, returns the index that a linearizable read must wait for.
    pub(crate) async fn read_index_as_leader(&self) -> Result<LeaderResult<u64>, LeaderError> {
        Ok(match self.read_log_id_as_leader().await? {
            LeaderResult::Leader(id) => LeaderResult::Leader(id.index),
            LeaderResult::NotLeader(leader) => LeaderResult::NotLeader(leader),
        })
    }

    async fn read_log_id_as_leader(&self) -> Result<LeaderResult<LogId>, LeaderError> {
        match with_leader_timeout(self.raft().get_read_linearizer(ReadPolicy::ReadIndex)).await? {
            Ok(linearizer) => Ok(LeaderResult::Leader(*linearizer.read_log_id().log_id())),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                Ok(LeaderResult::NotLeader(forward.leader_id))
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(cause))) => {
                Err(LeaderError::Unknown(cause.to_string()))
            }
            Err(RaftError::Fatal(cause)) => Err(LeaderError::Stopped(cause.to_string())),
        }
    }

    /// Confirms leadership with a quorum and returns the read index. A partitioned leader cannot otherwise know that it was deposed.
    pub async fn confirm_leadership(&self) -> Option<u64> {
        match self.read_index_as_leader().await {
            Ok(LeaderResult::Leader(index)) => Some(index),
            Ok(LeaderResult::NotLeader(_)) | Err(_) => None,
        }
    }

    /// Confirms with a quorum that this member leads in `term`, so that none of its committed entries is from a later term.
    pub(crate) async fn is_leader_in_term(&self, term: u64) -> bool {
        // The read log id is always from the leader's own term, at least its initial blank entry.
        matches!(self.read_log_id_as_leader().await, Ok(LeaderResult::Leader(id)) if id.leader_id.term == term)
    }
}

pub(crate) async fn with_leader_timeout<T>(work: impl Future<Output = T>) -> Result<T, LeaderError> {
    let timed = tokio::time::timeout(LEADER_TIMEOUT, work).await;
    timed.map_err(|_| LeaderError::Unknown("the leader could not reach a quorum in time".to_owned()))
}

pub(crate) fn map_write_error<T>(
    cause: RaftError<Types, ClientWriteError<Types>>,
) -> Result<LeaderResult<T>, LeaderError> {
    match cause {
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => {
            Ok(LeaderResult::NotLeader(forward.leader_id))
        }
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(cause)) => {
            Err(LeaderError::Unknown(cause.to_string()))
        }
        // Temporary: another change is in progress, or the leader has not committed an entry yet.
        RaftError::APIError(ClientWriteError::ChangeMembershipError(
            cause @ (ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_)),
        )) => Err(LeaderError::Unknown(cause.to_string())),
        RaftError::APIError(cause) => Err(LeaderError::Invalid(cause.to_string())),
        RaftError::Fatal(cause) => Err(LeaderError::Stopped(cause.to_string())),
    }
}

/// Spawns a task that mirrors openraft's view of the leader into a watch channel.
fn watch_leadership<D: Dir>(
    raft: &Raft<Types, StateMachine<D>>,
    id: MemberId,
) -> watch::Receiver<Leadership> {
    let mut metrics = raft.server_metrics();
    let (sender, receiver) = watch::channel(Leadership::default());
    tokio::spawn(async move {
        loop {
            let now = {
                let metrics = metrics.borrow_watched();
                let leader = metrics.current_leader;
                Leadership {
                    leader,
                    term: metrics.vote.leader_id.term,
                    is_me: leader == Some(id),
                }
            };
            if sender.send_if_modified(|before| std::mem::replace(before, now) != now) {
                match now.leader {
                    Some(leader) => {
                        tracing::info!(member = id, leader, term = now.term, "a controller leads")
                    }
                    None => tracing::info!(member = id, term = now.term, "no controller leads"),
                }
            }
            if metrics.changed().await.is_err() {
                sender.send_replace(Leadership {
                    leader: None,
                    is_me: false,
                    ..now
                });
                return;
            }
        }
    });
    receiver
}
