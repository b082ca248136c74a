//! Objects as JSON and YAML, in the schema's field order, such that [`crate::read`] reads them back equal.
//!
//! Written by the schema and not by derived serializers: quantities, times and zeros come out as Kubernetes has them.

mod encoded;

use proto::Message;
use proto::v1::{Object, ObjectMeta};
use serde_json::Value;

use self::encoded::{Encoded, Reader};
use crate::schema::{METADATA, OBJECT, Outline};

const WRITABLE: &str = "texts of a typed message are UTF-8, and so are the keys of its maps";

/// The object as JSON; null for an empty one.
pub fn json(object: &Object) -> Value {
    tree(Reader::People, object)
}

/// The object as clients of Kubernetes' API take it: with zeros that their types ask for, with what silence says, and with times in
/// whole seconds.
pub fn client_json(object: &Object) -> Value {
    tree(Reader::Clients, object)
}

/// The text of [`client_json`], behind what is there.
pub fn client_text(object: &Object, text: &mut Vec<u8>) {
    onto(OBJECT, &object.encode_to_vec(), text);
}

/// The same of its `metadata` alone.
pub fn client_metadata(metadata: &ObjectMeta, text: &mut Vec<u8>) {
    onto(METADATA, &metadata.encode_to_vec(), text);
}

fn tree(reader: Reader, object: &Object) -> Value {
    let (outline, bytes) = (Outline::of(OBJECT), &object.encode_to_vec());
    serde_json::to_value(Encoded {
        reader,
        outline,
        bytes,
    })
    .expect(WRITABLE)
}

fn onto(message: &str, bytes: &[u8], text: &mut Vec<u8>) {
    let (reader, outline) = (Reader::Clients, Outline::of(message));
    serde_json::to_writer(
        text,
        &Encoded {
            reader,
            outline,
            bytes,
        },
    )
    .expect(WRITABLE);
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
