//! Converts schemaless YAML values, such as an OpenAPI schema in a manifest, to JSON as Kubernetes' parser does.

use serde_json::{Map, Number, Value};

use super::scalar::{self, Boolean, Plain};
use super::tree::{self, Node};
use super::walk::Walk;
use crate::text::shown;

impl Walk<'_> {
    /// Converts a node to JSON. Returns `None` after reporting an error.
    pub(super) fn anything(&mut self, node: &Node) -> Option<Value> {
        if !self.count(node.at) {
            return None;
        }
        match &node.value {
            tree::Value::Scalar { text, plain: false } => Some(Value::from(text.as_str())),
            tree::Value::Scalar { text, plain: true } => match plain(text) {
                Ok(value) => Some(value),
                Err(message) => {
                    self.refuse(node.at, message);
                    None
                }
            },
            tree::Value::List(items) => {
                let mut values = Vec::with_capacity(items.len());
                for (index, item) in items.iter().enumerate() {
                    let length = self.enter(&format!("[{index}]"), item.at);
                    values.extend(self.anything(item));
                    self.leave(length);
                }
                Some(Value::Array(values))
            }
            tree::Value::Map(entries) => {
                let mut fields = Map::new();
                for entry in entries {
                    let length = self.enter(&entry.key, entry.at);
                    if let Some(value) = self.anything(&entry.value) {
                        fields.insert(entry.key.clone(), value);
                    }
                    self.leave(length);
                }
                Some(Value::Object(fields))
            }
        }
    }
}

/// Converts an unquoted scalar to JSON.
fn plain(text: &str) -> Result<Value, String> {
    let number = || {
        let whole = scalar::integer(text).and_then(|number| {
            let small = i64::try_from(number).ok().map(Number::from);
            small.or_else(|| u64::try_from(number).ok().map(Number::from))
        });
        let number = whole.or_else(|| Number::from_f64(text.replace('_', "").parse().ok()?));
        number.ok_or_else(|| format!("`{}` is not a valid JSON number", shown(text)))
    };
    match scalar::plain(text) {
        Plain::Null => Ok(Value::Null),
        Plain::Text => Ok(Value::from(text)),
        Plain::Number => number().map(Value::Number),
        Plain::Boolean | Plain::OldBoolean => match scalar::boolean(text) {
            Some(Boolean::New(value)) => Ok(Value::Bool(value)),
            _ => Err(format!(
                "`{text}` is a string in YAML 1.2 and a boolean in YAML 1.1: write \"{text}\" with quotes, or true or false"
            )),
        },
    }
}
