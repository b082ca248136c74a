//! Behaviour that is specific to cgroup v2. On v1 hosts, most of these tests are reported as skipped.

use std::fs;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use runtime::cgroup::{Cgroup, CgroupError};
use runtime::container::{self, Stdio};
use runtime::inspect;
use runtime::spec::CgroupSpec;
use serde_json::json;
use testkit::{TIMEOUT, skip, wait_until};

use crate::support::bundle::Bundle;
use crate::support::sandbox::SandboxFixture;

fn create_cgroup(
    fixture: &SandboxFixture,
    name: &str,
    resources: serde_json::Value,
) -> Result<Cgroup, CgroupError> {
    let spec = CgroupSpec {
        path: fixture.parent.path().join("pod").join(name),
        resources: serde_json::from_value(resources).unwrap(),
    };
    Cgroup::create(&fixture.layout, &spec)
}

fn read_last_field(group: &Cgroup, controller: &str, file: &str) -> Option<String> {
    let text = fs::read_to_string(group.controller(controller)?.join(file)).ok()?;
    Some(text.split_whitespace().last()?.to_owned())
}

/// runtime-spec 1.2, config-linux.md, Block IO: weights range from 10 to 1000, while v2's range from 1 to 10000.
#[test]
fn block_io_weight_is_scaled_for_its_cgroup_file() {
    let fixture = SandboxFixture::new();
    let group = match create_cgroup(&fixture, "web", json!({"blockIO": {"weight": 100}})) {
        Err(CgroupError::Unsupported { .. }) => {
            return skip(
                "block_io_weight_is_scaled_for_its_cgroup_file",
                "the kernel has no block I/O weights",
            );
        }
        made => made.unwrap(),
    };
    let seen = [
        ("io", "io.bfq.weight", "100"),
        ("io", "io.weight", "910"),
        ("blkio", "blkio.bfq.weight", "100"),
        ("blkio", "blkio.weight", "100"),
    ]
    .into_iter()
    .find_map(|(controller, file, expected)| {
        Some((file, read_last_field(&group, controller, file)?, expected))
    });
    let (file, seen, expected) = seen.unwrap();
    assert_eq!(seen, expected, "{file}");
}

/// A v2 cgroup has only the controllers that its parents enable, and rarely used ones are enabled on demand.
#[test]
fn hugetlb_controller_is_enabled_on_demand() {
    const NAME: &str = "hugetlb_controller_is_enabled_on_demand";
    let fixture = SandboxFixture::new();
    if !fs::exists("/sys/kernel/mm/hugepages/hugepages-2048kB").unwrap() {
        return skip(NAME, "the kernel has no huge pages of 2 MB");
    }
    let limits = json!({"hugepageLimits": [{"pageSize": "2MB", "limit": 4194304}]});
    let group = match create_cgroup(&fixture, "web", limits) {
        Err(CgroupError::Unsupported { .. }) if !fixture.layout.is_v2() => {
            return skip(NAME, "the host has no hugetlb hierarchy");
        }
        made => made.unwrap(),
    };
    let file = if fixture.layout.is_v2() {
        "hugetlb.2MB.max"
    } else {
        "hugetlb.2MB.limit_in_bytes"
    };
    assert_eq!(
        read_last_field(&group, "hugetlb", file).as_deref(),
        Some("4194304")
    );
    if fixture.layout.is_v2() {
        let group = create_cgroup(
            &fixture,
            "unified",
            json!({"unified": {"hugetlb.2MB.max": "2097152"}}),
        );
        assert_eq!(
            read_last_field(&group.unwrap(), "hugetlb", "hugetlb.2MB.max").as_deref(),
            Some("2097152")
        );
    }
}

/// A threaded cgroup has no process list (cgroup-v2.rst, Threads); its domain lists the processes.
#[test]
fn threaded_cgroup_is_listed_killed_and_removed() {
    let fixture = SandboxFixture::new();
    if !fixture.layout.is_v2() {
        return skip(
            "threaded_cgroup_is_listed_killed_and_removed",
            "threaded cgroups need cgroup v2",
        );
    }
    let group = fixture.cgroup("web", json!({}));
    let threads = group.child("threads").unwrap();
    let directory = |group: &Cgroup| group.controller("").unwrap();
    fs::create_dir(directory(&threads)).unwrap();
    let mut sleeper = Command::new("sleep")
        .arg("1000")
        .stdin(std::process::Stdio::null())
        .spawn()
        .unwrap();
    let pid = sleeper.id();
    fs::write(directory(&group).join("cgroup.procs"), pid.to_string()).unwrap();
    fs::write(directory(&threads).join("cgroup.type"), "threaded").unwrap();
    fs::write(directory(&threads).join("cgroup.threads"), pid.to_string()).unwrap();
    assert_eq!(group.pids().unwrap(), [i32::try_from(pid).unwrap()]);
    // No process has been killed yet, so the removal must report that the cgroup is busy.
    let busy = group.remove(Duration::from_millis(50)).unwrap_err();
    assert!(matches!(busy, CgroupError::Busy { .. }), "{busy:?}");
    group.kill().unwrap();
    sleeper.wait().unwrap();
    group.remove(TIMEOUT).unwrap();
    assert!(!group.exists());
}

/// cgroup-v2.rst, No Internal Process Constraint: a cgroup that enables controllers for its children accepts no process. An init
/// system in a container does that.
#[test]
fn exec_joins_init_cgroup_when_controllers_are_delegated() {
    let group = "/sys/fs/cgroup";
    let script = format!(
        "mkdir {group}/init && echo 0 > {group}/init/cgroup.procs && echo +pids > {group}/cgroup.subtree_control && \
         echo divided; exec sleep 1000"
    );
    let bundle = Bundle::new("divided", &script);
    if !runtime::cgroup::Layout::detect().unwrap().is_v2() {
        return skip(
            "exec_joins_init_cgroup_when_controllers_are_delegated",
            "only cgroup v2 forbids processes in a cgroup that delegates controllers",
        );
    }
    bundle.edit_config(|config| {
        let mounts = config["mounts"].as_array_mut().unwrap();
        let own = mounts.iter_mut().find(|mount| mount["type"] == "cgroup").unwrap();
        let options = own["options"].as_array_mut().unwrap();
        options.retain(|option| option != "ro");
        config["linux"]["readonlyPaths"] = json!([]);
    });
    bundle.create(&["create", "c"]);
    bundle.expect_success(&["start", "c"]);
    wait_until("its group is divided", || bundle.output() == "divided\n");
    assert_eq!(
        bundle.expect_success(&["exec", "c", "cat", "/proc/self/cgroup"]),
        "0::/init\n"
    );
    assert_eq!(
        bundle
            .expect_success(&["ps", "-f", "json", "c"])
            .matches(',')
            .count(),
        0
    );
    // With `--cgroup`, exec enters exactly the named cgroup or fails.
    let named = |name: &str| bundle.call(&["exec", "--cgroup", name, "c", "cat", "/proc/self/cgroup"]);
    assert_eq!(named("init").stdout, b"0::/init\n");
    for (name, words) in [
        ("/", "error adding pid"),
        ("..", "bad sub cgroup path"),
        ("../c-beside", "bad sub cgroup path"),
    ] {
        let output = named(name);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == Some(255) && stderr.contains(words),
            "{name}: {stderr}"
        );
    }
    bundle.expect_success(&["delete", "--force", "c"]);
    let left: PathBuf = [group, bundle.cgroup.join("c").to_str().unwrap()].concat().into();
    assert!(!left.exists());
}

/// As in runc, exec uses the init process's current cgroup, because no other one exists.
#[test]
fn exec_joins_init_cgroup_when_the_original_is_removed() {
    let runtime::cgroup::Layout::V2 { mount } = runtime::cgroup::Layout::detect().unwrap() else {
        return skip(
            "exec_joins_init_cgroup_when_the_original_is_removed",
            "with cgroup v1, a container has one cgroup per hierarchy",
        );
    };
    let bundle = Bundle::new("moved", "exec sleep 1000");
    bundle.create(&["create", "c"]);
    bundle.expect_success(&["start", "c"]);
    let state: serde_json::Value = serde_json::from_str(&bundle.expect_success(&["state", "c"])).unwrap();
    let parent = mount.join(bundle.cgroup.strip_prefix("/").unwrap());
    let elsewhere = parent.join("elsewhere");
    fs::create_dir(&elsewhere).unwrap();
    fs::write(elsewhere.join("cgroup.procs"), state["pid"].to_string()).unwrap();
    fs::remove_dir(parent.join("c")).unwrap();
    let own = bundle.expect_success(&["exec", "c", "cat", "/proc/self/cgroup"]);
    assert!(own.ends_with("/elsewhere\n"), "{own}");
}

/// A cgroup's limits also apply to its descendants.
#[test]
fn process_in_a_child_cgroup_counts_as_isolated() {
    let fixture = SandboxFixture::new();
    if !fixture.layout.is_v2() {
        return skip(
            "process_in_a_child_cgroup_counts_as_isolated",
            "only with cgroup v2 is a cgroup a single directory",
        );
    }
    let sandbox = fixture.sandbox();
    let cgroup = fixture.cgroup("web", json!({}));
    let spec = fixture.container("web", "exec sleep 1000");
    let stdio = Stdio::null().unwrap();
    let running = container::start(&spec, Some(&sandbox), &cgroup, stdio, &fixture.options()).unwrap();
    let named = || {
        let observed = inspect::observe(running.pid, &cgroup, &spec).unwrap();
        let rows = inspect::compare(&spec, Some(&fixture.sandbox_spec()), &observed);
        let row = rows.into_iter().find(|row| row.layer == "cgroup").unwrap();
        !row.isolated
    };
    let enter = |group: &Cgroup| {
        let directory = group.controller("").unwrap();
        fs::create_dir_all(&directory).unwrap();
        fs::write(directory.join("cgroup.procs"), running.pid.to_string()).unwrap();
    };
    enter(&cgroup.child("init").unwrap());
    assert!(!named());
    let beside = fixture.parent.child("web-beside").unwrap();
    enter(&beside);
    assert!(named());
    enter(&cgroup.child("init").unwrap());
    cgroup.kill().unwrap();
    sys::process::wait(running.pidfd.as_fd()).unwrap();
    sandbox.destroy().unwrap();
}

/// As in runc: without a cgroup namespace, /proc/self/cgroup shows a path from the host's root.
#[test]
fn whole_tree_is_mounted_without_a_cgroup_namespace() {
    let script = "test -d /sys/fs/cgroup$(grep ^0:: /proc/self/cgroup | cut -d: -f3)";
    let bundle = Bundle::new("hostgroups", script);
    if !runtime::cgroup::Layout::detect().unwrap().is_v2() {
        return skip(
            "whole_tree_is_mounted_without_a_cgroup_namespace",
            "with cgroup v1, a container sees only its own cgroups",
        );
    }
    bundle.edit_config(|config| {
        let namespaces = config["linux"]["namespaces"].as_array_mut().unwrap();
        namespaces.retain(|one| one["type"] != "cgroup");
    });
    bundle.run(0);
}
