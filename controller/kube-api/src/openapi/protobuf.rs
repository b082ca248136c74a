//! Encodes OpenAPI 2 in the protobuf form that kubectl requests: gnostic's `openapi.v2.Document` (openapiv2/OpenAPIv2.proto).

use std::io::{self, Write};

use serde_json::Value;

/// The methods of a path, in the order of their field numbers, which start at 2.
const METHODS: [&str; 7] = ["get", "put", "post", "delete", "options", "head", "patch"];

/// Writes a document. A decoder merges repeated occurrences of a message field, so each path and definition is written on its own.
pub(super) fn write_document(
    out: &mut impl Write,
    info: &Value,
    paths: impl Iterator<Item = (String, Value)>,
    definitions: impl Iterator<Item = (String, Value)>,
) -> io::Result<()> {
    let info = [
        encode_string(1, &info["title"]),
        encode_string(2, &info["version"]),
    ];
    out.write_all(&[encode_bytes(1, b"2.0"), encode_nested(2, &info.concat())].concat())?;
    for (path, item) in paths {
        out.write_all(&encode_nested(8, &encode_entry(2, &path, &encode_path(&item))))?;
    }
    for (name, schema) in definitions {
        out.write_all(&encode_nested(
            9,
            &encode_entry(1, &name, &encode_schema(&schema)),
        ))?;
    }
    Ok(())
}

fn encode_path(item: &Value) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (number, method) in (2..).zip(METHODS) {
        if let Some(operation) = item.get(method) {
            bytes.extend(encode_nested(number, &encode_operation(operation)));
        }
    }
    bytes.extend(encode_parameters(item, 9));
    bytes
}

fn encode_operation(operation: &Value) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (number, name) in [(6, "produces"), (7, "consumes")] {
        let media_types = operation[name].as_array().into_iter().flatten();
        bytes.extend(media_types.flat_map(|media_type| encode_string(number, media_type)));
    }
    bytes.extend(encode_parameters(operation, 8));
    let responses = encode_map(&operation["responses"], 1, |response| {
        let schema = encode_nested(2, &encode_nested(1, &encode_schema(&response["schema"])));
        encode_nested(1, &[encode_string(1, &response["description"]), schema].concat())
    });
    bytes.extend(encode_nested(9, &responses));
    bytes.extend(encode_extensions(operation, 13));
    bytes
}

fn encode_parameters(of: &Value, number: u32) -> Vec<u8> {
    let parameters = of["parameters"].as_array().into_iter().flatten();
    let parameters = parameters.flat_map(|parameter| {
        let field = |number, name: &str| encode_string(number, &parameter[name]);
        let required = |number: u8| vec![number << 3, 1];
        let encoded = match parameter["in"].as_str() {
            Some("body") => {
                let schema = encode_nested(5, &encode_schema(&parameter["schema"]));
                encode_nested(
                    1,
                    &[field(2, "name"), field(3, "in"), required(4), schema].concat(),
                )
            }
            Some("path") => {
                let fields = [required(1), field(2, "in"), field(4, "name"), field(5, "type")];
                encode_nested(2, &encode_nested(4, &fields.concat()))
            }
            _ => {
                let fields = [field(2, "in"), field(4, "name"), field(6, "type")];
                encode_nested(2, &encode_nested(3, &fields.concat()))
            }
        };
        encode_nested(number, &encode_nested(1, &encoded))
    });
    parameters.collect()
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
    let entries = entries.flat_map(|(name, item)| encode_entry(number, name, &value(item)));
    entries.collect()
}

fn encode_entry(number: u32, name: &str, value: &[u8]) -> Vec<u8> {
    let entry = [encode_bytes(1, name.as_bytes()), encode_nested(2, value)];
    encode_nested(number, &entry.concat())
}

/// Encodes the vendor extensions, whose names begin with `x-`.
fn encode_extensions(of: &Value, number: u32) -> Vec<u8> {
    let fields = of.as_object().into_iter().flatten();
    let own = fields.filter(|(name, _)| name.starts_with("x-"));
    let own = own.flat_map(|(name, value)| encode_entry(number, name, &encode_any(value)));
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
    model::encoding::wire::put_bytes(number, content, &mut field);
    field
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn messages_are_encoded_as_length_delimited_fields() {
        let definition = ("A".to_owned(), json!({ "type": "string", "x-y": [1] }));
        let (info, mut document) = (json!({ "title": "t", "version": "1" }), Vec::new());
        write_document(&mut document, &info, std::iter::empty(), [definition].into_iter()).unwrap();
        // 9: definitions, 1: a named schema (1: its name, 2: the schema with 22: type and 31: extensions).
        let extension = b"\xfa\x01\x0c\x0a\x03x-y\x12\x05\x12\x03[1]";
        let schema = [&b"\xb2\x01\x08\x0a\x06string"[..], extension].concat();
        let named = [&[10, 1, b'A', 18, schema.len() as u8][..], &schema].concat();
        let definitions = [&[10, named.len() as u8][..], &named].concat();
        let header = b"\x0a\x032.0\x12\x06\x0a\x01t\x12\x011";
        let expected = [&header[..], &[74, definitions.len() as u8], &definitions];
        assert_eq!(document, expected.concat());
        assert_eq!(encode_bytes(1, &[7; 300])[..3], [10, 0xac, 2]);
    }
}
