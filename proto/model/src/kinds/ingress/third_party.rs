//! Recognizes access restrictions among the annotations of ingress controllers that the built-in controller does not implement.
//!
//! These controllers have hundreds of annotations and keep adding more, so the words in a name and the form of its value decide.

use super::address_ranges::AddressRanges;
use super::nginx::{ALL_CLIENTS, PREFIX};

/// Domains, with their subdomains, of ingress controllers' annotations. The table of well-known keys has further domains.
const CONTROLLER_DOMAINS: [&str; 23] = [
    "ako.vmware.com",
    "apisix.apache.org",
    "bunkerweb.io",
    "contour.heptio.com",
    "f5.com",
    "getambassador.io",
    "haproxy.com",
    "higress.io",
    "ingress.appscode.com",
    "ingress.bluemix.net",
    "ingress.cilium.io",
    "ingress.citrix.com",
    "ingress.gcp.kubernetes.io",
    "ingress.kubernetes.io",
    "konghq.com",
    "networking.gke.io",
    "nginx.com",
    "ngrok.com",
    "pomerium.io",
    "router.openshift.io",
    "tailscale.com",
    "tyk.io",
    "zalando.org",
];
/// The domains of products whose purpose is access control. Every annotation without one of the [`TUNING_WORDS`] may be a restriction.
const ACCESS_DOMAINS: &[&str] = &[
    "appprotect.f5.com",
    "appprotectdos.f5.com",
    "bunkerweb.io",
    "ngrok.com",
    "pomerium.io",
    "tailscale.com",
    "tyk.io",
];
/// A name with one of these words is never a restriction.
const HARMLESS_WORDS: &[&str] = &[
    "access-log",
    "body-size",
    "buffer",
    "client-body",
    "client-header-timeout",
    "content-security-policy",
    "cors",
    "frame-deny",
    "frontendconfig",
    "hsts",
    "referrer-policy",
    "ssl-policy",
    "timeout-client",
    "xss-filter",
];
/// Any other name with one of these words is a restriction, even if it also has one of the [`TUNING_WORDS`], as in `auth-timeout`.
const ACCESS_WORDS: &[&str] = &[
    "allow",
    "auth",
    "client",
    "deny",
    "internal",
    "loadbalancer",
    "private",
    "public",
    "source",
    "whitelist",
];
/// These words override [`FILTER_WORDS`], as in `load-balancing-policy`.
const TUNING_WORDS: &[&str] = &[
    "affinity",
    "balanc",
    "certificate",
    "compress",
    "health",
    "keepalive",
    "protocol",
    "retr",
    "rewrite",
    "ssl-redirect",
    "timeout",
    "websocket",
];
/// Words for mechanisms that can reject requests, verify a peer, require TLS, or run arbitrary configuration.
const FILTER_WORDS: &[&str] = &[
    "access",
    "acl",
    "blacklist",
    "block",
    "cidr",
    "condition",
    "config",
    "csrf",
    "entry-point",
    "entrypoint",
    "filter",
    "firewall",
    "force-https",
    "force-ssl",
    "http-rules",
    "https-only",
    "insecure",
    "irule",
    "jwt",
    "ldap",
    "match",
    "methods",
    "middleware",
    "modsec",
    "mtls",
    "oidc",
    "owasp",
    "passthrough",
    "plugin",
    "polic",
    "predicate",
    "prefix-list",
    "restrict",
    "routes",
    "saml",
    "scheme",
    "script",
    "security",
    "snippet",
    "ssl-secret",
    "sso",
    "tls.options",
    "verify",
    "waf",
];
/// With these words, address ranges identify the proxies in front of the controller and reject no client.
const PROXY_WORDS: &[&str] = &["forwarded", "real-ip", "trusted-prox"];
/// Restrictions whose names have none of the words above.
const RESTRICTING_NAMES: &[&str] = &[
    // They refer to another object, which can have access rules: HAProxy's Backend, NGINX's master Ingress, and a KongIngress.
    "cr-backend",
    "mergeable-ingress-type",
    "override",
    // They narrow the requests that reach the backend.
    "redirect-regex",
    "redirect-to",
    "request-redirect",
    "snis",
    "tcp-service-port",
    // They overwrite request headers, which the backend may therefore trust.
    "custom-request-headers",
    "headers",
    "proxy-set-headers",
    "request-set-header",
    // It verifies the backend.
    "server-ca",
];
/// Values that restrict no client, of names that can restrict access.
const OPEN_VALUES: [(&str, &str); 2] = [("scheme", "internet-facing"), ("inbound-cidrs", "0.0.0.0/0")];

/// Whether annotations of this domain configure an ingress controller.
pub(super) fn is_controller_domain(domain: &str) -> bool {
    is_within(domain, &CONTROLLER_DOMAINS)
}

/// Whether a value disables a feature. `allow-public-access: "false"` does not: it is a restriction.
pub(super) fn is_disabled(name: &str, value: &str) -> bool {
    let is_off = ["false", "off"].iter().any(|off| value.eq_ignore_ascii_case(off));
    value.is_empty() || (is_off && !name.contains("allow") && !name.contains("public"))
}

/// Whether ignoring an annotation could expose the site.
pub(super) fn may_restrict_access(domain: &str, name: &str, value: &str) -> bool {
    let name = name.to_ascii_lowercase().replace('_', "-");
    let has_word = |words: &[&str]| words.iter().any(|word| name.contains(word));
    // The user chooses the rest of these names, so its words mean nothing.
    if ["actions.", "conditions.", "headers.", "transforms."]
        .iter()
        .any(|start| name.starts_with(start))
    {
        return true;
    }
    match name.as_str() {
        // A firewall may protect any other port.
        "listen-ports" | "listen-ports-ssl" => return ports(value).any(|port| !matches!(port, "80" | "443")),
        // The path is exact although its `pathType` may not be.
        "path-type" | "rule-type" => return matches!(value, "exact" | "Path" | "PathStrip"),
        name if RESTRICTING_NAMES.contains(&name) => return true,
        _ => {}
    }
    if has_word(HARMLESS_WORDS) || OPEN_VALUES.contains(&(&name, value)) {
        return false;
    }
    let is_tuning = has_word(TUNING_WORDS) && !name.starts_with("force-");
    // All restrictions of ingress-nginx are known, and it ignores other names.
    let has_ranges =
        PREFIX.strip_suffix('/') != Some(domain) && !has_word(PROXY_WORDS) && lists_address_ranges(value);
    has_word(ACCESS_WORDS)
        || (!is_tuning && (has_word(FILTER_WORDS) || has_ranges || is_within(domain, ACCESS_DOMAINS)))
}

/// Whether a value contains a CIDR range that excludes some clients, in any list syntax.
fn lists_address_ranges(value: &str) -> bool {
    let mut words = value.split(|letter: char| !letter.is_ascii_alphanumeric() && !".:/".contains(letter));
    !ALL_CLIENTS.contains(&value)
        && words.any(|word| word.contains('/') && word.parse::<AddressRanges>().is_ok())
}

/// Whether an annotation keeps a site off plain HTTP, and has no other effect on access.
pub(super) fn requires_https(key: &str, value: &str) -> bool {
    match key {
        "alb.ingress.kubernetes.io/listen-ports" => ports(value).eq(["443"]),
        "alb.ingress.kubernetes.io/ssl-redirect" => value.parse::<u16>().is_ok(),
        "konghq.com/protocols" => value
            .split(',')
            .all(|one| matches!(one.trim(), "https" | "grpcs" | "wss")),
        "haproxy-ingress.github.io/ssl-redirect"
        | "haproxy.org/ssl-redirect"
        | "ingress.cilium.io/force-https"
        | "ingress.kubernetes.io/ssl-temporary-redirect"
        | "nginx.org/redirect-to-https"
        | "nginx.org/ssl-redirect"
        | "traefik.ingress.kubernetes.io/ssl-redirect"
        | "traefik.ingress.kubernetes.io/ssl-temporary-redirect" => ["true", "t", "1", "on", "enabled"]
            .iter()
            .any(|on| value.eq_ignore_ascii_case(on)),
        // Any TLS setting makes a Traefik router ignore plain HTTP.
        _ => key.starts_with("traefik.ingress.kubernetes.io/router.tls.domains.") && !is_disabled(key, value),
    }
}

/// Returns the numbers in a value such as `80,8080` or `[{"HTTPS": 443}]`.
fn ports(value: &str) -> impl Iterator<Item = &str> {
    value
        .split(|letter: char| !letter.is_ascii_digit())
        .filter(|port| !port.is_empty())
}

fn is_within(domain: &str, parents: &[&str]) -> bool {
    let mut rests = parents.iter().filter_map(|parent| domain.strip_suffix(parent));
    rests.any(|rest| rest.is_empty() || rest.ends_with('.'))
}
