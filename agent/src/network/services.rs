//! Computes the nftables elements that implement Services on this node, and their changes. Pure.
//!
//! A frontend is an address, a protocol and a port. Its endpoints are numbered from 0. A new connection draws a random number below the
//! next power of two, and draws again if no endpoint has that number. A change of a few endpoints therefore changes a few elements
//! and no rule. `rules` generates the rules, and `reconciler` writes rules and elements.

mod chain;
mod element;
mod keeper;
mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use ipnet::Ipv4Net;
use rpc::v1::{Endpoint, ServiceView};

use super::front::{EVERY, Flow, Front};
use super::{NetworkConfig, Protocol};

pub use keeper::keep;
pub(crate) use keeper::run;

use element::{Element, NEAR, NEAR_MAX, Part, Value};
use rules::SharedChain;

/// Services by their keys.
type Views = OrdMap<String, Arc<ServiceView>>;

/// Maximum number of endpoints of one frontend; further endpoints receive no traffic. Higher numbers are reserved for this node's endpoints.
const ENDPOINTS_MAX: usize = NEAR as usize;

/// The changed elements of one frontend. They must be written in one transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Change {
    front: Front,
    /// To be deleted, before the new ones are added.
    gone: Vec<Element>,
    new: Vec<(Element, Value)>,
    /// The frontend has session affinity, or had it before this change.
    is_sticky: bool,
}

impl Change {
    /// Whether existing clients may be using a removed endpoint, or may have bypassed this frontend.
    fn moves_clients(&self) -> bool {
        let is_new = |part| self.new.iter().any(|(element, _)| element.part == part);
        let is_gone = |part| self.gone.iter().any(|element| element.part == part);
        let loses = |element: &Element| matches!(element.part, Part::Endpoint(_) | Part::Sticky);
        is_new(Part::Frontend) && !is_gone(Part::Frontend)
            || is_new(Part::Outside) && !is_gone(Part::Outside)
            || is_new(Part::Silent)
            || self.gone.iter().any(loses)
    }
}

/// The desired Services and the kernel's copy of them.
#[derive(Debug)]
struct Table {
    /// This node's name and address.
    node: String,
    address: Ipv4Addr,
    /// Addresses of all pods.
    pods: Ipv4Net,
    views: Views,
    /// By `Zone/NODE`.
    zones: Arc<BTreeMap<String, String>>,
    /// The frontends that each Service claims. The first claim wins if two Services have the same external address.
    claims: BTreeSet<(Front, String)>,
    /// Frontends whose elements may differ from the desired ones.
    due: BTreeSet<Front>,
    /// The elements as last written or read, by frontend, so that a change needs one lookup.
    kernel: BTreeMap<Front, BTreeMap<Element, Value>>,
    /// The number of Services that need each chain.
    chain_users: BTreeMap<SharedChain, usize>,
    /// Chains that gained their first user or lost their last one since they were last written.
    chains_due: BTreeSet<SharedChain>,
}

impl Table {
    fn new(node: &str, config: &NetworkConfig) -> Self {
        Self {
            node: node.to_owned(),
            address: config.node_address,
            pods: config.cluster,
            views: Views::new(),
            zones: Arc::default(),
            claims: BTreeSet::new(),
            due: BTreeSet::new(),
            kernel: BTreeMap::new(),
            chain_users: BTreeMap::new(),
            chains_due: BTreeSet::new(),
        }
    }

    /// Replaces the record of the kernel's elements with the elements that were read.
    fn found(&mut self, kernel: BTreeMap<Element, Value>) {
        self.kernel.clear();
        for (element, value) in kernel {
            self.kernel
                .entry(element.front)
                .or_default()
                .insert(element, value);
        }
        self.due.extend(self.kernel.keys());
        self.due.extend(self.claims.iter().map(|(front, _)| *front));
    }

    /// Updates the zones of the nodes.
    fn place(&mut self, zones: &Arc<BTreeMap<String, String>>) {
        if self.zones == *zones {
            return;
        }
        self.zones.clone_from(zones);
        let choosy = self.views.values().filter(|view| view.prefers_zone);
        let fronts = choosy.flat_map(|view| fronts(view, self.address));
        self.due.extend(fronts.map(|(front, _)| front));
    }

    /// Returns a node's zone, if it has one.
    fn zone(&self, node: &str) -> Option<&String> {
        self.zones.get(&format!("Zone/{node}"))
    }

    /// Updates the desired Services.
    fn want(&mut self, views: &Views) {
        let before = std::mem::replace(&mut self.views, views.clone());
        for change in before.diff(views) {
            let (key, old, new) = match change {
                DiffItem::Add(key, new) => (key, None, Some(new)),
                DiffItem::Update { old, new } => (new.0, Some(old.1), Some(new.1)),
                DiffItem::Remove(key, old) => (key, Some(old), None),
            };
            let [was, is] = [old, new].map(|side| {
                let all = side.into_iter().flat_map(|view| fronts(view, self.address));
                all.map(|(front, _)| front).collect::<Vec<_>>()
            });
            // Usually only the endpoints change.
            if was != is {
                for front in &was {
                    self.claims.remove(&(*front, key.clone()));
                }
                self.claims.extend(is.iter().map(|front| (*front, key.clone())));
            }
            self.due.extend(was.into_iter().chain(is));
            self.count_chain_users(old.map(Arc::as_ref), new.map(Arc::as_ref));
        }
    }

    fn count_chain_users(&mut self, old: Option<&ServiceView>, new: Option<&ServiceView>) {
        for chain in new.into_iter().flat_map(shared_chains) {
            let users = self.chain_users.entry(chain.clone()).or_default();
            *users += 1;
            if *users == 1 {
                self.chains_due.insert(chain);
            }
        }
        for chain in old.into_iter().flat_map(shared_chains) {
            match self.chain_users.get_mut(&chain) {
                Some(users) if *users > 1 => *users -= 1,
                _ => {
                    self.chain_users.remove(&chain);
                    self.chains_due.insert(chain);
                }
            }
        }
    }

    /// Returns the pending changes and records them as written. After a failed write the caller must call `found`.
    fn changes(&mut self) -> Vec<Change> {
        let due = std::mem::take(&mut self.due);
        due.into_iter().filter_map(|front| self.change(front)).collect()
    }

    fn change(&mut self, front: Front) -> Option<Change> {
        let endpoints = self.endpoints(front);
        let kernel = self.kernel.entry(front).or_default();
        let before = std::mem::take(kernel);
        if let Some(endpoints) = endpoints {
            endpoints.elements(&before, |part, value| {
                kernel.insert(Element { front, part }, value);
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
        let part = Part::Sticky;
        let sticky = Element { front, part };
        let is_sticky = before.contains_key(&sticky) || kernel.contains_key(&sticky);
        if kernel.is_empty() {
            self.kernel.remove(&front);
        }
        (!gone.is_empty() || !new.is_empty()).then_some(Change {
            front,
            gone,
            new,
            is_sticky,
        })
    }

    /// Returns the endpoints of a frontend, or `None` if no Service claims it.
    fn endpoints(&self, front: Front) -> Option<Endpoints> {
        let (_, key) = self
            .claims
            .range((front, String::new())..)
            .next()
            .filter(|claim| claim.0 == front)?;
        let view = self.views.get(key)?;
        let (_, place) = fronts(view, self.address).find(|(other, _)| *other == front)?;
        Some(Endpoints::new(view, place, self))
    }

    /// Returns all claimed frontends.
    fn fronts(&self) -> impl Iterator<Item = Front> {
        self.claims.iter().map(|(front, _)| *front)
    }

    /// Whether a flow to a frontend goes to an address that is not one of the frontend's endpoints.
    fn is_stale(&self, flow: &Flow) -> bool {
        match self.endpoints_of(flow) {
            Some(endpoints) => {
                let is_inside = self.pods.contains(&flow.client) || flow.client == self.address;
                !endpoints.of_client(is_inside).contains(&flow.endpoint)
            }
            // The flow may be unrelated to Services.
            None => !flow.is_led_nowhere(),
        }
    }

    /// Whether a client's affinity to its endpoint is still valid.
    fn stays(&self, choice: &Flow) -> bool {
        let endpoints = self.endpoints_of(choice);
        endpoints.is_some_and(|endpoints| endpoints.affinity_seconds > 0) && !self.is_stale(choice)
    }

    fn endpoints_of(&self, flow: &Flow) -> Option<Endpoints> {
        flow.find(self.address, |front| self.endpoints(front))
    }
}

/// The endpoints of one frontend.
#[derive(Debug)]
struct Endpoints {
    all: BTreeSet<SocketAddrV4>,
    /// The endpoints for external traffic, with `externalTrafficPolicy: Local`.
    near: Option<BTreeSet<SocketAddrV4>>,
    /// The session affinity timeout; 0 without affinity.
    affinity_seconds: u32,
    /// Some endpoints are outside the pod network.
    abroad: bool,
    /// The hash of `loadBalancerSourceRanges`, if they apply.
    guard: Option<u64>,
}

/// The Service port and the kind of address of a frontend.
#[derive(Clone, Copy, Debug)]
struct Place {
    port: usize,
    at: At,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum At {
    /// The cluster IP.
    Service,
    /// The node's address, with the Service's port.
    Node,
    /// An external IP, or a node port on every address of the node.
    Outside,
}

impl Endpoints {
    fn new(view: &ServiceView, place: Place, table: &Table) -> Self {
        let serves = |endpoint: &Endpoint| {
            let port = u16::try_from(*endpoint.ports.get(place.port)?)
                .ok()
                .filter(|port| *port > 0)?;
            Some(SocketAddrV4::new(endpoint.address.parse().ok()?, port))
        };
        let near = || -> BTreeSet<SocketAddrV4> {
            let near = view
                .endpoints
                .iter()
                .filter(|endpoint| endpoint.node == table.node);
            near.filter_map(serves).take(NEAR_MAX as usize).collect()
        };
        let is_inside = place.at == At::Service;
        let all = match is_inside && view.internal_local {
            true => near(),
            false => {
                let all = preferred(view, table, |endpoint| serves(endpoint).is_some());
                all.into_iter().filter_map(serves).take(ENDPOINTS_MAX).collect()
            }
        };
        Self {
            near: (!is_inside && view.external_local).then(near),
            guard: guard(view)
                .filter(|_| place.at == At::Node)
                .map(|(guard, _)| guard),
            affinity_seconds: view.affinity_seconds,
            abroad: all.iter().any(|endpoint| !table.pods.contains(endpoint.ip())),
            all,
        }
    }

    fn of_client(&self, is_inside: bool) -> &BTreeSet<SocketAddrV4> {
        self.near.as_ref().filter(|_| !is_inside).unwrap_or(&self.all)
    }

    /// Passes all desired elements to `put`. `before` holds the current elements.
    fn elements(&self, before: &BTreeMap<Element, Value>, mut put: impl FnMut(Part, Value)) {
        if self.all.is_empty() {
            return put(Part::Refused, Value::Present);
        }
        let size = |endpoints: &BTreeSet<SocketAddrV4>| endpoints.len().next_power_of_two() as u32;
        put(Part::Frontend, Value::Present);
        put(Part::Size(size(&self.all)), Value::Present);
        for (first, endpoints) in [(0, &self.all)]
            .into_iter()
            .chain(self.near.iter().map(|near| (NEAR, near)))
        {
            for (number, endpoint) in (first..).zip(numbered(before, first, endpoints)) {
                put(Part::Endpoint(number), Value::To(endpoint));
            }
        }
        match &self.near {
            Some(near) if near.is_empty() => put(Part::Silent, Value::Present),
            Some(near) => put(Part::Outside, Value::Among(size(near))),
            None => {}
        }
        if self.affinity_seconds > 0 {
            put(Part::Sticky, Value::Learn(self.affinity_seconds));
        }
        if self.abroad {
            put(Part::Abroad, Value::Present);
        }
        if let Some(guard) = self.guard {
            put(Part::Guarded, Value::Guard(guard));
        }
    }
}

/// Returns the endpoints for this node's clients, according to `trafficDistribution`.
fn preferred<'a>(
    view: &'a ServiceView,
    table: &Table,
    serves: impl Fn(&Endpoint) -> bool,
) -> Vec<&'a Endpoint> {
    let all = view.endpoints.iter().filter(|endpoint| !endpoint.near_only);
    let all: Vec<&Endpoint> = all.filter(|endpoint| serves(endpoint)).collect();
    let some = |is_near: &dyn Fn(&str) -> bool| {
        let near = all.iter().copied().filter(|endpoint| is_near(&endpoint.node));
        Some(near.collect::<Vec<_>>()).filter(|near| !near.is_empty())
    };
    let own = || some(&|node| node == table.node);
    let zone = table.zone(&table.node).filter(|_| view.prefers_zone);
    let beside = || zone.and_then(|zone| some(&|node| table.zone(node) == Some(zone)));
    let near = view.prefers_node.then(own).flatten();
    near.or_else(beside).unwrap_or(all)
}

/// Returns the chains that a Service needs besides the fixed ones.
fn shared_chains(view: &ServiceView) -> impl Iterator<Item = SharedChain> {
    let affinity = (view.affinity_seconds > 0).then_some(SharedChain::Affinity(view.affinity_seconds));
    let ranges = guard(view).map(|(hash, ranges)| SharedChain::SourceRanges(hash, ranges));
    affinity.into_iter().chain(ranges)
}

/// Returns a Service's source ranges and their hash, or `None` if it admits all clients.
fn guard(view: &ServiceView) -> Option<(u64, Vec<Ipv4Net>)> {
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
fn numbered(
    before: &BTreeMap<Element, Value>,
    first: u32,
    endpoints: &BTreeSet<SocketAddrV4>,
) -> Vec<SocketAddrV4> {
    let sorted: Vec<SocketAddrV4> = endpoints.iter().copied().collect();
    let mut others: Vec<_> = sorted.iter().copied().map(Some).collect();
    let mut places = vec![None; endpoints.len()];
    for (element, value) in before {
        if let (Part::Endpoint(number), Value::To(endpoint)) = (element.part, value)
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
fn fronts(view: &ServiceView, node: Ipv4Addr) -> impl Iterator<Item = (Front, Place)> {
    // Headless and ExternalName Services have no cluster IP.
    let inside = view.cluster_ip.parse().ok().map(|address| (address, At::Service));
    let outside = view
        .external_i_ps
        .iter()
        .filter_map(|address| address.parse().ok());
    let outside = outside.map(|address| (address, At::Outside));
    let outside = outside.chain(view.at_nodes.then_some((node, At::Node)));
    let addresses = inside
        .into_iter()
        .chain(outside)
        .filter(|(address, _)| *address != EVERY);
    let addresses: Vec<(Ipv4Addr, At)> = addresses.collect();
    let ports = view.ports.iter().enumerate();
    ports.flat_map(move |(index, port)| {
        let front = |address, number: u32| {
            Some(Front {
                address,
                protocol: Protocol::of_name(&port.protocol)?,
                port: u16::try_from(number).ok().filter(|number| *number > 0)?,
            })
        };
        let place = |at| Place { port: index, at };
        let own = addresses
            .iter()
            .filter_map(|(address, at)| Some((front(*address, port.port)?, place(*at))));
        let everywhere = front(EVERY, port.node_port).map(|front| (front, place(At::Outside)));
        own.chain(everywhere).collect::<Vec<_>>()
    })
}

#[cfg(test)]
#[path = "services_test.rs"]
mod tests;
