//! POST, PUT and PATCH. Each becomes an apply of one object.

use http::header::WARNING;
use http::{HeaderValue, Method, Response, StatusCode};
use model::read::Manifest;
use model::{Kind, object, patch, read, write};
use proto::v1::Object;
use rpc::apply_mode::ApplyMode;
use rpc::v1::{ApplyItem, ApplyRequest, ApplyResponse, Warning};
use serde_json::Value;
use tonic::body::Body;
use tonic::{Code, Status};

use crate::body::{Patch, PatchType};
use crate::context::RequestContext;
use crate::crd::{self, strip_crd_prefix};
use crate::failure::{self, Failure, Subject};
use crate::path::Target;
use crate::{compat_fields, list, response};

/// Maximum number of attempts for a patch without a resourceVersion, when concurrent writes change the object.
pub(crate) const ATTEMPTS_MAX: u32 = 16;
/// Metadata that the server sets. It is dropped from requests: clients send back the values that they read, and typed clients omit some.
const SET_BY_CLUSTER: [&str; 6] = [
    "creationTimestamp",
    "deletionGracePeriodSeconds",
    "deletionTimestamp",
    "generation",
    "managedFields",
    "selfLink",
];
/// Maximum number of warnings in a response, and of unknown fields in a message. Further ones are omitted.
pub(crate) const WARNINGS_MAX: usize = 64;
/// Maximum length of one warning header.
const WARNING_BYTES_MAX: usize = 1 << 10;

pub(crate) async fn create(
    call: &RequestContext,
    target: &Target,
    body: Value,
) -> Result<Response<Body>, Failure> {
    if target.kind.namespaced() && target.namespace.is_empty() {
        return Err(failure::method_not_allowed(&Method::POST)); // the path for all namespaces is read-only
    }
    let (object, warnings) = parse_body(call, target, body, None)?;
    let name = &object::meta(&object).name;
    let target = Target {
        name: match &target.crd {
            Some(_) => strip_crd_prefix(name).to_owned(),
            None => name.clone(),
        },
        ..target.clone()
    };
    let mut result = apply(call, &target, apply_item(object, ApplyMode::Create), "", "create").await?;
    result.warnings.extend(warnings);
    write_response(call, &target, result, StatusCode::CREATED)
}

/// Serves a PUT, as an apply with the given `mode`.
pub(crate) async fn replace(
    call: &RequestContext,
    target: &Target,
    mut body: Value,
    mode: ApplyMode,
) -> Result<Response<Body>, Failure> {
    let (object, warnings) = if target.kind == Kind::Service {
        compat_fields::restore_cluster_ip(&mut body);
        // Only the gRPC API can validate a Service update, because a change of the type first releases the node ports of the old type.
        (parse_unvalidated(target, body)?.object, Vec::new())
    } else {
        parse_body(call, target, body, None)?
    };
    let mut result = apply(call, target, apply_item(object, mode), "", "replace").await?;
    result.warnings.extend(warnings);
    write_response(call, target, result, StatusCode::OK)
}

/// Serves a PATCH, as an apply with the given `mode`.
pub(crate) async fn patch(
    call: &RequestContext,
    target: &Target,
    patch: Patch,
    mode: ApplyMode,
) -> Result<Response<Body>, Failure> {
    let how = match patch.patch_type {
        PatchType::Patch(how) => how,
        PatchType::Apply => return server_side_apply(call, target, patch.value).await,
    };
    patch_with_retry(call, target, mode, "patch", |live| {
        let (patched, adjusted) = patch_document(target, &live, &patch.value, how)?;
        let (object, mut warnings) = parse_body(call, target, patched, Some(&live))?;
        warnings.extend(adjusted);
        Ok((object, warnings))
    })
    .await
}

/// Reads the object, passes it to `patch`, and writes the result. Starts again if a concurrent write causes a conflict.
///
/// `patch` returns the object to write and the warnings for the client. `verb` is recorded in the object's history.
pub(crate) async fn patch_with_retry(
    call: &RequestContext,
    target: &Target,
    mode: ApplyMode,
    verb: &str,
    patch: impl Fn(Object) -> Result<(Object, Vec<Warning>), Failure>,
) -> Result<Response<Body>, Failure> {
    let mut previous_version = String::new();
    for _ in 0..ATTEMPTS_MAX {
        let live = list::get(call, target, false).await?;
        let version = object::meta(&live).resource_version.clone();
        let (object, warnings) = patch(live)?;
        // Do not retry if the patch sets its own resourceVersion, or if the object is unchanged and the conflict has another cause.
        let is_final = object::meta(&object).resource_version != version || previous_version == version;
        match apply(call, target, apply_item(object, mode), "", verb).await {
            Err(failure) if failure.code() == StatusCode::CONFLICT && !is_final => previous_version = version,
            response => {
                let mut response = response?;
                response.warnings.extend(warnings);
                return write_response(call, target, response, StatusCode::OK);
            }
        }
    }
    Err(target.subject().modified_conflict())
}

/// Patches the object as clients see it: with defaults, without server-set fields. Also returns a warning for each default that the patch
/// changed indirectly.
fn patch_document(
    target: &Target,
    live: &Object,
    patch: &Value,
    how: patch::PatchType,
) -> Result<(Value, Vec<Warning>), Failure> {
    let (mut document, kind) = match &target.crd {
        Some(_) if how == patch::PatchType::Strategic => return Err(crd::strategic_merge_unsupported()),
        Some(custom) => (custom.version().to_client_json(live), None),
        None => (response::object(live.clone()), Some(target.kind)),
    };
    strip_server_set_fields(target, &mut document);
    let before = kind.filter(|kind| *kind == Kind::Service || kind.creates_pods());
    let before = before.map(|_| document.clone());
    let patched = patch::apply_to_json(document, kind, patch, how);
    let mut patched = patched.map_err(|cause| failure::invalid(format!("the patch: {cause}")))?;
    let Some(before) = before else {
        return Ok((patched, Vec::new()));
    };
    // `clusterIPs` is only a copy of `clusterIP`, which the patch may have removed.
    if let Some(Value::Object(spec)) = patched.get_mut("spec")
        && spec.get("clusterIPs") == before.pointer("/spec/clusterIPs")
    {
        spec.remove("clusterIPs");
    }
    let adjustments = patch::renew_defaults(&before, patch, &mut patched);
    let warnings = adjustments.into_iter().map(|adjustment| Warning {
        path: adjustment.path,
        message: adjustment.message,
        ..Warning::default()
    });
    Ok((patched, warnings.collect()))
}

/// Server-side apply: the gRPC API merges one manager's complete or partial manifest into the stored object.
async fn server_side_apply(
    call: &RequestContext,
    target: &Target,
    manifest: Value,
) -> Result<Response<Body>, Failure> {
    let manager = call.query.text("fieldManager");
    if manager.is_empty() {
        return Err(failure::bad_request(
            "fieldManager is required: it identifies the owner of the applied fields",
        ));
    }
    let (object, empty, warnings) = match &target.crd {
        Some(custom) => {
            let (object, warnings) = custom.parse_object(call, target, manifest)?;
            (object, Vec::new(), warnings)
        }
        None => {
            let part = parse_unvalidated(target, manifest)?;
            (part.object, part.empty, Vec::new())
        }
    };
    let item = ApplyItem {
        object: Some(object),
        // Fields of other managers cause a conflict unless `force` is set.
        mode: if call.query.flag("force")? {
            ApplyMode::Apply
        } else {
            ApplyMode::ApplyWithoutForce
        }
        .as_str()
        .to_owned(),
        empty,
        ..ApplyItem::default()
    };
    let mut answer = apply(call, target, item, manager, "apply").await?;
    answer.warnings.extend(warnings);
    let created = answer
        .results
        .first()
        .is_some_and(|result| result.outcome == "created");
    let code = if created {
        StatusCode::CREATED
    } else {
        StatusCode::OK
    };
    write_response(call, target, answer, code)
}

/// Parses a body into an object and the warnings for the client.
fn parse_body(
    call: &RequestContext,
    target: &Target,
    body: Value,
    before: Option<&Object>,
) -> Result<(Object, Vec<Warning>), Failure> {
    match &target.crd {
        Some(custom) => custom.parse_object(call, target, body),
        None => Ok((parse_and_validate(target, body, before)?, Vec::new())),
    }
}

/// Parses and validates a body. Errors that the stored object `before` already has are tolerated.
fn parse_and_validate(target: &Target, body: Value, before: Option<&Object>) -> Result<Object, Failure> {
    // The path of a POST has no name.
    let name = match target.name.as_str() {
        "" => model::text::excerpt(body["metadata"]["name"].as_str().unwrap_or_default()),
        name => name.to_owned(),
    };
    let subject = Subject {
        name: &name,
        ..target.subject()
    };
    let text = write::value_json(&normalize_body(target, body)?);
    let manifests = match before {
        Some(before) => read::edited_manifests("body", text.as_bytes(), before),
        None => read::manifests("body", text.as_bytes()),
    };
    single_manifest(manifests.map_err(|refusals| subject.translate_parse_errors(&refusals))?)
        .map(|manifest| manifest.object)
}

/// Parses a body without validating it.
pub(crate) fn parse_unvalidated(target: &Target, body: Value) -> Result<Manifest, Failure> {
    parse_normalized(target, &normalize_body(target, body)?)
}

/// Like [`parse_unvalidated`], for a body that already passed [`normalize_body`].
pub(crate) fn parse_normalized(target: &Target, body: &Value) -> Result<Manifest, Failure> {
    let parts = read::partial_manifests("body", write::value_json(body).as_bytes());
    single_manifest(parts.map_err(|refusals| target.subject().translate_parse_errors(&refusals))?)
}

fn single_manifest(mut manifests: Vec<Manifest>) -> Result<Manifest, Failure> {
    match manifests.len() {
        1 => Ok(manifests.remove(0)),
        count => Err(failure::bad_request(format!(
            "the body has {count} objects, not one"
        ))),
    }
}

/// Fills in the kind, namespace and name from the path, and rejects a body that contradicts the path.
pub(crate) fn normalize_body(target: &Target, mut body: Value) -> Result<Value, Failure> {
    let api_version = match &target.crd {
        Some(custom) => custom.api_version(),
        None => target.kind.api_version().to_owned(),
    };
    let Value::Object(fields) = &mut body else {
        return Err(failure::bad_request("the body is not an object"));
    };
    for (name, own) in [
        ("apiVersion", api_version.as_str()),
        ("kind", target.subject().kind()),
    ] {
        match fields.get(name).and_then(Value::as_str) {
            None | Some("") => drop(fields.insert(name.to_owned(), own.into())),
            Some(given) if given == own => {}
            Some(given)
                if name == "apiVersion"
                    && response::kinds_in_version(given).any(|known| known == target.kind) => {}
            Some(given) => {
                return Err(failure::bad_request(format!(
                    "the {name} of the body is {given}, but the path requires {own}"
                )));
            }
        }
    }
    strip_server_set_fields(target, &mut body);
    let metadata = body.as_object_mut().map(|fields| {
        fields
            .entry("metadata")
            .or_insert_with(|| Value::Object(Default::default()))
    });
    if let Some(Value::Object(metadata)) = metadata {
        for (name, own) in [("namespace", &target.namespace), ("name", &target.name)] {
            match metadata.get(name).and_then(Value::as_str) {
                _ if own.is_empty() => {}
                None | Some("") => drop(metadata.insert(name.to_owned(), own.as_str().into())),
                Some(given) if given == own => {}
                Some(given) => {
                    return Err(failure::bad_request(format!(
                        "the {name} of the provided object ({given}) does not match the {name} of the request ({own})"
                    )));
                }
            }
        }
    }
    Ok(body)
}

/// Removes the status and the server-set metadata.
fn strip_server_set_fields(target: &Target, object: &mut Value) {
    let Value::Object(fields) = object else { return };
    // If a CRD has no `status` subresource, the status is an ordinary field.
    if target
        .crd
        .as_ref()
        .is_none_or(|custom| custom.version().has_status())
    {
        fields.remove("status");
    }
    if let Some(Value::Object(metadata)) = fields.get_mut("metadata") {
        metadata.retain(|name, _| !SET_BY_CLUSTER.contains(&name.as_str()));
    }
}

pub(crate) fn apply_item(object: Object, mode: ApplyMode) -> ApplyItem {
    ApplyItem {
        object: Some(object),
        mode: mode.as_str().to_owned(),
        ..ApplyItem::default()
    }
}

pub(crate) async fn apply(
    call: &RequestContext,
    target: &Target,
    item: ApplyItem,
    manager: &str,
    verb: &str,
) -> Result<ApplyResponse, Failure> {
    match call.query.text("fieldValidation") {
        // Unknown fields of built-in kinds are rejected in every mode.
        "" | "Strict" | "Warn" | "Ignore" => {}
        other => {
            return Err(failure::bad_request(format!(
                "fieldValidation must be Ignore, Warn or Strict, is `{other}`"
            )));
        }
    }
    let request = ApplyRequest {
        items: vec![item],
        manager: manager.to_owned(),
        dry_run: call.dry_run(std::iter::empty())?,
        verb: call.history_verb(verb),
        ..ApplyRequest::default()
    };
    let result = call.api().apply(call.grpc_request(request)).await;
    result
        .map(tonic::Response::into_inner)
        .map_err(|status| target.subject().translate_error(status))
}

/// Builds the response to a write: the stored object, and warning headers.
pub(crate) fn write_response(
    call: &RequestContext,
    target: &Target,
    answer: ApplyResponse,
    code: StatusCode,
) -> Result<Response<Body>, Failure> {
    let mut results = answer.results.into_iter();
    let object = results.next().and_then(|result| result.object);
    let object = object.ok_or_else(|| Status::new(Code::Internal, "the API response has no object"))?;
    let mut response = response::with_content(code, "application/json", target.serialize(call, object));
    for warning in answer.warnings.into_iter().take(WARNINGS_MAX) {
        let text = match warning.path.as_str() {
            "" => warning.message,
            path => format!("{path}: {}", warning.message),
        };
        // RFC 7234, section 5.5: code, agent, quoted text.
        let plain: String = text
            .chars()
            .map(|c| if c.is_ascii_graphic() || c == ' ' { c } else { '?' })
            .take(WARNING_BYTES_MAX)
            .collect();
        let quoted = plain.replace('\\', "\\\\").replace('"', "\\\"");
        if let Ok(value) = HeaderValue::try_from(format!("299 - \"{quoted}\"")) {
            response.headers_mut().append(WARNING, value);
        }
    }
    Ok(response)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn target(kind: Kind, name: &str) -> Target {
        Target {
            kind,
            crd: None,
            namespace: "shop".to_owned(),
            name: name.to_owned(),
            subresource: None,
            is_older_version: false,
        }
    }

    fn web() -> Value {
        json!({
            "apiVersion": "apps/v1", "kind": "Deployment",
            "metadata": { "name": "web", "uid": "u1", "creationTimestamp": null, "annotations": { "a": "b" } },
            "spec": {
                "replicas": 2, "selector": { "matchLabels": { "app": "web" } }, "strategy": {},
                "template": {
                    "metadata": { "creationTimestamp": null, "labels": { "app": "web" } },
                    "spec": { "containers": [{ "name": "main", "image": "web:1", "resources": {} }] },
                },
            },
            "status": { "replicas": 7, "somethingNew": true },
        })
    }

    #[test]
    fn server_set_fields_are_dropped_from_the_body() {
        let object = parse_and_validate(&target(Kind::Deployment, ""), web(), None).unwrap();
        let meta = object::meta(&object);
        assert_eq!((meta.namespace.as_str(), meta.uid.as_str()), ("shop", "u1"));
        assert_eq!(object::status_bytes(&object), 0);
    }

    #[test]
    fn body_must_match_the_path() {
        let code = |target: &Target, change: fn(&mut Value)| {
            let mut body = web();
            change(&mut body);
            parse_and_validate(target, body, None).map_or_else(|failure| failure.code().as_u16(), |_| 200)
        };
        let web = target(Kind::Deployment, "web");
        assert_eq!(code(&web, |_| {}), 200);
        assert_eq!(
            code(&web, |body| drop(body.as_object_mut().unwrap().remove("kind"))),
            200
        );
        assert_eq!(code(&web, |body| body["metadata"]["name"] = "other".into()), 400);
        assert_eq!(
            code(&web, |body| body["metadata"]["namespace"] = "other".into()),
            400
        );
        assert_eq!(code(&web, |body| body["kind"] = "Pod".into()), 400);
        assert_eq!(
            code(&web, |body| body["spec"]["replica"] = 1.into()),
            400,
            "an unknown field"
        );
        assert_eq!(code(&web, |body| body["spec"]["replicas"] = (-1).into()), 422);
    }

    /// `kubectl apply` and `kubectl rollout undo` patch fields that exist only in the client's view of the object.
    #[test]
    fn patch_applies_to_the_defaulted_client_view() {
        let web = target(Kind::Deployment, "web");
        let live = parse_and_validate(&web, self::web(), None).unwrap();
        let spec = |patch: Value, how| {
            let (patched, _) = patch_document(&web, &live, &patch, how).unwrap();
            let object = parse_and_validate(&web, patched, Some(&live)).unwrap();
            response::object(object)
        };
        let strategic = json!({ "spec": { "template": { "spec": {
            "$setElementOrder/containers": [{ "name": "main" }], "containers": [{ "name": "main", "image": "web:2" }],
        } } } });
        let changed = spec(strategic, patch::PatchType::Strategic);
        assert_eq!(
            changed["spec"]["template"]["spec"]["containers"][0]["image"],
            "web:2"
        );
        let steps = json!([
            { "op": "replace", "path": "/spec/strategy/rollingUpdate/maxSurge", "value": 1 },
            { "op": "replace", "path": "/metadata/annotations", "value": { "c": "d" } },
        ]);
        let changed = spec(steps, patch::PatchType::Json);
        assert_eq!(changed["spec"]["strategy"]["rollingUpdate"]["maxSurge"], 1);
        assert_eq!(changed["metadata"]["annotations"], json!({ "c": "d" }));

        let limits = "/spec/template/spec/containers/0/resources/limits";
        let steps = json!([{ "op": "add", "path": limits, "value": { "cpu": "1" } }]);
        assert_eq!(
            spec(steps, patch::PatchType::Json).pointer(limits),
            Some(&json!({ "cpu": "1" }))
        );
    }

    /// If an empty patch changed the stored object, each `kubectl label` would start a rollout.
    #[test]
    fn empty_patch_leaves_the_stored_object_unchanged() {
        let web = target(Kind::Deployment, "web");
        let mut live = parse_and_validate(&web, self::web(), None).unwrap();
        let (patched, _) = patch_document(&web, &live, &json!({}), patch::PatchType::Strategic).unwrap();
        let mut back = parse_and_validate(&web, patched, Some(&live)).unwrap();
        for object in [&mut live, &mut back] {
            model::default::apply_defaults(object);
        }
        model::apply::equality::keep_live_spelling(&mut back, &live);
        assert_eq!(back, live);
    }
}
