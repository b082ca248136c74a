//! PersistentVolumeClaims and PersistentVolumes for which pods compete.
//!
//! Binding a pod also binds its claims. All bindings of one scheduling turn are decided on the same state, so the
//! turn has to remember what its earlier bindings will take. kube-scheduler keeps an assume cache for the same reason
//! (pkg/scheduler/framework/plugins/volumebinding).

use std::collections::BTreeSet;

use model::kinds::persistent_volume_claim::SELECTED_NODE_ANNOTATION;
use model::{Kind, object};
use proto::state::v1::Put;
use proto::state::v1::operation::Operation as Op;
use proto::v1::{PersistentVolumeClaim, PodSpec};
use state::State;
use state::key::ObjectKey;
use state::kinds::storage::external::Provisioning;
use state::kinds::storage::{self, ClaimPlacement, NodeRestriction};

use super::csi::CsiReservations;
use crate::controllers::{Step, expect_version};

/// The claims and volumes that the bindings of one turn take.
#[derive(Debug, Default)]
pub(crate) struct VolumeReservations {
    /// Claims that get their volume in this turn, or their only pod.
    claims: BTreeSet<ObjectKey>,
    /// Names of existing volumes that get their claim in this turn.
    volumes: BTreeSet<String>,
    csi: CsiReservations,
}

/// An unbound claim that existing volumes match.
struct UnboundClaim<'a> {
    claim: String,
    /// Names of the volumes in the order of preference, each with its nodes; `None`: every node.
    volumes: Vec<(&'a str, Option<BTreeSet<String>>)>,
    /// Its StorageClass creates a volume if none of these is free.
    is_provisioned: bool,
}

impl VolumeReservations {
    /// Returns the nodes that a pod's claims allow, or the reason why they allow none. Returns `None` if the answer depends on a
    /// binding of this turn: the pod then waits for the next turn.
    pub(crate) fn claim_placement(
        &self,
        state: &State,
        pod: &ObjectKey,
        spec: &PodSpec,
    ) -> Option<Result<ClaimPlacement, String>> {
        self.claim_placement_without(state, pod, spec, &[])
    }

    /// Like [`Self::claim_placement`], after a preemption of `victims`.
    pub(crate) fn claim_placement_without(
        &self,
        state: &State,
        pod: &ObjectKey,
        spec: &PodSpec,
        victims: &[&ObjectKey],
    ) -> Option<Result<ClaimPlacement, String>> {
        let placement = self.data_placement(state, pod, spec, victims)?;
        Some(placement.and_then(|placement| self.csi.filter(state, pod, spec, placement)))
    }

    /// Like [`Self::claim_placement`], but considers only the location of the volumes.
    fn data_placement(
        &self,
        state: &State,
        pod: &ObjectKey,
        spec: &PodSpec,
        victims: &[&ObjectKey],
    ) -> Option<Result<ClaimPlacement, String>> {
        if claims(state, pod, spec).any(|(key, _)| self.claims.contains(&key)) {
            return None;
        }
        let reach = match state.claim_placement_without(pod, spec, victims) {
            Ok(reach) if reach.binds_claim => reach,
            other => return Some(other.map_err(String::from)),
        };
        let demands = unbound_claims(state, pod, spec);
        let mut wanted = demands.iter().flat_map(|demand| &demand.volumes);
        let is_contested = wanted.any(|(name, _)| self.volumes.contains(*name));
        if !is_contested && demands.len() < 2 {
            return Some(Ok(reach));
        }
        let mut nodes = match &reach.restriction {
            Some(only) => only.nodes.clone(),
            None => state
                .entries(Kind::Node, None, None)
                .map(|(key, _)| key.name().to_owned())
                .collect(),
        };
        let candidates = nodes.len();
        nodes.retain(|node| self.assign(&demands, node).is_some());
        if nodes.len() == candidates {
            return Some(Ok(reach));
        }
        if nodes.is_empty() {
            let names: Vec<String> = demands
                .iter()
                .map(|demand| format!("pvc/{}", demand.claim))
                .collect();
            let message = format!(
                "{}: no node has a free PersistentVolume for each of these claims",
                names.join(", ")
            );
            return (!is_contested).then_some(Err(message));
        }
        let claim = demands.first()?.claim.clone();
        Some(Ok(ClaimPlacement {
            restriction: Some(NodeRestriction { nodes, claim }),
            ..reach
        }))
    }

    /// Records that a pod is bound to a node in this turn.
    pub(crate) fn reserve(&mut self, state: &State, pod: &ObjectKey, spec: &PodSpec, node: &str) {
        let demands = unbound_claims(state, pod, spec);
        let volumes = self.assign(&demands, node).into_iter().flatten();
        self.volumes.extend(volumes.map(str::to_owned));
        let exclusive = claims(state, pod, spec).filter(|(_, claim)| is_exclusive(state, claim));
        self.claims.extend(exclusive.map(|(key, _)| key));
        self.csi.reserve(state, pod, spec, node);
    }

    /// Predicts the existing volumes that the state machine will bind to these claims on a node, by choosing in the same order as it does.
    /// `None` if a claim gets no volume there.
    fn assign<'a>(&self, demands: &[UnboundClaim<'a>], node: &str) -> Option<Vec<&'a str>> {
        let mut taken = Vec::new();
        for demand in demands {
            let free = demand.volumes.iter().find(|(name, nodes)| {
                let is_near = nodes.as_ref().is_none_or(|nodes| nodes.contains(node));
                is_near && !self.volumes.contains(*name) && !taken.contains(name)
            });
            match free {
                Some((name, _)) => taken.push(*name),
                None if demand.is_provisioned => {}
                None => return None,
            }
        }
        Some(taken)
    }
}

/// Returns the step that annotates a pod's claims with its node, if external provisioners need that node to create their volumes. The pod
/// is then bound in a later turn, after the volumes exist.
pub(crate) fn select_node_for_claims(
    state: &State,
    pod: &ObjectKey,
    spec: &PodSpec,
    node: &str,
) -> Option<Step> {
    let mut step = Step::default();
    for (key, claim) in claims(state, pod, spec) {
        if !matches!(
            state.external_provisioning(claim),
            Some(Provisioning::NeedsNode(_))
        ) {
            continue;
        }
        let mut claim = claim.clone();
        let meta = claim.metadata.get_or_insert_default();
        meta.annotations
            .insert(SELECTED_NODE_ANNOTATION.to_owned(), node.to_owned());
        step.preconditions
            .push(expect_version(&key, &meta.resource_version));
        let object = Some(object::from(claim));
        step.operations.push(Op::Put(Box::new(Put { object })));
    }
    (!step.operations.is_empty()).then_some(step)
}

/// Whether binding this pod changes where other pods with the same claims may run.
pub(crate) fn has_exclusive_claim(state: &State, pod: &ObjectKey, spec: &PodSpec) -> bool {
    claims(state, pod, spec).any(|(_, claim)| is_exclusive(state, claim))
}

fn is_exclusive(state: &State, claim: &PersistentVolumeClaim) -> bool {
    state.bound_volume(claim).is_none() || storage::is_single_pod(claim)
}

/// Returns the pods that must terminate before this pod can use its ReadWriteOncePod claims.
pub(crate) fn competing_users<'a>(
    state: &'a State,
    pod: &'a ObjectKey,
    spec: &PodSpec,
) -> Vec<&'a ObjectKey> {
    claims(state, pod, spec)
        .flat_map(|(_, claim)| state.competing_users(pod, claim))
        .collect()
}

/// Returns the keys of a pod's ReadWriteOncePod claims.
pub(crate) fn single_pod_claims(state: &State, pod: &ObjectKey, spec: &PodSpec) -> Vec<ObjectKey> {
    claims(state, pod, spec)
        .filter_map(|(key, claim)| storage::is_single_pod(claim).then_some(key))
        .collect()
}

/// Returns the existing claims of a pod, in the order in which they are bound.
fn claims<'a>(
    state: &'a State,
    pod: &'a ObjectKey,
    spec: &PodSpec,
) -> impl Iterator<Item = (ObjectKey, &'a PersistentVolumeClaim)> + use<'a> {
    storage::claim_names(spec, pod.name())
        .into_iter()
        .filter_map(move |name| {
            let key = ObjectKey::new(Kind::PersistentVolumeClaim, pod.namespace(), &name);
            Some((key, state.claim(pod.namespace(), &name)?))
        })
}

fn unbound_claims<'a>(state: &'a State, pod: &'a ObjectKey, spec: &PodSpec) -> Vec<UnboundClaim<'a>> {
    let demands = claims(state, pod, spec).filter_map(|(key, claim)| {
        // Skip a claim that cannot be bound; `claim_placement` reports it.
        let offer = state.binding_options(claim).ok()?;
        if offer.is_bound || offer.candidates.is_empty() {
            return None;
        }
        let volumes = offer.candidates.iter().copied();
        let volumes = volumes.filter_map(|volume| {
            Some((
                volume.metadata.as_ref()?.name.as_str(),
                state.volume_nodes(volume),
            ))
        });
        Some(UnboundClaim {
            claim: key.name().to_owned(),
            volumes: volumes.collect(),
            is_provisioned: offer.class.is_some(),
        })
    });
    demands.collect()
}
