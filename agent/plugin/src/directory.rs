//! The location of the kubelet directory.

use std::path::{Path, PathBuf};

/// Files that only a kubelet writes. They also identify a kubelet that is stopped, or that starts after the agent. The second file is in
/// the standard directory even if the kubelet has another `--root-dir`. The scripts in `deploy` check the same files.
const KUBELET_FILES: [&str; 2] = ["cpu_manager_state", "device-plugins/kubelet_internal_checkpoint"];
/// The subdirectories that both the agent and plugins use.
const SHARED_DIRS: [&str; 4] = ["device-plugins", "plugins", "plugins_registry", "pods"];
/// The subdirectories through which plugins register.
const REGISTRATION_DIRS: [&str; 2] = ["device-plugins", "plugins_registry"];

/// The directory that a node shares with its plugins. Manifests hard-code [`Self::STANDARD`], but nodes on one machine each need their
/// own directory, so the agent translates the paths that it exchanges with pods.
#[derive(Clone, Debug)]
pub struct KubeletDir {
    path: PathBuf,
    /// Only the directory itself and [`SHARED_DIRS`] are translated, so that pods keep their hostPath volumes for a kubelet's other files.
    is_beside_kubelet: bool,
}

impl KubeletDir {
    /// The path by which manifests and plugins refer to the directory.
    pub const STANDARD: &str = "/var/lib/kubelet";

    /// Uses `path` as the directory, without creating it.
    pub fn new(path: PathBuf) -> Self {
        Self {
            path,
            is_beside_kubelet: false,
        }
    }

    /// Chooses `standard`, or `private` if a kubelet has used `standard`. The agent would otherwise take over or reject that kubelet's plugins.
    ///
    /// Running plugins and published volumes cannot move, so the agent keeps `private` once it exists, and keeps `standard` while it has
    /// records of CSI volumes there.
    pub fn choose(standard: &Path, private: PathBuf) -> Self {
        let has_kubelet = KUBELET_FILES.iter().any(|name| standard.join(name).exists());
        let records = standard.join("bulkhead-csi").read_dir();
        let has_volumes = records.is_ok_and(|mut records| records.next().is_some());
        match private.exists() || has_kubelet && !has_volumes {
            true => Self {
                path: private,
                is_beside_kubelet: true,
            },
            false => Self::new(standard.to_owned()),
        }
    }

    /// Returns the directory to which a pod's hostPath volumes refer. Beside a kubelet, only a pod that can register a plugin gets the
    /// private directory. Any other pod, such as a backup agent, sees the kubelet's files.
    pub fn for_pod<'a>(&self, host_paths: impl Iterator<Item = &'a str>) -> Self {
        let mut entries = host_paths.filter_map(|path| Path::new(path).strip_prefix(Self::STANDARD).ok());
        let is_plugin = entries.any(|entry| REGISTRATION_DIRS.iter().any(|name| entry.starts_with(name)));
        match self.is_beside_kubelet && !is_plugin {
            true => Self::new(Self::STANDARD.into()),
            false => self.clone(),
        }
    }

    /// Returns the directory's real path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Translates a path from a manifest or a plugin to the real path. A path outside the directory is unchanged.
    pub fn to_host(&self, path: impl AsRef<Path>) -> PathBuf {
        let path = path.as_ref();
        let entry = path
            .strip_prefix(Self::STANDARD)
            .ok()
            .and_then(|rest| rest.iter().next());
        if self.is_beside_kubelet
            && entry.is_some_and(|name| SHARED_DIRS.iter().all(|shared| name != *shared))
        {
            return path.to_owned();
        }
        replace_prefix(path, Path::new(Self::STANDARD), &self.path)
    }

    /// Translates a real path to the path that a plugin expects. A path outside the directory is unchanged.
    pub fn to_plugin(&self, path: impl AsRef<Path>) -> PathBuf {
        replace_prefix(path.as_ref(), &self.path, Path::new(Self::STANDARD))
    }
}

fn replace_prefix(path: &Path, old: &Path, new: &Path) -> PathBuf {
    match path.strip_prefix(old) {
        Ok(rest) => new.components().chain(rest.components()).collect(),
        Err(_) => path.to_owned(),
    }
}
