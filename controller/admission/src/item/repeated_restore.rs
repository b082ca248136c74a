//! Refuses to create the export of a VolumeRestore that overwrites its volume. It would run again and discard newer data.

use model::kinds::volume_operations::RestoreMode;
use model::object;
use proto::v1::{Object, VolumeRestore};

use super::Admission;
use crate::refusal::Reason;

impl Admission<'_> {
    /// Checks a new object as the client sent it. Tools may remove the status of an export, but a generated name still reveals it.
    pub(super) fn check_repeated_restore(&mut self, item: usize, new: &Object) {
        let Some(restore) = object::of::<VolumeRestore>(new) else {
            return;
        };
        let meta = object::meta(new);
        let is_export = restore.status.as_ref().is_some_and(|it| !it.phase.is_empty())
            || !(meta.name.is_empty() || meta.generate_name.is_empty());
        if is_export && restore.spec.as_ref().map(RestoreMode::from_spec) == Some(RestoreMode::Overwrite) {
            let message = "this is the export of an earlier restore, which would overwrite the volume again; \
                           to repeat the restore, remove status and metadata.generateName";
            self.refuse(item, "spec.mode", Reason::Invalid, message);
        }
    }
}
