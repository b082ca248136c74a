//! Converts the responses of device plugins to edits of a container.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use agent_plugin::KubeletDir;

use crate::cdi;
use crate::edits::{self, Edits};
use crate::error::{DeviceError, file_error};
use crate::protocol::ContainerResponse;

/// The variable with which NVIDIA's plugin and images select GPUs for NVIDIA's runtime.
pub const NVIDIA_VARIABLE: &str = "NVIDIA_VISIBLE_DEVICES";
/// With `deviceListStrategy=volume-mounts`, this is the variable's value, and the plugin lists the GPUs as mounts in this directory.
const NVIDIA_LIST_DIR: &str = "/var/run/nvidia-container-devices";
/// Plugins that predate the field `cdi_devices` list CDI devices in annotations with this prefix.
const CDI_ANNOTATION_PREFIX: &str = "cdi.k8s.io/";

/// The devices of one container.
#[derive(Clone, Debug, Default)]
pub struct Allocation {
    /// The devices' ids, by resource.
    pub ids: BTreeMap<String, Vec<String>>,
    pub(crate) responses: Vec<ContainerResponse>,
}

impl Allocation {
    /// Returns the variables that the plugins set. The container's own variables take precedence.
    pub fn variables(&self) -> impl Iterator<Item = (&String, &String)> {
        self.responses.iter().flat_map(|response| &response.envs)
    }

    /// Reads the host's device nodes and the CDI files, and returns all edits except [`Self::variables`]. Later `cdi_dirs` take precedence.
    ///
    /// `trusted_gpus` is a value of [`NVIDIA_VARIABLE`], which applies if no plugin has selected a CDI device. It bypasses the allocation,
    /// so the caller must pass it only for a container that controls the node anyway.
    pub fn resolve(
        &self,
        kubelet_dir: &KubeletDir,
        cdi_dirs: &[PathBuf],
        trusted_gpus: Option<&str>,
    ) -> Result<Edits, DeviceError> {
        let mut edits = Edits::default();
        for response in &self.responses {
            for device in &response.devices {
                let host = kubelet_dir.to_host(&device.host_path);
                let path = if device.container_path.is_empty() {
                    &device.host_path
                } else {
                    &device.container_path
                };
                edits
                    .add_host_nodes(&host, Path::new(path), &device.permissions)
                    .map_err(file_error("use the device", &host))?;
            }
            for mount in &response.mounts {
                let access: &[&str] = if mount.read_only { &["ro", "rro"] } else { &[] };
                let options = ["rbind", "rprivate"]
                    .iter()
                    .chain(access)
                    .map(|&option| option.to_owned());
                let source = kubelet_dir.to_host(&mount.host_path);
                edits.mounts.push(edits::mount(
                    source,
                    Path::new(&mount.container_path),
                    "bind",
                    options.collect(),
                ));
            }
        }
        let mut names = Vec::from_iter(self.responses.iter().flat_map(cdi_names));
        if names.is_empty() {
            names.extend(nvidia_names(trusted_gpus.unwrap_or_default()));
        }
        if !names.is_empty() {
            cdi::Registry::load(cdi_dirs).add_edits(&names, &mut edits)?;
        }
        Ok(edits)
    }
}

fn cdi_names(response: &ContainerResponse) -> Vec<String> {
    let mut names = Vec::from_iter(response.cdi_devices.iter().map(|device| device.name.clone()));
    let annotations = response
        .annotations
        .iter()
        .filter(|(key, _)| key.starts_with(CDI_ANNOTATION_PREFIX));
    names.extend(
        annotations
            .flat_map(|(_, list)| list.split(','))
            .map(str::to_owned),
    );
    match response.envs.get(NVIDIA_VARIABLE) {
        Some(list) if names.is_empty() && list == NVIDIA_LIST_DIR => {
            let paths = response
                .mounts
                .iter()
                .filter_map(|mount| mount.container_path.rsplit_once('/'));
            let gpus = paths.filter(|(directory, _)| *directory == NVIDIA_LIST_DIR);
            gpus.flat_map(|(_, id)| nvidia_names(id)).collect()
        }
        Some(list) if names.is_empty() => nvidia_names(list).collect(),
        _ => names,
    }
}

/// Converts a list of indexes, UUIDs or `all` to the names that `nvidia-ctk cdi generate` defines.
fn nvidia_names(list: &str) -> impl Iterator<Item = String> {
    let ids = list
        .split(',')
        .map(str::trim)
        .filter(|id| !matches!(*id, "" | "void" | "none"));
    ids.map(|id| match id.contains('=') {
        true => id.to_owned(),
        false => format!("{}{id}", cdi::NVIDIA_PREFIX),
    })
}
