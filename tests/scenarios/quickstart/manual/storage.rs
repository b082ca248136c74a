//! Runs the `sh` blocks of the storage guides. The scenarios in `storage` and `databases` run their moves and S3 commands.

use std::fs;
use std::process::Command;

use tests::cluster::run;
use tests::{Cluster, can_run, machine};

use super::run_page;

#[test]
fn volume_guides_expand_retain_and_import() {
    if !can_run("volume_guides_expand_retain_and_import", &["ip", "nft", "tar"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    let output = run_page(&cluster, "docs/guides/volumes.md", &[]);
    assert!(output.contains("used by pod/db-0"), "{output}");
    let claim = cluster.get("pvc/data-db-0");
    assert_eq!(claim["spec"]["resources"]["requests"]["storage"], "2Gi");
    let volumes = cluster.ctl_ok(&["get", "pv"]);
    assert!(volumes.contains("Retain"), "{volumes}");

    let output = run_page(&cluster, "docs/guides/moving-volumes.md", &[]);
    assert!(
        output.contains("pvc/files imported on node/node-1: 2 entries, 6 B"),
        "{output}"
    );
}

#[test]
fn scheduled_backup_script_backs_up_objects_and_volumes() {
    if !can_run(
        "scheduled_backup_script_backs_up_objects_and_volumes",
        &["ip", "nft"],
    ) {
        return;
    }
    let repository = tempfile::tempdir().expect("a directory");
    let backups = tempfile::tempdir().expect("a directory");
    let cluster = Cluster::up(1, 1);
    run_page(&cluster, "docs/guides/volumes.md", &[]);
    cluster.write_file("password", "secret\n");
    let location = repository.path().display().to_string();
    cluster.ctl_ok(&[
        "volume",
        "repository",
        "main",
        &location,
        "--namespace=kube-system",
        "--password-file=password",
    ]);
    run_page(&cluster, "docs/guides/disaster-recovery.md", &[]);

    // Like the guide's service, the script runs without `HOME`.
    let output = run(Command::new("timeout")
        .args(["180", "sh", "-e", "cluster-backup"])
        .arg(backups.path())
        .env_clear()
        .env("PATH", format!("{}:/usr/bin:/bin", machine::binaries().display()))
        .current_dir(cluster.directory()));
    assert_eq!(output.code, 0, "{output:?}");

    let mut files = fs::read_dir(backups.path()).expect("the directory").flatten();
    let file = files.next().expect("a backup").path().display().to_string();
    let verified = cluster.ctl_ok(&["cluster", "verify", &file, "--key-file=backup.key", "--volumes"]);
    assert!(
        verified.contains("Snapshots that were read back: 1"),
        "{verified}"
    );
}
