//! Runs the guide that builds an image from a Dockerfile.

use std::process::Command;

use tests::tools::run_checked;
use tests::{Cluster, ImageRoot, can_run};

use super::run_page;

/// Keeps Podman's images and state in the test's directory.
const PRIVATE_PODMAN: &str = r#"
podman() {
    command podman --root "$HOME/podman" --runroot "$HOME/run" --tmpdir "$HOME/libpod" \
        --storage-driver vfs --events-backend none --cgroup-manager cgroupfs "$@"
}
"#;

#[test]
fn images_guide_builds_imports_and_runs_an_image() {
    if !can_run(
        "images_guide_builds_imports_and_runs_an_image",
        &["ip", "nft", "podman"],
    ) {
        return;
    }
    let cluster = Cluster::up_with(1, 1, &[]);
    cluster.write_file("env.sh", PRIVATE_PODMAN);
    // The test cannot reach Docker Hub, so it provides the base image.
    let base = ImageRoot::new(&cluster, "base");
    let import = r#". ./env.sh; tar c -C "$0" . | podman import - docker.io/library/busybox:1.37"#;
    run_checked(
        Command::new("bash")
            .args(["-ec", import])
            .arg(base.path())
            .env("HOME", cluster.directory())
            .current_dir(cluster.directory()),
    );

    let output = run_page(&cluster, "docs/guides/images.md", &[("BASH_ENV", "./env.sh")]);

    assert!(output.ends_with("Hello from my image\n"), "{output}");
    cluster.wait_for_output(
        &["exec", "site", "--", "wget", "-qO-", "http://127.0.0.1/"],
        &["Hello from my image"],
    );
}
