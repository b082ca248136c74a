//! Allocates the addresses and ports of Services, and indexes which Services select a pod.
//!
//! Admission chooses cluster IPs and node ports before it proposes a write. Apply rejects a value that was taken meanwhile, and admission
//! then chooses again. The lower part of each range is reserved for explicit requests (KEP-3070, KEP-3668), and is allocated dynamically
//! only when the rest is exhausted.

mod entrance;
mod holders;
pub mod written;

use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use imbl::{OrdMap, OrdSet};
use model::kinds::service::{
    EXTERNAL_NAME, HEADLESS, LOAD_BALANCER, LOCAL, NODE_PORTS, has_address, has_node_ports,
};
use model::{Kind, object};
use proto::state::v1::ClusterSettings;
use proto::v1::{ObjectMeta, Service, ServicePort, ServiceSpec};

use crate::cidr;
use crate::key::ObjectKey;
use crate::quantity::HostPort;
use crate::record::Record;
use crate::store::State;
use crate::view::endpoints::service;
use crate::view::selectors::Selectors;
use holders::{Holders, is_outward};
use written::Written;

/// The Service through which pods reach the API, as in Kubernetes.
pub const KUBERNETES: &str = "kubernetes";
/// The offsets of the `kubernetes` Service and of the nodes' DNS in the Service CIDR.
const PLACE_OF_KUBERNETES: u32 = 1;
const PLACE_OF_DNS: u32 = 10;
/// The longest prefix of the Service CIDR, which leaves 14 addresses.
const PREFIX_MAX: u32 = 28;
/// Administrative ports. A Service that took one on the nodes' addresses would lock administrators out.
const NODES_OWN_PORTS: [(u16, &str); 4] = [(22, "ssh"), (6443, "the API"), (7443, "the API"), (7444, "Raft")];

/// An address or port that only one Service can have.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Claim {
    Address(Ipv4Addr),
    /// A port on every node's address.
    AtNodes(u16, String),
    /// A port at one of `externalIPs`.
    At(Ipv4Addr, u16, String),
}

impl std::fmt::Display for Claim {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Claim::Address(address) => write!(f, "{address}"),
            Claim::AtNodes(port, protocol) => write!(f, "port {port}/{protocol} of the nodes"),
            Claim::At(address, port, protocol) => write!(f, "{address}:{port}/{protocol}"),
        }
    }
}

/// The reason why a Service is rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Taken {
    /// The field.
    pub path: String,
    /// The reason, which names the current holder.
    pub message: String,
}

/// Indices over all Services. A clone shares everything with the original.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Services {
    pub(crate) selectors: Selectors,
    claims: OrdMap<Claim, ObjectKey>,
    holders: Holders,
    written: Written,
    /// LoadBalancer Services with `externalTrafficPolicy: Local`.
    local_balancers: OrdSet<ObjectKey>,
}

impl Services {
    /// Updates the indices after an object was created, changed or removed.
    pub(crate) fn exchange(&mut self, key: &ObjectKey, old: Option<&Record>, new: Option<&Record>) {
        if key.kind == Kind::Service {
            self.change(key, old.and_then(service), new.and_then(service));
        }
        self.holders.exchange(key, old, new);
        self.written.exchange(key, old, new);
    }

    /// Returns a namespace's LoadBalancer Services with `externalTrafficPolicy: Local`.
    pub fn local_balancers<'a>(&'a self, namespace: &'a str) -> impl Iterator<Item = &'a ObjectKey> {
        let first = ObjectKey::new(Kind::Service, namespace, "");
        let rest = self.local_balancers.range(first..);
        rest.take_while(move |key| key.namespace() == namespace)
    }

    fn change(&mut self, key: &ObjectKey, old: Option<&Service>, new: Option<&Service>) {
        match new.is_some_and(is_local_balancer) {
            true => self.local_balancers.insert(key.clone()),
            false => self.local_balancers.remove(key),
        };
        self.selectors.exchange(key, old, new);
        let claimed = |service: Option<&Service>| service.map_or_else(Vec::new, claims);
        for (_, claim) in claimed(old) {
            if self.claims.get(&claim) == Some(key) {
                self.claims.remove(&claim);
            }
        }
        self.claim(key, claimed(new));
    }

    fn claim(&mut self, key: &ObjectKey, claims: Vec<(String, Claim)>) {
        for (_, claim) in claims {
            self.claims.entry(claim).or_insert_with(|| key.clone());
        }
    }

    /// Reserves the values that a Service requests explicitly, so that they are not allocated to others.
    pub fn reserve(&mut self, service: &Service) {
        if let Some(key) = key(service) {
            self.claim(&key, claims(service));
        }
    }

    /// Allocates the values that a Service omits and records them. Returns the conflicts, if any. `seed` selects where the search starts,
    /// so that different members rarely choose the same value.
    pub fn settle(
        &mut self,
        settings: &ClusterSettings,
        service: &mut Service,
        before: Option<&Service>,
        seed: u64,
    ) -> Vec<Taken> {
        if let Err(taken) = self.choose(settings, service, seed) {
            return vec![taken];
        }
        let refusals = self.refusals(settings, service);
        if let Some(key) = key(service).filter(|_| refusals.is_empty()) {
            self.change(&key, before, Some(service));
        }
        refusals
    }

    fn choose(&self, settings: &ClusterSettings, service: &mut Service, seed: u64) -> Result<(), Taken> {
        let Some(spec) = &mut service.spec else {
            return Ok(());
        };
        if has_address(spec) && spec.cluster_ip.is_empty() {
            let found = addresses(settings).and_then(|range| {
                let reserved = (size(&range) / 16).clamp(16, 256);
                let everybodys = [PLACE_OF_KUBERNETES, PLACE_OF_DNS].map(|place| range.start() + place - 1);
                first_free(&range, reserved, seed, |number| {
                    let address = Claim::Address(Ipv4Addr::from(number));
                    !everybodys.contains(&number) && !self.claims.contains_key(&address)
                })
            });
            let Some(number) = found else {
                return Err(taken(
                    "spec.clusterIP",
                    format!("no address of {} is free", settings.service_cidr),
                ));
            };
            spec.cluster_ip = Ipv4Addr::from(number).to_string();
        }
        if has_node_ports(spec) {
            for index in 0..spec.ports.len() {
                if spec.ports[index].node_port != 0 {
                    continue;
                }
                let protocol = spec.ports[index].protocol.clone();
                let of_others = |port: u32| {
                    let port = u16::try_from(port).unwrap_or(0);
                    !self.claims.contains_key(&Claim::AtNodes(port, protocol.clone()))
                        && self.holders.pod(port, &protocol).is_none()
                };
                // A Service's TCP and UDP ports also get different numbers, so that each can be changed separately.
                let own = |port: u32| {
                    spec.ports
                        .iter()
                        .all(|other| u32::try_from(other.node_port) != Ok(port))
                };
                let range = number(*NODE_PORTS.start())..=number(*NODE_PORTS.end());
                let reserved = (size(&range) / 32).clamp(16, 128);
                let found = first_free(&range, reserved, seed, |port| own(port) && of_others(port));
                let Some(port) = found else {
                    let path = format!("spec.ports[{index}].nodePort");
                    return Err(taken(&path, "no node port is free"));
                };
                spec.ports[index].node_port = i32::try_from(port).unwrap_or(0);
            }
        }
        Ok(())
    }

    /// Returns the values of a Service that are taken, reserved or out of range.
    pub fn refusals(&self, settings: &ClusterSettings, service: &Service) -> Vec<Taken> {
        let (Some(key), Some(spec)) = (key(service), &service.spec) else {
            return Vec::new();
        };
        let mut all = Vec::new();
        if key == kubernetes_key() {
            all.push(taken(
                "metadata.name",
                "is reserved for the built-in Service of the API",
            ));
        } else if has_address(spec) {
            all.extend(wrong_address(settings, &spec.cluster_ip));
        }
        for (path, claim) in claims(service) {
            match self.claims.get(&claim) {
                Some(holder) if *holder != key => {
                    let (namespace, name) = (holder.namespace(), holder.name());
                    all.push(taken(
                        &path,
                        format!("{claim} is taken by service {namespace}/{name}"),
                    ));
                }
                _ => all.extend(nodes_own(&path, &claim).or_else(|| self.pods_own(&path, &claim))),
            }
        }
        for (index, text) in spec.external_i_ps.iter().enumerate() {
            if let Some(node) = text.parse().ok().and_then(|address| self.holders.node(address)) {
                let path = format!("spec.externalIPs[{index}]");
                let message = format!(
                    "{text} is the address of node {node}: remove it; with type: LoadBalancer the service is reached there"
                );
                all.push(taken(&path, message));
            }
        }
        all
    }

    fn pods_own(&self, path: &str, claim: &Claim) -> Option<Taken> {
        let Claim::AtNodes(port, protocol) = claim else {
            return None;
        };
        let pod = self.holders.pod(*port, protocol)?;
        let (namespace, name) = (pod.namespace(), pod.name());
        Some(taken(
            path,
            format!("{claim} is taken by pod {namespace}/{name}, which has it as its hostPort"),
        ))
    }

    /// Returns the conflict with a Service that a new pod with these host ports would cause.
    pub fn refuses(&self, ports: &[HostPort]) -> Option<String> {
        ports.iter().filter(|port| is_outward(port)).find_map(|port| {
            let claim = Claim::AtNodes(u16::try_from(port.port).ok()?, port.protocol.clone());
            let holder = self.claims.get(&claim)?;
            let (namespace, name) = (holder.namespace(), holder.name());
            Some(format!(
                "the hostPort {port} is taken by service {namespace}/{name}, which uses it on every node"
            ))
        })
    }
}

fn nodes_own(path: &str, claim: &Claim) -> Option<Taken> {
    let (Claim::AtNodes(port, _) | Claim::At(_, port, _)) = claim else {
        return None;
    };
    let (_, what) = NODES_OWN_PORTS.iter().find(|(own, _)| own == port)?;
    let message =
        format!("{port} is reserved on the nodes for {what}: choose another port, or set type: NodePort");
    Some(taken(path, message))
}

fn wrong_address(settings: &ClusterSettings, text: &str) -> Option<Taken> {
    let path = "spec.clusterIP";
    let Ok(address) = text.parse::<Ipv4Addr>() else {
        return Some(taken(path, "the service has no address"));
    };
    let range = addresses(settings)?;
    if !range.contains(&u32::from(address)) {
        let message = format!("{address} is outside the Service CIDR {}", settings.service_cidr);
        return Some(taken(path, message));
    }
    match u32::from(address) - range.start() + 1 {
        PLACE_OF_DNS => Some(taken(
            path,
            format!("{address} is the DNS of each node: remove it"),
        )),
        PLACE_OF_KUBERNETES => Some(taken(
            path,
            format!("{address} is the address of service default/{KUBERNETES}"),
        )),
        _ => None,
    }
}

fn taken(path: &str, message: impl Into<String>) -> Taken {
    Taken {
        path: path.to_owned(),
        message: message.into(),
    }
}

fn key(service: &Service) -> Option<ObjectKey> {
    let meta = service.metadata.as_ref()?;
    Some(ObjectKey::new(Kind::Service, &meta.namespace, &meta.name))
}

/// Returns a Service's exclusive addresses and ports, each with its field path.
fn claims(service: &Service) -> Vec<(String, Claim)> {
    let Some(spec) = &service.spec else {
        return Vec::new();
    };
    if matches!(spec.cluster_ip.as_str(), HEADLESS) || spec.r#type == EXTERNAL_NAME {
        return Vec::new();
    }
    let mut all = Vec::new();
    if let Ok(address) = spec.cluster_ip.parse() {
        all.push(("spec.clusterIP".to_owned(), Claim::Address(address)));
    }
    for (index, port) in spec.ports.iter().enumerate() {
        all.extend(claims_of_port(spec, index, port));
    }
    all
}

fn claims_of_port(spec: &ServiceSpec, index: usize, port: &ServicePort) -> Vec<(String, Claim)> {
    let path = |field: &str| format!("spec.ports[{index}].{field}");
    let number = |port: i32| u16::try_from(port).unwrap_or(0);
    let mut all = Vec::new();
    if port.node_port != 0 {
        let claim = Claim::AtNodes(number(port.node_port), port.protocol.clone());
        all.push((path("nodePort"), claim));
    }
    if spec.r#type == LOAD_BALANCER {
        all.push((
            path("port"),
            Claim::AtNodes(number(port.port), port.protocol.clone()),
        ));
    }
    for address in spec.external_i_ps.iter().filter_map(|text| text.parse().ok()) {
        all.push((
            path("port"),
            Claim::At(address, number(port.port), port.protocol.clone()),
        ));
    }
    all
}

fn number(port: i32) -> u32 {
    u32::try_from(port).unwrap_or(0)
}

fn size(range: &RangeInclusive<u32>) -> u32 {
    range.end() - range.start() + 1
}

/// Returns the usable Service addresses, without the network and broadcast addresses; `None` if the CIDR is too small.
fn addresses(settings: &ClusterSettings) -> Option<RangeInclusive<u32>> {
    let (base, prefix) = cidr::parse(&settings.service_cidr)?;
    let size = u32::try_from(1_u64 << (32 - prefix)).unwrap_or(u32::MAX);
    (prefix <= PREFIX_MAX).then(|| base + 1..=base + (size - 2))
}

/// Validates the Service CIDR of a new cluster. Existing clusters are not checked.
pub fn check_range(settings: &ClusterSettings) -> Result<(), String> {
    let text = &settings.service_cidr;
    let Some((base, prefix)) = cidr::parse(text) else {
        return Err(format!(
            "the services' range `{text}` is not an IPv4 network such as 10.96.0.0/16"
        ));
    };
    if prefix > PREFIX_MAX {
        return Err(format!(
            "the services' range {text} is too small: the first address is for the API and the tenth for DNS, so it needs /{PREFIX_MAX} \
             or a larger one"
        ));
    }
    if let Some((pods, of_pods)) = cidr::parse(&settings.pod_cidr) {
        // If two networks overlap, the larger contains the smaller.
        let bits = 32 - prefix.min(of_pods);
        if u64::from(base) >> bits == u64::from(pods) >> bits {
            return Err(format!(
                "the services' range {text} overlaps that of pods, {}: choose another one",
                settings.pod_cidr
            ));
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

/// Returns the key that the `kubernetes` Service would have if it were stored.
pub(crate) fn kubernetes_key() -> ObjectKey {
    ObjectKey::new(Kind::Service, model::default::NAMESPACE, KUBERNETES)
}

/// Returns the address of the `kubernetes` Service; `None` if the Service CIDR is too small.
pub fn kubernetes_address(settings: &ClusterSettings) -> Option<Ipv4Addr> {
    addresses(settings).map(|range| Ipv4Addr::from(*range.start()))
}

/// Builds the `kubernetes` Service from the settings; `None` if the Service CIDR is too small. Its endpoints are the members, which are not
/// part of the state.
pub(crate) fn kubernetes(settings: &ClusterSettings) -> Option<Service> {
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
    model::default::object(&mut object);
    object::into(object)
}

impl State {
    /// Returns the Service indices.
    pub fn services(&self) -> &Services {
        &self.indices.services
    }
}

/// Whether a Service is a LoadBalancer with `externalTrafficPolicy: Local`.
pub fn is_local_balancer(service: &Service) -> bool {
    let spec = service.spec.as_ref();
    spec.is_some_and(|spec| spec.r#type == LOAD_BALANCER && spec.external_traffic_policy == LOCAL)
}

#[cfg(test)]
#[path = "services_test.rs"]
mod tests;
