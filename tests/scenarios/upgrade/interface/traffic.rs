//! Records the responses of the ingress proxy for one site of each annotation family.

use std::process::Command;

use proto::Feature;
use serde_json::{Map, Value, json};
use tests::cluster::run;
use tests::wait_for;

use super::{MINUTE, Recording};

const ALL: (u32, u32) = (0, u32::MAX);
const WITH_FILTERS: (u32, u32) = (19, u32::MAX);
/// Later releases refuse these annotations.
const UNCHECKED: (u32, u32) = (0, 15);

/// The name of each site, the schema levels that store it, its status code and its annotations. The default prefix is ingress-nginx's.
const SITES: &[(&str, (u32, u32), u16, &str)] = &[
    ("plain", ALL, 200, ""),
    ("rewrite", ALL, 404, "rewrite-target=/missing"),
    ("https", ALL, 308, "force-ssl-redirect=true"),
    (
        "tuning",
        ALL,
        200,
        "proxy-body-size=1m proxy-read-timeout=90 proxy-buffer-size=8k",
    ),
    (
        "streaming",
        ALL,
        200,
        "proxy-request-buffering=off backend-protocol=HTTP",
    ),
    ("issuer", ALL, 200, "cert-manager.io/cluster-issuer=main"),
    (
        "traefik",
        ALL,
        200,
        "traefik.ingress.kubernetes.io/router.entrypoints=web",
    ),
    ("hsts", UNCHECKED, 200, "ingress.kubernetes.io/hsts-max-age=600"),
    (
        "gke",
        UNCHECKED,
        200,
        "networking.gke.io/v1beta1.FrontendConfig=main",
    ),
    (
        "shared",
        WITH_FILTERS,
        200,
        "ingress.bulkhead.io/share-hosts-with=idle",
    ),
    (
        "allowed",
        WITH_FILTERS,
        200,
        "allowlist-source-range=10.89.0.0/16",
    ),
    ("denied", WITH_FILTERS, 403, "denylist-source-range=10.89.0.0/16"),
    (
        "basic",
        WITH_FILTERS,
        401,
        "auth-type=basic auth-secret=users auth-realm=staff",
    ),
    (
        "external",
        WITH_FILTERS,
        200,
        "auth-url=http://web.default.svc.cluster.local/",
    ),
    ("cors", WITH_FILTERS, 200, "enable-cors=true"),
    ("sticky", WITH_FILTERS, 200, "affinity=cookie"),
    (
        "moved",
        WITH_FILTERS,
        301,
        "permanent-redirect=http://plain.test/",
    ),
    ("root", WITH_FILTERS, 302, "app-root=/app"),
    (
        "limited",
        WITH_FILTERS,
        200,
        "limit-rps=1000 limit-connections=10",
    ),
];

/// Returns the manifests of the Ingresses that a release stores.
pub(super) fn ingresses(level: u32) -> Vec<String> {
    sites(level)
        .map(|(name, _, annotations)| ingress("default", name, "/", annotations))
        .collect()
}

/// Returns an Ingress for the host NAME.test.
pub(super) fn ingress(namespace: &str, name: &str, path: &str, annotations: &str) -> String {
    let pairs = annotations.split_whitespace().map(|pair| {
        let (key, value) = pair.split_once('=').expect("KEY=VALUE");
        let prefix = if key.contains('/') {
            ""
        } else {
            "nginx.ingress.kubernetes.io/"
        };
        (format!("{prefix}{key}"), Value::from(value))
    });
    let path = json!({"path": path, "pathType": "Prefix", "backend": {"service": {"name": "web", "port": {"number": 80}}}});
    let ingress = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
        "metadata": {"name": name, "namespace": namespace, "annotations": Map::from_iter(pairs)},
        "spec": {"rules": [{"host": format!("{name}.test"), "http": {"paths": [path]}}]},
    });
    ingress.to_string()
}

/// Waits until each site returns its status code, so that the recording shows working sites.
pub(super) fn record_when_served(level: u32) -> Recording {
    for (name, code) in hosts(level) {
        wait_for(&format!("{code} from {name}.test"), MINUTE, || {
            fetch(name).starts_with(&format!("HTTP/1.1 {code}")).then_some(())
        });
    }
    record(level)
}

/// Records the status line, the headers and the body of each site.
pub(super) fn record(level: u32) -> Recording {
    let mut recording = Recording::new();
    for (name, _) in hosts(level) {
        let response = fetch(name);
        let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
        let fields = head
            .lines()
            .map(|line| line.split_once(": ").unwrap_or(("status", line)));
        for (field, value) in fields.chain([("body", body)]) {
            recording.insert(format!("{name}.test {}", field.to_lowercase()), value.to_owned());
        }
        recording.remove(&format!("{name}.test date"));
    }
    recording
}

fn sites(level: u32) -> impl Iterator<Item = (&'static str, u16, &'static str)> {
    let stored = SITES
        .iter()
        .filter(move |(_, (first, last), ..)| (*first..=*last).contains(&level));
    stored.map(|(name, _, code, annotations)| (*name, *code, *annotations))
}

fn hosts(level: u32) -> impl Iterator<Item = (&'static str, u16)> {
    let gateway = (Feature::GatewayApi.is_in(level)).then_some(("gateway", 200));
    sites(level).map(|(name, code, _)| (name, code)).chain(gateway)
}

fn fetch(name: &str) -> String {
    let mut curl = Command::new("curl");
    curl.args(["-si", "--noproxy", "*", "--max-time", "5", "10.89.0.11"]);
    curl.args([
        "-H",
        "Origin: http://plain.test",
        "-H",
        &format!("Host: {name}.test"),
    ]);
    run(&mut curl).stdout
}
