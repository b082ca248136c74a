//! Hostname patterns: an exact name, a wildcard such as `*.example.com` for one or more additional labels, or the empty string for every
//! host (Gateway API, `Listener.hostname`).

use std::net::IpAddr;

use model::InvalidValue;

/// Whether every host that `inner` matches also matches `outer`.
pub(crate) fn covers(outer: &str, inner: &str) -> bool {
    match outer.strip_prefix('*') {
        Some(suffix) => inner.ends_with(suffix),
        None => outer.is_empty() || outer == inner,
    }
}

/// Returns the pattern for the hosts that match both patterns.
pub(crate) fn intersect<'a>(one: &'a str, other: &'a str) -> Option<&'a str> {
    match covers(one, other) {
        true => Some(other),
        false => covers(other, one).then_some(one),
    }
}

/// Returns all patterns that cover `pattern`, from itself to the empty one.
pub(crate) fn covering(pattern: &str) -> Vec<String> {
    let wildcards = pattern
        .match_indices('.')
        .map(|(dot, _)| format!("*{}", &pattern[dot..]));
    let mut all = vec![pattern.to_owned()];
    all.extend(wildcards.chain([String::new()]));
    all.dedup();
    all
}

/// Whether a pattern matches only one host.
pub(crate) fn is_exact(pattern: &str) -> bool {
    !pattern.is_empty() && !pattern.starts_with('*')
}

/// Validates a name or a wildcard.
pub(crate) fn validate(pattern: &str) -> Result<(), InvalidValue> {
    if pattern.parse::<IpAddr>().is_ok() {
        return Err("must be a name, not an IP address".into());
    }
    model::name::validate_dns1123_subdomain(pattern.strip_prefix("*.").unwrap_or(pattern))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const PATTERN: &str = r"((\*\.)?([ab]{1,2}\.){0,2}[ab])?";

    #[test]
    fn wildcard_matches_several_labels_but_not_its_own_domain() {
        assert!(covers("*.example.com", "a.b.example.com"));
        assert!(covers("*.example.com", "*.b.example.com"));
        assert!(!covers("*.example.com", "example.com"));
        assert!(!covers("*.example.com", "badexample.com"));
        assert!(!covers("*.example.com", ""));
    }

    proptest! {
        #[test]
        fn intersection_matches_the_hosts_that_both_patterns_match(
            one in PATTERN, other in PATTERN, host in r"([ab]{1,2}\.){0,3}[ab]",
        ) {
            let is_matched = intersect(&one, &other).is_some_and(|both| covers(both, &host));
            prop_assert_eq!(is_matched, covers(&one, &host) && covers(&other, &host));
        }

        #[test]
        fn covering_lists_exactly_the_patterns_that_cover(outer in PATTERN, inner in PATTERN) {
            prop_assert_eq!(covering(&inner).contains(&outer), covers(&outer, &inner));
        }
    }
}
