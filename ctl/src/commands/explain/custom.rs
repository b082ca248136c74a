//! Explains custom resources from the schemas in their CRDs.

use std::fmt::Display;

use model::crd::Definition;
use serde_json::{Map, Value};

use super::{DEPTH_MAX, push_line, push_paragraphs};
use crate::error::CtlError;

/// Explains a kind, or its field at `path`.
pub(super) fn explain_custom(
    definition: &Definition,
    path: &str,
    recursive: bool,
) -> Result<String, CtlError> {
    let names = definition.names();
    let version = definition.versions().into_iter().next();
    let version =
        version.ok_or_else(|| CtlError::rejected(format!("no version of {} is served", names.kind)))?;
    let schema = version.schema_text().unwrap_or("{}");
    let schema: Value = serde_json::from_str(schema)
        .map_err(|cause| CtlError::rejected(format!("the schema of {} is invalid: {cause}", names.kind)))?;
    let mut text = String::new();
    for (word, value) in [
        ("GROUP:", definition.group()),
        ("KIND:", names.kind.as_str()),
        ("VERSION:", version.name()),
    ] {
        push_line(&mut text, format_args!("{word:<12}{value}"));
    }
    let mut found = &schema;
    let mut name = "";
    for step in path.split('.').filter(|step| !step.is_empty()) {
        let fields = fields(found);
        let below = fields.and_then(|fields| fields.get(step));
        found = below.ok_or_else(|| CtlError::rejected(format!("{}.{path}: unknown field", names.kind)))?;
        name = step;
    }
    if !name.is_empty() {
        push_line(&mut text, format_args!("\nFIELD: {name} <{}>", type_name(found)));
    }
    push_line(&mut text, "\nDESCRIPTION:");
    push_paragraphs(&mut text, &description(found));
    let Some(fields) = fields(found) else {
        return Ok(text);
    };
    push_line(&mut text, "FIELDS:");
    for (name, field) in fields {
        let title = title(found, name, field);
        match recursive {
            true => push_schema_tree(&mut text, &title, field, 1),
            false => {
                push_line(&mut text, format_args!("  {title}"));
                push_paragraphs(&mut text, description(field).get(..1).unwrap_or_default());
            }
        }
    }
    Ok(text)
}

fn title(parent: &Value, name: &str, field: &Value) -> String {
    let required = parent["required"].as_array().into_iter().flatten();
    let is_required = required.into_iter().any(|one| one == name);
    let required = if is_required { " -required-" } else { "" };
    format!("{name}\t<{}>{required}", type_name(field))
}

fn push_schema_tree(text: &mut String, title: &dyn Display, field: &Value, depth: usize) {
    push_line(text, format_args!("{}{title}", "  ".repeat(depth)));
    for (name, below) in fields(field).into_iter().flatten().filter(|_| depth < DEPTH_MAX) {
        push_schema_tree(text, &self::title(field, name, below), below, depth + 1);
    }
}

/// Returns the fields of an object schema, or of the elements of a list or map.
fn fields(schema: &Value) -> Option<&Map<String, Value>> {
    let own = schema.get("properties").and_then(Value::as_object);
    own.or_else(|| {
        fields(
            schema
                .get("items")
                .or_else(|| schema.get("additionalProperties"))?,
        )
    })
}

fn type_name(schema: &Value) -> String {
    let own = schema["type"].as_str();
    match own {
        Some("array") => format!("[]{}", type_name(&schema["items"])),
        Some("object") if schema["additionalProperties"].is_object() => {
            format!("map[string]{}", type_name(&schema["additionalProperties"]))
        }
        Some("object") => "Object".to_owned(),
        Some(own) => own.to_owned(),
        None if schema["x-kubernetes-int-or-string"] == true => "IntOrString".to_owned(),
        None => "Object".to_owned(),
    }
}

fn description(schema: &Value) -> Vec<String> {
    let words = schema["description"].as_str().unwrap_or("No description.");
    let paragraphs = words.split("\n\n");
    paragraphs
        .map(|paragraph| paragraph.split_whitespace().collect::<Vec<_>>().join(" "))
        .collect()
}
