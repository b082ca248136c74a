//! Adds ephemeral containers to a running pod. No other field of the pod may change.

use model::object;
use model::validate::FieldError;
use proto::Feature;
use proto::v1::object::Object as Any;
use proto::v1::{Node, Object, Pod};
use state::{State, schema_level};

/// Returns the stored pod with the requested ephemeral containers, or the reason for rejecting them.
pub(super) fn add_ephemeral_containers(
    state: &State,
    live: &Object,
    wanted: &Object,
) -> Result<Object, FieldError> {
    let refuse = |path: &str, message: String| {
        Err(FieldError {
            cause: model::validate::Cause::Forbidden,
            path: path.to_owned(),
            message,
        })
    };
    let (Some(Any::Pod(stored)), Some(Any::Pod(pod))) = (&live.object, &wanted.object) else {
        return refuse("kind", "only pods have ephemeral containers".to_owned());
    };
    if let Some(path) = super::pod_subresource::find_forbidden_change(stored, pod) {
        return refuse(
            path,
            "cannot be changed through the ephemeralcontainers subresource".to_owned(),
        );
    }
    let of = |pod: &Pod| pod.spec.clone().unwrap_or_default();
    let (before, after) = (of(stored), of(pod));
    let (old, new) = (&before.ephemeral_containers, &after.ephemeral_containers);
    if !new.starts_with(old) {
        let message =
            "existing ephemeral containers cannot be changed or removed; append new ones at the end"
                .to_owned();
        return refuse("spec.ephemeralContainers", message);
    }
    let phase = stored.status.as_ref().map_or("", |status| status.phase.as_str());
    if before.node_name.is_empty() || matches!(phase, "Succeeded" | "Failed") {
        let message = format!("{} is not running", object::display(live));
        return refuse("spec.ephemeralContainers", message);
    }
    let node = state.get(&object::make_key(model::Kind::Node, "", &before.node_name));
    let node_level = node
        .as_ref()
        .and_then(object::of::<Node>)
        .map_or(0, schema_level::agent_level);
    if !Feature::EphemeralContainers.is_in(node_level) {
        let message = format!(
            "the agent of node {} is too old to start ephemeral containers: upgrade it first",
            before.node_name
        );
        return refuse("spec.ephemeralContainers", message);
    }
    let mut live = live.clone();
    if let Some(Any::Pod(pod)) = &mut live.object {
        let spec = pod.spec.get_or_insert_default();
        spec.ephemeral_containers.clone_from(new);
    }
    Ok(live)
}
