//! Tests OCI hooks at all six lifecycle points. Needs root and busybox (static).

use std::fs;

use serde_json::{Value, json};

use crate::support::bundle::{self, Bundle};

/// Returns a host hook that records its state, environment and namespaces in the bundle directory.
fn recording_hook(bundle: &Bundle, point: &str) -> Value {
    let directory = bundle.path().display();
    let script = format!(
        "cat > {directory}/{point}.state; echo {point} >> {directory}/order; env > {directory}/{point}.env; \
         readlink /proc/self/ns/mnt > {directory}/{point}.mnt; readlink /proc/self/ns/uts > {directory}/{point}.uts; \
         echo $0 > {directory}/{point}.name"
    );
    json!({
        "path": "/bin/busybox",
        "args": ["sh", "-c", script, "zero"],
        "env": ["PATH=/bin:/usr/bin", format!("POINT={point}")],
        "timeout": 60,
    })
}

fn own_namespace(kind: &str) -> String {
    fs::read_link(format!("/proc/self/ns/{kind}"))
        .unwrap()
        .display()
        .to_string()
}

/// runtime-spec 1.2, config.md, POSIX-platform Hooks; runtime.md, Lifecycle.
#[test]
fn hooks_run_in_lifecycle_order_with_state_and_namespaces() {
    let bundle = Bundle::new("hooks", "echo program >> /order; exec sleep 1000");
    let root = bundle.path().join("rootfs");
    bundle.edit_config(|config| {
        config["annotations"] = json!({ "a.b": "c" });
        config["hooks"] = json!({});
        for point in ["prestart", "createRuntime", "createContainer", "poststart", "poststop"] {
            config["hooks"][point] = json!([recording_hook(&bundle, point)]);
        }
        // This hook's path and all of its files resolve in the container.
        let script = "cat > /started.state; echo startContainer >> /order; env > /started.env; id -u > /started.uid; \
                      grep -E '^(NoNewPrivs|Seccomp):' /proc/self/status > /started.rights";
        config["hooks"]["startContainer"] = json!([{ "path": "/bin/sh", "args": ["sh", "-c", script] }]);
    });
    let file = |name: &str| {
        fs::read_to_string(bundle.path().join(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
    };
    let state = |name: &str| -> Value { serde_json::from_str(&file(name)).unwrap() };
    bundle.create(&["create", "c"]);
    assert_eq!(file("order"), "prestart\ncreateRuntime\ncreateContainer\n");
    for point in ["prestart", "createRuntime", "createContainer"] {
        let state = state(&format!("{point}.state"));
        let status = if point == "prestart" {
            "created"
        } else {
            "creating"
        };
        assert_eq!(
            (&state["status"], &state["id"]),
            (&json!(status), &json!("c")),
            "{point}"
        );
        assert_eq!(state["annotations"]["a.b"], "c");
        assert_eq!(state["bundle"], bundle.path().to_str().unwrap());
        // State: in the container's namespaces "it is the pid as seen by the container".
        assert_eq!(state["pid"] == 1, point == "createContainer", "{state}");
        assert!(state["pid"].as_i64().unwrap() > 0);
        let env = file(&format!("{point}.env"));
        assert!(
            env.contains(&format!("POINT={point}\n")) && !env.contains("HOME="),
            "{env}"
        );
        assert_eq!(file(&format!("{point}.name")), "zero\n");
        // Only createContainer runs in the container's namespaces.
        let ours = point != "createContainer";
        for kind in ["mnt", "uts"] {
            let seen = file(&format!("{point}.{kind}"));
            assert_eq!(seen.trim() == own_namespace(kind), ours, "{point} {kind}");
        }
    }
    assert!(!root.join("order").exists(), "the program runs at start only");
    bundle.expect_success(&["start", "c"]);
    assert_eq!(
        fs::read_to_string(root.join("order")).unwrap(),
        "startContainer\nprogram\n"
    );
    let started: Value =
        serde_json::from_str(&fs::read_to_string(root.join("started.state")).unwrap()).unwrap();
    assert_eq!(
        (&started["status"], &started["pid"]),
        (&json!("created"), &json!(1))
    );
    // A hook without its own environment gets the program's.
    let env = fs::read_to_string(root.join("started.env")).unwrap();
    assert!(
        env.contains("HOME=/\n") && env.contains("PATH=") && !env.contains("POINT="),
        "{env}"
    );
    // A hook from the image gets no more privileges than the container.
    assert_eq!(
        fs::read_to_string(root.join("started.rights")).unwrap(),
        "NoNewPrivs:\t1\nSeccomp:\t2\n"
    );
    assert_eq!(state("poststart.state")["status"], "running");
    assert!(!bundle.path().join("poststop.state").exists());
    bundle.expect_success(&["kill", "c", "KILL"]);
    bundle.wait_status("stopped");
    bundle.expect_success(&["delete", "c"]);
    assert_eq!(state("poststop.state")["status"], "stopped");
    assert_eq!(
        file("order"),
        "prestart\ncreateRuntime\ncreateContainer\npoststart\npoststop\n"
    );
}

/// config.md: "Hooks MUST be called in the listed order"; poststart "after the user-specified process is executed but before
/// the start operation returns", poststop "after the container is deleted but before the delete operation returns".
#[test]
fn hooks_of_one_point_run_in_the_listed_order() {
    let bundle = Bundle::new("hook-order", "echo $$ > /runs; exec sleep 1000");
    let directory = bundle.path().display().to_string();
    let root = bundle.path().join("rootfs");
    let points = [
        "prestart",
        "createRuntime",
        "createContainer",
        "startContainer",
        "poststart",
        "poststop",
    ];
    bundle.edit_config(|config| {
        config["hooks"] = json!({});
        for point in points {
            let place = if point == "startContainer" { "" } else { &directory };
            let hook = |number: u32, then: &str| {
                let script = format!("echo {point} {number} >> {place}/order; {then}");
                json!({ "path": "/bin/sh", "args": ["sh", "-c", script] })
            };
            config["hooks"][point] = json!([hook(1, ""), hook(2, ""), hook(3, "")]);
        }
        let exists = format!("test -e {directory}/state/c/state.json && echo kept >> {directory}/order; true");
        config["hooks"]["poststop"][2] = json!({ "path": "/bin/sh", "args": ["sh", "-c", exists] });
        let runs = format!("i=0; while [ $i -lt 6000 ] && [ ! -s {}/runs ]; do i=$((i+1)); sleep 0.01; done; cat {}/runs >> {directory}/order", root.display(), root.display());
        config["hooks"]["poststart"][2] = json!({ "path": "/bin/sh", "args": ["sh", "-c", runs] });
    });
    let read = |path: std::path::PathBuf| fs::read_to_string(path).unwrap_or_default();
    let order = || read(bundle.path().join("order"));
    let lines = |points: &[&str]| -> String {
        let all = points
            .iter()
            .flat_map(|point| (1..4).map(move |number| format!("{point} {number}\n")));
        all.collect()
    };
    bundle.create(&["create", "c"]);
    assert_eq!(order(), lines(&points[..3]));
    bundle.expect_success(&["start", "c"]);
    assert_eq!(read(root.join("order")), lines(&["startContainer"]));
    // The third hook has seen the program's output.
    let started = lines(&points[..3]) + "poststart 1\npoststart 2\n1\n";
    assert_eq!(order(), started);
    bundle.expect_success(&["delete", "--force", "c"]);
    assert_eq!(order(), started + "poststop 1\npoststop 2\n");
}

/// runtime.md, Lifecycle 3 to 5: "MUST generate an error, stop the container, and continue the lifecycle at step 12".
#[test]
fn failed_create_hook_rolls_back_and_runs_poststop() {
    for point in ["prestart", "createRuntime", "createContainer"] {
        let bundle = Bundle::new(&format!("fail-{point}"), "true");
        bundle.edit_config(|config| {
            config["hooks"] = json!({ "poststop": [recording_hook(&bundle, "poststop")] });
            config["hooks"][point] = json!([
                { "path": "/bin/busybox", "args": ["sh", "-c", "echo so bad >&2; exit 7"] },
                recording_hook(&bundle, "second"),
            ]);
        });
        let stderr = bundle.expect_failure(&["create", "c"]);
        assert!(
            stderr.contains(point) && stderr.contains("so bad") && stderr.contains('7'),
            "{stderr}"
        );
        assert!(
            !bundle.path().join("second.state").exists(),
            "none after the one that failed"
        );
        assert!(bundle.path().join("poststop.state").exists());
        assert_eq!(fs::read_dir(bundle.path().join("state")).unwrap().count(), 0);
    }
}

/// runtime.md, Lifecycle 7: an error, and the container is stopped.
#[test]
fn a_start_container_hook_that_fails_stops_the_container() {
    let bundle = Bundle::new("fail-start", "echo ran > /ran; exec sleep 1000");
    bundle.edit_config(|config| {
        config["hooks"] = json!({ "startContainer": [{ "path": "/bin/false" }] });
    });
    bundle.create(&["create", "c"]);
    assert!(bundle.expect_failure(&["start", "c"]).contains("startContainer"));
    bundle.wait_status("stopped");
    assert!(!bundle.path().join("rootfs/ran").exists());
    bundle.expect_success(&["delete", "c"]);
    // A missing executable is also an error. The path resolves in the container.
    bundle.edit_config(|config| {
        config["hooks"] = json!({ "startContainer": [{ "path": "/usr/bin/env" }] });
    });
    assert!(
        bundle
            .expect_failure(&["run", "c"])
            .contains("no such file or directory")
    );
    bundle.expect_failure(&["state", "c"]);
}

/// The container's seccomp filter applies to the hook, and the error names the signal that killed it.
#[test]
fn hook_killed_by_seccomp_is_reported_with_its_signal() {
    let bundle = Bundle::new("filtered-hook", "true");
    bundle.edit_config(|config| {
        config["linux"]["seccomp"] = json!({
            "defaultAction": "SCMP_ACT_ALLOW",
            "syscalls": [{ "names": ["mkdir", "mkdirat"], "action": "SCMP_ACT_KILL" }],
        });
        config["process"]["rlimits"] = json!([{ "type": "RLIMIT_CORE", "soft": 0, "hard": 0 }]);
        config["hooks"] = json!({
            "startContainer": [{ "path": "/bin/mkdir", "args": ["mkdir", "/tmp/made"] }],
        });
    });
    let stderr = bundle.expect_failure(&["run", "c"]);
    for words in ["error running startContainer hook", "bad system call"] {
        assert!(stderr.contains(words), "{stderr}");
    }
}

/// runtime.md, Lifecycle 9 and 13: "MUST log a warning, but the remaining hooks and lifecycle continue".
#[test]
fn failed_poststart_and_poststop_hooks_are_warnings() {
    let bundle = Bundle::new("fail-post", "exit 5");
    bundle.edit_config(|config| {
        let bad = json!({ "path": "/bin/false" });
        config["hooks"] = json!({
            "poststart": [bad, recording_hook(&bundle, "poststart")],
            "poststop": [bad, recording_hook(&bundle, "poststop")],
        });
    });
    let log = bundle.path().join("log");
    let output = bundle.call(&["--log", log.to_str().unwrap(), "--log-format", "json", "run", "c"]);
    assert_eq!(output.status.code(), Some(5), "{output:?}");
    for point in ["poststart", "poststop"] {
        assert!(bundle.path().join(format!("{point}.state")).exists());
    }
    let text = fs::read_to_string(log).unwrap();
    let warnings = text
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap())
        .filter(|line| line["level"] == "warning");
    assert_eq!(warnings.count(), 2, "{text}");
}

/// runtime.md, Lifecycle 9, since 1.3: "MUST generate an error, stop the container".
#[test]
fn failed_poststart_hook_stops_the_container_in_spec_1_3() {
    let bundle = Bundle::new("fail-poststart", "exec sleep 1000");
    bundle.edit_config(|config| {
        config["ociVersion"] = json!("1.3.0");
        config["hooks"] =
            json!({ "poststart": [{ "path": "/bin/false" }, recording_hook(&bundle, "poststart")] });
    });
    bundle.create(&["create", "c"]);
    assert!(
        bundle
            .expect_failure(&["start", "c"])
            .contains("error running poststart hook #0")
    );
    assert_eq!(bundle.status(), "stopped");
    assert!(!bundle.path().join("poststart.state").exists());
}

/// A hook without its own environment gets the runtime's. A hook in the container's namespaces runs in the container's root
/// directory.
#[test]
fn hooks_default_to_the_runtime_env_and_rootfs_cwd() {
    let bundle = Bundle::new("hook-defaults", "cat /seen");
    bundle.edit_config(|config| {
        let hook = |script: &str| json!([{ "path": "/bin/sh", "args": ["sh", "-c", script] }]);
        config["hooks"] = json!({
            "createRuntime": hook("test \"$MARK\" = here"),
            "createContainer": hook("echo $MARK > ./seen"),
        });
    });
    let output = bundle
        .command(&["run", "c"])
        .env("MARK", "here")
        .output()
        .unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), "here\n", "{output:?}");
}

#[test]
fn hook_is_killed_on_timeout_and_can_query_the_state() {
    let bundle = Bundle::new("timeout", "true");
    let directory = bundle.path().display().to_string();
    for point in ["createRuntime", "createContainer"] {
        bundle.edit_config(|config| {
            config["hooks"] = json!({});
            config["hooks"][point] =
                json!([{ "path": "/bin/busybox", "args": ["sleep", "1000"], "timeout": 1 }]);
        });
        assert!(
            bundle
                .expect_failure(&["create", "c"])
                .contains("timed out after 1 s"),
            "{point}"
        );
    }
    bundle.edit_config(|config| {
        let asks = json!({
            "path": bundle::runtime_binary(),
            "args": ["bulkhead-runtime", "--root", format!("{directory}/state"), "state", "c"],
            "timeout": 60,
        });
        config["hooks"] = json!({ "createRuntime": [asks], "poststart": [asks], "startContainer": [] });
    });
    assert_eq!(bundle.call(&["run", "c"]).status.code(), Some(0));
}

#[test]
fn create_rejects_invalid_hooks() {
    let bundle = Bundle::new("bad", "true");
    for hook in [
        json!({ "path": "bin/true" }),
        json!({ "path": "/bin/true", "timeout": 0 }),
    ] {
        bundle.edit_config(|config| config["hooks"] = json!({ "poststop": [hook] }));
        assert!(
            bundle
                .expect_failure(&["create", "c"])
                .contains("hooks.poststop[0]")
        );
    }
}
