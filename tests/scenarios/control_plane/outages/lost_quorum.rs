//! Two of three controllers are lost: the commands of docs/guides/disaster-recovery.md, and the return of the lost controllers.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use tests::cluster::run;
use tests::{Cluster, Output, Process, can_run, wait_for};

use super::{MINUTE, count_in_agent_log, expect_new_session, flag, read_json};

const OBJECTS: &str = "\
apiVersion: v1
kind: Pod
metadata: {name: web}
spec: {terminationGracePeriodSeconds: 1, containers: [{name: main, image: 'hello:1', command: [sleep, '3600']}]}
";

fn config_map(name: &str) -> String {
    format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}}}\n")
}

/// Runs a subcommand of `bulkhead-controller` on the directories of a controller.
fn run_offline(controller: &Process, words: &[&str]) -> Output {
    let mut command = Command::new(&controller.command[0]);
    command.args(words);
    for name in ["--data-dir", "--config-dir"] {
        command.args([name, flag(controller, name)]);
    }
    run(&mut command)
}

#[track_caller]
fn assert_success(output: Output) -> String {
    assert_eq!(output.code, 0, "{}{}", output.stdout, output.stderr);
    output.stdout
}

#[track_caller]
fn assert_fails_with(output: &Output, text: &str) {
    assert!(output.code == 1 && output.stderr.contains(text), "{output:?}");
}

/// A controller that the test started, because `ctl dev up` would start all of them. Dropping it kills the process.
struct ControllerProcess {
    child: Child,
    log: PathBuf,
}

impl ControllerProcess {
    fn new(cluster: &Cluster, controller: &Process) -> Self {
        let log = cluster.directory().join(format!("{}.log", controller.name));
        let mut command = Command::new(&controller.command[0]);
        command.args(&controller.command[1..]).stdout(Stdio::null());
        let child = command.stderr(File::create(&log).expect("a log")).spawn();
        let child = child.expect("a controller");
        Self { child, log }
    }

    #[track_caller]
    fn assert_exits_as_superseded(&mut self) {
        let status = wait_for("the old member to exit", MINUTE, || {
            self.child.try_wait().expect("its status")
        });
        let log = fs::read_to_string(&self.log).expect("its log");
        assert!(
            !status.success() && log.contains("was recovered without"),
            "{log}"
        );
    }
}

impl Drop for ControllerProcess {
    fn drop(&mut self) {
        self.child
            .kill()
            .and_then(|()| self.child.wait())
            .expect("the end of a controller");
        if std::thread::panicking() {
            eprintln!(
                "--- {}\n{}",
                self.log.display(),
                fs::read_to_string(&self.log).unwrap_or_default()
            );
        }
    }
}

fn member_file(controller: &Process) -> PathBuf {
    Path::new(flag(controller, "--data-dir")).join("member.json")
}

/// Kills the controllers and checks that a recovery is refused while any of them runs.
fn lose_quorum(cluster: &Cluster, survivor: &Process) {
    let recover = || run_offline(survivor, &["recover", "--force-new-cluster"]);
    assert_fails_with(&recover(), "in use by another process");
    cluster.kill("controller-3");
    // Only the first two controllers have this write. The survivor may not have learned that it is committed.
    cluster.apply(&config_map("last-write"));
    cluster.kill("controller-1");
    assert_fails_with(&recover(), "are running (controller-2)");
    cluster.kill("controller-2");
}

#[test]
fn recovered_member_keeps_its_nodes_and_old_members_are_shut_out() {
    if !can_run(
        "recovered_member_keeps_its_nodes_and_old_members_are_shut_out",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up(3, 1);
    let [survivor, second, third] = [1, 2, 3].map(|number| cluster.process(&format!("controller-{number}")));
    cluster.apply(OBJECTS);
    let containers = cluster.container_pids(&cluster.wait_ready("web"));
    lose_quorum(&cluster, &survivor);

    let before = read_json(&member_file(&survivor));
    assert!(assert_success(run_offline(&survivor, &["recover"])).contains("nothing was changed"));
    assert_eq!(read_json(&member_file(&survivor)), before);
    assert_success(run_offline(&survivor, &["recover", "--force-new-cluster"]));
    // Simulate a crash just before the last step of the recovery.
    let mut interrupted = read_json(&member_file(&survivor));
    interrupted["standing"] = "Recovering".into();
    fs::write(member_file(&survivor), interrupted.to_string()).expect("member.json");
    assert_fails_with(&run_offline(&survivor, &["run"]), "was interrupted");
    assert_success(run_offline(&survivor, &["recover", "--force-new-cluster"]));

    let mut running = None;
    expect_new_session(&cluster, || {
        running = Some(ControllerProcess::new(&cluster, &survivor))
    });
    cluster.ctl_ok(&["get", "configmap/last-write"]);
    cluster.apply(&OBJECTS.replace("web", "new"));
    cluster.wait_ready("new");

    // The old members return while the survivor is down, one of them at the address that the agent knows. They have a quorum.
    drop(running);
    let original = read_json(&member_file(&second));
    let mut moved = original.clone();
    moved["address"] = before["address"].clone();
    fs::write(member_file(&second), moved.to_string()).expect("member.json");
    let (old_second, mut old_third) = (
        ControllerProcess::new(&cluster, &second),
        ControllerProcess::new(&cluster, &third),
    );
    wait_for("the old members to refuse the agent", MINUTE, || {
        (count_in_agent_log(&cluster, "the agent knows revision") > 0).then_some(())
    });
    drop(old_second);
    fs::write(member_file(&second), original.to_string()).expect("member.json");

    // Once an old member reaches the survivor, it stops permanently.
    let _survivor = ControllerProcess::new(&cluster, &survivor);
    old_third.assert_exits_as_superseded();
    assert_fails_with(&run_offline(&third, &["run"]), "was recovered without");
    assert_fails_with(
        &run_offline(&second, &["recover", "--force-new-cluster"]),
        "was recovered without",
    );

    for name in ["--data-dir", "--config-dir"] {
        fs::remove_dir_all(flag(&second, name)).expect("the old directory");
    }
    let token = cluster.ctl_ok(&["token", "create", "--role", "member"]);
    let server = before["address"].as_str().expect("an address");
    let join = format!(
        "join --name controller-2 --address 10.89.0.1 --port 7543 --peer-port 7544 --server {server} --token {token}"
    );
    assert_success(run_offline(&second, &join.split_whitespace().collect::<Vec<_>>()));
    let _joined = ControllerProcess::new(&cluster, &second);
    wait_for("the new member to vote", MINUTE, || {
        cluster
            .ctl(&["cluster", "members"])
            .stdout
            .contains("follower")
            .then_some(())
    });
    assert_eq!(cluster.container_pids(&cluster.wait_ready("web")), containers);
}

#[test]
fn an_offline_backup_has_every_acknowledged_write_and_can_be_restored() {
    if !can_run(
        "an_offline_backup_has_every_acknowledged_write_and_can_be_restored",
        &["ip", "nft"],
    ) {
        return;
    }
    let directory = tempfile::tempdir().expect("a directory");
    let [file, key] = ["backup", "key"].map(|name| directory.path().join(name).display().to_string());
    let old = Cluster::up_with(3, 1, &[]);
    let survivor = old.process("controller-1");
    lose_quorum(&old, &survivor);
    assert_success(run_offline(&survivor, &["backup", &file, "--new-key-file", &key]));
    assert_fails_with(
        &run_offline(&survivor, &["backup", &file, "--key-file", &key]),
        "exists",
    );
    let verified = old.ctl_ok(&["cluster", "verify", &file, "--key-file", &key]);
    assert!(
        verified.contains(&format!("Schema level: {}", proto::SCHEMA_LEVEL)),
        "{verified}"
    );
    drop(old);

    let new = Cluster::up_with(1, 1, &[]);
    new.ctl_ok(&["cluster", "restore", &file, "--key-file", &key]);
    new.ctl_ok(&["get", "configmap/last-write"]);
}
