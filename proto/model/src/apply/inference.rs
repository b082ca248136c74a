//! Reconstructs a field manager's applied configuration for an earlier revision of an object, when it was not recorded.

use prost_reflect::{DynamicMessage, FieldDescriptor, ReflectMessage, Value};
use proto::v1::Object;

use crate::apply::equality;
use crate::apply::merge::{self, field_if_set, merge_keys, with_keys};
use crate::object;
use crate::schema::{self, is_atomic};

/// Infers the manager's applied configuration for `before`, given that applying `applied` turned `before` into `after`. An apply
/// changes or removes only fields that it specifies or that its manager specified earlier. All three objects must have the same
/// kind.
pub fn infer_last_applied(applied: &Object, before: &Object, after: &Object) -> Object {
    let plain = |object: &Object| schema::object_to_dynamic(&merge::to_last_applied(object));
    let (Some(kind), Some(applied), Some(before), Some(after)) = (
        object::try_kind(applied),
        schema::object_to_dynamic(applied),
        plain(before),
        plain(after),
    ) else {
        return applied.clone();
    };
    if applied.descriptor() != before.descriptor() || before.descriptor() != after.descriptor() {
        return schema::object_from_dynamic(applied, kind);
    }
    schema::object_from_dynamic(revert_message(applied, &before, &after), kind)
}

fn revert_message(
    mut applied: DynamicMessage,
    before: &DynamicMessage,
    after: &DynamicMessage,
) -> DynamicMessage {
    for (field, value) in before.fields() {
        let after = field_if_set(after, &field);
        if after.is_some_and(|after| equality::values_equal(&field, value, after)) {
            continue;
        }
        let value = match (value, after) {
            _ if is_atomic(&field) => value.clone(),
            (Value::Map(before), Some(Value::Map(after))) => {
                let mut all = field_if_set(&applied, &field)
                    .and_then(Value::as_map)
                    .cloned()
                    .unwrap_or_default();
                let reverted = before.iter().filter(|(key, value)| after.get(key) != Some(value));
                all.extend(reverted.map(|(key, value)| (key.clone(), value.clone())));
                Value::Map(all)
            }
            (Value::Message(before), Some(Value::Message(after))) => {
                let there = field_if_set(&applied, &field)
                    .and_then(Value::as_message)
                    .cloned();
                let there = there.unwrap_or_else(|| DynamicMessage::new(before.descriptor()));
                Value::Message(revert_message(there, before, after))
            }
            (Value::List(before), Some(Value::List(after))) if merge_keys(&field).is_some() => {
                let there = field_if_set(&applied, &field)
                    .and_then(Value::as_list)
                    .unwrap_or_default();
                revert_list(&field, there, before, after)
            }
            _ => value.clone(),
        };
        applied.set_field(&field, value);
    }
    applied
}

fn revert_list(field: &FieldDescriptor, applied: &[Value], before: &[Value], after: &[Value]) -> Value {
    let (Some(there), Some(earlier), Some(later)) = (
        with_keys(field, applied),
        with_keys(field, before),
        with_keys(field, after),
    ) else {
        return Value::List(before.to_vec());
    };
    let find =
        |items: &[(String, &DynamicMessage)], key: &str| items.iter().position(|(other, _)| other == key);
    let mut all: Vec<DynamicMessage> = there.iter().map(|(_, item)| (*item).clone()).collect();
    for (key, before) in &earlier {
        match (find(&there, key), find(&later, key)) {
            (Some(place), Some(after)) => {
                all[place] = revert_message(all[place].clone(), before, later[after].1);
            }
            (Some(place), None) => all[place] = (*before).clone(),
            (None, None) => all.push((*before).clone()),
            // The apply kept this item, so another manager owns it.
            (None, Some(_)) => {}
        }
    }
    Value::List(all.into_iter().map(Value::Message).collect())
}
