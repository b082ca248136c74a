//! Serializes an encoded message directly, without an intermediate tree, because a list of pods has millions of fields.
//!
//! The input must be prost's encoding of a typed message (protobuf.dev, "Encoding"): unset fields are absent, singular fields
//! occur once, repeated numbers are packed, and map entries are sorted by key.

use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;
use serde::ser::{Error, Serialize, SerializeMap, Serializer};

use crate::encoding::wire::{self, Fields, Value};
use crate::schema::{
    Cardinality, Field, INT_OR_STRING, JSON, MICRO_TIME, MessageInfo, OBJECT, QUANTITY, TIMESTAMP, Type,
};
use cel::time;

/// Fields that Kubernetes clients need even when they are empty. Without them the Python client rejects a whole list, programs
/// dereference nil pointers, and JSON patch paths do not resolve. Fields that users should also always see are marked `always` in
/// the schema.
const REQUIRED: [(&str, &[&str]); 16] = [
    ("bulkhead.v1.Condition", &["type", "status"]),
    ("bulkhead.v1.Container", &["resources"]),
    ("bulkhead.v1.ContainerStatus", &["name", "image", "imageID"]),
    ("bulkhead.v1.CronJobSpec", &["suspend"]),
    ("bulkhead.v1.EndpointPort", &["name"]), // `kubectl describe service` dereferences it
    ("bulkhead.v1.Event", &["metadata", "involvedObject"]),
    ("bulkhead.v1.HTTPHeader", &["name", "value"]),
    ("bulkhead.v1.HostIP", &["ip"]),
    ("bulkhead.v1.JobSpec", &["suspend"]),
    ("bulkhead.v1.NodeAddress", &["type", "address"]),
    (
        "bulkhead.v1.NodeSystemInfo",
        &[
            "machineID",
            "bootID",
            "kernelVersion",
            "osImage",
            "operatingSystem",
            "architecture",
        ],
    ),
    (
        "bulkhead.v1.OwnerReference",
        &["apiVersion", "kind", "name", "uid"],
    ),
    ("bulkhead.v1.PodIP", &["ip"]),
    ("bulkhead.v1.RoleRef", &["apiGroup", "kind", "name"]),
    ("bulkhead.v1.Subject", &["kind", "name"]),
    ("bulkhead.v1.Sysctl", &["name", "value"]),
];

/// The consumer of the output.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Audience {
    /// Users and Bulkhead's own programs.
    Users,
    /// Kubernetes API clients, which dereference fields that Kubernetes always sets.
    Clients,
}

/// An encoded message that can be serialized.
pub(super) struct Encoded<'a> {
    pub(super) audience: Audience,
    pub(super) outline: &'static MessageInfo,
    pub(super) bytes: &'a [u8],
}

/// All values of one field in a message.
struct FieldValues<'a> {
    audience: Audience,
    field: &'static Field,
    values: &'a [(u32, Value<'a>)],
}

/// One value of a field.
#[derive(Clone, Copy)]
struct SingleValue<'a> {
    audience: Audience,
    value_type: Type,
    /// `None` stands for the type's zero value.
    value: Option<Value<'a>>,
}

impl Encoded<'_> {
    fn fields<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut all: Vec<_> = Fields(self.bytes).collect();
        all.sort_by_key(|(number, _)| *number); // prost writes any case of a `oneof` at the position of the first case
        let (mut rest, reader) = (all.as_slice(), self.audience);
        let required = REQUIRED
            .iter()
            .find(|(name, _)| reader == Audience::Clients && *name == self.outline.full_name);
        let required = required.map_or(&[][..], |(_, fields)| fields);
        let mut map = serializer.serialize_map(None)?;
        for field in self.outline.fields {
            let own = rest.iter().take_while(|(number, _)| *number == field.number);
            let values;
            (values, rest) = rest.split_at(own.count());
            if !values.is_empty() || field.options().always || required.contains(&field.name) {
                map.serialize_entry(
                    field.name,
                    &FieldValues {
                        audience: reader,
                        field,
                        values,
                    },
                )?;
            } else if let (Audience::Clients, Type::String, Some(unsaid)) =
                (reader, field.value_type, field.options().implicit_value)
            {
                map.serialize_entry(field.name, unsaid)?;
            }
        }
        map.end()
    }
}

impl Serialize for Encoded<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let part =
            |number, value_type| SingleValue::from_field(self.bytes, number, value_type, self.audience);
        let seconds = || part(1, Type::Int64).number().cast_signed();
        let nanos = || part(2, Type::Int32).number() as i32;
        match self.outline.full_name {
            OBJECT | INT_OR_STRING => {
                let case = Fields(self.bytes)
                    .next()
                    .and_then(|(number, _)| self.outline.field_by_number(number));
                case.map(|case| part(case.number, case.value_type))
                    .serialize(serializer)
            }
            QUANTITY => part(1, Type::String).serialize(serializer),
            JSON => {
                let tree = serde_json::from_slice::<serde_json::Value>(part(1, Type::String).bytes());
                tree.unwrap_or_default().serialize(serializer)
            }
            TIMESTAMP if self.audience == Audience::Clients => {
                time::format(seconds(), 0).serialize(serializer)
            }
            TIMESTAMP => time::format(seconds(), nanos()).serialize(serializer),
            MICRO_TIME => time::format_micros(seconds(), nanos()).serialize(serializer),
            _ => self.fields(serializer),
        }
    }
}

impl Serialize for FieldValues<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (reader, holds) = (self.audience, self.field.element_type());
        let single = |value| SingleValue {
            audience: reader,
            value_type: holds,
            value,
        };
        let mut all = self.values.iter().map(|(_, value)| single(Some(*value)));
        match (self.field.cardinality, holds) {
            (Cardinality::One, _) => all.next().unwrap_or(single(None)).serialize(serializer),
            (Cardinality::List, Type::String | Type::Bytes | Type::Message(_)) => serializer.collect_seq(all),
            (Cardinality::List, _) => {
                let numbers = all.flat_map(|packed| wire::numbers(packed.bytes()));
                serializer.collect_seq(numbers.map(|number| single(Some(Value::Number(number)))))
            }
            (Cardinality::Map, _) => serializer.collect_map(all.map(|entry| {
                let part = |number, holds| SingleValue::from_field(entry.bytes(), number, holds, reader);
                (part(1, Type::String), part(2, holds))
            })),
        }
    }
}

impl<'a> SingleValue<'a> {
    fn from_field(message: &'a [u8], number: u32, holds: Type, reader: Audience) -> Self {
        let value = Fields(message).find_map(|(known, value)| (known == number).then_some(value));
        Self {
            audience: reader,
            value_type: holds,
            value,
        }
    }

    fn number(self) -> u64 {
        match self.value {
            Some(Value::Number(number)) => number,
            _ => 0,
        }
    }

    fn bytes(self) -> &'a [u8] {
        match self.value {
            Some(Value::Bytes(bytes)) => bytes,
            _ => &[],
        }
    }
}

impl Serialize for SingleValue<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (reader, bytes) = (self.audience, self.bytes());
        match self.value_type {
            Type::String => serializer.serialize_str(str::from_utf8(bytes).map_err(Error::custom)?),
            Type::Bytes => serializer.collect_str(&Base64Display::new(bytes, &STANDARD)),
            Type::Bool => serializer.serialize_bool(self.number() != 0),
            Type::Int32 | Type::Int64 => serializer.serialize_i64(self.number().cast_signed()),
            Type::Uint32 | Type::Uint64 => serializer.serialize_u64(self.number()),
            Type::Message(place) => {
                let outline = place.info();
                Encoded {
                    audience: reader,
                    outline,
                    bytes,
                }
                .serialize(serializer)
            }
            Type::Other => Err(Error::custom("a type that no object has")),
        }
    }
}
