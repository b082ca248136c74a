//! Finds the differences between two responses. It accepts none of them: `rules` decides that.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

/// The text of a value that one response lacks. A `null` counts as absent, as it does in Kubernetes' clients.
const ABSENT: &str = "absent";
/// The fields that identify a list item, in the order in which they are tried.
const ITEM_KEYS: [&str; 7] = [
    "/name",
    "/metadata/name",
    "/resource",
    "/subresource",
    "/version",
    "/mountPath",
    "/type",
];

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Difference {
    /// A path such as `.body.spec.containers[main].image`.
    pub(super) path: String,
    /// The value as JSON, or [`ABSENT`].
    pub(super) bulkhead: String,
    pub(super) kubernetes: String,
}

impl Difference {
    pub(super) fn replace(&mut self, from: &str, to: &str) {
        for text in [&mut self.path, &mut self.bulkhead, &mut self.kubernetes] {
            *text = text.replace(from, to);
        }
    }
}

/// If only one of the requests failed, or they failed with different codes, the only difference has the path `.code`.
pub(super) fn responses(ours: &Value, theirs: &Value) -> Vec<Difference> {
    if ours["code"] != theirs["code"] {
        let describe = |response: &Value| {
            let message = response["body"]["message"].as_str().unwrap_or_default();
            format!("{} {message}", response["code"])
        };
        return vec![Difference {
            path: ".code".to_owned(),
            bulkhead: describe(ours),
            kubernetes: describe(theirs),
        }];
    }
    let (mut ours, mut theirs) = (ours.clone(), theirs.clone());
    let mut differences = Vec::new();
    if theirs["body"]["kind"] == "Status" {
        let [our_causes, their_causes] = [&mut ours, &mut theirs].map(take_causes);
        causes(&our_causes, &their_causes, &mut differences);
    }
    differences.extend(objects(&ours, &theirs));
    differences
}

pub(super) fn objects(ours: &Value, theirs: &Value) -> Vec<Difference> {
    let mut differences = Vec::new();
    let (ours, theirs) = (canonical(ours), canonical(theirs));
    walk(&mut String::new(), &ours, &theirs, &mut differences);
    differences
}

fn text(value: &Value) -> String {
    match value {
        Value::Null => ABSENT.to_owned(),
        value => value.to_string(),
    }
}

fn difference(path: &str, ours: &Value, theirs: &Value) -> Difference {
    Difference {
        path: path.to_owned(),
        bulkhead: text(ours),
        kubernetes: text(theirs),
    }
}

fn walk(path: &mut String, ours: &Value, theirs: &Value, found: &mut Vec<Difference>) {
    if ours == theirs {
        return;
    }
    let mut children: Vec<(String, &Value, &Value)> = Vec::new();
    match (ours, theirs) {
        (Value::Object(own), Value::Object(other)) => {
            let names: BTreeSet<&String> = own.keys().chain(other.keys()).collect();
            let names = names.into_iter();
            children.extend(names.map(|name| (format!(".{name}"), &ours[name], &theirs[name])));
        }
        (Value::Array(own), Value::Array(other)) => match (item_keys(own), item_keys(other)) {
            (Some(own_keys), Some(other_keys)) if !has_generated_names(own, &own_keys, &other_keys) => {
                let shared = |keys: &[&str], with: &[&str]| {
                    json!(Vec::from_iter(keys.iter().filter(|key| with.contains(*key))))
                };
                let orders = (shared(&own_keys, &other_keys), shared(&other_keys, &own_keys));
                if orders.0 != orders.1 {
                    found.push(difference(&format!("{path}[order]"), &orders.0, &orders.1));
                }
                let index =
                    |keys: &[&str], key: &str| keys.iter().position(|own| *own == key).unwrap_or(usize::MAX);
                for key in BTreeSet::from_iter(own_keys.iter().chain(&other_keys)) {
                    let items = (&ours[index(&own_keys, key)], &theirs[index(&other_keys, key)]);
                    children.push((format!("[{key}]"), items.0, items.1));
                }
            }
            _ if own.iter().chain(other).all(Value::is_object) => {
                let indexes = 0..own.len().max(other.len());
                children.extend(indexes.map(|index| (format!("[{index}]"), &ours[index], &theirs[index])));
            }
            _ => found.push(difference(path, ours, theirs)),
        },
        _ => found.push(difference(path, ours, theirs)),
    }
    let length = path.len();
    for (step, ours, theirs) in children {
        path.push_str(&step);
        walk(path, ours, theirs, found);
        path.truncate(length);
    }
}

/// Returns the identity of each item, if one of [`ITEM_KEYS`] is unique.
fn item_keys(items: &[Value]) -> Option<Vec<&str>> {
    // Watch events are a sequence, although their types may be unique.
    if items.iter().any(|item| item.get("object").is_some()) {
        return None;
    }
    ITEM_KEYS.iter().find_map(|pointer| {
        let keys = items.iter().map(|item| item.pointer(pointer)?.as_str());
        let keys: Vec<&str> = keys.collect::<Option<_>>()?;
        (BTreeSet::from_iter(&keys).len() == keys.len()).then_some(keys)
    })
}

fn has_generated_names(items: &[Value], own_keys: &[&str], other_keys: &[&str]) -> bool {
    let is_generated = |item: &Value| item["metadata"]["generateName"].is_string();
    own_keys.len() == other_keys.len() && items.iter().any(is_generated)
}

/// Converts lists whose order has no meaning to maps, and names the cells of a table after their columns.
fn canonical(value: &Value) -> Value {
    let fields = match value {
        Value::Object(fields) => fields,
        Value::Array(items) => return items.iter().map(canonical).collect(),
        scalar => return scalar.clone(),
    };
    let mut result = Map::new();
    for (name, value) in fields {
        let converted = match (name.as_str(), value) {
            // kube-apiserver sorts the entries by their time, in seconds.
            ("managedFields", Value::Array(entries)) => entries
                .iter()
                .map(|entry| (manager(entry), entry.clone()))
                .collect(),
            ("rows", Value::Array(rows)) => rows
                .iter()
                .map(|row| named_cells(row, &fields["columnDefinitions"]))
                .collect(),
            (_, value) => canonical(value),
        };
        result.insert(name.clone(), converted);
    }
    // An object without any manager lacks the field, and its entries are still compared one by one.
    if result.contains_key("creationTimestamp") && result.contains_key("name") {
        result.entry("managedFields").or_insert(json!({}));
    }
    Value::Object(result)
}

/// Returns the identity of a `managedFields` entry.
fn manager(entry: &Value) -> String {
    let part = |name: &str| entry[name].as_str().unwrap_or_default();
    let version = if part("operation") == "Update" {
        part("apiVersion")
    } else {
        ""
    };
    format!(
        "({},{},{},{version})",
        part("manager"),
        part("operation"),
        part("subresource")
    )
}

fn named_cells(row: &Value, columns: &Value) -> Value {
    let cells = row["cells"].as_array().into_iter().flatten().enumerate();
    let name = |index: usize| {
        columns[index]["name"]
            .as_str()
            .map_or(index.to_string(), str::to_owned)
    };
    let mut row = canonical(row);
    row["cells"] = cells
        .map(|(index, cell)| (name(index), cell.clone()))
        .collect::<Value>();
    row
}

fn take_causes(response: &mut Value) -> Vec<Value> {
    let details = response
        .pointer_mut("/body/details")
        .and_then(Value::as_object_mut);
    match details.and_then(|details| details.remove("causes")) {
        Some(Value::Array(causes)) => causes,
        _ => Vec::new(),
    }
}

/// Pairs the causes of two errors by their fields. The paths of the differences are:
///
/// - `.causes[FIELD].reason`, `.phrase` or `.message`, for a pair;
/// - `.causes.inner`, for a pair in which Bulkhead's field is inside the field of Kubernetes;
/// - `.causes.further`, for a cause without a partner beside a pair;
/// - `.causes`, if there is no pair.
fn causes(ours: &[Value], theirs: &[Value], found: &mut Vec<Difference>) {
    let field = |cause: &Value| cause["field"].as_str().unwrap_or_default().to_owned();
    let is_inside = |inner: &str, outer: &str| {
        inner
            .strip_prefix(outer)
            .is_some_and(|rest| rest.starts_with(['.', '[']))
    };
    let mut unpaired = Vec::from_iter(theirs);
    let (mut further, mut has_pair) = (Vec::new(), false);
    for own in ours {
        let position = |matches: &dyn Fn(&Value) -> bool| unpaired.iter().position(|other| matches(other));
        let partner = position(&|other| other == own)
            .or_else(|| position(&|other| field(other) == field(own) && other["reason"] == own["reason"]))
            .or_else(|| position(&|other| field(other) == field(own)))
            .or_else(|| position(&|other| is_inside(&field(own), &field(other))));
        let Some(other) = partner.map(|index| unpaired.remove(index)) else {
            further.push(difference(".causes.further", own, &Value::Null));
            continue;
        };
        has_pair = true;
        if field(own) != field(other) {
            found.push(difference(".causes.inner", &own["field"], &other["field"]));
        }
        // The message of a cause begins with a phrase for its reason.
        let phrase = |cause: &Value| {
            cause["message"]
                .as_str()
                .and_then(|text| text.split(':').next())
                .map(str::to_owned)
        };
        let path = format!(".causes[{}]", field(other));
        if own["reason"] != other["reason"] {
            found.push(difference(&format!("{path}.reason"), own, other));
        } else if phrase(own) != phrase(other) {
            found.push(difference(
                &format!("{path}.phrase"),
                &own["message"],
                &other["message"],
            ));
        } else if own["message"] != other["message"] {
            found.push(difference(
                &format!("{path}.message"),
                &own["message"],
                &other["message"],
            ));
        }
    }
    further.extend(
        unpaired
            .iter()
            .map(|other| difference(".causes.further", &Value::Null, other)),
    );
    if has_pair {
        found.extend(further);
    } else if !further.is_empty() {
        found.push(difference(".causes", &json!(ours), &json!(theirs)));
    }
}

#[test]
fn comparison_reports_values_presence_order_and_causes() {
    let paths = |ours: Value, theirs: Value| {
        let [ours, theirs] = [ours, theirs].map(|body| json!({ "code": 200, "body": body }));
        Vec::from_iter(responses(&ours, &theirs).into_iter().map(|found| found.path))
    };
    assert!(paths(json!({ "a": null }), json!({})).is_empty());
    assert_eq!(
        paths(json!({ "a": {}, "b": 0 }), json!({ "c": false })),
        [".body.a", ".body.b", ".body.c"]
    );
    let (a, b) = (json!({ "name": "a" }), json!({ "name": "b" }));
    assert_eq!(paths(json!([a, b]), json!([b, a])), [".body[order]"]);
    assert_eq!(paths(json!([a, b]), json!([b])), [".body[a]"]);
    let status = |field: &str, reason: &str| json!({ "kind": "Status", "details": { "causes": [{ "field": field, "reason": reason }] } });
    assert_eq!(paths(status("a", "X"), status("a", "Y")), [".causes[a].reason"]);
    assert_eq!(paths(status("a[b]", "X"), status("a", "X")), [".causes.inner"]);
    assert_eq!(paths(status("ab", "X"), status("a", "X")), [".causes"]);
}
