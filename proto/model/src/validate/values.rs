//! Validates the constraints that the schema declares: `required`, and the `values` of string enumerations.

use std::fmt::Write;

use proto::Message;
use proto::v1::Object;

use super::Errors;
use crate::schema::{self, Count, OBJECT, Outline, Word};
use crate::wire::{Fields, Value};

/// Validates all user-written fields. Skips a field that already has an error, since that error is more specific.
pub(super) fn values(errors: &mut Errors, object: &Object) {
    // An encoded `Object` has one field, whose number identifies the kind.
    for (number, value) in Fields(&object.encode_to_vec()) {
        let kind = Outline::of(OBJECT)
            .numbered(number)
            .and_then(|case| case.holds.message());
        if let (Some(kind), Value::Bytes(bytes)) = (kind, value) {
            message(errors, kind, bytes, &mut String::new());
        }
    }
}

fn message(errors: &mut Errors, outline: &Outline, bytes: &[u8], path: &mut String) {
    let length = path.len();
    // The items of a list are consecutive in the encoding.
    let (mut last, mut index) = (0, 0_usize);
    for (number, value) in Fields(bytes) {
        (last, index) = (number, if number == last { index + 1 } else { 0 });
        let (Some(field), Value::Bytes(bytes)) = (outline.numbered(number), value) else {
            continue;
        };
        let below = field.holds.message().filter(|below| below.has_rules);
        // Skip the status, which users do not write.
        if below.is_none() && field.facts().values.is_empty() || path.is_empty() && field.name == "status" {
            continue;
        }
        enter(path, field.name);
        if field.count == Count::List {
            // Writing to a String cannot fail.
            write!(path, "[{index}]").unwrap_or_default();
        }
        match below {
            Some(below) => message(errors, below, bytes, path),
            None if field.count == Count::Map => {} // the valid keys depend on more than the schema
            None => text(errors, field.facts().values, bytes, path),
        }
        path.truncate(length);
    }
    for field in outline.fields.iter().filter(|field| field.facts().required) {
        if Fields(bytes).all(|(number, _)| number != field.number) {
            enter(path, field.name);
            if !is_told(errors, path) {
                errors.add(path.as_str(), "is required");
            }
            path.truncate(length);
        }
    }
}

fn text(errors: &mut Errors, values: &[Word], text: &[u8], path: &str) {
    let is_allowed = values.iter().any(|word| word.text.as_bytes() == text);
    if !is_allowed && !is_told(errors, path) {
        let allowed: Vec<&str> = values.iter().map(|word| word.text).collect();
        errors.check(path, schema::one_of(&String::from_utf8_lossy(text), &allowed));
    }
}

fn enter(path: &mut String, name: &str) {
    if !path.is_empty() {
        path.push('.');
    }
    path.push_str(name);
}

fn is_told(errors: &Errors, path: &str) -> bool {
    errors.list.iter().any(|error| error.path == path)
}
