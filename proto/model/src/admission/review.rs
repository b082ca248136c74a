//! The AdmissionReview protocol: the request to a webhook, and the checks of its response (Kubernetes,
//! apiserver/pkg/admission/plugin/webhook/request).

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::Attributes;
use crate::InvalidValue;
use crate::encoding::json_size::JsonSize;
use crate::patch::{self, PatchType};
use crate::text::excerpt;

const GROUP: &str = "admission.k8s.io";
const KIND: &str = "AdmissionReview";
/// The only `patchType`.
const JSON_PATCH: &str = "JSONPatch";

/// Whether a webhook may change the object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Before validation.
    Mutating,
    /// After validation.
    Validating,
}

/// The identity of one call to a webhook.
#[derive(Clone, Copy, Debug)]
pub struct Review<'a> {
    /// The name of the webhook.
    pub webhook: &'a str,
    /// The phase of the webhook.
    pub phase: Phase,
    /// The AdmissionReview version, `v1` or `v1beta1`.
    pub version: &'a str,
    /// A unique ID, which the response must repeat.
    pub uid: &'a str,
}

/// A well-formed response.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Verdict {
    /// Set if the webhook denied the request.
    pub denial: Option<Denial>,
    /// The JSON patch, not yet parsed. Empty: no change.
    pub patch: Vec<u8>,
    /// Warnings for the client.
    pub warnings: Vec<String>,
    /// Annotations for the audit log. The keys lack the webhook's name.
    pub audit_annotations: BTreeMap<String, String>,
}

/// The rejection of a request by a webhook or policy, as the fields of a Kubernetes `Status`.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[error("{message}")]
pub struct Denial {
    /// The HTTP status code.
    pub code: u16,
    /// The reason, such as `Forbidden`. A webhook may leave it empty.
    pub reason: String,
    /// The complete message.
    pub message: String,
    /// The `details` object, or null.
    pub details: Value,
}

impl Review<'_> {
    /// Builds the request body. `request` has the objects in `resource_version`, the version that the webhook's rule matched.
    pub fn to_json(&self, request: &Attributes, resource_version: &str) -> Value {
        let mut fields = request.request_json(resource_version);
        fields["uid"] = self.uid.into();
        fields["object"] = request.object.clone();
        fields["oldObject"] = request.old_object.clone();
        let mut review = json!({ "kind": KIND, "apiVersion": format!("{GROUP}/{}", self.version) });
        review["request"] = fields;
        review
    }

    /// Parses a response body. An error counts as a failed call, to which `failurePolicy` applies.
    pub fn parse_response(&self, body: &[u8]) -> Result<Verdict, InvalidValue> {
        let review = parse_json(body).map_err(|cause| format!("the body {cause}"))?;
        let response = &review["response"];
        if !response.is_object() {
            return Err("webhook response was absent".into());
        }
        let patch = STANDARD
            .decode(string_field(response, "patch")?)
            .map_err(|cause| format!("response.patch is not base64: {cause}"))?;
        // Kubernetes checks none of this for v1beta1, whose webhooks predate the rules.
        if self.version == "v1" {
            self.check_v1(&review, !patch.is_empty())?;
        }
        let is_allowed = match &response["allowed"] {
            Value::Null => false,
            allowed => allowed.as_bool().ok_or("response.allowed must be a boolean")?,
        };
        if is_allowed && matches!(self.phase, Phase::Mutating) && !patch.is_empty() {
            check_decodable(&patch).map_err(|cause| format!("the patch {cause}"))?;
        }
        let warnings = response["warnings"].as_array().into_iter().flatten();
        let annotations = response["auditAnnotations"].as_object().into_iter().flatten();
        let annotations =
            annotations.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned())));
        Ok(Verdict {
            denial: (!is_allowed).then(|| Denial::from_webhook(self.webhook, &response["status"])),
            patch: match self.phase {
                Phase::Mutating => patch,
                Phase::Validating => Vec::new(),
            },
            warnings: warnings.filter_map(Value::as_str).map(str::to_owned).collect(),
            audit_annotations: annotations.collect(),
        })
    }

    fn check_v1(&self, review: &Value, has_patch: bool) -> Result<(), String> {
        let uid = string_field(&review["response"], "uid")?;
        if uid != self.uid {
            // The expected uid is omitted, so that a workload's condition does not change with each attempt.
            return Err("response.uid differs from request.uid".to_owned());
        }
        let (api_version, kind) = (string_field(review, "apiVersion")?, string_field(review, "kind")?);
        if api_version != format!("{GROUP}/v1") || kind != KIND {
            let (api_version, kind) = (excerpt(api_version), excerpt(kind));
            return Err(format!(
                "expected webhook response of {GROUP}/v1, Kind={KIND}, got {api_version}, Kind={kind}"
            ));
        }
        let problem = match (
            self.phase,
            has_patch,
            string_field(&review["response"], "patchType")?,
        ) {
            (_, false, "") | (Phase::Mutating, true, JSON_PATCH) => return Ok(()),
            (Phase::Mutating, true, "") => "webhook returned response.patch but not response.patchType",
            (Phase::Mutating, false, _) => "webhook returned response.patchType but not response.patch",
            (Phase::Mutating, true, other) => {
                return Err(format!("unsupported patch type \"{}\"", excerpt(other)));
            }
            (Phase::Validating, true, _) => "validating webhook may not return response.patch",
            (Phase::Validating, false, _) => "validating webhook may not return response.patchType",
        };
        Err(problem.to_owned())
    }
}

/// An undecodable patch is a failed call, so `failurePolicy` applies to it (Kubernetes, apiserver/pkg/admission/plugin/webhook/mutating).
fn check_decodable(patch: &[u8]) -> Result<(), String> {
    match parse_json(patch)? {
        Value::Null => Ok(()),
        Value::Array(operations) if operations.iter().all(Value::is_object) => Ok(()),
        _ => Err("is not a list of operations".to_owned()),
    }
}

/// Applies the patch of a response to `object`. Returns `None` if the patch has no operations.
pub fn apply_patch(object: &Value, patch: &[u8]) -> Result<Option<Value>, InvalidValue> {
    if patch.is_empty() {
        return Ok(None);
    }
    let patch = parse_json(patch).map_err(|cause| format!("the patch {cause}"))?;
    if patch.is_null() || patch.as_array().is_some_and(Vec::is_empty) {
        return Ok(None);
    }
    if object.is_null() {
        return Err("it attempted to modify the object, which is not supported for this operation".into());
    }
    let patched = patch::apply_to_json(object.clone(), None, &patch, PatchType::Json);
    patched
        .map(Some)
        .map_err(|cause| format!("the patch: {cause}").into())
}

impl Denial {
    /// Kubernetes, apiserver/pkg/admission/plugin/webhook/errors, `ToStatusErr`.
    fn from_webhook(webhook: &str, status: &Value) -> Self {
        let text = |name: &str| status[name].as_str().unwrap_or_default();
        let denied = format!("admission webhook {webhook:?} denied the request");
        let code = status["code"].as_u64().and_then(|code| u16::try_from(code).ok());
        Self {
            code: code.filter(|code| (400..600).contains(code)).unwrap_or(400),
            reason: text("reason").to_owned(),
            message: match (text("message"), text("reason")) {
                ("", "") => format!("{denied} without explanation"),
                ("", explanation) | (explanation, _) => format!("{denied}: {explanation}"),
            },
            details: Some(&status["details"])
                .filter(|it| it.is_object())
                .cloned()
                .unwrap_or_default(),
        }
    }

    /// The error for a webhook that failed, as opposed to one that denied the request.
    pub fn internal(cause: &str) -> Self {
        Self {
            code: 500,
            reason: "InternalError".to_owned(),
            message: format!("Internal error occurred: {cause}"),
            details: json!({ "causes": [{ "message": cause }] }),
        }
    }

    /// Kubernetes' `NewForbidden` for the object of a request.
    pub fn forbidden(request: &Attributes, cause: &str) -> Self {
        let (group, resource, name) = (&request.resource.group, &request.resource.resource, &request.name);
        let dot = if group.is_empty() { "" } else { "." };
        Self {
            code: 403,
            reason: "Forbidden".to_owned(),
            message: format!("{resource}{dot}{group} {name:?} is forbidden: {cause}"),
            details: json!({ "name": name, "group": group, "kind": resource }),
        }
    }

    /// Returns the `Status` object for a Kubernetes client.
    pub fn to_status(&self) -> Value {
        let mut status = json!({
            "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
            "message": self.message, "code": self.code,
        });
        if !self.reason.is_empty() {
            status["reason"] = self.reason.as_str().into();
        }
        if !self.details.is_null() {
            status["details"] = self.details.clone();
        }
        status
    }
}

/// Parses JSON after checking how much memory that would take.
fn parse_json(text: &[u8]) -> Result<Value, String> {
    JsonSize::from_text(text)
        .check()
        .map_err(|cause| cause.to_string())?;
    serde_json::from_slice(text).map_err(|cause| format!("is not JSON: {cause}"))
}

fn string_field<'v>(object: &'v Value, name: &str) -> Result<&'v str, String> {
    match &object[name] {
        Value::Null => Ok(""),
        value => value.as_str().ok_or_else(|| format!("{name} must be a string")),
    }
}
