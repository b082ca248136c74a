//! The `RotateCa` call: begins a CA rotation, reports its progress, and finishes it. The members execute the rotation themselves
//! (`nodes::rotation`).

use admission::refusal::{Reason, reject};
use authorization::access;
use base::error_chain;
use host::clock::unix_now;
use identity::authorities::id;
use identity::ca::Authority;
use identity::listen::Caller;
use nodes::rotation;
use proto::Feature;
use proto::state::v1::CaBegin;
use proto::state::v1::ca_step::Step;
use raft::{CommitError, ProposeError};
use rpc::v1::{RotateCaRequest, RotateCaResponse};
use state::State;
use state::rotation::{FINISHED, ISSUING, SPREADING};
use tonic::{Request, Status};

use crate::Service;
use crate::audited_call::{CallInfo, Requester};

/// Maximum number of names in an error. The rotation's status lists all of them.
const NAMES_MAX: usize = 10;

impl Service {
    /// Handles `RotateCa`, which only administrators may call.
    pub(crate) async fn handle_rotate_ca(
        &self,
        request: Request<RotateCaRequest>,
    ) -> Result<RotateCaResponse, Status> {
        let requester = Requester::from_extensions(request.extensions())?;
        let shown = request.extensions().get::<Caller>();
        let issuer = shown.map(|caller| caller.authenticated.issuer.clone());
        let request = request.into_inner();
        let call = match request.step.as_str() {
            "" => CallInfo::reads("RotateCa"),
            _ => CallInfo::writes("RotateCa"),
        };
        let authorized = self
            .authorize(call, requester, |_| Ok(access::all_permissions()))
            .await?;
        let response = self.do_rotate(&request, &issuer.unwrap_or_default()).await;
        authorized.finish(response).await
    }

    /// `issuer` is the CA of the caller's certificate, or empty if the caller has none.
    async fn do_rotate(&self, request: &RotateCaRequest, issuer: &str) -> Result<RotateCaResponse, Status> {
        match request.step.as_str() {
            "" => {}
            "BEGIN" => self.begin_rotation(request.force).await?,
            "FINISH" => self.finish_rotation(request.force, issuer).await?,
            other => {
                let message = format!("step: must be BEGIN, FINISH or empty, is `{other}`");
                return Err(reject(Reason::Invalid, message));
            }
        }
        Ok(self.rotation_progress(&self.state().await?))
    }

    /// Does nothing if a rotation is already in progress.
    async fn begin_rotation(&self, force: bool) -> Result<(), Status> {
        let change = self.authorities.lock().await;
        let state = self.state().await?;
        let current = match state.ca_rotation() {
            None => Some(self.authorities.issuing(None)),
            Some(rotation) => match rotation.phase.as_str() {
                SPREADING if force => self.authorities.get(&rotation.before),
                SPREADING | ISSUING => return Ok(()),
                _ => self.authorities.get(&rotation.ca),
            },
        };
        let current = current.ok_or_else(lagging_member_error)?;
        if !state.supports(Feature::CaRotation) {
            return Err(Status::from(ProposeError::Level {
                needed: Feature::CaRotation.level(),
                known: state.level(),
            }));
        }
        let settings = state.settings();
        let settings = settings.ok_or_else(|| Status::unavailable("the cluster is still being set up"))?;
        let failed = |cause: &dyn std::error::Error| {
            let cause = error_chain(cause);
            tracing::error!(cause, "cannot create a new CA");
            Status::internal(format!("this controller cannot create a new CA: {cause}"))
        };
        let new =
            Authority::generate_next(&settings.cluster_id, unix_now()).map_err(|cause| failed(&cause))?;
        let begin = CaBegin {
            ca: id(&new),
            member: self.node.id(),
            before: id(&current),
        };
        // Persist the key before proposing the rotation, because no other member has it yet.
        change.add(&current, new).map_err(|cause| failed(&cause))?;
        self.propose_rotation_step(Step::Begin(begin)).await
    }

    async fn finish_rotation(&self, force: bool, issuer: &str) -> Result<(), Status> {
        let state = self.state().await?;
        let Some(rotation) = state.ca_rotation() else {
            let message = "no CA rotation is in progress; start one with `ctl auth rotate-ca`";
            return Err(reject(Reason::Conflict, message.to_owned()));
        };
        if rotation.phase == FINISHED {
            return Ok(()); // a repeated request
        }
        let progress = self.rotation_progress(&state);
        if progress.members.is_empty() && rotation.phase == SPREADING {
            return Err(Status::unavailable(
                "the new CA is not issuing certificates yet; try again",
            ));
        }
        if !progress.members.is_empty() {
            let message = format!(
                "not every controller has the key of the new CA yet: start {}, or remove it with `ctl cluster remove`",
                format_names(&progress.members)
            );
            return Err(reject(Reason::Conflict, message));
        }
        let new = self
            .authorities
            .get(&rotation.ca)
            .ok_or_else(lagging_member_error)?;
        // The caller would lose access, and there may be no other administrator.
        if !issuer.is_empty() && issuer != new.name() {
            let message =
                "your own certificate was issued by the old CA: renew it first with `ctl auth renew`";
            return Err(reject(Reason::Conflict, message.to_owned()));
        }
        if !progress.nodes.is_empty() && !force {
            let message = format!(
                "nodes still use a certificate of the old CA: {}. They renew it within a minute, those of an older \
                 version within half a day; with --force they have to join again",
                format_names(&progress.nodes)
            );
            return Err(reject(Reason::Conflict, message));
        }
        self.propose_rotation_step(Step::Finish(rotation.ca.clone()))
            .await
    }

    async fn propose_rotation_step(&self, step: Step) -> Result<(), Status> {
        let proposed = rotation::propose(&self.node, step).await;
        proposed.map_err(|cause| match cause {
            CommitError::Rejected(message) => reject(Reason::Conflict, message),
            CommitError::Unconfirmed(cause) => cause.into(),
        })
    }

    fn rotation_progress(&self, state: &State) -> RotateCaResponse {
        let Some(rotation) = state.ca_rotation() else {
            return RotateCaResponse::default();
        };
        let mut progress = RotateCaResponse {
            phase: rotation.phase.clone(),
            since: rotation.since,
            ..Default::default()
        };
        if rotation.phase != FINISHED {
            progress.members = rotation::members_without_key(&self.node, rotation);
        }
        let new = self.authorities.get(&rotation.ca);
        for node in state.nodes() {
            let info = node.status.as_ref().and_then(|status| status.node_info.as_ref());
            let issuer = info.map_or("", |info| info.certificate_issuer.as_str());
            if new.as_ref().is_some_and(|new| new.name() == issuer) {
                continue;
            }
            let name = node.metadata.as_ref().map(|meta| meta.name.clone());
            let name = name.unwrap_or_default();
            match state.is_node_alive(&name) {
                true => progress.nodes.push(name),
                false => progress.lost_nodes.push(name),
            }
        }
        progress
    }
}

fn lagging_member_error() -> Status {
    Status::unavailable("this controller has not caught up with the CA rotation; try again")
}

fn format_names(names: &[String]) -> String {
    let shown = names.iter().take(NAMES_MAX).map(String::as_str);
    let shown = shown.collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(NAMES_MAX) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}
