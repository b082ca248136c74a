//! The definitions of custom resources (apiextensions-apiserver, pkg/controller/openapi).

use model::crd::{self, Definition, Version};
use serde_json::{Map, Value, json};

use super::built_in::{metadata_property, type_meta_property};
use super::document::Format;
use super::paths::{Resource, group_version_kind};

const PRESERVES_UNKNOWN_FIELDS: &str = "x-kubernetes-preserve-unknown-fields";
/// The keywords that OpenAPI 2 lacks, and `default`, which Kubernetes prunes from that document.
const V3_KEYWORDS: [&str; 6] = ["allOf", "anyOf", "oneOf", "not", "nullable", "default"];

pub(super) fn resource(crd: &Definition, version: &Version<'_>) -> Resource {
    let reversed = Vec::from_iter(crd.group().rsplit('.')).join(".");
    Resource {
        api_version: crd.api_version(version.name()),
        package: format!("{reversed}.{}", version.name()),
        kind: crd.names().kind.clone(),
        list_kind: crd::list_kind(crd.names()),
        plural: crd.names().plural.clone(),
        is_namespaced: crd.kind().namespaced(),
        is_custom: true,
        has_status: version.has_status(),
        has_scale: version.scale().is_some(),
    }
}

/// Returns the definition of one version of a custom resource.
pub(super) fn schema(resource: &Resource, version: &Version<'_>, format: Format) -> Value {
    let parsed = version
        .schema_text()
        .and_then(|text| serde_json::from_str(text).ok());
    let mut schema = publish(parsed, format);
    let own = group_version_kind(&resource.api_version, &resource.kind);
    schema.insert("x-kubernetes-group-version-kind".to_owned(), json!([own]));
    Value::Object(schema)
}

fn publish(schema: Option<Map<String, Value>>, format: Format) -> Map<String, Value> {
    // With any property in OpenAPI 2, kubectl would reject all other fields.
    let schema = schema.filter(|schema| format == Format::V3 || !is_set(schema, PRESERVES_UNKNOWN_FIELDS));
    let Some(mut schema) = schema else {
        return Map::from_iter([("type".to_owned(), "object".into())]);
    };
    convert(&mut schema, format);
    add_object_header(&mut schema, format);
    schema
}

/// Converts a schema and its children. JSON parsing has limited their depth.
fn convert(schema: &mut Map<String, Value>, format: Format) {
    let is_opaque = format != Format::V3 && is_set(schema, PRESERVES_UNKNOWN_FIELDS);
    if format != Format::V3 {
        remove_v3_features(schema);
    }
    for (keyword, value) in schema.iter_mut() {
        match (keyword.as_str(), value) {
            ("properties", Value::Object(properties)) => {
                let children = properties.values_mut().filter_map(Value::as_object_mut);
                children.for_each(|child| convert(child, format));
            }
            ("items" | "additionalProperties", Value::Object(child)) => convert(child, format),
            _ => {}
        }
    }
    if is_set(schema, "x-kubernetes-embedded-resource") && !is_opaque {
        add_object_header(schema, format);
        if let Value::Array(required) = schema.entry("required").or_insert_with(|| json!([])) {
            for name in ["kind", "apiVersion"].map(Value::from) {
                if !required.contains(&name) {
                    required.push(name);
                }
            }
        }
    }
}

/// Loosens a schema until kubectl's OpenAPI 2 validation accepts everything that the server does (`ToStructuralOpenAPIV2`).
fn remove_v3_features(schema: &mut Map<String, Value>) {
    let is_nullable = |child: Option<&Value>| child.is_some_and(|child| child["nullable"] == true);
    if is_set(schema, "nullable") || is_set(schema, PRESERVES_UNKNOWN_FIELDS) {
        let is_structure = schema
            .get("type")
            .is_some_and(|it| it == "object" || it == "array");
        if is_structure || is_set(schema, "nullable") {
            schema.shift_remove("type");
        }
        schema.shift_remove("items");
        schema.shift_remove("properties");
    }
    if !schema.contains_key("items") && schema.get("type").is_some_and(|it| it == "array") {
        schema.shift_remove("type");
    }
    if let Some(Value::Array(mut required)) = schema.shift_remove("required") {
        let property = |name: &Value| schema.get("properties")?.get(name.as_str()?);
        required.retain(|name| !is_nullable(property(name)));
        if !required.is_empty() && !is_nullable(schema.get("additionalProperties")) {
            schema.insert("required".to_owned(), required.into());
        }
    }
    schema.retain(|keyword, _| !V3_KEYWORDS.contains(&keyword.as_str()));
}

fn add_object_header(schema: &mut Map<String, Value>, format: Format) {
    if let Value::Object(properties) = schema.entry("properties").or_insert_with(|| json!({})) {
        for name in ["apiVersion", "kind"] {
            properties.insert(name.to_owned(), type_meta_property(name));
        }
        properties.insert("metadata".to_owned(), metadata_property(format));
    }
}

fn is_set(schema: &Map<String, Value>, keyword: &str) -> bool {
    schema.get(keyword) == Some(&Value::Bool(true))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn published(schema: &Value, format: Format) -> Value {
        Value::Object(publish(schema.as_object().cloned(), format))
    }

    #[test]
    fn v2_schema_accepts_whatever_the_server_accepts() {
        let schema = json!({ "type": "object", "required": ["note", "size"], "properties": {
            "note": { "type": "string", "nullable": true },
            "size": { "type": "integer", "default": 1, "maximum": 9, "anyOf": [{ "minimum": 1 }] },
            "default": { "type": "object", PRESERVES_UNKNOWN_FIELDS: true, "properties": { "a": { "type": "string" } } },
        } });
        let older = published(&schema, Format::V2Json);
        assert_eq!(older["required"], json!(["size"]));
        assert_eq!(older["properties"]["note"], json!({}));
        assert_eq!(
            older["properties"]["size"],
            json!({ "type": "integer", "maximum": 9 })
        );
        assert_eq!(
            older["properties"]["default"],
            json!({ PRESERVES_UNKNOWN_FIELDS: true })
        );
        assert!(older["properties"]["metadata"]["$ref"].is_string());
        let newer = published(&schema, Format::V3);
        assert_eq!(newer["properties"]["size"], schema["properties"]["size"]);
    }

    #[test]
    fn schema_that_preserves_unknown_fields_has_no_properties_in_v2() {
        let schema = json!({ "type": "object", "description": "Anything.", PRESERVES_UNKNOWN_FIELDS: true });
        assert_eq!(published(&schema, Format::V2Json), json!({ "type": "object" }));
        assert!(published(&schema, Format::V3)["properties"]["kind"].is_object());
    }
}
