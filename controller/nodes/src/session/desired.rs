//! Computes the diff between what an agent has received and the desired state of its node. Pure.

mod host_users;
mod pods;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::kinds::ingress::support::is_proxy_secret;
use model::pod_spec::references::ObjectRef;
use model::{Kind, object};
use proto::Message;
use proto::v1::object::Object as Any;
use proto::v1::{Node, Object, Pod, Secret};
use rpc::v1::{Desired, HeldPod, Leaving, Peer, Puller};
use state::State;
use state::node_view::Certificates;

use self::pods::SentPods;
use super::service_account;

/// The target size of one message. With one more object of the maximum size, it stays below the gRPC limit of 4 MiB.
pub(super) const PART_BYTES_MAX: usize = 2 << 20;
const _: () = assert!(PART_BYTES_MAX + state::OBJECT_BYTES_MAX < 4 << 20);

/// The nodes that other nodes have routes to, by name.
pub(super) type Peers = BTreeMap<String, Peer>;

/// Returns the routing information of a node, or `None` while it has no address.
pub(super) fn peer(node: &Node) -> Option<Peer> {
    let pod_cidr = node.spec.as_ref()?.pod_cidr.clone();
    let addresses = &node.status.as_ref()?.addresses;
    let address = addresses.iter().find(|address| address.r#type == INTERNAL_IP)?;
    (!pod_cidr.is_empty()).then(|| Peer {
        name: node
            .metadata
            .as_ref()
            .map(|meta| meta.name.clone())
            .unwrap_or_default(),
        address: address.address.clone(),
        pod_cidr,
    })
}

/// The type of the address by which nodes reach each other.
pub(super) const INTERNAL_IP: &str = "InternalIP";

/// The objects that an agent has, according to its Hello and the messages sent since.
#[derive(Debug)]
pub(super) struct AgentView {
    /// The revision up to which the agent is current.
    revision: u64,
    pods: SentPods,
    /// The ConfigMaps and Secrets sent, with their resourceVersions. `None` means that the object was reported as missing.
    used: BTreeMap<ObjectRef, Option<String>>,
    /// The TLS Secrets that the node needs for Ingresses.
    certificates: Certificates,
    /// `certificates` as of the last diff.
    sent_certificates: Certificates,
    /// ServiceAccounts with image pull Secrets.
    pullers: Vec<Puller>,
    /// `None` before the first diff.
    peers: Option<Arc<Peers>>,
}

impl AgentView {
    /// Starts from the revision and the pods in the agent's Hello.
    pub(super) fn new(revision: u64, held: Vec<HeldPod>) -> Self {
        Self {
            revision,
            pods: SentPods::new(held),
            used: BTreeMap::new(),
            certificates: Certificates::default(),
            sent_certificates: Certificates::default(),
            pullers: Vec::new(),
            peers: None,
        }
    }

    /// Sets the TLS Secrets that the node needs, and returns whether they changed.
    pub(super) fn set_certificates(&mut self, certificates: Certificates) -> bool {
        let is_new = self.certificates != certificates;
        self.certificates = certificates;
        is_new
    }

    /// Returns the revision up to which the agent is current.
    pub(super) fn revision(&self) -> u64 {
        self.revision
    }

    /// Whether this pod was assigned to the agent, which may then report on it.
    pub(super) fn has_pod(&self, uid: &str) -> bool {
        self.peers.is_some() && self.pods.contains(uid)
    }

    /// Returns the messages that bring the agent up to `state`; none if it is current. The first diff is complete. ConfigMaps and Secrets
    /// that were already sent are compared only if `used_changed` is set.
    pub(super) fn diff(
        &mut self,
        state: &State,
        node: &str,
        peers: &Arc<Peers>,
        used_changed: bool,
    ) -> Vec<Desired> {
        let before = self.revision;
        let complete = self.peers.is_none();
        let mut head = Desired {
            revision: state.revision(),
            complete,
            ..Default::default()
        };
        let pods = self.pods.update(state, node, &mut head);
        let pullers = self.accounts_with_pull_secrets(state);
        if complete || pullers != self.pullers {
            self.pullers = pullers;
            head.pullers_changed = true;
            head.pullers.clone_from(&self.pullers);
        }
        let (used, gone) = self.diff_referenced_objects(state, complete || used_changed);
        for (kind, key) in gone {
            match kind {
                Kind::Secret => head.removed_secrets.push(key),
                _ => head.removed_config_maps.push(key),
            }
        }
        if self.peers.as_ref().is_none_or(|known| {
            !Arc::ptr_eq(known, peers) && other_peers(known, node).ne(other_peers(peers, node))
        }) {
            head.peers_changed = true;
            head.peers = other_peers(peers, node).cloned().collect();
        }
        self.peers = Some(peers.clone());
        let has_changes = complete
            || head.peers_changed
            || head.pullers_changed
            || !(head.removed.is_empty() && head.removed_config_maps.is_empty())
            || !(head.removed_secrets.is_empty() && pods.is_empty() && used.is_empty());
        if !has_changes {
            return Vec::new();
        }
        self.revision = state.revision();
        split_into_messages(head, used, pods, before)
    }

    /// Returns the pods' ServiceAccounts that have image pull Secrets.
    fn accounts_with_pull_secrets(&self, state: &State) -> Vec<Puller> {
        let named = self.pods.used();
        let accounts: BTreeSet<&ObjectRef> =
            named.filter(|(kind, _)| *kind == Kind::ServiceAccount).collect();
        let accounts = accounts.into_iter();
        accounts
            .filter_map(|account| service_account::image_pull_secrets(state, account))
            .collect()
    }

    /// Returns the ConfigMaps and Secrets to send, and the keys of the missing ones.
    fn diff_referenced_objects(&mut self, state: &State, all: bool) -> (Vec<Object>, Vec<ObjectRef>) {
        let of_accounts: Vec<ObjectRef> = self
            .pullers
            .iter()
            .flat_map(service_account::secrets_of)
            .collect();
        let of_pods = self.pods.used();
        let of_pods = of_pods.filter(|(kind, _)| *kind != Kind::ServiceAccount);
        let of_pods: BTreeSet<&ObjectRef> = of_pods.chain(&of_accounts).collect();
        self.used.retain(|one, _| of_pods.contains(one));
        let (mut send, mut gone) = (Vec::new(), Vec::new());
        for key in self.certificates.changed_since(&self.sent_certificates) {
            let one = (Kind::Secret, key.to_owned());
            if of_pods.contains(&one) {
                self.used.remove(&one); // the loop below sends it
                continue;
            }
            // Only certificates and password hashes are sent, so that an Ingress cannot expose any other Secret to the nodes.
            match look_up(state, &one).filter(is_for_proxy) {
                Some(secret) => send.push(secret),
                None => gone.push(one),
            }
        }
        self.sent_certificates = self.certificates.clone();
        for one in of_pods {
            let known = self.used.get(one);
            if known.is_some() && !all {
                continue;
            }
            let found = look_up(state, one);
            let version = found
                .as_ref()
                .map(|object| object::meta(object).resource_version.clone());
            if known == Some(&version) {
                continue;
            }
            self.used.insert(one.clone(), version);
            match found {
                Some(object) => send.push(object),
                None => gone.push(one.clone()),
            }
        }
        (send, gone)
    }
}

fn other_peers<'a>(peers: &'a Peers, node: &'a str) -> impl Iterator<Item = &'a Peer> {
    peers.values().filter(move |peer| peer.name != node)
}

pub(super) fn look_up(state: &State, (kind, key): &ObjectRef) -> Option<Object> {
    let (namespace, name) = key.split_once('/')?;
    let mut found = state.get(&object::make_key(*kind, namespace, name))?;
    object::meta_mut(&mut found).managed_fields.clear(); // agents do not use them
    // A Secret rotation reaches the pods of an earlier revision under the name of the copy that they mount.
    if let Some(Any::Secret(copy)) = &mut found.object
        && let Some(name) = copy
            .metadata
            .as_ref()
            .and_then(model::config_rollout::superseding_secret)
        && let Some(rotated) = state
            .get(&object::make_key(*kind, namespace, &name))
            .and_then(object::into::<Secret>)
    {
        copy.data = rotated.data;
    }
    Some(found)
}

fn is_for_proxy(object: &Object) -> bool {
    object::of::<Secret>(object).is_some_and(is_proxy_secret)
}

/// Splits a diff into messages, of which only the last has the new revision. ConfigMaps and Secrets precede the pods that use them. Secrets
/// come first, because after the first message an agent treats a Secret that it lacks as nonexistent.
fn split_into_messages(
    head: Desired,
    mut used: Vec<Object>,
    pods: Vec<(Pod, Option<Leaving>)>,
    before: u64,
) -> Vec<Desired> {
    used.sort_by_key(|object| !matches!(object.object, Some(Any::Secret(_))));
    let revision = head.revision;
    let mut parts = Vec::new();
    let mut bytes = head.encoded_len();
    let mut part = head;
    let mut make_space = |part: &mut Desired, next: usize| {
        if bytes + next > PART_BYTES_MAX && bytes > 0 {
            parts.push(std::mem::take(part));
            bytes = 0;
        }
        bytes += next;
    };
    for object in used {
        make_space(&mut part, object.encoded_len());
        match object.object {
            Some(Any::ConfigMap(map)) => part.config_maps.push(*map),
            Some(Any::Secret(secret)) => part.secrets.push(*secret),
            // Pods reference no other kind.
            _ => {}
        }
    }
    for (pod, leaving) in pods {
        make_space(&mut part, pod.encoded_len());
        part.pods.push(pod);
        part.leaving.extend(leaving);
    }
    parts.push(part);
    for part in &mut parts {
        part.revision = before;
    }
    if let Some(last) = parts.last_mut() {
        last.revision = revision;
    }
    parts
}

#[cfg(test)]
mod tests;
