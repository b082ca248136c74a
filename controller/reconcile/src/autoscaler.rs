//! The HorizontalPodAutoscaler: computes replica counts from resource usage, custom metrics and external metrics.
//!
//! Metrics are not replicated. The leader queries them every 15 seconds, and decides as a pure function of the state, the metrics and its
//! earlier recommendations. Those are kept only in its memory; a new leader starts from the current replica count.

mod adapter;
mod behavior;
mod metric;
mod recommendation;
mod review;
mod status;
mod target;

use std::collections::{BTreeMap, BTreeSet};

use model::Kind;
use model::kinds::horizontal_pod_autoscaler::MetricSource;
use proto::state::v1::{Operation, Precondition, Transaction, operation::Operation as Op};
use proto::v1::{
    Condition, CrossVersionObjectReference, Event, HorizontalPodAutoscaler, HorizontalPodAutoscalerSpec,
    HorizontalPodAutoscalerStatus, MetricStatus, ObjectMeta,
};
use state::State;
use state::event::EventSubject;
use state::fields::conditions;
use state::key::ObjectKey;
use state::record::timestamp;

pub use self::adapter::{MetricQuery, MetricValues, MetricsApi};
use self::behavior::{History, LimitedScale};
use self::recommendation::{MetricFailure, Recommendation};
pub use self::review::ScaleReview;
use self::status::needs_status_update;
use self::target::Target;
use crate::controllers::{expect_version, set_status, status_metadata};

/// In the message of a true `ScalingActive` condition, this precedes the failure of a metric while others are available.
pub const PARTIAL_FAILURE: &str = "; it does not scale down while a metric fails: ";
/// The shortest interval between status updates that change only the metrics.
const METRICS_UPDATE_MS: i64 = 60_000;

/// The resource usage of one container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ContainerUsage {
    /// The container's name.
    pub container: String,
    /// Microseconds of CPU time per second.
    pub cpu: u64,
    /// Memory, in bytes.
    pub memory: u64,
}

/// The usage of each pod's containers, by pod uid.
pub type PodUsages = BTreeMap<String, Vec<ContainerUsage>>;

/// The result of each query to an adapter. An error is the message for the `ScalingActive` condition.
pub type MetricResponses = BTreeMap<MetricQuery, Result<MetricValues, String>>;

/// The metrics that one evaluation of all autoscalers needs.
#[derive(Clone, Debug, Default)]
pub struct NeededMetrics {
    /// The uids of the pods whose CPU and memory usage is needed.
    pub pods: Vec<String>,
    /// The custom and external metrics.
    pub queries: Vec<MetricQuery>,
}

/// The values of the [`NeededMetrics`].
#[derive(Clone, Debug, Default)]
pub struct Measurements {
    /// The usage that the nodes have reported.
    pub usages: PodUsages,
    /// The responses of the adapters.
    pub responses: MetricResponses,
}

/// The in-memory state that the leader keeps for all autoscalers between evaluations.
#[derive(Clone, Debug, Default)]
pub struct Autoscalers {
    by_key: BTreeMap<ObjectKey, AutoscalerMemory>,
    /// Reviews that the leader has not taken yet.
    reviews: Vec<ScaleReview>,
}

#[derive(Clone, Debug, Default)]
struct AutoscalerMemory {
    uid: String,
    history: History,
    /// When its status was last written, in milliseconds since 1970.
    status_written_at: i64,
    /// Its scaling waits for admission webhooks and policies, so it is not evaluated.
    is_in_review: bool,
}

/// The scaling and status update for one autoscaler.
#[derive(Clone, Debug)]
pub struct Decision {
    /// The transaction to propose. Its preconditions require unchanged objects.
    pub transaction: Transaction,
    /// The events to record once it is applied.
    pub events: Vec<Event>,
    key: ObjectKey,
    /// The change of the replica count.
    change: i32,
}

/// The result of evaluating one autoscaler.
#[derive(Clone, Debug)]
struct Evaluation {
    current: i32,
    replicas: i32,
    /// The recommendation from the metrics, if there is one.
    recommendation: Option<i32>,
    metrics: Vec<MetricStatus>,
    conditions: Vec<Condition>,
    /// The reason for rescaling.
    cause: String,
}

/// One evaluation of an autoscaler.
struct AutoscalerSync<'a> {
    state: &'a State,
    key: &'a ObjectKey,
    stored: HorizontalPodAutoscalerStatus,
    meta: &'a ObjectMeta,
    spec: &'a HorizontalPodAutoscalerSpec,
    reference: &'a CrossVersionObjectReference,
    measurements: &'a Measurements,
    now: i64,
}

/// Returns all autoscalers that are not terminating.
fn active_autoscalers(state: &State) -> impl Iterator<Item = (&ObjectKey, &HorizontalPodAutoscaler)> {
    let all = state.entries(Kind::HorizontalPodAutoscaler, None, None);
    all.filter(|(_, record)| !record.is_terminating())
        .filter_map(|(key, record)| Some((key, record.typed()?)))
}

/// Returns the spec and the target of each autoscaler whose target exists.
fn resolved_targets(state: &State) -> impl Iterator<Item = (&HorizontalPodAutoscalerSpec, Target<'_>)> {
    active_autoscalers(state).filter_map(|(key, autoscaler)| {
        let spec = autoscaler.spec.as_ref()?;
        let target = Target::resolve(state, key.namespace(), spec.scale_target_ref.as_ref()?).ok()?;
        Some((spec, target))
    })
}

/// Returns the metrics to fetch for [`Autoscalers::decide`].
pub fn needed_metrics(state: &State) -> NeededMetrics {
    let (mut pods, mut queries) = (BTreeSet::new(), BTreeSet::new());
    for (spec, target) in resolved_targets(state).filter(|(_, target)| target.replicas > 0) {
        let Some(selector) = &target.selector else {
            continue;
        };
        let sources = spec.metrics.iter().filter_map(MetricSource::from_spec);
        let (resources, others): (Vec<_>, Vec<_>) =
            sources.partition(|it| matches!(it, MetricSource::Resource(_)));
        if !resources.is_empty() {
            pods.extend(
                target
                    .pods(state)
                    .into_iter()
                    .map(|(_, pod)| pod.uid.as_ref().to_owned()),
            );
        }
        // The evaluation reports a query that cannot be built.
        let query = |source| MetricQuery::new(state, target.key.namespace(), source, selector).ok();
        queries.extend(others.into_iter().filter_map(query));
    }
    NeededMetrics {
        pods: pods.into_iter().collect(),
        queries: queries.into_iter().collect(),
    }
}

impl Autoscalers {
    /// Returns a decision for each autoscaler that needs to scale or to update its status. A scaling to which an admission webhook or
    /// policy may apply becomes a [`ScaleReview`] instead.
    pub fn decide(&mut self, state: &State, measurements: &Measurements, now: i64) -> Vec<Decision> {
        let mut sharing: BTreeMap<ObjectKey, u32> = BTreeMap::new();
        for (_, target) in resolved_targets(state) {
            *sharing.entry(target.key.clone()).or_default() += 1;
        }
        self.by_key.retain(|key, _| state.records().contains_key(key));
        let looked = active_autoscalers(state).filter_map(|(key, autoscaler)| {
            let turn = AutoscalerSync::new(state, key, autoscaler, measurements, now)?;
            let memory = self.by_key.entry(key.clone()).or_default();
            if memory.uid != turn.meta.uid {
                *memory = AutoscalerMemory {
                    uid: turn.meta.uid.clone(),
                    ..AutoscalerMemory::default()
                };
            }
            if memory.is_in_review {
                return None;
            }
            let target = Target::resolve(state, key.namespace(), turn.reference);
            let outcome = turn.run(&target, &sharing, &mut memory.history);
            let target = target.ok();
            if let Some(review) = target
                .as_ref()
                .and_then(|target| turn.needed_review(target, &outcome))
            {
                memory.is_in_review = true;
                self.reviews.push(review);
                return None;
            }
            turn.decision(target.as_ref(), &outcome, memory)
        });
        looked.collect()
    }

    /// Records that a decision was applied.
    pub fn record_applied(&mut self, decision: &Decision, now: i64) {
        if let Some(memory) = self.by_key.get_mut(&decision.key) {
            memory.history.record(now, None, decision.change);
            memory.status_written_at = now;
        }
    }
}

impl<'a> AutoscalerSync<'a> {
    fn new(
        state: &'a State,
        key: &'a ObjectKey,
        autoscaler: &'a HorizontalPodAutoscaler,
        measurements: &'a Measurements,
        now: i64,
    ) -> Option<Self> {
        let spec = autoscaler.spec.as_ref()?;
        Some(Self {
            state,
            key,
            stored: autoscaler.status.clone().unwrap_or_default(),
            meta: autoscaler.metadata.as_ref()?,
            spec,
            reference: spec.scale_target_ref.as_ref()?,
            measurements,
            now,
        })
    }

    fn run(
        &self,
        target: &Result<Target<'_>, String>,
        sharing: &BTreeMap<ObjectKey, u32>,
        history: &mut History,
    ) -> Evaluation {
        let stored = &self.stored;
        let outcome = match target {
            Err(why) => self.keep_replicas(stored, condition("AbleToScale", false, "FailedGetScale", why)),
            Ok(target) if sharing.get(target.key).is_some_and(|count| *count > 1) => {
                let why = format!(
                    "{} has several autoscalers, and none scales it",
                    target::display(self.reference)
                );
                self.keep_replicas(
                    stored,
                    condition("ScalingActive", false, "AmbiguousSelector", &why),
                )
            }
            Ok(target) => self.evaluate(target, history),
        };
        if outcome.recommendation.is_some() {
            history.record(self.now, outcome.recommendation, 0);
        }
        outcome
    }

    fn decision(
        &self,
        target: Option<&Target<'_>>,
        outcome: &Evaluation,
        memory: &AutoscalerMemory,
    ) -> Option<Decision> {
        let (key, stored) = (self.key, &self.stored);
        let change = outcome.replicas - outcome.current;
        let status = self.status(stored, outcome);
        if change == 0
            && !needs_status_update(
                stored,
                &status,
                self.spec,
                self.now - memory.status_written_at >= METRICS_UPDATE_MS,
            )
        {
            return None;
        }
        let mut preconditions = vec![expect_version(key, &self.meta.resource_version)];
        let mut operations = Vec::new();
        if change != 0 {
            let target = target?;
            preconditions.push(expect_version(
                target.key,
                &target.record.resource_version().to_string(),
            ));
            operations.push(target.scale_to(outcome.replicas));
        }
        let events = self.events(key, stored, &status, outcome);
        let object = HorizontalPodAutoscaler {
            metadata: Some(status_metadata(self.meta)),
            status: Some(status),
            ..HorizontalPodAutoscaler::default()
        };
        operations.push(set_status(model::object::from(object), Vec::new()));
        Some(Decision {
            transaction: transaction(preconditions, operations),
            events,
            key: key.clone(),
            change,
        })
    }

    /// Keeps the replica count and reports the reason.
    fn keep_replicas(&self, stored: &HorizontalPodAutoscalerStatus, why: Condition) -> Evaluation {
        Evaluation {
            current: stored.current_replicas,
            replicas: stored.current_replicas,
            recommendation: None,
            metrics: Vec::new(),
            conditions: vec![why],
            cause: String::new(),
        }
    }

    fn evaluate(&self, target: &Target<'_>, history: &mut History) -> Evaluation {
        let current = target.replicas;
        let (least, most) = (self.spec.min_replicas.unwrap_or(1), self.spec.max_replicas);
        history.initialize(current, self.now);
        let able = condition(
            "AbleToScale",
            true,
            "SucceededGetScale",
            "the HPA controller was able to get the target's current scale",
        );
        let outcome = |replicas, cause: &str| Evaluation {
            current,
            replicas,
            recommendation: None,
            metrics: Vec::new(),
            conditions: vec![able.clone()],
            cause: cause.to_owned(),
        };
        if current == 0 {
            let why = "scaling is disabled since the replica count of the target is zero";
            let mut outcome = outcome(0, "");
            outcome
                .conditions
                .push(condition("ScalingActive", false, "ScalingDisabled", why));
            return outcome;
        }
        if current > most {
            return outcome(most, "Current number of replicas above Spec.MaxReplicas");
        }
        if current < least {
            return outcome(least, "Current number of replicas below Spec.MinReplicas");
        }
        self.evaluate_metrics(target, history, outcome(current, ""))
    }

    fn evaluate_metrics(
        &self,
        target: &Target<'_>,
        history: &History,
        mut outcome: Evaluation,
    ) -> Evaluation {
        let current = target.replicas;
        let (recommendation, by, failure) = match self.recommend(target, &mut outcome.metrics) {
            Ok(Recommendation {
                replicas,
                metric,
                failure,
            }) => (replicas, metric, failure),
            Err(MetricFailure { reason, cause }) => {
                let message = format!("the HPA was unable to compute the replica count: {cause}");
                let inactive = condition("ScalingActive", false, &reason, &message);
                outcome.conditions.push(inactive);
                return outcome;
            }
        };
        let mut message = format!("the HPA was able to successfully calculate a replica count from {by}");
        if let Some(failure) = failure {
            message.extend([PARTIAL_FAILURE, &failure.cause]);
        }
        outcome
            .conditions
            .push(condition("ScalingActive", true, "ValidMetricFound", &message));
        let bounds = (self.spec.min_replicas.unwrap_or(1), self.spec.max_replicas);
        let paced = history.apply_behavior(
            self.spec.behavior.as_ref(),
            bounds,
            current,
            recommendation,
            self.now,
        );
        outcome
            .conditions
            .extend(behavior_conditions(paced, recommendation >= current));
        outcome.recommendation = Some(recommendation);
        outcome.replicas = paced.replicas;
        outcome.cause = match paced.replicas > current {
            true => format!("{by} above target"),
            false => "All metrics below target".to_owned(),
        };
        outcome
    }

    fn status(
        &self,
        stored: &HorizontalPodAutoscalerStatus,
        outcome: &Evaluation,
    ) -> HorizontalPodAutoscalerStatus {
        let time = timestamp(self.now);
        let mut new = outcome.conditions.clone();
        let change = outcome.replicas != outcome.current;
        if change {
            let message = format!(
                "the HPA controller was able to update the target scale to {}",
                outcome.replicas
            );
            new.push(condition("AbleToScale", true, "SucceededRescale", &message));
        }
        HorizontalPodAutoscalerStatus {
            observed_generation: self.meta.generation,
            last_scale_time: if change {
                Some(time)
            } else {
                stored.last_scale_time
            },
            current_replicas: outcome.current,
            desired_replicas: outcome.replicas,
            current_metrics: outcome.metrics.clone(),
            conditions: conditions::merge(&stored.conditions, &new, &time),
        }
    }

    fn events(
        &self,
        key: &ObjectKey,
        stored: &HorizontalPodAutoscalerStatus,
        status: &HorizontalPodAutoscalerStatus,
        outcome: &Evaluation,
    ) -> Vec<Event> {
        let subject = EventSubject {
            key,
            uid: &self.meta.uid,
            version: &self.meta.resource_version,
            now: self.now,
        };
        let mut events = Vec::new();
        if outcome.replicas != outcome.current {
            let message = format!("New size: {}; reason: {}", outcome.replicas, outcome.cause);
            events.push(subject.normal("SuccessfulRescale", message).into());
        }
        // Warn only when the reason changes, not at every evaluation.
        for kind in ["AbleToScale", "ScalingActive"] {
            let now = conditions::get(&status.conditions, kind).filter(|it| it.status == "False");
            let before = conditions::get(&stored.conditions, kind);
            if let Some(now) = now
                && now.reason != "ScalingDisabled"
                && before.is_none_or(|before| before.reason != now.reason)
            {
                let reason = match now.reason.as_str() {
                    review::FAILED_UPDATE => "FailedRescale",
                    reason => reason,
                };
                events.push(subject.warning(reason, now.message.clone()).into());
            }
        }
        events
    }
}

/// Returns the `AbleToScale` and `ScalingLimited` conditions.
fn behavior_conditions(paced: LimitedScale, is_up: bool) -> [Condition; 2] {
    let able = match (paced.is_stabilized, is_up) {
        (true, true) => (
            "ScaleUpStabilized",
            "recent recommendations were lower than current one, applying the lowest recent recommendation",
        ),
        (true, false) => (
            "ScaleDownStabilized",
            "recent recommendations were higher than current one, applying the highest recent recommendation",
        ),
        (false, _) => ("ReadyForNewScale", "recommended size matches current size"),
    };
    let limited = match paced.limit {
        Some(limit) => condition("ScalingLimited", true, limit.reason, limit.message),
        None => condition(
            "ScalingLimited",
            false,
            "DesiredWithinRange",
            "the desired count is within the acceptable range",
        ),
    };
    [condition("AbleToScale", true, able.0, able.1), limited]
}

fn condition(kind: &str, holds: bool, reason: &str, message: &str) -> Condition {
    Condition {
        r#type: kind.to_owned(),
        status: if holds { "True" } else { "False" }.to_owned(),
        reason: reason.to_owned(),
        message: message.to_owned(),
        ..Condition::default()
    }
}

fn transaction(preconditions: Vec<Precondition>, operations: Vec<Op>) -> Transaction {
    let operation = |operation| Operation {
        operation: Some(operation),
    };
    Transaction {
        preconditions,
        operations: operations.into_iter().map(operation).collect(),
        ..Transaction::default()
    }
}
