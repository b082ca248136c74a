//! The hosts that a route claims with its own write. A Gateway accepts the route in a later command, and until then another namespace
//! must not get these hosts. Raft's apply uses the results, so this file does not call the parser of the `gateway` crate.

use gateway::{GROUP, Id, Resource};
use model::selector::Labels;
use model::{crd, object};
use proto::v1::{LabelSelector, LabelSelectorRequirement, Object};

use super::pattern::Pattern;
use super::uses::{ITEMS_MAX, Source, named_hosts};
use crate::store::State;

/// Returns the unused hosts of a route for which a parent's listener allows the route's namespace. A route that precedes all of its
/// Gateways gets the hosts that an Ingress could get.
pub(super) fn reserved_hosts(state: &State, route: &Object) -> Vec<Pattern> {
    let (namespace, parents) = (object::meta(route).namespace.as_str(), named_gateways(route));
    if parents.is_empty() {
        return Vec::new();
    }
    let gateways = Vec::from_iter(parents.iter().filter_map(|id| state.gateway_api_object(id)));
    let listeners = Vec::from_iter(
        gateways
            .iter()
            .flat_map(|gateway| open_listeners(state, gateway, namespace)),
    );
    let is_free = |host: &Pattern| !state.hosts.is_foreign(host, namespace);
    let is_reserved = |host: &Pattern| match gateways.is_empty() {
        true => state.hosts.overlapping(host).iter().all(is_free),
        false => is_free(host) && listeners.iter().any(|it| it.is_hostless() || it.reaches(host)),
    };
    named_hosts(route).into_iter().filter(is_reserved).collect()
}

/// Returns the Gateways in the `parentRefs` of a route, and none for another object.
pub(super) fn named_gateways(route: &Object) -> Vec<Id> {
    if Source::from_object(route) != Some(Source::Route) {
        return Vec::new();
    }
    let body = crd::body(route).unwrap_or_default();
    let parents = body["spec"]["parentRefs"]
        .as_array()
        .into_iter()
        .flatten()
        .take(ITEMS_MAX);
    let gateways = parents.filter_map(|parent| {
        let is_gateway = parent["group"].as_str().is_none_or(|group| group == GROUP)
            && parent["kind"].as_str().is_none_or(|kind| kind == "Gateway");
        let namespace = parent["namespace"]
            .as_str()
            .unwrap_or(&object::meta(route).namespace);
        let name = parent["name"].as_str().filter(|_| is_gateway)?;
        Some(Id::new(Resource::Gateway, namespace, name))
    });
    gateways.collect()
}

/// Returns the hostnames of the listeners whose `allowedRoutes` include a namespace.
fn open_listeners(state: &State, gateway: &Object, namespace: &str) -> Vec<Pattern> {
    let meta = state.namespace(namespace).and_then(|it| it.metadata.as_ref());
    let body = crd::body(gateway).unwrap_or_default();
    let listeners = body["spec"]["listeners"]
        .as_array()
        .into_iter()
        .flatten()
        .take(ITEMS_MAX);
    let open = listeners.filter_map(|listener| {
        let allowed = &listener["allowedRoutes"]["namespaces"];
        let is_open = match allowed["from"].as_str() {
            Some("All") => true,
            Some("Selector") if allowed["selector"].is_object() => {
                let mut selector = LabelSelector::default();
                for (key, value) in allowed["selector"]["matchLabels"]
                    .as_object()
                    .into_iter()
                    .flatten()
                {
                    selector
                        .match_labels
                        .insert(key.clone(), value.as_str()?.to_owned());
                }
                for item in allowed["selector"]["matchExpressions"]
                    .as_array()
                    .into_iter()
                    .flatten()
                {
                    let values = item["values"].as_array().into_iter().flatten();
                    selector.match_expressions.push(LabelSelectorRequirement {
                        key: item["key"].as_str()?.to_owned(),
                        operator: item["operator"].as_str()?.to_owned(),
                        values: values.filter_map(|it| it.as_str().map(str::to_owned)).collect(),
                    });
                }
                Labels::from_selector(&selector).ok()?.matches(&meta?.labels)
            }
            _ => object::meta(gateway).namespace == namespace,
        };
        Pattern::from_gateway_api(listener["hostname"].as_str().unwrap_or_default()).filter(|_| is_open)
    });
    open.collect()
}
