//! Checks SELinux labels in the kernel. Needs a policy with the container types, from deploy/selinux or container-selinux.

use std::fs;
use std::os::fd::AsFd;
use std::process::Command;

use runtime::container::{self, Stdio};
use runtime::inspect;
use serde_json::json;
use testkit::wait_until;

use crate::support::bundle::Bundle;
use crate::support::sandbox::SandboxFixture;

const PROCESS_LABEL: &str = "system_u:system_r:container_t:s0:c1,c2";
const FILE_LABEL: &str = "system_u:object_r:container_file_t:s0:c1,c2";

/// Whether SELinux enforces a policy that knows the label. Reports a skip otherwise.
fn is_enforcing(test: &str) -> bool {
    if fs::read_to_string("/sys/fs/selinux/enforce").ok().as_deref() != Some("1") {
        testkit::skip(test, "SELinux is not enforcing");
        return false;
    }
    if fs::write("/sys/fs/selinux/context", PROCESS_LABEL).is_err() {
        testkit::skip(test, "the policy has no container_t");
        return false;
    }
    true
}

fn relabel(path: &std::path::Path, label: &str) {
    let done = Command::new("chcon")
        .args(["-R", label])
        .arg(path)
        .status()
        .unwrap();
    assert!(done.success());
}

fn read_label(path: &std::path::Path) -> String {
    let out = Command::new("stat")
        .args(["-c", "%C"])
        .arg(path)
        .output()
        .unwrap();
    String::from_utf8(out.stdout).unwrap().trim().to_owned()
}

/// config.md, selinuxLabel; config-linux.md, Mount Label. The container writes to files, because it may not write to the test's
/// streams.
#[test]
fn selinux_label_is_applied_and_enforced() {
    if !is_enforcing("selinux_label_is_applied_and_enforced") {
        return;
    }
    let script = "cat /proc/self/attr/current > /tmp/current; echo x > /dev/shm/file && ls /dev/mqueue && echo writes > /tmp/writes; \
                  cat /theirs/file > /tmp/theirs 2>&1; exec sleep 1000";
    let bundle = Bundle::new("label", script);
    let root = bundle.path().join("rootfs");
    fs::create_dir(root.join("theirs")).unwrap();
    fs::write(root.join("theirs/file"), "secret").unwrap();
    relabel(&root, FILE_LABEL);
    relabel(
        &root.join("theirs"),
        "system_u:object_r:container_file_t:s0:c3,c4",
    );
    bundle.edit_config(|config| {
        config["process"]["selinuxLabel"] = json!(PROCESS_LABEL);
        config["linux"]["mountLabel"] = json!(FILE_LABEL);
    });
    bundle.create(&["create", "c"]);
    bundle.expect_success(&["start", "c"]);
    let said = |name: &str| fs::read_to_string(root.join("tmp").join(name)).unwrap_or_default();
    wait_until("the other's file was tried", || !said("theirs").is_empty());
    assert_eq!(said("current").trim_end_matches('\0'), PROCESS_LABEL);
    assert_eq!(said("writes"), "writes\n");
    assert!(said("theirs").contains("Permission denied"), "{}", said("theirs"));
    assert_eq!(read_label(&root.join("tmp/writes")), FILE_LABEL);
    // An exec process has the container's label unless another one is specified.
    let current = |name: &str, flags: &[&str]| {
        let command = format!("cat /proc/self/attr/current > /tmp/{name}");
        let mut words = vec!["exec"];
        words.extend(flags);
        words.extend(["c", "/bin/sh", "-c", &command]);
        bundle.expect_success(&words);
        said(name).trim_end_matches('\0').to_owned()
    };
    assert_eq!(current("exec", &[]), PROCESS_LABEL);
    let wider = "system_u:system_r:container_t:s0:c1,c2,c9";
    assert_eq!(current("wider", &["--process-label", wider]), wider);
    bundle.expect_success(&["delete", "--force", "c"]);
}

/// The kernel canonicalizes the categories of a label.
#[test]
fn equivalent_label_is_not_reported_as_drift() {
    if !is_enforcing("equivalent_label_is_not_reported_as_drift") {
        return;
    }
    let fixture = SandboxFixture::new();
    // The agent labels unpacked layers this way.
    relabel(&fixture.layer(), "system_u:object_r:container_file_t:s0");
    let sandbox = fixture.sandbox();
    let cgroup = fixture.cgroup("web", json!({}));
    let mut spec = fixture.container("web", "exec sleep 1000");
    let process = spec.config.process_mut().as_mut().unwrap();
    process.set_selinux_label(Some("system_u:system_r:container_t:s0:c3,c2,c1".into()));
    let linux = spec.config.linux_mut().as_mut().unwrap();
    linux.set_mount_label(Some("system_u:object_r:container_file_t:s0:c1,c2,c3".into()));
    let stdio = Stdio::null().unwrap();
    let running = container::start(&spec, Some(&sandbox), &cgroup, stdio, &fixture.options()).unwrap();
    let observed = inspect::observe(running.pid, &cgroup, &spec).unwrap();
    assert_eq!(
        observed.label.as_deref(),
        Some("system_u:system_r:container_t:s0:c1.c3")
    );
    let rows = inspect::compare(&spec, Some(&fixture.sandbox_spec()), &observed);
    let row = rows.iter().find(|row| row.layer == "selinux").unwrap();
    assert!(row.isolated, "{row:?}");
    cgroup.kill().unwrap();
    sys::process::wait(running.pidfd.as_fd()).unwrap();
    sandbox.destroy().unwrap();
}

#[test]
fn label_unknown_to_the_policy_is_rejected() {
    if !is_enforcing("label_unknown_to_the_policy_is_rejected") {
        return;
    }
    let bundle = Bundle::new("no-label", "true");
    bundle.edit_config(|config| {
        config["process"]["selinuxLabel"] = json!("system_u:system_r:no_such_t:s0");
    });
    let said = bundle.expect_failure(&["run", "c"]);
    assert!(said.contains("failed to set the security label"), "{said}");
}
