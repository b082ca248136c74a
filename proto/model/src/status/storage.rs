//! The status that the sidecars of a CSI driver write to PersistentVolumeClaims and VolumeAttachments.

use proto::v1::{PersistentVolumeClaimStatus, VolumeAttachmentStatus};

use crate::validate::{Cause, Errors, csi};

/// Maximum length of an attachment's error message, as in Kubernetes (`maxVolumeErrorMessageSize`).
const ERROR_BYTES_MAX: usize = 1024;
/// The values of `allocatedResourceStatuses`.
const RESIZE_STEPS: [&str; 5] = [
    "ControllerResizeInProgress",
    "ControllerResizeInfeasible",
    "NodeResizePending",
    "NodeResizeInProgress",
    "NodeResizeInfeasible",
];

pub(super) fn validate_expansion(errors: &mut Errors, status: &PersistentVolumeClaimStatus) {
    for (name, size) in &status.allocated_resources {
        csi::validate_reported_size(errors, &format!("status.allocatedResources[{name}]"), size);
    }
    for (name, step) in &status.allocated_resource_statuses {
        errors.one_of(
            format!("status.allocatedResourceStatuses[{name}]"),
            step,
            &RESIZE_STEPS,
        );
    }
}

pub(super) fn validate_attachment(errors: &mut Errors, status: &VolumeAttachmentStatus) {
    for (field, error) in [
        ("attachError", &status.attach_error),
        ("detachError", &status.detach_error),
    ] {
        let Some(error) = error else { continue };
        if error.message.len() > ERROR_BYTES_MAX {
            let message = format!("must have at most {ERROR_BYTES_MAX} bytes");
            errors.add_as(Cause::TooLong, format!("status.{field}.message"), message);
        }
        errors.range(
            format!("status.{field}.errorCode"),
            error.error_code(),
            0,
            i32::MAX,
        );
    }
}
