//! The quota usage of one object, in thousandths (Kubernetes, pkg/quota/v1/evaluator/core).

use std::collections::BTreeMap;
use std::sync::Arc;

use model::kinds::dynamic_resources::count_devices;
use model::kinds::persistent_volume_claim::STORAGE;
use model::kinds::resource_quota::{
    BEST_EFFORT, CROSS_NAMESPACE, NOT_BEST_EFFORT, NOT_TERMINATING, PRIORITY_CLASS, QuotaResource,
    TERMINATING, VOLUME_ATTRIBUTES_CLASS,
};
use model::pod_spec::{pod_resources, sidecar};
use model::{Kind, crd};
use proto::v1::{
    Container, PersistentVolumeClaim, PodAffinityTerm, PodSpec, Quantity, ScopedResourceSelectorRequirement,
    Service,
};

use super::to_thousandths;
use crate::admission::qos;
use crate::key::ObjectKey;
use crate::record::Record;

/// A count of one, in thousandths.
const ONE: i128 = 1000;

/// Whether a change cannot affect any usage. Most changes affect only a status.
pub(super) fn is_unchanged(kind: Kind, old: Option<&Record>, new: Option<&Record>) -> bool {
    match (old, new) {
        (Some(Record::Pod(old)), Some(Record::Pod(new))) => {
            Arc::ptr_eq(&old.template, &new.template) && old.status.finished == new.status.finished
        }
        (Some(_), Some(_)) => !matches!(kind, Kind::Service | Kind::PersistentVolumeClaim),
        _ => false,
    }
}

pub(super) fn for_record(measure: &QuotaResource, key: &ObjectKey, record: &Record) -> i128 {
    match measure {
        QuotaResource::Objects(kind) => one_if(*kind == key.kind),
        QuotaResource::CustomObjects(definition) => {
            one_if(key.kind.is_custom() && crd::split_name(key.name()).0 == definition)
        }
        // A terminating pod counts until it has finished. Kubernetes releases its quota when the grace period expires, although it may
        // still run.
        QuotaResource::Pods | QuotaResource::Requests(_) | QuotaResource::Limits(_) => match record {
            Record::Pod(pod) if !pod.status.finished => {
                pod.template.spec().map_or(0, |spec| for_new_pod(measure, spec))
            }
            _ => 0,
        },
        QuotaResource::Storage(class) => claim(record)
            .filter(|claim| has_class(claim, class.as_deref()))
            .map_or(0, size),
        QuotaResource::Claims(class) => {
            one_if(claim(record).is_some_and(|claim| has_class(claim, Some(class))))
        }
        QuotaResource::Devices(class) => record
            .typed()
            .map_or(0, |claim| ONE * count_devices(claim, class)),
        QuotaResource::LoadBalancers => {
            one_if(service_usage(record).is_some_and(|(kind, _)| kind == "LoadBalancer"))
        }
        QuotaResource::NodePorts => service_usage(record).map_or(0, |(_, ports)| ports),
    }
}

/// Returns the usage of a new pod.
pub(super) fn for_new_pod(measure: &QuotaResource, spec: &PodSpec) -> i128 {
    match measure {
        QuotaResource::Pods | QuotaResource::Objects(Kind::Pod) => ONE,
        QuotaResource::Requests(name) => {
            let held = spec.held_requests.get(name).map_or(0, to_thousandths);
            (pod_amount(spec, name, false) + overhead(spec, name)).max(held)
        }
        // As in Kubernetes' `PodLimits`, the overhead does not limit an otherwise unlimited pod.
        QuotaResource::Limits(name) => match pod_amount(spec, name, true) {
            0 => 0,
            limit => limit + overhead(spec, name),
        },
        _ => 0,
    }
}

/// Returns the pod-level request or limit, or else the sum over the containers.
fn pod_amount(spec: &PodSpec, name: &str, is_limit: bool) -> i128 {
    let of_containers = || sum(spec, |container| amount(container, name, is_limit));
    pod_level(spec, name, is_limit).map_or_else(of_containers, to_thousandths)
}

fn pod_level<'a>(spec: &'a PodSpec, name: &str, is_limit: bool) -> Option<&'a Quantity> {
    match is_limit {
        true => pod_resources::limit(spec, name),
        false => pod_resources::request(spec, name),
    }
}

fn overhead(spec: &PodSpec, name: &str) -> i128 {
    spec.overhead.get(name).map_or(0, to_thousandths)
}

fn one_if(holds: bool) -> i128 {
    if holds { ONE } else { 0 }
}

/// Returns the largest sum over containers that run at the same time, as in scheduling.
fn sum(spec: &PodSpec, amount: impl Fn(&Container) -> Option<i128>) -> i128 {
    let sums = sidecar::concurrent_sets(spec).into_iter();
    let sums = sums.map(|containers| containers.into_iter().filter_map(&amount).sum::<i128>());
    sums.max().unwrap_or(0)
}

/// Returns a container's request or limit. A missing request defaults to the limit.
fn amount(container: &Container, name: &str, is_limit: bool) -> Option<i128> {
    let resources = container.resources.as_ref()?;
    let limit = resources.limits.get(name);
    let quantity: Option<&Quantity> = match is_limit {
        true => limit,
        false => resources.requests.get(name).or(limit),
    };
    quantity.map(to_thousandths)
}

/// Lists the containers that do not specify a CPU or memory value that a quota counts. `name`: the quota's key.
pub(super) fn missing_resources(name: &str, measure: &QuotaResource, spec: &PodSpec) -> Option<String> {
    let (resource, is_limit) = match measure {
        QuotaResource::Requests(resource) => (resource, false),
        QuotaResource::Limits(resource) => (resource, true),
        _ => return None,
    };
    // With a pod-level limit, the pod's request always has a default.
    let is_shared = pod_level(spec, resource, is_limit)
        .or(pod_resources::limit(spec, resource))
        .is_some();
    if is_shared || !["cpu", "memory"].contains(&resource.as_str()) {
        return None;
    }
    let all = spec.init_containers.iter().chain(&spec.containers);
    let silent = all.filter(|container| amount(container, resource, is_limit).is_none());
    let silent: Vec<&str> = silent.map(|container| container.name.as_str()).collect();
    (!silent.is_empty()).then(|| format!("{name} for: {}", silent.join(",")))
}

fn claim(record: &Record) -> Option<&PersistentVolumeClaim> {
    record.typed()
}

fn has_class(claim: &PersistentVolumeClaim, class: Option<&str>) -> bool {
    let named = claim
        .spec
        .as_ref()
        .and_then(|spec| spec.storage_class_name.as_deref());
    class.is_none() || named == class
}

fn size(claim: &PersistentVolumeClaim) -> i128 {
    let none = BTreeMap::new();
    let resources = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref());
    let requests = resources.map_or(&none, |resources| &resources.requests);
    // A user can lower the request while a CSI driver is expanding the volume to the allocated size.
    let status = claim.status.as_ref();
    let allocated = status.and_then(|status| status.allocated_resources.get(STORAGE));
    let sizes = requests.get(STORAGE).into_iter().chain(allocated);
    sizes.map(to_thousandths).max().unwrap_or(0)
}

/// Returns a Service's type and its number of node ports.
fn service_usage(record: &Record) -> Option<(&str, i128)> {
    let spec = record.typed::<Service>()?.spec.as_ref()?;
    let ports = spec.ports.iter().filter(|port| port.node_port != 0).count();
    Some((&spec.r#type, ONE * i128::try_from(ports).unwrap_or(0)))
}

/// Whether a pod matches all scopes of a quota.
pub(super) fn matches_scopes(scopes: &[ScopedResourceSelectorRequirement], spec: &PodSpec) -> bool {
    scopes.iter().all(|scope| matches_scope(scope, spec))
}

fn matches_scope(scope: &ScopedResourceSelectorRequirement, spec: &PodSpec) -> bool {
    let is_idle = || qos::compute_qos_class(spec) == "BestEffort";
    match scope.scope_name.as_str() {
        TERMINATING => spec.active_deadline_seconds.is_some(),
        NOT_TERMINATING => spec.active_deadline_seconds.is_none(),
        BEST_EFFORT => is_idle(),
        NOT_BEST_EFFORT => !is_idle(),
        CROSS_NAMESPACE => has_cross_namespace_affinity(spec),
        PRIORITY_CLASS => matches_class(scope, &spec.priority_class_name),
        _ => false,
    }
}

/// Whether an object is a PersistentVolumeClaim in this scope. While its volume is modified, a claim counts for the old and the new class.
pub(super) fn matches_claim_scope(scope: &ScopedResourceSelectorRequirement, record: &Record) -> bool {
    let Some(claim) = claim(record).filter(|_| scope.scope_name == VOLUME_ATTRIBUTES_CLASS) else {
        return false;
    };
    let status = claim.status.as_ref();
    let pending = status.and_then(|status| status.modify_volume_status.as_ref());
    let classes = [
        claim
            .spec
            .as_ref()
            .and_then(|spec| spec.volume_attributes_class_name.as_deref()),
        status.and_then(|status| status.current_volume_attributes_class_name.as_deref()),
        pending.map(|pending| pending.target_volume_attributes_class_name.as_str()),
    ];
    let mut classes = classes.into_iter().flatten().filter(|class| !class.is_empty());
    matches_class(scope, classes.next().unwrap_or_default())
        || classes.any(|class| matches_class(scope, class))
}

/// `class` is empty for an object without a class.
fn matches_class(scope: &ScopedResourceSelectorRequirement, class: &str) -> bool {
    let is_listed = scope.values.iter().any(|value| value == class);
    match scope.operator.as_str() {
        "In" => is_listed,
        "NotIn" => !is_listed,
        "DoesNotExist" => class.is_empty(),
        _ => !class.is_empty(),
    }
}

/// Whether the pod's affinity terms refer to other namespaces.
fn has_cross_namespace_affinity(spec: &PodSpec) -> bool {
    let Some(affinity) = &spec.affinity else {
        return false;
    };
    let near = affinity.pod_affinity.iter().flat_map(|it| {
        let preferred = it.preferred_during_scheduling_ignored_during_execution.iter();
        let preferred = preferred.filter_map(|one| one.pod_affinity_term.as_ref());
        it.required_during_scheduling_ignored_during_execution
            .iter()
            .chain(preferred)
    });
    let far = affinity.pod_anti_affinity.iter().flat_map(|it| {
        let preferred = it.preferred_during_scheduling_ignored_during_execution.iter();
        let preferred = preferred.filter_map(|one| one.pod_affinity_term.as_ref());
        it.required_during_scheduling_ignored_during_execution
            .iter()
            .chain(preferred)
    });
    let is_elsewhere =
        |term: &PodAffinityTerm| !term.namespaces.is_empty() || term.namespace_selector.is_some();
    near.chain(far).any(is_elsewhere)
}
