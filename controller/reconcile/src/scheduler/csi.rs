//! Filters nodes by the CSI volumes of a pod: registered drivers, storage capacity, attach limits and stale mounts.
//!
//! Capacity and limits follow kube-scheduler (pkg/scheduler/framework/plugins: volumebinding, `hasEnoughCapacity`, and nodevolumelimits).
//! Unlike kube-scheduler, the filter rejects a node without the driver. The choice of a node is deterministic, so it would select that node
//! again after each failure of the provisioner.

use std::collections::{BTreeMap, BTreeSet};

use model::kinds::persistent_volume_claim::requested_bytes;
use model::selector::Labels;
use model::{Kind, quantity};
use proto::v1::{
    CsiNode, CsiNodeDriver, CsiStorageCapacity, ObjectMeta, PersistentVolumeClaim, PodSpec, StorageClass,
};
use state::State;
use state::key::ObjectKey;
use state::kinds::storage::{ClaimPlacement, FilteredNodes, claim_names};

/// The CSI volumes that the bindings of one turn add to each node, as pairs of a driver and a volume id.
#[derive(Debug, Default)]
pub(super) struct CsiReservations(BTreeMap<String, BTreeSet<(String, String)>>);

/// The requirements of one claim.
struct Demand<'a> {
    claim: String,
    driver: &'a str,
    /// The volume's unique name, or the key of a claim that has no volume yet.
    id: String,
    /// The topologies in which the driver can create the volume; `None` if capacity is not tracked.
    topologies: Option<Vec<(Labels, &'a CsiStorageCapacity)>>,
    stale_nodes: BTreeSet<&'a str>,
}

impl CsiReservations {
    pub(super) fn reserve(&mut self, state: &State, pod: &ObjectKey, spec: &PodSpec, node: &str) {
        for demand in demands(state, pod, spec) {
            self.0
                .entry(node.to_owned())
                .or_default()
                .insert((demand.driver.to_owned(), demand.id));
        }
    }

    /// Removes the nodes from a placement that cannot provide the pod's CSI volumes.
    pub(super) fn filter(
        &self,
        state: &State,
        pod: &ObjectKey,
        spec: &PodSpec,
        mut placement: ClaimPlacement,
    ) -> Result<ClaimPlacement, String> {
        let demands = demands(state, pod, spec);
        if demands.is_empty() {
            return Ok(placement);
        }
        if let Some(only) = placement
            .restriction
            .as_ref()
            .filter(|only| only.nodes.is_empty())
        {
            return Err(format!(
                "pvc/{}: no node matches the nodeAffinity of its volume: check that the CSI driver is running",
                only.claim
            ));
        }
        let nodes = state.nodes().filter_map(|node| node.metadata.as_ref());
        let mut filtered = FilteredNodes::default();
        for node in nodes.filter(|node| {
            placement
                .allowed_nodes()
                .is_none_or(|only| only.contains(&node.name))
        }) {
            let group = match demands
                .iter()
                .find_map(|demand| self.rejection(state, demand, &demands, node))
            {
                Some(why) => filtered.rejected.entry(why).or_default(),
                None => &mut filtered.allowed,
            };
            group.insert(node.name.clone());
        }
        placement.filtered = (!filtered.rejected.is_empty()).then_some(filtered);
        Ok(placement)
    }

    /// Returns why a node cannot provide one of a pod's volumes.
    fn rejection(&self, state: &State, demand: &Demand, all: &[Demand], node: &ObjectMeta) -> Option<String> {
        let Demand { claim, driver, .. } = demand;
        let Some(registered) = state
            .find_typed("", &node.name)
            .and_then(|it| registered_driver(it, driver))
        else {
            return Some(format!("without the CSI driver {driver} for pvc/{claim}"));
        };
        if demand.stale_nodes.contains(node.name.as_str()) {
            return Some(format!(
                "with an earlier mount of pvc/{claim} that is not removed yet"
            ));
        }
        if demand
            .topologies
            .as_ref()
            .is_some_and(|topologies| !topologies.iter().any(|(it, _)| it.matches(&node.labels)))
        {
            // Clients match this wording of kube-scheduler (ErrReasonNotEnoughSpace).
            return Some(format!(
                "node(s) did not have enough free storage for pvc/{claim}"
            ));
        }
        let limit = usize::try_from(registered.allocatable.as_ref()?.count?).unwrap_or(0);
        let reserved = self.0.get(&node.name).map_or(0, BTreeSet::len);
        if state.volume_count_bound(&node.name) + reserved + all.len() <= limit {
            return None;
        }
        let mut ids = self.volume_ids(state, driver, &node.name);
        let is_new = !ids.contains(&demand.id);
        ids.extend(
            all.iter()
                .filter(|it| it.driver == *driver)
                .map(|it| it.id.clone()),
        );
        (is_new && ids.len() > limit)
            .then(|| format!("at the max volume count of {driver} ({limit}) for pvc/{claim}"))
    }

    /// Returns the volumes of a driver that a node has or will get.
    fn volume_ids(&self, state: &State, driver: &str, node: &str) -> BTreeSet<String> {
        let existing = state
            .csi_volumes_on(node)
            .filter(|it| it.driver == driver)
            .map(|it| it.unique_name);
        let pending = state.pending_claims_on(node).filter(|key| {
            let class = state
                .claim(key.namespace(), key.name())
                .and_then(|claim| state.class_of(claim));
            class.is_some_and(|class| class.provisioner == driver)
        });
        let reserved = self
            .0
            .get(node)
            .into_iter()
            .flatten()
            .filter(|(other, _)| other == driver);
        existing
            .chain(pending.map(ObjectKey::to_string))
            .chain(reserved.map(|(_, id)| id.clone()))
            .collect()
    }
}

/// Whether a CSI driver has registered on a node.
pub fn has_csi_driver(state: &State, node: &str, driver: &str) -> bool {
    state
        .find_typed::<CsiNode>("", node)
        .is_some_and(|node| registered_driver(node, driver).is_some())
}

fn demands<'a>(state: &'a State, pod: &ObjectKey, spec: &PodSpec) -> Vec<Demand<'a>> {
    let demands = claim_names(spec, pod.name()).into_iter().filter_map(|name| {
        let claim = state.claim(pod.namespace(), &name)?;
        let options = state.binding_options(claim).ok()?;
        let claim_id = || ObjectKey::new(Kind::PersistentVolumeClaim, pod.namespace(), &name).to_string();
        if let Some(class) = options.external_class {
            return is_csi_driver(state, &class.provisioner).then(|| Demand {
                claim: name.clone(),
                driver: &class.provisioner,
                id: claim_id(),
                topologies: sufficient_capacities(state, class, claim),
                stale_nodes: BTreeSet::new(),
            });
        }
        let volume = state.csi_volume(options.candidates.first().copied()?)?;
        Some(Demand {
            claim: name.clone(),
            driver: volume.driver,
            topologies: None,
            stale_nodes: volume.nodes_with_stale_mount(),
            id: if options.is_bound {
                volume.unique_name
            } else {
                claim_id()
            },
        })
    });
    demands.collect()
}

/// Whether a provisioner is known to be a CSI driver. The CSIDriver object is optional.
fn is_csi_driver(state: &State, name: &str) -> bool {
    let mut nodes = state
        .entries(Kind::CsiNode, None, None)
        .filter_map(|(_, record)| record.typed::<CsiNode>());
    state.csi_driver(name).is_some() || nodes.any(|node| registered_driver(node, name).is_some())
}

/// Returns a driver's entry in a CSINode.
pub fn registered_driver<'a>(node: &'a CsiNode, name: &str) -> Option<&'a CsiNodeDriver> {
    node.spec
        .as_ref()?
        .drivers
        .iter()
        .find(|driver| driver.name == name)
}

/// Returns the CSIStorageCapacities that fit a claim, each with its topology; `None` if the driver does not publish its capacity. An object
/// without a topology applies to no node.
pub fn sufficient_capacities<'a>(
    state: &'a State,
    class: &StorageClass,
    claim: &PersistentVolumeClaim,
) -> Option<Vec<(Labels, &'a CsiStorageCapacity)>> {
    if !state
        .csi_driver(&class.provisioner)?
        .spec
        .as_ref()?
        .storage_capacity?
    {
        return None;
    }
    let (class_name, requested) = (
        &class.metadata.as_ref()?.name,
        requested_bytes(claim.spec.as_ref()?)?,
    );
    let sufficient = state
        .entries(Kind::CsiStorageCapacity, None, None)
        .filter_map(|(_, record)| {
            let pool = record
                .typed::<CsiStorageCapacity>()
                .filter(|it| it.storage_class_name == *class_name)?;
            let largest =
                quantity::from_proto(pool.maximum_volume_size.as_ref().or(pool.capacity.as_ref())?).ok()?;
            let topology = pool
                .node_topology
                .as_ref()
                .filter(|_| largest.bytes() >= requested)?;
            Some((Labels::from_selector(topology).ok()?, pool))
        });
    Some(sufficient.collect())
}
