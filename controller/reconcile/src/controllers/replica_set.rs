//! The controller for ReplicaSets and ReplicationControllers, and the adoption and pod creation that other workloads share.

use std::borrow::Cow;
use std::cell::LazyCell;
use std::cmp::Reverse;
use std::collections::BTreeSet;

use model::kinds::replication_controller::as_replica_set;
use model::selector::Labels;
use model::{Kind, object};
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{CreatePods, NewPod, Precondition};
use proto::v1::{
    Condition, LabelSelector, Object, ObjectMeta, OwnerReference, PodTemplateSpec, ReplicaSet,
    ReplicaSetStatus, ReplicationController,
};
use state::State;
use state::event::Subject;
use state::key::ObjectKey;
use state::quantity::HostPort;
use state::record::{PodRecord, Record, Template, controller, millis, timestamp};
use state::view::endpoints::is_served;
use state::{conditions, identity, rbac};

use super::{BATCH_MAX, Look, OPERATIONS_MAX, View, delete, set_status, unchanged, victims};

/// The condition of a workload that cannot create pods.
pub(super) const FAILURE: &str = "ReplicaFailure";
/// Finished pods that a ReplicaSet keeps for diagnosis.
const FINISHED_KEPT: usize = 5;
/// The backoff after a pod has finished, for example because its node rejected it. It doubles with each further one.
const RETRY_MS: i64 = 1000;
/// Longest backoff.
const RETRY_MS_MAX: i64 = 60_000;

/// The pod counts of a ReplicaSet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Counts {
    /// Neither finished nor terminating.
    pub(super) active: i32,
    pub(super) labelled: i32,
    pub(super) ready: i32,
    pub(super) available: i32,
    /// Including terminating pods.
    pub(super) running: i32,
    /// Terminating pods that must exit before they are replaced.
    pub(super) leaving: i32,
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
    unfinished_pods(state, uid).filter(|(_, pod)| pod.active())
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
        let managed = controller(pod.template.owners()).is_some_and(|owner| owner.uid == uid);
        managed.then_some((key, pod.as_ref()))
    })
}

pub(super) fn counts(view: &View, set: &ReplicaSet) -> Counts {
    let uid = set.metadata.as_ref().map_or("", |meta| meta.uid.as_str());
    let spec = set.spec.as_ref();
    let min_ready = spec.map_or(0, |spec| spec.min_ready_seconds);
    let wanted = spec.and_then(|spec| spec.template.as_ref()?.metadata.as_ref());
    let mut counts = Counts::default();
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
                .is_some_and(|(key, pod)| is_served(view.state, key, pod))
        };
        let available = class.available(min_ready, view.settled, view.now, is_served);
        counts.active += class.active;
        counts.labelled += if labelled { class.active } else { 0 };
        counts.ready += class.ready;
        counts.available += available.count;
        counts.running += class.running;
        counts.leaving += class.leaving;
        counts.fenced += class.leaving + if template.fenced { class.active } else { 0 };
        counts.next_available = counts.next_available.into_iter().chain(available.next).min();
        counts.settles = counts.settles.into_iter().chain(available.settles).min();
    }
    counts
}

pub(super) fn look(view: &View, key: &ObjectKey) -> Look {
    let mut look = Look::default();
    let Some(record) = view.state.records().get(key) else {
        return look;
    };
    let older = record.typed::<ReplicationController>().map(as_replica_set);
    let Some(set) = record.replica_set().map(Cow::Borrowed).or(older.map(Cow::Owned)) else {
        return look;
    };
    let owner = controller(record.owners());
    let abandoned = owner.is_some_and(|owner| !view.state.has_uid(owner.uid.as_str()));
    if record.deleting() || abandoned || view.is_leaving(key.namespace()) {
        return look;
    }
    if let Some(meta) = &set.metadata {
        let turn = Turn {
            view,
            key,
            set: &set,
            meta,
        };
        turn.run(&mut look);
    }
    look
}

/// One reconcile of a ReplicaSet.
struct Turn<'a> {
    view: &'a View<'a>,
    key: &'a ObjectKey,
    set: &'a ReplicaSet,
    meta: &'a ObjectMeta,
}

impl Turn<'_> {
    fn run(&self, look: &mut Look) {
        let spec = self.set.spec.as_ref();
        let taker = Taker {
            view: self.view,
            key: self.key,
            meta: self.meta,
            selector: spec.and_then(|spec| spec.selector.as_ref()),
            template: spec.and_then(|spec| spec.template.as_ref()),
        };
        let adopted = taker.adopt(look);
        if taker.release(look) || adopted {
            return; // pods are counted once the change of ownership is applied
        }
        let wanted = self.set.spec.as_ref().and_then(|spec| spec.replicas);
        let wanted = wanted.unwrap_or(1).max(0);
        let counts = counts(self.view, self.set);
        look.again(counts.next_available);
        look.settles = counts.settles;
        let finished = self.finished();
        let old = finished.iter().skip(FINISHED_KEPT).copied();
        self.delete(look, &[], old.collect());
        let mut hindrance = self.hindrance();
        if counts.active < wanted {
            let missing = usize::try_from(wanted - counts.active - counts.leaving).unwrap_or(0);
            if missing > 0 && hindrance.is_none() {
                let template = spec.and_then(|spec| spec.template.as_ref());
                let (leave, why) = allowed(self.view, self.key, template, look, missing);
                hindrance = why;
                match self.next_try(&finished) {
                    Some(time) if self.view.now < time => look.again(Some(time)),
                    _ => {
                        let unchanged = unchanged(self.key, &self.meta.resource_version);
                        create(self.view, self.subject(), unchanged, look, leave);
                        if hindrance.is_none() && !self.view.refused.contains(self.key) {
                            return; // the new pods trigger another reconcile, which writes the status
                        }
                        hindrance = hindrance.or_else(|| self.blocked());
                    }
                }
            }
        } else if counts.active > wanted {
            let surplus = usize::try_from(counts.active - wanted).unwrap_or(0);
            let surplus = surplus.min(OPERATIONS_MAX);
            let victims = victims::of(self.view, self.meta, surplus);
            self.delete(look, &[unchanged(self.key, &self.meta.resource_version)], victims);
        }
        let there = self.set.status.as_ref();
        let there = there.map_or(&[][..], |status| &status.conditions);
        let status = ReplicaSetStatus {
            replicas: counts.active,
            fully_labeled_replicas: counts.labelled,
            ready_replicas: counts.ready,
            available_replicas: counts.available,
            observed_generation: self.meta.generation,
            conditions: failing(there, hindrance.filter(|_| counts.active < wanted), self.view.now),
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
            look.alone(set_status(object, Vec::new()), Vec::new());
        }
    }

    fn subject(&self) -> Subject<'_> {
        Subject {
            key: self.key,
            uid: &self.meta.uid,
            version: &self.meta.resource_version,
            now: self.view.now,
        }
    }

    fn delete(&self, look: &mut Look, preconditions: &[Precondition], pods: Vec<(&ObjectKey, &PodRecord)>) {
        for pods in pods.chunks(BATCH_MAX) {
            let names = pods.iter().map(|(key, _)| key.name());
            let events = self.subject().pods("SuccessfulDelete", "Deleted", names);
            let deletes = pods.iter().map(|(key, pod)| delete(key, &pod.uid, "Background"));
            look.step(preconditions.to_vec(), deletes.collect(), events);
            look.changed.extend(pods.iter().map(|(key, _)| (*key).clone()));
        }
    }

    fn hindrance(&self) -> Option<String> {
        let template = self.set.spec.as_ref()?.template.as_ref()?;
        hindrance(self.view.state, self.key, template)
    }

    /// Returns a conflict of the pods' host ports with an Ingress. It does not stop creation attempts, because deleting the Ingress would
    /// not trigger a reconcile.
    fn blocked(&self) -> Option<String> {
        let template = self.set.spec.as_ref()?.template.as_ref()?;
        self.view.state.blocks(&HostPort::of(template.spec.as_ref()?))
    }

    /// Returns the finished pods, newest first.
    fn finished(&self) -> Vec<(&ObjectKey, &PodRecord)> {
        let keys = self
            .view
            .classes(&self.meta.uid)
            .flat_map(|(_, class)| &class.finished);
        let mut finished: Vec<(&ObjectKey, &PodRecord)> = keys
            .filter_map(|key| Some((key, self.view.state.records().get(key)?.pod()?.as_ref())))
            .collect();
        finished.sort_by_key(|(key, pod)| (Reverse(self.made(pod)), *key));
        finished
    }

    /// Returns the end of the backoff after finished pods.
    fn next_try(&self, finished: &[(&ObjectKey, &PodRecord)]) -> Option<i64> {
        let (_, last) = finished.first()?;
        let doubled = finished.len().saturating_sub(1).min(16);
        let wait = RETRY_MS.saturating_mul(1 << doubled).min(RETRY_MS_MAX);
        Some(self.made(last).saturating_add(wait))
    }

    /// Returns a pod's creation time. A time far in the future means that the clock was set back, and becomes 0 so that it causes no
    /// backoff.
    fn made(&self, pod: &PodRecord) -> i64 {
        let created = millis(pod.created.as_ref());
        if created > self.view.now.saturating_add(RETRY_MS_MAX) {
            return 0;
        }
        created
    }
}

/// Adopts and releases pods for a workload, like Kubernetes' `ControllerRefManager`.
pub(super) struct Taker<'a> {
    pub(super) view: &'a View<'a>,
    pub(super) key: &'a ObjectKey,
    pub(super) meta: &'a ObjectMeta,
    pub(super) selector: Option<&'a LabelSelector>,
    pub(super) template: Option<&'a PodTemplateSpec>,
}

impl Taker<'_> {
    /// Adopts orphaned pods that match the selector. Returns whether there were any.
    pub(super) fn adopt(&self, look: &mut Look) -> bool {
        self.adopt_if(look, |_| true)
    }

    /// Like [`Taker::adopt`], for the pods that `is_usable` accepts.
    pub(super) fn adopt_if(&self, look: &mut Look, is_usable: impl Fn(&PodRecord) -> bool) -> bool {
        let Some(selector) = self.selector else {
            return false;
        };
        let mut free = self.view.classes.of_nobody(self.key.namespace());
        let labels = LazyCell::new(|| selective(selector));
        let is_meant = |template: &Template| labels.as_ref().is_some_and(|it| it.matches(template.labels()));
        if !free.any(|(template, class)| class.active > 0 && is_meant(template)) {
            return false;
        }
        let mut found = false;
        for (orphan, record) in adoptable(self.view.state, Kind::Pod, self.key.namespace(), selector) {
            let Record::Pod(pod) = record else { continue };
            // Only a DaemonSet can use a pod that is pinned to its node.
            if pod.active() && pod.pinned.is_some() == (self.key.kind == Kind::DaemonSet) && is_usable(pod) {
                found = true;
                put_owned(look, orphan, record.object(orphan), self.key.kind, self.meta);
            }
        }
        found
    }

    /// Releases pods that no longer match the selector, for example after a user relabelled one to debug it. They keep running. Returns
    /// whether there were any.
    pub(super) fn release(&self, look: &mut Look) -> bool {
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
            return false; // otherwise each new pod would be released and replaced
        }
        // A released at-most-once pod would run beside its replacement.
        let goes = |template: &Template| !template.fenced && !selector.matches(template.labels());
        let mut classes = self.view.classes(uid);
        if !classes.any(|(template, class)| class.active > 0 && goes(template)) {
            return false;
        }
        for (key, pod) in active_pods(self.view.state, uid).filter(|(_, pod)| goes(&pod.template)) {
            let mut object: Object = object::from(pod.assemble(key));
            let meta = object::meta_mut(&mut object);
            meta.owner_references.retain(|owner| owner.uid != *uid);
            let seen = meta.resource_version.clone();
            look.changed.push(key.clone());
            look.put(key, &seen, object);
        }
        true
    }
}

/// Returns why no pod can be created from a template.
pub(super) fn hindrance(state: &State, owner: &ObjectKey, template: &PodTemplateSpec) -> Option<String> {
    let spec = template.spec.as_ref()?;
    let (namespace, name) = (owner.namespace(), &spec.service_account_name);
    if !state.has_account(namespace, name) {
        return Some(rbac::no_account(namespace, name));
    }
    let priority = state.class_of(spec).err();
    priority.or_else(|| state.services().refuses(&HostPort::of(spec)))
}

/// Returns how many of the missing pods Pod Security and quotas admit, and the reason for rejecting the rest.
pub(super) fn allowed(
    view: &View,
    owner: &ObjectKey,
    template: Option<&PodTemplateSpec>,
    look: &mut Look,
    missing: usize,
) -> (usize, Option<String>) {
    let (state, Some(template), 1..) = (view.state, template, missing) else {
        return (missing, None);
    };
    let (pods, error) = match state.pod_security_error(owner.namespace(), owner.name(), template) {
        Some(error) => (0, Some(error)),
        None => {
            let allowance = state.allowance(owner.namespace(), template, missing);
            look.is_short |= allowance.why.is_some();
            (allowance.pods, allowance.why)
        }
    };
    if let (Some(error), Some(record)) = (&error, state.records().get(owner)) {
        let subject = Subject {
            key: owner,
            uid: record.uid(),
            version: &record.resource_version().to_string(),
            now: view.now,
        };
        look.failed_create = Some(subject.warning("FailedCreate", format!("Error creating: {error}")));
    }
    (pods, error)
}

/// Returns the conditions with `ReplicaFailure` set or removed.
pub(super) fn failing(there: &[Condition], failure: Option<String>, now: i64) -> Vec<Condition> {
    match failure {
        None => there.iter().filter(|it| it.r#type != FAILURE).cloned().collect(),
        Some(message) => {
            let failed = Condition {
                r#type: FAILURE.to_owned(),
                status: "True".to_owned(),
                reason: "FailedCreate".to_owned(),
                message,
                ..Default::default()
            };
            conditions::with(there, &[failed], &timestamp(now))
        }
    }
}

/// Creates up to `missing` pods from an owner's template, under a precondition.
pub(super) fn create(view: &View, owner: Subject, expected: Precondition, look: &mut Look, missing: usize) {
    let new = new_pods(view.state, owner).take(missing.min(OPERATIONS_MAX));
    order(owner, &expected, look, new.collect());
}

/// Returns an endless sequence of pods with free names. Names and uids derive from the owner and the revision, so reconciling the same
/// state yields the same pods, and a late command of an old leader creates no duplicate.
pub(super) fn new_pods<'a>(state: &'a State, owner: Subject<'a>) -> impl Iterator<Item = NewPod> {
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

/// Adds the steps that create these pods, in batches, under a precondition.
pub(super) fn order(owner: Subject, expected: &Precondition, look: &mut Look, mut new: Vec<NewPod>) {
    while !new.is_empty() {
        let rest = new.split_off(new.len().min(BATCH_MAX));
        let pods = std::mem::replace(&mut new, rest);
        let names = pods.iter().map(|pod| pod.name.as_str());
        let events = owner.pods("SuccessfulCreate", "Created", names);
        let create = CreatePods {
            owner: Some(owner.key.to_proto()),
            uid: owner.uid.to_owned(),
            pods,
            ..CreatePods::default()
        };
        look.step(
            vec![expected.clone()],
            vec![Op::CreatePods(Box::new(create))],
            events,
        );
    }
}

/// Writes an object with a new controller reference.
pub(super) fn put_owned(
    look: &mut Look,
    key: &ObjectKey,
    mut object: Object,
    kind: Kind,
    owner: &ObjectMeta,
) {
    let meta = object::meta_mut(&mut object);
    meta.owner_references.push(reference(kind, owner));
    let seen = meta.resource_version.clone();
    look.changed.push(key.clone());
    look.put(key, &seen, object);
}

/// Parses a selector; `None` if it matches everything.
fn selective(selector: &LabelSelector) -> Option<Labels> {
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
    let labels = LazyCell::new(|| selective(selector));
    let first = ObjectKey::new(kind, namespace, "");
    let near = state
        .unmanaged_keys()
        .range(first..)
        .take_while(|key| key.kind == kind && key.namespace() == namespace);
    near.filter_map(|key| Some((key, state.records().get(key)?)))
        .filter(|(key, record)| {
            !record.deleting() && labels.as_ref().is_some_and(|it| it.matches(&record.labels(key)))
        })
        .collect()
}

/// Builds a controller reference to an owner.
pub(super) fn reference(kind: Kind, owner: &ObjectMeta) -> OwnerReference {
    OwnerReference {
        api_version: kind.api_version().to_owned(),
        kind: kind.as_str().to_owned(),
        name: owner.name.clone(),
        uid: owner.uid.clone(),
        controller: Some(true),
        block_owner_deletion: Some(true),
    }
}
