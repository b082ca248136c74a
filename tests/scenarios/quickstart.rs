//! Runs the first command of README.md repeatedly, and checks for leftovers after `ctl dev down`.

mod manual;

use std::fs::File;
use std::process::{Command, Output};

use nix::sched::CloneFlags;
use tests::leaks::{ClusterRegistration, HostResources};
use tests::{Cluster, can_run, machine};

/// The default cluster name of `ctl dev`.
const NAME: &str = "dev";

/// Runs `deploy/quickstart` as from a user's shell. Cargo's test environment variables would rerun build scripts and most of the build.
fn run_quickstart(home: &std::path::Path) -> Output {
    let is_set_by_cargo =
        |name: &str| name.starts_with("CARGO") && !["CARGO_HOME", "CARGO_TARGET_DIR"].contains(&name);
    // An unoptimized build would compile the workspace again, without the linter of `tests/run`. A release build is up to date.
    let programs = (!tests::is_optimized()).then(|| ("BIN", machine::binaries()));
    Command::new(machine::root().join("deploy/quickstart"))
        .env_clear()
        .envs(std::env::vars().filter(|(name, _)| !is_set_by_cargo(name)))
        .envs(programs)
        .env("BULKHEAD_CONFIG", home.join("config.yaml"))
        .output()
        .expect("deploy/quickstart")
}

/// Simulates a start that was interrupted before its last process. The next start must stop everything and restart with the same data.
fn simulate_interrupted_start() -> std::io::Result<()> {
    let path = format!("/run/bulkhead/{NAME}/cluster.json");
    let mut record: serde_json::Value = serde_json::from_slice(&std::fs::read(&path)?)?;
    record["processes"].as_array_mut().and_then(Vec::pop);
    std::fs::write(&path, record.to_string())
}

#[test]
fn quickstart_is_repeatable_and_dev_down_leaks_nothing() {
    if !can_run(
        "quickstart_is_repeatable_and_dev_down_leaks_nothing",
        &["ip", "nft", "curl", "cargo"],
    ) {
        return;
    }
    let home = tempfile::tempdir().expect("a directory");
    let outside = File::open("/proc/thread-self/ns/net").expect("own network namespace");
    nix::sched::unshare(CloneFlags::CLONE_NEWNET).expect("a network namespace");
    let up = Command::new("ip").args(["link", "set", "lo", "up"]).status();
    assert!(up.expect("ip").success());
    let before = HostResources::scan(NAME);
    if before.0.iter().any(|trace| trace.starts_with("directory")) {
        machine::skip(
            "quickstart_is_repeatable_and_dev_down_leaks_nothing",
            "a cluster `dev` is up on this machine",
        );
        return;
    }
    let _registration = ClusterRegistration::create(NAME);
    let mut runs = vec![run_quickstart(home.path()), run_quickstart(home.path())];
    let interrupted = simulate_interrupted_start();
    runs.push(run_quickstart(home.path()));
    let down = Command::new(machine::binaries().join("ctl"))
        .args(["dev", "down"])
        .env("BULKHEAD_CONFIG", home.path().join("config.yaml"))
        .output()
        .expect("ctl");
    let after = HostResources::scan(NAME);
    nix::sched::setns(&outside, CloneFlags::CLONE_NEWNET)
        .expect("a return to the original network namespace");
    interrupted.expect("cluster.json is edited");
    for run in &runs {
        let stdout = String::from_utf8_lossy(&run.stdout);
        assert!(
            run.status.success(),
            "{stdout}{}",
            String::from_utf8_lossy(&run.stderr)
        );
        for word in [
            "hello-",
            "Running",
            "Hello from hello-",
            "user namespace",
            "seccomp",
        ] {
            assert!(stdout.contains(word), "no {word} in\n{stdout}");
        }
    }
    assert!(down.status.success(), "{down:?}");
    let leaked: Vec<&String> = after.0.difference(&before.0).collect();
    assert!(leaked.is_empty(), "left behind: {leaked:#?}");
}

#[test]
fn terminated_test_run_removes_its_clusters() {
    if !can_run(
        "terminated_test_run_removes_its_clusters",
        &["ip", "nft", "unshare"],
    ) {
        return;
    }
    let cluster = Cluster::up_with(1, 1, &[]);
    // This run has its own registrations, so that the clusters of concurrent tests stay.
    let script = r#"set -eu; logs=$1; source tests/lanes/processes; track_clusters; ln -s "$2" "$logs/clusters/$3"
        trap 'exit 130' TERM; trap clean_up EXIT; kill $$"#;
    let run = Command::new("bash")
        .args(["-c", script, "run"])
        .arg(cluster.directory())
        .arg(machine::binaries())
        .arg(&cluster.name)
        .current_dir(machine::root())
        .output()
        .expect("bash");
    assert_eq!(run.status.code(), Some(130), "{run:?}");
    let mut left = cluster.host_resources().0;
    // These disappear with the test's network namespace.
    left.retain(|line| !line.starts_with("interface") && !line.starts_with("nftables"));
    assert!(left.is_empty(), "{left:#?}\n{run:?}");
}
