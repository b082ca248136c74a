//! Debugging running pods: copying files to and from containers, and ephemeral containers.

use std::fs;
use std::os::unix::fs::symlink;
use std::time::Duration;

use tests::{Cluster, can_run, wait_for};

/// An idle pod to debug.
const IDLE_POD: &str = "apiVersion: v1\nkind: Pod\nmetadata: {name: box}\nspec:\n  terminationGracePeriodSeconds: 1\n  containers:\n  \
                    - {name: main, image: 'hello:1', command: [sh, -c, 'trap exit TERM; while :; do sleep 1; done']}\n";

#[test]
fn cp_copies_files_to_and_from_a_container() {
    if !can_run("cp_copies_files_to_and_from_a_container", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::shared();
    cluster.apply(IDLE_POD);
    cluster.wait_ready("box");
    let here = cluster.directory().join("copies");
    let tree = here.join("tree");
    fs::create_dir_all(tree.join("a b")).expect("directories");
    let bytes: Vec<u8> = (0..3_000_000_u32).map(|number| number.to_le_bytes()[0]).collect();
    fs::write(tree.join("a b/large"), &bytes).expect("a file");
    symlink("a b/large", tree.join("link")).expect("a link");
    let path = |name: &str| here.join(name).display().to_string();
    cluster.ctl_ok(&["cp", &path("tree"), "box:/tmp/there"]);
    cluster.ctl_ok(&["cp", &path("tree"), "box:/tmp"]);
    let listed = cluster.ctl_ok(&[
        "exec",
        "box",
        "--",
        "sh",
        "-c",
        "cd /tmp; ls there tree; readlink tree/link; wc -c < 'tree/a b/large'",
    ]);
    assert_eq!(
        listed,
        "there:\na b\nlink\n\ntree:\na b\nlink\na b/large\n3000000\n"
    );
    cluster.ctl_ok(&["cp", "box:/tmp/there", &path("back")]);
    assert_eq!(fs::read(here.join("back/a b/large")).expect("a file"), bytes);
    assert!(
        fs::symlink_metadata(here.join("back/link"))
            .expect("a link")
            .is_symlink()
    );
    cluster.ctl_ok(&["cp", "box:/tmp/there/link", &path("single")]);
    assert_eq!(
        fs::read(here.join("single")).expect("a file"),
        bytes,
        "a symlink given as the source is followed"
    );
    cluster.ctl_ok(&["exec", "box", "--", "ln", "-s", "/etc", "/tmp/there/out"]);
    let output = cluster.ctl(&["cp", "box:/tmp/there", &path("again")]);
    assert!(
        output.code == 0 && output.stderr.contains("left out"),
        "{}",
        output.stderr
    );
    assert!(fs::symlink_metadata(here.join("again/out")).is_err());
    let output = cluster.ctl(&["cp", "box:/no/such", &path("nothing")]);
    assert!(
        output.code == 1 && output.stderr.contains("/no/such"),
        "{}",
        output.stderr
    );
}

#[test]
fn ephemeral_container_sees_its_targets_processes() {
    if !can_run("ephemeral_container_sees_its_targets_processes", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::shared();
    cluster.apply(IDLE_POD);
    cluster.wait_ready("box");
    cluster.ctl_ok(&["exec", "box", "--", "sh", "-c", "echo mine > /tmp/mark"]);
    let script = "tr '\\0' ' ' < /proc/1/cmdline; echo; cat /proc/1/root/tmp/mark; exit 3";
    let words = [
        "debug", "box", "--image", "hello:1", "--target", "main", "-c", "look", "--", "sh", "-c", script,
    ];
    cluster.ctl_ok(&words);
    let printed = wait_for(
        "the ephemeral container's output",
        Duration::from_secs(20),
        || {
            let logs = cluster.ctl(&["logs", "box", "-c", "look"]);
            logs.stdout.contains("mine").then_some(logs.stdout)
        },
    );
    assert!(printed.contains("trap exit TERM"), "{printed}");
    let ended = wait_for("the ephemeral container to exit", Duration::from_secs(20), || {
        let pod = cluster.get("pod/box");
        let state = pod.pointer("/status/ephemeralContainerStatuses/0/state/terminated/exitCode");
        state.cloned().map(|code| (code, pod.clone()))
    });
    assert_eq!(ended.0, 3);
    assert!(tests::cluster::is_ready(&ended.1), "the pod must stay ready");
    let output = cluster.ctl(&["debug", "box", "--image", "hello:1", "--target", "other"]);
    assert!(
        output.code == 1 && output.stderr.contains("no container other"),
        "{}",
        output.stderr
    );
    // Applying the pod again keeps the ephemeral container.
    cluster.apply(IDLE_POD);
}
