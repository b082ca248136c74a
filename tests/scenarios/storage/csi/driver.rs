//! The node service of a CSI driver whose volumes are directories and files that all nodes share. It records each call that breaks the
//! order of the CSI specification ("Volume Lifecycle"), and it can hang or fail.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};

use agent_csi::protocol::{
    Capability, NodeExpandVolumeRequest, NodeGetVolumeStatsResponse, NodePublishVolumeRequest,
    NodeStageVolumeRequest, NodeUnpublishVolumeRequest, NodeUnstageVolumeRequest, Unit, VolumeUsage,
};
use agent_plugin::{Call, Code, Reply, Status};
use nix::mount::{MntFlags, MsFlags, mount, umount, umount2};
pub(super) use tests::csi::{DRIVER, TOPOLOGY_KEY};
use tests::csi::{describe, method_name};

const BLOCK_BYTES: u64 = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// The call takes effect, but never returns.
    Hang,
    /// The call has no effect, and returns a final error.
    Fail,
}

/// The storage system behind the driver.
#[derive(Debug, Default)]
pub(super) struct Backend {
    /// The directory with the volumes.
    pub(super) root: PathBuf,
    /// The node of each attached volume.
    pub(super) attached: BTreeMap<String, String>,
    /// By volume.
    pub(super) staged: BTreeMap<String, Staging>,
    /// By target path.
    pub(super) published: BTreeMap<PathBuf, NodePublishVolumeRequest>,
    pub(super) expanded_bytes: i64,
    /// By method.
    pub(super) faults: BTreeMap<&'static str, Fault>,
    /// The methods whose fault has occurred.
    pub(super) disturbed: BTreeSet<String>,
    pub(super) violations: Vec<String>,
}

#[derive(Debug)]
pub(super) enum Staging {
    Mount(PathBuf),
    LoopDevice(PathBuf),
}

impl Staging {
    fn path(&self) -> &Path {
        let (Self::Mount(path) | Self::LoopDevice(path)) = self;
        path
    }

    fn remove(&self) -> io::Result<()> {
        match self {
            Self::Mount(path) => Ok(umount(path)?),
            Self::LoopDevice(path) => losetup(&["--detach"], path).map(drop),
        }
    }
}

impl Backend {
    /// Removes all mounts and devices, as a power cut does.
    pub(super) fn unmount_all(&mut self) {
        let targets = std::mem::take(&mut self.published).into_keys();
        let targets = targets.map(|path| umount2(&path, MntFlags::MNT_DETACH).map_err(io::Error::from));
        let stagings = std::mem::take(&mut self.staged)
            .into_values()
            .map(|it| it.remove());
        let failures = targets.chain(stagings).filter_map(Result::err);
        self.violations
            .extend(failures.map(|error| format!("unmounting: {error}")));
    }

    fn create_directory(&self, volume: &str) -> io::Result<PathBuf> {
        let path = self.root.join(volume);
        fs::create_dir_all(&path).map(|()| path)
    }
}

/// The driver's instance on one node.
#[derive(Clone)]
pub(super) struct NodePlugin {
    pub(super) node: String,
    /// The directory that a driver's pod would see as /var/lib/kubelet.
    pub(super) kubelet: PathBuf,
    pub(super) backend: Arc<Mutex<Backend>>,
}

impl NodePlugin {
    /// Serves the driver's socket and the registrar's on the current runtime.
    pub(super) fn start(&self) {
        for socket in ["plugins/disk/csi.sock", "plugins_registry/disk-reg.sock"] {
            let (socket, plugin) = (self.kubelet.join(socket), self.clone());
            fs::create_dir_all(socket.parent().expect("a parent")).expect("a directory");
            let listener = agent_plugin::bind(&socket).expect("a socket");
            tokio::spawn(agent_plugin::serve(listener, move |call| {
                plugin.clone().handle(call)
            }));
        }
    }

    async fn handle(self, call: Call) -> Result<Reply, Status> {
        let method = method_name(&call);
        {
            let mut backend = self.backend.lock().expect("the backend");
            let fault = backend.faults.get(method).copied();
            eprintln!("{}: {method}, fault: {fault:?}", self.node);
            backend.disturbed.extend(fault.map(|_| method.to_owned()));
            if fault == Some(Fault::Fail) {
                return Err(Status::internal("injected failure"));
            }
            let result = self.execute(&mut backend, method, &call);
            if let Err(status) = &result
                && status.code() != Code::Unimplemented
            {
                backend
                    .violations
                    .push(format!("{method} on {}: {}", self.node, status.message()));
            }
            if fault.is_none() {
                return result;
            }
        }
        std::future::pending().await
    }

    fn execute(&self, backend: &mut Backend, method: &str, call: &Call) -> Result<Reply, Status> {
        let empty = |()| Reply::message(&());
        match method {
            "NodeStageVolume" => self.stage(backend, call.decode()?).map(empty),
            "NodePublishVolume" => self.publish(backend, call.decode()?).map(empty),
            "NodeExpandVolume" => self.expand(backend, &call.decode()?).map(empty),
            "NodeUnpublishVolume" => self.unpublish(backend, &call.decode()?).map(empty),
            "NodeUnstageVolume" => self.unstage(backend, &call.decode()?).map(empty),
            "NodeGetVolumeStats" => Ok(Reply::message(&NodeGetVolumeStatsResponse {
                usage: vec![VolumeUsage {
                    available: 768 << 20,
                    total: 1 << 30,
                    used: 256 << 20,
                    unit: Unit::Bytes.into(),
                }],
            })),
            _ => describe(
                call,
                &self.node,
                &[
                    Capability::StageUnstageVolume,
                    Capability::ExpandVolume,
                    Capability::GetVolumeStats,
                ],
            ),
        }
    }

    fn host_path(&self, path: &str) -> Result<PathBuf, Status> {
        let below = Path::new(path).strip_prefix("/var/lib/kubelet");
        let below =
            below.map_err(|_| Status::invalid_argument(format!("`{path}` is outside /var/lib/kubelet")))?;
        Ok(self.kubelet.join(below))
    }

    fn is_attached(&self, backend: &Backend, volume: &str) -> bool {
        backend.attached.get(volume) == Some(&self.node)
    }

    fn stage(&self, backend: &mut Backend, request: NodeStageVolumeRequest) -> Result<(), Status> {
        let (volume, path) = (request.volume_id, self.host_path(&request.staging_target_path)?);
        require(self.is_attached(backend, &volume), "the volume is not attached")?;
        require(
            request.publish_context.get("node") == Some(&self.node),
            "wrong publish context",
        )?;
        require(request.secrets.contains_key("password"), "the Secret is missing")?;
        require(path.is_dir(), "the staging directory is missing")?;
        if backend.staged.contains_key(&volume) {
            return Ok(());
        }
        let data = backend.create_directory(&volume)?;
        let staging = if request.volume_capability.is_some_and(|it| it.block.is_some()) {
            let image = data.join("image");
            File::options()
                .create(true)
                .append(true)
                .open(&image)?
                .set_len(BLOCK_BYTES)?;
            Staging::LoopDevice(losetup(&["--find", "--show"], &image)?.into())
        } else {
            bind(&data, &path)?;
            Staging::Mount(path)
        };
        backend.staged.insert(volume, staging);
        Ok(())
    }

    fn publish(&self, backend: &mut Backend, request: NodePublishVolumeRequest) -> Result<(), Status> {
        let (volume, target) = (&request.volume_id, self.host_path(&request.target_path)?);
        let mode = request.volume_context.get("csi.storage.k8s.io/ephemeral");
        let source = if mode.is_some_and(|it| it == "true") {
            backend.create_directory(volume)?
        } else {
            require(self.is_attached(backend, volume), "the volume is not attached")?;
            require(backend.staged.contains_key(volume), "the volume is not staged")?;
            backend.staged[volume].path().to_owned()
        };
        if !backend.published.contains_key(&target) {
            // The caller creates the parent, and the driver creates the target.
            match source.is_dir() {
                _ if target.exists() => {}
                true => fs::create_dir(&target)?,
                false => fs::write(&target, "")?,
            }
            bind(&source, &target)?;
        }
        backend.published.insert(target, request);
        Ok(())
    }

    fn expand(&self, backend: &mut Backend, request: &NodeExpandVolumeRequest) -> Result<(), Status> {
        let path = self.host_path(&request.volume_path)?;
        require(
            backend.published.contains_key(&path),
            "the volume is not published",
        )?;
        backend.expanded_bytes = request.capacity_range.as_ref().map_or(0, |it| it.required_bytes);
        Ok(())
    }

    fn unpublish(&self, backend: &mut Backend, request: &NodeUnpublishVolumeRequest) -> Result<(), Status> {
        let target = self.host_path(&request.target_path)?;
        if backend.published.contains_key(&target) {
            umount(&target).map_err(io::Error::from)?;
            backend.published.remove(&target);
        }
        match target.metadata() {
            Ok(metadata) if metadata.is_dir() => Ok(fs::remove_dir(target)?),
            Ok(_) => Ok(fs::remove_file(target)?),
            Err(_) => Ok(()),
        }
    }

    fn unstage(&self, backend: &mut Backend, request: &NodeUnstageVolumeRequest) -> Result<(), Status> {
        let volume = &request.volume_id;
        // A node that returns after a failover cleans up a volume that it no longer has.
        if let Some(staging) = backend
            .staged
            .get(volume)
            .filter(|_| self.is_attached(backend, volume))
        {
            require(
                backend.published.values().all(|it| it.volume_id != *volume),
                "the volume is still published",
            )?;
            staging.remove()?;
            backend.staged.remove(volume);
        }
        Ok(())
    }
}

fn require(condition: bool, violation: &str) -> Result<(), Status> {
    condition
        .then_some(())
        .ok_or_else(|| Status::failed_precondition(violation))
}

fn bind(source: &Path, target: &Path) -> io::Result<()> {
    Ok(mount(
        Some(source),
        target,
        None::<&str>,
        MsFlags::MS_BIND,
        None::<&str>,
    )?)
}

fn losetup(flags: &[&str], path: &Path) -> io::Result<String> {
    let output = tests::cluster::run(Command::new("losetup").args(flags).arg(path));
    match output.code {
        0 => Ok(output.stdout.trim().to_owned()),
        _ => Err(io::Error::other(output.stderr)),
    }
}
