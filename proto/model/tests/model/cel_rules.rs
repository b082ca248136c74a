//! CEL validation rules of a CRD: which rules are rejected, and how the others validate custom resources.

use model::crd::{CostMeter, Definitions};
use model::read;
use proto::v1::ObjectMeta;
use serde_json::{Value, json};

const ROUTES: &str = r#"
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: routes.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Route, plural: routes}
  versions:
  - name: v1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        type: object
        x-kubernetes-validations:
        - {rule: "self.kind == 'Route' && size(self.metadata.name) <= 8", message: the name is too long}
        properties:
          spec:
            type: object
            x-kubernetes-validations:
            - rule: "!has(self.least) || self.least <= self.most"
              messageExpression: "'must be at most %d'.format([self.most])"
              fieldPath: .least
              reason: FieldValueForbidden
            - rule: self.?time__dash__out.orValue(duration('1s')) < duration('1m')
            properties:
              least: {type: integer}
              most: {type: integer, default: 5}
              time-out: {type: string, format: duration}
              share: {type: number, x-kubernetes-validations: [{rule: self * 2.0 <= 2.0}]}
              port:
                x-kubernetes-int-or-string: true
                x-kubernetes-validations: [{rule: "type(self) == int ? self > 0 : self != ''", message: is no port}]
              class: {type: string, nullable: true, x-kubernetes-validations: [{rule: self == oldSelf, message: is immutable}]}
              size:
                type: integer
                x-kubernetes-validations:
                - {rule: self >= oldSelf.orValue(3), optionalOldSelf: true, message: only grows}
              zones:
                type: array
                items: {type: string}
                x-kubernetes-list-type: set
                x-kubernetes-validations: [{rule: "self == oldSelf && self + oldSelf == self", message: are immutable}]
              hosts:
                type: array
                items: {type: string, x-kubernetes-validations: [{rule: "!isIP(self)", message: is an address}]}
                x-kubernetes-validations: [{rule: "self.all(a, self.exists_one(b, a == b))", message: are not unique}]
              limits:
                type: object
                additionalProperties: {type: string, x-kubernetes-validations: [{rule: quantity(self).sign() > 0, message: is nothing}]}
              listeners:
                type: array
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [name]
                items:
                  type: object
                  properties:
                    name: {type: string}
                    port: {type: integer, x-kubernetes-validations: [{rule: self == oldSelf, message: is immutable}]}
"#;

fn named(name: &str) -> ObjectMeta {
    ObjectMeta {
        name: name.to_owned(),
        ..Default::default()
    }
}

fn definitions(text: &str) -> Definitions {
    let mut manifests =
        read::manifests("crd.yaml", text.as_bytes()).unwrap_or_else(|refusals| panic!("{refusals}"));
    let mut definitions = Definitions::default();
    definitions.insert_pending(manifests.remove(0).object);
    definitions
}

fn violations_with_metadata(metadata: ObjectMeta, spec: Value, before: Option<Value>) -> Vec<String> {
    let definitions = definitions(ROUTES);
    let version = definitions
        .get("routes.example.com")
        .and_then(|it| it.storage_version())
        .expect("ROUTES has a storage version");
    let object = |spec| version.to_stored(metadata.clone(), json!({ "spec": spec }));
    let broken = version.rule_violations(
        &object(spec),
        before.map(object).as_ref(),
        &mut CostMeter::default(),
    );
    let message = broken.iter().map(|broken| match broken.reason {
        "FieldValueInvalid" => format!("{}: {}", broken.error.path, broken.error.message),
        reason => format!("{}: {} {reason}", broken.error.path, broken.error.message),
    });
    message.collect()
}

fn violations(spec: Value, before: Option<Value>) -> Vec<String> {
    violations_with_metadata(named("one"), spec, before)
}

#[test]
fn each_rule_validates_the_value_of_its_schema() {
    let right = json!({
        "least": 5, "time-out": "30s", "share": 1, "port": "http", "class": null, "size": 3, "hosts": ["a", "b"], "limits": { "cpu": "1m" },
    });
    assert_eq!(violations(right, None), [""; 0]);
    let wrong = json!({
        "least": 6, "time-out": "1d", "share": 1.5, "port": 0, "size": 2, "hosts": ["a", "::1", "a"], "limits": { "cpu": "0", "gpu": "x" },
    });
    assert_eq!(
        violations(wrong, None),
        [
            "spec.least: must be at most 5 FieldValueForbidden",
            "spec: failed rule: self.?time__dash__out.orValue(duration('1s')) < duration('1m')",
            "spec.hosts: are not unique",
            "spec.hosts[1]: is an address",
            "spec.limits[cpu]: is nothing",
            "spec.limits[gpu]: is nothing (the rule could not be evaluated: `x` is not a valid quantity)",
            "spec.port: is no port",
            "spec.share: failed rule: self * 2.0 <= 2.0",
            "spec.size: only grows",
        ]
    );
}

#[test]
fn rules_see_the_name_from_generate_name() {
    let begun = |begun: &str| ObjectMeta {
        generate_name: begun.to_owned(),
        ..Default::default()
    };
    for (metadata, count) in [
        (named("12345678"), 0),
        (named("123456789"), 1),
        (begun("123"), 0),
        (begun("1234"), 1),
    ] {
        assert_eq!(violations_with_metadata(metadata, json!({}), None).len(), count);
    }
}

#[test]
fn transition_rules_compare_with_the_previous_value() {
    let listener = |name: &str, port: u16| json!({ "name": name, "port": port });
    let before = json!({ "class": "a", "size": 9, "zones": ["a", "b"], "listeners": [listener("a", 1), listener("b", 2)] });
    let moved = json!({ "class": "a", "size": 9, "zones": ["b", "a"], "listeners": [listener("c", 3), listener("a", 1)] });
    assert_eq!(violations(moved.clone(), Some(before.clone())), [""; 0]);
    assert_eq!(
        violations(moved, Some(json!({ "class": null }))),
        [""; 0],
        "nothing was there"
    );
    let changed = json!({ "class": "b", "size": 8, "zones": ["a", "c"], "listeners": [listener("b", 1)] });
    assert_eq!(
        violations(changed, Some(before)),
        [
            "spec.class: is immutable",
            "spec.listeners[0].port: is immutable",
            "spec.size: only grows",
            "spec.zones: are immutable"
        ]
    );
}

#[test]
fn unchanged_invalid_values_are_ratcheted() {
    let before = json!({ "hosts": ["::1"], "port": 0 });
    assert_eq!(
        violations(json!({ "hosts": ["::1"], "port": 1 }), Some(before.clone())),
        [""; 0]
    );
    assert_eq!(
        violations(json!({ "hosts": ["::1", "a"], "port": 0 }), Some(before)),
        ["spec.hosts[0]: is an address"]
    );
}

#[test]
fn object_that_exceeds_the_cost_limit_is_rejected() {
    let hosts =
        |count: usize| json!({ "hosts": Vec::from_iter((0..count).map(|number| format!("h{number}"))) });
    assert_eq!(violations(hosts(100), None), [""; 0]);
    let message = "spec.hosts: are not unique (the rule could not be evaluated: call cost exceeds limit of 1000000 steps)";
    assert_eq!(violations(hosts(1000), None), [message]);
}

#[test]
fn invalid_rule_is_rejected_with_its_crd() {
    let share = "rule: self * 2.0 <= 2.0";
    for (from, to, words) in [
        ("self.most\"", "self.mots\"", "[0].rule: undefined field 'mots'"),
        ("a == b", "a.name == b", "undefined field 'name'"),
        (
            "[self.most]",
            "[most]",
            "messageExpression: `most` is not a declared variable",
        ),
        (
            "fieldPath: .least",
            "fieldPath: .lest",
            "fieldPath: undefined field 'lest'",
        ),
        (
            "fieldPath: .least",
            "fieldPath: least",
            "fieldPath: must be a path of fields",
        ),
        ("FieldValueForbidden", "Forbidden", "reason: must be one of"),
        (
            "isIP(self)",
            "isIP(oldSelf)",
            "oldSelf is not possible below a list",
        ),
        (
            "isIP(self)",
            "base64.decode(self)",
            "the function `base64.decode` is not supported",
        ),
        (
            "isIP(self)",
            "self.matches('(')",
            "is not a valid regular expression",
        ),
        (share, "rule: self", "type double where bool is needed"),
        (share, "rule: self == 'a'", "no such overload: double == string"),
        (
            share,
            "rule: 'true', optionalOldSelf: true",
            "optionalOldSelf: requires a rule that uses oldSelf",
        ),
        (share, "rule: 'true', mesage: a", "mesage: unknown field"),
        (share, "message: a", "rule: is required"),
        (
            "least: {type: integer",
            "least: {type: integer, not: {x-kubernetes-validations: []}",
            "not possible below",
        ),
    ] {
        let refusals = read::manifests("crd.yaml", ROUTES.replacen(from, to, 1).as_bytes()).err();
        let message = refusals.map(|refusals| refusals.to_string()).unwrap_or_default();
        assert!(message.contains(words), "{to}: {message}");
    }
}

#[test]
fn patterns_are_read_as_go_reads_them() {
    for (pattern, right, other) in [
        (r"^[\w-.]+$", "a-b.c", "a,"),
        (r"^[a-c[\]]+$", "b[]", "-"),
        (r"^[][:digit:]&&~~-]+$", "]1&~-", "a"),
        (r"^[^+--\x41-\x{43}]$", "D", ","),
        (r"^{{a{2,}b{1}}}{,1}$", "{{aaab}}{,1}", "{{ab}}{,1}"),
    ] {
        let rule = json!({ "rule": format!("self.matches(r'{pattern}')") });
        let schema = json!({ "type": "string", "pattern": pattern, "x-kubernetes-validations": [rule] });
        let definitions = definitions(&ROUTES.replace(
            "{type: string, format: duration}",
            &format!("{{type: string, format: duration}}\n              text: {schema}"),
        ));
        let version = definitions
            .get("routes.example.com")
            .and_then(|it| it.storage_version())
            .expect("ROUTES has a storage version");
        for (text, count) in [(right, 0), (other, 1)] {
            let content = json!({ "spec": { "text": text } });
            let broken = version.rule_violations(
                &version.to_stored(named("one"), content.clone()),
                None,
                &mut CostMeter::default(),
            );
            assert_eq!(
                (version.validate(&content).len(), broken.len()),
                (count, count),
                "{pattern} {text}"
            );
        }
    }
}
