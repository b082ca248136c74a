//! Diagnoses Deployments, ReplicaSets and DaemonSets from their status and their pods.

use model::Kind;
use model::object::{self, FOREGROUND};
use model::rules::Progress;
use proto::v1::{Condition, DaemonSet, Deployment, DeploymentStatus, Object, Pod, ReplicaSet};

use crate::{Cause, Diagnoser, Severity, cause, condition, is_condition_true, non_empty_or};

/// The maximum number of pods inspected. Pods of one revision tend to fail for the same reason.
const PODS_MAX: usize = 200;
/// The maximum number of pod reasons reported.
pub(crate) const CAUSES_MAX: usize = 20;

impl Diagnoser<'_> {
    pub(crate) fn diagnose_deployment(&self, deployment: &Deployment) -> Vec<Cause> {
        let meta = deployment.metadata.clone().unwrap_or_default();
        let spec = deployment.spec.clone().unwrap_or_default();
        let none = DeploymentStatus::default();
        let status = deployment.status.as_ref().unwrap_or(&none);
        let subject = format!("deployment/{}", meta.name);
        let wanted = spec.replicas.unwrap_or(1);
        let mut causes = waiting_for_dependents(&subject, &object::from(deployment.clone()), self);
        if spec.paused {
            causes.push(
                cause(
                    Severity::Waiting,
                    &subject,
                    "Paused",
                    "it is paused: template changes are not rolled out",
                )
                .hint("apply it with spec.paused false"),
            );
        }
        if status.observed_generation < meta.generation && meta.deletion_timestamp.is_none() {
            causes.push(
                cause(
                    Severity::Waiting,
                    &subject,
                    "NotObserved",
                    "its latest change has not been reconciled yet",
                )
                .hint("`ctl cluster members` shows whether there is a leader"),
            );
        }
        if let Some(progressing) = condition(&status.conditions, "Progressing")
            && progressing.status == "False"
        {
            causes.push(
                cause(
                    Severity::Error,
                    &subject,
                    non_empty_or(&progressing.reason, "NotProgressing"),
                    progressing.message.clone(),
                )
                .hint(format!(
                    "`ctl rollout undo {subject}` rolls back to the previous revision"
                )),
            );
        }
        let short = status.available_replicas < wanted;
        let rolling = status.updated_replicas < wanted || status.replicas > status.updated_replicas;
        if short || rolling {
            let available = condition(&status.conditions, "Available");
            let severity = match available {
                Some(available) if available.status == "False" => Severity::Error,
                _ => Severity::Waiting,
            };
            let reason = if short { "Unavailable" } else { "RollingOut" };
            let message = format!(
                "{} of {wanted} pods are available, {} of the newest revision, {} in all",
                status.available_replicas, status.updated_replicas, status.replicas
            );
            causes.push(cause(severity, &subject, reason, message));
        }
        let sets: Vec<Object> = self.state.owned_by(&meta.uid).collect();
        causes.extend(sets.iter().filter_map(|set| self.replica_failure(set)));
        let pods = sets
            .iter()
            .flat_map(|set| self.state.owned_by(&object::meta(set).uid));
        causes.extend(self.unready_pod_causes(pods.filter_map(object::into::<Pod>)));
        causes
    }

    /// Diagnoses a ReplicaSet, or an equivalent kind converted to one.
    pub(crate) fn diagnose_replica_set(&self, kind: Kind, set: &ReplicaSet) -> Vec<Cause> {
        let meta = set.metadata.clone().unwrap_or_default();
        let subject = format!("{}/{}", kind.singular(), meta.name);
        let wanted = set.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1);
        let status = set.status.clone().unwrap_or_default();
        let mut causes = waiting_for_dependents(&subject, &object::from(set.clone()), self);
        let whole = object::from(set.clone());
        causes.extend(self.with_quota_usage(replica_failure_cause(&subject, &status.conditions), &whole));
        if status.available_replicas < wanted {
            let message = format!("{} of {wanted} pods are available", status.available_replicas);
            causes.push(cause(Severity::Waiting, &subject, "Unavailable", message));
        }
        let pods = self.state.owned_by(&meta.uid);
        causes.extend(self.unready_pod_causes(pods.filter_map(object::into::<Pod>)));
        causes
    }

    /// Diagnoses a kind without specific rules from its reported progress and the pods it owns.
    pub(crate) fn generic_causes(&self, object: &Object) -> Vec<Cause> {
        let subject = object::display(object);
        let mut causes = waiting_for_dependents(&subject, object, self);
        causes.extend(match object::progress(object, self.now_ms / 1000) {
            Progress::Reached => None,
            Progress::Waiting(how) => Some(cause(Severity::Waiting, &subject, "Waiting", how)),
            Progress::Failed(why) => Some(cause(Severity::Error, &subject, "Failed", why)),
        });
        let pods = self.state.owned_by(&object::meta(object).uid);
        causes.extend(self.unready_pod_causes(pods.filter_map(object::into::<Pod>)));
        causes
    }

    pub(crate) fn diagnose_daemon_set(&self, set: &DaemonSet) -> Vec<Cause> {
        let meta = set.metadata.clone().unwrap_or_default();
        let subject = format!("daemonset/{}", meta.name);
        let status = set.status.clone().unwrap_or_default();
        let mut causes = waiting_for_dependents(&subject, &object::from(set.clone()), self);
        causes.extend(replica_failure_cause(&subject, &status.conditions));
        let wanted = status.desired_number_scheduled;
        let strategy = set.spec.as_ref().and_then(|spec| spec.update_strategy.as_ref());
        let on_delete = strategy.is_some_and(|strategy| strategy.r#type == "OnDelete");
        if status.observed_generation < meta.generation && meta.deletion_timestamp.is_none() {
            let message = "its latest change has not been reconciled yet";
            causes.push(
                cause(Severity::Waiting, &subject, "NotObserved", message)
                    .hint("`ctl cluster members` shows whether there is a leader"),
            );
        } else if wanted == 0 {
            let message = "no node matches the node selector, affinity and tolerations of its pods";
            causes.push(cause(Severity::Info, &subject, "NoNode", message).hint(
                "`ctl get nodes --show-labels` shows the nodes' labels, `ctl describe nodes` their taints",
            ));
        }
        if status.number_available < wanted {
            let message = format!(
                "{} of {wanted} nodes have an available pod",
                status.number_available
            );
            causes.push(cause(Severity::Waiting, &subject, "Unavailable", message));
        }
        if status.updated_number_scheduled < wanted {
            let message = format!(
                "{} of {wanted} nodes have a pod of the newest template",
                status.updated_number_scheduled
            );
            let outdated = match on_delete {
                true => cause(Severity::Info, &subject, "OnDelete", message)
                    .hint("its updateStrategy is OnDelete: each old pod stays until it is deleted"),
                false => cause(Severity::Waiting, &subject, "RollingOut", message),
            };
            causes.push(outdated);
        }
        let pods = self.state.owned_by(&meta.uid);
        causes.extend(self.unready_pod_causes(pods.filter_map(object::into::<Pod>)));
        causes
    }

    /// Why a ReplicaSet's pods can't be created.
    fn replica_failure(&self, set: &Object) -> Option<Cause> {
        let failed = replica_failure_cause(&object::display(set), object::conditions(set));
        self.with_quota_usage(failed, set)
    }

    /// Replaces the condition's static message with the current quota usage, if a quota is the cause.
    fn with_quota_usage(&self, failed: Option<Cause>, maker: &Object) -> Option<Cause> {
        let mut failed = failed?;
        if let Some(now) = self.state.pod_creation_blocker(maker) {
            failed.message = now;
        }
        Some(failed)
    }

    /// Returns the reasons of unready pods, deduplicated and with the number of affected pods.
    pub(crate) fn unready_pod_causes(&self, pods: impl Iterator<Item = Pod>) -> Vec<Cause> {
        let mut findings: Vec<(Cause, usize)> = Vec::new();
        let ready = |pod: &Pod| {
            let conditions = pod.status.as_ref().map_or(&[][..], |status| &status.conditions);
            let isolated = condition(conditions, "Isolated").is_none_or(|it| it.status != "False");
            is_condition_true(conditions, "Ready") && isolated
        };
        for pod in pods.filter(|pod| !ready(pod)).take(PODS_MAX) {
            for cause in self.diagnose_pod(&pod) {
                if cause.severity == Severity::Info {
                    continue;
                }
                let same = findings
                    .iter_mut()
                    .find(|(there, _)| there.reason == cause.reason && there.message == cause.message);
                match same {
                    Some((there, more)) if there.subject != cause.subject => *more += 1,
                    Some(_) => {}
                    None => findings.push((cause, 0)),
                }
            }
        }
        let mut causes: Vec<Cause> = findings
            .into_iter()
            .map(|(mut cause, more)| {
                if more > 0 {
                    cause.message.push_str(&format!(" (and {more} more pods)"));
                }
                cause
            })
            .collect();
        causes.sort_by_key(|cause| cause.severity);
        causes.truncate(CAUSES_MAX);
        causes
    }
}

fn replica_failure_cause(subject: &str, conditions: &[Condition]) -> Option<Cause> {
    let failed = condition(conditions, "ReplicaFailure").filter(|it| it.status == "True")?;
    let reason = non_empty_or(&failed.reason, "ReplicaFailure");
    Some(cause(Severity::Error, subject, reason, failed.message.clone()))
}

/// Reports an owner whose deletion is waiting for its dependents.
pub(crate) fn waiting_for_dependents(subject: &str, object: &Object, diagnoser: &Diagnoser) -> Vec<Cause> {
    let meta = object::meta(object);
    let Some(asked) = &meta.deletion_timestamp else {
        return Vec::new();
    };
    let kept = &meta.finalizers;
    if !kept.is_empty() && kept.iter().all(|finalizer| finalizer != FOREGROUND) {
        return Vec::new(); // background deletion: the dependents are deleted after the owner
    }
    let mut message = format!("deletion was requested {} ago", diagnoser.ago(Some(asked)));
    if let Some(dependents) = diagnoser.describe_dependents(object) {
        message.push_str(&format!("; it waits for {dependents}"));
    }
    vec![cause(Severity::Waiting, subject, "Terminating", message)]
}
