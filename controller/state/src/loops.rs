//! What follows for one object: each loop is a pure function of it, which returns steps, the events that tell of them, and
//! when to look again. Level-triggered: a look assumes nothing of the one before, so it is always safe to look again, and
//! an object that is as it should be comes to nothing.
//!
//! **To add a loop**, as for DaemonSets:
//! 1. `loops/daemon_set.rs` with `pub(super) fn look(view: &View, key: &ObjectKey) -> Look`. The object may be gone.
//! 2. Its line in [`LOOPS`]. From then on it is called when the object changes, or one that it owns, or what counts of its pods.
//! 3. Pods are judged by [`View::classes`], whose sums cost the same for ten as for ten thousand.
//! 4. What only time brings is said by [`Look::again`]; what else wakes it, a line in `board/news.rs`.
//! 5. `tests/state/board.rs` compares it with a look at everything: let its random steps (`board/incident.rs`) make some.

mod budget;
mod cron_job;
mod daemon_set;
mod default_objects;
mod definition;
mod deployment;
mod encryption;
mod fence;
mod garbage;
mod ingress;
mod job;
mod namespace;
mod node;
mod pod_gc;
mod replica_set;
mod revisions;
mod service;
mod stateful_set;
mod storage;
mod victims;

pub(crate) use default_objects::keys as default_keys;
pub(crate) use deployment::share;
pub(crate) use encryption::counts as counts_for_encryption;
pub use encryption::offer as offer_encryption;
pub(crate) use ingress::ingress_entrance;
pub(crate) use node::{Replacement, SILENT, is_lost, replacement};
pub(crate) use service::{entrance, is_local_balancer};

use std::collections::{BTreeMap, BTreeSet};

use model::Kind;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::precondition::Expect;
use proto::state::v1::{DeleteOp, Key, Precondition, Put, SetStatus};
use proto::v1::Object;

use crate::board::classes::{Class, Classes};
use crate::board::retries::Retries;
use crate::event::Notice;
use crate::key::ObjectKey;
use crate::place::Fleet;
use crate::record::Template;
use crate::store::State;

/// Operations of one command: a log entry stays small, and one conflict undoes little.
pub(crate) const BATCH_MAX: usize = 500;
/// Operations of one look: what is left is done in the next, so that others have their turn.
pub(crate) const OPERATIONS_MAX: usize = 4 * BATCH_MAX;

/// One loop.
pub(crate) struct Loop {
    /// Whose objects it looks at.
    kinds: &'static [Kind],
    pub(crate) look: fn(&View, &ObjectKey) -> Look,
}

/// All of them, in the order in which their steps are proposed.
pub(crate) const LOOPS: &[Loop] = &[
    Loop {
        kinds: &[
            Kind::Namespace,
            Kind::ClusterRole,
            Kind::ClusterRoleBinding,
            Kind::PriorityClass,
            Kind::StorageClass,
            Kind::IngressClass,
        ],
        look: default_objects::look,
    },
    Loop {
        kinds: &[Kind::Node],
        look: node::look,
    },
    Loop {
        kinds: &[Kind::Namespace],
        look: namespace::look,
    },
    Loop {
        kinds: &[Kind::CustomResourceDefinition],
        look: definition::look,
    },
    Loop {
        kinds: &[Kind::Namespace],
        look: encryption::look,
    },
    Loop {
        kinds: &[], // of every kind
        look: garbage::look,
    },
    Loop {
        kinds: &[], // naming `Kind::Pod` would wake it for every pod
        look: pod_gc::look,
    },
    Loop {
        kinds: &[Kind::PersistentVolumeClaim, Kind::PersistentVolume],
        look: storage::look,
    },
    Loop {
        kinds: &[Kind::Deployment],
        look: deployment::look,
    },
    Loop {
        kinds: &[Kind::ReplicaSet, Kind::ReplicationController],
        look: replica_set::look,
    },
    Loop {
        kinds: &[Kind::Service],
        look: service::look,
    },
    Loop {
        kinds: &[Kind::Job],
        look: job::look,
    },
    Loop {
        kinds: &[Kind::StatefulSet],
        look: stateful_set::look,
    },
    Loop {
        kinds: &[Kind::DaemonSet],
        look: daemon_set::look,
    },
    Loop {
        kinds: &[Kind::CronJob],
        look: cron_job::look,
    },
    Loop {
        kinds: &[Kind::PodDisruptionBudget],
        look: budget::look,
    },
    Loop {
        kinds: &[Kind::Ingress],
        look: ingress::look,
    },
];

impl Loop {
    pub(crate) fn looks_at(&self, kind: Kind) -> bool {
        self.kinds.is_empty() || self.kinds.contains(&kind)
    }
}

/// Whether any change of an object of this kind may be followed by something; of others only that it comes, goes, is to go or
/// has other owners.
pub(crate) fn is_watched(kind: Kind) -> bool {
    LOOPS.iter().any(|one| one.kinds.contains(&kind))
}

/// What a loop sees.
pub(crate) struct View<'a> {
    pub(crate) state: &'a State,
    /// Sums of the pods.
    pub(crate) classes: &'a Classes,
    /// Every node.
    pub(crate) nodes: &'a Fleet,
    pub(crate) leases: &'a BTreeMap<String, Lease>,
    /// Objects whose last steps were rejected.
    pub(crate) refused: &'a Retries,
    /// Finished pods above the cluster's threshold.
    pub(crate) surplus_pods: &'a BTreeSet<ObjectKey>,
    /// What all nodes have reached.
    pub(crate) settled: u64,
    /// The verdict over all lost nodes.
    pub(crate) replacement: &'a Replacement,
    /// Milliseconds since 1970.
    pub(crate) now: i64,
}

impl<'a> View<'a> {
    /// The pods that an object manages, by class.
    fn classes(&self, uid: &str) -> impl Iterator<Item = (&'a Template, &'a Class)> + use<'a> {
        self.classes.of(uid)
    }

    /// Whether nothing new is to come into a namespace.
    fn is_leaving(&self, namespace: &str) -> bool {
        self.state.namespace(namespace).is_none_or(|namespace| {
            let meta = namespace.metadata.as_ref();
            meta.is_some_and(|meta| meta.deletion_timestamp.is_some())
        })
    }
}

/// Whether a node's agent is heard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lease {
    /// Heartbeats arrive in time.
    Live,
    /// None came for the length of a lease.
    Lost {
        /// When the lease ended, in milliseconds since 1970.
        since: i64,
        /// How long ago that is by a clock that is never set, in milliseconds.
        past_ms: i64,
    },
}

/// What a look comes to.
#[derive(Debug, Default)]
pub(crate) struct Look {
    pub(crate) steps: Vec<Step>,
    /// When the next is due though nothing changes.
    pub(crate) again: Option<i64>,
    /// Or once all nodes have reached this revision.
    pub(crate) settles: Option<u64>,
    /// It has fewer pods than it is to have, for want of room in a quota: it is looked at again when there is some.
    pub(crate) is_short: bool,
    /// A `FailedCreate` event. It is sent with the next status update, so a blocked workload does not repeat it at every reconcile.
    failed_create: Option<Notice>,
    /// Objects that the steps change beside its own: nobody looks at those before the steps are applied.
    pub(crate) changed: Vec<ObjectKey>,
}

/// Operations that are carried out together or not at all.
#[derive(Debug, Default)]
pub(crate) struct Step {
    pub(crate) preconditions: Vec<Precondition>,
    pub(crate) operations: Vec<Op>,
    /// What people are told of it.
    pub(crate) events: Vec<Notice>,
    /// Members below this schema level would do something else; 0 for what all know.
    pub(crate) level: u32,
}

impl Look {
    fn step(&mut self, preconditions: Vec<Precondition>, operations: Vec<Op>, mut events: Vec<Notice>) {
        if matches!(operations.first(), Some(Op::SetStatus(_))) {
            events.extend(self.failed_create.take());
        }
        self.steps.push(Step {
            preconditions,
            operations,
            events,
            level: 0,
        });
    }

    /// An operation that holds by itself: it goes with those of others.
    fn alone(&mut self, operation: Op, events: Vec<Notice>) {
        self.step(Vec::new(), vec![operation], events);
    }

    /// The object is put as it is now, if it is still the one that was seen.
    fn put(&mut self, key: &ObjectKey, seen: &str, object: Object) {
        let put = Op::Put(Box::new(Put { object: Some(object) }));
        self.step(vec![unchanged(key, seen)], vec![put], Vec::new());
    }

    /// Of several times the first counts.
    fn again(&mut self, time: Option<i64>) {
        self.again = self.again.into_iter().chain(time).min();
    }
}

/// The object is as it was seen.
pub(crate) fn unchanged(key: &ObjectKey, resource_version: &str) -> Precondition {
    Precondition {
        key: Some(key.to_proto()),
        expect: Some(Expect::ResourceVersion(resource_version.to_owned())),
    }
}

fn absent(key: Key) -> Precondition {
    Precondition {
        key: Some(key),
        expect: Some(Expect::Absent(true)),
    }
}

fn delete(key: &ObjectKey, uid: &str, propagation: &str) -> Op {
    Op::Delete(DeleteOp {
        key: Some(key.to_proto()),
        uid: uid.to_owned(),
        propagation: propagation.to_owned(),
        grace_period_seconds: None,
    })
}

pub(crate) fn set_status(object: Object, remove_conditions: Vec<String>) -> Op {
    Op::SetStatus(Box::new(SetStatus {
        object: Some(object),
        remove_conditions,
    }))
}
