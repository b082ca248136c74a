//! Creating and replacing objects.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use proto::state::v1::{Apply, CreatePods, NewPod, Undo};
use proto::v1::object::Object as Any;
use proto::v1::{
    Condition, NodeSpec, Object, ObjectMeta, Pod, PodSpec, PodStatus, PodTemplateSpec, TemplateContent,
};
use smol_str::SmolStr;

use super::check::{check_applied_config, check_object, is_valid_name};
use super::node::{set_taint_times, well_known_labels};
use super::{ApplyContext, Rejection, RejectionReason, reject, storage, transaction};
use crate::admission::qos;
use crate::key::ObjectKey;
use crate::kinds::crds;
use crate::kinds::job;
use crate::kinds::pod_ordinal;
use crate::kinds::storage::has_claims;
use crate::last_applied;
use crate::rbac::aggregate::with_aggregated_rules;
use crate::record::{CompactStatus, PodRecord, Record, Template};
use crate::schema_level::{
    INGRESS_PATH_PATTERNS, LAST_APPLIED_IN_HISTORY, OTHER_CONTROLLERS, required_agent_level,
};
use crate::{MANAGERS_MAX, OPERATIONS_MAX, REVISION_ANNOTATION};
use model::annotations::at_most_once;
use model::{Kind, default, object};

/// Most nodes that a rejection names.
const NODES_NAMED_MAX: usize = 5;
/// Longest uid: a UUID, with a margin for other formats.
const UID_BYTES_MAX: usize = 128;

impl ApplyContext {
    pub(super) fn put(&mut self, object: &Object) -> Result<(), Rejection> {
        let Some(key) = ObjectKey::from_object(object) else {
            return reject(RejectionReason::Invalid, "the object is empty");
        };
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
        if is_new_namespace && self.state.level() >= LAST_APPLIED_IN_HISTORY {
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
        match self.state.records.get(key).cloned() {
            None => return self.create(key, object),
            Some(Record::Pod(pod)) => self.replace_pod(key, &pod, object)?,
            Some(Record::Whole(old)) => self.replace(key, &old, object)?,
        }
        // Admission has converted the last applied configurations to these entries, which exist only from `MANAGED_FIELDS` on.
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
        if let Some(message) = self.state.manual_endpoints_error(object) {
            return reject(RejectionReason::Invalid, message);
        }
        let (Some(Any::Service(service)), Some(settings)) = (&object.object, self.state.settings()) else {
            return Ok(());
        };
        let taken = self
            .state
            .services()
            .conflicts(settings, service)
            .into_iter()
            .next();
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
        let is_plain =
            matches!(object.object, Some(Any::Ingress(_))) && self.state.level() < INGRESS_PATH_PATTERNS;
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
        let mut object = object.clone();
        object::set_type_meta(&mut object);
        let meta = object::meta_mut(&mut object);
        normalize_metadata(meta, key, self.state.level());
        meta.generation = super::generation::initial(key.kind, self.state.level());
        meta.creation_timestamp = Some(self.time);
        meta.deletion_timestamp = None;
        meta.deletion_grace_period_seconds = None;
        object::init_status(&mut object);
        storage::mark_provisioned(&mut object);
        crds::accept_names(&self.state, &mut object, &self.time);
        self.store(key.clone(), object);
        Ok(())
    }

    fn create_pod(&mut self, key: &ObjectKey, pod: &Pod) -> Result<(), Rejection> {
        let mut spec = pod.spec.clone().unwrap_or_default();
        let mut meta = pod.metadata.clone().unwrap_or_default();
        self.admit(key.namespace(), &mut meta, &mut spec)?;
        let status = initial_status(&spec);
        let new = NewPod {
            uid: meta.uid.clone(),
            ..NewPod::default()
        };
        let template = self
            .state
            .intern(written_template(meta, Some(spec), self.state.level()));
        self.check_host_ports(&template)?;
        self.store_new_pod(key.clone(), &new, template, status)
    }

    fn check_host_ports(&self, template: &Template) -> Result<(), Rejection> {
        let ports = &template.requests.ports;
        let refusal = self.state.services().host_port_conflict(ports);
        let refusal = refusal.or_else(|| self.state.host_port_ingress_conflict(ports));
        refusal.map_or(Ok(()), |message| reject(RejectionReason::Conflict, message))
    }

    fn admit(&self, namespace: &str, meta: &mut ObjectMeta, spec: &mut PodSpec) -> Result<(), Rejection> {
        let admitted = self.state.admit_pod(namespace, meta, spec);
        admitted.or_else(|message| reject(RejectionReason::Forbidden, message))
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

    fn store_new_pod(
        &mut self,
        key: ObjectKey,
        new: &NewPod,
        template: Arc<Template>,
        status: CompactStatus,
    ) -> Result<(), Rejection> {
        let mut record = PodRecord {
            template: template.clone(),
            uid: new.uid.as_str().into(),
            resource_version: 0,
            desired_revision: 0,
            routing_revision: 0,
            generation: 1,
            created: Some(self.time),
            deleted: None,
            grace_seconds: None,
            node: SmolStr::default(),
            ordinal: new.ordinal,
            index: new.index,
            pinned_node: (!new.pinned.is_empty()).then(|| new.pinned.as_str().into()),
            status,
        };
        if !new.node.is_empty() {
            if template.spec().is_some_and(has_claims) {
                return reject(
                    RejectionReason::Invalid,
                    format!("{key} has claims and cannot be bound at creation"),
                );
            }
            self.assign_node(&key, &mut record, &new.node)?;
        }
        self.store_pod(key.clone(), record);
        self.create_ephemeral_claims(&key, &new.uid, &template)
    }

    /// Creates pods from their owner's template. The reply does not contain them.
    pub(super) fn create_pods(&mut self, create: &CreatePods) -> Result<(), Rejection> {
        let owner = transaction::parse_key(create.owner.as_ref())?;
        if create.pods.len() > OPERATIONS_MAX {
            return reject(
                RejectionReason::Invalid,
                format!("more than {OPERATIONS_MAX} pods"),
            );
        }
        let record = self.find(&owner, &create.uid)?;
        if record.is_terminating() {
            return reject(RejectionReason::Conflict, format!("{owner} is being deleted"));
        }
        let content = self.state.creation_template(&owner, &record, create)?;
        if let Some(spec) = &content.spec {
            let account = ObjectKey::new(
                Kind::ServiceAccount,
                owner.namespace(),
                &spec.service_account_name,
            );
            self.check_service_account(&account)?;
        }
        let meta = content.metadata.as_ref();
        let is_fenced = meta.is_some_and(|meta| at_most_once::is_requested(&meta.annotations));
        // A StatefulSet cannot get surplus pods, because each pod has a fixed name.
        let is_replicated = matches!(owner.kind, Kind::ReplicaSet | Kind::ReplicationController);
        let counted = is_replicated && is_fenced;
        if counted || owner.kind == Kind::Job {
            self.check_replica_limit(&owner, &record, create.pods.len())?;
        }
        self.check_pinned_nodes(&owner, &record, create, is_fenced)?;
        self.check_completion_indexes(&owner, &record, create)?;
        let template = self.state.intern_for_owner(&owner, &record, content)?;
        let status = initial_status(template.spec().unwrap_or(&PodSpec::default()));
        self.check_host_ports(&template)?;
        for (index, pod) in create.pods.iter().enumerate() {
            let key = ObjectKey::new(Kind::Pod, owner.namespace(), &pod.name);
            if !is_valid_name(key.name()) || pod.uid.is_empty() || pod.uid.len() > UID_BYTES_MAX {
                return reject(RejectionReason::Invalid, "a new pod needs a name and a uid");
            }
            let is_set = owner.kind == Kind::StatefulSet;
            let is_named = match pod.ordinal {
                Some(number) => is_set && pod.name == pod_ordinal::pod_name(owner.name(), number),
                None => !is_set,
            };
            if !is_named {
                return reject(
                    RejectionReason::Invalid,
                    format!("{key} is not named after its ordinal"),
                );
            }
            if self.state.records.contains_key(&key) || self.state.by_uid.contains_key(pod.uid.as_str()) {
                return reject(
                    RejectionReason::AlreadyExists,
                    format!("{key} or its uid exists already"),
                );
            }
            if index == 0 {
                self.check_namespace(&key)?;
            }
            self.store_new_pod(key, pod, template.clone(), status.clone())?;
        }
        Ok(())
    }

    /// Rejects surplus at-most-once pods and Job pods, even in a late command of an old leader. At-most-once pods count until they have
    /// terminated.
    fn check_replica_limit(&self, key: &ObjectKey, owner: &Record, new: usize) -> Result<(), Rejection> {
        let pods = self.state.owned_unfinished(owner.uid());
        let spec = owner.job().and_then(|job| job.spec.as_ref());
        let there = pods.filter(|(_, record)| {
            let pod = record.pod();
            pod.is_some_and(|pod| job::blocks_replacement(spec, pod))
        });
        let there = there.count();
        let wanted = match owner.job() {
            Some(job) => job::desired_active_pods(job, i32::try_from(there).unwrap_or(i32::MAX)),
            None => owner.replicas().unwrap_or(1),
        };
        let wanted = usize::try_from(wanted).unwrap_or(0);
        if there + new > wanted {
            return reject(
                RejectionReason::Conflict,
                format!("{key} needs {wanted} pods and has {there} that run or may still run"),
            );
        }
        Ok(())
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

    fn replace_pod(&mut self, key: &ObjectKey, old: &PodRecord, object: &Object) -> Result<(), Rejection> {
        check_uid(key, &old.uid, object)?;
        let Some(Any::Pod(pod)) = &object.object else {
            return reject(RejectionReason::Invalid, "the object is not a pod");
        };
        let mut spec = pod.spec.clone().unwrap_or_default();
        if old.is_bound() {
            if !spec.node_name.is_empty() && spec.node_name != *old.node {
                return reject(
                    RejectionReason::Invalid,
                    format!("{key} is bound to {} and cannot move", old.node),
                );
            }
            // The template keeps the `nodeName` that was originally requested.
            let requested = old.template.spec().map(|spec| spec.node_name.as_str());
            requested.unwrap_or_default().clone_into(&mut spec.node_name);
        }
        let mut meta = pod.metadata.clone().unwrap_or_default();
        if old.ordinal.is_some() {
            pod_ordinal::strip_labels(&mut meta.labels);
            let shared = old.template.spec().map(|spec| spec.hostname.as_str());
            shared.unwrap_or_default().clone_into(&mut spec.hostname);
            if let Some(shared) = old.template.spec() {
                pod_ordinal::strip_claims(&mut spec, shared, key.name());
            }
        }
        if old.index.is_some() {
            job::strip_index_metadata(&mut meta);
            let shared = old.template.spec().map(|spec| spec.hostname.as_str());
            shared.unwrap_or_default().clone_into(&mut spec.hostname);
        }
        self.resize(key, old, &mut spec)?;
        let new = written_template(meta, Some(spec), self.state.level());
        if new == old.template.content {
            return Ok(());
        }
        let finalizers = new.metadata.as_ref().map_or(&[][..], |meta| &meta.finalizers);
        let before = old.template.finalizers();
        check_no_new_finalizers(key, old.deleted.is_some(), before, finalizers)?;
        let mut record = old.clone();
        if new.spec != old.template.content.spec {
            record.generation = record.generation.saturating_add(1);
        }
        record.template = self.state.intern(new);
        self.store_pod(key.clone(), record);
        self.erase_if_finalized(key, before);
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
        if self.state.level() < crate::schema_level::CONVERSION_WEBHOOKS
            || !model::crd::converts_status(&new, old)
        {
            object::copy_status(&mut new, old);
        }
        // The data is immutable, but clients send a template back as raw JSON.
        if let (Some(Any::ControllerRevision(new)), Some(Any::ControllerRevision(old))) =
            (&mut new.object, &old.object)
            && self.state.level() >= OTHER_CONTROLLERS
        {
            new.data.clone_from(&old.data);
        }
        crds::accept_names(&self.state, &mut new, &self.time);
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

/// Returns the status of a new pod.
pub(super) fn initial_status(spec: &PodSpec) -> CompactStatus {
    // The reason and message are Kubernetes' (pkg/registry/core/pod/strategy.go, `applySchedulingGatedCondition`).
    let gated = (!spec.scheduling_gates.is_empty()).then(|| Condition {
        r#type: "PodScheduled".to_owned(),
        status: "False".to_owned(),
        reason: "SchedulingGated".to_owned(),
        message: "Scheduling is blocked due to non-empty scheduling gates".to_owned(),
        ..Condition::default()
    });
    CompactStatus::new(&PodStatus {
        phase: "Pending".to_owned(),
        conditions: gated.into_iter().collect(),
        qos_class: qos::compute_qos_class(spec).to_owned(),
        ..Default::default()
    })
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
    if level < crate::schema_level::STORED_GENERATE_NAME {
        meta.generate_name.clear();
    }
    key.namespace().clone_into(&mut meta.namespace);
}

/// Builds the template of a pod that a client wrote.
pub(super) fn written_template(mut meta: ObjectMeta, spec: Option<PodSpec>, level: u32) -> PodTemplateSpec {
    let prefix = std::mem::take(&mut meta.generate_name);
    let mut template = shared_template(meta, spec);
    if level >= crate::schema_level::STORED_GENERATE_NAME {
        template.metadata.get_or_insert_default().generate_name = prefix;
    }
    template
}

/// Builds the template that pods share. It omits the default service account, which is added when a pod is assembled.
pub(crate) fn shared_template(meta: ObjectMeta, mut spec: Option<PodSpec>) -> PodTemplateSpec {
    if let Some(spec) = &mut spec
        && spec.service_account_name == default::SERVICE_ACCOUNT
    {
        spec.service_account_name.clear();
    }
    let shared = ObjectMeta {
        labels: meta.labels,
        annotations: meta.annotations,
        owner_references: meta.owner_references,
        finalizers: meta.finalizers,
        managed_fields: meta.managed_fields,
        ..Default::default()
    };
    PodTemplateSpec::from(TemplateContent {
        metadata: Some(shared),
        spec,
    })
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
