//! Pairs the pods that a simulation removes with their replacements, and explains the result for each pair.

use std::collections::BTreeMap;

use model::Kind;
use model::annotations::at_most_once;
use rpc::v1::PodPrediction;
use state::State;
use state::fields::conditions;
use state::fit::NodeInfo;
use state::key::ObjectKey;
use state::kinds::storage::attachments::Failover;
use state::record::PodRecord;

use super::{replacement_pause, shorten};
use crate::journal::{Cause, workload_of};
use crate::sandbox::Sandbox;
use crate::viewer::Viewer;

/// Phrases of the scheduler's messages, each with a summary that mentions no other object.
const OBSTACLES: [(&str, &str); 13] = [
    ("lack memory", "memory"),
    ("lack cpu", "CPU"),
    ("lack ephemeral-storage", "ephemeral storage"),
    ("full of pods", "the limit of pods"),
    ("with host port", "a host port"),
    ("without the label", "node labels"),
    ("outside of nodeAffinity", "node affinity"),
    ("with the taint", "taints"),
    ("podAffinity", "pod affinity"),
    ("podAntiAffinity", "pod anti-affinity"),
    ("maxSkew", "topology spread"),
    ("pvc/", "its volumes"),
    ("cordoned", "cordoned nodes"),
];

#[derive(Clone, Copy)]
struct Pod<'a> {
    key: &'a ObjectKey,
    record: &'a PodRecord,
}

/// A pod before the simulation, and the pod that has its role afterwards. They may be the same pod.
struct Succession<'a> {
    old: Option<Pod<'a>>,
    new: Option<Pod<'a>>,
}

/// The role of a pod within its workload. Pods with the same role replace each other.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Role<'a> {
    /// A bare pod, a StatefulSet's pod, or a pod that outlives the simulation.
    Name(&'a ObjectKey),
    Node(&'a str),
    Index(i32),
    Replica,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Running,
    Pending,
    Gone,
    Unreachable,
    Blocked,
}

/// Returns one entry for each affected pod that the viewer may read, ordered by workload.
pub(super) fn predict(sandbox: &Sandbox, viewer: &Viewer) -> Vec<PodPrediction> {
    let mut predictions = Vec::new();
    for ((workload, _), [old, mut new]) in group_by_role(sandbox) {
        // A disrupted pod gets a running replacement first. Pending pods beyond those are new demand.
        new.sort_by_key(|pod| !pod.record.is_bound());
        for index in 0..old.len().max(new.len()) {
            let (old, new) = (old.get(index).copied(), new.get(index).copied());
            let describer = Describer {
                sandbox,
                viewer,
                workload: workload.as_ref(),
            };
            predictions.extend(describer.describe(&Succession { old, new }));
        }
    }
    predictions
}

/// The old and the new pods of each workload and role.
type Groups<'a> = BTreeMap<(Option<ObjectKey>, Role<'a>), [Vec<Pod<'a>>; 2]>;

fn group_by_role<'a>(sandbox: &'a Sandbox) -> Groups<'a> {
    let (before, after) = (&sandbox.journal.before, &sandbox.state);
    let untouched = sandbox
        .journal
        .blocked
        .keys()
        .filter(|key| !sandbox.journal.pods.contains_key(key));
    let mut groups = Groups::new();
    for key in sandbox.journal.pods.keys().chain(untouched) {
        let old = find_pod(before, key).filter(|pod| pod.is_active());
        // A terminating pod on a lost node may still block its replacement.
        let new = find_pod(after, key).filter(|pod| {
            pod.is_active() || (old.is_some() && pod.may_run_fenced() && sandbox.is_lost(&pod.node))
        });
        for (side, record) in [old, new].into_iter().enumerate() {
            let Some(record) = record else { continue };
            let workload = workload_of(after, before, new.unwrap_or(record));
            let has_fixed_name = workload.is_none() || record.ordinal.is_some() || old.and(new).is_some();
            let role = match (&record.pinned_node, record.index) {
                _ if has_fixed_name => Role::Name(key),
                (Some(node), _) => Role::Node(node),
                (None, Some(index)) => Role::Index(index),
                (None, None) => Role::Replica,
            };
            groups.entry((workload, role)).or_default()[side].push(Pod { key, record });
        }
    }
    groups
}

fn find_pod<'a>(state: &'a State, key: &ObjectKey) -> Option<&'a PodRecord> {
    Some(state.records().get(key)?.pod()?)
}

struct Describer<'a> {
    sandbox: &'a Sandbox<'a>,
    viewer: &'a Viewer<'a>,
    workload: Option<&'a ObjectKey>,
}

impl Describer<'_> {
    /// Returns `None` if the pod's situation is unchanged, or if the viewer may not read the pod.
    fn describe(&self, &Succession { old, new }: &Succession) -> Option<PodPrediction> {
        let subject = old.or(new)?;
        let (outcome, mut reason) = self.outcome(new);
        let cause = old.and_then(|pod| self.cause(pod));
        let cause_name = match (old, cause) {
            (None, _) => "Created",
            (_, Some(Cause::NodeLost)) => "NodeLost",
            (_, Some(Cause::Drained)) => "Drained",
            (_, Some(Cause::PreemptedBy(_))) => "Preempted",
            (_, Some(Cause::Deleted)) => "Deleted",
            _ if outcome == Outcome::Blocked => "Drained",
            _ if !subject.record.is_bound() && outcome != Outcome::Pending => "Waiting",
            _ => return None,
        };
        if let Some(Cause::PreemptedBy(preemptor)) = cause {
            let separator = if reason.is_empty() { "" } else { "; " };
            reason = format!(
                "preempted by {}{separator}{reason}",
                self.name_preemptor(preemptor)
            );
        }
        let problem = match outcome {
            Outcome::Running => false,
            Outcome::Pending | Outcome::Blocked => true,
            Outcome::Gone => {
                cause != Some(&Cause::Deleted) || (self.workload.is_none() && self.is_tainted(subject))
            }
            Outcome::Unreachable => subject.record.pinned_node.is_none(),
        };
        if outcome == Outcome::Gone && problem && reason.is_empty() {
            "no controller replaces it".clone_into(&mut reason);
        }
        let has_name = old.is_some() || self.workload.is_none() || subject.record.ordinal.is_some();
        let name = if has_name { subject.key.name() } else { "" };
        let namespace = subject.key.namespace();
        let node =
            |pod: Option<Pod>| pod.map_or_else(String::new, |pod| self.viewer.node_name(&pod.record.node));
        self.viewer
            .may_read(&ObjectKey::new(Kind::Pod, namespace, name))
            .then(|| PodPrediction {
                namespace: namespace.to_owned(),
                name: name.to_owned(),
                workload: self
                    .workload
                    .filter(|key| self.viewer.may_read(key))
                    .map(ObjectKey::to_proto),
                cause: cause_name.to_owned(),
                outcome: format!("{outcome:?}"),
                from_node: node(old),
                to_node: node(new),
                reason: shorten(reason),
                problem,
            })
    }

    fn cause(&self, pod: Pod) -> Option<&Cause> {
        self.sandbox.journal.pods.get(pod.key)?.as_ref()
    }

    fn outcome(&self, new: Option<Pod>) -> (Outcome, String) {
        let Some(pod) = new else {
            return (Outcome::Gone, String::new());
        };
        if !pod.record.is_bound() {
            return (Outcome::Pending, self.pending_reason(pod.record));
        }
        if self.sandbox.is_lost(&pod.record.node) {
            return (Outcome::Unreachable, self.unreachable_reason(pod));
        }
        if self.sandbox.awaits_attachment(pod.key, pod.record) {
            return (
                Outcome::Pending,
                "its CSI volume is attached to another node".to_owned(),
            );
        }
        let blocker = self.sandbox.journal.blocked.get(pod.key);
        let Some(blocker) = blocker.filter(|_| self.cause(pod).is_none()) else {
            return (Outcome::Running, String::new());
        };
        let budget = ObjectKey::from_proto(&blocker.budget).filter(|key| self.viewer.may_read(key));
        let budget = budget.map_or_else(
            || "a PodDisruptionBudget".to_owned(),
            |key| format!("pdb/{}", key.name()),
        );
        (Outcome::Blocked, format!("{budget} blocks its eviction"))
    }

    /// Whether a pod's node has a NoExecute taint, which deletes pods without a request to do so.
    fn is_tainted(&self, pod: Pod) -> bool {
        let node = NodeInfo::from_state(&self.sandbox.state, &pod.record.node);
        node.is_some_and(|node| node.has_no_execute_taint())
    }

    fn pending_reason(&self, pod: &PodRecord) -> String {
        let status = pod.status.decoded();
        let condition = conditions::get(&status.conditions, "PodScheduled");
        let Some(message) = condition
            .map(|it| &it.message)
            .filter(|message| !message.is_empty())
        else {
            return "it waits for its scheduling gates, or for another scheduler".to_owned();
        };
        if self.viewer.may_see_scheduler_messages() {
            return message.clone();
        }
        let obstacles = OBSTACLES.iter().filter(|(phrase, _)| message.contains(phrase));
        match Vec::from_iter(obstacles.map(|(_, summary)| *summary)).join(", ") {
            summary if summary.is_empty() => "no node fits".to_owned(),
            summary => format!("no node fits because of {summary}"),
        }
    }

    /// Explains why the node controller leaves a pod on a lost node.
    fn unreachable_reason(&self, Pod { key, record }: Pod) -> String {
        let state = &self.sandbox.state;
        let reason = if record.pinned_node.is_some() {
            "a DaemonSet's pod belongs to its node"
        } else if self.workload.is_none() {
            "no controller replaces it"
        } else if state.has_node_local_data(key, record) {
            "its volume is on the lost node"
        } else if matches!(state.failover(key, record), Failover::Unproven(_)) {
            "the lost node may still write to its CSI volume, until it gets the out-of-service taint"
        } else if replacement_pause(state, &record.node).is_some() {
            "no pod is replaced while most nodes are lost"
        } else if record.ordinal.is_some() && !record.template.fenced {
            let annotation = at_most_once::ANNOTATION;
            return format!("it may still be running; a StatefulSet replaces it only with {annotation}");
        } else {
            "its toleration or its fence lasts longer than the simulated time"
        };
        reason.to_owned()
    }

    /// Names the preemptor's workload, because the name of a new pod is not predictable.
    fn name_preemptor(&self, preemptor: &ObjectKey) -> String {
        let (before, after) = (&self.sandbox.journal.before, &self.sandbox.state);
        let workload = find_pod(after, preemptor).and_then(|pod| workload_of(after, before, pod));
        let key = workload.as_ref().unwrap_or(preemptor);
        match self.viewer.may_read(key) {
            true => format!("{}/{} in {}", key.kind.singular(), key.name(), key.namespace()),
            false => "a pod of higher priority".to_owned(),
        }
    }
}
