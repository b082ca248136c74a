//! Invariants of StatefulSets, DaemonSets, Jobs, CronJobs and PodDisruptionBudgets, checked after each change and after convergence.

use std::collections::{BTreeMap, BTreeSet};

use model::kinds::persistent_volume::home;
use model::{Kind, object};
use proto::v1::{Condition, CronJob, DaemonSet, Job, Object, PersistentVolume, Pod, StatefulSet};
use state::State;

use super::history::{Change, Whole};
use super::rules;
use super::workloads::SPARED;

/// The objects that exist at a revision, by uid.
#[derive(Default)]
struct There<'a>(BTreeMap<&'a str, &'a Object>);

impl<'a> There<'a> {
    fn all<T: object::Typed + 'a>(&self) -> impl Iterator<Item = (&'a Object, &'a T)> {
        self.0
            .values()
            .filter_map(|found| Some((*found, object::of(found)?)))
    }

    /// Returns an owner's pods that are neither finished nor terminating.
    fn active(&self, owner: &'a Object) -> impl Iterator<Item = (&'a Object, &'a Pod)> {
        self.all()
            .filter(move |(found, pod)| is_of(found, owner) && !is_going(found) && !has_ended(pod))
    }
}

/// Returns the violations of the workload invariants in a history.
pub(super) fn violations(whole: &Whole) -> Vec<String> {
    let (mut there, mut wrong) = (There::default(), Vec::new());
    for (revision, Change { kind, object, last }) in &whole.changes {
        let uid = object::meta(object).uid.as_str();
        let before = match kind.as_str() {
            "DELETED" => there.0.remove(uid),
            _ => there.0.insert(uid, object),
        };
        if object::kind(object) == Kind::ConfigMap {
            there.0.remove(uid);
            continue;
        }
        let changed = before.and_then(|before| {
            counts_fall(before, object).or_else(|| budget_is_passed(before, object, &there))
        });
        let found = changed.or_else(|| {
            last.then(|| {
                too_many(&there)
                    .or_else(|| away_from_data(&there))
                    .or_else(|| rules::broken(there.all()))
            })
            .flatten()
        });
        wrong.extend(found.map(|what| format!("at revision {revision} {what}")));
    }
    wrong.truncate(3); // one violation repeats over many revisions
    wrong
}

/// The name of a goal, and a predicate for a changed object that reaches it.
type Feat = (&'static str, fn(&Object) -> bool);

/// Situations that must occur in some scenario, so that the invariants are not satisfied trivially.
pub(super) const FEATS: [Feat; 11] = [
    ("a shared claim gets its volume", |found| {
        let spec = object::of::<PersistentVolume>(found).and_then(|volume| volume.spec.as_ref());
        let claim = spec.and_then(|spec| spec.claim_ref.as_ref());
        claim.is_some_and(|claim| claim.name.starts_with("shared-"))
    }),
    ("a pod with anti-affinity is scheduled", |found| {
        rules::is_placed(found, "apart")
    }),
    ("pods are spread", |found| rules::is_placed(found, "even")),
    ("a StatefulSet has several pods ready", |found| {
        let status = object::of::<StatefulSet>(found).and_then(|set| set.status.as_ref());
        status.is_some_and(|status| status.ready_replicas > 1)
    }),
    ("a DaemonSet has pods ready", |found| {
        let status = object::of::<DaemonSet>(found).and_then(|set| set.status.as_ref());
        status.is_some_and(|status| status.number_ready > 0)
    }),
    ("a volume is terminating", |found| {
        object::kind(found) == Kind::PersistentVolume && is_going(found)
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
pub(super) fn feats(whole: &Whole) -> Vec<&'static str> {
    let changes = || whole.changes.values().map(|change| &change.object);
    let seen = FEATS.into_iter().filter(|(_, shows)| changes().any(shows));
    seen.map(|(name, _)| name).collect()
}

fn is_job(found: &Object, name: &str, condition: &str) -> bool {
    let status = object::of::<Job>(found).and_then(|job| job.status.as_ref());
    object::meta(found).name.starts_with(name) && status.is_some_and(|it| holds(&it.conditions, condition))
}

fn is_disrupted(pod: &Object, reason: &str) -> bool {
    conditions(pod).iter().any(|it| it.reason == reason)
}

fn counts_fall(before: &Object, now: &Object) -> Option<String> {
    let status = |job| object::of::<Job>(job)?.status.as_ref();
    let (was, is) = (status(before)?, status(now)?);
    let has_both = holds(&is.conditions, "Complete") && holds(&is.conditions, "Failed");
    (is.succeeded < was.succeeded || is.failed < was.failed || has_both)
        .then(|| format!("{} was {was:?} and is {is:?}", object::display(now)))
}

fn budget_is_passed(before: &Object, now: &Object, there: &There<'_>) -> Option<String> {
    let serves = |found: &Object| {
        let is_web = object::meta(found)
            .labels
            .get("app")
            .is_some_and(|app| app == "web");
        is_web && !is_going(found) && holds(conditions(found), "Ready")
    };
    let is_evicted = is_disrupted(now, "EvictionByEvictionAPI");
    let has_budget = there
        .0
        .values()
        .any(|found| object::kind(found) == Kind::PodDisruptionBudget);
    let left = || there.0.values().filter(|found| serves(found)).count();
    (is_evicted && serves(before) && has_budget && left() < SPARED)
        .then(|| format!("{} is evicted, and {} are left", object::display(now), left()))
}

fn too_many(there: &There<'_>) -> Option<String> {
    for (owner, job) in there.all::<Job>() {
        let (most, count) = (
            job.spec.as_ref()?.parallelism.unwrap_or(1),
            there.active(owner).count(),
        );
        if count > most.unsigned_abs() as usize {
            return Some(format!("{} has {count} pods", object::display(owner)));
        }
    }
    for (owner, _) in there.all::<DaemonSet>() {
        let mut nodes = BTreeSet::new();
        let mut all = there.active(owner).map(|(_, pod)| node_of(pod));
        if let Some(node) = all.find(|node| !node.is_empty() && !nodes.insert(*node)) {
            return Some(format!("{} has two pods on {node}", object::display(owner)));
        }
    }
    there.all::<CronJob>().find_map(|(owner, cron)| {
        let open = there
            .all::<Job>()
            .filter(|(found, job)| is_of(found, owner) && !is_over(job));
        (open.count() > 1 && cron.spec.as_ref()?.concurrency_policy == "Forbid")
            .then(|| format!("{} has two Jobs at a time", object::display(owner)))
    })
}

fn away_from_data(there: &There<'_>) -> Option<String> {
    there.all::<PersistentVolume>().find_map(|(_, volume)| {
        let claim = &volume.spec.as_ref()?.claim_ref.as_ref()?;
        let name = claim
            .name
            .strip_prefix("data-")
            .filter(|_| there.0.contains_key(claim.uid.as_str()))?;
        let (_, pod) = there
            .all::<Pod>()
            .find(|(found, _)| object::meta(found).name == name)?;
        let (node, home) = (node_of(pod), home(volume)?);
        (!node.is_empty() && node != home).then(|| format!("pod {name} is on {node}, and its data on {home}"))
    })
}

/// Fails if a workload has not reached its desired state. `nodes` is the number of nodes.
pub(super) fn unsettled(state: &State, nodes: usize) -> Result<(), String> {
    let all = |kind| state.list(kind, None, None);
    for set in all(Kind::StatefulSet).filter_map(object::into::<StatefulSet>) {
        let wanted = set.spec.and_then(|spec| spec.replicas).unwrap_or(1);
        let status = set.status.unwrap_or_default();
        if [status.replicas, status.ready_replicas, status.updated_replicas] != [wanted; 3] {
            return Err(format!(
                "the StatefulSet is to have {wanted} replicas: {status:?}"
            ));
        }
        let (claims, volumes) = (
            state.count(Kind::PersistentVolumeClaim),
            state.count(Kind::PersistentVolume),
        );
        // As in Kubernetes, a claim remains if its pod was missing during the scale-down.
        if claims != volumes || claims < wanted.unsigned_abs() as usize {
            return Err(format!(
                "{wanted} replicas have {claims} claims and {volumes} volumes"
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
    match jobs.find(|job| !is_over(job)) {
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
pub(super) fn nightly(state: &State, set_at: i64) -> Result<(), String> {
    let Some(cron) = state.get(&object::key_of(Kind::CronJob, "default", "nightly")) else {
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

fn is_of(found: &Object, owner: &Object) -> bool {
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

pub(super) fn is_going(found: &Object) -> bool {
    object::meta(found).deletion_timestamp.is_some()
}

fn is_over(job: &Job) -> bool {
    let conditions = job.status.as_ref().map_or(&[][..], |status| &status.conditions);
    holds(conditions, "Complete") || holds(conditions, "Failed")
}

/// Returns a pod's conditions.
fn conditions(found: &Object) -> &[Condition] {
    let status = object::of::<Pod>(found).and_then(|pod| pod.status.as_ref());
    status.map_or(&[], |status| &status.conditions)
}

fn holds(conditions: &[Condition], name: &str) -> bool {
    conditions
        .iter()
        .any(|it| it.r#type == name && it.status == "True")
}

pub(super) fn node_of(pod: &Pod) -> &str {
    pod.spec.as_ref().map_or("", |spec| &spec.node_name)
}
