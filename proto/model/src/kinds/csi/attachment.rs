//! VolumeAttachment: requests that a CSI driver attaches a volume to a node.

use proto::v1::persistent_volume_spec::Source;
use proto::v1::{PersistentVolumeSpec, VolumeAttachment, VolumeAttachmentStatus};

use super::{IMMUTABLE, kind_info};
use crate::kinds::persistent_volume::RETAIN;
use crate::kinds::persistent_volume_claim::{FILESYSTEM, validate_access_modes};
use crate::name;
use crate::rules::{self, Cell, KindInfo, KindRules, cell};
use crate::validate::{Errors, csi};

impl KindRules for VolumeAttachment {
    const INFO: KindInfo = kind_info("volumeattachments");

    fn apply_defaults(&mut self) {}

    fn validate(&self, errors: &mut Errors) {
        let Some(spec) = &self.spec else { return };
        csi::validate_driver(errors, "spec.attacher".to_owned(), &spec.attacher);
        errors.check("spec.nodeName", name::validate_dns1123_subdomain(&spec.node_name));
        let Some(source) = &spec.source else { return };
        let message = "needs either persistentVolumeName or inlineVolumeSpec";
        match (&source.persistent_volume_name, &source.inline_volume_spec) {
            (None, None) => errors.add_required("spec.source", message),
            (Some(_), Some(_)) => errors.add_forbidden("spec.source", message),
            (Some(volume), None) => errors.check(
                "spec.source.persistentVolumeName",
                name::validate_dns1123_subdomain(volume),
            ),
            (None, Some(volume)) => validate_inline_volume(errors, volume),
        }
    }

    fn validate_update(&self, before: &Self, errors: &mut Errors) {
        if self.spec != before.spec {
            errors.add("spec", IMMUTABLE);
        }
    }

    rules::passive_kind!();

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let spec = self.spec.clone().unwrap_or_default();
        let source = spec.source.unwrap_or_default();
        vec![
            rules::name_cell(self),
            cell("ATTACHER", spec.attacher),
            cell("PV", source.persistent_volume_name()),
            cell("NODE", spec.node_name),
            cell(
                "ATTACHED",
                self.status.as_ref().is_some_and(|status| status.attached),
            ),
            rules::age_cell(self, now),
        ]
    }
}

rules::status_without_conditions!(VolumeAttachmentStatus);

/// An inline volume is never bound, so the fields that control binding are forbidden (Kubernetes, ValidatePersistentVolumeSpec).
fn validate_inline_volume(errors: &mut Errors, spec: &PersistentVolumeSpec) {
    let path = "spec.source.inlineVolumeSpec";
    validate_access_modes(errors, path, &spec.access_modes);
    match &spec.source {
        Some(Source::Csi(source)) => csi::validate_persistent_source(errors, &format!("{path}.csi"), source),
        _ => errors.missing(format!("{path}.csi")),
    }
    let policy = spec.persistent_volume_reclaim_policy.as_str();
    for (field, is_set) in [
        ("capacity", !spec.capacity.is_empty()),
        ("claimRef", spec.claim_ref.is_some()),
        ("nodeAffinity", spec.node_affinity.is_some()),
        ("persistentVolumeReclaimPolicy", !matches!(policy, "" | RETAIN)),
        ("storageClassName", !spec.storage_class_name.is_empty()),
        (
            "volumeMode",
            !matches!(spec.volume_mode.as_str(), "" | FILESYSTEM),
        ),
    ] {
        if is_set {
            errors.add_forbidden(
                format!("{path}.{field}"),
                "applies only to a PersistentVolume: remove it",
            );
        }
    }
}
