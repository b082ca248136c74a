//! Tests the contract of volume drivers. Mounting an NFS export needs a server, so the VM tests cover that.

use std::fs;

use proto::v1::volume::Source;
use proto::v1::{
    BoundVolume, NfsVolumeSource, ObjectMeta, PersistentVolumeClaimVolumeSource, PodSpec, Volume,
};

use super::*;
use crate::pod::files;
use crate::pod::volume::drivers;
use crate::tests::stub_node::StubNode;
use crate::volumes::VolumeError as StoreError;

fn pod_with(source: Source) -> Arc<Pod> {
    let volume = Volume {
        name: "data".into(),
        source: Some(source),
    };
    Arc::new(Pod {
        metadata: Some(ObjectMeta {
            uid: "u1".into(),
            resource_version: "5".into(),
            ..ObjectMeta::default()
        }),
        spec: Some(PodSpec {
            volumes: vec![volume],
            ..PodSpec::default()
        }),
        ..Pod::default()
    })
}

fn pod_with_claim(made: bool, path: &str) -> Arc<Pod> {
    pod_with(Source::PersistentVolumeClaim(PersistentVolumeClaimVolumeSource {
        claim_name: "db".into(),
        volume: Some(BoundVolume {
            uid: "v1".into(),
            made,
            path: path.into(),
            ..BoundVolume::default()
        }),
        ..Default::default()
    }))
}

/// Makes the calls of a pod's start, with a new driver as after a restart of the agent.
async fn provide(node: &Arc<NodeContext>, pod: &Arc<Pod>) -> Result<(Readiness, PathBuf), VolumeError> {
    let (paths, driver) = (Paths::new(&node.settings, "u1"), drivers(pod).remove(0).1);
    let readiness = driver.stage(node, pod).await?;
    driver.expand(node).await?;
    driver.publish(&paths).await?;
    Ok((readiness, driver.mount_source(&paths, true)?.path))
}

#[tokio::test]
async fn new_volume_is_not_ready_until_the_cluster_has_recorded_it() {
    let stub = StubNode::new();
    for made in [false, false, true] {
        let (readiness, _) = provide(&stub.node, &pod_with_claim(made, "")).await.unwrap();
        assert_eq!(readiness == Readiness::Ready, made);
    }
}

#[tokio::test]
async fn data_survives_repeated_calls_and_the_removal_of_the_pod() {
    let stub = StubNode::new();
    let (_, path) = provide(&stub.node, &pod_with_claim(false, "")).await.unwrap();
    assert_eq!(path, stub.node.settings.volumes_dir().join("v1/data"));
    fs::write(path.join("rows"), "1").unwrap();
    let (pod, paths) = (pod_with_claim(true, ""), Paths::new(&stub.node.settings, "u1"));
    for _ in 0..2 {
        fs::create_dir_all(paths.volumes()).unwrap();
        assert_eq!(provide(&stub.node, &pod).await.unwrap().1, path);
        files::remove_all(&paths).unwrap();
        assert_eq!(fs::read_to_string(path.join("rows")).unwrap(), "1");
    }
    assert_eq!(drivers(&pod)[0].1.measured_directory(&paths), Some((path, 0)));
}

#[tokio::test]
async fn failed_staging_succeeds_once_its_cause_is_fixed() {
    let stub = StubNode::new();
    let [link, disk] = ["link", "disk"].map(|name| stub.node.settings.data_dir.join(name));
    std::os::unix::fs::symlink(&disk, &link).unwrap();
    let pod = pod_with_claim(false, link.to_str().unwrap());
    let error = provide(&stub.node, &pod).await.unwrap_err();
    assert!(matches!(
        error,
        VolumeError::Local(StoreError::NoDirectory { .. })
    ));
    fs::create_dir(&disk).unwrap();
    let expected = (Readiness::Ready, disk.canonicalize().unwrap());
    assert_eq!(provide(&stub.node, &pod).await.unwrap(), expected);
}

#[tokio::test]
async fn lost_or_fenced_volume_is_not_staged() {
    let (stub, pod) = (StubNode::new(), pod_with_claim(true, ""));
    let error = provide(&stub.node, &pod).await.unwrap_err();
    assert!(matches!(error, VolumeError::Local(StoreError::Missing { .. })));
    provide(&stub.node, &pod_with_claim(false, "")).await.unwrap();
    stub.node.volumes.fence("v1", 5, || true).unwrap();
    let error = provide(&stub.node, &pod).await.unwrap_err();
    assert!(matches!(error, VolumeError::Local(StoreError::Fenced)));
}

#[tokio::test]
async fn unresolved_ephemeral_volume_cannot_be_mounted() {
    let (stub, pod) = (StubNode::new(), pod_with(Source::Ephemeral(Default::default())));
    let error = provide(&stub.node, &pod).await.unwrap_err();
    assert_eq!(error.to_string(), "pvc/data has no volume any more");
}

#[test]
fn nfs_export_is_below_the_pod_and_is_never_idmapped_owned_or_measured() {
    let paths = Paths::new(&StubNode::new().node.settings, "u1");
    let pod = pod_with(Source::Nfs(NfsVolumeSource {
        read_only: true,
        ..Default::default()
    }));
    let driver = drivers(&pod).remove(0).1;
    let expected = MountSource {
        path: paths.data.join("volumes/data"),
        read_only: true,
    };
    assert_eq!(driver.mount_source(&paths, false).unwrap(), expected);
    assert!(matches!(
        driver.mount_source(&paths, true),
        Err(VolumeError::NfsNeedsHostUsers)
    ));
    assert_eq!(driver.managed_claim(), None);
    assert_eq!(driver.measured_directory(&paths), None);
}

#[tokio::test]
async fn raw_block_volume_needs_a_device_and_is_never_mounted() {
    let stub = StubNode::new();
    let pod = pod_with(Source::PersistentVolumeClaim(PersistentVolumeClaimVolumeSource {
        volume: Some(BoundVolume {
            uid: "v1".into(),
            path: "/".into(),
            block: true,
            ..BoundVolume::default()
        }),
        ..Default::default()
    }));
    assert!(matches!(
        provide(&stub.node, &pod).await,
        Err(VolumeError::NoDevice { .. })
    ));
    let (paths, driver) = (Paths::new(&stub.node.settings, "u1"), drivers(&pod).remove(0).1);
    assert!(matches!(
        driver.mount_source(&paths, true),
        Err(VolumeError::NotFilesystem { .. })
    ));
    assert!(driver.raw_device(&paths).is_some() && driver.managed_claim().is_none());
}
