//! Operations on CSI volumes, with a simulated provisioner, scheduler and node.

use std::sync::Arc;
use std::time::Duration;

use leader::Write;
use model::kinds::volume_operations::mount_pod::is_mount_pod;
use model::{Kind, object};
use proto::state::v1::command::Kind as Body;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Bind, BindClaim, DeleteOp, RaiseLevel, Remove, Restore};
use proto::v1::{BackupRepository, Condition, Node, PersistentVolume, Pod};
use state::key::ObjectKey;
use testkit_state::csi::{CLAIM, DRIVER, REVOKING_DRIVER, pod, report, write_status};
use tokio::time::sleep;
use tonic::Status;

use super::cluster::TestCluster;
use super::{HOUR, HOURLY, MINUTE, operate, restore, status, with_repository};
use crate::Cluster;

const STEP: Duration = Duration::from_secs(1);
const CLASS: &str = "{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: csi}, provisioner: disk.example.com}";

/// Returns a cluster in which the claim `data` is bound. Of its two nodes, only n1 has the driver.
fn with_claim(claim: &str) -> Arc<TestCluster> {
    with_class_and_claim(CLASS, claim)
}

fn with_class_and_claim(class: &str, claim: &str) -> Arc<TestCluster> {
    let cluster = with_repository(HOURLY);
    cluster.join("n2");
    for name in ["n1", "n2"] {
        let mut node: Node = object::into(cluster.get(Kind::Node, name)).unwrap();
        node.status.get_or_insert_default().conditions = vec![Condition {
            r#type: "Ready".to_owned(),
            status: "True".to_owned(),
            ..Condition::default()
        }];
        cluster.write(Write::status(object::from(node)).into());
    }
    cluster.create(&[REVOKING_DRIVER, class, claim].join("\n---\n"));
    execute(&cluster, Op::ReportCsi(report(&cluster.state(), "n1", &[])));
    reconcile(&cluster);
    cluster
}

fn execute(cluster: &TestCluster, operation: Op) {
    cluster.write(Write::unconditional([operation]));
}

fn keep_reconciling(cluster: &Arc<TestCluster>) {
    let cluster = cluster.clone();
    tokio::spawn(async move {
        loop {
            sleep(STEP).await;
            reconcile(&cluster);
        }
    });
}

/// Advances each claim and each pod by one step.
fn reconcile(cluster: &TestCluster) {
    let state = cluster.state();
    for (key, record) in state.entries(Kind::PersistentVolumeClaim, None, None) {
        let (claim, uid) = (
            state.claim("default", key.name()).unwrap(),
            record.uid().to_owned(),
        );
        if record.is_terminating() && state.users_of_claim(claim).is_empty() {
            execute(
                cluster,
                Op::Remove(Remove {
                    key: Some(key.to_proto()),
                    uid,
                }),
            );
        } else if state.bound_volume(claim).is_none() {
            let (name, spec) = (key.name(), claim.spec.as_ref().unwrap());
            cluster.create(&format!(
                "{{apiVersion: v1, kind: PersistentVolume, metadata: {{name: {name}, annotations: {{pv.kubernetes.io/provisioned-by: {DRIVER}}}}}, \
                 spec: {{persistentVolumeReclaimPolicy: Delete, \
                 storageClassName: csi, capacity: {{storage: 1Gi}}, accessModes: {:?}, volumeMode: {}, csi: {{driver: {DRIVER}, volumeHandle: {name}}}}}}}",
                spec.access_modes, spec.volume_mode
            ));
            execute(
                cluster,
                Op::BindClaim(BindClaim {
                    claim: Some(key.to_proto()),
                    uid,
                    node: String::new(),
                }),
            );
        }
    }
    for (key, record) in state.entries(Kind::Pod, None, None) {
        let mut pod: Pod = object::into(record.object(key)).unwrap();
        let (spec, key_proto) = (pod.spec.clone().unwrap(), Some(key.to_proto()));
        if record.is_terminating() {
            execute(
                cluster,
                Op::Delete(DeleteOp {
                    key: key_proto,
                    grace_period_seconds: Some(0),
                    ..DeleteOp::default()
                }),
            );
        } else if record.pod().unwrap().is_bound() {
            "Running".clone_into(&mut pod.status.get_or_insert_default().phase);
            execute(cluster, write_status(object::from(pod)));
        } else if cluster.state().claim_placement(key, &spec).is_ok() {
            let node = record.pod().unwrap().template.spec().unwrap().node_name.clone();
            execute(
                cluster,
                Op::Bind(Bind {
                    pod: key_proto,
                    uid: record.uid().to_owned(),
                    node,
                }),
            );
        }
    }
}

fn create_user(cluster: &TestCluster, name: &str, node: &str) {
    cluster.create(
        &pod(name, &format!("nodeName: {node},"))
            .replace("image:", "volumeMounts: [{name: v, mountPath: /v}], image:"),
    );
}

fn is_bound(cluster: &TestCluster, name: &str) -> bool {
    let state = cluster.state();
    state.records()[&ObjectKey::new(Kind::Pod, "default", name)]
        .pod()
        .unwrap()
        .is_bound()
}

fn volume_name(cluster: &TestCluster) -> String {
    cluster
        .state()
        .claim("default", "data")
        .unwrap()
        .spec
        .clone()
        .unwrap()
        .volume_name
}

/// Returns the reclaim policies of the volumes that restores have provisioned.
fn new_reclaim_policies(cluster: &TestCluster) -> Vec<String> {
    let state = cluster.state();
    let volumes = state.entries(Kind::PersistentVolume, None, None);
    volumes
        .filter(|(key, _)| key.name().starts_with("volume-restore-"))
        .filter_map(|(_, record)| record.typed::<PersistentVolume>()?.spec.clone())
        .map(|spec| spec.persistent_volume_reclaim_policy)
        .collect()
}

#[track_caller]
fn assert_clean(cluster: &TestCluster) {
    let state = cluster.state();
    assert_eq!(state.entries(Kind::PersistentVolumeClaim, None, None).count(), 2);
    assert!(
        !state.entries(Kind::Pod, None, None).any(|(_, it)| it
            .pod()
            .unwrap()
            .template
            .spec()
            .is_some_and(is_mount_pod))
    );
}

#[tokio::test(start_paused = true)]
async fn restore_survives_a_new_leader_and_a_lost_reply_at_every_step() {
    for (step, loses_reply) in (0..32_u8).flat_map(|step| [(step, false), (step, true)]) {
        let cluster = with_claim(CLAIM);
        *cluster.has_files.lock().unwrap() = false;
        *cluster.lost_reply.lock().unwrap() = loses_reply.then_some(step.into());
        cluster.create_own(Kind::VolumeRestore, "name: r", "claimName: data");
        create_user(&cluster, "app", "n1");
        let mut leader = cluster.lead();
        for round in 0..60 {
            if round == step && !loses_reply {
                leader.abort();
                leader = cluster.lead();
            }
            sleep(STEP).await;
            reconcile(&cluster);
            assert!(!is_bound(&cluster, "app") || volume_name(&cluster) != "data");
        }
        leader.abort();
        let status = status(&cluster, Kind::VolumeRestore, "r");
        assert!(
            status.phase == "Succeeded" && is_bound(&cluster, "app"),
            "{step}: {status:?}"
        );
        assert_eq!(
            cluster
                .state()
                .volume("data")
                .unwrap()
                .status
                .as_ref()
                .unwrap()
                .phase,
            "Released"
        );
        assert_clean(&cluster);
    }
}

#[tokio::test(start_paused = true)]
async fn failed_restore_holds_pods_only_on_an_empty_volume() {
    for (has_files, repository) in [(false, "main"), (true, "main"), (true, "missing")] {
        let cluster = with_claim(CLAIM);
        *cluster.has_files.lock().unwrap() = has_files;
        *cluster.failure.lock().unwrap() = Some(Status::data_loss("damaged"));
        keep_reconciling(&cluster);
        cluster.lead();
        assert_eq!(
            restore(
                &cluster,
                &format!("claimName: data, snapshot: abababab, repository: {repository}")
            )
            .await
            .phase,
            "Failed"
        );
        create_user(&cluster, "app", "n1");
        sleep(MINUTE).await;
        assert_eq!(
            (is_bound(&cluster, "app"), volume_name(&cluster).as_str()),
            (has_files, "data")
        );
        assert_clean(&cluster);
    }
}

#[tokio::test(start_paused = true)]
async fn new_pod_waits_for_the_mount_pod_and_the_backup_yields() {
    let cluster = with_claim(CLAIM);
    cluster.lead();
    cluster.create_own(Kind::VolumeBackup, "name: b", "claimName: data");
    sleep(STEP).await;
    reconcile(&cluster);
    create_user(&cluster, "app", "n2");
    sleep(2 * STEP).await;
    reconcile(&cluster);
    assert!(!is_bound(&cluster, "app"));
    keep_reconciling(&cluster);
    sleep(MINUTE).await;
    let status = status(&cluster, Kind::VolumeBackup, "b");
    assert_eq!(
        (status.phase.as_str(), status.node.as_str()),
        ("Succeeded", "n2"),
        "{status:?}"
    );
    assert_clean(&cluster);
}

#[tokio::test(start_paused = true)]
async fn pods_on_two_nodes_need_a_live_backup() {
    let cluster = with_claim(&CLAIM.replace("ReadWriteOnce", "ReadWriteMany"));
    create_user(&cluster, "a", "n1");
    create_user(&cluster, "b", "n2");
    reconcile(&cluster);
    cluster.lead();
    let frozen = operate(&cluster, Kind::VolumeBackup, "claimName: data").await;
    assert!(
        frozen.phase == "Failed" && frozen.message.contains("consistency Live"),
        "{frozen:?}"
    );
    assert_eq!(
        operate(&cluster, Kind::VolumeBackup, "claimName: data, consistency: Live")
            .await
            .phase,
        "Succeeded"
    );
}

#[tokio::test(start_paused = true)]
async fn schedule_backs_up_a_file_system_and_reports_a_block_volume() {
    for (mode, snapshots) in [("Filesystem", 2), ("Block", 1)] {
        let cluster = with_claim(&CLAIM.replace("accessModes", &format!("volumeMode: {mode}, accessModes")));
        let leader = cluster.lead();
        sleep(HOUR).await;
        keep_reconciling(&cluster);
        sleep(2 * MINUTE).await;
        leader.abort();
        let repository: BackupRepository = object::into(cluster.get(Kind::BackupRepository, "main")).unwrap();
        let failure = repository.status.unwrap().failure;
        assert_eq!(
            failure.contains("use a VolumeSnapshot"),
            mode == "Block",
            "{failure}"
        );
        assert_eq!(cluster.snapshots.lock().unwrap().len(), snapshots);
    }
}

#[tokio::test(start_paused = true)]
async fn mount_that_never_completes_fails_the_backup() {
    let cluster = with_claim(CLAIM);
    cluster.lead();
    cluster.create_own(Kind::VolumeBackup, "name: b", "claimName: data");
    sleep(HOUR + 10 * MINUTE).await;
    let status = status(&cluster, Kind::VolumeBackup, "b");
    assert!(
        status.phase == "Failed" && status.message.contains("timed out waiting for pod/volume-mount-"),
        "{status:?}"
    );
    let uid = object::meta(&cluster.get(Kind::VolumeBackup, "b")).uid.clone();
    assert_eq!(cluster.state().temporary_objects(&uid).count(), 0);
}

#[tokio::test(start_paused = true)]
async fn cluster_restore_keeps_the_temporary_claim() {
    let cluster = with_claim(CLAIM);
    cluster.lead();
    cluster.create_own(Kind::VolumeRestore, "name: r", "claimName: data, mode: Overwrite");
    sleep(STEP).await;
    reconcile(&cluster);
    sleep(STEP).await;
    let (backup, mut restored) = (cluster.state(), state::State::default());
    let uid = object::meta(&cluster.get(Kind::VolumeRestore, "r")).uid.clone();
    assert_eq!(backup.temporary_objects(&uid).count(), 2);
    for body in [
        Body::Settings(backup.settings().unwrap().clone()),
        Body::RaiseLevel(RaiseLevel {
            level: backup.level(),
        }),
        Body::Restore(Restore {
            id: "id".to_owned(),
            records: backup.encode().flatten().collect(),
            last: true,
            ..Restore::default()
        }),
    ] {
        assert!(
            restored
                .apply(&testkit_state::command(cluster.now_ms(), body))
                .is_applied()
        );
    }
    assert_eq!(restored.temporary_objects(&uid).count(), 0);
    assert_eq!(
        restored.entries(Kind::PersistentVolumeClaim, None, None).count(),
        3
    );
}

#[tokio::test(start_paused = true)]
async fn restore_keeps_the_reclaim_policy_retain() {
    for policy in ["Retain", "Delete"] {
        let cluster = with_claim(CLAIM);
        let mut volume = cluster.state().volume("data").unwrap().clone();
        policy.clone_into(&mut volume.spec.as_mut().unwrap().persistent_volume_reclaim_policy);
        cluster.write(Write::put(object::from(volume)).into());
        keep_reconciling(&cluster);
        cluster.lead();
        let status = restore(&cluster, "claimName: data, mode: Overwrite").await;
        assert_eq!(status.phase, "Succeeded", "{status:?}");
        assert_eq!(new_reclaim_policies(&cluster), [policy]);
    }
}

#[tokio::test(start_paused = true)]
async fn new_volume_with_files_is_retained() {
    let cluster = with_claim(CLAIM);
    *cluster.shares_storage.lock().unwrap() = true;
    keep_reconciling(&cluster);
    cluster.lead();
    let status = restore(&cluster, "claimName: data, mode: Overwrite").await;
    assert!(
        status.phase == "Failed" && status.message.contains("is retained"),
        "{status:?}"
    );
    assert_eq!(new_reclaim_policies(&cluster), ["Retain"]);
    assert_eq!(volume_name(&cluster), "data");
}

#[tokio::test(start_paused = true)]
async fn restore_provisions_nothing_in_a_shared_directory() {
    for (directory, phase, volumes) in [
        ("app", "Failed", 0),
        ("${pvc.metadata.namespace}", "Failed", 0),
        ("app/${pvc.metadata.name}", "Succeeded", 1),
    ] {
        let class = CLASS.replace(
            "provisioner",
            &format!("parameters: {{subdir: '{directory}'}}, provisioner"),
        );
        let cluster = with_class_and_claim(&class, CLAIM);
        keep_reconciling(&cluster);
        cluster.lead();
        let status = restore(&cluster, "claimName: data, mode: Overwrite").await;
        assert_eq!(status.phase, phase, "{status:?}");
        assert_eq!(new_reclaim_policies(&cluster).len(), volumes);
    }
}
