//! The changes for Ingresses that the built-in ingress controller serves.

use std::collections::BTreeSet;

use model::kinds::ingress::nginx::NginxOptions;
use model::kinds::ingress::{IngressOptions, Redirect, certificates, class_name, host_matches, support};
use model::kinds::ingress_class::{EMULATED_CLASSES, is_served};
use model::{Kind, object};
use proto::v1::{Ingress, IngressClass, IngressRule, Object};

use super::find;

/// Returns the namespace and name of each Secret that the checks look up. No other Secret needs to leave the cluster.
pub fn required_secrets(objects: &[Object]) -> BTreeSet<(String, String)> {
    let mut secrets = BTreeSet::new();
    for stored in objects {
        let spec = served(stored, objects).and_then(|ingress| ingress.spec.as_ref());
        let named = spec.into_iter().flat_map(certificates);
        secrets.extend(named.map(|(name, _)| (object::meta(stored).namespace.clone(), name.to_owned())));
    }
    secrets
}

pub(super) fn check_support(stored: &Object, objects: &[Object]) -> Vec<String> {
    let errors = served(stored, objects)
        .into_iter()
        .flat_map(support::unsupported_features);
    errors
        .map(|error| format!("its paths will return 503 because of {error}"))
        .collect()
}

pub(super) fn check_redirects(stored: &Object, objects: &[Object]) -> Vec<String> {
    let ingress =
        served(stored, objects).filter(|ingress| options(ingress).redirect == Redirect::IfCertificate);
    let Some(ingress) = ingress else { return Vec::new() };
    let has_certificate = |host: &str| {
        ingress.spec.iter().flat_map(certificates).any(|(secret, hosts)| {
            (hosts.is_empty() || hosts.iter().any(|pattern| host_matches(pattern, host)))
                && find(objects, Kind::Secret, &object::meta(stored).namespace, secret).is_some()
        })
    };
    let is_in_tls = |host: &str| {
        let mut redirecting =
            with_host(objects, host).filter(|other| options(other).redirect != Redirect::Never);
        redirecting.any(|other| {
            let mut entries = other.spec.iter().flat_map(|spec| &spec.tls);
            entries.any(|tls| {
                tls.hosts.is_empty() || tls.hosts.iter().any(|pattern| host_matches(pattern, host))
            })
        })
    };
    let hosts = rules(ingress).map(|rule| rule.host.as_str());
    hosts
        .filter(|host| !host.is_empty() && !has_certificate(host) && is_in_tls(host))
        .map(|host| {
            format!(
                "{host} will be redirected to HTTPS although this Ingress has no certificate for it; \
                 nginx.ingress.kubernetes.io/ssl-redirect: \"false\" keeps plain HTTP"
            )
        })
        .collect()
}

pub(super) fn check_restricted_paths(stored: &Object, objects: &[Object]) -> Vec<String> {
    let is_restricted =
        |ingress: &&Ingress| NginxOptions::from_ingress(ingress).is_some_and(|it| it.restricts_access());
    let mut changes = Vec::new();
    for rule in served(stored, objects)
        .filter(is_restricted)
        .into_iter()
        .flat_map(rules)
    {
        let mut neighbours = with_host(objects, &rule.host).map(options);
        let ignores_case = neighbours.any(|options| options.has_patterns || options.rewrite.is_some());
        let paths = rule.http.iter().flat_map(|http| &http.paths);
        let widened = paths.filter(|path| {
            path.path.len() > 1 && (ignores_case || path.path_type == "ImplementationSpecific")
        });
        changes.extend(widened.map(|path| {
            format!(
                "the access restriction of {}{} will also cover other spellings of that path; \
                 add a more specific path for requests that should stay open",
                rule.host, path.path
            )
        }));
    }
    changes
}

/// Returns the object as an Ingress if its class belongs to the built-in controller.
fn served<'a>(stored: &'a Object, objects: &[Object]) -> Option<&'a Ingress> {
    let ingress = object::of::<Ingress>(stored)?;
    let name = class_name(ingress);
    let class = find(objects, Kind::IngressClass, "", name).and_then(object::of::<IngressClass>);
    class
        .map_or(EMULATED_CLASSES.contains(&name), is_served)
        .then_some(ingress)
}

/// Returns the served Ingresses that have a rule for this host.
fn with_host<'a>(objects: &'a [Object], host: &'a str) -> impl Iterator<Item = &'a Ingress> {
    let has_host = move |ingress: &Ingress| rules(ingress).any(|rule| rule.host == host);
    let matching = objects
        .iter()
        .filter(move |stored| object::of::<Ingress>(stored).is_some_and(has_host));
    matching.filter_map(|stored| served(stored, objects))
}

fn rules(ingress: &Ingress) -> impl Iterator<Item = &IngressRule> {
    ingress.spec.iter().flat_map(|spec| &spec.rules)
}

fn options(ingress: &Ingress) -> IngressOptions {
    IngressOptions::from_annotations(&support::effective_annotations(ingress).0)
}
