//! Stores the current and past templates of a StatefulSet or DaemonSet as ControllerRevisions.

use model::apply::equality;
use model::kinds::daemon_set::revision_hash;
use model::kinds::stateful_set::REVISION;
use model::name::{SUBDOMAIN_MAX, validate_label_value};
use model::pod_spec::template_hash;
use model::{Kind, object};
use proto::Feature;
use proto::state::v1::Put;
use proto::state::v1::operation::Operation as Op;
use proto::v1::{ControllerRevision, ControllerRevisionData, Object, ObjectMeta, PodTemplateSpec};
use state::event::{EventSubject, PendingEvent};
use state::identity;
use state::key::ObjectKey;
use state::record::controller_ref;

use super::replica_set::controller_reference;
use super::{ReconcileContext, ReconcileResult, delete, expect_absent, expect_version, set_status};
use crate::rollout::{Decision, RevisionCounts};

/// The user's note on the cause of a change. The revision keeps it for `rollout history`.
const CHANGE_CAUSE: &str = "kubernetes.io/change-cause";
/// The default of `revisionHistoryLimit`.
const DEFAULT_HISTORY_LIMIT: i32 = 10;

/// A workload that has revisions.
pub(super) struct RevisionOwner<'a> {
    pub(super) view: &'a ReconcileContext<'a>,
    pub(super) key: &'a ObjectKey,
    pub(super) meta: &'a ObjectMeta,
    /// The template for new pods.
    pub(super) template: &'a PodTemplateSpec,
    /// Its `revisionHistoryLimit`.
    pub(super) limit: Option<i32>,
}

/// The revisions of a workload.
pub(super) struct Revisions<'a> {
    /// All revisions, oldest first.
    all: Vec<(&'a ObjectKey, &'a ControllerRevision)>,
    /// The name of the revision that all pods should have.
    pub(super) update: &'a str,
    /// The template of that revision.
    pub(super) template: &'a PodTemplateSpec,
    /// The name of the last revision that all pods had.
    pub(super) current: &'a str,
}

impl<'a> Revisions<'a> {
    /// Returns `None` and adds a step to store the template if it has no revision yet. `current_name` is the last revision that all pods had, if
    /// known.
    pub(super) fn sync(
        owner: &RevisionOwner<'a>,
        result: &mut ReconcileResult,
        current_name: Option<&str>,
    ) -> Option<Revisions<'a>> {
        let (template, uid) = (owner.template, &owner.meta.uid);
        let owned = owner.view.state.owned(uid).filter(|(_, record)| {
            let manager = controller_ref(record.owners());
            !record.is_terminating() && manager.is_some_and(|manager| manager.uid == *uid)
        });
        let mut all: Vec<_> = owned
            .filter_map(|(key, record)| Some((key, record.typed::<ControllerRevision>()?)))
            .collect();
        all.sort_by_key(|(key, kept)| (kept.revision, *key));
        let newest = all.last().map_or(0, |(_, kept)| kept.revision);
        let kept = |kept: &ControllerRevision, is: fn(&PodTemplateSpec, &PodTemplateSpec) -> bool| {
            let stored = kept.data.as_ref().and_then(|data| data.template.as_ref());
            stored.is_some_and(|stored| is(stored, template))
        };
        // Prefer an exact match to an equivalent template, which would replace the running pods.
        let exact = all.iter().rev().find(|(_, one)| kept(one, PartialEq::eq));
        let found = exact.or_else(|| {
            all.iter()
                .rev()
                .find(|(_, one)| kept(one, equality::templates_equal))
        });
        let Some((key, update)) = found.copied() else {
            create_revision(owner, result, newest.saturating_add(1));
            return None;
        };
        for (own_key, stored) in &all {
            // After a rollback the revision gets the newest number.
            let is_renumbered = *own_key == key && update.revision < newest;
            let label = hash_label(owner, own_key.name());
            let meta = stored.metadata.as_ref();
            let label = label.filter(|(name, _)| meta.is_some_and(|meta| !meta.labels.contains_key(*name)));
            if !is_renumbered && label.is_none() {
                continue;
            }
            let mut changed = (*stored).clone();
            if is_renumbered {
                changed.revision = newest.saturating_add(1);
            }
            let labels = &mut changed.metadata.get_or_insert_default().labels;
            labels.extend(label.map(|(name, hash)| (name.to_owned(), hash.to_owned())));
            result.changed.push((*own_key).clone());
            result.put(
                own_key,
                meta.map_or("", |meta| &meta.resource_version),
                object::from(changed),
            );
        }
        let update = key.name();
        let current =
            current_name.and_then(|current_name| all.iter().find(|(key, _)| key.name() == current_name));
        Some(Revisions {
            current: current.map_or(update, |(key, _)| key.name()),
            update,
            template,
            all,
        })
    }

    /// Stores the revision that a managed rollout lacks, if any.
    pub(super) fn create_missing(
        &self,
        owner: &RevisionOwner,
        result: &mut ReconcileResult,
        decision: Option<&Decision>,
    ) {
        // A pending renumbering of the template's revision takes the next number.
        if let Some(template) = decision.and_then(|it| it.missing_revision.as_ref())
            && let Some((key, newest)) = self.all.last()
        {
            let step = if key.name() == self.update { 1 } else { 2 };
            create_revision(
                &RevisionOwner { template, ..*owner },
                result,
                newest.revision.saturating_add(step),
            );
        }
    }

    /// Returns the name if such a revision exists.
    pub(super) fn find(&self, name: &str) -> Option<&'a str> {
        self.all
            .iter()
            .map(|(key, _)| key.name())
            .find(|own| *own == name)
    }

    /// Counts pods by revision. Each pod is its revision label and its availability, and `label` maps a revision's name to that label.
    pub(super) fn count_pods(
        &self,
        pods: &mut dyn Iterator<Item = (&str, bool)>,
        label: fn(&str) -> &str,
    ) -> Vec<RevisionCounts<'a>> {
        let all = self.all.iter().map(|(key, kept)| RevisionCounts {
            name: key.name(),
            number: kept.revision,
            ..RevisionCounts::default()
        });
        let mut all: Vec<_> = all.collect();
        for (revision, is_available) in pods {
            if let Some(counts) = all.iter_mut().rfind(|it| label(it.name) == revision) {
                counts.active += 1;
                counts.available += i32::from(is_available);
            }
        }
        all
    }

    /// Deletes the oldest unused revisions above the history limit.
    pub(super) fn prune_history(
        &self,
        owner: &RevisionOwner,
        result: &mut ReconcileResult,
        is_used: impl Fn(&str) -> bool,
    ) {
        let limit = owner.limit.unwrap_or(DEFAULT_HISTORY_LIMIT);
        let is_idle = |name: &str| ![self.update, self.current].contains(&name) && !is_used(name);
        let idle: Vec<_> = self.all.iter().filter(|(key, _)| is_idle(key.name())).collect();
        let surplus = idle.len().saturating_sub(usize::try_from(limit).unwrap_or(0));
        for (key, kept) in idle.into_iter().take(surplus) {
            let uid = kept.metadata.as_ref().map_or("", |meta| &meta.uid);
            result.changed.push((*key).clone());
            result.add_operation(delete(key, uid, "Background"), Vec::new());
        }
    }
}

/// Adds the step that writes the status of a StatefulSet or DaemonSet. `rollout_events` is `None` unless the status has `rollout` or
/// `config`. Users, the evidence collector and changes of Secrets also write these fields, so that step needs a precondition.
pub(super) fn write_status(
    result: &mut ReconcileResult,
    subject: EventSubject,
    object: Object,
    rollout_events: Option<Vec<PendingEvent>>,
) {
    let unchanged = rollout_events
        .iter()
        .map(|_| expect_version(subject.key, subject.version))
        .collect();
    result.add_step(
        unchanged,
        vec![set_status(object, Vec::new())],
        rollout_events.unwrap_or_default(),
    );
}

/// Returns the label that holds a revision's hash. For a DaemonSet, its pods have the same label (Kubernetes, pkg/controller/daemon/update.go
/// and pkg/controller/history).
fn hash_label<'a>(owner: &RevisionOwner, revision: &'a str) -> Option<(&'static str, &'a str)> {
    let name = match owner.key.kind {
        Kind::DaemonSet => REVISION,
        _ => "controller.kubernetes.io/hash",
    };
    let hash = revision_hash(revision);
    (owner.view.state.supports(Feature::OtherControllers) && validate_label_value(hash).is_ok())
        .then_some((name, hash))
}

/// Stores the template as a revision. It is named after the template's hash, unless that name is taken.
fn create_revision(owner: &RevisionOwner, result: &mut ReconcileResult, number: i32) {
    let (state, set, template) = (owner.view.state, owner.key.name(), owner.template);
    let hash = template_hash::compute(template);
    let max_len = SUBDOMAIN_MAX - 1 - hash.len();
    let mut name = format!("{}-{hash}", set.get(..max_len).unwrap_or(set));
    for counter in 0_u64.. {
        if !state.has_record(Kind::ControllerRevision, owner.key.namespace(), &name) {
            break;
        }
        let parts = [owner.meta.uid.as_str(), hash.as_str(), &counter.to_string()];
        name = identity::name(&format!("{set}-"), &parts);
    }
    let key = ObjectKey::new(Kind::ControllerRevision, owner.key.namespace(), &name);
    let labels = template.metadata.as_ref().map(|meta| meta.labels.clone());
    let mut labels = labels.unwrap_or_default();
    labels.extend(hash_label(owner, &name).map(|(name, hash)| (name.to_owned(), hash.to_owned())));
    let causes = owner
        .meta
        .annotations
        .iter()
        .filter(|(name, _)| *name == CHANGE_CAUSE);
    let kept = ControllerRevision {
        metadata: Some(ObjectMeta {
            namespace: owner.meta.namespace.clone(),
            uid: identity::uid(&[&owner.meta.uid, &name, &state.revision().to_string()]),
            name,
            labels,
            annotations: causes.map(|(name, text)| (name.clone(), text.clone())).collect(),
            owner_references: vec![controller_reference(owner.key.kind, owner.meta)],
            ..Default::default()
        }),
        data: Some(ControllerRevisionData {
            template: Some(template.clone()),
            raw: None,
        }),
        revision: number,
        ..Default::default()
    };
    let put = Op::Put(Box::new(Put {
        object: Some(object::from(kept)),
    }));
    result.add_step(vec![expect_absent(key.to_proto())], vec![put], Vec::new());
}
