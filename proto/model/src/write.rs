//! Objects as JSON and YAML, in the schema's field order, such that [`crate::read`] reads them back equal.
//!
//! Written by the descriptors and not by derived serializers: quantities, times and zeros come out as Kubernetes has them.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use prost_reflect::{DynamicMessage, Kind, ReflectMessage, Value as Field};
use proto::v1::{Object, ObjectMeta};
use serde_json::{Map, Value};

use crate::{schema, time};

/// Fields that the types of Kubernetes' clients ask for, also where they say nothing; that of Python refuses a whole list without
/// them. Those that people may want to see so too are `always` in the schema.
const REQUIRED: [(&str, &[&str]); 13] = [
    ("Condition", &["type", "status"]),
    ("ContainerStatus", &["name", "image", "imageID"]),
    ("EndpointPort", &["name"]), // `kubectl describe service` follows its pointer
    ("Event", &["metadata", "involvedObject"]),
    ("HTTPHeader", &["name", "value"]),
    ("HostIP", &["ip"]),
    ("NodeAddress", &["type", "address"]),
    (
        "NodeSystemInfo",
        &[
            "machineID",
            "bootID",
            "kernelVersion",
            "osImage",
            "operatingSystem",
            "architecture",
        ],
    ),
    ("OwnerReference", &["apiVersion", "kind", "name", "uid"]),
    ("PodIP", &["ip"]),
    ("RoleRef", &["apiGroup", "kind", "name"]),
    ("Subject", &["kind", "name"]),
    ("Sysctl", &["name", "value"]),
];

/// Who reads what is written.
#[derive(Clone, Copy, PartialEq)]
enum Reader {
    /// People, and programs of ours.
    People,
    /// Clients of Kubernetes' API: they follow pointers to what is always there with Kubernetes.
    Clients,
}

/// The object as JSON; null for an empty one.
pub fn json(object: &Object) -> Value {
    schema::inner(object).map_or(Value::Null, |inner| Reader::People.message(&inner))
}

/// The object as clients of Kubernetes' API take it: with zeros that their types ask for, with what silence says, and with times in
/// whole seconds.
pub fn client_json(object: &Object) -> Value {
    schema::inner(object).map_or(Value::Null, |inner| Reader::Clients.message(&inner))
}

/// Its `metadata` alone, likewise.
pub fn client_metadata(metadata: &ObjectMeta) -> Value {
    let descriptor = schema::message("bulkhead.v1.ObjectMeta").expect("the schema has what all objects have");
    let message = DynamicMessage::decode(descriptor, prost::Message::encode_to_vec(metadata).as_slice());
    Reader::Clients.message(&message.expect("the types are those of the descriptors"))
}

impl Reader {
    fn message(self, message: &DynamicMessage) -> Value {
        let descriptor = message.descriptor();
        match descriptor.full_name() {
            "bulkhead.v1.Quantity" => {
                return message
                    .get_field_by_name("text")
                    .and_then(|text| text.as_str().map(Value::from))
                    .unwrap_or_default();
            }
            "bulkhead.v1.IntOrString" => {
                return message
                    .fields()
                    .next()
                    .map_or(Value::Null, |(_, value)| self.value(value));
            }
            "bulkhead.v1.Json" => {
                let text = message.get_field_by_name("text");
                let text = text.as_deref().and_then(Field::as_str).unwrap_or_default();
                return serde_json::from_str(text).unwrap_or_default();
            }
            "google.protobuf.Timestamp" | "bulkhead.v1.MicroTime" => {
                let is_micro = descriptor.name() == "MicroTime";
                let seconds = message
                    .get_field_by_name("seconds")
                    .and_then(|seconds| seconds.as_i64());
                let nanos = message
                    .get_field_by_name("nanos")
                    .and_then(|nanos| nanos.as_i32())
                    .filter(|_| self == Reader::People || is_micro);
                if is_micro {
                    return Value::from(time::micros(seconds.unwrap_or(0), nanos.unwrap_or(0)));
                }
                return Value::from(time::format(seconds.unwrap_or(0), nanos.unwrap_or(0)));
            }
            _ => {}
        }
        let required = REQUIRED.iter().filter(|_| self == Reader::Clients);
        let mut required = required.filter(|(name, _)| *name == descriptor.name());
        let required = required.next().map_or(&[][..], |(_, fields)| fields);
        let mut map = Map::new();
        for field in descriptor.fields() {
            let facts = schema::facts(&field);
            let unsaid = facts.unsaid.as_ref();
            if message.has_field(&field) || facts.always || required.contains(&field.name()) {
                map.insert(field.name().to_owned(), self.value(&message.get_field(&field)));
            } else if self == Reader::Clients
                && field.kind() == Kind::String
                && let Some(unsaid) = unsaid
            {
                map.insert(field.name().to_owned(), Value::from(unsaid.as_str()));
            }
        }
        Value::Object(map)
    }

    fn value(self, value: &Field) -> Value {
        match value {
            Field::Message(inner) => self.message(inner),
            Field::List(items) => items.iter().map(|item| self.value(item)).collect(),
            Field::Map(entries) => {
                let mut entries: Vec<_> = entries
                    .iter()
                    .map(|(key, item)| (key.as_str().unwrap_or_default().to_owned(), item))
                    .collect();
                entries.sort_by(|a, b| a.0.cmp(&b.0));
                Value::Object(
                    entries
                        .into_iter()
                        .map(|(key, item)| (key, self.value(item)))
                        .collect(),
                )
            }
            Field::String(text) => Value::from(text.as_str()),
            Field::Bytes(bytes) => Value::from(STANDARD.encode(bytes)),
            Field::Bool(flag) => Value::from(*flag),
            Field::I32(number) | Field::EnumNumber(number) => Value::from(*number),
            Field::U32(number) => Value::from(*number),
            Field::I64(number) => Value::from(*number),
            Field::U64(number) => Value::from(*number),
            Field::F32(number) => Value::from(*number),
            Field::F64(number) => Value::from(*number),
        }
    }
}

/// The object as one YAML document, without `---`.
pub fn yaml(object: &Object) -> String {
    value_yaml(&json(object))
}

/// Any JSON value as one YAML document, quoted such that it means the same to readers of YAML 1.1 and 1.2.
pub fn value_yaml(value: &Value) -> String {
    let mut text = serde_saphyr::to_string(value).expect("a tree of JSON values has a YAML form");
    if !text.ends_with('\n') {
        text.push('\n');
    }
    text
}

/// Any JSON value as indented text. JSON allows a raw DEL in a text, YAML does not: it is escaped, so that our reader, which
/// reads JSON as YAML, takes it.
pub fn value_json(value: &Value) -> String {
    format!("{value:#}").replace('\u{7f}', "\\u007f")
}
