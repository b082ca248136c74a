//! Selects the objects that a migration has to carry over, and removes the fields that the old cluster has set. Pure.

use serde_json::{Map, Value};

use super::{array, text};

/// Resources that describe the running cluster. Every cluster creates its own.
const RUNTIME_STATE: [&str; 10] = [
    "certificatesigningrequests.certificates.k8s.io",
    "csinodes.storage.k8s.io",
    "csistoragecapacities.storage.k8s.io",
    "events",
    "events.events.k8s.io",
    "ipaddresses.networking.k8s.io",
    "leases.coordination.k8s.io",
    "nodes",
    "servicecidrs.networking.k8s.io",
    "volumeattachments.storage.k8s.io",
];
/// The cluster-scoped resources on which the verdict for a namespaced object can depend.
const NEEDED_BY_NAMESPACES: [&str; 8] = [
    "clusterrolebindings.rbac.authorization.k8s.io",
    "clusterroles.rbac.authorization.k8s.io",
    "customresourcedefinitions.apiextensions.k8s.io",
    "ingressclasses.networking.k8s.io",
    "namespaces",
    "priorityclasses.scheduling.k8s.io",
    "runtimeclasses.node.k8s.io",
    "storageclasses.storage.k8s.io",
];
/// The field managers of Kubernetes' own components. k3s runs all of them in one program.
const CONTROL_PLANE_MANAGERS: [&str; 6] = [
    "api-priority-and-fairness-config-producer-v1",
    "k3s",
    "kube-apiserver",
    "kube-controller-manager",
    "kube-scheduler",
    "kubelet",
];
/// The labels of the API server's default roles and APIServices. Not all of these objects have a field manager.
const DEFAULT_OBJECT_LABELS: [&str; 2] = [
    "kubernetes.io/bootstrapping",
    "kube-aggregator.kubernetes.io/automanaged",
];
/// The API versions of owners that also create their dependents in Bulkhead. The objects of an operator are checked.
const BUILT_IN_OWNERS: [&str; 3] = ["v1", "apps/v1", "batch/v1"];
/// The fields of the metadata that a manifest has.
const MANIFEST_METADATA: [&str; 4] = ["name", "namespace", "labels", "annotations"];
/// The prefixes of annotations that record the state of the old cluster. kubectl's copy of the manifest may contain a Secret's values.
const STATE_ANNOTATIONS: [&str; 6] = [
    "deployment.kubernetes.io/revision",
    "kubectl.kubernetes.io/last-applied-configuration",
    "pv.kubernetes.io/",
    "volume.beta.kubernetes.io/storage-provisioner",
    "volume.kubernetes.io/selected-node",
    "volume.kubernetes.io/storage-provisioner",
];

pub(super) fn is_runtime_state(resource: &str) -> bool {
    RUNTIME_STATE.contains(&resource)
}

pub(super) fn is_needed_by_namespaces(resource: &str) -> bool {
    NEEDED_BY_NAMESPACES.contains(&resource)
}

/// Whether an API version serves only measurements. Its server is often unavailable, which must not make the check incomplete.
pub(super) fn is_metrics_api(api_version: &str) -> bool {
    api_version.contains("metrics.k8s.io/")
}

/// Returns the manifest that would create an item of a list, or `None` if Kubernetes itself has created the item.
pub(super) fn to_manifest(item: Value, api_version: &str, kind: &str) -> Option<Value> {
    if is_generated(&item["metadata"]) {
        return None;
    }
    let Value::Object(mut fields) = item else {
        return None;
    };
    // The items of built-in lists lack their type.
    fields.insert("apiVersion".to_owned(), api_version.into());
    fields.insert("kind".to_owned(), kind.into());
    fields.shift_remove("status");
    if let Some(meta) = fields.get_mut("metadata").and_then(Value::as_object_mut) {
        // The parser needs the uid of a Job to recognize its generated selector and labels.
        meta.retain(|key, _| MANIFEST_METADATA.contains(&key.as_str()) || (key == "uid" && kind == "Job"));
        if let Some(annotations) = meta.get_mut("annotations").and_then(Value::as_object_mut) {
            annotations.retain(|key, _| !STATE_ANNOTATIONS.iter().any(|prefix| key.starts_with(prefix)));
        }
    }
    if let Some(spec) = fields.get_mut("spec").and_then(Value::as_object_mut)
        && api_version == "v1"
    {
        let assigned = assigned_fields(kind, spec);
        spec.retain(|key, _| !assigned.contains(&key.as_str()));
    }
    Some(Value::Object(fields))
}

fn is_generated(meta: &Value) -> bool {
    let has_built_in_owner = array(meta, "ownerReferences")
        .iter()
        .any(|owner| owner["controller"] == true && BUILT_IN_OWNERS.contains(&text(owner, "apiVersion")));
    let managers = array(meta, "managedFields").iter();
    let mut managers = managers
        .filter(|entry| text(entry, "subresource").is_empty())
        .peekable();
    let is_control_plane = |entry| CONTROL_PLANE_MANAGERS.contains(&text(entry, "manager"));
    let is_from_control_plane = managers.peek().is_some() && managers.all(is_control_plane);
    let is_provisioned = meta["annotations"]["pv.kubernetes.io/provisioned-by"].is_string();
    let is_default = DEFAULT_OBJECT_LABELS
        .iter()
        .any(|label| meta["labels"][label].is_string());
    let is_api_service = meta["namespace"] == "default" && meta["labels"]["provider"] == "kubernetes";
    has_built_in_owner || is_from_control_plane || is_provisioned || is_default || is_api_service
}

/// Returns the fields of a core kind's spec whose values are valid only in the old cluster.
fn assigned_fields(kind: &str, spec: &Map<String, Value>) -> &'static [&'static str] {
    match kind {
        "Service" if spec.get("clusterIP").is_none_or(|ip| ip != "None") => {
            &["clusterIP", "clusterIPs", "healthCheckNodePort"]
        }
        "Pod" => &["nodeName", "priority", "preemptionPolicy", "ephemeralContainers"],
        "PersistentVolumeClaim" => &["volumeName"],
        "PersistentVolume" => &["claimRef"],
        _ => &[],
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_objects_of_users_and_operators_are_exported() {
        let is_exported = |meta| to_manifest(json!({"metadata": meta}), "v1", "ConfigMap").is_some();
        let owner = |version| json!({"ownerReferences": [{"apiVersion": version, "controller": true}]});
        assert!(!is_exported(owner("apps/v1")));
        assert!(is_exported(owner("postgresql.cnpg.io/v1")));
        let managers =
            |second| json!({"managedFields": [{"manager": "kube-apiserver"}, {"manager": second}]});
        assert!(!is_exported(managers("k3s")));
        assert!(is_exported(managers("helm")));
        assert!(is_exported(json!({})));
    }

    #[test]
    fn values_of_the_old_cluster_are_removed() {
        let service = |ip| {
            let annotations = json!({"kubectl.kubernetes.io/last-applied-configuration": "{}", "a": "b"});
            let meta = json!({"name": "web", "uid": "1", "annotations": annotations});
            let item = json!({"metadata": meta, "spec": {"clusterIP": ip}, "status": {}});
            to_manifest(item, "v1", "Service").unwrap()
        };
        let meta = json!({"name": "web", "annotations": {"a": "b"}});
        let expected = json!({"apiVersion": "v1", "kind": "Service", "metadata": meta, "spec": {}});
        assert_eq!(service("10.43.0.9"), expected);
        assert_eq!(service("None")["spec"]["clusterIP"], "None");
    }
}
