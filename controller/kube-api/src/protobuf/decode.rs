//! Converts a protobuf request body to the JSON that the same Go client would have sent.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use model::display::age;
use model::encoding::json_size::{NODES_MAX, TooLarge};
use proto::Timestamp;
use serde_json::{Map, Value};

use super::MAGIC;
use super::table::{self, Field, INLINED, Message, Shape, TRANSPARENT, Type};
use super::wire::{Fields, WireValue};
use crate::failure::{self, Failure};

/// Maximum nesting of messages. A CronJob needs about 15 levels, and the schemas of large CRDs about 40.
const DEPTH_MAX: usize = 64;
/// Whole numbers up to this magnitude are exact in a `double`.
const EXACT_DOUBLE_MAX: f64 = (1_u64 << 53) as f64;

/// Converts a protobuf body to JSON.
pub(crate) fn to_json(body: &[u8]) -> Result<Value, Failure> {
    let rest = body.strip_prefix(MAGIC);
    let rest = rest.ok_or_else(|| {
        failure::bad_request("the body is not Kubernetes protobuf: the magic prefix is missing")
    })?;
    // The content encoding and the content type are ignored.
    let (type_meta, raw) = (bytes_field(rest, 1)?, bytes_field(rest, 2)?);
    let api_version = decode_string(bytes_field(type_meta, 1)?)?;
    let kind = decode_string(bytes_field(type_meta, 2)?)?;
    let message = table::find_kind(&api_version, &kind).ok_or_else(|| {
        failure::unsupported_media_type(format!(
            "protobuf is not supported for {api_version} {kind}: send it as JSON"
        ))
    })?;
    let mut object = Map::new();
    object.insert("apiVersion".to_owned(), api_version.into());
    object.insert("kind".to_owned(), kind.into());
    decode_message(message, raw, &mut object, 0, &mut 0)?;
    Ok(Value::Object(object))
}

/// Adds the fields of a message to an object.
fn decode_message(
    message: &Message,
    bytes: &[u8],
    object: &mut Map<String, Value>,
    depth: usize,
    nodes: &mut usize,
) -> Result<(), Failure> {
    if depth > DEPTH_MAX {
        return Err(failure::bad_request("the body's messages are nested too deeply"));
    }
    for entry in Fields(bytes) {
        let (number, wire) = entry?;
        match (message.field_by_number(number), wire) {
            (Some(field), _) => decode_field(field, wire, object, depth, nodes)?,
            (None, WireValue::Number(0) | WireValue::Bytes([])) => {}
            (None, _) => {
                return Err(failure::bad_request(format!(
                    "unknown field #{number} of {}",
                    message.name
                )));
            }
        }
    }
    Ok(())
}

fn decode_field(
    field: &Field,
    wire: WireValue<'_>,
    object: &mut Map<String, Value>,
    depth: usize,
    nodes: &mut usize,
) -> Result<(), Failure> {
    let name = field.name;
    match (field.shape, field.value_type, wire) {
        (_, Type::Message(inner), WireValue::Bytes(bytes)) if name == INLINED => {
            decode_message(inner.get(), bytes, object, depth + 1, nodes)?;
        }
        (Shape::List, value_type, wire) => {
            count_nodes(nodes, 1)?;
            let item = decode_value(value_type, wire, depth, nodes)?.unwrap_or_default();
            match object.entry(name).or_insert_with(|| Value::Array(Vec::new())) {
                Value::Array(items) => items.push(item),
                _ => return Err(failure::bad_request("the body has both cases of a union")),
            }
        }
        (Shape::Map, value_type, WireValue::Bytes(entry)) => {
            count_nodes(nodes, 2)?;
            let mut item = None;
            for part in Fields(entry) {
                if let (2, wire) = part? {
                    item = Some(decode_value(value_type, wire, depth, nodes)?.unwrap_or_default());
                }
            }
            let key = decode_string(bytes_field(entry, 1)?)?;
            object.entry(name).or_insert_with(|| Value::Object(Map::new()))[key] =
                item.unwrap_or_else(|| "".into());
        }
        (Shape::Map, ..) => return Err(failure::bad_request(format!("{name} is not a map"))),
        (Shape::Plain | Shape::Pointer, value_type, wire) => {
            // Go always encodes the zero of a plain field, but that of a pointer only if it was set.
            let keeps_zero = field.shape == Shape::Pointer || name == TRANSPARENT;
            let value = decode_value(value_type, wire, depth, nodes)?;
            if let Some(value) = value.filter(|value| keeps_zero || !is_zero(value)) {
                count_nodes(nodes, 2)?;
                object.insert(name.to_owned(), value);
            }
        }
    }
    Ok(())
}

/// Converts one value. Returns none for an unset time and for empty JSON.
fn decode_value(
    value_type: Type,
    wire: WireValue<'_>,
    depth: usize,
    nodes: &mut usize,
) -> Result<Option<Value>, Failure> {
    Ok(Some(match (value_type, wire) {
        (Type::String, WireValue::Bytes(bytes)) => decode_string(bytes)?.into(),
        (Type::Bytes, WireValue::Bytes(bytes)) => STANDARD.encode(bytes).into(),
        (Type::Bool, WireValue::Number(number)) => (number != 0).into(),
        // Negative numbers use all 64 bits (protobuf, "Encoding", signed integers).
        (Type::Integer, WireValue::Number(number)) => number.cast_signed().into(),
        (Type::Double, WireValue::Double(number))
            if number.fract() == 0.0 && number.abs() <= EXACT_DOUBLE_MAX =>
        {
            (number as i64).into()
        }
        (Type::Double, WireValue::Double(number)) => number.into(),
        (Type::Time | Type::MicroTime, WireValue::Bytes([])) => return Ok(None),
        (Type::Time, WireValue::Bytes(bytes)) => age::format_timestamp(&decode_time(bytes)?).into(),
        (Type::MicroTime, WireValue::Bytes(bytes)) => {
            age::format_micro_timestamp(&decode_time(bytes)?).into()
        }
        (Type::Quantity, WireValue::Bytes(bytes)) => decode_string(bytes_field(bytes, 1)?)?.into(),
        (Type::IntOrString, WireValue::Bytes(bytes)) => match number_field(bytes, 1)? {
            1 => decode_string(bytes_field(bytes, 3)?)?.into(),
            _ => number_field(bytes, 2)?.into(),
        },
        (Type::Json, WireValue::Bytes(bytes)) => return decode_json(bytes_field(bytes, 1)?, nodes),
        (Type::Message(message), WireValue::Bytes(bytes)) => {
            let (message, mut object) = (message.get(), Map::new());
            decode_message(message, bytes, &mut object, depth + 1, nodes)?;
            match message.is_transparent() {
                true => object.remove(TRANSPARENT).unwrap_or(Value::Array(Vec::new())),
                false => Value::Object(object),
            }
        }
        _ => {
            return Err(failure::bad_request(
                "the body has a field with the wrong wire type",
            ));
        }
    }))
}

/// Parses embedded JSON. Its nodes are counted first, by the punctuation that separates them, so that the limit bounds the memory too.
fn decode_json(text: &[u8], nodes: &mut usize) -> Result<Option<Value>, Failure> {
    if text.is_empty() {
        return Ok(None);
    }
    count_nodes(
        nodes,
        text.iter()
            .filter(|byte| matches!(byte, b',' | b':' | b'['))
            .count(),
    )?;
    let value = serde_json::from_slice(text);
    value.map_err(|cause| failure::bad_request(format!("the body embeds invalid JSON: {cause}")))
}

fn decode_time(bytes: &[u8]) -> Result<Timestamp, Failure> {
    Ok(Timestamp {
        seconds: number_field(bytes, 1)?,
        nanos: i32::try_from(number_field(bytes, 2)?).unwrap_or_default(),
    })
}

/// Returns the last value of a length-delimited field, or no bytes.
fn bytes_field(message: &[u8], wanted: u64) -> Result<&[u8], Failure> {
    Fields(message).try_fold(&[][..], |found, field| match field? {
        (number, WireValue::Bytes(bytes)) if number == wanted => Ok(bytes),
        _ => Ok(found),
    })
}

/// Returns the last value of an integer field, or zero.
fn number_field(message: &[u8], wanted: u64) -> Result<i64, Failure> {
    Fields(message).try_fold(0, |found, field| match field? {
        (number, WireValue::Number(value)) if number == wanted => Ok(value.cast_signed()),
        _ => Ok(found),
    })
}

/// Counts the keys and values that are created.
fn count_nodes(nodes: &mut usize, more: usize) -> Result<(), Failure> {
    *nodes += more;
    match *nodes > NODES_MAX {
        true => Err(failure::too_large(format!("the body {}", TooLarge::Nodes))),
        false => Ok(()),
    }
}

fn is_zero(value: &Value) -> bool {
    match value {
        Value::Bool(set) => !set,
        Value::Number(number) => number.as_i64() == Some(0),
        Value::String(text) => text.is_empty(),
        _ => false,
    }
}

fn decode_string(bytes: &[u8]) -> Result<String, Failure> {
    let text = std::str::from_utf8(bytes);
    text.map(str::to_owned)
        .map_err(|_| failure::bad_request("the body has a string that is not valid UTF-8"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use model::Kind;

    use super::*;

    fn bytes(number: u8, inner: impl AsRef<[u8]>) -> Vec<u8> {
        let inner = inner.as_ref();
        assert!(inner.len() < 128);
        [&[number << 3 | 2, inner.len() as u8][..], inner].concat()
    }

    fn number(number: u8, value: u8) -> Vec<u8> {
        vec![number << 3, value]
    }

    fn body(api_version: &str, kind: &str, object: &[u8]) -> Vec<u8> {
        let type_meta = [bytes(1, api_version), bytes(2, kind)].concat();
        let mut body = [MAGIC, &bytes(1, type_meta)].concat();
        body.extend([
            2 << 3 | 2,
            (object.len() & 0x7f) as u8 | 0x80,
            (object.len() >> 7) as u8,
        ]);
        body.extend(object);
        body
    }

    #[test]
    fn helm_release_secret_is_decoded() {
        // metadata: name, an empty creationTimestamp; data, type.
        let meta = [
            bytes(1, "sh.helm.release.v1.web.v1"),
            bytes(8, ""),
            bytes(11, [bytes(1, "owner"), bytes(2, "helm")].concat()),
        ];
        let secret = [
            bytes(1, meta.concat()),
            bytes(2, [bytes(1, "release"), bytes(2, "abc")].concat()),
            bytes(3, "helm.sh/release.v1"),
        ];
        let read = to_json(&body("v1", "Secret", &secret.concat())).unwrap();
        assert_eq!(
            read,
            json!({
                "apiVersion": "v1", "kind": "Secret", "type": "helm.sh/release.v1", "data": { "release": "YWJj" },
                "metadata": { "name": "sh.helm.release.v1.web.v1", "labels": { "owner": "helm" } },
            })
        );
    }

    #[test]
    fn zeros_of_optional_fields_and_empty_messages_are_kept() {
        // A volume with an inlined source, and a container with `stdin: false` and an empty securityContext.
        let volume = [bytes(1, "v"), bytes(2, bytes(2, ""))].concat();
        let container = [bytes(1, "c"), bytes(2, "c:1"), vec![0x80, 0x01, 0], bytes(15, "")].concat();
        let pod = [bytes(1, volume), bytes(2, container)].concat();
        let template = bytes(2, pod);
        let spec = [number(1, 0), bytes(3, template), number(5, 0)].concat();
        let read = to_json(&body("apps/v1", "Deployment", &bytes(2, spec))).unwrap();
        assert_eq!(
            read["spec"],
            json!({
                "replicas": 0,
                "template": { "spec": {
                    "volumes": [{ "name": "v", "emptyDir": {} }],
                    "containers": [{ "name": "c", "image": "c:1", "securityContext": {} }],
                } },
            })
        );
    }

    /// `kubectl create pdb --min-available=0`, and a Service port without a targetPort.
    #[test]
    fn zero_min_available_is_kept_and_zero_target_port_is_dropped() {
        let zero = [number(1, 0), number(2, 0), bytes(3, "")].concat();
        let budget = bytes(2, bytes(1, &zero));
        let budget = to_json(&body("policy/v1", "PodDisruptionBudget", &budget)).unwrap();
        assert_eq!(budget["spec"], json!({ "minAvailable": 0 }));
        let port = [number(3, 80), bytes(4, &zero)].concat();
        let service = to_json(&body("v1", "Service", &bytes(2, bytes(1, port)))).unwrap();
        assert_eq!(service["spec"]["ports"], json!([{ "port": 80 }]));
    }

    #[test]
    fn unknown_or_malformed_protobuf_is_rejected() {
        let code = |body: &[u8]| to_json(body).unwrap_err().code().as_u16();
        assert_eq!(code(b"{}"), 400);
        assert_eq!(code(&body("example.com/v1", "Gadget", &[])), 415);
        let unknown = to_json(&body("v1", "Secret", &number(15, 1)))
            .unwrap_err()
            .status();
        assert_eq!(unknown["message"], "unknown field #15 of core.Secret");
        assert_eq!(code(&body("v1", "Secret", &[0x0a, 0x7f, 1])), 400);
        assert_eq!(code(&body("v1", "Secret", &[0xff; 12])), 400);
    }

    /// Typed clients send every kind as protobuf and do not fall back to JSON.
    #[test]
    fn every_built_in_kind_is_in_the_field_table() {
        for kind in Kind::ALL.into_iter().filter(|kind| kind.is_kubernetes()) {
            let read = to_json(&body(
                kind.api_version(),
                kind.as_str(),
                &bytes(1, bytes(1, "one")),
            ));
            let read = read.unwrap_or_else(|failure| panic!("{kind}: {failure:?}"));
            assert_eq!(read["metadata"]["name"], "one");
        }
    }

    /// Go encodes the zero of every field that is not a pointer, also of fields that a later version adds.
    #[test]
    fn unknown_field_is_accepted_while_it_is_zero() {
        let secret = [number(14, 0), bytes(15, "")].concat();
        assert_eq!(
            to_json(&body("v1", "Secret", &secret)).unwrap(),
            json!({ "apiVersion": "v1", "kind": "Secret" })
        );
    }

    #[test]
    fn schema_of_a_crd_is_decoded_with_its_unions_and_numbers() {
        let long = |number: u8, inner: &[u8]| {
            [
                &[(number << 3 | 2) | 0x80, number >> 4, inner.len() as u8][..],
                inner,
            ]
            .concat()
        };
        let item = [
            bytes(5, "number"),
            bytes(8, bytes(1, "[1]")),
            vec![9 << 3 | 1],
            2.5_f64.to_le_bytes().to_vec(),
        ];
        let minimum = [vec![11 << 3 | 1], 0_f64.to_le_bytes().to_vec()].concat();
        let schema = [
            minimum,
            long(24, &bytes(1, item.concat())),
            long(30, &number(1, 0)),
        ]
        .concat();
        let version = bytes(7, bytes(4, bytes(1, schema)));
        let crd = to_json(&body(
            "apiextensions.k8s.io/v1",
            "CustomResourceDefinition",
            &bytes(2, version),
        ))
        .unwrap();
        assert_eq!(
            crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"],
            json!({ "minimum": 0, "items": { "type": "number", "default": [1], "maximum": 2.5 }, "additionalProperties": false })
        );
    }

    #[test]
    fn nesting_is_limited() {
        let mut schema = Vec::new();
        for _ in 0..=DEPTH_MAX {
            let mut outer = Vec::new();
            super::super::wire::put_bytes(28, &schema, &mut outer);
            schema = outer;
        }
        let message = table::find_kind("apiextensions.k8s.io/v1", "JSONSchemaProps").unwrap();
        let failure = decode_message(message, &schema, &mut Map::new(), 0, &mut 0).unwrap_err();
        assert_eq!(
            failure.status()["message"],
            "the body's messages are nested too deeply"
        );
    }
}
