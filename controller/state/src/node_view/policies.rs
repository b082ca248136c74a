//! The items for NetworkPolicies: each policy's rules, and the pods that the rules select.
//!
//! A rule refers to selections by ids derived from their content. Equal selectors therefore share a selection, and a policy's item
//! depends only on that policy. A selection has one item per node, so a new pod costs a message with that node's pods instead of all
//! pods.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::kinds::network_policy::{
    EGRESS, INGRESS, has_policy_type, resolve_named_port, selects_ingress_controller,
};
use model::selector::Labels;
use model::{Kind, object};
use proto::node::v1::{PeerRule, PolicyView, SelectedPods, Selection, item};
use proto::v1::int_or_string::Value;
use proto::v1::{LabelSelector, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort, Object};
use sha2::{Digest, Sha256};
use smol_str::SmolStr;

use crate::change::{Change, ChangeType};
use crate::key::ObjectKey;
use crate::kinds::namespaces;
use crate::record::{PodRecord, Record};
use crate::store::State;

/// Prefix of the keys of selections.
pub(super) const SELECTION: &str = "Selection/";
/// Length of a selection's id; long enough that a collision cannot be constructed.
const ID_BYTES: usize = 16;

/// The namespaces of a selection.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum NamespaceScope {
    One(String),
    All,
    /// The namespaces with matching labels.
    With(LabelSelector),
}

/// The pods that a rule selects.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct PodQuery {
    scope: NamespaceScope,
    pods: LabelSelector,
    /// A named port and its protocol. Only pods that have this port are selected.
    port: Option<(String, String)>,
}

impl PodQuery {
    fn id(&self) -> String {
        let mut digest = Sha256::new();
        hash_selector(&mut digest, &self.pods);
        match &self.scope {
            NamespaceScope::One(name) => hash_strings(&mut digest, &["one", name]),
            NamespaceScope::All => hash_strings(&mut digest, &["all"]),
            NamespaceScope::With(labels) => {
                hash_strings(&mut digest, &["with"]);
                hash_selector(&mut digest, labels);
            }
        }
        if let Some((name, protocol)) = &self.port {
            hash_strings(&mut digest, &[name, protocol]);
        }
        hex(&digest.finalize()[..ID_BYTES])
    }
}

/// Hashes strings with their count and lengths, so that different lists have different encodings.
fn hash_strings(digest: &mut Sha256, texts: &[&str]) {
    digest.update((texts.len() as u64).to_le_bytes());
    for text in texts {
        digest.update((text.len() as u64).to_le_bytes());
        digest.update(text);
    }
}

fn hash_selector(digest: &mut Sha256, selector: &LabelSelector) {
    let labels = selector.match_labels.iter();
    let labels: Vec<&str> = labels.flat_map(|(key, value)| [key.as_str(), value]).collect();
    hash_strings(digest, &labels);
    for expression in &selector.match_expressions {
        hash_strings(digest, &[&expression.key, &expression.operator]);
        let values: Vec<&str> = expression.values.iter().map(String::as_str).collect();
        hash_strings(digest, &values);
    }
    hash_strings(digest, &[]);
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// A selected pod's address, and the number of the named port if there is one.
type SelectedPod = (u32, u32);

/// A selection: the set of pods that one `PodQuery` matches, shared by all policies that use it.
#[derive(Debug)]
struct TrackedSelection {
    query: PodQuery,
    /// The parsed pod selector. An invalid selector selects no pod.
    labels: Option<Labels>,
    /// The policies that use it, and whether each uses it in an ingress rule.
    users: BTreeMap<ObjectKey, bool>,
    /// `None` until it is computed, and after its namespaces have changed.
    matches: Option<Matches>,
    /// The nodes for which an item exists.
    published_nodes: BTreeSet<SmolStr>,
}

#[derive(Debug, Default)]
struct Matches {
    /// The matching namespaces, for `NamespaceScope::With`.
    namespaces: BTreeSet<String>,
    pods: BTreeMap<SmolStr, BTreeMap<ObjectKey, SelectedPod>>,
}

impl TrackedSelection {
    fn new(queries: PodQuery) -> Self {
        Self {
            labels: Labels::from_selector(&queries.pods).ok(),
            query: queries,
            users: BTreeMap::new(),
            matches: None,
            published_nodes: BTreeSet::new(),
        }
    }

    fn includes_namespace(&self, matches: &Matches, namespace: &str) -> bool {
        match &self.query.scope {
            NamespaceScope::One(name) => name == namespace,
            NamespaceScope::All => true,
            NamespaceScope::With(_) => matches.namespaces.contains(namespace),
        }
    }

    fn has_labels(&self, labels: &BTreeMap<String, String>) -> bool {
        self.labels
            .as_ref()
            .is_some_and(|selector| selector.matches(labels))
    }

    fn select_pod(&self, matches: &Matches, key: &ObjectKey, pod: &PodRecord) -> Option<SelectedPod> {
        let is_selected =
            self.includes_namespace(matches, key.namespace()) && self.has_labels(&pod.labels(key));
        is_selected.then(|| self.address_and_port(pod)).flatten()
    }

    /// Returns a selected pod's address and port.
    fn address_and_port(&self, pod: &PodRecord) -> Option<SelectedPod> {
        let address = address(pod)?;
        let port = match &self.query.port {
            None => 0,
            Some((name, protocol)) => resolve_named_port(pod.template.spec()?, name, protocol)?.into(),
        };
        Some((address, port))
    }

    fn compute_matches(&self, state: &State) -> Matches {
        let mut matches = Matches::default();
        if let NamespaceScope::With(selector) = &self.query.scope
            && let Ok(labels) = Labels::from_selector(selector)
        {
            let meant = |record: &Record| match record {
                Record::Whole(namespace) => labels.matches(&namespaces::labels(object::meta(namespace))),
                Record::Pod(_) => false,
            };
            let all = state.entries(Kind::Namespace, None, None);
            let meant = all.filter(|(_, record)| meant(record));
            matches.namespaces = meant.map(|(key, _)| key.name().to_owned()).collect();
        }
        let place = match &self.query.scope {
            NamespaceScope::One(name) => Some(name.as_str()),
            NamespaceScope::All | NamespaceScope::With(_) => None,
        };
        // Many pods share a template, so the last result is reused.
        let mut last = None;
        for (key, record) in state.entries(Kind::Pod, place, None) {
            let Some(pod) = record.pod() else { continue };
            let template = Arc::as_ptr(&pod.template);
            let has_labels = match last {
                Some((same, has_labels)) if same == template && !pod.has_own_identity() => has_labels,
                _ => self.has_labels(&pod.labels(key)),
            };
            last = Some((template, has_labels));
            if has_labels
                && self.includes_namespace(&matches, key.namespace())
                && let Some(member) = self.address_and_port(pod)
            {
                let there = matches.pods.entry(pod.node.clone()).or_default();
                there.insert(key.clone(), member);
            }
        }
        matches
    }
}

/// Returns the address by which a pod can be selected. Finished pods and `hostNetwork` pods have none.
fn address(pod: &PodRecord) -> Option<u32> {
    let is_node = pod.template.spec().is_some_and(|spec| spec.host_network);
    let counts = pod.is_bound() && !pod.status.finished && !is_node;
    pod.status
        .address
        .filter(|_| counts)
        .map(|address| address.to_bits())
}

/// An item that must be recomputed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum StaleItem {
    Policy(ObjectKey),
    Selection(String),
    Pods(String, SmolStr),
}

/// All policies and their selected pods, updated incrementally.
#[derive(Debug, Default)]
pub(crate) struct PolicyTracker {
    /// The ids of each policy's selections.
    selection_ids: BTreeMap<ObjectKey, BTreeSet<String>>,
    selections: BTreeMap<String, TrackedSelection>,
    /// Ids by namespace. Selections that span namespaces are under the empty name.
    by_namespace: BTreeMap<String, BTreeSet<String>>,
    due: BTreeSet<StaleItem>,
}

/// An item by its key; `None` removes the item.
pub(super) type ItemUpdate = (String, Option<item::Item>);

impl PolicyTracker {
    /// Indexes all policies. `refresh` computes their pods.
    pub(crate) fn from_state(state: &State) -> Self {
        let mut policies = Self::default();
        for (key, record) in state.entries(Kind::NetworkPolicy, None, None) {
            policies.update_policy(key, as_policy(record));
        }
        policies
    }

    pub(crate) fn is_due(&self) -> bool {
        !self.due.is_empty()
    }

    /// Applies one change.
    pub(crate) fn observe(&mut self, change: &Change) {
        if let Some((key, before, after)) = change.pod() {
            return self.observe_pod(key, before, after);
        }
        let is_gone = change.change_type == ChangeType::Deleted;
        let Some(key) = ObjectKey::from_object(change.object()) else {
            return;
        };
        match change.kind() {
            Some(Kind::NetworkPolicy) => {
                let policy = object::of(change.object()).filter(|_| !is_gone);
                self.update_policy(&key, policy);
            }
            Some(Kind::Namespace) => {
                let labels = |object: &Object| namespaces::labels(object::meta(object));
                let before = change.before().map(labels);
                let after = (!is_gone).then(|| labels(change.object()));
                if before != after {
                    self.observe_namespace(key.name(), after.as_ref());
                }
            }
            _ => {}
        }
    }

    fn observe_namespace(&mut self, name: &str, labels: Option<&BTreeMap<String, String>>) {
        for (id, selected) in &mut self.selections {
            let (NamespaceScope::With(selector), Some(matches)) = (&selected.query.scope, &selected.matches)
            else {
                continue;
            };
            let is_selected = labels.is_some_and(|labels| {
                Labels::from_selector(selector).is_ok_and(|selector| selector.matches(labels))
            });
            if is_selected != matches.namespaces.contains(name) {
                selected.matches = None;
                self.due.insert(StaleItem::Selection(id.clone()));
            }
        }
    }

    fn observe_pod(&mut self, key: &ObjectKey, before: Option<&PodRecord>, after: Option<&PodRecord>) {
        if let (Some(before), Some(after)) = (before, after)
            && Arc::ptr_eq(&before.template, &after.template)
            && before.node == after.node
            && address(before) == address(after)
        {
            return; // most status reports change nothing that policies depend on
        }
        let ids = [key.namespace(), ""].into_iter();
        for id in ids.filter_map(|place| self.by_namespace.get(place)).flatten() {
            let Some(selected) = self.selections.get_mut(id) else {
                continue;
            };
            let Some(mut matches) = selected.matches.take() else {
                continue;
            };
            let new =
                after.and_then(|pod| Some((pod.node.clone(), selected.select_pod(&matches, key, pod)?)));
            let mut put = |node: &SmolStr, member: Option<SelectedPod>| {
                let there = matches.pods.entry(node.clone()).or_default();
                let old = match member {
                    Some(member) => there.insert(key.clone(), member),
                    None => there.remove(key),
                };
                if there.is_empty() {
                    matches.pods.remove(node);
                }
                if old != member {
                    self.due.insert(StaleItem::Pods(id.clone(), node.clone()));
                }
            };
            let moved = before.filter(|before| new.as_ref().is_none_or(|(node, _)| *node != before.node));
            if let Some(before) = moved {
                put(&before.node, None);
            }
            if let Some((node, member)) = new {
                put(&node, Some(member));
            }
            selected.matches = Some(matches);
        }
    }

    /// Records a created, updated or deleted policy.
    fn update_policy(&mut self, key: &ObjectKey, new: Option<&NetworkPolicy>) {
        let mut queries = Vec::new();
        if let Some(policy) = new {
            policy_view(key, policy, &mut queries);
        }
        let mut uses: BTreeMap<String, (PodQuery, bool)> = BTreeMap::new();
        for (queries, from) in queries {
            uses.entry(queries.id()).or_insert((queries, false)).1 |= from;
        }
        let before = match new {
            Some(_) => self
                .selection_ids
                .insert(key.clone(), uses.keys().cloned().collect()),
            None => self.selection_ids.remove(key),
        };
        self.due.insert(StaleItem::Policy(key.clone()));
        for id in before.unwrap_or_default() {
            if !uses.contains_key(&id) {
                self.release_selection(&id, key);
            }
        }
        for (id, (queries, from)) in uses {
            let place = match &queries.scope {
                NamespaceScope::One(name) => name.clone(),
                NamespaceScope::All | NamespaceScope::With(_) => String::new(),
            };
            self.by_namespace.entry(place).or_default().insert(id.clone());
            let selected = self.selections.entry(id.clone());
            let selected = selected.or_insert_with(|| TrackedSelection::new(queries));
            if selected.users.insert(key.clone(), from) != Some(from) {
                self.due.insert(StaleItem::Selection(id));
            }
        }
    }

    fn release_selection(&mut self, id: &str, key: &ObjectKey) {
        if let Some(selected) = self.selections.get_mut(id) {
            selected.users.remove(key);
            self.due.insert(StaleItem::Selection(id.to_owned()));
        }
    }

    /// Returns the items that changed since the last call. `state` must contain exactly the observed changes.
    pub(super) fn refresh(&mut self, state: &State) -> Vec<ItemUpdate> {
        let mut updates = Vec::new();
        for due in std::mem::take(&mut self.due) {
            match due {
                StaleItem::Policy(key) => {
                    let policy = state.records.get(&key).and_then(as_policy);
                    let view =
                        policy.map(|policy| item::Item::Policy(policy_view(&key, policy, &mut Vec::new())));
                    updates.push((super::item_key(&key), view));
                }
                StaleItem::Selection(id) => self.refresh_selection(state, &id, &mut updates),
                StaleItem::Pods(id, node) => {
                    if let Some(selected) = self.selections.get_mut(&id) {
                        updates.push(pods_on(&id, selected, &node));
                    }
                }
            }
        }
        updates
    }

    fn refresh_selection(&mut self, state: &State, id: &str, updates: &mut Vec<ItemUpdate>) {
        let Some(selected) = self.selections.get_mut(id) else {
            return;
        };
        if selected.users.is_empty() {
            updates.push((format!("{SELECTION}{id}"), None));
            let nodes = std::mem::take(&mut selected.published_nodes);
            updates.extend(nodes.iter().map(|node| (key_of_pods(id, node), None)));
            self.selections.remove(id);
            self.by_namespace.retain(|_, ids| {
                ids.remove(id);
                !ids.is_empty()
            });
            return;
        }
        if selected.matches.is_none() {
            let matches = selected.compute_matches(state);
            let nodes: BTreeSet<SmolStr> = matches
                .pods
                .keys()
                .chain(&selected.published_nodes)
                .cloned()
                .collect();
            selected.matches = Some(matches);
            updates.extend(nodes.iter().map(|node| pods_on(id, selected, node)));
        }
        let namespaces = match (&selected.query.scope, &selected.matches) {
            (NamespaceScope::One(name), _) => vec![name.clone()],
            (NamespaceScope::With(_), Some(matches)) => matches.namespaces.iter().cloned().collect(),
            _ => Vec::new(),
        };
        let selection = Selection {
            id: id.to_owned(),
            everywhere: selected.query.scope == NamespaceScope::All,
            namespaces,
            pod_selector: Some(selected.query.pods.clone()),
            from: selected.users.values().any(|from| *from),
        };
        updates.push((format!("{SELECTION}{id}"), Some(item::Item::Selection(selection))));
    }
}

fn key_of_pods(id: &str, node: &str) -> String {
    format!("{SELECTION}{id}/{node}")
}

/// The pods of a selection that are on one node.
fn pods_on(id: &str, selected: &mut TrackedSelection, node: &SmolStr) -> ItemUpdate {
    let pods = selected
        .matches
        .as_ref()
        .and_then(|matches| matches.pods.get(node));
    let Some(pods) = pods else {
        selected.published_nodes.remove(node);
        return (key_of_pods(id, node), None);
    };
    selected.published_nodes.insert(node.clone());
    // Sorted by address, so that a different pod name does not change the item.
    let members: BTreeSet<SelectedPod> = pods.values().copied().collect();
    let port = selected.query.port.as_ref();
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
pub(crate) fn as_policy(record: &Record) -> Option<&NetworkPolicy> {
    match record {
        Record::Whole(object) => object::of(object),
        Record::Pod(_) => None,
    }
}

/// Builds a policy's item. `queries` receives its selectors, each with whether it belongs to an ingress rule.
pub(super) fn policy_view(
    key: &ObjectKey,
    policy: &NetworkPolicy,
    queries: &mut Vec<(PodQuery, bool)>,
) -> PolicyView {
    let spec = policy.spec.clone().unwrap_or_default();
    let (ingress, egress) = (has_policy_type(&spec, INGRESS), has_policy_type(&spec, EGRESS));
    let from = spec.ingress.iter().filter(|_| ingress);
    let from = from.map(|rule| peer_rule(key.namespace(), &rule.from, &rule.ports, true, queries));
    let from = from.collect();
    let to = spec.egress.iter().filter(|_| egress);
    let to = to.map(|rule| peer_rule(key.namespace(), &rule.to, &rule.ports, false, queries));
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
    queries: &mut Vec<(PodQuery, bool)>,
) -> PeerRule {
    let mut ask = |asking: PodQuery| {
        let id = asking.id();
        queries.push((asking, from));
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
    let anywhere = |name: &(String, String)| PodQuery {
        scope: NamespaceScope::All,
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
            None => NamespaceScope::One(namespace.to_owned()),
            Some(selector) if *selector == LabelSelector::default() => NamespaceScope::All,
            Some(selector) => NamespaceScope::With(selector.clone()),
        };
        let asking = PodQuery {
            scope: places,
            pods: peer.pod_selector.clone().unwrap_or_default(),
            port: None,
        };
        for name in &names {
            let port = Some(name.clone());
            rule.named.push(ask(PodQuery {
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
mod tests;
