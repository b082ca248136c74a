//! The Deployment controller: one ReplicaSet per revision of the template, and the replicas of each.

mod annotations;
mod config_versions;
mod managed;
mod rollout;
mod status;

use std::cell::LazyCell;
use std::cmp::Ordering;
use std::collections::BTreeMap;

use model::apply::equality;
use model::config_rollout::replica_set_template;
use model::name::SUBDOMAIN_MAX;
use model::pod_spec::template_hash;
use model::selector::Labels;
use model::{Kind, object};
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Precondition, Put, Scale};
use proto::v1::{
    Deployment, DeploymentSpec, ObjectMeta, PodTemplateSpec, ReplicaSet, ReplicaSetSpec, RolloutStatus,
    Spelling,
};
use state::REVISION_ANNOTATION;
use state::event::{EventSubject, PendingEvent};
use state::identity;
use state::key::ObjectKey;
use state::record::{controller_ref, millis};

use super::config_rollout::current_template;
use super::replica_set::{ReplicaCounts, adopt_object, adoptable, controller_reference, count_replicas};
use super::{ReconcileContext, ReconcileResult, delete, expect_absent, expect_version};

/// The default of `revisionHistoryLimit`.
const DEFAULT_HISTORY_LIMIT: i32 = 10;
/// The user's note on the cause of a revision. It is copied to the ReplicaSet for the rollout history.
const CHANGE_CAUSE: &str = "kubernetes.io/change-cause";

/// One revision: its ReplicaSet and its target size.
struct Revision<'a> {
    key: &'a ObjectKey,
    set: &'a ReplicaSet,
    counts: ReplicaCounts,
    /// The current `spec.replicas`.
    current_replicas: i32,
    /// The new `spec.replicas`.
    target_replicas: i32,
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
    fn surge_count(&self) -> i32 {
        self.current_replicas.max(self.counts.fenced)
    }

    /// Returns the pods that stay available after scaling, which deletes unavailable pods first.
    fn available(&self) -> i32 {
        self.counts.available.min(self.target_replicas)
    }
}

pub(super) fn reconcile(view: &ReconcileContext, key: &ObjectKey) -> ReconcileResult {
    let mut result = ReconcileResult::default();
    let Some(record) = view.state.records().get(key) else {
        return result;
    };
    if let Some(deployment) = record.deployment()
        && !record.is_terminating()
        && !view.is_namespace_terminating(key.namespace())
    {
        reconcile_deployment(&mut result, view, key, deployment);
    }
    result
}

fn reconcile_deployment(
    result: &mut ReconcileResult,
    view: &ReconcileContext,
    key: &ObjectKey,
    deployment: &Deployment,
) {
    let (Some(meta), Some(spec)) = (&deployment.metadata, &deployment.spec) else {
        return;
    };
    let Some(template) = &current_template(view, key) else {
        return;
    };
    if let Some(selector) = &spec.selector {
        let orphans = adoptable(view.state, Kind::ReplicaSet, key.namespace(), selector);
        for (orphan, record) in &orphans {
            adopt_object(result, orphan, record.object(orphan), Kind::Deployment, meta);
        }
        if !orphans.is_empty() {
            return; // wait for the adoption: an orphan may be the current revision, and its pods count
        }
    }
    let mut old = revisions(view, &meta.uid);
    if release_unselected(result, &old, meta, spec) {
        return;
    }
    for revision in &old {
        result.requeue(revision.counts.next_available);
        result.requeue_at_revision = result
            .requeue_at_revision
            .into_iter()
            .chain(revision.counts.settles)
            .min();
    }
    // Prefer an exact match to an equivalent template, which would replace the running pods.
    let place = old
        .iter()
        .position(|revision| has_equal_template(revision.set, template))
        .or_else(|| {
            old.iter()
                .position(|revision| has_equivalent_template(revision.set, template))
        });
    let mut current = place.map(|place| old.remove(place));
    let mut sync = DeploymentSync {
        view,
        key,
        deployment,
        meta,
        spec,
        operations: Vec::new(),
        preconditions: Vec::new(),
        events: Vec::new(),
        changed: Vec::new(),
        requeue_at: None,
        rollout_status: None,
    };
    let created = match crate::rollout::policy(view.state, meta) {
        Some(policy) => sync.managed_rollout(policy, &mut old, &mut current, template),
        None => sync.rollout(&mut old, &mut current, template),
    };
    sync.update_status(&old, current.as_ref(), created.as_deref());
    result.requeue(sync.requeue_at);
    if !sync.operations.is_empty() {
        sync.preconditions
            .push(expect_version(key, &meta.resource_version));
        result.changed.extend(sync.changed);
        result.add_step(sync.preconditions, sync.operations, sync.events);
    }
}

/// Releases the ReplicaSets whose labels no longer match the selector. They keep running. Returns whether there were any.
fn release_unselected(
    result: &mut ReconcileResult,
    revisions: &[Revision],
    meta: &ObjectMeta,
    spec: &DeploymentSpec,
) -> bool {
    let template = spec
        .template
        .as_ref()
        .and_then(|template| template.metadata.as_ref());
    let (Some(template), Some(selector)) = (template, &spec.selector) else {
        return false;
    };
    let selector = LazyCell::new(|| Labels::from_selector(selector).ok());
    let is_selected =
        |labels: &BTreeMap<String, String>| selector.as_ref().is_none_or(|it| it.matches(labels));
    let mut found = false;
    for revision in revisions {
        let Some(own) = revision.meta() else { continue };
        // The common case, which needs no parsed selector: the ReplicaSet has all labels of the template.
        let has_all = template
            .labels
            .iter()
            .all(|(key, value)| own.labels.get(key) == Some(value));
        // Released at-most-once pods would run beside their replacements.
        if has_all || revision.counts.fenced > 0 || is_selected(&own.labels) {
            continue;
        }
        let mut released = revision.set.clone();
        let owners = &mut released.metadata.get_or_insert_default().owner_references;
        owners.retain(|owner| owner.uid != meta.uid);
        result.changed.push(revision.key.clone());
        result.put(revision.key, &own.resource_version, object::from(released));
        found = true;
    }
    found
}

/// Returns a Deployment's ReplicaSets, oldest first.
fn revisions<'a>(view: &ReconcileContext<'a>, uid: &str) -> Vec<Revision<'a>> {
    let owned = view.state.owned(uid).filter(|(_, record)| {
        !record.is_terminating() && controller_ref(record.owners()).is_some_and(|owner| owner.uid == uid)
    });
    let mut revisions: Vec<Revision> = owned
        .filter_map(|(key, record)| {
            let set = record.replica_set()?;
            let asked = replicas(set);
            Some(Revision {
                key,
                set,
                counts: count_replicas(view, set),
                current_replicas: asked,
                target_replicas: asked,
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
struct DeploymentSync<'a> {
    view: &'a ReconcileContext<'a>,
    key: &'a ObjectKey,
    deployment: &'a Deployment,
    meta: &'a ObjectMeta,
    spec: &'a DeploymentSpec,
    operations: Vec<Op>,
    preconditions: Vec<Precondition>,
    events: Vec<PendingEvent>,
    /// The ReplicaSets that the transaction changes.
    changed: Vec<ObjectKey>,
    /// When the status will next change without any other event, for example at the progress deadline.
    requeue_at: Option<i64>,
    /// The new `status.rollout`.
    rollout_status: Option<Box<RolloutStatus>>,
}

impl<'a> DeploymentSync<'a> {
    fn subject(&self) -> EventSubject<'a> {
        EventSubject {
            key: self.key,
            uid: &self.meta.uid,
            version: &self.meta.resource_version,
            now: self.view.now,
        }
    }

    /// Writes the replicas of each ReplicaSet and the number of the current revision.
    fn commit(&mut self, revisions: &[&Revision], current: Option<(&Revision, u64)>) {
        for revision in revisions {
            let Some(meta) = revision.meta() else { continue };
            let mut annotations = meta.annotations.clone();
            self.copy_shared_annotations(&mut annotations);
            if let Some((_, number)) = current.filter(|(current, _)| current.key == revision.key) {
                self.copy_user_annotations(&mut annotations);
                annotations.insert(REVISION_ANNOTATION.to_owned(), number.to_string());
                let before = revisions.iter().filter(|other| other.key != revision.key);
                let before = before.max_by_key(|other| other.number());
                // After a rollback the Deployment's change cause still describes the previous revision, so an equal cause is not copied.
                let cause = self.meta.annotations.get(CHANGE_CAUSE);
                if let Some(cause) = cause.filter(|cause| before.and_then(|it| it.cause()) != Some(*cause)) {
                    annotations.insert(CHANGE_CAUSE.to_owned(), cause.clone());
                }
            }
            let waits = revision.set.spec.as_ref().map(|spec| spec.min_ready_seconds);
            // As in Kubernetes, old revisions keep their value. A higher one would turn their available pods into unavailable ones.
            let is_current = current.is_some_and(|(current, _)| current.key == revision.key);
            let wanted = spellings(self.spec.template.as_ref());
            let stored = spellings(revision.set.spec.as_ref().and_then(|spec| spec.template.as_ref()));
            let is_outdated = waits != Some(self.spec.min_ready_seconds) || stored != wanted;
            let relocated = self.place_versions(revision.set, is_current, &mut annotations);
            if annotations != meta.annotations || relocated.is_some() || (is_current && is_outdated) {
                let mut set = revision.set.clone();
                set.metadata.get_or_insert_default().annotations = annotations;
                let spec = set.spec.get_or_insert_default();
                spec.replicas = Some(revision.target_replicas);
                spec.template = relocated.or(spec.template.take());
                if is_current {
                    spec.min_ready_seconds = self.spec.min_ready_seconds;
                    if let Some(pods) = spec.template.as_mut().and_then(|template| template.spec.as_mut()) {
                        pods.spellings = wanted.to_vec();
                    }
                }
                self.operations.push(Op::Put(Box::new(Put {
                    object: Some(object::from(set)),
                })));
                self.record_scale_event(
                    revision.key.name(),
                    revision.current_replicas,
                    revision.target_replicas,
                );
            } else if revision.target_replicas != revision.current_replicas {
                self.record_scale_event(
                    revision.key.name(),
                    revision.current_replicas,
                    revision.target_replicas,
                );
                self.operations.push(Op::Scale(Scale {
                    key: Some(revision.key.to_proto()),
                    uid: meta.uid.clone(),
                    replicas: revision.target_replicas,
                }));
            } else {
                continue;
            }
            self.preconditions
                .push(expect_version(revision.key, &meta.resource_version));
            self.changed.push(revision.key.clone());
        }
    }

    fn record_scale_event(&mut self, set: &str, from: i32, to: i32) {
        let direction = match from.cmp(&to) {
            Ordering::Less => "up",
            Ordering::Greater => "down",
            Ordering::Equal => return,
        };
        let message = format!("Scaled {direction} replica set {set} from {from} to {to}");
        self.events
            .push(self.subject().normal("ScalingReplicaSet", message));
    }

    /// Records the current revision on the Deployment.
    fn annotate_revision(&mut self, number: u64) {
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
        let hash = template_hash::compute(template);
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
        self.copy_shared_annotations(&mut annotations);
        self.copy_user_annotations(&mut annotations);
        let set = ReplicaSet {
            metadata: Some(ObjectMeta {
                namespace: self.meta.namespace.clone(),
                uid: identity::uid(&[&self.meta.uid, &name, &revision]),
                name: name.clone(),
                labels,
                annotations,
                owner_references: vec![controller_reference(Kind::Deployment, self.meta)],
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
        self.preconditions.push(expect_absent(key_of(&name).to_proto()));
        self.record_scale_event(&name, 0, replicas);
        self.operations.push(Op::Put(Box::new(Put {
            object: Some(object::from(set)),
        })));
        name
    }

    /// Deletes the oldest empty ReplicaSets above the history limit.
    fn prune_history(&mut self, old: &[Revision]) {
        let limit = self.spec.revision_history_limit.unwrap_or(DEFAULT_HISTORY_LIMIT);
        let mut idle: Vec<&Revision> = old
            .iter()
            .filter(|old| old.current_replicas == 0 && old.target_replicas == 0 && old.counts.running == 0)
            .filter(|old| !self.is_retained(old))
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

/// Returns the record of how a client wrote a template. Clients find the current ReplicaSet by comparing the templates as they read them.
fn spellings(template: Option<&PodTemplateSpec>) -> &[Spelling] {
    let spec = template.and_then(|template| template.spec.as_ref());
    spec.map_or(&[], |spec| &spec.spellings)
}

/// The number in the revision annotation; 0 without one.
fn revision_of(meta: Option<&ObjectMeta>) -> u64 {
    meta.and_then(|meta| meta.annotations.get(REVISION_ANNOTATION)?.parse().ok())
        .unwrap_or(0)
}

/// Whether a ReplicaSet's template equals this one, except for the hash label.
fn has_equal_template(set: &ReplicaSet, template: &PodTemplateSpec) -> bool {
    fn labels(template: &PodTemplateSpec) -> impl Iterator<Item = (&String, &String)> {
        let labels = template.metadata.iter().flat_map(|meta| &meta.labels);
        labels.filter(|(name, _)| *name != template_hash::LABEL)
    }
    let Some(created) = &replica_set_template(set) else {
        return false;
    };
    let rest = |template: &PodTemplateSpec| {
        let mut meta = template.metadata.clone().unwrap_or_default();
        meta.labels.clear();
        meta
    };
    created.spec == template.spec && labels(created).eq(labels(template)) && rest(created) == rest(template)
}

/// Whether a ReplicaSet's template is equivalent to this one, possibly in another notation.
fn has_equivalent_template(set: &ReplicaSet, template: &PodTemplateSpec) -> bool {
    replica_set_template(set).is_some_and(|created| equality::templates_equal(&created, template))
}
