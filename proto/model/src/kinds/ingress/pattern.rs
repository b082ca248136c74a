//! Regular expression paths in the style of ingress-nginx (its docs/examples/rewrite). `/shop(/|$)(.*)` with `rewrite-target: /$2` forwards
//! the part after `/shop` to the backend. Other patterns are rare, so only a literal prefix followed by one of a few suffixes is supported.
//!
//! Deviation: matching is case-sensitive and compares whole path segments. nginx also matches `/Shopping` with `/shop/?(.*)`.

use proto::v1::{HttpIngressPath, Ingress};

use super::{EXACT, REGEX, REWRITE};
use crate::text::excerpt;
use crate::validate::Errors;

/// The supported suffixes, each with the capture group that holds the rest of the path, or 0 if there is none.
const SUPPORTED_SUFFIXES: [(&str, u8); 8] = [
    ("(/|$)(.*)", 2),
    ("(/|$)(.+)", 2),
    ("/()(.*)", 2),
    ("/?(.*)", 1),
    ("/(.*)", 1),
    ("/(.+)", 1),
    ("/.*", 0),
    ("/.+", 0),
];
/// The characters that mark a path as a regular expression.
const METACHARACTERS: [char; 12] = ['*', '(', ')', '[', ']', '$', '^', '|', '\\', '?', '+', '{'];

/// A supported regular expression path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pattern<'p> {
    /// The literal prefix, without a trailing slash.
    pub prefix: &'p str,
    group: u8,
}

impl<'p> Pattern<'p> {
    /// Returns `None` for a plain path or an unsupported pattern.
    pub fn parse(path: &'p str) -> Option<Self> {
        let (end, group) = SUPPORTED_SUFFIXES.iter().find(|(end, _)| path.ends_with(end))?;
        let prefix = path.strip_suffix(end)?.trim_start_matches('^');
        (!prefix.contains(METACHARACTERS)).then_some(Self {
            prefix,
            group: *group,
        })
    }
}

/// Splits a `rewrite-target` such as `/api/$1` into its prefix and group number. Returns `None` if it does not end in a group reference.
pub fn split_rewrite_target(target: &str) -> Option<(&str, u8)> {
    let (before, group) = target.split_once('$')?;
    Some((before, group.parse().ok()?))
}

/// Whether the annotations enable regular expression paths.
pub(super) fn is_regex_enabled(ingress: &Ingress) -> bool {
    let meta = ingress.metadata.as_ref();
    let has_annotation = |key: &str, is_so: fn(&str) -> bool| {
        let value = meta.and_then(|meta| meta.annotations.get(key));
        value.is_some_and(|value| is_so(value))
    };
    has_annotation(REGEX, |value| value == "true") || has_annotation(REWRITE, |value| value.contains('$'))
}

/// The plain path that a pattern begins with: `/admin` for `^/admin.*`.
pub(super) fn literal_prefix(path: &str) -> &str {
    let path = path.trim_start_matches('^');
    path.split_once(METACHARACTERS)
        .map_or(path, |(prefix, _)| prefix.trim_end_matches('.'))
}

/// Whether serving the Ingress requires agents that support regular expression paths.
pub fn has_patterns(ingress: &Ingress) -> bool {
    let rules = ingress.spec.iter().flat_map(|spec| &spec.rules);
    let mut paths = rules.flat_map(|rule| rule.http.iter().flat_map(|http| &http.paths));
    is_regex_enabled(ingress) && paths.any(|path| path.path.contains(METACHARACTERS))
}

/// Validates a path of an Ingress that enables regular expressions. `rewrite` is its `rewrite-target`.
pub(super) fn validate_path(errors: &mut Errors, place: &str, path: &HttpIngressPath, rewrite: &str) {
    let text = path.path.as_str();
    let pattern = Pattern::parse(text).filter(|_| path.path_type != EXACT);
    if pattern.is_none() && text.contains(METACHARACTERS) {
        let message = format!(
            "`{}` is a pattern that is not supported yet: write a plain path, or one that ends in (/|$)(.*)",
            excerpt(text)
        );
        return errors.add(place, message);
    }
    let Some((_, group)) = split_rewrite_target(rewrite) else {
        return;
    };
    if pattern.is_none_or(|pattern| pattern.group != group) {
        let message = format!(
            "`{}` has no ${group}, which {REWRITE} puts in: write what ends in (/|$)(.*), and /$2 there",
            excerpt(text)
        );
        errors.add(place, message);
    }
}

pub(crate) fn check_rewrite(text: &str) -> Result<(), String> {
    let is_known =
        !text.contains('$') || split_rewrite_target(text).is_some_and(|(_, group)| (1..=2).contains(&group));
    match text.is_empty() || text.starts_with('/') {
        true if is_known => Ok(()),
        true => Err(format!(
            "`{}` is not supported yet: only one part of the path can be put in, at the end, as in /$2",
            excerpt(text)
        )),
        false => Err(format!("must begin with /, is `{}`", excerpt(text))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_patterns_parse_into_prefix_and_group() {
        for (path, prefix, group) in [
            ("/something(/|$)(.*)", "/something", 2),
            ("/something/?(.*)", "/something", 1),
            ("/foo/bar/(.+)", "/foo/bar", 1),
            ("/(.*)", "", 1),
            ("/()(.*)", "", 2),
            ("/foo/.*", "/foo", 0),
        ] {
            assert_eq!(Pattern::parse(path), Some(Pattern { prefix, group }), "{path}");
        }
        for path in ["/", "/a", "/a/[A-Z0-9]{3}", "/(a|b)/(.*)", "/a.*"] {
            assert_eq!(Pattern::parse(path), None, "{path}");
        }
        assert_eq!(split_rewrite_target("/api/$2"), Some(("/api/", 2)));
        assert_eq!(split_rewrite_target("/api"), None);
        for (target, is_known) in [
            ("/", true),
            ("/$1", true),
            ("/$3", false),
            ("/$1/$2", false),
            ("$1", false),
        ] {
            assert_eq!(check_rewrite(target).is_ok(), is_known, "{target}");
        }
    }
}
