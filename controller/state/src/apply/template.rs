//! Builds the templates of the pods that workloads create.

mod admitted;

use std::sync::Arc;

use model::Kind;
use model::kinds::daemon_set;
use model::kinds::stateful_set::{REVISION, mount_claims};
use proto::Feature;
use proto::state::v1::CreatePods;
use proto::v1::{
    ControllerRevision, OwnerReference, PodTemplateSpec, ReplicationController, StatefulSet, TemplateContent,
};

use super::put::shared_template;
use super::{Rejection, RejectionReason, reject};
use crate::key::ObjectKey;
use crate::kinds::job;
use crate::record::{Record, Template, controller_ref};
use crate::store::State;

impl State {
    /// Returns the owner and the shared template of the pods that an operation would create; `None` if the template would be rejected.
    pub fn preview_pod_template(&self, create: &CreatePods) -> Option<(ObjectKey, Arc<Template>)> {
        let owner = ObjectKey::from_proto(create.owner.as_ref()?)?;
        let record = self.records.get(&owner)?;
        let content = self.creation_template(&owner, record, create).ok()?;
        let shared = self.intern_for_owner(&owner, record, content).ok()?;
        Some((owner, shared))
    }

    /// Returns the shared template for this content, with the owner reference and the namespace's defaults.
    pub(super) fn intern_for_owner(
        &self,
        owner: &ObjectKey,
        record: &Record,
        content: PodTemplateSpec,
    ) -> Result<Arc<Template>, Rejection> {
        let TemplateContent { metadata, spec } = content.into();
        let (mut meta, mut spec) = (metadata.unwrap_or_default(), spec.unwrap_or_default());
        meta.managed_fields.clear();
        meta.owner_references = vec![owner_reference(owner, record)];
        let admitted = self.admit_pod(owner.namespace(), &mut meta, &mut spec);
        admitted.or_else(|message| reject(RejectionReason::Forbidden, message))?;
        Ok(self.intern(shared_template(meta, Some(spec))))
    }

    /// Returns the template of an operation's pods: the result of mutating admission, or else the owner's template.
    pub(super) fn creation_template(
        &self,
        owner: &ObjectKey,
        record: &Record,
        create: &CreatePods,
    ) -> Result<PodTemplateSpec, Rejection> {
        let own = self.owner_template(owner, record, &create.revision)?;
        let mut template = create.admitted.clone().unwrap_or(own);
        // The indexes of one operation have failed equally often.
        if let Some((owner, index)) = record.job().zip(create.pods.first().and_then(|pod| pod.index))
            && self.supports(Feature::JobIndexFailureCount)
        {
            job::add_failure_count(&mut template, owner, index);
        }
        Ok(template)
    }

    /// Returns the template of an owner's new pods, with references to the copies of their configuration.
    fn owner_template(
        &self,
        owner: &ObjectKey,
        record: &Record,
        revision: &str,
    ) -> Result<PodTemplateSpec, Rejection> {
        let mut template = self.stored_owner_template(owner, record, revision)?;
        if self.supports(Feature::ConfigRollouts) {
            model::config_rollout::use_copies(&mut template);
        }
        Ok(template)
    }

    fn stored_owner_template(
        &self,
        owner: &ObjectKey,
        record: &Record,
        revision: &str,
    ) -> Result<PodTemplateSpec, Rejection> {
        if self.supports(Feature::RolloutsInStatus)
            && let Some(content) = record
                .replica_set()
                .and_then(model::config_rollout::replica_set_template)
        {
            return Ok(content);
        }
        if let Some(content) = inline_template(record) {
            return Ok(content);
        }
        if !matches!(owner.kind, Kind::StatefulSet | Kind::DaemonSet) {
            return reject(RejectionReason::Invalid, format!("{owner} does not create pods"));
        }
        let key = ObjectKey::new(Kind::ControllerRevision, owner.namespace(), revision);
        let kept = self.records.get(&key).filter(|kept| {
            let manager = controller_ref(kept.owners());
            manager.is_some_and(|manager| manager.uid == record.uid())
        });
        let kept = kept.and_then(|kept| kept.typed::<ControllerRevision>()?.data.as_ref());
        let Some(mut template) = kept.and_then(|data| data.template.clone()) else {
            return reject(
                RejectionReason::Conflict,
                format!("{owner} has no revision {revision}"),
            );
        };
        let of_set = record
            .typed::<StatefulSet>()
            .and_then(|set| set.spec.as_ref()?.template.as_ref());
        let of_daemons = || {
            record
                .typed::<proto::v1::DaemonSet>()?
                .spec
                .as_ref()?
                .template
                .as_ref()
        };
        model::client_view::inherit_spellings(&mut template, of_set.or_else(of_daemons));
        let mut mark = revision;
        if owner.kind == Kind::DaemonSet {
            mark = daemon_set::revision_hash(revision);
            daemon_set::add_default_tolerations(template.spec.get_or_insert_default());
        }
        let labels = &mut template.metadata.get_or_insert_default().labels;
        labels.insert(REVISION.to_owned(), mark.to_owned());
        if let Some(spec) = record.typed::<StatefulSet>().and_then(|set| set.spec.as_ref()) {
            let pods = template.spec.get_or_insert_default();
            spec.service_name.clone_into(&mut pods.subdomain);
            // Each pod has its own claims, so the claim names stay empty in the template.
            mount_claims(pods, &spec.volume_claim_templates, |_| String::new());
        }
        Ok(template)
    }
}

fn owner_reference(owner: &ObjectKey, record: &Record) -> OwnerReference {
    OwnerReference {
        api_version: owner.kind.api_version().to_owned(),
        kind: owner.kind.as_str().to_owned(),
        name: owner.name().to_owned(),
        uid: record.uid().to_owned(),
        controller: Some(true),
        block_owner_deletion: Some(true),
    }
}

/// Returns the template of a Job, ReplicationController or ReplicaSet; `None` for other kinds.
fn inline_template(owner: &Record) -> Option<PodTemplateSpec> {
    if let Some(job) = owner.job() {
        return Some(job::pod_template(job));
    }
    if let Some(controller) = owner.typed::<ReplicationController>() {
        return controller.spec.as_ref()?.template.clone();
    }
    let spec = owner.replica_set()?.spec.as_ref();
    Some(spec.and_then(|spec| spec.template.clone()).unwrap_or_default())
}
