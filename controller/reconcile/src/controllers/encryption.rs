//! Enables and disables encryption of pod traffic on all nodes.
//!
//! | phase | nodes | advances when enabling | goes back when disabling |
//! |---|---|---|---|
//! | Plain | send as their agents are configured | once every node has WireGuard; straight to the last phase if there are no pods | |
//! | Prepared | generate and exchange keys | once every node has keys | once all nodes have this phase |
//! | Switching | send encrypted and accept both | once all nodes have this phase | once all nodes have this phase |
//! | Enforced | accept only encrypted traffic | | |
//!
//! Encryption is never disabled automatically. A later node without WireGuard gets no pods. Losing the annotation, for example to a
//! manifest that replaces the namespace, changes nothing either: only the value `none` disables it.
//!
//! A new cluster starts with the condition from [`initial_status_operation`], and encrypts if its first node can.

use model::annotations::encryption::{self, NAMESPACE, is_requested};
use model::object;
use proto::Feature;
use proto::state::v1::operation::Operation as Op;
use proto::v1::{Condition, Namespace, NamespaceStatus, Node, ObjectMeta};
use state::fields::conditions;
use state::key::ObjectKey;
use state::kinds::encryption::{
    ENCRYPTED, EncryptionStatus, KEYS, KEYS_PER_NODE, Phase, can_encrypt, key_reason, reported_info,
};
use state::record::{ROUTING_WAIT_MS_MAX, millis, timestamp};

use super::{ReconcileContext, ReconcileResult, set_status};

/// The interval of key rotation, in milliseconds: a week.
const KEY_ROTATION_MS: i64 = 7 * 24 * 3600 * 1000;
/// The shortest time between two rotations. Nodes must replace their retired keys, and their peers must receive the new ones.
const ROTATION_PAUSE_MS: i64 = 3 * ROUTING_WAIT_MS_MAX;
/// Most nodes that a message names.
const NAMED_MAX: usize = 5;

/// A summary of the nodes whose agents have reported.
#[derive(Debug, Default)]
struct NodeSummary<'a> {
    count: usize,
    unable: Vec<&'a str>,
    /// Nodes that support WireGuard but lack some keys.
    without_keys: Vec<&'a str>,
    have_pods: bool,
}

impl<'a> NodeSummary<'a> {
    fn collect(view: &ReconcileContext<'a>) -> Self {
        let mut nodes = Self::default();
        for node in view.state.nodes() {
            let (Some(info), Some(meta)) = (reported_info(node), &node.metadata) else {
                continue;
            };
            nodes.count += 1;
            nodes.have_pods |= view.state.pod_records_on(&meta.name).next().is_some();
            if !can_encrypt(node) {
                nodes.unable.push(&meta.name);
            } else if !has_keys(info.wireguard_keys.len()) {
                nodes.without_keys.push(&meta.name);
            }
        }
        nodes
    }
}

fn has_keys(count: usize) -> bool {
    u32::try_from(count) == Ok(KEYS_PER_NODE)
}

/// The next transition.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Transition {
    /// Nothing to do until something changes.
    Stay,
    /// Blocked, for this reason.
    Blocked(String),
    /// Enter this phase once all nodes have the current one.
    Enter(Phase),
}

fn next_transition(phase: Phase, is_requested: bool, nodes: &NodeSummary) -> Transition {
    match (phase, is_requested) {
        (Phase::Plain, false) | (Phase::Enforced, true) => Transition::Stay,
        (Phase::Plain, true) if nodes.count == 0 => Transition::Stay,
        (Phase::Plain | Phase::Prepared, true) if !nodes.unable.is_empty() => {
            Transition::Blocked(format!("no WireGuard on {}", format_names(&nodes.unable)))
        }
        // No pod has sent traffic yet, so none ever has to be unencrypted.
        (Phase::Plain, true) if !nodes.have_pods => Transition::Enter(Phase::Enforced),
        (Phase::Plain, true) => Transition::Enter(Phase::Prepared),
        (Phase::Prepared, true) if !nodes.without_keys.is_empty() => {
            Transition::Blocked(format!("no keys yet of {}", format_names(&nodes.without_keys)))
        }
        (Phase::Prepared, true) | (Phase::Enforced, false) => Transition::Enter(Phase::Switching),
        (Phase::Switching, true) => Transition::Enter(Phase::Enforced),
        (Phase::Switching, false) => Transition::Enter(Phase::Prepared),
        (Phase::Prepared, false) => Transition::Enter(Phase::Plain),
    }
}

fn format_names(nodes: &[&str]) -> String {
    let names = nodes[..nodes.len().min(NAMED_MAX)].join(", ");
    match nodes.len().saturating_sub(NAMED_MAX) {
        0 => names,
        more => format!("{names} and {more} more"),
    }
}

/// Returns the operation that makes a new cluster encrypt from its first pod on, if its first node has WireGuard. Apply it before any node
/// joins.
pub fn initial_status_operation(now: i64) -> Op {
    let meta = ObjectMeta {
        name: NAMESPACE.to_owned(),
        ..Default::default()
    };
    let waiting = condition(Phase::Plain, "no node has joined yet".to_owned(), now);
    set_status(object::from(status_update(&meta, vec![waiting])), Vec::new())
}

fn condition(phase: Phase, message: String, now: i64) -> Condition {
    Condition {
        r#type: ENCRYPTED.to_owned(),
        status: if phase == Phase::Enforced { "True" } else { "False" }.to_owned(),
        reason: phase.reason().to_owned(),
        message,
        last_update_time: Some(timestamp(now)),
        ..Condition::default()
    }
}

pub(super) fn reconcile(view: &ReconcileContext, key: &ObjectKey) -> ReconcileResult {
    let mut result = ReconcileResult::default();
    if key.name() != NAMESPACE || !view.state.supports(Feature::Encryption) {
        return result;
    }
    let Some(namespace) = view.state.namespace(NAMESPACE) else {
        return result;
    };
    let meta = namespace.metadata.clone().unwrap_or_default();
    let there = namespace
        .status
        .as_ref()
        .map_or(&[][..], |status| &status.conditions);
    let standing = EncryptionStatus::from_conditions(there);
    let stored = conditions::get(there, ENCRYPTED);
    let is_asked = is_requested(&meta.annotations);
    if stored.is_none() && is_asked != Some(true) {
        return result;
    }
    let nodes = NodeSummary::collect(view);
    let is_asked = is_asked.unwrap_or(standing.phase > Phase::Plain || nodes.unable.is_empty());
    let (phase, message) = match next_transition(standing.phase, is_asked, &nodes) {
        Transition::Stay if standing.phase == Phase::Enforced => {
            rotate_keys(&mut result, view, &meta, there, &nodes);
            return result;
        }
        Transition::Stay if !is_asked => {
            // Encryption is off, so remove the conditions.
            let gone = vec![ENCRYPTED.to_owned(), KEYS.to_owned()];
            result.add_operation(
                set_status(object::from(status_update(&meta, Vec::new())), gone),
                Vec::new(),
            );
            return result;
        }
        Transition::Stay => return result,
        Transition::Blocked(message) => (standing.phase, message),
        Transition::Enter(phase) => {
            let since = stored.map_or(0, |stored| millis(stored.last_update_time.as_ref()));
            let revision = meta.resource_version.parse().unwrap_or(0);
            let until = since.saturating_add(ROUTING_WAIT_MS_MAX);
            // An unresponsive node delays the transition only for a limited time.
            if standing.phase != Phase::Plain && view.settled < revision && (since..until).contains(&view.now)
            {
                result.requeue_at_revision = Some(revision);
                result.requeue(Some(until));
                return result;
            }
            (phase, String::new())
        }
    };
    if stored.is_some_and(|stored| (stored.reason.as_str(), &stored.message) == (phase.reason(), &message)) {
        return result;
    }
    let object = object::from(status_update(&meta, vec![condition(phase, message, view.now)]));
    result.add_operation(set_status(object, Vec::new()), Vec::new());
    result
}

/// Switches nodes to their other key after a week, or on request. Those keys were distributed after the previous rotation.
fn rotate_keys(
    result: &mut ReconcileResult,
    view: &ReconcileContext,
    meta: &ObjectMeta,
    there: &[Condition],
    nodes: &NodeSummary,
) {
    let stored = conditions::get(there, KEYS).or_else(|| conditions::get(there, ENCRYPTED));
    let since = stored.map_or(0, |stored| millis(stored.last_update_time.as_ref()));
    let requested = meta
        .annotations
        .get(encryption::KEYS_ANNOTATION)
        .map_or("", String::as_str);
    let done = conditions::get(there, KEYS).map_or("", |stored| &stored.message);
    let due = since.saturating_add(KEY_ROTATION_MS);
    if requested == done && view.now < due {
        result.requeue(Some(due));
        return;
    }
    let ready = since.saturating_add(ROTATION_PAUSE_MS);
    if conditions::get(there, KEYS).is_some() && (since..ready).contains(&view.now) {
        result.requeue(Some(ready));
        return;
    }
    if !nodes.without_keys.is_empty() {
        return;
    }
    let key = (EncryptionStatus::from_conditions(there).key + 1) % KEYS_PER_NODE;
    let condition = Condition {
        r#type: KEYS.to_owned(),
        status: "True".to_owned(),
        reason: key_reason(key).to_owned(),
        message: requested.to_owned(),
        last_update_time: Some(timestamp(view.now)),
        ..Condition::default()
    };
    let object = object::from(status_update(meta, vec![condition]));
    result.add_operation(set_status(object, Vec::new()), Vec::new());
}

fn status_update(meta: &ObjectMeta, conditions: Vec<Condition>) -> Namespace {
    Namespace {
        metadata: Some(ObjectMeta {
            name: meta.name.clone(),
            uid: meta.uid.clone(),
            ..Default::default()
        }),
        status: Some(NamespaceStatus {
            conditions,
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// Returns the fields of a node that this reconciler depends on.
pub(crate) fn node_encryption_inputs(node: &Node) -> Option<(bool, usize)> {
    reported_info(node).map(|info| (can_encrypt(node), info.wireguard_keys.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes<'a>(unable: &[&'a str], without_keys: &[&'a str]) -> NodeSummary<'a> {
        NodeSummary {
            count: 3,
            unable: unable.to_vec(),
            without_keys: without_keys.to_vec(),
            have_pods: true,
        }
    }

    #[test]
    fn phases_change_one_at_a_time_in_both_directions() {
        let able = nodes(&[], &[]);
        for steps in Phase::ALL.windows(2) {
            assert_eq!(
                next_transition(steps[0], true, &able),
                Transition::Enter(steps[1])
            );
            assert_eq!(
                next_transition(steps[1], false, &able),
                Transition::Enter(steps[0])
            );
        }
        assert_eq!(next_transition(Phase::Enforced, true, &able), Transition::Stay);
        assert_eq!(next_transition(Phase::Plain, false, &able), Transition::Stay);
    }

    #[test]
    fn cluster_without_pods_skips_to_enforced() {
        let empty = NodeSummary {
            have_pods: false,
            ..nodes(&[], &["n1"])
        };
        assert_eq!(
            next_transition(Phase::Plain, true, &empty),
            Transition::Enter(Phase::Enforced)
        );
        assert_eq!(
            next_transition(Phase::Plain, true, &NodeSummary::default()),
            Transition::Stay
        );
    }

    #[test]
    fn node_without_wireguard_blocks_but_never_disables() {
        let one = nodes(&["n2"], &[]);
        for phase in [Phase::Plain, Phase::Prepared] {
            assert_eq!(
                next_transition(phase, true, &one),
                Transition::Blocked("no WireGuard on n2".to_owned())
            );
        }
        assert_eq!(next_transition(Phase::Enforced, true, &one), Transition::Stay);
        let lacking = Transition::Blocked("no keys yet of n1".to_owned());
        assert_eq!(
            next_transition(Phase::Prepared, true, &nodes(&[], &["n1"])),
            lacking
        );
        let many = ["n1", "n2", "n3", "n4", "n5", "n6", "n7"];
        assert_eq!(format_names(&many), "n1, n2, n3, n4, n5 and 2 more");
    }
}
