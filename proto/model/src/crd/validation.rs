//! Validates a value against an OpenAPI schema.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use serde_json::{Map, Value};

use super::HEADER_FIELDS;
use super::schema::{Constraints, Schema, Type};
use crate::read::ERRORS_MAX;
use crate::text::excerpt;
use crate::validate::{Cause, FieldError};
use cel::format;

/// Validates a whole custom resource. In all functions here, `before` is the value that an update replaces.
pub(super) fn validate_object(schema: &Schema, object: &Value, before: Option<&Value>) -> Vec<FieldError> {
    let mut check = Validator::default();
    check.validate_value(schema, object, before);
    check.errors
}

#[derive(Default)]
struct Validator {
    /// The path of the current value.
    path: String,
    errors: Vec<FieldError>,
    /// Stops at the first error, because the caller only needs to know whether there is one.
    stop_at_first_error: bool,
}

impl Validator {
    fn add_error(&mut self, message: impl Into<String>) {
        self.add_error_as(Cause::Invalid, message);
    }

    fn add_error_as(&mut self, cause: Cause, message: impl Into<String>) {
        if self.errors.len() < ERRORS_MAX {
            self.errors
                .push(FieldError::with_cause(cause, &self.path, message));
        }
    }

    fn should_stop(&self) -> bool {
        self.errors.len() >= if self.stop_at_first_error { 1 } else { ERRORS_MAX }
    }

    fn validate_child(&mut self, step: &str, schema: &Schema, value: &Value, before: Option<&Value>) {
        let length = self.path.len();
        if !self.path.is_empty() && !step.starts_with('[') {
            self.path.push('.');
        }
        self.path.push_str(step);
        self.validate_value(schema, value, before);
        self.path.truncate(length);
    }

    fn validate_value(&mut self, schema: &Schema, value: &Value, before: Option<&Value>) {
        let is_unchanged = before.is_some_and(|before| json_equal(before, value));
        if self.should_stop() || is_unchanged || value.is_null() && schema.nullable {
            return;
        }
        if let Some(wanted) = self.type_mismatch(schema, value) {
            return self.add_error_as(
                Cause::TypeInvalid,
                format!("must be {wanted}, is {}", describe_type(value)),
            );
        }
        match value {
            Value::Object(fields) => self.validate_fields(schema, fields, before),
            Value::Array(items) => self.validate_items(schema, items, before),
            _ => {}
        }
        if let Some(limits) = &schema.constraints {
            let first = self.errors.len();
            self.validate_constraints(limits, value, before);
            if let Some(before) = before.filter(|before| before.is_object() && value.is_object()) {
                self.drop_existing_errors(first, limits, before);
            }
        }
    }

    /// Drops the errors from index `first` on that a mapping already had, such as a missing required field. Unlike in Kubernetes, its
    /// other fields therefore stay writable, which the clients of released versions rely on.
    fn drop_existing_errors(&mut self, first: usize, limits: &Constraints, before: &Value) {
        // A full list may lack a new error.
        if self.errors.len() == first || self.should_stop() {
            return;
        }
        let mut existing = Validator {
            path: self.path.clone(),
            ..Validator::default()
        };
        existing.validate_constraints(limits, before, None);
        let found = self.errors.split_off(first).into_iter();
        self.errors
            .extend(found.filter(|error| !existing.errors.contains(error)));
    }

    fn type_mismatch(&self, schema: &Schema, value: &Value) -> Option<&'static str> {
        let is_whole = value.as_f64().is_some_and(|number| number.fract() == 0.0);
        if schema.int_or_string {
            return (!is_whole && !value.is_string()).then_some("a whole number or a string");
        }
        let (is_right, wanted) = match schema.value_type? {
            Type::Array => (value.is_array(), "a list"),
            Type::Boolean => (value.is_boolean(), "true or false"),
            Type::Integer => (is_whole, "a whole number"),
            Type::Number => (value.is_number(), "a number"),
            Type::Object => (value.is_object(), "a mapping of fields"),
            Type::String => (value.is_string(), "a string"),
        };
        (!is_right).then_some(wanted)
    }

    fn validate_fields(&mut self, schema: &Schema, fields: &Map<String, Value>, before: Option<&Value>) {
        for (name, value) in fields {
            let before = before.and_then(|before| before.get(name));
            if self.path.is_empty() && name == "metadata" {
                self.validate_metadata_names(schema, value, before);
                continue;
            }
            let is_resource = self.path.is_empty() || schema.embedded;
            if let Some(below) = schema.properties.get(name) {
                self.validate_child(name, below, value, before);
            } else if let Some(below) = &schema.additional_properties
                && !(is_resource && HEADER_FIELDS.contains(&name.as_str()))
            {
                // Kubernetes writes a key in brackets only in the errors of CEL rules.
                self.validate_child(name, below, value, before);
            }
        }
        if schema.embedded {
            for name in ["apiVersion", "kind"] {
                if fields.get(name).and_then(Value::as_str).is_none_or(str::is_empty) {
                    self.add_required_error(name);
                }
            }
            if !is_valid_metadata(fields.get("metadata").unwrap_or(&Value::Null)) {
                self.add_error("must have a mapping as its metadata, with strings as labels and annotations");
            }
        }
    }

    /// At the root, a schema can restrict only these fields of `metadata` (apiextensions-apiserver, pkg/apiserver/schema/validation.go).
    fn validate_metadata_names(&mut self, root: &Schema, metadata: &Value, before: Option<&Value>) {
        let Some(schema) = root.properties.get("metadata") else {
            return;
        };
        for name in ["name", "generateName"] {
            if let (Some(schema), Some(value)) = (schema.properties.get(name), metadata.get(name)) {
                self.validate_child(
                    &format!("metadata.{name}"),
                    schema,
                    value,
                    before.and_then(|before| before.get(name)),
                );
            }
        }
    }

    fn add_required_error(&mut self, name: &str) {
        let length = self.path.len();
        if length > 0 {
            self.path.push('.');
        }
        self.path.push_str(name);
        self.add_error_as(Cause::Required, Cause::REQUIRED_MESSAGE);
        self.path.truncate(length);
    }

    fn validate_items(&mut self, schema: &Schema, items: &[Value], before: Option<&Value>) {
        let list_type = &schema.list_type;
        let old_items = || before.and_then(Value::as_array).into_iter().flatten();
        let by_key: BTreeMap<String, &Value> = old_items()
            .filter_map(|item| Some((list_type.correlation_key(item)?, item)))
            .collect();
        for (index, item) in items.iter().enumerate() {
            if let Some(below) = &schema.items {
                let before = before.and_then(|_| by_key.get(&list_type.correlation_key(item)?).copied());
                self.validate_child(&format!("[{index}]"), below, item, before);
            }
        }
        // A list that had duplicates before its type was set may keep them.
        let mut seen = BTreeSet::new();
        if old_items()
            .filter_map(|item| list_type.key(item))
            .any(|key| !seen.insert(key))
        {
            return;
        }
        seen.clear();
        for (index, item) in items.iter().enumerate() {
            if list_type.key(item).is_some_and(|key| !seen.insert(key)) {
                let length = self.path.len();
                write!(self.path, "[{index}]").unwrap_or_default();
                self.add_error_as(Cause::Duplicate, "appears twice");
                self.path.truncate(length);
            }
        }
    }

    fn validate_constraints(&mut self, limits: &Constraints, value: &Value, before: Option<&Value>) {
        match value {
            Value::String(text) => self.validate_string(limits, text),
            Value::Number(number) => self.validate_number(limits, number.as_f64().unwrap_or_default()),
            Value::Array(items) => self.validate_count(limits.items, items.len(), "items"),
            Value::Object(fields) => {
                self.validate_count(limits.properties, fields.len(), "fields");
                for name in &limits.required {
                    if !fields.contains_key(name) {
                        self.add_required_error(name);
                    }
                }
            }
            _ => {}
        }
        if !limits.enum_values.is_empty() && !limits.enum_values.iter().any(|one| json_equal(one, value)) {
            let values: Vec<String> = limits.enum_values.iter().map(json_excerpt).collect();
            self.add_error_as(
                Cause::NotSupported,
                format!("must be one of {}, is {}", values.join(", "), json_excerpt(value)),
            );
        }
        self.validate_combinators(limits, value, before);
    }

    fn validate_string(&mut self, limits: &Constraints, text: &str) {
        if limits.length != [None, None] {
            self.validate_count(limits.length, text.chars().count(), "characters");
        }
        if let Some(pattern) = &limits.pattern {
            match pattern.regex() {
                Ok(regex) if regex.is_match(text) => {}
                Ok(_) => self.add_error(format!("must match {}, is `{}`", pattern.as_str(), excerpt(text))),
                Err(cause) => self.add_error(cause.to_string()),
            }
        }
        if let Some(wanted) = format::describe_mismatch(&limits.format, text) {
            self.add_error(format!("must be {wanted}, is `{}`", excerpt(text)));
        }
    }

    fn validate_number(&mut self, limits: &Constraints, number: f64) {
        if let Some((min, is_exclusive)) = limits.minimum
            && (number < min || is_exclusive && number <= min)
        {
            let than = if is_exclusive { "above" } else { "at least" };
            self.add_error(format!("must be {than} {min}, is {number}"));
        }
        if let Some((max, is_exclusive)) = limits.maximum
            && (number > max || is_exclusive && number >= max)
        {
            let than = if is_exclusive { "below" } else { "at most" };
            self.add_error(format!("must be {than} {max}, is {number}"));
        }
        if let Some(of) = limits.multiple_of
            && !is_multiple(number, of)
        {
            self.add_error(format!("must be a multiple of {of}, is {number}"));
        }
        if let Some((min, max)) = format::integer_range(&limits.format)
            && !(min..=max).contains(&number)
        {
            self.add_error(format!("{number} is out of range: from {min} to {max}"));
        }
    }

    fn validate_count(&mut self, [min, max]: [Option<u64>; 2], count: usize, what: &str) {
        let count = count as u64;
        if let Some(min) = min.filter(|min| count < *min) {
            self.add_error(format!("must have at least {min} {what}, has {count}"));
        }
        if let Some(max) = max.filter(|max| count > *max) {
            let cause = if what == "characters" {
                Cause::TooLong
            } else {
                Cause::TooMany
            };
            self.add_error_as(cause, format!("must have at most {max} {what}, has {count}"));
        }
    }

    fn validate_combinators(&mut self, limits: &Constraints, value: &Value, before: Option<&Value>) {
        for schema in &limits.all_of {
            self.validate_value(schema, value, before);
        }
        let holds = |schema: &Schema| {
            let mut trial = Validator {
                path: self.path.clone(),
                stop_at_first_error: true,
                ..Validator::default()
            };
            trial.validate_value(schema, value, None);
            trial.errors.is_empty()
        };
        let any = limits.any_of.is_empty() || limits.any_of.iter().any(holds);
        let one =
            limits.one_of.is_empty() || limits.one_of.iter().filter(|schema| holds(schema)).count() == 1;
        let not = limits.not.as_ref().is_none_or(|schema| !holds(schema));
        if !any {
            self.add_error("must match at least one of the schemas in anyOf");
        }
        if !one {
            self.add_error("must match exactly one of the schemas in oneOf");
        }
        if !not {
            self.add_error("must not match the schema in `not`");
        }
    }
}

/// Checks the metadata of an embedded resource. A typed client fails to decode a whole list if one embedded resource has malformed
/// metadata.
fn is_valid_metadata(metadata: &Value) -> bool {
    let is_string_map = |name: &str| match &metadata[name] {
        Value::Object(entries) => entries.values().all(|value| value.is_string() || value.is_null()),
        other => other.is_null(),
    };
    (metadata.is_null() || metadata.is_object()) && is_string_map("labels") && is_string_map("annotations")
}

/// Tolerates the rounding of decimal fractions, so that 0.3 is a multiple of 0.1 (kube-openapi, pkg/validation/validate, `MultipleOf`).
fn is_multiple(number: f64, factor: f64) -> bool {
    if number.fract() == 0.0 && factor.fract() == 0.0 {
        return number % factor == 0.0;
    }
    let quotient = number / factor;
    (quotient - quotient.round()).abs() <= quotient.abs() * 1e-9
}

fn describe_type(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "true or false",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "a list",
        Value::Object(_) => "a mapping",
    }
}

fn json_excerpt(value: &Value) -> String {
    excerpt(&value.to_string())
}

/// Compares values, treating `1` and `1.0` as equal.
fn json_equal(one: &Value, other: &Value) -> bool {
    one == other || one.is_number() && other.is_number() && one.as_f64() == other.as_f64()
}
