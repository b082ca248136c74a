//! A cluster with one claim, a pod that records its volume at each start, and a repository that stock restic also reads.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::json;
use tests::cluster::{run, string_at};
use tests::{Cluster, wait_for};

pub(super) const TIMEOUT: Duration = Duration::from_secs(120);
pub(super) const NODES: [&str; 2] = ["node-1", "node-2"];
const CLAIM: &str = "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, \
                     spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 256Mi}}}}";
/// Prints the listing of the current directory. The pod and the host run it with the same busybox.
const LIST: &str = "set -o pipefail; { find . -mindepth 1 -exec stat -c '%N %F %a %u:%g %y' {} +; \
                    find . -type f -exec stat -c '%n %h links' {} + -exec md5sum {} +; } | cat -v | sort";

pub(super) struct Fixture {
    pub(super) cluster: Cluster,
    /// The node on which the pod last ran.
    pub(super) node: String,
}

impl Fixture {
    pub(super) fn new(controllers: u32, keep_last: usize) -> Self {
        let fixture = Self {
            cluster: Cluster::up(controllers, 2),
            node: String::new(),
        };
        for directory in ["backups", "starts"].map(|name| fixture.path(name)) {
            fs::create_dir(&directory).expect("a directory");
            fs::set_permissions(&directory, fs::Permissions::from_mode(0o777)).expect("its mode");
        }
        fixture.cluster.write_file("password", "model");
        let location = fixture.path("backups").display().to_string();
        fixture.ctl(&format!(
            "volume repository local {location} --password-file password --keep-last {keep_last}"
        ));
        fixture.cluster.apply(CLAIM);
        fixture.create_workload();
        fixture
    }

    #[track_caller]
    pub(super) fn ctl(&self, line: &str) -> String {
        self.cluster.ctl_ok(&Vec::from_iter(line.split(' ')))
    }

    pub(super) fn other_node(&self) -> &'static str {
        NODES[usize::from(self.node == NODES[0])]
    }

    pub(super) fn create_workload(&self) {
        // The rename publishes only complete records.
        let script = format!(
            "cd /data; record=$(mktemp /starts/XXXXXX); {LIST} >$record; mv $record $record.done; touch /tmp/started; exec sleep 3600"
        );
        let pod = json!({
            "terminationGracePeriodSeconds": 0,
            "containers": [{
                "name": "main", "image": "hello:1", "command": ["sh", "-ec", script],
                "volumeMounts": [{"name": "data", "mountPath": "/data"}, {"name": "starts", "mountPath": "/starts"}],
            }],
            "volumes": [
                {"name": "data", "persistentVolumeClaim": {"claimName": "data"}},
                {"name": "starts", "hostPath": {"path": self.path("starts")}},
            ],
        });
        let labels = json!({"app": "db"});
        let workload = json!({
            "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "db"},
            "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}},
        });
        self.cluster.apply(&workload.to_string());
    }

    /// Deletes the workload and the claim, and creates an unbound claim.
    pub(super) fn replace_claim(&self) {
        self.ctl("delete statefulset/db pvc/data");
        self.cluster.apply(CLAIM);
    }

    /// Runs a script in the pod's volume, and returns the listing afterwards.
    pub(super) fn write(&self, script: &str) -> String {
        self.cluster.ctl_ok(&[
            "exec",
            "db-0",
            "--",
            "sh",
            "-ec",
            &format!("cd /data\n{script}\n{LIST}"),
        ])
    }

    /// Waits until the pod has recorded its start, and returns its current listing.
    pub(super) fn await_pod(&mut self) -> String {
        let script = format!("test -e /tmp/started; cd /data; {LIST}");
        let output = wait_for("the pod to start", TIMEOUT, || {
            Some(self.cluster.ctl(&["exec", "db-0", "--", "sh", "-ec", &script])).filter(|it| it.code == 0)
        });
        self.node = string_at(&self.cluster.get("pod/db-0"), "/spec/nodeName");
        output.stdout
    }

    /// Returns the listings with which pods have started since the last call, oldest first.
    pub(super) fn take_starts(&self) -> Vec<String> {
        let directory = self.path("starts");
        let mut records = Vec::from_iter(file_names(&directory));
        records.retain(|name| name.ends_with(".done"));
        records.sort_by_key(|name| {
            fs::metadata(directory.join(name))
                .and_then(|it| it.modified())
                .expect("a record")
        });
        Vec::from_iter(records.into_iter().map(|name| {
            let listing = fs::read_to_string(directory.join(&name)).expect("a record");
            fs::remove_file(directory.join(name)).expect("a record");
            listing
        }))
    }

    pub(super) fn repository(&self) -> PathBuf {
        self.path("backups/default/data")
    }

    /// Omits the temporary files of killed workers, whose names are not IDs.
    pub(super) fn stored_snapshots(&self) -> BTreeSet<String> {
        let mut names = file_names(&self.repository().join("snapshots"));
        names.retain(|name| name.bytes().all(|byte| byte.is_ascii_hexdigit()));
        names
    }

    #[track_caller]
    pub(super) fn restic(&self, line: &str) {
        let output = run(Command::new("restic")
            .args(["--no-cache", "--password-file", "password", "--repo"])
            .arg(self.repository())
            .args(line.split(' '))
            .current_dir(self.cluster.directory()));
        assert_eq!(
            output.code, 0,
            "restic {line}\n{}{}",
            output.stdout, output.stderr
        );
    }

    /// Restores a snapshot with stock restic, and returns its listing.
    pub(super) fn read_with_restic(&self, id: &str) -> String {
        self.restic(&format!("--no-lock restore {id} --target restored"));
        let programs = self.path("hello-image/bin");
        let output = run(Command::new(programs.join("sh"))
            .args(["-ec", LIST])
            .env_clear()
            .env("PATH", programs)
            .env("TZ", "UTC")
            .current_dir(self.path("restored/data")));
        assert_eq!(output.code, 0, "{output:?}");
        fs::remove_dir_all(self.path("restored")).expect("the restored files");
        output.stdout
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.directory().join(name)
    }
}

fn file_names(directory: &Path) -> BTreeSet<String> {
    let entries = fs::read_dir(directory).expect("a directory");
    BTreeSet::from_iter(entries.map(|entry| entry.expect("an entry").file_name().display().to_string()))
}
