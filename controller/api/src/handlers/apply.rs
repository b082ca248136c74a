//! The `Apply` call. It writes all objects of a request in one transaction, on the condition that they did not change since admission.
//!
//! The first attempt reads this member's possibly stale state; the preconditions detect newer writes. A response that writes nothing is
//! always based on a linearizable read.

use std::future::ready;
use std::sync::Arc;

use admission::refusal::rejection_status;
use admission::warnings::response_with_warnings;
use admission::{AdmissionRequest, Decision, Findings};
use authorization::access;
use extensions::webhooks::Origin;
use extensions::webhooks::apply::needs_review;
use futures_util::FutureExt;
use host::clock;
use model::{Kind, object};
use proto::Message;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::{Applied, Transaction};
use rpc::apply_mode::ApplyMode;
use rpc::v1::{ApplyRequest, ApplyResponse, ApplyResult, Refusal};
use state::State;
use state::rbac::RbacUser;
use state::record::timestamp;
use tonic::{Request, Status};

use super::conversion::ResponseVersion;
use crate::audited_call::{CallInfo, Requester};
use crate::{
    ATTEMPTS_MAX, Author, Service, attempt_id, blocking, request_id_or_new, scoped_request_id, stored_reply,
    too_many_conflicts,
};

/// The default field manager.
pub(crate) const DEFAULT_MANAGER: &str = "ctl";
/// Maximum length of the verb in the history, such as `rollout restart`.
const VERB_BYTES_MAX: usize = 64;
/// Requests up to this size are admitted on the serving thread, which is faster than switching threads.
const INLINE_BYTES_MAX: usize = 16 << 10;
/// Warnings for up to this many objects are computed on the serving thread.
const INLINE_OBJECTS_MAX: usize = 100;

impl Service {
    pub(crate) async fn handle_apply(&self, request: Request<ApplyRequest>) -> Result<ApplyResponse, Status> {
        self.reserve_for_stored(&request.get_ref().items).await?;
        let requester = Requester::from_extensions(request.extensions())?;
        let version = ResponseVersion::from_request(&request);
        let client_level = super::client_level::from_metadata(request.metadata());
        let mut request = request.into_inner();
        let local_state = || self.node.local_state();
        authorization::certificate_request::record_requester(&mut request.items, &requester.who, local_state);
        let given = request.request_id;
        request.request_id = scoped_request_id(&requester.who, &given)?;
        let call = CallInfo {
            request_id: &given,
            ..CallInfo::writes("Apply")
        };
        // As in Kubernetes, the response to a write through its API is the whole object, also without the permission to read it.
        let is_kubernetes_request = requester.kubernetes.is_some();
        let mut authorized = self
            .authorize(call, requester, |state| {
                Ok(access::for_apply(&request.items, &request.request_id, state))
            })
            .await?;
        let mut findings = Findings::default();
        if request.manager.is_empty() {
            DEFAULT_MANAGER.clone_into(&mut request.manager);
        }
        let request = Arc::new(request);
        let checked = match is_kubernetes_request || client_level >= proto::SCHEMA_LEVEL {
            true => Ok(()),
            false => Box::pin(self.check_client_level(&request.items, client_level)).await,
        };
        let mut response = match checked {
            Ok(()) => self.do_apply(&request, authorized.origin(), &mut findings).await,
            Err(status) => Err(status),
        };
        if let Ok(applied) = &mut response
            && has_custom_resource(&request)
            && let Err(status) = Box::pin(self.convert_results(&request, &version, applied)).await
        {
            response = Err(status);
        }
        let response = response.map(|mut response| {
            for item in findings.ownership_only {
                if let Some(result) = response.results.get_mut(item) {
                    "unchanged".clone_into(&mut result.outcome);
                }
            }
            response.warnings.extend(findings.warnings);
            response.warnings.extend(authorized.notes.take_warnings());
            match is_kubernetes_request {
                true => response,
                false => self.redact_unreadable_secrets(&authorized.who, response),
            }
        });
        authorized.record_violations(findings.audit_violations);
        authorized.finish(response).await
    }

    /// `findings` receives the warnings and audit violations of the last attempt.
    async fn do_apply(
        &self,
        request: &Arc<ApplyRequest>,
        origin: Origin<'_>,
        findings: &mut Findings,
    ) -> Result<ApplyResponse, Status> {
        let who = origin.user;
        let id = request_id_or_new(&request.request_id);
        let by = Author::new(who, &history_verb(request)?);
        for attempt in 0..ATTEMPTS_MAX {
            let early = (attempt == 0).then(|| self.admit_with_local_state(request, &id, who, findings));
            let transaction = match early.transpose()?.flatten() {
                Some(transaction) => transaction,
                // Boxed, because few calls take this path and every waiting call would otherwise reserve its memory.
                None => match Box::pin(self.admit_with_latest_state(request, &id, origin, findings)).await? {
                    NextStep::Write(transaction) => transaction,
                    NextStep::Respond(response) => return Ok(response),
                },
            };
            match self
                .propose(&by, attempt_id(&id, attempt), Body::Transaction(transaction))
                .await?
            {
                Ok(applied) => {
                    return response_from_reply(self.node.local_state(), request, &id, who, applied).await;
                }
                // A concurrent write interfered. The next attempt shows whether it matters.
                Err(refusal) => {
                    tracing::debug!(attempt, ?refusal, "retrying an apply after a conflict")
                }
            }
        }
        Err(too_many_conflicts("an object"))
    }

    /// The fast path: admits a small request against this member's state. Returns none if admission rejects it, since the state may be
    /// stale, or if there is nothing to write.
    fn admit_with_local_state(
        &self,
        request: &ApplyRequest,
        id: &str,
        who: &RbacUser,
        findings: &mut Findings,
    ) -> Result<Option<Transaction>, Status> {
        // Pruning scans all objects, so it is too expensive for the fast path.
        if request.dry_run || request.prune.is_some() || !is_small(request) {
            return Ok(None);
        }
        let state = self.node.local_state();
        if needs_review(&state, request) {
            return Ok(None);
        }
        let decision = admit_request(&state, request, id, true).ok();
        let Some(decision) = decision.filter(|decision| !decision.transaction.operations.is_empty()) else {
            return Ok(None);
        };
        authorization::check_apply(&state, who, request, &decision)?;
        *findings = decision.findings;
        Ok(Some(decision.transaction))
    }

    /// The slow path: admits a request after a linearizable read.
    async fn admit_with_latest_state(
        &self,
        request: &Arc<ApplyRequest>,
        id: &str,
        origin: Origin<'_>,
        findings: &mut Findings,
    ) -> Result<NextStep, Status> {
        let who = origin.user;
        let state = self.state().await?;
        if let Some(applied) = stored_reply(&state, id) {
            return response_from_reply(state, request, id, who, applied)
                .await
                .map(NextStep::Respond);
        }
        let decision = self.admit_against(&state, request, id, origin).await?;
        *findings = decision.findings;
        let revision = match request.dry_run {
            true => state.revision(),
            false if decision.transaction.operations.is_empty() => decision.revision,
            false => return Ok(NextStep::Write(decision.transaction)),
        };
        let after = decision.after.unwrap_or(state);
        build_response(after, who, decision.results, revision)
            .await
            .map(NextStep::Respond)
    }

    /// Runs the whole admission pipeline against a state, and proposes nothing.
    pub(super) async fn admit_against(
        &self,
        state: &State,
        request: &Arc<ApplyRequest>,
        id: &str,
        origin: Origin<'_>,
    ) -> Result<Decision, Status> {
        let has_custom = has_custom_resource(request);
        let mut view = state.clone();
        if has_custom {
            view = Box::pin(self.converter.with_requested_versions(state, &request.items)).await?;
        }
        let mut decision = match needs_review(&view, request) {
            true => {
                let (dispatcher, now) = (self.dispatcher(), timestamp(clock::now_ms()));
                Box::pin(dispatcher.admit_apply(&view, request, id, origin, now)).await?
            }
            false => admit_without_review(&view, request, id, origin.user).await?,
        };
        if has_custom {
            Box::pin(
                self.converter
                    .to_storage_version(state, &request.items, &mut decision),
            )
            .await?;
        }
        Ok(decision)
    }
}

/// The next step after admission.
enum NextStep {
    Write(Transaction),
    Respond(ApplyResponse),
}

/// Builds the response to a request whose transaction was applied.
fn response_from_reply(
    state: State,
    request: &ApplyRequest,
    id: &str,
    who: &RbacUser,
    applied: Applied,
) -> impl Future<Output = Result<ApplyResponse, Status>> + use<> {
    let revision = applied.revision;
    let results = admission::results_from_reply(&state, &request.items, id, applied);
    build_response(state, who, results, revision)
}

/// Builds the response, with warnings about the objects as they are in `state`.
fn build_response(
    state: State,
    who: &RbacUser,
    results: Vec<ApplyResult>,
    revision: u64,
) -> impl Future<Output = Result<ApplyResponse, Status>> + use<> {
    if results.len() <= INLINE_OBJECTS_MAX {
        return ready(Ok(response_with_warnings(&state, who, results, revision))).left_future();
    }
    let who = who.clone();
    blocking(move || response_with_warnings(&state, &who, results, revision))
        .boxed()
        .right_future()
}

/// Admits and authorizes a request to which no webhook or policy applies.
async fn admit_without_review(
    state: &State,
    request: &Arc<ApplyRequest>,
    id: &str,
    who: &RbacUser,
) -> Result<Decision, Status> {
    let decided = if is_small(request) {
        admit_request(state, request, id, false)
    } else {
        let (state, request, id) = (state.clone(), request.clone(), id.to_owned());
        blocking(move || admit_request(&state, &request, &id, false)).await?
    };
    let decision = decided.map_err(rejection_status)?;
    authorization::check_apply(state, who, request, &decision)?;
    Ok(decision)
}

fn admit_request(
    state: &State,
    request: &ApplyRequest,
    id: &str,
    unseen: bool,
) -> Result<Decision, Vec<Refusal>> {
    let admission_request = AdmissionRequest {
        may_skip_dry_run: unseen,
        ..AdmissionRequest::for_apply(request, id)
    };
    admission::admit(state, &admission_request, timestamp(clock::now_ms()))
}

/// Returns whether the request is cheap enough to admit on the serving thread.
fn is_small(request: &ApplyRequest) -> bool {
    let bytes: usize = request.items.iter().map(Message::encoded_len).sum();
    // The cost of a CRD's validation rules does not depend on the size of the object.
    bytes <= INLINE_BYTES_MAX && !has_custom_resource(request)
}

fn has_custom_resource(request: &ApplyRequest) -> bool {
    let objects = request.items.iter().filter_map(|item| item.object.as_ref());
    objects.filter_map(object::try_kind).any(Kind::is_custom)
}

/// Returns the verb that the history records for this request.
fn history_verb(request: &ApplyRequest) -> Result<String, Status> {
    let given = request.verb.as_str();
    let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, ' ' | '-');
    if given.len() > VERB_BYTES_MAX || !given.chars().all(plain) {
        return Err(Status::invalid_argument(format!(
            "the verb must have at most {VERB_BYTES_MAX} bytes and contain only lower-case letters, digits, spaces and dashes"
        )));
    }
    let mode = request
        .items
        .first()
        .and_then(|item| ApplyMode::parse(&item.mode));
    Ok(match (given, mode) {
        ("", Some(ApplyMode::Create)) => "create".to_owned(),
        ("", Some(ApplyMode::Replace)) => "replace".to_owned(),
        ("", Some(ApplyMode::Debug)) => "debug".to_owned(),
        ("", Some(ApplyMode::Resize)) => "resize".to_owned(),
        ("", _) => "apply".to_owned(),
        (given, _) => given.to_owned(),
    })
}
