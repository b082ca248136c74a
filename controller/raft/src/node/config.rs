//! The settings of a member, and their translation for openraft.

use std::path::PathBuf;
use std::time::Duration;

use identity::MemberId;
use openraft::{Config, ConfigError, SnapshotPolicy};
use seal::Keys;
use state::SCHEMA_LEVEL;

use crate::log::{SEGMENT_BYTES, WriteMode};
use crate::timer::{ELECTION_MS, HEARTBEAT_MS};

/// The default number of log entries between snapshots.
pub const SNAPSHOT_ENTRIES: u64 = 20_000;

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

    pub(super) fn openraft_config(&self) -> Result<Config, ConfigError> {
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
    }
}
