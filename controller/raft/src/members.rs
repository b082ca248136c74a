//! Raft membership and membership changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{Stream, StreamExt, stream};
use identity::MemberId;
use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver;
use rpc::v1::ProgressReply;
use state::SCHEMA_LEVEL_MIN;

use crate::node::{LeaderError, LeaderResult, Node, map_write_error, with_leader_timeout};
use crate::store::Dir;
use crate::types::{Member, StoredMembership};

/// A member of the Raft cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberInfo {
    /// The member id.
    pub id: MemberId,
    /// Name and addresses.
    pub member: Member,
    /// True for a voter, false for a learner.
    pub voter: bool,
}

/// A membership change.
#[derive(Clone, Debug)]
pub(crate) enum MemberChange {
    /// Adds a non-voting member.
    AddLearner(MemberId, Member),
    /// Promotes a learner to a voter.
    Promote(MemberId),
    /// Removes a member.
    Remove(MemberId),
    /// Transfers leadership to a voter.
    TransferTo(MemberId),
    /// Changes a member's addresses.
    Move(MemberId, Member),
}

impl<D: Dir> Node<D> {
    /// Returns the API addresses of all members.
    pub fn endpoints(&self) -> Vec<String> {
        let members = self.members().into_iter();
        members.map(|info| info.member.address).collect()
    }

    /// Returns all members, ordered by id.
    pub fn members(&self) -> Vec<MemberInfo> {
        member_infos(&self.membership())
    }

    /// Yields immediately, and then at most once per `pause` when the membership or the state may have changed. Ends when Raft stops.
    pub fn watch_members_and_state(&self, pause: Duration) -> impl Stream<Item = ()> + use<D> {
        let sources = (self.raft().server_metrics(), self.applied());
        let later = stream::unfold(sources, move |(mut members, mut applied)| async move {
            tokio::time::sleep(pause).await;
            let is_there = tokio::select! {
                biased;
                changed = members.changed() => changed.is_ok(),
                changed = applied.changed() => changed.is_ok(),
            };
            is_there.then_some(((), (members, applied)))
        });
        stream::iter([()]).chain(later)
    }

    /// Returns the membership in this member's log, which may not be committed yet.
    fn membership(&self) -> Arc<StoredMembership> {
        self.raft()
            .server_metrics()
            .borrow_watched()
            .membership_config
            .clone()
    }

    /// Returns the members that are voters in every configuration that may take effect, even if an election discards uncommitted entries.
    /// Empty if Raft has stopped.
    pub async fn stable_voters(&self) -> BTreeSet<MemberId> {
        let known = self.raft().with_raft_state(|state| {
            let known = &state.membership_state;
            [known.committed().clone(), known.effective().clone()]
        });
        let Ok(known) = known.await else {
            return BTreeSet::new();
        };
        let configurations = known
            .iter()
            .flat_map(|known| known.membership().get_joint_config());
        let common = configurations.cloned().reduce(|common, next| &common & &next);
        common.unwrap_or_default()
    }

    /// Returns all voters, each with its progress if it responds.
    pub async fn query_voters(&self) -> Vec<(MemberInfo, Option<ProgressReply>)> {
        let voters = self.members().into_iter().filter(|info| info.voter);
        join_all(voters.map(|voter| async move {
            let progress = self.progress_of(voter.id).await;
            (voter, progress)
        }))
        .await
    }

    /// Returns the highest schema level that all members support, or `None` if a member does not respond or holds the level.
    pub async fn common_level(&self) -> Option<u32> {
        let members = self.members();
        let queries = members.iter().map(|member| self.progress_of(member.id));
        let levels = join_all(queries).await.into_iter();
        let levels: Option<Vec<u32>> = levels
            .map(|progress| progress.filter(|progress| !progress.holds_schema_level))
            .map(|progress| Some(progress?.schema_level.max(SCHEMA_LEVEL_MIN)))
            .collect();
        levels?.into_iter().min()
    }

    /// Whether the membership is not in joint consensus. If the leader fails between the two steps of a change, it stays joint until the
    /// change is requested again.
    pub fn is_membership_settled(&self) -> bool {
        is_settled(&self.membership())
    }

    /// Returns an id for a joining member. It exceeds all earlier ids, because each join adds a log entry.
    pub fn next_member_id(&self) -> MemberId {
        let highest = self.members().iter().map(|member| member.id).max().unwrap_or(0);
        let last = self.raft().metrics().borrow_watched().last_log_index.unwrap_or(0);
        highest.max(last) + 1
    }

    /// Executes a membership change if this member is the leader.
    pub(crate) async fn change_as_leader(
        &self,
        change: &MemberChange,
    ) -> Result<LeaderResult<()>, LeaderError> {
        let leadership = *self.inner.leadership.borrow();
        if !leadership.is_me {
            return Ok(LeaderResult::NotLeader(
                leadership.leader.filter(|leader| *leader != self.inner.id),
            ));
        }
        let now = self.membership();
        let members = member_infos(&now);
        let info = |id: MemberId| members.iter().find(|member| member.id == id);
        let known = |id: MemberId| {
            info(id).ok_or_else(|| LeaderError::Invalid(format!("there is no member {id} in this cluster")))
        };
        let raft = self.raft();
        let written = match change {
            MemberChange::AddLearner(id, member) => match info(*id) {
                Some(found) if found.member == *member => return self.confirm_committed(&now).await,
                Some(_) => return Err(LeaderError::Invalid(format!("there already is a member {id}"))),
                None => with_leader_timeout(raft.add_learner(*id, member.clone(), false)).await?,
            },
            MemberChange::Promote(id) => match known(*id)? {
                MemberInfo { voter: true, .. } if is_settled(&now) => {
                    return self.confirm_committed(&now).await;
                }
                // This includes a voter in joint consensus, whose promotion is completed here.
                MemberInfo { .. } => {
                    let change = ChangeMembers::AddVoterIds(BTreeSet::from([*id]));
                    with_leader_timeout(raft.change_membership(change, true)).await?
                }
            },
            MemberChange::Remove(id) => {
                let Some(found) = info(*id) else {
                    return self.confirm_committed(&now).await;
                };
                let voters = members.iter().filter(|member| member.voter).count();
                if found.voter && voters == 1 {
                    return Err(LeaderError::Invalid("the last voter can't be removed".to_owned()));
                }
                let ids = BTreeSet::from([*id]);
                let change = if found.voter {
                    ChangeMembers::RemoveVoters(ids)
                } else {
                    ChangeMembers::RemoveNodes(ids)
                };
                let removed = with_leader_timeout(raft.change_membership(change, false)).await?;
                if removed.is_ok() {
                    self.inner.peers.forget(*id);
                }
                removed
            }
            MemberChange::Move(id, member) => {
                if known(*id)?.member == *member {
                    return self.confirm_committed(&now).await;
                }
                // Members authenticate each other by certificate, so two of them can safely share an address for a while, for example while
                // they swap addresses.
                let change = ChangeMembers::SetNodes(BTreeMap::from([(*id, member.clone())]));
                let moved = with_leader_timeout(raft.change_membership(change, true)).await?;
                if moved.is_ok() {
                    self.inner.peers.set_address(*id, member);
                }
                moved
            }
            MemberChange::TransferTo(id) if *id == self.inner.id => return Ok(LeaderResult::Leader(())),
            MemberChange::TransferTo(id) => {
                if !known(*id)?.voter {
                    return Err(LeaderError::Invalid(format!("member {id} has no vote")));
                }
                let sent = raft.trigger().transfer_leader(*id).await;
                return sent
                    .map(LeaderResult::Leader)
                    .map_err(|cause| LeaderError::Stopped(cause.to_string()));
            }
        };
        match written {
            Ok(_) => Ok(LeaderResult::Leader(())),
            Err(cause) => map_write_error(cause),
        }
    }

    /// For a change that is already in the local log, confirms that a quorum has it. An uncommitted entry could still be lost.
    async fn confirm_committed(&self, now: &StoredMembership) -> Result<LeaderResult<()>, LeaderError> {
        let change_index = now.log_id().map(|id| id.index);
        match self.read_index_as_leader().await? {
            LeaderResult::Leader(committed) if change_index <= Some(committed) => {
                Ok(LeaderResult::Leader(()))
            }
            LeaderResult::Leader(_) => Err(LeaderError::Unknown(
                "a quorum does not have the change yet".to_owned(),
            )),
            LeaderResult::NotLeader(leader) => Ok(LeaderResult::NotLeader(leader)),
        }
    }
}

fn member_infos(membership: &StoredMembership) -> Vec<MemberInfo> {
    let voters: BTreeSet<MemberId> = membership.voter_ids().collect();
    membership
        .nodes()
        .map(|(id, member)| MemberInfo {
            id: *id,
            member: member.clone(),
            voter: voters.contains(id),
        })
        .collect()
}

fn is_settled(membership: &StoredMembership) -> bool {
    membership.membership().get_joint_config().len() == 1
}
