//! Converts an OpenAPI 3 document to OpenAPI 2, as JSON and in the protobuf form that kubectl requests: gnostic's `openapi.v2.Document`
//! (openapiv2/OpenAPIv2.proto). kubectl up to 1.27 and Argo CD read fields, merge keys and dry-run support from it.

use serde_json::{Map, Value, json};

/// The prefix of schema references in each version.
const SCHEMAS: &str = "#/components/schemas/";
const DEFINITIONS: &str = "#/definitions/";

/// Converts a document to OpenAPI 2. It supports only the constructs that Bulkhead's documents use.
pub(crate) fn to_v2(document: &Value) -> Value {
    let schemas = document["components"]["schemas"]
        .as_object()
        .into_iter()
        .flatten();
    let definitions: Map<String, Value> = schemas
        .map(|(name, schema)| (name.clone(), schema_to_v2(schema)))
        .collect();
    let paths = document["paths"].as_object().into_iter().flatten();
    let paths: Map<String, Value> = paths
        .map(|(path, operations)| {
            let operations = operations.as_object().into_iter().flatten();
            let operations =
                operations.map(|(method, operation)| (method.clone(), operation_to_v2(operation)));
            (path.clone(), Value::Object(operations.collect()))
        })
        .collect();
    json!({ "swagger": "2.0", "info": document["info"], "paths": paths, "definitions": definitions })
}

fn operation_to_v2(operation: &Value) -> Value {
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

fn schema_to_v2(schema: &Value) -> Value {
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
            "items" | "additionalProperties" => drop(changed.insert(name.clone(), schema_to_v2(value))),
            "properties" => {
                let properties = value.as_object().into_iter().flatten();
                let properties = properties.map(|(name, schema)| (name.clone(), schema_to_v2(schema)));
                changed.insert(name.clone(), Value::Object(properties.collect()));
            }
            _ => drop(changed.insert(name.clone(), value.clone())),
        }
    }
    Value::Object(changed)
}

/// Encodes an OpenAPI 2 document as protobuf.
pub(crate) fn encode_document(document: &Value) -> Vec<u8> {
    let info = [
        encode_string(1, &document["info"]["title"]),
        encode_string(2, &document["info"]["version"]),
    ]
    .concat();
    let paths = encode_map(&document["paths"], 2, |operations| {
        let operations = operations.as_object().into_iter().flatten();
        let operations = operations.filter_map(|(method, operation)| {
            let methods = ["get", "put", "post", "delete", "options", "head", "patch"];
            let number = (2..).zip(methods).find(|(_, known)| known == method)?.0;
            Some(encode_nested(number, &encode_operation(operation)))
        });
        operations.collect::<Vec<_>>().concat()
    });
    let definitions = encode_map(&document["definitions"], 1, encode_schema);
    let document = [
        encode_string(1, &document["swagger"]),
        encode_nested(2, &info),
        encode_nested(8, &paths),
        encode_nested(9, &definitions),
    ];
    document.concat()
}

fn encode_operation(operation: &Value) -> Vec<u8> {
    let parameters = operation["parameters"].as_array().into_iter().flatten();
    let mut bytes: Vec<u8> = parameters
        .flat_map(|parameter| {
            let query = [
                encode_string(2, &parameter["in"]),
                encode_string(4, &parameter["name"]),
                encode_string(6, &parameter["type"]),
            ];
            // Nested messages: a list item, a parameter, a non-body parameter, a query parameter.
            encode_nested(
                8,
                &encode_nested(1, &encode_nested(2, &encode_nested(3, &query.concat()))),
            )
        })
        .collect();
    let responses = encode_map(&operation["responses"], 1, |response| {
        encode_nested(1, &encode_string(1, &response["description"]))
    });
    bytes.extend(encode_nested(9, &responses));
    bytes.extend(encode_extensions(operation, 13));
    bytes
}

fn encode_schema(schema: &Value) -> Vec<u8> {
    let mut bytes = [
        encode_string(1, &schema["$ref"]),
        encode_string(2, &schema["format"]),
        encode_string(4, &schema["description"]),
    ]
    .concat();
    let list = |name: &str| schema[name].as_array().into_iter().flatten();
    for name in list("required") {
        bytes.extend(encode_string(19, name));
    }
    for value in list("enum") {
        bytes.extend(encode_nested(20, &encode_any(value)));
    }
    if schema["additionalProperties"].is_object() {
        let of = encode_schema(&schema["additionalProperties"]);
        bytes.extend(encode_nested(21, &encode_nested(1, &of)));
    }
    if schema["type"].is_string() {
        bytes.extend(encode_nested(22, &encode_string(1, &schema["type"])));
    }
    if schema["items"].is_object() {
        bytes.extend(encode_nested(
            23,
            &encode_nested(1, &encode_schema(&schema["items"])),
        ));
    }
    if schema["properties"].is_object() {
        bytes.extend(encode_nested(
            25,
            &encode_map(&schema["properties"], 1, encode_schema),
        ));
    }
    bytes.extend(encode_extensions(schema, 31));
    bytes
}

/// Encodes a map as a list of named values.
fn encode_map(map: &Value, number: u32, value: impl Fn(&Value) -> Vec<u8>) -> Vec<u8> {
    let entries = map.as_object().into_iter().flatten();
    let entries = entries.flat_map(|(name, item)| {
        let entry = [encode_bytes(1, name.as_bytes()), encode_nested(2, &value(item))];
        encode_nested(number, &entry.concat())
    });
    entries.collect()
}

/// Encodes the vendor extensions, whose names begin with `x-`.
fn encode_extensions(of: &Value, number: u32) -> Vec<u8> {
    let fields = of.as_object().into_iter().flatten();
    let own = fields.filter(|(name, _)| name.starts_with("x-"));
    let own = own.flat_map(|(name, value)| {
        let named = [
            encode_bytes(1, name.as_bytes()),
            encode_nested(2, &encode_any(value)),
        ];
        encode_nested(number, &named.concat())
    });
    own.collect()
}

/// Encodes an arbitrary value as YAML, of which JSON is a subset.
fn encode_any(value: &Value) -> Vec<u8> {
    encode_bytes(2, value.to_string().as_bytes())
}

/// Encodes a string field, or nothing if it is absent or empty.
fn encode_string(number: u32, text: &Value) -> Vec<u8> {
    match text.as_str() {
        None | Some("") => Vec::new(),
        Some(text) => encode_bytes(number, text.as_bytes()),
    }
}

/// Encodes a nested message, even an empty one.
fn encode_nested(number: u32, message: &[u8]) -> Vec<u8> {
    encode_bytes(number, message)
}

/// Encodes a length-delimited protobuf field.
fn encode_bytes(number: u32, content: &[u8]) -> Vec<u8> {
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
    fn references_and_parameters_are_converted_to_v2() {
        let document = json!({
            "info": { "title": "t", "version": "1" },
            "paths": { "/p": { "patch": { "parameters": [{ "name": "dryRun", "in": "query", "schema": { "type": "string" } }] } } },
            "components": { "schemas": { "A": { "type": "object", "properties": {
                "b": { "allOf": [{ "$ref": "#/components/schemas/B" }], "description": "one" },
                "c": { "type": "array", "items": { "allOf": [{ "$ref": "#/components/schemas/B" }] } },
            } } } },
        });
        let older = to_v2(&document);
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
    fn messages_are_encoded_as_length_delimited_fields() {
        let document = json!({
            "swagger": "2.0", "info": { "title": "t", "version": "1" }, "paths": {},
            "definitions": { "A": { "type": "string", "x-y": [1] } },
        });
        // 9: definitions, 1: a named schema (1: its name, 2: the schema with 22: type and 31: extensions).
        let extension = [
            0xfa, 1, 12, 10, 3, b'x', b'-', b'y', 18, 5, 18, 3, b'[', b'1', b']',
        ];
        let schema = [&[0xb2, 1, 8, 10, 6][..], b"string", &extension].concat();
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
        assert_eq!(encode_document(&document), wanted.concat());
        assert_eq!(encode_bytes(1, &[7; 300])[..3], [10, 0xac, 2]);
    }
}
