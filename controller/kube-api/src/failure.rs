//! Errors as Kubernetes `Status` objects. Clients branch on the reason and the code, and display the message.

mod cause;
mod wording;

use http::header::RETRY_AFTER;
use http::{HeaderValue, Method, Response, StatusCode};
use model::managed_fields::Conflict;
use model::patch::{PatchError, PatchType};
use model::validate::FieldError;
use model::{Kind, read};
use proto::Message;
use rpc::v1::{Refusal, Refusals};
use serde_json::{Map, Value, json};
use tonic::body::Body;
use tonic::{Code, Status};

use crate::crd::CrdVersion;
use crate::response;
pub use cause::{CONTINUE_EXPIRED, PERMISSION_DENIED};

/// The text that clients search for in the message of a conflict (Kubernetes, apiserver/pkg/registry/generic/registry/store.go,
/// `OptimisticLockErrorMsg`).
const MODIFIED: &str =
    "the object has been modified; please apply your changes to the latest version and try again";

/// The error of a failed request.
#[derive(Debug)]
pub(crate) struct Failure(Box<StatusFields>);

#[derive(Debug)]
struct StatusFields {
    code: StatusCode,
    reason: &'static str,
    message: String,
    details: Option<Map<String, Value>>,
    /// The token with which an expired list continues, or empty.
    continue_token: String,
}

/// The object that a request is about.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Subject<'a> {
    pub(crate) kind: Kind,
    pub(crate) custom: Option<&'a CrdVersion>,
    pub(crate) namespace: &'a str,
    /// Empty for a collection, and for an object that has no name yet.
    pub(crate) name: &'a str,
}

impl Failure {
    pub(crate) fn new(code: StatusCode, reason: &'static str, message: impl Into<String>) -> Self {
        Self(Box::new(StatusFields {
            code,
            reason,
            message: message.into(),
            details: None,
            continue_token: String::new(),
        }))
    }

    pub(crate) fn code(&self) -> StatusCode {
        self.0.code
    }

    /// Returns the `Status` object, which is also the content of a watch's `ERROR` event.
    pub(crate) fn status(&self) -> Value {
        let StatusFields {
            code,
            reason,
            message,
            details,
            continue_token,
        } = &*self.0;
        let mut status = json!({
            "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
            "message": message, "reason": reason, "code": code.as_u16(),
        });
        if reason.is_empty()
            && let Value::Object(fields) = &mut status
        {
            fields.remove("reason");
        }
        if let Some(details) = details {
            status["details"] = Value::Object(details.clone());
        }
        if !continue_token.is_empty() {
            status["metadata"]["continue"] = continue_token.as_str().into();
        }
        status
    }

    pub(crate) fn into_response(self) -> Response<Body> {
        let mut response = response::json(self.0.code, &self.status());
        let is_busy = matches!(
            self.0.code,
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE
        );
        // With `Retry-After`, client-go silently retries ten times (rest/with_retry.go). A rejection by a PodDisruptionBudget must reach
        // the user at once, as in Kubernetes.
        if is_busy && !self.has_causes() {
            let second = HeaderValue::from_static("1");
            response.headers_mut().insert(RETRY_AFTER, second);
        }
        response
    }

    fn has_causes(&self) -> bool {
        self.0
            .details
            .as_ref()
            .is_some_and(|it| it.contains_key("causes"))
    }

    /// Kubernetes' generic errors have empty details (apimachinery, pkg/api/errors, `NewGenericServerResponse`).
    fn with_empty_details(mut self) -> Self {
        self.0.details.get_or_insert_default();
        self
    }

    fn with_detail(mut self, name: &str, value: impl Into<Value>) -> Self {
        let value: Value = value.into();
        if value != "" {
            self.0
                .details
                .get_or_insert_default()
                .insert(name.to_owned(), value);
        }
        self
    }
}

pub(crate) fn bad_request(message: impl Into<String>) -> Failure {
    Failure::new(StatusCode::BAD_REQUEST, "BadRequest", message)
}

pub(crate) fn forbidden(message: impl Into<String>) -> Failure {
    Failure::new(StatusCode::FORBIDDEN, "Forbidden", message)
}

pub(crate) fn invalid(message: impl Into<String>) -> Failure {
    Failure::new(StatusCode::UNPROCESSABLE_ENTITY, "Invalid", message)
}

/// The validation errors of an object that is not stored, such as the options of a request, a Scale or a review.
pub(crate) fn invalid_object(group: &str, kind: &str, name: &str, errors: &[FieldError]) -> Failure {
    let refusals = errors.iter().map(|error| Refusal {
        path: error.path.clone(),
        message: error.message.clone(),
        cause: error.cause.as_str().to_owned(),
        ..Refusal::default()
    });
    let failure = invalid("").with_field_causes(&Vec::from_iter(refusals));
    failure.about_invalid(group, kind, name)
}

/// A patch that cannot be applied. Only the failed operation of a well-formed JSON patch is not a bad request (apiserver,
/// pkg/endpoints/handlers/patch.go, `applyJSPatch`).
pub(crate) fn bad_patch(patch: &Value, patch_type: PatchType, cause: &PatchError) -> Failure {
    let message = format!("the patch: {cause}");
    match (patch_type, patch) {
        (PatchType::Json, Value::Array(_)) => invalid(message).with_empty_details(),
        _ => bad_request(message),
    }
}

pub(crate) fn conflict(message: impl Into<String>) -> Failure {
    Failure::new(StatusCode::CONFLICT, "Conflict", message)
}

pub(crate) fn too_large(message: impl Into<String>) -> Failure {
    Failure::new(StatusCode::PAYLOAD_TOO_LARGE, "RequestEntityTooLarge", message)
}

pub(crate) fn expired(message: impl Into<String>) -> Failure {
    Failure::new(StatusCode::GONE, "Expired", message)
}

/// A server-side apply that would change the fields of other managers.
pub(crate) fn apply_conflicts(conflicts: &[Conflict]) -> Failure {
    let refusals = conflicts.iter().map(|conflict| Refusal {
        path: conflict.path.clone(),
        message: format!("conflict with {}", conflict.manager),
        cause: cause::FIELD_MANAGER_CONFLICT.to_owned(),
        ..Refusal::default()
    });
    let (message, causes) = cause::apply_conflicts(&Vec::from_iter(refusals));
    conflict(message).with_detail("causes", causes)
}

/// An eviction that would violate a PodDisruptionBudget.
pub(crate) fn eviction_blocked(why: &str) -> Failure {
    let message = format!("Cannot evict pod as it would violate the pod's disruption budget: {why}");
    Failure::new(StatusCode::TOO_MANY_REQUESTS, "TooManyRequests", message).with_detail(
        "causes",
        json!([{ "reason": "DisruptionBudget", "message": why }]),
    )
}

/// An unknown path.
pub(crate) fn path_not_found() -> Failure {
    let message = "the server could not find the requested resource";
    Failure::new(StatusCode::NOT_FOUND, "NotFound", message).with_empty_details()
}

pub(crate) fn method_not_allowed(method: &Method) -> Failure {
    let message = format!("the server does not allow this method on the requested resource: {method}");
    Failure::new(StatusCode::METHOD_NOT_ALLOWED, "MethodNotAllowed", message).with_empty_details()
}

/// An `Accept` header without a supported media type.
pub(crate) fn no_acceptable_media_type(message: impl Into<String>) -> Failure {
    not_acceptable(message).with_empty_details()
}

pub(crate) fn not_acceptable(message: impl Into<String>) -> Failure {
    Failure::new(StatusCode::NOT_ACCEPTABLE, "NotAcceptable", message)
}

pub(crate) fn unsupported_media_type(message: impl Into<String>) -> Failure {
    Failure::new(
        StatusCode::UNSUPPORTED_MEDIA_TYPE,
        "UnsupportedMediaType",
        message,
    )
}

/// A resourceVersion that this controller has not reached. It comes from another cluster or another member.
pub(crate) fn resource_version_too_large(requested: u64, newest: u64) -> Failure {
    let message = format!("Too large resource version: {requested}, current: {newest}");
    let cause = json!([{ "reason": "ResourceVersionTooLarge", "message": "Too large resource version" }]);
    Failure::new(StatusCode::GATEWAY_TIMEOUT, "Timeout", message)
        .with_detail("causes", cause)
        .with_detail("retryAfterSeconds", 1)
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        let refusals = Refusals::decode(status.details()).unwrap_or_default().refusals;
        let (code, reason) = match status.code() {
            Code::Unauthenticated => (StatusCode::UNAUTHORIZED, "Unauthorized"),
            Code::PermissionDenied => (StatusCode::FORBIDDEN, "Forbidden"),
            Code::NotFound => (StatusCode::NOT_FOUND, "NotFound"),
            Code::AlreadyExists => (StatusCode::CONFLICT, "AlreadyExists"),
            Code::Aborted => (StatusCode::CONFLICT, "Conflict"),
            Code::OutOfRange => (StatusCode::GONE, "Expired"),
            Code::InvalidArgument if !refusals.is_empty() => (StatusCode::UNPROCESSABLE_ENTITY, "Invalid"),
            Code::InvalidArgument | Code::FailedPrecondition => (StatusCode::BAD_REQUEST, "BadRequest"),
            Code::ResourceExhausted => (StatusCode::TOO_MANY_REQUESTS, "TooManyRequests"),
            Code::Unavailable | Code::Cancelled => (StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailable"),
            Code::DeadlineExceeded => (StatusCode::GATEWAY_TIMEOUT, "Timeout"),
            Code::Unimplemented => (StatusCode::NOT_FOUND, "NotFound"),
            Code::Ok | Code::Unknown | Code::Internal | Code::DataLoss => {
                (StatusCode::INTERNAL_SERVER_ERROR, "InternalError")
            }
        };
        let mut failure = Self::new(code, reason, status.message());
        if let Some(expired) = refusals.iter().find(|refusal| refusal.cause == CONTINUE_EXPIRED) {
            failure.0.continue_token.clone_from(&expired.value);
        }
        if let Some(denied) = refusals.iter().find_map(cause::denial_message) {
            failure.0.message = denied;
        }
        match reason {
            "Invalid" => failure.with_field_causes(&refusals),
            _ => failure,
        }
    }
}

impl Failure {
    /// Replaces the message with that of Kubernetes' `field.ErrorList`, and adds the causes that name a field.
    fn with_field_causes(mut self, refusals: &[Refusal]) -> Self {
        self.0.message = cause::aggregate_message(refusals);
        let causes = Vec::from_iter(refusals.iter().filter_map(cause::field_cause));
        match causes.is_empty() {
            true => self,
            false => self.with_detail("causes", causes),
        }
    }

    /// Names the object that has failed validation.
    fn about_invalid(mut self, group: &str, kind: &str, name: &str) -> Self {
        // For a named object, kubectl prints only the causes and not the message (kubectl/pkg/cmd/util/helpers.go, `checkErr`).
        if !self.has_causes() {
            let cause = json!({ "reason": "FieldValueInvalid", "message": self.0.message, "field": "<nil>" });
            self = self.with_detail("causes", vec![cause]);
        }
        let dot = if group.is_empty() { "" } else { "." };
        self.0.message = format!("{kind}{dot}{group} {name:?} is invalid: {}", self.0.message);
        // Unlike in other errors, the detail `kind` is the kind and not the plural resource name: kubectl prints `The Deployment "web" is
        // invalid`.
        self.with_detail("name", name)
            .with_detail("group", group)
            .with_detail("kind", kind)
    }
}

impl Subject<'_> {
    pub(crate) fn group(&self) -> &str {
        self.custom.map_or(self.kind.group(), CrdVersion::group)
    }

    pub(crate) fn plural(&self) -> &str {
        self.custom.map_or(self.kind.plural(), CrdVersion::plural)
    }

    /// Returns the value of the object's `kind` field.
    pub(crate) fn kind(&self) -> &str {
        self.custom.map_or(self.kind.as_str(), CrdVersion::kind)
    }

    /// Formats the subject like `deployments.apps "web"`.
    fn describe(&self) -> String {
        let plural = self.plural();
        match (self.group(), self.name) {
            ("", "") => plural.to_owned(),
            (group, "") => format!("{plural}.{group}"),
            ("", name) => format!("{plural} {name:?}"),
            (group, name) => format!("{plural}.{group} {name:?}"),
        }
    }

    /// Translates a gRPC error about this object into Kubernetes' wording, which users know and clients match.
    pub(crate) fn translate_error(&self, status: Status) -> Failure {
        let refusals = Refusals::decode(status.details()).unwrap_or_default().refusals;
        let failure = Failure::from(status);
        let is_at = |path: &str| refusals.iter().any(|refusal| refusal.path == path);
        let has_cause = |cause: &str| refusals.iter().any(|refusal| refusal.cause == cause);
        let (what, namespace) = (self.describe(), self.namespace);
        let (code, reason, detail) = (failure.0.code, failure.0.reason, &failure.0.message);
        let message = match reason {
            "NotFound" if is_at("metadata.namespace") => {
                return Failure::new(code, reason, format!("namespaces {namespace:?} not found"))
                    .with_detail("name", namespace)
                    .with_detail("kind", "namespaces");
            }
            "NotFound" if !self.name.is_empty() => format!("{what} not found"),
            "AlreadyExists" if has_cause(rpc::apply_mode::OBJECT_TERMINATING) => {
                format!("object is being deleted: {what} already exists")
            }
            "AlreadyExists" => format!("{what} already exists"),
            "Conflict" if has_cause(cause::FIELD_MANAGER_CONFLICT) => {
                let (message, causes) = cause::apply_conflicts(&refusals);
                return conflict(message).with_detail("causes", causes);
            }
            "Conflict" if is_at("metadata.resourceVersion") => return self.modified_conflict(),
            // A requested address or port is taken, which no retry changes.
            "Conflict"
                if refusals
                    .iter()
                    .any(|refusal| refusal.cause.is_empty() && refusal.path.starts_with("spec.")) =>
            {
                return self.invalid(invalid("").with_field_causes(&refusals));
            }
            "Conflict" => format!("Operation cannot be fulfilled on {what}: {detail}"),
            "Forbidden" if is_at("metadata.namespace") => return self.namespace_terminating(),
            "Forbidden" => format!("{what} is forbidden: {}", wording::reword(detail)),
            "Invalid" => return self.invalid(failure),
            _ => return failure,
        };
        self.with_details(Failure::new(code, reason, message))
    }

    fn with_details(&self, failure: Failure) -> Failure {
        failure
            .with_detail("name", self.name)
            .with_detail("group", self.group())
            .with_detail("kind", self.plural())
    }

    /// Controllers stop retrying a creation when they see this cause (apiserver/pkg/admission/plugin/namespace/lifecycle).
    fn namespace_terminating(&self) -> Failure {
        let (what, namespace) = (self.describe(), self.namespace);
        let message = format!(
            "{what} is forbidden: unable to create new content in namespace {namespace} because it is being terminated"
        );
        let cause = json!({
            "reason": "NamespaceTerminating", "message": format!("namespace {namespace} is being terminated"), "field": "metadata.namespace",
        });
        self.with_details(forbidden(message))
            .with_detail("causes", vec![cause])
    }

    /// The conflict of a write that is based on an outdated `resourceVersion`.
    pub(crate) fn modified_conflict(&self) -> Failure {
        let message = format!("Operation cannot be fulfilled on {}: {MODIFIED}", self.describe());
        self.with_details(conflict(message))
    }

    /// The conflict of a PUT whose `uid` belongs to a deleted object. Kubernetes checks that precondition before it would create the
    /// object (apiserver/pkg/storage/etcd3/store.go, `GuaranteedUpdate`).
    pub(crate) fn deleted_conflict(&self, uid: &str) -> Failure {
        let what = self.describe();
        self.with_details(conflict(format!(
            "Operation cannot be fulfilled on {what}: Precondition failed: UID in precondition: {uid}, but the object has been deleted"
        )))
    }

    /// The error for an object with these validation errors.
    pub(crate) fn invalid_fields(&self, errors: &[FieldError]) -> Failure {
        invalid_object(self.group(), self.kind(), self.name, errors)
    }

    fn invalid(&self, failure: Failure) -> Failure {
        failure.about_invalid(self.group(), self.kind(), self.name)
    }

    /// Translates the errors from parsing and validating a request body.
    pub(crate) fn translate_parse_errors(&self, refusals: &read::ManifestErrors) -> Failure {
        let version = self
            .custom
            .map_or_else(|| self.kind.api_version().to_owned(), CrdVersion::api_version);
        if let Some(failure) = crate::strict::decoding_failure(self.kind(), &version, refusals) {
            return failure;
        }
        let errors = refusals.errors.iter();
        let errors = errors.map(|refusal| FieldError::new(&refusal.path, &refusal.message));
        self.invalid_fields(&Vec::from_iter(errors))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEB: Subject<'static> = Subject {
        kind: Kind::Deployment,
        custom: None,
        namespace: "shop",
        name: "web",
    };

    fn refused(code: Code, path: &str, reason: &str, message: &str) -> Status {
        let refusals = vec![Refusal {
            path: path.to_owned(),
            reason: reason.to_owned(),
            message: message.to_owned(),
            ..Refusal::default()
        }];
        Status::with_details(code, message, Refusals { refusals }.encode_to_vec().into())
    }

    #[test]
    fn invalid_object_has_a_cause_even_if_no_field_is_named() {
        let error = refused(Code::InvalidArgument, "", "Invalid", "needs schema level 21");
        let status = WEB.translate_error(error).status();
        assert_eq!(status["details"]["causes"][0]["message"], "needs schema level 21");
    }

    #[test]
    fn grpc_errors_map_to_kubernetes_codes_reasons_and_messages() {
        let gone = refused(
            Code::NotFound,
            "",
            "NotFound",
            "deployment web not found in namespace shop",
        );
        let status = WEB.translate_error(gone).status();
        assert_eq!(status["message"], "deployments.apps \"web\" not found");
        assert_eq!(
            (&status["code"], &status["reason"]),
            (&json!(404), &json!("NotFound"))
        );
        assert_eq!(
            status["details"],
            json!({ "name": "web", "group": "apps", "kind": "deployments" })
        );

        let nowhere = refused(
            Code::NotFound,
            "metadata.namespace",
            "NotFound",
            "namespace shop does not exist",
        );
        assert_eq!(
            WEB.translate_error(nowhere).status()["message"],
            "namespaces \"shop\" not found"
        );

        let wrong = refused(
            Code::InvalidArgument,
            "spec.replicas",
            "Invalid",
            "must not be negative",
        );
        let status = WEB.translate_error(wrong).status();
        assert_eq!(
            (&status["code"], &status["details"]["kind"]),
            (&json!(422), &json!("Deployment"))
        );
        assert_eq!(status["details"]["causes"][0]["field"], "spec.replicas");
        assert_eq!(status["details"]["causes"][0]["reason"], "FieldValueInvalid");

        let has_retry_after = |failure: Failure| failure.into_response().headers().contains_key(RETRY_AFTER);
        assert!(has_retry_after(Status::new(Code::ResourceExhausted, "x").into()));
        assert!(!has_retry_after(eviction_blocked(
            "poddisruptionbudget/web keeps it"
        )));

        for (code, number, reason) in [
            (Code::Unauthenticated, 401, "Unauthorized"),
            (Code::PermissionDenied, 403, "Forbidden"),
            (Code::AlreadyExists, 409, "AlreadyExists"),
            (Code::Aborted, 409, "Conflict"),
            (Code::OutOfRange, 410, "Expired"),
            (Code::InvalidArgument, 400, "BadRequest"),
            (Code::ResourceExhausted, 429, "TooManyRequests"),
            (Code::Unavailable, 503, "ServiceUnavailable"),
        ] {
            let status = Failure::from(Status::new(code, "x")).status();
            assert_eq!(
                (&status["code"], &status["reason"]),
                (&json!(number), &json!(reason))
            );
        }
    }
}
