//! Runs the guide to custom resources and admission control.

use std::fs;

use tests::{Cluster, can_run, machine};

use super::run_page;

const PAGE: &str = "docs/guides/operators.md";

#[test]
fn operators_guide_adds_a_crd_policies_and_a_webhook() {
    if !can_run(
        "operators_guide_adds_a_crd_policies_and_a_webhook",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    // The sentence before each manifest ends with the name of its file.
    let page = fs::read_to_string(machine::root().join(PAGE)).expect("the page exists");
    let mut rest = page.as_str();
    while let Some((before, after)) = rest.split_once("`:\n\n```yaml\n") {
        let (_, name) = before.rsplit_once('`').expect("a file name");
        let (manifest, _) = after.split_once("```").expect("the code block is closed");
        cluster.write_file(name, manifest);
        rest = after;
    }
    let output = run_page(&cluster, PAGE, &[]);
    for expected in [
        "gates.example.com/front created",
        "denied request: at most 5 replicas are allowed",
        "TZ=UTC",
        "its Service default/checker does not exist",
    ] {
        assert!(output.contains(expected), "no `{expected}` in\n{output}");
    }
}
