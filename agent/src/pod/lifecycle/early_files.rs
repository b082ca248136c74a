//! Creates the directories and files of a pod that do not depend on its ids, while the ledger is syncing.
//!
//! After a crash they may exist for a pod that the ledger does not know. They are then removed like other remains.

use std::fs;
use std::sync::Arc;

use proto::v1::Pod;

use crate::cluster::ClusterSettings;
use crate::pod::actor::Actor;
use crate::pod::files::{self, FileError};
use crate::pod::oci::hostname_dns::ClusterDns;

/// The inputs from which the files were created.
#[derive(Debug, PartialEq)]
pub(crate) struct EarlyFiles {
    pod: Arc<Pod>,
    cluster_settings: Option<ClusterSettings>,
}

impl Actor {
    /// Creates the files, unless they were just created from the same inputs.
    pub(crate) fn create_early_files(&mut self, pod: &Arc<Pod>) -> Result<EarlyFiles, FileError> {
        let wanted = EarlyFiles {
            pod: Arc::clone(pod),
            cluster_settings: self.node.cluster.borrow().clone(),
        };
        if self.early_files.take().is_some_and(|laid| laid == wanted) {
            return Ok(wanted);
        }
        self.has_files = true;
        let paths = &self.paths;
        files::create_dir(&files::seccomp_cache(&self.node.settings), 0o700)?;
        files::create_dir(&paths.monitor, 0o700)?;
        let names = wanted
            .cluster_settings
            .as_ref()
            .and_then(ClusterDns::from_settings);
        files::store_resolv_conf(paths, pod, names.as_ref())?;
        fs::write(paths.pod(), self.encode_without_fallback(pod))
            .map_err(files::file_error("write", &paths.pod()))?;
        files::create_dir(&paths.data, 0o711)?;
        Ok(wanted)
    }
}
