//! Serializes objects as JSON and YAML in schema field order. [`crate::read`] parses the output back to an equal object.
//!
//! Serialization follows the schema instead of using derived serializers, so that quantities, times and zero values appear as in
//! Kubernetes.

mod encoded;

use proto::Message;
use proto::v1::{Object, ObjectMeta};
use serde_json::Value;

use self::encoded::{Audience, Encoded};
use crate::schema::{METADATA, MessageInfo, OBJECT};

const WRITABLE: &str = "strings of a typed message are UTF-8, and so are the keys of its maps";

/// Returns the object as JSON, or null for an empty `Object`.
pub fn json(object: &Object) -> Value {
    to_value(Audience::Users, object)
}

/// Returns the JSON that Kubernetes API clients expect: with the zero values that their types require, explicit defaults, and
/// times in whole seconds.
pub fn client_json(object: &Object) -> Value {
    to_value(Audience::Clients, object)
}

/// Appends the serialized [`client_json`] to `text`.
pub fn append_client_json(object: &Object, text: &mut Vec<u8>) {
    append_encoded(OBJECT, &object.encode_to_vec(), text);
}

/// Appends only the client JSON of an object's `metadata` to `text`.
pub fn append_client_metadata(metadata: &ObjectMeta, text: &mut Vec<u8>) {
    append_encoded(METADATA, &metadata.encode_to_vec(), text);
}

fn to_value(reader: Audience, object: &Object) -> Value {
    let (outline, bytes) = (MessageInfo::get(OBJECT), &object.encode_to_vec());
    serde_json::to_value(Encoded {
        audience: reader,
        outline,
        bytes,
    })
    .expect(WRITABLE)
}

fn append_encoded(message: &str, bytes: &[u8], text: &mut Vec<u8>) {
    let (reader, outline) = (Audience::Clients, MessageInfo::get(message));
    serde_json::to_writer(
        text,
        &Encoded {
            audience: reader,
            outline,
            bytes,
        },
    )
    .expect(WRITABLE);
}

/// Formats the object as one YAML document, without `---`.
pub fn yaml(object: &Object) -> String {
    value_yaml(&json(object))
}

/// Formats a JSON value as one YAML document, quoted so that YAML 1.1 and 1.2 parsers read the same value.
pub fn value_yaml(value: &Value) -> String {
    let mut text = serde_saphyr::to_string(value).expect("a tree of JSON values has a YAML form");
    if !text.ends_with('\n') {
        text.push('\n');
    }
    text
}

/// Formats a JSON value with indentation. DEL is escaped: JSON allows it raw but YAML does not, and the manifest reader parses
/// JSON as YAML.
pub fn value_json(value: &Value) -> String {
    format!("{value:#}").replace('\u{7f}', "\\u007f")
}
