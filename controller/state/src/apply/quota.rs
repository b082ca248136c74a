//! Enforces ResourceQuotas at the end of a transaction, so that an apply of several objects is accepted or rejected as a whole. Each
//! command also updates `status.used`.

use proto::v1::object::Object as Any;

use super::{ApplyContext, Rejection, RejectionReason, reject};
use crate::record::Record;

impl ApplyContext {
    /// Rejects a transaction that exceeds a quota. `ends`: the number of changes after each operation.
    pub(super) fn check_quotas(&self, ends: &[usize]) -> Result<(), Rejection> {
        for (quota, _) in self.outdated_quotas() {
            let Some(message) = self.state.quota_exceeded_error(&quota) else {
                continue;
            };
            // Blame the last change that adds to the usage.
            let found = self.changes.iter().enumerate().rev().find_map(|(index, change)| {
                let (key, old, new) = change.records()?;
                let adds = self
                    .state
                    .increases_exceeded_usage(&quota, &key, old.as_ref(), new.as_ref());
                (adds && key.namespace() == quota.namespace()).then_some((index, key))
            });
            let Some((change, key)) = found else { continue };
            let operation = ends.partition_point(|end| *end <= change);
            let refusal = reject(
                RejectionReason::Forbidden,
                format!("{key} is forbidden: {message}"),
            );
            return refusal.map_err(|refusal: Rejection| refusal.with_index(operation));
        }
        Ok(())
    }

    /// Writes the current usage to the quotas' status.
    pub(super) fn update_quota_status(&mut self) {
        for (key, status) in self.outdated_quotas() {
            let Some(Record::Whole(object)) = self.state.records.get(&key) else {
                continue;
            };
            let mut object = object.as_ref().clone();
            if let Some(Any::ResourceQuota(quota)) = &mut object.object {
                quota.status = Some(status);
                self.store(key, object);
            }
        }
    }

    /// Returns the quotas whose usage this command has changed.
    fn outdated_quotas(&self) -> Vec<(crate::key::ObjectKey, proto::v1::ResourceQuotaStatus)> {
        if !self.state.has_quotas() {
            return Vec::new();
        }
        if self.replaced {
            return self.state.outdated_quota_statuses(None);
        }
        let mut namespaces: Vec<&str> = Vec::new();
        for change in &self.changes {
            let namespace = change.namespace();
            if namespaces.last() != Some(&namespace) {
                namespaces.push(namespace);
            }
        }
        namespaces.sort_unstable();
        namespaces.dedup();
        self.state.outdated_quota_statuses(Some(&namespaces))
    }
}
