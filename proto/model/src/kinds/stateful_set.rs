//! StatefulSet: pods with stable identities.

use std::collections::BTreeSet;

use proto::v1::int_or_string::Value;
use proto::v1::volume::Source;
use proto::v1::{
    PersistentVolumeClaim, PersistentVolumeClaimVolumeSource, PodSpec, StatefulSet, StatefulSetSpec,
    StatefulSetStatus, StatefulSetUpdateStrategy, Volume,
};

use super::persistent_volume_claim as claim;

use crate::kinds::workload;
use crate::rules::{
    self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Progress, Scope, WorkloadFields,
    cell,
};
use crate::validate::{self, Errors};
use crate::{InvalidValue, Kind, annotations, default, name, rollout};

/// The pod management policy that creates and terminates all pods in parallel.
pub const PARALLEL: &str = "Parallel";
/// The update strategy that replaces a pod only after a user deletes it.
pub const ON_DELETE: &str = "OnDelete";
/// The pod label that holds the pod's name.
pub const POD_NAME: &str = "statefulset.kubernetes.io/pod-name";
/// The pod label that holds the ordinal.
pub const POD_INDEX: &str = "apps.kubernetes.io/pod-index";
/// The pod label that holds the revision's name.
pub const REVISION: &str = "controller-revision-hash";

/// Maximum name length. The name must fit in a label value with a hash suffix, and in a host name with an ordinal suffix.
const NAME_MAX: usize = 52;

impl KindRules for StatefulSet {
    const INFO: KindInfo = KindInfo {
        api_version: "apps/v1",
        plural: "statefulsets",
        short_names: &["sts"],
        categories: &["all"],
        scope: Scope::Namespaced,
        validate_name,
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
        default::set_if_empty(&mut spec.pod_management_policy, "OrderedReady");
        let strategy = spec.update_strategy.get_or_insert_default();
        default::set_if_empty(&mut strategy.r#type, "RollingUpdate");
        workload::default_template(&mut spec.template);
        for template in &mut spec.volume_claim_templates {
            // Manifests exported from a cluster set `status`, `apiVersion` and `kind` in claim templates, so normalize these fields.
            template.status = None;
            for (value, is) in [
                (
                    &mut template.api_version,
                    Kind::PersistentVolumeClaim.api_version(),
                ),
                (&mut template.kind, Kind::PersistentVolumeClaim.as_str()),
            ] {
                if value == is {
                    value.clear();
                }
            }
            if let Some(spec) = &mut template.spec {
                claim::default_spec(template.metadata.as_ref(), spec);
            }
        }
    }

    fn validate(&self, errors: &mut Errors) {
        let Some(spec) = &self.spec else {
            return errors.missing("spec");
        };
        workload::validate_replicas(errors, spec.replicas);
        let start = spec.ordinals.as_ref().map_or(0, |ordinals| ordinals.start);
        for (path, number) in [
            ("spec.minReadySeconds", spec.min_ready_seconds),
            (
                "spec.revisionHistoryLimit",
                spec.revision_history_limit.unwrap_or(0),
            ),
            ("spec.ordinals.start", start),
        ] {
            errors.range(path.to_owned(), number, 0, i32::MAX);
        }
        if !spec.service_name.is_empty() {
            errors.check(
                "spec.serviceName".to_owned(),
                name::validate_dns1123_label(&spec.service_name),
            );
        }
        if let Some(written) = &spec.update_strategy {
            validate_strategy(errors, written);
        }
        let strategy = spec
            .update_strategy
            .as_ref()
            .map_or("", |strategy| &strategy.r#type);
        annotations::rollout::validate_strategy(
            errors,
            self.metadata.as_ref(),
            strategy,
            spec.min_ready_seconds,
        );
        workload::validate_selector(errors, spec.selector.as_ref(), spec.template.as_ref());
        validate_claim_templates(errors, &spec.volume_claim_templates);
        let mut template = spec.template.clone();
        if let Some(pods) = template.as_mut().and_then(|template| template.spec.as_mut()) {
            mount_claims(pods, &spec.volume_claim_templates, str::to_owned);
        }
        workload::validate_template(errors, template.as_ref());
    }

    fn validate_update(&self, before: &Self, errors: &mut Errors) {
        let (Some(was), Some(is)) = (&before.spec, &self.spec) else {
            return;
        };
        let name = self.metadata.as_ref().map_or("", |meta| &meta.name);
        let (old_claims, new_claims) = (&was.volume_claim_templates, &is.volume_claim_templates);
        for (path, same) in [
            (
                "spec.volumeClaimTemplates",
                without_sizes(old_claims) == without_sizes(new_claims),
            ),
            ("spec.selector", was.selector == is.selector),
            ("spec.serviceName", was.service_name == is.service_name),
            (
                "spec.podManagementPolicy",
                was.pod_management_policy == is.pod_management_policy,
            ),
        ] {
            if !same {
                let message = format!(
                    "cannot change: run `ctl delete sts/{name} --cascade orphan` and apply it again, which takes over its pods"
                );
                let namespace = self.metadata.as_ref().map_or("", |meta| &meta.namespace);
                errors.add_forbidden(path, crate::suggestion::in_namespace(&message, namespace));
            }
        }
        for (index, (new, old)) in new_claims.iter().zip(old_claims).enumerate() {
            if let (Some(new), Some(old)) = (&new.spec, &old.spec) {
                let path = format!("spec.volumeClaimTemplates[{index}].spec");
                claim::validate_resize(errors, &path, new, old);
            }
        }
    }

    /// Reports the rollout's progress with the messages of `kubectl rollout status`.
    fn progress(&self, _: i64) -> Progress {
        let meta = self.metadata.clone().unwrap_or_default();
        let spec = self.spec.clone().unwrap_or_default();
        let status = self.status.clone().unwrap_or_default();
        let wanted = spec.replicas.unwrap_or(1);
        let waiting = |text: String| Progress::Waiting(format!("statefulset/{}: {text}", meta.name));
        if status.observed_generation < meta.generation {
            return waiting("waiting for the spec to be observed".to_owned());
        }
        if let Some(progress) = rollout::progress(status.rollout.as_deref(), &waiting) {
            return progress;
        }
        let updated = wanted.saturating_sub(partition(&spec)).max(0);
        if !is_on_delete(&spec) && status.updated_replicas < updated {
            return waiting(format!(
                "{} of {updated} new pods have been updated",
                status.updated_replicas
            ));
        }
        if status.replicas > wanted {
            return waiting(format!(
                "{} pods are pending termination",
                status.replicas - wanted
            ));
        }
        if status.available_replicas < wanted {
            return waiting(format!(
                "{} of {wanted} pods are available",
                status.available_replicas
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
        let ready = self.status.as_ref().map_or(0, |status| status.ready_replicas);
        let mut row = vec![
            rules::name_cell(self),
            cell("READY", format!("{ready}/{wanted}")),
            rules::age_cell(self, now),
        ];
        let [containers, images, _] = workload::cells(spec.and_then(|spec| spec.template.as_ref()), None);
        row.extend([containers, images]);
        row
    }
}

rules::status_with_conditions!(StatefulSetStatus);

/// Returns the number of lowest-ordinal pods that keep the old template.
pub fn partition(spec: &StatefulSetSpec) -> i32 {
    let strategy = spec.update_strategy.as_ref();
    let rolling = strategy.and_then(|strategy| strategy.rolling_update.as_ref());
    rolling.map_or(0, |rolling| rolling.partition)
}

/// Whether the update strategy is `OnDelete`.
pub fn is_on_delete(spec: &StatefulSetSpec) -> bool {
    let strategy = spec.update_strategy.as_ref();
    strategy.is_some_and(|strategy| strategy.r#type == ON_DELETE)
}

/// Returns whether PersistentVolumeClaims are deleted when the StatefulSet is deleted, and when it is scaled down.
pub fn deletes_claims(spec: &StatefulSetSpec) -> (bool, bool) {
    let policy = spec.persistent_volume_claim_retention_policy.as_ref();
    policy.map_or((false, false), |policy| {
        (policy.when_deleted == "Delete", policy.when_scaled == "Delete")
    })
}

/// Adds a volume for each claim template, replacing any volume with the same name. `name` maps a template's name to its claim's
/// name.
pub fn mount_claims(pods: &mut PodSpec, templates: &[PersistentVolumeClaim], name: fn(&str) -> String) {
    for template in templates {
        let volume = template.metadata.as_ref().map_or("", |meta| &meta.name);
        let source = Source::PersistentVolumeClaim(PersistentVolumeClaimVolumeSource {
            claim_name: name(volume),
            ..PersistentVolumeClaimVolumeSource::default()
        });
        match pods.volumes.iter_mut().find(|there| there.name == volume) {
            Some(there) => there.source = Some(source),
            None => pods.volumes.push(Volume {
                name: volume.to_owned(),
                source: Some(source),
            }),
        }
    }
}

fn validate_claim_templates(errors: &mut Errors, templates: &[PersistentVolumeClaim]) {
    let mut names = BTreeSet::new();
    for (index, template) in templates.iter().enumerate() {
        let path = format!("spec.volumeClaimTemplates[{index}]");
        let meta = template.metadata.clone().unwrap_or_default();
        if errors.required(format!("{path}.metadata.name"), &meta.name) {
            errors.check(
                format!("{path}.metadata.name"),
                name::validate_dns1123_label(&meta.name),
            );
            if !names.insert(meta.name.clone()) {
                errors.add_duplicate(
                    format!("{path}.metadata.name"),
                    format!("`{}` is the name of another one too", meta.name),
                );
            }
        }
        let of_meta = format!("{path}.metadata");
        validate::validate_template_metadata(errors, &of_meta, Kind::PersistentVolumeClaim, &meta);
        validate::validate_well_known_keys(errors, &of_meta, Kind::PersistentVolumeClaim, &meta);
        for (field, value, is) in [
            (
                "apiVersion",
                &template.api_version,
                Kind::PersistentVolumeClaim.api_version(),
            ),
            ("kind", &template.kind, Kind::PersistentVolumeClaim.as_str()),
        ] {
            if !value.is_empty() {
                errors.add(format!("{path}.{field}"), format!("must be {is} or unset"));
            }
        }
        if let Some(spec) = &template.spec {
            claim::validate_spec(errors, &format!("{path}.spec"), spec);
        }
    }
}

fn without_sizes(templates: &[PersistentVolumeClaim]) -> Vec<PersistentVolumeClaim> {
    let mut templates = templates.to_vec();
    for template in &mut templates {
        if let Some(spec) = &mut template.spec {
            spec.resources = None;
        }
    }
    templates
}

/// Validates a StatefulSet's name. Kubernetes accepts names longer than [`NAME_MAX`] but then never creates a pod (k8s#64023).
fn validate_name(text: &str) -> Result<(), InvalidValue> {
    name::validate_dns1123_label(text)?;
    if text.len() > NAME_MAX {
        return Err(InvalidValue(format!(
            "must have at most {NAME_MAX} characters, has {}: its pod names append a suffix",
            text.len()
        )));
    }
    Ok(())
}

fn validate_strategy(errors: &mut Errors, strategy: &StatefulSetUpdateStrategy) {
    let Some(rolling) = &strategy.rolling_update else {
        return;
    };
    let path = "spec.updateStrategy.rollingUpdate";
    if strategy.r#type == ON_DELETE {
        return errors.add_forbidden(path, "is for type: RollingUpdate only");
    }
    errors.range(format!("{path}.partition"), rolling.partition, 0, i32::MAX);
    let path = format!("{path}.maxUnavailable");
    let unavailable = rolling.max_unavailable.as_ref();
    if workload::validate_int_or_percent(errors, path.clone(), unavailable, true) == Some(0) {
        errors.add(path, "must not be 0: the rollout could not progress");
    }
}

/// Returns `maxUnavailable` for a rolling update. It is at least one, and a percentage is rounded up.
pub fn max_unavailable(spec: &StatefulSetSpec) -> i32 {
    let strategy = spec.update_strategy.as_ref();
    let rolling = strategy.and_then(|strategy| strategy.rolling_update.as_ref());
    let written = rolling.and_then(|rolling| rolling.max_unavailable.as_ref()?.value.as_ref());
    let count = match written {
        None => 1,
        Some(Value::Number(count)) => *count,
        Some(Value::Text(text)) => {
            let percent: i64 = text.trim_end_matches('%').parse().unwrap_or(0);
            let wanted = i64::from(spec.replicas.unwrap_or(1));
            let share = percent.saturating_mul(wanted).saturating_add(99) / 100;
            i32::try_from(share).unwrap_or(i32::MAX)
        }
    };
    count.max(1)
}
