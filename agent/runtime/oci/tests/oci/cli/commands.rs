//! Tests the OCI subcommands other than create and start. Needs root and busybox (static).

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::Path;
use std::process::Stdio;

use serde_json::{Value, json};
use testkit::wait_until;

use crate::support::bundle::Bundle;

fn start_container(name: &str) -> Bundle {
    let bundle = Bundle::new(name, "exec sleep 1000");
    bundle.create(&["create", "c"]);
    bundle.expect_success(&["start", "c"]);
    bundle.wait_status("running");
    bundle
}

#[test]
fn paused_container_rejects_exec() {
    let bundle = start_container("pause");
    bundle.expect_success(&["pause", "c"]);
    assert_eq!(bundle.status(), "paused");
    let stderr = bundle.expect_failure(&["exec", "c", "/bin/true"]);
    assert!(stderr.contains("cannot exec in a paused container"), "{stderr}");
    assert!(!bundle.call(&["delete", "c"]).status.success());
    assert!(!bundle.call(&["pause", "c"]).status.success());
    bundle.expect_success(&["resume", "c"]);
    assert!(
        bundle
            .expect_failure(&["resume", "c"])
            .contains("container not paused")
    );
    bundle.expect_success(&["exec", "c", "/bin/true"]);
    // A paused container can be deleted with `--force`.
    bundle.expect_success(&["pause", "c"]);
    bundle.expect_success(&["delete", "--force", "c"]);
    bundle.expect_success(&["delete", "--force", "c"]);
    assert!(bundle.expect_failure(&["delete", "c"]).contains("does not exist"));
}

#[test]
fn update_changes_limits_from_flags_and_json() {
    let bundle = start_container("update");
    let stats = || -> Value {
        let event: Value = serde_json::from_str(&bundle.expect_success(&["events", "--stats", "c"])).unwrap();
        assert_eq!((&event["type"], &event["id"]), (&json!("stats"), &json!("c")));
        event["data"].clone()
    };
    bundle.expect_success(&[
        "update",
        "--memory",
        "64M",
        "--pids-limit",
        "20",
        "--cpu-quota",
        "20000",
        "c",
    ]);
    let data = stats();
    assert_eq!(data["memory"]["usage"]["limit"], 64 << 20);
    assert_eq!(data["pids"], json!({ "current": 1, "limit": 20 }));
    assert!(data["cpu"]["usage"]["total"].as_u64().unwrap() > 0);
    assert!(data["memory"]["usage"]["usage"].as_u64().unwrap() > 0);
    assert!(data["memory"]["raw"].as_object().unwrap().len() > 10);
    for field in ["cpu", "cpuset", "memory", "pids", "blkio", "hugetlb", "intel_rdt"] {
        assert!(data[field].is_object(), "{field}");
    }
    // The PSI files exist on cgroup v2, unless the kernel was built or booted without them.
    if Path::new("/sys/fs/cgroup/cpu.pressure").exists() {
        for field in ["cpu", "memory", "blkio"] {
            assert!(data[field]["psi"]["some"]["total"].is_u64(), "{field}");
        }
    }
    let mut update = bundle
        .command(&["update", "--resources", "-", "c"])
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    let resources = json!({ "pids": { "limit": 30 }, "cpu": { "shares": 512 } });
    update
        .stdin
        .take()
        .unwrap()
        .write_all(resources.to_string().as_bytes())
        .unwrap();
    assert!(update.wait().unwrap().success());
    let data = stats();
    assert_eq!(
        (&data["pids"]["limit"], &data["memory"]["usage"]["limit"]),
        (&json!(30), &json!(64 << 20))
    );
    for bad in [
        &["update", "--memory", "x", "c"][..],
        &["update", "--resources", "/no/such", "c"],
        &["update", "--l3-cache-schema", "x", "c"],
    ] {
        assert_eq!(bundle.call(bad).status.code(), Some(1), "{bad:?}");
    }
    // The record contains the updated limits.
    let state = fs::read(bundle.path().join("state/c/state.json")).unwrap();
    let state: Value = serde_json::from_slice(&state).unwrap();
    let kept = &state["config"]["linux"]["resources"];
    assert_eq!(
        (&kept["pids"]["limit"], &kept["memory"]["limit"]),
        (&json!(30), &json!(64 << 20))
    );
}

#[test]
fn events_stream_until_the_container_exits() {
    let bundle = start_container("events");
    let mut events = bundle
        .command(&["events", "--interval", "10ms", "c"])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut output = BufReader::new(events.stdout.take().unwrap());
    let mut first = String::new();
    output.read_line(&mut first).unwrap();
    assert_eq!(serde_json::from_str::<Value>(&first).unwrap()["type"], "stats");
    bundle.expect_success(&["kill", "c", "KILL"]);
    let mut rest = String::new();
    output.read_to_string(&mut rest).unwrap();
    assert!(events.wait().unwrap().success());
    assert!(
        bundle
            .expect_failure(&["events", "--stats", "c"])
            .contains("is not running")
    );
    assert_eq!(
        bundle.call(&["events", "--interval", "0s", "c"]).status.code(),
        Some(1)
    );
}

#[test]
fn foreground_run_forwards_signals() {
    let bundle = Bundle::new(
        "signals",
        "trap 'echo got; exit 3' TERM; echo ready; while :; do sleep 0.01; done",
    );
    let mut run = bundle
        .command(&["run", "c"])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut output = run.stdout.take().unwrap();
    let mut ready = [0; 6];
    output.read_exact(&mut ready).unwrap();
    sys::process::kill(run.id() as i32, nix::libc::SIGTERM).unwrap();
    let mut rest = String::new();
    output.read_to_string(&mut rest).unwrap();
    assert_eq!(run.wait().unwrap().code(), Some(3));
    assert_eq!(rest, "got\n");
}

#[test]
fn list_prints_table_json_and_quiet_formats() {
    let bundle = start_container("list");
    let table = bundle.expect_success(&["list"]);
    let lines: Vec<&str> = table.lines().collect();
    assert!(
        lines[0].starts_with("ID          PID         STATUS      BUNDLE"),
        "{table}"
    );
    assert!(
        lines[1].starts_with("c ") && lines[1].ends_with("root"),
        "{table}"
    );
    let json: Value = serde_json::from_str(&bundle.expect_success(&["list", "-f", "json"])).unwrap();
    for field in [
        "ociVersion",
        "id",
        "pid",
        "status",
        "bundle",
        "rootfs",
        "created",
        "owner",
    ] {
        assert!(!json[0][field].is_null(), "{field} in {json}");
    }
    assert_eq!(bundle.expect_success(&["list", "-q"]), "c\n");
    // A corrupt record does not hide the other containers.
    fs::create_dir(bundle.path().join("state/bad")).unwrap();
    fs::write(bundle.path().join("state/bad/state.json"), "{").unwrap();
    assert_eq!(bundle.expect_success(&["list", "-q"]), "c\n");
    fs::remove_dir_all(bundle.path().join("state/bad")).unwrap();
}

#[test]
fn force_delete_removes_a_partially_created_container() {
    let bundle = start_container("killed");
    // Simulate the record from before the cgroup is created, with an unrecorded process in the cgroup.
    let path = bundle.path().join("state/c/state.json");
    let mut record: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    let pid = record["pid"].as_i64().unwrap();
    record["pid"] = json!(0);
    record["creating"] = json!(true);
    fs::write(&path, record.to_string()).unwrap();
    bundle.expect_success(&["delete", "--force", "c"]);
    assert!(!fs::exists(format!("/proc/{pid}/ns/mnt")).unwrap());
    bundle.expect_failure(&["state", "c"]);
    // Simulate a create that was killed before it wrote the record.
    fs::create_dir(bundle.path().join("state/c")).unwrap();
    bundle.expect_failure(&["create", "c"]);
    bundle.expect_success(&["delete", "--force", "c"]);
    bundle.create(&["create", "c"]);
}

/// `--regex` is a crun flag.
#[test]
fn delete_selects_containers_by_regex() {
    let bundle = Bundle::new("regex", "exec sleep 1000");
    let place = bundle.cgroup.clone();
    for id in ["web-1", "web-2", "db", "made"] {
        bundle.edit_config(|config| config["linux"]["cgroupsPath"] = place.join(id).to_str().into());
        bundle.create(&["create", id]);
        if id != "made" {
            bundle.expect_success(&["start", id]);
        }
    }
    let refused = bundle.expect_failure(&["delete", "--regex", "("]);
    assert!(refused.contains("--regex"), "{refused}");
    // Without `--force`, running containers remain, and the other matches are still deleted.
    let refused = bundle.expect_failure(&["delete", "--regex", "^web-1|made"]);
    assert!(refused.contains("web-1 that is not stopped"), "{refused}");
    assert_eq!(bundle.expect_success(&["list", "--quiet"]), "db\nweb-1\nweb-2\n");
    bundle.expect_success(&["delete", "--force", "--regex", "web-*"]);
    assert_eq!(bundle.expect_success(&["list", "--quiet"]), "db\n");
    bundle.expect_success(&["delete", "--regex", "nothing"]);
    bundle.expect_success(&["delete", "--force", "--regex", ""]);
    assert_eq!(bundle.expect_success(&["list", "--quiet"]), "");
}

#[test]
fn features_are_complete_and_the_generated_spec_runs() {
    let bundle = Bundle::new("features", "true");
    let features: Value = serde_json::from_str(&bundle.expect_success(&["features"])).unwrap();
    assert_eq!(features["hooks"].as_array().unwrap().len(), 6);
    for option in ["ro", "rro", "rbind", "idmap", "ridmap", "tmpcopyup", "rslave"] {
        assert!(
            features["mountOptions"]
                .as_array()
                .unwrap()
                .contains(&json!(option)),
            "{option}"
        );
    }
    let linux = &features["linux"];
    assert_eq!(linux["namespaces"].as_array().unwrap().len(), 8);
    assert_eq!(linux["capabilities"].as_array().unwrap().len(), 41);
    for enabled in ["seccomp", "apparmor", "selinux", "intelRdt"] {
        assert!(linux[enabled]["enabled"].is_boolean(), "{enabled}");
    }
    assert_eq!(linux["mountExtensions"]["idmap"]["enabled"], true);
    // The configuration that `spec` writes runs.
    fs::remove_file(bundle.path().join("config.json")).unwrap();
    bundle.expect_success(&["spec"]);
    bundle.expect_failure(&["spec"]);
    bundle.edit_config(|config| {
        config["process"]["terminal"] = json!(false);
        config["process"]["args"] = json!(["/bin/echo", "hello"]);
        config["linux"]["cgroupsPath"] = json!(bundle.cgroup.join("spec"));
    });
    assert_eq!(bundle.run(0), "hello\n");
}

#[test]
fn concurrent_commands_on_one_container_are_serialized() {
    let bundle = Bundle::new("serial", "exec sleep 1000");
    let at_once = |arguments: &[&str]| -> usize {
        let children: Vec<_> = (0..4)
            .map(|_| {
                bundle
                    .command(arguments)
                    .stdin(Stdio::null())
                    .stdout(Stdio::null())
                    .stderr(Stdio::null())
                    .spawn()
                    .unwrap()
            })
            .collect();
        let ended = children
            .into_iter()
            .map(|mut child| child.wait().unwrap().success());
        ended.filter(|good| *good).count()
    };
    assert_eq!(at_once(&["create", "c"]), 1);
    assert_eq!(at_once(&["start", "c"]), 1);
    bundle.wait_status("running");
    assert_eq!(at_once(&["pause", "c"]), 1);
    assert_eq!(at_once(&["resume", "c"]), 1);
    bundle.expect_success(&["kill", "c", "KILL"]);
    bundle.wait_status("stopped");
    assert_eq!(at_once(&["delete", "c"]), 1);
    assert_eq!(fs::read_dir(bundle.path().join("state")).unwrap().count(), 0);
}

#[test]
fn sigkill_kills_all_processes_without_a_pid_namespace() {
    let bundle = Bundle::new("hostpid", "sleep 1000 & exec sleep 1000");
    bundle.edit_config(|config| {
        let list = config["linux"]["namespaces"].as_array_mut().unwrap();
        list.retain(|one| one["type"] != "pid");
    });
    bundle.create(&["create", "c"]);
    bundle.expect_success(&["start", "c"]);
    let pids =
        || -> Vec<i32> { serde_json::from_str(&bundle.expect_success(&["ps", "-f", "json", "c"])).unwrap() };
    wait_until("both processes to start", || pids().len() == 2);
    bundle.expect_success(&["kill", "c", "KILL"]);
    bundle.wait_status("stopped");
    wait_until("both processes to exit", || pids().is_empty());
}
