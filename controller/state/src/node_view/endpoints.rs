//! Computes the endpoints of Services for the nodes.
//!
//! | pod | receives traffic |
//! |---|---|
//! | ready | always |
//! | ready and terminating | only while no other pod is ready (KEP-1669) |
//! | not ready | only with `publishNotReadyAddresses` |
//!
//! The node controller marks the pods of a lost node as not ready.
//!
//! Endpoints are derived from Services and pods and never stored, so they cannot lag behind.

mod isolation;
mod pool_address;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;

use model::kinds::endpoint_slice;
use model::kinds::service::{
    CLIENT_IP, HEADLESS, LOCAL, SAME_NODE, pod_port, routing, uses_built_in_balancer,
};
use model::{Kind, object};
use proto::node::v1::{Endpoint, ServiceView, ServiceViewPort};
use proto::v1::{Pod, PodSpec, Service, ServicePort, ServiceSpec};

use super::selectors::SelectorIndex;
use crate::change::{Change, ChangeType};
use crate::key::ObjectKey;
use crate::kinds::address_pools::SYSTEM_NAMESPACE;
use crate::kinds::api_access::is_api_service;
use crate::kinds::job;
use crate::kinds::services::manual_endpoints::{EndpointGroup, service_of};
use crate::kinds::services::{holds_balancer_ports, kubernetes_key, kubernetes_service};
use crate::record::{PodRecord, Record};
use crate::store::State;

pub use isolation::is_open_despite_policies;

/// The pods of each Service, updated incrementally so that no change scans all pods.
#[derive(Debug, Default)]
pub(crate) struct EndpointTracker {
    selectors: SelectorIndex,
    /// The selected pods of each Service, ready or not; `None` until they are computed.
    pods: BTreeMap<ObjectKey, Option<BTreeSet<ObjectKey>>>,
    /// The endpoints of the `kubernetes` Service.
    controllers: Vec<SocketAddrV4>,
}

impl EndpointTracker {
    /// Indexes all Services and pods of a state.
    pub(crate) fn from_state(state: &State) -> Self {
        let mut endpoints = Self::default();
        for (key, record) in state.entries(Kind::Service, None, None) {
            endpoints.selectors.update(key, None, as_service(record));
            endpoints.pods.insert(key.clone(), Some(BTreeSet::new()));
        }
        for (key, record) in state.entries(Kind::Pod, None, None) {
            if let Some(pod) = record.pod() {
                endpoints.add_pod(key, pod);
            }
        }
        endpoints
    }

    /// Sets the endpoints of the `kubernetes` Service and returns its key.
    pub(crate) fn set_api_endpoints(&mut self, controllers: Vec<SocketAddrV4>) -> ObjectKey {
        self.controllers = controllers;
        kubernetes_key()
    }

    /// The Services that may be load balancers for the control plane, and then have the same endpoints as the `kubernetes` Service.
    pub(crate) fn system_services(&self) -> impl Iterator<Item = ObjectKey> {
        self.services_in(SYSTEM_NAMESPACE)
    }

    fn services_in(&self, namespace: &str) -> impl Iterator<Item = ObjectKey> {
        let rest = self.pods.range(ObjectKey::new(Kind::Service, namespace, "")..);
        rest.map(|(key, _)| key.clone())
            .take_while(move |key| key.namespace() == namespace)
    }

    /// All Services.
    pub(crate) fn services(&self) -> impl Iterator<Item = ObjectKey> {
        self.pods.keys().cloned()
    }

    /// Records one change and returns the Services that it may affect. Most pod status reports affect none.
    pub(crate) fn observe(&mut self, change: &Change) -> Vec<ObjectKey> {
        if let Some((key, before, after)) = change.pod() {
            return self.observe_pod(key, before, after);
        }
        match change.kind() {
            Some(Kind::Service) => {
                let after = (change.change_type != ChangeType::Deleted).then(|| change.object());
                let before = match change.change_type {
                    ChangeType::Deleted => Some(change.object()),
                    _ => change.before(),
                };
                self.observe_service(before.and_then(object::of), after.and_then(object::of))
            }
            Some(Kind::EndpointSlice | Kind::Endpoints) => {
                let both = [change.before(), Some(change.object())].into_iter().flatten();
                both.filter_map(service_of).collect()
            }
            Some(Kind::NetworkPolicy) => self
                .services_in(&object::meta(change.object()).namespace)
                .collect(),
            _ => Vec::new(),
        }
    }

    fn observe_pod(
        &mut self,
        key: &ObjectKey,
        before: Option<&PodRecord>,
        after: Option<&PodRecord>,
    ) -> Vec<ObjectKey> {
        if let (Some(before), Some(after)) = (before, after)
            && is_same_endpoint(before, after)
        {
            return Vec::new();
        }
        let mut services = BTreeSet::new();
        if let Some(before) = before {
            let labels = before.labels(key);
            for service in self.selectors.matching(key.namespace(), &labels) {
                if let Some(Some(pods)) = self.pods.get_mut(service) {
                    pods.remove(key);
                }
                services.insert(service.clone());
            }
        }
        if let Some(after) = after {
            services.extend(self.add_pod(key, after));
        }
        services.into_iter().collect()
    }

    fn add_pod(&mut self, key: &ObjectKey, pod: &PodRecord) -> Vec<ObjectKey> {
        let labels = pod.labels(key);
        let services = self.selectors.matching(key.namespace(), &labels);
        let services: Vec<ObjectKey> = services.cloned().collect();
        for service in &services {
            if let Some(Some(pods)) = self.pods.get_mut(service) {
                pods.insert(key.clone());
            }
        }
        services
    }

    fn observe_service(&mut self, before: Option<&Service>, after: Option<&Service>) -> Vec<ObjectKey> {
        let Some(meta) = after.or(before).and_then(|service| service.metadata.as_ref()) else {
            return Vec::new();
        };
        let key = ObjectKey::new(Kind::Service, &meta.namespace, &meta.name);
        self.selectors.update(&key, before, after);
        let selector = |service: Option<&Service>| Some(service?.spec.as_ref()?.selector.clone());
        if after.is_none() {
            self.pods.remove(&key);
        } else if !self.pods.contains_key(&key) || selector(before) != selector(after) {
            self.pods.insert(key.clone(), None);
        }
        vec![key]
    }

    /// Builds a Service's item; `None` if it does not exist. `state` must contain all observed changes.
    pub(crate) fn service_view(&mut self, state: &State, key: &ObjectKey) -> Option<ServiceView> {
        let stored = state.records.get(key).filter(|_| !is_api_service(key));
        let Some(service) = stored.and_then(as_service) else {
            return self.kubernetes_view(state, key);
        };
        let spec = service.spec.as_ref()?;
        let known = self.pods.entry(key.clone()).or_default();
        let pods = known.get_or_insert_with(|| selected_pod_keys(state, key.namespace(), spec));
        let is_open = isolation::is_open(state, key, spec, pods.iter());
        let pods = pods
            .iter()
            .filter_map(|key| Some((key, state.records.get(key)?.pod()?.as_ref())));
        let mut view = service_view(key, spec, pods, &state.manual_endpoints(key));
        view.open_despite_policies = is_open;
        view.at_nodes = holds_balancer_ports(service);
        view.other_proxy = routing::has_other_proxy(service);
        if routing::has_auto_topology(service) {
            (view.prefers_balanced_zone, view.prefers_zone, view.prefers_node) = (true, false, false);
        }
        pool_address::add_to_view(&mut view, service, &self.controllers);
        Some(view)
    }

    fn kubernetes_view(&self, state: &State, key: &ObjectKey) -> Option<ServiceView> {
        if self.controllers.is_empty() || *key != kubernetes_key() {
            return None;
        }
        let service = kubernetes_service(state.settings()?)?;
        Some(ServiceView {
            endpoints: pool_address::controller_endpoints(&self.controllers, 1),
            ..service_view(key, service.spec.as_ref()?, std::iter::empty(), &[])
        })
    }
}

/// Whether any Service selects a pod, ready or not. It uses an index.
pub fn is_selected_by_service(state: &State, key: &ObjectKey, pod: &PodRecord) -> bool {
    let labels = pod.labels(key);
    let mut services = state.services().selectors.matching(key.namespace(), &labels);
    services.next().is_some()
}

/// Returns the Services of a namespace that select a pod with these labels. It uses an index.
pub fn selecting_services<'a>(
    state: &'a State,
    namespace: &str,
    labels: &'a BTreeMap<String, String>,
) -> impl Iterator<Item = &'a ObjectKey> {
    state.services().selectors.matching(namespace, labels)
}

/// Whether two versions of a pod are equal in all fields that endpoints depend on.
pub(super) fn is_same_endpoint(before: &PodRecord, after: &PodRecord) -> bool {
    std::sync::Arc::ptr_eq(&before.template, &after.template)
        && before.node == after.node
        && before.deleted.is_some() == after.deleted.is_some()
        && before.status.ready == after.status.ready
        && before.status.finished == after.status.finished
        && before.status.address == after.status.address
}

/// Returns the Service in a record.
pub fn as_service(record: &Record) -> Option<&Service> {
    match record {
        Record::Whole(object) => object::of(object),
        Record::Pod(_) => None,
    }
}

/// Returns the pods that a Service selects, ready or not.
pub fn selected_pods(state: &State, service: &Service) -> Vec<Pod> {
    let (Some(meta), Some(spec)) = (&service.metadata, &service.spec) else {
        return Vec::new();
    };
    let pods = selected_pod_keys(state, &meta.namespace, spec).into_iter();
    pods.filter_map(|key| Some(state.records.get(&key)?.pod()?.assemble(&key)))
        .collect()
}

/// Returns the nodes whose endpoints receive a Service's traffic: ready ones, or terminating ones while none is ready.
pub fn serving_nodes(state: &State, key: &ObjectKey, spec: &ServiceSpec) -> BTreeSet<String> {
    let keys = selected_pod_keys(state, key.namespace(), spec);
    let pods = keys
        .iter()
        .filter_map(|key| Some((key, state.records.get(key)?.pod()?.as_ref())));
    let endpoints = service_view(key, spec, pods, &state.manual_endpoints(key))
        .endpoints
        .into_iter();
    let serving = endpoints.filter(|endpoint| !endpoint.near_only);
    serving.map(|endpoint| endpoint.node).collect()
}

/// Finds the selected pods by scanning the namespace. The selector is evaluated once per template.
pub(super) fn selected_pod_keys(state: &State, namespace: &str, spec: &ServiceSpec) -> BTreeSet<ObjectKey> {
    if spec.selector.is_empty() {
        return BTreeSet::new();
    }
    let is_selected = |labels: &BTreeMap<String, String>| {
        let mut selector = spec.selector.iter();
        selector.all(|(key, value)| labels.get(key) == Some(value))
    };
    let mut last = None;
    let pods = state.entries(Kind::Pod, Some(namespace), None);
    let meant = pods.filter(|(key, record)| {
        let Some(pod) = record.pod() else { return false };
        if pod.has_own_identity() {
            return is_selected(&pod.labels(key));
        }
        let template = std::sync::Arc::as_ptr(&pod.template);
        match last {
            Some((same, meant)) if same == template => meant,
            _ => {
                let meant = is_selected(pod.template.labels());
                last = Some((template, meant));
                meant
            }
        }
    });
    meant.map(|(key, _)| key.clone()).collect()
}

/// The state of a pod that can receive traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Readiness {
    Ready,
    /// Terminating, but still serving.
    Terminating,
}

fn readiness(spec: &ServiceSpec, pod: &PodRecord) -> Option<Readiness> {
    match (pod.status.ready, pod.deleted.is_some()) {
        _ if pod.status.finished || !pod.is_bound() => None,
        _ if spec.publish_not_ready_addresses => Some(Readiness::Ready),
        (false, _) => None,
        (true, false) => Some(Readiness::Ready),
        (true, true) => Some(Readiness::Terminating),
    }
}

/// Builds a Service's item from its selected pods and its manual endpoints.
fn service_view<'a>(
    key: &ObjectKey,
    spec: &ServiceSpec,
    pods: impl Iterator<Item = (&'a ObjectKey, &'a PodRecord)>,
    manual: &[EndpointGroup],
) -> ServiceView {
    let (mut ready, mut terminating) = manual_endpoints(spec, manual);
    for (pod_key, pod) in pods {
        let (Some(address), Some(worth)) = (pod.status.address, readiness(spec, pod)) else {
            continue;
        };
        let default = PodSpec::default();
        let pod_spec = pod.template.spec().unwrap_or(&default);
        let endpoint = Endpoint {
            address: address.to_string(),
            ports: spec.ports.iter().map(|port| pod_port(port, pod_spec)).collect(),
            node: pod.node.as_str().to_owned(),
            hostname: hostname(key, pod_key, pod),
            near_only: false,
        };
        match worth {
            Readiness::Ready => ready.push(endpoint),
            Readiness::Terminating => terminating.push(endpoint),
        }
    }
    let affinity = spec
        .session_affinity_config
        .as_ref()
        .and_then(|config| config.client_ip.as_ref()?.timeout_seconds);
    let seconds = affinity.filter(|_| spec.session_affinity == CLIENT_IP);
    let external_local = spec.external_traffic_policy == LOCAL;
    let internal_local = spec.internal_traffic_policy == LOCAL;
    ServiceView {
        namespace: key.namespace().to_owned(),
        name: key.name().to_owned(),
        cluster_ip: match spec.cluster_ip.as_str() {
            HEADLESS => String::new(),
            address => address.to_owned(),
        },
        external_name: spec.external_name.clone(),
        ports: spec.ports.iter().map(port).collect(),
        draining: ready.is_empty() && !terminating.is_empty(),
        endpoints: active_endpoints(ready, terminating, external_local || internal_local),
        affinity_seconds: seconds
            .and_then(|seconds| u32::try_from(seconds).ok())
            .unwrap_or(0),
        external_i_ps: spec.external_i_ps.clone(),
        external_local,
        internal_local,
        at_nodes: uses_built_in_balancer(spec),
        source_ranges: spec.load_balancer_source_ranges.clone(),
        prefers_node: spec.traffic_distribution == SAME_NODE,
        prefers_zone: !spec.traffic_distribution.is_empty(),
        health_check_node_port: u32::try_from(spec.health_check_node_port).unwrap_or(0),
        ..ServiceView::default()
    }
}

/// Returns a pod's DNS name under the Service. Only a pod with both `hostname` and `subdomain` has one.
pub(super) fn hostname(service: &ObjectKey, key: &ObjectKey, pod: &PodRecord) -> String {
    match pod
        .template
        .spec()
        .filter(|spec| spec.subdomain == service.name())
    {
        Some(_) if pod.ordinal.is_some() => key.name().to_owned(),
        Some(_) if pod.index.is_some() => job::hostname(key.name()).to_owned(),
        Some(spec) => spec.hostname.clone(),
        None => String::new(),
    }
}

/// Returns the ready and the terminating manual endpoints.
fn manual_endpoints(spec: &ServiceSpec, manual: &[EndpointGroup]) -> (Vec<Endpoint>, Vec<Endpoint>) {
    let (mut ready, mut terminating) = (Vec::new(), Vec::new());
    for group in manual {
        let ports = spec.ports.iter();
        let ports =
            ports.map(|port| endpoint_slice::port_for_service_port(&group.ports, &port.name, &port.protocol));
        let ports: Vec<u32> = ports.collect();
        for one in &group.endpoints {
            let (is_ready, serves_on) = endpoint_slice::ready_and_draining(one);
            let endpoint = Endpoint {
                address: one.addresses.first().cloned().unwrap_or_default(),
                ports: ports.clone(),
                node: one.node_name.clone(),
                hostname: one.hostname.clone(),
                near_only: false,
            };
            match is_ready || spec.publish_not_ready_addresses {
                true => ready.push(endpoint),
                false if serves_on => terminating.push(endpoint),
                false => {}
            }
        }
    }
    (ready, terminating)
}

/// Returns the ready endpoints, or the terminating ones if none is ready. With a `Local` traffic policy, a node without ready endpoints
/// also uses its own terminating ones.
fn active_endpoints(ready: Vec<Endpoint>, mut terminating: Vec<Endpoint>, local: bool) -> Vec<Endpoint> {
    if ready.is_empty() {
        return terminating;
    }
    let mut all = ready;
    if local {
        let nodes: BTreeSet<String> = all.iter().map(|endpoint| endpoint.node.clone()).collect();
        terminating.retain(|endpoint| !nodes.contains(&endpoint.node));
        all.extend(terminating.into_iter().map(|endpoint| Endpoint {
            near_only: true,
            ..endpoint
        }));
    }
    all
}

fn port(port: &ServicePort) -> ServiceViewPort {
    let number = |number: i32| u32::try_from(number).unwrap_or(0);
    ServiceViewPort {
        name: port.name.clone(),
        protocol: port.protocol.clone(),
        port: number(port.port),
        node_port: number(port.node_port),
        app_protocol: port.app_protocol.clone(),
    }
}

#[cfg(test)]
mod tests;
