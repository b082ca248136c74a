//! Diagnoses a node from its conditions.

use model::csi::OUT_OF_SERVICE_TAINT;
use model::status::node_problems::{HOST_DEGRADED, is_problem};
use proto::v1::Node;

use crate::{Cause, Diagnoser, Severity, cause, condition, non_empty_or};

impl Diagnoser<'_> {
    pub(crate) fn diagnose_node(&self, node: &Node) -> Vec<Cause> {
        let meta = node.metadata.clone().unwrap_or_default();
        let subject = format!("node/{}", meta.name);
        let conditions = node.status.as_ref().map_or(&[][..], |status| &status.conditions);
        let mut causes = Vec::new();
        match condition(conditions, "Ready") {
            None => causes.push(
                cause(
                    Severity::Waiting,
                    &subject,
                    "NeverHeard",
                    "its agent has sent no heartbeat since the node joined",
                )
                .hint("is bulkhead-agent running there?"),
            ),
            Some(ready) if ready.status != "True" => {
                let since = self.ago(ready.last_transition_time.as_ref());
                let message = format!(
                    "{} (since {since})",
                    non_empty_or(&ready.message, "the node is not ready")
                );
                causes.push(
                    cause(Severity::Error, &subject, non_empty_or(&ready.reason, "NotReady"), message)
                        .hint("is the machine up, bulkhead-agent running there, and a controller reachable from it?"),
                );
            }
            Some(_) => {}
        }
        for condition in conditions {
            match (condition.r#type.as_str(), condition.status.as_str()) {
                ("ReplacementPaused", "True") => causes.push(
                    cause(Severity::Error, &subject, "ReplacementPaused", condition.message.clone())
                        .hint("bring nodes back, or delete those that will not come back with `ctl delete node/NAME`"),
                ),
                ("Ready" | "ReplacementPaused", _) => {}
                (HOST_DEGRADED, "True") => {
                    causes.push(cause(Severity::Info, &subject, HOST_DEGRADED, condition.message.clone()));
                }
                (name, _) if is_problem(condition) => {
                    causes.push(cause(Severity::Error, &subject, name, condition.message.clone()));
                }
                _ => {}
            }
        }
        let mut taints = node.spec.iter().flat_map(|spec| &spec.taints);
        if taints.any(|it| it.key == OUT_OF_SERVICE_TAINT) && self.state.is_node_alive(&meta.name) {
            let message = "it is running, but a taint declares it powered off; if it misses its heartbeats, its volumes can get a second writer";
            causes.push(
                cause(Severity::Error, &subject, "OutOfService", message)
                    .hint(format!("run `ctl taint {subject} {OUT_OF_SERVICE_TAINT}-`")),
            );
        }
        if node.spec.as_ref().is_some_and(|spec| spec.unschedulable) {
            causes.push(
                cause(
                    Severity::Waiting,
                    &subject,
                    "Cordoned",
                    "it is cordoned and accepts no new pods",
                )
                .hint(format!("`ctl uncordon {}` makes it schedulable again", meta.name)),
            );
        }
        causes
    }
}
