//! Presents the pods of a workload to admission webhooks and policies, and turns a mutated pod back into a template that pods can share.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::admission::Operation;
use model::admission::matching::matches_labels;
use model::admission::object_type::ObjectType;
use model::kinds::job::{COMPLETION_INDEX, CONTROLLER_UID};
use model::kinds::stateful_set::{POD_INDEX, POD_NAME, REVISION};
use model::{Kind, name, object};
use proto::Timestamp;
use proto::state::v1::{CreatePods, NewPod};
use proto::v1::{LabelSelector, Object, ObjectMeta, Pod, PodSpec, PodTemplateSpec, TemplateContent};

use super::owner_reference;
use crate::admission::PodError;
use crate::apply::put::{initial_status, shared_template};
use crate::fields::quantity::HostPort;
use crate::key::ObjectKey;
use crate::kinds::{job, pod_ordinal};
use crate::rbac;
use crate::record::{PodRecord, Record, Template};
use crate::store::State;

/// The labels that controllers add to the labels of a pod template, and by which they recognize their pods.
const CONTROLLER_LABELS: [&str; 8] = [
    REVISION,
    POD_NAME,
    POD_INDEX,
    COMPLETION_INDEX,
    CONTROLLER_UID,
    "batch.kubernetes.io/job-name",
    "controller-uid",
    "job-name",
];

impl State {
    /// Whether a webhook or policy may apply to the creation of pods from a workload's template.
    pub fn may_review_pods(&self, namespace: &str, template: &PodTemplateSpec) -> bool {
        if !self.has_dynamic_admission() {
            return false;
        }
        let meta = ObjectMeta {
            namespace: namespace.to_owned(),
            ..ObjectMeta::default()
        };
        let request = ObjectType::BuiltIn(Kind::Pod).attributes(Operation::Create, &meta);
        let none = BTreeMap::new();
        let labels = template.metadata.as_ref().map_or(&none, |meta| &meta.labels);
        let is_selected = self.candidate_webhooks(&request).any(|webhook| {
            let selector = webhook.object_selector;
            selector.is_some_and(uses_controller_labels) || matches_labels(selector, labels)
        });
        is_selected
            || self.admission_policies().may_match(&request)
            || self.may_review_ephemeral_claims(namespace, template.spec.as_ref())
    }

    /// Returns the template of an operation's pods before admission.
    pub fn source_template(&self, create: &CreatePods) -> Result<PodTemplateSpec, PodError> {
        let (owner, record) = self.find_owner(create).map_err(PodError)?;
        let template = self.owner_template(&owner, record, &create.revision);
        template.map_err(|rejection| PodError(rejection.message))
    }

    /// Returns a pod as a controller of Kubernetes would send it to the API.
    pub fn submitted_pod(&self, create: &CreatePods, new: &NewPod) -> Result<Object, PodError> {
        let (owner, record) = self.find_owner(create)?;
        let TemplateContent { metadata, spec } = self.source_template(create)?.into();
        let mut meta = metadata.unwrap_or_default();
        meta.owner_references = vec![owner_reference(&owner, record)];
        let template = Arc::new(Template::new(shared_template(meta, spec)));
        let mut pod = assemble(&owner, new, template, None);
        pod.status = None;
        self.prepare_new_pod(owner.namespace(), &mut pod);
        let meta = pod.metadata.get_or_insert_default();
        meta.uid.clear();
        meta.generation = 0;
        meta.generate_name = match new.ordinal {
            Some(_) => format!("{}-", owner.name()),
            None => {
                let mut prefix = std::mem::take(&mut meta.name);
                prefix.truncate(prefix.len().saturating_sub(name::SUFFIX_LEN));
                prefix
            }
        };
        Ok(object::from(pod))
    }

    /// Returns a pod as the operation would store it, or the reason why it cannot be created.
    pub fn stored_pod(&self, create: &CreatePods, new: &NewPod, now: Timestamp) -> Result<Object, PodError> {
        let (owner, record) = self.find_owner(create)?;
        let content = self.creation_template(&owner, record, create);
        let template = content.and_then(|content| self.intern_for_owner(&owner, record, content));
        let pod = assemble(
            &owner,
            new,
            template.map_err(|rejection| rejection.message)?,
            Some(now),
        );
        if let Some(spec) = &pod.spec {
            let (namespace, account) = (owner.namespace(), &spec.service_account_name);
            if !self.has_service_account(namespace, account) {
                return Err(PodError(rbac::missing_account_error(namespace, account)));
            }
            let ports = HostPort::from_spec(spec);
            let conflict = self.services().host_port_conflict(&ports);
            if let Some(conflict) = conflict.or_else(|| self.host_port_ingress_conflict(&ports)) {
                return Err(PodError(conflict));
            }
        }
        Ok(object::from(pod))
    }

    /// Removes a pod's own identity from the mutated pod, so that equally mutated pods share one template. Rejects a mutation after which
    /// the owner would not recognize the pod, and would replace it forever.
    pub fn template_of_mutated_pod(
        &self,
        create: &CreatePods,
        new: &NewPod,
        mutated: Object,
    ) -> Result<PodTemplateSpec, PodError> {
        let (_, record) = self.find_owner(create)?;
        let parts = |object: Object| {
            let pod = object::into::<Pod>(object).unwrap_or_default();
            (pod.metadata.unwrap_or_default(), pod.spec.unwrap_or_default())
        };
        let (before, spec_before) = parts(self.submitted_pod(create, new)?);
        let (mut meta, mut spec) = parts(mutated);
        if meta.owner_references != before.owner_references {
            return Err(PodError("metadata.ownerReferences cannot be changed".to_owned()));
        }
        let is_changed = |key: &&str| {
            before
                .labels
                .get(*key)
                .is_some_and(|old| meta.labels.get(*key) != Some(old))
        };
        if let Some(key) = CONTROLLER_LABELS.into_iter().find(is_changed) {
            return Err(PodError(format!("the label {key} cannot be changed")));
        }
        if !matches_labels(record.selector().as_deref(), &meta.labels) {
            return Err(PodError(
                "its labels no longer match the selector of its owner".to_owned(),
            ));
        }
        let source = self.source_template(create)?.spec.clone().unwrap_or_default();
        if new.ordinal.is_some() || new.index.is_some() {
            if spec.hostname != spec_before.hostname {
                return Err(PodError("spec.hostname cannot be changed".to_owned()));
            }
            spec.hostname.clone_from(&source.hostname);
        }
        if new.ordinal.is_some() {
            pod_ordinal::strip_labels(&mut meta.labels);
            strip_claim_names(&mut spec, &spec_before, &source);
        }
        if new.index.is_some() {
            job::strip_index_metadata(&mut meta);
        }
        Ok(shared_template(meta, Some(spec)))
    }

    fn find_owner(&self, create: &CreatePods) -> Result<(ObjectKey, &Record), String> {
        let key = create.owner.as_ref().and_then(ObjectKey::from_proto);
        let found = key.and_then(|key| Some((self.records.get(&key)?, key)));
        let found = found.filter(|(record, _)| record.uid() == create.uid);
        let (record, key) = found.ok_or("the owner of the pod was deleted")?;
        Ok((key, record))
    }
}

fn uses_controller_labels(selector: &LabelSelector) -> bool {
    let expressions = selector.match_expressions.iter().map(|it| &it.key);
    let mut keys = selector.match_labels.keys().chain(expressions);
    keys.any(|key| CONTROLLER_LABELS.contains(&key.as_str()))
}

/// Restores the template's form of each volume that the mutation left alone, wherever it is in the list now.
fn strip_claim_names(spec: &mut PodSpec, submitted: &PodSpec, source: &PodSpec) {
    for volume in &mut spec.volumes {
        if submitted.volumes.contains(volume)
            && let Some(shared) = source.volumes.iter().find(|shared| shared.name == volume.name)
        {
            volume.clone_from(shared);
        }
    }
}

fn assemble(owner: &ObjectKey, new: &NewPod, template: Arc<Template>, created: Option<Timestamp>) -> Pod {
    let status = initial_status(template.spec().unwrap_or(&PodSpec::default()));
    let record = PodRecord {
        template,
        uid: new.uid.as_str().into(),
        resource_version: 0,
        desired_revision: 0,
        routing_revision: 0,
        generation: 1,
        created,
        deleted: None,
        grace_seconds: None,
        node: Default::default(),
        ordinal: new.ordinal,
        index: new.index,
        pinned_node: None,
        status,
    };
    let mut pod = record.assemble(&ObjectKey::new(Kind::Pod, owner.namespace(), &new.name));
    pod.metadata.get_or_insert_default().resource_version.clear();
    pod
}
