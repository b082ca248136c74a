//! Tests how a restarted agent adopts pods, with the real runtime.

use std::sync::Arc;

use proto::v1::volume::Source;
use proto::v1::{ConfigMapVolumeSource, Volume, VolumeMount};
use testkit::{TIMEOUT, eventually};
use tokio::sync::watch;

use crate::configs::Configs;
use crate::pod::lifecycle::tests::{
    TestNode, delete, is_ready, pod, run_in_netns, settings_map, wait_for_status,
};
use crate::pod::monitor::Client;
use crate::pod::{DesiredPod, spawn};

#[test]
fn restarted_agent_removes_a_pod_that_is_no_longer_desired() {
    run_in_netns("a_pod_that_nobody_wants", |program| async move {
        let fixture = TestNode::new(program).await;
        let wanted = pod("exec sleep 1000");
        let (sender, handle) = fixture.start(&wanted);
        wait_for_status(&handle, "running", |status| status.phase == "Running").await;
        drop(sender);
        handle.join().await;
        let uid = wanted.metadata.as_ref().unwrap().uid.clone();
        let (_sender, receiver) = watch::channel(DesiredPod::default());
        let handle = spawn(Arc::clone(&fixture.node), uid, receiver);
        let mut report = handle.report();
        let gone = tokio::time::timeout(TIMEOUT, report.wait_for(|report| report.gone));
        gone.await.unwrap().unwrap();
        fixture.assert_clean();
    });
}

#[test]
fn restarted_agent_prepares_missing_volumes() {
    run_in_netns("a_pod_whose_volumes_were_not", |program| async move {
        let fixture = TestNode::new(program).await;
        let mut wanted = pod("exec sleep 1000");
        if let Some(spec) = &mut wanted.spec {
            spec.volumes.push(Volume {
                name: "late".into(),
                source: Some(Source::ConfigMap(ConfigMapVolumeSource {
                    name: "late".into(),
                    ..ConfigMapVolumeSource::default()
                })),
            });
            spec.containers[0].volume_mounts.push(VolumeMount {
                name: "late".into(),
                mount_path: "/late".into(),
                ..VolumeMount::default()
            });
            model::default::default_pod_spec(spec);
        }
        let (sender, handle) = fixture.start(&wanted);
        let uid = &wanted.metadata.as_ref().unwrap().uid;
        let directory = fixture.node.settings.monitor_dir(uid);
        eventually("the monitor to accept a connection", async || {
            Client::connect(&directory).await.ok().map(drop)
        })
        .await;
        drop(sender);
        handle.join().await;

        // The next agent finds a monitor without a run, and a volume that can now be created.
        let etc = fixture.node.settings.pod_dir(uid).join("containers/etc");
        if etc.exists() {
            std::fs::remove_dir_all(&etc).unwrap(); // as if the first agent had been killed slightly earlier
        }
        let (sender, handle) = fixture.start(&wanted);
        sender.send_modify(|desired| {
            desired.configs = Arc::new(Configs::new(
                [("default/late".to_owned(), settings_map("green"))].into(),
            ));
        });
        wait_for_status(&handle, "ready", is_ready).await;
        delete(&sender, handle).await;
        fixture.assert_clean();
    });
}
