//! The `status` and `scale` subresources of custom resources.

use http::{Method, Request, Response, StatusCode};
use model::{custom, patch};
use proto::v1::{Object, ObjectMeta};
use rpc::apply_mode::ApplyMode;
use serde_json::{Value, json};
use tonic::body::Body;

use super::Custom;
use crate::body::{self, How, Patch};
use crate::call::Call;
use crate::failure::{self, Failure};
use crate::place::Target;
use crate::write::{ATTEMPTS_MAX, apply, fit, item, patch_with_retry, written};
use crate::{Held, list, shown};

/// The body of a PUT or PATCH.
enum Change {
    Whole(Value),
    Part(Patch),
}

impl Change {
    async fn read(request: Request<Body>, hold: Held) -> Result<Self, Failure> {
        match *request.method() {
            Method::PATCH => Patch::read(request, hold).await.map(Self::Part),
            _ => body::read(request, hold).await.map(Self::Whole),
        }
    }

    /// Returns the body as the client sent it.
    fn value(&self) -> &Value {
        match self {
            Self::Whole(value) => value,
            Self::Part(patch) => &patch.value,
        }
    }
}

/// Applies a change to the JSON of an object.
fn changed(custom: &Custom, live: &Value, change: &Change) -> Result<Value, Failure> {
    let change = match change {
        Change::Whole(value) => return Ok(value.clone()),
        Change::Part(patch) => patch,
    };
    match change.how {
        // Field ownership is not tracked for a status, so omitted fields keep their values.
        How::Apply => {
            let schema = custom.version().schema();
            Ok(custom::joined(schema, live, &change.value, None, &[]))
        }
        How::Patch(patch::Patch::Strategic) => Err(strategic()),
        How::Patch(how) => {
            let patched = patch::patched_json(live.clone(), None, &change.value, how);
            patched.map_err(|cause| failure::invalid(format!("the patch: {cause}")))
        }
    }
}

/// The error for a strategic merge patch of a custom resource, with Kubernetes' message.
pub(crate) fn strategic() -> Failure {
    failure::media_type(
        "the body of the request was in an unknown format - accepted media types include: application/json-patch+json, \
         application/merge-patch+json, application/apply-patch+yaml",
    )
}

pub(crate) async fn write_status(
    call: &Call,
    target: &Target,
    custom: &Custom,
    request: Request<Body>,
    hold: Held,
) -> Result<Response<Body>, Failure> {
    let change = Change::read(request, hold).await?;
    if let Change::Whole(value) = change {
        let object = status_only(target, custom, value)?;
        let response = apply(call, target, item(object, ApplyMode::Status), "", "status").await?;
        return written(call, target, response, StatusCode::OK);
    }
    patch_with_retry(call, target, ApplyMode::PatchStatus, "status", |live| {
        let patched = changed(custom, &custom.version().shown(&live), &change)?;
        Ok((status_only(target, custom, patched)?, Vec::new()))
    })
    .await
}

/// Builds the object for a status write: the status, the identity and the resourceVersion of `whole`.
fn status_only(target: &Target, custom: &Custom, mut whole: Value) -> Result<Object, Failure> {
    let status = whole.get_mut("status").map(Value::take);
    let whole = fit(target, whole)?;
    let text = |name: &str| whole["metadata"][name].as_str().unwrap_or_default().to_owned();
    let metadata = ObjectMeta {
        name: target.name.clone(),
        namespace: target.namespace.clone(),
        uid: text("uid"),
        resource_version: text("resourceVersion"),
        ..ObjectMeta::default()
    };
    let mut object = custom.version().written(metadata, Value::Null);
    custom::set_status(&mut object, status.filter(|status| !status.is_null()));
    Ok(object)
}

/// Returns the value at a path such as `.spec.replicas`.
fn at<'v>(value: &'v Value, path: &str) -> &'v Value {
    let mut steps = path.trim_start_matches('.').split('.');
    steps
        .try_fold(value, |value, step| value.get(step))
        .unwrap_or(&Value::Null)
}

fn scale(custom: &Custom, object: &Value) -> Value {
    let metadata = &object["metadata"];
    let paths = custom.version().scale().cloned().unwrap_or_default();
    let replicas = |path: &str| at(object, path).as_i64().unwrap_or_default();
    let selector = match paths.label_selector_path.as_str() {
        "" => &Value::Null,
        path => at(object, path),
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
    call: &Call,
    target: &Target,
    custom: &Custom,
) -> Result<Response<Body>, Failure> {
    let live = list::get(call, target, false).await?;
    let scale = scale(custom, &custom.version().shown(&live));
    Ok(shown::json(StatusCode::OK, &scale))
}

pub(crate) async fn rescale(
    call: &Call,
    target: &Target,
    custom: &Custom,
    request: Request<Body>,
    hold: Held,
) -> Result<Response<Body>, Failure> {
    let change = Change::read(request, hold).await?;
    if matches!(&change, Change::Part(patch) if patch.how == How::Apply) {
        return Err(strategic());
    }
    let path = custom
        .version()
        .scale()
        .map(|scale| scale.spec_replicas_path.clone());
    let path = path.unwrap_or_default();
    for _ in 0..ATTEMPTS_MAX {
        let mut live = custom.version().shown(&list::get(call, target, false).await?);
        let before = scale(custom, &live);
        let wanted = changed(custom, &before, &change)?;
        let named = wanted["metadata"]["resourceVersion"].as_str().unwrap_or_default();
        let is_named = !named.is_empty() && change.value()["metadata"]["resourceVersion"].is_string();
        if is_named && *named != before["metadata"]["resourceVersion"] {
            return Err(target.subject().modified());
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
        let (object, _) = custom.read(call, target, live)?;
        match apply(call, target, item(object, ApplyMode::Patch), "", "scale").await {
            Err(failure) if failure.code() == StatusCode::CONFLICT && !is_named => {}
            answer => {
                let object = answer?
                    .results
                    .into_iter()
                    .next()
                    .and_then(|result| result.object);
                let object = object.ok_or_else(|| failure::conflict("the object was deleted"))?;
                let scale = scale(custom, &custom.version().shown(&object));
                return Ok(shown::json(StatusCode::OK, &scale));
            }
        }
    }
    Err(target.subject().modified())
}
