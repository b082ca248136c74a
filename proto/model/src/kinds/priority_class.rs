//! PriorityClass: a named pod priority (Kubernetes, pkg/apis/scheduling/validation).

use proto::v1::{ObjectMeta, PriorityClass};

use crate::rules::{self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Scope, cell};
use crate::validate::Errors;
use crate::{default, name};

/// The highest user-defined priority. Higher values are reserved for the system.
const VALUE_MAX: i32 = 1_000_000_000;
/// The preemption policy of pods that are scheduled first but never preempt other pods.
pub const NEVER: &str = "Never";
/// The default `preemptionPolicy`.
const DEFAULT_POLICY: &str = "PreemptLowerPriority";
/// The name prefix that is reserved for built-in classes.
const SYSTEM_PREFIX: &str = "system-";
/// The lowest priority of pods that are critical to their node or cluster.
pub const CRITICAL: i32 = 2_000_000_000;
/// The built-in classes.
const SYSTEM_CLASSES: [(&str, i32); 2] = [
    ("system-cluster-critical", CRITICAL),
    ("system-node-critical", 2_000_001_000),
];

impl KindRules for PriorityClass {
    const INFO: KindInfo = KindInfo {
        api_version: "scheduling.k8s.io/v1",
        plural: "priorityclasses",
        short_names: &["pc"],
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

    fn apply_defaults(&mut self) {
        default::set_if_empty(&mut self.preemption_policy, DEFAULT_POLICY);
    }

    fn validate(&self, errors: &mut Errors) {
        let name = self.metadata.as_ref().map_or("", |meta| &meta.name);
        if name.starts_with(SYSTEM_PREFIX) {
            match SYSTEM_CLASSES.iter().find(|(known, _)| *known == name) {
                Some((_, value)) if *value == self.value => {}
                Some((_, value)) => errors.add("value", format!("must be {value} for {name}")),
                None => errors.add(
                    "metadata.name",
                    format!(
                        "must not begin with {SYSTEM_PREFIX}: the prefix is reserved for built-in classes"
                    ),
                ),
            }
        } else if self.value > VALUE_MAX {
            errors.add_forbidden("value", format!("must be at most {VALUE_MAX}, is {}", self.value));
        }
    }

    fn validate_update(&self, before: &Self, errors: &mut Errors) {
        let message = "cannot change: delete the class and create it again";
        if before.value != self.value {
            errors.add_forbidden("value", message);
        }
        if before.preemption_policy != self.preemption_policy {
            errors.add_forbidden("preemptionPolicy", message);
        }
    }

    rules::passive_kind!();

    fn table_row(&self, now: i64) -> Vec<Cell> {
        vec![
            rules::name_cell(self),
            cell("VALUE", self.value),
            cell("GLOBAL-DEFAULT", self.global_default),
            rules::age_cell(self, now),
            cell("PREEMPTIONPOLICY", &self.preemption_policy),
        ]
    }
}

/// Returns the built-in classes, which always exist.
pub fn builtin_classes() -> [PriorityClass; 2] {
    SYSTEM_CLASSES.map(|(name, value)| PriorityClass {
        metadata: Some(ObjectMeta {
            name: name.to_owned(),
            ..ObjectMeta::default()
        }),
        value,
        preemption_policy: DEFAULT_POLICY.to_owned(),
        ..PriorityClass::default()
    })
}
