//! The `Evict` call: a deletion that PodDisruptionBudgets can reject. A drain retries it for each pod until it succeeds.

use model::object;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{DeleteOp, Evict, Operation, Transaction};
use rpc::v1::{EvictRequest, EvictResponse};
use state::level;
use tonic::{Request, Status};

use super::admit::{Asker, Call};
use super::delete::missing;
use super::{ATTEMPTS_MAX, By, Service, attempt_id, contended};
use crate::admission::access;
use crate::admission::refusal::{Reason, by_state, refused, refused_one};
use crate::security::new_uuid;

impl Service {
    pub(super) async fn answer_evict(&self, request: Request<EvictRequest>) -> Result<EvictResponse, Status> {
        let asker = Asker::of(request.extensions())?;
        let request = request.into_inner();
        let evict = request.pod.unwrap_or_default();
        let who = asker.who.clone();
        let admitted = self
            .admit(Call::writes("Evict"), asker, |state| {
                access::evict(state, &who, evict.pod.as_ref())
            })
            .await?;
        let by = By::new(&admitted.who, "evict");
        let answer = self.do_evict(&evict, request.dry_run, &by).await;
        admitted.done(answer).await
    }

    /// A rejection is determined by a read, so retries write nothing to the log.
    async fn do_evict(&self, evict: &Evict, dry_run: bool, by: &By) -> Result<EvictResponse, Status> {
        let (kind, key) = super::key(evict.pod.as_ref())?;
        if kind != model::Kind::Pod {
            return Err(refused_one(Reason::Invalid, "only pods can be evicted"));
        }
        let evict = &Evict {
            pod: Some(key.clone()),
            ..evict.clone()
        };
        let id = new_uuid();
        for attempt in 0..ATTEMPTS_MAX {
            let state = self.state().await?;
            let Some(pod) = state.get(&key) else {
                return Err(missing(kind, &key));
            };
            let uid = &object::meta(&pod).uid;
            if !evict.uid.is_empty() && evict.uid != *uid {
                let message = format!("{} was recreated: its uid is now {uid}", object::display(&pod));
                return Err(refused_one(Reason::NotFound, message));
            }
            if let Some(kept) = state.kept(&key) {
                return Ok(EvictResponse {
                    kept: kept.to_string(),
                    never: kept.never,
                });
            }
            if dry_run {
                return Ok(EvictResponse::default());
            }
            let operation = Operation {
                operation: Some(operation(&state, evict)),
            };
            let transaction = Transaction {
                operations: vec![operation],
                ..Transaction::default()
            };
            let id = attempt_id(&id, attempt);
            match self.propose(by, id, Body::Transaction(transaction)).await? {
                Ok(_) => return Ok(EvictResponse::default()),
                // A concurrent eviction used up the budget. The next attempt reports which budget.
                Err(refusal) if refusal.reason == Reason::Conflict.as_str() => {
                    tracing::debug!(attempt, ?refusal, "retrying an eviction after a conflict");
                }
                Err(refusal) => return Err(refused(vec![by_state(0, &refusal)])),
            }
        }
        Err(contended("the pod"))
    }
}

/// Below the schema level of PodDisruptionBudgets none can exist, so an eviction is a plain deletion.
fn operation(state: &state::State, evict: &Evict) -> Op {
    match state.level() >= level::BUDGETS {
        true => Op::Evict(evict.clone()),
        false => Op::Delete(DeleteOp {
            key: evict.pod.clone(),
            uid: evict.uid.clone(),
            grace_period_seconds: evict.grace_period_seconds,
            ..DeleteOp::default()
        }),
    }
}
