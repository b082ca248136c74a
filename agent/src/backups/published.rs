//! Opens a CSI volume through the mount of a pod.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::Arc;

use agent_csi::{VolumeKind, target_path};
use base::error_chain;
use rpc::v1::PublishedVolume;
use tonic::Status;

use crate::pod::NodeContext;
use crate::volumes::{VolumeReader, spawn_job};

/// The pod's teardown cancels the job of the result, and waits until it is dropped.
pub(super) async fn open(node: &Arc<NodeContext>, volume: &PublishedVolume) -> Result<VolumeReader, Status> {
    let name = volume.name.clone();
    let unmounted = move |cause: String| Status::unavailable(format!("pv/{name} is not mounted: {cause}"));
    // The job is registered first. A teardown then either waits for it, or has begun and fails the verification.
    let (context, uid) = (node.clone(), volume.pod_uid.clone());
    let job = spawn_job(move || Ok(context.volumes.start_pod_job(&context.ledger, &uid)?)).await?;
    let verified = node.csi.verify(&volume.pod_uid, &volume.name).await;
    verified.map_err(|error| unmounted(error_chain(&error)))?;
    let target = target_path(&volume.pod_uid, &volume.name, VolumeKind::Filesystem);
    let path = node.settings.kubelet_dir.path().join(&target);
    spawn_job(move || match open_mount(&path, &target) {
        Ok(root) => Ok(VolumeReader::new(root, job)),
        Err(error) => Err(unmounted(error.to_string())),
    })
    .await
}

/// Checks the descriptor and not the path, so that a concurrent unmount cannot expose the empty mount point.
fn open_mount(path: &Path, target: &Path) -> io::Result<File> {
    let root = File::open(path)?;
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", root.as_raw_fd()))?;
    let id = info
        .lines()
        .find_map(|line| line.strip_prefix("mnt_id:"))
        .unwrap_or_default();
    let table = fs::read("/proc/thread-self/mountinfo")?;
    check_mount(&String::from_utf8_lossy(&table), id.trim(), target).map_err(io::Error::other)?;
    Ok(root)
}

/// Checks that the mount with this ID is a volume at `target`. `table` has the format of proc_pid_mountinfo(5).
fn check_mount(table: &str, id: &str, target: &Path) -> Result<(), &'static str> {
    let line = table.lines().find(|line| line.split(' ').next() == Some(id));
    let mut paths = line.unwrap_or_default().split(' ').skip(3).map(Path::new);
    match paths
        .next()
        .zip(paths.next().filter(|point| point.ends_with(target)))
    {
        None => Err("its driver has mounted nothing at the target path; check the driver's mountPropagation"),
        Some((root, _)) if root.ends_with("globalmount") => Err(
            "its driver has published a staging directory without a file system; recreate the volume's pods",
        ),
        Some(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bare_mount_point_and_bare_staging_directory_are_not_volumes() {
        let table = "1 0 8:1 / / rw\n\
                     12 1 8:2 / /kubelet/pods/a/mount rw\n\
                     13 1 8:1 /kubelet/plugins/ab/globalmount /kubelet/pods/a/mount rw";
        let accepted =
            ["1", "12", "13", "14"].map(|id| check_mount(table, id, "pods/a/mount".as_ref()).is_ok());
        assert_eq!(accepted, [false, true, false, false]);
        assert!(open_mount("/proc".as_ref(), "proc".as_ref()).is_ok());
        assert!(open_mount("/proc/self".as_ref(), "self".as_ref()).is_err());
    }
}
