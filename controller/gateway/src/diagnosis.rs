//! Reads the facts that `ctl why` needs from one stored object.

use model::object;
use proto::v1::Object;
use serde_json::Value;

use crate::CONTROLLER_NAME;
use crate::id::{Id, Name};
use crate::parse::Class;
use crate::parse::gateway::Gateway;
use crate::parse::route::Route;
use crate::status::{items, stored_status};

/// A stored condition that reports a problem.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The reason of the condition.
    pub reason: String,
    /// Its message, after the name of its listener if it has one.
    pub message: String,
}

/// Returns the problems in the status of a class, Gateway or route. Conditions that repeat another one are omitted.
pub fn findings(object: &Object) -> Vec<Finding> {
    let status = stored_status(object);
    let listeners = items(&status["listeners"]);
    let listeners = listeners.map(|it| (it, format!("listener {}: ", text(&it["name"]))));
    let parents = items(&status["parents"]).filter(|it| it["controllerName"] == CONTROLLER_NAME);
    let others = [&status].into_iter().chain(parents).map(|it| (it, String::new()));
    let (mut findings, mut seen) = (Vec::new(), Vec::new());
    for (holder, prefix) in others.chain(listeners) {
        for condition in items(&holder["conditions"]).filter(|it| is_problem(it)) {
            let (reason, message) = (text(&condition["reason"]), text(&condition["message"]));
            if !matches!(reason, "ListenersNotValid" | "ListenersNotResolved") && !seen.contains(&message) {
                findings.push(Finding {
                    reason: reason.to_owned(),
                    message: format!("{prefix}{message}"),
                });
            }
            seen.push(message);
        }
    }
    findings
}

fn is_problem(condition: &Value) -> bool {
    match text(&condition["type"]) {
        "Accepted" | "Programmed" | "ResolvedRefs" => condition["status"] == "False",
        "PartiallyInvalid" => condition["status"] == "True",
        _ => false,
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Whether a GatewayClass belongs to the built-in controller.
pub fn is_built_in_class(class: &Object) -> bool {
    Class::parse(class).is_some()
}

/// Returns the name of a Gateway's class.
pub fn class_name(gateway: &Object) -> String {
    Gateway::parse(gateway).class
}

/// Returns the Secrets in a Gateway's own namespace, each with the hostname of its listener.
pub fn local_certificates(gateway: &Object) -> Vec<(String, String)> {
    let namespace = &object::meta(gateway).namespace;
    let mut found = Vec::new();
    for listener in Gateway::parse(gateway).listeners {
        let references = listener.certificates.into_iter();
        let local = references.filter(|it| it.is("", "Secret") && it.name.namespace == *namespace);
        found.extend(local.map(|it| (it.name.name, listener.hostname.clone())));
    }
    found
}

/// The objects that a route refers to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RouteReferences {
    /// The parents that are Gateways.
    pub gateways: Vec<Id>,
    /// The Services and ports of the backends.
    pub backends: Vec<(Name, u32)>,
}

impl RouteReferences {
    /// Reads the references of a route, without duplicates.
    pub fn from_route(id: &Id, route: &Object) -> Self {
        let route = Route::parse(id.resource, route);
        let mut gateways: Vec<_> = route.parents.iter().map(|it| Id::gateway(&it.gateway)).collect();
        let mut backends: Vec<_> = route.backends().collect();
        gateways.sort();
        gateways.dedup();
        backends.sort();
        backends.dedup();
        Self { gateways, backends }
    }
}
