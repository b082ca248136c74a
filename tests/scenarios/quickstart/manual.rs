//! Runs the commands of README.md and of the manual's guides against a cluster.
//!
//! The `sh` blocks of a page form one script, so a block can use the variables of earlier blocks. Commands that cannot run here, such as
//! builds and package installations, are in `console` blocks. `tests/vm/cluster/page` runs the high availability guide.

mod access;
mod api;
mod images;
mod networking;
mod operations;
mod production;
mod storage;
mod workloads;

use std::fs;
use std::process::{Command, Stdio};

use tests::cluster::run;
use tests::{Cluster, Release, Tools, can_run, machine};

/// The time limit of one page. It turns a hang into a failure with output.
const PAGE_TIMEOUT_SECONDS: &str = "180";

/// Stands in for the k3s pod whose files the migration guide copies.
const SOURCE_POD: &str = "
apiVersion: v1
kind: Pod
metadata: {name: old}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: main
      image: hello:1
      command: [sh, -c, 'mkdir /data && echo migrated >/data/file && exec sleep 600']
      readinessProbe: {exec: {command: [test, -s, /data/file]}, periodSeconds: 1}
";

/// The workload that the migration guide deploys on the copied volume.
const MIGRATED_POD: &str = "
apiVersion: v1
kind: Pod
metadata: {name: app}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: main
      image: hello:1
      command: [sleep, '600']
      volumeMounts: [{name: data, mountPath: /data}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: app-data}}]
";

/// Returns the concatenated `sh` blocks of a Markdown file in the repository.
fn extract_script(page: &str) -> String {
    let markdown = fs::read_to_string(machine::root().join(page)).expect("the page exists");
    let script: String = markdown
        .split("\n```sh\n")
        .skip(1)
        .map(|rest| rest.split_once("```").expect("the code block is closed").0)
        .collect();
    assert!(!script.is_empty(), "{page} has no `sh` block");
    script
}

/// Runs a page's script in the cluster's directory and returns its standard output. Panics if any command fails.
#[track_caller]
fn run_page(cluster: &Cluster, page: &str, variables: &[(&str, &str)]) -> String {
    let path = format!(
        "{}:{}:{}",
        machine::binaries().display(),
        Release::New.programs().display(),
        std::env::var("PATH").expect("PATH is set")
    );
    let output = run(Command::new("timeout")
        .args([PAGE_TIMEOUT_SECONDS, "bash", "-euxo", "pipefail", "-c"])
        .arg(extract_script(page))
        .env("PATH", path)
        .env("HOME", cluster.directory())
        .env("BULKHEAD_CONFIG", cluster.directory().join("config.yaml"))
        .envs(variables.iter().copied())
        .current_dir(cluster.directory())
        .stdin(Stdio::null()));
    assert_eq!(output.code, 0, "{page}\n{}{}", output.stdout, output.stderr);
    output.stdout
}

#[test]
fn readme_install_and_isolation_commands_succeed() {
    if !can_run(
        "readme_install_and_isolation_commands_succeed",
        &["ip", "nft", "tc", "bridge", "nsenter", "findmnt", "ps"],
    ) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    // The README's commands run in a clone.
    std::os::unix::fs::symlink(machine::root().join("deploy"), cluster.directory().join("deploy"))
        .expect("a symlink to deploy/");
    run_page(&cluster, "docs/getting-started/single-server.md", &[]);
    run_page(&cluster, "docs/getting-started/install.md", &[]);
    let output = run_page(&cluster, "README.md", &[]);
    assert!(output.contains("Hello from hello-"), "{output}");
    // This page examines a pod of the README's example.
    let output = run_page(&cluster, "docs/concepts/isolation.md", &[]);
    for expected in ["NoNewPrivs:\t1", "Seccomp:\t2", "pids.max:4096"] {
        assert!(output.contains(expected), "no `{expected}` in\n{output}");
    }
}

#[test]
fn first_application_guide_deploys_and_updates_a_server() {
    if !can_run(
        "first_application_guide_deploys_and_updates_a_server",
        &["ip", "nft", "curl"],
    ) {
        return;
    }
    let cluster = Cluster::up(1, 2);
    let output = run_page(&cluster, "docs/getting-started/first-application.md", &[]);
    for expected in ["Hello from greeter-", "Welcome from greeter-"] {
        assert!(output.contains(expected), "no `{expected}` in\n{output}");
    }
}

#[test]
fn k3s_migration_guide_copies_a_volume_and_installs_a_chart() {
    let name = "k3s_migration_guide_copies_a_volume_and_installs_a_chart";
    if !can_run(name, &["ip", "nft"]) || !Release::New.ensure_downloaded(name) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    cluster.apply(SOURCE_POD);
    for directory in ["manifests", "chart/templates"] {
        fs::create_dir_all(cluster.directory().join(directory)).expect("a fixture directory");
    }
    let tools = Tools::new(&cluster, Release::New);
    tools.write("manifests/app.yaml", MIGRATED_POD);
    tools.write("values.yaml", "colour: blue\n");
    tools.write("chart/Chart.yaml", "apiVersion: v2\nname: shop\nversion: 1.0.0\n");
    tools.write(
        "chart/templates/settings.yaml",
        "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: settings}\ndata:\n  colour: {{ .Values.colour }}\n",
    );
    // The same cluster also plays the part of k3s.
    tools.write("k3s.kubeconfig", &cluster.ctl_ok(&["config", "kubeconfig"]));
    cluster.wait_ready("old");

    let variables = [
        ("RELEASE", "shop"),
        ("CHART", "./chart"),
        ("CLAIM", "app-data"),
        ("SIZE", "16Mi"),
        ("NODE", "node-1"),
        ("K3S_KUBECONFIG", "k3s.kubeconfig"),
    ];
    let output = run_page(&cluster, "docs/getting-started/migrating.md", &variables);
    // The last command checks the manifests that replace a Compose service.
    assert!(
        output.ends_with("2 accepted, 0 affected, 0 refused\n"),
        "{output}"
    );

    cluster.wait_ready("app");
    assert_eq!(
        cluster.ctl_ok(&["exec", "app", "--", "cat", "/data/file"]),
        "migrated\n"
    );
    assert_eq!(cluster.get("configmap/settings")["data"]["colour"], "blue");
}
