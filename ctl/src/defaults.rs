//! Shows the defaults of Jobs and CronJobs that kubectl shows and the cluster does not store.

use model::{Kind, client_view, object, write};
use proto::v1::Object;
use serde_json::Value;

/// Returns the JSON of a built-in object with its effective values.
pub(crate) fn effective_json(object: &Object) -> Value {
    let mut json = write::json(object);
    // A manifest that `ctl create` prints has no uid, and stays minimal.
    if matches!(object::try_kind(object), Some(Kind::Job | Kind::CronJob))
        && !object::meta(object).uid.is_empty()
        && let Some(Value::Object(spec)) = json.get_mut("spec")
        && let Value::Object(view) = client_view::to_json(object)["spec"].take()
    {
        // The generated selector is omitted, so that the output can create another Job.
        for (name, value) in view.into_iter().filter(|(_, value)| !value.is_object()) {
            spec.entry(name).or_insert(value);
        }
    }
    json
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// One object of every kind.
    const EXAMPLES: &str = include_str!("../../tests/clients/kinds.yaml");

    /// The path suffixes of the values that only `ctl` shows. docs/reference/defaults.md describes both lists.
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
        "/dnsPolicy",
        "/schedulerName",
        "/terminationMessagePolicy",
        "Pod/spec/enableServiceLinks",
        "Pod/spec/preemptionPolicy",
        "Pod/spec/priority",
        "Pod/spec/serviceAccount",
        "/controller-uid",
        "/job-name",
        "/whenDeleted",
        "/whenScaled",
        "/rollingUpdate/partition",
        "ControllerRevision/data/size",
        "EndpointSlice/ports/0/name",
        "Namespace/spec/finalizers/0",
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
            Value::Null => BTreeSet::new(),
            scalar => [(path.to_owned(), scalar.to_string())].into(),
        }
    }

    #[test]
    fn every_kind_shows_the_values_of_kubectl_except_for_the_documented_ones() {
        let mut differences = Vec::new();
        for manifest in model::read::manifests("kinds.yaml", EXAMPLES.as_bytes()).unwrap() {
            let mut stored = manifest.object;
            object::meta_mut(&mut stored).uid = "u1".to_owned();
            client_view::apply_defaults(&mut stored);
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
