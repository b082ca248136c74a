//! The `Delete` call. It deletes all targets or none.

use proto::state::v1::command::Kind as Body;
use proto::state::v1::command_reply::Reply;
use rpc::v1::{DeleteRequest, DeleteResponse};
use tonic::{Request, Status};

use crate::admission::access;
use crate::admission::delete::admit_delete;
use crate::admission::refusal::{Reason, from_state_machine, reject, rejection_status};
use crate::api::audited_call::{CallInfo, Requester};
use crate::api::{Author, Service, blocking, not_found_message, request_id_or_new, scoped_request_id};
use crate::clock;

impl Service {
    pub(crate) async fn handle_delete(
        &self,
        request: Request<DeleteRequest>,
    ) -> Result<DeleteResponse, Status> {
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
        let by = Author::new(&authorized.who, "delete");
        authorized.finish(self.do_delete(request, &by).await).await
    }

    async fn do_delete(&self, request: DeleteRequest, by: &Author) -> Result<DeleteResponse, Status> {
        let id = request_id_or_new(&request.request_id);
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
            return Err(reject(Reason::Invalid, message));
        }
        let decided = {
            let state = state.clone();
            blocking(move || admit_delete(&state, targets, &version, now)).await?
        };
        let transaction = decided.map_err(rejection_status)?;
        if request.dry_run {
            return Ok(DeleteResponse {
                revision: state.revision(),
            });
        }
        match self.propose(by, id, Body::Transaction(transaction)).await? {
            Ok(applied) => Ok(DeleteResponse {
                revision: applied.revision,
            }),
            Err(reason) => Err(rejection_status(vec![from_state_machine(
                reason.index as usize,
                &reason,
            )])),
        }
    }
}

/// The error for a missing object.
pub(crate) fn not_found_status(kind: model::Kind, key: &proto::state::v1::Key) -> Status {
    reject(Reason::NotFound, not_found_message(kind, key))
}
