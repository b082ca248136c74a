//! Errors as Kubernetes `Status` objects. Clients branch on the reason and the code, and display the message.

use http::header::RETRY_AFTER;
use http::{HeaderValue, Method, Response, StatusCode};
use model::{Kind, read};
use proto::Message;
use rpc::v1::{Refusal, Refusals};
use serde_json::{Map, Value, json};
use tonic::body::Body;
use tonic::{Code, Status};

use crate::crd::CrdVersion;
use crate::response;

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
    details: Map<String, Value>,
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
            details: Map::new(),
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
        } = &*self.0;
        let mut status = json!({
            "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
            "message": message, "reason": reason, "code": code.as_u16(),
        });
        if !details.is_empty() {
            status["details"] = Value::Object(details.clone());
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
        if is_busy && !self.0.details.contains_key("causes") {
            let second = HeaderValue::from_static("1");
            response.headers_mut().insert(RETRY_AFTER, second);
        }
        response
    }

    fn with_detail(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.0.details.insert(name.to_owned(), value.into());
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

pub(crate) fn conflict(message: impl Into<String>) -> Failure {
    Failure::new(StatusCode::CONFLICT, "Conflict", message)
}

pub(crate) fn too_large(message: impl Into<String>) -> Failure {
    Failure::new(StatusCode::PAYLOAD_TOO_LARGE, "RequestEntityTooLarge", message)
}

pub(crate) fn expired(message: impl Into<String>) -> Failure {
    Failure::new(StatusCode::GONE, "Expired", message)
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
    Failure::new(StatusCode::NOT_FOUND, "NotFound", message)
}

pub(crate) fn method_not_allowed(method: &Method) -> Failure {
    let message = format!("{method} is not supported here");
    Failure::new(StatusCode::METHOD_NOT_ALLOWED, "MethodNotAllowed", message)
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
        let failure = Self::new(code, reason, status.message());
        match refusals
            .iter()
            .any(|refusal| !refusal.path.is_empty() || refusal.reason.starts_with("FieldValue"))
        {
            true => failure.with_detail("causes", refusals.iter().map(status_cause).collect::<Vec<_>>()),
            false => failure,
        }
    }
}

/// Returns whether the API rejected a write because another write came first.
fn is_outdated(refusals: &[Refusal]) -> bool {
    refusals.iter().any(|refusal| {
        let phrases = [" has changed", " kept changing"];
        refusal.path == "metadata.resourceVersion"
            || phrases.iter().any(|phrase| refusal.message.contains(phrase))
    })
}

fn status_cause(refusal: &Refusal) -> Value {
    let contains = |words: &str| refusal.message.contains(words);
    let reason = match refusal.reason.as_str() {
        own if own.starts_with("FieldValue") => own,
        "Forbidden" => "FieldValueForbidden",
        "Conflict" if contains("conflict with") => "FieldManagerConflict",
        "NotFound" => "FieldValueNotFound",
        "AlreadyExists" => "FieldValueDuplicate",
        _ if contains("required") || contains("is missing") => "FieldValueRequired",
        _ if contains("not supported") => "FieldValueNotSupported",
        _ => "FieldValueInvalid",
    };
    json!({ "reason": reason, "message": refusal.message, "field": refusal.path })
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
        let code = status.code();
        let detail = status.message().to_owned();
        let mut failure = Failure::from(status);
        let of_namespace = |refusal: &Refusal| refusal.path == "metadata.namespace";
        if code == Code::NotFound && refusals.iter().any(of_namespace) {
            failure.0.message = format!("namespaces {:?} not found", self.namespace);
            return failure
                .with_detail("name", self.namespace)
                .with_detail("kind", "namespaces");
        }
        let what = self.describe();
        let reason = failure.0.reason;
        failure.0.message = match reason {
            "NotFound" if !self.name.is_empty() => format!("{what} not found"),
            "AlreadyExists" => format!("{what} already exists"),
            "Conflict" if detail.contains("conflict with") => {
                let count = refusals.len();
                format!(
                    "Apply failed with {count} conflict{}: {detail}",
                    if count == 1 { "" } else { "s" }
                )
            }
            "Conflict" if is_outdated(&refusals) => return self.modified_conflict(),
            "Conflict" => format!("Operation cannot be fulfilled on {what}: {detail}"),
            "Forbidden" => format!("{what} is forbidden: {detail}"),
            "Invalid" => return self.invalid(failure, &detail),
            _ => detail,
        };
        failure
            .with_detail("name", self.name)
            .with_detail("group", self.group())
            .with_detail("kind", self.plural())
    }

    /// The conflict of a write that is based on an outdated `resourceVersion`.
    pub(crate) fn modified_conflict(&self) -> Failure {
        conflict(format!(
            "Operation cannot be fulfilled on {}: {MODIFIED}",
            self.describe()
        ))
        .with_detail("name", self.name)
        .with_detail("group", self.group())
        .with_detail("kind", self.plural())
    }

    fn invalid(&self, mut failure: Failure, detail: &str) -> Failure {
        let group = self.group();
        let dot = if group.is_empty() { "" } else { "." };
        failure.0.message = format!("{}{dot}{group} {:?} is invalid: {detail}", self.kind(), self.name);
        // Unlike in other errors, the detail `kind` is the kind and not the plural resource name: kubectl prints `The Deployment "web" is
        // invalid`.
        failure
            .with_detail("name", self.name)
            .with_detail("group", group)
            .with_detail("kind", self.kind())
    }

    /// Translates the errors from parsing and validating a request body.
    pub(crate) fn translate_parse_errors(&self, refusals: &read::ManifestErrors) -> Failure {
        let all = || refusals.errors.iter();
        let line = |refusal: &read::ManifestError| match refusal.path.as_str() {
            "" => refusal.message.clone(),
            path => format!("{path}: {}", refusal.message),
        };
        let lines = all().map(line).collect::<Vec<_>>().join(", ");
        let unknown = all().any(|refusal| refusal.message.starts_with("unknown field"));
        if unknown || all().any(|refusal| refusal.path.is_empty()) {
            return bad_request(format!("strict decoding error: {lines}"));
        }
        let causes = all().map(|refusal| {
            status_cause(&Refusal {
                path: refusal.path.clone(),
                message: refusal.message.clone(),
                ..Refusal::default()
            })
        });
        let causes: Vec<Value> = causes.collect();
        self.invalid(invalid("").with_detail("causes", causes), &lines)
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
