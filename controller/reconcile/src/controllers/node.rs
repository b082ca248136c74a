//! The node controller: readiness from leases, the pods of lost nodes, and eviction by taints.

use std::collections::BTreeMap;

use model::pod_spec::taint::{self, NO_EXECUTE, TolerationPeriod, UNREACHABLE};
use model::{Kind, object};
use proto::Feature;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Precondition, Remove};
use proto::v1::{Condition, Node, NodeStatus, NodeWatchdog, ObjectMeta, Taint};
use state::event::{self, EventSubject, PendingEvent};
use state::fields::conditions;
use state::key::ObjectKey;
use state::kinds::nodes::{NODE_STATUS_UNKNOWN, is_lost, out_of_service_taint, watchdog};
use state::kinds::storage::attachments::Failover;
use state::record::{PodRecord, controller_ref, millis};

use super::{
    Lease, OPERATIONS_MAX, ReconcileContext, ReconcileResult, delete, expect_version, fencing,
    set_pod_condition, set_status,
};

/// Nodes lost within this time count as lost together, probably by one cause such as a switch or the leader's own network.
const MASS_LOSS_WINDOW_MS: i64 = 60_000;

/// The longest wait before a CSI driver revokes the access of a pod that is not at-most-once: the fence of the default grace period. The
/// lost node does not terminate such a pod, so a longer grace period would only prolong the outage.
const REVOCATION_DELAY_MS_MAX: i64 = 40_000;

/// The reason of a pod that is unready because its node is lost.
const NODE_LOST: &str = "NodeLost";

/// Whether the pods of lost nodes are replaced.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum ReplacementMode {
    /// Pods of lost nodes are replaced on other nodes.
    #[default]
    Active,
    /// More than half of the nodes were lost together. A network failure is the likelier cause, so no pod is replaced.
    Paused { message: String },
}

/// Reconciles a node, which may be deleted and still have pods.
pub(super) fn reconcile(view: &ReconcileContext, key: &ObjectKey) -> ReconcileResult {
    let mut result = ReconcileResult::default();
    let name = key.name();
    let lease = view.leases.get(name);
    let Some(node) = view.state.node(name) else {
        // The Node is deleted, so no agent will confirm that its pods have stopped. At-most-once pods are removed after their fence, and
        // until then no machine can join under this name.
        let past_ms = match lease {
            Some(Lease::Lost {
                past_ms, drift_ms, ..
            }) => past_ms - drift_ms,
            Some(Lease::Live) | None => 0,
        };
        let (stopped, rest) = partition_fenced(view, &mut result, name, past_ms);
        let rest = rest.into_iter().filter(|(_, pod)| !pod.may_run_fenced());
        for (key, pod) in rest.chain(stopped).take(OPERATIONS_MAX) {
            remove(&mut result, Vec::new(), key, pod, view.now);
        }
        return result;
    };
    let Some(lease) = lease else { return result };
    update_conditions(&mut result, view, key, node, *lease);
    if *lease == Lease::Live {
        evict_by_taints(&mut result, view, name, node);
    }
    if let Lease::Lost {
        past_ms,
        since,
        drift_ms,
    } = *lease
    {
        // The removals trigger another reconcile for the remaining pods.
        if remove_out_of_service_pods(&mut result, view, key, node) {
            return result;
        }
        let since = lost_since(node).unwrap_or(since);
        // An at-most-once pod is removed only while the node is marked lost. The node is marked ready before it gets a new lease, so a
        // late removal fails its precondition.
        let past_ms = if is_lost(node) { past_ms - drift_ms } else { 0 };
        if record_watchdog_reset(&mut result, view, key, node, past_ms) {
            return result;
        }
        let (stopped, rest) = partition_fenced(view, &mut result, name, past_ms);
        for (key, pod) in rest {
            handle_pod_on_lost_node(&mut result, view, key, pod, since);
        }
        let version = node.metadata.as_ref().map_or("", |meta| &meta.resource_version);
        for (pod_key, pod) in stopped {
            if !should_remove(&mut result, view, pod_key, pod, since) {
                mark_unready(&mut result, view, pod_key, pod);
                continue;
            }
            remove(
                &mut result,
                vec![expect_version(key, version)],
                pod_key,
                pod,
                view.now,
            );
        }
    }
    result
}

/// Records that the watchdog of a node whose lease expired at least `past_ms` ago has reset it, once that is certain. Returns whether it
/// changes the node, which triggers another reconcile.
fn record_watchdog_reset(
    result: &mut ReconcileResult,
    view: &ReconcileContext,
    key: &ObjectKey,
    node: &Node,
    past_ms: i64,
) -> bool {
    let Some((promise, meta)) = watchdog(node)
        .filter(|it| !it.has_reset)
        .zip(node.metadata.as_ref())
    else {
        return false;
    };
    let left = fencing::reset_delay_ms(promise) - past_ms;
    if left > 0 {
        result.requeue(Some(view.now.saturating_add(left)));
        return false;
    }
    let subject = EventSubject {
        key,
        uid: &meta.uid,
        version: &meta.resource_version,
        now: view.now,
    };
    let message = format!(
        "Node {} has had no lease for longer than its watchdog allows, so its volumes can move",
        meta.name
    );
    let status = NodeStatus {
        watchdog: Some(NodeWatchdog {
            has_reset: true,
            ..NodeWatchdog::default()
        }),
        ..NodeStatus::default()
    };
    // A new lease and a new promise both change the node's version first, so a late verdict is rejected.
    result.add_step(
        vec![expect_version(key, &meta.resource_version)],
        vec![set_node_status(meta, status, Vec::new())],
        vec![subject.warning("WatchdogReset", message)],
    );
    true
}

/// Removes the pods of a node that an operator has declared powered off, except running pods that tolerate the taint. Returns whether it
/// removes a pod.
fn remove_out_of_service_pods(
    result: &mut ReconcileResult,
    view: &ReconcileContext,
    key: &ObjectKey,
    node: &Node,
) -> bool {
    let taint = out_of_service_taint(node).filter(|_| view.state.supports(Feature::OutOfServiceTaint));
    let Some((taint, meta)) = taint.zip(node.metadata.as_ref()) else {
        return false;
    };
    let earlier_steps = result.steps.len();
    for (pod_key, pod) in view.state.unfinished_pods_on(key.name()) {
        let until = tolerated_until(taint, pod, millis(taint.time_added.as_ref()));
        if pod.deleted.is_some() || until.is_some_and(|until| until <= view.now) {
            remove(
                result,
                vec![expect_version(key, &meta.resource_version)],
                pod_key,
                pod,
                view.now,
            );
        } else {
            result.requeue(until);
        }
    }
    result.steps.len() > earlier_steps
}

/// Returns how long after the expiry of its node's lease a pod is fenced; `None` if its replacement needs no fence.
fn required_fence_ms(view: &ReconcileContext, key: &ObjectKey, pod: &PodRecord) -> Option<i64> {
    if pod.may_run_fenced() {
        return Some(fencing::fence_delay_ms(pod));
    }
    match view.state.failover(key, pod) {
        Failover::Revocable { .. } => Some(fencing::fence_delay_ms(pod).min(REVOCATION_DELAY_MS_MAX)),
        // The wait is over, but the removal must still fail if the node returns first.
        Failover::Reset => Some(0),
        Failover::Unaffected | Failover::AwaitsReset | Failover::Unproven(_) => None,
    }
}

type Pods<'a> = Vec<(&'a ObjectKey, &'a PodRecord)>;

/// Splits the pods of a node whose lease expired at least `past_ms` ago into pods whose fence has expired, and the rest.
fn partition_fenced<'a>(
    view: &ReconcileContext<'a>,
    result: &mut ReconcileResult,
    node: &str,
    past_ms: i64,
) -> (Pods<'a>, Pods<'a>) {
    let pods = view.state.pod_records_on(node);
    let pods = pods.map(|(key, pod)| (key, pod.as_ref()));
    pods.filter(|(_, pod)| !pod.awaits_finalizers())
        .partition(|(key, pod)| {
            let Some(left) = required_fence_ms(view, key, pod).map(|delay| delay - past_ms) else {
                return false;
            };
            if left > 0 {
                result.requeue(Some(view.now.saturating_add(left)));
            }
            left <= 0
        })
}

pub(crate) fn replacement_mode<'a>(
    nodes: impl Iterator<Item = &'a Node>,
    leases: &BTreeMap<String, Lease>,
) -> ReplacementMode {
    let (mut count, mut lost) = (0, Vec::new());
    for node in nodes {
        let name = node.metadata.as_ref().map_or("", |meta| meta.name.as_str());
        let Some(lease) = leases.get(name) else {
            continue;
        };
        count += 1;
        if let Lease::Lost { since, .. } = lease {
            lost.push(lost_since(node).unwrap_or(*since));
        }
    }
    lost.sort_unstable();
    // Check the time window that ends at each loss, not only the latest. Otherwise a later single loss would end the pause after a mass
    // loss.
    let losses = lost.iter().filter_map(|last| {
        let from = last.saturating_sub(MASS_LOSS_WINDOW_MS);
        // Nodes that were lost long before do not count towards the total.
        let long_ago = lost.partition_point(|since| *since < from);
        let at_once = lost.partition_point(|since| since <= last) - long_ago;
        let before = count - long_ago;
        (at_once * 2 > before).then_some((at_once, before))
    });
    let Some((at_once, before)) = losses.max() else {
        return ReplacementMode::Active;
    };
    let message = format!(
        "{at_once} of {before} nodes were lost at once; their pods stay until some are back or deleted"
    );
    ReplacementMode::Paused { message }
}

/// Returns the committed time of a node's loss. A new leader sees the leases of all silent nodes expire together, so this is more
/// accurate.
fn lost_since(node: &Node) -> Option<i64> {
    let conditions = node.status.as_ref().map_or(&[][..], |status| &status.conditions);
    let ready = conditions::get(conditions, "Ready").filter(|ready| ready.reason == NODE_STATUS_UNKNOWN)?;
    Some(millis(ready.last_transition_time.as_ref()))
}

/// Deletes pods that do not tolerate the node's NoExecute taints, or whose `tolerationSeconds` have passed.
fn evict_by_taints(result: &mut ReconcileResult, view: &ReconcileContext, name: &str, node: &Node) {
    let taints = node.spec.as_ref().map_or(&[][..], |spec| &spec.taints);
    let no_execute: Vec<&Taint> = taints.iter().filter(|taint| taint.effect == NO_EXECUTE).collect();
    if no_execute.is_empty() {
        return;
    }
    let mut leaving = Vec::new();
    for (key, pod) in view
        .state
        .unfinished_pods_on(name)
        .filter(|(_, pod)| pod.is_active())
    {
        let until = no_execute.iter().filter_map(|taint| {
            // For a pod that is newer than the taint, the time counts from its creation.
            let since = millis(taint.time_added.as_ref()).max(millis(pod.created.as_ref()));
            tolerated_until(taint, pod, since)
        });
        match until.min() {
            None => {}
            Some(until) if until > view.now => result.requeue(Some(until)),
            Some(_) => leaving.push((key, pod)),
        }
    }
    for (key, pod) in leaving.into_iter().take(OPERATIONS_MAX) {
        let message = format!("Deleted the pod: it does not tolerate a taint of node {name}");
        let event = event::for_pod(key, pod, view.now, |pod| {
            pod.normal("TaintManagerEviction", message)
        });
        result.changed.push(key.clone());
        let mut operations = Vec::new();
        if view.state.supports(Feature::DisruptionBudgets) {
            // Reason and message as in Kubernetes (pkg/controller/tainteviction).
            operations.push(set_pod_condition(
                key,
                pod,
                Condition {
                    r#type: conditions::DISRUPTION_TARGET.to_owned(),
                    status: "True".to_owned(),
                    reason: "DeletionByTaintManager".to_owned(),
                    message: "Taint manager: deleting due to NoExecute taint".to_owned(),
                    ..Default::default()
                },
            ));
        }
        operations.push(delete(key, &pod.uid, "Background"));
        result.add_step(Vec::new(), operations, vec![event]);
    }
}

/// Returns until when a pod tolerates a taint that was added at `since`; `None`: forever.
fn tolerated_until(taint: &Taint, pod: &PodRecord, since: i64) -> Option<i64> {
    match taint::toleration_period(taint, pod.template.tolerations()) {
        TolerationPeriod::Untolerated => Some(since),
        TolerationPeriod::Seconds(seconds) => Some(since.saturating_add(i64::from(seconds.max(0)) * 1000)),
        TolerationPeriod::Forever => None,
    }
}

/// Updates the node's conditions.
fn update_conditions(
    result: &mut ReconcileResult,
    view: &ReconcileContext,
    key: &ObjectKey,
    node: &Node,
    lease: Lease,
) {
    let there = node.status.as_ref().map_or(&[][..], |status| &status.conditions);
    let condition = |kind: &str, status: &str, reason: &str, message: &str| Condition {
        r#type: kind.to_owned(),
        status: status.to_owned(),
        reason: reason.to_owned(),
        message: message.to_owned(),
        ..Default::default()
    };
    let mut wanted = vec![match lease {
        Lease::Live => condition("Ready", "True", "AgentReady", "the agent answers"),
        Lease::Lost { .. } => {
            // Keep the stored message of a node that never joined, because it states the actual cause.
            let reported =
                conditions::get(there, "Ready").filter(|ready| ready.reason == NODE_STATUS_UNKNOWN);
            let message = reported.map_or("the agent stopped sending heartbeats", |ready| &ready.message);
            condition("Ready", "Unknown", NODE_STATUS_UNKNOWN, message)
        }
    }];
    let mut removed = Vec::new();
    match (lease, view.replacement) {
        (Lease::Lost { .. }, ReplacementMode::Paused { message }) => {
            wanted.push(condition("ReplacementPaused", "True", "MassNodeLoss", message));
        }
        _ if conditions::get(there, "ReplacementPaused").is_some() => {
            removed.push("ReplacementPaused".to_owned())
        }
        _ => {}
    }
    wanted.retain(|wanted| {
        conditions::get(there, &wanted.r#type).is_none_or(|there| {
            (&there.status, &there.reason, &there.message)
                != (&wanted.status, &wanted.reason, &wanted.message)
        })
    });
    if wanted.is_empty() && removed.is_empty() {
        return;
    }
    let meta = node.metadata.clone().unwrap_or_default();
    let subject = EventSubject {
        key,
        uid: &meta.uid,
        version: &meta.resource_version,
        now: view.now,
    };
    let events = wanted.iter().map(|it| condition_event(subject, it)).collect();
    let status = NodeStatus {
        conditions: wanted,
        ..Default::default()
    };
    result.add_operation(set_node_status(&meta, status, removed), events);
}

fn set_node_status(meta: &ObjectMeta, status: NodeStatus, removed_conditions: Vec<String>) -> Op {
    let object = Node {
        metadata: Some(ObjectMeta {
            name: meta.name.clone(),
            uid: meta.uid.clone(),
            ..Default::default()
        }),
        status: Some(status),
        ..Default::default()
    };
    set_status(object::from(object), removed_conditions)
}

fn condition_event(node: EventSubject, condition: &Condition) -> PendingEvent {
    let (name, text) = (node.key.name(), &condition.message);
    match (condition.r#type.as_str(), condition.status.as_str()) {
        ("Ready", "True") => node.normal("NodeReady", format!("Node {name} is ready: {text}")),
        ("Ready", _) => node.warning("NodeNotReady", format!("Node {name} is not ready: {text}")),
        _ => node.warning("ReplacementPaused", text.clone()),
    }
}

/// Whether to remove a pod from a node that was lost at `since`. Terminating pods are removed, and so are pods that a controller replaces,
/// unless their data is only on that node. A StatefulSet's pod stays while it may run, because its replacement has the same name. A pod
/// that tolerates the loss stays as long as its toleration specifies.
fn should_remove(
    result: &mut ReconcileResult,
    view: &ReconcileContext,
    key: &ObjectKey,
    pod: &PodRecord,
    since: i64,
) -> bool {
    let loses_all_claims = match view.state.failover(key, pod) {
        // A replacement could not use the volume, whereas this pod continues if its node returns. Only a forced deletion overrides that.
        Failover::Unproven(_) | Failover::AwaitsReset if pod.grace_seconds != Some(0) => return false,
        Failover::Unproven(_) | Failover::AwaitsReset | Failover::Unaffected => false,
        Failover::Reset => true,
        Failover::Revocable { covers_all_claims } => covers_all_claims,
    };
    if pod.ordinal.is_some() && !pod.template.fenced && !loses_all_claims && !pod.status.finished {
        return false;
    }
    let owner = controller_ref(pod.template.owners()).map(|owner| owner.kind.as_str());
    let replacing = [
        Kind::ReplicaSet,
        Kind::Job,
        Kind::StatefulSet,
        Kind::ReplicationController,
    ]
    .map(Kind::as_str);
    let replaced = owner.is_some_and(|owner| replacing.contains(&owner));
    let replaced = matches!(view.replacement, ReplacementMode::Active) && replaced && !pod.status.finished;
    if pod.deleted.is_some() || !replaced {
        return pod.deleted.is_some();
    }
    if view.state.has_node_local_data(key, pod) {
        return false;
    }
    if pod.template.tolerations().is_empty() {
        return true;
    }
    match tolerated_until(&taint::system_taint(UNREACHABLE, NO_EXECUTE), pod, since) {
        Some(until) if until > view.now => result.requeue(Some(until)),
        Some(_) => return true,
        None => {}
    }
    false
}

/// Removes a pod from a lost node, or marks it unready. A bare pod stays because nothing would replace it, and an at-most-once pod stays
/// until it has certainly stopped.
fn handle_pod_on_lost_node(
    result: &mut ReconcileResult,
    view: &ReconcileContext,
    key: &ObjectKey,
    pod: &PodRecord,
    since: i64,
) {
    if should_remove(result, view, key, pod, since) && required_fence_ms(view, key, pod).is_none() {
        remove(result, Vec::new(), key, pod, view.now);
    } else {
        mark_unready(result, view, key, pod);
    }
}

/// Sets the `Ready` condition of a pod that stays on a lost node.
fn mark_unready(result: &mut ReconcileResult, view: &ReconcileContext, key: &ObjectKey, pod: &PodRecord) {
    let reported = || {
        let conditions = pod.status.decoded().conditions;
        conditions::get(&conditions, "Ready").is_some_and(|ready| ready.reason == NODE_LOST)
    };
    if pod.status.finished || reported() {
        return;
    }
    let unknown = match (view.state.has_node_local_data(key, pod), pod.may_run_fenced()) {
        (true, _) => "the pod cannot move, because its data is there",
        (_, true) => "the pod must not run twice, so it is not replaced until it has certainly stopped",
        _ => "the pod's state is unknown",
    };
    let message = format!("node {} is lost; {unknown}", pod.node);
    let lost = Condition {
        r#type: "Ready".to_owned(),
        status: "False".to_owned(),
        reason: NODE_LOST.to_owned(),
        message: message.clone(),
        ..Default::default()
    };
    result.changed.push(key.clone());
    let event = event::for_pod(key, pod, view.now, |pod| pod.warning("NodeNotReady", message));
    result.add_operation(set_pod_condition(key, pod, lost), vec![event]);
}

/// Removes a pod without waiting for its node, which is lost or deleted.
fn remove(
    result: &mut ReconcileResult,
    preconditions: Vec<Precondition>,
    key: &ObjectKey,
    pod: &PodRecord,
    now: i64,
) {
    let message = format!("Removed the pod: its node {} is lost or was deleted", pod.node);
    let event = event::for_pod(key, pod, now, |pod| pod.warning("NodeLost", message));
    let remove = Op::Remove(Remove {
        key: Some(key.to_proto()),
        uid: pod.uid.as_ref().to_owned(),
    });
    result.changed.push(key.clone());
    result.add_step(preconditions, vec![remove], vec![event]);
}
