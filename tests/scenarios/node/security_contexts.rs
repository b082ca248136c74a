//! Security contexts that Kubernetes accepts run here, and Bulkhead reports the parts that have no effect.

use std::path::Path;

use tests::{Cluster, can_run, wait_for};

use super::{TIMEOUT, TOOLS, pod};

const SLEEP: &str = "exec sleep 600";

/// Applies a manifest and returns the warnings.
fn apply(cluster: &Cluster, manifest: &str) -> String {
    let file = cluster.write_file("pod.yaml", manifest).display().to_string();
    let output = cluster.ctl(&["apply", "-f", &file]);
    assert_eq!(output.code, 0, "{output:?}");
    output.stderr
}

fn capabilities_without_effect_are_reported(cluster: &Cluster) {
    let context =
        "securityContext: {capabilities: {add: [SYS_NICE, IPC_LOCK, SYS_RESOURCE, MKNOD, NET_ADMIN]}},";
    let warnings = apply(cluster, &pod("eager", "", context, SLEEP));
    cluster.wait_ready("eager");
    let inspected = cluster.ctl_ok(&["inspect", "eager"]);
    for name in ["SYS_NICE", "IPC_LOCK", "SYS_RESOURCE", "MKNOD"] {
        assert!(warnings.contains(&format!("{name} has no effect")), "{warnings}");
        let rows: Vec<&str> = inspected.lines().filter(|line| line.contains(name)).collect();
        assert!(rows.len() == 1 && rows[0].contains("no effect"), "{inspected}");
    }
    assert!(!warnings.contains("NET_ADMIN") && inspected.contains("NET_ADMIN"));

    // CAP_SYS_RESOURCE is bit 24. Without it, the agent cannot raise a hard limit.
    let status = tests::kernel::status(cluster.process("node-1").pid);
    if u64::from_str_radix(status["CapEff"].trim(), 16).expect("CapEff") & (1 << 24) != 0 {
        let script = "ulimit -l && busybox renice -n -5 -p 1";
        assert_eq!(
            cluster.ctl_ok(&["exec", "eager", "--", "sh", "-c", script]),
            "unlimited\n"
        );
    }
}

fn selinux_options_do_not_block_a_node_without_selinux(cluster: &Cluster) {
    if Path::new("/sys/fs/selinux/enforce").exists() {
        return;
    }
    let context = "securityContext: {seLinuxOptions: {level: 's0:c1,c2'}},";
    apply(cluster, &pod("labelled", context, "", SLEEP));
    let isolated = wait_for("the Isolated condition", TIMEOUT, || {
        let pod = cluster.wait_ready("labelled");
        let mut conditions = pod["status"]["conditions"].as_array()?.iter();
        conditions
            .find(|condition| condition["type"] == "Isolated")
            .cloned()
    });
    assert_eq!(isolated["status"], "False");
    assert!(
        isolated["message"].to_string().contains("no SELinux"),
        "{isolated}"
    );
}

fn unusual_manifests_run(cluster: &Cluster) {
    let spec = "serviceAccount: old, serviceAccountName: default, imagePullSecrets: [{name: ''}], \
                volumes: [{name: v}, {name: p, projected: {sources: [{}]}}],";
    let container = "securityContext: {runAsUser: 1000680000, allowPrivilegeEscalation: false, capabilities: {add: [SYS_ADMIN]}}, \
                     volumeMounts: [{name: v, mountPath: relative}, {name: v, mountPath: '/a:b'}, {name: p, mountPath: /p}],";
    let manifest = pod("unusual", spec, container, SLEEP);
    let warnings = apply(cluster, &manifest);
    assert!(warnings.contains("runs without a user namespace"), "{warnings}");
    cluster.wait_ready("unusual");
    apply(cluster, &manifest);
    let script = "touch /relative/file && ls /a:b /p >/dev/null && id -u";
    assert_eq!(
        cluster.ctl_ok(&["exec", "unusual", "--", "sh", "-c", script]),
        "1000680000\n"
    );

    // The node selector keeps these pods from mounting anything.
    let nfs = "nodeSelector: {disk: absent}, volumes: [{name: v, nfs: {server: 127.0.0.1, path: /a}}],";
    assert!(apply(cluster, &pod("implied", nfs, "", SLEEP)).contains("nfs volume"));
    let explicit = pod("explicit", &format!("hostUsers: true, {nfs}"), "", SLEEP);
    assert!(!apply(cluster, &explicit).contains("nfs volume"));
}

#[test]
fn security_contexts_that_kubernetes_accepts_run_and_their_limits_are_reported() {
    if !can_run(
        "security_contexts_that_kubernetes_accepts_run_and_their_limits_are_reported",
        TOOLS,
    ) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    capabilities_without_effect_are_reported(&cluster);
    selinux_options_do_not_block_a_node_without_selinux(&cluster);
    unusual_manifests_run(&cluster);
}
