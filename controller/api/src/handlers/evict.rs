//! The `Evict` call: a deletion that PodDisruptionBudgets can reject. A drain retries it for each pod until it succeeds.

use admission::refusal::{Reason, from_state_machine, reject, rejection_status};
use authorization::access;
use host::new_uuid;
use model::object;
use proto::Feature;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{DeleteOp, Evict, Operation, Transaction};
use rpc::v1::{EvictRequest, EvictResponse};
use tonic::{Request, Status};

use super::delete::not_found_status;
use crate::audited_call::{CallInfo, Requester};
use crate::{ATTEMPTS_MAX, Author, Service, attempt_id, too_many_conflicts};

impl Service {
    pub(crate) async fn handle_evict(&self, request: Request<EvictRequest>) -> Result<EvictResponse, Status> {
        let requester = Requester::from_extensions(request.extensions())?;
        let request = request.into_inner();
        let evict = request.pod.unwrap_or_default();
        let who = requester.who.clone();
        let authorized = self
            .authorize(CallInfo::writes("Evict"), requester, |state| {
                access::for_evict(state, &who, evict.pod.as_ref())
            })
            .await?;
        let by = authorized.author("evict");
        let origin = authorized.origin().with_dry_run(request.dry_run);
        let response = match self.review_eviction(origin, &evict).await {
            Ok(()) => self.do_evict(&evict, request.dry_run, &by).await,
            Err(denied) => Err(denied),
        };
        authorized.finish(response).await
    }

    /// Evicts a pod. The budgets are checked against a read of the state first, so the retries of a blocked eviction write nothing to the
    /// Raft log.
    async fn do_evict(&self, evict: &Evict, dry_run: bool, by: &Author) -> Result<EvictResponse, Status> {
        let (kind, key) = crate::parse_key(evict.pod.as_ref())?;
        if kind != model::Kind::Pod {
            return Err(reject(Reason::Invalid, "only pods can be evicted"));
        }
        let evict = &Evict {
            pod: Some(key.clone()),
            ..evict.clone()
        };
        let id = new_uuid();
        for attempt in 0..ATTEMPTS_MAX {
            let state = self.state().await?;
            let Some(pod) = state.get(&key) else {
                return Err(not_found_status(kind, &key));
            };
            let uid = &object::meta(&pod).uid;
            if !evict.uid.is_empty() && evict.uid != *uid {
                let message = format!("{} was recreated: its uid is now {uid}", object::display(&pod));
                return Err(reject(Reason::NotFound, message));
            }
            if let Some(kept) = state.eviction_blocker(&key) {
                return Ok(EvictResponse {
                    kept: kept.to_string(),
                    never: kept.is_permanent,
                });
            }
            if dry_run {
                return Ok(EvictResponse::default());
            }
            let operation = Operation {
                operation: Some(eviction_operation(&state, evict)),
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
                Err(refusal) => return Err(rejection_status(vec![from_state_machine(0, &refusal)])),
            }
        }
        Err(too_many_conflicts("the pod"))
    }
}

/// Below the schema level of PodDisruptionBudgets none can exist, so an eviction is a plain deletion.
fn eviction_operation(state: &state::State, evict: &Evict) -> Op {
    match state.supports(Feature::DisruptionBudgets) {
        true => Op::Evict(evict.clone()),
        false => Op::Delete(DeleteOp {
            key: evict.pod.clone(),
            uid: evict.uid.clone(),
            grace_period_seconds: evict.grace_period_seconds,
            ..DeleteOp::default()
        }),
    }
}

#[cfg(test)]
pub(crate) mod tests;
