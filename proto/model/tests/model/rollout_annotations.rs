//! Tests of the annotations for automatic rollback and canaries.

use model::annotations::rollout::{CanarySize, RolloutPolicy};
use model::object;
use model::read::manifests;

use crate::helpers::assert_single_error;

/// Builds a workload. The annotations lack their prefix, and are separated by commas.
fn workload(kind: &str, annotations: &str, spec: &str) -> String {
    let annotations = annotations.replace(", ", ", bulkhead.io/");
    format!(
        "{{apiVersion: apps/v1, kind: {kind}, metadata: {{name: w, annotations: {{bulkhead.io/{annotations}}}}}, \
         spec: {{{spec}selector: {{matchLabels: {{a: b}}}}, \
         template: {{metadata: {{labels: {{a: b}}}}, spec: {{containers: [{{name: c, image: i}}]}}}}}}}}\n"
    )
}

#[test]
fn annotations_are_parsed() {
    let text = workload(
        "StatefulSet",
        "canary: 10%, canary-duration: 1h30m, progress-deadline: 90s",
        "",
    );
    let set = manifests("f.yaml", text.as_bytes()).unwrap().remove(0).object;
    let expected = RolloutPolicy {
        auto_rollback: false,
        canary: Some(CanarySize::Percent(10)),
        canary_seconds: Some(5400),
        deadline_seconds: Some(90),
    };
    assert_eq!(
        RolloutPolicy::from_annotations(&object::meta(&set).annotations),
        Some(expected)
    );
    assert_eq!(
        [0, 1, 10, 11].map(|pods| CanarySize::Percent(10).resolve(pods)),
        [0, 1, 1, 2]
    );
    assert_eq!(CanarySize::Pods(5).resolve(3), 3);
}

#[test]
fn invalid_or_ineffective_annotation_is_rejected() {
    let (recreate, on_delete) = (
        "strategy: {type: Recreate}, ",
        "updateStrategy: {type: OnDelete}, ",
    );
    // The first annotation is the wrong one.
    for (kind, annotations, spec, message) in [
        ("Deployment", "auto-rollback: 'yes'", "", "must be true or false"),
        (
            "Deployment",
            "auto-rolback: 'true'",
            "",
            "unknown annotation; did you mean `bulkhead.io/auto-rollback`?",
        ),
        ("Deployment", "canary: '0'", "", "must be a number of pods"),
        ("Deployment", "canary: 101%", "", "must be a number of pods"),
        (
            "Deployment",
            "canary-duration: '60', canary: '1'",
            "",
            "must be a duration",
        ),
        (
            "Deployment",
            "canary-duration: 169h, canary: '1'",
            "",
            "must be a duration",
        ),
        (
            "Deployment",
            "canary-duration: 5m",
            "",
            "has no effect without bulkhead.io/canary",
        ),
        (
            "Deployment",
            "progress-deadline: 5m, canary: '1'",
            "",
            "is for StatefulSets and DaemonSets",
        ),
        (
            "Deployment",
            "canary: '1'",
            recreate,
            "needs the strategy RollingUpdate",
        ),
        (
            "DaemonSet",
            "auto-rollback: 'true'",
            on_delete,
            "needs the strategy RollingUpdate",
        ),
        ("DaemonSet", "progress-deadline: 5m", "", "has no effect without"),
        (
            "StatefulSet",
            "progress-deadline: 5s, canary: '1'",
            "minReadySeconds: 5, ",
            "must be longer",
        ),
        ("ReplicaSet", "canary: '1'", "", "has no effect here"),
    ] {
        let key = annotations.split(':').next().unwrap();
        let path = format!("metadata.annotations[bulkhead.io/{key}]");
        assert_single_error(&workload(kind, annotations, spec), &path, message);
    }
    let misplaced = "{annotations: {bulkhead.io/canary: '1'}, labels:";
    let text = workload("Deployment", "canary: '1'", "").replace("{labels:", misplaced);
    let path = "spec.template.metadata.annotations[bulkhead.io/canary]";
    assert_single_error(
        &text,
        path,
        "has no effect here: write it into metadata.annotations",
    );
}
