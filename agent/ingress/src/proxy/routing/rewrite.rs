//! Computes the path that a backend receives. Pure.
//!
//! Parts of the client's path are copied as the client spelled them. Decoding them would let `%3F` begin a query and `%252F` become a
//! separator.

use model::kinds::ingress::pattern::split_rewrite_target;
use regex::bytes::Regex;
use rpc::v1::PathChange;

use super::matching::Route;
use super::path::{normalized_bytes, push_escaped, remainder};
use crate::proxy::head::RequestHead;

/// The length of a rewritten target. A `rewrite-target` can repeat a long capture many times.
const TARGET_BYTES_MAX: usize = 128 << 10;

/// A change of the path.
pub(super) enum PathRewrite {
    /// Gateway API's HTTPPathModifier.
    Change(PathChange),
    /// ingress-nginx's `rewrite-target`.
    Target(String),
}

/// The rewritten target would exceed [`TARGET_BYTES_MAX`].
pub(super) struct TooLong;

impl PathRewrite {
    /// Changes the target of a request that has matched `route`.
    pub(super) fn apply(&self, route: &Route, head: &mut RequestHead) -> Result<(), TooLong> {
        let (prefix, path) = (route.prefix(), head.path());
        let template = match self {
            Self::Change(change) => {
                head.set_path(&change_path(change, prefix, path));
                return Ok(());
            }
            Self::Target(template) => template,
        };
        let mut target = match (route.regex(), split_rewrite_target(template)) {
            (Some(regex), _) => expand(template, &captures(regex, path))?,
            (None, Some(_)) if route.is_plain() => expand(template, &[])?,
            // The pattern is served as a prefix, and its last group is the rest of the path.
            (None, Some(_)) => expand(
                template,
                &[remainder(path, prefix).trim_start_matches('/').as_bytes(); 10],
            )?,
            // A target that equals the rule's path rewrites nothing (ingress-nginx, buildProxyPass).
            (None, None) if template == prefix => return Ok(()),
            (None, None) => expand(template, &[])?,
        };
        // The client's query follows that of the target, unless the target ends in `?` (nginx, `rewrite`).
        if template.ends_with('?') {
            target.pop();
        } else if let Some(query) = head.query() {
            target.push(if template.contains('?') { '&' } else { '?' });
            target.push_str(query);
        }
        head.target = target;
        Ok(())
    }
}

/// Applies a path modifier to a path that has matched `prefix` (Gateway API, HTTPPathModifier).
pub(super) fn change_path(change: &PathChange, prefix: &str, path: &str) -> String {
    let (value, rest) = match change.prefix_only {
        true => (change.value.trim_end_matches('/'), remainder(path, prefix)),
        false => (change.value.as_str(), ""),
    };
    let mut changed = String::new();
    push_escaped(&mut changed, value.as_bytes(), b"?#");
    changed.push_str(rest);
    if !changed.starts_with('/') {
        changed.insert(0, '/');
    }
    changed
}

/// Returns the spelling in `path` of each group, after matching the normalized path.
fn captures<'p>(regex: &Regex, path: &'p str) -> Vec<&'p [u8]> {
    let (offsets, normalized): (Vec<usize>, Vec<u8>) = normalized_bytes(path).unzip();
    let offset = |index: usize| offsets.get(index).copied().unwrap_or(path.len());
    let groups = regex.captures(&normalized);
    let groups = groups.iter().flat_map(|groups| groups.iter());
    let ranges = groups.map(|group| group.map_or(0..0, |group| offset(group.start())..offset(group.end())));
    ranges.map(|range| &path.as_bytes()[range]).collect()
}

/// Replaces `$1` to `$9` in a template. The result begins with a slash.
fn expand(template: &str, groups: &[&[u8]]) -> Result<String, TooLong> {
    let mut target = String::new();
    let mut is_in_query = false;
    let mut rest = template.as_bytes();
    while !rest.is_empty() {
        if let [b'$', digit @ b'1'..=b'9', tail @ ..] = rest {
            let group = groups.get(usize::from(digit - b'0')).copied().unwrap_or_default();
            // In a query, a capture must stay one value.
            push_escaped(&mut target, group, if is_in_query { b"#&+;" } else { b"#" });
            rest = tail;
        } else {
            is_in_query |= rest[0] == b'?';
            push_escaped(&mut target, &rest[..1], b"#");
            rest = &rest[1..];
        }
        if target.len() > TARGET_BYTES_MAX {
            return Err(TooLong);
        }
    }
    if !target.starts_with('/') {
        target.insert(0, '/');
    }
    Ok(target)
}
