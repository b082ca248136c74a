//! DaemonSet: one pod on every eligible node (Kubernetes, pkg/apis/apps/validation).

use proto::v1::int_or_string::Value;
use proto::v1::{
    Container, DaemonSet, DaemonSetSpec, DaemonSetStatus, DaemonSetUpdateStrategy, IntOrString, PodSpec,
    RollingUpdateDaemonSet, Toleration,
};

use crate::annotations::at_most_once;
use crate::kinds::workload;
use crate::pod_spec::taint;
use crate::rules::{
    self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Progress, Scope, WorkloadFields,
    cell,
};
use crate::validate::Errors;
use crate::{annotations, default, name, rollout};

impl KindRules for DaemonSet {
    const INFO: KindInfo = KindInfo {
        api_version: "apps/v1",
        plural: "daemonsets",
        short_names: &["ds"],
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
        spec.revision_history_limit.get_or_insert(10);
        let strategy = spec
            .update_strategy
            .get_or_insert_with(DaemonSetUpdateStrategy::default);
        default::set_if_empty(&mut strategy.r#type, "RollingUpdate");
        if strategy.r#type == "RollingUpdate" {
            let number = |number| IntOrString {
                value: Some(Value::Number(number)),
            };
            let rolling = strategy
                .rolling_update
                .get_or_insert_with(RollingUpdateDaemonSet::default);
            rolling.max_unavailable.get_or_insert_with(|| number(1));
            rolling.max_surge.get_or_insert_with(|| number(0));
        }
        workload::default_template(&mut spec.template);
    }

    fn validate(&self, errors: &mut Errors) {
        let Some(spec) = &self.spec else {
            return errors.missing("spec");
        };
        errors.range(
            "spec.minReadySeconds".to_owned(),
            spec.min_ready_seconds,
            0,
            i32::MAX,
        );
        if let Some(limit) = spec.revision_history_limit {
            errors.range("spec.revisionHistoryLimit".to_owned(), limit, 0, i32::MAX);
        }
        validate_strategy(errors, spec);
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
        workload::validate_template(errors, spec.template.as_ref());
    }

    fn validate_update(&self, before: &Self, errors: &mut Errors) {
        let selector = |it: &Self| it.spec.as_ref().and_then(|spec| spec.selector.clone());
        if selector(before) != selector(self) {
            errors.add(
                "spec.selector",
                "cannot change: delete the daemon set and create it again",
            );
        }
    }

    /// Reports the rollout's progress with the messages of `kubectl rollout status`.
    fn progress(&self, _: i64) -> Progress {
        let meta = self.metadata.clone().unwrap_or_default();
        let status = self.status.clone().unwrap_or_default();
        let waiting = |text: String| Progress::Waiting(format!("daemonset/{}: {text}", meta.name));
        if status.observed_generation < meta.generation {
            return waiting("waiting for the spec to be observed".to_owned());
        }
        if let Some(progress) = rollout::progress(status.rollout.as_deref(), &waiting) {
            return progress;
        }
        let wanted = status.desired_number_scheduled;
        // With `OnDelete`, old pods stay until a user deletes them, so do not wait for the update.
        if !is_on_delete(self.spec.as_ref()) && status.updated_number_scheduled < wanted {
            return waiting(format!(
                "{} of {wanted} new pods have been updated",
                status.updated_number_scheduled
            ));
        }
        if status.number_available < wanted {
            return waiting(format!(
                "{} of {wanted} updated pods are available",
                status.number_available
            ));
        }
        Progress::Reached
    }

    fn workload_mut(&mut self) -> Option<WorkloadFields<'_>> {
        let spec = self.spec.get_or_insert_default();
        Some(WorkloadFields {
            replicas: None,
            template: &mut spec.template,
            rolls_out: true,
        })
    }

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let spec = self.spec.as_ref();
        let template = spec.and_then(|spec| spec.template.as_ref());
        let status = self.status.clone().unwrap_or_default();
        let pod = template.and_then(|template| template.spec.as_ref());
        let labels = pod.into_iter().flat_map(|pod| &pod.node_selector);
        let labels: Vec<String> = labels.map(|(key, value)| format!("{key}={value}")).collect();
        let nodes = match labels.is_empty() {
            true => "<none>".to_owned(),
            false => labels.join(","),
        };
        let mut row = vec![
            rules::name_cell(self),
            cell("DESIRED", status.desired_number_scheduled),
            cell("CURRENT", status.current_number_scheduled),
            cell("READY", status.number_ready),
            cell("UP-TO-DATE", status.updated_number_scheduled),
            cell("AVAILABLE", status.number_available),
            cell("NODE SELECTOR", nodes),
            rules::age_cell(self, now),
        ];
        row.extend(workload::cells(
            template,
            spec.and_then(|spec| spec.selector.as_ref()),
        ));
        row
    }
}

rules::status_with_conditions!(DaemonSetStatus);

/// Returns the `controller-revision-hash` label for a revision's pods. It is only the hash suffix, because the DaemonSet's name
/// may be too long for a label value.
pub fn revision_hash(revision: &str) -> &str {
    revision.rsplit_once('-').map_or(revision, |(_, hash)| hash)
}

/// Adds tolerations for node condition taints, because DaemonSet pods must run regardless. A `hostNetwork` pod also tolerates an
/// unavailable pod network.
pub fn add_default_tolerations(spec: &mut PodSpec) {
    let own = [
        ("not-ready", taint::NO_EXECUTE),
        ("unreachable", taint::NO_EXECUTE),
        ("disk-pressure", taint::NO_SCHEDULE),
        ("memory-pressure", taint::NO_SCHEDULE),
        ("pid-pressure", taint::NO_SCHEDULE),
        ("unschedulable", taint::NO_SCHEDULE),
    ];
    let network = spec
        .host_network
        .then_some(("network-unavailable", taint::NO_SCHEDULE));
    let own = own.into_iter().chain(network).map(|(key, effect)| Toleration {
        key: format!("node.kubernetes.io/{key}"),
        operator: "Exists".to_owned(),
        effect: effect.to_owned(),
        ..Toleration::default()
    });
    let new: Vec<_> = own.filter(|one| !spec.tolerations.contains(one)).collect();
    spec.tolerations.extend(new);
}

/// Whether the update strategy is `OnDelete`.
fn is_on_delete(spec: Option<&DaemonSetSpec>) -> bool {
    let strategy = spec.and_then(|spec| spec.update_strategy.as_ref());
    strategy.is_some_and(|strategy| strategy.r#type == "OnDelete")
}

fn validate_strategy(errors: &mut Errors, spec: &DaemonSetSpec) {
    let rolling = spec
        .update_strategy
        .as_ref()
        .and_then(|strategy| strategy.rolling_update.as_ref());
    let Some(rolling) = rolling else { return };
    let path = "spec.updateStrategy.rollingUpdate";
    if is_on_delete(Some(spec)) {
        errors.add_forbidden(path, "is for type: RollingUpdate only");
        return;
    }
    let surge_path = format!("{path}.maxSurge");
    let mut share =
        |name: &str, value| workload::validate_int_or_percent(errors, format!("{path}.{name}"), value, true);
    let unavailable = share("maxUnavailable", rolling.max_unavailable.as_ref());
    let surge = share("maxSurge", rolling.max_surge.as_ref());
    match (unavailable, surge) {
        (Some(0), Some(0)) => errors.add(
            format!("{path}.maxUnavailable"),
            "must not be 0 with maxSurge: 0: the rollout could not progress",
        ),
        (Some(unavailable), Some(surge)) if unavailable > 0 && surge > 0 => errors.add(
            surge_path.clone(),
            "needs `maxUnavailable: 0`: a new pod starts either before or after the old one is deleted",
        ),
        _ => {}
    }
    if surge.is_none_or(|surge| surge == 0) {
        return;
    }
    let template = spec.template.as_ref();
    if let Some(port) = template
        .and_then(|template| template.spec.as_ref())
        .and_then(host_port)
    {
        let message = format!(
            "must be 0: the pods use host port {port}, so a new pod cannot run alongside the old one"
        );
        errors.add(surge_path.clone(), message);
    }
    let meta = template.and_then(|template| template.metadata.as_ref());
    if meta.is_some_and(|meta| at_most_once::is_requested(&meta.annotations)) {
        let message = format!(
            "must be 0: the pods ask for {}, so a new pod must not run alongside the old one",
            at_most_once::ANNOTATION
        );
        errors.add(surge_path, message);
    }
}

/// Returns a host port that the pod occupies, if any.
fn host_port(spec: &PodSpec) -> Option<i32> {
    let ports = spec
        .containers
        .iter()
        .flat_map(|container: &Container| &container.ports);
    let mut taken = ports.map(|port| match spec.host_network {
        true => port.container_port,
        false => port.host_port,
    });
    taken.find(|port| *port != 0)
}
