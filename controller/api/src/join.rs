//! The join service, which needs no client certificate: a join token admits a node or a member.

use std::net::SocketAddr;

use host::clock::unix_now;
use host::{grpc_service, new_uuid};
use identity::authorities::Authorities;
use identity::ca::{CSR_BYTES_MAX, CaError};
use identity::listen::Caller;
use identity::principal::Identity;
use identity::renewal::REVOCATION_LIFETIME;
use identity::revocations::{self, issuing_time};
use identity::token::{self, JoinTokenError, Role};
use model::object;
use proto::Feature;
use proto::state::v1::{
    Applied, Command, CommandReply, Key, NodeJoin, Revocation, TokenChange, TokenUser, UseToken, command,
    command_reply, token_change,
};
use proto::v1::{Node as NodeObject, NodeStatus, NodeSystemInfo, ObjectMeta};
use raft::store::Dir;
use raft::{ChangeError, Member, MemberInfo, Node, ProposeError};
use rpc::token::JoinToken;
use rpc::v1::join_server::Join;
use rpc::v1::{JoinMemberRequest, JoinMemberResponse, JoinNodeRequest, JoinNodeResponse};
use state::rbac::Access;
use state::{SCHEMA_LEVEL_MIN, State};
use tonic::{Code, Request, Response, Status};

use crate::audit::{self, Audit, AuditedObject};

/// The most labels that a node can set when it joins.
const LABELS_MAX: usize = 64;
/// Longest key or value of a label: a prefix, a slash and a name.
const LABEL_BYTES_MAX: usize = 317;
/// Longest HOST:PORT.
const ADDRESS_BYTES_MAX: usize = 300;
/// The size limit of a request. Unauthenticated clients can send one on each of many streams.
pub(crate) const MESSAGE_BYTES_MAX: usize = 128 << 10;
const _: () = assert!(
    MESSAGE_BYTES_MAX > 2 * (LABELS_MAX * 2 * LABEL_BYTES_MAX + CSR_BYTES_MAX),
    "a request with the maximum number of labels fits"
);

/// Issues credentials to clients with a valid join token.
pub(crate) struct JoinService<D: Dir> {
    node: Node<D>,
    authorities: Authorities,
    audit: Audit,
}

impl<D: Dir> JoinService<D> {
    /// Creates the service on this member.
    pub(crate) fn new(node: Node<D>, authorities: Authorities, audit: Audit) -> Self {
        Self {
            node,
            authorities,
            audit,
        }
    }

    /// Writes a join attempt to the audit log.
    fn audit_attempt<T>(
        &self,
        call: &str,
        resource: &str,
        name: &str,
        from: Option<SocketAddr>,
        result: &Result<T, Status>,
    ) {
        let mut entry = audit::Entry::new(call, &Identity::Anonymous.to_string(), &[], from);
        let access = Access {
            verb: "create".to_owned(),
            resource: resource.to_owned(),
            name: name.to_owned(),
            ..Access::default()
        };
        entry.add_objects([AuditedObject::from_access(&access)].into_iter());
        match result {
            Err(status) if matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied) => {
                entry.refused = Some(status.message().to_owned());
            }
            Err(status) => entry.outcome = Some(format!("{:?}", status.code())),
            Ok(_) => entry.outcome = Some("Ok".to_owned()),
        }
        self.audit.record_unauthenticated(entry);
    }

    /// Validates the token without using it, so that a bad request costs none of its uses.
    fn validate_token(
        &self,
        state: &State,
        text: &str,
        machine: &str,
        role: Role,
        name: &str,
    ) -> Result<ValidatedToken, Status> {
        let token: JoinToken = text
            .parse()
            .map_err(|cause| Status::unauthenticated(format!("{cause}")))?;
        let stored = state.token(&token.id);
        let machine = match state.supports(Feature::RetryableJoins) {
            true => token::hash_machine_secret(&token.id, machine),
            false => Vec::new(),
        };
        let user = TokenUser {
            name: name.to_owned(),
            machine,
        };
        match token::check(stored, &token, role, &user, unix_now()) {
            Ok(again) => Ok(ValidatedToken {
                is_retry: again,
                bound: stored.is_some_and(|token| !token.name.is_empty()),
                usage: UseToken {
                    id: token.id,
                    role: role.as_str().to_owned(),
                    name: user.name,
                    machine: user.machine,
                    ..UseToken::default()
                },
            }),
            Err(refused @ (JoinTokenError::Unknown | JoinTokenError::Expired | JoinTokenError::Used)) => {
                tracing::warn!(token = token.id, name, %refused, "rejected a join request");
                Err(Status::unauthenticated(refused.to_string()))
            }
            Err(refused) => Err(Status::permission_denied(refused.to_string())),
        }
    }

    async fn use_token(&self, usage: UseToken) -> Result<Applied, Status> {
        let change = TokenChange {
            change: Some(token_change::Change::Use(usage)),
        };
        self.propose(command::Kind::Token(change)).await
    }

    /// Uses the token and adds the node in one atomic command.
    async fn join_atomically(
        &self,
        entry: ValidatedToken,
        node: NodeObject,
        revocation: Option<Revocation>,
    ) -> Result<(), Status> {
        let name = entry.usage.name.clone();
        let taken = |status: Status| match status.code() {
            Code::AlreadyExists => name_taken_error(&name),
            _ => status,
        };
        let usage = UseToken {
            join: Some(NodeJoin { node: Some(node) }),
            revocation,
            ..entry.usage
        };
        self.use_token(usage).await.map(|_| ()).map_err(taken)
    }

    /// As `join_atomically`, for a schema level without that command. The steps are not atomic.
    async fn join_in_steps(
        &self,
        entry: ValidatedToken,
        node: NodeObject,
        revocation: Option<Revocation>,
    ) -> Result<(), Status> {
        let (name, uid) = (entry.usage.name.clone(), object_uid(&node));
        self.use_token(entry.usage).await?;
        let joined = self.propose(command::Kind::NodeJoin(NodeJoin { node: Some(node) }));
        let joined = joined.await?.objects;
        // Another machine may have joined under the name since the check.
        if !entry.bound && !joined.iter().any(|node| object::meta(node).uid == uid) {
            return Err(name_taken_error(&name));
        }
        if let Some(revocation) = revocation {
            self.propose(command::Kind::Revocation(revocation)).await?;
        }
        Ok(())
    }

    async fn propose(&self, kind: command::Kind) -> Result<Applied, Status> {
        let command = Command {
            request_id: new_uuid(),
            time: Some(proto::Timestamp {
                seconds: unix_now() as i64,
                nanos: 0,
            }),
            kind: Some(kind),
            ..Default::default()
        };
        let CommandReply { reply } = self.node.propose(command).await.map_err(propose_error_status)?;
        match reply {
            Some(command_reply::Reply::Applied(applied)) => Ok(applied),
            Some(command_reply::Reply::Refused(refused)) if refused.reason == "AlreadyExists" => {
                Err(Status::already_exists(refused.message))
            }
            Some(command_reply::Reply::Refused(refused)) => Err(Status::permission_denied(refused.message)),
            None => Err(Status::internal("the state machine returned no reply")),
        }
    }

    fn cluster_id(state: &State) -> Result<String, Status> {
        let settings = state
            .settings()
            .ok_or_else(|| Status::unavailable("the cluster is still being set up"))?;
        Ok(settings.cluster_id.clone())
    }
}

/// A valid token and its use.
struct ValidatedToken {
    usage: UseToken,
    /// This machine used the token before, and may have missed the response.
    is_retry: bool,
    /// The token is bound to the name.
    bound: bool,
}

fn object_uid(node: &NodeObject) -> String {
    node.metadata
        .as_ref()
        .map_or_else(String::new, |meta| meta.uid.clone())
}

fn propose_error_status(cause: ProposeError) -> Status {
    match cause {
        ProposeError::TooLarge { .. } => Status::invalid_argument(cause.to_string()),
        _ => Status::unavailable(cause.to_string()),
    }
}

/// The error for a name in use. Only a token that is bound to the name can take over a node.
fn name_taken_error(name: &str) -> Status {
    Status::already_exists(format!(
        "there already is a node {name}; to join it again, use a token from `ctl token create --name {name}`"
    ))
}

fn sign_error_status(cause: CaError) -> Status {
    Status::invalid_argument(cause.to_string())
}

fn validate_address(text: &str, what: &str) -> Result<(), Status> {
    let port = text
        .rsplit_once(':')
        .filter(|(host, _)| !host.is_empty())
        .and_then(|(_, port)| port.parse::<u16>().ok());
    match port {
        Some(_) if text.len() <= ADDRESS_BYTES_MAX => Ok(()),
        _ => Err(Status::invalid_argument(format!("the {what} is not HOST:PORT"))),
    }
}

/// The client's address.
fn address_of<T>(request: &Request<T>) -> Option<SocketAddr> {
    request.extensions().get::<Caller>().map(|caller| caller.address)
}

grpc_service!(
    /// The calls of joining machines.
    impl<D: Dir> Join for JoinService<D> {
        async fn join_node(
            &self,
            request: Request<JoinNodeRequest>,
        ) -> Result<Response<JoinNodeResponse>, Status> {
            let (from, name) = (address_of(&request), request.get_ref().name.clone());
            let result = self.admit_node(request.into_inner()).await;
            self.audit_attempt("JoinNode", "nodes", &name, from, &result);
            result.map(Response::new)
        }

        async fn join_member(
            &self,
            request: Request<JoinMemberRequest>,
        ) -> Result<Response<JoinMemberResponse>, Status> {
            let (from, name) = (address_of(&request), request.get_ref().name.clone());
            let result = self.admit_member(request.into_inner()).await;
            self.audit_attempt("JoinMember", "members", &name, from, &result);
            result.map(Response::new)
        }
    }
);

impl<D: Dir> JoinService<D> {
    async fn admit_node(&self, request: JoinNodeRequest) -> Result<JoinNodeResponse, Status> {
        let labels = &request.labels;
        if labels.len() > LABELS_MAX {
            let message = format!(
                "{} labels are too many: a node can join with {LABELS_MAX}",
                labels.len()
            );
            return Err(Status::invalid_argument(message));
        }
        let long = |text: &&String| text.len() > LABEL_BYTES_MAX;
        if let Some(long) = labels.iter().flat_map(|(key, value)| [key, value]).find(long) {
            let message = format!(
                "the label `{}` has {} characters; the limit is {LABEL_BYTES_MAX}",
                model::text::excerpt(long),
                long.len()
            );
            return Err(Status::invalid_argument(message));
        }
        let state = self.node.read().await?;
        let entry = self.validate_token(
            &state,
            &request.token,
            &request.machine,
            Role::Node,
            &request.name,
        )?;
        let cluster_id = Self::cluster_id(&state)?;
        let key = Key {
            kind: "Node".to_owned(),
            namespace: String::new(),
            name: request.name.clone(),
        };
        if !entry.bound && !entry.is_retry && state.get(&key).is_some() {
            return Err(name_taken_error(&request.name));
        }
        if let Some(pod) = state.fenced_pod_on_deleted_node(&request.name) {
            return Err(Status::failed_precondition(format!(
                "node {} was deleted, and its pod {}/{}, which must not run twice, may still run there: join again in a minute",
                request.name, pod.namespace, pod.name
            )));
        }
        // The new certificate must be issued after any revocation of this name.
        let identity = Identity::Node(request.name.clone()).to_string();
        let now = issuing_time(&state, &identity, unix_now());
        // A machine that had this name before may still have a usable certificate, which must be revoked.
        let known = !entry.is_retry && (state.get(&key).is_some() || !state.history(&key).is_empty());
        let revocation = known.then(|| revocations::revocation(&identity, REVOCATION_LIFETIME, unix_now()));
        let now = now.max(revocation.as_ref().map_or(0, revocations::first_valid_issue_time));
        let authority = self.authorities.issuing(state.ca_rotation());
        // A Node that exists keeps its uid when a machine joins under its name.
        let new_uid = new_uuid();
        let existing = state.get(&key);
        let uid = existing.as_ref().map_or(&new_uid, |node| &object::meta(node).uid);
        let certificate = authority.sign_node(&request.csr, &request.name, uid, now);
        let certificate = certificate.map_err(sign_error_status)?;
        let metadata = ObjectMeta {
            name: request.name.clone(),
            uid: new_uid,
            labels: request.labels,
            ..ObjectMeta::default()
        };
        // The issuer shows whether the node must join again after a CA rotation, even if its agent has not connected yet.
        let info = (state.supports(Feature::CaRotation)).then(|| NodeSystemInfo {
            certificate_issuer: authority.name().to_owned(),
            ..NodeSystemInfo::default()
        });
        let node = NodeObject {
            metadata: Some(metadata),
            status: info.map(|info| NodeStatus {
                node_info: Some(info),
                ..NodeStatus::default()
            }),
            ..NodeObject::default()
        };
        match state.supports(Feature::RetryableJoins) {
            true => self.join_atomically(entry, node, revocation).await?,
            false => self.join_in_steps(entry, node, revocation).await?,
        }
        tracing::info!(node = request.name, "a node joined");
        Ok(JoinNodeResponse {
            certificate,
            ca: authority.certificate().to_owned(),
            endpoints: self.node.endpoints(),
            cluster_id,
        })
    }

    async fn admit_member(&self, request: JoinMemberRequest) -> Result<JoinMemberResponse, Status> {
        validate_address(&request.address, "address")?;
        validate_address(&request.peer_address, "address for members")?;
        let state = self.node.read().await?;
        let entry = self.validate_token(
            &state,
            &request.token,
            &request.machine,
            Role::Member,
            &request.name,
        )?;
        let level = request.schema_level.max(SCHEMA_LEVEL_MIN);
        if level < state.level() {
            return Err(Status::failed_precondition(format!(
                "this controller knows schema level {level}, the cluster is at {}: install the version of the others",
                state.level()
            )));
        }
        let cluster_id = Self::cluster_id(&state)?;
        let known = self.node.members();
        match known.iter().find(|info| info.member.name == request.name) {
            // The member missed the response with its id, and gets a new one. It is only a learner, so removing it is safe.
            Some(info) if entry.is_retry && !info.voter => {
                let removing = self.node.remove(info.id).await;
                removing.map_err(|cause| Status::unavailable(cause.to_string()))?;
            }
            Some(_) => {
                return Err(Status::already_exists(format!(
                    "there already is a controller {0}; remove it first with `ctl cluster remove {0}`",
                    request.name
                )));
            }
            None => {}
        }
        self.use_token(entry.usage).await?;
        let member = Member {
            name: request.name.clone(),
            address: request.address,
            peer_address: request.peer_address,
        };
        let member_id = loop {
            let number = self.node.next_member_id();
            let cause = match self.node.add_learner(number, member.clone()).await {
                Ok(()) => break number,
                Err(cause) => cause,
            };
            if !matches!(cause, ChangeError::Refused(_)) {
                return Err(Status::unavailable(cause.to_string()));
            }
            // A concurrent join may have taken this id. Each retry means that another member has joined.
            self.node.read().await?;
            let taken = |info: &MemberInfo| info.id == number && info.member.name != request.name;
            if !self.node.members().iter().any(taken) {
                return Err(Status::failed_precondition(cause.to_string()));
            }
        };
        tracing::info!(member = request.name, id = member_id, "a controller joined");
        let members = self.node.members().into_iter().map(|info| rpc::v1::Member {
            id: info.id,
            name: info.member.name,
            address: info.member.address,
            peer_address: info.member.peer_address,
            ..rpc::v1::Member::default()
        });
        Ok(JoinMemberResponse {
            ca: self.authorities.certificates(),
            ca_key: self.authorities.keys(),
            member_id,
            members: members.collect(),
            cluster_id,
        })
    }
}
