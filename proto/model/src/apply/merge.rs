//! Apply: a three-way merge of the manager's previous manifest, its new manifest and the live object.
//!
//! Kubernetes records either the last manifest (in an annotation, for `kubectl apply`) or the paths that each manager owns
//! (`managedFields`). Bulkhead stores each manager's last manifest next to the object, without defaults and with digests in place of data.
//! Because that record includes the values, a field that another writer has changed since then is recognized as theirs, and other writers
//! need no bookkeeping. Pods that a workload creates were never applied and have no record.
//!
//! - A field in the manifest gets the manifest's value.
//! - An omitted field is reset to its default, or cleared, if it still has the value from this manager's last apply, including that apply's
//!   defaults.
//! - An omitted field is kept if another manager's last apply has the same value, or if another writer set it.
//!
//! Maps merge by key and messages field by field. Lists follow the options `key`, `set` and `atomic` in `schema/options.proto`, which
//! correspond to Kubernetes' `patchMergeKey`, `listType` and `structType`; a list without an option is replaced. A union is a message with
//! a `oneof` or with a field marked `decides`. A manifest that changes a union replaces it entirely (Kubernetes' `retainKeys`), and a
//! manifest that stops mentioning it removes it.

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap};

use prost_reflect::{DynamicMessage, FieldDescriptor, MapKey, ReflectMessage, Value};
use proto::v1::object::Object as Any;
use proto::v1::{Object, ObjectMeta};
use sha2::{Digest, Sha256};

use crate::apply::equality;
use crate::schema::{self, field_options, is_atomic};
use crate::{default, object};

/// The metadata fields that users write. The cluster owns the others, which are passed through for later validation.
const USER_METADATA_FIELDS: [&str; 4] = ["labels", "annotations", "ownerReferences", "finalizers"];

/// The last-applied records, which determine the fate of fields that a manifest omits.
#[derive(Clone, Copy, Debug, Default)]
pub struct LastApplied<'a> {
    /// This manager's last apply, in the form that [`to_last_applied`] returns.
    pub own: Option<&'a Object>,
    /// The last applies of the other managers.
    pub others: &'a [Object],
}

/// Merges the manifest `new` into `live`, without applying new defaults.
///
/// `empty` lists the paths that the manifest explicitly sets to a zero value, which protobuf cannot distinguish from unset (see
/// [`invalid_empty_paths`]). Both objects must have the same kind, and the `stringData` of `new` must already be merged ([`default::merge_string_data`]).
/// The status and the cluster-owned metadata come from `new`.
pub fn apply(live: &Object, new: &Object, empty: &BTreeSet<String>, last_applied: LastApplied<'_>) -> Object {
    let implied = last_applied.own.and_then(|applied| with_defaults(applied, live));
    // Fast path: usually a single manager owns the whole object, so the manifest replaces it without a field-by-field merge.
    if last_applied.others.is_empty()
        && implied
            .as_ref()
            .is_some_and(|implied| is_unchanged_since_apply(live, implied, new))
    {
        let mut merged = new.clone();
        object::set_type_meta(&mut merged);
        return merged;
    }
    merge_by_fields(live, new, empty, last_applied, implied.as_ref())
}

/// Returns a last-applied record with its defaults applied.
fn with_defaults(applied: &Object, live: &Object) -> Option<Object> {
    object::try_kind(applied)?;
    let mut implied = applied.clone();
    // Some defaults depend on the namespace.
    object::meta_mut(&mut implied)
        .namespace
        .clone_from(&object::meta(live).namespace);
    default::apply_defaults(&mut implied);
    object::meta_mut(&mut implied).namespace.clear();
    Some(implied)
}

/// Whether the object is unchanged since the last apply. Data keys that `new` overwrites are ignored, which saves computing their digests.
/// An object with finalizers never qualifies, because they keep their order regardless of the manifest.
fn is_unchanged_since_apply(live: &Object, implied: &Object, new: &Object) -> bool {
    object::meta(live).finalizers.is_empty()
        && into_last_applied(without_data_of(new, live)) == without_data_of(new, implied)
}

/// Returns a copy of `object` without the data keys that `new` contains.
fn without_data_of(new: &Object, object: &Object) -> Object {
    let mut object = object.clone();
    match (&mut object.object, &new.object) {
        (Some(Any::ConfigMap(map)), Some(Any::ConfigMap(new))) => {
            map.data.retain(|key, _| !new.data.contains_key(key));
            map.binary_data
                .retain(|key, _| !new.binary_data.contains_key(key));
        }
        (Some(Any::Secret(secret)), Some(Any::Secret(new))) => {
            secret.data.retain(|key, _| !new.data.contains_key(key));
        }
        _ => {}
    }
    object
}

fn merge_by_fields(
    live: &Object,
    new: &Object,
    empty: &BTreeSet<String>,
    last_applied: LastApplied<'_>,
    implied: Option<&Object>,
) -> Object {
    let (Some(kind), Some(live), Some(new)) = (
        object::try_kind(new),
        schema::object_to_dynamic(live),
        schema::object_to_dynamic(new),
    ) else {
        return new.clone();
    };
    if live.descriptor() != new.descriptor() {
        return schema::object_from_dynamic(new, kind);
    }
    let applied = last_applied.own.and_then(schema::object_to_dynamic);
    let implied = implied.and_then(schema::object_to_dynamic);
    let others: Vec<DynamicMessage> = last_applied
        .others
        .iter()
        .filter_map(schema::object_to_dynamic)
        .collect();
    let before = AppliedValues {
        own: applied.as_ref(),
        defaulted: implied.as_ref(),
        others: others.iter().collect(),
    };
    let merge = Merger { empty };
    let mut merged = DynamicMessage::new(live.descriptor());
    for field in live.descriptor().fields() {
        let value = match field.name() {
            "apiVersion" | "kind" | "status" => field_if_set(&new, &field).cloned(),
            "metadata" => merge.merge_metadata(&field, &live, &new, &before),
            name => merge.merge_field(
                &field,
                field_if_set(&live, &field),
                field_if_set(&new, &field),
                &before,
                name,
            ),
        };
        if let Some(value) = value {
            merged.set_field(&field, value);
        }
    }
    schema::object_from_dynamic(merged, kind)
}

/// Builds the last-applied record of a manifest. It omits cluster-owned fields and replaces data with digests, so that it is small and
/// stores no second copy of a secret.
pub fn to_last_applied(new: &Object) -> Object {
    into_last_applied(new.clone())
}

fn into_last_applied(mut applied: Object) -> Object {
    object::clear_status(&mut applied);
    let meta = object::meta_mut(&mut applied);
    *meta = ObjectMeta {
        labels: std::mem::take(&mut meta.labels),
        annotations: std::mem::take(&mut meta.annotations),
        owner_references: std::mem::take(&mut meta.owner_references),
        finalizers: std::mem::take(&mut meta.finalizers),
        ..ObjectMeta::default()
    };
    match &mut applied.object {
        Some(Any::ConfigMap(map)) => {
            for text in map.data.values_mut() {
                *text = digest_text(text);
            }
            for bytes in map.binary_data.values_mut() {
                *bytes = digest(bytes);
            }
        }
        Some(Any::Secret(secret)) => {
            for bytes in secret.data.values_mut() {
                *bytes = digest(bytes);
            }
        }
        _ => {}
    }
    applied
}

/// Returns the entries of `paths` that do not name an unset field of the object. Only unset fields may be declared explicitly empty.
pub fn invalid_empty_paths<'a>(object: &Object, paths: &'a [String]) -> Vec<&'a str> {
    if paths.is_empty() {
        return Vec::new();
    }
    let Some(root) = schema::object_to_dynamic(object) else {
        return Vec::new();
    };
    let paths = paths.iter().map(String::as_str);
    paths.filter(|path| !is_unset_field(&root, path)).collect()
}

fn is_unset_field(root: &DynamicMessage, path: &str) -> bool {
    let mut message = root;
    let mut steps = path.split('.').peekable();
    while let Some(step) = steps.next() {
        let (name, index) = match step.split_once('[') {
            None => (step, None),
            Some((name, rest)) => match rest.strip_suffix(']').map(str::parse::<usize>) {
                Some(Ok(index)) => (name, Some(index)),
                _ => return false,
            },
        };
        let Some(field) = message.descriptor().get_field_by_name(name) else {
            return false;
        };
        if steps.peek().is_none() {
            return index.is_none() && !message.has_field(&field);
        }
        let below = match (field_if_set(message, &field), index) {
            (Some(Value::List(items)), Some(index)) => items.get(index),
            (value, None) => value,
            _ => None,
        };
        let Some(Value::Message(below)) = below else {
            return false;
        };
        message = below;
    }
    false
}

/// Truncates SHA-256 to 128 bits, which is enough to prevent collisions between values of one key, even deliberate ones.
fn digest(bytes: &[u8]) -> Vec<u8> {
    Sha256::digest(bytes).iter().take(16).copied().collect()
}

fn digest_text(text: &str) -> String {
    let digest = digest(text.as_bytes());
    format!(
        "{:032x}",
        digest.iter().fold(0, |all, byte| all << 8 | u128::from(*byte))
    )
}

/// The last-applied values at one path of the object.
struct AppliedValues<'a> {
    own: Option<&'a DynamicMessage>,
    /// This manager's last apply, with its defaults applied.
    defaulted: Option<&'a DynamicMessage>,
    others: Vec<&'a DynamicMessage>,
}

impl<'a> AppliedValues<'a> {
    /// Descends into the same child of each record.
    fn descend(&self, step: impl Fn(&'a DynamicMessage) -> Option<&'a DynamicMessage>) -> AppliedValues<'a> {
        AppliedValues {
            own: self.own.and_then(&step),
            defaulted: self.defaulted.and_then(&step),
            others: self.others.iter().filter_map(|other| step(other)).collect(),
        }
    }

    /// Whether only this manager owns the live value: its last apply produced it, and no other manager applied the same value.
    fn is_solely_owned(&self, same: impl Fn(&DynamicMessage) -> bool) -> bool {
        self.defaulted.is_some_and(&same) && !self.others.iter().any(|other| same(other))
    }
}

struct Merger<'a> {
    empty: &'a BTreeSet<String>,
}

impl Merger<'_> {
    fn merge_metadata(
        &self,
        field: &FieldDescriptor,
        live: &DynamicMessage,
        new: &DynamicMessage,
        before: &AppliedValues<'_>,
    ) -> Option<Value> {
        let none = DynamicMessage::new(field.kind().as_message()?.clone());
        let live = nested_message(live, field).unwrap_or(&none);
        let new = nested_message(new, field).unwrap_or(&none);
        let before = before.descend(|message| nested_message(message, field));
        let mut merged = new.clone();
        for field in new
            .descriptor()
            .fields()
            .filter(|field| USER_METADATA_FIELDS.contains(&field.name()))
        {
            let path = format!("metadata.{}", field.name());
            match self.merge_field(
                &field,
                field_if_set(live, &field),
                field_if_set(new, &field),
                &before,
                &path,
            ) {
                Some(value) => merged.set_field(&field, value),
                None => merged.clear_field(&field),
            }
        }
        Some(Value::Message(merged))
    }

    fn merge_message(
        &self,
        live: &DynamicMessage,
        new: Option<&DynamicMessage>,
        before: &AppliedValues<'_>,
        path: &str,
    ) -> DynamicMessage {
        let mut merged = DynamicMessage::new(live.descriptor());
        for field in live.descriptor().fields() {
            let path = format!("{path}.{}", field.name());
            let specified = new.and_then(|new| field_if_set(new, &field));
            if let Some(value) =
                self.merge_field(&field, field_if_set(live, &field), specified, before, &path)
            {
                merged.set_field(&field, value);
            }
        }
        merged
    }

    fn merge_field(
        &self,
        field: &FieldDescriptor,
        live: Option<&Value>,
        new: Option<&Value>,
        before: &AppliedValues<'_>,
        path: &str,
    ) -> Option<Value> {
        if new.is_none() && self.empty.contains(path) {
            return None;
        }
        let Some(live) = live else { return new.cloned() };
        match (live, new) {
            (live, new) if is_atomic(field) => merge_atomic(field, live, new, before),
            (Value::Map(live), new) => merge_map(field, live, new.and_then(Value::as_map), before),
            (Value::Message(live), new) => {
                let new = new.and_then(Value::as_message);
                let before = before.descend(|message| nested_message(message, field));
                self.merge_nested(live, new, &before, path)
            }
            (Value::List(live), new) if merge_keys(field).is_some() => {
                self.merge_keyed_list(field, live, new.and_then(Value::as_list), before, path)
            }
            (Value::List(live), new) if field_options(field).set => merge_set(
                field,
                live,
                new.and_then(Value::as_list).unwrap_or_default(),
                before,
            ),
            (live, new) => merge_atomic(field, live, new, before),
        }
    }

    fn merge_nested(
        &self,
        live: &DynamicMessage,
        new: Option<&DynamicMessage>,
        before: &AppliedValues<'_>,
        path: &str,
    ) -> Option<Value> {
        let merged = match new {
            Some(new) => self.merge_specified(live, new, before, path),
            None if before.own.is_some() && is_union(live) && before.others.is_empty() => return None,
            None => {
                let rest = self.merge_message(live, None, before, path);
                let was = live.fields().next().is_some() || before.is_solely_owned(|_| true);
                if was && rest.fields().next().is_none() {
                    return None;
                }
                rest
            }
        };
        Some(Value::Message(merged))
    }

    fn merge_specified(
        &self,
        live: &DynamicMessage,
        new: &DynamicMessage,
        before: &AppliedValues<'_>,
        path: &str,
    ) -> DynamicMessage {
        if is_union(live) && !contains_all(live, new) {
            return new.clone();
        }
        self.merge_message(live, Some(new), before, path)
    }

    /// Merges a list with merge keys. Items follow the manifest's order, and items from other writers keep their positions among them.
    fn merge_keyed_list(
        &self,
        field: &FieldDescriptor,
        live: &[Value],
        new: Option<&[Value]>,
        before: &AppliedValues<'_>,
        path: &str,
    ) -> Option<Value> {
        let (Some(there), Some(wanted)) = (with_keys(field, live), with_keys(field, new.unwrap_or_default()))
        else {
            // Kubernetes allows duplicate keys, such as environment variables with one name (the last wins). Treat such a list as atomic.
            let all = Value::List(live.to_vec());
            return merge_atomic(
                field,
                &all,
                new.map(|new| Value::List(new.to_vec())).as_ref(),
                before,
            );
        };
        let (places, wanted_places) = (positions(&there), positions(&wanted));
        let by_key = |message| items_by_key(message, field);
        let (applied, implied) = (before.own.map(by_key), before.defaulted.map(by_key));
        let others: Vec<_> = before.others.iter().copied().map(by_key).collect();
        let stays = there.iter().enumerate().filter(|(_, (key, _))| {
            let ours = applied.as_ref().is_some_and(|applied| applied.contains_key(key));
            let theirs = others.iter().any(|other| other.contains_key(key));
            !wanted_places.contains_key(key.as_str()) && (!ours || theirs)
        });
        let mut stays = stays.map(|(place, (_, message))| (place, *message)).peekable();
        let mut merged = Vec::new();
        for (index, (key, new)) in wanted.iter().enumerate() {
            let place = places.get(key.as_str()).copied();
            while let Some((_, message)) =
                stays.next_if(|(other, _)| place.is_some_and(|place| *other < place))
            {
                merged.push(Value::Message(message.clone()));
            }
            let message = match place.and_then(|place| there.get(place)) {
                None => (*new).clone(),
                Some((_, live)) => {
                    let before = AppliedValues {
                        own: applied.as_ref().and_then(|items| items.get(key).copied()),
                        defaulted: implied.as_ref().and_then(|items| items.get(key).copied()),
                        others: others
                            .iter()
                            .filter_map(|items| items.get(key).copied())
                            .collect(),
                    };
                    self.merge_specified(live, new, &before, &format!("{path}[{index}]"))
                }
            };
            merged.push(Value::Message(message));
        }
        merged.extend(stays.map(|(_, message)| Value::Message(message.clone())));
        (!merged.is_empty()).then_some(Value::List(merged))
    }
}

/// Merges an atomic value.
fn merge_atomic(
    field: &FieldDescriptor,
    live: &Value,
    new: Option<&Value>,
    before: &AppliedValues<'_>,
) -> Option<Value> {
    match new {
        Some(new) => Some(new.clone()),
        None if before.is_solely_owned(|applied| {
            field_if_set(applied, field).is_some_and(|applied| equality::values_equal(field, applied, live))
        }) =>
        {
            None
        }
        None => Some(live.clone()),
    }
}

/// Merges a list as a set. Values from other writers keep their positions.
fn merge_set(
    field: &FieldDescriptor,
    live: &[Value],
    new: &[Value],
    before: &AppliedValues<'_>,
) -> Option<Value> {
    let has = |applied: &DynamicMessage, item: &Value| {
        let applied = field_if_set(applied, field).and_then(Value::as_list);
        applied.is_some_and(|applied| applied.contains(item))
    };
    let stays = |item: &&Value| new.contains(item) || !before.is_solely_owned(|applied| has(applied, item));
    let added = new.iter().filter(|item| !live.contains(item));
    let merged: Vec<Value> = live.iter().filter(stays).chain(added).cloned().collect();
    (!merged.is_empty()).then_some(Value::List(merged))
}

fn merge_map(
    field: &FieldDescriptor,
    live: &HashMap<MapKey, Value>,
    new: Option<&HashMap<MapKey, Value>>,
    before: &AppliedValues<'_>,
) -> Option<Value> {
    let digested = is_digested(field);
    let mut merged = new.cloned().unwrap_or_default();
    for (key, value) in live {
        if merged.contains_key(key) {
            continue;
        }
        let as_recorded = match (digested, value) {
            (true, Value::String(text)) => Cow::Owned(Value::String(digest_text(text))),
            (true, Value::Bytes(bytes)) => Cow::Owned(Value::Bytes(digest(bytes).into())),
            _ => Cow::Borrowed(value),
        };
        let same = |applied: &DynamicMessage| {
            let applied = field_if_set(applied, field).and_then(Value::as_map);
            let applied = applied.and_then(|applied| applied.get(key));
            applied.is_some_and(|applied| equality::values_equal(field, applied, &as_recorded))
        };
        if !before.is_solely_owned(same) {
            merged.insert(key.clone(), value.clone());
        }
    }
    (!merged.is_empty()).then_some(Value::Map(merged))
}

/// Whether every value that `new` sets is already in `live`.
fn contains_all(live: &DynamicMessage, new: &DynamicMessage) -> bool {
    new.fields()
        .all(|(field, new)| match (field_if_set(live, &field), new) {
            (Some(live), new) if is_atomic(&field) => equality::values_equal(&field, live, new),
            (Some(Value::Map(live)), Value::Map(new)) => {
                let same = |(key, new)| {
                    live.get(key)
                        .is_some_and(|live| equality::values_equal(&field, live, new))
                };
                new.iter().all(same)
            }
            (Some(Value::Message(live)), Value::Message(new)) => contains_all(live, new),
            (Some(live), new) => equality::values_equal(&field, live, new),
            (None, _) => false,
        })
}

/// Returns the field's value if it is set.
pub(crate) fn field_if_set<'a>(message: &'a DynamicMessage, field: &FieldDescriptor) -> Option<&'a Value> {
    match message.has_field(field).then(|| message.get_field(field))? {
        Cow::Borrowed(value) => Some(value),
        Cow::Owned(_) => None,
    }
}

fn nested_message<'a>(message: &'a DynamicMessage, field: &FieldDescriptor) -> Option<&'a DynamicMessage> {
    field_if_set(message, field)?.as_message()
}

/// Returns the items of a list by their keys. Of several items with one key, the first counts.
fn items_by_key<'a>(
    message: &'a DynamicMessage,
    field: &FieldDescriptor,
) -> HashMap<String, &'a DynamicMessage> {
    let keys = merge_keys(field).unwrap_or_default();
    let items = field_if_set(message, field)
        .and_then(Value::as_list)
        .unwrap_or_default();
    let items = items.iter().rev().filter_map(Value::as_message);
    items.map(|item| (item_key(item, keys), item)).collect()
}

/// Returns the position of each key in the result of [`with_keys`].
pub(crate) fn positions<'a>(items: &'a [(String, &DynamicMessage)]) -> HashMap<&'a str, usize> {
    items.iter().map(|(key, _)| key.as_str()).zip(0..).collect()
}

/// Returns the merge keys of a list.
pub(crate) fn merge_keys(field: &FieldDescriptor) -> Option<&'static [&'static str]> {
    let keys = field_options(field).keys;
    (!keys.is_empty()).then_some(keys)
}

/// Pairs each item with its key. Returns `None` if the list has no merge keys or has a duplicate key.
pub(crate) fn with_keys<'a>(
    field: &FieldDescriptor,
    items: &'a [Value],
) -> Option<Vec<(String, &'a DynamicMessage)>> {
    let keys = merge_keys(field)?;
    let mut seen = BTreeSet::new();
    let mut all = Vec::with_capacity(items.len());
    for item in items.iter().filter_map(Value::as_message) {
        let key = item_key(item, keys);
        if !seen.insert(key.clone()) {
            return None;
        }
        all.push((key, item));
    }
    Some(all)
}

fn item_key(item: &DynamicMessage, keys: &[&str]) -> String {
    let part = |&name: &&str| {
        let value = item.get_field_by_name(name);
        match value.as_deref() {
            Some(Value::String(text)) if text.is_empty() && name == "protocol" => "TCP".to_owned(),
            Some(Value::String(text)) => text.clone(),
            Some(Value::I32(number)) => number.to_string(),
            _ => String::new(),
        }
    };
    keys.iter().map(part).collect::<Vec<_>>().join("\0")
}

fn is_union(message: &DynamicMessage) -> bool {
    schema::MessageInfo::get(message.descriptor().full_name()).is_union
}

/// Whether [`to_last_applied`] replaces this map's values with digests.
fn is_digested(field: &FieldDescriptor) -> bool {
    let parent = field.parent_message();
    matches!(parent.full_name(), "bulkhead.v1.ConfigMap" | "bulkhead.v1.Secret")
        && matches!(field.name(), "data" | "binaryData")
}

#[cfg(test)]
mod tests;
