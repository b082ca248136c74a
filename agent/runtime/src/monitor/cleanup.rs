//! Cleans up a pod whose monitor died without a `Shutdown`.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::{SOCKET, SOCKET_TEMP};
use crate::cgroup::{Cgroup, CgroupError, Layout};
use crate::spec::SandboxSpec;

/// Timeout for killed processes to exit. The last unmount of a non-volatile overlay can wait for the disk.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// An error from cleaning up a pod.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CleanupError {
    /// The processes could not be killed, or the cgroup could not be removed.
    #[error("failed to kill the pod's remaining processes and remove its cgroup")]
    Cgroup(#[from] CgroupError),
    /// A file could not be removed.
    #[error("failed to remove {}", .path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
}

/// Kills every process in the pod's cgroup, then removes the cgroup, its descendants and the monitor's socket in `directory`.
/// Call it after the monitor has died; it is idempotent. The agent removes the directory and the log.
pub fn cleanup(spec: &SandboxSpec, directory: &Path) -> Result<(), CleanupError> {
    let layout = Layout::detect()?;
    let cgroup = Cgroup::open(&layout, &spec.cgroup.path)?;
    let ended = cgroup.kill_and_remove(KILL_TIMEOUT);
    for name in [SOCKET, SOCKET_TEMP] {
        let path = directory.join(name);
        match fs::remove_file(&path) {
            Err(source) if source.kind() != io::ErrorKind::NotFound => {
                return Err(CleanupError::File { path, source });
            }
            _ => {}
        }
    }
    Ok(ended?)
}
