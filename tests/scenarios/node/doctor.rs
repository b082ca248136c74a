//! `ctl doctor` names the faults of a host, and a faulty node gets no pods.

use std::collections::BTreeSet;
use std::fs;
use std::net::{TcpListener, UdpSocket};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::Command;

use nix::sched::{CloneFlags, unshare};
use serde_json::Value;
use tests::cluster::{run, string_at};
use tests::{Cluster, Output, can_run, machine};

use super::{TOOLS, pod};

const HOST_TOOLS: &[&str] = &["ip", "nft", "tc", "unshare", "setpriv", "findmnt"];
const SLEEP: &str = "exec sleep 3600";

/// Prepares a healthy host in a new mount namespace. Every change to a mount of the machine is a bind mount or an unmount, which affect
/// only that namespace.
const HEALTHY_HOST: &str = r#"
mount -t tmpfs host "$HOME"; cd "$HOME"; mkdir data config
mount -t tmpfs -o size=1m data data
echo 'nameserver 127.0.0.1' >resolv.conf; mount --bind resolv.conf /etc/resolv.conf
if [ -d /etc/ufw ]; then mount -t tmpfs empty /etc/ufw; fi
install /dev/null runtime
printf 'BULKHEAD_%s\n' "DATA_DIR=$PWD/data/agent" "RUNTIME=$PWD/runtime" >config/agent.env
export BULKHEAD_CONFIG_DIR=$PWD/config
hierarchy() { findmnt -fno TARGET -t cgroup -O "$1" || echo /sys/fs/cgroup; }
disable_controller() {
    list=/sys/fs/cgroup/cgroup.controllers
    if [ -e $list ]; then sed "s/$1//" $list >list; mount --bind list $list; else umount -l "$(hierarchy "$1")"; fi
}
doctor() { status=0; "$@" "$BIN/ctl" doctor -o json || status=$?; ! ls -A data | grep host-check || exit 9; exit $status; }
"#;

/// The script that creates each fault, and the finding that must name it.
const FAULTS: &[(&str, &str)] = &[
    ("disable_controller memory", "error MemoryCgroupDisabled"),
    ("disable_controller pids", "error CgroupControllerMissing"),
    (
        "mount -o remount,bind,ro $(hierarchy pids)",
        "error CgroupReadOnly",
    ),
    // The limit belongs to the new user namespace.
    (
        r#"doctor unshare -Urmn sh -ec 'echo 0 >/proc/sys/user/max_user_namespaces; exec "$@"' sh"#,
        "error UserNamespacesDisabled",
    ),
    (
        "mkdir l u w; mount -t overlay -o lowerdir=l,upperdir=u,workdir=w overlay data",
        "error OverlayUnsupported",
    ),
    (
        "mount -o remount,bind,ro data",
        "error DirectoryReadOnly, skipped Inconclusive",
    ),
    ("mount -o remount,bind,noexec data", "warning DirectoryNoExec"),
    ("head -c 1000k /dev/zero >data/filler", "error DiskFull"),
    ("chmod -x runtime", "error RuntimeMissing"),
    ("mount --bind /dev/null $(command -v nft)", "error NftMissing"),
    ("mount --bind /dev/null $(command -v tc)", "warning TcMissing"),
    (": >resolv.conf", "warning NoNameserver"),
    (
        ": >roots.pem; export SSL_CERT_FILE=$PWD/roots.pem; unset SSL_CERT_DIR",
        "warning RootCertificatesMissing",
    ),
    ("touch -d '1 year' runtime", "warning ClockBehind"),
    (
        "nft 'table inet filter { chain input { type filter hook input priority 0; policy drop; }; }'",
        "warning FirewallActive",
    ),
    (
        "nft 'table inet own { chain forward { type filter hook forward priority 0; policy drop; }; }'",
        "warning FirewallActive",
    ),
    (
        "nft 'table ip filter { chain FORWARD { type filter hook forward priority 0; policy drop; }; }'",
        "",
    ),
    (
        "mount -t tmpfs -o size=1m small /var/lib; mkdir -p /var/lib/bulkhead/controller",
        "error DiskFull",
    ),
    (
        "ip link add other up type vxlan id 9 dstport 4789",
        "warning PortInUse",
    ),
    (
        "echo BULKHEAD_BACKEND=none >>config/agent.env",
        "error InvalidSetting",
    ),
    ("echo '{' >config/node.json", "error IdentityUnusable"),
    (
        "doctor setpriv --bounding-set -net_admin",
        "error BridgeUnsupported, error NftablesUnsupported, error VethUnsupported, error VxlanUnsupported",
    ),
];

/// Runs a script and then `ctl doctor` on a healthy host without a cluster. `listen` opens sockets in the host's network namespace.
fn check_host<T>(script: &str, listen: impl FnOnce() -> T + Send) -> Output {
    let home = tempfile::tempdir().expect("a directory");
    let check = || {
        unshare(CloneFlags::CLONE_NEWNET).expect("a network namespace");
        let _sockets = listen();
        run(Command::new("unshare")
            .args(["--mount", "sh", "-ec", &format!("{HEALTHY_HOST}{script}\ndoctor")])
            .env("BIN", machine::binaries().canonicalize().expect("the programs"))
            .env("HOME", home.path())
            .env("BULKHEAD_CONFIG", home.path().join("none.yaml")))
    };
    std::thread::scope(|scope| scope.spawn(check).join().expect("the check"))
}

/// Returns the sorted findings, except those about NTP, which the test's machine may lack, and about the test's tmpfs.
fn summarize(output: &Output) -> String {
    let report: Value = serde_json::from_str(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    let findings = report["findings"].as_array().expect("findings").iter();
    let mut names = BTreeSet::from_iter(
        findings.map(|it| format!("{} {}", string_at(it, "/severity"), string_at(it, "/reason"))),
    );
    names.remove("warning ClockUnsynchronized");
    names.remove("warning DirectoryInMemory");
    Vec::from_iter(names).join(", ")
}

#[track_caller]
fn assert_output(output: &Output, code: i32, parts: &[&str]) {
    assert!(
        output.code == code && parts.iter().all(|part| output.stdout.contains(part)),
        "{parts:?}: {output:?}"
    );
}

#[test]
fn doctor_names_each_host_fault_and_no_other() {
    if !can_run("doctor_names_each_host_fault_and_no_other", HOST_TOOLS) {
        return;
    }
    for (script, expected) in [("", "")].iter().chain(FAULTS) {
        let output = check_host(script, || ());
        assert_eq!(summarize(&output), *expected, "{script}: {output:?}");
        assert_eq!(output.code, i32::from(expected.contains("error")), "{script}");
    }
    let output = check_host("", || {
        (
            UdpSocket::bind("0.0.0.0:53").expect("DNS"),
            TcpListener::bind("0.0.0.0:80").expect("HTTP"),
        )
    });
    assert_output(&output, 1, &[") uses port 53,", ") uses port 80,"]);
    let output = check_host("PATH=$BIN:$PATH", || {
        [53, 6443].map(|port| TcpListener::bind(("0.0.0.0", port)).expect("a port"))
    });
    assert_output(
        &output,
        1,
        &[") uses port 53,", "port 6443, which the controller"],
    );

    assert_output(&check_host("", || ()), 0, &["/data is on tmpfs"]);

    let paste_fix = r#"mount -o remount,noexec data; eval "$("$BIN/bulkhead-agent" doctor | grep -o 'mount -o remount,exec[^`]*')""#;
    assert_eq!(summarize(&check_host(paste_fix, || ())), "");
}

#[test]
fn faulty_node_keeps_its_pods_and_gets_new_ones_after_the_fix() {
    if !can_run(
        "faulty_node_keeps_its_pods_and_gets_new_ones_after_the_fix",
        TOOLS,
    ) {
        return;
    }
    let programs = tempfile::tempdir().expect("a directory");
    let built = machine::binaries().canonicalize().expect("the programs");
    let install = |name| symlink(built.join(name), programs.path().join(name)).expect("a symlink");
    ["ctl", "bulkhead-controller", "bulkhead-agent", "bulkhead-runtime"]
        .into_iter()
        .for_each(install);
    let cluster = Cluster::up_from(programs.path(), 1, 1, &[]);
    cluster.import_hello();
    cluster.apply(&pod("old", "", "", SLEEP));
    let old = cluster.wait_ready("old");
    let pids = cluster.container_pids(&old);

    let runtime = programs.path().join("bulkhead-runtime");
    fs::remove_file(&runtime).expect("the runtime");
    let parts = [
        "error: node/node-1: RuntimeUnavailable",
        "reinstall bulkhead-agent",
    ];
    cluster.wait_for_diagnosis("node/node-1", &parts);
    assert_output(&cluster.ctl(&["doctor", "--only", "cluster"]), 1, &parts);
    cluster.wait_for_output(&["get", "nodes"], &[" Ready,RuntimeUnavailable "]);
    cluster.apply(&pod("new", "", "", SLEEP));
    cluster.wait_for_diagnosis("pod/new", &["with RuntimeUnavailable"]);
    assert_eq!(string_at(&cluster.get("pod/new"), "/spec/nodeName"), "");

    install("bulkhead-runtime");
    cluster.wait_ready("new");
    assert!(
        !cluster
            .get("node/node-1")
            .to_string()
            .contains("RuntimeUnavailable")
    );
    cluster.wait_for_output(&["doctor", "--only", "cluster"], &["errors: 0"]);
    cluster.wait_ready("old");
    assert_eq!(cluster.container_pids(&old), pids);

    // The ports and chains of a running agent are no fault.
    let netns = format!("--net=/proc/{}/ns/net", cluster.process("node-1").pid);
    let beside = run(Command::new("nsenter")
        .arg(netns)
        .arg(built.join("bulkhead-agent"))
        .args(["doctor", "-o", "json", "--data-dir"])
        .arg(super::data_dir(&cluster)));
    assert!(beside.stdout.starts_with('['), "{beside:?}");
    assert!(
        !beside.stdout.contains("PortInUse") && !beside.stdout.contains("policy drop"),
        "{beside:?}"
    );

    // A pod that cannot get a new sandbox reports that error instead of CrashLoopBackOff.
    fs::remove_file(&runtime).expect("the runtime");
    cluster.kill_monitor(&old);
    let waiting = "jsonpath={.status.containerStatuses[0].state.waiting.message}";
    cluster.wait_for_output(
        &["get", "pod/old", "-o", waiting],
        &["Failed to create pod sandbox"],
    );
    install("bulkhead-runtime");
    cluster.wait_ready("old");
}

const PLANTED_SECRETS: &str = "
{apiVersion: v1, kind: Secret, metadata: {name: s}, stringData: {key: PLANTED}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: c}, data: {key: PLANTED}}
---
apiVersion: v1
kind: Pod
metadata: {name: leaky, labels: {a: PLANTED}, annotations: {a: PLANTED}}
spec:
  restartPolicy: Never
  containers:
    - name: main
      image: 'hello:1'
      command: [sh, -c, 'echo PLANTED; echo PLANTED >/dev/termination-log; exit 7']
      args: [PLANTED]
      env: [{name: A, value: PLANTED}]
      envFrom: [{secretRef: {name: s}}]
---
{apiVersion: v1, kind: Pod, metadata: {name: broken}, spec: {containers: [{name: main, image: 'hello:1', command: [PLANTED]}]}}
";

#[test]
fn bundle_has_no_secrets_and_needs_no_permission_or_controller() {
    if !can_run(
        "bundle_has_no_secrets_and_needs_no_permission_or_controller",
        TOOLS,
    ) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    cluster.apply(PLANTED_SECRETS);
    cluster.ctl_ok(&["annotate", "node/node-1", "a=PLANTED"]);
    cluster.wait_for_final_phase("leaky");
    cluster.wait_for_output(&["events"], &["PLANTED"]);
    cluster.write_file(
        "agent.env",
        "HTTPS_PROXY=http://user:PLANTED@127.0.0.1:1\nBULKHEAD_TOKEN=PLANTED\n",
    );
    cluster.write_file("node.json", r#"{"endpoints": "PLANTED"}"#);
    let unpack = |name: &str| {
        run(Command::new("tar")
            .arg("-xOf")
            .arg(cluster.directory().join(name)))
    };
    let mut doctor = cluster.command(&["doctor", "--bundle", "all.tar"]);
    doctor
        .env("BULKHEAD_CONFIG_DIR", cluster.directory())
        .env("BULKHEAD_DATA_DIR", cluster.directory());
    assert_output(&run(&mut doctor), 1, &["checked this host and the cluster"]);
    let bundle = unpack("all.tar");
    assert_output(
        &bundle,
        0,
        &[
            "IdentityUnusable",
            r#""exitCode":7"#,
            "kernelVersion",
            "involvedObject",
            r#""omissions": []"#,
        ],
    );
    for secret in ["PLANTED", "UExBTlRF", "-----BEGIN"] {
        assert!(!bundle.stdout.contains(secret), "{secret}: {}", bundle.stdout);
    }
    let file = fs::metadata(cluster.directory().join("all.tar")).expect("the bundle");
    assert_eq!(file.permissions().mode() & 0o777, 0o600);

    let bundle_as =
        |config: &str, name: &str| cluster.ctl_as(config, &["doctor", "--only", "cluster", "--bundle", name]);
    let again = bundle_as("config.yaml", "all.tar");
    assert!(
        again.code == 1 && again.stderr.contains("File exists"),
        "{again:?}"
    );
    assert_eq!(unpack("all.tar").stdout, bundle.stdout);

    cluster.ctl_ok(&["auth", "issue", "ann", "--ttl", "1h"]);
    assert_output(
        &bundle_as("ann.yaml", "ann.tar"),
        0,
        &[
            "skipped: nodes: Forbidden",
            "warning: context: CertificateExpiring",
        ],
    );
    assert_output(&unpack("ann.tar"), 0, &[r#""subject": "Pod""#]);
    cluster.ctl_ok(&["create", "rolebinding", "ann", "--clusterrole=view", "--user=ann"]);
    cluster.ctl_as(
        "ann.yaml",
        &["doctor", "--only=cluster", "-n", "default", "--bundle=own.tar"],
    );
    assert_output(&unpack("own.tar"), 0, &[r#""exitCode":7"#]);

    cluster.kill("controller-1");
    assert_output(
        &bundle_as("config.yaml", "down.tar"),
        3,
        &["error: cluster: Unreachable"],
    );
    assert_output(&unpack("down.tar"), 0, &["Unreachable"]);
}
