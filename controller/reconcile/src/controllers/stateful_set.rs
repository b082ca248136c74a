//! The StatefulSet controller: pods with ordinals, each replaced by a pod of the same name.
//!
//! A name is free only after its pod is deleted, and a pod on a lost node is deleted only when it cannot be running ([`super::node`]).
//! So an ordinal never has two pods. [`order`] picks the next pods, and [`super::revisions`] stores the templates.

mod claims;
mod managed;
mod order;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use model::kinds::stateful_set::{PARALLEL, REVISION, is_on_delete, max_unavailable, partition};
use model::{Kind, object};
use proto::state::v1::NewPod;
use proto::v1::{ObjectMeta, StatefulSet, StatefulSetSpec, StatefulSetStatus};
use state::event::EventSubject;
use state::identity;
use state::key::ObjectKey;
use state::kinds::pod_ordinal;
use state::node_view::endpoints::is_selected_by_service;
use state::record::{PodRecord, ROUTING_WAIT_MS_MAX, is_recently_ready, may_be_unrouted, millis};

use super::config_rollout::current_template;
use super::replica_set::{PodAdopter, add_create_steps, admitted_pod_count, adopt_object, adoptable, pods};
use super::revisions::{RevisionOwner, Revisions, write_status};
use super::{BATCH_MAX, ReconcileContext, ReconcileResult, delete, expect_version, status_metadata};
use crate::rollout::{self, Decision, Target};
use order::{ObservedPod, OrderingRules, OrdinalPlan, PodStage};

/// Shortest time from the creation of a pod that has finished, for example because its node rejected it, to its replacement.
const BACKOFF_MS: i64 = 10_000;

pub(super) fn reconcile(view: &ReconcileContext, key: &ObjectKey) -> ReconcileResult {
    let mut result = ReconcileResult::default();
    let Some(record) = view.state.records().get(key) else {
        return result;
    };
    if let Some(set) = record.typed::<StatefulSet>()
        && let (Some(meta), Some(spec)) = (&set.metadata, &set.spec)
        && !record.is_terminating()
        && !view.is_namespace_terminating(key.namespace())
    {
        let sync = StatefulSetSync {
            view,
            key,
            set,
            meta,
            spec,
        };
        sync.run(&mut result);
    }
    result
}

/// The pods of a set by their ordinals.
type Pods<'a> = BTreeMap<i32, (&'a ObjectKey, &'a PodRecord)>;

/// One reconcile of a StatefulSet.
struct StatefulSetSync<'a> {
    view: &'a ReconcileContext<'a>,
    key: &'a ObjectKey,
    set: &'a StatefulSet,
    meta: &'a ObjectMeta,
    spec: &'a StatefulSetSpec,
}

impl StatefulSetSync<'_> {
    fn run(&self, result: &mut ReconcileResult) {
        if self.adopt(result) {
            return; // pods are counted once the change of ownership is applied
        }
        let pods = self.pods();
        let Some(template) = &current_template(self.view, self.key) else {
            return;
        };
        let owner = RevisionOwner {
            view: self.view,
            key: self.key,
            meta: self.meta,
            template,
            limit: self.spec.revision_history_limit,
        };
        let lowest = pods.values().next().map(|(_, pod)| revision_of(pod));
        let current_name = self
            .set
            .status
            .as_ref()
            .map(|status| status.current_revision.as_str());
        let current_name = current_name
            .filter(|current_name| !current_name.is_empty())
            .or(lowest);
        let Some(mut revisions) = Revisions::sync(&owner, result, current_name) else {
            return; // the template must be stored as a revision before pods are created from it
        };
        let mut observed: BTreeMap<i32, ObservedPod> = pods
            .iter()
            .map(|(ordinal, (key, pod))| {
                let observed = ObservedPod {
                    stage: self.pod_stage(result, key, pod),
                    outdated: revision_of(pod) != revisions.update,
                };
                (*ordinal, observed)
            })
            .collect();
        let rules = self.ordering_rules();
        let decision = self.advance_rollout(&rules, &observed, &pods, &revisions);
        let split = decision
            .as_ref()
            .and_then(|it| managed::split_revisions(it, &rules, &mut observed, &pods, &revisions));
        self.unblock_rotation(&rules, &mut observed, &pods);
        revisions.current = split.map_or(revisions.current, |split| split.lower);
        result.requeue(decision.as_ref().and_then(|it| it.requeue_at));
        let next = match decision.as_ref().map(|it| it.target) {
            Some(Target::Hold) => OrdinalPlan::default(),
            _ => rules.plan(&observed),
        };
        if self.sync_claims(result, &rules, &pods, &next) {
            return; // the claims' owners must be updated before their pods are deleted
        }
        self.delete(result, &next.deleted, &pods);
        let first_updated = split.map_or(rules.updated.start, |split| split.first_updated);
        let (old, new): (Vec<i32>, Vec<i32>) = next
            .created
            .into_iter()
            .partition(|ordinal| !is_on_delete(self.spec) && *ordinal < first_updated);
        self.create(result, &old, revisions.current);
        self.create(result, &new, revisions.update);
        revisions.create_missing(&owner, result, decision.as_ref());
        let stable = decision
            .iter()
            .flat_map(|it| rollout::retained_revisions(&it.status));
        let used: BTreeSet<&str> = pods
            .values()
            .map(|(_, pod)| revision_of(pod))
            .chain(stable)
            .collect();
        revisions.prune_history(&owner, result, |name| used.contains(name));
        self.update_status(result, &rules, &observed, &pods, &revisions, decision);
    }

    fn ordering_rules(&self) -> OrderingRules {
        let start = self.spec.ordinals.as_ref().map_or(0, |ordinals| ordinals.start);
        let end = start.saturating_add(self.spec.replicas.unwrap_or(1).max(0));
        let kept = start.saturating_add(partition(self.spec)).min(end);
        let updated: Range<i32> = match is_on_delete(self.spec) {
            true => end..end,
            false => kept..end,
        };
        OrderingRules {
            wanted: start..end,
            ordered: self.spec.pod_management_policy != PARALLEL,
            updated,
            unavailable_max: usize::try_from(max_unavailable(self.spec)).unwrap_or(1),
        }
    }

    /// Returns the set's pods. Owned pods without an ordinal or with another set's name are ignored.
    fn pods(&self) -> Pods<'_> {
        let owned = pods(self.view.state, &self.meta.uid);
        let numbered = owned.filter_map(|(key, pod)| Some((self.ordinal(key, pod)?, (key, pod))));
        numbered.collect()
    }

    fn ordinal(&self, key: &ObjectKey, pod: &PodRecord) -> Option<i32> {
        pod.ordinal
            .filter(|number| key.name() == pod_ordinal::pod_name(self.key.name(), *number))
    }

    fn pod_stage(&self, result: &mut ReconcileResult, key: &ObjectKey, pod: &PodRecord) -> PodStage {
        if pod.deleted.is_some() {
            return PodStage::Terminating;
        }
        if pod.status.finished {
            let created = millis(pod.created.as_ref());
            let next = created.saturating_add(BACKOFF_MS);
            // A creation time in the future means that the clock was set back.
            let due = next <= self.view.now || created > self.view.now;
            if !due {
                result.requeue(Some(next));
            }
            return PodStage::Finished { due };
        }
        if !pod.status.ready {
            // `routing_revision` is 0 until the first change of readiness, so 0 means that the pod was never ready.
            return match pod.routing_revision {
                0 => PodStage::Starting,
                _ => PodStage::Unready,
            };
        }
        let since = pod.status.ready_since;
        let wait = i64::from(self.spec.min_ready_seconds.max(0)) * 1000;
        if is_recently_ready(since, wait, self.view.now) {
            result.requeue(Some(since.saturating_add(wait)));
            return PodStage::Ready;
        }
        // As for a Deployment, the pod is not available until every node routes to it.
        let is_propagating =
            pod.routing_revision > self.view.settled && may_be_unrouted(since, self.view.now);
        if is_propagating && is_selected_by_service(self.view.state, key, pod) {
            result.requeue(Some(since.saturating_add(ROUTING_WAIT_MS_MAX)));
            result.requeue_at_revision = result
                .requeue_at_revision
                .into_iter()
                .chain([pod.routing_revision])
                .min();
            return PodStage::Ready;
        }
        PodStage::Available
    }

    fn subject(&self) -> EventSubject<'_> {
        EventSubject {
            key: self.key,
            uid: &self.meta.uid,
            version: &self.meta.resource_version,
            now: self.view.now,
        }
    }

    fn delete(&self, result: &mut ReconcileResult, ordinals: &[i32], pods: &Pods) {
        let gone: Vec<_> = ordinals.iter().filter_map(|ordinal| pods.get(ordinal)).collect();
        for gone in gone.chunks(BATCH_MAX) {
            let names = gone.iter().map(|(key, _)| key.name());
            let events = self.subject().pod_events("SuccessfulDelete", "Deleted", names);
            let deletes = gone.iter().map(|(key, pod)| delete(key, &pod.uid, "Background"));
            let unchanged = expect_version(self.key, &self.meta.resource_version);
            result.add_step(vec![unchanged], deletes.collect(), events);
            result.changed.extend(gone.iter().map(|(key, _)| (*key).clone()));
        }
    }

    /// Creates pods from a revision if their names are free. Uids derive from the set, the ordinal and the state's revision, so a late
    /// command of an old leader creates no duplicate.
    fn create(&self, result: &mut ReconcileResult, ordinals: &[i32], revision: &str) {
        let state = self.view.state;
        let spec = self
            .spec
            .template
            .as_ref()
            .and_then(|template| template.spec.as_ref());
        let account = spec.map_or("", |spec| &spec.service_account_name);
        if !state.has_service_account(self.key.namespace(), account) {
            return; // `ctl why` reports this, and creating the ServiceAccount wakes the set
        }
        let now = state.revision().to_string();
        let named = ordinals
            .iter()
            .map(|number| (*number, pod_ordinal::pod_name(self.key.name(), *number)));
        let free = named.filter(|(_, name)| !state.has_record(Kind::Pod, self.key.namespace(), name));
        let mut new: Vec<NewPod> = free
            .map(|(number, name)| NewPod {
                uid: identity::uid(&[&self.meta.uid, &now, &name]),
                name,
                ordinal: Some(number),
                ..NewPod::default()
            })
            .collect();
        let template = state.revision_template(self.key.namespace(), revision);
        let (allowed_count, _) = admitted_pod_count(self.view, self.key, template, result, new.len());
        new.truncate(allowed_count); // `ctl why` reports the quota that blocks the rest
        let unchanged = expect_version(self.key, &self.meta.resource_version);
        add_create_steps(self.subject(), &unchanged, result, new, revision);
    }

    /// Adopts orphaned pods and revisions, and releases pods that no longer match the selector (Kubernetes,
    /// pkg/controller/statefulset/stateful_set.go, getPodsForStatefulSet). Returns whether there were any.
    fn adopt(&self, result: &mut ReconcileResult) -> bool {
        let Some(selector) = &self.spec.selector else {
            return false;
        };
        let state = self.view.state;
        let prefix = format!("{}-", self.key.name());
        let revisions = adoptable(state, Kind::ControllerRevision, self.key.namespace(), selector)
            .into_iter()
            .filter(|(key, _)| key.name().starts_with(&prefix));
        let pods = adoptable(state, Kind::Pod, self.key.namespace(), selector)
            .into_iter()
            .filter(|(key, record)| record.pod().is_some_and(|pod| self.ordinal(key, pod).is_some()));
        let orphans: Vec<_> = revisions.chain(pods).collect();
        for (orphan, record) in &orphans {
            adopt_object(
                result,
                orphan,
                record.object(orphan),
                Kind::StatefulSet,
                self.meta,
            );
        }
        let adopter = PodAdopter {
            view: self.view,
            key: self.key,
            meta: self.meta,
            selector: Some(selector),
            template: self.spec.template.as_ref(),
        };
        adopter.release(result) || !orphans.is_empty()
    }

    fn update_status(
        &self,
        result: &mut ReconcileResult,
        rules: &OrderingRules,
        observed: &BTreeMap<i32, ObservedPod>,
        pods: &Pods,
        revisions: &Revisions,
        decision: Option<Decision>,
    ) {
        let (rollout, events) = decision.map(|it| (it.status, it.events)).unzip();
        let count = |counts: &dyn Fn(&PodRecord) -> bool| {
            let active = pods.values().filter(|(_, pod)| pod.is_active() && counts(pod));
            i32::try_from(active.count()).unwrap_or(i32::MAX)
        };
        let of = |revision: &str| count(&|pod| revision_of(pod) == revision);
        let available = observed.values().filter(|pod| pod.stage == PodStage::Available);
        let mut status = StatefulSetStatus {
            config: self.set.status.as_ref().and_then(|it| it.config.clone()),
            observed_generation: self.meta.generation,
            rollout,
            replicas: count(&|_| true),
            ready_replicas: count(&|pod| pod.status.ready),
            available_replicas: i32::try_from(available.count()).unwrap_or(i32::MAX),
            updated_replicas: of(revisions.update),
            current_replicas: of(revisions.current),
            current_revision: revisions.current.to_owned(),
            update_revision: revisions.update.to_owned(),
            conditions: self
                .set
                .status
                .iter()
                .flat_map(|it| it.conditions.clone())
                .collect(),
        };
        let wanted = i32::try_from(rules.wanted.len()).unwrap_or(i32::MAX);
        let before = self.set.status.as_ref().and_then(|it| it.rollout.as_deref());
        let after = status.rollout.as_deref();
        rollout::sync_stalled(&mut status.conditions, self.subject(), before, after);
        let is_accepted = after.is_none_or(|it| !rollout::has_failed(it) && it.canary.is_none());
        if is_accepted && [status.replicas, status.updated_replicas, status.ready_replicas] == [wanted; 3] {
            status.current_revision.clone_from(&status.update_revision);
            status.current_replicas = status.updated_replicas;
        }
        if self.set.status.as_ref() == Some(&status) {
            return;
        }
        let events = events.or_else(|| status.config.as_ref().map(|_| Vec::new()));
        let object = StatefulSet {
            metadata: Some(status_metadata(self.meta)),
            status: Some(status),
            ..Default::default()
        };
        write_status(result, self.subject(), object::from(object), events);
    }
}

/// Returns the name of the revision that a pod was created from.
fn revision_of(pod: &PodRecord) -> &str {
    pod.template.labels().get(REVISION).map_or("", String::as_str)
}
