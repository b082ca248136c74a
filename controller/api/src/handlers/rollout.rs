//! The calls for rollouts with automatic rollback or a canary: `ControlRollout` and `RolloutLogs`.

use admission::refusal::{Reason, reject};
use authorization::access;
use identity::log_cipher;
use model::annotations::rollout::{AUTO_ROLLBACK, CANARY};
use model::object;
use model::rollout::{self, Action};
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Key, Operation, SetStatus, Transaction};
use proto::v1::Object;
use rpc::v1::{ControlRolloutRequest, ControlRolloutResponse, RolloutLog, RolloutLogsResponse};
use state::State;
use tonic::{Request, Status};

use super::change::{Change, version_precondition};
use super::delete::not_found_status;
use crate::audited_call::{CallInfo, Requester};
use crate::{Service, parse_key};

/// Replaces a log whose key no longer exists.
const UNREADABLE_LOG: &str = "(the log cannot be decrypted, because the cluster's CA has changed)";

impl Service {
    pub(crate) async fn handle_control_rollout(
        &self,
        request: Request<ControlRolloutRequest>,
    ) -> Result<ControlRolloutResponse, Status> {
        let requester = Requester::from_extensions(request.extensions())?;
        let request = request.into_inner();
        let needs = access::for_object("patch", request.key.as_ref())?;
        let action = Action::parse(&request.action)
            .ok_or_else(|| Status::invalid_argument("the action must be Promote, Abort or Retry"))?;
        let authorized = self
            .authorize(CallInfo::writes("ControlRollout"), requester, |_| Ok(needs))
            .await?;
        let verb = format!("rollout {}", action.as_str().to_ascii_lowercase());
        let decide = |state: &State| plan_request(state, &request, action, &authorized.who.name);
        let author = authorized.author(&verb);
        let response = self.propose_change("the rollout", &author, None, decide).await;
        authorized
            .finish(response.map(|_| ControlRolloutResponse {}))
            .await
    }

    pub(super) async fn do_rollout_logs(&self, key: Option<&Key>) -> Result<RolloutLogsResponse, Status> {
        let (key, workload) = find(&self.state().await?, key)?;
        let failures = rollout::status(&workload).map_or(&[][..], |status| &status.failures);
        let with_log = failures
            .iter()
            .filter(|failure| !failure.encrypted_log.is_empty());
        let logs = with_log.map(|failure| RolloutLog {
            revision: failure.revision.clone(),
            time: failure.time,
            text: log_cipher::decrypt(&self.authorities, &key.namespace, &failure.encrypted_log)
                .unwrap_or_else(|| UNREADABLE_LOG.to_owned()),
        });
        Ok(RolloutLogsResponse { logs: logs.collect() })
    }
}

fn find(state: &State, key: Option<&Key>) -> Result<(Key, Object), Status> {
    let (kind, key) = parse_key(key)?;
    let workload = state.get(&key).ok_or_else(|| not_found_status(kind, &key))?;
    Ok((key, workload))
}

/// Stores a request in the workload's status, from which the reconciler executes it.
fn plan_request(
    state: &State,
    request: &ControlRolloutRequest,
    action: Action,
    user: &str,
) -> Result<Change, Status> {
    let (key, mut workload) = find(state, request.key.as_ref())?;
    let subject = object::display(&workload);
    let Some(Some(status)) = rollout::status_mut(&mut workload) else {
        let message =
            format!("{subject} has no managed rollout: annotate it with {AUTO_ROLLBACK} or {CANARY}");
        return Err(reject(Reason::Invalid, message));
    };
    if !request.revision.is_empty() && request.revision != status.revision {
        let message = format!("{subject} has a newer rollout: {}", status.message);
        return Err(reject(Reason::Invalid, message));
    }
    if let Some(obstacle) = action.obstacle(status) {
        return Err(reject(
            Reason::Invalid,
            format!("{subject} {obstacle}: {}", status.message),
        ));
    }
    status.request = action.as_str().to_owned();
    status.requested_by = user.to_owned();
    let precondition = version_precondition(key, object::meta(&workload));
    let write = Op::SetStatus(Box::new(SetStatus {
        object: Some(rollout::status_update(&workload)),
        remove_conditions: Vec::new(),
    }));
    Ok(Change {
        transaction: Transaction {
            preconditions: vec![precondition],
            operations: vec![Operation {
                operation: Some(write),
            }],
            ..Transaction::default()
        },
        unchanged_objects: Vec::new(),
    })
}
