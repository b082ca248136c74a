//! `ctl why`: explains why an object is not in its desired state, with the most severe reason first and a hint for each. Performs no I/O.

mod acme;
mod admission;
mod autoscaler;
mod certificate;
mod config_rollout;
mod cron_job;
mod csi;
mod deletion;
mod disruption_budget;
mod gateway;
mod ingress;
mod ingress_backend;
mod ingress_filters;
pub mod isolation;
mod job;
mod load_balancer;
mod namespace;
mod network_policy;
mod node;
mod node_certificate;
mod other_controllers;
mod platform;
mod pod;
mod quota;
mod rollout;
mod service;
mod stateful_set;
mod storage;
mod webhook;
mod workload;

use model::Kind;
use model::kinds::replication_controller::as_replica_set;
use model::object::{self, FOREGROUND};
use model::suggestion::in_namespace;
use proto::Timestamp;
use proto::v1::object::Object as Any;
use proto::v1::{Condition, ContainerStateTerminated, Event, Object};
use rpc::v1::Reason;
use state::State;
use state::record::millis;

/// The severity of a reason. Responses are sorted in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Severity {
    /// The problem needs intervention.
    Error,
    /// An operation is in progress.
    Waiting,
    /// No action is needed.
    Info,
}

impl Severity {
    fn as_str(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Waiting => "waiting",
            Self::Info => "info",
        }
    }
}

/// The inputs of a diagnosis.
pub struct Diagnoser<'a> {
    /// The replicated state.
    pub state: &'a State,
    /// Returns the events about the object with a UID, oldest first.
    pub events: &'a dyn Fn(&str) -> Vec<Event>,
    /// The current time, in milliseconds since 1970.
    pub now_ms: i64,
}

/// A reason, before conversion to its API form.
#[derive(Clone, Debug)]
struct Cause {
    severity: Severity,
    subject: String,
    reason: String,
    message: String,
    hint: String,
}

fn cause(severity: Severity, subject: &str, reason: &str, message: impl Into<String>) -> Cause {
    Cause {
        severity,
        subject: subject.to_owned(),
        reason: reason.to_owned(),
        message: message.into(),
        hint: String::new(),
    }
}

impl Cause {
    fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = hint.into();
        self
    }
}

impl Diagnoser<'_> {
    /// Returns at least one reason. A healthy object gets the reason `Fine`.
    pub fn reasons(&self, object: &Object) -> Vec<Reason> {
        let mut causes = self.causes(object);
        self.explain_webhooks(object, &mut causes);
        let certificates = self.automatic_certificates(object);
        if causes.is_empty() && certificates.iter().all(|it| it.severity == Severity::Info) {
            let subject = object::display(object);
            causes.push(cause(Severity::Info, &subject, "Fine", healthy_message(object)));
        }
        causes.extend(certificates);
        causes.iter_mut().for_each(admission::add_pod_security_hint);
        causes.extend(self.selecting_policies(object));
        causes.extend(self.contested_hosts(object));
        causes.sort_by_key(|cause| cause.severity); // a stable sort keeps the order within each severity
        let namespace = &object::meta(object).namespace;
        let converted = causes.into_iter().map(|cause| Reason {
            severity: cause.severity.as_str().to_owned(),
            subject: cause.subject,
            reason: cause.reason,
            message: in_namespace(&cause.message, namespace),
            hint: in_namespace(&cause.hint, namespace),
            finding: None,
        });
        converted.collect()
    }

    fn causes(&self, object: &Object) -> Vec<Cause> {
        let mut causes = match &object.object {
            Some(Any::Pod(pod)) => self.diagnose_pod(pod),
            Some(Any::Deployment(deployment)) => self.diagnose_deployment(deployment),
            Some(Any::ReplicaSet(set)) => self.diagnose_replica_set(Kind::ReplicaSet, set),
            Some(Any::ReplicationController(it)) => {
                self.diagnose_replica_set(Kind::ReplicationController, &as_replica_set(it))
            }
            Some(Any::Job(job)) => self.diagnose_job(job),
            Some(Any::CronJob(cron)) => self.diagnose_cron_job(cron),
            Some(Any::StatefulSet(set)) => self.diagnose_stateful_set(set),
            Some(Any::DaemonSet(set)) => self.diagnose_daemon_set(set),
            Some(Any::Node(node)) => {
                let causes = self
                    .node_certificate(node)
                    .into_iter()
                    .chain(self.diagnose_node(node));
                let causes = causes.chain(self.oversized_volumes(node));
                let causes = causes.chain(self.orphaned_volumes(node));
                causes.chain(self.blocked_evictions(node)).collect()
            }
            Some(Any::Service(service)) => self.diagnose_service(service),
            Some(Any::Ingress(ingress)) => self
                .blocked_ingress(ingress)
                .unwrap_or_else(|| self.diagnose_ingress(ingress)),
            Some(Any::AcmeCertificate(it)) => vec![self.diagnose_automatic_certificate(it)],
            Some(Any::PersistentVolumeClaim(claim)) => self.diagnose_claim(claim),
            Some(Any::PersistentVolume(volume)) => self.diagnose_volume(volume),
            Some(Any::VolumeAttachment(it)) => self.diagnose_attachment(&object::display(object), it),
            Some(Any::PodDisruptionBudget(budget)) => self.diagnose_disruption_budget(budget),
            Some(Any::ResourceQuota(quota)) => self.diagnose_quota(quota),
            Some(Any::HorizontalPodAutoscaler(autoscaler)) => self.diagnose_autoscaler(autoscaler),
            Some(Any::Namespace(namespace)) => self.diagnose_namespace(namespace),
            _ => self
                .diagnose_gateway_api(object)
                .unwrap_or_else(|| self.generic_causes(object)),
        };
        causes.extend(config_rollout::causes(object));
        rollout::explain(object, &mut causes, self.now_ms);
        causes.extend(self.denied_deletions(object));
        causes.extend(self.blocked_by_finalizers(object));
        causes.extend(self.terminating_namespace(object));
        causes
    }

    /// Reports a deletion that is blocked by finalizers.
    fn blocked_by_finalizers(&self, object: &Object) -> Option<Cause> {
        let meta = object::meta(object);
        let requested_at = meta.deletion_timestamp.as_ref()?;
        let kind = object::kind(object);
        if kind == Kind::VolumeAttributesClass && self.state.attributes_class_user(&meta.name).is_some() {
            let message = "it is deleted once no claim or volume uses it".to_owned();
            return Some(cause(
                Severity::Waiting,
                &object::display(object),
                "InUse",
                message,
            ));
        }
        let finalizers = self.state.foreign_finalizers(kind, &meta.finalizers);
        let finalizers = finalizers.iter().map(String::as_str);
        let others: Vec<&str> = finalizers.filter(|finalizer| *finalizer != FOREGROUND).collect();
        if others.is_empty() {
            return None;
        }
        let message = format!(
            "deletion was requested {} ago; it waits until {} is removed from metadata.finalizers",
            self.ago(Some(requested_at)),
            others.join(" and ")
        );
        Some(cause(
            Severity::Waiting,
            &object::display(object),
            "Terminating",
            message,
        ))
    }

    /// Reports that the object's namespace is being deleted.
    fn terminating_namespace(&self, object: &Object) -> Option<Cause> {
        if !object::try_kind(object)?.namespaced() {
            return None;
        }
        let namespace = &object::meta(object).namespace;
        let key = object::make_key(Kind::Namespace, "", namespace);
        let namespace = self.state.get(&key)?;
        object::meta(&namespace).deletion_timestamp.as_ref()?;
        let subject = object::display(&namespace);
        let message = "the namespace is being deleted, and with it everything in it";
        Some(cause(Severity::Waiting, &subject, "Terminating", message))
    }

    /// Formats the time elapsed since `time`, for example `3m`.
    fn ago(&self, time: Option<&Timestamp>) -> String {
        format_duration(self.now_ms.saturating_sub(millis(time)))
    }
}

fn healthy_message(object: &Object) -> String {
    match &object.object {
        Some(Any::Pod(pod)) => {
            let phase = pod.status.as_ref().map_or("", |status| status.phase.as_str());
            format!("nothing is wrong: the pod is {phase}")
        }
        Some(
            Any::Deployment(_) | Any::ReplicaSet(_) | Any::StatefulSet(_) | Any::ReplicationController(_),
        ) => "nothing is wrong: all desired pods are ready".to_owned(),
        Some(Any::Job(_)) => "nothing is wrong: the job is complete, or its pods are running".to_owned(),
        Some(Any::DaemonSet(_)) => "nothing is wrong: every eligible node has a pod".to_owned(),
        Some(Any::Node(_)) => "nothing is wrong: the node is ready and schedulable".to_owned(),
        Some(Any::Service(_)) => "nothing is wrong: the service has ready endpoints".to_owned(),
        Some(Any::Ingress(_)) => "nothing is wrong: the ingress routes requests to its pods".to_owned(),
        _ => "nothing is wrong".to_owned(),
    }
}

/// Finds a condition by type.
fn condition<'a>(conditions: &'a [Condition], name: &str) -> Option<&'a Condition> {
    conditions.iter().find(|condition| condition.r#type == name)
}

fn is_condition_true(conditions: &[Condition], name: &str) -> bool {
    condition(conditions, name).is_some_and(|condition| condition.status == "True")
}

/// Returns `given`, or `otherwise` if it is empty.
fn non_empty_or<'a>(given: &'a str, otherwise: &'a str) -> &'a str {
    if given.is_empty() { otherwise } else { given }
}

/// Formats a duration in the largest unit that gives at least 2: `45s`, `3m`, `2h`, `5d`.
fn format_duration(millis: i64) -> String {
    let seconds = (millis / 1000).max(0);
    match seconds {
        0..120 => format!("{seconds}s"),
        120..7_200 => format!("{}m", seconds / 60),
        7_200..172_800 => format!("{}h", seconds / 3_600),
        _ => format!("{}d", seconds / 86_400),
    }
}

/// Summarizes how a container terminated.
fn termination_summary(ended: &ContainerStateTerminated) -> String {
    let reason = non_empty_or(&ended.reason, "Error");
    let mut text = match ended.signal {
        0 => format!("{reason} (exit code {})", ended.exit_code),
        signal => format!("{reason} (signal {signal})"),
    };
    if !ended.oom_victim.is_empty() {
        text.push_str(&format!(", the kernel killed {}", ended.oom_victim));
    }
    if let Some(peak) = &ended.memory_peak {
        text.push_str(&format!(", at most {} of memory used", peak.text));
    }
    let message = ended.message.trim();
    if !message.is_empty() {
        text.push_str(": ");
        text.push_str(message);
    }
    text
}

/// Lists the first five names and counts the rest, as in `n1, n2, n3, n4, n5 and 4 more`.
fn format_names(all: &[String]) -> String {
    const SHOWN: usize = 5;
    let shown = all.get(..SHOWN.min(all.len())).unwrap_or_default().join(", ");
    match all.len().saturating_sub(SHOWN) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

#[cfg(test)]
mod tests;
