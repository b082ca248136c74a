//! Enables and disables encryption of pod traffic on all nodes.
//!
//! | phase | nodes | advances when enabling | goes back when disabling |
//! |---|---|---|---|
//! | Plain | send as their agents are configured | once every node has WireGuard; straight to the last phase if there are no pods | |
//! | Prepared | generate and exchange keys | once every node has keys | once all nodes have this phase |
//! | Switching | send encrypted and accept both | once all nodes have this phase | once all nodes have this phase |
//! | Closed | accept only encrypted traffic | | |
//!
//! Encryption is never disabled automatically. A later node without WireGuard gets no pods. Losing the annotation, for example to a
//! manifest that replaces the namespace, changes nothing either: only the value `none` disables it.
//!
//! A new cluster starts with the condition from [`offer`], and encrypts if its first node can.

use model::encryption::{self, NAMESPACE, is_asked};
use model::object;
use proto::state::v1::operation::Operation as Op;
use proto::v1::{Condition, Namespace, NamespaceStatus, Node, ObjectMeta};
use state::conditions;
use state::encryption::{ENCRYPTED, KEYS, KEYS_OF_NODE, Phase, Standing, info, is_able, key_word};
use state::key::ObjectKey;
use state::level::ENCRYPTION;
use state::record::{SETTLED_MS_MAX, millis, timestamp};

use super::{Look, View, set_status};

/// The interval of key rotation, in milliseconds: a week.
const KEYS_MS: i64 = 7 * 24 * 3600 * 1000;
/// The shortest time between two rotations. Nodes must replace their retired keys, and their peers must receive the new ones.
const REPLACED_MS: i64 = 3 * SETTLED_MS_MAX;
/// Most nodes that a message names.
const NAMED_MAX: usize = 5;

/// A summary of the nodes whose agents have reported.
#[derive(Debug, Default)]
struct Nodes<'a> {
    count: usize,
    unable: Vec<&'a str>,
    /// Nodes that support WireGuard but lack some keys.
    without_keys: Vec<&'a str>,
    have_pods: bool,
}

impl<'a> Nodes<'a> {
    fn of(view: &View<'a>) -> Self {
        let mut nodes = Self::default();
        for node in view.state.nodes() {
            let (Some(info), Some(meta)) = (info(node), &node.metadata) else {
                continue;
            };
            nodes.count += 1;
            nodes.have_pods |= view.state.pod_records_on(&meta.name).next().is_some();
            if !is_able(node) {
                nodes.unable.push(&meta.name);
            } else if !has_keys(info.wireguard_keys.len()) {
                nodes.without_keys.push(&meta.name);
            }
        }
        nodes
    }
}

fn has_keys(count: usize) -> bool {
    u32::try_from(count) == Ok(KEYS_OF_NODE)
}

/// The next transition.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Next {
    /// Nothing to do until something changes.
    Stay,
    /// Blocked, for this reason.
    Lack(String),
    /// Enter this phase once all nodes have the current one.
    Go(Phase),
}

fn next(phase: Phase, is_asked: bool, nodes: &Nodes) -> Next {
    match (phase, is_asked) {
        (Phase::Plain, false) | (Phase::Closed, true) => Next::Stay,
        (Phase::Plain, true) if nodes.count == 0 => Next::Stay,
        (Phase::Plain | Phase::Prepared, true) if !nodes.unable.is_empty() => {
            Next::Lack(format!("no WireGuard on {}", named(&nodes.unable)))
        }
        // No pod has sent traffic yet, so none ever has to be unencrypted.
        (Phase::Plain, true) if !nodes.have_pods => Next::Go(Phase::Closed),
        (Phase::Plain, true) => Next::Go(Phase::Prepared),
        (Phase::Prepared, true) if !nodes.without_keys.is_empty() => {
            Next::Lack(format!("no keys yet of {}", named(&nodes.without_keys)))
        }
        (Phase::Prepared, true) | (Phase::Closed, false) => Next::Go(Phase::Switching),
        (Phase::Switching, true) => Next::Go(Phase::Closed),
        (Phase::Switching, false) => Next::Go(Phase::Prepared),
        (Phase::Prepared, false) => Next::Go(Phase::Plain),
    }
}

fn named(nodes: &[&str]) -> String {
    let names = nodes[..nodes.len().min(NAMED_MAX)].join(", ");
    match nodes.len().saturating_sub(NAMED_MAX) {
        0 => names,
        more => format!("{names} and {more} more"),
    }
}

/// Returns the operation that makes a new cluster encrypt from its first pod on, if its first node has WireGuard. Apply it before any node
/// joins.
pub fn offer(now: i64) -> Op {
    let meta = ObjectMeta {
        name: NAMESPACE.to_owned(),
        ..Default::default()
    };
    let waiting = condition(Phase::Plain, "no node has joined yet".to_owned(), now);
    set_status(object::from(told(&meta, vec![waiting])), Vec::new())
}

fn condition(phase: Phase, message: String, now: i64) -> Condition {
    Condition {
        r#type: ENCRYPTED.to_owned(),
        status: if phase == Phase::Closed { "True" } else { "False" }.to_owned(),
        reason: phase.word().to_owned(),
        message,
        last_update_time: Some(timestamp(now)),
        ..Condition::default()
    }
}

pub(super) fn look(view: &View, key: &ObjectKey) -> Look {
    let mut look = Look::default();
    if key.name() != NAMESPACE || view.state.level() < ENCRYPTION {
        return look;
    }
    let Some(namespace) = view.state.namespace(NAMESPACE) else {
        return look;
    };
    let meta = namespace.metadata.clone().unwrap_or_default();
    let there = namespace
        .status
        .as_ref()
        .map_or(&[][..], |status| &status.conditions);
    let standing = Standing::of(there);
    let said = conditions::get(there, ENCRYPTED);
    let is_asked = is_asked(&meta.annotations);
    if said.is_none() && is_asked != Some(true) {
        return look;
    }
    let nodes = Nodes::of(view);
    let is_asked = is_asked.unwrap_or(standing.phase > Phase::Plain || nodes.unable.is_empty());
    let (phase, message) = match next(standing.phase, is_asked, &nodes) {
        Next::Stay if standing.phase == Phase::Closed => {
            renew_keys(&mut look, view, &meta, there, &nodes);
            return look;
        }
        Next::Stay if !is_asked => {
            // Encryption is off, so remove the conditions.
            let gone = vec![ENCRYPTED.to_owned(), KEYS.to_owned()];
            look.alone(
                set_status(object::from(told(&meta, Vec::new())), gone),
                Vec::new(),
            );
            return look;
        }
        Next::Stay => return look,
        Next::Lack(message) => (standing.phase, message),
        Next::Go(phase) => {
            let since = said.map_or(0, |said| millis(said.last_update_time.as_ref()));
            let revision = meta.resource_version.parse().unwrap_or(0);
            let until = since.saturating_add(SETTLED_MS_MAX);
            // An unresponsive node delays the transition only for a limited time.
            if standing.phase != Phase::Plain && view.settled < revision && (since..until).contains(&view.now)
            {
                look.settles = Some(revision);
                look.again(Some(until));
                return look;
            }
            (phase, String::new())
        }
    };
    if said.is_some_and(|said| (said.reason.as_str(), &said.message) == (phase.word(), &message)) {
        return look;
    }
    let object = object::from(told(&meta, vec![condition(phase, message, view.now)]));
    look.alone(set_status(object, Vec::new()), Vec::new());
    look
}

/// Switches nodes to their other key after a week, or on request. Those keys were distributed after the previous rotation.
fn renew_keys(look: &mut Look, view: &View, meta: &ObjectMeta, there: &[Condition], nodes: &Nodes) {
    let said = conditions::get(there, KEYS).or_else(|| conditions::get(there, ENCRYPTED));
    let since = said.map_or(0, |said| millis(said.last_update_time.as_ref()));
    let asked = meta.annotations.get(encryption::KEYS).map_or("", String::as_str);
    let done = conditions::get(there, KEYS).map_or("", |said| &said.message);
    let due = since.saturating_add(KEYS_MS);
    if asked == done && view.now < due {
        look.again(Some(due));
        return;
    }
    let ready = since.saturating_add(REPLACED_MS);
    if conditions::get(there, KEYS).is_some() && (since..ready).contains(&view.now) {
        look.again(Some(ready));
        return;
    }
    if !nodes.without_keys.is_empty() {
        return;
    }
    let key = (Standing::of(there).key + 1) % KEYS_OF_NODE;
    let condition = Condition {
        r#type: KEYS.to_owned(),
        status: "True".to_owned(),
        reason: key_word(key).to_owned(),
        message: asked.to_owned(),
        last_update_time: Some(timestamp(view.now)),
        ..Condition::default()
    };
    let object = object::from(told(meta, vec![condition]));
    look.alone(set_status(object, Vec::new()), Vec::new());
}

fn told(meta: &ObjectMeta, conditions: Vec<Condition>) -> Namespace {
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
pub(crate) fn counts(node: &Node) -> Option<(bool, usize)> {
    info(node).map(|info| (is_able(node), info.wireguard_keys.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes<'a>(unable: &[&'a str], without_keys: &[&'a str]) -> Nodes<'a> {
        Nodes {
            count: 3,
            unable: unable.to_vec(),
            without_keys: without_keys.to_vec(),
            have_pods: true,
        }
    }

    #[test]
    fn it_goes_up_step_by_step_and_back_down_the_same_way() {
        let able = nodes(&[], &[]);
        for steps in Phase::ALL.windows(2) {
            assert_eq!(next(steps[0], true, &able), Next::Go(steps[1]));
            assert_eq!(next(steps[1], false, &able), Next::Go(steps[0]));
        }
        assert_eq!(next(Phase::Closed, true, &able), Next::Stay);
        assert_eq!(next(Phase::Plain, false, &able), Next::Stay);
    }

    #[test]
    fn a_cluster_without_pods_never_sends_anything_in_the_clear() {
        let empty = Nodes {
            have_pods: false,
            ..nodes(&[], &["n1"])
        };
        assert_eq!(next(Phase::Plain, true, &empty), Next::Go(Phase::Closed));
        assert_eq!(next(Phase::Plain, true, &Nodes::default()), Next::Stay);
    }

    #[test]
    fn a_node_without_wireguard_holds_it_up_before_and_never_turns_it_back() {
        let one = nodes(&["n2"], &[]);
        for phase in [Phase::Plain, Phase::Prepared] {
            assert_eq!(
                next(phase, true, &one),
                Next::Lack("no WireGuard on n2".to_owned())
            );
        }
        assert_eq!(next(Phase::Closed, true, &one), Next::Stay);
        let lacking = Next::Lack("no keys yet of n1".to_owned());
        assert_eq!(next(Phase::Prepared, true, &nodes(&[], &["n1"])), lacking);
        let many = ["n1", "n2", "n3", "n4", "n5", "n6", "n7"];
        assert_eq!(named(&many), "n1, n2, n3, n4, n5 and 2 more");
    }
}
