//! What clients of Kubernetes' API look for in some kinds, and the schema does not have: it is added when they are shown.

use model::kinds::job::CONTROLLER_UID;
use model::{Kind, object};
use proto::v1::Object;
use serde_json::{Value, json};

use crate::VERSION;

/// How nodes call what runs their containers; Kubernetes has `containerd://2.1.0` there.
pub(crate) const RUNTIME: &str = concat!("bulkhead://", env!("CARGO_PKG_VERSION"));

/// Of the few kinds of which clients ask for more than the schema says. Others are written without a tree.
pub(crate) fn amendment(object: &Object) -> Option<fn(&mut Value)> {
    match object::try_kind(object)? {
        Kind::Node => Some(amend_node),
        Kind::PodDisruptionBudget => Some(amend_conditions),
        Kind::Service => Some(amend_service),
        Kind::Job => Some(amend_job),
        Kind::ControllerRevision => Some(amend_revision),
        _ => None,
    }
}

/// Names that say what is not here; clients ask for each.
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

/// What Kubernetes says of a Service since it knows IPv6. Clients that do so too look there alone.
fn amend_service(service: &mut Value) {
    amend_conditions(service);
    if let Some(address) = service.pointer("/spec/clusterIP").cloned() {
        let spec = &mut service["spec"];
        spec["clusterIPs"] = json!([address]);
        spec["ipFamilies"] = json!(["IPv4"]);
        spec["ipFamilyPolicy"] = "SingleStack".into();
    }
}

/// A Service that was read and is put back without its clusterIP still has the copy. That stands for the address, unless it is to have none.
pub(crate) fn read_back_service(service: &mut Value) {
    let Some(Value::Object(spec)) = service.get_mut("spec") else {
        return;
    };
    let is_said = spec
        .get("clusterIP")
        .is_some_and(|said| said != "" && !said.is_null());
    let copies = spec.get("clusterIPs").and_then(Value::as_array);
    if let (false, Some([address])) = (is_said, copies.map(Vec::as_slice)) {
        let address = address.clone();
        spec.remove("clusterIPs");
        if spec.get("type").is_none_or(|kind| kind != "ExternalName") {
            spec.insert("clusterIP".to_owned(), address);
        }
    }
}

/// Clients find the pods of a Job by its selector: without one `kubectl logs job/NAME` takes any pod of the namespace.
fn amend_job(job: &mut Value) {
    let uid = job.pointer("/metadata/uid").cloned();
    if let (Some(uid), Some(Value::Object(spec))) = (uid, job.get_mut("spec")) {
        let made = json!({ "matchLabels": { CONTROLLER_UID: uid } });
        spec.entry("selector").or_insert(made);
    }
}

/// Conditions of Kubernetes' newer type, in which each of these is required.
fn amend_conditions(object: &mut Value) {
    let made = object["metadata"]["creationTimestamp"].clone();
    let conditions = object
        .pointer_mut("/status/conditions")
        .and_then(Value::as_array_mut);
    for condition in conditions.into_iter().flatten().filter_map(Value::as_object_mut) {
        for (name, unsaid) in [
            ("reason", "".into()),
            ("message", "".into()),
            ("lastTransitionTime", made.clone()),
        ] {
            condition.entry(name).or_insert(unsaid);
        }
    }
}

/// With Kubernetes it is a patch of what has the revision: `kubectl rollout undo` sends it back as it is.
fn amend_revision(revision: &mut Value) {
    if let Some(template) = revision.pointer("/data/template").cloned() {
        revision["data"] = json!({ "spec": { "template": template } });
        revision["data"]["spec"]["template"]["$patch"] = "replace".into();
    }
}
