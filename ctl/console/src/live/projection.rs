//! Reduces an object to the fields that a page needs.

use serde_json::Value;

/// Keeps only the dotted `paths` of a value. A path continues into each element of a list. `*` keeps everything.
pub(super) fn select(mut value: Value, paths: &[String]) -> Value {
    retain(&mut value, &paths.iter().map(String::as_str).collect::<Vec<_>>());
    value
}

/// The depth of the recursion is at most that of the object, which the API limits.
fn retain(value: &mut Value, paths: &[&str]) {
    if paths.contains(&"*") {
        return;
    }
    match value {
        Value::Array(elements) => elements.iter_mut().for_each(|element| retain(element, paths)),
        Value::Object(fields) => fields.retain(|name, field| {
            let rests = paths
                .iter()
                .filter_map(|path| match path.strip_prefix(name.as_str())? {
                    "" => Some("*"),
                    rest => rest.strip_prefix('.'),
                });
            let rests: Vec<&str> = rests.collect();
            if !rests.is_empty() {
                retain(field, &rests);
            }
            !rests.is_empty()
        }),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn paths_select_fields_through_lists() {
        let pod = json!({ "spec": { "node": 1, "nodeName": "a", "containers": [{ "name": "c", "image": "i" }] }, "status": { "a": 1 } });
        let paths = ["spec.nodeName", "spec.containers.name", "status", "missing.field"].map(str::to_owned);
        let expected =
            json!({ "spec": { "nodeName": "a", "containers": [{ "name": "c" }] }, "status": { "a": 1 } });
        assert_eq!(select(pod.clone(), &paths), expected);
        assert_eq!(select(pod.clone(), &["*".to_owned()]), pod);
    }
}
