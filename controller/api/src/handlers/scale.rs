//! The call that sets the replica count of a workload.

use admission::refusal::{Reason, from_apply_error, reject, rejection_status};
use authorization::access;
use model::managed_fields::{Manifest, OnConflict, Subresource, Write};
use model::{Kind, object};
use proto::Feature;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Key, Operation, Scale, Transaction};
use proto::v1::Object;
use rpc::apply_mode::ApplyMode;
use rpc::v1::ScaleRequest;
use serde_json::json;
use state::{MANAGER_BYTES_MAX, State};
use tonic::{Request, Status};

use super::apply::DEFAULT_MANAGER;
use super::change::{Change, put, version_precondition};
use super::delete::not_found_status;
use super::last_applied;
use crate::audited_call::{CallInfo, Requester};
use crate::{Author, Service};

impl Service {
    pub(super) async fn handle_scale(&self, request: Request<ScaleRequest>) -> Result<Object, Status> {
        let requester = Requester::from_extensions(request.extensions())?;
        let mut request = request.into_inner();
        let who = requester.who.clone();
        let needs = |state: &_| access::for_scale(state, &who, &request);
        let authorized = self
            .authorize(CallInfo::writes("Scale"), requester, needs)
            .await?;
        let by = authorized.author("scale");
        let response = match self.review_scale(authorized.origin(), &mut request).await {
            Ok(()) => self.do_scale(&request, &by).await,
            Err(denied) => Err(denied),
        };
        authorized.finish(response).await
    }

    pub(crate) async fn do_scale(&self, request: &ScaleRequest, by: &Author) -> Result<Object, Status> {
        let (kind, key) = crate::parse_key(request.key.as_ref())?;
        if request.replicas < 0 {
            let message = format!("replicas must be at least 0, is {}", request.replicas);
            return Err(reject(Reason::Invalid, message));
        }
        if request.dry_run {
            let change = plan_scale(&self.state().await?, kind, &key, request)?;
            let mut object = change.unchanged_objects.into_iter().next().unwrap_or_default();
            set_replicas(&mut object, request.replicas);
            return Ok(object);
        }
        self.propose_single_change(&key, by, None, |state| plan_scale(state, kind, &key, request))
            .await
    }
}

fn plan_scale(state: &State, kind: Kind, key: &Key, request: &ScaleRequest) -> Result<Change, Status> {
    let Some(mut object) = state.get(key) else {
        return Err(not_found_status(kind, key));
    };
    let Some(replicas) = object::workload_mut(&mut object).and_then(|pods| pods.replicas.copied()) else {
        let message = format!(
            "{} cannot be scaled: only a {} has replicas",
            object::display(&object),
            Kind::list_matching(Kind::has_replicas)
        );
        return Err(reject(Reason::Invalid, message));
    };
    let replicas = replicas.unwrap_or(1);
    if let Some(expected) = request.current_replicas.filter(|expected| *expected != replicas) {
        let message = format!(
            "{} has {replicas} replicas, not {expected}",
            object::display(&object)
        );
        return Err(reject(Reason::Conflict, message));
    }
    let mut transaction = Transaction::default();
    let manager = match request.manager.as_str() {
        "" => DEFAULT_MANAGER,
        manager => manager,
    };
    if manager.len() > MANAGER_BYTES_MAX {
        let message = format!("the field manager's name must have at most {MANAGER_BYTES_MAX} bytes");
        return Err(reject(Reason::Invalid, message));
    }
    let has_owners = state.supports(Feature::ManagedFields);
    if has_owners && !request.mode.is_empty() {
        let applied = apply_replicas(state, &object, manager, request)?;
        if replicas != request.replicas
            || object::meta(&applied).managed_fields != object::meta(&object).managed_fields
        {
            transaction
                .preconditions
                .push(version_precondition(key.clone(), object::meta(&object)));
            transaction.operations.push(put(applied));
        }
    } else if replicas != request.replicas {
        if has_owners {
            manager.clone_into(&mut transaction.manager);
        }
        let meta = object::meta(&object);
        // Without an expected replica count, concurrent changes do not matter.
        if request.current_replicas.is_some() {
            transaction
                .preconditions
                .push(version_precondition(key.clone(), meta));
        }
        transaction.operations.push(Operation {
            operation: Some(Op::Scale(Scale {
                key: Some(key.clone()),
                uid: meta.uid.clone(),
                replicas: request.replicas,
            })),
        });
    }
    Ok(Change {
        transaction,
        unchanged_objects: vec![object],
    })
}

/// Returns the workload after a server-side apply to its `scale` subresource.
fn apply_replicas(
    state: &State,
    live: &Object,
    manager: &str,
    request: &ScaleRequest,
) -> Result<Object, Status> {
    let on_conflict = match ApplyMode::parse(&request.mode) {
        Some(ApplyMode::Apply) => OnConflict::Force,
        Some(ApplyMode::ApplyWithoutForce) => OnConflict::Fail,
        _ => return Err(reject(Reason::Invalid, "the mode must be APPLY, AGREE or empty")),
    };
    let last_applied = state.last_applied(&object::key(live));
    let write = Write {
        subresource: Subresource::Scale,
        ..last_applied::built_in_write(manager, live, &last_applied)
    };
    let manifest = json!({ "spec": { "replicas": request.replicas } });
    let applied = write.apply(live.clone(), Manifest::Json(&manifest), on_conflict);
    let mut applied = applied.map_err(|error| rejection_status(from_apply_error(0, error)))?;
    // Everything else stays exactly as it is stored.
    let mut object = live.clone();
    object::meta_mut(&mut object).managed_fields =
        std::mem::take(&mut object::meta_mut(&mut applied).managed_fields);
    set_replicas(&mut object, request.replicas);
    Ok(object)
}

fn set_replicas(object: &mut Object, count: i32) {
    if let Some(replicas) = object::workload_mut(object).and_then(|pods| pods.replicas) {
        *replicas = Some(count);
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;
    use crate::handlers::change::fixtures::{apply, initial_state, key, put_and_reconcile};

    #[test]
    fn scale_checks_the_expected_replica_count() {
        let mut state = initial_state();
        put_and_reconcile(&mut state, "a:1");
        let request = |replicas, current| ScaleRequest {
            key: Some(key()),
            replicas,
            current_replicas: current,
            ..ScaleRequest::default()
        };
        let scaled = |state: &State, replicas, current| {
            plan_scale(state, Kind::Deployment, &key(), &request(replicas, current))
        };
        assert_eq!(scaled(&state, 5, Some(3)).err().unwrap().code(), Code::Aborted);
        assert!(scaled(&state, 2, None).unwrap().transaction.operations.is_empty());
        let change = scaled(&state, 5, Some(2)).unwrap();
        assert_eq!(change.transaction.preconditions.len(), 1);
        apply(&mut state, change);
        assert!(scaled(&state, 5, None).unwrap().transaction.operations.is_empty());
    }
}
