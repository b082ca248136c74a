//! Strategic merge patch (Kubernetes, apimachinery/pkg/util/strategicpatch/patch.go). Lists are merged through hash maps, so the cost is
//! linear in their length.

use std::collections::{HashMap, HashSet};

use prost_reflect::{FieldDescriptor, MessageDescriptor};
use serde_json::{Map, Value};

use super::{PatchError, patch_error};
use crate::apply::merge::merge_keys;
use crate::schema;

/// Selects how an object or a list is patched: `merge`, `replace` or `delete`.
const DIRECTIVE: &str = "$patch";
const RETAIN: &str = "$retainKeys";
const DELETE_SCALARS: &str = "$deleteFromPrimitiveList/";
/// Sets the order of a list, by merge keys or by scalar values. Nearly every patch of `kubectl apply` has it.
const ORDER: &str = "$setElementOrder/";
/// Maximum number of list items and members that one patch visits. A patch can name the same item many times, and each time the lists
/// inside that item are visited again. A patch that names each item once stays below this.
const STEPS_MAX: usize = 1_000_000;
/// Every this many bytes of a merge key cost one additional step.
const STEP_BYTES: usize = 64;

/// Whether a patch replaces the field as a whole, although its type or its list type would suggest a merge.
pub(crate) fn is_replaced(field: &FieldDescriptor) -> bool {
    matches!(
        field.full_name(),
        "bulkhead.v1.CertificateSigningRequestStatus.conditions"
            | "bulkhead.v1.CSIDriverSpec.volumeLifecycleModes"
            | "bulkhead.v1.PodDisruptionBudgetSpec.selector"
            | "bulkhead.v1.ServiceAccount.imagePullSecrets"
            | "bulkhead.v1.ValidatingAdmissionPolicyStatus.conditions"
            | "bulkhead.v1.ValidatingAdmissionPolicyBindingSpec.validationActions"
    )
}

/// Merges a patch into a document of the type `message`.
pub(super) fn apply(
    document: &mut Value,
    patch: &Value,
    message: Option<&MessageDescriptor>,
) -> Result<(), PatchError> {
    Merger { steps: 0 }.merge(document, patch, message, "")
}

/// The position of the first item with each key.
type Positions = HashMap<String, usize>;

struct Merger {
    steps: usize,
}

impl Merger {
    fn merge(
        &mut self,
        target: &mut Value,
        patch: &Value,
        message: Option<&MessageDescriptor>,
        path: &str,
    ) -> Result<(), PatchError> {
        let Value::Object(patch) = patch else {
            *target = patch.clone();
            return Ok(());
        };
        let mut fields = match target.take() {
            Value::Object(fields) => fields,
            _ => Map::new(),
        };
        match patch.get(DIRECTIVE).map(Value::as_str) {
            None | Some(Some("merge")) => self.merge_fields(&mut fields, patch, message, path)?,
            Some(Some("replace")) => {
                fields.clear();
                self.merge_fields(&mut fields, patch, message, path)?;
            }
            Some(Some("delete")) => fields.clear(),
            Some(_) => return patch_error(&join_path(path, DIRECTIVE), "must be merge, replace or delete"),
        }
        *target = Value::Object(fields);
        Ok(())
    }

    fn merge_fields(
        &mut self,
        fields: &mut Map<String, Value>,
        patch: &Map<String, Value>,
        message: Option<&MessageDescriptor>,
        path: &str,
    ) -> Result<(), PatchError> {
        let field = |name: &str| message.and_then(|message| message.get_field_by_name(name));
        // `$setElementOrder` needs the order that each list had before the patch.
        let mut orders = Vec::new();
        for (name, order) in patch {
            let Some(list) = name.strip_prefix(ORDER) else {
                continue;
            };
            let key = field(list).as_ref().and_then(merge_key);
            let wanted = self.positions(items(order, &join_path(path, name))?, key)?;
            let before = fields.get(list).and_then(Value::as_array);
            let before = self.positions(before.map_or(&[][..], Vec::as_slice), key)?;
            orders.push((list, key, wanted, before));
        }
        for (name, value) in patch {
            let path = join_path(path, name);
            if name == DIRECTIVE || name == RETAIN || name.starts_with(ORDER) {
                continue;
            }
            if let Some(list) = name.strip_prefix(DELETE_SCALARS) {
                let deleted = self.positions(items(value, &path)?, None)?;
                if let Some(Value::Array(list)) = fields.get_mut(list) {
                    self.remove_items(list, None, &deleted)?;
                }
                continue;
            }
            if name.starts_with('$') {
                return patch_error(&path, "this directive is not supported");
            }
            if value.is_null() {
                fields.remove(name);
                continue;
            }
            let target = fields.entry(name.clone()).or_insert(Value::Null);
            if field(name).as_ref().is_some_and(is_replaced) {
                // Kubernetes takes the value as it is, with its nulls and duplicates (`mergeMapHandler`, `mergeSliceHandler`).
                if !target.is_null() && !has_directive(value) {
                    target.clone_from(value);
                    continue;
                }
                *target = Value::Null;
            }
            match field(name) {
                Some(field) if field.is_list() => self.merge_list(target, value, &field, &path)?,
                field => self.merge(
                    target,
                    value,
                    field.as_ref().and_then(message_type).as_ref(),
                    &path,
                )?,
            }
        }
        for (list, key, wanted, before) in orders {
            if let Some(Value::Array(list)) = fields.get_mut(list) {
                self.reorder(list, key, &wanted, &before)?;
            }
        }
        if let Some(retained) = patch.get(RETAIN) {
            let retained = items(retained, &join_path(path, RETAIN))?;
            let retained: HashSet<&str> = retained.iter().filter_map(Value::as_str).collect();
            self.charge_steps(fields.keys().map(|name| 1 + name.len() / STEP_BYTES).sum())?;
            fields.retain(|name, _| retained.contains(name.as_str()));
        }
        Ok(())
    }

    /// Kubernetes' `mergeSlice`.
    fn merge_list(
        &mut self,
        target: &mut Value,
        patch: &Value,
        field: &FieldDescriptor,
        path: &str,
    ) -> Result<(), PatchError> {
        let key = merge_key(field);
        let is_merged = (key.is_some() || schema::field_options(field).set) && !is_replaced(field);
        let Some(patch_items) = patch.as_array().filter(|_| is_merged) else {
            *target = patch.clone(); // validation rejects a value that is not a list
            return Ok(());
        };
        let has = |item: &Value, directive: &str| item[DIRECTIVE] == directive;
        if patch_items.iter().any(|item| has(item, "replace")) {
            let plain = patch_items.iter().filter(|item| item.get(DIRECTIVE).is_none());
            *target = plain.cloned().collect();
            return Ok(());
        }
        if let Some(key) = key
            && let Some(index) = patch_items.iter().position(|item| item.get(key).is_none())
        {
            let message = "is missing: it is the merge key of this list";
            return patch_error(&format!("{path}[{index}].{key}"), message);
        }
        let mut list = match target.take() {
            Value::Array(list) => list,
            _ => Vec::new(),
        };
        let deleted = self.positions(patch_items.iter().filter(|item| has(item, "delete")), key)?;
        self.remove_items(&mut list, key, &deleted)?;
        let before = self.positions(&list, key)?;
        let (mut present, mut wanted) = (before.clone(), Positions::new());
        let merged = patch_items.iter().enumerate();
        for (index, item) in merged.filter(|(_, item)| !has(item, "delete")) {
            let identity = self.item_identity(item, key)?;
            wanted.entry(identity.clone()).or_insert(index);
            let place = *present.entry(identity).or_insert_with(|| {
                list.push(Value::Null);
                list.len() - 1
            });
            let path = format!("{path}[{index}]");
            self.merge(&mut list[place], item, message_type(field).as_ref(), &path)?;
        }
        self.reorder(&mut list, key, &wanted, &before)?;
        *target = Value::Array(list);
        Ok(())
    }

    /// Reorders a list like Kubernetes' `normalizeElementOrder`. The items in `wanted` get the order of `wanted`. Any other item precedes
    /// one of them only if it also did in `before`, the order before the patch. So a new item comes as early as possible.
    fn reorder(
        &mut self,
        list: &mut Vec<Value>,
        key: Option<&str>,
        wanted: &Positions,
        before: &Positions,
    ) -> Result<(), PatchError> {
        let (mut named, mut others) = (Vec::new(), Vec::new());
        for item in std::mem::take(list) {
            let identity = self.item_identity(&item, key)?;
            let previous = before.get(&identity).copied();
            match wanted.get(&identity) {
                Some(rank) => named.push((*rank, previous, item)),
                None => others.push((previous, item)),
            }
        }
        named.sort_by_key(|(rank, ..)| *rank);
        others.sort_by_key(|(previous, _)| *previous);
        let mut others = others.into_iter().peekable();
        for (_, previous, item) in named {
            let precedes = |(other, _): &(Option<usize>, Value)| other.is_some() && *other < previous;
            list.extend(std::iter::from_fn(|| others.next_if(precedes)).map(|(_, other)| other));
            list.push(item);
        }
        list.extend(others.map(|(_, other)| other));
        Ok(())
    }

    fn remove_items(
        &mut self,
        list: &mut Vec<Value>,
        key: Option<&str>,
        removed: &Positions,
    ) -> Result<(), PatchError> {
        if removed.is_empty() {
            return Ok(());
        }
        for item in std::mem::take(list) {
            if !removed.contains_key(&self.item_identity(&item, key)?) {
                list.push(item);
            }
        }
        Ok(())
    }

    fn positions<'a>(
        &mut self,
        items: impl IntoIterator<Item = &'a Value>,
        key: Option<&str>,
    ) -> Result<Positions, PatchError> {
        let mut positions = Positions::new();
        for (index, item) in items.into_iter().enumerate() {
            positions.entry(self.item_identity(item, key)?).or_insert(index);
        }
        Ok(positions)
    }

    /// Returns the merge key of an item, or the whole item in a list without one, as JSON text.
    fn item_identity(&mut self, item: &Value, key: Option<&str>) -> Result<String, PatchError> {
        let identity = key.map_or(item, |key| &item[key]).to_string();
        self.charge_steps(1 + identity.len() / STEP_BYTES)?;
        Ok(identity)
    }

    fn charge_steps(&mut self, steps: usize) -> Result<(), PatchError> {
        self.steps += steps;
        match self.steps > STEPS_MAX {
            true => patch_error(
                "",
                format!("visits more than {STEPS_MAX} list items; name each item only once"),
            ),
            false => Ok(()),
        }
    }
}

/// Returns the merge key of a list. A strategic merge uses one key, even where server-side apply uses two.
fn merge_key(field: &FieldDescriptor) -> Option<&'static str> {
    match field.full_name() {
        // These lists have a `patchMergeKey` in Kubernetes, although `ctl apply` replaces them as a whole.
        "bulkhead.v1.NodeStatus.addresses" => Some("type"),
        "bulkhead.v1.PodStatus.hostIPs" | "bulkhead.v1.PodStatus.podIPs" => Some("ip"),
        "bulkhead.v1.ServiceAccount.secrets" => Some("name"),
        _ => merge_keys(field)?.first().copied(),
    }
}

fn has_directive(value: &Value) -> bool {
    value
        .as_object()
        .is_some_and(|fields| fields.keys().any(|name| name.starts_with('$')))
}

/// Returns the message type of a field. A map has none, because the schema does not know its keys.
fn message_type(field: &FieldDescriptor) -> Option<MessageDescriptor> {
    let kind = field.kind();
    kind.as_message().filter(|_| !field.is_map()).cloned()
}

fn items<'a>(directive: &'a Value, path: &str) -> Result<&'a [Value], PatchError> {
    match directive {
        Value::Array(items) => Ok(items),
        _ => patch_error(path, "must be a list"),
    }
}

fn join_path(path: &str, name: &str) -> String {
    match path {
        "" => name.to_owned(),
        path => format!("{path}.{name}"),
    }
}
