//! The `Scale` object that webhooks and policies receive for the `scale` subresource.

use proto::v1::{LabelSelector, LabelSelectorRequirement};
use serde_json::{Value, json};

use super::object_type::ObjectType;
use super::{Attributes, GroupVersionKind};
use crate::InvalidValue;
use crate::selector::Labels;

/// The name of the subresource.
pub const SUBRESOURCE: &str = "scale";
const API_VERSION: &str = "autoscaling/v1";

/// The places of the replica counts in an object, as JSON pointers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScalePaths {
    /// The desired number of replicas.
    pub spec: String,
    status: String,
    selector: String,
}

impl ScalePaths {
    /// Returns `None` for a custom resource without the subresource.
    pub fn for_type(object_type: &ObjectType) -> Option<Self> {
        let [spec, status, selector] = match object_type.custom_version() {
            None => [".spec.replicas", ".status.replicas", ".spec.selector"],
            Some(version) => {
                let scale = version.scale()?;
                [
                    &scale.spec_replicas_path,
                    &scale.status_replicas_path,
                    &scale.label_selector_path,
                ]
                .map(String::as_str)
            }
        }
        .map(|path| path.replace('.', "/"));
        Some(Self {
            spec,
            status,
            selector,
        })
    }

    /// Turns the attributes of an update of `live` into those of an update of its `scale` subresource.
    pub fn describe_request(&self, request: &mut Attributes, live: &Value, replicas: i64) {
        let count = |pointer: &str| live.pointer(pointer).and_then(Value::as_i64).unwrap_or_default();
        let meta = &live["metadata"];
        let mut scale = json!({
            "kind": "Scale", "apiVersion": API_VERSION, "metadata": {},
            "spec": { "replicas": count(&self.spec) }, "status": { "replicas": count(&self.status) },
        });
        for name in ["name", "namespace", "uid", "resourceVersion", "creationTimestamp"] {
            if let Some(value) = meta.get(name) {
                scale["metadata"][name] = value.clone();
            }
        }
        let selector = live.pointer(&self.selector).filter(|_| !self.selector.is_empty());
        if let Some(selector) = selector.and_then(format_selector) {
            scale["status"]["selector"] = selector.into();
        }
        request.old_object = scale.clone();
        scale["spec"]["replicas"] = replicas.into();
        request.object = scale;
        request.kind = GroupVersionKind::new(API_VERSION, "Scale");
        SUBRESOURCE.clone_into(&mut request.subresource);
    }
}

/// Returns the replica count of a possibly mutated `Scale`.
pub fn replicas(scale: &Value) -> Result<i32, InvalidValue> {
    let count = match &scale["spec"]["replicas"] {
        Value::Null => Some(0),
        value => value.as_i64().and_then(|count| i32::try_from(count).ok()),
    };
    let count = count.filter(|count| *count >= 0);
    count.ok_or_else(|| "spec.replicas must be a non-negative integer".into())
}

/// Formats a selector that is a string already, a label selector, or a plain map of labels.
fn format_selector(selector: &Value) -> Option<String> {
    if let Some(text) = selector.as_str() {
        return Some(text.to_owned());
    }
    let text = |value: &Value| value.as_str().map(str::to_owned);
    let labels = selector
        .get("matchLabels")
        .unwrap_or(selector)
        .as_object()?
        .iter();
    let expressions = selector["matchExpressions"].as_array().into_iter().flatten();
    let expressions = expressions.map(|it| LabelSelectorRequirement {
        key: text(&it["key"]).unwrap_or_default(),
        operator: text(&it["operator"]).unwrap_or_default(),
        values: it["values"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(text)
            .collect(),
    });
    let selector = LabelSelector {
        match_labels: labels
            .filter_map(|(key, value)| Some((key.clone(), text(value)?)))
            .collect(),
        match_expressions: expressions.collect(),
    };
    Some(Labels::from_selector(&selector).ok()?.to_string())
}
