//! Validates CSI volume sources (Kubernetes, pkg/apis/core/validation).

use proto::v1::{CsiPersistentVolumeSource, CsiVolumeSource, Quantity};

use super::Errors;
use super::volume::validate_reference;
use crate::{csi, name, quantity};

pub(crate) fn validate_driver(errors: &mut Errors, path: String, driver: &str) {
    if errors.required(path.clone(), driver) {
        errors.check(path, csi::validate_driver_name(driver));
    }
}

/// Validates the source of a PersistentVolume. Its Secrets may be in any namespace, because tenants cannot write PersistentVolumes.
pub(crate) fn validate_persistent_source(
    errors: &mut Errors,
    path: &str,
    source: &CsiPersistentVolumeSource,
) {
    validate_driver(errors, format!("{path}.driver"), &source.driver);
    for (field, secret) in [
        (
            "controllerPublishSecretRef",
            &source.controller_publish_secret_ref,
        ),
        ("controllerExpandSecretRef", &source.controller_expand_secret_ref),
        ("nodeStageSecretRef", &source.node_stage_secret_ref),
        ("nodePublishSecretRef", &source.node_publish_secret_ref),
        ("nodeExpandSecretRef", &source.node_expand_secret_ref),
    ] {
        let Some(secret) = secret else { continue };
        validate_reference(errors, format!("{path}.{field}.name"), &secret.name);
        let path = format!("{path}.{field}.namespace");
        if errors.required(path.clone(), &secret.namespace) {
            errors.check(path, name::validate_dns1123_label(&secret.namespace));
        }
    }
}

/// Validates a size that a driver's sidecar reports. It may be zero.
pub(crate) fn validate_reported_size(errors: &mut Errors, path: &str, size: &Quantity) {
    match quantity::from_proto(size) {
        Err(error) => errors.add(path, error.to_string()),
        Ok(amount) if amount.is_negative() => errors.add(path, "must not be negative"),
        Ok(_) => {}
    }
}

/// Validates a `csi` volume in a pod's spec.
pub(super) fn validate_inline_source(errors: &mut Errors, path: &str, source: &CsiVolumeSource) {
    validate_driver(errors, format!("{path}.driver"), &source.driver);
    if let Some(secret) = &source.node_publish_secret_ref {
        validate_reference(errors, format!("{path}.nodePublishSecretRef.name"), &secret.name);
    }
    for (key, value) in &source.volume_attributes {
        if is_pod_identity(key, value) {
            let message = "is set by the node, and identifies the pod to the driver: remove it";
            errors.add_forbidden(format!("{path}.volumeAttributes[{key}]"), message);
        }
    }
}

/// Whether an attribute could make a driver act for another pod, for example by reading a Secret of another namespace. A driver may
/// compare keys without regard to case, so it is not enough that the node overwrites them.
fn is_pod_identity(key: &str, value: &str) -> bool {
    // Go maps U+0130 to a plain `i`, whereas Rust appends a combining dot.
    let key = key.to_lowercase().replace('\u{307}', "");
    key.strip_prefix("csi.storage.k8s.io/").is_some_and(|name| {
        name.starts_with("pod.")
            || name.starts_with("serviceaccount.")
            || (name == "ephemeral" && value != "true")
    })
}
