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

use crate::schema::{self, facts, is_atomic};
use crate::{default, object, same};

/// The metadata fields that users write. The cluster owns the others, which are passed through for later validation.
const META: [&str; 4] = ["labels", "annotations", "ownerReferences", "finalizers"];

/// The last-applied records, which determine the fate of fields that a manifest omits.
#[derive(Clone, Copy, Debug, Default)]
pub struct Known<'a> {
    /// This manager's last apply, in the form that [`said`] returns.
    pub said: Option<&'a Object>,
    /// The last applies of the other managers.
    pub others: &'a [Object],
}

/// Merges the manifest `new` into `live`, without applying new defaults.
///
/// `empty` lists the paths that the manifest explicitly sets to a zero value, which protobuf cannot distinguish from unset (see
/// [`not_empty`]). Both objects must have the same kind, and the `stringData` of `new` must already be merged ([`default::string_data`]).
/// The status and the cluster-owned metadata come from `new`.
pub fn apply(live: &Object, new: &Object, empty: &BTreeSet<String>, known: Known<'_>) -> Object {
    let implied = known.said.and_then(|said| implied(said, live));
    // Fast path: usually a single manager owns the whole object, so the manifest replaces it without a field-by-field merge.
    if known.others.is_empty()
        && implied
            .as_ref()
            .is_some_and(|implied| is_as_left(live, implied, new))
    {
        let mut merged = new.clone();
        object::set_type_meta(&mut merged);
        return merged;
    }
    by_fields(live, new, empty, known, implied.as_ref())
}

/// Returns a last-applied record with its defaults applied.
fn implied(said: &Object, live: &Object) -> Option<Object> {
    object::try_kind(said)?;
    let mut implied = said.clone();
    // Some defaults depend on the namespace.
    object::meta_mut(&mut implied)
        .namespace
        .clone_from(&object::meta(live).namespace);
    default::object(&mut implied);
    object::meta_mut(&mut implied).namespace.clear();
    Some(implied)
}

/// Whether the object is unchanged since the last apply. Data keys that `new` overwrites are ignored, which saves computing their digests.
/// An object with finalizers never qualifies, because they keep their order regardless of the manifest.
fn is_as_left(live: &Object, implied: &Object, new: &Object) -> bool {
    object::meta(live).finalizers.is_empty()
        && remembered(without_data_of(new, live)) == without_data_of(new, implied)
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

fn by_fields(
    live: &Object,
    new: &Object,
    empty: &BTreeSet<String>,
    known: Known<'_>,
    implied: Option<&Object>,
) -> Object {
    let (Some(kind), Some(live), Some(new)) =
        (object::try_kind(new), schema::inner(live), schema::inner(new))
    else {
        return new.clone();
    };
    if live.descriptor() != new.descriptor() {
        return schema::typed(new, kind);
    }
    let said = known.said.and_then(schema::inner);
    let implied = implied.and_then(schema::inner);
    let others: Vec<DynamicMessage> = known.others.iter().filter_map(schema::inner).collect();
    let before = Before {
        said: said.as_ref(),
        implied: implied.as_ref(),
        others: others.iter().collect(),
    };
    let merge = Merge { empty };
    let mut merged = DynamicMessage::new(live.descriptor());
    for field in live.descriptor().fields() {
        let value = match field.name() {
            "apiVersion" | "kind" | "status" => held(&new, &field).cloned(),
            "metadata" => merge.metadata(&field, &live, &new, &before),
            name => merge.field(&field, held(&live, &field), held(&new, &field), &before, name),
        };
        if let Some(value) = value {
            merged.set_field(&field, value);
        }
    }
    schema::typed(merged, kind)
}

/// Builds the last-applied record of a manifest. It omits cluster-owned fields and replaces data with digests, so that it is small and
/// stores no second copy of a secret.
pub fn said(new: &Object) -> Object {
    remembered(new.clone())
}

fn remembered(mut said: Object) -> Object {
    object::clear_status(&mut said);
    let meta = object::meta_mut(&mut said);
    *meta = ObjectMeta {
        labels: std::mem::take(&mut meta.labels),
        annotations: std::mem::take(&mut meta.annotations),
        owner_references: std::mem::take(&mut meta.owner_references),
        finalizers: std::mem::take(&mut meta.finalizers),
        ..ObjectMeta::default()
    };
    match &mut said.object {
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
    said
}

/// Returns the entries of `paths` that do not name an unset field of the object. Only unset fields may be declared explicitly empty.
pub fn not_empty<'a>(object: &Object, paths: &'a [String]) -> Vec<&'a str> {
    if paths.is_empty() {
        return Vec::new();
    }
    let Some(root) = schema::inner(object) else {
        return Vec::new();
    };
    let paths = paths.iter().map(String::as_str);
    paths.filter(|path| !is_empty(&root, path)).collect()
}

fn is_empty(root: &DynamicMessage, path: &str) -> bool {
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
        let below = match (held(message, &field), index) {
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
struct Before<'a> {
    said: Option<&'a DynamicMessage>,
    /// `said` with its defaults applied.
    implied: Option<&'a DynamicMessage>,
    others: Vec<&'a DynamicMessage>,
}

impl<'a> Before<'a> {
    /// Descends into the same child of each record.
    fn below(&self, step: impl Fn(&'a DynamicMessage) -> Option<&'a DynamicMessage>) -> Before<'a> {
        Before {
            said: self.said.and_then(&step),
            implied: self.implied.and_then(&step),
            others: self.others.iter().filter_map(|other| step(other)).collect(),
        }
    }

    /// Whether only this manager owns the live value: its last apply produced it, and no other manager applied the same value.
    fn is_ours(&self, same: impl Fn(&DynamicMessage) -> bool) -> bool {
        self.implied.is_some_and(&same) && !self.others.iter().any(|other| same(other))
    }
}

struct Merge<'a> {
    empty: &'a BTreeSet<String>,
}

impl Merge<'_> {
    fn metadata(
        &self,
        field: &FieldDescriptor,
        live: &DynamicMessage,
        new: &DynamicMessage,
        before: &Before<'_>,
    ) -> Option<Value> {
        let none = DynamicMessage::new(field.kind().as_message()?.clone());
        let live = inner(live, field).unwrap_or(&none);
        let new = inner(new, field).unwrap_or(&none);
        let before = before.below(|message| inner(message, field));
        let mut merged = new.clone();
        for field in new
            .descriptor()
            .fields()
            .filter(|field| META.contains(&field.name()))
        {
            let path = format!("metadata.{}", field.name());
            match self.field(&field, held(live, &field), held(new, &field), &before, &path) {
                Some(value) => merged.set_field(&field, value),
                None => merged.clear_field(&field),
            }
        }
        Some(Value::Message(merged))
    }

    fn message(
        &self,
        live: &DynamicMessage,
        new: Option<&DynamicMessage>,
        before: &Before<'_>,
        path: &str,
    ) -> DynamicMessage {
        let mut merged = DynamicMessage::new(live.descriptor());
        for field in live.descriptor().fields() {
            let path = format!("{path}.{}", field.name());
            let says = new.and_then(|new| held(new, &field));
            if let Some(value) = self.field(&field, held(live, &field), says, before, &path) {
                merged.set_field(&field, value);
            }
        }
        merged
    }

    fn field(
        &self,
        field: &FieldDescriptor,
        live: Option<&Value>,
        new: Option<&Value>,
        before: &Before<'_>,
        path: &str,
    ) -> Option<Value> {
        if new.is_none() && self.empty.contains(path) {
            return None;
        }
        let Some(live) = live else { return new.cloned() };
        match (live, new) {
            (live, new) if is_atomic(field) => whole(field, live, new, before),
            (Value::Map(live), new) => map(field, live, new.and_then(Value::as_map), before),
            (Value::Message(live), new) => {
                let new = new.and_then(Value::as_message);
                let before = before.below(|message| inner(message, field));
                self.nested(live, new, &before, path)
            }
            (Value::List(live), new) if keys(field).is_some() => {
                self.list(field, live, new.and_then(Value::as_list), before, path)
            }
            (Value::List(live), new) if facts(field).set => set(
                field,
                live,
                new.and_then(Value::as_list).unwrap_or_default(),
                before,
            ),
            (live, new) => whole(field, live, new, before),
        }
    }

    fn nested(
        &self,
        live: &DynamicMessage,
        new: Option<&DynamicMessage>,
        before: &Before<'_>,
        path: &str,
    ) -> Option<Value> {
        let merged = match new {
            Some(new) => self.mentioned(live, new, before, path),
            None if before.said.is_some() && is_union(live) && before.others.is_empty() => return None,
            None => {
                let rest = self.message(live, None, before, path);
                let was = live.fields().next().is_some() || before.is_ours(|_| true);
                if was && rest.fields().next().is_none() {
                    return None;
                }
                rest
            }
        };
        Some(Value::Message(merged))
    }

    fn mentioned(
        &self,
        live: &DynamicMessage,
        new: &DynamicMessage,
        before: &Before<'_>,
        path: &str,
    ) -> DynamicMessage {
        if is_union(live) && !covers(live, new) {
            return new.clone();
        }
        self.message(live, Some(new), before, path)
    }

    /// Merges a list with merge keys. Items follow the manifest's order, and items from other writers keep their positions among them.
    fn list(
        &self,
        field: &FieldDescriptor,
        live: &[Value],
        new: Option<&[Value]>,
        before: &Before<'_>,
        path: &str,
    ) -> Option<Value> {
        let (Some(there), Some(wanted)) = (keyed(field, live), keyed(field, new.unwrap_or_default())) else {
            // Kubernetes allows duplicate keys, such as environment variables with one name (the last wins). Treat such a list as atomic.
            let all = Value::List(live.to_vec());
            return whole(
                field,
                &all,
                new.map(|new| Value::List(new.to_vec())).as_ref(),
                before,
            );
        };
        let (places, wanted_places) = (positions(&there), positions(&wanted));
        let by_key = |message| items_by_key(message, field);
        let (said, implied) = (before.said.map(by_key), before.implied.map(by_key));
        let others: Vec<_> = before.others.iter().copied().map(by_key).collect();
        let stays = there.iter().enumerate().filter(|(_, (key, _))| {
            let ours = said.as_ref().is_some_and(|said| said.contains_key(key));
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
                    let before = Before {
                        said: said.as_ref().and_then(|items| items.get(key).copied()),
                        implied: implied.as_ref().and_then(|items| items.get(key).copied()),
                        others: others
                            .iter()
                            .filter_map(|items| items.get(key).copied())
                            .collect(),
                    };
                    self.mentioned(live, new, &before, &format!("{path}[{index}]"))
                }
            };
            merged.push(Value::Message(message));
        }
        merged.extend(stays.map(|(_, message)| Value::Message(message.clone())));
        (!merged.is_empty()).then_some(Value::List(merged))
    }
}

/// Merges an atomic value.
fn whole(field: &FieldDescriptor, live: &Value, new: Option<&Value>, before: &Before<'_>) -> Option<Value> {
    match new {
        Some(new) => Some(new.clone()),
        None if before
            .is_ours(|said| held(said, field).is_some_and(|said| same::values(field, said, live))) =>
        {
            None
        }
        None => Some(live.clone()),
    }
}

/// Merges a list as a set. Values from other writers keep their positions.
fn set(field: &FieldDescriptor, live: &[Value], new: &[Value], before: &Before<'_>) -> Option<Value> {
    let has = |said: &DynamicMessage, word: &Value| {
        let said = held(said, field).and_then(Value::as_list);
        said.is_some_and(|said| said.contains(word))
    };
    let stays = |word: &&Value| new.contains(word) || !before.is_ours(|said| has(said, word));
    let added = new.iter().filter(|word| !live.contains(word));
    let merged: Vec<Value> = live.iter().filter(stays).chain(added).cloned().collect();
    (!merged.is_empty()).then_some(Value::List(merged))
}

fn map(
    field: &FieldDescriptor,
    live: &HashMap<MapKey, Value>,
    new: Option<&HashMap<MapKey, Value>>,
    before: &Before<'_>,
) -> Option<Value> {
    let digested = is_digested(field);
    let mut merged = new.cloned().unwrap_or_default();
    for (key, value) in live {
        if merged.contains_key(key) {
            continue;
        }
        let as_said = match (digested, value) {
            (true, Value::String(text)) => Cow::Owned(Value::String(digest_text(text))),
            (true, Value::Bytes(bytes)) => Cow::Owned(Value::Bytes(digest(bytes).into())),
            _ => Cow::Borrowed(value),
        };
        let same = |said: &DynamicMessage| {
            let said = held(said, field).and_then(Value::as_map);
            let said = said.and_then(|said| said.get(key));
            said.is_some_and(|said| same::values(field, said, &as_said))
        };
        if !before.is_ours(same) {
            merged.insert(key.clone(), value.clone());
        }
    }
    (!merged.is_empty()).then_some(Value::Map(merged))
}

/// Whether every value that `new` sets is already in `live`.
fn covers(live: &DynamicMessage, new: &DynamicMessage) -> bool {
    new.fields().all(|(field, new)| match (held(live, &field), new) {
        (Some(live), new) if is_atomic(&field) => same::values(&field, live, new),
        (Some(Value::Map(live)), Value::Map(new)) => {
            let same = |(key, new)| live.get(key).is_some_and(|live| same::values(&field, live, new));
            new.iter().all(same)
        }
        (Some(Value::Message(live)), Value::Message(new)) => covers(live, new),
        (Some(live), new) => same::values(&field, live, new),
        (None, _) => false,
    })
}

/// Returns the field's value if it is set.
pub(crate) fn held<'a>(message: &'a DynamicMessage, field: &FieldDescriptor) -> Option<&'a Value> {
    match message.has_field(field).then(|| message.get_field(field))? {
        Cow::Borrowed(value) => Some(value),
        Cow::Owned(_) => None,
    }
}

fn inner<'a>(message: &'a DynamicMessage, field: &FieldDescriptor) -> Option<&'a DynamicMessage> {
    held(message, field)?.as_message()
}

/// Returns the items of a list by their keys. Of several items with one key, the first counts.
fn items_by_key<'a>(
    message: &'a DynamicMessage,
    field: &FieldDescriptor,
) -> HashMap<String, &'a DynamicMessage> {
    let keys = keys(field).unwrap_or_default();
    let items = held(message, field).and_then(Value::as_list).unwrap_or_default();
    let items = items.iter().rev().filter_map(Value::as_message);
    items.map(|item| (key(item, keys), item)).collect()
}

/// Returns the position of each key in the result of [`keyed`].
pub(crate) fn positions<'a>(items: &'a [(String, &DynamicMessage)]) -> HashMap<&'a str, usize> {
    items.iter().map(|(key, _)| key.as_str()).zip(0..).collect()
}

/// Returns the merge keys of a list.
pub(crate) fn keys(field: &FieldDescriptor) -> Option<&'static [&'static str]> {
    let keys = facts(field).keys;
    (!keys.is_empty()).then_some(keys)
}

/// Pairs each item with its key. Returns `None` if the list has no merge keys or has a duplicate key.
pub(crate) fn keyed<'a>(
    field: &FieldDescriptor,
    items: &'a [Value],
) -> Option<Vec<(String, &'a DynamicMessage)>> {
    let keys = keys(field)?;
    let mut seen = BTreeSet::new();
    let mut all = Vec::with_capacity(items.len());
    for item in items.iter().filter_map(Value::as_message) {
        let key = key(item, keys);
        if !seen.insert(key.clone()) {
            return None;
        }
        all.push((key, item));
    }
    Some(all)
}

fn key(item: &DynamicMessage, keys: &[&str]) -> String {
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
    schema::Outline::of(message.descriptor().full_name()).is_union
}

/// Whether [`said`] replaces this map's values with digests.
fn is_digested(field: &FieldDescriptor) -> bool {
    let parent = field.parent_message();
    matches!(parent.full_name(), "bulkhead.v1.ConfigMap" | "bulkhead.v1.Secret")
        && matches!(field.name(), "data" | "binaryData")
}

#[cfg(test)]
#[path = "merge_test.rs"]
mod tests;
