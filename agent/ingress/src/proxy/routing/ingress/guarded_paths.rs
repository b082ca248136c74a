//! Extends the paths that restrict access to all spellings that they match in ingress-nginx. Pure.
//!
//! Kubernetes compares paths by segment and with case. ingress-nginx compares an `ImplementationSpecific` path as text, so `/setup` covers
//! `/setup.php`. Once any rule of a host has `use-regex` or `rewrite-target`, it compares all paths of that host as text and ignores case
//! (template.go, `buildLocation` and `enforceRegexModifier`). Such a request must not fall through to an open rule for `/`.

use std::borrow::Cow;
use std::sync::Arc;

use crate::proxy::routing::index::{Collection, Edit, Index, Ranked};
use crate::proxy::routing::matching::{PathMatch, Route, Search};
use crate::proxy::routing::path::normalize;

/// The paths of one host that restrict access.
#[derive(Clone, Default)]
pub(super) struct GuardedPaths {
    /// By [`GuardedPath::text`] in lower case.
    paths: Index<Arc<[u8]>, Ranked<GuardedPath>>,
    /// One entry for each rule of the host that has `use-regex` or `rewrite-target`.
    pub(super) regex_rules: Ranked<()>,
}

#[derive(Clone)]
pub(super) struct GuardedPath {
    /// The normalized text with which every match begins.
    pub(super) text: Arc<[u8]>,
    /// Whether the path is compared as text also on a host without regular expressions.
    pub(super) is_text_prefix: bool,
    pub(super) route: Arc<Route>,
}

impl GuardedPaths {
    pub(super) fn edit(&mut self, edit: &mut Edit, path: GuardedPath) {
        self.paths
            .edit(path.text.to_ascii_lowercase().into(), |all| all.edit(edit, path));
    }

    /// Returns the longest path that matches in ingress-nginx and is more specific than `rival`, the result of Kubernetes' rules.
    pub(super) fn find(&self, search: &Search<'_>, rival: Option<&Arc<Route>>) -> Option<&Arc<Route>> {
        if self.paths.is_empty() {
            return None;
        }
        // A prefix competes with the literal text of a path, and a regular expression with its whole text.
        let (rival_bytes, rival_regex_bytes) = match rival.map(|route| &route.path) {
            Some(PathMatch::Exact(_)) => return None,
            Some(PathMatch::Prefix(text)) => (normalize(text).len().max(1), 0),
            Some(PathMatch::Regex(text, _)) => (0, text.len()),
            Some(PathMatch::GrpcMethod(_) | PathMatch::Default) | None => (0, 0),
        };
        // `/files/(.+)` has the same literal text as `/files`, and is more specific.
        let rival_rank = (rival_bytes, rival.map_or(0, |route| route.written_bytes));
        let wins = |path: &GuardedPath| {
            (path.text.len(), path.route.written_bytes) > rival_rank
                && path.route.written_bytes >= rival_regex_bytes
                && self.matches(path, search)
        };
        let mut lower = Cow::Borrowed(search.path());
        if lower.iter().any(u8::is_ascii_uppercase) {
            lower.to_mut().make_ascii_lowercase();
        }
        // Every key that is a prefix of `rest` is also a prefix of the last key up to `rest`.
        let mut rest = &*lower;
        while rest.len() >= rival_bytes.max(1) {
            let (key, paths) = self.paths.get_prev(rest)?;
            if **key != *rest {
                rest = &rest[..key
                    .iter()
                    .zip(rest)
                    .take_while(|(own, other)| own == other)
                    .count()];
            } else if let Some((_, path)) = paths.find(wins) {
                return Some(&path.route);
            } else {
                rest = &rest[..rest.len() - 1];
            }
        }
        None
    }

    /// The request is known to begin with the text of `path`, except for case.
    fn matches(&self, path: &GuardedPath, search: &Search<'_>) -> bool {
        if matches!(path.route.path, PathMatch::Regex(..)) {
            return search.matches_regex(&path.route);
        }
        !self.regex_rules.is_empty() || (path.is_text_prefix && search.path().starts_with(&path.text))
    }
}
