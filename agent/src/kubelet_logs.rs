//! Publishes pod logs in the kubelet's layout, where log shippers search for them.
//!
//! ```text
//! DIR/pods                                         a bind mount of LOG_DIR/pods
//! DIR/containers/POD_NAMESPACE_CONTAINER-ID.log    a symlink to ../pods/NAMESPACE_POD_UID/CONTAINER/RUN.log
//! ```
//! The files stay in `LOG_DIR`, so monitors, accounting and garbage collection know only one path, and `DIR` may be on another file system.
//! Unlike a symlink, the mount also works for a shipper that mounts only `DIR/pods`.
//!
//! The module stores no state. A link belongs to the agent if its name contains the ID that derives from its target, so the next agent can
//! clean up after a crash, and never removes the files of other programs. No failure here affects a pod.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use base::error_chain;
use nix::mount::{MsFlags, mount};
use proto::v1::Pod;
use sha2::{Digest, Sha256};

use crate::host::files::{FileError, file_error, list_subdirectories};
use crate::pod::NodeContext;
use crate::pod_manager::PodManager;
use crate::settings::Settings;

/// Time between two repairs of the mount and the links.
const INTERVAL: Duration = Duration::from_secs(300);
/// How long a link outlives the last write to its log, so that a shipper can read the last lines of a deleted pod.
const LINK_GRACE: Duration = Duration::from_secs(60);
/// Longest file name (`NAME_MAX`).
const NAME_BYTES_MAX: usize = 255;

/// Returns the ID of a container's run. Shippers expect 64 hexadecimal digits in the name of a link, and the same ID in the pod's status.
pub(crate) fn container_id(uid: &str, container: &str, run: u32) -> String {
    hex::encode(Sha256::digest(format!("{uid}/{container}-{run}")))
}

/// Creates the directories and the mount. Call it before any pod starts, because a shipper's hostPath volume would miss a later mount.
pub(crate) fn prepare(node: &NodeContext) {
    if let Err(error) = Layout::new(&node.settings).prepare() {
        let message = error_chain(&error);
        tracing::warn!("{message}");
        node.events
            .record_node_warning("LogDirectoryUnavailable", message);
    }
}

/// Links the log of a run that has just started, in the background. As in the kubelet, the file exists before its link.
pub(crate) fn link_run(settings: &Settings, pod: &Pod, uid: &str, container: &str, run: u32) {
    let Some(meta) = &pod.metadata else { return };
    let log = RunLog {
        namespace: meta.namespace.clone(),
        pod: meta.name.clone(),
        uid: uid.to_owned(),
        container: container.to_owned(),
        run,
    };
    let layout = Layout::new(settings);
    tokio::task::spawn_blocking(move || {
        if let Err(error) = layout.link(&log) {
            tracing::warn!(cause = error_chain(&error), "failed to link a container's log");
        }
    });
}

/// Repairs the mount and the links now and at every interval, until the task is dropped.
pub(crate) async fn maintain(node: Arc<NodeContext>, pods: Arc<PodManager>) {
    loop {
        let (node, known) = (Arc::clone(&node), pods.uids().into_iter().collect());
        let repair = tokio::task::spawn_blocking(move || {
            prepare(&node);
            Layout::new(&node.settings).reconcile_links(&known, SystemTime::now())
        });
        match repair.await.as_deref() {
            Ok([]) => {}
            Ok(failures @ [first, ..]) => {
                let (count, cause) = (failures.len(), error_chain(first));
                tracing::warn!(count, cause, "failed to update the links to containers' logs");
            }
            Err(error) => tracing::error!(%error, "failed to update the links to containers' logs"),
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Why the logs are not available in `DIR/pods`.
#[derive(Debug, thiserror::Error)]
enum PrepareError {
    #[error(
        "{} has files of another program, so pod logs are not mounted there; move the files away, or set --kubelet-log-dir",
        .path.display()
    )]
    Occupied { path: PathBuf },
    #[error(transparent)]
    File(#[from] FileError),
}

/// The directories of one node.
#[derive(Debug)]
struct Layout {
    /// `LOG_DIR/pods`.
    logs: PathBuf,
    /// `DIR/pods`.
    pods: PathBuf,
    /// `DIR/containers`.
    containers: PathBuf,
}

impl Layout {
    fn new(settings: &Settings) -> Self {
        let directory = settings.kubelet_log_dir.as_ref().unwrap_or(&settings.log_dir);
        Self {
            logs: settings.logs_dir(),
            pods: directory.join("pods"),
            containers: directory.join("containers"),
        }
    }

    fn prepare(&self) -> Result<(), PrepareError> {
        for path in [&self.containers, &self.pods] {
            let created = DirBuilder::new().recursive(true).mode(0o755).create(path);
            created.map_err(file_error("create", path))?;
        }
        if self.is_mounted() {
            return Ok(());
        }
        let mut entries = fs::read_dir(&self.pods).map_err(file_error("list", &self.pods))?;
        if entries.next().is_some() {
            let path = self.pods.clone();
            return Err(PrepareError::Occupied { path });
        }
        let none = None::<&str>;
        let mounted = mount(Some(&self.logs), &self.pods, none, MsFlags::MS_BIND, none);
        let failed = file_error("mount pod logs on", &self.pods);
        Ok(mounted.map_err(|errno| failed(errno.into()))?)
    }

    /// Whether both paths are the same directory.
    fn is_mounted(&self) -> bool {
        let [logs, pods] = [&self.logs, &self.pods].map(fs::metadata);
        matches!((logs, pods), (Ok(logs), Ok(pods)) if (logs.dev(), logs.ino()) == (pods.dev(), pods.ino()))
    }

    /// Returns the directory through which links reach the logs. A relative path also resolves in a container that mounts `DIR` elsewhere.
    fn link_base(&self) -> &Path {
        match self.is_mounted() {
            true => Path::new("../pods"),
            false => &self.logs,
        }
    }

    fn link(&self, log: &RunLog) -> Result<(), FileError> {
        let path = self.containers.join(log.link_name());
        match symlink(self.link_base().join(log.path()), &path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            linked => linked.map_err(file_error("create", &path)),
        }
    }

    /// Removes the agent's outdated links, and links every log of the pods whose uid is in `known`. Returns all failures.
    fn reconcile_links(&self, known: &BTreeSet<String>, now: SystemTime) -> Vec<FileError> {
        let entries = match fs::read_dir(&self.containers) {
            Ok(entries) => entries,
            Err(error) => return vec![file_error("list", &self.containers)(error)],
        };
        let wanted = self.list_logs(known);
        let (mut linked, mut failures) = (BTreeSet::new(), Vec::new());
        for path in entries.flatten().map(|entry| entry.path()) {
            let Some(log) = RunLog::from_link(&path) else {
                continue;
            };
            // The link's own age protects a run that started after `known` and `wanted` were read.
            let is_recent = |path: &Path| was_modified_within(path, LINK_GRACE, now);
            let file = self.logs.join(log.path());
            let is_needed = wanted.contains(&log) || is_recent(&path) || is_recent(&file);
            // A link that bypasses an existing file has an outdated base, for example after a change of `LOG_DIR`.
            if is_needed && (path.exists() || !file.exists()) {
                linked.insert(log);
            } else if let Err(error) = fs::remove_file(&path) {
                failures.push(file_error("remove", &path)(error));
            }
        }
        failures.extend(wanted.difference(&linked).filter_map(|log| self.link(log).err()));
        failures
    }

    /// Lists the runs that have a log. Rotated files count, because the current file is missing for a moment during a rotation.
    fn list_logs(&self, known: &BTreeSet<String>) -> BTreeSet<RunLog> {
        let mut logs = BTreeSet::new();
        for pod in list_subdirectories(&self.logs) {
            if !pod.rsplit_once('_').is_some_and(|(_, uid)| known.contains(uid)) {
                continue;
            }
            for container in list_subdirectories(&self.logs.join(&pod)) {
                // Garbage collection may have removed the directory since it was listed.
                let files = fs::read_dir(self.logs.join(&pod).join(&container));
                let paths = files.into_iter().flatten().flatten().map(|file| file.path());
                logs.extend(paths.filter_map(|path| RunLog::from_path(&path)));
            }
        }
        logs
    }
}

/// Whether the file or link itself changed within `age`. A time in the future counts, because the file may have changed since `now`.
fn was_modified_within(path: &Path, age: Duration, now: SystemTime) -> bool {
    let modified = fs::symlink_metadata(path).and_then(|meta| meta.modified());
    modified.is_ok_and(|modified| now.duration_since(modified).unwrap_or_default() < age)
}

/// The log of one run of a container.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RunLog {
    namespace: String,
    pod: String,
    uid: String,
    container: String,
    run: u32,
}

impl RunLog {
    /// Parses the last three components of the path of a current or rotated file.
    fn from_path(path: &Path) -> Option<Self> {
        let mut names = path.iter().rev().map(|name| name.to_str());
        let (file, container, directory) = (names.next()??, names.next()??, names.next()??);
        let mut parts = directory.splitn(3, '_').map(str::to_owned);
        Some(Self {
            namespace: parts.next()?,
            pod: parts.next()?,
            uid: parts.next()?,
            container: container.to_owned(),
            run: file.split_once(".log")?.0.parse().ok()?,
        })
    }

    /// Returns the target of a link if the agent has created that link.
    fn from_link(path: &Path) -> Option<Self> {
        let log = Self::from_path(&fs::read_link(path).ok()?)?;
        path.ends_with(log.link_name()).then_some(log)
    }

    /// Returns the path below the `pods` directory (Kubernetes, pkg/kubelet/kuberuntime/helpers.go, `BuildContainerLogsDirectory`).
    fn path(&self) -> String {
        let (namespace, pod, uid) = (&self.namespace, &self.pod, &self.uid);
        format!("{namespace}_{pod}_{uid}/{}/{}.log", self.container, self.run)
    }

    /// Returns the name of the link (Kubernetes, pkg/kubelet/kuberuntime/legacy.go, `logSymlink`). The kubelet truncates the end of a long
    /// name, so two runs can get the same link. Here the pod's name is truncated instead.
    fn link_name(&self) -> String {
        let id = container_id(&self.uid, &self.container, self.run);
        let suffix = format!("_{}_{}-{id}.log", self.namespace, self.container);
        let length = self
            .pod
            .floor_char_boundary(NAME_BYTES_MAX.saturating_sub(suffix.len()));
        format!("{}{suffix}", &self.pod[..length])
    }
}

#[cfg(test)]
mod tests;
