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

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use model::kinds::daemon_set::{mark, tolerate};
use model::kinds::stateful_set::REVISION;
use model::{Kind, object};
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{CreatePods, NewPod};
use proto::v1::{
    DaemonSet, DaemonSetSpec, DaemonSetStatus, ObjectMeta, PodTemplateSpec, RollingUpdateDaemonSet,
};
use state::event::Subject;
use state::int_or_percent::share;
use state::key::ObjectKey;
use state::record::{PodRecord, SETTLED_MS_MAX, Template, controller, is_new, may_be_unknown, millis};
use state::view::endpoints::is_served;

use super::replica_set::{Taker, adoptable, allowed, failing, hindrance, new_pods, pods, put_owned};
use super::revisions::{Owner, Revisions};
use super::{BATCH_MAX, Look, OPERATIONS_MAX, View, delete, set_status, unchanged};

/// Finished pods kept per node until a pod is available there. The time between them determines the next backoff.
const FINISHED_KEPT: usize = 2;
/// Shortest backoff after a finished pod.
const RETRY_MS: i64 = 1_000;
/// Longest backoff.
const RETRY_MS_MAX: i64 = 900_000;

pub(super) fn look(view: &View, key: &ObjectKey) -> Look {
    let mut look = Look::default();
    let Some(record) = view.state.records().get(key) else {
        return look;
    };
    let Some(set) = record.typed::<DaemonSet>() else {
        return look;
    };
    let owner = controller(record.owners());
    let abandoned = owner.is_some_and(|owner| !view.state.has_uid(owner.uid.as_str()));
    if record.deleting() || abandoned || view.is_leaving(key.namespace()) {
        return look;
    }
    if let (Some(meta), Some(spec)) = (&set.metadata, &set.spec)
        && let Some(template) = &spec.template
    {
        let owner = Owner {
            view,
            key,
            meta,
            template,
            limit: spec.revision_history_limit,
        };
        if adopt(&owner, spec, &mut look) {
            return look; // pods are counted once the change of ownership is applied
        }
        let Some(revisions) = Revisions::of(&owner, &mut look, None) else {
            return look; // the template must be stored as a revision before pods are created from it
        };
        let turn = Turn {
            view,
            key,
            set,
            meta,
            spec,
            template,
            revision: revisions.update,
        };
        turn.run(&mut look);
        let used = LazyCell::new(|| {
            pods(view.state, &meta.uid)
                .map(|(_, pod)| mark_of(pod))
                .collect::<BTreeSet<_>>()
        });
        revisions.forget(&owner, &mut look, |name| used.contains(&Some(mark(name))));
    }
    look
}

/// Adopts orphaned pods and revisions, and releases pods that no longer match the selector. Returns whether there were any.
fn adopt(owner: &Owner, spec: &DaemonSetSpec, look: &mut Look) -> bool {
    let taker = Taker {
        view: owner.view,
        key: owner.key,
        meta: owner.meta,
        selector: spec.selector.as_ref(),
        template: Some(owner.template),
    };
    let adopted = taker.adopt(look);
    let released = taker.release(look);
    let prefix = format!("{}-", owner.key.name());
    let (kind, namespace) = (Kind::ControllerRevision, owner.key.namespace());
    let near = spec.selector.iter();
    let near = near.flat_map(|selector| adoptable(owner.view.state, kind, namespace, selector));
    let revisions: Vec<_> = near.filter(|(key, _)| key.name().starts_with(&prefix)).collect();
    for (orphan, record) in &revisions {
        put_owned(look, orphan, record.object(orphan), Kind::DaemonSet, owner.meta);
    }
    adopted || released || !revisions.is_empty()
}

/// Returns a pod's revision label.
fn mark_of(pod: &PodRecord) -> Option<&str> {
    pod.template.labels().get(REVISION).map(String::as_str)
}

/// A pod that is neither finished nor terminating.
#[derive(Clone, Copy)]
struct Member<'a> {
    key: &'a ObjectKey,
    pod: &'a PodRecord,
    is_available: bool,
}

/// The DaemonSet's pods on one node.
#[derive(Default)]
struct Seat<'a> {
    /// The node should have a pod.
    is_wanted: bool,
    /// An existing pod may stay, even if the node would not get a new one.
    is_kept: bool,
    /// The pod with the current template.
    new: Option<Member<'a>>,
    /// The pod with an older template.
    old: Option<Member<'a>>,
    /// A terminating pod may still be running.
    is_leaving: bool,
    /// Finished pods, the newest first.
    finished: Vec<(&'a ObjectKey, &'a PodRecord)>,
}

/// By node.
type Seats<'a> = BTreeMap<&'a str, Seat<'a>>;

impl Seat<'_> {
    fn has(&self, what: fn(&Member) -> bool) -> bool {
        self.new.iter().chain(&self.old).any(what)
    }

    fn is_available(&self) -> bool {
        self.has(|member| member.is_available)
    }
}

/// The update strategy for available outdated pods.
enum Pace {
    /// The user deletes them.
    OnDelete,
    /// This many nodes may lack an available pod.
    Unavailable(usize),
    /// This many nodes may run a new pod beside the old one.
    Surge(usize),
}

impl Pace {
    /// Resolves the strategy for `wanted` nodes. Percentages round up, as in Kubernetes.
    fn of(spec: &DaemonSetSpec, wanted: usize) -> Pace {
        let strategy = spec.update_strategy.as_ref();
        if strategy.is_some_and(|strategy| strategy.r#type == "OnDelete") {
            return Pace::OnDelete;
        }
        let wanted = i32::try_from(wanted).unwrap_or(i32::MAX);
        let none = RollingUpdateDaemonSet::default();
        let rolling = strategy.and_then(|strategy| strategy.rolling_update.as_ref());
        let rolling = rolling.unwrap_or(&none);
        let count = |value: i32| usize::try_from(value).unwrap_or(0);
        let surge = rolling.max_surge.as_ref();
        match surge.map_or(0, |value| share(Some(value), wanted, true)) {
            0 => {
                let unavailable = rolling.max_unavailable.as_ref();
                let unavailable = unavailable.map_or(1, |value| share(Some(value), wanted, true));
                Pace::Unavailable(count(unavailable))
            }
            surge => Pace::Surge(count(surge)),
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
struct Turn<'a> {
    view: &'a View<'a>,
    key: &'a ObjectKey,
    set: &'a DaemonSet,
    meta: &'a ObjectMeta,
    spec: &'a DaemonSetSpec,
    template: &'a PodTemplateSpec,
    /// The name of the template's ControllerRevision.
    revision: &'a str,
}

impl<'a> Turn<'a> {
    fn run(&self, look: &mut Look) {
        let mut plan = Plan::default();
        let seats = self.seats(look, &mut plan);
        let wanted = seats.values().filter(|seat| seat.is_wanted).count();
        let pace = Pace::of(self.spec, wanted);
        self.fill(look, &seats, &pace, &mut plan);
        self.replace(&seats, &pace, &mut plan);
        let mut hindrance = match plan.create.is_empty() {
            true => None,
            false => hindrance(self.view.state, self.key, self.template),
        };
        if hindrance.is_none() {
            let missing = plan.create.len();
            let (leave, why) = allowed(self.view, self.key, Some(self.template), look, missing);
            hindrance = why;
            self.create(look, plan.create.get(..leave).unwrap_or_default());
        }
        self.delete(look, &plan.delete);
        self.status(look, &seats, hindrance);
    }

    /// Groups the pods by node, including matching nodes without pods. Of duplicates on a node, the best stays.
    fn seats(&self, look: &mut Look, plan: &mut Plan<'a>) -> Seats<'a> {
        let mut template = self.template.clone();
        tolerate(template.spec.get_or_insert_default());
        let template = Template::new(template);
        let nodes = self.view.nodes.iter().filter(|(_, node)| node.keeps(&template));
        let seats = nodes.map(|(name, node)| {
            let seat = Seat {
                is_kept: true,
                is_wanted: node.is_meant_by(&template),
                ..Seat::default()
            };
            (name.as_str(), seat)
        });
        let mut seats: Seats = seats.collect();
        let mut all: Vec<_> = pods(self.view.state, &self.meta.uid).collect();
        all.sort_by_cached_key(|(_, pod)| self.made(pod)); // the input is ordered by key
        for (key, pod) in all {
            let seat = seats
                .entry(pod.pinned.as_deref().unwrap_or(&pod.node))
                .or_default();
            if pod.deleted.is_some() {
                seat.is_leaving |= !pod.status.finished;
                continue;
            }
            if pod.status.finished {
                seat.finished.insert(0, (key, pod));
                continue;
            }
            let member = Member {
                key,
                pod,
                is_available: self.is_available(look, key, pod),
            };
            let place = match self.is_new(pod) {
                true => &mut seat.new,
                false => &mut seat.old,
            };
            let surplus = match place {
                Some(there) if member.is_available && !there.is_available => place.replace(member),
                Some(_) => Some(member),
                None => place.replace(member),
            };
            plan.delete.extend(surplus.map(|member| (member.key, member.pod)));
        }
        seats
    }

    fn is_new(&self, pod: &PodRecord) -> bool {
        mark_of(pod) == Some(mark(self.revision))
    }

    /// Whether a pod has been ready for `minReadySeconds` and, if a Service selects it, every node routes to it.
    fn is_available(&self, look: &mut Look, key: &ObjectKey, pod: &PodRecord) -> bool {
        if !pod.status.ready {
            return false;
        }
        let (since, now) = (pod.status.ready_since, self.view.now);
        let wait = i64::from(self.spec.min_ready_seconds.max(0)) * 1000;
        if is_new(since, wait, now) {
            look.again(Some(since.saturating_add(wait)));
            return false;
        }
        let is_on_its_way = pod.turned_revision > self.view.settled && may_be_unknown(since, now);
        if !is_on_its_way || !is_served(self.view.state, key, pod) {
            return true;
        }
        look.again(Some(since.saturating_add(SETTLED_MS_MAX)));
        look.settles = look.settles.into_iter().chain([pod.turned_revision]).min();
        false
    }

    /// Creates pods on matching nodes that have none, and deletes the pods on other nodes.
    fn fill(&self, look: &mut Look, seats: &Seats<'a>, pace: &Pace, plan: &mut Plan<'a>) {
        let may_stand_beside = matches!(pace, Pace::Surge(_));
        for (node, seat) in seats {
            if !seat.is_wanted {
                let active = seat.new.iter().chain(&seat.old).filter(|_| !seat.is_kept);
                plan.delete.extend(active.map(|member| (member.key, member.pod)));
                plan.delete.extend(&seat.finished);
                continue;
            }
            let kept = if seat.is_available() { 0 } else { FINISHED_KEPT };
            plan.delete.extend(seat.finished.iter().skip(kept));
            if seat.has(|_| true) || (seat.is_leaving && !may_stand_beside) {
                continue;
            }
            match self.next_try(&seat.finished) {
                Some(time) if self.view.now < time => look.again(Some(time)),
                _ => plan.create.push(*node),
            }
        }
    }

    /// Replaces as many outdated pods as the strategy allows now.
    fn replace(&self, seats: &Seats<'a>, pace: &Pace, plan: &mut Plan<'a>) {
        let wanted = || seats.iter().filter(|(_, seat)| seat.is_wanted);
        // Nodes with an available old pod and no new one.
        let mut candidates = Vec::new();
        for (node, seat) in wanted() {
            let Some(old) = seat.old else { continue };
            let goes = match (&seat.new, pace) {
                (Some(new), _) => new.is_available || !old.is_available,
                (None, Pace::OnDelete) => false,
                (None, _) => !old.is_available,
            };
            if goes {
                plan.delete.push((old.key, old.pod));
                if seat.new.is_none() && matches!(pace, Pace::Surge(_)) {
                    plan.create.push(*node);
                }
            } else if seat.new.is_none() {
                candidates.push((*node, old));
            }
        }
        if candidates.is_empty() {
            return;
        }
        match *pace {
            Pace::OnDelete => {}
            Pace::Unavailable(most) => {
                let is_proven = wanted().any(|(_, seat)| seat.new.is_some_and(|new| new.is_available));
                // A lost node may stay away indefinitely, so it must not block the rollout. It gets its new pod when it returns.
                let missing = wanted().filter(|(node, seat)| {
                    !seat.is_available() && !self.refuses(seat, is_proven) && self.view.state.is_heard(node)
                });
                let room = most.saturating_sub(missing.count());
                let old = candidates.into_iter().take(room);
                plan.delete.extend(old.map(|(_, old)| (old.key, old.pod)));
            }
            Pace::Surge(most) => {
                let beside = wanted().filter(|(_, seat)| {
                    let pair = seat.new.zip(seat.old);
                    pair.is_some_and(|(new, old)| !new.is_available && old.is_available)
                });
                let room = most.saturating_sub(beside.count());
                plan.create
                    .extend(candidates.into_iter().take(room).map(|(node, _)| node));
            }
        }
    }

    /// Whether a node keeps terminating its pods, for example under disk pressure, and so must not block the rollout. This requires that
    /// it did so before the rollout, or that the new pods run on another node.
    fn refuses(&self, seat: &Seat, is_proven: bool) -> bool {
        let mut finished = seat.finished.iter();
        finished.any(|(_, pod)| is_proven || !self.is_new(pod))
    }

    /// Returns the end of the backoff after finished pods.
    fn next_try(&self, finished: &[(&ObjectKey, &PodRecord)]) -> Option<i64> {
        let (_, last) = finished.first()?;
        let before = finished.get(1).map_or(0, |(_, before)| self.made(before));
        let between = match before {
            0 => 0,
            before => self.made(last).saturating_sub(before),
        };
        let pause = between.saturating_mul(2).clamp(RETRY_MS, RETRY_MS_MAX);
        Some(self.made(last).saturating_add(pause))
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

    fn subject(&self) -> Subject<'_> {
        Subject {
            key: self.key,
            uid: &self.meta.uid,
            version: &self.meta.resource_version,
            now: self.view.now,
        }
    }

    fn create(&self, look: &mut Look, nodes: &[&str]) {
        let nodes = nodes.iter().take(OPERATIONS_MAX);
        let new = nodes
            .zip(new_pods(self.view.state, self.subject()))
            .map(|(node, pod)| NewPod {
                pinned: (*node).to_owned(),
                ..pod
            });
        let new: Vec<NewPod> = new.collect();
        for pods in new.chunks(BATCH_MAX) {
            let names = pods.iter().map(|pod| pod.name.as_str());
            let events = self.subject().pods("SuccessfulCreate", "Created", names);
            let create = CreatePods {
                owner: Some(self.key.to_proto()),
                uid: self.meta.uid.clone(),
                pods: pods.to_vec(),
                revision: self.revision.to_owned(),
            };
            let unchanged = unchanged(self.key, &self.meta.resource_version);
            look.step(vec![unchanged], vec![Op::CreatePods(Box::new(create))], events);
        }
    }

    fn delete(&self, look: &mut Look, pods: &[(&ObjectKey, &PodRecord)]) {
        for pods in pods.chunks(BATCH_MAX).take(OPERATIONS_MAX / BATCH_MAX) {
            let names = pods.iter().map(|(key, _)| key.name());
            let events = self.subject().pods("SuccessfulDelete", "Deleted", names);
            let deletes = pods.iter().map(|(key, pod)| delete(key, &pod.uid, "Background"));
            let unchanged = unchanged(self.key, &self.meta.resource_version);
            look.step(vec![unchanged], deletes.collect(), events);
            look.changed.extend(pods.iter().map(|(key, _)| (*key).clone()));
        }
    }

    fn status(&self, look: &mut Look, seats: &Seats, failure: Option<String>) {
        let count = |of: fn(&Seat) -> bool| {
            let seats = seats.values().filter(|seat| of(seat)).count();
            i32::try_from(seats).unwrap_or(i32::MAX)
        };
        let desired = count(|seat| seat.is_wanted);
        let available = count(|seat| seat.is_wanted && seat.is_available());
        let there = self.set.status.as_ref();
        let there = there.map_or(&[][..], |status| &status.conditions);
        let status = DaemonSetStatus {
            current_number_scheduled: count(|seat| seat.is_wanted && seat.has(|_| true)),
            number_misscheduled: count(|seat| !seat.is_wanted && (seat.is_leaving || seat.has(|_| true))),
            desired_number_scheduled: desired,
            number_ready: count(|seat| seat.is_wanted && seat.has(|member| member.pod.status.ready)),
            observed_generation: self.meta.generation,
            updated_number_scheduled: count(|seat| seat.is_wanted && seat.new.is_some()),
            number_available: available,
            number_unavailable: desired - available,
            conditions: failing(there, failure, self.view.now),
        };
        if self.set.status.as_ref() == Some(&status) {
            return;
        }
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
        look.alone(set_status(object::from(object), Vec::new()), Vec::new());
    }
}
