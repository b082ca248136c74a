//! Defaulting, validation and table cells shared by the kinds that create pods from a template.

use proto::v1::int_or_string::Value;
use proto::v1::{Container, IntOrString, LabelSelector, PodTemplateSpec};

use crate::rules::{Cell, wide_cell};
use crate::selector::Labels;
use crate::text::excerpt;
use crate::validate::{Errors, pod, validate_labels};
use crate::{default, name};

/// Applies the defaults to a pod template.
pub(crate) fn default_template(template: &mut Option<PodTemplateSpec>) {
    let spec = template.iter_mut().filter_map(|template| template.spec.as_mut());
    spec.for_each(default::default_pod_spec);
}

/// Returns the table cells for a template's containers and images, and for the selector.
pub(crate) fn cells(template: Option<&PodTemplateSpec>, selector: Option<&LabelSelector>) -> [Cell; 3] {
    let containers = template
        .and_then(|template| template.spec.as_ref())
        .map_or(&[][..], |spec| &spec.containers);
    let join = |get: fn(&Container) -> &str| containers.iter().map(get).collect::<Vec<_>>().join(",");
    let labels = selector.into_iter().flat_map(|selector| &selector.match_labels);
    let labels: Vec<String> = labels.map(|(key, value)| format!("{key}={value}")).collect();
    [
        wide_cell("CONTAINERS", join(|container| &container.name)),
        wide_cell("IMAGES", join(|container| &container.image)),
        wide_cell("SELECTOR", labels.join(",")),
    ]
}

/// Validates `spec.replicas`.
pub(crate) fn validate_replicas(errors: &mut Errors, replicas: Option<i32>) {
    if let Some(count) = replicas {
        errors.range("spec.replicas".to_owned(), count, 0, i32::MAX);
    }
}

/// Validates the template of a workload whose pods run indefinitely.
pub(crate) fn validate_template(errors: &mut Errors, template: Option<&PodTemplateSpec>) {
    let Some(template) = template else {
        return errors.missing("spec.template");
    };
    pod::validate_template(errors, "spec.template", template);
    if let Some(spec) = &template.spec
        && spec.active_deadline_seconds.is_some()
    {
        errors.add_forbidden(
            "spec.template.spec.activeDeadlineSeconds",
            "is for pods and Jobs: these pods are replaced whenever they terminate",
        );
    }
    if let Some(spec) = &template.spec
        && matches!(spec.restart_policy.as_str(), "OnFailure" | "Never")
    {
        let message = format!(
            "must be Always here: terminated containers are restarted, is {}",
            spec.restart_policy
        );
        errors.add("spec.template.spec.restartPolicy", message);
    }
}

/// Validates the requirements of a label selector.
pub(crate) fn validate_label_selector(errors: &mut Errors, path: &str, selector: &LabelSelector) {
    validate_labels(errors, &format!("{path}.matchLabels"), &selector.match_labels);
    for (index, expression) in selector.match_expressions.iter().enumerate() {
        let path = format!("{path}.matchExpressions[{index}]");
        if errors.required(format!("{path}.key"), &expression.key) {
            errors.check(format!("{path}.key"), name::validate_label_key(&expression.key));
        }
        errors.required(format!("{path}.operator"), &expression.operator);
        match (expression.operator.as_str(), expression.values.is_empty()) {
            ("In" | "NotIn", true) => {
                errors.add_required(format!("{path}.values"), "is required with In and NotIn")
            }
            ("Exists" | "DoesNotExist", false) => {
                errors.add(
                    format!("{path}.values"),
                    "must be empty with Exists and DoesNotExist",
                );
            }
            _ => {}
        }
        for (index, value) in expression.values.iter().enumerate() {
            errors.check(
                format!("{path}.values[{index}]"),
                name::validate_label_value(value),
            );
        }
    }
}

/// Validates `spec.selector`, which must match the template's labels.
pub(crate) fn validate_selector(
    errors: &mut Errors,
    selector: Option<&LabelSelector>,
    template: Option<&PodTemplateSpec>,
) {
    let path = "spec.selector";
    let Some(selector) = selector else {
        return errors.missing(path);
    };
    let before = errors.list.len();
    if selector.match_labels.is_empty() && selector.match_expressions.is_empty() {
        errors.add(path, "must not be empty: it would select every pod");
    }
    validate_label_selector(errors, path, selector);
    if errors.list.len() > before {
        return; // an invalid selector matches nothing; avoid a second error
    }
    let (Ok(labels), Some(template)) = (Labels::from_selector(selector), template) else {
        return;
    };
    let own = template
        .metadata
        .as_ref()
        .map(|meta| meta.labels.clone())
        .unwrap_or_default();
    if !labels.matches(&own) {
        errors.add(
            "spec.template.metadata.labels",
            format!("do not match the selector `{labels}`"),
        );
    }
}

/// Validates a count or percentage and returns its numeric value.
pub(crate) fn validate_int_or_percent(
    errors: &mut Errors,
    path: String,
    share: Option<&IntOrString>,
    at_most_all: bool,
) -> Option<i32> {
    match share?.value.as_ref()? {
        Value::Number(count) => {
            errors.range(path, *count, 0, i32::MAX);
            Some(*count)
        }
        Value::Text(text) => {
            let digits = text
                .strip_suffix('%')
                .filter(|digits| digits.bytes().all(|byte| byte.is_ascii_digit()));
            match digits.and_then(|digits| digits.parse::<i32>().ok()) {
                Some(percent) if at_most_all && percent > 100 => {
                    errors.add(path, format!("must not be more than 100%, is {percent}%"));
                    None
                }
                Some(percent) => Some(percent),
                None => {
                    let text = excerpt(text);
                    errors.add(
                        path,
                        format!("must be a number or a percentage such as 25%, is `{text}`"),
                    );
                    None
                }
            }
        }
    }
}
