//! Changes values: merges a manifest into an object, and removes the fields that a manager no longer applies.

use std::collections::{HashMap, HashSet};

use serde_json::Value;

use super::compare::compare;
use super::field_set::{EMPTY, FieldSet};
use super::shape::{Shape, Structure, is_empty_container};

/// The rules of a merge.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Dialect {
    /// Server-side apply.
    Kubernetes,
    /// `ctl apply` differs in two rules. A null or an empty list clears the whole field. A manifest that changes a union, such as a strategy or a probe,
    /// replaces it, because the fields of the previous case would be invalid.
    Ctl,
}

/// Merges a manifest into a value (structured-merge-diff, typed/merge.go).
pub(super) fn merge(shape: Shape<'_>, live: &mut Value, manifest: &Value, dialect: Dialect) {
    if dialect == Dialect::Ctl && shape.is_union() && !compare(shape, live, manifest).changed.is_empty() {
        return live.clone_from(manifest);
    }
    match (shape.structure(live), live, manifest) {
        (Structure::Map, Value::Object(live), Value::Object(manifest)) => {
            for (name, value) in manifest {
                match live.get_mut(name) {
                    Some(live) => merge(shape.field(name).0, live, value, dialect),
                    None => drop(live.insert(name.clone(), value.clone())),
                }
            }
        }
        (Structure::List, Value::Array(live), Value::Array(manifest))
            if dialect == Dialect::Kubernetes || !manifest.is_empty() =>
        {
            *live = merge_list(shape, std::mem::take(live), manifest, dialect);
        }
        (Structure::Map | Structure::List, _, Value::Null) if dialect == Dialect::Kubernetes => {}
        (_, live, manifest) => live.clone_from(manifest),
    }
}

/// The manifest determines the order of its items. Any other item stays in front of the shared item that followed it. Items with equal keys
/// are not merged: those of the manifest replace the stored ones.
fn merge_list(shape: Shape<'_>, live: Vec<Value>, manifest: &[Value], dialect: Dialect) -> Vec<Value> {
    let wanted: Vec<String> = manifest.iter().map(|item| shape.item_element(item)).collect();
    let (mut wanted_keys, mut duplicates) = (HashSet::new(), HashSet::new());
    for key in &wanted {
        if !wanted_keys.insert(key) {
            duplicates.insert(key);
        }
    }
    let mut shared: HashMap<&String, Value> = HashMap::new();
    // Each stored item: the key of a shared item, or an item that the manifest lacks.
    let mut slots: Vec<Result<&String, Value>> = Vec::new();
    for item in live {
        match wanted_keys.get(&shape.item_element(&item)).copied() {
            Some(key) => {
                if shared.insert(key, item).is_some() {
                    duplicates.insert(key);
                }
                slots.push(Ok(key));
            }
            None => slots.push(Err(item)),
        }
    }
    let shared_order: Vec<&String> = wanted.iter().filter(|key| shared.contains_key(key)).collect();
    let mut shared_order = shared_order.into_iter().peekable();
    let mut slots = slots.into_iter().peekable();
    let mut merged = Vec::new();
    for (key, item) in wanted.iter().zip(manifest) {
        let next_shared = shared_order.peek().copied();
        while let Some(slot) = slots.next_if(|slot| !slot.as_ref().is_ok_and(|key| Some(*key) == next_shared))
        {
            merged.extend(slot.err());
        }
        if shared_order.next_if_eq(&key).is_some() {
            slots.next();
        }
        merged.push(match shared.remove(key).filter(|_| !duplicates.contains(key)) {
            Some(mut stored) => {
                merge(shape.item(), &mut stored, item, dialect);
                stored
            }
            None => item.clone(),
        });
    }
    merged.extend(slots.filter_map(Result::err));
    merged
}

/// The fields that survive pruning.
#[derive(Clone, Copy)]
pub(super) struct RetainedFields<'a> {
    pub(super) fields: &'a FieldSet,
    /// Replaces `fields` at a union.
    pub(super) unions: &'a FieldSet,
}

/// The treatment of a struct, map or list that loses its last child to pruning while it still has an owner.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Emptied {
    Keep,
    /// It becomes null (structured-merge-diff 6.3, typed/remove.go), which unsets the field of a built-in kind. An empty `valueFrom`
    /// would be invalid.
    Unset,
}

/// Removes the fields of a manager's previous apply that have no owner now (structured-merge-diff, merge/update.go, `prune`). A declared
/// field counts as owned if a field below it is owned. So a struct is removed together with the defaults inside it.
pub(super) fn prune(
    shape: Shape<'_>,
    value: &mut Value,
    previous: &FieldSet,
    kept: RetainedFields<'_>,
    emptied: Emptied,
) {
    shape.retain_children(value, |element, shape, is_declared, value| {
        let Some(previous) = previous.child(element) else {
            return true;
        };
        let below = RetainedFields {
            fields: kept.fields.child(element).unwrap_or(&EMPTY),
            unions: kept.unions.child(element).unwrap_or(&EMPTY),
        };
        let contains = |set: &FieldSet| set.is_member || (is_declared && !set.is_empty());
        let owners = if shape.is_union() {
            below.unions
        } else {
            below.fields
        };
        if contains(previous) && !contains(owners) {
            return false;
        }
        let had_children = !is_empty_container(value);
        prune(shape, value, previous, below, emptied);
        if emptied == Emptied::Unset && is_declared && had_children && is_empty_container(value) {
            *value = Value::Null;
        }
        true
    });
}

/// Removes exactly the members of the set.
pub(super) fn remove_fields(shape: Shape<'_>, value: &mut Value, fields: &FieldSet) {
    shape.retain_children(value, |element, shape, _, value| match fields.child(element) {
        Some(below) if below.is_member => false,
        Some(below) => {
            remove_fields(shape, value, below);
            true
        }
        None => true,
    });
}

/// Removes everything except the members of the set and their ancestors.
pub(super) fn retain_fields(shape: Shape<'_>, value: &mut Value, fields: &FieldSet) {
    shape.retain_children(value, |element, shape, _, value| {
        let below = fields.child(element);
        below
            .inspect(|below| retain_fields(shape, value, below))
            .is_some()
    });
}
