//! Accessors for the kind, key, metadata and status of an object of any kind.

use std::sync::LazyLock;

use proto::Message;
use proto::state::v1::Key;
use proto::v1::{Condition, Object, ObjectMeta};

use crate::kinds::each;
use crate::rules::{Cell, KindRules, Progress, Status, WorkloadFields};
use crate::{Kind, crd};

/// Kubernetes' finalizer for an owner that is deleted after its dependents.
pub const FOREGROUND: &str = "foregroundDeletion";
/// The shared empty metadata for objects that have none.
static NO_META: LazyLock<ObjectMeta> = LazyLock::new(ObjectMeta::default);

/// The typed message of a kind.
pub trait Typed: Sized {
    /// The kind of this type.
    const KIND: Kind;
    /// The status type. Most kinds have an empty one.
    type Status: Status;
    /// Wraps the value in an `Object`, and sets `apiVersion` and `kind`.
    fn into_object(self) -> Object;
    /// Unwraps an `Object` of this kind.
    fn from_object(object: Object) -> Option<Self>;
    /// Borrows the content of an `Object` of this kind.
    fn of(object: &Object) -> Option<&Self>;
    /// Returns the metadata, if set.
    fn metadata(&self) -> Option<&ObjectMeta>;
    /// Whether both have the same spec. For kinds without a status, no spec is compared.
    fn spec_equal(&self, other: &Self) -> bool;
    /// Returns the status, if set.
    fn status(&self) -> Option<&Self::Status>;
    /// Returns the status field, or `None` if the kind has no status.
    fn status_mut(&mut self) -> Option<&mut Option<Self::Status>>;
}

/// Wraps a typed object in an `Object`.
pub fn from<T: Typed>(typed: T) -> Object {
    typed.into_object()
}

/// Borrows the content of an `Object` if it has type `T`.
pub fn of<T: Typed>(object: &Object) -> Option<&T> {
    T::of(object)
}

/// Unwraps an `Object` if it has type `T`.
pub fn into<T: Typed>(object: Object) -> Option<T> {
    T::from_object(object)
}

/// Returns the kind, or `None` for an empty message, which only a raw RPC can send.
pub fn try_kind(object: &Object) -> Option<Kind> {
    fn of<T: Typed>(_: &T) -> Kind {
        T::KIND
    }
    Some(each!(object.object.as_ref()?, inner => of(inner)))
}

/// Returns the kind. The API rejects empty messages beforehand (see [`try_kind`]).
///
/// # Panics
/// Panics on an empty `Object`. Inside the cluster, only a bug can create one.
pub fn kind(object: &Object) -> Kind {
    try_kind(object).expect("the API rejects objects without a kind")
}

/// Returns the metadata, or empty metadata if it is unset.
pub fn meta(object: &Object) -> &ObjectMeta {
    let any = object.object.as_ref();
    any.and_then(|any| each!(any, inner => inner.metadata.as_ref()))
        .unwrap_or(&NO_META)
}

/// Returns the metadata for modification, and creates it if it is unset.
///
/// # Panics
/// Panics on an empty `Object`, like [`kind`].
pub fn meta_mut(object: &mut Object) -> &mut ObjectMeta {
    let any = object.object.as_mut();
    let any = any.expect("the API rejects objects without a kind");
    each!(any, inner => inner.metadata.get_or_insert_default())
}

/// Returns the object's `apiVersion` and `kind` fields.
pub fn type_meta(object: &Object) -> (&str, &str) {
    let any = object.object.as_ref();
    any.map_or(
        ("", ""),
        |any| each!(any, inner => (inner.api_version.as_str(), inner.kind.as_str())),
    )
}

/// Sets `apiVersion` and `kind` from the object's type.
pub fn set_type_meta(object: &mut Object) {
    let (Some(kind), Some(any)) = (try_kind(object), &mut object.object) else {
        return;
    };
    each!(any, inner => {
        kind.api_version().clone_into(&mut inner.api_version);
        kind.as_str().clone_into(&mut inner.kind);
    });
}

/// Returns the key under which the object is stored.
pub fn key(object: &Object) -> Key {
    let meta = meta(object);
    make_key(kind(object), &meta.namespace, &meta.name)
}

/// Builds a key from its parts.
pub fn make_key(kind: Kind, namespace: &str, name: &str) -> Key {
    Key {
        kind: kind.as_str().to_owned(),
        namespace: if kind.namespaced() {
            namespace.to_owned()
        } else {
            String::new()
        },
        name: name.to_owned(),
    }
}

/// Returns an object in which only the key fields are set.
pub fn with_key(kind: Kind, namespace: &str, name: &str) -> Object {
    let mut object = kind.empty();
    let key = make_key(kind, namespace, name);
    let meta = meta_mut(&mut object);
    (meta.namespace, meta.name) = (key.namespace, key.name);
    object
}

/// Formats the name for tables and messages: `pod/web`, or `widgets.example.com/one` for a custom resource.
pub fn display(object: &Object) -> String {
    if kind(object).is_custom() {
        let (definition, own) = crd::split_name(&meta(object).name);
        return format!("{definition}/{own}");
    }
    format!("{}/{}", kind(object).singular(), meta(object).name)
}

/// Returns the object's table row. The row of an empty object ([`with_key`]) provides the headings. `now` is in seconds since the
/// Unix epoch.
pub fn table_row(object: &Object, now: i64) -> Vec<Cell> {
    let any = object.object.as_ref();
    any.map_or_else(Vec::new, |any| each!(any, inner => inner.table_row(now)))
}

/// Returns the object's progress towards its desired state. `now` is in seconds since the Unix epoch.
pub fn progress(object: &Object, now: i64) -> Progress {
    if let Some(progress) = crate::config_rollout::progress(object) {
        return progress;
    }
    let any = object.object.as_ref();
    any.map_or(Progress::Reached, |any| each!(any, inner => inner.progress(now)))
}

/// Returns the pod template and related fields of a workload, or `None` if the kind creates no pods.
pub fn workload_mut(object: &mut Object) -> Option<WorkloadFields<'_>> {
    each!(object.object.as_mut()?, inner => inner.workload_mut())
}

/// Borrows the content of `other` if it has the same type as the first argument.
pub(crate) fn downcast_like<'a, T: Typed>(_: &T, other: &'a Object) -> Option<&'a T> {
    T::of(other)
}

/// Whether both objects have the same spec. A different spec means a new generation. Only kinds with a status track generations.
pub fn spec_equal(a: &Object, b: &Object) -> bool {
    match &a.object {
        Some(any) => each!(any, a => downcast_like(a, b).is_some_and(|b| a.spec_equal(b))),
        None => false,
    }
}

/// Whether both objects have the same status.
pub fn status_equal(a: &Object, b: &Object) -> bool {
    match &a.object {
        Some(any) => each!(any, a => downcast_like(a, b).is_some_and(|b| a.status() == b.status())),
        None => false,
    }
}

/// Returns the encoded size of the status, which is 0 if it is unset or empty.
pub fn status_bytes(object: &Object) -> usize {
    let any = object.object.as_ref();
    any.map_or(
        0,
        |any| each!(any, inner => inner.status().map_or(0, Message::encoded_len)),
    )
}

/// Removes the status.
pub fn clear_status(object: &mut Object) {
    if let Some(any) = &mut object.object {
        each!(any, inner => if let Some(status) = inner.status_mut() {
            *status = None;
        });
    }
}

/// Sets the initial status, if the kind has a status.
pub fn init_status(object: &mut Object) {
    fn begin<T: Typed>(inner: &mut T) {
        if let Some(status) = inner.status_mut() {
            *status = Some(T::Status::initial());
        }
    }
    if let Some(any) = &mut object.object {
        each!(any, inner => begin(inner));
    }
}

/// Copies the status from another object of the same kind.
pub fn copy_status(object: &mut Object, from: &Object) {
    if let Some(any) = &mut object.object {
        each!(any, inner => {
            let status = downcast_like(inner, from).map(|from| from.status().cloned());
            if let (Some(place), Some(status)) = (inner.status_mut(), status) {
                *place = status;
            }
        });
    }
}

/// Returns the conditions in the object's status.
pub fn conditions(object: &Object) -> &[Condition] {
    let any = object.object.as_ref();
    let conditions = any.and_then(|any| each!(any, inner => inner.status().and_then(Status::conditions)));
    conditions.map_or(&[][..], Vec::as_slice)
}

/// Returns the conditions for modification, or `None` if the kind has no conditions.
pub fn conditions_mut(object: &mut Object) -> Option<&mut Vec<Condition>> {
    each!(object.object.as_mut()?, inner => inner.status_mut()?.get_or_insert_default().conditions_mut())
}
