//! Tests client libraries that must be compiled. `tests/run clients` builds them and sets `BULKHEAD_KUBE_CLIENT`.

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
