//! Converts Kubernetes' protobuf encoding to the equivalent JSON. kubectl's typed commands, Helm and operators send it.
//!
//! Its messages differ from Bulkhead's schema. `numbers.tsv` lists their fields as `MESSAGE TAB NUMBER NAME TYPE TAB ...`, taken from the
//! `.proto` files of Kubernetes 1.34 (staging/src/k8s.io/api). The name `-` marks a message whose fields are inlined into its parent.

use std::collections::HashMap;
use std::sync::LazyLock;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use model::Kind;
use model::display::age;
use model::display::explain::{self, FieldDoc};
use model::encoding::json_size::{NODES_MAX, TooLarge};
use proto::Timestamp;
use serde_json::{Map, Value};

use crate::failure::{self, Failure};

const FIELD_TABLE: &str = include_str!("numbers.tsv");
/// The prefix of a protobuf body (apimachinery, pkg/runtime/serializer/protobuf).
const MAGIC: &[u8] = b"k8s\0";
/// Maximum nesting of messages. A CronJob needs about 15 levels.
const DEPTH_MAX: usize = 64;

/// Converts a protobuf body to JSON.
pub(crate) fn to_json(body: &[u8]) -> Result<Value, Failure> {
    let rest = body.strip_prefix(MAGIC);
    let rest = rest.ok_or_else(|| {
        failure::bad_request("the body is not Kubernetes protobuf: the magic prefix is missing")
    })?;
    let (mut type_meta, mut raw) = (&[][..], &[][..]);
    for field in Fields(rest) {
        match field? {
            (1, WireValue::Bytes(bytes)) => type_meta = bytes,
            (2, WireValue::Bytes(bytes)) => raw = bytes,
            _ => {} // the content encoding and content type are ignored
        }
    }
    let (mut api_version, mut kind) = (String::new(), String::new());
    for field in Fields(type_meta) {
        match field? {
            (1, WireValue::Bytes(bytes)) => api_version = decode_string(bytes)?,
            (2, WireValue::Bytes(bytes)) => kind = decode_string(bytes)?,
            _ => {}
        }
    }
    let group = api_version.split_once('/').map_or("", |(group, _)| group);
    let package = match (group, kind.as_str()) {
        (_, "DeleteOptions") => "meta",
        ("", _) => "core",
        // The two versions of this kind have different field numbers.
        ("autoscaling", "HorizontalPodAutoscaler") if api_version.ends_with("/v2") => "autoscaling2",
        (group, _) => group.split('.').next().unwrap_or_default(),
    };
    let message = format!("{package}.{kind}");
    if message_fields(&message).is_none() {
        return Err(failure::unsupported_media_type(format!(
            "protobuf is not supported for {api_version} {kind}: send it as JSON"
        )));
    }
    let schema = Kind::from_manifest(&api_version, &kind).ok();
    let schema = schema.and_then(|kind| explain::find(kind, "").ok());
    let mut object = Map::new();
    object.insert("apiVersion".to_owned(), api_version.into());
    object.insert("kind".to_owned(), kind.into());
    decode_message(&message, raw, schema.as_ref(), &mut object, 0, &mut 0)?;
    Ok(Value::Object(object))
}

/// One field in the table: its name, its type, and for a list or map the type of its items.
type FieldEntry = [&'static str; 3];

/// Returns the fields of a message by number. The table is indexed once, because a body can have millions of fields.
fn message_fields(message: &str) -> Option<&'static HashMap<u64, FieldEntry>> {
    static TABLE: LazyLock<HashMap<&str, HashMap<u64, FieldEntry>>> = LazyLock::new(|| {
        let lines = FIELD_TABLE.lines().map(|line| {
            let mut fields = line.split('\t');
            let message = fields.next().unwrap_or_default();
            let fields = fields.filter_map(|field| {
                let mut words = field.split(' ');
                let number = words.next()?.parse().ok()?;
                Some((
                    number,
                    [words.next()?, words.next()?, words.next().unwrap_or_default()],
                ))
            });
            (message, fields.collect())
        });
        lines.collect()
    });
    TABLE.get(message)
}

/// Adds the fields of a message to an object. `schema` describes the message if Bulkhead knows it.
fn decode_message(
    message: &str,
    bytes: &[u8],
    schema: Option<&FieldDoc>,
    object: &mut Map<String, Value>,
    depth: usize,
    nodes: &mut usize,
) -> Result<(), Failure> {
    if depth > DEPTH_MAX {
        return Err(failure::bad_request("the body's messages are nested too deeply"));
    }
    let known = message_fields(message);
    for field in Fields(bytes) {
        let (number, wire) = field?;
        let found = known.and_then(|known| known.get(&number)).copied();
        let [name, word, type_name] =
            found.ok_or_else(|| failure::bad_request(format!("unknown field #{number} of {message}")))?;
        if let ("-", WireValue::Bytes(inner)) = (name, wire) {
            decode_message(word, inner, schema, object, depth + 1, nodes)?;
            continue;
        }
        let below = schema.and_then(|schema| schema.field(name));
        match (word, wire) {
            ("list", wire) => {
                count_nodes(nodes, 1)?;
                let item = decode_value(type_name, wire, below.as_ref(), depth, nodes)?.unwrap_or_default();
                match object.entry(name).or_insert_with(|| Value::Array(Vec::new())) {
                    Value::Array(items) => items.push(item),
                    _ => return Err(failure::bad_request(format!("{message}.{name} is not a list"))),
                }
            }
            ("map", WireValue::Bytes(entry)) => {
                count_nodes(nodes, 2)?;
                let (key, item) = decode_map_entry(type_name, entry, depth, nodes)?;
                match object.entry(name).or_insert_with(|| Value::Object(Map::new())) {
                    Value::Object(entries) => drop(entries.insert(key, item)),
                    _ => return Err(failure::bad_request(format!("{message}.{name} is not a map"))),
                }
            }
            (type_name, wire) => {
                // Go always encodes the zero of a plain field, but that of a pointer only if it was set. Ports are the only plain
                // `IntOrString` fields.
                let is_pointer = type_name == "intstr.IntOrString" && !["port", "targetPort"].contains(&name);
                let keeps_zero =
                    schema.is_none() || is_pointer || below.as_ref().is_some_and(FieldDoc::is_optional);
                let Some(value) = decode_value(type_name, wire, below.as_ref(), depth, nodes)? else {
                    continue;
                };
                if keeps_zero || !is_zero(&value) {
                    count_nodes(nodes, 2)?;
                    object.insert(name.to_owned(), value);
                }
            }
        }
    }
    Ok(())
}

/// Converts one value. Returns none for an unset time.
fn decode_value(
    type_name: &str,
    wire: WireValue<'_>,
    schema: Option<&FieldDoc>,
    depth: usize,
    nodes: &mut usize,
) -> Result<Option<Value>, Failure> {
    Ok(Some(match (type_name, wire) {
        ("string", WireValue::Bytes(bytes)) => decode_string(bytes)?.into(),
        ("bytes", WireValue::Bytes(bytes)) => STANDARD.encode(bytes).into(),
        ("bool", WireValue::Number(number)) => (number != 0).into(),
        // Negative numbers use all 64 bits (protobuf, "Encoding", signed integers).
        ("int32" | "int64", WireValue::Number(number)) => number.cast_signed().into(),
        ("meta.Time" | "meta.MicroTime", WireValue::Bytes([])) => return Ok(None),
        ("meta.Time" | "meta.MicroTime", WireValue::Bytes(bytes)) => {
            let mut time = Timestamp::default();
            for field in Fields(bytes) {
                match field? {
                    (1, WireValue::Number(seconds)) => time.seconds = seconds.cast_signed(),
                    (2, WireValue::Number(nanos)) => time.nanos = i32::try_from(nanos).unwrap_or_default(),
                    _ => {}
                }
            }
            match type_name {
                "meta.MicroTime" => age::format_micro_timestamp(&time).into(),
                _ => age::format_timestamp(&time).into(),
            }
        }
        ("resource.Quantity", WireValue::Bytes(bytes)) => {
            let mut quantity = String::new();
            for field in Fields(bytes) {
                if let (1, WireValue::Bytes(bytes)) = field? {
                    quantity = decode_string(bytes)?;
                }
            }
            quantity.into()
        }
        ("intstr.IntOrString", WireValue::Bytes(bytes)) => {
            let (mut is_text, mut number, mut word) = (false, 0, String::new());
            for field in Fields(bytes) {
                match field? {
                    (1, WireValue::Number(type_name)) => is_text = type_name == 1,
                    (2, WireValue::Number(value)) => number = value.cast_signed(),
                    (3, WireValue::Bytes(bytes)) => word = decode_string(bytes)?,
                    _ => {}
                }
            }
            if is_text { word.into() } else { number.into() }
        }
        (message, WireValue::Bytes(bytes)) if message.contains('.') => {
            let mut object = Map::new();
            decode_message(message, bytes, schema, &mut object, depth + 1, nodes)?;
            Value::Object(object)
        }
        (type_name, _) => {
            return Err(failure::bad_request(format!(
                "the body has the wrong wire type for a field of type {type_name}"
            )));
        }
    }))
}

/// Converts a map entry with a string key.
fn decode_map_entry(
    type_name: &str,
    entry: &[u8],
    depth: usize,
    nodes: &mut usize,
) -> Result<(String, Value), Failure> {
    let type_name = if type_name.is_empty() { "string" } else { type_name };
    let (mut key, mut item) = (String::new(), None);
    for field in Fields(entry) {
        match field? {
            (1, WireValue::Bytes(bytes)) => key = decode_string(bytes)?,
            (2, wire) => item = decode_value(type_name, wire, None, depth, nodes)?,
            _ => {}
        }
    }
    Ok((key, item.unwrap_or_else(|| "".into())))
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

/// The value of an encoded field.
#[derive(Clone, Copy, Debug)]
enum WireValue<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// Iterates over the fields of an encoded message.
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    fn varint(&mut self) -> Option<u64> {
        let mut number = 0;
        for shift in (0..64).step_by(7) {
            let (byte, rest) = self.0.split_first()?;
            self.0 = rest;
            number |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Some(number);
            }
        }
        None
    }

    fn bytes(&mut self, length: u64) -> Option<&'a [u8]> {
        let (bytes, rest) = self.0.split_at_checked(usize::try_from(length).ok()?)?;
        self.0 = rest;
        Some(bytes)
    }

    fn field(&mut self) -> Option<(u64, WireValue<'a>)> {
        let tag = self.varint()?;
        let wire = match tag & 7 {
            0 => WireValue::Number(self.varint()?),
            2 => {
                let length = self.varint()?;
                WireValue::Bytes(self.bytes(length)?)
            }
            // Kubernetes' messages have no fixed-length numbers.
            _ => return None,
        };
        Some((tag >> 3, wire))
    }
}

impl<'a> Iterator for Fields<'a> {
    type Item = Result<(u64, WireValue<'a>), Failure>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.0.is_empty() {
            return None;
        }
        let field = self.field();
        if field.is_none() {
            self.0 = &[]; // parsing cannot resume after an invalid field
        }
        Some(field.ok_or_else(|| failure::bad_request("the body is not valid protobuf")))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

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

    /// Operators send every kind as protobuf and do not fall back to JSON. Only CRDs, which embed JSON schemas, are sent as JSON by all
    /// clients.
    #[test]
    fn every_writable_kind_is_in_the_field_table() {
        let is_json = |kind: &Kind| kind.is_custom() || *kind == Kind::CustomResourceDefinition;
        for kind in Kind::ALL
            .into_iter()
            .filter(|kind| kind.user_writable() && !is_json(kind))
        {
            let read = to_json(&body(
                kind.api_version(),
                kind.as_str(),
                &bytes(1, bytes(1, "one")),
            ));
            let read = read.unwrap_or_else(|failure| panic!("{kind}: {failure:?}"));
            assert_eq!(read["metadata"]["name"], "one");
        }
    }

    #[test]
    fn field_table_references_only_known_types() {
        for line in FIELD_TABLE.lines() {
            let mut fields = line.split('\t');
            let message = fields.next().unwrap();
            for field in fields {
                let words: Vec<&str> = field.split(' ').collect();
                assert!(
                    words.len() >= 3 && words[0].parse::<u64>().is_ok(),
                    "{message}: {field}"
                );
                let type_name = words.last().unwrap();
                let special = [
                    "meta.Time",
                    "meta.MicroTime",
                    "resource.Quantity",
                    "intstr.IntOrString",
                ];
                assert!(
                    !type_name.contains('.')
                        || special.contains(type_name)
                        || message_fields(type_name).is_some(),
                    "{message}: {field}"
                );
            }
        }
    }
}
