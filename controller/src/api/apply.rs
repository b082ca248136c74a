//! The `Apply` call. It writes all objects of a request in one transaction, on the condition that they did not change since admission.
//!
//! The first attempt reads this member's possibly stale state; the preconditions detect newer writes. A response that writes nothing is
//! always based on a linearizable read.

use std::future::ready;
use std::sync::Arc;

use futures_util::FutureExt;
use model::{Kind, object};
use proto::Message;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::{Applied, Transaction};
use rpc::apply_mode::ApplyMode;
use rpc::v1::{ApplyRequest, ApplyResponse, ApplyResult, Refusal};
use state::State;
use state::rbac::Who;
use tonic::{Request, Status};

use super::admit::{Asker, Call};
use super::{ATTEMPTS_MAX, By, Service, answered, attempt_id, blocking, contended, own_id, request_id};
use crate::admission::access;
use crate::admission::refusal::refused;
use crate::admission::warnings::advised;
use crate::admission::{self, Asked, Decision, Findings, authorization};
use crate::clock;

/// The default field manager.
pub(super) const MANAGER: &str = "ctl";
/// Maximum length of the verb in the history, such as `rollout restart`.
const VERB_BYTES_MAX: usize = 64;
/// Requests up to this size are admitted on the serving thread, which is faster than switching threads.
const IN_PLACE_BYTES_MAX: usize = 16 << 10;
/// Warnings for up to this many objects are computed on the serving thread.
const IN_PLACE_MAX: usize = 100;

impl Service {
    pub(super) async fn answer_apply(&self, request: Request<ApplyRequest>) -> Result<ApplyResponse, Status> {
        let asker = Asker::of(request.extensions())?;
        let mut request = request.into_inner();
        let given = request.request_id;
        request.request_id = own_id(&asker.who, &given)?;
        let call = Call {
            request_id: &given,
            ..Call::writes("Apply")
        };
        let mut admitted = self
            .admit(call, asker, |state| {
                Ok(access::apply(&request.items, &request.request_id, state))
            })
            .await?;
        let mut findings = Findings::default();
        let answer = self.do_apply(request, &admitted.who, &mut findings).await;
        let answer = answer.map(|mut answer| {
            answer.warnings.extend(findings.warnings);
            self.without_unreadable(&admitted.who, answer)
        });
        admitted.note_violations(findings.audit_violations);
        admitted.done(answer).await
    }

    /// `findings` receives the warnings and audit violations of the last attempt.
    async fn do_apply(
        &self,
        mut request: ApplyRequest,
        who: &Who,
        findings: &mut Findings,
    ) -> Result<ApplyResponse, Status> {
        let id = request_id(&request.request_id);
        let by = By::new(who, &verb(&request)?);
        if request.manager.is_empty() {
            MANAGER.clone_into(&mut request.manager);
        }
        let request = Arc::new(request);
        for attempt in 0..ATTEMPTS_MAX {
            let early = (attempt == 0).then(|| self.decide_at_once(&request, &id, who, findings));
            let transaction = match early.transpose()?.flatten() {
                Some(transaction) => transaction,
                // Boxed, because few calls take this path and every waiting call would otherwise reserve its memory.
                None => match Box::pin(self.decide_anew(&request, &id, who, findings)).await? {
                    Next::Write(transaction) => transaction,
                    Next::Answer(answer) => return Ok(answer),
                },
            };
            match self
                .propose(&by, attempt_id(&id, attempt), Body::Transaction(transaction))
                .await?
            {
                Ok(applied) => return answer_with(self.node.stale(), &request, &id, who, applied).await,
                // A concurrent write interfered. The next attempt shows whether it matters.
                Err(refusal) => tracing::debug!(attempt, ?refusal, "retrying an apply after a conflict"),
            }
        }
        Err(contended("an object"))
    }

    /// The fast path: admits a small request against this member's state. Returns none if admission rejects it, since the state may be
    /// stale, or if there is nothing to write.
    fn decide_at_once(
        &self,
        request: &ApplyRequest,
        id: &str,
        who: &Who,
        findings: &mut Findings,
    ) -> Result<Option<Transaction>, Status> {
        // Pruning scans all objects, so it is too expensive for the fast path.
        if request.dry_run || request.prune.is_some() || !is_small(request) {
            return Ok(None);
        }
        let state = self.node.stale();
        let decision = decide(&state, request, id, true).ok();
        let Some(decision) = decision.filter(|decision| !decision.transaction.operations.is_empty()) else {
            return Ok(None);
        };
        authorization::check_apply(&state, who, request, &decision)?;
        *findings = decision.findings;
        Ok(Some(decision.transaction))
    }

    /// The slow path: admits a request after a linearizable read.
    async fn decide_anew(
        &self,
        request: &Arc<ApplyRequest>,
        id: &str,
        who: &Who,
        findings: &mut Findings,
    ) -> Result<Next, Status> {
        let state = self.state().await?;
        if let Some(applied) = answered(&state, id) {
            return answer_with(state, request, id, who, applied)
                .await
                .map(Next::Answer);
        }
        let decided = if is_small(request) {
            decide(&state, request, id, false)
        } else {
            let (state, request, id) = (state.clone(), request.clone(), id.to_owned());
            blocking(move || decide(&state, &request, &id, false)).await?
        };
        let decision = decided.map_err(refused)?;
        authorization::check_apply(&state, who, request, &decision)?;
        *findings = decision.findings;
        let revision = match request.dry_run {
            true => state.revision(),
            false if decision.transaction.operations.is_empty() => decision.revision,
            false => return Ok(Next::Write(decision.transaction)),
        };
        let after = decision.after.unwrap_or(state);
        answer(after, who, decision.results, revision)
            .await
            .map(Next::Answer)
    }
}

/// The next step after admission.
enum Next {
    Write(Transaction),
    Answer(ApplyResponse),
}

/// Builds the response to a request whose transaction was applied.
fn answer_with(
    state: State,
    request: &ApplyRequest,
    id: &str,
    who: &Who,
    applied: Applied,
) -> impl Future<Output = Result<ApplyResponse, Status>> + use<> {
    let revision = applied.revision;
    let results = admission::results(&state, &request.items, id, applied);
    answer(state, who, results, revision)
}

/// Builds the response, with warnings about the objects as they are in `state`.
fn answer(
    state: State,
    who: &Who,
    results: Vec<ApplyResult>,
    revision: u64,
) -> impl Future<Output = Result<ApplyResponse, Status>> + use<> {
    if results.len() <= IN_PLACE_MAX {
        return ready(Ok(advised(&state, who, results, revision))).left_future();
    }
    let who = who.clone();
    blocking(move || advised(&state, &who, results, revision))
        .boxed()
        .right_future()
}

fn decide(state: &State, request: &ApplyRequest, id: &str, unseen: bool) -> Result<Decision, Vec<Refusal>> {
    let asked = Asked {
        items: &request.items,
        id,
        manager: &request.manager,
        prune: request.prune.as_ref(),
        undo: None,
        unseen,
    };
    admission::decide(state, &asked, clock::timestamp(clock::now_ms()))
}

/// Returns whether the request is cheap enough to admit on the serving thread.
fn is_small(request: &ApplyRequest) -> bool {
    let bytes: usize = request.items.iter().map(Message::encoded_len).sum();
    // The cost of a CRD's validation rules does not depend on the size of the object.
    let objects = request.items.iter().filter_map(|item| item.object.as_ref());
    bytes <= IN_PLACE_BYTES_MAX && !objects.filter_map(object::try_kind).any(Kind::is_custom)
}

/// Returns the verb that the history records for this request.
fn verb(request: &ApplyRequest) -> Result<String, Status> {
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
