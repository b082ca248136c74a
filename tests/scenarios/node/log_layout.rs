//! Pod logs in the kubelet's layout, read by a real log shipper.

use std::fs;
use std::path::{Path, PathBuf};

use tests::cluster::string_at;
use tests::{Cluster, ImageRoot, can_run, machine, wait_for};

use super::{TIMEOUT, pod};

/// Lines per batch. Each has 4,000 bytes, so the second and the third batch each cross a rotation at 10 MiB.
const BATCH_LINES: usize = 2_000;
const BATCHES: usize = 3;

/// rsyslog with only `/var/log` of the node. It records the file name and the number of each line.
const SHIPPER: &str = r#"
apiVersion: v1
kind: ConfigMap
metadata: {name: rsyslog}
data:
  rsyslog.conf: |
    global(workDirectory="/out")
    module(load="imfile")
    template(name="line" type="string" string="%$!metadata!filename% %msg:F,32:4%\n")
    ruleset(name="ship") { action(type="omfile" file="/out/lines" template="line") }
    input(type="imfile" file="/var/log/containers/writer_*.log" tag="pod" addMetadata="on" ruleset="ship")
---
apiVersion: v1
kind: Pod
metadata: {name: shipper}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: main
    image: rsyslog:1
    command: [/bin/rsyslogd, -n, -iNONE, -f, /etc/rsyslog/rsyslog.conf]
    volumeMounts:
    - {name: config, mountPath: /etc/rsyslog}
    - {name: logs, mountPath: /var/log, readOnly: true}
    - {name: out, mountPath: /out}
  volumes:
  - {name: config, configMap: {name: rsyslog}}
  - {name: logs, hostPath: {path: VAR_LOG, type: Directory}}
  - {name: out, hostPath: {path: OUT, type: DirectoryOrCreate}}
"#;

/// Removes the agent's mount, which outlives the agent.
struct Unmount(PathBuf);

impl Drop for Unmount {
    fn drop(&mut self) {
        if let Err(error) = nix::mount::umount2(&self.0, nix::mount::MntFlags::MNT_DETACH) {
            eprintln!("cannot unmount {}: {error}", self.0.display());
        }
    }
}

fn start_shipper(cluster: &Cluster, var_log: &Path, out: &Path) {
    let image = ImageRoot::new(cluster, "rsyslog-image");
    let program = machine::which("rsyslogd").expect("rsyslogd is installed");
    image.add_program(&program, Path::new("/bin/rsyslogd"));
    for module in ["imfile", "lmnet"] {
        let module = Path::new("/usr/lib/x86_64-linux-gnu/rsyslog").join(format!("{module}.so"));
        image.add_program(&module, &module);
    }
    image.import(cluster, "rsyslog:1");
    let manifest = SHIPPER.replace("OUT", &out.display().to_string());
    cluster.apply(&manifest.replace("VAR_LOG", &var_log.display().to_string()));
    cluster.wait_ready("shipper");
}

/// Makes the writer's container print the lines with these numbers.
fn write_lines(cluster: &Cluster, first: usize, last: usize) {
    let script = format!(
        "seq {first} {last} | sed 's/$/ {}/' >/proc/1/fd/1",
        "x".repeat(4_000)
    );
    cluster.ctl_ok(&["exec", "writer", "--", "sh", "-c", &script]);
}

#[test]
fn shipper_of_var_log_containers_receives_every_line_across_rotations() {
    let name = "shipper_of_var_log_containers_receives_every_line_across_rotations";
    if !can_run(name, &["ip", "nft", "ldd", "rsyslogd"]) {
        return;
    }
    let var_log = tempfile::tempdir().expect("a directory");
    let (pods, containers) = (var_log.path().join("pods"), var_log.path().join("containers"));
    let flag = format!("--agent-arg=--kubelet-log-dir={}", var_log.path().display());
    let cluster = Cluster::up_with(1, 1, &[&flag]);
    let _mount = Unmount(pods.clone());
    cluster.import_hello();
    let out = cluster.directory().join("out");
    start_shipper(&cluster, var_log.path(), &out);
    cluster.apply(&pod("writer", "", "", "exec sleep 600"));
    let writer = cluster.wait_ready("writer");
    let id = string_at(&writer, "/status/containerStatuses/0/containerID").replace("bulkhead://", "");
    assert_eq!(id.len(), 64, "{id}");
    let link = format!("writer_default_main-{id}.log");

    let mut expected = String::new();
    for batch in 0..BATCHES {
        let (first, last) = (batch * BATCH_LINES + 1, (batch + 1) * BATCH_LINES);
        write_lines(&cluster, first, last);
        expected.extend((first..=last).map(|number| format!("/var/log/containers/{link} {number}\n")));
        let shipped = wait_for("the shipper to read a batch", TIMEOUT, || {
            let lines = fs::read_to_string(out.join("lines")).ok();
            lines.filter(|lines| lines.len() >= expected.len())
        });
        let difference = shipped
            .lines()
            .zip(expected.lines())
            .find(|(one, other)| one != other);
        assert_eq!(difference, None, "batch {batch}");
    }
    let directory = format!("default_writer_{}/main", string_at(&writer, "/metadata/uid"));
    let files = |top: &Path| fs::read_dir(top.join(&directory)).expect("the logs").count();
    let own = PathBuf::from(format!("/var/log/bulkhead/{}/node-1/pods", cluster.name));
    assert_eq!(
        (files(&pods), files(&own)),
        (3, 3),
        "two rotations, at both paths"
    );

    // The pods of an older version have no links either.
    cluster.kill("node-1");
    fs::remove_file(containers.join(&link)).expect("the link");
    fs::write(containers.join("foreign.log"), "").expect("a file");
    cluster.bring_up();
    wait_for("the new agent to restore the link", TIMEOUT, || {
        containers.join(&link).exists().then_some(())
    });
    assert!(containers.join("foreign.log").exists());
    let mounts = fs::read_to_string("/proc/self/mountinfo").expect("the mount table");
    assert_eq!(mounts.matches(&format!(" {} ", pods.display())).count(), 1);
}
