//! Which requests reach a CA.

use leader::Write;
use model::kinds::acme::{DNS_NAMES_MAX, ISSUER_ANNOTATION};
use model::{Kind, crd, object};
use serde_json::{Value, json};
use state::key::ObjectKey;

use super::cluster::{TestCluster, ingress};
use crate::Cluster;
use crate::requests::{Request, collect};

const ISSUER: &str = "acme.bulkhead.io/issuer: ca";

/// Applies the manifests in order, and returns the request for `default/web`.
fn request(manifests: &[String]) -> Option<Request> {
    let cluster = TestCluster::new();
    manifests.iter().for_each(|manifest| cluster.apply(manifest));
    collect(&cluster.state()).remove(&ObjectKey::new(Kind::AcmeCertificate, "default", "web"))
}

/// Returns a second Ingress that uses the Secret `default/web`.
fn sibling(annotations: &str, hosts: &str) -> String {
    ingress("default", "second", annotations, hosts).replace("secretName: second", "secretName: web")
}

#[test]
fn only_annotated_ingresses_of_a_built_in_class_request_certificates() {
    let web = |annotations| ingress("default", "web", annotations, "a.test");
    assert_eq!(request(&[web("")]), None);
    assert_eq!(request(&[web("cert-manager.io/cluster-issuer: ca")]), None);
    assert_eq!(request(&[web(ISSUER).replace("nginx", "other")]), None);
    let merged = request(&[web(ISSUER), sibling(ISSUER, "b.test, a.test")]).unwrap();
    assert_eq!(merged.spec.dns_names, ["a.test", "b.test"]);
    assert_eq!(merged.spec.requested_by, ["Ingress/second", "Ingress/web"]);
    assert_eq!(merged.refusal, None);
}

#[test]
fn requests_that_cannot_or_must_not_be_fulfilled_are_refused() {
    let web = |hosts: &str| ingress("default", "web", ISSUER, hosts);
    let other = |hosts| ingress("other", "web", "", hosts);
    let many = Vec::from_iter((0..=DNS_NAMES_MAX).map(|number| format!("h{number}.test")));
    for (manifests, cause) in [
        (vec![web("'*.a.test'")], "needs the DNS-01 challenge"),
        (vec![web("")], "no host is named"),
        (
            vec![web(&many[1..].join(",")), sibling(ISSUER, &many[0])],
            "101 hosts are requested",
        ),
        (
            vec![
                web("a.test"),
                sibling("acme.bulkhead.io/issuer: second", "b.test"),
            ],
            "2 different issuers",
        ),
        (
            vec![web("a.test"), sibling("cert-manager.io/issuer: ca", "a.test")],
            "left to cert-manager",
        ),
        (
            vec![other("a.test"), web("b.test, a.test")],
            "host a.test belongs to namespace other",
        ),
        (
            vec![other("'*.a.test'"), web("www.a.test")],
            "host www.a.test belongs to namespace other",
        ),
    ] {
        let refusal = request(&manifests).unwrap().refusal.unwrap_or_default();
        assert!(refusal.contains(cause), "{cause}: {refusal}");
    }
}

#[test]
fn owner_and_its_guests_get_certificates_for_a_shared_host() {
    let web = ingress("default", "web", ISSUER, "www.a.test");
    let other = |annotations, hosts| ingress("other", "web", annotations, hosts);
    let shared = "ingress.bulkhead.io/share-hosts-with: default";
    for manifests in [
        [web.clone(), other("", "www.a.test")],
        [web.clone(), other("", "'*.a.test'")],
        [other(shared, "www.a.test"), web.clone()],
        [other(shared, "'*.a.test'"), web.clone()],
    ] {
        assert_eq!(request(&manifests).unwrap().refusal, None, "{manifests:?}");
    }
}

/// Creates an object of the Gateway API with its CRD. It is named `web`, has the issuer annotation, and is accepted if it has a parent.
fn put_gateway_api(cluster: &TestCluster, (kind, plural): (&str, &str), namespace: &str, spec: Value) {
    let group = "gateway.networking.k8s.io";
    let (scope, stored_kind) = match namespace {
        "" => ("Cluster", Kind::ClusterCustomObject),
        _ => ("Namespaced", Kind::CustomObject),
    };
    cluster.apply(&format!(
        "apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {{name: {plural}.{group}, annotations: {{api-approved.kubernetes.io: unapproved}}}}
spec:
  group: {group}
  scope: {scope}
  names: {{kind: {kind}, plural: {plural}}}
  versions: [{{name: v1, served: true, storage: true, schema: {{openAPIV3Schema: {{type: object}}}}}}]
"
    ));
    let mut stored = object::with_key(
        stored_kind,
        namespace,
        &crd::name(&format!("{plural}.{group}"), "web"),
    );
    object::meta_mut(&mut stored).annotations = [(ISSUER_ANNOTATION.to_owned(), "ca".to_owned())].into();
    crd::set_body(&mut stored, json!({ "spec": spec }));
    let key = object::key(&stored);
    cluster.put(stored);
    if spec["parentRefs"].is_array() {
        let conditions = json!([{ "type": "Accepted", "status": "True" }]);
        let accepted =
            json!({ "parents": [{ "parentRef": spec["parentRefs"][0], "conditions": conditions }] });
        let mut stored = cluster.state().get(&key).unwrap();
        crd::set_status(&mut stored, Some(accepted));
        cluster.write(Write::status(stored));
    }
}

#[test]
fn older_ingress_neither_obtains_nor_blocks_the_certificate_of_a_gateway() {
    let cluster = TestCluster::new();
    cluster.request("other", "web", "own.test");
    let class = json!({ "controllerName": gateway::CONTROLLER_NAME });
    put_gateway_api(&cluster, ("GatewayClass", "gatewayclasses"), "", class);
    let tls = json!({ "certificateRefs": [{ "name": "web" }] });
    let listener = json!({ "protocol": "HTTPS", "hostname": "a.test", "tls": tls });
    let spec = json!({ "gatewayClassName": "web", "listeners": [listener] });
    put_gateway_api(&cluster, ("Gateway", "gateways"), "default", spec);
    cluster.request("other", "web", "a.test");
    let refusals = Vec::from_iter(collect(&cluster.state()).into_values().map(|it| it.refusal));
    let [None, Some(refusal)] = &refusals[..] else {
        panic!("{refusals:?}")
    };
    assert!(refusal.contains("belongs to namespace default"), "{refusal}");
}

#[test]
fn gateway_requests_the_secrets_of_its_https_listeners_for_hosts_that_it_may_use() {
    let cluster = TestCluster::new();
    let class = json!({ "controllerName": gateway::CONTROLLER_NAME });
    put_gateway_api(&cluster, ("GatewayClass", "gatewayclasses"), "", class);
    for namespace in ["default", "other"] {
        let spec = json!({ "gatewayClassName": "web", "listeners": [{ "protocol": "HTTP" }] });
        put_gateway_api(&cluster, ("Gateway", "gateways"), namespace, spec);
    }
    let route =
        json!({ "hostnames": ["routed.test"], "parentRefs": [{ "name": "web", "namespace": "default" }] });
    put_gateway_api(&cluster, ("HTTPRoute", "httproutes"), "other", route);
    let foreign = json!({ "hostnames": ["foreign.test"], "parentRefs": [{ "name": "web" }] });
    put_gateway_api(&cluster, ("GRPCRoute", "grpcroutes"), "other", foreign);
    let listeners = [
        ("HTTPS", "a.test", json!({ "name": "web" })),
        (
            "HTTPS",
            "routed.test",
            json!({ "name": "web", "kind": "Secret", "namespace": "default" }),
        ),
        ("HTTPS", "foreign.test", json!({ "name": "zone" })),
        (
            "HTTPS",
            "granted.test",
            json!({ "name": "granted", "namespace": "other" }),
        ),
        ("TLS", "stream.test", json!({ "name": "stream" })),
    ];
    let listeners = listeners.map(|(protocol, hostname, secret)| {
        json!({ "protocol": protocol, "hostname": hostname, "tls": { "certificateRefs": [secret] } })
    });
    let spec = json!({ "gatewayClassName": "web", "listeners": listeners });
    put_gateway_api(&cluster, ("Gateway", "gateways"), "default", spec);

    let requests = Vec::from_iter(collect(&cluster.state()).into_values());
    let [web, zone] = &requests[..] else {
        panic!("{requests:?}")
    };
    assert_eq!(web.spec.dns_names, ["a.test", "routed.test"]);
    assert_eq!(
        (&web.spec.requested_by[..], &web.refusal),
        (&["Gateway/web".to_owned()][..], &None)
    );
    assert!(
        zone.refusal
            .as_ref()
            .unwrap()
            .contains("belongs to namespace other")
    );
}
