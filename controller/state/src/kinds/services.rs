//! Allocates the addresses and ports of Services, and indexes which Services select a pod.
//!
//! Admission chooses cluster IPs and node ports before it proposes a write. Apply rejects a value that was taken meanwhile, and admission
//! then chooses again. The lower part of each range is reserved for explicit requests (KEP-3070, KEP-3668), and is allocated dynamically
//! only when the rest is exhausted.

mod host_usage;
mod ingress_ports;
pub mod manual_endpoints;
mod pending;
mod pool_addresses;

use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use imbl::{OrdMap, OrdSet};
use model::kinds::service::{
    EXTERNAL_NAME, HEADLESS, LOCAL, NODE_PORTS, has_cluster_ip, has_node_ports, needs_health_check,
    uses_built_in_balancer,
};
use model::{InvalidValue, Kind, object};
use proto::state::v1::ClusterSettings;
use proto::v1::{ObjectMeta, Service, ServicePort, ServiceSpec};

use crate::fields::quantity::HostPort;
use crate::key::ObjectKey;
use crate::kinds::address_pools::PoolIndex;
use crate::kinds::pod_cidr;
use crate::node_view::endpoints::as_service;
use crate::node_view::selectors::SelectorIndex;
use crate::record::Record;
use crate::store::State;
use host_usage::{HostUsage, is_external};
use manual_endpoints::ManualEndpoints;
pub use pending::{BlockedPort, PortHolder, holds_balancer_ports, waits_for_ports};

/// The Service through which pods reach the API, as in Kubernetes.
pub const KUBERNETES: &str = "kubernetes";
/// The offsets of the `kubernetes` Service and of the nodes' DNS in the Service CIDR.
const KUBERNETES_OFFSET: u32 = 1;
const DNS_OFFSET: u32 = 10;
/// The longest prefix of the Service CIDR, which leaves 14 addresses.
const PREFIX_MAX: u32 = 28;
/// Administrative ports. A Service that took one on the nodes' addresses would lock administrators out.
const RESERVED_NODE_PORTS: [(u16, &str); 4] =
    [(22, "ssh"), (6443, "the API"), (7443, "the API"), (7444, "Raft")];

const HEALTH_CHECK_PATH: &str = "spec.healthCheckNodePort";
const NO_FREE_NODE_PORT: &str = "no node port is free";

/// An address or port that only one Service can have.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Allocation {
    Address(Ipv4Addr),
    /// A port on every node's address.
    NodePort(u16, String),
    /// A port at one of `externalIPs`.
    ExternalPort(Ipv4Addr, u16, String),
}

impl std::fmt::Display for Allocation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Allocation::Address(address) => write!(f, "{address}"),
            Allocation::NodePort(port, protocol) => write!(f, "port {port}/{protocol} of the nodes"),
            Allocation::ExternalPort(address, port, protocol) => write!(f, "{address}:{port}/{protocol}"),
        }
    }
}

/// The reason why a Service is rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceConflict {
    /// The field.
    pub path: String,
    /// The reason, which names the current holder.
    pub message: String,
    /// The value is a port of the built-in load balancer, for which a Service [may wait](State::may_wait_for_ports).
    pub is_balancer_port: bool,
}

/// Indices over all Services. A clone shares everything with the original.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ServiceIndex {
    pub(crate) selectors: SelectorIndex,
    allocations: OrdMap<Allocation, ObjectKey>,
    holders: HostUsage,
    manual_endpoints: ManualEndpoints,
    /// LoadBalancer Services with `externalTrafficPolicy: Local`.
    local_balancers: OrdSet<ObjectKey>,
    /// LoadBalancer Services that wait for their ports.
    pending_balancers: OrdSet<ObjectKey>,
    pools: PoolIndex,
}

impl ServiceIndex {
    /// Updates the indices after an object was created, changed or removed.
    pub(crate) fn update(&mut self, key: &ObjectKey, old: Option<&Record>, new: Option<&Record>) {
        if key.kind == Kind::Service {
            let [old, new] = [old, new].map(|record| record.and_then(as_service));
            self.update_service(key, old, new);
            self.pools.update(key, old, new);
        }
        self.holders.update(key, old, new);
        self.manual_endpoints.update(key, old, new);
    }

    /// Returns a namespace's LoadBalancer Services with `externalTrafficPolicy: Local`.
    pub fn local_balancers<'a>(&'a self, namespace: &'a str) -> impl Iterator<Item = &'a ObjectKey> {
        let first = ObjectKey::new(Kind::Service, namespace, "");
        let rest = self.local_balancers.range(first..);
        rest.take_while(move |key| key.namespace() == namespace)
    }

    /// Returns the LoadBalancer Services that wait for their ports.
    pub fn pending_balancers(&self) -> &OrdSet<ObjectKey> {
        &self.pending_balancers
    }

    fn update_service(&mut self, key: &ObjectKey, old: Option<&Service>, new: Option<&Service>) {
        match new.is_some_and(is_local_balancer) {
            true => self.local_balancers.insert(key.clone()),
            false => self.local_balancers.remove(key),
        };
        match new.is_some_and(waits_for_ports) {
            true => self.pending_balancers.insert(key.clone()),
            false => self.pending_balancers.remove(key),
        };
        self.selectors.update(key, old, new);
        let claimed = |service: Option<&Service>| service.map_or_else(Vec::new, allocations_of);
        for (_, claim) in claimed(old) {
            if self.allocations.get(&claim) == Some(key) {
                self.allocations.remove(&claim);
            }
        }
        self.record_allocations(key, claimed(new));
    }

    fn record_allocations(&mut self, key: &ObjectKey, claims: Vec<(String, Allocation)>) {
        for (_, claim) in claims {
            self.allocations.entry(claim).or_insert_with(|| key.clone());
        }
    }

    /// Reserves the values that a Service requests explicitly, so that they are not allocated to others.
    pub fn reserve(&mut self, service: &Service) {
        if let Some(key) = service_key(service) {
            self.record_allocations(&key, allocations_of(service));
        }
    }

    /// Allocates the values that a Service omits and records them. Returns the conflicts, if any. `seed` selects where the search starts,
    /// so that different members rarely choose the same value.
    pub fn allocate(
        &mut self,
        settings: &ClusterSettings,
        service: &mut Service,
        before: Option<&Service>,
        seed: u64,
    ) -> Vec<ServiceConflict> {
        if let Err(taken) = self.fill_defaults(settings, service, seed) {
            return vec![taken];
        }
        let refusals = self.conflicts(settings, service);
        let is_allocated = refusals.iter().all(|refusal| refusal.is_balancer_port);
        if let Some(key) = service_key(service).filter(|_| is_allocated) {
            self.update_service(&key, before, Some(service));
        }
        refusals
    }

    fn fill_defaults(
        &self,
        settings: &ClusterSettings,
        service: &mut Service,
        seed: u64,
    ) -> Result<(), ServiceConflict> {
        let Some(spec) = &mut service.spec else {
            return Ok(());
        };
        if has_cluster_ip(spec) && spec.cluster_ip.is_empty() {
            let found = service_address_range(settings).and_then(|range| {
                let reserved = (range_size(&range) / 16).clamp(16, 256);
                let built_in = [KUBERNETES_OFFSET, DNS_OFFSET].map(|place| range.start() + place - 1);
                first_free(&range, reserved, seed, |number| {
                    let address = Allocation::Address(Ipv4Addr::from(number));
                    !built_in.contains(&number) && !self.allocations.contains_key(&address)
                })
            });
            let Some(number) = found else {
                return Err(conflict(
                    "spec.clusterIP",
                    format!("no address of {} is free", settings.service_cidr),
                ));
            };
            spec.cluster_ip = Ipv4Addr::from(number).to_string();
        }
        if has_node_ports(spec) {
            for index in 0..spec.ports.len() {
                if spec.ports[index].node_port == 0 {
                    let found = self.free_node_port(spec, &spec.ports[index].protocol, seed);
                    let none = || conflict(&format!("spec.ports[{index}].nodePort"), NO_FREE_NODE_PORT);
                    spec.ports[index].node_port = found.ok_or_else(none)?;
                }
            }
        }
        Ok(())
    }

    /// Chooses the `healthCheckNodePort` of a Service that needs one and omits it. [`ServiceIndex::allocate`] then records it.
    pub fn fill_health_check_port(&self, service: &mut Service, seed: u64) -> Result<(), ServiceConflict> {
        let spec = service.spec.as_mut();
        if let Some(spec) = spec.filter(|spec| needs_health_check(spec) && spec.health_check_node_port == 0) {
            let none = || conflict(HEALTH_CHECK_PATH, NO_FREE_NODE_PORT);
            spec.health_check_node_port = self.free_node_port(spec, "TCP", seed).ok_or_else(none)?;
        }
        Ok(())
    }

    fn free_node_port(&self, spec: &ServiceSpec, protocol: &str, seed: u64) -> Option<i32> {
        // A Service's TCP and UDP ports also get different numbers, so that each can be changed separately.
        let is_own = |port: u16| {
            let own = spec.ports.iter().map(|other| other.node_port);
            own.chain([spec.health_check_node_port])
                .any(|own| own == i32::from(port))
        };
        let is_free = |port: u16| {
            !self
                .allocations
                .contains_key(&Allocation::NodePort(port, protocol.to_owned()))
                && self.holders.pod_with_port(port, protocol).is_none()
                && !is_own(port)
        };
        let range = port_number(*NODE_PORTS.start())..=port_number(*NODE_PORTS.end());
        let reserved = (range_size(&range) / 32).clamp(16, 128);
        let found = first_free(&range, reserved, seed, |port| {
            u16::try_from(port).is_ok_and(is_free)
        });
        i32::try_from(found?).ok()
    }

    /// Returns the values of a Service that are taken, reserved or out of range.
    pub fn conflicts(&self, settings: &ClusterSettings, service: &Service) -> Vec<ServiceConflict> {
        let (Some(key), Some(spec)) = (service_key(service), &service.spec) else {
            return Vec::new();
        };
        let mut all = Vec::new();
        if key == kubernetes_key() {
            if !super::api_access::is_api_service_spec(settings, spec) {
                all.push(conflict(
                    "metadata.name",
                    "is reserved for the built-in Service of the API",
                ));
            }
        } else if has_cluster_ip(spec) {
            all.extend(cluster_ip_error(settings, &spec.cluster_ip));
        }
        let fixed = fixed_allocations(spec).into_iter().map(|claim| (claim, false));
        let of_balancer = balancer_allocations(spec).into_iter().map(|claim| (claim, true));
        for ((path, claim), is_balancer_port) in fixed.chain(of_balancer) {
            let taken = self.allocation_conflict(&key, &path, &claim);
            all.extend(taken.map(|taken| ServiceConflict {
                is_balancer_port,
                ..taken
            }));
        }
        for (index, text) in spec.external_i_ps.iter().enumerate() {
            let message = text
                .parse()
                .ok()
                .and_then(|address| self.external_ip_error(&key, address));
            all.extend(message.map(|message| conflict(&format!("spec.externalIPs[{index}]"), message)));
        }
        all
    }

    fn allocation_conflict(
        &self,
        service: &ObjectKey,
        path: &str,
        claim: &Allocation,
    ) -> Option<ServiceConflict> {
        let Some(holder) = self.allocations.get(claim).filter(|holder| *holder != service) else {
            return reserved_port_conflict(path, claim).or_else(|| self.pod_conflict(path, claim));
        };
        let (namespace, name) = (holder.namespace(), holder.name());
        Some(conflict(
            path,
            format!("{claim} is taken by service {namespace}/{name}"),
        ))
    }

    fn pod_conflict(&self, path: &str, claim: &Allocation) -> Option<ServiceConflict> {
        let Allocation::NodePort(port, protocol) = claim else {
            return None;
        };
        let pod = self.holders.pod_with_port(*port, protocol)?;
        let (namespace, name) = (pod.namespace(), pod.name());
        Some(conflict(
            path,
            format!("{claim} is taken by pod {namespace}/{name}, which has it as its hostPort"),
        ))
    }

    /// Returns the conflict with a Service that a new pod with these host ports would cause.
    pub fn host_port_conflict(&self, ports: &[HostPort]) -> Option<String> {
        ports.iter().filter(|port| is_external(port)).find_map(|port| {
            let claim = Allocation::NodePort(u16::try_from(port.port).ok()?, port.protocol.clone());
            let holder = self.allocations.get(&claim)?;
            let (namespace, name) = (holder.namespace(), holder.name());
            Some(format!(
                "the hostPort {port} is taken by service {namespace}/{name}, which uses it on every node"
            ))
        })
    }
}

fn reserved_purpose(port: u16) -> Option<&'static str> {
    let reserved = RESERVED_NODE_PORTS.iter().find(|(own, _)| *own == port);
    reserved.map(|(_, purpose)| *purpose)
}

fn reserved_port_conflict(path: &str, claim: &Allocation) -> Option<ServiceConflict> {
    let (Allocation::NodePort(port, _) | Allocation::ExternalPort(_, port, _)) = claim else {
        return None;
    };
    let what = reserved_purpose(*port)?;
    let message =
        format!("{port} is reserved on the nodes for {what}: choose another port, or set type: NodePort");
    Some(conflict(path, message))
}

fn cluster_ip_error(settings: &ClusterSettings, text: &str) -> Option<ServiceConflict> {
    let path = "spec.clusterIP";
    let Ok(address) = text.parse::<Ipv4Addr>() else {
        return Some(conflict(path, "the service has no address"));
    };
    let range = service_address_range(settings)?;
    if !range.contains(&u32::from(address)) {
        let message = format!("{address} is outside the Service CIDR {}", settings.service_cidr);
        return Some(conflict(path, message));
    }
    match u32::from(address) - range.start() + 1 {
        DNS_OFFSET => Some(conflict(
            path,
            format!("{address} is the DNS of each node: remove it"),
        )),
        KUBERNETES_OFFSET => Some(conflict(
            path,
            format!("{address} is the address of service default/{KUBERNETES}"),
        )),
        _ => None,
    }
}

fn conflict(path: &str, message: impl Into<String>) -> ServiceConflict {
    ServiceConflict {
        path: path.to_owned(),
        message: message.into(),
        is_balancer_port: false,
    }
}

fn service_key(service: &Service) -> Option<ObjectKey> {
    let meta = service.metadata.as_ref()?;
    Some(ObjectKey::new(Kind::Service, &meta.namespace, &meta.name))
}

/// Returns a Service's exclusive addresses and ports, each with its field path.
fn allocations_of(service: &Service) -> Vec<(String, Allocation)> {
    let Some(spec) = &service.spec else {
        return Vec::new();
    };
    let mut all = fixed_allocations(spec);
    if holds_balancer_ports(service) {
        all.extend(balancer_allocations(spec));
    }
    all
}

/// Returns the Service's own ports, if the built-in load balancer serves them on the nodes.
fn balancer_allocations(spec: &ServiceSpec) -> Vec<(String, Allocation)> {
    let ports = spec
        .ports
        .iter()
        .enumerate()
        .filter(|_| uses_built_in_balancer(spec));
    let claims = ports.map(|(index, port)| {
        let claim = Allocation::NodePort(u16::try_from(port.port).unwrap_or(0), port.protocol.clone());
        (format!("spec.ports[{index}].port"), claim)
    });
    claims.collect()
}

/// Returns the addresses and ports that a Service holds even while it is pending.
fn fixed_allocations(spec: &ServiceSpec) -> Vec<(String, Allocation)> {
    if matches!(spec.cluster_ip.as_str(), HEADLESS) || spec.r#type == EXTERNAL_NAME {
        return Vec::new();
    }
    let mut all = Vec::new();
    if let Ok(address) = spec.cluster_ip.parse() {
        all.push(("spec.clusterIP".to_owned(), Allocation::Address(address)));
    }
    for (index, port) in spec.ports.iter().enumerate() {
        all.extend(port_allocations(spec, index, port));
    }
    if let Ok(port @ 1..) = u16::try_from(spec.health_check_node_port) {
        all.push((
            HEALTH_CHECK_PATH.to_owned(),
            Allocation::NodePort(port, "TCP".to_owned()),
        ));
    }
    all
}

fn port_allocations(spec: &ServiceSpec, index: usize, port: &ServicePort) -> Vec<(String, Allocation)> {
    let path = |field: &str| format!("spec.ports[{index}].{field}");
    let number = |port: i32| u16::try_from(port).unwrap_or(0);
    let mut all = Vec::new();
    if port.node_port != 0 {
        let claim = Allocation::NodePort(number(port.node_port), port.protocol.clone());
        all.push((path("nodePort"), claim));
    }
    for address in spec.external_i_ps.iter().filter_map(|text| text.parse().ok()) {
        all.push((
            path("port"),
            Allocation::ExternalPort(address, number(port.port), port.protocol.clone()),
        ));
    }
    all
}

fn port_number(port: i32) -> u32 {
    u32::try_from(port).unwrap_or(0)
}

fn range_size(range: &RangeInclusive<u32>) -> u32 {
    range.end() - range.start() + 1
}

/// Returns the usable Service addresses, without the network and broadcast addresses; `None` if the CIDR is too small.
fn service_address_range(settings: &ClusterSettings) -> Option<RangeInclusive<u32>> {
    let (base, prefix) = pod_cidr::parse(&settings.service_cidr)?;
    let size = u32::try_from(1_u64 << (32 - prefix)).unwrap_or(u32::MAX);
    (prefix <= PREFIX_MAX).then(|| base + 1..=base + (size - 2))
}

/// Whether an address is in the range of pods or of cluster IPs.
pub fn is_cluster_address(settings: &ClusterSettings, address: Ipv4Addr) -> bool {
    let mut ranges = [&settings.pod_cidr, &settings.service_cidr]
        .into_iter()
        .filter_map(|text| pod_cidr::parse(text));
    ranges.any(|(base, prefix)| (base ^ address.to_bits()).leading_zeros() >= prefix)
}

/// Validates the Service CIDR of a new cluster. Existing clusters are not checked.
pub fn validate_service_cidr(settings: &ClusterSettings) -> Result<(), InvalidValue> {
    let text = &settings.service_cidr;
    let Some((base, prefix)) = pod_cidr::parse(text) else {
        return Err(InvalidValue(format!(
            "the services' range `{text}` is not an IPv4 network such as 10.96.0.0/16"
        )));
    };
    if prefix > PREFIX_MAX {
        return Err(InvalidValue(format!(
            "the services' range {text} is too small: the first address is for the API and the tenth for DNS, so it needs /{PREFIX_MAX} \
             or a larger one"
        )));
    }
    if let Some((pods, of_pods)) = pod_cidr::parse(&settings.pod_cidr) {
        // If two networks overlap, the larger contains the smaller.
        let bits = 32 - prefix.min(of_pods);
        if u64::from(base) >> bits == u64::from(pods) >> bits {
            return Err(InvalidValue(format!(
                "the services' range {text} overlaps that of pods, {}: choose another one",
                settings.pod_cidr
            )));
        }
    }
    Ok(())
}

/// Finds a free value, starting at a seeded position above the reserved part. The reserved part is searched last.
fn first_free(
    range: &RangeInclusive<u32>,
    reserved: u32,
    seed: u64,
    free: impl Fn(u32) -> bool,
) -> Option<u32> {
    let (first, last) = (*range.start(), *range.end());
    let open = first.saturating_add(reserved).min(last);
    let count = u64::from(last - open) + 1;
    let begin = open + u32::try_from(seed % count).unwrap_or(0);
    let mut order = (begin..=last).chain(open..begin).chain(first..open);
    order.find(|number| free(*number))
}

/// Returns the key of the `kubernetes` Service.
pub(crate) fn kubernetes_key() -> ObjectKey {
    ObjectKey::new(Kind::Service, model::default::NAMESPACE, KUBERNETES)
}

/// Returns the address of the `kubernetes` Service; `None` if the Service CIDR is too small.
pub fn kubernetes_address(settings: &ClusterSettings) -> Option<Ipv4Addr> {
    service_address_range(settings).map(|range| Ipv4Addr::from(*range.start()))
}

/// Builds the `kubernetes` Service from the settings; `None` if the Service CIDR is too small. Its endpoints are the members, which are not
/// part of the state.
pub fn kubernetes_service(settings: &ClusterSettings) -> Option<Service> {
    let address = kubernetes_address(settings)?;
    let port = ServicePort {
        name: "https".to_owned(),
        port: 443,
        ..Default::default()
    };
    let spec = ServiceSpec {
        cluster_ip: address.to_string(),
        ports: vec![port],
        ..Default::default()
    };
    let mut object = object::from(Service {
        metadata: Some(ObjectMeta {
            name: KUBERNETES.to_owned(),
            namespace: model::default::NAMESPACE.to_owned(),
            ..Default::default()
        }),
        spec: Some(spec),
        ..Default::default()
    });
    model::default::apply_defaults(&mut object);
    object::into(object)
}

impl State {
    /// Returns the Service indices.
    pub fn services(&self) -> &ServiceIndex {
        &self.indices.services
    }

    /// Returns the stored Service that a write of `service` would replace.
    pub(crate) fn stored_service(&self, service: &Service) -> Option<&Service> {
        self.records.get(&service_key(service)?)?.typed()
    }
}

/// Whether a Service is a LoadBalancer with `externalTrafficPolicy: Local`.
pub fn is_local_balancer(service: &Service) -> bool {
    let spec = service.spec.as_ref();
    spec.is_some_and(|spec| uses_built_in_balancer(spec) && spec.external_traffic_policy == LOCAL)
}

#[cfg(test)]
mod tests;
