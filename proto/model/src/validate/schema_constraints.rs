//! Validates the constraints that the schema declares: `required`, and the `values` of string enumerations.

use std::fmt::Write;

use proto::Message;
use proto::v1::Object;

use super::Errors;
use crate::encoding::wire::{Fields, Value};
use crate::schema::{AllowedValue, Cardinality, MessageInfo, OBJECT};

/// Validates all user-written fields. Skips a field that already has an error, since that error is more specific.
pub(super) fn validate_schema_constraints(errors: &mut Errors, object: &Object) {
    // An encoded `Object` has one field, whose number identifies the kind.
    for (number, value) in Fields(&object.encode_to_vec()) {
        let kind = MessageInfo::get(OBJECT)
            .field_by_number(number)
            .and_then(|case| case.value_type.message());
        if let (Some(kind), Value::Bytes(bytes)) = (kind, value) {
            validate_message(errors, kind, bytes, &mut String::new());
        }
    }
}

fn validate_message(errors: &mut Errors, outline: &MessageInfo, bytes: &[u8], path: &mut String) {
    let length = path.len();
    // The items of a list are consecutive in the encoding.
    let (mut last, mut index) = (0, 0_usize);
    for (number, value) in Fields(bytes) {
        (last, index) = (number, if number == last { index + 1 } else { 0 });
        let (Some(field), Value::Bytes(bytes)) = (outline.field_by_number(number), value) else {
            continue;
        };
        let below = field.value_type.message().filter(|below| below.has_rules);
        // Skip the status, which users do not write.
        if below.is_none() && field.options().values.is_empty() || path.is_empty() && field.name == "status" {
            continue;
        }
        enter(path, field.name);
        if field.cardinality == Cardinality::List {
            // Writing to a String cannot fail.
            write!(path, "[{index}]").unwrap_or_default();
        }
        match below {
            Some(below) => validate_message(errors, below, bytes, path),
            None if field.cardinality == Cardinality::Map => {} // the valid keys depend on more than the schema
            None => validate_enum_value(errors, field.options().values, bytes, path),
        }
        path.truncate(length);
    }
    for field in outline.fields.iter().filter(|field| field.options().required) {
        if Fields(bytes).all(|(number, _)| number != field.number) {
            enter(path, field.name);
            if !has_error_at(errors, path) {
                errors.missing(path.as_str());
            }
            path.truncate(length);
        }
    }
}

fn validate_enum_value(errors: &mut Errors, values: &[AllowedValue], text: &[u8], path: &str) {
    let is_allowed = values.iter().any(|word| word.text.as_bytes() == text);
    if !is_allowed && !has_error_at(errors, path) {
        let allowed: Vec<&str> = values.iter().map(|word| word.text).collect();
        errors.one_of(path.to_owned(), &String::from_utf8_lossy(text), &allowed);
    }
}

fn enter(path: &mut String, name: &str) {
    if !path.is_empty() {
        path.push('.');
    }
    path.push_str(name);
}

fn has_error_at(errors: &Errors, path: &str) -> bool {
    errors.list.iter().any(|error| error.path == path)
}
