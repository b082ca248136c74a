//! Tests that the data of PersistentVolumeClaims outlives pods and agents, with the real runtime.

use std::fs;
use std::os::unix::fs::MetadataExt;

use proto::v1::volume::Source;
use proto::v1::{BoundVolume, PersistentVolumeClaimVolumeSource, Pod, PodStatus, Volume, VolumeMount};
use testkit::TIMEOUT;

use crate::pod::lifecycle::tests::{
    TestNode, delete, exec_output, is_ready, pod, run_in_netns, wait_for_status,
};

const UID: &str = "6d2e1f60-0000-4000-9000-000000000001";
/// A script that appends a line and then creates `/data/up`.
const WRITES: &str =
    "echo row >> /data/rows && : > /data/up; trap 'exit 0' TERM; while true; do sleep 0.1; done";

fn with_claim(script: &str, made: bool) -> Pod {
    let mut pod = pod(script);
    let spec = pod.spec.as_mut().unwrap();
    spec.volumes = vec![Volume {
        name: "data".into(),
        source: Some(Source::PersistentVolumeClaim(PersistentVolumeClaimVolumeSource {
            claim_name: "db".into(),
            volume: Some(BoundVolume {
                uid: UID.into(),
                made,
                ..BoundVolume::default()
            }),
            ..Default::default()
        })),
    }];
    spec.containers[0].volume_mounts = vec![VolumeMount {
        name: "data".into(),
        mount_path: "/data".into(),
        ..VolumeMount::default()
    }];
    pod
}

#[test]
fn claim_data_outlives_pods_and_agents() {
    run_in_netns("data_of_a_claim", |program| async move {
        let fixture = TestNode::new(program).await;
        let data = fixture.node.settings.volumes_dir().join(UID).join("data");
        // The pod must not write before the cluster has recorded the volume.
        let (sender, handle) = fixture.start(&with_claim(WRITES, false));
        let waits = |status: &PodStatus| format!("{status:?}").contains("until a controller has recorded");
        wait_for_status(&handle, "waits for the controller", waits).await;
        assert_eq!(fs::read_dir(&data).unwrap().count(), 0);
        delete(&sender, handle).await;
        // Restart the agent after 0 to 4 status reports.
        for words in 0..5 {
            let wanted = with_claim(WRITES, true);
            let (sender, handle) = fixture.start(&wanted);
            let mut report = handle.report();
            for _ in 0..words {
                let changed = tokio::time::timeout(TIMEOUT, report.changed());
                changed.await.unwrap().unwrap();
                if report.borrow().status.as_ref().is_some_and(is_ready) {
                    break;
                }
            }
            drop(sender);
            handle.join().await;
            let (sender, handle) = fixture.start(&wanted);
            wait_for_status(&handle, "runs", is_ready).await;
            let rows = "while [ ! -e /data/up ]; do sleep 0.1; done; cat /data/rows";
            let rows = exec_output(&handle, &["sh", "-c", rows]).await;
            assert_eq!(rows.lines().count(), words + 1, "each pod adds one");
            delete(&sender, handle).await;
            fs::remove_file(data.join("up")).unwrap();
        }
        // Each pod had different host ids, and all of them map to root in the volume.
        assert_eq!(fs::metadata(data.join("rows")).unwrap().uid(), 0);
        fixture.assert_clean();
    });
}

#[test]
fn pod_waits_for_a_missing_volume_instead_of_recreating_it() {
    run_in_netns("a_pod_waits_for_data", |program| async move {
        let fixture = TestNode::new(program).await;
        let wanted = with_claim(WRITES, true);
        let (sender, handle) = fixture.start(&wanted);
        let told = |status: &PodStatus| format!("{status:?}").contains("was the disk replaced?");
        wait_for_status(&handle, "says what is missing", told).await;
        let data = fixture.node.settings.volumes_dir().join(UID).join("data");
        assert!(!data.exists());
        // Restore the data.
        fs::create_dir_all(&data).unwrap();
        fs::write(data.join("rows"), "old\n").unwrap();
        wait_for_status(&handle, "runs", is_ready).await;
        let rows = "while [ ! -e /data/up ]; do sleep 0.1; done; cat /data/rows";
        assert_eq!(exec_output(&handle, &["sh", "-c", rows]).await, "old\nrow");
        delete(&sender, handle).await;
        assert!(data.join("rows").exists());
        fixture.assert_clean();
    });
}

#[test]
fn fs_group_applies_to_a_local_volume_behind_a_symbolic_link() {
    run_in_netns("linked local volume", |program| async move {
        let fixture = TestNode::new(program).await;
        let host = tempfile::tempdir().unwrap();
        let (disk, link) = (host.path().join("disk"), host.path().join("link"));
        fs::create_dir(&disk).unwrap();
        fs::write(disk.join("file"), "").unwrap();
        std::os::unix::fs::symlink(&disk, &link).unwrap();
        let mut wanted = with_claim(WRITES, true);
        let spec = wanted.spec.as_mut().unwrap();
        spec.security_context.get_or_insert_default().fs_group = Some(2000);
        if let Some(Source::PersistentVolumeClaim(claim)) = &mut spec.volumes[0].source {
            claim.volume.as_mut().unwrap().path = link.display().to_string();
        }
        let (sender, handle) = fixture.start(&wanted);
        wait_for_status(&handle, "ready", is_ready).await;
        let groups = exec_output(&handle, &["busybox", "stat", "-c", "%g", "/data", "/data/file"]).await;
        assert_eq!(groups, "2000\n2000");
        delete(&sender, handle).await;
        fixture.assert_clean();
    });
}
