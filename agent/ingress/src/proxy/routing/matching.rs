//! Selects one of a host's routes by path, method, headers and query. Pure.
//!
//! An exact path wins, then the longest prefix. Routes with the same path are ordered by their method, then the number of their headers,
//! then the number of their query parameters, then by age (Gateway API, HTTPRouteRule, `matches`; Kubernetes, Ingress, "Multiple matches").
//! A regular expression wins over a prefix whose text is shorter (ingress-nginx, "Path Priority").

use std::borrow::Cow;
use std::cell::Cell;
use std::sync::{Arc, OnceLock};

use model::kinds::ingress::pattern;
use regex::bytes::Regex;
use rpc::v1::{NameValue, RouteMatch};

use super::index::{Collection, Edit, Index, Precedence, Ranked};
use super::path::{decode_query_part, normalize};
use super::rule::Rule;
use crate::proxy::head::RequestHead;

/// The work that matching one request may cause, in bytes examined. It allows 10,000 header matches on one path, or 1,000 regular
/// expressions with a common prefix.
const WORK_MAX: usize = 8 << 20;
/// The work of examining one header field.
const FIELD_WORK: usize = 8;
/// The work of a regular expression, per byte of the path.
const REGEX_WORK: usize = 32;

/// A way to reach a rule: one path of an Ingress, or one match of a Gateway route.
pub(super) struct Route {
    pub(super) path: PathMatch,
    /// The length of the path as the user wrote it.
    pub(super) written_bytes: usize,
    pub(super) conditions: Option<Box<Conditions>>,
    /// The key under which the canaries of an Ingress's path are stored.
    pub(super) canary_key: Option<Arc<str>>,
    pub(super) rule: Arc<Rule>,
}

pub(super) enum PathMatch {
    Exact(String),
    /// Whole segments.
    Prefix(String),
    /// It is compiled at the first use, so that starting with many expressions does not delay all hosts.
    Regex(String, OnceLock<Option<Regex>>),
    /// A method of any gRPC service. It wins only over the prefix `/`.
    GrpcMethod(String),
    /// Every request that no path matches.
    Default,
}

/// The conditions of a route besides its path.
pub(super) struct Conditions {
    /// Empty for all methods.
    method: String,
    headers: Vec<NameValue>,
    query: Vec<NameValue>,
}

type RouteIndex = Index<Arc<[u8]>, Ranked<Arc<Route>>>;

/// The routes of one host, by normalized path.
#[derive(Clone, Default)]
pub(super) struct PathRoutes {
    exact: RouteIndex,
    /// Without a trailing slash.
    prefixes: RouteIndex,
    /// By the lower-case segments with which every match begins.
    regexes: RouteIndex,
    grpc_methods: RouteIndex,
    /// An upper bound for the keys of `prefixes` and `regexes`. It limits the lookups for one request.
    longest_key: usize,
}

/// A request that is being matched.
pub(super) struct Search<'r> {
    head: &'r RequestHead,
    path: Cow<'r, [u8]>,
    /// `None` once a route could not be evaluated.
    work_left: Cell<Option<usize>>,
}

impl Route {
    /// Returns the literal path of the route, or `/` if it has none.
    pub(super) fn prefix(&self) -> &str {
        match &self.path {
            PathMatch::Exact(path) | PathMatch::Prefix(path) if !path.is_empty() => path,
            _ => "/",
        }
    }

    /// Returns whether the user wrote a literal path, and not a regular expression that is served as a prefix.
    pub(super) fn is_plain(&self) -> bool {
        matches!(&self.path, PathMatch::Exact(path) | PathMatch::Prefix(path) if path.len() == self.written_bytes)
    }

    pub(super) fn regex(&self) -> Option<&Regex> {
        let PathMatch::Regex(text, compiled) = &self.path else {
            return None;
        };
        compiled.get_or_init(|| pattern::compile(text).ok()).as_ref()
    }

    fn precedence(&self) -> Precedence {
        match (&self.path, self.conditions.as_deref()) {
            (PathMatch::Regex(..), _) => [self.written_bytes, 0, 0],
            (_, Some(own)) => [
                usize::from(!own.method.is_empty()),
                own.headers.len(),
                own.query.len(),
            ],
            (_, None) => Precedence::default(),
        }
    }
}

impl Conditions {
    pub(super) fn new(view: &RouteMatch) -> Option<Box<Self>> {
        let has_none = view.method.is_empty() && view.headers.is_empty() && view.query.is_empty();
        (!has_none).then(|| {
            Box::new(Self {
                method: view.method.clone(),
                headers: view.headers.clone(),
                query: view.query.clone(),
            })
        })
    }
}

impl PathRoutes {
    pub(super) fn edit(&mut self, edit: &mut Edit, route: &Arc<Route>) {
        let (index, key) = match &route.path {
            PathMatch::Exact(path) => (&mut self.exact, normalize(path)),
            PathMatch::Prefix(path) => (&mut self.prefixes, normalize(path.trim_end_matches('/'))),
            PathMatch::Default => (&mut self.prefixes, normalize("")),
            PathMatch::Regex(text, _) => (
                &mut self.regexes,
                leading_segments(text).to_ascii_lowercase().into_bytes().into(),
            ),
            PathMatch::GrpcMethod(name) => (&mut self.grpc_methods, normalize(name)),
        };
        self.longest_key = self.longest_key.max(key.len());
        index.edit(key.into(), |routes| {
            routes.edit_with_precedence(edit, route.precedence(), route.clone())
        });
    }

    pub(super) fn find(&self, search: &Search<'_>) -> Option<&Arc<Route>> {
        let path = &*search.path;
        // Another request target, such as `*`, matches no path.
        if !path.starts_with(b"/") {
            return None;
        }
        search.first(&self.exact, path).or_else(|| {
            let mut prefixes = self.prefixes_of(path).filter(|prefix| !prefix.is_empty());
            let literal = prefixes
                .find_map(|prefix| search.first(&self.prefixes, prefix))
                .or_else(|| search.first(&self.grpc_methods, grpc_method(path)?))
                .or_else(|| search.first(&self.prefixes, b""));
            self.find_regex(search, literal.map_or(0, |route| route.written_bytes))
                .or(literal)
        })
    }

    /// Returns the best regular expression that matches and is longer than `rival_bytes`.
    fn find_regex(&self, search: &Search<'_>, rival_bytes: usize) -> Option<&Arc<Route>> {
        if self.regexes.is_empty() {
            return None;
        }
        let lower = search.path.to_ascii_lowercase();
        let groups = self
            .prefixes_of(&lower)
            .filter_map(|prefix| self.regexes.get(prefix));
        let wins = |route: &Arc<Route>| route.written_bytes > rival_bytes && search.matches_regex(route);
        let best = groups
            .filter_map(|routes| routes.find(wins))
            .min_by_key(|(rank, _)| *rank);
        best.map(|(_, route)| route)
    }

    /// Returns the prefixes of whole segments that can be keys, longest first. The last one is empty.
    fn prefixes_of<'p>(&self, path: &'p [u8]) -> impl Iterator<Item = &'p [u8]> + use<'p> {
        let ends = (0..=path.len().min(self.longest_key)).rev();
        ends.filter(|end| path.get(*end).is_none_or(|next| *next == b'/'))
            .map(|end| &path[..end])
    }
}

impl Collection for PathRoutes {
    fn is_empty(&self) -> bool {
        let all = [&self.exact, &self.prefixes, &self.regexes, &self.grpc_methods];
        all.iter().all(|index| index.is_empty())
    }
}

impl<'r> Search<'r> {
    /// Prepares to match a request as if it had this path.
    pub(super) fn new(head: &'r RequestHead, path: &'r str) -> Self {
        Self {
            head,
            path: normalize(path),
            work_left: Cell::new(Some(WORK_MAX)),
        }
    }

    /// Returns the normalized path.
    pub(super) fn path(&self) -> &[u8] {
        &self.path
    }

    /// Returns whether a route was skipped. The result must then be discarded, because the skipped route may require authentication.
    pub(super) fn is_incomplete(&self) -> bool {
        self.work_left.get().is_none()
    }

    fn first<'t>(&self, index: &'t RouteIndex, key: &[u8]) -> Option<&'t Arc<Route>> {
        let matches = |route: &Arc<Route>| route.conditions.as_ref().is_none_or(|own| self.satisfies(own));
        index.get(key)?.find(matches).map(|(_, route)| route)
    }

    fn satisfies(&self, conditions: &Conditions) -> bool {
        (conditions.method.is_empty() || conditions.method == self.head.method.as_str())
            && conditions.headers.iter().all(|header| self.has_header(header))
            && conditions
                .query
                .iter()
                .all(|parameter| self.has_parameter(parameter))
    }

    /// Repeated fields are compared as one list (RFC 9110, 5.3).
    fn has_header(&self, wanted: &NameValue) -> bool {
        let fields = &self.head.fields;
        if !self.spend(FIELD_WORK * (fields.iter().len() + 1)) {
            return false;
        }
        if wanted.name == "host" {
            return self.head.host.authority == wanted.value;
        }
        let mut values = fields.get_all(&wanted.name);
        let rest = values
            .next()
            .and_then(|first| wanted.value.as_bytes().strip_prefix(first));
        let rest = values.fold(rest, |rest, value| {
            rest?.strip_prefix(b",")?.trim_ascii_start().strip_prefix(value)
        });
        rest.is_some_and(<[u8]>::is_empty)
    }

    /// Only the first parameter with the name counts (Gateway API, HTTPQueryParamMatch).
    fn has_parameter(&self, wanted: &NameValue) -> bool {
        if !self.spend(self.head.target.len()) {
            return false;
        }
        let pairs = self.head.query().into_iter().flat_map(|query| query.split('&'));
        let mut pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        let first = pairs.find(|(name, _)| decode_query_part(name).eq(wanted.name.bytes()));
        first.is_some_and(|(_, value)| decode_query_part(value).eq(wanted.value.bytes()))
    }

    pub(super) fn matches_regex(&self, route: &Route) -> bool {
        if !self.spend(REGEX_WORK * self.path.len()) {
            return false;
        }
        let Some(regex) = route.regex() else {
            // Only a controller of another version accepts an expression that this proxy cannot compile.
            self.work_left.set(None);
            return false;
        };
        regex.is_match(&self.path)
    }

    fn spend(&self, work: usize) -> bool {
        self.work_left
            .set(self.work_left.get().and_then(|left| left.checked_sub(work)));
        !self.is_incomplete()
    }
}

/// Returns METHOD of the path `/SERVICE/METHOD`.
fn grpc_method(path: &[u8]) -> Option<&[u8]> {
    path.splitn(3, |byte| *byte == b'/').nth(2)
}

/// Returns the whole segments with which every match of a regular expression begins: `/api` for `/api/v[12]/.*`.
fn leading_segments(regex: &str) -> &str {
    let (literal, rest) = pattern::split_leading_text(regex);
    match rest
        .strip_prefix("(/|$)")
        .is_some_and(|rest| !rest.starts_with(pattern::QUANTIFIERS))
    {
        true => literal,
        false => &literal[..literal.rfind('/').unwrap_or(0)],
    }
}
