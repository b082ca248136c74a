//! Regular expression paths in the style of ingress-nginx (its docs/examples/rewrite). `/shop(/|$)(.*)` with `rewrite-target: /$2` forwards
//! the part after `/shop` to the backend.
//!
//! Most expressions are a literal prefix with one of a few suffixes. Such a [`Pattern`] is served as a prefix rule, which needs no regular
//! expression engine. Deviation: it is case-sensitive and compares whole path segments. nginx also matches `/Shopping` with `/shop/?(.*)`.
//! The proxy matches those spellings only for a path that restricts access.

use proto::v1::{HttpIngressPath, Ingress};
use regex::bytes::{Regex, RegexBuilder};

use super::{EXACT, IngressOptions, REGEX, REWRITE};
use crate::InvalidValue;
use crate::text::excerpt;

/// The maximum number of regular expressions in one Ingress. A request may be matched against all of them.
pub(super) const REGEXES_MAX: usize = 100;
/// The maximum length of a regular expression, and of its compiled program and its cache. Matching time is proportional to the program.
const REGEX_BYTES_MAX: usize = 1_024;
const PROGRAM_BYTES_MAX: usize = 64 << 10;
/// The suffixes of a [`Pattern`], each with the capture group that holds the rest of the path, or 0 if there is none.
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
/// The characters that repeat the preceding item, or make it optional.
pub const QUANTIFIERS: [char; 4] = ['?', '*', '{', '+'];

/// How the path of a rule is compared with a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathMatch<'p> {
    /// As the rule's `pathType` specifies. For a [`Pattern`], this is its prefix.
    Literal(&'p str),
    /// With the expression that [`compile`] returns.
    Regex(&'p str),
}

/// A regular expression path that is equivalent to a prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pattern<'p> {
    /// The literal prefix, without a trailing slash.
    pub prefix: &'p str,
    group: u8,
}

impl<'p> Pattern<'p> {
    /// Returns `None` for a plain path or any other regular expression.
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

/// Returns how a path is matched.
pub fn path_match<'p>(path: &'p HttpIngressPath, options: &IngressOptions) -> PathMatch<'p> {
    let text = path.path.as_str();
    if !options.has_patterns || !text.contains(METACHARACTERS) {
        return PathMatch::Literal(text);
    }
    let target = options.rewrite.as_deref().unwrap_or("/");
    let keeps_remainder = |pattern: &Pattern<'_>| {
        let is_remainder = |(before, group): (&str, u8)| before.starts_with('/') && group == pattern.group;
        !target.contains('$') || split_rewrite_target(target).is_some_and(is_remainder)
    };
    match Pattern::parse(text).filter(keeps_remainder) {
        Some(pattern) => PathMatch::Literal(pattern.prefix),
        None => PathMatch::Regex(text),
    }
}

/// Compiles a path as ingress-nginx does: `location ~* "^PATH"`.
pub fn compile(path: &str) -> Result<Regex, InvalidValue> {
    // The group also anchors `/a|/b`. Checking `path` on its own rejects `a)|(b`, which would escape from the group.
    compile_unanchored(path)?;
    Ok(build(&format!("(?i)^(?:{path})"))?)
}

pub(super) fn compile_unanchored(expression: &str) -> Result<Regex, String> {
    match expression.len() {
        0..=REGEX_BYTES_MAX => build(expression),
        length => Err(format!("must have at most {REGEX_BYTES_MAX} bytes, has {length}")),
    }
}

fn build(expression: &str) -> Result<Regex, String> {
    let mut builder = RegexBuilder::new(expression);
    builder.unicode(false).dot_matches_new_line(true);
    builder
        .size_limit(PROGRAM_BYTES_MAX)
        .dfa_size_limit(PROGRAM_BYTES_MAX);
    builder.build().map_err(|error| {
        // The lines before the last one repeat the expression.
        let error = error.to_string();
        let cause = error
            .lines()
            .last()
            .unwrap_or_default()
            .trim_start_matches("error: ");
        format!(
            "`{}` is not a supported regular expression (RE2 syntax): {cause}",
            excerpt(expression)
        )
    })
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

/// The plain path that all matches of a pattern are below: `/admin` for `^/admin.*`, and `/api` for `/api/v[12]`.
pub(super) fn literal_prefix(path: &str) -> &str {
    let path = path.trim_start_matches('^');
    let Some(end) = path.find(METACHARACTERS) else {
        return path;
    };
    let (prefix, rest) = path.split_at(end);
    if prefix.ends_with('.') || rest.starts_with("(/") {
        return prefix.trim_end_matches('.');
    }
    prefix.rsplit_once('/').map_or("", |(parent, _)| parent)
}

/// Splits a regular expression after the text with which every match begins: `/api/v` and `[12]` for `/api/v[12]`.
pub fn split_leading_text(regex: &str) -> (&str, &str) {
    if may_have_alternatives(regex) {
        return ("", regex);
    }
    let regex = regex.strip_prefix('^').unwrap_or(regex);
    let is_literal = |letter: char| letter.is_ascii_alphanumeric() || matches!(letter, '/' | '-' | '_');
    let end = regex.find(|letter| !is_literal(letter)).unwrap_or(regex.len());
    // A quantifier may remove the last character.
    regex.split_at(end.saturating_sub(usize::from(regex[end..].starts_with(QUANTIFIERS))))
}

/// Returns whether a `|` may be outside all groups. A parenthesis that is escaped, in a class or in a comment makes that uncertain.
fn may_have_alternatives(regex: &str) -> bool {
    let Some((before, _)) = regex.rsplit_once('|') else {
        return false;
    };
    let mut depth = 0_usize;
    let is_outside = |letter: char| {
        match letter {
            '(' => depth += 1,
            ')' => depth = depth.saturating_sub(1),
            _ => {}
        }
        letter == '|' && depth == 0
    };
    before.contains(['\\', '[', '#']) || regex.chars().any(is_outside)
}

/// Returns an expression for all paths that begin with `text`. It has the priority of an expression of `length` bytes.
pub(super) fn covering_regex(text: &str, length: usize) -> String {
    // Few enough characters for the size limit of a compiled program.
    const TEXT_BYTES_MAX: usize = 128;
    let text = &text[..text.floor_char_boundary(TEXT_BYTES_MAX)];
    let padding = length
        .min(REGEX_BYTES_MAX)
        .saturating_sub(text.len() + "[/]?".len());
    format!("{text}[/{}]?", "/".repeat(padding))
}

/// Whether serving the Ingress requires agents that support regular expression paths.
pub fn has_patterns(ingress: &Ingress) -> bool {
    let rules = ingress.spec.iter().flat_map(|spec| &spec.rules);
    let mut paths = rules.flat_map(|rule| rule.http.iter().flat_map(|http| &http.paths));
    is_regex_enabled(ingress) && paths.any(|path| path.path.contains(METACHARACTERS))
}

/// Validates a path of an Ingress that enables regular expressions.
pub(super) fn validate_path(path: &HttpIngressPath, options: &IngressOptions) -> Result<(), String> {
    let text = path.path.as_str();
    let is_plain = !text.contains(METACHARACTERS);
    if path.path_type == EXACT && !is_plain {
        return Err(format!(
            "`{}` is a regular expression, and Exact compares literally: write pathType: ImplementationSpecific",
            excerpt(text)
        ));
    }
    match path_match(path, options) {
        PathMatch::Regex(text) => compile(text).map(drop).map_err(String::from),
        PathMatch::Literal(_) => Ok(()),
    }
}

/// Returns a warning if `rewrite-target` refers to a group that the path lacks. nginx inserts nothing for such a group.
pub(super) fn describe_missing_group(path: &HttpIngressPath, options: &IngressOptions) -> Option<String> {
    let last = referenced_groups(options.rewrite.as_deref()?).flatten().max()?;
    let groups = match path_match(path, options) {
        PathMatch::Regex(text) => compile(text).ok()?.captures_len() - 1,
        PathMatch::Literal(text) if text == path.path => 0,
        PathMatch::Literal(_) => return None,
    };
    (last > groups).then(|| format!(
        "`{}` has no group ${last}, so {REWRITE} inserts nothing for it: add a group, as in /shop(/|$)(.*) with /$2",
        excerpt(&path.path)
    ))
}

pub(crate) fn check_rewrite(text: &str) -> Result<(), String> {
    if !(text.is_empty() || text.starts_with(['/', '$'])) {
        return Err(format!("must begin with /, is `{}`", excerpt(text)));
    }
    match referenced_groups(text).all(|group| group.is_some()) {
        true => Ok(()),
        false => Err(format!(
            "`{}` has a variable that is not supported: only the groups $1 to $9 of the path can be inserted",
            excerpt(text)
        )),
    }
}

/// Returns the group number after each `$` of a `rewrite-target`, or `None` for any other variable.
fn referenced_groups(target: &str) -> impl Iterator<Item = Option<usize>> {
    let references = target.split('$').skip(1);
    references.map(|rest| rest.get(..1)?.parse().ok().filter(|group| *group > 0))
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
            ("/$1/$3?a=$2", true),
            ("$1", true),
            ("/$0", false),
            ("/$host", false),
            ("api", false),
        ] {
            assert_eq!(check_rewrite(target).is_ok(), is_known, "{target}");
        }
    }

    #[test]
    fn only_a_pattern_that_keeps_its_remainder_is_a_prefix() {
        for (text, target, wanted) in [
            ("/shop(/|$)(.*)", "/$2", PathMatch::Literal("/shop")),
            ("/shop/(.*)", "/", PathMatch::Literal("/shop")),
            ("/shop/(.*)", "/$1/index", PathMatch::Regex("/shop/(.*)")),
            ("/shop(/|$)(.*)", "$1$2", PathMatch::Regex("/shop(/|$)(.*)")),
            ("/v[12]/(.*)", "/$1", PathMatch::Regex("/v[12]/(.*)")),
        ] {
            let options = IngressOptions {
                has_patterns: true,
                rewrite: Some(target.to_owned()),
                ..IngressOptions::default()
            };
            let path = HttpIngressPath {
                path: text.to_owned(),
                ..HttpIngressPath::default()
            };
            assert_eq!(path_match(&path, &options), wanted);
            assert_eq!(validate_path(&path, &options), Ok(()));
        }
    }

    #[test]
    fn regular_expressions_are_anchored_ignore_case_and_are_bounded() {
        let regex = compile("/a|/b").unwrap();
        assert!(regex.is_match(b"/B/x") && !regex.is_match(b"/x/b"));
        for wrong in [
            "/(?!admin).*",
            "/a)|(b",
            "/(a{100}){100}",
            &"a".repeat(REGEX_BYTES_MAX + 1),
        ] {
            assert!(compile(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn literal_prefix_ends_at_a_whole_segment() {
        for (path, prefix) in [
            ("^/admin.*", "/admin"),
            ("/admin(/|$)(.*)", "/admin"),
            ("/api/v[12]", "/api"),
            ("/(a|b)", ""),
        ] {
            assert_eq!(literal_prefix(path), prefix, "{path}");
        }
    }
}
