//! OpenAPI documents for `kubectl apply`, `explain` and `diff`. They are generated from Bulkhead's schema, whose comments become the
//! descriptions.

mod v2;

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use http::header::ACCEPT;
use http::{HeaderMap, HeaderValue, Response};
use model::Kind;
use model::display::explain::{self, FieldDoc};
use serde_json::{Map, Value, json};
use tonic::body::Body;

use crate::{VERSION, response};

/// The media type of OpenAPI 2 in protobuf, the only form that kubectl accepts. Clients request it with `@` in place of a dot, but old ones
/// cannot parse that spelling in a response.
const V2_PROTOBUF_TYPE: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";
pub(crate) const TITLE: &str = "Kubernetes";
/// The query parameters of every write. kubectl leaves validation to the server only if it finds the first one.
pub(crate) const PARAMETERS: [&str; 4] = ["fieldValidation", "dryRun", "fieldManager", "force"];
/// Fields with mutually exclusive members. With this patch strategy, `kubectl apply` removes the members that the manifest lacks, including
/// defaults.
const RETAIN_KEYS_FIELDS: [(&str, &str, &str); 2] = [
    ("DeploymentSpec", "strategy", "retainKeys"),
    ("PodSpec", "volumes", "merge,retainKeys"),
];

/// Serves the OpenAPI 2 document, which covers all kinds.
pub(crate) fn serve_v2(headers: &HeaderMap<HeaderValue>) -> Response<Body> {
    let document = v2::to_v2(&all_kinds_document());
    let accept = headers.get(ACCEPT).and_then(|accept| accept.to_str().ok());
    match accept.is_some_and(|accept| accept.contains("protobuf")) {
        true => response::compressed(headers, V2_PROTOBUF_TYPE, v2::encode_document(&document)),
        false => response::compressed(headers, "application/json", document.to_string()),
    }
}

/// Returns the hash of the schema for the URLs of its documents.
pub(crate) fn schema_hash() -> String {
    let mut hasher = DefaultHasher::new();
    (VERSION, proto::DESCRIPTORS).hash(&mut hasher);
    format!("{:016X}", hasher.finish())
}

/// Builds the index of OpenAPI 3 documents. Clients cache by URL, so the URLs change with the schema.
pub(crate) fn v3_index(versions: impl Iterator<Item = &'static str>) -> Value {
    let sum = schema_hash();
    let paths: Map<String, Value> = versions
        .map(|version| {
            let path = match version.contains('/') {
                true => format!("apis/{version}"),
                false => format!("api/{version}"),
            };
            let url = format!("/openapi/v3/{path}?hash={sum}");
            (path, json!({ "serverRelativeURL": url }))
        })
        .collect();
    json!({ "paths": paths })
}

/// Builds the OpenAPI 3 document of one group version.
pub(crate) fn v3_document(version: &str) -> Value {
    document(response::kinds_in_version(version).map(|kind| (version, kind)))
}

/// Builds a document with all kinds, each in its newest version.
fn all_kinds_document() -> Value {
    document(Kind::ALL.into_iter().map(|kind| (kind.api_version(), kind)))
}

fn document<'a>(kinds: impl Iterator<Item = (&'a str, Kind)>) -> Value {
    let mut schemas = BTreeMap::new();
    let mut paths = Map::new();
    for (version, kind) in kinds {
        let (group, number) = version.split_once('/').unwrap_or(("", version));
        let own = json!({ "group": group, "version": number, "kind": kind.as_str() });
        if let Ok(explained) = explain::find(kind, "") {
            collect_schemas(kind.as_str(), &explained, &mut schemas);
        }
        if let Some(schema) = schemas.get_mut(kind.as_str()) {
            schema["x-kubernetes-group-version-kind"] = json!([own]);
        }
        let parameters =
            PARAMETERS.map(|name| json!({ "name": name, "in": "query", "schema": { "type": "string" } }));
        let patch = json!({
            "parameters": parameters, "responses": { "200": { "description": "OK" } },
            "x-kubernetes-action": "patch", "x-kubernetes-group-version-kind": own,
        });
        let root = if group.is_empty() { "api" } else { "apis" };
        let place = if kind.namespaced() {
            "namespaces/{namespace}/"
        } else {
            ""
        };
        let path = format!("/{root}/{version}/{place}{}/{{name}}", kind.plural());
        paths.insert(path, json!({ "patch": patch }));
    }
    json!({
        "openapi": "3.0.0", "info": { "title": TITLE, "version": VERSION },
        "paths": paths, "components": { "schemas": schemas },
    })
}

/// Adds the schema of a message and of every message that it references.
pub(crate) fn collect_schemas(name: &str, explained: &FieldDoc, schemas: &mut BTreeMap<String, Value>) {
    if schemas.contains_key(name) {
        return;
    }
    schemas.insert(name.to_owned(), Value::Null); // a placeholder that stops recursion
    let mut properties = Map::new();
    let mut required = Vec::new();
    for field in explained.fields() {
        if field.is_required() {
            required.push(field.name().to_owned());
        }
        let mut property = property(&field, schemas);
        if let Some((.., how)) = RETAIN_KEYS_FIELDS
            .iter()
            .find(|(of, own, _)| (*of, *own) == (name, field.name()))
        {
            property["x-kubernetes-patch-strategy"] = (*how).into();
        }
        properties.insert(field.name().to_owned(), property);
    }
    // kubectl cannot compute a patch for an object with a field that is missing here, even if the field has no effect.
    for name in explained.unsupported() {
        let property = json!({ "description": "Not supported yet." });
        properties.insert(name.to_owned(), property);
    }
    let mut schema = json!({ "type": "object", "properties": properties });
    if explained.name().is_empty() {
        // Only a top-level message gets a description. A nested message is described by the field that contains it.
        schema["description"] = explained.description().join("\n").into();
    }
    if !required.is_empty() {
        schema["required"] = required.into();
    }
    schemas.insert(name.to_owned(), schema);
}

fn property(field: &FieldDoc, schemas: &mut BTreeMap<String, Value>) -> Value {
    let kind = field.type_name();
    let mut property = if let Some(item) = kind.strip_prefix("[]") {
        json!({ "type": "array", "items": value_schema(item, field, schemas) })
    } else if let Some(item) = kind.strip_prefix("map[string]") {
        json!({ "type": "object", "additionalProperties": value_schema(item, field, schemas) })
    } else {
        value_schema(&kind, field, schemas)
    };
    property["description"] = field.description().join("\n").into();
    let values = field.values();
    if !values.is_empty() && kind == "string" {
        property["enum"] = values.into();
    }
    match field.merge_keys() {
        [] if field.is_set() => {
            property["x-kubernetes-list-type"] = "set".into();
            property["x-kubernetes-patch-strategy"] = "merge".into();
        }
        [] => {}
        keys => {
            property["x-kubernetes-list-type"] = "map".into();
            property["x-kubernetes-list-map-keys"] = keys.into();
            property["x-kubernetes-patch-strategy"] = "merge".into();
            property["x-kubernetes-patch-merge-key"] = keys[0].into();
        }
    }
    property
}

/// Returns the schema of a single value of this type.
fn value_schema(kind: &str, field: &FieldDoc, schemas: &mut BTreeMap<String, Value>) -> Value {
    match kind {
        "boolean" | "integer" | "number" | "string" => json!({ "type": kind }),
        "Time" | "MicroTime" => json!({ "type": "string", "format": "date-time" }),
        "Json" => json!({ "type": "object", "x-kubernetes-preserve-unknown-fields": true }),
        "Quantity" => json!({ "type": "string" }),
        "IntOrString" => json!({ "type": "string", "format": "int-or-string" }),
        message => {
            collect_schemas(message, field, schemas);
            // Siblings of `$ref` are ignored, so the reference is wrapped in `allOf`.
            json!({ "allOf": [{ "$ref": format!("#/components/schemas/{message}") }] })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn v3_document_has_merge_keys_parameters_and_valid_references() {
        let document = v3_document("apps/v1");
        let patch = &document["paths"]["/apis/apps/v1/namespaces/{namespace}/deployments/{name}"]["patch"];
        assert_eq!(patch["x-kubernetes-group-version-kind"]["kind"], "Deployment");
        assert_eq!(patch["parameters"][0]["name"], "fieldValidation");
        let schemas = &document["components"]["schemas"];
        let containers = &schemas["PodSpec"]["properties"]["containers"];
        assert_eq!(containers["x-kubernetes-patch-merge-key"], "name");
        let text = schemas.to_string();
        for reference in text.split("#/components/schemas/").skip(1) {
            let name = reference.split('"').next().unwrap();
            assert!(schemas[name].is_object(), "{name}");
        }
    }

    /// kubectl up to 1.27 reads the OpenAPI 2 document to detect dry-run support, and Argo CD reads it to find merge keys.
    #[test]
    fn v2_document_has_every_kind_merge_keys_and_valid_references() {
        let document = v2::to_v2(&all_kinds_document());
        let definitions = &document["definitions"];
        for kind in Kind::ALL {
            let own = &definitions[kind.as_str()]["x-kubernetes-group-version-kind"][0];
            assert_eq!(
                (&own["group"], &own["kind"]),
                (&json!(kind.group()), &json!(kind.as_str()))
            );
        }
        let containers = &definitions["PodSpec"]["properties"]["containers"];
        assert_eq!(containers["x-kubernetes-patch-merge-key"], "name");
        let text = document.to_string();
        assert!(!text.contains("components"), "references are of this version");
        for reference in text.split("#/definitions/").skip(1) {
            let name = reference.split('"').next().unwrap();
            assert!(definitions[name].is_object(), "{name}");
        }
    }
}
