//! Holds back the deletions of reconcilers until admission webhooks and policies have reviewed them.
//!
//! Each deletion has its own review, which the leader runs in the background. The other operations of its step do not wait, so a denied
//! deletion blocks no status update, new pod or other deletion. The outcome wakes the reconciled object, which plans the deletion again.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher;

use base::Backoff;
use model::{Kind, object};
use proto::state::v1::DeleteOp;
use proto::state::v1::operation::Operation as Op;
use proto::v1::Event;
use state::State;
use state::event::EventSubject;
use state::key::ObjectKey;
use state::record::Record;

use super::admission_attempts::FAILURE_BYTES_MAX;
use super::pod_classes::FixedHasher;
use super::{DEBOUNCE_MS, Reconciler};
use crate::controllers::{ReconcileResult, Step};

/// An admission is valid for this time. A held deletion is also planned again at this interval, because its webhook may be deleted.
const RECHECK_MS: i64 = 10_000;
/// The backoff after a denial.
const BACKOFF: Backoff = Backoff::from_millis(500, BACKOFF_MS_MAX);
/// Longest backoff. It is longer than that of a creation, because a policy may protect many objects permanently.
const BACKOFF_MS_MAX: i64 = 60_000;

/// The controller that performs a deletion in Kubernetes. It determines the user in the review.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deleter {
    /// The controller of a workload or a namespace.
    Controller(Kind),
    /// The collector of objects whose owners are deleted.
    GarbageCollector,
    /// The collector of finished pods.
    PodGarbageCollector,
    /// The controller for `ttlSecondsAfterFinished`.
    JobTtl,
}

/// A deletion that needs a review.
#[derive(Clone, Debug)]
pub struct DeletionRequest {
    /// The object to delete.
    pub target: ObjectKey,
    /// Its uid and the options.
    pub operation: DeleteOp,
    /// The deleting controller.
    pub deleter: Deleter,
    /// The reconciled object.
    source: ObjectKey,
    source_uid: String,
}

/// The running and recent reviews, by reconciled object and target.
#[derive(Clone, Debug, Default)]
pub(super) struct DeletionAdmission {
    reviews: BTreeMap<(ObjectKey, ObjectKey), Review>,
    /// Requests that the leader has not taken yet.
    requests: Vec<DeletionRequest>,
    swept_at: i64,
}

#[derive(Clone, Copy, Debug)]
struct Review {
    /// The hash of the target at the time of the request.
    fingerprint: u64,
    /// The number of consecutive denials.
    denials: u32,
    progress: Progress,
}

#[derive(Clone, Copy, Debug)]
enum Progress {
    Running,
    Admitted { at: i64 },
    Denied { at: i64 },
}

impl DeletionAdmission {
    /// Removes the deletions that are not admitted yet from the result of reconciling `source`, and requests their reviews.
    pub(super) fn hold_back(
        &mut self,
        state: &State,
        source: &ObjectKey,
        result: &mut ReconcileResult,
        now: i64,
    ) {
        if result.steps.is_empty() || !state.has_dynamic_admission() {
            return;
        }
        let mut held = BTreeMap::new();
        result.steps.retain_mut(|step| {
            let planned = step.operations.len();
            step.operations.retain(|operation| {
                let Some((request, record)) = required_review(state, source, operation) else {
                    return true;
                };
                let target = request.target.clone();
                let wait = self.advance(request, fingerprint(&target, record), now);
                held.extend(wait.map(|wait| (target, now.saturating_add(wait))));
                wait.is_none()
            });
            if step.operations.len() == planned {
                return true;
            }
            remove_events_of_held_deletions(step);
            !step.operations.is_empty()
        });
        result.changed.retain(|key| !held.contains_key(key));
        result.requeue_at = held.into_values().chain(result.requeue_at).min();
    }

    /// Whether the latest review of a deletion that `source` planned was a denial.
    pub(super) fn has_denial(&self, source: &ObjectKey) -> bool {
        let first = (source.clone(), ObjectKey::new(Kind::Namespace, "", ""));
        let mut own = self
            .reviews
            .range(first..)
            .take_while(|((other, _), _)| other == source);
        own.any(|(_, review)| matches!(review.progress, Progress::Denied { .. }))
    }

    /// Forgets the outcomes of deletions that are applied or no longer planned.
    pub(super) fn sweep(&mut self, now: i64) {
        if !is_within(self.swept_at, RECHECK_MS, now) {
            self.swept_at = now;
            self.reviews.retain(|_, review| match review.progress {
                Progress::Running => true,
                Progress::Admitted { at } => is_within(at, RECHECK_MS, now),
                Progress::Denied { at } => is_within(at, 2 * BACKOFF_MS_MAX, now),
            });
        }
    }

    /// Starts a review if one is due. Returns the milliseconds until the next check, or `None` if the deletion is admitted.
    fn advance(&mut self, request: DeletionRequest, fingerprint: u64, now: i64) -> Option<i64> {
        let id = (request.source.clone(), request.target.clone());
        let mut denials = 0;
        if let Some(review) = self.reviews.get(&id) {
            let is_current = review.fingerprint == fingerprint;
            let backoff = BACKOFF.delay_ms(review.denials.saturating_sub(1));
            match review.progress {
                Progress::Running => return Some(RECHECK_MS),
                Progress::Admitted { at } if is_current && is_within(at, RECHECK_MS, now) => return None,
                Progress::Denied { at } if is_current && is_within(at, backoff, now) => {
                    return Some((backoff - (now - at)).min(RECHECK_MS));
                }
                Progress::Admitted { .. } => {}
                Progress::Denied { .. } => denials = review.denials,
            }
        }
        let progress = Progress::Running;
        self.reviews.insert(
            id,
            Review {
                fingerprint,
                denials,
                progress,
            },
        );
        self.requests.push(request);
        Some(RECHECK_MS)
    }
}

impl Reconciler {
    /// Returns the reviews of deletions that the leader must start. Each needs an outcome, because it is never repeated without one.
    pub fn take_deletion_requests(&mut self) -> Vec<DeletionRequest> {
        std::mem::take(&mut self.deletion_admission.requests)
    }

    /// Records the outcome of such a review, and wakes the object that planned the deletion.
    pub fn record_deletion_review(
        &mut self,
        request: DeletionRequest,
        outcome: Result<(), String>,
        now: i64,
    ) {
        let id = (request.source.clone(), request.target.clone());
        let Some(review) = self.deletion_admission.reviews.get_mut(&id) else {
            return; // the reconciler was rebuilt
        };
        match outcome {
            Ok(()) => review.progress = Progress::Admitted { at: now },
            Err(mut denial) => {
                review.progress = Progress::Denied { at: now };
                review.denials = review.denials.saturating_add(1);
                denial.truncate(denial.floor_char_boundary(FAILURE_BYTES_MAX));
                let subject = EventSubject {
                    key: &request.source,
                    uid: &request.source_uid,
                    version: "",
                    now,
                };
                let event = subject.warning(
                    "FailedDelete",
                    format!("Error deleting {}: {denial}", request.target),
                );
                self.pod_admission.events.push(event.into());
            }
        }
        // The delay lets one reconcile collect many outcomes.
        self.queue.add(request.source, now.saturating_add(DEBOUNCE_MS));
    }
}

/// Whether `now` is in the period from `start`. It is not if the clock was set back.
fn is_within(start: i64, length: i64, now: i64) -> bool {
    (0..length).contains(&now.saturating_sub(start))
}

fn as_deletion(operation: &Op) -> Option<DeleteOp> {
    match operation {
        Op::Delete(delete) => Some(delete.clone()),
        Op::Discard(pod) => Some(DeleteOp {
            key: pod.key.clone(),
            uid: pod.uid.clone(),
            ..DeleteOp::default()
        }),
        _ => None,
    }
}

/// Returns the request and the target of an operation, if it is a deletion to which a webhook or policy may apply.
fn required_review<'s>(
    state: &'s State,
    source: &ObjectKey,
    operation: &Op,
) -> Option<(DeletionRequest, &'s Record)> {
    let operation = as_deletion(operation)?;
    let target = ObjectKey::from_proto(operation.key.as_ref()?)?;
    let (reconciled, record) = (state.records().get(source)?, state.records().get(&target)?);
    let deleter = find_deleter(state, source, reconciled, &target)?;
    // The webhook's own server may have been on the lost node.
    let is_lost = record
        .pod()
        .is_some_and(|pod| pod.is_bound() && !state.is_node_alive(&pod.node));
    if is_lost || !state.may_review_deletion(&target, record) {
        return None;
    }
    let request = DeletionRequest {
        target,
        operation,
        deleter,
        source: source.clone(),
        source_uid: reconciled.uid().to_owned(),
    };
    Some((request, record))
}

/// Returns `None` for the deletions that are never reviewed.
fn find_deleter(
    state: &State,
    source: &ObjectKey,
    reconciled: &Record,
    target: &ObjectKey,
) -> Option<Deleter> {
    let is_orphaned = || {
        reconciled
            .owners()
            .iter()
            .any(|owner| state.is_owner_deleted(owner))
    };
    match source.kind {
        Kind::Pod if !is_orphaned() => Some(Deleter::PodGarbageCollector),
        Kind::Job if source == target && !is_orphaned() => Some(Deleter::JobTtl),
        _ if source == target => Some(Deleter::GarbageCollector),
        // Failover must not depend on a webhook. Kubernetes deletes the resources of a CRD directly in its storage.
        Kind::Node | Kind::CustomResourceDefinition => None,
        Kind::Namespace => Some(Deleter::Controller(Kind::Namespace)),
        _ if reconciled.is_terminating() => Some(Deleter::GarbageCollector),
        // The other targets, such as copies of configuration, have no counterpart in Kubernetes.
        kind => matches!(
            target.kind,
            Kind::Pod | Kind::ReplicaSet | Kind::Job | Kind::ControllerRevision
        )
        .then_some(Deleter::Controller(kind)),
    }
}

/// Hashes the parts of an object whose change needs a new review. The status may change faster than a webhook responds.
fn fingerprint(key: &ObjectKey, record: &Record) -> u64 {
    let whole = record.object(key);
    let meta = object::meta(&whole);
    FixedHasher::default().hash_one((&meta.uid, meta.generation, &meta.labels, &meta.annotations))
}

/// Keeps a `SuccessfulDelete` event only if its last word names an object that the step still deletes.
fn remove_events_of_held_deletions(step: &mut Step) {
    let deleted: BTreeSet<String> = step
        .operations
        .iter()
        .filter_map(|operation| Some(as_deletion(operation)?.key?.name))
        .collect();
    step.events.retain(|pending| {
        let event = Event::from(pending.clone());
        let name = event.message.rsplit(' ').next().unwrap_or_default();
        event.reason != "SuccessfulDelete" || deleted.contains(name)
    });
}
