//! The DaemonSet controller: one pod on every node that matches the template.
//!
//! | state of a matching node | action |
//! |---|---|
//! | no pod | create one, which waits there for capacity |
//! | its pod has finished | create another after a backoff, which doubles while pods keep finishing sooner |
//! | its pod is outdated and unavailable | replace it at once, because it already counts as unavailable |
//! | its pod is outdated and available | replace it within `maxUnavailable`, or add a new one within `maxSurge` |
//! | an old and a new pod | delete the old one once the new one is available |
//!
//! Pods are pinned to their node at creation. So cordoned nodes get pods, and the pods of a lost node are not replaced elsewhere.
//! [`super::revisions`] stores the templates.

mod managed;

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use base::Backoff;
use model::kinds::daemon_set::{add_default_tolerations, revision_hash};
use model::kinds::stateful_set::REVISION;
use model::{Kind, object};
use proto::state::v1::NewPod;
use proto::v1::{
    DaemonSet, DaemonSetSpec, DaemonSetStatus, ObjectMeta, PodTemplateSpec, RollingUpdateDaemonSet,
};
use state::event::EventSubject;
use state::fields::int_or_percent::resolve_count;
use state::key::ObjectKey;
use state::node_view::endpoints::is_selected_by_service;
use state::record::{
    PodRecord, ROUTING_WAIT_MS_MAX, Template, controller_ref, is_recently_ready, may_be_unrouted, millis,
};

use super::config_rollout::current_template;
use super::replica_set::{
    PodAdopter, add_create_steps, admitted_pod_count, adopt_object, adoptable, creation_blocker, new_pods,
    pods, with_replica_failure,
};
use super::revisions::{RevisionOwner, Revisions, write_status};
use super::{BATCH_MAX, OPERATIONS_MAX, ReconcileContext, ReconcileResult, delete, expect_version};
use crate::rollout::{self, Decision, Target};

/// Finished pods kept per node until a pod is available there. The time between them determines the next backoff.
const FINISHED_KEPT: usize = 2;
/// The backoff after a finished pod.
const BACKOFF: Backoff = Backoff::from_millis(1_000, 900_000);

pub(super) fn reconcile(view: &ReconcileContext, key: &ObjectKey) -> ReconcileResult {
    let mut result = ReconcileResult::default();
    let Some(record) = view.state.records().get(key) else {
        return result;
    };
    let Some(set) = record.typed::<DaemonSet>() else {
        return result;
    };
    let owner = controller_ref(record.owners());
    let abandoned = owner.is_some_and(|owner| view.state.is_owner_deleted(owner));
    if record.is_terminating() || abandoned || view.is_namespace_terminating(key.namespace()) {
        return result;
    }
    if let (Some(meta), Some(spec)) = (&set.metadata, &set.spec)
        && let Some(template) = &current_template(view, key)
    {
        let owner = RevisionOwner {
            view,
            key,
            meta,
            template,
            limit: spec.revision_history_limit,
        };
        if adopt(&owner, spec, &mut result) {
            return result; // pods are counted once the change of ownership is applied
        }
        let Some(revisions) = Revisions::sync(&owner, &mut result, None) else {
            return result; // the template must be stored as a revision before pods are created from it
        };
        let mut turn = DaemonSetSync {
            view,
            key,
            set,
            meta,
            spec,
            template,
            revision: revisions.update,
            update: revisions.update,
            canary_nodes: BTreeSet::new(),
        };
        let decision = turn.advance_rollout(&mut result, &revisions);
        revisions.create_missing(&owner, &mut result, decision.as_ref());
        let kept = decision
            .iter()
            .flat_map(|it| rollout::retained_revisions(&it.status));
        let kept: Vec<&str> = kept.filter_map(|name| revisions.find(name)).collect();
        turn.run(&mut result, decision);
        let used = LazyCell::new(|| {
            pods(view.state, &meta.uid)
                .map(|(_, pod)| revision_label(pod))
                .collect::<BTreeSet<_>>()
        });
        revisions.prune_history(&owner, &mut result, |name| {
            kept.contains(&name) || used.contains(&Some(revision_hash(name)))
        });
    }
    result
}

/// Adopts orphaned pods and revisions, and releases pods that no longer match the selector. Returns whether there were any.
fn adopt(owner: &RevisionOwner, spec: &DaemonSetSpec, result: &mut ReconcileResult) -> bool {
    let taker = PodAdopter {
        view: owner.view,
        key: owner.key,
        meta: owner.meta,
        selector: spec.selector.as_ref(),
        template: Some(owner.template),
    };
    let adopted = taker.adopt(result);
    let released = taker.release(result);
    let prefix = format!("{}-", owner.key.name());
    let (kind, namespace) = (Kind::ControllerRevision, owner.key.namespace());
    let near = spec.selector.iter();
    let near = near.flat_map(|selector| adoptable(owner.view.state, kind, namespace, selector));
    let revisions: Vec<_> = near.filter(|(key, _)| key.name().starts_with(&prefix)).collect();
    for (orphan, record) in &revisions {
        adopt_object(result, orphan, record.object(orphan), Kind::DaemonSet, owner.meta);
    }
    adopted || released || !revisions.is_empty()
}

/// Returns a pod's revision label.
fn revision_label(pod: &PodRecord) -> Option<&str> {
    pod.template.labels().get(REVISION).map(String::as_str)
}

/// Returns the node that a pod runs on or waits for.
fn pod_node(pod: &PodRecord) -> &str {
    pod.pinned_node.as_deref().unwrap_or(&pod.node)
}

/// Returns the template as the pods have it, to match it against nodes.
fn pod_template(template: &PodTemplateSpec) -> Template {
    let mut template = template.clone();
    add_default_tolerations(template.spec.get_or_insert_default());
    Template::new(template)
}

/// A pod that is neither finished nor terminating.
#[derive(Clone, Copy)]
struct ActivePod<'a> {
    key: &'a ObjectKey,
    pod: &'a PodRecord,
    is_available: bool,
}

/// The DaemonSet's pods on one node.
#[derive(Default)]
struct NodePods<'a> {
    /// The node should have a pod.
    is_wanted: bool,
    /// An existing pod may stay, even if the node would not get a new one.
    may_stay: bool,
    /// The pod with the revision that the node should run.
    new: Option<ActivePod<'a>>,
    /// The pod with another revision.
    old: Option<ActivePod<'a>>,
    /// A terminating pod may still be running.
    has_terminating: bool,
    /// Finished pods, the newest first.
    finished: Vec<(&'a ObjectKey, &'a PodRecord)>,
}

/// The DaemonSet's pods, by node name.
type PodsByNode<'a> = BTreeMap<&'a str, NodePods<'a>>;

impl NodePods<'_> {
    fn any_pod(&self, what: impl Fn(&ActivePod) -> bool) -> bool {
        self.new.iter().chain(&self.old).any(what)
    }

    fn is_available(&self) -> bool {
        self.any_pod(|member| member.is_available)
    }
}

/// The update strategy for available outdated pods.
enum UpdateStrategy {
    /// The user deletes them.
    OnDelete,
    /// This many nodes may lack an available pod.
    Unavailable(usize),
    /// This many nodes may run a new pod beside the old one.
    Surge(usize),
}

impl UpdateStrategy {
    /// Resolves the strategy for `wanted` nodes. Percentages round up, as in Kubernetes.
    fn from_spec(spec: &DaemonSetSpec, wanted: usize) -> UpdateStrategy {
        let strategy = spec.update_strategy.as_ref();
        if strategy.is_some_and(|strategy| strategy.r#type == "OnDelete") {
            return UpdateStrategy::OnDelete;
        }
        let wanted = i32::try_from(wanted).unwrap_or(i32::MAX);
        let none = RollingUpdateDaemonSet::default();
        let rolling = strategy.and_then(|strategy| strategy.rolling_update.as_ref());
        let rolling = rolling.unwrap_or(&none);
        let count = |value: i32| usize::try_from(value).unwrap_or(0);
        let surge = rolling.max_surge.as_ref();
        match surge.map_or(0, |value| resolve_count(Some(value), wanted, true)) {
            0 => {
                let unavailable = rolling.max_unavailable.as_ref();
                let unavailable = unavailable.map_or(1, |value| resolve_count(Some(value), wanted, true));
                UpdateStrategy::Unavailable(count(unavailable))
            }
            surge => UpdateStrategy::Surge(count(surge)),
        }
    }
}

/// The pods to create and delete.
#[derive(Default)]
struct Plan<'a> {
    /// Nodes that get a pod.
    create: Vec<&'a str>,
    delete: Vec<(&'a ObjectKey, &'a PodRecord)>,
}

/// One reconcile of a DaemonSet.
struct DaemonSetSync<'a> {
    view: &'a ReconcileContext<'a>,
    key: &'a ObjectKey,
    set: &'a DaemonSet,
    meta: &'a ObjectMeta,
    spec: &'a DaemonSetSpec,
    /// The template that the nodes should run: the spec's, or the stable one during a canary or a rollback.
    template: &'a PodTemplateSpec,
    /// The name of that template's ControllerRevision.
    revision: &'a str,
    /// The ControllerRevision of the spec's template.
    update: &'a str,
    /// The nodes that run `update` instead of `revision`.
    canary_nodes: BTreeSet<&'a str>,
}

impl<'a> DaemonSetSync<'a> {
    fn run(&self, result: &mut ReconcileResult, decision: Option<Decision>) {
        let mut plan = Plan::default();
        let by_node = self.pods_by_node(result, &mut plan);
        let wanted = by_node.values().filter(|node_pods| node_pods.is_wanted).count();
        let strategy = UpdateStrategy::from_spec(self.spec, wanted);
        self.sync_nodes(result, &by_node, &strategy, &mut plan);
        self.replace_outdated(&by_node, &strategy, &mut plan);
        result.requeue(decision.as_ref().and_then(|it| it.requeue_at));
        if decision.as_ref().is_some_and(|it| it.target == Target::Hold) {
            plan = Plan::default();
        }
        let (canaries, others): (Vec<&str>, Vec<&str>) = plan
            .create
            .iter()
            .partition(|node| self.canary_nodes.contains(*node));
        let template = self.spec.template.as_ref().unwrap_or(self.template);
        let (created, mut failure_message) = self.create_admitted(result, &canaries, self.update, template);
        // Two sets of new pods in one reconcile would get the same names.
        if created == 0 {
            let (_, message) = self.create_admitted(result, &others, self.revision, self.template);
            failure_message = failure_message.or(message);
        }
        self.delete(result, &plan.delete);
        self.update_status(result, &by_node, failure_message, decision);
    }

    /// Creates pods on as many of the nodes as admission allows. Returns their number, and the reason for rejecting the rest.
    fn create_admitted(
        &self,
        result: &mut ReconcileResult,
        nodes: &[&str],
        revision: &str,
        template: &PodTemplateSpec,
    ) -> (usize, Option<String>) {
        if nodes.is_empty() {
            return (0, None);
        }
        if let Some(message) = creation_blocker(self.view.state, self.key, template) {
            return (0, Some(message));
        }
        let (count, message) = admitted_pod_count(self.view, self.key, Some(template), result, nodes.len());
        self.create(result, nodes.get(..count).unwrap_or_default(), revision);
        (count, message)
    }

    /// Groups the pods by node, including matching nodes without pods. If a node has duplicate pods, one stays and `plan` deletes the
    /// others.
    fn pods_by_node(&self, result: &mut ReconcileResult, plan: &mut Plan<'a>) -> PodsByNode<'a> {
        let template = pod_template(self.template);
        let nodes = self
            .view
            .nodes
            .iter()
            .filter(|(_, node)| node.allows_running(&template));
        let by_node = nodes.map(|(name, node)| {
            let node_pods = NodePods {
                may_stay: true,
                is_wanted: node.is_eligible_for(&template),
                ..NodePods::default()
            };
            (name.as_str(), node_pods)
        });
        let mut by_node: PodsByNode = by_node.collect();
        let mut all: Vec<_> = pods(self.view.state, &self.meta.uid).collect();
        all.sort_by_cached_key(|(_, pod)| self.created_at(pod)); // stable: pods of equal age stay in key order
        for (key, pod) in all {
            let node_pods = by_node.entry(pod_node(pod)).or_default();
            if pod.deleted.is_some() {
                node_pods.has_terminating |= !pod.status.finished;
                continue;
            }
            if pod.status.finished {
                node_pods.finished.insert(0, (key, pod));
                continue;
            }
            let member = ActivePod {
                key,
                pod,
                is_available: self.is_available(result, key, pod),
            };
            let place = match self.is_up_to_date(pod) {
                true => &mut node_pods.new,
                false => &mut node_pods.old,
            };
            let surplus = match place {
                Some(there) if member.is_available && !there.is_available => place.replace(member),
                Some(_) => Some(member),
                None => place.replace(member),
            };
            plan.delete.extend(surplus.map(|member| (member.key, member.pod)));
        }
        by_node
    }

    fn is_up_to_date(&self, pod: &PodRecord) -> bool {
        let is_canary = self.canary_nodes.contains(pod_node(pod));
        revision_label(pod) == Some(revision_hash(if is_canary { self.update } else { self.revision }))
    }

    /// Whether a pod has been ready for `minReadySeconds` and, if a Service selects it, every node routes to it.
    fn is_available(&self, result: &mut ReconcileResult, key: &ObjectKey, pod: &PodRecord) -> bool {
        if !pod.status.ready {
            return false;
        }
        let (since, now) = (pod.status.ready_since, self.view.now);
        let wait = i64::from(self.spec.min_ready_seconds.max(0)) * 1000;
        if is_recently_ready(since, wait, now) {
            result.requeue(Some(since.saturating_add(wait)));
            return false;
        }
        let is_propagating = pod.routing_revision > self.view.settled && may_be_unrouted(since, now);
        if !is_propagating || !is_selected_by_service(self.view.state, key, pod) {
            return true;
        }
        result.requeue(Some(since.saturating_add(ROUTING_WAIT_MS_MAX)));
        result.requeue_at_revision = result
            .requeue_at_revision
            .into_iter()
            .chain([pod.routing_revision])
            .min();
        false
    }

    /// Creates pods on matching nodes that have none, and deletes the pods on other nodes.
    fn sync_nodes(
        &self,
        result: &mut ReconcileResult,
        by_node: &PodsByNode<'a>,
        strategy: &UpdateStrategy,
        plan: &mut Plan<'a>,
    ) {
        let may_stand_beside = matches!(strategy, UpdateStrategy::Surge(_));
        for (node, node_pods) in by_node {
            if !node_pods.is_wanted {
                let active = node_pods
                    .new
                    .iter()
                    .chain(&node_pods.old)
                    .filter(|_| !node_pods.may_stay);
                plan.delete.extend(active.map(|member| (member.key, member.pod)));
                plan.delete.extend(&node_pods.finished);
                continue;
            }
            let kept = if node_pods.is_available() {
                0
            } else {
                FINISHED_KEPT
            };
            plan.delete.extend(node_pods.finished.iter().skip(kept));
            if node_pods.any_pod(|_| true) || (node_pods.has_terminating && !may_stand_beside) {
                continue;
            }
            match self.backoff_until(&node_pods.finished) {
                Some(time) if self.view.now < time => result.requeue(Some(time)),
                _ => plan.create.push(*node),
            }
        }
    }

    /// Replaces as many outdated pods as the strategy allows now.
    fn replace_outdated(&self, by_node: &PodsByNode<'a>, strategy: &UpdateStrategy, plan: &mut Plan<'a>) {
        let wanted = || by_node.iter().filter(|(_, node_pods)| node_pods.is_wanted);
        // Nodes with an available old pod and no new one.
        let mut candidates = Vec::new();
        for (node, node_pods) in wanted() {
            let Some(old) = node_pods.old else { continue };
            let should_delete = match (&node_pods.new, strategy) {
                (Some(new), _) => new.is_available || !old.is_available,
                (None, UpdateStrategy::OnDelete) => false,
                (None, _) => !old.is_available,
            };
            if should_delete {
                plan.delete.push((old.key, old.pod));
                if node_pods.new.is_none() && matches!(strategy, UpdateStrategy::Surge(_)) {
                    plan.create.push(*node);
                }
            } else if node_pods.new.is_none() {
                candidates.push((*node, old));
            }
        }
        if candidates.is_empty() {
            return;
        }
        match *strategy {
            UpdateStrategy::OnDelete => {}
            UpdateStrategy::Unavailable(most) => {
                let is_proven =
                    wanted().any(|(_, node_pods)| node_pods.new.is_some_and(|new| new.is_available));
                // A lost node may stay away indefinitely, so it must not block the rollout. It gets its new pod when it returns.
                let missing = wanted().filter(|(node, node_pods)| {
                    !node_pods.is_available()
                        && !self.keeps_failing(node_pods, is_proven)
                        && self.view.state.is_node_alive(node)
                });
                let budget = most.saturating_sub(missing.count());
                let old = candidates.into_iter().take(budget);
                plan.delete.extend(old.map(|(_, old)| (old.key, old.pod)));
            }
            UpdateStrategy::Surge(most) => {
                let beside = wanted().filter(|(_, node_pods)| {
                    let pair = node_pods.new.zip(node_pods.old);
                    pair.is_some_and(|(new, old)| !new.is_available && old.is_available)
                });
                let budget = most.saturating_sub(beside.count());
                plan.create
                    .extend(candidates.into_iter().take(budget).map(|(node, _)| node));
            }
        }
    }

    /// Whether a node keeps terminating its pods, for example under disk pressure, and so must not block the rollout. The new template must
    /// not be the cause: either an outdated pod has finished there, or a new pod is available on some node (`is_proven`).
    fn keeps_failing(&self, node_pods: &NodePods, is_proven: bool) -> bool {
        let mut finished = node_pods.finished.iter();
        finished.any(|(_, pod)| is_proven || !self.is_up_to_date(pod))
    }

    /// Returns the end of the backoff after finished pods.
    fn backoff_until(&self, finished: &[(&ObjectKey, &PodRecord)]) -> Option<i64> {
        let (_, last) = finished.first()?;
        let before = finished.get(1).map_or(0, |(_, before)| self.created_at(before));
        let between = match before {
            0 => 0,
            before => self.created_at(last).saturating_sub(before),
        };
        let pause = BACKOFF.delay_after_ms(between);
        Some(self.created_at(last).saturating_add(pause))
    }

    /// Returns a pod's creation time. A time far in the future means that the clock was set back, and becomes 0 so that it causes no
    /// backoff.
    fn created_at(&self, pod: &PodRecord) -> i64 {
        let created = millis(pod.created.as_ref());
        if created > self.view.now.saturating_add(BACKOFF.max_ms()) {
            return 0;
        }
        created
    }

    fn subject(&self) -> EventSubject<'_> {
        EventSubject {
            key: self.key,
            uid: &self.meta.uid,
            version: &self.meta.resource_version,
            now: self.view.now,
        }
    }

    fn create(&self, result: &mut ReconcileResult, nodes: &[&str], revision: &str) {
        let nodes = nodes.iter().take(OPERATIONS_MAX);
        let new = nodes
            .zip(new_pods(self.view.state, self.subject()))
            .map(|(node, pod)| NewPod {
                pinned: (*node).to_owned(),
                ..pod
            });
        let new: Vec<NewPod> = new.collect();
        let unchanged = expect_version(self.key, &self.meta.resource_version);
        add_create_steps(self.subject(), &unchanged, result, new, revision);
    }

    fn delete(&self, result: &mut ReconcileResult, pods: &[(&ObjectKey, &PodRecord)]) {
        for pods in pods.chunks(BATCH_MAX).take(OPERATIONS_MAX / BATCH_MAX) {
            let names = pods.iter().map(|(key, _)| key.name());
            let events = self.subject().pod_events("SuccessfulDelete", "Deleted", names);
            let deletes = pods.iter().map(|(key, pod)| delete(key, &pod.uid, "Background"));
            let unchanged = expect_version(self.key, &self.meta.resource_version);
            result.add_step(vec![unchanged], deletes.collect(), events);
            result.changed.extend(pods.iter().map(|(key, _)| (*key).clone()));
        }
    }

    fn update_status(
        &self,
        result: &mut ReconcileResult,
        by_node: &PodsByNode,
        failure: Option<String>,
        decision: Option<Decision>,
    ) {
        let (rollout, events) = decision.map(|it| (it.status, it.events)).unzip();
        let count = |of: &dyn Fn(&NodePods) -> bool| {
            let by_node = by_node.values().filter(|node_pods| of(node_pods)).count();
            i32::try_from(by_node).unwrap_or(i32::MAX)
        };
        let desired = count(&|node_pods| node_pods.is_wanted);
        let available = count(&|node_pods| node_pods.is_wanted && node_pods.is_available());
        let there = self.set.status.as_ref();
        let there = there.map_or(&[][..], |status| &status.conditions);
        let is_updated = |member: &ActivePod| revision_label(member.pod) == Some(revision_hash(self.update));
        let mut status = DaemonSetStatus {
            current_number_scheduled: count(&|node_pods| node_pods.is_wanted && node_pods.any_pod(|_| true)),
            number_misscheduled: count(&|node_pods| {
                !node_pods.is_wanted && (node_pods.has_terminating || node_pods.any_pod(|_| true))
            }),
            desired_number_scheduled: desired,
            number_ready: count(&|node_pods| {
                node_pods.is_wanted && node_pods.any_pod(|member| member.pod.status.ready)
            }),
            config: self.set.status.as_ref().and_then(|it| it.config.clone()),
            observed_generation: self.meta.generation,
            rollout,
            updated_number_scheduled: count(&|node_pods| {
                node_pods.is_wanted && node_pods.any_pod(is_updated)
            }),
            number_available: available,
            number_unavailable: desired - available,
            conditions: with_replica_failure(there, failure, self.view.now),
        };
        let before = self.set.status.as_ref().and_then(|it| it.rollout.as_deref());
        rollout::sync_stalled(
            &mut status.conditions,
            self.subject(),
            before,
            status.rollout.as_deref(),
        );
        if self.set.status.as_ref() == Some(&status) {
            return;
        }
        let events = events.or_else(|| status.config.as_ref().map(|_| Vec::new()));
        let metadata = ObjectMeta {
            uid: self.meta.uid.clone(),
            name: self.meta.name.clone(),
            namespace: self.meta.namespace.clone(),
            ..Default::default()
        };
        let object = DaemonSet {
            metadata: Some(metadata),
            status: Some(status),
            ..Default::default()
        };
        write_status(result, self.subject(), object::from(object), events);
    }
}
