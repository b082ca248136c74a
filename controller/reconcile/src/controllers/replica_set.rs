//! The controller for ReplicaSets and ReplicationControllers, and the adoption and pod creation that other workloads share.

use std::borrow::Cow;
use std::cell::LazyCell;
use std::cmp::Reverse;
use std::collections::BTreeSet;

use base::Backoff;
use model::kinds::replication_controller::as_replica_set;
use model::selector::Labels;
use model::{Kind, object};
use proto::Feature;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{CreatePods, NewPod, Precondition};
use proto::v1::{
    Condition, LabelSelector, Object, ObjectMeta, OwnerReference, PodTemplateSpec, ReplicaSet,
    ReplicaSetStatus, ReplicationController,
};
use state::State;
use state::event::EventSubject;
use state::fields::conditions;
use state::fields::quantity::HostPort;
use state::key::ObjectKey;
use state::node_view::endpoints::is_selected_by_service;
use state::record::{PodRecord, Record, Template, controller_ref, millis, timestamp};
use state::{identity, rbac};

use super::{
    BATCH_MAX, OPERATIONS_MAX, ReconcileContext, ReconcileResult, delete, expect_version, scale_down,
    set_status,
};

/// The condition of a workload that cannot create pods.
pub(super) const REPLICA_FAILURE: &str = "ReplicaFailure";
/// Finished pods that a ReplicaSet keeps for diagnosis.
const FINISHED_KEPT: usize = 5;
/// The backoff after a pod has finished, for example because its node rejected it.
const BACKOFF: Backoff = Backoff::from_millis(1_000, 60_000);

/// The pod counts of a ReplicaSet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ReplicaCounts {
    /// Neither finished nor terminating.
    pub(super) active: i32,
    pub(super) labelled: i32,
    pub(super) ready: i32,
    pub(super) available: i32,
    /// Including terminating pods.
    pub(super) running: i32,
    /// The status field `terminatingReplicas`, which is 0 below its schema level.
    pub(super) terminating: i32,
    /// Terminating pods that must exit before they are replaced.
    pub(super) blocking: i32,
    /// At-most-once pods that are active or may still run.
    pub(super) fenced: i32,
    /// When another pod may become available.
    pub(super) next_available: Option<i64>,
    /// The revision that all nodes must reach for another pod to become available.
    pub(super) settles: Option<u64>,
}

/// Returns all pods of the controller with this uid.
pub(super) fn pods<'a>(
    state: &'a State,
    uid: &'a str,
) -> impl Iterator<Item = (&'a ObjectKey, &'a PodRecord)> {
    managed_pods(state.owned(uid), uid)
}

/// Returns the pods of a controller that are neither finished nor terminating, without visiting the finished ones.
pub(super) fn active_pods<'a>(
    state: &'a State,
    uid: &'a str,
) -> impl Iterator<Item = (&'a ObjectKey, &'a PodRecord)> {
    unfinished_pods(state, uid).filter(|(_, pod)| pod.is_active())
}

/// Like [`active_pods`], including the terminating pods.
pub(super) fn unfinished_pods<'a>(
    state: &'a State,
    uid: &'a str,
) -> impl Iterator<Item = (&'a ObjectKey, &'a PodRecord)> {
    managed_pods(state.owned_unfinished(uid), uid)
}

fn managed_pods<'a>(
    owned: impl Iterator<Item = (&'a ObjectKey, &'a Record)>,
    uid: &'a str,
) -> impl Iterator<Item = (&'a ObjectKey, &'a PodRecord)> {
    owned.filter_map(move |(key, record)| {
        let Record::Pod(pod) = record else { return None };
        let managed = controller_ref(pod.template.owners()).is_some_and(|owner| owner.uid == uid);
        managed.then_some((key, pod.as_ref()))
    })
}

pub(super) fn count_replicas(view: &ReconcileContext, set: &ReplicaSet) -> ReplicaCounts {
    let uid = set.metadata.as_ref().map_or("", |meta| meta.uid.as_str());
    let spec = set.spec.as_ref();
    let min_ready = spec.map_or(0, |spec| spec.min_ready_seconds);
    let wanted = spec.and_then(|spec| spec.template.as_ref()?.metadata.as_ref());
    let mut counts = ReplicaCounts::default();
    for (template, class) in view.classes(uid) {
        let labels = template.labels();
        let labelled = wanted.is_none_or(|meta| {
            meta.labels
                .iter()
                .all(|(key, value)| labels.get(key) == Some(value))
        });
        let is_served = || {
            let mut alike = pods(view.state, uid).filter(|(_, pod)| pod.template.hash == template.hash);
            alike
                .next()
                .is_some_and(|(key, pod)| is_selected_by_service(view.state, key, pod))
        };
        let available = class.available(min_ready, view.settled, view.now, is_served);
        counts.active += class.active;
        counts.labelled += if labelled { class.active } else { 0 };
        counts.ready += class.ready;
        counts.available += available.count;
        counts.running += class.running;
        counts.blocking += class.blocking;
        counts.fenced += class.blocking + if template.fenced { class.active } else { 0 };
        counts.next_available = counts.next_available.into_iter().chain(available.next).min();
        counts.settles = counts.settles.into_iter().chain(available.settles).min();
    }
    if view.state.supports(Feature::TerminatingReplicas) {
        counts.terminating = counts.running - counts.active;
    }
    counts
}

pub(super) fn reconcile(view: &ReconcileContext, key: &ObjectKey) -> ReconcileResult {
    let mut result = ReconcileResult::default();
    let Some(record) = view.state.records().get(key) else {
        return result;
    };
    let older = record.typed::<ReplicationController>().map(as_replica_set);
    let Some(set) = record.replica_set().map(Cow::Borrowed).or(older.map(Cow::Owned)) else {
        return result;
    };
    let owner = controller_ref(record.owners());
    let abandoned = owner.is_some_and(|owner| view.state.is_owner_deleted(owner));
    if record.is_terminating() || abandoned || view.is_namespace_terminating(key.namespace()) {
        return result;
    }
    if let Some(meta) = &set.metadata {
        let sync = ReplicaSetSync {
            view,
            key,
            set: &set,
            meta,
        };
        sync.run(&mut result);
    }
    result
}

/// One reconcile of a ReplicaSet.
struct ReplicaSetSync<'a> {
    view: &'a ReconcileContext<'a>,
    key: &'a ObjectKey,
    set: &'a ReplicaSet,
    meta: &'a ObjectMeta,
}

impl ReplicaSetSync<'_> {
    fn run(&self, result: &mut ReconcileResult) {
        let spec = self.set.spec.as_ref();
        let adopter = PodAdopter {
            view: self.view,
            key: self.key,
            meta: self.meta,
            selector: spec.and_then(|spec| spec.selector.as_ref()),
            template: spec.and_then(|spec| spec.template.as_ref()),
        };
        let adopted = adopter.adopt(result);
        if adopter.release(result) || adopted {
            return; // pods are counted once the change of ownership is applied
        }
        let wanted = self.set.spec.as_ref().and_then(|spec| spec.replicas);
        let wanted = wanted.unwrap_or(1).max(0);
        let counts = count_replicas(self.view, self.set);
        result.requeue(counts.next_available);
        result.requeue_at_revision = counts.settles;
        let finished = self.finished_pods();
        let old = finished.iter().skip(FINISHED_KEPT).copied();
        self.delete(result, &[], old.collect());
        let mut failure_message = self.creation_blocker();
        if counts.active < wanted {
            let missing = usize::try_from(wanted - counts.active - counts.blocking).unwrap_or(0);
            if missing > 0 && failure_message.is_none() {
                let template = spec.and_then(|spec| spec.template.as_ref());
                let (allowed_count, why) = admitted_pod_count(self.view, self.key, template, result, missing);
                failure_message = why;
                match self.backoff_until(&finished) {
                    Some(time) if self.view.now < time => result.requeue(Some(time)),
                    _ => {
                        let unchanged = expect_version(self.key, &self.meta.resource_version);
                        create(self.view, self.subject(), unchanged, result, allowed_count);
                        if failure_message.is_none() && !self.view.rejected.contains(self.key) {
                            return; // the new pods trigger another reconcile, which writes the status
                        }
                        failure_message = failure_message.or_else(|| self.ingress_conflict());
                    }
                }
            }
        } else if counts.active > wanted {
            let surplus = usize::try_from(counts.active - wanted).unwrap_or(0);
            let surplus = surplus.min(OPERATIONS_MAX);
            let victims = scale_down::pods_to_delete(self.view, self.meta, surplus);
            self.delete(
                result,
                &[expect_version(self.key, &self.meta.resource_version)],
                victims,
            );
        }
        let there = self.set.status.as_ref();
        let there = there.map_or(&[][..], |status| &status.conditions);
        let status = ReplicaSetStatus {
            replicas: counts.active,
            fully_labeled_replicas: counts.labelled,
            ready_replicas: counts.ready,
            available_replicas: counts.available,
            terminating_replicas: if self.key.kind == Kind::ReplicaSet {
                counts.terminating
            } else {
                0
            },
            observed_generation: self.meta.generation,
            conditions: with_replica_failure(
                there,
                failure_message.filter(|_| counts.active < wanted),
                self.view.now,
            ),
        };
        if self.set.status.as_ref() != Some(&status) {
            let metadata = ObjectMeta {
                uid: self.meta.uid.clone(),
                name: self.meta.name.clone(),
                namespace: self.meta.namespace.clone(),
                ..Default::default()
            };
            let (metadata, status) = (Some(metadata), Some(status));
            let object = match self.key.kind {
                Kind::ReplicationController => object::from(ReplicationController {
                    metadata,
                    status,
                    ..Default::default()
                }),
                _ => object::from(ReplicaSet {
                    metadata,
                    status,
                    ..Default::default()
                }),
            };
            result.add_operation(set_status(object, Vec::new()), Vec::new());
        }
    }

    fn subject(&self) -> EventSubject<'_> {
        EventSubject {
            key: self.key,
            uid: &self.meta.uid,
            version: &self.meta.resource_version,
            now: self.view.now,
        }
    }

    fn delete(
        &self,
        result: &mut ReconcileResult,
        preconditions: &[Precondition],
        pods: Vec<(&ObjectKey, &PodRecord)>,
    ) {
        for pods in pods.chunks(BATCH_MAX) {
            let names = pods.iter().map(|(key, _)| key.name());
            let events = self.subject().pod_events("SuccessfulDelete", "Deleted", names);
            let deletes = pods.iter().map(|(key, pod)| delete(key, &pod.uid, "Background"));
            result.add_step(preconditions.to_vec(), deletes.collect(), events);
            result.changed.extend(pods.iter().map(|(key, _)| (*key).clone()));
        }
    }

    fn creation_blocker(&self) -> Option<String> {
        let template = self.set.spec.as_ref()?.template.as_ref()?;
        creation_blocker(self.view.state, self.key, template)
    }

    /// Returns a conflict of the pods' host ports with an Ingress. It does not stop creation attempts, because deleting the Ingress would
    /// not trigger a reconcile.
    fn ingress_conflict(&self) -> Option<String> {
        let template = self.set.spec.as_ref()?.template.as_ref()?;
        self.view
            .state
            .host_port_ingress_conflict(&HostPort::from_spec(template.spec.as_ref()?))
    }

    /// Returns the finished pods, newest first.
    fn finished_pods(&self) -> Vec<(&ObjectKey, &PodRecord)> {
        let keys = self
            .view
            .classes(&self.meta.uid)
            .flat_map(|(_, class)| &class.finished);
        let mut finished: Vec<(&ObjectKey, &PodRecord)> = keys
            .filter_map(|key| Some((key, self.view.state.records().get(key)?.pod()?.as_ref())))
            .collect();
        finished.sort_by_key(|(key, pod)| (Reverse(self.created_at(pod)), *key));
        finished
    }

    /// Returns the end of the backoff after finished pods.
    fn backoff_until(&self, finished: &[(&ObjectKey, &PodRecord)]) -> Option<i64> {
        let (_, last) = finished.first()?;
        let wait = BACKOFF.delay_ms(u32::try_from(finished.len() - 1).unwrap_or(u32::MAX));
        Some(self.created_at(last).saturating_add(wait))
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
}

/// Adopts and releases pods for a workload, like Kubernetes' `ControllerRefManager`.
pub(super) struct PodAdopter<'a> {
    pub(super) view: &'a ReconcileContext<'a>,
    pub(super) key: &'a ObjectKey,
    pub(super) meta: &'a ObjectMeta,
    pub(super) selector: Option<&'a LabelSelector>,
    pub(super) template: Option<&'a PodTemplateSpec>,
}

impl PodAdopter<'_> {
    /// Adopts orphaned pods that match the selector. Returns whether there were any.
    pub(super) fn adopt(&self, result: &mut ReconcileResult) -> bool {
        self.adopt_if(result, |_| true)
    }

    /// Like [`PodAdopter::adopt`], for the pods that `is_usable` accepts.
    pub(super) fn adopt_if(
        &self,
        result: &mut ReconcileResult,
        is_usable: impl Fn(&PodRecord) -> bool,
    ) -> bool {
        let Some(selector) = self.selector else {
            return false;
        };
        let mut free = self.view.classes.unowned_in(self.key.namespace());
        let labels = LazyCell::new(|| nonempty_selector(selector));
        let is_selected =
            |template: &Template| labels.as_ref().is_some_and(|it| it.matches(template.labels()));
        if !free.any(|(template, class)| class.active > 0 && is_selected(template)) {
            return false;
        }
        let mut found = false;
        for (orphan, record) in adoptable(self.view.state, Kind::Pod, self.key.namespace(), selector) {
            let Record::Pod(pod) = record else { continue };
            // Only a DaemonSet can use a pod that is pinned to its node.
            if pod.is_active()
                && pod.pinned_node.is_some() == (self.key.kind == Kind::DaemonSet)
                && is_usable(pod)
            {
                found = true;
                adopt_object(result, orphan, record.object(orphan), self.key.kind, self.meta);
            }
        }
        found
    }

    /// Releases pods that no longer match the selector, for example after a user relabelled one to debug it. They keep running. Returns
    /// whether there were any.
    pub(super) fn release(&self, result: &mut ReconcileResult) -> bool {
        let uid = &self.meta.uid;
        let template = self.template.and_then(|template| template.metadata.as_ref());
        // The common case: all pods have the template's labels.
        let is_like_new = |pods: &Template| template.is_some_and(|meta| meta.labels == *pods.labels());
        if self.view.classes(uid).all(|(pods, _)| is_like_new(pods)) {
            return false;
        }
        let Some(Ok(selector)) = self.selector.map(Labels::from_selector) else {
            return false;
        };
        let means_new_ones = template.is_some_and(|meta| selector.matches(&meta.labels));
        if !means_new_ones {
            return false; // the template itself does not match: each new pod would be released and replaced
        }
        // A released at-most-once pod would run beside its replacement.
        let should_release = |template: &Template| !template.fenced && !selector.matches(template.labels());
        let mut classes = self.view.classes(uid);
        if !classes.any(|(template, class)| class.active > 0 && should_release(template)) {
            return false;
        }
        for (key, pod) in active_pods(self.view.state, uid).filter(|(_, pod)| should_release(&pod.template)) {
            let mut object: Object = object::from(pod.assemble(key));
            let meta = object::meta_mut(&mut object);
            meta.owner_references.retain(|owner| owner.uid != *uid);
            let seen = meta.resource_version.clone();
            result.changed.push(key.clone());
            result.put(key, &seen, object);
        }
        true
    }
}

/// Returns why no pod can be created from a template.
pub(super) fn creation_blocker(
    state: &State,
    owner: &ObjectKey,
    template: &PodTemplateSpec,
) -> Option<String> {
    let spec = template.spec.as_ref()?;
    let (namespace, name) = (owner.namespace(), &spec.service_account_name);
    if !state.has_service_account(namespace, name) {
        return Some(rbac::missing_account_error(namespace, name));
    }
    if let Err(error) = state.resolve_runtime_class(spec) {
        return Some(error.into());
    }
    let priority = state.resolve_priority_class(spec).err().map(String::from);
    priority.or_else(|| state.services().host_port_conflict(&HostPort::from_spec(spec)))
}

/// Returns how many of the missing pods Pod Security and quotas admit, and the reason for rejecting the rest.
pub(super) fn admitted_pod_count(
    view: &ReconcileContext,
    owner: &ObjectKey,
    template: Option<&PodTemplateSpec>,
    result: &mut ReconcileResult,
    missing: usize,
) -> (usize, Option<String>) {
    let (state, Some(template), 1..) = (view.state, template, missing) else {
        return (missing, None);
    };
    if let Some(allowance) = view
        .pod_admission
        .allowance(view, owner, template, result, missing)
    {
        return allowance;
    }
    let (pods, error) = match state.pod_security_error(owner.namespace(), owner.name(), template) {
        Some(error) => (0, Some(error)),
        None => {
            let allowance = state.pod_allowance(owner.namespace(), template, missing);
            result.is_quota_blocked |= allowance.reason.is_some();
            (allowance.pods, allowance.reason)
        }
    };
    if let (Some(error), Some(record)) = (&error, state.records().get(owner)) {
        let subject = EventSubject {
            key: owner,
            uid: record.uid(),
            version: &record.resource_version().to_string(),
            now: view.now,
        };
        result.failed_create = Some(subject.warning("FailedCreate", format!("Error creating: {error}")));
    }
    (pods, error)
}

/// Returns the conditions with `ReplicaFailure` set or removed.
pub(super) fn with_replica_failure(there: &[Condition], failure: Option<String>, now: i64) -> Vec<Condition> {
    match failure {
        None => there
            .iter()
            .filter(|it| it.r#type != REPLICA_FAILURE)
            .cloned()
            .collect(),
        Some(message) => {
            let failed = Condition {
                r#type: REPLICA_FAILURE.to_owned(),
                status: "True".to_owned(),
                reason: "FailedCreate".to_owned(),
                message,
                ..Default::default()
            };
            conditions::merge(there, &[failed], &timestamp(now))
        }
    }
}

/// Creates up to `missing` pods from an owner's template, under a precondition.
pub(super) fn create(
    view: &ReconcileContext,
    owner: EventSubject,
    expected: Precondition,
    result: &mut ReconcileResult,
    missing: usize,
) {
    let new = new_pods(view.state, owner).take(missing.min(OPERATIONS_MAX));
    add_create_steps(owner, &expected, result, new.collect(), "");
}

/// Returns an endless sequence of pods with free names. Names and uids derive from the owner and the revision, so reconciling the same
/// state yields the same pods, and a late command of an old leader creates no duplicate.
pub(super) fn new_pods<'a>(state: &'a State, owner: EventSubject<'a>) -> impl Iterator<Item = NewPod> {
    let prefix = [owner.key.name(), "-"].concat();
    let mut taken = BTreeSet::new();
    let all = identity::names_and_uids(prefix, &[owner.uid, &state.revision().to_string()]);
    let free = all.filter(move |(name, _)| {
        let key = ObjectKey::new(Kind::Pod, owner.key.namespace(), name);
        !state.records().contains_key(&key) && taken.insert(key)
    });
    free.map(|(name, uid)| NewPod {
        uid,
        name,
        ..NewPod::default()
    })
}

/// Adds the steps that create these pods, in batches, under a precondition. An empty `revision` selects the owner's template.
pub(super) fn add_create_steps(
    owner: EventSubject,
    expected: &Precondition,
    result: &mut ReconcileResult,
    mut new: Vec<NewPod>,
    revision: &str,
) {
    while !new.is_empty() {
        let rest = new.split_off(new.len().min(BATCH_MAX));
        let pods = std::mem::replace(&mut new, rest);
        let names = pods.iter().map(|pod| pod.name.as_str());
        let events = owner.pod_events("SuccessfulCreate", "Created", names);
        let create = CreatePods {
            owner: Some(owner.key.to_proto()),
            uid: owner.uid.to_owned(),
            pods,
            revision: revision.to_owned(),
            admitted: None,
        };
        result.add_step(
            vec![expected.clone()],
            vec![Op::CreatePods(Box::new(create))],
            events,
        );
    }
}

/// Writes an object with a new controller reference.
pub(super) fn adopt_object(
    result: &mut ReconcileResult,
    key: &ObjectKey,
    mut object: Object,
    kind: Kind,
    owner: &ObjectMeta,
) {
    let meta = object::meta_mut(&mut object);
    meta.owner_references.push(controller_reference(kind, owner));
    let seen = meta.resource_version.clone();
    result.changed.push(key.clone());
    result.put(key, &seen, object);
}

/// Parses a selector; `None` if it matches everything.
fn nonempty_selector(selector: &LabelSelector) -> Option<Labels> {
    // Stored selectors are validated. An invalid one matches nothing.
    Labels::from_selector(selector)
        .ok()
        .filter(|labels| !labels.is_empty())
}

/// Returns the objects of a kind that have no controller and match a selector; none for an empty selector.
pub(super) fn adoptable<'a>(
    state: &'a State,
    kind: Kind,
    namespace: &str,
    selector: &LabelSelector,
) -> Vec<(&'a ObjectKey, &'a Record)> {
    let labels = LazyCell::new(|| nonempty_selector(selector));
    let first = ObjectKey::new(kind, namespace, "");
    let near = state
        .unmanaged_keys()
        .range(first..)
        .take_while(|key| key.kind == kind && key.namespace() == namespace);
    near.filter_map(|key| Some((key, state.records().get(key)?)))
        .filter(|(key, record)| {
            !record.is_terminating() && labels.as_ref().is_some_and(|it| it.matches(&record.labels(key)))
        })
        .collect()
}

/// Builds a controller reference to an owner.
pub(super) fn controller_reference(kind: Kind, owner: &ObjectMeta) -> OwnerReference {
    OwnerReference {
        api_version: kind.api_version().to_owned(),
        kind: kind.as_str().to_owned(),
        name: owner.name.clone(),
        uid: owner.uid.clone(),
        controller: Some(true),
        block_owner_deletion: Some(true),
    }
}
