//! StatefulSet: pods with stable identities.

use std::collections::BTreeSet;

use proto::v1::int_or_string::Value;
use proto::v1::volume::Source;
use proto::v1::{
    Condition, PersistentVolumeClaim, PersistentVolumeClaimVolumeSource, PodSpec, StatefulSet,
    StatefulSetSpec, StatefulSetStatus, StatefulSetUpdateStrategy, Volume,
};

use super::persistent_volume_claim as claim;

use crate::rules::{self, About, Cell, Least, MadeBy, Pods, Progress, Rank, Rules, Scope, Status, cell};
use crate::validate::{self, Errors};
use crate::{Kind, default, name, workload};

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

impl Rules for StatefulSet {
    const ABOUT: About = About {
        api_version: "apps/v1",
        plural: "statefulsets",
        short: &["sts"],
        categories: &["all"],
        scope: Scope::Namespaced,
        name: short_label,
        made_by: MadeBy::People,
        pruned: true,
        read_by: Least::View,
        written_by: Least::Edit,
        stored: true,
        rank: Rank::Workload,
        idle: None,
    };

    fn complete(&mut self) {
        let Some(spec) = &mut self.spec else { return };
        spec.replicas.get_or_insert(1);
        spec.revision_history_limit.get_or_insert(10);
        default::text(&mut spec.pod_management_policy, "OrderedReady");
        let strategy = spec.update_strategy.get_or_insert_default();
        default::text(&mut strategy.r#type, "RollingUpdate");
        workload::complete(&mut spec.template);
        for template in &mut spec.volume_claim_templates {
            // Manifests exported from a cluster include these fields.
            template.status = None;
            for (said, is) in [
                (
                    &mut template.api_version,
                    Kind::PersistentVolumeClaim.api_version(),
                ),
                (&mut template.kind, Kind::PersistentVolumeClaim.as_str()),
            ] {
                if said == is {
                    said.clear();
                }
            }
            if let Some(spec) = &mut template.spec {
                claim::complete(template.metadata.as_ref(), spec);
            }
        }
    }

    fn check(&self, errors: &mut Errors) {
        let Some(spec) = &self.spec else {
            return errors.add("spec", "is required");
        };
        workload::replicas(errors, spec.replicas);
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
                name::dns1123_label(&spec.service_name),
            );
        }
        if let Some(written) = &spec.update_strategy {
            strategy(errors, written);
        }
        workload::selector(errors, spec.selector.as_ref(), spec.template.as_ref());
        claims(errors, &spec.volume_claim_templates);
        let mut template = spec.template.clone();
        if let Some(pods) = template.as_mut().and_then(|template| template.spec.as_mut()) {
            mount_claims(pods, &spec.volume_claim_templates, str::to_owned);
        }
        workload::template(errors, template.as_ref());
    }

    fn check_change(&self, before: &Self, errors: &mut Errors) {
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
                errors.add(path, message);
            }
        }
        for (index, (new, old)) in new_claims.iter().zip(old_claims).enumerate() {
            if let (Some(new), Some(old)) = (&new.spec, &old.spec) {
                let path = format!("spec.volumeClaimTemplates[{index}].spec");
                claim::growth(errors, &path, new, old);
            }
        }
    }

    /// Reports the rollout's progress with the messages of `kubectl rollout status`.
    fn progress(&self, _: i64) -> Progress {
        let meta = self.metadata.clone().unwrap_or_default();
        let spec = self.spec.clone().unwrap_or_default();
        let status = self.status.clone().unwrap_or_default();
        let wanted = spec.replicas.unwrap_or(1);
        let say = |text: String| Progress::Waiting(format!("statefulset/{}: {text}", meta.name));
        if status.observed_generation < meta.generation {
            return say("waiting for the spec to be observed".to_owned());
        }
        let updated = wanted.saturating_sub(partition(&spec)).max(0);
        if !is_on_delete(&spec) && status.updated_replicas < updated {
            return say(format!(
                "{} of {updated} new pods have been updated",
                status.updated_replicas
            ));
        }
        if status.replicas > wanted {
            return say(format!(
                "{} pods are pending termination",
                status.replicas - wanted
            ));
        }
        if status.available_replicas < wanted {
            return say(format!(
                "{} of {wanted} pods are available",
                status.available_replicas
            ));
        }
        Progress::Reached
    }

    fn pods(&mut self) -> Option<Pods<'_>> {
        let spec = self.spec.get_or_insert_default();
        Some(Pods {
            replicas: Some(&mut spec.replicas),
            template: &mut spec.template,
            rolls: true,
        })
    }

    fn row(&self, now: i64) -> Vec<Cell> {
        let spec = self.spec.as_ref();
        let wanted = spec.and_then(|spec| spec.replicas).unwrap_or(1);
        let ready = self.status.as_ref().map_or(0, |status| status.ready_replicas);
        let mut row = vec![
            rules::name(self),
            cell("READY", format!("{ready}/{wanted}")),
            rules::age(self, now),
        ];
        let [containers, images, _] = workload::cells(spec.and_then(|spec| spec.template.as_ref()), None);
        row.extend([containers, images]);
        row
    }
}

impl Status for StatefulSetStatus {
    fn first() -> Self {
        Self::default()
    }

    fn conditions(&self) -> Option<&Vec<Condition>> {
        None
    }

    fn conditions_mut(&mut self) -> Option<&mut Vec<Condition>> {
        None
    }
}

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

fn claims(errors: &mut Errors, templates: &[PersistentVolumeClaim]) {
    let mut names = BTreeSet::new();
    for (index, template) in templates.iter().enumerate() {
        let path = format!("spec.volumeClaimTemplates[{index}]");
        let meta = template.metadata.clone().unwrap_or_default();
        if errors.required(format!("{path}.metadata.name"), &meta.name) {
            errors.check(format!("{path}.metadata.name"), name::dns1123_label(&meta.name));
            if !names.insert(meta.name.clone()) {
                errors.add(
                    format!("{path}.metadata.name"),
                    format!("`{}` is the name of another one too", meta.name),
                );
            }
        }
        let of_meta = format!("{path}.metadata");
        validate::written_metadata(errors, &of_meta, &meta);
        validate::well_known(errors, &of_meta, Kind::PersistentVolumeClaim, &meta);
        for (field, said, is) in [
            (
                "apiVersion",
                &template.api_version,
                Kind::PersistentVolumeClaim.api_version(),
            ),
            ("kind", &template.kind, Kind::PersistentVolumeClaim.as_str()),
        ] {
            if !said.is_empty() {
                errors.add(format!("{path}.{field}"), format!("must be {is} or unset"));
            }
        }
        if let Some(spec) = &template.spec {
            claim::spec(errors, &format!("{path}.spec"), spec);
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

/// Kubernetes accepts longer names but then never creates a pod (k8s#64023).
fn short_label(text: &str) -> Result<(), String> {
    name::dns1123_label(text)?;
    if text.len() > NAME_MAX {
        return Err(format!(
            "must have at most {NAME_MAX} characters, has {}: its pod names append a suffix",
            text.len()
        ));
    }
    Ok(())
}

fn strategy(errors: &mut Errors, strategy: &StatefulSetUpdateStrategy) {
    let Some(rolling) = &strategy.rolling_update else {
        return;
    };
    let path = "spec.updateStrategy.rollingUpdate";
    if strategy.r#type == ON_DELETE {
        return errors.add(path, "is for type: RollingUpdate only");
    }
    errors.range(format!("{path}.partition"), rolling.partition, 0, i32::MAX);
    let path = format!("{path}.maxUnavailable");
    let unavailable = rolling.max_unavailable.as_ref();
    if workload::share(errors, path.clone(), unavailable, true) == Some(0) {
        errors.add(path, "must not be 0: the rollout could not progress");
    }
}

/// Returns `maxUnavailable` for a rolling update. It is at least one, and a percentage is rounded up.
pub fn unavailable_max(spec: &StatefulSetSpec) -> i32 {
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
