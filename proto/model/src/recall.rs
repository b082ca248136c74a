//! Reconstructs a field manager's applied configuration for an earlier revision of an object, when it was not recorded.

use prost_reflect::{DynamicMessage, FieldDescriptor, ReflectMessage, Value};
use proto::v1::Object;

use crate::merge::{self, held, keyed, keys};
use crate::schema::{self, is_atomic};
use crate::{object, same};

/// Infers the manager's applied configuration for `before`, given that applying `said` turned `before` into `after`. An apply
/// changes or removes only fields that it specifies or that its manager specified earlier. All three objects must have the same
/// kind.
pub fn said(said: &Object, before: &Object, after: &Object) -> Object {
    let plain = |object: &Object| schema::inner(&merge::said(object));
    let (Some(kind), Some(said), Some(before), Some(after)) = (
        object::try_kind(said),
        schema::inner(said),
        plain(before),
        plain(after),
    ) else {
        return said.clone();
    };
    if said.descriptor() != before.descriptor() || before.descriptor() != after.descriptor() {
        return schema::typed(said, kind);
    }
    schema::typed(message(said, &before, &after), kind)
}

fn message(mut said: DynamicMessage, before: &DynamicMessage, after: &DynamicMessage) -> DynamicMessage {
    for (field, value) in before.fields() {
        let after = held(after, &field);
        if after.is_some_and(|after| same::values(&field, value, after)) {
            continue;
        }
        let value = match (value, after) {
            _ if is_atomic(&field) => value.clone(),
            (Value::Map(before), Some(Value::Map(after))) => {
                let mut all = held(&said, &field)
                    .and_then(Value::as_map)
                    .cloned()
                    .unwrap_or_default();
                let gone = before.iter().filter(|(key, value)| after.get(key) != Some(value));
                all.extend(gone.map(|(key, value)| (key.clone(), value.clone())));
                Value::Map(all)
            }
            (Value::Message(before), Some(Value::Message(after))) => {
                let there = held(&said, &field).and_then(Value::as_message).cloned();
                let there = there.unwrap_or_else(|| DynamicMessage::new(before.descriptor()));
                Value::Message(message(there, before, after))
            }
            (Value::List(before), Some(Value::List(after))) if keys(&field).is_some() => {
                let there = held(&said, &field).and_then(Value::as_list).unwrap_or_default();
                list(&field, there, before, after)
            }
            _ => value.clone(),
        };
        said.set_field(&field, value);
    }
    said
}

fn list(field: &FieldDescriptor, said: &[Value], before: &[Value], after: &[Value]) -> Value {
    let (Some(there), Some(earlier), Some(later)) =
        (keyed(field, said), keyed(field, before), keyed(field, after))
    else {
        return Value::List(before.to_vec());
    };
    let find =
        |items: &[(String, &DynamicMessage)], key: &str| items.iter().position(|(other, _)| other == key);
    let mut all: Vec<DynamicMessage> = there.iter().map(|(_, item)| (*item).clone()).collect();
    for (key, before) in &earlier {
        match (find(&there, key), find(&later, key)) {
            (Some(place), Some(after)) => {
                all[place] = message(all[place].clone(), before, later[after].1);
            }
            (Some(place), None) => all[place] = (*before).clone(),
            (None, None) => all.push((*before).clone()),
            // The apply kept this item, so another manager owns it.
            (None, Some(_)) => {}
        }
    }
    Value::List(all.into_iter().map(Value::Message).collect())
}
