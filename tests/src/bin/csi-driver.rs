//! The test CSI driver for pods in VMs. A volume's handle is the name of a formatted block device in /dev.
//!
//! `csi-driver node NODE` serves the node service, and must be privileged. `csi-driver registrar NODE` stands in for
//! node-driver-registrar, and needs no privilege.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use agent_csi::protocol::{
    Capability, NodePublishVolumeRequest, NodeStageVolumeRequest, NodeUnpublishVolumeRequest,
    NodeUnstageVolumeRequest,
};
use agent_plugin::{Call, Client, Reply, Status};
use nix::errno::Errno;
use nix::mount::{MsFlags, mount, umount};
use tests::csi::{ENDPOINT, describe, method_name};

const CALL_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_secs(1);

fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, role, node] = arguments.as_slice() else {
        anyhow::bail!("usage: csi-driver node|registrar NODE");
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(serve(role, node.clone()))
}

async fn serve(role: &str, node: String) -> anyhow::Result<()> {
    let socket = match role {
        "node" => ENDPOINT,
        "registrar" => {
            let driver = Client::new(Path::new(ENDPOINT));
            while let Err(status) = driver
                .call::<(), ()>("/csi.v1.Node/NodeGetInfo", (), CALL_TIMEOUT)
                .await
            {
                eprintln!("waiting for the driver: {status}");
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            "/registration/disk-reg.sock"
        }
        _ => anyhow::bail!("unknown role `{role}`"),
    };
    let handler = move |call: Call| {
        let result = execute(&call, &node);
        eprintln!("{}: {:?}", call.method, result.as_ref().map(|_| ()));
        std::future::ready(result)
    };
    agent_plugin::serve(agent_plugin::bind(Path::new(socket))?, handler).await;
    Ok(())
}

fn execute(call: &Call, node: &str) -> Result<Reply, Status> {
    let result = match method_name(call) {
        "NodeStageVolume" => stage(call.decode()?),
        "NodePublishVolume" => publish(&call.decode()?),
        "NodeUnpublishVolume" => unpublish(&call.decode()?),
        "NodeUnstageVolume" => unmount(&call.decode::<NodeUnstageVolumeRequest>()?.staging_target_path),
        _ => return describe(call, node, &[Capability::StageUnstageVolume]),
    };
    result.map_err(|error| Status::internal(error.to_string()))?;
    Ok(Reply::message(&()))
}

/// Does not check the attachment, so that a wrong call reaches the disk and its observer.
fn stage(request: NodeStageVolumeRequest) -> io::Result<()> {
    let path = Path::new(&request.staging_target_path);
    let volume = request
        .volume_capability
        .and_then(|it| it.mount)
        .ok_or(io::ErrorKind::Unsupported)?;
    if !is_mounted(path)? {
        let (device, options) = (
            format!("/dev/{}", request.volume_id),
            volume.mount_flags.join(","),
        );
        mount(
            Some(device.as_str()),
            path,
            Some(volume.fs_type.as_str()),
            MsFlags::empty(),
            Some(options.as_str()),
        )?;
    }
    Ok(())
}

fn publish(request: &NodePublishVolumeRequest) -> io::Result<()> {
    let (source, target) = (
        Path::new(&request.staging_target_path),
        Path::new(&request.target_path),
    );
    if !is_mounted(source)? {
        return Err(io::Error::other("the volume is not staged"));
    }
    fs::create_dir_all(target)?;
    if !is_mounted(target)? {
        mount(Some(source), target, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
    }
    Ok(())
}

fn unpublish(request: &NodeUnpublishVolumeRequest) -> io::Result<()> {
    unmount(&request.target_path)?;
    match fs::remove_dir(&request.target_path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

fn unmount(path: &str) -> io::Result<()> {
    match umount(path) {
        Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => Ok(()), // the errors mean that nothing is mounted
        Err(error) => Err(error.into()),
    }
}

fn is_mounted(path: &Path) -> io::Result<bool> {
    Ok(path.metadata()?.dev() != path.join("..").metadata()?.dev())
}
