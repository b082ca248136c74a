//! The canary phase: the canary's size, its judgement and its promotion.

use model::Kind;
use model::display::age::format_duration;
use model::kinds::service::pod_port;
use model::rollout::Phase;
use proto::Feature;
use proto::v1::{CanaryStatus, CanaryTraffic, PodTemplateSpec, Service, ServicePort, ServiceSpec};
use state::fields::conditions;
use state::record::{millis, timestamp};

use super::{Rollout, start_timer};
use crate::rollout::error_rate::{Verdict, describe_traffic, judge_canary};
use crate::rollout::pods::{Finding, is_unschedulable, revision_pods};

/// How long the promotion of a silent canary is postponed, and the least time before a hanging one is aborted. The proxy's default
/// read timeout is 60 seconds.
const SILENCE_WAIT_MS: i64 = 70_000;
/// The duration of a canary that only rotates Secrets, if the workload sets none. No user expects to promote a renewed certificate.
const ROTATION_CANARY_SECONDS: i64 = 30;

impl Rollout<'_> {
    pub(super) fn run_canary(&mut self) {
        let Some(size) = self.seen.policy.canary else {
            return self.promote("because its annotation was removed");
        };
        let (now, duration) = (self.now(), self.canary_seconds());
        let replicas = size.resolve(self.seen.desired).min(self.seen.covered);
        let available = self.target().available.min(replicas);
        let is_running = !self.seen.is_paused && replicas > 0;
        let is_available = is_running && available == replicas;
        let lacks_capacity = !is_available && self.lacks_capacity();
        let canary = self.status.canary.get_or_insert_default();
        // The flag stays set, or the stable revision would compete for the freed capacity again.
        canary.replaces_stable_pods |= lacks_capacity;
        (canary.replicas, canary.available_replicas) = (replicas, available);
        let since = is_available.then(|| start_timer(&mut canary.available_since, now));
        let promote_at = since
            .zip(duration)
            .map(|(since, seconds)| since.saturating_add(seconds * 1000));
        (canary.available_since, canary.promote_at) = (since.map(timestamp), promote_at.map(timestamp));
        if !is_running || is_available {
            self.status.timer_start = None;
        }
        if !is_running || self.check_crash_loops() {
            return;
        }
        let traffic = self.status.canary.and_then(|it| it.traffic).unwrap_or_default();
        let is_overdue_by = |wait: i64| promote_at.is_some_and(|time| time.saturating_add(wait) <= now);
        let deadline = self.seen.deadline_seconds.saturating_mul(1000);
        match judge_canary(&traffic) {
            Verdict::Worse => self.fail_with_errors(&traffic),
            _ if !is_available => self.check_deadline(),
            Verdict::Suspect if is_overdue_by(deadline) => self.fail_with_errors(&traffic),
            Verdict::Silent if is_overdue_by(SILENCE_WAIT_MS) => match self.find_lost_service_port() {
                Some(finding) => self.fail("ErrorRate", finding),
                None => self.promote("after its duration, although it received no request"),
            },
            Verdict::Hanging if is_overdue_by(deadline.max(SILENCE_WAIT_MS)) => {
                self.fail_with_errors(&traffic)
            }
            Verdict::Acceptable if is_overdue_by(0) => self.promote("after its duration"),
            Verdict::Suspect
            | Verdict::Silent
            | Verdict::Stalled
            | Verdict::Hanging
            | Verdict::Acceptable => {}
        }
    }

    /// Finds a Service port that routes to the stable pods but not to the canary. After a promotion, it would have no endpoints.
    fn find_lost_service_port(&self) -> Option<Finding> {
        let stable = self.template(&self.status.stable_revision)?;
        let mut services =
            self.seen
                .state
                .entries(Kind::Service, Some(self.seen.subject.key.namespace()), None);
        services.find_map(|(key, record)| {
            let spec = record.typed::<Service>()?.spec.as_ref()?;
            let lost = spec.ports.iter().find(|port| routes_to(spec, port, &stable) && !routes_to(spec, port, self.seen.template))?;
            let message = format!(
                "the canary received no request, and port {} of service/{} routes only to the stable pods: check the new labels and port names",
                lost.port, key.name()
            );
            Some(Finding { message, ..Finding::default() })
        })
    }

    fn canary_seconds(&self) -> Option<i64> {
        self.seen
            .policy
            .canary_seconds
            .or_else(|| self.is_rotation().then_some(ROTATION_CANARY_SECONDS))
    }

    pub(super) fn promote(&mut self, cause: &str) {
        self.enter(Phase::Progressing);
        let message = format!(
            "Promoted the canary of revision {} {cause}",
            self.status.revision_number
        );
        self.record("CanaryPromoted", message);
    }

    fn fail_with_errors(&mut self, traffic: &CanaryTraffic) {
        let mut pods = revision_pods(self.seen.state, self.seen.subject.key, self.seen.revision);
        let ready = pods.find(|(_, pod)| pod.status.ready);
        let finding = Finding {
            pod: ready.map_or("", |(key, _)| key.name()).to_owned(),
            container: String::new(),
            message: describe_traffic(traffic),
        };
        self.fail("ErrorRate", finding);
    }

    pub(super) fn describe_canary(&self, canary: CanaryStatus) -> String {
        let is_overdue = canary
            .promote_at
            .is_some_and(|time| millis(Some(&time)) <= self.now());
        let verdict = judge_canary(&canary.traffic.unwrap_or_default());
        let promotion = match self.canary_seconds() {
            _ if is_overdue && matches!(verdict, Verdict::Stalled | Verdict::Hanging) => {
                format!(
                    "its promotion waits for unanswered requests; if they are long polls, run {}",
                    self.suggest("promote")
                )
            }
            _ if is_overdue => "its promotion is postponed until more of its requests succeed".to_owned(),
            Some(seconds) => format!("it is promoted after {}", format_duration(seconds)),
            None => format!("{} promotes it", self.suggest("promote")),
        };
        format!(
            "canary of revision {}: {} of {} pods are available; {promotion}",
            self.status.revision_number, canary.available_replicas, canary.replicas
        )
    }

    /// Whether the nodes or a quota have no capacity for a Deployment's additional pods.
    fn lacks_capacity(&self) -> bool {
        let seen = self.seen;
        let failure = conditions::get(seen.conditions, "ReplicaFailure");
        seen.subject.key.kind == Kind::Deployment
            && seen.state.supports(Feature::RolloutsInStatus)
            && (failure.is_some_and(|it| it.message.contains("exceeded quota"))
                || self
                    .unready_pods(seen.revision)
                    .any(|(_, pod)| is_unschedulable(pod)))
    }
}

/// Whether the pods of a template are endpoints of a Service port.
fn routes_to(service: &ServiceSpec, port: &ServicePort, template: &PodTemplateSpec) -> bool {
    let (Some(meta), Some(pod)) = (&template.metadata, &template.spec) else {
        return false;
    };
    !service.selector.is_empty()
        && service
            .selector
            .iter()
            .all(|(key, value)| meta.labels.get(key) == Some(value))
        && pod_port(port, pod) != 0
}
