//! Apply: all objects of a request in one transaction, written only if what it was decided on still holds.
//!
//! The first look is at what this member has: whatever is newer elsewhere shows when it is proposed. An answer that writes
//! nothing is given only after a look at everything that was acknowledged.

use std::sync::Arc;

use model::{Kind, object};
use proto::Message;
use proto::state::v1::command::Kind as Body;
use rpc::v1::{ApplyRequest, ApplyResponse, ApplyResult, Refusal, Warning};
use state::State;
use state::advice::{self, Advice};
use state::rbac::Who;
use tonic::{Request, Status};

use super::admit::{self, Asker, Call};
use super::status::refused;
use super::{
    ATTEMPTS_MAX, By, Service, access, answered, attempt_id, blocking, contended, own_id, request_id,
};
use crate::admission::{self, Asked, Decision};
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
        let admitted = self
            .admit(call, asker, |state| {
                Ok(access::apply(&request.items, &request.request_id, state))
            })
            .await?;
        let answer = self.do_apply(request, &admitted.who).await;
        let answer = answer.map(|answer| self.without_unreadable(&admitted.who, answer));
        admitted.done(answer).await
    }

    async fn do_apply(&self, mut request: ApplyRequest, who: &Who) -> Result<ApplyResponse, Status> {
        let id = request_id(&request.request_id);
        let by = By::new(who, &verb(&request)?);
        if request.manager.is_empty() {
            MANAGER.clone_into(&mut request.manager);
        }
        let request = Arc::new(request);
        // What is pruned is found by looking at everything.
        let quick = !request.dry_run && request.prune.is_none();
        for attempt in 0..ATTEMPTS_MAX {
            let early = match attempt == 0 && quick {
                true => {
                    let state = self.node.stale();
                    // What speaks against it here may be over elsewhere: the look at the newest state tells.
                    let decided = decide(&state, &request, &id, true).await?.ok();
                    decided
                        .filter(|decision| !decision.transaction.operations.is_empty())
                        .map(|decision| (state, decision))
                }
                false => None,
            };
            let (state, decision) = match early {
                Some(early) => early,
                None => {
                    let state = self.state().await?;
                    if let Some(applied) = answered(&state, &id) {
                        let revision = applied.revision;
                        let results = admission::results(&state, &request.items, &id, applied);
                        return answer(state, who, results, revision).await;
                    }
                    let decision = decide(&state, &request, &id, false).await?.map_err(refused)?;
                    (state, decision)
                }
            };
            admit::check_apply(&state, who, &request, &decision)?;
            if request.dry_run || decision.transaction.operations.is_empty() {
                let revision = match request.dry_run {
                    true => state.revision(),
                    false => decision.revision,
                };
                return answer(decision.after, who, decision.results, revision).await;
            }
            // Whoever holds a state makes each change copy what it touches.
            drop((state, decision.after));
            let body = Body::Transaction(decision.transaction);
            match self.propose(&by, attempt_id(&id, attempt), body).await? {
                Ok(applied) => {
                    let state = self.node.stale();
                    let revision = applied.revision;
                    let results = admission::results(&state, &request.items, &id, applied);
                    return answer(state, who, results, revision).await;
                }
                // Something came between: the next look tells whether it matters.
                Err(refusal) => tracing::debug!(attempt, ?refusal, "an apply is decided anew"),
            }
        }
        Err(contended("an object"))
    }
}

/// With what is to be said of the objects as they are in `state`.
async fn answer(
    state: State,
    who: &Who,
    results: Vec<ApplyResult>,
    revision: u64,
) -> Result<ApplyResponse, Status> {
    let few = results.len() <= IN_PLACE_MAX;
    let who = who.clone();
    let work = move || {
        let applied = results.iter();
        let applied = applied.map(|result| result.object.as_ref().filter(|_| result.outcome != "pruned"));
        let applied: Vec<_> = applied.collect();
        let warning = |advice: Advice| Warning {
            item: u32::try_from(advice.item).unwrap_or(u32::MAX),
            path: advice.path,
            message: advice.message,
        };
        let warnings = advice::on(&state, &who, &applied).into_iter().map(warning);
        ApplyResponse {
            warnings: warnings.collect(),
            results,
            revision,
        }
    };
    match few {
        true => Ok(work()),
        false => blocking(work).await,
    }
}

async fn decide(
    state: &State,
    request: &Arc<ApplyRequest>,
    id: &str,
    unseen: bool,
) -> Result<Result<Decision, Vec<Refusal>>, Status> {
    let now = clock::timestamp(clock::now_ms());
    let work = {
        let (state, request, id) = (state.clone(), request.clone(), id.to_owned());
        move || {
            let asked = Asked {
                items: &request.items,
                id: &id,
                manager: &request.manager,
                prune: request.prune.as_ref(),
                undo: None,
                unseen,
            };
            admission::decide(&state, &asked, now)
        }
    };
    let bytes: usize = request.items.iter().map(Message::encoded_len).sum();
    // What the rules of a program's own kind take does not go by the size of an object.
    let objects = request.items.iter().filter_map(|item| item.object.as_ref());
    let may_have_rules = objects.filter_map(object::try_kind).any(Kind::is_custom);
    match bytes <= IN_PLACE_BYTES_MAX && !may_have_rules {
        true => Ok(work()),
        false => blocking(work).await,
    }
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
    let mode = request.items.first().map_or("", |item| item.mode.as_str());
    Ok(match (given, mode) {
        ("", "CREATE") => "create".to_owned(),
        ("", "REPLACE") => "replace".to_owned(),
        ("", "DEBUG") => "debug".to_owned(),
        ("", "RESIZE") => "resize".to_owned(),
        ("", _) => "apply".to_owned(),
        (given, _) => given.to_owned(),
    })
}
