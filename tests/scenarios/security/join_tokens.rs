//! Joining a cluster: a token admits one machine and no other.

use std::process::Command;

use tests::{Cluster, can_run, machine};

#[test]
fn join_token_enforces_its_use_count_name_role_and_ca() {
    if !can_run(
        "join_token_enforces_its_use_count_name_role_and_ca",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up_with(1, 1, &[]);
    let create = |words: &[&str]| {
        let words = [&["token", "create"], words].concat();
        cluster.ctl_ok(&words).trim().to_owned()
    };
    let token = create(&[]);
    let first = cluster.join("first", &token);
    assert_eq!(first.code, 0, "{}", first.stderr);
    let again = cluster.join("again", &token);
    assert_ne!(again.code, 0, "a token for one use was used twice");
    assert!(again.stderr.contains("token"), "{}", again.stderr);

    let bound = create(&["--name", "chosen"]);
    assert_ne!(
        cluster.join("other", &bound).code,
        0,
        "a token for one name admitted another"
    );
    assert_eq!(cluster.join("chosen", &bound).code, 0);

    let member = create(&["--role", "member"]);
    assert_ne!(
        cluster.join("spy", &member).code,
        0,
        "a member token admitted a node"
    );

    let garbage = cluster.join("spy", "bh1.not.a.token");
    assert_ne!(garbage.code, 0);
    assert!(garbage.stderr.contains("token"), "{}", garbage.stderr);

    // The last part of a token is the hash of the trusted CA.
    let token = create(&[]);
    let (head, hash) = token.rsplit_once('.').expect("a hash");
    let digit = if hash.starts_with('0') { '1' } else { '0' };
    let foreign = cluster.join("spy", &format!("{head}.{digit}{}", &hash[1..]));
    assert_ne!(foreign.code, 0, "a controller with another CA was trusted");
    println!("another CA: {}", foreign.stderr);
    // The rejected attempt has not consumed the token.
    assert_eq!(cluster.join("honest", &token).code, 0);
}

#[test]
fn agent_reports_that_it_needs_root() {
    if !can_run("agent_reports_that_it_needs_root", &["setpriv"]) {
        return;
    }
    // Copy the binary to a world-readable place, because the repository may be in a home directory.
    let directory = tempfile::tempdir().expect("a directory");
    let agent = directory.path().join("bulkhead-agent");
    std::fs::copy(machine::binaries().join("bulkhead-agent"), &agent).expect("a copy");
    let open = std::os::unix::fs::PermissionsExt::from_mode(0o755);
    std::fs::set_permissions(directory.path(), open).expect("permissions");
    let output = Command::new("setpriv")
        .args(["--reuid=65534", "--regid=65534", "--clear-groups", "--"])
        .arg(&agent)
        .arg("run")
        .output()
        .expect("setpriv");
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success());
    assert!(text.contains("root"), "{text}");
}
