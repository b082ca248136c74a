//! ReplicationController: the user-managed predecessor of ReplicaSet and Deployment (Kubernetes, pkg/apis/core/validation).

use proto::v1::{LabelSelector, ReplicaSet, ReplicaSetSpec, ReplicationController};

use crate::kinds::workload;
use crate::name;
use crate::object::Typed;
use crate::rules::{
    self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Progress, Scope, WorkloadFields,
    cell,
};
use crate::validate::{Errors, validate_labels};

impl KindRules for ReplicationController {
    const INFO: KindInfo = KindInfo {
        api_version: "v1",
        plural: "replicationcontrollers",
        short_names: &["rc"],
        categories: &["all"],
        scope: Scope::Namespaced,
        validate_name: name::validate_dns1123_subdomain,
        created_by: CreatedBy::Users,
        pruned: true,
        read_by: BuiltinRole::View,
        written_by: BuiltinRole::Edit,
        stored: true,
        rank: CreationOrder::Workload,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {
        let Some(spec) = &mut self.spec else { return };
        spec.replicas.get_or_insert(1);
        workload::default_template(&mut spec.template);
        let template = spec
            .template
            .as_ref()
            .and_then(|template| template.metadata.as_ref());
        let Some(template) = template else { return };
        let meta = self.metadata.get_or_insert_default();
        for labels in [&mut spec.selector, &mut meta.labels] {
            if labels.is_empty() {
                labels.clone_from(&template.labels);
            }
        }
    }

    fn validate(&self, errors: &mut Errors) {
        let Some(spec) = &self.spec else {
            return errors.missing("spec");
        };
        workload::validate_replicas(errors, spec.replicas);
        let path = "spec.minReadySeconds".to_owned();
        errors.range(path, spec.min_ready_seconds, 0, i32::MAX);
        validate_labels(errors, "spec.selector", &spec.selector);
        let template = spec
            .template
            .as_ref()
            .and_then(|template| template.metadata.as_ref());
        let has = |(key, value)| template.is_some_and(|meta| meta.labels.get(key) == Some(value));
        if spec.selector.is_empty() {
            errors.add("spec.selector", "must not be empty: it would select every pod");
        } else if !spec.selector.iter().all(has) {
            errors.add("spec.template.metadata.labels", "do not match the selector");
        }
        workload::validate_template(errors, spec.template.as_ref());
    }

    fn validate_update(&self, _: &Self, _: &mut Errors) {}

    fn progress(&self, _: i64) -> Progress {
        let status = self.status.clone().unwrap_or_default();
        let wanted = self.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1);
        let (name, generation) = self
            .metadata
            .as_ref()
            .map_or(("", 0), |meta| (meta.name.as_str(), meta.generation));
        let is_seen = status.observed_generation >= generation;
        match is_seen && status.replicas == wanted && status.available_replicas >= wanted {
            true => Progress::Reached,
            false => Progress::Waiting(format!(
                "replicationcontroller/{name}: {} of {wanted} replicas are available",
                status.available_replicas
            )),
        }
    }

    fn workload_mut(&mut self) -> Option<WorkloadFields<'_>> {
        let spec = self.spec.get_or_insert_default();
        Some(WorkloadFields {
            replicas: Some(&mut spec.replicas),
            template: &mut spec.template,
            rolls_out: false,
        })
    }

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let (spec, status) = (self.spec.clone().unwrap_or_default(), self.status.as_ref());
        let selector = selector(&spec.selector);
        let mut row = vec![
            rules::name_cell(self),
            cell("DESIRED", spec.replicas.unwrap_or(1)),
            cell("CURRENT", status.map_or(0, |status| status.replicas)),
            cell("READY", status.map_or(0, |status| status.ready_replicas)),
            rules::age_cell(self, now),
        ];
        row.extend(workload::cells(spec.template.as_ref(), Some(&selector)));
        row
    }
}

/// Converts a label map to a `LabelSelector`.
pub fn selector(labels: &std::collections::BTreeMap<String, String>) -> LabelSelector {
    LabelSelector {
        match_labels: labels.clone(),
        ..LabelSelector::default()
    }
}

/// Returns the equivalent ReplicaSet.
pub fn as_replica_set(controller: &ReplicationController) -> ReplicaSet {
    let spec = controller.spec.as_ref().map(|spec| ReplicaSetSpec {
        replicas: spec.replicas,
        min_ready_seconds: spec.min_ready_seconds,
        selector: Some(selector(&spec.selector)),
        template: spec.template.clone(),
    });
    ReplicaSet {
        metadata: controller.metadata().cloned(),
        spec,
        status: controller.status().cloned(),
        ..ReplicaSet::default()
    }
}
