//! Validation of affinity and topology spread constraints.

use crate::helpers::{assert_single_error, pod};
use model::read::manifests;

/// Each case has the spec's fields and the only expected error: its path relative to the spec, and its message.
const INVALID: &[(&str, &str, &str)] = &[
    (
        "affinity: {nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {}}}",
        "affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms",
        "is required: without a term no node fits",
    ),
    (
        "affinity: {nodeAffinity: {preferredDuringSchedulingIgnoredDuringExecution: [{weight: 101, preference: {matchExpressions: [{key: a, operator: Exists}]}}]}}",
        "affinity.nodeAffinity.preferredDuringSchedulingIgnoredDuringExecution[0].weight",
        "must be from 1 to 100, is 101",
    ),
    (
        "affinity: {nodeAffinity: {preferredDuringSchedulingIgnoredDuringExecution: [{weight: 1, preference: {matchExpressions: [{key: a, operator: Gt, values: [few]}]}}]}}",
        "affinity.nodeAffinity.preferredDuringSchedulingIgnoredDuringExecution[0].preference.matchExpressions[0].values",
        "must be one whole number with Gt and Lt",
    ),
    (
        "affinity: {nodeAffinity: {preferredDuringSchedulingIgnoredDuringExecution: [{weight: 1, preference: {matchFields: [{key: metadata.uid, operator: In, values: [a]}]}}]}}",
        "affinity.nodeAffinity.preferredDuringSchedulingIgnoredDuringExecution[0].preference.matchFields[0].key",
        "must be metadata.name, is `metadata.uid`",
    ),
    (
        "affinity: {podAntiAffinity: {requiredDuringSchedulingIgnoredDuringExecution: [{labelSelector: {}}]}}",
        "affinity.podAntiAffinity.requiredDuringSchedulingIgnoredDuringExecution[0].topologyKey",
        "is required",
    ),
    (
        "affinity: {podAffinity: {requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: zone, matchLabelKeys: [app]}]}}",
        "affinity.podAffinity.requiredDuringSchedulingIgnoredDuringExecution[0].matchLabelKeys",
        "needs a labelSelector",
    ),
    (
        "affinity: {podAffinity: {requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: zone, labelSelector: {matchLabels: {app: a}}, matchLabelKeys: [app]}]}}",
        "affinity.podAffinity.requiredDuringSchedulingIgnoredDuringExecution[0].matchLabelKeys[0]",
        "`app` is already in the selector or a key list",
    ),
    (
        "affinity: {podAffinity: {requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: zone, labelSelector: {matchLabels: {apps.kubernetes.io/pod-index: '0'}}}]}}",
        "affinity.podAffinity.requiredDuringSchedulingIgnoredDuringExecution[0].labelSelector.matchLabels[apps.kubernetes.io/pod-index]",
        "is not supported here yet: write a label that all pods",
    ),
    (
        "topologySpreadConstraints: [{maxSkew: 0, topologyKey: zone, whenUnsatisfiable: DoNotSchedule}]",
        "topologySpreadConstraints[0].maxSkew",
        "must be at least 1, is 0",
    ),
    (
        "topologySpreadConstraints: [{maxSkew: 1, topologyKey: zone, whenUnsatisfiable: Never}]",
        "topologySpreadConstraints[0].whenUnsatisfiable",
        "must be DoNotSchedule or ScheduleAnyway, is `Never`",
    ),
    (
        "topologySpreadConstraints: [{maxSkew: 1, topologyKey: zone, whenUnsatisfiable: ScheduleAnyway, minDomains: 2}]",
        "topologySpreadConstraints[0].minDomains",
        "is for whenUnsatisfiable: DoNotSchedule only",
    ),
    (
        "topologySpreadConstraints: [{maxSkew: 1, topologyKey: a, whenUnsatisfiable: DoNotSchedule}, {maxSkew: 2, topologyKey: a, whenUnsatisfiable: DoNotSchedule}]",
        "topologySpreadConstraints[1]",
        "duplicates another constraint for a with the same whenUnsatisfiable",
    ),
];

#[test]
fn invalid_scheduling_constraints_are_rejected() {
    for (spec, path, message) in INVALID {
        assert_single_error(&pod("", &format!(", {spec}")), &format!("spec.{path}"), message);
    }
}

#[test]
fn constraints_valid_in_kubernetes_are_accepted() {
    for spec in [
        "affinity: {}",
        "affinity: {podAntiAffinity: {}}",
        "affinity: {podAntiAffinity: {requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: zone, mismatchLabelKeys: [tenant], \
         labelSelector: {matchExpressions: [{key: tenant, operator: Exists}]}, namespaceSelector: {}}]}}",
        "topologySpreadConstraints: [{maxSkew: 1, topologyKey: zone, whenUnsatisfiable: DoNotSchedule, minDomains: 2, nodeAffinityPolicy: \
         Honor, nodeTaintsPolicy: Ignore, labelSelector: {matchLabels: {app: a}}, matchLabelKeys: [pod-template-hash]}]",
    ] {
        let text = pod("", &format!(", {spec}"));
        assert!(manifests("f.yaml", text.as_bytes()).is_ok(), "{spec}");
    }
}
