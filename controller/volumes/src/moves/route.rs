//! Selects the claims and the target of a move, and refuses a move after which the pods could not run. Pure.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use model::Kind;
use model::kinds::persistent_volume::{is_provisioned, node_name};
use proto::Feature;
use proto::v1::{PersistentVolume, PersistentVolumeClaim, StatefulSet, VolumeMoveSpec};
use reconcile::scheduler::relocation;
use state::State;
use state::fields::conditions;
use state::fit::NodeInfo;
use state::key::ObjectKey;
use state::kinds::pod_ordinal;
use state::kinds::storage::{self, format_nodes, replacement};
use state::record::{PodRecord, controller_ref};
use state::schema_level::agent_supports;

/// The most claims that move together. Each needs a connection to both nodes.
pub(super) const CLAIMS_MAX: usize = 16;
/// The most nodes whose reason for rejecting a move a message lists.
const REASONS_MAX: usize = 3;

/// The claims that must move together, and their pods.
pub(super) struct Group<'a> {
    state: &'a State,
    /// The node that has the data.
    pub(super) source: &'a str,
    /// The volumes to move, by the name of their claim.
    pub(super) volumes: BTreeMap<String, &'a PersistentVolume>,
    /// The pods' other volumes, which restrict the target.
    fixed: BTreeMap<String, &'a PersistentVolume>,
    /// The running and pending pods that mount one of the claims.
    pods: Vec<(&'a ObjectKey, &'a PodRecord)>,
}

/// Returns the volume of a claim that can be moved, and its node.
pub(super) fn movable_volume<'a>(
    state: &'a State,
    namespace: &str,
    name: &str,
) -> Result<(&'a PersistentVolume, &'a str), String> {
    let refuse = |why: &str| format!("pvc/{name} cannot be moved: {why}");
    let claim = state.claim(namespace, name);
    let claim = claim.ok_or_else(|| format!("pvc/{name} does not exist in the namespace {namespace}"))?;
    if claim
        .metadata
        .iter()
        .any(|meta| meta.deletion_timestamp.is_some())
    {
        return Err(refuse("it is being deleted"));
    }
    if is_ephemeral(claim) {
        return Err(refuse("it is an ephemeral volume, which is deleted with its pod"));
    }
    let volume = state.bound_volume(claim);
    let volume =
        volume.ok_or_else(|| refuse("it has no volume yet, and gets one on the node of its first pod"))?;
    if let Some(why) = replacement::foreign_volume_reason(volume) {
        return Err(refuse(&why));
    }
    // The copy would no longer be recognized as stale.
    if let Some(why) = state.rival_volume(claim) {
        return Err(refuse(&why));
    }
    let node = node_name(volume).ok_or_else(|| refuse("its volume names no node"))?;
    Ok((volume, node))
}

/// Returns why a node can neither send nor receive a volume now.
pub(super) fn unavailable_reason(state: &State, name: &str) -> Option<&'static str> {
    let Some(node) = state.node(name) else {
        return Some("it is not a node of the cluster");
    };
    if !node
        .status
        .iter()
        .any(|status| conditions::is_true(&status.conditions, "Ready"))
    {
        return Some("it is not ready");
    }
    (!agent_supports(node, Feature::VolumeOperations))
        .then_some("its agent is too old to move volumes, so upgrade it first")
}

fn is_ephemeral(claim: &PersistentVolumeClaim) -> bool {
    let owner = claim
        .metadata
        .as_ref()
        .and_then(|meta| controller_ref(&meta.owner_references));
    owner.is_some_and(|owner| owner.kind == Kind::Pod.as_str())
}

/// Returns all claims of the StatefulSet pod that has this claim. That pod may not exist at the moment.
fn sibling_claims(state: &State, namespace: &str, claim: &str) -> Vec<String> {
    let siblings = pod_ordinal::candidate_sets_of_claim(claim).find_map(|set| {
        let spec = state.find_typed::<StatefulSet>(namespace, set)?.spec.as_ref()?;
        let templates = spec.volume_claim_templates.iter().flat_map(|it| &it.metadata);
        let mut pods = templates
            .clone()
            .filter_map(|it| claim.strip_prefix(&it.name)?.strip_prefix('-'));
        let pod = pods.find(|pod| pod_ordinal::set_name_of_pod(pod) == Some(set))?;
        Some(
            templates
                .map(|it| pod_ordinal::claim_name(&it.name, pod))
                .collect(),
        )
    });
    siblings.unwrap_or_default()
}

impl<'a> Group<'a> {
    /// Collects a claim, its pods, their other claims on the same node, the pods of those claims, and so on.
    pub(super) fn collect(state: &'a State, namespace: &'a str, claim: &str) -> Result<Self, String> {
        let (volume, source) = movable_volume(state, namespace, claim)?;
        let mut group = Self {
            state,
            source,
            volumes: [(claim.to_owned(), volume)].into(),
            fixed: BTreeMap::new(),
            pods: Vec::new(),
        };
        let pods = state
            .entries(Kind::Pod, Some(namespace), None)
            .filter_map(|(key, record)| {
                let pod: &PodRecord = record.pod().filter(|pod| pod.is_active())?;
                let claims = storage::claim_names(pod.template.spec()?, key.name());
                (!claims.is_empty()).then_some((key, pod, claims))
            });
        let mut others: Vec<(&ObjectKey, &PodRecord, BTreeSet<String>)> = pods.collect();
        let mut unvisited = vec![claim.to_owned()];
        while let Some(visited) = unvisited.pop() {
            for (key, pod, claims) in others.extract_if(.., |(_, _, claims)| claims.contains(&visited)) {
                group.pods.push((key, pod));
                unvisited.extend(claims.into_iter().filter(|name| group.add_claim(namespace, name)));
            }
            let siblings = sibling_claims(state, namespace, &visited).into_iter();
            unvisited.extend(siblings.filter(|name| group.add_claim(namespace, name)));
            if group.volumes.len() > CLAIMS_MAX {
                return Err(format!(
                    "the pods of pvc/{claim} mount more than {CLAIMS_MAX} claims, the limit of one move: scale their workloads to 0, and \
                     move each claim separately"
                ));
            }
        }
        for name in group.volumes.keys() {
            movable_volume(state, namespace, name)?;
        }
        Ok(group)
    }

    /// Adds a claim of one of the pods. Returns whether it is new and moves too.
    fn add_claim(&mut self, namespace: &str, name: &str) -> bool {
        let claim = self
            .state
            .claim(namespace, name)
            .filter(|claim| !is_ephemeral(claim));
        let Some(volume) = claim.and_then(|claim| self.state.bound_volume(claim)) else {
            return false;
        };
        if is_provisioned(volume) && node_name(volume) == Some(self.source) {
            return self.volumes.insert(name.to_owned(), volume).is_none();
        }
        self.fixed.insert(name.to_owned(), volume);
        false
    }

    /// Refuses to stop a pod that would not come back, or that a PodDisruptionBudget always protects.
    pub(super) fn check_pods(&self, spec: &VolumeMoveSpec) -> Result<(), String> {
        for (key, pod) in self.pods.iter().filter(|(_, pod)| pod.is_bound()) {
            let name = key.name();
            if !spec.force && controller_ref(pod.template.owners()).is_none() {
                return Err(format!(
                    "no controller would recreate pod/{name} after the move: delete the pod first, or use --force"
                ));
            }
            let blocker = self.state.eviction_blocker(&key.to_proto());
            if let Some(blocker) = blocker.filter(|it| it.is_permanent && !spec.disable_eviction) {
                return Err(format!(
                    "pod/{name}: {blocker}; change the budget, or use --disable-eviction"
                ));
            }
        }
        Ok(())
    }

    /// Checks the requested target. Without one, returns the suitable node with the most storage that no volume has requested.
    pub(super) fn select_target(&self, requested: &str) -> Result<String, String> {
        let rejected = self.rejected_nodes();
        if !requested.is_empty() {
            let unavailable = unavailable_reason(self.state, requested);
            return match unavailable.or(rejected.get(requested).map(String::as_str)) {
                Some(reason) => Err(format!(
                    "node {requested} cannot be the target: {reason}; change that, or choose another node"
                )),
                None => Ok(requested.to_owned()),
            };
        }
        let requested_bytes = requested_bytes_by_node(self.state);
        let candidates = self
            .node_names()
            .filter(|name| *name != self.source && !rejected.contains_key(*name));
        let best = candidates.max_by_key(|name| {
            let capacity = NodeInfo::from_state(self.state, name).map_or(0, |node| node.storage);
            let free = capacity.saturating_sub(requested_bytes.get(name).copied().unwrap_or(0));
            (
                self.pods.is_empty() && !has_taints(self.state, name),
                free,
                Reverse(*name),
            )
        });
        best.map(str::to_owned).ok_or_else(|| {
            let others = rejected
                .iter()
                .filter(|(name, _)| *name != self.source)
                .take(REASONS_MAX);
            let reasons: Vec<String> = others.map(|(name, why)| format!("{name}: {why}")).collect();
            match reasons.is_empty() {
                true => "the cluster has no other node".to_owned(),
                false => format!(
                    "no other node can be the target ({}); change that, or add a node",
                    reasons.join("; ")
                ),
            }
        })
    }

    fn node_names(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        self.state
            .entries(Kind::Node, None, None)
            .map(|(key, _)| key.name())
    }

    /// Returns the nodes that cannot be the target, each with its most basic reason.
    fn rejected_nodes(&self) -> BTreeMap<String, String> {
        let mut rejected = relocation::rejected_nodes(self.state, &self.pods);
        let mut reject_others = |allowed: &BTreeSet<String>, reason: String| {
            let others = self.node_names().filter(|name| !allowed.contains(*name));
            rejected.extend(others.map(|name| (name.to_owned(), reason.clone())));
        };
        for (claim, volume) in &self.fixed {
            if let Some(nodes) = self.state.volume_nodes(volume) {
                let there = format_nodes(&nodes);
                reject_others(
                    &nodes,
                    format!("the pods also mount pvc/{claim}, whose data stays on {there}"),
                );
            }
        }
        for (claim, volume) in &self.volumes {
            if let Some(nodes) = self.state.allowed_nodes_for_volume(volume) {
                reject_others(
                    &nodes,
                    format!("the allowedTopologies of the StorageClass of pvc/{claim} exclude it"),
                );
            }
        }
        for name in self.node_names() {
            let mut spec = self.state.node(name).into_iter().flat_map(|node| &node.spec);
            let cordoned = spec.any(|spec| spec.unschedulable).then_some("it is cordoned");
            if let Some(reason) = unavailable_reason(self.state, name).or(cordoned) {
                rejected.insert(name.to_owned(), reason.to_owned());
            }
        }
        rejected
    }
}

/// Whether a node repels pods. Without a pod to check, a move avoids such a node.
fn has_taints(state: &State, name: &str) -> bool {
    let mut spec = state.node(name).into_iter().flat_map(|node| &node.spec);
    spec.any(|spec| !spec.taints.is_empty())
}

/// Sums the capacities of all volumes, including staged ones, so that concurrent moves spread over the nodes.
fn requested_bytes_by_node(state: &State) -> BTreeMap<&str, i64> {
    let mut sums = BTreeMap::new();
    for (_, record) in state.entries(Kind::PersistentVolume, None, None) {
        let volume = record.typed::<PersistentVolume>();
        if let Some((volume, node)) = volume.and_then(|volume| Some((volume, node_name(volume)?))) {
            let sum: &mut i64 = sums.entry(node).or_default();
            *sum = sum.saturating_add(storage::capacity_bytes(volume));
        }
    }
    sums
}
