//! Unusual pod specs that kube-apiserver accepts (Kubernetes, pkg/apis/core/validation, ValidatePodSpec).

use model::read::manifests;
use model::{default, object};
use proto::v1::{Pod, PodSpec};

use crate::helpers::pod;

/// Reads and validates a pod with these extra fields, and returns its spec with defaults.
#[track_caller]
fn accepted(container: &str, spec: &str) -> PodSpec {
    let text = pod(container, spec);
    let read = manifests("f.yaml", text.as_bytes());
    let mut object = read
        .unwrap_or_else(|refusals| panic!("{refusals:?}\n{text}"))
        .remove(0)
        .object;
    default::apply_defaults(&mut object);
    object::into::<Pod>(object)
        .and_then(|pod| pod.spec)
        .expect("a pod")
}

#[test]
fn unusual_security_contexts_are_accepted() {
    accepted(
        ", securityContext: {capabilities: {add: [SYS_ADMIN]}, allowPrivilegeEscalation: false}",
        "",
    );
    accepted(", securityContext: {runAsUser: 0, runAsNonRoot: true}", "");
}

#[test]
fn unusual_volumes_and_mounts_are_accepted() {
    let mounts = ["data", "'/a:b'", "/c", "/c/"].map(|path| format!("{{name: v, mountPath: {path}}}"));
    accepted(
        &format!(", volumeMounts: [{}]", mounts.join(", ")),
        ", volumes: [{name: v}]",
    );
    for source in [
        "configMap: {name: m, items: [{key: a, path: f}, {key: b, path: f}]}",
        "projected: {sources: [{}]}",
    ] {
        accepted("", &format!(", volumes: [{{name: v, {source}}}]"));
    }
}

#[test]
fn empty_pull_secrets_and_negative_grace_periods_are_accepted() {
    accepted("", ", imagePullSecrets: [{name: ''}, {name: a}, {}]");
    let spec = accepted("", ", terminationGracePeriodSeconds: -1");
    assert_eq!(spec.termination_grace_period_seconds, Some(1));
}

#[test]
fn service_account_name_overrides_its_deprecated_alias_unless_it_is_empty() {
    for (fields, expected) in [
        (", serviceAccountName: api, serviceAccount: web", "api"),
        (", serviceAccount: web, serviceAccountName: api", "api"),
        (", serviceAccount: web, serviceAccountName: ''", "web"),
        (", serviceAccountName: null, serviceAccount: web", "web"),
    ] {
        assert_eq!(accepted("", fields).service_account_name, expected, "{fields}");
    }
}

#[test]
fn nfs_volumes_and_high_ids_imply_host_users() {
    for (container, spec, expected) in [
        ("", ", volumes: [{name: v, nfs: {server: a, path: /a}}]", true),
        ("", ", securityContext: {fsGroup: 1000680000}", true),
        (", securityContext: {runAsUser: 65536}", "", true),
        (", securityContext: {runAsUser: 65535}", "", false),
    ] {
        assert_eq!(
            accepted(container, spec).host_users,
            Some(expected),
            "{container}{spec}"
        );
    }
}
