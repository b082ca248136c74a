//! The owners of conditions. The cluster writes the built-in types and preserves all other types.
//!
//! Raft's apply calls [`is_built_in`], so a change of its lists needs a schema level.

use std::collections::BTreeSet;

use proto::Timestamp;
use proto::v1::{Condition, Object};

use super::refuse_change;
use crate::crd::{ESTABLISHED, NAMES_ACCEPTED};
use crate::kinds::ingress::{NODE_UNAVAILABLE_CONDITION, SERVED};
use crate::kinds::job::GIVEN_UP;
use crate::kinds::service::ANNOUNCED;
use crate::pod_spec::resize;
use crate::text::excerpt;
use crate::validate::{Cause, Errors};
use crate::{Kind, name, object};

/// Maximum number of conditions of an object. Each report of an agent is compared with all of them.
const CONDITIONS_MAX: usize = 128;

/// The pod conditions that report what only the pod's node or Job can know.
const PROTECTED_POD: [&str; 5] = [
    "Initialized",
    "Isolated",
    resize::PENDING,
    resize::IN_PROGRESS,
    GIVEN_UP,
];
/// The built-in pod conditions that clients may change within the limits of [`super::pod`].
const SHARED_POD: [&str; 4] = ["Ready", "ContainersReady", "PodScheduled", "DisruptionTarget"];
/// The node conditions. `Ready` follows the node's lease, on which fencing depends; the scheduler reads the others.
const NODE: [&str; 8] = [
    "Ready",
    "ReplacementPaused",
    "MemoryPressure",
    "DiskPressure",
    "PIDPressure",
    "ConnectionPressure",
    "NetworkUnavailable",
    NODE_UNAVAILABLE_CONDITION,
];
/// The conditions that record the progress of encryption between nodes.
const ENCRYPTION: [&str; 2] = ["PodTrafficEncrypted", "PodTrafficKeys"];
const JOB: [&str; 6] = [
    "Complete",
    "Failed",
    "FailureTarget",
    "SuccessCriteriaMet",
    "Suspended",
    "ReplicaFailure",
];

/// Whether the cluster writes conditions of this type. `None` for a kind whose reconciler preserves other conditions by itself.
pub fn is_built_in(kind: Kind, name: &str) -> Option<bool> {
    let names: &[&str] = match kind {
        Kind::Pod => return Some(SHARED_POD.contains(&name) || PROTECTED_POD.contains(&name)),
        Kind::Node => &NODE,
        Kind::Deployment => &["Available", "Progressing", "ReplicaFailure"],
        Kind::ReplicaSet | Kind::ReplicationController | Kind::DaemonSet => &["ReplicaFailure"],
        Kind::StatefulSet => &[],
        Kind::Service => &[ANNOUNCED],
        Kind::Job => &JOB,
        Kind::PodDisruptionBudget => &["DisruptionAllowed"],
        Kind::Ingress => &[SERVED],
        _ => return None,
    };
    Some(names.contains(&name))
}

/// Returns the conditions that other controllers have written.
pub fn foreign(kind: Kind, conditions: &[Condition]) -> impl Iterator<Item = &Condition> {
    conditions
        .iter()
        .filter(move |condition| is_built_in(kind, &condition.r#type) == Some(false))
}

fn is_protected(kind: Kind, name: &str) -> bool {
    match kind {
        Kind::Pod => PROTECTED_POD.contains(&name),
        Kind::Node => NODE.contains(&name) || super::node_problems::ALL.contains(&name),
        Kind::Namespace => ENCRYPTION.contains(&name),
        Kind::CustomResourceDefinition => [ESTABLISHED, NAMES_ACCEPTED].contains(&name),
        Kind::Ingress => name == SERVED,
        _ => false,
    }
}

/// Validates the conditions that a client wrote into `new`, and restores the protected ones.
pub(super) fn merge(errors: &mut Errors, new: &mut Object, live: &Object) {
    let (kind, stored) = (object::kind(live), object::conditions(live));
    let Some(conditions) = object::conditions_mut(new) else {
        return;
    };
    if conditions.len() > CONDITIONS_MAX {
        let message = format!("has {} items, the limit is {CONDITIONS_MAX}", conditions.len());
        errors.add_as(Cause::TooMany, "status.conditions", message);
        conditions.clear();
    }
    let mut seen = BTreeSet::new();
    for (index, condition) in conditions.iter_mut().enumerate() {
        let path = format!("status.conditions[{index}]");
        // With two conditions of one type, readers could disagree about a protected one.
        if !seen.insert(condition.r#type.clone()) {
            let message = format!("`{}` occurs twice", excerpt(&condition.r#type));
            errors.add_as(Cause::Duplicate, format!("{path}.type"), message);
        }
        // The client has read a derived value. Storing it would keep it from following the pod's status.
        if kind == Kind::Pod && super::pod::OBSERVED_CONDITIONS.contains(&condition.r#type.as_str()) {
            condition.observed_generation = 0;
        }
        let before = stored.iter().find(|before| before.r#type == condition.r#type);
        let is_protected = is_protected(kind, &condition.r#type);
        match before {
            Some(before) if is_read_back(condition, before) => condition.clone_from(before),
            Some(before) if is_protected && before.status == condition.status => condition.clone_from(before),
            _ if is_protected => {
                let hint = format!("the cluster determines the condition {}", condition.r#type);
                refuse_change(errors, &path, &hint);
            }
            // Kubernetes validates the type only for pods (pkg/apis/core/validation, `validatePodConditions`).
            _ if kind == Kind::Pod => {
                errors.check(
                    format!("{path}.type"),
                    name::validate_label_key(&condition.r#type),
                );
            }
            _ => {}
        }
    }
    let is_required = |name: &str| match kind {
        Kind::Pod => name != "DisruptionTarget" && is_built_in(kind, name) == Some(true),
        _ => is_protected(kind, name),
    };
    let omitted = stored
        .iter()
        .filter(|before| is_required(&before.r#type) && !seen.contains(&before.r#type));
    conditions.splice(0..0, omitted.cloned());
}

/// Whether a client sent a stored condition back. Clients see whole seconds, and typed clients drop the fields that Kubernetes' type for
/// this kind lacks.
fn is_read_back(given: &Condition, stored: &Condition) -> bool {
    let seconds = |time: Option<Timestamp>| time.map(|time| time.seconds);
    let is_same = |given, stored| seconds(given) == seconds(stored);
    given.status == stored.status
        && given.reason == stored.reason
        && given.message == stored.message
        && is_same(given.last_transition_time, stored.last_transition_time)
        && is_same(given.last_probe_time, stored.last_probe_time)
        && is_same(given.last_heartbeat_time, stored.last_heartbeat_time)
        && (given.last_update_time.is_none() || is_same(given.last_update_time, stored.last_update_time))
        && [0, stored.observed_generation].contains(&given.observed_generation)
}
