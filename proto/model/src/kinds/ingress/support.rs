//! Which annotations and paths of an Ingress the built-in ingress controller can honour.
//!
//! Validation does not check this, because an Ingress of another controller's class may use anything. Admission refuses unsupported
//! features for the built-in classes. An Ingress can still reach a built-in class with them, for example when its IngressClass is
//! deleted. Nodes then answer its paths with 503 ([`for_nodes`]).

use std::borrow::Cow;

use proto::v1::{Ingress, IngressBackend};

use super::{EXACT, FORCED_REDIRECT, REWRITE, looks_like_pattern, pattern};
use crate::Kind;
use crate::annotations::wellknown::{self, AppliesTo, KeyLocation};
use crate::text::excerpt;
use crate::validate::{Errors, FieldError};

const ENTRYPOINTS: &str = "traefik.ingress.kubernetes.io/router.entrypoints";
/// Annotations of other controllers that keep a site off plain HTTP. They are enforced as a redirect to HTTPS.
const HTTPS_ONLY: [(&str, &str); 4] = [
    (ENTRYPOINTS, "websecure"),
    ("traefik.ingress.kubernetes.io/router.tls", "true"),
    ("kubernetes.io/ingress.allow-http", "false"),
    ("ingress.kubernetes.io/force-ssl-redirect", "true"),
];
/// Prefixes of annotations that request a certificate from cert-manager.
const CERT_MANAGER: [&str; 4] = [
    "cert-manager.io/",
    "acme.cert-manager.io/",
    "certmanager.k8s.io/",
    "kubernetes.io/tls-acme",
];
/// Domains, with their subdomains, of ingress controllers' annotations. [`wellknown::INGRESSES`] takes precedence.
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
/// An annotation in one of [`CONTROLLER_DOMAINS`] is ignored only if its name contains one of these words. Any other annotation in those
/// domains may restrict access.
const TUNING_WORDS: [&str; 14] = [
    "affinity",
    "balanc",
    "body-size",
    "buffer",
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
/// These words override [`TUNING_WORDS`], as in `auth-timeout`.
const ACCESS_WORDS: [&str; 10] = [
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
/// Source ranges that exclude no client.
const ALL_CLIENTS: [&str; 3] = ["0.0.0.0/0", "0.0.0.0/0,::/0", "::/0,0.0.0.0/0"];
/// A backend name that no Service can have.
const NO_SERVICE: &str = "(unsupported)";

/// What the built-in ingress controller does with an annotation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Support {
    /// The annotation is enforced, needs no action, or is not meant for an ingress controller.
    Accepted,
    /// The annotation has an effect only if cert-manager is installed.
    NeedsCertManager,
    /// The annotation has no effect, and that does not expose the site.
    Ignored,
    /// The site must not be served without the annotation's effect. The string is the error message.
    Unsupported(String),
}

/// Classifies one annotation.
pub fn classify(key: &str, value: &str) -> Support {
    let (domain, name) = key.split_once('/').unwrap_or(("", key));
    let has_word = |words: &[&str]| words.iter().any(|word| name.contains(word));
    let admits_all = has_word(&["whitelist", "allowlist", "allow-list"]) && ALL_CLIENTS.contains(&value);
    if admits_all || HTTPS_ONLY.contains(&(key, value)) {
        return Support::Accepted;
    }
    if CERT_MANAGER.iter().any(|prefix| key.starts_with(prefix)) {
        return Support::NeedsCertManager;
    }
    if (key, value) == (ENTRYPOINTS, "web") || key == "traefik.ingress.kubernetes.io/router.tls.certresolver"
    {
        return Support::Ignored;
    }
    if let Some(known) = wellknown::find(KeyLocation::Annotation, AppliesTo::Kind(Kind::Ingress), key) {
        return known
            .check(value)
            .map_or_else(Support::Unsupported, |()| Support::Accepted);
    }
    let is_within = |parent: &&str| {
        let rest = domain.strip_suffix(*parent);
        rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
    };
    // `allow-public-access: "false"` is a restriction; any other `false` disables a feature.
    let is_off = value.is_empty() || (value == "false" && !has_word(&["allow", "public"]));
    if is_off || !CONTROLLER_DOMAINS.iter().any(is_within) {
        Support::Accepted
    } else if has_word(&TUNING_WORDS) && !has_word(&ACCESS_WORDS) && !name.starts_with("force-") {
        Support::Ignored
    } else {
        let message = "not supported: it may restrict access, and the built-in ingress controller would not enforce it; \
                       remove it, or set the ingressClassName of the controller that it is meant for";
        Support::Unsupported(message.to_owned())
    }
}

/// Lists the annotations and paths that the built-in ingress controller cannot honour.
pub fn unsupported_features(ingress: &Ingress) -> Vec<FieldError> {
    let mut errors = Errors::default();
    let annotations = ingress.metadata.as_ref().map(|meta| &meta.annotations);
    for (key, value) in annotations.into_iter().flatten() {
        if let Support::Unsupported(message) = classify(key, value) {
            errors.add(format!("metadata.annotations[{key}]"), message);
        }
    }
    let rewrite = annotations.and_then(|annotations| annotations.get(REWRITE));
    let rewrite = pattern::is_regex_enabled(ingress).then(|| rewrite.map_or("", String::as_str));
    let rules = ingress.spec.iter().flat_map(|spec| &spec.rules);
    for (rule_index, rule) in rules.enumerate() {
        for (index, path) in rule.http.iter().flat_map(|http| &http.paths).enumerate() {
            let place = || format!("spec.rules[{rule_index}].http.paths[{index}].path");
            match rewrite {
                Some(rewrite) => pattern::validate_path(&mut errors, &place(), path, rewrite),
                None if looks_like_pattern(path) => {
                    let message = format!(
                        "`{}` looks like a pattern, and paths are compared element by element: write what it begins with",
                        excerpt(&path.path)
                    );
                    errors.add(place(), message);
                }
                None => {}
            }
        }
    }
    errors.list
}

/// Translates an Ingress of a built-in class into the features that every agent implements.
pub fn for_nodes(ingress: &Ingress) -> Cow<'_, Ingress> {
    if !unsupported_features(ingress).is_empty() {
        return Cow::Owned(without_backends(ingress));
    }
    let mut annotations = ingress.metadata.iter().flat_map(|meta| &meta.annotations);
    if !annotations.any(|(key, value)| HTTPS_ONLY.contains(&(key.as_str(), value.as_str()))) {
        return Cow::Borrowed(ingress);
    }
    let mut redirecting = ingress.clone();
    let annotations = &mut redirecting.metadata.get_or_insert_default().annotations;
    annotations.insert(FORCED_REDIRECT.to_owned(), "true".to_owned());
    Cow::Owned(redirecting)
}

/// Keeps the hosts and paths but routes them to no Service. If the Ingress were dropped instead, a protected `/admin` would fall
/// through to another Ingress's rule for `/`, which usually has the same backend.
fn without_backends(ingress: &Ingress) -> Ingress {
    let disconnect = |backend: &mut Option<IngressBackend>| {
        if let Some(service) = backend.as_mut().and_then(|backend| backend.service.as_mut()) {
            NO_SERVICE.clone_into(&mut service.name);
        }
    };
    let are_patterns = pattern::is_regex_enabled(ingress);
    let mut ingress = ingress.clone();
    ingress.metadata.get_or_insert_default().annotations.clear();
    let spec = ingress.spec.get_or_insert_default();
    disconnect(&mut spec.default_backend);
    let rules = spec.rules.iter_mut().filter_map(|rule| rule.http.as_mut());
    for path in rules.flat_map(|http| &mut http.paths) {
        disconnect(&mut path.backend);
        if path.path_type != EXACT && (are_patterns || looks_like_pattern(path)) {
            path.path = pattern::literal_prefix(&path.path).to_owned();
        }
    }
    ingress
}
