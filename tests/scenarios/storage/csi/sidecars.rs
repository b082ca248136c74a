//! Stands in for external-provisioner, external-attacher and external-resizer, through the Kubernetes API.

use std::sync::{Arc, Mutex};

use serde_json::{Value, json};
use tests::cluster::string_at;
use tests::rest::{KubeClient, PatchType};

use super::driver::{Backend, DRIVER, TOPOLOGY_KEY};

pub(super) const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";
pub(super) const VOLUMES: &str = "/api/v1/persistentvolumes";
pub(super) const ATTACHMENTS: &str = "/apis/storage.k8s.io/v1/volumeattachments";

pub(super) struct Sidecars {
    pub(super) api: KubeClient,
    pub(super) backend: Arc<Mutex<Backend>>,
}

impl Sidecars {
    /// Reconciles every claim, attachment and volume once.
    pub(super) fn reconcile(&self) {
        for (path, claim) in self.list(CLAIMS) {
            match claim["status"]["phase"] == "Bound" {
                true => self.resize(&path, &claim),
                false => self.provision(&claim),
            }
        }
        for (path, attachment) in self.list(ATTACHMENTS) {
            self.attach_or_detach(&path, &attachment);
        }
        for (path, volume) in self.list(VOLUMES) {
            let is_attached = self
                .backend
                .lock()
                .expect("the backend")
                .attached
                .contains_key(&string_at(&volume, "/metadata/name"));
            if volume["status"]["phase"] == "Released" && !is_attached {
                self.api.delete(&path);
            }
        }
    }

    /// Returns the objects of a collection with their paths.
    fn list(&self, collection: &str) -> Vec<(String, Value)> {
        let list = self.api.get(collection).ok();
        let items = list["items"].as_array().into_iter().flatten();
        items
            .map(|it| {
                (
                    format!("{collection}/{}", string_at(it, "/metadata/name")),
                    it.clone(),
                )
            })
            .collect()
    }

    /// Returns false if the object was deleted meanwhile.
    fn patch(&self, path: &str, patch: &Value) -> bool {
        let reply = self.api.patch(path, PatchType::Merge, patch);
        assert!([200, 404].contains(&reply.code), "{reply}");
        reply.code == 200
    }

    /// The name of a PersistentVolume is also its handle.
    fn provision(&self, claim: &Value) {
        let (meta, spec) = (&claim["metadata"], &claim["spec"]);
        if meta["annotations"]["volume.kubernetes.io/storage-provisioner"] != DRIVER
            || meta["annotations"]["volume.kubernetes.io/selected-node"].is_null()
        {
            return;
        }
        let name = format!("pvc-{}", string_at(meta, "/uid"));
        let rack = json!({"key": TOPOLOGY_KEY, "operator": "In", "values": ["a"]});
        let volume = json!({
            "apiVersion": "v1", "kind": "PersistentVolume",
            "metadata": {"name": name, "annotations": {"pv.kubernetes.io/provisioned-by": DRIVER}},
            "spec": {
                "accessModes": spec["accessModes"], "capacity": spec["resources"]["requests"],
                "storageClassName": spec["storageClassName"], "volumeMode": spec["volumeMode"],
                "persistentVolumeReclaimPolicy": "Delete",
                "claimRef": {"namespace": "default", "name": meta["name"], "uid": meta["uid"]},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [rack]}]}},
                "csi": {
                    "driver": DRIVER, "volumeHandle": name,
                    "nodeStageSecretRef": {"namespace": "default", "name": "storage"},
                },
            },
        });
        let reply = self.api.post(VOLUMES, &volume);
        assert!([201, 409].contains(&reply.code), "{reply}");
    }

    fn attach_or_detach(&self, path: &str, attachment: &Value) {
        let volume = string_at(attachment, "/spec/source/persistentVolumeName");
        let node = string_at(attachment, "/spec/nodeName");
        let mut backend = self.backend.lock().expect("the backend");
        if !attachment["metadata"]["deletionTimestamp"].is_null() {
            if backend.staged.contains_key(&volume) {
                backend
                    .violations
                    .push(format!("{volume} was detached from {node} while it was staged"));
            }
            backend.attached.remove(&volume);
            self.patch(path, &json!({"metadata": {"finalizers": null}}));
        } else if attachment["status"]["attached"] != true
            && self.patch(
                path,
                &json!({"metadata": {"finalizers": ["external-attacher/disk-example-com"]}}),
            )
        {
            if let Some(other) = backend.attached.insert(volume.clone(), node.clone()) {
                backend
                    .violations
                    .push(format!("{volume} is attached to {other} and {node}"));
            }
            let status = json!({"status": {"attached": true, "attachmentMetadata": {"node": node}}});
            self.patch(&format!("{path}/status"), &status);
        }
    }

    fn resize(&self, path: &str, claim: &Value) {
        let (size, status) = (&claim["spec"]["resources"]["requests"], &claim["status"]);
        if *size == status["capacity"] || *size == status["allocatedResources"] {
            return;
        }
        let mark = |step: &str, condition: &str| {
            let status = json!({
                "allocatedResources": size, "allocatedResourceStatuses": {"storage": step},
                "conditions": [{"type": condition, "status": "True"}],
            });
            self.patch(&format!("{path}/status"), &json!({"status": status}));
        };
        mark("ControllerResizeInProgress", "Resizing");
        let volume = format!("{VOLUMES}/{}", string_at(claim, "/spec/volumeName"));
        self.patch(&volume, &json!({"spec": {"capacity": size}}));
        mark("NodeResizePending", "FileSystemResizePending");
    }
}
