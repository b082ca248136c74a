//! Pod: containers that share a node, an address and volumes.

mod change;
mod summary;

use proto::v1::{Condition, Pod, PodStatus};

use crate::rules::{
    self, About, Cell, Least, MadeBy, Pods, Progress, Rank, Rules, Scope, Status, cell, wide,
};
use crate::validate::limits::POD_NAMES_BYTES_MAX;
use crate::validate::{self, Errors};
use crate::{at_most_once, default, name, sidecar};

pub use summary::{Summary, end_text, summary};

/// A longer reason would make the table row unreadable.
const REASON_CHARS_MAX: usize = 80;

impl Rules for Pod {
    const ABOUT: About = About {
        api_version: "v1",
        plural: "pods",
        short: &["po"],
        categories: &["all"],
        scope: Scope::Namespaced,
        name: name::dns1123_subdomain,
        made_by: MadeBy::People,
        pruned: true,
        read_by: Least::View,
        written_by: Least::Edit,
        stored: true,
        rank: Rank::Pod,
        idle: None,
    };

    fn complete(&mut self) {
        if let Some(spec) = &mut self.spec {
            default::pod_spec(spec);
            // As in Kubernetes, this default applies only to pods, not to templates.
            default::text(&mut spec.service_account_name, default::SERVICE_ACCOUNT);
        }
    }

    fn check(&self, errors: &mut Errors) {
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
            Some(spec) => validate::pod::spec(errors, "spec", spec),
            None => errors.add("spec", "is required"),
        }
    }

    fn check_change(&self, before: &Self, errors: &mut Errors) {
        if let (Some(before), Some(after)) = (&before.spec, &self.spec) {
            change::check(errors, before, after);
        }
        // The annotation is immutable, because the node reads it when the pod starts.
        let asked = |pod: &Self| {
            let meta = pod.metadata.as_ref();
            meta.is_some_and(|meta| at_most_once::is_asked(&meta.annotations))
        };
        if asked(before) != asked(self) {
            errors.add(
                format!("metadata.annotations[{}]", at_most_once::ANNOTATION),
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
        let Summary { word, reason, .. } = summary(self, now);
        if status.phase == "Failed" {
            return Progress::Failed(reason);
        }
        if rules::holds(&status.conditions, "Ready", "True") {
            return Progress::Reached;
        }
        let name = self.metadata.as_ref().map_or("", |meta| &meta.name);
        let dash = if reason.is_empty() { "" } else { ": " };
        Progress::Waiting(format!("pod/{name} {word}{dash}{reason}"))
    }

    fn pods(&mut self) -> Option<Pods<'_>> {
        None
    }

    fn row(&self, now: i64) -> Vec<Cell> {
        let Summary {
            ready,
            restarts,
            word,
            reason,
        } = summary(self, now);
        let containers = self
            .spec
            .as_ref()
            .map_or(0, |spec| sidecar::lasting(spec).count());
        vec![
            rules::name(self),
            cell("READY", format!("{ready}/{containers}")),
            cell("STATUS", word),
            cell("RESTARTS", restarts),
            rules::age(self, now),
            wide("IP", self.status.as_ref().map_or("", |status| &status.pod_ip)),
            wide("NODE", self.spec.as_ref().map_or("", |spec| &spec.node_name)),
            // The free-text column must come last.
            cell("REASON", shortened(reason)),
        ]
    }
}

impl Status for PodStatus {
    fn first() -> Self {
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
fn shortened(reason: String) -> String {
    match reason.char_indices().nth(REASON_CHARS_MAX) {
        None => reason,
        Some((end, _)) => format!("{}...", reason[..end].trim_end()),
    }
}
