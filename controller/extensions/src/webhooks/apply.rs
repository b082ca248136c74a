//! The whole pipeline for an apply to which webhooks or policies may apply. Nothing is proposed unless every item passes every phase.

use std::sync::Arc;

use admission::refusal::{Reason, rejection_status};
use admission::{AdmissionRequest, Decision, PreparedItem, derive_uid};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt, stream};
use model::admission::object_type::{ObjectType, WrittenPart};
use model::admission::review::Denial;
use model::admission::scale::{self, ScalePaths};
use model::admission::{Attributes, Operation};
use model::display::age::format_timestamp;
use model::{Kind, object};
use proto::Timestamp;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{self as commands, Command, DeleteOp, Put, Transaction};
use proto::v1::Object;
use proto::v1::object::Object as Any;
use rpc::apply_mode::ApplyMode;
use rpc::v1::{ApplyItem, ApplyRequest};
use serde_json::Value;
use state::State;
use tonic::Status;

use super::dispatcher::Scope;
use super::{CONCURRENT_OBJECTS_MAX, Dispatcher, Origin, blocking, invalid_mutation};

/// Whether a webhook or policy may apply to an item of the request, or to an object that it prunes.
pub fn needs_review(state: &State, request: &ApplyRequest) -> bool {
    state.has_dynamic_admission()
        && (request.prune.is_some()
            || request
                .items
                .iter()
                .any(|item| may_review_item(state, item, request.items.len())))
}

fn may_review_item(state: &State, item: &ApplyItem, item_count: usize) -> bool {
    let Some(object) = &item.object else {
        return false;
    };
    // A Namespace or CRD changes which webhooks the other items match.
    if item_count > 1 && is_foundation(object) {
        return true;
    }
    let Some(object_type) = ObjectType::find(object, state.definitions()) else {
        return false; // admission rejects the item
    };
    let mut request = object_type.attributes(Operation::Create, object::meta(object));
    if may_review_claims(state, &request, object) {
        return true;
    }
    let own = ApplyMode::parse(&item.mode).map_or("", subresource);
    [own]
        .into_iter()
        .chain(item.scale.then_some(scale::SUBRESOURCE))
        .any(|name| {
            name.clone_into(&mut request.subresource);
            [Operation::Create, Operation::Update]
                .into_iter()
                .any(|operation| {
                    request.operation = operation;
                    state.may_review(&request)
                })
        })
}

fn may_review_claims(state: &State, request: &Attributes, object: &Object) -> bool {
    matches!(&object.object, Some(Any::Pod(pod)) if state.may_review_ephemeral_claims(&request.namespace, pod.spec.as_ref()))
}

/// An item that a webhook or policy may apply to.
struct Subject {
    object_type: ObjectType,
    part: WrittenPart,
    /// Set for a write through the `scale` subresource.
    scale: Option<ScalePaths>,
    request: Attributes,
}

impl Dispatcher {
    /// Admits and authorizes an apply. `id` is its request ID.
    pub async fn admit_apply(
        &self,
        state: &State,
        request: &Arc<ApplyRequest>,
        id: &str,
        origin: Origin<'_>,
        now: Timestamp,
    ) -> Result<Decision, Status> {
        let origin = origin.with_dry_run(request.dry_run);
        let inputs = || (state.clone(), request.clone(), id.to_owned());
        let failed = |denial: Denial| origin.reject(0, denial);
        let (base, apply, own_id) = inputs();
        let prepared =
            blocking(move || admission::prepare(&base, &AdmissionRequest::for_apply(&apply, &own_id), now));
        let prepared = prepared.await.map_err(failed)?.map_err(rejection_status)?;

        // Namespaces and CRDs come first, because the other items are matched against them.
        let (first, rest): (Vec<_>, Vec<_>) =
            prepared.into_iter().partition(|one| is_foundation(&one.object));
        let mut mutated = self.mutate_items(state, request, origin, first).await?;
        let mut staged = state.clone();
        if !rest.is_empty() && !mutated.is_empty() {
            let objects = mutated.iter().map(|(one, _)| with_uid(one, id)).collect();
            staged = blocking(move || stage(staged, objects, now))
                .await
                .map_err(failed)?;
        }
        mutated.extend(self.mutate_items(&staged, request, origin, rest).await?);
        mutated.sort_by_key(|(one, _)| one.item);
        let (prepared, subjects): (Vec<_>, Vec<_>) = mutated.into_iter().unzip();

        let (base, apply, own_id) = inputs();
        let decision = blocking(move || {
            admission::admit_prepared(
                &base,
                &AdmissionRequest::for_apply(&apply, &own_id),
                now,
                prepared,
            )
        });
        let decision = match decision.await.map_err(failed)? {
            Ok(decision) => decision,
            Err(refusals) => {
                // Kubernetes detects an existing name only after the validating phase, so a denial takes precedence.
                if refusals
                    .iter()
                    .all(|refusal| refusal.reason == Reason::AlreadyExists.as_str())
                    && let Ok([Some(mut subject)]) = <[_; 1]>::try_from(subjects)
                    && subject.request.operation == Operation::Create
                {
                    subject.show_created(derive_uid(id, 0), now);
                    let scope = Scope {
                        state,
                        notes: origin.notes,
                        item: 0,
                    };
                    self.validate_item(scope, origin, subject, None).await?;
                }
                return Err(rejection_status(refusals));
            }
        };
        // This check reads the mutated objects, so a mutation grants no permission that the user lacks.
        authorization::check_apply(state, origin.user, request, &decision)?;

        let mut reviews = Vec::new();
        let mut results = decision
            .results
            .iter()
            .map(|result| result.object.as_ref())
            .enumerate();
        for (subject, (item, stored)) in subjects.into_iter().zip(results.by_ref()) {
            if let Some(subject) = subject {
                let scope = Scope {
                    state: &staged,
                    notes: origin.notes,
                    item,
                };
                reviews.push(self.validate_item(scope, origin, subject, stored).boxed());
            }
        }
        for pruned in results.filter_map(|(_, object)| object) {
            let scope = Scope {
                state: &staged,
                notes: origin.notes,
                item: 0,
            };
            let review = async move {
                let reviewed = self
                    .review_deletion(scope, origin, pruned, &DeleteOp::default())
                    .await;
                reviewed.map(drop).map_err(|mut denial| {
                    denial.message = format!("cannot prune {}: {}", object::display(pruned), denial.message);
                    origin.reject(0, denial)
                })
            };
            reviews.push(review.boxed());
        }
        run_all(reviews).await?;
        Ok(decision)
    }

    async fn mutate_items(
        &self,
        state: &State,
        request: &ApplyRequest,
        origin: Origin<'_>,
        items: Vec<PreparedItem>,
    ) -> Result<Vec<(PreparedItem, Option<Subject>)>, Status> {
        let mut mutations = Vec::with_capacity(items.len());
        for mut one in items {
            let item = one.item;
            let mutation = async move {
                let scope = Scope {
                    state,
                    notes: origin.notes,
                    item,
                };
                let subject = self.mutate_item(scope, request, origin, &mut one).await;
                Ok((one, subject.map_err(|denial| origin.reject(item, denial))?))
            };
            mutations.push(mutation.boxed());
        }
        run_all(mutations).await
    }

    /// Runs the mutating phase for one item. Returns `None` if no webhook or policy applies to it in either phase.
    async fn mutate_item(
        &self,
        scope: Scope<'_>,
        apply: &ApplyRequest,
        origin: Origin<'_>,
        one: &mut PreparedItem,
    ) -> Result<Option<Subject>, Denial> {
        let is_scale = apply.items.get(one.item).is_some_and(|given| given.scale);
        let (state, copy) = (scope.state.clone(), one.clone());
        let Some(mut subject) = blocking(move || describe(&state, copy, is_scale)).await? else {
            return Ok(None);
        };
        origin.complete(&mut subject.request);
        subject.request.options["fieldManager"] = apply.manager.as_str().into();
        let schema = subject
            .scale
            .is_none()
            .then_some((&subject.object_type, subject.part));
        if !self.mutate(scope, &mut subject.request, schema).await? {
            return Ok(Some(subject));
        }
        let original = one.object.clone();
        let (mutated, subject) = blocking(move || (subject.mutated_object(&original), subject)).await?;
        one.object = mutated.map_err(|cause| invalid_mutation(&cause))?;
        Ok(Some(subject))
    }

    /// Runs the validating phase for one item. `stored` is the object as the transaction would store it.
    async fn validate_item(
        &self,
        scope: Scope<'_>,
        origin: Origin<'_>,
        mut subject: Subject,
        stored: Option<&Object>,
    ) -> Result<(), Status> {
        if let (Some(stored), None) = (stored, &subject.scale) {
            let stored = stored.clone();
            let described = blocking(move || {
                subject.show_stored(stored);
                subject
            });
            subject = described
                .await
                .map_err(|denial| origin.reject(scope.item, denial))?;
        }
        let verdict = self.validate(scope, &subject.request).await;
        verdict.map_err(|denial| origin.reject(scope.item, denial))
    }
}

impl Subject {
    /// Returns the prepared object with the mutations in `request.object`.
    fn mutated_object(&self, original: &Object) -> Result<Object, String> {
        let Some(paths) = &self.scale else {
            return Ok(self
                .object_type
                .apply_mutation(original, &self.request.object, self.part)?);
        };
        let mut whole = self.object_type.to_json(original);
        let place = whole
            .pointer_mut(&paths.spec)
            .ok_or("the object has no replica count")?;
        *place = scale::replicas(&self.request.object)?.into();
        Ok(self.object_type.apply_mutation(original, &whole, self.part)?)
    }

    /// Adds the metadata of a new object, for a creation that has no dry run.
    fn show_created(&mut self, uid: String, now: Timestamp) {
        if let Some(Value::Object(meta)) = self.request.object.get_mut("metadata") {
            meta.insert("uid".to_owned(), uid.into());
            meta.insert("creationTimestamp".to_owned(), format_timestamp(&now).into());
        }
    }

    /// Replaces the requested object with the result of the dry run, which has its name, uid, addresses and generation.
    fn show_stored(&mut self, mut stored: Object) {
        let version = self.request.old_object["metadata"]["resourceVersion"].as_str();
        version
            .unwrap_or_default()
            .clone_into(&mut object::meta_mut(&mut stored).resource_version);
        let named = self
            .object_type
            .attributes(self.request.operation, object::meta(&stored));
        (self.request.name, self.request.namespace) = (named.name, named.namespace);
        self.request.object = self.object_type.to_json(&stored);
    }
}

/// Builds the request for one item, without its user. `None`: nothing applies to it, or admission is going to reject it anyway.
fn describe(state: &State, mut one: PreparedItem, is_scale: bool) -> Option<Subject> {
    let object_type = ObjectType::find(&one.object, state.definitions())?;
    let live = one.live.as_ref().filter(|_| one.mode != ApplyMode::Create);
    let operation = match (one.mode, live) {
        (_, Some(_)) => Operation::Update,
        (ApplyMode::Create | ApplyMode::Apply | ApplyMode::ApplyWithoutForce, None) => Operation::Create,
        (_, None) => return None, // the object does not exist
    };
    let mut request = object_type.attributes(operation, object::meta(&one.object));
    subresource(one.mode).clone_into(&mut request.subresource);
    if !is_scale && !state.may_review(&request) && !may_review_claims(state, &request, &one.object) {
        return None;
    }
    let part = match request.subresource.as_str() {
        "status" | "approval" => WrittenPart::Status,
        _ => WrittenPart::Content,
    };
    if let (Some(Any::Pod(pod)), None) = (&mut one.object.object, live) {
        state.prepare_new_pod(&request.namespace, pod);
    }
    request.object = object_type.requested_json(&one.object, live, part);
    request.old_object = live.map(|live| object_type.to_json(live)).unwrap_or_default();
    // A write that changes more than the replica count must not evade the webhooks of the resource itself.
    let scale = ScalePaths::for_type(&object_type)
        .filter(|paths| is_scale && changes_only(&request.old_object, &request.object, &paths.spec));
    if let Some(paths) = &scale {
        let replicas = request.object.pointer(&paths.spec).and_then(Value::as_i64);
        let live = request.old_object.take();
        paths.describe_request(&mut request, &live, replicas.unwrap_or_default());
    }
    Some(Subject {
        object_type,
        part,
        scale,
        request,
    })
}

/// Whether two objects differ only at a JSON pointer and in their field ownership.
fn changes_only(old: &Value, new: &Value, pointer: &str) -> bool {
    let strip = |object: &Value| {
        let mut object = object.clone();
        for pointer in [pointer, "/metadata/managedFields"] {
            if let Some((parent, name)) = pointer.rsplit_once('/')
                && let Some(Value::Object(fields)) = object.pointer_mut(parent)
            {
                fields.shift_remove(name);
            }
        }
        object
    };
    strip(old) == strip(new)
}

fn subresource(mode: ApplyMode) -> &'static str {
    match mode {
        ApplyMode::Apply
        | ApplyMode::ApplyWithoutForce
        | ApplyMode::Create
        | ApplyMode::Replace
        | ApplyMode::Patch => "",
        ApplyMode::Status | ApplyMode::PatchStatus => "status",
        ApplyMode::Approval | ApplyMode::PatchApproval => "approval",
        ApplyMode::Debug => "ephemeralcontainers",
        ApplyMode::Resize => "resize",
        ApplyMode::Finalize => "finalize",
    }
}

fn is_foundation(object: &Object) -> bool {
    matches!(
        object::try_kind(object),
        Some(Kind::Namespace | Kind::CustomResourceDefinition)
    )
}

/// Returns the object of an item with the uid that it has, or is going to get. `None` for a write to a subresource.
fn with_uid(one: &PreparedItem, request_id: &str) -> Option<Object> {
    let mut object = subresource(one.mode).is_empty().then(|| one.object.clone())?;
    object::meta_mut(&mut object).uid = match &one.live {
        Some(live) => object::meta(live).uid.clone(),
        None => derive_uid(request_id, one.item),
    };
    Some(object)
}

/// Returns a copy of the state with these objects. One that the state machine rejects is left out; admission reports it later.
fn stage(mut state: State, objects: Vec<Option<Object>>, now: Timestamp) -> State {
    for object in objects.into_iter().flatten() {
        let operation = Some(Op::Put(Box::new(Put { object: Some(object) })));
        state.apply(&Command {
            time: Some(now),
            kind: Some(Body::Transaction(Transaction {
                operations: vec![commands::Operation { operation }],
                ..Transaction::default()
            })),
            ..Command::default()
        });
    }
    state
}

/// Runs reviews concurrently and returns their results in order. The first error cancels the rest.
pub(super) async fn run_all<T>(reviews: Vec<BoxFuture<'_, Result<T, Status>>>) -> Result<Vec<T>, Status> {
    let mut results = Vec::with_capacity(reviews.len());
    let mut waiting = reviews.into_iter();
    let mut running = stream::FuturesOrdered::new();
    loop {
        while running.len() < CONCURRENT_OBJECTS_MAX
            && let Some(review) = waiting.next()
        {
            running.push_back(review);
        }
        match running.next().await {
            Some(result) => results.push(result?),
            None => return Ok(results),
        }
    }
}
