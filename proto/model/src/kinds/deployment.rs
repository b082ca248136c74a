//! Deployment: replicas of a pod template, with revisions.

use proto::v1::int_or_string::Value;
use proto::v1::{
    Deployment, DeploymentSpec, DeploymentStatus, DeploymentStrategy, IntOrString, RollingUpdateDeployment,
};

use crate::annotations::at_most_once;
use crate::kinds::workload;
use crate::rules::{
    self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Progress, Scope, WorkloadFields,
    cell,
};
use crate::validate::Errors;
use crate::{annotations, default, name, rollout};

impl KindRules for Deployment {
    const INFO: KindInfo = KindInfo {
        api_version: "apps/v1",
        plural: "deployments",
        short_names: &["deploy"],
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
        spec.revision_history_limit.get_or_insert(10);
        spec.progress_deadline_seconds.get_or_insert(600);
        let strategy = spec.strategy.get_or_insert_with(DeploymentStrategy::default);
        default::set_if_empty(&mut strategy.r#type, "RollingUpdate");
        if strategy.r#type == "RollingUpdate" {
            let quarter = || IntOrString {
                value: Some(Value::Text("25%".to_owned())),
            };
            let rolling = strategy
                .rolling_update
                .get_or_insert_with(RollingUpdateDeployment::default);
            rolling.max_unavailable.get_or_insert_with(quarter);
            rolling.max_surge.get_or_insert_with(quarter);
        }
        workload::default_template(&mut spec.template);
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
        if let Some(limit) = spec.revision_history_limit {
            errors.range("spec.revisionHistoryLimit".to_owned(), limit, 0, i32::MAX);
        }
        if let Some(seconds) = spec.progress_deadline_seconds
            && seconds <= spec.min_ready_seconds
        {
            let message = format!(
                "must be more than minReadySeconds ({}), is {seconds}",
                spec.min_ready_seconds
            );
            errors.add("spec.progressDeadlineSeconds", message);
        }
        if let Some(written) = &spec.strategy {
            validate_strategy(errors, written);
        }
        let strategy = spec.strategy.as_ref().map_or("", |strategy| &strategy.r#type);
        annotations::rollout::validate_strategy(
            errors,
            self.metadata.as_ref(),
            strategy,
            spec.min_ready_seconds,
        );
        workload::validate_selector(errors, spec.selector.as_ref(), spec.template.as_ref());
        workload::validate_template(errors, spec.template.as_ref());
        validate_at_most_once(errors, spec);
    }

    fn validate_update(&self, before: &Self, errors: &mut Errors) {
        let selector = |it: &Self| it.spec.as_ref().and_then(|spec| spec.selector.clone());
        if selector(before) != selector(self) {
            errors.add(
                "spec.selector",
                "cannot change: delete the deployment and create it again",
            );
        }
    }

    /// Reports the rollout's progress with the messages of `kubectl rollout status`.
    fn progress(&self, _: i64) -> Progress {
        let meta = self.metadata.clone().unwrap_or_default();
        let status = self.status.clone().unwrap_or_default();
        let wanted = self.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1);
        let waiting = |text: String| Progress::Waiting(format!("deployment/{}: {text}", meta.name));
        if status.observed_generation < meta.generation {
            return waiting("waiting for the spec to be observed".to_owned());
        }
        if let Some(progress) = rollout::progress(status.rollout.as_deref(), &waiting) {
            return progress;
        }
        let stuck = status
            .conditions
            .iter()
            .find(|condition| condition.reason == "ProgressDeadlineExceeded");
        if let Some(condition) = stuck {
            return Progress::Failed(format!("exceeded its progress deadline: {}", condition.message));
        }
        if status.updated_replicas < wanted {
            return waiting(format!(
                "{} of {wanted} new replicas have been updated",
                status.updated_replicas
            ));
        }
        if status.replicas > status.updated_replicas {
            return waiting(format!(
                "{} old replicas are pending termination",
                status.replicas - status.updated_replicas
            ));
        }
        if status.available_replicas < status.updated_replicas {
            return waiting(format!(
                "{} of {} updated replicas are available",
                status.available_replicas, status.updated_replicas
            ));
        }
        Progress::Reached
    }

    fn workload_mut(&mut self) -> Option<WorkloadFields<'_>> {
        let spec = self.spec.get_or_insert_default();
        Some(WorkloadFields {
            replicas: Some(&mut spec.replicas),
            template: &mut spec.template,
            rolls_out: true,
        })
    }

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let spec = self.spec.as_ref();
        let wanted = spec.and_then(|spec| spec.replicas).unwrap_or(1);
        let status = self.status.clone().unwrap_or_default();
        let mut row = vec![
            rules::name_cell(self),
            cell("READY", format!("{}/{wanted}", status.ready_replicas)),
            cell("UP-TO-DATE", status.updated_replicas),
            cell("AVAILABLE", status.available_replicas),
            rules::age_cell(self, now),
        ];
        row.extend(workload::cells(
            spec.and_then(|spec| spec.template.as_ref()),
            spec.and_then(|spec| spec.selector.as_ref()),
        ));
        row
    }
}

rules::status_with_conditions!(DeploymentStatus);

/// An at-most-once pod must not run alongside the pod that it replaces, so its rollout cannot surge.
fn validate_at_most_once(errors: &mut Errors, spec: &DeploymentSpec) {
    let meta = spec
        .template
        .as_ref()
        .and_then(|template| template.metadata.as_ref());
    if !meta.is_some_and(|meta| at_most_once::is_requested(&meta.annotations)) {
        return;
    }
    let surge = |strategy: &DeploymentStrategy| match strategy.r#type.as_str() {
        "Recreate" => false,
        _ => {
            let rolling = strategy.rolling_update.as_ref();
            let surge = rolling.and_then(|rolling| rolling.max_surge.as_ref()?.value.clone());
            match surge {
                Some(Value::Number(count)) => count != 0,
                Some(Value::Text(text)) => text.trim_end_matches('%').parse::<i32>() != Ok(0),
                None => true,
            }
        }
    };
    if spec.strategy.as_ref().is_none_or(surge) {
        errors.add(
            "spec.strategy",
            format!(
                "would start new pods beside the old ones, and these ask for {}: write `type: Recreate`, or \
                 `rollingUpdate: {{maxSurge: 0}}`",
                at_most_once::ANNOTATION
            ),
        );
    }
}

fn validate_strategy(errors: &mut Errors, strategy: &DeploymentStrategy) {
    let path = "spec.strategy";
    let Some(rolling) = &strategy.rolling_update else {
        return;
    };
    let path = format!("{path}.rollingUpdate");
    if strategy.r#type == "Recreate" {
        errors.add_forbidden(path, "is for type: RollingUpdate only");
        return;
    }
    let unavailable = workload::validate_int_or_percent(
        errors,
        format!("{path}.maxUnavailable"),
        rolling.max_unavailable.as_ref(),
        true,
    );
    let surge = workload::validate_int_or_percent(
        errors,
        format!("{path}.maxSurge"),
        rolling.max_surge.as_ref(),
        false,
    );
    if unavailable == Some(0) && surge == Some(0) {
        errors.add(
            format!("{path}.maxUnavailable"),
            "must not be 0 with maxSurge: 0: the rollout could not progress",
        );
    }
}
