use proptest::prelude::*;
use proto::v1::{
    HttpIngressPath, HttpIngressRuleValue, IngressBackend, IngressRule, IngressServiceBackend, Secret,
};

use super::htpasswd::{Algorithm, Passwords, SecretFormat, has_passwords};
use super::*;
use crate::kinds::ingress::{backends, support};

type Annotations<'a> = &'a [(&'a str, &'a str)];

fn meta(annotations: Annotations<'_>) -> ObjectMeta {
    let all = annotations.iter();
    ObjectMeta {
        namespace: "shop".to_owned(),
        annotations: all
            .map(|(name, value)| (format!("{PREFIX}{name}"), (*value).to_owned()))
            .collect(),
        ..ObjectMeta::default()
    }
}

fn options(annotations: Annotations<'_>) -> NginxOptions {
    NginxOptions::parse(&meta(annotations)).unwrap().unwrap()
}

fn ingress(annotations: Annotations<'_>, path: &str) -> Ingress {
    let service = Some(IngressServiceBackend {
        name: "web".to_owned(),
        port: None,
    });
    let paths = vec![HttpIngressPath {
        path: path.to_owned(),
        path_type: "ImplementationSpecific".to_owned(),
        backend: Some(IngressBackend { service }),
    }];
    let mut ingress = Ingress {
        metadata: Some(meta(annotations)),
        ..Ingress::default()
    };
    ingress.spec.get_or_insert_default().rules.push(IngressRule {
        host: "shop.test".to_owned(),
        http: Some(HttpIngressRuleValue { paths }),
    });
    ingress
}

fn show(template: &Template) -> String {
    template.expand(&|variable, text| text.push_str(&format!("<{variable:?}>")))
}

#[test]
fn disabled_features_are_no_options() {
    let disabled = [
        ("whitelist-source-range", "0.0.0.0/0"),
        ("auth-type", ""),
        ("auth-url", "false"),
        ("enable-cors", "false"),
        ("cors-allow-origin", "https://a.test"),
        ("canary", "false"),
        ("canary-weight", "10"),
        ("limit-rps", "0"),
    ];
    assert_eq!(NginxOptions::parse(&meta(&disabled)), Ok(None));
}

#[test]
fn invalid_values_are_reported_with_their_annotation() {
    let (basic, url) = (("auth-type", "basic"), ("auth-url", "http://a.test"));
    let cases: &[(Annotations<'_>, &str)] = &[
        (&[("allowlist-source-range", "10.0.0.0/33")], "not an IP address"),
        (&[("allowlist-source-range", ",")], "contains no address"),
        (
            &[
                ("allowlist-source-range", "::1"),
                ("whitelist-source-range", "::2"),
            ],
            "contradicts",
        ),
        (&[("auth-secret", "users")], "has no effect without"),
        (&[("auth-type", "digest")], "must be basic"),
        (&[basic], "needs"),
        (&[basic, ("auth-secret", "kube-system/users")], "copy the Secret"),
        (
            &[basic, ("auth-secret", "users"), ("auth-realm", "a\r\nb")],
            "one line",
        ),
        (&[("auth-url", "http://127.0.0.1:10250/")], "loopback"),
        (&[("auth-url", "http://[::ffff:169.254.169.254]/")], "link-local"),
        (&[("auth-url", "http://$host.a.test/")], "its host must be"),
        (&[("auth-url", "http://me@a.test/")], "its host must be"),
        (&[("auth-url", "http://a.test:0/")], "invalid port"),
        (
            &[url, ("auth-response-headers", "X-User, Content-Length")],
            "set by the proxy",
        ),
        (
            &[url, ("auth-signin", "https://a.test/$http_cookie")],
            "$http_cookie is not supported",
        ),
        (
            &[("enable-cors", "true"), ("cors-allow-origin", "https://a.test/")],
            "not an origin",
        ),
        (
            &[("affinity", "cookie"), ("session-cookie-path", "/;Domain=test")],
            "must not contain ';'",
        ),
        (
            &[("permanent-redirect", "https://a.test/\nX: 1")],
            "must not contain '\\n'",
        ),
        (
            &[("permanent-redirect", &format!("/{}", "$uri".repeat(9)))],
            "at most 8 variables",
        ),
        (&[("app-root", "/")], "to itself"),
        (&[("limit-rps", "-1")], "whole number"),
        (&[("canary", "true"), ("canary-weight", "101")], "from 0 to 100"),
    ];
    for (annotations, message) in cases {
        let errors = NginxOptions::parse(&meta(annotations)).unwrap_err();
        let (name, _) = annotations.last().unwrap();
        let path = format!("metadata.annotations[{PREFIX}{name}]");
        assert!(
            errors.len() == 1 && errors[0].path == path && errors[0].message.contains(message),
            "{errors:?}"
        );
    }
}

/// The annotations in the documentation of oauth2-proxy and Authelia.
#[test]
fn sign_in_url_gets_the_requested_url_once() {
    let parse = |url, sign_in| {
        options(&[("auth-url", url), ("auth-signin", sign_in)])
            .external_auth
            .unwrap()
    };
    let oauth2 = parse(
        "https://$host/oauth2/auth",
        "https://$host/oauth2/start?rd=$escaped_request_uri",
    );
    assert_eq!((oauth2.url.host, oauth2.url.port), (None, 443));
    assert_eq!(
        show(&oauth2.sign_in.unwrap()),
        "https://<Host>/oauth2/start?rd=<EscapedTarget>"
    );
    let authelia = parse(
        "http://authelia.sso.svc.cluster.local:9091",
        "https://sso.test?rm=${request_method}",
    );
    assert_eq!(
        authelia.url.host.as_deref(),
        Some("authelia.sso.svc.cluster.local")
    );
    assert_eq!(
        (authelia.url.port, show(&authelia.url.target).as_str()),
        (9091, "/")
    );
    assert_eq!(
        show(&authelia.sign_in.unwrap()),
        "https://sso.test?rm=<Method>&rd=<Scheme>://<Authority><EscapedTarget>"
    );
}

#[test]
fn cors_wildcard_matches_one_label_of_the_same_scheme_and_port() {
    let listed = ("cors-allow-origin", "https://*.a.test, http://B.test:8080");
    let origins = options(&[("enable-cors", "true"), listed]).cors.unwrap().origins;
    for allowed in ["https://x.a.test", "http://b.TEST:8080"] {
        assert_eq!(origins.allow(Some(allowed)), Some(allowed));
    }
    for denied in [
        "https://a.test",
        "https://x.y.a.test",
        "http://x.a.test",
        "https://x/.a.test",
        "http://b.test",
        "null",
    ] {
        assert_eq!(origins.allow(Some(denied)), None, "{denied}");
    }
}

#[test]
fn unusable_password_locks_out_only_its_user() {
    let secret = |key: &str, text: &str| Secret {
        data: [(key.to_owned(), text.into())].into(),
        ..Secret::default()
    };
    let file = secret(
        "auth",
        "#x:$1$a$b\nann:$apr1$a$b:comment\r\nann:{SHA}a\nbob:$2y$13$secret\n\ncy:plain",
    );
    let passwords = Passwords::parse(&file, SecretFormat::File);
    assert_eq!(Vec::from_iter(passwords.users.keys()), ["ann"]);
    assert_eq!(passwords.users["ann"].text, "$apr1$a$b");
    assert!(
        passwords
            .problem
            .unwrap()
            .contains("user 3 has a bcrypt cost above 12")
    );
    let map = secret("ann", "$2y$12$a\n");
    assert_eq!(
        Passwords::parse(&map, SecretFormat::Map).users["ann"].algorithm,
        Algorithm::Bcrypt
    );
    assert!(
        Passwords::parse(&map, SecretFormat::File)
            .problem
            .unwrap()
            .contains("no key `auth`")
    );
    assert!(has_passwords(&file) && has_passwords(&map));
    assert!(
        !has_passwords(&secret("password", "hunter2"))
            && !has_passwords(&secret("a", "$6$rounds=200001$a$b"))
    );
}

#[test]
fn earlier_proxies_get_no_backend_for_a_filtered_ingress() {
    let filtered = ingress(&[("allowlist-source-range", "10.0.0.0/8")], "/admin");
    for ingress in [filtered, ingress(&[("use-regex", "true")], "/admin/[0-9]+")] {
        let sent = support::for_nodes(&ingress);
        let visible = sent.spec.as_ref().unwrap();
        assert_eq!(visible.rules[0].http.as_ref().unwrap().paths[0].path, "/admin");
        assert!(backends(visible).all(|backend| backend.name != "web"));
        assert_eq!(support::served_spec(&sent).as_deref(), ingress.spec.as_ref());
        assert!(
            sent.metadata
                .as_ref()
                .unwrap()
                .annotations
                .keys()
                .all(|key| support::is_read_by_nodes(key))
        );
    }
    let canary = ingress(&[("canary", "true")], "/");
    assert_eq!(support::for_nodes(&canary).spec.as_ref().unwrap().rules, []);
    let plain = ingress(&[("rewrite-target", "/$2")], "/shop(/|$)(.*)");
    assert_eq!(*support::for_nodes(&plain), plain);
}

#[test]
fn nodes_receive_canonical_values_and_no_harmless_invalid_ones() {
    let (cors, canary) = (("enable-cors", "true"), ("canary", "true"));
    // The annotations, the value that nodes receive for the last one, and the number of warnings.
    let cases: &[(Annotations<'_>, Option<&str>, usize)] = &[
        (&[("force-ssl-redirect", "True")], Some("true"), 0),
        (&[("ssl-redirect", "0")], Some("false"), 0),
        (&[("proxy-body-size", "512b")], Some("512"), 0),
        (&[("backend-protocol", "https ")], Some("HTTPS"), 0),
        (&[cors, ("cors-allow-methods", "GET PUT")], Some("GET,PUT"), 0),
        (&[canary, ("canary-weight", "101")], Some("100"), 0),
        (&[("rewrite-target", "/$1")], Some("/$1"), 1),
        (&[("proxy-read-timeout", "60s")], None, 1),
        (&[("limit-rps", "-1")], None, 1),
        (&[("proxy-next-upstream", "always")], None, 1),
        (&[("proxy-request-buffering", "no")], None, 1),
        (&[("app-root", "/")], None, 1),
        (&[("cors-allow-origin", "*")], None, 1),
        (&[("affinity", "true"), ("session-cookie-name", "a")], None, 2),
    ];
    for (annotations, value, warnings) in cases {
        let written = ingress(annotations, "/");
        assert_eq!(support::unsupported_features(&written), []);
        let sent = support::for_nodes(&written).into_owned().metadata.unwrap();
        let key = format!("{PREFIX}{}", annotations.last().unwrap().0);
        assert_eq!(sent.annotations.get(&key).map(String::as_str), *value, "{key}");
        assert_eq!(
            support::effective_annotations(&written).1.len(),
            *warnings,
            "{key}"
        );
    }
    for enabling in [("use-regex", "True"), ("rewrite-target", "/")] {
        let written = ingress(&[enabling], "/v[12]");
        assert_eq!(support::unsupported_features(&written), []);
        assert!(support::needs_request_filters(&written));
    }
}

#[test]
fn invalid_value_never_widens_access() {
    for annotation in [
        ("allowlist-source-range", "10.0.0.0/33"),
        ("auth-secret", "users"),
        ("auth-type", "digest"),
        ("canary", "yes"),
        ("force-ssl-redirect", "yes"),
        ("limit-rps", "ten"),
    ] {
        assert_ne!(
            support::unsupported_features(&ingress(&[annotation], "/")),
            [],
            "{annotation:?}"
        );
    }
    let mistyped = ingress(&[("enable-cors", "true"), ("cors-allow-origin", "a.test")], "/");
    let cors = NginxOptions::from_ingress(&mistyped).unwrap().cors.unwrap();
    assert_eq!(cors.origins, Origins::Listed(Vec::new()));
}

proptest! {
    #[test]
    fn no_value_puts_a_control_character_into_a_header(index in 0..7_usize, value in "(https://a|/)?[a$\"\\\\{};,\r\n\0 é]{0,8}") {
        let names = [
            "auth-realm",
            "auth-signin",
            "cors-allow-headers",
            "session-cookie-name",
            "session-cookie-domain",
            "temporal-redirect",
            "app-root",
        ];
        let enabled = [
            ("auth-type", "basic"),
            ("auth-secret", "users"),
            ("auth-url", "http://a.test"),
            ("enable-cors", "true"),
            ("affinity", "cookie"),
            (names[index], value.as_str()),
        ];
        if let Ok(Some(options)) = NginxOptions::parse(&meta(&enabled)) {
            let cookie = options.affinity.unwrap();
            let mut headers = vec![options.basic_auth.unwrap().challenge, cookie.name, cookie.attributes];
            headers.extend(options.external_auth.unwrap().sign_in.as_ref().map(show));
            headers.extend(options.redirect.map(|redirect| show(&redirect.location)));
            headers.extend(options.cors.unwrap().headers.into_iter().map(|(_, value)| value));
            headers.extend(options.app_root);
            prop_assert!(!headers.concat().contains(char::is_control), "{headers:?}");
        }
    }
}
