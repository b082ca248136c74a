//! Warnings about RuntimeClasses whose handler Bulkhead lacks or replaces, and about the pods that name a class.

use model::kinds::runtime_class::{NVIDIA_HANDLER, SUPPORTED_HANDLERS, is_supported};
use model::object;
use proto::v1::{Object, PodSpec, RuntimeClass};

use super::FieldWarning;
use crate::store::State;

/// Returns the warning for a RuntimeClass.
pub(super) fn class_warning(applied: &Object) -> Option<FieldWarning> {
    let class = object::of::<RuntimeClass>(applied)?;
    let (handler, own) = (&class.handler, SUPPORTED_HANDLERS[0]);
    let message = match is_supported(class) {
        true if handler == own => return None,
        true if handler == NVIDIA_HANDLER => {
            "pods of this class get GPUs through CDI: run `nvidia-ctk cdi generate` on each GPU node"
                .to_owned()
        }
        true => format!("pods of this class run under Bulkhead's runtime instead of {handler}"),
        false => format!("no node has the runtime handler {handler}, so pods of this class do not start"),
    };
    Some(("handler".to_owned(), message))
}

/// Returns the warning for the spec of a pod or a pod template at `path`.
pub(super) fn pod_warning(state: &State, path: &str, spec: &PodSpec) -> Option<FieldWarning> {
    let name = spec.runtime_class_name.as_str();
    // Without a cluster, the existing classes are unknown.
    if name.is_empty() || state.settings().is_none() {
        return None;
    }
    let message = match state.runtime_class(name) {
        Some(class) if is_supported(class) => return None,
        Some(class) => format!(
            "no node has the runtime handler {} of RuntimeClass {name}, so no container starts",
            class.handler
        ),
        None => format!("there is no RuntimeClass {name}: no pod is created until it exists"),
    };
    Some((format!("{path}.runtimeClassName"), message))
}
