//! Serializes objects as JSON and YAML in schema field order. [`crate::read`] parses the output back to an equal object.
//!
//! Serialization follows the schema instead of using derived serializers, so that quantities, times and zero values appear as in
//! Kubernetes.

mod encoded;
mod overlay;

use std::io;

use proto::Message;
use proto::v1::{Object, Spelling};
use serde::{Serialize, Serializer};
use serde_json::Value;
use serde_json::ser::Formatter;

pub(crate) use self::encoded::Audience;
use self::encoded::{EmbeddedJson, Encoded, FieldValues, Style};
use self::overlay::Overlay;
use crate::client_view::Aliases;
use crate::encoding::wire;
use crate::schema::{Field, METADATA, MessageInfo, OBJECT};
use crate::{Kind, object};

const WRITABLE: &str = "strings of a typed message are UTF-8, and so are the keys of its maps";

/// Returns the object as JSON, or null for an empty `Object`.
pub fn json(object: &Object) -> Value {
    Document::new(object, Audience::Users).into_value()
}

/// Returns the effective values of an object in the notation of the Kubernetes API. [`crate::client_view::to_json`] returns what clients
/// see of a built-in object.
pub fn client_json(object: &Object) -> Value {
    Document::new(object, Audience::Clients(Aliases::Shown)).into_value()
}

/// Appends only the client JSON of an object's `metadata` to `text`.
pub fn append_client_metadata(object: &Object, text: &mut Vec<u8>) {
    metadata_document(object).append_json(text);
}

/// Returns the content of [`append_client_metadata`] for another serializer.
pub fn client_metadata(object: &Object) -> impl Serialize {
    metadata_document(object)
}

fn metadata_document(object: &Object) -> Document<'_> {
    let (bytes, audience) = (
        object::meta(object).encode_to_vec(),
        Audience::Clients(Aliases::Shown),
    );
    Document::from_encoded(METADATA, bytes, object::try_kind(object), audience)
}

/// Returns the JSON text of the encoded values of one field.
pub(crate) fn field_json(field: &'static Field, values: &[(u32, wire::Value<'_>)]) -> String {
    let style = Style {
        audience: Audience::Merge,
        kind: None,
        embedded_json: EmbeddedJson::Parsed,
        pod_spec: Overlay::default(),
    };
    let values = FieldValues {
        style: &style,
        field,
        values,
        overlay: Overlay::default(),
    };
    serde_json::to_string(&values).expect(WRITABLE)
}

/// A message that is ready to be serialized. Its `Serialize` passes embedded JSON as bytes, for [`VerbatimBytes`].
pub(crate) struct Document<'a> {
    outline: &'static MessageInfo,
    bytes: Vec<u8>,
    style: Style<'a>,
    overlay: Overlay<'a>,
}

impl<'a> Document<'a> {
    pub(crate) fn new(object: &Object, audience: Audience) -> Self {
        Self::from_encoded(OBJECT, object.encode_to_vec(), object::try_kind(object), audience)
    }

    fn from_encoded(message: &str, bytes: Vec<u8>, kind: Option<Kind>, audience: Audience) -> Self {
        Self {
            outline: MessageInfo::get(message),
            bytes,
            style: Style {
                audience,
                kind,
                embedded_json: EmbeddedJson::Bytes,
                pod_spec: Overlay::default(),
            },
            overlay: Overlay::default(),
        }
    }

    /// Applies the spellings of the object and those of its pod spec.
    pub(crate) fn with_spellings(mut self, of_object: &'a [Spelling], of_pod_spec: &'a [Spelling]) -> Self {
        (self.overlay, self.style.pod_spec) = (Overlay::new(of_object), Overlay::new(of_pod_spec));
        self
    }

    pub(crate) fn into_value(mut self) -> Value {
        self.style.embedded_json = EmbeddedJson::Parsed;
        serde_json::to_value(self).expect(WRITABLE)
    }

    pub(crate) fn append_json(mut self, text: &mut Vec<u8>) {
        self.style.embedded_json = EmbeddedJson::CheckedBytes;
        let mut serializer = serde_json::Serializer::with_formatter(text, VerbatimBytes);
        self.serialize(&mut serializer).expect(WRITABLE);
    }
}

impl Serialize for Document<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let encoded = Encoded {
            style: &self.style,
            outline: self.outline,
            bytes: &self.bytes,
            overlay: self.overlay,
        };
        encoded.serialize(serializer)
    }
}

/// Writes compact JSON, and copies bytes into it as they are. [`crate::client_view::serialize`] passes embedded JSON, such as `fieldsV1`, as
/// bytes.
#[derive(Debug)]
pub struct VerbatimBytes;

impl Formatter for VerbatimBytes {
    fn write_byte_array<W: ?Sized + io::Write>(&mut self, writer: &mut W, json: &[u8]) -> io::Result<()> {
        writer.write_all(json)
    }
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

/// Formats a JSON value with indentation. The characters that only JSON allows raw are escaped (YAML 1.2.2, section 5.1), because the
/// manifest reader parses JSON as YAML.
pub fn value_json(value: &Value) -> String {
    let json = format!("{value:#}");
    let mut escaped = String::with_capacity(json.len());
    for c in json.chars() {
        match c {
            '\u{7f}'..='\u{9f}' | '\u{fffe}' | '\u{ffff}' => {
                escaped.push_str(&format!("\\u{:04x}", u32::from(c)))
            }
            _ => escaped.push(c),
        }
    }
    escaped
}
