//! Converts Kubernetes' protobuf encoding to the equivalent JSON. kubectl's typed commands, Helm and operators send it.
//!
//! Its messages differ from Bulkhead's schema. `numbers.tsv` lists their fields as `MESSAGE TAB NUMBER NAME TYPE TAB ...`, taken from the
//! `.proto` files of Kubernetes 1.34 (staging/src/k8s.io/api). The name `-` marks a message whose fields are inlined into its parent.

use std::collections::HashMap;
use std::sync::LazyLock;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use model::explain::{self, Explained};
use model::json_size::{NODES_MAX, TooLarge};
use model::{Kind, age};
use proto::Timestamp;
use serde_json::{Map, Value};

use crate::failure::{self, Failure};

const NUMBERS: &str = include_str!("numbers.tsv");
/// The prefix of a protobuf body (apimachinery, pkg/runtime/serializer/protobuf).
const MAGIC: &[u8] = b"k8s\0";
/// Maximum nesting of messages. A CronJob needs about 15 levels.
const DEPTH_MAX: usize = 64;

/// Converts a protobuf body to JSON.
pub(crate) fn object(body: &[u8]) -> Result<Value, Failure> {
    let rest = body.strip_prefix(MAGIC);
    let rest =
        rest.ok_or_else(|| failure::bad("the body is not Kubernetes protobuf: the magic prefix is missing"))?;
    let (mut type_meta, mut raw) = (&[][..], &[][..]);
    for field in Fields(rest) {
        match field? {
            (1, Wire::Bytes(bytes)) => type_meta = bytes,
            (2, Wire::Bytes(bytes)) => raw = bytes,
            _ => {} // the content encoding and content type are ignored
        }
    }
    let (mut api_version, mut kind) = (String::new(), String::new());
    for field in Fields(type_meta) {
        match field? {
            (1, Wire::Bytes(bytes)) => api_version = text(bytes)?,
            (2, Wire::Bytes(bytes)) => kind = text(bytes)?,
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
    if numbers(&message).is_none() {
        return Err(failure::media_type(format!(
            "protobuf is not supported for {api_version} {kind}: send it as JSON"
        )));
    }
    let schema = Kind::from_manifest(&api_version, &kind).ok();
    let schema = schema.and_then(|kind| explain::find(kind, "").ok());
    let mut object = Map::new();
    object.insert("apiVersion".to_owned(), api_version.into());
    object.insert("kind".to_owned(), kind.into());
    read(&message, raw, schema.as_ref(), &mut object, 0, &mut 0)?;
    Ok(Value::Object(object))
}

/// One field in the table: its name, its type, and for a list or map the type of its items.
type Words = [&'static str; 3];

/// Returns the fields of a message by number. The table is indexed once, because a body can have millions of fields.
fn numbers(message: &str) -> Option<&'static HashMap<u64, Words>> {
    static TABLE: LazyLock<HashMap<&str, HashMap<u64, Words>>> = LazyLock::new(|| {
        let lines = NUMBERS.lines().map(|line| {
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
fn read(
    message: &str,
    bytes: &[u8],
    schema: Option<&Explained>,
    object: &mut Map<String, Value>,
    depth: usize,
    nodes: &mut usize,
) -> Result<(), Failure> {
    if depth > DEPTH_MAX {
        return Err(failure::bad("the body's messages are nested too deeply"));
    }
    let known = numbers(message);
    for field in Fields(bytes) {
        let (number, wire) = field?;
        let found = known.and_then(|known| known.get(&number)).copied();
        let [name, word, of] =
            found.ok_or_else(|| failure::bad(format!("unknown field #{number} of {message}")))?;
        if let ("-", Wire::Bytes(inner)) = (name, wire) {
            read(word, inner, schema, object, depth + 1, nodes)?;
            continue;
        }
        let below = schema.and_then(|schema| schema.field(name));
        match (word, wire) {
            ("list", wire) => {
                count(nodes, 1)?;
                let item = value(of, wire, below.as_ref(), depth, nodes)?.unwrap_or_default();
                match object.entry(name).or_insert_with(|| Value::Array(Vec::new())) {
                    Value::Array(items) => items.push(item),
                    _ => return Err(failure::bad(format!("{message}.{name} is not a list"))),
                }
            }
            ("map", Wire::Bytes(entry)) => {
                count(nodes, 2)?;
                let (key, item) = pair(of, entry, depth, nodes)?;
                match object.entry(name).or_insert_with(|| Value::Object(Map::new())) {
                    Value::Object(entries) => drop(entries.insert(key, item)),
                    _ => return Err(failure::bad(format!("{message}.{name} is not a map"))),
                }
            }
            (of, wire) => {
                // Go always encodes the zero of a plain field, but that of a pointer only if it was set. Ports are the only plain
                // `IntOrString` fields.
                let is_pointer = of == "intstr.IntOrString" && !["port", "targetPort"].contains(&name);
                let means =
                    schema.is_none() || is_pointer || below.as_ref().is_some_and(Explained::is_optional);
                let Some(value) = value(of, wire, below.as_ref(), depth, nodes)? else {
                    continue;
                };
                if means || !is_zero(&value) {
                    count(nodes, 2)?;
                    object.insert(name.to_owned(), value);
                }
            }
        }
    }
    Ok(())
}

/// Converts one value. Returns none for an unset time.
fn value(
    of: &str,
    wire: Wire<'_>,
    schema: Option<&Explained>,
    depth: usize,
    nodes: &mut usize,
) -> Result<Option<Value>, Failure> {
    Ok(Some(match (of, wire) {
        ("string", Wire::Bytes(bytes)) => text(bytes)?.into(),
        ("bytes", Wire::Bytes(bytes)) => STANDARD.encode(bytes).into(),
        ("bool", Wire::Number(number)) => (number != 0).into(),
        // Negative numbers use all 64 bits (protobuf, "Encoding", signed integers).
        ("int32" | "int64", Wire::Number(number)) => number.cast_signed().into(),
        ("meta.Time" | "meta.MicroTime", Wire::Bytes([])) => return Ok(None),
        ("meta.Time" | "meta.MicroTime", Wire::Bytes(bytes)) => {
            let mut time = Timestamp::default();
            for field in Fields(bytes) {
                match field? {
                    (1, Wire::Number(seconds)) => time.seconds = seconds.cast_signed(),
                    (2, Wire::Number(nanos)) => time.nanos = i32::try_from(nanos).unwrap_or_default(),
                    _ => {}
                }
            }
            match of {
                "meta.MicroTime" => age::micro_stamp(&time).into(),
                _ => age::stamp(&time).into(),
            }
        }
        ("resource.Quantity", Wire::Bytes(bytes)) => {
            let mut quantity = String::new();
            for field in Fields(bytes) {
                if let (1, Wire::Bytes(bytes)) = field? {
                    quantity = text(bytes)?;
                }
            }
            quantity.into()
        }
        ("intstr.IntOrString", Wire::Bytes(bytes)) => {
            let (mut is_text, mut number, mut word) = (false, 0, String::new());
            for field in Fields(bytes) {
                match field? {
                    (1, Wire::Number(of)) => is_text = of == 1,
                    (2, Wire::Number(value)) => number = value.cast_signed(),
                    (3, Wire::Bytes(bytes)) => word = text(bytes)?,
                    _ => {}
                }
            }
            if is_text { word.into() } else { number.into() }
        }
        (message, Wire::Bytes(bytes)) if message.contains('.') => {
            let mut object = Map::new();
            read(message, bytes, schema, &mut object, depth + 1, nodes)?;
            Value::Object(object)
        }
        (of, _) => {
            return Err(failure::bad(format!(
                "the body has the wrong wire type for a field of type {of}"
            )));
        }
    }))
}

/// Converts a map entry with a string key.
fn pair(of: &str, entry: &[u8], depth: usize, nodes: &mut usize) -> Result<(String, Value), Failure> {
    let of = if of.is_empty() { "string" } else { of };
    let (mut key, mut item) = (String::new(), None);
    for field in Fields(entry) {
        match field? {
            (1, Wire::Bytes(bytes)) => key = text(bytes)?,
            (2, wire) => item = value(of, wire, None, depth, nodes)?,
            _ => {}
        }
    }
    Ok((key, item.unwrap_or_else(|| "".into())))
}

/// Counts the keys and values that are created.
fn count(nodes: &mut usize, more: usize) -> Result<(), Failure> {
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

fn text(bytes: &[u8]) -> Result<String, Failure> {
    let text = std::str::from_utf8(bytes);
    text.map(str::to_owned)
        .map_err(|_| failure::bad("the body has a string that is not valid UTF-8"))
}

/// The value of an encoded field.
#[derive(Clone, Copy, Debug)]
enum Wire<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// Iterates over the fields of an encoded message.
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    fn number(&mut self) -> Option<u64> {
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

    fn field(&mut self) -> Option<(u64, Wire<'a>)> {
        let tag = self.number()?;
        let wire = match tag & 7 {
            0 => Wire::Number(self.number()?),
            2 => {
                let length = self.number()?;
                Wire::Bytes(self.bytes(length)?)
            }
            // Kubernetes' messages have no fixed-length numbers.
            _ => return None,
        };
        Some((tag >> 3, wire))
    }
}

impl<'a> Iterator for Fields<'a> {
    type Item = Result<(u64, Wire<'a>), Failure>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.0.is_empty() {
            return None;
        }
        let field = self.field();
        if field.is_none() {
            self.0 = &[]; // parsing cannot resume after an invalid field
        }
        Some(field.ok_or_else(|| failure::bad("the body is not valid protobuf")))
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
    fn what_helm_keeps_of_a_release_is_read() {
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
        let read = object(&body("v1", "Secret", &secret.concat())).unwrap();
        assert_eq!(
            read,
            json!({
                "apiVersion": "v1", "kind": "Secret", "type": "helm.sh/release.v1", "data": { "release": "YWJj" },
                "metadata": { "name": "sh.helm.release.v1.web.v1", "labels": { "owner": "helm" } },
            })
        );
    }

    #[test]
    fn zeros_count_where_somebody_meant_them_and_empty_messages_always() {
        // A volume with an inlined source, and a container with `stdin: false` and an empty securityContext.
        let volume = [bytes(1, "v"), bytes(2, bytes(2, ""))].concat();
        let container = [bytes(1, "c"), bytes(2, "c:1"), vec![0x80, 0x01, 0], bytes(15, "")].concat();
        let pod = [bytes(1, volume), bytes(2, container)].concat();
        let template = bytes(2, pod);
        let spec = [number(1, 0), bytes(3, template), number(5, 0)].concat();
        let read = object(&body("apps/v1", "Deployment", &bytes(2, spec))).unwrap();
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
    fn a_budget_of_none_counts_and_a_port_0_does_not() {
        let zero = [number(1, 0), number(2, 0), bytes(3, "")].concat();
        let budget = bytes(2, bytes(1, &zero));
        let budget = object(&body("policy/v1", "PodDisruptionBudget", &budget)).unwrap();
        assert_eq!(budget["spec"], json!({ "minAvailable": 0 }));
        let port = [number(3, 80), bytes(4, &zero)].concat();
        let service = object(&body("v1", "Service", &bytes(2, bytes(1, port)))).unwrap();
        assert_eq!(service["spec"]["ports"], json!([{ "port": 80 }]));
    }

    #[test]
    fn what_is_not_known_or_damaged_is_refused() {
        let code = |body: &[u8]| object(body).unwrap_err().code().as_u16();
        assert_eq!(code(b"{}"), 400);
        assert_eq!(code(&body("example.com/v1", "Gadget", &[])), 415);
        let unknown = object(&body("v1", "Secret", &number(15, 1)))
            .unwrap_err()
            .status();
        assert_eq!(unknown["message"], "unknown field #15 of core.Secret");
        assert_eq!(code(&body("v1", "Secret", &[0x0a, 0x7f, 1])), 400);
        assert_eq!(code(&body("v1", "Secret", &[0xff; 12])), 400);
    }

    /// Operators send every kind as protobuf and do not fall back to JSON. Only CRDs, which embed JSON schemas, are sent as JSON by all
    /// clients.
    #[test]
    fn every_kind_that_people_write_has_its_numbers() {
        let is_json = |kind: &Kind| kind.is_custom() || *kind == Kind::CustomResourceDefinition;
        for kind in Kind::ALL
            .into_iter()
            .filter(|kind| kind.applicable() && !is_json(kind))
        {
            let read = object(&body(
                kind.api_version(),
                kind.as_str(),
                &bytes(1, bytes(1, "one")),
            ));
            let read = read.unwrap_or_else(|failure| panic!("{kind}: {failure:?}"));
            assert_eq!(read["metadata"]["name"], "one");
        }
    }

    #[test]
    fn every_line_of_the_table_names_types_that_it_has() {
        for line in NUMBERS.lines() {
            let mut fields = line.split('\t');
            let message = fields.next().unwrap();
            for field in fields {
                let words: Vec<&str> = field.split(' ').collect();
                assert!(
                    words.len() >= 3 && words[0].parse::<u64>().is_ok(),
                    "{message}: {field}"
                );
                let of = words.last().unwrap();
                let special = [
                    "meta.Time",
                    "meta.MicroTime",
                    "resource.Quantity",
                    "intstr.IntOrString",
                ];
                assert!(
                    !of.contains('.') || special.contains(of) || numbers(of).is_some(),
                    "{message}: {field}"
                );
            }
        }
    }
}
