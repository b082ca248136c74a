//! Tests client libraries that must be compiled. `tests/run clients` builds them and sets `BULKHEAD_KUBE_CLIENT` and
//! `BULKHEAD_CGROUP_LIMITS`.

use std::process::Command;

use tests::tools::{kubeconfig, run_checked};
use tests::{Cluster, can_run, machine};

const ECHO: &str = "\
apiVersion: v1
kind: Pod
metadata: {name: echo}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: main
    image: hello:1
    command: [sh, -c, 'echo begun; exec nc -ll -p 7000 -e cat']
    readinessProbe: {tcpSocket: {port: 7000}, periodSeconds: 1}
";

const LIMITED: &str = "\
apiVersion: v1
kind: Pod
metadata: {name: limited, annotations: {bulkhead.io/pids-limit: '300'}}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: main
    image: hello:1
    command: [sleep, '3600']
    resources:
      requests: {cpu: 250m, memory: 32Mi}
      limits: {cpu: 500m, memory: 64Mi}
";

#[test]
fn kube_rs_client_works() {
    let test = "kube_rs_client_works";
    let Some(program) = std::env::var_os("BULKHEAD_KUBE_CLIENT") else {
        machine::skip(
            test,
            "needs the program of tests/clients/kube: `tests/run clients` builds it",
        );
        return;
    };
    if !can_run(test, &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    cluster.apply(ECHO);
    cluster.wait_ready("echo");
    let mut command = Command::new("timeout");
    command
        .arg("120")
        .arg(program)
        .env("KUBECONFIG", kubeconfig(&cluster));
    assert_eq!(run_checked(&mut command), "done\n");
}

/// Covers the cgroup version of the host. `tests/vm/steps/limits` has the same assertion for cgroup v2.
#[test]
fn cgroups_rs_reads_the_limits_of_the_manifest() {
    let test = "cgroups_rs_reads_the_limits_of_the_manifest";
    let Some(program) = std::env::var_os("BULKHEAD_CGROUP_LIMITS") else {
        machine::skip(
            test,
            "needs the program of tests/clients/cgroups: `tests/run clients` builds it",
        );
        return;
    };
    if !can_run(test, &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    cluster.apply(LIMITED);
    let pod = cluster.wait_ready("limited");
    let pid = cluster.container_pids(&pod)[0];
    let limits = run_checked(Command::new(program).arg(pid.to_string()));
    assert_eq!(limits, "cpu=50000/100000 memory=67108864 pids=300\n");
}
