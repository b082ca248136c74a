//! Extended resources: node resources with a third-party name, such as `example.com/gpu` (Kubernetes, "Resource Management for
//! Pods and Containers"). They are counted in integers and cannot be overcommitted.

use crate::huge_pages::Size;
use crate::name;

/// The placeholder for any extended resource in the `values` option of a map in the schema.
pub(crate) const ANY: &str = "DOMAIN/NAME";
/// Maximum number of distinct extended resources of a container or node. The scheduler keeps a sum for each of them on every
/// node.
pub const KINDS_MAX: usize = 32;
/// The prefix of an extended resource's name in a ResourceQuota.
const IN_QUOTAS: &str = "requests.";
/// Domains that are reserved for the cluster.
const TAKEN: [&str; 2] = ["kubernetes.io", "bulkhead.io"];

/// Whether a name denotes an extended resource. [`check`] validates its syntax.
pub fn is_one(resource: &str) -> bool {
    resource
        .split_once('/')
        .is_some_and(|(domain, _)| !is_taken(domain))
}

/// Whether a resource cannot be overcommitted, so that its request must equal its limit. This applies to extended resources and
/// huge pages.
pub fn is_unshared(resource: &str) -> bool {
    is_one(resource) || Size::of(resource).is_some()
}

fn is_taken(domain: &str) -> bool {
    let above = |taken: &&str| domain.strip_suffix(*taken);
    let mut rests = TAKEN.iter().filter_map(above);
    rests.any(|rest| rest.is_empty() || rest.ends_with('.'))
}

/// Validates the name of an extended resource.
pub fn check(resource: &str) -> Result<(), String> {
    if !is_one(resource) {
        return Err(format!(
            "needs a domain other than {}, as in example.com/gpu",
            TAKEN.join(" and ")
        ));
    }
    if resource.starts_with(IN_QUOTAS) {
        return Err(format!(
            "must not begin with `{IN_QUOTAS}`, which is reserved for quotas"
        ));
    }
    name::label_key(resource)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_needs_a_domain_that_is_not_the_clusters() {
        for good in ["example.com/gpu", "notkubernetes.io/a", "a/b"] {
            assert_eq!(check(good), Ok(()), "{good}");
        }
        for other in [
            "cpu",
            "kubernetes.io/a",
            "node.kubernetes.io/a",
            "bulkhead.io/read-bps",
        ] {
            assert!(!is_one(other) && check(other).is_err(), "{other}");
        }
        for bad in [
            "requests.example.com/gpu",
            "example.com/",
            "example.com/a/b",
            "/a",
        ] {
            assert!(is_one(bad) && check(bad).is_err(), "{bad}");
        }
    }
}
