//! Deletion: immediate, with a grace period, or after the object's dependents.

use std::sync::Arc;

use proto::Feature;
use proto::state::v1::{DeleteOp, Remove};
use proto::v1::object::Object as Any;

use super::{ApplyContext, Rejection, RejectionReason, reject, transaction};
use crate::key::ObjectKey;
use crate::kinds::job::DISCARDED;
use crate::kinds::namespaces;
use crate::record::{CompactStatus, PodRecord, Record};
use model::Kind;
use model::object::{self, FOREGROUND};

/// The grace period if neither the pod nor the request sets one.
const GRACE_SECONDS: i32 = 30;
/// The longest grace period of a namespace. Kubernetes always waits this long (pkg/controller/namespace, `namespaceDeletionGracePeriod`).
const NAMESPACE_GRACE_SECONDS_MAX: i32 = 5;

/// The propagation policy for a deleted object's dependents.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Propagation {
    /// They are deleted after the owner.
    Background,
    /// They are deleted before the owner.
    Foreground,
    /// They stay and lose the owner reference.
    Orphan,
}

fn reject_protected_namespace<T>(key: &ObjectKey) -> Result<T, Rejection> {
    let message = format!("the namespace {} cannot be deleted", key.name());
    reject(RejectionReason::Forbidden, message)
}

impl ApplyContext {
    pub(super) fn delete(&mut self, delete: &DeleteOp) -> Result<(), Rejection> {
        let key = transaction::parse_key(delete.key.as_ref())?;
        let propagation = match delete.propagation.as_str() {
            "" | "Background" => Propagation::Background,
            "Foreground" => Propagation::Foreground,
            "Orphan" => Propagation::Orphan,
            other => return reject(RejectionReason::Invalid, format!("unknown propagation `{other}`")),
        };
        if delete.grace_period_seconds.is_some_and(|seconds| seconds < 0) {
            return reject(RejectionReason::Invalid, "gracePeriodSeconds is below 0");
        }
        let record = self.find(&key, &delete.uid)?;
        self.check_forced_detach(&key, &record)?;
        if key.kind == Kind::AddressPool
            && let Some(message) = self.state.pool_deletion_error(&key)
        {
            return reject(RejectionReason::Forbidden, message);
        }
        if propagation == Propagation::Orphan {
            self.orphan_dependents(record.uid());
        }
        match (&record, key.kind) {
            (Record::Pod(pod), _) => {
                if pod.is_active() {
                    self.count_on_deactivation(pod, false);
                }
                self.delete_pod(&key, pod, delete.grace_period_seconds);
            }
            (_, Kind::Namespace) => return self.delete_namespace(&key, &record, delete.grace_period_seconds),
            (_, Kind::CustomResourceDefinition) if self.is_crd_in_use(&key) => {
                self.mark_terminating(&key, &record, record.finalizers().to_vec());
            }
            (_, Kind::Node | Kind::CustomResourceDefinition) => self.erase_or_mark(&key, &record, false),
            // These objects stay while they are in use, and a volume also until its node has deleted the data.
            (_, Kind::PersistentVolumeClaim | Kind::PersistentVolume | Kind::VolumeAttributesClass) => {
                self.mark_terminating(&key, &record, record.finalizers().to_vec());
            }
            _ => {
                let owns = self.state.by_owner.contains_key(record.uid());
                self.erase_or_mark(&key, &record, propagation == Propagation::Foreground && owns);
            }
        }
        Ok(())
    }

    /// Deletes a Job's surplus pod without counting it.
    pub(super) fn discard(&mut self, discard: &Remove) -> Result<(), Rejection> {
        let key = transaction::parse_key(discard.key.as_ref())?;
        let Record::Pod(pod) = self.find(&key, &discard.uid)? else {
            return reject(RejectionReason::Invalid, format!("{key} is not a pod"));
        };
        let pod = self.mark_disruption_target(&key, &pod, DISCARDED);
        self.delete_pod(&key, &pod, None);
        Ok(())
    }

    /// Removes an object, or marks it as terminating if finalizers or foreground deletion keep it.
    fn erase_or_mark(&mut self, key: &ObjectKey, record: &Record, foreground: bool) {
        let mut finalizers = record.finalizers().to_vec();
        finalizers.retain(|finalizer| finalizer != FOREGROUND);
        if foreground && self.state.supports(Feature::Finalizers) {
            finalizers.push(FOREGROUND.to_owned());
        }
        if finalizers.is_empty() && !foreground {
            self.erase(key);
        } else {
            self.mark_terminating(key, record, finalizers);
        }
    }

    pub(super) fn delete_pod(&mut self, key: &ObjectKey, pod: &PodRecord, grace: Option<i32>) {
        let own = pod
            .template
            .spec()
            .and_then(|spec| spec.termination_grace_period_seconds);
        let grace = grace.or(own).unwrap_or(GRACE_SECONDS).max(0);
        if pod.template.finalizers().is_empty() && pod.can_remove_at_once(grace) {
            self.erase(key);
            return;
        }
        // A second request may only shorten the grace period.
        if pod.grace_seconds.is_some_and(|granted| granted <= grace) && pod.deleted.is_some() {
            return;
        }
        let mut terminating = pod.clone();
        if terminating.deleted.is_none() {
            terminating.deleted = Some(self.time);
            terminating.generation = self.generation_when_deleted(terminating.generation);
            terminating.routing_revision = self.state.revision + 1;
        }
        terminating.grace_seconds = Some(grace);
        self.store_pod(key.clone(), terminating);
    }

    fn delete_namespace(
        &mut self,
        key: &ObjectKey,
        record: &Record,
        grace: Option<i32>,
    ) -> Result<(), Rejection> {
        if namespaces::is_immortal(self.state.level(), key.name()) {
            return reject_protected_namespace(key);
        }
        if self.is_namespace_in_use(key.name()) {
            let grace = grace.filter(|_| self.state.supports(Feature::NamespaceGracePeriod));
            let grace = grace.unwrap_or(0).min(NAMESPACE_GRACE_SECONDS_MAX);
            self.mark_terminating_with_grace(key, record, record.finalizers().to_vec(), grace);
        } else {
            self.erase_or_mark(key, record, false);
        }
        Ok(())
    }

    /// Marks an object as terminating. Reconcilers then clean up and remove it.
    fn mark_terminating(&mut self, key: &ObjectKey, record: &Record, finalizers: Vec<String>) {
        self.mark_terminating_with_grace(key, record, finalizers, 0);
    }

    fn mark_terminating_with_grace(
        &mut self,
        key: &ObjectKey,
        record: &Record,
        finalizers: Vec<String>,
        grace: i32,
    ) {
        if record.is_terminating() && record.finalizers() == finalizers {
            return;
        }
        let mut object = record.object(key);
        let meta = object::meta_mut(&mut object);
        if meta.deletion_timestamp.is_none() {
            meta.deletion_timestamp = Some(self.time);
            // Kubernetes deletes CRDs with code of their own, which keeps the generation (apiextensions-apiserver,
            // pkg/registry/customresourcedefinition/etcd.go).
            if key.kind != Kind::CustomResourceDefinition
                || !self.state.supports(Feature::GenerationAsInKubernetes)
            {
                meta.generation = self.generation_when_deleted(meta.generation);
            }
        }
        meta.deletion_grace_period_seconds = Some(grace);
        meta.finalizers = finalizers;
        if let Some(Any::Namespace(namespace)) = &mut object.object {
            "Terminating".clone_into(&mut namespace.status.get_or_insert_default().phase);
        }
        self.store(key.clone(), object);
    }

    /// Returns the `metadata.generation` of an object whose deletion begins. It rises so that operators that react only to new generations
    /// notice the deletion (Kubernetes, apiserver/pkg/registry/generic/registry/store.go, `markAsDeleting`). Kinds without a generation
    /// keep 0.
    fn generation_when_deleted(&self, generation: i32) -> i32 {
        let rises = generation > 0 && self.state.supports(Feature::GenerationOnDeletion);
        generation.saturating_add(i32::from(rises))
    }

    /// Removes an owner's references from all of its dependents.
    fn orphan_dependents(&mut self, uid: &str) {
        let keys: Vec<ObjectKey> = self.state.owned(uid).map(|(key, _)| key.clone()).collect();
        for key in keys {
            match self.state.records.get(&key).cloned() {
                Some(Record::Pod(pod)) => {
                    let mut content = pod.template.content.clone();
                    content
                        .metadata
                        .get_or_insert_default()
                        .owner_references
                        .retain(|owner| owner.uid != uid);
                    let mut free = pod.as_ref().clone();
                    free.template = self.state.intern(content);
                    self.store_pod(key, free);
                }
                Some(Record::Whole(object)) => {
                    let mut object = Arc::unwrap_or_clone(object);
                    object::meta_mut(&mut object)
                        .owner_references
                        .retain(|owner| owner.uid != uid);
                    self.store(key, object);
                }
                None => {}
            }
        }
    }

    /// Removes an object without waiting for an agent or for dependents. Finalizers still keep it, but a pod then counts as finished.
    pub(super) fn remove(&mut self, key: &ObjectKey, uid: &str) -> Result<(), Rejection> {
        let mut record = self.find(key, uid)?;
        self.check_detach(key, &record)?;
        if key.kind == Kind::Namespace {
            // A namespace whose deletion began before it became protected is removed, and then recreated.
            if namespaces::is_immortal(self.state.level(), key.name()) && !record.is_terminating() {
                return reject_protected_namespace(key);
            }
            if self.is_namespace_in_use(key.name()) {
                return reject(RejectionReason::Conflict, format!("{key} is not empty"));
            }
        }
        if key.kind == Kind::CustomResourceDefinition && self.is_crd_in_use(key) {
            return reject(RejectionReason::Conflict, format!("{key} still has objects"));
        }
        if let Record::Pod(pod) = &record
            && pod.is_active()
        {
            self.count_on_deactivation(pod, false);
            // The reason is Kubernetes' (pkg/controller/podgc).
            let lost = self.mark_disruption_target(key, pod, "DeletionByPodGC");
            record = Record::Pod(lost);
        }
        match &record {
            Record::Whole(_) if key.kind == Kind::PersistentVolumeClaim => self.remove_claim(key, &record)?,
            Record::Whole(_) if key.kind == Kind::PersistentVolume => self.remove_volume(key, &record)?,
            Record::Whole(_) if key.kind == Kind::VolumeAttributesClass => {
                self.remove_attributes_class(key, &record)?
            }
            Record::Pod(pod) if !pod.template.finalizers().is_empty() => {
                let mut terminating = pod.as_ref().clone();
                if terminating.deleted.is_none() {
                    terminating.deleted = Some(self.time);
                    terminating.generation = self.generation_when_deleted(terminating.generation);
                }
                terminating.grace_seconds = Some(0);
                self.finish_pod(key, pod, terminating);
            }
            _ => self.erase_or_mark(key, &record, false),
        }
        Ok(())
    }

    /// Marks a terminating pod as finished and keeps it for its finalizers.
    pub(super) fn finish_pod(&mut self, key: &ObjectKey, before: &PodRecord, mut ended: PodRecord) {
        if !ended.status.finished {
            let mut status = ended.status.decoded();
            "Failed".clone_into(&mut status.phase);
            ended.status = CompactStatus::new(&status);
        }
        let of = |pod: &PodRecord| (pod.deleted, pod.grace_seconds, pod.status.clone());
        if of(before) != of(&ended) {
            self.store_pod(key.clone(), ended);
        }
    }

    /// Removes a terminating object after its last finalizer was removed, unless something else keeps it.
    pub(super) fn erase_if_finalized(&mut self, key: &ObjectKey, before: &[String]) {
        let Some(record) = self.state.records.get(key) else {
            return;
        };
        if before.is_empty() || !record.is_terminating() || !record.finalizers().is_empty() {
            return;
        }
        let can_erase = match record {
            Record::Pod(pod) => pod.can_remove_at_once(pod.grace_seconds.unwrap_or(GRACE_SECONDS)),
            Record::Whole(_) => match key.kind {
                Kind::Namespace => !self.is_namespace_in_use(key.name()),
                Kind::CustomResourceDefinition => !self.is_crd_in_use(key),
                // A reconciler removes these.
                Kind::PersistentVolumeClaim | Kind::PersistentVolume | Kind::VolumeAttributesClass => false,
                _ => true,
            },
        };
        if can_erase {
            self.erase(key);
        }
    }

    /// Whether a CustomResourceDefinition has custom resources, or dependents of deleted ones.
    fn is_crd_in_use(&self, definition: &ObjectKey) -> bool {
        self.state.custom_resources_of(definition.name()).next().is_some()
            || self.state.has_uncollected_dependents(definition.name())
    }

    /// Whether objects or `spec.finalizers` keep a namespace. The field exists from level 16, so older entries replay as before.
    fn is_namespace_in_use(&self, namespace: &str) -> bool {
        let stored = self.state.namespace(namespace);
        let is_held =
            stored.is_some_and(|it| model::kinds::namespace::foreign_finalizers(it).next().is_some());
        is_held || self.state.namespace_content(namespace).next().is_some()
    }
}
