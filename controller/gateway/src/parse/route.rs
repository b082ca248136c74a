//! HTTPRoutes, GRPCRoutes and TLSRoutes, compiled as far as they do not depend on other objects.
//!
//! Unsupported content fails closed. A rule with an unsupported filter or field keeps its matches and loses its backends, so its requests
//! fail instead of reaching a less specific rule. With an unsupported match that is impossible, so the whole route is not accepted.

use model::object;
use proto::node::v1::{RouteBackend, RouteMatch, RouteRule};
use proto::v1::Object;
use serde_json::Value;

use super::field::Field;
use super::filters::{HEADER_FILTERS, HTTP_FILTERS, duration, filters};
use super::{Reference, matches};
use crate::Problem;
use crate::id::{GROUP, Name, Resource};

/// Most matches in all rules of a route, as in the standard CRDs. Nodes store each match once per hostname.
pub(crate) const MATCHES_MAX: usize = 128;
/// Highest weight of a backend, as in the standard CRDs.
const WEIGHT_MAX: u32 = 1_000_000;

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Route {
    pub(crate) created: i64,
    /// The references to Gateways. Parents of other kinds belong to other controllers.
    pub(crate) parents: Vec<Parent>,
    /// Never empty: the empty string matches every host.
    pub(crate) hostnames: Vec<String>,
    /// The backends still name all Services, including those that are missing or not permitted.
    pub(crate) rules: Vec<RouteRule>,
    /// Why the route cannot be served at all.
    pub(crate) problem: Option<Problem>,
    /// One problem for each rule whose requests fail.
    pub(crate) rule_problems: Vec<Problem>,
    /// The first backend that is not a Service.
    pub(crate) backend_problem: Option<Problem>,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Parent {
    pub(crate) gateway: Name,
    /// The name of a listener.
    pub(crate) section: Option<String>,
    pub(crate) port: Option<u32>,
    /// The reference as written, which the status repeats.
    pub(crate) written: Value,
}

impl Route {
    pub(crate) fn parse(resource: Resource, object: &Object) -> Self {
        let mut parser = RouteParser {
            resource,
            namespace: &object::meta(object).namespace,
            route: Self::default(),
        };
        let problem = parser.read_spec(&Field::spec(&super::body(object))).err();
        Self {
            created: super::created(object),
            problem,
            ..parser.route
        }
    }

    /// Returns the problem that keeps every parent from accepting the route.
    pub(crate) fn rejection(&self) -> Option<&Problem> {
        let has_valid_rule = self.rule_problems.len() < self.rules.len();
        let of_rules = self.rule_problems.first().filter(|_| !has_valid_rule);
        self.problem.as_ref().or(of_rules)
    }

    /// Returns the Services and ports of the backends.
    pub(crate) fn backends(&self) -> impl Iterator<Item = (Name, u32)> {
        let backends = self.rules.iter().flat_map(|rule| &rule.backends);
        backends.filter_map(|backend| Some((Name::parse(&backend.service)?, backend.port)))
    }
}

struct RouteParser<'a> {
    resource: Resource,
    namespace: &'a str,
    route: Route,
}

impl RouteParser<'_> {
    fn read_spec(&mut self, spec: &Field) -> Result<(), Problem> {
        for item in spec.get("parentRefs").items()? {
            self.read_parent(&item)?;
        }
        spec.allow_only(&["parentRefs", "hostnames", "rules", "useDefaultGateways"])?;
        spec.get("useDefaultGateways").choice(&["None"])?;
        self.route.hostnames = spec.get("hostnames").list(&Field::hostname)?;
        if self.route.hostnames.is_empty() {
            self.route.hostnames.push(String::new());
        }
        self.read_rules(&spec.get("rules"))
    }

    fn read_parent(&mut self, field: &Field) -> Result<(), Problem> {
        let reference = Reference::parse(field, GROUP, "Gateway", self.namespace)?;
        if !reference.is(GROUP, "Gateway") {
            return Ok(());
        }
        let mut written = field.value().clone();
        (written["group"], written["kind"]) = (GROUP.into(), "Gateway".into());
        self.route.parents.push(Parent {
            gateway: reference.name,
            section: field.get("sectionName").optional(Field::text)?.map(str::to_owned),
            port: field.get("port").optional(Field::port)?,
            written,
        });
        Ok(())
    }

    fn read_rules(&mut self, field: &Field) -> Result<(), Problem> {
        let items = field.items()?;
        if self.resource == Resource::TlsRoute && items.len() != 1 {
            return Err(field.problem("a TLSRoute has exactly one rule"));
        }
        if self.resource == Resource::HttpRoute && items.is_empty() {
            self.route.rules.push(RouteRule {
                matches: vec![matches::all_requests()],
                ..RouteRule::default()
            });
        }
        for item in items {
            let matches = self.matches(&item.get("matches"))?;
            let action = self.action(&item, &matches).unwrap_or_else(|problem| {
                self.route.rule_problems.push(problem);
                RouteRule::default()
            });
            self.route.rules.push(RouteRule { matches, ..action });
        }
        let count: usize = self.route.rules.iter().map(|rule| rule.matches.len()).sum();
        match count > MATCHES_MAX {
            true => Err(field.problem(format!("has {count} matches; the limit is {MATCHES_MAX}"))),
            false => Ok(()),
        }
    }

    fn matches(&self, field: &Field) -> Result<Vec<RouteMatch>, Problem> {
        let listed = match self.resource {
            Resource::HttpRoute => field.list(&matches::http)?,
            Resource::GrpcRoute => field.list(&matches::grpc)?,
            _ => return Ok(Vec::new()),
        };
        match listed.is_empty() {
            true => Ok(vec![matches::all_requests()]),
            false => Ok(listed),
        }
    }

    /// Parses a rule except for its matches.
    fn action(&mut self, field: &Field, matches: &[RouteMatch]) -> Result<RouteRule, Problem> {
        let (fields, supported): (&[&str], _) = match self.resource {
            Resource::HttpRoute => (
                &["name", "backendRefs", "matches", "filters", "timeouts"],
                HTTP_FILTERS,
            ),
            Resource::GrpcRoute => (&["name", "backendRefs", "matches", "filters"], HEADER_FILTERS),
            _ => (&["name", "backendRefs"], HEADER_FILTERS),
        };
        field.allow_only(fields)?;
        let timeouts = field.get("timeouts");
        timeouts.allow_only(&["request", "backendRequest"])?;
        let backends = field.get("backendRefs").items()?;
        let backends = backends.iter().map(|item| self.backend(item));
        let rule = RouteRule {
            matches: Vec::new(),
            filters: Some(filters(&field.get("filters"), supported)?),
            backends: backends.collect::<Result<_, _>>()?,
            request_timeout_ms: timeouts.get("request").optional(duration)?,
            backend_timeout_ms: timeouts.get("backendRequest").optional(duration)?,
        };
        match incompatibility(&rule, matches) {
            Some(message) => Err(field.problem(message).with_reason("IncompatibleFilters")),
            None => Ok(rule),
        }
    }

    fn backend(&mut self, field: &Field) -> Result<RouteBackend, Problem> {
        let known = ["filters", "group", "kind", "namespace", "name", "port", "weight"];
        field.allow_only(&known[usize::from(self.resource == Resource::TlsRoute)..])?;
        let reference = Reference::parse(field, "", "Service", self.namespace)?;
        let weight = field.get("weight").optional(|it| it.number(0..=WEIGHT_MAX))?;
        let filters = filters(&field.get("filters"), HEADER_FILTERS)?;
        let mut backend = RouteBackend {
            weight: weight.unwrap_or(1),
            request_headers: filters.request_headers,
            response_headers: filters.response_headers,
            ..RouteBackend::default()
        };
        if reference.is("", "Service") {
            (backend.service, backend.port) = (reference.name.to_string(), field.get("port").port()?);
        } else {
            let problem = field.problem("only Services of the core group are supported");
            let first = &mut self.route.backend_problem;
            first.get_or_insert(problem.with_reason("InvalidKind"));
        }
        Ok(backend)
    }
}

/// Returns why the parts of a rule contradict each other.
fn incompatibility(rule: &RouteRule, matches: &[RouteMatch]) -> Option<&'static str> {
    let filters = rule.filters.as_ref()?;
    if filters.redirect.is_some() && !rule.backends.is_empty() {
        return Some("RequestRedirect excludes backendRefs");
    }
    let of_redirect = filters.redirect.as_ref().and_then(|it| it.path.as_ref());
    let path = of_redirect.or_else(|| filters.rewrite.as_ref()?.path.as_ref())?;
    let has_other_match = matches.iter().any(|it| it.path_type != matches::PREFIX);
    (path.prefix_only && has_other_match).then_some("ReplacePrefixMatch needs matches of the type PathPrefix")
}
