//! Backs claims up to SeaweedFS and to a directory, and restores them with `ctl` and with restic. The commands are those of
//! docs/guides/volume-backups.md.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use tests::cluster::{run, string_at};
use tests::s3::{ACCESS_KEY_ID, BUCKET_URL, S3Server, SECRET_ACCESS_KEY};
use tests::{Cluster, Output, can_run, machine, wait_for};

const PAGE: &str = include_str!("../../../docs/guides/volume-backups.md");
const EXAMPLE_BUCKET: &str = "https://s3.example.com/backups";
const TIMEOUT: Duration = Duration::from_secs(120);

const STATEFUL_SET: &str = "
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 0
      containers: [{name: main, image: 'hello:1', command: [sleep, '3600'], volumeMounts: [{name: data, mountPath: /data}]}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
";
/// A claim without a pod.
const COPY: &str = "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: copy}, \
                    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}";
const READER: &str = "
apiVersion: v1
kind: Pod
metadata: {name: reader}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{name: main, image: 'hello:1', command: [sleep, '3600'], volumeMounts: [{name: data, mountPath: /data}]}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: copy}}]
";
const FILL: &str = "head -c 4000000 /dev/urandom > big; echo one > small; chown 7:8 small; chmod 640 small; \
                    ln small link; ln -s /etc/passwd outside; mkdir empty";
/// Prints the names, metadata and contents of all files.
const DIGEST: &str =
    "for f in *; do stat -c '%N %F %a %u:%g' $f; done; stat -c %h small; sha256sum big small";

/// Runs a command line of a manual page in the cluster's directory, against the test's S3 server.
#[track_caller]
pub(crate) fn run_documented(cluster: &Cluster, page: &str, start: &str) -> Output {
    let code_blocks = page.split("```").skip(1).step_by(2);
    let mut lines = code_blocks.flat_map(str::lines);
    let line = lines.find(|line| line.starts_with(start));
    let line = line.unwrap_or_else(|| panic!("the page has no command `{start}`"));
    let path = format!(
        "{}:{}",
        machine::binaries().display(),
        std::env::var("PATH").expect("PATH")
    );
    let output = run(Command::new("timeout")
        .args(["300", "sh", "-c", &line.replace(EXAMPLE_BUCKET, BUCKET_URL)])
        .current_dir(cluster.directory())
        .env("BULKHEAD_CONFIG", cluster.directory().join("config.yaml"))
        .env("HOME", cluster.directory())
        .env("PATH", path)
        .env("AWS_ACCESS_KEY_ID", ACCESS_KEY_ID)
        .env("AWS_SECRET_ACCESS_KEY", SECRET_ACCESS_KEY));
    assert_eq!(output.code, 0, "{line}\n{}{}", output.stdout, output.stderr);
    output
}

/// Creates the BackupRepository `main` in kube-system.
pub(crate) fn create_repository(cluster: &Cluster) {
    run_documented(cluster, PAGE, "openssl rand");
    run_documented(cluster, PAGE, "ctl volume repository");
}

/// Runs a script in a pod's volume, once that pod runs.
fn in_volume(cluster: &Cluster, pod: &str, script: &str) -> String {
    wait_for("the pod to run", TIMEOUT, || {
        (cluster.ctl(&["exec", pod, "--", "true"]).code == 0).then_some(())
    });
    cluster.ctl_ok(&["exec", pod, "--", "sh", "-ec", &format!("cd /data; {script}")])
}

/// Starts the pod db-0, fills its volume and returns the digest.
fn start_with_data(cluster: &Cluster) -> String {
    cluster.apply(STATEFUL_SET);
    in_volume(cluster, "db-0", &format!("{FILL}; {DIGEST}"))
}

/// Returns the status of the operation whose name starts a line of `ctl`.
fn status_of(cluster: &Cluster, printed: &str) -> Value {
    let name = printed.split([':', ' ']).next().expect("a name");
    cluster.get(name)["status"].take()
}

#[track_caller]
fn assert_fails(cluster: &Cluster, line: &str, cause: &str) {
    let output = cluster.ctl(&Vec::from_iter(line.split(' ')));
    assert!(
        output.code == 1 && output.stderr.contains(cause),
        "{line}: {output:?}"
    );
}

fn set_secret(cluster: &Cluster, target: [&str; 2], entry: &str, value: &str) {
    let patch = format!(r#"{{"stringData": {{"{entry}": "{value}"}}}}"#);
    cluster.ctl_ok(&["patch", target[0], "-n", target[1], "-p", &patch]);
}

#[test]
fn s3_backups_are_incremental_and_restore_with_ctl_and_restic() {
    if !S3Server::can_run("s3_backups_are_incremental_and_restore_with_ctl_and_restic") {
        return;
    }
    let bucket = tempfile::tempdir().expect("a directory");
    let cluster = Cluster::up(1, 1);
    let _server = S3Server::start(bucket.path());
    start_with_data(&cluster);
    assert_fails(&cluster, "volume backup data-db-0", "ctl volume repository");
    create_repository(&cluster);
    let documented = |start| run_documented(&cluster, PAGE, start).stdout;

    let first = status_of(&cluster, &documented("ctl volume backup"));
    let changed = in_volume(&cluster, "db-0", &format!("echo two > small; {DIGEST}"));
    let second = status_of(&cluster, &documented("ctl volume backup"));
    let added = [&first, &second].map(|status| status["bytesAdded"].as_i64().expect("a size"));
    assert!(added[0] > 4_000_000 && added[1] < 100_000, "{added:?}");
    assert!(first["verificationMilliseconds"].is_number(), "{first}");
    assert_eq!(second["consistency"], "Frozen");
    let listed = documented("ctl volume list");
    let ids = [&first, &second].map(|status| string_at(status, "/snapshot"));
    assert!(ids.iter().all(|id| listed.contains(&id[..8])), "{listed}");
    assert!(documented("ctl volume verify").contains("is intact"));

    let damaged = in_volume(
        &cluster,
        "db-0",
        &format!("echo lost > big; echo new > extra; {DIGEST}"),
    );
    assert_fails(&cluster, "volume restore data-db-0", "--overwrite");
    assert_eq!(in_volume(&cluster, "db-0", DIGEST), damaged);
    documented("ctl volume restore data-db-0 --overwrite");
    assert_eq!(in_volume(&cluster, "db-0", DIGEST), changed);

    cluster.apply(COPY);
    documented("ctl volume restore copy");
    cluster.apply(READER);
    assert_eq!(in_volume(&cluster, "reader", DIGEST), changed);
    assert!(documented("ctl get volumebackups").contains("Succeeded"));

    documented("restic");
    let sums = run(Command::new("sha256sum")
        .args(["big", "small"])
        .current_dir(cluster.directory().join("restored/data")));
    assert!(sums.code == 0 && changed.ends_with(&sums.stdout), "{sums:?}");

    set_secret(
        &cluster,
        ["secret/backup-main", "kube-system"],
        "AWS_SECRET_ACCESS_KEY",
        "wrong",
    );
    assert_fails(&cluster, "volume backup data-db-0", "status 403");
    assert_fails(&cluster, "volume list -A", "status 403");
    let manifest = PAGE.split("```").find_map(|block| block.strip_prefix("yaml"));
    let manifest = manifest.expect("a manifest").replace(EXAMPLE_BUCKET, BUCKET_URL);
    cluster.apply(&manifest);
    assert_fails(&cluster, "volume list", "--repository");
}

#[test]
fn directory_backups_expire_and_a_bad_repository_changes_no_volume() {
    if !can_run(
        "directory_backups_expire_and_a_bad_repository_changes_no_volume",
        &["ip", "nft"],
    ) {
        return;
    }
    let directory = tempfile::tempdir().expect("a directory");
    let cluster = Cluster::up(1, 1);
    let digest = start_with_data(&cluster);
    cluster.write_file("password", "right\n");
    let location = directory.path().display().to_string();
    let settings = ["--password-file", "password", "--keep-last", "1"];
    cluster.ctl_ok(&[&["volume", "repository", "local", &location][..], &settings].concat());
    assert_fails(&cluster, "volume restore data-db-0 --overwrite", "no snapshot");
    cluster.ctl_ok(&["volume", "backup", "pvc/data-db-0"]);
    let second = cluster.ctl_ok(&["volume", "backup", "data-db-0", "--consistency", "Live"]);
    assert!(second.contains("expired snapshots: 1"), "{second}");
    if machine::chaos_rounds().is_some() {
        // The shortest schedule takes up to a minute.
        cluster.ctl_ok(&[
            "patch",
            "backuprepository/local",
            "-p",
            r#"{"spec": {"schedule": "* * * * *"}}"#,
        ]);
        wait_for("a scheduled snapshot", TIMEOUT, || {
            cluster
                .ctl_ok(&["volume", "list"])
                .contains("scheduled")
                .then_some(())
        });
        cluster.ctl_ok(&[
            "patch",
            "backuprepository/local",
            "-p",
            r#"{"spec": {"schedule": null}}"#,
        ]);
    }

    recover_deleted_claim(&cluster, &digest);

    let secret = ["secret/backup-local", "default"];
    set_secret(&cluster, secret, "RESTIC_PASSWORD", "wrong");
    assert_fails(&cluster, "volume restore data-db-0 --overwrite", "password");
    set_secret(&cluster, secret, "RESTIC_PASSWORD", "right");
    damage_largest_pack(&directory.path().join("default/data-db-0/data"));
    assert_fails(&cluster, "volume verify data-db-0", "damaged");
    cluster.wait_for_output(&["get", "backuprepositories", "-o", "wide"], &["True", "damaged"]);
    assert_fails(&cluster, "volume restore data-db-0 --overwrite", "damaged");
    assert_eq!(in_volume(&cluster, "db-0", DIGEST), digest);
    wait_for_one_volume(&cluster);
    // The first attempt repairs the repository, and the second uploads the lost data.
    cluster.ctl_ok(&["volume", "backup", "data-db-0"]);
    cluster.ctl_ok(&["volume", "verify", "data-db-0"]);
}

/// Loses the claim of db-0, backs up its successor, and restores the lost data.
fn recover_deleted_claim(cluster: &Cluster, digest: &str) {
    let back_up = || cluster.ctl_ok(&["volume", "backup", "data-db-0"]);
    let good = status_of(cluster, &back_up());
    let good = &string_at(&good, "/snapshot")[..8];
    cluster.ctl_ok(&["delete", "statefulset/db", "pvc/data-db-0"]);
    wait_for("the claim to be deleted", TIMEOUT, || {
        (cluster.ctl(&["get", "pvc/data-db-0"]).code != 0).then_some(())
    });
    assert_fails(cluster, "volume restore data-db-0", "does not exist");
    cluster.apply(STATEFUL_SET);
    wait_for("the pod to wait for its data", TIMEOUT, || {
        cluster
            .ctl(&["why", "pod/db-0"])
            .stdout
            .contains("delete its failed VolumeRestores")
            .then_some(())
    });
    for failed in cluster.ctl_ok(&["get", "volumerestores", "-o", "name"]).lines() {
        cluster.ctl_ok(&["delete", failed]);
    }

    in_volume(cluster, "db-0", "echo fresh > small");
    let successor = back_up();
    assert!(successor.contains("expired snapshots: 0"), "{successor}");
    assert_fails(cluster, "volume restore data-db-0 --overwrite", "was recreated");
    cluster.ctl_ok(&[
        "volume",
        "restore",
        "data-db-0",
        "--overwrite",
        "--snapshot",
        good,
    ]);
    assert_eq!(in_volume(cluster, "db-0", DIGEST), digest);
    let continued = back_up();
    assert!(continued.contains("expired snapshots: 1"), "{continued}");
}

fn damage_largest_pack(data: &Path) {
    let entries = |directory: &Path| {
        fs::read_dir(directory)
            .expect("a directory")
            .flatten()
            .map(|it| it.path())
    };
    let packs = entries(data).flat_map(|directory| Vec::from_iter(entries(&directory)));
    let pack = packs.max_by_key(|pack| fs::metadata(pack).expect("a pack").len());
    let pack = pack.expect("a pack");
    let mut content = fs::read(&pack).expect("the pack");
    content[1000] ^= 1;
    fs::write(&pack, content).expect("the pack");
}

/// Waits until all staged and replaced volumes are deleted.
fn wait_for_one_volume(cluster: &Cluster) {
    wait_for("abandoned volumes to be deleted", TIMEOUT, || {
        (cluster.ctl(&["get", "pv", "-o", "name"]).stdout.lines().count() == 1).then_some(())
    });
}

/// Starts an operation, kills a process while it runs, and waits for its success.
fn complete_despite_kill(cluster: &Cluster, line: &str, victim: &str, delay: Duration) {
    let created = cluster.ctl_ok(&Vec::from_iter(line.split(' ').chain(["--wait=false"])));
    let wait_until = |phases: &[&str]| {
        wait_for(line, 2 * TIMEOUT, || {
            let status = status_of(cluster, &created);
            assert_ne!(
                status["phase"], "Failed",
                "{line}, with {victim} killed: {status}"
            );
            phases
                .iter()
                .any(|phase| status["phase"] == *phase)
                .then_some(status)
        })
    };
    wait_until(&["Running", "Succeeded"]);
    std::thread::sleep(delay); // selects the moment of the fault
    cluster.kill(victim);
    cluster.bring_up();
    println!(
        "{line}, with {victim} killed after {delay:?}: {}",
        wait_until(&["Succeeded"])
    );
}

#[test]
fn backup_and_restore_survive_a_killed_agent_and_leader() {
    if !can_run(
        "backup_and_restore_survive_a_killed_agent_and_leader",
        &["ip", "nft"],
    ) {
        return;
    }
    let directory = tempfile::tempdir().expect("a directory");
    let rounds = machine::chaos_rounds();
    let cluster = Cluster::up(if rounds.is_some() { 3 } else { 1 }, 1);
    start_with_data(&cluster);
    cluster.write_file("password", "right");
    let location = directory.path().display().to_string();
    cluster.ctl_ok(&[
        "volume",
        "repository",
        "local",
        &location,
        "--password-file",
        "password",
    ]);
    // A regular run kills the agent during the backup, and the leader during the restore. The chaos lane also swaps them.
    for round in 0..rounds.unwrap_or(1) {
        let victim = |turn: usize| match (round + turn) % 2 {
            0 => "node-1".to_owned(),
            _ => cluster.leader(),
        };
        let delay = Duration::from_millis(150) * u32::try_from(round).expect("a small number");
        let digest = in_volume(
            &cluster,
            "db-0",
            &format!("head -c 30000000 /dev/urandom > big; {DIGEST}"),
        );
        complete_despite_kill(&cluster, "volume backup data-db-0", &victim(0), delay);
        in_volume(&cluster, "db-0", "rm big; echo new > extra");
        complete_despite_kill(
            &cluster,
            "volume restore data-db-0 --overwrite",
            &victim(1),
            delay,
        );
        assert_eq!(in_volume(&cluster, "db-0", DIGEST), digest);
    }
    let listed = cluster.ctl_ok(&["volume", "list", "data-db-0"]);
    assert_eq!(listed.lines().count(), 1 + rounds.unwrap_or(1), "{listed}");
    wait_for_one_volume(&cluster);
}

#[test]
fn unbound_claims_wait_for_their_optional_restores() {
    if !can_run("unbound_claims_wait_for_their_optional_restores", &["ip", "nft"]) {
        return;
    }
    let directory = tempfile::tempdir().expect("a directory");
    let location = directory.path().display().to_string();
    let (file, key) = (format!("{location}/cluster.backup"), format!("{location}/key"));
    let old = Cluster::up(1, 1);
    old.write_file("password", "right");
    old.ctl_ok(&[
        "volume",
        "repository",
        "local",
        &location,
        "--password-file",
        "password",
    ]);
    // No node has the label yet, so the backup has pending pods and unbound claims.
    for manifest in [STATEFUL_SET, COPY, READER] {
        old.apply(
            &manifest
                .replace("terminationGracePeriodSeconds: 0", "nodeSelector: {disk: fast}")
                .replace(
                    "[sleep, '3600']",
                    "[sh, -c, 'trap exit TERM; echo started >> /data/starts; sleep 3600 & wait']",
                ),
        );
    }
    wait_for("the pod db-0", TIMEOUT, || {
        (old.ctl(&["get", "pod/db-0"]).code == 0).then_some(())
    });
    old.ctl_ok(&["cluster", "backup", &file, "--new-key-file", &key]);
    let label = [
        "patch",
        "node/node-1",
        "-p",
        r#"{"metadata": {"labels": {"disk": "fast"}}}"#,
    ];
    old.ctl_ok(&label);
    in_volume(&old, "db-0", "echo saved > small");
    old.ctl_ok(&["volume", "backup", "data-db-0"]);
    drop(old);

    let new = Cluster::up(1, 1);
    new.ctl_ok(&label);
    let printed = new.ctl_ok(&[
        "cluster",
        "restore",
        &file,
        "--key-file",
        &key,
        "--volumes=latest",
    ]);
    assert!(printed.contains("pvc/copy has no snapshot"), "{printed}");
    assert_eq!(in_volume(&new, "db-0", "cat small"), "saved\n");
    in_volume(&new, "reader", "test ! -e small");
}

#[test]
fn mistakes_and_damage_do_not_discard_newer_data() {
    if !can_run("mistakes_and_damage_do_not_discard_newer_data", &["ip", "nft"]) {
        return;
    }
    let directory = tempfile::tempdir().expect("a directory");
    let cluster = Cluster::up(1, 1);
    let succeed = |line: &str| cluster.ctl_ok(&Vec::from_iter(line.split(' ')));
    cluster.apply(STATEFUL_SET);
    in_volume(&cluster, "db-0", "echo one > small");
    cluster.write_file("password", "right");
    let location = directory.path().display();
    succeed(&format!(
        "volume repository local {location} --password-file password --keep-last 1"
    ));
    succeed("cluster backup good --new-key-file key --volumes");
    assert_fails(
        &cluster,
        "cluster backup missing/bad --key-file key --volumes",
        "failed to write",
    );
    // A run whose file is lost after the backup of its volumes.
    succeed("volume backup data-db-0 --tag cluster");
    succeed("cluster verify good --key-file key --volumes");

    in_volume(&cluster, "db-0", "rm small; mkdir -p sub/path");
    succeed("volume restore data-db-0");
    assert_eq!(in_volume(&cluster, "db-0", "cat small"), "one\n");

    let newest = string_at(
        &status_of(&cluster, &succeed("volume backup data-db-0")),
        "/snapshot",
    );
    fs::write(format!("{location}/default/data-db-0/snapshots/{newest}"), "junk").expect("the snapshot");
    assert_fails(&cluster, "volume verify data-db-0", "a restore would fail");
    succeed("cluster verify good --key-file key --volumes");
    assert_fails(
        &cluster,
        "volume restore data-db-0 --overwrite",
        "pass --snapshot",
    );

    cluster.apply(COPY);
    succeed("delete pvc/copy");
    wait_for("the claim to be deleted", TIMEOUT, || {
        (cluster.ctl(&["get", "pvc/copy"]).code != 0).then_some(())
    });
    let undone = cluster.ctl(&["undo", "pvc/copy"]);
    assert!(
        undone.stderr.contains("does not restore the claim's data"),
        "{undone:?}"
    );
}

#[test]
fn rejected_claim_does_not_block_the_other_volumes() {
    const POLICY: &str = "
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: deny}
spec:
  matchConstraints:
    resourceRules: [{apiGroups: ['*'], apiVersions: ['*'], operations: [CREATE], resources: [volumebackups, volumerestores]}]
  validations: [{expression: \"object.spec.claimName != 'copy'\"}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: deny}
spec: {policyName: deny, validationActions: [Deny]}
";
    if !can_run("rejected_claim_does_not_block_the_other_volumes", &["ip", "nft"]) {
        return;
    }
    let directory = tempfile::tempdir().expect("a directory");
    let cluster = Cluster::up(1, 1);
    let succeed = |line: &str| cluster.ctl_ok(&Vec::from_iter(line.split(' ')));
    cluster.apply("{apiVersion: v1, kind: Namespace, metadata: {name: blocked}}");
    for manifest in [COPY, READER] {
        cluster.apply(&manifest.replace(
            "metadata: {",
            "metadata: {namespace: blocked, finalizers: [example.com/hold], ",
        ));
    }
    start_with_data(&cluster);
    cluster.wait_for_output(&["get", "pods", "-n", "blocked"], &["Running"]);
    cluster.write_file("password", "right");
    let location = directory.path().display();
    succeed(&format!(
        "volume repository local {location} --password-file password -n kube-system"
    ));
    succeed("cluster backup both --new-key-file key --volumes");
    let check = |command: &str, code: i32, note: &str| {
        let line = format!("cluster {command} --key-file key --volumes");
        let output = cluster.ctl(&Vec::from_iter(line.split(' ')));
        assert!(
            output.code == code && output.stderr.contains(note) && output.stdout.contains("/data-db-0"),
            "{line}: {output:?}"
        );
    };

    cluster.apply(POLICY);
    for command in ["backup denied", "verify both"] {
        check(command, 1, "pvc/copy in blocked: ");
    }
    succeed("delete namespace/blocked --wait=false");
    for command in ["backup terminating", "verify both", "verify terminating"] {
        check(command, 0, "pvc/copy in blocked is skipped");
    }
}
