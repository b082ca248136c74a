//! The `status` and `scale` subresources of custom resources.

use http::{Method, Request, Response, StatusCode};
use model::patch;
use model::validate::FieldError;
use rpc::apply_mode::ApplyMode;
use rpc::v1::ApplyItem;
use serde_json::{Value, json};
use tonic::body::Body;

use super::CrdVersion;
use crate::body::{self, Patch, PatchType};
use crate::context::RequestContext;
use crate::failure::{self, Failure};
use crate::path::Target;
use crate::write::{self, ATTEMPTS_MAX, apply, apply_item};
use crate::{ByteCharge, list, response, scale};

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

/// Applies a change to a `Scale` object.
fn apply_change(live: &Value, change: &WriteBody) -> Result<Value, Failure> {
    let change = match change {
        WriteBody::Put(value) => return Ok(value.clone()),
        WriteBody::Patch(patch) => patch,
    };
    let how = match change.patch_type {
        PatchType::Apply => patch::PatchType::Merge,
        PatchType::Patch(patch::PatchType::Strategic) => return Err(strategic_merge_unsupported()),
        PatchType::Patch(how) => how,
    };
    let patched = patch::apply_to_json(live.clone(), None, &change.value, how);
    patched.map_err(|cause| failure::bad_patch(&change.value, how, &cause))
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
    request: Request<Body>,
    hold: ByteCharge,
) -> Result<Response<Body>, Failure> {
    match WriteBody::read(request, hold).await? {
        WriteBody::Put(body) => write::replace(call, target, body, ApplyMode::Status).await,
        WriteBody::Patch(patch) => write::patch(call, target, patch, ApplyMode::PatchStatus).await,
    }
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
    scale::document(
        metadata,
        replicas(&paths.spec_replicas_path),
        replicas(&paths.status_replicas_path),
        selector.as_str().unwrap_or_default(),
    )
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
    let (mode, applied) = match &change {
        WriteBody::Put(_) => (ApplyMode::Replace, None),
        WriteBody::Patch(patch) if patch.patch_type == PatchType::Apply => {
            (ApplyMode::Patch, Some(write::apply_options(call)?))
        }
        WriteBody::Patch(_) => (ApplyMode::Patch, None),
    };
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
        let wanted = apply_change(&before, &change)?;
        let named = wanted["metadata"]["resourceVersion"].as_str().unwrap_or_default();
        let is_named = !named.is_empty() && change.value()["metadata"]["resourceVersion"].is_string();
        if is_named && *named != before["metadata"]["resourceVersion"] {
            return Err(target.subject().modified_conflict());
        }
        // Kubernetes validates the custom resource here, not the Scale.
        let replicas = scale::parse_replicas(&wanted).ok_or_else(|| {
            let error = FieldError::new(path.as_str(), scale::INVALID_REPLICAS);
            target.subject().invalid_fields(&[error])
        })?;
        let mut place = &mut live;
        for step in path.trim_start_matches('.').split('.') {
            if !place.is_object() {
                *place = json!({});
            }
            place = &mut place[step];
        }
        *place = replicas.into();
        let (mut object, _) = custom.parse_object(call, target, live)?;
        let mut manifest = String::new();
        if applied.is_some() {
            let steps = path.trim_start_matches('.').split('.');
            manifest = steps
                .rfold(json!(replicas), |value, step| json!({ step: value }))
                .to_string();
            // The gRPC API merges an apply into the latest version, so every conflict is final.
            if !is_named {
                model::object::meta_mut(&mut object).resource_version.clear();
            }
        }
        let item = ApplyItem {
            manifest,
            force: applied.as_ref().is_some_and(|options| options.force),
            scale: true,
            ..apply_item(object, mode)
        };
        match apply(call, target, item, "", "scale").await {
            Err(failure) if failure.code() == StatusCode::CONFLICT && !is_named && applied.is_none() => {}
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
