//! Hosts and wildcards.

use std::fmt;
use std::sync::Arc;

/// The length of the longest DNS name (RFC 1035, 2.3.4). It also limits the wildcards that cover a host.
const NAME_BYTES_MAX: usize = 253;

/// A host with its labels in reverse order, so that the hosts of a domain are adjacent in an index.
///
/// | value | hosts |
/// |---|---|
/// | `com.example.www` | that host |
/// | `com.example.*` | one more label: the wildcard of an Ingress |
/// | `com.example.**` | one or more labels: the wildcard of the Gateway API |
/// | empty | the requests for hosts that no object names. It overlaps no other pattern |
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Pattern(pub(super) Arc<str>);

impl Pattern {
    /// Converts an exact host, or the wildcard of an Ingress.
    pub(super) fn new(host: &str) -> Self {
        Self(reverse_labels(host).into())
    }

    /// Converts a hostname of the Gateway API. A CRD without a schema accepts any string, so an impossible name gives `None`.
    pub(super) fn from_gateway_api(host: &str) -> Option<Self> {
        let domain = host.strip_prefix("*.");
        let is_possible = host.len() <= NAME_BYTES_MAX && !domain.unwrap_or(host).contains('*');
        is_possible
            .then(|| domain.map_or_else(|| Self::new(host), |domain| Self::new(&format!("**.{domain}"))))
    }

    pub(super) fn is_hostless(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the prefix of all patterns under a wildcard; `None` for another pattern.
    pub(super) fn wildcard_prefix(&self) -> Option<&str> {
        self.0.ends_with('*').then(|| self.0.trim_end_matches('*'))
    }

    /// Returns `com` for `*.com`, and `None` unless this is the wildcard of a top-level domain.
    pub(super) fn whole_top_level_domain(&self) -> Option<&str> {
        self.wildcard_prefix()?
            .strip_suffix('.')
            .filter(|domain| !domain.contains('.'))
    }

    /// Whether this is a wildcard that matches hosts of a pattern in its domain.
    pub(super) fn reaches(&self, inner: &Self) -> bool {
        let labels = self
            .wildcard_prefix()
            .and_then(|prefix| inner.0.strip_prefix(prefix));
        labels.is_some_and(|labels| self.0.ends_with("**") || !labels.contains('.'))
    }

    /// Returns this pattern, followed by the other wildcards that reach it.
    pub(super) fn with_wildcards(&self) -> Vec<Self> {
        let domains = self.0.rmatch_indices('.').map(|(dot, _)| &self.0[..dot]);
        let one_label = domains.clone().take(1).map(|domain| format!("{domain}.*"));
        let wildcards = one_label.chain(domains.map(|domain| format!("{domain}.**")));
        let others = wildcards
            .map(|text| Self(text.into()))
            .filter(|other| other != self);
        [self.clone()].into_iter().chain(others).collect()
    }
}

/// Formats the host as in a manifest.
impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&reverse_labels(&self.0).replace("**", "*"))
    }
}

fn reverse_labels(name: &str) -> String {
    Vec::from_iter(name.rsplit('.')).join(".")
}
