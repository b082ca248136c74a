//! Adds fields that Kubernetes clients expect in some kinds but that the schema lacks, when an object is returned.

use model::kinds::job::CONTROLLER_UID;
use model::{Kind, object};
use proto::v1::Object;
use serde_json::{Value, json};

use crate::VERSION;

/// The `containerRuntimeVersion` of nodes. Kubernetes reports values such as `containerd://2.1.0`.
pub(crate) const RUNTIME: &str = concat!("bulkhead://", env!("CARGO_PKG_VERSION"));

/// Returns the function that adds such fields, for the few kinds that need one. Other kinds are serialized without building a JSON tree.
pub(crate) fn amendment_for(object: &Object) -> Option<fn(&mut Value)> {
    match object::try_kind(object)? {
        Kind::Node => Some(amend_node),
        Kind::PodDisruptionBudget => Some(amend_conditions),
        Kind::Service => Some(amend_service),
        Kind::Job => Some(amend_job),
        Kind::ControllerRevision => Some(amend_revision),
        _ => None,
    }
}

/// Fills in fields for components that Bulkhead does not have, because clients require them.
fn amend_node(node: &mut Value) {
    if let Some(info) = node
        .pointer_mut("/status/nodeInfo")
        .filter(|info| info.is_object())
    {
        info["kubeletVersion"] = VERSION.into();
        info["kubeProxyVersion"] = VERSION.into();
        info["containerRuntimeVersion"] = RUNTIME.into();
        info["systemUUID"] = info["machineID"].clone();
    }
}

/// Adds the dual-stack fields of a Service. Clients that support IPv6 read only these.
fn amend_service(service: &mut Value) {
    amend_conditions(service);
    if let Some(address) = service.pointer("/spec/clusterIP").cloned() {
        let spec = &mut service["spec"];
        spec["clusterIPs"] = json!([address]);
        spec["ipFamilies"] = json!(["IPv4"]);
        spec["ipFamilyPolicy"] = "SingleStack".into();
    }
}

/// Restores a Service's `clusterIP` from `clusterIPs`, unless the type is ExternalName. A client that reads a Service and writes it back
/// without `clusterIP` still sends the copy in `clusterIPs`.
pub(crate) fn restore_cluster_ip(service: &mut Value) {
    let Some(Value::Object(spec)) = service.get_mut("spec") else {
        return;
    };
    let has_cluster_ip = spec
        .get("clusterIP")
        .is_some_and(|value| value != "" && !value.is_null());
    let copies = spec.get("clusterIPs").and_then(Value::as_array);
    if let (false, Some([address])) = (has_cluster_ip, copies.map(Vec::as_slice)) {
        let address = address.clone();
        spec.remove("clusterIPs");
        if spec.get("type").is_none_or(|kind| kind != "ExternalName") {
            spec.insert("clusterIP".to_owned(), address);
        }
    }
}

/// Adds a Job's selector, by which clients find its pods. Without one, `kubectl logs job/NAME` would pick any pod of the namespace.
fn amend_job(job: &mut Value) {
    let uid = job.pointer("/metadata/uid").cloned();
    if let (Some(uid), Some(Value::Object(spec))) = (uid, job.get_mut("spec")) {
        let default_value = json!({ "matchLabels": { CONTROLLER_UID: uid } });
        spec.entry("selector").or_insert(default_value);
    }
}

/// Fills in the fields that Kubernetes' `metav1.Condition` requires.
fn amend_conditions(object: &mut Value) {
    let default_value = object["metadata"]["creationTimestamp"].clone();
    let conditions = object
        .pointer_mut("/status/conditions")
        .and_then(Value::as_array_mut);
    for condition in conditions.into_iter().flatten().filter_map(Value::as_object_mut) {
        for (name, default) in [
            ("reason", "".into()),
            ("message", "".into()),
            ("lastTransitionTime", default_value.clone()),
        ] {
            condition.entry(name).or_insert(default);
        }
    }
}

/// Converts the data of a ControllerRevision to Kubernetes' form: a patch of the revision's owner, which `kubectl rollout undo` sends back
/// unchanged.
fn amend_revision(revision: &mut Value) {
    if let Some(template) = revision.pointer("/data/template").cloned() {
        revision["data"] = json!({ "spec": { "template": template } });
        revision["data"]["spec"]["template"]["$patch"] = "replace".into();
    }
}
