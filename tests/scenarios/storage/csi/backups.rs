//! Backups and restores of CSI volumes, and their display.

use std::fs;

use serde_json::json;
use tests::cluster::{is_ready, run, string_at};
use tests::rest::PatchType;
use tests::{Cluster, browser, can_run, wait_until};

use super::driver::{DRIVER, Fault};
use super::fixture::Fixture;
use super::{CLAIM, create_pod, pod_spec, shell, start_database};

const FILL: &str = "cd /data; mkdir sub; echo one > sub/file; chown -R 7:8 sub; chmod 640 sub/file; ln -s sub link; chown 0:9 .";
const DIGEST: &str = "cd /data; stat -c '%N %a %u:%g' . * sub/*; cat sub/file";
const QUOTA: &str = "{apiVersion: v1, kind: ResourceQuota, metadata: {name: none}, spec: {hard: {limits.memory: '0', requests.cpu: '0'}}}";

/// Starts a cluster with a BackupRepository.
fn start(nodes: u32) -> Fixture {
    let fixture = Fixture::start(nodes);
    let directory = fixture.cluster.directory().join("backups");
    fs::create_dir(&directory).expect("a directory");
    let password = fixture.cluster.write_file("password", "secret");
    ctl(
        &fixture.cluster,
        &format!(
            "volume repository main {} --password-file {}",
            directory.display(),
            password.display()
        ),
    );
    fixture
}

#[track_caller]
fn ctl(cluster: &Cluster, line: &str) -> String {
    cluster.ctl_ok(&Vec::from_iter(line.split(' ')))
}

#[track_caller]
fn assert_fails(cluster: &Cluster, line: &str, cause: &str) {
    let output = cluster.ctl(&Vec::from_iter(line.split(' ')));
    assert!(
        output.code == 1 && output.stderr.contains(cause),
        "{line}: {output:?}"
    );
}

/// Creates an operation on the claim `data`.
fn submit(cluster: &Cluster, kind: &str, name: &str, fields: &str) {
    cluster.apply(&format!("{{apiVersion: storage.bulkhead.io/v1, kind: {kind}, metadata: {{name: {name}}}, spec: {{claimName: data, {fields}}}}}"));
}

fn set_pre_hook(fixture: &Fixture, script: &str) {
    let annotations = json!({"bulkhead.io/backup-pre-hook": json!(["sh", "-c", script]).to_string()});
    let patch = json!({"metadata": {"annotations": annotations}});
    fixture
        .api
        .patch("/api/v1/namespaces/default/pods/db-0", PatchType::Merge, &patch)
        .ok();
}

/// Runs a script in a new pod that mounts a claim, and deletes the pod.
fn in_claim(cluster: &Cluster, claim: &str, script: &str) -> String {
    create_pod(
        cluster,
        "user",
        &pod_spec(json!({"persistentVolumeClaim": {"claimName": claim}})),
    );
    cluster.wait_ready("user");
    let output = shell(cluster, "user", script);
    ctl(cluster, "delete pod/user");
    output
}

/// Waits until the cluster has only this number of claims and volumes, and no pod, attachment or mount.
fn wait_until_clean(fixture: &Fixture, claims: usize) {
    wait_until("the deletion of temporary objects", || {
        ["pods", "pvc", "pv"].map(|kind| {
            ctl(&fixture.cluster, &format!("get {kind} -o name"))
                .lines()
                .count()
        }) == [0, claims, claims]
    });
    fixture.wait_until_released();
}

#[test]
fn used_claim_is_backed_up_with_hooks_and_replaced_only_by_a_complete_restore() {
    if !can_run(
        "used_claim_is_backed_up_with_hooks_and_replaced_only_by_a_complete_restore",
        &["ip", "nft"],
    ) {
        return;
    }
    let fixture = start(2);
    let cluster = &fixture.cluster;
    start_database(cluster);
    set_pre_hook(&fixture, "echo hook >> /data/rows");
    let summary = ctl(cluster, "volume backup data");
    assert!(summary.contains("Frozen+Hooks"), "{summary}");
    shell(cluster, "db-0", "echo later > /data/rows");
    let uid = string_at(&cluster.get("pod/db-0"), "/metadata/uid");
    assert_fails(cluster, "volume restore data", "the volume has data");
    assert_fails(
        cluster,
        "volume restore data --overwrite --path /missing",
        "has no directory",
    );
    assert_fails(cluster, "volume move data", "ctl volume restore --from");
    let import = format!(
        "volume import data {}",
        cluster.directory().join("backups").display()
    );
    assert_fails(cluster, &import, "has a CSI volume");
    assert_eq!(cluster.get("pod/db-0")["metadata"]["uid"], uid);
    assert_eq!(shell(cluster, "db-0", "cat /data/rows"), "later");

    ctl(cluster, "volume restore data --overwrite");
    cluster.wait_for_object("pod/db-0", "a replacement", |pod| {
        is_ready(pod) && pod["metadata"]["uid"] != uid
    });
    assert_eq!(shell(cluster, "db-0", "cat /data/rows"), "row\nhook");
    cluster.apply(CLAIM);

    // The driver records a violation if the job still has the volume open at the unmount.
    set_pre_hook(&fixture, "touch /data/paused; sleep 3600");
    submit(cluster, "VolumeBackup", "interrupted", "");
    wait_until("the hook", || {
        shell(cluster, "db-0", "ls /data").contains("paused")
    });
    ctl(cluster, "delete statefulset/db");
    cluster.wait_for_object("volumebackup/interrupted", "a result", |it| {
        !it["status"]["completionTime"].is_null()
    });
    wait_until_clean(&fixture, 1);
}

#[test]
fn unused_claim_migrates_from_a_local_volume_and_back_with_its_owners() {
    if !can_run(
        "unused_claim_migrates_from_a_local_volume_and_back_with_its_owners",
        &["ip", "nft"],
    ) {
        return;
    }
    let fixture = start(1);
    let cluster = &fixture.cluster;
    let local = CLAIM.replace("storageClassName: disk, ", "");
    cluster.apply(&local);
    let digest = in_claim(cluster, "data", &format!("{FILL}; {DIGEST}"));
    assert!(digest.contains("640 7:8"), "{digest}");
    for manifest in [CLAIM, &local] {
        cluster.apply(QUOTA);
        ctl(cluster, "volume backup data");
        ctl(cluster, "delete pvc/data");
        cluster.apply(manifest);
        ctl(cluster, "volume restore data");
        assert_eq!(
            cluster.get("pvc/data").to_string().contains(DRIVER),
            manifest == CLAIM
        );
        ctl(cluster, "delete resourcequota/none");
        assert_eq!(in_claim(cluster, "data", DIGEST), digest);
    }
    wait_until_clean(&fixture, 1);
}

#[test]
fn cluster_backup_includes_the_files_of_a_csi_volume() {
    if !can_run(
        "cluster_backup_includes_the_files_of_a_csi_volume",
        &["ip", "nft"],
    ) {
        return;
    }
    let fixture = start(1);
    let cluster = &fixture.cluster;
    start_database(cluster);
    let [file, key] =
        ["cluster.backup", "backup.key"].map(|name| cluster.directory().join(name).display().to_string());
    let verify = format!("cluster verify {file} --key-file {key} --volumes");
    ctl(cluster, &format!("cluster backup {file} --new-key-file {key}"));
    assert_fails(cluster, &verify, "no snapshot of the claim default/data");
    ctl(
        cluster,
        &format!("cluster backup {file} --force --key-file {key} --volumes"),
    );
    let report = ctl(cluster, &verify);
    assert!(report.contains("read back: 1"), "{report}");
}

#[test]
fn hanging_driver_and_lost_node_leak_nothing() {
    if !can_run("hanging_driver_and_lost_node_leak_nothing", &["ip", "nft"]) {
        return;
    }
    let fixture = start(2);
    let cluster = &fixture.cluster;
    let patch = json!({"metadata": {"annotations": {"bulkhead.io/detach-revokes-access": "true"}}});
    fixture
        .api
        .patch(
            &format!("/apis/storage.k8s.io/v1/csidrivers/{DRIVER}"),
            PatchType::Merge,
            &patch,
        )
        .ok();
    cluster.apply(CLAIM);
    in_claim(cluster, "data", "echo row > /data/rows");
    let node_of = |operation| string_at(&cluster.get(operation), "/status/node");

    fixture.disturb("NodePublishVolume", Fault::Hang, || {
        submit(cluster, "VolumeBackup", "b", "")
    });
    cluster.kill_node(&node_of("volumebackup/b"));
    fixture.backend().unmount_all();
    fixture.backend().faults.clear();
    cluster.wait_for_field("volumebackup/b", "/status/phase", "Succeeded");
    cluster.bring_up();
    in_claim(cluster, "data", "rm /data/rows");

    fixture.disturb("NodePublishVolume", Fault::Fail, || {
        submit(cluster, "VolumeRestore", "cancelled", "mode: Overwrite")
    });
    cluster.wait_for_diagnosis("volumerestore/cancelled", &["injected failure"]);
    ctl(cluster, "delete volumerestore/cancelled");
    wait_until_clean(&fixture, 1);

    fixture.disturb("NodeStageVolume", Fault::Hang, || {
        submit(cluster, "VolumeRestore", "r", "")
    });
    let node = fixture.backend().attached.values().next().cloned();
    cluster.kill(&node.unwrap());
    fixture.backend().faults.clear();
    cluster.bring_up();
    // The pod is created during the restore, and must wait for its end.
    assert_eq!(in_claim(cluster, "data", "cat /data/rows"), "row");
    wait_until_clean(&fixture, 1);
}

#[test]
fn lost_mount_is_not_backed_up_as_an_empty_volume() {
    if !can_run("lost_mount_is_not_backed_up_as_an_empty_volume", &["ip", "nft"]) {
        return;
    }
    let fixture = start(1);
    let cluster = &fixture.cluster;
    start_database(cluster);
    fixture.backend().unmount_all();
    fixture.disturb("NodePublishVolume", Fault::Fail, || {
        submit(cluster, "VolumeBackup", "b", "")
    });
    cluster.wait_for_diagnosis("volumebackup/b", &["is not mounted"]);
    fixture.backend().faults.clear();
    let backup = cluster.wait_for_field("volumebackup/b", "/status/phase", "Succeeded");
    assert_eq!(backup["status"]["bytesTotal"], "row\n".len());
}

#[test]
fn describe_and_console_show_the_volume() {
    if !browser::can_run("describe_and_console_show_the_volume") {
        return;
    }
    let fixture = start(1);
    let cluster = &fixture.cluster;
    start_database(cluster);
    cluster.apply(&CLAIM.replace("data}", "raw}").replace("Filesystem", "Block"));
    cluster.wait_for_output(
        &["describe", "pvc/data"],
        &["Driver:", "attached to node-1", "db-0", "256"],
    );
    let output = run(&mut browser::command(cluster, "csi-volumes.js"));
    assert_eq!(output.code, 0, "{}{}", output.stdout, output.stderr);
}
