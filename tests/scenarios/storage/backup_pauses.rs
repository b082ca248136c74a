//! The hooks and the freeze of a volume backup. A pod is thawed whichever process dies.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tests::cluster::string_at;
use tests::{Cluster, can_run, kernel, wait_for};

const TIMEOUT: Duration = Duration::from_secs(120);

/// The pre hook waits for the test, and then exits with the code in the file `continue`.
const WORKLOAD: &str = r#"
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Pod
metadata:
  name: db
  annotations:
    bulkhead.io/backup-pre-hook: |
      cd /data; : >waiting; until [ -s continue ]; do usleep 20000; done
      code=$(cat continue); rm continue; echo why; exit $code
    bulkhead.io/backup-post-hook: '["touch", "/data/resumed"]'
    bulkhead.io/backup-hook-timeout: 5m
    bulkhead.io/backup-freeze-limit: 60s
spec:
  terminationGracePeriodSeconds: 0
  containers: [{name: main, image: 'hello:1', command: [sleep, '3600'], volumeMounts: [{name: data, mountPath: /data}]}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
"#;

/// A write lease, which blocks a worker that opens the file (fcntl(2), "Leases").
pub(crate) struct Lease(Child);

impl Lease {
    pub(crate) fn take(path: &Path) -> Self {
        let script = r#"$SIG{IO} = "IGNORE"; $| = 1; open(F, ">>", shift) && fcntl(F, 1024, 1) or die $!; print "held\n"; sleep"#;
        let spawned = Command::new("perl")
            .args(["-e", script])
            .arg(path)
            .stdout(Stdio::piped())
            .spawn();
        let mut lease = Self(spawned.expect("perl"));
        let line = BufReader::new(lease.0.stdout.take().expect("a pipe"))
            .lines()
            .next();
        assert_eq!(line.and_then(Result::ok).as_deref(), Some("held"));
        lease
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).expect("perl exits");
    }
}

fn is_frozen(cluster: &Cluster, pod: &serde_json::Value) -> bool {
    let cgroup = cluster.pod_cgroup(pod, "freezer");
    let state = fs::read_to_string(cgroup.join("freezer.state"))
        .or_else(|_| fs::read_to_string(cgroup.join("cgroup.freeze")));
    !matches!(state.expect("the freezer").trim(), "THAWED" | "0")
}

fn find_worker(agent: i32) -> i32 {
    let is_worker = |pid: &i32| {
        kernel::command_line(*pid) == ["bulkhead-agent", "backup"]
            && kernel::status(*pid).get("PPid") == Some(&agent.to_string())
    };
    kernel::processes().into_iter().find(is_worker).expect("a worker")
}

fn send(pid: i32, signal: Signal) {
    kill(Pid::from_raw(pid), signal).expect("the process runs");
}

#[test]
fn hooks_surround_the_freeze_and_no_crash_leaves_a_pod_frozen() {
    if !can_run(
        "hooks_surround_the_freeze_and_no_crash_leaves_a_pod_frozen",
        &["ip", "nft", "perl"],
    ) {
        return;
    }
    let location = tempfile::tempdir().expect("a directory");
    let cluster = Cluster::up(1, 1);
    cluster.apply(WORKLOAD);
    let pod = cluster.wait_ready("db");
    let name = string_at(&cluster.get("pvc/data"), "/spec/volumeName");
    let path = string_at(&cluster.get(&format!("pv/{name}")), "/spec/local/path");
    let volume = PathBuf::from(format!("/var/lib/bulkhead/{}/node-1/data/{path}", cluster.name));
    cluster.write_file("password", "password");
    let directory = location.path().display().to_string();
    cluster.ctl_ok(&[
        "volume",
        "repository",
        "local",
        &directory,
        "--password-file",
        "password",
    ]);
    let take_file = |name: &str| wait_for(name, TIMEOUT, || fs::remove_file(volume.join(name)).ok());
    let finish_hook = |code: &str| fs::write(volume.join("continue"), code).expect("a file");

    finish_hook("3");
    let failed = cluster.ctl(&["volume", "backup", "data"]);
    assert!(
        failed
            .stderr
            .contains("the pre hook of pod db failed: exit code 3: why"),
        "{failed:?}"
    );
    take_file("waiting");
    take_file("resumed");

    let created = cluster.ctl_ok(&["volume", "backup", "data", "--wait=false"]);
    for (kills_worker, kills_agent) in [(true, false), (false, true), (true, true)] {
        take_file("waiting");
        // The capture opens a changed file, so the lease keeps the pod frozen.
        fs::write(volume.join("leased"), "").expect("a file");
        let lease = Lease::take(&volume.join("leased"));
        finish_hook("0");
        wait_for("the freeze", TIMEOUT, || is_frozen(&cluster, &pod).then_some(()));
        let agent = cluster.process("node-1").pid;
        if kills_agent {
            send(agent, Signal::SIGSTOP);
        }
        if kills_worker {
            send(find_worker(agent), Signal::SIGKILL);
        }
        if kills_agent {
            cluster.kill("node-1");
        }
        if kills_worker && kills_agent {
            drop(lease);
            assert!(is_frozen(&cluster, &pod));
            cluster.bring_up();
            wait_for("the next agent to thaw the pod", TIMEOUT, || {
                (!is_frozen(&cluster, &pod)).then_some(())
            });
        } else {
            // The kernel breaks the lease after 45 seconds.
            wait_for("the survivor to thaw the pod", Duration::from_secs(30), || {
                (!is_frozen(&cluster, &pod)).then_some(())
            });
            drop(lease);
            cluster.bring_up();
        }
    }
    take_file("waiting");
    take_file("resumed");
    finish_hook("0");
    let status = wait_for("the backup", TIMEOUT, || {
        let status = cluster.get(created.split([':', ' ']).next().expect("a name"))["status"].take();
        (status["phase"] == "Succeeded" || status["phase"] == "Failed").then_some(status)
    });
    assert_eq!(status["consistency"], "Frozen+Hooks", "{status}");
    assert!(volume.join("resumed").exists() && !is_frozen(&cluster, &pod));
}
