//! The `Delete` call. It deletes all targets or none.

use admission::delete::admit_delete;
use admission::refusal::{Reason, from_state_machine, reject, rejection_status};
use authorization::access;
use extensions::webhooks::Origin;
use host::clock;
use proto::state::v1::DeleteOp;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::command_reply::Reply;
use rpc::v1::{DeleteRequest, DeleteResponse};
use state::record::timestamp;
use tonic::{Request, Status};

use crate::audited_call::{CallInfo, Requester};
use crate::{
    ATTEMPTS_MAX, Author, Service, attempt_id, blocking, not_found_message, request_id_or_new,
    scoped_request_id, too_many_conflicts,
};

impl Service {
    pub(crate) async fn handle_delete(
        &self,
        request: Request<DeleteRequest>,
    ) -> Result<DeleteResponse, Status> {
        if self.deletes_events(request.get_ref()) {
            return self.handle_delete_events(request).await;
        }
        let requester = Requester::from_extensions(request.extensions())?;
        let mut request = request.into_inner();
        let given = request.request_id;
        request.request_id = scoped_request_id(&requester.who, &given)?;
        let call = CallInfo {
            request_id: &given,
            ..CallInfo::writes("Delete")
        };
        let needs = access::for_delete(&request);
        let authorized = self.authorize(call, requester, |_| Ok(needs)).await?;
        let response = self.do_delete(request, authorized.origin()).await;
        authorized.finish(response).await
    }

    async fn do_delete(
        &self,
        mut request: DeleteRequest,
        origin: Origin<'_>,
    ) -> Result<DeleteResponse, Status> {
        let (by, origin) = (
            Author::new(origin.user, "delete"),
            origin.with_dry_run(request.dry_run),
        );
        let id = request_id_or_new(&request.request_id);
        if !request.resource_version.is_empty() && request.targets.len() != 1 {
            let message = "a resourceVersion precondition needs exactly one target";
            return Err(reject(Reason::Invalid, message));
        }
        for attempt in 0..ATTEMPTS_MAX {
            let (state, id) = (self.state().await?, attempt_id(&id, attempt));
            // Only a reviewed deletion has more than one attempt.
            let is_repeatable = state.has_dynamic_admission();
            match state.reply(&id).and_then(|reply| reply.reply) {
                Some(Reply::Applied(applied)) => {
                    return Ok(DeleteResponse {
                        revision: applied.revision,
                    });
                }
                Some(Reply::Refused(_)) if is_repeatable => continue,
                _ => {}
            }
            let decided = {
                let (state, version) = (state.clone(), request.resource_version.clone());
                let targets = match is_repeatable {
                    true => request.targets.clone(),
                    false => std::mem::take(&mut request.targets),
                };
                let now = timestamp(clock::now_ms());
                match is_cheap(&targets) {
                    true => admit_delete(&state, targets, &version, now),
                    false => blocking(move || admit_delete(&state, targets, &version, now)).await?,
                }
            };
            let mut transaction = decided.map_err(rejection_status)?;
            let is_reviewed = self.review_transaction(&state, origin, &mut transaction).await?;
            if request.dry_run {
                return Ok(DeleteResponse {
                    revision: state.revision(),
                });
            }
            match self.propose(&by, id, Body::Transaction(transaction)).await? {
                Ok(applied) => {
                    return Ok(DeleteResponse {
                        revision: applied.revision,
                    });
                }
                // An object changed after its review. The next attempt reviews it again.
                Err(refusal) if is_reviewed => tracing::debug!(attempt, ?refusal, "retrying a deletion"),
                Err(refusal) => {
                    let item = refusal.index as usize;
                    return Err(rejection_status(vec![from_state_machine(item, &refusal)]));
                }
            }
        }
        Err(too_many_conflicts("an object"))
    }
}

/// Whether admitting the deletion on the serving thread is faster than switching threads. Orphaning may change many dependents.
fn is_cheap(targets: &[DeleteOp]) -> bool {
    matches!(targets, [target] if target.propagation != "Orphan")
}

/// The error for a missing object.
pub(crate) fn not_found_status(kind: model::Kind, key: &proto::state::v1::Key) -> Status {
    reject(Reason::NotFound, not_found_message(kind, key))
}
