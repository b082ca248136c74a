//! RuntimeClass: selects the container runtime of a pod (Kubernetes, pkg/apis/node/validation).

use proto::v1::RuntimeClass;

use crate::name;
use crate::rules::{self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Scope, cell};
use crate::validate::{Errors, container, taint, validate_labels};

/// The handlers that select Bulkhead's runtime. `runc` and `crun` isolate containers with the same kernel features, and no others.
pub const SUPPORTED_HANDLERS: [&str; 4] = ["bulkhead", "runc", "crun", NVIDIA_HANDLER];
/// NVIDIA's runtime is runc with GPUs, which Bulkhead adds through CDI.
pub const NVIDIA_HANDLER: &str = "nvidia";
/// The `runtimeClassName` that a node receives for that handler. No class can have this name, and an agent without CDI refuses the pod.
pub const RESOLVED_NVIDIA: &str = "handler:nvidia";

/// Whether nodes can run the pods of a class.
pub fn is_supported(class: &RuntimeClass) -> bool {
    SUPPORTED_HANDLERS.contains(&class.handler.as_str())
}

impl KindRules for RuntimeClass {
    const INFO: KindInfo = KindInfo {
        api_version: "node.k8s.io/v1",
        plural: "runtimeclasses",
        short_names: &[],
        categories: &[],
        scope: Scope::Cluster,
        validate_name: name::validate_dns1123_subdomain,
        created_by: CreatedBy::Users,
        pruned: true,
        read_by: BuiltinRole::ClusterAdmin,
        written_by: BuiltinRole::ClusterAdmin,
        stored: true,
        rank: CreationOrder::Referenced,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {}

    fn validate(&self, errors: &mut Errors) {
        errors.check("handler", name::validate_dns1123_label(&self.handler));
        if let Some(overhead) = &self.overhead {
            container::validate_overhead(errors, "overhead.podFixed", &overhead.pod_fixed);
        }
        if let Some(scheduling) = &self.scheduling {
            validate_labels(errors, "scheduling.nodeSelector", &scheduling.node_selector);
            taint::validate_tolerations(errors, "scheduling.tolerations", &scheduling.tolerations);
        }
    }

    fn validate_update(&self, before: &Self, errors: &mut Errors) {
        if before.handler != self.handler {
            errors.add(
                "handler",
                "field is immutable: delete the class and create it again",
            );
        }
    }

    rules::passive_kind!();

    fn table_row(&self, now: i64) -> Vec<Cell> {
        vec![
            rules::name_cell(self),
            cell("HANDLER", &self.handler),
            rules::age_cell(self, now),
        ]
    }
}
