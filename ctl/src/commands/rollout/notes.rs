//! Explains why a successful command does not replace all pods of a workload.

use model::annotations::rollout::CANARY;
use model::kinds::stateful_set::{is_on_delete, partition};
use model::object;
use proto::v1::Object;
use proto::v1::object::Object as Any;

const ON_DELETE: &str = "has the strategy OnDelete, so a pod is replaced only when you delete it";

/// Names the part of the spec that keeps old pods running.
pub(super) fn describe_held_pods(workload: &Object) -> Option<String> {
    let cause = match workload.object.as_ref()? {
        Any::Deployment(it) if it.spec.as_ref()?.paused => {
            "is paused, so its pods are replaced only after it is resumed"
        }
        Any::StatefulSet(it) if is_on_delete(it.spec.as_ref()?) => ON_DELETE,
        Any::StatefulSet(it) if partition(it.spec.as_ref()?) > 0 => {
            "has a partition, so the pods below it are not replaced"
        }
        Any::DaemonSet(it) if it.spec.as_ref()?.update_strategy.as_ref()?.r#type == "OnDelete" => ON_DELETE,
        _ => return None,
    };
    Some(format!("{} {cause}", object::display(workload)))
}

/// Like [`describe_held_pods`], for a command that starts a canary if the workload requests one.
pub(super) fn describe_new_rollout(workload: &Object) -> Option<String> {
    let has_canary = object::meta(workload).annotations.contains_key(CANARY)
        && model::rollout::status(workload).is_some_and(|it| !it.stable_revision.is_empty());
    let canary = || {
        format!(
            "{} starts a canary; the other pods are replaced after its promotion",
            object::display(workload)
        )
    };
    describe_held_pods(workload).or_else(|| has_canary.then(canary))
}

/// Returns the outcome of `ctl rollout undo`. A restored template increases the workload's generation.
pub(super) fn describe_undo(before: Option<&Object>, after: &Object, revision: u32) -> String {
    if before.is_none_or(|it| object::meta(it).generation != object::meta(after).generation) {
        return "rolled back".to_owned();
    }
    let target = match revision {
        0 => "the previous revision".to_owned(),
        number => format!("revision {number}"),
    };
    format!("skipped rollback (current template already matches {target})")
}

#[cfg(test)]
mod tests {
    use proto::v1::{Deployment, ObjectMeta};

    use super::*;

    #[test]
    fn undo_without_a_change_is_reported_as_skipped() {
        let [old, new] = [1, 2].map(|generation| {
            object::from(Deployment {
                metadata: Some(ObjectMeta {
                    generation,
                    ..Default::default()
                }),
                ..Default::default()
            })
        });
        assert_eq!(
            describe_undo(Some(&old), &old, 3),
            "skipped rollback (current template already matches revision 3)"
        );
        assert_eq!(describe_undo(Some(&old), &new, 3), "rolled back");
        assert_eq!(describe_undo(None, &new, 3), "rolled back");
    }
}
