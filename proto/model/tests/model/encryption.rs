//! Validation of the annotations that configure encryption of pod traffic.

use crate::helpers::{assert_single_error, pod};
use model::read::manifests;

const KEY: &str = "bulkhead.io/encryption";

fn namespace(name: &str, annotation: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: Namespace, metadata: {{name: {name}, annotations: {{{annotation}}}}}}}\n"
    )
}

#[test]
fn encryption_annotation_is_allowed_only_on_kube_system() {
    for value in ["wireguard", "none"] {
        let text = namespace("kube-system", &format!("{KEY}: {value}"));
        manifests("f.yaml", text.as_bytes()).unwrap();
    }
    let path = format!("metadata.annotations[{KEY}]");
    let annotation = format!("{KEY}: wireguard");
    let message = "is for the whole cluster: write it into the namespace kube-system";
    assert_single_error(&namespace("shop", &annotation), &path, message);
    let annotated = format!("metadata: {{annotations: {{{annotation}}}, name: p");
    assert_single_error(
        &pod("", "").replace("metadata: {name: p", &annotated),
        &path,
        message,
    );
}

#[test]
fn invalid_encryption_annotations_are_rejected() {
    let path = format!("metadata.annotations[{KEY}]");
    let text = namespace("kube-system", &format!("{KEY}: ipsec"));
    assert_single_error(&text, &path, "must be wireguard or none");
    let text = namespace("kube-system", "bulkhead.io/encription: wireguard");
    assert_single_error(
        &text,
        "metadata.annotations[bulkhead.io/encription]",
        "unknown annotation; did you mean `bulkhead.io/encryption`?",
    );
    let text = namespace("kube-system", &format!("{KEY}-keys: {}", "x".repeat(65)));
    assert_single_error(
        &text,
        &format!("metadata.annotations[{KEY}-keys]"),
        "has 65 bytes, at most 64 are allowed",
    );
}

#[test]
fn wireguard_port_must_be_unprivileged_and_free_of_other_cluster_ports() {
    let text = |value: &str| namespace("kube-system", &format!("{KEY}-port: '{value}'"));
    manifests("f.yaml", text("51900").as_bytes()).unwrap();
    let range = "must be a port from 1024 to 65534; WireGuard uses it and the next port";
    for (value, message) in [
        ("443", range),
        ("65535", range),
        ("4788", "would use port 4789, which is reserved for VXLAN"),
        (
            "29999",
            "would use port 30000, which is in the range of node ports",
        ),
    ] {
        assert_single_error(
            &text(value),
            &format!("metadata.annotations[{KEY}-port]"),
            message,
        );
    }
}
