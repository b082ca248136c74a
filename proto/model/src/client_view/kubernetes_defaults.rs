//! Adds the values that Kubernetes sets and Bulkhead does not store, where they depend on other fields. [`super::shape`] has the constant
//! ones.

use proto::v1::object::Object as Any;
use proto::v1::{
    Endpoint, HorizontalPodAutoscalerBehavior, HpaScalingPolicy, Job, JobSpec, LabelSelector, LeaseSpec,
    Node, Object, ObjectMeta, PersistentVolumeClaimStatus, Pod, ServiceSpec, Spelling,
    StatefulSetPersistentVolumeClaimRetentionPolicy, StatefulSetSpec,
};
use serde_json::json;

use super::spellings::{omitted_value, sort};
use super::{Aliases, KUBERNETES_VERSION, RUNTIME_VERSION};
use crate::default::set_if_empty;
use crate::kinds::job::{CONTROLLER_UID, replaces_only_terminated_pods};
use crate::kinds::namespace::CONTENT_FINALIZER;
use crate::{Kind, object};

/// The labels that Kubernetes adds to the template of a Job (pkg/registry/batch/job/strategy.go, `generateSelector`).
const JOB_UID_LABELS: [&str; 2] = [CONTROLLER_UID, "controller-uid"];
const JOB_NAME_LABELS: [&str; 2] = ["batch.kubernetes.io/job-name", "job-name"];
/// The period of the default scaling policies (pkg/apis/autoscaling/v2/defaults.go).
const SCALING_PERIOD_SECONDS: i32 = 15;

/// Adds the values to an object that is about to be shown. Fields that the schema lacks become spellings.
pub(super) fn add(object: &mut Object, aliases: Aliases) {
    let mut extra = Vec::new();
    match &mut object.object {
        Some(Any::Pod(pod)) => add_to_pod(pod),
        Some(Any::Event(event)) if aliases == Aliases::Shown => {
            crate::kinds::event::show_kubernetes_reporter(event)
        }
        Some(Any::Job(job)) => add_to_job(job, &mut extra),
        Some(Any::StatefulSet(set)) => set.spec.iter_mut().for_each(add_to_stateful_set),
        Some(Any::HorizontalPodAutoscaler(autoscaler)) => {
            let behavior = autoscaler.spec.iter_mut().flat_map(|spec| &mut spec.behavior);
            behavior.for_each(add_scaling_rules);
        }
        Some(Any::Namespace(namespace)) => {
            let finalizers = &mut namespace.spec.get_or_insert_default().finalizers;
            if finalizers.is_empty() {
                finalizers.push(CONTENT_FINALIZER.to_owned());
            }
        }
        Some(Any::Node(node)) => add_to_node(node, aliases, &mut extra),
        Some(Any::Service(service)) => {
            if let Some(spec) = &service.spec {
                add_ip_families(spec, aliases, &mut extra);
            }
            add_transition_times(object);
        }
        Some(Any::PodDisruptionBudget(_)) => add_transition_times(object),
        _ => {}
    }
    if !extra.is_empty() {
        let spellings = &mut object::meta_mut(object).spellings;
        spellings.append(&mut extra);
        sort(spellings);
    }
}

/// Keeps the stored spelling of the fields that [`add`] fills in. A client that writes back what it has read then changes nothing.
pub(super) fn keep_live_defaults(object: &mut Object, live: &Object) {
    match (&mut object.object, &live.object) {
        (Some(Any::Job(new)), Some(Any::Job(live))) => {
            if let (Some(spec), Some(old), Some(meta)) = (&mut new.spec, &live.spec, &live.metadata) {
                keep_job_defaults(spec, old, meta);
            }
        }
        (Some(Any::StatefulSet(new)), Some(Any::StatefulSet(live))) => {
            if let (Some(new), Some(old)) = (&mut new.spec, &live.spec)
                && retention_policy(new) == retention_policy(old)
            {
                new.persistent_volume_claim_retention_policy
                    .clone_from(&old.persistent_volume_claim_retention_policy);
            }
        }
        (Some(Any::HorizontalPodAutoscaler(new)), Some(Any::HorizontalPodAutoscaler(live))) => {
            let complete = |behavior: &Option<HorizontalPodAutoscalerBehavior>| {
                let mut behavior = behavior.clone();
                behavior.iter_mut().for_each(add_scaling_rules);
                behavior
            };
            if let (Some(new), Some(old)) = (&mut new.spec, &live.spec)
                && complete(&new.behavior) == complete(&old.behavior)
            {
                new.behavior.clone_from(&old.behavior);
            }
        }
        // The view always has these messages, even if they are not stored.
        (Some(Any::EndpointSlice(new)), Some(Any::EndpointSlice(live))) => {
            let conditions = |endpoint: &Endpoint| endpoint.conditions.unwrap_or_default();
            for (new, old) in new.endpoints.iter_mut().zip(&live.endpoints) {
                if conditions(new) == conditions(old) {
                    new.conditions = old.conditions;
                }
            }
        }
        (Some(Any::Namespace(new)), Some(Any::Namespace(live))) => {
            let mut specs = new.spec.iter().chain(&live.spec);
            if specs.all(|spec| spec.finalizers.is_empty()) {
                new.spec.clone_from(&live.spec);
            }
        }
        (Some(Any::Lease(new)), Some(Any::Lease(live))) => {
            let mut specs = new.spec.iter().chain(&live.spec);
            if specs.all(|spec| *spec == LeaseSpec::default()) {
                new.spec.clone_from(&live.spec);
            }
        }
        _ => {}
    }
}

/// Removes the labels that the view adds to the template of a Job, so that an exported Job can be created again.
pub(crate) fn remove_generated_job_labels(object: &mut Object) {
    if let Some(Any::Job(job)) = &mut object.object
        && let (Some(meta), Some(spec)) = (&job.metadata, &mut job.spec)
        && !spec.manual_selector
        && let Some(template) = spec.template.as_mut().and_then(|it| it.metadata.as_mut())
        && template.labels.get(CONTROLLER_UID) == Some(&meta.uid)
    {
        for (label, value) in job_labels(meta) {
            if template.labels.get(label) == Some(value) {
                template.labels.remove(label);
            }
        }
    }
}

/// Adds the labels that the view shows in the template of a Job to the Job itself. `identity` has the Job's name and uid.
pub fn inherit_job_labels(object: &mut Object, identity: &ObjectMeta) {
    let Some(Any::Job(job)) = &mut object.object else {
        return;
    };
    let (Some(meta), Some(spec)) = (&mut job.metadata, &job.spec) else {
        return;
    };
    let template = spec.template.iter().flat_map(|template| &template.metadata);
    let written = template
        .flat_map(|meta| &meta.labels)
        .map(|(label, value)| (label.clone(), value));
    let generated = job_labels(identity).filter(|_| !spec.manual_selector);
    for (label, value) in written.chain(generated.map(|(label, value)| (label.to_owned(), value))) {
        meta.labels.entry(label).or_insert_with(|| value.clone());
    }
}

fn job_labels(job: &ObjectMeta) -> impl Iterator<Item = (&'static str, &String)> {
    let by_uid = JOB_UID_LABELS.into_iter().map(|label| (label, &job.uid));
    by_uid.chain(JOB_NAME_LABELS.into_iter().map(|label| (label, &job.name)))
}

fn keep_job_defaults(new: &mut JobSpec, old: &JobSpec, job: &ObjectMeta) {
    if replaces_only_terminated_pods(new) == replaces_only_terminated_pods(old)
        && new.pod_failure_policy.is_some() == old.pod_failure_policy.is_some()
    {
        new.pod_replacement_policy.clone_from(&old.pod_replacement_policy);
    }
    let old = old.template.as_ref().and_then(|it| it.metadata.as_ref());
    let (false, Some(old), Some(template)) = (new.manual_selector, old, &mut new.template) else {
        return;
    };
    // A manifest may set such a label itself, and the parser cannot tell it from a generated one.
    for (label, value) in job_labels(job).filter(|(label, value)| old.labels.get(*label) == Some(*value)) {
        let labels = &mut template.metadata.get_or_insert_default().labels;
        labels.entry(label.to_owned()).or_insert_with(|| value.clone());
    }
}

fn add_to_pod(pod: &mut Pod) {
    crate::status::add_container_resources(pod);
    pod.status
        .iter_mut()
        .for_each(crate::status::add_condition_generations);
    // Scheduling gates can only be set at creation.
    let created = pod.metadata.as_ref().and_then(|meta| meta.creation_timestamp);
    let conditions = pod.status.iter_mut().flat_map(|status| &mut status.conditions);
    for gated in conditions.filter(|condition| condition.reason == "SchedulingGated") {
        gated.last_transition_time = gated.last_transition_time.or(created);
    }
}

fn add_to_job(job: &mut Job, extra: &mut Vec<Spelling>) {
    if job
        .status
        .as_ref()
        .is_some_and(|it| it.start_time.is_some() || !it.conditions.is_empty())
    {
        extra.extend(["status.ready", "status.terminating"].map(|path| omitted_value(path, "0")));
    }
    let (Some(meta), Some(spec)) = (&job.metadata, &mut job.spec) else {
        return;
    };
    let policy = match replaces_only_terminated_pods(spec) {
        true => "Failed",
        false => "TerminatingOrFailed",
    };
    set_if_empty(&mut spec.pod_replacement_policy, policy);
    if spec.manual_selector || meta.uid.is_empty() {
        return;
    }
    // Without a selector, `kubectl logs job/NAME` would pick any pod of the namespace.
    spec.selector.get_or_insert_with(|| LabelSelector {
        match_labels: [(CONTROLLER_UID.to_owned(), meta.uid.clone())].into(),
        ..LabelSelector::default()
    });
    if let Some(template) = &mut spec.template {
        let labels = &mut template.metadata.get_or_insert_default().labels;
        for (label, value) in job_labels(meta) {
            labels.entry(label.to_owned()).or_insert_with(|| value.clone());
        }
    }
}

fn add_to_stateful_set(spec: &mut StatefulSetSpec) {
    spec.persistent_volume_claim_retention_policy = Some(retention_policy(spec));
    for claim in &mut spec.volume_claim_templates {
        set_if_empty(&mut claim.api_version, Kind::PersistentVolumeClaim.api_version());
        set_if_empty(&mut claim.kind, Kind::PersistentVolumeClaim.as_str());
        claim.status = Some(PersistentVolumeClaimStatus {
            phase: "Pending".to_owned(),
            ..PersistentVolumeClaimStatus::default()
        });
    }
}

fn retention_policy(spec: &StatefulSetSpec) -> StatefulSetPersistentVolumeClaimRetentionPolicy {
    let policy = spec.persistent_volume_claim_retention_policy.clone();
    let mut policy = policy.unwrap_or_default();
    set_if_empty(&mut policy.when_deleted, "Retain");
    set_if_empty(&mut policy.when_scaled, "Retain");
    policy
}

fn add_scaling_rules(behavior: &mut HorizontalPodAutoscalerBehavior) {
    let policy = |name: &str, value| HpaScalingPolicy {
        r#type: name.to_owned(),
        value,
        period_seconds: SCALING_PERIOD_SECONDS,
    };
    let up = behavior.scale_up.get_or_insert_default();
    up.stabilization_window_seconds.get_or_insert(0);
    if up.policies.is_empty() {
        up.policies = vec![policy("Pods", 4), policy("Percent", 100)];
    }
    let down = behavior.scale_down.get_or_insert_default();
    if down.policies.is_empty() {
        down.policies = vec![policy("Percent", 100)];
    }
}

/// Adds the fields for components that Bulkhead does not have, because clients require them.
fn add_to_node(node: &Node, aliases: Aliases, extra: &mut Vec<Spelling>) {
    let range = node.spec.as_ref().map_or("", |spec| &spec.pod_cidr);
    if aliases == Aliases::Shown && !range.is_empty() {
        extra.push(omitted_value("spec.podCIDRs", json!([range]).to_string()));
    }
    let port = node.status.as_ref().map_or(0, |status| status.kubelet_port);
    let endpoints = json!({ "kubeletEndpoint": { "Port": port } });
    extra.push(omitted_value("status.daemonEndpoints", endpoints.to_string()));
    let Some(info) = node.status.as_ref().and_then(|it| it.node_info.as_ref()) else {
        return;
    };
    for (path, value) in [
        ("status.nodeInfo.kubeletVersion", KUBERNETES_VERSION),
        ("status.nodeInfo.kubeProxyVersion", KUBERNETES_VERSION),
        ("status.nodeInfo.containerRuntimeVersion", RUNTIME_VERSION),
        ("status.nodeInfo.systemUUID", info.machine_id.as_str()),
    ] {
        extra.push(omitted_value(path, json!(value).to_string()));
    }
}

/// Adds the dual-stack fields of a Service. Clients that support IPv6 read only these.
fn add_ip_families(spec: &ServiceSpec, aliases: Aliases, extra: &mut Vec<Spelling>) {
    if spec.cluster_ip.is_empty() {
        return;
    }
    if aliases == Aliases::Shown {
        let addresses = json!([spec.cluster_ip]);
        extra.push(omitted_value("spec.clusterIPs", addresses.to_string()));
    }
    extra.push(omitted_value("spec.ipFamilies", r#"["IPv4"]"#));
    extra.push(omitted_value("spec.ipFamilyPolicy", r#""SingleStack""#));
}

/// Kubernetes' `metav1.Condition` requires a `lastTransitionTime`.
fn add_transition_times(object: &mut Object) {
    if object::conditions(object).is_empty() {
        return;
    }
    let created = object::meta(object).creation_timestamp;
    for condition in object::conditions_mut(object).into_iter().flatten() {
        condition.last_transition_time = condition.last_transition_time.or(created);
    }
}
