//! ControllerRevision: an immutable snapshot of a controller's state. For a StatefulSet or DaemonSet, it is a pod template.

use proto::v1::ControllerRevision;
use serde_json::{Value, json};

use crate::kinds::workload;
use crate::rules::{
    self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Progress, Scope, WorkloadFields,
    cell,
};
use crate::validate::{Errors, pod};
use crate::{client_view, name, object};

impl KindRules for ControllerRevision {
    const INFO: KindInfo = KindInfo {
        api_version: "apps/v1",
        plural: "controllerrevisions",
        short_names: &[],
        categories: &[],
        scope: Scope::Namespaced,
        validate_name: name::validate_dns1123_subdomain,
        created_by: CreatedBy::Users,
        pruned: false,
        read_by: BuiltinRole::View,
        written_by: BuiltinRole::ClusterAdmin,
        stored: true,
        rank: CreationOrder::Workload,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {
        if let Some(data) = &mut self.data {
            workload::default_template(&mut data.template);
        }
    }

    fn validate(&self, errors: &mut Errors) {
        errors.range("revision".to_owned(), self.revision, 0, i32::MAX);
        match self.data.as_ref().map(|data| (&data.template, &data.raw)) {
            None | Some((None, None)) => errors.missing("data"),
            Some((Some(_), Some(_))) => errors.add("data", "must have either template or raw"),
            // A StatefulSet or DaemonSet may create pods from it.
            Some((Some(template), None)) => pod::validate_template(errors, "data.template", template),
            Some((None, Some(raw))) => {
                if !serde_json::from_str::<Value>(&raw.text).is_ok_and(|value| value.is_object()) {
                    errors.add("data", "must be a JSON object");
                }
            }
        }
    }

    /// A client sends a template back as raw JSON, so the two are compared as clients see them. The state machine keeps the stored form.
    fn validate_update(&self, before: &Self, errors: &mut Errors) {
        let client_data =
            |revision: &Self| client_view::to_json(&object::from(revision.clone()))["data"].take();
        if before.data != self.data && client_data(before) != client_data(self) {
            errors.add("data", "cannot change");
        }
    }

    fn progress(&self, _: i64) -> Progress {
        Progress::Reached
    }

    /// The revision's owner creates the pods, not the revision.
    fn workload_mut(&mut self) -> Option<WorkloadFields<'_>> {
        None
    }

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let owners = self.metadata.iter().flat_map(|meta| &meta.owner_references);
        let mut managers = owners.filter(|owner| owner.controller == Some(true));
        let controller = managers
            .next()
            .map(|owner| format!("{}/{}", owner.kind.to_ascii_lowercase(), owner.name));
        vec![
            rules::name_cell(self),
            cell("CONTROLLER", controller.as_deref().unwrap_or("<none>")),
            cell("REVISION", self.revision),
            rules::age_cell(self, now),
        ]
    }
}

/// Converts the `data` of a revision to the form that Kubernetes clients see.
///
/// A template becomes a patch of the revision's owner, which `kubectl rollout undo` sends back. Clients compare its bytes with the patch
/// that they compute from the workload (Kubernetes, pkg/controller/daemon/update.go, `getPatch`), so it has sorted keys and the empty
/// values that Go's encoder writes. Clients before 1.34 add `creationTimestamp: null`, so only newer ones find the bytes equal.
pub fn data_to_client(revision: &mut Value) {
    let Some(data) = revision.get_mut("data") else {
        return;
    };
    if let Some(raw) = data.get_mut("raw") {
        *data = raw.take();
        return;
    }
    let Some(mut template) = data.get_mut("template").map(Value::take) else {
        return;
    };
    template["$patch"] = "replace".into();
    for list in ["/spec/initContainers", "/spec/containers"] {
        let containers = template.pointer_mut(list).and_then(Value::as_array_mut);
        for container in containers.into_iter().flatten().filter_map(Value::as_object_mut) {
            container.entry("resources").or_insert_with(|| json!({}));
        }
    }
    template.sort_all_objects();
    *data = json!({ "spec": { "template": template } });
}

/// Converts the `data` that a Kubernetes client wrote to the stored form. Only a new revision of a StatefulSet or DaemonSet is parsed as a
/// template; all other data must read back unchanged.
pub fn data_from_client(revision: &mut Value) {
    let meta = &revision["metadata"];
    let is_new = ["uid", "resourceVersion"]
        .iter()
        .all(|field| meta[field].as_str().is_none_or(str::is_empty));
    let mut owners = meta["ownerReferences"].as_array().into_iter().flatten();
    let has_built_in_owner = owners.any(|owner| {
        owner["apiVersion"] == "apps/v1" && (owner["kind"] == "StatefulSet" || owner["kind"] == "DaemonSet")
    });
    let Some(data) = revision.get_mut("data").filter(|data| !data.is_null()) else {
        return;
    };
    let is_patch = data["spec"]["template"]["$patch"] == "replace";
    *data = match data.pointer_mut("/spec/template") {
        Some(Value::Object(template)) if is_new && has_built_in_owner && is_patch => {
            template.remove("$patch");
            json!({ "template": template })
        }
        _ => json!({ "raw": data.take() }),
    };
}
