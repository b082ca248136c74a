//! Tests of Gateways in the table.

use std::time::Duration;

use http::StatusCode;
use rpc::v1::{
    Desired, GatewayListener, GatewayView, HeaderChanges, Item, NameValue, PathChange, RouteAttachment,
    RouteBackend, RouteFilters, RouteMatch, RouteRedirect, RouteRewrite, RouteRule, RouteView, item,
};

use super::{certificate, client, ingress, ingress_item, service};
use crate::proxy::head::ResponseHead;
use crate::proxy::routing::{HttpVersion, PortProtocol, TableBuilder};

/// Returns the Gateway `default/main`. Each listener is a name, a protocol, a port and a hostname, and has the certificate of its name.
pub(super) fn gateway(address: &str, listeners: &[(&str, &str, u32, &str)]) -> Item {
    let listeners = listeners
        .iter()
        .map(|(name, protocol, port, hostname)| GatewayListener {
            name: (*name).to_owned(),
            protocol: (*protocol).to_owned(),
            port: *port,
            hostname: (*hostname).to_owned(),
            certificates: Vec::from_iter((*protocol == "HTTPS").then(|| format!("default/{name}"))),
        });
    let view = GatewayView {
        namespace: "default".to_owned(),
        name: "main".to_owned(),
        address: address.to_owned(),
        listeners: listeners.collect(),
    };
    Item {
        key: "Gateway/default/main".to_owned(),
        item: Some(item::Item::Gateway(view)),
        ..Item::default()
    }
}

/// Returns a route for `KIND/NAME` that is attached to a listener of [`gateway`] with one hostname.
pub(super) fn route(reference: &str, listener: &str, hostname: &str, rules: Vec<RouteRule>) -> Item {
    let (kind, name) = reference.split_once('/').unwrap();
    let view = RouteView {
        kind: kind.to_owned(),
        namespace: "default".to_owned(),
        name: name.to_owned(),
        created: 0,
        attachments: vec![RouteAttachment {
            gateway: "default/main".to_owned(),
            listener: listener.to_owned(),
            hostnames: vec![hostname.to_owned()],
        }],
        rules,
    };
    Item {
        key: format!("{kind}/default/{name}"),
        item: Some(item::Item::Route(view)),
        ..Item::default()
    }
}

/// Returns a rule for a path, which begins with `=` if it is exact and without a slash for a gRPC method.
pub(super) fn rule(path: &str, service: u16) -> RouteRule {
    let path_type = match path.as_bytes()[0] {
        b'=' => "Exact",
        b'/' => "Prefix",
        _ => "GRPCMethod",
    };
    RouteRule {
        matches: vec![RouteMatch {
            path_type: path_type.to_owned(),
            path: path.trim_start_matches('=').to_owned(),
            ..RouteMatch::default()
        }],
        backends: vec![weighted(&format!("default/{service}"), 1)],
        ..RouteRule::default()
    }
}

pub(super) fn pair(name: &str, value: &str) -> NameValue {
    NameValue {
        name: name.to_owned(),
        value: value.to_owned(),
    }
}

fn weighted(service: &str, weight: u32) -> RouteBackend {
    RouteBackend {
        service: service.to_owned(),
        port: 80,
        weight,
        ..RouteBackend::default()
    }
}

/// Returns a table with one route for all hosts at the shared port 80.
fn table(kind: &str, rules: Vec<RouteRule>) -> TableBuilder {
    TableBuilder::with_items([
        gateway("", &[("http", "HTTP", 80, "")]),
        route(&format!("{kind}/web"), "http", "", rules),
    ])
}

fn filtered(path: &str, filters: RouteFilters) -> TableBuilder {
    let filters = Some(filters);
    table(
        "HTTPRoute",
        vec![RouteRule {
            filters,
            ..rule(path, 1)
        }],
    )
}

fn path_change(prefix_only: bool, value: &str) -> Option<PathChange> {
    let value = value.to_owned();
    Some(PathChange { prefix_only, value })
}

#[test]
fn most_specific_listener_receives_a_request_even_without_a_matching_route() {
    let listeners = [
        ("any", "HTTP", 80, ""),
        ("wide", "HTTP", 80, "*.test"),
        ("narrow", "HTTP", 80, "*.a.test"),
    ];
    let table = TableBuilder::with_items([
        gateway("", &listeners),
        route("HTTPRoute/any", "any", "", vec![rule("/", 1)]),
        route("HTTPRoute/wide", "wide", "*.test", vec![rule("/", 2)]),
        route("HTTPRoute/exact", "wide", "b.test", vec![rule("/b", 3)]),
        route("HTTPRoute/narrow", "narrow", "*.a.test", vec![rule("/a", 4)]),
    ]);
    table.assert_results(&[
        ("other.example/", 1),
        ("test/", 1),
        ("x.y.test/", 2),
        ("a.test/a", 2),
        ("b.test:80/b", 3),
        ("b.test/", 2),
        ("x.y.a.test/a", 4),
        ("x.a.test/", 404),
    ]);
}

#[test]
fn ingress_host_wins_over_gateway_host_and_both_over_rules_without_a_host() {
    let table = TableBuilder::with_items([
        gateway("", &[("http", "HTTP", 80, "")]),
        ingress_item(&ingress("named", "a.test", "/a", "1")),
        route(
            "HTTPRoute/named",
            "http",
            "*.test",
            vec![rule("/a", 2), rule("/b", 2)],
        ),
        ingress_item(&ingress("any", "", "/c", "3")),
        route("HTTPRoute/any", "http", "", vec![rule("/c/d", 4), rule("/d", 4)]),
    ]);
    table.assert_results(&[
        ("a.test/a", 1),
        ("a.test/b", 404),
        ("b.test/a", 2),
        ("b.test/c", 404),
        ("x.example/c/d", 3),
        ("x.example/d", 4),
    ]);
}

#[test]
fn foreign_ingress_without_a_host_does_not_get_a_gateway_host_on_the_other_port() {
    let mut foreign = ingress("foreign", "", "/", "1");
    foreign.metadata.as_mut().unwrap().namespace = "tenant".to_owned();
    let backend = Item {
        key: "Service/tenant/1".to_owned(),
        ..service("1", "", &[1])
    };
    for (listeners, port) in [
        (&[("named", "HTTPS", 443, "a.test")][..], 80),
        (&[("named", "HTTPS", 443, "")], 80),
        (&[("named", "TLS", 443, "*.test"), ("any", "HTTP", 80, "")], 80),
        (&[("named", "HTTP", 80, "a.test")], 443),
    ] {
        let table = TableBuilder::with_items([
            gateway("", listeners),
            route("HTTPRoute/named", "named", "a.test", vec![rule("/", 3)]),
            ingress_item(&foreign),
            backend.clone(),
            ingress_item(&ingress("own", "", "/own", "2")),
        ]);
        let client = client(&format!("192.0.2.1:{port}"), None);
        let results = ["a.test/", "a.test/own", "x.example/"].map(|url| table.send_as(&client, url).result());
        assert_eq!(results, [404, 2, 1], "{listeners:?}");
    }
}

#[test]
fn own_address_serves_only_the_listeners_of_its_gateway() {
    let mut table = TableBuilder::with_items([
        gateway(
            "192.0.2.9",
            &[("http", "HTTP", 8080, "*.test"), ("tls", "HTTPS", 80, "")],
        ),
        route("HTTPRoute/web", "http", "*.test", vec![rule("/", 1)]),
        ingress_item(&ingress("any", "", "/", "2")),
    ]);
    let own = client("192.0.2.9:8080", None);
    assert_eq!(
        ["a.test/", "a.example/"].map(|text| table.send_as(&own, text).result()),
        [1, 404]
    );
    assert_eq!(
        table
            .send_as(&own, "a.test/")
            .head
            .fields
            .get_str("x-forwarded-port"),
        Some("8080")
    );
    table.assert_results(&[("a.test/", 2)]);
    let protocols = ["192.0.2.9:8080", "192.0.2.9:80", "192.0.2.9:443", "192.0.2.1:80"];
    let protocols = protocols.map(|local| table.table.protocol(local.parse().unwrap()));
    let (plain, tls) = (Some(PortProtocol::Plain), Some(PortProtocol::Tls));
    assert_eq!(protocols, [plain, tls, None, plain]);
    table.delete("Gateway/default/main");
    assert!(!table.table.has_own_addresses());
}

#[test]
fn port_with_only_passthrough_listeners_closes_connections_for_other_names() {
    let listeners = [
        ("only", "TLS", 443, "a.test"),
        ("raw", "TLS", 8443, "a.test"),
        ("https", "HTTPS", 8443, "b.test"),
    ];
    let table = TableBuilder::with_items([gateway("192.0.2.9", &listeners)]);
    for name in ["other.test", ""] {
        let pods = |local: &str| {
            table
                .table
                .passthrough(local.parse().unwrap(), name)
                .map(|pods| pods.iter().count())
        };
        assert_eq!(["192.0.2.9:443", "192.0.2.9:8443"].map(pods), [Some(0), None]);
    }
}

#[test]
fn server_name_selects_certificate_or_passthrough_and_must_agree_with_the_host() {
    let listeners = [
        ("a", "HTTPS", 443, "a.test"),
        ("b", "HTTPS", 443, "*.test"),
        ("raw", "TLS", 443, "*.raw.test"),
    ];
    let raw = RouteRule {
        matches: Vec::new(),
        ..rule("/", 3)
    };
    let mut table = TableBuilder::with_items([
        gateway("", &listeners),
        route("HTTPRoute/a", "a", "a.test", vec![rule("/", 1)]),
        route("HTTPRoute/b", "b", "*.test", vec![rule("/", 2)]),
        route("TLSRoute/raw", "raw", "db.raw.test", vec![raw]),
        ingress_item(&ingress("kept", "kept.raw.test", "/", "4")),
    ]);
    table.apply(Desired {
        secrets: vec![certificate("a", &["a.test"]), certificate("b", &["*.test"])],
        ..Desired::default()
    });
    let local = "192.0.2.1:443".parse().unwrap();
    assert_eq!(table.table.protocol(local), Some(PortProtocol::TlsOrPassthrough));
    let served = |name| table.table.certificate(local, name).map(|key| &key.cert);
    assert!(served("a.test").is_some() && served("b.test").is_some() && served("a.test") != served("b.test"));
    assert_eq!(served("a.example"), None);
    let pods = |name| {
        table
            .table
            .passthrough(local, name)
            .map(|pods| Vec::from_iter(pods.iter().map(|pod| pod.port())))
    };
    let names = ["db.raw.test", "other.raw.test", "kept.raw.test", "a.test"];
    assert_eq!(names.map(pods), [Some(vec![3]), Some(vec![]), None, None]);
    for (name, text, wanted) in [
        ("a.test", "a.test/", 1),
        ("b.test", "c.test/", 2),
        ("b.test", "a.test/", 421),
        ("b.test", "db.raw.test/", 421),
        ("a.example", "db.raw.test/", 421),
        ("a.test", "a.example/", 404),
    ] {
        let result = table.send_as(&client("192.0.2.1:443", Some(name)), text).result();
        assert_eq!(result, wanted, "{name} {text}");
    }
    table.assert_results(&[("a.test/", 404)]);
}

#[test]
fn listener_serves_the_certificate_that_is_valid_for_the_server_name() {
    let mut gateway = gateway("", &[("a", "HTTPS", 443, "")]);
    if let Some(item::Item::Gateway(view)) = &mut gateway.item {
        view.listeners[0].certificates.push("default/b".to_owned());
    }
    let mut table = TableBuilder::with_items([gateway]);
    table.apply(Desired {
        secrets: vec![certificate("a", &["a.test"]), certificate("b", &["b.test"])],
        ..Desired::default()
    });
    let served = |name| {
        &table
            .table
            .certificate("192.0.2.1:443".parse().unwrap(), name)
            .unwrap()
            .cert
    };
    assert_ne!(served("b.test"), served("a.test"));
    assert_eq!(served("c.test"), served("a.test"));
}

#[test]
fn repeated_headers_are_one_list_and_only_the_first_parameter_counts() {
    let mut rules = vec![rule("/", 1), rule("/", 2)];
    rules[0].matches[0].headers = vec![pair("color", "red, blue")];
    rules[1].matches[0].query = vec![pair("q", "a b")];
    table("HTTPRoute", rules).assert_results(&[
        ("/ Color:red color:blue", 1),
        ("/ color:red", 404),
        ("/?x&%71=a+b&q=c", 2),
        ("/?q=c&q=a%20b", 404),
        ("/?Q=a+b", 404),
    ]);
}

#[test]
fn weights_are_exact_and_an_invalid_backend_fails_its_share() {
    let backends = vec![
        weighted("default/1", 70),
        weighted("default/2", 0),
        weighted("", 20),
        weighted("default/none", 10),
    ];
    let rules = vec![
        RouteRule {
            backends,
            ..rule("/", 1)
        },
        RouteRule {
            backends: vec![weighted("default/1", 0)],
            ..rule("/zero", 1)
        },
    ];
    let table = table("HTTPRoute", rules);
    for (result, share) in [(1, 700), (2, 0), (500, 200), (503, 100)] {
        assert!(table.count("/", 1_000, result).abs_diff(share) <= 3, "{result}");
    }
    table.assert_results(&[("/zero", 500)]);
}

#[test]
fn grpc_route_matches_service_then_method_and_fails_with_a_grpc_status() {
    let rules = vec![
        rule("/", 1),
        rule("Get", 2),
        rule("/shop.Cart", 3),
        rule("=/shop.Cart/Add", 4),
        rule("/shop.Down", 99),
    ];
    let table = table("GRPCRoute", rules);
    table.assert_results(&[
        ("/a.B/Put", 1),
        ("/a.B/Get", 2),
        ("/shop.Cart/Get", 3),
        ("/shop.Cart/Add", 4),
    ]);
    let mut routed = table.send("/a.B/Put content-type:application/grpc+proto");
    assert_eq!(routed.upstream().http_version, HttpVersion::Http2);
    let timed_out = routed
        .exchange
        .error_response(StatusCode::GATEWAY_TIMEOUT, "late");
    assert_eq!(timed_out.head.fields.get_str("grpc-status"), Some("4"));
    let down = table.send("/shop.Down/Get content-type:application/grpc");
    assert_eq!((down.result(), down.field("grpc-status")), (200, Some("14")));
}

#[test]
fn grpc_call_without_a_route_is_unimplemented() {
    let routed = table("GRPCRoute", Vec::new()).send("/a.B/Get content-type:application/grpc");
    assert_eq!((routed.result(), routed.field("grpc-status")), (200, Some("12")));
}

/// Gateway API, HTTPPathModifier, `replacePrefixMatch`.
#[test]
fn rewrite_replaces_whole_segments_and_keeps_the_query() {
    for (prefix, path, request, wanted) in [
        ("/foo", path_change(true, "/xyz"), "/foo/bar?a", "/xyz/bar?a"),
        ("/foo", path_change(true, "/xyz"), "/foo", "/xyz"),
        ("/foo", path_change(true, "/xyz"), "/foo/", "/xyz/"),
        ("/foo", path_change(true, "/"), "/foo/bar", "/bar"),
        ("/foo", path_change(true, "/"), "/foo", "/"),
        ("/", path_change(true, "/xyz"), "/a%20b", "/xyz/a%20b"),
        ("/foo", path_change(false, "/a b?"), "/foo/bar?a", "/a%20b%3F?a"),
    ] {
        let hostname = "inner.test".to_owned();
        let rewrite = Some(RouteRewrite { hostname, path });
        let routed = filtered(
            prefix,
            RouteFilters {
                rewrite,
                ..RouteFilters::default()
            },
        )
        .send(&format!("a.test{request}"));
        assert_eq!(
            (&*routed.head.host.authority, &*routed.head.target),
            ("inner.test", wanted)
        );
        assert_eq!(routed.head.fields.get_str("x-forwarded-host"), Some("a.test"));
    }
}

/// Gateway API, HTTPRequestRedirectFilter, `port`.
#[test]
fn redirect_derives_its_port_from_the_scheme_or_the_listener() {
    for (scheme, port, wanted) in [
        ("", 0, "http://a.test:8080/new/x?y"),
        ("", 80, "http://a.test/new/x?y"),
        ("http", 0, "http://a.test/new/x?y"),
        ("https", 0, "https://a.test/new/x?y"),
        ("https", 8443, "https://a.test:8443/new/x?y"),
    ] {
        let redirect = Some(RouteRedirect {
            scheme: scheme.to_owned(),
            port,
            path: path_change(true, "/new"),
            status: 301,
            ..RouteRedirect::default()
        });
        let mut table = filtered(
            "/old",
            RouteFilters {
                redirect,
                ..RouteFilters::default()
            },
        );
        table.put([gateway("192.0.2.9", &[("http", "HTTP", 8080, "")])]);
        let routed = table.send_as(&client("192.0.2.9:8080", None), "a.test:1234/old/x?y");
        assert_eq!((routed.result(), routed.field("location")), (301, Some(wanted)));
    }
}

#[test]
fn backend_changes_headers_after_its_rule() {
    let changes = |value: &str| {
        Some(HeaderChanges {
            set: vec![pair("set", value)],
            add: vec![pair("add", value)],
            remove: vec!["remove".to_owned()],
        })
    };
    let mut rule = RouteRule {
        filters: Some(RouteFilters {
            request_headers: changes("rule"),
            response_headers: changes("rule"),
            ..RouteFilters::default()
        }),
        request_timeout_ms: Some(500),
        ..rule("/", 1)
    };
    rule.backends[0].request_headers = changes("backend");
    let mut table = table("HTTPRoute", vec![rule]);
    let mut routed = table.send("/ Set:client Add:client Remove:client");
    assert_eq!(
        routed.upstream().request_timeout,
        Some(Duration::from_millis(500))
    );
    let values = |name| Vec::from_iter(routed.head.fields.get_all(name)).join(&b","[..]);
    assert_eq!(
        ["set", "add", "remove"].map(values),
        [&b"backend"[..], b"client,rule,backend", b""]
    );
    // The exchange outlives its route.
    table.delete("HTTPRoute/default/web");
    table.put([service("1", "", &[])]);
    let mut response = ResponseHead::default();
    routed.exchange.on_response(&routed.head, &mut response, None);
    assert_eq!(
        format!("{:?}", response.fields),
        r#"{"set": "rule", "add": "rule"}"#
    );
}
