//! The effects of a CSI volume on its pod: ownership, the user namespace, and the order of a machine shutdown.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};

use nix::mount::{MsFlags, mount};
use serde_json::json;
use tests::can_run;

use super::{CLAIM, DRIVER, Fixture, claim_spec, create_pod, pod_spec, shell, start_database};

#[test]
fn fs_group_makes_the_volume_writable_with_container_ids() {
    if !can_run(
        "fs_group_makes_the_volume_writable_with_container_ids",
        &["ip", "nft"],
    ) {
        return;
    }
    let fixture = Fixture::start(1);
    let mut spec = pod_spec(json!({"csi": {"driver": DRIVER, "fsType": "ext4"}}));
    spec["securityContext"] = json!({"runAsUser": 1000, "fsGroup": 2000});
    spec["containers"][0]["volumeMounts"][0]["subPath"] = "tables".into();
    create_pod(&fixture.cluster, "db", &spec);
    fixture.cluster.wait_ready("db");
    shell(&fixture.cluster, "db", "echo row > /data/rows");
    let target = fixture.backend().published.keys().next().cloned().unwrap();
    let file = fs::metadata(target.join("tables/rows")).unwrap();
    assert_eq!((file.uid(), file.gid()), (1000, 2000));
    fixture.cluster.ctl_ok(&["delete", "pod/db"]);
    fixture.wait_until_released();
}

#[test]
fn volume_without_idmapping_falls_back_unless_the_pod_forbids_it() {
    if !can_run(
        "volume_without_idmapping_falls_back_unless_the_pod_forbids_it",
        &["ip", "nft"],
    ) {
        return;
    }
    let fixture = Fixture::start(1);
    let (cluster, root) = (&fixture.cluster, fixture.backend().root.clone());
    fs::create_dir_all(&root).unwrap();
    mount(
        Some("ramfs"),
        &root,
        Some("ramfs"),
        MsFlags::empty(),
        None::<&str>,
    )
    .unwrap();
    cluster.apply(CLAIM);
    let mut spec = claim_spec();
    create_pod(cluster, "db", &spec);
    cluster.wait_ready("db");
    assert!(shell(cluster, "db", "touch /data/rows && cat /proc/self/uid_map").contains("4294967295"));
    spec["hostUsers"] = false.into();
    create_pod(cluster, "strict", &spec);
    cluster.wait_for_object("pod/strict", "the reason", |pod| {
        pod["status"].to_string().contains("cannot be idmapped")
    });
    for pod in ["pod/db", "pod/strict"] {
        cluster.ctl_ok(&["delete", pod]);
    }
    fixture.wait_until_released();
}

#[test]
fn machine_shutdown_unstages_the_volume_and_boot_mounts_it_again() {
    if !can_run(
        "machine_shutdown_unstages_the_volume_and_boot_mounts_it_again",
        &["ip", "nft"],
    ) {
        return;
    }
    let fixture = Fixture::start(1);
    let cluster = &fixture.cluster;
    start_database(cluster);
    // The agent queries systemctl to distinguish a machine shutdown from its own restart.
    let systemctl = cluster.write_file(
        "systemctl",
        "#!/bin/sh\n[ \"$1\" = is-system-running ] && echo stopping\n",
    );
    fs::set_permissions(&systemctl, fs::Permissions::from_mode(0o755)).unwrap();
    let path = format!(
        "{}:{}",
        cluster.directory().display(),
        std::env::var("PATH").unwrap()
    );
    cluster.kill("node-1");
    assert_eq!(cluster.bring_up_with(&[("PATH", &path)]).code, 0);
    let read = ["exec", "db-0", "--", "sh", "-c", "echo content=$(cat /data/rows)"];
    cluster.wait_for_output(&read, &["content=row"]);
    cluster.stop("node-1");
    assert!(fixture.backend().staged.is_empty());
    assert!(!cluster.get("node/node-1")["status"]["volumesInUse"][0].is_string());
    cluster.bring_up();
    cluster.wait_for_output(&read, &["content=row"]);
}
