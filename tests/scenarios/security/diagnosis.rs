//! `ctl why` names the isolation layer that stopped a real program, and the change that it proposes lets the program run.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use tests::cluster::run;
use tests::{Cluster, ImageRoot, can_run, wait_for};

const TIMEOUT: Duration = Duration::from_secs(60);
const PING: &str = "/usr/bin/ping";

/// A program that fails under the isolation, and the parts of the explanation.
struct Failure {
    name: &'static str,
    command: &'static [&'static str],
    /// Merged into the pod.
    settings: &'static str,
    expected: &'static [&'static str],
}

const FAILURES: [Failure; 9] = [
    Failure {
        name: "seccomp",
        command: &["sh", "-c", "hostname a; hostname b; hostname c"],
        settings: "{}",
        expected: &["SyscallDenied", "3 calls of sethostname", "EPERM"],
    },
    Failure {
        name: "listener",
        // seccomp(SECCOMP_SET_MODE_FILTER, SECCOMP_FILTER_FLAG_NEW_LISTENER) with a filter that allows everything.
        command: &[
            "perl",
            "-e",
            "$f = pack('SCCL', 6, 0, 0, 0x7fff0000); syscall(317, 1, 8, pack('Sx6P', 1, $f)) >= 0 or die $!",
        ],
        settings: "{}",
        expected: &[
            "SyscallDenied",
            "1 call of seccomp",
            "bulkhead.io/seccomp-listener",
        ],
    },
    Failure {
        name: "pids",
        command: &["sh", "-ec", "for i in 1 2 3 4 5 6 7 8 9 10; do sleep 600 & done"],
        settings: "metadata: {annotations: {bulkhead.io/pids-limit: '8'}}",
        expected: &["PidsLimitReached", "pids.max: 8"],
    },
    Failure {
        name: "ping",
        command: &[PING, "-c", "1", "127.0.0.1"],
        settings: "{}",
        expected: &["MissingCapability", "/usr/bin/ping: cap_net_raw=ep"],
    },
    Failure {
        name: "ping-from-shell",
        command: &["sh", "-ec", "/usr/bin/ping -c 1 127.0.0.1; true"],
        settings: "{}",
        expected: &["MissingCapability", "/usr/bin/ping: cap_net_raw=ep"],
    },
    Failure {
        name: "chown",
        command: &["sh", "-ec", "touch /tmp/a; chown 5 /tmp/a"],
        settings: "spec: {containers: [{name: main, securityContext: {capabilities: {drop: [CHOWN]}}}]}",
        expected: &["MissingCapability", "without CHOWN"],
    },
    Failure {
        name: "unmapped",
        command: &["sh", "-ec", "touch /tmp/a; chown 100000 /tmp/a"],
        settings: "{}",
        expected: &["UnmappedID", "0 to 65535"],
    },
    Failure {
        name: "read-only",
        command: &["touch", "/tmp/a"],
        settings: "spec: {containers: [{name: main, securityContext: {readOnlyRootFilesystem: true}}]}",
        expected: &["ReadOnlyRoot", "could not write /tmp/a"],
    },
    Failure {
        name: "socket",
        // Without the filter, an unknown address family fails with EAFNOSUPPORT instead of ENOSYS.
        command: &["perl", "-e", "socket(S, 99, 1, 0) or $! != 38 or die $!"],
        settings: "{}",
        expected: &["SyscallDenied", "socket(family 99)", "ENOSYS"],
    },
];

/// Merges YAML as a strategic merge patch does for these pods, whose only list with a merge key has one container.
fn merge(into: &mut Value, patch: &Value) {
    let Some(fields) = patch.as_object() else {
        return *into = patch.clone();
    };
    for (key, value) in fields {
        match key.as_str() {
            "containers" => merge(&mut into[key][0], &value[0]),
            _ => merge(&mut into[key], value),
        }
    }
}

fn pod(name: &str, command: &[&str], patches: &[&str]) -> String {
    let mut pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name},
        "spec": {
            "restartPolicy": "Never",
            "terminationGracePeriodSeconds": 0,
            "containers": [{"name": "main", "image": "tools:1", "command": command}],
        },
    });
    for patch in patches {
        merge(
            &mut pod,
            &serde_saphyr::from_str(patch).unwrap_or_else(|error| panic!("{patch}: {error}")),
        );
    }
    pod.to_string()
}

/// Imports Debian's ping with its file capability, which only a tar archive preserves, and Perl.
fn import_tools(cluster: &Cluster) {
    let image = ImageRoot::new(cluster, "tools");
    for program in [PING, "/usr/bin/perl"].map(Path::new) {
        image.add_program(program, program);
    }
    let archive = cluster.directory().join("tools.tar");
    let script = r#"setcap cap_net_raw+ep "$1$2" && tar --xattrs --xattrs-include=security.capability -C "$1" -cf "$3" ."#;
    let packed = run(Command::new("sh")
        .args(["-c", script, "sh"])
        .arg(image.path())
        .arg(PING)
        .arg(&archive));
    assert_eq!(packed.code, 0, "{}", packed.stderr);
    cluster.ctl_ok(&["image", "import", &archive.display().to_string(), "tools:1"]);
}

fn assert_final_phase(cluster: &Cluster, name: &str, expected: &str) {
    let target = format!("pod/{name}");
    let phase = cluster.wait_for_final_phase(name);
    assert_eq!(phase, expected, "{}", cluster.ctl(&["why", &target]).stdout);
}

/// Returns the YAML that `ctl why` prints below a hint.
fn proposed_patch(why: &str) -> String {
    Vec::from_iter(why.lines().filter_map(|line| line.strip_prefix("       "))).join("\n")
}

#[test]
fn each_isolation_layer_is_named_with_a_change_that_works() {
    let test = "each_isolation_layer_is_named_with_a_change_that_works";
    if !can_run(test, &["ip", "nft", "ping", "perl", "setcap"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    import_tools(&cluster);
    start_running_pods(&cluster);
    for failure in &FAILURES {
        cluster.apply(&pod(failure.name, failure.command, &[failure.settings]));
    }
    for Failure {
        name,
        command,
        settings,
        expected,
    } in &FAILURES
    {
        assert_final_phase(&cluster, name, "Failed");
        let why = cluster.wait_for_diagnosis(&format!("pod/{name}"), expected);
        assert!(
            why.contains(&format!("error: pod/{name}: {}", expected[0])),
            "{why}"
        );
        cluster.apply(&pod(
            &format!("{name}-fixed"),
            command,
            &[settings, &proposed_patch(&why)],
        ));
    }
    for failure in &FAILURES {
        assert_final_phase(&cluster, &format!("{}-fixed", failure.name), "Succeeded");
    }
    check_running_pods(&cluster);
    check_evidence_survives_the_agent(&cluster);
}

fn start_running_pods(cluster: &Cluster) {
    let limited = "spec: {containers: [{name: main, resources: {limits: {cpu: 50m}}}]}";
    cluster.apply(&pod(
        "throttled",
        &["sh", "-c", "while :; do :; done"],
        &[limited],
    ));
    // clone3 fails with ENOSYS, and an error message about a writable root proves nothing.
    let healthy = "syscall(435, 0, 0); print STDERR qq(/tmp/a: Read-only file system\\n); sleep 600";
    cluster.apply(&pod("healthy", &["perl", "-e", healthy], &[]));
    // io_uring_setup, as a feature test and as a flood.
    let flood = "for (1..5000) { syscall(425, 0, 0); $! == 38 or die $! } sleep 600";
    cluster.apply(&pod("flood", &["perl", "-e", flood], &[]));
    cluster.apply(&pod(
        "looping",
        &["hostname", "a"],
        &["spec: {restartPolicy: Always}"],
    ));
    let excessive = "metadata: {annotations: {bulkhead.io/pids-limit: '1000000'}}";
    cluster.apply(&pod("excessive", &["true"], &[excessive]));
}

fn check_running_pods(cluster: &Cluster) {
    cluster.wait_for_diagnosis("pod/throttled", &["CPUThrottled", "limit of 50m", "nr_throttled"]);
    cluster.wait_for_diagnosis("pod/excessive", &["--pids-limit-max"]);
    let why = cluster.wait_for_diagnosis("pod/flood", &["5000 calls of io_uring_setup", "Fine"]);
    assert!(!why.contains("error:"), "{why}");

    wait_for("the output", TIMEOUT, || {
        cluster
            .ctl(&["logs", "healthy"])
            .stdout
            .contains("/tmp/a")
            .then_some(())
    });
    let why = cluster.wait_for_diagnosis("pod/healthy", &["Fine"]);
    assert_eq!(why.lines().count(), 1, "{why}");
    // An exec process has its own filter, and a program that cannot be executed writes nothing to the log.
    assert_ne!(cluster.ctl(&["exec", "healthy", "--", "hostname", "a"]).code, 0);
    assert_ne!(cluster.ctl(&["exec", "healthy", "--", PING]).code, 0);
    cluster.wait_for_diagnosis("pod/healthy", &["1 call of sethostname", "NET_RAW"]);
    assert!(
        cluster
            .ctl_ok(&["inspect", "pod/healthy"])
            .contains("1 call of sethostname")
    );
}

fn check_evidence_survives_the_agent(cluster: &Cluster) {
    cluster.kill("node-1");
    cluster.bring_up();
    cluster.wait_for_diagnosis("pod/flood", &["5000 calls of io_uring_setup"]);
    cluster.wait_for_diagnosis("pod/ping", &["error: pod/ping: MissingCapability"]);
    cluster.wait_for_diagnosis(
        "pod/looping",
        &["CrashLoopBackOff", "error: pod/looping: SyscallDenied"],
    );
}
