//! Runs the guides on users, hardening and isolation.

use tests::{Cluster, Release, can_run, machine};

use super::run_page;

/// Starts a cluster whose directory contains `deploy/`, as a clone of the repository does.
fn cluster_with_examples() -> Cluster {
    let cluster = Cluster::up(1, 1);
    std::os::unix::fs::symlink(machine::root().join("deploy"), cluster.directory().join("deploy"))
        .expect("a symlink to deploy/");
    cluster
}

#[test]
fn users_guide_grants_and_revokes_access() {
    let name = "users_guide_grants_and_revokes_access";
    if !can_run(name, &["ip", "nft"]) || !Release::New.ensure_downloaded(name) {
        return;
    }
    let cluster = cluster_with_examples();
    let output = run_page(&cluster, "docs/guides/users.md", &[]);
    for expected in [
        "devs, system:authenticated",
        "yes - RoleBinding shop/devs",
        "deployment \"hello\" successfully rolled out",
        "system:serviceaccount:shop:ci",
    ] {
        assert!(output.contains(expected), "no `{expected}` in\n{output}");
    }
    let revoked = cluster.ctl_as(
        cluster.directory().join("ann.yaml"),
        &["get", "pods", "-n", "shop"],
    );
    assert_ne!(revoked.code, 0, "{}", revoked.stdout);
    assert!(revoked.stderr.contains("revoked"), "{}", revoked.stderr);
}

#[test]
fn hardening_guide_enforces_pod_security_and_starts_a_ca_rotation() {
    if !can_run(
        "hardening_guide_enforces_pod_security_and_starts_a_ca_rotation",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    let output = run_page(&cluster, "docs/guides/hardening.md", &[]);
    for expected in [
        "violates PodSecurity \"baseline:latest\"",
        "is renewed",
        "Issuing since",
    ] {
        assert!(output.contains(expected), "no `{expected}` in\n{output}");
    }
}

#[test]
fn isolation_guide_diagnoses_a_pod_and_learns_a_profile() {
    if !can_run(
        "isolation_guide_diagnoses_a_pod_and_learns_a_profile",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = cluster_with_examples();
    let output = run_page(&cluster, "docs/guides/isolation.md", &[]);
    for expected in [
        "UnmappedID",
        "hostUsers: true",
        "enforces configmap/hello-seccomp",
    ] {
        assert!(output.contains(expected), "no `{expected}` in\n{output}");
    }
    // The pods become ready with the enforced profile.
    cluster.ctl_ok(&["rollout", "status", "deployment/hello"]);
}
