//! Holds back the ReplicaSets of Deployments, the claims of StatefulSets and the Jobs of CronJobs until admission webhooks and policies have
//! reviewed them.
//!
//! As in `pod_admission`, the leader runs a request in the background, and its outcome wakes the workload. That reconcile plans its steps
//! again. A step is proposed only if each object that it writes is equal to a reviewed one.

use std::collections::{BTreeMap, BTreeSet};

use model::{Kind, object};
use proto::state::v1::Put;
use proto::state::v1::operation::Operation as Op;
use proto::v1::{Object, StatefulSet};
use state::State;
use state::event::EventSubject;
use state::key::ObjectKey;
use state::kinds::pod_ordinal;

use super::Reconciler;
use super::admission_attempts::{Attempts, BACKOFF_MS_MAX};
use super::pod_admission::creation_step;
use crate::controllers::Step;

/// Each kind of workload with the kind of the objects that it builds from a user's template.
const REVIEWED_WRITES: [(Kind, Kind); 3] = [
    (Kind::Deployment, Kind::ReplicaSet),
    (Kind::StatefulSet, Kind::PersistentVolumeClaim),
    (Kind::CronJob, Kind::Job),
];
/// Maximum number of objects in one request. They are reviewed one after another, each for up to 30 s, before the request is repeated.
const REQUEST_OBJECTS_MAX: usize = 16;

/// Objects that one workload is about to create or update.
#[derive(Clone, Debug)]
pub struct ObjectAdmissionRequest {
    /// The workload.
    pub owner: ObjectKey,
    /// The objects, in the order of their reviews.
    pub objects: Vec<Object>,
    owner_uid: String,
}

/// The results of a request.
#[derive(Clone, Debug)]
pub struct ObjectAdmissionOutcome {
    /// The request.
    pub request: ObjectAdmissionRequest,
    /// The objects up to the first denied one, with their mutations.
    pub admitted: Vec<Object>,
    /// The reason of that denial.
    pub denial: Option<String>,
    /// One message for each object with a discarded mutation.
    pub warnings: Vec<String>,
}

/// The workloads whose objects need admission.
#[derive(Clone, Debug, Default)]
pub(crate) struct ObjectAdmission {
    workloads: BTreeMap<ObjectKey, Workload>,
    /// Requests that the leader has not taken yet.
    requests: Vec<ObjectAdmissionRequest>,
}

#[derive(Clone, Debug, Default)]
struct Workload {
    attempts: Attempts,
    /// The admitted objects that are not proposed yet.
    reviews: BTreeMap<ObjectKey, Review>,
    /// The objects that the last reconcile proposed, before their mutations.
    proposed: BTreeMap<ObjectKey, Object>,
    /// The start time of the latest request.
    requested_at: i64,
}

#[derive(Clone, Debug)]
struct Review {
    submitted: Object,
    admitted: Object,
}

/// An operation to which a webhook or policy may apply.
struct PlannedWrite<'s> {
    key: ObjectKey,
    /// The object after the operation.
    object: Object,
    operation: &'s mut Op,
}

/// The reviewed writes of one reconcile.
#[derive(Default)]
struct Turn {
    proposed: BTreeMap<ObjectKey, Object>,
    /// The objects of the steps that are held back.
    held: BTreeSet<ObjectKey>,
    /// The held objects without a review.
    unreviewed: Vec<Object>,
}

impl ObjectAdmission {
    /// Returns the start time of a workload's request that is running, or whose admitted objects are not proposed yet.
    pub(crate) fn pending_since(&self, owner: &ObjectKey, now: i64) -> Option<i64> {
        let workload = self.workloads.get(owner)?;
        (workload.attempts.is_running(now) || !workload.reviews.is_empty()).then_some(workload.requested_at)
    }
}

impl Review {
    /// Whether the review applies to a newly planned object. The uid of a new object depends on the revision at which it is planned, and
    /// the status of a ReplicaSet may change faster than a webhook responds, so the review takes both from `planned`.
    fn carry_over(&mut self, planned: &Object) -> bool {
        let current = object::meta(planned);
        for known in [&mut self.submitted, &mut self.admitted] {
            object::copy_status(known, planned);
            let meta = object::meta_mut(known);
            meta.uid.clone_from(&current.uid);
            meta.resource_version.clone_from(&current.resource_version);
        }
        self.submitted == *planned
    }
}

impl Workload {
    /// Applies the mutations of their reviews to the writes of one step. Returns false if the step must wait.
    fn admit_step(&mut self, writes: Vec<PlannedWrite>, turn: &mut Turn) -> bool {
        let earlier = turn.unreviewed.len();
        for write in &writes {
            let review = self.reviews.get_mut(&write.key);
            if !review.is_some_and(|review| review.carry_over(&write.object)) {
                turn.unreviewed.push(write.object.clone());
            }
        }
        if turn.unreviewed.len() > earlier {
            turn.held.extend(writes.into_iter().map(|write| write.key));
            return false;
        }
        for write in writes {
            let admitted = self.reviews.remove(&write.key).map(|review| review.admitted);
            if let Some(mutated) = admitted.filter(|admitted| *admitted != write.object) {
                *write.operation = Op::Put(Box::new(Put {
                    object: Some(mutated),
                }));
            }
            turn.proposed.insert(write.key, write.object);
        }
        true
    }

    /// Whether the last reconcile proposed the same spec for this object.
    fn is_repeated(&self, planned: &Object) -> bool {
        let proposed = ObjectKey::from_object(planned).and_then(|key| self.proposed.get(&key));
        proposed.is_some_and(|proposed| object::spec_equal(proposed, planned))
    }

    /// Returns the next request, if one may start.
    fn finish_turn(&mut self, owner: &ObjectKey, mut turn: Turn, now: i64) -> Option<ObjectAdmissionRequest> {
        // Raft has rejected the write, or a mutation has undone it. Each repetition calls the webhooks again.
        if turn.unreviewed.iter().any(|planned| self.is_repeated(planned)) {
            self.attempts.back_off(now);
        }
        self.proposed = turn.proposed;
        // No review outlasts a backoff, because the policies may change meanwhile.
        let is_backing_off = self.attempts.is_backing_off(now);
        self.reviews
            .retain(|key, _| !is_backing_off && turn.held.contains(key));
        if turn.unreviewed.is_empty() || is_backing_off || self.attempts.is_running(now) {
            return None;
        }
        (self.attempts.running_since, self.requested_at) = (Some(now), now);
        // Creations come first, so that a denied update blocks no new pod.
        turn.unreviewed
            .sort_by_key(|one| !object::meta(one).resource_version.is_empty());
        turn.unreviewed.truncate(REQUEST_OBJECTS_MAX);
        Some(ObjectAdmissionRequest {
            owner: owner.clone(),
            objects: turn.unreviewed,
            owner_uid: self.attempts.uid.clone(),
        })
    }
}

/// Returns the writes of a step to which a webhook or policy may apply.
fn reviewed_writes<'s>(state: &State, owner: &ObjectKey, step: &'s mut Step) -> Vec<PlannedWrite<'s>> {
    let is_reviewed = |object: &Object| {
        REVIEWED_WRITES.contains(&(owner.kind, object::kind(object)))
            && state.may_review(&state.write_attributes(object))
    };
    let writes = step.operations.iter_mut().filter_map(|operation| {
        let object = match &*operation {
            Op::Put(put) => put.object.as_ref().filter(|it| is_reviewed(it))?.clone(),
            // Kubernetes' Deployment controller updates the whole ReplicaSet, not its `scale` subresource.
            Op::Scale(scale) => {
                let mut scaled = state.get(scale.key.as_ref()?).filter(is_reviewed)?;
                *object::workload_mut(&mut scaled)?.replicas? = Some(scale.replicas);
                scaled
            }
            _ => return None,
        };
        Some(PlannedWrite {
            key: ObjectKey::from_object(&object)?,
            object,
            operation,
        })
    });
    writes.collect()
}

/// Removes the pods from a step whose claims are held back and do not exist, as Kubernetes creates no pod before its claims. Returns
/// whether the step still has an effect.
fn keep_pods_with_claims(
    state: &State,
    owner: &ObjectKey,
    step: &mut Step,
    held: &BTreeSet<ObjectKey>,
    now: i64,
) -> bool {
    let spec = state
        .records()
        .get(owner)
        .and_then(|record| record.typed::<StatefulSet>()?.spec.as_ref());
    let (Some(spec), [Op::CreatePods(create)]) = (spec, step.operations.as_slice()) else {
        return true;
    };
    let mut create = create.clone();
    create.pods.retain(|pod| {
        let mut templates = spec
            .volume_claim_templates
            .iter()
            .filter_map(|template| template.metadata.as_ref());
        templates.all(|template| {
            let name = pod_ordinal::claim_name(&template.name, &pod.name);
            let key = ObjectKey::new(Kind::PersistentVolumeClaim, owner.namespace(), &name);
            !held.contains(&key) || state.records().contains_key(&key)
        })
    });
    let has_pods = !create.pods.is_empty();
    *step = creation_step(owner, *create, step, now);
    has_pods
}

impl Reconciler {
    /// Returns the requests for ReplicaSets, claims and Jobs that the leader must start.
    pub fn take_object_admission_requests(&mut self) -> Vec<ObjectAdmissionRequest> {
        std::mem::take(&mut self.object_admission.requests)
    }

    /// Records the results of such a request, and wakes its workload.
    pub fn record_object_admission(&mut self, outcome: ObjectAdmissionOutcome, now: i64) {
        let request = outcome.request;
        let known = self.object_admission.workloads.get_mut(&request.owner);
        let Some(workload) = known.filter(|workload| workload.attempts.uid == request.owner_uid) else {
            return; // the workload was deleted, or the reconciler was rebuilt
        };
        workload.attempts.running_since = None;
        for (submitted, admitted) in request.objects.into_iter().zip(outcome.admitted) {
            if let Some(key) = ObjectKey::from_object(&submitted) {
                workload.reviews.insert(key, Review { submitted, admitted });
            }
        }
        let subject = EventSubject {
            key: &request.owner,
            uid: &request.owner_uid,
            version: "",
            now,
        };
        for message in outcome.warnings {
            self.pod_admission
                .events
                .push(subject.warning("MutationDiscarded", message).into());
        }
        if let Some(denial) = outcome.denial {
            let event = workload.attempts.fail(&request.owner, denial, now);
            self.pod_admission.events.push(event);
        }
        self.triggers.keys.insert(request.owner);
    }

    /// Removes the steps of one turn whose objects are not admitted yet, and requests their admission. Returns the workloads that have
    /// no step left.
    pub(super) fn hold_back_objects<'k>(
        &mut self,
        state: &State,
        steps: &mut Vec<(&'k ObjectKey, Step)>,
        reconciled: impl Iterator<Item = &'k ObjectKey>,
    ) -> BTreeSet<&'k ObjectKey> {
        let (admission, now) = (&mut self.object_admission, self.now);
        if admission.workloads.is_empty() && !state.has_dynamic_admission() {
            return BTreeSet::new();
        }
        let mut turns: BTreeMap<&ObjectKey, Turn> = BTreeMap::new();
        steps.retain_mut(|(owner, step)| {
            let owner = *owner;
            let writes = reviewed_writes(state, owner, step);
            if writes.is_empty() {
                return turns
                    .get(owner)
                    .is_none_or(|turn| keep_pods_with_claims(state, owner, step, &turn.held, now));
            }
            let uid = state.records().get(owner).map_or("", |record| record.uid());
            let workload = admission.workloads.entry(owner.clone()).or_default();
            if workload.attempts.uid != uid {
                *workload = Workload {
                    attempts: Attempts::new(uid),
                    ..Workload::default()
                };
            }
            workload.admit_step(writes, turns.entry(owner).or_default())
        });
        for owner in reconciled.filter(|owner| !turns.contains_key(owner)) {
            if admission
                .workloads
                .get(owner)
                .is_some_and(|workload| !workload.attempts.is_running(now))
            {
                admission.workloads.remove(owner);
            }
        }
        let mut waiting = BTreeSet::from_iter(turns.keys().copied());
        for (owner, _) in steps.iter() {
            waiting.remove(owner);
        }
        for (owner, turn) in turns {
            let Some(workload) = admission.workloads.get_mut(owner) else {
                continue;
            };
            admission.requests.extend(workload.finish_turn(owner, turn, now));
            let next = match workload.attempts.is_backing_off(now) {
                true => workload.attempts.not_before,
                false => now.saturating_add(BACKOFF_MS_MAX),
            };
            self.queue.add(owner.clone(), next);
        }
        waiting
    }
}
