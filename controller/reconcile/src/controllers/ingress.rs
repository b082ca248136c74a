//! Updates the status of Ingresses: whether the built-in controller serves them, and its pool addresses or those of the nodes.

use model::kinds::ingress::{NODE_LABEL, NODE_UNAVAILABLE_CONDITION, SERVED};
use model::object;
use proto::Feature;
use proto::v1::{
    Condition, Ingress, IngressStatus, LoadBalancerIngress, LoadBalancerStatus, Node, ObjectMeta,
};
use state::State;
use state::fields::conditions;
use state::key::ObjectKey;
use state::kinds::nodes::load_balancer_address;
use state::schema_level::agent_supports;

use super::service::ADDRESSES_MAX;
use super::{ReconcileContext, ReconcileResult, expect_version, set_status};

pub(super) fn reconcile(view: &ReconcileContext, key: &ObjectKey) -> ReconcileResult {
    let mut result = ReconcileResult::default();
    let Some(ingress) = view
        .state
        .records()
        .get(key)
        .and_then(|record| record.typed::<Ingress>())
    else {
        return result;
    };
    let served = view.state.check_ingress_served(ingress);
    let addresses = ingress_addresses(view.state)
        .into_iter()
        .map(|ip| LoadBalancerIngress {
            ip,
            ..LoadBalancerIngress::default()
        });
    let none = IngressStatus::default();
    let there = ingress.status.as_ref().unwrap_or(&none);
    let stored = there
        .load_balancer
        .as_ref()
        .map_or(&[][..], |stored| &stored.ingress);
    let wanted: Vec<LoadBalancerIngress> = match served {
        Ok(()) => addresses.collect(),
        Err(_) if conditions::is_true(&there.conditions, SERVED) => Vec::new(),
        Err(_) if view.state.has_built_in_class(ingress) => Vec::new(),
        // Keep the addresses that another ingress controller has written.
        Err(_) => stored.to_vec(),
    };
    let condition = Condition {
        r#type: SERVED.to_owned(),
        status: if served.is_ok() { "True" } else { "False" }.to_owned(),
        reason: if served.is_ok() { "ByNodes" } else { "ByNobody" }.to_owned(),
        message: served.err().map(String::from).unwrap_or_default(),
        ..Condition::default()
    };
    let is_current = conditions::get(&there.conditions, SERVED)
        .is_some_and(|stored| stored.status == condition.status && stored.message == condition.message);
    if is_current && stored == wanted {
        return result;
    }
    let meta = ingress.metadata.clone().unwrap_or_default();
    let update = Ingress {
        metadata: Some(ObjectMeta {
            name: meta.name,
            namespace: meta.namespace,
            uid: meta.uid,
            ..ObjectMeta::default()
        }),
        status: Some(IngressStatus {
            load_balancer: Some(LoadBalancerStatus { ingress: wanted }),
            conditions: vec![condition],
        }),
        ..Ingress::default()
    };
    // Another ingress controller may write the status concurrently.
    let seen = vec![expect_version(key, &meta.resource_version)];
    result.add_step(
        seen,
        vec![set_status(object::from(update), Vec::new())],
        Vec::new(),
    );
    result
}

/// Returns the addresses at which clients reach the built-in ingress controller: its pool addresses, or else those of the nodes.
pub(super) fn ingress_addresses(state: &State) -> Vec<String> {
    let pooled = state.ingress_pool_addresses();
    if !pooled.is_empty() {
        return pooled
            .iter()
            .take(ADDRESSES_MAX)
            .map(ToString::to_string)
            .collect();
    }
    let nodes = state.nodes().filter_map(ingress_address);
    nodes.take(ADDRESSES_MAX).map(str::to_owned).collect()
}

/// Returns the address at which a node serves Ingresses; `None` if it is excluded, has a problem or its agent is too old.
pub(crate) fn ingress_address(node: &Node) -> Option<&str> {
    let labels = &node.metadata.as_ref()?.labels;
    let is_out = labels.get(NODE_LABEL).is_some_and(|value| value == "false");
    let has_trouble = conditions::is_true(&node.status.as_ref()?.conditions, NODE_UNAVAILABLE_CONDITION);
    match is_out || has_trouble || !agent_supports(node, Feature::Ingresses) {
        true => None,
        false => load_balancer_address(node),
    }
}
