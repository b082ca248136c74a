//! The change to the state when one member continues a cluster that has lost its quorum.

use std::sync::Arc;

use model::{Kind, object};

use crate::REVISION_JUMP;
use crate::record::Record;
use crate::store::State;

impl State {
    /// Returns the state from which a recovered cluster starts. No object changes, except for the resourceVersions of bound pods, and
    /// staged volumes are dropped, unfinished volume operations fail, and CSI volumes are [held](crate::kinds::storage::restore_hold).
    ///
    /// Agents and watches may know revisions that only the lost members had, so the revision jumps by [`REVISION_JUMP`]. The jump
    /// also fences the lost members: a controller refuses an agent that knows a later revision than its own.
    pub fn recovered(mut self) -> State {
        self.revision = self.revision.saturating_add(REVISION_JUMP);
        self.forget_staged_volumes();
        self.fail_unfinished_volume_operations();
        for (key, mut held) in self.objects_with_restore_hold() {
            self.revision += 1;
            object::meta_mut(&mut held).resource_version = self.revision.to_string();
            self.insert(key, Record::Whole(Arc::new(held)));
        }
        let pods = self.entries(Kind::Pod, None, None);
        let bound: Vec<_> = pods
            .filter_map(|(key, record)| Some((key.clone(), record.pod()?.clone())))
            .filter(|(_, pod)| pod.is_bound())
            .collect();
        // An agent may hold a version of a pod that only the lost members had. A pod is resent only if its revision is later, so every
        // bound pod gets a new one.
        for (key, pod) in bound {
            let mut pod = Arc::unwrap_or_clone(pod);
            self.revision += 2;
            // Workloads compare these two revisions, so their order must stay.
            if pod.routing_revision > pod.desired_revision {
                pod.routing_revision = self.revision;
            }
            pod.desired_revision = self.revision - 1;
            pod.resource_version = self.revision;
            self.insert(key, Record::Pod(Arc::new(pod)));
        }
        self
    }
}
