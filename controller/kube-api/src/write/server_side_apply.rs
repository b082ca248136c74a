//! Server-side apply: the gRPC API merges one manager's complete or partial manifest into the stored object.

use http::{Response, StatusCode};
use model::client_view::UnknownFields;
use model::read::{self, ManifestErrors};
use model::write::value_json;
use proto::v1::Object;
use rpc::apply_mode::ApplyMode;
use rpc::v1::{ApplyItem, Warning};
use serde_json::Value;
use tonic::body::Body;

use super::{
    apply, apply_item, apply_options, history_verb, keep_restore_phase, normalize_body, parse_body,
    parse_built_in, parse_failure, take_status, write_response,
};
use crate::context::RequestContext;
use crate::failure::{self, Failure};
use crate::path::Target;

/// Serves an apply patch. `mode` is that of an ordinary patch of the same path.
pub(super) async fn serve(
    call: &RequestContext,
    target: &Target,
    body: Value,
    mode: ApplyMode,
) -> Result<Response<Body>, Failure> {
    let options = apply_options(call)?;
    if !body["metadata"]["managedFields"].is_null() {
        return Err(failure::bad_request("metadata.managedFields must be nil"));
    }
    // Ownership is recorded in the paths of the preferred API version. For another version, the gRPC API uses the converted object.
    let is_converted = target.crd.is_none()
        && body["apiVersion"]
            .as_str()
            .map_or(target.is_older_version, |version| {
                version != target.kind.api_version()
            });
    let manifest = if is_converted && mode == ApplyMode::Patch {
        String::new()
    } else {
        body.to_string()
    };
    let phase = body["status"]["phase"].as_str().map(str::to_owned);
    let (mut object, empty, warnings) = parse(call, target, body, mode)?;
    keep_restore_phase(&mut object, phase);
    let item_mode = match (mode, options.force) {
        (ApplyMode::Patch, true) => ApplyMode::Apply,
        (ApplyMode::Patch, false) => ApplyMode::ApplyWithoutForce,
        (subresource, _) => subresource,
    };
    let item = ApplyItem {
        empty,
        manifest,
        force: options.force,
        ..apply_item(object, item_mode)
    };
    let mut response = apply(call, target, item, &options.manager, history_verb(mode, "apply")).await?;
    response.warnings.extend(warnings);
    let code = match response.results.first() {
        Some(result) if result.outcome == "created" => StatusCode::CREATED,
        _ => StatusCode::OK,
    };
    write_response(call, target, response, code)
}

/// Returns the object, its explicitly empty fields and the warnings. As in Kubernetes, an unknown field is an error with every
/// `fieldValidation`, because it cannot have an owner.
fn parse(
    call: &RequestContext,
    target: &Target,
    mut body: Value,
    mode: ApplyMode,
) -> Result<(Object, Vec<String>, Vec<Warning>), Failure> {
    let translate = |body: &Value, errors: ManifestErrors| {
        let unknown = errors
            .errors
            .iter()
            .find(|error| error.message.starts_with("unknown field"));
        match unknown {
            Some(error) => undeclared_field(
                target,
                &error.path,
                error.message.trim_start_matches("unknown field"),
            ),
            None => parse_failure(target, body, &errors),
        }
    };
    if let Some(custom) = &target.crd {
        let header = normalize_body(target, serde_json::json!({ "metadata": body["metadata"] }))?;
        read::metadata("body", value_json(&header["metadata"]).as_bytes())
            .map_err(|errors| translate(&header, errors))?;
        if let Some(path) = custom.version().prune(&mut body.clone()).first() {
            return Err(undeclared_field(target, path, ""));
        }
        let (object, warnings) = parse_body(call, target, body, mode)?;
        return Ok((object, Vec::new(), warnings));
    }
    let status = take_status(&mut body, mode);
    let mut body = normalize_body(target, body)?;
    if let Some(status) = status {
        body["status"] = status;
    }
    let manifest =
        parse_built_in(target, &body, UnknownFields::Refuse).map_err(|errors| translate(&body, errors))?;
    Ok((manifest.object, manifest.empty, Vec::new()))
}

/// Kubernetes' error, including its status code (apimachinery, pkg/util/managedfields/internal/structuredmerge.go).
fn undeclared_field(target: &Target, path: &str, hint: &str) -> Failure {
    let api_version = match &target.crd {
        Some(custom) => custom.api_version(),
        None if target.kind.group().is_empty() => format!("/{}", target.kind.api_version()),
        None => target.kind.api_version().to_owned(),
    };
    let message = format!(
        "failed to create typed patch object ({}/{}; {api_version}, Kind={}): .{path}: field not declared in schema{hint}",
        target.namespace,
        target.name,
        target.subject().kind()
    );
    Failure::new(StatusCode::INTERNAL_SERVER_ERROR, "", message)
}
