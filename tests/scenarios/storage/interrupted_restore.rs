//! An interrupted restore applies the whole backup or nothing, and can be repeated.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rpc::v1::api_client::ApiClient;
use rpc::v1::{ApplyRequest, ListRequest};
use tests::access::config_map;
use tests::{Access, Cluster, can_run, kernel, wait_for};

const MINUTE: Duration = Duration::from_secs(60);
/// The number and size of the ConfigMaps: 24 MiB in total, which needs many restore parts.
const OBJECTS: usize = 1_200;
const BYTES: usize = 20 << 10;
/// ConfigMaps per call.
const BATCH: usize = 20;

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime")
}

fn create_config_maps(cluster: &Cluster) {
    let access = Access::for_admin(cluster);
    runtime().block_on(async {
        let mut api = ApiClient::new(access.channel(0).expect("a channel"));
        for batch in 0..OBJECTS / BATCH {
            let names = (0..BATCH).map(|number| format!("large-{}", batch * BATCH + number));
            let request = ApplyRequest {
                items: names.map(|name| config_map(&name, "x".repeat(BYTES))).collect(),
                ..Default::default()
            };
            api.apply(request).await.expect("applied");
        }
    });
}

/// Returns the number of objects in a member's own state, or `None` if it does not respond.
fn count_on_member(access: &Access, member: usize) -> Option<usize> {
    runtime().block_on(async {
        let mut api = ApiClient::new(access.channel(member).ok()?);
        let (mut count, mut next) = (0, String::new());
        loop {
            let request = ListRequest {
                kind: "ConfigMap".to_owned(),
                namespace: "default".to_owned(),
                limit: 100,
                r#continue: next,
                stale: true,
                ..Default::default()
            };
            let page = api.list(request).await.ok()?.into_inner();
            let large = |object: &&proto::v1::Object| model::object::meta(object).name.starts_with("large-");
            count += page.items.iter().filter(large).count();
            next = page.r#continue;
            if next.is_empty() {
                return Some(count);
            }
        }
    })
}

/// Waits until every member has this many objects.
#[track_caller]
fn wait_for_count_on_all_members(cluster: &Cluster, wanted: usize) {
    let access = Access::for_admin(cluster);
    for member in 0..access.endpoints.len() {
        wait_for("each member to have the restored objects", MINUTE, || {
            (count_on_member(&access, member)? == wanted).then_some(())
        });
    }
}

/// Returns the size of a controller's Raft log on disk.
fn log_bytes(cluster: &Cluster, controller: &str) -> u64 {
    fn bytes(directory: &Path) -> u64 {
        let entries = fs::read_dir(directory).into_iter().flatten().flatten();
        entries
            .filter_map(|entry| {
                let metadata = entry.metadata().ok()?;
                Some(if metadata.is_dir() {
                    bytes(&entry.path())
                } else {
                    metadata.len()
                })
            })
            .sum()
    }
    let command = kernel::command_line(cluster.process(controller).pid);
    let at = command.iter().position(|word| word == "--data-dir");
    bytes(&PathBuf::from(&command[at.expect("--data-dir") + 1]).join("log"))
}

/// Starts a restore, and waits until a large part of it is in the leader's log.
fn start_restore(cluster: &Cluster, words: &[&str], leader: &str) -> Child {
    let before = log_bytes(cluster, leader);
    let mut restore = cluster
        .command(words)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("ctl");
    wait_for("parts of the restore", MINUTE, || {
        let ended = restore.try_wait().expect("ctl").is_some();
        (ended || log_bytes(cluster, leader) > before + (4 << 20)).then_some(())
    });
    restore
}

#[test]
fn interrupted_restore_is_atomic() {
    if !can_run("interrupted_restore_is_atomic", &["ip", "nft"]) {
        return;
    }
    let directory = tempfile::tempdir().expect("a directory");
    let (file, key) = (directory.path().join("backup"), directory.path().join("key"));
    let (file, key) = (file.display().to_string(), key.display().to_string());
    let old = Cluster::up_with(1, 1, &[]);
    create_config_maps(&old);
    old.ctl_ok(&["cluster", "backup", &file, "--new-key-file", &key]);
    drop(old);

    let new = Cluster::up_with(3, 1, &[]);
    let words = ["cluster", "restore", &file, "--key-file", &key];
    for fault in ["ctl", "leader", "follower"] {
        let leader = new.leader();
        let mut restore = start_restore(&new, &words, &leader);
        match fault {
            "ctl" => {
                // `ctl` runs under `timeout`, which forwards the signal.
                let pid = Pid::from_raw(restore.id().try_into().expect("a process id"));
                kill(pid, Signal::SIGTERM).expect("it runs");
            }
            "leader" => new.kill(&leader),
            _ => {
                // Never kill the first controller, because `ctl` is connected to it.
                let others = ["controller-2", "controller-3"];
                let follower = others.into_iter().find(|name| *name != leader);
                new.kill(follower.expect("a follower"));
            }
        }
        let done = restore.wait().expect("ctl").success();
        new.bring_up();
        // This linearizable read is ordered after the outcome of the restore.
        let maps = new.list("configmaps", "");
        let there = maps
            .iter()
            .filter(|map| map["metadata"]["name"] != "kube-root-ca.crt")
            .count();
        let expected = if done || there > 0 { OBJECTS } else { 0 };
        wait_for_count_on_all_members(&new, expected);
        assert!(
            done || fault != "follower",
            "the restore failed although a quorum was available"
        );
        if expected > 0 {
            break;
        }
    }
    wait_for_count_on_all_members(&new, OBJECTS);
}
