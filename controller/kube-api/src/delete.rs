//! DELETE of one object or of a collection.

use std::collections::HashSet;

use http::{Response, StatusCode};
use model::validate::Cause;
use model::{Kind, object};
use proto::state::v1::{DeleteOp, Evict};
use proto::v1::Object;
use proto::v1::object::Object as Any;
use proto::{Message, Timestamp};
use rpc::v1::{DeleteRequest, EvictRequest, ListRequest, Refusals};
use serde_json::{Value, json};
use tonic::body::Body;

use crate::context::RequestContext;
use crate::failure::{self, Failure};
use crate::path::Target;
use crate::{list, response, versions};

/// Kinds that Kubernetes always marks as terminating before it removes them, so that DELETE returns the object.
const DELETED_IN_TWO_STEPS: [Kind; 5] = [
    Kind::Pod,
    Kind::Namespace,
    Kind::PersistentVolumeClaim,
    Kind::PersistentVolume,
    Kind::CustomResourceDefinition,
];
/// The other kinds with `ReturnDeletedObject` (Kubernetes, pkg/registry/*/*/storage/storage.go).
const RETURNED_WHEN_DELETED: [Kind; 13] = [
    Kind::CsiDriver,
    Kind::CsiNode,
    Kind::DeviceClass,
    Kind::PodTemplate,
    Kind::ResourceClaim,
    Kind::ResourceClaimTemplate,
    Kind::ResourceQuota,
    Kind::ResourceSlice,
    Kind::Service,
    Kind::ServiceAccount,
    Kind::StorageClass,
    Kind::VolumeAttachment,
    Kind::VolumeAttributesClass,
];
/// The time for which a deleted namespace keeps its content. `kubectl delete -f` deletes a manifest's Namespace first, and reports the
/// other objects as errors if they are already removed. Kubernetes waits 5 seconds.
const NAMESPACE_GRACE_SECONDS: i32 = 2;

/// Kubernetes' `DeleteOptions`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct DeleteOptions {
    grace_seconds: Option<i32>,
    propagation: String,
    uid: String,
    resource_version: String,
    dry_run: bool,
}

impl DeleteOptions {
    /// Reads the options from the body and the query.
    pub(crate) fn read(call: &RequestContext, body: Option<Value>) -> Result<Self, Failure> {
        let body = body.unwrap_or_default();
        let text = |name: &str| match body[name].as_str() {
            None | Some("") => call.query.text(name).to_owned(),
            Some(text) => text.to_owned(),
        };
        let dry_run = body["dryRun"].as_array().into_iter().flatten();
        let dry_run = call.dry_run(dry_run.map(|value| value.as_str().unwrap_or("?")))?;
        let grace = match &body["gracePeriodSeconds"] {
            Value::Null => call.query.number("gracePeriodSeconds")?.map(u64::cast_signed),
            value => Some(
                value
                    .as_i64()
                    .ok_or_else(|| failure::bad_request("gracePeriodSeconds must be a number"))?,
            ),
        };
        let grace_seconds = match grace.map(i32::try_from) {
            None => None,
            Some(Ok(seconds @ 0..)) => Some(seconds),
            Some(_) => {
                return Err(failure::invalid(
                    "gracePeriodSeconds must be a non-negative number of seconds",
                ));
            }
        };
        let orphan = match &body["orphanDependents"] {
            Value::Null if call.query.text("orphanDependents").is_empty() => None,
            Value::Null => Some(call.query.flag("orphanDependents")?),
            value => value.as_bool(),
        };
        let propagation = match (text("propagationPolicy"), orphan) {
            (policy, None) => policy,
            (policy, Some(_)) if !policy.is_empty() => {
                return Err(call.invalid_option(
                    "propagationPolicy",
                    Cause::Invalid,
                    "cannot be combined with orphanDependents",
                ));
            }
            (_, Some(true)) => "Orphan".to_owned(),
            (_, Some(false)) => "Background".to_owned(),
        };
        if !matches!(&*propagation, "" | "Background" | "Foreground" | "Orphan") {
            let message = format!("must be Background, Foreground or Orphan, is `{propagation}`");
            return Err(call.invalid_option("propagationPolicy", Cause::NotSupported, message));
        }
        let precondition = |name: &str| {
            body["preconditions"][name]
                .as_str()
                .unwrap_or_default()
                .to_owned()
        };
        Ok(Self {
            grace_seconds,
            propagation,
            uid: precondition("uid"),
            resource_version: precondition("resourceVersion"),
            dry_run,
        })
    }

    /// Applies the default policy of a kind. For compatibility with their first clients, Kubernetes orphans the pods of these two kinds
    /// (`DefaultGarbageCollectionPolicy` in pkg/registry/batch/job and pkg/registry/core/replicationcontroller).
    fn with_default_policy(&self, call: &RequestContext, kind: Kind, live: Option<&Object>) -> Self {
        let mut options = self.clone();
        if !options.propagation.is_empty() || !matches!(kind, Kind::Job | Kind::ReplicationController) {
            return options;
        }
        let mut finalizers = live.iter().flat_map(|live| &object::meta(live).finalizers);
        if finalizers.any(|name| name == object::FOREGROUND) {
            "Foreground".clone_into(&mut options.propagation);
        } else {
            "Orphan".clone_into(&mut options.propagation);
            call.warn(&format!(
                "the pods of a deleted {kind} are kept by default: set propagationPolicy=Background to delete them"
            ));
        }
        options
    }

    fn operation(&self, key: proto::state::v1::Key, uid: &str) -> DeleteOp {
        let default_grace = (key.kind == Kind::Namespace.as_str()).then_some(NAMESPACE_GRACE_SECONDS);
        DeleteOp {
            key: Some(key),
            uid: uid.to_owned(),
            propagation: self.propagation.clone(),
            grace_period_seconds: self.grace_seconds.or(default_grace),
        }
    }
}

/// Deletes one object. As in Kubernetes (apiserver/pkg/registry/generic/registry/store.go, `Delete`), the response is the object if it is
/// terminating or if its kind always returns it. Otherwise it is a `Status` with the uid, which `kubectl delete` waits for.
pub(crate) async fn delete_one(
    call: &RequestContext,
    target: &Target,
    options: &DeleteOptions,
) -> Result<Response<Body>, Failure> {
    // A missing object is reported only after the permission to delete it was checked.
    let before = ignore_unreadable(list::get(call, target, false).await)?;
    let options = &options.with_default_policy(call, target.kind, before.as_ref());
    let revision = match delete(call, target, options).await {
        // After a 404, kubectl would wait forever for the generated object to disappear.
        Err(failure)
            if failure.code() == StatusCode::NOT_FOUND && before.as_ref().is_some_and(is_node_lease) =>
        {
            let message = "the Lease of a node is generated from its Node, and cannot be deleted";
            return Err(Failure::new(
                StatusCode::METHOD_NOT_ALLOWED,
                "MethodNotAllowed",
                message,
            ));
        }
        result => result?,
    };
    let Some(mut before) = before else {
        return Ok(deleted_status(target, ""));
    };
    if !options.dry_run {
        object::meta_mut(&mut before).resource_version = revision.to_string();
    }
    let uid = object::meta(&before).uid.clone();
    let after = match options.dry_run {
        true => None,
        false => ignore_unreadable(list::get(call, target, false).await)?,
    };
    let terminating = after.filter(|after| object::meta(after).uid == uid);
    Ok(
        match terminating.or_else(|| final_object(before, options, call.now())) {
            Some(object) => {
                response::with_content(StatusCode::OK, "application/json", target.serialize(call, object))
            }
            None => deleted_status(target, &uid),
        },
    )
}

/// Returns the object for the response to a deletion that is already complete, or was a dry run. None: the response is a `Status`.
fn final_object(mut object: Object, options: &DeleteOptions, now: i64) -> Option<Object> {
    let kind = object::kind(&object);
    let meta = object::meta_mut(&mut object);
    // In Kubernetes, this finalizer keeps the object until the garbage collector has handled its dependents.
    let finalizer = match options.propagation.as_str() {
        "Foreground" => Some(object::FOREGROUND),
        "Orphan" => Some("orphan"),
        _ => None,
    };
    if let Some(finalizer) = finalizer.filter(|name| !meta.finalizers.iter().any(|own| own == name)) {
        meta.finalizers.push(finalizer.to_owned());
    }
    if meta.finalizers.is_empty() && !DELETED_IN_TWO_STEPS.contains(&kind) {
        return RETURNED_WHEN_DELETED.contains(&kind).then_some(object);
    }
    if meta.deletion_timestamp.is_none() {
        meta.deletion_timestamp = Some(Timestamp {
            seconds: now,
            nanos: 0,
        });
        meta.deletion_grace_period_seconds = Some(0);
        let rises = meta.generation > 0 && kind != Kind::CustomResourceDefinition;
        meta.generation = meta.generation.saturating_add(i32::from(rises));
    }
    if let Some(Any::Namespace(namespace)) = &mut object.object {
        "Terminating".clone_into(&mut namespace.status.get_or_insert_default().phase);
    }
    Some(object)
}

fn deleted_status(target: &Target, uid: &str) -> Response<Body> {
    let subject = target.subject();
    let group = match &target.crd {
        Some(crd) => crd.group(),
        None => versions::split(target.built_in_api_version()).0,
    };
    let details = [
        ("name", target.name.as_str()),
        ("group", group),
        ("kind", subject.plural()),
        ("uid", uid),
    ];
    let details: Value = details.into_iter().filter(|(_, text)| !text.is_empty()).collect();
    let status = json!({ "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "details": details });
    response::json(StatusCode::OK, &status)
}

fn ignore_unreadable(object: Result<Object, Failure>) -> Result<Option<Object>, Failure> {
    match object {
        Err(failure) if matches!(failure.code(), StatusCode::FORBIDDEN | StatusCode::NOT_FOUND) => Ok(None),
        object => object.map(Some),
    }
}

fn is_node_lease(object: &Object) -> bool {
    object::kind(object) == Kind::Lease && object::meta(object).namespace == "kube-node-lease"
}

/// Deletes one object, and returns the revision of the deletion.
async fn delete(call: &RequestContext, target: &Target, options: &DeleteOptions) -> Result<u64, Failure> {
    let request = DeleteRequest {
        targets: vec![options.operation(target.key(), &options.uid)],
        dry_run: options.dry_run,
        resource_version: options.resource_version.clone(),
        ..DeleteRequest::default()
    };
    let response = call.api().delete(call.grpc_request(request)).await;
    let response = response.map_err(|status| target.subject().translate_error(status))?;
    Ok(response.get_ref().revision)
}

/// Evicts a pod if its PodDisruptionBudgets allow it. After a rejection, clients such as `kubectl drain` retry.
pub(crate) async fn evict(
    call: &RequestContext,
    target: &Target,
    options: &DeleteOptions,
) -> Result<(), Failure> {
    if !options.resource_version.is_empty() {
        return Err(failure::bad_request(
            "the `preconditions` of an eviction support only uid, not resourceVersion",
        ));
    }
    let request = EvictRequest {
        pod: Some(Evict {
            pod: Some(target.key()),
            uid: options.uid.clone(),
            grace_period_seconds: options.grace_seconds,
        }),
        dry_run: options.dry_run,
    };
    let response = call.api().evict(call.grpc_request(request)).await;
    let response = response
        .map_err(|status| target.subject().translate_error(status))?
        .into_inner();
    match response.kept.is_empty() {
        true => Ok(()),
        false => Err(failure::eviction_blocked(&response.kept)),
    }
}

/// Deletes a collection page by page. The response lists the objects as they were, like Kubernetes' `DeleteCollection`. For more than
/// one page it is a `Status`, so that the request never holds more than one page.
pub(crate) async fn delete_collection(
    call: &RequestContext,
    target: &Target,
    options: &DeleteOptions,
) -> Result<Response<Body>, Failure> {
    if target.kind.namespaced() && target.namespace.is_empty() {
        return Err(failure::method_not_allowed(&http::Method::DELETE)); // as in Kubernetes, the path must name a namespace
    }
    let options = &options.with_default_policy(call, target.kind, None);
    let limit = call.query.number("limit")?.unwrap_or_default();
    let mut request = ListRequest {
        limit: u32::try_from(limit).unwrap_or(u32::MAX),
        r#continue: call.query.text("continue").to_owned(),
        ..list::list_request(call, target)?
    };
    let first = list::fetch_page(call, target, request.clone()).await?;
    delete_all(call, &first.get_ref().items, options).await?;
    if limit > 0 || first.get_ref().r#continue.is_empty() {
        return list::page_response(call, target, first.into()).await;
    }
    request.r#continue = first.into_inner().r#continue;
    while !request.r#continue.is_empty() {
        let page = list::fetch_page(call, target, request.clone()).await?;
        delete_all(call, &page.get_ref().items, options).await?;
        request.r#continue = page.into_inner().r#continue;
    }
    let subject = target.subject();
    Ok(success_status(
        StatusCode::OK,
        json!({ "group": subject.group(), "kind": subject.plural() }),
    ))
}

/// Deletes objects in one transaction. Objects that were deleted or recreated since they were listed are skipped.
async fn delete_all(
    call: &RequestContext,
    objects: &[Object],
    options: &DeleteOptions,
) -> Result<(), Failure> {
    let operation = |object| options.operation(object::key(object), &object::meta(object).uid);
    let mut targets: Vec<DeleteOp> = objects.iter().map(operation).collect();
    // The loop terminates, because each further attempt has fewer targets.
    while !targets.is_empty() {
        let request = DeleteRequest {
            targets: targets.clone(),
            dry_run: options.dry_run,
            ..DeleteRequest::default()
        };
        let Err(status) = call.api().delete(call.grpc_request(request)).await else {
            break;
        };
        let refusals = Refusals::decode(status.details()).unwrap_or_default().refusals;
        let gone = refusals
            .iter()
            .filter(|refusal| matches!(&*refusal.reason, "NotFound" | "Conflict"));
        let gone: HashSet<usize> = gone.map(|refusal| refusal.item as usize).collect();
        if !gone.iter().any(|item| *item < targets.len()) {
            return Err(status.into());
        }
        let remaining = targets
            .into_iter()
            .enumerate()
            .filter(|(item, _)| !gone.contains(item));
        targets = remaining.map(|(_, target)| target).collect();
    }
    Ok(())
}

/// A successful `Status` response.
pub(crate) fn success_status(code: StatusCode, details: Value) -> Response<Body> {
    let status = json!({
        "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "details": details, "code": code.as_u16(),
    });
    response::json(code, &status)
}
