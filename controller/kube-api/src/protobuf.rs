//! Kubernetes' protobuf encoding, which the typed clients of client-go send and prefer (apimachinery, pkg/runtime/serializer/protobuf).
//!
//! Its messages differ from Bulkhead's schema. `table` describes them, `decode` converts a request to JSON, and `encode` serializes a
//! response. This module has the envelopes of objects, lists and watch events.

mod decode;
mod encode;
mod table;
mod wire;

use serde::Serialize;
use tonic::Status;

pub(crate) use decode::to_json;
use encode::EncodeError;
pub(crate) use encode::ValueWriter;
use table::Message;
use wire::{Fields, OpenField, WireValue, put_bytes, put_header};

pub(crate) const MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf";
pub(crate) const WATCH_MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf;stream=watch";
/// The prefix of every object. A `runtime.Unknown` message follows, with the type in field 1 and the object in field 2.
const MAGIC: &[u8] = b"k8s\0";
/// The field of the items in every list message.
const ITEMS: u32 = 2;

/// Writes the content of an object, in the shape of its JSON.
pub(crate) trait Content: FnOnce(ValueWriter<'_>) -> Result<(), EncodeError> {}
impl<F: FnOnce(ValueWriter<'_>) -> Result<(), EncodeError>> Content for F {}

/// The protobuf message of a kind in one API version.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct KindMessage {
    api_version: &'static str,
    kind: &'static str,
    message: table::MessageIndex,
}

impl KindMessage {
    pub(crate) fn find(api_version: &'static str, kind: &'static str) -> Option<Self> {
        Some(Self {
            api_version,
            kind,
            message: table::find_kind(api_version, kind)?.index,
        })
    }

    /// Appends a whole object with its envelope.
    pub(crate) fn append_object(self, out: &mut Vec<u8>, content: impl Content) -> Result<(), Status> {
        put_type(self.api_version, self.kind, out);
        write_message(self.message.get(), 2, out, content)
    }

    /// Appends one item of a list.
    pub(crate) fn append_item(self, out: &mut Vec<u8>, content: impl Content) -> Result<(), Status> {
        write_message(self.message.get(), ITEMS, out, content)
    }

    /// Returns the bytes before the items of a list. The envelope begins with the total length, so the items' length must be known.
    pub(crate) fn list_prefix(
        self,
        metadata: &impl Serialize,
        items_length: usize,
    ) -> Result<Vec<u8>, Status> {
        let list_meta = table::find("meta.ListMeta").expect("the table has ListMeta");
        let mut encoded = Vec::new();
        write_message(list_meta, 1, &mut encoded, |writer: ValueWriter<'_>| {
            metadata.serialize(writer)
        })?;
        let mut out = Vec::new();
        put_type(self.api_version, &format!("{}List", self.kind), &mut out);
        put_header(2, encoded.len() + items_length, &mut out);
        out.extend(encoded);
        Ok(out)
    }
}

/// Frames a watch event: its length in four bytes, and a `WatchEvent` message that embeds the enveloped object.
pub(crate) fn watch_frame(event_type: &str, object: &[u8]) -> Vec<u8> {
    let (mut raw, mut head) = (Vec::new(), Vec::new());
    put_header(1, object.len(), &mut raw);
    put_bytes(1, event_type.as_bytes(), &mut head);
    put_header(2, raw.len() + object.len(), &mut head);
    let length = u32::try_from(head.len() + raw.len() + object.len()).unwrap_or(u32::MAX);
    [&length.to_be_bytes()[..], &head, &raw, object].concat()
}

/// Returns an integer field of an encoded message, or zero.
pub(crate) fn peek_number(message: &[u8], wanted: u64) -> u64 {
    let found = Fields(message).find_map(|field| match field {
        Ok((number, WireValue::Number(value))) if number == wanted => Some(value),
        _ => None,
    });
    found.unwrap_or_default()
}

/// Whether an encoded message has this field.
pub(crate) fn has_field(message: &[u8], wanted: u64) -> bool {
    Fields(message).any(|field| field.is_ok_and(|(number, _)| number == wanted))
}

fn put_type(api_version: &str, kind: &str, out: &mut Vec<u8>) {
    out.extend_from_slice(MAGIC);
    let type_meta = OpenField::begin(1, out);
    put_bytes(1, api_version.as_bytes(), out);
    put_bytes(2, kind.as_bytes(), out);
    type_meta.end(out);
}

fn write_message(
    message: &Message,
    number: u32,
    out: &mut Vec<u8>,
    content: impl Content,
) -> Result<(), Status> {
    let written = content(ValueWriter::for_message(message, number, out));
    written
        .map_err(|cause| Status::internal(format!("cannot encode a {} as protobuf: {cause}", message.name)))
}

#[cfg(test)]
mod tests {
    use model::Kind;
    use model::display::explain::{self, FieldDoc};
    use serde_json::{Value, json};

    use super::table::{Shape, Type};
    use super::*;

    fn encode(api_version: &'static str, kind: &'static str, value: &Value) -> Result<Vec<u8>, Status> {
        let mut out = Vec::new();
        let message = KindMessage::find(api_version, kind).unwrap();
        message.append_object(&mut out, |writer: ValueWriter<'_>| value.serialize(writer))?;
        Ok(out)
    }

    #[test]
    fn objects_survive_encoding_and_decoding() {
        let time = "2026-01-31T10:00:00Z";
        let pod = json!({
            "metadata": {
                "name": "web", "creationTimestamp": time, "labels": { "a": "", "b": "x".repeat(200) },
                "managedFields": [{ "manager": "m", "time": time, "fieldsV1": { "f:spec": { "k:{\"a\":1}": {} } } }],
            },
            "spec": {
                "priority": -5, "enableServiceLinks": false, "securityContext": { "supplementalGroups": [0, 7] },
                "volumes": [{ "name": "a", "emptyDir": {} }, { "name": "b", "configMap": { "name": "c", "optional": false } }],
                "containers": [{
                    "name": "c", "args": ["", "é"], "resources": { "limits": { "cpu": "500m" } },
                    "livenessProbe": { "httpGet": { "port": "http" }, "periodSeconds": 3 },
                    "readinessProbe": { "tcpSocket": { "port": 80 } },
                }],
            },
        });
        let rule =
            json!({ "resourceNames": ["n"], "operations": ["CREATE"], "resources": ["pods"], "scope": "*" });
        let request = json!({ "spec": { "request": "YWJj", "extra": { "scopes": ["a", "b"] } } });
        for (api_version, kind, mut value) in [
            ("v1", "Pod", pod),
            ("v1", "Secret", json!({ "data": { "key": "AP8=", "empty": "" } })),
            (
                "coordination.k8s.io/v1",
                "Lease",
                json!({ "spec": { "renewTime": "2026-01-31T10:00:00.000120Z" } }),
            ),
            (
                "apps/v1",
                "ControllerRevision",
                json!({ "data": { "spec": [1, null] }, "revision": 2 }),
            ),
            ("certificates.k8s.io/v1", "CertificateSigningRequest", request),
            (
                "admissionregistration.k8s.io/v1",
                "ValidatingAdmissionPolicy",
                json!({ "spec": { "matchConstraints": { "resourceRules": [rule] } } }),
            ),
        ] {
            (value["apiVersion"], value["kind"]) = (api_version.into(), kind.into());
            assert_eq!(
                to_json(&encode(api_version, kind, &value).unwrap()).unwrap(),
                value
            );
        }
    }

    #[test]
    fn null_and_unknown_fields_are_omitted_and_a_wrong_type_fails() {
        let written = json!({ "metadata": { "creationTimestamp": null, "ours": [1] } });
        let read = to_json(&encode("v1", "Pod", &written).unwrap()).unwrap();
        assert_eq!(read["metadata"], json!({}));
        assert!(encode("v1", "Pod", &json!({ "spec": { "priority": "high" } })).is_err());
    }

    /// Returns the paths at which Bulkhead's schema and Kubernetes' message have different types.
    fn mismatches(ours: &FieldDoc, theirs: &Message, path: &str) -> Vec<String> {
        let mut found = Vec::new();
        for doc in ours.fields() {
            let Some(field) = theirs.field_by_name(doc.name()) else {
                continue;
            };
            let (path, type_name) = (format!("{path}.{}", doc.name()), doc.type_name());
            let item = match field.field.shape {
                Shape::List => type_name.strip_prefix("[]"),
                Shape::Map => type_name.strip_prefix("map[string]"),
                Shape::Plain | Shape::Pointer => Some(type_name.as_str()).filter(|name| !name.contains('[')),
            };
            match (field.field.value_type, item) {
                (Type::String | Type::Bytes, Some("string"))
                | (Type::Bool, Some("boolean"))
                | (Type::Integer, Some("integer"))
                | (Type::Time | Type::MicroTime, Some("Time" | "MicroTime"))
                | (Type::Quantity, Some("Quantity"))
                | (Type::IntOrString, Some("IntOrString"))
                | (Type::Json, Some(_)) => {}
                (Type::Message(inner), Some(name)) if name.starts_with(char::is_uppercase) => {
                    found.extend(mismatches(&doc, inner.get(), &path));
                }
                _ => found.push(format!("{path}: {type_name}")),
            }
        }
        found
    }

    /// A different type would make a whole list fail as soon as one object sets the field.
    #[test]
    fn every_field_of_the_schema_has_the_type_of_its_kubernetes_field() {
        let kinds = Kind::ALL
            .into_iter()
            .filter(|kind| kind.is_kubernetes() && *kind != Kind::CustomResourceDefinition);
        let all = kinds.flat_map(|kind| {
            let message = table::find_kind(kind.api_version(), kind.as_str()).unwrap();
            mismatches(&explain::find(kind, "").unwrap(), message, kind.as_str())
        });
        assert_eq!(all.collect::<Vec<_>>(), [""; 0]);
    }
}
