//! EndpointSlices and Endpoints as in Kubernetes. They are generated from Services and pods when they are read, and never stored. Objects
//! that users wrote are returned beside them.

mod earlier;
mod hints;
mod listing;

pub use listing::PodCache;
pub(super) use listing::merge_sorted;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;

use model::kinds::endpoint_slice::{BY_SELECTOR, MANAGED_BY, SERVICE_NAME_LABEL, ready_and_draining};
use model::kinds::service::{EXTERNAL_NAME, HEADLESS, pod_port};
use model::{Kind, object};
use proto::state::v1::Key;
use proto::v1::{
    Endpoint, EndpointAddress, EndpointConditions, EndpointPort, EndpointSlice, EndpointSubset, Endpoints,
    Object, ObjectMeta, ObjectReference, OwnerReference, PodSpec, Service, ServiceSpec,
};

use super::endpoints::{as_service, hostname, is_same_endpoint, selected_pod_keys};
use super::zones::zone;
use crate::change::Change;
use crate::identity;
use crate::key::ObjectKey;
use crate::kinds::services::manual_endpoints::{EndpointGroup, endpoint_groups, service_of};
use crate::kinds::services::{kubernetes_key, kubernetes_service};
use crate::record::{PodRecord, Record};
use crate::store::State;

/// The value of [`MANAGED_BY`] for a slice that mirrors an Endpoints object.
const BY_ENDPOINTS: &str = "endpointslicemirroring-controller.k8s.io";
/// Maximum number of endpoints in one object, as in Kubernetes.
const ENDPOINTS_MAX: usize = 1_000;

/// Returns whether objects of this kind are generated when they are read.
pub fn is_generated_kind(kind: Kind) -> bool {
    matches!(kind, Kind::EndpointSlice | Kind::Endpoints)
}

/// Returns the name of the Service that an object was generated from.
pub fn service_name(generated: &Object) -> &str {
    let meta = object::meta(generated);
    match object::try_kind(generated) {
        Some(Kind::EndpointSlice) => meta.labels.get(SERVICE_NAME_LABEL).map_or("", String::as_str),
        _ => &meta.name,
    }
}

/// Returns the name of a Service's EndpointSlice with this index. It is the same on every member.
pub fn slice_name(namespace: &str, service: &str, index: usize) -> String {
    // Clients get the API's own slice by this name.
    if (namespace, service, index) == (model::default::NAMESPACE, crate::kinds::services::KUBERNETES, 0) {
        return service.to_owned();
    }
    identity::name(&format!("{service}-"), &[namespace, service, &index.to_string()])
}

/// Generates EndpointSlices and Endpoints from a state.
#[derive(Clone, Copy, Debug)]
pub struct SliceGenerator<'a> {
    /// The Services and pods.
    pub state: &'a State,
    /// The endpoints of the `kubernetes` Service, which are not part of the state.
    pub controllers: &'a [SocketAddrV4],
}

impl SliceGenerator<'_> {
    /// Returns the Services whose generated objects a change may affect.
    pub fn affected_services(&self, change: &Change) -> Vec<Key> {
        if let Some((key, before, after)) = change.pod() {
            if let (Some(before), Some(after)) = (before, after)
                && is_same_endpoint(before, after)
            {
                return Vec::new();
            }
            let selectors = &self.state.services().selectors;
            let pods = [before, after].into_iter().flatten();
            let services = pods.flat_map(|pod| {
                let labels = pod.labels(key);
                let services = selectors.matching(key.namespace(), &labels);
                services.map(ObjectKey::to_proto).collect::<Vec<_>>()
            });
            return services.collect();
        }
        match change.kind() {
            Some(Kind::Service) => {
                let key = ObjectKey::from_object(change.object());
                key.map(|key| key.to_proto()).into_iter().collect()
            }
            Some(Kind::Endpoints) => {
                let both = [change.before(), Some(change.object())].into_iter().flatten();
                both.filter_map(service_of).map(|key| key.to_proto()).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Returns the objects generated from one Service.
    pub fn generate_for_service(&self, kind: Kind, service: &Key) -> Vec<Object> {
        self.generate_for_key(
            kind,
            &ObjectKey::new(Kind::Service, &service.namespace, &service.name),
        )
    }

    /// Returns the Service of a generated object with the status that deletes and recreates the Service's objects of that kind.
    pub fn service_after_deletion(&self, generated: &Object) -> Option<Object> {
        let key = ObjectKey::new(
            Kind::Service,
            &object::meta(generated).namespace,
            service_name(generated),
        );
        let mut service = self.state.records.get(&key).and_then(as_service)?.clone();
        let status = service.status.get_or_insert_default();
        let deletions = match object::try_kind(generated)? {
            Kind::Endpoints => &mut status.endpoints_deletions,
            _ => &mut status.endpoint_slice_deletions,
        };
        *deletions = deletions.wrapping_add(1);
        Some(object::from(service))
    }

    fn generate_for_key(&self, kind: Kind, key: &ObjectKey) -> Vec<Object> {
        let stored = self.state.records.get(key).and_then(as_service);
        let spec = stored.and_then(|service| service.spec.as_ref());
        let pods = spec.map(|spec| selected_pod_keys(self.state, key.namespace(), spec));
        self.generate(kind, key, &pods.unwrap_or_default())
    }

    fn generate(&self, kind: Kind, key: &ObjectKey, pods: &BTreeSet<ObjectKey>) -> Vec<Object> {
        let stored = self.state.records.get(key).and_then(as_service);
        let own = match stored {
            None if *key == kubernetes_key() => self.state.settings().and_then(kubernetes_service),
            _ => None,
        };
        self.generate_from(kind, key, stored.or(own.as_ref()), pods, &[])
    }

    /// `earlier` has previous versions of the selected pods or of the mirrored Endpoints, which count in addition to the current ones.
    fn generate_from(
        &self,
        kind: Kind,
        key: &ObjectKey,
        service: Option<&Service>,
        pods: &BTreeSet<ObjectKey>,
        earlier: &[&(ObjectKey, Record)],
    ) -> Vec<Object> {
        let Some(
            service @ Service {
                metadata: Some(meta),
                spec: Some(spec),
                status,
                ..
            },
        ) = service
        else {
            return Vec::new();
        };
        if spec.r#type == EXTERNAL_NAME {
            return Vec::new();
        }
        let (by, mut groups) = match (
            crate::kinds::api_access::is_api_service(key),
            spec.selector.is_empty(),
        ) {
            (true, _) => (BY_SELECTOR, vec![self.api_group(spec)]),
            (false, false) => (BY_SELECTOR, self.pod_groups(key, spec, pods, earlier)),
            // Users write the Endpoints of a Service without a selector, and those are mirrored to EndpointSlices.
            (false, true) if kind == Kind::Endpoints => return Vec::new(),
            (false, true) => (BY_ENDPOINTS, self.mirrored_groups(key, earlier)),
        };
        let meta = ObjectMeta {
            namespace: key.namespace().to_owned(),
            labels: meta.labels.clone(),
            creation_timestamp: meta.creation_timestamp,
            uid: meta.uid.clone(),
            resource_version: self.state.revision().to_string(),
            ..ObjectMeta::default()
        };
        let (mut objects, deletions) = if kind == Kind::Endpoints {
            let deletions = status.as_ref().map_or(0, |status| status.endpoints_deletions);
            (vec![build_endpoints(key, meta, groups)], deletions)
        } else {
            hints::add(self.state, service, spec, &mut groups);
            let parts = groups.into_iter().flat_map(split_group).enumerate();
            let slices = parts.map(|(index, group)| build_slice(key, meta.clone(), spec, by, index, group));
            let deletions = status
                .as_ref()
                .map_or(0, |status| status.endpoint_slice_deletions);
            (slices.collect(), deletions)
        };
        // A deleted object is recreated at once. Clients recognize the deletion by the new uid.
        if deletions > 0 {
            for meta in objects.iter_mut().map(object::meta_mut) {
                meta.uid = identity::uid(&[&meta.uid, &deletions.to_string()]);
            }
        }
        objects
    }

    fn api_group(&self, spec: &ServiceSpec) -> EndpointGroup {
        let port = self.controllers.first().map_or(0, SocketAddrV4::port);
        let endpoint = |address: &SocketAddrV4| Endpoint {
            addresses: vec![address.ip().to_string()],
            conditions: Some(EndpointConditions {
                ready: Some(true),
                ..EndpointConditions::default()
            }),
            ..Endpoint::default()
        };
        EndpointGroup {
            ports: ports(spec, &[port.into()]),
            endpoints: self.controllers.iter().map(endpoint).collect(),
        }
    }

    /// Returns the groups of the version of the Endpoints that needs the most slices.
    fn mirrored_groups(&self, service: &ObjectKey, earlier: &[&(ObjectKey, Record)]) -> Vec<EndpointGroup> {
        let key = ObjectKey::new(Kind::Endpoints, service.namespace(), service.name());
        let versions = earlier
            .iter()
            .map(|(_, record)| record)
            .chain(self.state.records.get(&key));
        let groups = versions.filter_map(|record| {
            let Record::Whole(object) = record else {
                return None;
            };
            let written = object::of::<Endpoints>(object).filter(|_| service_of(object).is_some());
            Some(Vec::from_iter(
                written
                    .into_iter()
                    .flat_map(endpoint_groups)
                    .flat_map(split_group),
            ))
        });
        groups.max_by_key(Vec::len).unwrap_or_default()
    }

    /// Groups the pods of a Service by their port numbers. Without pods, there is one group without ports, as in Kubernetes.
    fn pod_groups(
        &self,
        key: &ObjectKey,
        spec: &ServiceSpec,
        pods: &BTreeSet<ObjectKey>,
        earlier: &[&(ObjectKey, Record)],
    ) -> Vec<EndpointGroup> {
        let numbers = |pod: &PodSpec| -> Vec<u32> {
            let ports = spec.ports.iter();
            ports.map(|port| pod_port(port, pod)).collect()
        };
        let none = PodSpec::default();
        let mut groups: BTreeMap<Vec<u32>, Vec<Endpoint>> = BTreeMap::new();
        let current = pods
            .iter()
            .filter_map(|key| self.state.records.get_key_value(key));
        for (pod_key, record) in current.chain(earlier.iter().map(|(key, record)| (key, record))) {
            let Some(pod) = record.pod().filter(|pod| pod.is_bound() && !pod.status.finished) else {
                continue;
            };
            if let Some(endpoint) = self.endpoint(key, spec, pod_key, pod) {
                let numbers = numbers(pod.template.spec().unwrap_or(&none));
                groups.entry(numbers).or_default().push(endpoint);
            }
        }
        if groups.is_empty() {
            groups.insert(Vec::new(), Vec::new());
        }
        let groups = groups.into_iter().map(|(numbers, endpoints)| EndpointGroup {
            ports: ports(spec, &numbers),
            endpoints,
        });
        groups.collect()
    }

    /// Builds a pod's endpoint; `None` until the pod has an address.
    fn endpoint(
        &self,
        service: &ObjectKey,
        spec: &ServiceSpec,
        key: &ObjectKey,
        pod: &PodRecord,
    ) -> Option<Endpoint> {
        let (serves, ends) = (pod.status.ready, pod.deleted.is_some());
        let node = self.state.node(&pod.node);
        Some(Endpoint {
            addresses: vec![pod.status.address?.to_string()],
            conditions: Some(EndpointConditions {
                ready: Some(spec.publish_not_ready_addresses || serves && !ends),
                serving: Some(serves),
                terminating: Some(ends),
            }),
            hostname: hostname(service, key, pod),
            target_ref: Some(ObjectReference {
                kind: Kind::Pod.as_str().to_owned(),
                namespace: key.namespace().to_owned(),
                name: key.name().to_owned(),
                uid: pod.uid.as_ref().to_owned(),
                ..ObjectReference::default()
            }),
            node_name: pod.node.as_str().to_owned(),
            zone: node.and_then(zone).cloned().unwrap_or_default(),
            hints: None,
        })
    }
}

/// Returns the Service's ports with their target numbers. A port whose target does not exist is omitted.
fn ports(spec: &ServiceSpec, numbers: &[u32]) -> Vec<EndpointPort> {
    let ports = spec.ports.iter().zip(numbers).filter(|(_, number)| **number > 0);
    let ports = ports.map(|(port, number)| EndpointPort {
        name: port.name.clone(),
        protocol: port.protocol.clone(),
        port: i32::try_from(*number).unwrap_or_default(),
        app_protocol: port.app_protocol.clone(),
    });
    ports.collect()
}

/// Splits a group into groups that each fit one EndpointSlice.
fn split_group(group: EndpointGroup) -> Vec<EndpointGroup> {
    if group.endpoints.is_empty() {
        return vec![group];
    }
    let parts = group.endpoints.chunks(ENDPOINTS_MAX).map(|part| EndpointGroup {
        ports: group.ports.clone(),
        endpoints: part.to_vec(),
    });
    parts.collect()
}

fn build_slice(
    key: &ObjectKey,
    mut meta: ObjectMeta,
    spec: &ServiceSpec,
    by: &str,
    index: usize,
    group: EndpointGroup,
) -> Object {
    let owner = OwnerReference {
        api_version: Kind::Service.api_version().to_owned(),
        kind: Kind::Service.as_str().to_owned(),
        name: key.name().to_owned(),
        uid: std::mem::take(&mut meta.uid),
        controller: Some(true),
        block_owner_deletion: Some(true),
    };
    meta.uid = identity::uid(&["EndpointSlice", &owner.uid, &index.to_string()]);
    meta.name = slice_name(key.namespace(), key.name(), index);
    meta.generate_name = format!("{}-", key.name());
    if !owner.uid.is_empty() {
        meta.owner_references.push(owner);
    }
    meta.labels.extend([
        (SERVICE_NAME_LABEL.to_owned(), key.name().to_owned()),
        (MANAGED_BY.to_owned(), by.to_owned()),
    ]);
    if spec.cluster_ip == HEADLESS {
        let headless = "service.kubernetes.io/headless".to_owned();
        meta.labels.insert(headless, String::new());
    }
    object::from(EndpointSlice {
        metadata: Some(meta),
        endpoints: group.endpoints,
        ports: group.ports,
        address_type: "IPv4".to_owned(),
        ..EndpointSlice::default()
    })
}

fn build_endpoints(key: &ObjectKey, mut meta: ObjectMeta, groups: Vec<EndpointGroup>) -> Object {
    meta.uid = identity::uid(&["Endpoints", &meta.uid]);
    meta.name = key.name().to_owned();
    let mut remaining = ENDPOINTS_MAX;
    let mut subsets = Vec::new();
    for group in groups {
        let mut subset = EndpointSubset {
            ports: group.ports,
            ..EndpointSubset::default()
        };
        for endpoint in group.endpoints {
            let (is_ready, _) = ready_and_draining(&endpoint);
            let ends = endpoint.conditions.is_some_and(|is| is.terminating == Some(true));
            let all = match (is_ready, ends) {
                (true, _) => &mut subset.addresses,
                (false, false) => &mut subset.not_ready_addresses,
                // As in Kubernetes, Endpoints omit terminating pods.
                (false, true) => continue,
            };
            if remaining == 0 {
                let key = "endpoints.kubernetes.io/over-capacity".to_owned();
                meta.annotations.insert(key, "truncated".to_owned());
                continue;
            }
            remaining -= 1;
            all.push(EndpointAddress {
                ip: endpoint.addresses.into_iter().next().unwrap_or_default(),
                hostname: endpoint.hostname,
                node_name: endpoint.node_name,
                target_ref: endpoint.target_ref,
            });
        }
        if !(subset.addresses.is_empty() && subset.not_ready_addresses.is_empty()) {
            subsets.push(subset);
        }
    }
    object::from(Endpoints {
        metadata: Some(meta),
        subsets,
        ..Endpoints::default()
    })
}
