//! Validation and rollout progress of StatefulSets.

use crate::helpers::assert_single_error;
use model::rules::Progress;
use model::{object, read, validate};
use proto::v1::{Object, StatefulSet, StatefulSetStatus};

fn manifest(name: &str, more: &str) -> String {
    format!(
        "{{apiVersion: apps/v1, kind: StatefulSet, metadata: {{name: {name}}}, spec: {{selector: {{matchLabels: {{a: b}}}}, \
         template: {{metadata: {{labels: {{a: b}}}}, spec: {{containers: [{{name: c, image: i}}]}}}}{more}}}}}\n"
    )
}

fn stateful_set(more: &str) -> Object {
    let mut all = read::manifests("f.yaml", manifest("db", more).as_bytes()).expect("the manifest is valid");
    all.remove(0).object
}

#[test]
fn invalid_stateful_set_fields_are_rejected() {
    let long = "a".repeat(53);
    assert_single_error(
        &manifest(&long, ""),
        "metadata.name",
        "must have at most 52 characters",
    );
    for (more, path, message) in [
        (
            "updateStrategy: {type: Recreate}",
            "updateStrategy.type",
            "must be RollingUpdate or OnDelete",
        ),
        (
            "updateStrategy: {type: OnDelete, rollingUpdate: {partition: 1}}",
            "updateStrategy.rollingUpdate",
            "is for type: RollingUpdate only",
        ),
        (
            "updateStrategy: {rollingUpdate: {maxUnavailable: 0}}",
            "updateStrategy.rollingUpdate.maxUnavailable",
            "must not be 0",
        ),
        ("ordinals: {start: -1}", "ordinals.start", "must be at least 0"),
        ("serviceName: a.b", "serviceName", ""),
    ] {
        assert_single_error(
            &manifest("db", &format!(", {more}")),
            &format!("spec.{path}"),
            message,
        );
    }
}

#[test]
fn service_name_and_management_policy_are_immutable() {
    let paths = |more| {
        let changed = validate::update(&stateful_set(""), &stateful_set(more)).into_iter();
        changed.map(|error| error.path).collect::<Vec<_>>()
    };
    assert_eq!(paths(", serviceName: peers"), ["spec.serviceName"]);
    assert_eq!(
        paths(", podManagementPolicy: Parallel"),
        ["spec.podManagementPolicy"]
    );
    assert_eq!(paths(", replicas: 3, minReadySeconds: 5"), [""; 0]);
}

#[test]
fn partitioned_rollout_completes_at_the_partition() {
    let progress = |more: &str, updated, available| {
        let mut set: StatefulSet = object::into(stateful_set(&format!(", replicas: 3{more}"))).expect("one");
        set.status = Some(StatefulSetStatus {
            replicas: 3,
            updated_replicas: updated,
            available_replicas: available,
            ..StatefulSetStatus::default()
        });
        object::progress(&object::from(set), 0)
    };
    let waits = |text: &str| Progress::Waiting(format!("statefulset/db: {text}"));
    let partition = ", updateStrategy: {rollingUpdate: {partition: 2}}";
    assert_eq!(progress("", 1, 3), waits("1 of 3 new pods have been updated"));
    assert_eq!(
        progress(partition, 0, 3),
        waits("0 of 1 new pods have been updated")
    );
    assert_eq!(progress(partition, 1, 2), waits("2 of 3 pods are available"));
    assert_eq!(progress(partition, 1, 3), Progress::Reached);
    assert_eq!(
        progress(", updateStrategy: {type: OnDelete}", 0, 3),
        Progress::Reached
    );
}

#[test]
fn template_must_match_the_selector_and_restart_always() {
    for (from, to, path) in [
        (
            "spec: {containers",
            "spec: {restartPolicy: Never, containers",
            "spec.template.spec.restartPolicy",
        ),
        (
            "spec: {containers",
            "spec: {activeDeadlineSeconds: 5, containers",
            "spec.template.spec.activeDeadlineSeconds",
        ),
        (
            "{matchLabels: {a: b}}",
            "{matchLabels: {a: c}}",
            "spec.template.metadata.labels",
        ),
        ("{matchLabels: {a: b}}", "{}", "spec.selector"),
    ] {
        for kind in ["StatefulSet", "DaemonSet"] {
            assert_single_error(
                &manifest("db", "").replace("StatefulSet", kind).replace(from, to),
                path,
                "",
            );
        }
    }
}
