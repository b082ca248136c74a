//! The `Delete` call. It deletes all targets or none.

use proto::state::v1::command::Kind as Body;
use proto::state::v1::command_reply::Reply;
use rpc::v1::{DeleteRequest, DeleteResponse};
use tonic::{Request, Status};

use super::admit::{Asker, Call};
use super::{By, Service, blocking, not_found, own_id, request_id};
use crate::admission::access;
use crate::admission::delete::decide;
use crate::admission::refusal::{Reason, by_state, refused, refused_one};
use crate::clock;

impl Service {
    pub(super) async fn answer_delete(
        &self,
        request: Request<DeleteRequest>,
    ) -> Result<DeleteResponse, Status> {
        let asker = Asker::of(request.extensions())?;
        let mut request = request.into_inner();
        let given = request.request_id;
        request.request_id = own_id(&asker.who, &given)?;
        let call = Call {
            request_id: &given,
            ..Call::writes("Delete")
        };
        let needs = access::delete(&request);
        let admitted = self.admit(call, asker, |_| Ok(needs)).await?;
        let by = By::new(&admitted.who, "delete");
        admitted.done(self.do_delete(request, &by).await).await
    }

    async fn do_delete(&self, request: DeleteRequest, by: &By) -> Result<DeleteResponse, Status> {
        let id = request_id(&request.request_id);
        let state = self.state().await?;
        if let Some(Reply::Applied(applied)) = state.reply(&id).and_then(|reply| reply.reply) {
            return Ok(DeleteResponse {
                revision: applied.revision,
            });
        }
        let now = clock::timestamp(clock::now_ms());
        let (targets, version) = (request.targets, request.resource_version);
        if !version.is_empty() && targets.len() != 1 {
            let message = "a resourceVersion precondition needs exactly one target";
            return Err(refused_one(Reason::Invalid, message));
        }
        let decided = {
            let state = state.clone();
            blocking(move || decide(&state, targets, &version, now)).await?
        };
        let transaction = decided.map_err(refused)?;
        if request.dry_run {
            return Ok(DeleteResponse {
                revision: state.revision(),
            });
        }
        match self.propose(by, id, Body::Transaction(transaction)).await? {
            Ok(applied) => Ok(DeleteResponse {
                revision: applied.revision,
            }),
            Err(reason) => Err(refused(vec![by_state(reason.index as usize, &reason)])),
        }
    }
}

/// The error for a missing object.
pub(super) fn missing(kind: model::Kind, key: &proto::state::v1::Key) -> Status {
    refused_one(Reason::NotFound, not_found(kind, key))
}
