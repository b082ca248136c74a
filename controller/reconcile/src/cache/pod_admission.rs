//! Holds back the pods of workloads until admission webhooks and policies have reviewed them.
//!
//! A reconciler plans its pods as usual. If a webhook or policy may apply, the step that creates them becomes a [`PodAdmissionRequest`],
//! which the leader runs in the background. Its outcome wakes the workload. That reconcile plans the pods again, with current
//! preconditions, and only the pods that are still wanted and were admitted from the same template are created.

use std::collections::{BTreeMap, BTreeSet};

use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{CreatePods, NewPod};
use proto::v1::{Event, PodTemplateSpec};
use state::State;
use state::event::EventSubject;
use state::key::ObjectKey;

use super::Reconciler;
use super::admission_attempts::{Attempts, BACKOFF_MS_MAX};
use crate::controllers::{ReconcileContext, ReconcileResult, Step};

/// Maximum number of pods in one request. As in Kubernetes' slow start, the first has one pod and each success doubles the number, so a
/// workload that is denied costs few calls.
const REQUEST_PODS_MAX: usize = 128;

/// Pods of one workload that need admission.
#[derive(Clone, Debug)]
pub struct PodAdmissionRequest {
    /// The operation that would create them, without its pods.
    pub operation: CreatePods,
    /// The pods.
    pub pods: Vec<NewPod>,
    owner: ObjectKey,
    /// The owner's template at the time of the request.
    source: PodTemplateSpec,
}

/// The results of a request.
#[derive(Clone, Debug)]
pub struct PodAdmissionOutcome {
    /// The request.
    pub request: PodAdmissionRequest,
    /// For each pod its template if a mutation changed it, or the reason why it was denied.
    pub results: Vec<Result<Option<PodTemplateSpec>, String>>,
}

impl PodAdmissionRequest {
    /// Returns the namespace of the pods.
    pub fn namespace(&self) -> &str {
        self.owner.namespace()
    }
}

/// The workloads whose pods need admission.
#[derive(Clone, Debug, Default)]
pub(crate) struct PodAdmission {
    workloads: BTreeMap<ObjectKey, Workload>,
    /// Requests that the leader has not taken yet.
    requests: Vec<PodAdmissionRequest>,
    /// FailedCreate events that the leader has not taken yet.
    pub(super) events: Vec<Event>,
}

#[derive(Clone, Debug, Default)]
struct Workload {
    attempts: Attempts,
    /// The template that `admitted` was derived from.
    source: PodTemplateSpec,
    /// Pods that were admitted and not created yet.
    admitted: Vec<(NewPod, Option<PodTemplateSpec>)>,
    /// The last reconcile proposed pods.
    has_proposed: bool,
}

impl Workload {
    /// Takes the admitted pods that the operation wants, grouped by their template. The pods without a result stay in the operation.
    fn take_admitted(&mut self, create: &mut CreatePods) -> Vec<(Option<PodTemplateSpec>, Vec<NewPod>)> {
        let mut groups: Vec<(Option<PodTemplateSpec>, Vec<NewPod>)> = Vec::new();
        create.pods.retain(|wanted| {
            // Pods that have no ordinal, index or node are interchangeable. An admitted pod keeps the name that the webhooks saw.
            let is_same = |pod: &NewPod| {
                (pod.ordinal, pod.index, &pod.pinned) == (wanted.ordinal, wanted.index, &wanted.pinned)
            };
            let Some(found) = self.admitted.iter().position(|(pod, _)| is_same(pod)) else {
                return true;
            };
            let (pod, template) = self.admitted.remove(found);
            match groups.iter_mut().find(|(known, _)| *known == template) {
                Some((_, pods)) => pods.push(pod),
                None => groups.push((template, vec![pod])),
            }
            false
        });
        groups
    }
}

impl PodAdmission {
    /// Returns how many of its missing pods a workload may plan now, and the reason why the last ones failed. `None`: no webhook or policy
    /// applies. Otherwise Pod Security and quotas are checked later, because a mutation can change their verdict.
    pub(crate) fn allowance(
        &self,
        view: &ReconcileContext,
        owner: &ObjectKey,
        template: &PodTemplateSpec,
        result: &mut ReconcileResult,
        missing: usize,
    ) -> Option<(usize, Option<String>)> {
        if !view.state.may_review_pods(owner.namespace(), template) {
            return None;
        }
        result.needs_admission = true;
        let uid = view.state.records().get(owner).map(|record| record.uid());
        let known = self.workloads.get(owner);
        let Some(workload) = known.filter(|workload| Some(workload.attempts.uid.as_str()) == uid) else {
            return Some((missing, None));
        };
        let is_waiting = workload.attempts.is_running(view.now) || workload.attempts.is_backing_off(view.now);
        let allowed = if is_waiting && workload.admitted.is_empty() {
            0
        } else {
            missing
        };
        Some((allowed, workload.attempts.failure.clone()))
    }

    /// Replaces a step that creates pods with one step for each group of admitted pods, and requests the admission of further pods.
    fn split_step(
        &mut self,
        state: &State,
        key: &ObjectKey,
        mut create: CreatePods,
        step: &Step,
        now: i64,
    ) -> Vec<Step> {
        // The reconciler has just read the owner and its revision from this state.
        let Ok(source) = state.source_template(&create) else {
            return Vec::new();
        };
        let workload = self.workloads.entry(key.clone()).or_default();
        if workload.attempts.uid != create.uid {
            *workload = Workload {
                attempts: Attempts::new(&create.uid),
                ..Workload::default()
            };
        }
        let groups = match workload.source == source {
            true => workload.take_admitted(&mut create),
            false => Vec::new(),
        };
        let waiting = std::mem::take(&mut create.pods);
        let (mut steps, mut error) = (Vec::new(), None);
        for (admitted, mut pods) in groups {
            let (allowed, reason) =
                allowed_pods(state, key, admitted.as_ref().unwrap_or(&source), pods.len());
            error = error.or(reason);
            pods.truncate(allowed);
            if !pods.is_empty() {
                let operation = CreatePods {
                    pods,
                    admitted,
                    ..create.clone()
                };
                steps.push(creation_step(key, operation, step, now));
            }
        }
        workload.has_proposed |= !steps.is_empty();
        if let Some(error) = error {
            self.events.push(workload.attempts.fail(key, error, now));
        } else if !steps.is_empty() && !workload.attempts.is_backing_off(now) {
            (workload.attempts.failure, workload.attempts.failures) = (None, 0);
            workload.attempts.successes = workload.attempts.successes.saturating_add(1);
        }
        if !waiting.is_empty() && !workload.attempts.is_running(now) && !workload.attempts.is_backing_off(now)
        {
            workload.attempts.running_since = Some(now);
            let count = REQUEST_PODS_MAX.min(1 << workload.attempts.successes.min(16));
            self.requests.push(PodAdmissionRequest {
                operation: create,
                pods: waiting.into_iter().take(count).collect(),
                owner: key.clone(),
                source,
            });
        }
        steps
    }
}

/// Returns how many pods of an admitted template Pod Security and the quotas allow, and the reason for rejecting the rest.
fn allowed_pods(
    state: &State,
    owner: &ObjectKey,
    template: &PodTemplateSpec,
    wanted: usize,
) -> (usize, Option<String>) {
    if let Some(error) = state.pod_security_error(owner.namespace(), owner.name(), template) {
        return (0, Some(error));
    }
    let allowance = state.pod_allowance(owner.namespace(), template, wanted);
    (allowance.pods, allowance.reason)
}

/// Returns a step like `planned` for some of its pods.
pub(super) fn creation_step(key: &ObjectKey, operation: CreatePods, planned: &Step, now: i64) -> Step {
    let subject = EventSubject {
        key,
        uid: &operation.uid,
        version: "",
        now,
    };
    let names = operation.pods.iter().map(|pod| pod.name.as_str());
    let events = subject.pod_events("SuccessfulCreate", "Created", names);
    Step {
        preconditions: planned.preconditions.clone(),
        operations: vec![Op::CreatePods(Box::new(operation))],
        events,
        level: planned.level,
    }
}

impl Reconciler {
    /// Returns the requests that the leader must start, and the events that it must record.
    pub fn take_admission_work(&mut self) -> (Vec<PodAdmissionRequest>, Vec<Event>) {
        let admission = &mut self.pod_admission;
        (
            std::mem::take(&mut admission.requests),
            std::mem::take(&mut admission.events),
        )
    }

    /// Records the results of a request, and wakes its workload.
    pub fn record_admission(&mut self, outcome: PodAdmissionOutcome, now: i64) {
        let PodAdmissionOutcome { request, results } = outcome;
        let known = self.pod_admission.workloads.get_mut(&request.owner);
        let Some(workload) = known.filter(|workload| workload.attempts.uid == request.operation.uid) else {
            return; // the workload was deleted, or the reconciler was rebuilt
        };
        (workload.attempts.running_since, workload.source) = (None, request.source);
        workload.admitted.clear();
        let mut error = None;
        for (pod, result) in request.pods.into_iter().zip(results) {
            match result {
                Ok(template) => workload.admitted.push((pod, template)),
                Err(message) => error = error.or(Some(message)),
            }
        }
        if let Some(error) = error {
            self.pod_admission
                .events
                .push(workload.attempts.fail(&request.owner, error, now));
        }
        self.triggers.keys.insert(request.owner);
    }

    /// Holds back the pods in one turn's steps that are not admitted yet. `reviewed` are the workloads whose pods need admission.
    pub(super) fn hold_back_pods<'k>(
        &mut self,
        state: &State,
        steps: &mut Vec<(&'k ObjectKey, Step)>,
        reviewed: &BTreeSet<&'k ObjectKey>,
        reconciled: impl Iterator<Item = &'k ObjectKey>,
    ) {
        let (admission, now) = (&mut self.pod_admission, self.now);
        if reviewed.is_empty() && admission.workloads.is_empty() {
            return;
        }
        // Each attempt calls the webhooks again, so a workload whose pods Raft rejects must back off too.
        for key in reviewed {
            if let Some(workload) = admission.workloads.get_mut(*key)
                && std::mem::take(&mut workload.has_proposed)
                && self.rejected.contains(key)
            {
                workload.attempts.back_off(now);
            }
        }
        let earlier_events = admission.events.len();
        for (key, step) in std::mem::take(steps) {
            match step.operations.as_slice() {
                [Op::CreatePods(create)] if reviewed.contains(key) => {
                    let admitted = admission.split_step(state, key, CreatePods::clone(create), &step, now);
                    steps.extend(admitted.into_iter().map(|step| (key, step)));
                }
                _ => steps.push((key, step)),
            }
        }
        let has_new_failure = admission.events.len() > earlier_events;
        for key in reconciled {
            let Some(workload) = admission.workloads.get_mut(key) else {
                continue;
            };
            workload.admitted.clear();
            if !reviewed.contains(key) && !workload.attempts.is_running(now) {
                admission.workloads.remove(key);
            } else if has_new_failure && workload.attempts.failure.is_some() {
                self.queue.add(key.clone(), now); // writes the condition
            } else if workload.attempts.is_backing_off(now) {
                self.queue.add(key.clone(), workload.attempts.not_before);
            } else if workload.attempts.is_running(now) {
                // The timer also keeps the leader's full reconcile from mistaking the missing pods for a missed change.
                self.queue.add(key.clone(), now.saturating_add(BACKOFF_MS_MAX));
            }
        }
    }
}
