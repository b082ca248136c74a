//! Checks each requirement of runtime.md and runtime-linux.md in the OCI specification. Needs root and busybox (static).

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::PathBuf;

use serde_json::{Value, json};
use testkit::wait_until;

use crate::support::bundle::Bundle;

fn state(bundle: &Bundle) -> Value {
    serde_json::from_str(&bundle.expect_success(&["state", "c"])).unwrap()
}

/// State: `ociVersion`, `id`, `status`, `pid`, `bundle` are REQUIRED, `annotations` are the configuration's.
#[test]
fn state_has_the_required_fields() {
    let bundle = Bundle::new("state", "exec sleep 1000");
    bundle.edit_config(|config| config["annotations"] = json!({ "org.example.key": "", "k": "v" }));
    bundle.create(&["create", "c"]);
    let first = state(&bundle);
    let pid = first["pid"].as_i64().unwrap();
    assert!(fs::exists(format!("/proc/{pid}")).unwrap());
    let path = bundle.path().canonicalize().unwrap();
    let mut expected = json!({ "id": "c", "status": "created", "bundle": path, "pid": pid });
    expected["annotations"] = json!({ "org.example.key": "", "k": "v" });
    for (field, value) in expected.as_object().unwrap() {
        assert_eq!(&first[field], value, "{field}");
    }
    let version = first["ociVersion"].as_str().unwrap();
    assert_eq!(version.split('.').count(), 3, "{version}");
    bundle.expect_success(&["start", "c"]);
    assert_eq!(
        (&state(&bundle)["status"], &state(&bundle)["pid"]),
        (&json!("running"), &json!(pid))
    );
    bundle.expect_success(&["kill", "c", "KILL"]);
    bundle.wait_status("stopped");
}

/// Query State, Create, Start, Kill, Delete: "MUST generate an error if it is not provided the container ID". The same applies to
/// a container that does not exist.
#[test]
fn operations_without_a_container_are_errors() {
    let bundle = Bundle::new("nobody", "true");
    for verb in ["state", "create", "start", "kill", "delete"] {
        assert!(!bundle.expect_failure(&[verb]).is_empty(), "{verb}");
    }
    for call in [
        &["state", "c"][..],
        &["start", "c"],
        &["kill", "c", "9"],
        &["delete", "c"],
    ] {
        assert!(bundle.expect_failure(call).contains("does not exist"), "{call:?}");
    }
    for id in ["", "a/b", "..", "a b", "\u{e9}"] {
        bundle.expect_failure(&["create", id]);
    }
    // Create: the bundle is missing or has no configuration.
    bundle.expect_failure(&["create", "--bundle", "/no/such", "c"]);
    let empty = tempfile::tempdir().unwrap();
    let stderr = bundle.expect_failure(&["create", "--bundle", empty.path().to_str().unwrap(), "c"]);
    assert!(stderr.contains("config.json"), "{stderr}");
    bundle.expect_failure(&["state", "c"]);
}

/// Create: if the ID is in use, "a new container MUST NOT be created", and the existing container is unchanged.
#[test]
fn duplicate_id_is_rejected_without_side_effects() {
    let bundle = Bundle::new("taken", "exec sleep 1000");
    bundle.create(&["create", "c"]);
    let before = state(&bundle);
    let other = Bundle::new("taken-other", "true");
    let stderr = bundle.expect_failure(&["create", "--bundle", other.path().to_str().unwrap(), "c"]);
    assert!(stderr.contains("already exists"), "{stderr}");
    assert_eq!(state(&bundle), before);
    bundle.expect_success(&["delete", "c"]);
    // Delete: "Once a container is deleted its ID MAY be used by a subsequent container".
    bundle.create(&["create", "c"]);
    assert_ne!(state(&bundle)["pid"], before["pid"]);
}

/// Lifecycle 2: "Any updates to config.json after this step MUST NOT affect the container". `process` does not run before start,
/// and start runs the process as it was configured at create.
#[test]
fn config_changes_after_create_have_no_effect() {
    let bundle = Bundle::new("updates", "hostname; echo first > /ran; exec sleep 1000");
    bundle.edit_config(|config| config["hostname"] = json!("before"));
    bundle.create(&["create", "c"]);
    bundle.edit_config(|config| {
        config["hostname"] = json!("after");
        config["process"]["args"] = json!(["/bin/sh", "-c", "echo second > /ran"]);
    });
    let ran = bundle.path().join("rootfs/ran");
    assert!(!ran.exists());
    bundle.expect_success(&["start", "c"]);
    wait_until("it runs", || {
        fs::read_to_string(&ran).is_ok_and(|text| text == "first\n")
    });
    assert_eq!(bundle.output(), "before\n");
}

/// Start: "MUST generate an error if `process` was not set", which is OPTIONAL for create.
#[test]
fn a_container_without_a_process_is_created_and_never_started() {
    let bundle = Bundle::new("bare", "true");
    bundle.edit_config(|config| drop(config.as_object_mut().unwrap().remove("process")));
    assert!(bundle.expect_failure(&["run", "c"]).contains("process"));
    bundle.expect_failure(&["state", "c"]);
    bundle.create(&["create", "c"]);
    assert_eq!(bundle.status(), "created");
    assert!(bundle.expect_failure(&["start", "c"]).contains("process"));
    assert_eq!(bundle.status(), "created");
    // The rest of the configuration is applied.
    assert!(
        bundle
            .expect_success(&["exec", "c", "/bin/ls", "/proc/self"])
            .contains("status")
    );
    bundle.expect_success(&["kill", "c", "KILL"]);
    bundle.wait_status("stopped");
    bundle.expect_success(&["delete", "c"]);
}

/// Start, Kill, Delete: in the wrong state, they "MUST have no effect on the container and MUST generate an error".
#[test]
fn operations_in_the_wrong_state_have_no_effect() {
    let bundle = Bundle::new(
        "wrong",
        "trap 'echo got' USR1; echo ready; while :; do sleep 0.01; done",
    );
    bundle.create(&["create", "c"]);
    bundle.expect_success(&["start", "c"]);
    wait_until("it is ready", || bundle.output() == "ready\n");
    let running = state(&bundle);
    bundle.expect_failure(&["start", "c"]);
    bundle.expect_failure(&["delete", "c"]);
    assert_eq!(state(&bundle), running);
    // Kill: "MUST send the specified signal to the container process".
    bundle.expect_success(&["kill", "c", "USR1"]);
    wait_until("the signal arrives", || bundle.output() == "ready\ngot\n");
    assert_eq!(state(&bundle), running);
    bundle.expect_success(&["kill", "c", "KILL"]);
    bundle.wait_status("stopped");
    let stopped = state(&bundle);
    for call in [
        &["start", "c"][..],
        &["kill", "c", "TERM"],
        &["kill", "c", "KILL"],
    ] {
        bundle.expect_failure(call);
        assert_eq!(state(&bundle), stopped, "{call:?}");
    }
    assert_eq!(bundle.output(), "ready\ngot\n");
    bundle.expect_success(&["delete", "c"]);
}

/// Kill also works on a created container, with signals other than SIGKILL. That needs handlers, because the kernel drops
/// unhandled signals to PID 1 of a namespace.
#[test]
fn a_created_container_can_be_killed() {
    let bundle = Bundle::new("killcreated", "echo ran > /ran");
    for signal in ["KILL", "TERM", "INT", "HUP"] {
        bundle.create(&["create", "c"]);
        bundle.expect_success(&["kill", "c", signal]);
        bundle.wait_status("stopped");
        assert!(bundle.expect_failure(&["start", "c"]).contains("stopped"));
        assert!(!bundle.path().join("rootfs/ran").exists());
        bundle.expect_success(&["delete", "c"]);
    }
    // The program must not inherit the handlers. Use grep, because a shell installs its own.
    let look = ["/bin/grep", "-E", "^Sig(Blk|Ign|Cgt)", "/proc/self/status"];
    bundle.edit_config(|config| config["process"]["args"] = json!(look));
    bundle.create(&["create", "c"]);
    bundle.expect_success(&["start", "c"]);
    bundle.wait_status("stopped");
    let none = ["SigBlk", "SigIgn", "SigCgt"].map(|set| format!("{set}:\t{:016x}\n", 0));
    assert_eq!(bundle.output(), none.concat());
}

/// Without a private PID namespace, the init process's exit does not kill the other processes.
#[test]
fn sigkill_reaches_processes_that_outlive_init() {
    let bundle = Bundle::new("outlived", "sleep 1000 & exit 0");
    bundle.edit_config(|config| {
        let list = config["linux"]["namespaces"].as_array_mut().unwrap();
        list.retain(|one| one["type"] != "pid");
    });
    bundle.create(&["create", "c"]);
    bundle.expect_success(&["start", "c"]);
    bundle.wait_status("stopped");
    let left = || bundle.expect_success(&["ps", "--format", "json", "c"]).trim() != "[]";
    assert!(left());
    assert!(
        bundle
            .expect_failure(&["kill", "c", "TERM"])
            .contains("container not running")
    );
    bundle.expect_success(&["kill", "c", "KILL"]);
    wait_until("all processes have exited", || !left());
    assert!(
        bundle
            .expect_failure(&["kill", "c", "KILL"])
            .contains("container not running")
    );
}

/// Delete: "MUST delete the resources that were created during the `create` step". Other resources "MUST NOT be deleted".
#[test]
fn delete_removes_only_resources_from_create() {
    let bundle = Bundle::new("resources", "exec sleep 1000");
    let volume = bundle.path().join("volume");
    fs::create_dir(&volume).unwrap();
    fs::write(volume.join("kept"), "x").unwrap();
    let mounts = || crate::support::mounts_in(bundle.path());
    let (before, beside) = (mounts(), create_sibling_cgroups(&bundle));
    bundle.edit_config(|config| {
        let mount = json!({ "destination": "/v", "source": volume, "options": ["rbind"] });
        config["mounts"].as_array_mut().unwrap().push(mount);
    });
    bundle.create(&["create", "c"]);
    let pid = state(&bundle)["pid"].as_i64().unwrap();
    let groups: Vec<PathBuf> = cgroup_directories(&bundle, "c");
    assert!(!groups.is_empty() && groups.iter().all(|group| group.exists()));
    bundle.expect_success(&["kill", "c", "KILL"]);
    bundle.wait_status("stopped");
    bundle.expect_success(&["delete", "c"]);
    assert!(groups.iter().all(|group| !group.exists()), "{groups:?}");
    assert!(!fs::exists(format!("/proc/{pid}/ns/mnt")).unwrap());
    assert_eq!(fs::read_dir(bundle.path().join("state")).unwrap().count(), 0);
    assert_eq!(mounts(), before);
    assert!(volume.join("kept").exists() && bundle.path().join("rootfs/bin/sh").exists());
    assert!(beside.iter().all(|group| group.exists()));
}

fn cgroup_directories(bundle: &Bundle, name: &str) -> Vec<PathBuf> {
    let layout = runtime::cgroup::Layout::detect().unwrap();
    runtime::cgroup::Cgroup::open(&layout, &bundle.cgroup.join(name))
        .unwrap()
        .directories()
}

/// Creates sibling cgroups that the runtime must not remove.
fn create_sibling_cgroups(bundle: &Bundle) -> Vec<PathBuf> {
    let all = cgroup_directories(bundle, "beside");
    all.iter().for_each(|group| fs::create_dir_all(group).unwrap());
    all
}

/// Create: a property that cannot be applied "MUST generate an error and a new container MUST NOT be created". Errors: "as if the
/// operation were never attempted".
#[test]
fn failed_create_leaks_nothing() {
    type Change = fn(&mut Value);
    let changes: [(&str, Change); 9] = [
        ("rootfs", |config| config["root"]["path"] = json!("nowhere")),
        ("rootfs", |config| config["root"]["path"] = json!("config.json")),
        ("mount", |config| {
            let mount = json!({ "destination": "/x", "type": "nosuchfs", "source": "x" });
            config["mounts"].as_array_mut().unwrap().push(mount);
        }),
        ("mount", |config| {
            let mount = json!({ "destination": "/x", "source": "/no/such/place", "options": ["bind"] });
            config["mounts"].as_array_mut().unwrap().push(mount);
        }),
        ("sysctl", |config| {
            config["linux"]["sysctl"] = json!({ "vm.swappiness": "1" })
        }),
        ("cgroup", |config| config["linux"]["cgroupsPath"] = json!("/../x")),
        ("limit", |config| {
            config["linux"]["resources"] = json!({ "pids": { "limit": "x" } })
        }),
        ("directory", |config| {
            config["process"]["cwd"] = json!("/proc/nowhere")
        }),
        ("hook", |config| {
            config["hooks"] = json!({ "createRuntime": [{ "path": "/no/such" }] })
        }),
    ];
    for (what, change) in changes {
        let bundle = Bundle::new("notrace", "true");
        bundle.edit_config(change);
        let mounts = crate::support::mounts_in(bundle.path());
        bundle.expect_failure(&["create", "c"]);
        let state = fs::read_dir(bundle.path().join("state"));
        assert_eq!(state.map_or(0, Iterator::count), 0, "{what}");
        assert!(
            cgroup_directories(&bundle, "c")
                .iter()
                .all(|group| !group.exists()),
            "{what}"
        );
        assert_eq!(crate::support::mounts_in(bundle.path()), mounts, "{what}");
    }
}

/// runtime-linux.md, Dev symbolic links and File descriptors; config-linux.md, Default Devices.
#[test]
fn default_devices_and_symlinks_exist_and_only_stdio_is_open() {
    let script = "for l in fd stdin stdout stderr ptmx; do readlink /dev/$l; done; \
                  stat -c '%n %t:%T %a' /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty; ls /proc/self/fd";
    let bundle = Bundle::new("devlinks", script);
    let links = "/proc/self/fd\n/proc/self/fd/0\n/proc/self/fd/1\n/proc/self/fd/2\npts/ptmx\n";
    let nodes = "/dev/null 1:3 666\n/dev/zero 1:5 666\n/dev/full 1:7 666\n/dev/random 1:8 666\n/dev/urandom 1:9 666\n/dev/tty 5:0 666\n";
    // 3 is the directory that is being listed.
    assert_eq!(bundle.run(0), format!("{links}{nodes}0\n1\n2\n3\n"));
}

/// config-linux.md, Default Devices: `/dev/console` is a bind mount of the process's pseudoterminal.
#[test]
fn dev_console_is_the_process_terminal() {
    let script = "test -t 0 && stat -L -c '%t:%T' /dev/console /proc/self/fd/0; grep -c ' /dev/console ' /proc/self/mountinfo";
    let bundle = Bundle::new("console", script);
    bundle.edit_config(|config| config["process"]["terminal"] = json!(true));
    let out = bundle.run(0).replace('\r', "");
    let lines: Vec<&str> = out.lines().collect();
    assert_eq!(lines.len(), 3, "{out}");
    assert!(
        lines[0] == lines[1] && lines[0].starts_with("88:") && lines[2] == "1",
        "{out}"
    );
    // Without a terminal, there is no console, and `consoleSize` "MUST be ignored".
    bundle.edit_config(|config| {
        config["process"]["terminal"] = json!(false);
        config["process"]["consoleSize"] = json!({ "height": 1, "width": 2 });
        config["process"]["args"] =
            json!(["/bin/sh", "-c", "test -t 0 || test -e /dev/console || echo none"]);
    });
    assert_eq!(bundle.run(0), "none\n");
}

/// config-linux.md, Devices: "If a file already exists at `path` that does not match the requested device, the runtime MUST
/// generate an error".
#[test]
fn conflicting_file_at_a_device_path_is_an_error() {
    let bundle = Bundle::new("devfile", "test -c /opt/zero && test -p /opt/pipe && echo there");
    let place = bundle.path().join("rootfs/opt");
    fs::create_dir(&place).unwrap();
    bundle.edit_config(|config| {
        config["linux"]["devices"] = json!([
            { "path": "/opt/zero", "type": "c", "major": 1, "minor": 5 },
            { "path": "/opt/pipe", "type": "p" },
        ]);
    });
    assert_eq!(bundle.run(0), "there\n");
    assert!(
        fs::metadata(place.join("zero"))
            .unwrap()
            .file_type()
            .is_char_device()
    );
    // An existing node that matches the device is accepted.
    assert_eq!(bundle.run(0), "there\n");
    fs::remove_file(place.join("zero")).unwrap();
    fs::write(place.join("zero"), "image").unwrap();
    let stderr = bundle.expect_failure(&["run", "c"]);
    assert!(stderr.contains("device"), "{stderr}");
    assert_eq!(fs::read_to_string(place.join("zero")).unwrap(), "image");
    fs::remove_file(place.join("zero")).unwrap();
    let other = nix::sys::stat::makedev(1, 3);
    nix::sys::stat::mknod(
        &place.join("zero"),
        nix::sys::stat::SFlag::S_IFCHR,
        nix::sys::stat::Mode::from_bits_truncate(0o666),
        other,
    )
    .unwrap();
    bundle.expect_failure(&["run", "c"]);
    assert_eq!(fs::metadata(place.join("zero")).unwrap().rdev(), other);
}

/// config-linux.md, Control groups: a failed check, such as for a frozen or non-empty cgroup, "MUST generate an error".
#[test]
fn non_empty_or_frozen_cgroup_is_rejected() {
    let bundle = Bundle::new("ingroup", "exec sleep 1000");
    bundle.create(&["create", "c"]);
    let other = Bundle::new("ingroup-other", "true");
    other.edit_config(|config| config["linux"]["cgroupsPath"] = json!(bundle.cgroup.join("c")));
    let stderr = other.expect_failure(&["create", "c"]);
    assert!(stderr.contains("container's cgroup is not empty"), "{stderr}");
    bundle.expect_success(&["pause", "c"]);
    let stderr = other.expect_failure(&["create", "c"]);
    assert!(
        stderr.contains("container's cgroup unexpectedly frozen"),
        "{stderr}"
    );
    bundle.expect_success(&["resume", "c"]);
    assert_eq!(bundle.status(), "created");
}
