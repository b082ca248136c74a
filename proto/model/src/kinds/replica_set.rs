//! ReplicaSet: one revision of a Deployment. The cluster creates it.

use proto::v1::{Condition, ReplicaSet, ReplicaSetStatus};

use crate::rules::{self, About, Cell, Least, MadeBy, Pods, Progress, Rank, Rules, Scope, Status, cell};
use crate::validate::Errors;
use crate::{name, workload};

impl Rules for ReplicaSet {
    const ABOUT: About = About {
        api_version: "apps/v1",
        plural: "replicasets",
        short: &["rs"],
        categories: &["all"],
        scope: Scope::Namespaced,
        name: name::dns1123_subdomain,
        made_by: MadeBy::Cluster {
            instead: Some("Deployment"),
        },
        pruned: false,
        read_by: Least::View,
        written_by: Least::Edit,
        stored: true,
        rank: Rank::Workload,
        idle: None,
    };

    fn complete(&mut self) {
        if let Some(spec) = &mut self.spec {
            spec.replicas.get_or_insert(1);
            workload::complete(&mut spec.template);
        }
    }

    fn check(&self, errors: &mut Errors) {
        let Some(spec) = &self.spec else {
            return errors.add("spec", "is required");
        };
        workload::replicas(errors, spec.replicas);
        errors.range(
            "spec.minReadySeconds".to_owned(),
            spec.min_ready_seconds,
            0,
            i32::MAX,
        );
        workload::selector(errors, spec.selector.as_ref(), spec.template.as_ref());
        workload::template(errors, spec.template.as_ref());
    }

    fn check_change(&self, before: &Self, errors: &mut Errors) {
        let selector = |it: &Self| it.spec.as_ref().and_then(|spec| spec.selector.clone());
        if selector(before) != selector(self) {
            errors.add("spec.selector", "cannot change");
        }
    }

    /// The owning Deployment reports the rollout's progress.
    fn progress(&self, _: i64) -> Progress {
        Progress::Reached
    }

    fn pods(&mut self) -> Option<Pods<'_>> {
        let spec = self.spec.get_or_insert_default();
        Some(Pods {
            replicas: Some(&mut spec.replicas),
            template: &mut spec.template,
            rolls: false,
        })
    }

    fn row(&self, now: i64) -> Vec<Cell> {
        let spec = self.spec.as_ref();
        let status = self.status.clone().unwrap_or_default();
        let mut row = vec![
            rules::name(self),
            cell("DESIRED", spec.and_then(|spec| spec.replicas).unwrap_or(1)),
            cell("CURRENT", status.replicas),
            cell("READY", status.ready_replicas),
            rules::age(self, now),
        ];
        row.extend(workload::cells(
            spec.and_then(|spec| spec.template.as_ref()),
            spec.and_then(|spec| spec.selector.as_ref()),
        ));
        row
    }
}

impl Status for ReplicaSetStatus {
    fn first() -> Self {
        Self::default()
    }

    fn conditions(&self) -> Option<&Vec<Condition>> {
        Some(&self.conditions)
    }

    fn conditions_mut(&mut self) -> Option<&mut Vec<Condition>> {
        Some(&mut self.conditions)
    }
}
