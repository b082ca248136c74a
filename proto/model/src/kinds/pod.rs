//! Pod: containers that share a node, an address and volumes.

mod summary;
mod update;

use std::collections::BTreeSet;

use proto::v1::{Condition, Pod, PodStatus};

use crate::annotations::{at_most_once, isolation, wellknown};
use crate::pod_spec::sidecar;
use crate::rules::{
    self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Progress, Scope, Status,
    WorkloadFields, cell, wide_cell,
};
use crate::validate::limits::POD_NAMES_BYTES_MAX;
use crate::validate::{self, Errors};
use crate::{default, name};

pub use summary::{Summary, describe_termination, summarize};

/// Maximum length of the REASON cell. A longer reason would make the table row unreadable.
const REASON_CHARS_MAX: usize = 80;

impl KindRules for Pod {
    const INFO: KindInfo = KindInfo {
        api_version: "v1",
        plural: "pods",
        short_names: &["po"],
        categories: &["all"],
        scope: Scope::Namespaced,
        validate_name: name::validate_dns1123_subdomain,
        created_by: CreatedBy::Users,
        pruned: true,
        read_by: BuiltinRole::View,
        written_by: BuiltinRole::Edit,
        stored: true,
        rank: CreationOrder::Pod,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {
        if let Some(spec) = &mut self.spec {
            default::default_pod_spec(spec);
            // As in Kubernetes, this default applies only to pods, not to templates.
            default::set_if_empty(&mut spec.service_account_name, default::SERVICE_ACCOUNT);
        }
    }

    fn validate(&self, errors: &mut Errors) {
        let names = self
            .metadata
            .as_ref()
            .map_or(0, |meta| meta.name.len() + meta.namespace.len());
        if names > POD_NAMES_BYTES_MAX {
            let message = format!(
                "has {names} characters with its namespace; at most {POD_NAMES_BYTES_MAX} are allowed, because the node \
                 keeps its logs under both"
            );
            errors.add("metadata.name", message);
        }
        match &self.spec {
            Some(spec) => validate::pod::validate_spec(errors, "spec", spec),
            None => errors.missing("spec"),
        }
    }

    fn validate_update(&self, before: &Self, errors: &mut Errors) {
        if let (Some(before), Some(after)) = (&before.spec, &self.spec) {
            update::validate_update(errors, before, after);
        }
        // The annotations are immutable, because the node reads them when the pod starts.
        let is_at_most_once = |pod: &Self| {
            let meta = pod.metadata.as_ref();
            meta.is_some_and(|meta| at_most_once::is_requested(&meta.annotations))
        };
        let pids_limit = |pod: &Self| isolation::pids_limit(&pod.metadata.as_ref()?.annotations);
        let changed = [
            (is_at_most_once(before) != is_at_most_once(self)).then_some(at_most_once::ANNOTATION),
            (pids_limit(before) != pids_limit(self)).then_some(isolation::PIDS_LIMIT),
        ];
        // Pod Security does not evaluate an update of the metadata, so a new AppArmor annotation would bypass it.
        let [old, new] = [before, self].map(|pod| {
            let all = pod.metadata.iter().flat_map(|meta| &meta.annotations);
            BTreeSet::from_iter(all.filter(|(key, _)| key.starts_with(wellknown::APP_ARMOR_PREFIX)))
        });
        let profiles = BTreeSet::from_iter(old.symmetric_difference(&new).map(|(key, _)| key.as_str()));
        for annotation in changed.into_iter().flatten().chain(profiles) {
            errors.add_forbidden(
                format!("metadata.annotations[{annotation}]"),
                "cannot change in a pod: delete the pod and create it again",
            );
        }
    }

    /// The goal is reached when the pod is ready or has succeeded.
    fn progress(&self, now: i64) -> Progress {
        let status = self.status.clone().unwrap_or_default();
        if status.phase == "Succeeded" {
            return Progress::Reached;
        }
        let Summary {
            status: word, reason, ..
        } = summarize(self, now);
        if status.phase == "Failed" {
            return Progress::Failed(reason);
        }
        if rules::has_condition(&status.conditions, "Ready", "True") {
            return Progress::Reached;
        }
        let name = self.metadata.as_ref().map_or("", |meta| &meta.name);
        let dash = if reason.is_empty() { "" } else { ": " };
        Progress::Waiting(format!("pod/{name} {word}{dash}{reason}"))
    }

    fn workload_mut(&mut self) -> Option<WorkloadFields<'_>> {
        None
    }

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let Summary {
            ready,
            restarts,
            status: word,
            reason,
        } = summarize(self, now);
        let containers = self
            .spec
            .as_ref()
            .map_or(0, |spec| sidecar::long_running(spec).count());
        vec![
            rules::name_cell(self),
            cell("READY", format!("{ready}/{containers}")),
            cell("STATUS", word),
            cell("RESTARTS", restarts),
            rules::age_cell(self, now),
            wide_cell("IP", self.status.as_ref().map_or("", |status| &status.pod_ip)),
            wide_cell("NODE", self.spec.as_ref().map_or("", |spec| &spec.node_name)),
            // The free-text column must come last.
            cell("REASON", truncate_reason(reason)),
        ]
    }
}

impl Status for PodStatus {
    fn initial() -> Self {
        Self {
            phase: "Pending".to_owned(),
            ..Self::default()
        }
    }

    fn conditions(&self) -> Option<&Vec<Condition>> {
        Some(&self.conditions)
    }

    fn conditions_mut(&mut self) -> Option<&mut Vec<Condition>> {
        Some(&mut self.conditions)
    }
}

/// Truncates a reason for a table. `ctl describe` and `ctl why` show it in full.
fn truncate_reason(reason: String) -> String {
    match reason.char_indices().nth(REASON_CHARS_MAX) {
        None => reason,
        Some((end, _)) => format!("{}...", reason[..end].trim_end()),
    }
}
