//! Which annotations and paths of an Ingress the built-in ingress controller can honour.
//!
//! Validation does not check this, because an Ingress of another controller's class may use anything. Admission refuses unsupported
//! features for the built-in classes. An Ingress can still reach a built-in class with them, for example when its IngressClass is
//! deleted. Nodes then answer its paths with 503 ([`for_nodes`]).
//!
//! An agent or proxy of an earlier version ignores unknown annotations, so it would serve a route without its authentication. An Ingress
//! with request filters therefore reaches the nodes without backends, and carries its real spec in an annotation ([`served_spec`]).

use std::borrow::Cow;
use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use prost::Message;
use proto::v1::{HttpIngressPath, Ingress, IngressBackend, IngressSpec, Secret};

use super::nginx::{self, ALL_CLIENTS, NginxOptions};
use super::pattern::{self, PathMatch, REGEXES_MAX};
use super::{
    EXACT, FORCED_REDIRECT, IngressOptions, REGEX, REWRITE, TLS_SECRET, looks_like_pattern, paths,
    third_party,
};
use crate::Kind;
use crate::annotations::table;
use crate::annotations::wellknown::{self, AppliesTo, Handling, KeyLocation, WellKnownKey};
use crate::text::excerpt;
use crate::validate::{Errors, FieldError};

/// The annotation with the encoded spec. Only the controller sets it: [`classify`] refuses it like any unknown key of its domain.
const SERVED_SPEC: &str = "ingress.bulkhead.io/served-spec";
const ENTRYPOINTS: &str = "traefik.ingress.kubernetes.io/router.entrypoints";
/// Annotations of other controllers that keep a site off plain HTTP. They are enforced as a redirect to HTTPS.
const HTTPS_ONLY: [(&str, &str); 4] = [
    (ENTRYPOINTS, "websecure"),
    ("traefik.ingress.kubernetes.io/router.tls", "true"),
    ("kubernetes.io/ingress.allow-http", "false"),
    ("ingress.kubernetes.io/force-ssl-redirect", "true"),
];
/// A backend name that no Service can have.
pub const NO_SERVICE: &str = "(unsupported)";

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

/// Classifies one annotation. [`unsupported_features`] validates the values that [`NginxOptions`] reads, because they depend on each other.
pub fn classify(key: &str, value: &str) -> Support {
    let (domain, name) = key.split_once('/').unwrap_or(("", key));
    let has_word = |words: &[&str]| words.iter().any(|word| name.contains(word));
    let admits_all = has_word(&["whitelist", "allowlist", "allow-list"]) && ALL_CLIENTS.contains(&value);
    if nginx::is_tuning(key, value) {
        return Support::Ignored;
    }
    if admits_all || nginx::is_parsed(key) || is_https_only(key, value) {
        return Support::Accepted;
    }
    if crate::kinds::acme::is_cert_manager_annotation(key) {
        return Support::NeedsCertManager;
    }
    if (key, value) == (ENTRYPOINTS, "web") || key == "traefik.ingress.kubernetes.io/router.tls.certresolver"
    {
        return Support::Ignored;
    }
    if let Some(parse) = table::parser(Kind::Ingress, key) {
        return parse(value).map_or_else(Support::Unsupported, |()| Support::Accepted);
    }
    let known = wellknown::find(KeyLocation::Annotation, AppliesTo::Kind(Kind::Ingress), key);
    // A row for a whole domain of another controller only identifies that domain.
    let is_domain_row = |row: &WellKnownKey| row.key.ends_with("/*") && row.applies_to != AppliesTo::Any;
    match known.map(|row| (row, row.check(value))) {
        Some((_, Ok(()))) => return Support::Accepted,
        Some((row, Err(message))) if !is_domain_row(row) => return Support::Unsupported(message),
        // ingress-nginx can run with another `--annotations-prefix`, but the key may also belong to an unrelated tool.
        None if !third_party::is_controller_domain(domain) => {
            return if nginx::is_guard_name(name) {
                Support::Ignored
            } else {
                Support::Accepted
            };
        }
        Some(_) | None => {}
    }
    if third_party::is_disabled(name, value) {
        Support::Accepted
    } else if !nginx::is_guard_name(name) && !third_party::may_restrict_access(domain, name, value) {
        Support::Ignored
    } else {
        let message = "not supported: it may restrict access, and the built-in ingress controller would not enforce it; \
                       remove it, or set the ingressClassName of the controller that it is meant for";
        Support::Unsupported(message.to_owned())
    }
}

/// Lists the annotations and paths that the built-in ingress controller cannot honour.
pub fn unsupported_features(ingress: &Ingress) -> Vec<FieldError> {
    find_unsupported(&nginx::normalize(ingress).0)
}

/// Returns the annotations that the built-in ingress controller reads, and warnings about values and paths that do not work as written.
pub fn effective_annotations(ingress: &Ingress) -> (BTreeMap<String, String>, Vec<FieldError>) {
    let (ingress, mut warnings) = nginx::normalize(ingress);
    let problem = match path_options(&ingress) {
        Some(options) => paths(&ingress)
            .take(REGEXES_MAX)
            .find_map(|path| pattern::describe_missing_group(path, &options)),
        None => paths(&ingress)
            .find(|path| path.path.contains(['*', '(', '[']) && !looks_like_pattern(path))
            .map(|path| {
                format!(
                    "`{}` is compared literally: set {}use-regex: \"true\" for a regular expression",
                    excerpt(&path.path),
                    nginx::PREFIX
                )
            }),
    };
    warnings.extend(problem.map(|message| FieldError::new("spec.rules", message)));
    let annotations = ingress.metadata.as_ref().map(|meta| meta.annotations.clone());
    (annotations.unwrap_or_default(), warnings)
}

/// The Ingress must be normalized.
fn find_unsupported(ingress: &Ingress) -> Vec<FieldError> {
    let mut errors = Errors::default();
    let annotations = ingress.metadata.as_ref().map(|meta| &meta.annotations);
    for (key, value) in annotations.into_iter().flatten() {
        if let Support::Unsupported(message) = classify(key, value) {
            errors.add(format!("metadata.annotations[{key}]"), message);
        }
    }
    if let Some(Err(invalid)) = ingress.metadata.as_ref().map(NginxOptions::parse) {
        errors.list.extend(invalid);
    }
    validate_paths(&mut errors, ingress);
    errors.list
}

/// Whether an Ingress uses request filters, canaries or general regular expressions, which earlier agents do not implement.
pub fn needs_request_filters(ingress: &Ingress) -> bool {
    NginxOptions::from_ingress(ingress).is_some() || count_regexes(&nginx::normalize(ingress).0) > 0
}

/// Translates an Ingress of a built-in class into a form that every agent either enforces or answers with 503.
pub fn for_nodes(ingress: &Ingress) -> Cow<'_, Ingress> {
    let (mut translated, _) = nginx::normalize(ingress);
    if !find_unsupported(&translated).is_empty() {
        return Cow::Owned(block(&translated));
    }
    let mut annotations = ingress.metadata.iter().flat_map(|meta| &meta.annotations);
    if annotations.any(|(key, value)| is_https_only(key, value)) {
        annotate(translated.to_mut(), FORCED_REDIRECT, "true".to_owned());
    }
    if needs_request_filters(ingress) {
        hide_spec(translated.to_mut());
    }
    translated
}

/// Whether nodes need an annotation of the result of [`for_nodes`].
pub fn is_read_by_nodes(key: &str) -> bool {
    let known = wellknown::find(KeyLocation::Annotation, AppliesTo::Kind(Kind::Ingress), key);
    key == SERVED_SPEC
        || nginx::is_parsed(key)
        || table::parser(Kind::Ingress, key).is_some()
        || known.is_some_and(|known| matches!(known.handling, Handling::Honored(_)))
}

/// Returns the rules that a node serves for the result of [`for_nodes`]. The caller must enforce the Ingress's [`NginxOptions`].
pub fn served_spec(ingress: &Ingress) -> Option<Cow<'_, IngressSpec>> {
    let hidden = || {
        let encoded = ingress.metadata.as_ref()?.annotations.get(SERVED_SPEC)?;
        IngressSpec::decode(STANDARD.decode(encoded).ok()?.as_slice()).ok()
    };
    hidden()
        .map(Cow::Owned)
        .or(ingress.spec.as_ref().map(Cow::Borrowed))
}

/// Whether the proxy may receive a Secret. An Ingress can name any Secret of its namespace, but must not expose others to every node.
pub fn is_proxy_secret(secret: &Secret) -> bool {
    secret.r#type == TLS_SECRET || nginx::htpasswd::has_passwords(secret)
}

fn is_https_only(key: &str, value: &str) -> bool {
    HTTPS_ONLY.contains(&(key, value)) || third_party::requires_https(key, value)
}

fn validate_paths(errors: &mut Errors, ingress: &Ingress) {
    if count_regexes(ingress) > REGEXES_MAX {
        let message = format!("has more than {REGEXES_MAX} regular expression paths: merge some with |");
        return errors.add("spec.rules", message);
    }
    let options = path_options(ingress);
    let rules = ingress.spec.iter().flat_map(|spec| &spec.rules);
    for (rule_index, rule) in rules.enumerate() {
        for (index, path) in rule.http.iter().flat_map(|http| &http.paths).enumerate() {
            let result = match &options {
                Some(options) => pattern::validate_path(path, options),
                None if looks_like_pattern(path) => Err(format!(
                    "`{}` looks like a pattern: write its prefix, or set {}use-regex: \"true\" for a regular expression",
                    excerpt(&path.path),
                    nginx::PREFIX
                )),
                None => Ok(()),
            };
            if let Err(message) = result {
                errors.add(
                    format!("spec.rules[{rule_index}].http.paths[{index}].path"),
                    message,
                );
            }
        }
    }
}

/// Returns the options of an Ingress whose paths may be regular expressions.
fn path_options(ingress: &Ingress) -> Option<IngressOptions> {
    let meta = ingress
        .metadata
        .as_ref()
        .filter(|_| pattern::is_regex_enabled(ingress))?;
    Some(IngressOptions::from_annotations(&meta.annotations))
}

fn count_regexes(ingress: &Ingress) -> usize {
    let Some(options) = path_options(ingress) else {
        return 0;
    };
    paths(ingress)
        .filter(|path| matches!(pattern::path_match(path, &options), PathMatch::Regex(_)))
        .count()
}

fn annotate(ingress: &mut Ingress, key: &str, value: String) {
    let annotations = &mut ingress.metadata.get_or_insert_default().annotations;
    annotations.insert(key.to_owned(), value);
}

/// Moves the spec into [`SERVED_SPEC`], and leaves one that is safe to serve without request filters.
fn hide_spec(ingress: &mut Ingress) {
    let options = NginxOptions::from_ingress(ingress).unwrap_or_default();
    let mut spec = ingress.spec.clone().unwrap_or_default();
    if options.canary.is_some() {
        // The main Ingress has the certificates, and a proxy without canaries sends all requests to its backends.
        spec.tls.clear();
        ingress.spec = Some(IngressSpec::default());
    } else {
        ingress.spec = without_backends(ingress).spec;
        if options.app_root.is_some() {
            add_root_paths(&mut spec);
        }
    }
    annotate(ingress, SERVED_SPEC, STANDARD.encode(spec.encode_to_vec()));
}

/// Adds the exact path `/` to each rule, because `app-root` applies to the whole host.
fn add_root_paths(spec: &mut IngressSpec) {
    for http in spec.rules.iter_mut().filter_map(|rule| rule.http.as_mut()) {
        let root = HttpIngressPath {
            path: "/".to_owned(),
            path_type: EXACT.to_owned(),
            backend: http.paths.first().and_then(|path| path.backend.clone()),
        };
        http.paths.push(root);
    }
}

/// Returns [`without_backends`], with the regular expressions in [`SERVED_SPEC`]. Their literal prefixes are not enough: `/api` loses to
/// an open rule for `/api/v1`, which `/api/v[12]/keys` would outrank. An expression that the proxy cannot evaluate blocks every path
/// that it might match.
fn block(ingress: &Ingress) -> Ingress {
    let mut blocked = without_backends(ingress);
    let is_enabled = pattern::is_regex_enabled(ingress);
    // Another Ingress can enable expressions for the whole host. The glob `/shop/*` of other controllers is only a prefix.
    let is_regex = |path: &HttpIngressPath| match path.path.strip_prefix(pattern::literal_prefix(&path.path))
    {
        Some("") => false,
        Some("/*") => is_enabled,
        _ => is_enabled || looks_like_pattern(path),
    };
    let count = paths(ingress).filter(|path| is_regex(path)).count();
    if count == 0 {
        return blocked;
    }
    let mut spec = blocked.spec.clone().unwrap_or_default();
    let mut originals = paths(ingress);
    for http in spec.rules.iter_mut().filter_map(|rule| rule.http.as_mut()) {
        let mut regexes = Vec::new();
        for (path, original) in http.paths.iter_mut().zip(&mut originals) {
            // With `use-regex`, the proxy would also compile an exact path that looks like an expression.
            path.path = pattern::literal_prefix(&original.path).to_owned();
            if is_regex(original) {
                regexes.push(HttpIngressPath {
                    backend: path.backend.clone(),
                    ..original.clone()
                });
            }
        }
        if count > REGEXES_MAX {
            regexes = Vec::from_iter(regexes.into_iter().max_by_key(|regex| regex.path.len()));
        }
        for HttpIngressPath { path, .. } in &mut regexes {
            if count > REGEXES_MAX {
                *path = pattern::covering_regex("/", path.len());
            } else if !is_enabled || pattern::compile(path).is_err() {
                *path = pattern::covering_regex(pattern::split_leading_text(path).0, path.len());
            }
        }
        http.paths.extend(regexes);
    }
    annotate(&mut blocked, REGEX, "true".to_owned());
    annotate(&mut blocked, SERVED_SPEC, STANDARD.encode(spec.encode_to_vec()));
    blocked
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
    let annotations = std::mem::take(&mut ingress.metadata.get_or_insert_default().annotations);
    if are_patterns || annotations.contains_key(REWRITE) {
        // With any `rewrite-target`, the proxy blocks these paths in upper case too, as ingress-nginx would match them.
        annotate(&mut ingress, REWRITE, "/".to_owned());
    }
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
