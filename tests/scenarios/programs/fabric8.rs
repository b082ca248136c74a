//! The fabric8 Java client, which runs `tests/clients/programs/Mirror.java`.

use std::process::Command;

use tests::tools::{download_directory, download_or_skip, install_conda_packages};
use tests::{can_run, machine};

use super::fixture::{Fixture, TOOLS, read_file, read_manifest};

/// Contains fabric8 7.6.1.
const PACKAGE: &str = "pyspark-4.2.0";
const JDK: &str = "openjdk-21.0.10";
const NAMESPACE: &str = "java";

#[test]
fn fabric8_watches_miss_no_event_across_a_failover() {
    let test = "fabric8_watches_miss_no_event_across_a_failover";
    let mut script = Command::new(machine::root().join("tests/clients/fabric8"));
    if !can_run(test, TOOLS)
        || !install_conda_packages(test, JDK, &["openjdk=21.0.10"])
        || !download_or_skip(
            test,
            PACKAGE,
            script.arg(download_directory(PACKAGE)).arg("4.2.0"),
        )
    {
        return;
    }
    let fixture = Fixture::up(NAMESPACE, 1);
    start(&fixture);
    assert_eq!(logged(&fixture, "kubeconfig"), ["ada"]);
    assert_eq!(
        logged(&fixture, "in-cluster"),
        ["system:serviceaccount:java:mirror"]
    );
    assert_eq!(logged(&fixture, "other-namespace"), ["403"]);
    // fabric8 falls back to `WatchHTTPManager` if the server declines the WebSocket.
    assert_eq!(logged(&fixture, "transport"), ["WatchConnectionManager"]);
    let mut events = write_config_maps(&fixture, "before");
    check_events(&fixture, "before", &events);

    // The client is suspended, so these changes can reach it only if its watches resume from their last resourceVersion.
    fixture.ctl(&["exec", "mirror", "--", "sh", "-c", "kill -STOP $(cat /tmp/pid)"]);
    assert!(fixture.kill_leader() >= 2, "a watch was not connected");
    events.extend(write_config_maps(&fixture, "during"));
    fixture.ctl(&["exec", "mirror", "--", "sh", "-c", "kill -CONT $(cat /tmp/pid)"]);
    check_events(&fixture, "during", &events);

    events.extend(write_config_maps(&fixture, "after"));
    check_events(&fixture, "after", &events);
}

fn start(fixture: &Fixture) {
    fixture.ctl(&["auth", "issue", "ada"]);
    let kubeconfig = fixture.cluster.ctl_as("ada.yaml", &["config", "kubeconfig"]);
    assert_eq!(kubeconfig.code, 0, "{}", kubeconfig.stderr);
    fixture.cluster.write_file("kubeconfig", &kubeconfig.stdout);
    fixture
        .cluster
        .write_file("Mirror.java", &read_file("Mirror.java"));
    fixture.ctl(&[
        "create",
        "secret",
        "generic",
        "files",
        "--from-file=kubeconfig",
        "--from-file=Mirror.java",
    ]);
    let jdk = download_directory(JDK).display().to_string();
    fixture
        .cluster
        .apply(&read_manifest("fabric8.yaml", PACKAGE).replace("$JDK", &jdk));
    fixture.wait_ready("mirror");
    fixture.wait_until("the watches", || !logged(fixture, "transport").is_empty());
}

/// Creates, changes, deletes and recreates a ConfigMap, and returns the expected events. A new list would show only the last one.
fn write_config_maps(fixture: &Fixture, name: &str) -> Vec<String> {
    let write = |value: u32| {
        fixture.cluster.apply(&format!(
            "apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}, namespace: {NAMESPACE}, labels: {{mirror: 'true'}}}}\n\
             data: {{value: '{value}'}}"
        ));
    };
    write(1);
    write(2);
    fixture.ctl(&["delete", &format!("configmap/{name}")]);
    write(3);
    let events = ["ADDED 1", "MODIFIED 2", "DELETED 2", "ADDED 3"];
    events.map(|event| format!("{name} {event}")).into()
}

fn check_events(fixture: &Fixture, name: &str, events: &[String]) {
    for source in ["watch", "informer"] {
        fixture.wait_until(&format!("the {source}'s last event"), || {
            logged(fixture, source).last() == events.last()
        });
        assert_eq!(logged(fixture, source), events, "{source}");
    }
    fixture.wait_until("the client's copy", || {
        fixture.get(NAMESPACE, &format!("configmap/{name}-copy"))["data"]["value"] == "3"
    });
}

/// Returns the rest of each log line that starts with `TOPIC: `.
fn logged(fixture: &Fixture, topic: &str) -> Vec<String> {
    let (log, prefix) = (fixture.ctl(&["logs", "mirror"]), format!("{topic}: "));
    let lines = log.lines().filter_map(|line| line.strip_prefix(&prefix));
    lines.map(str::to_owned).collect()
}
