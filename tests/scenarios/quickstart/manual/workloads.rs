//! Runs the guides to applying manifests and to rollouts.

use std::fs;

use tests::{Cluster, can_run, machine};

use super::run_page;

/// Saves a guide's `yaml` blocks under the names in `files`, runs the guide and checks its output.
#[track_caller]
fn run_guide(cluster: &Cluster, page: &str, files: &[&str], expected: &[&str]) {
    let markdown = fs::read_to_string(machine::root().join(page)).expect("the page exists");
    for (file, block) in files.iter().zip(markdown.split("```yaml\n").skip(1)) {
        let (manifest, _) = block.split_once("```").expect("the code block is closed");
        cluster.write_file(file, manifest);
    }
    let output = run_page(cluster, page, &[]);
    for text in expected {
        assert!(output.contains(text), "no `{text}` in\n{output}");
    }
}

#[test]
fn rollout_guide_rolls_back_and_promotes_a_canary() {
    if !can_run("rollout_guide_rolls_back_and_promotes_a_canary", &["ip", "nft"]) {
        return;
    }
    run_guide(
        &Cluster::up(1, 1),
        "docs/guides/rollouts.md",
        &["web.yaml", "shop.yaml"],
        &[
            "The release failed",
            "Failed (CrashLoop)",
            "deployment/shop promoted",
        ],
    );
}

#[test]
fn apply_and_configuration_guides_revert_their_changes() {
    if !can_run(
        "apply_and_configuration_guides_revert_their_changes",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    run_guide(
        &cluster,
        "docs/guides/apply.md",
        &[],
        &["+  colour: red", "configmap/banner pruned", "data[colour]"],
    );
    assert_eq!(cluster.get("configmap/theme")["data"]["colour"], "blue");
    assert_eq!(cluster.get("configmap/banner")["data"]["text"], "sale");

    run_guide(
        &cluster,
        "docs/guides/config-rollouts.md",
        &["greeter.yaml"],
        &["deployment/greeter unchanged", "deployment/greeter rolled back"],
    );
    assert_eq!(cluster.get("configmap/greeting")["data"]["text"], "typo");
}
