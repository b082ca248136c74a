//! Tests that no spelling of a request avoids the guards of an Ingress.

use std::sync::Arc;

use model::kinds::ingress::IMPLEMENTATION_SPECIFIC;
use model::kinds::ingress::support::for_nodes;
use proto::v1::{Ingress, IngressTls};

use super::ingresses::{table, with_paths};
use super::{annotated, ingress, ingress_item, with_tls};
use crate::proxy::routing::TableBuilder;

const CLOSED: (&str, &str) = ("allowlist-source-range", "10.0.0.0/8");
const REGEX: (&str, &str) = ("use-regex", "true");

/// Returns a table with these paths as a node receives them, and an open rule for `/` with the Service `9`.
fn site(kind: &str, paths: &[&str], annotations: &[(&str, &str)]) -> TableBuilder {
    let paths = with_paths(&Vec::from_iter(paths.iter().map(|path| (kind, *path))));
    table(&[
        for_nodes(&annotated(paths, annotations)).into_owned(),
        ingress("open", "", "/", "9"),
    ])
}

#[test]
fn guarded_implementation_specific_path_is_a_prefix_of_the_text() {
    let mut table = site(
        IMPLEMENTATION_SPECIFIC,
        &["/setup", "/setup-a", "/setup.P"],
        &[CLOSED],
    );
    table.put([ingress_item(&ingress("guide", "", "/setup-guide", "8"))]);
    table.assert_results(&[
        ("/setup.php", 403),
        ("//%73etupx/y", 403),
        ("/setup%2Fx", 403),
        ("/setup-guide/1", 8),
        ("/SETUP", 9),
        ("/setu", 9),
        ("/shop", 9),
    ]);
    table.delete("Ingress/default/paths");
    table.assert_results(&[("/setup.php", 9)]);
    site("Prefix", &["/setup"], &[CLOSED]).assert_results(&[("/setup.php", 9)]);
    site(IMPLEMENTATION_SPECIFIC, &["/setup"], &[]).assert_results(&[("/setup.php", 9)]);
}

#[test]
fn guarded_pattern_matches_as_its_regular_expression() {
    let paths = ["/admin(/|$)(.*)", "/shop/?(.*)", "/v1.0/.*"];
    let mut table = site(IMPLEMENTATION_SPECIFIC, &paths, &[CLOSED, REGEX]);
    table.assert_results(&[
        ("/ADMIN/users", 403),
        ("/ADMIN%2Fusers", 400),
        ("/administrator", 9),
        ("/Shopping", 403),
        ("/V1.0/a", 403),
    ]);
    // The text of this expression is longer than `/admin`, but shorter than the guarded one.
    table.put([ingress_item(&annotated(
        ingress("words", "", "/[a-z]+", "8"),
        &[REGEX],
    ))]);
    table.assert_results(&[("/ADMIN/users", 403), ("/other", 8)]);
    let admitted = [("allowlist-source-range", "192.0.2.7"), ("rewrite-target", "/$2")];
    let routed = site(IMPLEMENTATION_SPECIFIC, &paths[..1], &admitted).send("/ADMIN/Users");
    assert_eq!((routed.result(), &*routed.head.target), (1, "/Users"));
}

#[test]
fn guarded_pattern_wins_over_an_older_rule_for_its_prefix() {
    let mut table = site(IMPLEMENTATION_SPECIFIC, &["/files/(.+)", "/.+"], &[CLOSED, REGEX]);
    table.put([ingress_item(&ingress("index", "", "/files", "8"))]);
    table.assert_results(&[("/files/a", 403), ("/files/", 8), ("/a", 403), ("/", 9)]);
}

#[test]
fn guarded_path_ignores_case_while_any_rule_of_its_host_rewrites() {
    let mut table = site("Prefix", &["/admin"], &[CLOSED]);
    let other = annotated(ingress("other", "", "/old", "8"), &[("rewrite-target", "/new")]);
    table.put([ingress_item(&other)]);
    table.assert_results(&[("/Admin/users", 403), ("/admin.php", 403)]);
    table.delete("Ingress/default/other");
    table.assert_results(&[("/Admin/users", 9)]);
}

#[test]
fn unenforceable_guard_keeps_the_priority_of_its_regular_expressions() {
    let paths = ["/(admin|setup)", "/api/v[12]/keys", "/old/(?!open)"];
    let mut table = site(
        IMPLEMENTATION_SPECIFIC,
        &paths,
        &[("auth-tls-secret", "ca"), REGEX],
    );
    table.put([ingress_item(&ingress("api", "", "/api/v1", "8"))]);
    table.assert_results(&[
        ("/setup", 503),
        ("/api/v1/keys", 503),
        ("/old/a", 503),
        ("/api/v1/items", 8),
        ("/shop", 9),
    ]);
}

#[test]
fn unenforceable_guard_blocks_the_same_spellings() {
    site(
        IMPLEMENTATION_SPECIFIC,
        &["/admin.*"],
        &[("auth-tls-secret", "ca"), REGEX],
    )
    .assert_results(&[("/ADMIN/users", 503), ("/admin.php", 503), ("/shop", 9)]);
}

#[test]
fn escaped_slash_does_not_avoid_an_unenforceable_guard() {
    site("Prefix", &["/admin"], &[("auth-tls-secret", "ca")]).assert_results(&[
        ("/admin%2Fusers", 400),
        ("/admin/a%2Fb", 503),
        ("/shop%2Fa", 9),
    ]);
}

#[test]
fn tls_host_is_redirected_without_a_secret_and_for_all_its_ingresses() {
    let plain = |ingress: Ingress| annotated(ingress, &[("ssl-redirect", "false")]);
    let mut unnamed = ingress("unnamed", "b.test", "/", "4");
    unnamed.spec.as_mut().unwrap().tls.push(IngressTls {
        hosts: vec!["*.test".to_owned()],
        secret_name: String::new(),
    });
    let mut table = table(&[
        with_tls(ingress("web", "a.test", "/", "1")),
        ingress("login", "a.test", "/login", "2"),
        plain(ingress("feed", "a.test", "/feed", "3")),
        unnamed,
        ingress("other", "c.test", "/", "5"),
    ]);
    table.assert_results(&[
        ("a.test/", 308),
        ("a.test/login", 308),
        ("a.test/feed", 3),
        ("b.test/", 308),
        ("c.test/", 5),
    ]);
    table.delete("Ingress/default/web");
    table.assert_results(&[("a.test/login", 2)]);
}

#[test]
fn www_redirect_does_not_take_the_tls_host_of_another_namespace() {
    let mut owner = ingress("web", "", "/", "1");
    let spec = owner.spec.as_mut().unwrap();
    spec.default_backend = spec.rules.remove(0).http.unwrap().paths.remove(0).backend;
    spec.tls.push(IngressTls {
        hosts: vec!["www.a.test".to_owned()],
        secret_name: String::new(),
    });
    let owner = annotated(owner, &[("ssl-redirect", "false")]);
    for (namespace, result) in [("default", 308), ("tenant", 1)] {
        let mut apex = annotated(
            ingress("apex", "a.test", "/", "2"),
            &[("from-to-www-redirect", "true")],
        );
        apex.metadata.as_mut().unwrap().namespace = namespace.to_owned();
        table(&[owner.clone(), apex]).assert_results(&[("www.a.test/", result)]);
    }
}

#[test]
fn ambiguous_field_names_are_dropped_unless_they_are_configured() {
    let by_header = [("canary", "true"), ("canary-by-header", "x_try")];
    let mut table = table(&[
        ingress("web", "", "/", "1"),
        annotated(ingress("next", "", "/", "2"), &by_header),
    ]);
    let forwarded = |table: &TableBuilder| {
        ["X-User2", "X_User", "X.User", "X_Scheme"]
            .map(|name| table.send(&format!("/ {name}:a")).head.fields.contains(name))
    };
    assert_eq!(forwarded(&table), [true, false, false, false]);
    table.assert_results(&[("/ X_Try:always", 2)]);
    Arc::make_mut(&mut table.table.settings).underscores_in_headers = true;
    assert_eq!(forwarded(&table), [true, true, true, false]);
}

#[test]
fn rule_of_an_acme_solver_skips_authentication_but_not_source_ranges() {
    let (rule, token) = ("/.well-known/acme-challenge", "/.well-known/acme-challenge/token");
    // No rule serves this URL, so every subrequest fails.
    let auth = [
        ("auth-url", "http://$host/auth"),
        ("auth-response-headers", "X-User"),
    ];
    let solver = site(IMPLEMENTATION_SPECIFIC, &[rule], &auth);
    solver.assert_results(&[
        (token, 1),
        (&format!("{rule}.php"), 500),
        (&format!("{rule}/../../admin"), 400),
    ]);
    assert!(
        !solver
            .send(&format!("{token} X-User:root"))
            .head
            .fields
            .contains("X-User")
    );
    site("Prefix", &["/.well-known"], &auth).assert_results(&[(token, 500)]);
    site(
        "Exact",
        &[token],
        &[("auth-type", "basic"), ("auth-secret", "users")],
    )
    .assert_results(&[(token, 1)]);
    site("Exact", &[token], &[CLOSED]).assert_results(&[(token, 403)]);
}

#[test]
fn rule_that_rewrites_the_path_of_an_acme_solver_is_authenticated() {
    let annotations = [("auth-url", "http://$host/auth"), ("rewrite-target", "/$1")];
    site(
        IMPLEMENTATION_SPECIFIC,
        &["/.well-known/acme-challenge/(.*)"],
        &annotations,
    )
    .assert_results(&[("/.well-known/acme-challenge/admin", 500)]);
}

#[test]
fn expression_that_cannot_be_evaluated_blocks_every_path_that_it_might_match() {
    let mut table = site(
        IMPLEMENTATION_SPECIFIC,
        &["/admin(?!-help)", "/api/(?!v2)../keys"],
        &[CLOSED, REGEX],
    );
    table.put([ingress_item(&ingress("api", "", "/api/v1", "8"))]);
    table.assert_results(&[("/Admin/users", 503), ("/api/v1/keys", 503), ("/shop", 9)]);
    site(IMPLEMENTATION_SPECIFIC, &["/a/(?!b)|/setup"], &[CLOSED, REGEX]).assert_results(&[("/setup", 503)]);
    site(IMPLEMENTATION_SPECIFIC, &["/admin*"], &[CLOSED]).assert_results(&[("/admin", 503), ("/shop", 9)]);
    site(IMPLEMENTATION_SPECIFIC, &["/(a|b)"; 101], &[CLOSED, REGEX]).assert_results(&[("/a", 503)]);
    let long = format!("/{}", "a".repeat(2_000));
    site(
        IMPLEMENTATION_SPECIFIC,
        &[&format!("{long}[0-9]")],
        &[CLOSED, REGEX],
    )
    .assert_results(&[(&format!("{long}1"), 503), ("/shop", 9)]);
}

#[test]
fn escapes_that_a_backend_drops_do_not_avoid_a_guard() {
    site("Prefix", &["/admin"], &[CLOSED]).assert_results(&[
        ("/.%2fadmin/x", 400),
        ("/%2e%2Fadmin", 400),
        ("/%2f./admin", 400),
        ("/admin%00x", 400),
        ("/.%2fshop%00", 9),
    ]);
    site(IMPLEMENTATION_SPECIFIC, &[r"/.*\.php$"], &[CLOSED, REGEX])
        .assert_results(&[("/a.php%0a", 400), ("/a%0a", 9)]);
}

#[test]
fn forwarded_prefix_replaces_that_of_the_client() {
    for (value, expected) in [("/shop", Some(&b"/shop"[..])), ("/$1", None)] {
        let table = site(
            "Prefix",
            &["/shop"],
            &[("rewrite-target", "/"), ("x-forwarded-prefix", value)],
        );
        let routed = table.send("/shop X-Forwarded-Prefix:/admin");
        assert_eq!(
            (routed.result(), routed.head.fields.get("x-forwarded-prefix")),
            (1, expected)
        );
    }
}
