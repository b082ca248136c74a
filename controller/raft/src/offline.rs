//! Reads and rewrites the log and snapshot of a stopped member, without consensus.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use futures_util::{StreamExt, TryStreamExt, future};
use identity::MemberId;
use openraft::Membership;
use openraft::storage::{RaftLogReader, RaftLogStorage, RaftStateMachine};
use seal::Keys;
use state::{SCHEMA_LEVEL, State};

use crate::log::{self, LogError, LogStore, SEGMENT_BYTES, WriteMode};
use crate::snapshot::{SnapshotError, Snapshots};
use crate::state_machine::{StateChannels, StateMachine};
use crate::store::Disk;
use crate::types::{LogId, Member, SnapshotMeta, StoredMembership, Vote};

/// Why a stopped member's data cannot be read or rewritten.
#[derive(Debug, thiserror::Error)]
pub enum OfflineError {
    /// The log cannot be opened.
    #[error("failed to open the log")]
    Log(#[from] LogError),
    /// The snapshot cannot be read or written.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// An entry cannot be read or applied.
    #[error("failed to replay the log")]
    Replay(#[source] io::Error),
    /// The vote or the purge cannot be written.
    #[error("failed to write the log")]
    Write(#[source] io::Error),
    /// The log is missing, or it does not continue the snapshot.
    #[error(
        "this controller's log is missing or incomplete; use another controller's data, or restore a backup"
    )]
    Incomplete,
}

/// The data of a stopped member. It locks the directories until it is dropped.
pub struct Offline {
    log: LogStore<Disk>,
    snapshots: Snapshots<Disk>,
    /// The state after the last entry of the log.
    pub state: State,
    /// The last entry.
    pub last: LogId,
    /// The members according to the log.
    pub members: BTreeMap<MemberId, Member>,
}

impl Offline {
    /// Loads the snapshot and applies every later entry.
    ///
    /// That includes entries that this member does not know to be committed: the leader acknowledges a write before followers learn
    /// of the commit. An election would keep these entries too (Raft paper, section 5.4.1).
    pub async fn open(log: Disk, snapshots: Disk, keys: Keys) -> Result<Self, OfflineError> {
        if log::segments(&log)?.is_empty() {
            return Err(OfflineError::Incomplete);
        }
        let snapshots = Snapshots::open(snapshots, keys.clone())?;
        let mut log = LogStore::open(log, SEGMENT_BYTES, keys, WriteMode::Caller)?;
        let published = StateChannels::new();
        let mut machine = StateMachine::new(
            snapshots.clone(),
            WriteMode::Caller,
            SCHEMA_LEVEL,
            published.clone(),
        );
        if let Some((meta, file)) = snapshots.current() {
            let installed = machine.install_snapshot(&meta, file).await;
            installed.map_err(OfflineError::Replay)?;
        }
        let after = |id: Option<LogId>| id.map_or(0, |id| id.index + 1);
        let in_snapshot = published.applied.borrow().log_id;
        let stored = log.get_log_state().await.map_err(OfflineError::Replay)?;
        if after(stored.last_purged_log_id) > after(in_snapshot) {
            return Err(OfflineError::Incomplete);
        }
        let mut reader = log.get_log_reader().await;
        let entries = reader
            .entries_stream(after(in_snapshot)..after(stored.last_log_id))
            .await;
        // After a crash during the installation of a snapshot, the log can end with entries of an earlier term.
        let entries = entries.try_filter(move |entry| future::ready(Some(entry.log_id) > in_snapshot));
        let entries = entries.map_ok(|entry| (entry, None)).boxed();
        let applied = machine.apply(entries).await;
        applied.map_err(OfflineError::Replay)?;
        let (last, membership) = machine.applied_state().await.map_err(OfflineError::Replay)?;
        let state = published.applied.borrow().state.clone();
        let last = last.filter(|_| state.settings().is_some());
        let members = membership.nodes().map(|(id, member)| (*id, member.clone()));
        Ok(Self {
            last: last.ok_or(OfflineError::Incomplete)?,
            members: members.collect(),
            log,
            snapshots,
            state,
        })
    }

    /// Replaces log and snapshot with a snapshot of the recovered state, in which `id` is the only member.
    ///
    /// | crash after      | [`Self::open`] then finds                             |
    /// |------------------|-------------------------------------------------------|
    /// | the vote         | the same state and members                            |
    /// | the snapshot     | the recovered state, and only log entries before it   |
    /// | the purge        | the recovered state and an empty log                  |
    pub async fn force_new_cluster(mut self, id: MemberId, member: Member) -> Result<State, OfflineError> {
        let vote = self.log.get_log_reader().await.read_vote().await;
        let voted = vote
            .map_err(OfflineError::Replay)?
            .map_or(0, |vote| vote.leader_id.term);
        let term = voted.max(self.last.leader_id.term) + 1;
        let index = self.log.last().map_or(0, |last| last.index).max(self.last.index) + 1;
        let last = LogId::new_term_index(term, index);
        let membership = Membership::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, member)]));
        let membership = membership.map_err(|cause| OfflineError::Write(io::Error::other(cause)))?;
        let meta = SnapshotMeta {
            last_log_id: Some(last),
            last_membership: StoredMembership::new(Some(last), membership),
        };
        let state = self.state.recovered();

        self.log
            .save_vote(&Vote::new(term, id))
            .await
            .map_err(OfflineError::Write)?;
        let file = self.snapshots.write(&meta, state.encode())?;
        self.snapshots.verify(&file)?;
        self.snapshots.make_current(&meta, file)?;
        self.log.purge(last).await.map_err(OfflineError::Write)?;
        Ok(state)
    }
}
