//! An upgrade preserves the state that nodes hold outside pods: volumes, Service and policy rules, DNS and the ingress controller.

use std::process::Command;
use std::time::Duration;

use tests::cluster::{run, string_at};
use tests::{Cluster, Output, machine, patient, wait_for};

use super::{Ctl, MINUTE, agent_level, pids_by_pod, released_binaries};

/// The first schema level that has every kind in [`APPLICATION`].
const APPLICATION_LEVEL: u64 = 11;

pub(super) const APPLICATION: &str = "\
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: store}
spec:
  serviceName: store
  selector: {matchLabels: {app: store}}
  template:
    metadata: {labels: {app: store, kept: 'yes'}}
    spec:
      terminationGracePeriodSeconds: 0
      nodeSelector: {kubernetes.io/hostname: node-1}
      containers:
      - name: main
        image: hello:1
        command: [httpd, -f, -p, '80', -h, /data]
        volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Mi}}}
---
apiVersion: v1
kind: Service
metadata: {name: store}
spec: {selector: {app: store}, ports: [{port: 80}], sessionAffinity: ClientIP}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: only-http}
spec: {podSelector: {matchLabels: {app: store}}, ingress: [{ports: [{port: 80}]}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: store}
spec:
  rules:
  - host: store.test
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: store, port: {number: 80}}}}]}
---
apiVersion: batch/v1
kind: Job
metadata: {name: done}
spec:
  template:
    metadata: {labels: {app: done}}
    spec: {restartPolicy: Never, containers: [{name: main, image: 'hello:1', command: [echo, finished]}]}
---
apiVersion: v1
kind: Pod
metadata: {name: client, labels: {kept: 'yes'}}
spec:
  terminationGracePeriodSeconds: 0
  nodeSelector: {kubernetes.io/hostname: node-2}
  containers: [{name: main, image: 'hello:1', command: [sleep, '3600']}]
";

/// Requests the volume's content from the ingress controller at a node's address.
pub(super) fn fetch_through_ingress(address: &str) -> Output {
    let seconds = patient(Duration::from_secs(5)).as_secs().to_string();
    run(Command::new("curl")
        .args(["-sS", "--noproxy", "*", "--max-time", &seconds])
        .args(["-H", "Host: store.test", address]))
}

/// Reads the volume's content through DNS and the Service, and through the ingress controller of each node.
#[track_caller]
pub(super) fn assert_serves(cluster: &Cluster) {
    wait_for("the page through the Service", MINUTE, || {
        let script = "timeout 5 wget -q -O - http://store.default.svc.cluster.local/";
        (cluster.ctl(&["exec", "client", "--", "sh", "-c", script]).stdout == "stored\n").then_some(())
    });
    for node in ["10.89.0.11", "10.89.0.12"] {
        wait_for("the page through the Ingress", MINUTE, || {
            (fetch_through_ingress(node).stdout == "stored\n").then_some(())
        });
    }
    let [finished] = &cluster.list("pods", "app=done")[..] else {
        panic!("the Job must have exactly one pod");
    };
    wait_for("the log of the finished pod", MINUTE, || {
        (cluster
            .ctl(&["logs", &string_at(finished, "/metadata/name")])
            .stdout
            == "finished\n")
            .then_some(())
    });
}

#[test]
fn volumes_services_dns_and_ingress_survive_an_upgrade() {
    let test = "volumes_services_dns_and_ingress_survive_an_upgrade";
    let Some(released) = released_binaries(test) else {
        return;
    };
    let cluster = Cluster::up_from(&released, 1, 2, &[]);
    if agent_level(&cluster, "node-1") < APPLICATION_LEVEL {
        machine::skip(test, "this release has no volumes, Services or Ingresses");
        return;
    }
    let old = Ctl {
        cluster: &cluster,
        programs: &released,
    };
    cluster.import_hello();
    old.apply(APPLICATION);
    cluster.wait_all_ready("kept=yes", 2, MINUTE);
    old.ok(&["wait", "job/done", "--for=condition=Complete", "--timeout=60s"]);
    old.ok(&[
        "exec",
        "store-0",
        "--",
        "sh",
        "-c",
        "echo stored > /data/index.html",
    ]);
    assert_serves(&cluster);
    let before = pids_by_pod(&cluster);

    for process in ["node-2", "controller-1", "node-1"] {
        cluster.upgrade(process, &machine::binaries());
        assert_serves(&cluster);
        assert_eq!(
            pids_by_pod(&cluster),
            before,
            "the upgrade of {process} restarted containers"
        );
    }
    let applied = old.apply(APPLICATION);
    assert!(
        applied.lines().all(|line| line.ends_with("unchanged")),
        "{applied}"
    );

    // A scheduled backup keeps working before its `ctl` is upgraded.
    wait_for("the newest schema level", MINUTE, || {
        let newest = cluster
            .write_file("newest.yaml", super::NEWEST_LEVEL_OBJECT)
            .display()
            .to_string();
        (cluster.ctl(&["apply", "-f", &newest]).code == 0).then_some(())
    });
    old.ok(&[
        "cluster",
        "backup",
        "upgraded.backup",
        "--new-key-file",
        "backup.key",
    ]);
    cluster.ctl_ok(&["cluster", "verify", "upgraded.backup", "--key-file", "backup.key"]);

    // A new pod finds the volume and the image that the release stored.
    cluster.ctl_ok(&["delete", "pod/store-0"]);
    cluster.wait_all_ready("kept=yes", 2, MINUTE);
    assert_serves(&cluster);
}
