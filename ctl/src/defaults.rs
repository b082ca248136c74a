//! Shows the defaults that kubectl shows and the cluster does not store.

use model::{Kind, client_view, object, write};
use proto::v1::Object;
use serde_json::Value;

/// The messages that have no defaults. Kubernetes generates a Job's selector and labels; without them the output can create another Job.
const WITHOUT_DEFAULTS: [&str; 4] = ["data", "metadata", "selector", "status"];

/// Returns the JSON of a built-in object with its effective values.
pub(crate) fn effective_json(object: &Object) -> Value {
    let mut json = write::json(object);
    // A manifest that `ctl create` prints has no uid, and stays minimal.
    if !object::try_kind(object).is_none_or(Kind::is_custom) && !object::meta(object).uid.is_empty() {
        // An alias such as `clusterIPs` would restore the field that a script removes from the output.
        add_missing(&mut json, client_view::to_json_without_aliases(object));
    }
    json
}

/// Adds the values of `view` that `json` lacks, except empty ones.
fn add_missing(json: &mut Value, view: Value) {
    match (json, view) {
        (Value::Object(fields), Value::Object(view)) => {
            for (name, value) in view {
                if value.is_object() && WITHOUT_DEFAULTS.contains(&name.as_str()) {
                    continue;
                }
                match fields.get_mut(&name) {
                    Some(field) => add_missing(field, value),
                    None if is_empty(&value) => {}
                    None => drop(fields.insert(name, value)),
                }
            }
        }
        (Value::Array(items), Value::Array(view)) if items.len() == view.len() => {
            for (item, value) in items.iter_mut().zip(view) {
                add_missing(item, value);
            }
        }
        _ => {}
    }
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_empty),
        Value::Bool(_) | Value::Number(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// One object of every kind.
    const EXAMPLES: &str = include_str!("../../tests/clients/kinds.yaml");

    /// The path suffixes of the values that only `ctl` shows. docs/reference/kubernetes-api-differences.md describes both lists.
    const ONLY_CTL: &[&str] = &[
        "/hostUsers",
        "/allowPrivilegeEscalation",
        "/procMount",
        "/seccompProfile/type",
        "/jobTemplate/spec/backoffLimit",
        "/jobTemplate/spec/completions",
        "/jobTemplate/spec/parallelism",
        "ControllerRevision/data/raw/size",
    ];
    const ONLY_KUBECTL: &[&str] = &[
        "Pod/spec/serviceAccount",
        "Service/spec/clusterIPs/0",
        "/controller-uid",
        "/job-name",
        "ControllerRevision/data/size",
    ];

    /// Returns the path and the text of each scalar outside a status.
    fn scalars(path: &str, value: &Value) -> BTreeSet<(String, String)> {
        match value {
            Value::Object(fields) => {
                let content = fields.iter().filter(|(name, _)| *name != "status");
                content
                    .flat_map(|(name, value)| scalars(&format!("{path}/{name}"), value))
                    .collect()
            }
            Value::Array(items) => items
                .iter()
                .enumerate()
                .flat_map(|(index, item)| scalars(&format!("{path}/{index}"), item))
                .collect(),
            empty if is_empty(empty) => BTreeSet::new(),
            scalar => [(path.to_owned(), scalar.to_string())].into(),
        }
    }

    fn parse(text: &str) -> Vec<Object> {
        let manifests = model::read::manifests("test", text.as_bytes()).unwrap();
        let stored = manifests.into_iter().map(|manifest| {
            let mut stored = manifest.object;
            object::meta_mut(&mut stored).uid = "u1".to_owned();
            client_view::accept(&mut stored, None);
            client_view::add_empty_fields(&mut stored, &manifest.empty);
            client_view::apply_defaults(&mut stored);
            stored
        });
        stored.collect()
    }

    fn examples() -> Vec<Object> {
        let allocated = "{apiVersion: v1, kind: Service, metadata: {name: a}, spec: {clusterIP: 10.96.0.9, ports: [{port: 80}]}}";
        [parse(EXAMPLES), parse(allocated)].concat()
    }

    /// Applying the output therefore changes no template and restarts no pod.
    #[test]
    fn shown_defaults_do_not_change_a_pod_spec() {
        let pod_specs = |object: &Object| {
            let json = write::json(object);
            match object::kind(object) {
                Kind::Pod => vec![json["spec"].clone()],
                _ => vec![
                    json["spec"]["template"].clone(),
                    json["spec"]["jobTemplate"].clone(),
                ],
            }
        };
        for stored in examples() {
            let exported = parse(&effective_json(&stored).to_string());
            assert_eq!(pod_specs(&exported[0]), pod_specs(&stored));
        }
    }

    #[test]
    fn every_kind_shows_the_values_of_kubectl_except_for_the_documented_ones() {
        let mut differences = Vec::new();
        for stored in examples() {
            let [ctl, kubectl] = [effective_json(&stored), client_view::to_json(&stored)]
                .map(|json| scalars(object::kind(&stored).as_str(), &json));
            for (one, other, known) in [(&ctl, &kubectl, ONLY_CTL), (&kubectl, &ctl, ONLY_KUBECTL)] {
                let unknown = one
                    .difference(other)
                    .filter(|(path, _)| !known.iter().any(|suffix| path.ends_with(suffix)));
                differences.extend(unknown.cloned());
            }
        }
        assert_eq!(differences, []);
    }
}
