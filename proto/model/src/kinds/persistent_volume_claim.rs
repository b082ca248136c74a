//! PersistentVolumeClaim: a request for storage that outlives pods (Kubernetes, pkg/apis/core/validation,
//! ValidatePersistentVolumeClaim).

mod data_source;

use std::collections::BTreeMap;

use proto::v1::{
    Condition, ObjectMeta, PersistentVolumeClaim, PersistentVolumeClaimSpec, PersistentVolumeClaimStatus,
    Quantity,
};

use crate::csi::BLOCK;
use crate::kinds::workload;
use crate::rules::{
    self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Progress, Scope, Status,
    WorkloadFields, cell,
};
use crate::validate::Errors;
use crate::{default, name, quantity};

/// The resource name of the requested size.
pub const STORAGE: &str = "storage";
/// The phase of a claim that is bound to a volume.
pub const BOUND: &str = "Bound";
/// Kubernetes' annotation for the node that stores the claim's data.
pub const SELECTED_NODE_ANNOTATION: &str = "volume.kubernetes.io/selected-node";
/// kube-scheduler treats a claim without this annotation as unbound (pkg/scheduler/framework/plugins/volumebinding, `isPVCFullyBound`).
pub const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
/// The legacy annotation that preceded `storageClassName`.
pub const CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";
/// The access mode that restricts the volume to a single pod.
pub const READ_WRITE_ONCE_POD: &str = "ReadWriteOncePod";
/// The default `volumeMode`.
pub(super) const FILESYSTEM: &str = "Filesystem";
/// The error for an update that removes `volumeAttributesClassName`.
pub(super) const ATTRIBUTES_CLASS_REMOVED: &str =
    "cannot be removed after the driver has applied a class: select another class";
/// The access modes and their abbreviations in tables.
const MODES: [(&str, &str); 4] = [
    ("ReadWriteOnce", "RWO"),
    ("ReadOnlyMany", "ROX"),
    ("ReadWriteMany", "RWX"),
    (READ_WRITE_ONCE_POD, "RWOP"),
];

impl KindRules for PersistentVolumeClaim {
    const INFO: KindInfo = KindInfo {
        api_version: "v1",
        plural: "persistentvolumeclaims",
        short_names: &["pvc"],
        categories: &[],
        scope: Scope::Namespaced,
        validate_name: name::validate_dns1123_subdomain,
        created_by: CreatedBy::Users,
        pruned: false, // pruning would delete its data
        read_by: BuiltinRole::View,
        written_by: BuiltinRole::Edit,
        stored: true,
        rank: CreationOrder::Referenced,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {
        if let Some(spec) = &mut self.spec {
            default_spec(self.metadata.as_ref(), spec);
            data_source::mirror(spec);
        }
    }

    fn validate(&self, errors: &mut Errors) {
        if let Some(wanted) = &self.spec {
            validate_spec(errors, "spec", wanted);
        }
    }

    fn validate_update(&self, before: &Self, errors: &mut Errors) {
        let (Some(new), Some(old)) = (&self.spec, &before.spec) else {
            return;
        };
        // A provisioner may already have read these fields, even if the claim is not bound yet.
        let message = "cannot change: create another claim";
        if data_source::find(new) != data_source::find(old) {
            errors.add_forbidden("spec.dataSource", message);
        }
        if (new.volume_mode == BLOCK) != (old.volume_mode == BLOCK) {
            errors.add_forbidden("spec.volumeMode", message);
        }
        if old.volume_name.is_empty() {
            return; // an unbound claim has no data yet, so its other fields may change
        }
        let message = "cannot change: make another claim and copy the data";
        if new.access_modes != old.access_modes {
            errors.add_forbidden("spec.accessModes", message);
        }
        // An update may omit the values that the cluster filled in.
        if new.storage_class_name.is_some() && new.storage_class_name != old.storage_class_name {
            errors.add_forbidden("spec.storageClassName", message);
        }
        if !new.volume_name.is_empty() && new.volume_name != old.volume_name {
            errors.add_forbidden("spec.volumeName", message);
        }
        let status = before.status.as_ref();
        if new.volume_attributes_class_name().is_empty()
            && !old.volume_attributes_class_name().is_empty()
            && status.is_some_and(|status| status.current_volume_attributes_class_name.is_some())
        {
            errors.add_forbidden("spec.volumeAttributesClassName", ATTRIBUTES_CLASS_REMOVED);
        }
        if !status.is_some_and(|status| retries_expansion(new, status)) {
            validate_resize(errors, "spec", new, old);
        }
    }

    /// A claim is bound only after a pod that uses it is scheduled, so a client may be waiting for a pod that does not exist yet.
    fn progress(&self, _: i64) -> Progress {
        match self.status.as_ref().map_or("", |status| &status.phase) {
            BOUND => Progress::Reached,
            "Lost" => Progress::Failed("its volume is gone".to_owned()),
            _ => Progress::Waiting("no pod that names it has a node yet".to_owned()),
        }
    }

    fn workload_mut(&mut self) -> Option<WorkloadFields<'_>> {
        None
    }

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let spec = self.spec.clone().unwrap_or_default();
        let status = self.status.clone().unwrap_or_default();
        let is_terminating = self
            .metadata
            .as_ref()
            .is_some_and(|meta| meta.deletion_timestamp.is_some());
        vec![
            rules::name_cell(self),
            cell(
                "STATUS",
                if is_terminating {
                    "Terminating"
                } else {
                    &status.phase
                },
            ),
            cell("VOLUME", &spec.volume_name),
            cell("CAPACITY", format_capacity(&status.capacity)),
            cell("ACCESS MODES", format_access_modes(&status.access_modes)),
            cell("STORAGECLASS", spec.storage_class_name.unwrap_or_default()),
            cell(
                "VOLUMEATTRIBUTESCLASS",
                spec.volume_attributes_class_name.as_deref().unwrap_or("<unset>"),
            ),
            rules::age_cell(self, now),
        ]
    }
}

/// Applies the defaults to a claim, or to a claim template of a StatefulSet or pod.
pub(crate) fn default_spec(meta: Option<&ObjectMeta>, spec: &mut PersistentVolumeClaimSpec) {
    default::set_if_empty(&mut spec.volume_mode, FILESYSTEM);
    // The legacy annotation takes precedence over the field (Kubernetes, GetPersistentVolumeClaimClass).
    if let Some(class) = meta.and_then(|meta| meta.annotations.get(CLASS_ANNOTATION)) {
        spec.storage_class_name = Some(class.clone());
    }
}

/// Validates the spec of a claim.
pub(crate) fn validate_spec(errors: &mut Errors, path: &str, spec: &PersistentVolumeClaimSpec) {
    validate_access_modes(errors, path, &spec.access_modes);
    data_source::validate(errors, path, spec);
    if spec.access_modes.len() > 1 && spec.access_modes.iter().any(|mode| mode == READ_WRITE_ONCE_POD) {
        errors.add(
            format!("{path}.accessModes"),
            format!("{READ_WRITE_ONCE_POD} cannot be combined with others"),
        );
    }
    let requests = spec.resources.as_ref().map(|resources| &resources.requests);
    let requests = requests.unwrap_or(const { &BTreeMap::new() });
    validate_size(errors, &format!("{path}.resources.requests"), requests);
    for (field, given) in [
        (
            "storageClassName",
            spec.storage_class_name.as_deref().unwrap_or_default(),
        ),
        ("volumeName", &spec.volume_name),
        ("volumeAttributesClassName", spec.volume_attributes_class_name()),
    ] {
        if !given.is_empty() {
            errors.check(format!("{path}.{field}"), name::validate_dns1123_subdomain(given));
        }
    }
    if let Some(selector) = &spec.selector {
        workload::validate_label_selector(errors, &format!("{path}.selector"), selector);
    }
}

pub(super) fn validate_access_modes(errors: &mut Errors, path: &str, modes: &[String]) {
    if modes.is_empty() {
        errors.add_required(
            format!("{path}.accessModes"),
            "is required, for example ReadWriteOnce",
        );
    }
    for (index, mode) in modes.iter().enumerate() {
        let known = MODES.map(|(mode, _)| mode);
        errors.one_of(format!("{path}.accessModes[{index}]"), mode, &known);
    }
}

/// Validates the storage size, which must be the only entry in its map.
pub(super) fn validate_size(errors: &mut Errors, path: &str, amounts: &BTreeMap<String, Quantity>) {
    let storage = format!("{path}[{STORAGE}]");
    match amounts.get(STORAGE).map(quantity::from_proto) {
        None => errors.add_required(storage, "is required, as 10Gi"),
        Some(Err(error)) => errors.add(storage, error.to_string()),
        Some(Ok(amount)) if amount.is_negative() || amount.is_zero() => {
            errors.add(storage, "must be above 0");
        }
        Some(Ok(_)) => {}
    }
    for name in amounts.keys().filter(|name| *name != STORAGE) {
        errors.add_forbidden(
            format!("{path}[{name}]"),
            "is not allowed: only storage can be set",
        );
    }
}

/// Whether a request still exceeds the volume's size after a CSI driver has attempted an expansion. Such a request may be lower than the
/// previous one, so that users can recover from a size that the driver rejects. Quota keeps counting `allocatedResources`.
fn retries_expansion(spec: &PersistentVolumeClaimSpec, status: &PersistentVolumeClaimStatus) -> bool {
    let capacity = status
        .capacity
        .get(STORAGE)
        .and_then(|size| quantity::from_proto(size).ok());
    status.allocated_resources.contains_key(STORAGE)
        && capacity.is_some_and(|capacity| requested_bytes(spec) > Some(capacity.bytes()))
}

/// Rejects a smaller size, because a volume cannot shrink.
pub(super) fn validate_resize(
    errors: &mut Errors,
    path: &str,
    new: &PersistentVolumeClaimSpec,
    old: &PersistentVolumeClaimSpec,
) {
    if let (Some(is), Some(was)) = (requested_bytes(new), requested_bytes(old))
        && is < was
    {
        let message = "cannot shrink: make a smaller claim and copy the data";
        errors.add(format!("{path}.resources.requests[{STORAGE}]"), message);
    }
}

/// Returns the requested size in bytes.
pub fn requested_bytes(spec: &PersistentVolumeClaimSpec) -> Option<i64> {
    let size = spec.resources.as_ref()?.requests.get(STORAGE)?;
    Some(quantity::from_proto(size).ok()?.bytes())
}

/// Formats the capacity for a table.
pub(super) fn format_capacity(capacity: &BTreeMap<String, Quantity>) -> &str {
    capacity.get(STORAGE).map_or("", |size| &size.text)
}

/// Formats access modes for a table: `RWO,RWX`.
pub(super) fn format_access_modes(modes: &[String]) -> String {
    let short = modes.iter().filter_map(|mode| {
        let known = MODES.iter().find(|(known, _)| known == mode)?;
        Some(known.1)
    });
    short.collect::<Vec<_>>().join(",")
}

impl Status for PersistentVolumeClaimStatus {
    fn initial() -> Self {
        Self {
            phase: "Pending".to_owned(),
            ..Self::default()
        }
    }

    fn conditions(&self) -> Option<&Vec<Condition>> {
        Some(&self.conditions)
    }

    fn conditions_mut(&mut self) -> Option<&mut Vec<Condition>> {
        Some(&mut self.conditions)
    }
}
