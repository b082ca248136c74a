//! The `status` and `scale` subresources of custom resources.

use http::{Method, Request, Response, StatusCode};
use model::{crd, patch};
use proto::v1::{Object, ObjectMeta};
use rpc::apply_mode::ApplyMode;
use serde_json::{Value, json};
use tonic::body::Body;

use super::CrdVersion;
use crate::body::{self, Patch, PatchType};
use crate::context::RequestContext;
use crate::failure::{self, Failure};
use crate::path::Target;
use crate::write::{ATTEMPTS_MAX, apply, apply_item, normalize_body, patch_with_retry, write_response};
use crate::{ByteCharge, list, response};

/// The body of a PUT or PATCH.
enum WriteBody {
    Put(Value),
    Patch(Patch),
}

impl WriteBody {
    async fn read(request: Request<Body>, hold: ByteCharge) -> Result<Self, Failure> {
        match *request.method() {
            Method::PATCH => Patch::read(request, hold).await.map(Self::Patch),
            _ => body::read(request, hold).await.map(Self::Put),
        }
    }

    /// Returns the body as the client sent it.
    fn value(&self) -> &Value {
        match self {
            Self::Put(value) => value,
            Self::Patch(patch) => &patch.value,
        }
    }
}

/// Applies a change to the JSON of an object.
fn apply_change(custom: &CrdVersion, live: &Value, change: &WriteBody) -> Result<Value, Failure> {
    let change = match change {
        WriteBody::Put(value) => return Ok(value.clone()),
        WriteBody::Patch(patch) => patch,
    };
    match change.patch_type {
        // Field ownership is not tracked for a status, so omitted fields keep their values.
        PatchType::Apply => {
            let schema = custom.version().schema();
            Ok(crd::merge_applied(schema, live, &change.value, None, &[]))
        }
        PatchType::Patch(patch::PatchType::Strategic) => Err(strategic_merge_unsupported()),
        PatchType::Patch(how) => {
            let patched = patch::apply_to_json(live.clone(), None, &change.value, how);
            patched.map_err(|cause| failure::invalid(format!("the patch: {cause}")))
        }
    }
}

/// The error for a strategic merge patch of a custom resource, with Kubernetes' message.
pub(crate) fn strategic_merge_unsupported() -> Failure {
    failure::unsupported_media_type(
        "the body of the request was in an unknown format - accepted media types include: application/json-patch+json, \
         application/merge-patch+json, application/apply-patch+yaml",
    )
}

pub(crate) async fn write_status(
    call: &RequestContext,
    target: &Target,
    custom: &CrdVersion,
    request: Request<Body>,
    hold: ByteCharge,
) -> Result<Response<Body>, Failure> {
    let change = WriteBody::read(request, hold).await?;
    if let WriteBody::Put(value) = change {
        let object = status_only(target, custom, value)?;
        let response = apply(call, target, apply_item(object, ApplyMode::Status), "", "status").await?;
        return write_response(call, target, response, StatusCode::OK);
    }
    patch_with_retry(call, target, ApplyMode::PatchStatus, "status", |live| {
        let patched = apply_change(custom, &custom.version().to_client_json(&live), &change)?;
        Ok((status_only(target, custom, patched)?, Vec::new()))
    })
    .await
}

/// Builds the object for a status write: the status, the identity and the resourceVersion of `whole`.
fn status_only(target: &Target, custom: &CrdVersion, mut whole: Value) -> Result<Object, Failure> {
    let status = whole.get_mut("status").map(Value::take);
    let whole = normalize_body(target, whole)?;
    let text = |name: &str| whole["metadata"][name].as_str().unwrap_or_default().to_owned();
    let metadata = ObjectMeta {
        name: target.name.clone(),
        namespace: target.namespace.clone(),
        uid: text("uid"),
        resource_version: text("resourceVersion"),
        ..ObjectMeta::default()
    };
    let mut object = custom.version().to_stored(metadata, Value::Null);
    crd::set_status(&mut object, status.filter(|status| !status.is_null()));
    Ok(object)
}

/// Returns the value at a path such as `.spec.replicas`.
fn value_at<'v>(value: &'v Value, path: &str) -> &'v Value {
    let mut steps = path.trim_start_matches('.').split('.');
    steps
        .try_fold(value, |value, step| value.get(step))
        .unwrap_or(&Value::Null)
}

fn scale_object(custom: &CrdVersion, object: &Value) -> Value {
    let metadata = &object["metadata"];
    let paths = custom.version().scale().cloned().unwrap_or_default();
    let replicas = |path: &str| value_at(object, path).as_i64().unwrap_or_default();
    let selector = match paths.label_selector_path.as_str() {
        "" => &Value::Null,
        path => value_at(object, path),
    };
    json!({
        "kind": "Scale", "apiVersion": "autoscaling/v1",
        "metadata": {
            "name": metadata["name"], "namespace": metadata["namespace"], "uid": metadata["uid"],
            "resourceVersion": metadata["resourceVersion"], "creationTimestamp": metadata["creationTimestamp"],
        },
        "spec": { "replicas": replicas(&paths.spec_replicas_path) },
        "status": {
            "replicas": replicas(&paths.status_replicas_path), "selector": selector.as_str().unwrap_or_default(),
        },
    })
}

pub(crate) async fn read_scale(
    call: &RequestContext,
    target: &Target,
    custom: &CrdVersion,
) -> Result<Response<Body>, Failure> {
    let live = list::get(call, target, false).await?;
    let scale = scale_object(custom, &custom.version().to_client_json(&live));
    Ok(response::json(StatusCode::OK, &scale))
}

pub(crate) async fn write_scale(
    call: &RequestContext,
    target: &Target,
    custom: &CrdVersion,
    request: Request<Body>,
    hold: ByteCharge,
) -> Result<Response<Body>, Failure> {
    let change = WriteBody::read(request, hold).await?;
    if matches!(&change, WriteBody::Patch(patch) if patch.patch_type == PatchType::Apply) {
        return Err(strategic_merge_unsupported());
    }
    let path = custom
        .version()
        .scale()
        .map(|scale| scale.spec_replicas_path.clone());
    let path = path.unwrap_or_default();
    for _ in 0..ATTEMPTS_MAX {
        let mut live = custom
            .version()
            .to_client_json(&list::get(call, target, false).await?);
        let before = scale_object(custom, &live);
        let wanted = apply_change(custom, &before, &change)?;
        let named = wanted["metadata"]["resourceVersion"].as_str().unwrap_or_default();
        let is_named = !named.is_empty() && change.value()["metadata"]["resourceVersion"].is_string();
        if is_named && *named != before["metadata"]["resourceVersion"] {
            return Err(target.subject().modified_conflict());
        }
        let replicas = match &wanted["spec"]["replicas"] {
            Value::Null => 0, // typed clients omit a zero
            value => value
                .as_i64()
                .filter(|replicas| *replicas >= 0)
                .ok_or_else(|| failure::invalid("spec.replicas: must be a non-negative integer"))?,
        };
        let mut place = &mut live;
        for step in path.trim_start_matches('.').split('.') {
            if !place.is_object() {
                *place = json!({});
            }
            place = &mut place[step];
        }
        *place = replicas.into();
        let (object, _) = custom.parse_object(call, target, live)?;
        match apply(call, target, apply_item(object, ApplyMode::Patch), "", "scale").await {
            Err(failure) if failure.code() == StatusCode::CONFLICT && !is_named => {}
            response => {
                let object = response?
                    .results
                    .into_iter()
                    .next()
                    .and_then(|result| result.object);
                let object = object.ok_or_else(|| failure::conflict("the object was deleted"))?;
                let scale = scale_object(custom, &custom.version().to_client_json(&object));
                return Ok(response::json(StatusCode::OK, &scale));
            }
        }
    }
    Err(target.subject().modified_conflict())
}
