//! Chooses the node that announces a Service's pool address, and derives the condition `Announced`.
//!
//! An address stays on its node while that node is eligible, has a link and is not cordoned, because every move disturbs clients. If the
//! node is lost and no other node can take over, the assignment stays too: the node may only be cut off from the controllers.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};

use model::kinds::address_pool::NO_INTERFACE;
use model::kinds::service::{ANNOUNCED, INGRESS_CLASS};
use model::selector::Labels;
use proto::Feature;
use proto::v1::{AddressAssignment, AnnouncementReport, Announcer, Condition, Node, Service};
use state::State;
use state::fields::conditions;
use state::key::ObjectKey;
use state::kinds::nodes::load_balancer_address;
use state::kinds::services::is_local_balancer;
use state::node_view::endpoints::serving_nodes;
use state::schema_level::agent_supports;

use crate::controllers::ingress_address;

/// The reason of the condition while the node checks that the address is unused.
pub(super) const PROBING: &str = "Probing";

/// Returns the next assignment of a Service that has an address, and the condition that describes it.
pub(super) fn decide(
    state: &State,
    key: &ObjectKey,
    service: &Service,
    stored: &AddressAssignment,
) -> (AddressAssignment, Condition) {
    let mut next = stored.clone();
    let requirements = Requirements::new(state, key, service, &stored.pool);
    let announcer = choose(state, &requirements, stored);
    if announcer != stored.announcer {
        let is_other = |old: &Announcer| announcer.as_ref().is_some_and(|new| new.node != old.node);
        let previous = stored.announcer.clone().filter(is_other);
        let is_reachable = |node: &Node| is_ready(node) && has_link(node, &stored.address);
        next.previous = previous.filter(|old| state.node(&old.node).is_some_and(is_reachable));
        next.announcer = announcer;
        // The revision also exceeds the epochs of the Services that had this address earlier.
        next.epoch = state.revision().max(stored.epoch.saturating_add(1));
    }
    let node = next
        .announcer
        .as_ref()
        .and_then(|announcer| state.node(&announcer.node));
    let Some(node) = node else {
        let condition = not_announced("NoEligibleNode", requirements.describe(&next));
        return (next, condition);
    };
    let mut reports = node.status.iter().flat_map(|status| &status.announcements);
    let report = reports.find(|report| report.address == next.address && report.epoch == next.epoch);
    next.verified |= report.is_some_and(|report| report.reason.is_empty());
    let condition = describe(&next, node, report);
    (next, condition)
}

/// Returns the condition for a Service whose address no node announces.
pub(super) fn not_announced(reason: &str, message: String) -> Condition {
    condition("False", reason, message)
}

/// The properties that an announcing node must have.
struct Requirements {
    /// The pool's `nodeSelector`.
    selector: Option<Labels>,
    /// With `externalTrafficPolicy: Local`: the nodes that have an endpoint.
    serving: Option<BTreeSet<String>>,
    /// The node must run the ingress proxy.
    needs_proxy: bool,
}

impl Requirements {
    fn new(state: &State, key: &ObjectKey, service: &Service, pool: &str) -> Self {
        let pool = state.address_pool(pool).and_then(|pool| pool.spec.as_ref());
        let selector = pool.and_then(|pool| pool.node_selector.as_ref());
        let spec = service.spec.as_ref();
        let local = spec.filter(|_| is_local_balancer(service));
        Self {
            selector: selector.and_then(|selector| Labels::from_selector(selector).ok()),
            serving: local.map(|spec| serving_nodes(state, key, spec)),
            needs_proxy: spec.is_some_and(|spec| spec.load_balancer_class == INGRESS_CLASS),
        }
    }

    /// Returns the node as an announcer, if it is eligible.
    fn admit(&self, node: &Node) -> Option<Announcer> {
        let meta = node.metadata.as_ref()?;
        let address = match self.needs_proxy {
            true => ingress_address(node),
            false => load_balancer_address(node),
        }?;
        let is_eligible = agent_supports(node, Feature::AddressPools)
            && self
                .selector
                .as_ref()
                .is_none_or(|selector| selector.matches(&meta.labels))
            && self
                .serving
                .as_ref()
                .is_none_or(|serving| serving.contains(&meta.name));
        is_eligible.then(|| Announcer {
            node: meta.name.clone(),
            address: address.to_owned(),
        })
    }

    fn describe(&self, assignment: &AddressAssignment) -> String {
        let AddressAssignment { address, pool, .. } = assignment;
        let mut message = format!(
            "no node can announce {address}: a node must be ready, have a current agent, and not be excluded from load balancers"
        );
        if self.selector.is_some() {
            message += &format!("; it must match the nodeSelector of the AddressPool {pool}");
        }
        if self.serving.is_some() {
            message += "; with externalTrafficPolicy: Local it must have a ready endpoint";
        }
        if self.needs_proxy {
            message += "; it must serve Ingresses";
        }
        message
    }
}

fn choose(state: &State, requirements: &Requirements, stored: &AddressAssignment) -> Option<Announcer> {
    let name = stored.announcer.as_ref().map(|announcer| announcer.node.as_str());
    let current = name.and_then(|name| state.node(name));
    if let Some(kept) = current
        .filter(|node| !is_cordoned(node) && has_link(node, &stored.address))
        .and_then(|node| requirements.admit(node))
    {
        return Some(kept);
    }
    let candidates = state
        .nodes()
        .filter_map(|node| Some((node, requirements.admit(node)?)));
    let best = candidates.max_by_key(|(node, candidate)| {
        let is_current = Some(candidate.node.as_str()) == name;
        (
            has_link(node, &stored.address),
            !is_cordoned(node),
            is_current,
            rendezvous_score(&stored.address, &candidate.node),
        )
    });
    let is_lost = current.is_some_and(|node| !is_ready(node));
    let best = best.map(|(_, candidate)| candidate);
    best.or_else(|| stored.announcer.clone().filter(|_| is_lost))
}

/// Whether a node reports no failed interface for an address, in any epoch. An older agent withdraws that report when the address moves, so
/// acting on it would move the address back and forth.
fn has_link(node: &Node, address: &str) -> bool {
    let mut reports = node.status.iter().flat_map(|status| &status.announcements);
    !agent_supports(node, Feature::AddressOutages)
        || !reports.any(|report| report.address == address && report.reason == NO_INTERFACE)
}

/// Spreads the addresses over the nodes without counting them.
fn rendezvous_score(address: &str, node: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    (address, node).hash(&mut hasher);
    hasher.finish()
}

fn describe(assignment: &AddressAssignment, node: &Node, report: Option<&AnnouncementReport>) -> Condition {
    let address = &assignment.address;
    let name = node.metadata.as_ref().map_or("", |meta| &meta.name);
    match report.filter(|report| !report.reason.is_empty()) {
        _ if !is_ready(node) => {
            let message = format!("node {name} is not ready, and no other node can announce {address}");
            condition("Unknown", "NodeNotReady", message)
        }
        Some(problem) => not_announced(&problem.reason, format!("node {name}: {}", problem.message)),
        None if assignment.verified => {
            condition("True", "Announced", format!("node {name} announces {address}"))
        }
        None => not_announced(
            PROBING,
            format!("node {name} is checking that {address} is unused"),
        ),
    }
}

fn condition(status: &str, reason: &str, message: String) -> Condition {
    Condition {
        r#type: ANNOUNCED.to_owned(),
        status: status.to_owned(),
        reason: reason.to_owned(),
        message,
        ..Condition::default()
    }
}

pub(crate) fn is_ready(node: &Node) -> bool {
    let status = node.status.as_ref();
    status.is_some_and(|status| conditions::is_true(&status.conditions, "Ready"))
}

pub(crate) fn is_cordoned(node: &Node) -> bool {
    node.spec.as_ref().is_some_and(|spec| spec.unschedulable)
}
