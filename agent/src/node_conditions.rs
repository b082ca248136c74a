//! The node conditions that exist only while the node has a problem. Any task can set one, and the session reports them.

use proto::v1::Condition;
use tokio::sync::watch;

use crate::events::now;

/// The longest message of a condition. The controller drops a status that is too large.
const MESSAGE_BYTES_MAX: usize = 2048;

/// The content of a true condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// One CamelCase word.
    pub reason: &'static str,
    /// The cause and its fix. It must not contain a changing measurement, because each change is a write to the Raft log.
    pub message: String,
}

/// A handle of the conditions. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct NodeConditions(watch::Sender<Vec<Condition>>);

impl NodeConditions {
    /// Sets a condition to True, or removes it. A change is logged, and triggers a status report.
    pub fn set(&self, condition_type: &'static str, problem: Option<Problem>) {
        self.0.send_if_modified(|conditions| {
            let position = conditions.binary_search_by(|it| it.r#type.as_str().cmp(condition_type));
            let Some(Problem { reason, mut message }) = problem else {
                if let Ok(index) = position {
                    tracing::info!("the node no longer has the condition {condition_type}");
                    conditions.remove(index);
                }
                return position.is_ok();
            };
            message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
            let old = position.ok().map(|index| &conditions[index]);
            if old.is_some_and(|old| old.reason == reason && old.message == message) {
                return false;
            }
            tracing::warn!(reason, "the node has the condition {condition_type}: {message}");
            let condition = Condition {
                r#type: condition_type.to_owned(),
                status: "True".to_owned(),
                reason: reason.to_owned(),
                message,
                last_transition_time: old.map_or(Some(now()), |old| old.last_transition_time),
                ..Condition::default()
            };
            match position {
                Ok(index) => conditions[index] = condition,
                Err(index) => conditions.insert(index, condition),
            }
            true
        });
    }

    /// Returns the conditions, sorted by type.
    pub fn current(&self) -> Vec<Condition> {
        self.0.borrow().clone()
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Vec<Condition>> {
        self.0.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(message: &str) -> Option<Problem> {
        Some(Problem {
            reason: "Broken",
            message: message.to_owned(),
        })
    }

    #[test]
    fn only_a_change_triggers_a_report() {
        let conditions = NodeConditions::default();
        let mut changes = conditions.subscribe();
        let steps = [None, problem("a"), problem("a"), problem("b"), None, None];
        let reported = steps.map(|step| {
            conditions.set("A", step);
            changes.borrow_and_update().has_changed()
        });
        assert_eq!(reported, [false, true, false, true, true, false]);
        assert!(conditions.current().is_empty());
    }

    #[test]
    fn new_message_is_truncated_and_keeps_the_transition_time() {
        let conditions = NodeConditions::default();
        conditions.set("A", problem("a"));
        let since = Some(proto::Timestamp { seconds: 1, nanos: 0 });
        conditions
            .0
            .send_modify(|all| all[0].last_transition_time = since);
        conditions.set("A", problem(&"€".repeat(MESSAGE_BYTES_MAX)));
        let current = conditions.current();
        assert_eq!(current[0].last_transition_time, since);
        assert_eq!(current[0].message.len(), MESSAGE_BYTES_MAX / 3 * 3);
    }
}
