//! Validates the downward API: pod fields as files, and container resources as files and environment variables.

use proto::v1::downward_api_volume_file::Source;
use proto::v1::{DownwardApiVolumeFile, PodSpec, ResourceFieldSelector};

use super::{Errors, container};
use crate::quantity;

/// The fields that a file may expose, all of which are known before the pod runs. Individual labels and annotations are also
/// allowed.
const FIELD_PATHS: [&str; 5] = [
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "metadata.labels",
    "metadata.annotations",
];

/// Validates the sources of a volume's files. Their paths are validated elsewhere.
pub(super) fn validate_file_sources(
    errors: &mut Errors,
    path: &str,
    items: &[DownwardApiVolumeFile],
    pod: &PodSpec,
) {
    for (index, item) in items.iter().enumerate() {
        let path = format!("{path}.items[{index}]");
        match &item.source {
            Some(Source::FieldRef(field)) => {
                let path = format!("{path}.fieldRef.fieldPath");
                container::validate_field_path(errors, path, &field.field_path, &FIELD_PATHS);
            }
            Some(Source::ResourceFieldRef(from)) => {
                let path = format!("{path}.resourceFieldRef");
                if errors.required(format!("{path}.containerName"), &from.container_name) {
                    validate_resource_field_ref(errors, &path, from, pod);
                }
            }
            None => errors.add_required(path, "one of fieldRef and resourceFieldRef is required"),
        }
    }
}

/// Validates a `resourceFieldRef`.
pub(super) fn validate_resource_field_ref(
    errors: &mut Errors,
    path: &str,
    from: &ResourceFieldSelector,
    pod: &PodSpec,
) {
    let name = from.container_name.as_str();
    let mut containers = pod.init_containers.iter().chain(&pod.containers);
    if !name.is_empty() && !containers.any(|container| container.name == name) {
        let message = format!("the pod has no container `{name}`");
        errors.add(format!("{path}.containerName"), message);
    }
    errors.required(format!("{path}.resource"), &from.resource);
    let Some(divisor) = &from.divisor else { return };
    let path = format!("{path}.divisor");
    match quantity::from_proto(divisor) {
        Err(error) => errors.add(path, error.to_string()),
        Ok(amount) if amount.is_negative() => errors.add(path, "must not be negative"),
        Ok(amount) if !from.resource.ends_with(".cpu") && !amount.is_integer() => {
            errors.add(path, "must be a whole number of bytes, as 1Mi");
        }
        Ok(_) => {}
    }
}
