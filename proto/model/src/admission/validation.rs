//! Validates webhooks, their rules and their addresses (Kubernetes, pkg/apis/admissionregistration/validation and
//! apiserver/pkg/util/webhook/validation.go).

use std::collections::BTreeSet;

use proto::v1::{ServiceReference, WebhookClientConfig};

use super::matching::{Rule, WILDCARD};
use super::webhook::{REVIEW_VERSIONS, Webhook};
use crate::kinds::workload::validate_label_selector;
use crate::text::excerpt;
use crate::validate::Errors;
use crate::{admission_policy, name};

/// The default port of a webhook's Service.
const SERVICE_PORT: i32 = 443;
/// Kubernetes' limit for `timeoutSeconds`.
const TIMEOUT_SECONDS_MAX: i32 = 30;
/// The values of `operations`.
const OPERATIONS: [&str; 5] = [WILDCARD, "CONNECT", "CREATE", "DELETE", "UPDATE"];

pub(crate) fn default_client_config(config: &mut WebhookClientConfig) {
    if let Some(service) = &mut config.service {
        service.port.get_or_insert(SERVICE_PORT);
    }
}

/// Validates the list `webhooks` of a configuration.
pub(crate) fn validate_webhooks<'a>(errors: &mut Errors, webhooks: impl Iterator<Item = Webhook<'a>>) {
    let mut names = BTreeSet::new();
    for (index, webhook) in webhooks.enumerate() {
        let path = format!("webhooks[{index}]");
        if errors.required(format!("{path}.name"), webhook.name) {
            errors.check(format!("{path}.name"), validate_qualified_name(webhook.name));
            if !names.insert(webhook.name) {
                let message = format!("`{}` appears twice", excerpt(webhook.name));
                errors.add_duplicate(format!("{path}.name"), message);
            }
        }
        if let Some(config) = webhook.client_config {
            validate_client_config(errors, &format!("{path}.clientConfig"), config);
        }
        for (index, rule) in webhook.rules.iter().enumerate() {
            validate_rule(errors, &format!("{path}.rules[{index}]"), rule.into());
        }
        for (field, selector) in [
            ("namespaceSelector", webhook.namespace_selector),
            ("objectSelector", webhook.object_selector),
        ] {
            if let Some(selector) = selector {
                validate_label_selector(errors, &format!("{path}.{field}"), selector);
            }
        }
        let timeout = webhook.timeout_seconds;
        errors.range(format!("{path}.timeoutSeconds"), timeout, 1, TIMEOUT_SECONDS_MAX);
        validate_review_versions(
            errors,
            &format!("{path}.admissionReviewVersions"),
            webhook.review_versions,
        );
        let conditions = webhook.match_conditions;
        admission_policy::validate_match_conditions(errors, &format!("{path}.matchConditions"), conditions);
    }
}

/// Validates `admissionReviewVersions` or `conversionReviewVersions`.
pub(crate) fn validate_review_versions(errors: &mut Errors, path: &str, versions: &[String]) {
    let mut seen = BTreeSet::new();
    for (index, version) in versions.iter().enumerate() {
        let path = format!("{path}[{index}]");
        match seen.insert(version) {
            true => errors.check(path, name::validate_dns1123_label(version)),
            false => errors.add_duplicate(path, format!("`{}` appears twice", excerpt(version))),
        }
    }
    if !versions.iter().any(|it| REVIEW_VERSIONS.contains(&it.as_str())) {
        errors.add(path, "must include at least one of v1, v1beta1");
    }
}

pub(crate) fn validate_rule(errors: &mut Errors, path: &str, rule: Rule<'_>) {
    for (field, values) in [
        ("operations", rule.operations),
        ("apiGroups", rule.api_groups),
        ("apiVersions", rule.api_versions),
    ] {
        if values.is_empty() {
            errors.missing(format!("{path}.{field}"));
        } else if values.len() > 1 && values.iter().any(|value| value == WILDCARD) {
            errors.add(
                format!("{path}.{field}"),
                "must have no other entries if `*` is present",
            );
        }
    }
    for (index, operation) in rule.operations.iter().enumerate() {
        errors.one_of(format!("{path}.operations[{index}]"), operation, &OPERATIONS);
    }
    for (index, version) in rule.api_versions.iter().enumerate() {
        errors.required(format!("{path}.apiVersions[{index}]"), version);
    }
    validate_resources(errors, &format!("{path}.resources"), rule.resources);
}

/// Rejects an entry that a wildcard covers. Like Kubernetes, it compares a subresource only with the wildcards before it.
fn validate_resources(errors: &mut Errors, path: &str, resources: &[String]) {
    if resources.is_empty() {
        errors.missing(path);
    }
    let mut earlier = BTreeSet::new();
    // Kubernetes considers only the last entry without a subresource, so `["pods", "*"]` is valid.
    let mut has_named_resource = false;
    for (index, entry) in resources.iter().enumerate() {
        if !errors.required(format!("{path}[{index}]"), entry) {
            continue;
        }
        let Some((resource, subresource)) = entry.split_once('/') else {
            has_named_resource = entry != WILDCARD;
            continue;
        };
        for (left, right) in [(resource, WILDCARD), (WILDCARD, subresource)] {
            if earlier.contains(&(left, right)) {
                let message = format!("is already covered by `{}/{}`", excerpt(left), excerpt(right));
                errors.add(format!("{path}[{index}]"), message);
            }
        }
        earlier.insert((resource, subresource));
    }
    if resources.len() > 1 && earlier.contains(&(WILDCARD, WILDCARD)) {
        errors.add(path, "must have no other entries if `*/*` is present");
    }
    if has_named_resource && resources.iter().any(|entry| entry == WILDCARD) {
        errors.add(
            path,
            "must have no other resources without a subresource if `*` is present",
        );
    }
}

pub(crate) fn validate_client_config(errors: &mut Errors, path: &str, config: &WebhookClientConfig) {
    match (&config.url, &config.service) {
        (Some(url), None) => errors.check(format!("{path}.url"), validate_url(url)),
        (None, Some(service)) => validate_service(errors, &format!("{path}.service"), service),
        _ => errors.add_required(path, "exactly one of url or service is required"),
    }
}

fn validate_url(url: &str) -> Result<(), String> {
    let scheme = url.split_once("://");
    let rest = scheme.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("https"));
    let rest = rest.map(|(_, rest)| rest);
    let authority = rest.and_then(|rest| rest.split(['/', '?', '#']).next());
    let problem = match authority {
        None => "must use the scheme https",
        Some("") => "must have a host",
        Some(authority) if authority.contains('@') => "must not contain user information",
        _ if url.contains('#') => "must not have a fragment",
        _ if url.contains('?') => "must not have a query",
        _ if url.contains(|c: char| c.is_whitespace() || c.is_control()) => "must not contain whitespace",
        _ => return Ok(()),
    };
    Err(format!("{problem}; the format is https://host[:port][/path]"))
}

fn validate_service(errors: &mut Errors, path: &str, service: &ServiceReference) {
    let port = service.port.unwrap_or(SERVICE_PORT);
    errors.range(format!("{path}.port"), port, 1, u16::MAX.into());
    let url_path = service.path.as_deref().unwrap_or_default();
    if matches!(url_path, "" | "/") {
        return;
    }
    let Some(segments) = url_path.strip_prefix('/') else {
        return errors.add(format!("{path}.path"), "must start with `/`");
    };
    let segments = segments.strip_suffix('/').unwrap_or(segments);
    for (index, segment) in segments.split('/').enumerate() {
        let result = name::validate_dns1123_subdomain(segment);
        errors.check(
            format!("{path}.path"),
            result.map_err(|cause| format!("segment {index}: {cause}")),
        );
    }
}

/// Kubernetes, `IsFullyQualifiedName`.
fn validate_qualified_name(text: &str) -> Result<(), String> {
    name::validate_dns1123_subdomain(text)?;
    match text.split('.').count() >= 3 {
        true => Ok(()),
        false => Err("must be a domain with at least three segments, such as check.example.com".to_owned()),
    }
}
