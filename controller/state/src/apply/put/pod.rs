//! Creating and replacing pods, which are stored as a record and a shared template.

use std::sync::Arc;

use model::annotations::at_most_once;
use model::pod_spec::resource_claims::{UNSUPPORTED_MESSAGE, UNSUPPORTED_REASON};
use model::{Kind, default};
use proto::Feature;
use proto::state::v1::{CreatePods, NewPod};
use proto::v1::object::Object as Any;
use proto::v1::{Condition, Object, ObjectMeta, Pod, PodSpec, PodStatus, PodTemplateSpec, TemplateContent};
use smol_str::SmolStr;

use super::{UID_BYTES_MAX, check_no_new_finalizers, check_uid};
use crate::OPERATIONS_MAX;
use crate::admission::qos;
use crate::apply::check::is_valid_name;
use crate::apply::{ApplyContext, Rejection, RejectionReason, reject, transaction};
use crate::key::ObjectKey;
use crate::kinds::storage::has_claims;
use crate::kinds::{job, pod_ordinal};
use crate::record::{CompactStatus, PodRecord, Record, Template};

impl ApplyContext {
    pub(super) fn create_pod(&mut self, key: &ObjectKey, pod: &Pod) -> Result<(), Rejection> {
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
    pub(in crate::apply) fn create_pods(&mut self, create: &CreatePods) -> Result<(), Rejection> {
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

    pub(super) fn replace_pod(
        &mut self,
        key: &ObjectKey,
        old: &PodRecord,
        object: &Object,
    ) -> Result<(), Rejection> {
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
}

/// Returns the status of a new pod.
pub(in crate::apply) fn initial_status(spec: &PodSpec) -> CompactStatus {
    // The reason and message are Kubernetes' (pkg/registry/core/pod/strategy.go, `applySchedulingGatedCondition`).
    let gated = (
        "SchedulingGated",
        "Scheduling is blocked due to non-empty scheduling gates",
    );
    let obstacle = match spec.resource_claims.is_empty() {
        true => (!spec.scheduling_gates.is_empty()).then_some(gated),
        false => Some((UNSUPPORTED_REASON, UNSUPPORTED_MESSAGE)),
    };
    let scheduled = obstacle.map(|(reason, message)| Condition {
        r#type: "PodScheduled".to_owned(),
        status: "False".to_owned(),
        reason: reason.to_owned(),
        message: message.to_owned(),
        ..Condition::default()
    });
    CompactStatus::new(&PodStatus {
        phase: "Pending".to_owned(),
        conditions: scheduled.into_iter().collect(),
        qos_class: qos::compute_qos_class(spec).to_owned(),
        ..Default::default()
    })
}

/// Builds the template of a pod that a client wrote.
pub(in crate::apply) fn written_template(
    mut meta: ObjectMeta,
    spec: Option<PodSpec>,
    level: u32,
) -> PodTemplateSpec {
    let prefix = std::mem::take(&mut meta.generate_name);
    let mut template = shared_template(meta, spec);
    if Feature::StoredGenerateName.is_in(level) {
        template.metadata.get_or_insert_default().generate_name = prefix;
    }
    template
}

/// Builds the template that pods share. It omits the default service account, which is added when a pod is assembled.
pub(in crate::apply) fn shared_template(meta: ObjectMeta, mut spec: Option<PodSpec>) -> PodTemplateSpec {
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
