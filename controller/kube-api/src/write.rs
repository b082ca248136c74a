//! POST, PUT and PATCH. Each becomes an apply of one object.

mod options;
mod server_side_apply;

use http::header::WARNING;
use http::{HeaderValue, Method, Response, StatusCode};
use model::client_view::{self, Parse, UnknownFields, Validation};
use model::read::{Manifest, ManifestErrors};
use model::validate::{Cause, FieldError};
use model::{Kind, object, patch};
use proto::v1::Object;
use rpc::apply_mode::ApplyMode;
use rpc::v1::{ApplyItem, ApplyRequest, ApplyResponse, Warning};
use serde_json::{Value, json};
use tonic::body::Body;
use tonic::{Code, Status};

use crate::body::{Patch, PatchType};
use crate::context::RequestContext;
use crate::crd::{self, strip_crd_prefix};
use crate::failure::{self, Failure, Subject};
use crate::path::Target;
use crate::{list, response};
pub(crate) use options::{apply_options, field_manager};

/// Maximum number of attempts for a patch without a resourceVersion, when concurrent writes change the object.
pub(crate) const ATTEMPTS_MAX: u32 = 16;
/// Metadata that the server sets. It is dropped from requests: clients send back the values that they read, and typed clients omit some.
const SET_BY_CLUSTER: [&str; 5] = [
    "creationTimestamp",
    "deletionGracePeriodSeconds",
    "deletionTimestamp",
    "generation",
    "selfLink",
];
/// The kinds that a PUT creates if the object does not exist (`AllowCreateOnUpdate` in Kubernetes' pkg/registry). Events are among them
/// too, but have their own handler.
const CREATED_BY_PUT: [Kind; 9] = [
    Kind::ClusterRole,
    Kind::ClusterRoleBinding,
    Kind::Endpoints,
    Kind::Lease,
    Kind::LimitRange,
    Kind::Role,
    Kind::RoleBinding,
    Kind::RuntimeClass,
    Kind::Service,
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
    let phase = body["status"]["phase"].as_str().map(str::to_owned);
    let (mut object, warnings) = parse_body(call, target, body, ApplyMode::Create)?;
    keep_restore_phase(&mut object, phase);
    let name = &object::meta(&object).name;
    // Without either name, the gRPC API cannot know the object's CRD.
    if target.crd.is_some() && name.is_empty() && object::meta(&object).generate_name.is_empty() {
        let error = FieldError::with_cause(
            Cause::Required,
            "metadata.name",
            "name or generateName is required",
        );
        return Err(target.subject().invalid_fields(&[error]));
    }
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
    body: Value,
    mode: ApplyMode,
) -> Result<Response<Body>, Failure> {
    let (object, warnings) = parse_body(call, target, body, mode)?;
    let uid = object::meta(&object).uid.clone();
    let may_create = mode == ApplyMode::Replace && CREATED_BY_PUT.contains(&target.kind);
    let creation = (may_create && uid.is_empty()).then(|| apply_item(object.clone(), ApplyMode::Create));
    let replaced = apply(
        call,
        target,
        apply_item(object, mode),
        "",
        history_verb(mode, "replace"),
    )
    .await;
    let is_missing = replaced
        .as_ref()
        .is_err_and(|failure| failure.code() == StatusCode::NOT_FOUND);
    let (mut result, code) = match creation {
        // The first attempt has checked the permission to update. As in Kubernetes, the client also needs the permission to create.
        Some(item) if is_missing => (
            apply(&call.with_verb("create"), target, item, "", "create").await?,
            StatusCode::CREATED,
        ),
        None if is_missing && may_create => return Err(target.subject().deleted_conflict(&uid)),
        _ => (replaced?, StatusCode::OK),
    };
    result.warnings.extend(warnings);
    write_response(call, target, result, code)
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
        PatchType::Apply => return server_side_apply::serve(call, target, patch.value, mode).await,
    };
    options::reject_force(call)?;
    patch_with_retry(call, target, mode, history_verb(mode, "patch"), |live| {
        parse_body(
            call,
            target,
            patch_document(target, live, &patch.value, how)?,
            mode,
        )
    })
    .await
}

fn history_verb(mode: ApplyMode, otherwise: &str) -> &str {
    if writes_status(mode) { "status" } else { otherwise }
}

fn writes_status(mode: ApplyMode) -> bool {
    mode.writes_status()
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
        let uid = object::meta(&live).uid.clone();
        let (object, warnings) = patch(live)?;
        // Controllers put the uid into a patch so that it fails on a recreated object.
        if !["", uid.as_str()].contains(&object::meta(&object).uid.as_str()) {
            let error = FieldError::new(
                "metadata.uid",
                format!("field is immutable: the object has the uid {uid}"),
            );
            return Err(target.subject().invalid_fields(&[error]));
        }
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

/// Patches the object as clients see it.
fn patch_document(
    target: &Target,
    mut live: Object,
    patch: &Value,
    how: patch::PatchType,
) -> Result<Value, Failure> {
    // A write without entries starts from the stored ones, so most patches need not convert them.
    if !mentions_managed_fields(patch) {
        object::meta_mut(&mut live).managed_fields.clear();
    }
    let (document, kind) = match &target.crd {
        Some(_) if how == patch::PatchType::Strategic => return Err(crd::strategic_merge_unsupported()),
        Some(custom) => (custom.version().to_client_json(&live), None),
        None => (response::object(live), Some(target.kind)),
    };
    let cluster_ips = (target.kind == Kind::Service).then(|| document["spec"]["clusterIPs"].clone());
    let patched = patch::apply_to_json(document, kind, patch, how);
    let mut patched = patched.map_err(|cause| failure::bad_patch(patch, how, &cause))?;
    // `clusterIPs` is only a copy of `clusterIP`, which the patch may have removed.
    if let (Some(before), Some(Value::Object(spec))) = (cluster_ips, patched.get_mut("spec")) {
        spec.retain(|name, value| name != "clusterIPs" || *value != before);
    }
    Ok(patched)
}

fn mentions_managed_fields(patch: &Value) -> bool {
    let is_inside = |path: &Value| {
        path.as_str()
            .is_some_and(|path| path.starts_with("/metadata/managedFields"))
    };
    match patch {
        Value::Array(operations) => operations
            .iter()
            .any(|step| is_inside(&step["path"]) || is_inside(&step["from"])),
        patch => patch["metadata"].get("managedFields").is_some(),
    }
}

/// Parses a body into an object and the warnings for the client. The gRPC API validates the object, after mutating admission.
fn parse_body(
    call: &RequestContext,
    target: &Target,
    mut body: Value,
    mode: ApplyMode,
) -> Result<(Object, Vec<Warning>), Failure> {
    let status = take_status(&mut body, mode);
    if let Some(custom) = &target.crd {
        let (mut object, warnings) = custom.parse_object(call, target, body)?;
        if writes_status(mode) {
            model::crd::set_status(&mut object, status);
        }
        return Ok((object, warnings));
    }
    let validation = call.query.text("fieldValidation");
    let unknown_fields = match call.is_compatibility_mode() && validation != "Strict" {
        true => UnknownFields::Drop,
        false => UnknownFields::Refuse,
    };
    let mut body = normalize_body(target, body)?;
    if let Some(status) = status {
        body["status"] = status;
    }
    let manifest = parse_built_in(target, &body, unknown_fields)
        .map_err(|errors| parse_failure(target, &body, &errors))?;
    let dropped = manifest.dropped.iter().filter(|_| validation != "Ignore");
    let warnings = dropped.take(WARNINGS_MAX).map(|path| Warning {
        message: format!("unknown field \"{path}\""),
        ..Warning::default()
    });
    Ok((manifest.object, warnings.collect()))
}

/// Parsing drops the status, but admission recognizes an exported VolumeRestore by its phase.
fn keep_restore_phase(object: &mut Object, phase: Option<String>) {
    if let (Some(proto::v1::object::Object::VolumeRestore(restore)), Some(phase)) =
        (&mut object.object, phase)
    {
        restore.status.get_or_insert_default().phase = phase;
    }
}

/// Removes and returns the status if the mode writes it.
fn take_status(body: &mut Value, mode: ApplyMode) -> Option<Value> {
    let fields = body.as_object_mut().filter(|_| writes_status(mode))?;
    fields.remove("status").filter(|status| !status.is_null())
}

/// Parses the body of a built-in kind strictly, without its status.
pub(crate) fn parse_unvalidated(target: &Target, body: Value) -> Result<Manifest, Failure> {
    let body = normalize_body(target, body)?;
    parse_built_in(target, &body, UnknownFields::Refuse)
        .map_err(|errors| parse_failure(target, &body, &errors))
}

fn parse_built_in(
    target: &Target,
    body: &Value,
    unknown_fields: UnknownFields,
) -> Result<Manifest, ManifestErrors> {
    let options = Parse {
        validation: Validation::None,
        unknown_fields,
    };
    client_view::parse(target.kind, body, options)
}

fn parse_failure(target: &Target, body: &Value, errors: &ManifestErrors) -> Failure {
    // The path of a POST has no name.
    let name = match target.name.as_str() {
        "" => model::text::excerpt(body["metadata"]["name"].as_str().unwrap_or_default()),
        name => name.to_owned(),
    };
    let subject = Subject {
        name: &name,
        ..target.subject()
    };
    subject.translate_parse_errors(errors)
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
                if crate::versions::is_beta_in_kubernetes(target.kind)
                    && name == "apiVersion"
                    && given == target.built_in_api_version() =>
            {
                fields.insert(name.to_owned(), own.into());
            }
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
        // Both spellings reset the entries, but protobuf cannot distinguish an empty list from an omitted one.
        if let Some(Value::Array(entries)) = metadata.get_mut("managedFields")
            && entries.is_empty()
        {
            entries.push(json!({}));
        }
    }
}

pub(crate) fn apply_item(object: Object, mode: ApplyMode) -> ApplyItem {
    ApplyItem {
        object: Some(object),
        mode: mode.as_str().to_owned(),
        kubernetes_rules: true,
        ..ApplyItem::default()
    }
}

/// Sends one item to the gRPC API. An empty `manager` means the request's own field manager.
pub(crate) async fn apply(
    call: &RequestContext,
    target: &Target,
    item: ApplyItem,
    manager: &str,
    verb: &str,
) -> Result<ApplyResponse, Failure> {
    options::check_field_validation(call)?;
    let dry_run = call.dry_run(std::iter::empty())?;
    let given = item.object.as_ref().filter(|_| dry_run);
    let given_version = given.map(|object| object::meta(object).resource_version.clone());
    let request = ApplyRequest {
        items: vec![item],
        manager: match manager {
            "" => field_manager(call)?,
            manager => manager.to_owned(),
        },
        dry_run,
        verb: call.history_verb(verb),
        ..ApplyRequest::default()
    };
    let result = call.api().apply(call.grpc_request(request)).await;
    let mut response = result
        .map_err(|status| target.subject().translate_error(status))?
        .into_inner();
    // A dry run assigns no resourceVersion.
    if let (Some(version), Some(result)) = (given_version, response.results.first_mut())
        && let Some(object) = &mut result.object
        && (result.outcome == "created" || !version.is_empty())
    {
        object::meta_mut(object).resource_version = version;
    }
    Ok(response)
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
    let mut response = crate::encoding::object_response(call, target, object, code)?;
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
mod tests;
