//! Webhook configurations, the matching of requests, and the AdmissionReview protocol.

use model::admission::matching::{Rule, matches_namespace, matches_object};
use model::admission::object_type::{ObjectType, WrittenPart};
use model::admission::review::{Phase, Review, apply_patch};
use model::admission::{Attributes, Operation};
use model::read::UnknownFields;
use model::{Kind, object, read};
use proto::v1::{LabelSelector, ObjectMeta, RuleWithOperations};
use serde_json::{Value, json};

use crate::helpers::assert_single_error;

const RULE: &str = "{operations: [CREATE], apiGroups: [''], apiVersions: [v1], resources: [pods]}";

fn request(kind: Kind, subresource: &str) -> Attributes {
    let meta = ObjectMeta {
        name: "a".to_owned(),
        ..ObjectMeta::default()
    };
    Attributes {
        subresource: subresource.to_owned(),
        ..ObjectType::BuiltIn(kind).attributes(Operation::Create, &meta)
    }
}

#[test]
fn invalid_configurations_are_rejected_at_their_field() {
    let valid = format!(
        "{{apiVersion: admissionregistration.k8s.io/v1, kind: MutatingWebhookConfiguration, metadata: {{name: a}}, webhooks: [{{\
         name: a.example.com, clientConfig: {{url: 'https://a/b'}}, sideEffects: None, admissionReviewVersions: [v1], rules: [{RULE}]}}]}}"
    );
    read::manifests("f.yaml", valid.as_bytes()).unwrap();
    for (from, to, path, message) in [
        (
            "a.example.com",
            "example.com",
            "name",
            "must be a domain with at least three",
        ),
        (
            "https://a/b",
            "http://a/b",
            "clientConfig.url",
            "must use the scheme https",
        ),
        (
            "https://a/b",
            "https://u@a/b",
            "clientConfig.url",
            "must not contain user",
        ),
        (
            "https://a/b",
            "https://a/b?c",
            "clientConfig.url",
            "must not have a query",
        ),
        (
            "url: 'https://a/b'",
            "caBundle: YQ==",
            "clientConfig",
            "exactly one of",
        ),
        (
            "url: 'https://a/b'",
            "service: {namespace: a, name: b, path: c}",
            "clientConfig.service.path",
            "must start with",
        ),
        (
            "None",
            "None, timeoutSeconds: 31",
            "timeoutSeconds",
            "must be from 1 to 30",
        ),
        (
            "Versions: [v1], rules",
            "Versions: [v2], rules",
            "admissionReviewVersions",
            "must include",
        ),
        (
            "[CREATE]",
            "[CREATE, '*']",
            "rules[0].operations",
            "must have no other entries",
        ),
        (
            "[pods]",
            "['pods/*', pods/log]",
            "rules[0].resources[1]",
            "is already covered",
        ),
        (
            "[pods]",
            "['*', pods]",
            "rules[0].resources",
            "must have no other resources",
        ),
    ] {
        assert_single_error(&valid.replace(from, to), &format!("webhooks[0].{path}"), message);
    }
}

#[test]
fn rules_match_resources_subresources_and_scopes() {
    for (resource, scope, kind, subresource, is_match) in [
        ("pods", "*", Kind::Pod, "", true),
        ("pods", "*", Kind::Pod, "status", false),
        ("*", "*", Kind::Pod, "exec", false),
        ("pods/*", "*", Kind::Pod, "", true),
        ("*/status", "*", Kind::Node, "status", true),
        ("*/*", "Namespaced", Kind::Node, "", false),
        ("*/*", "Namespaced", Kind::Namespace, "", false),
        ("*/*", "Cluster", Kind::Namespace, "finalize", true),
        ("*/*", "Cluster", Kind::Pod, "", false),
    ] {
        let all = || vec!["*".to_owned()];
        let rule = RuleWithOperations {
            operations: all(),
            api_groups: all(),
            api_versions: all(),
            resources: vec![resource.to_owned()],
            scope: scope.to_owned(),
        };
        let matches = Rule::from(&rule).matches(&request(kind, subresource), "v1");
        assert_eq!(matches, is_match, "{resource} {scope} {kind}/{subresource}");
    }
}

#[test]
fn selectors_read_the_labels_that_kubernetes_reads() {
    let selector = LabelSelector {
        match_labels: [("a".to_owned(), "b".to_owned())].into(),
        ..LabelSelector::default()
    };
    let (selector, none) = (Some(&selector), [].into());
    let labelled = json!({ "metadata": { "labels": { "a": "b" } } });
    let mut namespace = request(Kind::Namespace, "");
    namespace.object = labelled.clone();
    assert!(matches_namespace(selector, &namespace, &none));
    assert!(matches_namespace(selector, &request(Kind::Node, ""), &none));
    let mut pod = request(Kind::Pod, "");
    assert!(!matches_namespace(selector, &pod, &none));
    assert!(matches_object(None, &pod) && !matches_object(selector, &pod));
    pod.old_object = labelled;
    assert!(
        matches_object(selector, &pod),
        "removing a label does not evade the webhook"
    );
}

#[test]
fn only_v1_responses_are_checked_strictly() {
    let parse = |version, phase, response: &Value| {
        let body =
            json!({ "apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response });
        let review = Review {
            webhook: "w",
            phase,
            version,
            uid: "u",
        };
        review.parse_response(body.to_string().as_bytes())
    };
    for (phase, response, problem) in [
        (
            Phase::Mutating,
            json!({ "allowed": true }),
            "response.uid differs",
        ),
        (
            Phase::Mutating,
            json!({ "uid": "u", "patch": "W10=" }),
            "but not response.patchType",
        ),
        (
            Phase::Mutating,
            json!({ "uid": "u", "patchType": "JSONPatch" }),
            "but not response.patch",
        ),
        (
            Phase::Validating,
            json!({ "uid": "u", "patch": "W10=" }),
            "may not return response.patch",
        ),
    ] {
        assert!(
            parse("v1", phase, &response).unwrap_err().0.contains(problem),
            "{response}"
        );
        parse("v1beta1", phase, &response).unwrap();
    }
    let success = json!({ "uid": "u", "status": { "code": 200, "reason": "because" } });
    let denial = parse("v1", Phase::Validating, &success).unwrap().denial.unwrap();
    assert_eq!(
        (denial.code, denial.message.as_str()),
        (400, r#"admission webhook "w" denied the request: because"#)
    );
}

#[test]
fn patch_is_measured_before_it_is_parsed() {
    let many = format!("[{}0]", "0,".repeat(300_000));
    let error = apply_patch(&json!({}), many.as_bytes()).unwrap_err().0;
    assert!(error.contains("keys and values"), "{error}");
    assert_eq!(apply_patch(&Value::Null, b"[]"), Ok(None));
    apply_patch(&Value::Null, br#"[{"op":"add","path":"/a","value":1}]"#).unwrap_err();
}

#[test]
fn mutation_keeps_the_identity_and_the_server_set_metadata() {
    let text =
        "{apiVersion: v1, kind: ConfigMap, metadata: {name: a, namespace: shop, resourceVersion: '7'}}";
    let original = read::manifests("f.yaml", text.as_bytes())
        .unwrap()
        .remove(0)
        .object;
    let (object_type, part) = (ObjectType::BuiltIn(Kind::ConfigMap), WrittenPart::Content);
    let before = object_type.requested_json(&original, None, part);
    let replaced = json!({ "metadata": { "resourceVersion": "9", "labels": { "a": "b" } } });
    let normalized = object_type
        .normalize_mutation(&before, replaced, part, UnknownFields::Refuse)
        .unwrap();
    let mutated = object_type.apply_mutation(&original, &normalized, part).unwrap();
    let meta = object::meta(&mutated);
    assert_eq!(object::key(&mutated), object::key(&original));
    assert_eq!((meta.resource_version.as_str(), meta.labels.len()), ("7", 1));
    let renamed = object_type.normalize_mutation(
        &before,
        json!({ "metadata": { "name": "b" } }),
        part,
        UnknownFields::Refuse,
    );
    assert_eq!(renamed.unwrap_err().0, "metadata.name cannot be changed");
    let unknown = |handling| {
        object_type.normalize_mutation(&before, json!({ "metadata": {}, "dta": {} }), part, handling)
    };
    assert!(
        unknown(UnknownFields::Refuse)
            .unwrap_err()
            .0
            .starts_with("dta: unknown field")
    );
    assert_eq!(unknown(UnknownFields::Drop).unwrap()["dta"], Value::Null);
}

#[test]
fn mutation_cannot_change_the_requester_of_a_certificate() {
    let request = |user: &str| {
        json!({
            "apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest", "metadata": { "name": "a" },
            "spec": { "signerName": "example.com/a", "username": user },
        })
    };
    let object_type = ObjectType::BuiltIn(Kind::CertificateSigningRequest);
    let (part, unknown) = (WrittenPart::Content, UnknownFields::Refuse);
    let mutated = object_type.normalize_mutation(&request("ann"), request("admin"), part, unknown);
    assert_eq!(mutated.unwrap()["spec"]["username"], "ann");
}
