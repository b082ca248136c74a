//! ReplicaSet: a number of identical pods. A Deployment creates one for each revision.

use proto::v1::{ReplicaSet, ReplicaSetStatus};

use crate::kinds::workload;
use crate::name;
use crate::rules::{
    self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Progress, Scope, WorkloadFields,
    cell,
};
use crate::validate::Errors;

impl KindRules for ReplicaSet {
    const INFO: KindInfo = KindInfo {
        api_version: "apps/v1",
        plural: "replicasets",
        short_names: &["rs"],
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
        if let Some(spec) = &mut self.spec {
            spec.replicas.get_or_insert(1);
            workload::default_template(&mut spec.template);
        }
    }

    fn validate(&self, errors: &mut Errors) {
        let Some(spec) = &self.spec else {
            return errors.missing("spec");
        };
        workload::validate_replicas(errors, spec.replicas);
        errors.range(
            "spec.minReadySeconds".to_owned(),
            spec.min_ready_seconds,
            0,
            i32::MAX,
        );
        workload::validate_selector(errors, spec.selector.as_ref(), spec.template.as_ref());
        workload::validate_template(errors, spec.template.as_ref());
    }

    fn validate_update(&self, before: &Self, errors: &mut Errors) {
        let selector = |it: &Self| it.spec.as_ref().and_then(|spec| spec.selector.clone());
        if selector(before) != selector(self) {
            errors.add("spec.selector", "cannot change");
        }
    }

    fn progress(&self, _: i64) -> Progress {
        let status = self.status.clone().unwrap_or_default();
        let wanted = self.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1);
        let meta = self.metadata.as_ref();
        let (name, generation) = meta.map_or(("", 0), |meta| (meta.name.as_str(), meta.generation));
        let is_observed = status.observed_generation >= generation;
        match is_observed && status.replicas == wanted && status.available_replicas >= wanted {
            true => Progress::Reached,
            false => Progress::Waiting(format!(
                "replicaset/{name}: {} of {wanted} replicas are available",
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
        let spec = self.spec.as_ref();
        let status = self.status.clone().unwrap_or_default();
        let mut row = vec![
            rules::name_cell(self),
            cell("DESIRED", spec.and_then(|spec| spec.replicas).unwrap_or(1)),
            cell("CURRENT", status.replicas),
            cell("READY", status.ready_replicas),
            rules::age_cell(self, now),
        ];
        row.extend(workload::cells(
            spec.and_then(|spec| spec.template.as_ref()),
            spec.and_then(|spec| spec.selector.as_ref()),
        ));
        row
    }
}

rules::status_with_conditions!(ReplicaSetStatus);
