//! Evaluates ValidatingAdmissionPolicies (Kubernetes, plugin/policy/validating/dispatcher.go and validator.go).

use std::collections::BTreeMap;

use cel::Value;
use serde_json::{Value as Json, json};

use super::evaluation::{Activation, Evaluator, Failure, Inputs, POLICY_STEPS_MAX};
use super::policy::{CompiledValidation, Programs};
use super::selection::{Selection, select};
use super::{Cluster, Denial, Policies};
use crate::admission::Attributes;

/// Maximum length of a `messageExpression` result, as in Kubernetes. `message` replaces a longer result.
const MESSAGE_BYTES_MAX: usize = 5 << 10;
/// An audit annotation is truncated to this length, as in Kubernetes.
const ANNOTATION_BYTES_MAX: usize = 10 << 10;
/// Maximum number of warnings, and of audited failures, for one object. Later ones are dropped, as in Kubernetes.
const REPORTS_MAX: usize = 50;
/// The audit annotation that lists the failures of bindings with the action Audit.
const FAILURE_ANNOTATION: &str = "validation.policy.admission.k8s.io/validation_failure";
/// The values of a validation's `reason` with their status codes. The first is the default.
const REASONS: [(&str, u16); 4] = [
    ("Invalid", 422),
    ("Forbidden", 403),
    ("Unauthorized", 401),
    ("RequestEntityTooLarge", 413),
];

/// The result of all validating policies for one request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// The first denial.
    pub denial: Option<Denial>,
    /// The warnings for the client.
    pub warnings: Vec<String>,
    /// The annotations for the audit log.
    pub audit_annotations: BTreeMap<String, String>,
}

impl Policies {
    /// Evaluates the validating policies that match a request.
    pub fn validate(&self, cluster: &dyn Cluster, request: &Attributes) -> Verdict {
        let mut evaluator = Evaluator::new(cluster);
        let mut report = Report {
            request,
            verdict: Verdict::default(),
            audited: Vec::new(),
            annotations: BTreeMap::new(),
        };
        let mut inputs_by_version = BTreeMap::new();
        for selection in select(&self.validating, cluster, request) {
            let result = selection.params(cluster, request).and_then(|all_params| {
                for params in &all_params {
                    let inputs = inputs_by_version.entry(selection.version.clone());
                    let inputs = inputs.or_insert_with(|| evaluator.inputs(request, &selection.version));
                    let inputs = inputs.as_ref().map_err(String::clone)?;
                    if let Err(message) =
                        evaluate_policy(&mut evaluator, &selection, inputs, params, &mut report)
                    {
                        report.add_error(&selection, 0, &message);
                    }
                }
                Ok(())
            });
            // As in Kubernetes, a configuration error denies the request regardless of the binding's actions.
            if let Err(message) = result {
                report.deny_unless_ignored(&selection, &message);
            }
        }
        report.finish()
    }
}

/// Evaluates a policy with one parameter object. Returns an error that affects the whole policy.
fn evaluate_policy(
    evaluator: &mut Evaluator<'_>,
    selection: &Selection<'_>,
    inputs: &Inputs,
    params: &Json,
    report: &mut Report<'_>,
) -> Result<(), String> {
    let programs: &Programs = selection.policy.programs();
    let params = evaluator.load(params)?;
    if !evaluator.match_conditions(&programs.conditions, inputs, &params)? {
        return Ok(());
    }
    let mut activation = Activation::new(inputs, &params, &programs.variables);
    evaluator.start_budget(POLICY_STEPS_MAX);
    for (index, validation) in programs.validations.iter().enumerate() {
        match evaluator.evaluate_bool(&validation.condition, &mut activation) {
            Ok(true) => {}
            Ok(false) => {
                let message = evaluate_message(evaluator, validation, &mut activation);
                report.add_failure(selection, index, &message, &validation.reason);
            }
            Err(Failure::Expression(message)) => report.add_error(selection, index, &message),
            Err(budget @ Failure::Budget) => return Err(budget.into()),
        }
    }
    evaluator.start_budget(POLICY_STEPS_MAX);
    for (key, program) in &programs.annotations {
        match evaluator.evaluate(program, &mut activation) {
            Ok(Value::Text(text)) => report.annotate(selection, key, text.trim()),
            Ok(Value::Null) => {}
            Ok(other) => {
                let (source, found) = (&program.source, other.type_of().name());
                let message =
                    format!("valueExpression '{source}' must return a string or null, but returned {found}");
                report.deny_unless_ignored(selection, &message);
            }
            Err(Failure::Expression(message)) => report.deny_unless_ignored(selection, &message),
            Err(budget @ Failure::Budget) => return Err(budget.into()),
        }
    }
    Ok(())
}

/// Returns the result of `messageExpression` if it is one line within the length limit, or else the fixed message.
fn evaluate_message(
    evaluator: &mut Evaluator<'_>,
    validation: &CompiledValidation,
    activation: &mut Activation<'_>,
) -> String {
    if let Some(program) = &validation.message_expression
        && let Ok(Value::Text(text)) = evaluator.evaluate(program, activation)
        && (1..=MESSAGE_BYTES_MAX).contains(&text.trim().len())
        && !text.trim().contains(['\n', '\r'])
    {
        return text.trim().to_owned();
    }
    validation.message.clone()
}

/// Collects the results of all policies.
struct Report<'a> {
    request: &'a Attributes,
    verdict: Verdict,
    /// The value of [`FAILURE_ANNOTATION`].
    audited: Vec<Json>,
    /// The distinct values of each audit annotation.
    annotations: BTreeMap<String, Vec<String>>,
}

impl Report<'_> {
    /// Records an evaluation error, which counts as a failed validation unless the policy ignores failures.
    fn add_error(&mut self, selection: &Selection<'_>, index: usize, message: &str) {
        if !selection.policy.ignores_failure {
            self.add_failure(selection, index, message, "");
        }
    }

    /// Executes the binding's actions for a failed validation.
    fn add_failure(&mut self, selection: &Selection<'_>, index: usize, message: &str, reason: &str) {
        let (policy, binding) = (selection.policy.name(), selection.binding);
        let has_action = |name: &str| binding.actions.iter().any(|action| action == name);
        if has_action("Deny") {
            self.deny(selection, message, reason);
        }
        if has_action("Warn") && self.verdict.warnings.len() < REPORTS_MAX {
            self.verdict.warnings.push(format!(
                "Validation failed for ValidatingAdmissionPolicy '{policy}' with binding '{}': {message}",
                binding.name
            ));
        }
        if has_action("Audit") && self.audited.len() < REPORTS_MAX {
            self.audited.push(json!({
                "message": message, "policy": policy, "binding": binding.name, "expressionIndex": index,
                "validationActions": binding.actions,
            }));
        }
    }

    fn deny_unless_ignored(&mut self, selection: &Selection<'_>, message: &str) {
        if !selection.policy.ignores_failure {
            self.deny(selection, message, "");
        }
    }

    fn deny(&mut self, selection: &Selection<'_>, message: &str, reason: &str) {
        let (reason, code) = REASONS
            .into_iter()
            .find(|(name, _)| *name == reason)
            .unwrap_or(REASONS[0]);
        self.verdict.denial.get_or_insert_with(|| Denial {
            message: format!(
                "{} is forbidden: ValidatingAdmissionPolicy '{}' with binding '{}' denied request: {message}",
                describe_target(self.request),
                selection.policy.name(),
                selection.binding.name,
            ),
            reason,
            code,
        });
    }

    fn annotate(&mut self, selection: &Selection<'_>, key: &str, value: &str) {
        if value.is_empty() {
            return;
        }
        let value = &value[..value.floor_char_boundary(ANNOTATION_BYTES_MAX)];
        let values = self
            .annotations
            .entry(format!("{}/{key}", selection.policy.name()));
        let values = values.or_default();
        if values.len() < REPORTS_MAX && values.iter().all(|known| known != value) {
            values.push(value.to_owned());
        }
    }

    fn finish(mut self) -> Verdict {
        let annotations = &mut self.verdict.audit_annotations;
        annotations.extend(
            self.annotations
                .into_iter()
                .map(|(key, values)| (key, values.join(", "))),
        );
        if !self.audited.is_empty() {
            annotations.insert(
                FAILURE_ANNOTATION.to_owned(),
                Json::Array(self.audited).to_string(),
            );
        }
        self.verdict
    }
}

/// Names the target of a request, such as `deployments.apps "web"` (Kubernetes, `admission.NewForbidden`).
fn describe_target(request: &Attributes) -> String {
    let name = match request.name.as_str() {
        "" => request.object["metadata"]["generateName"]
            .as_str()
            .unwrap_or("Unknown"),
        name => name,
    };
    match request.resource.group.as_str() {
        "" => format!("{} \"{name}\"", request.resource.resource),
        group => format!("{}.{group} \"{name}\"", request.resource.resource),
    }
}
