//! Tests the OCI command line and podman as a non-root user. Needs root to switch users, and uidmap, podman and busybox (static).
//! The user and the subordinate IDs are defined in files that only the test's mount namespace sees.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::PathBuf;
use std::process::Command;

use serde_json::{Value, json};
use testkit::wait_until;

use crate::support::engine::{self, Daemon, SERVICE_SCRIPT, runtime_binary};

/// A UID that no other user or test has.
const USER: u32 = 64_901;
/// The user's first subordinate ID.
const SUBORDINATE: u32 = 710_000_000;

struct RootlessUser(Daemon);

impl RootlessUser {
    fn new(test: &str, programs: &[&str]) -> Option<RootlessUser> {
        if !engine::are_installed(test, &[&["nsenter", "setpriv"][..], programs].concat()) {
            return None;
        }
        let temp = engine::temp_directory();
        engine::build_rootfs_archive(temp.path());
        for directory in ["run", "home"] {
            fs::create_dir(temp.path().join(directory)).unwrap();
        }
        fs::rename(temp.path().join("image"), temp.path().join("rootfs")).unwrap();
        fs::set_permissions(temp.path(), PermissionsExt::from_mode(0o755)).unwrap();
        let owner = format!("{USER}:{USER}");
        let given = Command::new("chown")
            .args(["-R", &owner])
            .arg(temp.path())
            .status();
        assert!(given.unwrap().success());
        for (file, line) in [
            ("passwd", format!("bulkheadtest:x:{USER}:{USER}::/:/bin/sh\n")),
            ("group", format!("bulkheadtest:x:{USER}:\n")),
        ] {
            let all = fs::read_to_string(format!("/etc/{file}")).unwrap() + &line;
            fs::write(temp.path().join(file), all).unwrap();
        }
        for file in ["subuid", "subgid"] {
            let line = format!("bulkheadtest:{SUBORDINATE}:65536\n");
            fs::write(temp.path().join(file), line).unwrap();
        }
        let script = "for file in /etc/subuid /etc/subgid; do test -e $file || : >$file; done; \
                      for file in passwd group subuid subgid; do \
                      mount --bind $file /etc/$file || exit 1; done && touch ready && sleep 1000000";
        let user = RootlessUser(Daemon::new(test, temp, script));
        wait_until("the user's files", || user.0.path("ready").exists());
        Some(user)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path(name)
    }

    /// Runs a command as the user. Output goes to a file, so that the call does not wait for a container to close it.
    fn call(&self, program: &str, words: &[&str]) -> (i32, String) {
        let out = fs::File::create(self.path("out")).unwrap();
        let id = USER.to_string();
        let mut command = self.0.client("setpriv");
        command
            .args(["--reuid", &id, "--regid", &id, "--clear-groups", program])
            .args(words)
            .env("XDG_RUNTIME_DIR", self.path("run"))
            .env("HOME", self.path("home"))
            .env("TMPDIR", self.path("home"))
            .env("CONTAINERS_CONF", self.path("containers.conf"))
            .env("CONTAINERS_STORAGE_CONF", self.path("storage.conf"))
            .env_remove("USER")
            .stdout(out.try_clone().unwrap())
            .stderr(out);
        let code = command.status().unwrap().code().unwrap_or(-1);
        (code, fs::read_to_string(self.path("out")).unwrap())
    }

    fn oci(&self, words: &[&str]) -> (i32, String) {
        let bundle = format!("--bundle={}", self.0.temp.path().display());
        let takes_one = words.iter().any(|word| ["create", "run", "spec"].contains(word));
        let bundle = takes_one.then_some(bundle.as_str());
        self.call(runtime_binary(), &[words, bundle.as_slice()].concat())
    }

    #[track_caller]
    fn succeed(&self, words: &[&str]) -> String {
        let (code, text) = self.oci(words);
        assert_eq!(code, 0, "{words:?}: {text}");
        text
    }

    #[track_caller]
    fn assert_rejected(&self, words: &[&str], why: &str) {
        let (code, text) = self.oci(words);
        assert!(code != 0 && text.contains(why), "{words:?}: {code} {text}");
    }

    /// Writes the configuration from `spec --rootless` with the given script and changes.
    fn configure(&self, script: &str, change: impl FnOnce(&mut Value)) {
        let path = self.path("config.json");
        if path.exists() {
            fs::remove_file(&path).unwrap();
        }
        self.succeed(&["spec", "--rootless"]);
        let mut config: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        config["process"]["terminal"] = json!(false);
        config["process"]["args"] = json!(["/bin/sh", "-c", script]);
        config["process"]["env"] = json!(["PATH=/bin"]);
        change(&mut config);
        fs::write(path, config.to_string()).unwrap();
    }
}

/// Builds ID mappings in the configuration's format.
fn id_mappings(lines: &[(u32, u32, u32)]) -> Value {
    let line = |(inside, host, count): &(u32, u32, u32)| json!({ "containerID": inside, "hostID": host, "size": count });
    lines.iter().map(line).collect()
}

#[test]
fn unprivileged_user_runs_containers_with_a_single_id() {
    let Some(user) = RootlessUser::new("unprivileged_user_runs_containers_with_a_single_id", &[]) else {
        return;
    };
    let look = "id; cat /proc/self/setgroups /proc/self/uid_map; echo x >/dev/null && \
                dd if=/dev/zero bs=1 count=3 2>/dev/null | cat >/tmp/made; ls /sys/kernel >/dev/null && exit 6";
    user.configure(look, |config| config["root"]["readonly"] = json!(false));
    let (code, text) = user.oci(&["run", "c"]);
    assert_eq!(code, 6, "{text}");
    let lines: Vec<Vec<&str>> = text
        .lines()
        .map(|line| line.split_whitespace().collect())
        .collect();
    let own = USER.to_string();
    assert_eq!(
        lines,
        [
            vec!["uid=0(root)", "gid=0(root)"],
            vec!["deny"],
            vec!["0", &own, "1"]
        ],
        "{text}"
    );
    let made = fs::metadata(user.path("rootfs/tmp/made")).unwrap();
    assert_eq!((made.uid(), made.len()), (USER, 3));
    user.configure(SERVICE_SCRIPT, |_| ());
    user.succeed(&["create", "c"]);
    let root = fs::metadata(user.path("run/bulkhead/oci")).unwrap();
    assert_eq!((root.uid(), root.mode() & 0o7777), (USER, 0o1700));
    let state = || -> Value { serde_json::from_str(&user.succeed(&["state", "c"])).unwrap() };
    assert_eq!(state()["status"], "created");
    user.succeed(&["start", "c"]);
    wait_until("the container", || state()["status"] == "running");
    assert_eq!(
        user.succeed(&["exec", "c", "/bin/sh", "-c", "id"]),
        "uid=0(root) gid=0(root)\n"
    );
    let words = [
        "exec",
        "--tty",
        "c",
        "/bin/sh",
        "-c",
        "test -t 1 && echo terminal; exit 9",
    ];
    let (code, text) = user.oci(&words);
    assert!(code == 9 && text.contains("terminal"), "{code} {text}");
    assert_eq!(user.oci(&["exec", "c", "/no/such"]).0, 127);
    let pids: Vec<Value> = serde_json::from_str(&user.succeed(&["ps", "--format", "json", "c"])).unwrap();
    assert!(pids.contains(&state()["pid"]), "{pids:?}");
    assert!(user.succeed(&["list"]).contains("running"));
    // Commands that need a cgroup report a specific error.
    user.assert_rejected(&["pause", "c"], "has no cgroup");
    user.assert_rejected(&["update", "--pids-limit", "5", "c"], "has no cgroup");
    user.assert_rejected(&["events", "--stats", "c"], "has no cgroup");
    user.succeed(&["kill", "c", "TERM"]);
    wait_until("the container to exit", || state()["status"] == "stopped");
    user.succeed(&["delete", "c"]);
    user.succeed(&["create", "c"]);
    user.succeed(&["start", "c"]);
    user.succeed(&["kill", "--all", "c", "KILL"]);
    wait_until("the container to exit", || state()["status"] == "stopped");
    user.succeed(&["delete", "c"]);
    user.succeed(&["create", "c"]);
    user.succeed(&["delete", "--force", "c"]);
    assert_eq!(fs::read_dir(user.path("run/bulkhead/oci")).unwrap().count(), 0);
}

#[test]
fn only_ids_listed_in_subuid_can_be_mapped() {
    let test = "only_ids_listed_in_subuid_can_be_mapped";
    let Some(user) = RootlessUser::new(test, &["newuidmap", "newgidmap"]) else {
        return;
    };
    let script = "cat /proc/self/uid_map; touch /tmp/file; id";
    let run = |lines: &[(u32, u32, u32)], id: u32| {
        user.configure(script, |config| {
            config["linux"]["uidMappings"] = id_mappings(lines);
            config["linux"]["gidMappings"] = id_mappings(lines);
            config["root"]["readonly"] = json!(false);
            config["process"]["user"] = json!({ "uid": id, "gid": id, "additionalGids": [5] });
        });
        user.oci(&["run", "c"])
    };
    let (code, text) = run(&[(0, USER, 1), (1, SUBORDINATE, 65_536)], 0);
    assert!(code == 0 && text.ends_with(" groups=5\n"), "{code} {text}");
    assert_eq!(fs::metadata(user.path("rootfs/tmp/file")).unwrap().uid(), USER);
    // Root maps to a subordinate ID, and the user maps to UID 1000.
    let (code, text) = run(&[(0, SUBORDINATE, 1000), (1000, USER, 1)], 1000);
    assert!(code == 0 && text.contains("uid=1000"), "{code} {text}");
    let (code, text) = run(&[(0, USER, 1), (1, SUBORDINATE + 65_536, 10)], 0);
    assert!(code == 1 && text.contains("newuidmap refused"), "{code} {text}");
    let (code, text) = run(&[(0, 0, 1)], 0);
    assert!(code == 1 && text.contains("newuidmap refused"), "{code} {text}");
    assert_eq!(fs::read_dir(user.path("run/bulkhead/oci")).unwrap().count(), 0);
}

#[test]
fn settings_that_need_root_are_rejected_by_name() {
    let Some(user) = RootlessUser::new("settings_that_need_root_are_rejected_by_name", &[]) else {
        return;
    };
    user.configure("true", |config| {
        config["linux"]["resources"] = json!({ "pids": { "limit": 5 } })
    });
    user.assert_rejected(&["run", "c"], "linux.resources");
    user.configure("true", |config| {
        config["process"]["user"]["additionalGids"] = json!([5])
    });
    user.assert_rejected(
        &["run", "c"],
        "cannot set any additional groups in a rootless container",
    );
    user.configure("true", |config| config["linux"]["uidMappings"] = json!([]));
    user.assert_rejected(&["run", "c"], "requires at least one UID mapping");
    let device = json!([{ "path": "/dev/null2", "type": "c", "major": 1, "minor": 3 }]);
    user.configure("true", |config| config["linux"]["devices"] = device);
    user.assert_rejected(&["run", "c"], "/dev/null2");
    user.configure("true", |config| {
        let namespaces = config["linux"]["namespaces"].as_array_mut().unwrap();
        namespaces.retain(|one| one["type"] != "user");
        let linux = config["linux"].as_object_mut().unwrap();
        linux.retain(|field, _| !field.ends_with("Mappings"));
    });
    user.assert_rejected(&["run", "c"], "requires user namespaces");
    user.configure("true", |config| {
        config["linux"]["cgroupsPath"] = json!("a.slice:b:c")
    });
    // No systemd is running.
    user.assert_rejected(&["--systemd-cgroup", "run", "c"], "systemd");
    user.assert_rejected(&["--rootless", "perhaps", "run", "c"], "--rootless");
    user.assert_rejected(
        &["--rootless=false", "--root", "run/other", "run", "c"],
        "Permission denied",
    );
    assert_eq!(fs::read_dir(user.path("run/bulkhead/oci")).unwrap().count(), 0);
}

#[test]
fn podman_runs_without_root() {
    let programs = ["podman", "conmon", "newuidmap"];
    let Some(user) = RootlessUser::new("podman_runs_without_root", &programs) else {
        return;
    };
    let at = |name: &str| user.path(name).display().to_string();
    let containers = format!(
        "[containers]\ndefault_ulimits = [\"nofile=1024:1024\", \"nproc=1024:1024\"]\n[engine]\nlock_type = \"file\"\n\
         runtime = \"bulkhead\"\n[engine.runtimes]\nbulkhead = [\"{}\"]\n",
        runtime_binary()
    );
    fs::write(user.path("containers.conf"), containers).unwrap();
    let storage = format!(
        "[storage]\ndriver = \"vfs\"\nrunroot = \"{}\"\ngraphroot = \"{}\"\n",
        at("home/run"),
        at("home/root")
    );
    fs::write(user.path("storage.conf"), storage).unwrap();
    let call = |words: &[&str]| {
        let (root, run, tmp) = (at("home/root"), at("home/run"), at("home/tmp"));
        let own = [
            "--root",
            &root,
            "--runroot",
            &run,
            "--tmpdir",
            &tmp,
            "--cgroup-manager",
            "cgroupfs",
        ];
        let (code, text) = user.call(
            "podman",
            &[&own[..], &["--events-backend", "file"], words].concat(),
        );
        // podman prints this warning because the test has a private mount namespace.
        let shared = |line: &&str| !line.contains("is not a shared mount");
        let lines: Vec<&str> = text.lines().filter(shared).collect();
        (code, lines.join("\n"))
    };
    // Read the output from the log. On a busy host, podman's client may attach too late for a short-lived container.
    let run = |flags: &[&str], program: &[&str]| {
        let words = ["run", "--network", "none", "--name", "short"];
        let (code, text) = call(&[&words[..], flags, &["hello:1"], program].concat());
        let (_, stdout) = call(&["logs", "short"]);
        assert_eq!(call(&["rm", "--force", "short"]).0, 0);
        match code {
            125.. => (code, text),
            _ => (code, stdout),
        }
    };
    let (code, text) = call(&["import", &at("image.tar"), "hello:1"]);
    assert_eq!(code, 0, "{text}");
    assert_eq!(
        run(&[], &["sh", "-c", "echo hello; exit 7"]),
        (7, "hello".to_owned())
    );
    let (code, text) = run(&[], &["/no/such"]);
    assert_eq!(code, 127, "{text}");
    let (code, text) = run(
        &["--user", "1000"],
        &["sh", "-c", "id -u; cat /proc/self/uid_map"],
    );
    let words: Vec<&str> = text.split_whitespace().collect();
    let (own, subordinate) = (USER.to_string(), SUBORDINATE.to_string());
    assert_eq!((code, &words[..4]), (0, &["1000", "0", &own, "1"][..]), "{text}");
    assert_eq!(words[5], subordinate, "{text}");
    let (code, text) = run(&["--userns", "keep-id"], &["id", "-u"]);
    assert_eq!((code, text), (0, own));
    let (code, text) = call(&[
        "run",
        "-d",
        "--network",
        "none",
        "--name",
        "life",
        "hello:1",
        "sh",
        "-c",
        SERVICE_SCRIPT,
    ]);
    assert_eq!(code, 0, "{text}");
    wait_until("the program's first output", || {
        call(&["logs", "life"]).1 == "started"
    });
    assert_eq!(call(&["exec", "life", "id", "-u"]), (0, "0".to_owned()));
    assert_eq!(call(&["exec", "life", "/no/such"]).0, 127);
    assert_eq!(call(&["stop", "--time", "30", "life"]).0, 0);
    let code = call(&["inspect", "--format", "{{.State.ExitCode}}", "life"]);
    assert_eq!(code, (0, "5".to_owned()));
    assert_eq!(call(&["rm", "life"]).0, 0);
    // podman cleans up auto-removed containers in a concurrent process.
    wait_until("nothing is left", || {
        fs::read_dir(user.path("run/bulkhead/oci")).unwrap().count() == 0
    });
}

/// Requests a scope as rootless podman does, with only the cgroup v2 tree mounted.
#[test]
fn systemd_user_instance_creates_the_container_scope() {
    let test = "systemd_user_instance_creates_the_container_scope";
    let Some(user) = RootlessUser::new(test, &["systemd"]) else {
        return;
    };
    let shell = |script: &str| {
        // nsenter changes to the root directory of the mount namespace.
        let script = format!("cd {} && {script}", user.0.temp.path().display());
        let output = user.0.client("sh").args(["-c", &script]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let group = format!("/sys/fs/cgroup{}", user.0.cgroup_path.display());
    let own = format!(
        "setpriv --reuid {USER} --regid {USER} --clear-groups env XDG_RUNTIME_DIR=$PWD/run HOME=$PWD"
    );
    shell(&format!(
        "umount -l /sys/fs/cgroup; mount -t cgroup2 cgroup2 /sys/fs/cgroup && \
         mkdir -p /run/systemd/system {group}/own {group}/caller && chown -R {USER} {group} && \
         {{ (echo 0 >{group}/own/cgroup.procs && exec {own} systemd --user) >systemd.log 2>&1 & }}"
    ));
    wait_until("the user's systemd", || user.path("run/systemd/private").exists());
    user.configure("cat /proc/self/cgroup", |config| {
        config["linux"]["cgroupsPath"] = json!("user.slice:test:c");
        let namespaces = config["linux"]["namespaces"].as_array_mut().unwrap();
        namespaces.retain(|one| one["type"] != "cgroup");
    });
    let stdout = shell(&format!(
        "echo 0 >{group}/caller/cgroup.procs && exec {own} {} --systemd-cgroup run --bundle=. c",
        runtime_binary()
    ));
    assert!(stdout.contains("/own/user.slice/test-c.scope\n"), "{stdout}");
    shell(&format!(
        "echo 1 >{group}/cgroup.kill; until find {group} -depth -type d -exec rmdir {{}} +; do sleep 0.1; done"
    ));
}
