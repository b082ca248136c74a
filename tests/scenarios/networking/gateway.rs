//! The Gateway API, tested with clients outside the cluster. docs/internals/gateway-api.md maps the conformance tests to these cases.

mod backends;
mod cases;

use std::time::Duration;

use serde_json::{Value, json};
use tests::cluster::string_at;
use tests::{Cluster, can_run, wait_for};

use self::cases::{Cases, Client};

const MINUTE: Duration = Duration::from_secs(60);
const GROUP: &str = "gateway.networking.k8s.io";
const PROGRAMS: [&str; 3] = ["ip", "nft", "curl"];
/// If set, the path of the Gateway API's own CRDs, which replace the minimal ones.
const CRDS_VARIABLE: &str = "BULKHEAD_GATEWAY_CRDS";
const MANUAL: &str = include_str!("../../../docs/guides/gateway-api.md");

/// The backend of the manual's example.
const FRONT: &str = "
apiVersion: v1
kind: Pod
metadata: {name: front, labels: {app: front}}
spec:
  terminationGracePeriodSeconds: 1
  containers: [{name: web, image: 'hello:1', command: [httpd, -f, -p, '8080', -h, /www]}]
---
apiVersion: v1
kind: Service
metadata: {name: front}
spec: {selector: {app: front}, ports: [{port: 80, targetPort: 8080}]}
";

/// The pool of the manual's class `dedicated`.
const POOL: &str = "
apiVersion: networking.bulkhead.io/v1
kind: AddressPool
metadata: {name: lan}
spec: {addresses: [10.89.0.200-10.89.0.229]}
";

/// Installs CRDs without schemas, so the controller gets no defaults and no validation from them.
pub(crate) fn install_crds(cluster: &Cluster) {
    if let Ok(path) = std::env::var(CRDS_VARIABLE) {
        cluster.ctl_ok(&["apply", "-f", &path]);
        return;
    }
    let kinds = [
        "GatewayClass",
        "Gateway",
        "HTTPRoute",
        "GRPCRoute",
        "TLSRoute",
        "ReferenceGrant",
    ];
    let definitions = kinds.map(|kind| {
        let (suffix, scope) = match kind {
            "GatewayClass" => ("es", "Cluster"),
            _ => ("s", "Namespaced"),
        };
        let plural = kind.to_lowercase() + suffix;
        let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
        json!({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": format!("{plural}.{GROUP}"), "annotations": {"api-approved.kubernetes.io": "unapproved"}},
            "spec": {
                "group": GROUP, "scope": scope, "names": {"kind": kind, "plural": plural},
                "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema, "subresources": {"status": {}}}],
            },
        })
    });
    apply_all(cluster, &definitions);
}

fn apply_all(cluster: &Cluster, objects: &[Value]) {
    let documents: Vec<String> = objects.iter().map(Value::to_string).collect();
    cluster.apply(&documents.join("\n---\n"));
}

/// Returns the manifest in the manual that contains `text`.
fn example(text: &str) -> &'static str {
    let mut blocks = MANUAL
        .split("```yaml\n")
        .skip(1)
        .filter_map(|rest| rest.split("```").next());
    blocks.find(|block| block.contains(text)).expect("the example")
}

/// Waits until a Gateway has `count` addresses, and returns them.
fn addresses(cluster: &Cluster, namespace: &str, name: &str, count: usize) -> Vec<String> {
    wait_for(&format!("{count} addresses of Gateway {name}"), MINUTE, || {
        let text = cluster.ctl_ok(&["get", "gateway", name, "-n", namespace, "-o", "json"]);
        let gateway: Value = serde_json::from_str(&text).expect("JSON");
        let all = gateway["status"]["addresses"].as_array()?.iter();
        let all: Vec<String> = all.map(|address| string_at(address, "/value")).collect();
        (all.len() == count).then_some(all)
    })
}

#[test]
fn gateways_pass_the_equivalents_of_the_conformance_tests() {
    if !can_run(
        "gateways_pass_the_equivalents_of_the_conformance_tests",
        &PROGRAMS,
    ) {
        return;
    }
    let cluster = Cluster::up(1, 2);
    install_crds(&cluster);
    cluster.apply(&[POOL, example("bulkhead.io/address-pool"), FRONT].join("\n---\n"));
    let mut client = Client::new(&cluster);
    let cases = Cases::parse(&[
        include_str!("gateway/core.yaml"),
        include_str!("gateway/extended.yaml"),
    ]);
    apply_all(
        &cluster,
        &[client.fixtures(&["infra", "apps", "other"]), cases.manifests()].concat(),
    );
    for gateway in cases.gateways() {
        client.name(gateway, &addresses(&cluster, "infra", gateway, 1)[0]);
    }
    cluster.wait_ready("front");
    client.expect(&cases.requests());

    cluster.ctl_ok(&["delete", "referencegrant/to-one", "-n", "apps"]);
    client.expect(&["main http://granted.test/ => 500"]);

    // The address returns to the pool with the Gateway.
    let services = || cluster.ctl_ok(&["get", "services", "-n", "infra", "-o", "name"]);
    assert!(services().contains("/gateway-second-"), "{}", services());
    cluster.ctl_ok(&["delete", "gateway/second", "-n", "infra"]);
    wait_for("the deletion of the Gateway's Service", MINUTE, || {
        (!services().contains("/gateway-second-")).then_some(())
    });
}

#[test]
fn gateway_shares_the_addresses_of_the_nodes_with_ingresses() {
    if !can_run(
        "gateway_shares_the_addresses_of_the_nodes_with_ingresses",
        &PROGRAMS,
    ) {
        return;
    }
    let cluster = Cluster::up(1, 2);
    install_crds(&cluster);
    cluster.apply(example("kind: HTTPRoute"));
    cluster.wait_for_diagnosis("httproute/shop", &["Service default/front does not exist"]);
    cluster.wait_for_diagnosis(
        "gateway/public",
        &["listener https: Secret default/shop-tls does not exist"],
    );
    let mut client = Client::new(&cluster);
    apply_all(&cluster, &[client.secret("default", "shop-tls")]);
    cluster.apply(FRONT);
    let nodes = addresses(&cluster, "default", "public", 2);
    client.name("a", &nodes[0]);
    client.name("b", &nodes[1]);
    client.expect(&[
        "a https://shop.example.com/ => 200",
        "b https://shop.example.com/ => 200",
        "b http://shop.example.com/cart => 301 | < location: https://shop.example.com/cart",
        "a http://other.test/ => 404",
    ]);
    cluster.wait_for_diagnosis("httproute/shop", &["nothing is wrong"]);

    an_ingress_keeps_its_host(&cluster, &client);
    a_gateway_shares_its_hosts_only_with_consent(&cluster, &client);
    network_policies_apply(&cluster, &client);

    let balancer = "{apiVersion: v1, kind: Service, metadata: {name: late}, spec: {type: LoadBalancer, ports: [{port: 80}]}}";
    cluster.apply(balancer);
    cluster.wait_for_diagnosis("service/late", &["taken by gateway apps/guest"]);
}

fn an_ingress_keeps_its_host(cluster: &Cluster, client: &Client) {
    apply_all(cluster, &client.fixtures(&["apps"]));
    cluster.apply(
        "{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: site, namespace: apps}, spec: {
          rules: [{host: site.test, http: {paths: [{path: /app, pathType: Prefix, backend: {service: {name: one, port: {number: 80}}}}]}}]}}",
    );
    let route = |name: &str, hostnames: &[&str]| {
        let filter = json!({"type": "RequestRedirect", "requestRedirect": {"hostname": "taken.test"}});
        let rule = json!({"matches": [{"path": {"value": "/app/login"}}], "filters": [filter]});
        let spec = json!({"parentRefs": [{"name": "public"}], "hostnames": hostnames, "rules": [rule]});
        cases::manifest(&format!("HTTPRoute/default/{name}"), &spec)
    };
    apply_all(
        cluster,
        &[
            route("exact", &["site.test"]),
            route("wildcard", &["*.test"]),
            route("any", &[]),
        ],
    );
    client.expect(&[
        "a http://free.test/app/login => 302",
        "a http://site.test/app/login => apps/one",
    ]);
    cluster.wait_for_diagnosis(
        "httproute/exact",
        &["Ingress apps/site receives the requests for site.test"],
    );
    cluster.ctl_ok(&["delete", "ingress/site", "-n", "apps"]);
    client.expect(&["a http://site.test/app/login => 302"]);
    cluster.wait_for_diagnosis("httproute/exact", &["nothing is wrong"]);
}

fn a_gateway_shares_its_hosts_only_with_consent(cluster: &Cluster, client: &Client) {
    let listener = json!({"name": "http", "port": 80, "protocol": "HTTP", "hostname": "guest.test"});
    let gateway = json!({"gatewayClassName": "bulkhead", "listeners": [listener]});
    let route =
        json!({"parentRefs": [{"name": "guest"}], "rules": [{"backendRefs": [{"name": "two", "port": 80}]}]});
    apply_all(
        cluster,
        &[
            cases::manifest("Gateway/apps/guest", &gateway),
            cases::manifest("HTTPRoute/apps/guest", &route),
        ],
    );
    wait_for("the conflict", MINUTE, || {
        let diagnosis = cluster.ctl(&["why", "gateway/guest", "-n", "apps"]).stdout;
        diagnosis
            .contains("Gateway default/public serves all hosts")
            .then_some(())
    });
    client.expect(&["a http://guest.test/ => 404"]);
    cluster.ctl_ok(&[
        "annotate",
        "gateway/public",
        "ingress.bulkhead.io/share-hosts-with=apps",
    ]);
    client.expect(&["a http://guest.test/ => apps/two"]);
}

fn network_policies_apply(cluster: &Cluster, client: &Client) {
    let policy = |rules: &str| {
        let spec = format!("{{podSelector: {{}}, ingress: [{rules}]}}");
        cluster.apply(&format!(
            "{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{name: closed}}, spec: {spec}}}"
        ));
    };
    policy("");
    cluster.wait_for_diagnosis("httproute/shop", &["blocks the ingress controller"]);
    policy("{from: [{namespaceSelector: {matchLabels: {bulkhead.io/ingress-controller: 'true'}}}]}");
    cluster.wait_for_diagnosis("httproute/shop", &["nothing is wrong"]);
    client.expect(&[
        "a https://shop.example.com/ => 200",
        "b https://shop.example.com/ => 200",
    ]);
}
