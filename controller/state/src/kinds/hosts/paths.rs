//! Compares the paths of Ingress rules without a host, which namespaces divide among them.

use model::kinds::ingress::pattern::split_leading_text;

/// The requests that a path can match. An annotation can turn any path into a regular expression that ignores case.
pub(super) struct PathScope {
    /// The lower-case text with which every match begins. It ends with `/` if the path matches only whole segments.
    start: String,
    is_literal: bool,
}

impl PathScope {
    pub(super) fn new(path: &str) -> Self {
        let (text, rest) = split_leading_text(path);
        let is_literal = text == path && !text.contains("//");
        // Nodes merge repeated slashes.
        let mut start = text
            .split_once("//")
            .map_or(text, |(before, _)| before)
            .to_ascii_lowercase();
        if (is_literal || rest == "(/|$)(.*)") && !start.ends_with('/') {
            start.push('/');
        }
        Self { start, is_literal }
    }

    /// Returns the holder of a `foreign` path that would lose requests to this one. `own` are the stored paths of its namespace.
    pub(super) fn displaced<'p, T>(&self, own: &[(Self, T)], foreign: &'p [(Self, T)]) -> Option<&'p T> {
        let cover = |other: &Self| self.start.starts_with(&other.start).then_some(other.start.len());
        let longest_own = own.iter().filter_map(|(other, _)| cover(other)).max();
        // The longest regular expression wins, also over a more specific path.
        let loses = |other: &Self| {
            cover(other) > longest_own || (!self.is_literal && other.start.starts_with(&self.start))
        };
        foreign
            .iter()
            .find(|(other, _)| loses(other))
            .map(|(_, holder)| holder)
    }
}
