//! Words the refusals of the gRPC API as Kubernetes does. Clients search messages for these phrases.

use model::validate::Cause;
use rpc::v1::Refusal;
use serde_json::{Value, json};

/// The `cause` of a refusal for a missing permission. Its `value` has the user, verb, group, resource and namespace.
pub const PERMISSION_DENIED: &str = "PermissionDenied";
/// The `cause` of a refusal for an expired `continue` token. Its `value` is a token for the current revision.
pub const CONTINUE_EXPIRED: &str = "ContinueExpired";
/// The `cause` of a refusal for a field that another manager owns. Its message is `conflict with MANAGER`.
pub(super) const FIELD_MANAGER_CONFLICT: &str = "FieldManagerConflict";

/// Returns the type of a refusal that concerns a field.
fn field_error_type(refusal: &Refusal) -> Option<Cause> {
    // A validation rule of a CRD names its type as the reason, also if it concerns the whole object.
    let of_rule = Cause::parse(&refusal.reason);
    if refusal.path.is_empty() {
        return of_rule;
    }
    let implied = match refusal.reason.as_str() {
        "Forbidden" => Cause::Forbidden,
        "NotFound" => Cause::NotFound,
        "AlreadyExists" => Cause::Duplicate,
        _ => Cause::Invalid,
    };
    Some(of_rule.or(Cause::parse(&refusal.cause)).unwrap_or(implied))
}

/// Formats a refusal like `Invalid value: -1: must not be negative` (apimachinery/pkg/util/validation/field, `ErrorBody`).
fn error_body(cause: Cause, refusal: &Refusal) -> String {
    let value = Some(refusal.value.as_str()).filter(|value| cause.shows_value() && !value.is_empty());
    let hint = Some(refusal.message.as_str())
        .filter(|hint| (cause, *hint) != (Cause::Required, Cause::REQUIRED_MESSAGE));
    let detail = super::wording::node_port_phrase(&refusal.path, &refusal.message);
    let parts = [Some(cause.phrase()), value, hint, detail].into_iter().flatten();
    parts.collect::<Vec<_>>().join(": ")
}

/// Returns the `StatusCause` of a refusal that concerns a field.
pub(super) fn field_cause(refusal: &Refusal) -> Option<Value> {
    let cause = field_error_type(refusal)?;
    let field = if refusal.path.is_empty() {
        "<nil>"
    } else {
        &refusal.path
    };
    Some(json!({ "reason": cause.as_str(), "message": error_body(cause, refusal), "field": field }))
}

/// Joins the refusals like Kubernetes' `errors.Aggregate`.
pub(super) fn aggregate_message(refusals: &[Refusal]) -> String {
    let lines = refusals.iter().map(|refusal| match field_error_type(refusal) {
        Some(cause) if !refusal.path.is_empty() => {
            format!("{}: {}", refusal.path, error_body(cause, refusal))
        }
        _ => super::wording::reword(&refusal.message),
    });
    let text = lines.collect::<Vec<_>>().join(", ");
    if refusals.len() > 1 {
        format!("[{text}]")
    } else {
        text
    }
}

/// Returns the message for a missing permission (apiserver/pkg/endpoints/handlers/responsewriters/errors.go, `forbiddenMessage`).
pub(super) fn denial_message(refusal: &Refusal) -> Option<String> {
    let attributes = (refusal.cause == PERMISSION_DENIED).then_some(&refusal.value)?;
    let attributes: Value = serde_json::from_str(attributes).ok()?;
    let text = |name: &str| attributes[name].as_str().unwrap_or_default();
    let (user, verb, resource) = (text("user"), text("verb"), text("resource"));
    if resource.starts_with('/') {
        return Some(format!("User {user:?} cannot {verb} path {resource:?}"));
    }
    let scope = match text("namespace") {
        "" => "at the cluster scope".to_owned(),
        namespace => format!("in the namespace {namespace:?}"),
    };
    Some(format!(
        "User {user:?} cannot {verb} resource {resource:?} in API group {:?} {scope}",
        text("group")
    ))
}

/// Returns the message and the causes of a failed server-side apply (apimachinery/pkg/util/managedfields/internal/conflict.go).
pub(super) fn apply_conflicts(refusals: &[Refusal]) -> (String, Vec<Value>) {
    let mut conflicts = Vec::from_iter(
        refusals
            .iter()
            .filter(|refusal| refusal.cause == FIELD_MANAGER_CONFLICT),
    );
    let causes = conflicts.iter().map(|conflict| {
        json!({ "reason": FIELD_MANAGER_CONFLICT, "message": conflict.message, "field": conflict.path })
    });
    let causes = Vec::from_iter(causes);
    if let [only] = conflicts.as_slice() {
        return (
            format!("Apply failed with 1 conflict: {}: {}", only.message, only.path),
            causes,
        );
    }
    conflicts.sort_by(|one, other| one.message.cmp(&other.message));
    let mut lines = Vec::new();
    for of_manager in conflicts.chunk_by(|one, other| one.message == other.message) {
        lines.push(format!(
            "{}:",
            of_manager[0].message.replacen("conflict", "conflicts", 1)
        ));
        lines.extend(of_manager.iter().map(|conflict| format!("- {}", conflict.path)));
    }
    (
        format!(
            "Apply failed with {} conflicts: {}",
            conflicts.len(),
            lines.join("\n")
        ),
        causes,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(cause: &str, path: &str, value: &str, message: &str) -> Refusal {
        Refusal {
            cause: cause.to_owned(),
            path: path.to_owned(),
            value: value.to_owned(),
            message: message.to_owned(),
            ..Refusal::default()
        }
    }

    #[test]
    fn hints_follow_the_phrases_of_kubernetes() {
        let refusals = [
            refusal("FieldValueRequired", "a", "", Cause::REQUIRED_MESSAGE),
            refusal("FieldValueNotSupported", "b", "\"x\"", "must be y"),
            refusal("FieldValueForbidden", "c", "1", "is required for d"),
            refusal("", "", "", "the object is too large"),
        ];
        assert_eq!(
            aggregate_message(&refusals),
            "[a: Required value, b: Unsupported value: \"x\": must be y, c: Forbidden: is required for d, the object is too large]"
        );
    }

    #[test]
    fn apply_conflicts_are_grouped_by_manager() {
        let conflict = |manager: &str, path| {
            refusal(
                FIELD_MANAGER_CONFLICT,
                path,
                "",
                &format!("conflict with {manager:?}"),
            )
        };
        assert_eq!(
            apply_conflicts(&[conflict("b", ".x"), conflict("a", ".y"), conflict("b", ".z")]).0,
            "Apply failed with 3 conflicts: conflicts with \"a\":\n- .y\nconflicts with \"b\":\n- .x\n- .z"
        );
    }
}
