//! Merges conditions. `lastTransitionTime` changes only when a condition's status does.

use proto::Timestamp;
use proto::v1::Condition;

/// The condition of a pod that is terminated through no fault of its own (KEP-3329).
pub const DISRUPTION_TARGET: &str = "DisruptionTarget";

/// Returns `new` as the whole list, keeping `lastTransitionTime` where the status is unchanged.
pub fn replace_all(old: &[Condition], new: &[Condition], time: &Timestamp) -> Vec<Condition> {
    new.iter()
        .map(|condition| with_transition_time(old, condition, time))
        .collect()
}

/// Returns `old` with the conditions of `new` replaced or added.
pub fn merge(old: &[Condition], new: &[Condition], time: &Timestamp) -> Vec<Condition> {
    let mut merged = old.to_vec();
    for condition in new {
        let condition = with_transition_time(old, condition, time);
        match merged.iter_mut().find(|there| there.r#type == condition.r#type) {
            Some(there) => *there = condition,
            None => merged.push(condition),
        }
    }
    merged
}

/// Returns the condition of this type.
pub fn get<'a>(conditions: &'a [Condition], kind: &str) -> Option<&'a Condition> {
    conditions.iter().find(|condition| condition.r#type == kind)
}

/// Whether a condition is True.
pub fn is_true(conditions: &[Condition], kind: &str) -> bool {
    get(conditions, kind).is_some_and(|condition| condition.status == "True")
}

fn with_transition_time(old: &[Condition], new: &Condition, time: &Timestamp) -> Condition {
    let mut condition = new.clone();
    match get(old, &new.r#type) {
        Some(before) if before.status == new.status && before.last_transition_time.is_some() => {
            condition
                .last_transition_time
                .clone_from(&before.last_transition_time);
        }
        _ => {
            condition.last_transition_time.get_or_insert(*time);
        }
    }
    condition
}
