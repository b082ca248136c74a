//! The attachment, status and compiled form of routes.

use super::*;
use crate::attachment::HOSTNAMES_MAX;
use crate::parse::route::MATCHES_MAX;

const WEB: &str = "HTTPRoute/infra/web";
const TO_WEB: &str = "backendRefs: [{name: web, port: 80}]";
const OPEN: &str = "{name: http, port: 80, protocol: HTTP, allowedRoutes: {namespaces: {from: All}}}";

fn with_gateway(listeners: &str) -> World {
    let mut world = World::new();
    world.gateway("infra/main", listeners);
    world
}

fn hostnames(world: &World, route: &str) -> Vec<String> {
    let attachments = world
        .route_view(route)
        .into_iter()
        .flat_map(|view| view.attachments);
    attachments.flat_map(|it| it.hostnames).collect()
}

#[test]
fn route_status_follows_each_generation() {
    let mut world = with_gateway(HTTP);
    world.route(WEB, "");
    world.route(WEB, &format!("rules: [{{{TO_WEB}}}]"));
    let parent = world.parent(WEB);
    assert_eq!(condition(&parent, "Accepted"), "True Accepted");
    assert_eq!(condition(&parent, "ResolvedRefs"), "True ResolvedRefs");
    assert_eq!(generations(&parent), [2].into());
    let reference = json!({"group": crate::GROUP, "kind": "Gateway", "namespace": "infra", "name": "main"});
    assert_eq!(parent["parentRef"], reference);
}

#[test]
fn entries_of_other_controllers_are_preserved() {
    let mut world = with_gateway(HTTP);
    world.route(WEB, "");
    let foreign =
        json!({"controllerName": "example.com/other", "parentRef": {"name": "theirs"}, "conditions": []});
    world.set_status(&id(WEB), json!({"parents": [world.parent(WEB), foreign]}));
    world.route(WEB, "hostnames: [a.test]");
    assert_eq!(world.status(WEB)["parents"][1], foreign);
    world.delete("Gateway/infra/main");
    assert_eq!(world.status(WEB), json!({"parents": [foreign]}));
    assert_eq!(world.route_view(WEB), None);
}

#[test]
fn route_of_another_namespace_attaches_only_if_the_listener_allows_it() {
    let mut world = with_gateway(HTTP);
    let route = "HTTPRoute/shop/web";
    world.route(route, &format!("rules: [{{{TO_WEB}}}]"));
    assert_eq!(
        condition(&world.parent(route), "Accepted"),
        "False NotAllowedByListeners"
    );
    assert_eq!(
        condition(&world.parent(route), "ResolvedRefs"),
        "True ResolvedRefs"
    );
    assert_eq!(world.listener("infra/main", "http")["attachedRoutes"], 0);

    let selector =
        "from: Selector, selector: {matchExpressions: [{key: zone, operator: In, values: [public]}]}";
    world.gateway("infra/main", &OPEN.replace("from: All", selector));
    assert_eq!(world.route_view(route), None);
    world.put("Namespace//shop", "metadata: {labels: {zone: public}}");
    assert_eq!(world.backends(route), ["shop/web"]);
}

#[test]
fn parent_reference_selects_listeners_by_name_port_and_kind() {
    let mut world = with_gateway(&format!(
        "{HTTP}, {{name: tls, port: 443, protocol: TLS, tls: {{mode: Passthrough}}}}"
    ));
    for (kind, selection, expected) in [
        ("HTTPRoute", "sectionName: http, port: 80", "True Accepted"),
        ("HTTPRoute", "sectionName: other", "False NoMatchingParent"),
        ("HTTPRoute", "port: 81", "False NoMatchingParent"),
        (
            "HTTPRoute",
            "sectionName: http, port: 443",
            "False NoMatchingParent",
        ),
        ("HTTPRoute", "sectionName: tls", "False NotAllowedByListeners"),
        ("TLSRoute", "sectionName: http", "False NotAllowedByListeners"),
        ("TLSRoute", "port: 443", "True Accepted"),
    ] {
        let route = format!("{kind}/infra/web");
        world.put(
            &route,
            &format!("spec: {{parentRefs: [{{name: main, {selection}}}], rules: [{{{TO_WEB}}}]}}"),
        );
        assert_eq!(
            condition(&world.parent(&route), "Accepted"),
            expected,
            "{kind} {selection}"
        );
        assert_eq!(world.route_view(&route).is_some(), expected == "True Accepted");
    }
}

#[test]
fn route_gets_only_the_hostnames_that_its_listener_matches() {
    let mut world = with_gateway("{name: http, port: 80, protocol: HTTP, hostname: '*.a.test'}");
    world.route(WEB, "hostnames: [a.test, x.y.a.test, '*.test', b.test]");
    assert_eq!(hostnames(&world, WEB), ["*.a.test", "x.y.a.test"]);
    world.route(WEB, "hostnames: [a.test]");
    assert_eq!(
        condition(&world.parent(WEB), "Accepted"),
        "False NoMatchingListenerHostname"
    );
}

#[test]
fn invalid_backend_fails_only_its_own_share() {
    let mut world = with_gateway(HTTP);
    world.put(
        "Service/infra/alias",
        "spec: {type: ExternalName, externalName: a.test}",
    );
    world.put("Service/infra/secure", "spec: {ports: [{port: 80}]}");
    world.put(
        "BackendTLSPolicy/infra/verify",
        "spec: {targetRefs: [{group: '', kind: Service, name: secure}]}",
    );
    for (backend, reason) in [
        ("name: missing, port: 80", "BackendNotFound"),
        ("name: web, port: 81", "BackendNotFound"),
        ("name: web, group: example.com, kind: Bucket", "InvalidKind"),
        ("name: alias, port: 80", "InvalidKind"),
        ("name: secure, port: 80", "UnsupportedProtocol"),
        ("name: web, namespace: shop, port: 80", "RefNotPermitted"),
        ("name: missing, namespace: shop, port: 80", "RefNotPermitted"),
    ] {
        world.route(
            WEB,
            &format!("rules: [{{backendRefs: [{{{backend}}}, {{name: web, port: 80}}]}}]"),
        );
        assert_eq!(
            condition(&world.parent(WEB), "Accepted"),
            "True Accepted",
            "{backend}"
        );
        assert_eq!(
            condition(&world.parent(WEB), "ResolvedRefs"),
            format!("False {reason}"),
            "{backend}"
        );
        assert_eq!(world.backends(WEB), ["", "infra/web"], "{backend}");
    }
}

#[test]
fn backend_of_another_namespace_needs_a_matching_grant() {
    let mut world = with_gateway(HTTP);
    world.route(
        WEB,
        "rules: [{backendRefs: [{name: web, namespace: shop, port: 80}]}]",
    );
    for (from, to, backend) in [
        ("kind: GRPCRoute, namespace: infra", "kind: Service", ""),
        ("kind: HTTPRoute, namespace: other", "kind: Service", ""),
        ("kind: HTTPRoute, namespace: infra", "kind: Secret", ""),
        (
            "kind: HTTPRoute, namespace: infra",
            "kind: Service, name: other",
            "",
        ),
        (
            "kind: HTTPRoute, namespace: infra",
            "kind: Service, name: web",
            "shop/web",
        ),
    ] {
        world.grant("shop/web", from, to);
        assert_eq!(world.backends(WEB), [backend], "{from} to {to}");
    }
}

#[test]
fn defaults_of_the_api_are_applied() {
    let mut world = with_gateway(HTTP);
    let redirect = "{type: RequestRedirect, requestRedirect: {path: {type: ReplacePrefixMatch, replacePrefixMatch: ''}}}";
    let matches = "[{path: {value: /a/}, headers: [{name: X-A, value: '1'}, {name: x-a, value: '2'}]}]";
    world.route(
        WEB,
        &format!("rules: [{{{TO_WEB}}}, {{matches: {matches}, filters: [{redirect}]}}]"),
    );
    let rules = world.route_view(WEB).unwrap().rules;
    let paths = rules.iter().flat_map(|rule| &rule.matches);
    let paths: Vec<_> = paths.map(|it| format!("{} {}", it.path_type, it.path)).collect();
    assert_eq!(paths, ["Prefix /", "Prefix /a"]);
    assert_eq!(rules[0].backends[0].weight, 1);
    let headers = rules[1].matches[0].headers.iter();
    assert_eq!(
        Vec::from_iter(headers.map(|it| format!("{}={}", it.name, it.value))),
        ["x-a=1"]
    );
    let redirect = rules[1].filters.clone().unwrap().redirect.unwrap();
    assert_eq!(
        (redirect.status, redirect.path.unwrap().value.as_str()),
        (302, "/")
    );
}

#[test]
fn rule_with_unsupported_content_keeps_its_matches_and_loses_its_backends() {
    let mut world = with_gateway(HTTP);
    let set = |header| {
        format!("filters: [{{type: RequestHeaderModifier, requestHeaderModifier: {{set: [{header}]}}}}]")
    };
    let rewrite = |path| format!("filters: [{{type: URLRewrite, urlRewrite: {{path: {path}}}}}]");
    for (content, place) in [
        (
            "filters: [{type: ExtensionRef, extensionRef: {kind: Login, name: a}}]".to_owned(),
            ".filters[0].type",
        ),
        ("retry: {attempts: 2}".to_owned(), ".retry"),
        ("timeouts: {request: soon}".to_owned(), ".timeouts.request"),
        (
            "filters: [{type: RequestRedirect, requestRedirect: {}}]".to_owned(),
            ": RequestRedirect excludes",
        ),
        (
            set(r#"{name: x-a, value: "a\r\nx-b: b"}"#),
            ".filters[0].requestHeaderModifier.set[0].value",
        ),
        (
            set("{name: 'x a', value: a}"),
            ".filters[0].requestHeaderModifier.set[0].name",
        ),
        (
            set("{name: Content-Length, value: '0'}"),
            ".filters[0].requestHeaderModifier.set[0].name",
        ),
        (
            rewrite("{type: ReplaceFullPath, replaceFullPath: '/a b'}"),
            ".filters[0].urlRewrite.path",
        ),
        (
            rewrite("{type: ReplacePrefixMatch, replacePrefixMatch: /b}"),
            ": ReplacePrefixMatch needs",
        ),
    ] {
        let rule = format!("{{matches: [{{path: {{type: Exact, value: /admin}}}}], {TO_WEB}, {content}}}");
        world.route(WEB, &format!("rules: [{rule}, {{{TO_WEB}}}]"));
        assert_eq!(condition(&world.parent(WEB), "Accepted"), "True Accepted");
        let message = message(&world.parent(WEB), "PartiallyInvalid");
        assert!(
            message.starts_with("Dropped Rule") && message.contains(&format!("spec.rules[0]{place}")),
            "{message}"
        );
        assert_eq!(world.route_view(WEB).unwrap().rules[0].matches[0].path, "/admin");
        assert_eq!(world.backends(WEB), ["infra/web"]);

        world.route(WEB, &format!("rules: [{rule}]"));
        assert!(condition(&world.parent(WEB), "Accepted").starts_with("False"));
        assert_eq!(condition(&world.parent(WEB), "PartiallyInvalid"), "absent ");
        assert!(world.backends(WEB).is_empty());
    }
}

#[test]
fn unsupported_match_rejects_the_whole_route() {
    let mut world = with_gateway(HTTP);
    for unsupported in [
        "path: {type: RegularExpression, value: '/a.*'}",
        "path: {value: /a/../b}",
        "path: {value: /a%2Fb}",
        "headers: [{type: RegularExpression, name: a, value: b}]",
        "method: get",
    ] {
        world.route(
            WEB,
            &format!("rules: [{{{TO_WEB}}}, {{matches: [{{{unsupported}}}]}}]"),
        );
        assert_eq!(
            condition(&world.parent(WEB), "Accepted"),
            "False UnsupportedValue",
            "{unsupported}"
        );
        assert_eq!(world.route_view(WEB), None);
    }
}

#[test]
fn route_above_a_limit_is_rejected() {
    let listeners =
        (0..=HOSTNAMES_MAX / 64).map(|n| format!("{{name: l{n}, port: {}, protocol: HTTP}}", 80 + n));
    let mut world = with_gateway(&Vec::from_iter(listeners).join(","));
    let many = |count: usize, item: &str| {
        Vec::from_iter((0..count).map(|n| item.replace('#', &n.to_string()))).join(",")
    };
    let rule = format!("{{matches: [{}]}}", many(MATCHES_MAX / 2, "{path: {value: /#}}"));
    for (spec, limit) in [
        (format!("rules: [{rule}, {rule}, {{}}]"), "129 matches"),
        (format!("rules: [{}]", many(65, "{}")), "at most 64 items"),
        (
            format!("hostnames: [{}]", many(64, "h#.test")),
            "more than 256 hostnames",
        ),
        (format!("rules: [{{name: a, {}: 1}}]", "x".repeat(1000)), "xxx"),
    ] {
        world.route(WEB, &spec);
        let message = message(&world.parent(WEB), "Accepted");
        assert!(
            message.contains(limit) && message.len() <= crate::MESSAGE_BYTES_MAX,
            "{message}"
        );
    }
}

#[test]
fn route_gets_a_host_only_after_its_ingress_releases_it() {
    let mut world = with_gateway(HTTP);
    let ingress = |class, host| format!("spec: {{ingressClassName: {class}, rules: [{{host: '{host}'}}]}}");
    world.route(WEB, "hostnames: [x.a.test, b.test]");
    world.put("Ingress/shop/theirs", &ingress("other", "b.test"));
    world.put("Ingress/shop/site", &ingress("bulkhead", "*.a.test"));
    assert_eq!(hostnames(&world, WEB), ["b.test"]);
    assert!(
        message(&world.parent(WEB), "Accepted")
            .starts_with("Ingress shop/site receives the requests for x.a.test")
    );
    world.put("Ingress/shop/theirs", &ingress("bulkhead", "b.test"));
    assert_eq!(
        condition(&world.parent(WEB), "Accepted"),
        "False HostnameConflict"
    );
    world.delete("Ingress/shop/site");
    assert_eq!(hostnames(&world, WEB), ["x.a.test"]);
}

#[test]
fn partially_invalid_route_names_every_dropped_rule() {
    let mut world = World::new();
    world.gateway("infra/main", HTTP);
    let mirror = "{filters: [{type: RequestMirror}]}";
    world.route(WEB, &format!("rules: [{mirror}, {{{TO_WEB}}}, {mirror}]"));
    let message = message(&world.parent(WEB), "PartiallyInvalid");
    let named = [0, 1, 2].map(|index| message.contains(&format!("spec.rules[{index}]")));
    assert_eq!(named, [true, false, true], "{message}");
}
