//! Computes the nftables elements that implement Services on this node, and their changes. Pure.
//!
//! A frontend is an address, a protocol and a port. Its endpoints are numbered from 0. A new connection draws a random number below the
//! next power of two, and draws again if no endpoint has that number. A change of a few endpoints therefore changes a few elements
//! and no rule. `rules` generates the rules, and `reconciler` writes rules and elements.

mod chain;
mod element;
mod reconciler;
mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use ipnet::Ipv4Net;
use model::kinds::service::routing::zones_are_balanced;
use rpc::v1::{Endpoint, ServiceView};

use super::frontend::{ANY_ADDRESS, Flow, Frontend};
use super::{NetworkConfig, Protocol, load_balancer};

pub use reconciler::reconcile_services;
pub(crate) use reconciler::run;

use element::{Element, ElementKind, LOCAL_ENDPOINTS_MAX, LOCAL_OFFSET, Value};
use rules::SharedChain;

/// Services by their keys.
type Views = OrdMap<String, Arc<ServiceView>>;

/// Maximum number of endpoints of one frontend; further endpoints receive no traffic. Higher numbers are reserved for this node's endpoints.
const ENDPOINTS_MAX: usize = LOCAL_OFFSET as usize;

/// The changed elements of one frontend. They must be written in one transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
struct FrontendChange {
    frontend: Frontend,
    /// The elements to delete. They are deleted before the new ones are added.
    deleted: Vec<Element>,
    added: Vec<(Element, Value)>,
    /// The frontend has session affinity, or had it before this change.
    has_affinity: bool,
}

impl FrontendChange {
    /// Whether existing clients may be using a removed endpoint, or may have bypassed this frontend.
    fn invalidates_flows(&self) -> bool {
        let is_new = |part| self.added.iter().any(|(element, _)| element.kind == part);
        let is_gone = |part| self.deleted.iter().any(|element| element.kind == part);
        let loses =
            |element: &Element| matches!(element.kind, ElementKind::Endpoint(_) | ElementKind::Affinity);
        is_new(ElementKind::HasEndpoints) && !is_gone(ElementKind::HasEndpoints)
            || is_new(ElementKind::ExternalLocal) && !is_gone(ElementKind::ExternalLocal)
            || is_new(ElementKind::DropExternal)
            || self.deleted.iter().any(loses)
    }
}

/// The desired Services and the kernel's copy of them.
#[derive(Debug)]
struct ServicePlanner {
    /// This node's name and local address.
    node: String,
    address: Ipv4Addr,
    /// The address by which other nodes reach this node. It differs from `address` behind NAT.
    public_address: Ipv4Addr,
    /// Addresses of all pods.
    pods: Ipv4Net,
    views: Views,
    /// The zone of each node, by the item key `Zone/NODE`.
    zones: Arc<BTreeMap<String, String>>,
    /// The frontends that each Service claims. The first claim wins if two Services have the same external address.
    claims: BTreeSet<(Frontend, String)>,
    /// Frontends whose elements may differ from the desired ones.
    dirty: BTreeSet<Frontend>,
    /// The elements as last written or read, by frontend, so that a change needs one lookup.
    kernel: BTreeMap<Frontend, BTreeMap<Element, Value>>,
    /// The number of Services that need each chain.
    chain_users: BTreeMap<SharedChain, usize>,
    /// Chains that gained their first user or lost their last one since they were last written.
    dirty_chains: BTreeSet<SharedChain>,
}

impl ServicePlanner {
    fn new(node: &str, config: &NetworkConfig) -> Self {
        Self {
            node: node.to_owned(),
            address: config.local_address(),
            public_address: config.node_address,
            pods: config.cluster,
            views: Views::new(),
            zones: Arc::default(),
            claims: BTreeSet::new(),
            dirty: BTreeSet::new(),
            kernel: BTreeMap::new(),
            chain_users: BTreeMap::new(),
            dirty_chains: BTreeSet::new(),
        }
    }

    /// Replaces the record of the kernel's elements with the elements that were read.
    fn set_observed(&mut self, kernel: BTreeMap<Element, Value>) {
        self.kernel.clear();
        for (element, value) in kernel {
            self.kernel
                .entry(element.frontend)
                .or_default()
                .insert(element, value);
        }
        self.dirty.extend(self.kernel.keys());
        self.dirty
            .extend(self.claims.iter().map(|(frontend, _)| *frontend));
    }

    /// Updates the zones of the nodes.
    fn set_zones(&mut self, zones: &Arc<BTreeMap<String, String>>) {
        if self.zones == *zones {
            return;
        }
        self.zones.clone_from(zones);
        let zone_aware = self
            .views
            .values()
            .filter(|view| view.prefers_zone || view.prefers_balanced_zone);
        let fronts = zone_aware.flat_map(|view| service_frontends(view, self.address));
        self.dirty.extend(fronts.map(|(frontend, _)| frontend));
    }

    /// Returns a node's zone, if it has one.
    fn zone(&self, node: &str) -> Option<&String> {
        self.zones.get(&format!("Zone/{node}"))
    }

    /// Updates the desired Services.
    fn set_services(&mut self, views: &Views) {
        let before = std::mem::replace(&mut self.views, views.clone());
        for change in before.diff(views) {
            let (key, old, new) = match change {
                DiffItem::Add(key, new) => (key, None, Some(new)),
                DiffItem::Update { old, new } => (new.0, Some(old.1), Some(new.1)),
                DiffItem::Remove(key, old) => (key, Some(old), None),
            };
            let [was, is] = [old, new].map(|side| {
                let all = side
                    .into_iter()
                    .flat_map(|view| service_frontends(view, self.address));
                all.map(|(frontend, _)| frontend).collect::<Vec<_>>()
            });
            // Usually only the endpoints change.
            if was != is {
                for frontend in &was {
                    self.claims.remove(&(*frontend, key.clone()));
                }
                self.claims
                    .extend(is.iter().map(|frontend| (*frontend, key.clone())));
            }
            self.dirty.extend(was.into_iter().chain(is));
            self.count_chain_users(old.map(Arc::as_ref), new.map(Arc::as_ref));
        }
    }

    fn count_chain_users(&mut self, old: Option<&ServiceView>, new: Option<&ServiceView>) {
        for chain in new.into_iter().flat_map(shared_chains) {
            let users = self.chain_users.entry(chain.clone()).or_default();
            *users += 1;
            if *users == 1 {
                self.dirty_chains.insert(chain);
            }
        }
        for chain in old.into_iter().flat_map(shared_chains) {
            match self.chain_users.get_mut(&chain) {
                Some(users) if *users > 1 => *users -= 1,
                _ => {
                    self.chain_users.remove(&chain);
                    self.dirty_chains.insert(chain);
                }
            }
        }
    }

    /// Returns the pending changes and records them as written. After a failed write the caller must call `set_observed`.
    fn take_changes(&mut self) -> Vec<FrontendChange> {
        let due = std::mem::take(&mut self.dirty);
        due.into_iter()
            .filter_map(|frontend| self.diff_frontend(frontend))
            .collect()
    }

    fn diff_frontend(&mut self, front: Frontend) -> Option<FrontendChange> {
        let endpoints = self.endpoints(front);
        let kernel = self.kernel.entry(front).or_default();
        let before = std::mem::take(kernel);
        if let Some(endpoints) = endpoints {
            endpoints.elements(&before, |part, value| {
                kernel.insert(
                    Element {
                        frontend: front,
                        kind: part,
                    },
                    value,
                );
            });
        }
        let gone = before
            .iter()
            .filter(|(element, value)| kernel.get(element) != Some(value));
        let gone: Vec<Element> = gone.map(|(element, _)| *element).collect();
        let new = kernel
            .iter()
            .filter(|(element, value)| before.get(element) != Some(value));
        let new: Vec<(Element, Value)> = new.map(|(element, value)| (*element, *value)).collect();
        let part = ElementKind::Affinity;
        let sticky = Element {
            frontend: front,
            kind: part,
        };
        let is_sticky = before.contains_key(&sticky) || kernel.contains_key(&sticky);
        if kernel.is_empty() {
            self.kernel.remove(&front);
        }
        (!gone.is_empty() || !new.is_empty()).then_some(FrontendChange {
            frontend: front,
            deleted: gone,
            added: new,
            has_affinity: is_sticky,
        })
    }

    /// Returns the endpoints of a frontend, or `None` if no Service claims it.
    fn endpoints(&self, frontend: Frontend) -> Option<Endpoints> {
        let claims = self.claims.range((frontend, String::new())..);
        let claimants = claims
            .take_while(|claim| claim.0 == frontend)
            .filter_map(|(_, key)| {
                let view = self.views.get(key)?;
                let (_, place) =
                    service_frontends(view, self.address).find(|(other, _)| *other == frontend)?;
                Some((view, place))
            });
        // Any Service can list an external IP, so it must not displace the Service to which that address was allocated.
        let (view, place) = claimants.min_by_key(|(_, place)| place.address_kind == AddressKind::External)?;
        Some(Endpoints::new(view, place, self))
    }

    /// Returns all claimed frontends.
    fn frontends(&self) -> impl Iterator<Item = Frontend> {
        self.claims.iter().map(|(frontend, _)| *frontend)
    }

    /// Whether a flow to a frontend goes to an address that is not one of the frontend's endpoints.
    fn is_stale(&self, flow: &Flow) -> bool {
        match self.endpoints_for_flow(flow) {
            Some(endpoints) => {
                let is_inside = self.pods.contains(&flow.client) || flow.client == self.address;
                !endpoints.for_client(is_inside).contains(&flow.endpoint)
            }
            // No Service has this frontend. A translated flow is stale, but an untranslated one may be unrelated to Services.
            None => !flow.is_untranslated(),
        }
    }

    /// Whether a client's affinity to its endpoint is still valid.
    fn is_affinity_valid(&self, affinity: &Flow) -> bool {
        let endpoints = self.endpoints_for_flow(affinity);
        endpoints.is_some_and(|endpoints| endpoints.affinity_seconds > 0) && !self.is_stale(affinity)
    }

    fn endpoints_for_flow(&self, flow: &Flow) -> Option<Endpoints> {
        flow.lookup_frontend(self.address, |frontend| self.endpoints(frontend))
    }
}

/// The endpoints of one frontend.
#[derive(Debug)]
struct Endpoints {
    all: BTreeSet<SocketAddrV4>,
    /// The endpoints for external traffic, with `externalTrafficPolicy: Local`.
    local: Option<BTreeSet<SocketAddrV4>>,
    /// The session affinity timeout; 0 without affinity.
    affinity_seconds: u32,
    /// Some endpoints are outside the pod network.
    has_external: bool,
    /// The hash of `loadBalancerSourceRanges`, if they apply.
    source_ranges_hash: Option<u64>,
}

/// The Service port and the kind of address of a frontend.
#[derive(Clone, Copy, Debug)]
struct FrontendOrigin {
    port: usize,
    address_kind: AddressKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AddressKind {
    /// The cluster IP.
    ClusterIp,
    /// The Service's pool address or the node's address, with the Service's port.
    LoadBalancer,
    /// An external IP, or a node port on every address of the node.
    External,
}

impl Endpoints {
    fn new(view: &ServiceView, place: FrontendOrigin, table: &ServicePlanner) -> Self {
        let serves = |endpoint: &Endpoint| {
            let port = u16::try_from(*endpoint.ports.get(place.port)?)
                .ok()
                .filter(|port| *port > 0)?;
            let address: Ipv4Addr = endpoint.address.parse().ok()?;
            // A `hostNetwork` pod has the public address, and not every NAT gateway sends packets back to their sender.
            let is_own = address == table.public_address && endpoint.node == table.node;
            Some(SocketAddrV4::new(
                if is_own { table.address } else { address },
                port,
            ))
        };
        let near = || -> BTreeSet<SocketAddrV4> {
            let near = view
                .endpoints
                .iter()
                .filter(|endpoint| endpoint.node == table.node);
            near.filter_map(serves)
                .take(LOCAL_ENDPOINTS_MAX as usize)
                .collect()
        };
        let is_inside = place.address_kind == AddressKind::ClusterIp;
        let all = match is_inside && view.internal_local {
            true => near(),
            false => {
                let all = preferred_endpoints(view, table, |endpoint| serves(endpoint).is_some());
                all.into_iter().filter_map(serves).take(ENDPOINTS_MAX).collect()
            }
        };
        Self {
            local: (!is_inside && view.external_local).then(near),
            source_ranges_hash: source_ranges(view)
                .filter(|_| place.address_kind == AddressKind::LoadBalancer)
                .map(|(guard, _)| guard),
            affinity_seconds: view.affinity_seconds,
            has_external: all.iter().any(|endpoint| !table.pods.contains(endpoint.ip())),
            all,
        }
    }

    fn for_client(&self, is_inside: bool) -> &BTreeSet<SocketAddrV4> {
        self.local.as_ref().filter(|_| !is_inside).unwrap_or(&self.all)
    }

    /// Passes all desired elements to `put`. `before` holds the current elements.
    fn elements(&self, before: &BTreeMap<Element, Value>, mut put: impl FnMut(ElementKind, Value)) {
        if self.all.is_empty() {
            return put(ElementKind::Reject, Value::Present);
        }
        let size = |endpoints: &BTreeSet<SocketAddrV4>| endpoints.len().next_power_of_two() as u32;
        put(ElementKind::HasEndpoints, Value::Present);
        put(ElementKind::Size(size(&self.all)), Value::Present);
        for (first, endpoints) in [(0, &self.all)]
            .into_iter()
            .chain(self.local.iter().map(|near| (LOCAL_OFFSET, near)))
        {
            for (number, endpoint) in (first..).zip(assign_numbers(before, first, endpoints)) {
                put(ElementKind::Endpoint(number), Value::Endpoint(endpoint));
            }
        }
        match &self.local {
            Some(near) if near.is_empty() => put(ElementKind::DropExternal, Value::Present),
            Some(near) => put(ElementKind::ExternalLocal, Value::ChooseAmong(size(near))),
            None => {}
        }
        if self.affinity_seconds > 0 {
            put(
                ElementKind::Affinity,
                Value::AffinitySeconds(self.affinity_seconds),
            );
        }
        if self.has_external {
            put(ElementKind::Masquerade, Value::Present);
        }
        if let Some(guard) = self.source_ranges_hash {
            put(ElementKind::SourceRanges, Value::SourceRangesHash(guard));
        }
    }
}

/// Returns the endpoints for this node's clients, according to `trafficDistribution` or the topology mode.
fn preferred_endpoints<'a>(
    view: &'a ServiceView,
    table: &ServicePlanner,
    serves: impl Fn(&Endpoint) -> bool,
) -> Vec<&'a Endpoint> {
    let all = view.endpoints.iter().filter(|endpoint| !endpoint.near_only);
    let all: Vec<&Endpoint> = all.filter(|endpoint| serves(endpoint)).collect();
    let some = |is_near: &dyn Fn(&str) -> bool| {
        let near = all.iter().copied().filter(|endpoint| is_near(&endpoint.node));
        Some(near.collect::<Vec<_>>()).filter(|near| !near.is_empty())
    };
    let own = || some(&|node| node == table.node);
    let zones = all
        .iter()
        .map(|endpoint| table.zone(&endpoint.node).map_or("", String::as_str));
    let is_balanced =
        view.prefers_balanced_zone && zones_are_balanced(table.zones.values().map(String::as_str), zones);
    let zone = table
        .zone(&table.node)
        .filter(|_| view.prefers_zone || is_balanced);
    let beside = || zone.and_then(|zone| some(&|node| table.zone(node) == Some(zone)));
    let near = view.prefers_node.then(own).flatten();
    near.or_else(beside).unwrap_or(all)
}

/// Returns the chains that a Service needs besides the fixed ones.
fn shared_chains(view: &ServiceView) -> impl Iterator<Item = SharedChain> {
    let affinity = (view.affinity_seconds > 0).then_some(SharedChain::Affinity(view.affinity_seconds));
    let ranges = source_ranges(view).map(|(hash, ranges)| SharedChain::SourceRanges(hash, ranges));
    affinity.into_iter().chain(ranges)
}

/// Returns a Service's source ranges and their hash, or `None` if it admits all clients.
fn source_ranges(view: &ServiceView) -> Option<(u64, Vec<Ipv4Net>)> {
    if view.source_ranges.is_empty() {
        return None;
    }
    let ranges = view.source_ranges.iter().filter_map(|range| range.parse().ok());
    let ranges: Vec<Ipv4Net> = ranges.map(|range: Ipv4Net| range.trunc()).collect();
    // The kernel refuses overlapping ranges.
    let ranges = Ipv4Net::aggregate(&ranges);
    let mut hasher = DefaultHasher::new();
    ranges.hash(&mut hasher);
    Some((hasher.finish(), ranges))
}

/// Orders endpoints by their numbers, which start at `first`. Endpoints keep their current numbers where possible.
fn assign_numbers(
    before: &BTreeMap<Element, Value>,
    first: u32,
    endpoints: &BTreeSet<SocketAddrV4>,
) -> Vec<SocketAddrV4> {
    let sorted: Vec<SocketAddrV4> = endpoints.iter().copied().collect();
    let mut others: Vec<_> = sorted.iter().copied().map(Some).collect();
    let mut places = vec![None; endpoints.len()];
    for (element, value) in before {
        if let (ElementKind::Endpoint(number), Value::Endpoint(endpoint)) = (element.kind, value)
            && let Some(place) = number.checked_sub(first)
            && let Some(place) = places.get_mut(place as usize)
            && let Ok(found) = sorted.binary_search(endpoint)
        {
            *place = others[found].take();
        }
    }
    let mut others = others.into_iter().flatten();
    places
        .into_iter()
        .filter_map(|place| place.or_else(|| others.next()))
        .collect()
}

/// Returns the frontends of a Service on the node with this address.
fn service_frontends(view: &ServiceView, node: Ipv4Addr) -> impl Iterator<Item = (Frontend, FrontendOrigin)> {
    // Headless and ExternalName Services have no cluster IP.
    let inside = view
        .cluster_ip
        .parse()
        .ok()
        .map(|address| (address, AddressKind::ClusterIp));
    let outside = view
        .external_i_ps
        .iter()
        .filter_map(|address| address.parse().ok());
    let outside = outside.map(|address| (address, AddressKind::External));
    let balancer = load_balancer::verified_address(view).or(view.at_nodes.then_some(node));
    // The pool address comes first, so that its source ranges also apply if `externalIPs` repeats it.
    let outside = balancer
        .map(|address| (address, AddressKind::LoadBalancer))
        .into_iter()
        .chain(outside);
    let addresses = inside
        .into_iter()
        .chain(outside)
        .filter(|(address, _)| *address != ANY_ADDRESS);
    let addresses: Vec<(Ipv4Addr, AddressKind)> = addresses.collect();
    let ports = view.ports.iter().enumerate().filter(|_| !view.other_proxy);
    ports.flat_map(move |(index, port)| {
        let frontend = |address, number: u32| {
            Some(Frontend {
                address,
                protocol: Protocol::from_name(&port.protocol)?,
                port: u16::try_from(number).ok().filter(|number| *number > 0)?,
            })
        };
        let place = |at| FrontendOrigin {
            port: index,
            address_kind: at,
        };
        let own = addresses
            .iter()
            .filter_map(|(address, at)| Some((frontend(*address, port.port)?, place(*at))));
        let everywhere =
            frontend(ANY_ADDRESS, port.node_port).map(|frontend| (frontend, place(AddressKind::External)));
        own.chain(everywhere).collect::<Vec<_>>()
    })
}

#[cfg(test)]
mod tests;
