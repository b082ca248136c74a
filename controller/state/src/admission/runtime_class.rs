//! Applies a pod's RuntimeClass when the pod is created (Kubernetes, plugin/pkg/admission/runtimeclass).

use std::collections::BTreeMap;

use model::kinds::runtime_class::{NVIDIA_HANDLER, RESOLVED_NVIDIA, is_supported};
use model::{Kind, quantity};
use proto::v1::{Pod, PodSpec, Quantity, RuntimeClass, Scheduling};

use crate::admission::PodError;
use crate::key::ObjectKey;
use crate::store::State;

impl State {
    /// Returns the RuntimeClass with this name.
    pub fn runtime_class(&self, name: &str) -> Option<&RuntimeClass> {
        let key = ObjectKey::new(Kind::RuntimeClass, "", name);
        self.records.get(&key)?.typed()
    }

    /// Returns a new pod's class; `None` if it names none. The error explains why the pod is rejected.
    pub fn resolve_runtime_class(&self, spec: &PodSpec) -> Result<Option<&RuntimeClass>, PodError> {
        let name = spec.runtime_class_name.as_str();
        if name.is_empty() {
            return match spec.overhead.is_empty() {
                true => Ok(None),
                false => Err(PodError(
                    "pod rejected: it has an overhead and no RuntimeClass: remove the overhead".to_owned(),
                )),
            };
        }
        let Some(class) = self.runtime_class(name) else {
            return Err(PodError(format!(
                "pod rejected: RuntimeClass \"{name}\" not found: create it first"
            )));
        };
        let overhead = class.overhead.as_ref().map(|overhead| &overhead.pod_fixed);
        if !spec.overhead.is_empty()
            && !overhead.is_some_and(|fixed| has_equal_amounts(fixed, &spec.overhead))
        {
            return Err(PodError(format!(
                "pod rejected: its overhead differs from that of RuntimeClass \"{name}\": remove it, the cluster sets it"
            )));
        }
        let labels = class.scheduling.iter().flat_map(|it| &it.node_selector);
        for (key, value) in labels {
            if let Some(own) = spec.node_selector.get(key).filter(|own| *own != value) {
                return Err(PodError(format!(
                    "pod rejected: its nodeSelector has {key}={own}, and RuntimeClass \"{name}\" requires {key}={value}"
                )));
            }
        }
        Ok(Some(class))
    }

    /// Adds the overhead and the scheduling constraints of its class to a new pod. A second call changes nothing.
    pub(crate) fn apply_runtime_class(&self, spec: &mut PodSpec) -> Result<(), String> {
        let Some(class) = self.resolve_runtime_class(spec)? else {
            return Ok(());
        };
        if let Some(overhead) = &class.overhead {
            spec.overhead.clone_from(&overhead.pod_fixed);
        }
        if let Some(scheduling) = &class.scheduling {
            add_constraints(spec, scheduling);
        }
        Ok(())
    }

    /// Prepares a pod for its node, which refuses to run a pod that still has a `runtimeClassName`. The name is removed if the class has a
    /// supported handler, or if the class was deleted after the node accepted the pod. The handler `nvidia` has a reserved name.
    pub fn resolve_runtime_handler(&self, mut pod: Pod) -> Pod {
        let Some(spec) = pod
            .spec
            .as_mut()
            .filter(|spec| !spec.runtime_class_name.is_empty())
        else {
            return pod;
        };
        let status = pod.status.as_ref();
        // The status of a refused pod lists no containers.
        let was_accepted = status.is_some_and(|status| !status.container_statuses.is_empty());
        let class = self.runtime_class(&spec.runtime_class_name);
        if class.is_some_and(|class| class.handler == NVIDIA_HANDLER) {
            RESOLVED_NVIDIA.clone_into(&mut spec.runtime_class_name);
        } else if class.map_or(was_accepted, is_supported) {
            spec.runtime_class_name.clear();
        }
        pod
    }
}

fn add_constraints(spec: &mut PodSpec, scheduling: &Scheduling) {
    spec.node_selector.extend(scheduling.node_selector.clone());
    for toleration in &scheduling.tolerations {
        if !spec.tolerations.contains(toleration) {
            spec.tolerations.push(toleration.clone());
        }
    }
}

/// Compares resource lists by value, so that `0.5` equals `500m`.
fn has_equal_amounts(left: &BTreeMap<String, Quantity>, right: &BTreeMap<String, Quantity>) -> bool {
    let amount = |written: &Quantity| quantity::from_proto(written).ok();
    left.keys().eq(right.keys()) && left.values().map(amount).eq(right.values().map(amount))
}
