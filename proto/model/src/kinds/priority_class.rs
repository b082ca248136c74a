//! PriorityClass: a named pod priority (Kubernetes, pkg/apis/scheduling/validation).

use proto::v1::{ObjectMeta, PriorityClass};

use crate::rules::{self, About, Cell, Least, MadeBy, Pods, Progress, Rank, Rules, Scope, cell};
use crate::validate::Errors;
use crate::{default, name};

/// The highest user-defined priority. Higher values are reserved for the system.
const VALUE_MAX: i32 = 1_000_000_000;
/// The preemption policy of pods that are scheduled first but never preempt other pods.
pub const NEVER: &str = "Never";
/// The default `preemptionPolicy`.
const POLICY: &str = "PreemptLowerPriority";
/// The name prefix that is reserved for built-in classes.
const SYSTEM: &str = "system-";
/// The lowest priority of pods that are critical to their node or cluster.
pub const CRITICAL: i32 = 2_000_000_000;
/// The built-in classes.
const SYSTEM_CLASSES: [(&str, i32); 2] = [
    ("system-cluster-critical", CRITICAL),
    ("system-node-critical", 2_000_001_000),
];

impl Rules for PriorityClass {
    const ABOUT: About = About {
        api_version: "scheduling.k8s.io/v1",
        plural: "priorityclasses",
        short: &["pc"],
        categories: &[],
        scope: Scope::Cluster,
        name: name::dns1123_subdomain,
        made_by: MadeBy::People,
        pruned: true,
        read_by: Least::ClusterAdmin,
        written_by: Least::ClusterAdmin,
        stored: true,
        rank: Rank::Named,
        idle: None,
    };

    fn complete(&mut self) {
        default::text(&mut self.preemption_policy, POLICY);
    }

    fn check(&self, errors: &mut Errors) {
        let name = self.metadata.as_ref().map_or("", |meta| &meta.name);
        if name.starts_with(SYSTEM) {
            match SYSTEM_CLASSES.iter().find(|(known, _)| *known == name) {
                Some((_, value)) if *value == self.value => {}
                Some((_, value)) => errors.add("value", format!("must be {value} for {name}")),
                None => errors.add(
                    "metadata.name",
                    format!("must not begin with {SYSTEM}: the prefix is reserved for built-in classes"),
                ),
            }
        } else if self.value > VALUE_MAX {
            errors.add("value", format!("must be at most {VALUE_MAX}, is {}", self.value));
        }
    }

    fn check_change(&self, before: &Self, errors: &mut Errors) {
        let message = "cannot change: delete the class and create it again";
        if before.value != self.value {
            errors.add("value", message);
        }
        if before.preemption_policy != self.preemption_policy {
            errors.add("preemptionPolicy", message);
        }
    }

    fn progress(&self, _: i64) -> Progress {
        Progress::Reached
    }

    fn pods(&mut self) -> Option<Pods<'_>> {
        None
    }

    fn row(&self, now: i64) -> Vec<Cell> {
        vec![
            rules::name(self),
            cell("VALUE", self.value),
            cell("GLOBAL-DEFAULT", self.global_default),
            rules::age(self, now),
            cell("PREEMPTIONPOLICY", &self.preemption_policy),
        ]
    }
}

/// Returns the built-in classes, which always exist.
pub fn of_the_cluster() -> [PriorityClass; 2] {
    SYSTEM_CLASSES.map(|(name, value)| PriorityClass {
        metadata: Some(ObjectMeta {
            name: name.to_owned(),
            ..ObjectMeta::default()
        }),
        value,
        preemption_policy: POLICY.to_owned(),
        ..PriorityClass::default()
    })
}
