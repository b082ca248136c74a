//! Annotated Ingresses, each with the equivalent nginx directives and the requests that both must answer alike.
//!
//! The directives have the effect of those that ingress-nginx generates. They differ where it needs Lua or a module that Debian's nginx lacks.

use serde_json::Value;

use super::testbed::{INSIDER, STRANGER, TRUSTED, ingress};

type Annotations = &'static [(&'static str, &'static str)];
/// The client's address, the path, arguments of curl, and the expected status.
pub(super) type Request = (&'static str, &'static str, &'static [&'static str], u16);

/// The host `NAME.test`.
pub(super) struct Site {
    pub(super) name: &'static str,
    path: &'static str,
    annotations: Annotations,
    /// The annotations, path and Service of a second Ingress for the host.
    second: Option<(Annotations, &'static str, &'static str)>,
    /// Directives for the `location` of `path`. They can change `$backend`.
    directives: &'static str,
    pub(super) requests: &'static [Request],
}

impl Site {
    pub(super) fn ingresses(&self) -> Vec<Value> {
        let (name, host) = (self.name, format!("{}.test", self.name));
        let second = self.second.map(|(annotations, path, service)| {
            ingress(&format!("{name}-2"), annotations, &host, path, service)
        });
        [ingress(name, self.annotations, &host, self.path, "main")]
            .into_iter()
            .chain(second)
            .collect()
    }

    pub(super) fn nginx_server(&self) -> String {
        let Self {
            name,
            path,
            directives,
            ..
        } = self;
        let location = if path.contains('(') {
            format!("~* \"^{path}\"")
        } else {
            (*path).to_owned()
        };
        let fallback = if *path == "/" {
            ""
        } else {
            "location / { proxy_pass http://10.89.0.1:9002; }"
        };
        let real_ip = match name.starts_with("proxied") {
            true => "listen 81 proxy_protocol; set_real_ip_from 10.89.0.1; real_ip_header proxy_protocol;",
            false => {
                "listen 80; set_real_ip_from 10.89.0.203; real_ip_header X-Forwarded-For; real_ip_recursive on;"
            }
        };
        format!(
            "server {{ server_name {name}.test; {real_ip} {AUTH_LOCATIONS} {fallback}
              location {location} {{
                set $backend 10.89.0.1:9001; set $credentials $http_authorization; set $user $http_x_user;
                {directives}
                proxy_pass http://$backend;
              }}
            }}"
        )
    }
}

pub(super) const HTTP_DIRECTIVES: &str = r#"
  uninitialized_variable_warn off;
  proxy_buffering off;
  proxy_set_header X-Forwarded-For $remote_addr;
  proxy_set_header X-Forwarded-Proto $client_scheme;
  proxy_set_header Authorization $credentials;
  proxy_set_header X-User $user;
  map "$realip_remote_addr $http_x_forwarded_proto $proxy_protocol_server_port" $client_scheme {
    "10.89.0.203 https " https; "10.89.0.1  443" https; default http;
  }
  geo $exempt { default 0; 10.89.0.201 1; }
  map $exempt $limited { 0 $binary_remote_addr; 1 ""; }
  limit_req_zone $limited zone=minute:1m rate=1r/m;
  limit_req_zone $binary_remote_addr zone=second:1m rate=1r/s;
  limit_conn_zone $binary_remote_addr zone=connections:1m;
  map $http_origin $listed_origin { ~*^https://([a-z0-9-]+\.app\.test|other\.test:8443)$ $http_origin; }
  server { listen 80; server_name www.alias.test; return 308 http://alias.test$request_uri; }
"#;

/// nginx cannot escape a variable, so the sign-in URL is written out for the one path that the requests use.
const AUTH_LOCATIONS: &str = r#"
  location = /_auth {
    internal;
    proxy_method $auth_method;
    proxy_pass_request_body off;
    proxy_set_header Content-Length "";
    proxy_set_header Host $auth_host;
    proxy_set_header X-Original-URL $scheme://$http_host$request_uri;
    proxy_set_header X-Original-Method $client_method;
    proxy_set_header X-Real-IP $remote_addr;
    proxy_pass http://$auth_url;
  }
  location @sign_in { add_header Set-Cookie $auth_cookie; return 302 $sign_in; }
"#;

macro_rules! auth_request {
    ($method:literal, $host:literal, $url:literal, $more:literal) => {
        concat!(
            "set $client_method $request_method; set $auth_method ", $method, "; set $auth_host ", $host, "; set $auth_url ", $url, ";
            auth_request /_auth; auth_request_set $auth_cookie $upstream_http_set_cookie; add_header Set-Cookie $auth_cookie;",
            $more
        )
    };
}

const PLAIN: Site = Site {
    name: "",
    path: "/",
    annotations: &[],
    second: None,
    directives: "",
    requests: &[],
};
const BASIC: (&str, &str) = ("auth-type", "basic");
const CANARY: (&str, &str) = ("canary", "true");
pub(super) const SIGNED_IN: &[&str] = &["-b", "session=valid"];
const FORGED: &[&str] = &[
    "-H",
    "X-Forwarded-For: 10.89.0.201",
    "-H",
    "X-Forwarded-Proto: https",
];

#[rustfmt::skip]
pub(super) const SITES: &[Site] = &[
    Site {
        name: "allow",
        annotations: &[("whitelist-source-range", "10.89.0.200/31, 2001:db8::/32")],
        directives: "allow 10.89.0.200/31; allow 2001:db8::/32; deny all;",
        requests: &[
            (INSIDER, "/", &[], 200),
            (STRANGER, "/", &[], 403),
            (STRANGER, "/", FORGED, 403),
            (TRUSTED, "/", FORGED, 200),
            (TRUSTED, "/", &["-H", "X-Forwarded-For: 10.89.0.201, 192.0.2.1"], 403),
            (TRUSTED, "/", &["-H", "X-Forwarded-For: 2001:db8::1, 10.89.0.203"], 200),
        ],
        ..PLAIN
    },
    Site {
        name: "deny",
        annotations: &[("allowlist-source-range", "10.89.0.0/24"), ("denylist-source-range", STRANGER)],
        directives: "deny 10.89.0.202; allow 10.89.0.0/24; deny all;",
        requests: &[(INSIDER, "/", &[], 200), (STRANGER, "/", &[], 403)],
        ..PLAIN
    },
    Site {
        name: "basic",
        path: "/admin",
        annotations: &[BASIC, ("auth-secret", "file"), ("auth-realm", "Staff only")],
        second: Some((&[], "/", "canary")),
        directives: "auth_basic 'Staff only'; auth_basic_user_file htpasswd; set $credentials '';",
        requests: &[
            (STRANGER, "/", &[], 200),
            (STRANGER, "/admin", &[], 401),
            (STRANGER, "//%61dmin/", &[], 401),
            (STRANGER, "/admin.php", &[], 401),
            (STRANGER, "/admin%2Fusers", &[], 401),
            (STRANGER, "/ADMIN", &["-H", "X_User: root"], 200),
            (STRANGER, "/admin", &["-u", "apr1:secret"], 200),
            (STRANGER, "/admin", &["-u", "bcrypt:secret"], 200),
            (STRANGER, "/admin", &["-u", "sha1:secret"], 200),
            (STRANGER, "/admin", &["-u", "sha512:secret"], 200),
            (STRANGER, "/admin", &["-u", "bcrypt:wrong"], 401),
            (STRANGER, "/admin", &["-u", "unknown:secret"], 401),
            (STRANGER, "/admin", &["-H", "Authorization: Basic !"], 401),
        ],
    },
    Site {
        name: "spelling",
        path: "/admin(/|$)(.*)",
        annotations: &[("allowlist-source-range", INSIDER), ("use-regex", "true")],
        second: Some((&[], "/", "canary")),
        directives: "allow 10.89.0.201; deny all;",
        requests: &[(STRANGER, "/ADMIN/users", &[], 403), (INSIDER, "/ADMIN/users", &[], 200), (STRANGER, "/administrator", &[], 200)],
    },
    Site {
        name: "satisfy",
        annotations: &[
            BASIC, ("auth-secret", "default/map"), ("auth-secret-type", "auth-map"), ("auth-realm", "x"),
            ("allowlist-source-range", INSIDER), ("satisfy", "any"),
        ],
        directives: "satisfy any; allow 10.89.0.201; deny all; auth_basic x; auth_basic_user_file htpasswd; set $credentials '';",
        requests: &[(INSIDER, "/", &[], 200), (STRANGER, "/", &[], 401), (STRANGER, "/", &["-u", "apr1:secret"], 200)],
        ..PLAIN
    },
    Site {
        name: "authelia",
        annotations: &[
            ("auth-url", "http://auth.sso.svc.cluster.local/verify"), ("auth-method", "GET"),
            ("auth-signin", "https://sso.test?rm=$request_method"), ("auth-response-headers", "X-User,X-Groups"),
        ],
        directives: auth_request!("GET", "auth.sso.svc.cluster.local", "10.89.0.1:9003/verify",
            "auth_request_set $user $upstream_http_x_user; error_page 401 = @sign_in;
            set $sign_in https://sso.test?rm=$request_method&rd=http://authelia.test%2Fa%3Fb%3D1;"),
        requests: &[
            (STRANGER, "/a?b=1", &[], 302),
            (STRANGER, "/a?b=1", SIGNED_IN, 200),
            (STRANGER, "/a", &["-b", "session=valid", "-d", "a body", "-H", "X-User: root", "-H", "X_User: root"], 200),
            (STRANGER, "/a", &["-b", "session=valid", "-H", "X-Original-URL: http://public.test/"], 200),
            (STRANGER, "/a", &["-b", "session=banned"], 403),
            (STRANGER, "/a", &["-b", "session=confusing"], 500),
        ],
        ..PLAIN
    },
    Site {
        name: "oauth2",
        annotations: &[("auth-url", "https://$host/oauth2/auth"), ("auth-method", "POST"), ("auth-response-headers", "X-User")],
        second: Some((&[], "/oauth2", "auth")),
        directives: auth_request!("POST", "$host", "10.89.0.1:9003/oauth2/auth", "auth_request_set $user $upstream_http_x_user;"),
        requests: &[(STRANGER, "/", &[], 401), (STRANGER, "/", SIGNED_IN, 200)],
        ..PLAIN
    },
    Site {
        name: "outside",
        annotations: &[("auth-url", "http://10.89.0.1:9003")],
        directives: auth_request!("GET", "10.89.0.1", "10.89.0.1:9003/", ""),
        requests: &[(STRANGER, "/", &[], 401), (STRANGER, "/", SIGNED_IN, 200)],
        ..PLAIN
    },
    Site {
        name: "down",
        annotations: &[("auth-url", "http://10.89.0.1:9004")],
        directives: auth_request!("GET", "10.89.0.1", "10.89.0.1:9004/", ""),
        requests: &[(STRANGER, "/", SIGNED_IN, 500)],
        ..PLAIN
    },
    Site {
        name: "cors",
        annotations: &[("enable-cors", "true"), BASIC, ("auth-secret", "file"), ("auth-realm", "x")],
        directives: "
            add_header Access-Control-Allow-Origin * always;
            add_header Access-Control-Allow-Credentials true always;
            add_header Access-Control-Allow-Methods 'GET, PUT, POST, DELETE, PATCH, OPTIONS' always;
            add_header Access-Control-Allow-Headers
              DNT,Keep-Alive,User-Agent,X-Requested-With,If-Modified-Since,Cache-Control,Content-Type,Range,Authorization always;
            add_header Access-Control-Max-Age 1728000 always;
            if ($request_method = OPTIONS) { return 204; }
            auth_basic x; auth_basic_user_file htpasswd; set $credentials '';",
        requests: &[(STRANGER, "/", &["-X", "OPTIONS"], 204), (STRANGER, "/", &[], 401), (STRANGER, "/", &["-u", "sha1:secret"], 200)],
        ..PLAIN
    },
    Site {
        name: "origins",
        annotations: &[
            ("enable-cors", "true"), ("cors-allow-origin", "https://*.app.test, https://other.test:8443"),
            ("cors-allow-methods", "GET, PUT"), ("cors-allow-headers", "X-A"), ("cors-expose-headers", "*, X-B"),
            ("cors-allow-credentials", "false"), ("cors-max-age", "60"),
        ],
        directives: "
            set $preflight $request_method$listed_origin;
            if ($listed_origin) { set $methods 'GET, PUT'; set $allowed X-A; set $exposed '*, X-B'; set $age 60; }
            add_header Access-Control-Allow-Origin $listed_origin;
            add_header Access-Control-Allow-Methods $methods;
            add_header Access-Control-Allow-Headers $allowed;
            add_header Access-Control-Expose-Headers $exposed;
            add_header Access-Control-Max-Age $age;
            if ($preflight ~ ^OPTIONS.) { return 204; }",
        requests: &[
            (STRANGER, "/", &["-H", "Origin: https://a.app.test"], 200),
            (STRANGER, "/", &["-H", "Origin: https://other.test:8443", "-X", "OPTIONS"], 204),
            (STRANGER, "/", &["-H", "Origin: https://a.app.test.evil.test", "-X", "OPTIONS"], 200),
            (STRANGER, "/", &[], 200),
        ],
        ..PLAIN
    },
    Site {
        name: "permanent",
        annotations: &[("permanent-redirect", "https://new.test$request_uri"), ("permanent-redirect-code", "308")],
        directives: "return 308 https://new.test$request_uri;",
        requests: &[(STRANGER, "/a%0d%0aX:%201?b=1", &[], 308)],
        ..PLAIN
    },
    Site {
        name: "temporal",
        annotations: &[("temporal-redirect", "$scheme://status.test/?from=$host")],
        directives: "return 302 $scheme://status.test/?from=$host;",
        requests: &[(STRANGER, "/a", &[], 302)],
        ..PLAIN
    },
    Site {
        name: "root",
        annotations: &[("app-root", "/app")],
        directives: "if ($uri = /) { return 302 $scheme://$http_host/app; }",
        requests: &[(STRANGER, "/?a=1", &[], 302), (STRANGER, "/app", &[], 200)],
        ..PLAIN
    },
    Site {
        name: "alias",
        annotations: &[("from-to-www-redirect", "true")],
        requests: &[(STRANGER, "/a?b=1", &["-H", "Host: www.alias.test"], 308), (STRANGER, "/", &[], 200)],
        ..PLAIN
    },
    Site {
        name: "https",
        annotations: &[("force-ssl-redirect", "true")],
        directives: "if ($client_scheme = http) { return 308 https://$host$request_uri; }",
        requests: &[(STRANGER, "/a", FORGED, 308), (TRUSTED, "/a", &[], 308), (TRUSTED, "/a", FORGED, 200)],
        ..PLAIN
    },
    Site {
        name: "minute",
        annotations: &[("limit-rpm", "1"), ("limit-burst-multiplier", "1"), ("limit-whitelist", INSIDER)],
        directives: "limit_req zone=minute burst=1 nodelay;",
        requests: &[
            (STRANGER, "/", &[], 200), (STRANGER, "/", &[], 200), (STRANGER, "/", &[], 503), (TRUSTED, "/", &[], 200),
            (INSIDER, "/", &[], 200), (INSIDER, "/", &[], 200), (INSIDER, "/", &[], 200),
        ],
        ..PLAIN
    },
    Site {
        name: "regex",
        path: "/v([0-9]+)/(users|items)/(.*)",
        annotations: &[("rewrite-target", "/$2/$3/v$1")],
        second: Some((&[], "/", "canary")),
        directives: "rewrite (?i)/v([0-9]+)/(users|items)/(.*) /$2/$3/v$1 break;",
        requests: &[(STRANGER, "/v12/users/a%20b?c=1", &[], 200), (STRANGER, "/V1/Items/a", &[], 200), (STRANGER, "/vx/users/a", &[], 200)],
    },
    Site {
        name: "canary",
        second: Some((&[CANARY, ("canary-by-header", "X-Canary"), ("canary-by-cookie", "canary"), ("canary-weight", "100")], "/", "canary")),
        directives: "
            set $backend 10.89.0.1:9002;
            if ($cookie_canary = never) { set $backend 10.89.0.1:9001; }
            if ($http_x_canary = always) { set $backend 10.89.0.1:9002; }
            if ($http_x_canary = never) { set $backend 10.89.0.1:9001; }",
        requests: &[
            (STRANGER, "/", &[], 200),
            (STRANGER, "/", &["-H", "X-Canary: never"], 200),
            (STRANGER, "/", &["-H", "X-Canary: other", "-b", "canary=never"], 200),
            (STRANGER, "/", &["-H", "X-Canary: always", "-b", "canary=never"], 200),
        ],
        ..PLAIN
    },
    Site {
        name: "guarded-canary",
        annotations: &[("allowlist-source-range", INSIDER)],
        second: Some((&[CANARY, ("canary-by-header", "X-Team"), ("canary-by-header-pattern", "^qa-")], "/", "canary")),
        directives: "allow 10.89.0.201; deny all; if ($http_x_team ~ ^qa-) { set $backend 10.89.0.1:9002; }",
        requests: &[
            (INSIDER, "/", &["-H", "X-Team: qa-1"], 200),
            (INSIDER, "/", &["-H", "X-Team: always"], 200),
            (STRANGER, "/", &["-H", "X-Team: qa-1"], 403),
        ],
        ..PLAIN
    },
    // The following sites have checks of their own.
    Site {
        name: "second",
        annotations: &[("limit-rps", "1")],
        directives: "limit_req zone=second burst=5 nodelay;",
        ..PLAIN
    },
    Site {
        name: "proxied",
        annotations: &[("allowlist-source-range", "192.0.2.0/24"), ("force-ssl-redirect", "true")],
        directives: "if ($client_scheme = http) { return 308 https://$host$request_uri; } allow 192.0.2.0/24; deny all;",
        ..PLAIN
    },
    Site {
        name: "proxied-limit",
        annotations: &[("limit-connections", "1")],
        directives: "limit_conn connections 1;",
        ..PLAIN
    },
];
