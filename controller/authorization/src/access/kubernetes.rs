//! The permissions of the calls that serve a request to the Kubernetes API.

use kube_api::RequestPermission;
use proto::Feature;
use state::State;
use state::rbac::{self, Access, RbacUser, legacy_verbs};

use super::{Requirement, RequirementKind};

/// The verbs that a request's own verb replaces. Requirements such as `impersonate` and `bind` apply in addition to it.
const OBJECT_VERBS: [&str; 7] = ["create", "delete", "get", "list", "patch", "update", "watch"];

/// Replaces each requirement on the request's resource by the permission that Kubernetes demands for the request. For example, the read
/// that precedes a patch needs `patch`. Returns the requirements unchanged for a direct gRPC call.
pub fn for_kubernetes_request(
    request: Option<&RequestPermission>,
    state: &State,
    who: &RbacUser,
    mut needs: Vec<Requirement>,
) -> Vec<Requirement> {
    let Some(request) = request else { return needs };
    for need in &mut needs {
        let RequirementKind::Permission(access) = &mut need.kind else {
            continue;
        };
        // Until every member serves the same permissions, a user keeps those that the previous version accepted.
        let keeps =
            || !state.supports(Feature::KubernetesVerbs) && rbac::authorize(state, who, access).is_some();
        if is_about(request, access) && !keeps() && !is_granted_by_legacy_role(request, state, who, access) {
            replace(request, access);
            accept_either_events_group(state, who, access);
        }
    }
    needs
}

/// Whether a role from before `Feature::KubernetesVerbs` grants the call's own permission, and that permission sufficed for the request then.
fn is_granted_by_legacy_role(
    request: &RequestPermission,
    state: &State,
    who: &RbacUser,
    access: &Access,
) -> bool {
    let sufficed = match (request.verb, request.subresource) {
        // Listing Secrets also needed `get`.
        ("deletecollection", "") if access.group.is_empty() && access.resource == "secrets" => {
            let get = Access {
                verb: "get".to_owned(),
                ..access.clone()
            };
            legacy_verbs::allows(state, who, &get)
        }
        ("deletecollection", "") | (_, "scale") | ("get", "status" | "resize" | "ephemeralcontainers") => {
            true
        }
        _ => request.group == "metrics.k8s.io",
    };
    sufficed && legacy_verbs::allows(state, who, access)
}

fn is_about(request: &RequestPermission, access: &Access) -> bool {
    let (resource, subresource) = access.resource.split_once('/').unwrap_or((&access.resource, ""));
    OBJECT_VERBS.contains(&access.verb.as_str())
        && (access.group == request.stored_group || access.group == request.group)
        && resource == request.resource
        && (subresource.is_empty() || subresource == request.subresource)
        && access.namespace == request.namespace
}

fn replace(request: &RequestPermission, access: &mut Access) {
    request.verb.clone_into(&mut access.verb);
    access.group = request.group.to_string();
    access.resource = match request.subresource {
        "" => request.resource.to_string(),
        subresource => format!("{}/{subresource}", request.resource),
    };
    // The path of these requests has no name, so a rule with `resourceNames` does not grant them.
    if matches!(request.verb, "create" | "deletecollection") && request.subresource.is_empty() {
        access.name.clear();
    }
}

/// A rule for either API group of Events permits recording them through both, as in earlier releases.
fn accept_either_events_group(state: &State, who: &RbacUser, access: &mut Access) {
    let other_group = match access.group.as_str() {
        "" => "events.k8s.io",
        "events.k8s.io" => "",
        _ => return,
    };
    if access.resource != "events" || !matches!(access.verb.as_str(), "create" | "patch") {
        return;
    }
    let other = Access {
        group: other_group.to_owned(),
        ..access.clone()
    };
    if rbac::authorize(state, who, &other).is_some() {
        *access = other;
    }
}
