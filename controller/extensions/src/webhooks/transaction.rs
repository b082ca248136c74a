//! Reviews the transactions of the calls other than `Apply`: deletions, cordons, rollbacks and undos. It also reviews Events.

use admission::AdmissionRequest;
use admission::refusal::rejection_status;
use authorization::{access, tenant};
use futures_util::FutureExt;
use host::{clock, new_uuid};
use model::admission::object_type::{ObjectType, WrittenPart};
use model::admission::review::Denial;
use model::admission::{Attributes, Operation};
use model::{Kind, client_view, object};
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::precondition::Expect;
use proto::state::v1::{DeleteOp, Precondition, Transaction};
use proto::v1::Object;
use rpc::apply_mode::ApplyMode;
use rpc::v1::{ApplyItem, ApplyRequest};
use state::State;
use state::rbac::RbacUser;
use state::record::timestamp;
use tonic::Status;

use super::apply::run_all;
use super::dispatcher::Scope;
use super::{Dispatcher, Origin, blocking, invalid_mutation};
use crate::conversion::webhook_definition;

impl Dispatcher {
    /// Runs both phases for each object that a transaction writes or deletes, and puts the mutated objects into it. Each reviewed object
    /// gets a precondition, so the transaction fails if the object changes meanwhile. Returns whether any object was reviewed.
    pub async fn review_transaction(
        &self,
        state: &State,
        origin: Origin<'_>,
        transaction: &mut Transaction,
    ) -> Result<bool, Status> {
        let mut reviews = Vec::new();
        for (item, operation) in transaction.operations.iter_mut().enumerate() {
            let scope = Scope {
                state,
                notes: origin.notes,
                item,
            };
            if let Some(operation) = &mut operation.operation {
                reviews.push(self.review_operation(scope, origin, operation).boxed());
            }
        }
        let reviewed: Vec<Precondition> = run_all(reviews).await?.into_iter().flatten().collect();
        let is_reviewed = !reviewed.is_empty();
        for precondition in reviewed {
            if !transaction.preconditions.contains(&precondition) {
                transaction.preconditions.push(precondition);
            }
        }
        Ok(is_reviewed)
    }

    async fn review_operation(
        &self,
        scope: Scope<'_>,
        origin: Origin<'_>,
        operation: &mut Op,
    ) -> Result<Option<Precondition>, Status> {
        let written = match operation {
            Op::Put(put) => put.object.as_mut(),
            Op::Apply(apply) => apply.object.as_mut(),
            Op::Undo(undo) => undo.object.as_mut(),
            Op::Delete(delete) => {
                let Some(live) = delete.key.as_ref().and_then(|key| scope.state.get(key)) else {
                    return Ok(None);
                };
                let reviewed = self.review_deletion(scope, origin, &live, delete).await;
                let is_reviewed = reviewed.map_err(|denial| origin.reject(scope.item, denial))?;
                return Ok(is_reviewed.then(|| unchanged(&live, Some(&live))));
            }
            // The remaining operations belong to subresources or to the leader.
            _ => None,
        };
        match written {
            Some(written) => self.review_write(scope, origin, written).await,
            None => Ok(None),
        }
    }

    async fn review_write(
        &self,
        scope: Scope<'_>,
        origin: Origin<'_>,
        written: &mut Object,
    ) -> Result<Option<Precondition>, Status> {
        let denied = |denial: Denial| origin.reject(scope.item, denial);
        let Some(object_type) = ObjectType::find(written, scope.state.definitions()) else {
            return Ok(None); // the state machine rejects a custom resource without its CRD
        };
        let live = scope.state.get(&object::key(written));
        let operation = match live {
            Some(_) => Operation::Update,
            None => Operation::Create,
        };
        let mut request = object_type.attributes(operation, object::meta(written));
        if !scope.state.may_review(&request) {
            return Ok(None);
        }
        origin.complete(&mut request);
        let part = WrittenPart::Content;
        request.object = object_type.requested_json(written, live.as_ref(), part);
        request.old_object = live
            .as_ref()
            .map(|live| object_type.to_json(live))
            .unwrap_or_default();
        if self
            .mutate(scope, &mut request, Some((&object_type, part)))
            .await
            .map_err(denied)?
        {
            let mutated = object_type.apply_mutation(written, &request.object, part);
            let mutated = mutated.map_err(|cause| denied(invalid_mutation(&cause)))?;
            let (state, user, exists) = (scope.state.clone(), origin.user.clone(), live.is_some());
            let admitted = blocking(move || admit_again(&state, &user, mutated, exists));
            *written = admitted.await.map_err(denied)??;
            request.object = object_type.requested_json(written, live.as_ref(), part);
        }
        self.validate(scope, &request).await.map_err(denied)?;
        Ok(Some(unchanged(written, live.as_ref())))
    }

    /// Runs both phases for a client's Event, which is not stored in the state. Returns the Event if a mutation changed it.
    pub async fn review_event(
        &self,
        state: &State,
        origin: Origin<'_>,
        mut request: Attributes,
        (event, live): (&Object, Option<&Object>),
    ) -> Result<Option<Object>, Status> {
        let scope = Scope {
            state,
            notes: origin.notes,
            item: 0,
        };
        let denied = |denial: Denial| origin.reject(0, denial);
        let (object_type, part) = (ObjectType::BuiltIn(Kind::Event), WrittenPart::Content);
        origin.complete(&mut request);
        request.object = object_type.to_json(event);
        request.old_object = live.map(|live| object_type.to_json(live)).unwrap_or_default();
        let is_mutated = self
            .mutate(scope, &mut request, Some((&object_type, part)))
            .await
            .map_err(denied)?;
        let mutated = is_mutated.then(|| object_type.apply_mutation(event, &request.object, part));
        let mut mutated = mutated
            .transpose()
            .map_err(|cause| denied(invalid_mutation(&cause)))?;
        self.validate(scope, &request).await.map_err(denied)?;
        mutated.iter_mut().for_each(client_view::apply_defaults);
        Ok(mutated)
    }

    /// Runs both phases for a deletion. Returns whether a webhook or policy may have applied.
    pub(super) async fn review_deletion(
        &self,
        scope: Scope<'_>,
        origin: Origin<'_>,
        live: &Object,
        delete: &DeleteOp,
    ) -> Result<bool, Denial> {
        let Some(mut object_type) = ObjectType::find(live, scope.state.definitions()) else {
            return Ok(false);
        };
        if let (ObjectType::Custom { version, .. }, Some(requested)) =
            (&mut object_type, origin.notes.api_version())
        {
            requested.clone_into(version);
        }
        let mut request = object_type.attributes(Operation::Delete, object::meta(live));
        if !scope.state.may_review(&request) {
            return Ok(false);
        }
        origin.complete(&mut request);
        add_delete_options(&mut request, delete);
        let mut live = live.clone();
        if let Some(definition) = webhook_definition(scope.state.definitions(), &live) {
            let converted = self
                .converter
                .convert(definition, [&mut live], &request.resource.version)
                .await;
            converted.map_err(|cause| Denial::internal(&cause.to_string()))?;
        }
        request.old_object = object_type.to_json(&live);
        self.mutate(scope, &mut request, None).await?;
        self.validate(scope, &request).await?;
        Ok(true)
    }
}

fn add_delete_options(request: &mut Attributes, delete: &DeleteOp) {
    if !delete.propagation.is_empty() {
        request.options["propagationPolicy"] = delete.propagation.as_str().into();
    }
    if let Some(seconds) = delete.grace_period_seconds {
        request.options["gracePeriodSeconds"] = seconds.into();
    }
    if !delete.uid.is_empty() {
        request.options["preconditions"]["uid"] = delete.uid.as_str().into();
    }
}

/// Returns the precondition that the stored object with the key of `object` is still `live`.
fn unchanged(object: &Object, live: Option<&Object>) -> Precondition {
    Precondition {
        key: Some(object::key(object)),
        expect: Some(match live {
            Some(live) => Expect::ResourceVersion(object::meta(live).resource_version.clone()),
            None => Expect::Absent(true),
        }),
    }
}

/// Defaults, validates and authorizes a mutated object as if the user had sent it. It keeps its uid and its field ownership.
fn admit_again(state: &State, user: &RbacUser, mutated: Object, exists: bool) -> Result<Object, Status> {
    let before = object::meta(&mutated).clone();
    let mode = if exists {
        ApplyMode::Patch
    } else {
        ApplyMode::Create
    };
    let request = ApplyRequest {
        items: vec![ApplyItem {
            object: Some(mutated),
            mode: mode.as_str().to_owned(),
            ..ApplyItem::default()
        }],
        ..ApplyRequest::default()
    };
    let now = timestamp(clock::now_ms());
    let decision = admission::admit(state, &AdmissionRequest::for_apply(&request, &new_uuid()), now);
    let decision = decision.map_err(rejection_status)?;
    let granted = access::for_granted_permissions(&request.items, &decision.transaction.operations, state);
    authorization::check(state, user, &granted)?;
    tenant::check(state, user, &decision.transaction, &[], "")?;
    let admitted = decision
        .results
        .into_iter()
        .next()
        .and_then(|result| result.object);
    let mut admitted = admitted.ok_or_else(|| Status::internal("admission returned no object"))?;
    let meta = object::meta_mut(&mut admitted);
    (meta.uid, meta.managed_fields) = (before.uid, before.managed_fields);
    Ok(admitted)
}
