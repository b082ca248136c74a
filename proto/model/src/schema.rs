//! The schema as constants, its descriptors for those who take objects apart, and the nearest of a set of names.

mod outline;

use std::sync::LazyLock;

use prost_reflect::{DescriptorPool, DynamicMessage, FieldDescriptor, MessageDescriptor, Value};
use proto::Message;
use proto::v1::Object;

use crate::text::shown;
use crate::{Kind, object, wire};
pub(crate) use outline::{Count, Facts, Field, NOBODY, Nothing, Outline, Type, Word};

/// What holds an object of any kind.
pub(crate) const OBJECT: &str = "bulkhead.v1.Object";
pub(crate) const METADATA: &str = "bulkhead.v1.ObjectMeta";
pub(crate) const INT_OR_STRING: &str = "bulkhead.v1.IntOrString";
pub(crate) const JSON: &str = "bulkhead.v1.Json";
pub(crate) const MICRO_TIME: &str = "bulkhead.v1.MicroTime";
pub(crate) const QUANTITY: &str = "bulkhead.v1.Quantity";
pub(crate) const TIMESTAMP: &str = "google.protobuf.Timestamp";

/// Parsed on first use: it takes milliseconds and megabytes, which processes that merge and compare nothing never spend.
static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(proto::DESCRIPTORS).expect("the build compiled these descriptors")
});

/// The descriptor of a message, by its full name.
pub(crate) fn message(name: &str) -> Option<MessageDescriptor> {
    POOL.get_message_by_name(name)
}

/// Whether a message of this full name is a single value in JSON and YAML.
pub(crate) fn is_scalar(message: &str) -> bool {
    matches!(message, INT_OR_STRING | JSON | MICRO_TIME | QUANTITY | TIMESTAMP)
}

fn outline(field: &FieldDescriptor) -> &'static Field {
    let found = Outline::of(field.parent_message().full_name()).numbered(field.number());
    found.expect("both are made of one schema")
}

/// What the schema says of a field.
pub(crate) fn facts(field: &FieldDescriptor) -> &'static Facts {
    outline(field).facts()
}

/// Whether the field's value is one, of which no part is somebody else's.
pub(crate) fn is_atomic(field: &FieldDescriptor) -> bool {
    outline(field).is_atomic()
}

/// What a `reserved` name of a message may say all the same.
pub(crate) fn nothing(message: &str, field: &str) -> Option<&'static Nothing> {
    let message = Outline::find(&format!("bulkhead.v1.{message}"))?;
    message.nothing.iter().find(|nothing| nothing.name == field)
}

/// A message by its descriptor.
pub(crate) fn dynamic(descriptor: MessageDescriptor, message: &impl Message) -> DynamicMessage {
    let bytes = message.encode_to_vec();
    DynamicMessage::decode(descriptor, &*bytes).expect("the descriptors are those of the type")
}

/// The object itself, without the `Object` around it; none in an empty one.
pub(crate) fn inner(object: &Object) -> Option<DynamicMessage> {
    let outer = message(OBJECT).expect("the schema has Object");
    let mut any = dynamic(outer, object);
    // The only field that is set is the object itself.
    let field = any.fields().next().map(|(field, _)| field)?;
    any.take_field(&field).and_then(|value| match value {
        Value::Message(inner) => Some(inner),
        _ => None,
    })
}

/// The typed object that holds this message.
pub(crate) fn typed(message: DynamicMessage, kind: Kind) -> Object {
    decoded(&prost::Message::encode_to_vec(&message), kind)
}

/// The same of an encoded one.
pub(crate) fn decoded(message: &[u8], kind: Kind) -> Object {
    let is_it = |case: &&Field| case.holds.message().is_some_and(|it| it.name() == kind.as_str());
    let case = Outline::of(OBJECT)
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

/// The name nearest to what was written, if one is near enough to be meant.
pub(crate) fn nearest<'a>(text: &str, names: impl IntoIterator<Item = &'a str>) -> Option<String> {
    // Longer than any name: nothing is near, and the distance would cost its square.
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

/// `; did you mean ...?`, or nothing.
pub(crate) fn hint(suggestion: Option<&str>) -> String {
    suggestion
        .map(|name| format!("; did you mean `{name}`?"))
        .unwrap_or_default()
}

/// `a, b or c`.
pub(crate) fn list(words: &[&str]) -> String {
    let words: Vec<&str> = words.iter().copied().filter(|word| !word.is_empty()).collect();
    match words.split_last() {
        Some((last, [])) => (*last).to_owned(),
        Some((last, rest)) => format!("{} or {last}", rest.join(", ")),
        None => "empty".to_owned(),
    }
}

/// Whether a text is one of those that are allowed, or what to write.
pub(crate) fn one_of(text: &str, allowed: &[&str]) -> Result<(), String> {
    if allowed.contains(&text) {
        return Ok(());
    }
    let near = nearest(text, allowed.iter().copied());
    let (words, hint) = (list(allowed), hint(near.as_deref()));
    Err(format!("must be {words}, is `{}`{hint}", shown(text)))
}
