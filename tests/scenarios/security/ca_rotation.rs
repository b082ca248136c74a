//! Rotates the cluster's CA without downtime. Afterwards, certificates of the old CA are rejected.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};
use tests::cluster::string_at;
use tests::{Cluster, can_run, machine, wait_for};

/// Nodes renew within 30 seconds of the request. The rest is a margin for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

const IDLE_DEPLOYMENT: &str = "\
apiVersion: apps/v1
kind: Deployment
metadata: {name: calm}
spec:
  replicas: 4
  selector: {matchLabels: {app: calm}}
  template:
    metadata: {labels: {app: calm}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - {name: main, image: 'hello:1', command: [sleep, '3600']}
";

fn config_map(number: usize) -> String {
    format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: written}}\ndata: {{number: '{number}'}}\n")
}

/// Returns the value of a flag in a controller's command line.
fn flag_value(cluster: &Cluster, controller: &str, word: &str) -> PathBuf {
    let command = cluster.process(controller).command;
    let place = command.iter().position(|known| known == word);
    PathBuf::from(&command[place.expect("the argument") + 1])
}

/// Runs `bulkhead-controller issue-admin` with these directories, and writes the result to the test's directory.
fn issue_admin(cluster: &Cluster, config: &Path, data: &Path, output: &str) {
    let status = Command::new(machine::binaries().join("bulkhead-controller"))
        .arg("issue-admin")
        .args(["--config-dir".as_ref(), config.as_os_str()])
        .args(["--data-dir".as_ref(), data.as_os_str()])
        .args(["--output", output])
        .current_dir(cluster.directory())
        .status()
        .expect("bulkhead-controller");
    assert!(status.success(), "issue-admin: {status}");
}

fn read_context(file: &Path) -> Value {
    let text = fs::read_to_string(file).expect("a configuration");
    let config: Value = serde_saphyr::from_str(&text).expect("YAML");
    config["contexts"][0].clone()
}

/// Writes a configuration with one context, after overriding some of its fields.
fn write_config(cluster: &Cluster, name: &str, mut context: Value, fields: &[(&str, &Value)]) -> PathBuf {
    for (field, value) in fields {
        context[*field] = (*value).clone();
    }
    let path = cluster.directory().join(name);
    let config = json!({ "current-context": context["name"], "contexts": [context] });
    fs::write(&path, config.to_string()).expect("a file");
    path
}

/// Starts `ctl get configmaps -w` with its output in a file.
fn start_watch(cluster: &Cluster, config: &str, file: &str) -> Child {
    let shown = File::create(cluster.directory().join(file)).expect("a file");
    cluster
        .command(&["get", "configmaps", "-w", "-o", "yaml"])
        .env("BULKHEAD_CONFIG", cluster.directory().join(config))
        .stdout(shown)
        .spawn()
        .expect("ctl")
}

/// Waits until the watch shows the current value or a later one. A new watch starts with a list, so it can skip values.
fn wait_for_watch_event(cluster: &Cluster, watching: &mut Child, file: &str) {
    let latest: u64 = string_at(&cluster.get("configmap/written"), "/data/number")
        .parse()
        .expect("a number");
    wait_for("the watch to deliver the latest value", TIMEOUT, || {
        let ended = watching.try_wait().expect("ctl");
        assert!(ended.is_none(), "the watch has ended: {ended:?}");
        let shown = fs::read_to_string(cluster.directory().join(file)).expect("a file");
        let numbers = shown.split("number: \"").skip(1);
        let mut numbers = numbers.filter_map(|rest| rest.split_once('"')?.0.parse::<u64>().ok());
        numbers.any(|number| number >= latest).then_some(())
    });
}

fn sorted_container_pids(cluster: &Cluster) -> Vec<i32> {
    let pods = cluster.list("pods", "app=calm");
    let mut pids: Vec<i32> = pods.iter().flat_map(|pod| cluster.container_pids(pod)).collect();
    pids.sort_unstable();
    pids
}

#[test]
fn ca_rotation_has_no_downtime_and_revokes_the_old_ca() {
    let name = "ca_rotation_has_no_downtime_and_revokes_the_old_ca";
    if !can_run(name, &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(3, 2);
    cluster.apply(IDLE_DEPLOYMENT);
    cluster.wait_all_ready("app=calm", 4, TIMEOUT);
    let before = sorted_container_pids(&cluster);
    assert_eq!(before.len(), 4);
    let (written, done) = (
        cluster.write_file("written.yaml", &config_map(0)),
        AtomicBool::new(false),
    );
    cluster.ctl_ok(&["apply", "-f", &written.display().to_string()]);
    let token = cluster.ctl_ok(&["token", "create", "--uses", "2"]);

    // An attacker has copies of the CA's key and of an administrator's key.
    let [config, data] =
        ["--config-dir", "--data-dir"].map(|word| flag_value(&cluster, "controller-1", word));
    let stolen = cluster.directory().join("stolen");
    fs::create_dir(&stolen).expect("a directory");
    for file in [
        config.join("ca.pem"),
        config.join("ca.key"),
        data.join("member.json"),
    ] {
        fs::copy(&file, stolen.join(file.file_name().expect("a name"))).expect("a copy");
    }
    let own = cluster.directory().join("config.yaml");
    fs::copy(&own, cluster.directory().join("old.yaml")).expect("a copy");

    thread::scope(|scope| {
        let end = StopOnDrop(&done);
        let writer = scope.spawn(|| {
            let mut count = 0;
            while !done.load(Ordering::Relaxed) {
                count += 1;
                let path = cluster.write_file("written.yaml", &config_map(count));
                let written = cluster.ctl(&["apply", "-f", &path.display().to_string()]);
                assert_eq!(written.code, 0, "write {count}: {}", written.stderr);
            }
            count
        });
        rotate_ca(&cluster, &token, &stolen);
        assert!(!writer.is_finished(), "the writer has exited");
        drop(end);
        let count = writer.join().expect("every write succeeds");
        println!("{count} writes");
    });
    assert_eq!(sorted_container_pids(&cluster), before, "containers restarted");
    for pod in cluster.list("pods", "app=calm") {
        let name = string_at(&pod, "/metadata/name");
        cluster.ctl_ok(&["exec", &name, "--", "true"]); // proves that its agent has a session
    }
    issue_admin(&cluster, &config, &data, "again.yaml");
    assert_eq!(cluster.ctl_as("again.yaml", &["get", "nodes"]).code, 0);
}

/// Stops the writer on drop, also after a panic.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn rotate_ca(cluster: &Cluster, token: &str, stolen: &Path) {
    let mut watching = start_watch(cluster, "old.yaml", "old.watch");
    wait_for_watch_event(cluster, &mut watching, "old.watch");

    // The rotation waits for a controller that is down, and names it.
    let leader = cluster.leader();
    let [away, other] = {
        let mut others = ["controller-1", "controller-2", "controller-3"].into_iter();
        let mut next = || others.find(|name| *name != leader).expect("another one");
        [next(), next()]
    };
    cluster.kill(away);
    let waits = cluster.ctl(&["auth", "rotate-ca", "--timeout", "3s"]);
    assert_eq!(waits.code, 4, "{}{}", waits.stdout, waits.stderr);
    assert!(waits.stderr.contains(away), "{}", waits.stderr);
    cluster.bring_up();
    cluster.ctl_ok(&["auth", "rotate-ca"]);
    wait_for_watch_event(cluster, &mut watching, "old.watch");

    // A controller that has received the new key may be down for the remaining steps.
    cluster.kill(other);
    let refused = cluster.ctl(&["auth", "rotate-ca", "--finish"]);
    assert!(refused.stderr.contains("ctl auth renew"), "{}", refused.stderr);
    cluster.ctl_ok(&["auth", "renew"]);
    let joined = cluster.join("by-old-token", token.trim());
    assert_eq!(joined.code, 0, "{}", joined.stderr);
    let mut renewed = start_watch(cluster, "config.yaml", "new.watch");
    wait_for("certificates of all nodes", TIMEOUT, || {
        let finished = cluster.ctl(&["auth", "rotate-ca", "--finish"]);
        assert!(
            finished.code == 0 || finished.stderr.contains("node-"),
            "{}",
            finished.stderr
        );
        (finished.code == 0).then_some(())
    });

    let ended = wait_for("the end of the old certificate's watch", TIMEOUT, || {
        watching.try_wait().expect("ctl")
    });
    assert!(!ended.success());
    wait_for_watch_event(cluster, &mut renewed, "new.watch");
    cluster.bring_up();
    let own = read_context(&cluster.directory().join("config.yaml"));
    issue_admin(cluster, stolen, stolen, "thief.yaml");
    let forged = read_context(&cluster.directory().join("thief.yaml"));
    for endpoint in own["endpoints"].as_array().expect("endpoints") {
        let at = json!([endpoint]);
        let mine = write_config(cluster, "mine.yaml", own.clone(), &[("endpoints", &at)]);
        wait_for("each controller", TIMEOUT, || {
            (cluster.ctl_as(&mine, &["get", "nodes"]).code == 0).then_some(())
        });
        // The client trusts the new CA, which is public, so the rejection comes from the controller.
        let theirs = [("endpoints", &at), ("ca", &own["ca"])];
        let old = read_context(&cluster.directory().join("old.yaml"));
        for (what, stolen) in [("the old certificate", &old), ("a forged one", &forged)] {
            let theirs = write_config(cluster, "theirs.yaml", stolen.clone(), &theirs);
            let refused = cluster.ctl_as(&theirs, &["get", "nodes"]);
            assert_ne!(refused.code, 0, "{what} is accepted: {}", refused.stdout);
            assert!(refused.stderr.contains("CA"), "{what}: {}", refused.stderr);
        }
    }
    let late = cluster.join("too-late", token.trim());
    assert_ne!(late.code, 0, "a token of the old CA is accepted");
    renewed.kill().expect("ctl");
    renewed.wait().expect("ctl");
}
