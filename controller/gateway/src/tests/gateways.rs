//! The status of GatewayClasses, Gateways and listeners.

use serde_json::json;

use super::*;
use crate::{SUPPORTED_FEATURES, diagnosis};

const MAIN: &str = "Gateway/infra/main";

fn https(reference: &str) -> String {
    format!("{{name: https, port: 443, protocol: HTTPS, tls: {{certificateRefs: [{reference}]}}}}")
}

fn with_hostname(hostname: &str) -> String {
    format!("{{name: http, port: 80, protocol: HTTP, hostname: '{hostname}'}}")
}

fn kinds(listener: &Value) -> Vec<&str> {
    items(&listener["supportedKinds"])
        .map(|it| it["kind"].as_str().unwrap())
        .collect()
}

#[test]
fn class_is_accepted_at_each_generation() {
    let mut world = World::new();
    world.put(
        "GatewayClass//edge",
        "spec: {controllerName: bulkhead.io/gateway, description: changed}",
    );
    let status = world.status("GatewayClass//edge");
    assert_eq!(condition(&status, "Accepted"), "True Accepted");
    assert_eq!(generations(&status), [2].into());
    assert_eq!(status["supportedFeatures"][0], json!({"name": "GRPCRoute"}));
    assert!(SUPPORTED_FEATURES.is_sorted());
}

#[test]
fn objects_of_other_controllers_get_no_status() {
    let mut world = World::new();
    world.put("GatewayClass//edge", "spec: {controllerName: example.com/other}");
    world.gateway("infra/main", HTTP);
    world.route("HTTPRoute/infra/web", "");
    assert_eq!(world.status(MAIN), Value::Null);
    assert_eq!(world.status("HTTPRoute/infra/web"), Value::Null);
    assert_eq!(world.gateway_view("infra/main"), None);
}

#[test]
fn parameters_are_rejected() {
    let mut world = World::new();
    let reference = "parametersRef: {group: example.com, kind: Settings, name: big}";
    world.put(
        MAIN,
        &format!("spec: {{gatewayClassName: edge, listeners: [{HTTP}], infrastructure: {{{reference}}}}}"),
    );
    assert_eq!(
        condition(&world.status(MAIN), "Accepted"),
        "False InvalidParameters"
    );
    assert_eq!(world.gateway_view("infra/main"), None);

    world.gateway("infra/main", HTTP);
    world.put(
        "GatewayClass//edge",
        &format!("spec: {{controllerName: bulkhead.io/gateway, {reference}}}"),
    );
    for target in [MAIN, "GatewayClass//edge"] {
        assert_eq!(
            condition(&world.status(target), "Accepted"),
            "False InvalidParameters"
        );
    }
}

#[test]
fn client_certificate_validation_is_rejected_instead_of_ignored() {
    let mut world = World::new();
    world.put(
        MAIN,
        &format!("spec: {{gatewayClassName: edge, listeners: [{HTTP}], tls: {{frontend: {{}}}}}}"),
    );
    assert_eq!(condition(&world.status(MAIN), "Accepted"), "False Invalid");
    assert!(message(&world.status(MAIN), "Accepted").starts_with("spec.tls: "));
    assert_eq!(
        condition(&world.listener("infra/main", "http"), "Programmed"),
        "False Invalid"
    );
    assert_eq!(world.gateway_view("infra/main"), None);
}

#[test]
fn gateway_status_follows_each_generation() {
    let mut world = World::new();
    world.gateway("infra/main", HTTP);
    let first = world.status(MAIN);
    assert_eq!(condition(&first, "Accepted"), "True Accepted");
    assert_eq!(condition(&first, "Programmed"), "True Programmed");
    assert_eq!(
        first["addresses"],
        json!([{"type": "IPAddress", "value": NODE_ADDRESS}])
    );
    assert_eq!(generations(&first), [1].into());

    let mut extended = first.clone();
    let foreign = json!({"type": "example.com/Audited", "status": "True", "reason": "Seen"});
    extended["conditions"].as_array_mut().unwrap().push(foreign);
    world.set_status(&id(MAIN), extended);
    world.gateway("infra/main", &with_hostname("a.test"));
    let second = world.status(MAIN);
    assert_eq!(generations(&second), [2].into());
    assert_eq!(condition(&second, "example.com/Audited"), "True Seen");
    let [before, after] = [&first, &second].map(|status| &find(status, "Accepted")["lastTransitionTime"]);
    assert_eq!(before, after);
}

#[test]
fn listeners_can_be_added_and_removed() {
    let mut world = World::new();
    world.put("Secret/infra/site", KEY_PAIR);
    world.gateway("infra/main", HTTP);
    world.route("HTTPRoute/infra/web", "");
    world.gateway("infra/main", &format!("{HTTP}, {}", https("{name: site}")));
    for name in ["http", "https"] {
        let listener = world.listener("infra/main", name);
        assert_eq!(condition(&listener, "Accepted"), "True Accepted");
        assert_eq!(condition(&listener, "ResolvedRefs"), "True ResolvedRefs");
        assert_eq!(condition(&listener, "Programmed"), "True Programmed");
        assert_eq!(condition(&listener, "Conflicted"), "False NoConflicts");
        assert_eq!(listener["attachedRoutes"], 1);
        assert_eq!(kinds(&listener), ["HTTPRoute", "GRPCRoute"]);
    }
    world.gateway("infra/main", &https("{name: site}"));
    assert_eq!(world.listener("infra/main", "http"), Value::Null);
    assert_eq!(generations(&world.status(MAIN)), [3].into());
    let attachments = world.route_view("HTTPRoute/infra/web").unwrap().attachments;
    assert_eq!(
        Vec::from_iter(attachments.iter().map(|it| &it.listener)),
        ["https"]
    );
}

#[test]
fn unsupported_protocol_rejects_only_its_listener() {
    let mut world = World::new();
    let other = "{name: other, port: 80, protocol: example.com/quic}";
    world.gateway("infra/main", other);
    assert_eq!(
        condition(&world.status(MAIN), "Accepted"),
        "False ListenersNotValid"
    );
    world.gateway("infra/main", &format!("{HTTP}, {other}"));
    assert_eq!(
        condition(&world.status(MAIN), "Accepted"),
        "True ListenersNotValid"
    );
    let listener = world.listener("infra/main", "other");
    assert_eq!(condition(&listener, "Accepted"), "False UnsupportedProtocol");
    assert_eq!(listener["supportedKinds"], json!([]));
    assert_eq!(world.gateway_view("infra/main").unwrap().listeners.len(), 1);

    world.gateway(
        "infra/main",
        "{name: tls, port: 443, protocol: TLS, tls: {mode: Terminate}}",
    );
    assert_eq!(
        condition(&world.listener("infra/main", "tls"), "Accepted"),
        "False UnsupportedValue"
    );
}

#[test]
fn unknown_route_kind_is_reported_and_not_supported() {
    let mut world = World::new();
    for (listed, supported) in [
        ("{kind: TLSRoute}", &[][..]),
        ("{group: example.com, kind: HTTPRoute}", &[]),
        ("{kind: FancyRoute}, {kind: HTTPRoute}", &["HTTPRoute"]),
    ] {
        let listener =
            format!("{{name: http, port: 80, protocol: HTTP, allowedRoutes: {{kinds: [{listed}]}}}}");
        world.gateway("infra/main", &listener);
        let listener = world.listener("infra/main", "http");
        assert_eq!(condition(&listener, "ResolvedRefs"), "False InvalidRouteKinds");
        assert_eq!(kinds(&listener), supported);
    }
}

#[test]
fn unusable_certificate_is_reported_until_it_is_fixed() {
    let mut world = World::new();
    world.put("Secret/infra/site", KEY_PAIR);
    world.put(
        "Secret/infra/garbage",
        "type: kubernetes.io/tls, stringData: {tls.crt: one, tls.key: two}",
    );
    world.put(
        "Secret/infra/opaque",
        &KEY_PAIR.replace("kubernetes.io/tls", "Opaque"),
    );
    for reference in [
        "",
        "{name: site, group: example.com}",
        "{name: site, kind: ConfigMap}",
        "{name: garbage}",
        "{name: opaque}",
        "{name: later}",
    ] {
        world.gateway("infra/main", &https(reference));
        let listener = world.listener("infra/main", "https");
        assert_eq!(
            condition(&listener, "ResolvedRefs"),
            "False InvalidCertificateRef",
            "{reference}"
        );
        assert_eq!(condition(&listener, "Programmed"), "False Invalid", "{reference}");
    }
    let findings = diagnosis::findings(&world.store.0[&key(MAIN)]);
    let messages: Vec<_> = findings.iter().map(|it| &it.message).collect();
    assert_eq!(messages, ["listener https: Secret infra/later does not exist"]);
    world.put("Secret/infra/later", KEY_PAIR);
    assert_eq!(
        condition(&world.listener("infra/main", "https"), "Programmed"),
        "True Programmed"
    );
}

/// Returns a cluster whose Gateway refers to a Secret in another namespace.
fn with_foreign_secret() -> World {
    let mut world = World::new();
    world.put("Secret/shop/site", KEY_PAIR);
    world.gateway("infra/main", &https("{namespace: shop, name: site}"));
    world
}

#[track_caller]
fn assert_secret_is_sent(world: &World, is_sent: bool) {
    let expected = if is_sent {
        "True ResolvedRefs"
    } else {
        "False RefNotPermitted"
    };
    assert_eq!(
        condition(&world.listener("infra/main", "https"), "ResolvedRefs"),
        expected
    );
    let certificates = &world.gateway_view("infra/main").unwrap().listeners[0].certificates;
    assert_eq!(certificates[..], ["shop/site"][..usize::from(is_sent)]);
}

#[test]
fn secret_of_another_namespace_needs_a_grant() {
    assert_secret_is_sent(&with_foreign_secret(), false);
}

#[test]
fn grant_for_other_objects_does_not_permit_a_secret() {
    let mut world = with_foreign_secret();
    world.grant(
        "infra/wrong-namespace",
        "kind: Gateway, namespace: infra",
        "kind: Secret",
    );
    world.grant(
        "shop/from-kind",
        "kind: HTTPRoute, namespace: infra",
        "kind: Secret",
    );
    world.grant(
        "shop/from-namespace",
        "kind: Gateway, namespace: shop",
        "kind: Secret",
    );
    world.grant("shop/to-kind", "kind: Gateway, namespace: infra", "kind: Service");
    world.grant(
        "shop/to-name",
        "kind: Gateway, namespace: infra",
        "kind: Secret, name: other",
    );
    for (from, to) in [
        ("example.com", "''"),
        ("gateway.networking.k8s.io", "example.com"),
    ] {
        let from = format!("{{group: {from}, kind: Gateway, namespace: infra}}");
        let fields = format!("spec: {{from: [{from}], to: [{{group: {to}, kind: Secret}}]}}");
        world.put("ReferenceGrant/shop/group", &fields);
        assert_secret_is_sent(&world, false);
    }
}

#[test]
fn grant_for_all_secrets_permits_one_until_it_is_deleted() {
    let mut world = with_foreign_secret();
    world.grant("shop/all", "kind: Gateway, namespace: infra", "kind: Secret");
    assert_secret_is_sent(&world, true);
    world.delete("ReferenceGrant/shop/all");
    assert_secret_is_sent(&world, false);
}

#[test]
fn grant_for_one_secret_permits_it() {
    let mut world = with_foreign_secret();
    world.grant(
        "shop/one",
        "kind: Gateway, namespace: infra",
        "kind: Secret, name: site",
    );
    assert_secret_is_sent(&world, true);
}

#[test]
fn attached_routes_counts_accepted_routes_despite_unresolved_references() {
    let mut world = World::new();
    world.gateway(
        "infra/main",
        &format!("{}, {}", with_hostname("a.test"), https("{name: missing}")),
    );
    world.route(
        "HTTPRoute/infra/both",
        "rules: [{backendRefs: [{name: missing, port: 80}]}]",
    );
    world.route("HTTPRoute/infra/secure", "hostnames: [b.test]");
    world.route("HTTPRoute/shop/not-allowed", "");
    let counts = |world: &World| {
        ["http", "https"].map(|it| world.listener("infra/main", it)["attachedRoutes"].clone())
    };
    assert_eq!(counts(&world), [1, 2]);
    world.delete("HTTPRoute/infra/both");
    assert_eq!(counts(&world), [0, 1]);
}

#[test]
fn indistinct_listeners_are_all_rejected() {
    let mut world = World::new();
    for (second, reason) in [
        ("port: 443, protocol: HTTPS", "HostnameConflict"),
        (
            "port: 443, protocol: TLS, tls: {mode: Passthrough}",
            "ProtocolConflict",
        ),
    ] {
        world.gateway(
            "infra/main",
            &format!("{HTTP}, {}, {{name: second, {second}}}", https("")),
        );
        for name in ["https", "second"] {
            let listener = world.listener("infra/main", name);
            assert_eq!(condition(&listener, "Conflicted"), format!("True {reason}"));
            assert_eq!(condition(&listener, "Accepted"), format!("False {reason}"));
        }
        assert_eq!(world.gateway_view("infra/main").unwrap().listeners.len(), 1);
    }
}

#[test]
fn shared_addresses_serve_only_the_ports_80_and_443() {
    let mut world = World::new();
    for port in [8080, 443] {
        world.gateway(
            "infra/main",
            &format!("{{name: http, port: {port}, protocol: HTTP}}"),
        );
        let listener = world.listener("infra/main", "http");
        assert_eq!(condition(&listener, "Accepted"), "False PortUnavailable");
        assert!(message(&listener, "Accepted").contains(crate::POOL_ANNOTATION));
    }
}

#[test]
fn newer_gateway_cannot_take_hosts_at_the_shared_addresses() {
    let mut world = World::new();
    world.gateway("infra/main", &with_hostname("*.a.test"));
    for (gateway, hostname, is_served) in [
        ("infra/same", "*.a.test", false),
        ("infra/narrower", "x.a.test", true),
        ("shop/narrower", "y.a.test", false),
        ("shop/unrelated", "b.test", true),
        ("shop/wider", "*.test", true),
    ] {
        world.gateway(gateway, &with_hostname(hostname));
        assert_eq!(world.gateway_view(gateway).is_some(), is_served, "{gateway}");
    }
    let listener = world.listener("shop/narrower", "http");
    assert_eq!(condition(&listener, "Conflicted"), "True HostnameConflict");
    assert!(message(&listener, "Conflicted").starts_with("Gateway infra/main serves *.a.test on port 80"));

    world.put(
        "Namespace//infra",
        "metadata: {annotations: {ingress.bulkhead.io/share-hosts-with: 'other, shop'}}",
    );
    assert!(world.gateway_view("shop/narrower").is_some());
    world.delete(MAIN);
    assert!(world.gateway_view("infra/same").is_some());
}

#[test]
fn hostname_is_protected_on_both_ports() {
    let mut world = World::new();
    world.gateway(
        "infra/main",
        "{name: https, port: 443, protocol: HTTPS, hostname: a.test}",
    );
    world.gateway("shop/plain", &with_hostname("a.test"));
    world.gateway("infra/plain", &with_hostname("a.test"));
    assert_eq!(world.gateway_view("shop/plain"), None);
    assert!(world.gateway_view("infra/plain").is_some());
}

#[test]
fn update_of_an_older_gateway_reports_the_gateway_that_it_would_displace() {
    let mut world = World::new();
    world.gateway("shop/old", &with_hostname("own.test"));
    world.gateway("infra/main", &with_hostname("*.a.test"));
    for (hostname, displaces) in [
        ("own.test", false),
        ("b.test", false),
        ("x.a.test", true),
        ("*.test", true),
    ] {
        let spec = format!(
            "spec: {{gatewayClassName: edge, listeners: [{}]}}",
            with_hostname(hostname)
        );
        let updated = build("Gateway/shop/old", &spec);
        let displaced = crate::displaced_gateways(&world.store, &mut world.store.0.values(), &updated);
        assert_eq!(
            displaced,
            Vec::from_iter(displaces.then(|| id(MAIN))),
            "{hostname}"
        );
    }
}

#[test]
fn tls_listeners_report_overlapping_hostnames_while_they_overlap() {
    let mut world = World::new();
    let tls = |(name, host)| format!("{{name: {name}, port: 443, protocol: HTTPS, hostname: '{host}'}}");
    for (wildcard, wanted) in [("*.a.test", "True OverlappingHostnames"), ("*.c.test", "absent ")] {
        let listeners = [("shop", "shop.a.test"), ("all", wildcard), ("blog", "b.test")].map(tls);
        world.gateway("infra/main", &format!("{HTTP}, {}", listeners.join(", ")));
        let found = ["shop", "all", "blog", "http"]
            .map(|name| condition(&world.listener("infra/main", name), "OverlappingTLSConfig"));
        assert_eq!(found, [wanted, wanted, "absent ", "absent "]);
    }
}

#[test]
fn class_reports_whether_the_version_of_the_crds_is_supported() {
    let (mut world, target) = (
        World::new(),
        format!("CustomResourceDefinition//{}", crate::GATEWAYS),
    );
    for (version, expected) in [
        (None, "False UnsupportedVersion"),
        (Some("v1.6.1"), "True SupportedVersion"),
        (Some("v1.60.0"), "False UnsupportedVersion"),
    ] {
        let mut definition = object::with_key(Kind::CustomResourceDefinition, "", crate::GATEWAYS);
        let annotation = version.map(|it| (format!("{}/bundle-version", crate::GROUP), it.to_owned()));
        object::meta_mut(&mut definition).annotations.extend(annotation);
        world.replace(&target, Some(definition));
        let status = world.status("GatewayClass//edge");
        assert_eq!(condition(&status, "SupportedVersion"), expected);
        assert_eq!(condition(&status, "Accepted"), "True Accepted");
    }
}

#[test]
fn gateway_summarizes_the_references_of_its_listeners() {
    let mut world = World::new();
    world.gateway("infra/main", &https("{name: tls}"));
    assert_eq!(
        condition(&world.status(MAIN), "ResolvedRefs"),
        "False ListenersNotResolved"
    );
    world.put("Secret/infra/tls", KEY_PAIR);
    assert_eq!(
        condition(&world.status(MAIN), "ResolvedRefs"),
        "True ResolvedRefs"
    );
}
