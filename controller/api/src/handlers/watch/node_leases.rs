//! The watch events of the generated Leases in `kube-node-lease`. They follow from the changes of Nodes and from a timer, so a watch needs
//! no memory for each node.

use std::sync::Arc;
use std::time::Duration;

use host::clock;
use model::{Kind, object};
use proto::state::v1::Key;
use proto::v1::Node;
use state::kinds::nodes::is_lost;
use state::node_view::node_leases::{self, LeaseGenerator, NAMESPACE, RENEWAL_INTERVAL_MS};
use state::{Change, ChangeType, State};
use tokio::time::Instant;

use super::STEP_ITEMS;
use crate::filter::Filter;
use crate::guard::watch_body::{EventContent, QueuedEvent};

/// Maximum number of renewals in one step. Their events have about the size at which other steps end.
const STEP_RENEWALS: usize = 32;

pub(super) struct NodeLeaseWatch {
    member: raft::Node,
    next_renewal: Instant,
    /// The last Node of an unfinished round of renewals.
    after: Option<Key>,
}

impl NodeLeaseWatch {
    /// Returns `None` if the filter cannot select the Lease of a node.
    pub(super) fn new(member: &raft::Node, filter: &Filter) -> Option<Self> {
        node_leases::is_in_scope(filter.scope()).then(|| Self {
            member: member.clone(),
            next_renewal: next_round(),
            after: None,
        })
    }

    /// Returns the time at which [`Self::renew`] is due.
    pub(super) fn next_renewal(&self) -> Instant {
        self.next_renewal
    }

    /// Returns the event for a Node that was added or deleted, or for a generated Lease that replaces a deleted one.
    pub(super) fn event(&self, change: &Change, filter: &Filter) -> Option<EventContent> {
        let (happened, lease) = match (change.kind()?, change.change_type) {
            (Kind::Node, ChangeType::Added | ChangeType::Deleted) => {
                let state = self.member.local_state();
                (
                    change.change_type,
                    generator(&state).generate(object::of(change.object())?)?,
                )
            }
            (Kind::Lease, ChangeType::Deleted) => {
                let (state, meta) = (self.member.local_state(), object::meta(change.object()));
                let node = state.node(&meta.name).filter(|_| meta.namespace == NAMESPACE)?;
                (ChangeType::Added, generator(&state).generate(node)?)
            }
            _ => return None,
        };
        filter
            .matches(&lease)
            .then(|| EventContent::Generated(happened, Arc::new(lease), change.revision))
    }

    /// Returns the next renewals for a watch that has reached `revision`.
    pub(super) fn renew(&mut self, filter: &Filter, revision: u64) -> Vec<QueuedEvent> {
        let (state, after) = (self.member.local_state(), self.after.take());
        let mut events = Vec::new();
        // A member that has no leader, or lags behind its client, does not know which nodes are alive.
        if self.member.leadership().borrow().leader.is_some() && state.revision() >= revision {
            (events, self.after) = renewals(generator(&state), filter, after.as_ref(), revision);
        }
        if self.after.is_none() {
            self.next_renewal = next_round();
        }
        events
    }
}

/// Passes the next initial events to `queue`, which returns whether it is full. Returns the last key if more Leases may follow.
pub(super) fn queue_initial(
    state: &State,
    filter: &Filter,
    after: Option<&Key>,
    mut queue: impl FnMut(EventContent) -> bool,
) -> Option<Key> {
    (1..)
        .zip(generator(state).select(filter.scope(), after))
        .find_map(|(count, lease)| {
            let key = object::key(&lease);
            let is_full = filter.matches(&lease) && queue(EventContent::ListedEvent(Arc::new(lease)));
            (is_full || count == STEP_ITEMS).then_some(key)
        })
}

/// Returns the renewals of the nodes that follow `after`, and the last of these nodes.
fn renewals(
    leases: LeaseGenerator,
    filter: &Filter,
    after: Option<&Key>,
    revision: u64,
) -> (Vec<QueuedEvent>, Option<Key>) {
    let (mut events, mut last) = (Vec::new(), None);
    let nodes = leases
        .state
        .select(node_leases::node_scope(filter.scope()), after);
    for stored in nodes.take(STEP_RENEWALS) {
        last = Some(stored.key());
        let node = stored.object();
        // The watch may not have reported the creation of a newer Node yet.
        let is_reported = object::meta(&node)
            .resource_version
            .parse()
            .is_ok_and(|version: u64| version <= revision);
        let alive = object::of::<Node>(&node).filter(|node| is_reported && !is_lost(node));
        if let Some(lease) = alive
            .and_then(|node| leases.generate(node))
            .filter(|lease| filter.matches(lease))
        {
            let content = EventContent::Generated(ChangeType::Modified, Arc::new(lease), revision);
            events.push(QueuedEvent::new(revision, content));
        }
    }
    (events, last)
}

fn generator(state: &State) -> LeaseGenerator<'_> {
    let now_ms = clock::now_ms();
    LeaseGenerator { state, now_ms }
}

fn next_round() -> Instant {
    let remaining = RENEWAL_INTERVAL_MS - clock::now_ms() % RENEWAL_INTERVAL_MS;
    Instant::now() + Duration::from_millis(remaining.unsigned_abs())
}

#[cfg(test)]
mod tests {
    use proto::Timestamp;
    use proto::v1::{Condition, Lease};
    use state::kinds::nodes::NODE_STATUS_UNKNOWN;
    use testkit_state::{TestState, join, node};

    use super::*;

    #[test]
    fn round_renews_each_node_once_in_bounded_steps() {
        let mut cluster = TestState::new(0);
        for number in 0..=STEP_RENEWALS {
            cluster.execute(join(node(&format!("n{number}"), &format!("uid-{number}"))));
        }
        let (state, filter) = (cluster.into_state(), Filter::parse("Lease", "", "", "").unwrap());
        let mut after = None;
        for expected in [STEP_RENEWALS, 1, 0] {
            let (events, last) = renewals(generator(&state), &filter, after.as_ref(), state.revision());
            assert_eq!(events.len(), expected);
            after = last;
        }
        assert_eq!(after, None);
        assert!(renewals(generator(&state), &filter, None, 0).0.is_empty());
    }

    #[test]
    fn lease_is_renewed_until_its_node_is_lost() {
        let (state, mut node) = (&State::new(), node("n1", "uid"));
        let renew_times = |node: &Node| {
            [29_000, 31_000].map(|now_ms| {
                let lease = LeaseGenerator { state, now_ms }
                    .generate(node)
                    .and_then(object::into::<Lease>);
                lease.unwrap().spec.unwrap().renew_time.unwrap().seconds
            })
        };
        assert_eq!(renew_times(&node), [20, 30]);
        node.status.get_or_insert_default().conditions.push(Condition {
            r#type: "Ready".to_owned(),
            reason: NODE_STATUS_UNKNOWN.to_owned(),
            last_transition_time: Some(Timestamp {
                seconds: 25,
                nanos: 0,
            }),
            ..Condition::default()
        });
        assert_eq!(renew_times(&node), [20, 20]);
    }
}
