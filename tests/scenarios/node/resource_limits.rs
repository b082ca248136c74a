//! Measures the effect of resource limits, instead of only reading their configuration.

use std::time::{Duration, Instant};

use tests::cluster::string_at;
use tests::{Cluster, can_run, is_optimized, patient_seconds, wait_for};

/// The allowed relative deviation.
const TOLERANCE: f64 = 0.15;

#[test]
fn block_write_limit_is_enforced_within_fifteen_percent() {
    if !can_run(
        "block_write_limit_is_enforced_within_fifteen_percent",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    cluster.apply(
        r#"
apiVersion: v1
kind: Pod
metadata:
  name: writer
spec:
  terminationGracePeriodSeconds: 0
  containers:
    - name: main
      image: hello:1
      command: ["sleep", "3600"]
      resources:
        limits: {bulkhead.io/write-bps: 10Mi}
      volumeMounts:
        - {name: data, mountPath: /data}
  volumes:
    - name: data
      emptyDir: {}
"#,
    );
    cluster.wait_ready("writer");
    let write = |mebibytes: u32| {
        let script = format!("dd if=/dev/zero of=/data/file bs=1M count={mebibytes} oflag=direct");
        let started = Instant::now();
        cluster.ctl_ok(&["exec", "writer", "--", "sh", "-c", &script]);
        started.elapsed().as_secs_f64()
    };
    // The difference of two runs cancels out the startup time and the token bucket's initial burst.
    let (short, long) = (write(10), write(60));
    let rate = 50.0 / (long - short);
    println!("{rate:.1} MiB/s of 10");
    // A busy machine distorts the difference, but it cannot speed up a write.
    assert!(
        50.0 / long <= 10.0 * (1.0 + TOLERANCE),
        "60 MiB took only {long:.1} s"
    );
    assert!(
        !is_optimized() || (rate / 10.0 - 1.0).abs() <= TOLERANCE,
        "{rate:.1} MiB/s with a limit of 10"
    );
}

#[test]
fn host_port_conflict_keeps_the_second_pod_pending() {
    if !can_run("host_port_conflict_keeps_the_second_pod_pending", &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    for name in ["one", "two"] {
        cluster.apply(&format!(
            "apiVersion: v1\nkind: Pod\nmetadata:\n  name: {name}\nspec:\n  terminationGracePeriodSeconds: 0\n  \
             containers:\n    - name: main\n      image: hello:1\n      command: [httpd, -f, -p, \"80\", -h, /www]\n      \
             ports:\n        - {{containerPort: 80, hostPort: 8080}}\n"
        ));
    }
    let one = wait_for("one of the pods to be ready", Duration::from_secs(30), || {
        let names = ["one", "two"];
        let ready = names
            .iter()
            .find(|name| tests::cluster::is_ready(&cluster.get(&format!("pod/{name}"))));
        ready.map(|name| (*name).to_owned())
    });
    let other = if one == "one" { "two" } else { "one" };
    let why = cluster.ctl(&["why", &format!("pod/{other}")]);
    let output = format!("{}{}", why.stdout, why.stderr);
    assert!(output.contains("8080") || output.contains("port"), "{output}");
    // The host port routes to its pod.
    let node = cluster.get("node/node-1");
    let addresses = node["status"]["addresses"]
        .as_array()
        .cloned()
        .unwrap_or_default();
    let address = addresses
        .iter()
        .find(|address| address["type"] == "InternalIP")
        .map(|address| string_at(address, "/address"))
        .expect("the node's address");
    let page = std::process::Command::new("curl")
        .args([
            "-sS",
            "--fail",
            "--max-time",
            &patient_seconds(10),
            &format!("http://{address}:8080/"),
        ])
        .output()
        .expect("curl");
    assert!(
        String::from_utf8_lossy(&page.stdout).contains("Hello"),
        "{page:?}"
    );
    cluster.ctl_ok(&["delete", &format!("pod/{one}")]);
    cluster.wait_ready(other);
}
