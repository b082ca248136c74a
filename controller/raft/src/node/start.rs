//! Starts a member: opens its log and snapshots, and starts Raft and the background tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use identity::MemberId;
use openraft::Raft;
use openraft::async_runtime::watch::WatchReceiver;
use prometheus_client::metrics::histogram::Histogram;
use tokio::sync::Semaphore;

use super::leader_calls::PROPOSALS_KIB_MAX;
use super::leadership::watch_leadership;
use super::{Inner, Node, NodeConfig, Timings};
use crate::batching::Batcher;
use crate::forward::reachability::{self, LeaderReachability};
use crate::log::{LogError, LogStore, WriteMode};
use crate::network::Network;
use crate::peers::Peers;
use crate::snapshot::{SnapshotError, Snapshots};
use crate::state_machine::{StateChannels, StateMachine};
use crate::store::{Dir, SpaceTracker};
use crate::types::{Member, seeded};
use crate::{LATENCY_BUCKETS, disk, timer};

/// How long a restarted member waits for a leader before it serves its local state.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(5);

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

impl<D: Dir> Node<D> {
    /// Opens the log and snapshots and starts Raft. `log` and `snapshots` are this member's directories, and `peers` connects to the other
    /// members. A new cluster also needs [`Node::initialize`].
    pub async fn start(
        config: NodeConfig,
        log: D,
        snapshots: D,
        peers: impl Into<Peers>,
    ) -> Result<Self, StartError> {
        let library = config.openraft_config();
        let library = Arc::new(library.map_err(|cause| StartError::Config(cause.to_string()))?);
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
        let reachability = LeaderReachability::default();
        let leadership = watch_leadership(&raft, config.id, reachability.superseded_term());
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
            reachability,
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
}
