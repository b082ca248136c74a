//! The `RotateCa` call: begins a CA rotation, reports its progress, and finishes it. The members execute the rotation themselves
//! (`security/rotation.rs`).

use proto::state::v1::CaBegin;
use proto::state::v1::ca_step::Step;
use rpc::v1::{RotateCaRequest, RotateCaResponse};
use state::State;
use state::level::CHANGES_OF_THE_CA;
use state::rotation::{FINISHED, ISSUING, SPREADING};
use tonic::{Request, Status};

use super::Service;
use super::admit::{Asker, Call};
use super::status::proposing;
use crate::admission::access;
use crate::admission::refusal::{Reason, refused_one};
use crate::raft::ProposeError;
use crate::security::authorities::id;
use crate::security::ca::Authority;
use crate::security::listen::Caller;
use crate::security::{rotation, unix_now};

/// Maximum number of names in an error. The rotation's status lists all of them.
const NAMES_MAX: usize = 10;

impl Service {
    /// Only for administrators.
    pub(super) async fn rotate(&self, request: Request<RotateCaRequest>) -> Result<RotateCaResponse, Status> {
        let asker = Asker::of(request.extensions())?;
        let shown = request.extensions().get::<Caller>();
        let issuer = shown.map(|caller| caller.authenticated.issuer.clone());
        let request = request.into_inner();
        let call = match request.step.as_str() {
            "" => Call::reads("RotateCa"),
            _ => Call::writes("RotateCa"),
        };
        let admitted = self.admit(call, asker, |_| Ok(access::everything())).await?;
        let answer = self.do_rotate(&request, &issuer.unwrap_or_default()).await;
        admitted.done(answer).await
    }

    /// `issuer` is the CA of the caller's certificate, or empty if the caller has none.
    async fn do_rotate(&self, request: &RotateCaRequest, issuer: &str) -> Result<RotateCaResponse, Status> {
        match request.step.as_str() {
            "" => {}
            "BEGIN" => self.begin_rotation(request.force).await?,
            "FINISH" => self.finish_rotation(request.force, issuer).await?,
            other => {
                let message = format!("step: must be BEGIN, FINISH or empty, is `{other}`");
                return Err(refused_one(Reason::Invalid, message));
            }
        }
        Ok(self.progress_of_rotation(&self.state().await?))
    }

    /// Does nothing if a rotation is already in progress.
    async fn begin_rotation(&self, force: bool) -> Result<(), Status> {
        let change = self.authorities.change().await;
        let state = self.state().await?;
        let current = match state.ca_rotation() {
            None => Some(self.authorities.issuing(None)),
            Some(rotation) => match rotation.phase.as_str() {
                SPREADING if force => self.authorities.get(&rotation.before),
                SPREADING | ISSUING => return Ok(()),
                _ => self.authorities.get(&rotation.ca),
            },
        };
        let current = current.ok_or_else(behind)?;
        if state.level() < CHANGES_OF_THE_CA {
            return Err(proposing(ProposeError::Level {
                needed: CHANGES_OF_THE_CA,
                known: state.level(),
            }));
        }
        let settings = state.settings();
        let settings = settings.ok_or_else(|| Status::unavailable("the cluster is still being set up"))?;
        let failed = |cause: &dyn std::error::Error| {
            let cause = crate::chain(cause);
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
        self.step(Step::Begin(begin)).await
    }

    async fn finish_rotation(&self, force: bool, issuer: &str) -> Result<(), Status> {
        let state = self.state().await?;
        let Some(rotation) = state.ca_rotation() else {
            let message = "no CA rotation is in progress; start one with `ctl auth rotate-ca`";
            return Err(refused_one(Reason::Conflict, message.to_owned()));
        };
        if rotation.phase == FINISHED {
            return Ok(()); // a repeated request
        }
        let progress = self.progress_of_rotation(&state);
        if progress.members.is_empty() && rotation.phase == SPREADING {
            return Err(Status::unavailable(
                "the new CA is not issuing certificates yet; try again",
            ));
        }
        if !progress.members.is_empty() {
            let message = format!(
                "not every controller has the key of the new CA yet: start {}, or remove it with `ctl cluster remove`",
                listed(&progress.members)
            );
            return Err(refused_one(Reason::Conflict, message));
        }
        let new = self.authorities.get(&rotation.ca).ok_or_else(behind)?;
        // The caller would lose access, and there may be no other administrator.
        if !issuer.is_empty() && issuer != new.name() {
            let message =
                "your own certificate was issued by the old CA: renew it first with `ctl auth renew`";
            return Err(refused_one(Reason::Conflict, message.to_owned()));
        }
        if !progress.nodes.is_empty() && !force {
            let message = format!(
                "nodes still use a certificate of the old CA: {}. They renew it within a minute, those of an older \
                 version within half a day; with --force they have to join again",
                listed(&progress.nodes)
            );
            return Err(refused_one(Reason::Conflict, message));
        }
        self.step(Step::Finish(rotation.ca.clone())).await
    }

    async fn step(&self, step: Step) -> Result<(), Status> {
        let noted = rotation::propose(&self.node, step).await.map_err(proposing)?;
        noted.map_err(|message| refused_one(Reason::Conflict, message))
    }

    fn progress_of_rotation(&self, state: &State) -> RotateCaResponse {
        let Some(rotation) = state.ca_rotation() else {
            return RotateCaResponse::default();
        };
        let mut progress = RotateCaResponse {
            phase: rotation.phase.clone(),
            since: rotation.since,
            ..Default::default()
        };
        if rotation.phase != FINISHED {
            progress.members = rotation::without_key(&self.node, rotation);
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
            match state.is_heard(&name) {
                true => progress.nodes.push(name),
                false => progress.lost_nodes.push(name),
            }
        }
        progress
    }
}

fn behind() -> Status {
    Status::unavailable("this controller has not caught up with the CA rotation; try again")
}

fn listed(names: &[String]) -> String {
    let shown = names.iter().take(NAMES_MAX).map(String::as_str);
    let shown = shown.collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(NAMES_MAX) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}
