//! Converts schemaless YAML values, such as an OpenAPI schema in a manifest, to JSON as Kubernetes' parser does.

use serde_json::{Map, Number, Value};

use super::scalar::{self, Boolean, ScalarType};
use super::tree::{self, Node};
use super::walk::Walker;
use crate::text::excerpt;

/// The size of the largest no-op value, `windowsOptions`.
const FLAT_FIELDS_MAX: usize = 4;

impl Walker<'_> {
    /// Converts a node to JSON. Returns `None` after reporting an error.
    pub(super) fn untyped_value(&mut self, node: &Node) -> Option<Value> {
        match &node.value {
            tree::Value::Scalar { text, plain: false } => Some(Value::from(text.as_str())),
            tree::Value::Scalar { text, plain: true } => match plain_scalar_to_json(text) {
                Ok(value) => Some(value),
                Err(message) => {
                    self.add_error(node.position, message);
                    None
                }
            },
            tree::Value::List(items) => {
                let mut values = Vec::with_capacity(items.len());
                for (index, item) in items.iter().enumerate() {
                    let length = self.enter(&format!("[{index}]"), item.position);
                    values.extend(self.untyped_value(item));
                    self.leave(length);
                }
                Some(Value::Array(values))
            }
            tree::Value::Map(entries) => {
                let mut fields = Map::new();
                for entry in entries {
                    let length = self.enter(&entry.key, entry.position);
                    if let Some(value) = self.untyped_value(&entry.value) {
                        fields.insert(entry.key.clone(), value);
                    }
                    self.leave(length);
                }
                Some(Value::Object(fields))
            }
        }
    }
}

/// Converts a scalar, or a mapping of at most [`FLAT_FIELDS_MAX`] scalars, to JSON. Fields that are null are omitted.
pub(super) fn flat_value(node: &Node) -> Option<Value> {
    let scalar = |node: &Node| match &node.value {
        tree::Value::Scalar { text, plain: false } => Some(Value::from(text.as_str())),
        tree::Value::Scalar { text, plain: true } => plain_scalar_to_json(text).ok(),
        tree::Value::List(_) | tree::Value::Map(_) => None,
    };
    match &node.value {
        tree::Value::Map(entries) if entries.len() <= FLAT_FIELDS_MAX => {
            let set = entries.iter().filter(|entry| !entry.value.is_null());
            let fields = set.map(|entry| Some((entry.key.clone(), scalar(&entry.value)?)));
            fields.collect::<Option<_>>().map(Value::Object)
        }
        _ => scalar(node),
    }
}

/// Converts an unquoted scalar to JSON.
fn plain_scalar_to_json(text: &str) -> Result<Value, String> {
    let number = || {
        let whole = scalar::parse_integer(text).and_then(|number| {
            let small = i64::try_from(number).ok().map(Number::from);
            small.or_else(|| u64::try_from(number).ok().map(Number::from))
        });
        let number = whole.or_else(|| Number::from_f64(text.replace('_', "").parse().ok()?));
        number.ok_or_else(|| format!("`{}` is not a valid JSON number", excerpt(text)))
    };
    match scalar::resolve_type(text) {
        ScalarType::Null => Ok(Value::Null),
        ScalarType::Text => Ok(Value::from(text)),
        ScalarType::Number => number().map(Value::Number),
        ScalarType::Boolean | ScalarType::OldBoolean => match scalar::parse_boolean(text) {
            Some(Boolean::Yaml12(value)) => Ok(Value::Bool(value)),
            _ => Err(format!(
                "`{text}` is a string in YAML 1.2 and a boolean in YAML 1.1: write \"{text}\" with quotes, or true or false"
            )),
        },
    }
}
