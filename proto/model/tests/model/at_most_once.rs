//! Tests of Bulkhead's pod annotations, including where the at-most-once annotation is allowed and which settings conflict with
//! it.

use crate::helpers::{assert_single_error, pod};
use model::read::manifests;
use model::validate;

const KEY: &str = "bulkhead.io/at-most-once";

fn annotated_pod(value: &str) -> String {
    pod("", "").replace(
        "metadata: {name: p",
        &format!("metadata: {{annotations: {{{KEY}: {value}}}, name: p"),
    )
}

fn deployment(value: &str, strategy: &str) -> String {
    format!(
        "{{apiVersion: apps/v1, kind: Deployment, metadata: {{name: d}}, spec: {{selector: {{matchLabels: {{a: b}}}}, \
         template: {{metadata: {{labels: {{a: b}}, annotations: {{{KEY}: \"{value}\"}}}}, \
         spec: {{containers: [{{name: c, image: i}}]}}}}{strategy}}}}}\n"
    )
}

#[track_caller]
fn accepted(text: &str) -> proto::v1::Object {
    match manifests("f.yaml", text.as_bytes()) {
        Ok(mut read) => read.remove(0).object,
        Err(refusals) => panic!("{refusals:?}\n{text}"),
    }
}

#[test]
fn annotation_accepts_only_true_and_false() {
    let path = format!("metadata.annotations[{KEY}]");
    for value in ["\"yes\"", "\"True\"", "\"\"", "\"1\""] {
        assert_single_error(&annotated_pod(value), &path, "must be true or false");
    }
    assert_single_error(&annotated_pod("true"), &path, "must be a string, is a boolean");
    accepted(&annotated_pod("\"true\""));
    accepted(&annotated_pod("\"false\""));
}

#[test]
fn misspelled_bulkhead_annotation_is_rejected() {
    let misspelt = |key: &str| annotated_pod("\"true\"").replace(KEY, key);
    for (key, message) in [
        (
            "bulkhead.io/at-most-onze",
            "unknown annotation; did you mean `bulkhead.io/at-most-once`?",
        ),
        (
            "bulkhead.io/oomkill",
            "unknown annotation; did you mean `bulkhead.io/oom-kill`?",
        ),
    ] {
        assert_single_error(&misspelt(key), &format!("metadata.annotations[{key}]"), message);
    }
    accepted(&misspelt("example.com/at-most-onze"));
    let oom_kill = |value: &str| annotated_pod(value).replace(KEY, "bulkhead.io/oom-kill");
    assert_single_error(
        &oom_kill("proces"),
        "metadata.annotations[bulkhead.io/oom-kill]",
        "must be container or process",
    );
    accepted(&oom_kill("container"));
    accepted(&oom_kill("process"));
}

#[test]
fn annotation_on_a_workload_points_to_the_template() {
    let above = deployment("true", ", strategy: {type: Recreate}").replace(
        "metadata: {name: d}",
        &format!("metadata: {{name: d, annotations: {{{KEY}: \"true\"}}}}"),
    );
    assert_single_error(
        &above,
        &format!("metadata.annotations[{KEY}]"),
        "is a pod annotation and has no effect here: write it into spec.template.metadata.annotations",
    );
}

#[test]
fn at_most_once_deployment_must_not_surge() {
    for strategy in [
        "",
        ", strategy: {type: RollingUpdate}",
        ", strategy: {rollingUpdate: {maxSurge: 1}}",
        ", strategy: {rollingUpdate: {maxSurge: 1%}}",
    ] {
        assert_single_error(
            &deployment("true", strategy),
            "spec.strategy",
            "would start new pods beside the old ones",
        );
        accepted(&deployment("false", strategy));
    }
    for strategy in [
        ", strategy: {type: Recreate}",
        ", strategy: {rollingUpdate: {maxSurge: 0}}",
        ", strategy: {rollingUpdate: {maxSurge: 0%, maxUnavailable: 1}}",
    ] {
        accepted(&deployment("true", strategy));
    }
}

#[test]
fn annotation_is_immutable_on_a_pod() {
    let (plain, annotated) = (accepted(&pod("", "")), accepted(&annotated_pod("\"true\"")));
    for (old, new) in [(&plain, &annotated), (&annotated, &plain)] {
        let refused = validate::update(old, new);
        assert_eq!(refused.len(), 1, "{refused:?}");
        assert_eq!(refused[0].path, format!("metadata.annotations[{KEY}]"));
    }
    let denies = accepted(&annotated_pod("\"false\""));
    assert_eq!(
        validate::update(&plain, &denies),
        [],
        "`false` equals no annotation"
    );
}
