//! The stored form of objects. A pod is a reference to a shared template plus its own fields; other kinds are stored whole.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::Ipv4Addr;
use std::sync::Arc;

use model::annotations::at_most_once;
use model::kinds::job::{COMPLETION_INDEX, GIVEN_UP};
use model::{Kind, object};
use proto::Message;
use proto::Timestamp;
use proto::v1::object::Object as Any;
use proto::v1::{Object, ObjectMeta, OwnerReference, Pod, PodSpec, PodStatus, PodTemplateSpec, Toleration};
use smol_str::SmolStr;

use crate::fields::conditions;
use crate::fields::quantity::Requests;
use crate::fit::SchedulingConstraints;
use crate::key::ObjectKey;
use crate::kinds::job;
use crate::kinds::pod_ordinal;
use crate::{SCHEMA_LEVEL_MIN, schema_level};

/// Longest time that a ready pod waits for all nodes to route to it, in milliseconds.
pub const ROUTING_WAIT_MS_MAX: i64 = 5_000;

/// Whether a pod has been ready for less than `wait` milliseconds. `ready_since` comes from the node's clock, which may be ahead, so no
/// times are compared when `wait` is 0.
#[inline]
pub fn is_recently_ready(ready_since: i64, wait: i64, now: i64) -> bool {
    wait > 0 && ready_since.saturating_add(wait) > now
}

/// Whether a pod became ready so recently that some node may not route to it yet. A time far in the future comes from a wrong clock.
#[inline]
pub fn may_be_unrouted(ready_since: i64, now: i64) -> bool {
    ready_since.abs_diff(now) < ROUTING_WAIT_MS_MAX.unsigned_abs()
}

/// The parts that pods of one origin share: labels, annotations, owners, finalizers and spec.
#[derive(Debug)]
pub struct Template {
    /// A hash of the content, used only for lookups.
    pub hash: u64,
    /// Of the metadata, only labels, annotations, owner references and finalizers are used.
    pub content: PodTemplateSpec,
    /// The uid of the pods' controller.
    pub controller_uid: Option<Arc<str>>,
    /// The resource requests for scheduling.
    pub requests: Requests,
    /// The lowest schema level of an agent that can run these pods.
    pub(crate) level: u32,
    /// The pods are at-most-once: one is replaced only after it is known to have stopped.
    pub fenced: bool,
    /// The pods have PersistentVolumeClaims.
    pub has_claims: bool,
    /// Affinity and spread constraints, if any.
    pub constraints: Option<Box<SchedulingConstraints>>,
    /// The encoded size of the content.
    bytes: usize,
}

impl Template {
    /// Parses the content and computes its hash. [`State::intern`](crate::State::intern) also deduplicates it.
    pub fn new(content: PodTemplateSpec) -> Template {
        let mut hasher = DefaultHasher::new();
        let encoded = content.encode_to_vec();
        encoded.hash(&mut hasher);
        let requests = Requests::from_spec(content.spec.as_ref().unwrap_or(&PodSpec::default()));
        let none = BTreeMap::new();
        let labels = content.metadata.as_ref().map_or(&none, |meta| &meta.labels);
        let manager = content
            .metadata
            .as_ref()
            .and_then(|meta| controller_ref(&meta.owner_references));
        Template {
            controller_uid: manager.map(|owner| owner.uid.as_str().into()),
            constraints: content
                .spec
                .as_ref()
                .and_then(|spec| SchedulingConstraints::parse(spec, labels)),
            level: content
                .spec
                .as_ref()
                .map_or(SCHEMA_LEVEL_MIN, schema_level::for_pod)
                .max(schema_level::for_pod_metadata(content.metadata.as_ref())),
            fenced: content
                .metadata
                .as_ref()
                .is_some_and(|meta| at_most_once::is_requested(&meta.annotations)),
            has_claims: content
                .spec
                .as_ref()
                .is_some_and(crate::kinds::storage::has_claims),
            hash: hasher.finish(),
            content,
            requests,
            bytes: encoded.len(),
        }
    }

    /// Returns the labels that all pods share.
    #[inline]
    pub fn labels(&self) -> &BTreeMap<String, String> {
        static NONE: BTreeMap<String, String> = BTreeMap::new();
        self.content.metadata.as_ref().map_or(&NONE, |meta| &meta.labels)
    }

    /// Returns the owner references.
    #[inline]
    pub fn owners(&self) -> &[OwnerReference] {
        self.content
            .metadata
            .as_ref()
            .map_or(&[], |meta| &meta.owner_references)
    }

    #[inline]
    pub(crate) fn finalizers(&self) -> &[String] {
        self.content
            .metadata
            .as_ref()
            .map_or(&[], |meta| &meta.finalizers)
    }

    /// Whether containers restart until they succeed, so that the owner has to count their restarts.
    #[inline]
    pub fn restarts_on_failure(&self) -> bool {
        self.spec().is_some_and(|spec| spec.restart_policy == "OnFailure")
    }

    /// Returns the pods' priority.
    #[inline]
    pub fn priority(&self) -> i32 {
        self.spec().map_or(0, |spec| spec.priority)
    }

    /// Returns the tolerations.
    #[inline]
    pub fn tolerations(&self) -> &[Toleration] {
        self.spec().map_or(&[], |spec| &spec.tolerations)
    }

    /// Returns the pod spec.
    #[inline]
    pub fn spec(&self) -> Option<&PodSpec> {
        self.content.spec.as_ref()
    }
}

/// The fields of a pod that are not in its template. Namespace and name are in its key.
#[derive(Clone, Debug)]
pub struct PodRecord {
    /// The shared template.
    pub template: Arc<Template>,
    /// `metadata.uid`.
    pub uid: Arc<str>,
    /// The revision of the last change.
    pub resource_version: u64,
    /// The revision of the last change that its node must receive, which excludes status changes.
    pub desired_revision: u64,
    /// The revision at which its readiness last changed or its deletion began. Nodes that have reached it route accordingly.
    pub routing_revision: u64,
    /// `metadata.generation`.
    pub generation: i32,
    /// `metadata.creationTimestamp`.
    pub created: Option<Timestamp>,
    /// `metadata.deletionTimestamp`.
    pub deleted: Option<Timestamp>,
    /// `metadata.deletionGracePeriodSeconds`.
    pub grace_seconds: Option<i32>,
    /// The node that it is bound to, or empty. Most names are short enough to be stored inline, here and as map keys.
    pub node: SmolStr,
    /// Its ordinal in a StatefulSet, which determines its hostname and some labels.
    pub ordinal: Option<i32>,
    /// Its completion index in an Indexed Job, which determines its hostname and some labels.
    pub index: Option<i32>,
    /// The only node that a DaemonSet's pod may run on, even while that node has no capacity.
    pub pinned_node: Option<Arc<str>>,
    /// The last reported status.
    pub status: CompactStatus,
}

/// A pod's status in encoded form, a tenth of the decoded size, plus the fields that reconcilers read.
#[derive(Clone, Debug, PartialEq)]
pub struct CompactStatus {
    bytes: Arc<[u8]>,
    /// The phase is `Succeeded` or `Failed`.
    pub finished: bool,
    /// The Ready condition is True.
    pub ready: bool,
    /// When the pod became ready, in milliseconds since 1970.
    pub ready_since: i64,
    /// The sum of the containers' restart counts.
    pub restarts: i32,
    /// Its node must terminate it and keep its logs.
    pub terminate_and_keep: bool,
    /// The pod's IP address, which may be its node's.
    pub(crate) address: Option<Ipv4Addr>,
    /// The pod has a nominated node, where victims are being preempted.
    is_nominated: bool,
}

impl CompactStatus {
    /// Encodes a status.
    pub fn new(status: &PodStatus) -> CompactStatus {
        let ready = status
            .conditions
            .iter()
            .find(|c| c.r#type == "Ready" && c.status == "True");
        let containers = status
            .init_container_statuses
            .iter()
            .chain(&status.container_statuses);
        CompactStatus {
            restarts: containers.fold(0, |sum, one| sum.saturating_add(one.restart_count)),
            bytes: status.encode_to_vec().into(),
            finished: is_finished(&status.phase),
            ready: ready.is_some(),
            terminate_and_keep: conditions::is_true(&status.conditions, GIVEN_UP),
            ready_since: ready.map_or(0, |c| millis(c.last_transition_time.as_ref())),
            address: status.pod_ip.parse().ok(),
            is_nominated: !status.nominated_node_name.is_empty(),
        }
    }

    /// Whether it equals `status`. The other fields derive from the bytes.
    #[inline]
    pub(crate) fn equals(&self, status: &PodStatus) -> bool {
        status.encode_to_vec() == *self.bytes
    }

    /// Decodes the whole status.
    #[inline]
    pub fn decoded(&self) -> PodStatus {
        PodStatus::decode(self.bytes.as_ref()).expect("encoded by `new`")
    }
}

/// Whether a phase is terminal.
pub(crate) fn is_finished(phase: &str) -> bool {
    phase == "Succeeded" || phase == "Failed"
}

/// Milliseconds since 1970; 0 for none.
#[inline]
pub fn millis(time: Option<&Timestamp>) -> i64 {
    time.map_or(0, |time| {
        time.seconds
            .saturating_mul(1000)
            .saturating_add(i64::from(time.nanos) / 1_000_000)
    })
}

/// Converts milliseconds since 1970 to a timestamp.
pub fn timestamp(millis: i64) -> Timestamp {
    let nanos = i32::try_from(millis.rem_euclid(1000) * 1_000_000).expect("below a thousand million");
    Timestamp {
        seconds: millis.div_euclid(1000),
        nanos,
    }
}

impl PodRecord {
    /// Whether the pod has a node.
    #[inline]
    pub fn is_bound(&self) -> bool {
        !self.node.is_empty()
    }

    /// Returns the nominated node while the pod waits for preemption.
    #[inline]
    pub fn nominated_node(&self) -> Option<SmolStr> {
        let waits = self.status.is_nominated && self.is_active() && !self.is_bound();
        waits.then(|| self.status.decoded().nominated_node_name.into())
    }

    /// Returns the requests that it holds on its node. A terminating pod keeps them, and a finished pod has none.
    #[inline]
    pub fn requests(&self) -> Option<&Requests> {
        (!self.status.finished).then_some(&self.template.requests)
    }

    /// Whether it is neither finished nor terminating.
    #[inline]
    pub fn is_active(&self) -> bool {
        !self.status.finished && self.deleted.is_none()
    }

    /// Whether it is at-most-once and may still be running, so that it must not be replaced yet.
    #[inline]
    pub fn may_run_fenced(&self) -> bool {
        self.template.fenced && self.is_bound() && !self.status.finished
    }

    /// Whether a deletion with this grace period can remove the pod without waiting for its node. Finalizers may still keep it.
    #[inline]
    pub(crate) fn can_remove_at_once(&self, grace: i32) -> bool {
        // Without a grace period a pod is removed before its node stops it. An at-most-once pod is killed at once too, but is removed only
        // after it has stopped.
        (grace == 0 && !self.may_run_fenced()) || !self.is_bound() || self.status.finished
    }

    /// Whether it is deleted and finished, and only finalizers keep it.
    #[inline]
    pub fn awaits_finalizers(&self) -> bool {
        self.deleted.is_some() && self.status.finished && !self.template.finalizers().is_empty()
    }

    /// Returns the encoded size of the whole pod, without its names.
    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        self.template.bytes + self.status.bytes.len()
    }

    /// Returns all labels, including the per-pod ones.
    pub fn labels(&self, key: &ObjectKey) -> Cow<'_, BTreeMap<String, String>> {
        let shared = self.template.labels();
        if !self.has_own_identity() {
            return Cow::Borrowed(shared);
        }
        let mut labels = shared.clone();
        if let Some(number) = self.ordinal {
            pod_ordinal::add_labels(&mut labels, key.name(), number);
        }
        if let Some(index) = self.index {
            labels.insert(COMPLETION_INDEX.to_owned(), index.to_string());
        }
        Cow::Owned(labels)
    }

    /// Whether it has labels and a hostname in addition to its template's.
    #[inline]
    pub(crate) fn has_own_identity(&self) -> bool {
        self.ordinal.is_some() || self.index.is_some()
    }

    pub(crate) fn meta(&self, key: &ObjectKey) -> ObjectMeta {
        let mut meta = self.template.content.metadata.clone().unwrap_or_default();
        if let Some(number) = self.ordinal {
            pod_ordinal::add_labels(&mut meta.labels, key.name(), number);
        }
        if let Some(index) = self.index {
            job::add_index_metadata(&mut meta, index);
        }
        meta.name = key.name().to_owned();
        meta.namespace = key.namespace().to_owned();
        meta.uid = self.uid.as_ref().to_owned();
        meta.resource_version = self.resource_version.to_string();
        meta.generation = self.generation;
        meta.creation_timestamp = self.created;
        meta.deletion_timestamp = self.deleted;
        meta.deletion_grace_period_seconds = self.grace_seconds;
        meta
    }

    /// Builds the whole Pod from the record and its template.
    pub fn assemble(&self, key: &ObjectKey) -> Pod {
        let mut spec = self.template.content.spec.clone();
        let content = spec.get_or_insert_default();
        if content.service_account_name.is_empty() {
            model::default::SERVICE_ACCOUNT.clone_into(&mut content.service_account_name);
        }
        content.held_requests.clear();
        if self.is_bound() {
            self.node.as_str().clone_into(&mut content.node_name);
        }
        if self.ordinal.is_some() {
            key.name().clone_into(&mut content.hostname);
            pod_ordinal::fill_claim_names(content, key.name());
        }
        if self.index.is_some() {
            job::hostname(key.name()).clone_into(&mut content.hostname);
        }
        Pod {
            api_version: Kind::Pod.api_version().to_owned(),
            kind: Kind::Pod.as_str().to_owned(),
            metadata: Some(self.meta(key)),
            spec,
            status: Some(self.status.decoded()),
        }
    }
}

/// A stored object.
#[derive(Clone, Debug)]
pub enum Record {
    /// A pod, in its compact form.
    Pod(Arc<PodRecord>),
    /// Any other kind. The `Object` is never empty and always has metadata, apiVersion and kind.
    Whole(Arc<Object>),
}

impl Record {
    /// Returns a copy of the whole object.
    pub fn object(&self, key: &ObjectKey) -> Object {
        match self {
            Record::Pod(pod) => Object {
                object: Some(Any::Pod(Box::new(pod.assemble(key)))),
            },
            Record::Whole(object) => object.as_ref().clone(),
        }
    }

    /// Returns the uid.
    #[inline]
    pub fn uid(&self) -> &str {
        match self {
            Record::Pod(pod) => &pod.uid,
            Record::Whole(object) => &object::meta(object).uid,
        }
    }

    /// Returns the owner references.
    #[inline]
    pub fn owners(&self) -> &[OwnerReference] {
        match self {
            Record::Pod(pod) => pod.template.owners(),
            Record::Whole(object) => &object::meta(object).owner_references,
        }
    }

    /// Returns the finalizers.
    #[inline]
    pub fn finalizers(&self) -> &[String] {
        match self {
            Record::Pod(pod) => pod.template.finalizers(),
            Record::Whole(object) => &object::meta(object).finalizers,
        }
    }

    /// Returns the revision of the last change.
    #[inline]
    pub fn resource_version(&self) -> u64 {
        match self {
            Record::Pod(pod) => pod.resource_version,
            Record::Whole(object) => object::meta(object).resource_version.parse().unwrap_or(0),
        }
    }

    /// Returns the creation time.
    #[inline]
    pub fn created(&self) -> Option<Timestamp> {
        match self {
            Record::Pod(pod) => pod.created,
            Record::Whole(object) => object::meta(object).creation_timestamp,
        }
    }

    /// Whether the object has a deletion timestamp.
    #[inline]
    pub fn is_terminating(&self) -> bool {
        match self {
            Record::Pod(pod) => pod.deleted.is_some(),
            Record::Whole(object) => object::meta(object).deletion_timestamp.is_some(),
        }
    }
}

/// Returns the owner reference that is marked as the controller.
#[inline]
pub fn controller_ref(owners: &[OwnerReference]) -> Option<&OwnerReference> {
    owners.iter().find(|owner| owner.controller == Some(true))
}
