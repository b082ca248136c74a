//! Validates a pod's host name and DNS settings.

use std::net::IpAddr;

use proto::v1::{PodDnsConfig, PodSpec};

use super::{Errors, limits};
use crate::InvalidValue;
use crate::name::{self, NameResult};
use crate::text::excerpt;

/// The number of name servers that C libraries query (resolv.conf(5), MAXNS).
const NAMESERVERS_MAX: usize = 3;
/// Kubernetes' limits on the number and total length of search domains.
const SEARCHES_MAX: usize = 32;
const SEARCHES_BYTES_MAX: usize = 2_048;
/// The kernel's limit on the length of a host name.
const HOSTNAME_BYTES_MAX: usize = 64;

pub(super) fn validate_hostname_and_dns(errors: &mut Errors, path: &str, spec: &PodSpec) {
    if !spec.hostname_override.is_empty() {
        validate_hostname_override(errors, &format!("{path}.hostnameOverride"), spec);
    }
    for (field, label) in [("hostname", &spec.hostname), ("subdomain", &spec.subdomain)] {
        if !label.is_empty() {
            errors.check(format!("{path}.{field}"), name::validate_dns1123_label(label));
        }
    }
    for (index, alias) in spec.host_aliases.iter().enumerate() {
        let path = format!("{path}.hostAliases[{index}]");
        errors.check(format!("{path}.ip"), validate_ip(&alias.ip));
        for (index, hostname) in alias.hostnames.iter().enumerate() {
            errors.check(
                format!("{path}.hostnames[{index}]"),
                name::validate_dns1123_subdomain(hostname),
            );
        }
    }
    let config = spec.dns_config.as_ref();
    if spec.dns_policy == "None" && config.is_none_or(|config| config.nameservers.is_empty()) {
        errors.add_required(
            format!("{path}.dnsConfig.nameservers"),
            "at least one is required with dnsPolicy: None",
        );
    }
    if let Some(config) = config {
        validate_dns_config(errors, &format!("{path}.dnsConfig"), config);
    }
}

/// The rules are those of KEP-4762.
fn validate_hostname_override(errors: &mut Errors, path: &str, spec: &PodSpec) {
    errors.check(path, name::validate_dns1123_subdomain(&spec.hostname_override));
    limits::report_excess(
        errors,
        path,
        spec.hostname_override.len(),
        HOSTNAME_BYTES_MAX,
        "characters",
    );
    for (field, is_set) in [
        ("hostNetwork", spec.host_network),
        ("setHostnameAsFQDN", spec.set_hostname_as_fqdn),
    ] {
        if is_set {
            errors.add_forbidden(path, format!("cannot be combined with {field}: true"));
        }
    }
}

fn validate_dns_config(errors: &mut Errors, path: &str, config: &PodDnsConfig) {
    let servers = format!("{path}.nameservers");
    limits::report_excess(
        errors,
        &servers,
        config.nameservers.len(),
        NAMESERVERS_MAX,
        "resolvers",
    );
    for (index, server) in config.nameservers.iter().enumerate().take(NAMESERVERS_MAX) {
        errors.check(format!("{servers}[{index}]"), validate_ip(server));
    }
    let searches = format!("{path}.searches");
    limits::report_excess(errors, &searches, config.searches.len(), SEARCHES_MAX, "domains");
    for (index, domain) in config.searches.iter().enumerate().take(SEARCHES_MAX) {
        errors.check(format!("{searches}[{index}]"), validate_search_domain(domain));
    }
    let bytes = config
        .searches
        .iter()
        .map(|domain| domain.len() + 1)
        .sum::<usize>();
    if bytes > SEARCHES_BYTES_MAX + 1 {
        errors.add(
            searches,
            format!(
                "must be at most {SEARCHES_BYTES_MAX} characters together, is {}",
                bytes - 1
            ),
        );
    }
    for (index, option) in config.options.iter().enumerate() {
        let path = format!("{path}.options[{index}]");
        for (field, word) in [("name", &option.name), ("value", &option.value)] {
            if word.contains(|sign: char| sign.is_whitespace() || sign.is_control()) {
                errors.add(format!("{path}.{field}"), "must be one word");
            }
        }
    }
}

/// Validates a search domain. Unlike a host name, it may contain `_`, end with a dot, or be the root domain.
fn validate_search_domain(domain: &str) -> NameResult {
    match domain {
        "." => Ok(()),
        domain => {
            name::validate_dns1123_subdomain(&domain.strip_suffix('.').unwrap_or(domain).replace('_', "0"))
        }
    }
}

fn validate_ip(text: &str) -> NameResult {
    match text.parse::<IpAddr>() {
        Ok(_) => Ok(()),
        Err(_) => Err(InvalidValue(format!("`{}` is not an IP address", excerpt(text)))),
    }
}
