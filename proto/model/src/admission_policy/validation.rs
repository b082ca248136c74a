//! Defaults and validation for policies, their bindings and match conditions (Kubernetes, pkg/apis/admissionregistration/validation).

use std::collections::BTreeSet;

use proto::v1::{
    AuditAnnotation, MatchCondition, MatchResources, MutatingAdmissionPolicySpec, Mutation,
    NamedRuleWithOperations, ParamKind, ParamRef, ValidatingAdmissionPolicySpec, Validation, Variable,
};

use super::program::{Purpose, Scope};
use crate::admission::GroupVersionKind;
use crate::admission::matching::{EQUIVALENT, Rule, WILDCARD};
use crate::admission::validation::validate_rule;
use crate::kinds::workload::validate_label_selector;
use crate::text::excerpt;
use crate::validate::{Cause, Errors};
use crate::{default, name};

/// Maximum number of match conditions, as in Kubernetes.
const MATCH_CONDITIONS_MAX: usize = 64;
/// Maximum number of audit annotations, as in Kubernetes.
const AUDIT_ANNOTATIONS_MAX: usize = 20;
/// Maximum length of a `valueExpression`, as in Kubernetes.
const VALUE_EXPRESSION_BYTES_MAX: usize = 5 << 10;
/// Maximum number of variables, of validations and of mutations in a policy. The work to compile and to evaluate a policy grows with the
/// product of its variables and its expressions.
const EXPRESSIONS_MAX: usize = 256;
/// Words that are not identifiers (cel-spec, doc/langdef.md, "Syntax").
const RESERVED_WORDS: &str = "true false null in as break const continue else for function if import let loop package namespace return var void while";

impl<'a> From<&'a NamedRuleWithOperations> for Rule<'a> {
    fn from(rule: &'a NamedRuleWithOperations) -> Self {
        Self {
            operations: &rule.operations,
            api_groups: &rule.api_groups,
            api_versions: &rule.api_versions,
            resources: &rule.resources,
            scope: &rule.scope,
        }
    }
}

pub(crate) fn default_match_resources(resources: Option<&mut MatchResources>) {
    let Some(resources) = resources else { return };
    default::set_if_empty(&mut resources.match_policy, EQUIVALENT);
    resources.namespace_selector.get_or_insert_default();
    resources.object_selector.get_or_insert_default();
    let rules = resources.resource_rules.iter_mut();
    for rule in rules.chain(&mut resources.exclude_resource_rules) {
        default::set_if_empty(&mut rule.scope, WILDCARD);
    }
}

/// Validates the match conditions of a webhook.
pub(crate) fn validate_match_conditions(errors: &mut Errors, path: &str, conditions: &[MatchCondition]) {
    validate_conditions(errors, path, conditions, Scope::default());
}

pub(crate) fn validate_validating_policy(
    errors: &mut Errors,
    name: &str,
    spec: &ValidatingAdmissionPolicySpec,
) {
    let (kind, constraints) = (spec.param_kind.as_ref(), spec.match_constraints.as_ref());
    let Some(scope) = validate_policy(errors, kind, constraints, &spec.match_conditions, &spec.variables)
    else {
        return;
    };
    if spec.validations.is_empty() && spec.audit_annotations.is_empty() {
        for path in ["spec.validations", "spec.auditAnnotations"] {
            let message = "validations or auditAnnotations must contain at least one item";
            errors.add_as(Cause::Required, path, message);
        }
    }
    if check_count(
        errors,
        "spec.validations",
        spec.validations.len(),
        EXPRESSIONS_MAX,
    ) {
        for (index, validation) in spec.validations.iter().enumerate() {
            validate_validation(errors, &format!("spec.validations[{index}]"), validation, scope);
        }
    }
    validate_audit_annotations(errors, name, &spec.audit_annotations, scope);
}

pub(crate) fn validate_mutating_policy(errors: &mut Errors, spec: &MutatingAdmissionPolicySpec) {
    let (kind, constraints) = (spec.param_kind.as_ref(), spec.match_constraints.as_ref());
    reject_deletes(errors, "spec.matchConstraints", constraints);
    let Some(scope) = validate_policy(errors, kind, constraints, &spec.match_conditions, &spec.variables)
    else {
        return;
    };
    if check_count(errors, "spec.mutations", spec.mutations.len(), EXPRESSIONS_MAX) {
        for (index, mutation) in spec.mutations.iter().enumerate() {
            validate_mutation(errors, &format!("spec.mutations[{index}]"), mutation, scope);
        }
    }
}

/// Validates the fields that both kinds of binding have.
pub(crate) fn validate_binding(
    errors: &mut Errors,
    policy_name: &str,
    param_ref: Option<&ParamRef>,
    resources: Option<&MatchResources>,
) {
    if !policy_name.is_empty() {
        errors.check("spec.policyName", name::validate_dns1123_subdomain(policy_name));
    }
    if let Some(resources) = resources {
        validate_match_resources(errors, "spec.matchResources", resources);
    }
    let Some(param_ref) = param_ref else { return };
    match (param_ref.name.as_str(), &param_ref.selector) {
        ("", None) => {
            let message = "one of name or selector must be specified";
            errors.add_as(Cause::Required, "spec.paramRef", message);
        }
        ("", Some(selector)) => validate_label_selector(errors, "spec.paramRef.selector", selector),
        (own, None) => errors.check("spec.paramRef.name", name::validate_path_segment(own)),
        (_, Some(_)) => {
            for path in ["spec.paramRef.name", "spec.paramRef.selector"] {
                errors.add_as(Cause::Forbidden, path, "name and selector are mutually exclusive");
            }
        }
    }
}

pub(crate) fn validate_actions(errors: &mut Errors, actions: &[String]) {
    let mut seen = BTreeSet::new();
    for (index, action) in actions.iter().enumerate() {
        check_unique(
            errors,
            format!("spec.validationActions[{index}]"),
            action,
            &mut seen,
        );
    }
    if seen.contains("Deny") && seen.contains("Warn") {
        let message = "must not contain both Deny and Warn, which would report each failure twice";
        errors.add("spec.validationActions", message);
    }
}

/// Rejects the operation DELETE in the rules of a mutating policy or binding.
pub(crate) fn reject_deletes(errors: &mut Errors, path: &str, resources: Option<&MatchResources>) {
    let rules = resources.into_iter().flat_map(|it| &it.resource_rules);
    for (index, rule) in rules.enumerate() {
        if let Some(position) = rule.operations.iter().position(|it| it == "DELETE") {
            let path = format!("{path}.resourceRules[{index}].operations[{position}]");
            errors.one_of(path, "DELETE", &[WILDCARD, "CONNECT", "CREATE", "UPDATE"]);
        }
    }
}

/// Validates the fields that both kinds of policy have. Returns the scope of the policy's other expressions, or `None` if it has too many
/// variables to compile them.
fn validate_policy<'a>(
    errors: &mut Errors,
    param_kind: Option<&ParamKind>,
    constraints: Option<&MatchResources>,
    conditions: &[MatchCondition],
    variables: &'a [Variable],
) -> Option<Scope<'a>> {
    if let Some(param_kind) = param_kind {
        validate_param_kind(errors, param_kind);
    }
    if let Some(constraints) = constraints {
        validate_match_resources(errors, "spec.matchConstraints", constraints);
        if constraints.resource_rules.is_empty() {
            errors.missing("spec.matchConstraints.resourceRules".to_owned());
        }
    }
    let scope = Scope {
        has_params: param_kind.is_some(),
        variables,
    };
    // Match conditions are evaluated before the variables.
    validate_conditions(
        errors,
        "spec.matchConditions",
        conditions,
        scope.before_variable(0),
    );
    if !check_count(errors, "spec.variables", variables.len(), EXPRESSIONS_MAX) {
        return None;
    }
    for (index, variable) in variables.iter().enumerate() {
        let path = format!("spec.variables[{index}]");
        if !variable.name.is_empty() && !is_identifier(&variable.name) {
            errors.add(format!("{path}.name"), "name is not a valid CEL identifier");
        }
        let (path, scope) = (format!("{path}.expression"), scope.before_variable(index));
        validate_expression(errors, path, &variable.expression, Purpose::Variable, scope);
    }
    Some(scope)
}

fn validate_param_kind(errors: &mut Errors, param_kind: &ParamKind) {
    let parsed = GroupVersionKind::new(&param_kind.api_version, &param_kind.kind);
    let path = "spec.paramKind.apiVersion";
    if !parsed.group.is_empty() {
        errors.check(path, name::validate_dns1123_subdomain(&parsed.group));
    }
    if !param_kind.api_version.is_empty() {
        errors.check(path, name::validate_dns1123_label(&parsed.version));
    }
    if !parsed.kind.is_empty() {
        let lower = parsed.kind.to_ascii_lowercase();
        errors.check("spec.paramKind.kind", name::validate_dns1123_label(&lower));
    }
}

fn validate_match_resources(errors: &mut Errors, path: &str, resources: &MatchResources) {
    for (field, selector) in [
        ("namespaceSelector", &resources.namespace_selector),
        ("objectSelector", &resources.object_selector),
    ] {
        if let Some(selector) = selector {
            validate_label_selector(errors, &format!("{path}.{field}"), selector);
        }
    }
    for (field, rules) in [
        ("resourceRules", &resources.resource_rules),
        ("excludeResourceRules", &resources.exclude_resource_rules),
    ] {
        for (index, rule) in rules.iter().enumerate() {
            let path = format!("{path}.{field}[{index}]");
            validate_rule(errors, &path, rule.into());
            let mut seen = BTreeSet::new();
            for (index, own) in rule.resource_names.iter().enumerate() {
                let path = format!("{path}.resourceNames[{index}]");
                errors.check(path.as_str(), name::validate_path_segment(own));
                check_unique(errors, path, own, &mut seen);
            }
        }
    }
}

fn validate_conditions(errors: &mut Errors, path: &str, conditions: &[MatchCondition], scope: Scope<'_>) {
    if !check_count(errors, path, conditions.len(), MATCH_CONDITIONS_MAX) {
        return;
    }
    let mut seen = BTreeSet::new();
    for (index, condition) in conditions.iter().enumerate() {
        let path = format!("{path}[{index}]");
        if !condition.name.is_empty() {
            errors.check(format!("{path}.name"), name::validate_label_key(&condition.name));
            check_unique(errors, format!("{path}.name"), &condition.name, &mut seen);
        }
        let path = format!("{path}.expression");
        validate_expression(errors, path, &condition.expression, Purpose::Condition, scope);
    }
}

fn validate_validation(errors: &mut Errors, path: &str, validation: &Validation, scope: Scope<'_>) {
    let field = |name: &str| format!("{path}.{name}");
    validate_expression(
        errors,
        field("expression"),
        &validation.expression,
        Purpose::Condition,
        scope,
    );
    let source = &validation.message_expression;
    if !source.is_empty() {
        validate_expression(
            errors,
            field("messageExpression"),
            source,
            Purpose::Message,
            scope,
        );
    }
    let message = validation.message.trim();
    if message.is_empty() && !validation.message.is_empty() {
        errors.add(field("message"), "message must be non-empty if specified");
    } else if message.contains(['\n', '\r']) {
        errors.add(field("message"), "message must not contain line breaks");
    }
}

fn validate_audit_annotations(
    errors: &mut Errors,
    policy: &str,
    annotations: &[AuditAnnotation],
    scope: Scope<'_>,
) {
    if !check_count(
        errors,
        "spec.auditAnnotations",
        annotations.len(),
        AUDIT_ANNOTATIONS_MAX,
    ) {
        return;
    }
    let mut seen = BTreeSet::new();
    for (index, annotation) in annotations.iter().enumerate() {
        let field = |name: &str| format!("spec.auditAnnotations[{index}].{name}");
        // A generated name is validated once it is known.
        let prefix = if policy.is_empty() { "generated" } else { policy };
        let key = format!("{prefix}/{}", annotation.key);
        errors.check(field("key"), name::validate_label_key(&key));
        check_unique(errors, field("key"), &annotation.key, &mut seen);
        let (path, source) = (field("valueExpression"), annotation.value_expression.trim());
        if source.len() > VALUE_EXPRESSION_BYTES_MAX {
            let message = format!("must not exceed {VALUE_EXPRESSION_BYTES_MAX} bytes in length");
            errors.add_as(Cause::TooLong, path, message);
        } else {
            validate_expression(errors, path, source, Purpose::AuditValue, scope);
        }
    }
}

fn validate_mutation(errors: &mut Errors, path: &str, mutation: &Mutation, scope: Scope<'_>) {
    let configuration = mutation.apply_configuration.as_ref().map(|it| &it.expression);
    let patch = mutation.json_patch.as_ref().map(|it| &it.expression);
    for (patch_type, field, source, purpose) in [
        (
            "ApplyConfiguration",
            "applyConfiguration",
            configuration,
            Purpose::ApplyConfiguration,
        ),
        ("JSONPatch", "jsonPatch", patch, Purpose::JsonPatch),
    ] {
        let path = format!("{path}.{field}");
        match (source, mutation.patch_type == patch_type) {
            (Some(source), true) => {
                validate_expression(errors, format!("{path}.expression"), source, purpose, scope);
            }
            (Some(_), false) => errors.add_forbidden(
                path,
                format!("must not be specified unless patchType is {patch_type}"),
            ),
            (None, true) => {
                let message = format!("must be specified when patchType is {patch_type}");
                errors.add_as(Cause::Required, path, message);
            }
            (None, false) => {}
        }
    }
}

fn validate_expression(errors: &mut Errors, path: String, source: &str, purpose: Purpose, scope: Scope<'_>) {
    if errors.required(path.clone(), source.trim())
        && let Err(cause) = scope.compile(source, purpose)
    {
        errors.add(path, format!("compilation failed: {cause}"));
    }
}

/// Reports a list that is too long. Returns true if it is within the limit.
fn check_count(errors: &mut Errors, path: &str, count: usize, limit: usize) -> bool {
    if count > limit {
        errors.add_as(Cause::TooMany, path, format!("must have at most {limit} items"));
    }
    count <= limit
}

fn check_unique<'a>(errors: &mut Errors, path: String, text: &'a str, seen: &mut BTreeSet<&'a str>) {
    if !seen.insert(text) {
        errors.add_as(
            Cause::Duplicate,
            path,
            format!("`{}` appears twice", excerpt(text)),
        );
    }
}

fn is_identifier(text: &str) -> bool {
    text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
        && !text.starts_with(|c: char| c.is_ascii_digit())
        && RESERVED_WORDS.split(' ').all(|word| word != text)
}
