//! Apply: all objects of a request in one transaction, written only if what it was decided on still holds.
//!
//! The first look is at what this member has: whatever is newer elsewhere shows when it is proposed. An answer that writes
//! nothing is given only after a look at everything that was acknowledged.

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

/// Who applies, where nobody says: what people type.
pub(super) const MANAGER: &str = "ctl";
/// Longest word for what is done: as `rollout restart`, with room.
const VERB_BYTES_MAX: usize = 64;
/// Items of fewer bytes are decided on in place: it takes less time than a change of threads.
const IN_PLACE_BYTES_MAX: usize = 16 << 10;
/// So many objects are looked at in place.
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

    /// `findings` receives those of the last attempt.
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
                // Boxed, as all that few calls need: each would hold the room for it while it waits.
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
                // Something came between: the next look tells whether it matters.
                Err(refusal) => tracing::debug!(attempt, ?refusal, "an apply is decided anew"),
            }
        }
        Err(contended("an object"))
    }

    /// What a small request is to write, by what this member has. None where anything speaks against it here, which may be over
    /// elsewhere, or where nothing is to be written.
    fn decide_at_once(
        &self,
        request: &ApplyRequest,
        id: &str,
        who: &Who,
        findings: &mut Findings,
    ) -> Result<Option<Transaction>, Status> {
        // What is pruned is found by looking at everything.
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

    /// By everything that was acknowledged.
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

/// What follows from a look at the state.
enum Next {
    Write(Transaction),
    Answer(ApplyResponse),
}

/// To a request that was written.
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

/// With what is to be said of the objects as they are in `state`.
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

/// Whether it is decided on in place.
fn is_small(request: &ApplyRequest) -> bool {
    let bytes: usize = request.items.iter().map(Message::encoded_len).sum();
    // What the rules of a program's own kind take does not go by the size of an object.
    let objects = request.items.iter().filter_map(|item| item.object.as_ref());
    bytes <= IN_PLACE_BYTES_MAX && !objects.filter_map(object::try_kind).any(Kind::is_custom)
}

/// What the history calls it.
fn verb(request: &ApplyRequest) -> Result<String, Status> {
    let given = request.verb.as_str();
    let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, ' ' | '-');
    if given.len() > VERB_BYTES_MAX || !given.chars().all(plain) {
        return Err(Status::invalid_argument(format!(
            "the verb has more than {VERB_BYTES_MAX} bytes, or others than lower case letters, digits, spaces and dashes"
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
