//! Applies a container's `restartPolicyRules` to its terminations.
//!
//! `RestartAllContainers` takes two writes of the record, so that the next agent neither loses nor repeats it. The first saves the
//! termination together with `restart_all_cause`. The plan then kills the containers. The second clears the cause and resets them.

use model::pod_spec::restart::{self, RESTART_ALL, RESTARTING_CONDITION, RESTARTING_REASON};
use proto::v1::{Condition, Container, PodStatus};

use crate::pod::actor::{Actor, StepError, now};
use crate::pod::plan;
use crate::pod::state::record::{ContainerRecord, Termination};
use crate::pod::state::status;

impl Actor {
    /// Records a termination and its consequences. The caller saves the record.
    pub(super) fn record_termination(&mut self, container: &Container, mut end: Termination) {
        let (name, code, now_ms) = (&container.name, end.code, now());
        if let Some(cause) = &self.record.restart_all_cause
            && !self.is_ephemeral(name)
        {
            (end.reason, end.message) = (RESTARTING_REASON.to_owned(), cause.clone());
            // Only the container that caused the restart is at fault. This one keeps its back-off, so that containers that cause
            // restarts in turn still slow down.
            let record = self.record.container(name);
            let backoff = record.backoff;
            record.record_termination(end, now_ms);
            record.backoff = backoff;
            return;
        }
        let record = self.record.container(name);
        let is_replaced = record
            .current
            .iter()
            .flat_map(|run| &run.stop)
            .any(|stop| stop.replaced);
        record.record_termination(end, now_ms);
        if is_replaced {
            // The agent stopped the container for a new image or size, so neither its rules nor its own policy apply.
            record.is_reset = container.restart_policy == "Never";
        } else if restart::find_action(container, code) == Some(RESTART_ALL) && !self.is_over(now_ms) {
            let cause =
                format!("container {name} exited with code {code}, which matches its {RESTART_ALL} rule");
            self.record_event("Normal", RESTARTING_REASON, cause.clone());
            self.record.restart_all_cause = Some(cause);
        }
    }

    /// Whether the pod is terminating or has finished. The exit of a sidecar must not revive such a pod.
    fn is_over(&mut self, now_ms: i64) -> bool {
        let wanted = self.desired_state(now_ms);
        self.record.terminating_since().is_some()
            || plan::final_result(wanted.restart, &self.observe(&wanted, now_ms)).is_some()
    }

    /// Whether a rule of this or another container restarts it after its last termination.
    pub(crate) fn restarts_by_rule(&self, container: &Container, record: &ContainerRecord) -> bool {
        // The reason matters for a record that was rebuilt from the pod's status.
        let matches = |end: &Termination| {
            end.reason == RESTARTING_REASON || restart::find_action(container, end.code).is_some()
        };
        self.record.restart_all_cause.is_some() || record.last_termination().is_some_and(matches)
    }

    pub(super) async fn reset_containers(&mut self) -> Result<(), StepError> {
        for (_, container) in self.containers().iter() {
            if !self.is_ephemeral(&container.name) {
                let record = self.record.container(&container.name);
                (record.is_reset, record.has_started) = (true, false);
            }
        }
        self.record.restart_all_cause = None;
        self.save_record().await
    }

    /// Adds the condition of a pod with such a rule (Kubernetes, pkg/kubelet/status, GenerateAllContainersRestartingCondition).
    pub(crate) fn add_restart_condition(&mut self, pod_status: &mut PodStatus, now_ms: i64) {
        if !self
            .containers
            .iter()
            .any(|(_, container)| restart::may_restart_all(container))
        {
            return;
        }
        let inactive = |reason| Condition {
            status: "False".to_owned(),
            ..status::true_condition(RESTARTING_CONDITION, reason, "")
        };
        let condition = match (pod_status.phase.as_str(), &self.record.restart_all_cause) {
            ("Succeeded", _) => inactive("PodCompleted"),
            ("Failed", _) => inactive("PodFailed"),
            (_, None) => inactive(""),
            (_, Some(cause)) => {
                status::true_condition(RESTARTING_CONDITION, "RestartAllContainersStarted", cause)
            }
        };
        pod_status
            .conditions
            .push(status::with_transition_time(&mut self.record, condition, now_ms));
    }
}
