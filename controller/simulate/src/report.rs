//! Describes the differences between the journal's first state and the sandbox's current one.

mod pods;

use std::collections::BTreeMap;

use model::rules::Progress;
use model::{Kind, object};
use proto::v1::{Object, PersistentVolume, StatefulSet};
use rpc::v1::{BudgetPrediction, ServicePrediction, SimulationReport, VolumePrediction, WorkloadPrediction};
use state::State;
use state::fields::conditions;
use state::key::ObjectKey;
use state::kinds::storage;

use crate::count;
use crate::sandbox::Sandbox;
use crate::viewer::Viewer;

/// Most entries in each list of a report, so that the response stays below the API's limit.
const ENTRIES_MAX: usize = 2_000;
/// The same for the loss of one among many nodes. It is about the number of pods on a full node.
const ENTRIES_PER_NODE_MAX: usize = 100;
/// The longest reason. The scheduler's reasons grow with the number of different taints and labels.
const REASON_BYTES_MAX: usize = 1 << 10;
/// The kinds that a report shows or mentions.
const REPORTED_KINDS: [Kind; 9] = [
    Kind::Node,
    Kind::Pod,
    Kind::Deployment,
    Kind::StatefulSet,
    Kind::DaemonSet,
    Kind::Job,
    Kind::Service,
    Kind::PodDisruptionBudget,
    Kind::PersistentVolumeClaim,
];

/// The entries that a report contains.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Detail {
    Everything,
    Problems,
}

pub(crate) fn build(sandbox: &Sandbox, viewer: &Viewer, detail: Detail) -> SimulationReport {
    let mut lists = ListLimiter {
        detail,
        problems: usize::from(has_hidden_blocker(sandbox, viewer)),
        omitted: 0,
    };
    SimulationReport {
        pods: lists.limit(pods::predict(sandbox, viewer), |pod| pod.problem),
        workloads: lists.limit(workloads(sandbox, viewer), |workload| workload.problem),
        services: lists.limit(services(sandbox, viewer), |_| true),
        budgets: lists.limit(budgets(sandbox, viewer), |_| true),
        volumes: lists.limit(volumes(sandbox, viewer), |_| true),
        notes: notes(sandbox, viewer, detail),
        problems: count(lists.problems),
        omitted: count(lists.omitted),
    }
}

/// Shortens the lists of a report, and counts their entries.
struct ListLimiter {
    detail: Detail,
    problems: usize,
    omitted: usize,
}

impl ListLimiter {
    fn limit<T>(&mut self, entries: Vec<T>, is_problem: fn(&T) -> bool) -> Vec<T> {
        let (mut kept, others): (Vec<T>, Vec<T>) = entries.into_iter().partition(is_problem);
        self.problems += kept.len();
        let limit = match self.detail {
            Detail::Problems => ENTRIES_PER_NODE_MAX,
            Detail::Everything => {
                kept.extend(others);
                ENTRIES_MAX
            }
        };
        self.omitted += kept.len().saturating_sub(limit);
        kept.truncate(limit);
        kept
    }
}

fn shorten(mut reason: String) -> String {
    reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
    reason
}

fn workloads(sandbox: &Sandbox, viewer: &Viewer) -> Vec<WorkloadPrediction> {
    let affected = sandbox.journal.ready.iter();
    let affected = affected.filter(|(key, _)| key.kind != Kind::Service && viewer.may_read(key));
    let predictions = affected.filter_map(|(key, ready)| {
        let [before, after] =
            [&sandbox.journal.before, &sandbox.state].map(|state| progress(state, key, viewer, sandbox.now));
        let is_new = has_new_spec(sandbox, key);
        let (reason, problem) = match after {
            Progress::Waiting(reason) => (reason, false),
            // An earlier failure is no effect of the events.
            Progress::Failed(reason) if is_new || !matches!(before, Progress::Failed(_)) => (reason, true),
            Progress::Failed(_) | Progress::Reached => (String::new(), false),
        };
        let has_changed = ready.lowest != ready.before || ready.now != ready.before;
        let is_stalled = is_new && !reason.is_empty();
        (has_changed || is_stalled || problem).then(|| WorkloadPrediction {
            workload: Some(key.to_proto()),
            ready_before: ready.before,
            ready_lowest: ready.lowest,
            ready_after: ready.now,
            reason: shorten(reason),
            problem,
        })
    });
    predictions.collect()
}

/// Whether the manifests have created or changed a workload.
fn has_new_spec(sandbox: &Sandbox, key: &ObjectKey) -> bool {
    let generation = |state: &State| Some(object::meta(&state.get(&key.to_proto())?).generation);
    generation(&sandbox.state) != generation(&sandbox.journal.before)
}

/// Returns a workload's progress. A workload that cannot create its pods has failed, and a deleted one has nothing left to do.
fn progress(state: &State, key: &ObjectKey, viewer: &Viewer, now: i64) -> Progress {
    let Some(workload) = state.get(&key.to_proto()) else {
        return Progress::Reached;
    };
    let Some(failure) = creation_failure(state, &workload) else {
        // The details after the first colon may quote the scheduler, as the evidence of a failed rollout does.
        let visible = |text: &str| match text.split_once(':') {
            Some((summary, _)) if !viewer.may_see_scheduler_messages() => summary.to_owned(),
            _ => text.to_owned(),
        };
        return match object::progress(&workload, now / 1_000) {
            Progress::Waiting(_) if key.kind == Kind::Job => Progress::Reached, // no Job finishes in a simulation
            Progress::Waiting(text) => {
                let prefix = format!("{}: ", object::display(&workload));
                Progress::Waiting(visible(text.strip_prefix(&prefix).unwrap_or(&text)))
            }
            Progress::Failed(text) => Progress::Failed(visible(&text)),
            Progress::Reached => Progress::Reached,
        };
    };
    // The message may quote a ResourceQuota with its usage, or a LimitRange.
    let mut limits = [Kind::ResourceQuota, Kind::LimitRange].into_iter();
    Progress::Failed(match limits.all(|kind| viewer.may_list(kind, key.namespace())) {
        true => format!("cannot create pods: {failure}"),
        false => "cannot create pods".to_owned(),
    })
}

fn creation_failure(state: &State, workload: &Object) -> Option<String> {
    // A StatefulSet has no condition for this.
    if let Some(set) = object::of::<StatefulSet>(workload) {
        let lacks_pods = set.status.as_ref()?.replicas < set.spec.as_ref()?.replicas.unwrap_or(1);
        return lacks_pods.then(|| state.pod_creation_blocker(workload))?;
    }
    let failure = conditions::get(object::conditions(workload), "ReplicaFailure")?;
    Some(failure.message.clone())
}

fn services(sandbox: &Sandbox, viewer: &Viewer) -> Vec<ServicePrediction> {
    let outages = sandbox.journal.ready.iter().filter(|(key, ready)| {
        let is_outage = key.kind == Kind::Service && ready.before > 0 && ready.lowest == 0;
        is_outage
            && sandbox.state.records().contains_key(*key)
            && viewer.may_read(key)
            && viewer.may_list(Kind::Pod, key.namespace()) // the numbers count pods
    });
    let predictions = outages.map(|(key, ready)| ServicePrediction {
        namespace: key.namespace().to_owned(),
        name: key.name().to_owned(),
        endpoints_before: ready.before,
        endpoints_after: ready.now,
    });
    predictions.collect()
}

fn budgets(sandbox: &Sandbox, viewer: &Viewer) -> Vec<BudgetPrediction> {
    let blockers = sandbox.journal.blocked.values();
    let budgets = blockers.filter_map(|blocker| Some((ObjectKey::from_proto(&blocker.budget)?, blocker)));
    let budgets: BTreeMap<_, _> = budgets.filter(|(key, _)| viewer.may_read(key)).collect();
    let predictions = budgets.into_iter().map(|(key, blocker)| BudgetPrediction {
        namespace: key.namespace().to_owned(),
        name: key.name().to_owned(),
        reason: blocker.message.clone(),
    });
    predictions.collect()
}

/// Whether the drain fails although the viewer sees no blocking PodDisruptionBudget. The failure concerns the node, which the viewer
/// may read.
fn has_hidden_blocker(sandbox: &Sandbox, viewer: &Viewer) -> bool {
    !sandbox.journal.blocked.is_empty() && budgets(sandbox, viewer).is_empty()
}

fn volumes(sandbox: &Sandbox, viewer: &Viewer) -> Vec<VolumePrediction> {
    let (state, lost) = (&sandbox.state, &sandbox.journal.lost_nodes);
    if lost.is_empty() {
        return Vec::new();
    }
    let predictions = state
        .entries(Kind::PersistentVolume, None, None)
        .filter_map(|(_, record)| {
            let volume = record
                .typed::<PersistentVolume>()
                .filter(|volume| storage::is_bound(volume))?;
            let nodes = state.volume_nodes(volume)?;
            let node = nodes.iter().find(|node| lost.contains(*node))?;
            let claim = volume.spec.as_ref()?.claim_ref.as_ref()?;
            let key = ObjectKey::new(Kind::PersistentVolumeClaim, &claim.namespace, &claim.name);
            let is_unreachable = nodes.iter().all(|node| sandbox.is_lost(node));
            (is_unreachable && viewer.may_read(&key)).then(|| VolumePrediction {
                namespace: claim.namespace.clone(),
                claim: claim.name.clone(),
                node: viewer.node_name(node),
            })
        });
    let mut predictions = Vec::from_iter(predictions);
    predictions.sort_by(|one, other| (&one.namespace, &one.claim).cmp(&(&other.namespace, &other.claim)));
    predictions
}

/// Returns the message of the leader if it replaces no pods because most nodes are lost.
fn replacement_pause<'a>(state: &'a State, node: &str) -> Option<&'a str> {
    let status = state.node(node)?.status.as_ref()?;
    Some(&conditions::get(&status.conditions, "ReplacementPaused")?.message)
}

fn notes(sandbox: &Sandbox, viewer: &Viewer, detail: Detail) -> Vec<String> {
    let journal = &sandbox.journal;
    let pause = journal
        .lost_nodes
        .first()
        .and_then(|node| replacement_pause(&sandbox.state, node));
    let notes = [
        (
            journal.is_drain_refused,
            "the drain cordons the nodes and then fails without evicting any pod, because a PodDisruptionBudget never allows an eviction",
        ),
        (
            has_hidden_blocker(sandbox, viewer),
            "a PodDisruptionBudget that you may not read blocks the drain",
        ),
        (
            journal.skipped_pod_admission,
            "admission webhooks or policies match the new pods; the simulation assumes that they admit the pods unchanged",
        ),
        (
            sandbox.is_changing(),
            "pods are still starting or terminating at the end of the simulated time; allow more time to settle",
        ),
        (
            detail == Detail::Everything && !viewer.may_list_all(&REPORTED_KINDS),
            "the report shows and counts only the objects that you may read",
        ),
    ];
    let notes = notes
        .into_iter()
        .filter_map(|(applies, note)| applies.then_some(note));
    pause.into_iter().chain(notes).map(str::to_owned).collect()
}
