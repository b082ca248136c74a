//! Tests of Ingresses in the table.

use proto::Timestamp;
use proto::v1::{HttpIngressPath, HttpIngressRuleValue, Ingress, IngressRule, IngressTls};
use rpc::v1::{Desired, Item, item};

use super::{
    annotated, backend, certificate, client, empty_ingress, ingress, ingress_item, service, with_tls,
};
use crate::proxy::routing::{HttpVersion, TableBuilder};

/// Returns an Ingress without a host. Its paths route to the Services `1`, `2` and so on.
pub(super) fn with_paths(paths: &[(&str, &str)]) -> Ingress {
    let paths = paths
        .iter()
        .zip(1..)
        .map(|((kind, path), number)| HttpIngressPath {
            path: (*path).to_owned(),
            path_type: (*kind).to_owned(),
            backend: Some(backend(&format!("{number}"))),
        });
    let mut ingress = empty_ingress("paths");
    ingress.spec.get_or_insert_default().rules.push(IngressRule {
        host: String::new(),
        http: Some(HttpIngressRuleValue {
            paths: paths.collect(),
        }),
    });
    ingress
}

pub(super) fn table(ingresses: &[Ingress]) -> TableBuilder {
    TableBuilder::with_items(ingresses.iter().map(ingress_item))
}

fn with_regexes(paths: &[&str], target: &str) -> Ingress {
    let paths = Vec::from_iter(paths.iter().map(|path| ("ImplementationSpecific", *path)));
    annotated(
        with_paths(&paths),
        &[("use-regex", "true"), ("rewrite-target", target)],
    )
}

/// The types and paths of the rules, the path of the request, and the number of the matching rule.
type Example = (&'static [(&'static str, &'static str)], &'static str, u16);

/// Kubernetes' documentation of Ingress, "Examples".
const EXAMPLES: &[Example] = &[
    (&[("Prefix", "/")], "/any/path", 1),
    (&[("Exact", "/foo")], "/foo", 1),
    (&[("Exact", "/foo")], "/bar", 404),
    (&[("Exact", "/foo")], "/foo/", 404),
    (&[("Exact", "/foo/")], "/foo", 404),
    (&[("Prefix", "/foo")], "/foo", 1),
    (&[("Prefix", "/foo")], "/foo/", 1),
    (&[("Prefix", "/foo/")], "/foo", 1),
    (&[("Prefix", "/foo/")], "/foo/", 1),
    (&[("Prefix", "/aaa/bb")], "/aaa/bbb", 404),
    (&[("Prefix", "/aaa/bbb")], "/aaa/bbb", 1),
    (&[("Prefix", "/aaa/bbb/")], "/aaa/bbb", 1),
    (&[("Prefix", "/aaa/bbb")], "/aaa/bbb/", 1),
    (&[("Prefix", "/aaa/bbb")], "/aaa/bbb/ccc", 1),
    (&[("Prefix", "/aaa/bbb")], "/aaa/bbbxyz", 404),
    (&[("Prefix", "/"), ("Prefix", "/aaa")], "/aaa/ccc", 2),
    (
        &[("Prefix", "/"), ("Prefix", "/aaa"), ("Prefix", "/aaa/bbb")],
        "/aaa/bbb",
        3,
    ),
    (
        &[("Prefix", "/"), ("Prefix", "/aaa"), ("Prefix", "/aaa/bbb")],
        "/ccc",
        1,
    ),
    (&[("Prefix", "/aaa")], "/ccc", 404),
    (&[("Prefix", "/foo"), ("Exact", "/foo")], "/foo", 2),
    (&[("ImplementationSpecific", "")], "/any", 1),
];

#[test]
fn paths_match_as_kubernetes_documents() {
    for (paths, path, wanted) in EXAMPLES {
        assert_eq!(
            table(&[with_paths(paths)]).send(path).result(),
            *wanted,
            "{paths:?} {path}"
        );
    }
}

#[test]
fn exact_host_wins_over_wildcard_and_wildcard_over_no_host() {
    let mut all = [
        ingress("any", "", "/", "1"),
        ingress("star", "*.foo.com", "/", "2"),
        ingress("whole", "bar.foo.com", "/only", "3"),
    ];
    table(&all).assert_results(&[
        ("bar.foo.com/only", 3),
        // Unmatched requests for an exact host do not fall through to the wildcard.
        ("bar.foo.com/", 404),
        ("baz.foo.com/", 2),
        ("baz.bar.foo.com/", 1),
        ("foo.com/", 1),
    ]);
    all[2].spec.as_mut().unwrap().default_backend = Some(backend("4"));
    table(&all).assert_results(&[("bar.foo.com/", 4)]);
}

#[test]
fn default_backend_gets_no_request_for_a_host_of_another_namespace() {
    let mut table = table(&[ingress("shop", "shop.test", "/api", "1")]);
    let add = |table: &mut TableBuilder, mut ingress: Ingress, namespace: &str, port: u16| {
        let meta = ingress.metadata.as_mut().unwrap();
        meta.namespace = namespace.to_owned();
        meta.creation_timestamp = Some(Timestamp { seconds: 1, nanos: 0 });
        let service = Item {
            key: format!("Service/{namespace}/{}", meta.name),
            ..service("", "", &[port])
        };
        ingress.spec.get_or_insert_default().default_backend = Some(backend(&meta.name));
        table.put([ingress_item(&ingress), service]);
    };
    add(&mut table, ingress("blog", "blog.test", "/blog", "x"), "other", 2);
    add(
        &mut table,
        ingress("guest", "shop.test", "/guest", "x"),
        "other",
        3,
    );
    table.assert_results(&[("blog.test/", 2), ("unknown.test/", 404)]);
    add(&mut table, empty_ingress("rest"), "other", 4);
    table.assert_results(&[("unknown.test/", 4)]);
    add(&mut table, ingress("hostless", "", "/x", "x"), "other", 5);
    table.assert_results(&[("unknown.test/", 5), ("shop.test/login", 404)]);
    let mut secured = annotated(empty_ingress("secured"), &[("ssl-redirect", "false")]);
    secured.spec.get_or_insert_default().tls.push(IngressTls {
        hosts: vec!["tls.test".to_owned(), "shop.test".to_owned()],
        secret_name: "tls".to_owned(),
    });
    add(&mut table, secured, "third", 6);
    table.assert_results(&[("tls.test/", 6), ("tls.test/x", 6)]);
    add(&mut table, empty_ingress("own"), "default", 7);
    table.assert_results(&[("shop.test/login", 7)]);
}

#[test]
fn paths_match_with_merged_slashes_and_decoded_escapes() {
    let rules = ["/", "/api/v1", "/~team", "/café", "/a%20b", "/100%"].map(|path| ("Prefix", path));
    table(&[with_paths(&[&rules[..], &[("Exact", "/x/y")]].concat())]).assert_results(&[
        ("//api///v1/users", 2),
        ("/%61pi/v1", 2),
        ("/%7Eteam", 3),
        ("/%7eteam/", 3),
        ("/caf%C3%A9", 4),
        ("/a%20b", 5),
        ("/100%25", 6),
        ("/x//%79", 7),
        ("/api%2Fv1", 1),
        ("/%2561pi/v1", 1),
        ("/%ff%", 1),
        ("/api/v1/../x", 400),
    ]);
}

#[test]
fn escaped_slash_does_not_avoid_a_rule_that_restricts_access() {
    let admin = annotated(
        ingress("admin", "", "/admin", "2"),
        &[("allowlist-source-range", "10.0.0.0/8")],
    );
    table(&[ingress("web", "", "/", "1"), admin]).assert_results(&[
        ("/admin/users", 403),
        ("/admin%2Fusers", 400),
        ("/%2fadmin", 400),
        ("/admin/a%2Fb", 403),
        ("/projects/a%2Fb", 1),
    ]);
}

#[test]
fn removing_an_ingress_restores_the_routes_that_it_shadowed() {
    let mut table = table(&[
        ingress("a", "x.com", "/", "1"),
        ingress("b", "x.com", "/", "2"),
        ingress("c", "", "/", "3"),
    ]);
    table.assert_results(&[("x.com/", 1)]);
    for (name, next) in [("a", 2), ("b", 3), ("c", 404)] {
        table.delete(&format!("Ingress/default/{name}"));
        table.assert_results(&[("x.com/", next)]);
    }
}

#[test]
fn rewrite_target_copies_captures_as_the_client_spelled_them() {
    for (path, target, request, wanted) in [
        // ingress-nginx, docs/examples/rewrite, "Rewrite Target".
        ("/something(/|$)(.*)", "/$2", "/something", "/"),
        ("/something(/|$)(.*)", "/$2", "/something/", "/"),
        ("/something(/|$)(.*)", "/$2", "/something/new?a=b", "/new?a=b"),
        ("/something(/|$)(.*)", "/v1/$2", "/something/new/", "/v1/new/"),
        ("/something(/|$)(.*)", "/$2", "//%73omething//a%20b", "/a%20b"),
        ("/()(.*)", "/$2", "/somethingelse", "/somethingelse"),
        ("/plain", "/plain", "/plain/a", "/plain/a"),
        ("/plain", "/x$1", "/plain/a", "/x"),
        ("/(a)", "/$1$2", "/ab", "/a"),
        ("/plain", "/a b", "/plain/a?q", "/a%20b?q"),
        (
            "/(v[12])/([^/]+)(/x)?",
            "/$2$3/$1",
            "/V1/a%3Fb%252F",
            "/a%3Fb%252F/V1",
        ),
        ("/app(/.*)", "$1", "/%61pp/x", "/x"),
        (
            "/p/(.+)",
            "/index.php?page=$1",
            "/p/a&admin=1?b=2",
            "/index.php?page=a%26admin=1&b=2",
        ),
        ("/p/(.+)", "/$1?", "/p/a?b=2", "/a"),
    ] {
        let routed = table(&[with_regexes(&[path], target)]).send(request);
        assert_eq!(
            (routed.result(), &*routed.head.target),
            (1, wanted),
            "{path} {request}"
        );
    }
}

#[test]
fn rewritten_path_is_checked_again() {
    let public = table(&[with_regexes(&["/app(.*)"], "/public/$1")]);
    public.assert_results(&[("/app../secret", 400), ("/app.js", 1)]);
    let repeated = table(&[with_regexes(&["/a(.*)"], &"/$1".repeat(100))]);
    assert_eq!(repeated.send(&format!("/{}", "a".repeat(2_000))).result(), 414);
}

/// ingress-nginx, "Ingress Path Matching", "Path Priority".
#[test]
fn longest_regular_expression_wins_and_ignores_case() {
    let paths = [
        "/foo/bar",
        "/foo/bar/[a-z]+",
        "/foo/bar/[a-z]{3}[0-9]",
        "/f.+",
        "/a|/b/c",
    ];
    table(&[with_regexes(&paths, "")]).assert_results(&[
        ("/foo/bar/abc1", 3),
        ("/FOO/bar/Abc", 2),
        ("/foo/bar/1", 1),
        ("/fox", 4),
        ("/b/c", 5),
        ("/x/b/c", 404),
    ]);
}

#[test]
fn request_that_exceeds_the_matching_work_reaches_no_backend() {
    let paths = Vec::from_iter((0..9).map(|number| format!("/[{number}]x")));
    let paths = Vec::from_iter(paths.iter().map(String::as_str));
    let table = table(&[with_regexes(&paths, ""), ingress("web", "", "/", "1")]);
    assert_eq!(table.send(&format!("/{}", "a".repeat(1_000))).result(), 1);
    assert_eq!(table.send(&format!("/{}", "a".repeat(60_000))).result(), 500);
}

fn with_canary(annotations: &[(&str, &str)]) -> TableBuilder {
    let canary = annotated(ingress("canary", "a.test", "/", "2"), &[("canary", "true")]);
    table(&[
        annotated(canary, annotations),
        ingress("main", "a.test", "/", "1"),
    ])
}

#[test]
fn canary_header_wins_over_cookie_and_cookie_over_weight() {
    let table = with_canary(&[
        ("canary-by-header", "x-canary"),
        ("canary-by-cookie", "try"),
        ("canary-weight", "20"),
    ]);
    table.assert_results(&[
        ("a.test/ X-Canary:always cookie:try=never", 2),
        ("a.test/ x-canary:never cookie:try=always", 1),
        ("a.test/ x-canary:other cookie:retry=never;try=always", 2),
    ]);
    assert_eq!(table.count("a.test/ cookie:try=never", 100, 2), 0);
    assert!((197..=203).contains(&table.count("a.test/", 1_000, 2)));
    with_canary(&[("canary-by-header", "v"), ("canary-by-header-value", "2")]).assert_results(&[
        ("a.test/ v:2", 2),
        ("a.test/ v:always", 1),
        ("a.test/", 1),
    ]);
    with_canary(&[("canary-by-header", "v"), ("canary-by-header-pattern", "^2\\.")])
        .assert_results(&[("a.test/ v:2.1", 2), ("a.test/ v:12.1", 1)]);
}

#[test]
fn canary_serves_only_with_pods_and_with_the_guards_of_its_main_ingress() {
    let mut table = with_canary(&[("canary-weight", "100")]);
    table.assert_results(&[("a.test/", 2)]);
    let main = ingress("main", "a.test", "/", "1");
    table.put([ingress_item(&annotated(
        main.clone(),
        &[("denylist-source-range", "192.0.2.0/24")],
    ))]);
    table.assert_results(&[("a.test/", 403)]);
    table.delete("Ingress/default/main");
    table.assert_results(&[("a.test/", 404)]);
    let mut foreign = main.clone();
    foreign.metadata.as_mut().unwrap().namespace = "other".to_owned();
    table.put([ingress_item(&foreign)]);
    table.assert_results(&[("a.test/", 503)]);
    table.put([ingress_item(&main), service("2", "", &[])]);
    table.assert_results(&[("a.test/", 1)]);
}

#[test]
fn rule_of_an_acme_solver_is_not_redirected_to_https() {
    let forced = |name, path| {
        annotated(
            ingress(name, "a.test", path, "1"),
            &[("force-ssl-redirect", "true")],
        )
    };
    table(&[
        forced("web", "/"),
        forced("solver", "/.well-known/acme-challenge/token"),
    ])
    .assert_results(&[
        ("a.test/.well-known/acme-challenge/token", 1),
        ("a.test/.well-known/acme-challenge/other", 308),
    ]);
}

#[test]
fn www_alias_is_redirected_unless_a_rule_names_it() {
    let mut table = table(&[annotated(
        ingress("web", "www.a.test", "/", "1"),
        &[("from-to-www-redirect", "true")],
    )]);
    let routed = table.send("a.test/x?y");
    assert_eq!(
        (routed.result(), routed.field("location")),
        (308, Some("http://www.a.test/x?y"))
    );
    table.put([ingress_item(&ingress("apex", "a.test", "/", "2"))]);
    table.assert_results(&[("a.test/x", 2)]);
}

#[test]
fn endpoints_are_round_robin_per_service_unless_session_affinity_is_set() {
    let mut table = table(&[ingress("a", "a.test", "/", "a"), ingress("b", "b.test", "/", "b")]);
    table.put([
        service("a", "kubernetes.io/h2c", &[1, 2, 3, 4]),
        service("b", "", &[5, 6]),
    ]);
    let results = ["a.test/", "b.test/"]
        .repeat(3)
        .into_iter()
        .map(|text| table.send(text).result());
    assert_eq!(Vec::from_iter(results), [1, 5, 2, 6, 3, 5]);
    let routed = table.send("a.test/");
    assert_eq!(
        Vec::from_iter(routed.upstream().pods.iter().map(|pod| pod.port())),
        [4, 1, 2]
    );
    assert_eq!(routed.upstream().http_version, HttpVersion::Http2);

    let sticky = |pods: &[u16]| {
        let mut item = service("a", "", pods);
        if let Some(item::Item::Service(view)) = &mut item.item {
            view.affinity_seconds = 10;
        }
        item
    };
    table.put([sticky(&[1, 2, 3])]);
    let own = table.send("a.test/").result();
    assert_eq!(table.count("a.test/", 8, own), 8);
    // Removing another pod does not move the client.
    table.put([sticky(&[own, own % 3 + 1])]);
    assert_eq!(table.count("a.test/", 8, own), 8);
}

#[test]
fn only_endpoints_that_a_service_has_lost_are_reported() {
    let mut table = table(&[]);
    let lost = table.apply(Desired {
        items: vec![service("1", "", &[1, 20]), service("2", "", &[21])],
        removed_items: vec!["Service/default/3".to_owned()],
        ..Desired::default()
    });
    assert_eq!(Vec::from_iter(lost.iter().map(|pod| pod.port())), [2, 3]);
}

#[test]
fn older_ingress_keeps_its_host_and_certificate() {
    let aged = |name: &str, seconds| {
        let mut ingress = with_tls(ingress(name, "a.test", "/", name));
        ingress.metadata.as_mut().unwrap().creation_timestamp = Some(Timestamp { seconds, nanos: 0 });
        ingress.spec.as_mut().unwrap().tls[0].secret_name = name.to_owned();
        ingress_item(&ingress)
    };
    let complete = Desired {
        items: vec![
            aged("1", 20),
            aged("2", 10),
            service("1", "", &[1]),
            service("2", "", &[2]),
        ],
        items_complete: true,
        ..Desired::default()
    };
    let mut table = table(&[ingress("unlisted", "a.test", "/", "3")]);
    table.apply(Desired {
        secrets: vec![certificate("1", &["a.test"]), certificate("2", &["a.test"])],
        ..complete.clone()
    });
    let secure = client("192.0.2.1:443", Some("a.test"));
    let served = |table: &TableBuilder| {
        table
            .table
            .certificate(secure.local, "a.test")
            .map(|key| key.cert.clone())
    };
    assert_eq!(table.send_as(&secure, "a.test/").result(), 2);
    assert_eq!(
        table.send("a.test/x?y").field("location"),
        Some("https://a.test/x?y")
    );
    let older = served(&table).unwrap();
    // The first message of a restarted agent, which has no certificates yet.
    table.apply(complete);
    assert_eq!(served(&table).unwrap(), older);
    table.delete("Ingress/default/2");
    assert_eq!(table.send_as(&secure, "a.test/").result(), 1);
    assert_ne!(served(&table).unwrap(), older);
    assert!(table.table.secret("default/2").is_none());
    table.apply(Desired {
        removed_secrets: vec!["default/1".to_owned()],
        ..Desired::default()
    });
    assert_eq!(served(&table), None);
    table.assert_results(&[("a.test/", 308)]);
}
