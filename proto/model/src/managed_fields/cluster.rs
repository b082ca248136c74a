//! The ownership of fields that the cluster's own controllers write.
//!
//! An object that the cluster created stores no entry until a client changes it. Its creator's entry is derived whenever the object is
//! shown, so it costs neither memory nor log space.

use std::cell::RefCell;
use std::collections::VecDeque;

use proto::v1::{ManagedFieldsEntry, Object, ObjectMeta, Pod, PodSpec};
use serde_json::{Map, Value};

use super::CONTROLLERS;
use super::compare::compare;
use super::document::{ObjectType, Subresource};
use super::entries::{Entries, Entry, Manager, Operation};
use super::field_set::FieldSet;
use crate::{Kind, object};

/// The pod templates whose entries a thread caches. The pods of one template are adjacent in a list, and few workloads change at once.
const CACHED_TEMPLATES_MAX: usize = 8;

thread_local! {
    /// The most recently derived entries of pods, newest first.
    static CACHE: RefCell<VecDeque<CachedEntry>> = const { RefCell::new(VecDeque::new()) };
}

/// An entry and the parts of the pod from which it was derived.
struct CachedEntry {
    meta: ObjectMeta,
    spec: Option<PodSpec>,
    entries: Vec<ManagedFieldsEntry>,
}

impl CachedEntry {
    fn fits(&self, meta: &ObjectMeta, spec: Option<&PodSpec>) -> bool {
        let own = &self.meta;
        own.owner_references == meta.owner_references
            && own.labels.keys().eq(meta.labels.keys())
            && own.annotations.keys().eq(meta.annotations.keys())
            && (&own.generate_name, &own.finalizers, &own.spellings)
                == (&meta.generate_name, &meta.finalizers, &meta.spellings)
            && self.spec.as_ref() == spec
    }
}

/// Adds the creator's entry to a stored object that the cluster created and that no client has changed.
pub(crate) fn add_creator_entry(object: &mut Object) {
    let meta = object::meta(object);
    if !meta.managed_fields.is_empty()
        || meta.creation_timestamp.is_none()
        || built_in_creator(object).is_none()
    {
        return;
    }
    let entries = match pod_mut(object) {
        Some(pod) => pod_entries(pod),
        None => creator_entries(object),
    };
    object::meta_mut(object).managed_fields = entries;
}

/// Makes the cluster the only owner of a custom resource's replica count. `path` is the CRD's `specReplicasPath`.
pub fn record_custom_scale(meta: &mut ObjectMeta, api_version: &str, path: &str) {
    let manager = Manager::new(CONTROLLERS, Operation::Update, api_version, Subresource::Scale);
    record_replicas(meta, manager, path.trim_start_matches('.'));
}

pub(super) fn record_replicas(meta: &mut ObjectMeta, manager: Manager, path: &str) {
    let Some(mut entries) = Entries::parse(&meta.managed_fields).filter(|entries| !entries.is_empty()) else {
        return;
    };
    entries.record_update(manager, FieldSet::from_path(path), &FieldSet::default(), None);
    meta.managed_fields = entries.encode();
}

/// Returns the entry of the manager that would have created the object in Kubernetes, if the cluster created it.
pub(super) fn creator_entry(object_type: ObjectType<'_>, live: &Object) -> Option<Entry> {
    let manager = Manager::new(
        built_in_creator(live)?,
        Operation::Update,
        &object_type.api_version(),
        Subresource::None,
    );
    let mut document = object_type.document(live, Subresource::None);
    object_type.remove_admission_defaults(&mut document);
    let mut fields = compare(object_type.shape(), &Value::Object(Map::new()), &document).changed;
    object_type.add_aliases(&mut fields);
    if object::kind(live) == Kind::Pod {
        fields.remove(&FieldSet::from_path("spec.nodeName")); // a binding records no owner
    }
    Some(Entry {
        manager,
        time: object::meta(live)
            .creation_timestamp
            .map(|time| proto::Timestamp { nanos: 0, ..time }),
        fields,
    })
}

/// Returns the entries that clients see for a built-in object without stored entries.
pub(super) fn creator_entries(live: &Object) -> Vec<ManagedFieldsEntry> {
    let mut entries = Entries::default();
    let kind = object::try_kind(live).filter(|kind| !kind.is_custom());
    if let Some(entry) = kind.and_then(|kind| creator_entry(ObjectType::BuiltIn(kind), live)) {
        entries.insert(entry);
    }
    entries.encode()
}

fn pod_mut(object: &mut Object) -> Option<&mut Pod> {
    match &mut object.object {
        Some(proto::v1::object::Object::Pod(pod)) => Some(pod),
        _ => None,
    }
}

/// Derives the field set once for all pods of a template. Comparing a pod with a cached one allocates nothing.
fn pod_entries(pod: &mut Pod) -> Vec<ManagedFieldsEntry> {
    let node = pod.spec.as_mut().map(|spec| std::mem::take(&mut spec.node_name));
    let none = ObjectMeta::default();
    let meta = pod.metadata.as_ref().unwrap_or(&none);
    let cached = CACHE.with_borrow(|cache| {
        let found = cache.iter().find(|cached| cached.fits(meta, pod.spec.as_ref()));
        found.map(|cached| cached.entries.clone())
    });
    let mut entries = cached.unwrap_or_else(|| {
        let cached = CachedEntry {
            meta: meta.clone(),
            spec: pod.spec.clone(),
            entries: creator_entries(&object::from(pod.clone())),
        };
        let entries = cached.entries.clone();
        CACHE.with_borrow_mut(|cache| {
            cache.truncate(CACHED_TEMPLATES_MAX - 1);
            cache.push_front(cached);
        });
        entries
    });
    let time = meta
        .creation_timestamp
        .map(|time| proto::Timestamp { nanos: 0, ..time });
    for entry in entries.iter_mut().filter(|entry| entry.time != time) {
        entry.time = time;
    }
    if let (Some(spec), Some(node)) = (&mut pod.spec, node) {
        spec.node_name = node;
    }
    entries
}

fn built_in_creator(live: &Object) -> Option<&'static str> {
    let meta = object::meta(live);
    let controller = meta
        .owner_references
        .iter()
        .find(|owner| owner.controller == Some(true));
    let owner = controller.and_then(|owner| {
        Kind::from_name(&owner.kind).filter(|kind| kind.api_version() == owner.api_version)
    });
    match (object::try_kind(live)?, owner) {
        (Kind::Node, _) => Some("kubelet"),
        (Kind::Namespace | Kind::ServiceAccount, _) if meta.name == "default" => Some(CONTROLLERS),
        (Kind::EndpointSlice, Some(Kind::Service)) => Some(CONTROLLERS),
        // This reference expresses only the retention policy. A user may have created the claim.
        (Kind::PersistentVolumeClaim, Some(Kind::StatefulSet)) => None,
        (_, owner) => owner.is_some_and(Kind::creates_pods).then_some(CONTROLLERS),
    }
}
