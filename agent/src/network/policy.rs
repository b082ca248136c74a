//! Computes the nftables objects that enforce NetworkPolicies for this node's pods. Pure.
//!
//! Each pod's address has an element in the ingress map and in the egress map. The element accepts the packet if no policy selects
//! the pod, and otherwise jumps to a chain. Pods with the same policies share a chain. Chains and address sets are named after their
//! content, so a chain never changes: a changed policy creates a new chain, and the maps switch to it atomically.
//! `rules` generates the text of the rules, and `reconciler` writes everything to the kernel.
//!
//! Rules match the connection, not the packet: its client, and its server after DNAT. Both directions get the same verdict, even
//! for a connection that is older than its policy.

mod nodes;
mod quarantine;
mod reconciler;
mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::ptr;
use std::sync::Arc;

use model::selector::Labels;
use proto::v1::{LabelSelector, Pod};
use rpc::v1::{PolicyView, SelectedPods};
use sha2::{Digest, Sha256};

use super::frontend::Frontend;
use super::nft::{Data, Verdict};
use super::pod::host_veth_name;
use super::{Peer, Protocol};
use crate::items::Policies;

pub(super) use reconciler::PolicyEnforcer;
pub(crate) use reconciler::run;
use rules::{ReferencedSets, Rules};

/// The properties of a pod that policies match.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// Its namespace.
    pub namespace: String,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// Its named ports.
    pub ports: Vec<(String, Protocol, u16)>,
}

impl Identity {
    /// Reads the identity from a pod object.
    pub fn from_pod(pod: &Pod) -> Self {
        let meta = pod.metadata.clone().unwrap_or_default();
        let containers = pod.spec.iter().flat_map(model::pod_spec::sidecar::long_running);
        let ports = containers.flat_map(|container| &container.ports);
        let ports = ports.filter(|port| !port.name.is_empty()).filter_map(|port| {
            let number = u16::try_from(port.container_port).ok()?;
            Some((port.name.clone(), Protocol::from_name(&port.protocol)?, number))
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
pub struct LocalPod {
    /// Its address.
    pub address: Ipv4Addr,
    /// `None` if only the pod's existence is known.
    pub identity: Option<Identity>,
}

/// The key of a set element.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    Address(Ipv4Addr),
    Port(Frontend),
    /// An interface name and a source address that the interface may use.
    InterfaceAddress(String, Ipv4Addr),
    /// A connection from an address to itself.
    Hairpin(Ipv4Addr),
}

impl Key {
    /// Encodes the key for the kernel: each field is padded to four bytes, an interface name to sixteen.
    fn encode(&self) -> Vec<u8> {
        match self {
            Self::Address(address) => address.octets().into(),
            Self::Port(front) => front.key(),
            Self::InterfaceAddress(link, address) => {
                let mut key = link.clone().into_bytes();
                key.resize(INTERFACE_NAME_BYTES, 0);
                key.extend(address.octets());
                key
            }
            Self::Hairpin(address) => [address.octets(), address.octets()].concat(),
        }
    }

    /// Reads the address at an interface.
    fn decode_interface_address(bytes: &[u8]) -> Option<(String, Ipv4Addr)> {
        let (link, address) = bytes.split_at_checked(INTERFACE_NAME_BYTES)?;
        let link = std::str::from_utf8(link).ok()?.trim_end_matches('\0');
        Some((link.to_owned(), Ipv4Addr::from(*address.first_chunk::<4>()?)))
    }
}

/// Bits of the packet mark. `POLICY_CHECKED_MARK`: the policy rules have checked the packet. `SOURCE_VERIFIED_MARK`: its source address belongs to its sender.
/// `plan::FailClosedRule` drops packets without `POLICY_CHECKED_MARK`, and the policy rules drop packets without `SOURCE_VERIFIED_MARK`.
pub(super) const POLICY_CHECKED_MARK: u32 = 0x0100_0000;
const SOURCE_VERIFIED_MARK: u32 = 0x0200_0000;

/// IFNAMSIZ (linux/if.h).
const INTERFACE_NAME_BYTES: usize = 16;

/// The elements of one set, with their values.
type Elements = BTreeMap<Key, Data>;

/// A set or a map.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Set {
    /// The element type, in the syntax of `nft`.
    kind: &'static str,
    elements: Arc<Elements>,
}

const ADDRESS_SET_TYPE: &str = "ipv4_addr";
const PORT_SET_TYPE: &str = "ipv4_addr . inet_proto . inet_service";

/// The desired kernel state, except for the fixed rules.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct DesiredTables {
    sets: BTreeMap<String, Set>,
    /// The rules of chains, by their names.
    chains: BTreeMap<String, String>,
    /// The source address that each pod's interface may use.
    allowed_sources: Arc<Elements>,
    /// Each pod's connections to itself, to which no policy applies.
    hairpin: Arc<Elements>,
    /// The verdicts for each pod's incoming and outgoing connections.
    ingress: Arc<Elements>,
    egress: Arc<Elements>,
}

/// A policy with its selector and rules parsed.
#[derive(Debug)]
struct Policy {
    view: Arc<PolicyView>,
    /// `None` if the selector is invalid. The policy then applies to all pods of its namespace.
    labels: Option<Labels>,
    ingress: Rules,
    egress: Rules,
}

impl Policy {
    fn new(view: Arc<PolicyView>) -> Self {
        let all = LabelSelector::default();
        let selector = view.pod_selector.as_ref().unwrap_or(&all);
        Self {
            labels: Labels::from_selector(selector).ok(),
            ingress: Rules::new(&view.from, true),
            egress: Rules::new(&view.to, false),
            view,
        }
    }

    fn selects(&self, identity: &Identity) -> bool {
        let labels = self.labels.as_ref();
        labels.is_none_or(|labels| labels.matches(&identity.labels))
    }
}

/// The pods of this node, and the policies of the cluster.
#[derive(Debug, Default)]
struct PolicyPlanner {
    /// The pods of this node, by uid.
    pods: BTreeMap<String, LocalPod>,
    /// Addresses, by interface, of pods that an earlier agent attached and that this agent does not know yet.
    inherited_pods: BTreeMap<String, Ipv4Addr>,
    source: Arc<Policies>,
    /// The cluster's policies, by namespace and then by item key.
    policies: BTreeMap<String, BTreeMap<String, Policy>>,
    /// Cached sets of selected pods, with the items that they were built from.
    selected: BTreeMap<String, (Vec<Arc<SelectedPods>>, Set)>,
    /// The other nodes.
    peers: Vec<Peer>,
    /// Cached sets of node addresses; cleared when `peers` changes.
    node_sets: BTreeMap<String, Set>,
}

impl PolicyPlanner {
    /// Replaces the list of other nodes. Returns whether it changed.
    fn set_peers(&mut self, peers: &[Peer]) -> bool {
        if self.peers == peers {
            return false;
        }
        self.peers = peers.to_vec();
        self.node_sets.clear();
        true
    }

    /// Replaces the policies. Returns whether they may have changed.
    fn set_policies(&mut self, received: &Arc<Policies>) -> bool {
        if Arc::ptr_eq(&self.source, received) {
            return false;
        }
        let is_known = |key: &String, view: &Arc<PolicyView>| {
            let before = self.source.by_key.get(key);
            before.is_some_and(|before| Arc::ptr_eq(before, view) || before == view)
        };
        let new: Vec<_> = received
            .by_key
            .iter()
            .filter(|(key, view)| !is_known(key, view))
            .collect();
        for (key, view) in &self.source.by_key {
            if !received.by_key.contains_key(key)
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
        self.source = received.clone();
        true
    }

    /// Computes the desired kernel state.
    fn desired_tables(&mut self) -> DesiredTables {
        let mut desired = DesiredTables::default();
        let (mut own, mut itself) = (Elements::new(), Elements::new());
        let (mut ingress, mut egress) = (Elements::new(), Elements::new());
        let mut uses = ReferencedSets::default();
        // Pods with the same rules share a chain, which is built once.
        let mut verdicts = BTreeMap::<(bool, Vec<*const Rules>), Data>::new();
        let here = self
            .pods
            .iter()
            .map(|(uid, pod)| (host_veth_name(uid), pod.address, pod.identity.as_ref()));
        let left = self
            .inherited_pods
            .iter()
            .map(|(link, address)| (link.clone(), *address, None));
        for (link, address, identity) in left.chain(here) {
            own.insert(Key::InterfaceAddress(link, address), Data::None);
            itself.insert(Key::Hairpin(address), Data::None);
            for (map, is_ingress) in [(&mut ingress, true), (&mut egress, false)] {
                let verdict = match identity.map(|identity| self.applicable_rules(identity, is_ingress)) {
                    Some(applicable) => {
                        let same = (
                            is_ingress,
                            applicable.iter().map(|rules| ptr::from_ref(*rules)).collect(),
                        );
                        let judge = || build_verdict(&applicable, is_ingress, &mut desired.chains, &mut uses);
                        Some(verdicts.entry(same).or_insert_with(judge).clone())
                    }
                    // The pod's labels are unknown, so any policy might select it. It gets a verdict only if there are no policies.
                    None => self
                        .policies
                        .is_empty()
                        .then(|| Data::Verdict(Verdict::Return, String::new())),
                };
                // A pod without an element is fully isolated.
                if let Some(verdict) = verdict {
                    map.insert(Key::Address(address), verdict);
                }
            }
        }
        (desired.allowed_sources, desired.hairpin) = (own.into(), itself.into());
        (desired.ingress, desired.egress) = (ingress.into(), egress.into());
        desired.sets = self.build_sets(&uses);
        desired
    }

    /// Returns the rules that apply to a pod: ingress rules if `is_ingress` is set, egress rules otherwise.
    fn applicable_rules(&self, identity: &Identity, is_ingress: bool) -> Vec<&Rules> {
        let policies = self.policies.get(&identity.namespace).into_iter();
        let all = policies.flat_map(BTreeMap::values);
        let applicable = all.filter(|policy| {
            let is_about = if is_ingress {
                policy.view.ingress
            } else {
                policy.view.egress
            };
            is_about && policy.selects(identity)
        });
        applicable
            .map(|policy| {
                if is_ingress {
                    &policy.ingress
                } else {
                    &policy.egress
                }
            })
            .collect()
    }

    /// Returns the sets that the rules refer to.
    fn build_sets(&mut self, uses: &ReferencedSets) -> BTreeMap<String, Set> {
        let before = std::mem::take(&mut self.selected);
        let mut sets = BTreeMap::new();
        for (name, (id, kind)) in uses.selections() {
            let received: Vec<Arc<SelectedPods>> = self.source.pods_of(id).cloned().collect();
            let is_same = |known: &&(Vec<Arc<SelectedPods>>, Set)| {
                let mut both = known.0.iter().zip(&received);
                known.0.len() == received.len() && both.all(|(one, other)| Arc::ptr_eq(one, other))
            };
            let set = match before.get(&name).filter(is_same) {
                Some((_, set)) => set.clone(),
                None => Set {
                    kind,
                    elements: Arc::new(selection_elements(&received)),
                },
            };
            self.selected.insert(name.clone(), (received, set.clone()));
            sets.insert(name, set);
        }
        let mut cached = std::mem::take(&mut self.node_sets);
        for (name, nodes) in uses.nodes() {
            let set = cached.remove(name).unwrap_or_else(|| Set {
                kind: ADDRESS_SET_TYPE,
                elements: Arc::new(nodes.elements(&self.peers)),
            });
            self.node_sets.insert(name.clone(), set.clone());
            sets.insert(name.clone(), set);
        }
        for (name, (port, protocol)) in uses.ports() {
            let named = self.pods.values().flat_map(|pod| {
                let ports = pod.identity.iter().flat_map(|identity| &identity.ports);
                let meant = ports.filter(move |(name, of, _)| name == port && *of == protocol);
                meant.map(move |(_, protocol, port)| Frontend {
                    address: pod.address,
                    protocol: *protocol,
                    port: *port,
                })
            });
            let set = Set {
                kind: PORT_SET_TYPE,
                elements: Arc::new(named.map(|front| (Key::Port(front), Data::None)).collect()),
            };
            sets.insert(name, set);
        }
        sets
    }
}

/// Length of the digest in the names of chains and sets.
const DIGEST_BYTES: usize = 16;

/// Returns the pods of a selection, with their ports if the selection has a named port.
fn selection_elements(received: &[Arc<SelectedPods>]) -> Elements {
    let all = received.iter().flat_map(|pods| {
        let protocol = Protocol::from_name(&pods.protocol);
        pods.addresses
            .iter()
            .enumerate()
            .filter_map(move |(index, bits)| {
                let address = Ipv4Addr::from_bits(*bits);
                let Some(protocol) = protocol else {
                    return Some(Key::Address(address));
                };
                let port = u16::try_from(*pods.ports.get(index)?).ok()?;
                Some(Key::Port(Frontend {
                    address,
                    protocol,
                    port,
                }))
            })
    });
    all.map(|key| (key, Data::None)).collect()
}

/// Returns the verdict for connections under these rules, and adds the required chain to `chains`.
fn build_verdict(
    applicable: &[&Rules],
    is_ingress: bool,
    chains: &mut BTreeMap<String, String>,
    uses: &mut ReferencedSets,
) -> Data {
    if applicable.is_empty() {
        return Data::Verdict(Verdict::Return, String::new());
    }
    // Policies are additive, so order does not matter and duplicates are dropped.
    let lines: BTreeSet<&str> = applicable.iter().flat_map(|rules| rules.lines()).collect();
    let mut text: String = lines
        .into_iter()
        .map(|line| format!("    {line} return\n"))
        .collect();
    text.push_str("    drop\n");
    let digest = hex::encode(&Sha256::digest(&text)[..DIGEST_BYTES]);
    let name = format!("{}-{digest}", if is_ingress { "in" } else { "out" });
    applicable
        .iter()
        .for_each(|rules| uses.add(&rules.referenced_sets));
    chains.insert(name.clone(), text);
    Data::Verdict(Verdict::Goto, name)
}

#[cfg(test)]
mod tests;
