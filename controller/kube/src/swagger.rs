//! Converts an OpenAPI 3 document to OpenAPI 2, as JSON and in the protobuf form that kubectl requests: gnostic's `openapi.v2.Document`
//! (openapiv2/OpenAPIv2.proto). kubectl up to 1.27 and Argo CD read fields, merge keys and dry-run support from it.

use serde_json::{Map, Value, json};

/// The prefix of schema references in each version.
const SCHEMAS: &str = "#/components/schemas/";
const DEFINITIONS: &str = "#/definitions/";

/// Converts a document to OpenAPI 2. It supports only the constructs that Bulkhead's documents use.
pub(crate) fn older(document: &Value) -> Value {
    let schemas = document["components"]["schemas"]
        .as_object()
        .into_iter()
        .flatten();
    let definitions: Map<String, Value> = schemas
        .map(|(name, schema)| (name.clone(), definition(schema)))
        .collect();
    let paths = document["paths"].as_object().into_iter().flatten();
    let paths: Map<String, Value> = paths
        .map(|(path, operations)| {
            let operations = operations.as_object().into_iter().flatten();
            let operations =
                operations.map(|(method, operation)| (method.clone(), older_operation(operation)));
            (path.clone(), Value::Object(operations.collect()))
        })
        .collect();
    json!({ "swagger": "2.0", "info": document["info"], "paths": paths, "definitions": definitions })
}

fn older_operation(operation: &Value) -> Value {
    let mut operation = operation.clone();
    for parameter in operation["parameters"].as_array_mut().into_iter().flatten() {
        if let Some(parameter) = parameter.as_object_mut()
            && let Some(schema) = parameter.remove("schema")
        {
            parameter.insert("type".to_owned(), schema["type"].clone());
        }
    }
    operation
}

fn definition(schema: &Value) -> Value {
    let Value::Object(fields) = schema else {
        return schema.clone();
    };
    let mut changed = Map::new();
    for (name, value) in fields {
        match name.as_str() {
            // OpenAPI 3 wraps a reference that has siblings. OpenAPI 2 takes the plain reference and ignores the siblings.
            "allOf" => {
                let reference = value[0]["$ref"].as_str().unwrap_or_default();
                let reference = reference.replace(SCHEMAS, DEFINITIONS);
                changed.insert("$ref".to_owned(), reference.into());
            }
            "items" | "additionalProperties" => drop(changed.insert(name.clone(), definition(value))),
            "properties" => {
                let properties = value.as_object().into_iter().flatten();
                let properties = properties.map(|(name, schema)| (name.clone(), definition(schema)));
                changed.insert(name.clone(), Value::Object(properties.collect()));
            }
            _ => drop(changed.insert(name.clone(), value.clone())),
        }
    }
    Value::Object(changed)
}

/// Encodes an OpenAPI 2 document as protobuf.
pub(crate) fn binary(document: &Value) -> Vec<u8> {
    let info = [
        text(1, &document["info"]["title"]),
        text(2, &document["info"]["version"]),
    ]
    .concat();
    let paths = each(&document["paths"], 2, |operations| {
        let operations = operations.as_object().into_iter().flatten();
        let operations = operations.filter_map(|(method, operation)| {
            let methods = ["get", "put", "post", "delete", "options", "head", "patch"];
            let number = (2..).zip(methods).find(|(_, known)| known == method)?.0;
            Some(inner(number, &binary_operation(operation)))
        });
        operations.collect::<Vec<_>>().concat()
    });
    let definitions = each(&document["definitions"], 1, binary_schema);
    let document = [
        text(1, &document["swagger"]),
        inner(2, &info),
        inner(8, &paths),
        inner(9, &definitions),
    ];
    document.concat()
}

fn binary_operation(operation: &Value) -> Vec<u8> {
    let parameters = operation["parameters"].as_array().into_iter().flatten();
    let mut bytes: Vec<u8> = parameters
        .flat_map(|parameter| {
            let query = [
                text(2, &parameter["in"]),
                text(4, &parameter["name"]),
                text(6, &parameter["type"]),
            ];
            // Nested messages: a list item, a parameter, a non-body parameter, a query parameter.
            inner(8, &inner(1, &inner(2, &inner(3, &query.concat()))))
        })
        .collect();
    let responses = each(&operation["responses"], 1, |response| {
        inner(1, &text(1, &response["description"]))
    });
    bytes.extend(inner(9, &responses));
    bytes.extend(extensions(operation, 13));
    bytes
}

fn binary_schema(schema: &Value) -> Vec<u8> {
    let mut bytes = [
        text(1, &schema["$ref"]),
        text(2, &schema["format"]),
        text(4, &schema["description"]),
    ]
    .concat();
    let list = |name: &str| schema[name].as_array().into_iter().flatten();
    for name in list("required") {
        bytes.extend(text(19, name));
    }
    for value in list("enum") {
        bytes.extend(inner(20, &any(value)));
    }
    if schema["additionalProperties"].is_object() {
        let of = binary_schema(&schema["additionalProperties"]);
        bytes.extend(inner(21, &inner(1, &of)));
    }
    if schema["type"].is_string() {
        bytes.extend(inner(22, &text(1, &schema["type"])));
    }
    if schema["items"].is_object() {
        bytes.extend(inner(23, &inner(1, &binary_schema(&schema["items"]))));
    }
    if schema["properties"].is_object() {
        bytes.extend(inner(25, &each(&schema["properties"], 1, binary_schema)));
    }
    bytes.extend(extensions(schema, 31));
    bytes
}

/// Encodes a map as a list of named values.
fn each(map: &Value, number: u32, value: impl Fn(&Value) -> Vec<u8>) -> Vec<u8> {
    let entries = map.as_object().into_iter().flatten();
    let entries = entries.flat_map(|(name, item)| {
        let entry = [bytes(1, name.as_bytes()), inner(2, &value(item))];
        inner(number, &entry.concat())
    });
    entries.collect()
}

/// Encodes the vendor extensions, whose names begin with `x-`.
fn extensions(of: &Value, number: u32) -> Vec<u8> {
    let fields = of.as_object().into_iter().flatten();
    let own = fields.filter(|(name, _)| name.starts_with("x-"));
    let own = own.flat_map(|(name, value)| {
        let named = [bytes(1, name.as_bytes()), inner(2, &any(value))];
        inner(number, &named.concat())
    });
    own.collect()
}

/// Encodes an arbitrary value as YAML, of which JSON is a subset.
fn any(value: &Value) -> Vec<u8> {
    bytes(2, value.to_string().as_bytes())
}

/// Encodes a string field, or nothing if it is absent or empty.
fn text(number: u32, text: &Value) -> Vec<u8> {
    match text.as_str() {
        None | Some("") => Vec::new(),
        Some(text) => bytes(number, text.as_bytes()),
    }
}

/// Encodes a nested message, even an empty one.
fn inner(number: u32, message: &[u8]) -> Vec<u8> {
    bytes(number, message)
}

/// Encodes a length-delimited protobuf field.
fn bytes(number: u32, content: &[u8]) -> Vec<u8> {
    let mut field = Vec::with_capacity(content.len() + 8);
    for mut rest in [u64::from(number << 3 | 2), content.len() as u64] {
        while rest > 0x7f {
            field.push(rest as u8 | 0x80);
            rest >>= 7;
        }
        field.push(rest as u8);
    }
    field.extend_from_slice(content);
    field
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_and_parameters_are_those_of_version_2() {
        let document = json!({
            "info": { "title": "t", "version": "1" },
            "paths": { "/p": { "patch": { "parameters": [{ "name": "dryRun", "in": "query", "schema": { "type": "string" } }] } } },
            "components": { "schemas": { "A": { "type": "object", "properties": {
                "b": { "allOf": [{ "$ref": "#/components/schemas/B" }], "description": "one" },
                "c": { "type": "array", "items": { "allOf": [{ "$ref": "#/components/schemas/B" }] } },
            } } } },
        });
        let older = older(&document);
        let fields = &older["definitions"]["A"]["properties"];
        assert_eq!(
            fields["b"],
            json!({ "$ref": "#/definitions/B", "description": "one" })
        );
        assert_eq!(fields["c"]["items"], json!({ "$ref": "#/definitions/B" }));
        let parameter = &older["paths"]["/p"]["patch"]["parameters"][0];
        assert_eq!(
            *parameter,
            json!({ "name": "dryRun", "in": "query", "type": "string" })
        );
    }

    #[test]
    fn a_message_stands_behind_its_number_and_its_length() {
        let document = json!({
            "swagger": "2.0", "info": { "title": "t", "version": "1" }, "paths": {},
            "definitions": { "A": { "type": "string", "x-y": [1] } },
        });
        // 9: definitions, 1: a named schema (1: its name, 2: the schema with 22: type and 31: extensions).
        let said = [
            0xfa, 1, 12, 10, 3, b'x', b'-', b'y', 18, 5, 18, 3, b'[', b'1', b']',
        ];
        let schema = [&[0xb2, 1, 8, 10, 6][..], b"string", &said].concat();
        let named = [&[10, 1, b'A', 18, schema.len() as u8][..], &schema].concat();
        let definitions = [&[10, named.len() as u8][..], &named].concat();
        let wanted = [
            &[10, 3][..],
            b"2.0",
            &[
                18,
                6,
                10,
                1,
                b't',
                18,
                1,
                b'1',
                66,
                0,
                74,
                definitions.len() as u8,
            ],
            &definitions,
        ];
        assert_eq!(binary(&document), wanted.concat());
        assert_eq!(bytes(1, &[7; 300])[..3], [10, 0xac, 2]);
    }
}
