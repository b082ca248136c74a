//! Creates the directories and files of a pod that do not depend on its ids, while the ledger is syncing.
//!
//! After a crash they may exist for a pod that the ledger does not know. They are then removed like other remains.

use std::fs;
use std::sync::Arc;

use proto::Message;
use proto::v1::Pod;

use super::actor::Actor;
use super::files::{self, FileError};
use super::names::ClusterNames;
use crate::cluster::ClusterFacts;

/// The inputs from which the files were created.
#[derive(Debug, PartialEq)]
pub(super) struct Groundwork {
    pod: Arc<Pod>,
    facts: Option<ClusterFacts>,
}

impl Actor {
    /// Creates the files, unless they were just created from the same inputs.
    pub(super) fn lay_ground(&mut self, pod: &Arc<Pod>) -> Result<Groundwork, FileError> {
        let wanted = Groundwork {
            pod: Arc::clone(pod),
            facts: self.node.cluster.borrow().clone(),
        };
        if self.groundwork.take().is_some_and(|laid| laid == wanted) {
            return Ok(wanted);
        }
        self.files = true;
        let paths = &self.paths;
        files::make_dir(&files::seccomp_cache(&self.node.settings), 0o700)?;
        files::make_dir(&paths.monitor, 0o700)?;
        let names = wanted.facts.as_ref().and_then(ClusterNames::of);
        files::settle_resolver(paths, pod, names.as_ref())?;
        fs::write(paths.pod(), pod.encode_to_vec()).map_err(files::failed("write", &paths.pod()))?;
        files::make_dir(&paths.data, 0o711)?;
        Ok(wanted)
    }
}
