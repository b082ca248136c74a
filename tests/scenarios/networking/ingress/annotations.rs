//! The ingress-nginx annotations, beside a real nginx with the equivalent configuration.

mod sites;
mod testbed;

use std::collections::BTreeSet;

use serde_json::json;
use tests::{can_run, wait_for};

use super::MINUTE;
use sites::{SIGNED_IN, SITES};
use testbed::{HTPASSWD, Proxy, Response, STRANGER, Testbed, ingress, secret};

#[test]
fn annotations_behave_as_in_nginx() {
    if !can_run("annotations_behave_as_in_nginx", &["ip", "nft", "curl", "nginx"]) {
        return;
    }
    let testbed = Testbed::start(SITES);
    // The address of this site's authentication service is the last thing that the proxy receives.
    wait_for_status("outside.test", SIGNED_IN, 200);
    let differences = [compare_sites(), compare_proxy_protocol()].concat();
    assert!(differences.is_empty(), "{}", differences.join("\n"));
    Proxy::BOTH.into_iter().for_each(check_limits);
    // A backend would decode this path to one below the protected `/admin`.
    assert_eq!(get("spelling.test/admin%2Fusers", &[]).status, 400);
    check_affinity(&testbed);
    check_password_changes(&testbed);
    check_unsafe_auth_urls(&testbed);
    check_manual(&testbed);
}

fn get(url: &str, options: &[&str]) -> Response {
    Proxy::Bulkhead.get(STRANGER, url, options)
}

fn wait_for_status(url: &str, options: &[&str], status: u16) {
    wait_for(&format!("status {status} from {url}"), MINUTE, || {
        (get(url, options).status == status).then_some(())
    });
}

/// Describes the responses of both proxies, unless they are equal and have this status.
fn compare(request: &str, status: u16, send: &dyn Fn(Proxy) -> Response) -> Option<String> {
    let [own, reference] = Proxy::BOTH.map(send);
    (own != reference || own.status != status)
        .then(|| format!("{request}: expected {status}\n  Bulkhead {own:?}\n  nginx    {reference:?}"))
}

fn compare_sites() -> Vec<String> {
    let requests = SITES
        .iter()
        .flat_map(|site| site.requests.iter().map(|request| (site.name, request)));
    let differences = requests.filter_map(|(site, (client, path, options, status))| {
        let url = format!("{site}.test{path}");
        compare(&format!("{url} {options:?} from {client}"), *status, &|proxy| {
            proxy.get(client, &url, options)
        })
    });
    differences.collect()
}

fn compare_proxy_protocol() -> Vec<String> {
    let cases: [(&[u8], u16); 5] = [
        (b"PROXY TCP4 192.0.2.7 192.0.2.1 4000 443\r\n", 200),
        (b"PROXY TCP4 192.0.2.7 192.0.2.1 4000 80\r\n", 308),
        (b"PROXY TCP6 2001:db8::7 2001:db8::1 4000 443\r\n", 403),
        (
            b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\xc0\0\x02\x08\xc0\0\x02\x01\x0f\xa0\x01\xbb",
            200,
        ),
        (b"", 0),
    ];
    let differences = cases.into_iter().filter_map(|(header, status)| {
        compare(&header.escape_ascii().to_string(), status, &|proxy| {
            proxy.get_proxied(header, "proxied.test")
        })
    });
    differences.collect()
}

fn check_limits(proxy: Proxy) {
    let status = || proxy.get(STRANGER, "second.test", &[]).status;
    assert_eq!([(); 6].map(|()| status()), [200; 6], "{proxy:?}");
    wait_for("the rate limit", MINUTE, || (status() == 503).then_some(()));

    let header = |client: &str| format!("PROXY TCP4 {client} 192.0.2.1 4000 80\r\n").into_bytes();
    let status = |client| proxy.get_proxied(&header(client), "proxied-limit.test").status;
    let download = proxy.send_proxied(&header("192.0.2.7"), "proxied-limit.test", "/large");
    assert_eq!(
        [status("192.0.2.7"), status("192.0.2.8")],
        [503, 200],
        "{proxy:?}"
    );
    drop(download);
    wait_for("the end of the download", MINUTE, || {
        (status("192.0.2.7") == 200).then_some(())
    });
}

/// Debian's nginx has neither cookie affinity nor ingress-nginx's weights.
fn check_affinity(testbed: &Testbed) {
    let cookie = [
        ("affinity", "cookie"),
        ("session-cookie-name", "route"),
        ("session-cookie-max-age", "60"),
        ("session-cookie-samesite", "Lax"),
    ];
    testbed.apply(&[
        ingress("sticky", &cookie, "sticky.test", "/", "pair"),
        ingress(
            "sticky-canary",
            &[("canary", "true"), ("canary-weight", "50")],
            "sticky.test",
            "/",
            "canary",
        ),
    ]);
    let mut backends = BTreeSet::new();
    wait_for("a session on each pod and on the canary", MINUTE, || {
        let first = get("sticky.test", &[]);
        let (cookie, attributes) = first
            .headers
            .first()?
            .strip_prefix("set-cookie: ")?
            .split_once("; ")?;
        assert_eq!(attributes, "Path=/; Max-Age=60; HttpOnly; SameSite=Lax");
        if backends.insert(first.body.clone()) {
            for next in (0..6).map(|_| get("sticky.test", &["-b", cookie])) {
                assert_eq!((&next.body, next.headers), (&first.body, Vec::new()));
            }
        }
        (backends.len() == 3).then_some(())
    });
}

fn check_password_changes(testbed: &Testbed) {
    let (url, user) = ("basic.test/admin", &["-u", "apr1:secret"]);
    testbed.apply(&[secret("file", "auth", &HTPASSWD.replacen("apr1", "renamed", 1))]);
    wait_for_status(url, user, 401);
    assert_eq!(get(url, &["-u", "renamed:secret"]).status, 200);
    testbed.cluster.ctl_ok(&["delete", "secret/file"]);
    wait_for_status(url, user, 503);
    let why = testbed.cluster.ctl(&["why", "ingress/basic"]).stdout;
    assert!(why.contains("no secret file"), "{why}");
}

fn check_unsafe_auth_urls(testbed: &Testbed) {
    // Without a rule for `/auth`, the subrequest would reach the application, which responds with 200 to every path.
    let on_own_host = [("auth-url", "https://$host/auth")];
    testbed.apply(&[
        ingress("public", &[], "own.test", "/", "main"),
        ingress("private", &on_own_host, "own.test", "/admin", "main"),
    ]);
    wait_for_status("own.test", &[], 200);
    wait_for_status("own.test/admin", &[], 500);

    let apply_policy = |selector| {
        let metadata = json!({"name": "deny", "namespace": "sso"});
        let spec = json!({"podSelector": {"matchLabels": selector}});
        testbed.apply(&[json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": metadata, "spec": spec})]);
    };
    for (selector, status) in [(json!({}), 500), (json!({"app": "redis"}), 200)] {
        apply_policy(selector);
        wait_for_status("authelia.test", SIGNED_IN, status);
        let why = testbed.cluster.ctl(&["why", "ingress/authelia"]).stdout;
        assert_eq!(why.contains("has a NetworkPolicy"), status == 500, "{why}");
    }
}

fn check_manual(testbed: &Testbed) {
    let page = tests::machine::root().join("docs/guides/ingress.md");
    let page = std::fs::read_to_string(page).expect("the page");
    let (_, example) = page.split_once("```yaml\n").expect("an example");
    testbed
        .cluster
        .apply(example.split("```").next().expect("its end"));
    wait_for_status("shop.example.com/admin", &[], 403);
}
