//! Finds the value that a validation error is about, which Kubernetes repeats in its message.

use serde_json::Value;

/// A longer value is left out of a message.
const BYTES_MAX: usize = 256;

/// Returns the scalar at a path such as `spec.ports[0].name` as JSON. An entry of a map has no value here, because the error may be about
/// its key, and because the values of a Secret are in maps.
pub fn rejected_value(document: &Value, path: &str) -> Option<String> {
    let mut value = document;
    for segment in path.split('.') {
        let mut parts = segment.split('[');
        value = value.get(parts.next()?)?;
        for index in parts {
            value = value.get(index.strip_suffix(']')?.parse::<usize>().ok()?)?;
        }
    }
    let is_scalar = matches!(value, Value::Bool(_) | Value::Number(_) | Value::String(_));
    is_scalar
        .then(|| value.to_string())
        .filter(|text| text.len() <= BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_short_scalars_outside_maps_are_found() {
        let document =
            json!({ "ports": [{ "name": "a" }], "data": { "0": "secret" }, "long": "x".repeat(BYTES_MAX) });
        assert_eq!(rejected_value(&document, "ports[0].name").unwrap(), "\"a\"");
        for path in ["", "ports", "ports[0]", "ports[1].name", "data[0]", "long"] {
            assert_eq!(rejected_value(&document, path), None, "{path}");
        }
    }
}
