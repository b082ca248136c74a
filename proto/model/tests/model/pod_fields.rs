//! Image volumes, restart rules and `fileKeyRef`.

use model::encoding::level;
use model::pod_spec::{image, restart};
use model::{client_view, default, read};
use proto::v1::PodSpec;

use crate::helpers::{assert_single_error, pod};

fn spec(container: &str, fields: &str) -> PodSpec {
    let mut object = read::manifests("f.yaml", pod(container, fields).as_bytes())
        .expect("a valid pod")
        .remove(0)
        .object;
    default::apply_defaults(&mut object);
    client_view::pod_spec(&object).expect("a spec").clone()
}

fn rule(action: &str, operator: &str, codes: &str) -> String {
    format!("{{action: {action}, exitCodes: {{operator: {operator}, values: [{codes}]}}}},")
}

fn rules(list: &str) -> String {
    format!(", restartPolicy: Never, restartPolicyRules: [{list}]")
}

fn file_key(volume: &str, path: &str) -> String {
    format!(", env: [{{name: A, valueFrom: {{fileKeyRef: {{volumeName: {volume}, path: {path}, key: A}}}}}}]")
}

#[test]
fn first_matching_restart_rule_applies() {
    let list = rule("Restart", "In", "1, 2") + &rule("RestartAllContainers", "NotIn", "0");
    let container = &spec(&rules(&list), "").containers[0];
    let actions = [0, 2, 3].map(|code| restart::find_action(container, code));
    assert_eq!(actions, [None, Some("Restart"), Some(restart::RESTART_ALL)]);
}

#[test]
fn invalid_rules_and_file_references_are_rejected() {
    let valid = rule("Restart", "In", "1");
    for (container, path) in [
        (format!(", restartPolicyRules: [{valid}]"), "restartPolicy"),
        (rules(&valid.repeat(21)), "restartPolicyRules[20]"),
        (rules("{action: Restart}"), "restartPolicyRules[0].exitCodes"),
        (rules(&rule("Stop", "In", "1")), "restartPolicyRules[0].action"),
        (
            rules(&rule("Restart", "Is", "1")),
            "restartPolicyRules[0].exitCodes.operator",
        ),
        (
            rules(&rule("Restart", "In", &"1, ".repeat(256))),
            "restartPolicyRules[0].exitCodes.values[255]",
        ),
        (file_key("absent", "f"), "env[0].valueFrom.fileKeyRef.volumeName"),
        (file_key("host", "f"), "env[0].valueFrom.fileKeyRef.volumeName"),
        (file_key("empty", "a/../f"), "env[0].valueFrom.fileKeyRef.path"),
    ] {
        let volumes = ", volumes: [{name: empty}, {name: host, hostPath: {path: /srv}}]";
        assert_single_error(
            &pod(&container, volumes),
            &format!("spec.containers[0].{path}"),
            "",
        );
    }
}

#[test]
fn image_volume_has_the_rules_of_a_container_image() {
    let volume = |reference| format!(", volumes: [{{name: v, image: {{reference: '{reference}'}}}}]");
    for (reference, policy) in [("data", "Always"), ("data:1", "IfNotPresent")] {
        let spec = spec("", &volume(reference));
        assert_eq!(
            image::volumes(&spec).next().expect("a volume").1.pull_policy,
            policy
        );
        assert_eq!(Vec::from_iter(image::references(&spec)), ["i", reference]);
    }
    for reference in ["", "a b"] {
        assert_single_error(
            &pod("", &volume(reference)),
            "spec.volumes[0].image.reference",
            "",
        );
    }
}

#[test]
fn fields_that_older_agents_would_ignore_need_level_21() {
    let needs_21 = |container: &str, fields| {
        let spec = spec(container, fields);
        level::required(&spec, "bulkhead.v1.PodSpec") == 21 || restart::required_feature(&spec).is_some()
    };
    assert!(needs_21("", ", volumes: [{name: v, image: {reference: i}}]"));
    assert!(needs_21(&file_key("v", "f"), ", volumes: [{name: v}]"));
    assert!(needs_21(", restartPolicy: Always", ", restartPolicy: Never"));
    assert!(needs_21(
        "",
        ", initContainers: [{name: d, image: i, restartPolicy: Never}]"
    ));
    assert!(!needs_21(
        "",
        ", initContainers: [{name: d, image: i, restartPolicy: Always}]"
    ));
    assert!(!needs_21(", restartPolicy: Never", ", restartPolicy: Never"));
}
