//! Opens a CSI volume through the mount of a pod.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use agent_csi::{VolumeKind, target_path};
use base::error_chain;
use rpc::v1::PublishedVolume;
use tokio::time::{sleep, timeout};
use tonic::Status;

use crate::pod::NodeContext;
use crate::volumes::{VolumeReader, spawn_job};

/// The pause between two probes of a job's volume.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// The time limit of a probe. It is generous, because the job's own transfer can saturate the server.
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);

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

/// Abandons `work` if the server of the job's CSI volume stops responding. A node runs only a few jobs at once, so a blocked job would
/// delay the backups and restores of all other volumes.
pub(super) async fn while_responsive<T>(
    node: &NodeContext,
    volume: Option<&PublishedVolume>,
    work: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let Some(volume) = volume else { return work.await };
    let target = target_path(&volume.pod_uid, &volume.name, VolumeKind::Filesystem);
    let path = node.settings.kubelet_dir.path().join(target);
    tokio::select! {
        biased;
        result = work => result,
        () = wait_for_outage(move || probe(path.clone())) => Err(Status::unavailable(format!(
            "the file system of pv/{} does not respond; check its server",
            volume.name
        ))),
    }
}

/// Returns once a probe has timed out. An error is also a response.
async fn wait_for_outage<F: Future>(mut probe: impl FnMut() -> F) {
    loop {
        sleep(PROBE_INTERVAL).await;
        if timeout(PROBE_TIMEOUT, probe()).await.is_err() {
            return;
        }
    }
}

/// Calls statfs(2), which network and FUSE file systems send to their server.
async fn probe(path: PathBuf) -> Result<(), Status> {
    spawn_job(move || {
        rustix::fs::statfs(&path)
            .map(drop)
            .map_err(|error| Status::unavailable(error.to_string()))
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

    #[tokio::test(start_paused = true)]
    async fn silent_server_is_an_outage_and_a_slow_one_is_not() {
        let limit = 10 * PROBE_TIMEOUT;
        assert!(
            timeout(limit, wait_for_outage(|| sleep(PROBE_TIMEOUT / 2)))
                .await
                .is_err()
        );
        assert!(
            timeout(limit, wait_for_outage(std::future::pending::<()>))
                .await
                .is_ok()
        );
    }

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
