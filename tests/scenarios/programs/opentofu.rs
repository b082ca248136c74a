//! OpenTofu with the Kubernetes provider, and with its state and lock in the cluster.

use tests::tools::install_conda_packages;
use tests::{can_run, timeout_flag};

use super::fixture::{Fixture, TOOLS, read_file, read_manifest};

const PACKAGE: &str = "opentofu-1.11.5";
const WORKLOADS: [&str; 3] = ["deployment/web", "statefulset/store", "daemonset/agent"];

#[test]
fn opentofu_converges_across_a_failover() {
    let test = "opentofu_converges_across_a_failover";
    let packages = ["opentofu=1.11.5", "terraform-provider-kubernetes=3.1.0"];
    if !can_run(test, TOOLS) || !install_conda_packages(test, PACKAGE, &packages) {
        return;
    }
    let fixture = Fixture::up("tofu", 1);
    fixture.cluster.write_file("main.tf", &read_file("main.tf"));
    fixture.ctl(&["create", "configmap", "files", "--from-file=main.tf"]);
    fixture.cluster.apply(&read_manifest("opentofu.yaml", PACKAGE));
    fixture.wait_ready("tofu");
    tofu(
        &fixture,
        &["init", "-plugin-dir=/opt/plugins"],
        "successfully initialized",
    );
    apply(&fixture, "one", "5 added, 0 changed, 0 destroyed");

    // OpenTofu has no connection between two commands.
    fixture.kill_leader();
    fixture.wait_for_service("tofu");

    apply(&fixture, "two", "0 added, 1 changed, 0 destroyed");
    fixture
        .cluster
        .ctl_ok(&["-n", "shop", "scale", "deployment/web", "--replicas=2"]);
    apply(&fixture, "two", "0 added, 1 changed, 0 destroyed");
    tofu(
        &fixture,
        &["destroy", "-auto-approve", "-var=text=two"],
        "5 destroyed",
    );
    fixture.wait_until("the deletion of the pods", || fixture.pods("shop").is_empty());
}

/// Applies the configuration, and checks that the pods receive `text` and that the next plan is empty.
#[track_caller]
fn apply(fixture: &Fixture, text: &str, summary: &str) {
    let variable = format!("-var=text={text}");
    tofu(fixture, &["apply", "-auto-approve", &variable], summary);
    for workload in WORKLOADS {
        fixture
            .cluster
            .ctl_ok(&["-n", "shop", "rollout", "status", workload, &timeout_flag(60)]);
    }
    fixture.wait_for_logs("shop", WORKLOADS.len(), text);
    tofu(fixture, &["plan", "-detailed-exitcode", &variable], "No changes");
}

#[track_caller]
fn tofu(fixture: &Fixture, args: &[&str], expected: &str) {
    let output = fixture.ctl(
        &[
            &["exec", "tofu", "--", "/opt/bin/tofu"],
            args,
            &["-no-color", "-input=false"],
        ]
        .concat(),
    );
    assert!(output.contains(expected), "no `{expected}` in\n{output}");
}
