//! The HorizontalPodAutoscaler: computes replica counts from pods' resource usage.
//!
//! Usage is not replicated. The leader queries it every 15 seconds, and decides as a pure function of the state, the usage and its earlier
//! recommendations. Those are kept only in its memory; a new leader starts from the current replica count.

mod behavior;
mod metric;

use std::collections::BTreeMap;

use model::kinds::horizontal_pod_autoscaler::{CONTAINER_RESOURCE, RESOURCE, metric_source, target_kind};
use model::{Kind, quantity};
use proto::state::v1::{Operation, Precondition, Scale, Transaction, operation::Operation as Op};
use proto::v1::{
    Condition, Event, HorizontalPodAutoscaler, HorizontalPodAutoscalerSpec, HorizontalPodAutoscalerStatus,
    MetricSpec, MetricStatus, MetricValueStatus, ObjectMeta, ResourceMetricStatus,
};
use state::State;
use state::event::EventSubject;
use state::fields::conditions;
use state::key::ObjectKey;
use state::record::{Record, timestamp};

use self::behavior::{History, LimitedScale};
use self::metric::MeasuredPod;
use crate::controllers::{expect_version, set_status};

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

/// The in-memory state that the leader keeps for all autoscalers between evaluations.
#[derive(Clone, Debug, Default)]
pub struct Autoscalers {
    by_key: BTreeMap<ObjectKey, AutoscalerMemory>,
}

#[derive(Clone, Debug, Default)]
struct AutoscalerMemory {
    uid: String,
    history: History,
    /// When its status was last written, in milliseconds since 1970.
    status_written_at: i64,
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
    meta: &'a ObjectMeta,
    spec: &'a HorizontalPodAutoscalerSpec,
    usages: &'a PodUsages,
    now: i64,
}

/// Returns all autoscalers that are not terminating.
fn active_autoscalers(state: &State) -> impl Iterator<Item = (&ObjectKey, &HorizontalPodAutoscaler)> {
    let all = state.entries(Kind::HorizontalPodAutoscaler, None, None);
    all.filter(|(_, record)| !record.is_terminating())
        .filter_map(|(key, record)| Some((key, record.typed()?)))
}

/// Resolves an autoscaler's `scaleTargetRef`.
fn resolve_target<'a>(
    state: &'a State,
    namespace: &str,
    spec: &HorizontalPodAutoscalerSpec,
) -> Result<(ObjectKey, &'a Record), String> {
    let target = spec.scale_target_ref.clone().unwrap_or_default();
    let key = ObjectKey::new(target_kind(&target)?, namespace, &target.name);
    match state.records().get(&key) {
        Some(record) if !record.is_terminating() => Ok((key, record)),
        _ => Err(format!("there is no {}/{}", key.kind.singular(), key.name())),
    }
}

/// Returns the active pods of a workload, including those of its ReplicaSets.
fn target_pods<'a>(state: &'a State, uid: &str) -> Vec<(&'a ObjectKey, &'a Record)> {
    let mut found = Vec::new();
    for (key, record) in state.owned(uid) {
        match record {
            Record::Pod(_) => found.push((key, record)),
            Record::Whole(_) if key.kind == Kind::ReplicaSet => found.extend(state.owned(record.uid())),
            Record::Whole(_) => {}
        }
    }
    found.retain(|(_, record)| record.pod().is_some_and(|pod| pod.is_active()));
    found
}

/// Returns the uids of the pods whose usage the autoscalers need.
pub fn pods_to_measure(state: &State) -> Vec<String> {
    let mut uids = Vec::new();
    for (key, autoscaler) in active_autoscalers(state) {
        let spec = autoscaler.spec.as_ref();
        let target = spec.and_then(|spec| resolve_target(state, key.namespace(), spec).ok());
        let pods = target.map(|(_, record)| target_pods(state, record.uid()));
        let pods = pods.into_iter().flatten();
        uids.extend(pods.map(|(_, record)| record.uid().to_owned()));
    }
    uids.sort_unstable();
    uids.dedup();
    uids
}

impl Autoscalers {
    /// Returns a decision for each autoscaler that needs to scale or to update its status.
    pub fn decide(&mut self, state: &State, figures: &PodUsages, now: i64) -> Vec<Decision> {
        let mut sharing: BTreeMap<ObjectKey, u32> = BTreeMap::new();
        for (key, autoscaler) in active_autoscalers(state) {
            let spec = autoscaler.spec.as_ref();
            if let Some(Ok((target, _))) = spec.map(|spec| resolve_target(state, key.namespace(), spec)) {
                *sharing.entry(target).or_default() += 1;
            }
        }
        self.by_key.retain(|key, _| state.records().contains_key(key));
        let looked = active_autoscalers(state).filter_map(|(key, autoscaler)| {
            let turn = AutoscalerSync {
                state,
                meta: autoscaler.metadata.as_ref()?,
                spec: autoscaler.spec.as_ref()?,
                usages: figures,
                now,
            };
            let memory = self.by_key.entry(key.clone()).or_default();
            if memory.uid != turn.meta.uid {
                *memory = AutoscalerMemory {
                    uid: turn.meta.uid.clone(),
                    ..AutoscalerMemory::default()
                };
            }
            turn.run(key, autoscaler.status.as_ref(), &sharing, memory)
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

impl AutoscalerSync<'_> {
    fn run(
        &self,
        key: &ObjectKey,
        stored: Option<&HorizontalPodAutoscalerStatus>,
        sharing: &BTreeMap<ObjectKey, u32>,
        memory: &mut AutoscalerMemory,
    ) -> Option<Decision> {
        let none = HorizontalPodAutoscalerStatus::default();
        let stored = stored.unwrap_or(&none);
        let target = resolve_target(self.state, key.namespace(), self.spec);
        let outcome = match &target {
            Err(why) => self.keep_replicas(stored, condition("AbleToScale", false, "FailedGetScale", why)),
            Ok((target, _)) if sharing.get(target).is_some_and(|count| *count > 1) => {
                let why = format!(
                    "{}/{} has several autoscalers, and none scales it",
                    target.kind.singular(),
                    target.name()
                );
                self.keep_replicas(
                    stored,
                    condition("ScalingActive", false, "AmbiguousSelector", &why),
                )
            }
            Ok((_, record)) => self.evaluate(record, &mut memory.history),
        };
        if outcome.recommendation.is_some() {
            memory.history.record(self.now, outcome.recommendation, 0);
        }
        let change = outcome.replicas - outcome.current;
        let status = self.status(stored, &outcome);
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
            let (target, record) = target.ok()?;
            preconditions.push(expect_version(&target, &record.resource_version().to_string()));
            operations.push(Op::Scale(Scale {
                key: Some(target.to_proto()),
                uid: record.uid().to_owned(),
                replicas: outcome.replicas,
            }));
        }
        let events = self.events(key, stored, &status, &outcome);
        let object = HorizontalPodAutoscaler {
            metadata: Some(ObjectMeta {
                uid: self.meta.uid.clone(),
                name: self.meta.name.clone(),
                namespace: self.meta.namespace.clone(),
                ..ObjectMeta::default()
            }),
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

    fn evaluate(&self, record: &Record, history: &mut History) -> Evaluation {
        let current = record.replicas().unwrap_or(1);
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
        self.evaluate_metrics(record, current, history, outcome(current, ""))
    }

    fn evaluate_metrics(
        &self,
        record: &Record,
        current: i32,
        history: &History,
        mut outcome: Evaluation,
    ) -> Evaluation {
        let found = target_pods(self.state, record.uid());
        let found = found.iter().filter_map(|(key, record)| {
            Some(MeasuredPod {
                key,
                record: record.pod()?,
                usage: self.usages.get(record.uid()).map(Vec::as_slice),
            })
        });
        let pods: Vec<MeasuredPod> = found.collect();
        let (mut recommendation, mut failed) = (None::<(i32, String)>, None);
        for spec in &self.spec.metrics {
            let Some(source) = metric_source(spec) else {
                continue;
            };
            match metric::evaluate_metric(source, &pods, current, self.now) {
                Ok(measured) => {
                    if recommendation
                        .as_ref()
                        .is_none_or(|(most, _)| measured.recommendation > *most)
                    {
                        recommendation = Some((measured.recommendation, describe_metric(spec)));
                    }
                    outcome.metrics.push(metric_status(spec, measured.value));
                }
                Err(why) => {
                    failed.get_or_insert((format!("FailedGet{}Metric", spec.r#type), why));
                }
            }
        }
        let (recommendation, by) = match (recommendation, failed) {
            // A failed metric might recommend more than the others, so it prevents scaling down.
            (Some((recommendation, by)), Some(_)) if recommendation >= current => (recommendation, by),
            (Some(wished), None) => wished,
            (_, failed) => {
                let (reason, why) = failed.unwrap_or_default();
                let message = format!("the HPA was unable to compute the replica count: {why}");
                outcome
                    .conditions
                    .push(condition("ScalingActive", false, &reason, &message));
                return outcome;
            }
        };
        let message = format!("the HPA was able to successfully calculate a replica count from {by}");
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
                events.push(subject.warning(&now.reason, now.message.clone()).into());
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

/// Describes a metric in Kubernetes' wording.
fn describe_metric(spec: &MetricSpec) -> String {
    let Some(source) = metric_source(spec) else {
        return String::new();
    };
    let is_share = source
        .target
        .as_ref()
        .is_some_and(|target| target.average_value.is_none());
    let what = match is_share {
        true => "resource utilization (percentage of request)",
        false => "resource",
    };
    match spec.r#type.as_str() {
        CONTAINER_RESOURCE => format!("{} container {what}", source.name),
        _ => format!("{} {what}", source.name),
    }
}

fn metric_status(spec: &MetricSpec, value: MetricValueStatus) -> MetricStatus {
    let source = metric_source(spec).cloned().unwrap_or_default();
    let status = Some(ResourceMetricStatus {
        name: source.name,
        container: source.container,
        current: Some(value),
    });
    let is_whole = spec.r#type == RESOURCE;
    MetricStatus {
        r#type: spec.r#type.clone(),
        resource: status.clone().filter(|_| is_whole),
        container_resource: status.filter(|_| !is_whole),
        ..MetricStatus::default()
    }
}

/// Whether a new status is worth a Raft log entry. If only the metrics differ, it is written only when `is_due` and a metric has moved by
/// more than 5 % of its target.
fn needs_status_update(
    stored: &HorizontalPodAutoscalerStatus,
    new: &HorizontalPodAutoscalerStatus,
    spec: &HorizontalPodAutoscalerSpec,
    is_due: bool,
) -> bool {
    // Ignore messages, which may contain changing numbers.
    let conditions = |status: &HorizontalPodAutoscalerStatus| -> Vec<_> {
        let all = status.conditions.iter();
        all.map(|it| (it.r#type.clone(), it.status.clone(), it.reason.clone()))
            .collect()
    };
    let without = |status: &HorizontalPodAutoscalerStatus| HorizontalPodAutoscalerStatus {
        current_metrics: Vec::new(),
        conditions: Vec::new(),
        ..status.clone()
    };
    if without(stored) != without(new) || conditions(stored) != conditions(new) {
        return true;
    }
    let usages = |status: &HorizontalPodAutoscalerStatus| -> Vec<Option<i64>> {
        let all = status.current_metrics.iter();
        all.map(|metric| {
            let of_container = metric.container_resource.as_ref();
            metric_value(metric.resource.as_ref().or(of_container)?.current.as_ref()?)
        })
        .collect()
    };
    let (old, now) = (usages(stored), usages(new));
    if old.len() != now.len() {
        return true;
    }
    let wanted = spec.metrics.iter().map(|metric| {
        let target = metric_source(metric).and_then(|source| source.target.clone());
        let target = target.unwrap_or_default();
        let value = target.average_value.map(|value| quantity::from_proto(&value));
        value
            .and_then(Result::ok)
            .map_or(i64::from(target.average_utilization), |value| value.cpu_millis())
    });
    let mut pairs = old.into_iter().zip(now).zip(wanted);
    is_due
        && pairs.any(|((old, now), wanted)| match (old, now) {
            (Some(old), Some(now)) => old.abs_diff(now).saturating_mul(20) > wanted.unsigned_abs(),
            (old, now) => old != now,
        })
}

/// Returns the utilization in percent, or else the average value in thousandths.
fn metric_value(value: &MetricValueStatus) -> Option<i64> {
    let amount = || {
        Some(
            quantity::from_proto(value.average_value.as_ref()?)
                .ok()?
                .cpu_millis(),
        )
    };
    value.average_utilization.map(i64::from).or_else(amount)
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
