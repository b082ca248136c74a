//! Converts between JSON and CEL values. Policies see objects without a schema, so timestamps and quantities are strings.

use base64::Engine;
use cel::{Key, Value};
use serde_json::Value as Json;

use crate::encoding::json_size::NODES_MAX;

/// Maximum total length of the strings in the result of a mutation. It equals Kubernetes' size limit for a request.
const STRING_BYTES_MAX: usize = 3 << 20;
/// Doubles below this magnitude represent every integer exactly.
const EXACT_INTEGER_MAX: f64 = (1_u64 << f64::MANTISSA_DIGITS) as f64;

pub(super) fn to_cel(json: &Json) -> Value {
    match json {
        Json::Null => Value::Null,
        Json::Bool(flag) => Value::Bool(*flag),
        Json::Number(number) => match number.as_i64() {
            Some(whole) => Value::Int(whole),
            None => Value::Double(number.as_f64().unwrap_or_default()),
        },
        Json::String(text) => Value::string(text),
        Json::Array(items) => Value::list(items.iter().map(to_cel).collect()),
        Json::Object(fields) => {
            let entries = fields
                .iter()
                .map(|(name, json)| (Key::Text(name.as_str().into()), to_cel(json)));
            Value::map(entries.collect())
        }
    }
}

/// Converts the result of a mutation. CEL values share their parts, so a cheap expression can describe a huge document.
pub(super) fn from_cel(value: &Value) -> Result<Json, String> {
    JsonWriter::default().convert(value)
}

/// The size of the JSON so far.
#[derive(Default)]
struct JsonWriter {
    nodes: usize,
    string_bytes: usize,
}

impl JsonWriter {
    fn count(&mut self, string_bytes: usize) -> Result<(), String> {
        self.nodes += 1;
        self.string_bytes += string_bytes;
        if self.nodes > NODES_MAX || self.string_bytes > STRING_BYTES_MAX {
            let mebibytes = STRING_BYTES_MAX >> 20;
            return Err(format!(
                "the result has more than {NODES_MAX} keys and values or {mebibytes} MiB"
            ));
        }
        Ok(())
    }

    fn convert(&mut self, value: &Value) -> Result<Json, String> {
        self.count(match value {
            Value::Text(text) => text.len(),
            Value::Bytes(bytes) => bytes.len(),
            _ => 0,
        })?;
        Ok(match value {
            Value::Null => Json::Null,
            Value::Bool(flag) => Json::from(*flag),
            Value::Int(whole) => Json::from(*whole),
            Value::Uint(whole) => Json::from(*whole),
            Value::Double(number) if number.fract() == 0.0 && number.abs() < EXACT_INTEGER_MAX => {
                Json::from(*number as i64)
            }
            Value::Double(number) if number.is_finite() => Json::from(*number),
            Value::Text(text) => Json::from(&**text),
            Value::Bytes(bytes) => Json::from(cel::format::BASE64.encode(bytes)),
            Value::List(list) => list
                .items
                .iter()
                .map(|item| self.convert(item))
                .collect::<Result<_, _>>()?,
            Value::Map(map) => {
                let mut fields = serde_json::Map::new();
                for (key, value) in &map.entries {
                    let Key::Text(name) = key else {
                        return Err("the result has a map whose keys are not strings".to_owned());
                    };
                    self.count(name.len())?;
                    fields.insert(name.to_string(), self.convert(value)?);
                }
                Json::Object(fields)
            }
            other => {
                let name = other.type_of().name();
                return Err(format!(
                    "the result has a value of type {name}, which JSON cannot represent"
                ));
            }
        })
    }
}
