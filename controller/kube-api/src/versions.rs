//! The kinds that are served in a second API version, besides the stored one.

use model::Kind;
use model::kinds::horizontal_pod_autoscaler::LEGACY_API_VERSION;
use serde_json::Value;

use crate::event::{self, EVENTS_GROUP_VERSION};
use crate::path::Target;
use crate::response;

/// Returns the `apiVersion` other than the stored one, if the kind has one.
pub(crate) fn other(kind: Kind) -> Option<&'static str> {
    match kind {
        Kind::HorizontalPodAutoscaler => Some(LEGACY_API_VERSION),
        Kind::Event => Some(EVENTS_GROUP_VERSION),
        _ if is_beta_in_kubernetes(kind) => Some("admissionregistration.k8s.io/v1beta1"),
        _ => None,
    }
}

/// Whether the kind is also served as `v1beta1`, its version before Kubernetes 1.36, which has the same fields as `v1`.
pub(crate) fn is_beta_in_kubernetes(kind: Kind) -> bool {
    matches!(
        kind,
        Kind::MutatingAdmissionPolicy | Kind::MutatingAdmissionPolicyBinding
    )
}

/// Splits an `apiVersion` into group and version.
pub(crate) fn split(api_version: &str) -> (&str, &str) {
    api_version.split_once('/').unwrap_or(("", api_version))
}

/// Converts an object from its stored version to the other one.
pub(crate) fn to_other(mut object: Value) -> Value {
    match Kind::ALL.into_iter().find(|kind| object["kind"] == kind.as_str()) {
        Some(Kind::Event) => event::to_events_group(object),
        Some(Kind::HorizontalPodAutoscaler) => response::to_autoscaling_v1(object),
        kind => {
            object["apiVersion"] = kind.and_then(other).into();
            object
        }
    }
}

/// Converts a field selector from the version in the path to the stored version.
pub(crate) fn stored_field_selector(target: &Target, selector: &str) -> String {
    match target.kind == Kind::Event && target.is_older_version {
        true => event::selector_to_core_group(selector),
        false => selector.to_owned(),
    }
}
