//! Configuration rollouts with real containers, starting from the example in the manual.

use std::time::Duration;

use tests::cluster::string_at;
use tests::{Cluster, can_run, machine, wait_for};

const MINUTE: Duration = Duration::from_secs(60);

/// A StatefulSet and a DaemonSet that mount a Secret. Their containers exit once `/work/exit` exists.
fn secret_users() -> String {
    let workload = |kind: &str, name: &str| {
        format!(
            "apiVersion: apps/v1
kind: {kind}
metadata: {{name: {name}, annotations: {{bulkhead.io/config-rollout: 'true'}}}}
spec:
  selector: {{matchLabels: {{app: {name}}}}}
  updateStrategy: {{type: {strategy}}}
  template:
    metadata: {{labels: {{app: {name}}}}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: main
        image: hello:1
        command: [sh, -c, 'until [ -e /work/exit ]; do sleep 1; done; rm /work/exit']
        envFrom: [{{secretRef: {{name: login}}}}]
        volumeMounts: [{{name: login, mountPath: /login}}, {{name: work, mountPath: /work}}]
      volumes: [{{name: login, secret: {{secretName: login}}}}, {{name: work, emptyDir: {{}}}}]
",
            strategy = if kind == "StatefulSet" {
                "OnDelete"
            } else {
                "RollingUpdate"
            },
        )
    };
    [workload("StatefulSet", "db"), workload("DaemonSet", "daemon")].join("---\n")
}

fn secret(password: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: Secret, metadata: {{name: login}}, stringData: {{PASSWORD: {password}}}}}\n"
    )
}

/// Returns the first manifest of the manual's page.
fn example() -> String {
    let page =
        std::fs::read_to_string(machine::root().join("docs/guides/config-rollouts.md")).expect("the page");
    let (_, rest) = page.split_once("```yaml\n").expect("a manifest");
    rest.split_once("```")
        .expect("the end of the manifest")
        .0
        .to_owned()
}

/// Runs `ctl`, which must succeed, and returns both of its outputs.
#[track_caller]
fn ctl(cluster: &Cluster, arguments: &str) -> String {
    let output = cluster.ctl(&arguments.split(' ').collect::<Vec<_>>());
    assert_eq!(output.code, 0, "ctl {arguments}: {output:?}");
    output.stdout + &output.stderr
}

#[track_caller]
fn apply_and_wait(cluster: &Cluster, manifest: &str) -> String {
    let path = cluster.write_file("manifest.yaml", manifest);
    ctl(cluster, &format!("apply --wait -f {}", path.display()))
}

/// Runs a script in the only pod of an application that is not terminating.
#[track_caller]
fn exec(cluster: &Cluster, app: &str, script: &str) -> String {
    let mut pods = cluster.list("pods", &format!("app={app}"));
    pods.retain(|pod| pod["metadata"]["deletionTimestamp"].is_null());
    assert_eq!(pods.len(), 1, "{pods:?}");
    let name = string_at(&pods[0], "/metadata/name");
    cluster
        .ctl_ok(&["exec", &name, "--", "sh", "-c", script])
        .trim()
        .to_owned()
}

#[track_caller]
fn assert_contains(text: &str, wanted: &str) {
    assert!(text.contains(wanted), "no `{wanted}` in\n{text}");
}

#[test]
fn configuration_is_rolled_out_and_back_with_the_template() {
    if !can_run(
        "configuration_is_rolled_out_and_back_with_the_template",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::shared();
    cluster.apply(&format!("{}---\n{}", secret("first"), secret_users()));
    cluster.wait_ready("db-0");
    ctl(&cluster, "rollout status daemonset/daemon");
    cluster.apply(&secret("second"));
    config_map_is_rolled_out_and_pinned(&cluster);
    rotation_reaches_a_pod_that_is_not_replaced(&cluster);
}

fn config_map_is_rolled_out_and_pinned(cluster: &Cluster) {
    let text = || exec(cluster, "greeter", "echo $TEXT");
    let example = example();
    let (config_map, _) = example.split_once("---\n").expect("two documents");
    apply_and_wait(cluster, &example);
    assert_eq!(text(), "hello");

    apply_and_wait(cluster, &config_map.replace("hello", "typo"));
    assert_eq!(text(), "typo");
    let history = ctl(cluster, "rollout history deployment/greeter");
    assert_eq!(history.lines().count(), 3, "{history}");
    assert_contains(history.lines().last().expect("a revision"), "configmap/greeting");

    assert_contains(
        &ctl(cluster, "rollout undo deployment/greeter"),
        "configmap/greeting is pinned",
    );
    ctl(cluster, "rollout status deployment/greeter");
    assert_eq!(text(), "hello");
    assert_eq!(cluster.get("configmap/greeting")["data"]["text"], "typo");
    assert_contains(
        &ctl(cluster, "why deployment/greeter"),
        "configmap/greeting is pinned",
    );

    let again = apply_and_wait(cluster, &example.replace("text: hello", "text: typo"));
    assert_contains(&again, "deployment/greeter was rolled back to earlier values");
    assert_eq!(text(), "hello");

    // Objects with the annotations that the leader writes remain valid manifests.
    let copy = string_at(
        &cluster.list("configmaps", "bulkhead.io/config-copy")[0],
        "/metadata/name",
    );
    let stored = cluster.get("deployment/greeter");
    assert!(
        stored["spec"]["template"]["metadata"]["annotations"].is_null(),
        "{stored}"
    );
    for target in ["deployment/greeter", "replicasets", &format!("configmap/{copy}")] {
        let exported = ctl(cluster, &format!("get {target} -o yaml"));
        let path = cluster.write_file("exported.yaml", &exported);
        ctl(cluster, &format!("apply --dry-run=client -f {}", path.display()));
    }

    // One apply of the values and the template is one revision, and removes the pin.
    let both = example
        .replace("text: hello", "text: fixed")
        .replace("name: main", "name: renamed");
    apply_and_wait(cluster, &both);
    assert_eq!(text(), "fixed");
    assert_eq!(cluster.list("replicasets", "app=greeter").len(), 3);
}

fn rotation_reaches_a_pod_that_is_not_replaced(cluster: &Cluster) {
    let passwords = |app: &str| exec(cluster, app, "echo $PASSWORD $(cat /login/PASSWORD)");
    ctl(cluster, "rollout status daemonset/daemon");
    assert_eq!(passwords("daemon"), "second second");
    wait_for("the rotated file in db-0", MINUTE, || {
        (passwords("db") == "first second").then_some(())
    });

    // The exit of the container may interrupt the command, so only its effect is checked.
    cluster.ctl(&["exec", "db-0", "--", "sh", "-c", ": > /work/exit"]);
    wait_for("the restart of db-0", MINUTE, || {
        let status = &cluster.get("pod/db-0")["status"]["containerStatuses"][0];
        (status["restartCount"] == 1 && status["ready"] == true).then_some(())
    });
    assert_eq!(passwords("db"), "second second");
}
