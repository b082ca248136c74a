//! Computes the minimum schema level that a message requires: the highest `since` or `values` level (`schema/options.proto`)
//! among the fields that are set, at any depth.
//!
//! The computation is one pass over the encoded bytes. It skips submessages that cannot contain a level, so a status report for a
//! thousand pods is cheap.

use proto::Message;

use crate::encoding::wire::{Fields, Value};
use crate::pod_spec::extended_resources;
use crate::schema::{Cardinality, MessageInfo, UNSUPPORTED_LEVEL};

/// Returns the minimum schema level for a message, or 0 if none of its content has a level. `name` is the message's full name in
/// the schema.
pub fn required(message: &impl Message, name: &str) -> u32 {
    required_for_encoded(&message.encode_to_vec(), name)
}

/// Like [`required`], for an encoded message.
pub fn required_for_encoded(message: &[u8], name: &str) -> u32 {
    MessageInfo::find(name).map_or(UNSUPPORTED_LEVEL, |outline| max_level(outline, message, &[]))
}

/// Like [`required`], but ignores the named fields.
pub fn required_ignoring(message: &impl Message, name: &str, fields: &[&str]) -> u32 {
    MessageInfo::find(name).map_or(UNSUPPORTED_LEVEL, |outline| {
        max_level(outline, &message.encode_to_vec(), fields)
    })
}

fn max_level(message: &MessageInfo, bytes: &[u8], left_out: &[&str]) -> u32 {
    let mut level = 0;
    for (number, value) in Fields(bytes) {
        let Some(field) = message.field_by_number(number) else {
            continue;
        };
        if left_out.contains(&field.name) {
            continue;
        }
        level = level.max(field.options().since.unwrap_or(0));
        let text: &[u8] = match value {
            Value::Bytes(entry)
                if field.cardinality == Cardinality::Map && !field.options().values.is_empty() =>
            {
                map_entry_key(entry)
            }
            Value::Bytes(bytes) => bytes,
            Value::Number(0) => b"false",
            Value::Number(_) | Value::Double(_) | Value::Fixed => b"true",
        };
        let mut words = field.options().values.iter();
        if let Some(word) = words.find(|word| word.text.as_bytes() == text) {
            level = level.max(word.since);
        }
        let below = field.value_type.message().filter(|below| below.has_levels);
        if let (Some(below), Value::Bytes(bytes)) = (below, value) {
            level = level.max(max_level(below, bytes, &[]));
        }
    }
    level
}

/// Returns the key of a map entry as it appears in the `values` option.
fn map_entry_key(entry: &[u8]) -> &[u8] {
    match Fields(entry).find(|(number, _)| *number == 1) {
        Some((_, Value::Bytes(key))) if str::from_utf8(key).is_ok_and(extended_resources::is_extended) => {
            extended_resources::ANY.as_bytes()
        }
        Some((_, Value::Bytes(key))) => key,
        _ => b"",
    }
}

#[cfg(test)]
mod tests {
    use proto::state::v1::command::Kind as Body;
    use proto::state::v1::operation::Operation as Op;
    use proto::state::v1::{Command, Operation, Put, Transaction, Undo};
    use proto::v1::{
        ClusterRole, Container, Object, ObjectMeta, Pod, PodSpec, Quantity, ResourceRequirements,
        ServiceAccount,
    };

    use super::*;
    use crate::object::from;
    use crate::schema;

    fn object_level(object: Object) -> u32 {
        required(&object, "bulkhead.v1.Object")
    }

    #[test]
    fn every_kind_has_a_level() {
        let object = schema::message_descriptor("bulkhead.v1.Object").unwrap();
        for kind in object.fields() {
            let since = schema::field_options(&kind).since;
            assert!(
                since.is_some_and(|since| since <= proto::SCHEMA_LEVEL),
                "{}",
                kind.name()
            );
        }
    }

    #[test]
    fn highest_level_at_any_depth_is_required() {
        let with = |finalizers: &[&str]| ObjectMeta {
            finalizers: finalizers.iter().map(|name| (*name).to_owned()).collect(),
            ..Default::default()
        };
        let account = |automount, finalizers| ServiceAccount {
            metadata: Some(with(finalizers)),
            automount_service_account_token: automount,
            ..Default::default()
        };
        for (level, automount, finalizers) in [
            (3, None, &[][..]),
            (3, Some(false), &[]),
            (4, Some(true), &[]),
            (5, Some(true), &["a.b/c"]),
            (5, None, &["a.b/c"]),
        ] {
            let found = object_level(from(account(automount, finalizers)));
            assert_eq!(found, level, "{automount:?} {finalizers:?}");
        }
        let role = from(ClusterRole {
            metadata: Some(with(&["a.b/c"])),
            aggregation_rule: Some(Default::default()),
            ..Default::default()
        });
        assert_eq!(object_level(role.clone()), 6);
        let command = |operation: Op| Command {
            kind: Some(Body::Transaction(Transaction {
                operations: vec![Operation {
                    operation: Some(operation),
                }],
                ..Default::default()
            })),
            ..Default::default()
        };
        let put = command(Op::Put(Box::new(Put {
            object: Some(role.clone()),
        })));
        let undo = command(Op::Undo(Box::new(Undo {
            object: Some(role),
            said: Vec::new(),
        })));
        assert_eq!(
            [&put, &undo].map(|command| required(command, "bulkhead.state.v1.Command")),
            [6, 7]
        );
    }

    #[test]
    fn pod_spec_level_depends_on_its_fields() {
        let spec = |automount| PodSpec {
            hostname: "a".to_owned(),
            automount_service_account_token: automount,
            ..Default::default()
        };
        let levels = [None, Some(false), Some(true)]
            .map(|automount| required(&spec(automount), "bulkhead.v1.PodSpec"));
        assert_eq!(levels, [0, 0, 4]);
        let stores = |name: &str| PodSpec {
            containers: vec![Container {
                resources: Some(ResourceRequirements {
                    limits: [(name.to_owned(), Quantity::default())].into(),
                    ..Default::default()
                }),
                ..Default::default()
            }],
            ..Default::default()
        };
        let levels = [
            "memory",
            "ephemeral-storage",
            "bulkhead.io/read-bps",
            "example.com/gpu",
            "hugepages-2Mi",
        ]
        .map(|name| required(&stores(name), "bulkhead.v1.PodSpec"));
        assert_eq!(levels, [0, 10, 0, 12, 13], "a key of a map");
        let pod = from(Pod {
            spec: Some(spec(Some(true))),
            ..Default::default()
        });
        assert_eq!(object_level(pod), 4);
    }

    #[test]
    fn unknown_message_requires_an_unreachable_level() {
        assert_eq!(required_for_encoded(&[], "bulkhead.v1.Pud"), UNSUPPORTED_LEVEL);
    }
}
