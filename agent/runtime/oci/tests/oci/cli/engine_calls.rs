//! Replays recorded engine calls and checks the output that engines read. Needs root and busybox (static).

use std::fs;
use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixListener;
use std::process::Stdio;

use serde_json::{Value, json};

use crate::support::bundle::Bundle;

/// The calls of containerd's shim, dockerd, conmon and podman, as they were recorded.
#[test]
fn recorded_engine_calls_are_accepted() {
    let bundle = Bundle::new("engines", "exec sleep 1000");
    let path = |name: &str| bundle.path().join(name).to_str().unwrap().to_owned();
    let log = path("log.json");
    let call = |words: &[&str]| {
        let mut all = vec![
            "--debug",
            "--log",
            &log,
            "--log-format",
            "json",
            "--systemd-cgroup=false",
            "--rootless=false",
        ];
        all.extend(words);
        let out = fs::File::create(bundle.path().join("out")).unwrap();
        let mut command = bundle.command(&all);
        command
            .stdin(Stdio::null())
            .stdout(out.try_clone().unwrap())
            .stderr(out);
        let status = command.status().unwrap();
        (status.code().unwrap(), bundle.output())
    };
    let pid = path("pid");
    let bundle_path = bundle.path().to_str().unwrap();
    let done = (0, String::new());
    assert_eq!(
        call(&[
            "create",
            "--bundle",
            bundle_path,
            "--pid-file",
            &pid,
            "--no-pivot",
            "--no-new-keyring",
            "c"
        ]),
        done
    );
    assert_eq!(call(&["start", "c"]), done);
    let process = path("process.json");
    let whole =
        json!({ "user": { "uid": 0, "gid": 0 }, "cwd": "/", "args": ["/bin/sleep", "1000"], "env": [] });
    fs::write(&process, whole.to_string()).unwrap();
    let exec_pid = path("exec.pid");
    assert_eq!(
        call(&[
            "exec",
            "--process",
            &process,
            "--detach",
            "--pid-file",
            &exec_pid,
            "c"
        ]),
        done
    );
    let (code, pids) = call(&["ps", "--format", "json", "c"]);
    let pids: Vec<i32> = serde_json::from_str(&pids).unwrap();
    assert_eq!((code, pids.len()), (0, 2));
    for file in [&pid, &exec_pid] {
        assert!(pids.contains(&fs::read_to_string(file).unwrap().parse().unwrap()));
    }
    let resources = path("resources.json");
    fs::write(&resources, json!({ "pids": { "limit": 40 } }).to_string()).unwrap();
    assert_eq!(call(&["update", &format!("--resources={resources}"), "c"]), done);
    let mut update = bundle.command(&["update", "--resources", "-", "c"]);
    let mut update = update.stdin(Stdio::piped()).spawn().unwrap();
    update
        .stdin
        .take()
        .unwrap()
        .write_all(br#"{"pids":{"limit":41}}"#)
        .unwrap();
    assert!(update.wait().unwrap().success());
    assert_eq!(call(&["pause", "c"]), done);
    assert_eq!(call(&["resume", "c"]), done);
    assert_eq!(call(&["events", "--stats", "c"]).0, 0);
    let mut events = bundle.command(&["events", "--interval=50ms", "c"]);
    let mut events = events.stdout(Stdio::piped()).spawn().unwrap();
    let mut first = [0; 1];
    events.stdout.take().unwrap().read_exact(&mut first).unwrap();
    assert_eq!(&first, b"{");
    events.kill().unwrap();
    events.wait().unwrap();
    assert_eq!(call(&["list", "--format=json"]).0, 0);
    assert_eq!(call(&["kill", "c", "18"]), done);
    assert_eq!(call(&["kill", "--all", "c", "9"]), done);
    bundle.wait_status("stopped");
    let (code, _) = call(&["kill", "c", "15"]);
    assert_eq!(code, 1);
    let text = fs::read_to_string(&log).unwrap();
    let lines: Vec<Value> = text
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let last = lines.iter().rfind(|line| line["level"] == "error").unwrap();
    assert!(
        last["msg"].as_str().unwrap().contains("container not running"),
        "{last}"
    );
    assert!(lines.iter().any(|line| line["level"] == "debug"));
    assert_eq!(call(&["delete", "c"]), done);
    assert_eq!(call(&["delete", "--force", "c"]), done);
    let (code, output_text) = call(&["state", "c"]);
    assert!(
        code == 1 && output_text.contains("does not exist"),
        "{output_text}"
    );
    let (code, output_text) = call(&[
        "checkpoint",
        "--image-path",
        "x",
        "--work-path",
        "y",
        "--leave-running",
        "c",
    ]);
    assert!(
        code == 1 && output_text.contains("not supported"),
        "{output_text}"
    );
}

/// For `exec -t`, conmon and the shim expect the terminal's master on the socket before the command returns.
#[test]
fn a_detached_exec_gets_its_terminal_over_the_console_socket() {
    let bundle = Bundle::new("engine-tty", "exec sleep 1000");
    bundle.create(&["create", "c"]);
    bundle.expect_success(&["start", "c"]);
    let path = |name: &str| bundle.path().join(name).to_str().unwrap().to_owned();
    let (process, pid, socket) = (path("process.json"), path("pid"), path("console"));
    let script = "test -t 0 && test -t 1 && stty size; exec sleep 1000";
    let whole = json!({
        "terminal": true,
        "consoleSize": { "height": 12, "width": 34 },
        "user": { "uid": 0, "gid": 0 },
        "cwd": "/",
        "args": ["/bin/sh", "-c", script],
        "env": ["PATH=/bin"],
    });
    fs::write(&process, whole.to_string()).unwrap();
    let listener = UnixListener::bind(&socket).unwrap();
    for (order, tty) in [("shim", false), ("conmon", true)] {
        let mut words = match order {
            "shim" => vec![
                "exec",
                "--process",
                &process,
                "--console-socket",
                &socket,
                "--detach",
            ],
            _ => vec!["exec", "--pid-file", &pid, "--process", &process, "--detach"],
        };
        match tty {
            true => words.extend(["--tty", "--console-socket", &socket, "c"]),
            false => words.extend(["--pid-file", &pid, "c"]),
        }
        bundle.create(&words);
        let (stream, _) = listener.accept().unwrap();
        let mut name = [0; 64];
        let (_, mut fds) = sys::socket::recv_fds(stream.as_fd(), &mut name).unwrap();
        let mut master = fs::File::from(fds.pop().unwrap());
        let mut size = [0; 7];
        master.read_exact(&mut size).unwrap();
        assert_eq!(&size, b"12 34\r\n", "{order}");
        let running: Vec<i32> =
            serde_json::from_str(&bundle.expect_success(&["ps", "-f", "json", "c"])).unwrap();
        let told = fs::read_to_string(&pid).unwrap().parse().unwrap();
        assert!(running.contains(&told), "{order}: {told} not in {running:?}");
        fs::remove_file(&pid).unwrap();
    }
}

#[test]
fn output_has_the_fields_and_text_that_engines_parse() {
    let bundle = Bundle::new("engine-reads", "exec sleep 1000");
    bundle.edit_config(|config| config["annotations"] = json!({ "of.an.engine": "x" }));
    let state = || -> Value { serde_json::from_str(&bundle.expect_success(&["state", "c"])).unwrap() };
    bundle.create(&["create", "c"]);
    bundle.expect_success(&["start", "c"]);
    bundle.wait_status("running");
    // The fields of go-runc's Container, and the additional fields that runc prints.
    let running = state();
    let path = bundle.path().canonicalize().unwrap();
    assert_eq!(running["ociVersion"], "1.2.1");
    assert_eq!(running["id"], "c");
    assert!(running["pid"].as_u64().unwrap() > 1);
    assert_eq!(running["bundle"], json!(path));
    assert_eq!(running["rootfs"], json!(path.join("rootfs")));
    assert_eq!(running["annotations"], json!({ "of.an.engine": "x" }));
    assert!(running["owner"].is_string());
    let created: jiff::Timestamp = running["created"].as_str().unwrap().parse().unwrap();
    assert!(created <= jiff::Timestamp::now());
    let list: Value = serde_json::from_str(&bundle.expect_success(&["list", "--format=json"])).unwrap();
    for field in ["ociVersion", "id", "pid", "status", "bundle", "rootfs", "created"] {
        assert_eq!(list[0][field], running[field], "{field}");
    }
    // CRI-O signals all processes this way.
    bundle.expect_success(&["kill", "-a", "c", "9"]);
    bundle.wait_status("stopped");
    assert_eq!(state()["pid"], 0);
    // For any call, CRI-O treats a container as exited if standard error contains one of these strings.
    for call in [
        &["kill", "c", "15"][..],
        &["pause", "c"],
        &["exec", "c", "/bin/true"],
        &["ps", "c"],
    ] {
        let output = bundle.call(call);
        let output_text = String::from_utf8(output.stderr).unwrap();
        let gone = ["no such process", "container not running", "invalid process"];
        assert!(
            output.status.success() || gone.iter().any(|words| output_text.contains(words)),
            "{call:?}: {output_text}"
        );
    }
    // The shim reports the last error-level line of the log.
    let log = bundle.path().join("log.json");
    let words = [
        "--log",
        log.to_str().unwrap(),
        "--log-format",
        "json",
        "--debug",
        "start",
        "c",
    ];
    assert_eq!(bundle.call(&words).status.code(), Some(1));
    let text = fs::read_to_string(&log).unwrap();
    let last: Value = serde_json::from_str(text.lines().last().unwrap()).unwrap();
    assert_eq!(last["level"], "error");
    assert!(last["msg"].as_str().unwrap().contains("stopped"), "{last}");
    last["time"].as_str().unwrap().parse::<jiff::Timestamp>().unwrap();
    bundle.expect_success(&["delete", "c"]);
    // go-runc rejects a fourth line and identifies each line by its first word.
    let version = bundle.expect_success(&["--version"]);
    let lines: Vec<&str> = version.lines().collect();
    assert_eq!(lines.len(), 3, "{version}");
    assert!(lines[0].starts_with("bulkhead-runtime version "), "{version}");
    assert!(
        lines[1].starts_with("commit: ") && lines[2] == "spec: 1.2.1",
        "{version}"
    );
}

#[test]
fn checkpoint_and_restore_are_rejected_for_each_engine() {
    let bundle = Bundle::new("engine-criu", "exec sleep 1000");
    bundle.create(&["create", "c"]);
    bundle.expect_success(&["start", "c"]);
    let images = ["--image-path", "x", "--work-path", "y"];
    for (verb, flags) in [
        ("checkpoint", &["--file-locks", "--leave-running"][..]),
        ("checkpoint", &["--leave-running=true"]),
        ("restore", &["--bundle", ".", "--pid-file", "pid", "--detach"]),
    ] {
        let output_text = bundle.expect_failure(&[&[verb][..], &images, flags, &["c"]].concat());
        assert!(output_text.contains("not supported"), "{output_text}");
    }
    // podman uses this call to detect checkpoint support.
    bundle.expect_failure(&["checkpoint", "--help"]);
    assert_eq!(bundle.status(), "running");
}

#[test]
fn features_include_the_fields_that_containerd_reads() {
    let bundle = Bundle::new("engine-features", "true");
    let features: Value = serde_json::from_str(&bundle.expect_success(&["features"])).unwrap();
    for field in ["/ociVersionMin", "/ociVersionMax"] {
        assert!(features.pointer(field).unwrap().is_string(), "{field}");
    }
    for field in [
        "/hooks",
        "/mountOptions",
        "/linux/namespaces",
        "/linux/capabilities",
        "/linux/seccomp/actions",
        "/linux/seccomp/operators",
        "/linux/seccomp/archs",
        "/linux/seccomp/knownFlags",
        "/linux/seccomp/supportedFlags",
    ] {
        assert!(
            !features.pointer(field).unwrap().as_array().unwrap().is_empty(),
            "{field}"
        );
    }
    for field in [
        "/linux/cgroup/v1",
        "/linux/cgroup/v2",
        "/linux/cgroup/systemd",
        "/linux/cgroup/systemdUser",
        "/linux/cgroup/rdma",
        "/linux/seccomp/enabled",
        "/linux/apparmor/enabled",
        "/linux/selinux/enabled",
        "/linux/intelRdt/enabled",
        "/linux/mountExtensions/idmap/enabled",
        "/linux/netDevices/enabled",
    ] {
        assert!(features.pointer(field).unwrap().is_boolean(), "{field}");
    }
    assert!(features["annotations"].is_object());
    let unsafe_ones = features["potentiallyUnsafeConfigAnnotations"].as_array().unwrap();
    assert!(unsafe_ones.contains(&json!("org.systemd.property.")));
}

/// podman's `--cgroups disabled`.
#[test]
fn disabled_cgroup_manager_keeps_the_caller_cgroup() {
    let bundle = Bundle::new("engine-nocgroup", "exec sleep 1000");
    let disabled = ["--cgroup-manager", "disabled"];
    bundle.create(&[&disabled[..], &["create", "c"]].concat());
    bundle.expect_success(&["start", "c"]);
    let state: Value = serde_json::from_str(&bundle.expect_success(&["state", "c"])).unwrap();
    let groups = |pid: &str| fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap();
    assert_eq!(groups(&state["pid"].to_string()), groups("self"));
    bundle.expect_success(&["exec", "c", "/bin/true"]);
    assert!(bundle.expect_failure(&["pause", "c"]).contains("has no cgroup"));
    bundle.expect_success(&["delete", "--force", "c"]);
    bundle.edit_config(|config| config["linux"]["resources"] = json!({ "pids": { "limit": 5 } }));
    let output_text = bundle.expect_failure(&[&disabled[..], &["run", "c"]].concat());
    assert!(output_text.contains("linux.resources"), "{output_text}");
}
