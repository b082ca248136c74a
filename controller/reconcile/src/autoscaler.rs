//! The HorizontalPodAutoscaler: computes replica counts from pods' resource usage.
//!
//! Usage is not replicated. The leader queries it every 15 seconds, and decides as a pure function of the state, the usage and its earlier
//! recommendations. Those are kept only in its memory; a new leader starts from the current replica count.

mod metric;
mod pace;

use std::collections::BTreeMap;

use model::kinds::horizontal_pod_autoscaler::{CONTAINER_RESOURCE, RESOURCE, scaled, source};
use model::{Kind, quantity};
use proto::state::v1::{Operation, Precondition, Scale, Transaction, operation::Operation as Op};
use proto::v1::{
    Condition, Event, HorizontalPodAutoscaler, HorizontalPodAutoscalerSpec, HorizontalPodAutoscalerStatus,
    MetricSpec, MetricStatus, MetricValueStatus, ObjectMeta, ResourceMetricStatus,
};
use state::State;
use state::conditions;
use state::event::Subject;
use state::key::ObjectKey;
use state::record::{Record, timestamp};

use self::metric::Pod;
use self::pace::{History, Paced};
use crate::controllers::{set_status, unchanged};

/// The shortest interval between status updates that change only the metrics.
const TOLD_MS: i64 = 60_000;

/// The resource usage of one container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Figure {
    /// The container's name.
    pub container: String,
    /// Microseconds of CPU time per second.
    pub cpu: u64,
    /// Memory, in bytes.
    pub memory: u64,
}

/// The usage of each pod's containers, by pod uid.
pub type Figures = BTreeMap<String, Vec<Figure>>;

/// The leader's memory of all autoscalers between evaluations.
#[derive(Clone, Debug, Default)]
pub struct Autoscalers {
    known: BTreeMap<ObjectKey, Known>,
}

#[derive(Clone, Debug, Default)]
struct Known {
    uid: String,
    history: History,
    /// When its status was last written, in milliseconds since 1970.
    told: i64,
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
struct Outcome {
    current: i32,
    replicas: i32,
    /// The recommendation from the metrics, if there is one.
    wish: Option<i32>,
    metrics: Vec<MetricStatus>,
    conditions: Vec<Condition>,
    /// The reason for rescaling.
    cause: String,
}

/// One evaluation of an autoscaler.
struct Turn<'a> {
    state: &'a State,
    meta: &'a ObjectMeta,
    spec: &'a HorizontalPodAutoscalerSpec,
    figures: &'a Figures,
    now: i64,
}

/// Returns all autoscalers that are not terminating.
fn all(state: &State) -> impl Iterator<Item = (&ObjectKey, &HorizontalPodAutoscaler)> {
    let all = state.entries(Kind::HorizontalPodAutoscaler, None, None);
    all.filter(|(_, record)| !record.deleting())
        .filter_map(|(key, record)| Some((key, record.typed()?)))
}

/// Resolves an autoscaler's `scaleTargetRef`.
fn target<'a>(
    state: &'a State,
    namespace: &str,
    spec: &HorizontalPodAutoscalerSpec,
) -> Result<(ObjectKey, &'a Record), String> {
    let target = spec.scale_target_ref.clone().unwrap_or_default();
    let key = ObjectKey::new(scaled(&target)?, namespace, &target.name);
    match state.records().get(&key) {
        Some(record) if !record.deleting() => Ok((key, record)),
        _ => Err(format!("there is no {}/{}", key.kind.singular(), key.name())),
    }
}

/// Returns the active pods of a workload, including those of its ReplicaSets.
fn pods<'a>(state: &'a State, uid: &str) -> Vec<(&'a ObjectKey, &'a Record)> {
    let mut found = Vec::new();
    for (key, record) in state.owned(uid) {
        match record {
            Record::Pod(_) => found.push((key, record)),
            Record::Whole(_) if key.kind == Kind::ReplicaSet => found.extend(state.owned(record.uid())),
            Record::Whole(_) => {}
        }
    }
    found.retain(|(_, record)| record.pod().is_some_and(|pod| pod.active()));
    found
}

/// Returns the uids of the pods whose usage the autoscalers need.
pub fn measured(state: &State) -> Vec<String> {
    let mut uids = Vec::new();
    for (key, autoscaler) in all(state) {
        let spec = autoscaler.spec.as_ref();
        let target = spec.and_then(|spec| target(state, key.namespace(), spec).ok());
        let pods = target.map(|(_, record)| pods(state, record.uid()));
        let pods = pods.into_iter().flatten();
        uids.extend(pods.map(|(_, record)| record.uid().to_owned()));
    }
    uids.sort_unstable();
    uids.dedup();
    uids
}

impl Autoscalers {
    /// Returns a decision for each autoscaler that needs to scale or to update its status.
    pub fn decide(&mut self, state: &State, figures: &Figures, now: i64) -> Vec<Decision> {
        let mut sharing: BTreeMap<ObjectKey, u32> = BTreeMap::new();
        for (key, autoscaler) in all(state) {
            let spec = autoscaler.spec.as_ref();
            if let Some(Ok((target, _))) = spec.map(|spec| target(state, key.namespace(), spec)) {
                *sharing.entry(target).or_default() += 1;
            }
        }
        self.known.retain(|key, _| state.records().contains_key(key));
        let looked = all(state).filter_map(|(key, autoscaler)| {
            let turn = Turn {
                state,
                meta: autoscaler.metadata.as_ref()?,
                spec: autoscaler.spec.as_ref()?,
                figures,
                now,
            };
            let known = self.known.entry(key.clone()).or_default();
            if known.uid != turn.meta.uid {
                *known = Known {
                    uid: turn.meta.uid.clone(),
                    ..Known::default()
                };
            }
            turn.run(key, autoscaler.status.as_ref(), &sharing, known)
        });
        looked.collect()
    }

    /// Records that a decision was applied.
    pub fn done(&mut self, decision: &Decision, now: i64) {
        if let Some(known) = self.known.get_mut(&decision.key) {
            known.history.note(now, None, decision.change);
            known.told = now;
        }
    }
}

impl Turn<'_> {
    fn run(
        &self,
        key: &ObjectKey,
        there: Option<&HorizontalPodAutoscalerStatus>,
        sharing: &BTreeMap<ObjectKey, u32>,
        known: &mut Known,
    ) -> Option<Decision> {
        let none = HorizontalPodAutoscalerStatus::default();
        let there = there.unwrap_or(&none);
        let target = target(self.state, key.namespace(), self.spec);
        let outcome = match &target {
            Err(why) => self.nothing(there, condition("AbleToScale", false, "FailedGetScale", why)),
            Ok((target, _)) if sharing.get(target).is_some_and(|count| *count > 1) => {
                let why = format!(
                    "{}/{} has several autoscalers, and none scales it",
                    target.kind.singular(),
                    target.name()
                );
                self.nothing(
                    there,
                    condition("ScalingActive", false, "AmbiguousSelector", &why),
                )
            }
            Ok((_, record)) => self.look(record, &mut known.history),
        };
        if outcome.wish.is_some() {
            known.history.note(self.now, outcome.wish, 0);
        }
        let change = outcome.replicas - outcome.current;
        let status = self.status(there, &outcome);
        if change == 0 && !is_news(there, &status, self.spec, self.now - known.told >= TOLD_MS) {
            return None;
        }
        let mut preconditions = vec![unchanged(key, &self.meta.resource_version)];
        let mut operations = Vec::new();
        if change != 0 {
            let (target, record) = target.ok()?;
            preconditions.push(unchanged(&target, &record.resource_version().to_string()));
            operations.push(Op::Scale(Scale {
                key: Some(target.to_proto()),
                uid: record.uid().to_owned(),
                replicas: outcome.replicas,
            }));
        }
        let events = self.events(key, there, &status, &outcome);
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
    fn nothing(&self, there: &HorizontalPodAutoscalerStatus, why: Condition) -> Outcome {
        Outcome {
            current: there.current_replicas,
            replicas: there.current_replicas,
            wish: None,
            metrics: Vec::new(),
            conditions: vec![why],
            cause: String::new(),
        }
    }

    fn look(&self, record: &Record, history: &mut History) -> Outcome {
        let current = record.replicas().unwrap_or(1);
        let (least, most) = (self.spec.min_replicas.unwrap_or(1), self.spec.max_replicas);
        history.begin(current, self.now);
        let able = condition(
            "AbleToScale",
            true,
            "SucceededGetScale",
            "the HPA controller was able to get the target's current scale",
        );
        let outcome = |replicas, cause: &str| Outcome {
            current,
            replicas,
            wish: None,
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
        self.by_metrics(record, current, history, outcome(current, ""))
    }

    fn by_metrics(&self, record: &Record, current: i32, history: &History, mut outcome: Outcome) -> Outcome {
        let found = pods(self.state, record.uid());
        let found = found.iter().filter_map(|(key, record)| {
            Some(Pod {
                key,
                record: record.pod()?,
                figures: self.figures.get(record.uid()).map(Vec::as_slice),
            })
        });
        let pods: Vec<Pod> = found.collect();
        let (mut wish, mut failed) = (None::<(i32, String)>, None);
        for spec in &self.spec.metrics {
            let Some(source) = source(spec) else { continue };
            match metric::measure(source, &pods, current, self.now) {
                Ok(measured) => {
                    if wish.as_ref().is_none_or(|(most, _)| measured.wish > *most) {
                        wish = Some((measured.wish, called(spec)));
                    }
                    outcome.metrics.push(metric_status(spec, measured.value));
                }
                Err(why) => {
                    failed.get_or_insert((format!("FailedGet{}Metric", spec.r#type), why));
                }
            }
        }
        let (wish, by) = match (wish, failed) {
            // A failed metric might recommend more than the others, so it prevents scaling down.
            (Some((wish, by)), Some(_)) if wish >= current => (wish, by),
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
        let paced = history.pace(self.spec.behavior.as_ref(), bounds, current, wish, self.now);
        outcome.conditions.extend(paces(paced, wish >= current));
        outcome.wish = Some(wish);
        outcome.replicas = paced.replicas;
        outcome.cause = match paced.replicas > current {
            true => format!("{by} above target"),
            false => "All metrics below target".to_owned(),
        };
        outcome
    }

    fn status(
        &self,
        there: &HorizontalPodAutoscalerStatus,
        outcome: &Outcome,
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
            last_scale_time: if change { Some(time) } else { there.last_scale_time },
            current_replicas: outcome.current,
            desired_replicas: outcome.replicas,
            current_metrics: outcome.metrics.clone(),
            conditions: conditions::with(&there.conditions, &new, &time),
        }
    }

    fn events(
        &self,
        key: &ObjectKey,
        there: &HorizontalPodAutoscalerStatus,
        status: &HorizontalPodAutoscalerStatus,
        outcome: &Outcome,
    ) -> Vec<Event> {
        let subject = Subject {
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
            let before = conditions::get(&there.conditions, kind);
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
fn paces(paced: Paced, is_up: bool) -> [Condition; 2] {
    let able = match (paced.is_held, is_up) {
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
fn called(spec: &MetricSpec) -> String {
    let Some(source) = source(spec) else {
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
    let source = source(spec).cloned().unwrap_or_default();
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
    }
}

/// Whether a status is worth a log entry. A change of only the metrics is written if `is_due` and if it exceeds 5 % of the target.
fn is_news(
    there: &HorizontalPodAutoscalerStatus,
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
    if without(there) != without(new) || conditions(there) != conditions(new) {
        return true;
    }
    let figures = |status: &HorizontalPodAutoscalerStatus| -> Vec<Option<i64>> {
        let all = status.current_metrics.iter();
        all.map(|metric| {
            let of_container = metric.container_resource.as_ref();
            figure(metric.resource.as_ref().or(of_container)?.current.as_ref()?)
        })
        .collect()
    };
    let (old, now) = (figures(there), figures(new));
    if old.len() != now.len() {
        return true;
    }
    let wanted = spec.metrics.iter().map(|metric| {
        let target = source(metric).and_then(|source| source.target.clone());
        let target = target.unwrap_or_default();
        let value = target.average_value.map(|value| quantity::of(&value));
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
fn figure(value: &MetricValueStatus) -> Option<i64> {
    let amount = || Some(quantity::of(value.average_value.as_ref()?).ok()?.cpu_millis());
    value.average_utilization.map(i64::from).or_else(amount)
}

fn transaction(preconditions: Vec<Precondition>, operations: Vec<Op>) -> Transaction {
    let operation = |operation| Operation {
        operation: Some(operation),
    };
    Transaction {
        preconditions,
        operations: operations.into_iter().map(operation).collect(),
        dry_run: false,
    }
}
