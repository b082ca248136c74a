//! Invariants of StatefulSets, DaemonSets, Jobs, CronJobs and PodDisruptionBudgets, checked after each change and after convergence.

use std::collections::{BTreeMap, BTreeSet};

use model::kinds::persistent_volume::node_name;
use model::{Kind, object};
use proto::v1::{Condition, CronJob, DaemonSet, Job, Object, PersistentVolume, Pod, StatefulSet};
use state::State;

use super::constraints;
use super::history::{Change, HistorySnapshot};
use super::workloads::MIN_AVAILABLE;

/// The objects that exist at a revision, by uid.
#[derive(Default)]
struct LiveObjects<'a>(BTreeMap<&'a str, &'a Object>);

impl<'a> LiveObjects<'a> {
    fn all<T: object::Typed + 'a>(&self) -> impl Iterator<Item = (&'a Object, &'a T)> {
        self.0
            .values()
            .filter_map(|found| Some((*found, object::of(found)?)))
    }

    /// Returns an owner's pods that are neither finished nor terminating.
    fn active(&self, owner: &'a Object) -> impl Iterator<Item = (&'a Object, &'a Pod)> {
        self.all().filter(move |(found, pod)| {
            is_owned_by(found, owner) && !is_terminating(found) && !has_ended(pod)
        })
    }
}

/// Returns the violations of the workload invariants in a history.
pub(super) fn violations(history: &HistorySnapshot) -> Vec<String> {
    let (mut live, mut wrong) = (LiveObjects::default(), Vec::new());
    for (revision, Change { kind, object, last }) in &history.changes {
        let uid = object::meta(object).uid.as_str();
        let before = match kind.as_str() {
            "DELETED" => live.0.remove(uid),
            _ => live.0.insert(uid, object),
        };
        if object::kind(object) == Kind::ConfigMap {
            live.0.remove(uid);
            continue;
        }
        let changed = before.and_then(|before| {
            job_status_violation(before, object)
                .or_else(|| disruption_budget_violation(before, object, &live))
        });
        let found = changed.or_else(|| {
            last.then(|| {
                concurrency_violation(&live)
                    .or_else(|| volume_locality_violation(&live))
                    .or_else(|| constraints::find_violation(live.all()))
            })
            .flatten()
        });
        wrong.extend(found.map(|what| format!("at revision {revision} {what}")));
    }
    wrong.truncate(3); // one violation repeats over many revisions
    wrong
}

/// The name of a goal, and a predicate for a changed object that reaches it.
type CoverageGoal = (&'static str, fn(&Object) -> bool);

/// Situations that must occur in some scenario, so that the invariants are not satisfied trivially.
pub(super) const COVERAGE_GOALS: [CoverageGoal; 11] = [
    ("a shared claim gets its volume", |found| {
        let spec = object::of::<PersistentVolume>(found).and_then(|volume| volume.spec.as_ref());
        let claim = spec.and_then(|spec| spec.claim_ref.as_ref());
        claim.is_some_and(|claim| claim.name.starts_with("shared-"))
    }),
    ("a pod with anti-affinity is scheduled", |found| {
        constraints::is_scheduled_in_group(found, "apart")
    }),
    ("pods are spread", |found| {
        constraints::is_scheduled_in_group(found, "even")
    }),
    ("a StatefulSet has several pods ready", |found| {
        let status = object::of::<StatefulSet>(found).and_then(|set| set.status.as_ref());
        status.is_some_and(|status| status.ready_replicas > 1)
    }),
    ("a DaemonSet has pods ready", |found| {
        let status = object::of::<DaemonSet>(found).and_then(|set| set.status.as_ref());
        status.is_some_and(|status| status.number_ready > 0)
    }),
    ("a volume is terminating", |found| {
        object::kind(found) == Kind::PersistentVolume && is_terminating(found)
    }),
    ("an indexed Job is complete", |found| {
        is_job(found, "pieces", "Complete")
    }),
    ("a Job has failed", |found| is_job(found, "", "Failed")),
    ("the nightly Job is complete", |found| {
        is_job(found, "nightly", "Complete")
    }),
    ("a pod is evicted", |found| {
        is_disrupted(found, "EvictionByEvictionAPI")
    }),
    ("a pod is preempted", |found| {
        is_disrupted(found, "PreemptionByScheduler")
    }),
];

/// Returns the coverage goals that a history reaches.
pub(super) fn reached_goals(history: &HistorySnapshot) -> Vec<&'static str> {
    let changes = || history.changes.values().map(|change| &change.object);
    let seen = COVERAGE_GOALS
        .into_iter()
        .filter(|(_, shows)| changes().any(shows));
    seen.map(|(name, _)| name).collect()
}

fn is_job(found: &Object, name: &str, condition: &str) -> bool {
    let status = object::of::<Job>(found).and_then(|job| job.status.as_ref());
    object::meta(found).name.starts_with(name)
        && status.is_some_and(|it| is_condition_true(&it.conditions, condition))
}

fn is_disrupted(pod: &Object, reason: &str) -> bool {
    conditions(pod).iter().any(|it| it.reason == reason)
}

fn job_status_violation(before: &Object, now: &Object) -> Option<String> {
    let status = |job| object::of::<Job>(job)?.status.as_ref();
    let (was, is) = (status(before)?, status(now)?);
    let has_both =
        is_condition_true(&is.conditions, "Complete") && is_condition_true(&is.conditions, "Failed");
    (is.succeeded < was.succeeded || is.failed < was.failed || has_both)
        .then(|| format!("{} was {was:?} and is {is:?}", object::display(now)))
}

fn disruption_budget_violation(before: &Object, now: &Object, live: &LiveObjects<'_>) -> Option<String> {
    let serves = |found: &Object| {
        let is_web = object::meta(found)
            .labels
            .get("app")
            .is_some_and(|app| app == "web");
        is_web && !is_terminating(found) && is_condition_true(conditions(found), "Ready")
    };
    let is_evicted = is_disrupted(now, "EvictionByEvictionAPI");
    let has_budget = live
        .0
        .values()
        .any(|found| object::kind(found) == Kind::PodDisruptionBudget);
    let left = || live.0.values().filter(|found| serves(found)).count();
    (is_evicted && serves(before) && has_budget && left() < MIN_AVAILABLE)
        .then(|| format!("{} is evicted, and {} are left", object::display(now), left()))
}

fn concurrency_violation(live: &LiveObjects<'_>) -> Option<String> {
    for (owner, job) in live.all::<Job>() {
        let (most, count) = (
            job.spec.as_ref()?.parallelism.unwrap_or(1),
            live.active(owner).count(),
        );
        if count > most.unsigned_abs() as usize {
            return Some(format!("{} has {count} pods", object::display(owner)));
        }
    }
    for (owner, _) in live.all::<DaemonSet>() {
        let mut nodes = BTreeSet::new();
        let mut all = live.active(owner).map(|(_, pod)| node_of(pod));
        if let Some(node) = all.find(|node| !node.is_empty() && !nodes.insert(*node)) {
            return Some(format!("{} has two pods on {node}", object::display(owner)));
        }
    }
    live.all::<CronJob>().find_map(|(owner, cron)| {
        let open = live
            .all::<Job>()
            .filter(|(found, job)| is_owned_by(found, owner) && !is_finished(job));
        (open.count() > 1 && cron.spec.as_ref()?.concurrency_policy == "Forbid")
            .then(|| format!("{} has two Jobs at a time", object::display(owner)))
    })
}

fn volume_locality_violation(live: &LiveObjects<'_>) -> Option<String> {
    live.all::<PersistentVolume>().find_map(|(_, volume)| {
        let claim = &volume.spec.as_ref()?.claim_ref.as_ref()?;
        let name = claim
            .name
            .strip_prefix("data-")
            .filter(|_| live.0.contains_key(claim.uid.as_str()))?;
        let (_, pod) = live
            .all::<Pod>()
            .find(|(found, _)| object::meta(found).name == name)?;
        let (node, home) = (node_of(pod), node_name(volume)?);
        (!node.is_empty() && node != home).then(|| format!("pod {name} is on {node}, and its data on {home}"))
    })
}

/// Fails if a workload has not reached its desired state. `nodes` is the number of nodes.
pub(super) fn check_converged(state: &State, nodes: usize) -> Result<(), String> {
    let all = |kind| state.list(kind, None, None);
    for set in all(Kind::StatefulSet).filter_map(object::into::<StatefulSet>) {
        let wanted = set.spec.and_then(|spec| spec.replicas).unwrap_or(1);
        let status = set.status.unwrap_or_default();
        if [status.replicas, status.ready_replicas, status.updated_replicas] != [wanted; 3] {
            return Err(format!(
                "the StatefulSet is to have {wanted} replicas: {status:?}"
            ));
        }
        // As in Kubernetes, a claim remains if its pod was missing during the scale-down. It has no volume if that pod was never scheduled.
        let claims = all(Kind::PersistentVolumeClaim)
            .filter_map(object::into::<proto::v1::PersistentVolumeClaim>)
            .filter_map(|claim| claim.spec)
            .filter(|spec| !spec.volume_name.is_empty())
            .count();
        let volumes = state.count(Kind::PersistentVolume);
        if claims != volumes || claims < wanted.unsigned_abs() as usize {
            return Err(format!(
                "{wanted} replicas have {claims} bound claims and {volumes} volumes"
            ));
        }
    }
    for set in all(Kind::DaemonSet).filter_map(object::into::<DaemonSet>) {
        let status = set.status.unwrap_or_default();
        if [status.number_ready, status.updated_number_scheduled].map(|count| count.unsigned_abs() as usize)
            != [nodes; 2]
        {
            return Err(format!("the DaemonSet is to have {nodes} pods: {status:?}"));
        }
    }
    let mut jobs = all(Kind::Job).filter_map(object::into::<Job>);
    match jobs.find(|job| !is_finished(job)) {
        Some(job) => Err(format!(
            "a Job is not over: {:?} {:?}",
            job.metadata.map(|meta| meta.name),
            job.status
        )),
        None => Ok(()),
    }
}

/// 02:30 does not exist in Berlin on the night of the clock change. A CronJob for that time must run exactly once, at the change, if it was
/// active before.
pub(super) fn check_nightly_cron_job(state: &State, set_at: i64) -> Result<(), String> {
    let Some(cron) = state.get(&object::make_key(Kind::CronJob, "default", "nightly")) else {
        return Ok(());
    };
    let count = state.owned_by(&object::meta(&cron).uid).count();
    let since = object::into::<CronJob>(cron).and_then(|cron| cron.status?.counts_from);
    match count == usize::from(since.is_some_and(|since| since.seconds < set_at)) {
        true => Ok(()),
        false => Err(format!(
            "the nightly CronJob counts from {since:?} and has {count} Jobs"
        )),
    }
}

fn is_owned_by(found: &Object, owner: &Object) -> bool {
    let uid = &object::meta(owner).uid;
    object::meta(found)
        .owner_references
        .iter()
        .any(|owner| owner.uid == *uid)
}

pub(super) fn has_ended(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().map(|it| it.phase.as_str());
    matches!(phase, Some("Succeeded" | "Failed"))
}

pub(super) fn is_terminating(found: &Object) -> bool {
    object::meta(found).deletion_timestamp.is_some()
}

fn is_finished(job: &Job) -> bool {
    let conditions = job.status.as_ref().map_or(&[][..], |status| &status.conditions);
    is_condition_true(conditions, "Complete") || is_condition_true(conditions, "Failed")
}

/// Returns a pod's conditions.
fn conditions(found: &Object) -> &[Condition] {
    let status = object::of::<Pod>(found).and_then(|pod| pod.status.as_ref());
    status.map_or(&[], |status| &status.conditions)
}

fn is_condition_true(conditions: &[Condition], name: &str) -> bool {
    conditions
        .iter()
        .any(|it| it.r#type == name && it.status == "True")
}

pub(super) fn node_of(pod: &Pod) -> &str {
    pod.spec.as_ref().map_or("", |spec| &spec.node_name)
}
