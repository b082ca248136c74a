//! Creating and replacing objects.

mod pod;

use std::collections::{BTreeMap, BTreeSet};

use proto::Feature;
use proto::state::v1::{Apply, Undo};
use proto::v1::object::Object as Any;
use proto::v1::{NodeSpec, Object, ObjectMeta};

pub(super) use self::pod::{initial_status, shared_template, written_template};
use super::check::{check_applied_config, check_object};
use super::node::{set_taint_times, well_known_labels};
use super::{ApplyContext, Rejection, RejectionReason, reject, storage};
use crate::key::ObjectKey;
use crate::kinds::crds;
use crate::last_applied;
use crate::rbac::aggregate::with_aggregated_rules;
use crate::record::Record;
use crate::schema_level::required_agent_level;
use crate::{MANAGERS_MAX, REVISION_ANNOTATION};
use model::{Kind, object};

/// Most nodes that a rejection names.
const NODES_NAMED_MAX: usize = 5;
/// Longest uid: a UUID, with a margin for other formats.
const UID_BYTES_MAX: usize = 128;

impl ApplyContext {
    pub(super) fn put(&mut self, object: &Object) -> Result<(), Rejection> {
        let Some(key) = ObjectKey::from_object(object) else {
            return reject(RejectionReason::Invalid, "the object is empty");
        };
        if self.state.generates_endpoints(object) {
            return Ok(());
        }
        self.write_and_reset_namespace_history(&key, object)?;
        self.add_to_reply(&key);
        Ok(())
    }

    /// Writes an earlier version of an object, and restores the last applied configurations of that version.
    pub(super) fn undo(&mut self, undo: &Undo) -> Result<(), Rejection> {
        let object = undo.object.as_ref();
        let Some((key, object)) = object.and_then(|object| Some((ObjectKey::from_object(object)?, object)))
        else {
            return reject(RejectionReason::Invalid, "the undo has no object");
        };
        if undo.said.len() > MANAGERS_MAX {
            let message = format!("the undo of {key} has more than {MANAGERS_MAX} field managers");
            return reject(RejectionReason::Invalid, message);
        }
        let mut managers = BTreeSet::new();
        for one in &undo.said {
            check_applied_config(&key, &one.manager, one.said.as_ref())?;
            if !managers.insert(one.manager.as_str()) {
                return reject(RejectionReason::Invalid, "the undo lists a field manager twice");
            }
        }
        self.write(&key, object)?;
        if self.state.records.contains_key(&key) && object::meta(object).managed_fields.is_empty() {
            self.state
                .last_applied
                .replace(&key, last_applied::encode_configs(&undo.said));
        }
        self.add_to_reply(&key);
        Ok(())
    }

    /// Writes a merged object and records the manager's applied configuration. The reply contains the object if it changed.
    pub(super) fn apply_merged(&mut self, apply: &Apply) -> Result<(), Rejection> {
        let (Some(object), Some(config)) = (&apply.object, &apply.said) else {
            return reject(
                RejectionReason::Invalid,
                "the apply has no object, or no applied configuration",
            );
        };
        let Some(key) = ObjectKey::from_object(object) else {
            return reject(RejectionReason::Invalid, "the object is empty");
        };
        let manager = apply.manager.as_str();
        check_applied_config(&key, manager, Some(config))?;
        let revision = self.state.revision;
        self.write_and_reset_namespace_history(&key, object)?;
        // Removing the last finalizer deletes the object, and its applied configurations with it.
        let there = self.state.records.contains_key(&key);
        if there && !self.state.last_applied.set(&key, manager, config) {
            let message = format!(
                "{key} is applied by {MANAGERS_MAX} managers already: apply it as one of them (--field-manager)"
            );
            return reject(RejectionReason::Invalid, message);
        }
        if self.state.revision != revision {
            self.add_to_reply(&key);
        }
        Ok(())
    }

    /// Writes an object for a put or an apply. A recreated namespace does not inherit the history of a deleted one. An undo does not come
    /// here: it keeps that history, so that the namespace's objects can be restored too.
    fn write_and_reset_namespace_history(
        &mut self,
        key: &ObjectKey,
        object: &Object,
    ) -> Result<(), Rejection> {
        let is_new_namespace = key.kind == Kind::Namespace && !self.state.records.contains_key(key);
        self.write(key, object)?;
        if is_new_namespace && self.state.supports(Feature::LastAppliedInHistory) {
            let now = self.state.revision;
            self.state.history.forget_namespace(key.name(), now);
        }
        Ok(())
    }

    fn write(&mut self, key: &ObjectKey, object: &Object) -> Result<(), Rejection> {
        // Aggregation overrides the rules in the manifest: users cannot set them, and they are correct from the first write.
        let aggregated = with_aggregated_rules(&self.state, object);
        let object = aggregated.as_ref().unwrap_or(object);
        let classed = self.state.with_default_ingress_class(object);
        let object = classed.as_ref().unwrap_or(object);
        check_object(key, object)?;
        self.check_addresses(object)?;
        self.check_agent_levels(key, object)?;
        let second = self.state.duplicate_default_error(key, object);
        second.map_or(Ok(()), |message| reject(RejectionReason::Forbidden, message))?;
        self.create_or_replace(key, object)?;
        if let Some(endpoints) = self.state.superseded_endpoints(key) {
            self.erase(&endpoints);
        }
        Ok(())
    }

    fn create_or_replace(&mut self, key: &ObjectKey, object: &Object) -> Result<(), Rejection> {
        match self.state.records.get(key).cloned() {
            None => return self.create(key, object),
            Some(Record::Pod(pod)) => self.replace_pod(key, &pod, object)?,
            Some(Record::Whole(old)) => self.replace(key, &old, object)?,
        }
        // Admission has converted the last applied configurations to these entries, which exist only from `Feature::ManagedFields` on.
        if !object::meta(object).managed_fields.is_empty() {
            self.state.last_applied.forget(key);
        }
        Ok(())
    }

    /// Rejects addresses and ports that are in use, because admission may have seen an older state.
    fn check_addresses(&self, object: &Object) -> Result<(), Rejection> {
        if let Some(message) = self.state.ingress_port_conflict(object) {
            return reject(RejectionReason::Conflict, message);
        }
        if let Some(message) = self.state.address_pool_error(object) {
            return reject(RejectionReason::Forbidden, message);
        }
        if let Some(message) = self.state.manual_endpoints_error(object) {
            return reject(RejectionReason::Invalid, message);
        }
        let (Some(Any::Service(service)), Some(settings)) = (&object.object, self.state.settings()) else {
            return Ok(());
        };
        let may_wait = self.state.may_wait_for_ports(service);
        let mut conflicts = self.state.services().conflicts(settings, service).into_iter();
        let taken = conflicts.find(|conflict| !(conflict.is_balancer_port && may_wait));
        taken.map_or(Ok(()), |taken| {
            reject(
                RejectionReason::Conflict,
                format!("{}: {}", taken.path, taken.message),
            )
        })
    }

    /// Rejects an object that older agents would not enforce: they would admit traffic that it denies, or misroute its path patterns.
    fn check_agent_levels(&self, key: &ObjectKey, object: &Object) -> Result<(), Rejection> {
        // Below this schema level, even the newest agent treats a pattern as a plain path.
        let is_plain = matches!(object.object, Some(Any::Ingress(_)))
            && !self.state.supports(Feature::IngressPathPatterns);
        let Some(level) = required_agent_level(object).filter(|_| !is_plain) else {
            return Ok(());
        };
        let old = self.state.nodes_below(level);
        let (shown, more) = old.split_at(old.len().min(NODES_NAMED_MAX));
        let more = match more.len() {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        match shown {
            [] => Ok(()),
            _ => reject(
                RejectionReason::Forbidden,
                format!(
                    "{key} would not be enforced on {}{more}, whose agents are of an earlier version: upgrade them first",
                    shown.join(", ")
                ),
            ),
        }
    }

    pub(super) fn create(&mut self, key: &ObjectKey, object: &Object) -> Result<(), Rejection> {
        let uid = &object::meta(object).uid;
        if uid.is_empty() || uid.len() > UID_BYTES_MAX {
            return reject(RejectionReason::Invalid, format!("{key} needs a uid"));
        }
        if self.state.by_uid.contains_key(uid.as_str()) {
            return reject(RejectionReason::Conflict, format!("the uid of {key} is taken"));
        }
        if key.kind == Kind::Node {
            return reject(
                RejectionReason::Forbidden,
                format!("{key} does not exist; a node is created when its agent joins"),
            );
        }
        if key.kind.namespaced() {
            self.check_namespace(key)?;
        }
        if key.kind.is_custom()
            && let Some(message) = self.state.missing_crd_error(key)
        {
            return reject(RejectionReason::Forbidden, message);
        }
        if let Some(Any::Pod(pod)) = &object.object {
            return self.create_pod(key, pod);
        }
        self.check_claim_limits(key, object, None)?;
        self.check_attach(key, object)?;
        let mut object = object.clone();
        object::set_type_meta(&mut object);
        let meta = object::meta_mut(&mut object);
        normalize_metadata(meta, key, self.state.level());
        meta.generation = super::generation::initial(key.kind, self.state.level());
        meta.creation_timestamp = Some(self.time);
        meta.deletion_timestamp = None;
        meta.deletion_grace_period_seconds = None;
        object::init_status(&mut object);
        self.state.decide_port_wait(&mut object);
        storage::mark_provisioned(&mut object);
        crds::accept_names(&self.state, &mut object, &self.time);
        self.store(key.clone(), object);
        Ok(())
    }

    fn check_claim_limits(
        &self,
        key: &ObjectKey,
        object: &Object,
        old: Option<&Object>,
    ) -> Result<(), Rejection> {
        if key.kind != Kind::PersistentVolumeClaim {
            return Ok(());
        }
        let broken = self.state.claim_out_of_bounds(object, old);
        broken.map_or(Ok(()), |message| {
            reject(RejectionReason::Forbidden, format!("{key}: {message}"))
        })
    }

    fn check_namespace(&self, key: &ObjectKey) -> Result<(), Rejection> {
        let Some(namespace) = self.state.namespace(key.namespace()) else {
            return reject(
                RejectionReason::NotFound,
                format!("namespace {} does not exist", key.namespace()),
            );
        };
        let deleting = namespace
            .metadata
            .as_ref()
            .is_some_and(|meta| meta.deletion_timestamp.is_some());
        if deleting {
            let message = format!(
                "namespace {} is being deleted; nothing new can be created in it",
                key.namespace()
            );
            return reject(RejectionReason::Forbidden, message);
        }
        Ok(())
    }

    fn replace(&mut self, key: &ObjectKey, old: &Object, object: &Object) -> Result<(), Rejection> {
        let before = object::meta(old);
        check_uid(key, &before.uid, object)?;
        self.check_claim_limits(key, object, Some(old))?;
        let mut new = object.clone();
        object::set_type_meta(&mut new);
        let meta = object::meta_mut(&mut new);
        normalize_metadata(meta, key, self.state.level());
        meta.uid.clone_from(&before.uid);
        meta.resource_version.clone_from(&before.resource_version);
        meta.generation = before.generation;
        meta.creation_timestamp.clone_from(&before.creation_timestamp);
        meta.deletion_timestamp.clone_from(&before.deletion_timestamp);
        meta.deletion_grace_period_seconds = before.deletion_grace_period_seconds;
        keep_system_metadata(meta, before, key.kind, self.state.level());
        if !self.state.supports(Feature::ConversionWebhooks) || !model::crd::converts_status(&new, old) {
            object::copy_status(&mut new, old);
        }
        // The data is immutable, but clients send a template back as raw JSON.
        if let (Some(Any::ControllerRevision(new)), Some(Any::ControllerRevision(old))) =
            (&mut new.object, &old.object)
            && self.state.supports(Feature::OtherControllers)
        {
            new.data.clone_from(&old.data);
        }
        crds::accept_names(&self.state, &mut new, &self.time);
        self.state.decide_port_wait(&mut new);
        self.keep_binding(&mut new, old)?;
        set_taint_times(&mut new, old, self.time);
        let spec_changed = keep_immutable_fields(key, &mut new, old)?;
        if new == *old {
            return Ok(());
        }
        let is_terminating = before.deletion_timestamp.is_some();
        check_no_new_finalizers(
            key,
            is_terminating,
            &before.finalizers,
            &object::meta(&new).finalizers,
        )?;
        if spec_changed || super::generation::content_changed(&new, old, self.state.level()) {
            let meta = object::meta_mut(&mut new);
            meta.generation = meta.generation.saturating_add(1);
        }
        self.store(key.clone(), new);
        self.expand_volume(key);
        self.announce_csi_expansion(key, old);
        self.finish_rebinding(key, old);
        self.erase_if_finalized(key, &before.finalizers);
        Ok(())
    }
}

/// Rejects new finalizers on a terminating object; they could delay its deletion forever.
pub(super) fn check_no_new_finalizers(
    key: &ObjectKey,
    is_terminating: bool,
    before: &[String],
    new: &[String],
) -> Result<(), Rejection> {
    match new.iter().find(|finalizer| !before.contains(finalizer)) {
        Some(finalizer) if is_terminating => reject(
            RejectionReason::Forbidden,
            format!("{key} is being deleted: no finalizer can be added ({finalizer})"),
        ),
        _ => Ok(()),
    }
}

fn check_uid(key: &ObjectKey, there: &str, object: &Object) -> Result<(), Rejection> {
    let uid = &object::meta(object).uid;
    if !uid.is_empty() && uid != there {
        return reject(
            RejectionReason::Conflict,
            format!("{key} is a different object: its uid is {there}"),
        );
    }
    Ok(())
}

/// Normalizes the metadata of an object that is stored.
fn normalize_metadata(meta: &mut ObjectMeta, key: &ObjectKey, level: u32) {
    if !Feature::StoredGenerateName.is_in(level) {
        meta.generate_name.clear();
    }
    key.namespace().clone_into(&mut meta.namespace);
}

/// Keeps the labels and annotations that the cluster sets, if a manifest omits them.
fn keep_system_metadata(meta: &mut ObjectMeta, before: &ObjectMeta, kind: Kind, level: u32) {
    let keep = |new: &mut BTreeMap<String, String>, old: &BTreeMap<String, String>, names: &[&str]| {
        let kept = old.iter().filter(|(name, _)| names.contains(&name.as_str()));
        for (name, value) in kept {
            new.entry(name.clone()).or_insert_with(|| value.clone());
        }
    };
    match kind {
        Kind::Node => keep(&mut meta.labels, &before.labels, well_known_labels(level)),
        Kind::Deployment | Kind::ReplicaSet => {
            keep(&mut meta.annotations, &before.annotations, &[REVISION_ANNOTATION]);
        }
        _ => {}
    }
}

/// Copies the fields that a put cannot change. Returns whether the spec differs.
fn keep_immutable_fields(key: &ObjectKey, new: &mut Object, old: &Object) -> Result<bool, Rejection> {
    if let (Some(Any::Node(new)), Some(Any::Node(old))) = (&mut new.object, &old.object) {
        let before: &NodeSpec = match &old.spec {
            Some(spec) => spec,
            None => &NodeSpec::default(),
        };
        let spec = new.spec.get_or_insert_default();
        if !spec.pod_cidr.is_empty() && spec.pod_cidr != before.pod_cidr {
            return reject(
                RejectionReason::Invalid,
                format!("the podCIDR of {key} is {} and cannot change", before.pod_cidr),
            );
        }
        spec.pod_cidr.clone_from(&before.pod_cidr);
        return Ok(spec != before);
    }
    Ok(!object::spec_equal(new, old))
}
