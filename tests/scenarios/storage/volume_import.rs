//! `ctl volume import` gives a claim all files of its source, or leaves the claim as it was.

use std::fs;
use std::io::Write;
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tests::cluster::{run, string_at};
use tests::{Cluster, Output, can_run, machine, wait_for};

const TIMEOUT: Duration = Duration::from_secs(60);

const CLAIMS: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data-db-0}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: hard}
provisioner: bulkhead.io/local
volumeBindingMode: WaitForFirstConsumer
parameters: {backing: image}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: small}
spec: {storageClassName: hard, accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}}
";

/// Creates the directory `postgres` and its archive.
const SOURCE: &str = "
mkdir -p postgres/base && echo first >postgres/base/rows && ln postgres/base/rows postgres/link && ln -s /etc postgres/out
truncate -s 1G postgres/sparse && chown -R 999:998 postgres && chmod 700 postgres
tar czf postgres.tar.gz --sparse -C postgres .
";

/// Runs a script in the cluster's directory.
fn shell(cluster: &Cluster, script: &str) -> Output {
    let path = std::env::var("PATH").expect("PATH is set");
    run(Command::new("bash")
        .args(["-ec", script])
        .env("PATH", format!("{}:{path}", machine::binaries().display()))
        .env("BULKHEAD_CONFIG", cluster.directory().join("config.yaml"))
        .current_dir(cluster.directory()))
}

#[track_caller]
fn succeeds(cluster: &Cluster, script: &str) -> String {
    let output = shell(cluster, script);
    assert_eq!(output.code, 0, "{script}: {}", output.stderr);
    output.stdout + &output.stderr
}

#[track_caller]
fn fails(cluster: &Cluster, script: &str, message: &str) {
    let output = shell(cluster, script);
    assert!(
        output.code == 1 && output.stderr.contains(message),
        "{script}: {output:?}"
    );
}

fn create_pod(cluster: &Cluster, claim: &str) {
    cluster.apply(&format!(
        "
apiVersion: v1
kind: Pod
metadata: {{name: reader}}
spec:
  terminationGracePeriodSeconds: 0
  containers:
    - {{name: main, image: 'hello:1', command: [sleep, '600'], volumeMounts: [{{name: data, mountPath: /data}}]}}
  volumes: [{{name: data, persistentVolumeClaim: {{claimName: {claim}}}}}]
"
    ));
}

/// Returns the node of the pod `reader`, and the output of a script in it.
fn read(cluster: &Cluster, script: &str) -> (String, String) {
    let node = string_at(&cluster.wait_ready("reader"), "/spec/nodeName");
    (
        node,
        cluster.ctl_ok(&["exec", "reader", "--", "sh", "-ec", script]),
    )
}

fn volume_directories(cluster: &Cluster) -> Vec<String> {
    let list = |node| fs::read_dir(format!("/var/lib/bulkhead/{}/{node}/data/volumes", cluster.name));
    let entries = ["node-1", "node-2"].into_iter().flat_map(list).flatten();
    let names = entries.map(|entry| {
        entry
            .expect("an entry")
            .file_name()
            .to_string_lossy()
            .into_owned()
    });
    names
        .filter(|name| !matches!(&**name, ".disk" | ".trial"))
        .collect()
}

#[test]
fn import_is_complete_or_has_no_effect() {
    if !can_run(
        "import_is_complete_or_has_no_effect",
        &["ip", "nft", "tar", "gzip"],
    ) {
        return;
    }
    let cluster = Cluster::up(1, 2);
    cluster.apply(CLAIMS);
    succeeds(&cluster, SOURCE);
    unbound_claim_gets_a_directory(&cluster);
    failed_imports_keep_the_data(&cluster);
    overwrite_replaces_the_volume(&cluster);
    if can_run("import_into_an_image", &["mkfs.ext4"]) && fs::exists("/dev/loop-control").expect("/dev") {
        image_limits_the_import(&cluster);
    }
}

fn unbound_claim_gets_a_directory(cluster: &Cluster) {
    fails(
        cluster,
        "ctl volume import absent postgres",
        "pvc/absent not found",
    );
    fails(cluster, "ctl volume import data-db-0 postgres", "pass --node");
    let imported = succeeds(cluster, "ctl volume import data-db-0 postgres --node node-2");
    assert!(
        imported.contains("pvc/data-db-0 imported on node/node-2: 6 entries"),
        "{imported}"
    );
    create_pod(cluster, "data-db-0");
    let script =
        "cd /data; cat link; stat -c '%u:%g %a' .; stat -c %h link; stat -c '%s %b' sparse; readlink out";
    let expected = "first\n999:998 700\n2\n1073741824 0\n/etc\n";
    assert_eq!(read(cluster, script), ("node-2".to_owned(), expected.to_owned()));
    fails(
        cluster,
        "ctl volume import data-db-0 postgres --overwrite",
        "in use by pod/reader",
    );
    cluster.ctl_ok(&["delete", "pod/reader"]);
}

fn failed_imports_keep_the_data(cluster: &Cluster) {
    fails(
        cluster,
        "ctl volume import data-db-0 postgres.tar.gz",
        "pass --overwrite",
    );
    let import = "ctl volume import data-db-0 - --overwrite";
    fails(
        cluster,
        &format!("head -c -10 postgres.tar.gz | {import}"),
        "truncated",
    );
    let escape = "tar cP -C postgres out --transform s,base,out, base/rows";
    fails(
        cluster,
        &format!("{escape} | {import}"),
        "through a symbolic link",
    );

    // The client is killed after it has sent a complete archive, but before the end of its input.
    let mut client = cluster.command(&["volume", "import", "data-db-0", "-", "--overwrite"]);
    let mut client = client.stdin(Stdio::piped()).spawn().expect("ctl");
    let mut input = client.stdin.take().expect("a pipe");
    let archive = succeeds(cluster, "tar c -C postgres link");
    input.write_all(archive.as_bytes()).expect("ctl reads its input");
    wait_for("the staged volume", TIMEOUT, || {
        cluster
            .list("pv", "")
            .iter()
            .any(|volume| string_at(volume, "/metadata/name").starts_with("staged-"))
            .then_some(())
    });
    create_pod(cluster, "data-db-0");
    wait_for("the pod to wait for the import", TIMEOUT, || {
        cluster
            .ctl(&["why", "pod/reader"])
            .stdout
            .contains("an import")
            .then_some(())
    });
    // timeout(1) runs ctl, and forwards the signal.
    kill(Pid::from_raw(client.id().cast_signed()), Signal::SIGTERM).expect("ctl is running");
    client.wait().expect("ctl exits");
    assert_eq!(read(cluster, "cat /data/base/rows").1, "first\n");
    cluster.ctl_ok(&["delete", "pod/reader"]);
}

fn overwrite_replaces_the_volume(cluster: &Cluster) {
    let script = "mkdir second && echo second >second/rows && mknod second/null c 1 3
        tar c -C second . | ctl volume import data-db-0 - --overwrite --node node-1";
    let imported = succeeds(cluster, script);
    assert!(
        imported.contains("warning: left out device nodes: 1"),
        "{imported}"
    );
    create_pod(cluster, "data-db-0");
    let expected = ("node-1".to_owned(), "rows\nsecond\n".to_owned());
    assert_eq!(read(cluster, "ls /data; cat /data/rows"), expected);
    cluster.ctl_ok(&["delete", "pod/reader"]);
    wait_for("the other volumes to be deleted", TIMEOUT, || {
        (volume_directories(cluster).len() == 1 && cluster.list("pv", "").len() == 1).then_some(())
    });
}

fn image_limits_the_import(cluster: &Cluster) {
    let too_large =
        "mkdir large && yes | head -c 20M >large/file && ctl volume import small large --node node-1";
    fails(cluster, too_large, "request more storage");
    succeeds(cluster, "ctl volume import small postgres.tar.gz --node node-1");
    create_pod(cluster, "small");
    assert_eq!(read(cluster, "cat /data/base/rows").1, "first\n");
}
