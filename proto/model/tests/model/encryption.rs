//! Validation of the annotations that configure encryption of pod traffic.

use crate::refusals::{check, pod};
use model::read::manifests;

const KEY: &str = "bulkhead.io/encryption";

fn namespace(name: &str, annotation: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: Namespace, metadata: {{name: {name}, annotations: {{{annotation}}}}}}}\n"
    )
}

#[test]
fn one_namespace_says_it_for_the_cluster_and_no_other_object_does() {
    for value in ["wireguard", "none"] {
        let text = namespace("kube-system", &format!("{KEY}: {value}"));
        manifests("f.yaml", text.as_bytes()).unwrap();
    }
    let path = format!("metadata.annotations[{KEY}]");
    let asking = format!("{KEY}: wireguard");
    let told = "is for the whole cluster: write it into the namespace kube-system";
    check(&namespace("shop", &asking), &path, told);
    let annotated = format!("metadata: {{annotations: {{{asking}}}, name: p");
    check(
        &pod("", "").replace("metadata: {name: p", &annotated),
        &path,
        told,
    );
}

#[test]
fn a_way_to_encrypt_that_there_is_not_is_refused() {
    let path = format!("metadata.annotations[{KEY}]");
    let text = namespace("kube-system", &format!("{KEY}: ipsec"));
    check(&text, &path, "must be wireguard or none");
    let text = namespace("kube-system", "bulkhead.io/encription: wireguard");
    check(
        &text,
        "metadata.annotations[bulkhead.io/encription]",
        "unknown annotation; did you mean `bulkhead.io/encryption`?",
    );
    let text = namespace("kube-system", &format!("{KEY}-keys: {}", "x".repeat(65)));
    check(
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
        check(
            &text(value),
            &format!("metadata.annotations[{KEY}-port]"),
            message,
        );
    }
}
