//! Wraps each API call in authorization and audit logging. `crate::admission` makes the authorization decisions.

use std::net::SocketAddr;

use proto::v1::object::Object as Any;
use rpc::v1::ApplyResponse;
use state::State;
use state::rbac::{self, Who};
use tonic::{Extensions, Status};

use super::impersonate::Real;
use super::{Service, blocking};
use crate::admission::access::{self, Need, What};
use crate::admission::authorization::refusals;
use crate::admission::refusal::refused;
use crate::audit::{Audit, Entry, Touched};
use crate::security::identity::Identity;
use crate::security::listen::Caller;



/// The caller of an API call and its address.
#[derive(Clone, Debug)]
pub(super) struct Asker {
    pub(super) who: Who,
    pub(super) address: Option<SocketAddr>,
    /// The authenticated user, if the call impersonates `who`.
    real: Option<Who>,
}

impl Asker {
    /// Reads the caller from the request extensions that the guard and the listener set.
    pub(super) fn of(extensions: &Extensions) -> Result<Self, Status> {
        match extensions.get::<Identity>() {
            Some(Identity::User { name, groups }) => Ok(Self {
                who: Who::authenticated(name.as_str(), groups),
                address: extensions.get::<Caller>().map(|caller| caller.address),
                real: extensions.get::<Real>().map(|Real(who)| who.clone()),
            }),
            _ => Err(Status::unauthenticated("the request has no authenticated user")),
        }
    }
}

/// An authorized call, with its pending audit entry.
pub(super) struct Admitted {
    pub(super) who: Who,
    audit: Audit,
    entry: Entry,
}

/// Decides whether an allowed call is audited. A denied call is always audited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    Reads,
    /// The call changes something or enters a container, so it is audited.
    Writes,
}

/// The description of a call in the audit log.
#[derive(Clone, Copy, Debug)]
pub(super) struct Call<'a> {
    pub(super) name: &'static str,
    pub(super) effect: Effect,
    /// The client's request ID, or empty.
    pub(super) request_id: &'a str,
}

impl Call<'_> {
    pub(super) fn reads(name: &'static str) -> Self {
        Self {
            name,
            effect: Effect::Reads,
            request_id: "",
        }
    }

    pub(super) fn writes(name: &'static str) -> Self {
        Self {
            effect: Effect::Writes,
            ..Self::reads(name)
        }
    }
}

impl Admitted {
    /// Adds violations of a namespace's Pod Security `audit` level to the call's audit entry.
    pub(super) fn note_violations(&mut self, violations: Vec<String>) {
        self.entry.pod_security_violations = violations;
    }

    /// Records the outcome in the audit log if the call is audited, and returns the result unchanged.
    pub(super) async fn done<T>(mut self, result: Result<T, Status>) -> Result<T, Status> {
        if self.entry.noted {
            self.entry.outcome = Some(match &result {
                Ok(_) => "Ok".to_owned(),
                Err(status) => format!("{:?}", status.code()),
            });
            self.audit.record(self.entry).await;
        }
        result
    }
}

impl Service {
    /// Authorizes a call against a state that includes every acknowledged write.
    pub(super) async fn admit(
        &self,
        call: Call<'_>,
        asker: Asker,
        needs: impl FnOnce(&State) -> Result<Vec<Need>, Status>,
    ) -> Result<Admitted, Status> {
        // Administrators need no role, so the linearizable read is left to the handler.
        if asker.who.is_admin() {
            let needs = needs(&self.node.stale())?;
            return Ok(self.let_in(call, asker, &needs));
        }
        // Boxed, because otherwise every call's future would include the memory for this branch.
        Box::pin(async {
            let state = self.state().await?;
            let needs = needs(&state)?;
            self.admit_at(state, call, asker, needs).await
        })
        .await
    }

    /// Like [`Self::admit`], against this member's possibly stale state, for calls that must work without a leader.
    pub(super) async fn admit_without_leader(
        &self,
        call: Call<'_>,
        asker: Asker,
        needs: Vec<Need>,
    ) -> Result<Admitted, Status> {
        self.admit_at(self.node.stale(), call, asker, needs).await
    }

    async fn admit_at(
        &self,
        state: State,
        call: Call<'_>,
        asker: Asker,
        needs: Vec<Need>,
    ) -> Result<Admitted, Status> {
        let mut admitted = self.let_in(call, asker, &needs);
        if admitted.who.is_admin() {
            return Ok(admitted);
        }
        let who = admitted.who.clone();
        let refusals = blocking(move || refusals(&state, &who, &needs)).await?;
        let Some(first) = refusals.first() else {
            return Ok(admitted);
        };
        admitted.entry.refused = Some(first.message.clone());
        self.audit.record(admitted.entry).await;
        Err(refused(refusals))
    }

    /// Prepares the audit entry of a call.
    fn let_in(&self, call: Call<'_>, asker: Asker, needs: &[Need]) -> Admitted {
        let Asker { who, address, real } = asker;
        let by = real.as_ref().unwrap_or(&who);
        let mut entry = Entry::new(call.name, &by.name, &by.groups, address);
        call.request_id.clone_into(&mut entry.request_id);
        // An impersonated call is audited even if it only reads.
        entry.noted = (call.effect == Effect::Writes && !access::renews(needs)) || real.is_some();
        if real.is_some() {
            entry.acts_as(&who.name, &who.groups);
        }
        entry.touches(needs.iter().filter_map(touched));
        let audit = self.audit.clone();
        Admitted { who, audit, entry }
    }

    /// Removes from an apply response the values of Secrets that the caller may not read. A Secret can have more keys than the caller
    /// wrote.
    pub(super) fn without_unreadable(&self, who: &Who, mut answer: ApplyResponse) -> ApplyResponse {
        if who.is_admin() {
            return answer;
        }
        let state = self.node.stale();
        let objects = answer
            .results
            .iter_mut()
            .filter_map(|result| result.object.as_mut());
        for object in objects {
            if let Some(Any::Secret(secret)) = &mut object.object {
                let meta = secret.metadata.clone().unwrap_or_default();
                let get = rbac::Access::to("get", model::Kind::Secret, &meta.namespace, &meta.name);
                if rbac::allows(&state, who, &get).is_none() {
                    secret.data.clear();
                }
            }
        }
        answer
    }
}

fn touched(need: &Need) -> Option<Touched> {
    match &need.what {
        What::Right(access) => Some(Touched::of(access)),
        What::Give { .. } => None, // another requirement already names this object
    }
}
