//! The status of GatewayClasses, Gateways and routes. Conditions of other types, and the parents of other controllers, are preserved.

use model::display::age::format_timestamp;
use model::{crd, object};
use proto::Timestamp;
use proto::v1::Object;
use serde_json::{Value, json};

use crate::attachment::{ParentState, ResolvedRoute};
use crate::id::{GROUP, Id, Resource};
use crate::listeners::{ListenerState, ResolvedGateway};
use crate::parse::gateway::Listener;
use crate::{CONTROLLER_NAME, Graph, Problem, hostname};

/// The features of the conformance suite that Bulkhead implements, in the alphabetical order that `status.supportedFeatures` requires.
pub const SUPPORTED_FEATURES: &[&str] = &[
    "GRPCRoute",
    "GRPCRouteNamedRouteRule",
    "Gateway",
    "GatewayAddressEmpty",
    "GatewayHTTPListenerIsolation",
    "GatewayPort8080",
    "GatewayStaticAddresses",
    "HTTPRoute",
    "HTTPRoute303RedirectStatusCode",
    "HTTPRoute307RedirectStatusCode",
    "HTTPRoute308RedirectStatusCode",
    "HTTPRouteBackendProtocolH2C",
    "HTTPRouteBackendProtocolWebSocket",
    "HTTPRouteBackendRequestHeaderModification",
    "HTTPRouteBackendTimeout",
    "HTTPRouteDestinationPortMatching",
    "HTTPRouteHostRewrite",
    "HTTPRouteMethodMatching",
    "HTTPRouteNamedRouteRule",
    "HTTPRouteParentRefPort",
    "HTTPRoutePathRedirect",
    "HTTPRoutePathRewrite",
    "HTTPRoutePortRedirect",
    "HTTPRouteQueryParamMatching",
    "HTTPRouteRequestTimeout",
    "HTTPRouteResponseHeaderModification",
    "HTTPRouteSchemeRedirect",
    "ReferenceGrant",
    "TLSRoute",
];
/// Most addresses in the status of a Gateway, as in the standard CRDs.
const ADDRESSES_MAX: usize = 16;
/// The conditions that are absent unless they are true.
const PARTIALLY_INVALID: &str = "PartiallyInvalid";
const OVERLAPPING_TLS: &str = "OverlappingTLSConfig";

/// The addresses of the ingress controller, or why it has none. They serve the Gateways without an address of their own.
pub type SharedAddresses = Result<Vec<String>, String>;

impl Graph {
    /// Returns the new status of a stored class, Gateway or route; `None` if its status is up to date. `shared` is called only for a
    /// Gateway at the shared addresses.
    pub fn status_update(
        &self,
        object: &Object,
        shared: &dyn Fn() -> SharedAddresses,
        now: &Timestamp,
    ) -> Option<Value> {
        let id = Id::from_object(object)?;
        let stored = stored_status(object);
        let mut status = Value::Object(stored.as_object().cloned().unwrap_or_default());
        let writer = ConditionWriter {
            generation: object::meta(object).generation,
            now: format_timestamp(now),
        };
        match id.resource {
            Resource::GatewayClass => {
                let accepted = outcome(&self.class(&id.name.name)?.problem, "Bulkhead serves this class");
                writer.set(&mut status, "Accepted", accepted);
                writer.set(
                    &mut status,
                    "SupportedVersion",
                    outcome(&self.version_problem(), "the installed CRDs are supported"),
                );
                let features = SUPPORTED_FEATURES.iter().map(|name| json!({ "name": name }));
                status["supportedFeatures"] = features.collect();
            }
            Resource::Gateway => self.write_gateway(&mut status, self.gateway(&id.name)?, shared, &writer),
            Resource::HttpRoute | Resource::GrpcRoute | Resource::TlsRoute => {
                status["parents"] = route_parents(&stored, self.route(&id), &writer)?.into();
            }
            Resource::ReferenceGrant | Resource::BackendTlsPolicy => return None,
        }
        (status != stored).then_some(status)
    }

    fn write_gateway(
        &self,
        status: &mut Value,
        gateway: &ResolvedGateway,
        shared: &dyn Fn() -> SharedAddresses,
        writer: &ConditionWriter,
    ) {
        let addresses = match &gateway.own_address {
            Some(own) => own
                .problem
                .clone()
                .map_or(Ok(Vec::from_iter(own.allocated.clone())), Err),
            None => shared().map_err(|message| Problem::new("AddressNotAssigned", message)),
        };
        let accepted = gateway_acceptance(gateway);
        let invalid = accepted
            .as_ref()
            .err()
            .map(|it| it.clone().with_reason("Invalid"));
        let problem = invalid.or_else(|| addresses.as_ref().err().cloned());
        match accepted {
            Ok(Some(rejected)) => writer.write(status, "Accepted", true, &rejected),
            Ok(None) => writer.set(status, "Accepted", Ok("all listeners are accepted")),
            Err(problem) => writer.set(status, "Accepted", Err(&problem)),
        }
        writer.set(
            status,
            "Programmed",
            outcome(&problem, "the nodes serve the Gateway"),
        );
        let addresses = addresses.iter().flatten().take(ADDRESSES_MAX);
        let addresses = addresses.map(|address| json!({ "type": "IPAddress", "value": address }));
        status["addresses"] = addresses.collect();
        let listeners = gateway.spec.listeners.iter().zip(&gateway.listeners);
        let listeners = listeners.map(|(listener, state)| {
            let stored = items(&status["listeners"]).find(|stored| stored["name"] == *listener.name);
            let kinds = listener.kinds.iter().filter(|_| listener.problem.is_none());
            let kinds: Value = kinds
                .map(|it| json!({ "group": GROUP, "kind": it.kind() }))
                .collect();
            let mut entry = json!({
                "name": listener.name,
                "supportedKinds": kinds,
                "attachedRoutes": self.attached_routes(&gateway.name, &listener.name),
                "conditions": stored.map(|stored| &stored["conditions"]),
            });
            write_listener(&mut entry, listener, state, problem.as_ref(), writer);
            writer.set_or_remove(&mut entry, OVERLAPPING_TLS, tls_overlap(gateway, listener));
            entry
        });
        status["listeners"] = listeners.collect();
        writer.set(
            status,
            "ResolvedRefs",
            outcome(&unresolved_listeners(gateway), RESOLVED),
        );
    }
}

/// Returns the status of a custom resource; null if it has none.
pub(crate) fn stored_status(object: &Object) -> Value {
    crd::content(object)
        .get_mut("status")
        .map(Value::take)
        .unwrap_or_default()
}

/// Returns the objects in a list.
pub(crate) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array()
        .into_iter()
        .flatten()
        .filter(|item| item.is_object())
}

/// Returns the rejected listeners of an accepted Gateway, or why it is not accepted.
fn gateway_acceptance(gateway: &ResolvedGateway) -> Result<Option<Problem>, Problem> {
    if let Some(problem) = &gateway.problem {
        return Err(problem.clone());
    }
    let rejected = gateway.listeners().filter(|(_, is_accepted)| !is_accepted);
    let names: Vec<&str> = rejected.map(|(listener, _)| listener.name.as_str()).collect();
    let message = format!("these listeners are not accepted: {}", names.join(", "));
    let problem = Problem::new("ListenersNotValid", message);
    match names.len() {
        0 => Ok(None),
        count if count < gateway.listeners.len() => Ok(Some(problem)),
        _ => Err(problem),
    }
}

/// `GatewayConditionResolvedRefs` summarizes the conditions of the listeners.
fn unresolved_listeners(gateway: &ResolvedGateway) -> Option<Problem> {
    let listeners = gateway.spec.listeners.iter().zip(&gateway.listeners);
    let unresolved = listeners
        .filter(|(listener, state)| listener.kind_problem.is_some() || state.certificate_problem.is_some());
    let names = Vec::from_iter(unresolved.map(|(listener, _)| listener.name.as_str()));
    let message = format!("these listeners have unresolved references: {}", names.join(", "));
    (!names.is_empty()).then(|| Problem::new("ListenersNotResolved", message))
}

/// `gateway_problem` is the reason why the whole Gateway is not programmed.
fn write_listener(
    entry: &mut Value,
    listener: &Listener,
    state: &ListenerState,
    gateway_problem: Option<&Problem>,
    writer: &ConditionWriter,
) {
    writer.set(
        entry,
        "Accepted",
        outcome(&state.problem, "the listener is valid"),
    );
    let distinct = Problem::new("NoConflicts", "no other listener uses this port and hostname");
    let conflict = state.problem.as_ref().filter(|_| state.is_conflicted);
    writer.write(
        entry,
        "Conflicted",
        state.is_conflicted,
        conflict.unwrap_or(&distinct),
    );
    let references = state
        .certificate_problem
        .clone()
        .or(listener.kind_problem.clone());
    writer.set(entry, "ResolvedRefs", outcome(&references, RESOLVED));
    let no_kind = listener
        .kind_problem
        .as_ref()
        .filter(|_| listener.kinds.is_empty());
    let own = state.problem.as_ref().or(state.certificate_problem.as_ref());
    let problem = match (own.or(no_kind), gateway_problem) {
        (Some(problem), _) => Some(problem.clone().with_reason("Invalid")),
        (None, Some(problem)) if problem.reason == "Invalid" => Some(problem.clone()),
        (None, problem) => problem.map(|problem| problem.clone().with_reason("Pending")),
    };
    writer.set(
        entry,
        "Programmed",
        outcome(&problem, "the nodes serve the listener"),
    );
}

/// `ListenerConditionOverlappingTLSConfig`: a client may reuse its connection to one listener for a host of the other.
fn tls_overlap(gateway: &ResolvedGateway, listener: &Listener) -> Option<Problem> {
    let has_tls = |it: &Listener| it.problem.is_none() && it.uses_tls();
    let other = gateway.spec.listeners.iter().find(|other| {
        has_tls(listener)
            && has_tls(other)
            && other.name != listener.name
            && other.port == listener.port
            && hostname::intersect(&other.hostname, &listener.hostname).is_some()
    })?;
    let message = format!("listener {} matches some of the same hosts", other.name);
    Some(Problem::new("OverlappingHostnames", message))
}

const RESOLVED: &str = "all references are resolved";

/// Returns the new `status.parents`; `None` if this controller has no entry to write or remove.
fn route_parents(
    stored: &Value,
    route: Option<&ResolvedRoute>,
    writer: &ConditionWriter,
) -> Option<Vec<Value>> {
    let is_own = |entry: &Value| entry["controllerName"] == CONTROLLER_NAME;
    if route.is_none() && !items(&stored["parents"]).any(is_own) {
        return None;
    }
    let mut new: Vec<(&ResolvedRoute, &ParentState, &Value)> = Vec::new();
    for (route, state) in route
        .iter()
        .flat_map(|route| route.parents.iter().map(|it| (*route, it)))
    {
        let reference = &route.spec.parents[state.index].written;
        if new.iter().all(|(.., other)| *other != reference) {
            new.push((route, state, reference));
        }
    }
    let write = |(route, state, reference): (&ResolvedRoute, &ParentState, &Value),
                 stored: Option<&Value>| {
        let conditions = stored.map(|stored| &stored["conditions"]);
        let mut entry =
            json!({ "parentRef": reference, "controllerName": CONTROLLER_NAME, "conditions": conditions });
        write_parent(&mut entry, route, state, writer);
        entry
    };
    // Entries keep their positions, so that two controllers do not reorder the list forever.
    let mut parents = Vec::new();
    for entry in items(&stored["parents"]) {
        if !is_own(entry) {
            parents.push(entry.clone());
        } else if let Some(index) = new.iter().position(|(.., it)| **it == entry["parentRef"]) {
            parents.push(write(new.remove(index), Some(entry)));
        }
    }
    parents.extend(new.into_iter().map(|parent| write(parent, None)));
    Some(parents)
}

fn write_parent(entry: &mut Value, route: &ResolvedRoute, state: &ParentState, writer: &ConditionWriter) {
    writer.set(entry, "Accepted", state.acceptance.as_deref());
    writer.set(entry, "ResolvedRefs", outcome(&route.backend_problem, RESOLVED));
    let dropped = dropped_rules(&route.spec.rule_problems).filter(|_| state.acceptance.is_ok());
    writer.set_or_remove(entry, PARTIALLY_INVALID, dropped);
}

/// `RouteConditionPartiallyInvalid` prescribes the first two words, and that the message identifies the rules.
fn dropped_rules(problems: &[Problem]) -> Option<Problem> {
    let (first, others) = problems.split_first()?;
    let mut message = format!("Dropped Rule, whose requests get status 500: {}", first.message);
    // Each message begins with `spec.rules[N]`.
    for rule in others
        .iter()
        .filter_map(|it| it.message.split_inclusive(']').next())
    {
        message.extend(["; also ", rule]);
    }
    Some(Problem::new(first.reason, message))
}

fn outcome<'a>(problem: &'a Option<Problem>, otherwise: &'a str) -> Result<&'a str, &'a Problem> {
    problem.as_ref().map_or(Ok(otherwise), Err)
}

/// Writes conditions into the `conditions` of a JSON object.
struct ConditionWriter {
    generation: i32,
    now: String,
}

impl ConditionWriter {
    /// Sets a condition whose reason equals its type while it is true.
    fn set(&self, holder: &mut Value, kind: &'static str, outcome: Result<&str, &Problem>) {
        match outcome {
            Ok(message) => self.write(holder, kind, true, &Problem::new(kind, message)),
            Err(problem) => self.write(holder, kind, false, problem),
        }
    }

    /// Sets a condition that must be absent unless it is true.
    fn set_or_remove(&self, holder: &mut Value, kind: &str, cause: Option<Problem>) {
        match cause {
            Some(cause) => self.write(holder, kind, true, &cause),
            None => {
                let others = items(&holder["conditions"]).filter(|it| it["type"] != kind);
                holder["conditions"] = others.cloned().collect();
            }
        }
    }

    fn write(&self, holder: &mut Value, kind: &str, is_true: bool, cause: &Problem) {
        let status = if is_true { "True" } else { "False" };
        let mut conditions: Vec<Value> = items(&holder["conditions"]).cloned().collect();
        let index = conditions.iter().position(|it| it["type"] == kind);
        let unchanged = index
            .map(|index| &conditions[index])
            .filter(|it| it["status"] == status);
        let since = unchanged.and_then(|it| it["lastTransitionTime"].as_str());
        let condition = json!({
            "type": kind,
            "status": status,
            "reason": cause.reason,
            "message": cause.message,
            "observedGeneration": self.generation,
            "lastTransitionTime": since.unwrap_or(&self.now),
        });
        match index {
            Some(index) => conditions[index] = condition,
            None => conditions.push(condition),
        }
        holder["conditions"] = conditions.into();
    }
}
