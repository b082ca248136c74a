//! Stops the volume operations of a state that was restored from a backup or recovered from one member.

use std::sync::Arc;

use model::kinds::volume_operations::{self, KINDS, Phase};
use model::object;

use crate::record::Record;
use crate::store::State;

impl State {
    /// Marks all unfinished operations as failed. The lost part of the history may have completed or cancelled them, so a second run could
    /// overwrite newer data.
    pub(crate) fn fail_unfinished_volume_operations(&mut self) {
        let stored = KINDS.into_iter().flat_map(|kind| self.entries(kind, None, None));
        let operations = Vec::from_iter(stored.map(|(key, record)| (key.clone(), record.object(key))));
        for (key, mut operation) in operations {
            let status = volume_operations::status_mut(&mut operation);
            let Some(status) = status.filter(|status| !Phase::from_status(Some(&**status)).is_finished())
            else {
                continue;
            };
            Phase::Failed.as_str().clone_into(&mut status.phase);
            "the cluster was restored to a time before this operation finished: start it again if it is still needed"
                .clone_into(&mut status.message);
            self.revision += 1;
            object::meta_mut(&mut operation).resource_version = self.revision.to_string();
            self.insert(key, Record::Whole(Arc::new(operation)));
        }
    }
}
