//! The items for NetworkPolicies: each policy's rules, and the pods that the rules select.
//!
//! A rule refers to selections by ids derived from their content. Equal selectors therefore share a selection, and a policy's item
//! depends only on that policy. A selection has one item per node, so a new pod costs a message with that node's pods instead of all
//! pods.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::kinds::network_policy::{EGRESS, INGRESS, is_about, port_of_name, selects_ingress_controller};
use model::selector::Labels;
use model::{Kind, object};
use proto::node::v1::{PeerRule, PolicyView, SelectedPods, Selection, item};
use proto::v1::int_or_string::Value;
use proto::v1::{LabelSelector, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort, Object};
use sha2::{Digest, Sha256};
use smol_str::SmolStr;

use crate::change::{Change, Happened};
use crate::key::ObjectKey;
use crate::namespaces;
use crate::record::{PodRecord, Record};
use crate::store::State;

/// Prefix of the keys of selections.
pub(super) const SELECTION: &str = "Selection/";
/// Length of a selection's id; long enough that a collision cannot be constructed.
const ID_BYTES: usize = 16;

/// The namespaces of a selection.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Places {
    One(String),
    All,
    /// The namespaces with matching labels.
    With(LabelSelector),
}

/// The pods that a rule selects.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Asked {
    places: Places,
    pods: LabelSelector,
    /// A named port and its protocol. Only pods that have this port are selected.
    port: Option<(String, String)>,
}

impl Asked {
    fn id(&self) -> String {
        let mut digest = Sha256::new();
        note_selector(&mut digest, &self.pods);
        match &self.places {
            Places::One(name) => note(&mut digest, &["one", name]),
            Places::All => note(&mut digest, &["all"]),
            Places::With(labels) => {
                note(&mut digest, &["with"]);
                note_selector(&mut digest, labels);
            }
        }
        if let Some((name, protocol)) = &self.port {
            note(&mut digest, &[name, protocol]);
        }
        hex(&digest.finalize()[..ID_BYTES])
    }
}

/// Hashes strings with their count and lengths, so that different lists have different encodings.
fn note(digest: &mut Sha256, texts: &[&str]) {
    digest.update((texts.len() as u64).to_le_bytes());
    for text in texts {
        digest.update((text.len() as u64).to_le_bytes());
        digest.update(text);
    }
}

fn note_selector(digest: &mut Sha256, selector: &LabelSelector) {
    let labels = selector.match_labels.iter();
    let labels: Vec<&str> = labels.flat_map(|(key, value)| [key.as_str(), value]).collect();
    note(digest, &labels);
    for expression in &selector.match_expressions {
        note(digest, &[&expression.key, &expression.operator]);
        let values: Vec<&str> = expression.values.iter().map(String::as_str).collect();
        note(digest, &values);
    }
    note(digest, &[]);
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// A selected pod's address, and the number of the named port if there is one.
type Member = (u32, u32);

/// One selection.
#[derive(Debug)]
struct Selected {
    asked: Asked,
    /// The parsed pod selector. An invalid selector selects no pod.
    labels: Option<Labels>,
    /// The policies that use it, and whether each uses it in an ingress rule.
    users: BTreeMap<ObjectKey, bool>,
    /// `None` until it is computed, and after its namespaces have changed.
    known: Option<Known>,
    /// The nodes for which an item exists.
    told: BTreeSet<SmolStr>,
}

#[derive(Debug, Default)]
struct Known {
    /// The matching namespaces, for `Places::With`.
    namespaces: BTreeSet<String>,
    pods: BTreeMap<SmolStr, BTreeMap<ObjectKey, Member>>,
}

impl Selected {
    fn new(asked: Asked) -> Self {
        Self {
            labels: Labels::from_selector(&asked.pods).ok(),
            asked,
            users: BTreeMap::new(),
            known: None,
            told: BTreeSet::new(),
        }
    }

    fn has_place(&self, known: &Known, namespace: &str) -> bool {
        match &self.asked.places {
            Places::One(name) => name == namespace,
            Places::All => true,
            Places::With(_) => known.namespaces.contains(namespace),
        }
    }

    fn has_labels(&self, labels: &BTreeMap<String, String>) -> bool {
        self.labels
            .as_ref()
            .is_some_and(|selector| selector.matches(labels))
    }

    fn member(&self, known: &Known, key: &ObjectKey, pod: &PodRecord) -> Option<Member> {
        let is_meant = self.has_place(known, key.namespace()) && self.has_labels(&pod.labels(key));
        is_meant.then(|| self.place_of(pod)).flatten()
    }

    /// Returns a selected pod's address and port.
    fn place_of(&self, pod: &PodRecord) -> Option<Member> {
        let address = address(pod)?;
        let port = match &self.asked.port {
            None => 0,
            Some((name, protocol)) => port_of_name(pod.template.spec()?, name, protocol)?.into(),
        };
        Some((address, port))
    }

    fn look(&self, state: &State) -> Known {
        let mut known = Known::default();
        if let Places::With(selector) = &self.asked.places
            && let Ok(labels) = Labels::from_selector(selector)
        {
            let meant = |record: &Record| match record {
                Record::Whole(namespace) => labels.matches(&namespaces::labels(object::meta(namespace))),
                Record::Pod(_) => false,
            };
            let all = state.entries(Kind::Namespace, None, None);
            let meant = all.filter(|(_, record)| meant(record));
            known.namespaces = meant.map(|(key, _)| key.name().to_owned()).collect();
        }
        let place = match &self.asked.places {
            Places::One(name) => Some(name.as_str()),
            Places::All | Places::With(_) => None,
        };
        // Many pods share a template, so the last result is reused.
        let mut last = None;
        for (key, record) in state.entries(Kind::Pod, place, None) {
            let Some(pod) = record.pod() else { continue };
            let template = Arc::as_ptr(&pod.template);
            let has_labels = match last {
                Some((same, has_labels)) if same == template && !pod.is_one_of_many() => has_labels,
                _ => self.has_labels(&pod.labels(key)),
            };
            last = Some((template, has_labels));
            if has_labels
                && self.has_place(&known, key.namespace())
                && let Some(member) = self.place_of(pod)
            {
                let there = known.pods.entry(pod.node.clone()).or_default();
                there.insert(key.clone(), member);
            }
        }
        known
    }
}

/// Returns the address by which a pod can be selected. Finished pods and `hostNetwork` pods have none.
fn address(pod: &PodRecord) -> Option<u32> {
    let is_node = pod.template.spec().is_some_and(|spec| spec.host_network);
    let counts = pod.bound() && !pod.status.finished && !is_node;
    pod.status
        .address
        .filter(|_| counts)
        .map(|address| address.to_bits())
}

/// An item that must be recomputed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Due {
    Policy(ObjectKey),
    Selection(String),
    Pods(String, SmolStr),
}

/// All policies and their selected pods, updated incrementally.
#[derive(Debug, Default)]
pub(crate) struct Policies {
    /// The ids of each policy's selections.
    named: BTreeMap<ObjectKey, BTreeSet<String>>,
    selections: BTreeMap<String, Selected>,
    /// Ids by namespace. Selections that span namespaces are under the empty name.
    by_place: BTreeMap<String, BTreeSet<String>>,
    due: BTreeSet<Due>,
}

/// An item by its key; `None` removes the item.
pub(super) type Told = (String, Option<item::Item>);

impl Policies {
    /// Indexes all policies. `renew` computes their pods.
    pub(crate) fn of(state: &State) -> Self {
        let mut policies = Self::default();
        for (key, record) in state.entries(Kind::NetworkPolicy, None, None) {
            policies.exchange(key, policy(record));
        }
        policies
    }

    pub(crate) fn is_due(&self) -> bool {
        !self.due.is_empty()
    }

    /// Applies one change.
    pub(crate) fn follow(&mut self, change: &Change) {
        if let Some((key, before, after)) = change.pod() {
            return self.follow_pod(key, before, after);
        }
        let is_gone = change.happened == Happened::Deleted;
        let Some(key) = ObjectKey::of(change.object()) else {
            return;
        };
        match change.kind() {
            Some(Kind::NetworkPolicy) => {
                let policy = object::of(change.object()).filter(|_| !is_gone);
                self.exchange(&key, policy);
            }
            Some(Kind::Namespace) => {
                let labels = |object: &Object| namespaces::labels(object::meta(object));
                let before = change.before().map(labels);
                let after = (!is_gone).then(|| labels(change.object()));
                if before != after {
                    self.follow_namespace(key.name(), after.as_ref());
                }
            }
            _ => {}
        }
    }

    fn follow_namespace(&mut self, name: &str, labels: Option<&BTreeMap<String, String>>) {
        for (id, selected) in &mut self.selections {
            let (Places::With(selector), Some(known)) = (&selected.asked.places, &selected.known) else {
                continue;
            };
            let is_meant = labels.is_some_and(|labels| {
                Labels::from_selector(selector).is_ok_and(|selector| selector.matches(labels))
            });
            if is_meant != known.namespaces.contains(name) {
                selected.known = None;
                self.due.insert(Due::Selection(id.clone()));
            }
        }
    }

    fn follow_pod(&mut self, key: &ObjectKey, before: Option<&PodRecord>, after: Option<&PodRecord>) {
        if let (Some(before), Some(after)) = (before, after)
            && Arc::ptr_eq(&before.template, &after.template)
            && before.node == after.node
            && address(before) == address(after)
        {
            return; // true of most status reports
        }
        let ids = [key.namespace(), ""].into_iter();
        for id in ids.filter_map(|place| self.by_place.get(place)).flatten() {
            let Some(selected) = self.selections.get_mut(id) else {
                continue;
            };
            let Some(mut known) = selected.known.take() else {
                continue;
            };
            let new = after.and_then(|pod| Some((pod.node.clone(), selected.member(&known, key, pod)?)));
            let mut put = |node: &SmolStr, member: Option<Member>| {
                let there = known.pods.entry(node.clone()).or_default();
                let old = match member {
                    Some(member) => there.insert(key.clone(), member),
                    None => there.remove(key),
                };
                if there.is_empty() {
                    known.pods.remove(node);
                }
                if old != member {
                    self.due.insert(Due::Pods(id.clone(), node.clone()));
                }
            };
            let moved = before.filter(|before| new.as_ref().is_none_or(|(node, _)| *node != before.node));
            if let Some(before) = moved {
                put(&before.node, None);
            }
            if let Some((node, member)) = new {
                put(&node, Some(member));
            }
            selected.known = Some(known);
        }
    }

    /// Records a created, updated or deleted policy.
    fn exchange(&mut self, key: &ObjectKey, new: Option<&NetworkPolicy>) {
        let mut asked = Vec::new();
        if let Some(policy) = new {
            view(key, policy, &mut asked);
        }
        let mut uses: BTreeMap<String, (Asked, bool)> = BTreeMap::new();
        for (asked, from) in asked {
            uses.entry(asked.id()).or_insert((asked, false)).1 |= from;
        }
        let before = match new {
            Some(_) => self.named.insert(key.clone(), uses.keys().cloned().collect()),
            None => self.named.remove(key),
        };
        self.due.insert(Due::Policy(key.clone()));
        for id in before.unwrap_or_default() {
            if !uses.contains_key(&id) {
                self.leave(&id, key);
            }
        }
        for (id, (asked, from)) in uses {
            let place = match &asked.places {
                Places::One(name) => name.clone(),
                Places::All | Places::With(_) => String::new(),
            };
            self.by_place.entry(place).or_default().insert(id.clone());
            let selected = self.selections.entry(id.clone());
            let selected = selected.or_insert_with(|| Selected::new(asked));
            if selected.users.insert(key.clone(), from) != Some(from) {
                self.due.insert(Due::Selection(id));
            }
        }
    }

    fn leave(&mut self, id: &str, key: &ObjectKey) {
        if let Some(selected) = self.selections.get_mut(id) {
            selected.users.remove(key);
            self.due.insert(Due::Selection(id.to_owned()));
        }
    }

    /// Returns the items that changed since the last call. `state` must contain exactly the changes that were followed.
    pub(super) fn renew(&mut self, state: &State) -> Vec<Told> {
        let mut told = Vec::new();
        for due in std::mem::take(&mut self.due) {
            match due {
                Due::Policy(key) => {
                    let policy = state.records.get(&key).and_then(policy);
                    let view = policy.map(|policy| item::Item::Policy(view(&key, policy, &mut Vec::new())));
                    told.push((super::name(&key), view));
                }
                Due::Selection(id) => self.renew_selection(state, &id, &mut told),
                Due::Pods(id, node) => {
                    if let Some(selected) = self.selections.get_mut(&id) {
                        told.push(pods_on(&id, selected, &node));
                    }
                }
            }
        }
        told
    }

    fn renew_selection(&mut self, state: &State, id: &str, told: &mut Vec<Told>) {
        let Some(selected) = self.selections.get_mut(id) else {
            return;
        };
        if selected.users.is_empty() {
            told.push((format!("{SELECTION}{id}"), None));
            let nodes = std::mem::take(&mut selected.told);
            told.extend(nodes.iter().map(|node| (key_of_pods(id, node), None)));
            self.selections.remove(id);
            self.by_place.retain(|_, ids| {
                ids.remove(id);
                !ids.is_empty()
            });
            return;
        }
        if selected.known.is_none() {
            let known = selected.look(state);
            let nodes: BTreeSet<SmolStr> = known.pods.keys().chain(&selected.told).cloned().collect();
            selected.known = Some(known);
            told.extend(nodes.iter().map(|node| pods_on(id, selected, node)));
        }
        let namespaces = match (&selected.asked.places, &selected.known) {
            (Places::One(name), _) => vec![name.clone()],
            (Places::With(_), Some(known)) => known.namespaces.iter().cloned().collect(),
            _ => Vec::new(),
        };
        let selection = Selection {
            id: id.to_owned(),
            everywhere: selected.asked.places == Places::All,
            namespaces,
            pod_selector: Some(selected.asked.pods.clone()),
            from: selected.users.values().any(|from| *from),
        };
        told.push((format!("{SELECTION}{id}"), Some(item::Item::Selection(selection))));
    }
}

fn key_of_pods(id: &str, node: &str) -> String {
    format!("{SELECTION}{id}/{node}")
}

/// The pods of a selection that are on one node.
fn pods_on(id: &str, selected: &mut Selected, node: &SmolStr) -> Told {
    let pods = selected.known.as_ref().and_then(|known| known.pods.get(node));
    let Some(pods) = pods else {
        selected.told.remove(node);
        return (key_of_pods(id, node), None);
    };
    selected.told.insert(node.clone());
    // Sorted by address, so that a different pod name does not change the item.
    let members: BTreeSet<Member> = pods.values().copied().collect();
    let port = selected.asked.port.as_ref();
    let selected = SelectedPods {
        selection: id.to_owned(),
        node: node.as_str().to_owned(),
        addresses: members.iter().map(|(address, _)| *address).collect(),
        ports: match port {
            Some(_) => members.iter().map(|(_, port)| *port).collect(),
            None => Vec::new(),
        },
        protocol: port.map(|(_, protocol)| protocol.clone()).unwrap_or_default(),
    };
    (key_of_pods(id, node), Some(item::Item::Selected(selected)))
}

/// Returns the policy in a record.
pub(crate) fn policy(record: &Record) -> Option<&NetworkPolicy> {
    match record {
        Record::Whole(object) => object::of(object),
        Record::Pod(_) => None,
    }
}

/// Builds a policy's item. `asked` receives its selectors, each with whether it belongs to an ingress rule.
pub(super) fn view(key: &ObjectKey, policy: &NetworkPolicy, asked: &mut Vec<(Asked, bool)>) -> PolicyView {
    let spec = policy.spec.clone().unwrap_or_default();
    let (ingress, egress) = (is_about(&spec, INGRESS), is_about(&spec, EGRESS));
    let from = spec.ingress.iter().filter(|_| ingress);
    let from = from.map(|rule| peer_rule(key.namespace(), &rule.from, &rule.ports, true, asked));
    let from = from.collect();
    let to = spec.egress.iter().filter(|_| egress);
    let to = to.map(|rule| peer_rule(key.namespace(), &rule.to, &rule.ports, false, asked));
    PolicyView {
        namespace: key.namespace().to_owned(),
        name: key.name().to_owned(),
        ingress,
        egress,
        from,
        to: to.collect(),
        pod_selector: Some(spec.pod_selector.unwrap_or_default()),
    }
}

fn peer_rule(
    namespace: &str,
    peers: &[NetworkPolicyPeer],
    ports: &[NetworkPolicyPort],
    from: bool,
    asked: &mut Vec<(Asked, bool)>,
) -> PeerRule {
    let mut ask = |asking: Asked| {
        let id = asking.id();
        asked.push((asking, from));
        id
    };
    let mut rule = PeerRule {
        anybody: peers.is_empty(),
        ports: ports.to_vec(),
        nodes: peers.iter().any(selects_ingress_controller),
        ..PeerRule::default()
    };
    // A node resolves the named ports of its own pods. Named ports of egress rules need a selection.
    let names = ports
        .iter()
        .filter_map(|port| match port.port.as_ref()?.value.as_ref()? {
            Value::Text(name) if !from => Some((name.clone(), port.protocol.clone())),
            _ => None,
        });
    let names: Vec<(String, String)> = names.collect();
    let is_all_by_name = !ports.is_empty() && names.len() == ports.len();
    let anywhere = |name: &(String, String)| Asked {
        places: Places::All,
        pods: LabelSelector::default(),
        port: Some(name.clone()),
    };
    if peers.is_empty() {
        rule.named = names.iter().map(|name| ask(anywhere(name))).collect();
    }
    for peer in peers {
        if let Some(block) = &peer.ip_block {
            rule.blocks.push(block.clone());
            continue;
        }
        let places = match &peer.namespace_selector {
            None => Places::One(namespace.to_owned()),
            Some(selector) if *selector == LabelSelector::default() => Places::All,
            Some(selector) => Places::With(selector.clone()),
        };
        let asking = Asked {
            places,
            pods: peer.pod_selector.clone().unwrap_or_default(),
            port: None,
        };
        for name in &names {
            let port = Some(name.clone());
            rule.named.push(ask(Asked {
                port,
                ..asking.clone()
            }));
        }
        if !is_all_by_name {
            rule.selections.push(ask(asking));
        }
    }
    if !rule.blocks.is_empty() {
        rule.named_in_blocks = names.iter().map(|name| ask(anywhere(name))).collect();
    }
    rule
}

#[cfg(test)]
#[path = "policies_test.rs"]
mod tests;
