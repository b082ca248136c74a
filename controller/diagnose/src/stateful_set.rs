//! Explains what blocks a StatefulSet's next pod, rollout or scale-down.

use std::collections::BTreeMap;

use model::annotations::at_most_once;
use model::kinds::stateful_set::{PARALLEL, REVISION, is_on_delete, partition};
use model::{Kind, object};
use proto::v1::{Node, ObjectMeta, Pod, StatefulSet, StatefulSetSpec};

use crate::workload::waiting_for_dependents;
use crate::{Cause, Diagnoser, Severity, cause, is_condition_true};

impl Diagnoser<'_> {
    pub(crate) fn diagnose_stateful_set(&self, set: &StatefulSet) -> Vec<Cause> {
        let meta = set.metadata.clone().unwrap_or_default();
        let spec = set.spec.clone().unwrap_or_default();
        let status = set.status.clone().unwrap_or_default();
        let subject = format!("statefulset/{}", meta.name);
        let mut causes = waiting_for_dependents(&subject, &object::from(set.clone()), self);
        if !causes.is_empty() {
            return causes;
        }
        let owned = self.state.owned_by(&meta.uid).filter_map(object::into::<Pod>);
        let pods: BTreeMap<String, Pod> = owned.map(|pod| (name(&pod).to_owned(), pod)).collect();
        let wanted = spec.replicas.unwrap_or(1);
        if status.available_replicas < wanted {
            let message = format!("{} of {wanted} pods are available", status.available_replicas);
            causes.push(cause(Severity::Waiting, &subject, "Unavailable", message));
            causes.extend(self.missing_pod(&subject, &meta, &spec, &pods));
        }
        let is_old = |pod: &&Pod| {
            let labels = pod.metadata.as_ref().map(|meta| &meta.labels);
            labels.and_then(|labels| labels.get(REVISION)) != Some(&status.update_revision)
        };
        let old = pods.values().filter(is_old).count();
        if old > 0 && is_on_delete(&spec) {
            let message = format!("{old} pods have an old template and keep it until they are deleted");
            let finding = cause(Severity::Info, &subject, "OnDelete", message);
            causes.push(finding.hint(format!(
                "`ctl delete pod/{}-N` recreates a pod with the new template",
                meta.name
            )));
        } else if old > 0 && partition(&spec) > 0 {
            let message = format!(
                "{old} pods have an old template; the lowest {} keep it (partition)",
                partition(&spec)
            );
            causes.push(cause(Severity::Info, &subject, "Partition", message));
        }
        let rolls = old > 0 && !is_on_delete(&spec) && partition(&spec) == 0;
        causes.extend(halted_operation(&subject, &meta, &spec, &pods, rolls));
        causes.extend(self.unready_pod_causes(pods.into_values()));
        causes
    }

    /// Explains why the first missing pod is not created.
    fn missing_pod(
        &self,
        subject: &str,
        meta: &ObjectMeta,
        spec: &StatefulSetSpec,
        pods: &BTreeMap<String, Pod>,
    ) -> Option<Cause> {
        let start = spec.ordinals.as_ref().map_or(0, |ordinals| ordinals.start);
        let end = start.saturating_add(spec.replicas.unwrap_or(1));
        let named = |ordinal: i32| format!("{}-{ordinal}", meta.name);
        let first = (start..end).map(named).find(|name| !pods.contains_key(name))?;
        let template = spec.template.as_ref().and_then(|template| template.spec.as_ref());
        let account = template.map_or("", |spec| &spec.service_account_name);
        let is_there = |kind, name: &str| {
            let key = object::make_key(kind, &meta.namespace, name);
            self.state.get(&key).is_some()
        };
        if !["", "default"].contains(&account) && !is_there(Kind::ServiceAccount, account) {
            let message = format!("{first} is not created: the service account {account} does not exist");
            let finding = cause(Severity::Error, subject, "FailedCreate", message);
            return Some(finding.hint(format!("`ctl create serviceaccount {account}`")));
        }
        let set = StatefulSet {
            metadata: Some(meta.clone()),
            spec: Some(spec.clone()),
            ..StatefulSet::default()
        };
        if let Some(why) = self.state.pod_creation_blocker(&object::from(set)) {
            let message = format!("{first} is not created: {why}");
            return Some(cause(Severity::Error, subject, "FailedCreate", message));
        }
        if is_there(Kind::Pod, &first) {
            let message =
                format!("{first} is not created: a pod that the StatefulSet does not own has this name");
            let finding = cause(Severity::Error, subject, "NameTaken", message);
            return Some(finding.hint(format!("`ctl delete pod/{first}` frees the name")));
        }
        let mut before = (start..end).map(named).map_while(|name| pods.get(&name));
        let waits_for = before.find(|pod| !is_ready(pod)).map(name);
        let waits_for = waits_for.filter(|_| spec.pod_management_policy != PARALLEL)?;
        let message =
            format!("{first} is created once {waits_for} is ready (podManagementPolicy: OrderedReady)");
        let finding = cause(Severity::Waiting, subject, "Ordered", message);
        Some(finding.hint(format!("`ctl why pod/{waits_for}`")))
    }

    /// Reports a StatefulSet's pod on a lost node. It is not replaced, because the original may still be running.
    pub(crate) fn diagnose_stateful_pod_on_lost_node(&self, pod: &Pod) -> Option<Cause> {
        let meta = pod.metadata.as_ref()?;
        let mut managers = meta
            .owner_references
            .iter()
            .filter(|owner| owner.controller == Some(true));
        managers.find(|owner| owner.kind == Kind::StatefulSet.as_str())?;
        if at_most_once::is_requested(&meta.annotations) {
            return None; // the fence allows an automatic replacement
        }
        let node = pod.spec.as_ref().map(|spec| spec.node_name.as_str())?;
        let lost = self.state.get(&object::make_key(Kind::Node, "", node))?;
        let status = object::of::<Node>(&lost)?.status.as_ref()?;
        if is_condition_true(&status.conditions, "Ready") {
            return None;
        }
        let message = format!("{} may still run on {node}, so it is not replaced", name(pod));
        let finding = cause(
            Severity::Waiting,
            &format!("pod/{}", name(pod)),
            "NodeLost",
            message,
        );
        Some(finding.hint(format!(
            "if {node} is permanently down: `ctl delete node/{node}`. For automatic failover, annotate the template with {}",
            at_most_once::ANNOTATION
        )))
    }
}

/// Names the unready pod for which an ordered scale-down or rollout waits.
fn halted_operation(
    subject: &str,
    meta: &ObjectMeta,
    spec: &StatefulSetSpec,
    pods: &BTreeMap<String, Pod>,
    rolls: bool,
) -> Option<Cause> {
    if spec.pod_management_policy == PARALLEL {
        return None;
    }
    let start = spec.ordinals.as_ref().map_or(0, |ordinals| ordinals.start);
    let wanted = start..start.saturating_add(spec.replicas.unwrap_or(1));
    let ordinal = |name: &str| {
        name.strip_prefix(&meta.name)?
            .strip_prefix('-')?
            .parse::<i32>()
            .ok()
    };
    let pods: BTreeMap<i32, &Pod> = pods
        .iter()
        .filter_map(|(name, pod)| Some((ordinal(name)?, pod)))
        .collect();
    let operation = match pods.keys().any(|ordinal| !wanted.contains(ordinal)) {
        true => "scale-down",
        false if rolls => "rollout",
        false => return None,
    };
    let is_terminating = |pod: &Pod| {
        pod.metadata
            .as_ref()
            .is_some_and(|meta| meta.deletion_timestamp.is_some())
    };
    let unready = name(pods.values().find(|pod| !is_ready(pod) && !is_terminating(pod))?);
    let message =
        format!("the {operation} waits until {unready} is ready (podManagementPolicy: OrderedReady)");
    let hint = format!("`ctl why pod/{unready}`; if it cannot recover, `ctl delete pod/{unready}`");
    Some(cause(Severity::Waiting, subject, "Halted", message).hint(hint))
}

fn is_ready(pod: &Pod) -> bool {
    let status = pod.status.as_ref();
    status.is_some_and(|status| is_condition_true(&status.conditions, "Ready"))
}

fn name(pod: &Pod) -> &str {
    pod.metadata.as_ref().map_or("", |meta| &meta.name)
}
