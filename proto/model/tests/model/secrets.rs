//! Validation of Secrets and of the pods that reference them.

use crate::helpers::{assert_single_error, pod};
use model::read::manifests;
use model::write;

#[test]
fn secret_types_require_their_keys() {
    let secret = |rest: &str| format!("{{apiVersion: v1, kind: Secret, metadata: {{name: s}}, {rest}}}\n");
    for (rest, path, message) in [
        ("stringData: {a/b: c}", "data[a/b]", "`a/b` may have letters"),
        (
            "data: {a: my_pass}",
            "data[a]",
            "must be base64, has `_`; plain text goes into stringData",
        ),
        (
            "data: {a: admin}",
            "data[a]",
            "must be base64, is incomplete; plain text goes into stringData",
        ),
        (
            "type: kubernetes.io/tls, stringData: {tls.crt: x}",
            "data[tls.key]",
            "is required by type kubernetes.io/tls",
        ),
        (
            "type: kubernetes.io/basic-auth, stringData: {name: x}",
            "data",
            "type kubernetes.io/basic-auth needs one of username and password",
        ),
        (
            "type: kubernetes.io/ssh-auth",
            "data[ssh-privatekey]",
            "is required by type kubernetes.io/ssh-auth",
        ),
        (
            "type: kubernetes.io/dockerconfigjson",
            "data[.dockerconfigjson]",
            "is required by type kubernetes.io/dockerconfigjson",
        ),
        (
            "type: kubernetes.io/dockercfg, stringData: {.dockercfg: hunter2}",
            "data[.dockercfg]",
            "is not JSON",
        ),
        (
            "type: kubernetes.io/service-account-token",
            "metadata.annotations[kubernetes.io/service-account.name]",
            "is required",
        ),
    ] {
        assert_single_error(&secret(rest), path, message);
    }
    let large = "x".repeat(1024 * 1024 + 1);
    assert_single_error(
        &secret(&format!("stringData: {{a: {large}}}")),
        "data",
        "has 1048577 bytes, at most 1048576 are allowed",
    );
    for (container, path, message) in [
        (
            ", envFrom: [{secretRef: {name: A_}}]",
            "envFrom[0].secretRef.name",
            "`A_` is not a DNS-1123 name",
        ),
        (
            ", envFrom: [{secretRef: {name: a}, configMapRef: {name: a}}]",
            "envFrom[0]",
            "secretRef and configMapRef exclude each other",
        ),
        (
            ", env: [{name: A, valueFrom: {secretKeyRef: {name: a}}}]",
            "env[0].valueFrom.secretKeyRef.key",
            "is required",
        ),
    ] {
        assert_single_error(
            &pod(container, ""),
            &format!("spec.containers[0].{path}"),
            message,
        );
    }
    assert_single_error(
        &pod("", ", volumes: [{name: v, secret: {}}]"),
        "spec.volumes[0].secret.secretName",
        "is required",
    );
}

#[test]
fn data_is_read_as_kubernetes_reads_it() {
    // A missing value is empty. The last base64 character of `admin` has excess bits.
    let text = "{apiVersion: v1, kind: Secret, metadata: {name: s}, data: {a: , b: YWRtaW5=}}\n";
    let read = manifests("f.yaml", text.as_bytes()).unwrap_or_else(|refusals| panic!("{refusals}"));
    let json = write::json(&read[0].object);
    assert_eq!(json["data"], serde_json::json!({"a": "", "b": "YWRtaW4="}));
}
