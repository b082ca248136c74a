//! The Deployment controller: one ReplicaSet per revision of the template, and the replicas of each.

mod rollout;
mod status;

use std::cmp::Ordering;
use std::collections::BTreeMap;

use model::name::SUBDOMAIN_MAX;
use model::{Kind, object, same, template_hash};
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Precondition, Put, Scale};
use proto::v1::{Deployment, DeploymentSpec, ObjectMeta, PodTemplateSpec, ReplicaSet, ReplicaSetSpec};
use state::REVISION_ANNOTATION;
use state::event::{Notice, Subject};
use state::identity;
use state::key::ObjectKey;
use state::record::{controller, millis};

use super::replica_set::{Counts, adoptable, counts, put_owned, reference};
use super::{Look, View, absent, delete, unchanged};

/// The default of `revisionHistoryLimit`.
const HISTORY: i32 = 10;
/// The user's note on the cause of a revision. It is copied to the ReplicaSet for the rollout history.
const CHANGE_CAUSE: &str = "kubernetes.io/change-cause";

/// One revision: its ReplicaSet and its target size.
struct Revision<'a> {
    key: &'a ObjectKey,
    set: &'a ReplicaSet,
    counts: Counts,
    /// The current `spec.replicas`.
    asked: i32,
    /// The new `spec.replicas`.
    wanted: i32,
}

impl Revision<'_> {
    fn meta(&self) -> Option<&ObjectMeta> {
        self.set.metadata.as_ref()
    }

    fn number(&self) -> u64 {
        revision_of(self.meta())
    }

    fn cause(&self) -> Option<&String> {
        self.meta()?.annotations.get(CHANGE_CAUSE)
    }

    /// Returns the pods that count against `maxSurge`: its replicas, or its remaining at-most-once pods if those are more.
    fn held(&self) -> i32 {
        self.asked.max(self.counts.fenced)
    }

    /// Returns the pods that stay available after scaling, which deletes unavailable pods first.
    fn available(&self) -> i32 {
        self.counts.available.min(self.wanted)
    }
}

pub(super) fn look(view: &View, key: &ObjectKey) -> Look {
    let mut look = Look::default();
    let Some(record) = view.state.records().get(key) else {
        return look;
    };
    if let Some(deployment) = record.deployment()
        && !record.deleting()
        && !view.is_leaving(key.namespace())
    {
        look_at(&mut look, view, key, deployment);
    }
    look
}

fn look_at(look: &mut Look, view: &View, key: &ObjectKey, deployment: &Deployment) {
    let (Some(meta), Some(spec)) = (&deployment.metadata, &deployment.spec) else {
        return;
    };
    let Some(template) = &spec.template else { return };
    if let Some(selector) = &spec.selector {
        let orphans = adoptable(view.state, Kind::ReplicaSet, key.namespace(), selector);
        for (orphan, record) in &orphans {
            put_owned(look, orphan, record.object(orphan), Kind::Deployment, meta);
        }
        if !orphans.is_empty() {
            return; // one of them may be the current revision, and all of their pods count
        }
    }
    let mut old = revisions(view, &meta.uid);
    for revision in &old {
        look.again(revision.counts.next_available);
        look.settles = look.settles.into_iter().chain(revision.counts.settles).min();
    }
    // Prefer an exact match to an equivalent template, which would replace the running pods.
    let place = old
        .iter()
        .position(|revision| same_template(revision.set, template))
        .or_else(|| {
            old.iter()
                .position(|revision| means_template(revision.set, template))
        });
    let mut current = place.map(|place| old.remove(place));
    let mut turn = Turn {
        view,
        key,
        deployment,
        meta,
        spec,
        operations: Vec::new(),
        preconditions: Vec::new(),
        events: Vec::new(),
        changed: Vec::new(),
        again: None,
    };
    let made = turn.rollout(&mut old, &mut current, template);
    turn.status(&old, current.as_ref(), made.as_deref());
    look.again(turn.again);
    if !turn.operations.is_empty() {
        turn.preconditions.push(unchanged(key, &meta.resource_version));
        look.changed.extend(turn.changed);
        look.step(turn.preconditions, turn.operations, turn.events);
    }
}

/// Returns a Deployment's ReplicaSets, oldest first.
fn revisions<'a>(view: &View<'a>, uid: &str) -> Vec<Revision<'a>> {
    let owned = view.state.owned(uid).filter(|(_, record)| {
        !record.deleting() && controller(record.owners()).is_some_and(|owner| owner.uid == uid)
    });
    let mut revisions: Vec<Revision> = owned
        .filter_map(|(key, record)| {
            let set = record.replica_set()?;
            let asked = replicas(set);
            Some(Revision {
                key,
                set,
                counts: counts(view, set),
                asked,
                wanted: asked,
            })
        })
        .collect();
    revisions.sort_by_key(|revision| {
        let created = revision
            .meta()
            .map_or(0, |meta| millis(meta.creation_timestamp.as_ref()));
        (created, revision.number(), revision.key)
    });
    revisions
}

fn replicas(set: &ReplicaSet) -> i32 {
    let replicas = set.spec.as_ref().and_then(|spec| spec.replicas);
    replicas.unwrap_or(1).max(0)
}

/// One reconcile of a Deployment, which produces one transaction.
struct Turn<'a> {
    view: &'a View<'a>,
    key: &'a ObjectKey,
    deployment: &'a Deployment,
    meta: &'a ObjectMeta,
    spec: &'a DeploymentSpec,
    operations: Vec<Op>,
    preconditions: Vec<Precondition>,
    events: Vec<Notice>,
    /// The ReplicaSets that the transaction changes.
    changed: Vec<ObjectKey>,
    /// When the status changes by time alone.
    again: Option<i64>,
}

impl Turn<'_> {
    /// Writes the replicas of each ReplicaSet and the number of the current revision.
    fn commit(&mut self, revisions: &[&Revision], current: Option<(&Revision, u64)>) {
        for revision in revisions {
            let Some(meta) = revision.meta() else { continue };
            let mut annotations = meta.annotations.clone();
            if let Some((_, number)) = current.filter(|(current, _)| current.key == revision.key) {
                annotations.insert(REVISION_ANNOTATION.to_owned(), number.to_string());
                let before = revisions.iter().filter(|other| other.key != revision.key);
                let before = before.max_by_key(|other| other.number());
                // After a rollback the annotation still describes the previous revision.
                let cause = self.meta.annotations.get(CHANGE_CAUSE);
                if let Some(cause) = cause.filter(|cause| before.and_then(|it| it.cause()) != Some(*cause)) {
                    annotations.insert(CHANGE_CAUSE.to_owned(), cause.clone());
                }
            }
            let waits = revision.set.spec.as_ref().map(|spec| spec.min_ready_seconds);
            if annotations != meta.annotations || waits != Some(self.spec.min_ready_seconds) {
                let mut set = revision.set.clone();
                set.metadata.get_or_insert_default().annotations = annotations;
                let spec = set.spec.get_or_insert_default();
                spec.min_ready_seconds = self.spec.min_ready_seconds;
                spec.replicas = Some(revision.wanted);
                self.operations.push(Op::Put(Box::new(Put {
                    object: Some(object::from(set)),
                })));
                self.scaled(revision.key.name(), revision.asked, revision.wanted);
            } else if revision.wanted != revision.asked {
                self.scaled(revision.key.name(), revision.asked, revision.wanted);
                self.operations.push(Op::Scale(Scale {
                    key: Some(revision.key.to_proto()),
                    uid: meta.uid.clone(),
                    replicas: revision.wanted,
                }));
            } else {
                continue;
            }
            self.preconditions
                .push(unchanged(revision.key, &meta.resource_version));
            self.changed.push(revision.key.clone());
        }
    }

    fn scaled(&mut self, set: &str, from: i32, to: i32) {
        let direction = match from.cmp(&to) {
            Ordering::Less => "up",
            Ordering::Greater => "down",
            Ordering::Equal => return,
        };
        let subject = Subject {
            key: self.key,
            uid: &self.meta.uid,
            version: &self.meta.resource_version,
            now: self.view.now,
        };
        let message = format!("Scaled {direction} replica set {set} from {from} to {to}");
        self.events.push(subject.normal("ScalingReplicaSet", message));
    }

    /// Records the current revision on the Deployment.
    fn mark(&mut self, number: u64) {
        let number = number.to_string();
        if self.meta.annotations.get(REVISION_ANNOTATION) != Some(&number) {
            let mut marked = self.deployment.clone();
            marked
                .metadata
                .get_or_insert_default()
                .annotations
                .insert(REVISION_ANNOTATION.to_owned(), number);
            self.operations.push(Op::Put(Box::new(Put {
                object: Some(object::from(marked)),
            })));
        }
    }

    /// Creates the ReplicaSet for a template and returns its name.
    fn create(&mut self, template: &PodTemplateSpec, replicas: i32, number: u64) -> String {
        let hash = template_hash::of(template);
        let key_of = |name: &str| ObjectKey::new(Kind::ReplicaSet, self.key.namespace(), name);
        let revision = self.view.state.revision().to_string();
        let mut name = format!("{}-{hash}", self.meta.name);
        for counter in 0_u64.. {
            if name.len() <= SUBDOMAIN_MAX && !self.view.state.records().contains_key(&key_of(&name)) {
                break;
            }
            // The name is too long, belongs to another owner, or has a hash collision.
            let parts = [self.meta.uid.as_str(), hash.as_str(), &counter.to_string()];
            name = identity::name(&format!("{}-", self.meta.name), &parts);
        }
        let mut template = template.clone();
        let labels = &mut template.metadata.get_or_insert_default().labels;
        labels.insert(template_hash::LABEL.to_owned(), hash.clone());
        let labels = labels.clone();
        let mut selector = self.spec.selector.clone().unwrap_or_default();
        selector
            .match_labels
            .insert(template_hash::LABEL.to_owned(), hash);
        let mut annotations = BTreeMap::from([(REVISION_ANNOTATION.to_owned(), number.to_string())]);
        if let Some(cause) = self.meta.annotations.get(CHANGE_CAUSE) {
            annotations.insert(CHANGE_CAUSE.to_owned(), cause.clone());
        }
        let set = ReplicaSet {
            metadata: Some(ObjectMeta {
                namespace: self.meta.namespace.clone(),
                uid: identity::uid(&[&self.meta.uid, &name, &revision]),
                name: name.clone(),
                labels,
                annotations,
                owner_references: vec![reference(Kind::Deployment, self.meta)],
                ..Default::default()
            }),
            spec: Some(ReplicaSetSpec {
                replicas: Some(replicas),
                min_ready_seconds: self.spec.min_ready_seconds,
                selector: Some(selector),
                template: Some(template),
            }),
            ..Default::default()
        };
        self.preconditions.push(absent(key_of(&name).to_proto()));
        self.scaled(&name, 0, replicas);
        self.operations.push(Op::Put(Box::new(Put {
            object: Some(object::from(set)),
        })));
        name
    }

    /// Deletes the oldest empty ReplicaSets above the history limit.
    fn forget(&mut self, old: &[Revision]) {
        let limit = self.spec.revision_history_limit.unwrap_or(HISTORY);
        let mut idle: Vec<&Revision> = old
            .iter()
            .filter(|old| old.asked == 0 && old.wanted == 0 && old.counts.running == 0)
            .collect();
        idle.sort_by_key(|old| old.number());
        let surplus = idle.len().saturating_sub(usize::try_from(limit).unwrap_or(0));
        for revision in idle.into_iter().take(surplus) {
            let Some(meta) = revision.meta() else { continue };
            self.operations
                .push(delete(revision.key, &meta.uid, "Background"));
            self.changed.push(revision.key.clone());
        }
    }
}

/// The number in the revision annotation; 0 without one.
fn revision_of(meta: Option<&ObjectMeta>) -> u64 {
    meta.and_then(|meta| meta.annotations.get(REVISION_ANNOTATION)?.parse().ok())
        .unwrap_or(0)
}

/// Whether a ReplicaSet's template equals this one, except for the hash label.
fn same_template<'a>(set: &'a ReplicaSet, template: &'a PodTemplateSpec) -> bool {
    let Some(made) = set.spec.as_ref().and_then(|spec| spec.template.as_ref()) else {
        return false;
    };
    let labels = |template: &'a PodTemplateSpec| {
        let labels = template.metadata.iter().flat_map(|meta| &meta.labels);
        labels.filter(|(name, _)| *name != template_hash::LABEL)
    };
    let rest = |template: &PodTemplateSpec| {
        let mut meta = template.metadata.clone().unwrap_or_default();
        meta.labels.clear();
        meta
    };
    made.spec == template.spec && labels(made).eq(labels(template)) && rest(made) == rest(template)
}

/// Whether a ReplicaSet's template is equivalent to this one, possibly in another notation.
fn means_template(set: &ReplicaSet, template: &PodTemplateSpec) -> bool {
    let made = set.spec.as_ref().and_then(|spec| spec.template.as_ref());
    made.is_some_and(|made| same::templates(made, template))
}
