//! Compares the table with matchers that examine every rule, as the specifications describe them.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use model::kinds::ingress::pattern;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;
use rpc::v1::{Item, RouteRule, item};

use super::annotated;
use super::gateways::{gateway, pair, route, rule};
use super::ingresses::{table, with_paths};
use crate::proxy::routing::TableBuilder;

const HOSTNAMES: &[&str] = &["", "*.test", "*.a.test", "a.test", "b.a.test"];
const HOSTS: &[&str] = &["a.test", "b.test", "b.a.test", "c.b.a.test", "a.example"];
/// The parts of which regular expressions are built. They include everything that changes the literal start of a match.
const ATOMS: &[&str] = &[
    "/", "/", "a", "B", "/?", "a*", "/+", "b{0,1}", ".", "(/|$)", "(a|/b)", "|/b", "[(]?", "$",
];

#[derive(Clone, Debug)]
struct ModelRoute {
    created: i64,
    hostname: &'static str,
    rules: Vec<ModelRule>,
}

#[derive(Clone, Debug)]
struct ModelRule {
    is_exact: bool,
    /// The requirements of the match.
    wanted: ModelRequest,
    service: u16,
}

#[derive(Clone, Debug)]
struct ModelRequest {
    segments: Vec<&'static str>,
    is_post: bool,
    /// The names of the headers and of the query parameters.
    headers: Vec<&'static str>,
    query: Vec<&'static str>,
}

impl ModelRequest {
    fn arbitrary(segments_max: usize) -> impl Strategy<Value = Self> {
        let names = || select(vec![vec![], vec![], vec!["x"], vec!["y"], vec!["x", "y"]]);
        let parts = (
            vec(select(vec!["a", "ab"]), 0..=segments_max),
            any::<bool>(),
            names(),
            names(),
        );
        parts.prop_map(|(segments, is_post, headers, query)| Self {
            segments,
            is_post,
            headers,
            query,
        })
    }

    fn path(&self) -> String {
        format!("/{}", self.segments.join("/"))
    }

    fn text(&self, host: &str) -> String {
        let query = String::from_iter(self.query.iter().flat_map(|name| [*name, "=1&"]));
        let headers = String::from_iter(self.headers.iter().flat_map(|name| [" ", *name, ":1"]));
        let method = if self.is_post { "POST" } else { "GET" };
        format!("{method} {host}{}?{query}{headers}", self.path())
    }
}

impl ModelRule {
    fn view(&self) -> RouteRule {
        let wanted = &self.wanted;
        let mut rule = rule(
            &format!("{}{}", if self.is_exact { "=" } else { "" }, wanted.path()),
            self.service,
        );
        let view = &mut rule.matches[0];
        view.method = if wanted.is_post { "POST" } else { "" }.to_owned();
        view.headers = wanted.headers.iter().map(|name| pair(name, "1")).collect();
        view.query = wanted.query.iter().map(|name| pair(name, "1")).collect();
        rule
    }

    /// Returns the precedence of the rule if it matches (Gateway API, HTTPRouteRule, `matches`).
    fn precedence(&self, request: &ModelRequest) -> Option<impl Ord + use<>> {
        let ModelRequest {
            segments,
            is_post,
            headers,
            query,
        } = &self.wanted;
        let matches = request.segments.starts_with(segments)
            && (!self.is_exact || request.segments == *segments)
            && (request.is_post || !is_post)
            && headers.iter().all(|name| request.headers.contains(name))
            && query.iter().all(|name| request.query.contains(name));
        matches.then_some((
            self.is_exact,
            segments.len(),
            *is_post,
            headers.len(),
            query.len(),
        ))
    }
}

impl ModelRoute {
    fn arbitrary() -> impl Strategy<Value = Self> {
        let rule = (prop::bool::weighted(0.2), ModelRequest::arbitrary(2), 1..10_u16);
        let rule = rule.prop_map(|(is_exact, wanted, service)| ModelRule {
            is_exact,
            wanted,
            service,
        });
        let parts = (0..3_i64, select(HOSTNAMES), vec(rule, 1..5));
        parts.prop_map(|(created, hostname, rules)| Self {
            created,
            hostname,
            rules,
        })
    }

    fn item(&self, name: u8) -> Item {
        let rules = self.rules.iter().map(ModelRule::view).collect();
        let mut item = route(&format!("HTTPRoute/r{name}"), "http", self.hostname, rules);
        if let Some(item::Item::Route(view)) = &mut item.item {
            view.created = self.created;
        }
        item
    }
}

fn expected_result(routes: &BTreeMap<u8, ModelRoute>, host: &str, request: &ModelRequest) -> u16 {
    let mut candidates = Vec::new();
    for (name, route) in routes {
        let is_exact = route.hostname == host;
        let suffix = route
            .hostname
            .strip_prefix('*')
            .or(route.hostname.is_empty().then_some(""));
        if !is_exact && !suffix.is_some_and(|suffix| host.ends_with(suffix)) {
            continue;
        }
        for (index, rule) in route.rules.iter().enumerate() {
            let age = Reverse((route.created, name, index));
            let precedence = rule.precedence(request);
            candidates.extend(precedence.map(|own| (is_exact, route.hostname.len(), own, age, rule.service)));
        }
    }
    candidates.into_iter().max().map_or(404, |candidate| candidate.4)
}

fn config(cases: u32) -> ProptestConfig {
    ProptestConfig {
        cases,
        rng_seed: RngSeed::Fixed(19),
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}

proptest! {
    #![proptest_config(config(128))]

    #[test]
    fn gateway_routes_match_as_specified_after_any_changes(
        changes in vec((0..8_u8, prop::option::weighted(0.8, ModelRoute::arbitrary())), 1..24),
        requests in vec((select(HOSTS), ModelRequest::arbitrary(3)), 24),
    ) {
        let mut table = TableBuilder::with_items([gateway("", &[("http", "HTTP", 80, "")])]);
        let mut routes = BTreeMap::new();
        for (name, route) in changes {
            match route {
                Some(route) => {
                    table.put([route.item(name)]);
                    routes.insert(name, route);
                }
                None => {
                    table.delete(&format!("HTTPRoute/default/r{name}"));
                    routes.remove(&name);
                }
            }
        }
        for (host, request) in requests {
            let text = request.text(host);
            prop_assert_eq!(table.send(&text).result(), expected_result(&routes, host, &request), "{}", text);
        }
    }

    #[test]
    fn longest_matching_prefix_wins(rules in vec("(/[ab]{1,2}){1,3}/?|/", 1..8), path in "(/[ab]{1,2}){1,4}/?") {
        let paths = Vec::from_iter(rules.iter().map(|rule| ("Prefix", rule.as_str())));
        let segments = |text: &str| Vec::from_iter(text.split_terminator('/').map(str::to_owned));
        let matching = rules.iter().zip(1..).filter(|(rule, _)| segments(&path).starts_with(&segments(rule)));
        let best = matching.min_by_key(|(rule, _)| Reverse(segments(rule).len()));
        prop_assert_eq!(table(&[with_paths(&paths)]).send(&path).result(), best.map_or(404, |(_, number)| number));
    }
}

proptest! {
    #![proptest_config(config(48))]

    #[test]
    fn longest_matching_regular_expression_wins(
        atoms in vec(vec(select(ATOMS), 1..5), 1..6),
        requests in vec("(/[abA]{1,2}){0,3}/[ab]?", 24),
    ) {
        // The empty group makes each path a regular expression.
        let rules = Vec::from_iter(atoms.iter().map(|atoms| format!("/{}()", atoms.concat())));
        let paths = Vec::from_iter(rules.iter().map(|rule| ("ImplementationSpecific", rule.as_str())));
        let table = table(&[annotated(with_paths(&paths), &[("use-regex", "true")])]);
        let regexes = Vec::from_iter(rules.iter().map(|rule| (rule.len(), pattern::compile(rule).unwrap())));
        for path in requests {
            let matching = regexes.iter().zip(1..).filter(|((_, regex), _)| regex.is_match(path.as_bytes()));
            let best = matching.min_by_key(|((length, _), _)| Reverse(*length));
            prop_assert_eq!(table.send(&path).result(), best.map_or(404, |(_, number)| number), "{} {:?}", path, rules);
        }
    }
}
