//! Adds a container's allocated devices and raw block volumes to its specification.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use agent_devices::{Edits, NVIDIA_VARIABLE};
use model::kinds::runtime_class::RESOLVED_NVIDIA;
use oci_spec::runtime::{Root, Spec};
use proto::v1::{Container, PodSpec};
use runtime::spec::SPEC_VERSION;

use super::{BuildError, RunBuilder};
use crate::host::durable;
use crate::pod::files::{self, FileError};
use crate::pod::oci::env::Environment;
use crate::pod::oci::{security, selinux};
use crate::pod::volume::PodVolumes;

/// The annotation of a stored specification with the ids of its devices, as JSON. `ctl inspect` shows them.
const IDS_ANNOTATION: &str = "io.bulkhead.devices";

/// Returns the ids of a run's devices, by resource.
pub(crate) fn allocated_devices(config: &Spec) -> BTreeMap<String, Vec<String>> {
    let json = config
        .annotations()
        .as_ref()
        .and_then(|all| all.get(IDS_ANNOTATION));
    json.and_then(|json| serde_json::from_str(json).ok())
        .unwrap_or_default()
}

impl RunBuilder<'_> {
    /// Returns the edits for the container's devices, except mounts at the paths of its volumes. This does no I/O for a container without devices.
    pub(super) fn resolve_devices(
        &self,
        volumes: &PodVolumes<'_>,
        environment: &Environment,
    ) -> Result<Edits, BuildError> {
        let gpus = environment
            .get(NVIDIA_VARIABLE)
            .filter(|_| may_select_gpus(volumes.spec, self.container));
        let mut edits = self
            .devices
            .resolve(&self.settings.kubelet_dir, &self.settings.cdi_dirs, gpus)?;
        let own = &self.container.volume_mounts;
        edits.mounts.retain(|mount| {
            own.iter()
                .all(|own| Path::new("/").join(&own.mount_path) != *mount.destination())
        });
        edits.nodes.extend(volumes.devices(self.container)?);
        if volumes.has_user_namespace {
            edits.replace_device_mounts();
            edits.idmap_writable_directories();
        }
        Ok(edits)
    }

    /// Applies the edits, except the mounts, to a configuration that is otherwise complete.
    pub(super) fn add_devices(&self, edits: Edits, config: &mut Spec) -> Result<(), BuildError> {
        edits.apply(config);
        if !self.devices.ids.is_empty() {
            let ids = serde_json::to_string(&self.devices.ids)?;
            config
                .annotations_mut()
                .get_or_insert_default()
                .insert(IDS_ANNOTATION.to_owned(), ids);
        }
        if let Some(hooks) = config.hooks() {
            // The runtime could report only the number of the error.
            for hook in hooks
                .create_runtime()
                .iter()
                .chain(hooks.create_container())
                .flatten()
            {
                let path = hook.path();
                path.metadata()
                    .map_err(files::file_error("find the CDI hook", path))?;
            }
            let mut root = create_hook_bundle(&self.settings.run_dir.join("hook-bundle"))?;
            check_traversable(root.path())?;
            root.set_readonly(config.root().as_ref().and_then(Root::readonly));
            config.set_root(Some(root));
        }
        Ok(())
    }
}

/// Whether the container's own `NVIDIA_VISIBLE_DEVICES` applies. NVIDIA's plugin and exporters need that to see the GPUs. CUDA images set
/// it to `all`, so it applies only to a container that can already obtain any device: it is privileged, or it can register a plugin.
fn may_select_gpus(spec: &PodSpec, container: &Container) -> bool {
    let mounts_plugins = selinux::is_device_plugin(spec, container);
    spec.runtime_class_name == RESOLVED_NVIDIA && (mounts_plugins || security::is_privileged(container))
}

/// Creates the OCI bundle from which hooks read the path of the container's root. All containers share it, because each attaches its root
/// in its own mount namespace. It has nothing from a manifest, so no variable or annotation of a pod can influence a hook.
fn create_hook_bundle(bundle: &Path) -> Result<Root, FileError> {
    static CREATION: Mutex<()> = Mutex::new(());
    let _guard = CREATION.lock().unwrap_or_else(PoisonError::into_inner);
    let (rootfs, config) = (bundle.join("rootfs"), bundle.join("config.json"));
    if !config.exists() {
        files::create_dir(bundle, 0o755)?;
        files::create_dir(&rootfs, 0o755)?;
        let json =
            serde_json::json!({"ociVersion": SPEC_VERSION, "root": {"path": rootfs.to_string_lossy()}});
        durable::replace(&config, json.to_string().as_bytes(), 0o644)
            .map_err(files::file_error("write", &config))?;
    }
    let mut root = Root::default();
    root.set_path(rootfs);
    Ok(root)
}

/// The root of a pod's user namespace is an ordinary user on the host, and must reach the bundle by its path.
fn check_traversable(path: &Path) -> Result<(), FileError> {
    for directory in path.ancestors().filter(|it| it.is_absolute()) {
        let meta = directory
            .metadata()
            .map_err(files::file_error("read", directory))?;
        if meta.mode() & 0o001 == 0 {
            let cause = io::Error::other("other users cannot enter it; run `chmod o+x` on it");
            return Err(files::file_error("run CDI hooks below", directory)(cause));
        }
    }
    Ok(())
}
