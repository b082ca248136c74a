//! Validation and table output of Ingresses.

use crate::helpers::assert_single_error;
use model::read::manifests;
use model::{object, rules::Cell};

const SERVICE: &str = "service: {name: web, port: {number: 80}}";

fn manifest(spec: &str) -> String {
    format!("{{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {{name: i}}, spec: {{{spec}}}}}\n")
}

fn with_path(path: &str) -> String {
    manifest(&format!(
        "rules: [{{http: {{paths: [{{{path}, backend: {{{SERVICE}}}}}]}}}}]"
    ))
}

#[test]
fn invalid_ingress_is_rejected_with_its_field_path() {
    let rule = |host: &str| {
        manifest(&format!(
            "rules: [{{host: \"{host}\"}}], defaultBackend: {{{SERVICE}}}"
        ))
    };
    let backend = |backend: &str| manifest(&format!("defaultBackend: {{{backend}}}"));
    let path = "spec.rules[0].http.paths[0].path";
    for (text, place, message) in [
        (manifest("ingressClassName: bulkhead"), "spec", "has no backend"),
        (rule("192.0.2.1"), "spec.rules[0].host", "192.0.2.1 is an address"),
        (
            rule("a.*.com"),
            "spec.rules[0].host",
            "`a.*.com`: a wildcard must be",
        ),
        (with_path("path: a, pathType: Prefix"), path, "must begin with /"),
        (
            with_path("path: \"/a//b\", pathType: Exact"),
            path,
            "must not contain //",
        ),
        (
            backend("service: {name: web, port: {name: http, number: 80}}"),
            "spec.defaultBackend.service.port",
            "must have a name or a number, not both",
        ),
        (
            manifest(&format!(
                "defaultBackend: {{{SERVICE}}}, tls: [{{hosts: [a.example.com], secretName: A_}}]"
            )),
            "spec.tls[0].secretName",
            "`A_` is not a DNS-1123 name",
        ),
    ] {
        assert_single_error(&text, place, message);
    }
}

#[test]
fn common_third_party_ingresses_are_accepted() {
    for text in [
        with_path("path: \"/\", pathType: ImplementationSpecific"),
        with_path("pathType: ImplementationSpecific"),
        manifest(&format!(
            "defaultBackend: {{{SERVICE}}}, tls: [{{hosts: [\"*.example.com\"], secretName: s}}]"
        )),
        manifest(&format!(
            "defaultBackend: {{{SERVICE}}}, tls: [{{hosts: [a.example.com]}}]"
        )),
    ] {
        assert!(manifests("f.yaml", text.as_bytes()).is_ok(), "{text}");
    }
}

#[test]
fn table_row_matches_kubectl() {
    let rules = ["a.x", "b.x", "c.x", "d.x"]
        .map(|host| format!("{{host: {host}}}"))
        .join(", ");
    let text = manifest(&format!(
        "ingressClassName: nginx, defaultBackend: {{{SERVICE}}}, tls: [{{secretName: s}}], rules: [{rules}]"
    ));
    let object = manifests("f.yaml", text.as_bytes()).unwrap().remove(0).object;
    let row: Vec<Cell> = object::table_row(&object, 0);
    let texts: Vec<&str> = row.iter().map(|cell| cell.text.as_str()).collect();
    assert_eq!(
        texts[..5],
        ["i", "nginx", "a.x,b.x,c.x + 1 more...", "", "80, 443"]
    );
}
