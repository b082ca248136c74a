//! The state's maps and indices, and the queries on them.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use model::kinds::replication_controller;
use model::object::Typed;
use model::{Kind, object};
use proto::state::v1::{CaRotation, ClusterSettings, CommandReply, Key, Past, Revocation, Token};
use proto::v1::object::Object as Any;
use proto::v1::{Deployment, Job, LabelSelector, Namespace, Node, Object, Pod, PodTemplateSpec, ReplicaSet};
use smol_str::SmolStr;

use crate::LEASE_MS;
use crate::apply::restore::StagedRestore;
use crate::collections::string_map::{NodeNameMap, StringMap};
use crate::collections::uid_index::UidIndex;
use crate::fit::node_load::{self, NodeLoad};
use crate::history::History;
use crate::index::{Indices, KeysByPhase, NodePods};
use crate::key::ObjectKey;
use crate::kinds::hosts::HostClaims;
use crate::last_applied::LastAppliedStore;
use crate::record::{PodRecord, Record, Template};
use crate::reply_cache::ReplyCache;

/// The verb of an undo in the history.
const UNDO: &str = "undo";

/// Certificate revocations, by identity.
pub type Revocations = OrdMap<String, Arc<Revocation>>;

/// The whole replicated state. A clone is a cheap snapshot that shares all data with the original until either changes.
#[derive(Clone, Debug, Default)]
pub struct State {
    pub(crate) revision: u64,
    /// The schema level; 0 if it was never raised. See [`State::level`].
    pub(crate) level: u32,
    pub(crate) settings: Option<Arc<ClusterSettings>>,
    pub(crate) records: OrdMap<ObjectKey, Record>,
    /// Templates by hash, with the number of pods that use each.
    pub(crate) templates: OrdMap<u64, Vec<(Arc<Template>, usize)>>,
    pub(crate) by_uid: UidIndex,
    /// Dependents by their owners' uids.
    pub(crate) by_owner: StringMap<KeysByPhase>,
    /// Uids in `by_owner` that are not in `by_uid`.
    pub(crate) missing_owners: OrdSet<Arc<str>>,
    /// Pods that are bound, by node.
    pub(crate) by_node: NodeNameMap<NodePods>,
    /// Objects with a deletion timestamp.
    pub(crate) deleting: OrdSet<ObjectKey>,
    /// Pods and ReplicaSets without a controller.
    pub(crate) unmanaged: OrdSet<ObjectKey>,
    /// The first address of each node's pod CIDR.
    pub(crate) pod_cidrs: OrdSet<(u32, ObjectKey)>,
    /// Indices of individual kinds.
    pub(crate) indices: Indices,
    /// The claims that decide the owner of each host. They depend on the order of writes, so they are stored and not derived.
    pub(crate) hosts: HostClaims,
    pub(crate) tokens: OrdMap<String, Arc<Token>>,
    pub(crate) revocations: Revocations,
    /// The last CA rotation.
    pub(crate) rotation: Option<Arc<CaRotation>>,
    pub(crate) replies: ReplyCache,
    pub(crate) last_applied: LastAppliedStore,
    pub(crate) history: History,
    /// A restore in progress.
    pub(crate) staged_restore: Option<Arc<StagedRestore>>,
}

impl State {
    /// Creates an empty state. Commands that need settings are rejected until `ClusterSettings` is applied.
    pub fn new() -> State {
        State::default()
    }

    /// Returns the stored object of type `T` with this namespace and name; always `None` for a pod.
    pub fn find_typed<T: Typed>(&self, namespace: &str, name: &str) -> Option<&T> {
        self.records
            .get(&ObjectKey::new(T::KIND, namespace, name))?
            .typed()
    }

    /// Returns the revision of the last change.
    #[inline]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the cluster settings; `None` before the cluster is initialized.
    pub fn settings(&self) -> Option<&ClusterSettings> {
        self.settings.as_deref()
    }

    /// Returns the length of a newly granted node lease, in milliseconds.
    pub fn lease_ms(&self) -> u32 {
        match self.settings().map_or(0, |settings| settings.lease_ms) {
            0 => LEASE_MS,
            length => length,
        }
    }

    /// Returns the length of the longest lease that a node may still hold, in milliseconds.
    pub fn longest_lease_ms(&self) -> u32 {
        let previous = self.settings().map_or(0, |settings| settings.previous_lease_ms);
        self.lease_ms().max(previous)
    }

    /// Returns the object under a key; `None` also for an unknown kind.
    pub fn get(&self, key: &Key) -> Option<Object> {
        let key = ObjectKey::from_proto(key)?;
        Some(self.records.get(&key)?.object(&key))
    }

    /// Whether there is an object under this key.
    pub fn contains(&self, key: &Key) -> bool {
        ObjectKey::from_proto(key).is_some_and(|key| self.records.contains_key(&key))
    }

    /// Returns the stored records of all objects, by key.
    #[inline]
    pub fn records(&self) -> &OrdMap<ObjectKey, Record> {
        &self.records
    }

    /// Whether an object with this uid exists.
    #[inline]
    pub fn has_uid(&self, uid: &str) -> bool {
        self.by_uid.contains_key(uid)
    }

    /// Like [`State::key_by_uid`], without a conversion to protobuf.
    #[inline]
    pub fn object_key_by_uid(&self, uid: &str) -> Option<&ObjectKey> {
        self.by_uid.get(uid)
    }

    /// Returns the uids that owner references name but that no object has.
    #[inline]
    pub fn missing_owners(&self) -> &OrdSet<Arc<str>> {
        &self.missing_owners
    }

    /// Returns the objects that have a deletion timestamp.
    #[inline]
    pub fn terminating_keys(&self) -> &OrdSet<ObjectKey> {
        &self.deleting
    }

    /// Returns the pods and ReplicaSets that have no controller.
    pub fn unmanaged_keys(&self) -> &OrdSet<ObjectKey> {
        &self.unmanaged
    }

    /// Returns the names of all nodes that pods are bound to, including deleted nodes.
    pub fn nodes_with_pods(&self) -> impl Iterator<Item = &SmolStr> {
        self.by_node.keys()
    }

    /// Returns the distinct templates of all pods.
    pub fn pod_templates(&self) -> impl Iterator<Item = &Template> {
        self.templates.values().flatten().map(|(template, _)| &**template)
    }

    /// The object with this uid.
    pub fn by_uid(&self, uid: &str) -> Option<Object> {
        let key = self.by_uid.get(uid)?;
        Some(self.records.get(key)?.object(key))
    }

    /// The key of the object with this uid.
    pub fn key_by_uid(&self, uid: &str) -> Option<Key> {
        self.by_uid.get(uid).map(ObjectKey::to_proto)
    }

    /// Lists the objects of a kind in one or all namespaces, ordered by namespace and name. `after` continues a paged list.
    pub fn list<'a>(
        &'a self,
        kind: Kind,
        namespace: Option<&'a str>,
        after: Option<&Key>,
    ) -> impl Iterator<Item = Object> + 'a {
        self.entries(kind, namespace, after)
            .map(|(key, record)| record.object(key))
    }

    /// How many objects of this kind there are.
    pub fn count(&self, kind: Kind) -> usize {
        self.entries(kind, None, None).count()
    }

    /// Every node, by name.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.entries(Kind::Node, None, None)
            .filter_map(|(_, record)| record.node())
    }

    /// Whether a node exists and is not marked lost. A node's lease is valid only while this is true, because its at-most-once pods may be
    /// replaced once it is lost or deleted.
    pub fn is_node_alive(&self, node: &str) -> bool {
        self.node(node)
            .is_some_and(|node| !crate::kinds::nodes::is_lost(node))
    }

    /// Returns an at-most-once pod that may still run on a deleted node. No machine may take the node's name until the pod is removed.
    pub fn fenced_pod_on_deleted_node(&self, node: &str) -> Option<Key> {
        if self.node(node).is_some() {
            return None;
        }
        let mut pods = self.pod_records_on(node);
        let found = pods.find(|(_, pod)| pod.may_run_fenced());
        found.map(|(key, _)| key.to_proto())
    }

    /// Whether any pod is unscheduled. This scans all pods.
    pub fn has_unbound_pods(&self) -> bool {
        let mut pods = self.entries(Kind::Pod, None, None);
        pods.any(|(_, record)| record.pod().is_some_and(|pod| !pod.is_bound()))
    }

    /// Returns the pods that are bound to a node.
    pub fn pods_on<'a>(&'a self, node: &str) -> impl Iterator<Item = Pod> + 'a {
        self.pod_records_on(node).map(|(key, pod)| pod.assemble(key))
    }

    /// Returns the pods of a node whose desired state changed after a revision. Status changes, which the agent reported itself, do not
    /// count.
    pub fn pods_changed_on<'a>(&'a self, node: &str, after: u64) -> impl Iterator<Item = Pod> + 'a {
        let pods = self
            .pod_records_on(node)
            .filter(move |(_, pod)| pod.desired_revision > after);
        pods.map(|(key, pod)| pod.assemble(key))
    }

    /// Returns the uid and desired revision of each pod on a node. An agent's copy with that resourceVersion or a later one is up to date.
    pub fn pod_versions_on<'a>(&'a self, node: &str) -> impl Iterator<Item = (&'a str, u64)> + 'a {
        self.pod_records_on(node)
            .map(|(_, pod)| (pod.uid.as_ref(), pod.desired_revision))
    }

    /// Objects that name this uid among their owners.
    pub fn owned_by<'a>(&'a self, uid: &str) -> impl Iterator<Item = Object> + 'a {
        self.owned(uid).map(|(key, record)| record.object(key))
    }

    /// Join tokens, with the hashes of their secrets.
    pub fn tokens(&self) -> impl Iterator<Item = &Token> {
        self.tokens.values().map(AsRef::as_ref)
    }

    /// One join token.
    pub fn token(&self, id: &str) -> Option<&Token> {
        self.tokens.get(id).map(AsRef::as_ref)
    }

    /// Returns the certificate revocations, by identity.
    pub fn revocations(&self) -> &Revocations {
        &self.revocations
    }

    /// Returns the progress of the last CA rotation; `None` if the cluster still has its first CA.
    pub fn ca_rotation(&self) -> Option<&Arc<CaRotation>> {
        self.rotation.as_ref()
    }

    /// Returns the cached reply to a recent request.
    pub fn reply(&self, request_id: &str) -> Option<CommandReply> {
        self.replies.get(request_id)
    }

    /// Returns each field manager's last applied configuration of an object, in the form of `model::apply::merge::last_applied`.
    pub fn last_applied(&self, key: &Key) -> Vec<(String, Object)> {
        let Some(key) = ObjectKey::from_proto(key) else {
            return Vec::new();
        };
        let configs = self.last_applied.get_decoded(&key);
        configs
            .map(|(manager, configs)| (manager.to_owned(), configs))
            .collect()
    }

    /// Returns the retained history of an object, oldest first. The object may be deleted.
    pub fn history(&self, key: &Key) -> Vec<Past> {
        let key = ObjectKey::from_proto(key);
        key.map_or_else(Vec::new, |key| self.history.for_object(&key).collect())
    }

    /// Returns the history entry with this revision, if it is retained.
    pub fn history_entry(&self, revision: u64) -> Option<Past> {
        self.history.at(revision)
    }

    /// Drops the history of deleted namespaces whose names were reused. Versions below `Feature::LastAppliedInHistory`
    /// kept it.
    pub(crate) fn forget_former_namespaces(&mut self) {
        let namespaces = self.entries(Kind::Namespace, None, None);
        let created = namespaces.filter_map(|(key, _)| {
            let created = self
                .history
                .for_object(key)
                .filter(|past| past.created && past.verb != UNDO);
            Some((key.name().to_owned(), created.last()?.revision))
        });
        for (namespace, created) in created.collect::<Vec<_>>() {
            self.history.forget_namespace(&namespace, created);
        }
    }

    /// Like [`State::list`], but returns the stored records without copying them.
    pub fn entries<'a>(
        &'a self,
        kind: Kind,
        namespace: Option<&'a str>,
        after: Option<&Key>,
    ) -> impl Iterator<Item = (&'a ObjectKey, &'a Record)> + 'a {
        let first = Bound::Included(ObjectKey::new(kind, namespace.unwrap_or(""), ""));
        let start = match after {
            Some(after) => first_after(first, ObjectKey::new(kind, &after.namespace, &after.name)),
            None => first,
        };
        self.records
            .range((start, Bound::Unbounded))
            .take_while(move |(key, _)| {
                let wanted =
                    !kind.namespaced() || namespace.is_none_or(|namespace| key.namespace() == namespace);
                key.kind == kind && wanted
            })
    }

    /// Returns the records that name this uid among their owners.
    pub fn owned<'a>(&'a self, uid: &str) -> impl Iterator<Item = (&'a ObjectKey, &'a Record)> + 'a {
        self.records_of(self.by_owner.get(uid).into_iter().flat_map(KeysByPhase::iter))
    }

    /// Looks up the records of keys that are in ascending order.
    pub(crate) fn records_of<'a>(
        &'a self,
        keys: impl Iterator<Item = &'a ObjectKey> + 'a,
    ) -> impl Iterator<Item = (&'a ObjectKey, &'a Record)> + 'a {
        // The pods of one owner share a name prefix, so the next key is usually the next record and needs no search.
        let mut behind = None;
        keys.filter_map(move |key| {
            if key.kind != Kind::Pod {
                return Some((key, self.records.get(key)?));
            }
            let is_it = |(found, _): &(&ObjectKey, &Record)| *found == key;
            let next = behind.as_mut().and_then(Iterator::next).filter(is_it);
            next.or_else(|| {
                behind
                    .insert(self.records.range::<_, ObjectKey>(key..))
                    .next()
                    .filter(is_it)
            })
        })
    }

    /// Returns the records of the pods that are bound to a node.
    pub fn pod_records_on<'a>(
        &'a self,
        node: &str,
    ) -> impl Iterator<Item = (&'a ObjectKey, &'a Arc<PodRecord>)> + 'a {
        let keys = self
            .by_node
            .get(node)
            .into_iter()
            .flat_map(|there| there.pods.iter());
        keys.filter_map(|key| Some((key, self.records.get(key)?.pod()?)))
    }

    /// Returns the total requests of the pods on a node.
    #[inline]
    pub fn load_of(&self, node: &str) -> &NodeLoad {
        self.by_node
            .get(node)
            .map_or(&node_load::NONE, |there| &there.load)
    }

    /// Whether the object exists.
    pub fn has_record(&self, kind: Kind, namespace: &str, name: &str) -> bool {
        self.records.contains_key(&ObjectKey::new(kind, namespace, name))
    }

    /// Returns a Node.
    pub fn node(&self, name: &str) -> Option<&Node> {
        self.records.get(&ObjectKey::new(Kind::Node, "", name))?.node()
    }

    /// Returns a Namespace.
    pub fn namespace(&self, name: &str) -> Option<&Namespace> {
        self.records
            .get(&ObjectKey::new(Kind::Namespace, "", name))?
            .namespace()
    }

    /// Returns the existing shared template with this content, or a new one.
    pub fn intern(&self, content: PodTemplateSpec) -> Arc<Template> {
        let template = Template::new(content);
        let same = self.templates.get(&template.hash).into_iter().flatten();
        let same = same
            .map(|(there, _)| there)
            .find(|there| there.content == template.content);
        same.cloned().unwrap_or_else(|| Arc::new(template))
    }
}

fn first_after(first: Bound<ObjectKey>, after: ObjectKey) -> Bound<ObjectKey> {
    match first {
        Bound::Included(first) if first > after => Bound::Included(first),
        _ => Bound::Excluded(after),
    }
}

impl Record {
    /// Returns the pod, if the record is one.
    #[inline]
    pub fn pod(&self) -> Option<&Arc<PodRecord>> {
        match self {
            Record::Pod(pod) => Some(pod),
            Record::Whole(_) => None,
        }
    }

    pub(crate) fn node(&self) -> Option<&Node> {
        match self.whole()? {
            Any::Node(node) => Some(node),
            _ => None,
        }
    }

    /// Returns the Namespace, if the record is one.
    pub fn namespace(&self) -> Option<&Namespace> {
        match self.whole()? {
            Any::Namespace(namespace) => Some(namespace),
            _ => None,
        }
    }

    /// Returns the Deployment, if the record is one.
    pub fn deployment(&self) -> Option<&Deployment> {
        match self.whole()? {
            Any::Deployment(deployment) => Some(deployment),
            _ => None,
        }
    }

    /// Returns the ReplicaSet, if the record is one.
    pub fn replica_set(&self) -> Option<&ReplicaSet> {
        match self.whole()? {
            Any::ReplicaSet(set) => Some(set),
            _ => None,
        }
    }

    /// Returns the Job, if the record is one.
    pub fn job(&self) -> Option<&Job> {
        match self.whole()? {
            Any::Job(job) => Some(job),
            _ => None,
        }
    }

    /// Returns the selector by which a workload adopts pods.
    pub fn selector(&self) -> Option<Cow<'_, LabelSelector>> {
        let selector = match self.whole()? {
            Any::ReplicaSet(set) => set.spec.as_ref()?.selector.as_ref(),
            Any::StatefulSet(set) => set.spec.as_ref()?.selector.as_ref(),
            Any::DaemonSet(set) => set.spec.as_ref()?.selector.as_ref(),
            // A generated selector is not stored.
            Any::Job(job) => job
                .spec
                .as_ref()
                .filter(|spec| spec.manual_selector)?
                .selector
                .as_ref(),
            Any::ReplicationController(it) => {
                return Some(Cow::Owned(replication_controller::selector(
                    &it.spec.as_ref()?.selector,
                )));
            }
            _ => None,
        };
        selector.map(Cow::Borrowed)
    }

    /// Returns the desired number of pods, for workload kinds that have one.
    pub fn replicas(&self) -> Option<i32> {
        match self.whole()? {
            Any::Deployment(it) => Some(it.spec.as_ref()?.replicas.unwrap_or(1)),
            Any::ReplicaSet(it) => Some(it.spec.as_ref()?.replicas.unwrap_or(1)),
            Any::ReplicationController(it) => Some(it.spec.as_ref()?.replicas.unwrap_or(1)),
            Any::StatefulSet(it) => Some(it.spec.as_ref()?.replicas.unwrap_or(1)),
            Any::DaemonSet(it) => Some(it.status.as_ref()?.desired_number_scheduled),
            _ => None,
        }
    }

    /// Returns the object if it has this type; always `None` for a pod.
    pub fn typed<T: Typed>(&self) -> Option<&T> {
        match self {
            Record::Pod(_) => None,
            Record::Whole(object) => object::of(object),
        }
    }

    fn whole(&self) -> Option<&Any> {
        match self {
            Record::Pod(_) => None,
            Record::Whole(object) => object.object.as_ref(),
        }
    }

    /// Returns all labels, including a pod's per-pod labels.
    pub fn labels(&self, key: &ObjectKey) -> Cow<'_, BTreeMap<String, String>> {
        match self {
            Record::Pod(pod) => pod.labels(key),
            Record::Whole(object) => Cow::Borrowed(&object::meta(object).labels),
        }
    }
}
