//! The agent rebuilds a damaged ledger without disturbing its pods.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use tests::cluster::string_at;
use tests::{Cluster, can_run, wait_for};

use super::{TIMEOUT, TOOLS, data_dir, pod};

const CLAIM: &str = "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, \
                     spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}\n";
const VOLUME: &str = "volumes: [{name: data, persistentVolumeClaim: {claimName: data}}],";
const MOUNT: &str = "volumeMounts: [{name: data, mountPath: /data}],";

fn truncate(ledger: &Path) {
    let bytes = fs::read(ledger).expect("the ledger");
    fs::write(ledger, &bytes[..bytes.len() / 2]).expect("the ledger");
}

/// Changes the image of the stored pods from `hello:1` to `hello:0`.
fn flip_bits(ledger: &Path) {
    let original = fs::read(ledger).expect("the ledger");
    let mut bytes = original.clone();
    for (position, _) in original
        .windows(7)
        .enumerate()
        .filter(|(_, found)| found == b"hello:1")
    {
        bytes[position + 6] ^= 1;
    }
    fs::write(ledger, bytes).expect("the ledger");
}

/// Removes the ledger and each monitor's `checkpoint.json`. Pods of the previous release have no such file.
fn remove_with_checkpoints(cluster: &Cluster, ledger: &Path) {
    fs::remove_file(ledger).expect("the ledger");
    let [run, ..] = tests::leaks::directories(&cluster.name);
    for monitor in fs::read_dir(Path::new(&run).join("node-1/pods")).expect("the monitors") {
        let checkpoint = monitor.expect("a monitor").path().join("checkpoint.json");
        if checkpoint.exists() {
            fs::remove_file(checkpoint).expect("a checkpoint");
        }
    }
}

#[test]
fn a_damaged_ledger_is_rebuilt_without_restarting_or_repeating_any_container() {
    if !can_run(
        "a_damaged_ledger_is_rebuilt_without_restarting_or_repeating_any_container",
        TOOLS,
    ) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    let init = format!(
        "initContainers: [{{name: init, image: 'hello:1', {MOUNT} command: [sh, -c, 'echo init >>/data/runs']}}],"
    );
    cluster.apply(
        &[
            CLAIM,
            &pod(
                "web",
                &format!("{VOLUME} {init}"),
                MOUNT,
                "echo web >>/data/runs; exec sleep 600",
            ),
        ]
        .concat(),
    );
    let web = cluster.wait_ready("web");
    cluster.apply(&pod(
        "once",
        &format!("{VOLUME} restartPolicy: Never,"),
        MOUNT,
        "echo once | tee -a /data/runs",
    ));
    cluster.wait_for_field("pod/once", "/status/phase", "Succeeded");
    let processes = cluster.container_pids(&web);
    let ledger = data_dir(&cluster).join("ledger.redb");
    let mut pods = vec!["web"];

    for damage in ["truncated", "flipped", "removed"] {
        cluster.stop("node-1");
        match damage {
            "truncated" => truncate(&ledger),
            "flipped" => flip_bits(&ledger),
            _ => remove_with_checkpoints(&cluster, &ledger),
        }
        cluster.bring_up();
        cluster.apply(&pod(damage, "", "", "exec sleep 600"));
        cluster.wait_ready(damage);
        pods.push(damage);
        let set_aside = fs::remove_file(ledger.with_extension("redb.damaged")).is_ok();
        assert_eq!(set_aside, damage != "removed", "{damage}");
        assert_eq!(cluster.container_pids(&web), processes, "{damage}");
        assert_eq!(cluster.ctl_ok(&["logs", "once"]), "once\n", "{damage}");
    }

    let runs = cluster.ctl_ok(&["exec", "web", "--", "sort", "/data/runs"]);
    assert_eq!(runs, "init\nonce\nweb\n");
    assert_eq!(
        string_at(&cluster.wait_ready("web"), "/status/podIP"),
        string_at(&web, "/status/podIP")
    );
    let addresses = pods
        .iter()
        .map(|name| string_at(&cluster.wait_ready(name), "/status/podIP"));
    let ids = pods
        .iter()
        .map(|name| cluster.ctl_ok(&["exec", name, "--", "cat", "/proc/self/uid_map"]));
    assert_eq!(addresses.collect::<BTreeSet<_>>().len(), pods.len());
    assert_eq!(ids.collect::<BTreeSet<_>>().len(), pods.len());
    wait_for("the event of the node", TIMEOUT, || {
        cluster
            .ctl_ok(&["describe", "node/node-1"])
            .contains("LedgerRebuilt")
            .then_some(())
    });
}

#[test]
fn a_reboot_with_a_damaged_ledger_keeps_empty_dirs_and_restart_counts() {
    if !can_run(
        "a_reboot_with_a_damaged_ledger_keeps_empty_dirs_and_restart_counts",
        TOOLS,
    ) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    cluster.apply(&pod("web", "volumes: [{name: data}],", MOUNT, "exec sleep 600"));
    cluster.wait_ready("web");
    cluster.ctl_ok(&["exec", "web", "--", "sh", "-c", "echo kept >/data/file"]);
    cluster.kill_node("node-1");
    let [run, ..] = tests::leaks::directories(&cluster.name);
    let volatile = Path::new(&run).join("node-1/pods");
    tests::power::detach_below(&volatile);
    fs::remove_dir_all(volatile).expect("the volatile files");
    truncate(&data_dir(&cluster).join("ledger.redb"));
    cluster.bring_up();
    wait_for("the second run of the container", TIMEOUT, || {
        let status = cluster.get("pod/web")["status"]["containerStatuses"][0].take();
        (status["restartCount"] == 1 && status["state"]["running"].is_object()).then_some(())
    });
    cluster.wait_ready("web");
    assert_eq!(
        cluster.ctl_ok(&["exec", "web", "--", "cat", "/data/file"]),
        "kept\n"
    );
}
