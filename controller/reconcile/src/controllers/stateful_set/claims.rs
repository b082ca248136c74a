//! The per-pod PersistentVolumeClaims of a StatefulSet. An existing claim is reused, and a missing one is created while its pod is wanted.
//! The retention policy is expressed by owner references, so deletion does not depend on the timing of this reconciler.

use std::collections::BTreeSet;

use model::kinds::persistent_volume_claim::requested_bytes;
use model::kinds::stateful_set::deletes_claims;
use model::{Kind, object};
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Precondition, Put};
use proto::v1::{ObjectMeta, OwnerReference, PersistentVolumeClaim};
use state::identity;
use state::key::ObjectKey;
use state::kinds::pod_ordinal;
use state::record::controller_ref;

use super::order::{OrderingRules, OrdinalPlan};
use super::{Pods, StatefulSetSync};
use crate::controllers::{BATCH_MAX, ReconcileResult, expect_absent, expect_version};

impl StatefulSetSync<'_> {
    /// Creates missing claims and updates existing ones. Returns whether pod deletions must wait for an update of their claims.
    pub(super) fn sync_claims(
        &self,
        result: &mut ReconcileResult,
        rules: &OrderingRules,
        pods: &Pods,
        next: &OrdinalPlan,
    ) -> bool {
        let (mut missing, mut waits) = (Vec::new(), false);
        let ordinals: BTreeSet<i32> = pods.keys().chain(&next.created).copied().collect();
        let templates = &self.spec.volume_claim_templates;
        for (number, template) in ordinals
            .into_iter()
            .flat_map(|number| templates.iter().map(move |template| (number, template)))
        {
            let is_wanted = rules.wanted.contains(&number);
            let pod = pod_ordinal::pod_name(self.key.name(), number);
            let volume = template.metadata.as_ref().map_or("", |meta| &meta.name);
            let name = pod_ordinal::claim_name(volume, &pod);
            let key = ObjectKey::new(Kind::PersistentVolumeClaim, self.key.namespace(), &name);
            let uid = pods.get(&number).map(|(_, pod)| pod.uid.as_ref());
            let owners = self.claim_owners(&pod, uid.filter(|_| !is_wanted));
            match self.view.state.claim(key.namespace(), key.name()) {
                None if is_wanted => missing.push((key, self.build_claim(template, &name, owners))),
                None => {}
                Some(claim) => {
                    waits |= self.update_claim(result, &key, claim, template, &pod, owners)
                        && next.deleted.contains(&number);
                }
            }
        }
        for new in missing.chunks(BATCH_MAX) {
            self.create_claims(result, new);
        }
        waits
    }

    fn create_claims(&self, result: &mut ReconcileResult, new: &[(ObjectKey, PersistentVolumeClaim)]) {
        let mut preconditions: Vec<Precondition> =
            new.iter().map(|(key, _)| expect_absent(key.to_proto())).collect();
        preconditions.push(expect_version(self.key, &self.meta.resource_version));
        let puts = new.iter().map(|(_, claim)| {
            let object = Some(object::from(claim.clone()));
            Op::Put(Box::new(Put { object }))
        });
        let events = new.iter().map(|(key, _)| {
            let message = format!("Created the claim {}", key.name());
            self.subject().normal("SuccessfulCreate", message)
        });
        result.add_step(preconditions, puts.collect(), events.collect());
        result.changed.extend(new.iter().map(|(key, _)| key.clone()));
    }

    /// Builds a pod's claim from its template.
    fn build_claim(
        &self,
        template: &PersistentVolumeClaim,
        name: &str,
        owners: Vec<OwnerReference>,
    ) -> PersistentVolumeClaim {
        let written = template.metadata.clone().unwrap_or_default();
        let mut labels = written.labels;
        if let Some(selector) = &self.spec.selector {
            labels.extend(selector.match_labels.clone());
        }
        let revision = self.view.state.revision().to_string();
        PersistentVolumeClaim {
            metadata: Some(ObjectMeta {
                name: name.to_owned(),
                namespace: self.key.namespace().to_owned(),
                uid: identity::uid(&["claim", &self.meta.uid, name, &revision]),
                labels,
                annotations: written.annotations,
                owner_references: owners,
                ..ObjectMeta::default()
            }),
            spec: template.spec.clone(),
            ..PersistentVolumeClaim::default()
        }
    }

    /// Returns the owners of a pod's claims under the retention policy: the set, a surplus pod, or none.
    fn claim_owners(&self, pod: &str, surplus: Option<&str>) -> Vec<OwnerReference> {
        let (with_set, with_pod) = deletes_claims(self.spec);
        let owner = |kind: Kind, name: &str, uid: &str| OwnerReference {
            api_version: kind.api_version().to_owned(),
            kind: kind.as_str().to_owned(),
            name: name.to_owned(),
            uid: uid.to_owned(),
            // Unlike in Kubernetes, a pod is not the controller, because that marks the claim of an ephemeral volume.
            controller: (kind == Kind::StatefulSet).then_some(true),
            block_owner_deletion: (kind == Kind::StatefulSet).then_some(true),
        };
        match surplus.filter(|_| with_pod) {
            Some(uid) => vec![owner(Kind::Pod, pod, uid)],
            None if with_set => vec![owner(Kind::StatefulSet, self.key.name(), &self.meta.uid)],
            None => Vec::new(),
        }
    }

    /// Updates a claim's owners and size. Returns whether it has changed.
    fn update_claim(
        &self,
        result: &mut ReconcileResult,
        key: &ObjectKey,
        claim: &PersistentVolumeClaim,
        template: &PersistentVolumeClaim,
        pod: &str,
        owners: Vec<OwnerReference>,
    ) -> bool {
        let mut wanted = claim.clone();
        let meta = wanted.metadata.get_or_insert_default();
        if meta.deletion_timestamp.is_some() {
            return false;
        }
        // Other owners stay, and the retention policy does not apply to a claim that one of them controls (Kubernetes,
        // pkg/controller/statefulset, `hasUnexpectedController`).
        let own = [(Kind::Pod, pod), (Kind::StatefulSet, self.key.name())];
        let all = &mut meta.owner_references;
        all.retain(|it| {
            !own.iter().any(|(kind, name)| {
                it.api_version == kind.api_version() && it.kind == kind.as_str() && it.name == *name
            })
        });
        if controller_ref(all).is_none() {
            all.extend(owners);
        }
        let seen = meta.resource_version.clone();
        if let (Some(spec), Some(requested)) = (&mut wanted.spec, &template.spec)
            && requested_bytes(requested) > requested_bytes(spec)
            && self.can_expand(claim)
        {
            spec.resources.clone_from(&requested.resources);
        }
        if wanted == *claim {
            return false;
        }
        result.changed.push(key.clone());
        result.put(key, &seen, object::from(wanted));
        true
    }

    fn can_expand(&self, claim: &PersistentVolumeClaim) -> bool {
        let state = self.view.state;
        let volume = state.bound_volume(claim);
        volume.is_none_or(|volume| state.allows_expansion(volume))
    }
}
