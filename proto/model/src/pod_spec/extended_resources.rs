//! Extended resources: node resources with a third-party name, such as `example.com/gpu` (Kubernetes, "Resource Management for
//! Pods and Containers"). They are counted in integers and cannot be overcommitted.

use crate::pod_spec::huge_pages::PageSize;
use crate::{InvalidValue, name};

/// The placeholder for any extended resource in the `values` option of a map in the schema.
pub(crate) const ANY: &str = "DOMAIN/NAME";
/// Maximum number of distinct extended resources of a container or node. The scheduler keeps a sum for each of them on every
/// node.
pub const KINDS_MAX: usize = 32;
/// The prefix of an extended resource's name in a ResourceQuota.
const QUOTA_PREFIX: &str = "requests.";
/// Domains that are reserved for the cluster.
const RESERVED_DOMAINS: [&str; 2] = ["kubernetes.io", "bulkhead.io"];

/// Whether a name denotes an extended resource. [`validate_name`] validates its syntax.
pub fn is_extended(resource: &str) -> bool {
    resource
        .split_once('/')
        .is_some_and(|(domain, _)| !is_reserved_domain(domain))
}

/// Whether a resource cannot be overcommitted, so that its request must equal its limit. This applies to extended resources and
/// huge pages.
pub fn forbids_overcommit(resource: &str) -> bool {
    is_extended(resource) || PageSize::from_resource(resource).is_some()
}

fn is_reserved_domain(domain: &str) -> bool {
    let above = |taken: &&str| domain.strip_suffix(*taken);
    let mut rests = RESERVED_DOMAINS.iter().filter_map(above);
    rests.any(|rest| rest.is_empty() || rest.ends_with('.'))
}

/// Validates the name of an extended resource.
pub fn validate_name(resource: &str) -> Result<(), InvalidValue> {
    if !is_extended(resource) {
        return Err(InvalidValue(format!(
            "needs a domain other than {}, as in example.com/gpu",
            RESERVED_DOMAINS.join(" and ")
        )));
    }
    if resource.starts_with(QUOTA_PREFIX) {
        return Err(InvalidValue(format!(
            "must not begin with `{QUOTA_PREFIX}`, which is reserved for quotas"
        )));
    }
    name::validate_label_key(resource)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_requires_an_unreserved_domain() {
        for good in ["example.com/gpu", "notkubernetes.io/a", "a/b"] {
            assert_eq!(validate_name(good), Ok(()), "{good}");
        }
        for other in [
            "cpu",
            "kubernetes.io/a",
            "node.kubernetes.io/a",
            "bulkhead.io/read-bps",
        ] {
            assert!(!is_extended(other) && validate_name(other).is_err(), "{other}");
        }
        for bad in [
            "requests.example.com/gpu",
            "example.com/",
            "example.com/a/b",
            "/a",
        ] {
            assert!(is_extended(bad) && validate_name(bad).is_err(), "{bad}");
        }
    }
}
