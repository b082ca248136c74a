//! Warnings for PersistentVolumeClaims that cannot be bound, and for pods that share files unintentionally.

use model::annotations::at_most_once;
use model::kinds::stateful_set::mount_claims;
use model::{Kind, object};
use proto::v1::object::Object as Any;
use proto::v1::volume::Source;
use proto::v1::{Deployment, Object, PersistentVolumeClaim, PodTemplateSpec, StatefulSet};

use super::FieldWarning;
use crate::kinds::storage;
use crate::kinds::storage::external::Provisioning;
use crate::store::State;

/// The access mode of claims that pods share on purpose.
const READ_WRITE_MANY: &str = "ReadWriteMany";

/// Returns the warnings for a claim, or for the claims that a workload creates or mounts.
pub(super) fn warnings(state: &State, applied: &Object) -> Vec<FieldWarning> {
    match &applied.object {
        Some(Any::PersistentVolumeClaim(claim)) => pending_claim(state, "spec", claim).into_iter().collect(),
        Some(Any::Deployment(deployment)) => {
            let namespace = &object::meta(applied).namespace;
            let template = deployment.spec.as_ref().and_then(|spec| spec.template.as_ref());
            let found = [
                shared_during_rollout(state, namespace, deployment),
                needless_fence(state, template),
            ];
            found.into_iter().flatten().collect()
        }
        Some(Any::StatefulSet(set)) => stateful_set_warnings(state, set),
        _ => Vec::new(),
    }
}

fn stateful_set_warnings(state: &State, set: &StatefulSet) -> Vec<FieldWarning> {
    let Some(spec) = &set.spec else { return Vec::new() };
    let templates = spec.volume_claim_templates.iter().enumerate();
    let found = templates.filter_map(|(index, claim)| {
        let path = format!("spec.volumeClaimTemplates[{index}].spec");
        pending_claim(state, &path, claim)
    });
    let mut template = spec.template.clone().unwrap_or_default();
    let pods = template.spec.get_or_insert_default();
    mount_claims(pods, &spec.volume_claim_templates, str::to_owned);
    found.chain(needless_fence(state, Some(&template))).collect()
}

/// Warns about a claim that cannot be bound. Without a cluster, the existing classes and volumes are unknown.
fn pending_claim(state: &State, path: &str, claim: &PersistentVolumeClaim) -> Option<FieldWarning> {
    state.settings()?;
    // Every new claim of an installed CSI driver waits briefly for its provisioner.
    if let Some(Provisioning::NeedsVolume(class)) = state.external_provisioning(claim)
        && state.csi_driver(&class.provisioner).is_some()
    {
        return None;
    }
    let why = state.claim_pending_reason(claim)?;
    Some((
        format!("{path}.storageClassName"),
        format!("the claim waits: {why}"),
    ))
}

/// Warns about a Deployment whose old and new pods may share a claim: a rolling update runs them together, and both can mount the claim if
/// they are on one node.
fn shared_during_rollout(state: &State, namespace: &str, deployment: &Deployment) -> Option<FieldWarning> {
    let spec = deployment.spec.as_ref()?;
    if spec
        .strategy
        .as_ref()
        .is_some_and(|strategy| strategy.r#type == "Recreate")
    {
        return None;
    }
    let volumes = &spec.template.as_ref()?.spec.as_ref()?.volumes;
    let claims = volumes.iter().filter_map(|volume| match &volume.source {
        Some(Source::PersistentVolumeClaim(claim)) if !claim.read_only => Some(&claim.claim_name),
        _ => None,
    });
    let is_meant = |name: &str| {
        let claim = state.claim(namespace, name).and_then(|claim| claim.spec.as_ref());
        claim.is_some_and(|claim| claim.access_modes.iter().any(|mode| mode == READ_WRITE_MANY))
    };
    let claim = claims.into_iter().find(|name| !is_meant(name))?;
    let message = format!(
        "an update runs the old and the new pods at the same time, on the same files of pvc/{claim}: set strategy: {{type: \
         Recreate}} unless they can share them"
    );
    Some(("spec.strategy".to_owned(), message))
}

/// Warns about an at-most-once pod with data on one node. It cannot run twice anyway, so the fence only reduces its availability.
fn needless_fence(state: &State, template: Option<&PodTemplateSpec>) -> Option<FieldWarning> {
    let template = template?;
    let annotations = &template.metadata.as_ref()?.annotations;
    if !at_most_once::is_requested(annotations) || !storage::has_claims(template.spec.as_ref()?) {
        return None;
    }
    // The claims may not exist yet, and a CSI volume can move to another node.
    if state.entries(Kind::CsiNode, None, None).next().is_some() {
        return None;
    }
    let message = "the pod's data is on one node, so it never runs twice; the annotation only terminates it when no controller is \
     reachable: remove it";
    let path = format!("spec.template.metadata.annotations[{}]", at_most_once::ANNOTATION);
    Some((path, message.to_owned()))
}
