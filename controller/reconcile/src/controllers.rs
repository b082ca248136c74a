//! The reconcilers. Each is a pure function that returns the steps for one object, their events, and the time of the next reconcile.
//! They are level-triggered: a reconcile assumes nothing about the previous one, so repeating it is safe, and an object in its desired
//! state produces no step.
//!
//! **To add a reconciler**, with DaemonSets as the example:
//! 1. Write `controllers/daemon_set.rs` with `pub(super) fn reconcile(view: &ReconcileContext, key: &ObjectKey) -> ReconcileResult`.
//!    The object may be deleted.
//! 2. Add it to [`CONTROLLERS`]. It then runs when the object, one of its dependents or the counts of its pods change.
//! 3. Count pods with [`ReconcileContext::classes`], whose cost does not depend on the number of pods.
//! 4. Set [`ReconcileResult::requeue_at`] for timers, and add other triggers to `cache/triggers.rs`.
//! 5. `tests/reconcile/incremental.rs` compares the result with a full reconcile: add the kind to its random steps
//!    (`incremental/random_events.rs`).

mod address_pool;
mod admission_policy;
mod attach_detach;
mod config_rollout;
mod crd;
mod cron_job;
mod daemon_set;
mod default_objects;
mod deployment;
mod disruption_budget;
mod encryption;
pub(crate) mod fencing;
mod garbage_collector;
mod gateway;
mod ingress;
mod job;
mod namespace;
mod node;
mod pod_gc;
mod replica_set;
mod revisions;
mod scale_down;
mod service;
mod stateful_set;
mod storage;

pub(crate) use default_objects::keys as default_keys;
pub use encryption::initial_status_operation as offer_encryption;
pub(crate) use encryption::node_encryption_inputs as counts_for_encryption;
pub(crate) use ingress::ingress_address;
pub(crate) use node::{ReplacementMode, replacement_mode};
pub(crate) use service::PoolTriggers;

use std::collections::{BTreeMap, BTreeSet};

use model::Kind;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::precondition::Expect;
use proto::state::v1::{DeleteOp, Key, Precondition, Put, SetStatus};
use proto::v1::{Condition, Object, ObjectMeta, Pod, PodStatus};
use state::State;
use state::event::PendingEvent;
use state::key::ObjectKey;
use state::record::{PodRecord, Template};

use crate::cache::object_admission::ObjectAdmission;
use crate::cache::pod_admission::PodAdmission;
use crate::cache::pod_classes::{PodClass, PodClasses};
use crate::cache::retries::Retries;
use crate::scheduler::NodeIndex;

/// Operations per command: log entries stay small, and a conflict rejects little work.
pub(crate) const BATCH_MAX: usize = 500;
/// Operations per reconcile. The rest waits for the next one, so that other objects are not starved.
pub(crate) const OPERATIONS_MAX: usize = 4 * BATCH_MAX;

/// One reconciler.
pub(crate) struct Controller {
    /// The kinds that it reconciles; empty: all kinds.
    kinds: &'static [Kind],
    pub(crate) reconcile: fn(&ReconcileContext, &ObjectKey) -> ReconcileResult,
}

/// All reconcilers, in the order in which their steps are proposed.
pub(crate) const CONTROLLERS: &[Controller] = &[
    Controller {
        kinds: &[
            Kind::Namespace,
            Kind::ClusterRole,
            Kind::ClusterRoleBinding,
            Kind::Role,
            Kind::PriorityClass,
            Kind::StorageClass,
            Kind::IngressClass,
        ],
        reconcile: default_objects::reconcile,
    },
    Controller {
        kinds: &[Kind::Node],
        reconcile: node::reconcile,
    },
    Controller {
        kinds: &[Kind::Namespace],
        reconcile: namespace::reconcile,
    },
    Controller {
        kinds: &[Kind::CustomResourceDefinition],
        reconcile: crd::reconcile,
    },
    Controller {
        kinds: &[Kind::Namespace],
        reconcile: encryption::reconcile,
    },
    Controller {
        kinds: &[], // all kinds
        reconcile: garbage_collector::reconcile,
    },
    Controller {
        kinds: &[], // naming `Kind::Pod` would wake it for every pod
        reconcile: pod_gc::reconcile,
    },
    Controller {
        kinds: &[
            Kind::PersistentVolumeClaim,
            Kind::PersistentVolume,
            Kind::VolumeAttributesClass,
        ],
        reconcile: storage::reconcile,
    },
    Controller {
        kinds: &[Kind::PersistentVolume],
        reconcile: attach_detach::reconcile,
    },
    Controller {
        kinds: &[Kind::Deployment],
        reconcile: |view, key| config_rollout::reconcile_before(deployment::reconcile, view, key),
    },
    Controller {
        kinds: &[Kind::ReplicaSet, Kind::ReplicationController],
        reconcile: replica_set::reconcile,
    },
    Controller {
        kinds: &[Kind::Service],
        reconcile: service::reconcile,
    },
    Controller {
        kinds: &[Kind::AddressPool],
        reconcile: address_pool::reconcile,
    },
    Controller {
        kinds: &[Kind::Job],
        reconcile: job::reconcile,
    },
    Controller {
        kinds: &[Kind::StatefulSet],
        reconcile: |view, key| config_rollout::reconcile_before(stateful_set::reconcile, view, key),
    },
    Controller {
        kinds: &[Kind::DaemonSet],
        reconcile: |view, key| config_rollout::reconcile_before(daemon_set::reconcile, view, key),
    },
    Controller {
        kinds: &[Kind::CronJob],
        reconcile: cron_job::reconcile,
    },
    Controller {
        kinds: &[Kind::PodDisruptionBudget],
        reconcile: disruption_budget::reconcile,
    },
    Controller {
        kinds: &[Kind::Ingress],
        reconcile: ingress::reconcile,
    },
    Controller {
        kinds: &[], // naming the kinds of custom resources would wake all reconcilers for every one of them
        reconcile: gateway::reconcile,
    },
    Controller {
        kinds: &[Kind::ValidatingAdmissionPolicy],
        reconcile: admission_policy::reconcile,
    },
];

impl Controller {
    pub(crate) fn handles(&self, kind: Kind) -> bool {
        self.kinds.is_empty() || self.kinds.contains(&kind)
    }
}

/// Whether every change of this kind triggers a reconcile. For other kinds only creation, deletion and changes of owners do.
pub(crate) fn is_watched(kind: Kind) -> bool {
    CONTROLLERS.iter().any(|one| one.kinds.contains(&kind))
}

/// Adds the steps that wait until a workload's controller is idle. A denied deletion must not hold up the rotation of a Secret.
pub(crate) fn add_idle_steps(view: &ReconcileContext, key: &ObjectKey, result: &mut ReconcileResult) {
    if matches!(key.kind, Kind::Deployment | Kind::StatefulSet | Kind::DaemonSet) {
        let idle = config_rollout::reconcile_before(|_, _| ReconcileResult::default(), view, key);
        result.requeue(idle.requeue_at);
        result.steps.extend(idle.steps);
        result.changed.extend(idle.changed);
    }
}

/// The input of a reconciler.
pub(crate) struct ReconcileContext<'a> {
    pub(crate) state: &'a State,
    /// The pod counts.
    pub(crate) classes: &'a PodClasses,
    /// Every node.
    pub(crate) nodes: &'a NodeIndex,
    pub(crate) leases: &'a BTreeMap<String, Lease>,
    /// Objects whose last steps were rejected.
    pub(crate) rejected: &'a Retries,
    /// The workloads whose pods wait for admission webhooks and policies.
    pub(crate) pod_admission: &'a PodAdmission,
    /// The workloads whose other objects wait for them.
    pub(crate) object_admission: &'a ObjectAdmission,
    /// The evaluated Gateways and routes, if the cluster uses the Gateway API.
    pub(crate) gateways: Option<&'a ::gateway::Graph>,
    /// Finished pods above the cluster's threshold.
    pub(crate) surplus_pods: &'a BTreeSet<ObjectKey>,
    /// The revision that all nodes have reached.
    pub(crate) settled: u64,
    /// Whether the pods of lost nodes are replaced.
    pub(crate) replacement: &'a ReplacementMode,
    /// Milliseconds since 1970.
    pub(crate) now: i64,
}

impl<'a> ReconcileContext<'a> {
    /// The pods that an object manages, by class.
    fn classes(&self, uid: &str) -> impl Iterator<Item = (&'a Template, &'a PodClass)> + use<'a> {
        self.classes.owned_by(uid)
    }

    /// Whether a namespace is missing or terminating.
    fn is_namespace_terminating(&self, namespace: &str) -> bool {
        self.state.namespace(namespace).is_none_or(|namespace| {
            let meta = namespace.metadata.as_ref();
            meta.is_some_and(|meta| meta.deletion_timestamp.is_some())
        })
    }
}

/// Whether a node's agent sends heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lease {
    /// Heartbeats arrive in time.
    Live,
    /// No heartbeat arrived for the length of a lease.
    Lost {
        /// When the lease ended, in milliseconds since 1970.
        since: i64,
        /// Milliseconds since then, by the monotonic clock.
        past_ms: i64,
        /// How many milliseconds later the lease may have ended on the node, whose clock may be slower.
        drift_ms: i64,
    },
}

/// The result of a reconcile.
#[derive(Debug, Default)]
pub(crate) struct ReconcileResult {
    pub(crate) steps: Vec<Step>,
    /// When to reconcile again even without a change.
    pub(crate) requeue_at: Option<i64>,
    /// Reconcile again once all nodes have reached this revision.
    pub(crate) requeue_at_revision: Option<u64>,
    /// A quota blocks some pods; reconcile again when the quota changes.
    pub(crate) is_quota_blocked: bool,
    /// The pods in the steps must pass admission webhooks or policies first.
    pub(crate) needs_admission: bool,
    /// A `FailedCreate` event. It is sent with the next status update, so a blocked workload does not repeat it at every reconcile.
    failed_create: Option<PendingEvent>,
    /// Other objects that the steps change. They are not reconciled until the steps are applied.
    pub(crate) changed: Vec<ObjectKey>,
}

/// Operations that are applied atomically.
#[derive(Debug, Default)]
pub(crate) struct Step {
    pub(crate) preconditions: Vec<Precondition>,
    pub(crate) operations: Vec<Op>,
    /// The events to record once it is applied.
    pub(crate) events: Vec<PendingEvent>,
    /// The schema level that applying it needs; 0: any level.
    pub(crate) level: u32,
}

impl ReconcileResult {
    fn add_step(
        &mut self,
        preconditions: Vec<Precondition>,
        operations: Vec<Op>,
        mut events: Vec<PendingEvent>,
    ) {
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

    /// Adds an operation without preconditions, which may share a command with other objects' steps.
    fn add_operation(&mut self, operation: Op, events: Vec<PendingEvent>) {
        self.add_step(Vec::new(), vec![operation], events);
    }

    /// Replaces the object if its resourceVersion is still `seen`.
    fn put(&mut self, key: &ObjectKey, seen: &str, object: Object) {
        let put = Op::Put(Box::new(Put { object: Some(object) }));
        self.add_step(vec![expect_version(key, seen)], vec![put], Vec::new());
    }

    /// Sets the next reconcile; the earliest time wins.
    fn requeue(&mut self, time: Option<i64>) {
        self.requeue_at = self.requeue_at.into_iter().chain(time).min();
    }
}

/// Returns the precondition that an object has this resourceVersion.
pub(crate) fn expect_version(key: &ObjectKey, resource_version: &str) -> Precondition {
    Precondition {
        key: Some(key.to_proto()),
        expect: Some(Expect::ResourceVersion(resource_version.to_owned())),
    }
}

fn expect_absent(key: Key) -> Precondition {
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

/// Returns the metadata that identifies the object of a status update.
pub(crate) fn status_metadata(meta: &ObjectMeta) -> ObjectMeta {
    ObjectMeta {
        name: meta.name.clone(),
        namespace: meta.namespace.clone(),
        uid: meta.uid.clone(),
        ..ObjectMeta::default()
    }
}

pub(crate) fn set_pod_status(key: &ObjectKey, pod: &PodRecord, status: PodStatus) -> Op {
    let update = Pod {
        metadata: Some(ObjectMeta {
            name: key.name().to_owned(),
            namespace: key.namespace().to_owned(),
            uid: pod.uid.as_ref().to_owned(),
            ..ObjectMeta::default()
        }),
        status: Some(status),
        ..Pod::default()
    };
    set_status(model::object::from(update), Vec::new())
}

/// Returns the operation that adds a condition to a pod's status.
pub(crate) fn set_pod_condition(key: &ObjectKey, pod: &PodRecord, condition: Condition) -> Op {
    let status = PodStatus {
        conditions: vec![condition],
        ..PodStatus::default()
    };
    set_pod_status(key, pod, status)
}
