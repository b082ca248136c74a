//! The scheduler's view of a node.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::pod_spec::taint::NO_EXECUTE;
use model::{Kind, object};
use proto::Feature;
use proto::v1::{ContainerImage, Node, Object, ObjectMeta, Quantity, Taint};

use super::host_faults::HostFaults;
use super::labels::PackedLabels;
use super::pressure::Pressure;
use super::reason::FilterFailure;
use super::{FILTERS, affinity, selector, taint};
use crate::collections::string_map::NodeNameMap;
use crate::fields::conditions;
use crate::fields::quantity::{Requests, bytes, cpu, parse_entry};
use crate::fit::node_load::NodeLoad;
use crate::key::ObjectKey;
use crate::record::{Record, Template};
use crate::schema_level;
use crate::store::State;

/// The pod capacity of a node that reports none (Kubernetes' default).
const DEFAULT_POD_CAPACITY: i64 = 110;

/// A node's usage: the combined shares of CPU and memory, then the number of pods. Smaller is emptier.
pub type Utilization = (i64, i64);

/// A node's capacity, conditions and current load, like kube-scheduler's `NodeInfo`.
#[derive(Clone, Debug, PartialEq)]
pub struct NodeInfo {
    node: Arc<LabelledNode>,
    pub(super) ready: bool,
    pub(crate) cordoned: bool,
    /// Its pod network is unavailable, for example because it cannot encrypt as the cluster requires.
    pub(super) network_unavailable: bool,
    /// Its pressure conditions.
    pub(super) pressure: Pressure,
    pub(super) host_faults: HostFaults,
    /// Whether the node has any taint. Most nodes have none, and this flag saves reading the Node.
    is_tainted: bool,
    /// Schema level of its agent.
    pub(super) level: u32,
    cpu: i64,
    memory: i64,
    /// Allocatable ephemeral storage, in bytes.
    pub storage: i64,
    pub(super) pods_max: i64,
    /// The total requests of its pods.
    pub load: NodeLoad,
    /// The sum of the requested shares of CPU and memory, in thousandths.
    used: i64,
    /// Host ports are taken per `hostIP`. Below that schema level a port is taken on all addresses.
    pub(super) ports_by_address: bool,
}

/// A stored Node with an index of its labels.
#[derive(Debug, PartialEq)]
struct LabelledNode {
    object: Arc<Object>,
    labels: PackedLabels,
}

/// All nodes without their pods, by name. Every member uses them to check each binding.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct NodeInfos(NodeNameMap<Arc<NodeInfo>>);

impl NodeInfos {
    /// Updates the index after an object was created, changed or removed.
    pub(crate) fn update(&mut self, key: &ObjectKey, new: Option<&Record>) {
        if key.kind != Kind::Node {
            return;
        }
        if let Some(Record::Whole(node)) = new
            && let Some(slot) = NodeInfo::without_pods(node)
        {
            self.0.insert(key.name().into(), Arc::new(slot));
        } else {
            self.0.remove(key.name());
        }
    }
}

impl NodeInfo {
    /// Returns the node with its current load; `None` if it does not exist.
    pub fn from_state(state: &State, name: &str) -> Option<NodeInfo> {
        let mut slot = NodeInfo::clone(state.indices.node_infos.0.get(name)?);
        if !state.supports(Feature::Pressure) {
            slot.pressure = Pressure::default();
        }
        if !state.supports(Feature::NodeProblems) {
            slot.host_faults = HostFaults::default();
        }
        slot.ports_by_address = state.supports(Feature::PortsByAddress);
        slot.set_load(state.load_of(name).clone());
        Some(slot)
    }

    /// Builds the `NodeInfo` from only the Node, without its pods.
    fn without_pods(object: &Arc<Object>) -> Option<NodeInfo> {
        let node = object::of::<Node>(object)?;
        let none = BTreeMap::new();
        let status = node.status.as_ref();
        let has = status.map_or(&none, |status| &status.allocatable);
        Some(NodeInfo {
            node: Arc::new(LabelledNode {
                object: object.clone(),
                labels: PackedLabels::new(&object::meta(object).labels),
            }),
            ready: status.is_some_and(|status| conditions::is_true(&status.conditions, "Ready")),
            cordoned: node.spec.as_ref().is_some_and(|spec| spec.unschedulable),
            network_unavailable: status
                .is_some_and(|status| conditions::is_true(&status.conditions, "NetworkUnavailable")),
            is_tainted: node.spec.as_ref().is_some_and(|spec| !spec.taints.is_empty()),
            pressure: status.map_or_else(Pressure::default, |status| {
                Pressure::from_conditions(&status.conditions)
            }),
            host_faults: HostFaults::from_conditions(object::conditions(object)),
            level: schema_level::agent_level(node),
            cpu: parse_entry(has, "cpu", cpu).unwrap_or(0),
            memory: parse_entry(has, "memory", bytes).unwrap_or(0),
            storage: parse_entry(has, "ephemeral-storage", bytes).unwrap_or(0),
            pods_max: parse_entry(has, "pods", bytes).unwrap_or(DEFAULT_POD_CAPACITY),
            load: NodeLoad::default(),
            used: 0,
            ports_by_address: false,
        })
    }

    /// Replaces the total requests of its pods.
    #[inline]
    pub fn set_load(&mut self, load: NodeLoad) {
        self.load = load;
        self.update_utilization();
    }

    /// Whether this load leaves more of any resource free than the current one.
    pub fn has_more_capacity_with(&self, load: &NodeLoad) -> bool {
        let before = &self.load;
        load.cpu() < before.cpu()
            || load.memory() < before.memory()
            || load.storage() < before.storage()
            || load.pods() < before.pods()
            || load.has_less_extended_than(before)
            || load.has_freed_ports_since(before)
    }

    /// Reserves a pod's requests.
    #[inline]
    pub fn reserve(&mut self, requests: &Requests) {
        self.load.add(requests);
        self.update_utilization();
    }

    /// Releases a pod's requests.
    #[inline]
    pub fn release(&mut self, requests: &Requests) {
        self.load.subtract(requests);
        self.update_utilization();
    }

    /// Releases the requests of several pods.
    #[inline]
    pub fn release_all(&mut self, load: &NodeLoad) {
        self.load.subtract_all(load);
        self.update_utilization();
    }

    #[inline]
    fn update_utilization(&mut self) {
        let share = |used: i64, all: i64| i128::from(used) * 1000 / i128::from(all.max(1));
        let used = share(self.load.cpu(), self.cpu) + share(self.load.memory(), self.memory);
        self.used = i64::try_from(used).unwrap_or(i64::MAX);
    }

    #[inline]
    pub(super) fn meta(&self) -> &ObjectMeta {
        object::meta(&self.node.object)
    }

    /// Returns the node's name.
    #[inline]
    pub fn name(&self) -> &str {
        &self.meta().name
    }

    /// Returns the node's labels.
    #[inline]
    pub fn labels(&self) -> &BTreeMap<String, String> {
        &self.meta().labels
    }

    pub(super) fn taints(&self) -> &[Taint] {
        if !self.is_tainted {
            return &[];
        }
        let spec = object::of::<Node>(&self.node.object).and_then(|node| node.spec.as_ref());
        spec.map_or(&[], |spec| &spec.taints)
    }

    /// Returns the node's images. Their names were expanded to full references when the agent reported them.
    #[inline]
    pub fn images(&self) -> &[ContainerImage] {
        let status = object::of::<Node>(&self.node.object).and_then(|node| node.status.as_ref());
        status.map_or(&[], |status| &status.images)
    }

    /// Whether it has a NoExecute taint.
    #[inline]
    pub fn has_no_execute_taint(&self) -> bool {
        self.taints().iter().any(|taint| taint.effect == NO_EXECUTE)
    }

    #[inline]
    pub(super) fn free_cpu(&self) -> i64 {
        self.cpu.saturating_sub(self.load.cpu())
    }

    #[inline]
    pub(super) fn free_memory(&self) -> i64 {
        self.memory.saturating_sub(self.load.memory())
    }

    #[inline]
    pub(super) fn free_storage(&self) -> i64 {
        self.storage.saturating_sub(self.load.storage())
    }

    #[inline]
    fn allocatable(&self) -> Option<&BTreeMap<String, Quantity>> {
        let status = object::of::<Node>(&self.node.object)?.status.as_ref()?;
        Some(&status.allocatable)
    }

    /// Returns its capacity of an extended resource. Few pods request one, so the value is not cached.
    #[inline]
    pub(super) fn extended_capacity(&self, name: &str) -> i64 {
        let has = self.allocatable().and_then(|has| parse_entry(has, name, bytes));
        has.unwrap_or(0)
    }

    #[inline]
    pub(super) fn free_extended(&self, name: &str) -> i64 {
        self.extended_capacity(name)
            .saturating_sub(self.load.extended(name))
    }

    #[inline]
    fn free_pods(&self) -> i64 {
        self.pods_max.saturating_sub(self.load.pods())
    }

    /// Returns its position in the order of schedulable nodes; `None` if it is unready or full.
    #[inline]
    pub fn utilization(&self) -> Option<Utilization> {
        (self.ready && self.free_pods() > 0).then(|| (self.used, self.load.pods()))
    }

    /// Returns the value of a label.
    #[inline]
    pub fn label(&self, key: &str) -> Option<&str> {
        self.node.labels.get(key)
    }

    /// Whether the node has all of these labels.
    #[inline]
    pub fn has_labels(&self, keys: &[&str]) -> bool {
        keys.iter().all(|key| self.label(key).is_some())
    }

    /// Whether the node matches a pod's node selector and required affinity.
    #[inline]
    pub fn matches_node_selector(&self, template: &Template) -> bool {
        selector::check(self, template).is_none() && affinity::check(self, template).is_none()
    }

    /// Whether new volumes may be provisioned on the node: it is schedulable, and its agent supports volumes.
    #[inline]
    pub fn accepts_volumes(&self) -> bool {
        self.ready
            && !self.cordoned
            && !self.network_unavailable
            && !self.host_faults.affect_all_pods()
            && Feature::Volumes.is_in(self.level)
    }

    /// Whether the pod may run here and fits. `pinned`: the only node that it may use.
    #[inline]
    pub fn fits(&self, template: &Template, pinned: Option<&str>) -> bool {
        pinned.is_none_or(|node| node == self.name())
            && self.matches_node_name(template)
            && self.run_filters(template, pinned).is_none()
    }

    /// Whether the pod would fit if the node were empty.
    pub fn fits_when_empty(&self, template: &Template, pinned: Option<&str>) -> bool {
        let mut empty = self.clone();
        empty.set_load(NodeLoad::default());
        empty.fits(template, pinned)
    }

    /// Whether the node matches the pod, ignoring capacity and readiness.
    #[inline]
    pub fn is_eligible_for(&self, template: &Template) -> bool {
        self.allows_running(template) && taint::check(self, template).is_none()
    }

    /// Whether a pod that runs here may stay. NoSchedule taints do not evict it.
    #[inline]
    pub fn allows_running(&self, template: &Template) -> bool {
        let is_asked_for = self.matches_node_name(template) && self.matches_node_selector(template);
        is_asked_for && taint::check_no_execute(self, template).is_none()
    }

    #[inline]
    fn matches_node_name(&self, template: &Template) -> bool {
        let named = template.spec().map_or("", |spec| spec.node_name.as_str());
        named.is_empty() || named == self.name()
    }

    /// Runs the filters and returns the first failure. `pinned`: the only node that the pod may use.
    #[inline]
    pub fn run_filters(&self, template: &Template, pinned: Option<&str>) -> Option<FilterFailure> {
        // A pinned pod may use a cordoned node, like a DaemonSet's pods in Kubernetes.
        let counts = |misfit: &FilterFailure| pinned.is_none() || *misfit != FilterFailure::Cordoned;
        let mut misfits = FILTERS.iter().filter_map(|misfit| misfit(self, template));
        misfits.find(counts)
    }

    /// Whether it may fit a pod that it rejected before.
    pub fn may_fit_more_than(&self, before: &NodeInfo) -> bool {
        let more = self.free_cpu() > before.free_cpu()
            || self.free_memory() > before.free_memory()
            || self.free_storage() > before.free_storage()
            || self.free_pods() > before.free_pods();
        let open = (self.ready && !before.ready)
            || (before.cordoned && !self.cordoned)
            || (before.network_unavailable && !self.network_unavailable)
            || (!before.host_faults.is_none() && self.host_faults != before.host_faults)
            || (!before.pressure.is_none() && self.pressure != before.pressure);
        let other = self.level > before.level || self.ports_by_address != before.ports_by_address;
        let is_other_node = !Arc::ptr_eq(&self.node, &before.node);
        let marks = is_other_node
            && (self.labels() != before.labels()
                || self.taints() != before.taints()
                || self.allocatable() != before.allocatable());
        more || open || other || marks || before.has_more_capacity_with(&self.load)
    }
}
