//! What the kernel is to know so that NetworkPolicies hold for this node's pods. Pure.
//!
//! Each pod has its place in two maps, by its address: who may reach it, and whom it may reach. A pod that no policy selects is let
//! through there; others are led to the rules of their policies. Pods with the same policies share a chain, and chains and the sets of
//! addresses that they name are called by their content: so no chain ever changes, and a policy that does makes another one, to which
//! the maps lead from one packet to the next. `rules` has the rules as text, `keeper` writes all of it.
//!
//! The connection is judged and not the packet: by who began it and by whom it has reached, whatever address was asked for. Both
//! directions have the same verdict, also that of a connection that was there before its policy.

mod keeper;
mod nodes;
mod resting;
mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::ptr;
use std::sync::Arc;

use model::selector::Labels;
use proto::v1::{LabelSelector, Pod};
use rpc::v1::{PolicyView, SelectedPods};
use sha2::{Digest, Sha256};

use super::front::Front;
use super::nft::{Data, Verdict};
use super::pod::host_name;
use super::{Peer, Protocol};
use crate::objects::Policies;

pub(super) use keeper::Guard;
pub(crate) use keeper::run;
use rules::{Rules, Uses};

/// What policies ask of a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// Its namespace.
    pub namespace: String,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// Its ports that have names.
    pub ports: Vec<(String, Protocol, u16)>,
}

impl Identity {
    /// As the pod's object has it.
    pub fn of(pod: &Pod) -> Self {
        let meta = pod.metadata.clone().unwrap_or_default();
        let containers = pod.spec.iter().flat_map(model::sidecar::lasting);
        let ports = containers.flat_map(|container| &container.ports);
        let ports = ports.filter(|port| !port.name.is_empty()).filter_map(|port| {
            let number = u16::try_from(port.container_port).ok()?;
            Some((port.name.clone(), Protocol::of_name(&port.protocol)?, number))
        });
        Self {
            namespace: meta.namespace,
            labels: meta.labels,
            ports: ports.collect(),
        }
    }
}

/// A pod of this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tenant {
    /// Its address.
    pub address: Ipv4Addr,
    /// None: nothing was told of it, but that it is there.
    pub identity: Option<Identity>,
}

/// What an element says.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    Address(Ipv4Addr),
    Port(Front),
    /// An address at an interface.
    At(String, Ipv4Addr),
    /// From an address to itself.
    Itself(Ipv4Addr),
}

impl Key {
    /// As the kernel has it: each field filled up to four bytes, a name to sixteen.
    fn bytes(&self) -> Vec<u8> {
        match self {
            Self::Address(address) => address.octets().into(),
            Self::Port(front) => front.key(),
            Self::At(link, address) => {
                let mut key = link.clone().into_bytes();
                key.resize(LINK_BYTES, 0);
                key.extend(address.octets());
                key
            }
            Self::Itself(address) => [address.octets(), address.octets()].concat(),
        }
    }

    /// Reads the address at an interface.
    fn read_at(bytes: &[u8]) -> Option<(String, Ipv4Addr)> {
        let (link, address) = bytes.split_at_checked(LINK_BYTES)?;
        let link = std::str::from_utf8(link).ok()?.trim_end_matches('\0');
        Some((link.to_owned(), Ipv4Addr::from(*address.first_chunk::<4>()?)))
    }
}

/// Bits of a packet's mark that the two tables set: that it was seen by the rules of policies, and that its sender is who it says.
/// `plan::Gate` keeps back what lacks the first, and the rules of policies what lacks the second.
pub(super) const SEEN: u32 = 0x0100_0000;
const OWNED: u32 = 0x0200_0000;

/// IFNAMSIZ (linux/if.h).
const LINK_BYTES: usize = 16;

/// Elements of one set, with what they lead to.
type Elements = BTreeMap<Key, Data>;

/// A set or a map.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Set {
    /// What its elements are, in nft's words.
    kind: &'static str,
    elements: Arc<Elements>,
}

const ADDRESSES: &str = "ipv4_addr";
const PORTS: &str = "ipv4_addr . inet_proto . inet_service";

/// All that is to stand in the kernel besides rules that never change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Wanted {
    sets: BTreeMap<String, Set>,
    /// The rules of chains, by their names.
    chains: BTreeMap<String, String>,
    /// Addresses at interfaces.
    own: Arc<Elements>,
    /// Each pod, from itself to itself: no policy is about that.
    itself: Arc<Elements>,
    /// Who may reach pods, and whom they may reach.
    ingress: Arc<Elements>,
    egress: Arc<Elements>,
}

/// A policy, read once.
#[derive(Debug)]
struct Policy {
    view: Arc<PolicyView>,
    /// None: what it selects can't be read. It holds for all.
    labels: Option<Labels>,
    from: Rules,
    to: Rules,
}

impl Policy {
    fn new(view: Arc<PolicyView>) -> Self {
        let all = LabelSelector::default();
        let selector = view.pod_selector.as_ref().unwrap_or(&all);
        Self {
            labels: Labels::from_selector(selector).ok(),
            from: Rules::new(&view.from, true),
            to: Rules::new(&view.to, false),
            view,
        }
    }

    fn holds_for(&self, identity: &Identity) -> bool {
        let labels = self.labels.as_ref();
        labels.is_none_or(|labels| labels.matches(&identity.labels))
    }
}

/// The pods of this node, and the policies of the cluster.
#[derive(Debug, Default)]
struct Table {
    /// By uid.
    pods: BTreeMap<String, Tenant>,
    /// What an earlier agent has left and nobody has told of: addresses by their interfaces.
    left: BTreeMap<String, Ipv4Addr>,
    told: Arc<Policies>,
    /// By namespace, then by key.
    policies: BTreeMap<String, BTreeMap<String, Policy>>,
    /// Sets of selections that are named, made of what was told.
    selected: BTreeMap<String, (Vec<Arc<SelectedPods>>, Set)>,
    /// The other nodes.
    peers: Vec<Peer>,
    /// Cached sets of node addresses; cleared when `peers` changes.
    node_sets: BTreeMap<String, Set>,
}

impl Table {
    /// Replaces the list of other nodes. Returns whether it changed.
    fn set_peers(&mut self, peers: &[Peer]) -> bool {
        if self.peers == peers {
            return false;
        }
        self.peers = peers.to_vec();
        self.node_sets.clear();
        true
    }

    /// Takes over what is told of policies; whether it is something else.
    fn want(&mut self, told: &Arc<Policies>) -> bool {
        if Arc::ptr_eq(&self.told, told) {
            return false;
        }
        let is_known = |key: &String, view: &Arc<PolicyView>| {
            let before = self.told.by_key.get(key);
            before.is_some_and(|before| Arc::ptr_eq(before, view) || before == view)
        };
        let new: Vec<_> = told
            .by_key
            .iter()
            .filter(|(key, view)| !is_known(key, view))
            .collect();
        for (key, view) in &self.told.by_key {
            if !told.by_key.contains_key(key)
                && let Some(policies) = self.policies.get_mut(&view.namespace)
            {
                policies.remove(key);
            }
        }
        for (key, view) in new {
            let policies = self.policies.entry(view.namespace.clone()).or_default();
            policies.insert(key.clone(), Policy::new(view.clone()));
        }
        self.policies.retain(|_, policies| !policies.is_empty());
        self.told = told.clone();
        true
    }

    /// All that follows from it.
    fn wanted(&mut self) -> Wanted {
        let mut wanted = Wanted::default();
        let (mut own, mut itself) = (Elements::new(), Elements::new());
        let (mut ingress, mut egress) = (Elements::new(), Elements::new());
        let mut uses = Uses::default();
        // Pods under the same rules have the same chain, which is made once.
        let mut judged = BTreeMap::<(bool, Vec<*const Rules>), Data>::new();
        let here = self
            .pods
            .iter()
            .map(|(uid, pod)| (host_name(uid), pod.address, pod.identity.as_ref()));
        let left = self
            .left
            .iter()
            .map(|(link, address)| (link.clone(), *address, None));
        for (link, address, identity) in left.chain(here) {
            own.insert(Key::At(link, address), Data::None);
            itself.insert(Key::Itself(address), Data::None);
            for (map, from) in [(&mut ingress, true), (&mut egress, false)] {
                let verdict = match identity.map(|identity| self.holding(identity, from)) {
                    Some(holding) => {
                        let same = (from, holding.iter().map(|rules| ptr::from_ref(*rules)).collect());
                        let judge = || verdict(&holding, from, &mut wanted.chains, &mut uses);
                        Some(judged.entry(same).or_insert_with(judge).clone())
                    }
                    // Whatever there is might hold for it.
                    None => self
                        .policies
                        .is_empty()
                        .then(|| Data::Verdict(Verdict::Return, String::new())),
                };
                // Whoever has no element is reached by nobody, and reaches nobody.
                if let Some(verdict) = verdict {
                    map.insert(Key::Address(address), verdict);
                }
            }
        }
        (wanted.own, wanted.itself) = (own.into(), itself.into());
        (wanted.ingress, wanted.egress) = (ingress.into(), egress.into());
        wanted.sets = self.sets(&uses);
        wanted
    }

    /// Rules that hold for a pod: about who reaches it, or whom it reaches.
    fn holding(&self, identity: &Identity, from: bool) -> Vec<&Rules> {
        let policies = self.policies.get(&identity.namespace).into_iter();
        let all = policies.flat_map(BTreeMap::values);
        let holding = all.filter(|policy| {
            let is_about = if from {
                policy.view.ingress
            } else {
                policy.view.egress
            };
            is_about && policy.holds_for(identity)
        });
        holding
            .map(|policy| if from { &policy.from } else { &policy.to })
            .collect()
    }

    /// The sets that rules name.
    fn sets(&mut self, uses: &Uses) -> BTreeMap<String, Set> {
        let before = std::mem::take(&mut self.selected);
        let mut sets = BTreeMap::new();
        for (name, (id, kind)) in uses.selections() {
            let told: Vec<Arc<SelectedPods>> = self.told.pods_of(id).cloned().collect();
            let is_same = |known: &&(Vec<Arc<SelectedPods>>, Set)| {
                let mut both = known.0.iter().zip(&told);
                known.0.len() == told.len() && both.all(|(one, other)| Arc::ptr_eq(one, other))
            };
            let set = match before.get(&name).filter(is_same) {
                Some((_, set)) => set.clone(),
                None => Set {
                    kind,
                    elements: Arc::new(elements(&told)),
                },
            };
            self.selected.insert(name.clone(), (told, set.clone()));
            sets.insert(name, set);
        }
        let mut cached = std::mem::take(&mut self.node_sets);
        for (name, nodes) in uses.nodes() {
            let set = cached.remove(name).unwrap_or_else(|| Set {
                kind: ADDRESSES,
                elements: Arc::new(nodes.elements(&self.peers)),
            });
            self.node_sets.insert(name.clone(), set.clone());
            sets.insert(name.clone(), set);
        }
        for (name, (port, protocol)) in uses.ports() {
            let named = self.pods.values().flat_map(|pod| {
                let ports = pod.identity.iter().flat_map(|identity| &identity.ports);
                let meant = ports.filter(move |(name, of, _)| name == port && *of == protocol);
                meant.map(move |(_, protocol, port)| Front {
                    address: pod.address,
                    protocol: *protocol,
                    port: *port,
                })
            });
            let set = Set {
                kind: PORTS,
                elements: Arc::new(named.map(|front| (Key::Port(front), Data::None)).collect()),
            };
            sets.insert(name, set);
        }
        sets
    }
}

/// Of a digest by which chains are told apart.
const DIGEST_BYTES: usize = 16;

/// The pods of a selection; those with a port where it is about one.
fn elements(told: &[Arc<SelectedPods>]) -> Elements {
    let all = told.iter().flat_map(|pods| {
        let protocol = Protocol::of_name(&pods.protocol);
        pods.addresses
            .iter()
            .enumerate()
            .filter_map(move |(index, bits)| {
                let address = Ipv4Addr::from_bits(*bits);
                let Some(protocol) = protocol else {
                    return Some(Key::Address(address));
                };
                let port = u16::try_from(*pods.ports.get(index)?).ok()?;
                Some(Key::Port(Front {
                    address,
                    protocol,
                    port,
                }))
            })
    });
    all.map(|key| (key, Data::None)).collect()
}

/// Where connections under these rules are judged. The chain is added to those that there are.
fn verdict(holding: &[&Rules], from: bool, chains: &mut BTreeMap<String, String>, uses: &mut Uses) -> Data {
    if holding.is_empty() {
        return Data::Verdict(Verdict::Return, String::new());
    }
    // What several let through adds up: each line once, in any order.
    let lines: BTreeSet<&str> = holding.iter().flat_map(|rules| rules.lines()).collect();
    let mut text: String = lines
        .into_iter()
        .map(|line| format!("    {line} return\n"))
        .collect();
    text.push_str("    drop\n");
    let digest = hex::encode(&Sha256::digest(&text)[..DIGEST_BYTES]);
    let name = format!("{}-{digest}", if from { "in" } else { "out" });
    holding.iter().for_each(|rules| uses.add(&rules.uses));
    chains.insert(name.clone(), text);
    Data::Verdict(Verdict::Goto, name)
}

#[cfg(test)]
#[path = "policy_test.rs"]
mod tests;
