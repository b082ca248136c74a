//! Raises the generation of the workloads whose configuration a command has changed.
//!
//! This happens in the same command, so no client can see new values together with a workload that still counts as rolled out. `kubectl
//! rollout status` then waits for the rollout, although it knows nothing of ConfigMaps.

use std::collections::BTreeMap;

use model::config_rollout::{self, Workload};
use model::{Kind, object};
use proto::Feature;
use proto::v1::Object;

use super::ApplyContext;
use crate::change::{BeforeAfter, Change};
use crate::fields::conditions;
use crate::key::ObjectKey;
use crate::record::Record;

impl ApplyContext {
    /// Marks the users of the ConfigMaps and Secrets whose values this command has changed.
    pub(super) fn mark_config_users(&mut self) {
        let index = &self.state.indices.config_users;
        if index.is_empty() || !self.state.supports(Feature::ConfigRollouts) {
            return;
        }
        let mut users: BTreeMap<ObjectKey, Vec<ObjectKey>> = BTreeMap::new();
        for source in self.changes.iter().filter_map(changed_source) {
            for user in index.users_of(&source) {
                users.entry(user.clone()).or_default().push(source.clone());
            }
        }
        let first_revision = self.changes.first().map_or(0, |change| change.revision);
        for (key, sources) in users {
            self.mark_config_user(key, &sources, first_revision);
        }
    }

    /// Derives the fields that Kubernetes clients see from a new `status.config`: the condition, and the generation, which rises with
    /// the versions as it does with the template.
    pub(super) fn publish_config_status(&self, new: &mut Object, old: &Object) {
        let (Some(after), Some(before)) = (Workload::from_object(new), Workload::from_object(old)) else {
            return;
        };
        if !self.state.supports(Feature::RolloutsInStatus) || after.status.or(before.status).is_none() {
            return;
        }
        let outdated = after.outdated_condition();
        if after.status != before.status && after.revision_template() != before.revision_template() {
            let meta = object::meta_mut(new);
            meta.generation = meta.generation.saturating_add(1);
        }
        if let Some(list) = object::conditions_mut(new) {
            list.retain(|it| outdated.is_some() || it.r#type != config_rollout::OUTDATED);
            *list = conditions::merge(list, outdated.as_slice(), &self.time);
        }
    }

    fn mark_config_user(&mut self, key: ObjectKey, sources: &[ObjectKey], first_revision: u64) {
        let record = self.state.records.get(&key);
        let Some(record @ Record::Whole(stored)) = record.filter(|record| !record.is_terminating()) else {
            return;
        };
        let mut status = Workload::from_object(stored).and_then(|workload| workload.status.cloned());
        // The leader waits briefly for the rest of a change, unless this command has written the workload too.
        if let Some(status) = &mut status
            && record.resource_version() < first_revision
        {
            status.change_time.get_or_insert(self.time);
        }
        // A Secret without a copy cannot be compared with its earlier values.
        if let Some(status) = &mut status
            && self.state.supports(Feature::RolloutsInStatus)
        {
            for entry in status
                .sources
                .iter_mut()
                .filter(|it| it.kind == Kind::Secret.as_str())
            {
                entry.changed |= sources
                    .iter()
                    .any(|it| it.kind == Kind::Secret && it.name() == entry.name);
            }
        }
        let mut marked = stored.as_ref().clone();
        config_rollout::set_status(&mut marked, status);
        let meta = object::meta_mut(&mut marked);
        meta.generation = meta.generation.saturating_add(1);
        self.store(key, marked);
    }
}

/// Returns the key of a ConfigMap or Secret that was created, deleted or given other values.
fn changed_source(change: &Change) -> Option<ObjectKey> {
    if !matches!(change.kind(), Some(Kind::ConfigMap | Kind::Secret)) {
        return None;
    }
    match change.before_after() {
        BeforeAfter::Whole {
            before: Some(before),
            after: Some(after),
        } if config_rollout::has_same_values(before, after) => None,
        _ => ObjectKey::from_object(change.object()),
    }
}
