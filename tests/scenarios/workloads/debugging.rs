//! `ctl cp` works with any image, and has only the permissions of the container.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};

use tests::{Cluster, ImageRoot, can_run};

#[test]
fn cp_needs_no_tar_and_has_only_the_containers_permissions() {
    if !can_run(
        "cp_needs_no_tar_and_has_only_the_containers_permissions",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up_with(1, 1, &[]);
    let here = cluster.directory().join("of-the-node");
    fs::create_dir(&here).expect("a directory");
    fs::write(here.join("file"), "the node's").expect("a file");
    let image = ImageRoot::new(&cluster, "bare");
    for program in ["tar", "test", "["] {
        fs::remove_file(image.path().join("bin").join(program)).expect("a link");
    }
    let private = image.path().join("etc/private");
    fs::write(&private, "root's").expect("a file");
    fs::set_permissions(private, fs::Permissions::from_mode(0o600)).expect("a mode");
    symlink(&here, image.path().join("out")).expect("a link");
    symlink("../../../../../../../tmp", image.path().join("etc/up")).expect("a link");
    image.import(&cluster, "bare:1");
    let manifest = |name: &str, spec: &str| {
        format!(
            "---\n{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{terminationGracePeriodSeconds: 0, {spec}, \
             volumes: [{{name: data, emptyDir: {{}}}}], containers: [{{name: main, image: 'bare:1', command: [sleep, '3600'], \
             volumeMounts: [{{name: data, mountPath: /fixed, readOnly: true}}]}}]}}}}\n"
        )
    };
    let user = manifest("user", "securityContext: {runAsUser: 1000, runAsGroup: 1001}");
    cluster.apply(&[user, manifest("root", "hostUsers: true")].concat());
    let [file, back] =
        [here.join("file"), cluster.directory().join("back")].map(|path| path.display().to_string());
    let refused = |from: &str, to: &str, part: &str| {
        let output = cluster.ctl(&["cp", from, to]);
        assert!(
            output.code == 1 && output.stderr.contains(part),
            "{from} to {to}: {output:?}"
        );
    };
    for (pod, ids) in [("user", "1000:1001\n"), ("root", "0:0\n")] {
        cluster.wait_ready(pod);
        cluster.ctl_ok(&["cp", &file, &format!("{pod}:/etc/up")]);
        assert_eq!(
            cluster.ctl_ok(&["exec", pod, "--", "stat", "-c", "%u:%g", "/tmp/file"]),
            ids
        );
        cluster.ctl_ok(&["cp", &format!("{pod}:/tmp/file"), &back]);
        assert_eq!(fs::read_to_string(&back).expect("the copy"), "the node's");
        fs::remove_file(&back).expect("the copy");
        refused(&format!("{pod}:/out/file"), &back, "No such file");
        refused(&file, &format!("{pod}:/out/other"), "No such file");
        refused(&file, &format!("{pod}:/fixed"), "Read-only file system");
    }
    refused("user:/etc/private", &back, "Permission denied");
    refused(&file, "user:/etc", "Permission denied");
    assert!(!here.join("other").exists());
}
