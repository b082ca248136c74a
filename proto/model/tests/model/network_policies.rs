//! Defaulting, validation and pod selection of NetworkPolicies.

use crate::helpers::assert_single_error;
use model::kinds::network_policy::selects;
use model::read::manifests;
use model::{default, object, write};
use proto::v1::{NetworkPolicy, NetworkPolicySpec, Object};

fn manifest(spec: &str) -> String {
    format!(
        "{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{name: p}}, spec: {{{spec}}}}}\n"
    )
}

fn read(spec: &str) -> Object {
    let mut read =
        manifests("f.yaml", manifest(spec).as_bytes()).unwrap_or_else(|refusals| panic!("{refusals}"));
    let mut object = read.remove(0).object;
    default::apply_defaults(&mut object);
    object
}

fn policy(spec: &str) -> NetworkPolicySpec {
    object::into::<NetworkPolicy>(read(spec)).unwrap().spec.unwrap()
}

#[test]
fn policy_types_default_as_in_kubernetes() {
    for (spec, types) in [
        ("", "Ingress"),
        ("podSelector: {}", "Ingress"),
        ("egress: []", "Ingress"),
        ("ingress: [], egress: [{}]", "Ingress Egress"),
        ("policyTypes: [Egress]", "Egress"),
    ] {
        assert_eq!(policy(spec).policy_types.join(" "), types, "{spec}");
    }
    let port = &policy("ingress: [{ports: [{port: 80}]}]").ingress[0].ports[0];
    assert_eq!(port.protocol, "TCP");
}

#[test]
fn empty_selector_differs_from_no_selector() {
    let spec = policy(
        "ingress: [{from: [{podSelector: {}}, {namespaceSelector: {}}, {namespaceSelector: {}, podSelector: {matchLabels: {a: b}}}]}, {}]",
    );
    let from = &spec.ingress[0].from;
    let has = |index: usize| {
        (
            from[index].pod_selector.is_some(),
            from[index].namespace_selector.is_some(),
        )
    };
    assert_eq!(
        [has(0), has(1), has(2)],
        [(true, false), (false, true), (true, true)]
    );
    assert!(spec.ingress[1].from.is_empty());
    // The distinction survives a round trip through YAML.
    let first = read("ingress: [{from: [{podSelector: {}}]}, {}]");
    let mut again = manifests("f.yaml", write::yaml(&first).as_bytes()).unwrap();
    assert_eq!(again.remove(0).object, first);
}

/// Each case has a spec and the only expected error: its path relative to the spec, and the start of its message.
const INVALID: &[(&str, &str, &str)] = &[
    ("ingress: [{from: [{}]}]", "ingress[0].from[0]", "selects nothing"),
    (
        "egress: [{to: [{podSelector: {}, ipBlock: {cidr: 10.0.0.0/8}}]}]",
        "egress[0].to[0].ipBlock",
        "cannot be combined with a selector",
    ),
    (
        "ingress: [{from: [{ipBlock: {cidr: 10.0.0.0}}]}]",
        "ingress[0].from[0].ipBlock.cidr",
        "must be a CIDR",
    ),
    (
        "ingress: [{from: [{ipBlock: {cidr: 10.0.0.0/08}}]}]",
        "ingress[0].from[0].ipBlock.cidr",
        "must be a CIDR",
    ),
    (
        "ingress: [{from: [{ipBlock: {cidr: 10.0.0.0/8, except: [11.0.0.0/16]}}]}]",
        "ingress[0].from[0].ipBlock.except[0]",
        "must be a part of 10.0.0.0/8",
    ),
    (
        "ingress: [{from: [{ipBlock: {cidr: 10.0.0.0/8, except: [10.0.0.0/8]}}]}]",
        "ingress[0].from[0].ipBlock.except[0]",
        "must be a part of 10.0.0.0/8",
    ),
    (
        "ingress: [{ports: [{endPort: 90}]}]",
        "ingress[0].ports[0].endPort",
        "needs a `port`",
    ),
    (
        "ingress: [{ports: [{port: http, endPort: 90}]}]",
        "ingress[0].ports[0].endPort",
        "needs a `port` that is a number",
    ),
    (
        "ingress: [{ports: [{port: 90, endPort: 80}]}]",
        "ingress[0].ports[0].endPort",
        "must be",
    ),
    (
        "ingress: [{ports: [{port: 70000}]}]",
        "ingress[0].ports[0].port",
        "must be",
    ),
    (
        "policyTypes: [ingress]",
        "policyTypes[0]",
        "must be Ingress or Egress",
    ),
    (
        "policyTypes: [Egress, Egress, Ingress]",
        "policyTypes",
        "must have at most two",
    ),
    (
        "podSelector: {matchExpressions: [{key: a, operator: In}]}",
        "podSelector.matchExpressions[0].values",
        "is required",
    ),
];

#[test]
fn invalid_policies_are_rejected_with_their_field_path() {
    for (spec, path, message) in INVALID {
        assert_single_error(&manifest(spec), &format!("spec.{path}"), message);
    }
    for spec in [
        "ingress: [{from: [{ipBlock: {cidr: 10.0.0.0/8, except: [10.1.0.0/16]}}], ports: [{port: 80, endPort: 80}, {protocol: SCTP}]}]",
        "egress: [{to: [{ipBlock: {cidr: 'fd00::/8', except: ['fd00:1::/32']}}]}]",
        "podSelector: {matchLabels: {a: b}}, policyTypes: [Ingress, Egress]",
    ] {
        read(spec);
    }
}

#[test]
fn policy_applies_to_the_pods_that_it_selects() {
    let of = |spec: &str| object::into::<NetworkPolicy>(read(spec)).unwrap();
    let labels = [("app".to_owned(), "web".to_owned())].into();
    assert!(selects(&of(""), &labels));
    assert!(selects(&of("podSelector: {matchLabels: {app: web}}"), &labels));
    assert!(!selects(&of("podSelector: {matchLabels: {app: db}}"), &labels));
}
