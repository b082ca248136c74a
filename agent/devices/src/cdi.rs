//! Reads the files of the Container Device Interface (cncf-tags/container-device-interface, SPEC.md).
//!
//! The files are read for each start of a container with CDI devices, so nothing is cached or watched. Parsing is strict: a file with an
//! edit that Bulkhead cannot apply defines no device, and the error for a missing device names that file and field.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use oci_spec::runtime::{Hook, LinuxDeviceType};
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::edits::{self, DeviceNode, Edits};
use crate::error::DeviceError;

pub(crate) const NVIDIA_PREFIX: &str = "nvidia.com/gpu=";
/// A larger file is invalid. The limit bounds the parser's memory.
pub(crate) const FILE_BYTES_MAX: u64 = 1 << 20;
/// The number of invalid files that an error message lists.
const PROBLEMS_MAX: usize = 3;

/// The CDI files of a node.
pub(crate) struct Registry<'a> {
    directories: &'a [PathBuf],
    /// The valid files, in the order of their directories.
    files: Vec<(PathBuf, SpecFile)>,
    problems: Vec<String>,
}

impl<'a> Registry<'a> {
    pub(crate) fn load(directories: &'a [PathBuf]) -> Self {
        let (mut files, mut problems) = (Vec::new(), Vec::new());
        for directory in directories {
            let paths = list_files(directory).unwrap_or_else(|error| {
                problems.push(format!("failed to list {}: {error}", directory.display()));
                BTreeSet::new()
            });
            for path in paths {
                match parse(&path) {
                    Ok(file) => files.push((path, file)),
                    Err(error) => problems.push(format!("{} is invalid: {error}", path.display())),
                }
            }
        }
        Self {
            directories,
            files,
            problems,
        }
    }

    /// Adds the edits of devices with names such as `example.com/gpu=0`. A file's common edits are added once, before its first device.
    pub(crate) fn add_edits(&self, names: &[String], edits: &mut Edits) -> Result<(), DeviceError> {
        let (mut used_names, mut used_files) = (BTreeSet::new(), BTreeSet::new());
        for name in names.iter().filter(|name| used_names.insert(*name)) {
            let failed = |problem| DeviceError::Cdi {
                name: name.clone(),
                problem,
            };
            let (path, file, device) = self.find(name).map_err(failed)?;
            let common = used_files.insert(path).then_some(&file.container_edits);
            for part in common.into_iter().chain([&device.container_edits]) {
                part.add_to(edits)
                    .map_err(|problem| failed(format!("{}: {problem}", path.display())))?;
            }
        }
        Ok(())
    }

    fn find(&self, name: &str) -> Result<(&PathBuf, &SpecFile, &Device), String> {
        let (kind, id) = name
            .split_once('=')
            .ok_or("the name is not of the form VENDOR/CLASS=NAME")?;
        let files = self.files.iter().rev().filter(|(_, file)| file.kind == kind);
        let mut found = files.flat_map(|(path, file)| {
            file.devices
                .iter()
                .filter(|device| device.name == id)
                .map(move |device| (path, file, device))
        });
        match (found.next(), found.next()) {
            (Some((one, ..)), Some((other, ..))) if one.parent() == other.parent() => Err(format!(
                "both {} and {} define it; remove one definition",
                other.display(),
                one.display()
            )),
            (Some(definition), _) => Ok(definition),
            (None, _) => {
                let directories = Vec::from_iter(self.directories.iter().map(|path| path.to_string_lossy()));
                let mut parts = vec![format!("no file in {} defines it", directories.join(" or "))];
                parts.extend(self.problems.iter().take(PROBLEMS_MAX).cloned());
                if name.starts_with(NVIDIA_PREFIX) {
                    parts.push(
                        "run `nvidia-ctk cdi generate --output=/etc/cdi/nvidia.yaml` on the node".to_owned(),
                    );
                }
                Err(parts.join("; "))
            }
        }
    }
}

fn list_files(directory: &Path) -> io::Result<BTreeSet<PathBuf>> {
    let mut paths = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => BTreeSet::new(),
        entries => entries?
            .map(|entry| Ok(entry?.path()))
            .collect::<io::Result<_>>()?,
    };
    paths.retain(|path| path.extension().is_some_and(|it| it == "json" || it == "yaml") && path.is_file());
    Ok(paths)
}

fn parse(path: &Path) -> Result<SpecFile, Box<dyn std::error::Error>> {
    if fs::metadata(path)?.len() > FILE_BYTES_MAX {
        return Err(format!("it has more than {FILE_BYTES_MAX} bytes").into());
    }
    // JSON is a subset of YAML. The further lines of an error quote the file, which a pod's owner may not read.
    let file: SpecFile = serde_saphyr::from_str(&fs::read_to_string(path)?)
        .map_err(|error| error.to_string().lines().next().unwrap_or_default().to_owned())?;
    match file.cdi_version.split_once('.') {
        Some(("0" | "1", _)) => Ok(file),
        _ => Err(format!("cdiVersion {} is not supported", file.cdi_version).into()),
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct SpecFile {
    cdi_version: String,
    kind: String,
    /// Annotations describe the file, and do not affect a container.
    #[serde(default, rename = "annotations")]
    _annotations: IgnoredAny,
    devices: Vec<Device>,
    #[serde(default)]
    container_edits: ContainerEdits,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Device {
    name: String,
    #[serde(default, rename = "annotations")]
    _annotations: IgnoredAny,
    container_edits: ContainerEdits,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct ContainerEdits {
    env: Vec<String>,
    device_nodes: Vec<NodeEdit>,
    mounts: Vec<MountEdit>,
    hooks: Vec<HookEdit>,
    additional_gids: Vec<u32>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct NodeEdit {
    path: PathBuf,
    host_path: Option<PathBuf>,
    r#type: Option<String>,
    major: Option<u32>,
    minor: Option<u32>,
    file_mode: Option<u32>,
    permissions: Option<String>,
    uid: Option<u32>,
    gid: Option<u32>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct MountEdit {
    host_path: PathBuf,
    container_path: PathBuf,
    r#type: Option<String>,
    #[serde(default)]
    options: Vec<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct HookEdit {
    hook_name: String,
    path: PathBuf,
    args: Option<Vec<String>>,
    env: Option<Vec<String>>,
    timeout: Option<i64>,
}

impl ContainerEdits {
    fn add_to(&self, edits: &mut Edits) -> Result<(), String> {
        if let Some(line) = self
            .env
            .iter()
            .find(|line| matches!(line.find('='), None | Some(0)))
        {
            return Err(format!("the variable {line:?} is not of the form NAME=VALUE"));
        }
        edits.env.extend_from_slice(&self.env);
        edits.groups.extend(&self.additional_gids);
        for node in &self.device_nodes {
            let added = node.resolve().and_then(|node| edits.add_node(node));
            added.map_err(|error| format!("device node {}: {error}", node.path.display()))?;
        }
        for mount in &self.mounts {
            let kind = mount.r#type.as_deref().unwrap_or("bind");
            edits.mounts.push(edits::mount(
                mount.host_path.clone(),
                &mount.container_path,
                kind,
                mount.options.clone(),
            ));
        }
        self.hooks.iter().try_for_each(|hook| hook.add_to(edits))
    }
}

impl NodeEdit {
    /// Uses the host's node unless the file specifies both the type and the numbers.
    fn resolve(&self) -> io::Result<DeviceNode> {
        let access = self.permissions.as_deref().unwrap_or_default();
        let kind = match self.r#type.as_deref() {
            None | Some("") => None,
            Some("c" | "u") => Some(LinuxDeviceType::C),
            Some("b") => Some(LinuxDeviceType::B),
            Some(other) => return Err(io::Error::other(format!("the type {other:?} is not supported"))),
        };
        let mut node = match (kind, self.major) {
            (Some(kind), Some(major @ 1..)) => {
                DeviceNode::new(&self.path, kind, (major, self.minor.unwrap_or(0)), access)?
            }
            _ => DeviceNode::from_host(self.host_path.as_ref().unwrap_or(&self.path), &self.path, access)?,
        };
        let device = &mut node.device;
        if kind.is_some_and(|kind| kind != device.typ()) {
            return Err(io::Error::other("the host's node has another type"));
        }
        device.set_file_mode(self.file_mode.map(|mode| mode & 0o777).or(device.file_mode()));
        device.set_gid(self.gid.or(device.gid())).set_uid(self.uid);
        Ok(node)
    }
}

impl HookEdit {
    fn add_to(&self, edits: &mut Edits) -> Result<(), String> {
        let list = match self.hook_name.as_str() {
            "prestart" | "createRuntime" => &mut edits.create_runtime,
            "createContainer" => &mut edits.create_container,
            other => {
                return Err(format!(
                    "{other} hooks are not supported, only prestart, createRuntime and createContainer"
                ));
            }
        };
        if !self.path.is_absolute() || self.timeout.is_some_and(|seconds| seconds <= 0) {
            return Err(format!(
                "the hook {} needs an absolute path and a positive timeout",
                self.path.display()
            ));
        }
        let mut hook = Hook::default();
        hook.set_path(self.path.clone())
            .set_args(self.args.clone())
            .set_env(self.env.clone())
            .set_timeout(self.timeout);
        list.push(hook);
        Ok(())
    }
}
