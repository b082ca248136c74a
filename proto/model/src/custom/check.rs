//! Validates a value against an OpenAPI schema.

use std::fmt::Write;

use serde_json::{Map, Value};

use super::OF_ALL;
use super::schema::{Limits, Schema, Type};
use crate::read::REFUSALS_MAX;
use crate::text::shown;
use crate::validate::FieldError;
use cel::format;

/// Validates a whole custom resource.
pub(super) fn object(schema: &Schema, object: &Value) -> Vec<FieldError> {
    let mut check = Check::default();
    check.value(schema, object);
    check.errors
}

#[derive(Default)]
struct Check {
    /// The path of the current value.
    path: String,
    errors: Vec<FieldError>,
    /// Stops at the first error, because the caller only needs to know whether there is one.
    is_trial: bool,
}

impl Check {
    fn refuse(&mut self, message: impl Into<String>) {
        if self.errors.len() < REFUSALS_MAX {
            self.errors.push(FieldError {
                path: self.path.clone(),
                message: message.into(),
            });
        }
    }

    fn is_over(&self) -> bool {
        self.is_trial && !self.errors.is_empty()
    }

    fn below(&mut self, step: &str, schema: &Schema, value: &Value) {
        let length = self.path.len();
        if !self.path.is_empty() && !step.starts_with('[') {
            self.path.push('.');
        }
        self.path.push_str(step);
        self.value(schema, value);
        self.path.truncate(length);
    }

    fn value(&mut self, schema: &Schema, value: &Value) {
        if self.is_over() || value.is_null() && schema.nullable {
            return;
        }
        if let Some(wanted) = self.wrong_type(schema, value) {
            return self.refuse(format!("must be {wanted}, is {}", kind(value)));
        }
        match value {
            Value::Object(fields) => self.fields(schema, fields),
            Value::Array(items) => self.items(schema, items),
            _ => {}
        }
        if let Some(limits) = &schema.limits {
            self.limits(limits, value);
        }
    }

    fn wrong_type(&self, schema: &Schema, value: &Value) -> Option<&'static str> {
        let is_whole = value.as_f64().is_some_and(|number| number.fract() == 0.0);
        if schema.int_or_string {
            return (!is_whole && !value.is_string()).then_some("a whole number or a string");
        }
        let (is_right, wanted) = match schema.of? {
            Type::Array => (value.is_array(), "a list"),
            Type::Boolean => (value.is_boolean(), "true or false"),
            Type::Integer => (is_whole, "a whole number"),
            Type::Number => (value.is_number(), "a number"),
            Type::Object => (value.is_object(), "a mapping of fields"),
            Type::String => (value.is_string(), "a string"),
        };
        (!is_right).then_some(wanted)
    }

    fn fields(&mut self, schema: &Schema, fields: &Map<String, Value>) {
        for (name, value) in fields {
            if self.path.is_empty() && name == "metadata" {
                self.names(schema, value);
                continue;
            }
            let is_resource = self.path.is_empty() || schema.embedded;
            if let Some(below) = schema.properties.get(name) {
                self.below(name, below, value);
            } else if let Some(below) = &schema.others
                && !(is_resource && OF_ALL.contains(&name.as_str()))
            {
                self.below(&format!("[{name}]"), below, value);
            }
        }
        if schema.embedded {
            for name in ["apiVersion", "kind"] {
                if fields.get(name).and_then(Value::as_str).is_none_or(str::is_empty) {
                    self.missing(name);
                }
            }
            if !is_metadata(fields.get("metadata").unwrap_or(&Value::Null)) {
                self.refuse("must have a mapping as its metadata, with strings as labels and annotations");
            }
        }
    }

    /// At the root, a schema can restrict only these fields of `metadata` (apiextensions-apiserver, pkg/apiserver/schema/validation.go).
    fn names(&mut self, root: &Schema, metadata: &Value) {
        let Some(schema) = root.properties.get("metadata") else {
            return;
        };
        for name in ["name", "generateName"] {
            if let (Some(schema), Some(value)) = (schema.properties.get(name), metadata.get(name)) {
                self.below(&format!("metadata.{name}"), schema, value);
            }
        }
    }

    fn missing(&mut self, name: &str) {
        let length = self.path.len();
        if length > 0 {
            self.path.push('.');
        }
        self.path.push_str(name);
        self.refuse("is required");
        self.path.truncate(length);
    }

    fn items(&mut self, schema: &Schema, items: &[Value]) {
        for (index, item) in items.iter().enumerate() {
            if let Some(below) = &schema.items {
                self.below(&format!("[{index}]"), below, item);
            }
        }
        let mut seen = std::collections::BTreeSet::new();
        for (index, item) in items.iter().enumerate() {
            if schema.list.key(item).is_some_and(|key| !seen.insert(key)) {
                let length = self.path.len();
                write!(self.path, "[{index}]").unwrap_or_default();
                self.refuse("appears twice");
                self.path.truncate(length);
            }
        }
    }

    fn limits(&mut self, limits: &Limits, value: &Value) {
        match value {
            Value::String(text) => self.text(limits, text),
            Value::Number(number) => self.number(limits, number.as_f64().unwrap_or_default()),
            Value::Array(items) => self.count(limits.items, items.len(), "items"),
            Value::Object(fields) => {
                self.count(limits.properties, fields.len(), "fields");
                for name in &limits.required {
                    if !fields.contains_key(name) {
                        self.missing(name);
                    }
                }
            }
            _ => {}
        }
        if !limits.values.is_empty() && !limits.values.iter().any(|one| same(one, value)) {
            let values: Vec<String> = limits.values.iter().map(plain).collect();
            self.refuse(format!(
                "must be one of {}, is {}",
                values.join(", "),
                plain(value)
            ));
        }
        self.conditions(limits, value);
    }

    fn text(&mut self, limits: &Limits, text: &str) {
        if limits.length != [None, None] {
            self.count(limits.length, text.chars().count(), "characters");
        }
        if let Some(pattern) = &limits.pattern {
            match pattern.regex() {
                Ok(regex) if regex.is_match(text) => {}
                Ok(_) => self.refuse(format!("must match {}, is `{}`", pattern.as_str(), shown(text))),
                Err(cause) => self.refuse(cause),
            }
        }
        if let Some(wanted) = format::wrong(&limits.format, text) {
            self.refuse(format!("must be {wanted}, is `{}`", shown(text)));
        }
    }

    fn number(&mut self, limits: &Limits, number: f64) {
        if let Some((least, is_outside)) = limits.minimum
            && (number < least || is_outside && number <= least)
        {
            let than = if is_outside { "above" } else { "at least" };
            self.refuse(format!("must be {than} {least}, is {number}"));
        }
        if let Some((most, is_outside)) = limits.maximum
            && (number > most || is_outside && number >= most)
        {
            let than = if is_outside { "below" } else { "at most" };
            self.refuse(format!("must be {than} {most}, is {number}"));
        }
        if let Some(of) = limits.multiple_of
            && !is_multiple(number, of)
        {
            self.refuse(format!("must be a multiple of {of}, is {number}"));
        }
        if let Some((least, most)) = format::range(&limits.format)
            && !(least..=most).contains(&number)
        {
            self.refuse(format!("{number} is out of range: from {least} to {most}"));
        }
    }

    fn count(&mut self, [least, most]: [Option<u64>; 2], count: usize, what: &str) {
        let count = count as u64;
        if let Some(least) = least.filter(|least| count < *least) {
            self.refuse(format!("must have at least {least} {what}, has {count}"));
        }
        if let Some(most) = most.filter(|most| count > *most) {
            self.refuse(format!("must have at most {most} {what}, has {count}"));
        }
    }

    fn conditions(&mut self, limits: &Limits, value: &Value) {
        for schema in &limits.all_of {
            self.value(schema, value);
        }
        let holds = |schema: &Schema| {
            let mut trial = Check {
                path: self.path.clone(),
                is_trial: true,
                ..Check::default()
            };
            trial.value(schema, value);
            trial.errors.is_empty()
        };
        let any = limits.any_of.is_empty() || limits.any_of.iter().any(holds);
        let one =
            limits.one_of.is_empty() || limits.one_of.iter().filter(|schema| holds(schema)).count() == 1;
        let not = limits.not.as_ref().is_none_or(|schema| !holds(schema));
        if !any {
            self.refuse("must match at least one of the schemas in anyOf");
        }
        if !one {
            self.refuse("must match exactly one of the schemas in oneOf");
        }
        if !not {
            self.refuse("must not match the schema in `not`");
        }
    }
}

/// A typed client fails to decode a whole list if one embedded resource has malformed metadata.
fn is_metadata(metadata: &Value) -> bool {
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

fn kind(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "true or false",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "a list",
        Value::Object(_) => "a mapping",
    }
}

fn plain(value: &Value) -> String {
    shown(&value.to_string())
}

/// Compares values, treating `1` and `1.0` as equal.
fn same(one: &Value, other: &Value) -> bool {
    one == other || one.is_number() && other.is_number() && one.as_f64() == other.as_f64()
}
