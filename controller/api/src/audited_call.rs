//! Wraps each API call in authorization and audit logging. The crate `authorization` makes the decisions.

use std::net::SocketAddr;
use std::sync::Arc;

use admission::refusal::rejection_status;
use admission::request::Author;
use authorization::access::{self, Requirement, RequirementKind};
use authorization::unmet_requirements;
use extensions::webhooks::{Notes, Origin};
use identity::account_token::Claims;
use identity::listen::Caller;
use identity::principal::Identity;
use kube_api::AdmissionReport;
use proto::v1::object::Object as Any;
use rpc::v1::ApplyResponse;
use state::State;
use state::rbac::{self, RbacUser};
use tonic::{Extensions, Status};

use crate::audit::{Audit, AuditedObject, Entry};
use crate::guard::impersonate::Impersonator;
use crate::{Service, blocking};

/// The caller of an API call and its address.
#[derive(Clone, Debug)]
pub(crate) struct Requester {
    pub(crate) who: RbacUser,
    pub(crate) address: Option<SocketAddr>,
    /// The authenticated user, if the call impersonates `who`.
    impersonator: Option<RbacUser>,
    /// The permission of the request to the Kubernetes API that the call serves.
    pub(crate) kubernetes: Option<kube_api::RequestPermission>,
    /// Set if the call is a write from the Kubernetes endpoint.
    report: Option<AdmissionReport>,
}

impl Requester {
    /// Reads the caller from the request extensions that the guard and the listener set.
    pub(crate) fn from_extensions(extensions: &Extensions) -> Result<Self, Status> {
        let impersonator = extensions.get::<Impersonator>();
        let (uid, extra) = match (impersonator, extensions.get::<Arc<Claims>>()) {
            (Some(impersonator), _) => (impersonator.impersonated_uid.clone(), Default::default()),
            (None, Some(token)) => (token.account_uid().to_owned(), token.user_extra()),
            (None, None) => Default::default(),
        };
        match extensions.get::<Identity>() {
            Some(Identity::User { name, groups }) => Ok(Self {
                who: RbacUser {
                    uid,
                    extra,
                    ..RbacUser::authenticated(name.as_str(), groups)
                },
                address: extensions.get::<Caller>().map(|caller| caller.address),
                impersonator: impersonator.map(|it| it.user.clone()),
                kubernetes: extensions.get().cloned(),
                report: extensions.get::<AdmissionReport>().cloned(),
            }),
            _ => Err(Status::unauthenticated("the request has no authenticated user")),
        }
    }
}

/// An authorized call, with its pending audit entry.
pub(crate) struct AuthorizedCall {
    pub(crate) who: RbacUser,
    /// The warnings and audit annotations of admission webhooks and policies.
    pub(crate) notes: Notes,
    audit: Audit,
    entry: Entry,
}

/// Decides whether an allowed call is audited. A denied call is always audited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    Reads,
    /// The call changes something or enters a container, so it is audited.
    Writes,
}

/// The description of a call in the audit log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CallInfo<'a> {
    pub(crate) name: &'static str,
    pub(crate) effect: Effect,
    /// The client's request ID, or empty.
    pub(crate) request_id: &'a str,
}

impl CallInfo<'_> {
    pub(crate) fn reads(name: &'static str) -> Self {
        Self {
            name,
            effect: Effect::Reads,
            request_id: "",
        }
    }

    pub(crate) fn writes(name: &'static str) -> Self {
        Self {
            effect: Effect::Writes,
            ..Self::reads(name)
        }
    }
}

impl AuthorizedCall {
    /// Returns the user and the verb for the history of the objects that the call writes.
    pub(crate) fn author(&self, verb: &str) -> Author {
        Author::new(&self.who, verb)
    }

    /// Returns the call as admission webhooks and policies see it.
    pub(crate) fn origin(&self) -> Origin<'_> {
        Origin {
            user: &self.who,
            notes: &self.notes,
            dry_run: false,
        }
    }

    /// Adds violations of a namespace's Pod Security `audit` level to the call's audit entry.
    pub(crate) fn record_violations(&mut self, violations: Vec<String>) {
        self.entry.pod_security_violations = violations;
    }

    /// Records the outcome in the audit log if the call is audited, and returns the result unchanged.
    pub(crate) async fn finish<T>(mut self, result: Result<T, Status>) -> Result<T, Status> {
        if self.entry.noted {
            self.entry.annotations = self.notes.take_annotations();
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
    pub(crate) async fn authorize(
        &self,
        call: CallInfo<'_>,
        requester: Requester,
        needs: impl FnOnce(&State) -> Result<Vec<Requirement>, Status>,
    ) -> Result<AuthorizedCall, Status> {
        // Administrators need no role, so the linearizable read is left to the handler.
        if requester.who.is_admin() {
            let needs = needs(&self.node.local_state())?;
            return Ok(self.begin_call(call, requester, &needs));
        }
        // Boxed, because otherwise every call's future would include the memory for this branch.
        Box::pin(async {
            let state = self.state().await?;
            let needs = needs(&state)?;
            self.authorize_against(state, call, requester, needs).await
        })
        .await
    }

    /// Like [`Self::authorize`], against this member's possibly stale state, for calls that must work without a leader.
    pub(crate) async fn authorize_without_leader(
        &self,
        call: CallInfo<'_>,
        requester: Requester,
        needs: Vec<Requirement>,
    ) -> Result<AuthorizedCall, Status> {
        self.authorize_against(self.node.local_state(), call, requester, needs)
            .await
    }

    async fn authorize_against(
        &self,
        state: State,
        call: CallInfo<'_>,
        requester: Requester,
        needs: Vec<Requirement>,
    ) -> Result<AuthorizedCall, Status> {
        let needs =
            access::for_kubernetes_request(requester.kubernetes.as_ref(), &state, &requester.who, needs);
        let mut authorized = self.begin_call(call, requester, &needs);
        if authorized.who.is_admin() {
            return Ok(authorized);
        }
        let who = authorized.who.clone();
        let refusals = blocking(move || unmet_requirements(&state, &who, &needs)).await?;
        let Some(first) = refusals.first() else {
            return Ok(authorized);
        };
        authorized.entry.refused = Some(first.message.clone());
        self.audit.record(authorized.entry).await;
        Err(rejection_status(refusals))
    }

    /// Prepares the audit entry of a call.
    fn begin_call(&self, call: CallInfo<'_>, requester: Requester, needs: &[Requirement]) -> AuthorizedCall {
        let Requester {
            who,
            address,
            impersonator: real,
            kubernetes: _,
            report,
        } = requester;
        let by = real.as_ref().unwrap_or(&who);
        let mut entry = Entry::new(call.name, &by.name, &by.groups, address);
        call.request_id.clone_into(&mut entry.request_id);
        // An impersonated call is audited even if it only reads.
        entry.noted = (call.effect == Effect::Writes && !access::only_renews_leases(needs)) || real.is_some();
        if real.is_some() {
            entry.set_impersonated_user(&who);
        }
        entry.add_objects(needs.iter().filter_map(audited_object));
        let audit = self.audit.clone();
        let notes = Notes::new(report);
        AuthorizedCall {
            who,
            notes,
            audit,
            entry,
        }
    }

    /// Removes from an apply response the values of Secrets that the caller may not read. A Secret can have more keys than the caller
    /// wrote.
    pub(crate) fn redact_unreadable_secrets(
        &self,
        who: &RbacUser,
        mut response: ApplyResponse,
    ) -> ApplyResponse {
        if who.is_admin() {
            return response;
        }
        let state = self.node.local_state();
        let objects = response
            .results
            .iter_mut()
            .filter_map(|result| result.object.as_mut());
        for object in objects {
            if let Some(Any::Secret(secret)) = &mut object.object {
                let meta = secret.metadata.clone().unwrap_or_default();
                let get = rbac::Access::for_object("get", model::Kind::Secret, &meta.namespace, &meta.name);
                if rbac::authorize(&state, who, &get).is_none() {
                    secret.data.clear();
                }
            }
        }
        response
    }
}

fn audited_object(need: &Requirement) -> Option<AuditedObject> {
    match &need.kind {
        RequirementKind::Permission(access) => Some(AuditedObject::from_access(access)),
        RequirementKind::Grant { .. } => None, // another requirement already names this object
    }
}
