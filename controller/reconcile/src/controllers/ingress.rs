//! Updates the status of Ingresses: whether the built-in controller serves them, and the nodes' addresses.

use model::kinds::ingress::{NODE_LABEL, NODE_TROUBLE, SERVED};
use model::object;
use proto::v1::{
    Condition, Ingress, IngressStatus, LoadBalancerIngress, LoadBalancerStatus, Node, ObjectMeta,
};
use state::conditions;
use state::key::ObjectKey;
use state::level::{INGRESSES, of_node};
use state::nodes::entrance;

use super::service::ADDRESSES_MAX;
use super::{Look, View, set_status, unchanged};

pub(super) fn look(view: &View, key: &ObjectKey) -> Look {
    let mut look = Look::default();
    let Some(ingress) = view
        .state
        .records()
        .get(key)
        .and_then(|record| record.typed::<Ingress>())
    else {
        return look;
    };
    let served = view.state.serves(ingress);
    let nodes = view.state.nodes().filter_map(ingress_entrance);
    let addresses = nodes.map(|address| LoadBalancerIngress {
        ip: address.to_owned(),
        ..LoadBalancerIngress::default()
    });
    let none = IngressStatus::default();
    let there = ingress.status.as_ref().unwrap_or(&none);
    let said = there.load_balancer.as_ref().map_or(&[][..], |said| &said.ingress);
    let wanted: Vec<LoadBalancerIngress> = match served {
        Ok(()) => addresses.take(ADDRESSES_MAX).collect(),
        Err(_) if conditions::holds(&there.conditions, SERVED) => Vec::new(),
        Err(_) if view.state.has_built_in_class(ingress) => Vec::new(),
        // Keep the addresses that another ingress controller has written.
        Err(_) => said.to_vec(),
    };
    let condition = Condition {
        r#type: SERVED.to_owned(),
        status: if served.is_ok() { "True" } else { "False" }.to_owned(),
        reason: if served.is_ok() { "ByNodes" } else { "ByNobody" }.to_owned(),
        message: served.err().unwrap_or_default(),
        ..Condition::default()
    };
    let is_told = conditions::get(&there.conditions, SERVED)
        .is_some_and(|said| said.status == condition.status && said.message == condition.message);
    if is_told && said == wanted {
        return look;
    }
    let meta = ingress.metadata.clone().unwrap_or_default();
    let told = Ingress {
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
    let seen = vec![unchanged(key, &meta.resource_version)];
    look.step(seen, vec![set_status(object::from(told), Vec::new())], Vec::new());
    look
}

/// Returns the address at which a node serves Ingresses; `None` if it is excluded, has a problem or its agent is too old.
pub(crate) fn ingress_entrance(node: &Node) -> Option<&str> {
    let labels = &node.metadata.as_ref()?.labels;
    let is_out = labels.get(NODE_LABEL).is_some_and(|value| value == "false");
    let has_trouble = conditions::holds(&node.status.as_ref()?.conditions, NODE_TROUBLE);
    match is_out || has_trouble || of_node(node) < INGRESSES {
        true => None,
        false => entrance(node),
    }
}
