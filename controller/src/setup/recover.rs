//! `bulkhead-controller recover`: continues a cluster that has lost its quorum, with this member as its only member.
//!
//! `member.json` is written first and last. After a crash in between, the controller refuses to run, and the command can be repeated.

use std::time::Duration;

use futures_util::future::join_all;
use identity::MemberId;
use raft::offline::Offline;
use raft::peers::Lane;
use raft::{Peers, next_generation};
use rpc::v1::ProgressRequest;
use rpc::v1::raft_client::RaftClient;
use serde::{Deserialize, Serialize};

use super::{MemberConfig, MemberIdentity, MemberPaths, SetupError, SetupFuture};

/// How long another member has to respond before it counts as stopped.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Former ids that a member keeps: each is one more name in its certificate.
const FORMER_IDS_MAX: usize = 8;

/// Whether a member may run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecoveryState {
    /// It may run.
    #[default]
    Member,
    /// A recovery has started and not finished.
    Recovering,
    /// The cluster was recovered without this member.
    Superseded,
}

impl RecoveryState {
    /// Returns the reason why the member `name` must not run.
    pub(crate) fn check(self, name: &str) -> Result<(), SetupError> {
        let name = name.to_owned();
        match self {
            Self::Member => Ok(()),
            Self::Recovering => Err(SetupError::RecoveryInterrupted { name }),
            Self::Superseded => Err(SetupError::Superseded { name }),
        }
    }
}

/// Whether [`recover`] changes the data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoveryMode {
    /// Only report the member's data.
    DryRun,
    /// Rewrite the data directory.
    ForceNewCluster,
}

/// The data that a recovery starts from.
#[derive(Debug)]
pub struct RecoveryReport {
    /// The member's name.
    pub name: String,
    /// The term of its last log entry.
    pub term: u64,
    /// The index of its last log entry.
    pub index: u64,
    /// The revision of its state.
    pub revision: u64,
    /// The names of the members that the recovery removes.
    pub removed: Vec<String>,
    /// Single-node CSI volumes wait for an operator. False in a dry run.
    pub holds_csi_volumes: bool,
}

/// Makes this stopped member the only member of its cluster.
pub fn recover(paths: &MemberPaths, mode: RecoveryMode) -> SetupFuture<'_, RecoveryReport> {
    Box::pin(async move {
        let (loaded, offline) = paths.open_offline().await?;
        let mut identity = loaded.identity.clone();
        let others = offline
            .members
            .values()
            .filter(|member| member.name != identity.name);
        let mut survivor = RecoveryReport {
            name: identity.name.clone(),
            term: offline.last.leader_id.term,
            index: offline.last.index,
            revision: offline.state.revision(),
            removed: others.map(|member| member.name.clone()).collect(),
            holds_csi_volumes: false,
        };
        match (mode, identity.standing) {
            (_, RecoveryState::Superseded) => return Err(SetupError::Superseded { name: identity.name }),
            (RecoveryMode::DryRun, _) => return Ok(survivor),
            (RecoveryMode::ForceNewCluster, RecoveryState::Recovering) => {}
            (RecoveryMode::ForceNewCluster, RecoveryState::Member) => {
                check_others_are_stopped(paths, &loaded, &offline).await?;
                identity.former_ids.insert(0, identity.id);
                identity.former_ids.truncate(FORMER_IDS_MAX);
                identity.id = next_generation(identity.id);
                identity.standing = RecoveryState::Recovering;
                paths.write_identity(&identity)?;
            }
        }
        let state = offline.force_new_cluster(identity.id, identity.member()).await?;
        survivor.holds_csi_volumes = state.holds_csi_volumes();
        paths.write_identity(&MemberIdentity {
            standing: RecoveryState::Member,
            began: true,
            ..identity
        })?;
        Ok(survivor)
    })
}

/// Fails if another member responds. A member that still runs may have a quorum or later writes, or it may have been recovered already.
async fn check_others_are_stopped(
    paths: &MemberPaths,
    loaded: &MemberConfig,
    offline: &Offline,
) -> Result<(), SetupError> {
    let peers = Peers::from(loaded.live.client_config(loaded.authorities.trust()));
    let others = offline
        .members
        .iter()
        .filter(|(id, _)| **id != loaded.identity.id);
    let mut probes = Vec::new();
    for (id, member) in others {
        peers.set_address(*id, member);
        let (peers, id, name) = (peers.clone(), *id, member.name.clone());
        probes.push(async move { responds(&peers, id).await.then_some(name) });
    }
    let running: Vec<String> = join_all(probes).await.into_iter().flatten().collect();
    if peers.is_superseded() {
        return Err(paths.record_superseded());
    }
    match running.is_empty() {
        true => Ok(()),
        false => Err(SetupError::OthersRunning {
            names: running.join(", "),
        }),
    }
}

async fn responds(peers: &Peers, id: MemberId) -> bool {
    let Some(Ok(channel)) = peers.channel(id, Lane::Calls) else {
        return false;
    };
    let mut client = RaftClient::new(channel);
    let progress = tokio::time::timeout(PROBE_TIMEOUT, client.progress(ProgressRequest {}));
    matches!(progress.await, Ok(Ok(_)))
}

impl MemberPaths {
    /// Loads the configuration and the data of a stopped member.
    pub(super) async fn open_offline(&self) -> Result<(MemberConfig, Offline), SetupError> {
        let loaded = self.load()?;
        let (log, snapshots) = self.open_store()?;
        let offline = Offline::open(log, snapshots, loaded.keys.clone()).await?;
        Ok((loaded, offline))
    }

    /// Records that the cluster was recovered without this member, so that it never starts again. Returns the error to exit with.
    pub(crate) fn record_superseded(&self) -> SetupError {
        let recorded = self.identity().and_then(|mut identity| {
            identity.standing = RecoveryState::Superseded;
            self.write_identity(&identity)?;
            Ok(identity.name)
        });
        match recorded {
            Ok(name) => SetupError::Superseded { name },
            Err(cause) => cause,
        }
    }
}
