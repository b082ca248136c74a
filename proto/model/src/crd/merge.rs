//! Merges an applied manifest into a custom resource, as [`crate::apply::merge`] does for built-in kinds.
//!
//! The live object contains defaults and manifests do not, so every comparison between them applies the defaults first.

use std::collections::HashMap;

use serde_json::{Map, Value};

use super::defaulting::defaulted;
use super::schema::{ListType, Schema};

/// The schema of values that no schema specifies.
static ANY: Schema = Schema::allow_any_const();

/// Merges `new`, the manifest of one manager, into `live`. `last` is the previous manifest of that manager; `others` are the last manifests
/// of the other managers.
///
/// A null in `new` is copied like any other value. Defaulting then removes it where the schema does not allow null.
pub fn merge_applied(
    schema: &Schema,
    live: &Value,
    new: &Value,
    last: Option<&Value>,
    others: &[&Value],
) -> Value {
    let others = others.to_vec();
    merge(schema, live, new, &LastApplied { last, others })
}

/// Returns the paths at which `new` would overwrite a value that another manager has applied (`other`) and that is still live.
pub fn apply_conflicts(schema: &Schema, live: &Value, new: &Value, other: &Value) -> Vec<String> {
    let mut paths = Vec::new();
    find_conflicts(schema, live, new, other, "", &mut paths);
    paths
}

/// The merge types of a schema, for [`crate::managed_fields`].
impl Schema {
    pub(crate) fn is_atomic_map(&self) -> bool {
        self.atomic
    }

    pub(crate) fn is_embedded_resource(&self) -> bool {
        self.embedded
    }

    /// Returns the keys of a list of type `map`, no keys for the type `set`, and `None` for an atomic list.
    pub(crate) fn list_keys(&self) -> Option<&[String]> {
        match &self.list_type {
            ListType::Atomic => None,
            ListType::Set => Some(&[]),
            ListType::Map(keys) => Some(keys),
        }
    }

    /// Returns the schema of a field, and whether `properties` declares it.
    pub(crate) fn field_schema(&self, name: &str) -> Option<(&Schema, bool)> {
        Some((self.field(name)?, self.properties.contains_key(name)))
    }

    pub(crate) fn item_schema(&self) -> Option<&Schema> {
        self.items.as_deref()
    }

    pub(crate) fn default_value(&self) -> Option<&Value> {
        self.default.as_deref()
    }
}

/// The values that the managers last applied at one path.
struct LastApplied<'a> {
    /// The previous value of the manager that is applying now.
    last: Option<&'a Value>,
    others: Vec<&'a Value>,
}

impl<'a> LastApplied<'a> {
    fn field(&self, name: &str) -> Self {
        Self {
            last: self.last.and_then(|last| last.get(name)),
            others: self.others.iter().filter_map(|other| other.get(name)).collect(),
        }
    }
}

fn merge(schema: &Schema, live: &Value, new: &Value, applied: &LastApplied<'_>) -> Value {
    match (live, new) {
        (Value::Object(live), Value::Object(new)) if !schema.atomic => {
            let mut merged = Map::new();
            for (name, live) in live {
                let (schema, applied) = (schema.field(name).unwrap_or(&ANY), applied.field(name));
                let value = match new.get(name) {
                    Some(new) => Some(merge(schema, live, new, &applied)),
                    None => merge_omitted_field(schema, live, &applied),
                };
                merged.extend(value.map(|value| (name.clone(), value)));
            }
            for (name, new) in new.iter().filter(|(name, _)| !live.contains_key(*name)) {
                merged.insert(name.clone(), new.clone());
            }
            Value::Object(merged)
        }
        (Value::Array(live), Value::Array(new)) if schema.list_type != ListType::Atomic => {
            Value::Array(merge_items(schema, live, new, applied))
        }
        (_, new) => new.clone(),
    }
}

/// Returns the part of a live field that is kept when the manifest omits the field. The values that only this manager applied are removed,
/// together with the defaults that they caused.
fn merge_omitted_field(schema: &Schema, live: &Value, applied: &LastApplied<'_>) -> Option<Value> {
    let Some(last) = applied.last else {
        return Some(live.clone());
    };
    let last = defaulted(schema, last);
    let others: Vec<Value> = applied
        .others
        .iter()
        .map(|other| defaulted(schema, other))
        .collect();
    let applied = LastApplied {
        last: Some(&last),
        others: others.iter().collect(),
    };
    remove_owned(schema, live, &applied)
}

/// Removes the values that only this manager has set.
fn remove_owned(schema: &Schema, live: &Value, applied: &LastApplied<'_>) -> Option<Value> {
    let Some(last) = applied.last else {
        return Some(live.clone());
    };
    match live {
        Value::Object(fields) if !schema.atomic => {
            let rest = fields.iter().filter_map(|(name, live)| {
                let schema = schema.field(name).unwrap_or(&ANY);
                Some((name.clone(), remove_owned(schema, live, &applied.field(name))?))
            });
            let rest: Map<String, Value> = rest.collect();
            (!rest.is_empty()).then_some(Value::Object(rest))
        }
        Value::Array(list) if schema.list_type != ListType::Atomic => {
            let rest = merge_items(schema, list, &[], applied);
            (!rest.is_empty()).then_some(Value::Array(rest))
        }
        live => (last != live || applied.others.contains(&live)).then(|| live.clone()),
    }
}

/// Returns the manifest's items in its order, followed by the items that other writers have added.
fn merge_items(schema: &Schema, live: &[Value], new: &[Value], applied: &LastApplied<'_>) -> Vec<Value> {
    let last = applied
        .last
        .map(|last| index_by_key(schema, items(last)))
        .unwrap_or_default();
    let others: Vec<_> = applied
        .others
        .iter()
        .map(|other| index_by_key(schema, items(other)))
        .collect();
    let applied = |key: &str| LastApplied {
        last: last.get(key).copied(),
        others: others
            .iter()
            .filter_map(|other| other.get(key).copied())
            .collect(),
    };
    let (live_items, new_items) = (index_by_key(schema, live), index_by_key(schema, new));
    let item_schema = schema.items.as_deref().unwrap_or(&ANY);
    let merged = new.iter().map(|item| {
        let key = item_key(schema, item);
        match live_items.get(&key) {
            Some(live) => merge(item_schema, live, item, &applied(&key)),
            None => item.clone(),
        }
    });
    let foreign = live.iter().filter(|item| {
        let key = item_key(schema, item);
        let applied = applied(&key);
        !new_items.contains_key(&key) && (applied.last.is_none() || !applied.others.is_empty())
    });
    merged.chain(foreign.cloned()).collect()
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

/// Indexes the items of a set or list map by key, so that a merge takes linear time.
fn index_by_key<'a>(schema: &Schema, items: &'a [Value]) -> HashMap<String, &'a Value> {
    items.iter().map(|item| (item_key(schema, item), item)).collect()
}

/// Returns the key of a list item. An omitted key field counts as its default (structured-merge-diff, typed/helpers.go,
/// `keyedAssociativeListItemToPathElement`).
fn item_key(schema: &Schema, item: &Value) -> String {
    let item = defaulted(schema.items.as_deref().unwrap_or(&ANY), item);
    schema.list_type.key(&item).unwrap_or_default()
}

fn find_conflicts(
    schema: &Schema,
    live: &Value,
    new: &Value,
    other: &Value,
    path: &str,
    paths: &mut Vec<String>,
) {
    if new == other {
        return;
    }
    match (live, new, other) {
        (Value::Object(live), Value::Object(new), Value::Object(other)) if !schema.atomic => {
            for (name, new) in new {
                if let (Some(live), Some(other)) = (live.get(name), other.get(name)) {
                    let path = match path {
                        "" => name.clone(),
                        path => format!("{path}.{name}"),
                    };
                    find_conflicts(schema.field(name).unwrap_or(&ANY), live, new, other, &path, paths);
                }
            }
        }
        (Value::Array(live), Value::Array(new), Value::Array(other))
            if schema.list_type != ListType::Atomic =>
        {
            let item_schema = schema.items.as_deref().unwrap_or(&ANY);
            let (live, other) = (index_by_key(schema, live), index_by_key(schema, other));
            for (position, item) in new.iter().enumerate() {
                let key = item_key(schema, item);
                if let (Some(live), Some(other)) = (live.get(&key), other.get(&key)) {
                    find_conflicts(
                        item_schema,
                        live,
                        item,
                        other,
                        &format!("{path}[{position}]"),
                        paths,
                    );
                }
            }
        }
        _ if *live == defaulted(schema, other) && *live != defaulted(schema, new) => {
            paths.push(path.to_owned())
        }
        _ => {}
    }
}
