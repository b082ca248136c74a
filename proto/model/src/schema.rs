//! Access to the schema, as constants and as reflection descriptors, and "did you mean" suggestions for names.

mod message_info;

use std::sync::LazyLock;

use prost_reflect::{DescriptorPool, DynamicMessage, FieldDescriptor, MessageDescriptor, Value};
use proto::Message;
use proto::v1::Object;

use crate::encoding::wire;
use crate::text::excerpt;
use crate::{Kind, object};
pub(crate) use message_info::{
    AllowedValue, Cardinality, Field, FieldOptions, MessageInfo, NoOpValues, Type, UNSUPPORTED_LEVEL,
};

/// The message that wraps an object of any kind.
pub(crate) const OBJECT: &str = "bulkhead.v1.Object";
pub(crate) const METADATA: &str = "bulkhead.v1.ObjectMeta";
pub(crate) const INT_OR_STRING: &str = "bulkhead.v1.IntOrString";
pub(crate) const JSON: &str = "bulkhead.v1.Json";
pub(crate) const MICRO_TIME: &str = "bulkhead.v1.MicroTime";
pub(crate) const QUANTITY: &str = "bulkhead.v1.Quantity";
pub(crate) const TIMESTAMP: &str = "google.protobuf.Timestamp";

/// The schema's descriptors. They are parsed on first use, because parsing costs milliseconds and megabytes. Processes that never merge or
/// compare objects avoid that cost.
static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(proto::DESCRIPTORS).expect("the build compiled these descriptors")
});

/// The descriptor of a message, by its full name.
pub(crate) fn message_descriptor(name: &str) -> Option<MessageDescriptor> {
    POOL.get_message_by_name(name)
}

/// Whether the message with this full name is a scalar in JSON and YAML.
pub(crate) fn is_scalar(message: &str) -> bool {
    matches!(message, INT_OR_STRING | JSON | MICRO_TIME | QUANTITY | TIMESTAMP)
}

pub(crate) fn field_info(field: &FieldDescriptor) -> &'static Field {
    let found = MessageInfo::get(field.parent_message().full_name()).field_by_number(field.number());
    found.expect("the constants and descriptors come from the same schema")
}

/// Returns a field's schema options.
pub(crate) fn field_options(field: &FieldDescriptor) -> &'static FieldOptions {
    field_info(field).options()
}

/// Whether the field is atomic: it is owned and merged as a whole.
pub(crate) fn is_atomic(field: &FieldDescriptor) -> bool {
    field_info(field).is_atomic()
}

/// Returns the values that are accepted as no-ops for a `reserved` field.
pub(crate) fn no_op_values(message: &str, field: &str) -> Option<&'static NoOpValues> {
    let message = MessageInfo::find(&format!("bulkhead.v1.{message}"))?;
    message.no_ops.iter().find(|nothing| nothing.name == field)
}

/// Converts a typed message to a dynamic message.
pub(crate) fn to_dynamic(descriptor: MessageDescriptor, message: &impl Message) -> DynamicMessage {
    let bytes = message.encode_to_vec();
    DynamicMessage::decode(descriptor, &*bytes).expect("the descriptors are those of the type")
}

/// Returns the message inside an `Object`, or `None` if it is empty.
pub(crate) fn object_to_dynamic(object: &Object) -> Option<DynamicMessage> {
    let outer = message_descriptor(OBJECT).expect("the schema has Object");
    let mut any = to_dynamic(outer, object);
    // The only field that is set is the object itself.
    let field = any.fields().next().map(|(field, _)| field)?;
    any.take_field(&field).and_then(|value| match value {
        Value::Message(inner) => Some(inner),
        _ => None,
    })
}

/// Converts a dynamic message to an `Object` of this kind.
pub(crate) fn object_from_dynamic(message: DynamicMessage, kind: Kind) -> Object {
    decode_object(&prost::Message::encode_to_vec(&message), kind)
}

/// Decodes a message into an `Object` of this kind.
pub(crate) fn decode_object(message: &[u8], kind: Kind) -> Object {
    let is_it = |case: &&Field| {
        case.value_type
            .message()
            .is_some_and(|it| it.name() == kind.as_str())
    };
    let case = MessageInfo::get(OBJECT)
        .fields
        .iter()
        .find(is_it)
        .expect("Object holds every kind");
    let mut bytes = Vec::new();
    wire::put_bytes(case.number, message, &mut bytes);
    let mut object = Object::decode(&bytes).expect("the types were generated from the same descriptors");
    object::set_type_meta(&mut object);
    object
}

/// Returns the name that is most similar to `text`, if one is close enough to suggest.
pub(crate) fn closest_name<'a>(text: &str, names: impl IntoIterator<Item = &'a str>) -> Option<String> {
    // No name is this long, and the edit distance takes quadratic time.
    if text.len() > 64 {
        return None;
    }
    let lower = text.to_ascii_lowercase();
    names
        .into_iter()
        .map(|name| {
            (
                strsim::damerau_levenshtein(&lower, &name.to_ascii_lowercase()),
                name,
            )
        })
        .filter(|(distance, name)| *distance <= 1 + name.len().min(text.len()) / 4)
        .min()
        .map(|(_, name)| name.to_owned())
}

/// Formats a suggestion as `; did you mean ...?`. Returns an empty string for `None`.
pub(crate) fn did_you_mean(suggestion: Option<&str>) -> String {
    suggestion
        .map(|name| format!("; did you mean `{name}`?"))
        .unwrap_or_default()
}

/// Formats a list as `a, b or c`.
pub(crate) fn join_with_or(words: &[&str]) -> String {
    let words: Vec<&str> = words.iter().copied().filter(|word| !word.is_empty()).collect();
    match words.split_last() {
        Some((last, [])) => (*last).to_owned(),
        Some((last, rest)) => format!("{} or {last}", rest.join(", ")),
        None => "empty".to_owned(),
    }
}

/// Validates that `text` is one of the allowed values. The error lists them.
pub(crate) fn one_of(text: &str, allowed: &[&str]) -> Result<(), String> {
    if allowed.contains(&text) {
        return Ok(());
    }
    let near = closest_name(text, allowed.iter().copied());
    let (words, hint) = (join_with_or(allowed), did_you_mean(near.as_deref()));
    Err(format!("must be {words}, is `{}`{hint}", excerpt(text)))
}
