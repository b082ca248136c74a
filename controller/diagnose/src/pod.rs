//! Diagnoses a pod during scheduling, container startup and termination.

use model::pod_spec::{resize, sidecar};
use model::status::node_problems;
use model::{Kind, object};
use proto::v1::{Condition, ContainerStateWaiting, ContainerStatus, Event, Node, Pod, PodStatus};
use reconcile::scheduler;
use state::record::millis;

use crate::{
    Cause, Diagnoser, Severity, cause, condition, format_duration, format_names, is_condition_true,
    non_empty_or, termination_summary,
};

/// The maximum age of a warning event that is still relevant.
const RECENT_MS: i64 = 10 * 60 * 1000;
/// The most warning events that are added to the reasons.
const WARNINGS_MAX: usize = 3;

impl Diagnoser<'_> {
    pub(crate) fn diagnose_pod(&self, pod: &Pod) -> Vec<Cause> {
        let meta = pod.metadata.clone().unwrap_or_default();
        let subject = format!("pod/{}", meta.name);
        let none = PodStatus::default();
        let status = pod.status.as_ref().unwrap_or(&none);
        let bound = is_condition_true(&status.conditions, "PodScheduled");
        let ended = matches!(status.phase.as_str(), "Succeeded" | "Failed");

        let mut causes = self.terminating_pod(pod);
        if !bound && !ended && meta.deletion_timestamp.is_none() {
            causes.extend(self.diagnose_unscheduled_pod(&subject, pod, status));
            return causes;
        }
        let node = pod.spec.as_ref().map_or("", |spec| spec.node_name.as_str());
        if !ended {
            causes.extend(self.node_problems(node));
            causes.extend(
                self.diagnose_volumes_on_lost_node(pod)
                    .or_else(|| self.diagnose_failover(&subject, pod))
                    .or_else(|| self.diagnose_stateful_pod_on_lost_node(pod)),
            );
            causes.extend(self.pending_attachments(&subject, pod));
        }
        if let Some(isolated) = condition(&status.conditions, "Isolated").filter(|it| it.status == "False") {
            causes.push(
                cause(
                    Severity::Error,
                    &subject,
                    non_empty_or(&isolated.reason, "NotIsolated"),
                    non_empty_or(&isolated.message, "its isolation is weaker than requested"),
                )
                .hint(format!("`ctl inspect {subject}` shows each layer")),
            );
        }
        for name in [resize::PENDING, resize::IN_PROGRESS] {
            let under_way = condition(&status.conditions, name).filter(|_| !ended);
            causes.extend(under_way.map(|it| cause(Severity::Waiting, &subject, name, it.message.clone())));
        }
        let before = causes.len();
        // Sidecars keep running and must be ready, like regular containers.
        let spec = pod.spec.as_ref();
        let lasts =
            |name: &str| spec.is_some_and(|spec| sidecar::long_running(spec).any(|one| one.name == name));
        let containers = status
            .init_container_statuses
            .iter()
            .map(|container| (container, !lasts(&container.name)))
            .chain(
                status
                    .container_statuses
                    .iter()
                    .map(|container| (container, false)),
            );
        for (container, init) in containers {
            let found = self.diagnose_container(&subject, container, init, ended);
            causes.extend(found.map(|cause| self.add_platform_hint(cause, node)));
        }
        if status.phase == "Failed" && !causes.iter().any(|cause| cause.severity == Severity::Error) {
            let message = non_empty_or(&status.message, "the pod has failed and is not started again");
            causes.push(cause(
                Severity::Error,
                &subject,
                non_empty_or(&status.reason, "Failed"),
                message,
            ));
        }
        if status.phase == "Succeeded" && causes.is_empty() {
            causes.push(cause(
                Severity::Info,
                &subject,
                "Succeeded",
                "all its containers exited successfully",
            ));
        }
        let silent = status.container_statuses.is_empty() && status.init_container_statuses.is_empty();
        // A node that rejects a pod sets a reason for the whole pod, without container statuses.
        let silent = silent && status.reason.is_empty();
        if bound && silent && !ended && meta.deletion_timestamp.is_none() && causes.len() == before {
            let message = format!("it is scheduled to node {node}, which has not reported its status yet");
            causes.push(cause(Severity::Waiting, &subject, "NotReported", message));
        }
        // Fall back to the Ready condition if no container explains the problem.
        let ready = condition(&status.conditions, "Ready").filter(|ready| ready.status != "True");
        if let Some(ready) = ready.filter(|_| causes.len() == before && !ended) {
            let message = non_empty_or(&ready.message, "the pod is not ready");
            causes.push(cause(
                Severity::Waiting,
                &subject,
                non_empty_or(&ready.reason, "NotReady"),
                message,
            ));
        }
        // The teardown of volumes can fail after the containers have exited.
        if !causes.is_empty() && (!ended || meta.deletion_timestamp.is_some()) {
            causes.extend(self.warnings(&subject, &meta.uid, &causes));
        }
        causes
    }

    /// Explains why a deleted pod still exists.
    pub(crate) fn terminating_pod(&self, pod: &Pod) -> Vec<Cause> {
        let meta = pod.metadata.clone().unwrap_or_default();
        let Some(requested_at) = &meta.deletion_timestamp else {
            return Vec::new();
        };
        let subject = format!("pod/{}", meta.name);
        let grace = i64::from(meta.deletion_grace_period_seconds.unwrap_or(0));
        let since_ms = self.now_ms.saturating_sub(millis(Some(requested_at)));
        let mut message = format!(
            "deletion was requested {} ago; its containers have {grace} s to exit",
            format_duration(since_ms)
        );
        let conditions = pod.status.as_ref().map_or(&[][..], |status| &status.conditions);
        if let Some(preempted) = preemption_condition(conditions) {
            message.push_str("; it was preempted: ");
            message.push_str(&preempted.message);
        }
        // Append the node's progress message, for example about a preStop hook.
        if let Some(doing) = pod
            .status
            .as_ref()
            .map(|status| &status.message)
            .filter(|reported| !reported.is_empty())
        {
            message.push_str("; ");
            message.push_str(doing);
        }
        let late = since_ms > (grace + 10) * 1000;
        let hint = format!("`ctl delete {subject} --force` removes it without waiting");
        let severity = if late { Severity::Error } else { Severity::Waiting };
        let found = cause(severity, &subject, "Terminating", message);
        vec![if late { found.hint(hint) } else { found }]
    }

    fn diagnose_unscheduled_pod(&self, subject: &str, pod: &Pod, status: &PodStatus) -> Vec<Cause> {
        let meta = pod.metadata.clone().unwrap_or_default();
        let key = object::make_key(Kind::Pod, &meta.namespace, &meta.name);
        if let Some(waiting) = self.waits_for_other_scheduler(subject, pod) {
            return vec![waiting];
        }
        let reasons = scheduler::explain(self.state, &key);
        if reasons.is_empty() {
            let message = "it fits on a node and is about to be scheduled";
            return vec![cause(Severity::Waiting, subject, "NotPlacedYet", message)];
        }
        let reported = condition(&status.conditions, "PodScheduled").filter(|it| it.status == "False");
        let summary = reported.map_or("no node fits", |reported| {
            non_empty_or(&reported.message, "no node fits")
        });
        if !status.nominated_node_name.is_empty() {
            return vec![self.preemption_cause(subject, pod, &status.nominated_node_name)];
        }
        let mut causes = vec![cause(Severity::Error, subject, "Unschedulable", summary)];
        for reason in &reasons {
            let message = match reason.nodes.as_slice() {
                [] => reason.message.clone(),
                nodes => format!("{}: {}", format_names(nodes), reason.message),
            };
            let first = reason.nodes.first().map_or("NAME", String::as_str);
            causes.push(
                cause(Severity::Error, subject, "NodesDoNotFit", message)
                    .hint(scheduling_hint(&reason.message, first)),
            );
        }
        causes
    }

    /// Names the pods that are being preempted for this pod, and counts those of other namespaces.
    fn preemption_cause(&self, subject: &str, pod: &Pod, node: &str) -> Cause {
        let meta = pod.metadata.clone().unwrap_or_default();
        let own = [
            format!("{}/{} ", meta.namespace, meta.name),
            format!("pod {} ", meta.uid),
        ];
        let ends_for_it = |other: &Pod| {
            let conditions = other.status.as_ref().map_or(&[][..], |status| &status.conditions);
            let preempted = preemption_condition(conditions);
            preempted.is_some_and(|condition| own.iter().any(|name| condition.message.starts_with(name)))
        };
        let ending = self.state.pods_on(node).filter(ends_for_it);
        let (local, foreign): (Vec<_>, Vec<_>) = ending
            .filter_map(|pod| pod.metadata)
            .partition(|it| it.namespace == meta.namespace);
        let mut ending = Vec::from_iter(local.into_iter().map(|it| it.name));
        if !foreign.is_empty() {
            ending.insert(0, format!("{} in other namespaces", foreign.len()));
        }
        let message = match ending.as_slice() {
            [] => format!(
                "no node had capacity; lower-priority pods on {node} were preempted, and it is about to be scheduled there"
            ),
            ending => format!(
                "no node has capacity; lower-priority pods on {node} are being preempted: {}",
                format_names(ending)
            ),
        };
        let hint = "with preemptionPolicy: Never in its priority class it would wait instead";
        cause(Severity::Waiting, subject, "Preempting", message).hint(hint)
    }

    /// Returns the problems of the pod's node.
    fn node_problems(&self, name: &str) -> Vec<Cause> {
        if name.is_empty() {
            return Vec::new();
        }
        match self.state.get(&object::make_key(Kind::Node, "", name)) {
            None => vec![cause(
                Severity::Error,
                &format!("node/{name}"),
                "NodeGone",
                "the node of this pod was deleted",
            )],
            Some(node) => {
                let mut causes =
                    object::of::<Node>(&node).map_or_else(Vec::new, |node| self.diagnose_node(node));
                causes.retain(|cause| cause.reason != "Cordoned"); // a cordon does not affect running pods
                // The other faults of a host concern only some pods, whose own status reports the failure.
                causes.retain(|cause| {
                    cause.reason == node_problems::RUNTIME_UNAVAILABLE
                        || !node_problems::ALL.contains(&cause.reason.as_str())
                });
                causes
            }
        }
    }

    fn diagnose_container(
        &self,
        subject: &str,
        container: &ContainerStatus,
        init: bool,
        ended: bool,
    ) -> Option<Cause> {
        let name = &container.name;
        let what = if init { "init container" } else { "container" };
        let state = container.state.as_ref()?;
        let last = container
            .last_state
            .as_ref()
            .and_then(|last| last.terminated.as_ref());
        if let Some(waiting) = &state.waiting {
            // The node's message has the absolute retry time, for readers of the object. The remaining time replaces it.
            let described = match waiting.message.split_once("; next try at ") {
                Some((described, _)) if waiting.next_try_at.is_some() => described,
                _ => &waiting.message,
            };
            let mut message = format!("{what} {name}: {}", non_empty_or(described, "waits"));
            if let Some(last) = last {
                message.push_str(&format!("; last time: {}", termination_summary(last)));
            }
            if let Some(next) = &waiting.next_try_at {
                let left = millis(Some(next)).saturating_sub(self.now_ms);
                message.push_str(&format!("; next try in {}", format_duration(left)));
            }
            let severity = match waiting.reason.as_str() {
                "" | "ContainerCreating" | "PodInitializing" | "Pulling" | "RestartingAllContainers" => {
                    Severity::Waiting
                }
                _ => Severity::Error,
            };
            let reason = non_empty_or(&waiting.reason, "Waiting");
            return Some(
                cause(severity, subject, reason, message).hint(waiting_hint(waiting, subject, name)),
            );
        }
        if let Some(terminated) = &state.terminated {
            if terminated.exit_code == 0 && terminated.signal == 0 {
                return None;
            }
            let message = format!("{what} {name} ended: {}", termination_summary(terminated));
            let hint = match terminated.reason.as_str() {
                "OOMKilled" => "raise its memory limit, or reduce its memory use".to_owned(),
                _ => format!("`ctl logs {} -c {name}` shows its output", pod_name(subject)),
            };
            return Some(
                cause(
                    Severity::Error,
                    subject,
                    non_empty_or(&terminated.reason, "Error"),
                    message,
                )
                .hint(hint),
            );
        }
        state.running.as_ref()?;
        if !container.ready && !init && !ended {
            let started = container.started != Some(false);
            let (reason, text) = match started {
                true => (
                    "NotReady",
                    "runs and is not ready: its readiness probe has not succeeded",
                ),
                false => ("NotStarted", "runs, and its startup probe has not succeeded yet"),
            };
            return Some(cause(
                Severity::Waiting,
                subject,
                reason,
                format!("{what} {name} {text}"),
            ));
        }
        let restarts = container.restart_count;
        last.filter(|_| restarts > 0).map(|last| {
            let message = format!(
                "{what} {name} was restarted {restarts} times, the last time {} ago: {}",
                self.ago(last.finished_at.as_ref()),
                termination_summary(last)
            );
            cause(Severity::Info, subject, "Restarted", message)
        })
    }

    /// Returns recent warning events that no reason mentions yet, such as failed probes and missing volumes.
    fn warnings(&self, subject: &str, uid: &str, found: &[Cause]) -> Vec<Cause> {
        let recent = |event: &Event| {
            let last = millis(event.last_timestamp.as_ref());
            event.r#type == "Warning" && self.now_ms.saturating_sub(last) <= RECENT_MS
        };
        let mut events = (self.events)(uid);
        events.retain(|event| {
            recent(event) && !found.iter().any(|cause| cause.message.contains(&event.message))
        });
        events.reverse();
        let shown = events.into_iter().take(WARNINGS_MAX).map(|event| {
            let times = match event.count {
                ..=1 => String::new(),
                count => format!(" ({count} times)"),
            };
            let ago = self.ago(event.last_timestamp.as_ref());
            let message = format!("{}{times}, {ago} ago", event.message);
            cause(
                Severity::Info,
                subject,
                non_empty_or(&event.reason, "Warning"),
                message,
            )
        });
        shown.collect()
    }
}

/// Returns the name in the form that `ctl logs` accepts.
fn pod_name(subject: &str) -> &str {
    subject.strip_prefix("pod/").unwrap_or(subject)
}

fn scheduling_hint(message: &str, node: &str) -> String {
    if message.starts_with("lack memory") || message.starts_with("lack cpu") {
        "lower resources.requests, remove other pods, or add a node".to_owned()
    } else if message.starts_with("without the CSI driver") || message.starts_with("with an earlier mount") {
        format!("check that the driver's node plugin is running on {node}")
    } else if message.starts_with("node(s) did not have enough free storage") {
        "`ctl get csistoragecapacities -A` shows the capacity that the driver reports".to_owned()
    } else if message.starts_with("at the max volume count") {
        "remove other pods with volumes of this driver, or add a node".to_owned()
    } else if message.starts_with("cordoned") {
        format!("`ctl uncordon {node}` makes it schedulable again")
    } else if message.starts_with("not ready") {
        format!("`ctl why node/{node}` shows the details")
    } else if let Some(label) = message.strip_prefix("without the label ") {
        // These labels describe the machine, and users cannot set them.
        match ["kubernetes.io/", "beta.kubernetes.io/"]
            .iter()
            .any(|own| label.starts_with(own))
        {
            true => "change spec.nodeSelector, or add such a node".to_owned(),
            false => {
                format!("`ctl label node/{node} {label}` gives it the label; or change spec.nodeSelector")
            }
        }
    } else if message.starts_with("outside of nodeAffinity") {
        "`ctl label node/NAME KEY=VALUE` gives a node a label; or change spec.affinity.nodeAffinity"
            .to_owned()
    } else if message.contains("podAntiAffinity") {
        "add a node, or move optional terms to preferredDuringSchedulingIgnoredDuringExecution".to_owned()
    } else if message.contains("than maxSkew") {
        "free capacity in the domain with the fewest pods, or set `whenUnsatisfiable: ScheduleAnyway`"
            .to_owned()
    } else if message.starts_with("with host port") {
        "another pod uses the port: remove or change hostPort, or add a node".to_owned()
    } else if message.starts_with("no node has joined") {
        "`ctl token create` creates a token for `bulkhead-agent join`".to_owned()
    } else if message.starts_with("pvc/") && message.contains("it does not exist") {
        "apply the claim, or correct its name in the pod".to_owned()
    } else if message.starts_with("full of pods") {
        "add a node".to_owned()
    } else {
        String::new()
    }
}

fn waiting_hint(waiting: &ContainerStateWaiting, subject: &str, container: &str) -> String {
    let pod = pod_name(subject);
    match waiting.reason.as_str() {
        "ErrImagePull" | "ImagePullBackOff" | "InvalidImageName" | "ImageInspectError" => {
            "check the image's name and the registry; `ctl image import` loads one without a registry"
                .to_owned()
        }
        "ErrImageNeverPull" => {
            "imagePullPolicy is Never: load it with `ctl image import`, or change the policy".to_owned()
        }
        "CrashLoopBackOff" => {
            format!(
                "`ctl logs {pod} -c {container} --previous` and `ctl describe {subject}` show its last output and termination message"
            )
        }
        "PostStartHookError" => {
            format!("correct its lifecycle.postStart; `ctl logs {pod} -c {container}` shows its output")
        }
        "CreateContainerConfigError" => config_hint(&waiting.message).to_owned(),
        _ => String::new(),
    }
}

/// Chooses the hint for a `CreateContainerConfigError` by the agent's message. Messages that already include the next step get none.
fn config_hint(message: &str) -> &'static str {
    let is_missing = |kind: &str| message.starts_with(kind) && message.ends_with("\" not found");
    if is_missing("configmap \"") {
        "create the ConfigMap in the pod's namespace, or correct its name"
    } else if is_missing("secret \"") {
        "create the Secret in the pod's namespace, or correct its name"
    } else if message.starts_with("couldn't find key") || message.contains("references non-existent key") {
        "add the key to that object, correct the key's name, or set optional: true"
    } else if message.starts_with("fileKeyRef ") {
        "an init container must write the variable to that file as NAME='value'"
    } else if message.contains("runAsNonRoot") {
        "set securityContext.runAsUser to a user other than 0, or remove runAsNonRoot"
    } else if message.starts_with("no command specified") {
        "set command in the container"
    } else if message.contains("seccomp profile") {
        "install a valid profile at that path on the node, or use the type RuntimeDefault"
    } else if message.contains("no AppArmor") {
        "remove appArmorProfile, or schedule the pod on a node with AppArmor"
    } else if message.starts_with("hostPath type check failed") {
        "create the path on the node, or correct hostPath.type"
    } else {
        ""
    }
}

/// Returns the condition that marks a preempted pod.
fn preemption_condition(conditions: &[Condition]) -> Option<&Condition> {
    condition(conditions, "DisruptionTarget").filter(|it| it.reason == "PreemptionByScheduler")
}

#[cfg(test)]
mod tests {
    use super::config_hint;

    #[test]
    fn the_hint_for_a_container_config_error_matches_its_cause() {
        for (message, expected) in [
            ("configmap \"settings\" not found", "ConfigMap"),
            ("secret \"login\" not found", "Secret"),
            ("couldn't find key user in Secret default/login", "add the key"),
            (
                "container has runAsNonRoot and image will run as root",
                "runAsUser",
            ),
            (
                "failed to read the seccomp profile /a: not found",
                "RuntimeDefault",
            ),
        ] {
            assert!(config_hint(message).contains(expected), "{message}");
        }
        assert_eq!(config_hint("the image's user is not to be found"), "");
    }
}
