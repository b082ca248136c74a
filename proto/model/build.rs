//! Generates constants that describe the schema's messages, including their options from `options.proto`. Their types are in
//! `src/schema/message_info.rs`.

use std::error::Error;
use std::fmt::Write;
use std::path::PathBuf;

use protox::prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, Value};

const SCHEMA: &str = "../schema";
/// These files import every other file that defines objects or commands.
const FILES: [&str; 2] = ["node.proto", "state.proto"];
const TIMESTAMP: &str = "google.protobuf.Timestamp";
const OBJECT: &str = "bulkhead.v1.Object";

type CodeResult = Result<String, Box<dyn Error>>;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={SCHEMA}");
    let pool = protox::Compiler::new([SCHEMA])?
        .open_files(FILES)?
        .descriptor_pool();
    let is_ours = |message: &MessageDescriptor| {
        message.package_name().starts_with("bulkhead.") || message.full_name() == TIMESTAMP
    };
    let mut all: Vec<_> = pool.all_messages().filter(is_ours).collect();
    all.sort_by(|one, other| one.full_name().cmp(other.full_name()));
    let mut code = String::new();
    for one in &all {
        writeln!(code, "{},", generate_message(one, &all)?)?;
    }
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    Ok(std::fs::write(
        out.join("message_info.rs"),
        format!("&[\n{code}]\n"),
    )?)
}

fn generate_message(message: &MessageDescriptor, all: &[MessageDescriptor]) -> CodeResult {
    let (full_name, options) = (message.full_name(), message.options());
    let mut fields = String::new();
    for one in message.fields() {
        writeln!(fields, "{},", generate_field(&one, all)?)?;
    }
    let mut nothing = String::new();
    for word in option(&options, "nothing")
        .and_then(Value::as_list)
        .unwrap_or_default()
    {
        let parts = word.as_str().and_then(|word| word.split_once('='));
        let (name, values) =
            parts.ok_or_else(|| format!("{full_name}: `nothing` is a name, = and values"))?;
        let (is_list, name) = (name.ends_with("[]"), name.trim_end_matches("[]"));
        let values: Vec<_> = values.split(',').collect();
        write!(
            nothing,
            "NoOpValues {{ name: {name:?}, is_list: {is_list}, values: &{values:?} }},"
        )?;
    }
    let reserved: Vec<_> = message.reserved_names().collect();
    let is_whole = is_true(&options, "whole") || full_name == TIMESTAMP;
    let is_union = message.oneofs().any(|oneof| !oneof.is_synthetic())
        || message.fields().any(|field| is_true(&field.options(), "decides"));
    let has_levels = any_nested_field(message, &mut Vec::new(), |options| {
        option(options, "since").is_some() || option_values(options, "values").any(|word| word.contains('@'))
    });
    let has_rules = any_nested_field(message, &mut Vec::new(), |options| {
        is_true(options, "required") || option(options, "values").is_some()
    });
    let index = all.iter().take_while(|known| *known != message).count();
    Ok(format!(
        "MessageInfo {{ full_name: {full_name:?}, index: {index}, reserved: &{reserved:?}, no_ops: &[{nothing}], is_atomic: {is_whole}, \
         is_union: {is_union}, has_levels: {has_levels}, has_rules: {has_rules}, fields: &[\n{fields}] }}"
    ))
}

fn generate_field(field: &FieldDescriptor, all: &[MessageDescriptor]) -> CodeResult {
    let (name, number, has_presence) = (field.name(), field.number(), field.supports_presence());
    let holds = match field.kind() {
        Kind::String => "String".to_owned(),
        Kind::Bytes => "Bytes".to_owned(),
        Kind::Bool => "Bool".to_owned(),
        Kind::Int32 => "Int32".to_owned(),
        Kind::Int64 => "Int64".to_owned(),
        Kind::Uint32 => "Uint32".to_owned(),
        Kind::Uint64 => "Uint64".to_owned(),
        Kind::Message(inner) => {
            let place = all.iter().position(|known| *known == inner);
            format!(
                "Message(MessageIndex({}))",
                place.ok_or_else(|| format!("{} is of another schema", inner.full_name()))?
            )
        }
        other if field.parent_message().package_name() == "bulkhead.v1" => {
            return Err(format!("{}: no manifest can write a {other:?}", field.full_name()).into());
        }
        _ => "Other".to_owned(),
    };
    let count = match (field.is_map(), field.is_list()) {
        (true, _) => "Map",
        (_, true) => "List",
        _ => "One",
    };
    let oneof = field.containing_oneof().filter(|oneof| !oneof.is_synthetic());
    let oneof = oneof.and_then(|oneof| Some(oneof.fields().next()?.number()));
    Ok(format!(
        "Field {{ name: {name:?}, number: {number}, value_type: Type::{holds}, cardinality: Cardinality::{count}, oneof: {oneof:?}, \
         has_presence: {has_presence}, options: {} }}",
        generate_field_options(field)?
    ))
}

fn generate_field_options(field: &FieldDescriptor) -> CodeResult {
    let options = field.options();
    let since = match option(&options, "since").and_then(Value::as_u32) {
        None if field.parent_message().full_name() == OBJECT => "Some(UNSUPPORTED_LEVEL)".to_owned(),
        None if options.extensions().next().is_none() => return Ok("None".to_owned()),
        since => format!("{since:?}"),
    };
    let mut values = String::new();
    for word in option_values(&options, "values") {
        let (text, since) = word.split_once('@').unwrap_or((word, "0"));
        write!(values, "AllowedValue {{ text: {text:?}, since: {since} }},")?;
    }
    let keys: Vec<_> = option_values(&options, "key").collect();
    let unsaid = option(&options, "unsaid").and_then(Value::as_str);
    let flags = ["set", "always", "required", "atomic", "internal"];
    let flags = flags.map(|name| format!("{name}: {}", is_true(&options, name)));
    Ok(format!(
        "Some(&FieldOptions {{ since: {since}, keys: &{keys:?}, values: &[{values}], implicit_value: {unsaid:?}, {} }})",
        flags.join(", ")
    ))
}

/// Whether any field of the message, or of a nested message, has options that satisfy `counts`.
fn any_nested_field(
    message: &MessageDescriptor,
    seen: &mut Vec<MessageDescriptor>,
    counts: fn(&DynamicMessage) -> bool,
) -> bool {
    if seen.contains(message) {
        return false;
    }
    seen.push(message.clone());
    message.fields().any(|field| {
        counts(&field.options())
            || field
                .kind()
                .as_message()
                .is_some_and(|inner| any_nested_field(inner, seen, counts))
    })
}

fn option<'a>(options: &'a DynamicMessage, name: &str) -> Option<&'a Value> {
    options
        .extensions()
        .find_map(|(option, value)| (option.name() == name).then_some(value))
}

fn is_true(options: &DynamicMessage, name: &str) -> bool {
    option(options, name) == Some(&Value::Bool(true))
}

fn option_values<'a>(options: &'a DynamicMessage, name: &str) -> impl Iterator<Item = &'a str> {
    let text = option(options, name).and_then(Value::as_str).unwrap_or_default();
    text.split(',').filter(|word| !word.is_empty())
}
