//! Ingress: routes external HTTP requests to Services by host and path (Kubernetes, pkg/apis/networking/validation).
//!
//! The IngressClass determines which controller serves an Ingress; resolving it needs cluster state and happens elsewhere. [`IngressOptions`] holds
//! the settings from ingress-nginx annotations.

pub mod address_ranges;
pub mod nginx;
pub mod pattern;
pub mod retry;
pub mod support;
mod third_party;

use std::collections::BTreeMap;
use std::net::IpAddr;

use proto::v1::{
    HttpIngressPath, Ingress, IngressBackend, IngressServiceBackend, IngressSpec, IngressStatus,
    LoadBalancerIngress, LoadBalancerStatus,
};

use crate::rules::{
    self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Progress, Scope, WorkloadFields,
    cell,
};
use crate::text::excerpt;
use crate::validate::{Errors, FieldError};
use crate::{InvalidValue, name, schema};

/// The path type that matches only the exact path.
pub const EXACT: &str = "Exact";
/// The path type that ingress-nginx compares as text, and not by segment.
pub const IMPLEMENTATION_SPECIFIC: &str = "ImplementationSpecific";
/// The legacy annotation that names the class if `ingressClassName` is unset.
pub const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";
/// The annotation, on an Ingress or its namespace, that lists the namespaces which may add rules to its hosts; `*` is all.
pub const SHARE_HOSTS: &str = "ingress.bulkhead.io/share-hosts-with";
/// The condition that reports whether the built-in ingress controller serves the Ingress.
pub const SERVED: &str = "Served";
/// A node with this label set to `false` serves no Ingress.
pub const NODE_LABEL: &str = "bulkhead.io/ingress";
/// The condition of a node that cannot serve Ingresses because another process uses the ports.
pub const NODE_UNAVAILABLE_CONDITION: &str = "IngressUnavailable";
/// The host ports on which nodes serve Ingresses.
pub const PORTS: [u16; 2] = [80, 443];
/// The type of Secrets that contain a TLS certificate.
pub const TLS_SECRET: &str = "kubernetes.io/tls";
/// The number of hosts that a table shows, as in kubectl.
const HOSTS_SHOWN: usize = 3;
/// The ADDRESS cell of an Ingress that no controller serves.
pub const NO_CONTROLLER: &str = "<nobody>";
/// Forbidden substrings and suffixes of a path (Kubernetes, invalidPathSequences and invalidPathSuffixes).
const FORBIDDEN_PATH_SEQUENCES: [&str; 5] = ["//", "/./", "/../", "%2f", "%2F"];
const FORBIDDEN_PATH_SUFFIXES: [&str; 2] = ["/..", "/."];

/// The supported ingress-nginx annotations (ingress-nginx, `kubernetes/ingress-nginx/docs/user-guide/nginx-configuration/annotations.md`).
pub(crate) const REDIRECT: &str = "nginx.ingress.kubernetes.io/ssl-redirect";
pub(crate) const FORCED_REDIRECT: &str = "nginx.ingress.kubernetes.io/force-ssl-redirect";
pub(crate) const REWRITE: &str = "nginx.ingress.kubernetes.io/rewrite-target";
pub(crate) const REGEX: &str = "nginx.ingress.kubernetes.io/use-regex";
pub(crate) const PROTOCOL: &str = "nginx.ingress.kubernetes.io/backend-protocol";
pub(crate) const BODY_SIZE: &str = "nginx.ingress.kubernetes.io/proxy-body-size";
pub(crate) const REQUEST_BUFFERING: &str = "nginx.ingress.kubernetes.io/proxy-request-buffering";
pub(crate) const FORWARDED_PREFIX: &str = "nginx.ingress.kubernetes.io/x-forwarded-prefix";
pub(crate) const ACCESS_LOG: &str = "nginx.ingress.kubernetes.io/enable-access-log";
pub(crate) const TIMEOUTS: [&str; 2] = [
    "nginx.ingress.kubernetes.io/proxy-read-timeout",
    "nginx.ingress.kubernetes.io/proxy-send-timeout",
];

impl KindRules for Ingress {
    const INFO: KindInfo = KindInfo {
        api_version: "networking.k8s.io/v1",
        plural: "ingresses",
        short_names: &["ing"],
        categories: &[],
        scope: Scope::Namespaced,
        validate_name: name::validate_dns1123_subdomain,
        created_by: CreatedBy::Users,
        pruned: true,
        read_by: BuiltinRole::View,
        written_by: BuiltinRole::Edit,
        stored: true,
        rank: CreationOrder::Referenced,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {}

    fn validate(&self, errors: &mut Errors) {
        let Some(spec) = &self.spec else {
            return errors.missing("spec");
        };
        if spec.rules.is_empty() && spec.default_backend.is_none() {
            errors.add("spec", "has no backend: set rules or defaultBackend");
        }
        if let Some(backend) = &spec.default_backend {
            check_backend(errors, "spec.defaultBackend", backend);
        }
        let are_patterns = pattern::is_regex_enabled(self);
        for (index, rule) in spec.rules.iter().enumerate() {
            let path = format!("spec.rules[{index}]");
            if !rule.host.is_empty() {
                errors.check(format!("{path}.host"), check_host(&rule.host));
            }
            let Some(http) = &rule.http else { continue };
            if http.paths.is_empty() {
                errors.missing(format!("{path}.http.paths"));
            }
            for (index, one) in http.paths.iter().enumerate() {
                let path = format!("{path}.http.paths[{index}]");
                // Regular expression paths are not validated here, because their support depends on the IngressClass. See the `support`
                // module.
                if !are_patterns {
                    errors.check(format!("{path}.path"), check_path(one));
                }
                if let Some(backend) = &one.backend {
                    check_backend(errors, &format!("{path}.backend"), backend);
                }
            }
        }
        for (index, tls) in spec.tls.iter().enumerate() {
            let path = format!("spec.tls[{index}]");
            for (index, host) in tls.hosts.iter().enumerate() {
                errors.check(format!("{path}.hosts[{index}]"), check_host(host));
            }
            if !tls.secret_name.is_empty() {
                errors.check(
                    format!("{path}.secretName"),
                    name::validate_dns1123_subdomain(&tls.secret_name),
                );
            }
        }
        check_class(errors, self, spec);
    }

    fn validate_update(&self, _: &Self, _: &mut Errors) {}

    fn progress(&self, _: i64) -> Progress {
        let status = self.status.as_ref();
        let has_conditions = status.is_some_and(|status| !status.conditions.is_empty());
        match has_conditions && (!format_addresses(self).is_empty() || !is_served(self)) {
            true => Progress::Reached, // a third-party controller may never report an address
            false => Progress::Waiting("no node serves it yet".to_owned()),
        }
    }

    fn workload_mut(&mut self) -> Option<WorkloadFields<'_>> {
        None
    }

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let none = IngressSpec::default();
        let spec = self.spec.as_ref().unwrap_or(&none);
        let class = match class_name(self) {
            "" => "<none>",
            class => class,
        };
        let address = match format_addresses(self) {
            none if none.is_empty() && !is_served(self) => NO_CONTROLLER.to_owned(),
            addresses => addresses,
        };
        vec![
            rules::name_cell(self),
            cell("CLASS", class),
            cell("HOSTS", format_hosts(spec)),
            cell("ADDRESS", address),
            cell("PORTS", if spec.tls.is_empty() { "80" } else { "80, 443" }),
            rules::age_cell(self, now),
        ]
    }
}

rules::status_with_conditions!(IngressStatus);

/// Returns the name of the Ingress's class, or an empty string if it names none.
pub fn class_name(ingress: &Ingress) -> &str {
    let named = ingress.spec.as_ref().map_or("", |spec| &spec.ingress_class_name);
    let annotations = ingress.metadata.as_ref().map(|meta| &meta.annotations);
    match named {
        "" => annotations
            .and_then(|annotations| annotations.get(CLASS_ANNOTATION))
            .map_or("", String::as_str),
        named => named,
    }
}

/// Returns true unless the `Served` condition is false.
fn is_served(ingress: &Ingress) -> bool {
    let status = ingress.status.as_ref();
    !status.is_some_and(|status| rules::has_condition(&status.conditions, SERVED, "False"))
}

/// Whether a third-party controller has reported an address for an Ingress that the built-in controller does not serve.
pub fn is_served_by_third_party(ingress: &Ingress) -> bool {
    !is_served(ingress) && load_balancer_addresses(ingress).next().is_some()
}

/// Formats the load balancer addresses: `192.0.2.1,192.0.2.2`.
pub fn format_addresses(ingress: &Ingress) -> String {
    let all = load_balancer_addresses(ingress).map(|one| {
        if one.ip.is_empty() {
            one.hostname.as_str()
        } else {
            &one.ip
        }
    });
    Vec::from_iter(all).join(",")
}

fn load_balancer_addresses(ingress: &Ingress) -> impl Iterator<Item = &LoadBalancerIngress> {
    let status = ingress.status.as_ref();
    let balancer = status.and_then(|status| status.load_balancer.as_ref());
    balancer.into_iter().flat_map(|balancer| &balancer.ingress)
}

/// Validates the addresses that a third-party controller reports (Kubernetes, ValidateIngressLoadBalancerStatus).
pub fn check_addresses(balancer: Option<&LoadBalancerStatus>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for (index, one) in balancer.iter().flat_map(|it| &it.ingress).enumerate() {
        let mut refuse = |field: &str, message: String| {
            let path = format!("status.loadBalancer.ingress[{index}].{field}");
            errors.push(FieldError::new(path, message));
        };
        if !one.ip.is_empty() && one.ip.parse::<IpAddr>().is_err() {
            refuse("ip", format!("`{}` is not an IP address", excerpt(&one.ip)));
        }
        if one.hostname.parse::<IpAddr>().is_ok() {
            refuse(
                "hostname",
                "is an address, and must be a name: write it as ip".to_owned(),
            );
        } else if let (false, Err(message)) = (
            one.hostname.is_empty(),
            name::validate_dns1123_subdomain(&one.hostname),
        ) {
            refuse("hostname", message.into());
        }
    }
    errors
}

/// Formats the HOSTS column as kubectl does (pkg/printers/internalversion, formatHosts).
fn format_hosts(spec: &IngressSpec) -> String {
    let hosts = spec.rules.iter().map(|rule| rule.host.as_str());
    let hosts: Vec<&str> = hosts.filter(|host| !host.is_empty()).collect();
    let shown = hosts[..HOSTS_SHOWN.min(hosts.len())].join(",");
    match hosts.len() {
        0 => "*".to_owned(),
        1..=HOSTS_SHOWN => shown,
        all => format!("{shown} + {} more...", all - HOSTS_SHOWN),
    }
}

/// Returns the paths of all rules.
fn paths(ingress: &Ingress) -> impl Iterator<Item = &HttpIngressPath> {
    let rules = ingress.spec.iter().flat_map(|spec| &spec.rules);
    rules.flat_map(|rule| &rule.http).flat_map(|http| &http.paths)
}

/// Returns every Service backend, including duplicates.
pub fn backends(spec: &IngressSpec) -> impl Iterator<Item = &IngressServiceBackend> {
    let rules = spec.rules.iter().filter_map(|rule| rule.http.as_ref());
    let paths = rules.flat_map(|http| &http.paths);
    let backends = paths.filter_map(|path| path.backend.as_ref());
    let all = backends.chain(&spec.default_backend);
    all.filter_map(|backend| backend.service.as_ref())
}

/// Returns the name of each TLS Secret with its hosts. An empty list means all hosts.
pub fn certificates(spec: &IngressSpec) -> impl Iterator<Item = (&str, Vec<&str>)> {
    let named = spec.tls.iter().filter(|tls| !tls.secret_name.is_empty());
    named.map(|tls| {
        let named: Vec<&str> = match tls.hosts.is_empty() {
            true => {
                let hosts = spec.rules.iter().map(|rule| rule.host.as_str());
                hosts.filter(|host| !host.is_empty()).collect()
            }
            false => tls.hosts.iter().map(String::as_str).collect(),
        };
        (tls.secret_name.as_str(), named)
    })
}

/// Whether a host matches a name, in which a leading `*.` stands for exactly one label (Kubernetes, "Hostname wildcards").
pub fn host_matches(pattern: &str, host: &str) -> bool {
    match pattern.strip_prefix("*.") {
        Some(rest) => host
            .split_once('.')
            .is_some_and(|(label, of)| !label.is_empty() && of == rest),
        None => pattern == host,
    }
}

fn check_host(host: &str) -> Result<(), InvalidValue> {
    if host.parse::<IpAddr>().is_ok() {
        return Err(InvalidValue(format!(
            "{host} is an address, and must be a name: leave it out for every host"
        )));
    }
    match host.strip_prefix("*.") {
        Some(rest) => name::validate_dns1123_subdomain(rest),
        None if host.contains('*') => Err(InvalidValue(format!(
            "`{}`: a wildcard must be the whole first label, as in *.example.com",
            excerpt(host)
        ))),
        None => name::validate_dns1123_subdomain(host),
    }
}

fn check_path(path: &HttpIngressPath) -> Result<(), String> {
    let text = path.path.as_str();
    let is_specific = path.path_type == IMPLEMENTATION_SPECIFIC;
    if text.is_empty() && is_specific {
        return Ok(());
    }
    if !text.starts_with('/') {
        return Err(format!("must begin with /, is `{}`", excerpt(text)));
    }
    if looks_like_pattern(path) {
        return Ok(());
    }
    let wrong = FORBIDDEN_PATH_SEQUENCES
        .iter()
        .find(|wrong| text.contains(**wrong));
    if let Some(wrong) = wrong {
        return Err(format!("must not contain {wrong}"));
    }
    match FORBIDDEN_PATH_SUFFIXES
        .iter()
        .find(|wrong| text.ends_with(**wrong))
    {
        Some(wrong) => Err(format!("must not end with {wrong}")),
        None => Ok(()),
    }
}

/// Whether other controllers would treat the path as a glob or a regular expression.
fn looks_like_pattern(path: &HttpIngressPath) -> bool {
    let signs = ['*', '(', ')', '[', ']', '$', '^', '|', '\\', '?', '+'];
    path.path_type == IMPLEMENTATION_SPECIFIC && path.path.contains(signs)
}

fn check_backend(errors: &mut Errors, path: &str, backend: &IngressBackend) {
    let Some(service) = &backend.service else { return }; // schema validation reports the missing field
    let path = format!("{path}.service");
    if !service.name.is_empty() {
        errors.check(
            format!("{path}.name"),
            name::validate_dns1123_label(&service.name),
        );
    }
    let Some(port) = &service.port else { return };
    let path = format!("{path}.port");
    match (port.name.as_str(), port.number) {
        ("", 0) => errors.add_required(path, "needs a name or a number"),
        ("", number) => errors.range(format!("{path}.number"), number, 1, 65_535),
        (name, 0) => errors.check(format!("{path}.name"), name::validate_dns1123_label(name)),
        _ => errors.add(path, "must have a name or a number, not both"),
    }
}

fn check_class(errors: &mut Errors, ingress: &Ingress, spec: &IngressSpec) {
    let named = spec.ingress_class_name.as_str();
    if !named.is_empty() {
        errors.check("spec.ingressClassName", name::validate_dns1123_subdomain(named));
    }
    let annotations = ingress.metadata.as_ref().map(|meta| &meta.annotations);
    if let Some(other) = annotations.and_then(|annotations| annotations.get(CLASS_ANNOTATION))
        && !named.is_empty()
        && other != named
    {
        errors.add(
            format!("metadata.annotations[{CLASS_ANNOTATION}]"),
            format!("must be spec.ingressClassName, {named}: remove it"),
        );
    }
}

/// When a plain HTTP request is redirected to HTTPS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Redirect {
    /// Redirect if a `tls` section lists the host.
    #[default]
    IfCertificate,
    /// Always.
    Always,
    /// Never.
    Never,
}

/// The settings that an Ingress configures through annotations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IngressOptions {
    /// When a plain HTTP request is redirected to HTTPS.
    pub redirect: Redirect,
    /// The path that replaces the client's path in the backend request. `$1` to `$9` stand for the groups of the rule's path.
    pub rewrite: Option<String>,
    /// Whether the paths of rules may be regular expressions.
    pub has_patterns: bool,
    /// Whether to use HTTP/2 to the backend, regardless of the Service's `appProtocol`.
    pub is_grpc: bool,
    /// Whether to use TLS to the backend, regardless of the Service's `appProtocol`.
    pub uses_backend_tls: bool,
    /// Maximum size of a request body.
    pub body_bytes_max: Option<u64>,
    /// The timeout for reading from or writing to the backend.
    pub backend_timeout_seconds: Option<u32>,
    /// Whether requests are left out of the access log.
    pub omits_access_log: bool,
    /// Whether a request body of unknown length is forwarded while it arrives.
    pub streams_requests: bool,
    /// The value of `X-Forwarded-Prefix` for a rewritten request.
    pub forwarded_prefix: Option<String>,
}

impl IngressOptions {
    /// Parses the annotations. Invalid values, which an earlier version may have stored, are ignored.
    pub fn from_annotations(annotations: &BTreeMap<String, String>) -> Self {
        let get = |key: &str| annotations.get(key).map(String::as_str);
        let protocol = get(PROTOCOL).unwrap_or_default();
        let is_protocol = |names: &[&str]| names.iter().any(|name| protocol.eq_ignore_ascii_case(name));
        let seconds = TIMEOUTS.iter().filter_map(|key| get(key)?.parse::<u32>().ok());
        Self {
            redirect: match (get(FORCED_REDIRECT), get(REDIRECT)) {
                (Some("true"), _) => Redirect::Always,
                (_, Some("false")) => Redirect::Never,
                _ => Redirect::IfCertificate,
            },
            rewrite: get(REWRITE).filter(|path| !path.is_empty()).map(str::to_owned),
            has_patterns: get(REGEX) == Some("true") || get(REWRITE).is_some_and(|path| path.contains('$')),
            is_grpc: is_protocol(&["GRPC", "GRPCS"]),
            uses_backend_tls: is_protocol(&["HTTPS", "GRPCS"]),
            body_bytes_max: get(BODY_SIZE).and_then(parse_size).filter(|most| *most > 0),
            backend_timeout_seconds: seconds.max().filter(|seconds| *seconds > 0),
            omits_access_log: get(ACCESS_LOG) == Some("false"),
            forwarded_prefix: get(FORWARDED_PREFIX)
                .filter(|text| check_forwarded_prefix(text).is_ok())
                .map(str::to_owned),
            streams_requests: get(REQUEST_BUFFERING) == Some("off"),
        }
    }
}

pub(crate) fn check_forwarded_prefix(text: &str) -> Result<(), String> {
    const BYTES_MAX: usize = 4_096;
    let is_literal = text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'$');
    match text.starts_with('/') && is_literal && text.len() <= BYTES_MAX {
        true => Ok(()),
        false => Err(format!(
            "must be a path of at most {BYTES_MAX} bytes without variables, is `{}`",
            excerpt(text)
        )),
    }
}

/// Parses an nginx size (nginx, "Configuration file measurement units").
fn parse_size(text: &str) -> Option<u64> {
    let digits = text.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    let shift = match text[digits.len()..].to_ascii_lowercase().as_str() {
        "" => 0,
        "k" => 10,
        "m" => 20,
        "g" => 30,
        _ => return None,
    };
    digits.parse::<u64>().ok()?.checked_mul(1 << shift)
}

/// Validates the value of [`SHARE_HOSTS`].
pub(crate) fn validate_shared_namespaces(text: &str) -> Result<(), String> {
    let mut names = text.split(',').map(str::trim);
    names.try_for_each(|one| match one {
        "" | "*" => Ok(()),
        one => name::validate_dns1123_label(one).map_err(String::from),
    })
}

pub(crate) fn check_size(text: &str) -> Result<(), String> {
    match parse_size(text) {
        Some(_) => Ok(()),
        None => Err(format!("must be a size such as 8m, is `{}`", excerpt(text))),
    }
}

pub(crate) fn check_seconds(text: &str) -> Result<(), String> {
    match text.parse::<u32>() {
        Ok(_) => Ok(()),
        Err(_) => Err(format!("must be a number of seconds, is `{}`", excerpt(text))),
    }
}

pub(crate) fn check_on_or_off(text: &str) -> Result<(), String> {
    schema::one_of(text, &["on", "off"])
}

pub(crate) fn check_protocol(text: &str) -> Result<(), String> {
    let protocol = text.to_ascii_uppercase();
    schema::one_of(&protocol, &["HTTP", "HTTPS", "GRPC", "GRPCS", "AUTO_HTTP"])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_follow_ingress_nginx_annotations() {
        let options = |annotations: &[(&str, &str)]| {
            let annotations = annotations.iter();
            IngressOptions::from_annotations(
                &annotations
                    .map(|(key, value)| (format!("nginx.ingress.kubernetes.io/{key}"), (*value).to_owned()))
                    .collect(),
            )
        };
        assert_eq!(options(&[]), IngressOptions::default());
        let all = options(&[
            ("ssl-redirect", "false"),
            ("backend-protocol", "GRPCS"),
            ("proxy-body-size", "8m"),
            ("proxy-read-timeout", "10"),
            ("proxy-send-timeout", "20"),
            ("rewrite-target", "/"),
        ]);
        let wanted = IngressOptions {
            redirect: Redirect::Never,
            rewrite: Some("/".to_owned()),
            has_patterns: false,
            is_grpc: true,
            uses_backend_tls: true,
            body_bytes_max: Some(8 << 20),
            backend_timeout_seconds: Some(20),
            omits_access_log: false,
            streams_requests: false,
            forwarded_prefix: None,
        };
        assert_eq!(all, wanted);
        assert_eq!(
            options(&[("proxy-body-size", "0")]).body_bytes_max,
            None,
            "no limit"
        );
        assert_eq!(parse_size("1t"), None);
        assert_eq!(parse_size("99999999999999999999g"), None);
    }

    /// Kubernetes' documentation, "Hostname wildcards".
    #[test]
    fn wildcard_matches_exactly_one_label() {
        assert!(host_matches("*.foo.com", "bar.foo.com"));
        assert!(!host_matches("*.foo.com", "baz.bar.foo.com"));
        assert!(!host_matches("*.foo.com", "foo.com"));
        assert!(host_matches("foo.com", "foo.com"));
    }
}
