//! Validation and evaluation of admission policies. The expected messages are those of Kubernetes' apiserver/pkg/admission/plugin/policy.

use std::sync::Arc;

use model::admission::{Attributes, GroupVersionKind, GroupVersionResource};
use model::admission_policy::{
    AccessCheck, Authorizer, Cluster, Denial, MatchConditions, Policies, Reinvocation, Verdict, type_warnings,
};
use model::crd::Definitions;
use model::{InvalidValue, default, object, read};
use proto::v1::{MatchCondition, Object, ParamKind, ParamRef, ValidatingAdmissionPolicy};
use serde_json::{Value, json};

use crate::helpers::assert_single_error;

/// A cluster whose users may only list pods, and whose parameters are the ConfigMaps `two` and `five`.
#[derive(Default)]
struct TestCluster(Definitions);

impl Authorizer for TestCluster {
    fn authorize(&self, check: &AccessCheck, verb: &str) -> Option<Arc<str>> {
        (verb == "list" && &*check.resource == "pods" && check.service_account.is_none())
            .then(|| "a role".into())
    }
}

impl Cluster for TestCluster {
    fn definitions(&self) -> &Definitions {
        &self.0
    }

    fn namespace(&self, name: &str) -> Value {
        json!({ "metadata": { "name": name, "labels": { "tier": "production" } } })
    }

    fn find_params(&self, _: &ParamKind, reference: &ParamRef, _: &str) -> Result<Vec<Value>, InvalidValue> {
        let all = [("two", "2"), ("five", "5")].into_iter();
        let selected = all.filter(|(name, _)| reference.selector.is_some() || *name == reference.name);
        Ok(selected
            .map(|(name, max)| json!({ "metadata": { "uid": name }, "data": { "max": max } }))
            .collect())
    }

    fn convert(&self, _: Value, version: &str) -> Result<Value, InvalidValue> {
        Err(InvalidValue(format!("no version {version}")))
    }
}

/// The creation of a Deployment with three replicas.
fn request() -> Attributes {
    Attributes {
        kind: GroupVersionKind::new("apps/v1", "Deployment"),
        resource: GroupVersionResource {
            group: "apps".to_owned(),
            version: "v1".to_owned(),
            resource: "deployments".to_owned(),
        },
        namespace: "shop".to_owned(),
        name: "web".to_owned(),
        object: json!({
            "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": "web", "labels": { "app": "web" } },
            "spec": { "replicas": 3, "template": { "spec": { "containers": [{ "name": "main", "image": "web:1" }] } } },
        }),
        ..Attributes::default()
    }
}

fn manifest(kind: &str, defaults: Value, spec: Value) -> String {
    let mut manifest = json!({
        "apiVersion": "admissionregistration.k8s.io/v1", "kind": kind, "metadata": { "name": "p" }, "spec": defaults,
    });
    let Value::Object(fields) = spec else {
        panic!("the spec is an object")
    };
    manifest["spec"].as_object_mut().unwrap().extend(fields);
    manifest.to_string()
}

fn constraints() -> Value {
    let rule = json!({ "operations": ["CREATE"], "apiGroups": ["apps"], "apiVersions": ["v1"], "resources": ["deployments"] });
    json!({ "resourceRules": [rule] })
}

fn validating_policy(spec: Value) -> String {
    manifest(
        "ValidatingAdmissionPolicy",
        json!({ "matchConstraints": constraints() }),
        spec,
    )
}

fn validating_binding(spec: Value) -> String {
    manifest(
        "ValidatingAdmissionPolicyBinding",
        json!({ "policyName": "p", "validationActions": ["Deny"] }),
        spec,
    )
}

fn mutating_policy(spec: Value) -> String {
    manifest(
        "MutatingAdmissionPolicy",
        json!({ "matchConstraints": constraints(), "reinvocationPolicy": "Never" }),
        spec,
    )
}

fn parse(text: &str) -> Object {
    let mut object = read::manifests("policy", text.as_bytes())
        .unwrap()
        .remove(0)
        .object;
    default::apply_defaults(&mut object);
    object
}

fn policies(manifests: [String; 2]) -> Policies {
    let mut policies = Policies::default();
    for object in manifests.map(|text| Arc::new(parse(&text))) {
        policies.put(object::kind(&object), "p", Some(&object));
    }
    policies
}

fn validate(policy: Value, binding: Value) -> Verdict {
    policies([validating_policy(policy), validating_binding(binding)])
        .validate(&TestCluster::default(), &request())
}

/// Returns the message after `denied request:`.
fn denial(policy: Value, binding: Value) -> Option<String> {
    let message = validate(policy, binding).denial?.message;
    Some(message.split_once("denied request: ").unwrap().1.to_owned())
}

fn requiring(expression: &str) -> Value {
    json!({ "validations": [{ "expression": expression }] })
}

fn mutating_policies(spec: Value) -> Policies {
    let binding = manifest(
        "MutatingAdmissionPolicyBinding",
        json!({ "policyName": "p" }),
        json!({}),
    );
    policies([mutating_policy(spec), binding])
}

fn json_patch(expression: &str) -> Value {
    json!({ "patchType": "JSONPatch", "jsonPatch": { "expression": expression } })
}

fn apply_configuration(expression: &str) -> Value {
    json!({ "patchType": "ApplyConfiguration", "applyConfiguration": { "expression": expression } })
}

fn mutate(spec: Value) -> Result<Value, Denial> {
    let mut request = request();
    mutating_policies(spec).mutate(
        &TestCluster::default(),
        &mut request,
        &mut Reinvocation::default(),
    )?;
    Ok(request.object)
}

#[test]
fn expressions_are_compiled_when_a_policy_is_written() {
    for (expression, cause) in [
        ("object.spec.replicas <", "Syntax error"),
        ("1 + 1 == 'two' || self", "`self` is not a declared variable"),
        (
            "variables.missing",
            "`variables.missing` is not a declared variable",
        ),
        ("params.data.max == '1'", "`params` is available only"),
        ("'text'", "must evaluate to bool but got string"),
        ("Object{} == null", "`Object` is not a declared variable"),
    ] {
        let text = validating_policy(requiring(expression));
        assert_single_error(
            &text,
            "spec.validations[0].expression",
            &format!("compilation failed: {cause}"),
        );
    }
    let forward = json!({
        "variables": [{ "name": "a", "expression": "variables.b" }, { "name": "b", "expression": "1" }],
        "validations": [{ "expression": "true" }],
    });
    assert_single_error(
        &validating_policy(forward),
        "spec.variables[0].expression",
        "compilation failed",
    );
    let misspelled = mutating_policy(json!({ "mutations": [json_patch("[JSONPatch{opp: 'add'}]")] }));
    assert_single_error(
        &misspelled,
        "spec.mutations[0].jsonPatch.expression",
        "compilation failed: JSONPatch has no field",
    );
    let too_many = json!({ "validations": vec![json!({ "expression": "true" }); 257] });
    assert_single_error(
        &validating_policy(too_many),
        "spec.validations",
        "must have at most 256",
    );
    let both = validating_binding(json!({ "validationActions": ["Deny", "Warn"] }));
    assert_single_error(&both, "spec.validationActions", "must not contain both");
}

#[test]
fn expressions_see_the_request_its_namespace_and_the_authorizer() {
    for expression in [
        "object.spec.replicas == 3 && oldObject == null",
        "request.operation == 'CREATE' && request.resource.resource == 'deployments' && request.namespace == 'shop'",
        "namespaceObject.metadata.labels.tier == 'production'",
        "authorizer.group('').resource('pods').namespace('shop').check('list').allowed()",
        "!authorizer.requestResource.check('list').allowed()",
        "authorizer.serviceAccount('a', 'b').group('').resource('pods').check('list').reason() == ''",
    ] {
        assert_eq!(denial(requiring(expression), json!({})), None, "{expression}");
    }
}

#[test]
fn a_denial_has_the_message_and_the_code_of_its_validation() {
    let with = |message_expression: &str| {
        let validation = json!({ "expression": "false", "message": "fixed", "messageExpression": message_expression, "reason": "Forbidden" });
        json!({ "validations": [{ "expression": "true" }, validation] })
    };
    let denied = validate(with("'has ' + string(object.spec.replicas)"), json!({}))
        .denial
        .unwrap();
    let message = "deployments.apps \"web\" is forbidden: ValidatingAdmissionPolicy 'p' with binding 'p' denied request: has 3";
    assert_eq!(
        (denied.message.as_str(), denied.reason, denied.code),
        (message, "Forbidden", 403)
    );
    for unusable in ["object.missing", "' '", r"'a\nb'"] {
        assert_eq!(denial(with(unusable), json!({})).unwrap(), "fixed");
    }
    assert_eq!(
        denial(requiring("1 > 2"), json!({})).unwrap(),
        "failed expression: 1 > 2"
    );
}

#[test]
fn warn_and_audit_do_not_deny() {
    let mut policy = requiring("false");
    policy["auditAnnotations"] = json!([
        { "key": "replicas", "valueExpression": "string(object.spec.replicas)" }, { "key": "none", "valueExpression": "null" },
    ]);
    let verdict = validate(policy, json!({ "validationActions": ["Warn", "Audit"] }));
    assert_eq!(verdict.denial, None);
    let warning =
        "Validation failed for ValidatingAdmissionPolicy 'p' with binding 'p': failed expression: false";
    assert_eq!(verdict.warnings, [warning]);
    let keys: Vec<&String> = verdict.audit_annotations.keys().collect();
    assert_eq!(
        keys,
        [
            "p/replicas",
            "validation.policy.admission.k8s.io/validation_failure"
        ]
    );
    assert_eq!(verdict.audit_annotations["p/replicas"], "3");
}

#[test]
fn errors_follow_the_failure_policy_and_unused_variables_do_not_fail() {
    let mut policy = requiring("object.missing == 1");
    let message = "expression 'object.missing == 1' resulted in error: no such key: missing";
    assert_eq!(denial(policy.clone(), json!({})).unwrap(), message);
    policy["failurePolicy"] = "Ignore".into();
    assert_eq!(denial(policy, json!({})), None);
    let mut policy = requiring("variables.twice == 6 ? [1].all(x, x < variables.twice) : variables.broken");
    policy["variables"] = json!([
        { "name": "broken", "expression": "object.missing" },
        { "name": "replicas", "expression": "object.spec.replicas" },
        { "name": "twice", "expression": "[variables.replicas].map(x, x * 2)[0]" },
    ]);
    assert_eq!(denial(policy, json!({})), None);
}

#[test]
fn the_cost_of_an_expression_and_of_a_policy_is_limited() {
    let check = "authorizer.requestResource.check('get').errored()";
    let three = denial(requiring(&[check; 3].join(" || ")), json!({})).unwrap();
    assert!(three.ends_with("actual cost limit exceeded"), "{three}");
    let many = json!({ "validations": vec![json!({ "expression": format!("!{check}") }); 29] });
    assert!(
        denial(many, json!({}))
            .unwrap()
            .contains("running out of cost budget")
    );
}

#[test]
fn a_policy_is_evaluated_for_each_parameter_object() {
    let mut policy = requiring("object.spec.replicas <= int(params.data.max)");
    policy["paramKind"] = json!({ "apiVersion": "v1", "kind": "ConfigMap" });
    let with = |field: &str, value: Value, action: &str| {
        denial(
            policy.clone(),
            json!({ "paramRef": { field: value, "parameterNotFoundAction": action } }),
        )
    };
    assert_eq!(with("name", json!("five"), "Deny"), None);
    assert!(
        with("selector", json!({}), "Deny")
            .unwrap()
            .starts_with("failed expression")
    );
    assert_eq!(with("name", json!("other"), "Allow"), None);
    assert!(
        with("name", json!("other"), "Deny")
            .unwrap()
            .starts_with("failed to configure binding: no params found")
    );
}

#[test]
fn bindings_narrow_the_requests_of_their_policy() {
    let named = |name: &str| json!([{ "operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*"], "resourceNames": [name] }]);
    for (resources, applies) in [
        (
            json!({ "namespaceSelector": { "matchLabels": { "tier": "production" } } }),
            true,
        ),
        (
            json!({ "namespaceSelector": { "matchLabels": { "tier": "test" } } }),
            false,
        ),
        (
            json!({ "objectSelector": { "matchLabels": { "app": "other" } } }),
            false,
        ),
        (json!({ "resourceRules": named("other") }), false),
        (json!({ "excludeResourceRules": named("web") }), false),
        (json!({ "excludeResourceRules": named("other") }), true),
    ] {
        let denied = denial(requiring("false"), json!({ "matchResources": resources }));
        assert_eq!(denied.is_some(), applies, "{resources}");
    }
    assert_eq!(denial(requiring("false"), json!({ "policyName": "other" })), None);
}

#[test]
fn a_false_match_condition_overrides_a_failed_one() {
    let matches = |expressions: [&str; 2]| {
        let conditions = expressions.map(|expression| MatchCondition {
            name: "c".to_owned(),
            expression: expression.to_owned(),
        });
        MatchConditions::compile(&conditions).matches(&TestCluster::default(), &request())
    };
    assert_eq!(matches(["true", "request.name == 'web'"]), Ok(true));
    assert_eq!(matches(["object.missing", "false"]), Ok(false));
    assert!(
        matches(["object.missing", "true"])
            .unwrap_err()
            .0
            .contains("no such key")
    );
}

#[test]
fn each_mutation_sees_the_previous_one() {
    let object = mutate(json!({ "mutations": [
        json_patch("[JSONPatch{op: 'add', path: '/metadata/labels/' + jsonpatch.escapeKey('a.io/b'), value: 'c'}]"),
        json_patch("[JSONPatch{op: 'test', path: '/spec/replicas', value: 9}, JSONPatch{op: 'remove', path: '/spec'}]"),
        apply_configuration(
            "Object{spec: Object.spec{replicas: size(object.metadata.labels), template: Object.spec.template{
                spec: Object.spec.template.spec{containers: [Object.spec.template.spec.containers{name: 'main', tty: true}]}}}}",
        ),
    ] }))
    .unwrap();
    assert_eq!(
        object["metadata"]["labels"],
        json!({ "app": "web", "a.io/b": "c" })
    );
    assert_eq!(object["spec"]["replicas"], 2);
    let merged = json!([{ "name": "main", "image": "web:1", "tty": true }]);
    assert_eq!(object["spec"]["template"]["spec"]["containers"], merged);
}

#[test]
fn a_failed_mutation_is_denied_or_skipped() {
    let doubled = (0..20).fold("[0]".to_owned(), |list, _| format!("{list}.map(x, [x, x])"));
    for (mutation, cause) in [
        (
            json_patch("[JSONPatch{op: 'remove', path: '/a/b'}]"),
            "JSON Patch: ",
        ),
        (
            json_patch(&format!("[JSONPatch{{op: 'add', path: '/a', value: {doubled}}}]")),
            "the result has more than",
        ),
        (
            apply_configuration("Object{spec: Object.spec{selector: {'matchLabels': {'a': 'b'}}}}"),
            "may not mutate atomic arrays, maps or structs: .spec.selector",
        ),
    ] {
        let message = mutate(json!({ "mutations": [mutation] })).unwrap_err().message;
        assert!(
            message.starts_with("policy 'p' with binding 'p' denied request: ") && message.contains(cause),
            "{message}"
        );
        assert_eq!(
            mutate(json!({ "mutations": [mutation], "failurePolicy": "Ignore" })),
            Ok(request().object)
        );
    }
}

#[test]
fn only_a_reinvocable_policy_runs_in_the_second_pass() {
    let increment =
        json_patch("[JSONPatch{op: 'replace', path: '/spec/replicas', value: object.spec.replicas + 1}]");
    for (policy, replicas) in [("Never", 4), ("IfNeeded", 5)] {
        let policies = mutating_policies(json!({ "mutations": [increment], "reinvocationPolicy": policy }));
        let (mut request, mut reinvocation) = (request(), Reinvocation::default());
        for _ in 0..2 {
            policies
                .mutate(&TestCluster::default(), &mut request, &mut reinvocation)
                .unwrap();
        }
        assert_eq!(request.object["spec"]["replicas"], replicas, "{policy}");
    }
}

#[test]
fn type_checking_reports_misspelled_fields_of_the_matched_kind() {
    let policy = parse(&validating_policy(json!({ "validations": [
        { "expression": "object.spec.template.spec.containers.all(c, c.image != '' && object.metadata.labels.app == 'x')" },
        { "expression": "object.spec.replicas > '1'", "messageExpression": "string(object.spec.replica)" },
        { "expression": "'count: ' + object.spec.replicas != ''" },
    ] })));
    let spec = object::of::<ValidatingAdmissionPolicy>(&policy)
        .unwrap()
        .spec
        .as_ref()
        .unwrap();
    let warnings = type_warnings(spec, &Definitions::default());
    let paths: Vec<&str> = warnings
        .iter()
        .map(|warning| warning.field_ref.as_str())
        .collect();
    assert_eq!(
        paths,
        [
            "spec.validations[1].expression",
            "spec.validations[1].messageExpression",
            "spec.validations[2].expression"
        ]
    );
    for (index, overload) in [
        (0, "'_>_' applied to '(int, string)'"),
        (2, "'_+_' applied to '(string, int)'"),
    ] {
        assert!(warnings[index].warning.ends_with(overload), "{warnings:?}");
    }
    assert!(
        warnings[1]
            .warning
            .starts_with("apps/v1, Kind=Deployment: ERROR: undefined field 'replica'")
    );
}
