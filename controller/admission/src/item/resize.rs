//! In-place resize: only the CPU and memory of a pod and its containers may change. The state checks whether the new amounts are available.

use model::object;
use model::pod_spec::resize;
use model::validate::{self, FieldError};
use proto::v1::{Object, Pod, PodSpec};
use state::State;

/// Returns the reasons why the change is not a valid resize.
pub(super) fn validate_resize(state: &State, live: &Object, wanted: &Object) -> Vec<FieldError> {
    let refuse = |path: &str, message: &str| {
        vec![FieldError {
            cause: validate::Cause::Forbidden,
            path: path.to_owned(),
            message: message.to_owned(),
        }]
    };
    let (Some(stored), Some(pod)) = (object::of::<Pod>(live), object::of::<Pod>(wanted)) else {
        return refuse("kind", "only pods can be resized");
    };
    let none = PodSpec::default();
    let (before, after) = (
        stored.spec.as_ref().unwrap_or(&none),
        pod.spec.as_ref().unwrap_or(&none),
    );
    if !state.supports(resize::required_feature(before, after)) {
        return refuse(
            "spec",
            "a controller is too old to resize this pod: upgrade all controllers first",
        );
    }
    let pairs = before.containers.iter().zip(&after.containers).enumerate();
    let renamed = pairs.filter(|(_, (old, new))| old.name != new.name);
    let renamed = Vec::from_iter(renamed.flat_map(|(index, _)| {
        refuse(
            &format!("spec.containers[{index}].name"),
            "containers may not be renamed or reordered on resize",
        )
    }));
    if !renamed.is_empty() {
        return renamed;
    }
    let resized = match resize::apply_resize(before, after) {
        Ok(spec) => object::from(Pod {
            spec: Some(spec),
            ..stored.clone()
        }),
        Err(errors) => return errors,
    };
    if let Some(path) = super::pod_subresource::find_forbidden_change(stored, pod) {
        return refuse(path, "a resize can change only the CPU and memory of containers");
    }
    let mut errors = validate::update(&resized, wanted);
    for error in &mut errors {
        if error.cause == validate::Cause::Forbidden && error.path.contains(".resources.") {
            "cannot change: only cpu and memory resources are mutable".clone_into(&mut error.message);
        }
    }
    errors
}
