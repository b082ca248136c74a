//! Records the outcomes of client calls and the changes that members apply, in order.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use identity::MemberId;
use model::kinds::api_service::AUTHENTICATION_CONFIG_MAP;
use model::object;
use model::pod_spec::token_volume::ROOT_CA_CONFIG_MAP;
use proto::v1::object::Object as Any;
use proto::v1::{ConfigMap, Node as NodeObject, Object};
use raft::{Node, StateChange};
use tokio::sync::broadcast::error::RecvError;
use tokio::time::Instant;

use super::network::{Host, Network};

/// The longest delay between the leader's decision that a node is lost and its application, while the cluster has a quorum. Heartbeats
/// granted in between came too late to affect the decision.
const DECISION_DELAY_MAX: Duration = Duration::from_secs(4);
/// How long other commands may precede that decision, both before the loss of a quorum and after its return.
const QUEUE_DELAY_MAX: Duration = Duration::from_secs(1);

/// One change of one object, which must be identical on every member.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Change {
    pub(super) kind: String,
    pub(super) object: Object,
    /// Whether it is the last change of its transaction.
    pub(super) last: bool,
}

/// The outcome of a client's call.
#[derive(Clone, Debug)]
pub(super) enum CallOutcome {
    /// These values were written, the last of them at this revision.
    Wrote {
        values: Vec<(String, String)>,
        revision: u64,
    },
    /// The ConfigMap was deleted at or before this revision.
    Deleted { name: String, revision: u64 },
    /// Another kind of object was changed, and had this revision afterwards.
    Changed { revision: u64 },
    /// The write was rejected and must never be applied.
    Refused { values: Vec<(String, String)> },
    /// The version and value that a read of one ConfigMap returned.
    Read {
        name: String,
        found: Option<(u64, String)>,
    },
    /// All ConfigMaps, at a revision.
    Listed {
        revision: u64,
        found: BTreeMap<String, String>,
        /// `None` for a linearizable list. For a stale list, the member and its incarnation.
        stale: Option<(Host, u64)>,
    },
}

/// A completed call, with the logical times of its start and end.
#[derive(Clone, Debug)]
pub(super) struct Call {
    pub(super) client: Host,
    pub(super) began: u64,
    pub(super) ended: u64,
    pub(super) outcome: CallOutcome,
}

/// The events that one watch received between two revisions.
#[derive(Clone, Debug, Default)]
pub(super) struct WatchRecord {
    /// The revision of the initial list.
    pub(super) from: u64,
    pub(super) events: Vec<(u64, String, Object)>,
    /// The watch has received all events up to this revision.
    pub(super) upto: u64,
}

#[derive(Default)]
struct Inner {
    moments: u64,
    changes: BTreeMap<u64, Change>,
    calls: Vec<Call>,
    watches: Vec<WatchRecord>,
    tried: BTreeMap<(String, String), u64>,
    /// The node that each pod was sent to, by pod uid.
    runs: BTreeMap<String, String>,
    /// The leader of each term.
    leaders: BTreeMap<u64, MemberId>,
    /// For each node, the expiry and the reply time of each granted lease.
    granted: BTreeMap<String, Vec<(Instant, Instant)>>,
    /// The times of all commits and grants, each of which needs a quorum.
    quorum_times: BTreeSet<Instant>,
    /// Nodes that are marked lost, and since when.
    lost: BTreeMap<String, Instant>,
    violations: Vec<String>,
}

impl Inner {
    /// Whether a grant was certainly earlier than a decision that is applied now. Without a quorum, a decision can wait for any time.
    fn precedes_decision(&self, grant: Instant, now: Instant) -> bool {
        let next_quorum = self.quorum_times.range(grant + QUEUE_DELAY_MAX..).next();
        grant + DECISION_DELAY_MAX < now && next_quorum.is_some_and(|time| *time + QUEUE_DELAY_MAX < now)
    }

    /// Checks that a node is not marked lost within a lease of a heartbeat that any leader granted.
    fn node_changed(&mut self, node: &NodeObject) {
        let name = node.metadata.clone().unwrap_or_default().name;
        let mut conditions = node.status.iter().flat_map(|status| &status.conditions);
        let lost = conditions.any(|it| it.r#type == "Ready" && it.status == "Unknown");
        if !lost {
            self.lost.remove(&name);
        } else if !self.lost.contains_key(&name) {
            let now = Instant::now();
            self.lost.insert(name.clone(), now);
            let granted = self.granted.get(&name).into_iter().flatten();
            let late = granted.filter(|(expiry, told)| *expiry > now && self.precedes_decision(*told, now));
            if let Some((expiry, _)) = late.max() {
                let left = *expiry - now;
                self.violations.push(format!(
                    "node {name} is marked lost, and its lease is valid for another {left:?}"
                ));
            }
        }
    }
}

/// The history of one simulation. Clones share state.
#[derive(Clone, Default)]
pub(super) struct History {
    inner: Arc<Mutex<Inner>>,
}

/// A copy of the history for the final checks.
pub(super) struct HistorySnapshot {
    pub(super) changes: BTreeMap<u64, Change>,
    pub(super) calls: Vec<Call>,
    pub(super) watches: Vec<WatchRecord>,
    /// Every attempted write.
    pub(super) tried: BTreeMap<(String, String), u64>,
}

impl History {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().expect("no holder panics")
    }

    /// Returns the next logical time.
    pub(super) fn tick(&self) -> u64 {
        let mut inner = self.lock();
        inner.moments += 1;
        inner.moments
    }

    /// Records the start of a write.
    pub(super) fn record_attempt(&self, values: &[(String, String)]) {
        let mut inner = self.lock();
        let now = inner.moments;
        for value in values {
            inner.tried.insert(value.clone(), now);
        }
    }

    pub(super) fn record_call(&self, client: Host, began: u64, told: CallOutcome) {
        let ended = self.tick();
        self.lock().calls.push(Call {
            client,
            began,
            ended,
            outcome: told,
        });
    }

    pub(super) fn record_watch(&self, watched: WatchRecord) {
        self.lock().watches.push(watched);
    }

    /// Records an invariant violation.
    pub(super) fn record_violation(&self, what: String) {
        self.lock().violations.push(what);
    }

    /// Records that an agent received a pod, and checks that no other agent ever did.
    pub(super) fn record_assignment(&self, uid: &str, node: &str) {
        let mut inner = self.lock();
        let before = inner.runs.insert(uid.to_owned(), node.to_owned());
        if let Some(before) = before.filter(|before| before != node) {
            let what = format!("{node} receives pod {uid}, which {before} also received");
            inner.violations.push(what);
        }
    }

    /// Records the grant of a heartbeat that was sent at `sent`. A lost node must be marked ready before a grant. Otherwise it could start
    /// an at-most-once pod while a decision to replace that pod can still take effect.
    pub(super) fn record_grant(&self, node: &str, sent: Instant, lease: Duration) {
        let told = Instant::now();
        let mut inner = self.lock();
        inner.quorum_times.insert(told);
        if inner.lost.get(node).is_some_and(|since| *since < sent) {
            let what = format!("node {node} is granted a lease while it is marked lost");
            inner.violations.push(what);
        }
        inner
            .granted
            .entry(node.to_owned())
            .or_default()
            .push((sent + lease, told));
    }

    /// Returns the nodes that hold a lease now.
    pub(super) fn nodes_with_lease(&self) -> Vec<String> {
        let (inner, now) = (self.lock(), Instant::now());
        let live = inner
            .granted
            .iter()
            .filter(|(_, grants)| grants.iter().any(|(expiry, _)| *expiry > now));
        live.map(|(node, _)| node.clone()).collect()
    }

    /// Records a leader, and checks that its term has no other.
    fn record_leader(&self, id: MemberId, term: u64) {
        let mut inner = self.lock();
        let first = *inner.leaders.entry(term).or_insert(id);
        if first != id {
            let what = format!("members {first} and {id} both lead in term {term}");
            inner.violations.push(what);
        }
    }

    /// Returns the number of terms that had a leader.
    pub(super) fn terms(&self) -> usize {
        self.lock().leaders.len()
    }

    pub(super) fn violations(&self) -> Vec<String> {
        self.lock().violations.clone()
    }

    /// Returns the last revision at which a matching object changed, or 0.
    pub(super) fn last_revision_of(&self, such: impl Fn(&Object) -> bool) -> u64 {
        let inner = self.lock();
        let mut changes = inner.changes.iter().rev();
        changes
            .find(|(_, change)| such(&change.object))
            .map_or(0, |(revision, _)| *revision)
    }

    pub(super) fn snapshot(&self) -> HistorySnapshot {
        let inner = self.lock();
        HistorySnapshot {
            changes: inner.changes.clone(),
            calls: inner.calls.clone(),
            watches: inner.watches.clone(),
            tried: inner.tried.clone(),
        }
    }

    /// Records the leadership and the applied changes of one incarnation of a member.
    pub(super) fn observe_member(&self, network: &Network, id: MemberId, life: u64, node: &Node) {
        let (history, mut leadership) = (self.clone(), node.leadership());
        drop(network.spawn(0, async move {
            while let Ok(now) = leadership.wait_for(|now| now.is_me).await.map(|now| *now) {
                history.record_leader(id, now.term);
                if leadership.changed().await.is_err() {
                    return;
                }
            }
        }));
        let (history, log) = (self.clone(), network.clone());
        let mut changes = node.changes();
        let mut head = node.local_state().revision();
        drop(network.spawn(0, async move {
            loop {
                match changes.recv().await {
                    Ok(StateChange::Transactions(sets)) => {
                        for set in sets.iter() {
                            let last = set.last().map_or(0, |change| change.revision);
                            for change in set.iter() {
                                if change.revision <= head && change.revision != 0 {
                                    let what = format!(
                                        "member {id} goes from revision {head} to {}",
                                        change.revision
                                    );
                                    history.record_violation(what);
                                }
                                head = change.revision;
                                let applied = Change {
                                    kind: change.change_type.as_str().to_owned(),
                                    object: change.object().clone(),
                                    last: change.revision == last,
                                };
                                history.record_change(id, change.revision, applied);
                            }
                            log.log(format_args!("{id}.{life} applied {last}"));
                        }
                    }
                    Ok(StateChange::Replaced) => head = 0,
                    Err(RecvError::Lagged(_)) => {
                        history.record_violation(format!("the history missed changes of member {id}"));
                    }
                    Err(RecvError::Closed) => return,
                }
            }
        }));
    }

    fn record_change(&self, id: MemberId, revision: u64, change: Change) {
        let mut inner = self.lock();
        match inner.changes.get(&revision) {
            Some(there) if *there == change => {}
            Some(there) => {
                let what =
                    format!("at revision {revision} member {id} applied {change:?}, another one {there:?}");
                inner.violations.push(what);
            }
            None => {
                if let Some(Any::Node(node)) = &change.object.object {
                    inner.node_changed(node);
                }
                inner.quorum_times.insert(Instant::now());
                inner.changes.insert(revision, change);
            }
        }
    }
}

/// Returns the value of a test ConfigMap.
pub(super) fn value(map: &ConfigMap) -> String {
    map.data.get(VALUE).cloned().unwrap_or_default()
}

/// The data key of that value.
pub(super) const VALUE: &str = "value";

/// Name and value of a ConfigMap, unless a leader task writes it.
pub(super) fn named_value(of: &Object) -> Option<(String, String)> {
    let name = &object::meta(of).name;
    match &of.object {
        _ if [ROOT_CA_CONFIG_MAP, AUTHENTICATION_CONFIG_MAP].contains(&name.as_str()) => None,
        Some(Any::ConfigMap(map)) => Some((name.clone(), value(map))),
        _ => None,
    }
}

/// Returns an object's resource version.
pub(super) fn version(of: &Object) -> u64 {
    object::meta(of).resource_version.parse().unwrap_or(0)
}

#[test]
fn only_a_lost_quorum_excuses_a_late_decision() {
    let grant = Instant::now();
    let at = |ms| grant + Duration::from_millis(ms);
    let mut inner = Inner::default();
    inner.quorum_times.extend([at(20), at(5_190)]);
    assert!(!inner.precedes_decision(grant, at(5_200)));
    inner.quorum_times.insert(at(2_000));
    assert!(inner.precedes_decision(grant, at(5_200)));
}
