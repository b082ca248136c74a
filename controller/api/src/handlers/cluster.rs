//! The calls for cluster members and join tokens.

use admission::refusal::{Reason, from_state_machine, refusal, rejection_status};
use authorization::access;
use futures_util::future::join_all;
use host::clock::unix_now;
use host::new_uuid;
use identity::MemberId;
use identity::token::{self, LIFE_SECONDS, LIFETIME_SECONDS_MAX, Role, USES_MAX};
use model::name;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::token_change::Change;
use proto::state::v1::{Token, TokenChange};
use raft::{ChangeError, MemberInfo};
use rpc::v1::{
    CreateTokenRequest, CreateTokenResponse, ListTokensResponse, Member, MembersRequest, MembersResponse,
    ProgressReply, RemoveMemberRequest, RemoveMemberResponse, RevokeTokenRequest, RevokeTokenResponse,
};
use state::SCHEMA_LEVEL_MIN;
use tonic::{Request, Status};

use crate::audited_call::{CallInfo, Requester};
use crate::{Author, Service};

/// The validated and defaulted parameters of a join token.
#[derive(Debug, PartialEq, Eq)]
struct TokenParameters {
    role: Role,
    life_seconds: u32,
    uses: u32,
}

fn validate_token_request(request: &CreateTokenRequest) -> Result<TokenParameters, Status> {
    let mut refusals = Vec::new();
    let mut refuse = |path: &str, message: String| refusals.push(refusal(0, path, Reason::Invalid, message));
    let role = Role::parse(&request.role);
    if role.is_none() {
        refuse("role", format!("must be member or node, is `{}`", request.role));
    }
    let life_seconds = match request.ttl_seconds {
        0 => LIFE_SECONDS,
        seconds => seconds,
    };
    if life_seconds > LIFETIME_SECONDS_MAX {
        refuse(
            "ttlSeconds",
            format!("must be at most {LIFETIME_SECONDS_MAX} s (a week), is {life_seconds} s"),
        );
    }
    let uses = request.uses.max(1);
    if uses > USES_MAX {
        refuse("uses", format!("must be at most {USES_MAX}, is {uses}"));
    }
    if !request.name.is_empty()
        && let Err(message) = name::validate_dns1123_subdomain(&request.name)
    {
        refuse("name", message.into());
    }
    match role {
        Some(role) if refusals.is_empty() => Ok(TokenParameters {
            role,
            life_seconds,
            uses,
        }),
        _ => Err(rejection_status(refusals)),
    }
}

impl Service {
    pub(super) async fn handle_members(
        &self,
        request: Request<MembersRequest>,
    ) -> Result<MembersResponse, Status> {
        let requester = Requester::from_extensions(request.extensions())?;
        let needs = access::for_bulkhead_resource("list", "members", "");
        let authorized = self
            .authorize_without_leader(CallInfo::reads("Members"), requester, needs)
            .await?;
        authorized.finish(Ok(self.do_members().await)).await
    }

    pub(crate) async fn do_create_token(
        &self,
        request: &CreateTokenRequest,
        by: &Author,
    ) -> Result<CreateTokenResponse, Status> {
        let TokenParameters {
            role,
            life_seconds,
            uses,
        } = validate_token_request(request)?;
        let state = self.state().await?;
        let (text, stored) = token::create(
            role,
            &request.name,
            life_seconds,
            uses,
            self.authorities.issuing(state.ca_rotation()).sha256(),
            unix_now(),
        );
        let expires = stored.expires;
        self.change_token(by, Change::Create(stored)).await?;
        Ok(CreateTokenResponse {
            token: text.to_string(),
            expires,
        })
    }

    pub(crate) async fn do_list_tokens(&self) -> Result<ListTokensResponse, Status> {
        let state = self.state().await?;
        let shown = |token: &Token| Token {
            secret_hash: Vec::new(),
            users: Vec::new(),
            ..token.clone()
        };
        Ok(ListTokensResponse {
            tokens: state.tokens().map(shown).collect(),
        })
    }

    pub(crate) async fn do_revoke_token(
        &self,
        request: RevokeTokenRequest,
        by: &Author,
    ) -> Result<RevokeTokenResponse, Status> {
        if request.id.is_empty() {
            return Err(Status::invalid_argument("the request does not specify a token"));
        }
        self.change_token(by, Change::Revoke(request.id)).await?;
        Ok(RevokeTokenResponse {})
    }

    async fn change_token(&self, by: &Author, change: Change) -> Result<(), Status> {
        let body = Body::Token(TokenChange { change: Some(change) });
        match self.propose(by, new_uuid(), body).await? {
            Ok(_) => Ok(()),
            Err(refusal) => Err(rejection_status(vec![from_state_machine(0, &refusal)])),
        }
    }

    /// Lists the members. This also works without a leader, because that is when operators need it.
    pub(crate) async fn do_members(&self) -> MembersResponse {
        let leader = self.node.leadership().borrow().leader;
        // An operator who removes a machine relies on the members that are reported as voters.
        let voters = self.node.stable_voters().await;
        let members = self.node.members().into_iter().map(|member| MemberInfo {
            voter: voters.contains(&member.id),
            ..member
        });
        let queries = members.map(|member| async move {
            let progress = self.node.progress_of(member.id).await;
            describe_member(member, leader, progress)
        });
        let members = join_all(queries).await;
        let state = self.node.local_state();
        let settings = state.settings().cloned().unwrap_or_default();
        MembersResponse {
            members,
            cluster_id: settings.cluster_id,
            schema_level: state.level(),
            lease_ms: state.lease_ms(),
            previous_lease_ms: settings.previous_lease_ms,
        }
    }

    /// Whether no other responding member keeps an upgrade from being finalized.
    async fn is_last_holder(&self, id: MemberId) -> bool {
        if self.node.local_state().level() == self.node.schema_level() {
            return false;
        }
        let members = self.do_members().await.members;
        let holders = members.iter().filter(|member| member.holds_schema_level);
        holders.map(|member| member.id).eq([id])
    }

    /// Unless forced, it refuses if too few of the remaining voters respond to form a quorum, or if the removal would finalize an upgrade.
    pub(crate) async fn do_remove_member(
        &self,
        request: &RemoveMemberRequest,
    ) -> Result<RemoveMemberResponse, Status> {
        let name = &request.name;
        // Catch up first, or a lagging member would miss members that have joined.
        self.state().await?;
        let members = self.node.members();
        let Some(found) = members.iter().find(|info| info.member.name == *name) else {
            let message = format!("there is no controller `{name}`; `ctl cluster members` lists them");
            return Err(Status::not_found(message));
        };
        if found.voter && !request.force {
            let rest = members.iter().filter(|info| info.voter && info.id != found.id);
            let answers = join_all(rest.map(|info| self.node.progress_of(info.id))).await;
            let (responding, all) = (answers.iter().flatten().count(), answers.len());
            if all > 0 && responding * 2 <= all {
                return Err(Status::failed_precondition(format!(
                    "without {name}, only {responding} of the {all} voting controllers respond, which is not a \
                     quorum. Bring another controller back first, or use --force"
                )));
            }
        }
        if !request.force && self.is_last_holder(found.id).await {
            return Err(Status::failed_precondition(format!(
                "only {name} holds the schema level, so its removal would finalize the upgrade. Create hold-schema-level in \
                 another controller's data directory first, or use --force"
            )));
        }
        match self.node.remove(found.id).await {
            Ok(()) => Ok(RemoveMemberResponse {}),
            Err(cause @ ChangeError::Refused(_)) => Err(Status::failed_precondition(cause.to_string())),
            Err(cause) => Err(Status::unavailable(cause.to_string())),
        }
    }
}

/// Describes a member and its role.
///
/// A joining member can be elected during its promotion, and is then still reported as a learner. Until the promotion completes, writes
/// also need a quorum of the old voters, which with two old voters means both. If the member were reported as the leader, an operator might
/// remove an old voter and stop the cluster permanently.
fn describe_member(member: MemberInfo, leader: Option<MemberId>, progress: Option<ProgressReply>) -> Member {
    let role = match &progress {
        None => "unreachable",
        Some(_) if !member.voter => "learner",
        Some(_) if leader == Some(member.id) => "leader",
        Some(_) => "follower",
    };
    let schema_level = progress.map_or(0, |progress| progress.schema_level.max(SCHEMA_LEVEL_MIN));
    let progress = progress.unwrap_or_default();
    Member {
        id: member.id,
        name: member.member.name,
        address: member.member.address,
        peer_address: member.member.peer_address,
        role: role.to_owned(),
        last_log_index: progress.last_log_index,
        applied_index: progress.applied_index,
        term: progress.term,
        nearly_full: progress.nearly_full,
        schema_level,
        holds_schema_level: progress.holds_schema_level,
        wall_clock_ms: progress.wall_clock_ms,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(role: &str, name: &str, ttl_seconds: u32, uses: u32) -> CreateTokenRequest {
        CreateTokenRequest {
            role: role.to_owned(),
            name: name.to_owned(),
            ttl_seconds,
            uses,
        }
    }

    #[test]
    fn join_token_defaults_to_one_hour_and_one_use() {
        let expected = TokenParameters {
            role: Role::Node,
            life_seconds: 3600,
            uses: 1,
        };
        assert_eq!(
            validate_token_request(&request("node", "", 0, 0)).unwrap(),
            expected
        );
        assert_eq!(
            validate_token_request(&request("member", "c2", 60, 1))
                .unwrap()
                .life_seconds,
            60
        );
    }

    #[test]
    fn invalid_join_token_parameters_are_rejected() {
        for (role, name, ttl, uses, path) in [
            ("admin", "", 0, 0, "role"),
            ("node", "", LIFETIME_SECONDS_MAX + 1, 0, "ttlSeconds"),
            ("node", "", 0, USES_MAX + 1, "uses"),
            ("node", "Not A Name", 0, 0, "name"),
        ] {
            let refused = validate_token_request(&request(role, name, ttl, uses)).unwrap_err();
            assert!(
                refused.message().starts_with(path),
                "{path}: {}",
                refused.message()
            );
        }
    }

    /// Returns the reported role while member 1 is the leader.
    fn role(id: MemberId, voter: bool, answers: bool) -> String {
        let member = MemberInfo {
            id,
            member: raft::Member::default(),
            voter,
        };
        describe_member(member, Some(1), answers.then(ProgressReply::default)).role
    }

    #[test]
    fn leader_with_unfinished_promotion_is_reported_as_learner() {
        assert_eq!(role(1, false, true), "learner");
    }

    #[test]
    fn unresponsive_member_is_unreachable_whatever_its_role() {
        assert_eq!(role(1, true, true), "leader");
        assert_eq!(role(2, true, true), "follower");
        assert_eq!(role(3, false, true), "learner");
        assert_eq!(role(1, true, false), "unreachable");
    }
}
